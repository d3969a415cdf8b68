//! Looks up one Event, WorkItem or message in full detail for the admin API, and decodes rows into the API's types.
//!
//! A WorkItem is shown as an [`Execution`]. An Event has one *original* WorkItem, and gets others when an operator
//! replays it or one of its timers (*actions*) fires. The searches are in `events`, `runs` and `messages`, and share
//! the [`Page`] type and the decoders of this module.

use std::collections::HashMap;

use bytes::Bytes;
use forebay_api::{
    self as api, Action, Body, EventVariant, Execution, MessageDetail, MessageSummary, ProjectionStatus, QueueReason,
    Reads, Signal, SignalState,
};
use forebay_core::model::anomaly::Anomalies;
use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::event::Event;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::flow::GuestUsage;
use forebay_core::model::header::Header;
use forebay_core::model::ids::{EventId, MessageId, ShardId, WorkItemId};
use forebay_core::model::message::{MessageEntry, MessageKind};
use forebay_core::model::names::DestinationName;
use forebay_core::model::reading::RecordedReads;
use forebay_core::model::step::StepTag;
use forebay_core::model::tags::Tags;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{Connection, Query, Row, SqlError, columns, from_row, query, row_struct};

use crate::StoreError;
use crate::body::PART_BYTES;
use crate::delivery::messages::{attempts, bodies, feed_position};
use crate::flows::summary;
use crate::handles::Queries;
use crate::queue::postponements::is_postponed;
use crate::queue::{duplicates, events};

/// Maximum page size.
pub const PAGE_ROWS_MAX: u32 = 1_000;

/// Maximum number of messages in an [`EventDetail`]. Use [`Queries::list_messages`] to get all of them.
const EVENT_MESSAGES_MAX: u32 = PAGE_ROWS_MAX;

/// Maximum number of replays in an [`EventDetail`].
const EVENT_REPLAYS_MAX: u32 = PAGE_ROWS_MAX;

/// Maximum size of the results that an [`EventDetail`] or a list of runs includes.
pub(super) const LISTED_RESULT_BYTES_MAX: u32 = 4 * 1_024;

/// Pagination parameters of a newest-first listing.
#[derive(Debug, Clone)]
pub struct PageRequest<Id> {
    /// Cursor from [`Page::next`], or `None` for the first page.
    pub after: Option<Id>,
    /// Page size, from 1 to [`PAGE_ROWS_MAX`].
    pub limit: u32,
}

/// A page of results.
#[derive(Debug, Clone)]
pub struct Page<T, Id> {
    /// Items, newest first.
    pub items: Vec<T>,
    /// Cursor for the next page, or `None` on the last page.
    pub next: Option<Id>,
}

/// An event with its WorkItems and messages.
#[derive(Debug, Clone)]
pub struct EventDetail {
    /// The Event.
    pub event: Event,
    /// Anomalies found in the webhook.
    pub anomalies: Anomalies,
    /// Number of later webhooks with the same dedup key. It includes the *variants*, whose content differed.
    pub duplicates: u64,
    /// Up to 16 variants, oldest first.
    pub variants: Vec<EventVariant>,
    /// Set if the Event is a signal.
    pub signal: Option<Signal>,
    /// WorkItems, oldest first. Includes the newest 1,000 replays and actions.
    pub work_items: Vec<Execution>,
    /// Number of emitted messages, including the requests of steps but not their timers.
    pub message_count: u64,
    /// Up to 1,000 of them, oldest first. If there are more, those that carry steps are left out.
    pub messages: Vec<MessageSummary>,
}

row_struct! {
    /// A message and what its shard knows of it, from one snapshot.
    #[derive(Debug, Clone)]
    pub struct StoredMessage {
        /// The message as users see it.
        pub detail: MessageDetail,
        /// The message as its shard sees it.
        pub entry: MessageEntry,
        /// The shard that it belongs to.
        pub shard: ShardId,
    }
}

