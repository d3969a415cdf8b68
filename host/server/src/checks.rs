//! The health checks that need no running host. Each selection includes the one before it.
//!
//! | Selection | Adds | Used by |
//! |---|---|---|
//! | [`configuration`] | the environment, and the configured files and addresses | `forebay config --check` |
//! | `startup` | the descriptor limit, and signs of a lost database | [`App::start`](crate::App::start) |
//! | [`doctor`] | packs, secrets, directories, the database, its key and the object store | `forebay doctor` |
//!
//! Each check yields a [`Finding`], and a critical one keeps the host from starting. Startup makes the doctor's other
//! checks too, through the same functions, as it loads each thing. The checks of a running host are listed in the admin
//! crate, which serves them at `/readyz` with the results of `repeated`.

pub(super) mod repeated;

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use forebay_admission::{ActiveGeneration, RouteTable};
use forebay_config::{Config, ConfigError, RetentionConfig};
use forebay_core::health::{Finding, SECRETS_CHECK, Severity};
use forebay_core::model::destination::Destination;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::retry::RetryPolicy;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::url::Host;
use forebay_platform::env::Env;
use forebay_platform::listener::Certificate;
use forebay_platform::outbound::{self, SsrfGuard};
use forebay_platform::secrets::{ENCRYPTION_KEY_FILE, Secrets};
use forebay_publisher::blobs::{self, OBJECTS_CHECK};
use forebay_publisher::destinations;
use forebay_publisher::objects::ObjectLocation;
use forebay_store::{DestinationRow, Inspection, Reader, Resource, StoreError, StoreOptions};
use forebay_tenants::Tenants;
use forebay_wasm::PackFile;

use super::directories::{self, Directories};
use super::{LaunchOptions, descriptors, options, packs, telemetry, token};

/// Maximum number of problems with secrets and destinations that the doctor lists.
const PROBLEMS_LISTED_MAX: usize = 20;

/// Number of the oldest blobs that the doctor looks for in the object store, and again of the newest.
const SAMPLE_BLOBS: u32 = 1_000;

/// Highest `attempts_max` for which the doctor adds up the waits.
const ATTEMPTS_SUMMED_MAX: u32 = 1_000;

/// Checks the environment, and the files and addresses that the configuration names. Returns only problems.
pub fn configuration(config: &Config) -> Vec<Finding> {
    let mut findings: Vec<_> = config.warnings.iter().map(|text| Finding::warning("configuration", text)).collect();
    findings.extend(telemetry::traces::check().err().map(|error| Finding::failure("environment", error)));
    findings.extend(options::shared_database(config).err());
    findings.extend(token::load(config).err());
    findings.extend(check_addresses(config));
    findings.extend(check_ca_file(config));
    findings.extend(load_certificates(config).into_iter().filter_map(Result::err));
    findings.extend(check_object_directory(config));
    findings
}

/// Returns the checks that startup adds to [`configuration`]. Raises the descriptor limit.
pub(super) fn startup(config: &Config, launch: &LaunchOptions) -> Vec<Finding> {
    let mut findings = vec![descriptors::raise_and_check(config)];
    findings.extend(check_lost_database(config, launch));
    findings
}

/// Runs every check without starting a host. If `config` failed to load, that is the only finding.
pub async fn doctor(config: Result<Config, ConfigError>, launch: &LaunchOptions) -> Vec<Finding> {
    let config = match config {
        Ok(config) => config,
        Err(error) => {
            let remedy = "see docs/reference/configuration.md or `forebay config --reference`";
            return vec![Finding::critical("configuration", error).with_remedy(remedy)];
        }
    };
    let env = Env::system();
    let directories = Directories::new(launch);
    let mut findings = configuration(&config);
    if findings.is_empty() {
        findings.push(Finding::ok("configuration", "valid"));
    }
    findings.extend(summarize(&config));
    findings.extend(startup(&config, launch));
    findings.extend(check_bucket(&config, &directories).await);
    findings.extend(directories.check());
    // These are the packs without code that the configuration's `[forward.NAME]` tables define.
    let mut packs = config.forwards.clone();
    for path in &launch.packs {
        match packs::read(path) {
            Ok(pack) => {
                findings.push(Finding::ok("pack", format_args!("{} contains {}", path.display(), pack.manifest.name)));
                packs.push(pack);
            }
            Err(finding) => findings.push(finding),
        }
    }
    // The reason why there is no store to inspect has been reported above.
    let options = match options::store(&config, &directories) {
        Ok(options) if check_lost_database(&config, launch).is_none() => Some(options),
        _ => None,
    };
    let inspection = match &options {
        Some(options) => forebay_store::inspect(options, &env).await,
        None => Inspection::default(),
    };
    findings.extend(inspection.findings);
    let mut resources = Vec::new();
    if inspection.has_store
        && let Some(options) = options
    {
        match check_stored_data(&config, &directories, &options, &env).await {
            Ok((results, stored)) => {
                findings.extend(results);
                resources = stored;
            }
            Err(error) => {
                let detail = format!("failed to read the credentials and blobs: {error}");
                findings.push(Finding::failure("database", detail));
            }
        }
    }
    match check_secrets_directory(&config, launch, &packs, &inspection.destinations, &resources, env) {
        Ok(results) => findings.extend(results),
        Err(finding) => findings.push(finding),
    }
    findings
}

