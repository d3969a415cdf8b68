//! Keyset-paginated searches, newest first.
//!
//! Each page scans one window of the most selective index for the filter (see [`super::scan`]), so a page can be short
//! or empty without being the last.

use forebay_api::EventSummary;
use forebay_core::model::anomaly::Anomalies;
use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::message::MessageState;
use forebay_core::model::work_item::WorkState;

use super::filter::{AttemptFailure, EventFilter, MessageFilter};
use super::inspect::{MessageSummary, PAGE_ROWS_MAX, Page, PageRequest};
use super::scan::{Conditions, Index, KeyKind, SCAN_ROWS_MAX, Scan};
use crate::engine::codes::sql;
use crate::engine::connection::Connection;
use crate::engine::dialect::Engine;
use crate::engine::row::{Columns, FromColumns};
use crate::messages::{entry_columns, type_column};
use crate::{Store, StoreError};

impl Store {
    /// Lists events, newest first. A short or empty page is not necessarily the last; check [`Page::next`].
    ///
    /// # Errors
    ///
    /// [`StoreError::Rejected`] if the search cannot continue because the cursor's row was deleted.
    pub async fn list_events(
        &self,
        filter: &EventFilter,
        page: PageRequest<EventId>,
    ) -> Result<Page<EventSummary, EventId>, StoreError> {
        let mut reader = self.reader().await?;
        events(&mut reader.connection(), filter, page).await
    }

    /// Like [`Store::list_events`], for messages.
    pub async fn list_messages(
        &self,
        filter: &MessageFilter,
        page: PageRequest<MessageId>,
    ) -> Result<Page<MessageSummary, MessageId>, StoreError> {
        let mut reader = self.reader().await?;
        messages(&mut reader.connection(), filter, page).await
    }
}

static EVENTS: Index = Index {
    listed: "event",
    sqlite: "event NOT INDEXED",
    mysql: "event FORCE INDEX (PRIMARY)",
    key: "event.ordinal",
    kind: KeyKind::AllOrdinals,
};

/// An Event's id starts with its admission time, so the unique index on ids also serves time ranges.
static EVENTS_BY_TIME: Index = Index {
    listed: "event",
    sqlite: "event INDEXED BY sqlite_autoindex_event_1",
    mysql: "event FORCE INDEX (event_id)",
    key: "event.id",
    kind: KeyKind::Id,
};

/// The MySQL family lacks this index.
static EVENTS_BY_TENANT: Index =
    Index { sqlite: "event INDEXED BY event_by_tenant", kind: KeyKind::SomeOrdinals, ..EVENTS };

/// Dead WorkItems that have not been replayed.
static DEAD_EVENTS: Index = Index {
    listed: "event",
    sqlite: "work_item INDEXED BY work_item_dead",
    mysql: "work_item FORCE INDEX (work_item_dead)",
    key: "work_item.dead_event",
    kind: KeyKind::SomeOrdinals,
};

/// An Event without a WorkItem is shown as blocked.
const EVENT_COLUMNS: &str = sql!(
    "event.id, event.tenant, receipt.pack, event.route, event.dedup_key, event.source_key, event.event_type, \
     event.anomalies, receipt.received_at, event.body_bytes, coalesce(work_item.state, {blocked}), \
     coalesce(work_item.attempt, 0), original.replayed_at, work_item.failure_class, work_item.id, \
     coalesce(original.lane_ordinal, 0)"
);

/// Joins an Event to its latest WorkItem: the end of its chain of replays, or else the original.
macro_rules! latest_item_joins {
    ($index_hint:literal) => {
        sql!(concat!(
            "{join} receipt ON receipt.ordinal = event.receipt \
             LEFT JOIN work_item AS original ON original.ordinal = {original_item} LEFT JOIN work_item AS replay ",
            $index_hint,
            " ON original.replayed_at IS NOT NULL AND replay.replay_event = event.ordinal \
             AND replay.work_type = {connector_event} AND replay.replayed_at IS NULL \
             LEFT JOIN work_item ON work_item.ordinal = coalesce(replay.ordinal, original.ordinal)"
        ))
    };
}

