//! The leases on Delay Shards.
//!
//! Every acquisition increments the shard's *epoch*, which is the fencing token. A transaction that relies on a lease
//! *fences* it: the commit includes a compare-and-swap that fails if the epoch has changed. [`ShardSet`] collects those
//! checks for the writer, and also allocates the sequence numbers of each shard's feed of messages.
//!
//! A lease is lost when the shard is acquired again or released. Expiry alone does not lose it, so a slow owner can
//! still renew it. Starting an attempt (Publish Admission) requires an unexpired lease, whereas recording its outcome
//! needs none. An attempt stays with the host that has started it, even if the shard moves meanwhile.

pub(crate) mod checkpoints;
pub(crate) mod destinations;
pub(crate) mod gates;
pub(crate) mod hosts;
pub(crate) mod layout;
pub(crate) mod service_windows;
pub(crate) mod withdrawals;
pub(crate) mod write_guards;

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_core::lanes::ShardEpoch;
use forebay_core::model::destination::Spread;
use forebay_core::model::ids::HostId;
use forebay_core::model::message::NewMessage;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_sql::{ReadBatch, ReadResults, SqlError, from_row, query};

use crate::commit::transaction::Transaction;
use crate::delivery::sharding::{ShardId, shard_not_found, shard_of};
use crate::handles::Shards;
use crate::{Store, StoreError};

/// Stored state of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardRow {
    /// The shard.
    pub shard: ShardId,
    /// The last owner, unless the shard was released.
    pub owner: Option<HostId>,
    /// Ownership epoch, incremented on every acquisition.
    pub epoch: u64,
    /// Lease expiry, unless renewed.
    pub lease_until: Timestamp,
    /// Last sequence number in the shard's feed.
    pub last_seq: u64,
}

from_row!(ShardRow { shard, owner, epoch, lease_until, last_seq });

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

impl ShardLease {
    /// Returns the epoch to which the attempts belong that are admitted under this lease.
    pub fn shard_epoch(self) -> ShardEpoch {
        ShardEpoch { shard: self.shard, epoch: self.epoch }
    }
}

impl Store {
    /// Returns the number of shards, which is fixed while any host is running.
    pub fn shard_count(&self) -> u16 {
        self.shards
    }

    /// Returns the shard for messages from `tenant` to `destination`. If the destination spreads them over several
    /// consecutive shards, this is the first of those.
    pub fn shard_of(&self, tenant: &TenantName, destination: &DestinationName) -> ShardId {
        shard_of(tenant, destination, self.shards)
    }

    /// Returns the shard in which this host would store `message`.
    pub fn shard_of_new(&self, tenant: &TenantName, message: &NewMessage) -> ShardId {
        self.writer.partitions.borrow().shard_of(tenant, message, self.shards)
    }
}

impl Shards<'_> {
    /// Sets how this host spreads each destination's new messages over shards. The default is [`Spread::NONE`].
    pub fn set_spreads(self, spreads: impl Iterator<Item = (DestinationName, Spread)>) {
        self.store.writer.partitions.send_modify(|partitions| partitions.set_spreads(spreads));
    }

    /// Says whether this host is sending the messages of `shard`. The requests of its runs are preferably stored in
    /// such a shard, so that their responses arrive on the host that has the run in memory.
    pub fn set_local(self, shard: ShardId, is_local: bool) {
        // With an unshared store, there is no other host to prefer. The only one has every shard, even one that is
        // recovering at the moment.
        if self.store.is_shared() {
            self.store.writer.partitions.send_modify(|partitions| partitions.set_local(shard, is_local));
        }
    }

    /// Returns all shards, ordered by id.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn list(self) -> Result<Vec<ShardRow>, StoreError> {
        self.store.query_all(query!(LOAD)).await
    }
}

/// A shard lease operation.
#[derive(Debug, Clone)]
pub(crate) enum ShardRequest {
    Acquire { shard: ShardId, host: HostId, lease_duration: Duration, now: Timestamp },
    Renew { lease: ShardLease, lease_duration: Duration, now: Timestamp },
    Release { lease: ShardLease },
}

impl ShardRequest {
    /// Returns the target shard.
    pub(crate) fn shard(&self) -> ShardId {
        match self {
            ShardRequest::Acquire { shard, .. } => *shard,
            ShardRequest::Renew { lease, .. } | ShardRequest::Release { lease } => lease.shard,
        }
    }
}

