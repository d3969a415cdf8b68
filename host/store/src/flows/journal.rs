//! Reads and writes journals: the tables `step` and `flow_input`.
//!
//! The executor reads a [journal](forebay_core::model::journal) for a journal replay. It first loads the *head*, which
//! is the flow's input and the first page of *entries* (steps without their requests), and then further pages.
//!
//! `step.shard` is set while a direct attempt (see `direct`) is in flight, and several other columns keep what a
//! message would need if it fails.
//!
//! A step that has a message keeps its own copy of the request, because the message may be deleted before the WorkItem.
//! A large body is kept in [`request_parts`].
//! `work_item.journal_bytes` is nonzero exactly if the item has steps, so a claim reveals whether to load them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::lanes::ShardEpoch;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::blob::Blob;
use forebay_core::model::header::Header;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::journal::{
    Amendments, Finished, JournalHead, JournalUpdate, NOT_IN_FLIGHT, PAGE_OUTCOME_BYTES_MAX, PAGE_STEPS, Reception,
    RecordedInput, Step, StepEntry, StepOutcome, fits_row, outcome_bytes,
};
use forebay_core::model::message::NewMessage;
use forebay_core::model::reading::RecordedReads;
use forebay_core::model::retention::SIGNAL_LIFETIME;
use forebay_core::model::signal::SignalAddress;
use forebay_core::model::source_rules::SourceRules;
use forebay_core::model::step::{
    ChildRun, Operation, Relation, RequestOptions, StepError, StepKind, StepRequest, StepResponse,
};
use forebay_core::model::time::{Due, Timestamp};
use forebay_core::model::work_item::WorkState;
use forebay_sql::{
    Connection, Query, ReadBatch, ReadHandle, ReadResults, Row, SqlError, columns, corrupt, from_row, query,
};

use super::{FlowQuery, request_parts};
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::handles::Journals;

const STEPS: &str = "
    SELECT number, retries, inherited, started_after, completion, received_at, elapsed_ms, message_id, idempotency_key,
        kind, is_shielded, started_at, sent_at, target,
        method, path, delay_ms, due_at, answer_status, content_type, request_headers, request_body, report_uncertain,
        request_options, finished_at, error_kind, error, status, blob_id, blob_bytes, redirected_to, response_headers,
        response_body, counts_as, parts_bytes
    FROM step WHERE work_item_id = :id AND number >= :start AND number < :end ORDER BY number";

/// Leaves out the responses above `:bytes_max`, which bounds the size of a page. The executor reads those when the flow
/// needs them. For a step that has waited for a signal, `signal_event` says when that arrived, which decides the order
/// in which the flow receives outcomes.
pub(crate) const ENTRIES: &str = "
    SELECT work_item_id, number, completion, received_at, elapsed_ms, message_id, idempotency_key, kind, is_write,
        is_shielded, inherited, digest, finished_at, sent_at, outcome_bytes, error_kind, error, status, blob_id, blob_bytes,
        redirected_to, counts_as, signal_event.expire_at AS signal_expire_at, signal_event.ordinal AS signal_ordinal,
        CASE WHEN outcome_bytes <= :bytes_max THEN response_headers END AS response_headers,
        CASE WHEN outcome_bytes <= :bytes_max THEN response_body END AS response_body
    FROM step LEFT JOIN signal_event ON signal_event.event_id = step.signal_id
    WHERE work_item_id = :id AND number >= :start AND number < :end {union_all}";

/// Selects the start of each request's attempt, if one is in flight. Also selects its shard and epoch, which identify
/// the lease under which one host is sending it.
const ATTEMPTS: &str = "
    SELECT CASE WHEN step.shard IS NOT NULL THEN step.sent_at
        WHEN message.state = {message_publishing} THEN message.admitted_at END AS sent_at,
        coalesce(message.shard, step.shard) AS shard,
        coalesce(message.admitted_epoch, step.admitted_epoch) AS admitted_epoch
    FROM {batch} {join} step {index:PRIMARY} ON step.work_item_id = :id AND step.number = :number
    LEFT JOIN message ON message.id = step.message_id";

/// `changed_epoch` is the WorkItem's epoch, which each claim increments, at the time when the step last changed. It is
/// set only for retried steps and those beyond the first page, because that page is always read.
const CHANGED: &str = "
    SELECT number, retries FROM step {indexed_by:step_changes} WHERE work_item_id = :id AND changed_epoch >= :epoch";

