//! The `[objects]` section, which says where blobs and checkpoints are stored, and the `[checkpoints]` section.

use std::path::PathBuf;
use std::time::Duration;

use forebay_core::model::url;
use forebay_delivery::objects::{ObjectLocation, S3Location};
use forebay_platform::secrets::Secret;
use forebay_settings::units::{Mib, Seconds};
use forebay_settings::{Report, section};

/// Validated `[objects]` settings.
#[derive(Debug, Clone)]
pub struct ObjectsConfig {
    /// The object store, or `None` for the data directory.
    pub location: Option<ObjectLocation>,
    /// Free space that blobs leave on the disk of a directory, in bytes.
    pub reserve_bytes: usize,
}

section! {
    /// Snapshots of Delay Shard indexes, which are kept in the object store.
    pub struct CheckpointsConfig {
        /// Time between checkpoints of a shard that has changed. A checkpoint is a snapshot of the shard's index,
        /// restored by an owner that has no local copy. With `0`, checkpoints are only taken by `forebay shard
        /// checkpoint`.
        #[serde(rename = "interval_seconds", with = "Seconds")]
        #[schemars(range(min = 0, max = 86_400))]
        pub interval: Duration = Duration::from_secs(600),
    }
}

section! {
    /// The object store for large response bodies (blobs) and checkpoints: a directory or an S3 bucket.
    pub(super) struct RawObjects {
        /// A directory, or `s3://BUCKET[/PREFIX]`, in which the host creates `blobs` and `checkpoints`. Defaults to the
        /// data directory. Hosts that share a database must also share the location if their flows use blobs. Give a
        /// bucket a lifecycle rule that aborts incomplete multipart uploads.
        #[schemars(length(min = 1))]
        location: Option<String> = None,
        /// Disk space that blobs leave free if the location is a directory, so that the database can go on writing.
        #[serde(rename = "reserve_mib", with = "Mib")]
        #[schemars(range(min = 0, max = 1_000_000_000))]
        reserve_bytes: usize = 1 << 30,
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

impl RawObjects {
    pub(super) fn check(self, report: &mut Report) -> ObjectsConfig {
        ObjectsConfig { reserve_bytes: self.reserve_bytes, location: self.into_location(report) }
    }

    fn into_location(self, report: &mut Report) -> Option<ObjectLocation> {
        let Some(path) = self.location.as_deref().and_then(|location| location.strip_prefix("s3://")) else {
            // A mistyped URL would otherwise become a relative directory.
            let first_segment = self.location.as_deref().and_then(|location| location.split('/').next());
            if first_segment.is_some_and(|segment| segment.contains(':')) {
                report.reject("objects.location", "must be a directory or an `s3://` URL");
            }
            let bucket_keys = [
                ("objects.endpoint", self.endpoint.is_some()),
                ("objects.access_key_id", self.access_key_id.is_some()),
                ("objects.secret_access_key", self.secret_access_key.is_some()),
                ("objects.ca_file", self.ca_file.is_some()),
            ];
            for (key, _) in bucket_keys.into_iter().filter(|(_, is_set)| *is_set) {
                report.reject(key, "requires an `s3://` URL as `objects.location`");
            }
            return self.location.map(|path| ObjectLocation::Directory(path.into()));
        };
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        if bucket.is_empty() || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte)) {
            report.reject("objects.location", "must name a bucket, as in `s3://BUCKET`");
        }
        if let Some(Err(error)) = self.endpoint.as_deref().map(url::parse) {
            report.reject("objects.endpoint", format_args!("{error} (example: https://s3.example.com:9000)"));
        }
        let mut require = |key, value: Option<String>| match value {
            Some(value) => value,
            None => {
                report.reject(key, "is required for a bucket");
                String::new()
            }
        };
        let access_key_id = require("objects.access_key_id", self.access_key_id);
        let secret = require("objects.secret_access_key", self.secret_access_key);
        Some(ObjectLocation::S3(S3Location {
            bucket: bucket.to_owned(),
            prefix: prefix.to_owned(),
            region: self.region,
            endpoint: self.endpoint,
            access_key_id,
            secret_access_key: Secret::new(secret.into_bytes()),
            ca_file: self.ca_file,
        }))
    }
}
