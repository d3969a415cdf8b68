//! Tests of the journal, the recorded steps of an execution: which outcomes are reused when a flow is executed again,
//! which requests are sent again, and with which keys.

mod interleavings;
mod model;
mod operations;
mod seniority;
mod timers;

use std::sync::LazyLock;

use http::Method;

use super::cursor::{COMMIT_STEPS_MAX, FLOW_RETRY, FLOW_RETRY_DELAY_MAX};
use super::*;
use crate::model::message::NewMessage;
use crate::model::pack::GuestLimits;
use crate::model::step::{Relation, StepRequest};

const NOW: Timestamp = Timestamp::from_millis(1_000_000);
const LIMITS: GuestLimits = GuestLimits::DEFAULT;
/// Stands for a step that ended without a response.
const ERROR: u16 = 0;

static PACK: LazyLock<PackName> = LazyLock::new(|| "pack".parse().unwrap());

fn context(item: u8) -> StepContext<'static> {
    StepContext {
        work_item: WorkItemId::from_bytes([item; 16]),
        keys: RunKeys([item; 32]),
        pack: &PACK,
        limits: &LIMITS,
        destinations: &[],
        base_urls: &[],
        terms: &[],
        expire_at: NOW + LIMITS.flow_age,
        public_url: Some("https://hooks.example"),
        entropy: [item; 32],
        now: NOW,
    }
}

fn request(name: impl std::fmt::Display) -> Operation {
    Operation::Request(StepRequest {
        destination: Some("api".parse().unwrap()),
        method: Method::POST,
        path: format!("/{name}"),
        content_type: String::new(),
        headers: Vec::new(),
        body: Bytes::new(),
        report_uncertain: false,
        options: Default::default(),
    })
}

fn address(key: impl std::fmt::Display) -> SignalAddress {
    SignalAddress { name: "decision".parse().unwrap(), key: key.to_string() }
}

fn outcome(status: u16) -> StepOutcome {
    match status {
        ERROR => Err(StepError { kind: StepErrorKind::Uncertain, message: String::new() }),
        _ => Ok(StepResponse::new(status, Vec::new(), Bytes::new())),
    }
}

fn size(steps: &[Step]) -> u64 {
    let outcome = |step: &Step| step.finished.as_ref().map_or(0, |(outcome, _)| outcome_bytes(outcome));
    steps.iter().map(|step| operation_bytes(&step.operation) + outcome(step)).sum()
}

/// Returns the origin of a copy of `steps`, as the store computes it.
fn inheritance(steps: &[Step]) -> Origin {
    let successes = steps.iter().filter(|step| step.response().is_some_and(|response| response.status < 400));
    Origin::Inherited {
        handled: successes.map(|step| step.started_after).max().unwrap_or(0),
        last_write: steps.iter().rfind(|step| step.entry().has_written()).map(|step| step.number),
        bytes: size(steps),
    }
}

fn open(origin: Origin, steps: &[Step]) -> Cursor {
    Cursor::new(origin, steps.iter().map(Step::entry).collect(), NOW)
}

fn received_as(position: u32) -> Option<Reception> {
    Some(Reception { position, at: NOW, elapsed: Duration::ZERO })
}

fn positions(update: &JournalUpdate) -> Vec<(u32, Option<u32>)> {
    update.receptions.iter().map(|(number, reception)| (*number, reception.map(|own| own.position))).collect()
}

fn has_unsent(cursor: &Cursor) -> bool {
    cursor.unsent().next().is_some()
}

fn start(cursor: &mut Cursor, count: usize) {
    (0..count).for_each(|_| cursor.start(&request(cursor.started()), &LIMITS).unwrap());
}

/// Returns the numbers of the steps that complete before the run suspends, or has received all of them.
fn receive(cursor: &mut Cursor) -> Vec<u32> {
    let next = || {
        if let Next::Completion(completion) = cursor.next(&LIMITS, None, NOW) { Some(completion.number) } else { None }
    };
    std::iter::from_fn(next).collect()
}

fn suspend(cursor: &mut Cursor, steps: &mut Vec<Step>) -> JournalUpdate {
    let (update, _) = cursor.suspension(context(1));
    update.apply(steps);
    cursor.confirm(&update);
    update
}

/// Returns the journal of a flow whose consecutive joins received these statuses.
fn journal(joins: &[&[u16]]) -> Vec<Step> {
    let (mut cursor, mut steps) = (open(Origin::Own, &[]), Vec::new());
    for statuses in joins {
        let first = cursor.started();
        start(&mut cursor, statuses.len());
        suspend(&mut cursor, &mut steps);
        for (number, &status) in (first..).zip(*statuses) {
            steps[number as usize].finished = Some((outcome(status), NOW));
            cursor.finish(number, Finished::new(outcome(status), NOW));
        }
        receive(&mut cursor);
    }
    steps
}

#[test]
fn replay_reuses_successes_and_handled_failures() {
    let reused = |joins: &[&[u16]]| {
        let steps = journal(joins);
        let (mut cursor, mut reused) = (open(inheritance(&steps), &steps), Vec::new());
        for statuses in joins {
            if !has_unsent(&cursor) {
                start(&mut cursor, statuses.len());
                reused.extend(receive(&mut cursor));
            }
        }
        reused
    };
    assert_eq!(reused(&[&[200], &[201]]), [0, 1]);
    assert_eq!(reused(&[&[200], &[422]]), [0]);
    assert_eq!(reused(&[&[404], &[ERROR]]), [0; 0]);
    assert_eq!(reused(&[&[404], &[ERROR], &[201], &[403]]), [0, 1, 2]);
    assert_eq!(reused(&[&[404], &[200, ERROR, 201]]), [0, 1, 3]);
}

