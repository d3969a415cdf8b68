//! Reads and searches runs for the admin API.
//!
//! A run has no row of its own. It is a *chain* of WorkItems, which grows when the flow continues in a successor or an
//! operator replays it, and it is shown as the latest of them.
//!
//! A search uses `scan`, for which each filter becomes a [`Source`]: an index of the Events that may match it. A run's
//! position in the list is therefore the Event of its latest WorkItem. Several runs can share an Event, and are then
//! ordered by their own IDs. So that a run keeps its position while a caller pages, only the successors count that
//! existed when the first page was read (see `horizon`).
//!
//! That happens because an Event has, besides its *original* WorkItem, those of its replays and of the *timers* that
//! its flow has set. A successor has an Event of its own.
//!
//! A row for the chain would have to be updated by every successor. Sorting by the latest Event lets this list use the
//! indexes of the list of Events, so that those of statuses, failures and tags need no second copy.

pub(crate) mod following;
mod horizon;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_api::{HeldStep, ListedRun, RawJson, Run, RunStatus, SHOWN_HELD_STEPS_MAX, Wait, WaitReason, Waiting};
use forebay_core::model::account::AccountStamp;
use forebay_core::model::event::{API_KEY_PREFIX, CONNECTION_KEY_PREFIX};
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::generation::Offer;
use forebay_core::model::ids::{EventId, ShardId, WorkItemId};
use forebay_core::model::message::{MessageEntry, MessageState};
use forebay_core::model::names::{PackName, RouteName};
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::restored::RestoredWork;
use forebay_core::model::step::{StepKind, StepTag};
use forebay_core::model::time::Timestamp;
use forebay_core::model::url::split_origin;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{Connection, Engine, Query, ReadBatch, Row, SqlError, columns, from_row, query, row_struct};

use self::following::followed;
use self::horizon::Horizon;
use super::events::{
    REPLAYED_KEY, all_events, events_with, failing_requests, first_id_at, references_with, status_key, status_source,
};
use super::filter::{RunFilter, RunFollower};
use super::inspect::{LISTED_RESULT_BYTES_MAX, PAGE_ROWS_MAX, Page, PageRequest, failure, tags};
use super::scan::{self, LOOKUP_ROWS_MAX, Listing, Range, Source, admits};
use crate::StoreError;
use crate::flows::summary;
use crate::handles::Queries;
use crate::queue::owners::owner_key;
use crate::queue::postponements::is_postponed;

/// Time for which a request must have been failing before its run counts as stuck.
pub const STUCK_AFTER: Duration = Duration::from_secs(60);
/// Number of timeouts of a write after which its run counts as stuck, however soon that is. `unfinished_writes`
/// counts a write's attempts that have timed out or whose response was cut off.
pub(crate) const STUCK_AFTER_TIMEOUTS: u32 = 2;

/// Selects the run of the WorkItem `:id`. It is one statement, so that a run which continues meanwhile is never seen to have
/// ended. The chain's first WorkItem is missing only while the run's data is being erased.
///
/// `own` is the requested WorkItem. `later` is the latest of its chain, which has neither continued nor been replayed
/// after a failure, unless that is the first. `work_item` is thus the latest in either case. A successor's Event has
/// the flow with which the chain began in `chain_route`.
///
/// A run that a tick has passed has `is_skipped`, and a marker in `superseded_by` (see `flows::passed_runs`).
pub(crate) const RUN: &str = "
    SELECT own.id AS requested_id, own.event_id AS requested_event,
        coalesce(work_item.chain_id, work_item.id) AS id, work_item.id AS execution_id,
        work_item.event_id, event.ordinal AS event_ordinal, work_item.tenant, work_item.pack,
        coalesce(event.chain_route, event.route) AS flow, event.source_key, {run_status} AS status, work_item.state,
        work_item.sort_key, work_item.run_after, work_item.origin, work_item.failure_class, work_item.failure_message,
        work_item.tags, work_item.finished_at, work_item.parent_id, original.parent_id AS first_parent_id,
        original.lane_ordinal, coalesce(first_item.created_at, work_item.created_at) AS created_at,
        coalesce(first_item.origin, work_item.origin) AS first_origin, coalesce(first_event.dedup_key, '') AS first_key,
        first_receipt.generation AS accepted_by, first_item.generation AS executed_by,
        work_item.ordinal AS item_ordinal, work_item.created_at AS item_created_at, work_item.accounts,
        work_item.source_rules IS NOT NULL AS has_rules,
        CASE WHEN work_item.is_collected = 1 THEN work_item.superseded_by END AS collected_by,
        CASE WHEN coalesce(work_item.is_collected, 0) = 0 AND work_item.is_skipped = 0
            THEN work_item.superseded_by END AS displaced_by
    FROM {batch} {join} work_item AS own {index:work_item_id} ON own.id = :id
    LEFT JOIN work_item AS later {index:work_item_chain} ON later.chain_id = coalesce(own.chain_id, own.id)
        AND later.is_continued = 0 AND (later.state <> {dead} OR later.replayed_at IS NULL)
    {join} work_item {index:PRIMARY} ON work_item.ordinal = coalesce(later.ordinal, own.ordinal) AND {is_latest}
    {join} event {index:event_id} ON event.id = work_item.event_id
    {join} work_item AS original {index:PRIMARY} ON original.ordinal = {original_item}
    LEFT JOIN work_item AS first_item {index:work_item_id} ON first_item.id = coalesce(work_item.chain_id, work_item.id)
    LEFT JOIN event AS first_event {index:event_id} ON first_event.id = first_item.event_id
    LEFT JOIN receipt AS first_receipt ON first_receipt.ordinal = first_event.receipt";

