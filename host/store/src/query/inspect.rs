//! Operator views of events, WorkItems and messages. The paginated queries are in `listing`.

use forebay_api::{self as api, Action, Body, EventVariant, ProjectionStatus, Reads, Run};

use forebay_core::model::anomaly::Anomalies;
use forebay_core::model::event::Event;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::message::MessageEntry;
use forebay_core::model::reading::RecordedReads;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;

use crate::engine::codes::sql;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::values::{Values, values};
use crate::flows::summary::{self};
use crate::messages::{entry_columns, type_column};
use crate::work::duplicates::{self};
use crate::work::events;
use crate::{Store, StoreError};

/// Maximum page size.
pub const PAGE_ROWS_MAX: u32 = 1_000;

/// Maximum number of messages in an [`EventDetail`]. Use [`Store::list_messages`] to get all of them.
const EVENT_MESSAGES_MAX: u32 = PAGE_ROWS_MAX;

/// Maximum number of replays in an [`EventDetail`].
const EVENT_REPLAYS_MAX: u32 = PAGE_ROWS_MAX;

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
    /// Number of redeliveries, including variants.
    pub duplicates: u64,
    /// Up to 16 variants, oldest first.
    pub variants: Vec<EventVariant>,
    /// WorkItems, oldest first. Includes the newest 1,000 replays and actions.
    pub work_items: Vec<Run>,
    /// The first 1,000 emitted messages, oldest first.
    pub messages: Vec<MessageSummary>,
}

/// A message in a listing.
#[derive(Debug, Clone)]
pub struct MessageSummary {
    /// Message metadata.
    pub entry: MessageEntry,
    /// The message's own type, or else that of its Event.
    pub event_type: Option<String>,
    /// Time at which the message was emitted.
    pub created_at: Timestamp,
    /// Time at which the message became terminal.
    pub finished_at: Option<Timestamp>,
}

/// Full details of a message.
#[derive(Debug, Clone)]
pub struct MessageDetail {
    /// Fields shared with listings.
    pub summary: MessageSummary,
    /// Admission time of the last attempt.
    pub admitted_at: Option<Timestamp>,
    /// The destination's last HTTP status.
    pub status: Option<u16>,
    /// The error of the last attempt.
    pub error: Option<String>,
    /// Number of uncertain attempts across all generations.
    pub uncertain_attempts: u32,
    /// Headers and body.
    pub payload: crate::Payload,
    /// Set if the message is an action.
    pub action: Option<Action>,
    /// The attempt log, oldest first.
    pub attempts: Vec<crate::LoggedAttempt>,
}

impl Store {
    /// Looks up an event with its WorkItems and messages.
    pub async fn event(&self, id: EventId) -> Result<Option<EventDetail>, StoreError> {
        let mut reader = self.reader().await?;
        let mut connection = reader.connection();
        let Some(event) = events::load(&mut connection, &[id], u32::MAX).await?.pop() else {
            return Ok(None);
        };
        // Read messages last. They commit with their WorkItem's finish, so a finished item never appears without them.
        let mut work_items: Vec<Run> = connection.read_all(WORK_ITEMS_BY_EVENT, values![id]).await?;
        let replays = values![id, EVENT_REPLAYS_MAX];
        work_items.extend(connection.read_all::<Run>(REPLAYS_BY_EVENT, replays).await?);
        summary::attach(&mut connection, &mut work_items).await?;
        let messages = values![id, EVENT_MESSAGES_MAX];
        let messages = connection.read_all(MESSAGES_BY_EVENT, messages).await?;
        work_items.sort_by_key(|item| (item.created_at, item.replay_of.is_some(), item.id));
        let Some((anomalies, duplicates)) = connection.read_optional(EVENT_INTAKE, values![id]).await? else {
            return Ok(None);
        };
        let variants = duplicates::variants(&mut connection, id).await?;
        Ok(Some(EventDetail { event, anomalies: Anomalies(anomalies), duplicates, variants, work_items, messages }))
    }

    /// Looks up a WorkItem by id.
    pub async fn work_item(&self, id: WorkItemId) -> Result<Option<Run>, StoreError> {
        let mut reader = self.reader().await?;
        let mut connection = reader.connection();
        let mut item = connection.read_optional(WORK_ITEM, values![id]).await?;
        summary::attach(&mut connection, item.as_mut_slice()).await?;
        Ok(item)
    }

