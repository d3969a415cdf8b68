//! Keyset-paginated searches, newest first.
//!
//! Each page scans one window of the most selective index for the filter (see [`super::scan`]), so a page can be short
//! or empty without being the last.

use std::collections::HashMap;

use forebay_api::{EventSummary, MessageSummary, RunStatus};
use forebay_core::model::anomaly::Anomalies;
use forebay_core::model::event::API_KEY_PREFIX;
use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::message::MessageState;
use forebay_sql::{Connection, Engine, Query, SqlError, from_row, query};

use super::filter::{AttemptFailure, EventFilter, MessageFilter};
use super::inspect::{PAGE_ROWS_MAX, Page, PageRequest, queue_reason, signals};
use super::scan::{Index, KeyKind, SCAN_ROWS_MAX, Scan};
use crate::StoreError;
use crate::flows::summary;
use crate::handles::Queries;

impl Queries<'_> {
    /// Lists events, newest first. A short or empty page is not necessarily the last; check [`Page::next`].
    ///
    /// # Errors
    ///
    /// [`StoreError::Rejected`] if the search cannot continue because the cursor's row was deleted.
    pub async fn list_events(
        self,
        filter: &EventFilter,
        page: PageRequest<EventId>,
    ) -> Result<Page<EventSummary, EventId>, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        let mut page = events(&mut connection, filter, page).await?;
        describe(&mut connection, &mut page.items).await?;
        Ok(page)
    }

    /// Like [`Queries::list_events`](crate::handles::Queries::list_events), for messages.
    pub async fn list_messages(
        self,
        filter: &MessageFilter,
        page: PageRequest<MessageId>,
    ) -> Result<Page<MessageSummary, MessageId>, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        messages(&mut pooled.connection(), filter, page).await
    }
}

static EVENTS: Index =
    Index { listed: "event", table: "event {indexed_by:PRIMARY}", key: "event.ordinal", kind: KeyKind::AllOrdinals };

/// An Event's id starts with its admission time, so the unique index on ids also serves time ranges.
static EVENTS_BY_TIME: Index =
    Index { listed: "event", table: "event {index:event_id}", key: "event.id", kind: KeyKind::Id };

/// SQLite names the index of a constraint itself.
static EVENTS_BY_TIME_SQLITE: Index = Index { table: "event INDEXED BY sqlite_autoindex_event_1", ..EVENTS_BY_TIME };

/// The MySQL family lacks this index.
static EVENTS_BY_TENANT: Index =
    Index { table: "event {indexed_by:event_by_tenant}", kind: KeyKind::SomeOrdinals, ..EVENTS };

/// Dead WorkItems that have not been replayed.
static DEAD_EVENTS: Index = Index {
    listed: "event",
    table: "work_item {indexed_by:work_item_dead}",
    key: "work_item.dead_event",
    kind: KeyKind::SomeOrdinals,
};

/// An Event without a WorkItem is shown as blocked.
const EVENT_COLUMNS: &str = "
    event.id, event.tenant, receipt.pack, event.route, event.dedup_key, event.source_key, event.event_type,
    event.anomalies, receipt.received_at, event.body_bytes, coalesce(work_item.state, {blocked}) AS state,
    coalesce(work_item.attempt, 0) AS attempt, {run_status} AS status, original.replayed_at, work_item.failure_class,
    coalesce(work_item.sort_key, 0) AS sort_key, work_item.created_at, work_item.finished_at,
    work_item.id AS work_item_id, coalesce(original.lane_ordinal, 0) AS lane_ordinal";

/// Joins an Event to its latest WorkItem: the end of its chain of replays, or else the original.
const LATEST_ITEM_JOINS: &str = "
    {join} receipt ON receipt.ordinal = event.receipt
    LEFT JOIN work_item AS original ON original.ordinal = {original_item}
    LEFT JOIN work_item AS replay {indexed_by:work_item_replays} ON original.replayed_at IS NOT NULL
        AND replay.replay_event = event.ordinal AND replay.work_type = {connector_event} AND replay.replayed_at IS NULL
    LEFT JOIN work_item ON work_item.ordinal = coalesce(replay.ordinal, original.ordinal)";

const DEAD_ITEM_JOINS: &str = "
    {join} event ON event.ordinal = work_item.dead_event
    {join} receipt ON receipt.ordinal = event.receipt
    LEFT JOIN work_item AS original ON original.ordinal = {original_item}";

