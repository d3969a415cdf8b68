//! Creates runs. Whatever its origin, a run is described by a [`NewRun`] and stored by [`create_runs`].
//!
//! This inserts the run's WorkItem and appends it to its ordering lanes. It is ready if they are empty, and blocked
//! otherwise.
//!
//! [`NewRun::inherit`] decides what a run takes over from whatever has caused it. The rules that apply later read its
//! stored origin: `postponements` and `rebind`. The end-to-end test `runs::origins` has a cell for each origin and
//! rule.
//!
//! On a coalescing route, only the latest event of a source matters, and it *supersedes* the waiting ones, which end
//! without executing. A projection has a lane of its own for each route and source.
//!
//! The matches on an origin have no wildcards, so a new origin does not compile until each rule covers it.

use std::collections::BTreeMap;

use bytes::Bytes;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::connection::StorageScope;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::lane::{Blockers, LaneKind};
use forebay_core::model::lineage::Ancestry;
use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::pack::Coalescing;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::storage::Usage;
use forebay_core::model::tags::Tags;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{Query, SqlError, from_row, query};

use super::kinship::{ChildLink, Kinship, Relative};
use super::lane::{LaneKey, LanePosition, Lanes};
use super::ordinal::{is_timer_item, item_ordinal};
use super::owners::owner_key;
use super::projection;
use super::tags::{self, TagChange};
use crate::commit::transaction::continuations::Continuation;
use crate::commit::transaction::{Scope, Transaction};

const INSERT: &str = "
    INSERT INTO work_item (ordinal, id, event_id, work_type, tenant, pack, generation, state, sort_key, source_lane_id,
        route_lane_id, blockers, lane_ordinal, run_after, created_at, replay_of, replay_event, queue_class, coalesces,
        action, projection_key, projection_active_key, mirror, origin, seed_key, accounts, progress, input_bytes,
        run_owner, owner_grant)
    VALUES {batch}";

/// Marks a run as having a successor. That has inherited `parent_step`, so a waiting parent gets the outcome of the
/// successor and not this run's.
const MARK_CONTINUED: &str = "
    UPDATE work_item {index:PRIMARY} SET is_continued = 1, parent_step = NULL FROM {batch} WHERE ordinal = :ordinal";

const SET_HEAD: &str = "UPDATE lane {index:PRIMARY} SET head = :head FROM {batch} WHERE id = :lane";

/// A run to create.
pub(crate) struct NewRun {
    pub(crate) id: WorkItemId,
    pub(crate) event_id: EventId,
    pub(crate) event_ordinal: i64,
    pub(crate) tenant: TenantName,
    /// Has the generation of whatever has caused the run. The run may move to a newer one before it starts.
    pub(crate) scope: Scope,
    pub(crate) queue_class: QueueClass,
    pub(crate) ordering: EventOrdering,
    pub(crate) origin: Origin,
    /// Must be [completed](AccountStamp::completed).
    pub(crate) accounts: AccountStamp,
    pub(crate) created_at: Timestamp,
}

/// A [`RunOrigin`], with what the new run derives from.
#[derive(Debug, Clone)]
pub(crate) enum Origin {
    /// A webhook. The claim of a mirror must first win the Event (see `compat`).
    Route {
        is_mirror: bool,
    },
    App {
        is_mirror: bool,
    },
    Api,
    Schedule,
    Connection,
    /// With the ordinal of the timer's message, and its place in the family of the run that has set it. `ancestry`
    /// lists the chains whose cancellation reaches it. It survives an ordinary cancellation of the first
    /// `shielded_depth` of them, because it is part of their cleanup.
    Timer {
        action: i64,
        ancestry: Option<Ancestry>,
        shielded_depth: u32,
    },
    Child {
        parent: Box<Relative>,
        link: ChildLink,
    },
    /// The predecessor has ended in this transaction, which has locked its lanes.
    Successor {
        predecessor: Box<Relative>,
    },
    /// With the ordinal of the timer's message, if a timer has started the replayed run, and the position that the
    /// first execution of that run was given in its lanes.
    Replay {
        replayed: Box<Relative>,
        action: Option<i64>,
        arrival: i64,
    },
}

impl Origin {
    /// Returns the run whose place the new one takes, instead of queuing at the ends of its lanes.
    fn replaced_head(&self) -> Option<&Relative> {
        match self {
            Self::Successor { predecessor } => Some(predecessor),
            Self::Replay { replayed, .. } if replayed.is_dead_head() => Some(replayed),
            _ => None,
        }
    }
}

/// How the runs of an Event are ordered among others.
#[derive(Debug, Clone)]
pub(crate) struct EventOrdering {
    /// The route whose lanes apply. For a successor, that of its chain's first run.
    pub(crate) route: RouteName,
    pub(crate) source_key: Option<String>,
    pub(crate) in_route_lane: bool,
    pub(crate) coalescing: Coalescing,
}

