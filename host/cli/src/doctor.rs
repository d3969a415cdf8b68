//! `forebay doctor`: checks startup prerequisites and, optionally, the readiness of a running host.

use std::path::{Path, PathBuf};

use clap::Args;
use forebay_core::health::{Finding, Severity};
use forebay_server::{Config, LaunchOptions, Sources, checks};
use forebay_store::DATABASE_LOCK_CHECK;
use http::Uri;

use super::client::Client;
use super::exit::CliError;
use super::output::{format_fields, plural, print_as};

const HELP: &str = "\
Checks that a host can start, decrypt its credentials and find its blobs, and says what a database failover can lose. \
A SQLite database that is in use is only partly inspected; pass --admin to check the running host too.

Examples:
  forebay doctor --config /etc/forebay.toml --data /var/lib/forebay --pack github.fpk
  forebay doctor --data /var/lib/forebay --admin http://127.0.0.1:8081

Exit code 1: at least one check failed. Warnings do not affect it.";

/// Arguments for `forebay doctor`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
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
    /// Also check the readiness of this running host; defaults to FOREBAY_ADMIN_URL, if a host is listening there
    #[arg(long, value_name = "URL")]
    admin: Option<Uri>,
    /// PEM file of CA certificates to trust for an https URL, instead of the system's
    #[arg(long, value_name = "FILE", env = "FOREBAY_CA_FILE")]
    ca_file: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(args: Arguments) -> Result<(), CliError> {
    let sources = Sources { file: args.config.as_deref(), ..Sources::from_environment() };
    let launch = LaunchOptions { data: args.data, secrets: args.secrets, packs: args.packs };
    // A configuration that fails to load is reported as a finding.
    let mut findings = checks::doctor(Config::load(&sources), &launch).await;
    let ca_file = args.ca_file.as_deref();
    let admin = match args.admin {
        Some(admin) => Some(admin),
        None => running_host_in_environment(ca_file).await,
    };
    if let Some(admin) = &admin {
        // A running host locks its SQLite database, which the checks report as a warning with the advice to pass
        // `--admin`. That has been done, so the lock is expected.
        if let Some(lock) = findings.iter_mut().find(|finding| finding.name == DATABASE_LOCK_CHECK) {
            *lock = Finding::ok(DATABASE_LOCK_CHECK, format!("{}, so it was not inspected", lock.detail));
        }
        let mut from_host = check_host(admin, ca_file).await?;
        // The host repeats some of the checks.
        from_host.retain(|finding| !findings.contains(finding));
        findings.extend(from_host);
    }
    print_as(args.json, &serde_json::json!({ "findings": findings }), &format_table(&findings))?;
    match findings.iter().filter(|finding| finding.severity >= Severity::Failure).count() {
        0 => Ok(()),
        count => Err(CliError::Failed(format!("{} failed", plural(count, "check")))),
    }
}

/// Returns the URL in `FOREBAY_ADMIN_URL`, unless no host is there. The variable is also set before a host's start.
async fn running_host_in_environment(ca_file: Option<&Path>) -> Option<Uri> {
    let admin: Uri = std::env::var("FOREBAY_ADMIN_URL").ok()?.parse().ok()?;
    Client::with_url(&admin, ca_file).ok()?.readiness().await.ok()?;
    Some(admin)
}

/// Checks that a running host is reachable and ready.
async fn check_host(admin: &Uri, ca_file: Option<&Path>) -> Result<Vec<Finding>, CliError> {
    let readiness = match Client::with_url(admin, ca_file)?.readiness().await {
        Ok(readiness) => readiness,
        Err(CliError::Unreachable(text)) => {
            let remedy = "check that the host is running and that --admin points to its admin listener";
            return Ok(vec![Finding::failure("host", text).with_remedy(remedy)]);
        }
        Err(error) => return Err(error),
    };
    let reachable =
        Finding::ok("host", format_args!("{} is reachable", admin.authority().map_or("", |host| host.as_str())));
    // A host that is not ready has a critical finding, which makes the command fail.
    let ready = readiness.ready.then(|| Finding::ok("readiness", "accepting and processing webhooks"));
    Ok(std::iter::once(reachable).chain(ready).chain(readiness.findings).collect())
}

/// Formats the findings without truncation, each followed by its remedy.
pub(super) fn format_table(findings: &[Finding]) -> String {
    let mut lines = Vec::new();
    for finding in findings {
        let mut detail = finding.detail.lines();
        lines.push((format!("{:<9}{}", finding.severity, finding.name), detail.next().unwrap_or_default()));
        lines.extend(detail.map(|line| (String::new(), line)));
        lines.extend(finding.remedy.as_deref().map(|remedy| (format!("{:<9}  fix", ""), remedy)));
    }
    format_fields(&lines.iter().map(|(name, text)| (name.as_str(), Some(text as _))).collect::<Vec<_>>())
}
