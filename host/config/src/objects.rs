//! The `[objects]` section, which says where blobs and checkpoints are stored, and the `[checkpoints]` section.

use std::collections::HashSet;
use std::path::PathBuf;
use std::time::Duration;

use forebay_core::model::url;
use forebay_platform::secrets::Secret;
use forebay_publisher::objects::{ObjectLocation, S3Credentials, S3Location};
use forebay_toml_schema::units::{Mib, Seconds};
use forebay_toml_schema::{Report, section};

/// The parameter of a bucket's URL that selects [`S3Credentials::Role`].
const ROLE: &str = "credentials=role";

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
        /// A directory, or `s3://BUCKET[/PREFIX]`, in which the host creates `blobs` and `checkpoints`. Append
        /// `?region=REGION` unless that is `us-east-1`, and `endpoint=URL` for other stores than AWS S3, as in
        /// `s3://forebay?region=eu&endpoint=https://s3.example.com:9000`. With `virtual_hosted=true`, the bucket is a
        /// subdomain of the endpoint. With `credentials=role`, the host uses the AWS role of its pod, container or
        /// instance. Defaults to the data directory, except that
        /// blobs then go to the database if `database.url` is set. Hosts that share a database need the same
        /// setting. Give a bucket a lifecycle rule that aborts incomplete multipart uploads.
        #[schemars(length(min = 1))]
        location: Option<String> = None,
        /// Disk space that blobs leave free if the location is a directory, so that the database can go on writing.
        #[serde(rename = "reserve_mib", with = "Mib")]
        #[schemars(range(min = 0, max = 1_000_000_000))]
        reserve_bytes: usize = 1 << 30,
        /// S3 access key ID. Required for a bucket without `credentials=role`.
        #[schemars(length(min = 1))]
        access_key_id: Option<String> = None,
        /// S3 secret access key. Required for a bucket without `credentials=role`. Prefer the environment
        /// variable.
        #[schemars(length(min = 1))]
        secret_access_key: Option<String> = None,
    }
}

impl RawObjects {
    /// Validates the section. `ca_file` has further CA certificates to trust for a bucket's server.
    pub(super) fn check(self, ca_file: Option<PathBuf>, report: &mut Report) -> ObjectsConfig {
        ObjectsConfig { reserve_bytes: self.reserve_bytes, location: self.into_location(ca_file, report) }
    }

    fn into_location(self, ca_file: Option<PathBuf>, report: &mut Report) -> Option<ObjectLocation> {
        let Some(path) = self.location.as_deref().and_then(|location| location.strip_prefix("s3://")) else {
            // A mistyped URL would otherwise become a relative directory.
            let first_segment = self.location.as_deref().and_then(|location| location.split('/').next());
            if first_segment.is_some_and(|segment| segment.contains(':')) {
                report.reject("objects.location", "must be a directory or an `s3://` URL");
            }
            self.reject_keys("requires an `s3://` URL as `objects.location`", report);
            return self.location.map(|path| ObjectLocation::Directory(path.into()));
        };
        let (path, parameters) = path.split_once('?').unwrap_or((path, ""));
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        if !is_name(bucket) {
            report.reject("objects.location", "must name a bucket, as in `s3://BUCKET`");
        }
        // The host would otherwise send its objects to AWS instead of the endpoint.
        if prefix.contains(['&', '=']) {
            report.reject("objects.location", "must have a `?` before its first parameter");
        }
        // A role has to be asked for, so that a forgotten key does not make the host act as its machine.
        let credentials = if parameters.split('&').any(|parameter| parameter == ROLE) {
            self.reject_keys("cannot be combined with `credentials=role` in `objects.location`", report);
            S3Credentials::Role
        } else {
            let id = require("objects.access_key_id", self.access_key_id, report);
            let secret = require("objects.secret_access_key", self.secret_access_key, report);
            S3Credentials::Key { id, secret: Secret::new(secret.into_bytes()) }
        };
        let mut location = S3Location {
            bucket: bucket.to_owned(),
            prefix: prefix.to_owned(),
            region: "us-east-1".to_owned(),
            endpoint: None,
            is_virtual_hosted: false,
            credentials,
            ca_file,
        };
        let mut names = HashSet::new();
        for parameter in parameters.split_terminator('&') {
            if let Err(reason) = set_parameter(&mut location, parameter) {
                report.reject("objects.location", reason);
            } else if !names.insert(parameter.split('=').next()) {
                report.reject("objects.location", "must not repeat a parameter");
            }
        }
        Some(ObjectLocation::S3(location))
    }

    /// Reports each part of an access key that is set.
    fn reject_keys(&self, reason: &str, report: &mut Report) {
        let keys =
            [("objects.access_key_id", &self.access_key_id), ("objects.secret_access_key", &self.secret_access_key)];
        for (key, _) in keys.into_iter().filter(|(_, value)| value.is_some()) {
            report.reject(key, reason);
        }
    }
}

/// Returns the value of a key that a bucket needs. If it is unset, reports that and returns an empty string.
fn require(key: &str, value: Option<String>, report: &mut Report) -> String {
    if value.is_none() {
        report.reject(key, "is required for a bucket");
    }
    value.unwrap_or_default()
}

/// Why a parameter of a bucket's URL is invalid. The messages are phrased to follow `objects.location`.
#[derive(Debug, thiserror::Error)]
enum ParameterError {
    #[error("has an `endpoint` that {0} (example: https://s3.example.com:9000)")]
    InvalidEndpoint(#[from] url::UrlError),
    #[error("must separate its parameters with `&`")]
    WrongSeparator,
    #[error(
        "takes only the parameters `region=REGION`, `endpoint=URL`, `virtual_hosted=true` and `{ROLE}`, separated by `&`"
    )]
    Unknown,
}

/// Applies one `name=value` from the query of a bucket's URL.
fn set_parameter(location: &mut S3Location, parameter: &str) -> Result<(), ParameterError> {
    match parameter.split_once('=') {
        Some(("region", region)) if is_name(region) => location.region = region.to_owned(),
        Some(("endpoint", endpoint)) => {
            if url::parse(endpoint)?.query().is_some() {
                return Err(ParameterError::WrongSeparator);
            }
            location.endpoint = Some(endpoint.to_owned());
        }
        Some(("virtual_hosted", value @ ("true" | "false"))) => location.is_virtual_hosted = value == "true",
        _ if parameter == ROLE => {}
        _ => return Err(ParameterError::Unknown),
    }
    Ok(())
}

/// Returns `true` if `text` can be the name of a bucket or a region.
fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}
