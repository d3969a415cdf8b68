//! Handoff for coalescing routes. The transaction that finishes a WorkItem also claims the source's latest waiting item
//! for the same caller, and supersedes the items in between.
//!
//! On a coalescing route, the earlier events that are still waiting in the source's ordering lane are superseded:
//! marked as done without being executed. `finalize` calls [`supersede`](fn@supersede) and then [`claim`]. The
//! *successor* here is the item that runs next.
//!
//! Invariants:
//! - Finishing, superseding and claiming are atomic. If the successor cannot be claimed, the finish is rolled back.
//! - Only consecutive items with the same route and generation are superseded. The first item that differs keeps its
//!   position, and so do all behind it.
//! - Under route ordering, the items are consecutive in the route lane too, so the successor overtakes no other source.

use forebay_core::model::lane::count_superseded;
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_sql::{ReadBatch, SqlError, query, row_struct};

use super::candidate::Candidate;
use super::claim::LeaseGrant;
use super::claiming;
use super::finish::SuccessorLease;
use super::lane::LaneIds;
use super::mirrors::Verdicts;
use super::postponements;
use super::promotion::{Departure, LockedLanes};
use super::supersede::{self, SupersededItem};
use crate::commit::transaction::{Scope, Transaction};

/// A request to claim the successor of a finished head.
pub(crate) struct Handoff {
    /// Index of the finish request in its batch.
    pub(crate) finish_index: usize,
    /// The head's lanes, which include a source lane.
    pub(crate) lanes: LaneIds,
    pub(crate) scope: Scope,
    /// Route whose WorkItems supersede one another.
    pub(crate) route: String,
    pub(crate) queue_class: QueueClass,
    pub(crate) successor: SuccessorLease,
    pub(crate) now: Timestamp,
}

/// A successor to claim once its lane has advanced.
pub(crate) struct PendingClaim {
    finish_index: usize,
    candidate: Candidate,
    grant: LeaseGrant,
}

/// Selects the first 64 blocked items of a source lane, which bounds how many are superseded at once. No row locks are
/// needed: only items in the same lanes as the head are touched, and those lanes are locked.
///
/// The state and the sort key are those that the claim will find, once the lane has advanced.
pub(crate) const WAITING: &str = "
    SELECT ordinal, id, event_id, tenant, pack, work_type, generation, queue_class AS class, {ready} AS state,
        lane_ordinal AS sort_key, run_after, created_at, epoch, attempt, failures, journal_bytes, cancellation,
        mirror AS is_mirror, origin, seed_key, accounts, crashes, {is_outdated} AS is_outdated,
        route_lane_id, source_lane_id, NULL AS distance_to_tail, coalesces, source_rules IS NOT NULL AS has_rules
    FROM work_item WHERE waiting_source = :lane_id AND work_type IN ({any_work_type}) ORDER BY lane_ordinal LIMIT 64";

/// Like [`WAITING`], but selects only the ordinals of a route lane.
const WAITING_IN_ROUTE_LANE: &str = "
    SELECT ordinal FROM work_item WHERE waiting_route = :lane_id AND work_type IN ({any_work_type})
    ORDER BY lane_ordinal LIMIT 64";

row_struct! {
    /// A blocked item in a source lane.
    struct WaitingItem {
        candidate: Candidate,
        /// Its route, if that is a coalescing one.
        coalesces: Option<String>,
    }
}

impl WaitingItem {
    /// Returns `true` if this item may supersede, or be superseded by, other items behind the head of `handoff`.
    fn can_coalesce(&self, handoff: &Handoff, verdicts: &Verdicts) -> bool {
        self.coalesces.as_ref() == Some(&handoff.route)
            && self.candidate.scope == handoff.scope
            && self.candidate.lanes.route == handoff.lanes.route
            && verdicts.grants(self.candidate.ordinal)
    }
}

