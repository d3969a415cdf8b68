//! Finalization: records execution results, advances lanes and collects emitted messages in one transaction.
//!
//! A [`Finish`] ends an execution, but not always its run: a run that awaits a step finishes with
//! [`Disposition::Wait`]. Each new request is then admitted directly (see `flows::direct`) or emitted as a message. The
//! caller is `executor::finish`.
//!
//! The lanes here order WorkItems, and are not the timeline's Destination Lanes. A *follower* is an item that was
//! executed right after the head of its lane, without a claim. A *group* is the finishes that share a transaction.
//!
//! Invariant: only the lease holder can change a row. State, token and epoch are checked in memory and again in the
//! update's predicate. A follower has no lease of its own. It is only changed together with its leased head, once the
//! items before it have left its lanes. A [`Continuation`] has none either. Its epoch shows that nobody has claimed the
//! item, and its outcomes can be recorded only once.
//!
//! A group takes three round trips: lock the items, the states that they change and the steps that they continued
//! with; lock their lanes and read the successors; then write and commit. Runs that only suspend skip the second. On
//! a server, children that end take one more to lock their parents.

mod accounts;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::account::{AccountStamp, Accounts};
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::flow::{FlowChanges, GuestUsage};
use forebay_core::model::ids::{EventId, LeaseToken, MessageId, WorkItemId};
use forebay_core::model::journal::{JournalUpdate, outcome_bytes};
use forebay_core::model::message::NewMessage;
use forebay_core::model::names::TenantName;
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::reading::{RecordedReads, RunRecord};
use forebay_core::model::storage::Usage;
use forebay_core::model::tags::Tags;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{ClaimedWorkItem, Conclusion, WorkState};
use forebay_sql::{Lock, Query, ReadBatch, ReadHandle, SqlError, columns, query, row_struct};

use super::claim::Renewal;
use super::contention::{Attempt, Attempted, OnBusy};
use super::finish::{AttemptOutcome, Continuation, Disposition, Finish, FinishAuthority, FinishOutcome};
use super::handoff::{self, Handoff};
use super::lane::LaneIds;
use super::promotion::{Departure, LockedLanes};
use super::readings;
use super::tags::{self, TagChange};
use crate::catalog::blobs::references;
use crate::commit::transaction::effects::Ending;
use crate::commit::transaction::emitted::EmittedMessage;
use crate::commit::transaction::milestone::Milestone;
use crate::commit::transaction::{Results, Scope, Transaction};
use crate::delivery::messages::transitions::{MessageSet, OwnerRequest};
use crate::delivery::shards::ShardSet;
use crate::flows::direct::InFlight;
use crate::flows::journal::{Admissions, DirectAdmission, FinishedStep};
use crate::flows::logs::StoredLogs;
use crate::flows::records::LockedRecords;
use crate::flows::{self, RunChanges, journal};

pub(crate) const LOAD: &str = "
    SELECT ordinal, id, event_id, tenant, pack, work_type, generation, state, route_lane_id, source_lane_id,
        lane_ordinal, run_after, lease_token AS lease, epoch, attempt, failures, queue_class, coalesces, journal_bytes,
        tags, coalesce(length(progress), 0) AS progress_bytes, origin, woken AS is_woken, wake_at, has_timers, accounts,
        (SELECT current_accounts FROM tenant WHERE tenant.name = work_item.tenant) AS current_accounts,
        CASE WHEN parent_step IS NOT NULL THEN parent_id END AS awaited_by,
        coalesce((SELECT kind FROM lane WHERE lane.id = source_lane_id), 0) = {projection_lane} AS is_projected
    FROM {batch} {join} work_item {index:work_item_id} ON id = :id FOR UPDATE OF work_item";

const LOCK_PARENT: &str = "
    SELECT id FROM {batch} {join} work_item {index:work_item_id} ON id = :id FOR UPDATE OF work_item";

/// A follower is still blocked and has no lease. Its epoch advances as if it had been claimed.
pub(crate) const FINALIZE: &str = "
    UPDATE work_item {index:PRIMARY}
    SET state = :state, sort_key = :sort_key, woken = 0, source_lane_id = :source_lane,
        route_lane_id = :route_lane, run_after = :run_after, attempt = :attempt, failures = :failures,
        finished_at = :finished_at, conclusion = :conclusion, note = :note, output_digest = :output_digest,
        failure_class = coalesce(:failure_class, failure_class),
        failure_message = coalesce(:failure_message, failure_message),
        journal_bytes = :journal_bytes, input_bytes = input_bytes + :input_bytes,
        guest_usage = coalesce(:guest_usage, guest_usage), began_at = coalesce(:began_at, began_at), wake_at = :wake_at,
        progress = coalesce(:progress, progress), lease_token = NULL, blockers = 0, crashes = 0,
        epoch = CASE WHEN :old_state = {blocked} THEN :epoch + 1 ELSE :epoch END,
        projection_active_key = CASE WHEN :state = {done} OR :source_lane IS NULL THEN NULL ELSE projection_active_key END
    FROM {batch} WHERE ordinal = :ordinal AND state = :old_state AND epoch = :epoch
        AND (:old_state <> {processing} OR lease_token = :lease)";