const DEAD_ITEM_JOINS: &str = sql!(
    "{join} event ON event.ordinal = work_item.dead_event {join} receipt ON receipt.ordinal = event.receipt \
     LEFT JOIN work_item AS original ON original.ordinal = {original_item}"
);

pub(crate) async fn events(
    connection: &mut Connection<'_>,
    filter: &EventFilter,
    page: PageRequest<EventId>,
) -> Result<Page<EventSummary, EventId>, StoreError> {
    let limit = page.limit.clamp(1, PAGE_ROWS_MAX);
    let (mut scan, joins) = event_scan(connection.engine(), filter);
    let conditions = event_conditions(filter);
    let mut next = scan.narrow(connection, page.after, &conditions).await?;
    let mut items: Vec<EventSummary> = scan.fetch(connection, EVENT_COLUMNS, joins, &conditions, limit.into()).await?;
    if let Some(last) = items.get(limit as usize - 1).map(|item| item.id) {
        next = Some(last);
        if filter.state == Some(WorkState::Dead) {
            // The limit may have cut off some of the last event's dead WorkItems.
            let ordinal = scan.ordinal(connection, last.into()).await?;
            let scan = Scan::between(&DEAD_EVENTS, ordinal, ordinal + 1);
            items.retain(|item| item.id != last);
            items.append(&mut scan.fetch(connection, EVENT_COLUMNS, joins, &conditions, SCAN_ROWS_MAX).await?);
        }
    }
    items.dedup_by(|item, kept| {
        let is_same_event = item.id == kept.id;
        if is_same_event {
            kept.run_ids.append(&mut item.run_ids);
        }
        is_same_event
    });
    Ok(Page { items, next })
}

/// Chooses the index for `filter`, and the joins that start from it.
fn event_scan(engine: Engine, filter: &EventFilter) -> (Scan, &'static str) {
    if filter.state == Some(WorkState::Dead) {
        return (Scan::new(&DEAD_EVENTS), DEAD_ITEM_JOINS);
    }
    let scan = if filter.since.is_some() || filter.until.is_some() {
        let first_id_at = |time| EventId::new(time, [0; 10]);
        let lower = filter.since.map_or(EventId::from_bytes([0; 16]), first_id_at);
        let upper = filter.until.map_or(EventId::from_bytes([u8::MAX; 16]), first_id_at);
        Scan::between(&EVENTS_BY_TIME, lower, upper)
    } else if let (Some(tenant), Engine::Sqlite | Engine::Postgres) = (&filter.tenant, engine) {
        Scan::new(&EVENTS_BY_TENANT).with_prefix("event.tenant = ?", tenant)
    } else {
        Scan::new(&EVENTS)
    };
    let joins = engine.select(
        latest_item_joins!("INDEXED BY work_item_replays"),
        latest_item_joins!("FORCE INDEX (work_item_replays)"),
        latest_item_joins!(""),
    );
    (scan, joins)
}

fn event_conditions(filter: &EventFilter) -> Conditions {
    Conditions::default()
        .and("event.tenant = ?", filter.tenant.as_ref())
        .and("receipt.pack = ?", filter.pack.as_ref())
        .and("event.route = ?", filter.route.as_ref())
        .and("receipt.received_at >= ?", filter.since)
        .and("receipt.received_at < ?", filter.until)
        .and("event.event_type = ?", filter.event_type.as_deref())
        .and("(event.dedup_key = ? OR event.source_key = ?)", filter.key.as_deref())
        // `coalesce` keeps the join an outer one, which the planner cannot move ahead of the scan.
        .and(sql!("coalesce(work_item.state, {blocked}) = ?"), filter.state.filter(|state| *state != WorkState::Dead))
        .and("coalesce(work_item.failure_class, '') = ?", filter.failure)
}