    /// Returns the reads that a WorkItem recorded when it finished.
    pub async fn recorded_reads(&self, id: WorkItemId) -> Result<RecordedReads, StoreError> {
        Ok(self.find(RECORDED_READS, values![id]).await?.unwrap_or(RecordedReads::NONE))
    }

    /// Looks up a message by id.
    pub async fn message(&self, id: MessageId) -> Result<Option<MessageDetail>, StoreError> {
        let Some(mut detail) = self.find::<MessageDetail>(MESSAGE, values![id]).await? else { return Ok(None) };
        let mut reader = self.reader().await?;
        crate::messages::bodies::complete(&mut reader.connection(), id, &mut detail.payload.body).await?;
        let attempts = crate::messages::attempts::load(&mut reader.connection(), id).await?;
        Ok(Some(MessageDetail { attempts, ..detail }))
    }

    async fn find<T: FromColumns>(&self, query: &'static str, id: Values) -> Result<Option<T>, StoreError> {
        let mut reader = self.reader().await?;
        let mut connection = reader.connection();
        Ok(connection.read_optional(query, id).await?)
    }
}

/// Selects a [`Run`]. The state and action come first, because decoding other columns depends on them.
macro_rules! work_item_query {
    ($predicate:literal) => {
        concat!(
            "SELECT work_item.state, (SELECT message.id FROM message WHERE message.ordinal = work_item.action), \
             work_item.id, work_item.event_id, work_item.work_type, work_item.tenant, work_item.pack, \
             work_item.generation, work_item.attempt, work_item.failures, work_item.run_after, work_item.sort_key, \
             work_item.note, work_item.ignored, work_item.failure_class, work_item.failure_message, \
             work_item.created_at, work_item.finished_at, event.source_key, work_item.queue_class, \
             work_item.projection_key IS NOT NULL, work_item.projection_active_key IS NOT NULL, work_item.replay_of, \
             work_item.replayed_at, work_item.output_digest, work_item_read.total, work_item_read.bytes, \
             work_item_read.records FROM ",
            $predicate
        )
    };
}

const EVENT_INTAKE: &str = "SELECT anomalies, (SELECT coalesce(sum(count), 0) FROM event_duplicate \
     WHERE event_duplicate.ordinal = event.ordinal) FROM event WHERE id = ?";

/// An Event's original WorkItems occupy a contiguous ordinal range.
const WORK_ITEMS_BY_EVENT: &str = sql!(work_item_query!(
    "event {join} work_item ON work_item.ordinal BETWEEN {event_items} \
     LEFT JOIN work_item_read ON work_item_read.ordinal = work_item.ordinal WHERE event.id = ?"
));

/// Newest first. Replay ordinals are negative and count down.
const REPLAYS_BY_EVENT: &str = work_item_query!(
    "event {join} work_item ON work_item.replay_event = event.ordinal \
     LEFT JOIN work_item_read ON work_item_read.ordinal = work_item.ordinal WHERE event.id = ? \
     ORDER BY work_item.created_at DESC, work_item.ordinal {limit}"
);

const WORK_ITEM: &str = work_item_query!(
    "work_item {join} event ON event.id = work_item.event_id \
         LEFT JOIN work_item_read ON work_item_read.ordinal = work_item.ordinal WHERE work_item.id = ?"
);

const RECORDED_READS: &str = "SELECT work_item_read.total, work_item_read.bytes, work_item_read.records FROM work_item \
     {join} work_item_read ON work_item_read.ordinal = work_item.ordinal WHERE work_item.id = ?";

const MESSAGES_BY_EVENT: &str = concat!(
    "SELECT ",
    entry_columns!(),
    ", ",
    type_column!(),
    ", message.created_at, message.finished_at FROM message WHERE event_id = ? ORDER BY ordinal {limit}"
);

const MESSAGE: &str = concat!(
    "SELECT ",
    entry_columns!(),
    ", ",
    type_column!(),
    ", message.created_at, message.finished_at, message.admitted_at, message.status, message.error, \
     message.uncertain_attempts, message.id, payload.idempotency_key, payload.content_type, payload.headers, \
     payload.codec, payload.body, message.failed_attempts, payload.traceparent, message.step, \
     payload.method, payload.path, payload.response_max, \
     message.action, message.action_pack, message.action_generation, \
     (SELECT work_item.id FROM work_item WHERE work_item.handoff_action = message.ordinal) FROM message \
     {join} message_payload AS payload ON payload.ordinal = message.ordinal WHERE message.id = ?"
);

