//! Implements the import `steps.read-blob`, the only one that waits for I/O.
//!
//! A guest must get the same results whenever it is executed again. A blob never changes, so reading one is
//! safe.
//!
//! The wait counts against the deadline of the current segment, which bounds how long the guest keeps its instance. The
//! guest uses neither a thread nor its share of the CPU meanwhile.

use std::error::Error;
use std::fmt::Display;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use forebay_core::model::blob::{Blob, unknown_blob};
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::BlobId;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::Manifest;
use futures_util::future::BoxFuture;

use crate::output::bad_output;

/// Where guests read blobs from. An error is a problem of the host, and says nothing about the blob's contents.
pub trait BlobSource: Send + Sync {
    /// Returns a blob, or `None` unless it exists and belongs to this tenant and pack.
    ///
    /// # Errors
    ///
    /// The reason why the lookup failed. It becomes part of the run's failure, which is retried.
    fn find<'a>(
        &'a self,
        tenant: &'a TenantName,
        pack: &'a PackName,
        id: BlobId,
    ) -> BoxFuture<'a, Result<Option<Blob>, BlobSourceError>>;

    /// Reads a range that lies within `blob` and is not empty.
    ///
    /// # Errors
    ///
    /// The reason why the contents are unavailable or incomplete. The run is retried, as after [`Self::find`].
    fn read(&self, blob: Blob, range: Range<u64>) -> BoxFuture<'_, Result<Bytes, BlobSourceError>>;
}

/// The error of a [`BlobSource`]. Each implementation has its own causes, whose messages must be fit for tenants.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct BlobSourceError(Box<dyn Error + Send + Sync>);

impl BlobSourceError {
    /// Wraps the error of an implementation.
    pub fn new(cause: impl Error + Send + Sync + 'static) -> Self {
        Self(Box::new(cause))
    }
}

/// The blobs that one call of `run` may read.
#[derive(Clone)]
pub(super) struct BlobAccess {
    source: Arc<dyn BlobSource>,
    tenant: TenantName,
    /// The blob of the latest read, which is usually that of the next one too.
    latest: Option<Blob>,
}

impl BlobAccess {
    pub(super) fn new(source: Arc<dyn BlobSource>, tenant: TenantName) -> Self {
        Self { source, tenant, latest: None }
    }

    /// Reads up to `length` bytes at `offset`. The result is shorter if the blob ends earlier.
    pub(super) async fn read(
        &mut self,
        id: &str,
        offset: u64,
        length: u32,
        manifest: &Manifest,
    ) -> Result<Bytes, Failure> {
        let id: BlobId = id.parse().map_err(|error| bad_output(format!("cannot read a blob: {error}")))?;
        let blob = match self.latest.filter(|blob| blob.id == id) {
            Some(blob) => Some(blob),
            None => self.source.find(&self.tenant, &manifest.name, id).await.map_err(blob_failure)?,
        };
        let Some(blob) = blob else { return Err(bad_output(unknown_blob(id))) };
        self.latest = Some(blob);
        let length = blob.size.saturating_sub(offset).min(length.into());
        if length > manifest.limits.memory_bytes {
            let message =
                format!("cannot read {length} bytes of {id}: read it in ranges, or raise `limits.memory_mib`");
            return Err(Failure::new(FailureClass::Memory, message));
        }
        if length == 0 {
            return Ok(Bytes::new());
        }
        self.source.read(blob, offset..offset + length).await.map_err(blob_failure)
    }
}

/// Returns the failure of a run that could not read a blob.
///
/// The flow is not at fault. Like the outage of a provider, this is retried for days, and does not count towards the
/// number of failures after which a run is given up.
pub(super) fn blob_failure(reason: impl Display) -> Failure {
    Failure::new(FailureClass::ReadFailed { delay: None }, format!("failed to read a blob: {reason}"))
}
