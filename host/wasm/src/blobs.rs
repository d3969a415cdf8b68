//! `steps.read-blob`, the only import that waits for I/O.
//!
//! A blob never changes, so a guest that reads one is still deterministic (GST-5). The wait counts against the segment's
//! deadline, which bounds how long the guest holds its instance. It holds neither a thread nor a turn on a core meanwhile.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::blob::{Blob, unknown_blob};
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::BlobId;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::Manifest;
use forebay_platform::env;
use futures_util::future::BoxFuture;
use wasmtime::{StoreContextMut, Trap};

use crate::failure::Stop;
use crate::imports::CallState;
use crate::output::bad_output;

/// Fuel for one call, which bounds the requests that a segment can make to the object store.
const FUEL_PER_READ: u64 = 50_000;
const FUEL_PER_BYTE: u64 = 1;

/// Where guests read blobs from. An error is a problem of the host, and says nothing about the blob's contents.
pub trait BlobSource: Send + Sync {
    /// Returns a blob, or `None` unless it exists and belongs to this tenant and pack.
    fn find<'a>(
        &'a self,
        tenant: &'a TenantName,
        pack: &'a PackName,
        id: BlobId,
    ) -> BoxFuture<'a, Result<Option<Blob>, String>>;

    /// Reads a range that lies within `blob` and is not empty.
    fn read(&self, blob: Blob, range: Range<u64>) -> BoxFuture<'_, Result<Bytes, String>>;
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

    async fn read(&mut self, id: &str, offset: u64, length: u32, manifest: &Manifest) -> Result<Bytes, Failure> {
        let id: BlobId = id.parse().map_err(|error| bad_output(format!("cannot read a blob: {error}")))?;
        let blob = match self.latest.filter(|blob| blob.id == id) {
            Some(blob) => Some(blob),
            None => self.source.find(&self.tenant, &manifest.name, id).await.map_err(host_failure)?,
        };
        let blob = *self.latest.insert(blob.ok_or_else(|| bad_output(unknown_blob(id)))?);
        let length = blob.size.saturating_sub(offset).min(length.into());
        if length > manifest.limits.memory_bytes {
            let message =
                format!("cannot read {length} bytes of {id}: read it in ranges, or raise `limits.memory_mib`");
            return Err(Failure::new(FailureClass::Memory, message));
        }
        if length == 0 {
            return Ok(Bytes::new());
        }
        self.source.read(blob, offset..offset + length).await.map_err(host_failure)
    }
}

/// Implements `steps.read-blob`.
pub(super) async fn read_blob(
    mut store: StoreContextMut<'_, CallState>,
    (id, offset, length): (String, u64, u32),
) -> wasmtime::Result<(Vec<u8>,)> {
    let CallState { blobs, deadline, manifest, .. } = store.data_mut();
    let (Some(blobs), Some(deadline)) = (blobs, deadline.clone()) else {
        return Err(Stop(bad_output("blobs are available only in `run`")).into());
    };
    let timed_out = || {
        let advice = "if the flow reads much between two awaits, raise `limits.deadline_ms`";
        Err(host_failure(format!("the object store did not answer before the flow's deadline; {advice}")))
    };
    // The guest is polled only on its turns. A read that waited for those could hold a database connection meanwhile.
    let mut access = blobs.clone();
    let manifest = Arc::clone(manifest);
    let read = env::spawn("blob read", async move {
        let bytes = deadline.timeout(Duration::ZERO, access.read(&id, offset, length, &manifest)).await;
        (access, bytes)
    });
    let (access, bytes) = read.await.map_err(|error| Stop(host_failure(error.to_string())))?;
    *blobs = access;
    let bytes = bytes.unwrap_or_else(timed_out).map_err(Stop)?;
    let fuel = store.get_fuel()?.checked_sub(FUEL_PER_READ + bytes.len() as u64 * FUEL_PER_BYTE);
    store.set_fuel(fuel.ok_or(Trap::OutOfFuel)?)?;
    // The guest may pass what it has read to `codecs`, although that is more than any output.
    let memory_bytes = usize::try_from(store.data().manifest.limits.memory_bytes).unwrap_or(usize::MAX);
    let lifted_bytes_max = store.hostcall_fuel();
    store.set_hostcall_fuel((lifted_bytes_max + bytes.len()).min(memory_bytes).max(lifted_bytes_max));
    Ok((bytes.into(),))
}

/// Like the outage of a provider, this is retried for days and spends nothing of the run's failure budget.
fn host_failure(reason: String) -> Failure {
    Failure::new(FailureClass::ReadFailed { delay: None }, format!("failed to read a blob: {reason}"))
}
