//! The operator's view of steps. A run can have 100,000 of them, so every result is bounded.

use forebay_api::{Run, Step, StepProgress};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::journal;
use forebay_core::model::names::DestinationName;

use super::journal::decode_error;
use crate::engine::{Connection, Query, ReadBatch, Row, columns, from_row, query};
use crate::{Store, StoreError};

/// Maximum number of steps in a page.
const PAGE_STEPS_MAX: u32 = 100;
/// A page of complete steps ends with the step that makes it reach this size.
const PAGE_BYTES: u64 = 4 << 20;

const SELECT: &str = "
    SELECT step.work_item_id, step.number, step.message_id, step.target AS destination, step.method, step.path, step.inherited,
        step.retries, step.finished_at, step.status, step.error_kind, step.error, message.state AS message_state,
        message.eligible_at, message.error AS attempt_error
    FROM step LEFT JOIN message ON message.id = step.message_id AND step.finished_at IS NULL
    WHERE step.work_item_id = :id AND step.number >= :start AND step.number < :end {union_all}";

const TOTALS: &str =
    "SELECT target AS destination, count(*) AS steps FROM step WHERE work_item_id = :id GROUP BY target";

const UNFINISHED: &str =
    "SELECT number FROM step WHERE work_item_id = :id AND finished_at IS NULL ORDER BY number LIMIT :limit";

const SIZES: &str = "
    SELECT outcome_bytes + length(request_headers) + length(request_body) AS bytes
    FROM step WHERE work_item_id = :id AND number >= :start AND number < :end ORDER BY number";

impl Store {
    /// Returns up to 100 steps of a WorkItem from step `start` on, without their bodies.
    pub async fn step_summaries(&self, id: WorkItemId, start: u32) -> Result<Vec<Step>, StoreError> {
        let mut pooled = self.read_connection().await?;
        let mut steps: Vec<Step> = pooled.connection().query_all(select(id, start, PAGE_STEPS_MAX)).await?;
        steps.sort_unstable_by_key(|step| step.number);
        Ok(steps)
    }

    /// Returns up to 100 complete steps of a WorkItem from step `start` on, and fewer if they exceed 4 MiB. The result
    /// is empty only if there is no such step.
    pub async fn step_page(&self, id: WorkItemId, start: u32) -> Result<Vec<journal::Step>, StoreError> {
        let sizes: Vec<u64> =
            self.query_all(query!(SIZES, id, start, end = start.saturating_add(PAGE_STEPS_MAX))).await?;
        let (mut end, mut bytes) = (start, 0);
        for size in sizes {
            end += 1;
            bytes += size;
            if bytes >= PAGE_BYTES {
                break;
            }
        }
        self.steps(id, start..end).await
    }
}

fn select(id: WorkItemId, start: u32, count: u32) -> Query {
    query!(SELECT, id, start, end = start.saturating_add(count))
}

/// Fills in the steps of `items`. Takes one round trip, and two more for each run that has more than a page of them.
pub(crate) async fn attach(connection: &mut Connection<'_>, items: &mut [Run]) -> Result<(), sqlx::Error> {
    let first_pages = items.iter().map(|item| select(item.id, 0, PAGE_STEPS_MAX + 1));
    let rows = connection.query(Vec::from_iter(first_pages)).await?;
    let mut steps: Vec<(WorkItemId, Step)> = rows.all(columns!(work_item_id, step))?;
    steps.sort_unstable_by_key(|(id, step)| (*id, step.number));
    for item in items {
        let start = steps.partition_point(|(id, _)| *id < item.id);
        item.steps = steps[start..].iter().take_while(|(id, _)| *id == item.id).map(|(_, step)| step.clone()).collect();
        item.step_count = item.steps.len() as u32;
        item.step_destinations = item.steps.iter().map(|step| step.destination.clone()).collect();
        if item.step_count > PAGE_STEPS_MAX {
            attach_long(connection, item).await?;
        }
        item.step_destinations.sort_unstable();
        item.step_destinations.dedup();
    }
    Ok(())
}

/// Selects the steps that show where a long run is: its last ones, and the first that it still waits for.
async fn attach_long(connection: &mut Connection<'_>, item: &mut Run) -> Result<(), sqlx::Error> {
    let id = item.id;
    let mut reads = ReadBatch::default();
    let totals = reads.add(query!(TOTALS, id));
    let unfinished = reads.add(query!(UNFINISHED, id, limit = PAGE_STEPS_MAX));
    let results = reads.fetch(connection).await?;
    let totals: Vec<(DestinationName, u32)> = results.read_with(totals, columns!(destination, steps))?;
    item.step_count = totals.iter().map(|(_, steps)| steps).sum();
    item.step_destinations = totals.into_iter().map(|(destination, _)| destination).collect();

    let last_page = item.step_count.saturating_sub(PAGE_STEPS_MAX);
    let earlier = results.read::<u32>(unfinished)?.into_iter().filter(|number| *number < last_page);
    let queries = earlier.map(|number| select(id, number, 1)).chain([select(id, last_page, PAGE_STEPS_MAX)]);
    item.steps = connection.query_all(Vec::from_iter(queries)).await?;
    item.steps.sort_unstable_by_key(|step| step.number);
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
