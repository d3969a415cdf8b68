//! Replay: runs a finished WorkItem again as exactly one child on the same Event.
//!
//! Invariants:
//! - The parent's `replayed_at` is set by compare-and-swap in the transaction that inserts the child, so a repeated
//!   request returns the existing child.
//! - The Event is never modified. An Event replayed by the legacy protocol cannot be replayed here.
//! - A child is an ordinary WorkItem. It joins the end of its lanes and can itself be replayed.
//!
//! Lock order: Event, WorkItem, lane.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{WorkState, WorkType};
use forebay_sql::{Connection, ReadBatch, SqlError, columns, query, row_struct};

use super::dead_heads;
use super::lane::{LaneIds, Lanes};
use super::materialize::{ActionRef, PlannedWorkItem, store_work_items};
use super::ordinal::item_ordinal;
use crate::StoreError;
use crate::flows::journal::{self, Inheritance};
use crate::handles::Work;
use crate::transaction::usage::UsageByTenant;
use crate::transaction::{Scope, Transaction};

/// Result of [`Work::replay`](crate::handles::Work::replay).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplayOutcome {
    /// A child with this id was created.
    Replayed(WorkItemId),
    /// The WorkItem already has a child with this id.
    AlreadyReplayed(WorkItemId),
    /// The WorkItem is not terminal. Contains its current state.
    NotFinished(WorkState),
    /// The legacy protocol replayed the Event at this time.
    Fenced(Timestamp),
    /// The requested generation does not exist, or none was requested and the pack is inactive.
    NoGeneration,
    /// The tenant has reached its quota.
    OverQuota,
    /// The replay would start over or at a chosen step, and so repeat the write that the step with this number has made (RPL-6).
    WouldRepeat(u32),
    /// The Event is a signal, which has no flow to run.
    Signal,
    /// The WorkItem does not exist.
    NotFound,
}

/// Result of [`Work::check_replays`](crate::handles::Work::check_replays).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplayCheck {
    /// A child would be created that has no writes to repeat, or may repeat them.
    Unguarded,
    /// A child would be created on this generation. It would inherit writes, and stop rather than repeat one (RPL-6).
    Guarded(GenerationNumber),
    /// No child would be created.
    Refused(ReplayOutcome),
}

/// A request to replay a WorkItem.
#[derive(Debug, Clone)]
pub struct Replay {
    /// The finished WorkItem.
    pub parent: WorkItemId,
    /// Id for the new WorkItem.
    pub child: WorkItemId,
    /// Generation that runs the child. Defaults to the pack's active generation (RPL-3).
    pub generation: Option<GenerationNumber>,
    /// The first step that the child must not take over. By default, it takes all steps of a dead parent, and none of one
    /// that is done (STP-7).
    pub from_step: Option<u32>,
    /// Whether the child may repeat writes that have succeeded (RPL-6).
    pub allows_repeats: bool,
    /// Current time.
    pub now: Timestamp,
}

/// Returns the ordinal for a replay or an action's WorkItem. It is negative, with the work type in the low bits as
/// usual.
pub(crate) fn ordinal(number: i64, work_type: WorkType) -> i64 {
    item_ordinal(-number, work_type)
}

/// Number of copied steps at which a transaction is full. A single journal is always copied whole.
const COPY_STEPS_MAX: u64 = 1_024;
/// The same for their size.
const COPY_BYTES_MAX: u64 = 8 << 20;

const JOURNAL_SIZES: &str = "
    SELECT id, journal_bytes, (SELECT {max}(number) FROM step WHERE work_item_id = work_item.id) AS last_step
    FROM {batch} {join} work_item ON id = :id";

/// Selects each WorkItem's Event, and whether the Event's original WorkItem is a projection generation, in which case
/// replays join the projection lane. Both are immutable, so no lock is needed.
const SELECT_EVENTS: &str = "
    SELECT event.id, original.projection_key IS NOT NULL AS is_projected
    FROM {batch}
    {join} work_item ON work_item.id = :id
    {join} event ON event.id = work_item.event_id
    LEFT JOIN work_item AS original ON original.ordinal = {original_item}";