impl FromColumns for EventSummary {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        Ok(Self {
            id: columns.next()?,
            tenant: columns.next()?,
            pack: columns.next()?,
            route: columns.next()?,
            dedup_key: columns.next()?,
            source_key: columns.next()?,
            event_type: columns.next()?,
            anomalies: Anomalies(columns.next()?).iter().collect(),
            received_at: columns.next()?,
            body_bytes: columns.next()?,
            state: columns.next()?,
            attempt: columns.next()?,
            replayed_at: columns.next()?,
            failure_class: columns.next()?,
            run_ids: columns.next::<Option<WorkItemId>>()?.into_iter().collect(),
            position: columns.next()?,
        })
    }
}

static MESSAGES: Index = Index {
    listed: "message",
    sqlite: "message NOT INDEXED",
    mysql: "message FORCE INDEX (PRIMARY)",
    key: "message.ordinal",
    kind: KeyKind::AllOrdinals,
};

static MESSAGES_BY_EVENT: Index = Index {
    listed: "message",
    sqlite: "message INDEXED BY message_by_event",
    mysql: "message FORCE INDEX (message_by_event)",
    key: "message.ordinal",
    kind: KeyKind::SomeOrdinals,
};

/// Uncertain and dead messages, by state.
static MESSAGES_NEEDING_ATTENTION: Index = Index {
    listed: "message",
    sqlite: "message INDEXED BY message_attention",
    mysql: "message FORCE INDEX (message_attention)",
    key: "message.ordinal",
    kind: KeyKind::SomeOrdinals,
};

const MESSAGE_COLUMNS: &str =
    concat!(entry_columns!(), ", ", type_column!(), ", message.created_at, message.finished_at");

pub(crate) async fn messages(
    connection: &mut Connection<'_>,
    filter: &MessageFilter,
    page: PageRequest<MessageId>,
) -> Result<Page<MessageSummary, MessageId>, StoreError> {
    let limit = page.limit.clamp(1, PAGE_ROWS_MAX);
    let mut scan = message_scan(connection.engine(), filter);
    let conditions = message_conditions(filter);
    let next_window = scan.narrow(connection, page.after, &conditions).await?;
    let items: Vec<MessageSummary> = scan.fetch(connection, MESSAGE_COLUMNS, "", &conditions, limit.into()).await?;
    let next = items.get(limit as usize - 1).map(|item| item.entry.id).or(next_window);
    Ok(Page { items, next })
}

fn message_scan(engine: Engine, filter: &MessageFilter) -> Scan {
    if let Some(event_id) = filter.event_id {
        Scan::new(&MESSAGES_BY_EVENT).with_prefix("message.event_id = ?", event_id)
    } else if let Some(state @ (MessageState::Uncertain | MessageState::Dead)) = filter.state {
        let prefix = engine.unless_mysql(
            sql!("message.state = ? AND message.state IN ({message_needs_attention})"),
            "message.attention = ?",
        );
        Scan::new(&MESSAGES_NEEDING_ATTENTION).with_prefix(prefix, state)
    } else {
        Scan::new(&MESSAGES)
    }
}

fn message_conditions(filter: &MessageFilter) -> Conditions {
    let conditions = Conditions::default()
        .and("message.tenant = ?", filter.tenant.as_ref())
        .and("message.destination = ?", filter.destination.as_ref())
        .and("message.state = ?", filter.state)
        .and("message.created_at >= ?", filter.since)
        .and("message.created_at < ?", filter.until)
        .and(concat!(type_column!(), " = ?"), filter.event_type.as_deref())
        .and(
            "(message.ordering_key = ? \
             OR (SELECT idempotency_key FROM message_payload WHERE message_payload.ordinal = message.ordinal) \
             IN (?, concat(message.tenant, ':', ?)))",
            filter.key.as_deref(),
        );
    match filter.failure {
        None => conditions,
        Some(AttemptFailure::Status(first, last)) => {
            conditions.and("message.status >= ?", Some(first)).and("message.status <= ?", Some(last))
        }
        Some(AttemptFailure::NoResponse) => {
            conditions.and("message.status IS NULL AND message.error IS NOT NULL", Some(true))
        }
    }
}
