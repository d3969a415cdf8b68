//! The object store, which holds checkpoints and blobs: a directory or an S3-compatible bucket.

mod client;
#[cfg(test)]
pub(crate) mod fake_s3;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use forebay_platform::secrets::Secret;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::local::LocalFileSystem;
use object_store::{ObjectStore, ObjectStoreExt as _, PutPayload};

use self::client::Client;

/// Timeout for the requests of a health check.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// A place in an object store.
#[derive(Debug, Clone)]
pub enum ObjectLocation {
    /// A directory, created if missing. Other hosts can use its objects only if it is on shared storage.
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
    /// Checks that objects can be listed, written and deleted. The error is a message for the operator.
    pub async fn check(self) -> Result<(), String> {
        let prefix = self.prefix().into();
        let probe = format!("{}doctor", self.prefix()).into();
        let objects = self.open()?;
        let requests = async {
            objects.list_with_delimiter(Some(&prefix)).await.map_err(|error| format!("failed to list: {error}"))?;
            objects.put(&probe, PutPayload::new()).await.map_err(|error| format!("failed to write: {error}"))?;
            objects.delete(&probe).await.map_err(|error| format!("failed to delete: {error}"))
        };
        match tokio::time::timeout(CHECK_TIMEOUT, requests).await {
            Ok(result) => result,
            Err(_) => Err(format!("no response within {} s", CHECK_TIMEOUT.as_secs())),
        }
    }

    /// Returns the normalized key prefix, which is either empty or ends with a slash.
    pub(crate) fn prefix(&self) -> String {
        let prefix = self.prefix.trim_matches('/');
        if prefix.is_empty() { String::new() } else { format!("{prefix}/") }
    }

    pub(crate) fn open(&self) -> Result<AmazonS3, String> {
        let secret = std::str::from_utf8(self.secret_access_key.expose());
        let secret = secret.map_err(|_| "secret access key is not valid UTF-8".to_owned())?;
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(&self.bucket)
            .with_region(&self.region)
            .with_access_key_id(&self.access_key_id)
            .with_secret_access_key(secret)
            .with_http_connector(Client::new(self.ca_file.as_deref())?);
        if let Some(endpoint) = &self.endpoint {
            builder = builder.with_endpoint(endpoint).with_allow_http(endpoint.starts_with("http://"));
        }
        builder.build().map_err(|error| error.to_string())
    }
}

impl ObjectLocation {
    /// Returns the subdirectory or key prefix `name`.
    #[must_use]
    pub fn join(&self, name: &str) -> Self {
        match self {
            Self::Directory(path) => Self::Directory(path.join(name)),
            Self::S3(bucket) => Self::S3(S3Location { prefix: bucket.prefix() + name, ..bucket.clone() }),
        }
    }

    /// Opens the directory, or the whole bucket. The caller adds a bucket's prefix to its paths.
    pub(crate) fn open(&self) -> Result<Arc<dyn ObjectStore>, String> {
        match self {
            Self::Directory(path) => {
                let with_path = |error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
                std::fs::create_dir_all(path).map_err(|error| with_path(&error))?;
                let file_system = LocalFileSystem::new_with_prefix(path).map_err(|error| with_path(&error))?;
                Ok(Arc::new(file_system.with_automatic_cleanup(true).with_fsync(true)))
            }
            Self::S3(bucket) => Ok(Arc::new(bucket.open()?)),
        }
    }
}
