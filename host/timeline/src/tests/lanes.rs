//! Tests for lane limits and isolation between destinations.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn lane_limit_queues_messages_without_consuming_attempts() {
    let mut harness = Harness::new().await;
    harness.add_destination("narrow", "hold", |destination| destination.limits.messages = 3);
    let host = harness.start().await;
    let ids = harness.emit((0..10).map(|_| harness.message("narrow", harness.now())).collect()).await;
    harness.receiver.wait_for_hanging(3).await;
    harness.barrier().await;
    assert_eq!(harness.receiver.hanging(), Some(3));
    let mut attempts = Vec::new();
    for id in &ids {
        let entry = harness.entry(*id).await;
        attempts.push((entry.state, entry.attempt));
    }
    attempts.sort();
    assert_eq!(attempts[..7], [(MessageState::Scheduled, 0); 7]);
    assert_eq!(attempts[7..], [(MessageState::Publishing, 1); 3]);
    harness.receiver.release();
    assert_eq!(harness.receiver.next_sorted(10).await, ids);
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tarpit_does_not_block_other_destinations() {
    const LANES: usize = 20;
    const MESSAGES_PER_DESTINATION: usize = 20;
    let mut harness = Harness::new().await;
    for lane in 0..LANES {
        harness.add_destination(&format!("healthy-{lane}"), "ok", |_| {});
    }
    let host = harness.start().await;
    harness.emit((0..100).map(|_| harness.message("hold", harness.now())).collect()).await;
    harness.receiver.wait_for_hanging(16).await;
    let mut healthy = Vec::new();
    for lane in 0..LANES {
        let messages =
            (0..MESSAGES_PER_DESTINATION).map(|_| harness.message(&format!("healthy-{lane}"), harness.now()));
        healthy.extend(harness.emit(messages.collect()).await);
    }
    healthy.sort();
    assert_eq!(harness.receiver.next_sorted(LANES * MESSAGES_PER_DESTINATION).await, healthy);
    assert_eq!(harness.receiver.hanging(), Some(16), "tarpit should stay within its lane limit");
    harness.receiver.release();
    harness.receiver.next_sorted(100).await;
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tarpit_with_many_keys_gets_three_quarters_of_the_claims() {
    const CLAIMED_MAX: usize = 64;
    const MESSAGES_PER_DESTINATION: usize = 400;
    let mut harness = Harness::new().await;
    harness.add_destination("tarpit", "hold", |destination| destination.ordering = Ordering::Exact);
    let host = harness.start_with("timeline", Arc::clone(&harness.clock), CLAIMED_MAX).await;
    host.wait_until_active().await;
    let keyed = (0..MESSAGES_PER_DESTINATION).map(|key| harness.ordered(&format!("key-{key}"), "tarpit")).collect();
    harness.emit(keyed).await;
    harness.receiver.wait_for_hanging(u32::try_from(CLAIMED_MAX * 3 / 4).unwrap()).await;
    // Other messages are delivered while the tarpit holds its full share.
    for _ in 0..20 {
        harness.barrier().await;
    }
    assert_eq!(harness.receiver.hanging(), Some(u32::try_from(CLAIMED_MAX * 3 / 4).unwrap()));
    harness.receiver.release();
    harness.receiver.next_sorted(MESSAGES_PER_DESTINATION).await;
    host.stop().await;
}

/// Each destination has a circuit, which goes from closed to open, then to half-open with bounded probes, and then
/// ramps up again. A systemic failure opens the circuit without consuming the attempts of waiting messages.
#[tokio::test(flavor = "multi_thread")]
async fn circuit_opens_and_recovers_without_loss() {
    const MESSAGES: usize = 200;
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let ids = harness.emit((0..MESSAGES).map(|_| harness.message("fail", harness.now())).collect()).await;
    let count_unattempted = async |harness: &Harness| {
        let entries = harness.store.messages().entries(&ids).await.unwrap();
        entries.iter().filter(|entry| entry.attempt == 0).count()
    };
    wait_until(async || {
        let entries = harness.store.messages().entries(&ids).await.unwrap();
        entries.iter().filter(|entry| entry.state == MessageState::RetryWait).count() >= 10
            && !entries.iter().any(|entry| entry.state == MessageState::Publishing)
    })
    .await;
    harness.barrier().await;
    // Ten failures open the circuit, with up to 16 more attempts in flight.
    assert!(count_unattempted(&harness).await >= MESSAGES - 10 - 16, "{}", count_unattempted(&harness).await);
    harness.receiver.recover();
    let mut arrived = 0;
    while arrived < MESSAGES {
        host.advance(SECOND);
        env::sleep(Duration::from_millis(5)).await;
        while harness.receiver.received.try_recv().is_ok() {
            arrived += 1;
        }
    }
    for id in ids {
        harness.wait_for_state(id, MessageState::Published).await;
    }
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_after_throttles_the_whole_lane() {
    let mut harness = Harness::new().await;
    harness.add_destination("busy", "busy", |destination| destination.limits.messages = 1);
    let host = harness.start().await;
    let ids = harness.emit((0..5).map(|_| harness.message("busy", harness.now())).collect()).await;
    harness.wait_for_state(ids[0], MessageState::RetryWait).await;
    harness.barrier().await;
    host.advance(20 * SECOND);
    harness.barrier().await;
    assert_eq!(harness.entry(ids[1]).await.attempt, 0, "backoff should apply to the whole lane");
    host.advance(30 * SECOND);
    harness.wait_for_state(ids[1], MessageState::RetryWait).await;
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_wait_until_destination_is_configured() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let ids = harness.emit((0..100).map(|_| harness.message("later", harness.now())).collect()).await;
    harness.barrier().await;
    host.stop().await;
    assert_eq!(harness.entry(ids[0]).await.state, MessageState::Scheduled);
    harness.add_destination("later", "ok", |_| {});
    let host = harness.start().await;
    assert_eq!(harness.receiver.next_sorted(100).await, ids);
    host.stop().await;
}
