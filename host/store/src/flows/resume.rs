//! Records the outcomes of steps and wakes their runs, in the transaction that decides those outcomes.
//!
//! No outcome may go unnoticed. A waiting run becomes ready. A run that is executing may have read its journal already,
//! so it is marked as `woken`, which makes it ready again if it suspends. A run in any other state has yet to read its
//! journal.
//!
//! There are two kinds of timer. A sleep, a wait for a signal and a call to a child run each have a message that ends
//! the step when it is due. A timeout in the flow's own code has no message. Its run has a `wake_at` instead, and
//! `supervisor::wind_down` wakes it in the same way at that time. Its next execution decides whether that timer fires.
//!
//! Only its attempt or its message can end a request. Several things can end any other step, and the first to lock its WorkItem wins.
//!
//! The WorkItem is locked after the message, against the usual order. To avoid a deadlock, a transaction that holds a
//! WorkItem and cancels messages therefore skips those that are locked.
//!
//! A request can also be sent *directly*, without a message. A group commit with the outcomes of both kinds locks
//! WorkItems in two batches. It can deadlock, and is then retried.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::journal::{StepOutcome, outcome_bytes, timer_outcome};
use forebay_core::model::names::TenantName;
use forebay_core::model::step::StepKind;
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{ReadBatch, SqlError, columns, query, row_struct};

use super::journal::FinishedStep;
use crate::StoreError;
use crate::catalog::blobs::references;
use crate::commit::transaction::{Scope, Transaction};
use crate::handles::Journals;

/// A run and the number of one of its steps.
pub(crate) type StepKey = (WorkItemId, u32);

/// The timer of a step, which has just become terminal.
pub(crate) struct EndedTimer {
    /// The end of the step, with the outcome that applies if the timer has ended without firing, as when it was
    /// cancelled.
    pub(crate) step: FinishedStep,
    pub(crate) has_fired: bool,
}

const LOCK_ITEM: &str = "
    SELECT id, event_id, tenant, pack, work_type, generation, state, cancellation
    FROM {batch} {join} work_item {index:work_item_id} ON id = :id FOR UPDATE OF work_item";

pub(crate) const OUTSTANDING: &str = "
    SELECT work_item_id, number, kind, message_id
    FROM {batch} {join} step {index:PRIMARY} ON work_item_id = :run AND number = :number AND finished_at IS NULL";

/// A resumed flow continues the same attempt, so this takes back the increment that the next claim will make.
pub(crate) const WAKE: &str = "
    UPDATE work_item {index:work_item_id}
    SET state = :state, attempt = greatest(attempt - :refund, 0), woken = :woken,
    journal_bytes = journal_bytes + :bytes
    FROM {batch} WHERE id = :id AND state = :old_state";

pub(crate) const NEXT_WAKE: &str = "SELECT wake_at FROM work_item WHERE wake_at IS NOT NULL ORDER BY wake_at LIMIT 1";

pub(crate) const LOCK_DUE: &str = "
    SELECT id FROM work_item {index:work_item_wake}
    WHERE wake_at <= :now ORDER BY wake_at LIMIT :limit FOR UPDATE SKIP LOCKED";

const CLEAR_WAKE: &str = "UPDATE work_item {index:work_item_id} SET wake_at = NULL FROM {batch} WHERE id = :id";

/// Number of runs that one transaction wakes for their timers.
const WAKE_PAGE_RUNS: usize = 256;

const DELETE_WAIT: &str = "DELETE FROM signal_wait WHERE work_item_id = :run AND number = :number";

row_struct! {
    struct LockedRun {
        event_id: EventId,
        tenant: TenantName,
        scope: Scope,
        state: WorkState,
        cancellation: Cancellation,
    }
}

row_struct! {
    struct OpenStep {
        kind: StepKind,
        message_id: MessageId,
    }
}

/// Locked runs, and which of some of their steps are still outstanding.
pub(crate) struct LockedRuns {
    runs: HashMap<WorkItemId, LockedRun>,
    steps: HashMap<StepKey, OpenStep>,
}

