//! Tests for recovery after index loss, corruption, a crash or a shutdown.

use forebay_core::model::destination_lane::Gate;
use forebay_store::{Admission, AdmissionRequest, ShardId, ShardLease};
use rocksdb::WriteBatch;

use super::*;
use crate::database::Database;
use crate::keys::{self, ColumnFamily, LaneNumber, Position};

fn index_path(harness: &Harness) -> std::path::PathBuf {
    harness.fixture.directory.path().join("timeline/shard-00000")
}

/// Emits messages due in an hour and waits until they are indexed.
async fn emit_indexed(harness: &mut Harness, host: &TestHost, count: usize) -> Vec<MessageId> {
    let due_at = harness.now() + 3_600 * SECOND;
    let ids = harness.emit((0..count).map(|_| harness.message("ok", due_at)).collect()).await;
    // The barrier follows them in the feed.
    harness.barrier().await;
    assert!(host.timeline.is_active());
    ids
}

/// Losing the RocksDB directory loses no data, because SQL stores every command and outcome.
#[tokio::test(flavor = "multi_thread")]
async fn deleted_index_is_rebuilt_without_loss() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let count = crate::feed::PAGE_ROWS_MAX as usize + 50;
    let ids = emit_indexed(&mut harness, &host, count).await;
    host.stop().await;
    std::fs::remove_dir_all(index_path(&harness)).unwrap();
    let host = harness.start().await;
    harness.barrier().await;
    host.advance(3_600 * SECOND);
    assert_eq!(harness.receiver.next_sorted(count).await, ids);
    harness.barrier().await;
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_value_triggers_rebuild_without_loss() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let ids = emit_indexed(&mut harness, &host, 100).await;
    let due_at = harness.entry(ids[50]).await.due_at;
    let seq = harness.entry(ids[50]).await.seq;
    host.stop().await;

    let database = Database::open(&index_path(&harness), &MemoryBudget::new(1 << 20)).unwrap();
    let key = keys::due(LaneNumber(0), Position { at: due_at, order: seq, id: ids[50] });
    let mut value = database.get_raw(ColumnFamily::Timeline, &key);
    value[9] ^= 0x40;
    let mut batch = WriteBatch::new();
    database.put_raw(&mut batch, ColumnFamily::Timeline, &key, &value);
    database.write(batch).unwrap();
    drop(database);

    let host = harness.start().await;
    harness.barrier().await;
    host.advance(3_600 * SECOND);
    // The shard restarts, so keep advancing until its clock has stabilized again.
    let mut arrived = Vec::new();
    wait_until(async || {
        host.advance(SECOND / 10);
        while let Ok((id, _)) = harness.receiver.received.try_recv() {
            arrived.push(id);
        }
        arrived.len() == ids.len()
    })
    .await;
    arrived.sort();
    assert_eq!(arrived, ids);
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_resumes_from_applied_position() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let ids = emit_indexed(&mut harness, &host, 100).await;
    host.stop().await;
    harness.store.messages().cancel(ids[0], harness.now()).await.unwrap();
    let extra = harness.emit_one("ok", harness.now() + 3_600 * SECOND).await;
    let host = harness.start().await;
    host.advance(3_601 * SECOND);
    let mut expected = ids[1..].to_vec();
    expected.push(extra);
    assert_eq!(harness.receiver.next_sorted(100).await, expected);
    harness.barrier().await;
    host.stop().await;
}

/// Simulates a host that admits messages and then crashes.
async fn admit_and_crash(harness: &Harness, ids: &[MessageId]) {
    let host_id = harness.fixture.host_id();
    let lease: ShardLease =
        harness.store.shards().acquire(ShardId(0), host_id, SECOND, harness.now()).await.unwrap().unwrap();
    let requests = ids.iter().map(|id| AdmissionRequest { id: *id, generation: 1 }).collect();
    let admissions = harness.store.messages().admit(lease, requests, harness.now()).await.unwrap();
    assert!(admissions.iter().all(|admission| *admission == Admission::Admitted { attempt: 1 }));
}

/// Real time allowed for incorrect behavior to show up.
const OBSERVATION_WINDOW: Duration = Duration::from_millis(300);

