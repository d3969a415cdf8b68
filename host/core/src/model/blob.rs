//! Blobs: response bodies that are kept in the object store, and that flows pass on by reference.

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