const ACCOUNTS: &str = "SELECT accounts FROM work_item WHERE id = :id";

const STATE_IN_EPOCH: &str = "SELECT state FROM work_item WHERE id = :id AND epoch = :epoch";

/// `handled` and `last_write` matter only to an operator's replay that has not suspended yet, and so has no
/// `flow_input`.
///
/// `handled` is the number of outcomes that the flow had received when it started its last successful step. The flow
/// has coped with any failures among those, so the replay reuses them instead of trying again.
///
/// `last_write` is the last write that may have taken effect, as [`StepEntry::has_written`] defines it. The replay
/// fails rather than repeat such a write, unless the operator has set `allows_repeats`.
pub(crate) const HEADS: &str = "
    SELECT work_item.id, work_item.began_at, flow_input.started_at, flow_input.document, flow_input.settings, work_item_read.total,
        work_item_read.bytes, work_item_read.records, work_item.same_writes_below, work_item.uncopied_step,
        flow_input.deferrals, flow_input.start_times,
        CASE WHEN flow_input.started_at IS NULL THEN (
            SELECT max(started_after) FROM step WHERE step.work_item_id = work_item.id AND {step_status} < 400)
        END AS handled,
        CASE WHEN flow_input.started_at IS NULL AND work_item.allows_repeats = 0 THEN (
            SELECT max(number) FROM step WHERE step.work_item_id = work_item.id AND {has_written})
        END AS last_write
    FROM {batch} {join} work_item ON work_item.id = :id
    LEFT JOIN flow_input ON flow_input.work_item_id = work_item.id
    LEFT JOIN work_item_read ON work_item_read.ordinal = work_item.ordinal";

/// The subqueries for `handled` and `last_write` are those of [`HEADS`].
const REPLAY_BASIS: &str = "
    SELECT
        (SELECT max(started_after) FROM step
            WHERE step.work_item_id = work_item.id AND number < :end AND {step_status} < 400) AS handled,
        (SELECT max(number) FROM step
            WHERE step.work_item_id = work_item.id AND number < :end AND {has_written}) AS last_write
    FROM work_item WHERE id = :id";

const INSERT_STEP: &str = "
    INSERT INTO step (work_item_id, number, retries, inherited, started_after, completion, received_at, elapsed_ms,
        digest, message_id, idempotency_key, kind, is_write, is_shielded, started_at, sent_at, target, method, path, delay_ms, due_at, answer_status, content_type,
        request_headers, request_body, report_uncertain, request_options, finished_at, outcome_bytes, error_kind, error,
        status, blob_id, blob_bytes, redirected_to, response_headers, response_body, is_direct, shard, admitted_epoch,
        expire_at, response_max, blob_max, turn_age_ms, call_options, traceparent, call_connection, counts_as,
        parts_bytes)
    VALUES {batch}";

/// Stores a step's outcome, and clears the columns of a direct attempt. The condition on `message_id` ignores a late
/// outcome of a step that has been replaced by another with the same number.
pub(crate) const RECORD: &str = "
    UPDATE step {index:PRIMARY}
    SET finished_at = :finished_at, sent_at = :sent_at, completion = :completion, received_at = :received_at,
        elapsed_ms = :elapsed_ms, outcome_bytes = :outcome_bytes, error_kind = :error_kind,
        error = :error, status = :status, blob_id = :blob_id, blob_bytes = :blob_bytes, redirected_to = :redirected_to,
        response_headers = :response_headers, response_body = :response_body, shard = NULL, admitted_epoch = NULL,
        expire_at = NULL, response_max = NULL, blob_max = NULL, turn_age_ms = NULL, call_options = NULL,
        traceparent = NULL, call_connection = NULL, changed_epoch = {changed_epoch}, counts_as = :counts_as
    FROM {batch} WHERE (work_item_id = :work_item AND number = :number) AND message_id = :message";

const DELETE_STEP: &str = "DELETE FROM step WHERE work_item_id = :id AND number = :number";

/// A position without an outcome would make every journal replay diverge, so the transaction fails instead.
pub(crate) const SET_POSITION: &str = "
    UPDATE step {index:PRIMARY}
    SET completion = :completion, received_at = :received_at, elapsed_ms = :elapsed_ms, changed_epoch = {changed_epoch}
    FROM {batch} WHERE (work_item_id = :id AND number = :number) AND finished_at IS NOT NULL";

