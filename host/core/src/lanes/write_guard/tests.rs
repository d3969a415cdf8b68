//! Tests of the write guard against a model of an API, with 20 writes a second.

use super::*;

const TICK: Duration = Duration::from_millis(50);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

/// Sends a write at every tick, on each host in turn. The writes fail until `outage` ends, and `is_check_up` answers
/// the checks. Returns the number of lost writes, and the time from the end of the outage until all hosts have resumed.
fn suffer(hosts: u32, outage: Duration, mut is_check_up: impl FnMut(Duration) -> bool) -> (u32, Duration) {
    let mut guards = Vec::from_iter((0..hosts).map(|_| None::<WriteGuard>));
    let mut lost = 0;
    let mut now = Duration::ZERO;
    while now < outage || guards.iter().any(Option::is_some) {
        for slot in &mut guards {
            now += TICK;
            match slot.as_mut().map_or(Passage::Open, |guard| guard.pass(now)) {
                Passage::Open | Passage::Trial(_) if now >= outage => *slot = None,
                Passage::Open | Passage::Trial(_) => {
                    lost += 1;
                    slot.get_or_insert_with(|| WriteGuard::new(hosts, now)).record_loss(now);
                }
                Passage::Check(..) => slot.as_mut().unwrap().observe(Witness::Check, is_check_up(now)),
                Passage::Closed(_) => {}
            }
        }
    }
    (lost, now.saturating_sub(outage))
}

fn closed_guard() -> WriteGuard {
    let mut guard = WriteGuard::new(1, SECOND);
    while !guard.record_loss(SECOND) {}
    guard
}

// LAN-10
#[test]
fn outage_loses_few_writes_and_a_check_notices_its_end() {
    for hosts in 1..=3 {
        for outage in [5 * SECOND, 70 * SECOND, HOUR] {
            let (lost, delay) = suffer(hosts, outage, |now| now >= outage);
            assert!(lost < 20 && delay <= CHECK_INTERVAL_MAX + SECOND, "{hosts}, {outage:?}: {lost}, {delay:?}");
        }
    }
}

// LAN-10
#[test]
fn checks_that_mislead_lose_no_more_writes() {
    for hosts in 1..=3 {
        let mut checks = 0_u32;
        let flapping = suffer(hosts, HOUR, |_| {
            checks += 1;
            (checks / hosts).is_multiple_of(2)
        });
        for (lost, delay) in [flapping, suffer(hosts, HOUR, |_| true), suffer(hosts, HOUR, |_| false)] {
            assert!(lost < 20 && (hosts > 1 || delay <= TRIAL_WAIT_MAX), "{hosts}: {lost}, {delay:?}");
        }
    }
}

// LAN-8, LAN-10
#[test]
fn a_few_poison_writes_stop_the_others_for_seconds() {
    let mut guard = WriteGuard::new(1, SECOND);
    for _ in 1..LOSSES_TO_CLOSE {
        guard.record_loss(SECOND);
        assert_eq!(guard.pass(SECOND), Passage::Open);
    }
    assert!(guard.record_loss(SECOND));
    assert!(matches!(guard.pass(3 * SECOND), Passage::Trial(_)));
    assert!(guard.is_ended_by(3 * SECOND) && !guard.is_ended_by(Duration::ZERO));
}

// LAN-10
#[test]
fn trial_or_check_that_is_not_carried_out_costs_nothing() {
    let mut guard = closed_guard();
    for _ in 0..3 {
        let Passage::Check(ticket, _) = guard.pass(SECOND) else { panic!("expected a check") };
        assert!(matches!(guard.pass(SECOND), Passage::Closed(_)));
        guard.refund(ticket);
    }
    for _ in 0..3 {
        let Passage::Trial(ticket) = guard.pass(3 * SECOND) else { panic!("expected a trial") };
        assert!(!matches!(guard.pass(3 * SECOND), Passage::Trial(_)));
        guard.refund(ticket);
    }
}

// LAN-10
#[test]
fn safe_request_that_recovers_brings_a_trial_forward() {
    let mut guard = closed_guard();
    guard.observe(Witness::SafeRequest, true);
    guard.observe(Witness::Check, false);
    guard.observe(Witness::SafeRequest, true);
    assert!(!matches!(guard.pass(SECOND), Passage::Trial(_)));
    guard.observe(Witness::SafeRequest, false);
    guard.observe(Witness::SafeRequest, true);
    assert!(matches!(guard.pass(SECOND), Passage::Trial(_)));
}
