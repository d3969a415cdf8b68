//! On SQLite, a commit must not be acknowledged or indexed before it is synced to disk.

use std::task::Poll;

use futures_util::poll;

use super::*;

fn new_webhook(fixture: &Fixture, key: &str) -> Webhook {
    fixture.webhook(vec![fixture.event(key, None, key)])
}

async fn ready_count(store: &Store) -> u64 {
    store.count_rows().await.unwrap().work_items[&WorkState::Ready]
}

/// Yields until at least `events` ready WorkItems are visible to reads.
async fn wait_until_visible(fixture: &Fixture, events: u64) {
    while ready_count(&fixture.store).await < events {
        tokio::task::yield_now().await;
    }
}

/// A `202` is sent only after SQLite's log has been synced.
#[tokio::test]
async fn commit_is_not_acknowledged_before_sync() {
    let fixture = Fixture::new().await;
    let disk = fixture.store.pause_sync().await;
    let mut first = std::pin::pin!(fixture.store.work().enqueue(new_webhook(&fixture, "d-1")));
    assert!(poll!(&mut first).is_pending());
    wait_until_visible(&fixture, 1).await;
    let mut second = std::pin::pin!(fixture.store.work().enqueue(new_webhook(&fixture, "d-2")));
    assert!(poll!(&mut second).is_pending());
    wait_until_visible(&fixture, 2).await;

    assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending(), "acknowledged before sync");
    drop(disk);
    assert!(matches!(first.await, Ok(EnqueueOutcome::Stored { .. })));
    assert!(matches!(second.await, Ok(EnqueueOutcome::Stored { .. })));
}

#[tokio::test]
async fn work_starts_before_sync_but_its_result_waits() {
    let fixture = Fixture::new().await;
    let mut work = fixture.store.surveys().subscribe(&pack());
    let disk = fixture.store.pause_sync().await;
    let mut webhook = std::pin::pin!(fixture.store.work().enqueue(new_webhook(&fixture, "d-1")));
    assert!(poll!(&mut webhook).is_pending());
    work.changed().await.unwrap();
    let item = fixture.claim(1).await.remove(0);
    let mut finish = std::pin::pin!(fixture.finish(&item, done(vec![])));
    assert!(poll!(&mut finish).is_pending());
    while fixture.state(item.id).await != WorkState::Done {
        tokio::task::yield_now().await;
    }

    assert!(poll!(&mut webhook).is_pending() && poll!(&mut finish).is_pending(), "acknowledged before sync");
    drop(disk);
    assert!(matches!(webhook.await, Ok(EnqueueOutcome::Stored { .. })));
    assert_eq!(finish.await, FinishOutcome::Applied);
}

#[tokio::test]
async fn feed_reads_wait_for_sync() {
    let fixture = Fixture::new().await;
    fixture.deliver("d-1", None).await;
    let item = fixture.claim(1).await.pop().unwrap();
    let message = fixture.message("sink", START);
    let shard = fixture.store.shard_of(&tenant(), &message.destination);
    let disk = fixture.store.pause_sync().await;
    let mut finish = std::pin::pin!(fixture.finish(&item, done(vec![message.clone()])));
    assert!(poll!(&mut finish).is_pending());
    while fixture.store.count_rows().await.unwrap().messages[&MessageState::Scheduled] == 0 {
        tokio::task::yield_now().await;
    }

    let reads = async {
        let page = fixture.store.messages().feed(shard, 0, false, 10).await.unwrap();
        let end = fixture.store.messages().feed_end(shard).await.unwrap();
        let entries = fixture.store.messages().entries(&[message.id]).await.unwrap();
        (page.entries.len(), end, entries.len())
    };
    let mut reads = std::pin::pin!(reads);
    // Enough polls for the reads to complete if they did not wait for the sync.
    for _ in 0..1_000 {
        assert_eq!(poll!(&mut reads), Poll::Pending);
        tokio::task::yield_now().await;
    }
    drop(disk);
    assert_eq!(reads.await, (1, 1, 1));
    finish.await;
}