const INSERT_INPUT: &str = "INSERT INTO flow_input (work_item_id, started_at, document, settings) VALUES {batch}";

const TRUNCATE: &str = "DELETE FROM step WHERE work_item_id = :id AND number >= :length";

const SET_DEFERRALS: &str = "UPDATE flow_input SET deferrals = :deferrals WHERE work_item_id = :id";

const MARK_CHANGED: &str =
    "UPDATE step SET changed_epoch = {changed_epoch} WHERE work_item_id = :id AND number = :number";

/// The new steps that are attempted directly, by the ID of the message that they do not need.
pub(crate) type Admissions = HashMap<MessageId, DirectAdmission>;

pub(crate) struct DirectAdmission {
    /// The shard lease under which this host sends the request.
    pub(crate) epoch: ShardEpoch,
    /// When the attempt begins. That is later than the start of the step if the run has waited for room in the
    /// destination's queue. A flow's timeouts should measure only the API, so they run from here on.
    pub(crate) at: Timestamp,
    pub(crate) message: NewMessage,
}

/// What a run would pass on to an operator's replay that takes over its steps. It is used to rehearse a replay without
/// creating one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplayBasis {
    /// See [`JournalHead::handled`].
    pub handled: u32,
    /// See [`JournalHead::last_write`].
    pub last_write: Option<u32>,
}

from_row!(|row| ReplayBasis {
    handled: row.get::<Option<u32>>("handled")?.unwrap_or(0),
    last_write: row.get("last_write")?,
});

impl Journals<'_> {
    /// Returns what a WorkItem would pass on to a replay of its steps before `end`, or `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn replay_basis(self, id: WorkItemId, end: u32) -> Result<Option<ReplayBasis>, StoreError> {
        self.store.query_optional(query!(REPLAY_BASIS, id, end)).await
    }

    /// Returns the stamp of a WorkItem, which is the default one if it does not exist.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn accounts(self, id: WorkItemId) -> Result<AccountStamp, StoreError> {
        let stamps: Vec<AccountStamp> = self.store.query(query!(ACCOUNTS, id)).await?.all(|row| row.get("accounts"))?;
        Ok(stamps.into_iter().next().unwrap_or_default())
    }

    /// Returns the head of a WorkItem's journal, which is empty if the item recorded nothing or does not exist.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or a [write error](StoreError#writes) while copying a journal that a replay
    /// inherits.
    pub async fn head(self, id: WorkItemId) -> Result<JournalHead, StoreError> {
        let query = FlowQuery { journals: vec![id], ..FlowQuery::default() };
        Ok(self.load_flows(query, Timestamp::default()).await?.journals.remove(&id).unwrap_or_default())
    }

    /// Returns the entries of the steps `numbers`, and the page that begins at step `start`. Takes one round trip.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn entries(
        self,
        id: WorkItemId,
        numbers: &[u32],
        start: u32,
    ) -> Result<(Vec<StepEntry>, Vec<StepEntry>), StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        let mut reads = ReadBatch::default();
        // These can be many, so only the first ones include their outcomes.
        let selected = reads.add((0..).zip(numbers).map(|(index, &number)| {
            let bytes_max = if index < PAGE_STEPS { PAGE_OUTCOME_BYTES_MAX } else { 0 };
            query!(ENTRIES, id, start = number, end = number + 1, bytes_max)
        }));
        let page = reads.add(page(id, start));
        let results = reads.fetch(&mut connection).await?;
        let mut page: Vec<StepEntry> = results.read(page)?;
        page.sort_unstable_by_key(|entry| entry.number);
        Ok((results.read(selected)?, page))
    }

    /// Returns the steps beyond the first page that have got an outcome or a position since the run was claimed with
    /// `epoch`. A flow that is still in memory can thus catch up without reading all its outstanding steps again.
    ///
    /// Returns `None` if the flow has had a step sent again since, which may have deleted others.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub async fn changed_steps(self, id: WorkItemId, epoch: u32) -> Result<Option<BTreeSet<u32>>, StoreError> {
        let changed: Vec<(u32, u32)> =
            self.store.query(query!(CHANGED, id, epoch)).await?.all(columns!(number, retries))?;
        if changed.iter().any(|(_, retries)| *retries > 0) {
            return Ok(None);
        }
        Ok(Some(changed.into_iter().map(|(number, _)| number).collect()))
    }

    /// Returns the latest start of the attempts of a run's requests `numbers`, or [`NOT_IN_FLIGHT`] if any is not in flight.
    ///
    /// The executor uses this to decide whether a flow's timer may fire while these requests are outstanding. A timeout
    /// should measure the API and not the host's queues, so the timer stands still while any of them is not in flight.
    ///
    /// An attempt that is older than this process has probably died with the previous one, unless another host's
    /// heartbeat still lists its epoch. Just after the database has failed, any attempt may have ended without being
    /// recorded yet. Both count as not in flight. Postponing the timer is safe, because the recorded times still decide
    /// whether it precedes the response.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn sent_at(self, id: WorkItemId, numbers: &[u32]) -> Result<Timestamp, StoreError> {
        let lookups = Vec::from_iter(numbers.iter().map(|&number| query!(ATTEMPTS, id, number)));
        let attempts: Vec<(Option<Timestamp>, Option<ShardEpoch>)> =
            self.store.query(lookups).await?.all(|row| Ok((row.get("sent_at")?, decode_epoch(row)?)))?;
        if self.store.writer.health.is_recovering() {
            return Ok(NOT_IN_FLIGHT);
        }
        // After the clock has jumped back, new attempts have earlier times than the host's start.
        let converted = self.store.env.guard.host_jumps().convert(self.store.opened_at, self.store.env.now());
        let opened_at = self.store.opened_at.min(converted);
        let peer_epochs = self.store.writer.peer_epochs.lock();
        let starts = attempts.into_iter().map(|attempt| match attempt {
            (Some(sent_at), Some(epoch)) if sent_at >= opened_at || peer_epochs.contains(&epoch) => sent_at,
            _ => NOT_IN_FLIGHT,
        });
        Ok(starts.max().unwrap_or(NOT_IN_FLIGHT))
    }

    /// Returns the state of a WorkItem, or `None` if its latest claim is not the one with `epoch`.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn state_in_epoch(self, id: WorkItemId, epoch: u32) -> Result<Option<WorkState>, StoreError> {
        self.store.query_optional(query!(STATE_IN_EPOCH, id, epoch)).await
    }

    /// Returns the steps of a WorkItem whose numbers are in `numbers`, in order. Each can have many megabytes.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn steps(self, id: WorkItemId, numbers: Range<u32>) -> Result<Vec<Step>, StoreError> {
        Ok(read_steps(&mut self.store.read_connection().await?.connection(), id, numbers).await?)
    }
}