/// A search checks many more rows than it returns, so these are read afterwards.
const PAYLOADS: &str = "
    SELECT id, progress, CASE WHEN length(result) <= :bytes_max THEN result END AS result
    FROM {batch} {join} work_item {index:work_item_id} ON id = :id";

/// Selects an Event's original WorkItem if it is the latest of its chain, or with the commit in which it has continued.
/// A signal has a placeholder there, and is left out.
const ORIGINAL: &str = "
    SELECT work_item.id, continuation.stripe, continuation.number
    FROM {batch} {join} event {index:event_id} ON event.id = :id
    {join} work_item {index:PRIMARY} ON work_item.ordinal = {original_item}
        AND work_item.conclusion <> {conclusion_signal}
    LEFT JOIN continuation {index:PRIMARY} ON continuation.ordinal = work_item.ordinal
    WHERE continuation.ordinal IS NOT NULL OR {is_latest}";

/// Selects an Event's replays under the same condition. The `work_type` leaves out timers.
const REPLAYS: &str = "
    SELECT work_item.id, continuation.stripe, continuation.number
    FROM {batch} {join} event {index:event_id} ON event.id = :id
    {join} work_item AS original {index:PRIMARY} ON original.ordinal = {original_item} AND original.replayed_at IS NOT NULL
    {join} work_item {indexed_by:work_item_replays} ON work_item.replay_event = event.ordinal
        AND work_item.work_type = {connector_event}
    LEFT JOIN continuation {index:PRIMARY} ON continuation.ordinal = work_item.ordinal
    WHERE continuation.ordinal IS NOT NULL OR {is_latest}";

const WITH_STATUS: &str = "
    SELECT id FROM {batch} {join} work_item {indexed_by:work_item_status} ON status_key = :status_key AND event_id = :id";

/// Selects the runs with a request that has been failing since `:failing_before`, is a write that has timed out
/// `:timeouts` times, or is held or blocked.
const WITH_FAILING_REQUEST: &str = "
    SELECT work_item_id FROM {batch} {join} message {indexed_by:message_failing_event} ON failing_event = :id
        AND (failing_since <= :failing_before OR failing_since >= {held_from} OR unfinished_writes >= :timeouts)";

const ORDINALS_WITH_STATUS: &str = "
    SELECT id, ordinal, created_at
    FROM {batch} {join} work_item {indexed_by:work_item_status} ON status_key = :status_key AND event_id = :id";

/// Selects the failed runs behind which others wait until an operator replays or skips them.
const FAILED_HEADS: &str = "
    SELECT id FROM {batch} {join} work_item {indexed_by:work_item_status} ON status_key = :status_key AND event_id = :id
    WHERE {has_followers}";

/// Selects the runs that are live, failed or replayed, and those that have ended since. It is one statement, so that a run
/// which ends meanwhile is in one of its parts.
///
/// The keys of all those statuses are below that of `succeeded`, and `retention_key` is the finish time.
const ACTIVE: &str = "
    SELECT id FROM (SELECT event_id AS id FROM work_item {indexed_by:work_item_status}
        WHERE status_key < :succeeded ORDER BY status_key LIMIT :limit) AS unfinished
    UNION ALL
    SELECT id FROM (SELECT event_id AS id FROM work_item {indexed_by:work_item_retention}
        WHERE retention_key >= :since ORDER BY retention_key LIMIT :limit) AS finished";

