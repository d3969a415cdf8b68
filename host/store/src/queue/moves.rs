//! Moves a run that has started to another generation of its pack. `supervisor::drain` first checks that the
//! new code matches the run's journal. The move then applies only if the run is still as it was checked.
//!
//! Each claim increments a run's epoch, and a result is stored only under the present one.
//!
//! A busy run keeps changing, so the drain *pauses* it first: the run is delayed, and its epoch is incremented. As with
//! a cancellation, the new epoch makes the store refuse the result of the current execution, which has had no effect
//! yet. Requests in flight end as usual. A pause is only a delay, so the run goes on by itself if the drain does not
//! come back. Waiting for the run's next suspension would not work, because a resident run passes through one in
//! microseconds.

use std::collections::BTreeSet;
use std::time::Duration;

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::journal::JournalPrefix;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{SqlError, query};

use super::drain::move_to;
use super::kinship::Relative;
use super::postponements::is_postponed;
use super::unfinished::UnfinishedRun;
use crate::StoreError;
use crate::StoreTime;
use crate::commit::transaction::Transaction;
use crate::flows::runs::truncation::Truncation;
use crate::flows::runs::{self, children};
use crate::handles::Work;

/// Time after which a paused run goes on.
const PAUSE: Duration = Duration::from_secs(30);

/// An execution that was interrupted, or would have resumed, does not count as an attempt.
const INTERRUPT: &str = "
    UPDATE work_item
    SET state = :state, sort_key = coalesce(:due_at, lane_ordinal), lease_token = NULL, epoch = :epoch,
        attempt = greatest(attempt - :refund, 0)
    WHERE ordinal = :ordinal";

/// Lets each step that is stored so far match a request of the new code that has the same target but other content. The
/// stored result is then used, and the write is not sent again.
const ACCEPT_CHANGED_WRITES: &str = "
    UPDATE work_item SET same_writes_below = coalesce((SELECT {max}(number) FROM step WHERE work_item_id = :id) + 1, 0)
    WHERE id = :id";

/// An operator's replay normally stops rather than repeat a write of the run that it replays, and this lifts that. The
/// column is consulted only for a replay that has not started.
const ALLOW_REPEATS: &str = "UPDATE work_item SET allows_repeats = 1 WHERE id = :id AND replay_of IS NOT NULL";

/// A request to move a run.
#[derive(Debug, Clone)]
pub struct RunMove {
    /// The run, as it was read before it was checked.
    pub run: UnfinishedRun,
    /// Its new generation.
    pub to: GenerationNumber,
    /// The part of its journal that the new code matches, unless that is all of it.
    pub keep: Option<JournalPrefix>,
    /// Whether the rest, which is removed, may contain writes that the new code could then make a second time.
    pub allows_repeats: bool,
    /// Whether a changed write counts as the stored one, if it has the same target.
    pub same_writes: bool,
    /// Current time.
    pub now: Timestamp,
}

/// Result of [`Work::move_run`](crate::handles::Work::move_run).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MoveOutcome {
    /// The run has its new generation, and is not paused.
    Moved,
    /// The run has changed since it was read, is executing, or has a request in flight that would be removed.
    Busy,
}

impl UnfinishedRun {
    /// Returns `true` if a drain has paused it.
    ///
    /// No column marks a pause, so it is told from other delays by `sort_key`, the due time. A retry is due at
    /// `run_after`, and a run that is postponed because its tenant must wait has a due time that never comes.
    pub fn is_paused(&self) -> bool {
        self.run.state == WorkState::Delayed
            && !is_postponed(self.sort_key)
            && self.sort_key != self.run_after.as_millis()
    }

    /// Returns `true` if the run has stored no step since it was `earlier`.
    fn has_steps_of(&self, earlier: &Self) -> bool {
        // A new step would make the journal larger. But the journal of a run that has stayed delayed grows only by the
        // outcomes of requests in flight, which do not invalidate the check.
        let has_stayed_delayed = [self.run.state, earlier.run.state] == [WorkState::Delayed; 2];
        (self.epoch, &self.scope) == (earlier.epoch, &earlier.scope)
            && (has_stayed_delayed || self.journal_bytes == earlier.journal_bytes)
    }
}