/// Returns the steps `numbers` in order, with their whole bodies.
pub(super) async fn read_steps(
    connection: &mut Connection<'_>,
    id: WorkItemId,
    numbers: Range<u32>,
) -> Result<Vec<Step>, SqlError> {
    let rows = connection.query(query!(STEPS, id, start = numbers.start, end = numbers.end)).await?;
    let rows: Vec<(Step, Option<u32>)> = rows.all(|row| Ok((row.read()?, row.get("parts_bytes")?)))?;
    let mut steps = Vec::with_capacity(rows.len());
    for (mut step, length) in rows {
        if let (Operation::Request(request), Some(length)) = (&mut step.operation, length) {
            request.body = request_parts::read(connection, id, step.number, length as usize).await?;
        }
        steps.push(step);
    }
    Ok(steps)
}

/// Returns the writes that delete the steps from `length` on.
pub(super) fn truncate(id: WorkItemId, length: u32) -> [Query; 2] {
    [query!(TRUNCATE, id, length), request_parts::delete(id, length..u32::MAX)]
}

fn page(id: WorkItemId, start: u32) -> Query {
    query!(ENTRIES, id, start, end = start + PAGE_STEPS, bytes_max = PAGE_OUTCOME_BYTES_MAX)
}

/// Queries for the heads of journals that were added to a [`ReadBatch`].
pub(super) struct HeadReads {
    heads: ReadHandle,
    pages: ReadHandle,
}

impl HeadReads {
    pub(super) fn push(reads: &mut ReadBatch, ids: Vec<WorkItemId>) -> Self {
        let heads = reads.add(ids.iter().map(|&id| query!(HEADS, id)));
        Self { heads, pages: reads.add(ids.iter().map(|&id| page(id, 0))) }
    }

