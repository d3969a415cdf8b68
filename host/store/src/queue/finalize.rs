//! Finalization: records execution results, advances lanes and collects emitted messages in one transaction.
//!
//! A [`Finish`] ends an execution, but not always its run: a run that awaits a step finishes with
//! [`Disposition::Wait`]. Each new request is then emitted as a message, or admitted as a direct attempt, which the
//! caller sends (see `flows::direct`). The caller is `executor::finish`.
//!
//! Only a shard's owner may admit an attempt or record its outcome, so a finish that does either must check the lease
//! of the shard as well as that of the run.
//!
//! When the head of an ordering lane ends, the next item becomes ready. A resident run goes on without a claim when its
//! responses arrive: its finish is a [`Continuation`]. `item_update` computes the new row of each item.
//!
//! Invariant: only the lease holder can change a row. State, token and epoch are checked in memory and again in the
//! update's predicate. A follower has no lease of its own. It is only changed together with its leased head, once the
//! items before it have left its lanes. A [`Continuation`] has none either. Its epoch shows that nobody has claimed the
//! item, and its outcomes can be recorded only once.
//!
//! `locks` reads the rows of a group, a [`Plan`] decides every finish, and `write` stores the result.
//!
//! A group takes three round trips: lock the items, the states that they change and the steps that they continued
//! with; lock their lanes and read the successors; then write and commit. Runs that only suspend skip the second. On
//! a server, children that end take one more to lock their parents. So does the `fence` of a connection's runs.

mod fence;
pub(crate) mod item_update;
mod locks;
mod overtaken;
pub(crate) mod renewal;
mod write;

use std::collections::HashMap;
use std::time::Duration;

use forebay_core::model::account::{AccountStamp, Accounts};
use forebay_core::model::connection::StorageScope;
use forebay_core::model::failure::FailureClass;
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::ids::{EventId, LeaseToken, MessageId, WorkItemId};
use forebay_core::model::journal::outcome_bytes;
use forebay_core::model::names::TenantName;
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::storage::Usage;
use forebay_core::model::tags::Tags;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{ReadBatch, SqlError, row_struct};

use self::item_update::ItemUpdate;
use self::locks::{FinishReads, lock_parents, parents_to_wake};
use self::write::Written;
use super::contention::{Attempt, Attempted, OnBusy};
use super::finish::{AttemptOutcome, Continuation, Disposition, Finish, FinishAuthority, FinishOutcome};
use super::handoff::Handoff;
use super::lane::LaneIds;
use super::promotion::{Departure, LockedLanes};
use crate::commit::transaction::emitted::EmittedMessage;
use crate::commit::transaction::{Results, Scope, Transaction};
use crate::delivery::messages::transitions::{MessageSet, OwnerRequest};
use crate::delivery::shards::ShardSet;
use crate::flows::RunChanges;
use crate::flows::direct::InFlight;
use crate::flows::journal::{Admissions, DirectAdmission, FinishedStep};
use crate::flows::logs::StoredLogs;
use crate::flows::records::LockedRecords;

pub(crate) const LOAD: &str = "
    SELECT ordinal, id, event_id, tenant, pack, work_type, generation, state, route_lane_id, source_lane_id,
        lane_ordinal, run_after, lease_token AS lease, epoch, attempt, failures, queue_class, coalesces, journal_bytes,
        created_at, coalesce(chain_id, id) AS chain_id,
        tags, coalesce(length(progress), 0) AS progress_bytes, origin, woken AS is_woken, wake_at, has_timers, accounts,
        (SELECT current_accounts FROM tenant WHERE tenant.name = work_item.tenant) AS current_accounts,
        CASE WHEN parent_step IS NOT NULL THEN parent_id END AS awaited_by,
        (is_skipped = 1 OR coalesces IS NOT NULL AND source_lane_id IS NULL) AS is_overtaken,
        CASE WHEN action IS NOT NULL THEN (SELECT source_key FROM event WHERE event.id = event_id) END AS timer_source,
        coalesce((SELECT kind FROM lane WHERE lane.id = source_lane_id), 0) = {projection_lane} AS is_projected
    FROM {batch} {join} work_item {index:work_item_id} ON id = :id FOR UPDATE OF work_item";

