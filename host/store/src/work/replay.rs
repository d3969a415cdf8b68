//! Replay: runs a finished WorkItem again as exactly one child on the same Event.
//!
//! Invariants:
//! - The parent's `replayed_at` is set by compare-and-swap in the transaction that inserts the child, so a repeated
//!   request returns the existing child.
//! - The Event is never modified. An Event replayed by the legacy protocol cannot be replayed here.
//! - A child is an ordinary WorkItem. It joins the end of its lanes and can itself be replayed.
//!
//! Lock order: Event, WorkItem, lane.

use std::collections::{BTreeMap, HashMap, HashSet};

use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{WorkState, WorkType};

use super::finalize;
use super::lane::{LaneIds, Lanes};
use super::materialize::{ActionRef, PlannedWorkItem, item_ordinal, store_work_items};
use super::projection::{Projection, ProjectionRole};
use crate::engine::codes::sql;
use crate::engine::dialect::Lock;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};
use crate::flows::journal::{self, Inheritance};
use crate::transaction::{Scope, Transaction, check_row_count};
use crate::{Store, StoreError};

/// Result of [`Store::replay`].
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
    /// The WorkItem does not exist.
    NotFound,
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
    /// Whether to discard the steps of a dead parent. A parent that is done always runs from the start (STP-7).
    pub from_start: bool,
    /// Current time.
    pub now: Timestamp,
}

/// Returns the ordinal for a replay or an action's WorkItem. It is negative, with the work type in the low bits as
/// usual.
pub(crate) fn ordinal(number: i64, work_type: WorkType) -> i64 {
    item_ordinal(-number, work_type)
}

/// Selects each WorkItem's Event, and whether the Event's original WorkItem is a projection generation, in which case
/// replays join the projection lane. Both are immutable, so no lock is needed.
static SELECT_EVENTS: Statement = Statement::select(
    "(id)",
    sql!(
        "SELECT work_item.event_id, first.projection_key IS NOT NULL FROM requested {join} work_item ON work_item.id = requested.id \
     {join} event ON event.id = work_item.event_id LEFT JOIN work_item AS first ON first.ordinal = {original_item}"
    ),
);

static LOCK_EVENTS: Statement = Statement::lock(
    "(id)",
    "SELECT event.id, event.ordinal, event.source_key, event.replayed_at, event.route, receipt.in_route_lane FROM requested \
     {join} event ON event.id = requested.id {join} receipt ON receipt.ordinal = event.receipt",
    Lock::Share,
);

static LOCK_PARENTS: Statement = Statement::lock(
    "(id)",
    "SELECT work_item.id, work_item.ordinal, work_item.event_id, work_item.tenant, work_item.pack, \
     work_item.work_type, work_item.generation, work_item.state, work_item.route_lane_id, work_item.source_lane_id, work_item.queue_class, \
     work_item.action, work_item.journal_bytes FROM requested {join} work_item ON work_item.id = requested.id",
    Lock::Update,
);

static CHILDREN: Statement = Statement::lock(
    "(id)",
    "SELECT work_item.replay_of, work_item.id FROM requested {join} work_item ON work_item.replay_of = requested.id",
    Lock::Share,
);

/// Selects the requested generation, or else the active one. Generations are never deleted, so no lock is needed.
const SELECT_GENERATION: &str = "SELECT generation.number FROM pack JOIN generation ON generation.pack = pack.name \
    WHERE pack.name = ? AND generation.number = coalesce(?, pack.active_generation)";

static RESERVE: Statement = Statement::update(
    "work_item {index:PRIMARY}",
    "replayed_at = reserved.replayed_at",
    "reserved (ordinal, replayed_at)",
    sql!(
        "work_item.ordinal = reserved.ordinal AND work_item.state IN ({done}, {dead}) \
         AND work_item.replayed_at IS NULL"
    ),
);

/// The columns of an Event that a replay needs.
struct EventRow {
    ordinal: i64,
    source_key: Option<String>,
    route: RouteName,
    route_lane: Option<RouteName>,
    replayed_at: Option<Timestamp>,
    /// Whether the original WorkItem is a generation of a projection.
    is_projected: bool,
}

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
}

/// Rows locked for a batch of replay requests.
struct LockedRows {
    events: HashMap<EventId, EventRow>,
    parents: HashMap<WorkItemId, Parent>,
    children: HashMap<WorkItemId, WorkItemId>,
    /// The generation to run, by pack and requested generation.
    generations: HashMap<(PackName, Option<GenerationNumber>), GenerationNumber>,
}

/// Changes to write for a batch of replay requests.
#[derive(Default)]
struct Plan {
    reserved: Vec<(i64, Timestamp)>,
    children: Vec<PlannedWorkItem>,
    inherited: Vec<Inheritance>,
    /// Ordinals and lanes of dead parents that block their lanes.
    dead_heads: Vec<(i64, LaneIds)>,
}

impl Store {
    /// Replays finished WorkItems that have no child yet, in one transaction. The children join their lanes in the
    /// order of `batch`, which is also the order of the results.
    ///
    /// If a parent is a dead head, it is removed from its lanes. Otherwise it would block the child forever.
    pub async fn replay(&self, batch: Vec<Replay>) -> Result<Vec<ReplayOutcome>, StoreError> {
        self.write_rows("replay", batch.len(), move |tx| Box::pin(apply(tx, batch))).await
    }

    /// Unblocks the lanes of a dead head (failed-head policy `block`). Returns `false` if the item is not such a head.
    pub async fn skip_dead(&self, id: WorkItemId) -> Result<bool, StoreError> {
        self.write("skip_dead", move |tx| Box::pin(finalize::skip_dead(tx, id))).await
    }
}

