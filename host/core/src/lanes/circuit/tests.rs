//! Tests of a destination's circuit breaker: opening after failures, probing, and ramping up again.

use super::*;

const POLICY: CircuitPolicy = CircuitPolicy {
    failures_to_open: 3,
    open_initial: Duration::from_secs(1),
    open_max: Duration::from_secs(5),
    probes_max: 2,
    successes_to_close: 2,
    ramp_messages: 4,
};

fn at(secs: i64) -> Timestamp {
    Timestamp::from_millis(secs * 1_000)
}

fn after(circuit: Circuit, results: &[AttemptHealth], now: Timestamp) -> Circuit {
    results.iter().fold(circuit, |circuit, health| circuit.end(&POLICY, AttemptKind::Ordinary, *health, now))
}

fn probe(circuit: Circuit, health: AttemptHealth, now: Timestamp) -> Circuit {
    let (circuit, attempt) = circuit.begin(&POLICY, now).unwrap();
    assert_eq!(attempt, AttemptKind::Probe);
    circuit.end(&POLICY, attempt, health, now)
}

#[test]
fn opens_only_after_consecutive_failures() {
    let mixed = [
        AttemptHealth::Failed,
        AttemptHealth::Failed,
        AttemptHealth::Healthy,
        AttemptHealth::Failed,
        AttemptHealth::NotCalled,
    ];
    let circuit = after(Circuit::CLOSED, &mixed, at(0));
    assert_eq!(circuit, Circuit::Closed { failures: 1 });
    let circuit = after(circuit, &[AttemptHealth::Failed, AttemptHealth::Failed], at(0));
    assert_eq!(circuit, Circuit::Open { until: at(1), openings: 1 });
    assert_eq!(circuit.begin(&POLICY, at(0)), Err(CircuitRejection::OpenUntil(at(1))));
}

#[test]
fn probes_are_limited_and_successes_start_ramp() {
    let open = Circuit::Open { until: at(1), openings: 1 };
    let (circuit, _) = open.begin(&POLICY, at(1)).unwrap();
    let (circuit, _) = circuit.begin(&POLICY, at(1)).unwrap();
    assert_eq!(circuit.begin(&POLICY, at(1)), Err(CircuitRejection::Probing));
    let circuit = circuit.end(&POLICY, AttemptKind::Probe, AttemptHealth::Healthy, at(2));
    assert_eq!(circuit, Circuit::HalfOpen { probing: 1, successes: 1, openings: 1 });
    let circuit = circuit.end(&POLICY, AttemptKind::Probe, AttemptHealth::Healthy, at(2));
    assert_eq!(circuit, Circuit::Ramping { limit: 2, openings: 1 });
}

#[test]
fn ramp_grows_on_success_and_reopens_on_failure() {
    let ramping = Circuit::Ramping { limit: 2, openings: 1 };
    let circuit = after(ramping, &[AttemptHealth::Healthy, AttemptHealth::NotCalled], at(0));
    assert_eq!(circuit, Circuit::Ramping { limit: 3, openings: 1 });
    assert_eq!(after(circuit, &[AttemptHealth::Healthy], at(0)), Circuit::CLOSED);
    assert_eq!(after(circuit, &[AttemptHealth::Failed], at(0)), Circuit::Open { until: at(2), openings: 2 });
}

#[test]
fn failed_probe_doubles_open_time_up_to_cap() {
    let mut circuit = after(Circuit::CLOSED, &[AttemptHealth::Failed; 3], at(0));
    for (opening, seconds) in [(1, 1), (2, 2), (3, 4), (4, 5), (5, 5)] {
        let Circuit::Open { until, openings } = circuit else { panic!("{circuit:?}") };
        assert_eq!((openings, until), (opening, at(100 * (i64::from(opening) - 1) + seconds)));
        circuit = probe(circuit, AttemptHealth::Failed, at(100 * i64::from(opening)));
    }
}

#[test]
fn unsent_probe_frees_its_slot() {
    let open = Circuit::Open { until: at(1), openings: 1 };
    let circuit = probe(open, AttemptHealth::NotCalled, at(1));
    assert_eq!(circuit, Circuit::HalfOpen { probing: 0, successes: 0, openings: 1 });
}

#[test]
fn attempts_started_before_opening_are_ignored() {
    let open = Circuit::Open { until: at(1), openings: 1 };
    assert_eq!(after(open, &[AttemptHealth::Failed, AttemptHealth::Healthy, AttemptHealth::Healthy], at(0)), open);
    let half_open = Circuit::HalfOpen { probing: 1, successes: 1, openings: 1 };
    assert_eq!(after(half_open, &[AttemptHealth::Failed, AttemptHealth::Healthy], at(1)), half_open);
}