/// For a locked item that goes on waiting until the same `wake_at`. Unlike [`FINALIZE`], this touches no index.
pub(crate) const RESIZE_JOURNAL: &str = "
    UPDATE work_item {index:PRIMARY}
    SET journal_bytes = :journal_bytes, input_bytes = input_bytes + :input_bytes,
        guest_usage = coalesce(:guest_usage, guest_usage), progress = coalesce(:progress, progress)
    FROM {batch} WHERE ordinal = :ordinal";

/// The columns that most runs never set.
const SET_RARE_COLUMNS: &str = "
    UPDATE work_item {index:PRIMARY}
    SET has_timers = :has_timers, cancellation = coalesce(:cancellation, cancellation), result = :result
    FROM {batch} WHERE ordinal = :ordinal";

pub(crate) const RENEW: &str = "
    UPDATE work_item {index:work_item_id} SET sort_key = :until
    FROM {batch} WHERE id = :id AND state = {processing} AND lease_token = :lease AND epoch = :epoch";

pub(crate) const SELECT_OWNED: &str = "
    SELECT id, lease_token, epoch
    FROM {batch} {join} work_item ON id = :id AND state = {processing} AND lease_token = :lease AND epoch = :epoch";

row_struct! {
    /// The WorkItem columns needed for finalization.
    struct LockedItem {
        ordinal: i64,
        id: WorkItemId,
        event_id: EventId,
        tenant: TenantName,
        scope: Scope,
        origin: RunOrigin,
        accounts: AccountStamp,
        current_accounts: Accounts,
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
        tags: Option<Tags>,
        progress_bytes: u64,
        journal_bytes: u64,
        /// Whether a step has finished that the execution may not have seen.
        is_woken: bool,
        wake_at: Option<Timestamp>,
        /// Whether it has ever started a step that has a timer.
        has_timers: bool,
        /// Its parent, if that waits for it.
        awaited_by: Option<WorkItemId>,
        /// Whether the item is in a projection lane, as a generation or an operator's replay.
        is_projected: bool,
    }
}

/// New column values for a row whose execution has finished.
struct ItemUpdate {
    row: LockedItem,
    state: WorkState,
    sort_key: i64,
    leaves_lanes: bool,
    run_after: Timestamp,
    attempt: u32,
    failures: u32,
    finished_at: Option<Timestamp>,
    conclusion: Conclusion,
    note: Option<String>,
    failure: Option<Failure>,
    output_digest: Option<[u8; 32]>,
    guest_usage: Option<[u8; 32]>,
    began_at: Option<Timestamp>,
    wake_at: Option<Timestamp>,
    journal_bytes: u64,
    /// The size of the input and reads that this execution records outside the journal.
    input_bytes: usize,
    /// The change of the size of the log.
    log_bytes: i64,
    /// Replaces the stored progress.
    progress: Option<Bytes>,
    reads: RecordedReads,
    changes: Option<RunChanges>,
}

/// The changes that a group of finishes makes.
struct Plan<'s> {
    /// Locked rows that no finish has taken yet.
    rows: HashMap<WorkItemId, LockedItem>,
    lanes: LockedLanes,
    updates: Vec<ItemUpdate>,
    emitted: Vec<EmittedMessage>,
    handoffs: Vec<Handoff>,
    /// The messages of the queued steps that runs continued with. It also checks the leases of shards.
    messages: MessageSet<'s>,
    /// The direct attempts that runs continued with.
    direct: InFlight,
    /// The outcomes of those steps, if the continuation applies.
    finished: Vec<FinishedStep>,
    admissions: Admissions,
    /// The database's time, if claims use its clock.
    database_now: Option<Timestamp>,
}

/// The queries of a group's first round trip.
struct FinishReads {
    messages: ReadHandle,
    items: ReadHandle,
    direct: ReadHandle,
    logs: ReadHandle,
    states: ReadHandle,
}

impl FinishReads {
    fn add(reads: &mut ReadBatch, attempts: &[Attempt<Finish>]) -> Self {
        let finishes = || attempts.iter().map(|attempt| &attempt.request);
        let mut message_ids = Vec::new();
        let mut direct_attempts = Vec::new();
        for outcome in finishes().flat_map(Finish::outcomes) {
            match outcome.direct {
                Some(attempt) => direct_attempts.push(attempt),
                None => message_ids.push(outcome.record.id),
            }
        }
        // Messages are locked before WorkItems, as when outcomes are recorded on their own.
        let messages = MessageSet::lock(reads, message_ids);
        let items = lock_items(reads, finishes().flat_map(item_ids).collect());
        // The lock on a WorkItem protects the rows of its steps, so they are read after it is taken.
        let direct = InFlight::read(reads, direct_attempts.into_iter());
        let logs = StoredLogs::read(reads, finishes().flat_map(Finish::logging_items).collect());
        let changed_states = finishes().flat_map(Finish::changes).filter_map(|changes| changes.state.as_ref());
        let states = LockedRecords::lock(reads, changed_states.map(|(id, _)| id));
        Self { messages, items, direct, logs, states }
    }
}

