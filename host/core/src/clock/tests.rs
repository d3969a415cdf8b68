//! Tests of when a jump of the host's or the database's wall clock is accepted as the new time.
//!
//! The code calls a clock jump a *step*, which is unrelated to the steps of a run.

use super::ClockName::{Database, Host};
use super::*;

const START: Timestamp = Timestamp::from_millis(1_700_000_000_000);
const DAY_MS: i64 = 86_400_000;

/// Returns the reading at this second of a clock that is `error_ms` ahead.
fn reading(second: u64, error_ms: i64) -> Reading {
    let at = Duration::from_secs(second);
    Reading { shown: (START + at).shifted(error_ms), before: at, after: at }
}

fn started() -> ClockJumps {
    let mut steps = ClockJumps::new(Duration::from_secs(300));
    for name in ClockName::ALL {
        steps.observe(name, reading(0, 0));
    }
    steps
}

impl ClockJumps {
    /// Returns the step that is pending after a reading.
    fn read(&mut self, name: ClockName, second: u64, error_ms: i64) -> i64 {
        self.observe(name, reading(second, error_ms)).step_ms()
    }
}

// TL-14
#[test]
fn step_is_pending_until_it_is_undone_or_has_lasted() {
    for step_ms in [DAY_MS, -DAY_MS, 3_000, -3_000] {
        let mut steps = started();
        assert_eq!(steps.read(Host, 1, step_ms), step_ms);
        assert_eq!(steps.read(Host, 4, 0), 0);
        assert_eq!([10, 309, 310].map(|second| steps.read(Host, second, step_ms)), [step_ms, step_ms, 0]);
        let events = Vec::from_iter(steps.take_events().into_iter().map(|report| report.event));
        assert_eq!(
            events,
            [JumpEvent::Began, JumpEvent::Undone, JumpEvent::Began, JumpEvent::Accepted("it has lasted")]
        );
    }
}

// TL-14
#[test]
fn second_step_begins_the_wait_again() {
    let mut steps = started();
    steps.read(Host, 1, DAY_MS);
    assert_eq!([299, 598, 599].map(|second| steps.read(Host, second, -DAY_MS)), [-DAY_MS, -DAY_MS, 0]);
}

// TL-14
#[test]
fn suspend_drift_leap_second_and_slow_query_are_no_steps() {
    let mut steps = started();
    assert_eq!(steps.read(Host, 1, -1_000), 0);
    assert_eq!(steps.read(Host, 86_400, 20_000), 0);
    steps.observe(Database, Reading { after: Duration::from_secs(60), ..reading(1, 0) });
    assert_eq!(steps.read(Database, 61, 0), 0);
    assert_eq!(steps.take_events(), []);
}

// TL-14
#[test]
fn correction_that_the_other_clock_confirms_is_accepted_at_once() {
    for (wrong, right) in [(Host, Database), (Database, Host)] {
        let mut steps = ClockJumps::new(Duration::from_secs(300));
        steps.read(wrong, 0, DAY_MS);
        steps.read(right, 0, 0);
        assert_eq!(steps.read(wrong, 1, 300), 0);
    }
}

// TL-14
#[test]
fn clocks_that_step_together_wait_a_tenth_as_long() {
    let mut steps = started();
    for (second, pending) in [(1, DAY_MS), (30, DAY_MS), (31, 0)] {
        assert_eq!(ClockName::ALL.map(|name| steps.read(name, second, DAY_MS)), [pending; 2]);
    }
}

// TL-14
#[test]
fn reading_from_before_a_change_does_not_reverse_it() {
    let mut steps = started();
    steps.read(Database, 2, DAY_MS);
    assert_eq!(steps.read(Database, 1, 0), 0);
    assert!(steps.pending(Database).is_some());
    steps.read(Database, 4, 0);
    assert_eq!(steps.read(Database, 3, DAY_MS), DAY_MS);
    assert_eq!(steps.pending(Database), None);
}

// TL-14
#[test]
fn only_a_heartbeat_from_after_the_step_confirms_it() {
    let peer = HostId::from_bytes([1; 16]);
    let mut steps = ClockJumps::new(Duration::from_secs(300));
    steps.inherit(Database, reading(0, -5_000), -5_000);
    for (live_until, pending) in
        [(START, -5_000), (START, -5_000), (START.shifted(5_000), -5_000), (START.shifted(1), 0)]
    {
        steps.compare_with_peers(vec![(peer, live_until)], START, Duration::ZERO);
        assert_eq!(steps.read(Database, 1, -5_000), pending);
    }
}

// TL-14
#[test]
fn starting_host_doubts_the_database_only_if_its_own_clock_does() {
    const DAY: i64 = 86_400;
    // In seconds: the host's time, the database's, a heartbeat's expiry and step, and the result.
    let cases = [
        ("undone", [5, 5, 26, 20, 0]),
        ("undone, backwards", [5, 5, -14, -20, 0]),
        ("undone, and down for as long", [DAY, DAY, DAY, DAY, 0]),
        ("still there", [5, 25, 26, 20, 20]),
        ("still there after an hour", [3_600, DAY + 3_600, DAY, DAY, DAY]),
        ("made during a reboot", [120, DAY + 120, 6, 0, DAY]),
        ("the host's clock is wrong", [DAY, 5, 6, 0, 0]),
        ("the host has booted with an old date", [-DAY, 3_600, 6, 0, 0]),
        ("an outage", [DAY, DAY, 6, 0, 0]),
    ];
    for (name, seconds) in cases {
        let [own, shown, until, step, expected] = seconds.map(|seconds| seconds * 1_000);
        let heartbeats = [(START.shifted(until), step)];
        assert_eq!(jump_before_start(START.shifted(own), START.shifted(shown), &heartbeats), expected, "{name}");
    }
}

// TL-14
#[test]
fn countdown_of_a_step_that_both_clocks_have_made_is_shorter() {
    let mut steps = ClockJumps::new(Duration::from_secs(300));
    for (clock, step_ms) in [(Host, 0), (Database, 0), (Host, 9_000), (Database, 9_000)] {
        steps.read(clock, 0, step_ms);
    }
    assert_eq!(steps.pending(Database).unwrap().accepted_in, Duration::from_secs(30));
}

// TL-15
#[test]
fn hosts_trust_a_step_only_once_the_store_has_recorded_it() {
    let mut hosts = [started(), started()];
    for steps in &mut hosts {
        steps.attach_store(Database, JumpHistory::default());
        for second in [1, 400] {
            assert_eq!(ClockName::ALL.map(|name| steps.read(name, second, DAY_MS)), [DAY_MS; 2]);
        }
    }
    let now = Duration::from_secs(400);
    assert!(hosts[0].try_acceptance(now));
    assert!(!hosts[0].try_acceptance(now), "a second try must wait");
    let history = JumpHistory(vec![hosts[0].approved(now).unwrap()]);
    for steps in &mut hosts {
        steps.follow_store(history.clone(), now);
        assert_eq!(ClockName::ALL.map(|name| steps.read(name, 401, DAY_MS)), [0; 2]);
        assert!(!steps.is_unsettled() && steps.approved(now).is_none());
    }
}
