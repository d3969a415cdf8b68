//! Blobs: response bodies that are kept in the object store, and that flows pass on by reference.
//!
//! A run records its responses in its journal in the database, and a body that is too large for that becomes a blob.
//! The flow can then name a range of it as an [`Attachment`] of a later request, and the host inserts those bytes while
//! it sends.

use std::collections::BTreeSet;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::ids::BlobId;

/// An immutable response body in the object store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Blob {
    /// Identifies the blob within its tenant.
    pub id: BlobId,
    /// Size in bytes.
    pub size: u64,
}

/// The stages of a blob's life.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlobState {
    /// The object may be missing or incomplete.
    Writing,
    /// The object is complete and durable.
    Stored,
    /// Nothing uses the blob, and its object is to be deleted.
    Discarded,
}

/// A range of a blob that the host inserts into the body of a request while it sends it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Attachment {
    /// Number of bytes of the request's own body that precede the range.
    pub position: u64,
    /// The blob.
    pub blob: BlobId,
    /// Start of the range within the blob, in bytes.
    pub offset: u64,
    /// Length of the range, in bytes.
    pub length: u64,
}

/// The reason why an [`Attachment`] cannot be sent. The text is shown to the pack's author.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AttachmentError {
    /// The run cannot use a blob with this ID.
    #[error("{}", unknown_blob(*id))]
    UnknownBlob {
        /// The blob.
        id: BlobId,
    },
    /// The range extends beyond the end of the blob.
    #[error("cannot attach {length} bytes from offset {offset} of {id}, which has {size}")]
    OutOfRange {
        /// The blob.
        id: BlobId,
        /// The size of the blob, in bytes.
        size: u64,
        /// The start of the range, in bytes.
        offset: u64,
        /// The length of the range, in bytes.
        length: u64,
    },
}

impl Attachment {
    /// Returns the blob and the range to send, given what the run finds under the blob's ID.
    ///
    /// # Errors
    ///
    /// Fails if no blob was found or the range extends beyond its end.
    pub fn resolve(&self, found: Option<Blob>) -> Result<(Blob, Range<u64>), AttachmentError> {
        let Self { blob: id, offset, length, .. } = *self;
        let blob = found.ok_or(AttachmentError::UnknownBlob { id })?;
        match offset.checked_add(length) {
            Some(end) if end <= blob.size => Ok((blob, offset..end)),
            _ => Err(AttachmentError::OutOfRange { id, size: blob.size, offset, length }),
        }
    }
}

/// Returns the message for a blob that a run cannot use. It does not reveal whether another tenant has that blob.
pub fn unknown_blob(id: BlobId) -> String {
    format!(
        "{id} does not exist in this tenant and pack. A blob is deleted with the run that received it, and with that \
         run's parents and children"
    )
}

/// Returns the IDs of blobs that appear as text in `body`, as they do in the JSON form of a blob.
///
/// A blob is normally deleted with the run that received it. An event or timer whose body names one keeps it alive,
/// because the run that it starts may attach the blob.
pub fn mentioned_blobs(body: &[u8]) -> BTreeSet<BlobId> {
    const PREFIX: &str = "blob_";
    const ID_BYTES: usize = PREFIX.len() + 32;
    let text = String::from_utf8_lossy(body);
    text.match_indices(PREFIX).filter_map(|(start, _)| text.get(start..start + ID_BYTES)?.parse().ok()).collect()
}
