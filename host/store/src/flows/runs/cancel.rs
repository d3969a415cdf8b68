//! Cancels individual runs. `runs` calls this for an operator's request, and `descendants` for the
//! children.
//!
//! A run that has started steps gets the chance to *compensate*, that is, to undo them. It is made ready, and its epoch
//! is incremented, so that the store refuses the result of its current execution. Everything that it commits from now
//! on therefore comes from an execution that knows of the cancellation. Any other run ends here, and so does one that
//! is cancelled by force.

use std::collections::HashMap;

use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{Conclusion, WorkState};
use forebay_sql::{ReadBatch, SqlError, query, row_struct};

use crate::commit::transaction::effects::{Ending, WindDown};
use crate::commit::transaction::milestone::Milestone;
use crate::commit::transaction::{Scope, Transaction};
use crate::flows::cancelled_chains::CancelMode;
use crate::queue::lane::LaneIds;
use crate::queue::mirrors;
use crate::queue::promotion;

const LOCK: &str = "
    SELECT id, ordinal, pack, work_type, generation, state, route_lane_id, source_lane_id, epoch, cancellation,
        mirror AS is_mirror, journal_bytes
    FROM {batch} {join} work_item {index:work_item_id} ON id = :id FOR UPDATE OF work_item";

/// A run gets its row in `flow_input` when it first suspends. An operator's replay has steps even before that, but they
/// are copies from the run that it replays. It has done nothing itself, and so has nothing to compensate.
const HAVE_SUSPENDED: &str = "SELECT work_item_id FROM {batch} {join} flow_input ON work_item_id = :id";

/// Makes a run ready so that it can compensate. The next claim will increment `attempt`. An execution that was
/// interrupted, or would have resumed, must not use up an attempt, so `:refund` takes one back.
///
/// While a run is delayed or leased, its `sort_key` is a time. `lane_ordinal` is its original place in the queue.
const REQUEST: &str = "
    UPDATE work_item {index:PRIMARY}
    SET cancellation = {cancellation_requested}, state = {ready}, sort_key = lane_ordinal, lease_token = NULL,
        epoch = epoch + 1, attempt = greatest(attempt - :refund, 0)
    FROM {batch} WHERE ordinal = :ordinal AND state = :state";

/// Also takes the run out of its ordering lanes. `blockers` and `projection_active_key` describe its place in those,
/// and are cleared with them.
const END: &str = "
    UPDATE work_item {index:PRIMARY}
    SET cancellation = {cancellation_completed}, state = {done}, conclusion = {conclusion_cancelled},
        sort_key = lane_ordinal, blockers = 0, route_lane_id = NULL, source_lane_id = NULL, lease_token = NULL,
        projection_active_key = NULL, finished_at = :now
    FROM {batch} WHERE ordinal = :ordinal AND state = :state";

impl CancelMode {
    pub(super) fn ending(self) -> Ending {
        match self {
            Self::Compensate => Ending::Cancelled,
            Self::Force => Ending::Forced,
        }
    }
}

/// Result of [`Runs::cancel`](crate::handles::Runs::cancel).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CancelRunOutcome {
    /// The run has ended as cancelled, now or earlier.
    Cancelled,
    /// The run will learn of the cancellation, or has, and can compensate. Or it has ended, and its descendants will.
    Cancelling,
    /// The run has already ended, and so have its descendants.
    TooLate,
    /// A legacy worker holds the run's Event, or has finished it, so this host cannot stop it.
    Fenced,
    /// The run does not exist.
    NotFound,
}

row_struct! {
    struct LockedRun {
        id: WorkItemId,
        ordinal: i64,
        scope: Scope,
        state: WorkState,
        lanes: LaneIds,
        epoch: u32,
        cancellation: Cancellation,
        /// Whether it is a mirror.
        is_mirror: bool,
        journal_bytes: u64,
    }
}

