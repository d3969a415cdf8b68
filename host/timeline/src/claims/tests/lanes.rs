//! Tests for claim limits, circuits and gates.

use forebay_api::GateStatus;
use forebay_core::model::tenant::{Tenant, TenantState};

use super::*;
use crate::schedule::PendingChanges;

#[test]
fn claim_limit_spans_lanes_and_spares_others() {
    const CLAIM_LIMIT: usize = 64;
    let ordered = Destination { ordering: Ordering::Exact, ..destination("tarpit") };
    let mut harness = Harness::with_destinations([ordered, destination("sink")], CLAIM_LIMIT);
    let rows: Vec<MessageEntry> = (1..=200)
        .map(|number| MessageEntry {
            destination: "tarpit".parse().unwrap(),
            ordering_key: Some(number.to_string()),
            ..row(number, number.into(), 1, MessageState::Scheduled)
        })
        .collect();
    harness.apply(&rows);
    let mut claimed = Vec::new();
    for _ in 0..10 {
        claimed.extend(harness.claim());
    }
    assert_eq!(claimed.len(), CLAIM_LIMIT * 3 / 4);
    assert_eq!(harness.schedule.block_reason(LaneNumber(150), NOW), Some(forebay_core::lanes::BlockReason::Capacity));
    harness.apply(&[row(201, 201, 1, MessageState::Scheduled)]);
    assert_eq!(harness.claim(), [(MessageId::from_bytes([201; 16]), 1)], "other destinations should not wait");
    harness.settle(201, 1, PUBLISHED);
    // Each settlement frees capacity for one more claim, until all lanes are drained.
    while let Some((id, generation)) = claimed.pop() {
        harness.settle_id(id, generation, PUBLISHED);
        let next = harness.claim();
        assert!(next.len() <= 1);
        claimed.extend(next);
    }
    harness.assert_empty();
}

#[test]
fn circuit_limits_attempts_across_ordered_lanes() {
    let ordered = Destination { ordering: Ordering::Exact, ..destination("sink") };
    let mut harness = Harness::with_destinations([ordered], 256);
    let keyed_row = |number: u8| MessageEntry {
        ordering_key: Some(number.to_string()),
        ..row(number, number.into(), 1, MessageState::Scheduled)
    };
    harness.apply(&(1..=100).map(keyed_row).collect::<Vec<_>>());
    let failed = ClaimResult::Outcome {
        after: AfterAttempt::RetryAt(NOW),
        backoff_until: None,
        health: AttemptHealth::Failed,
        load: Load::Unknown,
    };
    // A lone tenant may hold three quarters of the permits, so eight.
    harness.set_limits(InFlightLimits { messages: 11, bytes: 1 << 20 });
    let mut attempts = 0;
    loop {
        let claimed = harness.claim();
        if claimed.is_empty() {
            break;
        }
        assert_eq!(claimed.len(), 8);
        attempts += claimed.len();
        for (id, generation) in claimed {
            harness.settle_id(id, generation, failed);
        }
    }
    assert_eq!(attempts, 16, "ten failures open the circuit, with six more in flight");
    // An open circuit allows no attempts, and then a single probe.
    assert_eq!(harness.claim(), []);
    let later = NOW + Duration::from_secs(1);
    let probe = harness.claim_at(later);
    assert_eq!(probe.len(), 1);
    assert_eq!(harness.claim_at(later), []);
    // A failed probe extends the open period. Successful probes ramp concurrency up.
    harness.settle_id(probe[0].0, 1, failed);
    assert_eq!(harness.claim_at(later), []);
    let mut now = later + Duration::from_secs(2);
    let mut rounds = Vec::new();
    let mut remaining = 100;
    while remaining > 0 {
        let claimed = harness.claim_at(now);
        assert!(!claimed.is_empty(), "{remaining} messages are stuck");
        rounds.push(claimed.len());
        remaining -= claimed.len();
        for (id, generation) in claimed {
            harness.settle_id(id, generation, PUBLISHED);
        }
        now = now + Duration::from_millis(1);
    }
    assert_eq!(rounds[..5], [1, 1, 2, 4, 8]);
    harness.assert_empty();
}

#[test]
fn active_lanes_resume_after_circuit_opens() {
    let ordered = Destination { ordering: Ordering::Exact, ..destination("sink") };
    // With one claim at a time, all other lanes stay active in the round robin.
    let mut harness = Harness::with_destinations([ordered], 1);
    let keyed_row = |number: u8| MessageEntry {
        ordering_key: Some(number.to_string()),
        ..row(number, number.into(), 1, MessageState::Scheduled)
    };
    harness.apply(&(1..=40).map(keyed_row).collect::<Vec<_>>());
    let dead = ClaimResult::Outcome {
        after: AfterAttempt::Dead,
        backoff_until: None,
        health: AttemptHealth::Failed,
        load: Load::Unknown,
    };
    let mut attempts = 0;
    while let [(id, generation)] = harness.claim()[..] {
        attempts += 1;
        harness.settle_id(id, generation, dead);
    }
    assert_eq!(attempts, 10, "circuit should open after ten failures");
    let mut now = NOW;
    for _ in 0..30 {
        now = now + Duration::from_secs(60);
        let claimed = harness.claim_at(now);
        assert_eq!(claimed.len(), 1, "another lane should be tried after the open period");
        harness.settle_id(claimed[0].0, 1, PUBLISHED);
    }
    harness.assert_empty();
}

