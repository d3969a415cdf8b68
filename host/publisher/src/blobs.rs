//! Blobs: response bodies in the object store, which flows read in ranges and attach to later requests.
//!
//! The store's catalog decides which blobs exist and who may use them. This module moves their contents, at
//! `{location}/{store}/{id}`. `writer` stores a response, through the `spool` if it cannot be requested again,
//! `attachments` builds a request's body, and `cleanup` deletes if `ownership` allows it. `inspection` checks that the
//! hosts share the location, and `load` postpones requests while the object store is busy.
//!
//! The database holds the contents instead if the object store refuses the response to a write, or if hosts on
//! a server have no location to share.
//!
//! Invariants:
//! - A blob is returned to the publisher only when its row and its contents are durable.
//! - A transfer buffers one part at a time, and holds a permit for that memory unless it is small.
//! - A read returns exactly the bytes that were asked for, or fails with [`Unavailable`], which is never the fault of a
//!   pack or a destination.

mod attachments;
mod cleanup;
mod import;
mod inspection;
mod load;
mod object;
mod ownership;
mod spool;
#[cfg(test)]
mod tests;
mod writer;

use std::fmt::{self, Display};
use std::ops::Range;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

pub(crate) use attachments::{AttachError, SplicedBody};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use forebay_core::health::Finding;
use forebay_core::model::blob::Blob;
use forebay_core::model::ids::BlobId;
use forebay_core::model::names::{PackName, TenantName};
use forebay_platform::env::{self, Env};
use forebay_platform::rate_limited_log::RateLimitedLog;
use forebay_platform::semaphore::{FairPermit, FairSemaphore};
use forebay_sql::backup::SPOOL_DIRECTORY;
use forebay_store::{DatabaseUrl, Store, StoreError};
pub use import::{ImportError, import};
pub use inspection::{OBJECTS_CHECK, inspect};
use metrics::{counter, describe_counter, describe_gauge};
use object_store::aws::AmazonS3;
use object_store::path::Path as ObjectPath;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt as _};
use parking_lot::Mutex;
use tokio::time::timeout_at;
pub(crate) use writer::{NewBlob, WriteError};

use self::load::ObjectLoad;
use self::ownership::Ownership;
use self::spool::Spool;
use crate::objects::{CheckError, ObjectLocation, OpenError, limit};

/// Memory that the tenants share for the buffers of transfers. The responses to requests that write have a second
/// budget of this size, because they cannot be fetched again without repeating the write.
const BUFFER_BYTES_MAX: usize = 64 << 20;
/// Size of the reads in a directory.
const FILE_PART_BYTES: usize = 512 << 10;
/// Size of the reads and writes in a bucket. S3 allows 10,000 parts, which covers the largest `limits.blob_mib`.
const BUCKET_PART_BYTES: usize = 8 << 20;
/// Timeout for one operation of the object store, and for the wait for a buffer.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the health check reports a failure.
const FAILURE_SHOWN_FOR: Duration = Duration::from_secs(600);

const BYTES: &str = "forebay_blob_bytes_total";
const BLOBS: &str = "forebay_blobs_total";
const FAILURES: &str = "forebay_blob_failures_total";

/// Registers the descriptions of this module's metrics.
pub fn describe() {
    describe_gauge!(load::OPERATIONS, "Operations on blobs that are in progress, or waiting for a buffer");
    describe_counter!(BYTES, "Bytes of blobs that were written to the object store or read from it, by direction");
    describe_counter!(BLOBS, "Blobs that were stored, refused as too large, or deleted, by event");
    describe_counter!(FAILURES, "Operations on blobs that failed for a reason within the host, by cause");
}

/// Configuration of [`Blobs`].
#[derive(Debug, Clone)]
pub struct BlobOptions {
    /// Where the blobs are kept.
    pub location: ObjectLocation,
    /// Whether the operator has chosen the location. Otherwise it is in the data directory.
    pub is_location_configured: bool,
    /// Free space that blobs leave on the disk of a directory, in bytes.
    pub disk_reserve_bytes: u64,
    /// The data directory.
    pub data: PathBuf,
    /// The URL of the store's database, unless that is in the data directory.
    pub database_url: Option<DatabaseUrl>,
}