impl Journals<'_> {
    /// Every host must call [`Self::wake_runs`] at least this often, unless the store is quiet, when no run can have
    /// got a new `wake_at`.
    pub const WAKE_POLL_INTERVAL: Duration = Duration::from_millis(250);

    /// Wakes a page of the runs whose timers may have run out. Returns the time until that is due again, if any waits.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). After [`StoreError::Unknown`], the change may
    /// have been committed.
    pub async fn wake_runs(self, now: Timestamp) -> Result<Option<Duration>, StoreError> {
        let Some(wake_at) = self.store.query_optional::<Timestamp, _>(query!(NEXT_WAKE)).await? else {
            return Ok(None);
        };
        let mut pooled = self.store.read_connection().await?;
        let delay = wake_at.since(self.store.time(&mut pooled.connection(), now).await?.now);
        drop(pooled);
        if delay.is_zero() {
            self.store.write_rows("wake_runs", WAKE_PAGE_RUNS, move |tx| Box::pin(wake_due(tx, now))).await?;
        }
        Ok(Some(delay))
    }

    /// Waits until this host has suspended a run whose timer cannot wait for the next call of [`Self::wake_runs`].
    pub async fn short_timer_set(self) {
        self.store.short_timers.notified().await;
    }
}

async fn wake_due(tx: &mut Transaction<'_>, now: Timestamp) -> Result<(), SqlError> {
    let due = query!(LOCK_DUE, now = tx.time(now).now, limit = WAKE_PAGE_RUNS);
    let due: Vec<WorkItemId> = tx.connection.query_all(due).await?;
    tx.connection.buffer(due.iter().map(|&id| query!(CLEAR_WAKE, id)));
    let runs = LockedRuns::lock_with(tx, due.iter().copied().collect(), Vec::new()).await?;
    runs.wake(tx, due.into_iter().map(|id| (id, 0)).collect());
    Ok(())
}

/// Ends the steps whose messages have become terminal, and wakes their runs.
pub(crate) async fn finish_messages(
    tx: &mut Transaction<'_>,
    mut finished: Vec<FinishedStep>,
    timers: Vec<EndedTimer>,
) -> Result<(), SqlError> {
    let key = |timer: &EndedTimer| (timer.step.work_item, timer.step.number);
    let runs = finished.iter().map(|step| step.work_item).collect();
    let open = LockedRuns::lock_with(tx, runs, timers.iter().map(key).collect()).await?;
    let mut waits = Vec::new();
    for timer in timers {
        let Some(&OpenStep { kind, message_id }) = open.steps.get(&key(&timer)) else { continue };
        // A drain can truncate a run's journal. Another step can then have the number of the one that this timer was
        // for.
        if message_id != timer.step.message {
            continue;
        }
        waits.extend((kind == StepKind::Wait).then(|| key(&timer)));
        finished.push(if timer.has_fired {
            FinishedStep { outcome: timer_outcome(kind), ..timer.step }
        } else {
            timer.step
        });
    }
    delete_waits(tx, waits);
    open.record(tx, finished);
    Ok(())
}

/// Ends those of the steps that are outstanding, and wakes their runs. None of them may be a request.
pub(crate) async fn finish_steps(
    tx: &mut Transaction<'_>,
    outcomes: Vec<(StepKey, StepOutcome)>,
    now: Timestamp,
) -> Result<(), SqlError> {
    LockedRuns::lock(tx, outcomes.iter().map(|(step, _)| *step).collect()).await?.finish(tx, outcomes, now).await
}

impl LockedRuns {
    /// Locks the runs of `steps`.
    pub(crate) async fn lock(tx: &mut Transaction<'_>, steps: Vec<StepKey>) -> Result<Self, SqlError> {
        Self::lock_with(tx, BTreeSet::new(), steps).await
    }

    /// Also locks `runs`.
    pub(super) async fn lock_with(
        tx: &mut Transaction<'_>,
        mut runs: BTreeSet<WorkItemId>,
        steps: Vec<StepKey>,
    ) -> Result<Self, SqlError> {
        runs.extend(steps.iter().map(|(run, _)| *run));
        let mut reads = ReadBatch::default();
        let runs = reads.add(runs.into_iter().map(|id| query!(LOCK_ITEM, id)));
        let steps = reads.add(steps.into_iter().map(|(run, number)| query!(OUTSTANDING, run, number)));
        let results = reads.fetch(&mut tx.connection).await?;
        let steps = results.read_with(steps, columns!(work_item_id, number, step))?;
        Ok(Self {
            runs: HashMap::from_iter(results.read_with(runs, columns!(id, run))?),
            steps: steps.into_iter().map(|(run, number, step)| ((run, number), step)).collect(),
        })
    }

