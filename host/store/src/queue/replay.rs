//! An operator's replay, which runs a finished WorkItem again as a new WorkItem on the same Event. In this file, the
//! *parent* is the replayed item and the *child* is the new one. A parent has at most one child.
//!
//! The child of a failed parent takes over its journal, so that completed steps are not repeated. Unless the request
//! allows repeats, a replay is refused if the journal no longer describes the world: if it would repeat a write, or the
//! run has undone its writes (`writes`), or later runs of its source have gone ahead (`overtaking`). None of this
//! concerns a journal replay (see `wasm::run`).
//!
//! A *write* is a step that has changed something outside the run. The lanes here are [ordering
//! lanes](forebay_core::model::lane). A failed (`dead`) run may stay at the head of its lanes and block them, and is
//! then a *dead head*.
//!
//! Invariants:
//! - The parent's `replayed_at` is set by compare-and-swap in the transaction that inserts the child, so a repeated
//!   request returns the existing child.
//! - The Event is never modified. The *legacy protocol*, that of the external workers which a pack replaces, marks its
//!   replays in the Event's `replayed_at`. Such an Event cannot be replayed here, or it would have two replays.
//! - A child is an ordinary WorkItem. It takes the place of a dead head, and otherwise joins the end of its lanes. It
//!   can itself be replayed.
//!
//! Lock order: Event, WorkItem, lane.

mod overtaking;
mod writes;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::Duration;

use forebay_core::model::account::Accounts;
use forebay_core::model::connection::Owner;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{Conclusion, WorkState};
use forebay_sql::{Lock, ReadBatch, SqlError, columns, query, row_struct};

use self::overtaking::{Overtakers, Place, Source};
use super::create::{EventOrdering, NewRun, Origin, create_runs};
use super::dead_heads;
use super::kinship::Relative;
use super::lane::Lanes;
use crate::StoreError;
use crate::catalog::connections;
use crate::commit::transaction::usage::UsageByTenant;
use crate::commit::transaction::{Scope, Transaction};
use crate::flows::cancelled_chains;
use crate::flows::inheritance::{self, Inheritance};
use crate::handles::Work;

/// Result of [`Work::replay`](crate::handles::Work::replay).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplayOutcome {
    /// A child with this id was created.
    Replayed(WorkItemId),
    /// The WorkItem already has a child with this id.
    AlreadyReplayed(WorkItemId),
    /// The WorkItem is not terminal, or one of its writes is still in flight. Contains its current state.
    NotFinished(WorkState),
    /// The legacy protocol replayed the Event at this time.
    Fenced(Timestamp),
    /// The requested generation does not exist, or none was requested and the pack is inactive.
    NoGeneration,
    /// The tenant has reached its quota.
    OverQuota,
    /// The replay would start over or at a chosen step, and so repeat the write that the step with this number has
    /// made.
    WouldRepeat(u32),
    /// The run has ended by undoing its writes, so a replay has to start over.
    Compensated,
    /// This run has taken the Event into its batch, so the replay could repeat that run's writes.
    Collected(WorkItemId),
    /// The replay could overwrite what this later run of its source has written. Without a run, the history is
    /// too long or too old to rule that out.
    Overtaken(Option<WorkItemId>),
    /// Retention has deleted the steps that the replay would take over, or that would show what it repeats.
    JournalPruned,
    /// The WorkItem belongs to this chain or descends from it, and the chain was cancelled. A chain has the ID
    /// of its first WorkItem.
    Cancelled(WorkItemId),
    /// The work of the connection that owns the WorkItem has ended.
    AccountChanged,
    /// The Event is a signal, which only ends the wait of another run, and has no flow to run.
    Signal,
    /// The WorkItem does not exist, or is being erased.
    NotFound,
}

