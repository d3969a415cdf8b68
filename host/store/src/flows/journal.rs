//! Reads and writes journals: the tables `step` and `flow_input`.
//!
//! A step has its own copy of the request, because its message may be deleted before its WorkItem.
//! `work_item.journal_bytes` is nonzero exactly if the item has steps, so a claim reveals whether to load them.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use forebay_core::model::event::Header;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::journal::{Journal, JournalUpdate, RecordedInput, Step, StepOutcome};
use forebay_core::model::names::TenantName;
use forebay_core::model::reading::RecordedReads;
use forebay_core::model::step::{StepError, StepRequest, StepResponse};
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;

use crate::engine::{Query, ReadBatch, ReadHandle, ReadResults, Row, columns, from_row, query};
use crate::transaction::Transaction;
use crate::{Store, StoreError};

const STEPS: &str = "
    SELECT work_item_id, number, retries, inherited, round_start, message_id, idempotency_key, destination, method,
        path, content_type, request_headers, request_body, report_uncertain, finished_at, error_kind, error, status,
        response_headers, response_body
    FROM {batch} {join} step ON work_item_id = :id";

pub(super) const OUTCOMES: &str = "
    SELECT message_id, finished_at, error_kind, error, status, response_headers, response_body
    FROM {batch} {join} step ON work_item_id = :id AND number = :number";

const INPUTS: &str = "
    SELECT work_item.id, flow_input.started_at, flow_input.document, flow_input.settings, work_item_read.total,
        work_item_read.bytes, work_item_read.records
    FROM {batch} {join} work_item ON work_item.id = :id
    LEFT JOIN flow_input ON flow_input.work_item_id = work_item.id
    LEFT JOIN work_item_read ON work_item_read.ordinal = work_item.ordinal";

const SET_STEP: &str = "
    INSERT INTO step (work_item_id, number, retries, inherited, round_start, message_id, idempotency_key, destination,
        method, path, content_type, request_headers, request_body, report_uncertain, finished_at, error_kind, error,
        status, response_headers, response_body)
    VALUES {batch}
    ON CONFLICT (work_item_id, number) DO UPDATE
    SET retries = excluded.retries, inherited = excluded.inherited, round_start = excluded.round_start,
        message_id = excluded.message_id, idempotency_key = excluded.idempotency_key,
        destination = excluded.destination, method = excluded.method, path = excluded.path,
        content_type = excluded.content_type, request_headers = excluded.request_headers,
        request_body = excluded.request_body, report_uncertain = excluded.report_uncertain,
        finished_at = excluded.finished_at, error_kind = excluded.error_kind, error = excluded.error,
        status = excluded.status, response_headers = excluded.response_headers, response_body = excluded.response_body";

const INSERT_INPUT: &str = "INSERT INTO flow_input (work_item_id, started_at, document, settings) VALUES {batch}";

const SET_SIZE: &str = "UPDATE work_item {index:work_item_id} SET journal_bytes = :bytes FROM {batch} WHERE id = :id";

const TRUNCATE: &str = "DELETE FROM step WHERE work_item_id = :id AND number >= :length";

const INHERIT: &str = "
    INSERT INTO step (work_item_id, number, retries, inherited, round_start, message_id, idempotency_key, destination,
        method, path, content_type, request_headers, request_body, report_uncertain, finished_at, error_kind, error,
        status, response_headers, response_body)
    SELECT :child, number, 0, 1, round_start, message_id, idempotency_key, destination,
        method, path, content_type, request_headers, request_body, report_uncertain, finished_at, error_kind, error,
        status, response_headers, response_body
    FROM step AS parent WHERE parent.work_item_id = :parent";

const OUTSTANDING: &str = "
    SELECT step.message_id FROM {batch} {join} work_item ON work_item.ordinal = :ordinal
    {join} step ON step.work_item_id = work_item.id AND step.finished_at IS NULL";

const DELETE_STEPS: &str = "DELETE FROM step WHERE work_item_id IN {batch}";

const DELETE_INPUT: &str = "DELETE FROM flow_input WHERE work_item_id IN {batch}";

