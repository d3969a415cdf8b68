//! State transitions of stored messages, for the publisher's attempts and for operators' commands.
//!
//! A transaction loads all affected rows once into a [`MessageSet`], applies each request to them in memory, and writes
//! the changes back with a compare-and-swap on the values that it loaded.
//!
//! *Admission* is the durable record that an attempt is starting. It needs the lease on the message's shard (a
//! partition of the pending messages), whose *epoch* is the fencing token. A message's *generation* increases when it
//! is scheduled anew, which makes earlier claims stale. A message may carry a run's *step* (a request or timer that its
//! flow waits for), or be an *action*: a flow's timer, which starts a run. A command *resequences* a message: it
//! appears again in the feed of changes that its shard's owner follows. A *lane* is the queue of one tenant's messages
//! to one destination. An attempt is *uncertain* if the receiver may or may not have processed it, and *direct* if a
//! step was sent at once, before it had a message.
//!
//! | from | to | trigger |
//! |---|---|---|
//! | `scheduled`, `retry_wait` | `publishing` | admission, under an unexpired lease |
//! | `scheduled`, `retry_wait` | the same, in a new generation and its home shard | admission of a step that may no longer be in its shard |
//! | none | `publishing` | a [direct attempt](crate::DirectAttempt) that has not completed its step |
//! | `publishing` | depends on the attempt | outcome, in the name of the epoch that has admitted it |
//! | `publishing` | `handed_off`, plus a new WorkItem | outcome of an action |
//! | `scheduled`, `retry_wait` | `expired` | expiry, from the current owner |
//! | `scheduled`, `retry_wait` with no uncertain attempt | `cancelled`, or `scheduled` in a new generation | cancel, reschedule |
//! | any that is not terminal | `cancelled` | erasure of the tenant |
//! | `scheduled`, `retry_wait`, `uncertain` | `cancelled` | a step that is aborted, or whose run is cancelled or dead-lettered |
//! | `retry_wait` after a rejection | the same, but due and in a new generation | replacement of its credential |
//! | `dead` | `scheduled` in a new generation | redrive |
//! | `uncertain`; `scheduled`, `retry_wait` after an uncertain attempt | `retry_wait`, `published`, `dead` | operator resolution |
//! | `uncertain` | `published` | a step's response that arrives after its attempt was recovered |
//! | `uncertain` | `expired` | expiry of a step, from any host |
//!
//! A step that becomes terminal resumes its flow. It is `handed_off` instead of `dead`, so it cannot be redriven.
//!
//! When the wall clock jumps, the host does not believe it at once. While the jump is *pending*, the *trusted* time
//! continues from before it, and either time may turn out to be right. Once the jump is *accepted*, the clock's time is
//! trusted, and all stored delays are shifted so that they keep their length. A time that a caller has read before then
//! must be shifted too.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::journal::{StepOutcome, step_error};
use forebay_core::model::message::{
    AfterAttempt, AttemptCompletion, Lifecycle, MessageEntry, MessageKind, MessageState, RedriveRejection, Resolution,
};
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::step::{StepError, StepResponse, StepTag};
use forebay_core::model::storage::{QuotaLevel, Usage};
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;
use forebay_sql::codes::NOT_RETRIED;
use forebay_sql::{FromRow, ReadBatch, ReadHandle, ReadResults, Row, SqlError, columns, from_row, query};

use super::attempts::{self, AttemptTrace, FailedAttempt};
use super::sequencer::{self, Pending};
use super::{
    Admission, AdmissionRequest, CancelOutcome, OutcomeRecord, RedriveOutcome, RescheduleOutcome, ResolveOutcome,
    actions,
};
use crate::StoreTime;
use crate::commit::clock_jumps::LatestJump;
use crate::commit::transaction::incidents::IncidentKind;
use crate::commit::transaction::{Transaction, TxClock};
use crate::delivery::sharding::{Partitions, ShardId};
use crate::delivery::shards::{ShardLease, ShardSet};
use crate::flows::journal::FinishedStep;
use crate::flows::resume::{self, EndedTimer};

/// A batch of message operations under a shard lease.
#[derive(Debug, Clone)]
pub(crate) struct OwnerRequest<T> {
    pub(crate) lease: ShardLease,
    pub(crate) items: Vec<T>,
    pub(crate) now: Timestamp,
}

/// `message.step` packs the step's number above three flag bits, so `step >> 3` is that number. `lane_seq` is NULL for
/// a message whose position in its lane is still its `seq` in the feed.
const LOAD: &str = "
    SELECT id, ordinal, shard, state, generation, attempt, due_at, eligible_at, expire_at, admitted_at, status, error,
        coalesce(lane_seq, seq) AS lane_seq, action_generation, uncertain_attempts, failed_attempts, step,
        CASE WHEN step IS NOT NULL THEN work_item_id END AS work_item_id, admitted_epoch, delayed_at, unfinished_writes,
        logged_attempts, queued_at, {retried_since} AS failing_since, uncertain_since, tenant, destination,
        event_id IS NULL AS is_sent,
        CASE WHEN step IS NOT NULL THEN (
            SELECT own.is_aborted FROM step AS own
            WHERE own.work_item_id = message.work_item_id AND own.number = (message.step >> 3))
        END AS is_aborted
    FROM {batch} {join} message {index:message_id} ON id = :id FOR UPDATE OF message";