from_row!(|row| EventOrdering {
    route: row.get("lane_route")?,
    source_key,
    in_route_lane,
    coalescing: match (row.get::<bool>("is_projected")?, row.get::<bool>("is_coalesced")?) {
        (true, _) => Coalescing::SourceProjection,
        (false, true) => Coalescing::LatestBySource,
        (false, false) => Coalescing::None,
    },
});

/// What a run has because of its origin.
struct Inherited {
    origin: RunOrigin,
    /// Whether it is the first run of its Event. Only such a run supersedes others, or is superseded.
    is_original: bool,
    /// The lanes at whose ends it queues.
    lanes: Vec<LaneKey>,
    /// Its chain, its parent and its ancestors.
    kinship: Kinship,
    tags: Option<Tags>,
    /// What the flow has last reported about its progress, for callers to read.
    progress: Option<Bytes>,
    seed_key: u32,
    action: Option<i64>,
    replay_of: Option<WorkItemId>,
    is_mirror: bool,
}

impl Inherited {
    fn progress_bytes(&self) -> u64 {
        self.progress.as_ref().map_or(0, |progress| progress.len() as u64)
    }
}

/// Stores runs, in order. `lanes` contains any lanes that are already loaded.
pub(crate) async fn create_runs(tx: &mut Transaction<'_>, mut lanes: Lanes, runs: Vec<NewRun>) -> Result<(), SqlError> {
    let seed_key = tx.tenants.seed_key();
    let inherited = Vec::from_iter(runs.iter().map(|run| run.inherit(seed_key)));
    lanes.load(tx, inherited.iter().flat_map(|inherited| inherited.lanes.clone()).collect()).await?;
    let mut inserts = Vec::with_capacity(runs.len());
    let mut kinships = Vec::new();
    let mut predecessors = Vec::new();
    let mut tagged = Vec::new();
    let mut heads = Vec::new();
    let mut queued_projections = BTreeMap::new();
    for (run, mut inherited) in runs.into_iter().zip(inherited) {
        // An Event's first run derives its ordinal from the Event's. Replays and timers get negative ones from a
        // sequence.
        let number = if inherited.is_original { run.event_ordinal } else { -tx.sequences.replay() };
        let ordinal = item_ordinal(number, run.scope.work_type);
        // The flow of a connection never queues, because an earlier run, such as that of its own timer, may be waiting
        // for this very connection. `finalize::accounts` keeps such a run from undoing the flow's changes.
        if inherited.origin == RunOrigin::Connection {
            inherited.lanes.retain(|lane| !lanes.is_occupied(lane));
        }
        let mut position = lanes.append(tx, inherited.lanes.drain(..), ordinal, run.created_at)?;
        if let Origin::Successor { predecessor } = &run.origin {
            let Relative { ordinal, event_id, .. } = **predecessor;
            predecessors.push(query!(MARK_CONTINUED, ordinal));
            if !is_timer_item(ordinal) {
                tx.count_replaced(&run.scope.pack, WorkState::Done, 1);
            }
            tx.continuations.push(Continuation { ordinal, event_id, successor_event: run.event_id });
        }
        if let Some(head) = run.origin.replaced_head() {
            position.lanes = head.lanes;
            // A successor keeps the new position, by which it queues for an executor. `sweep` accepts no other head
            // whose position follows that of a blocked item.
            if let Origin::Replay { arrival, .. } = run.origin {
                position.ordinal = arrival;
            }
            heads.extend(position.lanes.ids().map(|lane| query!(SET_HEAD, lane, head = ordinal)));
        }
        let state = WorkState::with_blockers(position.blockers);
        tx.count_work_item(&run.scope, None, state);
        // The row counts towards its tenant's storage quota.
        tx.usage.add(&run.tenant, Usage::row(inherited.progress_bytes()));
        tx.work_changed |= state == WorkState::Ready;
        // The run is queued in a projection, so it supersedes the one that was queued there before, if any.
        if inherited.is_original && run.ordering.projection_key().is_some() && state == WorkState::Blocked {
            queued_projections.extend(position.lanes.source.map(|lane_id| (lane_id, run.created_at)));
        }
        if inherited.kinship != Kinship::default() {
            kinships.push(inherited.kinship.assign(run.id));
        }
        inserts.push(run.insert(ordinal, &inherited, position));
        if let Some(tags) = inherited.tags {
            let NewRun { id, event_id, tenant, .. } = run;
            tagged.push(TagChange { run: id, event_id, tenant, stored: Tags::default(), tags });
        }
    }
    lanes.save(tx);
    for writes in [inserts, kinships, predecessors, heads] {
        tx.connection.buffer(writes);
    }
    tags::write(tx, tagged);
    projection::supersede(tx, queued_projections).await
}

