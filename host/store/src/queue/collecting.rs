//! Applies the [rules](forebay_core::model::source_rules) `collect` and `when_running` to the lanes of sources.
//!
//! ```text
//!  arrival ──> blocked ──> ready ──claim──> processing, with its batch fixed
//!     │           │         │  ^
//!     │           │   claim │  │ `wake_at`, or an arrival fills the batch
//!     │           │         v  │
//!     │           │        waiting
//!     └ skipped   └ collected or superseded
//! ```
//!
//! A run that gathers events is *waiting*, like one whose timer has yet to run out. As a delayed run, it would count
//! as retrying. The runs that give way are done and ignored, and name the other in `superseded_by`.
//!
//! Invariants:
//! - `source_rules` is set from a run's arrival until the claim that starts it. Only that claim adds to its batch, so
//!   every execution and replay loads the same one (see `events`).
//! - An arrival and a claim both lock the lane's head, so the new run either joins the batch or finds it started. The
//!   claim needs no lock on the lane, which cannot advance while its head is locked.
//! - A batch has consecutive runs of one flow, generation and account stamp, so it overtakes nothing.
//! - A mirror has no rules, because a legacy worker may run its Event.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::model::account::AccountStamp;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::lane::LaneIds;
use forebay_core::model::lineage::Ancestry;
use forebay_core::model::names::{RouteName, TenantName};
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::source_rules::{
    Contender, Displacement, Fate, Gathered, Gathering, SourceRules, WhenRunning, resolve, unshared_bindings,
};
use forebay_core::model::time::{CLOCK_TOLERANCE, Timestamp};
use forebay_core::model::work_item::{Conclusion, WorkState, WorkType};
use forebay_sql::{Class, Lock, Query, ReadBatch, Row, SqlError, columns, corrupt, from_row, query};

use super::candidate::Candidate;
use super::lane::LaneKey;
use super::ordinal::{WORK_TYPE, item_ordinal};
use super::promotion;
use crate::catalog::connections;
use crate::commit::transaction::milestone::Milestone;
use crate::commit::transaction::{Scope, Transaction};

/// Number of the blocked runs ahead of a new one to which its `when_running` applies, besides the head.
const EARLIER_RUNS_MAX: usize = 256;

/// Number of times that an arrival looks for the current heads of its lanes.
const HEAD_READS_MAX: usize = 3;

const SET_RULES: &str =
    "UPDATE work_item {index:PRIMARY} SET source_rules = :rules FROM {batch} WHERE ordinal = :ordinal";
const MARK_EVENT: &str = "UPDATE event {index:PRIMARY} SET may_collect = 1 FROM {batch} WHERE ordinal = :ordinal";

const HEADS: &str = "
    SELECT work_item.ordinal, lane.id AS lane_id, lane.head
    FROM {batch} {join} work_item {index:PRIMARY} ON work_item.ordinal = :ordinal
    {join} lane {index:PRIMARY} ON lane.id = work_item.source_lane_id";

const LOCK_HEAD: &str =
    "SELECT ordinal FROM {batch} {join} work_item {index:PRIMARY} ON ordinal = :ordinal FOR UPDATE OF work_item";

const FIRST_BLOCKED: &str = "
    SELECT ordinal, waiting_source AS lane_id FROM work_item {index:work_item_waiting_source}
    WHERE waiting_source = :lane_id AND work_type IN ({any_work_type}) ORDER BY lane_ordinal LIMIT :limit {union_all}";
const LAST_BLOCKED: &str = "
    SELECT ordinal FROM work_item {index:work_item_waiting_source}
    WHERE waiting_source = :lane_id AND work_type IN ({any_work_type})
    ORDER BY lane_ordinal DESC LIMIT :limit {union_all}";

const LOCK: &str = "
    SELECT ordinal, id, coalesce(chain_id, id) AS chain, ancestry, pack, work_type, generation, state, route_lane_id,
    source_lane_id, lane_ordinal, origin, tenant, accounts, created_at, source_rules,
    (SELECT coalesce(chain_route, route) FROM event WHERE event.id = work_item.event_id) AS flow,
    (SELECT body_bytes + header_bytes FROM event WHERE event.id = work_item.event_id) AS bytes
    FROM {batch} {join} work_item {index:PRIMARY} ON ordinal = :ordinal FOR UPDATE OF work_item";

