//! The types and reads of messages (queued outgoing requests), and the commands with which operators change them.
//!
//! A message belongs to a shard. Its owner learns of the message from the shard's `feed`, and keeps a [`MessageEntry`]
//! for it in a local index. When the message is due, the publisher asks for Publish Admission. It then sends the
//! [`Payload`] and stores an [`OutcomeRecord`]. `transitions` applies these changes.
//!
//! A message's [generation](forebay_core::model::message::Lifecycle) is unrelated to that of a pack.
//!
//! Some messages carry a step.

pub(crate) mod actions;
pub(crate) mod attempts;
pub(crate) mod bodies;
pub(crate) mod feed;
pub(crate) mod notifications;
pub(crate) mod outbox;
pub(crate) mod rejected;
pub(crate) mod send;
pub(crate) mod sequencer;
pub(crate) mod transitions;

use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::header::Header;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::journal::StepOutcome;
pub use forebay_core::model::message::Resolution;
use forebay_core::model::message::{AfterAttempt, MessageEntry, MessageState, NewMessage, TooLate};
use forebay_core::model::names::TenantName;
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::step::{StepCall, StepResponse, StepTag};
use forebay_core::model::time::Timestamp;
use forebay_core::model::trace::TraceContext;
use forebay_sql::{Row, SqlError, columns, from_row, query, row_struct};

pub use self::attempts::AttemptTrace;
use crate::handles::Messages;
use crate::{ShardId, StoreError};

/// A request for Publish Admission, decided by compare-and-swap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AdmissionRequest {
    /// Message id.
    pub id: MessageId,
    /// Generation that was claimed. Admission fails if the message has been rescheduled since.
    pub generation: u32,
}

/// Result of an [`AdmissionRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// The message is now `publishing`.
    Admitted {
        /// Attempt number, starting at 1.
        attempt: u32,
    },
    /// Like `Admitted`, for the timer of a sleep. If the run is resident, its next commit can record the outcome.
    Sleep {
        /// Attempt number, starting at 1.
        attempt: u32,
        /// The run that sleeps.
        run: WorkItemId,
        /// Number of the step.
        number: u32,
    },
    /// The message was cancelled, rescheduled or already terminal. Nothing changed; the index must drop its entry.
    Stale,
    /// The caller no longer owns the shard. Nothing changed.
    Fenced,
    /// The lease has expired, but no other host has acquired the shard, so it may yet be renewed. Nothing changed.
    LeaseExpired,
    /// The store's clock has been set back, and has not reached the due time. The index went by the time from
    /// before that jump, but a time that the sender has named must be reached by both. Nothing changed.
    NotDue,
}

/// Outcome of a publish attempt.
#[derive(Debug, Clone)]
pub struct OutcomeRecord {
    /// Message id.
    pub id: MessageId,
    /// Generation that was admitted.
    pub generation: u32,
    /// Attempt number, starting at 1 in each generation.
    pub attempt: u32,
    /// The next state of the message.
    pub after: AfterAttempt,
    /// Whether the outcome of the attempt is unknown.
    pub uncertain: bool,
    /// Whether the attempt does not count towards the limit on attempts, as when the host's own storage has failed. The
    /// next one then reuses its number.
    pub refunded: bool,
    /// HTTP status, if the destination responded.
    pub status: Option<u16>,
    /// Error message of at most [`forebay_core::model::failure::FAILURE_MESSAGE_BYTES_MAX`] bytes. Must not contain
    /// payload data.
    pub error: Option<String>,
    /// Details for the attempt log. `None` if the attempt is being *recovered*: its host has died or lost track of it,
    /// so the shard's owner records it as uncertain.
    pub trace: Option<AttemptTrace>,
    /// The outcome passed to the flow, if the destination responded to a step or a sleep has ended.
    pub step_outcome: Option<StepOutcome>,
    /// A hash of the credential that the destination has rejected, if another one might have been accepted. Once the
    /// credential is replaced, its hash differs, and the message is retried without waiting for its backoff.
    pub rejected_with: Option<u64>,
    /// The time at which the attempt ended, from which a retry's delay counts.
    pub ended_at: Timestamp,
}

/// The payload of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Payload {
    /// Message id.
    pub id: MessageId,
    /// The idempotency key for the receiver, the same on every attempt.
    pub idempotency_key: String,
    /// Value of the `content-type` header.
    pub content_type: String,
    /// Additional request headers.
    pub headers: Vec<Header>,
    /// Request body.
    pub body: Bytes,
    /// Number of unsuccessful attempts so far, including refunded ones and earlier generations.
    pub failed_attempts: u32,
    /// Number of those attempts that may have taken effect.
    pub uncertain_attempts: u32,
    /// The start of the first unsuccessful attempt.
    pub failing_since: Option<Timestamp>,
    /// Set if a flow is waiting for the response.
    pub step: Option<StepCall>,
    /// The WorkItem that emitted the message, if any.
    pub work_item_id: Option<WorkItemId>,
    /// The connections of the message, or of the work that has caused it.
    pub accounts: AccountStamp,
    /// Parent span of the request.
    pub trace: Option<TraceContext>,
}

