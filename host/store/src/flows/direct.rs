//! Direct attempts: requests of a flow that are sent at once, without being queued as messages. The step's row is their
//! only record.
//!
//! A step is attempted directly if its Destination Lane has room. The commit that stores the step sets `step.shard`.
//! That is its Publish Admission, and the response clears it again. If the attempt ends in any other way, the step
//! becomes a message that is `publishing`, to which the ordinary rules for outcomes and recovery apply.
//!
//! The run asks the lane through `publisher::step_lanes`, `queue::finalize` commits the admission, and
//! `publisher::step_path` sends the request. The outcome comes back to `queue::finalize` if the run records it with its
//! next steps, and to [`end`] otherwise.
//!
//! A shard's new owner also turns the direct attempts that it inherits into messages, while they are still in flight.
//! It can then wait for them, or retry them if their host has died, in the same way as for any message.
//!
//! The lock on the WorkItem protects the row. An outcome must name the epoch that has admitted its attempt.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use forebay_core::lanes::ShardEpoch;
use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::message::NewMessage;
use forebay_core::model::step::{StepCall, StepRequest, StepTag};
use forebay_core::model::time::Timestamp;
use forebay_sql::{ReadBatch, ReadHandle, ReadResults, Row, SqlError, corrupt, query, row_struct};

use super::journal::{FinishedStep, decode_epoch};
use super::resume::LockedRuns;
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::commit::transaction::emitted::EmittedMessage;
use crate::delivery::messages::transitions::OwnerRequest;
use crate::delivery::messages::{OutcomeRecord, outbox};
use crate::delivery::sharding::ShardId;
use crate::delivery::shards::{ShardLease, ShardSet};
use crate::handles::Journals;

const SELECT: &str = "
    SELECT work_item_id AS run, number, message_id AS id, shard, admitted_epoch
    FROM {batch} {join} step {index:PRIMARY} ON work_item_id = :run AND number = :number";

pub(crate) const OF_SHARD: &str = "
    SELECT work_item_id AS run, number, message_id AS id FROM step {index:step_attempt}
    WHERE shard = :shard ORDER BY message_id";

/// A step can outlast its WorkItem while its tenant is being erased. It then gets no message.
const MESSAGE: &str = "
    SELECT work_item_id, number, message_id, idempotency_key, started_at, target, method, path, content_type,
        request_headers, request_body, report_uncertain, call_options AS request_options, expire_at, response_max,
        blob_max, turn_age_ms, traceparent, event_id, tenant, accounts, queue_class, step.shard AS shard, admitted_epoch,
        call_connection
    FROM {batch} {join} step {index:PRIMARY} ON work_item_id = :run AND number = :number
    {join} work_item {index:work_item_id} ON work_item.id = work_item_id";

/// Selects the shard and epoch of each step's direct attempt, if that has no outcome yet. The shard is in the step's
/// row, or in its message if it has been given one since. A message that was queued from the start can be `publishing`
/// in the same epoch too, but its step names no epoch, so the join leaves it out.
const ADMITTED: &str = "
    SELECT step.message_id AS id, coalesce(step.shard, message.shard) AS shard, step.admitted_epoch AS admitted_epoch
    FROM {batch} {join} step {index:PRIMARY} ON step.work_item_id = :run AND step.number = :number
    LEFT JOIN message ON message.id = step.message_id AND message.state = {message_publishing}
        AND message.admitted_epoch = step.admitted_epoch";

/// Clears the columns that only a direct attempt needs, because its new message has them now. The step keeps its
/// `admitted_epoch` for [`ADMITTED`].
const HAND_OVER: &str = "
    UPDATE step {index:PRIMARY}
    SET is_direct = 0, shard = NULL, expire_at = NULL, response_max = NULL, blob_max = NULL, call_options = NULL,
        turn_age_ms = NULL, traceparent = NULL, sent_at = NULL, call_connection = NULL
    FROM {batch} WHERE (work_item_id = :run AND number = :number) AND message_id = :id";

