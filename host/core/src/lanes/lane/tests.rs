//! Tests of when a Destination Lane may start an attempt.
//!
//! `Harness` is a lane that shares its endpoint (circuit breaker, backoff and limits) with no other.

use std::time::Duration;

use super::super::circuit::{Circuit, CircuitPolicy};
use super::*;

const POLICY: CircuitPolicy = CircuitPolicy {
    failures_to_open: 2,
    open_initial: Duration::from_secs(1),
    open_max: Duration::from_secs(60),
    probes_max: 1,
    successes_to_close: 1,
    ramp_messages: 8,
};
const NOW: Timestamp = Timestamp::from_millis(1_000_000);

/// A lane with a dedicated endpoint.
struct Harness {
    lane: DestinationLane,
    endpoint: Endpoint,
}

impl Harness {
    fn new(lane: DestinationLane) -> Self {
        Self { lane, endpoint: Endpoint::new(POLICY) }
    }

    fn claim(&mut self, bytes: u32, now: Timestamp) -> Result<Permit, BlockReason> {
        self.lane.claim(&mut self.endpoint, Pick::Oldest, Demand { bytes, is_read: false, is_message: false }, now)
    }

    fn release(&mut self, permit: Permit, health: AttemptHealth, now: Timestamp) {
        self.lane.release(&mut self.endpoint, permit, health, Load::Unknown, now);
    }

    fn block_reason(&self, now: Timestamp) -> Option<BlockReason> {
        self.lane.block_reason(&self.endpoint, now)
    }
}

fn lane(messages: u32, bytes: u64) -> Harness {
    Harness::new(DestinationLane::new(LaneLimits::exact(messages, bytes)))
}

/// Each lane has its own limits on messages and bytes in flight.
#[test]
fn in_flight_limits_are_enforced() {
    let mut lane = lane(2, 1_000);
    let first = lane.claim(600, NOW).unwrap();
    assert_eq!(lane.claim(500, NOW).unwrap_err(), BlockReason::LaneFull);
    assert_eq!(lane.block_reason(NOW), Some(BlockReason::LaneFull), "the lane stays blocked until a release");
    lane.release(first, AttemptHealth::Healthy, NOW);
    assert_eq!(lane.block_reason(NOW), None);
    let permits = [lane.claim(1, NOW).unwrap(), lane.claim(1, NOW).unwrap()];
    assert_eq!(lane.claim(1, NOW).unwrap_err(), BlockReason::LaneFull);
    for permit in permits {
        lane.release(permit, AttemptHealth::NotCalled, NOW);
    }
    assert_eq!(lane.lane.in_flight_messages(), 0);
}

#[test]
fn new_limits_count_outstanding_permits() {
    let mut lane = lane(2, 1_000);
    let permits = [lane.claim(600, NOW).unwrap(), lane.claim(400, NOW).unwrap()];
    lane.lane.set_limits(Some(LaneLimits::exact(3, 2_000)));
    let third = lane.claim(1_000, NOW).unwrap();
    assert_eq!(lane.block_reason(NOW), Some(BlockReason::LaneFull));
    lane.lane.set_limits(None);
    assert_eq!(lane.claim(1, NOW).unwrap_err(), BlockReason::Capability);
    lane.lane.set_limits(Some(LaneLimits::exact(1, 10)));
    for permit in permits {
        lane.release(permit, AttemptHealth::Healthy, NOW);
        assert_eq!(lane.claim(1, NOW).unwrap_err(), BlockReason::LaneFull, "still at or above the new limit");
    }
    lane.release(third, AttemptHealth::Healthy, NOW);
    assert_eq!((lane.lane.in_flight_messages(), lane.lane.in_flight_bytes()), (0, 0));
    let permit = lane.claim(1_000, NOW).unwrap();
    lane.release(permit, AttemptHealth::Healthy, NOW);
    let mut ordered = Harness::new(DestinationLane::ordered(LaneLimits::exact(1, 1_000)));
    ordered.lane.set_limits(Some(LaneLimits::exact(8, 1_000)));
    let head = ordered.claim(1, NOW).unwrap();
    assert_eq!(ordered.claim(1, NOW).unwrap_err(), BlockReason::OrderingHead);
    ordered.release(head, AttemptHealth::Healthy, NOW);
}

#[test]
fn oversized_message_is_sent_alone() {
    let mut lane = lane(8, 1_000);
    let small = lane.claim(1, NOW).unwrap();
    assert_eq!(lane.claim(5_000, NOW).unwrap_err(), BlockReason::LaneFull);
    lane.release(small, AttemptHealth::Healthy, NOW);
    let large = lane.claim(5_000, NOW).unwrap();
    assert_eq!(lane.claim(1, NOW).unwrap_err(), BlockReason::LaneFull);
    lane.release(large, AttemptHealth::Healthy, NOW);
    assert_eq!(lane.block_reason(NOW), None);
}

#[test]
fn backoff_blocks_lane_and_never_shrinks() {
    let mut lane = lane(8, 1_000);
    lane.endpoint.back_off(NOW + Duration::from_secs(30));
    lane.endpoint.back_off(NOW + Duration::from_secs(5));
    let until = NOW + Duration::from_secs(30);
    assert_eq!(lane.claim(1, NOW).unwrap_err(), BlockReason::Throttled);
    assert_eq!(lane.endpoint.reopens_at(NOW), Some(until));
    assert_eq!((lane.block_reason(until), lane.endpoint.reopens_at(until)), (None, None));
}