    /// Returns the replays whose inherited steps have yet to be copied.
    pub(super) fn incomplete(&self, results: &ReadResults) -> Result<Vec<WorkItemId>, SqlError> {
        let heads: Vec<(WorkItemId, Option<u32>)> =
            results.read_with(self.heads.clone(), columns!(id, uncopied_step))?;
        Ok(heads.into_iter().filter(|(_, uncopied)| uncopied.is_some()).map(|(id, _)| id).collect())
    }

    pub(super) fn decode(self, results: &ReadResults) -> Result<HashMap<WorkItemId, JournalHead>, SqlError> {
        let mut heads: HashMap<_, _> = results.read_with(self.heads, decode_head)?.into_iter().collect();
        let mut entries: Vec<(WorkItemId, StepEntry)> = results.read_with(self.pages, columns!(work_item_id, entry))?;
        entries.sort_unstable_by_key(|(_, entry)| entry.number);
        for (id, entry) in entries {
            heads.entry(id).or_default().steps.push(entry);
        }
        Ok(heads)
    }
}

/// Records inputs and outcomes, and applies journal updates. The caller must lock the WorkItems and set their
/// `journal_bytes`.
pub(super) fn write(
    tx: &mut Transaction<'_>,
    inputs: Vec<(WorkItemId, RecordedInput)>,
    finished: Vec<FinishedStep>,
    updates: Vec<(WorkItemId, JournalUpdate)>,
    mut admissions: Admissions,
) {
    let mut steps = Vec::new();
    let mut parts = Vec::new();
    let mut receptions = BTreeMap::new();
    let mut afterwards = Vec::new();
    for (id, update) in updates {
        // An operator's replay can have more inherited steps to replace than fit into one commit. It records the rest
        // as deferred. This and `MARK_CHANGED` update rows that may only be inserted below, so they come last.
        if !update.deferred.0.is_empty() {
            afterwards.push(query!(SET_DEFERRALS, id, deferrals = serde_json::json!(update.deferred).to_string()));
        }
        let retries = update.steps.iter().filter(|step| step.retries > 0);
        afterwards.extend(retries.map(|step| query!(MARK_CHANGED, id, number = step.number)));
        tx.connection.buffer(update.truncate.into_iter().flat_map(|length| truncate(id, length)));
        // Only a retry, or a step that takes the place of an inherited one, can have a row already.
        let replacing = update.steps.iter().filter(|step| step.retries > 0 || update.truncate.is_some());
        tx.connection.buffer(replacing.clone().map(|step| query!(DELETE_STEP, id, number = step.number)));
        tx.connection.buffer(replacing.map(|step| request_parts::delete(id, step.number..step.number + 1)));
        for step in update.steps {
            let admission = admissions.remove(&step.message);
            let large = step.operation.request().filter(|request| !fits_row(&request.body, update.response_bytes_max));
            if let Some(request) = large {
                assert!(admission.is_none(), "a direct attempt needs the whole request in its row");
                parts.extend(request_parts::insert(id, step.number, &request.body));
            }
            let parts_bytes = large.map(|request| request.body.len() as u64);
            steps.push(insert_step(id, admission, step, parts_bytes));
        }
        receptions.extend(update.receptions.into_iter().map(|(number, reception)| ((id, number), reception)));
    }
    assert!(admissions.is_empty(), "every admitted step is part of its journal's update");
    tx.connection.buffer(inputs.into_iter().map(|(id, input)| insert_input(id, input)));
    let mut outcomes = Vec::with_capacity(finished.len());
    for step in finished {
        // A run in memory receives an outcome before it is stored, so one statement writes both.
        let reception = receptions.remove(&(step.work_item, step.number)).flatten();
        outcomes.push(step.record(reception));
    }
    tx.connection.buffer(outcomes);
    tx.connection.buffer_exact(receptions.into_iter().map(|((id, number), reception)| {
        let ReceptionColumns { completion, received_at, elapsed_ms } = reception.into();
        query!(SET_POSITION, id, number, completion, received_at, elapsed_ms)
    }));
    tx.connection.buffer(steps);
    tx.connection.buffer(parts);
    tx.connection.buffer(afterwards);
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

fn decode_head(row: &Row) -> Result<(WorkItemId, JournalHead), SqlError> {
    let state = row.get("document")?;
    let pair = |header: Header| (header.name, String::from_utf8_lossy(&header.value).into_owned());
    let settings: Option<Vec<Header>> = row.get("settings")?;
    let settings = settings.map(|settings| Arc::new(settings.into_iter().map(pair).collect()));
    let started_at: Option<Timestamp> = row.get("started_at")?;
    let input = started_at.map(|started_at| RecordedInput { started_at, state, settings });
    // Readings are the responses that the host has fetched for the flow before it ran, which a journal replay must see
    // again. They are not kept if they are too large.
    let readings = match row.read()? {
        RecordedReads::Retained(readings) => readings,
        RecordedReads::TooLarge { .. } => Vec::new(),
    };
    let handled = row.get::<Option<u32>>("handled")?.unwrap_or(0);
    let began_at = row.get("began_at")?;
    let last_write = row.get("last_write")?;
    // These are the exceptions to the rule that a flow must repeat its stored steps exactly. An operator's replay
    // causes them, and so does moving a run to another version of its pack.
    let amendments = Amendments {
        same_writes_below: row.get("same_writes_below")?,
        deferred: row.get::<Option<_>>("deferrals")?.unwrap_or_default(),
        start_times: row.get("start_times")?,
    };
    Ok((row.get("id")?, JournalHead { input, began_at, readings, handled, last_write, amendments, steps: Vec::new() }))
}

/// `parts_bytes` is the size of the step's body, if that is stored in parts.
fn insert_step(
    work_item_id: WorkItemId,
    admission: Option<DirectAdmission>,
    step: Step,
    parts_bytes: Option<u64>,
) -> Query {
    let sent_at = admission.as_ref().map(|admission| admission.at).or(step.sent_at);
    let (admitted, message) = admission.map(|admission| (admission.epoch, admission.message)).unzip();
    let call = message.as_ref().and_then(|message| message.step.as_ref());
    let operation = &step.operation;
    let request = step.operation.request();
    let due_at = if let Some(Due::At(at)) = operation.due() { Some(at) } else { None };
    let answer_status = if let Operation::Respond(response) = operation { Some(response.status) } else { None };
    // A child stores the connection that it names as a request does.
    let mut child_options = RequestOptions::default();
    if let (None, Some(selector)) = (request, operation.connection()) {
        child_options.select(selector);
    }
    let (outcome, finished_at) = step.finished.unzip();
    let outcome = outcome.map(OutcomeColumns::from).unwrap_or_default();
    let ReceptionColumns { completion, received_at, elapsed_ms } = step.reception.into();
    query!(
        INSERT_STEP,
        work_item_id,
        number = step.number,
        retries = step.retries,
        inherited = step.inherited,
        started_after = step.started_after,
        completion,
        received_at,
        elapsed_ms,
        digest = operation.digest(),
        message_id = step.message,
        idempotency_key = step.idempotency_key,
        kind = operation.kind(),
        is_write = operation.is_write(),
        is_shielded = step.is_shielded,
        started_at = step.started_at,
        sent_at,
        target = operation.target(),
        method = request.map(|request| request.method.as_str()),
        path = operation.key(),
        delay_ms =
            operation.due().and_then(Due::delay).map(|delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX)),
        due_at,
        answer_status,
        counts_as = outcome.counts_as,
        parts_bytes,
        content_type = request.map_or("", |request| &request.content_type),
        request_headers = operation.headers(),
        request_body = if parts_bytes.is_some() { b"".as_slice() } else { operation.body() },
        report_uncertain = request.is_some_and(|request| request.report_uncertain),
        request_options = request.map_or(&child_options, |request| &request.options).unless_default(),
        finished_at,
        outcome_bytes = outcome.bytes,
        error_kind = outcome.error_kind,
        error = outcome.error,
        status = outcome.status,
        blob_id = outcome.blob.map(|blob| blob.id),
        blob_bytes = outcome.blob.map(|blob| blob.size),
        redirected_to = outcome.redirected_to,
        response_headers = outcome.response_headers.as_deref(),
        response_body = outcome.response_body,
        is_direct = admitted.is_some(),
        shard = admitted.map(|admitted| admitted.shard),
        admitted_epoch = admitted.map(|admitted| admitted.epoch),
        expire_at = message.as_ref().and_then(|message| message.expire_at),
        response_max = call.map(|call| call.response_bytes_max),
        blob_max = call.map(|call| call.blob_bytes_max),
        turn_age_ms = message.as_ref().and_then(|message| u64::try_from(message.head_start.as_millis()).ok()),
        call_options = call.and_then(|call| call.options.unless_default()),
        traceparent = message.as_ref().and_then(|message| message.trace),
        call_connection = message.as_ref().map(|message| message.connection),
    )
}

