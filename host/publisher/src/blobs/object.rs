//! Writes the contents of one blob, part by part, to a directory, a bucket or the database.
//!
//! A file is written under its final name, because its row says whether it is complete. The ID of a multipart upload is
//! recorded before its first part. Whatever a crash leaves behind can therefore be found from the row. The uploads of
//! the `object_store` crate would instead leave temporary files and parts that nothing refers to.

use std::io;
use std::path::Path;

use bytes::Bytes;
use forebay_core::model::ids::BlobId;
use futures_util::TryFutureExt as _;
use object_store::multipart::{MultipartStore as _, PartId};
use object_store::{MultipartId, ObjectStoreExt as _};
use tokio::fs::File;
use tokio::io::AsyncWriteExt as _;

use super::{Backend, Blobs, Unavailable, object_path};

/// A file is synced after this many bytes, so that no single sync holds up the database's commits for long.
const SYNC_BYTES: u64 = 16 << 20;

/// An object that is being written. It does not exist before [`Self::create`].
pub(super) struct NewObject<'a> {
    blobs: &'a Blobs,
    pub(super) backend: &'a Backend,
    id: BlobId,
    /// The size of the parts that have been written.
    pub(super) written: u64,
    /// Whether something may exist that has to be deleted after a failure.
    pub(super) is_created: bool,
    file: Option<File>,
    upload: Option<(MultipartId, Vec<PartId>)>,
}

impl<'a> NewObject<'a> {
    pub(super) fn new(blobs: &'a Blobs, backend: &'a Backend, id: BlobId) -> Self {
        Self { blobs, backend, id, written: 0, is_created: false, file: None, upload: None }
    }

    /// Creates the file or the multipart upload. A bucket needs none for an object of one part.
    pub(super) async fn create(&mut self, has_one_part: bool) -> Result<(), Unavailable> {
        let Self { blobs, id, .. } = *self;
        // The parts in the database are deleted with the blob's row.
        self.is_created = !matches!(self.backend, Backend::Database);
        match self.backend {
            Backend::Directory { path, .. } => {
                self.file = Some(blobs.attempt(id, create(&path.join(id.to_string())).map_err(io_error)).await?);
            }
            Backend::Database => {}
            Backend::Bucket(_) if has_one_part => {}
            Backend::Bucket(bucket) => {
                let upload = blobs.attempt(id, bucket.create_multipart(&object_path(id))).await?;
                self.upload = Some((upload.clone(), Vec::new()));
                blobs.record(|| blobs.store.blobs().set_upload(id, &upload)).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn write_part(&mut self, part: Bytes) -> Result<(), Unavailable> {
        let Self { blobs, id, written, .. } = *self;
        let path = object_path(id);
        let length = part.len() as u64;
        match (self.backend, &mut self.upload) {
            (Backend::Directory { .. }, _) => blobs.attempt(id, self.append(&part).map_err(io_error)).await?,
            (Backend::Bucket(bucket), Some((upload, parts))) => {
                parts.push(blobs.attempt(id, bucket.put_part(&path, upload, parts.len(), part.into())).await?);
            }
            (Backend::Bucket(bucket), None) => _ = blobs.attempt(id, bucket.put(&path, part.into())).await?,
            (Backend::Database, _) => {
                if !blobs.record(|| blobs.store.blobs().add_part(id, written, part.clone())).await? {
                    return Err(Unavailable::Abandoned);
                }
            }
        }
        self.written += length;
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

    /// Makes the object durable, after its last part.
    pub(super) async fn finish(&self) -> Result<(), Unavailable> {
        let Self { blobs, id, .. } = *self;
        match (self.backend, &self.file, &self.upload) {
            (Backend::Directory { path, .. }, Some(file), _) => {
                blobs.attempt(id, sync(file, path).map_err(io_error)).await
            }
            (Backend::Bucket(bucket), _, Some((upload, parts))) => {
                blobs.attempt(id, bucket.complete_multipart(&object_path(id), upload, parts.clone())).await.map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Returns the multipart upload, which a deletion must abort.
    pub(super) fn into_upload(self) -> Option<MultipartId> {
        self.upload.map(|(upload, _)| upload)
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

pub(super) fn io_error(error: io::Error) -> object_store::Error {
    object_store::Error::Generic { store: "directory", source: error.into() }
}
