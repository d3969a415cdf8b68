//! Finds the later runs of a source, whose writes a replay could overwrite.
//!
//! Runs are compared by their *arrival*: the position in the ordering lanes that the first execution of each was given.
//! A successor or a replay thus counts as early as its run. A later run *overtakes* an earlier one if it has had an
//! effect or may yet have one, which leaves out those that have ended without success and without a write.
//!
//! No index has the finished runs of a lane, so this reads the Events with the source's key, newest first. That index
//! is shared by all tenants and scopes. A replay is therefore also refused if the search reaches its bound.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use forebay_core::model::account::AccountStamp;
use forebay_core::model::connection::StorageScope;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::{PackName, TenantName};
use forebay_sql::{Connection, ReadBatch, SqlError, from_row, query, row_struct};

use super::ReplayOutcome;
use crate::operations::query::scan::Range;

/// Number of Events that one search reads for all of its sources.
const EVENTS_MAX: usize = 16_384;
/// Number of Events in a source's first page. Each further page is this many times as large.
const PAGE_GROWTH: usize = 4;
/// How much older than a run the Event of a later one can be dated, since it is dated before it is stored.
const DATING_ERROR_MAX: Duration = Duration::from_secs(30);

const ORIGINAL: &str = "
    SELECT work_item.id FROM {batch} {join} event {index:event_id} ON event.id = :id
    {join} work_item {index:PRIMARY} ON work_item.ordinal = {original_item}";

/// The `work_type` leaves out timers.
const REPLAYS: &str = "
    SELECT work_item.id FROM {batch} {join} event {index:event_id} ON event.id = :id
    {join} work_item AS original {index:PRIMARY} ON original.ordinal = {original_item} AND original.replayed_at IS NOT NULL
    {join} work_item {indexed_by:work_item_replays} ON work_item.replay_event = event.ordinal
        AND work_item.work_type = {connector_event}";

/// Selects a WorkItem if it has had an effect, or may yet have one.
const EFFECTIVE: &str = "
    SELECT coalesce(work_item.chain_id, work_item.id) AS run, work_item.tenant, work_item.pack, event.source_key,
        work_item.accounts, coalesce(first_item.lane_ordinal, original.lane_ordinal) AS arrival
    FROM {batch} {join} work_item {index:work_item_id} ON work_item.id = :id
    {join} event {index:event_id} ON event.id = work_item.event_id
    {join} work_item AS original {index:PRIMARY} ON original.ordinal = {original_item}
    LEFT JOIN work_item AS first_item {index:work_item_id} ON first_item.id = work_item.chain_id
    WHERE work_item.state < {done} OR (work_item.state = {done} AND work_item.conclusion = {conclusion_returned})
        OR (SELECT number FROM step WHERE step.work_item_id = work_item.id AND {has_written} LIMIT 1) IS NOT NULL";

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Source {
    pub(super) tenant: TenantName,
    pub(super) pack: PackName,
    pub(super) lane_scope: StorageScope,
    pub(super) source_key: String,
}

from_row!(|row| Source { tenant, pack, lane_scope: row.get::<AccountStamp>("accounts")?.lane_scope(), source_key });

row_struct! {
    /// A run's place among those of its source.
    pub(super) struct Place {
        pub(super) source: Source,
        /// The ID of its first execution.
        pub(super) run: WorkItemId,
        pub(super) arrival: i64,
    }
}

/// What is known about the runs that overtake others.
#[derive(Default)]
pub(super) struct Overtakers {
    /// The arrival and ID of the latest such run of each source.
    latest: HashMap<Source, (i64, WorkItemId)>,
    /// For each source key whose search has not reached its first Event, the oldest one that it has read.
    searched_to: BTreeMap<String, EventId>,
}

impl Overtakers {
    /// Searches until it is known for each of `places` whether it has been overtaken.
    pub(super) async fn search(connection: &mut Connection<'_>, mut places: Vec<Place>) -> Result<Self, SqlError> {
        let mut found = Self::default();
        let end = EventId::from_bytes([u8::MAX; 16]);
        found.searched_to.extend(places.iter().map(|place| (place.source.source_key.clone(), end)));
        let mut budget = EVENTS_MAX;
        let mut limit = 1;
        while !places.is_empty() {
            let keys = BTreeMap::from_iter(
                places.iter().filter_map(|place| found.searched_to.get_key_value(&place.source.source_key)),
            );
            limit = (limit * PAGE_GROWTH).min(budget / keys.len().max(1));
            if limit == 0 {
                break;
            }
            let pages = Vec::from_iter(keys.into_iter().map(|(key, before)| (key.clone(), *before)));
            budget -= found.read_pages(connection, pages, limit).await?;
            places.retain(|place| found.check(place) == Err(ReplayOutcome::Overtaken(None)));
        }
        Ok(found)
    }

    /// Reads `limit` more Events of each key, and returns how many there were.
    async fn read_pages(
        &mut self,
        connection: &mut Connection<'_>,
        pages: Vec<(String, EventId)>,
        limit: usize,
    ) -> Result<usize, SqlError> {
        let engine = connection.engine();
        let mut reads = ReadBatch::default();
        let mut handles = Vec::new();
        for (key, before) in pages {
            let prefix = Some(("source_key", key.as_str().into()));
            let range = Range { table: "event {indexed_by:event_by_source}", prefix, key: "id" };
            handles.push((key, reads.add(range.ids_below(engine, before, limit))));
        }
        let results = reads.fetch(connection).await?;
        let mut events = Vec::new();
        for (key, handle) in handles {
            let page: Vec<EventId> = results.read(handle)?;
            match page.get(limit - 1) {
                Some(&oldest) => self.searched_to.insert(key, oldest),
                None => self.searched_to.remove(&key),
            };
            events.extend(page);
        }
        let mut lookups = Vec::from_iter(events.iter().map(|&id| query!(ORIGINAL, id)));
        lookups.extend(events.iter().map(|&id| query!(REPLAYS, id)));
        let items: Vec<WorkItemId> = connection.query_all(lookups).await?;
        let effective: Vec<Place> = connection.query_all(items.into_iter().map(|id| query!(EFFECTIVE, id))).await?;
        for place in effective {
            self.add(place);
        }
        Ok(events.len())
    }

    /// Notes a run that overtakes the earlier ones of its source.
    pub(super) fn add(&mut self, Place { source, run, arrival }: Place) {
        let latest = self.latest.entry(source).or_insert((arrival, run));
        *latest = (*latest).max((arrival, run));
    }

    /// Returns the refusal for a run that was searched for, if it has been overtaken or may have been.
    pub(super) fn check(&self, place: &Place) -> Result<(), ReplayOutcome> {
        if let Some(&(arrival, run)) = self.latest.get(&place.source)
            && arrival > place.arrival
        {
            return Err(ReplayOutcome::Overtaken(Some(run)));
        }
        let since = place.run.time() - DATING_ERROR_MAX;
        match self.searched_to.get(&place.source.source_key) {
            Some(oldest) if oldest.time() >= since => Err(ReplayOutcome::Overtaken(None)),
            Some(_) | None => Ok(()),
        }
    }
}