impl NewRun {
    /// Returns what the run has because of its origin. `seed_key` identifies the current key for seeding random values.
    fn inherit(&self, seed_key: u32) -> Inherited {
        let original = |origin| Inherited {
            origin,
            is_original: true,
            lanes: self.ordering.lanes(&self.tenant, &self.scope.pack, &self.accounts.lane_scope()),
            kinship: Kinship::default(),
            tags: None,
            progress: None,
            seed_key,
            action: None,
            replay_of: None,
            is_mirror: false,
        };
        let mut inherited = match self.origin {
            Origin::Route { is_mirror } => Inherited { is_mirror, ..original(RunOrigin::Route) },
            Origin::App { is_mirror } => Inherited { is_mirror, ..original(RunOrigin::App) },
            Origin::Api => original(RunOrigin::Api),
            Origin::Schedule => original(RunOrigin::Schedule),
            Origin::Connection => original(RunOrigin::Connection),
            Origin::Timer { action, ref ancestry, shielded_depth } => Inherited {
                is_original: false,
                action: Some(action),
                // Blobs (stored response bodies) are kept while any run of their group is. This run begins a new group,
                // or a timer that keeps setting itself would keep the blobs of all its runs.
                kinship: Kinship {
                    blob_group_id: Some(EventId::from_bytes(*self.id.as_bytes())),
                    ancestry: ancestry.clone(),
                    shielded_depth,
                    ..Kinship::default()
                },
                ..original(RunOrigin::Timer)
            },
            Origin::Child { ref parent, ref link } => {
                Inherited { kinship: parent.child(link.clone()), ..original(RunOrigin::Child) }
            }
            Origin::Successor { ref predecessor } => Inherited {
                kinship: predecessor.successor(self.id),
                tags: predecessor.tags.clone(),
                progress: predecessor.progress.clone(),
                ..original(RunOrigin::Successor)
            },
            Origin::Replay { ref replayed, action, .. } => Inherited {
                is_original: false,
                action,
                replay_of: Some(replayed.id),
                kinship: replayed.replay(),
                tags: replayed.tags.clone(),
                // The replay of a run that is done begins another chain, which has made no progress yet.
                progress: if replayed.state == WorkState::Dead { replayed.progress.clone() } else { None },
                // A replay takes over recorded steps, whose requests may contain random values. It must draw the same
                // ones, even if the key has been rotated since.
                seed_key: replayed.seed_key,
                ..original(RunOrigin::Replay)
            },
        };
        if self.origin.replaced_head().is_some() {
            inherited.lanes.clear();
        } else if inherited.action.is_some() {
            // A timer belongs to its source, and does not hold up the rest of the route.
            inherited.lanes.retain(|lane| lane.kind != LaneKind::Route);
        }
        inherited
    }

    fn insert(&self, ordinal: i64, inherited: &Inherited, position: LanePosition) -> Query {
        let Inherited { origin, is_original, seed_key, action, replay_of, is_mirror, .. } = *inherited;
        let coalesces = is_original && self.ordering.coalescing == Coalescing::LatestBySource;
        let projection_key = if is_original { self.ordering.projection_key() } else { None };
        let owner = self.accounts.owner.as_ref();
        query!(
            INSERT,
            ordinal,
            id = self.id,
            event_id = self.event_id,
            work_type = self.scope.work_type,
            tenant = &self.tenant,
            pack = &self.scope.pack,
            generation = self.scope.generation,
            state = WorkState::with_blockers(position.blockers),
            sort_key = position.ordinal,
            source_lane_id = position.lanes.source,
            route_lane_id = position.lanes.route,
            blockers = position.blockers,
            lane_ordinal = position.ordinal,
            run_after = self.created_at,
            created_at = self.created_at,
            replay_of,
            replay_event = if is_original { None } else { Some(self.event_ordinal) },
            queue_class = self.queue_class,
            coalesces = coalesces.then_some(&self.ordering.route),
            action,
            projection_key,
            // Claims take only a projection's active run. One that nothing blocks is active at once.
            projection_active_key = if position.blockers == Blockers::NONE { projection_key } else { None },
            mirror = is_mirror,
            origin,
            seed_key,
            accounts = self.accounts.unless_default(),
            progress = inherited.progress.clone(),
            input_bytes = inherited.progress_bytes(),
            run_owner = owner.map(|owner| owner_key(&self.tenant, &owner.connection)),
            owner_grant = owner.map(|owner| owner.grant)
        )
    }
}

impl EventOrdering {
    /// Returns the projection lane if there is one, and otherwise the route and source lanes.
    pub(crate) fn lanes(&self, tenant: &TenantName, pack: &PackName, scope: &StorageScope) -> Vec<LaneKey> {
        let lane =
            |kind, key| LaneKey { kind, tenant: tenant.clone(), pack: pack.clone(), key, lane_scope: scope.clone() };
        if let Some(source) = self.projection_key() {
            return vec![lane(LaneKind::Projection, projection::lane_key(&self.route, source))];
        }
        let mut lanes = Vec::new();
        if self.in_route_lane {
            lanes.push(lane(LaneKind::Route, self.route.as_str().to_owned()));
        }
        if let Some(source) = &self.source_key {
            lanes.push(lane(LaneKind::Source, source.clone()));
        }
        lanes
    }

    fn projection_key(&self) -> Option<&str> {
        if self.coalescing == Coalescing::SourceProjection { self.source_key.as_deref() } else { None }
    }
}