/// A step that has just ended.
pub(crate) struct FinishedStep {
    pub(crate) work_item: WorkItemId,
    pub(crate) number: u32,
    pub(crate) message: MessageId,
    pub(crate) outcome: StepOutcome,
    /// See [`Finished::sent_at`].
    pub(crate) sent_at: Option<Timestamp>,
    pub(crate) at: Timestamp,
}

impl FinishedStep {
    /// Returns the write of the outcome, and of its reception if the flow has received it.
    pub(crate) fn record(self, reception: Option<Reception>) -> Query {
        let Self { work_item, number, message, outcome, sent_at, at } = self;
        let ReceptionColumns { completion, received_at, elapsed_ms } = reception.into();
        let OutcomeColumns {
            bytes,
            error_kind,
            error,
            status,
            counts_as,
            blob,
            redirected_to,
            response_headers,
            response_body,
        } = outcome.into();
        query!(
            RECORD,
            work_item,
            number,
            message,
            finished_at = at,
            sent_at,
            completion,
            received_at,
            elapsed_ms,
            outcome_bytes = bytes,
            error_kind,
            error,
            status,
            counts_as,
            blob_id = blob.map(|blob| blob.id),
            blob_bytes = blob.map(|blob| blob.size),
            redirected_to,
            response_headers = response_headers.as_deref(),
            response_body,
        )
    }
}

