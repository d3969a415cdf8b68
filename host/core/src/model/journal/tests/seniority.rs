//! Tests of the head start that a run's *seniority* gives its requests, so that the requests of older runs are sent
//! first.

use super::*;
use crate::model::time::Due;

const SECOND: Duration = Duration::from_secs(1);

/// Runs `operations` one after the other, each of which takes a second. Returns the head start of each in seconds, and
/// the journal.
fn head_starts(operations: &[Operation]) -> (Vec<u64>, Vec<Step>) {
    let mut cursor = open(Origin::Own, &[]);
    let mut steps = Vec::new();
    let mut head_starts = Vec::new();
    let mut now = NOW;
    for (number, operation) in (0..).zip(operations) {
        cursor.start(operation, &LIMITS).unwrap();
        let (update, messages) = cursor.suspension(StepContext { now, ..context(1) });
        head_starts.push(messages[0].head_start.as_secs());
        update.apply(&mut steps);
        cursor.confirm(&update);
        now = now + SECOND;
        steps[number as usize].finished = Some((outcome(200), now));
        cursor.finish(number, Finished::new(outcome(200), now));
        assert!(matches!(cursor.next(&LIMITS, None, now), Next::Completion(_)));
    }
    (head_starts, steps)
}

#[test]
fn seniority_lasts_longer_as_the_run_grows() {
    let (head_starts, _) = head_starts(&Vec::from_iter((0..200).map(request)));
    let first_steps = Vec::from_iter((0..200).filter(|number| head_starts[*number] == 0));
    assert_eq!(first_steps, [0, 16, 32, 48, 64, 80, 100, 125, 156, 195]);
    assert_eq!(head_starts[15], 15);
}

#[test]
fn sleep_resets_the_seniority() {
    let (head_starts, _) =
        head_starts(&[request(0), request(1), Operation::Sleep(Due::After(SECOND)), request(3), request(4)]);
    assert_eq!(head_starts, [0, 1, 0, 0, 1]);
}

#[test]
fn replay_finds_the_same_seniority() {
    let operations = Vec::from_iter((0..21).map(request));
    let (head_starts, steps) = head_starts(&operations);
    let now = NOW + 20 * SECOND;
    let mut cursor = open(Origin::Own, &steps[..20]);
    for (step, operation) in steps[..20].iter().zip(&operations) {
        cursor.start(operation, &LIMITS).unwrap();
        cursor.load(step.number, outcome(200));
        assert!(matches!(cursor.next(&LIMITS, None, now), Next::Completion(_)));
    }
    cursor.start(&operations[20], &LIMITS).unwrap();
    let (_, messages) = cursor.suspension(StepContext { now, ..context(1) });
    assert_eq!([messages[0].head_start.as_secs(), head_starts[20]], [4, 4]);
}
