//! Turns the result of one execution, its [`Disposition`], into the new column values of its WorkItem.
//!
//! `finalize` creates an [`ItemUpdate`] for each row that it has locked and found to be the caller's. The update also
//! tells it what else must change, such as the tenant's usage and the ordering lanes. Nothing here performs I/O.
//!
//! Only the head of an ordering lane can be claimed. Every claim increments `attempt`, so an execution that must not
//! count as one subtracts it again.

use bytes::Bytes;
use forebay_core::model::failure::Failure;
use forebay_core::model::flow::GuestUsage;
use forebay_core::model::journal::JournalUpdate;
use forebay_core::model::message::NewMessage;
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::reading::{RecordedReads, RunRecord};
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{Conclusion, WorkState};
use forebay_sql::{Query, query};

use super::LockedItem;
use crate::flows::{RunChanges, journal};
use crate::queue::finish::Disposition;
use crate::queue::lane::LaneIds;
use crate::queue::readings;
use crate::queue::tags::TagChange;

/// Writes the result, if the row is still as the caller has locked it. `epoch` counts the claims of the row.
///
/// A *follower* was executed right after the head of its lane, without a claim, so it is still blocked and has no
/// lease. Its epoch advances as if it had been claimed.
///
/// On a route that keeps only the latest event of a source, `projection_active_key` marks the one item of the source
/// that may run. It is cleared when the item is done or leaves its lane, so that the next one can have it.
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

/// For a locked item that goes on waiting until the same `wake_at`. Unlike [`FINALIZE`], this touches no index. Such a
/// run went on from memory when a response arrived, without a claim, so its row has never left the waiting state.
pub(crate) const RESIZE_JOURNAL: &str = "
    UPDATE work_item {index:PRIMARY}
    SET journal_bytes = :journal_bytes, input_bytes = input_bytes + :input_bytes,
        guest_usage = coalesce(:guest_usage, guest_usage), progress = coalesce(:progress, progress)
    FROM {batch} WHERE ordinal = :ordinal";

/// The columns that most runs never set.
const SET_RARE_COLUMNS: &str = "
    UPDATE work_item {index:PRIMARY}
    SET has_timers = :has_timers, cancellation = coalesce(:cancellation, cancellation), result = :result,
        accounts = coalesce(:accounts, accounts)
    FROM {batch} WHERE ordinal = :ordinal";

/// New column values for a row whose execution has finished.
pub(super) struct ItemUpdate {
    pub(super) row: LockedItem,
    pub(super) state: WorkState,
    /// The row's place in the claim index: its position in its lanes or, if it is delayed, its due time.
    sort_key: i64,
    /// Whether a failed item gives up its place, so that the items behind it can run.
    leaves_lanes: bool,
    run_after: Timestamp,
    attempt: u32,
    /// The failures that count towards the limit on retries.
    failures: u32,
    pub(super) finished_at: Option<Timestamp>,
    pub(super) conclusion: Conclusion,
    note: Option<String>,
    pub(super) failure: Option<Failure>,
    output_digest: Option<[u8; 32]>,
    guest_usage: Option<[u8; 32]>,
    began_at: Option<Timestamp>,
    pub(super) wake_at: Option<Timestamp>,
    journal_bytes: u64,
    /// The size of the input and reads that this execution records outside the journal.
    input_bytes: usize,
    /// The change of the size of the log and the feed.
    pub(super) log_bytes: i64,
    /// Replaces the stored progress.
    progress: Option<Bytes>,
    /// The results of the lookups that the host has made for the flow before it ran.
    reads: RecordedReads,
    pub(super) changes: Option<RunChanges>,
}

