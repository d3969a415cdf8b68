//! Streams a response body into a new *blob*, which is an object in the object store with a row in the database.
//!
//! The writer records the row, and reserves the tenant's storage quota as the body grows. From time to time it also
//! *confirms* that the blob is still wanted, because its run may be erased during the transfer.
//!
//! ```text
//!   record ──> reserve ──> create ──> confirm ──> write a part ──> make durable ──> mark as stored
//!                 ^────────────────────────────────────┘
//! ```
//!
//! A file is written under its final name, because its row says whether it is complete. The ID of a multipart upload is
//! recorded before its first part. Whatever a crash leaves behind can therefore be found from the row.
//!
//! The writer confirms that its blob is still wanted after it has created the file or the upload, and before it writes to
//! it. Whoever discards the blob later on finds something to delete, so nothing can be added after an erasure (BLB-5).

use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::blob::Blob;
use forebay_core::model::ids::BlobId;
use forebay_core::model::names::TenantName;
use forebay_core::model::retry::Backoff;
use forebay_core::share::leaves_spare_capacity;
use forebay_platform::env;
use forebay_store::{BlobOrigin, BlobReservation, BlobRoom, StoreError};
use futures_util::{Stream, StreamExt as _, TryFutureExt as _};
use metrics::counter;
use object_store::aws::AmazonS3;
use object_store::multipart::{MultipartStore as _, PartId};
use object_store::prefix::PrefixStore;
use object_store::{MultipartId, ObjectStoreExt as _};
use tokio::fs::File;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, timeout_at};

use super::{BLOBS, BUCKET_PART_BYTES, BYTES, Backend, Blobs, OPERATION_TIMEOUT, Unavailable, object_path};
use crate::store_retry::StoreRetry;

/// The least that a blob of unknown size reserves beyond what it needs. A larger one asks for a quarter of its size.
const SPARE_BYTES_MIN: u64 = 4 << 20;
/// Any writer may buffer this much without a permit. It is also the size of the writes to a file, which thus need none.
const SMALL_PART_BYTES: usize = 128 << 10;
/// A writer confirms its blob whenever it has written a multiple of this size. The part sizes are such that those
/// multiples fall between two parts.
const CONFIRM_BYTES: u64 = 1 << 20;
/// The interval at which a writer consults the database while it waits for the body.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);
/// The longest wait for such a confirmation, during which the body is not read.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// After a confirmation has failed, the writer does not ask again for this long.
const CONFIRM_PAUSE: Duration = Duration::from_secs(10);
/// Bounds of the delay before the response to a write is offered to its bucket again.
const PUT_BACKOFF_INITIAL: Duration = Duration::from_millis(100);
const PUT_BACKOFF_MAX: Duration = Duration::from_secs(5);
/// A file is synced after this many bytes, so that no single sync holds up the database's commits for long.
const SYNC_BYTES: u64 = 16 << 20;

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
    /// The end of any wait for a bucket. An attempt that lasted longer might be taken for lost, and its request
    /// repeated.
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
    /// Number of bytes that have been passed to the object store.
    written: u64,
    /// The size that the blob may reach, or `None` before it is recorded.
    reserved: Option<u64>,
    /// Total size of the tenant's other blobs and reservations, when the database was last consulted.
    other_bytes: u64,
    /// The end of the latest [`CONFIRM_PAUSE`].
    unconfirmed_until: Option<Instant>,
    file: Option<File>,
    upload: Option<(MultipartId, Vec<PartId>)>,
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
        if new.is_repeatable && self.is_isolated.load(Ordering::Relaxed) {
            return Err(self.fail(Unavailable::Isolated, "a download was postponed").into());
        }
        let id = BlobId::new(self.env.now(), self.env.id_entropy());
        let mut writer = Writer {
            blobs: self,
            new,
            id,
            written: 0,
            reserved: None,
            other_bytes: 0,
            unconfirmed_until: None,
            file: None,
            upload: None,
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
}

