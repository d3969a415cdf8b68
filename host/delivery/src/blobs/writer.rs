//! Streams a response body into a new blob.
//!
//! ```text
//!   record and reserve ──> write a part ──> make durable ──> mark as stored
//!            ^─────────────────┘
//! ```
//!
//! A file is written under its final name, because its row says whether it is complete. The ID of a multipart upload is
//! recorded before its first part. Whatever a crash leaves behind can therefore be found from the row.

use std::io;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::blob::Blob;
use forebay_core::model::ids::BlobId;
use forebay_core::model::names::TenantName;
use forebay_core::share::leaves_spare_capacity;
use forebay_platform::env;
use forebay_store::{BlobOrigin, BlobReservation, BlobRoom, StoreError};
use futures_util::{Stream, StreamExt as _, TryFutureExt as _};
use metrics::counter;
use object_store::multipart::{MultipartStore as _, PartId};
use object_store::{MultipartId, ObjectStoreExt as _};
use tokio::fs::File;
use tokio::io::AsyncWriteExt as _;

use super::{BLOBS, BYTES, Backend, Blobs, Unavailable};

/// The least that a blob of unknown size reserves beyond what it needs. A larger one asks for a quarter of its size.
const SPARE_BYTES_MIN: u64 = 4 << 20;
/// A file is synced after this many bytes, so that no single sync holds up the database's commits for long.
const SYNC_BYTES: u64 = 16 << 20;
/// How often a write to the database is tried. Giving up wastes the transfer.
const DATABASE_ATTEMPTS_MAX: u32 = 5;
const DATABASE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A response body that is to be stored.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NewBlob<'a> {
    pub(crate) tenant: &'a TenantName,
    pub(crate) origin: BlobOrigin,
    /// The size that the response has announced. It only serves to refuse the body early.
    pub(crate) expected_bytes: Option<u64>,
    /// The pack's `limits.blob_mib`.
    pub(crate) bytes_max: u64,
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
    /// Total size of the tenant's other blobs.
    other_bytes: u64,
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
        let id = BlobId::new(self.env.now(), self.env.id_entropy());
        let mut writer =
            Writer { blobs: self, new, id, written: 0, reserved: None, other_bytes: 0, file: None, upload: None };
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
        let (blobs, expected_bytes) = (self.blobs, self.new.expected_bytes);
        self.make_room(expected_bytes.unwrap_or(0)).await?;
        let _permit = blobs.acquire_buffer(self.new.tenant, expected_bytes).await?;
        let (mut body, mut part) = (pin!(body), Vec::new());
        while let Some(chunk) = body.next().await {
            let mut chunk = chunk.map_err(WriteError::Source)?;
            while !chunk.is_empty() {
                if part.len() == blobs.part_bytes() {
                    self.make_room(self.written + part.len() as u64).await?;
                    self.write_part(std::mem::take(&mut part)).await?;
                    part.reserve_exact(blobs.part_bytes());
                }
                part.extend_from_slice(&chunk.split_to(chunk.len().min(blobs.part_bytes() - part.len())));
            }
        }
        self.make_room(self.written + part.len() as u64).await?;
        self.finish(part).await?;
        let blob = Blob { id: self.id, size: self.written };
        let is_stored = self.record(|| blobs.store.complete_blob(blob)).await?;
        if is_stored { Ok(blob) } else { Err(Unavailable::Database.into()) }
    }

    /// Checks that the blob may reach `size`, and reserves the quota for it.
    async fn make_room<E>(&mut self, size: u64) -> Result<(), WriteError<E>> {
        let (blobs, id, NewBlob { tenant, origin, expected_bytes, bytes_max }) = (self.blobs, self.id, self.new);
        if size > bytes_max {
            return Err(WriteError::OverLimit);
        }
        if self.reserved < Some(size) {
            let spare = if expected_bytes == Some(size) { 0 } else { SPARE_BYTES_MIN.max(size / 4) };
            let room = BlobRoom { needed: size, spare };
            let reservation = match self.reserved.replace(0) {
                None => self.record(|| blobs.store.begin_blob(id, origin, room)).await?,
                Some(_) => self.record(|| blobs.store.reserve_blob(id, room)).await?,
            };
            (self.reserved, self.other_bytes) = match reservation {
                BlobReservation::Granted { bytes, other_bytes } => (Some(bytes), other_bytes),
                BlobReservation::OverQuota => return Err(WriteError::OverQuota),
                BlobReservation::Abandoned => return Err(Unavailable::Database.into()),
            };
        }
        let Backend::Directory { path, reserve_bytes } = &blobs.backend else { return Ok(()) };
        let Some(disk) = env::disk(path) else { return Ok(()) };
        let spare = disk.free.checked_sub(reserve_bytes.saturating_add(size - self.written));
        let (held, weight) = (self.other_bytes + size, blobs.store.tenants().weight(tenant));
        if spare.is_some_and(|spare| leaves_spare_capacity(held, weight, spare)) {
            return Ok(());
        }
        let detail = format!("tenant `{tenant}` needs {} MiB in all, and {} MiB are free", held >> 20, disk.free >> 20);
        Err(blobs.fail(Unavailable::Disk, detail).into())
    }

    async fn write_part(&mut self, part: Vec<u8>) -> Result<(), Unavailable> {
        let (blobs, id, length) = (self.blobs, self.id, part.len() as u64);
        match &blobs.backend {
            Backend::Directory { path, .. } => blobs.attempt(id, self.append(path, &part).map_err(io_error)).await?,
            Backend::Bucket(bucket) => {
                let path = blobs.path(id);
                if self.upload.is_none() {
                    let upload = blobs.attempt(id, bucket.create_multipart(&path)).await?;
                    self.upload = Some((upload.clone(), Vec::new()));
                    self.record(|| blobs.store.set_blob_upload(id, &upload)).await?;
                }
                let (upload, parts) = self.upload.as_mut().expect("the upload has been created");
                parts.push(blobs.attempt(id, bucket.put_part(&path, upload, parts.len(), part.into())).await?);
            }
        }
        self.count(length);
        Ok(())
    }

    async fn append(&mut self, directory: &Path, part: &[u8]) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            None => self.file.insert(File::create_new(directory.join(self.id.to_string())).await?),
        };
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
        let (blobs, id, path) = (self.blobs, self.id, self.blobs.path(self.id));
        if let (Backend::Bucket(bucket), None) = (&blobs.backend, &self.upload) {
            self.count(part.len() as u64);
            return blobs.attempt(id, bucket.put(&path, part.into())).await.map(drop);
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

    fn count(&mut self, bytes: u64) {
        self.written += bytes;
        counter!(BYTES, "direction" => "written").increment(bytes);
    }

    /// Makes an idempotent write to the database, with a few retries.
    async fn record<T, F>(&self, write: impl Fn() -> F) -> Result<T, Unavailable>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        for _ in 1..DATABASE_ATTEMPTS_MAX {
            if let Ok(output) = write().await {
                return Ok(output);
            }
            env::sleep(DATABASE_RETRY_DELAY).await;
        }
        write().await.map_err(|error| self.blobs.database_failed(&error))
    }

    /// Cleans up after a failure. The sweeps make up for whatever fails here.
    async fn abandon(self) {
        let Self { blobs, id, reserved, written, file, upload, .. } = self;
        if reserved.is_some() {
            let _ = blobs.store.discard_blob(id).await;
        }
        // A sweep may have deleted the row already, and then nobody else knows of the object.
        if written > 0 || file.is_some() || upload.is_some() {
            drop(file);
            let _ = blobs.delete(id, upload.map(|(upload, _)| upload)).await;
        }
    }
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
