//! Doctor checks for configured paths, secrets, stored destinations and the data directory.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use forebay_delivery::destinations::parse_destination;
use forebay_platform::env::Env;
use forebay_platform::secrets::{SecretError, Secrets};
use forebay_store::DestinationRow;
use forebay_wasm::PackFile;

use super::{Finding, LaunchOptions};
use crate::required_secrets::{self, SecretRequirement};
use crate::{check, directories, packs};
use forebay_config::{Config, RejectedSetting, RetentionConfig};

/// Maximum number of secret or destination problems to list.
const FINDINGS_MAX: usize = 20;

/// Size of the temporary file that probes for free disk space, about as much as the host's files grow at once.
const PROBE_BYTES: usize = 1024 * 1024;

/// Subdirectories of the data directory that the host writes to.
const SUBDIRECTORIES: [&str; 3] = ["timeline", "checkpoints", "cache"];

/// Checks the paths in the configuration and summarizes the retention settings.
pub(super) fn check_settings(config: &Config) -> Vec<Finding> {
    let to_findings = |name: &'static str, rejections: Vec<RejectedSetting>| {
        rejections.into_iter().map(move |RejectedSetting { key, reason }| {
            Finding::failure(name, format_args!("`{key}` {reason}"), "fix the path, or grant the host's user access")
        })
    };
    let ca_files = to_findings("certificate authorities", check::check_ca_files(config));
    let checkpoints = to_findings("checkpoints", check::check_checkpoint_dir(config));
    let certificates = to_findings("TLS", check::check_certificates(config));
    ca_files.chain(certificates).chain(checkpoints).chain([retention_summary(config)]).collect()
}

fn retention_summary(config: &Config) -> Finding {
    let RetentionConfig { events_days, messages_days, failed_days, .. } = config.retention;
    let failed = match failed_days {
        0 => "failures until resolved".to_owned(),
        days => format!("failures {days} days"),
    };
    Finding::ok("retention", format_args!("events {events_days} days, messages {messages_days} days, {failed}"))
}

/// Checks that the secrets directory contains every referenced secret.
///
/// Packs that exist only in the store are not covered; a running host warns about their secrets.
pub(super) fn check_secrets(config: &Config, launch: &LaunchOptions, env: &Env) -> Vec<Finding> {
    const NAME: &str = "secrets";
    let directory = directories::secrets(launch);
    let display_path = directory.display();
    // The pack check reports unreadable packs.
    let packs: Vec<PackFile> = launch
        .packs
        .iter()
        .filter_map(|path| packs::read(std::slice::from_ref(path)).ok())
        .flatten()
        .chain(config.forwards.clone())
        .collect();
    let routes = match required_secrets::build_routes(config, &packs) {
        Ok(routes) => routes,
        Err(conflict) => return vec![Finding::failure("packs", conflict, "pass only one of the conflicting packs")],
    };
    let will_create = will_create_secrets_dir(launch);
    let secrets = match open_secrets(launch, env) {
        Ok(secrets) => secrets,
        Err(error) => {
            return vec![Finding::failure(NAME, error, "create the directory, or pass another with --secrets")];
        }
    };
    let requirements = required_secrets::check_all(config, &routes, &secrets);
    let mut findings: Vec<Finding> = requirements.iter().filter_map(secret_finding).collect();
    if findings.len() > FINDINGS_MAX {
        let omitted = findings.len() - FINDINGS_MAX;
        findings.truncate(FINDINGS_MAX);
        findings.push(Finding::failure(NAME, format_args!("{omitted} more missing or invalid"), "fix the above first"));
    }
    if findings.is_empty() {
        findings.push(match (will_create, requirements.len()) {
            (true, _) => Finding::ok(NAME, format_args!("{display_path} will be created at startup")),
            (false, 0) => Finding::ok(
                NAME,
                format_args!("{display_path} is readable; the configuration and --pack files need no secrets"),
            ),
            (false, count) => {
                Finding::ok(NAME, format_args!("{display_path} contains all referenced secrets ({count} checked)"))
            }
        });
    }
    findings
}