impl Payload {
    /// Returns what [`Messages::payloads`] will return once the WorkItem has stored `message`.
    ///
    /// This lets a run's request be sent without reading it back from the database.
    pub fn of_new(
        tenant: &TenantName,
        work_item_id: WorkItemId,
        accounts: &AccountStamp,
        message: &NewMessage,
    ) -> Self {
        Self {
            id: message.id,
            idempotency_key: outbox::idempotency_key(tenant, accounts, message),
            content_type: message.content_type.clone(),
            headers: message.headers.clone(),
            body: message.body.clone(),
            failed_attempts: 0,
            uncertain_attempts: 0,
            failing_since: None,
            step: message.step.clone(),
            work_item_id: Some(work_item_id),
            accounts: accounts.clone(),
            trace: message.trace,
        }
    }

    /// Returns `true` if an uncertain attempt ends the step, so that the flow decides what to do. Otherwise the
    /// destination's policy decides, for example to retry or to wait for an operator.
    pub fn reports_uncertain(&self) -> bool {
        self.step.as_ref().is_some_and(|step| step.tag.report_uncertain)
    }
}

impl OutcomeRecord {
    /// Returns the outcome for the flow, if the attempt has completed a step.
    pub fn response(&self) -> Option<&StepOutcome> {
        if self.after == AfterAttempt::Published { self.step_outcome.as_ref() } else { None }
    }

    /// Returns the time at which the attempt began.
    pub fn sent_at(&self) -> Timestamp {
        self.ended_at - std::time::Duration::from_millis(self.trace.as_ref().map_or(0, |trace| trace.duration_ms))
    }

    /// Returns the size of the response to record in a journal.
    pub fn journal_bytes(&self) -> usize {
        self.step_outcome.iter().flatten().map(|response| response.body.len()).sum()
    }
}

/// Result of [`Messages::cancel`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CancelOutcome {
    /// The message will not be published.
    Cancelled,
    /// The message was already cancelled.
    AlreadyCancelled,
    /// The message is being published, is terminal, or may already have been delivered.
    TooLate(TooLate),
    /// The message is the timer of a step, which only its run may end.
    StepTimer,
    /// The message does not exist.
    NotFound,
}

/// Result of [`Messages::redrive`] for one message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RedriveOutcome {
    /// The message is due immediately, with a new generation and the same idempotency key.
    Redriven {
        /// The new generation.
        generation: u32,
    },
    /// The message is not dead. Contains its current state.
    NotDead(MessageState),
    /// The message expired at this time.
    Expired(Timestamp),
    /// The message does not exist.
    NotFound,
}

/// Result of [`Messages::resolve`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResolveOutcome {
    /// The resolution was recorded.
    Resolved,
    /// The message has no uncertain attempt. Contains its current state.
    NotUncertain(MessageState),
    /// The message does not exist.
    NotFound,
}

/// Result of [`Messages::reschedule`] and [`Messages::delay`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RescheduleOutcome {
    /// The message is due at the new time.
    Rescheduled {
        /// The new generation.
        generation: u32,
    },
    /// The message is being published, is terminal, or may already have been delivered.
    TooLate(TooLate),
    /// The message is the timer of a step, which only its run may end.
    StepTimer,
    /// The message does not exist.
    NotFound,
}

