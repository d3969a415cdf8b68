//! Records the outcomes of steps and wakes their runs, in the transaction that makes the steps' messages terminal.
//!
//! No outcome may go unnoticed. A waiting run becomes ready. A run that is executing may have read its journal already,
//! so it is marked as `woken`, which makes it ready again if it suspends. In any other state it has yet to read it.
//!
//! The WorkItem is locked after the message, against the usual order. This cannot deadlock, because a transaction that
//! holds a WorkItem skips locked messages.

use std::collections::BTreeMap;

use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::journal::{StepOutcome, outcome_bytes};
use forebay_core::model::names::TenantName;
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;

use super::journal::OutcomeColumns;
use crate::engine::{Query, columns, query};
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
    SELECT id, tenant, pack, work_type, generation, state
    FROM {batch} {join} work_item {index:work_item_id} ON id = :id FOR UPDATE OF work_item";

pub(crate) const RECORD: &str = "
    UPDATE step {index:PRIMARY}
    SET finished_at = :finished_at, completion = :completion, outcome_bytes = :outcome_bytes, error_kind = :error_kind,
        error = :error, status = :status, response_headers = :response_headers, response_body = :response_body
    FROM {batch} WHERE (work_item_id = :work_item AND number = :number) AND message_id = :message";

/// A resumed flow continues the same attempt, so this takes back the increment that the next claim will make.
pub(crate) const WAKE: &str = "
    UPDATE work_item {index:work_item_id}
    SET state = :state, attempt = attempt - :refund, woken = :woken, journal_bytes = journal_bytes + :bytes
    FROM {batch} WHERE id = :id AND state = :old_state";

/// Adds the outcomes to their journals, and wakes their runs.
pub(crate) async fn finish_steps(tx: &mut Transaction<'_>, steps: Vec<FinishedStep>) -> Result<(), sqlx::Error> {
    let mut totals: BTreeMap<WorkItemId, u64> = BTreeMap::new();
    for step in &steps {
        *totals.entry(step.work_item).or_default() += outcome_bytes(&step.outcome);
    }
    let rows = tx.connection.query(totals.keys().map(|&id| query!(LOCK_ITEM, id))).await?;
    let items: Vec<(WorkItemId, TenantName, Scope, WorkState)> = rows.all(columns!(id, tenant, scope, state))?;
    let mut wakes = Vec::new();
    for (id, tenant, scope, old_state) in items {
        let (bytes, is_waiting) = (totals[&id], old_state == WorkState::Waiting);
        tx.usage.add(&tenant, Usage::bytes(bytes));
        if is_waiting {
            tx.count_work_items(&scope, Some(WorkState::Waiting), WorkState::Ready, 1);
            tx.work_changed = true;
        }
        let state = if is_waiting { WorkState::Ready } else { old_state };
        let woken = old_state == WorkState::Processing;
        wakes.push(query!(WAKE, id, old_state, state, refund = u32::from(is_waiting), woken, bytes));
    }
    tx.connection.buffer(steps.into_iter().map(|step| step.record(None)));
    tx.connection.buffer_exact(wakes);
    Ok(())
}

impl FinishedStep {
    /// Returns the write of the outcome, and of its position if the flow has received it.
    pub(crate) fn record(self, completion: Option<u32>) -> Query {
        let Self { work_item, number, message, outcome, at } = self;
        let OutcomeColumns { bytes, error_kind, error, status, response_headers, response_body } = outcome.into();
        query!(
            RECORD,
            work_item,
            number,
            message,
            finished_at = at,
            completion,
            outcome_bytes = bytes,
            error_kind,
            error,
            status,
            response_headers = response_headers.as_deref(),
            response_body,
        )
    }
}