/// Applies finishes in order. Returns their results and the emitted messages, which the caller must store.
pub(crate) async fn finish(
    tx: &mut Transaction<'_>,
    shards: &mut ShardSet,
    mut attempts: Vec<Attempt<Finish>>,
) -> Result<(Results<Attempted<Finish, FinishOutcome>>, Vec<EmittedMessage>), SqlError> {
    if attempts.is_empty() {
        return Ok((Vec::new(), Vec::new()));
    }
    // On a server, finishes need the shards only to check leases, which are rarely lost. The first attempt leaves that to
    // the commit.
    let presumes_leases = tx.connection.engine().is_server() && tx.attempt == 0;
    if presumes_leases {
        shards.presume_leases();
    }
    let (locked, handles) = if !presumes_leases && attempts.iter().any(|attempt| attempt.request.needs_shards()) {
        shards.load_with(tx, |reads| FinishReads::add(reads, &attempts)).await?
    } else {
        let mut reads = ReadBatch::default();
        let handles = FinishReads::add(&mut reads, &attempts);
        (reads.fetch(&mut tx.connection).await?, handles)
    };
    let messages = MessageSet::receive(tx, shards, &locked, handles.messages)?;
    let states = LockedRecords::receive(&locked, handles.states)?;
    let logs = StoredLogs::receive(&locked, handles.logs)?;
    let items: Vec<LockedItem> = locked.read(handles.items)?;
    let rows: HashMap<_, _> = items.into_iter().map(|row| (row.id, row)).collect();
    for attempt in &mut attempts {
        accounts::fence(tx, &mut attempt.request, &rows).await?;
    }
    let finishes = || attempts.iter().map(|attempt| &attempt.request);

    // Which parents and lanes to lock is known only from those rows.
    let leaving = finishes().filter(|finish| may_leave_lanes(&finish.disposition));
    let departures: Vec<_> =
        leaving.flat_map(item_ids).filter_map(|id| rows.get(&id)).map(LockedItem::departure).collect();
    let on_busy = OnBusy::for_group(tx.connection.engine(), &attempts);
    let parents = finishes().flat_map(|finish| parents_to_wake(finish, &rows)).collect();
    let busy_parents = lock_parents(tx, parents, &rows, on_busy).await?;
    let is_waking_busy_parent =
        Vec::from_iter(finishes().map(|finish| parents_to_wake(finish, &rows).any(|id| busy_parents.contains(&id))));
    let lanes = LockedLanes::lock(tx, &departures, on_busy).await?;

    // Every finish is decided in memory first, so that the whole group shares its writes.
    let database_now = tx.database_time().map(|time| time.now);
    // A finish that was made before a step was accepted has the old time.
    let has_old_time = finishes().any(|finish| tx.correction(finish.now) != 0);
    let database_now = database_now.or(tx.latest_step.filter(|_| has_old_time).map(|latest| latest.now));
    let mut plan = Plan {
        rows,
        lanes,
        updates: Vec::new(),
        emitted: Vec::new(),
        handoffs: Vec::new(),
        messages,
        direct: InFlight::receive(&locked, handles.direct)?,
        finished: Vec::new(),
        admissions: Admissions::new(),
        database_now,
    };
    let mut results = Vec::with_capacity(attempts.len());
    for (index, attempt) in attempts.into_iter().enumerate() {
        if is_waking_busy_parent[index] || plan.has_busy_lane(&attempt.request) {
            // Waiting for another transaction's lock would hold up the rest of the group.
            results.push(Ok(attempt.defer()));
        } else {
            results.push(Ok(Attempted::Done(plan.add(tx, index, attempt.request)?)));
        }
    }

    write_logs(tx, logs, &mut plan.updates);
    let Plan { updates, finished, admissions, lanes, handoffs, .. } = plan;
    for (index, item) in write(tx, updates, finished, admissions, lanes, states, handoffs).await? {
        results[index] = Ok(Attempted::Done(FinishOutcome::Continued(Box::new(item))));
    }
    plan.messages.save(tx).await?;
    for timer in plan.emitted.iter().filter(|emitted| emitted.message.action.is_some()) {
        references::add(tx, timer.message.id.as_bytes(), &timer.tenant, &timer.message.body).await?;
    }
    Ok((results, plan.emitted))
}