const UPDATE: &str = "
    UPDATE message {index:PRIMARY}
    SET state = :state, attempt = :attempt, eligible_at = :eligible_at, admitted_at = :admitted_at, status = :status,
        error = :error, finished_at = :finished_at, uncertain_attempts = :uncertain_attempts,
        unfinished_writes = :unfinished_writes,
        failed_attempts = :failed_attempts, logged_attempts = :logged_attempts, success_duration_ms = :duration_ms,
        admitted_epoch = :admitted_epoch,
        success_response = :response, queued_at = :queued_at, failing_since = :failing_since,
        uncertain_since = :uncertain_since, rejected_with = :rejected_with
    FROM {batch}
    WHERE ordinal = :ordinal AND state = :old_state AND generation = :old_generation AND attempt = :old_attempt";

/// Like [`UPDATE`], but also sets the columns that place a message in the feed and in its lane.
const RESEQUENCE: &str = "
    UPDATE message {index:PRIMARY}
    SET state = :state, attempt = :attempt, eligible_at = :eligible_at, admitted_at = :admitted_at, status = :status,
        error = :error, finished_at = :finished_at, uncertain_attempts = :uncertain_attempts,
        unfinished_writes = :unfinished_writes,
        failed_attempts = :failed_attempts, logged_attempts = :logged_attempts, success_duration_ms = :duration_ms,
        admitted_epoch = :admitted_epoch,
        success_response = :response, queued_at = :queued_at, failing_since = :failing_since,
        uncertain_since = :uncertain_since, seq = coalesce(:seq, seq), lane_seq = :lane_seq,
        generation = :generation, due_at = :due_at, delayed_at = :delayed_at, shard = :shard,
        rejected_with = :rejected_with
    FROM {batch}
    WHERE ordinal = :ordinal AND state = :old_state AND generation = :old_generation AND attempt = :old_attempt";

/// Changes the version of the pack that will run an action. The rows must already be locked.
const SET_ACTION_GENERATION: &str = "
    UPDATE message {index:PRIMARY} SET action_generation = :generation
    FROM {batch} WHERE ordinal = :ordinal AND action_generation IS NOT NULL";

/// Lets a run be reported as stuck on the step `:number`, even if it has been reported since it started that step.
const REPORT_AGAIN: &str = "
    UPDATE work_item {index:work_item_id} SET stuck_steps = :number FROM {batch} WHERE id = :id AND stuck_steps > :number";

/// A loaded message row and its pending changes.
struct Entry {
    ordinal: i64,
    shard: ShardId,
    /// The lifecycle as loaded, which the compare-and-swap checks.
    original: Lifecycle,
    lifecycle: Lifecycle,
    /// The epoch of the lease under which the latest attempt was admitted.
    admitted_epoch: u64,
    status: Option<u16>,
    error: Option<String>,
    /// The attempts of a write that got no complete response. Two of them make its run stuck.
    unfinished_writes: u32,
    failed_attempts: u32,
    logged_attempts: u32,
    /// The value of `logged_attempts` as loaded.
    logged_before: u32,
    /// The time from which a host computed the present wait, unless the sender chose it. If this is in the future, the
    /// clock was ahead then, and the watchdog ends the wait (TL-12).
    queued_at: Option<Timestamp>,
    /// The time from which the due time was computed as a delay. `None` if the sender named a point in time, which an
    /// accepted clock jump must not shift (TL-15).
    delayed_at: Option<Timestamp>,
    /// The start of the first attempt that failed, and of the first whose outcome is unknown.
    failing_since: Option<Timestamp>,
    uncertain_since: Option<Timestamp>,
    /// The fingerprint of a credential that the destination has rejected, from [`OutcomeRecord::rejected_with`]. Never
    /// loaded, because the next transition ends the wait that it describes.
    rejected_with: Option<u64>,
    /// The attempt that succeeded in this transaction. Never loaded, because such a row does not change again.
    success: Option<AttemptTrace>,
    /// Position in an ordered lane. Negative until the generation is sequenced.
    lane_seq: i64,
    /// For an action, the pack generation (the installed version of the pack) that is to run it, as loaded.
    action_generation: Option<GenerationNumber>,
    /// For an action, the pack generation that this transaction has moved it to.
    drained_to: Option<GenerationNumber>,
    /// For a step, its place in the journal of a WorkItem.
    step: Option<(StepTag, WorkItemId)>,
    /// Whether it is a step that its flow has aborted.
    is_aborted: bool,
    /// Whether this transaction has found that the request cannot be sent. Never loaded, because the next transition ends
    /// that wait.
    is_blocked: bool,
    /// Whether this transaction has ended the step's hold without a decision.
    is_unresolved: bool,
    /// For a step, the response that this transaction records.
    step_outcome: Option<StepEnd>,
    /// Whether the step's outcome has been taken for the run's journal, which must record it only once.
    is_journaled: bool,
    tenant: TenantName,
    destination: DestinationName,
    /// Whether the message has no Event, as those of the send API. Only these count towards the tenant's backlog.
    is_sent: bool,
    change: Change,
}

/// How a step has ended, and when its last attempt began and ended.
struct StepEnd {
    outcome: StepOutcome,
    sent_at: Timestamp,
    at: Timestamp,
}

/// The times by which a batch of admissions is decided.
#[derive(Clone, Copy)]
struct AdmissionTimes {
    /// The caller's time, which is recorded as the start of the attempts.
    now: Timestamp,
    /// The time that has certainly been reached, which is the earlier of the trusted time and the clock's. `None` if
    /// the host's own check of the due time can be relied on.
    reached: Option<Timestamp>,
    /// The store's time without any pending clock jump.
    trusted: Timestamp,
}

/// How an [`Entry`] must be written back.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Unchanged,
    /// An attempt progressed. The feed position is unchanged.
    Updated,
    /// A command was applied. The message reappears in the feed and keeps its lane position.
    Resequenced,
    /// A command started a new generation. The message reappears in the feed and moves to the end of its lane.
    NewGeneration,
}