/// Result of [`Work::check_replays`](crate::handles::Work::check_replays).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplayCheck {
    /// A child would be created that has no writes to repeat, or may repeat them.
    Unguarded,
    /// A child would be created on this generation. It would inherit writes, and stop rather than repeat one.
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
    /// Generation that runs the child. Defaults to the pack's active generation.
    pub generation: Option<GenerationNumber>,
    /// The first step that the child must not take over. By default, it takes all steps of a dead parent, and none of one
    /// that is done or has undone its writes.
    pub from_step: Option<u32>,
    /// Whether the child may repeat or overwrite writes that have succeeded.
    pub allows_repeats: bool,
    /// Whether a changed write counts as the recorded one, if it has the same target. It is then answered from
    /// the journal, and not sent again.
    pub same_writes: bool,
    /// Whether the WorkItem is replayed even if it belongs to a cancelled chain.
    pub includes_cancelled: bool,
    /// How long finished runs are certainly retained. Nothing shows whether an older parent has been overtaken.
    pub events_kept: Duration,
    /// Current time.
    pub now: Timestamp,
}

const SELECT_EVENTS: &str = "SELECT event_id FROM {batch} {join} work_item ON work_item.id = :id";

/// Reads the route, source key and rules that determine the lanes of an Event's runs. They never change, so this needs
/// no lock.
const ORDERINGS: &str = "
    SELECT event.id, {event_ordering}
    FROM {batch} {join} event ON event.id = :id {join} receipt ON receipt.ordinal = event.receipt
    LEFT JOIN work_item AS original ON original.ordinal = {original_item}";

const LOCK_EVENTS: &str = "
    SELECT id, ordinal, replayed_at,
        EXISTS (SELECT 1 FROM signal_event WHERE signal_event.event_id = event.id) AS is_signal
    FROM {batch} {join} event ON event.id = :id FOR SHARE OF event";

/// `is_erased` is set while an erasure, which deletes a run with its data on request, is under way for the parent's
/// run. `has_open_write` leaves out inherited steps, because they are only copies, which the parent itself has not
/// sent.
const LOCK_PARENTS: &str = "
    SELECT id, ordinal, event_id, tenant, pack, work_type, generation, state, route_lane_id, source_lane_id, seed_key,
        accounts, tags, progress, {kinship}, queue_class, action, journal_bytes, has_timers, began_at,
        same_writes_below, uncopied_step IS NULL AS has_all_steps, journal_pruned, conclusion, created_at,
        CASE WHEN is_collected = 1 THEN superseded_by END AS collected_by,
        coalesce((SELECT first_item.lane_ordinal FROM work_item AS first_item WHERE first_item.id = work_item.chain_id),
            lane_ordinal) AS arrival,
        (SELECT current_accounts FROM tenant WHERE tenant.name = work_item.tenant) AS current_accounts,
        (SELECT 1 FROM erasure WHERE erasure.chain_id = coalesce(work_item.chain_id, work_item.id)) IS NOT NULL AS is_erased,
        EXISTS (
            SELECT 1 FROM step
            WHERE work_item_id = work_item.id AND kind = {step_request} AND is_write = 1 AND inherited = 0 AND finished_at IS NULL
        ) AS has_open_write,
        coalesce((SELECT {max}(number) FROM step WHERE work_item_id = work_item.id) + 1, 0) AS step_count
    FROM {batch} {join} work_item ON id = :id FOR UPDATE OF work_item";

const ALLOW_REPEATS: &str = "UPDATE work_item {index:work_item_id} SET allows_repeats = 1 FROM {batch} WHERE id = :id";

const CHILDREN: &str = "SELECT replay_of, id FROM {batch} {join} work_item ON replay_of = :id FOR SHARE OF work_item";

/// Selects the requested generation, or else the active one. A closed generation is about to be deleted, and takes no
/// new work. This needs no lock, because the deletion waits for open transactions (see
/// `operations::retention::generations`).
const SELECT_GENERATION: &str = "
    SELECT generation.number FROM pack JOIN generation ON generation.pack = pack.name
    WHERE pack.name = :pack AND generation.number = coalesce(:requested, pack.active_generation)
        AND generation.closed_at IS NULL";

