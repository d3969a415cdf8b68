//! The object store, which is a directory or an S3-compatible bucket.
//!
//! It holds what is too large for the database: *checkpoints*, which are snapshots of the indexes of pending messages,
//! and *blobs*, which are large response bodies. This module opens a configured location and checks that it works.

mod client;
#[cfg(any(test, feature = "test-util"))]
pub mod fake_s3;
#[cfg(test)]
mod tests;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use forebay_platform::env;
use forebay_platform::outbound::TlsConfigError;
use forebay_platform::secrets::Secret;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt as _, PutPayload};
use tokio::time::timeout_at;

use self::client::Client;

/// Timeout for the requests of a health check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// The `AWS_*` variables that say where a role's keys come from. The others could send objects elsewhere.
const ROLE_VARIABLES: [AmazonS3ConfigKey; 8] = [
    AmazonS3ConfigKey::WebIdentityTokenFile,
    AmazonS3ConfigKey::RoleArn,
    AmazonS3ConfigKey::RoleSessionName,
    AmazonS3ConfigKey::StsEndpoint,
    AmazonS3ConfigKey::ContainerCredentialsRelativeUri,
    AmazonS3ConfigKey::ContainerCredentialsFullUri,
    AmazonS3ConfigKey::ContainerAuthorizationTokenFile,
    AmazonS3ConfigKey::MetadataEndpoint,
];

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
    /// Object key prefix. May be empty, and may begin or end with a slash.
    pub prefix: String,
    /// Bucket region.
    pub region: String,
    /// Endpoint URL (`https://host:port`), or `None` for AWS.
    pub endpoint: Option<String>,
    /// Whether the bucket's name is a subdomain of the endpoint, instead of the start of the path.
    pub is_virtual_hosted: bool,
    /// What requests are signed with.
    pub credentials: S3Credentials,
    /// CA certificates to trust in addition to the public roots.
    pub ca_file: Option<PathBuf>,
}

/// The source of the key for a bucket.
#[derive(Debug, Clone)]
pub enum S3Credentials {
    /// A static access key.
    Key {
        /// Access key id.
        id: String,
        /// Secret access key.
        secret: Secret,
    },
    /// The temporary keys of the AWS role that the host's pod, container or instance has.
    Role,
}

/// The reason why an [`ObjectLocation`] cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The directory cannot be created.
    #[error("{}: {error}", .path.display())]
    CreateDirectory {
        /// The directory.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The directory exists, but cannot be used.
    #[error("{}: {error}", .path.display())]
    OpenDirectory {
        /// The directory.
        path: PathBuf,
        /// The cause.
        error: Box<object_store::Error>,
    },
    /// The bucket's secret access key is not text.
    #[error("secret access key is not valid UTF-8")]
    SecretKey,
    /// The CA file is invalid.
    #[error(transparent)]
    Tls(Box<TlsConfigError>),
    /// Another setting of the bucket is invalid.
    #[error(transparent)]
    Bucket(object_store::Error),
}

/// The reason why a health check of an object store has failed.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// The location cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Its objects cannot be listed.
    #[error("failed to list: {0}")]
    List(object_store::Error),
    /// The probe object cannot be written.
    #[error("failed to write: {0}")]
    Write(object_store::Error),
    /// The probe object cannot be deleted.
    #[error("failed to delete: {0}")]
    Delete(object_store::Error),
    /// A request for a blob or for a host's marker has failed. A marker is an object that each host writes, so that the
    /// hosts can tell whether they share the location.
    #[error(transparent)]
    Request(#[from] object_store::Error),
    /// The object store has not responded in time.
    #[error("no response within {} s", CHECK_TIMEOUT.as_secs())]
    TimedOut,
}

impl S3Location {
    /// Checks that objects can be listed, written and deleted.
    ///
    /// # Errors
    ///
    /// Fails if the bucket cannot be opened, or a request fails or times out. The probe object may be left behind.
    pub async fn check(self) -> Result<(), CheckError> {
        let objects = self.open()?;
        let probe = "doctor".into();
        limit(async {
            objects.list_with_delimiter(None).await.map_err(CheckError::List)?;
            objects.put(&probe, PutPayload::new()).await.map_err(CheckError::Write)?;
            objects.delete(&probe).await.map_err(CheckError::Delete)
        })
        .await
    }