/// A held request comes first, because `uncertain` has the highest code among the unfinished states.
const FAILING_REQUEST: &str = "
    SELECT {message_entry}, shard, status, error, {retried_since} AS failing_since
    FROM message {indexed_by:message_failing_event}
    WHERE failing_event = :event AND work_item_id = :run ORDER BY state DESC LIMIT 1 {union_all}";

const HELD_STEPS: &str = "
    SELECT work_item_id, id, step, failed_attempts, destination, method, path, admitted_at, expire_at
    FROM message {indexed_by:message_failing_event} {join} message_payload AS payload ON payload.ordinal = message.ordinal
    WHERE failing_event = :event AND work_item_id = :run AND state = {message_uncertain}
    ORDER BY step LIMIT :limit {union_all}";

const REQUEST_OF_STEP: &str = "
    SELECT {message_entry}, shard, status, error, {retried_since} AS failing_since FROM message
    WHERE message.id = (SELECT own.message_id FROM step AS own WHERE own.work_item_id = :run AND own.number = :number)
    LIMIT 1 {union_all}";

const UNFINISHED_STATUSES: [RunStatus; 5] =
    [RunStatus::Queued, RunStatus::Running, RunStatus::Waiting, RunStatus::Retrying, RunStatus::Cancelling];

/// Precedes the IDs of all runs.
const NO_RUN: WorkItemId = WorkItemId::from_bytes([0; 16]);

/// Where a list of runs goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunCursor {
    /// The Event at which the page has ended.
    pub event: EventId,
    /// The last run of that Event on the page, or zeros if the page has covered all of them.
    pub run: WorkItemId,
    /// Describes what the first page could see, among the runs of all tenants.
    pub horizon: [u8; horizon::ENCODED_BYTES],
}

/// A position in a list of runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    event: EventId,
    run: WorkItemId,
}

impl Position {
    /// Returns the position that precedes all runs of `event`.
    const fn start_of(event: EventId) -> Self {
        Self { event, run: NO_RUN }
    }
}

/// A run, with what a caller needs to authorize and to diagnose it.
#[derive(Debug, Clone)]
pub struct StoredRun {
    /// The run. If it waits for a request, the reason is [`WaitReason::Request`], whatever delays that request. The
    /// caller can find a more precise reason with `request`.
    pub listed: ListedRun,
    /// How it began.
    pub start: RunStart,
    /// What has created its latest WorkItem, such as a webhook or a timer. That decides whether the run has to wait
    /// while its tenant is over its quota.
    pub origin: RunOrigin,
    /// The request that it waits for, if that has been queued as a message. One that could be sent at once has none.
    pub request: Option<PendingRequest>,
    /// Its connections.
    pub accounts: AccountStamp,
    /// The ordinal of its latest WorkItem.
    item_ordinal: i64,
    /// When that was created.
    item_created_at: Timestamp,
}

impl StoredRun {
    /// Returns `true` if it has not ended, and is among the `restored` work.
    pub fn is_among(&self, restored: RestoredWork) -> bool {
        !self.listed.run.status.is_terminal() && restored.has_run(self.item_ordinal, self.item_created_at)
    }
}

/// How a run began.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunStart {
    /// Its pack.
    pub pack: PackName,
    /// The flow, schedule or route.
    pub flow: RouteName,
    /// The origin of its first WorkItem.
    pub origin: RunOrigin,
    /// The dedup key of that WorkItem's Event.
    pub dedup_key: String,
    /// The generation that has accepted that Event, and the one that has executed the WorkItem.
    pub generations: [Option<GenerationNumber>; 2],
}

impl RunStart {
    /// Returns `true` if its Event came from the API.
    ///
    /// The host itself starts flows when a tenant connects or disconnects an account. Their keys have a prefix that
    /// extends the API's, and must be excluded.
    pub fn is_from_api(&self) -> bool {
        self.dedup_key.starts_with(API_KEY_PREFIX) && !self.dedup_key.starts_with(CONNECTION_KEY_PREFIX)
    }

    /// Returns `true` if it came from the API, for a flow that is offered there or was when the run began.
    pub fn is_offered_flow(&self, offers: &[Arc<Offer>]) -> bool {
        self.is_from_api() && offers.iter().any(|offer| self.falls_under(offer) && offer.flows.contains(&self.flow))
    }

    /// Returns `true` if an application could have started it: as an offered flow or schedule.
    fn is_offered(&self, offers: &[Arc<Offer>]) -> bool {
        let is_tick = matches!(self.origin, RunOrigin::Schedule | RunOrigin::Api)
            && offers.iter().any(|offer| self.falls_under(offer) && offer.schedules.contains(&self.flow));
        is_tick || self.is_offered_flow(offers)
    }

