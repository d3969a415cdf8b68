//! The checks behind `forebay doctor`.
//!
//! Startup stops at the first problem. The doctor checks every prerequisite without starting the host, and reports each
//! problem with a remedy.

mod environment;

use std::fmt::Display;
use std::path::Path;

use forebay_platform::env::Env;
use forebay_store::{
    self, CounterMismatch, CoverageGap, DatabaseReport, DatabaseServerInfo, Inspection, MigrationReport,
    PACKET_BYTES_MIN, SettingProblem, SettingRisk, StoreError,
};

use super::{LaunchOptions, descriptors, directories, options, packs, token};
use forebay_config::{CheckpointStorageConfig, Config, ConfigError};

/// Clock skew between database and host above which the doctor warns.
const CLOCK_SKEW_MS_MAX: i64 = 1_000;

/// Maximum number of incorrect counters to list.
const MISMATCHES_LISTED_MAX: usize = 10;

/// Severity of a [`Finding`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// The check passed.
    Ok,
    /// The host can start, but an operator should investigate.
    Warning,
    /// The host cannot start, cannot do all of its work, or can lose events.
    Failure,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// Name of the check.
    pub name: &'static str,
    /// Severity.
    pub health: Health,
    /// Description of the observed state.
    pub detail: String,
    /// Suggested fix. `None` if no action is needed or `detail` already includes it.
    pub remedy: Option<String>,
}

impl Finding {
    /// Name of the warning that a running host prevents the inspection of its database.
    pub const DATABASE_LOCK: &str = "database lock";

    /// Creates a passing finding.
    pub fn ok(name: &'static str, detail: impl Display) -> Self {
        Self { name, health: Health::Ok, detail: detail.to_string(), remedy: None }
    }

    /// Creates a warning.
    pub fn warning(name: &'static str, detail: impl Display, remedy: impl Display) -> Self {
        Self { name, health: Health::Warning, detail: detail.to_string(), remedy: Some(remedy.to_string()) }
    }

    /// Creates a failure.
    pub fn failure(name: &'static str, detail: impl Display, remedy: impl Display) -> Self {
        Self { name, health: Health::Failure, detail: detail.to_string(), remedy: Some(remedy.to_string()) }
    }

    /// Creates a failure from an error whose message already includes the remedy.
    fn from_error(name: &'static str, error: &dyn Display) -> Self {
        Self { name, health: Health::Failure, detail: error.to_string(), remedy: None }
    }
}

/// Runs all checks. If `config` failed to load, that is the only finding.
pub async fn diagnose(config: Result<Config, ConfigError>, launch: &LaunchOptions) -> Vec<Finding> {
    let config = match config {
        Ok(config) => config,
        Err(error) => {
            let remedy = "see docs/reference/configuration.md or `forebay config --reference`";
            return vec![Finding::failure("configuration", error, remedy)];
        }
    };
    let env = Env::system();
    let mut findings = vec![Finding::ok("configuration", "valid")];
    findings.extend(config.warnings.iter().map(|warning| Finding::warning("environment", warning, "rename or unset")));
    findings.push(match descriptors::ensure_limit(&config) {
        Ok(()) => Finding::ok("file descriptors", "limit is sufficient"),
        Err(error) => Finding::from_error("file descriptors", &error),
    });
    findings.push(match token::read(config.admin.token.as_ref()) {
        Ok(Some(_)) => Finding::ok("admin token", "configured"),
        Ok(None) => Finding::ok("admin token", "not set (admin listener is on loopback)"),
        Err(error) => Finding::from_error("admin token", &error),
    });
    findings.extend(environment::check_settings(&config));
    if let CheckpointStorageConfig::Bucket(bucket) = &config.checkpoints.storage {
        findings.push(match options::s3_location(bucket.clone()).check().await {
            Ok(()) => Finding::ok("checkpoints", format_args!("bucket {} is reachable", bucket.bucket)),
            Err(error) => Finding::failure("checkpoints", error, "create the bucket, or correct `[checkpoints]`"),
        });
    }
    findings.extend(launch.packs.iter().map(|path| check_pack(path)));
    findings.extend(environment::check_secrets(&config, launch, &env));
    findings.extend(environment::check_directories(&launch.data));
    findings.extend(check_database(&config, launch, &env).await);
    findings
}

