//! Tests for creating, updating and removing destinations at runtime.

use forebay_api::RestoredFrom;
use forebay_core::lanes::BlockReason;
use forebay_store::{DestinationChange, ResourceOp, ResourceOutcome};
use forebay_testkit::{apply, only_mariadb};
use serde_json::{Value, json};

use super::*;

impl Harness {
    async fn change_destination(&self, name: &str, request: ResourceOp) {
        let change = DestinationChange { name: name.parse().unwrap(), op: request, expected: None, now: self.now() };
        let result = self.store.destinations().change(change).await.unwrap();
        assert!(matches!(result, ResourceOutcome::Applied(_)), "{result:?}");
    }

    /// Creates or updates a destination that targets the receiver's `path`, with additional `settings`.
    async fn set_destination(&self, name: &str, path: &str, settings: Value) {
        let mut document = json!({ "url": format!("http://{}/{path}", self.receiver.address) });
        document.as_object_mut().unwrap().extend(settings.as_object().unwrap().clone());
        self.change_destination(name, ResourceOp::Set(document.to_string())).await;
    }

    fn keyed(&self, destination: &str, key: &str) -> NewMessage {
        NewMessage { ordering_key: Some(key.to_owned()), ..self.message(destination, self.now()) }
    }

    async fn wait_for_block_reason(&self, host: &TestHost, id: MessageId, reason: BlockReason) {
        wait_until(async || {
            let entry = self.entry(id).await;
            host.timeline.block_reason(forebay_store::ShardId(0), entry).await == Some(reason)
        })
        .await;
    }
}