const GATHER: &str = "
    UPDATE work_item {index:PRIMARY}
    SET state = {waiting}, sort_key = lane_ordinal, run_after = :until, wake_at = :until
    FROM {batch} WHERE ordinal = :ordinal AND state = :state";
const WAKE: &str = "
    UPDATE work_item {index:PRIMARY} SET state = {ready}, wake_at = NULL
    FROM {batch} WHERE ordinal = :ordinal AND state = {waiting}";
const START: &str =
    "UPDATE work_item {index:PRIMARY} SET source_rules = NULL, wake_at = NULL FROM {batch} WHERE ordinal = :ordinal";

const GIVE_WAY: &str = "
    UPDATE work_item {index:PRIMARY}
    SET state = {done}, conclusion = {conclusion_ignored}, sort_key = lane_ordinal, blockers = 0, source_lane_id = NULL,
    source_rules = NULL, wake_at = NULL, finished_at = :now, note = :note, superseded_by = :other,
    is_collected = :is_collected
    FROM {batch} WHERE ordinal = :ordinal AND state = :state AND source_rules IS NOT NULL";
/// Lets the run's requests in flight be dropped (see `Runs::replaced_requests`).
const MARK_REPLACED: &str =
    "UPDATE work_item {index:PRIMARY} SET superseded_by = :other FROM {batch} WHERE ordinal = :ordinal";

/// A new run that has rules.
pub(crate) struct Arrival {
    pub(crate) event_ordinal: i64,
    pub(crate) rules: SourceRules,
    pub(crate) at: Timestamp,
}

/// A locked run.
struct LockedRun {
    ordinal: i64,
    id: WorkItemId,
    chain: WorkItemId,
    ancestry: Option<Ancestry>,
    scope: Scope,
    state: WorkState,
    lanes: LaneIds,
    lane_ordinal: i64,
    origin: RunOrigin,
    tenant: TenantName,
    accounts: AccountStamp,
    rules: SourceRules,
    /// `None` if its Event is being erased, or is newer than the transaction's snapshot.
    flow: Option<RouteName>,
    event: Gathered,
}

from_row!(|row| LockedRun {
    ordinal,
    id,
    chain,
    ancestry,
    scope,
    state,
    lanes,
    lane_ordinal,
    origin,
    tenant,
    accounts,
    rules: decode_rules(row)?,
    flow,
    event: Gathered { at: row.get("created_at")?, bytes: row.get::<Option<u64>>("bytes")?.unwrap_or(0) },
});

fn decode_rules(row: &Row) -> Result<SourceRules, SqlError> {
    let Some(json) = row.get::<Option<String>>("source_rules")? else { return Ok(SourceRules::NONE) };
    serde_json::from_str(&json).map_err(|error| corrupt("source rules", error))
}

impl LockedRun {
    /// Returns `true` if the batch of this head may include the event of `other`.
    fn may_take(&self, other: &Self) -> bool {
        other.rules.collect.is_some()
            && (&other.flow, &other.scope, &other.accounts) == (&self.flow, &self.scope, &self.accounts)
    }

    /// Returns the earliest end of a connection that this run can have bound, or `None` if it cannot have started.
    ///
    /// The margin allows for the clocks of other hosts, and for the lag of their caches of connections.
    fn exposed_since(&self) -> Option<Timestamp> {
        let may_have_started = self.state != WorkState::Blocked && self.rules == SourceRules::NONE;
        may_have_started.then(|| self.event.at - CLOCK_TOLERANCE)
    }

    /// Returns `None` for a timer's run, and for a failed one that blocks the lane.
    ///
    /// `last_end` is when a connection of its tenant has last ended.
    fn contender(&self, is_new: bool, last_end: Option<Timestamp>) -> Option<Contender> {
        let takes_part = self.scope.work_type == WorkType::ConnectorEvent && !self.state.is_terminal();
        let flow = self.flow.clone().filter(|_| takes_part)?;
        let ancestors = self.ancestry.as_ref().map_or(&[][..], Ancestry::chains).to_vec();
        let accounts = self.accounts.clone();
        let may_use_ended_connection = self.exposed_since().zip(last_end).is_some_and(|(since, end)| since <= end);
        Some(Contender {
            chain: self.chain,
            ancestors,
            accounts,
            may_use_ended_connection,
            flow,
            rules: self.rules,
            is_new,
        })
    }

