//! Lost commits. Their loss is simulated by moving a witness back, which is all that a store can see of it.

use futures_util::FutureExt as _;

use super::*;
use crate::rewind::WRITERS_MAX;

fn witness(fixture: &Fixture) -> Witness {
    fixture.store.subscribe_witness().borrow().clone()
}

/// Loses the latest commit of each of the store's connections that matches `condition`.
async fn lose_commits(fixture: &Fixture, condition: &str) {
    let writer = witness(fixture).writer;
    let statement = format!("UPDATE commit_witness SET latest = latest - 1 WHERE writer = {writer} AND {condition}");
    RawConnection::open(fixture).await.execute(&statement).await;
}

async fn recorded_rewinds(fixture: &Fixture) -> i64 {
    let pending = fixture.store.pending_incidents().await.unwrap().incidents;
    pending.iter().filter(|(key, _)| key.kind == IncidentKind::Rewind).map(|(_, occurrences)| occurrences.count).sum()
}

fn is_rewound(fixture: &Fixture) -> bool {
    fixture.store.rewound().now_or_never().is_some()
}

async fn assert_refuses_webhooks(fixture: &Fixture) {
    let result = fixture.store.enqueue(fixture.webhook(vec![fixture.event("refused", None, "{}")])).await;
    assert!(matches!(&result, Err(StoreError::Unavailable(reason)) if reason.contains("back in time")), "{result:?}");
    assert!(is_rewound(fixture));
}

// REW-1
#[apply(server_dialects)]
#[tokio::test]
async fn one_lost_commit_of_another_connection_stops_all_writes() {
    let fixture = start().await;
    fixture.deliver("kept", None).await;
    fixture.store.acquire_shard(ShardId(0), fixture.host_id(), LEASE, fixture.now()).await.unwrap().unwrap();
    lose_commits(&fixture, "slot = 0").await;
    assert_refuses_webhooks(&fixture).await;
    assert_eq!(RawConnection::open(&fixture).await.count("SELECT count(*) FROM event").await, 1);
}

// REW-1: the block of ordinals is the only commit.
#[apply(server_engines)]
#[tokio::test]
async fn lost_block_of_ordinals_is_not_used() {
    let fixture = start().await;
    let mut raw = RawConnection::open(&fixture).await;
    let sequences = forebay_sql::sequences::Sequences::default();
    let slot = forebay_sql::witness::WitnessSlot { witness: Arc::clone(&fixture.store.guard.witness), slot: 1 };
    let before = witness(&fixture);
    sequences.reserve(&mut raw.connection(), 1, Some(&slot)).await.unwrap();
    assert_ne!(witness(&fixture), before);
    lose_commits(&fixture, "slot = 1").await;
    assert_refuses_webhooks(&fixture).await;
}

// REW-1
#[apply(server_engines)]
#[tokio::test]
async fn what_is_cached_of_another_host_is_witnessed() {
    let fixture = start().await;
    let reader = fixture.peer(0).await;
    let ids = fixture.emit(vec![fixture.message("sink", START)]).await;
    fixture.change_tenant(ResourceOp::Remove).await;
    let (store, mut changes) = (&reader.store, reader.store.subscribe_witness());
    let mut has_advanced = || changes.borrow_and_update().has_changed();
    let version = store.resources_since(u64::MAX).await.unwrap().version;
    assert!(has_advanced());
    store.resources_since(version).await.unwrap();
    assert!(!has_advanced(), "a poll that finds nothing should not write");
    store.witnessed_gates().await.unwrap();
    assert!(has_advanced());
    store.generation(&pack(), GenerationNumber(1)).await.unwrap().unwrap();
    assert!(has_advanced());
    store.witnessed_entries(&ids).await.unwrap();
    assert!(has_advanced());
}

// REW-4
#[apply(all_engines)]
#[tokio::test]
async fn unconfirmed_commit_is_not_a_rewind() {
    let mut fixture = start().await;
    let host = fixture.host_id();
    for fault in CommitFault::ALL {
        fixture.store.inject_fault(fault);
        fixture.store.acquire_shard(ShardId(0), host, LEASE, fixture.now()).await.unwrap_err();
        fixture.store.acquire_shard(ShardId(0), host, LEASE, fixture.now()).await.unwrap().unwrap();
    }
    let previous = witness(&fixture);
    fixture.store.close().await;
    fixture.reopen().await;
    assert!(fixture.store.contains(&previous).await.unwrap());
    assert_eq!(recorded_rewinds(&fixture).await, 0);
}

// REW-3, REW-4
#[apply(all_engines)]
#[tokio::test]
async fn each_rewind_is_recorded_once() {
    let mut fixture = start().await;
    for rewinds in 1..=2 {
        fixture.emit(vec![fixture.message("sink", START)]).await;
        let previous = witness(&fixture);
        fixture.store.close().await;
        lose_commits(&fixture, "slot >= 0").await;
        fixture.reopen().await;
        assert_eq!(recorded_rewinds(&fixture).await, rewinds, "the saved witness should reveal it");
        assert!(!fixture.store.contains(&previous).await.unwrap());
        assert_eq!(recorded_rewinds(&fixture).await, rewinds);
        assert!(!is_rewound(&fixture));
    }
}

// REW-4
#[apply(all_engines)]
#[tokio::test]
async fn state_of_a_forgotten_writer_is_discarded_without_an_event() {
    let mut fixture = start().await;
    let previous = witness(&fixture);
    fixture.store.close().await;
    let mut raw = RawConnection::open(&fixture).await;
    let later = previous.seen_at.as_millis() + 1;
    let rows: Vec<_> = (1..=WRITERS_MAX).map(|id| format!("({id}, 0, {later})")).collect();
    raw.execute(&format!("INSERT INTO writer (id, beat, seen_at) VALUES {}", rows.join(","))).await;
    fixture.reopen().await;
    fixture.store.prune_writers().await.unwrap();
    assert_eq!(raw.count("SELECT count(*) FROM writer").await, i64::from(WRITERS_MAX));
    assert!(!fixture.store.contains(&previous).await.unwrap());
    assert_eq!(recorded_rewinds(&fixture).await, 0);
}

// REW-2
#[apply(server_engines)]
#[tokio::test]
async fn restore_is_in_progress_until_the_last_table_is_replaced() {
    let fixture = start().await;
    let (url, witness) = (fixture.options.database_url.as_ref().unwrap(), witness(&fixture));
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("DELETE FROM commit_witness").await;
    assert!(!crate::rewind::is_restored(url, &witness).await.unwrap());
    raw.execute("DELETE FROM writer").await;
    assert!(crate::rewind::is_restored(url, &witness).await.unwrap());
    assert_eq!(raw.count("SELECT count(*) FROM writer").await, 0);
}
