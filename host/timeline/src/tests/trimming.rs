//! Tests that a shard's index is rebuilt without loss when retention deletes feed rows that it has not applied.

use forebay_api::RestoredFrom;
use forebay_core::model::message::Resolution;
use forebay_core::model::retention::{DAY, RetentionPeriods};
use forebay_store::testing::RawConnection;
use forebay_store::{ResolveOutcome, RetentionCategory};

use super::checkpoints::{SHARD, index_path};
use super::*;

const RETENTION: RetentionPeriods = RetentionPeriods::from_days(30, 30, None);

async fn restored_from(host: &TestHost) -> RestoredFrom {
    loop {
        if let Some((view, _)) = host.timeline.inspect().await.pop() {
            return view.restored_from;
        }
        host.wait_until_active().await;
    }
}

/// Deletes messages that have been terminal for over 30 days, and returns the count.
async fn run_retention(harness: &Harness) -> u64 {
    harness
        .store
        .retention()
        .purge(RetentionCategory::Messages, &RETENTION, forebay_store::PurgeScan::after(None), harness.now())
        .await
        .unwrap()
        .deleted
        .messages
}

/// Emits two messages with the same ordering key and waits until they are indexed.
async fn emit_ordered_pair(harness: &mut Harness) -> Vec<MessageId> {
    let ordered = |harness: &Harness| NewMessage {
        ordering_key: Some("one".to_owned()),
        ..harness.message("ordered", harness.now() + 10 * SECOND)
    };
    let ordered_ids = harness.emit((0..2).map(|_| ordered(harness)).collect()).await;
    harness.barrier().await;
    ordered_ids
}

/// Resolves a message as published and runs retention before any owner can apply the change.
async fn resolve_and_delete(harness: &Harness, id: MessageId) {
    let resolved = harness.store.messages().resolve(id, Resolution::Published, harness.now()).await.unwrap();
    assert_eq!(resolved, ResolveOutcome::Resolved);
    // Retention never deletes the newest message, so add a newer one.
    harness.emit_one("ok", harness.now() + 400 * DAY).await;
    harness.clock.advance(31 * DAY);
    assert!(run_retention(harness).await >= 1);
    assert!(harness.store.messages().entries(&[id]).await.unwrap().is_empty());
}

/// Deleting messages never loses another message: an index that is behind the deleted part of the feed is rebuilt from
/// SQL.
#[tokio::test(flavor = "multi_thread")]
async fn index_behind_trim_point_is_rebuilt() {
    let mut harness = Harness::new().await;
    harness.add_destination("ordered", "ok", |destination| destination.ordering = Ordering::Exact);
    let host = harness.start().await;
    let ordered_ids = emit_ordered_pair(&mut harness).await;
    host.stop().await;
    harness.clock.advance(2 * LEASE);
    harness.attempt_on_other_host(ordered_ids[0]).await;
    // This session indexes the head as uncertain, which blocks the second message.
    let host = harness.start().await;
    harness.barrier().await;
    host.stop().await;
    resolve_and_delete(&harness, ordered_ids[0]).await;

    let host = harness.start().await;
    assert_eq!(restored_from(&host).await, RestoredFrom::Store);
    assert_eq!(harness.receiver.next().await, ordered_ids[1], "successor should be unblocked");
    harness.barrier().await;
    host.stop().await;
    // The rebuilt index is past the trim point and can be reused.
    let host = harness.start().await;
    assert_eq!(restored_from(&host).await, RestoredFrom::Local);
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn checkpoint_behind_trim_point_is_rejected() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let due_at = harness.now() + 100 * DAY;
    let ids = harness.emit((0..20).map(|_| harness.message("ok", due_at)).collect()).await;
    harness.barrier().await;
    assert!(matches!(host.timeline.checkpoint(SHARD).await, CheckpointOutcome::Created(_)));
    host.stop().await;
    harness.store.messages().cancel(ids[0], harness.now()).await.unwrap();
    harness.emit_one("ok", due_at).await;
    harness.clock.advance(31 * DAY);
    assert!(run_retention(&harness).await >= 1);
    std::fs::remove_dir_all(index_path(&harness)).unwrap();
    let host = harness.start().await;
    assert_eq!(restored_from(&host).await, RestoredFrom::Store);
    let view = host.timeline.inspect().await.pop().unwrap().0;
    assert_eq!(view.pending, 20, "all live messages should be indexed");
    host.stop().await;
}

/// A running shard detects the gap on its next feed page.
#[tokio::test(flavor = "multi_thread")]
async fn feed_gap_restarts_shard_without_loss() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let later = harness.emit_one("ok", harness.now() + 3_600 * SECOND).await;
    harness.barrier().await;
    let end = harness.store.messages().feed_end(SHARD).await.unwrap();
    let mut tampering = RawConnection::open_dir(&harness.fixture.directory.path().join("data")).await;
    tampering.execute(&format!("INSERT INTO shard_trim (shard, seq) VALUES (0, {})", end + 1)).await;
    let next = harness.emit_one("ok", harness.now()).await;
    wait_until(async || {
        host.advance(SECOND / 10);
        env::sleep(Duration::from_millis(5)).await;
        harness.receiver.received.try_recv().is_ok_and(|(id, _)| id == next)
    })
    .await;
    assert_eq!(restored_from(&host).await, RestoredFrom::Store);
    host.advance(3_600 * SECOND);
    assert_eq!(harness.receiver.next().await, later);
    host.stop().await;
}

/// The entry is dropped when it becomes due, and nothing is sent.
#[tokio::test(flavor = "multi_thread")]
async fn entry_of_deleted_message_is_dropped() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let due_at = harness.now() + 3_600 * SECOND;
    let ids = harness.emit(vec![harness.message("ok", due_at), harness.message("ok", due_at)]).await;
    harness.barrier().await;
    // Simulate a deletion that did not advance the trim point.
    let mut tampering = RawConnection::open_dir(&harness.fixture.directory.path().join("data")).await;
    let deleted_seq = harness.entry(ids[0]).await.seq;
    tampering.execute("UPDATE message_counter SET count = count - 1 WHERE state = 0").await;
    tampering.execute(&format!("DELETE FROM message WHERE seq = {deleted_seq}")).await;
    host.advance(3_600 * SECOND);
    assert_eq!(harness.receiver.next().await, ids[1]);
    harness.barrier().await;
    wait_until(async || host.timeline.inspect().await.pop().is_some_and(|(view, _)| view.pending == 0)).await;
    host.stop().await;
}