impl Queries<'_> {
    /// Looks up an event with its WorkItems and messages.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn event(self, id: EventId) -> Result<Option<EventDetail>, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        let Some(event) = events::load(&mut connection, &[id], u32::MAX).await?.pop() else {
            return Ok(None);
        };
        // Read messages last. They commit with their WorkItem's finish, so a finished item never appears without them.
        let mut work_items: Vec<Execution> =
            connection.query_all(runs(LISTED_RESULT_BYTES_MAX, query!(WORK_ITEMS_BY_EVENT, id))).await?;
        let replays = runs(LISTED_RESULT_BYTES_MAX, query!(REPLAYS_BY_EVENT, id, limit = EVENT_REPLAYS_MAX));
        work_items.extend(connection.query_all::<Execution, _>(replays).await?);
        summary::attach(&mut connection, &mut work_items).await?;
        let limit = EVENT_MESSAGES_MAX;
        let mut messages: Vec<MessageSummary> =
            connection.query_all(query!(MESSAGES_BY_EVENT, id, with_steps = true, limit)).await?;
        let mut message_count = messages.len() as u64;
        if message_count == u64::from(EVENT_MESSAGES_MAX) {
            message_count = connection.query_one(query!(MESSAGE_COUNT, id)).await?;
        }
        // The steps of a long run would otherwise hide what it emitted in the end.
        if message_count > u64::from(EVENT_MESSAGES_MAX) {
            messages = connection.query_all(query!(MESSAGES_BY_EVENT, id, with_steps = false, limit)).await?;
        }
        work_items.sort_by_key(|item| (item.created_at, item.replay_of.is_some(), item.id));
        let intake = connection.query(query!(EVENT_INTAKE, id)).await?;
        let Some((anomalies, duplicates)) = intake.optional(columns!(anomalies, duplicates))? else {
            return Ok(None);
        };
        let variants = duplicates::variants(&mut connection, id).await?;
        let anomalies = Anomalies(anomalies);
        let signal = signals(&mut connection, vec![id]).await?.remove(&id);
        Ok(Some(EventDetail { event, anomalies, duplicates, variants, signal, work_items, message_count, messages }))
    }

    /// Looks up a WorkItem by id.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn work_item(self, id: WorkItemId) -> Result<Option<Execution>, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        let mut item = connection.query_optional(runs(u32::MAX, query!(WORK_ITEM, id))).await?;
        summary::attach(&mut connection, item.as_mut_slice()).await?;
        Ok(item)
    }

    /// Looks up WorkItems without their results, in any order.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn work_items(self, ids: Vec<WorkItemId>) -> Result<Vec<Execution>, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        let mut items = connection.query_all(ids.into_iter().map(|id| runs(0, query!(WORK_ITEM, id)))).await?;
        summary::attach(&mut connection, &mut items).await?;
        Ok(items)
    }

    /// Returns the reads that a WorkItem recorded when it finished. They are the external data that its flow has
    /// fetched, and are kept so that it can be executed again with the same input.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn recorded_reads(self, id: WorkItemId) -> Result<RecordedReads, StoreError> {
        Ok(self.store.query_optional(query!(RECORDED_READS, id)).await?.unwrap_or(RecordedReads::NONE))
    }

    /// Looks up a message by id.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn message(self, id: MessageId) -> Result<Option<StoredMessage>, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        let mut message: Option<StoredMessage> = connection.query_optional(query!(MESSAGE, id)).await?;
        if let Some(message) = &mut message {
            message.detail.attempts = attempts::load(&mut connection, id).await?;
        }
        Ok(message)
    }
}

const EVENT_INTAKE: &str = "
    SELECT anomalies,
        (SELECT coalesce(sum(count), 0) FROM event_duplicate WHERE event_duplicate.ordinal = event.ordinal) AS duplicates
    FROM event WHERE id = :id";

/// Returns those of the Events that are signals.
pub(super) async fn signals(
    connection: &mut Connection<'_>,
    events: Vec<EventId>,
) -> Result<HashMap<EventId, Signal>, SqlError> {
    let rows = connection.query(events.into_iter().map(|id| query!(SIGNAL, id))).await?;
    Ok(HashMap::from_iter(rows.all(columns!(event_id, signal))?))
}

const SIGNAL: &str = "
    SELECT event_id, name, expire_at, is_consumed, consumed_by FROM {batch} {join} signal_event ON event_id = :id";

/// Selects [`Execution`]s from `source`, which joins `work_item`, `event` and `work_item_read`.
pub(crate) fn runs(result_bytes_max: u32, source: Query) -> Query {
    query!(RUN_COLUMNS, result_bytes_max).then(source)
}

const RUN_COLUMNS: &str = "
    SELECT work_item.id, work_item.event_id, work_type, work_item.tenant, pack, generation, state, attempt, failures,
        run_after, sort_key, note, failure_class, failure_message, created_at, finished_at, queue_class, origin, seed_key,
        chain_id, is_continued, tags, progress, journal_pruned,
        replay_of, work_item.replayed_at, output_digest, guest_usage, response_step, parent_id, {run_status} AS status,
        event.route, event.source_key, total, bytes, records, coalesce(length(result), 0) AS result_bytes,
        CASE WHEN length(result) <= :result_bytes_max THEN result END AS result,
        projection_key IS NOT NULL AS is_projected, projection_active_key IS NOT NULL AS is_active,
        (SELECT id FROM message WHERE message.ordinal = work_item.action) AS action_id";