const LOCK_EVENTS: &str = "
    SELECT event.id, event.ordinal, source_key, route, in_route_lane, replayed_at, :is_projected AS is_projected,
        EXISTS (SELECT 1 FROM signal_event WHERE signal_event.event_id = event.id) AS is_signal
    FROM {batch} {join} event ON event.id = :id {join} receipt ON receipt.ordinal = event.receipt
    FOR SHARE OF event";

const LOCK_PARENTS: &str = "
    SELECT id, ordinal, event_id, tenant, pack, work_type, generation, state, route_lane_id, source_lane_id,
        queue_class, action, journal_bytes, has_timers, began_at,
        coalesce((SELECT {max}(number) FROM step WHERE work_item_id = work_item.id) + 1, 0) AS step_count
    FROM {batch} {join} work_item ON id = :id FOR UPDATE OF work_item";

const FIRST_WRITES: &str = "
    SELECT work_item_id, number FROM step WHERE work_item_id = :id AND number >= :start AND {has_written}
    ORDER BY number LIMIT 1 {union_all}";

const PREDECESSORS: &str = "
    SELECT id, replay_of FROM {batch} {join} work_item {index:work_item_id} ON id = :id AND replay_of IS NOT NULL";

const ALLOW_REPEATS: &str = "UPDATE work_item {index:work_item_id} SET allows_repeats = 1 FROM {batch} WHERE id = :id";

const CHILDREN: &str = "SELECT replay_of, id FROM {batch} {join} work_item ON replay_of = :id FOR SHARE OF work_item";

/// Selects the requested generation, or else the active one. Generations are never deleted, so no lock is needed.
const SELECT_GENERATION: &str = "
    SELECT generation.number FROM pack JOIN generation ON generation.pack = pack.name
    WHERE pack.name = :pack AND generation.number = coalesce(:requested, pack.active_generation)";

const RESERVE: &str = "
    UPDATE work_item {index:PRIMARY} SET replayed_at = :now
    FROM {batch} WHERE ordinal = :ordinal AND state IN ({done}, {dead}) AND replayed_at IS NULL";

row_struct! {
    /// The columns of an Event that a replay needs.
    struct EventRow {
        ordinal: i64,
        source_key: Option<String>,
        route: RouteName,
        in_route_lane: bool,
        replayed_at: Option<Timestamp>,
        /// Whether the original WorkItem is a generation of a projection.
        is_projected: bool,
        is_signal: bool,
    }
}

row_struct! {
    /// A WorkItem to replay.
    struct Parent {
        ordinal: i64,
        event_id: EventId,
        tenant: TenantName,
        scope: Scope,
        state: WorkState,
        lanes: LaneIds,
        queue_class: QueueClass,
        /// Ordinal of the action message that the item applies.
        action: Option<i64>,
        journal_bytes: u64,
        has_timers: bool,
        began_at: Option<Timestamp>,
        step_count: u32,
    }
}

/// Rows locked for a batch of replay requests.
struct LockedRows {
    events: HashMap<EventId, EventRow>,
    parents: HashMap<WorkItemId, Parent>,
    children: HashMap<WorkItemId, WorkItemId>,
    /// See [`first_writes`].
    first_writes: HashMap<WorkItemId, u32>,
    /// The generation to run, by pack and requested generation.
    generations: HashMap<(PackName, Option<GenerationNumber>), GenerationNumber>,
    /// The usage of the parents' tenants, including the replays that were accepted so far.
    usage: UsageByTenant,
}

/// Changes to write for a batch of replay requests.
#[derive(Default)]
struct Plan {
    reserved: Vec<(i64, Timestamp)>,
    children: Vec<PlannedWorkItem>,
    inherited: Vec<Inheritance>,
    /// The children that may repeat writes.
    unguarded: Vec<WorkItemId>,
    /// Ordinals and lanes of dead parents that block their lanes.
    dead_heads: Vec<(i64, LaneIds)>,
}