async fn apply(tx: &mut Transaction<'_>, batch: Vec<Replay>) -> Result<Vec<ReplayOutcome>, sqlx::Error> {
    let mut locked = LockedRows::load(tx, batch.iter().map(|request| request.parent).collect()).await?;
    locked.resolve_generations(tx, &batch).await?;
    let mut plan = Plan::default();
    let outcomes = batch.iter().map(|request| locked.decide(tx, &mut plan, request)).collect();
    plan.store(tx).await?;
    Ok(outcomes)
}

impl LockedRows {
    async fn load(tx: &mut Transaction<'_>, mut parents: Vec<WorkItemId>) -> Result<Self, sqlx::Error> {
        parents.sort_unstable();
        parents.dedup();
        let events = load_events(tx, parents.clone()).await?;
        let locked = LOCK_PARENTS.fetch(&mut tx.connection, parents.clone(), Values::bind_one, decode_parent).await?;
        let children = CHILDREN.fetch(&mut tx.connection, parents, Values::bind_one, FromColumns::read).await?;
        Ok(Self {
            events,
            parents: locked.into_iter().collect(),
            children: children.into_iter().collect(),
            generations: HashMap::new(),
        })
    }

    async fn resolve_generations(&mut self, tx: &mut Transaction<'_>, batch: &[Replay]) -> Result<(), sqlx::Error> {
        let key = |request: &Replay| Some((self.parents.get(&request.parent)?.scope.pack.clone(), request.generation));
        let keys: HashSet<_> = batch.iter().filter_map(key).collect();
        for (pack, requested) in keys {
            if let Some(number) = tx.connection.read_optional(SELECT_GENERATION, values![&pack, requested]).await? {
                self.generations.insert((pack, requested), number);
            }
        }
        Ok(())
    }

    fn decide(&mut self, tx: &mut Transaction<'_>, plan: &mut Plan, request: &Replay) -> ReplayOutcome {
        let Some(parent) = self.parents.get(&request.parent) else { return ReplayOutcome::NotFound };
        let Some(event) = self.events.get(&parent.event_id) else { return ReplayOutcome::NotFound };
        if let Some(child) = self.children.get(&request.parent) {
            return ReplayOutcome::AlreadyReplayed(*child);
        }
        if let Some(replayed_at) = event.replayed_at {
            return ReplayOutcome::Fenced(replayed_at);
        }
        if !parent.state.is_terminal() {
            return ReplayOutcome::NotFinished(parent.state);
        }
        let Some(generation) = self.generations.get(&(parent.scope.pack.clone(), request.generation)) else {
            return ReplayOutcome::NoGeneration;
        };
        self.children.insert(request.parent, request.child);
        plan.add(tx, parent, event, request, *generation);
        ReplayOutcome::Replayed(request.child)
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
        if parent.state == WorkState::Dead && parent.journal_bytes > 0 && !request.from_start {
            self.inherited.push(Inheritance {
                parent: request.parent,
                child: request.child,
                bytes: parent.journal_bytes,
            });
        }
        self.children.push(PlannedWorkItem {
            ordinal: ordinal(tx.sequences.replay(), parent.scope.work_type),
            id: request.child,
            event_id: parent.event_id,
            tenant: parent.tenant.clone(),
            scope: Scope { generation, ..parent.scope.clone() },
            source_key: event.source_key.clone(),
            route_lane: event.route_lane.clone().filter(|_| parent.action.is_none()),
            queue_class: parent.queue_class,
            // An operator requested the replay, so it must not be superseded.
            coalesces: None,
            projection: event
                .is_projected
                .then(|| Projection { route: event.route.clone(), role: ProjectionRole::Replay }),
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
    async fn store(self, tx: &mut Transaction<'_>) -> Result<(), sqlx::Error> {
        let expected = self.reserved.len();
        let reserved = RESERVE
            .execute(&mut tx.connection, self.reserved, |values, (ordinal, now)| {
                values.push(ordinal).push(now);
            })
            .await?;
        check_row_count(reserved, expected)?;
        store_work_items(tx, Lanes::default(), self.children).await?;
        journal::inherit(tx, self.inherited).await?;
        finalize::leave_lanes(tx, self.dead_heads).await
    }
}

async fn load_events(
    tx: &mut Transaction<'_>,
    parents: Vec<WorkItemId>,
) -> Result<HashMap<EventId, EventRow>, sqlx::Error> {
    let projected = SELECT_EVENTS.fetch(&mut tx.connection, parents, Values::bind_one, FromColumns::read).await?;
    let projected: BTreeMap<EventId, bool> = projected.into_iter().collect();
    let ids = projected.keys().copied().collect();
    let events = LOCK_EVENTS
        .fetch(&mut tx.connection, ids, Values::bind_one, |columns| {
            let (id, ordinal, source_key, replayed_at) = columns.next()?;
            let (route, in_route_lane): (RouteName, bool) = columns.next()?;
            let route_lane = in_route_lane.then(|| route.clone());
            let is_projected = projected[&id];
            Ok((id, EventRow { ordinal, source_key, route, route_lane, replayed_at, is_projected }))
        })
        .await?;
    Ok(events.into_iter().collect())
}

fn decode_parent(columns: &mut Columns<'_>) -> Result<(WorkItemId, Parent), sqlx::Error> {
    let id = columns.next()?;
    let parent = Parent {
        ordinal: columns.next()?,
        event_id: columns.next()?,
        tenant: columns.next()?,
        scope: columns.next()?,
        state: columns.next()?,
        lanes: columns.next()?,
        queue_class: columns.next()?,
        action: columns.next()?,
        journal_bytes: columns.next()?,
    };
    Ok((id, parent))
}