    fn falls_under(&self, offer: &Offer) -> bool {
        (offer.generation.is_none() || self.generations.contains(&offer.generation)) && offer.pack == self.pack
    }
}

row_struct! {
    /// The message of a step that a run waits for.
    #[derive(Debug, Clone)]
    pub struct PendingRequest {
        /// The message as it is seen by its shard.
        pub entry: MessageEntry,
        /// The shard that it belongs to.
        pub shard: ShardId,
        /// The HTTP status that its last attempt has received.
        pub status: Option<u16>,
        /// The error of that attempt.
        pub error: Option<String>,
        /// When its first failed attempt began.
        pub failing_since: Option<Timestamp>,
    }
}

impl PendingRequest {
    /// Describes the last attempt. If that got a response, its error may quote the provider, which not every caller may
    /// read, and so is left out.
    fn describe_failure(&self) -> String {
        let destination = &self.entry.destination;
        match self.status {
            Some(status) => format!("`{destination}` responded with {status}"),
            None => format!("`{destination}`: {}", self.error.as_deref().unwrap_or("no response")),
        }
    }
}

row_struct! {
    /// A run that still lacks its payloads and its pending step.
    struct RunRow {
        run: StoredRun,
        requested_id: WorkItemId,
        requested_event: EventId,
        event_ordinal: i64,
        state: WorkState,
        failure_class: Option<FailureClass>,
        parent_id: Option<WorkItemId>,
        /// The parent of the Event's original WorkItem.
        first_parent_id: Option<WorkItemId>,
    }
}

row_struct! {
    struct Payloads {
        result: Option<Bytes>,
        progress: Option<Bytes>,
    }
}

/// One page of a search.
struct Search<'a> {
    filter: &'a RunFilter,
    /// The exclusive end of the page. It can lie between two runs of one Event, which the indexes cannot express.
    end: Position,
    horizon: Horizon,
    /// The restored work, if it is held and the filter asks for stuck runs.
    restored: Option<RestoredWork>,
}

impl Queries<'_> {
    /// Looks up a run by the ID of any of its WorkItems. Returns `None` also if its latest has been deleted.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn run(self, id: WorkItemId) -> Result<Option<StoredRun>, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        let rows: Vec<RunRow> = connection.query_all(query!(RUN, id)).await?;
        Ok(describe(&mut connection, rows, u32::MAX).await?.pop())
    }

    /// Like [`Self::run`], but only returns how the run began.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn run_start(self, id: WorkItemId) -> Result<Option<RunStart>, StoreError> {
        self.store.query_optional(query!(RUN, id)).await
    }

    /// Returns the first `limit` held steps of a run, whatever the run is doing.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn held_steps(self, run: &ListedRun, limit: usize) -> Result<Vec<HeldStep>, StoreError> {
        self.store.query_all(query!(HELD_STEPS, event = run.event_id, run = run.run.execution_id, limit)).await
    }

    /// Lists runs, newest first. A short or empty page is not necessarily the last; check [`Page::next`].
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn list_runs(
        self,
        filter: &RunFilter,
        page: PageRequest<RunCursor>,
    ) -> Result<Page<StoredRun, RunCursor>, StoreError> {
        let restored = self.store.tenants().directory().restored_work();
        Ok(list(&mut self.store.read_connection().await?.connection(), filter, restored, page).await?)
    }
}

pub(crate) async fn list(
    connection: &mut Connection<'_>,
    filter: &RunFilter,
    restored: Option<RestoredWork>,
    page: PageRequest<RunCursor>,
) -> Result<Page<StoredRun, RunCursor>, SqlError> {
    let start = Position::start_of(filter.since.map_or(EventId::from_bytes([0; 16]), first_id_at));
    let mut end = Position::start_of(filter.until.map_or(EventId::from_bytes([u8::MAX; 16]), first_id_at));
    let horizon = match page.after {
        Some(RunCursor { event, run, horizon }) => {
            end = end.min(Position { event, run });
            Horizon::decode(horizon)
        }
        None => Horizon::read(connection).await?,
    };
    let everything = vec![all_events(connection.engine())];
    let limit = page.limit.clamp(1, PAGE_ROWS_MAX) as usize;
    let restored = filter.stuck_at.and(restored);
    let search = Search { filter, end, horizon, restored };
    let sources = sources(filter, restored, page.after.map(|_| horizon));
    let Page { mut items, next } = scan::search(connection, &search, sources, everything, start..end, limit).await?;
    let next = next.map(|Position { event, run }| RunCursor { event, run, horizon: horizon.encode() });
    // The IDs of one millisecond are in random order, except for those of one webhook. Within the page, such Events are
    // therefore sorted by their ordinals, which are allocated as they are stored.
    items.sort_by_key(|row| Reverse((row.run.listed.event_id.time(), row.event_ordinal)));
    Ok(Page { items: describe(connection, items, LISTED_RESULT_BYTES_MAX).await?, next })
}

