//! Records the outcomes of steps and resumes their flows, in the transaction that makes the steps' messages terminal.
//!
//! Invariants:
//! - Joined steps may finish on different hosts, so `pending_steps` is decremented under the WorkItem's lock.
//! - A step's message is never `dead`, the only terminal state that can be left. Each step is therefore counted once.
//!
//! The WorkItem is locked after the message, against the usual order. This cannot deadlock, because a transaction that
//! holds a waiting WorkItem skips locked messages.

use std::collections::BTreeMap;

use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::journal::{StepOutcome, outcome_bytes};
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;

use super::journal::bind_outcome;
use crate::engine::codes::sql;
use crate::engine::dialect::Lock;
use crate::engine::row::FromColumns;
use crate::engine::statement::Statement;
use crate::engine::values::Values;
use crate::transaction::{Scope, Transaction};

/// A step whose message has just become terminal.
pub(crate) struct FinishedStep {
    pub(crate) work_item: WorkItemId,
    pub(crate) number: u32,
    pub(crate) message: MessageId,
    pub(crate) outcome: StepOutcome,
    pub(crate) at: Timestamp,
}

static LOCK_ITEMS: Statement = Statement::lock(
    "(id)",
    "SELECT work_item.id, work_item.pack, work_item.work_type, work_item.generation, work_item.state, work_item.pending_steps \
     FROM requested {join} work_item {index:work_item_id} ON work_item.id = requested.id",
    Lock::Update,
);

static RECORD: Statement = Statement::update(
    "step {index:PRIMARY}",
    "finished_at = ended.finished_at, error_kind = ended.error_kind, error = ended.error, status = ended.status, \
     response_headers = ended.response_headers, response_body = ended.response_body",
    "ended (work_item_id, number, message_id, finished_at, error_kind, error, status, response_headers, response_body)",
    "step.work_item_id = ended.work_item_id AND step.number = ended.number AND step.message_id = ended.message_id",
);

/// A resumption continues the same attempt, so this offsets the increment of the next claim.
static COUNT_DOWN: Statement = Statement::update(
    "work_item {index:work_item_id}",
    sql!(
        "state = CASE WHEN counted.remaining = 0 THEN {ready} ELSE {waiting} END, \
         pending_steps = counted.remaining, \
         attempt = work_item.attempt - CASE WHEN counted.remaining = 0 THEN 1 ELSE 0 END, \
         journal_bytes = work_item.journal_bytes + counted.bytes"
    ),
    "counted (id, outstanding, remaining, bytes)",
    sql!("work_item.id = counted.id AND work_item.state = {waiting} AND work_item.pending_steps = counted.outstanding"),
);

/// Adds the outcomes to their journals, and makes each WorkItem ready whose round is complete.
pub(crate) async fn finish_steps(tx: &mut Transaction<'_>, steps: Vec<FinishedStep>) -> Result<(), sqlx::Error> {
    if steps.is_empty() {
        return Ok(());
    }
    let mut totals: BTreeMap<WorkItemId, (i64, u64)> = BTreeMap::new();
    for step in &steps {
        let (count, bytes) = totals.entry(step.work_item).or_default();
        *count += 1;
        *bytes += outcome_bytes(&step.outcome);
    }
    let ids = totals.keys().copied().collect();
    let items: Vec<(WorkItemId, Scope, WorkState, i64)> =
        LOCK_ITEMS.fetch(&mut tx.connection, ids, Values::bind_one, FromColumns::read).await?;
    let mut counted = Vec::new();
    // An item that was dead-lettered while it waited only gets the outcome, for its replay.
    for (id, scope, _, outstanding) in items.into_iter().filter(|(_, _, state, _)| *state == WorkState::Waiting) {
        let (finished, bytes) = totals[&id];
        if finished == outstanding {
            tx.count_work_items(&scope, Some(WorkState::Waiting), WorkState::Ready, 1);
            tx.work_changed = true;
        }
        counted.push((id, outstanding, outstanding - finished, bytes));
    }
    RECORD
        .write(&mut tx.connection, steps, |values, step| {
            values.push(step.work_item).push(step.number).push(step.message);
            bind_outcome(values, Some((step.outcome, step.at)));
        })
        .await?;
    COUNT_DOWN
        .write_exact(&mut tx.connection, counted, |values, (id, outstanding, remaining, bytes)| {
            values.push(id).push(outstanding).push(remaining).push(bytes);
        })
        .await
}
