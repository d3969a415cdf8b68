//! Changing the number of shards, and spreading one destination over several.

use std::panic::AssertUnwindSafe;

use forebay_core::model::message::AfterAttempt;
use futures_util::FutureExt as _;

use super::publishing::{admit, record, schedule_message};
use super::*;

async fn resize(fixture: &Fixture, shards: u16, mut progress: impl FnMut(u64) + Send) -> Result<u64, StoreError> {
    resize_shards(&fixture.options.data, fixture.options.database_url.as_ref(), shards, &mut progress).await
}

/// Returns the pending messages of each destination in lane order, and checks that they are on the right shard.
async fn lanes(store: &Store) -> BTreeMap<String, Vec<MessageId>> {
    let mut lanes = BTreeMap::<_, Vec<_>>::new();
    for shard in (0..store.shard_count()).map(ShardId) {
        let mut entries = store.messages().feed(shard, 0, true, 1_000).await.unwrap().entries;
        entries.sort_by_key(|entry| entry.position);
        for entry in entries {
            assert_eq!(store.shard_of(&entry.tenant, &entry.destination), shard);
            lanes.entry(entry.destination.to_string()).or_default().push(entry.id);
        }
    }
    lanes
}

/// Emits to eight destinations. On a server, the messages stay in the outbox.
async fn emit(fixture: &Fixture, key: &str, expected: &mut BTreeMap<String, Vec<MessageId>>) {
    let messages: Vec<_> = (0..24).map(|n| fixture.message(&format!("to-{}", n % 8), START)).collect();
    messages.iter().for_each(|message| expected.entry(message.destination.to_string()).or_default().push(message.id));
    fixture.deliver(key, None).await;
    fixture.finish_next(done(messages)).await;
}

/// The number of shards can be changed while no host runs. The change loses no message, keeps each lane's order and can
/// be repeated after a crash.
#[apply(all_engines)]
#[tokio::test]
async fn interrupted_resize_keeps_messages_and_their_order() {
    let mut fixture = start().await;
    fixture.options.shards = None;
    let (dead, lease) = schedule_message(&fixture).await;
    admit(&fixture, lease, dead, 1).await;
    assert!(record(&fixture, lease, dead, 1, AfterAttempt::Dead).await);
    let mut expected = BTreeMap::new();
    // Each run is interrupted after some steps, and then repeated with the same count or another.
    for (abandoned, steps, shards) in [(5, 0, 5), (7, 2, 3), (1, 4, 1), (4, 3, 6)] {
        emit(&fixture, &format!("before-{shards}"), &mut expected).await;
        let applied = fixture.store.messages().feed_end(ShardId(0)).await.unwrap();
        fixture.store.close().await;
        let mut steps = 0..steps;
        let interrupted = resize(&fixture, abandoned, move |_| assert!(steps.next().is_some(), "injected crash"));
        assert!(AssertUnwindSafe(interrupted).catch_unwind().await.is_err());
        let refused = Store::open(fixture.options.clone(), fixture.env.clone()).await.err().unwrap();
        assert!(refused.to_string().contains("has not finished"), "{refused}");
        resize(&fixture, shards, |_| {}).await.unwrap();
        fixture.reopen().await;
        assert_eq!(fixture.store.shards().list().await.unwrap().len(), usize::from(shards));
        assert!(
            fixture.store.messages().feed_trimmed(ShardId(0)).await.unwrap() > applied,
            "old indexes should be rebuilt"
        );
        emit(&fixture, &format!("after-{shards}"), &mut expected).await;
        assert_eq!(lanes(&fixture.store).await, expected);
    }
    fixture.store.messages().redrive(vec![dead], START).await.unwrap();
    assert_eq!(lanes(&fixture.store).await["sink"], [dead]);
    fixture.assert_counters_match().await;
}

/// No host emits or sends under an outdated count.
#[apply(server_engines)]
#[tokio::test]
async fn resize_waits_for_live_hosts_and_fences_frozen_ones() {
    let fixture = start_with(|options| options.lease_clock = LeaseClock::Database).await;
    let (store, host) = (&fixture.store, fixture.host_id());
    fixture.deliver("d-1", None).await;
    let item = fixture.claim(1).await.pop().unwrap();
    store.list_host(host, 100 * LEASE, START).await.unwrap();
    assert!(resize(&fixture, 3, |_| {}).await.unwrap_err().to_string().contains("stop every host"));
    store.leave(host, START).await.unwrap();
    resize(&fixture, 3, |_| {}).await.unwrap();

    let finish = fixture.finish_request(&item, done(vec![fixture.message("sink", START)]));
    let emitted = store.leases().finish(finish).await.unwrap_err();
    let acquired = store.shards().acquire(ShardId(0), host, LEASE, START).await.unwrap_err();
    for error in [emitted, acquired] {
        assert!(error.to_string().contains("restart this host"), "{error}");
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn partitions_spread_one_destination_over_shards() {
    let fixture = start_with(|options| options.shards = Some(8)).await;
    let spread = forebay_core::model::destination::Spread { partitions: 4, keeps_steps_local: false, is_ordered: true };
    fixture.store.shards().set_spreads([("wide".parse().unwrap(), spread)].into_iter());
    for (destination, expected) in [("wide", 4), ("narrow", 1)] {
        let mut shards = std::collections::BTreeSet::new();
        for id in fixture.emit((0..32).map(|_| fixture.message(destination, START)).collect()).await {
            shards.insert(fixture.store.queries().message(id).await.unwrap().map(|message| message.shard));
        }
        assert_eq!(shards.len(), expected, "{destination}");
    }
}