impl ShardRow {
    /// Returns `true` if `lease` is the current one, even if it has expired.
    fn is_held_by(&self, lease: &ShardLease) -> bool {
        self.owner.is_some() && self.epoch == lease.epoch
    }

    /// Returns `true` if `lease` is current and unexpired at `shared_now`.
    ///
    /// `shared_now` is `None` if the store is not shared. No other host can take over then, so a jump of the local
    /// clock must not expire the lease.
    pub(crate) fn can_admit(&self, lease: &ShardLease, shared_now: Option<Timestamp>) -> bool {
        self.is_held_by(lease) && shared_now.is_none_or(|now| self.lease_until > now)
    }

    /// Applies a request and returns the granted lease, if any.
    ///
    /// The stored expiry uses the transaction's time, which is the database's if hosts share it, so that a host with a
    /// wrong clock cannot steal a lease. The returned expiry uses the caller's clock, read before the request, so the
    /// owner never overestimates how long its lease lasts.
    fn apply(&mut self, request: ShardRequest, tx: &Transaction<'_>) -> Option<ShardLease> {
        let until = match request {
            ShardRequest::Acquire { host, lease_duration, now, .. } => {
                if self.owner.is_some_and(|owner| owner != host && self.lease_until > tx.time(now).lease) {
                    return None;
                }
                let lease_until = tx.time(now).lease + lease_duration;
                *self = Self { owner: Some(host), epoch: self.epoch + 1, lease_until, ..*self };
                now + lease_duration
            }
            ShardRequest::Renew { lease, lease_duration, now } => {
                if !self.is_held_by(&lease) {
                    return None;
                }
                self.lease_until = tx.time(now).lease + lease_duration;
                now + lease_duration
            }
            ShardRequest::Release { lease } => {
                if self.is_held_by(&lease) {
                    self.owner = None;
                }
                return None;
            }
        };
        Some(ShardLease { shard: self.shard, epoch: self.epoch, until })
    }
}

const LOAD: &str = "SELECT id AS shard, owner, epoch, lease_until, last_seq FROM shard ORDER BY id";

const SET_OWNER: &str = "
    UPDATE shard SET owner = :owner, epoch = :epoch, lease_until = :until
    WHERE id = :shard AND epoch = :old_epoch AND lease_until = :old_until";

const EXTEND: &str = "
    UPDATE shard SET lease_until = :until FROM {batch}
    WHERE id = :shard AND epoch = :old_epoch AND lease_until = :old_until";

const ADVANCE: &str = "UPDATE shard SET last_seq = :last_seq WHERE id = :shard AND last_seq = :old_seq";

/// Changes nothing, but orders the commit before any later acquisition.
const FENCE: &str = "
    UPDATE shard {index:PRIMARY} SET epoch = epoch FROM {batch} WHERE id = :shard AND epoch = :epoch AND owner IS NOT NULL";

/// Like [`FENCE`], for a lease that must not have expired either. See [`ShardRow::can_admit`].
const FENCE_ADMISSION: &str = "
    UPDATE shard {index:PRIMARY} SET epoch = epoch
    FROM {batch} WHERE id = :shard AND epoch = :epoch AND owner IS NOT NULL AND lease_until > :now";

/// A shard's row and its pending changes.
struct StoredShard {
    loaded: ShardRow,
    current: ShardRow,
    /// Whether a decision relied on the lease.
    needs_fence: bool,
}

/// A transaction's view of the shards.
///
/// The rows are read without locks. Whatever the transaction relied on is verified by a compare-and-swap that is sent
/// together with the commit, so a host that stalls never holds a shard's row.
#[derive(Default)]
pub(crate) struct ShardSet {
    rows: BTreeMap<ShardId, StoredShard>,
    /// Set by [`ShardSet::presume_leases`]. Has each shard and epoch under which an attempt was started without reading
    /// the shard, and the latest time at which that lease must still have been unexpired.
    presumed: Option<BTreeMap<(ShardId, u64), Timestamp>>,
}

impl ShardSet {
    /// Lets every lease admit without reading its shard, and leaves the whole check to the compare-and-swap. This saves
    /// the commits of runs a read, and leases are rarely lost.
    ///
    /// A lost or expired lease then fails the transaction with a conflict, so its next attempt must load the shards.
    pub(crate) fn presume_leases(&mut self) {
        self.presumed.get_or_insert_default();
    }

