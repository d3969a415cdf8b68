//! Tests of how messages get their place in a shard's feed.
//!
//! On a database server, a change waits in the *outbox* table until it gets its sequence number. The tests also cover
//! feed notifications, and count the round trips from the commit that emits a message to its outcome.

use forebay_core::model::message::{AfterAttempt, NewMessage};

use super::publishing::{acquire, admit, record, shard};
use super::*;

/// Finishes a WorkItem that emits `message`, without reading the feed.
async fn emit(fixture: &Fixture, message: NewMessage) -> MessageId {
    let id = message.id;
    fixture.deliver(&format!("{:?}", fixture.entropy()), None).await;
    fixture.finish_next(done(vec![message])).await;
    id
}

/// Neither the hosts' ordinals nor their clocks reflect the order of these commits.
#[apply(server_engines)]
#[tokio::test]
async fn outbox_keeps_commit_order_across_hosts_without_locking_shards() {
    let first = start().await;
    let second = first.peer(-60_000).await;
    let mut holder = RawConnection::open(&first).await;
    holder.connection().begin();
    holder.execute("UPDATE shard SET epoch = epoch + 1").await;
    let mut emitted = Vec::new();
    for host in [&first, &second].repeat(3) {
        emitted.push(emit(host, host.message("sink", START)).await);
    }
    holder.unlock().await;
    assert_eq!(first.store.destinations().count_pending(&"sink".parse().unwrap()).await.unwrap().messages, 6);
    assert_eq!(first.store.messages().outbox_len(ShardId(shard(&first))).await.unwrap(), 6);

    // Two hosts may both believe that they own the shard.
    let read = async |host: &Fixture| host.store.messages().feed(ShardId(shard(host)), 0, false, 100).await.unwrap();
    let pages: [FeedPage; 2] = tokio::join!(read(&first), read(&second)).into();
    for page in pages {
        assert_eq!(page.entries.iter().map(|entry| entry.id).collect::<Vec<_>>(), emitted[..page.entries.len()]);
    }
    assert_eq!(read(&first).await.entries.iter().map(|entry| entry.seq).collect::<Vec<_>>(), [1, 2, 3, 4, 5, 6]);
}

#[apply(all_engines)]
#[tokio::test]
async fn commands_before_sequencing_are_numbered_alike_on_all_engines() {
    let fixture = start().await;
    let [moved, cancelled, plain] = [(); 3].map(|()| fixture.message("sink", START));
    for message in [&moved, &cancelled, &plain, &plain] {
        emit(&fixture, message.clone()).await;
    }
    fixture.store.messages().reschedule(moved.id, START).await.unwrap();
    fixture.store.messages().cancel(cancelled.id, START).await.unwrap();
    for _ in ["while sequencing", "as stored"] {
        let page = fixture.store.messages().feed(ShardId(shard(&fixture)), 0, false, 100).await.unwrap();
        let rows: Vec<_> = page.entries.iter().map(|entry| (entry.id, entry.seq, entry.position)).collect();
        assert_eq!(rows, [(plain.id, 3, 3), (moved.id, 4, 4), (cancelled.id, 5, 2)]);
    }
}

#[tokio::test]
async fn appended_segment_equals_the_stored_feed() {
    let fixture = Fixture::new().await;
    let shard = ShardId(shard(&fixture));
    let mut updates = fixture.store.subscribe_feed(shard);
    let (ordering_key, due_after, expire_at) = (Some("key".to_owned()), Some(LEASE), Some(START + 2 * LEASE));
    emit(&fixture, NewMessage { ordering_key, due_after, expire_at, ..fixture.message("sink", START) }).await;
    let Ok(FeedUpdate::Appended(segment)) = updates.try_recv() else { panic!("expected the new entries") };
    assert_eq!((segment.after, segment.end), (0, 1));
    assert_eq!(segment.entries, fixture.store.messages().feed(shard, 0, false, 100).await.unwrap().entries);
}

#[apply(server_engines)]
#[tokio::test]
async fn webhook_takes_few_round_trips_with_any_number_of_shards() {
    let fixture = start_with(|options| (options.shards, options.lease_clock) = (Some(64), LeaseClock::Database)).await;
    let (store, url) = (&fixture.store, fixture.options.database_url.as_ref().unwrap());
    let lease = acquire(&fixture, shard(&fixture)).await;
    let _owner = store.subscribe_feed(lease.shard);
    let mut last = 0;
    let mut trips = || url.round_trips() - std::mem::replace(&mut last, url.round_trips());
    // The first rounds also open the connections.
    for after in 0..4 {
        let id = emit(&fixture, fixture.message("sink", START)).await;
        trips();
        assert!(store.messages().poll_feeds().await.unwrap());
        let poll = trips();
        assert_eq!(store.messages().feed(lease.shard, after, false, 100).await.unwrap().entries[0].id, id);
        let feed = trips();
        assert_eq!(admit(&fixture, lease, id, 1).await, Admission::Admitted { attempt: 1 });
        let admission = trips();
        assert_eq!(store.messages().payloads(&[id]).await.unwrap().len(), 1);
        let payload = trips();
        assert!(record(&fixture, lease, id, 1, AfterAttempt::Published).await);
        if after == 3 {
            assert_eq!([poll, feed, admission, payload, trips()], [1, 2, 2, 1, 2]);
        }
    }
    assert!(!store.messages().poll_feeds().await.unwrap());
}
