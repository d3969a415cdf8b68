//! The catalog of valid checkpoints.
//!
//! The checkpoint data lives in an object store, which former owners of a shard may still be writing to. A checkpoint
//! is only valid once the current owner has recorded it here under its lease. The recorded digest covers all its data.

use forebay_api as api;
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, from_row, query};

use super::{ShardId, ShardLease, ShardSet};
use crate::commit::transaction::{Results, Transaction};
use crate::handles::Shards;
use crate::{Store, StoreError};

/// Row limit for listings. Exceeds the number of checkpoints retained across all shards.
const LISTED_MAX: u32 = 4_096;

/// A recorded checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointRow {
    /// Shard whose index was checkpointed.
    pub shard: ShardId,
    /// Epoch of the owner that created the checkpoint. It increases each time that the shard is acquired.
    pub epoch: u64,
    /// Checkpoint number within the epoch.
    pub number: u64,
    /// The checkpoint includes the shard's feed, its numbered sequence of message changes, up to at least this number.
    /// The next owner catches up from there.
    pub applied: u64,
    /// The size in bytes.
    pub bytes: u64,
    /// SHA-256 of the manifest, which lists each file's digest.
    pub digest: [u8; 32],
    /// Time at which the checkpoint was recorded.
    pub created_at: Timestamp,
}

/// A change to a shard's checkpoints, fenced by its lease.
#[derive(Debug, Clone)]
pub(crate) struct CheckpointRequest {
    pub(crate) lease: ShardLease,
    /// A checkpoint to add.
    pub(crate) checkpoint: Option<CheckpointRow>,
    /// Number of the newest checkpoints that remain.
    pub(crate) retained_max: u32,
}

impl Store {
    /// Returns the unique id of this store. Checkpoints are kept under it, so that stores which share an object store
    /// cannot overwrite each other's. A restored backup gets a new id for that reason.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn identity(&self) -> Result<[u8; 16], StoreError> {
        self.query_one(query!("SELECT id FROM store_identity")).await
    }
}

impl Shards<'_> {
    /// Returns a shard's checkpoints, newest first.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn shard_checkpoints(self, shard: ShardId) -> Result<Vec<CheckpointRow>, StoreError> {
        self.store.query_all(query!(BY_SHARD, shard, limit = LISTED_MAX)).await
    }

    /// Returns all checkpoints, by shard and then newest first.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn checkpoints(self) -> Result<Vec<CheckpointRow>, StoreError> {
        self.store.query_all(query!(ALL, limit = LISTED_MAX)).await
    }
}

const BY_SHARD: &str = "
    SELECT shard, epoch, number, applied, bytes, digest, created_at FROM shard_checkpoint WHERE shard = :shard
    ORDER BY epoch DESC, number DESC LIMIT :limit";

const ALL: &str = "
    SELECT shard, epoch, number, applied, bytes, digest, created_at FROM shard_checkpoint
    ORDER BY shard, epoch DESC, number DESC LIMIT :limit";

/// Ignores duplicates, so that a request can be retried after an unknown commit outcome.
const INSERT: &str = "
    INSERT INTO shard_checkpoint (shard, epoch, number, applied, bytes, digest, created_at) VALUES {batch}
    ON CONFLICT (shard, epoch, number) DO NOTHING";

const DELETE: &str = "DELETE FROM shard_checkpoint WHERE shard = :shard AND epoch = :epoch AND number = :number";

from_row!(CheckpointRow { shard, epoch, number, applied, bytes, digest, created_at });

/// Applies requests in order. Returns for each the checkpoints that remain, or `None` if its lease has been lost.
pub(crate) async fn apply(
    tx: &mut Transaction<'_>,
    shards: &mut ShardSet,
    requests: impl Iterator<Item = CheckpointRequest>,
) -> Result<Results<Option<Vec<CheckpointRow>>>, SqlError> {
    let mut results = Vec::new();
    for CheckpointRequest { lease, checkpoint, retained_max } in requests {
        // `fence` also makes the commit fail if another host acquires the shard before it.
        if shards.fence(&lease).is_none() {
            results.push(Ok(None));
            continue;
        }
        if let Some(CheckpointRow { shard, epoch, number, applied, bytes, digest, created_at }) = checkpoint {
            tx.connection.buffer(query!(INSERT, shard, epoch, number, applied, bytes, digest, created_at));
        }
        let shard = lease.shard;
        let mut rows: Vec<CheckpointRow> = tx.connection.query_all(query!(BY_SHARD, shard, limit = LISTED_MAX)).await?;
        for row in rows.split_off(rows.len().min(retained_max as usize)) {
            tx.connection.buffer(query!(DELETE, shard, epoch = row.epoch, number = row.number));
        }
        results.push(Ok(Some(rows)));
    }
    Ok(results)
}

impl From<CheckpointRow> for api::Checkpoint {
    fn from(row: CheckpointRow) -> Self {
        Self { epoch: row.epoch, applied: row.applied, bytes: row.bytes, created_at: row.created_at }
    }
}
