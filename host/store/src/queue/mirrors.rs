//! Decides whether the pack or a legacy worker runs an Event that both can claim.
//!
//! Every transaction that claims or ends a [mirror](super::compat) first locks its Event here, and gets a [`Verdict`]
//! from [`LegacyExecution::arbitrate`]. It then *transfers* the Event to the pack, which fences legacy workers off it,
//! or waits for the worker, or *converges*: ends the mirror with the outcome that the worker has recorded.
//!
//! The fence is the status `skipped`, which legacy workers treat as final. A WorkItem's *epoch* counts its claims, so 0
//! means that the pack has never run it. The Event's column `mirror` is `open` until it is transferred or has
//! converged.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use forebay_core::compat::{LegacyExecution, LegacyStatus, Verdict};
use forebay_core::model::failure::FailureClass;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{ReadBatch, SqlError, columns, query};

use crate::commit::transaction::milestone::Milestone;
use crate::commit::transaction::{Scope, Transaction};
use crate::queue::candidate::Candidate;
use crate::queue::lane::LaneIds;
use crate::queue::ordinal::WORK_TYPES_PER_EVENT;
use crate::queue::promotion;

/// Delay before a mirror is tried again. If it stayed ready, every claim would select it instead of the rows behind it.
const RECHECK_DELAY: Duration = Duration::from_secs(1);

/// Skips locked rows, so that a frozen legacy worker delays only its own Events.
const LOCK_EVENTS: &str = "
    SELECT ordinal, execution_owner, status, claimed_at
    FROM {batch} {join} legacy_event {index:PRIMARY} ON ordinal = :ordinal FOR UPDATE OF legacy_event SKIP LOCKED";

/// Takes no lock, so it also returns the Events that [`LOCK_EVENTS`] skips.
const LEASES: &str = "
    SELECT ordinal, lease_ms FROM {batch} {join} legacy_event {index:PRIMARY} ON ordinal = :ordinal
    {join} cutover ON cutover.pack = legacy_event.pack";

/// Fences an Event, unless a legacy worker has claimed it or renewed its lease since it was read.
const TRANSFER: &str = "
    UPDATE legacy_event {index:PRIMARY}
    SET execution_owner = 'work_item', status = 'skipped', claimed_by = NULL, claimed_at = NULL, mirror = 'closed'
    FROM {batch}
    WHERE ordinal = :ordinal AND execution_owner = 'event' AND status = :status AND coalesce(claimed_at, 0) = :claimed_at";

const POSTPONE: &str = "
    UPDATE work_item {index:PRIMARY}
    SET state = {delayed}, sort_key = :due_at, run_after = :due_at, lease_token = NULL, note = :note
    FROM {batch} WHERE ordinal = :ordinal AND state = :state AND epoch = :epoch";

const LANES: &str =
    "SELECT ordinal, id, route_lane_id, source_lane_id FROM {batch} {join} work_item ON ordinal = :ordinal";

/// Ends a mirror that was never claimed. Clearing the lane IDs and `projection_active_key` gives up its place in its
/// ordering lanes.
const CONVERGE: &str = "
    UPDATE work_item {index:PRIMARY}
    SET state = :outcome, conclusion = :conclusion, finished_at = :now, note = :note, failure_class = :failure_class,
        failure_message = :failure_message, sort_key = lane_ordinal, route_lane_id = NULL, source_lane_id = NULL,
        projection_active_key = NULL
    FROM {batch} WHERE ordinal = :ordinal AND state = :state AND epoch = 0";

pub(super) const SET_MIRROR: &str =
    "UPDATE legacy_event {index:PRIMARY} SET mirror = :mirror FROM {batch} WHERE ordinal = :ordinal";

/// The verdicts on a set of mirrors, by WorkItem ordinal. They hold until the transaction ends.
pub(crate) struct Verdicts(BTreeMap<i64, (Verdict, LegacyExecution)>);

