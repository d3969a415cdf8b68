//! Streams a response body into a new blob.
//!
//! The writer records the row, and reserves the tenant's storage quota as the body grows. From time to time it also
//! *confirms* that the blob is still wanted, because its run may be erased during the transfer.
//!
//! ```text
//!   record ──> reserve ──> create ──> confirm ──> write a part ──> make durable ──> mark as stored
//!                 ^────────────────────────────────────┘
//! ```
//!
//! The response to a write takes that path into the [spool](super::spool), and is copied from there. If the spool
//! fails or has no room, the writer starts again without it, with what it has received so far.
//!
//! The writer confirms that its blob is still wanted after it has created the file or the upload, and before it writes to
//! it. Whoever discards the blob later on finds something to delete, so nothing can be added after an erasure.

use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::blob::Blob;
use forebay_core::model::ids::BlobId;
use forebay_core::model::names::TenantName;
use forebay_core::share::leaves_spare_capacity;
use forebay_platform::env;
use forebay_store::{BlobOrigin, BlobReservation, BlobRoom, StoreError};
use futures_util::{Stream, StreamExt as _, stream};
use metrics::counter;
use tokio::time::{Instant, timeout_at};

use super::object::NewObject;
use super::{BLOBS, BUCKET_PART_BYTES, BYTES, Backend, Blobs, OPERATION_TIMEOUT, Unavailable};
use crate::store_retry::StoreRetry;

/// The least that a blob of unknown size reserves beyond what it needs. A larger one asks for a quarter of its size.
const SPARE_BYTES_MIN: u64 = 4 << 20;
/// Any writer may buffer this much without a permit. It is also the size of the writes to a file, which thus need none,
/// and must be that of the parts in the database.
pub(super) const SMALL_PART_BYTES: usize = 128 << 10;
/// A writer confirms its blob whenever it has written a multiple of this size. The part sizes are such that those
/// multiples fall between two parts.
const CONFIRM_BYTES: u64 = 1 << 20;
/// The interval at which a writer consults the database while it waits for the body.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);
/// The longest wait for such a confirmation, during which the body is not read.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// After a confirmation has failed, the writer does not ask again for this long.
const CONFIRM_PAUSE: Duration = Duration::from_secs(10);

/// A response body that is to be stored.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NewBlob<'a> {
    pub(crate) tenant: &'a TenantName,
    pub(crate) origin: BlobOrigin,
    /// The size that the response has announced. It only serves to refuse the body early.
    pub(crate) expected_bytes: Option<u64>,
    /// The largest blob that the flow's pack may store, from its `limits.blob_mib`.
    pub(crate) bytes_max: u64,
    /// The pack's `limits.response_kib`. Any response may take that much memory, so buffering up to this size needs no
    /// permit from the shared budget for transfers.
    pub(crate) inline_bytes_max: u64,
    /// Whether the request can be sent again if its response is not stored.
    pub(crate) is_repeatable: bool,
    /// The end of any wait for an upload from the spool. An attempt that lasted longer might be taken for lost.
    pub(crate) wait_until: Instant,
}

/// The reason why a body was not stored.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum WriteError<E> {
    /// Reading the body failed.
    Source(E),
    /// The body exceeds [`NewBlob::bytes_max`].
    OverLimit,
    /// The body exceeds the tenant's storage quota.
    OverQuota,
    Unavailable(Unavailable),
}

impl<E> From<Unavailable> for WriteError<E> {
    fn from(cause: Unavailable) -> Self {
        Self::Unavailable(cause)
    }
}

struct Writer<'a> {
    blobs: &'a Blobs,
    new: NewBlob<'a>,
    id: BlobId,
    object: NewObject<'a>,
    /// What has been received but not written: the part that is being written, and the rest of its last chunk.
    unwritten: [Bytes; 2],
    /// The size that the blob may reach, or `None` before it is recorded.
    reserved: Option<u64>,
    /// Total size of the tenant's other blobs and reservations, when the database was last consulted.
    other_bytes: u64,
    /// The end of the latest [`CONFIRM_PAUSE`].
    unconfirmed_until: Option<Instant>,
}