/// Returns the sources of all filters but the period. `horizon` is set from the second page on.
fn sources(filter: &RunFilter, restored: Option<RestoredWork>, horizon: Option<Horizon>) -> Vec<Source> {
    // Every field is named, so that a new filter does not compile without an index.
    let RunFilter {
        tenant,
        connection,
        pack,
        flow,
        status,
        stuck_at,
        failure,
        tag,
        source_key,
        waiting_for,
        parent,
        active_since,
        followed_by,
        since: _,
        until: _,
    } = filter;
    let owner = tenant.as_ref().zip(connection.as_ref()).map(|(tenant, connection)| owner_key(tenant, connection));
    let ranges = [
        owner.map(|owner| events_with("event {indexed_by:event_by_owner}", "owner_key", owner)),
        tenant.as_ref().map(|tenant| events_with("event {indexed_by:event_by_tenant}", "tenant", tenant)),
        pack.as_ref().map(|pack| events_with("event {indexed_by:event_by_pack}", "pack_name", pack)),
        source_key.as_deref().map(|key| events_with("event {indexed_by:event_by_source}", "source_key", key)),
        tag.as_deref().map(|tag| references_with("run_tag {indexed_by:run_tag_event}", "tag", tag)),
        failure.map(|class| references_with("work_item {indexed_by:work_item_failure}", "failure_class", class)),
        parent.map(|run| references_with("work_item {indexed_by:work_item_parent}", "parent_id", run)),
    ];
    let mut sources = Vec::from_iter(ranges.into_iter().flatten().map(Source::from));
    if let Some(status) = *status {
        let mut source = status_source(status);
        // The replay of a run that is done is another run, but hides the status of the first from the index.
        if matches!(status, RunStatus::Succeeded | RunStatus::Ignored | RunStatus::Cancelled) {
            source.ranges.push(references_with("work_item {indexed_by:work_item_status}", "status_key", REPLAYED_KEY));
        }
        // The index has the status of a run that has continued only under its new Event.
        if let (Some(horizon), RunStatus::Queued | RunStatus::Running | RunStatus::Waiting) = (horizon, status) {
            source.lookups.extend(horizon.later_predecessors());
        }
        sources.push(source);
    }
    if stuck_at.is_some() {
        let mut source = status_source(RunStatus::Failed);
        source.ranges.push(failing_requests());
        if restored.is_some() {
            source.ranges.extend(UNFINISHED_STATUSES.into_iter().flat_map(|status| status_source(status).ranges));
        }
        sources.push(source);
    }
    if waiting_for.is_some() {
        // Waits are indexed only by a digest, which includes their name.
        let mut source = status_source(RunStatus::Waiting);
        source.ranges.extend(status_source(RunStatus::Cancelling).ranges);
        sources.push(source);
    }
    if let Some(flow) = flow {
        sources.push(flow_source(BTreeSet::from([flow])));
    } else if let Some(flows) = followed_by.as_ref().and_then(RunFollower::flows) {
        sources.push(flow_source(flows));
    }
    if let Some(since) = *active_since {
        let active = query!(ACTIVE, since, succeeded = status_key(RunStatus::Succeeded), limit = LOOKUP_ROWS_MAX);
        sources.push(Source { ranges: Vec::new(), lookups: vec![active] });
    }
    sources
}

/// Returns the source of the runs that began with one of `flows`, and may have continued as others.
fn flow_source(flows: BTreeSet<&RouteName>) -> Source {
    let mut ranges = Vec::new();
    for flow in flows {
        ranges.push(events_with("event {indexed_by:event_by_route}", "route", flow));
        ranges.push(events_with("event {indexed_by:event_by_chain_route}", "chain_route", flow));
    }
    Source { ranges, lookups: Vec::new() }
}

