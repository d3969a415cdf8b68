//! Starts child runs, and reports their ends to their parents.
//!
//! `runs` calls this in the transaction that stores the parent's step. It also starts successors. The number of a
//! family's descendants is limited here.
//!
//! A child is an ordinary Event with its WorkItem, whose IDs derive from its step. A replay inherits the steps of a
//! failed run, so the replay of a parent finds the child that the parent had started, and continues with it instead of
//! repeating its work.
//!
//! A family's first run stores only an upper bound of the number of its unfinished descendants. One that ends does not
//! lower it, so it needs no lock on that row, and no path can forget the update.
//!
//! A successor is a new WorkItem, because emptying the journal of the old one would lose its history, and delete an
//! unbounded number of rows in one transaction.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::connection::{Owner, StorageScope};
use forebay_core::model::failure::FailureClass;
use forebay_core::model::header::Header;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::journal::StepOutcome;
use forebay_core::model::lineage::FamilyLimits;
use forebay_core::model::pack::Ordering;
use forebay_core::model::retention::{DAY, EVENTS_DAYS_MIN};
use forebay_core::model::step::{ChildRun, Relation, StepError, StepErrorKind, StepResponse};
use forebay_core::model::time::Timestamp;
use forebay_core::model::trace::TraceContext;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{Query, SqlError, columns, query, row_struct};

use super::{RunEvent, Source, descendants, store_events};
use crate::commit::transaction::Transaction;
use crate::flows::resume::{StepKey, finish_steps};
use crate::handles::Runs;
use crate::queue::create::{EventOrdering, Origin};
use crate::queue::enqueue::EncodedWebhook;
use crate::queue::erased;
use crate::queue::kinship::{ChildLink, Kinship, Relative};
use crate::queue::replay;
use crate::{Replay, ReplayOutcome, StoreError, WebhookKind};

const LOCK_COUNTS: &str = "
    SELECT id, family_size, live_descendants
    FROM {batch} {join} work_item {index:work_item_id} ON id = :id FOR UPDATE OF work_item";

const SET_COUNTS: &str = "
    UPDATE work_item {index:work_item_id} SET family_size = :family_size, live_descendants = :live_descendants
    FROM {batch} WHERE id = :id";

/// Selects what decides the ordering lanes of a run. `original` is the first WorkItem of its Event.
const ORDERINGS: &str = "
    SELECT work_item.id, work_item.action IS NOT NULL AS is_timer, {event_ordering}
    FROM {batch} {join} work_item {index:work_item_id} ON work_item.id = :id
    {join} event ON event.id = work_item.event_id {join} receipt ON receipt.ordinal = event.receipt
    LEFT JOIN work_item AS original ON original.ordinal = {original_item}";

/// Selects the last run of a run's chain, if that is another, even if retention has deleted those in between. The last
/// run is the one that has neither continued as a successor, nor failed and been replayed.
const LAST_OF_CHAIN: &str = "
    SELECT own.id AS run, later.id
    FROM {batch} {join} work_item AS own {index:work_item_id} ON own.id = :id
    {join} work_item AS later {index:work_item_chain} ON later.chain_id = coalesce(own.chain_id, own.id)
        AND later.is_continued = 0 AND later.id <> own.id AND (later.state <> {dead} OR later.replayed_at IS NULL)";

const REPLAYS: &str = "SELECT replay_of AS run, id FROM {batch} {join} work_item ON replay_of = :id";

const ENDS: &str = "
    SELECT id, state, cancellation, result, failure_class, failure_message, parent_id, parent_step
    FROM {batch} {join} work_item {index:work_item_id} ON id = :id FOR UPDATE OF work_item";

/// Follows the failure of a child whose journal is out of date.
const NOT_REPLAYED: &str = ". It was not replayed with its parent: `forebay run replay` with its ID says why";

