//! Preflight checks of the configuration against the local machine.
//!
//! Shared by startup, `forebay config --check` and `forebay doctor`.

use std::path::Path;

use forebay_platform::outbound;

use super::{directories, options, token};
use crate::config::{CheckpointStorageConfig, Config, ConfigError, RejectedSetting};
use crate::telemetry::{self, TelemetryError};

/// Validates the database URL and the paths that the configuration refers to, reporting all problems at once.
pub fn check(config: &Config) -> Result<(), ConfigError> {
    let results =
        [check_database_url(config), check_admin_token(config), check_ca_files(config), check_checkpoint_dir(config)];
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
