//! Tests for what survives a restart with another number of shards.

use forebay_store::testing::tenant;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn resized_shards_rebuild_and_deliver_in_order() {
    let mut harness = Harness::with_fixture(Fixture::with(|options| options.shards = None).await).await;
    harness.add_destination("ordered", "ok", |destination| destination.ordering = Ordering::Exact);
    let due_at = START + 3_600 * SECOND;
    let mut sent = Vec::new();
    // The repeated count reopens the index, and the others rebuild it.
    let mut homes = std::collections::BTreeSet::new();
    for shards in [1, 4, 3] {
        let host = harness.start().await;
        homes.insert(harness.store.shard_of(&tenant(), &"ordered".parse().unwrap()));
        let message = NewMessage { ordering_key: Some("key".to_owned()), ..harness.message("ordered", due_at) };
        sent.extend(harness.emit(vec![message]).await);
        let (count, bytes) = (sent.len() as u64, u64::from(harness.entry(sent[0]).await.bytes));
        host.wait_for_lanes("ordered", |lane| (lane.pending, lane.pending_bytes) == (count, count * bytes)).await;
        host.stop().await;
        harness.store.close().await;
        let data = harness.fixture.directory.path().join("data");
        forebay_store::resize_shards(&data, None, shards, &mut |_| {}).await.unwrap();
        harness.fixture.reopen().await;
        harness.store = harness.fixture.store.clone();
    }
    homes.insert(harness.store.shard_of(&tenant(), &"ordered".parse().unwrap()));
    assert!(homes.len() > 1, "the lane should have moved");
    harness.clock.jump_to(due_at);
    let host = harness.start().await;
    for id in sent {
        assert_eq!(harness.receiver.next().await, id);
    }
    host.wait_for_lanes("ordered", |lane| (lane.pending_bytes, lane.in_flight_bytes) == (0, 0)).await;
    host.stop().await;
    let windows = harness.store.shards().service_windows(START, 10).await.unwrap();
    assert_eq!(windows.iter().map(|window| window.claims).sum::<u64>(), 3);
}