impl TestHost {
    /// Returns the name and in-flight count of each of a destination's lanes.
    async fn lanes_to(&self, destination: &str) -> Vec<(String, u32)> {
        let lanes = self.timeline.inspect().await.into_iter().flat_map(|(_, lanes)| lanes);
        let lanes = lanes.filter(|lane| lane.destination.as_str() == destination);
        let mut lanes: Vec<_> = lanes.map(|lane| (lane.lane, lane.in_flight_messages)).collect();
        lanes.sort();
        lanes
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_wait_while_destination_is_undefined() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let first = harness.emit((0..3).map(|_| harness.message("late", harness.now())).collect()).await;
    harness.wait_for_block_reason(&host, first[0], BlockReason::Capability).await;
    harness.barrier().await;
    harness.set_destination("late", "ok", json!({})).await;
    assert_eq!(harness.receiver.next_sorted(3).await, first);
    for id in &first {
        harness.wait_for_state(*id, MessageState::Published).await;
        assert_eq!(harness.entry(*id).await.attempt, 1, "waiting should not consume attempts");
    }

    harness.change_destination("late", ResourceOp::Remove).await;
    wait_until(async || !host.timeline.can_deliver_to(&"late".parse().unwrap())).await;
    let second = harness.emit_one("late", harness.now()).await;
    harness.wait_for_block_reason(&host, second, BlockReason::Capability).await;
    harness.barrier().await;
    assert_eq!(harness.entry(second).await.state, MessageState::Scheduled);
    harness.set_destination("late", "ok", json!({})).await;
    assert_eq!(harness.receiver.next().await, second);
    harness.wait_for_state(second, MessageState::Published).await;
    // The shard sees the outcome only after the store has recorded it.
    wait_until(async || host.lanes_to("late").await == [("acme/late".to_owned(), 0)]).await;
    host.stop().await;
}

/// A change applies to the next claim and attempt, and messages in flight remain accounted for.
#[tokio::test(flavor = "multi_thread")]
async fn limits_can_change_with_messages_in_flight() {
    let mut harness = Harness::new().await;
    harness.set_destination("slow", "hold", json!({"in_flight_messages": 2, "deadline_ms": 120_000})).await;
    let host = harness.start().await;
    let ids = harness.emit((0..12).map(|_| harness.message("slow", harness.now())).collect()).await;
    harness.receiver.wait_for_hanging(2).await;
    harness
        .set_destination("slow", "hold", json!({"in_flight_messages": 5, "weight": 7, "deadline_ms": 120_000}))
        .await;
    harness.receiver.wait_for_hanging(5).await;
    // Lowering the limit below the in-flight count blocks new claims but aborts nothing.
    harness.set_destination("slow", "hold", json!({"in_flight_messages": 1, "deadline_ms": 120_000})).await;
    harness.wait_for_block_reason(&host, *ids.last().unwrap(), BlockReason::LaneFull).await;
    harness.barrier().await;
    assert_eq!((harness.receiver.hanging(), host.lanes_to("slow").await), (Some(5), vec![("acme/slow".to_owned(), 5)]));
    harness.receiver.release();
    let mut sorted = ids.clone();
    sorted.sort();
    assert_eq!(harness.receiver.next_sorted(12).await, sorted);
    for id in ids {
        harness.wait_for_state(id, MessageState::Published).await;
        assert_eq!(harness.entry(id).await.attempt, 1);
    }
    wait_until(async || host.lanes_to("slow").await == [("acme/slow".to_owned(), 0)]).await;
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_uses_updated_url() {
    let harness = Harness::new().await;
    let settings = json!({"retry_initial_ms": 1_000, "retry_max_ms": 1_000});
    harness.set_destination("moved", "fail", settings.clone()).await;
    let host = harness.start().await;
    let id = harness.emit_one("moved", harness.now()).await;
    harness.wait_for_state(id, MessageState::RetryWait).await;
    harness.set_destination("moved", "ok", settings).await;
    wait_until(async || {
        host.advance(SECOND / 10);
        env::sleep(Duration::from_millis(2)).await;
        harness.entry(id).await.state == MessageState::Published
    })
    .await;
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_is_sent_in_order_once_destination_is_defined() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let ids = harness.emit(["a", "a", "b", "a"].map(|key| harness.keyed("ordered", key)).into()).await;
    harness.wait_for_block_reason(&host, ids[0], BlockReason::Capability).await;
    assert_eq!(host.lanes_to("ordered").await, [("acme/ordered#*".to_owned(), 0)], "it has the default ordering");
    harness.set_destination("ordered", "hold", json!({"deadline_ms": 120_000})).await;
    let one_per_key = [("acme/ordered#*".to_owned(), 2)];
    wait_until(async || {
        host.advance(SECOND / 10);
        env::sleep(Duration::from_millis(2)).await;
        host.lanes_to("ordered").await == one_per_key
    })
    .await;
    harness.receiver.wait_for_hanging(2).await;
    harness.barrier().await;
    assert_eq!(harness.receiver.hanging(), Some(2), "only lane heads should be in flight");
    harness.wait_for_block_reason(&host, ids[1], BlockReason::OrderingHead).await;

    // A removed destination keeps its ordering, so new messages join the existing lanes.
    harness.change_destination("ordered", ResourceOp::Remove).await;
    wait_until(async || !host.timeline.can_deliver_to(&"ordered".parse().unwrap())).await;
    let last = harness.emit_one("ok", harness.now()).await;
    assert_eq!(harness.receiver.next().await, last);
    let successors = harness.emit(vec![harness.keyed("ordered", "a")]).await;
    harness.barrier().await;
    assert_eq!(host.lanes_to("ordered").await, one_per_key);
    harness.receiver.release();
    harness.set_destination("ordered", "ok", json!({"ordering": "exact"})).await;
    let mut arrived = Vec::new();
    while arrived.len() < 5 {
        arrived.push(harness.receiver.next().await);
    }
    arrived.retain(|id| *id != ids[2]);
    assert_eq!(arrived, [ids[0], ids[1], ids[3], successors[0]]);
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_share_the_in_flight_limit_by_default() {
    let mut harness = Harness::new().await;
    harness.set_destination("narrow", "hold", json!({"in_flight_messages": 2, "deadline_ms": 120_000})).await;
    let host = harness.start().await;
    let ids = harness.emit(["a", "b", "c"].map(|key| harness.keyed("narrow", key)).into()).await;
    harness.receiver.wait_for_hanging(2).await;
    harness.barrier().await;
    assert_eq!(host.lanes_to("narrow").await, [("acme/narrow#*".to_owned(), 2)]);
    harness.receiver.release();
    for id in ids {
        harness.wait_for_state(id, MessageState::Published).await;
    }
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_destination_and_index_survive_restart() {
    let mut harness = Harness::new().await;
    harness.set_destination("ordered", "ok", json!({"ordering": "hashed", "ordering_domains": 2})).await;
    let host = harness.start().await;
    let later = harness.now() + 60 * SECOND;
    let id = harness.emit(vec![NewMessage { due_at: later, ..harness.keyed("ordered", "a") }]).await[0];
    wait_until(async || host.lanes_to("ordered").await.len() == 1).await;
    host.stop().await;
    let host = harness.start().await;
    let (shard, _) = host.timeline.inspect().await.remove(0);
    assert_eq!((shard.restored_from, shard.pending), (RestoredFrom::Local, 1));
    host.advance(61 * SECOND);
    assert_eq!(harness.receiver.next().await, id);
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn change_of_ordering_does_not_wait_for_a_hanging_destination() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let hanging = harness.emit_one("hold", harness.now()).await;
    harness.receiver.wait_for_hanging(1).await;
    let ordered_ids = harness.emit(["a", "a"].map(|key| harness.keyed("ordered", key)).into()).await;
    harness.wait_for_block_reason(&host, ordered_ids[0], BlockReason::Capability).await;
    let epoch = harness.store.shards().list().await.unwrap()[0].epoch;
    harness.set_destination("ordered", "ok", json!({"ordering": "hashed"})).await;
    wait_until(async || harness.store.shards().list().await.unwrap()[0].epoch > epoch).await;
    host.wait_until_active().await;
    for id in ordered_ids {
        assert_eq!(harness.receiver.next().await, id, "order should be preserved");
    }
    let second = harness.emit_one("hold", START).await;
    harness.receiver.wait_for_hanging(2).await;
    harness.receiver.release();
    assert_eq!(harness.receiver.next_sorted(2).await, [hanging, second]);
    harness.wait_for_state(hanging, MessageState::Published).await;
    assert_eq!(harness.entry(hanging).await.attempt, 1);
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unrelated_ordering_change_does_not_force_a_rebuild() {
    let mut harness = Harness::new().await;
    harness.set_destination("ordered", "ok", json!({"ordering": "hashed", "ordering_domains": 2})).await;
    let host = harness.start().await;
    let id = harness
        .emit(vec![NewMessage { due_at: harness.now() + 60 * SECOND, ..harness.keyed("ordered", "a") }])
        .await[0];
    wait_until(async || host.lanes_to("ordered").await.len() == 1).await;
    let epoch = harness.store.shards().list().await.unwrap()[0].epoch;
    harness.set_destination("other", "ok", json!({"ordering": "exact"})).await;
    wait_until(async || host.timeline.can_deliver_to(&"other".parse().unwrap())).await;
    harness.barrier().await;
    assert_eq!(harness.store.shards().list().await.unwrap()[0].epoch, epoch, "session should not restart");
    super::checkpoints::create_checkpoint(&host).await;
    host.stop().await;

    harness.set_destination("second", "ok", json!({"ordering": "exact"})).await;
    let host = harness.start().await;
    let (shard, _) = host.timeline.inspect().await.remove(0);
    assert_eq!((shard.restored_from, shard.rows_read, shard.pending), (RestoredFrom::Local, 0, 1));
    host.stop().await;

    std::fs::remove_dir_all(super::checkpoints::index_path(&harness)).unwrap();
    harness.set_destination("third", "ok", json!({"ordering": "exact"})).await;
    let host = harness.start().await;
    let (shard, _) = host.timeline.inspect().await.remove(0);
    assert_eq!((shard.restored_from, shard.pending), (RestoredFrom::Checkpoint, 1));
    host.stop().await;

    // A change that affects a queued message invalidates both the index and the checkpoint.
    harness.set_destination("ordered", "ok", json!({"ordering": "hashed", "ordering_domains": 3})).await;
    let host = harness.start().await;
    let (shard, _) = host.timeline.inspect().await.remove(0);
    assert_eq!((shard.restored_from, shard.pending), (RestoredFrom::Store, 1));
    host.advance(61 * SECOND);
    assert_eq!(harness.receiver.next().await, id);
    host.stop().await;
}

/// Destinations can be created, changed and removed at runtime, for every host on the database.
#[apply(only_mariadb)]
#[tokio::test(flavor = "multi_thread")]
async fn destination_changes_reach_every_host() {
    let mut harness = Harness::with_fixture(Fixture::on_server().await).await;
    let mut peer = Harness::with_fixture(harness.fixture.peer(0).await).await;
    let names = super::placement::names(&harness.store);
    let first = harness.start().await;
    peer.clock.jump_to(harness.clock.now());
    let second = peer.start_with("timeline", Arc::clone(&peer.clock), 16).await;
    super::placement::wait_for_placement(&harness, [&first, &second], [1, 1]).await;
    let mut sent = harness.emit(names.iter().map(|name| harness.message(name, START)).collect()).await;
    for name in &names {
        harness.set_destination(name, "ok", json!({})).await;
    }
    // Both destinations target the first harness's receiver, whichever host delivers.
    sent.sort_unstable();
    assert_eq!(harness.receiver.next_sorted(2).await, sent);
    for name in &names {
        harness.change_destination(name, ResourceOp::Remove).await;
    }
    wait_until(async || {
        let is_removed =
            |host: &TestHost| names.iter().all(|name| !host.timeline.can_deliver_to(&name.parse().unwrap()));
        is_removed(&first) && is_removed(&second)
    })
    .await;
    let mut sent = harness.emit(names.iter().map(|name| harness.message(name, START)).collect()).await;
    for name in &names {
        peer.set_destination(name, "ok", json!({})).await;
    }
    sent.sort_unstable();
    assert_eq!(peer.receiver.next_sorted(2).await, sent, "both hosts should see the change");
    first.stop().await;
    second.stop().await;
}