const RESERVE: &str = "
    UPDATE work_item {index:PRIMARY} SET replayed_at = :now
    FROM {batch} WHERE ordinal = :ordinal AND state IN ({done}, {dead}) AND replayed_at IS NULL";

row_struct! {
    /// The columns of an Event that a replay needs.
    struct EventRow {
        ordinal: i64,
        replayed_at: Option<Timestamp>,
        is_signal: bool,
    }
}

row_struct! {
    /// A WorkItem to replay.
    struct Parent {
        run: Relative,
        tenant: TenantName,
        current_accounts: Accounts,
        scope: Scope,
        queue_class: QueueClass,
        /// Ordinal of the timer's message, if a timer has started the item.
        action: Option<i64>,
        journal_bytes: u64,
        has_timers: bool,
        began_at: Option<Timestamp>,
        step_count: u32,
        /// Below this step, an operator has already allowed a changed write to count as the recorded one.
        same_writes_below: u32,
        /// `false` if the parent is itself a replay whose long journal has not been copied in full yet. `step_count` is
        /// then too low.
        has_all_steps: bool,
        has_open_write: bool,
        /// Whether retention has deleted its steps, so that nothing shows which writes it has made.
        journal_pruned: bool,
        is_erased: bool,
        collected_by: Option<WorkItemId>,
        conclusion: Conclusion,
        created_at: Timestamp,
        /// See `overtaking`.
        arrival: i64,
    }
}

/// Rows locked for a batch of replay requests.
struct LockedRows {
    events: HashMap<EventId, EventRow>,
    orderings: HashMap<EventId, EventOrdering>,
    parents: HashMap<WorkItemId, Parent>,
    children: HashMap<WorkItemId, WorkItemId>,
    /// The cancelled chain of each parent that belongs to one.
    cancelled: HashMap<WorkItemId, WorkItemId>,
    /// Those owners of the parents whose work has ended.
    ended: BTreeSet<(TenantName, Owner)>,
    /// See [`writes::first_writes`].
    first_writes: HashMap<WorkItemId, ReplayOutcome>,
    /// The parents that have ended by undoing their writes.
    compensated: HashSet<WorkItemId>,
    /// The later runs of the parents' sources, including the replays that were accepted so far.
    overtakers: Overtakers,
    /// The generation to run, by pack and requested generation.
    generations: HashMap<(PackName, Option<GenerationNumber>), GenerationNumber>,
    /// The usage of the parents' tenants, including the replays that were accepted so far.
    usage: UsageByTenant,
}

/// Changes to write for a batch of replay requests.
#[derive(Default)]
struct Plan {
    /// The ordinals of the parents, and the times to set as their `replayed_at`.
    reserved: Vec<(i64, Timestamp)>,
    children: Vec<NewRun>,
    inherited: Vec<Inheritance>,
    /// The children that may repeat writes.
    unguarded: Vec<WorkItemId>,
    /// Ordinals of the parents that are dead heads.
    dead_heads: Vec<i64>,
}

impl Work<'_> {
    /// Replays finished WorkItems that have no child yet. The children join their lanes in the order of `batch`, which
    /// is also the order of the results. This takes one transaction. A large journal is copied when it is first read.
    ///
    /// Requests for the same parent must have the same `from_step`, because its writes are looked up only once.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn replay(self, batch: Vec<Replay>) -> Result<Vec<ReplayOutcome>, StoreError> {
        self.store.write_rows("replay", batch.len(), move |tx| Box::pin(apply(tx, batch))).await
    }

    /// Returns what [`Self::replay`] would do with `batch`, without changing anything.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes), because the check runs on the writer.
    pub async fn check_replays(self, batch: Vec<Replay>) -> Result<Vec<ReplayCheck>, StoreError> {
        self.store.write_rows("check_replays", batch.len(), move |tx| Box::pin(check(tx, batch))).await
    }
}

