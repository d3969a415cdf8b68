//! Removes the end of an unfinished run's journal, so that other code can go on from there.
//!
//! `queue::moves` calls this when a drain moves a run to a generation whose code matches only a prefix of the journal.
//! The rest is the *tail*, whose work the new code does again. Unless the operator allows repeats, it is removed only
//! if it has no write that may have taken effect, and no race with a timer that could end differently the second time.
//!
//! Besides the steps, a journal records the order in which the flow has received their outcomes. A step's `completion`
//! is its position in that order, and `started_after` is the number of outcomes that the flow had received when it
//! started the step. Steps with the same `started_after` form a segment.
//!
//! The run stays the same WorkItem, so it keeps its ID, its lanes, its family and its keys. The start times of the removed
//! sleeps and waits are recorded, and apply if the new code starts them again.
//!
//! Repeating only a changed read and keeping the writes after it would move more runs. But the new response could
//! change one of those writes, and the run could then neither continue nor go back.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::journal::{JournalPrefix, StartTimes, Step, operation_bytes};
use forebay_core::model::keys::Occurrence;
use forebay_core::model::message::MessageState;
use forebay_core::model::names::TenantName;
use forebay_core::model::step::{StepErrorKind, StepKind};
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, SqlError, columns, query, row_struct};

use super::children::follow_chains;
use super::wind_down::TRY_LOCK_MESSAGE;
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::flows::journal::{read_steps, truncate};
use crate::flows::signals::Rendezvous;
use crate::handles::Journals;

/// Measures the tail, and finds its first write that may have taken effect. That includes a response to the run's
/// webhook, and a writing request with a 5xx status or none, unless the host has refused to send it. An operator who
/// replays one run can decide to repeat such a request, but a drain moves many runs without a decision about each.
const TAIL: &str = "
    SELECT count(*) AS steps, coalesce(sum({request_bytes}), 0) AS request_bytes,
        coalesce(sum(outcome_bytes), 0) AS outcome_bytes,
        min(CASE WHEN {has_written} OR kind = {step_respond} OR kind = {step_request} AND is_write = 1
            AND coalesce(status, 500) >= 500 AND coalesce(error_kind, '') <> 'refused' THEN number END) AS first_write
    FROM step WHERE work_item_id = :id AND number >= :start";

/// The sleeps and waits that are removed or still open after the prefix, and that have ended or are about to.
const DECIDED_TIMERS: &str = "
    SELECT number, kind, started_after, completion, finished_at IS NOT NULL AS has_ended,
        coalesce(error_kind, '') = 'withdrawn' AS is_withdrawn
    FROM step
    WHERE work_item_id = :id AND kind IN ({step_sleep}, {step_wait})
        AND (number >= :start OR coalesce(completion, :completions) >= :completions)
        AND (finished_at IS NOT NULL OR coalesce(due_at, started_at + delay_ms) < :soon)
    ORDER BY number";

/// Selects the segments in which the steps of the tail were started.
const SEGMENTS: &str = "SELECT DISTINCT started_after FROM step WHERE work_item_id = :id AND number >= :start";

/// The time that a run is given to repeat its steps, and so to win again a race that it has won.
const CATCH_UP_TIME: Duration = Duration::from_secs(60);

/// Whether the run has a wind-down, for example because its flow has aborted a request.
const IS_WINDING_DOWN: &str = "SELECT EXISTS (SELECT 1 FROM wind_down WHERE work_item_id = :id)";

const START_TIMES: &str = "SELECT start_times FROM flow_input WHERE work_item_id = :id";

const EARLIER_TIMERS: &str = "
    SELECT digest, count(*) AS earlier FROM step
    WHERE work_item_id = :id AND number < :end AND kind IN ({step_sleep}, {step_wait}) GROUP BY digest";

const SET_START_TIMES: &str = "UPDATE flow_input SET start_times = :start_times WHERE work_item_id = :id";

/// Lets a child go on without reporting its result to the parent's step, whose number is about to be reused.
const DETACH: &str = "UPDATE work_item {index:work_item_id} SET parent_step = NULL FROM {batch} WHERE id = :id";

/// Makes the outcomes from the position `:completions` on count as not yet received, so that the new code gets them
/// again.
const UNRECEIVE: &str = "
    UPDATE step SET completion = NULL, received_at = NULL, elapsed_ms = NULL
    WHERE work_item_id = :id AND completion >= :completions";

/// Other steps get these numbers, and their outcomes must not complete the streams of the removed ones.
const DISCARD_STREAMS: &str = "UPDATE run_feed SET is_complete = 0 WHERE work_item_id = :id AND step_number >= :start";