/// Checks the destinations stored in the database. Returns `None` if the secrets directory cannot be opened.
pub(super) fn check_destinations(
    config: &Config,
    launch: &LaunchOptions,
    env: &Env,
    rows: &[DestinationRow],
) -> Option<Vec<Finding>> {
    const NAME: &str = "destinations";
    // The secrets check reports this error.
    let secrets = open_secrets(launch, env).ok()?;
    let mut findings = Vec::new();
    let stored: Vec<_> = rows.iter().filter(|row| !row.removed).collect();
    for row in &stored {
        if config.destinations.get(&row.name).is_some() {
            let detail =
                format!("`{}` is defined in both the configuration and the database; the configuration wins", row.name);
            let remedy = format!("run `forebay destination delete {}`, or remove it from the file", row.name);
            findings.push(Finding::warning(NAME, detail, remedy));
            continue;
        }
        match parse_destination(&row.name, &row.document, config.in_flight_max()) {
            Ok(destination) => {
                findings.extend(
                    required_secrets::check_destination(config, &destination, &secrets)
                        .as_ref()
                        .and_then(secret_finding),
                );
            }
            Err(problems) => {
                let detail = format!("`{}` is invalid on this host: {}", row.name, problems.join("; "));
                findings.push(Finding::warning(
                    NAME,
                    detail,
                    "its messages wait until you fix it with `forebay destination set`",
                ));
            }
        }
    }
    if findings.is_empty() {
        findings.push(Finding::ok(NAME, format_args!("{} stored, all valid", stored.len())));
    }
    findings.truncate(FINDINGS_MAX);
    Some(findings)
}

fn will_create_secrets_dir(launch: &LaunchOptions) -> bool {
    launch.secrets.is_none() && !directories::secrets(launch).exists()
}

fn open_secrets(launch: &LaunchOptions, env: &Env) -> Result<Secrets, SecretError> {
    if will_create_secrets_dir(launch) {
        return Secrets::empty(env.clone());
    }
    Secrets::open(&directories::secrets(launch), env.clone())
}

/// Reports a failure if the secret is unavailable in all tenants. If some have it, this is only a warning, since it
/// may be intended for those alone.
fn secret_finding(requirement: &SecretRequirement) -> Option<Finding> {
    const NAME: &str = "secrets";
    let (_, reason) = requirement.failures.first()?;
    let detail = format!("{}: {reason}", requirement.consumer);
    Some(if requirement.failures.len() == requirement.tenant_count {
        Finding::failure(NAME, detail, "provide the secret; work that needs it is rejected or delayed")
    } else {
        let tenants: Vec<&str> = requirement.failures.iter().map(|(tenant, _)| tenant.as_str()).collect();
        Finding::warning(NAME, detail, format_args!("ignore if these tenants do not need it: {}", tenants.join(", ")))
    })
}

/// Checks the data directory and its subdirectories.
pub(super) fn check_directories(data: &Path) -> Vec<Finding> {
    let mut findings = vec![check_data_directory(data)];
    for name in SUBDIRECTORIES {
        let path = data.join(name);
        if path.symlink_metadata().is_ok()
            && let Err(reason) = directories::check_writable(&path)
        {
            let remedy = "make it a directory owned by the host's user (chown), or move it so that it is recreated";
            findings.push(Finding::failure("data directory", reason, remedy));
        }
    }
    findings
}

fn check_data_directory(path: &Path) -> Finding {
    const NAME: &str = "data directory";
    let display_path = path.display();
    let metadata = match std::fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let remedy = "unless this is a new store, pass the correct directory with --data";
            return match directories::check_writable(path) {
                Ok(()) => Finding::warning(
                    NAME,
                    format_args!("{display_path} does not exist; will be created at startup"),
                    remedy,
                ),
                Err(reason) => {
                    Finding::failure(NAME, format_args!("{display_path} cannot be created: {reason}"), remedy)
                }
            };
        }
        Err(error) => {
            return Finding::failure(NAME, format_args!("{display_path}: {error}"), "grant the host's user access");
        }
    };
    if let Err(error) = probe_write(path) {
        let remedy = "free disk space, or chown the directory to the host's user and run the doctor as that user";
        return Finding::failure(NAME, format_args!("{display_path} is not writable: {error}"), remedy);
    }
    if metadata.permissions().mode() & 0o077 != 0 {
        return Finding::warning(
            NAME,
            format_args!("{display_path} is accessible to other users"),
            format_args!("chmod 700 {display_path}"),
        );
    }
    Finding::ok(NAME, format_args!("{display_path} is writable"))
}

/// Writes and syncs an anonymous temporary file in `path`.
fn probe_write(path: &Path) -> std::io::Result<()> {
    let mut file = tempfile::tempfile_in(path)?;
    file.write_all(&vec![0; PROBE_BYTES])?;
    file.sync_all()
}