/// A step that starts a child.
pub(super) struct NewChild<'a> {
    pub(super) step: StepKey,
    /// The ID of the child. It derives from the step's idempotency key, which a replay's step can keep from the
    /// inherited one that it replaces.
    pub(super) id: WorkItemId,
    /// The ID for a replay of the child, if that exists and has failed. It equals `id` unless the step has kept an
    /// inherited key.
    pub(super) replay_id: WorkItemId,
    pub(super) child: ChildRun,
    /// The connection that the step has named.
    pub(super) owner: Option<Owner>,
    /// Whether the child helps to undo its parent's work, so that only a forced cancellation stops it.
    pub(super) is_shielded: bool,
    pub(super) limits: FamilyLimits,
    pub(super) headers: Vec<Header>,
    pub(super) trace: Option<TraceContext>,
    /// The run that has started the step.
    pub(super) source: &'a Source,
}

impl NewChild<'_> {
    fn is_awaited(&self) -> bool {
        self.child.relation == Relation::Awaited
    }

    /// Returns the owner of the new run. Naming the parent's own connection does not give it a later grant, and a
    /// successor stays in its predecessor's lanes.
    fn owner(&self) -> Option<&Owner> {
        let inherited = self.source.run.accounts.owner.as_ref();
        let is_other = |named: &&Owner| inherited.is_none_or(|inherited| inherited.connection != named.connection);
        let named = if self.child.relation == Relation::Successor { None } else { self.owner.as_ref() };
        named.filter(is_other).or(inherited)
    }

    /// Returns the Event of the new run.
    fn event(&self, origin: Origin, now: Timestamp) -> EncodedWebhook {
        let Self { id, trace, source, .. } = *self;
        let ChildRun { flow: route, input: body, source_key, .. } = self.child.clone();
        let headers = self.headers.clone();
        let owner = self.owner().cloned();
        let event = RunEvent {
            id: *id.as_bytes(),
            kind: WebhookKind::Start,
            route,
            source_key,
            headers,
            body,
            trace,
            owner,
            source,
        };
        let mut event = event.encode(now);
        event.cause = Some(origin);
        event.webhook.source_rules = self.child.rules;
        event
    }
}

row_struct! {
    /// What a parent learns about a child.
    struct Child {
        id: WorkItemId,
        state: WorkState,
        cancellation: Cancellation,
        result: Option<Bytes>,
        failure_class: Option<FailureClass>,
        failure_message: Option<String>,
        parent_id: Option<WorkItemId>,
        parent_step: Option<u32>,
    }
}

row_struct! {
    /// How a run is ordered among others, which its successor takes over.
    struct ChainOrdering {
        is_timer: bool,
        ordering: EventOrdering,
    }
}

/// The latest run of a child that was started before its parent was replayed.
struct EarlierChild {
    id: WorkItemId,
    /// `None` until it has ended.
    outcome: Option<StepOutcome>,
}

/// Starts children and successors. Returns the new runs that have joined a family below its root, and the runs that
/// have started them, so that a cancellation of that family which is under way can catch up with them.
pub(super) async fn start(
    tx: &mut Transaction<'_>,
    steps: Vec<NewChild<'_>>,
    now: Timestamp,
) -> Result<Vec<(WorkItemId, Kinship)>, SqlError> {
    let (successors, children): (Vec<_>, Vec<_>) =
        steps.into_iter().partition(|new| new.child.relation == Relation::Successor);
    let mut growth = Vec::from_iter(successors.iter().map(|new| (new.id, new.source.run.successor(new.id))));
    // Successors come first, so that a count of live descendants includes them.
    start_successors(tx, successors, now).await?;
    let mut families = Families::lock(tx, &children).await?;
    let mut events = Vec::new();
    let mut outcomes = Vec::new();
    for new in children {
        let parent = &new.source.run;
        let link = match families.admit(&new) {
            Ok(link) => link,
            Err(refusal) => {
                outcomes.push((new.step, Err(refusal)));
                continue;
            }
        };
        let kinship = parent.child(link.clone());
        // Only a step that takes the place of an inherited one can have a child already.
        let earlier = if new.id == new.replay_id { None } else { resume(tx, &new, now).await? };
        let (id, end) = if let Some(EarlierChild { id, outcome }) = earlier {
            adopt(tx, id, kinship.clone()).await?;
            (id, outcome)
        } else {
            events.push(new.event(Origin::Child { parent: Box::new(parent.clone()), link }, now));
            (new.id, None)
        };
        if !new.is_awaited() {
            // A step that does not wait for its child ends at once.
            outcomes.push((new.step, Ok(StepResponse::ok(id.to_string()))));
        } else if let Some(outcome) = end {
            outcomes.push((new.step, outcome));
        }
        // A cancellation changes the run that it names at once, but reaches its descendants in pages. So only a parent
        // that is itself a descendant can still be unaware of one.
        if parent.kinship.ancestry.is_some() {
            growth.extend([(parent.id, parent.kinship.clone()), (id, kinship)]);
        }
    }
    families.save(tx);
    store_events(tx, events).await?;
    finish_steps(tx, outcomes, now).await?;
    Ok(growth)
}

