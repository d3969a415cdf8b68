//! Reads and writes journals: the tables `step` and `flow_input`.
//!
//! A step has its own copy of the request, because its message may be deleted before its WorkItem.
//! `work_item.journal_bytes` is nonzero exactly if the item has steps, so a claim reveals whether to load them.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use forebay_core::model::event::Header;
use forebay_core::model::flow::RecordedInput;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::journal::{Journal, JournalUpdate, Step, StepOutcome};
use forebay_core::model::reading::RecordedReads;
use forebay_core::model::step::{StepError, StepRequest, StepResponse};
use forebay_core::model::time::Timestamp;

use crate::engine::dialect::Conflict;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::{ReadBatch, ReadHandle, ReadResults, Statement};
use crate::engine::values::{Values, values};
use crate::transaction::Transaction;
use crate::{Store, StoreError};

/// The columns of `step` that a replay copies unchanged, except for `number`.
macro_rules! step_columns {
    () => {
        "round_start, message_id, idempotency_key, destination, method, path, content_type, request_headers, \
         request_body, report_uncertain, finished_at, error_kind, error, status, response_headers, response_body"
    };
}

static STEPS: Statement = Statement::select(
    "(id)",
    concat!(
        "SELECT work_item_id, number, retries, inherited, ",
        step_columns!(),
        " FROM requested {join} step ON step.work_item_id = requested.id"
    ),
);

pub(super) static OUTCOMES: Statement = Statement::select(
    "(id, number)",
    "SELECT message_id, finished_at, error_kind, error, status, response_headers, response_body \
     FROM requested {join} step ON step.work_item_id = requested.id AND step.number = requested.number",
);

static INPUTS: Statement = Statement::select(
    "(id)",
    "SELECT work_item.id, flow_input.started_at, flow_input.document, flow_input.settings, work_item_read.total, \
     work_item_read.bytes, work_item_read.records FROM requested {join} work_item ON work_item.id = requested.id \
     LEFT JOIN flow_input ON flow_input.work_item_id = work_item.id \
     LEFT JOIN work_item_read ON work_item_read.ordinal = work_item.ordinal",
);

static SET_STEPS: Statement = Statement::insert(
    concat!("step (work_item_id, number, retries, inherited, ", step_columns!(), ")"),
    Conflict::Set("work_item_id, number", concat!("retries, inherited, ", step_columns!())),
);

static INSERT_INPUTS: Statement =
    Statement::insert("flow_input (work_item_id, started_at, document, settings)", Conflict::Fail);

static SET_SIZES: Statement = Statement::update(
    "work_item {index:work_item_id}",
    "journal_bytes = sized.bytes",
    "sized (id, bytes)",
    "work_item.id = sized.id",
);

const TRUNCATE: &str = "DELETE FROM step WHERE work_item_id = ? AND number >= ?";

const INHERIT: &str = concat!(
    "INSERT INTO step (work_item_id, number, retries, inherited, ",
    step_columns!(),
    ") SELECT ?, number, 0, 1, ",
    step_columns!(),
    " FROM step AS parent WHERE parent.work_item_id = ?"
);

static OUTSTANDING: Statement = Statement::select(
    "(ordinal)",
    "SELECT step.message_id FROM requested {join} work_item ON work_item.ordinal = requested.ordinal \
     {join} step ON step.work_item_id = work_item.id AND step.finished_at IS NULL",
);

static DELETE_STEPS: Statement = Statement::delete("step", "work_item_id");
static DELETE_INPUTS: Statement = Statement::delete("flow_input", "work_item_id");

impl Store {
    /// Returns the journal of a WorkItem, which is empty if the item recorded nothing or does not exist.
    pub async fn journal(&self, id: WorkItemId) -> Result<Journal, StoreError> {
        let mut reader = self.reader().await?;
        let mut connection = reader.connection();
        let mut reads = ReadBatch::new(connection.engine());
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
        let inputs = reads.push(&INPUTS, ids.clone(), Values::bind_one);
        Self { inputs, steps: reads.push(&STEPS, ids, Values::bind_one) }
    }

    pub(super) fn decode(self, results: &ReadResults) -> Result<HashMap<WorkItemId, Journal>, sqlx::Error> {
        let mut journals: HashMap<_, _> = results.decode(self.inputs, decode_input)?.into_iter().collect();
        let mut steps: Vec<(WorkItemId, Step)> = results.decode(self.steps, FromColumns::read)?;
        steps.sort_unstable_by_key(|(_, step)| step.number);
        for (id, step) in steps {
            journals.entry(id).or_default().steps.push(step);
        }
        Ok(journals)
    }
}

/// Records inputs and applies journal updates. The caller must lock the WorkItems and set their `journal_bytes`.
pub(super) async fn write(
    tx: &mut Transaction<'_>,
    inputs: Vec<(WorkItemId, RecordedInput)>,
    updates: Vec<(WorkItemId, JournalUpdate)>,
) -> Result<(), sqlx::Error> {
    let mut steps = Vec::new();
    for (id, update) in updates {
        if let Some(length) = update.truncate {
            tx.connection.write(TRUNCATE, values![id, length]).await?;
        }
        steps.extend(update.steps.into_iter().map(|step| (id, step)));
    }
    INSERT_INPUTS.write(&mut tx.connection, inputs, bind_input).await?;
    SET_STEPS.write(&mut tx.connection, steps, bind_step).await
}

