//! The `[checkpoints]` section: snapshots of Delay Shard indexes, stored in a directory or an S3 bucket.

use std::path::PathBuf;
use std::time::Duration;

use forebay_core::model::url;
use forebay_platform::secrets::Secret;
use forebay_settings::units::Seconds;
use forebay_settings::{Report, section};

/// Validated `[checkpoints]` settings.
#[derive(Debug, Clone)]
pub struct CheckpointsConfig {
    /// Time between checkpoints. If `None`, checkpoints are only taken on demand.
    pub interval: Option<Duration>,
    /// Number of checkpoints retained per shard.
    pub retained: u32,
    /// Storage backend.
    pub storage: CheckpointStorageConfig,
}

/// Storage backend for checkpoints.
#[derive(Debug, Clone)]
pub enum CheckpointStorageConfig {
    /// A local directory. Defaults to a subdirectory of the data directory.
    Directory(Option<PathBuf>),
    /// A bucket in an S3-compatible object store.
    Bucket(BucketConfig),
}

/// Connection settings for an S3 bucket.
#[derive(Debug, Clone)]
pub struct BucketConfig {
    /// Bucket name.
    pub bucket: String,
    /// Prefix for all object keys.
    pub prefix: String,
    /// Bucket region.
    pub region: String,
    /// Endpoint URL, for object stores other than AWS S3.
    pub endpoint: Option<String>,
    /// Access key ID.
    pub access_key_id: String,
    /// Secret access key.
    pub secret_access_key: Secret,
    /// PEM file of CA certificates to trust in addition to the public roots.
    pub ca_file: Option<PathBuf>,
}

section! {
    /// Snapshots of Delay Shard indexes, stored in a directory or an S3 bucket.
    pub(super) struct RawCheckpoints {
        /// Time between checkpoints of a shard that has changed. A checkpoint is a snapshot of the shard's index,
        /// restored by an owner that has no local copy. With `0`, checkpoints are only taken by `forebay shard
        /// checkpoint`.
        #[serde(rename = "interval_seconds", with = "Seconds")]
        #[schemars(range(min = 0, max = 86_400))]
        interval: Duration = Duration::from_secs(600),
        /// Number of checkpoints retained per shard.
        #[schemars(range(min = 1, max = 16))]
        retained: u32 = 3,
        /// Checkpoint directory. Defaults to `checkpoints` in the data directory. Hosts that share a database must also
        /// share this directory to use each other's checkpoints.
        #[schemars(length(min = 1))]
        directory: Option<PathBuf> = None,
        /// S3-compatible bucket to use instead of a directory. Configure a lifecycle rule that aborts incomplete
        /// multipart uploads.
        #[schemars(length(min = 1))]
        bucket: Option<String> = None,
        /// Prefix for all object keys in the bucket.
        #[schemars(length(min = 1))]
        prefix: Option<String> = None,
        /// Bucket region.
        #[schemars(length(min = 1))]
        region: String = "us-east-1".to_owned(),
        /// Endpoint URL for object stores other than AWS S3, such as `https://s3.example.com:9000`.
        #[schemars(length(min = 1))]
        endpoint: Option<String> = None,
        /// S3 access key ID. Required with `checkpoints.bucket`.
        #[schemars(length(min = 1))]
        access_key_id: Option<String> = None,
        /// S3 secret access key. Required with `checkpoints.bucket`. Prefer the environment variable.
        #[schemars(length(min = 1))]
        secret_access_key: Option<String> = None,
        /// PEM file of CA certificates to trust for the object store, in addition to the public roots.
        #[schemars(length(min = 1))]
        ca_file: Option<PathBuf> = None,
    }
}

impl RawCheckpoints {
    pub(super) fn check(self, report: &mut Report) -> CheckpointsConfig {
        let interval = Some(self.interval).filter(|interval| !interval.is_zero());
        let retained = self.retained;
        CheckpointsConfig { interval, retained, storage: self.into_storage(report) }
    }

    fn into_storage(self, report: &mut Report) -> CheckpointStorageConfig {
        let Some(bucket) = self.bucket else {
            let bucket_keys = [
                ("checkpoints.prefix", self.prefix.is_some()),
                ("checkpoints.endpoint", self.endpoint.is_some()),
                ("checkpoints.access_key_id", self.access_key_id.is_some()),
                ("checkpoints.secret_access_key", self.secret_access_key.is_some()),
                ("checkpoints.ca_file", self.ca_file.is_some()),
            ];
            for (key, _) in bucket_keys.into_iter().filter(|(_, is_set)| *is_set) {
                report.reject(key, "requires `checkpoints.bucket`");
            }
            return CheckpointStorageConfig::Directory(self.directory);
        };
        if self.directory.is_some() {
            report.reject("checkpoints.directory", "must not be set together with `checkpoints.bucket`");
        }
        if let Some(Err(error)) = self.endpoint.as_deref().map(url::parse) {
            report.reject("checkpoints.endpoint", format_args!("{error} (example: https://s3.example.com:9000)"));
        }
        let mut require = |key, value: Option<String>| match value {
            Some(value) => value,
            None => {
                report.reject(key, "is required with `checkpoints.bucket`");
                String::new()
            }
        };
        let access_key_id = require("checkpoints.access_key_id", self.access_key_id);
        let secret = require("checkpoints.secret_access_key", self.secret_access_key);
        CheckpointStorageConfig::Bucket(BucketConfig {
            bucket,
            prefix: self.prefix.unwrap_or_default(),
            region: self.region,
            endpoint: self.endpoint,
            access_key_id,
            secret_access_key: Secret::new(secret.into_bytes()),
            ca_file: self.ca_file,
        })
    }
}