/// Makes an existing child report to the replay of its parent. It stays in its chain. It also stays in its blob group,
/// the runs with which it shares large response bodies, so that it keeps access to those.
async fn adopt(tx: &mut Transaction<'_>, id: WorkItemId, kinship: Kinship) -> Result<(), SqlError> {
    if let Some(child) = Relative::load(&mut tx.connection, BTreeSet::from([id])).await?.remove(&id) {
        let Kinship { chain_id, blob_group_id, .. } = child.kinship;
        tx.connection.buffer(Kinship { chain_id, blob_group_id, ..kinship }.assign(id));
    }
    Ok(())
}

/// Finds the child that the replayed run has started, and replays it if it has failed. Returns the run to wait for, with
/// its outcome if it has ended, or `None` if there is no such child.
async fn resume(
    tx: &mut Transaction<'_>,
    new: &NewChild<'_>,
    now: Timestamp,
) -> Result<Option<EarlierChild>, SqlError> {
    let id = latest_run(tx, new.id).await?;
    let Some(mut child) = tx.connection.query_optional::<Child, _>(query!(ENDS, id)).await? else {
        // The child does not exist. If an operator has erased it, starting it again would repeat its writes and bring
        // its data back.
        if erased::contains(&mut tx.connection, EventId::from_bytes(*id.as_bytes())).await? {
            let error = StepError { kind: StepErrorKind::Cancelled, message: format!("the child {id} was erased") };
            return Ok(Some(EarlierChild { id, outcome: Some(Err(error)) }));
        }
        return Ok(None);
    };
    if child.state == WorkState::Dead {
        let generation = Some(new.source.scope.generation);
        let request = Replay {
            parent: id,
            child: new.replay_id,
            generation,
            from_step: None,
            // What the operator has allowed for the parent's replay applies to the child's too. If the replay is
            // refused, the parent gets the child's failure.
            allows_repeats: new.source.allows_repeats,
            same_writes: new.source.same_writes,
            includes_cancelled: false,
            events_kept: DAY * EVENTS_DAYS_MIN,
            now,
        };
        match replay::apply(tx, vec![request]).await?[..] {
            [ReplayOutcome::Replayed(replay) | ReplayOutcome::AlreadyReplayed(replay)] => {
                let replay: Child = tx.connection.query_one(query!(ENDS, id = replay)).await?;
                return Ok(Some(EarlierChild { id: replay.id, outcome: replay.outcome() }));
            }
            [ReplayOutcome::Compensated | ReplayOutcome::Overtaken(_)] => {
                child.failure_message.get_or_insert_default().push_str(NOT_REPLAYED);
            }
            _ => {}
        }
    }
    Ok(Some(EarlierChild { id, outcome: child.outcome() }))
}

