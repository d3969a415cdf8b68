//! One locked message: what was loaded of its row, and what the transaction has changed since.

use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::journal::{StepOutcome, step_error};
use forebay_core::model::message::{Lifecycle, MessageState};
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::restored::RestoredWork;
use forebay_core::model::step::{StepError, StepKind, StepTag};
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_sql::codes::{AWAITING_RELEASE, NOT_RETRIED};
use forebay_sql::{FromRow, Row, SqlError, from_row};

use crate::commit::transaction::incidents::IncidentKind;
use crate::delivery::messages::OutcomeRecord;
use crate::delivery::messages::attempts::{self, AttemptTrace};
use crate::delivery::sharding::ShardId;
use crate::flows::journal::FinishedStep;

/// `message.step` packs the step's number above three flag bits, so `step >> 3` is that number. The flag 4 marks a timer.
/// `lane_seq` is NULL for a message whose position in its lane is still its `seq` in the feed.
pub(super) const LOAD: &str = "
    SELECT id, ordinal, shard, state, generation, attempt, due_at, eligible_at, expire_at, admitted_at, status, error,
        coalesce(lane_seq, seq) AS lane_seq, action_generation, uncertain_attempts, failed_attempts, step,
        CASE WHEN step IS NOT NULL THEN work_item_id END AS work_item_id, admitted_epoch, delayed_at, unfinished_writes,
        logged_attempts, queued_at, {retried_since} AS failing_since, uncertain_since, tenant, destination,
        event_id IS NULL AS is_sent, created_at, {awaits_release} AS awaits_release, connection_number,
        CASE WHEN step IS NOT NULL AND failed_attempts > 0 THEN (
            SELECT own.ordinal FROM work_item AS own WHERE own.id = message.work_item_id)
        END AS run_ordinal,
        CASE WHEN step IS NOT NULL THEN (
            SELECT own.is_aborted FROM step AS own
            WHERE own.work_item_id = message.work_item_id AND own.number = (message.step >> 3))
        END AS is_aborted,
        CASE WHEN (step & 4) <> 0 THEN (
            SELECT own.kind FROM step AS own
            WHERE own.work_item_id = message.work_item_id AND own.number = (message.step >> 3)
                AND own.message_id = message.id)
        END AS timed_kind
    FROM {batch} {join} message {index:message_id} ON id = :id FOR UPDATE OF message";

/// A loaded message row and its pending changes.
pub(super) struct Entry {
    pub(super) ordinal: i64,
    pub(super) shard: ShardId,
    /// The lifecycle as loaded, which the compare-and-swap checks.
    pub(super) original: Lifecycle,
    pub(super) lifecycle: Lifecycle,
    /// The epoch of the lease under which the latest attempt was admitted.
    pub(super) admitted_epoch: u64,
    pub(super) status: Option<u16>,
    pub(super) error: Option<String>,
    /// The attempts of a write that got no complete response. Two of them make its run stuck.
    pub(super) unfinished_writes: u32,
    pub(super) failed_attempts: u32,
    pub(super) logged_attempts: u32,
    /// The value of `logged_attempts` as loaded.
    pub(super) logged_before: u32,
    /// The time from which a host computed the present wait, unless the sender chose it. If this is in the future, the
    /// clock was ahead then, and the watchdog ends the wait.
    pub(super) queued_at: Option<Timestamp>,
    /// The time from which the due time was computed as a delay. `None` if the sender named a point in time, which an
    /// accepted clock jump must not shift.
    pub(super) delayed_at: Option<Timestamp>,
    /// The start of the first attempt that failed, and of the first whose outcome is unknown.
    pub(super) failing_since: Option<Timestamp>,
    pub(super) uncertain_since: Option<Timestamp>,
    /// The fingerprint of a credential that the destination has rejected, from [`OutcomeRecord::rejected_with`]. Never
    /// loaded, because the next transition ends the wait that it describes.
    pub(super) rejected_with: Option<u64>,
    /// The attempt that succeeded in this transaction. Never loaded, because such a row does not change again.
    pub(super) success: Option<AttemptTrace>,
    /// Position in an ordered lane. Negative until the generation is sequenced.
    pub(super) lane_seq: i64,
    /// For an action, the pack generation that is to run it, as loaded.
    pub(super) action_generation: Option<GenerationNumber>,
    /// For an action, the pack generation that this transaction has moved it to.
    pub(super) drained_to: Option<GenerationNumber>,
    /// For a step, its place in the journal of a WorkItem.
    pub(super) step: Option<(StepTag, WorkItemId)>,
    /// Whether it is a step that its flow has aborted.
    pub(super) is_aborted: bool,
    /// Whether it is the timer of a sleep.
    pub(super) is_sleep: bool,
    /// Whether this transaction has found that the request cannot be sent. Never loaded, because the next transition ends
    /// that wait.
    pub(super) is_blocked: bool,
    /// Whether it is out of its queue until an operator releases the restored work.
    pub(super) awaits_release: bool,
    created_at: Timestamp,
    /// For a step that has had an attempt, the ordinal of its WorkItem.
    run_ordinal: Option<i64>,
    /// Whether this transaction has ended the step's hold without a decision.
    pub(super) is_unresolved: bool,
    /// For a step, the response that this transaction records.
    pub(super) step_outcome: Option<StepEnd>,
    /// Whether the step's outcome has been taken for the run's journal, which must record it only once.
    pub(super) is_journaled: bool,
    pub(super) tenant: TenantName,
    pub(super) destination: DestinationName,
    pub(super) connection: ConnectionNumber,
    /// Whether the message has no Event, as those of the send API. Only these count towards the tenant's backlog.
    pub(super) is_sent: bool,
    pub(super) change: Change,
}

