//! The *spool*: a local directory that keeps the responses to writes until the object store has them (BLB-6).
//!
//! Such a response cannot be requested again, so the writer receives it into the spool, and only then uploads it. If
//! that fails, the blob counts as stored all the same, and the task in this file uploads it later, even after a restart.
//! Meanwhile this host reads the blob from the spool. Other hosts find it missing, and retry.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::blob::Blob;
use forebay_core::model::ids::BlobId;
use forebay_core::model::names::TenantName;
use forebay_platform::env;
use forebay_store::BlobRow;
use futures_util::TryFutureExt as _;
use metrics::counter;
use parking_lot::Mutex;
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};
use tokio::sync::Notify;

use super::object::{NewObject, io_error};
use super::{BYTES, Backend, Blobs, Unavailable};

/// Pause between two rounds of uploads, while the spool is not empty.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Spool {
    path: PathBuf,
    pub(super) backend: Backend,
    /// The files that no writer is using.
    waiting: Mutex<BTreeMap<BlobId, SpooledFile>>,
    has_file: Notify,
}

#[derive(Clone)]
struct SpooledFile {
    /// `None` for a file that was there when the host started.
    tenant: Option<TenantName>,
    size: u64,
}

/// A writer's use of the spool. Dropping it leaves the blob's file, if there is one, to [`Blobs::run_spool`].
pub(super) struct SpoolEntry<'a> {
    pub(super) spool: &'a Spool,
    pub(super) tenant: &'a TenantName,
    pub(super) id: BlobId,
}

impl Drop for SpoolEntry<'_> {
    fn drop(&mut self) {
        if let Ok(metadata) = self.spool.file(self.id).metadata() {
            let file = SpooledFile { tenant: Some(self.tenant.clone()), size: metadata.len() };
            self.spool.waiting.lock().insert(self.id, file);
            self.spool.has_file.notify_one();
        }
    }
}

impl Spool {
    /// Creates the directory if necessary, and finds the files that an earlier process has left.
    pub(super) fn open(path: &Path, reserve_bytes: u64) -> io::Result<Self> {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let mut waiting = BTreeMap::new();
        for entry in std::fs::read_dir(path)? {
            let entry = entry?;
            if let Ok(id) = entry.file_name().to_string_lossy().parse::<BlobId>() {
                waiting.insert(id, SpooledFile { tenant: None, size: entry.metadata()?.len() });
            }
        }
        let backend = Backend::Directory { path: path.to_owned(), reserve_bytes };
        Ok(Self { path: path.to_owned(), backend, waiting: Mutex::new(waiting), has_file: Notify::new() })
    }

    fn file(&self, id: BlobId) -> PathBuf {
        self.path.join(id.to_string())
    }

    /// Returns `true` if the blob waits for the object store.
    pub(super) fn contains(&self, id: BlobId) -> bool {
        self.waiting.lock().contains_key(&id)
    }

    /// Returns how much of the disk's reserve the spool could still use after it had stored `size` more bytes, which
    /// would leave `free`. It may use half of what there is of the reserve, because the object store may be on the same
    /// disk, and be full.
    pub(super) fn spare_reserve(&self, reserve_bytes: u64, size: u64, free: u64) -> Option<u64> {
        let used = size + self.waiting.lock().values().map(|file| file.size).sum::<u64>();
        (reserve_bytes.min(free + used) / 2).checked_sub(used)
    }

    /// Returns the size of a tenant's files that wait for the object store.
    pub(super) fn held_by(&self, tenant: &TenantName) -> u64 {
        self.waiting.lock().values().filter(|file| file.tenant.as_ref() == Some(tenant)).map(|file| file.size).sum()
    }

    /// Deletes a blob's file, if it exists.
    pub(super) async fn remove(&self, id: BlobId) -> io::Result<()> {
        match tokio::fs::remove_file(self.file(id)).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => self.waiting.lock().remove(&id),
        };
        Ok(())
    }
}

impl Blobs {
    /// Empties the spool whenever it has files. Runs until it is dropped.
    pub(super) async fn run_spool(&self) {
        loop {
            if self.spool.waiting.lock().is_empty() {
                self.spool.has_file.notified().await;
            }
            env::sleep(RETRY_INTERVAL).await;
            self.empty_spool().await;
        }
    }

    /// Uploads the waiting files of stored blobs until an upload fails, and deletes the files of other blobs.
    pub(super) async fn empty_spool(&self) {
        let waiting = self.spool.waiting.lock().clone();
        let mut is_failing = false;
        for (id, SpooledFile { size, .. }) in waiting {
            let Ok(mut is_stored) = self.is_stored(id).await else { return };
            if is_stored {
                is_failing = is_failing || self.upload(Blob { id, size }).await.is_err();
                if is_failing {
                    continue;
                }
                // An erasure during the upload may have found no object to delete (BLB-5).
                let Ok(is_still_stored) = self.is_stored(id).await else { return };
                is_stored = is_still_stored;
            }
            if is_stored {
                let _ = self.attempt(id, self.spool.remove(id).map_err(io_error)).await;
            } else if !self.store.tenants().directory().is_on_hold() {
                // During a hold, the row may only be missing because the wrong backup has been restored (REW-8).
                let _ = self.delete(id, None).await;
            }
        }
    }

    async fn is_stored(&self, id: BlobId) -> Result<bool, Unavailable> {
        let rows = self.store.blobs().find(&[id]).await.map_err(|error| self.database_failed(&error))?;
        Ok(rows.iter().any(BlobRow::is_stored))
    }

    /// Copies a complete file of the spool to the object store, with a buffer of one part.
    pub(super) async fn upload(&self, blob: Blob) -> Result<(), Unavailable> {
        let mut object = NewObject::new(self, &self.backend, blob.id);
        let result = self.copy(blob, &mut object).await;
        match result {
            Ok(()) => counter!(BYTES, "direction" => "written").increment(blob.size),
            Err(_) => _ = self.delete_object(blob.id, object.into_upload()).await,
        }
        result
    }

    async fn copy(&self, Blob { id, size }: Blob, object: &mut NewObject<'_>) -> Result<(), Unavailable> {
        if let Backend::Directory { path, reserve_bytes } = &self.backend
            && env::disk(path).is_some_and(|disk| disk.free < reserve_bytes.saturating_add(size))
        {
            return Err(self.fail(Unavailable::Disk, format_args!("{id} waits in the spool")));
        }
        let part_bytes = self.part_bytes() as u64;
        object.create(size <= part_bytes).await?;
        loop {
            let part = self.read_spooled(id, object.written..size.min(object.written + part_bytes)).await?;
            object.write_part(part).await?;
            if object.written == size {
                return object.finish().await;
            }
        }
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