/// Supersedes all but the latest waiting item for each handoff, advances its lanes, and returns the successors to claim.
pub(crate) async fn supersede(
    tx: &mut Transaction<'_>,
    locked: &mut LockedLanes,
    handoffs: Vec<Handoff>,
) -> Result<Vec<PendingClaim>, SqlError> {
    let mut successors = Vec::new();
    let departures: Vec<_> = handoffs.iter().map(|handoff| Departure::of_head(handoff.lanes)).collect();
    let mut reads = ReadBatch::default();
    let mut queues = Vec::with_capacity(handoffs.len());
    for Handoff { lanes, .. } in &handoffs {
        let route_queue = lanes.route.map(|lane_id| reads.add(query!(WAITING_IN_ROUTE_LANE, lane_id)));
        let source_queue = reads.add(query!(WAITING, lane_id = lanes.source));
        queues.push((source_queue, route_queue));
    }
    let results = reads.fetch(&mut tx.connection).await?;
    for (handoff, (queue, route_queue)) in handoffs.into_iter().zip(queues) {
        let mut waiting = results.read::<WaitingItem, _>(queue)?;
        if let Some(route_queue) = route_queue {
            let next = results.read::<i64, _>(route_queue)?;
            // Only the items that are also next in the route lane can be taken without overtaking another source.
            let in_both = waiting.iter().zip(next).take_while(|(item, next)| item.candidate.ordinal == *next).count();
            waiting.truncate(in_both);
        }
        // While a pack takes over from an external legacy worker, both can claim the same Event, whose WorkItem is then
        // a *mirror*. The verdicts say which Events the pack may take. One that the worker holds or has finished must
        // not be superseded or claimed here.
        let mirrors = waiting.iter().filter_map(|waiting| waiting.candidate.as_mirror()).collect();
        let verdicts = Verdicts::lock(tx, mirrors, handoff.now).await?;
        let can_coalesce = |waiting: &WaitingItem| waiting.can_coalesce(&handoff, &verdicts);
        let count = count_superseded(waiting.iter().map(can_coalesce));
        if !waiting.get(count).is_some_and(can_coalesce) {
            continue;
        }
        let WaitingItem { candidate, .. } = waiting.remove(count);
        // Taking the superseded Events keeps the legacy worker from running them. The claim takes the successor's.
        verdicts.transfer(tx, waiting[..count].iter().map(|older| older.candidate.ordinal).collect());
        // The application is notified of the end of each run that it has started through the API.
        for older in &waiting[..count] {
            if older.candidate.origin == RunOrigin::Api {
                tx.notifications.end(older.candidate.id);
            }
        }
        let superseded = waiting.drain(..count).map(|WaitingItem { candidate: older, .. }| SupersededItem {
            ordinal: older.ordinal,
            id: older.id,
            scope: older.scope,
            superseded_by: candidate.id,
            at: handoff.now,
        });
        supersede::apply(tx, superseded.collect());
        // An executor only serves its own classes, so an item of another class is left to the scheduler. So is one
        // whose tenant must wait, for example because it is disabled, and one whose generation is no longer the active
        // one. An ordinary claim postpones the former, and may move the latter to the active generation.
        let is_postponed = postponements::must_wait(tx, &candidate);
        if candidate.class == handoff.queue_class && !is_postponed && !candidate.is_outdated {
            let SuccessorLease { lease, lease_duration } = handoff.successor;
            let grant = LeaseGrant { lease, lease_duration, now: handoff.now };
            successors.push(PendingClaim { finish_index: handoff.finish_index, candidate, grant });
        }
    }
    // The next items were read when the lanes were locked, and may have been superseded since.
    locked.refresh(tx, &departures).await?;
    departures.into_iter().try_for_each(|departure| locked.advance(departure))?;
    Ok(successors)
}

/// Claims successors that are now lane heads. Returns each with the index of its finish request.
pub(crate) async fn claim(
    tx: &mut Transaction<'_>,
    successors: Vec<PendingClaim>,
) -> Result<Vec<(usize, ClaimedWorkItem)>, SqlError> {
    let mut claimed = Vec::with_capacity(successors.len());
    for PendingClaim { finish_index, candidate, grant } in successors {
        let acquired = claiming::acquire(tx, grant, vec![candidate]).await?;
        claimed.extend(acquired.into_iter().map(|item| (finish_index, item)));
    }
    Ok(claimed)
}
