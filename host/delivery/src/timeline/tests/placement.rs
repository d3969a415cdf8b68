//! Tests for shard placement across two hosts that share a database.

use forebay_core::model::message::MessageState;
use forebay_store::testing::tenant;

use super::*;

/// Returns one destination name for each shard.
pub(super) fn names(store: &Store) -> Vec<String> {
    let name_for_shard = |shard: u16| {
        let mut names = (0..).map(|number| format!("to-{number}"));
        names.find(|name| store.shard_of(&tenant(), &name.parse().unwrap()) == ShardId(shard)).unwrap()
    };
    (0..store.shard_count()).map(name_for_shard).collect()
}

/// Advances both clocks until the hosts serve the given numbers of shards.
pub(super) async fn wait_for_placement(first: &TestHost, second: &TestHost, shard_counts: [usize; 2]) {
    wait_until(async || {
        first.advance(SECOND / 10);
        second.advance(SECOND / 10);
        env::sleep(Duration::from_millis(5)).await;
        let active_shards = async |host: &TestHost| {
            let views = host.timeline.inspect().await;
            views.iter().filter(|(shard, _)| shard.blocked_by.is_none()).count()
        };
        [active_shards(first).await, active_shards(second).await] == shard_counts
    })
    .await;
}

// TL-7
#[tokio::test(flavor = "multi_thread")]
async fn shards_are_balanced_and_move_on_shutdown() {
    let mut harness = Harness::with_fixture(Fixture::on_server().await).await;
    let mut peer = Harness::with_fixture(harness.fixture.peer(0).await).await;
    let names = names(&harness.store);
    for name in &names {
        harness.add_destination(name, "ok", |_| {});
        peer.add_destination(name, "ok", |_| {});
    }
    let first = harness.start().await;
    peer.clock.jump_to(harness.clock.now());
    let second = peer.start_with("timeline", Arc::clone(&peer.clock), 16).await;
    wait_for_placement(&first, &second, [1, 1]).await;
    assert!(first.timeline.all_shards_owned() && second.timeline.all_shards_owned());

    let send = || harness.emit(names.iter().map(|name| harness.message(name, START)).collect());
    let mut sent = send().await;
    let mut arrived = [harness.receiver.next().await, peer.receiver.next().await];
    sent.sort_unstable();
    arrived.sort_unstable();
    assert_eq!(arrived, sent[..], "each host should publish for its own shard");

    first.stop().await;
    second.wait_until_active().await;
    let mut sent = harness.emit(names.iter().map(|name| harness.message(name, START)).collect()).await;
    sent.sort_unstable();
    assert_eq!(peer.receiver.next_sorted(2).await, sent);
    second.stop().await;
}

// TL-7
#[tokio::test(flavor = "multi_thread")]
async fn dead_hosts_shards_move_after_lease_expiry() {
    let harness = Harness::with_fixture(Fixture::on_server().await).await;
    let peer = Harness::with_fixture(harness.fixture.peer(0).await).await;
    let first = harness.start().await;
    peer.clock.jump_to(harness.clock.now());
    let second = peer.start_with("timeline", Arc::clone(&peer.clock), 16).await;
    wait_for_placement(&first, &second, [1, 1]).await;
    // Freezing the first host's clock stops its heartbeats and lease renewals.
    second.wait_until_active().await;
    assert!(second.clock.now().since(first.clock.now()) >= LEASE / 2, "takeover must wait for lease expiry");
    first.stop().await;
    second.stop().await;
}

// TL-7
#[tokio::test(flavor = "multi_thread")]
async fn host_withdraws_from_shard_it_cannot_open() {
    let mut harness = Harness::with_fixture(Fixture::on_server().await).await;
    let mut peer = Harness::with_fixture(harness.fixture.peer(0).await).await;
    let names = names(&harness.store);
    for name in &names {
        harness.add_destination(name, "ok", |_| {});
        peer.add_destination(name, "ok", |_| {});
    }
    // Make index creation fail by putting a file at each index path.
    let index_root = harness.fixture.directory.path().join("timeline");
    std::fs::create_dir_all(&index_root).unwrap();
    for shard in 0..harness.store.shard_count() {
        std::fs::write(index_root.join(format!("shard-{shard:05}")), "not a directory").unwrap();
    }
    let first = harness.start_with("timeline", Arc::clone(&harness.clock), 16).await;
    peer.clock.jump_to(harness.clock.now());
    let second = peer.start_with("timeline", Arc::clone(&peer.clock), 16).await;
    wait_for_placement(&first, &second, [0, 2]).await;

    let withdrawals = harness.store.withdrawals().await.unwrap();
    // After its first withdrawal, the host may be assigned the other shard and withdraw from that too.
    assert!((1..=2).contains(&withdrawals.len()), "{withdrawals:?}");
    assert!(
        withdrawals.iter().all(|withdrawal| withdrawal.host == withdrawals[0].host && withdrawal.until > harness.now())
    );
    assert!(withdrawals.iter().all(|withdrawal| withdrawal.reason.contains("os error")), "{withdrawals:?}");
    wait_until(async || {
        first.advance(SECOND / 10);
        second.advance(SECOND / 10);
        env::sleep(Duration::from_millis(5)).await;
        first.timeline.all_shards_owned()
    })
    .await;
    let mut sent = harness.emit(names.iter().map(|name| harness.message(name, START)).collect()).await;
    sent.sort_unstable();
    assert_eq!(peer.receiver.next_sorted(2).await, sent);
    for id in sent {
        peer.wait_for_state(id, MessageState::Published).await;
    }
    first.stop().await;
    second.stop().await;
}
