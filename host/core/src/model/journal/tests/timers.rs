//! The guest's clock and its timer.

use super::*;
use crate::model::clock_history::{AcceptedJump, JumpHistory};

const SECOND: Duration = Duration::from_secs(1);

fn at(seconds: u32) -> Timestamp {
    NOW + seconds * SECOND
}

/// Returns a run that has stored `count` requests.
fn waiting(count: usize) -> (Cursor, Vec<Step>) {
    let mut cursor = open(Origin::Own, &[]);
    let mut steps = Vec::new();
    start(&mut cursor, count);
    suspend(&mut cursor, &mut steps);
    (cursor, steps)
}

/// Waits at the second `now` with a timer of `seconds`, while the attempts in flight are from `sent_at`.
fn wait(cursor: &mut Cursor, seconds: u32, now: u32, sent_at: Timestamp) -> Next {
    match cursor.next(&LIMITS, Some(seconds * SECOND), at(now)) {
        Next::CheckAttempts(_) => {
            cursor.set_sent_at(sent_at);
            wait(cursor, seconds, now, sent_at)
        }
        next => next,
    }
}

/// Ends a request whose last attempt took from one second to another.
fn respond(cursor: &mut Cursor, steps: &mut [Step], number: u32, (from, to): (u32, u32)) {
    let step = &mut steps[number as usize];
    step.sent_at = Some(at(from));
    step.finished = Some((outcome(200), at(to)));
    cursor.finish(number, step.entry().finished.unwrap());
}

fn completion(number: u32, now: u32, elapsed: u32) -> Next {
    Next::Completion(Completion { number, outcome: Some(outcome(200)), at: at(now), elapsed: elapsed * SECOND })
}

fn fired(number: u32, now: u32, elapsed: u32) -> Next {
    Next::Completion(Completion { number, outcome: None, at: at(now), elapsed: elapsed * SECOND })
}

fn wake_after(cursor: &Cursor, now: u32) -> Option<Duration> {
    cursor.suspension(StepContext { now: at(now), ..context(1) }).0.wake_after
}

/// A timer in a flow's code, such as a timeout, runs while the flow's requests are in flight. It stands still while one
/// of those requests is postponed or held, and the time of an attempt that the host retries does not count.
#[test]
fn timer_runs_from_the_latest_attempt_and_stands_still_while_a_request_is_held() {
    let (mut cursor, _) = waiting(1);
    assert_eq!((wait(&mut cursor, 80, 0, NOT_IN_FLIGHT), wake_after(&cursor, 0)), (Next::Suspend, Some(80 * SECOND)));
    assert_eq!(
        (wait(&mut cursor, 80, 3_600, NOT_IN_FLIGHT), wake_after(&cursor, 3_600)),
        (Next::Suspend, Some(900 * SECOND))
    );
    assert_eq!(wait(&mut cursor, 80, 4_000, at(3_990)), Next::Suspend);
    assert_eq!(wake_after(&cursor, 4_000), Some(70 * SECOND));
    assert_eq!(wait(&mut cursor, 80, 4_075, at(3_990)), fired(1, 4_075, 80));
}

#[test]
fn only_the_last_attempt_counts_however_late_the_run_resumes() {
    for (attempt, expected) in [((3_600, 3_604), completion(0, 9_000, 4)), ((3_600, 3_606), fired(1, 9_000, 5))] {
        let (mut cursor, mut steps) = waiting(1);
        respond(&mut cursor, &mut steps, 0, attempt);
        assert_eq!(wait(&mut cursor, 5, 9_000, NOT_IN_FLIGHT), expected);
    }
}

#[test]
fn held_request_stops_the_timer_for_the_others() {
    let (mut cursor, mut steps) = waiting(2);
    respond(&mut cursor, &mut steps, 0, (0, 10));
    assert_eq!(wait(&mut cursor.clone(), 5, 10, NOT_IN_FLIGHT), completion(0, 10, 0));
    assert_eq!(wait(&mut cursor.clone(), 5, 10, at(7)), completion(0, 10, 3));
    assert!(cursor.withdraw(1), "an aborted request holds nothing");
    suspend(&mut cursor, &mut steps);
    assert_eq!(wait(&mut cursor, 5, 10, NOT_IN_FLIGHT), fired(2, 10, 5));
}

/// A timer costs no write unless it fires, and timers fire in the same order in every replay and journal replay.
#[test]
fn only_a_timer_that_fires_is_stored_and_a_replay_sees_the_same_clocks() {
    let (mut cursor, mut steps) = waiting(2);
    respond(&mut cursor, &mut steps, 0, (0, 2));
    let mut seen = vec![wait(&mut cursor, 5, 3, NOW)];
    assert_eq!(wait(&mut cursor, 3, 3, NOW), Next::Suspend);
    let update = suspend(&mut cursor, &mut steps);
    assert_eq!((update.steps.len(), positions(&update)), (0, vec![(0, Some(0))]));
    seen.push(wait(&mut cursor, 3, 7, NOW));
    assert_eq!(seen, [completion(0, 3, 2), fired(2, 7, 3)]);
    assert_eq!(wait(&mut cursor, 1, 9, NOW), Next::Suspend, "the timer is stored before another fires");
    assert!(!suspend(&mut cursor, &mut steps).can_continue);

    let mut replay = open(Origin::Own, &steps);
    start(&mut replay, 2);
    assert_eq!([wait(&mut replay, 5, 500, NOT_IN_FLIGHT), wait(&mut replay.clone(), 3, 500, NOT_IN_FLIGHT)], seen[..]);
    assert_eq!(wait(&mut replay, 4, 500, NOT_IN_FLIGHT), Next::Diverged(2));
}