pub(crate) async fn apply(tx: &mut Transaction<'_>, batch: Vec<Replay>) -> Result<Vec<ReplayOutcome>, SqlError> {
    let mut locked = LockedRows::load(tx, &batch).await?;
    // The lanes are locked before the search, so that no run can join them unseen, ahead of a child.
    let mut lanes = Lanes::default();
    let mut keys = Vec::new();
    for request in batch.iter().filter(|request| locked.place_to_check(request).is_some()) {
        let parent = &locked.parents[&request.parent];
        let scope = parent.run.accounts.lane_scope();
        keys.extend(locked.orderings[&parent.run.event_id].lanes(&parent.tenant, &parent.scope.pack, &scope));
    }
    lanes.load(tx, keys).await?;
    locked.find_overtakers(tx, &batch).await?;
    let mut plan = Plan::default();
    let outcomes = batch.iter().map(|request| locked.decide(tx, &mut plan, request)).collect();
    plan.store(tx, lanes).await?;
    Ok(outcomes)
}

async fn check(tx: &mut Transaction<'_>, batch: Vec<Replay>) -> Result<Vec<ReplayCheck>, SqlError> {
    let mut locked = LockedRows::load(tx, &batch).await?;
    locked.find_overtakers(tx, &batch).await?;
    Ok(batch.iter().map(|request| locked.check(tx, request)).collect())
}

impl LockedRows {
    async fn load(tx: &mut Transaction<'_>, batch: &[Replay]) -> Result<Self, SqlError> {
        let parents = BTreeSet::from_iter(batch.iter().map(|request| request.parent));
        let connection = &mut tx.connection;
        let events: Vec<EventId> = connection.query_all(parents.iter().map(|&id| query!(SELECT_EVENTS, id))).await?;
        let event_ids = BTreeSet::from_iter(events);
        let mut reads = ReadBatch::default();
        let events = reads.add(event_ids.iter().map(|&id| query!(LOCK_EVENTS, id)));
        let orderings = reads.add(event_ids.iter().map(|&id| query!(ORDERINGS, id)));
        let locked = reads.add(parents.iter().map(|&id| query!(LOCK_PARENTS, id)));
        let children = reads.add(parents.iter().map(|&id| query!(CHILDREN, id)));
        let results = reads.fetch(connection).await?;
        let cancelled = cancelled_chains::find(connection, &parents, Lock::Share).await?;
        let parents: HashMap<WorkItemId, Parent> = HashMap::from_iter(results.read_with(locked, columns!(id, parent))?);
        // The search for writes begins at the first step that the child would not take over. That is at most the
        // parent's step count, because a predecessor may have written in steps that the parent never reached. Without
        // `from_step`, the search covers all steps, since `check` also needs to know whether a child inherits any
        // write.
        let mut starts = BTreeMap::new();
        for request in batch {
            if let Some(parent) = parents.get(&request.parent) {
                starts.insert(request.parent, request.from_step.unwrap_or(0).min(parent.step_count));
            }
        }
        let first_writes = writes::first_writes(connection, starts).await?;
        let mut writers = Vec::from_iter(first_writes.keys().copied());
        writers.retain(|id| parents[id].run.state == WorkState::Dead);
        writers.sort_unstable();
        let compensated = HashSet::from_iter(writes::compensated(connection, writers).await?);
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
        let orderings = HashMap::from_iter(results.read_with(orderings, columns!(id, ordering))?);
        let ended = connections::find_ended(tx, parents.values().filter_map(Parent::owner).collect()).await?;
        let overtakers = Overtakers::default();
        Ok(Self {
            events,
            orderings,
            parents,
            children,
            cancelled,
            ended,
            first_writes,
            compensated,
            overtakers,
            generations,
            usage,
        })
    }

    async fn find_overtakers(&mut self, tx: &mut Transaction<'_>, batch: &[Replay]) -> Result<(), SqlError> {
        let places = Vec::from_iter(batch.iter().filter_map(|request| self.place_to_check(request)));
        self.overtakers = Overtakers::search(&mut tx.connection, places).await?;
        Ok(())
    }