    /// Returns the write that ends this run, which has not started, in favour of `other`.
    fn give_way(&self, tx: &mut Transaction<'_>, fate: Fate, other: WorkItemId, now: Timestamp) -> Query {
        let Self { ordinal, id, state, .. } = *self;
        tx.count_concluded(&self.scope, Some(state), WorkState::Done, Conclusion::Ignored);
        tx.milestones.push((id, Milestone::Ended));
        if self.origin == RunOrigin::Api {
            tx.notifications.end(id);
        }
        query!(GIVE_WAY, ordinal, state, now, other, note = fate.note(other), is_collected = fate == Fate::Collected)
    }
}

/// Locks runs, and returns those of each source lane: its head, and then the blocked ones in order.
async fn lock(tx: &mut Transaction<'_>, ordinals: BTreeSet<i64>) -> Result<BTreeMap<i64, Vec<LockedRun>>, SqlError> {
    let mut runs: Vec<LockedRun> =
        tx.connection.query_all(ordinals.into_iter().map(|ordinal| query!(LOCK, ordinal))).await?;
    // A successor heads its lane although it has a later position.
    runs.sort_unstable_by_key(|run| (run.state == WorkState::Blocked, run.lane_ordinal));
    let mut lanes = BTreeMap::<i64, Vec<LockedRun>>::new();
    for run in runs {
        if let Some(lane) = run.lanes.source.filter(|_| run.state != WorkState::Done) {
            lanes.entry(lane).or_default().push(run);
        }
    }
    Ok(lanes)
}

/// Locks the heads of lanes that runs with rules are about to join. [`settle`] needs them, and a finish locks a head
/// before its lane, so this must too.
pub(super) async fn lock_heads(tx: &mut Transaction<'_>, lanes: BTreeSet<&LaneKey>) -> Result<(), SqlError> {
    if lanes.is_empty() || !tx.connection.engine().is_server() {
        return Ok(());
    }
    let mut locked = BTreeSet::new();
    for _ in 0..HEAD_READS_MAX {
        let lookups = Vec::from_iter(lanes.iter().map(|key| key.select(Lock::None)));
        let heads: Vec<Option<i64>> = tx.connection.query(lookups).await?.all(|row| row.get("head"))?;
        // A head may have left its lane while this waited for it.
        let unlocked = Vec::from_iter(heads.into_iter().flatten().filter(|head| locked.insert(*head)));
        if unlocked.is_empty() {
            break;
        }
        let locks = BTreeSet::from_iter(unlocked).into_iter().map(|ordinal| query!(LOCK_HEAD, ordinal));
        tx.connection.query(locks).await?;
    }
    Ok(())
}

/// Fails with a conflict if another transaction holds one of `heads`, which [`lock_heads`] has then missed. That
/// transaction may be waiting for the lane, and a server can take a second to notice a deadlock.
async fn check_heads(tx: &mut Transaction<'_>, heads: &BTreeSet<i64>) -> Result<(), SqlError> {
    if !tx.connection.engine().skips_locked() {
        return Ok(());
    }
    let mut reads = ReadBatch::default();
    let locked = reads.add(heads.iter().map(|&ordinal| query!(LOCK_HEAD, ordinal).with_lock(Lock::SkipLocked)));
    let existing = reads.add(heads.iter().map(|&ordinal| query!(LOCK_HEAD, ordinal).with_lock(Lock::None)));
    let results = reads.fetch(&mut tx.connection).await?;
    if results.read::<i64, _>(locked)?.len() < results.read::<i64, _>(existing)?.len() {
        return Err(SqlError::new(Class::Conflict, "the new head of a lane is locked".to_owned()));
    }
    Ok(())
}