fn check_pack(path: &Path) -> Finding {
    match packs::read(&[path.to_owned()]) {
        Ok(packs) => {
            let names: Vec<String> = packs.iter().map(|pack| pack.manifest.name.to_string()).collect();
            Finding::ok("pack", format_args!("{} contains {}", path.display(), names.join(", ")))
        }
        Err(error) => Finding::failure("pack", error, "rebuild it with `forebay pack build`, or pass another file"),
    }
}

async fn check_database(config: &Config, launch: &LaunchOptions, env: &Env) -> Vec<Finding> {
    let url = match options::shared_database(config) {
        Ok(url) => url,
        Err(error) => return vec![Finding::from_error("database", &error)],
    };
    if let (None, Err(error)) = (&url, directories::check_store(&launch.data)) {
        return vec![Finding::from_error("database", &error)];
    }
    match forebay_store::inspect(&launch.data, url.as_ref(), env).await {
        Ok(Inspection::Missing) => vec![Finding::ok("database", "does not exist yet; will be created at startup")],
        Ok(Inspection::InUse) => {
            let detail = format!("data directory {} is in use by a running host (forebay.lock)", launch.data.display());
            let remedy = "pass --admin URL to check the running host, or stop it to inspect the database";
            vec![Finding::warning(Finding::DATABASE_LOCK, detail, remedy)]
        }
        Ok(Inspection::Found(inspection)) => {
            let mut findings = check_inspection(config, &inspection);
            findings.extend(
                environment::check_destinations(config, launch, env, &inspection.contents.destinations)
                    .into_iter()
                    .flatten(),
            );
            findings
        }
        Err(error) => vec![store_failure(&error)],
    }
}

fn store_failure(error: &StoreError) -> Finding {
    match error {
        StoreError::Unavailable(_) => {
            let remedy = "check that the server is running, and the host, user and password in `database.url`";
            Finding::failure("database", error, remedy)
        }
        StoreError::Busy { .. }
        | StoreError::Unknown(_)
        | StoreError::Rejected(_)
        | StoreError::Unstorable(_)
        | StoreError::InvalidState(_) => Finding::from_error("database", error),
    }
}

fn check_inspection(config: &Config, inspection: &DatabaseReport) -> Vec<Finding> {
    let mut findings = vec![match &inspection.server {
        Some(server) => Finding::ok("database", format_args!("connected to {}", server.version)),
        None => Finding::ok("database", "integrity check passed"),
    }];
    findings.push(check_schema(&inspection.schema));
    findings.push(check_shards(config.store.shards, inspection.contents.shards));
    findings.extend(inspection.server.iter().flat_map(check_server));
    findings.extend(inspection.server.iter().flat_map(|server| check_settings(&server.setting_problems)));
    findings
        .extend(inspection.server.iter().filter_map(|server| Some(check_connections(config, server.connections_max?))));
    findings.push(check_coverage(&inspection.contents.coverage));
    findings.push(check_counters(&inspection.contents.counter_mismatches));
    findings
}

fn check_schema(pending: &MigrationReport) -> Finding {
    let MigrationReport { from, to, applied } = pending;
    if applied.is_empty() {
        return Finding::ok("schema", format_args!("version {to}"));
    }
    let names: Vec<String> = applied.iter().map(|(version, name)| format!("{version} {name}")).collect();
    let detail = format!("version {from} of {to}; pending migrations: {}", names.join(", "));
    Finding::warning("schema", detail, "take a backup, then run `forebay migrate` or start the host")
}

fn check_shards(configured: Option<u16>, actual: u64) -> Finding {
    if actual == 0 {
        return Finding::ok("shards", "created at the first start");
    }
    let Some(configured) = configured.filter(|configured| u64::from(*configured) != actual) else {
        return Finding::ok("shards", actual);
    };
    let detail = format!("the store has {actual} shards, but store.shards = {configured}");
    Finding::failure("shards", detail, format_args!("remove the setting, or run `forebay shard resize {configured}`"))
}