impl BlobOptions {
    /// Returns `true` if new blobs go to the database, because the location is not one that hosts share or outlast.
    pub fn uses_database(&self) -> bool {
        self.database_url.is_some() && !self.is_location_configured
    }
}

/// A problem of the host that may pass. The message is fit for tenants. The details are in the log and in `doctor`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Unavailable {
    /// A recorded blob has no complete object.
    #[error("this host cannot find a blob in its object store")]
    Missing,
    /// This host's object store is not the one that the other hosts use, so they could not read the blob.
    #[error("this host does not share its object store with the others")]
    Isolated,
    /// The disk's reserve, or the tenant's share of the rest, would be exceeded.
    #[error("the disk of the host's object store has too little room")]
    Disk,
    /// No buffer became free in time.
    #[error("the host is busy with other transfers")]
    Busy,
    /// The object store failed or timed out.
    #[error("the host's object store failed")]
    Objects,
    /// The blob was discarded while it was written, or its run was cancelled by force.
    #[error("the host stopped the transfer, because the run no longer waits for it")]
    Abandoned,
    /// The database failed.
    #[error("the host failed to record or look up a blob")]
    Database,
}

impl Unavailable {
    fn remedy(self) -> &'static str {
        match self {
            Self::Missing => {
                "give all hosts the same `objects.location`, or restore its contents; if the blob is lost, cancel the run"
            }
            Self::Isolated => "give all hosts the same `objects.location`",
            Self::Disk => "free disk space, lower `objects.reserve_mib`, or move `objects.location` to a bucket",
            Self::Busy => "lower the concurrency of destinations that transfer large bodies, or add hosts",
            Self::Objects => "check `[objects]`, and the disk or bucket that it names",
            Self::Abandoned | Self::Database => "check the database",
        }
    }
}

/// Where a blob's contents are written. The uploads of [`ObjectStore`] are not used, because a crash would leave
/// temporary files and parts behind that no row refers to.
enum Backend {
    Directory { path: PathBuf, reserve_bytes: u64 },
    Bucket(PrefixStore<AmazonS3>),
    Database,
}

/// A host's access to the blobs.
pub struct Blobs {
    objects: Arc<dyn ObjectStore>,
    /// Direct access to the location.
    backend: Backend,
    /// See [`BlobOptions::uses_database`]. The location then only has the blobs of earlier times.
    uses_database: bool,
    spool: Spool,
    ownership: Ownership,
    pub(crate) load: ObjectLoad,
    /// For transfers that can be repeated if they get no buffer.
    buffers: Arc<FairSemaphore>,
    /// For the responses to writes, which would be lost if they got no buffer.
    write_response_buffers: Arc<FairSemaphore>,
    /// Whether this host cannot see the objects of a host that started earlier, and so has a different location. It
    /// then postpones downloads that can be repeated and deletes no discarded blobs, which keeps the blobs in one
    /// place.
    is_isolated: AtomicBool,
    /// The monotonic time of the latest failure, and its description.
    last_failure: Mutex<Option<(Duration, Finding)>>,
    failure_log: RateLimitedLog,
    store: Store,
    env: Env,
}

impl fmt::Debug for Blobs {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Blobs").finish_non_exhaustive()
    }
}

