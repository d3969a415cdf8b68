//! Tests for due times, cancellation, rescheduling and expiry.

use forebay_store::{CancelOutcome, RescheduleOutcome};
use rand::rngs::{StdRng, SysRng};
use rand::{RngExt, SeedableRng, TryRng};

use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test(flavor = "multi_thread")]
async fn message_is_not_published_before_due() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let later = harness.emit_one("ok", harness.now() + HOUR).await;
    harness.barrier().await;
    host.advance(HOUR - SECOND);
    harness.barrier().await;
    host.advance(SECOND);
    assert_eq!(harness.receiver.next().await, later);
    harness.wait_for_state(later, MessageState::Published).await;
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forward_clock_jump_publishes_nothing_early() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let later = harness.emit_one("ok", harness.now() + HOUR).await;
    harness.barrier().await;
    let before = harness.now();
    harness.clock.jump_to(before + 2 * HOUR);
    host.advance(SECOND / 4);
    wait_until(async || !host.timeline.is_active()).await;
    // Jump back before the new time is trusted.
    harness.clock.jump_to(before + SECOND / 4);
    host.timeline.wake();
    host.wait_until_active().await;
    harness.barrier().await;
    assert_eq!(harness.entry(later).await.state, MessageState::Scheduled);
    host.advance(HOUR);
    assert_eq!(harness.receiver.next().await, later);
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cancel_and_reschedule_apply_before_due_time() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let due_at = harness.now() + HOUR;
    let ids = harness.emit((0..3).map(|_| harness.message("ok", due_at)).collect()).await;
    assert_eq!(harness.store.messages().cancel(ids[0], harness.now()).await.unwrap(), CancelOutcome::Cancelled);
    let result = harness.store.messages().reschedule(ids[1], due_at + HOUR).await.unwrap();
    assert_eq!(result, RescheduleOutcome::Rescheduled { generation: 2 });
    host.advance(HOUR);
    assert_eq!(harness.receiver.next().await, ids[2]);
    harness.barrier().await;
    host.advance(HOUR);
    assert_eq!(harness.receiver.next().await, ids[1]);
    harness.barrier().await;
    host.stop().await;
}

/// A cancellation or reschedule that is acknowledged before Publish Admission is never overtaken by the publish.
#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_cancel_always_prevents_delivery() {
    const MESSAGES: usize = 300;
    let seed = SysRng.try_next_u64().unwrap();
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut harness = Harness::new().await;
    harness.add_destination("ok2", "ok", |_| {});
    let host = harness.start().await;
    let start = harness.now() + SECOND;
    let messages = (0..MESSAGES).map(|_| {
        let destination = ["ok", "ok2"][rng.random_range(0..2)];
        harness.message(destination, start + Duration::from_millis(rng.random_range(0..500)))
    });
    let messages: Vec<_> = messages.collect();
    let ids = harness.emit(messages).await;
    host.advance(SECOND);

    let mut expected = std::collections::BTreeMap::new();
    for id in &ids {
        expected.insert(*id, harness.entry(*id).await.due_at);
    }
    for id in ids {
        host.advance(Duration::from_millis(rng.random_range(0..4)));
        match rng.random_range(0..3) {
            0 if harness.store.messages().cancel(id, harness.now()).await.unwrap() == CancelOutcome::Cancelled => {
                expected.remove(&id);
            }
            1 => {
                let due_at = harness.now() + Duration::from_millis(rng.random_range(0..300));
                if let RescheduleOutcome::Rescheduled { .. } =
                    harness.store.messages().reschedule(id, due_at).await.unwrap()
                {
                    expected.insert(id, due_at);
                }
            }
            _ => {}
        }
    }
    host.advance(SECOND);
    let expected_ids: Vec<_> = expected.keys().copied().collect();
    let mut arrived = Vec::new();
    while arrived.len() < expected_ids.len() {
        let (id, arrived_at) = harness.receiver.next_with_time().await;
        let due_at = expected.get(&id).copied();
        assert!(due_at.is_some(), "{id} was published after an acknowledged cancel");
        assert!(due_at.unwrap() <= arrived_at, "{id} was published early");
        arrived.push(id);
        host.timeline.wake();
    }
    arrived.sort();
    assert_eq!(arrived, expected_ids);
    harness.barrier().await;
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn undeliverable_message_expires() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let expiry = harness.now() + SECOND;
    let messages = vec![
        NewMessage { expire_at: Some(expiry), ..harness.message("nowhere", harness.now()) },
        NewMessage { expire_at: Some(expiry + HOUR), ..harness.message("nowhere", harness.now()) },
        NewMessage { expire_at: Some(expiry), ..harness.message("ok", harness.now() + HOUR) },
    ];
    let ids = harness.emit(messages).await;
    harness.barrier().await;
    host.advance(2 * SECOND);
    for (id, state) in ids.iter().zip([MessageState::Expired, MessageState::Scheduled, MessageState::Expired]) {
        harness.wait_for_state(*id, state).await;
    }
    host.advance(HOUR);
    harness.wait_for_state(ids[1], MessageState::Expired).await;
    harness.barrier().await;
    host.stop().await;
}
