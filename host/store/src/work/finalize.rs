//! Finalization: records execution results, advances lanes and collects emitted messages in one transaction.
//!
//! Invariant: only the lease holder can change a row. State, token and epoch are checked in memory and again in the
//! update's predicate. A follower has no lease of its own. It is only changed together with its leased head, once the
//! items before it have left its lanes.
//!
//! A group takes three round trips: lock the items, lock their lanes and read the successors, then write and commit.

use std::collections::{HashMap, HashSet};

use forebay_core::model::failure::Failure;
use forebay_core::model::ids::{EventId, LeaseToken, WorkItemId};
use forebay_core::model::lane::releases_lanes;
use forebay_core::model::message::NewMessage;
use forebay_core::model::names::TenantName;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::reading::{RecordedReads, RunRecord};
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{ClaimedWorkItem, WorkState};

use super::claim::Renewal;
use super::contention::{Attempt, Attempted, OnBusy};
use super::finish::{Disposition, Finish, FinishOutcome};
use super::handoff::{self, Handoff};
use super::lane::LaneIds;
use super::promotion::{self, Departure, LockedLanes};
use super::records;
use crate::engine::codes::sql;
use crate::engine::dialect::Lock;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::Values;
use crate::flows::{self, RunChanges};
use crate::transaction::emitted::EmittedMessage;
use crate::transaction::incidents::{IncidentKey, IncidentKind};
use crate::transaction::{Results, Scope, Transaction};

pub(crate) static LOAD: Statement = Statement::lock(
    "(id)",
    sql!(
        "SELECT work_item.ordinal, work_item.id, work_item.event_id, work_item.tenant, work_item.pack, \
     work_item.work_type, work_item.generation, work_item.state, work_item.route_lane_id, work_item.source_lane_id, work_item.lane_ordinal, \
     work_item.run_after, work_item.lease_token, work_item.epoch, work_item.attempt, work_item.failures, \
     work_item.queue_class, work_item.coalesces, \
     coalesce((SELECT lane.kind FROM lane WHERE lane.id = work_item.source_lane_id), 0) = {projection_lane} \
     FROM requested {join} work_item {index:work_item_id} ON work_item.id = requested.id"
    ),
    Lock::Update,
);

pub(crate) static FINALIZE: Statement = Statement::update(
    "work_item {index:PRIMARY}",
    sql!(
        "state = updated.state, sort_key = updated.sort_key, pending_steps = updated.pending_steps, source_lane_id = updated.source_lane_id, \
         route_lane_id = updated.route_lane_id, run_after = updated.run_after, attempt = updated.attempt, \
         failures = updated.failures, finished_at = updated.finished_at, ignored = updated.ignored, note = updated.note, \
         failure_class = coalesce(updated.failure_class, work_item.failure_class), \
         failure_message = coalesce(updated.failure_message, work_item.failure_message), \
         output_digest = updated.output_digest, lease_token = NULL, blockers = 0, \
         journal_bytes = coalesce(updated.journal_bytes, work_item.journal_bytes), \
         epoch = CASE WHEN updated.old_state = {blocked} THEN updated.epoch + 1 ELSE updated.epoch END, \
         projection_active_key = CASE WHEN updated.state = {done} OR updated.source_lane_id IS NULL THEN NULL ELSE projection_active_key END"
    ),
    "updated (ordinal, old_state, lease_token, epoch, state, sort_key, pending_steps, source_lane_id, run_after, attempt, failures, finished_at, \
     ignored, note, failure_class, failure_message, route_lane_id, output_digest, journal_bytes)",
    sql!(
        "work_item.ordinal = updated.ordinal AND work_item.state = updated.old_state \
         AND (updated.old_state = {blocked} OR work_item.lease_token = updated.lease_token) AND work_item.epoch = updated.epoch"
    ),
);

pub(crate) static RENEW: Statement = Statement::update(
    "work_item {index:work_item_id}",
    "sort_key = renewed.sort_key",
    "renewed (id, lease_token, epoch, sort_key)",
    sql!(
        "work_item.id = renewed.id AND work_item.state = {processing} \
         AND work_item.lease_token = renewed.lease_token AND work_item.epoch = renewed.epoch"
    ),
);