/// The reason why [`Blobs::open`] has failed.
#[derive(Debug, thiserror::Error)]
pub enum OpenBlobsError {
    /// The store's identity cannot be read, or it cannot record that it is a copy.
    #[error(transparent)]
    Database(#[from] StoreError),
    /// The location cannot be opened.
    #[error("failed to open the object store: {0}")]
    Location(OpenError),
    /// The bucket's second client, which is for multipart uploads, cannot be created.
    #[error(transparent)]
    Bucket(OpenError),
    /// The spool cannot be created or listed.
    #[error("failed to open `spool` in the data directory: {0}")]
    Spool(std::io::Error),
}

impl Blobs {
    /// Opens the location. A bucket is not contacted yet.
    ///
    /// # Errors
    ///
    /// Fails if the store's identity cannot be read or the location or the spool cannot be opened.
    pub async fn open(options: BlobOptions, store: Store, env: Env) -> Result<Arc<Self>, OpenBlobsError> {
        // Restoring a backup gives the store a new identity. The paths keep the first one, so that blobs are still
        // found.
        let identity = store.blobs().original_identity().await?;
        let prefix = HEXLOWER.encode(&identity);
        let spool = Spool::open(&options.data.join(SPOOL_DIRECTORY).join(&prefix), options.disk_reserve_bytes);
        let (spool, left) = spool.map_err(OpenBlobsError::Spool)?;
        let location = options.location.join(&prefix);
        let objects = location.open().map_err(OpenBlobsError::Location)?;
        let ownership = Ownership::new(&options, &location).map_err(OpenBlobsError::Location)?;
        let backend = match location {
            ObjectLocation::Directory(path) => Backend::Directory { path, reserve_bytes: options.disk_reserve_bytes },
            ObjectLocation::S3(bucket) => Backend::Bucket(bucket.open().map_err(OpenBlobsError::Bucket)?),
        };
        let blobs = Arc::new(Self {
            objects,
            backend,
            uses_database: options.uses_database(),
            spool,
            ownership,
            load: ObjectLoad::default(),
            buffers: FairSemaphore::new(BUFFER_BYTES_MAX, store.tenants().directory()),
            write_response_buffers: FairSemaphore::new(BUFFER_BYTES_MAX, store.tenants().directory()),
            is_isolated: AtomicBool::new(false),
            last_failure: Mutex::default(),
            failure_log: RateLimitedLog::default(),
            store,
            env,
        });
        blobs.check_private_location().await?;
        // A failure has been reported, and leaves the files for the next start.
        let _ = blobs.empty_spool(left).await;
        Ok(blobs)
    }

    /// Returns a blob, or `None` unless it exists and belongs to this tenant and pack.
    ///
    /// # Errors
    ///
    /// [`Unavailable::Database`] if the blob's row cannot be read.
    pub async fn find(&self, tenant: &TenantName, pack: &PackName, id: BlobId) -> Result<Option<Blob>, Unavailable> {
        let rows = self.store.blobs().find(&[id]).await.map_err(|error| self.database_failed(&error))?;
        Ok(rows.first().and_then(|row| row.usable_by(tenant, pack)))
    }

    /// Reads a range that lies within `blob` and is not empty.
    ///
    /// # Errors
    ///
    /// [`Unavailable::Missing`] if the object is absent or yields too few bytes, and [`Unavailable::Objects`] if the
    /// object store fails or times out. [`Unavailable::Database`] if the blob is in the database, and that fails.
    pub async fn read(&self, blob: Blob, range: Range<u64>) -> Result<Bytes, Unavailable> {
        match self.read_parts(blob, range.clone()).await {
            Ok(Some(bytes)) => Ok(bytes),
            Ok(None) => self.read_object(blob, range).await,
            Err(error) if self.uses_database => Err(self.database_failed(&error)),
            // Nearly all blobs have an object, and need no database.
            Err(_) => self.read_object(blob, range).await,
        }
    }

    /// Reads a range of a blob if that is kept in the database.
    async fn read_parts(&self, blob: Blob, range: Range<u64>) -> Result<Option<Bytes>, StoreError> {
        let bytes = self.store.blobs().read_parts(blob.id, range).await?;
        counter!(BYTES, "direction" => "read").increment(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64));
        Ok(bytes)
    }