impl Store {
    /// Returns the journal of a WorkItem, which is empty if the item recorded nothing or does not exist.
    pub async fn journal(&self, id: WorkItemId) -> Result<Journal, StoreError> {
        let mut pooled = self.read_connection().await?;
        let mut connection = pooled.connection();
        let mut reads = ReadBatch::default();
        let journals = JournalReads::push(&mut reads, vec![id]);
        Ok(journals.decode(&reads.fetch(&mut connection).await?)?.remove(&id).unwrap_or_default())
    }
}

/// Journal queries that were added to a [`ReadBatch`].
pub(super) struct JournalReads {
    inputs: ReadHandle,
    steps: ReadHandle,
}

impl JournalReads {
    pub(super) fn push(reads: &mut ReadBatch, ids: Vec<WorkItemId>) -> Self {
        let inputs = reads.add(ids.iter().map(|&id| query!(INPUTS, id)));
        Self { inputs, steps: reads.add(ids.iter().map(|&id| query!(STEPS, id))) }
    }

    pub(super) fn decode(self, results: &ReadResults) -> Result<HashMap<WorkItemId, Journal>, sqlx::Error> {
        let mut journals: HashMap<_, _> = results.read_with(self.inputs, decode_input)?.into_iter().collect();
        let mut steps: Vec<(WorkItemId, Step)> = results.read_with(self.steps, columns!(work_item_id, step))?;
        steps.sort_unstable_by_key(|(_, step)| step.number);
        for (id, step) in steps {
            journals.entry(id).or_default().steps.push(step);
        }
        Ok(journals)
    }
}

/// Records inputs and applies journal updates. The caller must lock the WorkItems and set their `journal_bytes`.
pub(super) fn write(
    tx: &mut Transaction<'_>,
    inputs: Vec<(WorkItemId, RecordedInput)>,
    updates: Vec<(WorkItemId, JournalUpdate)>,
) {
    let mut steps = Vec::new();
    for (id, update) in updates {
        tx.connection.buffer(update.truncate.map(|length| query!(TRUNCATE, id, length)));
        steps.extend(update.steps.into_iter().map(|step| set_step(id, step)));
    }
    tx.connection.buffer(inputs.into_iter().map(|(id, input)| insert_input(id, input)));
    tx.connection.buffer(steps);
}

/// A replay that starts with the steps of its locked parent.
pub(crate) struct Inheritance {
    pub(crate) tenant: TenantName,
    pub(crate) parent: WorkItemId,
    pub(crate) child: WorkItemId,
    pub(crate) bytes: u64,
}

/// Copies the steps of parents to their children, which must already be inserted.
pub(crate) fn inherit(tx: &mut Transaction<'_>, replays: Vec<Inheritance>) {
    replays.iter().for_each(|replay| tx.usage.add(&replay.tenant, Usage::bytes(replay.bytes)));
    tx.connection.buffer(replays.iter().map(|replay| query!(INHERIT, parent = replay.parent, child = replay.child)));
    tx.connection.buffer(replays.iter().map(|replay| query!(SET_SIZE, id = replay.child, bytes = replay.bytes)));
}

/// Cancels the outstanding steps of WorkItems, given by ordinal, that will not resume.
pub(crate) async fn abandon(tx: &mut Transaction<'_>, items: Vec<i64>, now: Timestamp) -> Result<(), sqlx::Error> {
    let messages = tx.connection.query_all(items.into_iter().map(|ordinal| query!(OUTSTANDING, ordinal))).await?;
    super::cancel_messages(tx, messages, now).await
}

/// Deletes the journals of locked WorkItems.
pub(crate) fn delete(tx: &mut Transaction<'_>, ids: Vec<WorkItemId>) {
    tx.connection.buffer(ids.iter().map(|&work_item_id| query!(DELETE_STEPS, work_item_id)));
    tx.connection.buffer(ids.iter().map(|&work_item_id| query!(DELETE_INPUT, work_item_id)));
}

/// Returns the size of the state and settings that a flow saw.
pub(crate) fn input_bytes(input: &RecordedInput) -> usize {
    let settings = input.settings.iter().flat_map(|settings| settings.iter());
    settings.map(|(name, value)| name.len() + value.len()).chain(input.state.as_ref().map(Bytes::len)).sum()
}