pub(crate) const WORK_ITEM: &str = "
    FROM work_item {join} event ON event.id = work_item.event_id
    LEFT JOIN work_item_read ON work_item_read.ordinal = work_item.ordinal
    WHERE work_item.id = :id";

/// An Event's original WorkItems occupy a contiguous range of ordinals, which derives from its own.
pub(crate) const WORK_ITEMS_BY_EVENT: &str = "
    FROM event {join} work_item ON work_item.ordinal BETWEEN {event_items}
    LEFT JOIN work_item_read ON work_item_read.ordinal = work_item.ordinal
    WHERE event.id = :id";

/// Selects the replays and the runs of timers, newest first. Their ordinals are negative and count down.
pub(crate) const REPLAYS_BY_EVENT: &str = "
    FROM event {join} work_item ON work_item.replay_event = event.ordinal
    LEFT JOIN work_item_read ON work_item_read.ordinal = work_item.ordinal
    WHERE event.id = :id
    ORDER BY work_item.created_at DESC, work_item.ordinal LIMIT :limit";

const RECORDED_READS: &str = "
    SELECT total, bytes, records FROM work_item {join} work_item_read ON work_item_read.ordinal = work_item.ordinal
    WHERE work_item.id = :id";

/// A flow's steps have messages too, for a request or for the timer that ends a sleep or wait. `step` is NULL for any
/// other message, and has the bit 4 set for such a timer, which this leaves out. See `forebay_sql::encodings`.
const MESSAGES_BY_EVENT: &str = "
    SELECT {message_entry}, created_at, finished_at, {message_type} AS event_type
    FROM message WHERE event_id = :id AND (step IS NULL OR :with_steps = 1 AND (step & 4) = 0)
    ORDER BY created_at, ordinal LIMIT :limit";

const MESSAGE_COUNT: &str = "SELECT count(*) FROM message WHERE event_id = :id AND (coalesce(step, 0) & 4) = 0";

const MESSAGE: &str = "
    SELECT {message_entry}, created_at, finished_at, {message_type} AS event_type,
        shard, admitted_at, status, error, uncertain_attempts, action, action_pack, action_generation,
        (SELECT id FROM work_item WHERE work_item.handoff_action = message.ordinal) AS action_run,
        idempotency_key, content_type, headers, body_bytes, codec, body
    FROM message {join} message_payload ON message_payload.ordinal = message.ordinal
    WHERE message.id = :id";

// `summary::attach` fills in the fields about steps afterwards. While a WorkItem is being processed, its `sort_key` is
// the end of its lease.
from_row!(|row| Execution {
    id,
    event_id,
    status,
    queued_for: queue_reason(row)?,
    waiting_for: Vec::new(),
    result: row.get::<Option<Bytes>>("result")?.as_deref().map(forebay_api::RawJson::new),
    result_bytes,
    progress: row.get::<Option<Bytes>>("progress")?.as_deref().map(forebay_api::RawJson::new),
    response_step,
    parent_id,
    chain_id,
    origin,
    seed_key,
    route,
    work_type,
    tenant,
    pack,
    generation,
    state,
    attempt,
    failures,
    run_after,
    lease_until: if row.get::<WorkState>("state")? == WorkState::Processing { row.get("sort_key")? } else { None },
    note,
    failure: failure(row)?,
    created_at,
    finished_at,
    source_key,
    queue_class,
    projection: projection(row)?,
    replay_of,
    replayed_at,
    action: row.get("action_id")?,
    output_sha256: row.get::<Option<_>>("output_digest")?.map(api::hex),
    usage: row.get::<Option<_>>("guest_usage")?.map(GuestUsage::from_bytes),
    reads: Reads::from_recorded(&row.read()?),
    tags: tags(row)?,
    continued: row.get("is_continued")?,
    journal_pruned,
    step_count: 0,
    pending_step_count: 0,
    child_count: 0,
    failed_child_count: 0,
    refused_step_count: 0,
    continued_as: None,
    step_destinations: Vec::new(),
    steps: Vec::new(),
});

from_row!(|row| Signal {
    name,
    state: if row.get("is_consumed")? { SignalState::Consumed } else { SignalState::Kept },
    consumed_by,
    expire_at,
});

