//! Draining: moves a generation's unfinished WorkItems and pending actions to another generation, or marks them dead.
//!
//! `supervisor::drain` calls this when an operator wants to retire a generation.
//!
//! Invariants:
//! - Rows with a valid lease are skipped and finish on their current generation. Rows with an expired lease are
//!   drained. The previous owner then loses its lease immediately if the row is dead, or at the next claim if it moved.
//! - A moved row keeps its lane position, attempt count and failure count. The Event is not modified.
//! - A waiting row moves with its journal. If it is marked dead, its outstanding steps are ended
//!   (`flows::runs::wind_down`).
//! - Nothing here looks at a run's steps. `moves` is for runs that the caller has checked against the new code.
//! - Each transaction and each call processes a bounded number of rows.
//!
//! Lock order: WorkItem, lane, shard, message. Here, a lane is an [ordering lane](forebay_core::model::lane).

use forebay_api::DrainOutcome;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::generation::EntryPoints;
use forebay_core::model::ids::MessageId;
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{Conclusion, WorkState};
use forebay_sql::{SqlError, query};

use super::kinship::Relative;
use super::mirrors;
use super::promotion;
use super::unfinished::{BATCH_ROWS, UnfinishedRun};
use crate::StoreError;
use crate::commit::transaction::effects::Ending;
use crate::commit::transaction::milestone::Milestone;
use crate::commit::transaction::{Scope, Transaction};
use crate::handles::Work;

/// Maximum number of rows drained per call, which takes a few seconds. The result reports how many remain.
pub const DRAIN_ROWS_MAX: usize = 20_000;

pub(crate) const MOVE: &str = "
    UPDATE work_item {index:PRIMARY} SET generation = :to
    FROM {batch} WHERE ordinal = :ordinal AND generation = :generation AND state = :state AND epoch = :epoch";

/// Fails a run for good. It also gives up its place in its lanes, wherever it is in them, so that it blocks no other
/// run. `projection_active_key` marks that place in a lane that keeps only a source's latest event.
pub(crate) const MARK_DEAD: &str = "
    UPDATE work_item {index:PRIMARY}
    SET state = {dead}, sort_key = lane_ordinal, blockers = 0, route_lane_id = NULL,
        source_lane_id = NULL, lease_token = NULL, projection_active_key = NULL, finished_at = :now,
        failure_class = :class, failure_message = :message
    FROM {batch} WHERE ordinal = :ordinal AND generation = :generation AND state = :state AND epoch = :epoch";

/// The pending timers of a generation, by whether another generation can execute them.
#[derive(Debug, Default)]
pub struct TimerForecast {
    /// Those that it can execute.
    pub movable: Vec<MessageId>,
    /// Number of those whose route or flow it lacks.
    pub failing: u64,
}

/// The target of a drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DrainTarget {
    /// Moves the work to this generation of the same pack.
    Generation(GenerationNumber),
    /// Marks the work dead. It can still be replayed on the drained generation.
    DeadLetter,
}

impl Work<'_> {
    /// Drains the runs and timers of generation `from` to `target`, up to [`DRAIN_ROWS_MAX`] of each.
    ///
    /// # Errors
    ///
    /// Fails if the database does. Earlier batches stay drained.
    pub async fn drain_generation(
        self,
        pack: &PackName,
        from: GenerationNumber,
        target: DrainTarget,
        now: Timestamp,
    ) -> Result<DrainOutcome, StoreError> {
        let mut rows = 0;
        for batch in self.unfinished_positions(pack, from, None, DRAIN_ROWS_MAX).await?.chunks(BATCH_ROWS) {
            let batch = batch.to_vec();
            rows += self.store.write("drain", move |tx| Box::pin(apply(tx, batch, from, target, now))).await?;
        }
        let timers = self.pending_timers(pack, from, i64::MIN, DRAIN_ROWS_MAX).await?;
        rows += self.drain_actions(&Vec::from_iter(timers.iter().map(|timer| timer.id)), from, target, now).await?;
        Ok(DrainOutcome { rows, remaining: self.undrained(pack, from).await? })
    }

    /// Checks the timers of generation `from` against the entry points (routes, schedules and flows) of another, until
    /// at least `limit` can move. A timer runs the entry point of the Event whose run has set it.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub async fn check_timers(
        self,
        pack: &PackName,
        from: GenerationNumber,
        target: &EntryPoints,
        limit: usize,
    ) -> Result<TimerForecast, StoreError> {
        let mut forecast = TimerForecast::default();
        let mut after = i64::MIN;
        while forecast.movable.len() < limit {
            let page = self.pending_timers(pack, from, after, DRAIN_ROWS_MAX).await?;
            for timer in &page {
                if timer.route.as_ref().is_none_or(|route| target.contains(route)) {
                    forecast.movable.push(timer.id);
                } else {
                    forecast.failing += 1;
                }
            }
            let Some(last) = page.get(DRAIN_ROWS_MAX - 1) else { break };
            after = last.ordinal;
        }
        Ok(forecast)
    }

    /// Drains those of `actions` that are still pending on generation `from`, and returns their number.
    ///
    /// # Errors
    ///
    /// Fails if the database does. Earlier batches stay drained.
    pub async fn drain_actions(
        self,
        actions: &[MessageId],
        from: GenerationNumber,
        target: DrainTarget,
        now: Timestamp,
    ) -> Result<u64, StoreError> {
        let to = if let DrainTarget::Generation(to) = target { Some(to) } else { None };
        let mut rows = 0;
        for batch in actions.chunks(BATCH_ROWS) {
            let ids = batch.to_vec();
            rows += self.store.command("drain_actions", ids.clone(), move |set| set.drain(&ids, from, to, now)).await?;
        }
        Ok(rows)
    }
}