#[test]
fn replay_of_a_dead_run_keeps_a_timeout_only_if_the_flow_has_handled_it() {
    for is_handled in [false, true] {
        let (mut cursor, mut steps) = waiting(1);
        assert_eq!(wait(&mut cursor, 5, 5, NOW), fired(1, 5, 5));
        start(&mut cursor, usize::from(is_handled));
        suspend(&mut cursor, &mut steps);
        if is_handled {
            respond(&mut cursor, &mut steps, 2, (5, 6));
        }
        let mut replay = open(inheritance(&steps), &steps);
        start(&mut replay, 1);
        assert_eq!(wait(&mut replay, 5, 500, NOT_IN_FLIGHT), if is_handled { fired(1, 5, 5) } else { Next::Suspend });
    }
}

#[test]
fn guest_with_a_timer_is_replayed_as_soon_as_it_has_asked_for_a_retry() {
    for delay in [None, Some(5 * SECOND)] {
        let (mut cursor, mut steps) = waiting(1);
        respond(&mut cursor, &mut steps, 0, (0, 1));
        assert!(matches!(cursor.next(&LIMITS, delay, at(1)), Next::Completion(_)));
        cursor.retry(steps[0].clone(), None, "busy");
        assert_eq!(cursor.suspension(context(1)).0.can_continue, delay.is_some());
    }
}

#[test]
fn step_that_ends_at_once_takes_the_time_until_the_guest_resumes_unless_the_host_is_slow() {
    for (resumed_after, expected) in [(7, 7), (60_000, 100)] {
        let mut cursor = open(Origin::Own, &[]);
        cursor.start(&Operation::Callback, &LIMITS).unwrap();
        suspend(&mut cursor, &mut Vec::new());
        let next = cursor.next(&LIMITS, Some(SECOND), NOW + Duration::from_millis(resumed_after));
        assert!(
            matches!(next, Next::Completion(Completion { number: 0, elapsed, .. }) if elapsed.as_millis() == expected)
        );
    }
}

#[test]
fn empty_sleep_needs_no_timer_and_takes_the_time_until_the_guest_resumes() {
    let mut cursor = open(Origin::Own, &[]);
    for due in [Due::After(Duration::ZERO), Due::After(Duration::from_millis(1)), Due::At(NOW)] {
        cursor.start(&Operation::Sleep(due), &LIMITS).unwrap();
    }
    let (mut update, mut messages) = cursor.suspension(context(1));
    update.end_empty_sleeps(&mut messages, NOW);
    assert!(update.can_continue);
    assert!(messages.iter().map(|message| message.id).eq(update.steps[1..].iter().map(|step| step.message)));
    cursor.confirm(&update);
    assert_eq!(cursor.outstanding_numbers(), [1, 2]);
    let next = cursor.next(&LIMITS, Some(SECOND), NOW + Duration::from_millis(7));
    assert!(matches!(next, Next::Completion(Completion { number: 0, elapsed, .. }) if elapsed.as_millis() == 7));
}

#[test]
fn slow_check_of_the_attempts_causes_no_timeout() {
    let (mut cursor, mut steps) = waiting(1);
    assert_eq!(cursor.next(&LIMITS, Some(5 * SECOND), at(1)), Next::CheckAttempts(vec![0]));
    cursor.set_sent_at(at(0));
    assert_eq!(cursor.next(&LIMITS, Some(5 * SECOND), at(9)), Next::Suspend);
    assert_eq!(wake_after(&cursor, 9), Some(Duration::ZERO));
    assert_eq!(wait(&mut cursor.clone(), 5, 9, at(0)), fired(1, 9, 5));
    respond(&mut cursor, &mut steps, 0, (0, 2));
    assert_eq!(wait(&mut cursor, 5, 9, NOT_IN_FLIGHT), completion(0, 9, 2));
}

#[test]
fn timer_keeps_its_length_across_an_accepted_clock_jump() {
    for (jump_ms, new_start) in [(3_600_000, 8_600), (-3_600_000, 1_400)] {
        let (mut cursor, mut steps) = waiting(2);
        respond(&mut cursor, &mut steps, 0, (0, 5_000));
        assert!(matches!(cursor.next(&LIMITS, None, at(5_000)), Next::Completion(_)));
        let step = AcceptedJump { number: 1, jump_ms, accepted_at: at(5_002), moves_from: NOW, includes_host: true };
        cursor.set_clock_jumps(JumpHistory(vec![step]));
        assert_eq!(wait(&mut cursor, 10, new_start + 9, at(0)), Next::Suspend);
        // The guest's clock never goes back.
        assert_eq!(wait(&mut cursor, 10, new_start + 10, at(0)), fired(2, (new_start + 10).max(5_000), 10));
        suspend(&mut cursor, &mut steps);
        assert_eq!(wait(&mut cursor, 10, new_start + 19, at(0)), Next::Suspend);
    }
}
