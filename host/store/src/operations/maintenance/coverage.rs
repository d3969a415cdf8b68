//! Detects and repairs *coverage gaps*: Events that have no WorkItem (their row in the queue), and so would never be
//! processed.
//!
//! `forebay doctor` and `forebay migrate` scan all Events in windows of ordinals. Running hosts use the same queries
//! incrementally, in `readiness`. A repair locks the same tenant, generation and Event rows as the transaction that
//! stores a webhook, and acts on their latest versions, so it is safe to run while hosts are using the database.
//!
//! An Event's receipt names the generation that has admitted it. The new WorkItem follows the rules that this
//! generation's manifest has for the Event's route.

use std::collections::{BTreeMap, HashMap, HashSet};

use forebay_core::health::Finding;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::model::pack::{Coalescing, GenerationNumber};
use forebay_core::model::queue::QueueClass;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_sql::sequences::Sequences;
use forebay_sql::{Connection, Lock, SqlError, columns, database_now, from_row, query};

use crate::StoreError;
use crate::commit::repair::in_transaction;
use crate::commit::transaction::authority::Authority;
use crate::commit::transaction::{Scope, Transaction};
use crate::queue::create::{EventOrdering, NewRun, Origin, create_runs};
use crate::queue::lane::Lanes;
use crate::queue::ordinal::WORK_TYPE;

/// Maximum number of Event ids listed in a [`CoverageGap`]. The count is not limited.
pub(crate) const GAP_EVENTS_SHOWN_MAX: usize = 20;

/// Number of Event ordinals scanned per statement.
const WINDOW_ORDINALS: i64 = 20_000;

/// Maximum number of Events repaired per transaction. Small, because running hosts wait for the locks.
const REPAIR_EVENTS_MAX: usize = 500;

/// Route settings needed to recreate a WorkItem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RouteRules {
    /// Whether later events of a source supersede earlier ones.
    pub coalescing: Coalescing,
    /// The priority of the route's runs, if it does not depend on the request.
    pub queue_class: QueueClass,
}

/// Callback that extracts the route rules from a manifest.
pub type RouteRulesParser<'r> = &'r (dyn Fn(&str) -> BTreeMap<RouteName, RouteRules> + Sync);

/// Route rules, cached per generation.
struct RulesCache<'r> {
    parse: RouteRulesParser<'r>,
    cache: HashMap<(PackName, GenerationNumber), BTreeMap<RouteName, RouteRules>>,
}

/// Summary of the Events that have no WorkItem.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct CoverageGap {
    /// Total number of such Events.
    pub(crate) events: u64,
    /// The oldest Events, at most [`GAP_EVENTS_SHOWN_MAX`].
    pub(crate) oldest: Vec<EventId>,
}

impl CoverageGap {
    pub(crate) fn finding(&self) -> Finding {
        if self.events == 0 {
            return Finding::ok("coverage", "every event has a run");
        }
        let ids: Vec<String> = self.oldest.iter().map(ToString::to_string).collect();
        let ellipsis = if self.events > self.oldest.len() as u64 { ", .." } else { "" };
        gap_finding(format!(
            "{} events have no run and will not be processed: {}{ellipsis}",
            self.events,
            ids.join(", ")
        ))
    }
}

/// Reports Events without a WorkItem, which both the full and the incremental scan can find.
pub(super) fn gap_finding(detail: String) -> Finding {
    Finding::critical("coverage", detail).with_remedy("run `forebay migrate` to create the missing runs")
}

/// Result of a coverage repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CoverageRepair {
    /// Number of Events for which a WorkItem was created.
    pub repaired: u64,
    /// Number of Events skipped because their tenant or generation does not exist.
    pub skipped: u64,
}

const MANIFEST: &str = "SELECT manifest FROM generation WHERE pack = :pack AND number = :number";

const BOUNDS: &str = "SELECT min(ordinal) AS lowest, max(ordinal) AS highest FROM event";

/// While a pack takes over from a legacy worker, some Events are left to that worker and deliberately have no WorkItem.
/// They have `mirror = 'none'`, and are not repaired here.
const GAP: &str = "
    SELECT event.ordinal, event.id FROM event LEFT JOIN work_item ON work_item.ordinal = {original_item}
    WHERE event.ordinal >= :first AND event.ordinal < :end AND work_item.ordinal IS NULL
        AND NOT EXISTS (SELECT 1 FROM legacy_event WHERE legacy_event.ordinal = event.ordinal AND mirror = 'none')
    ORDER BY event.ordinal";

