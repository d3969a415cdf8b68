//! Tests of the write guard against a model of an API and of hosts, with 20 writes a second.

use super::*;

const TICK: Duration = Duration::from_millis(50);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);
const START: Timestamp = Timestamp::from_millis(1_700_000_000_000);
/// The ticks between two of a host's reads of the stored guard.
const POLL_TICKS: usize = 5;

#[derive(Default)]
struct Host {
    guard: Option<WriteGuard>,
    watch: GuardWatch,
}

/// Sends a write at every tick, on each host in turn, and restarts all hosts every few minutes. The writes fail until
/// `outage` ends, and `is_check_up` answers the checks.
///
/// Returns the number of lost writes, and the time from the end of the outage until the guard has ended.
fn suffer(hosts: usize, outage: Duration, mut is_check_up: impl FnMut(Duration) -> bool) -> (u32, Duration) {
    let mut cluster = Vec::from_iter((0..hosts).map(|_| Host::default()));
    let mut stored = None;
    let mut lost = 0;
    let mut tick = 0_usize;
    loop {
        tick += 1;
        let elapsed = TICK * u32::try_from(tick).unwrap();
        let now = START + elapsed;
        for (index, host) in cluster.iter_mut().enumerate() {
            if tick.is_multiple_of(5_000) {
                *host = Host { guard: stored, ..Host::default() };
            } else if (tick + index).is_multiple_of(POLL_TICKS) {
                host.guard = stored;
            }
        }
        let Host { guard, watch } = &mut cluster[tick % hosts];
        match guard.map_or(Passage::Open, |guard| watch.pass(guard, now)) {
            Passage::Open | Passage::Trial if elapsed >= outage => return (lost, elapsed - outage),
            Passage::Open => {
                lost += 1;
                stored = GuardEvent::Lost { sent_at: now }.apply(stored, now);
                *guard = stored;
            }
            Passage::Trial => lost += 1,
            Passage::Ask(event, _) => {
                *guard = event.apply(stored, now);
                watch.answer(*guard != stored);
                stored = *guard;
            }
            Passage::Check(_) => watch.observe(Witness::Check, is_check_up(elapsed)),
            Passage::Closed(_) => {}
        }
    }
}

fn lose(guard: Option<WriteGuard>, writes: u32, sent_at: Timestamp) -> WriteGuard {
    (0..writes).fold(guard, |guard, _| GuardEvent::Lost { sent_at }.apply(guard, START)).unwrap()
}

/// Withheld writes resume within seconds of the recovery that a check shows, on any number of hosts.
#[test]
fn outage_loses_few_writes_and_a_check_notices_its_end() {
    for hosts in [1, 2, 4, 16, 40] {
        for outage in [5 * SECOND, 70 * SECOND, HOUR] {
            let (lost, delay) = suffer(hosts, outage, |now| now >= outage);
            assert!(lost <= 20 && delay <= 16 * SECOND, "{hosts}, {outage:?}: {lost}, {delay:?}");
        }
    }
}

#[test]
fn checks_that_mislead_lose_no_more_writes() {
    for hosts in [1, 2, 4, 16, 40] {
        let flapping = suffer(hosts, HOUR, |now| (now.as_secs() / 15).is_multiple_of(2));
        for (lost, delay) in [flapping, suffer(hosts, HOUR, |_| true), suffer(hosts, HOUR, |_| false)] {
            assert!(lost <= 20 && delay <= TRIAL_WAIT_MAX + 5 * SECOND, "{hosts}: {lost}, {delay:?}");
        }
    }
}

#[test]
fn a_few_poison_writes_stop_the_others_for_a_second() {
    let guard = lose(None, LOSSES_TO_CLOSE - 1, START);
    assert_eq!(GuardWatch::default().pass(guard, START), Passage::Open);
    let guard = lose(Some(guard), 1, START);
    assert!(matches!(GuardWatch::default().pass(guard, START), Passage::Check(_)));
    assert!(matches!(GuardWatch::default().pass(guard, START + SECOND), Passage::Ask(..)));
}

#[test]
fn writes_from_before_the_first_loss_neither_delay_a_trial_nor_end_the_guard() {
    let before = START - SECOND;
    let guard = lose(None, 64, before);
    assert_eq!(guard.trial_at(), START + SECOND);
    let after_answer = |sent_at| GuardEvent::Answered { sent_at }.apply(Some(guard), START + SECOND);
    assert_eq!([Some(before), Some(START), None].map(after_answer), [Some(guard), None, None]);
}

#[test]
fn resolving_makes_one_trial_due_and_shortens_the_later_waits() {
    let guard = WriteGuard { losses: 19, since: START };
    let trial = GuardEvent::Trial { is_early: false };
    for (writes, next_wait) in [(1, TRIAL_WAIT_MAX), (12, 8 * SECOND), (100, 2 * SECOND)] {
        let resolved = GuardEvent::Resolved { writes }.apply(Some(guard), START);
        assert_eq!(trial.apply(resolved, START).unwrap().trial_at(), START + next_wait, "{writes}");
    }
}

#[test]
fn guard_lapses_when_it_is_idle_or_its_clock_was_ahead() {
    let guard = WriteGuard { losses: 19, since: START };
    let is_open = |now| GuardWatch::default().pass(guard, now) == Passage::Open;
    let times = [START - HOUR, START - TRIAL_WAIT_MAX, START + HOUR, START + WriteGuard::AGE_MAX + SECOND];
    assert_eq!(times.map(is_open), [true, false, false, true]);
}

#[test]
fn trial_or_check_that_is_not_carried_out_costs_nothing() {
    let guard = lose(None, LOSSES_TO_CLOSE, START);
    let mut watch = GuardWatch::default();
    for _ in 0..3 {
        assert!(matches!(watch.pass(guard, START), Passage::Check(_)));
        assert!(matches!(watch.pass(guard, START), Passage::Closed(_)));
        watch.refund(GuardTicket::Check);
    }
    watch.answer(true);
    for _ in 0..3 {
        assert_eq!(watch.pass(guard, START), Passage::Trial);
        assert_ne!(watch.pass(guard, START), Passage::Trial);
        watch.refund(GuardTicket::Trial);
    }
}

#[test]
fn safe_request_that_recovers_brings_a_trial_forward() {
    let guard = lose(None, LOSSES_TO_CLOSE, START);
    let mut watch = GuardWatch::default();
    watch.observe(Witness::SafeRequest, true);
    watch.observe(Witness::Check, false);
    watch.observe(Witness::SafeRequest, true);
    assert!(!matches!(watch.pass(guard, START), Passage::Ask(..)));
    watch.observe(Witness::SafeRequest, false);
    watch.observe(Witness::SafeRequest, true);
    assert!(matches!(watch.pass(guard, START), Passage::Ask(..)));
}
