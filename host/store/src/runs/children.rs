//! Starts child runs, and reports their ends to their parents (CHD-1).
//!
//! A child is an ordinary Event with its WorkItem, whose IDs derive from its step. The replay of a failed parent therefore
//! finds the child that the parent had started, and continues with it instead of repeating its work.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::failure::FailureClass;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::journal::StepOutcome;
use forebay_core::model::lineage::{FamilyLimits, Lineage};
use forebay_core::model::step::{ChildRun, Relation, StepError, StepErrorKind, StepResponse};
use forebay_core::model::time::Timestamp;
use forebay_core::model::trace::TraceContext;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{Query, SqlError, columns, query, row_struct};

use super::{RunEvent, Source, store_events};
use crate::flows::resume::{StepKey, finish_steps};
use crate::handles::Runs;
use crate::transaction::Transaction;
use crate::work::lane::LaneIds;
use crate::work::replay;
use crate::{Replay, ReplayOutcome, StoreError, WebhookKind};

/// A child's first run has the ID of its Event, and names the family. Any other Event is the origin of its own.
const LINEAGES: &str = "
    SELECT work_item.id, work_item.lineage, coalesce(original.family_id, work_item.event_id) AS family_id
    FROM {batch} {join} work_item {index:work_item_id} ON work_item.id = :id
    LEFT JOIN work_item AS original ON original.id = work_item.event_id";

const LOCK_FAMILY: &str = "
    SELECT id, family_size FROM {batch} {join} work_item {index:work_item_id} ON id = :id FOR UPDATE OF work_item";

const SET_FAMILY_SIZE: &str = "
    UPDATE work_item {index:work_item_id} SET family_size = :family_size FROM {batch} WHERE id = :id";

const ADOPT: &str = "
    UPDATE work_item {index:work_item_id}
    SET parent_id = :parent_id, parent_step = :parent_step, lineage = :lineage, family_id = :family_id
    FROM {batch} WHERE id = :id";

const PARENT: &str = "SELECT parent_id, parent_step, lineage, family_id FROM work_item WHERE id = :id";

/// The family is that of [`LINEAGES`].
const PREDECESSOR: &str = "
    SELECT work_item.ordinal, work_item.route_lane_id, work_item.source_lane_id, work_item.lane_ordinal,
        coalesce(work_item.origin_id, work_item.id) AS origin_id, work_item.parent_id, work_item.parent_step,
        work_item.lineage, coalesce(original.family_id, work_item.event_id) AS family_id
    FROM work_item LEFT JOIN work_item AS original ON original.id = work_item.event_id WHERE work_item.id = :id";

const GIVE_WAY: &str = "UPDATE work_item SET is_continued = 1, parent_step = NULL WHERE ordinal = :ordinal";

const TAKE_OVER: &str = "
    UPDATE work_item
    SET route_lane_id = :route_lane, source_lane_id = :source_lane, lane_ordinal = :lane_ordinal,
        sort_key = :lane_ordinal, origin_id = :origin_id, parent_id = :parent_id, parent_step = :parent_step,
        lineage = :lineage, family_id = :family_id
    WHERE id = :id";

const SET_SOURCE: &str = "UPDATE event SET source_key = :source_key WHERE id = :id";

const SET_HEAD: &str =
    "UPDATE lane SET head = (SELECT ordinal FROM work_item WHERE work_item.id = :id) WHERE id = :lane";

/// Selects the last of the runs that a run has continued as, even if retention has deleted that run or those in between.
const LAST_SUCCESSOR: &str = "
    SELECT :id AS run, successor.id FROM {batch} {join} work_item AS successor {index:work_item_successor}
        ON successor.origin_id = coalesce((SELECT own.origin_id FROM work_item AS own WHERE own.id = :id), :id)
        AND successor.is_continued = 0 AND successor.id <> :id";

const REPLAYS: &str = "SELECT replay_of AS run, id FROM {batch} {join} work_item ON replay_of = :id";

const ENDS: &str = "
    SELECT id, state, cancellation, result, failure_class, failure_message, parent_id, parent_step
    FROM {batch} {join} work_item {index:work_item_id} ON id = :id FOR UPDATE OF work_item";

/// A step that starts a child.
pub(super) struct NewChild<'a> {
    pub(super) step: StepKey,
    pub(super) id: WorkItemId,
    pub(super) replay_id: WorkItemId,
    pub(super) child: ChildRun,
    pub(super) limits: FamilyLimits,
    pub(super) trace: Option<TraceContext>,
    pub(super) source: &'a Source,
}

impl<'a> NewChild<'a> {
    fn is_awaited(&self) -> bool {
        self.child.relation == Relation::Awaited
    }

    /// A source key would put a successor at the end of that source's lane, so it gets its key afterwards.
    fn event(&self) -> RunEvent<'a> {
        let Self { id, trace, source, .. } = *self;
        let ChildRun { flow: route, input: body, source_key, relation } = self.child.clone();
        let source_key = source_key.filter(|_| relation != Relation::Successor);
        RunEvent { id: *id.as_bytes(), kind: WebhookKind::Start, route, source_key, body, trace, source }
    }
}

