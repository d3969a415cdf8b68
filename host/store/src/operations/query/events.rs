//! Searches for Events, newest first, for the admin API and for selecting runs to erase.
//!
//! This adapts an [`EventFilter`] to the search in `scan`. Each filter becomes a [`Source`], an index that lists the
//! Events which may match it, and the loaded rows are then checked against all filters. An Event's ID begins with its
//! time, so the ID serves as both the sort key and the cursor.
//!
//! An Event can have several runs, each with a WorkItem: its original one, an operator's replays, and those of the
//! timers that its flow has set.

use std::cmp::Reverse;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use bytes::Bytes;
use forebay_api::{EventSummary, QueueReason, RunStatus, SignalState};
use forebay_core::model::anomaly::{Anomalies, Anomaly};
use forebay_core::model::event::{API_KEY_PREFIX, KeyKind, reused_key_stem};
use forebay_core::model::failure::FailureClass;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::PackName;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, Engine, Query, Row, SqlError, Value, columns, from_row, query, row_struct};

use super::filter::EventFilter;
use super::inspect::{PAGE_ROWS_MAX, Page, PageRequest, queue_reason, tags};
use super::scan::{self, LOOKUP_ROWS_MAX, Listing, Range, Source, admits};
use crate::StoreError;
use crate::handles::Queries;

/// Joins an Event to the WorkItem `:run`, or else to its latest: the replay that has not been replayed itself, or the
/// original. The condition on `work_type` leaves out the runs of timers. An Event without a WorkItem is shown as
/// blocked.
const ROWS: &str = "
    SELECT event.ordinal, event.id, event.tenant, receipt.pack, event.route, event.dedup_key, event.source_key,
        event.event_type, event.anomalies, receipt.received_at, event.body_bytes,
        coalesce(work_item.state, {blocked}) AS state, coalesce(work_item.attempt, 0) AS attempt, {run_status} AS status,
        original.replayed_at, work_item.failure_class, work_item.tags,
        coalesce(work_item.sort_key, 0) AS sort_key, work_item.finished_at,
        work_item.id AS work_item_id, coalesce(original.lane_ordinal, 0) AS lane_ordinal,
        receipt.id AS receipt_id, coalesce(work_item.is_continued, 0) AS is_continued,
        signal_event.name, signal_event.expire_at, signal_event.is_consumed, signal_event.consumed_by,
        (SELECT 1 FROM run_tag WHERE run_tag.tag = :tag AND run_tag.event_id = event.id LIMIT 1) IS NOT NULL AS has_tag
    FROM {batch} {join} event {index:event_id} ON event.id = :id
    {join} receipt ON receipt.ordinal = event.receipt
    LEFT JOIN work_item AS original ON original.ordinal = {original_item}
    LEFT JOIN work_item AS replay {indexed_by:work_item_replays} ON original.replayed_at IS NOT NULL
        AND replay.replay_event = event.ordinal AND replay.work_type = {connector_event} AND replay.replayed_at IS NULL
    LEFT JOIN work_item ON work_item.ordinal = coalesce(nullif(:run, 0), replay.ordinal, original.ordinal)
    LEFT JOIN signal_event ON signal_event.event_id = event.id";

/// The `:run` of [`ROWS`] that selects the latest WorkItem. None has this ordinal.
const LATEST: i64 = 0;

/// Selects the latest WorkItem in the chain of one that has continued.
const SUCCESSOR: &str = "
    SELECT own.id, {run_status} AS status, work_item.state, work_item.sort_key, work_item.finished_at, work_item.attempt,
        work_item.failure_class
    FROM {batch} {join} work_item AS own {index:work_item_id} ON own.id = :id
    {join} work_item {index:work_item_chain} ON work_item.chain_id = coalesce(own.chain_id, own.id) AND {is_latest}";

/// The `status_key` of a WorkItem that has been replayed.
pub(super) const REPLAYED_KEY: i64 = 6;

const RUNS_WITH_STATUS: &str = "
    SELECT event_id, ordinal
    FROM {batch} {join} work_item {indexed_by:work_item_status} ON status_key = :status_key AND event_id = :id";

const RUNS_WITH_FAILING_REQUESTS: &str = "
    SELECT work_item.event_id, work_item.ordinal
    FROM {batch} {join} message {indexed_by:message_failing_event} ON failing_event = :id
    {join} work_item {index:work_item_id} ON work_item.id = message.work_item_id";

const BY_DEDUP_KEY: &str = "SELECT id FROM event {index:event_webhook} WHERE dedup_key = :key LIMIT :limit {union_all}";