/// How a step has ended, and when its last attempt began and ended.
pub(super) struct StepEnd {
    pub(super) outcome: StepOutcome,
    pub(super) sent_at: Timestamp,
    pub(super) at: Timestamp,
}

/// How an [`Entry`] must be written back.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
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
    pub(super) fn effective_generation(&self) -> Option<GenerationNumber> {
        self.drained_to.or(self.action_generation)
    }

    /// If this transaction made a step terminal, returns the outcome for its flow.
    pub(super) fn finish_step(&mut self, message: MessageId) -> Option<FinishedStep> {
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
    pub(super) fn is_held_step(&self) -> bool {
        self.step.is_some() && self.lifecycle.state == MessageState::Uncertain
    }

    /// Returns `true` if an attempt in this transaction has left the message waiting for somebody to resolve it.
    pub(super) fn is_newly_held(&self) -> bool {
        self.lifecycle.state == MessageState::Uncertain && self.original.state != MessageState::Uncertain
    }

    /// Returns `true` if `outcome` has the response to the very attempt for which the step is held. Its host was too
    /// slow to record it before the shard's owner recovered the attempt.
    pub(super) fn is_answered_late(&self, outcome: &OutcomeRecord) -> bool {
        // The recovery may have discarded a blob.
        self.is_held_step()
            && (self.lifecycle.generation, self.lifecycle.attempt) == (outcome.generation, outcome.attempt)
            && matches!(outcome.response(), Some(Ok(response)) if response.blob.is_none())
    }

    /// Returns the value of the column `failing_since`, whose indexes must contain only unfinished messages.
    pub(super) fn stored_failing_since(&self) -> Option<Timestamp> {
        let state = self.lifecycle.state;
        if self.awaits_release && state.is_pending() {
            return Some(Timestamp::from_millis(AWAITING_RELEASE));
        }
        if self.is_held_step() || self.is_blocked && state.is_pending() {
            return Some(Timestamp::from_millis(NOT_RETRIED));
        }
        self.failing_since.filter(|_| !state.is_terminal() && state != MessageState::Uncertain)
    }

    /// Ends the message in the terminal `state`, without an outcome.
    pub(super) fn give_up(&mut self, state: MessageState, now: Timestamp) {
        self.is_unresolved = self.is_held_step();
        self.lifecycle.finish(state, now);
        self.change = Change::Resequenced;
    }

    /// Returns the failure to report to the operator, if an attempt in this transaction has left the message dead or
    /// waiting for their decision.
    pub(super) fn incident(&self) -> Option<(IncidentKind, Timestamp)> {
        match (self.change, self.lifecycle.state) {
            (Change::Updated, MessageState::Dead) => Some((IncidentKind::DeadMessage, self.lifecycle.finished_at?)),
            (Change::Updated, MessageState::Uncertain) if self.is_newly_held() => {
                Some((IncidentKind::UncertainMessage, self.lifecycle.admitted_at?))
            }
            _ => None,
        }
    }

    /// Returns how this transaction changes the usage of the message's tenant.
    pub(super) fn usage_change(&self) -> Usage {
        let in_backlog = |lifecycle: &Lifecycle| i64::from(self.is_sent && !lifecycle.state.is_terminal());
        Usage::rows(attempts::rows(self.logged_attempts) - attempts::rows(self.logged_before))
            + Usage::backlog(in_backlog(&self.lifecycle) - in_backlog(&self.original))
    }

    /// Returns `true` if a first attempt would come before the due time. A delay only has to keep its length, so it
    /// goes by the `trusted` time. A named time must have been `reached` even if a pending clock jump turns out to be
    /// right.
    pub(super) fn is_early(&self, reached: Timestamp, trusted: Timestamp) -> bool {
        let now = if self.delayed_at.is_some() { trusted } else { reached };
        self.lifecycle.state == MessageState::Scheduled && now < self.lifecycle.due_at
    }

    /// Returns `true` if the message is part of `restored`. A direct attempt that was in flight in the restored data
    /// gets its message only when it is recovered, so its run counts too.
    pub(super) fn is_among(&self, restored: RestoredWork) -> bool {
        restored.has_message(self.ordinal, self.created_at)
            || self.run_ordinal.is_some_and(|run| restored.has_run(run, self.created_at))
    }

    pub(super) fn mark_resequenced(&mut self) {
        if self.change != Change::NewGeneration {
            self.change = Change::Resequenced;
        }
    }

    pub(super) fn mark_updated(&mut self) {
        if self.change == Change::Unchanged {
            self.change = Change::Updated;
        }
    }

    /// Moves a pending message to the feed of `shard`. The new generation makes its former shard forget it.
    pub(super) fn move_to(&mut self, shard: ShardId) {
        self.shard = shard;
        self.lifecycle.generation += 1;
        self.change = Change::NewGeneration;
    }

    pub(super) fn mark_new_generation(&mut self, generation: u32, queued_at: Option<Timestamp>) -> u32 {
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
            is_sleep: row.get::<Option<StepKind>>("timed_kind")? == Some(StepKind::Sleep),
            is_blocked: false,
            awaits_release: row.get("awaits_release")?,
            created_at: row.get("created_at")?,
            run_ordinal: row.get("run_ordinal")?,
            is_unresolved: false,
            step_outcome: None,
            is_journaled: false,
            tenant: row.get("tenant")?,
            destination: row.get("destination")?,
            connection: row.get("connection_number")?,
            is_sent: row.get("is_sent")?,
            change: Change::Unchanged,
        })
    }
}
