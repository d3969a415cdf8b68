//! Stores and locks ordering lanes, and appends WorkItems to them. `promotion` advances them, and the lane logic itself
//! is in [`forebay_core::model::lane`].
//!
//! An *ordering lane* is a queue of runs that execute one after another, because they have the same source or route. An
//! item can be in one of each kind, and is ready when it is the *head*, the first item, of all its lanes.
//!
//! A lane's row allocates positions and points to the head. Enqueue and completion both lock it. Otherwise an enqueue
//! could block behind a head that is concurrently finishing without seeing a successor.
//!
//! Invariants:
//! - Any change to a lane or its membership locks the lane's row, and then updates it by compare-and-swap.
//! - A transaction either skips busy lanes (see `contention`) or waits for them in one order: route lanes first, then
//!   source lanes, each by id, and then the lanes that it creates. One that locks several sets can deadlock, and is retried.
//! - Only existing rows are locked. On InnoDB, locking a missing one would block the inserts of its neighbours.
//! - An item that has left its lanes (its lane ids are NULL) neither blocks nor is blocked.

use std::collections::{BTreeSet, HashMap};

use forebay_core::model::connection::StorageScope;
pub(crate) use forebay_core::model::lane::LaneIds;
use forebay_core::model::lane::{Blockers, Lane, LaneKind};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_sql::{
    Class, FromRow, Lock, Query, ReadBatch, ReadHandle, ReadResults, Row, SqlError, columns, from_row, query,
    row_struct,
};

use super::contention::OnBusy;
use crate::commit::transaction::Transaction;

row_struct! {
    /// Natural key of a lane.
    #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub(crate) struct LaneKey {
        pub(crate) kind: LaneKind,
        pub(crate) tenant: TenantName,
        pub(crate) pack: PackName,
        /// The source key or route name. A lane that coalesces one source's events on one route has both.
        pub(crate) key: String,
        pub(crate) lane_scope: StorageScope,
    }
}

/// A locked lane.
pub(super) struct LaneRow {
    pub(super) id: i64,
    pub(super) lane: Lane,
    /// The state that was read.
    stored: Lane,
}

/// The lanes that a transaction appends to.
#[derive(Default)]
pub(crate) struct Lanes {
    /// The id of each lane that was looked up, or `None` if it does not exist.
    ids: HashMap<LaneKey, Option<i64>>,
    locked: HashMap<i64, LaneRow>,
    /// The id allocated for each missing lane. On MySQL, a lane that another transaction created first still appears
    /// to be missing, and allocating again could use more ids than have been reserved for the transaction.
    allocated: HashMap<LaneKey, i64>,
}

/// Lane queries that were added to a [`ReadBatch`]. [`Lanes::receive`] takes their results.
pub(super) struct LaneReads {
    by_key: ReadHandle,
    /// Whether the rows of `by_key` are safe to change, because they were locked or the database has only one writer.
    is_exclusive: bool,
    locks: Option<ReadHandle>,
}

/// A WorkItem's position, which is the same in all its lanes.
pub(crate) struct LanePosition {
    pub(crate) lanes: LaneIds,
    pub(crate) ordinal: i64,
    /// The number of its lanes of which it is not the head.
    pub(crate) blockers: Blockers,
}

/// With its lock, this also finds lanes that are newer than the snapshot, but MariaDB locks the gap before each key.
const BY_KEY: &str = "
    SELECT kind, tenant, pack, `key`, lane_scope, id, head, last_ordinal
    FROM {batch} {join} lane {index:lane_key} ON tenant = :tenant AND pack = :pack AND kind = :kind AND `key` = :key
        AND lane_scope = :lane_scope
    FOR UPDATE OF lane";

/// The subquery resolves the key without locking its index entry or a gap.
pub(crate) const BY_KEY_VIA_ID: &str = "
    SELECT {merge:resolved} kind, tenant, pack, `key`, lane_scope, id, head, last_ordinal
    FROM (
        SELECT (
            SELECT keyed.id FROM lane AS keyed
            WHERE keyed.tenant = :tenant AND keyed.pack = :pack AND keyed.kind = :kind AND keyed.`key` = :key
                AND keyed.lane_scope = :lane_scope
        ) AS lane_id
        FROM {batch}
    ) AS resolved
    {join} lane {index:PRIMARY} ON lane.id = resolved.lane_id
    FOR UPDATE OF lane";

const BY_ID: &str = "
    SELECT id, head, last_ordinal FROM {batch} {join} lane {index:PRIMARY} ON id = :id FOR UPDATE OF lane";