impl Listing for Search<'_> {
    type Position = Position;
    type Item = RunRow;

    fn read(engine: Engine, range: &Range, before: Position, limit: usize) -> Query {
        // A page that has ended with a run may have left out others of the same Event.
        let includes_event = before.run != NO_RUN;
        let end = u128::from_be_bytes(*before.event.as_bytes()).saturating_add(includes_event.into());
        range.ids_below(engine, EventId::from_bytes(end.to_be_bytes()), limit)
    }

    fn position(row: &Row) -> Result<Option<Position>, SqlError> {
        Ok(row.get::<Option<EventId>>("id")?.map(Position::start_of))
    }

    async fn load(
        &self,
        connection: &mut Connection<'_>,
        positions: Vec<Position>,
    ) -> Result<Vec<(Position, RunRow)>, SqlError> {
        let events = BTreeSet::from_iter(positions.into_iter().map(|position| position.event));
        let events = self.horizon.without_later_successors(connection, events).await?;
        let troubled = troubled_candidates(self.filter, &events);
        let seeks_trouble = troubled.is_some();
        let mut candidates = match troubled {
            Some(lookups) => connection.query_all(lookups).await?,
            None => self.positioned_at(connection, &events).await?,
        };
        let mut failed_heads = BTreeSet::new();
        if self.filter.stuck_at.is_some() {
            let status_key = status_key(RunStatus::Failed);
            let lookups = Vec::from_iter(events.iter().map(|&id| query!(FAILED_HEADS, id, status_key)));
            failed_heads.extend(connection.query_all::<WorkItemId, _>(lookups).await?);
            candidates.extend(&failed_heads);
        }
        if let Some(restored) = self.restored {
            candidates.extend(restored_runs(connection, &events, restored).await?);
        }
        let lookups = Vec::from_iter(BTreeSet::from_iter(candidates).into_iter().map(|id| query!(RUN, id)));
        let mut matches = BTreeMap::new();
        for row in connection.query_all::<RunRow, _>(lookups).await? {
            let listed = &row.run.listed;
            let position = Position { event: row.requested_event, run: listed.run.id };
            // A run that has ended may still have a request, until its steps are wound down.
            let has_ended = listed.run.status.is_terminal() && !failed_heads.contains(&row.requested_id);
            if self.filter.stuck_at.is_some() && has_ended {
                continue;
            }
            // So may a WorkItem that has continued, but the trouble of a run is that of its latest.
            if seeks_trouble && listed.event_id != position.event {
                continue;
            }
            if position < self.end && row.matches(self.filter) {
                matches.insert(position, row);
            }
        }
        if let Some(key) = &self.filter.waiting_for {
            let runs = Vec::from_iter(matches.values().map(|row| row.run.listed.run.execution_id));
            let waiting = summary::waiting_for_key(connection, runs, key).await?;
            matches.retain(|_, row| waiting.contains(&row.run.listed.run.execution_id));
        }
        if let Some(follower) = &self.filter.followed_by {
            let runs = Vec::from_iter(matches.values().map(|row| (row.run.listed.run.execution_id, &row.run.start)));
            let followed = followed(connection, follower, &runs).await?;
            matches.retain(|_, row| followed.contains(&row.run.listed.run.execution_id));
        }
        Ok(Vec::from_iter(matches))
    }
}

impl Search<'_> {
    /// Returns the WorkItems of `events` that are the latest of their chains, or have continued since the first page.
    async fn positioned_at(
        &self,
        connection: &mut Connection<'_>,
        events: &BTreeSet<EventId>,
    ) -> Result<Vec<WorkItemId>, SqlError> {
        let mut lookups = Vec::from_iter(events.iter().map(|&id| query!(ORIGINAL, id)));
        lookups.extend(events.iter().map(|&id| query!(REPLAYS, id)));
        let mut found: Vec<(WorkItemId, Option<u32>, Option<i64>)> =
            connection.query(lookups).await?.all(columns!(id, stripe, number))?;
        found.retain(|&(_, stripe, number)| {
            stripe.zip(number).is_none_or(|(stripe, number)| self.horizon.precedes(stripe, number))
        });
        Ok(found.into_iter().map(|(id, ..)| id).collect())
    }
}

/// Returns the unfinished WorkItems of `events` that are among the `restored` work.
async fn restored_runs(
    connection: &mut Connection<'_>,
    events: &BTreeSet<EventId>,
    restored: RestoredWork,
) -> Result<Vec<WorkItemId>, SqlError> {
    let mut lookups = Vec::new();
    for status_key in UNFINISHED_STATUSES.map(status_key) {
        lookups.extend(events.iter().map(|&id| query!(ORDINALS_WITH_STATUS, id, status_key)));
    }
    let mut runs: Vec<(WorkItemId, i64, Timestamp)> =
        connection.query(lookups).await?.all(columns!(id, ordinal, created_at))?;
    runs.retain(|&(_, ordinal, created_at)| restored.has_run(ordinal, created_at));
    Ok(runs.into_iter().map(|(id, ..)| id).collect())
}

