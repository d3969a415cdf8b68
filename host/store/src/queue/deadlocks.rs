//! Ends the deadlocks of runs that wait for each other through ordering lanes.
//!
//! A waiting run waits for the children that it has called, and a blocked run for the heads of its lanes. Two runs that
//! each call a child with the other's source key thus form a cycle. The start of a child cannot see that, because the
//! other child may be stored at the same moment, or a lane may get its head only later.
//!
//! Every cycle has a child that is blocked in a source lane, so a search begins at the heads of the source lanes that have
//! blocked runs. It fails the newest blocked child of each cycle. That child has not started, its parent receives the
//! failure, and a replay of the parent replays it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::lane::LaneKind;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{Connection, SqlError, columns, query};

use super::drain::mark_dead;
use super::kinship::Relative;
use super::sweep::{SWEEP_LANES_MAX, next_blocked_lanes};
use super::unfinished::UnfinishedRun;
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::handles::Work;

/// Number of runs after which a search follows no further waits.
const RUNS_MAX: usize = 4_096;
/// Number of one run's children that are followed. Those outside a cycle end in time, and make room for the others.
const CHILDREN_MAX: usize = 32;

const CAUSE: &str = "the run could never start, because a run that is ahead of it for its source key waits for it \
    through other runs: give it another key, or start it without waiting";

/// A head in any other state makes progress.
const HEADS: &str = "
    SELECT lane.id AS lane_id, work_item.id FROM {batch} {join} lane {index:PRIMARY} ON lane.id = :id
    {join} work_item {index:PRIMARY} ON work_item.ordinal = lane.head AND work_item.state IN ({waiting}, {blocked})";

/// The blocked children come first.
const CHILDREN: &str = "
    SELECT parent_id, id FROM work_item {index:work_item_descendants}
    WHERE live_ancestry = :ancestry AND state IN ({waiting}, {blocked}) AND {is_awaited}
    ORDER BY state DESC LIMIT :limit {union_all}";

/// A part of the graph of waits.
#[derive(Default)]
struct Waits {
    /// For each run, those that it waits for.
    edges: BTreeMap<WorkItemId, Vec<WorkItemId>>,
    /// The blocked runs that are children, with their ordinals.
    blocked_children: BTreeMap<WorkItemId, i64>,
}

impl Work<'_> {
    /// Ends the deadlocks in the next few source lanes after `after` that have blocked runs. Returns the `after` for the
    /// next call, which is 0 at the end.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). Repeating the call is harmless.
    pub async fn end_deadlocks(self, after: i64, now: Timestamp) -> Result<i64, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let lanes = next_blocked_lanes(&mut pooled.connection(), LaneKind::Source, after).await?;
        let next = lanes.get(SWEEP_LANES_MAX - 1).copied().unwrap_or(0);
        let heads = heads(&mut pooled.connection(), lanes.into_iter().collect()).await?;
        let waits = Waits::load(&mut pooled.connection(), heads.into_values().collect()).await?;
        drop(pooled);
        for (id, ordinal) in waits.victims() {
            self.store.write("end_deadlock", move |tx| Box::pin(fail(tx, id, ordinal, now))).await?;
        }
        Ok(next)
    }
}

/// Fails a child if it is still in a cycle. The first search has read its rows at different times.
async fn fail(tx: &mut Transaction<'_>, id: WorkItemId, ordinal: i64, now: Timestamp) -> Result<(), SqlError> {
    let rows = UnfinishedRun::lock(tx, vec![ordinal]).await?;
    let waits = Waits::load(&mut tx.connection, BTreeSet::from([id])).await?;
    if !waits.blocked_children.contains_key(&id) || !waits.is_in_cycle(id) {
        return Ok(());
    }
    let now = tx.time(now).now;
    mark_dead(tx, &rows, &Failure::new(FailureClass::FlowLimit, CAUSE), now).await
}

/// Returns the heads of `lanes` that are waiting or blocked.
async fn heads(connection: &mut Connection<'_>, lanes: BTreeSet<i64>) -> Result<HashMap<i64, WorkItemId>, SqlError> {
    let rows = connection.query(lanes.into_iter().map(|id| query!(HEADS, id))).await?;
    Ok(rows.all(columns!(lane_id, id))?.into_iter().collect())
}

impl Waits {
    /// Reads what `runs` wait for, directly or through others.
    async fn load(connection: &mut Connection<'_>, mut runs: BTreeSet<WorkItemId>) -> Result<Self, SqlError> {
        let mut waits = Self::default();
        while !runs.is_empty() && waits.edges.len() < RUNS_MAX {
            waits.edges.extend(runs.iter().map(|id| (*id, Vec::new())));
            let mut lanes = Vec::new();
            let mut lookups = Vec::new();
            for run in Relative::load(connection, runs).await?.into_values() {
                if run.state == WorkState::Waiting {
                    lookups.push(query!(CHILDREN, ancestry = run.child_ancestry().encode(), limit = CHILDREN_MAX));
                } else if run.state == WorkState::Blocked {
                    lanes.extend(run.lanes.ids().map(|lane| (run.id, lane)));
                    waits.blocked_children.extend(run.kinship.parent_step.map(|_| (run.id, run.ordinal)));
                }
            }
            let mut found: Vec<(WorkItemId, WorkItemId)> =
                connection.query(lookups).await?.all(columns!(parent_id, id))?;
            let heads = heads(connection, lanes.iter().map(|(_, lane)| *lane).collect()).await?;
            found.extend(lanes.into_iter().filter_map(|(run, lane)| Some((run, *heads.get(&lane)?))));
            runs = BTreeSet::new();
            // A run that is blocked in one of its lanes can be the head of the other.
            for (run, awaited) in found.into_iter().filter(|(run, awaited)| run != awaited) {
                waits.edges.entry(run).or_default().push(awaited);
                if !waits.edges.contains_key(&awaited) {
                    runs.insert(awaited);
                }
            }
        }
        Ok(waits)
    }

    /// Returns blocked children without which there is no cycle, preferring the newest.
    fn victims(mut self) -> Vec<(WorkItemId, i64)> {
        let mut victims = Vec::new();
        while let Some((id, ordinal)) = self.blocked_children.pop_last() {
            if self.is_in_cycle(id) {
                self.edges.remove(&id);
                victims.push((id, ordinal));
            }
        }
        victims
    }

    fn is_in_cycle(&self, start: WorkItemId) -> bool {
        let mut seen = BTreeSet::new();
        let mut pending = vec![start];
        while let Some(run) = pending.pop() {
            pending.extend(self.edges.get(&run).into_iter().flatten().filter(|awaited| seen.insert(**awaited)));
        }
        seen.contains(&start)
    }
}