impl Verdicts {
    /// Locks the Events of `mirrors`, given as WorkItem ordinal and epoch. Sends nothing if there are none.
    pub(crate) async fn lock(
        tx: &mut Transaction<'_>,
        mirrors: Vec<(i64, u32)>,
        now: Timestamp,
    ) -> Result<Self, SqlError> {
        if mirrors.is_empty() {
            return Ok(Self(BTreeMap::new()));
        }
        let ordinals: Vec<i64> = mirrors.iter().map(|(item, _)| event_of(*item)).collect();
        let mut reads = ReadBatch::default();
        let locked = reads.add(ordinals.iter().map(|&ordinal| query!(LOCK_EVENTS, ordinal)));
        let leases = reads.add(ordinals.iter().map(|&ordinal| query!(LEASES, ordinal)));
        let results = reads.fetch(&mut tx.connection).await?;
        let locked: HashMap<i64, LegacyExecution> =
            HashMap::from_iter(results.read_with(locked, columns!(ordinal, execution))?);
        let leases: HashMap<i64, u64> = HashMap::from_iter(results.read_with(leases, columns!(ordinal, lease_ms))?);
        let now = tx.time(now).lease;
        let mut verdicts = BTreeMap::new();
        for (item, epoch) in mirrors {
            let event = locked.get(&event_of(item)).copied();
            let verdict = match (event, leases.get(&event_of(item))) {
                (Some(event), Some(lease_ms)) => event.arbitrate(epoch, now, Duration::from_millis(*lease_ms)),
                // Only one of the reads has found the Event, usually because another transaction has locked it.
                (None, Some(_)) | (Some(_), None) => Verdict::Wait,
                // Somebody deleted the row. A mirror that was claimed before belongs to the pack. Any other is marked
                // dead, because only an operator can tell whether a legacy worker ran it.
                (None, None) if epoch > 0 => Verdict::Owned,
                (None, None) => Verdict::Converge(LegacyStatus::Dead),
            };
            verdicts.insert(item, (verdict, event.unwrap_or_default()));
        }
        Ok(Self(verdicts))
    }

    fn get(&self, item: i64) -> Verdict {
        self.0.get(&item).map_or(Verdict::Owned, |(verdict, _)| *verdict)
    }

    /// Returns `true` if the pack owns or may take the item's Event, as it does for any item that is not a mirror.
    pub(crate) fn grants(&self, item: i64) -> bool {
        self.get(item).grants_ownership()
    }

    /// Fences the transferable Events among those of `items`.
    pub(crate) fn transfer(&self, tx: &mut Transaction<'_>, mut items: Vec<i64>) {
        items.retain(|item| self.get(*item) == Verdict::Transfer);
        tx.connection.buffer_exact(items.into_iter().map(|item| {
            let (_, LegacyExecution { status, claimed_at, .. }) = self.0[&item];
            query!(
                TRANSFER,
                ordinal = event_of(item),
                status = status.to_string(),
                claimed_at = claimed_at.unwrap_or_default()
            )
        }));
    }
}

/// Takes ownership of as many `mirrors` as possible. The caller must claim or end those that are granted.
pub(crate) async fn take(
    tx: &mut Transaction<'_>,
    mirrors: Vec<(i64, u32)>,
    now: Timestamp,
) -> Result<Verdicts, SqlError> {
    let verdicts = Verdicts::lock(tx, mirrors, now).await?;
    verdicts.transfer(tx, verdicts.0.keys().copied().collect());
    Ok(verdicts)
}

