//! Tests of which commits make a store active, on its own host and on others.
//!
//! While a store is quiet, its services poll less often.

use super::multi_host::start_host;
use super::*;

async fn wait_until(condition: impl Fn() -> bool) {
    while !condition() {
        forebay_platform::env::sleep(Duration::from_millis(10)).await;
    }
}

#[apply(server_dialects)]
#[tokio::test]
async fn upkeep_is_not_a_change() {
    let fixture = start_host(LeaseClock::Host).await;
    let store = &fixture.store;
    let host = fixture.host_id();
    let mut raw = RawConnection::open(&fixture).await;
    let mut changes = async || raw.count("SELECT sum(change_count) FROM commit_witness").await;
    let lease = store.shards().acquire(ShardId(0), host, LEASE, START).await.unwrap().unwrap();
    let before_joining = changes().await;
    store.list_host(host, LEASE, START).await.unwrap();
    let idle = changes().await;
    assert_eq!(idle, before_joining + 1, "other hosts must reassign their shards");

    store.list_host(host, 2 * LEASE, START).await.unwrap();
    store.renew_shard(lease, 2 * LEASE, START).await.unwrap().unwrap();
    store.probe().await.unwrap();
    store.watchdog().overview(START).await.unwrap();
    store.destinations().witnessed_gates().await.unwrap();
    store.messages().feed(ShardId(0), 0, false, 16).await.unwrap();
    assert!(fixture.claim(1).await.is_empty());
    assert_eq!(changes().await, idle);

    fixture.deliver("d-1", None).await;
    assert_eq!(fixture.claim(1).await.len(), 1);
    store.shards().release(lease).await.unwrap();
    store.leave(host, START).await.unwrap();
    assert_eq!(changes().await, idle + 4);
}

#[apply(server_dialects)]
#[tokio::test]
async fn quiet_hosts_notice_a_change_of_which_nobody_notifies_them() {
    let beating = start_host(LeaseClock::Host).await;
    let polling = beating.peer(0).await;
    let [first, second] = [beating.host_id(), polling.host_id()];
    let beat = async || _ = beating.store.list_host(first, LEASE, START).await.unwrap();
    beat().await;
    for _ in 0..2 {
        polling.store.list_host(second, LEASE, START).await.unwrap();
    }
    beat().await;
    wait_until(|| beating.store.is_quiet() && polling.store.is_quiet()).await;

    RawConnection::open(&beating).await.execute("UPDATE commit_witness SET change_count = change_count + 1").await;
    beat().await;
    wait_until(|| !beating.store.is_quiet()).await;
    if polling.store.read_pool.engine() != Engine::Postgres {
        tokio::select! {
            () = polling.store.poll_peers() => {}
            () = wait_until(|| !polling.store.is_quiet()) => {}
        }
    }
}