impl ItemUpdate {
    /// Computes the row update for `disposition`, and returns it with the emitted messages.
    pub(super) fn new(mut row: LockedItem, disposition: Disposition, now: Timestamp) -> (Self, Vec<NewMessage>) {
        let changes = disposition.changes();
        if let Some(accounts) = changes.and_then(|changes| changes.accounts.as_ref()) {
            row.accounts.clone_from(accounts);
        }
        let journal = changes.and_then(|changes| changes.journal.as_ref());
        // `is_woken` means that a step has ended during this execution, which may not have seen its outcome. Nothing
        // would wake the run for that step again, so it must not wait.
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
                // The record is empty if the item has ended without running its flow, and there is then no output.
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
                // In a projection lane, where a source's events are coalesced, the active item stays at the head, so
                // that its successor waits until it is terminal.
                update.leaves_lanes = leaves_lane && !update.row.is_projected;
                // A transient failure of the host's own lookups, or a lack of capacity, uses up no retry.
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
    pub(super) fn next_wake_at(&self, now: Timestamp) -> Option<Timestamp> {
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
    ///
    /// The application is notified of failed runs, and of the end of runs that it has started through the API. A
    /// successor or an operator's replay may belong to such a run, and a run that has a successor has not ended yet.
    pub(super) fn may_notify(&self) -> bool {
        let may_be_from_api = matches!(self.row.origin, RunOrigin::Api | RunOrigin::Successor | RunOrigin::Replay);
        let has_successor = self.changes.as_ref().is_some_and(|run| run.changes.has_successor());
        self.state == WorkState::Dead || (self.state == WorkState::Done && may_be_from_api && !has_successor)
    }

    /// Returns `true` if no indexed column changes, so that the cheaper `RESIZE_JOURNAL` is enough.
    pub(super) fn goes_on_waiting(&self) -> bool {
        self.row.state == WorkState::Waiting && self.state == WorkState::Waiting && self.wake_at == self.row.wake_at
    }

    /// Returns `true` if the run has ever started a step with a timer, such as a sleep. Only then can its end leave
    /// timers that must be withdrawn.
    pub(super) fn has_timers(&self) -> bool {
        let mut steps = self.journal().into_iter().flat_map(|journal| &journal.steps);
        self.row.has_timers || steps.any(|step| step.operation.kind().has_timer())
    }

    pub(super) fn set_rare_columns(&self) -> Option<Query> {
        let changes = &self.changes.as_ref()?.changes;
        let has_timers = self.has_timers();
        let cancellation = changes.cancellation;
        let accounts = changes.accounts.as_ref();
        if has_timers == self.row.has_timers && cancellation.is_none() && changes.result.is_none() && accounts.is_none()
        {
            return None;
        }
        Some(query!(
            SET_RARE_COLUMNS,
            ordinal = self.row.ordinal,
            has_timers,
            cancellation,
            result = changes.result.clone(),
            accounts
        ))
    }

    pub(super) fn tag_change(&self) -> Option<TagChange> {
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

    /// Returns the change of the tenant's stored bytes, which count against its quota.
    pub(super) fn usage_change(&self) -> Usage {
        let change = self.replaced_bytes();
        let replaced = Usage::bytes(change.unsigned_abs());
        let replaced = if change < 0 { -replaced } else { replaced };
        Usage::bytes(self.journal_bytes + self.input_bytes as u64) + -Usage::bytes(self.row.journal_bytes) + replaced
    }

    /// Takes the reads recorded by a successful run, if any.
    pub(super) fn take_reads(&mut self) -> Option<(i64, RecordedReads)> {
        let reads = std::mem::replace(&mut self.reads, RecordedReads::NONE);
        (reads != RecordedReads::NONE).then_some((self.row.ordinal, reads))
    }

    /// Returns `true` if the items behind this one become the heads of its lanes.
    pub(super) fn advances_lanes(&self) -> bool {
        // If the flow continues in a successor, that takes this item's place at the head.
        let is_replaced = self.changes.as_ref().is_some_and(|run| run.changes.has_successor());
        self.state.releases_lanes(self.leaves_lanes) && !is_replaced
    }

    /// Returns the write for a run that [goes on waiting](Self::goes_on_waiting).
    pub(super) fn resize_journal(&self) -> Query {
        query!(
            RESIZE_JOURNAL,
            ordinal = self.row.ordinal,
            journal_bytes = self.journal_bytes,
            input_bytes = self.replaced_bytes(),
            progress = self.progress.clone(),
            guest_usage = self.guest_usage
        )
    }

    /// Returns the write for every other item.
    pub(super) fn into_query(self) -> Query {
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
