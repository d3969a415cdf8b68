//! Ends the outstanding steps of runs that have ended or are being cancelled, which is called their *wind-down*. What
//! happens to a step depends on the cause. A *call* is a child that the run waits for, and a step is *withdrawn* if it
//! ends without an outcome for the flow.
//!
//! | step | [`Ending::Finished`] | `DeadLettered` | `Cancelled` | `Forced` |
//! |---|---|---|---|---|
//! | request | has ended | cancelled | cancelled | cancelled |
//! | sleep, wait | withdrawn | withdrawn | fails as cancelled | withdrawn |
//! | call | withdrawn | withdrawn | ends with its child | withdrawn |
//!
//! A run is `Finished` if its flow has returned or failed, and `DeadLettered` if an operator or a full journal has made
//! it fail. A `Cancelled` run goes on, so that it can compensate. The steps that it starts for that are shielded, and
//! are spared. A `Forced` cancellation ends the run at once. `Aborted` cancels a single request that the flow has given
//! up. It and `Forced` also make the publisher drop the attempts in flight. Children go on, unless `descendants`
//! cancels them.
//!
//! A request or the timer of a step is normally a row of `message`, and is cancelled by cancelling that message.
//!
//! A run can have 100,000 steps, so this works in pages. The transaction that ends a run does the first page, which is
//! usually all. The rest is recorded in the table `wind_down`, from which `supervisor::wind_down` on any host
//! continues. Two kinds of step are also left for later: a request in flight, which is cancelled only if its outcome
//! would cause a retry, and a step whose message another transaction has locked.
//!
//! A run that is done also gives back the signals that its waits have consumed but its flow has not received, so that
//! other runs can have them. A failed (*dead*) run keeps them, because an operator's replay takes over its
//! steps.

use std::collections::{BTreeSet, HashMap};
use std::mem::take;
use std::time::Duration;

use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::message::MessageState;
use forebay_core::model::step::{StepError, StepKind};
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{ReadBatch, SqlError, columns, from_row, query, row_struct};

use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::commit::transaction::effects::{Ending, WindDown};
use crate::flows::resume::{LockedRuns, StepKey};
use crate::flows::signals::Rendezvous;
use crate::handles::Runs;

/// Number of runs that one transaction takes from the table.
const PAGE_RUNS: usize = 256;
/// Time after which steps that could not be ended are visited again.
const REVISIT_AFTER: Duration = Duration::from_millis(250);

const LOCK_RUN: &str = "
    SELECT id, state FROM {batch} {join} work_item {index:work_item_id} ON id = :id FOR UPDATE OF work_item";

/// Selects the steps of a page that may need something done. Sleeps, waits and calls are included even if they have
/// ended, because they may still have a timer or hold a signal.
///
/// A step is `inherited` if an operator's replay has copied it from the run that it replays. The message of such a
/// request belongs to that run, and is left alone. `step.shard` is set while a request is in flight as a direct
/// attempt.
pub(crate) const STEPS: &str = "
    SELECT work_item_id, number, kind, message_id, is_shielded, finished_at IS NULL AS is_outstanding,
        signal_id IS NOT NULL AND completion IS NULL AS holds_signal,
        CASE WHEN step.shard IS NULL THEN (SELECT message.state FROM message WHERE message.id = step.message_id)
        ELSE {message_publishing} END AS message_state
    FROM step WHERE work_item_id = :id AND number >= :start AND number < :end
        AND (kind IN ({step_sleep}, {step_wait}, {step_call}) OR finished_at IS NULL AND inherited = 0)
    {union_all}";

pub(super) const TRY_LOCK_MESSAGE: &str = "
    SELECT id, state FROM {batch} {join} message {index:message_id} ON id = :id FOR UPDATE OF message SKIP LOCKED";

const ANY: &str = "SELECT work_item_id FROM wind_down ORDER BY work_item_id LIMIT 1";

pub(crate) const LOCK_DUE: &str = "
    SELECT work_item_id, cause, next_step, end_step, has_skipped FROM wind_down {index:wind_down_due}
    WHERE due_at <= :now ORDER BY due_at LIMIT :limit FOR UPDATE SKIP LOCKED";

const DELETE: &str = "DELETE FROM wind_down WHERE work_item_id = :run AND cause = :cause AND end_step = :end_step";

const INSERT: &str = "
    INSERT INTO wind_down (work_item_id, cause, next_step, end_step, has_skipped, due_at) VALUES {batch}
    ON CONFLICT (work_item_id, cause, end_step) DO NOTHING";

const ABORT: &str = "
    UPDATE step {index:PRIMARY} SET is_aborted = 1
    FROM {batch} WHERE (work_item_id = :run AND number = :number) AND finished_at IS NULL";

/// The wind-down of an aborted request covers only that step, which is the one before `end_step`.
const ABORTED: &str = "
    SELECT step.message_id FROM wind_down
    {join} step {index:PRIMARY} ON step.work_item_id = wind_down.work_item_id AND step.number = wind_down.end_step - 1
    WHERE cause = :cause";