/// Checks the secrets of the open routes, and the configured and `stored` destinations. The latter are those that were
/// created through the API, and are kept in the database.
pub(super) fn routes_and_destinations(
    config: &Config,
    routes: &RouteTable,
    stored: &[DestinationRow],
    secrets: &Secrets,
) -> Vec<Finding> {
    let mut findings = routes.check_secrets(secrets, config.intake.public_url.as_deref());
    findings.extend(destinations::check(
        &config.destinations,
        stored,
        config.in_flight_max(),
        &config.tenants,
        secrets,
    ));
    findings
}

/// Logs the problems that do not keep the host from starting, and returns those that do.
pub(super) fn require(findings: Vec<Finding>) -> Result<(), Vec<Finding>> {
    let (critical, others): (Vec<_>, Vec<_>) = findings.into_iter().partition(Finding::is_critical);
    log(&others);
    if critical.is_empty() { Ok(()) } else { Err(critical) }
}

/// Logs each problem among `findings`.
pub(super) fn log(findings: &[Finding]) {
    for finding in findings.iter().filter(|finding| finding.is_problem()) {
        tracing::warn!(check = finding.name, "{finding}");
    }
}

/// Loads the certificates of the intake and the admin listener.
pub(super) fn load_certificates(config: &Config) -> [Result<Option<Certificate>, Finding>; 2] {
    [
        load_certificate(config, "intake", &config.intake.tls_cert_file, &config.intake.tls_key_file),
        load_certificate(config, "admin", &config.admin.tls_cert_file, &config.admin.tls_key_file),
    ]
}

/// Loads the certificate of one listener, or returns `None` if it does not use TLS.
fn load_certificate(
    config: &Config,
    listener: &'static str,
    chain: &Option<PathBuf>,
    private_key: &Option<PathBuf>,
) -> Result<Option<Certificate>, Finding> {
    let problem = match (chain, private_key) {
        (None, None) => return Ok(None),
        (Some(chain), Some(private_key)) => match Certificate::load(listener, chain, private_key) {
            Ok(certificate) => return Ok(Some(certificate)),
            Err(error) => error.to_string(),
        },
        _ => "set both or neither".to_owned(),
    };
    let reason = format!("and `{listener}.tls_key_file` are invalid: {problem}");
    Err(invalid_path("TLS", config, &format!("{listener}.tls_cert_file"), &reason))
}

fn invalid_path(name: &str, config: &Config, key: &str, reason: &str) -> Finding {
    Finding::critical(name, config.describe_problem(key, reason))
        .with_remedy("fix the path, or grant the host's user access")
}

/// Warns of the configured destinations that the address guard refuses, as far as that is certain without DNS.
fn check_addresses(config: &Config) -> Vec<Finding> {
    // Loading has rejected invalid networks.
    let Ok(guard) = SsrfGuard::new(&config.publish.allow_networks, &[]) else { return Vec::new() };
    let check = |address| guard.check(SocketAddr::new(address, 0));
    let warnings = config.destinations.values().filter_map(|destination| {
        let url =
            destination.http().map(|target| target.url.clone()).or_else(|| destination.sql()?.url.parse().ok())?;
        let verdict = match Host::from_url(&url).ok()? {
            Host::Address(address) => check(address),
            // A proxy may resolve the name by itself.
            Host::Name(name) if name == "localhost" && config.proxy.is_none() => {
                check(Ipv6Addr::LOCALHOST.into()).or(check(Ipv4Addr::LOCALHOST.into()))
            }
            Host::Name(_) => Ok(()),
        };
        let reason = format!("cannot be reached: {}", verdict.err()?);
        Some(config.describe_problem(&format!("destinations.{}.url", destination.name), &reason))
    });
    warnings.map(|text| Finding::warning("configuration", text)).collect()
}