/// Also resets what refers to removed steps: `response_step` is the step that has answered the webhook, and
/// `stuck_steps` the number of steps that the run had when it was last reported as stuck.
const SHRINK: &str = "
    UPDATE work_item
    SET journal_bytes = journal_bytes - :bytes, response_step = CASE WHEN response_step < :steps THEN response_step END,
        stuck_steps = least(stuck_steps, :steps)
    WHERE id = :id";

row_struct! {
    /// The steps that follow a [`JournalPrefix`].
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct JournalTail {
        steps: u64,
        request_bytes: u64,
        outcome_bytes: u64,
        /// The first of them that has had an effect, or may have.
        pub first_write: Option<u32>,
    }
}

row_struct! {
    /// A row of [`DECIDED_TIMERS`].
    struct DecidedTimer {
        number: u32,
        kind: StepKind,
        started_after: u32,
        completion: Option<u32>,
        has_ended: bool,
        is_withdrawn: bool,
    }
}

impl JournalTail {
    /// The number of steps that one transaction can remove.
    const STEPS_MAX: u64 = 4_096;
    /// The same for their size.
    const BYTES_MAX: u64 = 32 << 20;

    /// Returns `true` if the steps are too many, or too large, to be removed.
    pub fn is_too_long(&self) -> bool {
        self.steps > Self::STEPS_MAX || self.request_bytes + self.outcome_bytes > Self::BYTES_MAX
    }
}

impl Journals<'_> {
    /// Describes the steps of a run that follow `prefix`.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub async fn tail(self, id: WorkItemId, prefix: JournalPrefix) -> Result<JournalTail, StoreError> {
        self.store.query_one(query!(TAIL, id, start = prefix.steps)).await
    }

    /// Returns a sleep or wait that could end in another way, or win a race that it has lost, if the run repeated the steps
    /// that follow `prefix` at the time `now`.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub async fn endangered_race(
        self,
        id: WorkItemId,
        prefix: JournalPrefix,
        now: Timestamp,
    ) -> Result<Option<u32>, StoreError> {
        Ok(endangered_race(&mut self.store.read_connection().await?.connection(), id, prefix, now).await?)
    }
}

async fn endangered_race(
    connection: &mut Connection<'_>,
    id: WorkItemId,
    JournalPrefix { steps: start, completions }: JournalPrefix,
    now: Timestamp,
) -> Result<Option<u32>, SqlError> {
    let timers: Vec<DecidedTimer> =
        connection.query_all(query!(DECIDED_TIMERS, id, start, completions, soon = now + CATCH_UP_TIME)).await?;
    let segments = BTreeSet::from_iter(connection.query_all::<u32, _>(query!(SEGMENTS, id, start)).await?);
    for timer in timers {
        // A new wait would find a signal that has come too late for this one.
        if timer.kind == StepKind::Wait && timer.has_ended && timer.number >= start {
            return Ok(Some(timer.number));
        }
        // The timer was overtaken if the flow received another outcome and started further steps while it was open. It
        // keeps its start time, so this time it would be overdue and could win. A withdrawn one starts afresh.
        let next_segment = segments.range(timer.started_after + 1..).next();
        let was_overtaken = next_segment.is_some_and(|&segment| segment <= timer.completion.unwrap_or(u32::MAX));
        if was_overtaken && !timer.is_withdrawn {
            return Ok(Some(timer.number));
        }
    }
    Ok(None)
}

/// A request to truncate the journal of a locked run that is not executing.
pub(crate) struct Truncation<'a> {
    pub(crate) id: WorkItemId,
    pub(crate) tenant: &'a TenantName,
    pub(crate) keep: JournalPrefix,
    pub(crate) allows_repeats: bool,
    pub(crate) now: Timestamp,
}