pub(crate) static SELECT_OWNED: Statement = Statement::select(
    "(id, lease_token, epoch)",
    sql!(
        "SELECT work_item.id, work_item.lease_token, work_item.epoch FROM requested \
     {join} work_item ON work_item.id = requested.id AND work_item.state = {processing} \
     AND work_item.lease_token = requested.lease_token AND work_item.epoch = requested.epoch"
    ),
);

static LEAVE_LANE: Statement = Statement::update(
    "work_item {index:PRIMARY}",
    "source_lane_id = NULL, route_lane_id = NULL, projection_active_key = NULL",
    "skipped (ordinal)",
    sql!("work_item.ordinal = skipped.ordinal AND work_item.state = {dead}"),
);

/// The WorkItem columns needed for finalization.
struct LockedItem {
    ordinal: i64,
    id: WorkItemId,
    event_id: EventId,
    tenant: TenantName,
    scope: Scope,
    state: WorkState,
    lanes: LaneIds,
    lane_ordinal: i64,
    run_after: Timestamp,
    lease: Option<LeaseToken>,
    epoch: u32,
    attempt: u32,
    failures: u32,
    queue_class: QueueClass,
    coalesces: Option<String>,
    /// Whether the item is in a projection lane, as a generation or a replay.
    is_projected: bool,
}

impl FromColumns for LockedItem {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        Ok(Self {
            ordinal: columns.next()?,
            id: columns.next()?,
            event_id: columns.next()?,
            tenant: columns.next()?,
            scope: columns.next()?,
            state: columns.next()?,
            lanes: columns.next()?,
            lane_ordinal: columns.next()?,
            run_after: columns.next()?,
            lease: columns.next()?,
            epoch: columns.next()?,
            attempt: columns.next()?,
            failures: columns.next()?,
            queue_class: columns.next()?,
            coalesces: columns.next()?,
            is_projected: columns.next()?,
        })
    }
}

/// New column values for a row whose execution has finished.
struct ItemUpdate {
    row: LockedItem,
    state: WorkState,
    sort_key: i64,
    pending_steps: usize,
    leaves_lanes: bool,
    run_after: Timestamp,
    attempt: u32,
    failures: u32,
    finished_at: Option<Timestamp>,
    ignored: bool,
    note: Option<String>,
    failure: Option<Failure>,
    output_digest: Option<[u8; 32]>,
    /// The size of the journal, if it changes.
    journal_bytes: Option<u64>,
    reads: RecordedReads,
    changes: Option<RunChanges>,
}

/// The changes that a group of finishes makes.
struct Plan {
    /// Locked rows that no finish has taken yet.
    rows: HashMap<WorkItemId, LockedItem>,
    lanes: LockedLanes,
    updates: Vec<ItemUpdate>,
    emitted: Vec<EmittedMessage>,
    handoffs: Vec<Handoff>,
}

/// Applies finishes in order. Returns their results and the emitted messages, which the caller must store.
pub(crate) async fn finish(
    tx: &mut Transaction<'_>,
    attempts: Vec<Attempt<Finish>>,
) -> Result<(Results<Attempted<Finish, FinishOutcome>>, Vec<EmittedMessage>), sqlx::Error> {
    if attempts.is_empty() {
        return Ok((Vec::new(), Vec::new()));
    }
    let rows = load(tx, attempts.iter().flat_map(|attempt| item_ids(&attempt.request)).collect()).await?;
    let leaving = attempts.iter().map(|attempt| &attempt.request).filter(|finish| may_leave_lanes(&finish.disposition));
    let departures: Vec<_> =
        leaving.flat_map(item_ids).filter_map(|id| rows.get(&id)).map(LockedItem::departure).collect();
    let lanes = LockedLanes::lock(tx, &departures, OnBusy::for_group(tx.connection.engine(), &attempts)).await?;
    let mut plan = Plan { rows, lanes, updates: Vec::new(), emitted: Vec::new(), handoffs: Vec::new() };
    let mut results = Vec::with_capacity(attempts.len());
    for attempt in attempts {
        let is_busy =
            item_ids(&attempt.request).filter_map(|id| plan.rows.get(&id)).any(|row| plan.lanes.is_busy(row.lanes));
        let result = if is_busy { attempt.defer() } else { Attempted::Done(plan.add(results.len(), attempt.request)?) };
        results.push(Ok(result));
    }
    for (finish, item) in write(tx, plan.updates, plan.lanes, plan.handoffs).await? {
        results[finish] = Ok(Attempted::Done(FinishOutcome::Continued(Box::new(item))));
    }
    Ok((results, plan.emitted))
}