/// Selects the WorkItems of `events` that may match, if the filter asks for stuck, failed or retrying runs. Those have
/// indexes, which also find the runs of timers. An Event can have any number of timers, so other searches omit them.
fn troubled_candidates(filter: &RunFilter, events: &BTreeSet<EventId>) -> Option<Vec<Query>> {
    let mut lookups = Vec::new();
    if let Some(now) = filter.stuck_at {
        let failing_before = now - STUCK_AFTER;
        let timeouts = STUCK_AFTER_TIMEOUTS;
        lookups.extend(events.iter().map(|&id| query!(WITH_FAILING_REQUEST, id, failing_before, timeouts)));
    } else if let Some(status @ (RunStatus::Failed | RunStatus::Retrying)) = filter.status {
        lookups.extend(events.iter().map(|&id| query!(WITH_STATUS, id, status_key = status_key(status))));
        if status == RunStatus::Retrying {
            // A run that waits for a request which is being retried counts as retrying too, however briefly that has
            // been failing.
            let failing_before = Timestamp::MAX;
            lookups.extend(events.iter().map(|&id| query!(WITH_FAILING_REQUEST, id, failing_before, timeouts = 0_u32)));
        }
    } else {
        return None;
    }
    Some(lookups)
}

impl RunRow {
    fn matches(&self, filter: &RunFilter) -> bool {
        let StoredRun { listed: ListedRun { run, source_key, tags, .. }, .. } = &self.run;
        admits(&filter.tenant, Some(&run.tenant))
            && admits(&filter.connection, run.connection.as_ref())
            && admits(&filter.pack, Some(&run.pack))
            && admits(&filter.flow, Some(&run.flow))
            && admits(&filter.status, Some(&run.status))
            && admits(&filter.failure, self.failure_class.as_ref())
            && admits(&filter.source_key, source_key.as_ref())
            // The replay of a parent takes over its children, and the replay of a child need not have a parent.
            && (admits(&filter.parent, self.parent_id.as_ref()) || filter.parent == self.first_parent_id)
            && filter.tag.as_ref().is_none_or(|tag| tags.contains(tag))
            && filter.active_since.is_none_or(|since| run.finished_at.is_none_or(|finished_at| finished_at >= since))
    }
}

/// Adds the results and the progress of runs, and the steps that they wait for.
async fn describe(
    connection: &mut Connection<'_>,
    rows: Vec<RunRow>,
    result_bytes_max: u32,
) -> Result<Vec<StoredRun>, SqlError> {
    let mut payloads = Vec::new();
    let mut failing = Vec::new();
    let mut suspended = Vec::new();
    for RunRow { run: StoredRun { listed, .. }, state, .. } in &rows {
        let id = listed.run.execution_id;
        payloads.push(query!(PAYLOADS, id, bytes_max = result_bytes_max));
        if *state == WorkState::Waiting {
            suspended.push(id);
            failing.push(query!(FAILING_REQUEST, event = listed.event_id, run = id));
        }
    }
    let mut steps = summary::awaited_steps(connection, suspended).await?;
    let mut requests = Vec::new();
    for (&run, wait) in &steps {
        if wait.kind == StepKind::Request {
            requests.push(query!(REQUEST_OF_STEP, run, number = wait.step));
        }
    }
    let mut reads = ReadBatch::default();
    let payloads = reads.add(payloads);
    // A run can wait for several requests, and a failing one says the most about it. Those are read last, so that they
    // replace the other request of their run in the map.
    let requests = reads.add(requests.into_iter().chain(failing));
    let results = reads.fetch(connection).await?;
    let mut payloads = HashMap::<WorkItemId, Payloads>::from_iter(results.read_with(payloads, columns!(id, payloads))?);
    let mut requests =
        HashMap::<WorkItemId, PendingRequest>::from_iter(results.read_with(requests, columns!(work_item_id, request))?);

    let mut runs = Vec::from_iter(rows.into_iter().map(|row| row.run));
    let mut held = held_steps(connection, &runs, &requests).await?;
    for StoredRun { listed: ListedRun { run, request_error, .. }, request, .. } in &mut runs {
        if let Some(Payloads { result, progress }) = payloads.remove(&run.execution_id) {
            run.progress = progress.as_deref().map(RawJson::new);
            // It may have ended since its status was read.
            if run.status.is_terminal() {
                run.result = result.as_deref().map(RawJson::new);
            }
        }
        *request = requests.remove(&run.execution_id);
        if let Some(request) = request {
            *request_error = request.failing_since.map(|_| request.describe_failure());
            let target = Some(request.entry.destination.to_string());
            let held = held.remove(&run.execution_id).unwrap_or_default();
            run.waiting = Some(Waiting { held, ..Waiting::new(WaitReason::Request, target, None) });
        } else if let Some(wait) = steps.remove(&run.execution_id) {
            run.waiting = Some(waiting_for_step(wait));
        }
    }
    Ok(runs)
}

