//! Delay Shard ownership, and the mapping from messages to shards.
//!
//! A lease is lost when the shard is acquired again or released. Expiry alone does not lose it, so a slow owner can
//! still record outcomes. Publish Admission additionally requires an unexpired lease (see `messages`).

pub(super) mod checkpoints;
pub(super) mod database_time;
pub(super) mod destinations;
pub(super) mod gates;
pub(super) mod nodes;
pub(super) mod withdrawals;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forebay_core::model::hash::fnv1a;
use forebay_core::model::ids::NodeId;
use forebay_core::model::names::{DestinationName, Namespace};
use forebay_core::model::time::Timestamp;

use crate::engine::dialect::Lock;
use crate::engine::row::{Column, Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::{Value, Values, values};
use crate::transaction::Transaction;
use crate::{Store, StoreError};

/// Zero-based Delay Shard number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u16);

impl Column for ShardId {
    type Stored<'r> = i64;

    fn from_stored(stored: i64) -> Result<Self, sqlx::Error> {
        u16::from_stored(stored).map(Self)
    }
}

impl From<ShardId> for Value {
    fn from(shard: ShardId) -> Self {
        shard.0.into()
    }
}

/// Stored state of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardRow {
    /// The shard.
    pub shard: ShardId,
    /// The last owner, unless the shard was released.
    pub owner: Option<NodeId>,
    /// Ownership epoch, incremented on every acquisition.
    pub epoch: u64,
    /// Lease expiry, unless renewed.
    pub lease_until: Timestamp,
    /// Last sequence number in the shard's feed.
    pub last_seq: u64,
}

impl FromColumns for ShardRow {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        Ok(Self {
            shard: columns.next()?,
            owner: columns.next()?,
            epoch: columns.next()?,
            lease_until: columns.next()?,
            last_seq: columns.next()?,
        })
    }
}

/// Fencing token for shard ownership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardLease {
    /// The shard.
    pub shard: ShardId,
    /// Ownership epoch, incremented on every acquisition.
    pub epoch: u64,
    /// Lease expiry on the owner's clock, unless renewed.
    pub until: Timestamp,
}

impl Store {
    /// Returns the number of shards, which is fixed when the store is created.
    pub fn shard_count(&self) -> u16 {
        self.shards
    }

    /// Returns the shard for messages from `namespace` to `destination`.
    pub fn shard_of(&self, namespace: &Namespace, destination: &DestinationName) -> ShardId {
        ShardId(shard_of(namespace, destination, self.shards))
    }

    /// Returns all shards, ordered by id.
    pub async fn shards(&self) -> Result<Vec<ShardRow>, StoreError> {
        let mut reader = self.reader().await?;
        let sql = "SELECT id, owner, epoch, lease_until, last_seq FROM shard ORDER BY id";
        Ok(reader.connection().read_all(sql, values![]).await?)
    }
}

/// Computes the 64-bit FNV-1a hash of the namespace, a zero byte and the destination name, modulo the shard count.
/// Stored messages depend on this mapping, so it must never change.
pub(super) fn shard_of(namespace: &Namespace, destination: &DestinationName, shards: u16) -> u16 {
    let name = namespace.as_str().bytes().chain([0]).chain(destination.as_str().bytes());
    u16::try_from(fnv1a(name) % u64::from(shards)).expect("a remainder is smaller than its divisor")
}

/// A shard lease operation.
#[derive(Debug, Clone)]
pub(super) enum ShardRequest {
    Acquire { shard: ShardId, node: NodeId, lease_duration: Duration, now: Timestamp },
    Renew { lease: ShardLease, lease_duration: Duration, now: Timestamp },
    Release { lease: ShardLease },
}

/// Current owner and lease of a shard.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ownership {
    owner: Option<NodeId>,
    epoch: u64,
    until: Timestamp,
}

impl ShardRequest {
    /// Returns the target shard.
    pub(super) fn shard(&self) -> ShardId {
        match self {
            ShardRequest::Acquire { shard, .. } => *shard,
            ShardRequest::Renew { lease, .. } | ShardRequest::Release { lease } => lease.shard,
        }
    }
}

impl Ownership {
    /// Returns `true` if `lease` is the current one, even if it has expired.
    pub(super) fn is_held_by(&self, lease: &ShardLease) -> bool {
        self.owner.is_some() && self.epoch == lease.epoch
    }

