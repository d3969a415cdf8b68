//! Preflight checks of the configuration against the local machine.
//!
//! Shared by startup, `forebay config --check` and `forebay doctor`.

use std::path::{Path, PathBuf};

use forebay_platform::listener::Certificate;
use forebay_platform::outbound;

use super::{directories, options, token};
use crate::telemetry::{self, TelemetryError};
use forebay_config::{CheckpointStorageConfig, Config, ConfigError, RejectedSetting};

/// Validates the database URL and the paths that the configuration refers to, reporting all problems at once.
pub fn check(config: &Config) -> Result<(), ConfigError> {
    let results = [
        check_database_url(config),
        check_admin_token(config),
        check_ca_files(config),
        check_certificates(config),
        check_checkpoint_dir(config),
    ];
    let rejections: Vec<RejectedSetting> = results.into_iter().flatten().collect();
    if rejections.is_empty() { Ok(()) } else { Err(config.rejection_error(&rejections)) }
}

/// Validates the environment variables that are not configuration keys.
pub fn check_environment() -> Result<(), TelemetryError> {
    telemetry::check_filter()?;
    telemetry::traces::check()
}

fn reject(key: &'static str, reason: impl Into<String>) -> Vec<RejectedSetting> {
    vec![RejectedSetting { key, reason: reason.into() }]
}

fn check_database_url(config: &Config) -> Vec<RejectedSetting> {
    match options::parse_database(config) {
        Ok(_) => Vec::new(),
        Err(reason) => reject("database.url", format!("is invalid: {reason}")),
    }
}

fn check_admin_token(config: &Config) -> Vec<RejectedSetting> {
    match token::read(config.admin.token.as_ref()) {
        Ok(_) => Vec::new(),
        Err(reason) => reject("admin.token_file", format!("is invalid: {reason}")),
    }
}

/// Checks that the listeners' certificates can be loaded.
pub(super) fn check_certificates(config: &Config) -> Vec<RejectedSetting> {
    load_certificates(config).into_iter().filter_map(Result::err).collect()
}

/// Loads the certificates of the intake and the admin listener.
pub(super) fn load_certificates(config: &Config) -> [Result<Option<Certificate>, RejectedSetting>; 2] {
    let load = |listener, key, chain: &Option<PathBuf>, private_key: &Option<PathBuf>| {
        let certificate = match (chain, private_key) {
            (None, None) => return Ok(None),
            (Some(chain), Some(private_key)) => Certificate::load(listener, chain, private_key).map(Some),
            _ => Err("set both or neither".to_owned()),
        };
        let reason = |error| format!("and `{listener}.tls_key_file` are invalid: {error}");
        certificate.map_err(|error| RejectedSetting { key, reason: reason(error) })
    };
    [
        load("intake", "intake.tls_cert_file", &config.intake.tls_cert_file, &config.intake.tls_key_file),
        load("admin", "admin.tls_cert_file", &config.admin.tls_cert_file, &config.admin.tls_key_file),
    ]
}

/// Checks that the configured CA files can be loaded.
pub(super) fn check_ca_files(config: &Config) -> Vec<RejectedSetting> {
    let bucket_ca_file = match &config.checkpoints.storage {
        CheckpointStorageConfig::Bucket(bucket) => bucket.ca_file.as_deref(),
        CheckpointStorageConfig::Directory(_) => None,
    };
    let files = [("publish.ca_file", config.publish.ca_file.as_deref()), ("checkpoints.ca_file", bucket_ca_file)];
    let check_file =
        |(key, file): (&'static str, Option<&Path>)| match file.map(|file| (file, outbound::check_ca_file(file))) {
            None | Some((_, Ok(()))) => Vec::new(),
            Some((file, Err(reason))) => reject(key, format!("refers to {}, which {reason}", file.display())),
        };
    files.into_iter().flat_map(check_file).collect()
}

/// Checks that the checkpoint directory, if configured, is writable.
pub(super) fn check_checkpoint_dir(config: &Config) -> Vec<RejectedSetting> {
    let CheckpointStorageConfig::Directory(Some(dir)) = &config.checkpoints.storage else { return Vec::new() };
    match directories::check_writable(dir) {
        Ok(()) => Vec::new(),
        Err(reason) => reject("checkpoints.directory", format!("is invalid: {reason}")),
    }
}