impl Entry {
    /// Returns the pack generation that will run the action.
    fn effective_generation(&self) -> Option<GenerationNumber> {
        self.drained_to.or(self.action_generation)
    }

    /// If this transaction made a step terminal, returns the outcome for its flow.
    fn finish_step(&mut self, message: MessageId) -> Option<FinishedStep> {
        let (tag, work_item) = self.step?;
        let finished_at = self.lifecycle.finished_at?;
        if self.is_journaled {
            return None;
        }
        self.is_journaled = true;
        let StepEnd { outcome, sent_at, at } = match self.step_outcome.take() {
            Some(response) => response,
            None => StepEnd { outcome: Err(self.error_for_flow()), sent_at: finished_at, at: finished_at },
        };
        let sent_at = (!tag.is_timer).then_some(sent_at);
        // The flow now decides what happens next, so an operator must not be able to redrive the message.
        if self.lifecycle.state == MessageState::Dead {
            self.lifecycle.state = MessageState::HandedOff;
        }
        Some(FinishedStep { work_item, number: tag.number, message, outcome, sent_at, at })
    }

    /// Returns the error of a step that has ended without a response.
    fn error_for_flow(&self) -> StepError {
        let error = if self.is_aborted {
            StepError::aborted(self.lifecycle.uncertain_attempts)
        } else {
            step_error(&self.lifecycle, self.error.as_deref())
        };
        if self.is_unresolved { error.unresolved() } else { error }
    }

    /// Returns `true` for a step that waits for somebody to resolve it.
    fn is_held_step(&self) -> bool {
        self.step.is_some() && self.lifecycle.state == MessageState::Uncertain
    }

    /// Returns `true` if an attempt in this transaction has left the message waiting for somebody to resolve it.
    fn is_newly_held(&self) -> bool {
        self.lifecycle.state == MessageState::Uncertain && self.original.state != MessageState::Uncertain
    }

    /// Returns `true` if `outcome` has the response to the very attempt for which the step is held. Its host was too
    /// slow to record it before the shard's owner recovered the attempt.
    fn is_answered_late(&self, outcome: &OutcomeRecord) -> bool {
        // The recovery may have discarded a blob.
        self.is_held_step()
            && (self.lifecycle.generation, self.lifecycle.attempt) == (outcome.generation, outcome.attempt)
            && matches!(outcome.response(), Some(Ok(response)) if response.blob.is_none())
    }

    /// Returns the value of the column `failing_since`, whose indexes must contain only unfinished messages.
    fn stored_failing_since(&self) -> Option<Timestamp> {
        let state = self.lifecycle.state;
        if self.is_held_step() || self.is_blocked && state.is_pending() {
            return Some(Timestamp::from_millis(NOT_RETRIED));
        }
        self.failing_since.filter(|_| !state.is_terminal() && state != MessageState::Uncertain)
    }

    /// Ends the message in the terminal `state`, without an outcome.
    fn give_up(&mut self, state: MessageState, now: Timestamp) {
        self.is_unresolved = self.is_held_step();
        self.lifecycle.finish(state, now);
        self.change = Change::Resequenced;
    }

    /// Returns the failure to report to the operator, if an attempt in this transaction has left the message dead or
    /// waiting for their decision.
    fn incident(&self) -> Option<(IncidentKind, Timestamp)> {
        match (self.change, self.lifecycle.state) {
            (Change::Updated, MessageState::Dead) => Some((IncidentKind::DeadMessage, self.lifecycle.finished_at?)),
            (Change::Updated, MessageState::Uncertain) if self.is_newly_held() => {
                Some((IncidentKind::UncertainMessage, self.lifecycle.admitted_at?))
            }
            _ => None,
        }
    }

    /// Returns how this transaction changes the usage of the message's tenant.
    fn usage_change(&self) -> Usage {
        let in_backlog = |lifecycle: &Lifecycle| i64::from(self.is_sent && !lifecycle.state.is_terminal());
        Usage::rows(attempts::rows(self.logged_attempts) - attempts::rows(self.logged_before))
            + Usage::backlog(in_backlog(&self.lifecycle) - in_backlog(&self.original))
    }

    /// Returns `true` if a first attempt would come before the due time. A delay only has to keep its length, so it
    /// goes by the `trusted` time. A named time must have been `reached` even if a pending clock jump turns out to be
    /// right.
    fn is_early(&self, reached: Timestamp, trusted: Timestamp) -> bool {
        let now = if self.delayed_at.is_some() { trusted } else { reached };
        self.lifecycle.state == MessageState::Scheduled && now < self.lifecycle.due_at
    }

    fn mark_updated(&mut self) {
        if self.change == Change::Unchanged {
            self.change = Change::Updated;
        }
    }

    /// Moves a pending message to the feed of `shard`. The new generation makes its former shard forget it.
    fn move_to(&mut self, shard: ShardId) {
        self.shard = shard;
        self.lifecycle.generation += 1;
        self.change = Change::NewGeneration;
    }

    fn mark_new_generation(&mut self, generation: u32, queued_at: Option<Timestamp>) -> u32 {
        self.change = Change::NewGeneration;
        self.queued_at = queued_at;
        generation
    }
}

from_row!(|row| Lifecycle {
    state,
    generation,
    attempt,
    due_at,
    eligible_at,
    expire_at,
    admitted_at,
    finished_at: None,
    uncertain_attempts,
});