#[test]
fn replay_resends_only_the_failures_of_a_join() {
    let steps = journal(&[&[ERROR, 201, 422], &[403]]);
    let mut cursor = open(inheritance(&steps), &steps);
    start(&mut cursor, 3);
    assert_eq!(receive(&mut cursor), [1]);
    let (update, messages) = cursor.suspension(context(2));
    let [uncertain, rejected] = &update.steps[..] else { panic!("{update:?}") };
    assert_eq!((uncertain.number, rejected.number, messages.len()), (0, 2, 2));
    assert_eq!(uncertain.idempotency_key, steps[0].idempotency_key);
    assert_ne!(uncertain.message, steps[0].message);
    assert_ne!(rejected.idempotency_key, steps[2].idempotency_key);
    assert_eq!((update.truncate, update.bytes, positions(&update)), (Some(3), -6, vec![(1, None)]));
}

#[test]
fn keys_depend_on_the_request_and_its_repetitions_but_not_on_its_place() {
    let keys = |names: [&str; 3], context| {
        let mut cursor = open(Origin::Own, &[]);
        names.iter().for_each(|name| cursor.start(&request(name), &LIMITS).unwrap());
        Vec::from_iter(cursor.suspension(context).0.steps.iter().map(|step| step.idempotency_key))
    };
    let first = keys(["a", "b", "a"], context(1));
    assert!(first[0] != first[1] && first[0] != first[2]);
    let rewound = StepContext { keys: context(1).keys, now: NOW + Duration::from_secs(1), ..context(2) };
    assert_eq!(keys(["b", "a", "a"], rewound), [first[1], first[0], first[2]]);
    assert!(keys(["a", "b", "a"], context(2)).iter().all(|key| !first.contains(key)));
}

#[test]
fn requested_retries_outlast_an_hour() {
    let delays = (1..FLOW_RETRY.failures_max).filter_map(|retries| FLOW_RETRY.outage_delay_after(retries, b"key"));
    assert!(delays.sum::<Duration>() > Duration::from_secs(3_600));
}

#[test]
fn requested_retries_keep_their_key_and_are_bounded() {
    let mut steps = journal(&[&[200]]);
    let key = steps[0].idempotency_key.to_string();
    for retries in 1..=FLOW_RETRY.failures_max {
        let mut cursor = open(Origin::Own, &steps);
        start(&mut cursor, 1);
        assert!(receive(&mut cursor) == [0] && cursor.can_retry(0));
        cursor.retry(steps[0].clone(), Some(Duration::MAX), "busy");
        let (update, messages) = cursor.suspension(context(1));
        assert_ne!(update.steps[0].message, steps[0].message);
        update.apply(&mut steps);
        let is_exhausted = retries == FLOW_RETRY.failures_max;
        assert_eq!((update.bytes, update.can_continue, messages.is_empty()), (0, is_exhausted, is_exhausted));
        for message in messages {
            assert_eq!((message.idempotency_key.as_ref(), message.due_after), (Some(&key), Some(FLOW_RETRY_DELAY_MAX)));
            steps[0].finished = Some((outcome(200), NOW));
        }
    }
    assert_eq!(steps.remove(0).finished.unwrap().0.unwrap_err().kind, StepErrorKind::Failed);
}

#[test]
fn replay_follows_the_stored_order_and_detects_divergence() {
    let mut steps = journal(&[&[200, 200], &[200]]);
    steps[0].reception = received_as(1);
    steps[1].reception = received_as(0);
    let mut cursor = open(Origin::Own, &steps);
    start(&mut cursor, 2);
    assert_eq!((receive(&mut cursor), cursor.next(&LIMITS, None, NOW)), (vec![1, 0], Next::Diverged(2)));
    assert_eq!(cursor.start(&request("other"), &LIMITS), Err(StartError::Diverged(2)));
}

#[test]
fn refresh_rejects_an_outcome_that_was_not_stored() {
    for (stored, is_same) in [(None, false), (Some(404), false), (Some(200), true)] {
        let (mut cursor, mut steps) = (open(Origin::Own, &[]), Vec::new());
        start(&mut cursor, 1);
        suspend(&mut cursor, &mut steps);
        cursor.finish(0, Finished::new(outcome(200), NOW));
        receive(&mut cursor);
        steps[0].finished = stored.map(|status| (outcome(status), NOW));
        assert_eq!(cursor.refresh(vec![steps[0].entry()], Vec::new()), is_same, "{stored:?}");
    }
}

#[test]
fn large_join_is_stored_in_parts() {
    let (mut cursor, mut steps) = (open(Origin::Own, &[]), Vec::new());
    start(&mut cursor, 2 * COMMIT_STEPS_MAX + 1);
    assert_eq!(cursor.completion(context(1)), None);
    let parts =
        [(); 3].map(|()| suspend(&mut cursor, &mut steps)).map(|update| (update.steps.len(), update.can_continue));
    assert_eq!(parts, [(COMMIT_STEPS_MAX, true), (COMMIT_STEPS_MAX, true), (1, false)]);
}

/// The number of an execution's steps and the size of its journal are limited.
#[test]
fn limits_name_their_keys() {
    for (limits, key) in [
        (GuestLimits { steps: 0, ..LIMITS }, "limits.steps"),
        (GuestLimits { journal_bytes: 1, ..LIMITS }, "journal_kib"),
    ] {
        let result = open(Origin::Own, &[]).start(&request(0), &limits);
        assert!(matches!(&result, Err(StartError::Limit(failure)) if failure.message.contains(key)), "{result:?}");
    }
}
