//! The operator's view of steps. A run can have 100,000 of them, so every result is bounded.
//!
//! This turns the rows of a run's journal into the types of the admin API. It adds the state of each step's message,
//! its failed attempts and the child that it has started. `operations::query` uses it for run details and listings.
//!
//! A step's *message* is the queued row that carries its request or its timer. A direct attempt (`is_direct`) has no
//! message: the step's own row records it.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use forebay_api::{Attempt, Child, Execution, RunStatus, Step, StepProgress, StepState, Wait};
use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::journal;
use forebay_core::model::message::MessageState;
use forebay_core::model::names::DestinationName;
use forebay_core::model::step::{StepError, StepErrorKind, StepKind};
use forebay_core::model::url::elide_query;
use forebay_sql::{Connection, Query, ReadBatch, Row, SqlError, columns, from_row, query, row_struct};

use super::journal::{decode_blob, decode_error};
use crate::delivery::messages::outbox;
use crate::handles::Journals;
use crate::{SCAN_ROWS_MAX, StoreError};

/// Maximum number of steps in a page.
const PAGE_STEPS_MAX: u32 = 100;
/// A page of complete steps ends with the step that makes it reach this size.
const PAGE_BYTES: u64 = 4 << 20;
/// Maximum length of [`Execution::waiting_for`].
const WAITS_MAX: usize = 10;
/// Maximum length of [`Step::failed_attempts`].
const STEP_ATTEMPTS_MAX: u32 = 5;
/// Maximum number of steps in one response whose failed attempts are listed.
const STEPS_WITH_ATTEMPTS_MAX: usize = 2 * PAGE_STEPS_MAX as usize;

/// `step.shard` is set only while a direct attempt is in flight, which is shown like a message that is being sent.
const SELECT: &str = "
    SELECT step.work_item_id, step.number, step.kind, step.message_id, step.idempotency_key, step.target, step.method,
        step.path, step.inherited, step.retries, step.started_at, step.finished_at, step.status, step.answer_status,
        step.outcome_bytes, step.error_kind, step.error, step.signal_id, step.blob_id, step.blob_bytes,
        step.redirected_to, step.is_direct, (SELECT tenant FROM work_item WHERE work_item.id = :id) AS tenant,
        CASE WHEN step.status >= 400 THEN substr(step.response_body, 1, 512) END AS excerpt,
        CASE WHEN step.shard IS NULL THEN message.state ELSE {message_publishing} END AS message_state,
        coalesce(message.eligible_at, step.started_at) AS eligible_at, message.error AS attempt_error,
        message.failed_attempts, message.success_duration_ms
    FROM step LEFT JOIN message ON message.id = step.message_id
    WHERE step.work_item_id = :id AND step.number >= :start AND step.number < :end
        AND (:only_pending = 0 OR step.finished_at IS NULL)
        AND (:only_children = 0 OR step.kind IN ({step_start}, {step_call}))
    ORDER BY step.number LIMIT :limit {union_all}";

/// Has a row for each destination, and one for all steps that have none.
///
/// A child step that the host has refused has started no child. The column `refused` counts something else: the steps
/// that were not carried out because the flow started them after its run was cancelled. Only the text of their error
/// tells them from steps that were under way at that time.
const TOTALS: &str = "
    SELECT work_item_id, CASE WHEN kind = {step_request} AND target <> '' THEN target END AS destination,
        count(*) AS steps, count(finished_at) AS finished,
        count(CASE WHEN kind IN ({step_start}, {step_call}) AND coalesce(error_kind, '') <> 'refused' THEN 1 END)
            AS children,
        count(CASE WHEN kind = {step_call} AND error_kind = 'failed' THEN 1 END) AS failed_children,
        count(CASE WHEN error_kind = 'run_cancelled' AND error = :refusal THEN 1 END) AS refused
    FROM step WHERE work_item_id = :id GROUP BY work_item_id, destination {union_all}";

