//! Erases the *copies* of an erased Event in the journals of runs that stay.
//!
//! A *holder* is a run that has such a copy: a parent has its child's input and outcome, and the sender and the receiver
//! of a signal have its key and body. A holder's replays have inherited those steps.
//!
//! Inputs are erased at once, because a journal replay compares only their digests. An outcome is replaced with an error,
//! and the holder's log, feed and failure, which may quote it, go too. An unfinished holder needs the outcome for its
//! journal replays, though. The Event's tombstone then names that holder, and retention returns to it once it has ended.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::step::{StepErrorKind, StepKind};
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{SqlError, columns, query, row_struct};

use super::PAGE_ROWS;
use super::family::Member;
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::flows::run_feed;
use crate::handles::Retention;

/// Replaces the reason for which a holder has failed.
const ERASED_REASON: &str = "the reason was erased together with a child or a signal of the run";

pub(super) const SIGNAL_PARTIES: &str =
    "SELECT event_id, sent_by, consumed_by FROM {batch} {join} signal_event ON event_id = :id";

/// Selects the original WorkItem of a holder's Event, unless the holder is the run of a timer.
const ORIGINAL: &str = "
    SELECT work_item.id FROM work_item AS holder {join} event {index:event_id} ON event.id = holder.event_id
    {join} work_item {index:PRIMARY} ON work_item.ordinal = {original_item} AND work_item.work_type = holder.work_type
    WHERE holder.id = :holder";

/// Selects the replays of that Event, or else the runs of its timers.
const OTHERS: &str = "
    SELECT work_item.id FROM work_item AS holder {join} event {index:event_id} ON event.id = holder.event_id
    {join} work_item {indexed_by:work_item_replays} ON work_item.replay_event = event.ordinal
        AND work_item.work_type = holder.work_type AND work_item.journal_bytes > 0
    WHERE holder.id = :holder";

const LOCK: &str = "
    SELECT id, state, created_at, parent_id, coalesce(chain_id, id) AS chain_id
    FROM {batch} {join} work_item {index:work_item_id} ON id = :id FOR UPDATE OF work_item";

/// The child or signal that a step has created has the bytes of the step's key as its ID.
const STEPS: &str = "
    SELECT number, kind, coalesce(signal_id, idempotency_key) AS event_id, coalesce(error_kind, '') = :failed AS has_failed,
        kind = {step_wait} OR kind = {step_call} AND coalesce(length(response_body), 0) > 0 AS has_response
    FROM step WHERE work_item_id = :run
        AND (kind IN ({step_start}, {step_call}, {step_signal}) OR signal_id IS NOT NULL)";

/// These statements leave the recorded sizes as they are, so the tenant's usage stays consistent with them.
const ERASE_INPUT: &str = "
    UPDATE step {index:PRIMARY} SET path = :path, request_body = :body
    FROM {batch} WHERE (work_item_id = :run AND number = :number)";

const ERASE_OUTCOME: &str = "
    UPDATE step {index:PRIMARY}
    SET error_kind = :error_kind, error = :error, status = NULL, signal_id = NULL, response_headers = NULL,
        response_body = NULL
    FROM {batch} WHERE (work_item_id = :run AND number = :number)";

const ERASE_REASON: &str =
    "UPDATE work_item SET failure_message = :reason WHERE id = :run AND failure_message IS NOT NULL";

const ERASE_LOG: &str = "DELETE FROM run_log WHERE work_item_id = :run";

/// A tombstone stays for as long as the run in its `parent_id`, and is due for a visit if that has ended after its
/// `erased_at`. The time is moved back, because the run's end may already be on its way to the database.
const DEFER: &str = "UPDATE erased_event SET parent_id = :run, erased_at = :created_at WHERE id = :id";

const DEFERRED: &str = "
    SELECT erased_event.id, work_item.id AS holder, work_item.finished_at
    FROM erased_event {join} work_item {index:work_item_id} ON work_item.id = erased_event.parent_id
    WHERE work_item.state >= {done} AND work_item.finished_at >= erased_event.erased_at LIMIT :limit";

const SET_ERASED_AT: &str = "UPDATE erased_event SET erased_at = :erased_at WHERE id = :id";

/// What to erase of the step that concerns an Event.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Extent {
    Everything,
    /// Only the failure of a child that stays, but whose reason has been erased.
    Reason,
}

/// The Events of which each holder has a copy.
type Copies = BTreeMap<WorkItemId, BTreeSet<EventId>>;

row_struct! {
    /// A holder, or a run of the same Event.
    struct Execution {
        id: WorkItemId,
        state: WorkState,
        created_at: Timestamp,
        parent_id: Option<WorkItemId>,
        chain_id: WorkItemId,
    }
}

row_struct! {
    struct LinkedStep {
        number: u32,
        kind: StepKind,
        event_id: EventId,
        has_failed: bool,
        has_response: bool,
    }
}

