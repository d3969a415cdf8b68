//! Finds what the erasure of a run covers. Both the erasure and its report use this.
//!
//! A [`Chain`] is all WorkItems of one run. [`events_of`] finds the Events of a chain and of its descendants, using the
//! ancestry that each WorkItem stores. [`Members`] loads those Events with their runs, and finds the further chains
//! that must be erased with them, such as the signals that they have sent or received.
//!
//! A signal has a WorkItem that is done from the start, so it can be listed and erased like a chain.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;

use forebay_core::model::account::AccountStamp;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::lineage::Ancestry;
use forebay_core::model::names::TenantName;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{Connection, Lock, Query, SqlError, columns, from_row, query, row_struct};

use crate::flows::disposal;
use crate::operations::retention::sorted_unique;
use crate::queue::create::EventOrdering;
use crate::queue::erased::EventIdentity;
use crate::queue::lane::LaneIds;
use crate::queue::ordinal::{WORK_TYPE, item_ordinal};

const LIST: &str = "INSERT INTO erasure (chain_id, tenant, ancestry) VALUES {batch} ON CONFLICT (chain_id) DO NOTHING";

/// Selects the Events of a chain's descendants, even if retention has deleted the runs in between.
const DESCENDANTS: &str = "
    SELECT :chain AS chain, event_id FROM work_item {indexed_by:work_item_ancestry}
    WHERE ancestry >= :start AND ancestry < :end ORDER BY ancestry LIMIT :limit {union_all}";

/// Selects the Events of a chain's WorkItems after the first: those in which its flow has continued, and an operator's
/// replays of failed ones. The last, which may be unfinished, has not continued and so comes first.
const LATER_RUNS: &str = "
    SELECT chain_id AS chain, event_id FROM work_item {indexed_by:work_item_chain}
    WHERE chain_id = :chain ORDER BY chain_id, is_continued LIMIT :limit {union_all}";

const FIRST_RUN: &str =
    "SELECT id AS chain, event_id FROM {batch} {join} work_item {index:work_item_id} ON id = :chain";

/// The join with the Event's first WorkItem is an outer one, because an Event that only an external legacy worker
/// processes has none.
const EVENTS: &str = "
    SELECT event.ordinal, event.id, event.tenant, event.route, dedup_key, key_scope, payload_digest, body_bytes,
        event.receipt, receipt.id AS receipt_id, receipt.pack, receipt.generation, original.parent_id, original.accounts,
        {event_ordering}
    FROM {batch} {join} event {index:event_id} ON event.id = :id {join} receipt ON receipt.ordinal = event.receipt
    LEFT JOIN work_item AS original ON original.ordinal = {original_item} FOR UPDATE OF event";

/// Selects an Event's replays, and the runs of its timers.
const OTHER_RUNS: &str =
    "SELECT ordinal FROM {batch} {join} work_item {index:work_item_replays} ON replay_event = :event";

const RUNS: &str = "
    SELECT ordinal, id, event_id, state, route_lane_id, source_lane_id, parent_id, tenant, ancestry,
        coalesce(chain_id, id) AS chain_id, journal_bytes, journal_bytes + journal_pruned > 0 AS has_steps,
        conclusion = {conclusion_signal} AS is_signal,
        is_continued = 1 OR chain_id IS NOT NULL OR (SELECT child.ordinal FROM work_item AS child {indexed_by:work_item_parent}
            WHERE child.parent_id = work_item.id LIMIT 1) IS NOT NULL AS has_family
    FROM {batch} {join} work_item {index:PRIMARY} ON ordinal = :ordinal";

const RECEIVED_SIGNALS: &str = "
    SELECT work_item.id AS chain_id, tenant, ancestry
    FROM {batch} {join} signal_event AS event {indexed_by:signal_event_receiver} ON consumed_by = :run
    {join} work_item {index:PRIMARY} ON work_item.ordinal = {original_item}";

const SENT_SIGNALS: &str = "
    SELECT work_item.id AS chain_id, tenant, ancestry
    FROM {batch} {join} signal_event AS event {indexed_by:signal_event_sender} ON sent_by = :run
    {join} work_item {index:PRIMARY} ON work_item.ordinal = {original_item}";

/// The runs that another has superseded or collected, or that were skipped for it, never ran and so got no tags. An
/// erasure by tag finds them only through this link.
const SUPERSEDED: &str = "
    SELECT id AS chain_id, tenant, ancestry
    FROM {batch} {join} work_item {indexed_by:work_item_superseded} ON superseded_by = :run
    AND conclusion = {conclusion_ignored}";

/// Selects the run that has collected another's Event, and so has its data.
const COLLECTOR: &str = "
    SELECT collector.id AS chain_id, collector.tenant, collector.ancestry
    FROM {batch} {join} work_item AS taken {index:work_item_id} ON taken.id = :run AND taken.is_collected = 1
    {join} work_item AS collector {index:work_item_id} ON collector.id = taken.superseded_by";

row_struct! {
    /// A chain, or a signal, whose WorkItem stands in for one.
    #[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
    pub(super) struct Chain {
        pub(super) chain_id: WorkItemId,
        pub(super) tenant: TenantName,
        ancestry: Option<Ancestry>,
    }
}