const LAST_STEP: &str = "
    SELECT work_item_id, number FROM step WHERE work_item_id = :id ORDER BY number DESC LIMIT 1 {union_all}";

/// Prefers a request, because a flow often waits for one together with a sleep or a signal that limits its time.
const AWAITED: &str = "
    SELECT work_item_id, coalesce(min(CASE WHEN kind = {step_request} THEN number END), min(number)) AS awaited
    FROM step WHERE work_item_id = :id AND number >= :start AND finished_at IS NULL GROUP BY work_item_id {union_all}";

const KEYS_OF_WAITS: &str = "
    SELECT step.work_item_id, step.path FROM {batch} {join} signal_wait {index:PRIMARY} ON signal_wait.work_item_id = :id
    {join} step {index:PRIMARY} ON step.work_item_id = signal_wait.work_item_id AND step.number = signal_wait.number";

/// The lowest slots of a message's log of attempts hold its earliest failures.
const FAILED_ATTEMPTS: &str = "
    SELECT message.id, logged.number, logged.started_at, logged.status, logged.error, logged.duration_ms, logged.response
    FROM message {join} message_attempt AS logged ON logged.ordinal = message.ordinal
    WHERE message.id = :id AND logged.slot < :limit {union_all}";

/// Selects the latest run of a child's Event: the original one, or else the last of an operator's replays, which is the
/// one that has not been replayed itself.
pub(crate) const CHILD: &str = "
    SELECT event.id AS event_id, work_item.id, {run_status} AS status
    FROM event {join} work_item AS original ON original.ordinal = {original_item}
    LEFT JOIN work_item AS replay {indexed_by:work_item_replays} ON original.replayed_at IS NOT NULL
        AND replay.replay_event = event.ordinal AND replay.work_type = {connector_event} AND replay.replayed_at IS NULL
    {join} work_item ON work_item.ordinal = coalesce(replay.ordinal, original.ordinal)
    WHERE event.id = :id {union_all}";

const SIZES: &str = "
    SELECT outcome_bytes + length(request_headers) + {request_bytes} AS bytes
    FROM step WHERE work_item_id = :id AND number >= :start AND number < :end ORDER BY number";

/// The steps that a [`select`] returns.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Only {
    All,
    Pending,
    Children,
}

row_struct! {
    /// A step that still lacks its child and its failed attempts.
    struct StepRow {
        work_item_id: WorkItemId,
        idempotency_key: MessageId,
        failed_attempts: Option<u32>,
        step: Step,
    }
}

row_struct! {
    struct Totals {
        work_item_id: WorkItemId,
        destination: Option<DestinationName>,
        steps: u32,
        finished: u32,
        children: u32,
        failed_children: u32,
        refused: u32,
    }
}

impl Journals<'_> {
    /// Returns up to 100 steps of a WorkItem from step `start` on, without their bodies.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn step_summaries(self, id: WorkItemId, start: u32) -> Result<Vec<Step>, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let steps = load(&mut pooled.connection(), vec![select(id, start, u32::MAX, Only::All)]).await?;
        Ok(steps.into_iter().map(|(_, step)| step).collect())
    }

    /// Returns up to 100 children of a WorkItem from step `start` on, and the `start` of the next page if there may be one.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn children(self, id: WorkItemId, start: u32) -> Result<(Vec<Child>, Option<u32>), StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        let steps = load(&mut connection, vec![select(id, start, u32::MAX, Only::Children)]).await?;
        let next = steps.get(PAGE_STEPS_MAX as usize - 1).map(|(_, step)| step.number + 1);
        Ok((steps.into_iter().filter_map(|(_, step)| step.child).collect(), next))
    }

    /// Returns up to 100 complete steps of a WorkItem from step `start` on, and fewer if they exceed 4 MiB. The result
    /// is empty only if there is no such step.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn step_page(self, id: WorkItemId, start: u32) -> Result<Vec<journal::Step>, StoreError> {
        let sizes: Vec<u64> =
            self.store.query_all(query!(SIZES, id, start, end = start.saturating_add(PAGE_STEPS_MAX))).await?;
        let mut end = start;
        let mut bytes = 0;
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

