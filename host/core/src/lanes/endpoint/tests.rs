//! Tests of the circuit breaker and backoff of an endpoint.

use std::time::Duration;

use super::*;

const POLICY: CircuitPolicy = CircuitPolicy {
    failures_to_open: 2,
    open_initial: Duration::from_secs(1),
    open_max: Duration::from_secs(60),
    probes_max: 1,
    successes_to_close: 1,
    ramp_messages: 4,
};
const NOW: Timestamp = Timestamp::from_millis(1_000_000);

fn attempt(endpoint: &mut Endpoint, health: AttemptHealth, now: Timestamp) {
    let ticket = endpoint.begin(Pick::Oldest, now).unwrap();
    endpoint.end(&ticket, health, now);
}

#[test]
fn new_credential_closes_the_circuit_but_keeps_a_requested_pause() {
    let mut endpoint = Endpoint::new(POLICY);
    let slow = endpoint.begin(Pick::Oldest, NOW).unwrap();
    attempt(&mut endpoint, AttemptHealth::Rejected, NOW);
    attempt(&mut endpoint, AttemptHealth::Rejected, NOW);
    assert_ne!(endpoint.circuit(), Circuit::CLOSED);
    let until = NOW + Duration::from_secs(30);
    endpoint.back_off(until);
    endpoint.close_circuit();
    endpoint.end(&slow, AttemptHealth::Failed, NOW);
    assert_eq!((endpoint.circuit(), endpoint.in_doubt_since()), (Circuit::CLOSED, None));
    assert_eq!(endpoint.throttled_until(NOW), Some(until));
}

#[test]
fn stale_attempts_do_not_affect_ramp() {
    let mut endpoint = Endpoint::new(POLICY);
    let slow: Vec<AttemptTicket> = (0..4).map(|_| endpoint.begin(Pick::Oldest, NOW).unwrap()).collect();
    attempt(&mut endpoint, AttemptHealth::Failed, NOW);
    attempt(&mut endpoint, AttemptHealth::Failed, NOW);
    let until = NOW + Duration::from_secs(1);
    assert_eq!(endpoint.circuit(), Circuit::Open { until, openings: 1 });
    endpoint.end(&slow[0], AttemptHealth::Failed, NOW);
    attempt(&mut endpoint, AttemptHealth::Healthy, until);
    let ramping = Circuit::Ramping { limit: 1, openings: 1 };
    assert_eq!(endpoint.circuit(), ramping);
    // The slow attempts finish during the ramp.
    for (ticket, health) in
        slow[1..].iter().zip([AttemptHealth::Failed, AttemptHealth::Healthy, AttemptHealth::NotCalled])
    {
        endpoint.end(ticket, health, until);
        assert_eq!(endpoint.circuit(), ramping, "{health:?}");
    }
    assert_eq!(endpoint.in_flight, 0);
    attempt(&mut endpoint, AttemptHealth::Failed, until);
    assert_eq!(
        endpoint.circuit(),
        Circuit::Open { until: until + Duration::from_secs(2), openings: 2 },
        "a new failure reopens the circuit"
    );
}

#[test]
fn probe_follows_within_a_tenth_of_the_present_outage() {
    let mut endpoint = Endpoint::new(POLICY);
    let mut now = NOW;
    // The second outage begins during the ramp.
    for _ in 0..2 {
        let start = now;
        for _ in 0..100 {
            attempt(&mut endpoint, AttemptHealth::Failed, now);
            let next = endpoint.reopens_at(now).unwrap_or(now);
            assert!(next.since(now) <= (now.since(start) / 10).max(Duration::from_secs(10)));
            now = next;
        }
        attempt(&mut endpoint, AttemptHealth::Healthy, now);
    }
}