/// Selects the unfinished requests that runs had started when a later run replaced them, except for compensations.
const REPLACED: &str = "
    SELECT step.message_id
    FROM wind_down {join} work_item {index:work_item_id} ON work_item.id = wind_down.work_item_id
    {join} step {index:PRIMARY} ON step.work_item_id = wind_down.work_item_id
    WHERE cause = :cause AND work_item.superseded_by IS NOT NULL AND step.kind = {step_request}
    AND step.finished_at IS NULL AND step.is_shielded = 0";
const RUNS: &str = "SELECT work_item_id FROM wind_down WHERE cause = :cause";

from_row!(|row| WindDown { run: row.get("work_item_id")?, cause, next_step, end_step, has_skipped });

row_struct! {
    struct VisitedStep {
        work_item_id: WorkItemId,
        number: u32,
        kind: StepKind,
        message_id: MessageId,
        is_shielded: bool,
        is_outstanding: bool,
        /// Whether it has consumed a signal that the flow is not known to have received.
        holds_signal: bool,
        /// `None` if it has no message, or retention has deleted it. A direct attempt counts as `publishing`.
        message_state: Option<MessageState>,
    }
}

/// What to do with the steps of one page.
#[derive(Default)]
struct Plan {
    /// The requests and timers to cancel.
    messages: Vec<(WorkItemId, MessageId)>,
    withdrawn: BTreeSet<StepKey>,
    failed: Vec<StepKey>,
}

impl Runs<'_> {
    /// Ends a page of the steps that ended and cancelled runs have left behind. Returns `false` if none were due.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). After [`StoreError::Unknown`], the change may
    /// have been committed.
    pub async fn wind_down(self, now: Timestamp) -> Result<bool, StoreError> {
        if self.store.query_optional::<WorkItemId, _>(query!(ANY)).await?.is_none() {
            return Ok(false);
        }
        // Hosts poll rarely while nothing is committed. A row may become due without another commit, so this keeps the
        // polls frequent.
        self.store.wake_pollers();
        self.store.write_rows("wind_down", WindDown::PAGE_STEPS, move |tx| Box::pin(take_due(tx, now))).await
    }

    /// Returns the messages of the aborted requests that have not ended, which includes all that are in flight.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn aborted_requests(self) -> Result<Vec<MessageId>, StoreError> {
        self.store.query_all(query!(ABORTED, cause = Ending::Aborted)).await
    }

    /// Returns the messages of the requests that replaced runs still wait for, which includes all that are in flight.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn replaced_requests(self) -> Result<Vec<MessageId>, StoreError> {
        self.store.query_all(query!(REPLACED, cause = Ending::Cancelled)).await
    }

    /// Returns the runs that were cancelled by force and have steps left, which includes all with a request in flight.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn forced(self) -> Result<Vec<WorkItemId>, StoreError> {
        self.store.query_all(query!(RUNS, cause = Ending::Forced)).await
    }
}

/// Marks requests of locked runs as aborted, which prevents any further attempt, and begins to end them.
pub(super) fn abort(tx: &mut Transaction<'_>, steps: Vec<StepKey>) {
    tx.connection.buffer(steps.iter().map(|&(run, number)| query!(ABORT, run, number)));
    tx.effects.wind_downs.extend(steps.into_iter().map(|(run, number)| WindDown {
        run,
        cause: Ending::Aborted,
        next_step: number,
        end_step: number + 1,
        has_skipped: false,
    }));
}

/// Moves the due rows of `wind_down` into the transaction's effects. Before it commits, the transaction passes them to
/// `advance`, and `postpone` stores those that are still unfinished.
async fn take_due(tx: &mut Transaction<'_>, now: Timestamp) -> Result<bool, SqlError> {
    let due = query!(LOCK_DUE, now = tx.time(now).now, limit = PAGE_RUNS);
    let due: Vec<WindDown> = tx.connection.query_all(due).await?;
    tx.connection.buffer(due.iter().map(|&WindDown { run, cause, end_step, .. }| query!(DELETE, run, cause, end_step)));
    tx.effects.wind_downs.extend(&due);
    tx.effects.touch(now);
    Ok(!due.is_empty())
}