/// Returns the parents that wait for the items that `finish` may end.
fn parents_to_wake(finish: &Finish, rows: &HashMap<WorkItemId, LockedItem>) -> impl Iterator<Item = WorkItemId> {
    let ends = matches!(finish.disposition, Disposition::Done { .. } | Disposition::Dead { .. });
    item_ids(finish).filter_map(move |id| if ends { rows.get(&id)?.awaited_by } else { None })
}

/// Locks `parents`, and returns those that were skipped. Waiting for them would often deadlock, because their group may
/// need a parent that is among the `rows` of this one.
async fn lock_parents(
    tx: &mut Transaction<'_>,
    parents: BTreeSet<WorkItemId>,
    rows: &HashMap<WorkItemId, LockedItem>,
    on_busy: OnBusy,
) -> Result<BTreeSet<WorkItemId>, SqlError> {
    if !tx.connection.engine().is_server() {
        return Ok(BTreeSet::new());
    }
    // Siblings could not proceed without each other.
    let are_siblings = parents.len() == 1 && rows.values().all(|row| row.awaited_by.as_ref() == parents.first());
    let lock = if on_busy == OnBusy::Wait || are_siblings { Lock::Update } else { Lock::SkipLocked };
    let mut reads = ReadBatch::default();
    let locked = reads.add(parents.iter().map(|&id| query!(LOCK_PARENT, id).with_lock(lock)));
    // The locking read omits both busy and missing parents. A plain read tells them apart.
    let existing = reads.add(parents.iter().map(|&id| query!(LOCK_PARENT, id).with_lock(Lock::None)));
    let results = reads.fetch(&mut tx.connection).await?;
    let locked = BTreeSet::from_iter(results.read(locked)?);
    let existing = BTreeSet::from_iter(results.read(existing)?);
    Ok(&existing - &locked)
}

/// An item that stays in its lanes does not lock them.
fn may_leave_lanes(disposition: &Disposition) -> bool {
    match disposition {
        Disposition::Done { .. } => true,
        Disposition::Retry { leaves_lane, .. } | Disposition::Dead { leaves_lane, .. } => *leaves_lane,
        Disposition::Wait { .. } | Disposition::Release | Disposition::Postpone { .. } => false,
    }
}

fn item_ids(finish: &Finish) -> impl Iterator<Item = WorkItemId> {
    std::iter::once(finish.work_item_id).chain(finish.followers.iter().map(|(id, _)| *id))
}