/// Selects a page of the steps `start..end`.
fn select(id: WorkItemId, start: u32, end: u32, only: Only) -> Query {
    let only_pending = only == Only::Pending;
    let only_children = only == Only::Children;
    query!(SELECT, id, start, end, only_pending, only_children, limit = PAGE_STEPS_MAX)
}

/// Returns the selected steps with their runs, sorted by both. Takes a second round trip if any has a child or has failed.
async fn load(connection: &mut Connection<'_>, selects: Vec<Query>) -> Result<Vec<(WorkItemId, Step)>, SqlError> {
    let mut rows: Vec<StepRow> = connection.query_all(selects).await?;
    rows.sort_unstable_by_key(|row| (row.work_item_id, row.step.number));

    let mut reads = ReadBatch::default();
    let children = reads.add(rows.iter().filter_map(StepRow::child_event).map(|id| query!(CHILD, id)));
    let retried = rows.iter().filter(|row| row.failed_attempts > Some(0)).take(STEPS_WITH_ATTEMPTS_MAX);
    let mut retried = Vec::from_iter(retried.filter_map(|row| row.step.message_id));
    // An operator's replay shares the messages of the steps that it has taken over, so two runs can name the same one.
    retried.sort_unstable();
    retried.dedup();
    let attempts = reads.add(retried.into_iter().map(|id| query!(FAILED_ATTEMPTS, id, limit = STEP_ATTEMPTS_MAX)));
    let results = reads.fetch(connection).await?;
    let children: Vec<(EventId, WorkItemId, RunStatus)> =
        results.read_with(children, columns!(event_id, id, status))?;
    let children: HashMap<_, _> = children.into_iter().map(|(event, id, status)| (event, (id, status))).collect();
    let mut attempts: Vec<(MessageId, Attempt)> = results.read_with(attempts, columns!(id, attempt))?;
    attempts.sort_unstable_by_key(|(_, attempt)| attempt.number);

    let mut steps = Vec::with_capacity(rows.len());
    for row in rows {
        let child = row.child_event().and_then(|event| children.get(&event));
        let mut step = row.step;
        step.child = child.map(|&(id, status)| Child {
            id,
            status,
            step: step.number,
            flow: step.target.clone(),
            source_key: step.path.clone(),
        });
        let own = attempts.iter().filter(|(id, _)| Some(*id) == step.message_id);
        step.failed_attempts = own.map(|(_, attempt)| attempt.clone()).collect();
        steps.push((row.work_item_id, step));
    }
    Ok(steps)
}

impl StepRow {
    /// A child's Event has the ID of its first run, which in turn derives from the key of the step that has started it.
    fn child_event(&self) -> Option<EventId> {
        self.step.kind.is_child().then(|| EventId::from_bytes(*journal::child_id(self.idempotency_key).as_bytes()))
    }
}