impl Work<'_> {
    /// Replays finished WorkItems that have no child yet. The children join their lanes in the order of `batch`, which
    /// is also the order of the results. This takes one transaction, unless the journals to copy are large.
    ///
    /// If a parent is a dead head, it is removed from its lanes. Otherwise it would block the child forever.
    pub async fn replay(self, batch: Vec<Replay>) -> Result<Vec<ReplayOutcome>, StoreError> {
        let mut outcomes = Vec::with_capacity(batch.len());
        for part in self.split_by_journals(batch).await? {
            outcomes.extend(self.store.write_rows("replay", part.len(), move |tx| Box::pin(apply(tx, part))).await?);
        }
        Ok(outcomes)
    }

    /// Returns what [`Self::replay`] would do with `batch`, without changing anything.
    pub async fn check_replays(self, batch: Vec<Replay>) -> Result<Vec<ReplayCheck>, StoreError> {
        self.store.write_rows("check_replays", batch.len(), move |tx| Box::pin(check(tx, batch))).await
    }

    /// Splits `batch` into parts that end once they copy [`COPY_STEPS_MAX`] steps or [`COPY_BYTES_MAX`] bytes.
    async fn split_by_journals(self, batch: Vec<Replay>) -> Result<Vec<Vec<Replay>>, StoreError> {
        let inheriting = batch.iter().filter(|request| request.from_step != Some(0));
        let lookups = Vec::from_iter(inheriting.map(|request| query!(JOURNAL_SIZES, id = request.parent)));
        let rows = self.store.read_connection().await?.connection().query(lookups).await?;
        let sizes: Vec<(WorkItemId, Option<u64>, u64)> = rows.all(columns!(id, last_step, journal_bytes))?;
        let sizes: HashMap<_, _> =
            sizes.into_iter().map(|(id, last, bytes)| (id, (last.unwrap_or(0), bytes))).collect();
        let mut parts = Vec::new();
        let mut part = Vec::new();
        let mut total = (0, 0);
        for request in batch {
            let (steps, bytes) = sizes.get(&request.parent).copied().unwrap_or_default();
            total = (total.0 + steps, total.1 + bytes);
            part.push(request);
            if total.0 >= COPY_STEPS_MAX || total.1 >= COPY_BYTES_MAX {
                parts.push(std::mem::take(&mut part));
                total = (0, 0);
            }
        }
        parts.extend((!part.is_empty()).then_some(part));
        Ok(parts)
    }
}

pub(crate) async fn apply(tx: &mut Transaction<'_>, batch: Vec<Replay>) -> Result<Vec<ReplayOutcome>, SqlError> {
    let mut locked = LockedRows::load(tx, &batch).await?;
    let mut plan = Plan::default();
    let outcomes = batch.iter().map(|request| locked.decide(tx, &mut plan, request)).collect();
    plan.store(tx).await?;
    Ok(outcomes)
}

async fn check(tx: &mut Transaction<'_>, batch: Vec<Replay>) -> Result<Vec<ReplayCheck>, SqlError> {
    let locked = LockedRows::load(tx, &batch).await?;
    // For a replay from a step, `first_writes` leaves out the steps that it takes over.
    let is_guarded = |request: &Replay| {
        !request.allows_repeats && (request.from_step > Some(0) || locked.first_writes.contains_key(&request.parent))
    };
    let check = |request| match locked.admit(tx, request) {
        Ok(generation) if is_guarded(request) => ReplayCheck::Guarded(generation),
        Ok(_) => ReplayCheck::Unguarded,
        Err(outcome) => ReplayCheck::Refused(outcome),
    };
    Ok(batch.iter().map(check).collect())
}