impl FromRow<Self> for Entry {
    fn from_row(row: &Row) -> Result<Self, SqlError> {
        let lifecycle = row.read()?;
        Ok(Self {
            ordinal: row.get("ordinal")?,
            shard: row.get("shard")?,
            original: lifecycle,
            lifecycle,
            admitted_epoch: row.get("admitted_epoch")?,
            status: row.get("status")?,
            error: row.get("error")?,
            unfinished_writes: row.get("unfinished_writes")?,
            failed_attempts: row.get("failed_attempts")?,
            logged_attempts: row.get("logged_attempts")?,
            logged_before: row.get("logged_attempts")?,
            queued_at: row.get("queued_at")?,
            delayed_at: row.get("delayed_at")?,
            failing_since: row.get("failing_since")?,
            uncertain_since: row.get("uncertain_since")?,
            rejected_with: None,
            success: None,
            lane_seq: row.get("lane_seq")?,
            action_generation: row.get("action_generation")?,
            drained_to: None,
            step: Option::zip(row.get("step")?, row.get("work_item_id")?),
            is_aborted: row.get::<Option<bool>>("is_aborted")?.unwrap_or(false),
            is_blocked: false,
            is_unresolved: false,
            step_outcome: None,
            is_journaled: false,
            tenant: row.get("tenant")?,
            destination: row.get("destination")?,
            is_sent: row.get("is_sent")?,
            change: Change::Unchanged,
        })
    }
}

/// Like [`query!`], but first binds the parameters that [`UPDATE`] and [`RESEQUENCE`] share.
macro_rules! update {
    ($sql:ident, $entry:ident $(, $name:ident = $value:expr)*) => {{
        let failing_since = $entry.stored_failing_since();
        let (duration_ms, response) = $entry.success.map(|trace| (trace.duration_ms, trace.response)).unzip();
        let uncertain_since = if $entry.lifecycle.state.is_terminal() { None } else { $entry.uncertain_since };
        let rejected_with = if $entry.lifecycle.state == MessageState::RetryWait { $entry.rejected_with } else { None };
        query!(
            $sql,
            ordinal = $entry.ordinal,
            old_state = $entry.original.state,
            old_generation = $entry.original.generation,
            old_attempt = $entry.original.attempt,
            state = $entry.lifecycle.state,
            attempt = $entry.lifecycle.attempt,
            eligible_at = $entry.lifecycle.eligible_at,
            admitted_at = $entry.lifecycle.admitted_at,
            admitted_epoch = $entry.admitted_epoch,
            status = $entry.status,
            error = $entry.error,
            finished_at = $entry.lifecycle.finished_at,
            uncertain_attempts = $entry.lifecycle.uncertain_attempts,
            unfinished_writes = $entry.unfinished_writes,
            failed_attempts = $entry.failed_attempts,
            logged_attempts = $entry.logged_attempts,
            queued_at = $entry.queued_at,
            failing_since,
            uncertain_since,
            rejected_with,
            duration_ms,
            response,
            $($name = $value,)*
        )
    }};
}

/// Working set of a transaction: the locked messages and their shards.
pub(crate) struct MessageSet<'s> {
    entries: HashMap<MessageId, Entry>,
    /// Unsuccessful attempts to log.
    failures: Vec<FailedAttempt>,
    tenants: TenantDirectory,
    partitions: Partitions,
    shard_count: u16,
    shards: &'s mut ShardSet,
    /// The database's time, if leases use its clock.
    database_time: Option<StoreTime>,
    /// The pending jump of the host's clock, if the store uses that clock.
    host_jump_ms: i64,
    latest_jump: Option<LatestJump>,
    /// Whether other hosts may own shards.
    is_shared: bool,
}

impl<'s> MessageSet<'s> {
    pub(crate) async fn load(
        tx: &mut Transaction<'_>,
        shards: &'s mut ShardSet,
        ids: Vec<MessageId>,
    ) -> Result<Self, SqlError> {
        if ids.is_empty() {
            return Ok(Self::new(tx, shards, HashMap::new()));
        }
        let (results, rows) = shards.load_with(tx, |reads| Self::lock(reads, ids)).await?;
        Self::receive(tx, shards, &results, rows)
    }

    /// Adds the query that locks messages to `reads`. The same round trip must load the shards, if they are needed.
    pub(crate) fn lock(reads: &mut ReadBatch, mut ids: Vec<MessageId>) -> ReadHandle {
        ids.sort_unstable();
        ids.dedup();
        reads.add(ids.into_iter().map(|id| query!(LOAD, id)))
    }

    /// Creates the set from the result of [`Self::lock`].
    pub(crate) fn receive(
        tx: &Transaction<'_>,
        shards: &'s mut ShardSet,
        results: &ReadResults,
        rows: ReadHandle,
    ) -> Result<Self, SqlError> {
        let entries = results.read_with::<(MessageId, Entry)>(rows, columns!(id, entry))?;
        Ok(Self::new(tx, shards, entries.into_iter().collect()))
    }

    fn new(tx: &Transaction<'_>, shards: &'s mut ShardSet, entries: HashMap<MessageId, Entry>) -> Self {
        let tenants = tx.tenants.clone();
        let is_shared = tx.connection.engine().is_server();
        Self {
            entries,
            failures: Vec::new(),
            tenants,
            partitions: tx.partitions.clone(),
            shard_count: tx.context.shard_count,
            shards,
            database_time: tx.database_time(),
            host_jump_ms: if let TxClock::Host { jump_ms } = tx.context.clock { jump_ms } else { 0 },
            latest_jump: tx.latest_jump,
            is_shared,
        }
    }

    /// Returns the time for due and expiry decisions: the database's if available, else the caller's.
    pub(super) fn time(&self, now: Timestamp) -> Timestamp {
        self.database_time.map_or(self.corrected(now), |time| time.now)
    }

    /// Converts a caller's time, which may have been read before a clock jump was accepted.
    fn corrected(&self, now: Timestamp) -> Timestamp {
        now.shifted(LatestJump::correction(self.latest_jump, now))
    }

