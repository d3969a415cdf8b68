//! Advances ordering lanes when their head leaves. Whatever ends a run calls this: a finish, a cancellation, or an
//! operator's drain of a pack's old version. One round trip locks the lanes and reads the items that are next, the
//! *successors*. The lanes then advance in memory, any number of times, and are written once.
//!
//! An item can be in a route's lane and a source's lane. It has a *blocker* for each of them that it does not head, and
//! is *promoted* to ready when it has none left. Waking a suspended run is in `flows::resume`.
//!
//! Every write is a compare-and-swap on what was read. That covers a successor that another transaction promotes in its
//! other lane or moves to another version of its pack, and a server that loses a lock, as TiDB can.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use forebay_core::model::lane::{self, BlockerUnderflow, Blockers, LaneIds, Successor};
use forebay_core::model::work_item::WorkState;
use forebay_sql::{ReadBatch, ReadResults, SqlError, columns, corrupt, query};

use super::contention::OnBusy;
use super::lane::{LaneRow, lock_by_id, save_lanes};
use crate::commit::transaction::{Scope, Transaction};

/// Selects the first blocked item after a position in each lane. Items of other programs' work types are ignored.
/// MySQL only reads the index in order if the sort key includes the lane. `waiting_route` is a generated
/// column, which has the lane's id only while the item is blocked.
pub(crate) const ROUTE_SUCCESSORS: &str = "
    SELECT {merge:resolved} resolved.lane_id, resolved.after_ordinal, ordinal, blockers, pack, work_type, generation
    FROM (
        SELECT :lane_id AS lane_id, :after AS after_ordinal, (
            SELECT waiting.ordinal FROM work_item AS waiting
            WHERE waiting.waiting_route = :lane_id AND waiting.lane_ordinal > :after
                AND waiting.work_type IN ({any_work_type})
            ORDER BY waiting.waiting_route, waiting.lane_ordinal LIMIT 1
        ) AS item
        FROM {batch}
    ) AS resolved
    {join} work_item {index:PRIMARY} ON work_item.ordinal = resolved.item";

pub(crate) const SOURCE_SUCCESSORS: &str = "
    SELECT {merge:resolved} resolved.lane_id, resolved.after_ordinal, ordinal, blockers, pack, work_type, generation
    FROM (
        SELECT :lane_id AS lane_id, :after AS after_ordinal, (
            SELECT waiting.ordinal FROM work_item AS waiting
            WHERE waiting.waiting_source = :lane_id AND waiting.lane_ordinal > :after
                AND waiting.work_type IN ({any_work_type})
            ORDER BY waiting.waiting_source, waiting.lane_ordinal LIMIT 1
        ) AS item
        FROM {batch}
    ) AS resolved
    {join} work_item {index:PRIMARY} ON work_item.ordinal = resolved.item";

/// Updates blocker counts and states.
///
/// An item has a `projection_key` if its route keeps only the latest event of a source. Such an item can be claimed,
/// and can no longer be replaced by a later one, once `projection_active_key` is set. That happens when it becomes
/// ready.
pub(crate) const SET_BLOCKERS: &str = "
    UPDATE work_item {index:PRIMARY}
    SET blockers = :blockers, state = :state, sort_key = lane_ordinal,
        projection_active_key = CASE WHEN :state = {ready} THEN projection_key END
    FROM {batch} WHERE ordinal = :ordinal AND state = {blocked} AND generation = :generation AND blockers = :stored";

/// An item that may leave its lanes in this transaction.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Departure {
    pub(crate) lanes: LaneIds,
    /// The item's successors are the first blocked items after this position. An executor may run several items of a
    /// lane and finish them together. All but the first are then still stored as blocked, and must not be found as
    /// their own successors.
    pub(crate) after: i64,
}

impl Departure {
    /// The departure of a head that is not blocked. Its successors are the first blocked items, and -1 precedes them
    /// all.
    pub(crate) fn of_head(lanes: LaneIds) -> Self {
        Self { lanes, after: -1 }
    }
}

/// A blocked item that may become a head. It is not in [`WorkState::Waiting`], which is for suspended runs.
pub(crate) struct Waiting {
    pub(crate) scope: Scope,
    /// The count that was read, which the write compares. `blockers` is the new one.
    pub(crate) stored: Blockers,
    pub(crate) blockers: Blockers,
}

/// Locked lanes, and the items that succeed those that may leave them.
#[derive(Default)]
pub(crate) struct LockedLanes {
    lanes: BTreeMap<i64, LaneRow>,
    /// Lanes that were skipped because another transaction holds them.
    busy: BTreeSet<i64>,
    /// Ordinals of successors, by lane and [`Departure::after`].
    successors: HashMap<(i64, i64), i64>,
    waiting: BTreeMap<i64, Waiting>,
}

impl LockedLanes {
    /// Locks the lanes of `departures` until the transaction ends. It must use `READ COMMITTED`, so that the read of
    /// the successors sees the items that the previous holder of a lock has added.
    pub(crate) async fn lock(
        tx: &mut Transaction<'_>,
        departures: &[Departure],
        on_busy: OnBusy,
    ) -> Result<Self, SqlError> {
        let mut reads = ReadBatch::default();
        let rows = lock_by_id(&mut reads, departures.iter().map(|departure| departure.lanes), on_busy);
        let mut locked = Self::default();
        let results = locked.read_successors(tx, reads, departures).await?;
        locked.lanes = results.read::<LaneRow, _>(rows)?.into_iter().map(|row| (row.id, row)).collect();
        if on_busy == OnBusy::Skip {
            let ids = departures.iter().flat_map(|departure| departure.lanes.ids());
            locked.busy = ids.filter(|id| !locked.lanes.contains_key(id)).collect();
        }
        Ok(locked)
    }

