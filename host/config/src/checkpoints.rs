//! The `[checkpoints]` section: snapshots of Delay Shard indexes, stored in a directory or an S3 bucket.

use std::path::PathBuf;
use std::time::Duration;

use forebay_core::model::url;
use forebay_delivery::timeline::S3Location;
use forebay_platform::secrets::Secret;
use forebay_settings::units::Seconds;
use forebay_settings::{Report, section};

/// Validated `[checkpoints]` settings.
#[derive(Debug, Clone)]
pub struct CheckpointsConfig {
    /// Time between checkpoints. If `None`, checkpoints are only taken on demand.
    pub interval: Option<Duration>,
    /// Storage backend.
    pub storage: CheckpointStorageConfig,
}

/// Storage backend for checkpoints.
#[derive(Debug, Clone)]
pub enum CheckpointStorageConfig {
    /// A local directory. Defaults to a subdirectory of the data directory.
    Directory(Option<PathBuf>),
    /// A bucket in an S3-compatible object store.
    Bucket(S3Location),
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
        /// A directory, or `s3://BUCKET[/PREFIX]`. Defaults to `checkpoints` in the data directory. Hosts that share a
        /// database must also share the location to use each other's checkpoints. Give a bucket a lifecycle rule that
        /// aborts incomplete multipart uploads.
        #[schemars(length(min = 1))]
        location: Option<String> = None,
        /// Bucket region.
        #[schemars(length(min = 1))]
        region: String = "us-east-1".to_owned(),
        /// Endpoint URL for object stores other than AWS S3, such as `https://s3.example.com:9000`.
        #[schemars(length(min = 1))]
        endpoint: Option<String> = None,
        /// S3 access key ID. Required for a bucket.
        #[schemars(length(min = 1))]
        access_key_id: Option<String> = None,
        /// S3 secret access key. Required for a bucket. Prefer the environment variable.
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
        CheckpointsConfig { interval, storage: self.into_storage(report) }
    }

    fn into_storage(self, report: &mut Report) -> CheckpointStorageConfig {
        let Some(path) = self.location.as_deref().and_then(|location| location.strip_prefix("s3://")) else {
            // A mistyped URL would otherwise become a relative directory.
            let first_segment = self.location.as_deref().and_then(|location| location.split('/').next());
            if first_segment.is_some_and(|segment| segment.contains(':')) {
                report.reject("checkpoints.location", "must be a directory or an `s3://` URL");
            }
            let bucket_keys = [
                ("checkpoints.endpoint", self.endpoint.is_some()),
                ("checkpoints.access_key_id", self.access_key_id.is_some()),
                ("checkpoints.secret_access_key", self.secret_access_key.is_some()),
                ("checkpoints.ca_file", self.ca_file.is_some()),
            ];
            for (key, _) in bucket_keys.into_iter().filter(|(_, is_set)| *is_set) {
                report.reject(key, "requires an `s3://` URL as `checkpoints.location`");
            }
            return CheckpointStorageConfig::Directory(self.location.map(PathBuf::from));
        };
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        if bucket.is_empty() || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte)) {
            report.reject("checkpoints.location", "must name a bucket, as in `s3://BUCKET`");
        }
        if let Some(Err(error)) = self.endpoint.as_deref().map(url::parse) {
            report.reject("checkpoints.endpoint", format_args!("{error} (example: https://s3.example.com:9000)"));
        }
        let mut require = |key, value: Option<String>| match value {
            Some(value) => value,
            None => {
                report.reject(key, "is required for a bucket");
                String::new()
            }
        };
        let access_key_id = require("checkpoints.access_key_id", self.access_key_id);
        let secret = require("checkpoints.secret_access_key", self.secret_access_key);
        CheckpointStorageConfig::Bucket(S3Location {
            bucket: bucket.to_owned(),
            prefix: prefix.to_owned(),
            region: self.region,
            endpoint: self.endpoint,
            access_key_id,
            secret_access_key: Secret::new(secret.into_bytes()),
            ca_file: self.ca_file,
        })
    }
}