/// Selects the Events that have reused a dedup key. A route can store a webhook with a known key but another payload as
/// a new Event, whose key then has `#` and a digest appended to it.
const BY_REUSED_KEY: &str = "
    SELECT id FROM event {index:event_webhook} WHERE dedup_key > :start AND dedup_key < :end ORDER BY dedup_key LIMIT :limit";

row_struct! {
    /// An Event with one of its runs.
    pub(crate) struct EventRow {
        summary: EventSummary,
        ordinal: i64,
        has_tag: bool,
        receipt_id: Bytes,
        is_continued: bool,
    }
}

/// How far a run has come since it has left an Event for a successor.
struct Successor {
    status: RunStatus,
    queued_for: Option<QueueReason>,
    finished_at: Option<Timestamp>,
    attempt: u32,
    failure_class: Option<FailureClass>,
}

from_row!(|row| Successor { status, queued_for: queue_reason(row)?, finished_at, attempt, failure_class });

impl Queries<'_> {
    /// Lists events, newest first. A short or empty page is not necessarily the last; check [`Page::next`].
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub async fn list_events(
        self,
        filter: &EventFilter,
        page: PageRequest<EventId>,
    ) -> Result<Page<EventSummary, EventId>, StoreError> {
        Ok(list(&mut self.store.read_connection().await?.connection(), filter, page).await?)
    }
}

pub(crate) async fn list(
    connection: &mut Connection<'_>,
    filter: &EventFilter,
    page: PageRequest<EventId>,
) -> Result<Page<EventSummary, EventId>, SqlError> {
    // Receipts have no index, but their IDs have the same time as those of their Events.
    let received_at = filter.receipt.map(|receipt| receipt.time());
    let start = filter.since.max(received_at).map_or(EventId::from_bytes([0; 16]), first_id_at);
    let until = filter.until.into_iter().chain(received_at.map(|at| at + Duration::from_millis(1)));
    let end = until.map(first_id_at).chain(page.after).min();
    let bounds = start..end.unwrap_or(EventId::from_bytes([u8::MAX; 16]));
    let mut sources = sources(filter);
    if let Some(key) = &filter.key {
        sources.push(key_source(connection, key).await?);
    }
    let everything = vec![all_events(connection.engine())];
    let limit = page.limit.clamp(1, PAGE_ROWS_MAX) as usize;
    let Page { mut items, next } = scan::search(connection, filter, sources, everything, bounds, limit).await?;
    // The IDs of one millisecond are in random order, except for those of one webhook. Within the page, such Events are
    // therefore sorted by their ordinals, which are allocated as they are stored.
    items.sort_by_key(|row| Reverse((row.summary.id.time(), row.ordinal)));
    Ok(Page { items: items.into_iter().map(|row| row.summary).collect(), next })
}

/// Returns the range of all Events.
pub(super) fn all_events(engine: Engine) -> Range {
    // SQLite names the index of a constraint itself.
    let table = engine.pick("event INDEXED BY sqlite_autoindex_event_1", "event {index:event_id}");
    Range { table, prefix: None, key: "id" }
}

pub(super) fn first_id_at(time: Timestamp) -> EventId {
    EventId::new(time, [0; 10])
}

/// Returns the range of an index of `event`.
pub(super) fn events_with(table: &'static str, column: &'static str, value: impl Into<Value>) -> Range {
    Range { table, prefix: Some((column, value.into())), key: "id" }
}

/// Returns the range of an index of a table that refers to Events.
pub(super) fn references_with(table: &'static str, column: &'static str, value: impl Into<Value>) -> Range {
    Range { table, prefix: Some((column, value.into())), key: "event_id" }
}

/// Returns the sources of all filters but the key, the receipt and the period.
fn sources(filter: &EventFilter) -> Vec<Source> {
    // Every field is named, so that a new filter does not compile without an index.
    let EventFilter {
        tenant,
        pack,
        route,
        event_type,
        tag,
        status,
        failure,
        signal,
        key: _,
        key_kind: _,
        receipt: _,
        since: _,
        until: _,
    } = filter;
    let is_consumed = signal.map(|(state, _)| state == SignalState::Consumed);
    let ranges = [
        tenant.as_ref().map(|tenant| events_with("event {indexed_by:event_by_tenant}", "tenant", tenant)),
        pack.as_ref().map(|pack| events_with("event {indexed_by:event_by_pack}", "pack_name", pack)),
        route.as_ref().map(|route| events_with("event {indexed_by:event_by_route}", "route", route)),
        event_type.as_deref().map(|name| events_with("event {indexed_by:event_by_type}", "event_type", name)),
        tag.as_deref().map(|tag| references_with("run_tag {indexed_by:run_tag_event}", "tag", tag)),
        failure.map(|class| references_with("work_item {indexed_by:work_item_failure}", "failure_class", class)),
        is_consumed.map(|flag| references_with("signal_event {indexed_by:signal_event_state}", "is_consumed", flag)),
    ];
    let mut sources = Vec::from_iter(ranges.into_iter().flatten().map(Source::from));
    sources.extend(status.map(status_source));
    sources
}