row_struct! {
    /// The WorkItem columns needed for finalization.
    struct LockedItem {
        ordinal: i64,
        id: WorkItemId,
        chain_id: WorkItemId,
        event_id: EventId,
        tenant: TenantName,
        scope: Scope,
        origin: RunOrigin,
        /// The tenant's accounts at providers under which the run began.
        accounts: AccountStamp,
        /// The tenant's accounts now. It may have connected another one since.
        current_accounts: Accounts,
        state: WorkState,
        lanes: LaneIds,
        lane_ordinal: i64,
        created_at: Timestamp,
        run_after: Timestamp,
        lease: Option<LeaseToken>,
        epoch: u32,
        attempt: u32,
        failures: u32,
        queue_class: QueueClass,
        /// Its route, if that *coalesces*: only the latest waiting event of a source is executed there.
        coalesces: Option<String>,
        tags: Option<Tags>,
        progress_bytes: u64,
        journal_bytes: u64,
        /// Whether a step has finished that the execution may not have seen.
        is_woken: bool,
        /// When a waiting run is to be woken, because its timer may have run out.
        wake_at: Option<Timestamp>,
        /// Whether it has ever started a step that has a timer.
        has_timers: bool,
        /// Its source key, if it is the run of a named timer.
        timer_source: Option<String>,
        /// Its parent, if that waits for it.
        awaited_by: Option<WorkItemId>,
        /// Whether later ticks of its schedule have passed it, or its predecessor, while a step was held.
        is_overtaken: bool,
        /// Whether the item is in a projection.
        is_projected: bool,
    }
}