/// Returns the number of the first step that has written, for each of `runs` that has one from the given number on. A replay that has ended before
/// it came to such a step no longer has it, so the runs that it replays count too.
async fn first_writes(
    connection: &mut Connection<'_>,
    runs: BTreeMap<WorkItemId, u32>,
) -> Result<HashMap<WorkItemId, u32>, SqlError> {
    let mut found = HashMap::new();
    // Pairs of a run, and the one of its predecessors that is looked at next.
    let mut pending = Vec::from_iter(runs.keys().map(|&run| (run, run)));
    while !pending.is_empty() {
        let mut reads = ReadBatch::default();
        let writes = reads.add(pending.iter().map(|&(run, id)| query!(FIRST_WRITES, id, start = runs[&run])));
        let predecessors = reads.add(pending.iter().map(|&(_, id)| query!(PREDECESSORS, id)));
        let results = reads.fetch(connection).await?;
        let writes = HashMap::<WorkItemId, u32>::from_iter(results.read_with(writes, columns!(work_item_id, number))?);
        let predecessors =
            HashMap::<WorkItemId, WorkItemId>::from_iter(results.read_with(predecessors, columns!(id, replay_of))?);
        found.extend(pending.iter().filter_map(|(run, id)| Some((*run, *writes.get(id)?))));
        pending.retain(|(run, _)| !found.contains_key(run));
        pending = pending.into_iter().filter_map(|(run, id)| Some((run, *predecessors.get(&id)?))).collect();
    }
    Ok(found)
}

impl LockedRows {
    async fn load(tx: &mut Transaction<'_>, batch: &[Replay]) -> Result<Self, SqlError> {
        let parents = BTreeSet::from_iter(batch.iter().map(|request| request.parent));
        let connection = &mut tx.connection;
        let events = connection.query(parents.iter().map(|&id| query!(SELECT_EVENTS, id))).await?;
        let events: BTreeMap<EventId, bool> = BTreeMap::from_iter(events.all(columns!(id, is_projected))?);
        let events = events.into_iter().map(|(id, is_projected)| query!(LOCK_EVENTS, id, is_projected));
        let mut reads = ReadBatch::default();
        let events = reads.add(events);
        let locked = reads.add(parents.iter().map(|&id| query!(LOCK_PARENTS, id)));
        let children = reads.add(parents.iter().map(|&id| query!(CHILDREN, id)));
        let results = reads.fetch(connection).await?;
        let parents: HashMap<WorkItemId, Parent> = HashMap::from_iter(results.read_with(locked, columns!(id, parent))?);
        // The child repeats what its parent does not have, which may include the writes of earlier replays.
        let start = |request: &Replay| {
            Some((request.parent, request.from_step.unwrap_or(0).min(parents.get(&request.parent)?.step_count)))
        };
        let first_writes = first_writes(connection, batch.iter().filter_map(start).collect()).await?;
        let tenants: Vec<_> = parents.values().map(|parent| &parent.tenant).collect();
        let usage = UsageByTenant::load(connection, tenants.into_iter()).await?;
        let key = |request: &Replay| Some((parents.get(&request.parent)?.scope.pack.clone(), request.generation));
        let keys: HashSet<_> = batch.iter().filter_map(key).collect();
        let mut generations = HashMap::new();
        for (pack, requested) in keys {
            if let Some(number) = connection.query_optional(query!(SELECT_GENERATION, pack = &pack, requested)).await? {
                generations.insert((pack, requested), number);
            }
        }
        let events = HashMap::from_iter(results.read_with(events, columns!(id, event))?);
        let children = HashMap::from_iter(results.read_with(children, columns!(replay_of, id))?);
        Ok(Self { events, parents, children, first_writes, generations, usage })
    }

    fn decide(&mut self, tx: &mut Transaction<'_>, plan: &mut Plan, request: &Replay) -> ReplayOutcome {
        let generation = match self.admit(tx, request) {
            Ok(generation) => generation,
            Err(outcome) => return outcome,
        };
        let parent = &self.parents[&request.parent];
        self.usage.add(&parent.tenant, Usage::row(parent.journal_bytes));
        self.children.insert(request.parent, request.child);
        plan.add(tx, parent, &self.events[&parent.event_id], request, generation);
        ReplayOutcome::Replayed(request.child)
    }