    /// Returns the message if it belongs to the lease's shard and the lease has not been lost.
    fn get_owned(&mut self, id: MessageId, lease: &ShardLease) -> Option<&mut Entry> {
        self.shards.fence(lease)?;
        self.entries.get_mut(&id).filter(|entry| entry.shard == lease.shard)
    }

    /// Returns the message if its latest attempt was admitted under `lease`, whoever owns the shard now.
    ///
    /// An attempt stays with its host when the shard moves, so a former owner may still record it. The number of the
    /// attempt would not identify it. A *refunded* attempt does not count towards the retry limit, so the next owner
    /// uses its number again.
    fn get_admitted(&mut self, id: MessageId, lease: &ShardLease) -> Option<&mut Entry> {
        self.entries.get_mut(&id).filter(|entry| entry.shard == lease.shard && entry.admitted_epoch == lease.epoch)
    }

    /// Returns `true` if `lease` allows Publish Admission. The transaction then commits only if it is still current.
    pub(crate) fn fence_admission(&mut self, lease: &ShardLease, now: Timestamp) -> bool {
        // A lease can expire only if another host could take over. It goes by what the database's clock shows, because
        // hosts accept a jump at different moments.
        let shared_now = self.is_shared.then(|| self.database_time.map_or(now, |time| time.lease));
        self.shards.fence_admission(lease, shared_now)
    }

    /// Returns `true` if [`Self::record`] would apply `outcome` to a step of `work_item`.
    pub(crate) fn accepts_outcome(
        &mut self,
        work_item: WorkItemId,
        lease: &ShardLease,
        outcome: &OutcomeRecord,
    ) -> bool {
        self.get_admitted(outcome.id, lease).is_some_and(|entry| {
            let Lifecycle { state, generation, attempt, .. } = entry.lifecycle;
            (state, generation, attempt) == (MessageState::Publishing, outcome.generation, outcome.attempt)
                && entry.step.is_some_and(|(_, owner)| owner == work_item)
        })
    }

    /// Takes the outcome of a step that has become terminal. The caller must record it and need not wake its run.
    pub(crate) fn take_finished_step(&mut self, id: MessageId) -> Option<FinishedStep> {
        self.entries.get_mut(&id)?.finish_step(id)
    }

    /// Decides Publish Admission for each item, in order.
    pub(crate) fn admit(&mut self, request: OwnerRequest<AdmissionRequest>) -> Vec<Admission> {
        let OwnerRequest { lease, items, now } = request;
        let can_admit = self.fence_admission(&lease, now);
        // A lease that has only expired can still be renewed, whereas `Fenced` says that the shard is lost.
        let refusal = if self.shards.fence(&lease).is_some() { Admission::LeaseExpired } else { Admission::Fenced };
        if !can_admit {
            return vec![refusal; items.len()];
        }
        let database_now = self.database_time.map(|time| time.earliest);
        let partitions = self.partitions.clone();
        let now = self.corrected(now);
        // The host has checked the due time when it claimed the message. Its own clock can only contradict that if it
        // has jumped since.
        let has_jumped = self.host_jump_ms < 0 || self.latest_jump.is_some();
        let reached = match database_now {
            Some(time) => Some(time),
            None if has_jumped => Some(now.shifted(self.host_jump_ms.min(0))),
            None => None,
        };
        let times = AdmissionTimes { now, reached, trusted: self.time(now) };
        items.into_iter().map(|item| self.admit_one(item, &lease, &partitions, times)).collect()
    }

    /// Decides one admission under a `lease` that allows it.
    fn admit_one(
        &mut self,
        item: AdmissionRequest,
        lease: &ShardLease,
        partitions: &Partitions,
        times: AdmissionTimes,
    ) -> Admission {
        let AdmissionTimes { now, reached, trusted } = times;
        let shard_count = self.shard_count;
        let Some(entry) = self.get_owned(item.id, lease) else { return Admission::Stale };
        // The flow no longer wants this request. The transaction that aborted it could not cancel a message that was
        // locked or in flight, so that is done here.
        if entry.is_aborted {
            self.abandon(item.id, now);
            return Admission::Stale;
        }
        let is_current = entry.lifecycle.state.is_pending() && entry.lifecycle.generation == item.generation;
        if is_current && reached.is_some_and(|reached| entry.is_early(reached, trusted)) {
            return Admission::NotDue;
        }
        // Steps are normally queued in a shard of their run's host, but a configured limit is enforced by each shard
        // alone. If the destination has been given one since the step was queued, each shard would use all of it. So
        // the step moves to its lane's *home* shard, the one that enforces the limit (STP-17).
        if is_current
            && entry.step.is_some()
            && let Some(home) =
                partitions.home_if_misplaced(&entry.tenant, &entry.destination, entry.shard, shard_count)
        {
            entry.move_to(home);
            return Admission::Stale;
        }
        let Some(attempt) = entry.lifecycle.admit(item.generation, now) else { return Admission::Stale };
        entry.admitted_epoch = lease.epoch;
        entry.mark_updated();
        Admission::Admitted { attempt }
    }

    /// Records the outcomes of attempts. Returns for each whether it was applied.
    pub(crate) fn record(&mut self, request: OwnerRequest<OutcomeRecord>) -> Vec<bool> {
        let OwnerRequest { lease, items, now } = request;
        let tenants = self.tenants.clone();
        items.into_iter().map(|outcome| self.record_one(outcome, &lease, &tenants, now)).collect()
    }

