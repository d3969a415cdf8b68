//! The contents of the blobs that are kept in the database instead of the object store.
//!
//! They share `component_chunk` with the components of packs and large requests, since all are immutable values that are too large for a
//! row. A part's `digest` is its blob's ID, padded with zeros, and its `position` is its offset in the blob.
//!
//! A blob stays here until it is discarded. Moving it to the object store later would need a lock between hosts, and
//! would save little: outages are rare, and the quota counts the blob either way.
//!
//! Invariants:
//! - Parts are added from the start and deleted from the end, so a blob that has any has the one at position 0.
//! - No part is added to a discarded blob, and its row is deleted after its parts.

use std::collections::HashSet;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use forebay_core::model::blob::BlobState;
use forebay_core::model::ids::BlobId;
use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, SqlError, columns, query};

use super::lock;
use crate::StoreError;
use crate::handles::Blobs;

/// Size of every part but the last. It is part of the stored format.
const PART_BYTES: u64 = 128 << 10;
/// The most that one statement reads or deletes.
const PAGE_BYTES: u64 = 16 * PART_BYTES;

const INSERT: &str = "
    INSERT INTO component_chunk (digest, position, stored_at, bytes) VALUES {batch}
    ON CONFLICT (digest, position) DO NOTHING";

const FIRST: &str = "SELECT digest FROM {batch} {join} component_chunk ON digest = :digest AND position = 0";

const LAST: &str = "SELECT position FROM component_chunk WHERE digest = :digest ORDER BY position DESC LIMIT 1";

const PAGE: &str = "
    SELECT bytes FROM component_chunk WHERE digest = :digest AND position >= :first AND position < :end
    ORDER BY position";

const DELETE: &str = "DELETE FROM component_chunk WHERE digest = :digest AND position >= :first";

const SQLITE_USAGE: &str = "
    SELECT tenant, sum(bytes) AS bytes FROM stored_blob
    WHERE id IN (SELECT substr(digest, 1, 16) FROM component_chunk WHERE position = 0) GROUP BY tenant";

impl Blobs<'_> {
    /// Stores the part that starts at `position`, after all earlier ones. Each but the last must have 128 KiB.
    ///
    /// Returns `false` if the blob has been discarded. Idempotent.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn add_part(self, id: BlobId, position: u64, bytes: Bytes) -> Result<bool, StoreError> {
        // An unused component is deleted some time after `stored_at`, which a part never reaches.
        let part = query!(INSERT, digest = key(id), position, stored_at = Timestamp::MAX, bytes);
        self.store
            .write("add_blob_part", move |tx| {
                Box::pin(async move {
                    let is_wanted = lock(tx, vec![id]).await?.iter().any(|row| row.state != BlobState::Discarded);
                    if is_wanted {
                        tx.connection.buffer(part);
                    }
                    Ok(is_wanted)
                })
            })
            .await
    }

    /// Reads a range of a blob's parts. Returns `None` unless the database has all of it.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn read_parts(self, id: BlobId, range: Range<u64>) -> Result<Option<Bytes>, StoreError> {
        let skipped = range.start % PART_BYTES;
        let start = range.start - skipped;
        let mut contents = BytesMut::new();
        for first in (start..range.end).step_by(PAGE_BYTES as usize) {
            let end = range.end.min(first + PAGE_BYTES);
            let parts: Vec<Bytes> = self.store.query_all(query!(PAGE, digest = key(id), first, end)).await?;
            parts.iter().for_each(|part| contents.extend_from_slice(part));
            if start + (contents.len() as u64) < end {
                return Ok(None);
            }
        }
        Ok(Some(contents.freeze().slice(skipped as usize..(range.end - start) as usize)))
    }

    /// Returns those of the blobs that have parts.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn with_parts(self, ids: &[BlobId]) -> Result<HashSet<BlobId>, StoreError> {
        Ok(with_parts(&mut self.store.read_connection().await?.connection(), ids).await?)
    }

    /// Deletes the parts of discarded blobs.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). Some parts may have been deleted.
    pub async fn delete_parts(self, ids: &[BlobId]) -> Result<(), StoreError> {
        let with_parts = self.with_parts(ids).await?;
        for digest in ids.iter().filter(|id| with_parts.contains(id)).map(|&id| key(id)) {
            while let Some(last) = self.store.query_optional::<u64, _>(query!(LAST, digest)).await? {
                let first = (last + PART_BYTES).saturating_sub(PAGE_BYTES);
                self.store.write_queries("delete_blob_parts", vec![query!(DELETE, digest, first)]).await?;
            }
        }
        Ok(())
    }

    /// Returns each tenant's total size of the blobs that have parts. The store must be on SQLite.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn usage_of_parts(self) -> Result<Vec<(TenantName, u64)>, StoreError> {
        Ok(self.store.query(query!(SQLITE_USAGE)).await?.all(columns!(tenant, bytes))?)
    }
}

pub(super) async fn with_parts(connection: &mut Connection<'_>, ids: &[BlobId]) -> Result<HashSet<BlobId>, SqlError> {
    let found: Vec<[u8; 32]> = connection.query_all(ids.iter().map(|&id| query!(FIRST, digest = key(id)))).await?;
    Ok(found.iter().filter_map(|digest| digest.first_chunk().copied().map(BlobId::from_bytes)).collect())
}

fn key(id: BlobId) -> [u8; 32] {
    let mut key = [0; 32];
    key[..16].copy_from_slice(id.as_bytes());
    key
}