/// Settings use the encoding of a header list.
fn insert_input(work_item_id: WorkItemId, input: RecordedInput) -> Query {
    let pair = |(name, value): (&String, &String)| Header { name: name.clone(), value: value.clone().into() };
    let settings: Option<Vec<Header>> = input.settings.map(|settings| settings.iter().map(pair).collect());
    query!(
        INSERT_INPUT,
        work_item_id,
        started_at = input.started_at,
        document = input.state,
        settings = settings.as_deref()
    )
}

fn decode_input(row: &Row) -> Result<(WorkItemId, Journal), sqlx::Error> {
    let state = row.get("document")?;
    let pair = |header: Header| (header.name, String::from_utf8_lossy(&header.value).into_owned());
    let settings: Option<Vec<Header>> = row.get("settings")?;
    let settings = settings.map(|settings| Arc::new(settings.into_iter().map(pair).collect()));
    let started_at: Option<Timestamp> = row.get("started_at")?;
    let input = started_at.map(|started_at| RecordedInput { started_at, state, settings });
    let readings = match row.read()? {
        RecordedReads::Retained(readings) => readings,
        RecordedReads::TooLarge { .. } => Vec::new(),
    };
    Ok((row.get("id")?, Journal { input, readings, steps: Vec::new() }))
}

fn set_step(work_item_id: WorkItemId, step: Step) -> Query {
    let request = step.request;
    let (outcome, finished_at) = step.finished.unzip();
    let outcome = outcome.map(OutcomeColumns::from).unwrap_or_default();
    query!(
        SET_STEP,
        work_item_id,
        number = step.number,
        retries = step.retries,
        inherited = step.inherited,
        round_start = step.round,
        message_id = step.message,
        idempotency_key = step.idempotency_key,
        destination = &request.destination,
        method = request.method.as_str(),
        path = request.path,
        content_type = request.content_type,
        request_headers = request.headers.as_slice(),
        request_body = request.body,
        report_uncertain = request.report_uncertain,
        finished_at,
        error_kind = outcome.error_kind,
        error = outcome.error,
        status = outcome.status,
        response_headers = outcome.response_headers.as_deref(),
        response_body = outcome.response_body,
    )
}

/// The stored form of a [`StepOutcome`]. All columns are NULL while the step is outstanding.
#[derive(Default)]
pub(super) struct OutcomeColumns {
    pub(super) error_kind: Option<&'static str>,
    pub(super) error: Option<String>,
    pub(super) status: Option<u16>,
    pub(super) response_headers: Option<Vec<Header>>,
    pub(super) response_body: Option<Bytes>,
}

impl From<StepOutcome> for OutcomeColumns {
    fn from(outcome: StepOutcome) -> Self {
        match outcome {
            Ok(StepResponse { status, headers, body }) => Self {
                status: Some(status),
                response_headers: Some(headers),
                response_body: Some(body),
                ..Self::default()
            },
            Err(error) => Self { error_kind: Some(error.kind.into()), error: Some(error.message), ..Self::default() },
        }
    }
}

/// Decodes a step's outcome and its time, unless the step is outstanding.
pub(super) fn decode_outcome(row: &Row) -> Result<Option<(StepOutcome, Timestamp)>, sqlx::Error> {
    let Some(finished_at) = row.get("finished_at")? else { return Ok(None) };
    let outcome = match decode_error(row)? {
        Some(error) => Err(error),
        None => Ok(row.read()?),
    };
    Ok(Some((outcome, finished_at)))
}

/// Decodes `error_kind` and `error`.
pub(super) fn decode_error(row: &Row) -> Result<Option<StepError>, sqlx::Error> {
    let Some(kind) = row.get("error_kind")? else { return Ok(None) };
    Ok(Some(StepError { kind, message: row.get::<Option<String>>("error")?.unwrap_or_default() }))
}

from_row!(|row| StepResponse { status, headers: row.get("response_headers")?, body: row.get("response_body")? });

from_row!(|row| StepRequest {
    destination,
    method,
    path,
    content_type,
    headers: row.get("request_headers")?,
    body: row.get("request_body")?,
    report_uncertain,
});

from_row!(|row| Step {
    number,
    round: row.get("round_start")?,
    message: row.get("message_id")?,
    idempotency_key,
    retries,
    inherited,
    request,
    finished: decode_outcome(row)?,
});