impl Retention<'_> {
    /// Erases the outcomes that their holders have needed until they ended.
    pub(crate) async fn erase_deferred_copies(self) -> Result<(), StoreError> {
        loop {
            let rows = self.store.query(query!(DEFERRED, limit = PAGE_ROWS)).await?;
            let page: Vec<(EventId, WorkItemId, Timestamp)> = rows.all(columns!(id, holder, finished_at))?;
            if page.is_empty() {
                return Ok(());
            }
            let write = self.store.write("erase_copies", move |tx| {
                let mut copies = Copies::new();
                for (id, holder, finished_at) in page {
                    copies.entry(holder).or_default().insert(id);
                    tx.connection.buffer(query!(SET_ERASED_AT, id, erased_at = finished_at.shifted(1)));
                }
                Box::pin(erase(tx, copies))
            });
            write.await?;
        }
    }
}

/// Erases the copies of Events that still exist, and already have their tombstones.
pub(super) async fn erase_of(tx: &mut Transaction<'_>, members: &[Member]) -> Result<(), SqlError> {
    let mut copies = Copies::new();
    let mut signals = Vec::new();
    for Member { identity, runs, .. } in members {
        for parent in runs.iter().filter_map(|run| run.parent_id) {
            copies.entry(parent).or_default().insert(identity.id);
        }
        if runs.iter().any(|run| run.is_signal) {
            signals.push(query!(SIGNAL_PARTIES, id = identity.id));
        }
    }
    let parties: Vec<(EventId, Option<WorkItemId>, Option<WorkItemId>)> =
        tx.connection.query(signals).await?.all(columns!(event_id, sent_by, consumed_by))?;
    for (id, sender, receiver) in parties {
        for holder in [sender, receiver].into_iter().flatten() {
            copies.entry(holder).or_default().insert(id);
        }
    }
    erase(tx, copies).await
}

async fn erase(tx: &mut Transaction<'_>, mut copies: Copies) -> Result<(), SqlError> {
    let mut extent = Extent::Everything;
    // The failure of a run quotes that of its child, so each further round goes one level up.
    while !copies.is_empty() {
        let mut quoted = Copies::new();
        for (holder, events) in copies {
            let lookups = vec![query!(ORIGINAL, holder), query!(OTHERS, holder)];
            let ids = BTreeSet::<WorkItemId>::from_iter(tx.connection.query_all(lookups).await?);
            let runs: Vec<Execution> = tx.connection.query_all(ids.into_iter().map(|id| query!(LOCK, id))).await?;
            for run in runs {
                if erase_steps(tx, &run, &events, extent).await?
                    && run.state == WorkState::Dead
                    && let Some(parent) = run.parent_id
                {
                    quoted.entry(parent).or_default().insert(EventId::from_bytes(*run.chain_id.as_bytes()));
                }
            }
        }
        copies = quoted;
        extent = Extent::Reason;
    }
    Ok(())
}

/// Erases a locked run's copies of `events`. Returns `true` if that has included an outcome.
async fn erase_steps(
    tx: &mut Transaction<'_>,
    &Execution { id: run, state, created_at, .. }: &Execution,
    events: &BTreeSet<EventId>,
    extent: Extent,
) -> Result<bool, SqlError> {
    let failed = StepErrorKind::Failed.as_str();
    let mut steps: Vec<LinkedStep> = tx.connection.query_all(query!(STEPS, run, failed)).await?;
    steps.retain(|step| events.contains(&step.event_id));
    let mut inputs = Vec::new();
    let mut outcomes = Vec::new();
    for LinkedStep { number, kind, event_id, has_failed, has_response } in steps {
        let (error_kind, error) = match extent {
            Extent::Everything => {
                // For a child, this is an optional source key. For a signal, it is the key of its address.
                let path = (!kind.is_child()).then_some("");
                inputs.push(query!(ERASE_INPUT, run, number, path, body = b"".as_slice()));
                let subject = if kind.is_child() { "child" } else { "signal" };
                (StepErrorKind::Cancelled.as_str(), format!("the {subject} was erased"))
            }
            Extent::Reason => (failed, format!("the child failed: {ERASED_REASON}")),
        };
        if !has_failed && (!has_response || extent == Extent::Reason) {
            continue;
        }
        if state.is_terminal() {
            outcomes.push(query!(ERASE_OUTCOME, run, number, error_kind, error));
        } else if extent == Extent::Everything {
            tx.connection.buffer(query!(DEFER, id = event_id, run, created_at));
        }
    }
    let has_outcomes = !outcomes.is_empty();
    tx.connection.buffer(inputs);
    tx.connection.buffer(outcomes);
    if has_outcomes {
        tx.connection.buffer([query!(ERASE_REASON, run, reason = ERASED_REASON), query!(ERASE_LOG, run)]);
        tx.connection.buffer([run_feed::delete_entries(run), run_feed::delete_text(run)]);
    }
    Ok(has_outcomes)
}
