//! Copies the blobs of a data directory to an object store, when a deployment moves to a database server.
//!
//! A single host keeps its blobs in its data directory by default, but the hosts that share a database server all need
//! to reach them.

use std::io;
use std::path::Path;
use std::sync::Arc;

use forebay_core::model::blob::Blob;
use forebay_sql::backup::SPOOL_DIRECTORY;
use forebay_store::{BLOB_DIRECTORY, MoveProgress, MoveStage, StoredBlobs};
use object_store::buffered::BufWriter;
use object_store::path::Path as ObjectPath;
use object_store::{ObjectStore, ObjectStoreExt as _};
use tokio::io::AsyncWriteExt as _;

use super::{BUCKET_PART_BYTES, ownership};
use crate::objects::{CheckError, ObjectLocation, OpenError};

/// The reason why [`import`] has failed.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The object store cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A blob cannot be read or written.
    #[error("failed to copy a blob ({0}): check `[objects]`")]
    Copy(io::Error),
    /// The source's ownership of the location cannot be ended.
    #[error("failed to hand over the object store ({0}): check `[objects]`")]
    Release(#[from] CheckError),
}

/// Copies the blobs that the object store at `location` lacks from the data directory `data`, whose store then
/// gives up the location. Without a `location`, the blobs stay in `data`.
///
/// Returns the number of blobs that `stored` lists but that are complete in neither place. Blobs that have already
/// arrived are skipped, so an interrupted import can be repeated.
///
/// # Errors
///
/// Fails if the location cannot be opened or a copy fails. The copies made so far stay.
pub async fn import(
    stored: &StoredBlobs,
    data: &Path,
    location: Option<&ObjectLocation>,
    progress: MoveProgress<'_>,
) -> Result<usize, ImportError> {
    let location = location.unwrap_or(&ObjectLocation::Directory(data.to_owned())).join(BLOB_DIRECTORY);
    let mut opened = None;
    let mut missing = 0;
    for (done, &blob) in (1..).zip(&stored.blobs) {
        let name = format!("{}/{}", stored.prefix, blob.id);
        let is_spooled = data.join(SPOOL_DIRECTORY).join(&name).exists();
        let source = data.join(if is_spooled { SPOOL_DIRECTORY } else { BLOB_DIRECTORY });
        let result = match &location {
            ObjectLocation::Directory(target) => {
                StoredBlobs { prefix: stored.prefix.clone(), blobs: vec![blob] }.copy(&source, target)
            }
            ObjectLocation::S3(_) => {
                // The bucket is opened for the first blob, and reused for the others.
                let objects = opened.take().map_or_else(|| location.open(), Ok)?;
                upload(blob, &source.join(&name), opened.insert(objects), name.into()).await
            }
        };
        missing += result.map_err(ImportError::Copy)?;
        progress(MoveStage::Blobs, done, Some(stored.blobs.len() as u64));
    }
    ownership::release(&location.join(&stored.prefix), data).await?;
    Ok(missing)
}

/// Uploads `file` unless the bucket has the blob. Returns 1 if neither has all of it.
async fn upload(blob: Blob, file: &Path, objects: &Arc<dyn ObjectStore>, path: ObjectPath) -> io::Result<usize> {
    match objects.head(&path).await {
        Ok(object) if object.size == blob.size => return Ok(0),
        Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    if !file.try_exists()? || file.metadata()?.len() != blob.size {
        return Ok(1);
    }
    let mut writer = BufWriter::with_capacity(Arc::clone(objects), path, BUCKET_PART_BYTES);
    tokio::io::copy(&mut tokio::fs::File::open(file).await?, &mut writer).await?;
    writer.shutdown().await.map(|()| 0)
}