    /// Records the outcomes of direct attempts whose steps have become messages.
    pub(crate) fn record_direct(&mut self, mut request: OwnerRequest<OutcomeRecord>) {
        // A direct attempt is its step's first. If the message already has a failure, this outcome has been recorded
        // before, and the caller is repeating a write whose commit was not confirmed.
        request.items.retain(|outcome| {
            self.entries
                .get(&outcome.id)
                .is_some_and(|entry| entry.failed_attempts == 0 || entry.is_answered_late(outcome))
        });
        self.record(request);
    }

    /// Returns `false` if the attempt is not the one that the message has in flight.
    fn record_one(
        &mut self,
        outcome: OutcomeRecord,
        lease: &ShardLease,
        tenants: &TenantDirectory,
        now: Timestamp,
    ) -> bool {
        let latest_jump = self.latest_jump;
        let outcome = in_present_time(outcome, latest_jump);
        let now = self.corrected(now);
        let Some(entry) = self.get_admitted(outcome.id, lease) else { return false };
        let sent_at = outcome.sent_at();
        if entry.is_answered_late(&outcome) {
            // The shard's owner has seen the step as held, and learns of its end from the feed.
            entry.lifecycle.state = MessageState::Publishing;
            entry.change = Change::Resequenced;
        }
        let OutcomeRecord { generation, attempt, after, uncertain, refunded, status, error, trace, .. } = outcome;
        if !entry.lifecycle.complete_attempt(AttemptCompletion { generation, attempt, after, uncertain, refunded }, now)
        {
            return false;
        }
        entry.mark_updated();
        entry.status = status;
        entry.rejected_with = outcome.rejected_with;
        entry.queued_at = Some(outcome.ended_at);
        entry.error = error.clone();
        if matches!(entry.lifecycle.state, MessageState::Published | MessageState::HandedOff) {
            entry.success = trace;
            entry.step_outcome =
                outcome.step_outcome.map(|step| StepEnd { outcome: step, sent_at, at: outcome.ended_at });
        } else {
            entry.failed_attempts += 1;
            entry.unfinished_writes += u32::from(trace.as_ref().is_some_and(|trace| trace.is_unfinished_write));
            let started_at = entry.lifecycle.admitted_at.unwrap_or(now);
            let started_at = started_at.shifted(LatestJump::correction(latest_jump, started_at));
            entry.failing_since.get_or_insert(started_at);
            if uncertain || entry.lifecycle.state == MessageState::Uncertain {
                entry.uncertain_since.get_or_insert(started_at);
            }
            // The log can be a hundred times as large as its message, so a tenant that is far over its quota gets only
            // its first entry (QUO-4).
            if entry.logged_attempts > 0 && tenants.level(&entry.tenant) >= QuotaLevel::Overrun {
                return true;
            }
            let ordinal = entry.ordinal;
            let index = entry.logged_attempts;
            let number = entry.failed_attempts;
            entry.logged_attempts += 1;
            self.failures.push(FailedAttempt { ordinal, index, number, started_at, status, error, trace });
        }
        true
    }

    /// Ends pending messages as expired. Returns for each item whether it was applied.
    pub(crate) fn expire(&mut self, request: OwnerRequest<AdmissionRequest>) -> Vec<bool> {
        let OwnerRequest { lease, items, now } = request;
        let now = self.corrected(now);
        items.into_iter().map(|item| self.expire_one(item, &lease, now)).collect()
    }

    fn expire_one(&mut self, item: AdmissionRequest, lease: &ShardLease, now: Timestamp) -> bool {
        let Some(entry) = self.get_owned(item.id, lease) else { return false };
        if !entry.lifecycle.expire(item.generation, now) {
            return false;
        }
        entry.mark_updated();
        true
    }

    /// Returns `true` for the timer of a sleep, a wait or a call. No operator may make it end early (SLP-1).
    pub(super) fn is_step_timer(&self, id: MessageId) -> bool {
        self.entries.get(&id).and_then(|entry| entry.step).is_some_and(|(tag, _)| tag.is_timer)
    }

    pub(crate) fn cancel(&mut self, id: MessageId, now: Timestamp) -> CancelOutcome {
        let Some(entry) = self.entries.get_mut(&id) else { return CancelOutcome::NotFound };
        if entry.lifecycle.state == MessageState::Cancelled {
            return CancelOutcome::AlreadyCancelled;
        }
        if let Err(too_late) = entry.lifecycle.cancel(now) {
            return CancelOutcome::TooLate(too_late);
        }
        entry.change = Change::Resequenced;
        CancelOutcome::Cancelled
    }

    /// Cancels a step even after an uncertain attempt, which its flow is then told about. One in flight is left alone.
    pub(crate) fn abandon(&mut self, id: MessageId, now: Timestamp) {
        if let Some(entry) = self.entries.get_mut(&id)
            && (entry.lifecycle.state.is_pending() || entry.lifecycle.state == MessageState::Uncertain)
        {
            entry.give_up(MessageState::Cancelled, now);
        }
    }

    /// Ends a held step that has expired, and otherwise makes sure that it is listed as stuck.
    pub(crate) fn review_hold(&mut self, id: MessageId, now: Timestamp) {
        let reached = self.database_time.map_or(self.corrected(now), |time| time.earliest);
        let Some(entry) = self.entries.get_mut(&id).filter(|entry| entry.is_held_step()) else { return };
        if entry.lifecycle.expire_at.is_some_and(|expire_at| expire_at <= reached) {
            entry.give_up(MessageState::Expired, reached);
        } else {
            entry.mark_updated();
        }
    }

    /// Lists a pending request as stuck until its next transition, unless it is failing anyway.
    pub(crate) fn mark_blocked(&mut self, id: MessageId) {
        if let Some(entry) = self.entries.get_mut(&id)
            && entry.lifecycle.state.is_pending()
            && entry.failing_since.is_none()
        {
            entry.is_blocked = true;
            entry.mark_updated();
        }
    }