row_struct! {
    /// The first attempt of a step that has no message.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
    pub struct DirectAttempt {
        /// The run that has started the step.
        pub run: WorkItemId,
        /// Number of the step.
        pub number: u32,
        /// The ID that its message would have.
        pub id: MessageId,
    }
}

/// A direct attempt and its outcome, unless the caller does not have that.
pub type DirectOutcome = (DirectAttempt, Option<OutcomeRecord>);

/// Those of some direct attempts that have no outcome yet, each with the epoch that has admitted it.
pub(crate) struct InFlight(HashMap<DirectAttempt, Option<ShardEpoch>>);

impl InFlight {
    /// Adds the query to `reads`, after the one that locks the runs.
    pub(crate) fn read(reads: &mut ReadBatch, attempts: impl Iterator<Item = DirectAttempt>) -> ReadHandle {
        reads.add(attempts.map(|DirectAttempt { run, number, .. }| query!(SELECT, run, number)))
    }

    pub(crate) fn receive(results: &ReadResults, handle: ReadHandle) -> Result<Self, SqlError> {
        let attempts = results.read_with(handle, |row| Ok((row.read()?, decode_epoch(row)?)))?;
        Ok(Self(attempts.into_iter().collect()))
    }

    /// Returns `true` if `attempt` is in flight under `lease`, but only the first time that it is asked. A transaction
    /// that gets the same outcome twice thus records it once.
    pub(crate) fn take(&mut self, attempt: &DirectAttempt, lease: &ShardLease) -> bool {
        self.take_if(attempt, |epoch| epoch == lease.shard_epoch())
    }

    fn take_if(&mut self, attempt: &DirectAttempt, condition: impl FnOnce(ShardEpoch) -> bool) -> bool {
        let Some(admitted) = self.0.get_mut(attempt) else { return false };
        admitted.take_if(|epoch| condition(*epoch)).is_some()
    }
}

impl Journals<'_> {
    /// Returns the direct attempts of a shard that have no outcome. The limits on in-flight messages bound their number.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn direct_attempts(self, shard: ShardId) -> Result<Vec<DirectAttempt>, StoreError> {
        self.store
            .read_with_timeout("direct_attempts", async |connection| {
                Ok(connection.query_all(query!(OF_SHARD, shard)).await?)
            })
            .await
    }

    /// Returns those of `attempts` that are durably admitted under their leases and have no outcome, even if the next
    /// owner has made them messages. The publisher asks this when the commit of an admission was not confirmed.
    ///
    /// Only the holder of their permits (their reserved places among the requests in flight) may ask, because only it
    /// knows that they have not been sent yet.
    ///
    /// The caller sends requests because of the result, so what the read sees must be durable. `read_witnessed` ensures
    /// that.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or a [write error](StoreError#writes) on a server, where the writer performs
    /// the read.
    pub async fn admitted_attempts(
        self,
        attempts: Vec<(DirectAttempt, ShardLease)>,
    ) -> Result<Vec<MessageId>, StoreError> {
        self.store
            .read_witnessed("admitted_attempts", move |connection| {
                let attempts = attempts.clone();
                Box::pin(async move {
                    let mut lookups = Vec::new();
                    for &(DirectAttempt { run, number, .. }, _) in &attempts {
                        lookups.push(query!(ADMITTED, run, number));
                    }
                    let open: Vec<(MessageId, Option<ShardEpoch>)> =
                        connection.query(lookups).await?.all(|row| Ok((row.get("id")?, decode_epoch(row)?)))?;
                    let admitted = attempts
                        .iter()
                        .filter(|(attempt, lease)| open.contains(&(attempt.id, Some(lease.shard_epoch()))));
                    Ok(admitted.map(|(attempt, _)| attempt.id).collect())
                })
            })
            .await
    }
}

