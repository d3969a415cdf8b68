//! `forebay doctor`: checks startup prerequisites and, optionally, the readiness of a running host.

use std::path::{Path, PathBuf};

use clap::Args;
use forebay_admin::wire::Readiness;
use forebay_server::{Config, Finding, Health, LaunchOptions, Sources, diagnose};
use http::Uri;
use serde::Serialize;

use super::client::Client;
use super::exit::CliError;
use super::output::{format_fields, print};

const EXAMPLES: &str = "\
Examples:
  forebay doctor --config /etc/forebay.toml --data /var/lib/forebay --pack github.fpk
  forebay doctor --data /var/lib/forebay --admin http://127.0.0.1:8081

Checks all startup prerequisites without starting a host. A SQLite database that is in use cannot be inspected; pass \
--admin to check the running host instead. Exit code 1: at least one check failed. Warnings do not affect it.";

/// Arguments for `forebay doctor`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Arguments {
    /// Configuration file; if omitted, defaults and environment variables apply
    #[arg(long, value_name = "FILE", env = "FOREBAY_CONFIG")]
    config: Option<PathBuf>,
    /// Data directory
    #[arg(long, value_name = "DIR", default_value = super::serve::DEFAULT_DATA_DIR)]
    data: PathBuf,
    /// Secrets directory, as for `forebay serve`
    #[arg(long, value_name = "DIR")]
    secrets: Option<PathBuf>,
    /// Pack file to check; can be repeated
    #[arg(long = "pack", value_name = "FILE")]
    packs: Vec<PathBuf>,
    /// Also check the readiness of this running host; the token is read from FOREBAY_ADMIN_TOKEN
    #[arg(long, value_name = "URL")]
    admin: Option<Uri>,
    /// PEM file of CA certificates to trust for an https URL, instead of the system's
    #[arg(long, value_name = "FILE", env = "FOREBAY_CA_FILE")]
    ca_file: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Report<'a> {
    findings: Vec<Entry<'a>>,
}

#[derive(Serialize)]
struct Entry<'a> {
    name: &'a str,
    status: &'static str,
    detail: &'a str,
    remedy: Option<&'a str>,
}

pub(super) async fn run(args: Arguments) -> Result<(), CliError> {
    let sources =
        Sources { file: args.config.as_deref(), environment: std::env::vars_os().collect(), flags: Vec::new() };
    let launch = LaunchOptions { data: args.data, secrets: args.secrets, packs: args.packs };
    let mut findings = diagnose(Config::load(&sources), &launch).await;
    if let Some(admin) = &args.admin {
        if let Some(lock) = findings.iter_mut().find(|finding| finding.name == Finding::DATABASE_LOCK) {
            *lock = Finding::ok(lock.name, format!("{}, so it was not inspected", lock.detail));
        }
        findings.extend(check_host(admin, args.ca_file.as_deref()).await?);
    }
    let text = if args.json { format_json(&findings)? } else { format_table(&findings) };
    print(&text)?;
    match findings.iter().filter(|finding| finding.health == Health::Failure).count() {
        0 => Ok(()),
        1 => Err(CliError::Failed("1 check failed".to_owned())),
        count => Err(CliError::Failed(format!("{count} checks failed"))),
    }
}

/// Checks that a running host is reachable and ready.
async fn check_host(admin: &Uri, ca_file: Option<&Path>) -> Result<Vec<Finding>, CliError> {
    let response = match Client::with_url(admin, ca_file)?.get_any_status("/readyz").await {
        Ok(response) => response,
        Err(CliError::Unreachable(text)) => {
            let remedy = "check that the host is running and that --admin points to its admin listener";
            return Ok(vec![Finding::failure("host", text, remedy)]);
        }
        Err(error) => return Err(error),
    };
    let readiness: Readiness = response.json()?;
    let reachable =
        Finding::ok("host", format_args!("{} is reachable", admin.authority().map_or("", |host| host.as_str())));
    let ready = readiness.ready.then(|| Finding::ok("readiness", "accepting and processing webhooks"));
    let remedy = "see `Health and readiness` in docs/how-to/monitor.md";
    let reasons = readiness.reasons.into_iter().map(|reason| Finding::failure("readiness", reason, remedy));
    let notes = readiness.notes.into_iter().map(|note| Finding::warning("host", note, remedy));
    Ok(std::iter::once(reachable).chain(ready).chain(reasons).chain(notes).collect())
}

fn status_label(health: Health) -> &'static str {
    match health {
        Health::Ok => "ok",
        Health::Warning => "warning",
        Health::Failure => "failure",
    }
}

fn entry(finding: &Finding) -> Entry<'_> {
    Entry {
        name: finding.name,
        status: status_label(finding.health),
        detail: &finding.detail,
        remedy: finding.remedy.as_deref(),
    }
}

fn format_json(findings: &[Finding]) -> Result<String, CliError> {
    let report = Report { findings: findings.iter().map(entry).collect() };
    let text = serde_json::to_string(&report).map_err(|error| CliError::Failed(error.to_string()))?;
    Ok(text + "\n")
}

/// Formats the findings without truncation, each followed by its remedy.
fn format_table(findings: &[Finding]) -> String {
    let mut lines = Vec::new();
    for finding in findings {
        let mut detail = finding.detail.lines();
        lines.push((format!("{:<8}{}", status_label(finding.health), finding.name), detail.next().unwrap_or_default()));
        lines.extend(detail.map(|line| (String::new(), line)));
        lines.extend(finding.remedy.as_deref().map(|remedy| (format!("{:<8}  fix", ""), remedy)));
    }
    format_fields(&lines.iter().map(|(name, text)| (name.as_str(), Some(*text))).collect::<Vec<_>>())
}
