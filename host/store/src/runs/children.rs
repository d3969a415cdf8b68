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
use forebay_core::model::step::{ChildRun, StepError, StepErrorKind, StepResponse};
use forebay_core::model::time::Timestamp;
use forebay_core::model::trace::TraceContext;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{Query, SqlError, columns, query, row_struct};

use super::{RunEvent, Source, store_events};
use crate::flows::resume::{OpenSteps, StepKey};
use crate::transaction::Transaction;
use crate::work::replay;
use crate::{Replay, ReplayOutcome, WebhookKind};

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

const REPLAYS: &str = "SELECT replay_of, id FROM {batch} {join} work_item ON replay_of = :id";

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
        let outcome = if new.child.is_awaited { end } else { Some(Ok(StepResponse::ok(id.to_string()))) };
        outcomes.extend(outcome.map(|outcome| (new.step, outcome)));
        if earlier.is_none() {
            let NewChild { child: ChildRun { flow, input, source_key, .. }, trace, source, .. } = new;
            let kind = WebhookKind::Start;
            events.push(RunEvent { id: *id.as_bytes(), kind, route: flow, source_key, body: input, trace, source });
        }
    }
    families.save(tx);
    store_events(tx, events, now).await?;
    tx.connection.buffer(adoptions);
    finish(tx, outcomes, now).await
}

fn adopt(id: WorkItemId, new: &NewChild<'_>, lineage: &Lineage, family_id: EventId) -> Query {
    let (parent_id, number) = new.step;
    let parent_step = new.child.is_awaited.then_some(number);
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
    let id = latest_replays(tx, vec![new.id]).await?[0];
    let Some(child) = tx.connection.query_optional::<Child, _>(query!(ENDS, id)).await? else { return Ok(None) };
    if child.state == WorkState::Dead {
        let generation = Some(new.source.scope.generation);
        let request = Replay {
            parent: id,
            child: new.replay_id,
            generation,
            from_start: false,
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

/// Replaces each run with the last of its replays, if it has any.
pub(super) async fn latest_replays(
    tx: &mut Transaction<'_>,
    mut runs: Vec<WorkItemId>,
) -> Result<Vec<WorkItemId>, SqlError> {
    let mut unchecked = runs.clone();
    while !unchecked.is_empty() {
        let rows = tx.connection.query(unchecked.into_iter().map(|id| query!(REPLAYS, id))).await?;
        let replays = HashMap::<WorkItemId, WorkItemId>::from_iter(rows.all(columns!(replay_of, id))?);
        runs.iter_mut().for_each(|run| *run = replays.get(run).copied().unwrap_or(*run));
        unchecked = replays.into_values().collect();
    }
    Ok(runs)
}

/// Ends the steps that wait for these runs, which have just ended.
pub(super) async fn report(tx: &mut Transaction<'_>, runs: Vec<WorkItemId>, now: Timestamp) -> Result<(), SqlError> {
    let children: Vec<Child> = tx.connection.query_all(runs.into_iter().map(|id| query!(ENDS, id))).await?;
    let outcome = |child: Child| Some((child.parent_id.zip(child.parent_step)?, child.outcome()?));
    finish(tx, children.into_iter().filter_map(outcome).collect(), now).await
}

async fn finish(
    tx: &mut Transaction<'_>,
    outcomes: Vec<(StepKey, StepOutcome)>,
    now: Timestamp,
) -> Result<(), SqlError> {
    OpenSteps::lock(tx, outcomes.iter().map(|(step, _)| *step).collect()).await?.finish(tx, outcomes, now).await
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
