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
use forebay_core::model::names::TenantName;
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;

use super::journal::OutcomeColumns;
use crate::engine::{columns, query};
use crate::transaction::{Scope, Transaction};

/// A step whose message has just become terminal.
pub(crate) struct FinishedStep {
    pub(crate) work_item: WorkItemId,
    pub(crate) number: u32,
    pub(crate) message: MessageId,
    pub(crate) outcome: StepOutcome,
    pub(crate) at: Timestamp,
}

const LOCK_ITEM: &str = "
    SELECT id, tenant, pack, work_type, generation, state, pending_steps
    FROM {batch} {join} work_item {index:work_item_id} ON id = :id FOR UPDATE OF work_item";

const RECORD: &str = "
    UPDATE step {index:PRIMARY}
    SET finished_at = :finished_at, error_kind = :error_kind, error = :error, status = :status,
        response_headers = :response_headers, response_body = :response_body
    FROM {batch} WHERE work_item_id = :work_item AND number = :number AND message_id = :message";

/// A resumed flow continues the same attempt, so this takes back the increment that the next claim will make.
const COUNT_DOWN: &str = "
    UPDATE work_item {index:work_item_id}
    SET state = CASE WHEN :remaining = 0 THEN {ready} ELSE {waiting} END,
        pending_steps = :remaining,
        attempt = attempt - CASE WHEN :remaining = 0 THEN 1 ELSE 0 END,
        journal_bytes = journal_bytes + :bytes
    FROM {batch} WHERE id = :id AND state = {waiting} AND pending_steps = :pending";

/// Adds the outcomes to their journals, and makes each WorkItem ready whose round is complete.
pub(crate) async fn finish_steps(tx: &mut Transaction<'_>, steps: Vec<FinishedStep>) -> Result<(), sqlx::Error> {
    let mut totals: BTreeMap<WorkItemId, (i64, u64)> = BTreeMap::new();
    for step in &steps {
        let (count, bytes) = totals.entry(step.work_item).or_default();
        *count += 1;
        *bytes += outcome_bytes(&step.outcome);
    }
    let rows = tx.connection.query(totals.keys().map(|&id| query!(LOCK_ITEM, id))).await?;
    let items: Vec<(WorkItemId, TenantName, Scope, WorkState, i64)> =
        rows.all(columns!(id, tenant, scope, state, pending_steps))?;
    let mut counted = Vec::new();
    // An item that was dead-lettered while it waited only gets the outcome, for its replay.
    for (id, tenant, scope, _, pending) in items.into_iter().filter(|(.., state, _)| *state == WorkState::Waiting) {
        let (finished, bytes) = totals[&id];
        tx.usage.add(&tenant, Usage::bytes(bytes));
        if finished == pending {
            tx.count_work_items(&scope, Some(WorkState::Waiting), WorkState::Ready, 1);
            tx.work_changed = true;
        }
        counted.push(query!(COUNT_DOWN, id, pending, remaining = pending - finished, bytes));
    }
    tx.connection.buffer(steps.into_iter().map(|FinishedStep { work_item, number, message, outcome, at }| {
        let OutcomeColumns { error_kind, error, status, response_headers, response_body } = outcome.into();
        query!(
            RECORD,
            work_item,
            number,
            message,
            finished_at = at,
            error_kind,
            error,
            status,
            response_headers = response_headers.as_deref(),
            response_body,
        )
    }));
    tx.connection.buffer_exact(counted);
    Ok(())
}
