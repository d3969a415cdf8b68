//! Applies [`LegacyExecution::arbitrate`] in the transactions that claim or end a mirror.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use forebay_core::compat::{LegacyExecution, LegacyStatus, Verdict};
use forebay_core::model::failure::FailureClass;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;

use crate::engine::codes::sql;
use crate::engine::dialect::Lock;
use crate::engine::row::FromColumns;
use crate::engine::statement::{ReadBatch, Statement};
use crate::engine::values::Values;
use crate::transaction::{Scope, Transaction};
use crate::work::candidate::Candidate;
use crate::work::lane::LaneIds;
use crate::work::materialize::WORK_TYPES_PER_EVENT;
use crate::work::promotion;

/// Delay before a mirror is tried again. Left ready, it would hide the rows behind it from claims.
const RECHECK_DELAY: Duration = Duration::from_secs(1);

static LOCK_EVENTS: Statement = Statement::lock(
    "(ordinal)",
    "SELECT event.ordinal, event.execution_owner, event.status, event.claimed_at FROM requested \
     {join} legacy_event AS event {index:PRIMARY} ON event.ordinal = requested.ordinal",
    Lock::SkipLocked,
);

/// Also returns the Events that [`LOCK_EVENTS`] skips.
static LEASES: Statement = Statement::select(
    "(ordinal)",
    "SELECT event.ordinal, cutover.lease_ms FROM requested \
     {join} legacy_event AS event {index:PRIMARY} ON event.ordinal = requested.ordinal {join} cutover ON cutover.pack = event.pack",
);

static TRANSFER: Statement = Statement::update(
    "legacy_event {index:PRIMARY}",
    "execution_owner = 'work_item', status = 'skipped', claimed_by = NULL, claimed_at = NULL, mirror = 'closed'",
    "seen (ordinal, seen_status, seen_at)",
    "legacy_event.ordinal = seen.ordinal AND legacy_event.execution_owner = 'event' \
     AND legacy_event.status = seen.seen_status AND coalesce(legacy_event.claimed_at, 0) = seen.seen_at",
);

static POSTPONE: Statement = Statement::update(
    "work_item {index:PRIMARY}",
    sql!("state = {delayed}, sort_key = held.due_at, run_after = held.due_at, lease_token = NULL, note = held.reason"),
    "held (ordinal, seen_state, seen_epoch, due_at, reason)",
    "work_item.ordinal = held.ordinal AND work_item.state = held.seen_state AND work_item.epoch = held.seen_epoch",
);

static LANES: Statement = Statement::select(
    "(ordinal)",
    "SELECT work_item.ordinal, work_item.route_lane_id, work_item.source_lane_id FROM requested \
     {join} work_item ON work_item.ordinal = requested.ordinal",
);

static CONVERGE: Statement = Statement::update(
    "work_item {index:PRIMARY}",
    "state = ended.outcome, ignored = ended.is_ignored, finished_at = ended.ended_at, note = ended.remark, \
     failure_class = ended.class, failure_message = ended.message, sort_key = lane_ordinal, route_lane_id = NULL, \
     source_lane_id = NULL, projection_active_key = NULL",
    "ended (ordinal, seen_state, outcome, is_ignored, ended_at, remark, class, message)",
    "work_item.ordinal = ended.ordinal AND work_item.state = ended.seen_state AND work_item.epoch = 0",
);

pub(super) static SET_MIRROR: Statement = Statement::update(
    "legacy_event {index:PRIMARY}",
    "mirror = changed.stage",
    "changed (ordinal, stage)",
    "legacy_event.ordinal = changed.ordinal",
);

/// Deletes the executor fields of expired Events.
pub(crate) static DELETE: Statement = Statement::delete("legacy_event", "ordinal");

/// The verdicts on a set of mirrors, by WorkItem ordinal. They hold until the transaction ends.
pub(crate) struct Verdicts(BTreeMap<i64, (Verdict, LegacyExecution)>);

impl Verdicts {
    /// Locks the Events of `mirrors`, given as WorkItem ordinal and epoch. Sends nothing if there are none.
    pub(crate) async fn lock(
        tx: &mut Transaction<'_>,
        mirrors: Vec<(i64, u32)>,
        now: Timestamp,
    ) -> Result<Self, sqlx::Error> {
        if mirrors.is_empty() {
            return Ok(Self(BTreeMap::new()));
        }
        let ordinals: Vec<i64> = mirrors.iter().map(|(item, _)| event_of(*item)).collect();
        let mut reads = ReadBatch::new(tx.connection.engine());
        let locked = reads.push(&LOCK_EVENTS, ordinals.clone(), Values::bind_one);
        let leases = reads.push(&LEASES, ordinals, Values::bind_one);
        let results = reads.fetch(&mut tx.connection).await?;
        let locked: HashMap<i64, LegacyExecution> = results.decode(locked, FromColumns::read)?.into_iter().collect();
        let leases: HashMap<i64, u64> = results.decode(leases, FromColumns::read)?.into_iter().collect();
        let now = tx.time(now);
        let decide = |(item, epoch): (i64, u32)| {
            let event = locked.get(&event_of(item)).copied();
            let verdict = match (event, leases.get(&event_of(item))) {
                (Some(event), Some(lease_ms)) => event.arbitrate(epoch, now, Duration::from_millis(*lease_ms)),
                (None, Some(_)) | (Some(_), None) => Verdict::Wait,
                // Somebody deleted the row. Unless the pack owned it, only an operator can tell whether it ran.
                (None, None) if epoch > 0 => Verdict::Owned,
                (None, None) => Verdict::Converge(LegacyStatus::Dead),
            };
            (item, (verdict, event.unwrap_or_default()))
        };
        Ok(Self(mirrors.into_iter().map(decide).collect()))
    }