const UNCOVERED: &str = "
    SELECT event.ordinal, event.id, event.tenant, event.route, event.source_key, receipt.pack, receipt.generation,
        receipt.in_route_lane, event.owner_stamp,
        EXISTS (SELECT 1 FROM legacy_event WHERE legacy_event.ordinal = event.ordinal) AS is_mirror
    FROM {batch} {join} event ON event.ordinal = :ordinal
    {join} receipt ON receipt.ordinal = event.receipt
    LEFT JOIN work_item ON work_item.ordinal = {original_item}
    WHERE work_item.ordinal IS NULL
    FOR UPDATE OF event";

/// An Event without a WorkItem.
pub(crate) struct UncoveredEvent {
    pub(crate) ordinal: i64,
    pub(crate) id: EventId,
    tenant: TenantName,
    route: RouteName,
    source_key: Option<String>,
    /// Whether its run must wait for the earlier runs of its route.
    in_route_lane: bool,
    pub(crate) scope: Scope,
    /// Whether a legacy worker can claim the Event too. Its WorkItem must then be marked, so that only one of them runs
    /// it.
    is_mirror: bool,
    owner_stamp: AccountStamp,
}

/// Scans all Events for missing WorkItems, one ordinal window per statement.
pub(crate) async fn gap(connection: &mut Connection<'_>) -> Result<CoverageGap, StoreError> {
    let mut gap = CoverageGap::default();
    for window in windows(connection).await? {
        let missing = scan_window(connection, window, window + WINDOW_ORDINALS).await?;
        gap.events += missing.len() as u64;
        let remaining = GAP_EVENTS_SHOWN_MAX - gap.oldest.len();
        gap.oldest.extend(missing.into_iter().take(remaining).map(|(_, id)| id));
    }
    Ok(gap)
}

/// Creates the missing WorkItems in bounded transactions, using the rules of the generation that admitted each Event.
pub(crate) async fn repair(
    connection: &mut Connection<'_>,
    env: &Env,
    rules: RouteRulesParser<'_>,
) -> Result<CoverageRepair, StoreError> {
    let mut rules = RulesCache { parse: rules, cache: HashMap::new() };
    let mut sequences = Sequences::load(connection).await?;
    let mut repair = CoverageRepair::default();
    for window in windows(connection).await? {
        let missing = scan_window(connection, window, window + WINDOW_ORDINALS).await?;
        for batch in missing.chunks(REPAIR_EVENTS_MAX) {
            let ordinals: Vec<i64> = batch.iter().map(|(ordinal, _)| *ordinal).collect();
            rules.load(connection, &ordinals).await?;
            // The host allocates the keys of new rows itself, and must reserve them before the transaction begins.
            sequences.reserve(connection, ordinals.len(), None).await?;
            let body = async |tx: &mut Transaction<'_>| repair_batch(tx, ordinals.clone(), env, &rules).await;
            let result = in_transaction(connection, &mut sequences, body).await?;
            repair.repaired += result.repaired;
            repair.skipped += result.skipped;
        }
    }
    Ok(repair)
}

/// Returns the first ordinal of each scan window.
async fn windows(connection: &mut Connection<'_>) -> Result<impl Iterator<Item = i64> + use<>, StoreError> {
    let (first, last) = bounds(connection).await?.unwrap_or((0, -1));
    let size = usize::try_from(WINDOW_ORDINALS).unwrap_or(usize::MAX);
    Ok((first..=last).step_by(size))
}

/// Returns the lowest and highest Event ordinal, or `None` if there are no Events.
pub(crate) async fn bounds(connection: &mut Connection<'_>) -> Result<Option<(i64, i64)>, StoreError> {
    let (first, last): (Option<i64>, Option<i64>) =
        connection.query(query!(BOUNDS)).await?.one(columns!(lowest, highest))?;
    Ok(first.zip(last))
}

/// Returns the ordinals in `first..end` of Events that have no WorkItem.
pub(crate) async fn missing(connection: &mut Connection<'_>, first: i64, end: i64) -> Result<Vec<i64>, StoreError> {
    Ok(scan_window(connection, first, end).await?.into_iter().map(|(ordinal, _)| ordinal).collect())
}

/// Loads those of the given Events that have no WorkItem.
pub(crate) async fn load_uncovered(
    connection: &mut Connection<'_>,
    ordinals: Vec<i64>,
) -> Result<Vec<UncoveredEvent>, SqlError> {
    connection.query_all(ordinals.into_iter().map(|ordinal| query!(UNCOVERED, ordinal).with_lock(Lock::None))).await
}