fn check_ca_file(config: &Config) -> Option<Finding> {
    let file = config.publish.ca_file.as_deref()?;
    let Err(error) = outbound::check_ca_file(file) else { return None };
    let reason = format!("refers to {}, which {error}", file.display());
    Some(invalid_path("certificate authorities", config, "publish.ca_file", &reason))
}

fn check_object_directory(config: &Config) -> Option<Finding> {
    let Some(ObjectLocation::Directory(directory)) = &config.objects.location else { return None };
    let Err(error) = directories::check_writable(directory) else { return None };
    let reason = format!("is invalid: {error}");
    Some(invalid_path("object store", config, "objects.location", &reason))
}

/// Reports a SQLite file that is missing although the data directory has been in use. A database server has no such
/// file.
fn check_lost_database(config: &Config, launch: &LaunchOptions) -> Option<Finding> {
    if config.database_url.is_some() { None } else { directories::check_leftovers(&launch.data) }
}

async fn check_bucket(config: &Config, directories: &Directories) -> Option<Finding> {
    let ObjectLocation::S3(bucket) = options::blobs(config, directories).location else { return None };
    Some(match bucket.clone().check().await {
        Ok(()) => Finding::ok(OBJECTS_CHECK, format_args!("bucket {} is writable", bucket.bucket)),
        Err(error) => Finding::failure(OBJECTS_CHECK, error)
            .with_remedy("create the bucket, let the access key write to it, or correct `objects.location`"),
    })
}

/// Checks that this host's key file and object store have what the database refers to. Also returns its resources.
async fn check_stored_data(
    config: &Config,
    directories: &Directories,
    options: &StoreOptions,
    env: &Env,
) -> Result<(Vec<Finding>, Vec<Resource>), StoreError> {
    let reader = Reader::open(options).await?;
    let resources = reader.resources().await?;
    let mut findings = Vec::new();
    // A directory that is missing has no key either.
    if let Ok(secrets) = Secrets::open(&directories.secrets, env.clone()).or_else(|_| Secrets::empty(env.clone())) {
        findings = forebay_tenants::check_encryption(&secrets, &resources);
        // A host with SQLite generates the file itself. Hosts that may share a database do not, because they all need
        // the same key. Flows need it because the seeds of their random values are stored encrypted.
        if config.database_url.is_some()
            && secrets.encryption_keys() == Ok(None)
            && !findings.iter().any(Finding::is_problem)
        {
            let detail = format!("the secrets directory has no {ENCRYPTION_KEY_FILE}, so no flow would run");
            let remedy = "write the output of `openssl rand -base64 32` to it, and copy it to every host";
            findings = vec![Finding::warning("encryption key", detail).with_remedy(remedy)];
        }
        let is_plain = config.intake.public_url.as_deref().is_some_and(|url| url.starts_with("http:"));
        if is_plain && forebay_tenants::uses_links(&secrets, &resources) {
            let detail =
                "`intake.public_url` lacks HTTPS, so customers' keys and authorization codes are not encrypted";
            let remedy = "serve intake over TLS, or behind a proxy that does, and use its https URL";
            findings.push(Finding::warning("links", detail).with_remedy(remedy));
        }
    }
    let load = || reader.blob_catalog(SAMPLE_BLOBS);
    let catalog = load().await?;
    // The object store defaults to the data directory. If that does not exist here although hosts are running, the
    // doctor is looking in another place than they are, and would report all blobs as missing.
    let is_elsewhere = config.objects.location.is_none() && !directories.data.exists() && !catalog.hosts.is_empty();
    if is_elsewhere && !catalog.blobs.is_empty() {
        let detail = "not checked: other hosts are running, and one that is started here would not see their objects";
        let remedy = "pass the --config and --data of a host; several hosts need the same `objects.location`";
        findings.push(Finding::warning(OBJECTS_CHECK, detail).with_remedy(remedy));
    } else {
        findings.extend(blobs::inspect(&options::blobs(config, directories), catalog, load).await);
    }
    reader.close().await;
    Ok((findings, resources))
}