#[tokio::test]
async fn sync_failure_poisons_store_until_reopen() {
    let fixture = Fixture::new().await;
    fixture.deliver("d-1", None).await;
    fixture.store.fail_sync();
    let unconfirmed = fixture.store.work().enqueue(new_webhook(&fixture, "d-2")).await;
    assert!(matches!(&unconfirmed, Err(StoreError::Unknown(reason)) if reason.contains("restart")), "{unconfirmed:?}");
    for key in ["d-3", "d-4"] {
        let rejected = fixture.store.work().enqueue(new_webhook(&fixture, key)).await;
        assert!(
            matches!(&rejected, Err(StoreError::Unavailable(reason)) if reason.contains("restart")),
            "{rejected:?}"
        );
    }
    assert!(matches!(fixture.store.probe().await, Err(StoreError::Unavailable(_))), "the probe should fail");
    let shard = fixture.store.shard_of(&tenant(), &"sink".parse().unwrap());
    assert!(fixture.store.messages().feed(shard, 0, false, 1).await.is_err(), "feed reads should fail");

    fixture.store.close().await;
    let store = Store::open(options(&fixture.directory), fixture.env.clone()).await.unwrap();
    assert_eq!(ready_count(&store).await, 2, "expected the acknowledged and the unconfirmed webhook");
    assert!(matches!(store.work().enqueue(new_webhook(&fixture, "d-2")).await, Ok(EnqueueOutcome::Duplicate { .. })));
    assert!(matches!(store.work().enqueue(new_webhook(&fixture, "d-3")).await, Ok(EnqueueOutcome::Stored { .. })));
}

#[tokio::test]
async fn close_waits_for_pending_sync() {
    let fixture = Fixture::new().await;
    let disk = fixture.store.pause_sync().await;
    let mut webhook = std::pin::pin!(fixture.store.work().enqueue(new_webhook(&fixture, "d-1")));
    assert!(poll!(&mut webhook).is_pending());
    let mut close = std::pin::pin!(fixture.store.close());
    assert!(poll!(&mut close).is_pending());
    wait_until_visible(&fixture, 1).await;
    drop(disk);
    assert!(matches!(webhook.await, Ok(EnqueueOutcome::Stored { .. })));
    close.await;
}

#[tokio::test]
async fn sync_that_fails_inside_sqlite_disables_writes_too() {
    let fixture = Fixture::new().await;
    let observe = |code| fixture.store.writer.sync_failure.observe(&SqlError::from_sqlite(code, "failed"));
    // SQLITE_FULL, and then SQLITE_IOERR_FSYNC.
    observe(13);
    fixture.deliver("d-1", None).await;
    observe(1034);
    assert!(matches!(fixture.store.work().enqueue(new_webhook(&fixture, "d-2")).await, Err(StoreError::Unknown(_))));
    assert!(matches!(
        fixture.store.work().enqueue(new_webhook(&fixture, "d-3")).await,
        Err(StoreError::Unavailable(_))
    ));
}

#[tokio::test]
async fn finish_that_may_wait_shares_the_commit_of_the_next_that_may_not() {
    let fixture = Fixture::new().await;
    fixture.enqueue(["a", "b", "c"].map(|key| fixture.event(key, None, key)).into()).await;
    let items = fixture.claim(3).await;
    let finish = async |index: usize, delay_max| {
        let request = Finish { delay_max, ..fixture.finish_request(&items[index], done(Vec::new())) };
        assert_eq!(fixture.store.leases().finish(request).await.unwrap(), FinishOutcome::Applied);
    };
    let (before, _) = fixture.store.attempts_and_conflicts();
    let mut patient = std::pin::pin!(finish(0, Duration::from_secs(3_600)));
    assert!(poll!(&mut patient).is_pending());
    while fixture.store.queued_requests() > 0 {
        tokio::task::yield_now().await;
    }
    tokio::join!(patient, finish(1, Duration::ZERO));
    assert_eq!(fixture.store.attempts_and_conflicts().0, before + 1);

    // Alone, it is committed when its time is up.
    finish(2, Duration::from_millis(5)).await;
}