/// Drains a batch and returns the number of rows that were still drainable.
async fn apply(
    tx: &mut Transaction<'_>,
    ordinals: Vec<i64>,
    from: GenerationNumber,
    target: DrainTarget,
    now: Timestamp,
) -> Result<u64, SqlError> {
    let mut rows = UnfinishedRun::lock(tx, ordinals).await?;
    rows.retain(|row| row.scope.generation == from && !row.is_executing(tx.time(now).lease));
    match target {
        DrainTarget::Generation(to) => move_to(tx, &rows, to),
        DrainTarget::DeadLetter => {
            // A mirror may be failed only if the pack can take its Event, so that the two sides never both record an
            // outcome. The others stay.
            let mirrors = rows.iter().filter(|row| row.is_mirror).map(|row| (row.run.ordinal, row.epoch)).collect();
            let verdicts = mirrors::take(tx, mirrors, now).await?;
            rows.retain(|row| verdicts.grants(row.run.ordinal));
            let message = format!("ended as failed when an operator drained generation {from}");
            mark_dead(tx, &rows, &Failure::new(FailureClass::Host, message), now).await?;
        }
    }
    Ok(rows.len() as u64)
}

/// Gives locked runs another generation.
pub(super) fn move_to(tx: &mut Transaction<'_>, rows: &[UnfinishedRun], to: GenerationNumber) {
    for row in rows {
        tx.uncount_work_item(&row.scope, row.run.state, Conclusion::Returned);
        tx.count_work_item(&Scope { generation: to, ..row.scope.clone() }, None, row.run.state);
    }
    tx.work_changed |= !rows.is_empty();
    tx.connection.buffer_exact(rows.iter().map(|row| {
        let Relative { ordinal, state, .. } = row.run;
        query!(MOVE, ordinal, generation = row.scope.generation, state, epoch = row.epoch, to)
    }));
}

/// Fails locked runs for good.
pub(super) async fn mark_dead(
    tx: &mut Transaction<'_>,
    rows: &[UnfinishedRun],
    failure: &Failure,
    now: Timestamp,
) -> Result<(), SqlError> {
    for row in rows {
        tx.count_work_item(&row.scope, Some(row.run.state), WorkState::Dead);
        // Before the commit, the run's outstanding steps are ended and a waiting parent is told. Callers that wait for
        // the run are woken, and the application may be notified.
        tx.effects.end(row.id(), Ending::DeadLettered, now);
        tx.milestones.push((row.id(), Milestone::Ended));
        tx.notifications.end(row.id());
    }
    tx.connection.buffer_exact(rows.iter().map(|row| {
        let Relative { ordinal, state, .. } = row.run;
        let generation = row.scope.generation;
        let message = failure.message.as_str();
        query!(MARK_DEAD, ordinal, generation, state, epoch = row.epoch, now, class = failure.class, message)
    }));
    // The runs behind these in their lanes may go ahead now.
    promotion::leave(tx, rows.iter().map(|row| (row.run.ordinal, row.run.lanes)).collect()).await
}