const CREATE: &str = "
    INSERT INTO lane (id, last_ordinal, tenant, pack, kind, `key`, lane_scope) VALUES {batch}
    ON CONFLICT (tenant, pack, kind, `key`, lane_scope) DO NOTHING";

/// `head` is the primary key of a WorkItem, or NULL if the lane is empty. No WorkItem has the key 0, so that can stand
/// for NULL in the comparison. `last_ordinal` is the last position that the lane has given out.
pub(crate) const SAVE: &str = "
    UPDATE lane {index:PRIMARY} SET head = :head, last_ordinal = :last
    FROM {batch} WHERE id = :id AND coalesce(head, 0) = coalesce(:old_head, 0) AND last_ordinal = :old_last";

impl Lanes {
    /// Adds a query for the ids of `keys` to `reads`. With [`OnBusy::Skip`], it also locks the lanes that are not busy.
    pub(super) fn look_up(
        &mut self,
        tx: &Transaction<'_>,
        reads: &mut ReadBatch,
        mut keys: Vec<LaneKey>,
        on_busy: OnBusy,
    ) -> LaneReads {
        keys.retain(|key| !self.ids.contains_key(key) && self.ids.insert(key.clone(), None).is_none());
        // A read that skips locked rows omits both busy and missing lanes. The plain read tells them apart.
        let locks =
            (on_busy == OnBusy::Skip).then(|| reads.add(keys.iter().map(|key| key.select_via_id(Lock::SkipLocked))));
        let by_key = reads.add(keys.iter().map(|key| key.select(Lock::None)));
        LaneReads { by_key, is_exclusive: !tx.connection.engine().is_server(), locks }
    }

    /// Adds statements to `reads` that wait for the lanes that are not locked yet, and create the missing ones.
    pub(super) fn lock(&mut self, tx: &mut Transaction<'_>, reads: &mut ReadBatch, keys: Vec<LaneKey>) -> LaneReads {
        let mut unlocked = Vec::new();
        let mut missing = BTreeSet::new();
        for key in keys {
            match self.id(&key) {
                Some(id) if self.locked.contains_key(&id) => {}
                Some(id) => unlocked.push(LaneIds::default().with(key.kind, id)),
                None => _ = missing.insert(key),
            }
        }
        let locks = Some(lock_by_id(reads, unlocked.into_iter(), OnBusy::Wait));
        reads.add(missing.iter().map(|key| {
            let id = *self.allocated.entry(key.clone()).or_insert_with(|| tx.sequences.lane());
            let LaneKey { kind, tenant, pack, key, lane_scope } = key;
            query!(CREATE, id, last_ordinal = 0_i64, tenant, pack, kind = *kind, key = key.as_str(), lane_scope)
        }));
        // Another transaction may have created the lane first.
        let by_key = reads.add(missing.iter().map(|key| key.select_via_id(Lock::Update)));
        LaneReads { by_key, is_exclusive: true, locks }
    }

    /// Records the results of [`Self::look_up`] or [`Self::lock`].
    pub(super) fn receive(&mut self, results: &ReadResults, reads: LaneReads) -> Result<(), SqlError> {
        for (key, row) in results.read_with::<(LaneKey, LaneRow)>(reads.by_key, columns!(key, row))? {
            self.ids.insert(key, Some(row.id));
            if reads.is_exclusive {
                self.locked.insert(row.id, row);
            }
        }
        if let Some(locks) = reads.locks {
            self.locked.extend(results.read::<LaneRow, _>(locks)?.into_iter().map(|row| (row.id, row)));
        }
        Ok(())
    }

    /// Returns `true` if the lane exists, but this transaction has not locked it. After a lookup with
    /// [`OnBusy::Skip`], this means that the lane was busy.
    pub(super) fn needs_lock(&self, key: &LaneKey) -> bool {
        self.id(key).is_some_and(|id| !self.locked.contains_key(&id))
    }

    fn id(&self, key: &LaneKey) -> Option<i64> {
        self.ids.get(key).copied().flatten()
    }