impl Truncation<'_> {
    /// Returns `false`, and changes nothing, if one of the steps is in flight or has had an effect since it was checked.
    pub(crate) async fn apply(self, tx: &mut Transaction<'_>) -> Result<bool, SqlError> {
        let Self { id, keep, now, .. } = self;
        let tail: JournalTail = tx.connection.query_one(query!(TAIL, id, start = keep.steps)).await?;
        // A wind-down names steps by their numbers, which are about to be reused.
        let is_winding_down: bool = tx.connection.query_one(query!(IS_WINDING_DOWN, id)).await?;
        if tail.is_too_long() || is_winding_down {
            return Ok(false);
        }
        let is_safe = tail.first_write.is_none() && endangered_race(&mut tx.connection, id, keep, now).await?.is_none();
        if !is_safe && !self.allows_repeats {
            return Ok(false);
        }
        let steps = read_steps(&mut tx.connection, id, keep.steps..u32::MAX).await?;
        if !abandon_requests(tx, &steps, now).await? {
            return Ok(false);
        }
        self.record_start_times(tx, &steps).await?;
        // Withdrawing the sleeps, waits and calls cancels their timers, and gives back the signals that they have
        // consumed.
        let mut rendezvous = Rendezvous::default();
        let timed = steps.iter().filter(|step| step.operation.kind().has_timer());
        rendezvous.withdraw(tx, timed.map(|step| (id, step.number)).collect(), now).await?;
        let mut children = Vec::from_iter(steps.iter().filter(|step| step.finished.is_none()).filter_map(Step::child));
        // A child may have continued in a new WorkItem, which is then the one that would report to this run.
        follow_chains(tx, &mut children).await?;
        tx.connection.buffer(children.into_iter().map(|id| query!(DETACH, id)));

        // Whatever the flow received after it had started the first removed step must be received again.
        let completions = steps.first().map_or(keep.completions, |first| first.started_after.min(keep.completions));
        let removed = tail.outcome_bytes + steps.iter().map(|step| operation_bytes(&step.operation)).sum::<u64>();
        // One byte remains, because a size of zero would mean that the run has not started.
        let bytes = removed.saturating_sub(u64::from(keep.steps == 0));
        // The journal counts towards the tenant's storage quota.
        tx.usage.add(self.tenant, -Usage::bytes(bytes));
        tx.connection.buffer(truncate(id, keep.steps));
        tx.connection.buffer(query!(DISCARD_STREAMS, id, start = keep.steps));
        tx.connection.buffer(query!(UNRECEIVE, id, completions));
        tx.connection.buffer(query!(SHRINK, id, bytes, steps = keep.steps));
        // Other runs may wait for the signals that this one has given back.
        rendezvous.complete(tx, now).await?;
        Ok(true)
    }

    /// Records when the removed sleeps and waits began, so that they keep their due times if the new code starts them
    /// again.
    ///
    /// Step numbers change when the new code adds or removes steps. Each is therefore identified by the digest of its
    /// operation, and the number of identical steps before it.
    async fn record_start_times(&self, tx: &mut Transaction<'_>, removed: &[Step]) -> Result<(), SqlError> {
        let id = self.id;
        let stored: Option<StartTimes> = tx.connection.query_one(query!(START_TIMES, id)).await?;
        let mut start_times = stored.unwrap_or_default();
        let counts = tx.connection.query(query!(EARLIER_TIMERS, id, end = self.keep.steps)).await?;
        let mut counts = HashMap::<[u8; 32], u32>::from_iter(counts.all(columns!(digest, earlier))?);
        for step in removed.iter().filter(|step| matches!(step.operation.kind(), StepKind::Sleep | StepKind::Wait)) {
            let digest = step.operation.digest();
            let earlier = counts.entry(digest).or_default();
            // A timeout that something has beaten starts afresh. It would otherwise be overdue, and win this time.
            let was_beaten = match &step.finished {
                Some((Ok(_), _)) => step.operation.kind() == StepKind::Wait,
                Some((Err(error), _)) => error.kind == StepErrorKind::Withdrawn,
                None => false,
            };
            if !was_beaten {
                start_times.insert(Occurrence { digest, earlier: *earlier }, step.started_at);
            }
            *earlier += 1;
        }
        tx.connection.buffer(query!(SET_START_TIMES, id, start_times = serde_json::json!(start_times).to_string()));
        Ok(())
    }
}

/// Cancels the outstanding requests among `steps`. Returns `false`, and does nothing, if one is in flight or locked.
async fn abandon_requests(tx: &mut Transaction<'_>, steps: &[Step], now: Timestamp) -> Result<bool, SqlError> {
    let requests = steps.iter().filter(|step| step.operation.request().is_some() && step.finished.is_none());
    let locks = Vec::from_iter(requests.map(|step| query!(TRY_LOCK_MESSAGE, id = step.message)));
    let expected = locks.len();
    // A direct attempt has no message, and is in flight. Like a message that another transaction has locked, it is
    // missing from the result.
    let locked: Vec<(MessageId, MessageState)> = tx.connection.query(locks).await?.all(columns!(id, state))?;
    if locked.len() < expected || locked.iter().any(|(_, state)| *state == MessageState::Publishing) {
        return Ok(false);
    }
    // The transaction cancels these messages before it commits.
    tx.abandoned_steps.extend(locked.into_iter().map(|(id, _)| (id, now)));
    Ok(true)
}
