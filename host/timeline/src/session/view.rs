//! Tells operators the state of a shard's lanes, and why a message has not been sent.
//!
//! The session computes the answers between its other work. An [`Inspection`] covers all lanes, so it proceeds in
//! bounded parts, and replies at the end.
//!
//! `blocked` is a reason that stops the entire shard, such as an unstable clock.

use forebay_api::{LaneError, LaneView, ShardView};
use forebay_core::lanes::{BlockReason, Circuit};
use forebay_core::model::message::{MessageEntry, MessageState};
use forebay_core::model::time::Timestamp;
use forebay_store::ShardId;
use tokio::sync::oneshot;

use super::queues::Queues;
use crate::clock::Interval;
use crate::database::IndexError;
use crate::index::{Index, Lane};
use crate::keys::LaneNumber;
use crate::schedule::Schedule;

/// Maximum number of requests and lanes processed per turn.
pub(super) const QUERY_BATCH_MAX: usize = 1_024;

/// Collects a view of every lane for the waiting requests.
#[derive(Default)]
pub(super) struct Inspection {
    waiters: Vec<oneshot::Sender<(ShardView, Vec<LaneView>)>>,
    views: Vec<LaneView>,
    /// Next lane to visit.
    cursor: LaneNumber,
    pub(super) is_complete: bool,
}

impl Inspection {
    pub(super) fn request(&mut self, reply: oneshot::Sender<(ShardView, Vec<LaneView>)>) {
        self.waiters.push(reply);
    }

    pub(super) fn is_requested(&self) -> bool {
        !self.waiters.is_empty()
    }

    pub(super) fn has_started(&self) -> bool {
        self.cursor != LaneNumber(0)
    }

    /// Inspects up to `lanes_max` more lanes if a request is waiting. Returns the number visited.
    pub(super) fn advance(
        &mut self,
        queues: &Queues,
        shard: ShardId,
        blocked: Option<BlockReason>,
        now: Timestamp,
        lanes_max: usize,
    ) -> usize {
        if !self.is_requested() {
            return 0;
        }
        let (visited, next) = visit_lanes(&queues.index, self.cursor, lanes_max, |number, lane| {
            self.views.push(lane_view(&queues.schedule, shard, number, lane, blocked, now));
        });
        self.cursor = next.unwrap_or_default();
        self.is_complete = next.is_none();
        visited
    }

    /// Replies to all waiting requests and resets the inspection.
    pub(super) fn reply(&mut self, shard: &ShardView) {
        let Self { waiters, views, .. } = std::mem::take(self);
        for reply in waiters {
            // The caller may have timed out.
            let _ = reply.send((shard.clone(), views.clone()));
        }
    }
}

/// Visits up to `lanes_max` lanes starting at `from`, calling `visit` for those that are not vacant. A vacant lane is
/// only a number that waits to be reused.
///
/// Returns the number of lanes visited and the lane to resume from, if any.
fn visit_lanes(
    index: &Index,
    from: LaneNumber,
    lanes_max: usize,
    mut visit: impl FnMut(LaneNumber, &Lane),
) -> (usize, Option<LaneNumber>) {
    let mut visited = 0;
    for number in index.lane_numbers_from(from) {
        if visited == lanes_max {
            return (visited, Some(number));
        }
        visited += 1;
        let lane = index.lane(number);
        if !lane.is_vacant {
            visit(number, lane);
        }
    }
    (visited, None)
}

fn lane_view(
    schedule: &Schedule,
    shard: ShardId,
    number: LaneNumber,
    lane: &Lane,
    blocked: Option<BlockReason>,
    now: Timestamp,
) -> LaneView {
    let state = schedule.lane(number);
    let circuit = match schedule.circuit(number) {
        // To an operator, a guard that lets only single writes through is a circuit that probes.
        Circuit::Closed { .. } | Circuit::Ramping { .. }
            if schedule.withholding_reason(number, now) == Some(BlockReason::CircuitOpen) =>
        {
            Circuit::HalfOpen { probing: 0, successes: 0, openings: 0 }
        }
        circuit => circuit,
    };
    // An *unresolved* head has had an attempt with an unknown outcome, and blocks its ordered lane until an operator
    // decides. Its time is only a placeholder for "never", so `eligible_from` omits it.
    let head_reason = lane.is_head_unresolved().then_some(BlockReason::OrderingHead);
    let (limit, limit_reason) = schedule.limit(number);
    LaneView {
        lane: lane.name.to_string(),
        tenant: lane.name.tenant.clone(),
        destination: lane.name.destination.clone(),
        connection: lane.name.connection.unless_first(),
        ordered: lane.name.ordering.is_ordered(),
        shard,
        health: schedule.health(number, lane, now),
        last_error: schedule.last_error(number).map(|error| LaneError {
            at: error.at,
            status: error.status,
            message: error.message.clone(),
        }),
        gate: state.gate(),
        circuit: circuit.as_str().to_owned(),
        circuit_until: match circuit {
            Circuit::Open { until, .. } => Some(until),
            Circuit::Closed { .. } | Circuit::HalfOpen { .. } | Circuit::Ramping { .. } => None,
        },
        throttled_until: schedule.throttled_until(number, now),
        pending: lane.pending(),
        pending_bytes: lane.pending_bytes(),
        in_flight_messages: state.in_flight_messages(),
        in_flight_bytes: state.in_flight_bytes(),
        limit,
        limit_reason,
        eligible_from: if lane.is_head_unresolved() { None } else { lane.eligible_from() },
        // Reasons are ordered by priority, so the least one is reported.
        blocked_by: [schedule.reported_reason(number, lane, now), head_reason, blocked].into_iter().flatten().min(),
    }
}

/// Returns the highest-priority reason why `message` is blocked. `blocked` applies to the entire shard.
pub(super) fn block_reason(
    queues: &mut Queues,
    message: &MessageEntry,
    blocked: Option<BlockReason>,
    time: Interval,
) -> Result<BlockReason, IndexError> {
    let now = time.earliest;
    let Some(entry) = queues.index.entry(message.id)? else {
        // The shard's index follows a feed of changed rows, and has not reached this one yet.
        return Ok(blocked.unwrap_or(BlockReason::Recovering));
    };
    if queues.claims.contains(&entry.claim_key()) {
        // A claimed message has left its lane. It waits for the store, to record the start of its attempt or to tell
        // what became of one.
        return Ok(blocked.unwrap_or(BlockReason::Capacity));
    }
    let lane_reason = queues.schedule.reported_reason(entry.lane, queues.index.lane(entry.lane), now);
    let is_behind_head = queues.index.head_id(&entry)? != Some(message.id);
    let is_postponed = entry.eligible_at > message.eligible_at.max(now);
    let is_in_backoff = message.state == MessageState::RetryWait && message.eligible_at > now;
    // Reasons are ordered by priority, so the least one is reported.
    let reasons = [
        lane_reason,
        is_behind_head.then_some(BlockReason::OrderingHead),
        blocked,
        // The wall clock has jumped, and the host has not accepted the new time yet. A message waits if it would be
        // expired, or not yet due, by one of the two times.
        time.holds_back(entry.eligible_at, entry.expire_at).then_some(BlockReason::ClockUntrusted),
        queues.schedule.withholding_reason(entry.lane, now).filter(|_| is_postponed),
        is_in_backoff.then_some(BlockReason::RetryBackoff),
    ];
    // If nothing blocks the message, it only waits while other lanes have their turns.
    Ok(reasons.into_iter().flatten().min().unwrap_or(BlockReason::Fairness))
}