/// An item that stays in its lanes does not lock them.
fn may_leave_lanes(disposition: &Disposition) -> bool {
    match disposition {
        Disposition::Done { .. } => true,
        Disposition::Retry { leaves_lane, .. } | Disposition::Dead { leaves_lane, .. } => *leaves_lane,
        Disposition::Wait { .. } | Disposition::Release => false,
    }
}

fn item_ids(finish: &Finish) -> impl Iterator<Item = WorkItemId> {
    std::iter::once(finish.work_item_id).chain(finish.followers.iter().map(|(id, _)| *id))
}

impl Plan {
    /// Adds the finish with the given index in the group.
    fn add(&mut self, index: usize, finish: Finish) -> Result<FinishOutcome, sqlx::Error> {
        // Only the owner's finish removes the row, so that a repeat of it in this group sees a lost lease.
        let is_owner = self.rows.get(&finish.work_item_id).is_some_and(|row| row.is_held_by(&finish));
        let Some(head) = is_owner.then(|| self.rows.remove(&finish.work_item_id)).flatten() else {
            return Ok(FinishOutcome::LeaseLost);
        };
        if let Some(handoff) = head.handoff(index, &finish) {
            // The handoff advances the lanes, once it knows which item is next.
            self.handoffs.push(handoff);
            self.update(head, finish.disposition, finish.now);
            return Ok(FinishOutcome::Applied);
        }
        let scope = head.scope.clone();
        let (offered, mut taken) = (finish.followers.len(), 0);
        let (mut next, mut followers) = (Some((head, finish.disposition)), finish.followers.into_iter());
        while let Some((row, disposition)) = next.take() {
            let (departure, is_done) = (row.departure(), matches!(disposition, Disposition::Done { .. }));
            if self.update(row, disposition, finish.now) {
                self.lanes.advance(departure)?;
            }
            if is_done && let Some((id, disposition)) = followers.next() {
                next = self.take_follower(id, &scope).map(|row| (row, disposition));
                taken += usize::from(next.is_some());
            }
        }
        Ok(if taken == offered { FinishOutcome::Applied } else { FinishOutcome::Truncated(taken) })
    }

    /// Takes a follower's row as if it had been claimed, provided that it now heads its lanes and was not drained.
    fn take_follower(&mut self, id: WorkItemId, scope: &Scope) -> Option<LockedItem> {
        let row = self.rows.get(&id).filter(|row| row.scope == *scope && !row.is_projected)?;
        let row = self.lanes.take_promoted(row.ordinal).then(|| self.rows.remove(&id))??;
        Some(LockedItem { attempt: row.attempt + 1, ..row })
    }

    /// Adds a row's update and its messages. Returns `true` if its lanes must advance.
    fn update(&mut self, row: LockedItem, disposition: Disposition, now: Timestamp) -> bool {
        let (update, messages) = ItemUpdate::new(row, disposition, now);
        self.emitted.extend(messages.into_iter().map(|message| EmittedMessage {
            event_id: Some(update.row.event_id),
            work_item_id: Some(update.row.id),
            key: None,
            tenant: update.row.tenant.clone(),
            queue_class: update.row.queue_class,
            message,
            now,
        }));
        let advances_lanes = update.advances_lanes();
        self.updates.push(update);
        advances_lanes
    }
}

/// Writes the updates and the lanes. Returns each claimed successor with the index of its finish request.
async fn write(
    tx: &mut Transaction<'_>,
    mut updates: Vec<ItemUpdate>,
    mut lanes: LockedLanes,
    handoffs: Vec<Handoff>,
) -> Result<Vec<(usize, ClaimedWorkItem)>, sqlx::Error> {
    for update in &updates {
        tx.count_work_items(&update.row.scope, Some(update.row.state), update.state, 1);
        if let (WorkState::Dead, Some(at)) = (update.state, update.finished_at) {
            let key = IncidentKey::new(IncidentKind::DeadWorkItem, &update.row.tenant, &update.row.scope.pack);
            tx.incidents.count(key, update.row.id, at);
        }
        tx.work_changed |= matches!(update.state, WorkState::Ready | WorkState::Delayed);
    }
    flows::write(tx, updates.iter_mut().filter_map(|update| update.changes.take()).collect()).await?;
    let records = updates.iter_mut().filter_map(ItemUpdate::take_reads).collect();
    FINALIZE.write_exact(&mut tx.connection, updates, ItemUpdate::bind).await?;
    records::insert(tx, records).await?;
    let successors = handoff::supersede(tx, &mut lanes, handoffs).await?;
    lanes.save(tx).await?;
    handoff::claim(tx, successors).await
}