/// Visits a page of steps. Unfinished wind-downs remain in the transaction.
pub(super) async fn advance(
    tx: &mut Transaction<'_>,
    rendezvous: &mut Rendezvous,
    now: Timestamp,
) -> Result<(), SqlError> {
    let mut wind_downs = take(&mut tx.effects.wind_downs);
    wind_downs.sort_unstable_by_key(|wind_down| (wind_down.run, wind_down.cause));
    let mut reads = ReadBatch::default();
    let runs = reads.add(wind_downs.iter().map(|wind_down| query!(LOCK_RUN, id = wind_down.run)));
    // Each run gets a few steps even if others have used up the page, so short journals never reach the table.
    let mut budget = WindDown::PAGE_STEPS as u32;
    let share = WindDown::PAGE_STEPS.div_ceil(wind_downs.len().max(1)) as u32;
    let mut ranges = Vec::new();
    for wind_down in &mut wind_downs {
        let start = wind_down.next_step;
        let count = budget.max(share).min(wind_down.end_step - wind_down.next_step);
        wind_down.next_step = start + count;
        budget = budget.saturating_sub(count);
        ranges.push((*wind_down, start..start + count));
    }
    let steps = reads.add(
        ranges.iter().map(|(wind_down, range)| query!(STEPS, id = wind_down.run, start = range.start, end = range.end)),
    );
    let results = reads.fetch(&mut tx.connection).await?;
    let states = HashMap::<WorkItemId, WorkState>::from_iter(results.read_with(runs, columns!(id, state))?);
    let mut plan = Plan::default();
    for step in results.read::<VisitedStep, _>(steps)? {
        let run = step.work_item_id;
        let first = ranges.partition_point(|(wind_down, _)| wind_down.run < run);
        let of_run = ranges[first..].iter().take_while(|(wind_down, _)| wind_down.run == run);
        for (wind_down, _) in of_run.filter(|(_, range)| range.contains(&step.number)) {
            plan.add(&step, wind_down.cause, states.get(&run).copied());
        }
    }
    let skipped = plan.carry_out(tx, rendezvous, now).await?;
    wind_downs.iter_mut().for_each(|wind_down| wind_down.has_skipped |= skipped.contains(&wind_down.run));
    wind_downs.retain(|wind_down| wind_down.next_step < wind_down.end_step || wind_down.has_skipped);
    tx.effects.wind_downs.extend(wind_downs);
    Ok(())
}

/// Stores the wind-downs that the transaction has not finished.
pub(super) fn postpone(tx: &mut Transaction<'_>, now: Timestamp) {
    tx.connection.buffer(take(&mut tx.effects.wind_downs).into_iter().map(|wind_down| {
        let WindDown { run: work_item_id, cause, mut next_step, end_step, mut has_skipped } = wind_down;
        let mut due_at = now;
        if next_step >= end_step {
            // Every step has been visited, but some could not be ended. Another pass begins after a pause.
            // That of an aborted request must not touch the run's other steps.
            next_step = if cause == Ending::Aborted { end_step - 1 } else { 0 };
            has_skipped = false;
            due_at = now + REVISIT_AFTER;
        }
        query!(INSERT, work_item_id, cause, next_step, end_step, has_skipped, due_at)
    }));
}

impl Plan {
    /// `state` is that of the step's run, unless it has been deleted.
    fn add(&mut self, step: &VisitedStep, cause: Ending, state: Option<WorkState>) {
        if step.is_shielded && cause == Ending::Cancelled {
            return;
        }
        let key = (step.work_item_id, step.number);
        if step.holds_signal && state == Some(WorkState::Done) {
            self.withdrawn.insert(key);
        }
        match (step.kind, cause) {
            _ if !step.is_outstanding => {}
            // The child is cancelled too, and its end will end this step. Until then, the step keeps its timer.
            (StepKind::Call, Ending::Cancelled) => return,
            // Cancelling its message, below, ends a request.
            (StepKind::Request, _) => {}
            (_, Ending::Cancelled) => self.failed.push(key),
            _ => _ = self.withdrawn.insert(key),
        }
        // This includes a timer that was locked when its step ended, and would otherwise stay until it is due.
        if step.message_state.is_some_and(|state| !state.is_terminal()) {
            self.messages.push((step.work_item_id, step.message_id));
        }
    }

    /// Returns the runs with a message that is in flight, or that another transaction has locked.
    async fn carry_out(
        self,
        tx: &mut Transaction<'_>,
        rendezvous: &mut Rendezvous,
        now: Timestamp,
    ) -> Result<BTreeSet<WorkItemId>, SqlError> {
        rendezvous.withdraw(tx, Vec::from_iter(self.withdrawn), now).await?;
        let errors = self.failed.iter().map(|step| (*step, Err(StepError::run_cancelled()))).collect();
        LockedRuns::lock(tx, self.failed).await?.finish(tx, errors, now).await?;
        let locked = tx.connection.query(self.messages.iter().map(|&(_, id)| query!(TRY_LOCK_MESSAGE, id))).await?;
        let states = HashMap::<MessageId, MessageState>::from_iter(locked.all(columns!(id, state))?);
        let (idle, busy): (Vec<_>, Vec<_>) = self
            .messages
            .into_iter()
            .partition(|(_, id)| states.get(id).is_some_and(|state| *state != MessageState::Publishing));
        // The transaction cancels these messages before it commits.
        tx.abandoned_steps.extend(idle.into_iter().map(|(_, id)| (id, now)));
        Ok(busy.into_iter().map(|(run, _)| run).collect())
    }
}
