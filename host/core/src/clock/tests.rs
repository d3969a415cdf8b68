//! Tests of when a jump of the host's or the database's wall clock is accepted as the new time.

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
    let mut jumps = ClockJumps::new(Duration::from_secs(300));
    for name in ClockName::ALL {
        jumps.observe(name, reading(0, 0));
    }
    jumps
}

impl ClockJumps {
    /// Returns the jump that is pending after a reading.
    fn read(&mut self, name: ClockName, second: u64, error_ms: i64) -> i64 {
        self.observe(name, reading(second, error_ms)).jump_ms()
    }
}

/// A clock jump is a sudden change of more than 2 s in the host's or the database's clock.
#[test]
fn jump_is_pending_until_it_is_undone_or_has_lasted() {
    for jump_ms in [DAY_MS, -DAY_MS, 3_000, -3_000] {
        let mut jumps = started();
        assert_eq!(jumps.read(Host, 1, jump_ms), jump_ms);
        assert_eq!(jumps.read(Host, 4, 0), 0);
        assert_eq!([10, 309, 310].map(|second| jumps.read(Host, second, jump_ms)), [jump_ms, jump_ms, 0]);
        let events = Vec::from_iter(jumps.take_events().into_iter().map(|report| report.event));
        assert_eq!(
            events,
            [JumpEvent::Began, JumpEvent::Undone, JumpEvent::Began, JumpEvent::Accepted("it has lasted")]
        );
    }
}

#[test]
fn second_jump_begins_the_wait_again() {
    let mut jumps = started();
    jumps.read(Host, 1, DAY_MS);
    assert_eq!([299, 598, 599].map(|second| jumps.read(Host, second, -DAY_MS)), [-DAY_MS, -DAY_MS, 0]);
}

#[test]
fn suspend_drift_leap_second_and_slow_query_are_no_jumps() {
    let mut jumps = started();
    assert_eq!(jumps.read(Host, 1, -1_000), 0);
    assert_eq!(jumps.read(Host, 86_400, 20_000), 0);
    jumps.observe(Database, Reading { after: Duration::from_secs(60), ..reading(1, 0) });
    assert_eq!(jumps.read(Database, 61, 0), 0);
    assert_eq!(jumps.take_events(), []);
}

#[test]
fn correction_that_the_other_clock_confirms_is_accepted_at_once() {
    for (wrong, right) in [(Host, Database), (Database, Host)] {
        let mut jumps = ClockJumps::new(Duration::from_secs(300));
        jumps.read(wrong, 0, DAY_MS);
        jumps.read(right, 0, 0);
        assert_eq!(jumps.read(wrong, 1, 300), 0);
    }
}

#[test]
fn clocks_that_jump_together_wait_a_tenth_as_long() {
    let mut jumps = started();
    for (second, pending) in [(1, DAY_MS), (30, DAY_MS), (31, 0)] {
        assert_eq!(ClockName::ALL.map(|name| jumps.read(name, second, DAY_MS)), [pending; 2]);
    }
}

#[test]
fn reading_from_before_a_change_does_not_reverse_it() {
    let mut jumps = started();
    jumps.read(Database, 2, DAY_MS);
    assert_eq!(jumps.read(Database, 1, 0), 0);
    assert!(jumps.pending(Database).is_some());
    jumps.read(Database, 4, 0);
    assert_eq!(jumps.read(Database, 3, DAY_MS), DAY_MS);
    assert_eq!(jumps.pending(Database), None);
}

#[test]
fn only_a_heartbeat_from_after_the_jump_confirms_it() {
    let peer = HostId::from_bytes([1; 16]);
    let mut jumps = ClockJumps::new(Duration::from_secs(300));
    jumps.inherit(Database, reading(0, -5_000), -5_000);
    for (live_until, pending) in
        [(START, -5_000), (START, -5_000), (START.shifted(5_000), -5_000), (START.shifted(1), 0)]
    {
        jumps.compare_with_peers(vec![(peer, live_until)], START, Duration::ZERO);
        assert_eq!(jumps.read(Database, 1, -5_000), pending);
    }
}

#[test]
fn starting_host_doubts_the_database_only_if_its_own_clock_does() {
    const DAY: i64 = 86_400;
    // In seconds: the host's time, the database's, a heartbeat's expiry and jump, and the result.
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
        let [own, shown, until, jump, expected] = seconds.map(|seconds| seconds * 1_000);
        let heartbeats = [(START.shifted(until), jump)];
        assert_eq!(jump_before_start(START.shifted(own), START.shifted(shown), &heartbeats), expected, "{name}");
    }
}

#[test]
fn countdown_of_a_jump_that_both_clocks_have_made_is_shorter() {
    let mut jumps = ClockJumps::new(Duration::from_secs(300));
    for (clock, jump_ms) in [(Host, 0), (Database, 0), (Host, 9_000), (Database, 9_000)] {
        jumps.read(clock, 0, jump_ms);
    }
    assert_eq!(jumps.pending(Database).unwrap().accepted_in, Duration::from_secs(30));
}

#[test]
fn hosts_trust_a_jump_only_once_the_store_has_recorded_it() {
    let mut hosts = [started(), started()];
    for jumps in &mut hosts {
        jumps.attach_store(Database, JumpHistory::default());
        for second in [1, 400] {
            assert_eq!(ClockName::ALL.map(|name| jumps.read(name, second, DAY_MS)), [DAY_MS; 2]);
        }
    }
    let now = Duration::from_secs(400);
    assert!(hosts[0].try_acceptance(now));
    assert!(!hosts[0].try_acceptance(now), "a second try must wait");
    let history = JumpHistory(vec![hosts[0].approved(now).unwrap()]);
    for jumps in &mut hosts {
        jumps.follow_store(history.clone(), now);
        assert_eq!(ClockName::ALL.map(|name| jumps.read(name, 401, DAY_MS)), [0; 2]);
        assert!(!jumps.is_unsettled() && jumps.approved(now).is_none());
    }
}