impl LockedItem {
    fn departure(&self) -> Departure {
        if self.state == WorkState::Blocked {
            Departure { lanes: self.lanes, after: self.lane_ordinal }
        } else {
            Departure::of_head(self.lanes)
        }
    }

    fn is_held_by(&self, finish: &Finish) -> bool {
        self.state == WorkState::Processing && self.lease == Some(finish.lease) && self.epoch == finish.epoch
    }

    /// Returns a handoff if the item succeeded, coalesces, and the caller asked for a successor.
    fn handoff(&self, index: usize, finish: &Finish) -> Option<Handoff> {
        let succeeded = matches!(finish.disposition, Disposition::Done { .. });
        Some(Handoff {
            finish_index: index,
            lanes: (succeeded && self.lanes.source.is_some()).then_some(self.lanes)?,
            scope: self.scope.clone(),
            route: self.coalesces.clone()?,
            queue_class: self.queue_class,
            successor: finish.successor?,
            now: finish.now,
        })
    }
}

impl ItemUpdate {
    /// Computes the row update for `disposition`, and returns it with the emitted messages.
    fn new(row: LockedItem, disposition: Disposition, now: Timestamp) -> (Self, Vec<NewMessage>) {
        let mut update = Self {
            state: WorkState::Ready,
            sort_key: row.lane_ordinal,
            pending_steps: 0,
            leaves_lanes: false,
            run_after: row.run_after,
            attempt: row.attempt,
            failures: row.failures,
            finished_at: None,
            ignored: false,
            note: None,
            failure: None,
            output_digest: None,
            journal_bytes: disposition.changes().and_then(|changes| Some(changes.journal.as_ref()?.bytes)),
            reads: RecordedReads::NONE,
            changes: None,
            row,
        };
        match disposition {
            Disposition::Done { note, ignored, messages, record, changes } => {
                update.output_digest = (record != RunRecord::empty()).then_some(record.output_digest);
                update.reads = record.reads;
                update.changes = changes.map(|changes| RunChanges { work_item: update.row.id, changes, now });
                update.state = WorkState::Done;
                update.finished_at = Some(now);
                (update.note, update.ignored) = (note, ignored);
                return (update, messages);
            }
            Disposition::Wait { messages, reads, changes } => {
                update.reads = reads;
                update.changes = Some(RunChanges { work_item: update.row.id, changes, now });
                match messages.len() {
                    0 => update.attempt = update.attempt.saturating_sub(1),
                    steps => (update.state, update.pending_steps) = (WorkState::Waiting, steps),
                }
                return (update, messages);
            }
            Disposition::Retry { failure, run_after, leaves_lane } => {
                update.state = WorkState::Delayed;
                update.sort_key = run_after.as_millis();
                update.run_after = run_after;
                // A projection's active item stays at the head, so that its successor waits until it is terminal.
                update.leaves_lanes = leaves_lane && !update.row.is_projected;
                update.failures += u32::from(failure.class.spends_budget());
                update.failure = Some(failure);
            }
            Disposition::Dead { failure, leaves_lane, changes } => {
                update.changes = changes.map(|changes| RunChanges { work_item: update.row.id, changes, now });
                update.state = WorkState::Dead;
                update.finished_at = Some(now);
                update.leaves_lanes = leaves_lane;
                update.failures += 1;
                update.failure = Some(failure);
            }
            Disposition::Release => update.attempt = update.attempt.saturating_sub(1),
        }
        (update, Vec::new())
    }

    /// Takes the reads recorded by a successful run, if any.
    fn take_reads(&mut self) -> Option<(i64, RecordedReads)> {
        let reads = std::mem::replace(&mut self.reads, RecordedReads::NONE);
        (reads != RecordedReads::NONE).then_some((self.row.ordinal, reads))
    }