/// Restates the settings that are valid whatever their value, but that an operator should know.
fn summarize(config: &Config) -> Vec<Finding> {
    let token = if config.admin.has_token() { "configured" } else { "generated, as admin.token in the data directory" };
    let RetentionConfig { events_days, messages_days, failed_days, .. } = config.retention;
    let failed = match failed_days {
        0 => "until resolved".to_owned(),
        days => format!("{days} days"),
    };
    let retention = format!("events {events_days} days, messages {messages_days} days, failures {failed}");
    let mut findings = vec![Finding::ok("admin token", token), Finding::ok("retention", retention)];
    if let Some(count @ 1..) = config.inbound.workers_per_pack {
        let detail = format!(
            "exactly {count} for each pack (`inbound.workers_per_pack`), so one tenant's slow flows can delay others"
        );
        findings.push(Finding::ok("executors", detail));
    }
    findings.extend(config.destinations.shared().filter_map(|destination| summarize_retries(destination)));
    findings
}

/// Says how long an outage the destination's messages survive, if `attempts_max` makes that less than the default.
fn summarize_retries(destination: &Destination) -> Option<Finding> {
    let Destination { name, retry, .. } = destination;
    let attempts = retry.failures_max;
    if !(2..=ATTEMPTS_SUMMED_MAX).contains(&attempts)
        || attempts >= RetryPolicy::outlasting_outage(retry.initial, retry.max).failures_max
    {
        return None;
    }
    let waits = (1..attempts).filter_map(|failures| retry.outage_delay_after(failures, name.as_str().as_bytes()));
    let seconds = waits.sum::<Duration>().as_secs();
    let detail = format!("`{name}` gives up after {attempts} attempts (`attempts_max`), which take about {seconds} s");
    Some(Finding::ok("retries", detail))
}

/// Checks `packs` and the destinations against the secrets directory and the secrets among `resources`. Only a running
/// host can check the packs that exist solely in the store.
fn check_secrets_directory(
    config: &Config,
    launch: &LaunchOptions,
    packs: &[PackFile],
    stored: &[DestinationRow],
    resources: &[Resource],
    env: Env,
) -> Result<Vec<Finding>, Finding> {
    let directory = Directories::new(launch).secrets;
    let will_be_created = launch.secrets.is_none() && !directory.exists();
    let secrets = if will_be_created { Secrets::empty(env) } else { Secrets::open(&directory, env) };
    let secrets = secrets.map_err(|error| {
        Finding::critical(SECRETS_CHECK, error).with_remedy("create the directory, or pass another with --secrets")
    })?;
    let secrets = Tenants::overlay_resources(secrets, resources);
    let results = routes_and_destinations(config, &build_routes(config, packs)?, stored, &secrets);
    let (mut findings, passed): (Vec<_>, Vec<_>) = results.into_iter().partition(Finding::is_problem);
    for problem in secrets.stray_characters() {
        let remedy = "remove that character, unless it belongs to the secret";
        findings.push(Finding::warning(SECRETS_CHECK, problem).with_remedy(remedy));
    }
    if findings.len() > PROBLEMS_LISTED_MAX {
        let omitted = findings.split_off(PROBLEMS_LISTED_MAX);
        let severity = omitted.iter().map(|finding| finding.severity).fold(Severity::Warning, Severity::max);
        let detail = format!("{} more problems with secrets or destinations", omitted.len());
        findings.push(Finding::new(SECRETS_CHECK, severity, detail).with_remedy("fix the above first"));
    }
    if findings.is_empty() {
        let state = match passed.len() {
            _ if will_be_created => "will be created at startup".to_owned(),
            0 => "is readable; the configuration and --pack files need no secrets".to_owned(),
            count => format!("contains all referenced secrets ({count} checked)"),
        };
        let stored = stored.iter().filter(|row| !row.removed).count();
        findings.push(Finding::ok(SECRETS_CHECK, format_args!("{} {state}", directory.display())));
        if stored > 0 {
            findings.push(Finding::ok("destinations", format_args!("{stored} stored, all valid")));
        }
    }
    Ok(findings)
}

/// Builds the route table that `packs` would have in all tenants.
///
/// These packs are not installed, so they get a dummy number.
fn build_routes(config: &Config, packs: &[PackFile]) -> Result<RouteTable, Finding> {
    let mut generations = Vec::new();
    for file in packs {
        let pack = file.manifest.name.clone();
        generations.push(ActiveGeneration {
            pack,
            number: GenerationNumber(0),
            manifest: file.manifest.clone().into(),
        });
    }
    let routes = RouteTable::empty();
    routes
        .replace(&TenantDirectory::new(config.tenants.clone()), &generations)
        .map_err(|error| Finding::critical("pack", error))?;
    Ok(routes)
}

#[cfg(test)]
mod tests;