impl Work<'_> {
    /// Moves a run to another generation of its pack.
    ///
    /// # Errors
    ///
    /// Fails if the database does.
    pub async fn move_run(self, request: RunMove) -> Result<MoveOutcome, StoreError> {
        if request.keep.is_some() {
            // A truncation can fill a transaction.
            return self.store.write("move_run", move |tx| Box::pin(move_run(tx, request))).await;
        }
        self.store.write_rows("move_run", 1, move |tx| Box::pin(move_run(tx, request))).await
    }

    /// Keeps the last run of the chain of `id` from storing steps for a while. Returns that run, or `None` if it has
    /// ended or is not on `generation`.
    ///
    /// # Errors
    ///
    /// Fails if the database does.
    pub async fn pause_chain(
        self,
        id: WorkItemId,
        generation: GenerationNumber,
        now: Timestamp,
    ) -> Result<Option<UnfinishedRun>, StoreError> {
        self.store.write_rows("pause_run", 1, move |tx| Box::pin(pause(tx, id, generation, now))).await
    }

    /// Ends the pause of a run, if it has one.
    ///
    /// # Errors
    ///
    /// Fails if the database does. The pause then runs out.
    pub async fn end_pause(self, run: &UnfinishedRun) -> Result<(), StoreError> {
        if !run.is_paused() {
            return Ok(());
        }
        let ordinal = run.run.ordinal;
        self.store.write_rows("end_pause", 1, move |tx| Box::pin(end_pause(tx, ordinal))).await
    }
}

async fn move_run(tx: &mut Transaction<'_>, request: RunMove) -> Result<MoveOutcome, SqlError> {
    let RunMove { run: checked, to, keep, allows_repeats, same_writes, now } = request;
    let id = checked.id();
    let Some(mut row) = UnfinishedRun::lock(tx, vec![checked.run.ordinal]).await?.pop() else {
        return Ok(MoveOutcome::Busy);
    };
    let StoreTime { now, lease, .. } = tx.time(now);
    if row.is_executing(lease) || !row.has_steps_of(&checked) {
        return Ok(MoveOutcome::Busy);
    }
    if let Some(keep) = keep {
        if !(Truncation { id, tenant: &row.tenant, keep, allows_repeats, now }).apply(tx).await? {
            return Ok(MoveOutcome::Busy);
        }
        // A removed wait gives back the signal that it had received. Delivering that again may have woken the run, so
        // the row is read again.
        row = UnfinishedRun::lock(tx, vec![row.run.ordinal]).await?.pop().unwrap_or(row);
    }
    // After a truncation, the run must be executed again from the shorter journal. A pause has served its purpose.
    if keep.is_some() || row.is_paused() {
        interrupt(tx, &mut row, None);
    }
    move_to(tx, &[row], to);
    tx.connection.buffer(same_writes.then(|| query!(ACCEPT_CHANGED_WRITES, id)));
    tx.connection.buffer(allows_repeats.then(|| query!(ALLOW_REPEATS, id)));
    Ok(MoveOutcome::Moved)
}

async fn pause(
    tx: &mut Transaction<'_>,
    id: WorkItemId,
    generation: GenerationNumber,
    now: Timestamp,
) -> Result<Option<UnfinishedRun>, SqlError> {
    // The successor of a run that has continued in this very transaction does not exist yet. This creates it.
    runs::apply(tx).await?;
    let mut last = [id];
    let mut row = loop {
        let found = Relative::load(&mut tx.connection, BTreeSet::from(last)).await?;
        if let Some(row) = UnfinishedRun::lock(tx, found.values().map(|run| run.ordinal).collect()).await?.pop() {
            break row;
        }
        if !children::follow_chains(tx, &mut last).await? {
            return Ok(None);
        }
    };
    if row.scope.generation != generation {
        return Ok(None);
    }
    // A blocked or delayed run is not storing steps, and keeps its place or due time. An earlier pause is extended.
    if row.is_paused() || !matches!(row.run.state, WorkState::Blocked | WorkState::Delayed) {
        interrupt(tx, &mut row, Some(tx.time(now).now + PAUSE));
    }
    Ok(Some(row))
}

async fn end_pause(tx: &mut Transaction<'_>, ordinal: i64) -> Result<(), SqlError> {
    if let Some(mut row) = UnfinishedRun::lock(tx, vec![ordinal]).await?.pop_if(|row| row.is_paused()) {
        interrupt(tx, &mut row, None);
    }
    Ok(())
}

/// Fences any execution of a locked run, and makes it ready, or else delays it until `due_at`.
fn interrupt(tx: &mut Transaction<'_>, row: &mut UnfinishedRun, due_at: Option<Timestamp>) {
    let state = if due_at.is_some() { WorkState::Delayed } else { WorkState::Ready };
    let refund = matches!(row.run.state, WorkState::Waiting | WorkState::Processing);
    tx.count_work_item(&row.scope, Some(row.run.state), state);
    tx.work_changed = true;
    // There is nothing to fence before the first claim, and the epoch must then stay 0. While a pack takes over from an
    // external legacy worker, a higher epoch is taken to mean that the pack has already claimed the Event.
    row.epoch += u32::from(row.epoch > 0);
    row.run.state = state;
    row.sort_key = due_at.map_or(row.sort_key, Timestamp::as_millis);
    tx.connection.buffer(query!(INTERRUPT, ordinal = row.run.ordinal, state, due_at, epoch = row.epoch, refund));
}
