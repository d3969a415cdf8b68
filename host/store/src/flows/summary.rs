//! The operator's view of steps, without their bodies.

use forebay_api::{Run, Step, StepProgress};
use forebay_core::model::ids::WorkItemId;

use super::journal::decode_error;
use crate::engine::{Connection, Row, columns, from_row, query};

const SELECT: &str = "
    SELECT step.work_item_id, step.number, step.message_id, step.destination, step.method, step.path, step.inherited,
        step.retries, step.finished_at, step.status, step.error_kind, step.error, message.state AS message_state,
        message.eligible_at, message.error AS attempt_error
    FROM {batch} {join} step ON step.work_item_id = :id
    LEFT JOIN message ON message.id = step.message_id AND step.finished_at IS NULL";

/// Fills in the steps of `items`.
pub(crate) async fn attach(connection: &mut Connection<'_>, items: &mut [Run]) -> Result<(), sqlx::Error> {
    let select = items.iter().map(|item| query!(SELECT, id = item.id));
    let rows = connection.query(Vec::from_iter(select)).await?;
    let mut steps: Vec<(WorkItemId, Step)> = rows.all(columns!(work_item_id, step))?;
    steps.sort_unstable_by_key(|(id, step)| (*id, step.number));
    for item in items {
        let start = steps.partition_point(|(id, _)| *id < item.id);
        item.steps = steps[start..].iter().take_while(|(id, _)| *id == item.id).map(|(_, step)| step.clone()).collect();
    }
    Ok(())
}

from_row!(|row| Step {
    number,
    message_id,
    destination,
    method,
    path,
    reused: row.get("inherited")?,
    retries,
    finished_at,
    status,
    error: decode_error(row)?,
    waiting: progress(row)?,
});

/// Decodes the columns of the step's message, which are null once the step has finished.
fn progress(row: &Row) -> Result<Option<StepProgress>, sqlx::Error> {
    let Some(state) = row.get("message_state")? else { return Ok(None) };
    Ok(Some(StepProgress { state, eligible_at: row.get("eligible_at")?, last_error: row.get("attempt_error")? }))
}