    async fn read_object(&self, blob: Blob, range: Range<u64>) -> Result<Bytes, Unavailable> {
        let length = range.end - range.start;
        let bytes = self.attempt(blob.id, self.objects.get_range(&object_path(blob.id), range)).await?;
        if bytes.len() as u64 != length {
            return Err(self.fail(Unavailable::Missing, format_args!("{} is truncated", blob.id)));
        }
        counter!(BYTES, "direction" => "read").increment(length);
        Ok(bytes)
    }

    /// Returns the latest failure, if it is recent.
    pub fn check(&self) -> Option<Finding> {
        let (at, finding) = self.last_failure.lock().clone()?;
        (self.env.clock.monotonic() < at + FAILURE_SHOWN_FOR).then_some(finding)
    }

    /// Returns where new blobs go.
    fn destination(&self) -> &Backend {
        if self.uses_database { &Backend::Database } else { &self.backend }
    }

    fn part_bytes(&self) -> usize {
        match self.backend {
            Backend::Directory { .. } | Backend::Database => FILE_PART_BYTES,
            Backend::Bucket(_) => BUCKET_PART_BYTES,
        }
    }

    /// Waits for the memory of a transfer: a part, and what is still being written of the one before it.
    async fn acquire_buffer(
        &self,
        buffers: &Arc<FairSemaphore>,
        tenant: &TenantName,
        size: Option<u64>,
    ) -> Result<FairPermit, Unavailable> {
        let bytes = size.unwrap_or(u64::MAX).min(self.part_bytes() as u64) + FILE_PART_BYTES as u64;
        let _operation = self.load.begin_operation();
        let mut acquire = pin!(buffers.acquire(Some(tenant), bytes));
        loop {
            if let Ok(permit) = timeout_at(env::deadline(OPERATION_TIMEOUT), &mut acquire).await {
                return Ok(permit);
            }
            // While the database fails, other transfers keep their buffers as they wait for it. Giving up then could
            // lose a response that cannot be fetched again, so the wait goes on.
            if !self.store.health().has_failed_within(OPERATION_TIMEOUT) {
                return Err(self.fail(Unavailable::Busy, format!("tenant `{tenant}` timed out waiting for a buffer")));
            }
        }
    }

    /// Runs an operation on a blob's object with a timeout, and reports its failure.
    async fn attempt<T>(
        &self,
        id: BlobId,
        operation: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, Unavailable> {
        let _operation = self.load.begin_operation();
        match timeout_at(env::deadline(OPERATION_TIMEOUT), operation).await {
            Ok(Ok(output)) => Ok(output),
            Ok(Err(object_store::Error::NotFound { .. })) => Err(self.fail(Unavailable::Missing, id)),
            Ok(Err(error)) => Err(self.fail(Unavailable::Objects, format_args!("{id}: {error}"))),
            Err(_) => Err(self.fail(Unavailable::Objects, format_args!("{id}: timed out"))),
        }
    }

    fn database_failed(&self, error: &StoreError) -> Unavailable {
        self.fail(Unavailable::Database, error)
    }

    /// Reports a failure to the operator, and returns its cause.
    fn fail(&self, cause: Unavailable, detail: impl Display) -> Unavailable {
        counter!(FAILURES, "cause" => <&'static str>::from(cause)).increment(1);
        let now = self.env.clock.monotonic();
        let remedy = cause.remedy();
        if self.failure_log.should_log(now) {
            tracing::error!(%detail, remedy, "{cause}");
        }
        let finding = Finding::failure("blobs", format_args!("{cause} ({detail})")).with_remedy(remedy);
        *self.last_failure.lock() = Some((now, finding));
        cause
    }
}

/// Returns the path of a blob, or of a host's *marker*: an empty object by which the others see that they share its
/// location.
fn object_path(id: impl Display) -> ObjectPath {
    id.to_string().into()
}

/// Returns the size of an object, if it exists.
async fn size(objects: &dyn ObjectStore, id: impl Display) -> Result<Option<u64>, CheckError> {
    let path = object_path(id);
    limit(async {
        match objects.head(&path).await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            result => result.map(|object| Some(object.size)),
        }
    })
    .await
}