/// Stores the rules of runs that have just been created, and leaves the rest to [`settle`].
pub(super) fn arrive(tx: &mut Transaction<'_>, arrivals: Vec<Arrival>) {
    let collecting = arrivals.iter().filter(|arrival| arrival.rules.collect.is_some());
    tx.connection.buffer(collecting.map(|arrival| query!(MARK_EVENT, ordinal = arrival.event_ordinal)));
    let mut writes = Vec::new();
    for Arrival { event_ordinal, rules, at } in arrivals {
        let ordinal = item_ordinal(event_ordinal, WORK_TYPE);
        writes.push(query!(SET_RULES, ordinal, rules = serde_json::json!(rules).to_string()));
        tx.effects.arrivals.insert(ordinal, rules.when_running);
        tx.effects.touch(at);
    }
    tx.connection.buffer(writes);
}

/// Applies the rules of the runs that have arrived in this transaction. Returns the runs that the caller must cancel.
///
/// Unless all of them have [`WhenRunning::Wait`], the transaction must use `READ COMMITTED`.
pub(crate) async fn settle(tx: &mut Transaction<'_>, now: Timestamp) -> Result<Vec<WorkItemId>, SqlError> {
    let arrivals = std::mem::take(&mut tx.effects.arrivals);
    if arrivals.is_empty() {
        return Ok(Vec::new());
    }
    let places = tx.connection.query(arrivals.keys().map(|&ordinal| query!(HEADS, ordinal))).await?;
    let mut ordinals = BTreeSet::new();
    let mut contested = BTreeMap::<i64, usize>::new();
    for (ordinal, lane, head) in places.all::<(i64, i64, Option<i64>)>(columns!(ordinal, lane_id, head))? {
        let Some(head) = head.filter(|head| *head != ordinal) else { continue };
        ordinals.insert(head);
        if arrivals[&ordinal] != WhenRunning::Wait {
            *contested.entry(lane).or_insert(EARLIER_RUNS_MAX) += 1;
        }
    }
    check_heads(tx, &ordinals).await?;
    let lookups = contested.into_iter().map(|(lane_id, limit)| query!(LAST_BLOCKED, lane_id, limit));
    ordinals.extend(tx.connection.query_all::<i64, _>(lookups).await?);
    let lanes = lock(tx, ordinals).await?;

    let mut exposed = BTreeMap::<&TenantName, Timestamp>::new();
    for lane in lanes.values() {
        if let Some(since) = lane[0].exposed_since()
            && lane.iter().any(|run| arrivals.get(&run.ordinal) == Some(&WhenRunning::Skip))
        {
            exposed.entry(&lane[0].tenant).and_modify(|first| *first = since.min(*first)).or_insert(since);
        }
    }
    let last_ends = connections::find_last_ends(tx, exposed).await?;

    let mut contests = Vec::new();
    let mut bindings = BTreeSet::new();
    for lane in lanes.values() {
        let tenant = &lane[0].tenant;
        let last_end = last_ends.get(tenant).copied();
        let contenders =
            lane.iter().filter_map(|run| Some((run, run.contender(arrivals.contains_key(&run.ordinal), last_end)?)));
        let (runs, contenders): (Vec<&LockedRun>, Vec<Contender>) = contenders.unzip();
        bindings.extend(unshared_bindings(&contenders).into_iter().map(|binding| (tenant.clone(), binding)));
        contests.push((tenant, runs, contenders));
    }
    // This needs no lock. A connection that ends after the read has ended after the arrivals too.
    let stale = connections::find_stale(tx, bindings).await?;

    let mut ends = Vec::new();
    let mut marks = Vec::new();
    let mut departed = BTreeMap::new();
    let mut cancelled = Vec::new();
    for (tenant, runs, contenders) in contests {
        for Displacement { run, fate, by } in resolve(&contenders, stale.get(tenant).unwrap_or(&BTreeSet::new())) {
            let run = runs[run];
            if fate == Fate::Cancelled {
                marks.push(query!(MARK_REPLACED, ordinal = run.ordinal, other = runs[by].id));
                cancelled.push(run.id);
                continue;
            }
            ends.push(run.give_way(tx, fate, runs[by].chain, now));
            if run.state != WorkState::Blocked {
                departed.insert(run.ordinal, run.lanes);
            }
        }
    }
    tx.connection.buffer_exact(ends);
    tx.connection.buffer(marks);
    let heads = lanes.iter().map(|(id, lane)| (*id, &lane[0]));
    wake_full(tx, heads.filter(|(_, head)| !departed.contains_key(&head.ordinal)).collect()).await?;
    promotion::leave(tx, departed.into_iter().collect()).await?;
    Ok(cancelled)
}