/// Cancels exactly these runs. It affects neither their successors nor their descendants.
pub(super) async fn apply(
    tx: &mut Transaction<'_>,
    ids: Vec<WorkItemId>,
    mode: CancelMode,
    now: Timestamp,
) -> Result<Vec<CancelRunOutcome>, SqlError> {
    let mut sorted = ids.clone();
    sorted.sort_unstable();
    sorted.dedup();
    let mut reads = ReadBatch::default();
    let runs = reads.add(sorted.iter().map(|&id| query!(LOCK, id)));
    let suspended = reads.add(sorted.iter().map(|&id| query!(HAVE_SUSPENDED, id)));
    let results = reads.fetch(&mut tx.connection).await?;
    let runs: Vec<LockedRun> = results.read(runs)?;
    let suspended: Vec<WorkItemId> = results.read(suspended)?;
    // Cancelling a run would not stop a legacy worker from processing its Event. So the Event is first taken away from
    // such workers, which fails if one has it already. The verdicts grant every run that is not a mirror.
    let mirrors = runs.iter().filter(|run| run.is_mirror && !run.state.is_terminal());
    let verdicts = mirrors::take(tx, mirrors.map(|run| (run.ordinal, run.epoch)).collect(), now).await?;

    let mut outcomes = HashMap::new();
    let mut requested = Vec::new();
    let mut ended = Vec::new();
    for run in runs {
        let can_compensate = mode == CancelMode::Compensate && run.journal_bytes > 0 && suspended.contains(&run.id);
        let id = run.id;
        let outcome = if run.cancellation == Cancellation::Completed {
            CancelRunOutcome::Cancelled
        } else if run.state.is_terminal() {
            CancelRunOutcome::TooLate
        } else if !verdicts.grants(run.ordinal) {
            CancelRunOutcome::Fenced
        } else if can_compensate {
            if run.cancellation == Cancellation::None {
                requested.push(run);
            }
            CancelRunOutcome::Cancelling
        } else {
            ended.push(run);
            CancelRunOutcome::Cancelled
        };
        outcomes.insert(id, outcome);
    }
    request(tx, requested, now).await?;
    end(tx, ended, mode, now).await?;
    Ok(ids.iter().map(|id| outcomes.get(id).copied().unwrap_or(CancelRunOutcome::NotFound)).collect())
}

async fn request(tx: &mut Transaction<'_>, runs: Vec<LockedRun>, now: Timestamp) -> Result<(), SqlError> {
    for run in &runs {
        tx.count_work_item(&run.scope, Some(run.state), WorkState::Ready);
        tx.work_changed = true;
        tx.effects.touch(now);
    }
    tx.connection.buffer_exact(runs.iter().map(|&LockedRun { ordinal, state, .. }| {
        query!(REQUEST, ordinal, state, refund = matches!(state, WorkState::Waiting | WorkState::Processing))
    }));
    // The *wind-down* ends the steps that are outstanding now, so that the flow need not wait for them. It spares those
    // with which the flow compensates.
    WindDown::begin(tx, runs.iter().map(|run| (run.id, Ending::Cancelled)).collect()).await
}

async fn end(tx: &mut Transaction<'_>, runs: Vec<LockedRun>, mode: CancelMode, now: Timestamp) -> Result<(), SqlError> {
    let ending = mode.ending();
    for run in &runs {
        tx.count_concluded(&run.scope, Some(run.state), WorkState::Done, Conclusion::Cancelled);
        // These tell the run's parent and end its outstanding steps, wake the callers that wait for it, and notify the
        // application.
        tx.effects.end(run.id, ending, now);
        tx.milestones.push((run.id, Milestone::Ended));
        tx.notifications.end(run.id);
    }
    tx.connection.buffer_exact(runs.iter().map(|&LockedRun { ordinal, state, .. }| query!(END, ordinal, state, now)));
    // If a run was first in an ordering lane, the next one in that lane may start now.
    promotion::leave(tx, runs.iter().map(|run| (run.ordinal, run.lanes)).collect()).await
}