/// Given a plain join, PostgreSQL may start from `event`, whose key yields the same order, and read all of that table.
/// It cannot reorder a lateral subquery that has an `OFFSET`.
const DEAD_ITEM_JOINS_POSTGRES: &str = "
    CROSS JOIN LATERAL (SELECT * FROM event WHERE event.ordinal = work_item.dead_event OFFSET 0) AS event
    {join} receipt ON receipt.ordinal = event.receipt
    LEFT JOIN work_item AS original ON original.ordinal = {original_item}";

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
        if filter.selects_dead() {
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

/// Adds the progress of runs and the states of signals to a page.
async fn describe(connection: &mut Connection<'_>, events: &mut [EventSummary]) -> Result<(), SqlError> {
    // The WorkItem of a signal is done from the start.
    let done = events.iter().filter(|event| event.status == Some(RunStatus::Succeeded)).map(|event| event.id);
    let mut signals = signals(connection, done.collect()).await?;
    let run = |event: &EventSummary| Some((*event.run_ids.first()?, event.finished_at.is_some()));
    let mut progress = summary::progress(connection, HashMap::from_iter(events.iter().filter_map(run))).await?;
    for event in events {
        event.progress = event.run_ids.first().and_then(|id| progress.remove(id));
        event.signal = signals.remove(&event.id);
        if event.signal.is_some() {
            event.run_ids.clear();
            (event.status, event.started_at, event.finished_at) = (None, None, None);
        }
    }
    Ok(())
}

/// Chooses the index for `filter`, and the joins that start from it.
fn event_scan(engine: Engine, filter: &EventFilter) -> (Scan, &'static str) {
    if filter.selects_dead() {
        return (
            Scan::new(&DEAD_EVENTS),
            if engine == Engine::Postgres { DEAD_ITEM_JOINS_POSTGRES } else { DEAD_ITEM_JOINS },
        );
    }
    let scan = if filter.since.is_some() || filter.until.is_some() {
        let first_id_at = |time| EventId::new(time, [0; 10]);
        let lower = filter.since.map_or(EventId::from_bytes([0; 16]), first_id_at);
        let upper = filter.until.map_or(EventId::from_bytes([u8::MAX; 16]), first_id_at);
        Scan::between(engine.pick(&EVENTS_BY_TIME_SQLITE, &EVENTS_BY_TIME), lower, upper)
    } else if let (Some(tenant), Engine::Sqlite | Engine::Postgres) = (&filter.tenant, engine) {
        Scan::new(&EVENTS_BY_TENANT).with_prefix(query!("AND event.tenant = :tenant", tenant))
    } else {
        Scan::new(&EVENTS)
    };
    (scan, LATEST_ITEM_JOINS)
}

const IS_NO_SIGNAL: &str = "AND coalesce(work_item.conclusion, {conclusion_returned}) <> {conclusion_signal}";

/// A scalar subquery, which a planner cannot move ahead of the scan.
const SIGNAL_STATE: &str = "
    AND (SELECT CASE WHEN is_consumed = 1 THEN 'consumed' WHEN expire_at > :now THEN 'kept' ELSE 'expired' END
        FROM signal_event WHERE signal_event.event_id = event.id) = :signal";

/// The replay of a parent takes over its children, and the replay of a child need not have a parent.
const HAS_PARENT: &str = "AND (original.parent_id = :parent OR work_item.parent_id = :parent)";

/// The idempotency key of a start is stored with a prefix. See `Recipient` in the admission crate.
const HAS_EVENT_KEY: &str =
    "AND (event.dedup_key IN (:key, concat(:prefix, receipt.pack, ':', :key)) OR event.source_key = :key)";

fn event_conditions(filter: &EventFilter) -> Vec<Query> {
    let EventFilter { tenant, pack, route, event_type, key, status, failure, parent, signal, .. } = filter;
    let EventFilter { since, until, active_since, .. } = filter;
    // The index selects dead events.
    let status = status.filter(|status| *status != RunStatus::Failed);
    let conditions = [
        tenant.as_ref().map(|tenant| query!("AND event.tenant = :tenant", tenant)),
        pack.as_ref().map(|pack| query!("AND receipt.pack = :pack", pack)),
        route.as_ref().map(|route| query!("AND event.route = :route", route)),
        since.map(|since| query!("AND receipt.received_at >= :since", since)),
        until.map(|until| query!("AND receipt.received_at < :until", until)),
        event_type.as_deref().map(|event_type| query!("AND event.event_type = :event_type", event_type)),
        key.as_deref().map(|key| query!(HAS_EVENT_KEY, key, prefix = format!("{API_KEY_PREFIX}run:"))),
        // These accept a missing WorkItem. That keeps the join an outer one, which cannot move ahead of the scan.
        status.map(|status| query!("AND {run_status} = :status", status = status.as_str())),
        active_since.map(|since| query!("AND coalesce(work_item.finished_at, :since) >= :since", since)),
        (status == Some(RunStatus::Succeeded) || active_since.is_some()).then(|| query!(IS_NO_SIGNAL)),
        parent.map(|parent| query!(HAS_PARENT, parent)),
        signal.map(|(state, now)| query!(SIGNAL_STATE, signal = state.as_str(), now)),
        failure.map(|class| query!("AND coalesce(work_item.failure_class, '') = :class", class)),
    ];
    conditions.into_iter().flatten().collect()
}

from_row!(|row| EventSummary {
    id,
    tenant,
    pack,
    route,
    dedup_key,
    source_key,
    event_type,
    anomalies: Anomalies(row.get("anomalies")?).iter().collect(),
    received_at,
    body_bytes,
    status,
    progress: None,
    signal: None,
    queued_for: queue_reason(row)?,
    started_at: row.get("created_at")?,
    finished_at,
    attempt,
    replayed_at,
    failure_class,
    run_ids: Vec::from_iter(row.get::<Option<WorkItemId>>("work_item_id")?),
    position: row.get("lane_ordinal")?,
});

static MESSAGES: Index = Index {
    listed: "message",
    table: "message {indexed_by:PRIMARY}",
    key: "message.ordinal",
    kind: KeyKind::AllOrdinals,
};

static MESSAGES_BY_EVENT: Index =
    Index { table: "message {indexed_by:message_by_event}", kind: KeyKind::SomeOrdinals, ..MESSAGES };

/// Uncertain and dead messages, by state.
static MESSAGES_NEEDING_ATTENTION: Index =
    Index { table: "message {indexed_by:message_attention}", kind: KeyKind::SomeOrdinals, ..MESSAGES };

const MESSAGE_COLUMNS: &str = "{message_entry}, created_at, finished_at, {message_type} AS event_type";

/// Matches an ordering key or an idempotency key, with or without its tenant prefix.
const HAS_KEY: &str = "
    AND (message.ordering_key = :key
        OR (SELECT idempotency_key FROM message_payload WHERE message_payload.ordinal = message.ordinal)
            IN (:key, concat(message.tenant, ':', :key)))";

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
    let next = items.get(limit as usize - 1).map(|item| item.id).or(next_window);
    Ok(Page { items, next })
}