/// Returns the held steps of those `runs` whose request in `requests` is one.
async fn held_steps(
    connection: &mut Connection<'_>,
    runs: &[StoredRun],
    requests: &HashMap<WorkItemId, PendingRequest>,
) -> Result<HashMap<WorkItemId, Vec<HeldStep>>, SqlError> {
    let mut lookups = Vec::new();
    for StoredRun { listed, .. } in runs {
        let run = listed.run.execution_id;
        if requests.get(&run).is_some_and(|request| request.entry.state == MessageState::Uncertain) {
            lookups.push(query!(HELD_STEPS, event = listed.event_id, run, limit = SHOWN_HELD_STEPS_MAX));
        }
    }
    let mut steps: Vec<(WorkItemId, HeldStep)> = connection.query(lookups).await?.all(columns!(work_item_id, held))?;
    steps.sort_unstable_by_key(|(_, held)| held.step);
    let mut by_run = HashMap::<WorkItemId, Vec<HeldStep>>::new();
    for (run, step) in steps {
        by_run.entry(run).or_default().push(step);
    }
    Ok(by_run)
}

/// Removes the parts of a request's path or URL that can be a credential.
fn shown_path(path: &str) -> String {
    match split_origin(path) {
        ("", _) => path.split('?').next().unwrap_or_default().to_owned(),
        (origin, _) => format!("{origin}/…"),
    }
}

fn waiting_for_step(Wait { kind, target, until, .. }: Wait) -> Waiting {
    let reason = match kind {
        StepKind::Request => WaitReason::Request,
        StepKind::Sleep => WaitReason::Sleep,
        StepKind::Wait => WaitReason::Signal,
        StepKind::Call => WaitReason::Child,
        // The others end with the commit that stores them.
        _ => WaitReason::Queued,
    };
    Waiting::new(reason, (!target.is_empty()).then_some(target), until)
}

/// Returns what a WorkItem waits for in the queue, if it is there.
fn waiting_in_queue(row: &Row) -> Result<Option<Waiting>, SqlError> {
    let (reason, until) = match row.get("state")? {
        WorkState::Ready => (WaitReason::Queued, None),
        WorkState::Blocked => (WaitReason::EarlierRun, None),
        // The host makes a run wait, for example for a disabled tenant, by delaying it to a time that never comes.
        WorkState::Delayed if is_postponed(row.get("sort_key")?) => (WaitReason::Hold, None),
        WorkState::Delayed => (WaitReason::Retry, Some(row.get("run_after")?)),
        WorkState::Waiting if row.get("has_rules")? => (WaitReason::Collecting, Some(row.get("run_after")?)),
        WorkState::Waiting | WorkState::Processing | WorkState::Done | WorkState::Dead => return Ok(None),
    };
    Ok(Some(Waiting::new(reason, None, until)))
}

/// A WorkItem keeps its last failure after it has recovered, which is no error of its run.
fn error(row: &Row) -> Result<Option<Failure>, SqlError> {
    match row.get("state")? {
        WorkState::Dead => failure(row),
        WorkState::Delayed if !is_postponed(row.get("sort_key")?) => failure(row),
        _ => Ok(None),
    }
}

from_row!(|row| Run {
    id,
    tenant,
    pack,
    flow,
    connection: row.get::<AccountStamp>("accounts")?.owner.map(|owner| owner.connection),
    status,
    result: None,
    error: error(row)?,
    waiting: waiting_in_queue(row)?,
    progress: None,
    created_at,
    finished_at,
    execution_id,
    collected_by,
    displaced_by,
});

from_row!(|row| ListedRun {
    run,
    event_id,
    source_key,
    tags: tags(row)?,
    request_error: None,
    position: row.get("lane_ordinal")?
});

from_row!(|row| HeldStep {
    step: row.get::<StepTag>("step")?.number,
    attempt: row.get("failed_attempts")?,
    message_id: row.get("id")?,
    destination,
    method,
    path: Some(shown_path(&row.get::<String>("path")?)),
    sent_at: row.get("admitted_at")?,
    expire_at,
});

from_row!(|row| RunStart {
    pack,
    flow,
    origin: row.get("first_origin")?,
    dedup_key: row.get("first_key")?,
    generations: [row.get("accepted_by")?, row.get("executed_by")?],
});

from_row!(|row| StoredRun { listed, start, origin, request: None, accounts, item_ordinal, item_created_at });