impl Blobs {
    /// Stores `body` durably. If this fails, the object is deleted and its quota released, now or by a later sweep.
    pub(crate) async fn write<E>(
        &self,
        new: NewBlob<'_>,
        body: impl Stream<Item = Result<Bytes, E>>,
    ) -> Result<Blob, WriteError<E>> {
        // An isolated host does not share the other hosts' location, so it postpones a download that can be repeated.
        // The response to a write is stored anyway, because an operator can still copy it to the right place.
        if new.is_repeatable && !self.uses_database && self.is_isolated.load(Ordering::Relaxed) {
            return Err(self.fail(Unavailable::Isolated, "a download was postponed").into());
        }
        let id = BlobId::new(self.env.now(), self.env.id_entropy());
        let _entry = (!new.is_repeatable).then(|| self.spool.entry(id));
        let backend = if new.is_repeatable { self.destination() } else { &self.spool.backend };
        let mut writer = Writer {
            blobs: self,
            new,
            id,
            object: NewObject::new(self, backend, id),
            unwritten: Default::default(),
            reserved: None,
            other_bytes: 0,
            unconfirmed_until: None,
        };
        let result = writer.write(body).await;
        match &result {
            Ok(_) => counter!(BLOBS, "event" => "stored").increment(1),
            Err(WriteError::OverLimit | WriteError::OverQuota) => counter!(BLOBS, "event" => "refused").increment(1),
            Err(WriteError::Source(_) | WriteError::Unavailable(_)) => {}
        }
        if result.is_err() {
            writer.abandon().await;
        }
        result
    }

    /// Makes an idempotent write to the database, and retries for as long as that is unavailable, so that an outage
    /// does not lose the response. The attempt's timeout does not run meanwhile.
    pub(super) async fn record<T, F>(&self, write: impl Fn() -> F) -> Result<T, Unavailable>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        let mut retry = StoreRetry::until_closed(&self.store);
        loop {
            let error = match write().await {
                Ok(output) => return Ok(output),
                Err(error) => error,
            };
            if !retry.wait(&error).await {
                return Err(self.database_failed(&error));
            }
        }
    }
}