impl Plan<'_> {
    /// Returns `true` if another transaction holds a lane of one of the items of `finish`.
    fn has_busy_lane(&self, finish: &Finish) -> bool {
        item_ids(finish).filter_map(|id| self.rows.get(&id)).any(|row| self.lanes.is_busy(row.lanes))
    }

    /// Adds the finish with the given index in the group.
    fn add(&mut self, tx: &mut Transaction<'_>, index: usize, mut finish: Finish) -> Result<FinishOutcome, SqlError> {
        let head = match &finish.authority {
            FinishAuthority::Lease(lease) => self.take_leased(&finish, *lease),
            FinishAuthority::Continuation(continuation) => self.take_resident(tx, &finish, continuation),
        };
        let Some(head) = head else { return Ok(FinishOutcome::NotRecorded) };
        if !finish.admissions.is_empty() {
            // The quota may have begun to hold the run since its claim. Its steps then wait in their lanes (QUO-4).
            let is_held = tx.tenants.quota_holds_runs(&head.tenant, head.origin);
            let admitted = if is_held { Vec::new() } else { self.admit(tx, &head.tenant, &mut finish) };
            self.update(head, finish.disposition, finish.now);
            return Ok(FinishOutcome::Admitted(admitted));
        }
        if let Some(handoff) = head.handoff(index, &finish) {
            // The handoff advances the lanes, once it knows which item is next.
            self.handoffs.push(handoff);
            self.update(head, finish.disposition, finish.now);
            return Ok(FinishOutcome::Applied);
        }
        self.add_with_followers(head, finish)
    }

    /// Adds `head`, and then each follower for as long as the item before it is done and it can be taken.
    fn add_with_followers(&mut self, head: LockedItem, finish: Finish) -> Result<FinishOutcome, SqlError> {
        let scope = head.scope.clone();
        let offered = finish.followers.len();
        let mut taken = 0;
        let mut next = Some((head, finish.disposition));
        let mut followers = finish.followers.into_iter();
        while let Some((row, disposition)) = next.take() {
            let departure = row.departure();
            let is_done = matches!(disposition, Disposition::Done { .. });
            let advances_lanes = self.update(row, disposition, finish.now);
            if advances_lanes {
                self.lanes.advance(departure)?;
            }
            if is_done
                && let Some((id, disposition)) = followers.next()
                && let Some(row) = self.take_follower(id, &scope)
            {
                next = Some((row, disposition));
                taken += 1;
            }
        }
        let last = self.updates.last().expect("the head has been added");
        Ok(match &last.failure {
            Some(failure) if failure.class == FailureClass::AccountChanged => FinishOutcome::AccountChanged(taken),
            None if last.state == WorkState::Delayed => FinishOutcome::Postponed(taken),
            _ if taken == offered => FinishOutcome::Applied,
            _ => FinishOutcome::Truncated(taken),
        })
    }

    /// Only the owner's finish takes the row, so that a repeat of it in this group sees a lost lease.
    fn take_leased(&mut self, finish: &Finish, lease: LeaseToken) -> Option<LockedItem> {
        if !self.rows.get(&finish.work_item_id)?.is_held_by(lease, finish.epoch) {
            return None;
        }
        self.rows.remove(&finish.work_item_id)
    }

    /// Records the outcomes of a continuation, and takes its row as if they had made it ready and it had been claimed.
    fn take_resident(
        &mut self,
        tx: &mut Transaction<'_>,
        finish: &Finish,
        Continuation { generation, outcomes }: &Continuation,
    ) -> Option<LockedItem> {
        let id = finish.work_item_id;
        let row = self.rows.get(&id)?;
        let is_current = matches!(row.state, WorkState::Waiting | WorkState::Ready)
            && (row.epoch, row.scope.generation) == (finish.epoch, *generation)
            && !tx.tenants.holds_runs(&row.tenant, &row.scope.pack, row.origin);
        if !is_current || outcomes.is_empty() {
            return None;
        }
        // All outcomes are checked before any is recorded, because a refused continuation must change nothing.
        for outcome in outcomes {
            if !self.take_attempt(id, outcome) {
                return None;
            }
        }
        let mut row = self.rows.remove(&id)?;
        for AttemptOutcome { lease, direct, record } in outcomes {
            let step = match direct {
                Some(attempt) => attempt.finished_by(record),
                None => {
                    self.messages.record(OwnerRequest { lease: *lease, items: vec![record.clone()], now: finish.now });
                    self.messages.take_finished_step(record.id)
                }
            };
            let step = step.expect("an awaited response ends its step");
            let bytes = outcome_bytes(&step.outcome);
            tx.usage.add(&row.tenant, Usage::bytes(bytes));
            row.journal_bytes += bytes;
            self.finished.push(step);
        }
        // If the item is ready, something that the resident run may not have seen has woken it.
        row.is_woken = row.state == WorkState::Ready;
        // Waking subtracted one from the attempt, for the next claim to add again. This stands in for that claim.
        row.attempt += u32::from(row.is_woken);
        Some(row)
    }

    /// Returns `true` if `outcome` is a response that ends an outstanding step of the run. A direct attempt is
    /// taken out of `self.direct` in the process.
    fn take_attempt(&mut self, run: WorkItemId, AttemptOutcome { lease, direct, record }: &AttemptOutcome) -> bool {
        if record.response().is_none() {
            return false;
        }
        match direct {
            Some(attempt) => attempt.run == run && self.direct.take(attempt, lease),
            None => self.messages.accepts_outcome(run, lease, record),
        }
    }

    /// Takes the steps that can be attempted directly out of the messages of a suspension, and returns their IDs.
    fn admit(&mut self, tx: &Transaction<'_>, tenant: &TenantName, finish: &mut Finish) -> Vec<MessageId> {
        let Disposition::Wait { messages, .. } = &mut finish.disposition else { return Vec::new() };
        let leases: HashMap<_, _> = finish.admissions.iter().copied().collect();
        let mut admitted = Vec::new();
        for message in std::mem::take(messages) {
            if let Some(lease) = leases.get(&message.id)
                && message.due_after == Some(Duration::ZERO)
                && message.expire_at.is_none_or(|expire_at| tx.time(finish.now).now < expire_at)
                && lease.shard == tx.partitions.shard_of(tenant, &message, tx.context.shard_count)
                && self.messages.fence_admission(lease, finish.now)
            {
                admitted.push(message.id);
                self.admissions
                    .insert(message.id, DirectAdmission { epoch: lease.shard_epoch(), at: finish.now, message });
            } else {
                messages.push(message);
            }
        }
        admitted
    }

    /// Takes a follower's row as if it had been claimed, provided that it now heads its lanes and was not drained.
    fn take_follower(&mut self, id: WorkItemId, scope: &Scope) -> Option<LockedItem> {
        let row = self.rows.get(&id)?;
        if row.scope != *scope || row.is_projected || !self.lanes.take_promoted(row.ordinal) {
            return None;
        }
        let row = self.rows.remove(&id)?;
        Some(LockedItem { attempt: row.attempt + 1, ..row })
    }

    /// Adds a row's update and its messages. Returns `true` if its lanes must advance.
    fn update(&mut self, row: LockedItem, mut disposition: Disposition, now: Timestamp) -> bool {
        // Claims compare the delay with the database's clock, so the host's clock must not affect its length.
        if let Disposition::Retry { run_after, .. } | Disposition::Postpone { run_after } = &mut disposition
            && let Some(database_now) = self.database_now
        {
            *run_after = database_now + run_after.since(now);
        }
        let (mut update, messages) = ItemUpdate::new(row, disposition, now);
        update.wake_at = update.next_wake_at(self.database_now.unwrap_or(now));
        self.emitted.extend(messages.into_iter().map(|message| EmittedMessage {
            event_id: Some(update.row.event_id),
            work_item_id: Some(update.row.id),
            key: None,
            tenant: update.row.tenant.clone(),
            accounts: update.row.accounts.clone(),
            queue_class: update.row.queue_class,
            message,
            admitted_in: None,
            now,
        }));
        let advances_lanes = update.advances_lanes();
        self.updates.push(update);
        advances_lanes
    }
}