impl Writer<'_> {
    async fn write<E>(&mut self, body: impl Stream<Item = Result<Bytes, E>>) -> Result<Blob, WriteError<E>> {
        let blobs = self.blobs;
        let NewBlob { tenant, expected_bytes, inline_bytes_max, is_repeatable, .. } = self.new;
        self.reserve(expected_bytes.unwrap_or(0)).await?;
        self.check_disk(expected_bytes.unwrap_or(0))?;
        let part_bytes = if matches!(blobs.backend, Backend::Bucket(_)) { BUCKET_PART_BYTES } else { SMALL_PART_BYTES };
        // A response that cannot be fetched again has its own budget, so that downloads cannot take its memory.
        let buffers = if is_repeatable { &blobs.buffers } else { &blobs.write_response_buffers };
        let mut body = pin!(body);
        let mut part = Vec::new();
        let mut permit = None;
        let mut confirm_at = env::deadline(CONFIRM_INTERVAL);
        loop {
            let mut chunk = match timeout_at(confirm_at, body.next()).await {
                Ok(Some(chunk)) => chunk.map_err(WriteError::Source)?,
                Ok(None) => break,
                Err(_) => {
                    self.confirm_briefly().await?;
                    confirm_at = env::deadline(CONFIRM_INTERVAL);
                    continue;
                }
            };
            while !chunk.is_empty() {
                if part.len() == part_bytes {
                    self.prepare(part.len(), false).await?;
                    self.write_part(std::mem::take(&mut part)).await?;
                    part.reserve_exact(part_bytes);
                }
                part.extend_from_slice(&chunk.split_to(chunk.len().min(part_bytes - part.len())));
                if permit.is_none() && part.len() as u64 > inline_bytes_max.max(SMALL_PART_BYTES as u64) {
                    permit = Some(blobs.acquire_buffer(buffers, tenant, expected_bytes).await?);
                }
            }
        }
        self.prepare(part.len(), true).await?;
        self.finish(part).await?;
        let blob = Blob { id: self.id, size: self.written };
        let is_stored = self.record(|| blobs.store.blobs().complete(blob)).await?;
        if is_stored { Ok(blob) } else { Err(Unavailable::Abandoned.into()) }
    }

    /// Checks that the next part may be written, and creates the file or the upload for it.
    async fn prepare<E>(&mut self, part_bytes: usize, is_last: bool) -> Result<(), WriteError<E>> {
        let blobs = self.blobs;
        let id = self.id;
        let size = self.written + part_bytes as u64;
        self.reserve(size).await?;
        match &blobs.backend {
            Backend::Directory { path, .. } if self.written == 0 => {
                self.file = Some(blobs.attempt(id, create(&path.join(id.to_string())).map_err(io_error)).await?);
            }
            // A body that fits in one part needs no multipart upload, because `finish` stores it with one request.
            Backend::Bucket(bucket) if self.written == 0 && !is_last => {
                let upload = blobs.attempt(id, bucket.create_multipart(&object_path(id))).await?;
                self.upload = Some((upload.clone(), Vec::new()));
                self.record(|| blobs.store.blobs().set_upload(id, &upload)).await?;
            }
            Backend::Directory { .. } | Backend::Bucket(_) => {}
        }
        // Only the first confirmation has no timeout, because it is what keeps data from being added after an erasure.
        if self.written == 0 {
            self.confirm().await?;
        } else if self.written.is_multiple_of(CONFIRM_BYTES) {
            self.confirm_briefly().await?;
        }
        Ok(self.check_disk(size)?)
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
                self.record(|| blobs.store.blobs().reserve(id, room)).await?
            } else {
                self.record(|| blobs.store.blobs().begin(id, origin, room)).await?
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

    /// Checks that the blob stays within its tenant's share of the disk if it reaches `size` (BLB-4).
    ///
    /// A reservation counts against its own tenant, but promises no disk space. So this is repeated for every part.
    fn check_disk(&self, size: u64) -> Result<(), Unavailable> {
        let blobs = self.blobs;
        let tenant = self.new.tenant;
        let Backend::Directory { path, reserve_bytes } = &blobs.backend else { return Ok(()) };
        let Some(disk) = env::disk(path) else { return Ok(()) };
        let spare = disk.free.checked_sub(reserve_bytes.saturating_add(size - self.written));
        let held = self.other_bytes + size;
        let weight = blobs.store.tenants().directory().weight(tenant);
        // A tenant may have at most a multiple of the space that then remains free, so it cannot fill the disk for
        // others.
        if spare.is_some_and(|spare| leaves_spare_capacity(held, weight, spare)) {
            return Ok(());
        }
        let detail = format!("tenant `{tenant}` needs {} MiB in all, and {} MiB are free", held >> 20, disk.free >> 20);
        Err(blobs.fail(Unavailable::Disk, detail))
    }

    async fn write_part(&mut self, part: Vec<u8>) -> Result<(), Unavailable> {
        let blobs = self.blobs;
        let id = self.id;
        let length = part.len() as u64;
        match &blobs.backend {
            Backend::Directory { .. } => blobs.attempt(id, self.append(&part).map_err(io_error)).await?,
            Backend::Bucket(bucket) => {
                let path = object_path(id);
                let (upload, parts) = self.upload.as_mut().expect("the upload has been created");
                parts.push(blobs.attempt(id, bucket.put_part(&path, upload, parts.len(), part.into())).await?);
            }
        }
        self.count(length);
        Ok(())
    }

    async fn append(&mut self, part: &[u8]) -> io::Result<()> {
        let file = self.file.as_mut().expect("the file has been created");
        file.write_all(part).await?;
        // Tokio writes in the background, and a sync does not report a failure of the last write.
        file.flush().await?;
        if (self.written + part.len() as u64) / SYNC_BYTES > self.written / SYNC_BYTES {
            file.sync_data().await?;
        }
        Ok(())
    }

    /// Writes the last part, and makes the object durable.
    async fn finish(&mut self, part: Vec<u8>) -> Result<(), Unavailable> {
        let blobs = self.blobs;
        let id = self.id;
        let path = object_path(id);
        if let (Backend::Bucket(bucket), None) = (&blobs.backend, &self.upload) {
            self.count(part.len() as u64);
            return self.put(bucket, part.into()).await;
        }
        self.write_part(part).await?;
        match (&blobs.backend, &self.file, &self.upload) {
            (Backend::Directory { path, .. }, Some(file), _) => {
                blobs.attempt(id, sync(file, path).map_err(io_error)).await
            }
            (Backend::Bucket(bucket), _, Some((upload, parts))) => {
                blobs.attempt(id, bucket.complete_multipart(&path, upload, parts.clone())).await.map(drop)
            }
            _ => unreachable!("a part has been written"),
        }
    }

    /// Stores a body that has only one part. If the body cannot be requested again, a failed upload is retried until
    /// shortly before `wait_until`.
    async fn put(&mut self, bucket: &PrefixStore<AmazonS3>, body: Bytes) -> Result<(), Unavailable> {
        let blobs = self.blobs;
        let path = object_path(self.id);
        let mut backoff = Backoff::new(PUT_BACKOFF_INITIAL, PUT_BACKOFF_MAX);
        loop {
            let result = blobs.attempt(self.id, bucket.put(&path, body.clone().into())).await.map(drop);
            // There must be time for another upload, and for the cleanup if that fails too.
            let is_late = env::deadline(2 * OPERATION_TIMEOUT) > self.new.wait_until;
            if result.is_ok() || self.new.is_repeatable || is_late || blobs.store.is_closed() {
                return result;
            }
            env::sleep(backoff.next_delay()).await;
            self.confirm().await?;
        }
    }

    fn count(&mut self, bytes: u64) {
        self.written += bytes;
        counter!(BYTES, "direction" => "written").increment(bytes);
    }

    /// Makes an idempotent write to the database, and retries for as long as that is unavailable, so that an outage
    /// does not lose the response (TL-16). The attempt's timeout does not run meanwhile.
    async fn record<T, F>(&self, write: impl Fn() -> F) -> Result<T, Unavailable>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        let mut retry = StoreRetry::until_closed(&self.blobs.store);
        loop {
            let error = match write().await {
                Ok(output) => return Ok(output),
                Err(error) => error,
            };
            if !retry.wait(&error).await {
                return Err(self.blobs.database_failed(&error));
            }
        }
    }

    /// Cleans up after a failure. Periodic sweeps of the rows and of the object store make up for whatever fails here.
    async fn abandon(self) {
        let Self { blobs, id, reserved, written, file, upload, .. } = self;
        if reserved.is_some() {
            let _ = blobs.store.blobs().discard(id).await;
        }
        // A sweep may have deleted the row already, and then nobody else knows of the object.
        if written > 0 || file.is_some() || upload.is_some() {
            drop(file);
            let _ = blobs.delete(id, upload.map(|(upload, _)| upload)).await;
        }
    }
}

/// Creates a file that only the host's user can read.
async fn create(path: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(path).await
}

/// Syncs a file, its directory, and the two above it, which the host may have created.
async fn sync(file: &File, directory: &Path) -> io::Result<()> {
    file.sync_all().await?;
    for directory in directory.ancestors().take(3).filter(|path| !path.as_os_str().is_empty()) {
        File::open(directory).await?.sync_all().await?;
    }
    Ok(())
}

fn io_error(error: io::Error) -> object_store::Error {
    object_store::Error::Generic { store: "directory", source: error.into() }
}
