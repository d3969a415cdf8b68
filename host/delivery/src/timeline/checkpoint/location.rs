//! Checkpoint storage backends: a local directory or an S3-compatible bucket.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use forebay_platform::secrets::Secret;
use object_store::ObjectStore;
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;

use super::client::Client;

const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Storage location for checkpoints.
#[derive(Debug, Clone)]
pub enum CheckpointLocation {
    /// A directory, created if missing. Other hosts can use its checkpoints only if it is on shared storage.
    Directory(PathBuf),
    /// An S3-compatible bucket.
    S3(S3Location),
}

/// Connection settings for an S3-compatible bucket.
#[derive(Debug, Clone)]
pub struct S3Location {
    /// Bucket name.
    pub bucket: String,
    /// Object key prefix. May be empty.
    pub prefix: String,
    /// Bucket region.
    pub region: String,
    /// Endpoint URL (`https://host:port`), or `None` for AWS.
    pub endpoint: Option<String>,
    /// Access key id.
    pub access_key_id: String,
    /// Secret access key.
    pub secret_access_key: Secret,
    /// CA certificates to trust in addition to the public roots.
    pub ca_file: Option<PathBuf>,
}

impl S3Location {
    /// Checks that the bucket can be listed. The error is a message for the operator.
    pub async fn check(self) -> Result<(), String> {
        let prefix = self.prefix().into();
        let objects = CheckpointLocation::S3(self).open()?;
        match tokio::time::timeout(CHECK_TIMEOUT, objects.list_with_delimiter(Some(&prefix))).await {
            Ok(result) => result.map(drop).map_err(|error| error.to_string()),
            Err(_) => Err(format!("no response within {} s", CHECK_TIMEOUT.as_secs())),
        }
    }

    /// Returns the normalized key prefix, which is either empty or ends with a slash.
    pub(super) fn prefix(&self) -> String {
        let prefix = self.prefix.trim_matches('/');
        if prefix.is_empty() { String::new() } else { format!("{prefix}/") }
    }
}

impl CheckpointLocation {
    pub(super) fn open(&self) -> Result<Arc<dyn ObjectStore>, String> {
        match self {
            CheckpointLocation::Directory(path) => {
                let with_path = |error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
                std::fs::create_dir_all(path).map_err(|error| with_path(&error))?;
                let file_system = LocalFileSystem::new_with_prefix(path).map_err(|error| with_path(&error))?;
                Ok(Arc::new(file_system.with_automatic_cleanup(true).with_fsync(true)))
            }
            CheckpointLocation::S3(location) => {
                let secret = std::str::from_utf8(location.secret_access_key.expose());
                let secret = secret.map_err(|_| "secret access key is not valid UTF-8".to_owned())?;
                let mut builder = AmazonS3Builder::new()
                    .with_bucket_name(&location.bucket)
                    .with_region(&location.region)
                    .with_access_key_id(&location.access_key_id)
                    .with_secret_access_key(secret)
                    .with_http_connector(Client::new(location.ca_file.as_deref())?);
                if let Some(endpoint) = &location.endpoint {
                    builder = builder.with_endpoint(endpoint).with_allow_http(endpoint.starts_with("http://"));
                }
                Ok(Arc::new(builder.build().map_err(|error| error.to_string())?))
            }
        }
    }
}