impl Messages<'_> {
    /// Returns the current entries for `ids`. Missing messages are omitted.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or [`StoreError::Unavailable`] if what was read cannot be made durable.
    pub async fn entries(self, ids: &[MessageId]) -> Result<Vec<MessageEntry>, StoreError> {
        self.store
            .read_durable("message_entries", async |connection| {
                Ok(connection.query_all(ids.iter().map(|&id| query!(ENTRIES, id))).await?)
            })
            .await
    }

    /// Like [`Messages::entries`], but witnessed: the host notices if the database later loses what was read. An index
    /// may therefore be changed to match the result.
    ///
    /// Omits the messages that have moved out of `shard`, as a step does if its destination gets a limit that only one
    /// shard can enforce.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or a [write error](StoreError#writes) on a server, where the writer performs
    /// the read.
    pub async fn witnessed_entries(self, shard: ShardId, ids: &[MessageId]) -> Result<Vec<MessageEntry>, StoreError> {
        let queries = ids.iter().map(|&id| query!(ENTRIES, id)).collect();
        // The shard is checked here. With it in the statement, a planner could scan the shard's feed instead of looking
        // up the IDs.
        let rows: Vec<PlacedEntry> = self.store.query_witnessed("message_entries", queries).await?;
        Ok(rows.into_iter().filter(|row| row.shard == shard).map(|row| row.entry).collect())
    }

    /// Returns a page of `publishing` entries, ordered by id. These are the attempts that earlier owners of the shard
    /// have left open. A new owner waits for the outcomes of those whose hosts are still sending, and recovers the
    /// others.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or [`StoreError::Unavailable`] if what was read cannot be made durable.
    pub async fn publishing_entries(
        self,
        shard: ShardId,
        after: Option<MessageId>,
        rows_max: u32,
    ) -> Result<Vec<MessageEntry>, StoreError> {
        let after = after.as_ref().map_or(&[][..], |id| id.as_bytes());
        self.store
            .read_durable("publishing_entries", async |connection| {
                Ok(connection.query_all(query!(PUBLISHING, shard, after, limit = rows_max)).await?)
            })
            .await
    }

    /// Returns those of `ids` that are requests of runs which are postponed because their tenant is far over its quota.
    /// Their responses would be stored too, so they wait with their runs.
    ///
    /// How far over depends on the run's origin. Runs that can cause others without end, such as those of timers, are
    /// postponed first.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn postponed_by_quota(self, ids: &[MessageId]) -> Result<Vec<MessageId>, StoreError> {
        let steps: Vec<StepOfRun> = self.store.query_all(ids.iter().map(|&id| query!(STEPS_OF_RUNS, id))).await?;
        let tenants = self.store.tenants().directory();
        let mut postponed = Vec::new();
        for StepOfRun { id, step, tenant, origin } in steps {
            if !step.is_timer && tenants.quota_postpones_runs(&tenant, origin) {
                postponed.push(id);
            }
        }
        Ok(postponed)
    }

    /// Returns the stamps of `ids`. Missing messages are omitted.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn stamps(self, ids: &[MessageId]) -> Result<Vec<(MessageId, AccountStamp)>, StoreError> {
        self.store
            .read_with_timeout("stamps", async |connection| {
                Ok(connection.query(ids.iter().map(|&id| query!(STAMPS, id))).await?.all(columns!(id, accounts))?)
            })
            .await
    }

    /// Returns the payloads for `ids`. Missing messages are omitted.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn payloads(self, ids: &[MessageId]) -> Result<Vec<Payload>, StoreError> {
        self.store
            .read_with_timeout("payloads", async |connection| {
                let mut payloads: Vec<Payload> =
                    connection.query_all(ids.iter().map(|&id| query!(PAYLOADS, id))).await?;
                for payload in &mut payloads {
                    // The row has only the first part of a large body.
                    bodies::complete(connection, payload.id, &mut payload.body).await?;
                }
                Ok(payloads)
            })
            .await
    }

    /// Cancels a message, unless it has been admitted, may already have been delivered or is a step's timer.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn cancel(self, id: MessageId, now: Timestamp) -> Result<CancelOutcome, StoreError> {
        self.store
            .command("cancel", vec![id], move |messages| {
                if messages.is_step_timer(id) { CancelOutcome::StepTimer } else { messages.cancel(id, now) }
            })
            .await
    }

    /// Changes a message's due time, unless [`Messages::cancel`] would refuse it.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn reschedule(self, id: MessageId, due_at: Timestamp) -> Result<RescheduleOutcome, StoreError> {
        self.store.command("reschedule", vec![id], move |messages| messages.reschedule(id, due_at, None)).await
    }

    /// Like [`Messages::reschedule`], but relative to the current time: the database's on a shared database, else `now`.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn delay(self, id: MessageId, delay: Duration, now: Timestamp) -> Result<RescheduleOutcome, StoreError> {
        self.store
            .command("reschedule", vec![id], move |messages| {
                let now = messages.time(now);
                messages.reschedule(id, now + delay, Some(now))
            })
            .await
    }

    /// Makes dead messages (those that have failed for good) due again. Returns one result per id, in order.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn redrive(self, ids: Vec<MessageId>, now: Timestamp) -> Result<Vec<RedriveOutcome>, StoreError> {
        self.store.command("redrive", ids.clone(), move |messages| messages.redrive(&ids, now)).await
    }

    /// Records an operator's resolution of an uncertain message.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn resolve(
        self,
        id: MessageId,
        resolution: Resolution,
        now: Timestamp,
    ) -> Result<ResolveOutcome, StoreError> {
        Ok(self.resolve_attempts(vec![(id, None)], resolution, None, now).await?[0])
    }

    /// Resolves up to a few hundred messages in the same way. Returns one result per message, in order.
    ///
    /// A message that is given with the number of an attempt is resolved only while it is held for that one, so a repeated
    /// call cannot decide about a later attempt. A step that is resolved as published ends with `response`, if there is one.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn resolve_attempts(
        self,
        attempts: Vec<(MessageId, Option<u32>)>,
        resolution: Resolution,
        response: Option<StepResponse>,
        now: Timestamp,
    ) -> Result<Vec<ResolveOutcome>, StoreError> {
        let ids = attempts.iter().map(|(id, _)| *id).collect();
        self.store
            .command("resolve", ids, move |messages| {
                attempts.iter().map(|&attempt| messages.resolve(attempt, resolution, response.as_ref(), now)).collect()
            })
            .await
    }
}