/// The changes that a group of finishes makes. They are decided in memory, without changing the transaction.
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
    /// The storage that each of those outcomes takes.
    outcome_usage: Vec<(TenantName, Usage)>,
    admissions: Admissions,
    /// The database's time, if claims use its clock.
    database_now: Option<Timestamp>,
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
    // On a server, finishes need the shards only to check their leases, which are rarely lost. The transaction's first
    // attempt therefore does not read them, and leaves the check to a compare-and-swap at the commit. If that fails,
    // the transaction is retried, and then reads them.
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
    let mut states = LockedRecords::receive(&locked, handles.states)?;
    let logs = StoredLogs::receive(&locked, handles.logs)?;
    let items: Vec<LockedItem> = locked.read(handles.items)?;
    let rows: HashMap<_, _> = items.into_iter().map(|row| (row.id, row)).collect();
    fence::apply(tx, &mut attempts, &rows, &mut states).await?;
    for attempt in &mut attempts {
        overtaken::check_tick(tx, &mut attempt.request, &rows).await?;
        overtaken::check_connection(tx, &mut attempt.request, &rows).await?;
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
    let mut database_now = tx.database_time().map(|time| time.now);
    // A host ignores a sudden change of its clock for a while, and then *accepts* it. A finish that was submitted
    // before that has the old time, so its delays must be counted from the new one.
    if database_now.is_none() && finishes().any(|finish| tx.correction(finish.now) != 0) {
        database_now = tx.latest_jump.map(|latest| latest.now);
    }
    let mut plan = Plan {
        rows,
        lanes,
        updates: Vec::new(),
        emitted: Vec::new(),
        handoffs: Vec::new(),
        messages,
        direct: InFlight::receive(&locked, handles.direct)?,
        finished: Vec::new(),
        outcome_usage: Vec::new(),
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

    let Written { successors, emitted } = plan.write(tx, logs, states).await?;
    for (index, item) in successors {
        results[index] = Ok(Attempted::Done(FinishOutcome::Continued(Box::new(item))));
    }
    Ok((results, emitted))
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
    fn add(&mut self, tx: &Transaction<'_>, index: usize, mut finish: Finish) -> Result<FinishOutcome, SqlError> {
        let head = match &finish.authority {
            FinishAuthority::Lease(lease) => self.take_leased(&finish, *lease),
            FinishAuthority::Continuation(continuation) => self.take_resident(tx, &finish, continuation),
        };
        let Some(head) = head else { return Ok(FinishOutcome::NotRecorded) };
        if !finish.admissions.is_empty() {
            // The tenant may have gone so far over its storage quota since the claim that its runs must wait. The
            // requests are then not sent directly, but become messages, which wait in their queues until there is room.
            let is_postponed = tx.tenants.quota_postpones_runs(&head.tenant, head.origin);
            let admitted = if is_postponed { Vec::new() } else { self.admit(tx, &head.tenant, &mut finish) };
            self.update(head, finish.disposition, finish.now);
            return Ok(FinishOutcome::Admitted(admitted));
        }
        if let Some(handoff) = head.handoff(index, &finish) {
            // A *handoff* claims the source's latest waiting item for the same caller, and skips those in between. It
            // advances the lanes itself, once it knows which item is next.
            self.handoffs.push(handoff);
            self.update(head, finish.disposition, finish.now);
            return Ok(FinishOutcome::Applied);
        }
        self.add_with_followers(&tx.tenants, head, finish)
    }

    /// Adds `head`, and then each follower for as long as the item before it is done and it can be taken.
    fn add_with_followers(
        &mut self,
        tenants: &TenantDirectory,
        head: LockedItem,
        finish: Finish,
    ) -> Result<FinishOutcome, SqlError> {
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
                // A new head, such as a replay, can be ahead of restored runs.
                && !self.rows.get(&id).is_some_and(|row| tenants.holds_restored_run(row.ordinal, row.created_at))
                && let Some(row) = self.take_follower(id, &scope)
            {
                next = Some((row, disposition));
                taken += 1;
            }
        }
        let last = self.updates.last().expect("the head has been added");
        // The store may have replaced the last result (see `fence` and `overtaken`), which the caller must learn. An item
        // that is delayed without a failure has been postponed.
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
        tx: &Transaction<'_>,
        finish: &Finish,
        Continuation { generation, outcomes }: &Continuation,
    ) -> Option<LockedItem> {
        let id = finish.work_item_id;
        let row = self.rows.get(&id)?;
        // The continuation stands in for a claim, and is refused where the run has moved on without it: another host
        // has claimed it, or an operator has moved it to another generation. It is also refused if a claim would make
        // the run wait, for example because its tenant is disabled or far over its quota.
        let is_current = matches!(row.state, WorkState::Waiting | WorkState::Ready)
            && (row.epoch, row.scope.generation) == (finish.epoch, *generation)
            && !tx.tenants.postpones_runs(&row.tenant, &row.scope.pack, row.origin)
            && !tx.tenants.holds_restored_run(row.ordinal, row.created_at);
        if !is_current || outcomes.is_empty() {
            return None;
        }
        // A cancellation can end a sleep while its timer is firing. That makes the run ready, so a sleep is known to be
        // outstanding only while its run waits.
        if row.state == WorkState::Ready && outcomes.iter().any(|outcome| outcome.record.response().is_none()) {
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
            self.outcome_usage.push((row.tenant.clone(), Usage::bytes(bytes)));
            row.journal_bytes += bytes;
            self.finished.push(step);
        }
        // If the item is ready, something that the resident run may not have seen has woken it.
        row.is_woken = row.state == WorkState::Ready;
        // Waking subtracted one from the attempt, for the next claim to add again. This stands in for that claim.
        row.attempt += u32::from(row.is_woken);
        Some(row)
    }

    /// Returns `true` if `outcome` is a response or the end of a sleep, for a step of the run. A direct attempt is
    /// taken out of `self.direct` in the process.
    fn take_attempt(&mut self, run: WorkItemId, AttemptOutcome { lease, direct, record }: &AttemptOutcome) -> bool {
        match direct {
            Some(attempt) => attempt.run == run && record.response().is_some() && self.direct.take(attempt, lease),
            None => self.messages.accepts_outcome(run, lease, record),
        }
    }

    /// Takes the requests that can be sent at once, without a message, out of the messages of a suspension. Returns
    /// their IDs.
    fn admit(&mut self, tx: &Transaction<'_>, tenant: &TenantName, finish: &mut Finish) -> Vec<MessageId> {
        let Disposition::Wait { messages, .. } = &mut finish.disposition else { return Vec::new() };
        let leases: HashMap<_, _> = finish.admissions.iter().copied().collect();
        let mut admitted = Vec::new();
        for message in std::mem::take(messages) {
            // The caller must have reserved capacity for the request, which must be due at once and not expired. It
            // must also belong to the shard whose lease the caller has named, and that lease must still be valid.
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

    /// Takes a follower's row as if it had been claimed, provided that it now heads its lanes and has not been moved to
    /// another generation than the head's. The items of a projection are never followers.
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

impl LockedItem {
    /// Says where to look for the items that follow this one. A follower is still stored as blocked, so the search must
    /// begin after its own position.
    fn departure(&self) -> Departure {
        if self.state == WorkState::Blocked {
            Departure { lanes: self.lanes, after: self.lane_ordinal }
        } else {
            Departure::of_head(self.lanes)
        }
    }

    fn run_changes(&self, changes: Box<FlowChanges>, now: Timestamp) -> RunChanges {
        let scopes = if changes.state.is_some() { self.visible_scopes() } else { Vec::new() };
        RunChanges { work_item: self.id, scopes, changes, now }
    }

    fn visible_scopes(&self) -> Vec<StorageScope> {
        self.accounts.clone().completed(&self.current_accounts).visible_scopes()
    }

    fn is_held_by(&self, lease: LeaseToken, epoch: u32) -> bool {
        self.state == WorkState::Processing && self.lease == Some(lease) && self.epoch == epoch
    }

    /// Returns a handoff if the item succeeded, coalesces, and the caller asked for a successor.
    ///
    /// "Successor" has two meanings here. `finish.successor` asks for the next item of the lane. `has_successor` says
    /// that the flow continues in a new execution, which takes this item's place, so there is nothing to hand off.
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
