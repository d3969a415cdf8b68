//! Tests of the order within an unordered lane, and between the two unordered lanes of an endpoint.
//!
//! A lane is sorted by rank.

use forebay_core::model::step::StepTag;

use super::*;

fn harness_with_limit(messages: u32) -> Harness {
    let sink = Destination { limits: LaneLimits::exact(messages, 1_000), ..destination("sink") };
    Harness::with_destinations([sink], 1_000)
}

fn scheduled(number: u8) -> MessageEntry {
    row(number, number.into(), 1, MessageState::Scheduled)
}

fn step(number: u8, head_start_ms: u64) -> MessageEntry {
    MessageEntry { head_start: Duration::from_millis(head_start_ms), ..scheduled(number) }
}

fn bulk(number: u8) -> MessageEntry {
    MessageEntry { queue_class: QueueClass::Bulk, ..scheduled(number) }
}

impl Harness {
    fn claim_numbers(&mut self) -> Vec<u8> {
        self.claim().into_iter().map(|(id, _)| id.as_bytes()[0]).collect()
    }

    /// Publishes a message, and returns those that are claimed in its place.
    fn replace(&mut self, number: u8) -> Vec<u8> {
        self.settle(number, 1, PUBLISHED);
        self.claim_numbers()
    }
}

#[test]
fn oldest_turn_goes_first_even_beyond_the_cached_entries() {
    let mut harness = Harness::with_destinations([destination("sink")], 1_000);
    let earlier = MessageEntry { eligible_at: NOW - Duration::from_millis(155), ..scheduled(99) };
    harness.apply(&[earlier]);
    harness.apply(&Vec::from_iter((0..30).map(|number| step(number, 10 * u64::from(number)))));
    let expected = Vec::from_iter((16..30).rev().chain([99]).chain((0..16).rev()));
    assert_eq!(harness.claim_numbers(), expected);
}

#[test]
fn step_that_is_put_off_loses_its_head_start_and_holds_up_nothing() {
    let later = NOW + Duration::from_secs(1);
    for result in [retry_at(later), ClaimResult::Postponed] {
        let mut harness = harness_with_limit(1);
        harness.apply(&[scheduled(1), step(2, 60_000)]);
        assert_eq!(harness.claim_numbers(), [2]);
        harness.settle(2, 1, result);
        assert_eq!(harness.claim_numbers(), [1]);
    }
    for (generation, state) in [(2, MessageState::Scheduled), (1, MessageState::RetryWait)] {
        let mut harness = harness_with_limit(1);
        harness.apply(&[scheduled(1), MessageEntry { generation, state, eligible_at: later, ..step(2, 60_000) }]);
        assert_eq!(harness.claim_numbers(), [1]);
    }
}

/// A step keeps its rank for its first retries, once they are due.
#[test]
fn retry_regains_its_rank_once_it_is_due() {
    let later = NOW + Duration::from_secs(1);
    let old = MessageEntry { step: Some(StepTag::default()), ..step(9, 60_000) };
    for was_direct in [false, true] {
        let mut harness = harness_with_limit(1);
        harness.apply(&[scheduled(1), scheduled(2)]);
        if was_direct {
            harness.apply(&[MessageEntry {
                state: MessageState::RetryWait,
                attempt: 1,
                eligible_at: later,
                ..old.clone()
            }]);
        } else {
            harness.apply(std::slice::from_ref(&old));
            assert_eq!(harness.claim_numbers(), [9]);
            harness.settle(9, 1, retry_at(later));
        }
        assert_eq!(harness.claim_numbers(), [1]);
        harness.settle(1, 1, PUBLISHED);
        for result in [ClaimResult::Recalled, PUBLISHED] {
            assert_eq!(harness.claim_at(later), [(old.id, 1)]);
            harness.settle(9, 1, result);
        }
    }
}

#[test]
fn retry_keeps_its_rank_in_a_new_generation() {
    let mut harness = harness_with_limit(1);
    let old = MessageEntry { step: Some(StepTag::default()), ..step(9, 60_000) };
    harness.apply(&[scheduled(1), MessageEntry { state: MessageState::RetryWait, generation: 2, attempt: 1, ..old }]);
    assert_eq!(harness.claim_numbers(), [9]);
}

#[test]
fn step_that_keeps_failing_loses_its_rank() {
    let mut harness = harness_with_limit(1);
    harness.apply(&[scheduled(1), MessageEntry { step: Some(StepTag::default()), ..step(9, 60_000) }]);
    for _ in 0..8 {
        assert_eq!(harness.claim_numbers(), [9]);
        harness.settle(9, 1, retry_at(NOW));
    }
    assert_eq!(harness.claim_numbers(), [1]);
}

#[test]
fn step_that_was_not_attempted_keeps_its_place() {
    let mut harness = harness_with_limit(1);
    harness.apply(&[scheduled(1), step(2, 60_000)]);
    assert_eq!(harness.claim_numbers(), [2]);
    harness.settle(2, 1, ClaimResult::Recalled);
    assert_eq!(harness.claim_numbers(), [2]);
}

/// While both lanes have a message, a free permit goes to the lane that holds fewer permits. The lane of bulk runs
/// shares the limits of the other unordered lane.
#[test]
fn lanes_share_one_limit_and_the_one_that_holds_fewer_goes_first() {
    let mut harness = harness_with_limit(4);
    harness.apply(&Vec::from_iter((0..20).map(bulk)));
    assert_eq!(harness.claim_numbers(), [0, 1, 2, 3]);
    harness.apply(&Vec::from_iter((100..120).map(scheduled)));
    assert_eq!(harness.claim_numbers(), [0; 0]);
    let replacements = [0, 1, 2, 100, 101, 3].map(|number| harness.replace(number));
    assert_eq!(replacements, [[100], [101], [4], [102], [103], [5]]);
}

#[test]
fn lanes_alternate_if_they_share_one_permit() {
    let mut harness = harness_with_limit(1);
    harness.apply(&[bulk(0), bulk(1), bulk(2), bulk(3), scheduled(100), scheduled(101)]);
    assert_eq!(harness.claim_numbers(), [100]);
    assert_eq!([100, 0, 101, 1, 2].map(|number| harness.replace(number)), [[0], [101], [1], [2], [3]]);
}

#[test]
fn lanes_share_the_limit_on_bytes_and_a_large_message_gets_its_turn() {
    let mut harness = harness_with_limit(100);
    harness.apply(&Vec::from_iter((0..20).map(|number| MessageEntry { bytes: 400, ..bulk(number) })));
    assert_eq!(harness.claim_numbers(), [0, 1]);
    harness.apply(&[MessageEntry { bytes: 900, ..scheduled(100) }]);
    assert_eq!([harness.replace(0), harness.replace(1), harness.replace(100)], [vec![], vec![100], vec![2, 3]]);
}

#[test]
fn class_and_head_start_do_not_reorder_a_key() {
    let sink = Destination { ordering: Ordering::Exact, ..destination("sink") };
    let mut harness = Harness::with_destinations([sink], 1_000);
    let keyed = |row| MessageEntry { ordering_key: Some("key".to_owned()), ..row };
    harness.apply(&[keyed(bulk(1)), keyed(step(2, 60_000)), keyed(bulk(3))]);
    assert_eq!([harness.claim_numbers(), harness.replace(1), harness.replace(2)], [[1], [2], [3]]);
}