impl Writer<'_> {
    async fn write<E>(&mut self, body: impl Stream<Item = Result<Bytes, E>>) -> Result<Blob, WriteError<E>> {
        let Self { blobs, id, .. } = *self;
        self.reserve(self.new.expected_bytes.unwrap_or(0)).await?;
        let mut body = pin!(body.map(|chunk| chunk.map_err(WriteError::Source)).fuse());
        match self.receive(body.as_mut()).await {
            Ok(()) if self.is_spooling() => self.upload().await?,
            Err(WriteError::Unavailable(Unavailable::Disk | Unavailable::Objects)) if self.is_spooling() => {
                let spooled =
                    std::mem::replace(&mut self.object, NewObject::new(blobs, blobs.destination(), id)).written;
                let [part, chunk] = std::mem::take(&mut self.unwritten);
                let received = stream::iter((0..spooled).step_by(SMALL_PART_BYTES))
                    .then(move |start| blobs.read_spooled(id, start..spooled.min(start + SMALL_PART_BYTES as u64)))
                    .chain(stream::iter([Ok(part), Ok(chunk)]))
                    .map(|chunk| chunk.map_err(WriteError::Unavailable));
                Box::pin(self.receive(pin!(received.chain(body)))).await?;
                self.finish().await?;
            }
            result => {
                result?;
                self.finish().await?;
            }
        }
        let blob = Blob { id, size: self.object.written };
        let is_stored = blobs.record(|| blobs.store.blobs().complete(blob)).await?;
        if is_stored { Ok(blob) } else { Err(Unavailable::Abandoned.into()) }
    }

    fn is_spooling(&self) -> bool {
        std::ptr::eq(self.object.backend, &self.blobs.spool.backend)
    }

    /// Writes all of `body` to the object, but does not make that durable.
    async fn receive<E>(
        &mut self,
        mut body: Pin<&mut impl Stream<Item = Result<Bytes, WriteError<E>>>>,
    ) -> Result<(), WriteError<E>> {
        let blobs = self.blobs;
        let NewBlob { tenant, expected_bytes, inline_bytes_max, is_repeatable, .. } = self.new;
        self.check_disk(expected_bytes.unwrap_or(0))?;
        let is_bucket = matches!(self.object.backend, Backend::Bucket(_));
        let part_bytes = if is_bucket { BUCKET_PART_BYTES } else { SMALL_PART_BYTES };
        // A response that cannot be fetched again has its own budget, so that downloads cannot take its memory.
        let buffers = if is_repeatable { &blobs.buffers } else { &blobs.write_response_buffers };
        let mut part = Vec::new();
        let mut permit = None;
        let mut confirm_at = env::deadline(CONFIRM_INTERVAL);
        loop {
            let mut chunk = match timeout_at(confirm_at, body.next()).await {
                Ok(Some(chunk)) => chunk?,
                Ok(None) => break,
                Err(_) => {
                    self.confirm_briefly().await?;
                    confirm_at = env::deadline(CONFIRM_INTERVAL);
                    continue;
                }
            };
            while !chunk.is_empty() {
                if part.len() == part_bytes {
                    self.write_part(std::mem::take(&mut part), chunk.clone()).await?;
                    part.reserve_exact(part_bytes);
                }
                part.extend_from_slice(&chunk.split_to(chunk.len().min(part_bytes - part.len())));
                if permit.is_none() && part.len() as u64 > inline_bytes_max.max(SMALL_PART_BYTES as u64) {
                    permit = Some(blobs.acquire_buffer(buffers, tenant, expected_bytes).await?);
                }
            }
        }
        self.write_part(part, Bytes::new()).await
    }

    /// Checks that a part may be written, and writes it. `next` is what follows it, and is empty after the last part.
    async fn write_part<E>(&mut self, part: Vec<u8>, next: Bytes) -> Result<(), WriteError<E>> {
        let part = Bytes::from(part);
        let is_last = next.is_empty();
        self.unwritten = [part.clone(), next];
        let written = self.object.written;
        let size = written + part.len() as u64;
        self.reserve(size).await?;
        // Only the first confirmation has no timeout, because it is what keeps data from being added after an erasure.
        if written == 0 {
            self.object.create(is_last).await?;
            self.confirm().await?;
        } else if written.is_multiple_of(CONFIRM_BYTES) {
            self.confirm_briefly().await?;
        }
        self.check_disk(size)?;
        self.object.write_part(part).await?;
        self.unwritten = Default::default();
        Ok(())
    }

    /// Makes the contents durable.
    async fn finish(&self) -> Result<(), Unavailable> {
        self.object.finish().await?;
        counter!(BYTES, "direction" => "written").increment(self.object.written);
        Ok(())
    }

    /// Copies the complete file from the spool to the object store, or else to the database.
    async fn upload(&self) -> Result<(), Unavailable> {
        let Self { blobs, id, new: NewBlob { tenant, inline_bytes_max, wait_until, .. }, .. } = *self;
        let size = self.object.written;
        let upload = async {
            let mut _permit = None;
            if size.min(blobs.part_bytes() as u64) > inline_bytes_max {
                _permit = Some(blobs.acquire_buffer(&blobs.write_response_buffers, tenant, Some(size)).await?);
            }
            blobs.upload(Blob { id, size }).await
        };
        // The rest of the time is for the database.
        let deadline = wait_until.checked_sub(OPERATION_TIMEOUT).unwrap_or(wait_until);
        if !blobs.uses_database && matches!(timeout_at(deadline, upload).await, Ok(Ok(()))) {
            return Ok(());
        }
        blobs.keep_in_database(tenant, Blob { id, size }).await
    }

    /// Fails if the blob is no longer wanted. Also updates how much the tenant's other blobs take, for `check_disk`.
    ///
    /// The transfer goes on while the database is unavailable. The store reports that itself.
    async fn confirm(&mut self) -> Result<(), Unavailable> {
        let store = &self.blobs.store;
        let tenant = self.new.tenant;
        let (is_wanted, usage) =
            tokio::join!(store.blobs().is_wanted(self.id), store.tenants().usage(std::slice::from_ref(tenant)));
        if let Ok(usage) = usage {
            let held = u64::try_from(usage.get(tenant).blob_bytes).unwrap_or(0);
            self.other_bytes = held.saturating_sub(self.reserved.unwrap_or(0));
        }
        self.unconfirmed_until = is_wanted.is_err().then(|| env::deadline(CONFIRM_PAUSE));
        if is_wanted.unwrap_or(true) { Ok(()) } else { Err(Unavailable::Abandoned) }
    }

    /// Like [`Self::confirm`], but with a timeout. The body is not read meanwhile, so waiting for an unavailable
    /// database could make the download time out.
    async fn confirm_briefly(&mut self) -> Result<(), Unavailable> {
        if self.unconfirmed_until.is_some_and(|until| !env::has_passed(until)) {
            return Ok(());
        }
        if let Ok(result) = timeout_at(env::deadline(CONFIRM_TIMEOUT), self.confirm()).await {
            return result;
        }
        self.unconfirmed_until = Some(env::deadline(CONFIRM_PAUSE));
        Ok(())
    }

    /// Checks that the blob may reach `size`, and reserves the quota for it.
    async fn reserve<E>(&mut self, size: u64) -> Result<(), WriteError<E>> {
        let blobs = self.blobs;
        let id = self.id;
        let NewBlob { origin, expected_bytes, bytes_max, .. } = self.new;
        if size > bytes_max {
            return Err(WriteError::OverLimit);
        }
        if self.reserved < Some(size) {
            // Each reservation is a commit, so a body of unknown size reserves more than it needs so far.
            let spare = if expected_bytes == Some(size) { 0 } else { SPARE_BYTES_MIN.max(size / 4) };
            let room = BlobRoom { needed: size, spare };
            let is_recorded = self.reserved.is_some();
            // The row may exist even if the next write fails, so `abandon` must discard it from here on.
            self.reserved = Some(0);
            let reservation = if is_recorded {
                blobs.record(|| blobs.store.blobs().reserve(id, room)).await?
            } else {
                blobs.record(|| blobs.store.blobs().begin(id, origin, room)).await?
            };
            match reservation {
                BlobReservation::Granted { bytes, other_bytes } => {
                    self.reserved = Some(bytes);
                    self.other_bytes = other_bytes;
                }
                BlobReservation::OverQuota => return Err(WriteError::OverQuota),
                BlobReservation::Abandoned => return Err(Unavailable::Abandoned.into()),
            }
        }
        Ok(())
    }

    /// Checks that the blob stays within its tenant's share of the disk if it reaches `size`.
    ///
    /// A reservation counts against its own tenant, but promises no disk space. So this is repeated for every part.
    fn check_disk(&self, size: u64) -> Result<(), Unavailable> {
        let blobs = self.blobs;
        let tenant = self.new.tenant;
        let Backend::Directory { path, reserve_bytes } = self.object.backend else { return Ok(()) };
        let Some(disk) = env::disk(path) else { return Ok(()) };
        let free = disk.free.checked_sub(size.saturating_sub(self.object.written));
        let mut spare = free.and_then(|free| free.checked_sub(*reserve_bytes));
        let mut held = self.other_bytes + size;
        if self.is_spooling() {
            spare = free.and_then(|free| blobs.spool.spare_bytes(size, free));
            held = size;
        }
        let weight = blobs.store.tenants().directory().weight(tenant);
        // A tenant may have at most a multiple of the space that then remains free, so it cannot fill the disk for
        // others.
        if spare.is_some_and(|spare| leaves_spare_capacity(held, weight, spare)) {
            return Ok(());
        }
        let detail = format!("tenant `{tenant}` needs {} MiB in all, and {} MiB are free", held >> 20, disk.free >> 20);
        Err(blobs.fail(Unavailable::Disk, detail))
    }

    /// Cleans up after a failure. Periodic sweeps of the rows and of the object store make up for whatever fails here.
    async fn abandon(self) {
        let Self { blobs, id, reserved, object, .. } = self;
        if reserved.is_some() {
            let _ = blobs.store.blobs().discard(id).await;
        }
        // A sweep may have deleted the row already, and then nobody else knows of the object.
        if object.is_created {
            let _ = blobs.delete_object(id, object.into_upload()).await;
        }
    }
}