    /// Opens the bucket. The paths of objects are relative to its prefix.
    ///
    /// # Errors
    ///
    /// Fails if the secret key, the CA file or another setting is invalid. The bucket is not contacted.
    pub fn open(&self) -> Result<PrefixStore<AmazonS3>, OpenError> {
        let bucket = self.builder(&AmazonS3Builder::from_env())?.build().map_err(OpenError::Bucket)?;
        Ok(PrefixStore::new(bucket, self.prefix.as_str()))
    }

    fn builder(&self, environment: &AmazonS3Builder) -> Result<AmazonS3Builder, OpenError> {
        let client = Client::new(self.ca_file.as_deref()).map_err(|error| OpenError::Tls(Box::new(error)))?;
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(&self.bucket)
            .with_region(&self.region)
            .with_virtual_hosted_style_request(self.is_virtual_hosted)
            // The host deletes objects one at a time, and not every store has `DeleteObjects`.
            .with_disable_bulk_delete(true)
            .with_http_connector(client);
        if let Some(endpoint) = &self.endpoint {
            // The library expects the bucket's name to be in a virtual-hosted endpoint already.
            let subdomain = if self.is_virtual_hosted { format!("://{}.", self.bucket) } else { "://".to_owned() };
            let endpoint = endpoint.trim_end_matches('/').replacen("://", &subdomain, 1);
            builder = builder.with_allow_http(endpoint.starts_with("http://")).with_endpoint(endpoint);
        }
        Ok(match &self.credentials {
            S3Credentials::Key { id, secret } => {
                let secret = std::str::from_utf8(secret.expose()).map_err(|_| OpenError::SecretKey)?;
                builder.with_access_key_id(id).with_secret_access_key(secret)
            }
            S3Credentials::Role => ROLE_VARIABLES
                .into_iter()
                .filter_map(|key| Some((key, environment.get_config_value(&key)?)))
                .fold(builder, |builder, (key, value)| builder.with_config(key, value)),
        })
    }
}

impl ObjectLocation {
    /// Returns the subdirectory or key prefix `name`.
    #[must_use]
    pub fn join(&self, name: &str) -> Self {
        match self {
            Self::Directory(path) => Self::Directory(path.join(name)),
            Self::S3(bucket) => Self::S3(S3Location { prefix: format!("{}/{name}", bucket.prefix), ..bucket.clone() }),
        }
    }

    /// Opens the location. The paths of objects are relative to it.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be created or opened, or as [`S3Location::open`] does.
    pub fn open(&self) -> Result<Arc<dyn ObjectStore>, OpenError> {
        match self {
            Self::Directory(path) => {
                std::fs::create_dir_all(path)
                    .map_err(|error| OpenError::CreateDirectory { path: path.clone(), error })?;
                let file_system = LocalFileSystem::new_with_prefix(path)
                    .map_err(|error| OpenError::OpenDirectory { path: path.clone(), error: Box::new(error) })?;
                Ok(Arc::new(file_system.with_automatic_cleanup(true).with_fsync(true)))
            }
            Self::S3(bucket) => Ok(Arc::new(bucket.open()?)),
        }
    }
}

/// Runs the requests of a health check with a timeout.
///
/// # Errors
///
/// Fails if `operation` fails or times out. Its requests may have taken effect anyway.
pub(crate) async fn limit<T, E: Into<CheckError>>(
    operation: impl Future<Output = Result<T, E>>,
) -> Result<T, CheckError> {
    // A directory is accessed on other threads. `env::threaded` lets a deterministic simulation wait for those.
    match timeout_at(env::deadline(CHECK_TIMEOUT), env::threaded(operation)).await {
        Ok(result) => result.map_err(Into::into),
        Err(_) => Err(CheckError::TimedOut),
    }
}