/// Returns the source of the Events that have a WorkItem with `status`.
pub(super) fn status_source(status: RunStatus) -> Source {
    let mut source =
        Source::from(references_with("work_item {indexed_by:work_item_status}", "status_key", status_key(status)));
    if status == RunStatus::Retrying {
        // A run also counts as retrying while it waits for a request that is being retried. Only the request's message
        // shows that, and `status_key` does not.
        source.ranges.push(failing_requests());
    }
    source
}

/// Returns the range of the Events that have a request which is being retried, held or blocked.
pub(super) fn failing_requests() -> Range {
    Range { table: "message {indexed_by:message_failing_event}", prefix: None, key: "failing_event" }
}

/// Returns the source of the Events that have `key` as their source key, dedup key or idempotency key.
async fn key_source(connection: &mut Connection<'_>, key: &str) -> Result<Source, SqlError> {
    // An idempotency key is stored as a dedup key that includes the pack's name, so it is looked up once for each pack.
    let packs: Vec<PackName> = connection.query_all(query!("SELECT name FROM pack")).await?;
    let keys = packs.iter().flat_map(|pack| api_keys(pack, key)).chain([key.to_owned()]);
    let stem = reused_key_stem(key);
    // `$` follows `#` in ASCII, so this range has all keys that begin with the stem and `#`.
    let start = format!("{stem}#");
    let end = format!("{stem}$");
    let reused = query!(BY_REUSED_KEY, start, end, limit = LOOKUP_ROWS_MAX);
    Ok(Source {
        ranges: vec![events_with("event {indexed_by:event_by_source}", "source_key", key)],
        lookups: keys.map(|key| query!(BY_DEDUP_KEY, key, limit = LOOKUP_ROWS_MAX)).chain(reused).collect(),
    })
}

/// Returns the dedup keys of the Events that the API creates if it starts a run or sends a signal with this idempotency
/// key. See `Recipient` in the admission crate.
fn api_keys(pack: &PackName, key: &str) -> [String; 2] {
    ["run", "signal"].map(|kind| format!("{API_KEY_PREFIX}{kind}:{pack}:{key}"))
}

/// Returns the kinds in which an event has `key`, or at most the one that is `wanted`.
pub(crate) fn key_kinds(event: &EventSummary, key: &str, wanted: Option<KeyKind>) -> Vec<KeyKind> {
    let EventSummary { dedup_key, source_key, pack, anomalies, .. } = event;
    let is_reused = anomalies.contains(&Anomaly::DedupKeyReused)
        && dedup_key.rsplit_once('#').is_some_and(|(stem, _)| stem == reused_key_stem(key));
    let mut kinds = Vec::from_iter(KeyKind::OF_EVENTS.into_iter().filter(|kind| admits(&wanted, Some(kind))));
    kinds.retain(|kind| match kind {
        KeyKind::Source => source_key.as_deref() == Some(key),
        KeyKind::Dedup => dedup_key == key || is_reused,
        KeyKind::Idempotency => api_keys(pack, key).contains(dedup_key),
        KeyKind::Ordering => false,
    });
    kinds
}

/// Returns the value of the generated column `work_item.status_key`. The missing one is [`REPLAYED_KEY`].
pub(crate) const fn status_key(status: RunStatus) -> i64 {
    match status {
        RunStatus::Queued => 0,
        RunStatus::Running => 1,
        RunStatus::Waiting => 2,
        RunStatus::Retrying => 3,
        RunStatus::Cancelling => 4,
        RunStatus::Failed => 5,
        RunStatus::Succeeded => 7,
        RunStatus::Ignored => 8,
        RunStatus::Cancelled => 9,
    }
}

impl Listing for EventFilter {
    type Position = EventId;
    type Item = EventRow;

    fn read(engine: Engine, range: &Range, before: EventId, limit: usize) -> Query {
        range.ids_below(engine, before, limit)
    }

    fn position(row: &Row) -> Result<Option<EventId>, SqlError> {
        row.get("id")
    }