    /// Returns `true` if the item's successors become the heads of its lanes.
    fn advances_lanes(&self) -> bool {
        releases_lanes(self.state, self.leaves_lanes)
    }

    fn bind(values: &mut Values, update: Self) {
        values.push(update.row.ordinal).push(update.row.state).push(update.row.lease).push(update.row.epoch);
        values.push(update.state).push(update.sort_key).push(update.pending_steps);
        let lanes = if update.leaves_lanes { LaneIds::default() } else { update.row.lanes };
        values.push(lanes.source).push(update.run_after);
        values.push(update.attempt).push(update.failures).push(update.finished_at);
        values.push(update.ignored).push(update.note);
        let (class, message) = update.failure.map(|failure| (failure.class, failure.message)).unzip();
        values.push(class).push(message).push(lanes.route);
        values.push(update.output_digest).push(update.journal_bytes);
    }
}

/// Extends leases. Returns, for each renewal, the items that its caller still owns.
pub(crate) async fn renew(
    tx: &mut Transaction<'_>,
    renewals: Vec<Renewal>,
) -> Result<Results<Vec<WorkItemId>>, sqlx::Error> {
    let mut leases = Vec::new();
    for renewal in &renewals {
        tx.load_time().await?;
        let until = tx.time(renewal.now) + renewal.lease_duration;
        leases.extend(renewal.rows.iter().map(|row| (*row, until)));
    }
    let expected = leases.len();
    let renewed = RENEW
        .execute(&mut tx.connection, leases, |values, ((id, lease, epoch), until)| {
            values.push(id).push(lease).push(epoch).push(until);
        })
        .await?;
    if usize::try_from(renewed) == Ok(expected) {
        let all_ids = |renewal: Renewal| Ok(renewal.rows.into_iter().map(|(id, _, _)| id).collect());
        return Ok(renewals.into_iter().map(all_ids).collect());
    }
    filter_owned(tx, renewals).await
}

/// Determines which leases are still owned after the update matched fewer rows than requested.
async fn filter_owned(
    tx: &mut Transaction<'_>,
    renewals: Vec<Renewal>,
) -> Result<Results<Vec<WorkItemId>>, sqlx::Error> {
    let leases = renewals.iter().flat_map(|renewal| renewal.rows.iter().copied()).collect();
    let renewed: HashSet<(WorkItemId, LeaseToken, u32)> = SELECT_OWNED
        .fetch(
            &mut tx.connection,
            leases,
            |values, (id, lease, epoch)| {
                values.push(id).push(lease).push(epoch);
            },
            FromColumns::read,
        )
        .await?
        .into_iter()
        .collect();
    let owned_ids = |renewal: Renewal| {
        Ok(renewal.rows.into_iter().filter(|row| renewed.contains(row)).map(|(id, _, _)| id).collect())
    };
    Ok(renewals.into_iter().map(owned_ids).collect())
}

/// Removes dead heads from the lanes that they block. Returns whether each item was such a head.
pub(super) async fn skip_dead(tx: &mut Transaction<'_>, id: WorkItemId) -> Result<bool, sqlx::Error> {
    let row = load(tx, vec![id]).await?.remove(&id);
    let Some(head) = row.filter(|row| row.state == WorkState::Dead && !row.lanes.is_empty()) else { return Ok(false) };
    leave_lanes(tx, vec![(head.ordinal, head.lanes)]).await?;
    Ok(true)
}

/// Removes dead WorkItems, given by ordinal, from their lanes and advances those lanes.
pub(crate) async fn leave_lanes(tx: &mut Transaction<'_>, dead_heads: Vec<(i64, LaneIds)>) -> Result<(), sqlx::Error> {
    let ordinals = dead_heads.iter().map(|(ordinal, _)| *ordinal).collect();
    LEAVE_LANE.write_exact(&mut tx.connection, ordinals, Values::bind_one).await?;
    promotion::leave(tx, dead_heads).await
}

async fn load(
    tx: &mut Transaction<'_>,
    mut ids: Vec<WorkItemId>,
) -> Result<HashMap<WorkItemId, LockedItem>, sqlx::Error> {
    ids.sort_unstable();
    ids.dedup();
    let rows = LOAD.fetch(&mut tx.connection, ids, Values::bind_one, LockedItem::read).await?;
    Ok(rows.into_iter().map(|row| (row.id, row)).collect())
}