/// Returns why the WorkItem with the row's `state` and `sort_key` is queued, if it is.
pub(super) fn queue_reason(row: &Row) -> Result<Option<QueueReason>, SqlError> {
    Ok(match row.get("state")? {
        WorkState::Ready => Some(QueueReason::Executor),
        WorkState::Blocked => Some(QueueReason::EarlierRun),
        // The host makes a run wait, for example for a disabled tenant, by delaying it to a time that never comes.
        WorkState::Delayed if is_postponed(row.get("sort_key")?) => Some(QueueReason::Hold),
        _ => None,
    })
}

pub(super) fn tags(row: &Row) -> Result<Vec<String>, SqlError> {
    Ok(row.get::<Option<Tags>>("tags")?.unwrap_or_default().as_slice().to_vec())
}

/// The retry delay that the flow has requested is not stored here; it is reflected in `run_after`.
pub(super) fn failure(row: &Row) -> Result<Option<Failure>, SqlError> {
    let class: Option<FailureClass> = row.get("failure_class")?;
    let message: Option<String> = row.get("failure_message")?;
    Ok(class.map(|class| Failure { class, message: message.unwrap_or_default() }))
}

/// Returns the WorkItem's role in a *projection*, if it is in one. A route can coalesce the events about one object
/// into at most two unfinished WorkItems: an active one, and one that is queued behind it.
fn projection(row: &Row) -> Result<Option<ProjectionStatus>, SqlError> {
    if !row.get::<bool>("is_projected")? {
        return Ok(None);
    }
    Ok(Some(match (row.get::<bool>("is_active")?, row.get::<WorkState>("state")?.is_terminal()) {
        (true, _) => ProjectionStatus::Active,
        (false, false) => ProjectionStatus::Queued,
        (false, true) => ProjectionStatus::Finished,
    }))
}

from_row!(|row| MessageSummary {
    id,
    event_id,
    run_id: row.get("work_item_id")?,
    event_type,
    tenant,
    kind: MessageKind::of(row.get("step")?),
    adapter: if row.get::<DestinationName>("destination")?.is_timer() { "timer" } else { "http" }.to_owned(),
    destination,
    connection: row.get::<ConnectionNumber>("connection_number")?.unless_first(),
    state,
    generation,
    attempt,
    due_at,
    eligible_at,
    expire_at,
    bytes,
    position: feed_position(row.get("lane_seq")?),
    step: row.get::<Option<StepTag>>("step")?.map(|tag| tag.number),
    created_at,
    finished_at,
});

// The first part of a body is more than a response shows, so the others are not read.
const _: () = assert!(PART_BYTES > api::BODY_DISPLAY_BYTES_MAX);

from_row!(|row| MessageDetail {
    summary,
    idempotency_key,
    content_type,
    headers: row.get::<Vec<Header>>("headers")?.into_iter().map(Into::into).collect(),
    body: Body { bytes: row.get("body_bytes")?, ..Body::from_bytes(&bodies::first_part(row)?) },
    admitted_at,
    status,
    error,
    uncertain_attempts,
    action: action(row)?,
    attempts: Vec::new(),
});

fn action(row: &Row) -> Result<Option<Action>, SqlError> {
    let Some(name) = row.get("action")? else { return Ok(None) };
    Ok(Some(Action {
        name,
        pack: row.get("action_pack")?,
        generation: row.get("action_generation")?,
        run: row.get("action_run")?,
    }))
}

impl<Item, Id: ToString, T: From<Item>> From<Page<Item, Id>> for api::List<T> {
    fn from(page: Page<Item, Id>) -> Self {
        Self { items: page.items.into_iter().map(T::from).collect(), next: page.next.map(|id| id.to_string()) }
    }
}

impl From<EventDetail> for api::EventDetail {
    fn from(detail: EventDetail) -> Self {
        let event = detail.event;
        Self {
            id: event.id,
            receipt_id: event.receipt_id,
            tenant: event.tenant,
            pack: event.pack,
            generation: event.generation,
            route: event.route,
            dedup_key: event.dedup_key,
            source_key: event.source_key,
            received_at: event.received_at,
            payload_sha256: api::hex(event.payload_digest),
            content_type: event.content_type,
            headers: event.headers.into_iter().map(Into::into).collect(),
            body: Body::from_bytes(&event.body),
            event_type: event.event_type,
            anomalies: detail.anomalies.iter().collect(),
            duplicates: detail.duplicates,
            variants: detail.variants,
            signal: detail.signal,
            runs: detail.work_items,
            message_count: detail.message_count,
            messages: detail.messages,
        }
    }
}