impl FromColumns for Run {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        let (state, action): (WorkState, Option<MessageId>) = columns.next()?;
        Ok(Self {
            id: columns.next()?,
            event_id: columns.next()?,
            work_type: columns.next()?,
            tenant: columns.next()?,
            pack: columns.next()?,
            generation: columns.next()?,
            state,
            attempt: columns.next()?,
            failures: columns.next()?,
            run_after: columns.next()?,
            lease_until: columns.next::<Option<_>>()?.filter(|_| state == WorkState::Processing),
            note: columns.next()?,
            ignored: columns.next()?,
            failure: failure(columns)?,
            created_at: columns.next()?,
            finished_at: columns.next()?,
            source_key: columns.next()?,
            queue_class: columns.next()?,
            projection: projection(columns, state)?,
            replay_of: columns.next()?,
            replayed_at: columns.next()?,
            action,
            output_sha256: columns.next::<Option<_>>()?.map(api::hex),
            reads: Reads::from_recorded(&columns.next()?),
            steps: Vec::new(),
        })
    }
}

/// The guest's requested retry delay is not stored here; it is reflected in `run_after`.
fn failure(columns: &mut Columns<'_>) -> Result<Option<Failure>, sqlx::Error> {
    let (class, message): (Option<FailureClass>, Option<String>) = columns.next()?;
    Ok(class.map(|class| Failure { class, message: message.unwrap_or_default() }))
}

fn projection(columns: &mut Columns<'_>, state: WorkState) -> Result<Option<ProjectionStatus>, sqlx::Error> {
    let (is_generation, is_active): (bool, bool) = columns.next()?;
    Ok(is_generation.then_some(match (is_active, state.is_terminal()) {
        (true, _) => ProjectionStatus::Active,
        (false, false) => ProjectionStatus::Queued,
        (false, true) => ProjectionStatus::Finished,
    }))
}

impl FromColumns for MessageSummary {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        Ok(Self {
            entry: columns.next()?,
            event_type: columns.next()?,
            created_at: columns.next()?,
            finished_at: columns.next()?,
        })
    }
}

impl FromColumns for MessageDetail {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        Ok(Self {
            summary: columns.next()?,
            admitted_at: columns.next()?,
            status: columns.next()?,
            error: columns.next()?,
            uncertain_attempts: columns.next()?,
            payload: columns.next()?,
            action: action(columns)?,
            attempts: Vec::new(),
        })
    }
}

fn action(columns: &mut Columns<'_>) -> Result<Option<Action>, sqlx::Error> {
    let Some(name) = columns.next()? else {
        columns.skip(3);
        return Ok(None);
    };
    let (pack, generation, run) = columns.next()?;
    Ok(Some(Action { name, pack, generation, run }))
}

impl<Row, Id: ToString, T: From<Row>> From<Page<Row, Id>> for api::List<T> {
    fn from(page: Page<Row, Id>) -> Self {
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
            runs: detail.work_items,
            messages: detail.messages.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<MessageSummary> for api::MessageSummary {
    fn from(summary: MessageSummary) -> Self {
        let entry = summary.entry;
        Self {
            id: entry.id,
            event_id: entry.event_id,
            run_id: entry.work_item_id,
            event_type: summary.event_type,
            tenant: entry.tenant,
            adapter: if entry.destination.is_timer() { "timer" } else { "http" }.to_owned(),
            destination: entry.destination,
            state: entry.state,
            generation: entry.generation,
            attempt: entry.attempt,
            due_at: entry.due_at,
            eligible_at: entry.eligible_at,
            expire_at: entry.expire_at,
            bytes: entry.bytes,
            position: entry.position,
            created_at: summary.created_at,
            finished_at: summary.finished_at,
        }
    }
}

impl From<MessageDetail> for api::MessageDetail {
    fn from(detail: MessageDetail) -> Self {
        Self {
            summary: detail.summary.into(),
            idempotency_key: detail.payload.idempotency_key,
            content_type: detail.payload.content_type,
            headers: detail.payload.headers.into_iter().map(Into::into).collect(),
            body: Body::from_bytes(&detail.payload.body),
            admitted_at: detail.admitted_at,
            status: detail.status,
            error: detail.error,
            uncertain_attempts: detail.uncertain_attempts,
            attempts: detail.attempts.into_iter().map(Into::into).collect(),
            action: detail.action,
        }
    }
}
