//! Operator views of events, WorkItems and messages. The paginated queries are in `listing`.

use strum::IntoStaticStr;

use forebay_core::model::anomaly::Anomalies;
use forebay_core::model::event::Event;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::message::MessageEntry;
use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::reading::RecordedReads;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{WorkState, WorkType};

use crate::engine::codes::sql;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::values::{Values, values};
use crate::flows::summary::{self, StepSummary};
use crate::messages::{entry_columns, type_column};
use crate::work::duplicates::{self, EventVariant};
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

/// An event in a listing.
#[derive(Debug, Clone)]
pub struct EventSummary {
    /// Event id.
    pub id: EventId,
    /// Owning tenant.
    pub tenant: TenantName,
    /// Pack that handles the event.
    pub pack: PackName,
    /// Route on which the event was received.
    pub route: RouteName,
    /// Deduplication key.
    pub dedup_key: String,
    /// Key of the source that the event is ordered by.
    pub source_key: Option<String>,
    /// The provider's name for this kind of event.
    pub event_type: Option<String>,
    /// Anomalies found in the webhook.
    pub anomalies: Anomalies,
    /// Admission time.
    pub received_at: Timestamp,
    /// Body size in bytes.
    pub body_bytes: u64,
    /// State of the event's latest WorkItem, or of its dead one in a search for dead events.
    pub state: WorkState,
    /// Number of times the WorkItem has been claimed.
    pub attempt: u32,
    /// Time at which the event was first replayed.
    pub replayed_at: Option<Timestamp>,
    /// Class of the WorkItem's most recent failure.
    pub failure_class: Option<FailureClass>,
    /// The WorkItems that matched. An event can have several dead ones, because each action has its own.
    pub work_item_ids: Vec<WorkItemId>,
    /// Lane position of the original WorkItem. Sorting by it gives source order, also across hosts.
    pub position: u64,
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
    pub work_items: Vec<WorkItemDetail>,
    /// The first 1,000 emitted messages, oldest first.
    pub messages: Vec<MessageSummary>,
}

/// Full details of a WorkItem.
#[derive(Debug, Clone)]
pub struct WorkItemDetail {
    /// WorkItem id.
    pub id: WorkItemId,
    /// Id of the Event being processed.
    pub event_id: EventId,
    /// Type of work.
    pub work_type: WorkType,
    /// Owning tenant.
    pub tenant: TenantName,
    /// Pack that runs the item.
    pub pack: PackName,
    /// Generation that runs the item.
    pub generation: GenerationNumber,
    /// Current state.
    pub state: WorkState,
    /// Number of times the item has been claimed.
    pub attempt: u32,
    /// Number of failed executions.
    pub failures: u32,
    /// The earliest time of the next run.
    pub run_after: Timestamp,
    /// Lease expiry, if the item is `processing`.
    pub lease_until: Option<Timestamp>,
    /// Note returned by the flow.
    pub note: Option<String>,
    /// Whether `prepare` ignored the event.
    pub ignored: bool,
    /// Most recent failure.
    pub failure: Option<Failure>,
    /// Creation time.
    pub created_at: Timestamp,
    /// Time at which the item became terminal.
    pub finished_at: Option<Timestamp>,
    /// Key of the item's source lane.
    pub source_key: Option<String>,
    /// The queue class.
    pub queue_class: QueueClass,
    /// Status within the source's projection, if the item belongs to one.
    pub projection: Option<ProjectionStatus>,
    /// The parent, if this item is a replay.
    pub replay_of: Option<WorkItemId>,
    /// Time at which this item was replayed.
    pub replayed_at: Option<Timestamp>,
    /// The action that this item applies.
    pub action: Option<MessageId>,
    /// SHA-256 of the output, if one was recorded.
    pub output_digest: Option<[u8; 32]>,
    /// Reads recorded by the last run.
    pub reads: RecordedReads,
    /// Size of the journal, or 0 if there are no steps.
    pub journal_bytes: u64,
    /// Steps in the order in which the flow requested them.
    pub steps: Vec<StepSummary>,
}

/// Status of a WorkItem within its source's projection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ProjectionStatus {
    /// Running or about to run.
    Active,
    /// Runs after the active item, unless a later item supersedes it.
    Queued,
    /// Terminal or superseded.
    Finished,
}

impl ProjectionStatus {
    /// Returns the name used in the API.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    fn from_state(state: WorkState, active: bool) -> Self {
        match (active, state.is_terminal()) {
            (true, _) => ProjectionStatus::Active,
            (false, false) => ProjectionStatus::Queued,
            (false, true) => ProjectionStatus::Finished,
        }
    }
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
    pub action: Option<ActionDetail>,
    /// The attempt log, oldest first.
    pub attempts: Vec<crate::LoggedAttempt>,
}

/// Details of an action, a message that a pack sends to itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ActionDetail {
    /// Action name chosen by the pack.
    pub name: String,
    /// Pack that emitted the action.
    pub pack: PackName,
    /// Generation that applies the action.
    pub generation: GenerationNumber,
    /// WorkItem created by the handoff.
    pub work_item: Option<WorkItemId>,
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
        let mut work_items: Vec<WorkItemDetail> = connection.read_all(WORK_ITEMS_BY_EVENT, values![id]).await?;
        let replays = values![id, EVENT_REPLAYS_MAX];
        work_items.extend(connection.read_all::<WorkItemDetail>(REPLAYS_BY_EVENT, replays).await?);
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
    pub async fn work_item(&self, id: WorkItemId) -> Result<Option<WorkItemDetail>, StoreError> {
        let mut reader = self.reader().await?;
        let mut connection = reader.connection();
        let mut item = connection.read_optional(WORK_ITEM, values![id]).await?;
        summary::attach(&mut connection, item.as_mut_slice()).await?;
        Ok(item)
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

/// Selects a [`WorkItemDetail`]. The state and action come first, because decoding other columns depends on them.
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
             work_item_read.records, work_item.journal_bytes FROM ",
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

impl FromColumns for WorkItemDetail {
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
            output_digest: columns.next()?,
            reads: columns.next()?,
            journal_bytes: columns.next()?,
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
    Ok(is_generation.then_some(ProjectionStatus::from_state(state, is_active)))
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

fn action(columns: &mut Columns<'_>) -> Result<Option<ActionDetail>, sqlx::Error> {
    let Some(name) = columns.next()? else {
        columns.skip(3);
        return Ok(None);
    };
    let (pack, generation, work_item) = columns.next()?;
    Ok(Some(ActionDetail { name, pack, generation, work_item }))
}