/// Fills in what `runs` say about their steps. The listed ones show where a long run is: its last steps, and the first
/// that it still waits for.
pub(crate) async fn attach(connection: &mut Connection<'_>, runs: &mut [Execution]) -> Result<(), SqlError> {
    let refusal = StepError::after_cancellation().message;
    // Retention prunes the journal of a successful run before it deletes the run. What is left is the step with its
    // response, and steps that are about to be deleted, so counting them would mislead.
    let with_journals = runs.iter().filter(|run| !run.journal_pruned);
    let totals = Vec::from_iter(with_journals.map(|run| query!(TOTALS, id = run.id, refusal = refusal.as_str())));
    let mut runs: HashMap<WorkItemId, &mut Execution> = runs.iter_mut().map(|run| (run.id, run)).collect();
    for totals in connection.query_all::<Totals, _>(totals).await? {
        let Some(run) = runs.get_mut(&totals.work_item_id) else { continue };
        run.step_count += totals.steps;
        run.pending_step_count += totals.steps - totals.finished;
        run.refused_step_count += totals.refused;
        run.child_count += totals.children;
        run.failed_child_count += totals.failed_children;
        run.step_destinations.extend(totals.destination);
    }
    let mut selects = Vec::new();
    for run in runs.values_mut().filter(|run| run.step_count > 0) {
        run.step_destinations.sort_unstable();
        let last_page = run.step_count.saturating_sub(PAGE_STEPS_MAX);
        if last_page > 0 && run.pending_step_count > 0 {
            selects.push(select(run.id, 0, last_page, Only::Pending));
        }
        selects.push(select(run.id, last_page, run.step_count, Only::All));
    }
    for (id, step) in load(connection, selects).await? {
        let Some(run) = runs.get_mut(&id) else { continue };
        if !run.state.is_terminal() && run.waiting_for.len() < WAITS_MAX {
            run.waiting_for.extend(Wait::of(&step));
        }
        // The "child" of this step is the successor.
        if step.kind == StepKind::Continue {
            run.continued_as = step.child.as_ref().map(|successor| successor.id);
        }
        run.steps.push(step);
    }
    Ok(())
}

/// Returns a step that each of the suspended `runs` waits for.
///
/// They share a budget of [`SCAN_ROWS_MAX`] steps. Of one that exceeds its share, only the last are read.
pub(crate) async fn awaited_steps(
    connection: &mut Connection<'_>,
    runs: Vec<WorkItemId>,
) -> Result<HashMap<WorkItemId, Wait>, SqlError> {
    let last_steps = connection.query(Vec::from_iter(runs.into_iter().map(|id| query!(LAST_STEP, id)))).await?;
    let mut last_steps: Vec<(WorkItemId, u32)> = last_steps.all(columns!(work_item_id, number))?;
    // What short runs leave of their share goes to the long ones.
    last_steps.sort_unstable_by_key(|&(id, last)| (last, id));
    let mut remaining = last_steps.len() as u32;
    let mut budget = SCAN_ROWS_MAX as u32;
    let mut scans = Vec::new();
    for (id, last) in last_steps {
        let step_count = last + 1;
        let scanned = step_count.min(budget / remaining);
        budget -= scanned;
        remaining -= 1;
        scans.push(query!(AWAITED, id, start = step_count - scanned));
    }
    let awaited: Vec<(WorkItemId, u32)> = connection.query(scans).await?.all(columns!(work_item_id, awaited))?;
    let selects = Vec::from_iter(awaited.into_iter().map(|(id, number)| select(id, number, number + 1, Only::All)));
    let rows: Vec<StepRow> = connection.query_all(selects).await?;
    Ok(rows.iter().filter_map(|row| Some((row.work_item_id, Wait::of(&row.step)?))).collect())
}

/// Returns those of `runs` that wait for a signal with `key`.
pub(crate) async fn waiting_for_key(
    connection: &mut Connection<'_>,
    runs: Vec<WorkItemId>,
    key: &str,
) -> Result<HashSet<WorkItemId>, SqlError> {
    let rows = connection.query(Vec::from_iter(runs.into_iter().map(|id| query!(KEYS_OF_WAITS, id)))).await?;
    let waits: Vec<(WorkItemId, Option<String>)> = rows.all(columns!(work_item_id, path))?;
    Ok(waits.into_iter().filter(|(_, path)| path.as_deref() == Some(key)).map(|(id, _)| id).collect())
}