    /// Returns `true` if `lease` is current and unexpired at `shared_now`.
    ///
    /// `shared_now` is `None` if the store is not shared. No other node can take over then, so a jump of the local
    /// clock must not expire the lease.
    pub(super) fn can_admit(&self, lease: &ShardLease, shared_now: Option<Timestamp>) -> bool {
        self.is_held_by(lease) && shared_now.is_none_or(|now| self.until > now)
    }

    /// Applies a request and returns the granted lease, if any.
    ///
    /// The stored expiry uses the transaction's time. The returned expiry uses the caller's clock, read before the
    /// request.
    fn apply(&mut self, request: ShardRequest, tx: &Transaction<'_>) -> Option<ShardLease> {
        let shard = request.shard();
        let until = match request {
            ShardRequest::Acquire { node, lease_duration, now, .. } => {
                if self.owner.is_some_and(|owner| owner != node && self.until > tx.time(now)) {
                    return None;
                }
                let until = tx.time(now) + lease_duration;
                *self = Ownership { owner: Some(node), epoch: self.epoch + 1, until };
                now + lease_duration
            }
            ShardRequest::Renew { lease, lease_duration, now } => {
                if !self.is_held_by(&lease) {
                    return None;
                }
                self.until = tx.time(now) + lease_duration;
                now + lease_duration
            }
            ShardRequest::Release { lease } => {
                if self.is_held_by(&lease) {
                    self.owner = None;
                }
                return None;
            }
        };
        Some(ShardLease { shard, epoch: self.epoch, until })
    }
}

static LOAD: Statement = Statement::lock(
    "(id)",
    "SELECT shard.id, shard.owner, shard.epoch, shard.lease_until, shard.last_seq \
     FROM requested {join} shard ON shard.id = requested.id",
    Lock::Update,
);

static SAVE: Statement = Statement::update(
    "shard",
    "owner = changed.owner, epoch = changed.epoch, lease_until = changed.lease_until, last_seq = changed.last_seq",
    "changed (id, owner, epoch, lease_until, last_seq)",
    "shard.id = changed.id",
);

/// A locked shard row.
struct StoredShard {
    ownership: Ownership,
    last_seq: i64,
    dirty: bool,
}

/// The shards locked by a transaction. To avoid deadlocks, they are locked together, in id order and before any
/// message.
pub(super) struct LockedShards(BTreeMap<ShardId, StoredShard>);

impl LockedShards {
    /// Loads the given shards and locks them until the transaction ends.
    pub(super) async fn load(tx: &mut Transaction<'_>, ids: BTreeSet<ShardId>) -> Result<Self, sqlx::Error> {
        let rows = LOAD
            .fetch(&mut tx.connection, ids.into_iter().collect(), Values::bind_one, |columns| {
                let (id, owner, epoch, until) = columns.next()?;
                let ownership = Ownership { owner, epoch, until };
                Ok((id, StoredShard { ownership, last_seq: columns.next()?, dirty: false }))
            })
            .await?;
        Ok(Self(rows.into_iter().collect()))
    }

    /// Returns a shard's ownership, or `None` if the shard does not exist.
    pub(super) fn ownership(&self, shard: ShardId) -> Option<&Ownership> {
        self.0.get(&shard).map(|row| &row.ownership)
    }

    /// Allocates the next sequence number of a shard. Panics if the shard was not loaded.
    pub(super) fn next_seq(&mut self, shard: ShardId) -> i64 {
        let row = self.0.get_mut(&shard).expect("shard must be loaded before its messages are written");
        row.dirty = true;
        row.last_seq += 1;
        row.last_seq
    }

    /// Applies a lease operation in memory.
    pub(super) fn apply(
        &mut self,
        tx: &Transaction<'_>,
        request: ShardRequest,
    ) -> Result<Option<ShardLease>, StoreError> {
        let shard = request.shard();
        let Some(row) = self.0.get_mut(&shard) else {
            return Err(StoreError::Rejected(format!("shard {} not found", shard.0)));
        };
        row.dirty = true;
        Ok(row.ownership.apply(request, tx))
    }

    /// Writes the changed rows.
    pub(super) async fn save(self, tx: &mut Transaction<'_>) -> Result<(), sqlx::Error> {
        let changed = self.0.into_iter().filter(|(_, row)| row.dirty).collect();
        SAVE.write(&mut tx.connection, changed, |values, (shard, row)| {
            let Ownership { owner, epoch, until } = row.ownership;
            values.push(shard).push(owner).push(epoch).push(until).push(row.last_seq);
        })
        .await?;
        Ok(())
    }
}