row_struct! {
    /// What a run passes on to its successor.
    struct Predecessor {
        ordinal: i64,
        lanes: LaneIds,
        lane_ordinal: i64,
        origin_id: WorkItemId,
        parent: Parent,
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
    /// A run's place in its family. All fields are empty unless it is a child.
    struct Parent {
        parent_id: Option<WorkItemId>,
        parent_step: Option<u32>,
        lineage: Option<Lineage>,
        family_id: Option<EventId>,
    }
}

/// Starts children. Steps that do not wait for theirs end at once, as do those that are refused.
pub(super) async fn start(
    tx: &mut Transaction<'_>,
    children: Vec<NewChild<'_>>,
    now: Timestamp,
) -> Result<(), SqlError> {
    let mut families = Families::lock(tx, children.iter().map(|new| new.step.0).collect()).await?;
    let mut events = Vec::new();
    let mut adoptions = Vec::new();
    let mut outcomes = Vec::new();
    for new in children {
        let lineage = match families.admit(&new) {
            Ok(lineage) => lineage,
            Err(refusal) => {
                outcomes.push((new.step, Err(refusal)));
                continue;
            }
        };
        // Only a step that takes the place of an inherited one can have a child already.
        let earlier = if new.id == new.replay_id { None } else { resume(tx, &new, now).await? };
        let (id, end) = earlier.clone().unwrap_or((new.id, None));
        adoptions.push(adopt(id, &new, &lineage, families.lineages[&new.step.0].1));
        let outcome = if new.is_awaited() { end } else { Some(Ok(StepResponse::ok(id.to_string()))) };
        outcomes.extend(outcome.map(|outcome| (new.step, outcome)));
        if earlier.is_none() {
            events.push(new.event());
        }
    }
    families.save(tx);
    store_events(tx, events, now).await?;
    tx.connection.buffer(adoptions);
    finish_steps(tx, outcomes, now).await
}

fn adopt(id: WorkItemId, new: &NewChild<'_>, lineage: &Lineage, family_id: EventId) -> Query {
    let (parent_id, number) = new.step;
    let parent_step = new.is_awaited().then_some(number);
    query!(ADOPT, id, parent_id, parent_step, lineage = lineage.encode(), family_id)
}

/// Makes the parent of a locked run, if it has one, wait for the run's replay instead.
pub(crate) async fn hand_over(tx: &mut Transaction<'_>, run: WorkItemId, replay: WorkItemId) -> Result<(), SqlError> {
    let Parent { parent_id, parent_step, lineage, family_id } =
        tx.connection.query_one(query!(PARENT, id = run)).await?;
    if let (Some(parent_id), Some(lineage)) = (parent_id, lineage) {
        let adopt =
            |(id, parent_step)| query!(ADOPT, id, parent_id, parent_step, lineage = lineage.encode(), family_id);
        tx.connection.buffer([(run, None), (replay, parent_step)].into_iter().map(adopt));
    }
    Ok(())
}

/// Finds the child that the replayed run has started, and replays it if it has failed. Returns the run to wait for, with
/// its outcome if it has ended, or `None` if there is no such child.
async fn resume(
    tx: &mut Transaction<'_>,
    new: &NewChild<'_>,
    now: Timestamp,
) -> Result<Option<(WorkItemId, Option<StepOutcome>)>, SqlError> {
    let id = latest_runs(tx, vec![new.id]).await?[0];
    let Some(child) = tx.connection.query_optional::<Child, _>(query!(ENDS, id)).await? else { return Ok(None) };
    if child.state == WorkState::Dead {
        let generation = Some(new.source.scope.generation);
        let request = Replay {
            parent: id,
            child: new.replay_id,
            generation,
            from_step: None,
            allows_repeats: new.source.allows_repeats,
            now,
        };
        if let [ReplayOutcome::Replayed(replay) | ReplayOutcome::AlreadyReplayed(replay)] =
            replay::apply(tx, vec![request]).await?[..]
        {
            let replay: Child = tx.connection.query_one(query!(ENDS, id = replay)).await?;
            return Ok(Some((replay.id, replay.outcome())));
        }
    }
    Ok(Some((id, child.outcome())))
}

/// Starts the successors of runs that have just ended, and whose lanes are locked (CHD-4).
pub(super) async fn succeed(
    tx: &mut Transaction<'_>,
    successors: Vec<NewChild<'_>>,
    now: Timestamp,
) -> Result<(), SqlError> {
    store_events(tx, successors.iter().map(NewChild::event).collect(), now).await?;
    for NewChild { step: (run, _), id, child, .. } in successors {
        let Predecessor { ordinal, lanes, lane_ordinal, origin_id, parent } =
            tx.connection.query_one(query!(PREDECESSOR, id = run)).await?;
        let Parent { parent_id, parent_step, lineage, family_id } = parent;
        let lineage = lineage.map(|lineage| lineage.successor(id).encode());
        let LaneIds { route: route_lane, source: source_lane } = lanes;
        tx.connection.buffer(child.source_key.map(|source_key| query!(SET_SOURCE, id, source_key)));
        tx.connection.buffer(query!(GIVE_WAY, ordinal));
        tx.connection.buffer(query!(
            TAKE_OVER,
            id,
            route_lane,
            source_lane,
            lane_ordinal,
            origin_id,
            parent_id,
            parent_step,
            lineage,
            family_id
        ));
        tx.connection.buffer(lanes.ids().map(|lane| query!(SET_HEAD, id, lane)));
    }
    Ok(())
}

impl Runs<'_> {
    /// Returns the last of the runs that `run` has continued as, or `run` itself if it has not.
    pub async fn last_successor(self, run: WorkItemId) -> Result<WorkItemId, StoreError> {
        let found = self.store.query(query!(LAST_SUCCESSOR, id = run)).await?.optional(|row| row.get("id"))?;
        Ok(found.unwrap_or(run))
    }
}