#[test]
fn available_follows_circuit_and_backoff() {
    let mut endpoint = Endpoint::new(POLICY);
    assert_eq!(endpoint.available(NOW), u32::MAX);
    attempt(&mut endpoint, AttemptHealth::Failed, NOW);
    attempt(&mut endpoint, AttemptHealth::Failed, NOW);
    let until = NOW + Duration::from_secs(1);
    assert_eq!((endpoint.available(NOW), endpoint.available(until)), (0, 1));
    let probe = endpoint.begin(Pick::Oldest, until).unwrap();
    assert_eq!(
        (endpoint.available(until), endpoint.block_reason(until), endpoint.reopens_at(until)),
        (0, Some(BlockReason::CircuitOpen), None)
    );
    endpoint.end(&probe, AttemptHealth::Healthy, until);
    assert_eq!(endpoint.available(until), 1);
    let first = endpoint.begin(Pick::Oldest, until).unwrap();
    assert_eq!((endpoint.available(until), endpoint.block_reason(until)), (0, Some(BlockReason::LaneFull)));
    endpoint.end(&first, AttemptHealth::Healthy, until);
    assert_eq!(endpoint.available(until), 2);
    endpoint.back_off(until + Duration::from_secs(5));
    assert_eq!((endpoint.available(until), endpoint.block_reason(until)), (0, Some(BlockReason::Throttled)));
}

#[test]
fn busy_response_is_neither_success_nor_failure() {
    let mut endpoint = Endpoint::new(POLICY);
    endpoint.set_circuit(Circuit::Open { until: NOW, openings: 1 });
    attempt(&mut endpoint, AttemptHealth::Inconclusive, NOW);
    assert_eq!(endpoint.circuit(), Circuit::HalfOpen { probing: 0, successes: 0, openings: 1 });
    endpoint.set_circuit(Circuit::Ramping { limit: 2, openings: 1 });
    attempt(&mut endpoint, AttemptHealth::Inconclusive, NOW);
    assert_eq!(endpoint.circuit(), Circuit::Ramping { limit: 2, openings: 1 });
    endpoint.set_circuit(Circuit::Closed { failures: 1 });
    attempt(&mut endpoint, AttemptHealth::Inconclusive, NOW);
    assert_eq!(endpoint.circuit(), Circuit::Closed { failures: 1 });
}

#[test]
fn reset_clears_state_and_ignores_attempts_in_flight() {
    let mut endpoint = Endpoint::new(POLICY);
    let stale: Vec<AttemptTicket> = (0..3).map(|_| endpoint.begin(Pick::Oldest, NOW).unwrap()).collect();
    for _ in 0..2 {
        attempt(&mut endpoint, AttemptHealth::Failed, NOW);
    }
    endpoint.back_off(NOW + Duration::from_secs(60));
    assert_eq!(endpoint.block_reason(NOW), Some(BlockReason::CircuitOpen));
    endpoint.reset();
    assert_eq!((endpoint.block_reason(NOW), endpoint.circuit()), (None, Circuit::CLOSED));
    for ticket in &stale {
        endpoint.end(ticket, AttemptHealth::Failed, NOW);
    }
    assert_eq!((endpoint.circuit(), endpoint.in_flight), (Circuit::CLOSED, 0));
}

#[test]
fn outage_on_another_host_restarts_the_ramp_once() {
    let mut endpoint = Endpoint::new(POLICY);
    endpoint.heed_peer(1, NOW);
    assert_eq!(endpoint.available(NOW), 1);
    for _ in 0..3 {
        attempt(&mut endpoint, AttemptHealth::Healthy, NOW);
    }
    endpoint.heed_peer(2, NOW);
    assert_eq!(endpoint.circuit(), Circuit::CLOSED, "its own requests have just succeeded");
    let later = NOW + Duration::from_secs(60);
    endpoint.heed_peer(2, later);
    assert_eq!(endpoint.circuit(), Circuit::CLOSED);
    endpoint.heed_peer(3, later);
    assert_eq!(endpoint.available(later), 1);
}
