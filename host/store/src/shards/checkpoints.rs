//! Catalog of valid shard index checkpoints.
//!
//! The checkpoint data lives in an object store, which former owners of a shard may still be writing to. A checkpoint
//! is only valid once the current owner has recorded it here under its lease. The recorded digest covers all its data.

use forebay_core::model::time::Timestamp;

use super::{ShardId, ShardLease, ShardSet};
use crate::engine::dialect::Conflict;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};
use crate::transaction::{Results, Transaction};
use crate::{Store, StoreError};

/// Row limit for listings. Exceeds the number of checkpoints retained across all shards.
const LISTED_MAX: u32 = 4_096;

/// A recorded checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointRow {
    /// Shard whose index was checkpointed.
    pub shard: ShardId,
    /// Epoch of the owner that created the checkpoint.
    pub epoch: u64,
    /// Checkpoint number within the epoch.
    pub number: u64,
    /// The checkpoint includes the feed up to at least this sequence number.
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
    pub(crate) change: Change,
}

#[derive(Debug, Clone)]
pub(crate) enum Change {
    /// Adds a checkpoint and retains the newest `retained_max`.
    Record { checkpoint: CheckpointRow, retained_max: u32 },
    /// Drops all checkpoints.
    Clear,
}

impl Store {
    /// Returns the unique id of this store.
    pub async fn identity(&self) -> Result<[u8; 16], StoreError> {
        let mut reader = self.reader().await?;
        Ok(reader.connection().read_one("SELECT id FROM store_identity", values![]).await?)
    }

    /// Returns a shard's checkpoints, newest first.
    pub async fn shard_checkpoints(&self, shard: ShardId) -> Result<Vec<CheckpointRow>, StoreError> {
        let mut reader = self.reader().await?;
        let mut connection = reader.connection();
        Ok(connection.read_all(BY_SHARD, values![shard, LISTED_MAX]).await?)
    }

    /// Returns all checkpoints, by shard and then newest first.
    pub async fn checkpoints(&self) -> Result<Vec<CheckpointRow>, StoreError> {
        let mut reader = self.reader().await?;
        let mut connection = reader.connection();
        Ok(connection.read_all(ALL, values![LISTED_MAX]).await?)
    }
}

const BY_SHARD: &str = "SELECT shard, epoch, number, applied, bytes, digest, created_at FROM shard_checkpoint WHERE shard = ? \
     ORDER BY epoch DESC, number DESC {limit}";

const ALL: &str = "SELECT shard, epoch, number, applied, bytes, digest, created_at FROM shard_checkpoint \
     ORDER BY shard, epoch DESC, number DESC {limit}";

/// Ignores duplicates, so that a request can be retried after an unknown commit outcome.
static INSERT: Statement = Statement::insert(
    "shard_checkpoint (shard, epoch, number, applied, bytes, digest, created_at)",
    Conflict::Ignore("shard, epoch, number"),
);

const DELETE: &str = "DELETE FROM shard_checkpoint WHERE shard = ? AND epoch = ? AND number = ?";

/// Applies requests in order.
pub(crate) async fn apply(
    tx: &mut Transaction<'_>,
    shards: &mut ShardSet,
    requests: impl Iterator<Item = CheckpointRequest>,
) -> Result<Results<Option<Vec<CheckpointRow>>>, sqlx::Error> {
    let mut results = Vec::new();
    for CheckpointRequest { lease, change } in requests {
        let is_owner = shards.fence(&lease).is_some();
        results.push(Ok(if is_owner { Some(apply_one(tx, lease.shard, change).await?) } else { None }));
    }
    Ok(results)
}

async fn apply_one(
    tx: &mut Transaction<'_>,
    shard: ShardId,
    change: Change,
) -> Result<Vec<CheckpointRow>, sqlx::Error> {
    let retained_max = match change {
        Change::Record { checkpoint, retained_max } => {
            INSERT.write(&mut tx.connection, vec![checkpoint], bind).await?;
            retained_max as usize
        }
        Change::Clear => 0,
    };
    let mut rows: Vec<CheckpointRow> = tx.connection.read_all(BY_SHARD, values![shard, LISTED_MAX]).await?;
    for row in rows.split_off(rows.len().min(retained_max)) {
        tx.connection.execute(DELETE, values![row.shard, row.epoch, row.number]).await?;
    }
    Ok(rows)
}

fn bind(values: &mut Values, row: CheckpointRow) {
    values.push(row.shard).push(row.epoch).push(row.number);
    values.push(row.applied).push(row.bytes).push(row.digest).push(row.created_at);
}

impl FromColumns for CheckpointRow {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        Ok(Self {
            shard: columns.next()?,
            epoch: columns.next()?,
            number: columns.next()?,
            applied: columns.next()?,
            bytes: columns.next()?,
            digest: columns.next()?,
            created_at: columns.next()?,
        })
    }
}