/// Stores the logs of `updates`, and tells each by how much its log has grown.
fn write_logs(tx: &mut Transaction<'_>, mut logs: StoredLogs, updates: &mut [ItemUpdate]) {
    for update in updates {
        if let Some(RunChanges { work_item, changes, .. }) = &mut update.changes {
            update.log_bytes = logs.add(*work_item, std::mem::take(&mut changes.log));
        }
    }
    logs.write(tx);
}

/// Writes the updates and the lanes. Returns each claimed successor with the index of its finish request.
async fn write(
    tx: &mut Transaction<'_>,
    mut updates: Vec<ItemUpdate>,
    finished: Vec<FinishedStep>,
    admissions: Admissions,
    mut lanes: LockedLanes,
    states: LockedRecords,
    handoffs: Vec<Handoff>,
) -> Result<Vec<(usize, ClaimedWorkItem)>, SqlError> {
    for update in &updates {
        tx.count_concluded(&update.row.scope, Some(update.row.state), update.state, update.conclusion);
        tx.usage.add(&update.row.tenant, update.usage_change());
        if update.may_notify() {
            tx.notifications.end(update.row.id);
        }
        if update.state.is_terminal() {
            tx.milestones.push((update.row.id, Milestone::Ended));
        }
        tx.work_changed |= matches!(update.state, WorkState::Ready | WorkState::Delayed);
        if let Some(at) = update.finished_at
            && (update.row.awaited_by.is_some() || update.has_timers())
        {
            tx.effects.end(update.row.id, Ending::Finished, at);
        }
    }
    tx.connection.buffer(updates.iter().filter_map(ItemUpdate::set_rare_columns));
    tags::write(tx, updates.iter().filter_map(ItemUpdate::tag_change).collect());
    let changes = updates.iter_mut().filter_map(|update| update.changes.take()).collect();
    flows::write(tx, changes, finished, admissions, &states).await?;
    let records: Vec<_> = updates.iter_mut().filter_map(ItemUpdate::take_reads).collect();
    let (waiting, updates): (Vec<_>, Vec<_>) = updates.into_iter().partition(ItemUpdate::goes_on_waiting);
    tx.connection.buffer_exact(waiting.iter().map(|update| {
        query!(
            RESIZE_JOURNAL,
            ordinal = update.row.ordinal,
            journal_bytes = update.journal_bytes,
            input_bytes = update.replaced_bytes(),
            progress = update.progress.clone(),
            guest_usage = update.guest_usage
        )
    }));
    tx.connection.buffer_exact(updates.into_iter().map(ItemUpdate::into_query));
    tx.connection.buffer(records.into_iter().map(|(ordinal, reads)| readings::insert(ordinal, reads)));
    let successors = handoff::supersede(tx, &mut lanes, handoffs).await?;
    lanes.save(tx);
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

    fn run_changes(&self, changes: Box<FlowChanges>, now: Timestamp) -> RunChanges {
        RunChanges { work_item: self.id, accounts: self.accounts.clone(), changes, now }
    }

    fn is_held_by(&self, lease: LeaseToken, epoch: u32) -> bool {
        self.state == WorkState::Processing && self.lease == Some(lease) && self.epoch == epoch
    }

    /// Returns a handoff if the item succeeded, coalesces, and the caller asked for a successor.
    fn handoff(&self, index: usize, finish: &Finish) -> Option<Handoff> {
        let succeeded = matches!(finish.disposition, Disposition::Done { .. })
            && !finish.disposition.changes().is_some_and(FlowChanges::has_successor);
        if !succeeded || self.lanes.source.is_none() {
            return None;
        }
        Some(Handoff {
            finish_index: index,
            lanes: self.lanes,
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
        let changes = disposition.changes();
        let journal = changes.and_then(|changes| changes.journal.as_ref());
        let can_continue = row.is_woken || journal.is_some_and(|journal| journal.can_continue);
        let mut update = Self {
            state: WorkState::Ready,
            sort_key: row.lane_ordinal,
            leaves_lanes: false,
            run_after: row.run_after,
            attempt: row.attempt,
            failures: row.failures,
            finished_at: None,
            conclusion: disposition.conclusion(),
            note: None,
            failure: None,
            output_digest: None,
            guest_usage: changes.and_then(|changes| changes.usage).map(GuestUsage::to_bytes),
            began_at: changes.and_then(|changes| changes.began_at),
            wake_at: None,
            journal_bytes: row.journal_bytes.saturating_add_signed(journal.map_or(0, |journal| journal.bytes)),
            input_bytes: changes.and_then(|changes| changes.input.as_ref()).map_or(0, journal::input_bytes),
            log_bytes: 0,
            progress: changes.and_then(|changes| changes.progress.as_ref()).map(|progress| progress.json().clone()),
            reads: RecordedReads::NONE,
            changes: None,
            row,
        };
        match disposition {
            Disposition::Done { note, messages, record, changes, .. } => {
                update.output_digest = (record != RunRecord::empty()).then_some(record.output_digest);
                update.input_bytes += readings::bytes(&record.reads);
                update.input_bytes += changes.iter().flat_map(|changes| &changes.result).map(Bytes::len).sum::<usize>();
                update.reads = record.reads;
                update.changes = changes.map(|changes| update.row.run_changes(changes, now));
                update.state = WorkState::Done;
                update.finished_at = Some(now);
                update.note = note;
                return (update, messages);
            }
            Disposition::Wait { messages, reads, changes } => {
                update.reads = reads;
                update.changes = Some(update.row.run_changes(changes, now));
                if can_continue {
                    // The run becomes ready. Its next claim increments the attempt, although it continues this one.
                    update.attempt = update.attempt.saturating_sub(1);
                } else {
                    update.state = WorkState::Waiting;
                }
                return (update, messages);
            }
            Disposition::Retry { failure, run_after, leaves_lane, changes } => {
                update.changes = changes.map(|changes| update.row.run_changes(changes, now));
                update.state = WorkState::Delayed;
                update.sort_key = run_after.as_millis();
                update.run_after = run_after;
                // A projection's active item stays at the head, so that its successor waits until it is terminal.
                update.leaves_lanes = leaves_lane && !update.row.is_projected;
                update.failures += u32::from(failure.class.spends_budget());
                update.failure = Some(failure);
            }
            Disposition::Dead { failure, leaves_lane, changes } => {
                update.changes = changes.map(|changes| update.row.run_changes(changes, now));
                update.state = WorkState::Dead;
                update.finished_at = Some(now);
                update.leaves_lanes = leaves_lane;
                update.failures += 1;
                update.failure = Some(failure);
            }
            Disposition::Release => update.attempt = update.attempt.saturating_sub(1),
            Disposition::Postpone { run_after } => {
                update.attempt = update.attempt.saturating_sub(1);
                update.state = WorkState::Delayed;
                update.sort_key = run_after.as_millis();
            }
        }
        (update, Vec::new())
    }

    fn journal(&self) -> Option<&JournalUpdate> {
        self.changes.as_ref()?.changes.journal.as_ref()
    }

    /// Returns when the timer of a waiting run should wake it.
    fn next_wake_at(&self, now: Timestamp) -> Option<Timestamp> {
        if self.state != WorkState::Waiting {
            return None;
        }
        let delay = self.journal()?.wake_after?;
        let due = now + delay;
        match self.row.wake_at {
            // A wakeup that is too early does no harm. Keeping it means that a run that sets a long timer at every step
            // rarely changes the index.
            Some(stored) if (now + delay / 2..=due).contains(&stored) => Some(stored),
            _ => Some(due),
        }
    }

    /// Returns `false` if no notification can result, so that a webhook that succeeds costs no further query.
    fn may_notify(&self) -> bool {
        let may_be_from_api = matches!(self.row.origin, RunOrigin::Api | RunOrigin::Successor | RunOrigin::Replay);
        let has_successor = self.changes.as_ref().is_some_and(|run| run.changes.has_successor());
        self.state == WorkState::Dead || (self.state == WorkState::Done && may_be_from_api && !has_successor)
    }

    fn goes_on_waiting(&self) -> bool {
        self.row.state == WorkState::Waiting && self.state == WorkState::Waiting && self.wake_at == self.row.wake_at
    }

    fn has_timers(&self) -> bool {
        let mut steps = self.journal().into_iter().flat_map(|journal| &journal.steps);
        self.row.has_timers || steps.any(|step| step.operation.kind().has_timer())
    }

    fn set_rare_columns(&self) -> Option<Query> {
        let changes = &self.changes.as_ref()?.changes;
        let has_timers = self.has_timers();
        let cancellation = changes.cancellation;
        if has_timers == self.row.has_timers && cancellation.is_none() && changes.result.is_none() {
            return None;
        }
        Some(query!(
            SET_RARE_COLUMNS,
            ordinal = self.row.ordinal,
            has_timers,
            cancellation,
            result = changes.result.clone()
        ))
    }

    fn tag_change(&self) -> Option<TagChange> {
        let added = &self.changes.as_ref()?.changes.tags;
        if added.is_empty() {
            return None;
        }
        let stored = self.row.tags.clone().unwrap_or_default();
        let tags = stored.followed_by(added);
        Some(TagChange { run: self.row.id, event_id: self.row.event_id, tenant: self.row.tenant.clone(), stored, tags })
    }

    /// Returns the change of the size of the log and the progress, which can also shrink.
    fn replaced_bytes(&self) -> i64 {
        let progress_bytes = self.progress.as_ref().map_or(self.row.progress_bytes, |progress| progress.len() as u64);
        self.log_bytes + progress_bytes.cast_signed() - self.row.progress_bytes.cast_signed()
    }

    fn usage_change(&self) -> Usage {
        let change = self.replaced_bytes();
        let replaced = Usage::bytes(change.unsigned_abs());
        let replaced = if change < 0 { -replaced } else { replaced };
        Usage::bytes(self.journal_bytes + self.input_bytes as u64) + -Usage::bytes(self.row.journal_bytes) + replaced
    }

    /// Takes the reads recorded by a successful run, if any.
    fn take_reads(&mut self) -> Option<(i64, RecordedReads)> {
        let reads = std::mem::replace(&mut self.reads, RecordedReads::NONE);
        (reads != RecordedReads::NONE).then_some((self.row.ordinal, reads))
    }

    /// Returns `true` if the items behind this one become the heads of its lanes.
    fn advances_lanes(&self) -> bool {
        let is_replaced = self.changes.as_ref().is_some_and(|run| run.changes.has_successor());
        self.state.releases_lanes(self.leaves_lanes) && !is_replaced
    }

    fn into_query(self) -> Query {
        let lanes = if self.leaves_lanes { LaneIds::default() } else { self.row.lanes };
        let input_bytes = (self.input_bytes as u64).cast_signed() + self.replaced_bytes();
        let (failure_class, failure_message) = self.failure.map(|failure| (failure.class, failure.message)).unzip();
        query!(
            FINALIZE,
            ordinal = self.row.ordinal,
            old_state = self.row.state,
            lease = self.row.lease,
            epoch = self.row.epoch,
            state = self.state,
            sort_key = self.sort_key,
            source_lane = lanes.source,
            route_lane = lanes.route,
            run_after = self.run_after,
            attempt = self.attempt,
            failures = self.failures,
            finished_at = self.finished_at,
            conclusion = self.conclusion,
            note = self.note,
            output_digest = self.output_digest,
            guest_usage = self.guest_usage,
            began_at = self.began_at,
            wake_at = self.wake_at,
            journal_bytes = self.journal_bytes,
            input_bytes,
            progress = self.progress,
            failure_class,
            failure_message
        )
    }
}

/// Extends leases. Returns, for each renewal, the items that its caller still owns.
pub(crate) async fn renew(
    tx: &mut Transaction<'_>,
    renewals: Vec<Renewal>,
) -> Result<Results<Vec<WorkItemId>>, SqlError> {
    let mut leases = Vec::new();
    for renewal in &renewals {
        tx.load_time().await?;
        let until = tx.time(renewal.now).lease + renewal.lease_duration;
        leases.extend(renewal.rows.iter().map(|&(id, lease, epoch)| (id, query!(RENEW, id, lease, epoch, until))));
    }
    // Finishes and the outcomes of steps lock the same rows, in this order.
    leases.sort_by_key(|(id, _)| *id);
    let expected = leases.len();
    let renewed = tx.connection.modify(leases.into_iter().map(|(_, query)| query)).await?;
    let mut renewals: Vec<_> = renewals.into_iter().map(|renewal| renewal.rows).collect();
    if usize::try_from(renewed) != Ok(expected) {
        // The count does not tell which leases were lost.
        let checks = renewals.iter().flatten().map(|&(id, lease, epoch)| query!(SELECT_OWNED, id, lease, epoch));
        let owned = tx.connection.query(checks).await?.all(columns!(id, lease_token, epoch))?;
        let owned: HashSet<(WorkItemId, LeaseToken, u32)> = HashSet::from_iter(owned);
        for rows in &mut renewals {
            rows.retain(|row| owned.contains(row));
        }
    }
    Ok(renewals.into_iter().map(|rows| Ok(rows.into_iter().map(|(id, _, _)| id).collect())).collect())
}

/// Locks the items in the order of their IDs, as `renew` does, so that the two do not deadlock.
fn lock_items(reads: &mut ReadBatch, mut ids: Vec<WorkItemId>) -> ReadHandle {
    ids.sort_unstable();
    ids.dedup();
    reads.add(ids.into_iter().map(|id| query!(LOAD, id)))
}