row_struct! {
    pub(super) struct Run {
        pub(super) ordinal: i64,
        pub(super) id: WorkItemId,
        event_id: EventId,
        pub(super) state: WorkState,
        pub(super) lanes: LaneIds,
        pub(super) parent_id: Option<WorkItemId>,
        chain: Chain,
        journal_bytes: u64,
        /// Whether it has steps, or had some before retention deleted (*pruned*) its journal.
        pub(super) has_steps: bool,
        pub(super) is_signal: bool,
        /// Whether its chain has other runs, or it has children.
        pub(super) has_family: bool,
    }
}

/// An Event with all its runs: the original, replays and those of timers.
pub(super) struct Member {
    pub(super) ordinal: i64,
    pub(super) receipt: i64,
    pub(super) identity: EventIdentity,
    pub(super) ordering: EventOrdering,
    /// The stamp of its first run.
    pub(super) accounts: AccountStamp,
    body_bytes: u64,
    pub(super) runs: Vec<Run>,
}

from_row!(Member { ordinal, receipt, identity, ordering, accounts, body_bytes, runs: Vec::new() });

/// Some Events, and what their runs lead to.
pub(super) struct Members {
    pub(super) events: Vec<Member>,
    /// The signals that they have sent or received, the runs that they have superseded, and their collectors.
    linked: Vec<Chain>,
}

impl Chain {
    /// Returns the write that lists it for erasure.
    pub(super) fn list(&self) -> Query {
        query!(
            LIST,
            chain_id = self.chain_id,
            tenant = &self.tenant,
            ancestry = self.ancestry.as_ref().map(Ancestry::encode)
        )
    }
}

/// Returns some Events of each chain that has any: its first, and up to `limit` each of its later ones and its descendants.
pub(super) async fn events_of(
    connection: &mut Connection<'_>,
    chains: &[Chain],
    limit: usize,
) -> Result<BTreeMap<WorkItemId, Vec<EventId>>, SqlError> {
    // Whatever can start a run is read before that run, so that a family never appears to be empty while it grows.
    let mut lookups = Vec::from_iter(chains.iter().map(|chain| query!(FIRST_RUN, chain = chain.chain_id)));
    lookups.extend(chains.iter().map(|chain| query!(LATER_RUNS, chain = chain.chain_id, limit)));
    for Chain { chain_id, ancestry, .. } in chains {
        let Range { start, end } = ancestry.clone().unwrap_or_default().below(*chain_id).key_range();
        lookups.push(query!(DESCENDANTS, chain = *chain_id, start, end, limit));
    }
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for (chain, event) in connection.query(lookups).await?.all(columns!(chain, event_id))? {
        found.entry(chain).or_default().push(event);
    }
    Ok(found)
}

impl Members {
    /// Loads those of the Events that exist, and takes `lock` on them.
    pub(super) async fn load(connection: &mut Connection<'_>, ids: Vec<EventId>, lock: Lock) -> Result<Self, SqlError> {
        let lookups = sorted_unique(ids).into_iter().map(|id| query!(EVENTS, id).with_lock(lock));
        let mut events: Vec<Member> = connection.query_all(lookups).await?;
        let lookups = Vec::from_iter(events.iter().map(|event| query!(OTHER_RUNS, event = event.ordinal)));
        let mut ordinals: Vec<i64> = connection.query_all(lookups).await?;
        ordinals.extend(events.iter().map(|event| item_ordinal(event.ordinal, WORK_TYPE)));
        let runs: Vec<Run> = connection.query_all(ordinals.into_iter().map(|ordinal| query!(RUNS, ordinal))).await?;
        // A run sends and receives signals only through steps.
        let with_steps = Vec::from_iter(runs.iter().filter(|run| run.has_steps).map(|run| run.id));
        let mut lookups = Vec::from_iter(with_steps.iter().map(|&run| query!(RECEIVED_SIGNALS, run)));
        lookups.extend(with_steps.iter().map(|&run| query!(SENT_SIGNALS, run)));
        let mut by_event = HashMap::<_, Vec<_>>::new();
        for run in runs {
            by_event.entry(run.event_id).or_default().push(run);
        }
        for event in &mut events {
            event.runs = by_event.remove(&event.identity.id).unwrap_or_default();
        }
        let runs = || events.iter().flat_map(|event| &event.runs);
        lookups.extend(runs().map(|run| query!(SUPERSEDED, run = run.id)));
        lookups.extend(runs().map(|run| query!(COLLECTOR, run = run.id)));
        let linked = connection.query_all(lookups).await?;
        Ok(Self { events, linked })
    }

    pub(super) fn runs(&self) -> impl Iterator<Item = &Run> {
        self.events.iter().flat_map(|event| &event.runs)
    }

    /// Returns a chain for each Event that has a run: that of its original, which is deleted last.
    pub(super) fn own_chains(&self) -> Vec<Chain> {
        // Replays and the runs of timers have negative ordinals.
        self.runs().filter(|run| run.ordinal > 0).map(|run| run.chain.clone()).collect()
    }

    /// Returns the chains that may have further Events to erase: those of the runs that have a family, and the linked
    /// ones.
    pub(super) fn derived_chains(&self) -> BTreeSet<Chain> {
        let chains = self.runs().filter(|run| run.has_family).map(|run| &run.chain);
        chains.chain(&self.linked).cloned().collect()
    }
}

impl Member {
    /// Returns the size that its deletion adds to a transaction.
    pub(super) fn weight(&self) -> u64 {
        self.body_bytes + self.runs.iter().map(|run| disposal::weight(run.journal_bytes)).sum::<u64>()
    }
}