    /// Returns the place of a parent among the runs of its source, if it has one.
    fn place(&self, parent: &Parent) -> Option<Place> {
        let source_key = self.orderings.get(&parent.run.event_id)?.source_key.clone()?;
        let lane_scope = parent.run.accounts.lane_scope();
        let source = Source { tenant: parent.tenant.clone(), pack: parent.scope.pack.clone(), lane_scope, source_key };
        Some(Place { source, run: parent.run.chain(), arrival: parent.arrival })
    }

    /// Returns the place of the parent of `request`, if no later run may have overtaken it.
    fn place_to_check(&self, request: &Replay) -> Option<Place> {
        let parent = self.parents.get(&request.parent)?;
        // An operator who asks for a fresh start knows that the flow reads everything anew. The replay of a success
        // starts afresh too, and repeats no effect.
        let has_succeeded = parent.run.state == WorkState::Done && parent.conclusion == Conclusion::Returned;
        let starts_afresh = request.from_step.map_or(has_succeeded, |step| step == 0);
        let is_replayable = parent.run.state.is_terminal() && !self.children.contains_key(&request.parent);
        if is_replayable && !request.allows_repeats && !starts_afresh && !parent.run.is_dead_head() {
            self.place(parent)
        } else {
            None
        }
    }

    /// Returns `true` if the child of `request` would by default reuse writes that its parent has undone.
    fn is_compensated(&self, request: &Replay) -> bool {
        request.from_step.is_none() && self.compensated.contains(&request.parent)
    }

    /// Returns what [`Self::decide`] would do with `request`.
    fn check(&self, tx: &Transaction<'_>, request: &Replay) -> ReplayCheck {
        let generation = match self.admit(tx, request) {
            Ok(generation) => generation,
            Err(outcome) => return ReplayCheck::Refused(outcome),
        };
        // For a replay from a step, `first_writes` leaves out the steps that it takes over, so any may be a write.
        let may_inherit_writes = request.from_step > Some(0) || self.first_writes.contains_key(&request.parent);
        if may_inherit_writes && !request.allows_repeats {
            ReplayCheck::Guarded(generation)
        } else {
            ReplayCheck::Unguarded
        }
    }

    /// Adds the child to `plan`, unless the request is refused.
    fn decide(&mut self, tx: &mut Transaction<'_>, plan: &mut Plan, request: &Replay) -> ReplayOutcome {
        let generation = match self.admit(tx, request) {
            Ok(generation) => generation,
            Err(outcome) => return outcome,
        };
        let parent = &self.parents[&request.parent];
        self.usage.add(&parent.tenant, Usage::row(parent.journal_bytes));
        self.children.insert(request.parent, request.child);
        if parent.run.state == WorkState::Dead {
            tx.count_replaced(&parent.scope.pack, WorkState::Dead, 1);
        }
        if let Some(place) = self.place(parent) {
            self.overtakers.add(place);
        }
        let from_step = if self.is_compensated(request) { Some(0) } else { request.from_step };
        let request = &Replay { from_step, ..request.clone() };
        plan.add(
            parent,
            &self.events[&parent.run.event_id],
            &self.orderings[&parent.run.event_id],
            request,
            generation,
        );
        ReplayOutcome::Replayed(request.child)
    }