from_row!(|row| Step {
    number,
    kind,
    state: state(row)?,
    target,
    method,
    path: if is_request(row)? { Some(elide_query(row.get("path")?)) } else { row.get("path")? },
    message_id: if is_request(row)? && !row.get::<bool>("is_direct")? { row.get("message_id")? } else { None },
    idempotency_key: sent_key(row)?,
    reused: row.get("inherited")?,
    attempts: attempts(row)?,
    failed_attempts: Vec::new(),
    retries,
    status: status(row)?,
    response_bytes: row.get("outcome_bytes")?,
    excerpt: row.get::<Option<Bytes>>("excerpt")?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()),
    blob: decode_blob(row)?,
    redirected_to: row.get::<Option<String>>("redirected_to")?.map(elide_query),
    error: if has_error(row)? { decode_error(row)? } else { None },
    refused: decode_error(row)? == Some(StepError::after_cancellation()),
    started_at,
    finished_at,
    waiting: waiting(row)?,
    child: None,
    signal_id,
});

fn is_request(row: &Row) -> Result<bool, SqlError> {
    Ok(row.get::<StepKind>("kind")? == StepKind::Request)
}

/// Returns the HTTP status to show. `answer_status` is that of the response which a step gives to the run's webhook.
fn status(row: &Row) -> Result<Option<u16>, SqlError> {
    match row.get("kind")? {
        StepKind::Request => row.get("status"),
        // A step on the pack's key-value records sends no request. Its status matters only if it reports a conflict.
        StepKind::Records => Ok(row.get::<Option<u16>>("status")?.filter(|status| *status != 200)),
        _ => row.get("answer_status"),
    }
}

/// Returns `true` if the step's error is shown. That of a request always is, even if the flow has aborted it, because
/// it says whether the request may have taken effect.
fn has_error(row: &Row) -> Result<bool, SqlError> {
    Ok(is_request(row)? || matches!(state(row)?, StepState::Failed | StepState::Cancelled))
}

/// Returns the idempotency key as the receiver of the request sees it, with the tenant's name in front.
fn sent_key(row: &Row) -> Result<Option<String>, SqlError> {
    let (true, Some(tenant)) = (is_request(row)?, row.get("tenant")?) else { return Ok(None) };
    Ok(Some(outbox::scoped_key(&tenant, row.get::<MessageId>("idempotency_key")?)))
}

fn state(row: &Row) -> Result<StepState, SqlError> {
    Ok(match row.get("error_kind")? {
        None if row.get::<Option<i64>>("finished_at")?.is_none() => StepState::Pending,
        None => StepState::Completed,
        // A timer that has fired is stored with an error, only so that an operator's replay waits anew.
        Some(_) if row.get::<StepKind>("kind")? == StepKind::Timer => StepState::Completed,
        Some(StepErrorKind::TimedOut) => StepState::TimedOut,
        Some(StepErrorKind::Withdrawn) => StepState::Withdrawn,
        Some(StepErrorKind::Cancelled | StepErrorKind::RunCancelled) => StepState::Cancelled,
        Some(_) => StepState::Failed,
    })
}

/// Counts the attempts of a request. A retry that the flow itself has requested gives the step a new message, so the
/// row only has the attempts of the latest. Each earlier one counts as one attempt.
fn attempts(row: &Row) -> Result<Option<u32>, SqlError> {
    if row.get("is_direct")? {
        return Ok(Some(row.get::<u32>("retries")? + 1));
    }
    let (true, Some(failed)) = (is_request(row)?, row.get::<Option<u32>>("failed_attempts")?) else { return Ok(None) };
    let is_in_flight = row.get::<MessageState>("message_state")? == MessageState::Publishing;
    let has_succeeded = row.get::<Option<u64>>("success_duration_ms")?.is_some();
    Ok(Some(row.get::<u32>("retries")? + failed + u32::from(is_in_flight || has_succeeded)))
}

fn waiting(row: &Row) -> Result<Option<StepProgress>, SqlError> {
    let (StepState::Pending, Some(state)) = (state(row)?, row.get("message_state")?) else { return Ok(None) };
    Ok(Some(StepProgress { state, eligible_at: row.get("eligible_at")?, last_error: row.get("attempt_error")? }))
}