#[test]
fn gate_takes_precedence_and_keeps_permits_valid() {
    let mut lane = lane(1, 1_000);
    let permit = lane.claim(1, NOW).unwrap();
    lane.lane.set_gate(Gate::Paused);
    assert_eq!(lane.block_reason(NOW), Some(BlockReason::LanePaused));
    lane.lane.set_gate(Gate::Closed);
    assert_eq!((lane.block_reason(NOW), lane.endpoint.reopens_at(NOW)), (Some(BlockReason::LaneClosed), None));
    lane.release(permit, AttemptHealth::Healthy, NOW);
    lane.lane.set_gate(Gate::Open);
    assert_eq!(lane.block_reason(NOW), None);
}

#[test]
fn open_circuit_blocks_claims_until_timeout() {
    let mut lane = lane(8, 1_000);
    for _ in 0..2 {
        let permit = lane.claim(1, NOW).unwrap();
        lane.release(permit, AttemptHealth::Failed, NOW);
    }
    let until = NOW + Duration::from_secs(1);
    assert_eq!(lane.claim(1, NOW).unwrap_err(), BlockReason::CircuitOpen);
    assert_eq!(lane.endpoint.reopens_at(NOW), Some(until));
    let probe = lane.claim(1, until).unwrap();
    assert_eq!(lane.claim(1, until).unwrap_err(), BlockReason::CircuitOpen, "one probe at a time");
    lane.release(probe, AttemptHealth::Healthy, until);
    assert_eq!(lane.endpoint.circuit(), Circuit::Ramping { limit: 1, openings: 1 });
}

#[test]
fn ramp_doubles_concurrency_up_to_lane_limit() {
    let mut lane = lane(8, 1_000);
    lane.endpoint.set_circuit(Circuit::Ramping { limit: 1, openings: 1 });
    let mut rounds = Vec::new();
    for _ in 0..5 {
        let permits: Vec<Permit> = std::iter::from_fn(|| lane.claim(1, NOW).ok()).collect();
        rounds.push(permits.len());
        permits.into_iter().for_each(|permit| lane.release(permit, AttemptHealth::Healthy, NOW));
    }
    assert_eq!(rounds, [1, 2, 4, 8, 8]);
    assert_eq!(lane.endpoint.circuit(), Circuit::CLOSED);
}

#[test]
fn ordered_lane_waits_for_outcome_of_head() {
    let mut lane = Harness::new(DestinationLane::ordered(LaneLimits::exact(8, 1_000)));
    let head = lane.claim(1, NOW).unwrap();
    assert_eq!(lane.claim(1, NOW).unwrap_err(), BlockReason::OrderingHead);
    lane.release(head, AttemptHealth::NotCalled, NOW);
    assert_eq!(lane.block_reason(NOW), Some(BlockReason::OrderingHead), "the outcome is not recorded yet");
    lane.lane.resolve_claim();
    assert_eq!(lane.block_reason(NOW), None);
    let _permit = lane.lane.inherit_claim(&mut lane.endpoint, 1);
    assert_eq!(lane.block_reason(NOW), Some(BlockReason::OrderingHead));
}

/// Why a due message is not admitted is one reason from a closed list, which has an order of precedence.
#[test]
fn block_reasons_follow_precedence() {
    let mut lane = Harness::new(DestinationLane::ordered(LaneLimits::exact(1, 1_000)));
    lane.endpoint.back_off(NOW + Duration::from_secs(30));
    assert_eq!(lane.block_reason(NOW), Some(BlockReason::Throttled));
    lane.endpoint.set_circuit(Circuit::Open { until: NOW + Duration::from_secs(1), openings: 1 });
    assert_eq!(lane.block_reason(NOW), Some(BlockReason::CircuitOpen));
    lane.lane.capable = false;
    assert_eq!(lane.block_reason(NOW), Some(BlockReason::Capability));
    let _permit = lane.lane.inherit_claim(&mut lane.endpoint, 1);
    assert_eq!(lane.block_reason(NOW), Some(BlockReason::OrderingHead));
    lane.lane.set_gate(Gate::Paused);
    assert_eq!(lane.block_reason(NOW), Some(BlockReason::LanePaused));
}

#[test]
fn lanes_of_one_endpoint_share_circuit() {
    let mut endpoint = Endpoint::new(POLICY);
    let mut lanes: Vec<_> = (0..10).map(|_| DestinationLane::ordered(LaneLimits::exact(8, 1_000))).collect();
    let mut attempts = 0;
    for lane in &mut lanes {
        if let Ok(permit) =
            lane.claim(&mut endpoint, Pick::Oldest, Demand { bytes: 1, is_read: false, is_message: false }, NOW)
        {
            attempts += 1;
            lane.release(&mut endpoint, permit, AttemptHealth::Failed, Load::Unknown, NOW);
            lane.resolve_claim();
        }
    }
    assert_eq!(attempts, POLICY.failures_to_open, "the remaining lanes should make no attempt");
    assert!(lanes.iter().all(|lane| lane.block_reason(&endpoint, NOW) == Some(BlockReason::CircuitOpen)));
    let until = NOW + Duration::from_secs(1);
    assert!(
        lanes[0]
            .claim(&mut endpoint, Pick::Oldest, Demand { bytes: 1, is_read: false, is_message: false }, until)
            .is_ok()
    );
    assert_eq!(lanes[1].block_reason(&endpoint, until), Some(BlockReason::CircuitOpen), "the probe limit is shared");
}

#[test]
fn lane_that_the_host_has_no_capacity_for_keeps_its_turn() {
    let mut regular = Harness::new(DestinationLane::unordered(LaneClass::Regular));
    regular.endpoint.set_limits(LaneLimits::exact(8, 1_000));
    let permit = regular.claim(1, NOW).unwrap();
    regular.lane.withdraw(&mut regular.endpoint, permit, NOW);
    assert_eq!(regular.endpoint.shared_limits().next_class(), LaneClass::Regular);
    assert!(!regular.lane.is_busy());
}