    /// Returns `true` if the step is outstanding, and its run has not ended.
    pub(crate) fn is_awaited(&self, step: StepKey) -> bool {
        self.steps.contains_key(&step) && self.runs.get(&step.0).is_some_and(|run| !run.state.is_terminal())
    }

    /// Ends those of the steps that are outstanding, ahead of their timers. None of them may be a request.
    pub(crate) async fn finish(
        mut self,
        tx: &mut Transaction<'_>,
        outcomes: Vec<(StepKey, StepOutcome)>,
        now: Timestamp,
    ) -> Result<(), SqlError> {
        let mut finished = Vec::new();
        let mut waits = Vec::new();
        let mut timers = Vec::new();
        for (key @ (work_item, number), outcome) in outcomes {
            let Some(OpenStep { kind, message_id }) = self.steps.remove(&key) else { continue };
            waits.extend((kind == StepKind::Wait).then_some(key));
            if let (StepKind::Call | StepKind::Wait, Ok(response), Some(run)) =
                (kind, &outcome, self.runs.get(&work_item))
            {
                // A child's result or a signal can name blobs. They must now be kept for as long as the receiving run's
                // Event.
                references::add(tx, run.event_id.as_bytes(), &run.tenant, &response.body).await?;
            }
            timers.extend(kind.has_timer().then_some(message_id));
            finished.push(FinishedStep { work_item, number, message: message_id, outcome, sent_at: None, at: now });
        }
        delete_waits(tx, waits);
        self.record(tx, finished);
        super::cancel_messages(tx, timers, now).await
    }

    /// Adds the outcomes to their journals, and wakes their runs.
    pub(super) fn record(self, tx: &mut Transaction<'_>, mut steps: Vec<FinishedStep>) {
        let mut totals: BTreeMap<WorkItemId, u64> = BTreeMap::new();
        for step in &mut steps {
            if let Err(error) = &mut step.outcome
                && self.runs.get(&step.work_item).is_some_and(|run| run.cancellation != Cancellation::None)
            {
                // This lets the flow tell the cancellation of its own run from that of a single step.
                error.within_cancelled_run();
            }
            *totals.entry(step.work_item).or_default() += outcome_bytes(&step.outcome);
        }
        tx.connection.buffer(steps.into_iter().map(|step| step.record(None)));
        self.wake(tx, totals);
    }

    /// Wakes runs, each of which is given with the growth of its journal.
    fn wake(mut self, tx: &mut Transaction<'_>, runs: BTreeMap<WorkItemId, u64>) {
        let mut wakes = Vec::new();
        for (id, bytes) in runs {
            let Some(LockedRun { tenant, scope, state: old_state, .. }) = self.runs.remove(&id) else { continue };
            let is_waiting = old_state == WorkState::Waiting;
            tx.usage.add(&tenant, Usage::bytes(bytes));
            if is_waiting {
                tx.count_work_item(&scope, Some(WorkState::Waiting), WorkState::Ready);
                tx.work_changed = true;
            }
            let state = if is_waiting { WorkState::Ready } else { old_state };
            let woken = old_state == WorkState::Processing;
            wakes.push(query!(WAKE, id, old_state, state, refund = u32::from(is_waiting), woken, bytes));
        }
        tx.connection.buffer_exact(wakes);
    }
}

/// Removes steps that have ended from the queues for signals, and cancels their timers.
pub(crate) async fn stop_waiting(
    tx: &mut Transaction<'_>,
    steps: Vec<(StepKey, MessageId)>,
    now: Timestamp,
) -> Result<(), SqlError> {
    let (waits, timers) = steps.into_iter().unzip();
    delete_waits(tx, waits);
    super::cancel_messages(tx, timers, now).await
}

/// Removes steps of locked runs from the queues for signals.
pub(crate) fn delete_waits(tx: &mut Transaction<'_>, steps: Vec<StepKey>) {
    tx.connection.buffer(steps.into_iter().map(|(run, number)| query!(DELETE_WAIT, run, number)));
}