/// Wakes those heads of lanes that are gathering, if enough runs are behind them. Their claims then decide.
async fn wake_full(tx: &mut Transaction<'_>, heads: BTreeMap<i64, &LockedRun>) -> Result<(), SqlError> {
    let mut room = BTreeMap::new();
    for (&lane, head) in &heads {
        if let (WorkState::Waiting, Some(collect)) = (head.state, head.rules.collect) {
            room.insert(lane, collect.events_max() - 1);
        }
    }
    let lookups = Vec::from_iter(room.iter().map(|(&lane_id, &limit)| query!(FIRST_BLOCKED, lane_id, limit)));
    for lane in tx.connection.query(lookups).await?.all::<i64>(|row| row.get("lane_id"))? {
        room.entry(lane).and_modify(|room| *room -= 1);
    }
    let mut wakes = Vec::new();
    for (lane, _) in room.into_iter().filter(|(_, room)| *room == 0) {
        tx.count_work_item(&heads[&lane].scope, Some(WorkState::Waiting), WorkState::Ready);
        tx.work_changed = true;
        wakes.push(query!(WAKE, ordinal = heads[&lane].ordinal));
    }
    tx.connection.buffer_exact(wakes);
    Ok(())
}

/// Fixes the batches of a claim's locked candidates. Returns the candidates, except those that go on gathering.
pub(super) async fn before_claim(
    tx: &mut Transaction<'_>,
    mut candidates: Vec<Candidate>,
    now: Timestamp,
) -> Result<Vec<Candidate>, SqlError> {
    let ordinals = BTreeSet::from_iter(candidates.iter().filter(|row| row.has_rules).map(|row| row.ordinal));
    if ordinals.is_empty() {
        return Ok(candidates);
    }
    let now = tx.time(now).now;
    let heads = lock(tx, ordinals.clone()).await?;
    let mut lookups = Vec::new();
    for (&lane_id, lane) in &heads {
        lookups.extend(lane[0].rules.collect.map(|it| query!(FIRST_BLOCKED, lane_id, limit = it.events_max() - 1)));
    }
    let blocked: Vec<i64> = tx.connection.query(lookups).await?.all(|row| row.get("ordinal"))?;
    let mut blocked = lock(tx, blocked.into_iter().collect()).await?;

    let mut gathering = BTreeSet::new();
    let mut waits = Vec::new();
    let mut ends = Vec::new();
    for (lane_id, lane) in &heads {
        let head = &lane[0];
        let Some(collect) = head.rules.collect else { continue };
        let behind = blocked.remove(lane_id).unwrap_or_default();
        let rest = Vec::from_iter(behind.iter().take_while(|run| head.may_take(run)).map(|run| run.event));
        match collect.decide(head.event, &rest, now) {
            Gathering::Until(until) => {
                tx.count_work_item(&head.scope, Some(head.state), WorkState::Waiting);
                waits.push(query!(GATHER, ordinal = head.ordinal, state = head.state, until));
                gathering.insert(head.ordinal);
            }
            Gathering::Start(events) => {
                ends.extend(behind[..events - 1].iter().map(|run| run.give_way(tx, Fate::Collected, head.id, now)));
            }
        }
    }
    tx.connection.buffer_exact(waits);
    tx.connection.buffer_exact(ends);
    let starting = ordinals.into_iter().filter(|ordinal| !gathering.contains(ordinal));
    tx.connection.buffer(starting.map(|ordinal| query!(START, ordinal)));
    // The claim returns fewer rows than it has found, from which its scheduler would conclude that the queue is empty.
    tx.work_changed |= !gathering.is_empty();
    candidates.retain(|row| !gathering.contains(&row.ordinal));
    Ok(candidates)
}