fn message_scan(engine: Engine, filter: &MessageFilter) -> Scan {
    if let Some(event_id) = filter.event_id {
        Scan::new(&MESSAGES_BY_EVENT).with_prefix(query!("AND message.event_id = :event_id", event_id))
    } else if let Some(state @ (MessageState::Uncertain | MessageState::Dead)) = filter.state {
        Scan::new(&MESSAGES_NEEDING_ATTENTION).with_prefix(engine.unless_mysql(
            query!("AND message.state = :state AND message.state IN ({message_needs_attention})", state),
            query!("AND message.attention = :state", state),
        ))
    } else {
        Scan::new(&MESSAGES)
    }
}

fn message_conditions(filter: &MessageFilter) -> Vec<Query> {
    let MessageFilter { tenant, destination, event_id: _, since, until, event_type, key, kind, state, failure } =
        filter;
    let conditions = [
        tenant.as_ref().map(|tenant| query!("AND message.tenant = :tenant", tenant)),
        destination.as_ref().map(|destination| query!("AND message.destination = :destination", destination)),
        kind.map(|kind| query!("AND {message_kind} = :kind", kind)),
        state.map(|state| query!("AND message.state = :state", state)),
        since.map(|since| query!("AND message.created_at >= :since", since)),
        until.map(|until| query!("AND message.created_at < :until", until)),
        event_type.as_deref().map(|event_type| query!("AND {message_type} = :event_type", event_type)),
        key.as_deref().map(|key| query!(HAS_KEY, key)),
        failure.map(|failure| match failure {
            AttemptFailure::Status(first, last) => query!("AND message.status BETWEEN :first AND :last", first, last),
            AttemptFailure::NoResponse => query!("AND message.status IS NULL AND message.error IS NOT NULL"),
        }),
    ];
    conditions.into_iter().flatten().collect()
}