/// Starts the successors of runs that have just ended. Each takes its predecessor's place in the ordering lanes, which
/// must be locked.
async fn start_successors(
    tx: &mut Transaction<'_>,
    successors: Vec<NewChild<'_>>,
    now: Timestamp,
) -> Result<(), SqlError> {
    let lookups = Vec::from_iter(successors.iter().map(|new| query!(ORDERINGS, id = new.source.run.id)));
    let rows = tx.connection.query(lookups).await?;
    let orderings = HashMap::<WorkItemId, ChainOrdering>::from_iter(rows.all(columns!(id, chain))?);
    let mut events = Vec::new();
    for new in successors {
        let predecessor = Box::new(new.source.run.clone());
        // The Event is missing only while its tenant is being erased.
        let Some(ChainOrdering { is_timer, ordering }) = orderings.get(&predecessor.id) else { continue };
        // The successor's route is only the name of the flow that it continues in. Its Event therefore records the
        // route and the ordering with which the chain began, for its own timers and replays.
        let mut event = new.event(Origin::Successor { predecessor }, now);
        event.chain_route = Some(ordering.route.clone());
        event.webhook.coalescing = ordering.coalescing;
        // A run that a timer has started shares the Event of the run that set it, but is not in that route's lane.
        if ordering.in_route_lane && !is_timer {
            event.webhook.ordering = Ordering::Route;
        }
        events.push(event);
    }
    store_events(tx, events).await
}

impl Runs<'_> {
    /// Returns the latest WorkItem of the chain of `run`, which may be `run` itself.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn latest_execution(self, run: WorkItemId) -> Result<WorkItemId, StoreError> {
        let rows = self.store.query(query!(LAST_OF_CHAIN, id = run)).await?;
        Ok(rows.optional(|row| row.get("id"))?.unwrap_or(run))
    }
}

/// Replaces each run with the last one of its chain. Returns `false` if they all are the last.
pub(crate) async fn follow_chains(tx: &mut Transaction<'_>, runs: &mut [WorkItemId]) -> Result<bool, SqlError> {
    follow(tx, runs, |id| query!(LAST_OF_CHAIN, id)).await
}

/// Returns the last of the replays and successors of `run`, or `run` itself if it has none.
async fn latest_run(tx: &mut Transaction<'_>, run: WorkItemId) -> Result<WorkItemId, SqlError> {
    let mut runs = [run];
    follow_chains(tx, &mut runs).await?;
    while follow(tx, &mut runs, |id| query!(REPLAYS, id)).await? {
        follow_chains(tx, &mut runs).await?;
    }
    let [latest] = runs;
    Ok(latest)
}

/// Replaces each run with the `id` that `lookup` selects for it. Returns `false` if it selects none.
async fn follow(
    tx: &mut Transaction<'_>,
    runs: &mut [WorkItemId],
    lookup: fn(WorkItemId) -> Query,
) -> Result<bool, SqlError> {
    let rows = tx.connection.query(Vec::from_iter(runs.iter().copied().map(lookup))).await?;
    let next = HashMap::<WorkItemId, WorkItemId>::from_iter(rows.all(columns!(run, id))?);
    for run in runs {
        if let Some(&later) = next.get(run) {
            *run = later;
        }
    }
    Ok(!next.is_empty())
}

/// Ends the steps that wait for these runs, which have just ended.
pub(super) async fn report(tx: &mut Transaction<'_>, runs: Vec<WorkItemId>, now: Timestamp) -> Result<(), SqlError> {
    let children: Vec<Child> = tx.connection.query_all(runs.into_iter().map(|id| query!(ENDS, id))).await?;
    let mut outcomes = Vec::new();
    for child in children {
        if let Some(step) = child.parent_id.zip(child.parent_step)
            && let Some(outcome) = child.outcome()
        {
            outcomes.push((step, outcome));
        }
    }
    finish_steps(tx, outcomes, now).await
}

impl Child {
    /// Returns what the parent receives, or `None` if the child has not ended.
    fn outcome(self) -> Option<StepOutcome> {
        let Self { id, .. } = self;
        match (self.state, self.cancellation) {
            (WorkState::Done, Cancellation::Completed) => Some(Err(StepError {
                kind: StepErrorKind::Cancelled,
                message: format!("the child {id} was cancelled"),
            })),
            (WorkState::Done, _) => Some(Ok(StepResponse::ok(self.result.unwrap_or_default()))),
            (WorkState::Dead, _) => {
                let class = self.failure_class.unwrap_or(FailureClass::Host);
                let message = format!("the child {id} failed ({class}): {}", self.failure_message.unwrap_or_default());
                Some(Err(StepError { kind: StepErrorKind::Failed, message }))
            }
            _ => None,
        }
    }
}