    fn get(&self, item: i64) -> Verdict {
        self.0.get(&item).map_or(Verdict::Owned, |(verdict, _)| *verdict)
    }

    /// Returns `true` if the pack owns or may take the item's Event, as it does for any item that is not a mirror.
    pub(crate) fn grants(&self, item: i64) -> bool {
        self.get(item).grants_ownership()
    }

    /// Fences the transferable Events among those of `items`.
    pub(crate) async fn transfer(&self, tx: &mut Transaction<'_>, mut items: Vec<i64>) -> Result<(), sqlx::Error> {
        items.retain(|item| self.get(*item) == Verdict::Transfer);
        let bind = |values: &mut Values, item: i64| {
            let (_, event) = self.0[&item];
            values.push(event_of(item)).push(event.status.to_string()).push(event.claimed_at.unwrap_or_default());
        };
        TRANSFER.write_exact(&mut tx.connection, items, bind).await
    }
}

/// Takes ownership of as many `mirrors` as possible. The caller must claim or end those that are granted.
pub(crate) async fn take(
    tx: &mut Transaction<'_>,
    mirrors: Vec<(i64, u32)>,
    now: Timestamp,
) -> Result<Verdicts, sqlx::Error> {
    let verdicts = Verdicts::lock(tx, mirrors, now).await?;
    verdicts.transfer(tx, verdicts.0.keys().copied().collect()).await?;
    Ok(verdicts)
}

/// Returns the locked `candidates` that the pack may run. The others are converged or postponed.
pub(crate) async fn arbitrate(
    tx: &mut Transaction<'_>,
    candidates: Vec<Candidate>,
    now: Timestamp,
) -> Result<Vec<Candidate>, sqlx::Error> {
    let mirrors: Vec<_> = candidates.iter().filter_map(Candidate::as_mirror).collect();
    if mirrors.is_empty() {
        return Ok(candidates);
    }
    let verdicts = take(tx, mirrors, now).await?;
    let (mut granted, mut postponed, mut finished) = (Vec::new(), Vec::new(), Vec::new());
    for row in candidates {
        match verdicts.get(row.ordinal) {
            Verdict::Transfer | Verdict::Owned => granted.push(row),
            Verdict::Wait => postponed.push((row, "waiting for a legacy worker")),
            Verdict::Refuse => postponed.push((row, "the event's fence was overwritten: see `forebay cutover PACK`")),
            Verdict::Converge(status) => {
                finished.push(Finished { item: row.ordinal, scope: row.scope, state: row.state, status });
            }
        }
    }
    // The claim comes up short, which the scheduler would take for an empty queue.
    tx.work_changed |= !postponed.is_empty() || !finished.is_empty();
    for (row, _) in &postponed {
        tx.count_work_items(&row.scope, Some(row.state), WorkState::Delayed, 1);
    }
    let due_at = tx.time(now) + RECHECK_DELAY;
    let bind = |values: &mut Values, (row, reason): (Candidate, &'static str)| {
        values.push(row.ordinal).push(row.state).push(row.epoch).push(due_at).push(reason);
    };
    POSTPONE.write_exact(&mut tx.connection, postponed, bind).await?;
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

/// Copies legacy outcomes to their mirrors, and advances their lanes and projections (OWN-5).
pub(super) async fn converge(tx: &mut Transaction<'_>, rows: Vec<Finished>, now: Timestamp) -> Result<(), sqlx::Error> {
    if rows.is_empty() {
        return Ok(());
    }
    let items: Vec<i64> = rows.iter().map(|row| row.item).collect();
    let lanes = LANES.fetch(&mut tx.connection, items.clone(), Values::bind_one, <(i64, LaneIds)>::read).await?;
    for row in &rows {
        tx.count_work_items(&row.scope, Some(row.state), row.status.work_state(), 1);
    }
    let bind = |values: &mut Values, Finished { item, state, status, .. }| {
        let failure = (FailureClass::Host, "a legacy worker marked the event dead or deleted it");
        let (class, message) = (status == LegacyStatus::Dead).then_some(failure).unzip();
        values.push(item).push(state).push(status.work_state()).push(status == LegacyStatus::Skipped).push(now);
        values.push(format!("legacy outcome: {status}")).push(class).push(message);
    };
    CONVERGE.write_exact(&mut tx.connection, rows, bind).await?;
    SET_MIRROR.write(&mut tx.connection, items, |values, item| _ = values.push(event_of(item)).push("closed")).await?;
    promotion::leave(tx, lanes).await
}

impl Candidate {
    /// Returns the ordinal and epoch if the row is a mirror.
    pub(crate) fn as_mirror(&self) -> Option<(i64, u32)> {
        self.is_mirror.then_some((self.ordinal, self.epoch))
    }
}

fn event_of(item: i64) -> i64 {
    item / WORK_TYPES_PER_EVENT
}