    /// Cancels the messages of a tenant or run that is being erased, given by ordinal and id, even if they have been
    /// admitted.
    pub(crate) fn discard(&mut self, messages: &[(i64, MessageId)], now: Timestamp) {
        let now = self.time(now);
        for &(ordinal, id) in messages {
            if let Some(entry) = self.entries.get_mut(&id)
                && entry.ordinal == ordinal
                && !entry.lifecycle.state.is_terminal()
            {
                entry.give_up(MessageState::Cancelled, now);
            }
        }
    }

    pub(crate) fn reschedule(
        &mut self,
        id: MessageId,
        due_at: Timestamp,
        delayed_at: Option<Timestamp>,
    ) -> RescheduleOutcome {
        if self.is_step_timer(id) {
            return RescheduleOutcome::StepTimer;
        }
        let Some(entry) = self.entries.get_mut(&id) else { return RescheduleOutcome::NotFound };
        match entry.lifecycle.reschedule(due_at) {
            Ok(generation) => {
                entry.delayed_at = delayed_at;
                RescheduleOutcome::Rescheduled { generation: entry.mark_new_generation(generation, None) }
            }
            Err(too_late) => RescheduleOutcome::TooLate(too_late),
        }
    }

    /// Makes a pending message due and feeds it again, unless it has changed since `seen` was read. The watchdog uses
    /// this to repair a message that is stuck.
    pub(crate) fn requeue(&mut self, seen: &MessageEntry, now: Timestamp) -> bool {
        let now = self.time(now);
        let Some(Entry { lifecycle, change, .. }) = self.entries.get_mut(&seen.id) else { return false };
        let is_unchanged = (lifecycle.generation, lifecycle.eligible_at) == (seen.generation, seen.eligible_at);
        if !lifecycle.state.is_pending() || !is_unchanged {
            return false;
        }
        lifecycle.due_at = lifecycle.due_at.min(now);
        lifecycle.eligible_at = lifecycle.eligible_at.min(now);
        *change = Change::Resequenced;
        true
    }

    /// Like [`Self::requeue`], for a message that its shard may be claiming at this moment.
    pub(super) fn retry_now(&mut self, seen: &MessageEntry, now: Timestamp) -> bool {
        // The sequencer, which numbers the feed on a server, skips the pending entry of an outdated generation. A
        // message that has no position yet would therefore lose its place in the lane, and is left alone.
        if seen.position == sequencer::UNSEQUENCED || !self.requeue(seen, now) {
            return false;
        }
        // The feed will queue the message again, so a claim that has not been admitted yet must become stale.
        self.entries.get_mut(&seen.id).expect("it has been requeued").lifecycle.generation += 1;
        true
    }

    pub(crate) fn redrive(&mut self, ids: &[MessageId], now: Timestamp) -> Vec<RedriveOutcome> {
        let now = self.time(now);
        ids.iter().map(|&id| self.redrive_one(id, now)).collect()
    }

    fn redrive_one(&mut self, id: MessageId, now: Timestamp) -> RedriveOutcome {
        let Some(entry) = self.entries.get_mut(&id) else { return RedriveOutcome::NotFound };
        if entry.step.is_some() && entry.lifecycle.state == MessageState::Dead {
            // The step failed earlier in this transaction, and will be stored as handed off.
            return RedriveOutcome::NotDead(MessageState::HandedOff);
        }
        match entry.lifecycle.redrive(now) {
            Ok(generation) => {
                // The host has now chosen the due time, so it counts as a delay of zero. A message that had failed
                // before it was due keeps its due time.
                if entry.lifecycle.due_at == now {
                    entry.delayed_at = Some(now);
                }
                RedriveOutcome::Redriven { generation: entry.mark_new_generation(generation, Some(now)) }
            }
            Err(RedriveRejection::Expired(expire_at)) => RedriveOutcome::Expired(expire_at),
            Err(RedriveRejection::NotDead(state)) => RedriveOutcome::NotDead(state),
        }
    }

    /// See [`Messages::resolve_attempts`](crate::handles::Messages::resolve_attempts).
    pub(crate) fn resolve(
        &mut self,
        (id, attempt): (MessageId, Option<u32>),
        resolution: Resolution,
        response: Option<&StepResponse>,
        now: Timestamp,
    ) -> ResolveOutcome {
        let now = self.time(now);
        let Some(entry) = self.entries.get_mut(&id) else { return ResolveOutcome::NotFound };
        let is_held = entry.lifecycle.state == MessageState::Uncertain;
        if attempt.is_some_and(|attempt| !is_held || attempt != entry.failed_attempts) {
            return ResolveOutcome::NotUncertain(entry.lifecycle.state);
        }
        match entry.lifecycle.resolve(resolution, now) {
            Ok(()) => {
                entry.change = Change::Resequenced;
                entry.queued_at = Some(now);
                if let (Resolution::Published, Some(response)) = (resolution, response) {
                    // The time of the hold must not count towards the flow's timeouts.
                    entry.step_outcome = Some(StepEnd { outcome: Ok(response.clone()), sent_at: now, at: now });
                }
                ResolveOutcome::Resolved
            }
            Err(state) => ResolveOutcome::NotUncertain(state),
        }
    }

