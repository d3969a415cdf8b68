//! Builds the body of a request from its own bytes and ranges of blobs.
//!
//! A flow names such ranges as *attachments*, so that it can pass on a large body without loading it. [`Blobs::splice`]
//! checks them before the attempt sends anything, and `upload` then streams the result.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use forebay_core::model::blob::{Attachment, AttachmentError, Blob};
use forebay_core::model::ids::{BlobId, WorkItemId};
use forebay_core::model::names::TenantName;
use forebay_platform::semaphore::FairPermit;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use object_store::ObjectStoreExt as _;

use super::{Blobs, Unavailable, object_path};

/// The reason why a request with attachments cannot be sent.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AttachError {
    /// The flow has named a blob or a range that does not exist. The message is for its author.
    Invalid(AttachmentError),
    Unavailable(Unavailable),
}

impl From<Unavailable> for AttachError {
    fn from(cause: Unavailable) -> Self {
        Self::Unavailable(cause)
    }
}

#[derive(Clone)]
enum Piece {
    Inline(Bytes),
    Stored(Blob, Range<u64>),
}

/// A body whose blobs have been checked. It can be read any number of times, but only once at a time.
pub(crate) struct SplicedBody {
    blobs: Arc<Blobs>,
    pieces: Vec<Piece>,
    /// The blobs that are kept in the database. The others can be sent while that is unavailable.
    in_database: HashSet<BlobId>,
    /// Covers the memory of one part, which is why there can be only one reader at a time.
    _permit: FairPermit,
}

impl Blobs {
    /// Checks that `run` may use the attachments and that their objects are complete, and waits for a buffer.
    pub(crate) async fn splice(
        self: &Arc<Self>,
        tenant: &TenantName,
        run: WorkItemId,
        mut body: Bytes,
        attachments: &[Attachment],
    ) -> Result<SplicedBody, AttachError> {
        let ids = Vec::from_iter(BTreeSet::from_iter(attachments.iter().map(|attachment| attachment.blob)));
        let catalog = self.store.blobs();
        let (pack, rows) = tokio::try_join!(catalog.pack_of_run(run), catalog.find(&ids))
            .map_err(|error| self.database_failed(&error))?;
        let in_database = catalog.with_parts(&ids).await.map_err(|error| self.database_failed(&error))?;
        // A blob may be used only by the tenant and pack that stored it. Any other is treated as if it did not exist.
        let usable = rows.iter().filter_map(|row| row.usable_by(tenant, pack.as_ref()?));
        let usable: HashMap<_, _> = usable.map(|blob| (blob.id, blob)).collect();
        let mut pieces = Vec::new();
        let mut consumed = 0;
        for attachment in attachments {
            let (blob, range) =
                attachment.resolve(usable.get(&attachment.blob).copied()).map_err(AttachError::Invalid)?;
            // `position` is the offset in the original `body` at which the range is inserted.
            let preceding = attachment.position.saturating_sub(consumed).min(body.len() as u64);
            pieces.extend([Piece::Inline(body.split_to(preceding as usize)), Piece::Stored(blob, range)]);
            consumed += preceding;
        }
        pieces.push(Piece::Inline(body));
        // Finding a missing object only during the upload would leave a partly sent request, whose outcome is unknown.
        for blob in usable.values() {
            if !in_database.contains(&blob.id)
                && self.attempt(blob.id, self.objects.head(&object_path(blob.id))).await?.size != blob.size
            {
                return Err(self.fail(Unavailable::Missing, format!("{} has the wrong size", blob.id)).into());
            }
        }
        let longest = attachments.iter().map(|attachment| attachment.length).max();
        let permit = self.acquire_buffer(&self.buffers, tenant, longest).await?;
        Ok(SplicedBody { blobs: Arc::clone(self), pieces, in_database, _permit: permit })
    }
}

impl SplicedBody {
    /// Returns the exact size in bytes.
    pub(crate) fn size(&self) -> u64 {
        let size = |piece: &Piece| match piece {
            Piece::Inline(bytes) => bytes.len() as u64,
            Piece::Stored(_, range) => range.end - range.start,
        };
        self.pieces.iter().map(size).sum()
    }

    /// Reads the body from its start, one part at a time.
    pub(crate) fn stream(&self) -> BoxStream<'_, Result<Bytes, Unavailable>> {
        let part_bytes = self.blobs.part_bytes();
        let parts = self.pieces.clone().into_iter().flat_map(move |piece| split(piece, part_bytes));
        stream::iter(parts).then(|part| self.read(part)).boxed()
    }

    async fn read(&self, part: Piece) -> Result<Bytes, Unavailable> {
        match part {
            Piece::Inline(bytes) => Ok(bytes),
            Piece::Stored(blob, range) if self.in_database.contains(&blob.id) => {
                let bytes = self.blobs.read_parts(blob, range).await;
                let bytes = bytes.map_err(|error| self.blobs.database_failed(&error))?;
                bytes.ok_or_else(|| self.blobs.fail(Unavailable::Missing, blob.id))
            }
            Piece::Stored(blob, range) => self.blobs.read_object(blob, range).await,
        }
    }
}

/// Divides a range into parts that are not empty. Bytes that are in memory anyway stay whole.
fn split(piece: Piece, part_bytes: usize) -> Box<dyn Iterator<Item = Piece> + Send> {
    match piece {
        Piece::Inline(bytes) => Box::new((!bytes.is_empty()).then_some(Piece::Inline(bytes)).into_iter()),
        Piece::Stored(blob, Range { start, end }) => {
            let part = move |start: u64| Piece::Stored(blob, start..end.min(start + part_bytes as u64));
            Box::new((start..end).step_by(part_bytes).map(part))
        }
    }
}