async fn scan_window(connection: &mut Connection<'_>, first: i64, end: i64) -> Result<Vec<(i64, EventId)>, StoreError> {
    Ok(connection.query(query!(GAP, first, end)).await?.all(columns!(ordinal, id))?)
}

/// Creates WorkItems for those of the given Events that still have none.
async fn repair_batch(
    tx: &mut Transaction<'_>,
    ordinals: Vec<i64>,
    env: &Env,
    rules: &RulesCache<'_>,
) -> Result<CoverageRepair, SqlError> {
    // Tenants and generations precede Events in the lock order, so a read without locks must find them first.
    let snapshot = load_uncovered(&mut tx.connection, ordinals).await?;
    let tenants: HashSet<_> = snapshot.iter().map(|event| event.tenant.clone()).collect();
    let generations: HashSet<_> =
        snapshot.iter().map(|event| (event.scope.pack.clone(), event.scope.generation)).collect();
    let authority = Authority::load(&mut tx.connection, tenants, generations).await?;
    let mut ordinals: Vec<i64> = snapshot.iter().map(|event| event.ordinal).collect();
    ordinals.sort_unstable();
    let mut current: Vec<UncoveredEvent> =
        tx.connection.query_all(ordinals.into_iter().map(|ordinal| query!(UNCOVERED, ordinal))).await?;
    current.sort_unstable_by_key(|event| event.ordinal);
    let total = current.len();
    // An Event whose tenant or generation no longer exists could never run.
    current.retain(|event| authority.check(&event.tenant, &event.scope.pack, event.scope.generation).is_ok());
    let repaired = current.len();
    let now = database_now(&mut tx.connection, crate::LeaseClock::Database).await?.unwrap_or(env.now());
    let mut items = Vec::with_capacity(repaired);
    for event in current {
        let route_rules = rules.get(&event);
        // Its other bindings are lost with the WorkItem, so it gets the present ones.
        let accounts = event.owner_stamp.clone().completed(authority.accounts(&event.tenant));
        items.push(event.into_work_item(now, env, route_rules, accounts));
    }
    create_runs(tx, Lanes::default(), items).await?;
    tx.write_counters();
    Ok(CoverageRepair { repaired: repaired as u64, skipped: (total - repaired) as u64 })
}

from_row!(|row| UncoveredEvent {
    ordinal,
    id,
    tenant,
    route,
    source_key,
    in_route_lane,
    scope: Scope { pack: row.get("pack")?, work_type: WORK_TYPE, generation: row.get("generation")? },
    is_mirror,
    owner_stamp,
});

impl RulesCache<'_> {
    /// Loads the rules of the generations that admitted these Events. Manifests are immutable, so they can be cached.
    async fn load(&mut self, connection: &mut Connection<'_>, ordinals: &[i64]) -> Result<(), StoreError> {
        for event in load_uncovered(connection, ordinals.to_vec()).await? {
            let key = (event.scope.pack, event.scope.generation);
            if !self.cache.contains_key(&key) {
                let manifest: Option<String> =
                    connection.query_optional(query!(MANIFEST, pack = &key.0, number = key.1)).await?;
                let rules = manifest.map_or_else(BTreeMap::new, |manifest| (self.parse)(&manifest));
                self.cache.insert(key, rules);
            }
        }
        Ok(())
    }

    /// Returns the rules for the Event's route, or `None` if the manifest is missing or invalid.
    fn get(&self, event: &UncoveredEvent) -> Option<RouteRules> {
        self.cache.get(&(event.scope.pack.clone(), event.scope.generation))?.get(&event.route).copied()
    }
}

impl UncoveredEvent {
    fn into_work_item(self, now: Timestamp, env: &Env, rules: Option<RouteRules>, accounts: AccountStamp) -> NewRun {
        let coalescing = rules.map_or(Coalescing::None, |rules| rules.coalescing);
        let Self { route, source_key, in_route_lane, is_mirror, .. } = self;
        NewRun {
            id: WorkItemId::new(now, env.id_entropy()),
            event_id: self.id,
            event_ordinal: self.ordinal,
            tenant: self.tenant,
            scope: self.scope,
            queue_class: rules.map_or(QueueClass::Default, |rules| rules.queue_class),
            ordering: EventOrdering { route, source_key, in_route_lane, coalescing },
            origin: Origin::Route { is_mirror },
            accounts,
            created_at: now,
        }
    }
}