    /// Locks the lanes that are not locked yet, creating them if necessary.
    pub(crate) async fn load(&mut self, tx: &mut Transaction<'_>, mut keys: Vec<LaneKey>) -> Result<(), SqlError> {
        keys.retain(|key| self.id(key).is_none_or(|id| !self.locked.contains_key(&id)));
        let mut reads = ReadBatch::default();
        let lookup = self.look_up(tx, &mut reads, keys.clone(), OnBusy::Wait);
        self.receive(&reads.fetch(&mut tx.connection).await?, lookup)?;
        let mut reads = ReadBatch::default();
        let locks = self.lock(tx, &mut reads, keys.clone());
        self.receive(&reads.fetch(&mut tx.connection).await?, locks)?;
        // On MySQL, a lane that another transaction created first is newer than the snapshot, and still appears to be
        // missing. A locking read by its key finds it.
        keys.retain(|key| self.id(key).is_none());
        let mut reads = ReadBatch::default();
        let by_key = reads.add(keys.iter().map(|key| key.select(Lock::Update)));
        let unseen = LaneReads { by_key, is_exclusive: true, locks: None };
        self.receive(&reads.fetch(&mut tx.connection).await?, unseen)
    }

    /// Returns `true` if the locked lane `key` has any item.
    pub(crate) fn is_occupied(&self, key: &LaneKey) -> bool {
        self.id(key).and_then(|id| self.locked.get(&id)).is_some_and(|row| row.lane.head.is_some())
    }

    /// Appends `item` to its locked lanes, at most one of each kind. If they are all empty, it becomes their head and is
    /// ready.
    pub(crate) fn append(
        &mut self,
        tx: &mut Transaction<'_>,
        keys: impl Iterator<Item = LaneKey>,
        item: i64,
        now: Timestamp,
    ) -> Result<LanePosition, SqlError> {
        let mut lanes = LaneIds::default();
        let mut last = 0;
        for key in keys {
            let Some(row) = self.id(&key).and_then(|id| self.locked.get(&id)) else {
                return Err(SqlError::new(Class::Conflict, "retention has deleted a lane since its lookup".to_owned()));
            };
            lanes = lanes.with(key.kind, row.id);
            last = last.max(row.lane.last);
        }
        // The position follows the tails of all its lanes. It is based on the time, so that positions in different
        // lanes roughly keep the order of arrival.
        let ordinal = tx.sequences.lane_ordinal(last, now);
        let mut blockers = Blockers::NONE;
        for id in lanes.ids() {
            self.locked.entry(id).and_modify(|row| blockers += row.lane.append(item, ordinal));
        }
        Ok(LanePosition { lanes, ordinal, blockers })
    }

    /// Writes back the modified lanes, and counts the ones that this transaction created against their tenants' quotas.
    pub(crate) fn save(self, tx: &mut Transaction<'_>) {
        for (key, _) in self.allocated.iter().filter(|(key, id)| self.id(key) == Some(**id)) {
            tx.usage.add(&key.tenant, Usage::rows(1));
        }
        save_lanes(tx, self.locked.into_values());
    }
}

/// Adds a query to `reads` that locks lanes in the global order and returns a [`LaneRow`] for each.
pub(super) fn lock_by_id(reads: &mut ReadBatch, lanes: impl Iterator<Item = LaneIds>, on_busy: OnBusy) -> ReadHandle {
    let (route, source): (BTreeSet<_>, BTreeSet<_>) = lanes.map(|lanes| (lanes.route, lanes.source)).unzip();
    let lock = match on_busy {
        OnBusy::Wait => Lock::Update,
        OnBusy::Skip => Lock::SkipLocked,
    };
    reads.add(route.into_iter().chain(source).flatten().map(|id| query!(BY_ID, id).with_lock(lock)))
}

/// Writes those of `rows` that have changed.
pub(super) fn save_lanes(tx: &mut Transaction<'_>, rows: impl Iterator<Item = LaneRow>) {
    tx.connection.buffer_exact(rows.filter(|row| row.lane != row.stored).map(|LaneRow { id, lane, stored }| {
        query!(SAVE, id, head = lane.head, last = lane.last, old_head = stored.head, old_last = stored.last)
    }));
}

impl LaneKey {
    pub(crate) fn select(&self, lock: Lock) -> Query {
        let Self { kind, tenant, pack, key, lane_scope } = self;
        query!(BY_KEY, tenant, pack, kind = *kind, key = key.as_str(), lane_scope).with_lock(lock)
    }

    fn select_via_id(&self, lock: Lock) -> Query {
        let Self { kind, tenant, pack, key, lane_scope } = self;
        query!(BY_KEY_VIA_ID, tenant, pack, kind = *kind, key = key.as_str(), lane_scope).with_lock(lock)
    }
}

impl FromRow<Self> for LaneRow {
    fn from_row(row: &Row) -> Result<Self, SqlError> {
        let lane = Lane { head: row.get("head")?, last: row.get("last_ordinal")? };
        Ok(Self { id: row.get("id")?, lane, stored: lane })
    }
}

from_row!(|row| LaneIds { route: row.get("route_lane_id")?, source: row.get("source_lane_id")? });
