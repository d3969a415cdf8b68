//! The operator's view of steps, without their bodies.

use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::message::MessageState;
use forebay_core::model::names::DestinationName;
use forebay_core::model::step::StepError;
use forebay_core::model::time::Timestamp;

use super::journal::decode_error;
use crate::WorkItemDetail;
use crate::engine::{Connection, columns, from_row, query};

/// A step of a WorkItem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepSummary {
    /// Position in the journal, starting at 0.
    pub number: u32,
    /// The latest message that carried the request.
    pub message: MessageId,
    /// Target destination.
    pub destination: DestinationName,
    /// HTTP method.
    pub method: String,
    /// Path and query, relative to the destination's URL.
    pub path: String,
    /// Whether the step was copied from the WorkItem that this one replays.
    pub inherited: bool,
    /// Number of retries that the flow has requested.
    pub retries: u32,
    /// Time at which the outcome was recorded.
    pub finished_at: Option<Timestamp>,
    /// HTTP status, if the step has a response.
    pub status: Option<u16>,
    /// The error, if the step ended without a response.
    pub error: Option<StepError>,
    /// For an unfinished step, the state of its message.
    pub message_state: Option<MessageState>,
    /// For an unfinished step, the earliest time of its next attempt.
    pub eligible_at: Option<Timestamp>,
    /// For an unfinished step, the error of its last attempt.
    pub attempt_error: Option<String>,
}

const SELECT: &str = "
    SELECT step.work_item_id, step.number, step.message_id, step.destination, step.method, step.path, step.inherited,
        step.retries, step.finished_at, step.status, step.error_kind, step.error, message.state AS message_state,
        message.eligible_at, message.error AS attempt_error
    FROM {batch} {join} step ON step.work_item_id = :id
    LEFT JOIN message ON message.id = step.message_id AND step.finished_at IS NULL";

/// Fills in the steps of `items`.
pub(crate) async fn attach(connection: &mut Connection<'_>, items: &mut [WorkItemDetail]) -> Result<(), sqlx::Error> {
    let select = items.iter().filter(|item| item.journal_bytes > 0).map(|item| query!(SELECT, id = item.id));
    let rows = connection.query(Vec::from_iter(select)).await?;
    let mut steps: Vec<(WorkItemId, StepSummary)> = rows.all(columns!(work_item_id, step))?;
    steps.sort_unstable_by_key(|(id, step)| (*id, step.number));
    for item in items {
        let start = steps.partition_point(|(id, _)| *id < item.id);
        item.steps = steps[start..].iter().take_while(|(id, _)| *id == item.id).map(|(_, step)| step.clone()).collect();
    }
    Ok(())
}

from_row!(|row| StepSummary {
    number,
    message: row.get("message_id")?,
    destination,
    method,
    path,
    inherited,
    retries,
    finished_at,
    status,
    error: decode_error(row)?,
    message_state,
    eligible_at,
    attempt_error,
});