    /// Returns the generation for a new child, or the reason why there will be none.
    fn admit(&self, tx: &Transaction<'_>, request: &Replay) -> Result<GenerationNumber, ReplayOutcome> {
        let parent = self.parents.get(&request.parent).ok_or(ReplayOutcome::NotFound)?;
        let event = self.events.get(&parent.event_id).ok_or(ReplayOutcome::NotFound)?;
        if let Some(child) = self.children.get(&request.parent) {
            return Err(ReplayOutcome::AlreadyReplayed(*child));
        }
        if let Some(replayed_at) = event.replayed_at {
            return Err(ReplayOutcome::Fenced(replayed_at));
        }
        if !parent.state.is_terminal() {
            return Err(ReplayOutcome::NotFinished(parent.state));
        }
        if event.is_signal {
            return Err(ReplayOutcome::Signal);
        }
        // A replay that takes over all steps finds out itself whether it would repeat one.
        let is_guarded = !request.allows_repeats && parent.steps_passed_on(request) < u32::MAX;
        if let Some(&step) = self.first_writes.get(&request.parent).filter(|_| is_guarded) {
            return Err(ReplayOutcome::WouldRepeat(step));
        }
        let generation = self.generations.get(&(parent.scope.pack.clone(), request.generation));
        let generation = generation.ok_or(ReplayOutcome::NoGeneration)?;
        if !tx.tenants.quota(&parent.tenant).admits(self.usage.get(&parent.tenant)) {
            return Err(ReplayOutcome::OverQuota);
        }
        Ok(*generation)
    }
}

impl Parent {
    /// Returns the number below which the child takes over the steps.
    fn steps_passed_on(&self, request: &Replay) -> u32 {
        let default = if self.state == WorkState::Dead { u32::MAX } else { 0 };
        if self.journal_bytes > 0 { request.from_step.unwrap_or(default) } else { 0 }
    }
}

impl Plan {
    fn add(
        &mut self,
        tx: &mut Transaction<'_>,
        parent: &Parent,
        event: &EventRow,
        request: &Replay,
        generation: GenerationNumber,
    ) {
        self.reserved.push((parent.ordinal, request.now));
        self.unguarded.extend(request.allows_repeats.then_some(request.child));
        if let steps @ 1.. = parent.steps_passed_on(request) {
            self.inherited.push(Inheritance {
                tenant: parent.tenant.clone(),
                parent: request.parent,
                child: request.child,
                steps,
                bytes: parent.journal_bytes,
                has_timers: parent.has_timers,
                began_at: parent.began_at,
            });
        }
        self.children.push(PlannedWorkItem {
            ordinal: ordinal(tx.sequences.replay(), parent.scope.work_type),
            id: request.child,
            event_id: parent.event_id,
            tenant: parent.tenant.clone(),
            scope: Scope { generation, ..parent.scope.clone() },
            source_key: event.source_key.clone(),
            route_lane: (event.in_route_lane && parent.action.is_none()).then(|| event.route.clone()),
            queue_class: parent.queue_class,
            // An operator requested the replay, so it must not be superseded.
            coalesces: None,
            projection: event.is_projected.then(|| event.route.clone()),
            created_at: request.now,
            replay_of: Some((request.parent, event.ordinal)),
            is_mirror: false,
            action: parent.action.map(|message| ActionRef { message, event: Some(event.ordinal) }),
        });
        if parent.state == WorkState::Dead && !parent.lanes.is_empty() {
            self.dead_heads.push((parent.ordinal, parent.lanes));
        }
    }

    /// Appends the children before removing dead heads, so that they queue behind items that are already waiting.
    async fn store(self, tx: &mut Transaction<'_>) -> Result<(), SqlError> {
        tx.connection.buffer_exact(self.reserved.into_iter().map(|(ordinal, now)| query!(RESERVE, ordinal, now)));
        store_work_items(tx, Lanes::default(), self.children).await?;
        journal::inherit(tx, self.inherited);
        tx.connection.buffer(self.unguarded.into_iter().map(|id| query!(ALLOW_REPEATS, id)));
        dead_heads::leave_lanes(tx, self.dead_heads).await
    }
}