    /// Reads the successors of `departures` again, after blocked items were removed from their lanes.
    pub(crate) async fn refresh(&mut self, tx: &mut Transaction<'_>, departures: &[Departure]) -> Result<(), SqlError> {
        for departure in departures {
            for id in departure.lanes.ids() {
                self.successors.remove(&(id, departure.after));
            }
        }
        self.read_successors(tx, ReadBatch::default(), departures).await.map(drop)
    }

    async fn read_successors(
        &mut self,
        tx: &mut Transaction<'_>,
        mut reads: ReadBatch,
        departures: &[Departure],
    ) -> Result<ReadResults, SqlError> {
        let mut route = Vec::new();
        let mut source = Vec::new();
        for &Departure { lanes, after } in departures {
            route.extend(lanes.route.map(|lane_id| query!(ROUTE_SUCCESSORS, lane_id, after)));
            source.extend(lanes.source.map(|lane_id| query!(SOURCE_SUCCESSORS, lane_id, after)));
        }
        let successors = reads.add(route.into_iter().chain(source));
        let results = reads.fetch(&mut tx.connection).await?;
        let decode = columns!(lane_id, after_ordinal, ordinal, blockers, scope);
        for (lane_id, after, item, blockers, scope) in results.read_with(successors, decode)? {
            self.successors.insert((lane_id, after), item);
            self.waiting.entry(item).or_insert(Waiting { scope, stored: blockers, blockers });
        }
        Ok(results)
    }

    /// Returns `true` if another transaction holds any of `lanes`.
    pub(crate) fn is_busy(&self, lanes: LaneIds) -> bool {
        lanes.ids().any(|id| self.busy.contains(&id))
    }

    /// Returns those of `lanes` whose head is `item`.
    fn headed_by(&self, item: i64, lanes: LaneIds) -> LaneIds {
        let is_head = |id: &i64| self.lanes.get(id).is_some_and(|row| row.lane.head == Some(item));
        LaneIds { route: lanes.route.filter(is_head), source: lanes.source.filter(is_head) }
    }

    /// Makes the successors of a departing head the heads of its lanes.
    pub(crate) fn advance(&mut self, departure: Departure) -> Result<(), SqlError> {
        assert!(!self.is_busy(departure.lanes), "{departure:?} must be locked");
        let mut next = Vec::new();
        for id in departure.lanes.ids() {
            let head = self.successors.remove(&(id, departure.after));
            if let Some(item) = head
                && let Some(waiting) = self.waiting.get(&item)
            {
                next.push(Successor { item, blockers: waiting.blockers });
            }
            self.lanes.entry(id).and_modify(|row| row.lane.head = head);
        }
        let promoted = lane::promote(next)
            .map_err(|BlockerUnderflow(item)| corrupt("blocker count", format_args!("work item {item}")))?;
        for (item, blockers) in promoted {
            self.waiting.entry(item).and_modify(|waiting| waiting.blockers = blockers);
        }
        Ok(())
    }

    /// Returns `true` if `item` has become the head of all its lanes. Its row is then left to the caller to update.
    /// This is for an item that has already been executed together with the head, and so gets its result instead of
    /// becoming ready.
    pub(crate) fn take_promoted(&mut self, item: i64) -> bool {
        let Some(waiting) = self.waiting.get(&item) else { return false };
        let is_promoted = waiting.blockers == Blockers::NONE && waiting.stored != Blockers::NONE;
        if is_promoted {
            self.waiting.remove(&item);
        }
        is_promoted
    }

    /// Writes the new heads and blocker counts. The departed items' rows must be written first.
    pub(crate) fn save(mut self, tx: &mut Transaction<'_>) {
        self.waiting.retain(|_, waiting| waiting.blockers != waiting.stored);
        self.write(tx);
    }

    /// Overwrites the head of the lane `lane_id`, and the blocker count of the item with the ordinal `item`. `sweep`
    /// calls this for a lane that it has found stuck.
    pub(crate) fn repair(mut self, tx: &mut Transaction<'_>, lane_id: i64, head: i64, item: i64, waiting: Waiting) {
        self.lanes.entry(lane_id).and_modify(|row| row.lane.head = Some(head));
        Self { waiting: BTreeMap::from([(item, waiting)]), ..self }.write(tx);
    }

    fn write(self, tx: &mut Transaction<'_>) {
        for waiting in self.waiting.values().filter(|waiting| waiting.blockers == Blockers::NONE) {
            tx.count_work_item(&waiting.scope, Some(WorkState::Blocked), WorkState::Ready);
            tx.work_changed = true;
        }
        tx.connection.buffer_exact(self.waiting.into_iter().map(|(ordinal, Waiting { scope, stored, blockers })| {
            query!(
                SET_BLOCKERS,
                ordinal,
                generation = scope.generation,
                stored,
                blockers,
                state = WorkState::with_blockers(blockers)
            )
        }));
        save_lanes(tx, self.lanes.into_values());
    }
}

/// Advances the lanes in which a removed item, given by ordinal, was the head. Its row must already be updated.
pub(crate) async fn leave(tx: &mut Transaction<'_>, removed: Vec<(i64, LaneIds)>) -> Result<(), SqlError> {
    let departures: Vec<_> = removed.iter().map(|(_, lanes)| Departure::of_head(*lanes)).collect();
    let mut locked = LockedLanes::lock(tx, &departures, OnBusy::Wait).await?;
    for (item, lanes) in removed {
        locked.advance(Departure::of_head(locked.headed_by(item, lanes)))?;
    }
    locked.save(tx);
    Ok(())
}