    /// Carries out a *drain*, in which an operator takes the work off the pack generation `from`. Moves its pending
    /// actions to the generation `to`, or without one marks them dead. Returns their number.
    pub(crate) fn drain(
        &mut self,
        ids: &[MessageId],
        from: GenerationNumber,
        to: Option<GenerationNumber>,
        now: Timestamp,
    ) -> u64 {
        let mut rows = 0;
        for id in ids {
            let Some(entry) = self.entries.get_mut(id) else { continue };
            if !entry.lifecycle.state.is_pending() || entry.effective_generation() != Some(from) {
                continue;
            }
            rows += 1;
            match to {
                Some(to) => entry.drained_to = Some(to),
                None => {
                    entry.lifecycle.finish(MessageState::Dead, now);
                    entry.error = Some(format!("ended as failed when an operator drained generation {from}"));
                    entry.change = Change::Resequenced;
                }
            }
        }
        rows
    }

    /// Writes all changes and creates WorkItems for actions that were handed off.
    pub(crate) async fn save(self, tx: &mut Transaction<'_>) -> Result<(), SqlError> {
        let mut updated = Vec::new();
        let mut resequenced = Vec::new();
        let mut handoffs = BTreeMap::new();
        let mut drained_actions = Vec::new();
        let mut failed = HashMap::new();
        let mut steps = Vec::new();
        let mut timers = Vec::new();
        let mut held = BTreeSet::new();
        for (id, mut entry) in self.entries {
            // This is read first, because `finish_step` also marks a failed step as handed off.
            let has_fired = entry.lifecycle.state == MessageState::HandedOff;
            match entry.finish_step(id) {
                // A timer is only one of the things that can end its step, so `resume` must first check that the step
                // is still outstanding.
                Some(step) if entry.step.is_some_and(|(tag, _)| tag.is_timer) => {
                    timers.push(EndedTimer { step, has_fired })
                }
                step => steps.extend(step),
            }
            held.extend(entry.step.filter(|_| entry.is_newly_held()).map(|(tag, run)| (run, tag.number)));
            failed.extend(entry.incident().map(|incident| (id, incident)));
            drained_actions.extend(
                entry.drained_to.map(|generation| query!(SET_ACTION_GENERATION, ordinal = entry.ordinal, generation)),
            );
            let batch = match entry.change {
                Change::Unchanged => continue,
                Change::Updated => &mut updated,
                Change::Resequenced | Change::NewGeneration => &mut resequenced,
            };
            let kind = MessageKind::of(entry.step.map(|(tag, _)| tag));
            tx.count_message(kind, Some(entry.original.state), entry.lifecycle.state);
            tx.usage.add(&entry.tenant, entry.usage_change());
            if let (MessageState::HandedOff, Some(at)) = (entry.lifecycle.state, entry.lifecycle.finished_at)
                && entry.step.is_none()
            {
                handoffs.insert(entry.ordinal, at);
            }
            batch.push(entry);
        }
        tx.incidents.count_messages(&mut tx.connection, failed).await?;
        tx.connection.buffer_exact(updated.into_iter().map(|entry| update!(UPDATE, entry)));
        write_resequenced(tx, self.shards, resequenced).await?;
        attempts::append(&mut tx.connection, self.failures);
        tx.connection.buffer(drained_actions);
        resume::finish_messages(tx, steps, timers).await?;
        // A batch must not update a row twice, so only the first held step of each run counts.
        let mut held = Vec::from_iter(held);
        held.dedup_by_key(|(run, _)| *run);
        tx.connection.buffer(held.into_iter().map(|(id, number)| query!(REPORT_AGAIN, id, number)));
        actions::hand_off(tx, handoffs).await
    }
}

/// Converts the times of an attempt that began before a clock jump was accepted (TL-15).
fn in_present_time(mut outcome: OutcomeRecord, latest_jump: Option<LatestJump>) -> OutcomeRecord {
    let correction = LatestJump::correction(latest_jump, outcome.ended_at);
    outcome.ended_at = outcome.ended_at.shifted(correction);
    if let AfterAttempt::RetryAt(at) = &mut outcome.after {
        *at = at.shifted(correction);
    }
    outcome
}

/// Writes the messages that must appear in the feed again. On SQLite, each gets its shard's next number at once. On a
/// server, allocating numbers would serialize all hosts, so `sequencer::defer` leaves that to the shard's owner. A
/// message that moves to the end of its lane has a placeholder until then, which is its negated ordinal.
async fn write_resequenced(
    tx: &mut Transaction<'_>,
    shards: &mut ShardSet,
    mut entries: Vec<Entry>,
) -> Result<(), SqlError> {
    // Messages that move to the end of a lane together keep their relative order. Those that are not sequenced yet have
    // their negated ordinal as a position, and come last.
    entries.sort_unstable_by_key(|entry| (entry.lane_seq < 0, entry.lane_seq.abs()));
    let mut updates = Vec::with_capacity(entries.len());
    let mut pending = Vec::new();
    for entry in entries {
        let Entry { shard, ordinal, delayed_at, lifecycle: Lifecycle { generation, due_at, .. }, .. } = entry;
        let moves_to_end = entry.change == Change::NewGeneration;
        tx.feeds.mark_changed(shard);
        let seq = if tx.connection.engine().is_server() {
            pending.push(Pending { shard, ordinal, generation });
            // A message that keeps its lane position also keeps its old `seq` for now. With a placeholder, an owner
            // that rebuilds its index from the feed would miss it, and let others overtake it.
            moves_to_end.then(|| sequencer::placeholder(ordinal))
        } else {
            Some(shards.next_seq(shard).cast_signed())
        };
        let lane_seq = if moves_to_end { seq } else { Some(entry.lane_seq) };
        updates.push(update!(
            RESEQUENCE,
            entry,
            seq = seq,
            lane_seq = lane_seq,
            generation = generation,
            due_at = due_at,
            delayed_at = delayed_at,
            shard = shard
        ));
    }
    tx.connection.buffer_exact(updates);
    sequencer::defer(tx, pending).await
}
