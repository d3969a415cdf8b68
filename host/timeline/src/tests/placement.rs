//! Tests for shard placement across two hosts that share a database.

use forebay_core::model::message::MessageState;
use forebay_store::testing::{RawConnection, tenant};
use forebay_testkit::{apply, only_mariadb};

use super::*;

/// Returns one destination name for each shard.
pub(super) fn names(store: &Store) -> Vec<String> {
    let name_for_shard = |shard: u16| {
        let mut names = (0..).map(|number| format!("to-{number}"));
        names.find(|name| store.shard_of(&tenant(), &name.parse().unwrap()) == ShardId(shard)).unwrap()
    };
    (0..store.shard_count()).map(name_for_shard).collect()
}

/// Advances the clocks of both hosts until `condition` holds.
///
/// The clocks stand still while a heartbeat is overdue. Otherwise a slow database would make a host appear dead.
/// They also do so before a withdrawal would lapse, because those are repeated on a timer of real time.
pub(super) async fn advance_until(harness: &Harness, hosts: [&TestHost; 2], mut condition: impl AsyncFnMut() -> bool) {
    let mut database = RawConnection::open(&harness.fixture).await;
    wait_until(async || {
        let margin = (harness.now() + LEASE / 2).as_millis();
        let live = database.count(&format!("SELECT count(*) FROM host WHERE live_until > {margin}")).await;
        let (now, soon) = (harness.now().as_millis(), (harness.now() + SECOND).as_millis());
        let lapsing = format!("SELECT count(*) FROM shard_withdrawal WHERE until_time BETWEEN {now} AND {soon}");
        if live == 2 && database.count(&lapsing).await == 0 {
            hosts.iter().for_each(|host| host.advance(SECOND / 10));
        }
        condition().await
    })
    .await;
}

/// Advances the clocks until the hosts serve the given numbers of shards.
pub(super) async fn wait_for_placement(harness: &Harness, hosts: [&TestHost; 2], shard_counts: [usize; 2]) {
    let active_shards = async |host: &TestHost| {
        let views = host.timeline.inspect().await;
        views.iter().filter(|(shard, _)| shard.blocked_by.is_none()).count()
    };
    let is_placed = async || [active_shards(hosts[0]).await, active_shards(hosts[1]).await] == shard_counts;
    advance_until(harness, hosts, is_placed).await;
}

#[apply(only_mariadb)]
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
    wait_for_placement(&harness, [&first, &second], [1, 1]).await;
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

#[apply(only_mariadb)]
#[tokio::test(flavor = "multi_thread")]
async fn dead_hosts_shards_move_after_lease_expiry() {
    let harness = Harness::with_fixture(Fixture::on_server().await).await;
    let peer = Harness::with_fixture(harness.fixture.peer(0).await).await;
    let first = harness.start().await;
    peer.clock.jump_to(harness.clock.now());
    let second = peer.start_with("timeline", Arc::clone(&peer.clock), 16).await;
    wait_for_placement(&harness, [&first, &second], [1, 1]).await;
    // Freezing the first host's clock stops its heartbeats and lease renewals.
    second.wait_until_active().await;
    assert!(second.clock.now().since(first.clock.now()) >= LEASE / 2, "takeover must wait for lease expiry");
    first.stop().await;
    second.stop().await;
}

#[apply(only_mariadb)]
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
    // The second host may also serve both shards before it learns of the first, so wait for a withdrawal first.
    let hosts = [&first, &second];
    advance_until(&harness, hosts, async || !harness.store.shards().withdrawals().await.unwrap().is_empty()).await;
    wait_for_placement(&harness, hosts, [0, 2]).await;

    let withdrawals = harness.store.shards().withdrawals().await.unwrap();
    // After its first withdrawal, the host may be assigned the other shard and withdraw from that too.
    assert!((1..=2).contains(&withdrawals.len()), "{withdrawals:?}");
    assert!(
        withdrawals.iter().all(|withdrawal| withdrawal.host == withdrawals[0].host && withdrawal.until > harness.now())
    );
    assert!(withdrawals.iter().all(|withdrawal| withdrawal.reason.contains("os error")), "{withdrawals:?}");
    advance_until(&harness, hosts, async || first.timeline.all_shards_owned()).await;
    let mut sent = harness.emit(names.iter().map(|name| harness.message(name, START)).collect()).await;
    for &id in &sent {
        advance_until(&harness, hosts, async || harness.entry(id).await.state == MessageState::Published).await;
    }
    sent.sort_unstable();
    assert_eq!(peer.receiver.next_sorted(2).await, sent);
    first.stop().await;
    second.stop().await;
}

/// A host without disk space or file descriptors leaves its shards to hosts that have them.
#[apply(only_mariadb)]
#[tokio::test(flavor = "multi_thread")]
async fn host_that_cannot_deliver_hands_over_its_shards() {
    let mut harness = Harness::with_fixture(Fixture::on_server().await).await;
    let peer = Harness::with_fixture(harness.fixture.peer(0).await).await;
    harness.floors = super::capacity::descriptor_floor(1_000);
    let first = harness.start().await;
    peer.clock.jump_to(harness.clock.now());
    let second = peer.start_with("timeline", Arc::clone(&peer.clock), 16).await;
    wait_until(async || harness.store.shards().withdrawals().await.unwrap().len() == 2).await;
    wait_for_placement(&harness, [&first, &second], [0, 2]).await;
    first.stop().await;
    second.stop().await;
}