/// A replay that starts with the steps of its locked parent.
pub(crate) struct Inheritance {
    pub(crate) parent: WorkItemId,
    pub(crate) child: WorkItemId,
    pub(crate) bytes: u64,
}

/// Copies the steps of parents to their children, which must already be inserted.
pub(crate) async fn inherit(tx: &mut Transaction<'_>, replays: Vec<Inheritance>) -> Result<(), sqlx::Error> {
    for replay in &replays {
        tx.connection.write(INHERIT, values![replay.child, replay.parent]).await?;
    }
    SET_SIZES
        .write(&mut tx.connection, replays, |values, replay| _ = values.push(replay.child).push(replay.bytes))
        .await
}

/// Cancels the outstanding steps of WorkItems, given by ordinal, that will not resume.
pub(crate) async fn abandon(tx: &mut Transaction<'_>, items: Vec<i64>, now: Timestamp) -> Result<(), sqlx::Error> {
    let messages = OUTSTANDING.fetch(&mut tx.connection, items, Values::bind_one, MessageId::read).await?;
    super::cancel_messages(tx, messages, now).await
}

/// Deletes the journals of locked WorkItems.
pub(crate) async fn delete(tx: &mut Transaction<'_>, ids: Vec<WorkItemId>) -> Result<(), sqlx::Error> {
    DELETE_STEPS.write(&mut tx.connection, ids.clone(), Values::bind_one).await?;
    DELETE_INPUTS.write(&mut tx.connection, ids, Values::bind_one).await
}

/// Settings use the encoding of a header list.
fn bind_input(values: &mut Values, (id, input): (WorkItemId, RecordedInput)) {
    let pair = |(name, value): (&String, &String)| Header { name: name.clone(), value: value.clone().into() };
    let settings: Option<Vec<Header>> = input.settings.map(|settings| settings.iter().map(pair).collect());
    values.push(id).push(input.started_at).push(input.state).push(settings.as_deref());
}

fn decode_input(columns: &mut Columns<'_>) -> Result<(WorkItemId, Journal), sqlx::Error> {
    let (id, started_at, state, settings): (_, Option<Timestamp>, Option<Bytes>, Option<Vec<Header>>) =
        columns.next()?;
    let pair = |header: Header| (header.name, String::from_utf8_lossy(&header.value).into_owned());
    let settings = settings.map(|settings| Arc::new(settings.into_iter().map(pair).collect()));
    let input = started_at.map(|started_at| RecordedInput { started_at, state, settings });
    let readings = match columns.next()? {
        RecordedReads::Retained(readings) => readings,
        RecordedReads::TooLarge { .. } => Vec::new(),
    };
    Ok((id, Journal { input, readings, steps: Vec::new() }))
}

fn bind_step(values: &mut Values, (id, step): (WorkItemId, Step)) {
    let request = step.request;
    values.push(id).push(step.number).push(step.retries).push(step.inherited);
    values.push(step.round).push(step.message).push(step.idempotency_key);
    values.push(&request.destination).push(request.method.as_str()).push(request.path).push(request.content_type);
    values.push(request.headers.as_slice()).push(request.body).push(request.report_uncertain);
    bind_outcome(values, step.finished);
}

/// Binds the columns from `finished_at` to `response_body`.
pub(super) fn bind_outcome(values: &mut Values, finished: Option<(StepOutcome, Timestamp)>) {
    let (outcome, finished_at) = finished.unzip();
    let (response, error) = match outcome.transpose() {
        Ok(response) => (response, None),
        Err(error) => (None, Some((<&str>::from(error.kind), error.message))),
    };
    let (kind, message) = error.unzip();
    let (status, headers) = response.as_ref().map(|response| (response.status, response.headers.as_slice())).unzip();
    values.push(finished_at).push(kind).push(message).push(status).push(headers);
    values.push(response.map(|response| response.body));
}

/// Reads the columns from `finished_at` to `response_body`.
pub(super) fn decode_outcome(columns: &mut Columns<'_>) -> Result<Option<(StepOutcome, Timestamp)>, sqlx::Error> {
    Ok(match (columns.next::<Option<Timestamp>>()?, decode_error(columns)?) {
        (Some(finished_at), None) => {
            let (status, headers, body) = columns.next()?;
            Some((Ok(StepResponse { status, headers, body }), finished_at))
        }
        (finished_at, error) => {
            columns.skip(3);
            error.map(Err).zip(finished_at)
        }
    })
}

/// Reads `error_kind` and `error`.
pub(super) fn decode_error(columns: &mut Columns<'_>) -> Result<Option<StepError>, sqlx::Error> {
    let (kind, message): (Option<_>, Option<String>) = columns.next()?;
    Ok(kind.map(|kind| StepError { kind, message: message.unwrap_or_default() }))
}

impl FromColumns for Step {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        let (number, retries, inherited) = columns.next()?;
        let (round, message, idempotency_key) = columns.next()?;
        let (destination, method, path, content_type) = columns.next()?;
        let (headers, body, report_uncertain) = columns.next()?;
        let request = StepRequest { destination, method, path, content_type, headers, body, report_uncertain };
        let finished = decode_outcome(columns)?;
        Ok(Self { number, round, message, idempotency_key, retries, inherited, request, finished })
    }
}