/// The stored form of an optional [`Reception`].
struct ReceptionColumns {
    completion: Option<u32>,
    received_at: Option<Timestamp>,
    elapsed_ms: Option<u64>,
}

impl From<Option<Reception>> for ReceptionColumns {
    fn from(reception: Option<Reception>) -> Self {
        Self {
            completion: reception.map(|reception| reception.position),
            received_at: reception.map(|reception| reception.at),
            elapsed_ms: reception.map(|reception| reception.elapsed.as_millis() as u64),
        }
    }
}

fn decode_reception(row: &Row) -> Result<Option<Reception>, SqlError> {
    let Some(position) = row.get("completion")? else { return Ok(None) };
    let elapsed = Duration::from_millis(row.get("elapsed_ms")?);
    Ok(Some(Reception { position, at: row.get("received_at")?, elapsed }))
}

/// The stored form of a [`StepOutcome`]. The default is that of an outstanding step.
#[derive(Default)]
struct OutcomeColumns {
    bytes: u64,
    error_kind: Option<&'static str>,
    error: Option<String>,
    status: Option<u16>,
    counts_as: Option<u16>,
    blob: Option<Blob>,
    redirected_to: Option<String>,
    response_headers: Option<Vec<Header>>,
    response_body: Option<Bytes>,
}