    async fn load(
        &self,
        connection: &mut Connection<'_>,
        mut ids: Vec<EventId>,
    ) -> Result<Vec<(EventId, EventRow)>, SqlError> {
        ids.dedup();
        let tag = self.tag.as_deref().unwrap_or_default();
        let runs = runs_to_check(connection, self.status, ids).await?;
        let mut rows: Vec<EventRow> =
            connection.query_all(runs.into_iter().map(|(id, run)| query!(ROWS, id, run, tag))).await?;
        // The indexes know only an Event's own WorkItems, so both those and its run have to match.
        rows.retain(|row| row.matches(self));
        follow_successors(connection, &mut rows).await?;
        rows.retain(|row| row.matches(self));
        rows.sort_by_key(|row| row.summary.run_ids.first().copied());
        let mut events = BTreeMap::new();
        for mut row in rows {
            // Several runs of an Event can match. The Event is listed once, with the IDs of all of them.
            match events.entry(row.summary.id) {
                Entry::Vacant(entry) => _ = entry.insert(row),
                Entry::Occupied(mut entry) => entry.get_mut().summary.run_ids.append(&mut row.summary.run_ids),
            }
        }
        Ok(Vec::from_iter(events))
    }
}

/// Gives the Events whose WorkItem has continued the status of its run.
async fn follow_successors(connection: &mut Connection<'_>, rows: &mut [EventRow]) -> Result<(), SqlError> {
    let continued = rows.iter().filter(|row| row.is_continued).flat_map(|row| &row.summary.run_ids);
    let lookups = Vec::from_iter(continued.map(|&id| query!(SUCCESSOR, id)));
    let successors: Vec<(WorkItemId, Successor)> = connection.query(lookups).await?.all(columns!(id, successor))?;
    let mut successors: HashMap<WorkItemId, Successor> = successors.into_iter().collect();
    for EventRow { summary, .. } in rows {
        let Some(successor) = summary.run_ids.first().and_then(|id| successors.remove(id)) else { continue };
        summary.status = Some(successor.status);
        summary.queued_for = successor.queued_for;
        summary.finished_at = successor.finished_at;
        summary.attempt = successor.attempt;
        summary.failure_class = successor.failure_class;
    }
    Ok(())
}

/// Pairs each Event with the ordinals of the runs that may have `status`.
///
/// That is normally its latest run. A timer's run that has failed or is retrying must be found too, so for those two
/// statuses the indexes are asked for all such runs of the Event.
async fn runs_to_check(
    connection: &mut Connection<'_>,
    status: Option<RunStatus>,
    ids: Vec<EventId>,
) -> Result<BTreeSet<(EventId, i64)>, SqlError> {
    let Some(status @ (RunStatus::Failed | RunStatus::Retrying)) = status else {
        return Ok(ids.into_iter().map(|id| (id, LATEST)).collect());
    };
    let mut lookups =
        Vec::from_iter(ids.iter().map(|&id| query!(RUNS_WITH_STATUS, id, status_key = status_key(status))));
    if status == RunStatus::Retrying {
        lookups.extend(ids.iter().map(|&id| query!(RUNS_WITH_FAILING_REQUESTS, id)));
    }
    Ok(BTreeSet::from_iter(connection.query(lookups).await?.all(columns!(event_id, ordinal))?))
}

impl EventRow {
    fn matches(&self, filter: &EventFilter) -> bool {
        let event = &self.summary;
        admits(&filter.tenant, Some(&event.tenant))
            && admits(&filter.pack, Some(&event.pack))
            && admits(&filter.route, Some(&event.route))
            && admits(&filter.event_type, event.event_type.as_ref())
            && admits(&filter.status, event.status.as_ref())
            && admits(&filter.failure, event.failure_class.as_ref())
            && filter.receipt.is_none_or(|receipt| receipt.as_bytes()[..] == self.receipt_id[..])
            && (filter.tag.is_none() || self.has_tag)
            && filter.key.as_deref().is_none_or(|key| !key_kinds(event, key, filter.key_kind).is_empty())
            && filter.signal.is_none_or(|(state, now)| self.signal_state(now) == Some(state))
    }

    fn signal_state(&self, now: Timestamp) -> Option<SignalState> {
        let mut signal = self.summary.signal.clone()?;
        signal.check_expiry(now);
        Some(signal.state)
    }
}

/// The WorkItem of a signal is a placeholder, and is not shown.
fn is_signal(row: &Row) -> Result<bool, SqlError> {
    Ok(row.get::<Option<Timestamp>>("expire_at")?.is_some())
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
    status: if is_signal(row)? { None } else { row.get("status")? },
    signal: if is_signal(row)? { Some(row.read()?) } else { None },
    queued_for: queue_reason(row)?,
    finished_at: if is_signal(row)? { None } else { row.get("finished_at")? },
    attempt,
    replayed_at,
    failure_class,
    tags: tags(row)?,
    run_ids: if is_signal(row)? { Vec::new() } else { Vec::from_iter(row.get::<Option<WorkItemId>>("work_item_id")?) },
    position: row.get("lane_ordinal")?,
});
