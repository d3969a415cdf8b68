//! The *spool*: a local directory into which the responses to writes are received.
//!
//! Such a response cannot be requested again, so it must not be lost if the object store fails halfway through it. The
//! writer copies the complete file to the object store, or else to the database. Only then does the blob count as
//! stored, so nothing depends on this host's disk.

use std::io;
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use forebay_core::model::blob::Blob;
use forebay_core::model::ids::BlobId;
use forebay_core::model::names::TenantName;
use forebay_core::share::leaves_spare_capacity;
use forebay_platform::env;
use forebay_store::BlobRow;
use futures_util::TryFutureExt as _;
use metrics::counter;
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};

use super::object::{NewObject, io_error};
use super::writer::SMALL_PART_BYTES;
use super::{BYTES, Backend, Blobs, Unavailable};

pub(super) struct Spool {
    path: PathBuf,
    reserve_bytes: u64,
    pub(super) backend: Backend,
}

/// A writer's use of the spool. Dropping it deletes the blob's file.
pub(super) struct SpoolEntry(PathBuf);

impl Drop for SpoolEntry {
    fn drop(&mut self) {
        // The next start deletes a file that is left.
        let _ = std::fs::remove_file(&self.0);
    }
}

impl Spool {
    /// Creates the directory if necessary. Also returns the files that an earlier process has left.
    pub(super) fn open(path: &Path, reserve_bytes: u64) -> io::Result<(Self, Vec<Blob>)> {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let mut left = Vec::new();
        for entry in std::fs::read_dir(path)? {
            let entry = entry?;
            if let Ok(id) = entry.file_name().to_string_lossy().parse() {
                left.push(Blob { id, size: entry.metadata()?.len() });
            }
        }
        let backend = Backend::Directory { path: path.to_owned(), reserve_bytes };
        Ok((Self { path: path.to_owned(), reserve_bytes, backend }, left))
    }

    fn file(&self, id: BlobId) -> PathBuf {
        self.path.join(id.to_string())
    }

    pub(super) fn entry(&self, id: BlobId) -> SpoolEntry {
        SpoolEntry(self.file(id))
    }

    /// Returns how much more of the data directory's disk the responses to writes could use, if they took `used` bytes
    /// and left `free`. They may use half of what there is of the reserve, because the object store may be on the same
    /// disk, and be full.
    pub(super) fn spare_bytes(&self, used: u64, free: u64) -> Option<u64> {
        free.checked_sub(self.reserve_bytes).max((self.reserve_bytes.min(free + used) / 2).checked_sub(used))
    }
}

impl Blobs {
    /// Deletes the files that an earlier process has left. An earlier release may have left the only copy of a stored
    /// blob, which is moved to the database first.
    pub(super) async fn empty_spool(&self, left: Vec<Blob>) -> Result<(), Unavailable> {
        for blob in left {
            let rows = self.store.blobs().find(&[blob.id]).await.map_err(|error| self.database_failed(&error))?;
            if rows.iter().any(BlobRow::is_stored) {
                self.copy(blob, &mut NewObject::new(self, &Backend::Database, blob.id)).await?;
            }
            // During a hold, the row may only be missing because the wrong backup has been restored.
            if !rows.is_empty() || !self.store.tenants().directory().is_on_hold() {
                drop(self.spool.entry(blob.id));
            }
        }
        Ok(())
    }

    /// Copies a complete file of the spool to the object store, with a buffer of one part.
    pub(super) async fn upload(&self, blob: Blob) -> Result<(), Unavailable> {
        if let Backend::Directory { path, reserve_bytes } = &self.backend
            && env::disk(path).is_some_and(|disk| disk.free < reserve_bytes.saturating_add(blob.size))
        {
            return Err(self.fail(Unavailable::Disk, format_args!("{} is kept in the database", blob.id)));
        }
        let mut object = NewObject::new(self, &self.backend, blob.id);
        let result = self.copy(blob, &mut object).await;
        if result.is_err() {
            let _ = self.delete_object(blob.id, object.into_upload()).await;
        }
        result
    }

    /// Copies a complete file of the spool to the database. On SQLite, that takes a share of the disk.
    pub(super) async fn keep_in_database(&self, tenant: &TenantName, blob: Blob) -> Result<(), Unavailable> {
        if !self.store.is_shared() {
            let usage = self.record(|| self.store.blobs().usage_of_parts()).await?;
            let used = blob.size + usage.iter().map(|(_, bytes)| bytes).sum::<u64>();
            let held = blob.size + usage.iter().find(|(owner, _)| owner == tenant).map_or(0, |(_, bytes)| *bytes);
            let weight = self.store.tenants().directory().weight(tenant);
            // The parts will take the place of the file, which has been deducted from the free space already.
            if let Some(disk) = env::disk(&self.spool.path)
                && !self
                    .spool
                    .spare_bytes(used, disk.free)
                    .is_some_and(|spare| leaves_spare_capacity(held, weight, spare))
            {
                let detail = format!("tenant `{tenant}` needs {} MiB in the database", held >> 20);
                return Err(self.fail(Unavailable::Disk, detail));
            }
        }
        self.copy(blob, &mut NewObject::new(self, &Backend::Database, blob.id)).await
    }

    async fn copy(&self, Blob { id, size }: Blob, object: &mut NewObject<'_>) -> Result<(), Unavailable> {
        let is_database = matches!(object.backend, Backend::Database);
        let part_bytes = if is_database { SMALL_PART_BYTES } else { self.part_bytes() } as u64;
        object.create(size <= part_bytes).await?;
        loop {
            let part = self.read_spooled(id, object.written..size.min(object.written + part_bytes)).await?;
            object.write_part(part).await?;
            if object.written == size {
                break;
            }
        }
        object.finish().await?;
        counter!(BYTES, "direction" => "written").increment(size);
        Ok(())
    }

    pub(super) async fn read_spooled(&self, id: BlobId, range: Range<u64>) -> Result<Bytes, Unavailable> {
        let read = async {
            let mut file = File::open(self.spool.file(id)).await?;
            file.seek(io::SeekFrom::Start(range.start)).await?;
            let mut part = vec![0; (range.end - range.start) as usize];
            file.read_exact(&mut part).await?;
            Ok::<_, io::Error>(Bytes::from(part))
        };
        self.attempt(id, read.map_err(io_error)).await
    }
}