#[tokio::test(flavor = "multi_thread")]
async fn recovery_waits_for_trusted_clock() {
    let mut harness = Harness::new().await;
    let expire_at = Some(harness.now() + 1_800 * SECOND);
    let message = NewMessage { expire_at, ..harness.message("ok", harness.now()) };
    let ids = harness.emit(vec![message]).await;
    admit_and_crash(&harness, &ids).await;
    // Start with a clock that is an hour ahead, and correct it before it stabilizes.
    let true_time = harness.now() + 2 * LEASE;
    harness.clock.jump_to(true_time + 3_600 * SECOND);
    let host = harness.start_with("timeline", Arc::clone(&harness.clock), 16).await;
    env::sleep(OBSERVATION_WINDOW).await;
    harness.clock.jump_to(true_time);
    host.wait_until_active().await;
    host.advance(2 * SECOND);
    assert_eq!(harness.receiver.next().await, ids[0]);
    harness.wait_for_state(ids[0], MessageState::Published).await;
    assert_eq!(harness.entry(ids[0]).await.attempt, 2);
    host.stop().await;
}

/// A crash between Publish Admission and the outcome leaves the attempt `uncertain`. The destination's policy decides
/// whether to retry with the same idempotency key, hold the message for an operator or end it.
#[tokio::test(flavor = "multi_thread")]
async fn recovery_applies_uncertain_policy() {
    let mut harness = Harness::new().await;
    harness.add_destination("held", "ok", |destination| destination.uncertain = UncertainPolicy::Hold);
    harness.add_destination("ended", "ok", |destination| destination.uncertain = UncertainPolicy::End);
    let messages = ["ok", "held", "ended", "nowhere"].map(|name| harness.message(name, harness.now()));
    let ids = harness.emit(messages.into()).await;
    admit_and_crash(&harness, &ids).await;

    let host = harness.start_with("timeline", Arc::clone(&harness.clock), 16).await;
    // This waits for the crashed owner's lease to expire.
    host.wait_until_active().await;
    harness.wait_for_state(ids[1], MessageState::Uncertain).await;
    harness.wait_for_state(ids[2], MessageState::Dead).await;
    harness.wait_for_state(ids[3], MessageState::Uncertain).await;
    host.advance(2 * SECOND);
    assert_eq!(harness.receiver.next().await, ids[0], "retry should keep the message id");
    harness.wait_for_state(ids[0], MessageState::Published).await;
    assert_eq!(harness.entry(ids[0]).await.attempt, 2);
    harness.barrier().await;
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_drains_and_releases_lease() {
    let harness = Harness::new().await;
    let host = harness.start().await;
    let id = harness.emit_one("hold", harness.now()).await;
    harness.receiver.wait_for_hanging(1).await;
    host.stop.cancel();
    harness.receiver.release();
    host.stop().await;
    assert_eq!(harness.entry(id).await.state, MessageState::Published);
    let other = harness.fixture.host_id();
    let lease = harness.store.shards().acquire(ShardId(0), other, SECOND, harness.now()).await.unwrap();
    assert!(lease.is_some(), "lease should be available immediately");
}

#[tokio::test(flavor = "multi_thread")]
async fn expiry_recovers_unacknowledged_admission() {
    let mut harness = Harness::new().await;
    harness.add_destination("paused", "ok", |_| {});
    harness.set_gate("paused", None, Gate::Paused).await;
    let host = harness.start().await;
    let expire_at = Some(harness.now() + 5 * SECOND);
    let ids = harness.emit(vec![NewMessage { expire_at, ..harness.message("paused", harness.now()) }]).await;
    harness.barrier().await;
    // Simulate an admission that commits after the shard has treated it as failed.
    let lease = ShardLease { shard: ShardId(0), epoch: 1, until: harness.now() };
    let requests = vec![AdmissionRequest { id: ids[0], generation: 1 }];
    let admitted = harness.store.messages().admit(lease, requests, harness.now()).await.unwrap();
    assert_eq!(admitted, [Admission::Admitted { attempt: 1 }]);
    host.advance(6 * SECOND);
    harness.wait_for_state(ids[0], MessageState::Expired).await;
    host.stop().await;
}