const PUBLISHING: &str = "
    SELECT {message_entry} FROM message WHERE shard = :shard AND state = {message_publishing} AND id > :after
    ORDER BY id LIMIT :limit";

const ENTRIES: &str = "SELECT {message_entry}, shard FROM {batch} {join} message ON id = :id";

const STEPS_OF_RUNS: &str = "
    SELECT message.id AS id, message.step AS step, work_item.tenant AS tenant, work_item.origin AS origin
    FROM {batch} {join} message {index:message_id} ON message.id = :id AND message.step IS NOT NULL
    {join} work_item {index:work_item_id} ON work_item.id = message.work_item_id";

row_struct! {
    /// A row of [`STEPS_OF_RUNS`].
    struct StepOfRun {
        id: MessageId,
        step: StepTag,
        tenant: TenantName,
        origin: RunOrigin,
    }
}

/// A row of [`ENTRIES`].
struct PlacedEntry {
    shard: ShardId,
    entry: MessageEntry,
}

from_row!(|row| PlacedEntry { shard, entry: row.read()? });

const STAMPS: &str = "
    SELECT id, accounts
    FROM {batch} {join} message ON id = :id {join} message_payload AS payload ON payload.ordinal = message.ordinal";

const PAYLOADS: &str = "
    SELECT id, failed_attempts, step, idempotency_key, content_type, headers, codec, body, traceparent, method, path,
        response_max, blob_max, request_options, work_item_id, uncertain_attempts,
        {retried_since} AS failing_since, accounts
    FROM {batch} {join} message ON id = :id {join} message_payload AS payload ON payload.ordinal = message.ordinal";

/// Decodes a message's sequence number in its shard's feed. On a server, a new message gets that only later, from the
/// shard's owner. Until then it has a negative placeholder, which is decoded as a position after all others.
pub(crate) fn feed_position(stored: i64) -> u64 {
    u64::try_from(stored).unwrap_or(sequencer::UNSEQUENCED)
}

/// The `eligible_at` of the [`MessageEntry`] of a restored message that awaits an operator's release.
pub const AFTER_RELEASE: Timestamp = Timestamp::from_millis(forebay_sql::codes::HELD_FROM);

from_row!(|row| MessageEntry {
    id,
    seq: feed_position(row.get("seq")?),
    event_id,
    work_item_id,
    tenant,
    destination,
    connection: row.get("connection_number")?,
    state,
    generation,
    attempt,
    admitted_epoch,
    due_at,
    eligible_at: if row.get("awaits_release")? { AFTER_RELEASE } else { row.get("eligible_at")? },
    expire_at: if row.get("awaits_release")? { None } else { row.get("expire_at")? },
    bytes,
    ordering_key,
    position: feed_position(row.get("lane_seq")?),
    step,
    queue_class,
    is_read,
    head_start: Duration::from_millis(row.get("head_start_ms")?),
});

from_row!(|row| Payload {
    id,
    idempotency_key,
    content_type,
    headers,
    body: bodies::first_part(row)?,
    failed_attempts,
    uncertain_attempts,
    failing_since,
    trace: row.get("traceparent")?,
    step: decode_call(row)?,
    accounts,
    work_item_id,
});

fn decode_call(row: &Row) -> Result<Option<StepCall>, SqlError> {
    let Some(tag) = row.get("step")? else { return Ok(None) };
    Ok(Some(StepCall {
        tag,
        method: row.get("method")?,
        path: row.get("path")?,
        response_bytes_max: row.get("response_max")?,
        blob_bytes_max: row.get("blob_max")?,
        options: row.get::<Option<_>>("request_options")?.unwrap_or_default(),
    }))
}
