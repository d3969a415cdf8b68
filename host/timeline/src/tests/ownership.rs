//! Tests for lease handover and fencing.

use forebay_store::testing::RawConnection;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn owner_paused_past_its_lease_is_fenced() {
    let mut harness = Harness::new().await;
    // The old owner's clock is frozen, so its local lease deadline never passes.
    let old = harness.start_with("old", Arc::new(ManualClock::at(START)), 16).await;
    old.wait_until_active().await;
    let before = harness.emit_one("ok", START).await;
    assert_eq!(harness.receiver.next().await, before);
    harness.wait_for_state(before, MessageState::Published).await;

    harness.clock.jump_to(old.clock.now());
    harness.clock.advance(2 * LEASE);
    let new = harness.start_with("new", Arc::clone(&harness.clock), 16).await;
    new.wait_until_active().await;
    // Both hosts see the messages as due. The old owner is fenced at admission.
    let messages = (0..50).map(|_| harness.message("ok", START)).collect();
    let ids = harness.emit(messages).await;
    old.timeline.wake();
    assert_eq!(harness.receiver.next_sorted(50).await, ids);
    harness.barrier().await;
    for id in ids {
        harness.wait_for_state(id, MessageState::Published).await;
        assert_eq!(harness.entry(id).await.attempt, 1, "message should be admitted once");
    }
    wait_until(async || !old.timeline.is_active()).await;
    old.stop().await;
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shard_is_acquired_after_release() {
    let mut harness = Harness::new().await;
    let old = harness.start().await;
    let new = harness.start_with("new", Arc::clone(&harness.clock), 16).await;
    harness.barrier().await;
    assert!(!new.timeline.is_active());
    old.stop().await;
    new.wait_until_active().await;
    harness.barrier().await;
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clock_jump_does_not_cost_standalone_host_its_lease() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    harness.emit_one("hold", harness.now()).await;
    harness.receiver.wait_for_hanging(1).await;
    let epoch = harness.store.shards().list().await.unwrap()[0].epoch;
    harness.clock.jump_to(harness.now() + 360 * LEASE);
    let id = harness.emit_one("ok", harness.now()).await;
    // The clock stabilizes before the next lease renewal.
    let arrived = loop {
        tokio::select! {
            arrived = harness.receiver.next() => break arrived,
            () = env::sleep(Duration::from_millis(20)) => host.advance(SECOND / 20),
        }
    };
    assert_eq!((arrived, harness.store.shards().list().await.unwrap()[0].epoch), (id, epoch));
    harness.receiver.release();
    host.stop().await;
}

/// A host that was paused and then gets its shard back continues every lane, even if it had seen attempts in progress
/// that belonged to the owner in between.
#[tokio::test(flavor = "multi_thread")]
async fn owner_that_saw_the_attempt_of_its_successor_continues_the_lane() {
    let mut harness = Harness::new().await;
    harness.add_destination("ordered", "ok", |destination| destination.ordering = Ordering::Exact);
    let keyed = |due_at| NewMessage { ordering_key: Some("key".to_owned()), ..harness.message("ordered", due_at) };
    let ids = harness.emit(vec![keyed(START + 100 * LEASE), keyed(START)]).await;
    // The clock stands still, so the host does not notice that it loses its lease.
    let host = harness.start().await;
    let (other, later) = (harness.fixture.host_id(), harness.now() + 2 * LEASE);
    let lease = harness.store.shards().acquire(checkpoints::SHARD, other, SECOND, later).await.unwrap().unwrap();
    let mut database = RawConnection::open(&harness.fixture).await;
    database.execute("UPDATE message SET state = 1, attempt = 1, seq = 3, lane_seq = 1 WHERE seq = 1").await;
    database.execute("UPDATE shard SET last_seq = 3").await;
    // A renewal that was already due ends the session instead.
    wait_until(async || host.timeline.inspect().await.first().is_none_or(|(view, _)| view.applied == 3)).await;
    host.stop().await;

    database.execute("UPDATE message SET state = 4, finished_at = 1 WHERE seq = 3").await;
    harness.store.shards().release(lease).await.unwrap();
    let host = harness.start().await;
    harness.wait_for_state(ids[1], MessageState::Published).await;
    host.stop().await;
}