/// Replaces each run with the last of those that it has continued as. Returns `false` if none has.
pub(super) async fn follow_successors(tx: &mut Transaction<'_>, runs: &mut [WorkItemId]) -> Result<bool, SqlError> {
    follow(tx, runs, |id| query!(LAST_SUCCESSOR, id)).await
}

/// Replaces each run with the last of its replays and successors, if it has any.
pub(super) async fn latest_runs(
    tx: &mut Transaction<'_>,
    mut runs: Vec<WorkItemId>,
) -> Result<Vec<WorkItemId>, SqlError> {
    follow_successors(tx, &mut runs).await?;
    while follow(tx, &mut runs, |id| query!(REPLAYS, id)).await? {
        follow_successors(tx, &mut runs).await?;
    }
    Ok(runs)
}

/// Replaces each run with the `id` that `lookup` selects for it. Returns `false` if it selects none.
async fn follow(
    tx: &mut Transaction<'_>,
    runs: &mut [WorkItemId],
    lookup: fn(WorkItemId) -> Query,
) -> Result<bool, SqlError> {
    let rows = tx.connection.query(Vec::from_iter(runs.iter().copied().map(lookup))).await?;
    let next = HashMap::<WorkItemId, WorkItemId>::from_iter(rows.all(columns!(run, id))?);
    runs.iter_mut().for_each(|run| *run = next.get(run).copied().unwrap_or(*run));
    Ok(!next.is_empty())
}

/// Ends the steps that wait for these runs, which have just ended.
pub(super) async fn report(tx: &mut Transaction<'_>, runs: Vec<WorkItemId>, now: Timestamp) -> Result<(), SqlError> {
    let children: Vec<Child> = tx.connection.query_all(runs.into_iter().map(|id| query!(ENDS, id))).await?;
    let outcome = |child: Child| Some((child.parent_id.zip(child.parent_step)?, child.outcome()?));
    finish_steps(tx, children.into_iter().filter_map(outcome).collect(), now).await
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

/// The lineages of some parents, and the sizes of their families, whose roots are locked.
struct Families {
    /// Each with the Event from which the family descends.
    lineages: HashMap<WorkItemId, (Lineage, EventId)>,
    sizes: BTreeMap<WorkItemId, u32>,
}

impl Families {
    async fn lock(tx: &mut Transaction<'_>, parents: BTreeSet<WorkItemId>) -> Result<Self, SqlError> {
        let rows = tx.connection.query(parents.into_iter().map(|id| query!(LINEAGES, id))).await?;
        let rows: Vec<(WorkItemId, Option<Lineage>, EventId)> = rows.all(columns!(id, lineage, family_id))?;
        let lineages: HashMap<_, _> = rows
            .into_iter()
            .map(|(id, lineage, family)| (id, (lineage.unwrap_or(Lineage::root(id)), family)))
            .collect();
        let roots = BTreeSet::from_iter(lineages.values().map(|(lineage, _)| lineage.root));
        let sizes = tx.connection.query(roots.into_iter().map(|id| query!(LOCK_FAMILY, id))).await?;
        Ok(Self { lineages, sizes: BTreeMap::from_iter(sizes.all(columns!(id, family_size))?) })
    }

    /// Counts a new child and returns its lineage. If retention has deleted the root, only the depth is bounded.
    fn admit(&mut self, new: &NewChild<'_>) -> Result<Lineage, StepError> {
        let (parent, _) = &self.lineages[&new.step.0];
        let size = self.sizes.entry(parent.root).or_default();
        let lineage = parent.child(new.source.source_key.as_deref(), &new.child, *size, new.limits)?;
        *size += 1;
        Ok(lineage)
    }

    fn save(self, tx: &mut Transaction<'_>) {
        tx.connection.buffer(self.sizes.into_iter().map(|(id, family_size)| query!(SET_FAMILY_SIZE, id, family_size)));
    }
}