/// Records the responses, and turns the other steps into messages. Returns the outcomes to record for messages.
pub(crate) async fn end(
    tx: &mut Transaction<'_>,
    shards: &mut ShardSet,
    requests: Vec<OwnerRequest<DirectOutcome>>,
) -> Result<Vec<OwnerRequest<OutcomeRecord>>, SqlError> {
    if requests.is_empty() {
        return Ok(Vec::new());
    }
    let attempts = || requests.iter().flat_map(|request| &request.items).map(|(attempt, _)| *attempt);
    let run_ids = BTreeSet::from_iter(attempts().map(|attempt| attempt.run));
    let runs = LockedRuns::lock_with(tx, run_ids, Vec::new()).await?;
    let (results, handle) = shards.load_with(tx, |reads| InFlight::read(reads, attempts())).await?;
    let mut in_flight = InFlight::receive(&results, handle)?;
    let mut finished = Vec::new();
    let mut unfinished = Vec::new();
    let mut outcomes = Vec::new();
    for OwnerRequest { lease, items, now } in requests {
        let mut records = Vec::new();
        for (attempt, record) in items {
            let Some(record) = record else {
                // Without an outcome, the caller is taking over the attempt. Only the shard's current owner may do
                // that, but for an attempt of any epoch.
                if shards.fence(&lease).is_some() && in_flight.take_if(&attempt, |epoch| epoch.shard == lease.shard) {
                    unfinished.push(attempt);
                }
                continue;
            };
            if !in_flight.take(&attempt, &lease) {
                // The shard's next owner may have made it a message.
                records.push(record);
            } else if let Some(step) = attempt.finished_by(&record) {
                finished.push(step);
            } else {
                unfinished.push(attempt);
                records.push(record);
            }
        }
        outcomes.push(OwnerRequest { lease, items: records, now });
    }
    runs.record(tx, finished);
    let rows = unfinished.iter().map(|&DirectAttempt { run, number, .. }| query!(MESSAGE, run, number));
    let messages = tx.connection.query(rows).await?.all(decode_message)?;
    tx.connection
        .buffer(unfinished.into_iter().map(|DirectAttempt { run, number, id }| query!(HAND_OVER, run, number, id)));
    outbox::emit(tx, shards, messages).await?;
    Ok(outcomes)
}

impl DirectAttempt {
    /// Returns the end of the step, if `record` has its response.
    pub(crate) fn finished_by(self, record: &OutcomeRecord) -> Option<FinishedStep> {
        let outcome = record.response()?.clone();
        let Self { run: work_item, number, id: message } = self;
        Some(FinishedStep { work_item, number, message, outcome, sent_at: Some(record.sent_at()), at: record.ended_at })
    }
}

/// Restores the message that the step would have had if its lane had not admitted it at once.
fn decode_message(row: &Row) -> Result<EmittedMessage, SqlError> {
    let StepRequest { destination, method, path, content_type, headers, body, report_uncertain, options } =
        row.read()?;
    let destination = destination.ok_or_else(|| corrupt("admitted step", "no destination"))?;
    let started_at: Timestamp = row.get("started_at")?;
    let call = StepCall {
        tag: StepTag { number: row.get("number")?, report_uncertain, ..StepTag::default() },
        method,
        path,
        response_bytes_max: row.get("response_max")?,
        blob_bytes_max: row.get("blob_max")?,
        options,
    };
    let message = NewMessage {
        connection: row.get::<Option<ConnectionNumber>>("call_connection")?.unwrap_or_default(),
        headers,
        idempotency_key: Some(row.get::<MessageId>("idempotency_key")?.to_string()),
        due_after: Some(Duration::ZERO),
        // A lane serves the steps of older runs first, and this keeps the step's rank.
        head_start: Duration::from_millis(row.get::<Option<u64>>("turn_age_ms")?.unwrap_or(0)),
        expire_at: row.get("expire_at")?,
        step: Some(call),
        trace: row.get("traceparent")?,
        ..NewMessage::new(row.get("message_id")?, destination, &content_type, body, started_at)
    };
    Ok(EmittedMessage {
        event_id: row.get("event_id")?,
        work_item_id: row.get("work_item_id")?,
        key: None,
        tenant: row.get("tenant")?,
        accounts: row.get("accounts")?,
        queue_class: row.get("queue_class")?,
        message,
        admitted_in: decode_epoch(row)?,
        now: started_at,
    })
}