    /// Returns the generation for a new child, or the reason why there will be none.
    fn admit(&self, tx: &Transaction<'_>, request: &Replay) -> Result<GenerationNumber, ReplayOutcome> {
        let parent = self.parents.get(&request.parent).ok_or(ReplayOutcome::NotFound)?;
        let event = self.events.get(&parent.run.event_id).ok_or(ReplayOutcome::NotFound)?;
        if parent.is_erased {
            return Err(ReplayOutcome::NotFound);
        }
        if let Some(child) = self.children.get(&request.parent) {
            return Err(ReplayOutcome::AlreadyReplayed(*child));
        }
        if let Some(replayed_at) = event.replayed_at {
            return Err(ReplayOutcome::Fenced(replayed_at));
        }
        if !parent.run.state.is_terminal() {
            return Err(ReplayOutcome::NotFinished(parent.run.state));
        }
        // Only its outcome tells whether the replay must reuse the write or send it.
        if parent.has_open_write {
            return Err(ReplayOutcome::NotFinished(parent.run.state));
        }
        if event.is_signal {
            return Err(ReplayOutcome::Signal);
        }
        if parent.owner().is_some_and(|owner| self.ended.contains(&owner)) {
            return Err(ReplayOutcome::AccountChanged);
        }
        if !request.allows_repeats
            && let Some(collector) = parent.collected_by
        {
            return Err(ReplayOutcome::Collected(collector));
        }
        if !request.includes_cancelled
            && let Some(&chain) = self.cancelled.get(&request.parent)
        {
            return Err(ReplayOutcome::Cancelled(chain));
        }
        // A child that leaves steps behind would make their writes again, so it is refused here. One that takes over
        // all steps (`u32::MAX`) repeats a write only if its code diverges from the journal, and is stopped when that
        // happens.
        let must_check_writes = !request.allows_repeats && parent.steps_passed_on(request) < u32::MAX;
        if must_check_writes && let Some(&refusal) = self.first_writes.get(&request.parent) {
            return Err(refusal);
        }
        if parent.journal_pruned && request.from_step > Some(0) {
            return Err(ReplayOutcome::JournalPruned);
        }
        if !request.allows_repeats && self.is_compensated(request) {
            return Err(ReplayOutcome::Compensated);
        }
        if let Some(place) = self.place_to_check(request) {
            self.overtakers.check(&place)?;
            if parent.created_at + request.events_kept < request.now {
                return Err(ReplayOutcome::Overtaken(None));
            }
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
    fn owner(&self) -> Option<(TenantName, Owner)> {
        self.run.accounts.owner.clone().map(|owner| (self.tenant.clone(), owner))
    }

    /// Returns the number below which the child takes over the steps.
    fn steps_passed_on(&self, request: &Replay) -> u32 {
        let default = if self.run.state == WorkState::Dead { u32::MAX } else { 0 };
        // Moving a run to another generation can remove all its steps, while its journal keeps a size.
        let has_steps = self.journal_bytes > 0 && (self.step_count > 0 || !self.has_all_steps);
        if has_steps { request.from_step.unwrap_or(default) } else { 0 }
    }
}

impl Plan {
    fn add(
        &mut self,
        parent: &Parent,
        event: &EventRow,
        ordering: &EventOrdering,
        request: &Replay,
        generation: GenerationNumber,
    ) {
        self.reserved.push((parent.run.ordinal, request.now));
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
                stored_steps: parent.has_all_steps.then_some(parent.step_count),
                // The parent's allowance passes on, but covers only the steps that the child takes over.
                same_writes_below: steps.min(if request.same_writes {
                    parent.step_count
                } else {
                    parent.same_writes_below
                }),
            });
        }
        self.children.push(NewRun {
            id: request.child,
            event_id: parent.run.event_id,
            event_ordinal: event.ordinal,
            tenant: parent.tenant.clone(),
            scope: Scope { generation, ..parent.scope.clone() },
            queue_class: parent.queue_class,
            ordering: ordering.clone(),
            origin: Origin::Replay {
                replayed: Box::new(parent.run.clone()),
                action: parent.action,
                arrival: parent.arrival,
            },
            accounts: parent.run.accounts.clone().completed(&parent.current_accounts),
            created_at: request.now,
        });
        if parent.run.is_dead_head() {
            self.dead_heads.push(parent.run.ordinal);
        }
    }

    /// `lanes` contains those that are already locked.
    async fn store(self, tx: &mut Transaction<'_>, lanes: Lanes) -> Result<(), SqlError> {
        tx.connection.buffer_exact(self.reserved.into_iter().map(|(ordinal, now)| query!(RESERVE, ordinal, now)));
        dead_heads::vacate(tx, self.dead_heads);
        create_runs(tx, lanes, self.children).await?;
        inheritance::begin(tx, self.inherited);
        tx.connection.buffer(self.unguarded.into_iter().map(|id| query!(ALLOW_REPEATS, id)));
        Ok(())
    }
}