#[test]
fn withheld_message_waits_with_a_reason_while_its_lane_goes_on() {
    let mut harness = harness_with_claim();
    let wait = Duration::from_secs(30);
    let reason = forebay_core::lanes::BlockReason::Throttled;
    harness.settle(1, 1, ClaimResult::Withheld(forebay_core::lanes::Withholding { reason, min: wait, max: wait }));
    let lane = LaneNumber(0);
    assert_eq!(harness.schedule.reported_reason(lane, harness.index.lane(lane), NOW), Some(reason));
    harness.apply(&[row(2, 11, 1, MessageState::Scheduled)]);
    assert_eq!(harness.claim(), [(MessageId::from_bytes([2; 16]), 1)]);
    assert_eq!(harness.claim_at(NOW + wait), [(MessageId::from_bytes([1; 16]), 1)]);
}

#[test]
fn gates_apply_incrementally_and_to_new_lanes() {
    let mut harness = Harness::with_destinations(["a", "b", "c"].map(destination), 64);
    let row_to = |name: &str, number: u8| MessageEntry {
        destination: name.parse().unwrap(),
        ..row(number, number.into(), 1, MessageState::Scheduled)
    };
    harness.apply(&[row_to("a", 1), row_to("b", 2)]);
    let paused = |name: &str| GateStatus {
        by_operator: true,
        destination: name.parse().unwrap(),
        tenant: None,
        gate: Gate::Paused,
        reason: None,
        changed_at: NOW,
    };
    let mut changes = PendingChanges::default();
    harness.schedule.set_gates(&mut changes, Arc::new(["a", "b", "c"].map(paused).into_iter().collect()));
    harness.apply(&[row_to("c", 3)]);
    let gates = |harness: &Harness| {
        harness.index.lane_numbers().into_iter().map(|lane| harness.schedule.lane(lane).gate()).collect::<Vec<_>>()
    };
    assert_eq!(gates(&harness), [Gate::Open, Gate::Open, Gate::Paused]);
    let mut batch = harness.index.begin();
    for dirty in [&[LaneNumber(0)][..], &[LaneNumber(0), LaneNumber(1)]] {
        assert_eq!(harness.schedule.apply_changes(&mut batch, &mut changes, &harness.destinations, 2, NOW), 2);
        assert_eq!(batch.dirty_lanes(), dirty);
    }
    harness.schedule.refresh(&mut batch, NOW).unwrap();
    batch.commit().unwrap();
    assert_eq!((gates(&harness), harness.claim()), (vec![Gate::Paused; 3], vec![]));
    assert!(changes.is_empty(), "an unchanged lane should not be visited");
}

fn tenant_row(number: u8) -> MessageEntry {
    let tenant = format!("t{number}").parse().unwrap();
    MessageEntry { tenant, ..row(number, number.into(), 1, MessageState::Scheduled) }
}

#[test]
fn suspension_visits_only_the_lanes_of_its_tenant() {
    let (mut harness, tenants, mut changes) = (Harness::new(), TenantDirectory::default(), PendingChanges::default());
    harness.schedule = Schedule::new(tenants.clone());
    harness.apply(&Vec::from_iter((1..=100).map(tenant_row)));
    tenants.set(
        &tenant_row(8).tenant,
        Some(Tenant { id: 1, state: TenantState::Suspended, weight: 1, packs: None, quota: Default::default() }),
    );
    harness.schedule.set_gates(&mut changes, Arc::default());
    let mut batch = harness.index.begin();
    assert_eq!(harness.schedule.apply_changes(&mut batch, &mut changes, &harness.destinations, 1_000, NOW), 2);
    assert_eq!(harness.schedule.lane(LaneNumber(7)).gate(), Gate::Paused);
}

/// Idle tenants share a bounded number of permit pools.
#[test]
fn idle_tenants_give_up_their_streams_and_can_send_again() {
    let mut harness = Harness::new();
    for number in (1..=250).chain(1..=250) {
        harness.apply(&[tenant_row(number)]);
        assert_eq!(harness.claim().len(), 1);
        harness.settle(number, 1, PUBLISHED);
        assert!(harness.limiter.stream_count() <= 130);
    }
}

#[test]
fn only_rows_that_are_reads_use_the_limit_that_reads_have_earned() {
    let earlier = NOW - TTL;
    let answered = ClaimResult::Outcome {
        after: AfterAttempt::Published,
        backoff_until: None,
        health: AttemptHealth::Healthy,
        load: Load::Answered { elapsed: TTL, timeout: 100 * TTL },
    };
    for (is_read, expected) in [(true, 100), (false, 64)] {
        let limits = LaneLimits { messages: 64, adaptive_max: Some(100), bytes: 1 << 20 };
        let mut harness = Harness::with_destinations([Destination { limits, ..destination("sink") }], 1_000);
        harness.apply(&Vec::from_iter((1..=200_u8).map(|number| MessageEntry {
            is_read: is_read || number <= 64,
            eligible_at: earlier,
            ..row(number, number.into(), 1, MessageState::Scheduled)
        })));
        assert_eq!((0..100).flat_map(|_| harness.claim_at(earlier)).count(), 64);
        for number in 1..=64 {
            harness.settle(number, 1, answered);
        }
        assert_eq!((0..100).flat_map(|_| harness.claim()).count(), expected);
    }
}