    /// Loads the shards, unless they are loaded, and then runs the queries that `push` adds. Takes one round trip.
    pub(crate) async fn load_with<H>(
        &mut self,
        tx: &mut Transaction<'_>,
        push: impl FnOnce(&mut ReadBatch) -> H,
    ) -> Result<(ReadResults, H), SqlError> {
        let mut reads = ReadBatch::default();
        let rows = self.rows.is_empty().then(|| reads.add(query!(LOAD)));
        let handle = push(&mut reads);
        let results = reads.fetch(&mut tx.connection).await?;
        if let Some(rows) = rows {
            for loaded in results.read::<ShardRow, _>(rows)? {
                self.rows.insert(loaded.shard, StoredShard { loaded, current: loaded, needs_fence: false });
            }
        }
        Ok((results, handle))
    }

    /// Returns `true` if the transaction has read the shards.
    pub(crate) fn is_loaded(&self) -> bool {
        !self.rows.is_empty()
    }

    /// Returns the shard if `lease` is current. The transaction then commits only if it still is.
    pub(crate) fn fence(&mut self, lease: &ShardLease) -> Option<&ShardRow> {
        let row = self.rows.get_mut(&lease.shard).filter(|row| row.current.is_held_by(lease))?;
        row.needs_fence = true;
        Some(&row.current)
    }

    /// Returns `true` if `lease` [can admit](ShardRow::can_admit). The transaction then commits only if it is still current.
    pub(crate) fn fence_admission(&mut self, lease: &ShardLease, shared_now: Option<Timestamp>) -> bool {
        if !self.is_loaded()
            && let Some(presumed) = &mut self.presumed
            && let Some(now) = shared_now
        {
            let latest = presumed.entry((lease.shard, lease.epoch)).or_insert(now);
            *latest = now.max(*latest);
            return true;
        }
        self.fence(lease).is_some_and(|shard| shard.can_admit(lease, shared_now))
    }

    /// Returns the last sequence number of a shard, or `None` if the shard does not exist.
    pub(crate) fn last_seq(&self, shard: ShardId) -> Option<u64> {
        self.rows.get(&shard).map(|row| row.current.last_seq)
    }

    /// Allocates the next sequence number of a shard. Panics if the shard was not loaded.
    pub(crate) fn next_seq(&mut self, shard: ShardId) -> u64 {
        let row = self.rows.get_mut(&shard).expect("shard must be loaded before its messages are written");
        row.current.last_seq += 1;
        row.current.last_seq
    }

    /// Applies a lease operation in memory.
    pub(crate) fn apply(
        &mut self,
        tx: &Transaction<'_>,
        request: ShardRequest,
    ) -> Result<Option<ShardLease>, StoreError> {
        let shard = request.shard();
        let row = self.rows.get_mut(&shard).ok_or_else(|| shard_not_found(shard))?;
        Ok(row.current.apply(request, tx))
    }

    /// Buffers the changes and fences, in id order to avoid deadlocks.
    pub(crate) fn save(self, tx: &mut Transaction<'_>) {
        let mut writes = Vec::new();
        for ((shard, epoch), now) in self.presumed.unwrap_or_default() {
            writes.push((shard, query!(FENCE_ADMISSION, shard, epoch, now)));
        }
        for StoredShard { loaded, current, needs_fence } in self.rows.into_values() {
            let ShardRow { shard, owner, epoch, lease_until: until, last_seq } = current;
            let ShardRow { epoch: old_epoch, lease_until: old_until, .. } = loaded;
            if (owner, epoch) != (loaded.owner, old_epoch) {
                writes.push((shard, query!(SET_OWNER, shard, owner, epoch, until, old_epoch, old_until)));
            } else if until != old_until {
                // `upkeep` says that a renewal creates no work, so that it does not keep idle hosts polling.
                writes.push((shard, query!(EXTEND, shard, until, old_epoch, old_until).upkeep()));
            } else if needs_fence && tx.connection.engine().is_server() {
                // The writes above compare the epoch too, and on SQLite no other transaction can have changed it.
                writes.push((shard, query!(FENCE, shard, epoch)));
            }
            if last_seq != loaded.last_seq {
                writes.push((shard, query!(ADVANCE, shard, last_seq, old_seq = loaded.last_seq)));
            }
        }
        writes.sort_by_key(|(shard, _)| *shard);
        tx.connection.buffer_exact(writes.into_iter().map(|(_, write)| write));
    }
}