/// Returns the locked `candidates` that the pack may run. The others are converged or postponed.
pub(crate) async fn arbitrate(
    tx: &mut Transaction<'_>,
    candidates: Vec<Candidate>,
    now: Timestamp,
) -> Result<Vec<Candidate>, SqlError> {
    let mirrors: Vec<_> = candidates.iter().filter_map(Candidate::as_mirror).collect();
    if mirrors.is_empty() {
        return Ok(candidates);
    }
    let verdicts = take(tx, mirrors, now).await?;
    let mut granted = Vec::new();
    let mut postponed = Vec::new();
    let mut finished = Vec::new();
    for row in candidates {
        match verdicts.get(row.ordinal) {
            Verdict::Transfer | Verdict::Owned => granted.push(row),
            Verdict::Wait => postponed.push((row, "waiting for a legacy worker")),
            // The pack has taken the Event, but its row no longer says so. Either side may have run it, so the mirror
            // waits until an operator has repaired the row.
            Verdict::Refuse => postponed.push((row, "the event's fence was overwritten: see `forebay cutover PACK`")),
            Verdict::Converge(status) => {
                finished.push(Finished { item: row.ordinal, scope: row.scope, state: row.state, status });
            }
        }
    }
    // The claim returns fewer rows than it could. Wake the scheduler, which would conclude that the queue is empty.
    tx.uncounted_work_changed |= !postponed.is_empty() || !finished.is_empty();
    for (row, _) in &postponed {
        tx.count_work_item(&row.scope, Some(row.state), WorkState::Delayed);
    }
    let due_at = tx.time(now).now + RECHECK_DELAY;
    tx.connection.buffer_exact(postponed.into_iter().map(|(row, note)| {
        query!(POSTPONE, ordinal = row.ordinal, state = row.state, epoch = row.epoch, due_at, note)
    }));
    converge(tx, finished, now).await?;
    Ok(granted)
}

/// An unclaimed mirror whose Event a legacy worker has finished.
pub(super) struct Finished {
    pub(super) item: i64,
    pub(super) scope: Scope,
    pub(super) state: WorkState,
    pub(super) status: LegacyStatus,
}

/// Copies legacy outcomes to their mirrors, and lets the runs behind them in their ordering lanes go ahead.
pub(super) async fn converge(tx: &mut Transaction<'_>, rows: Vec<Finished>, now: Timestamp) -> Result<(), SqlError> {
    if rows.is_empty() {
        return Ok(());
    }
    let lanes = tx.connection.query(rows.iter().map(|row| query!(LANES, ordinal = row.item))).await?;
    let items: Vec<(i64, WorkItemId, LaneIds)> = lanes.all(columns!(ordinal, id, lanes))?;
    for &(_, id, _) in &items {
        // As for any run that ends, this wakes the callers that wait for it, and may notify the application.
        tx.milestones.push((id, Milestone::Ended));
        tx.notifications.end(id);
    }
    for row in &rows {
        tx.count_concluded(&row.scope, Some(row.state), row.status.work_state(), row.status.conclusion());
    }
    tx.connection.buffer_exact(rows.iter().map(|&Finished { item, state, status, .. }| {
        let is_dead = status == LegacyStatus::Dead;
        query!(
            CONVERGE,
            ordinal = item,
            state,
            outcome = status.work_state(),
            conclusion = status.conclusion(),
            now,
            note = format!("legacy outcome: {status}"),
            failure_class = is_dead.then_some(FailureClass::Host),
            failure_message = is_dead.then_some("a legacy worker marked the event dead or deleted it"),
        )
    }));
    tx.connection.buffer(rows.iter().map(|row| query!(SET_MIRROR, ordinal = event_of(row.item), mirror = "closed")));
    promotion::leave(tx, items.into_iter().map(|(ordinal, _, lanes)| (ordinal, lanes)).collect()).await
}

impl Candidate {
    /// Returns the ordinal and epoch if the row is a mirror.
    pub(crate) fn as_mirror(&self) -> Option<(i64, u32)> {
        self.is_mirror.then_some((self.ordinal, self.epoch))
    }
}

/// Returns the ordinal of a mirror's Event, from which the mirror's own is computed.
fn event_of(item: i64) -> i64 {
    item / WORK_TYPES_PER_EVENT
}