row_struct! {
    /// What a run counts for its descendants.
    #[derive(Default)]
    struct Counts {
        /// If it is the root of a [`Lineage`](forebay_core::model::lineage::Lineage), the children that it and its
        /// descendants have ever started. A successor is a new root, so a chain can go on starting children without
        /// end. `live_descendants` is limited too, because it does not start again.
        family_size: u32,
        /// If it is the first run of a family, at least the number of unfinished descendants. Their ends do not lower it,
        /// so they need not lock this row. Instead, they are counted again when it reaches the limit.
        live_descendants: u32,
    }
}

/// The locked counts of some families.
struct Families {
    counts: BTreeMap<WorkItemId, Counts>,
}

impl Families {
    async fn lock(tx: &mut Transaction<'_>, children: &[NewChild<'_>]) -> Result<Self, SqlError> {
        let mut roots = BTreeSet::new();
        // By family, the number of live descendants up to which all of its new children are admitted.
        let mut room = BTreeMap::<WorkItemId, u32>::new();
        for NewChild { source, limits, .. } in children {
            roots.extend([source.run.lineage().root, source.run.family()]);
            let room = room.entry(source.run.family()).or_insert(limits.children);
            *room = limits.children.min(*room).saturating_sub(1);
        }
        let rows = tx.connection.query(roots.into_iter().map(|id| query!(LOCK_COUNTS, id))).await?;
        let mut counts = BTreeMap::<WorkItemId, Counts>::from_iter(rows.all(columns!(id, counts))?);
        for (family, room) in room {
            // The stored count is only an upper bound, so it is counted again before it can refuse a child.
            if counts.get(&family).is_none_or(|counts| counts.live_descendants > room) {
                counts.entry(family).or_default().live_descendants = descendants::count(tx, family).await?;
            }
        }
        Ok(Self { counts })
    }

    /// Counts a new child, or returns why it is refused. Besides the counts, its depth is limited, and it must not have
    /// the source key of an ancestor that waits for it, behind which it would queue forever.
    fn admit(&mut self, new: &NewChild<'_>) -> Result<ChildLink, StepError> {
        let parent = new.source.run.lineage();
        let started = self.counts.entry(parent.root).or_default().family_size;
        let headed = lane_name(new.source.run.accounts.owner.as_ref(), new.source.source_key.as_deref());
        let child =
            ChildRun { source_key: lane_name(new.owner(), new.child.source_key.as_deref()), ..new.child.clone() };
        let lineage = parent.child(headed.as_deref(), &child, started, new.limits)?;
        let family = self.counts.entry(new.source.run.family()).or_default();
        new.limits.check_live(family.live_descendants)?;
        family.live_descendants += 1;
        self.counts.entry(parent.root).or_default().family_size += 1;
        let (_, number) = new.step;
        Ok(ChildLink { awaiting_step: new.is_awaited().then_some(number), is_shielded: new.is_shielded, lineage })
    }

    fn save(self, tx: &mut Transaction<'_>) {
        tx.connection.buffer(self.counts.into_iter().map(|(id, Counts { family_size, live_descendants })| {
            query!(SET_COUNTS, id, family_size, live_descendants)
        }));
    }
}

/// Returns what tells the source lane of a run of `owner` from those with the same key in other scopes.
fn lane_name(owner: Option<&Owner>, source_key: Option<&str>) -> Option<String> {
    source_key.map(|key| match owner.map(Owner::lane_scope) {
        Some(StorageScope::Connection(connection)) => format!("{connection}\0{key}"),
        Some(StorageScope::Tenant) | None => key.to_owned(),
    })
}
