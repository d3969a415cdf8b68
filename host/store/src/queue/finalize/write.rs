//! Writes what a [`Plan`] has decided.

use forebay_core::model::work_item::{ClaimedWorkItem, WorkState};
use forebay_sql::SqlError;

use super::Plan;
use super::item_update::ItemUpdate;
use crate::catalog::blobs::references;
use crate::commit::transaction::Transaction;
use crate::commit::transaction::effects::Ending;
use crate::commit::transaction::emitted::EmittedMessage;
use crate::commit::transaction::milestone::Milestone;
use crate::flows::journal::{Admissions, FinishedStep};
use crate::flows::logs::StoredLogs;
use crate::flows::records::LockedRecords;
use crate::flows::run_feed::{self, Additions};
use crate::flows::{self, RunChanges};
use crate::queue::handoff::{self, Handoff};
use crate::queue::promotion::LockedLanes;
use crate::queue::{readings, tags};

/// What is left to the caller of [`Plan::write`].
pub(super) struct Written {
    /// Each item that a handoff has claimed, with the index of its finish request.
    pub(super) successors: Vec<(usize, ClaimedWorkItem)>,
    /// The messages, which are not stored yet.
    pub(super) emitted: Vec<EmittedMessage>,
}

impl Plan<'_> {
    pub(super) async fn write(
        self,
        tx: &mut Transaction<'_>,
        logs: StoredLogs,
        states: LockedRecords,
    ) -> Result<Written, SqlError> {
        let Self { mut updates, finished, outcome_usage, admissions, lanes, handoffs, messages, emitted, .. } = self;
        for (tenant, usage) in outcome_usage {
            tx.usage.add(&tenant, usage);
        }
        write_logs(tx, logs, &mut updates);
        write_feeds(tx, &mut updates).await?;
        let successors = write_items(tx, updates, finished, admissions, lanes, states, handoffs).await?;
        messages.save(tx).await?;
        // A message with an action is a timer. The blobs (stored response bodies) that its input names must be kept for
        // the run that it will start.
        for timer in emitted.iter().filter(|emitted| emitted.message.action.is_some()) {
            references::add(tx, timer.message.id.as_bytes(), &timer.tenant, &timer.message.body).await?;
        }
        Ok(Written { successors, emitted })
    }
}

/// Stores the logs of `updates`, and tells each by how much its log has grown.
fn write_logs(tx: &mut Transaction<'_>, mut logs: StoredLogs, updates: &mut [ItemUpdate]) {
    for update in updates {
        if let Some(RunChanges { work_item, changes, .. }) = &mut update.changes {
            update.log_bytes = logs.add(*work_item, std::mem::take(&mut changes.log));
        }
    }
    logs.write(tx);
}

/// Adds to the feeds of the runs of `updates`, tells each by how much its own has grown, and wakes their readers.
async fn write_feeds(tx: &mut Transaction<'_>, updates: &mut [ItemUpdate]) -> Result<(), SqlError> {
    let mut additions = Vec::new();
    for ItemUpdate { row, changes, .. } in &*updates {
        let added =
            changes.as_ref().and_then(|run| Additions::of(row.chain_id, row.id, row.event_id, &run.changes, run.now));
        let has_progress = changes.as_ref().is_some_and(|run| run.changes.progress.is_some());
        // Readers know a run by its first WorkItem, so the milestones of a later one do not reach them.
        if added.is_some() || has_progress || row.chain_id != row.id {
            tx.milestones.push((row.chain_id, Milestone::Reported));
        }
        additions.extend(added);
    }
    if !additions.is_empty() {
        let sizes = Box::pin(run_feed::append(tx, additions)).await?;
        for update in updates {
            update.log_bytes += sizes.get(&update.row.id).map_or(0, |bytes| bytes.cast_signed());
        }
    }
    Ok(())
}

/// Writes the updates and the lanes. Returns each item that a handoff has claimed, with the index of its finish
/// request.
async fn write_items(
    tx: &mut Transaction<'_>,
    mut updates: Vec<ItemUpdate>,
    finished: Vec<FinishedStep>,
    admissions: Admissions,
    mut lanes: LockedLanes,
    states: LockedRecords,
    handoffs: Vec<Handoff>,
) -> Result<Vec<(usize, ClaimedWorkItem)>, SqlError> {
    for update in &updates {
        tx.count_concluded(&update.row.scope, Some(update.row.state), update.state, update.conclusion);
        tx.usage.add(&update.row.tenant, update.usage_change());
        if update.may_notify() {
            tx.notifications.end(update.row.id);
        }
        if update.state.is_terminal() {
            tx.milestones.push((update.row.id, Milestone::Ended));
        }
        tx.work_changed |= matches!(update.state, WorkState::Ready | WorkState::Delayed);
        // Ending a run needs further work only if a parent waits for its outcome, or if it may have left the timer of a
        // step behind, such as a sleep that has lost a race.
        if let Some(at) = update.finished_at
            && (update.row.awaited_by.is_some() || update.has_timers())
        {
            tx.effects.end(update.row.id, Ending::Finished, at);
        }
    }
    tx.connection.buffer(updates.iter().filter_map(ItemUpdate::set_rare_columns));
    tags::write(tx, updates.iter().filter_map(ItemUpdate::tag_change).collect());
    let changes = updates.iter_mut().filter_map(|update| update.changes.take()).collect();
    flows::write(tx, changes, finished, admissions, &states).await?;
    let records: Vec<_> = updates.iter_mut().filter_map(ItemUpdate::take_reads).collect();
    // A resident run that was waiting, and now waits again, keeps its state. It needs only a smaller update.
    let (waiting, updates): (Vec<_>, Vec<_>) = updates.into_iter().partition(ItemUpdate::goes_on_waiting);
    tx.connection.buffer_exact(waiting.iter().map(ItemUpdate::resize_journal));
    tx.connection.buffer_exact(updates.into_iter().map(ItemUpdate::into_query));
    tx.connection.buffer(records.into_iter().map(|(ordinal, reads)| readings::insert(ordinal, reads)));
    let successors = handoff::supersede(tx, &mut lanes, handoffs).await?;
    lanes.save(tx);
    handoff::claim(tx, successors).await
}