fn check_server(server: &DatabaseServerInfo) -> [Finding; 3] {
    [check_packet_size(server.packet_bytes), check_clock(server.clock_ahead_ms), check_locks(server)]
}

fn check_packet_size(bytes: u64) -> Finding {
    const NAME: &str = "database packets";
    let detail = format!("the server accepts requests of {} MiB", bytes >> 20);
    if bytes >= PACKET_BYTES_MIN {
        return Finding::ok(NAME, detail);
    }
    let remedy = format!("set max_allowed_packet on the server to at least {} MiB", PACKET_BYTES_MIN >> 20);
    Finding::failure(NAME, detail, remedy)
}

fn check_settings(problems: &[SettingProblem]) -> Vec<Finding> {
    const NAME: &str = "database settings";
    let finding = |SettingProblem { name, value, risk, consequence, remedy }: &SettingProblem| {
        let detail = format!("{name} = {value}: {consequence}");
        match risk {
            SettingRisk::Degraded => Finding::warning(NAME, detail, remedy),
            SettingRisk::Unsafe | SettingRisk::Unusable => Finding::failure(NAME, detail, remedy),
        }
    };
    if problems.is_empty() { vec![Finding::ok(NAME, "none is unsafe")] } else { problems.iter().map(finding).collect() }
}

fn check_connections(config: &Config, limit: u32) -> Finding {
    const NAME: &str = "database connections";
    let per_host = forebay_store::connections_max(config.store.writers, config.store.readers);
    let hosts = limit / per_host;
    let detail =
        format!("the server allows {limit} and a host uses up to {per_host}, which is enough for {hosts} hosts");
    match hosts {
        0 | 1 => Finding::warning(NAME, detail, "raise max_connections, or lower store.readers and store.writers"),
        _ => Finding::ok(NAME, detail),
    }
}

fn check_clock(ahead_ms: i64) -> Finding {
    const NAME: &str = "database clock";
    let direction = if ahead_ms < 0 { "behind" } else { "ahead of" };
    let detail = format!("{} ms {direction} the local clock", ahead_ms.unsigned_abs());
    if ahead_ms.abs() <= CLOCK_SKEW_MS_MAX {
        return Finding::ok(NAME, detail);
    }
    let remedy = "synchronize both clocks with NTP; leases and due times use the database clock";
    Finding::warning(NAME, detail, remedy)
}

fn check_locks(server: &DatabaseServerInfo) -> Finding {
    const NAME: &str = "database locks";
    match server.capabilities {
        Some(capabilities) if capabilities.shared_locks => Finding::ok(NAME, "verified; shared locks block writers"),
        Some(_) => Finding::ok(NAME, "verified; using exclusive locks because shared locks do not block writers"),
        None => Finding::warning(NAME, "not tested", "run `forebay migrate` on a writable server, then check again"),
    }
}

fn check_coverage(gap: &CoverageGap) -> Finding {
    const NAME: &str = "coverage";
    if gap.events == 0 {
        return Finding::ok(NAME, "every event has a work item");
    }
    let ids: Vec<String> = gap.oldest.iter().map(ToString::to_string).collect();
    let ellipsis = if gap.events > gap.oldest.len() as u64 { ", .." } else { "" };
    let detail =
        format!("{} events have no work item and will not be processed: {}{ellipsis}", gap.events, ids.join(", "));
    Finding::failure(NAME, detail, "run `forebay migrate` to create the missing work items")
}

fn check_counters(mismatches: &[CounterMismatch]) -> Finding {
    const NAME: &str = "counters";
    if mismatches.is_empty() {
        return Finding::ok(NAME, "consistent with row counts");
    }
    let listed = mismatches.iter().take(MISMATCHES_LISTED_MAX);
    let listed: Vec<_> =
        listed.map(|CounterMismatch { name, value, rows }| format!("{name}: counter {value}, actual {rows}")).collect();
    let ellipsis = if mismatches.len() > MISMATCHES_LISTED_MAX { "; .." } else { "" };
    let remedy =
        "no data is lost, but statistics and budgets are inaccurate: run `forebay migrate`, and report this bug";
    Finding::warning(NAME, format_args!("mismatch in {}{ellipsis}", listed.join("; ")), remedy)
}

