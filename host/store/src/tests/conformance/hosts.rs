//! Host heartbeats and shard withdrawals.

use super::*;

#[apply(all_engines)]
#[tokio::test]
async fn hosts_are_live_until_they_leave_or_time_out() {
    let fixture = start().await;
    let store = &fixture.store;
    let mut hosts = [fixture.host_id(), fixture.host_id(), fixture.host_id()];
    hosts.sort_unstable();
    let [first, second, third] = hosts;
    assert_eq!(store.list_host(second, LEASE, START).await.unwrap().live, [second]);
    assert_eq!(store.list_host(first, LEASE, START).await.unwrap().live, [first, second]);
    assert_eq!(store.list_host(third, LEASE, START + LEASE / 2).await.unwrap().live, [first, second, third]);

    store.leave(first, START + LEASE / 2).await.unwrap();
    assert_eq!(store.list_host(third, LEASE, START + LEASE / 2).await.unwrap().live, [second, third]);
    // The second host's heartbeat has expired.
    assert_eq!(store.list_host(third, LEASE, START + LEASE).await.unwrap().live, [third]);
    // A late heartbeat makes it live again.
    assert_eq!(store.list_host(second, LEASE, START + LEASE).await.unwrap().live, [second, third]);
    // A host can rejoin even after it was silent long enough to be deleted.
    let later = START + LEASE * 100;
    assert_eq!(store.list_host(third, LEASE, later).await.unwrap().live, [third]);
    assert_eq!(store.list_host(second, LEASE, later).await.unwrap().live, [second, third]);
}

#[apply(all_engines)]
#[tokio::test]
async fn withdrawal_is_reported_until_it_expires() {
    let fixture = start().await;
    let store = &fixture.store;
    let [first, second] = [fixture.host_id(), fixture.host_id()];
    let shard = ShardId(1);
    store.shards().withdraw(shard, first, LEASE, "the disk is broken".to_owned(), START).await.unwrap();
    assert_eq!(store.list_host(second, LEASE, START).await.unwrap().withdrawn, [(shard, first)]);
    let [withdrawal] = store.shards().withdrawals().await.unwrap().try_into().unwrap();
    assert_eq!((withdrawal.shard, withdrawal.host, withdrawal.until), (shard, first, START + LEASE));
    assert_eq!(withdrawal.reason, "the disk is broken");
    // Withdrawing again extends the deadline.
    store.shards().withdraw(shard, first, LEASE * 2, "still".to_owned(), START).await.unwrap();
    assert_eq!(store.list_host(second, LEASE, START + LEASE).await.unwrap().withdrawn, [(shard, first)]);
    assert_eq!(store.list_host(second, LEASE, START + LEASE * 2).await.unwrap().withdrawn, []);
    assert_eq!(store.shards().withdrawals().await.unwrap(), []);
}

/// When the database returns from an outage, each host has the length of a lease to write its heartbeat before its
/// attempts are recovered.
#[apply(all_engines)]
#[tokio::test]
async fn epoch_is_live_until_its_host_is_silent_while_another_is_not() {
    let fixture = start().await;
    let [sender, owner, newcomer] = [(); 3].map(|()| fixture.host_id());
    let epoch = forebay_core::lanes::ShardEpoch { shard: ShardId(0), epoch: 7 };
    let report = async |epochs, now| {
        let heartbeat = Heartbeat { epochs, ..crate::testing::heartbeat(sender, Presence::Leaving, now) };
        fixture.store.shards().heartbeat(heartbeat).await.unwrap();
    };
    let is_live = async |host, now| fixture.store.list_host(host, LEASE, now).await.unwrap().epochs.contains(&epoch);
    report(vec![epoch], START).await;
    assert_eq!(fixture.store.list_host(owner, LEASE, START).await.unwrap().live, [owner], "the sender takes no shards");

    // The database has been away for so long that the row of a dead host would be deleted.
    let back = START + 100 * LEASE;
    for (half_leases, expected) in [(0, true), (1, true), (2, false)] {
        assert_eq!(is_live(owner, back + half_leases * LEASE / 2).await, expected, "{half_leases}");
    }
    let now = back + LEASE;
    report(vec![epoch], now).await;
    assert!(is_live(owner, now + LEASE / 2).await);
    assert!(!is_live(owner, now + LEASE).await, "without an outage, there is no further wait");
    assert!(!is_live(newcomer, now + LEASE).await, "a new host relies on one that was there");
    report(vec![], now + LEASE).await;
    assert!(!is_live(owner, now + LEASE).await, "a host that has restarted no longer lists the epoch");
}