impl From<StepOutcome> for OutcomeColumns {
    fn from(outcome: StepOutcome) -> Self {
        let bytes = outcome_bytes(&outcome);
        match outcome {
            Ok(StepResponse { status, headers, body, blob, redirected_to, counts_as }) => Self {
                bytes,
                counts_as,
                blob,
                redirected_to,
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
fn decode_outcome(row: &Row) -> Result<Option<(StepOutcome, Timestamp)>, SqlError> {
    let Some(finished_at) = row.get("finished_at")? else { return Ok(None) };
    let outcome = match decode_error(row)? {
        Some(error) => Err(error),
        None => Ok(row.read()?),
    };
    Ok(Some((outcome, finished_at)))
}

/// Decodes `error_kind` and `error`.
pub(super) fn decode_error(row: &Row) -> Result<Option<StepError>, SqlError> {
    let Some(kind) = row.get("error_kind")? else { return Ok(None) };
    Ok(Some(StepError { kind, message: row.get::<Option<String>>("error")?.unwrap_or_default() }))
}

from_row!(|row| StepResponse {
    status,
    headers: row.get("response_headers")?,
    body: row.get("response_body")?,
    blob: decode_blob(row)?,
    redirected_to,
    counts_as,
});

pub(super) fn decode_blob(row: &Row) -> Result<Option<Blob>, SqlError> {
    let Some(id) = row.get("blob_id")? else { return Ok(None) };
    Ok(Some(Blob { id, size: row.get("blob_bytes")? }))
}

fn decode_address(row: &Row) -> Result<SignalAddress, SqlError> {
    Ok(SignalAddress { name: row.get("target")?, key: row.get("path")? })
}

fn decode_child(row: &Row, relation: Relation) -> Result<Operation, SqlError> {
    let flow = row.get("target")?;
    let input = row.get("request_body")?;
    let connection =
        row.get::<Option<RequestOptions>>("request_options")?.and_then(|options| options.connection?.selector);
    Ok(Operation::Child(ChildRun {
        flow,
        input,
        source_key: row.get("path")?,
        connection,
        relation,
        rules: SourceRules::NONE,
    }))
}

/// Decodes what a step does. All kinds share the columns of a request, so the meaning of `target`, `path` and
/// `request_body` depends on the kind.
fn decode_operation(row: &Row) -> Result<Operation, SqlError> {
    let delay = row.get::<Option<u64>>("delay_ms")?.map(Duration::from_millis);
    let due = delay.map(Due::After).or(row.get::<Option<Timestamp>>("due_at")?.map(Due::At));
    Ok(match row.get("kind")? {
        StepKind::Request => Operation::Request(row.read()?),
        StepKind::Sleep => Operation::Sleep(due.ok_or_else(|| corrupt("sleep", "no due time"))?),
        StepKind::Wait => Operation::Wait { address: decode_address(row)?, timeout: due },
        StepKind::Callback => Operation::Callback,
        StepKind::Start => decode_child(row, Relation::Detached)?,
        StepKind::Call => decode_child(row, Relation::Awaited)?,
        StepKind::Continue => decode_child(row, Relation::Successor)?,
        StepKind::Records => {
            Operation::Records { verb: row.get("target")?, body: row.get("request_body")?, is_sync: false }
        }
        StepKind::Timer => Operation::Timer(delay.ok_or_else(|| corrupt("timer", "no delay"))?),
        StepKind::Signal => Operation::Signal { address: decode_address(row)?, body: row.get("request_body")? },
        StepKind::Respond => Operation::Respond(StepResponse::new(
            row.get("answer_status")?,
            row.get("request_headers")?,
            row.get::<Bytes>("request_body")?,
        )),
    })
}

from_row!(|row| StepRequest {
    destination: if row.get::<String>("target")?.is_empty() { None } else { row.get("target")? },
    method,
    path,
    content_type,
    headers: row.get("request_headers")?,
    body: row.get("request_body")?,
    report_uncertain,
    options: row.get::<Option<_>>("request_options")?.unwrap_or_default(),
});

from_row!(|row| Step {
    number,
    started_after,
    reception: decode_reception(row)?,
    message: row.get("message_id")?,
    idempotency_key,
    retries,
    inherited,
    is_shielded,
    operation: decode_operation(row)?,
    started_at,
    sent_at,
    finished: decode_outcome(row)?,
});

from_row!(|row| StepEntry {
    number,
    reception: decode_reception(row)?,
    message: row.get("message_id")?,
    idempotency_key,
    kind,
    is_write,
    is_shielded,
    inherited,
    digest,
    finished: decode_finished(row)?,
});

fn decode_finished(row: &Row) -> Result<Option<Finished>, SqlError> {
    let Some(at) = row.get("finished_at")? else { return Ok(None) };
    let outcome = match decode_error(row)? {
        Some(error) => Some(Err(error)),
        // `ENTRIES` selects no headers for a response that is too large for a page.
        None if row.get::<Option<Bytes>>("response_headers")?.is_some() => Some(Ok(row.read()?)),
        None => None,
    };
    // A signal expires a fixed time after its arrival, so the arrival can be computed from that.
    let arrived_at = row.get::<Option<Timestamp>>("signal_expire_at")?.map(|expire_at| expire_at - SIGNAL_LIFETIME);
    let signal = arrived_at.zip(row.get("signal_ordinal")?);
    let sent_at = row.get("sent_at")?;
    let status = row.get("status")?;
    let counts_as = row.get("counts_as")?;
    Ok(Some(Finished { at, sent_at, signal, status, counts_as, bytes: row.get("outcome_bytes")?, outcome }))
}

pub(super) fn decode_epoch(row: &Row) -> Result<Option<ShardEpoch>, SqlError> {
    let Some(shard) = row.get("shard")? else { return Ok(None) };
    Ok(Some(ShardEpoch { shard, epoch: row.get("admitted_epoch")? }))
}