#[cfg(test)]
mod tests {
    use forebay_core::model::ids::EventId;

    use super::super::tests::config;
    use super::*;

    fn launch(data: &Path) -> LaunchOptions {
        LaunchOptions { data: data.to_owned(), secrets: None, packs: Vec::new() }
    }

    fn health(findings: &[Finding], name: &str) -> Health {
        findings.iter().find(|finding| finding.name == name).unwrap_or_else(|| panic!("{name}: {findings:?}")).health
    }

    #[tokio::test]
    async fn missing_store_passes_and_is_not_created() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        let findings = diagnose(Ok(config(&[])), &launch(&data)).await;
        assert!(findings.iter().all(|finding| finding.health < Health::Failure), "{findings:?}");
        assert_eq!(health(&findings, "data directory"), Health::Warning);
        assert!(!data.exists());
    }

    #[tokio::test]
    async fn warns_when_data_directory_is_locked() {
        let directory = tempfile::tempdir().unwrap();
        let config = config(&[]);
        let launch = launch(directory.path());
        let options = options::store(&config, &directories::prepare(&launch).unwrap()).unwrap();
        let store = forebay_store::Store::open(options, Env::system()).await.unwrap();
        let findings = diagnose(Ok(config.clone()), &launch).await;
        let database = findings.iter().find(|finding| finding.name == Finding::DATABASE_LOCK).unwrap();
        assert_eq!(database.health, Health::Warning);
        assert!(database.detail.contains("forebay.lock"), "{database:?}");

        store.close().await;
        let findings = diagnose(Ok(config), &launch).await;
        for name in ["database", "schema", "shards", "coverage", "counters"] {
            assert_eq!(health(&findings, name), Health::Ok, "{findings:?}");
        }
    }

    #[tokio::test]
    async fn startup_errors_are_failures() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("forebay.sqlite"), "not a database, but long enough ".repeat(100))
            .unwrap();
        let launch = LaunchOptions { packs: vec!["no-such.fpk".into()], ..launch(directory.path()) };
        let findings = diagnose(Ok(config(&[("admin.token_file", "/no/such/token")])), &launch).await;
        for name in ["admin token", "pack", "database"] {
            assert_eq!(health(&findings, name), Health::Failure, "{findings:?}");
        }
        let unreadable =
            Config::load(&forebay_config::Sources { file: Some(Path::new("/no/such")), ..Default::default() });
        assert_eq!(diagnose(unreadable, &launch).await[0].health, Health::Failure);
    }

    fn details<'f>(findings: &'f [Finding], name: &str) -> Vec<(Health, &'f str)> {
        let matching = findings.iter().filter(|finding| finding.name == name);
        matching.map(|finding| (finding.health, finding.detail.as_str())).collect()
    }

    fn write_pack(dir: &Path, name: &str) -> std::path::PathBuf {
        let manifest = format!(
            "name = \"{name}\"\nversion = \"0.1.0\"\n[build]\nkind = \"rust\"\n[[routes]]\npath = \"{name}\"\n\
             verify = \"standard-webhooks\"\nsecret = \"{name}\"\n"
        );
        let path = dir.join(format!("{name}.fpk"));
        std::fs::write(&path, forebay_wasm::PackFile::encode(&manifest, b"unused").unwrap()).unwrap();
        path
    }

    #[tokio::test]
    async fn checks_referenced_secrets() {
        let dir = tempfile::tempdir().unwrap();
        let secrets = dir.path().join("secrets");
        std::fs::create_dir(&secrets).unwrap();
        let launch = LaunchOptions {
            packs: vec![write_pack(dir.path(), "inx")],
            secrets: Some(secrets.clone()),
            ..launch(&dir.path().join("data"))
        };
        let file = dir.path().join("forebay.toml");
        std::fs::write(&file, "destinations.out = { url = 'http://a.example/', secret = 'outx' }").unwrap();
        let run_doctor = async |tenants: &str| {
            let environment = vec![("FOREBAY_TENANTS".into(), tenants.into())];
            let sources = forebay_config::Sources { file: Some(&file), environment, flags: Vec::new() };
            diagnose(Config::load(&sources), &launch).await
        };
        let findings = run_doctor("default").await;
        let results = details(&findings, "secrets");
        assert_eq!(results.len(), 2, "{results:?}");
        assert_eq!(results[0].0, Health::Failure);
        assert!(results[0].1.starts_with("route `inx` of pack `inx`: missing secret `inx`"), "{results:?}");
        assert!(results[1].1.starts_with("destination `out`: missing secret `outx`"), "{results:?}");

        std::fs::write(secrets.join("inx"), "whsec_!!!notbase64\n").unwrap();
        std::fs::create_dir(secrets.join("acme")).unwrap();
        std::fs::write(secrets.join("acme/outx"), "whsec_c2VjcmV0\n").unwrap();
        let findings = run_doctor("acme, globex").await;
        let results = details(&findings, "secrets");
        assert_eq!(results[0].0, Health::Failure);
        assert!(results[0].1.contains("is not a valid key") && !results[0].1.contains("notbase64"), "{results:?}");
        assert_eq!(results[1].0, Health::Warning, "missing in only one tenant: {results:?}");

        std::fs::write(secrets.join("inx"), "whsec_c2VjcmV0\n").unwrap();
        std::fs::write(secrets.join("outx"), "whsec_c2VjcmV0\n").unwrap();
        let findings = run_doctor("acme, globex").await;
        assert_eq!(details(&findings, "secrets").len(), 1);
        assert_eq!(health(&findings, "secrets"), Health::Ok);
    }

    #[tokio::test]
    async fn reports_every_invalid_path() {
        let directory = tempfile::tempdir().unwrap();
        for file in ["timeline", "cache"] {
            std::fs::write(directory.path().join(file), "").unwrap();
        }
        let keys = [("publish.ca_file", "/nope"), ("checkpoints.directory", "/proc/x")];
        let findings = diagnose(Ok(config(&keys)), &launch(directory.path())).await;
        let results = details(&findings, "data directory");
        for file in ["timeline", "cache"] {
            assert!(
                results.iter().any(|(health, detail)| *health == Health::Failure && detail.contains(file)),
                "{results:?}"
            );
        }
        assert_eq!(health(&findings, "certificate authorities"), Health::Failure);
        assert_eq!(health(&findings, "checkpoints"), Health::Failure);
    }

    #[test]
    fn grades_packet_size_clock_skew_and_shard_count() {
        assert_eq!(check_packet_size(PACKET_BYTES_MIN - 1).health, Health::Failure);
        assert_eq!(check_packet_size(PACKET_BYTES_MIN).health, Health::Ok);
        assert_eq!(check_clock(-1_001).health, Health::Warning);
        assert_eq!(check_clock(-1_001).detail, "1001 ms behind the local clock");
        assert_eq!(check_clock(900).health, Health::Ok);
        assert_eq!(check_shards(Some(4), 0).health, Health::Ok);
        assert_eq!(check_shards(Some(4), 8).health, Health::Failure);
    }

    // STA-1
    #[test]
    fn counter_mismatch_reports_both_values() {
        let mismatch = CounterMismatch { name: "ready messages".to_owned(), value: -1, rows: 2 };
        let finding = check_counters(&vec![mismatch; MISMATCHES_LISTED_MAX + 1]);
        assert_eq!(finding.health, Health::Warning);
        assert!(finding.detail.starts_with("mismatch in ready messages: counter -1, actual 2; "), "{}", finding.detail);
        assert!(finding.detail.ends_with("; .."), "{}", finding.detail);
        assert_eq!(check_counters(&[]).health, Health::Ok);
    }

    // RDY-3
    #[test]
    fn coverage_gap_fails_and_lists_events() {
        let gap = CoverageGap { events: 2, oldest: vec![EventId::from_bytes([1; 16])] };
        let finding = check_coverage(&gap);
        assert_eq!(finding.health, Health::Failure);
        let id = gap.oldest[0];
        assert_eq!(finding.detail, format!("2 events have no work item and will not be processed: {id}, .."));
        assert_eq!(finding.remedy.unwrap(), "run `forebay migrate` to create the missing work items");
        assert_eq!(check_coverage(&CoverageGap::default()).health, Health::Ok);
    }
}
