//! Writes the changes of a [`MessageSet`] back, with what follows from them for runs, feeds, incidents and usage.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::message::{Lifecycle, MessageKind, MessageState};
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, query};

use super::MessageSet;
use super::entry::{Change, Entry};
use crate::commit::transaction::Transaction;
use crate::delivery::messages::sequencer::{self, Pending};
use crate::delivery::messages::{actions, attempts};
use crate::delivery::shards::{ShardSet, write_guards};
use crate::flows::resume::{self, EndedTimer};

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

impl MessageSet<'_> {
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
        let mut resolved = BTreeMap::new();
        for (id, mut entry) in self.entries {
            if let Some(at) = end_of_hold(&entry) {
                let tenant = entry.tenant.clone();
                let endpoint =
                    EndpointName { tenant, destination: entry.destination.clone(), connection: entry.connection };
                resolved.entry(endpoint).or_insert((0, at)).0 += 1;
            }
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
            if let Some((tag, run)) = entry.step
                && entry.is_newly_held()
            {
                held.insert((run, tag.number));
            }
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
        if !resolved.is_empty() {
            Box::pin(write_guards::resolve(tx, resolved)).await?;
        }
        actions::hand_off(tx, handoffs).await
    }
}

/// Returns the time at which this transaction has ended the hold of a step, if it has.
fn end_of_hold(entry: &Entry) -> Option<Timestamp> {
    let was_held = entry.step.is_some() && entry.original.state == MessageState::Uncertain;
    if was_held && !entry.is_held_step() { entry.lifecycle.finished_at.or(entry.queued_at) } else { None }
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
