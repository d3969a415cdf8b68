//! Host heartbeats and shard withdrawals.

use super::*;

// TL-7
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

// TL-7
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
