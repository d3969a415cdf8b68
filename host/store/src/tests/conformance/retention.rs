//! Retention deletes expired terminal rows atomically and keeps live, failed and referenced rows.

use forebay_api::{DeletedRows, RetentionCategoryStatus};
use forebay_core::model::message::{AfterAttempt, NewMessage};
use forebay_core::model::retention::{DAY, RetentionPeriods};

use super::publishing::{acquire, admit, record, shard};
use super::*;

pub(super) const POLICY: RetentionPeriods = RetentionPeriods::from_days(30, 30, None);
const POLICY_WITH_DEAD: RetentionPeriods = RetentionPeriods::from_days(30, 30, Some(60));

/// Runs a full retention pass over every category, then checks the counters.
pub(super) async fn run_retention(fixture: &Fixture, policy: &RetentionPeriods) -> DeletedRows {
    let mut removed = DeletedRows::default();
    for category in RetentionCategory::ALL {
        let mut cursor = None;
        loop {
            let page = fixture
                .store
                .retention()
                .purge(category, policy, PurgeScan::after(cursor), fixture.now())
                .await
                .unwrap();
            removed += page.deleted;
            cursor = page.next;
            if cursor.is_none() {
                break;
            }
        }
    }
    fixture.assert_counters_match().await;
    let exact = fixture.store.queries().exact_stats(None, fixture.now()).await.unwrap();
    assert_eq!((exact.uncovered, &exact.rows), (0, &exact.counters));
    let cheap = fixture.store.queries().cheap_stats(None, fixture.now()).await.unwrap();
    super::statuses::assert_same_counts(&cheap, &exact);
    removed
}

fn rows(events: u64, work_items: u64, messages: u64) -> DeletedRows {
    DeletedRows { events, runs: work_items, messages, journals: 0 }
}

/// Adds an Event and a message that must survive every pass.
async fn add_newer_rows(fixture: &Fixture) {
    let message = fixture.message("sink", fixture.now() + 400 * DAY);
    fixture.emit(vec![message]).await;
}

/// Returns the row count of each table that retention touches.
async fn counts(fixture: &Fixture) -> Vec<i64> {
    let mut raw = RawConnection::open(fixture).await;
    let mut counts = Vec::new();
    for table in ["receipt", "event", "work_item", "work_item_read", "message", "message_payload"] {
        counts.push(raw.count(&format!("SELECT count(*) FROM {table}")).await);
    }
    raw.close().await;
    counts
}

async fn publish(fixture: &Fixture, ids: &[MessageId]) {
    let lease = acquire(fixture, shard(fixture)).await;
    for id in ids {
        assert_eq!(admit(fixture, lease, *id, 1).await, Admission::Admitted { attempt: 1 });
        assert!(record(fixture, lease, *id, 1, AfterAttempt::Published).await);
    }
    fixture.store.shards().release(lease).await.unwrap();
}

#[apply(all_engines)]
#[tokio::test]
async fn event_is_deleted_after_its_messages() {
    let fixture = start().await;
    let emitted = fixture.emit(vec![fixture.message("sink", START), fixture.message("sink", START)]).await;
    let event = fixture.store.queries().message(emitted[0]).await.unwrap().unwrap().entry.event_id.unwrap();
    publish(&fixture, &emitted).await;
    add_newer_rows(&fixture).await;
    let counts_before = counts(&fixture).await;
    fixture.advance(30 * DAY);
    assert_eq!(run_retention(&fixture, &POLICY).await, rows(0, 0, 0), "the retention period has not passed");
    fixture.advance(Duration::from_millis(1));
    let longer = RetentionPeriods { messages: 31 * DAY, ..POLICY };
    assert_eq!(run_retention(&fixture, &longer).await, rows(0, 0, 0), "messages still reference the event");
    assert!(fixture.store.queries().event(event).await.unwrap().is_some());
    assert_eq!(run_retention(&fixture, &POLICY).await, rows(1, 1, 2));
    assert!(fixture.store.queries().event(event).await.unwrap().is_none());
    assert!(fixture.store.queries().message(emitted[0]).await.unwrap().is_none());
    let counts_after = counts(&fixture).await;
    let deleted: Vec<i64> = counts_before.iter().zip(&counts_after).map(|(before, after)| before - after).collect();
    assert_eq!(deleted, [1, 1, 1, 0, 2, 2]);
    assert_eq!(fixture.store.messages().cancel(emitted[0], fixture.now()).await.unwrap(), CancelOutcome::NotFound);
    assert_eq!(run_retention(&fixture, &POLICY).await, rows(0, 0, 0));
}

#[apply(all_engines)]
#[tokio::test]
async fn deduplication_ends_when_event_is_deleted() {
    let fixture = start().await;
    let (event, _) = fixture.deliver("once", None).await;
    fixture.drain().await;
    add_newer_rows(&fixture).await;
    let resend = async || {
        let webhook = fixture.webhook(vec![fixture.event("once", None, "once")]);
        fixture.store.work().enqueue(webhook).await.unwrap()
    };
    fixture.advance(30 * DAY);
    assert_eq!(run_retention(&fixture, &POLICY).await, rows(0, 0, 0));
    assert!(matches!(resend().await, EnqueueOutcome::Duplicate { events, .. } if events == [event]));
    fixture.advance(Duration::from_millis(1));
    assert_eq!(run_retention(&fixture, &POLICY).await, rows(1, 1, 0));
    assert_eq!(RawConnection::open(&fixture).await.count("SELECT count(*) FROM event_duplicate").await, 0);
    assert!(
        matches!(resend().await, EnqueueOutcome::Stored { events, .. } if events != [event]),
        "should be a new event"
    );
    assert_eq!(fixture.drain().await.len(), 1);
}

#[apply(all_engines)]
#[tokio::test]
async fn live_rows_are_never_deleted() {
    let fixture = start().await;
    let later = fixture.now() + 500 * DAY;
    let waiting = fixture.emit(vec![fixture.message("sink", later)]).await[0];
    fixture.deliver("ready", None).await;
    let (_, delayed) = fixture.deliver("delayed", None).await;
    let claimed = fixture.claim(2).await;
    let item = claimed.iter().find(|item| item.id == delayed).unwrap();
    let retry = Disposition::Retry { failure: failure(), run_after: later, leaves_lane: false, changes: None };
    assert_eq!(fixture.finish(item, retry).await, FinishOutcome::Applied);
    for key in ["head", "behind"] {
        fixture.deliver(key, Some("source")).await;
    }
    let uncertain = emit_from_source(&fixture, fixture.message("sink", START), "other").await;
    let lease = acquire(&fixture, shard(&fixture)).await;
    admit(&fixture, lease, uncertain, 1).await;
    assert!(record(&fixture, lease, uncertain, 1, AfterAttempt::Uncertain).await);
    add_newer_rows(&fixture).await;
    let before = counts(&fixture).await;
    fixture.advance(400 * DAY);
    assert_eq!(run_retention(&fixture, &POLICY_WITH_DEAD).await, rows(0, 0, 0));
    assert_eq!(counts(&fixture).await, before);
    assert_eq!(fixture.message_state(waiting).await, MessageState::Scheduled);
}

/// Failed work is kept until an operator acts, unless `retention.failed_days` is set. A dead head that blocks its
/// ordering lane is kept even then.
#[apply(all_engines)]
#[tokio::test]
async fn dead_rows_are_kept_until_replayed_or_expired() {
    let fixture = start().await;
    let dead = Disposition::Dead { failure: failure(), leaves_lane: true, changes: None };
    let blocking = Disposition::Dead { failure: failure(), leaves_lane: false, changes: None };
    let (_, replayed) = fixture.deliver("replayed", None).await;
    fixture.finish_next(dead.clone()).await;
    let (failed, _) = fixture.deliver("failed", None).await;
    fixture.finish_next(dead).await;
    let (blocker, _) = fixture.deliver("holder", Some("source")).await;
    fixture.finish_next(blocking).await;
    let message = fixture.emit(vec![fixture.message("sink", START)]).await[0];
    let lease = acquire(&fixture, shard(&fixture)).await;
    admit(&fixture, lease, message, 1).await;
    assert!(record(&fixture, lease, message, 1, AfterAttempt::Dead).await);
    fixture.advance(100 * DAY);
    assert_eq!(run_retention(&fixture, &POLICY).await, rows(0, 0, 0));
    // A replayed item is deleted together with its replay, 30 days after the replay finishes.
    fixture.replay_first(replayed).await;
    fixture.drain().await;
    add_newer_rows(&fixture).await;
    let last = fixture.deliver("last", None).await.1;
    fixture.drain().await;
    fixture.replay_first(last).await;
    fixture.advance(31 * DAY);
    assert_eq!(run_retention(&fixture, &POLICY).await, rows(1, 2, 0));
    let deleted = run_retention(&fixture, &POLICY_WITH_DEAD).await;
    assert_eq!(deleted, rows(2, 2, 1), "expected the dead message, its event and the failed event");
    assert!(fixture.store.queries().event(failed).await.unwrap().is_none());
    assert!(fixture.store.queries().event(blocker).await.unwrap().is_some(), "a dead lane head must be kept");
}

#[apply(all_engines)]
#[tokio::test]
async fn action_is_deleted_with_its_work_item_and_replays() {
    let fixture = start().await;
    let action = fixture.action("remind", START);
    let (id, shard) = (action.id, fixture.store.shard_of(&tenant(), &action.destination));
    fixture.emit(vec![action]).await;
    let lease = acquire(&fixture, shard.0).await;
    admit(&fixture, lease, id, 1).await;
    assert!(record(&fixture, lease, id, 1, AfterAttempt::HandedOff).await);
    let apply_item = fixture.store.queries().message(id).await.unwrap().unwrap().detail.action.unwrap().run.unwrap();
    add_newer_rows(&fixture).await;
    fixture.advance(31 * DAY);
    assert_eq!(run_retention(&fixture, &POLICY).await, rows(0, 0, 0), "the action has not been applied");
    let apply_all = async || {
        let request = ClaimRequest { work_types: vec![WorkType::WorkflowActionApply], ..fixture.claim_request(8) };
        for item in fixture.store.leases().claim(request).await.unwrap() {
            assert_eq!(fixture.finish(&item, done(vec![])).await, FinishOutcome::Applied);
        }
    };
    apply_all().await;
    fixture.advance(20 * DAY);
    fixture.replay_first(apply_item).await;
    fixture.advance(20 * DAY);
    assert_eq!(run_retention(&fixture, &POLICY).await, rows(0, 0, 0), "the replay is pending");
    apply_all().await;
    // The newest replay is never deleted, so add another.
    let other = fixture.deliver("other", None).await.1;
    fixture.drain().await;
    fixture.replay_first(other).await;
    fixture.advance(31 * DAY);
    assert_eq!(run_retention(&fixture, &POLICY).await, rows(1, 3, 1));
    assert!(fixture.store.queries().work_item(apply_item).await.unwrap().is_none());
}

/// Holds even if the emitting WorkItem has been deleted.
#[apply(all_engines)]
#[tokio::test]
async fn action_inherits_queue_class_of_emitter() {
    let fixture = start().await;
    let event = NewEvent { queue_class: QueueClass::Bulk, ..fixture.event("bulk", None, "{}") };
    fixture.enqueue(vec![event]).await;
    let item = fixture.claim(1).await.pop().unwrap();
    let action = fixture.action("remind", START);
    let (id, shard) = (action.id, fixture.store.shard_of(&tenant(), &action.destination));
    assert_eq!(fixture.finish(&item, done(vec![action])).await, FinishOutcome::Applied);
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("UPDATE message SET work_item_id = event_id").await;
    raw.close().await;
    let lease = acquire(&fixture, shard.0).await;
    admit(&fixture, lease, id, 1).await;
    assert!(record(&fixture, lease, id, 1, AfterAttempt::HandedOff).await);
    let apply_item = fixture.store.queries().message(id).await.unwrap().unwrap().detail.action.unwrap().run.unwrap();
    assert_eq!(fixture.store.queries().work_item(apply_item).await.unwrap().unwrap().queue_class, QueueClass::Bulk);
}

#[apply(all_engines)]
#[tokio::test]
async fn receipt_is_deleted_with_its_last_event() {
    let fixture = start().await;
    let events: Vec<_> = ["one", "two", "three"].iter().map(|key| fixture.event(key, None, key)).collect();
    fixture.enqueue(events).await;
    for _ in 0..2 {
        fixture.finish_next(done(vec![])).await;
    }
    fixture.advance(20 * DAY);
    fixture.drain().await;
    add_newer_rows(&fixture).await;
    fixture.advance(20 * DAY);
    assert_eq!(run_retention(&fixture, &POLICY).await, rows(2, 2, 0));
    assert_eq!(counts(&fixture).await[..2], [2, 2]);
    fixture.advance(20 * DAY);
    assert_eq!(run_retention(&fixture, &POLICY).await, rows(1, 1, 0));
    assert_eq!(counts(&fixture).await[..2], [1, 1]);
}

#[apply(all_engines)]
#[tokio::test]
async fn ordinals_of_deleted_rows_are_not_reused_after_a_restart() {
    let mut fixture = start().await;
    let mut previous = [0; 3];
    for key in ["first", "second"] {
        let message = fixture.emit(vec![fixture.message("sink", START)]).await[0];
        publish(&fixture, &[message]).await;
        let (_, item) = fixture.deliver(key, None).await;
        fixture.drain().await;
        fixture.replay_first(item).await;
        fixture.drain().await;
        let mut raw = RawConnection::open(&fixture).await;
        for (table, previous) in ["event", "message", "work_item WHERE ordinal < 0"].iter().zip(&mut previous) {
            assert!(raw.count(&format!("SELECT min(abs(ordinal)) FROM {table}")).await > *previous, "{table}");
            *previous = raw.count(&format!("SELECT max(abs(ordinal)) FROM {table}")).await;
        }
        raw.close().await;
        fixture.advance(31 * DAY);
        assert_eq!(run_retention(&fixture, &POLICY).await, rows(2, 3, 1));
        fixture = fixture.into_reopened().await;
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn feed_reports_gap_below_trim_mark() {
    let fixture = start().await;
    let ids = fixture.emit((0..3).map(|_| fixture.message("sink", START)).collect()).await;
    let shard = ShardId(shard(&fixture));
    assert_eq!(fixture.store.messages().cancel(ids[0], fixture.now()).await.unwrap(), CancelOutcome::Cancelled);
    let seqs: Vec<u64> =
        fixture.store.messages().feed(shard, 0, false, 9).await.unwrap().entries.iter().map(|e| e.seq).collect();
    assert_eq!(seqs, [2, 3, 4], "cancelling assigns a new sequence number");
    assert_eq!(fixture.store.messages().feed_trimmed(shard).await.unwrap(), 0);
    add_newer_rows(&fixture).await;
    fixture.advance(31 * DAY);
    assert_eq!(run_retention(&fixture, &POLICY).await, rows(0, 0, 1));
    assert_eq!(fixture.store.messages().feed_trimmed(shard).await.unwrap(), 4);
    let page = async |after, open_only| fixture.store.messages().feed(shard, after, open_only, 9).await.unwrap();
    assert!(page(3, false).await.has_gap && !page(4, false).await.has_gap);
    let end = page(4, false).await.end;
    assert!(!page(end, false).await.has_gap, "no gap at the end of the feed");
    let open: Vec<u64> = page(0, true).await.entries.iter().map(|entry| entry.seq).collect();
    assert_eq!(open, [2, 3, end], "live messages remain");
    // Deleting a message with a lower sequence number does not move the mark back.
    assert_eq!(fixture.store.messages().cancel(ids[1], fixture.now()).await.unwrap(), CancelOutcome::Cancelled);
    publish(&fixture, &ids[2..]).await;
    add_newer_rows(&fixture).await;
    fixture.advance(31 * DAY);
    assert_eq!(run_retention(&fixture, &POLICY).await, rows(1, 1, 2));
    assert_eq!(fixture.store.messages().feed_trimmed(shard).await.unwrap(), end + 1);
}

#[apply(all_engines)]
#[tokio::test]
async fn page_deletion_is_atomic() {
    let fixture = start().await;
    for page in 0..2 {
        let ids = fixture.emit(vec![fixture.message("sink", START)]).await;
        publish(&fixture, &ids).await;
        fixture.deliver(&format!("event-{page}"), None).await;
        fixture.drain().await;
    }
    add_newer_rows(&fixture).await;
    fixture.advance(31 * DAY);
    let before = counts(&fixture).await;
    for category in [RetentionCategory::Messages, RetentionCategory::Events] {
        fixture.store.inject_fault(CommitFault::BeforeCommit);
        let lost = fixture.store.retention().purge(category, &POLICY, PurgeScan::after(None), fixture.now()).await;
        assert!(matches!(lost, Err(StoreError::Unknown(_))), "{lost:?}");
        assert_eq!(counts(&fixture).await, before);
        fixture.assert_counters_match().await;
    }
    assert_eq!(before, [5, 5, 5, 0, 3, 3]);
    for (category, remaining) in
        [(RetentionCategory::Messages, [5, 5, 5, 0, 1, 1]), (RetentionCategory::Events, [1, 1, 1, 0, 1, 1])]
    {
        fixture.store.inject_fault(CommitFault::AfterCommit);
        let lost = fixture.store.retention().purge(category, &POLICY, PurgeScan::after(None), fixture.now()).await;
        assert!(matches!(lost, Err(StoreError::Unknown(_))), "{lost:?}");
        fixture.assert_counters_match().await;
        assert_eq!(counts(&fixture).await, remaining, "{category:?}");
        let retried =
            fixture.store.retention().purge(category, &POLICY, PurgeScan::after(None), fixture.now()).await.unwrap();
        assert_eq!(retried.deleted, DeletedRows::default(), "the page was already deleted");
    }
    assert_eq!(counts(&fixture).await, [1, 1, 1, 0, 1, 1]);
}

#[apply(all_engines)]
#[tokio::test]
async fn pinned_rows_are_skipped_and_reported() {
    let fixture = start().await;
    let later = fixture.now() + 500 * DAY;
    for _ in 0..PURGE_PAGE_MIN + 5 {
        fixture.emit(vec![fixture.message("sink", later)]).await;
    }
    fixture.deliver("behind", None).await;
    fixture.drain().await;
    add_newer_rows(&fixture).await;
    fixture.advance(31 * DAY);
    let first = fixture
        .store
        .retention()
        .purge(RetentionCategory::Events, &POLICY, PurgeScan::after(None), fixture.now())
        .await
        .unwrap();
    assert_eq!((first.scanned, first.deleted), (u64::from(PURGE_PAGE_MIN), DeletedRows::default()));
    let second = fixture
        .store
        .retention()
        .purge(RetentionCategory::Events, &POLICY, PurgeScan::after(first.next), fixture.now())
        .await
        .unwrap();
    assert_eq!((second.scanned, second.deleted, second.next), (7, rows(1, 1, 0), None), "second page");
    let status = fixture.store.retention().stats(&POLICY, fixture.now()).await.unwrap();
    let expected = RetentionCategoryStatus { overdue: u64::from(PURGE_PAGE_MIN) + 6, oldest: Some(START) };
    assert_eq!((status.events, status.failed_events), (expected, RetentionCategoryStatus::default()));
    assert_eq!(fixture.store.retention().oldest_finished_at(RetentionCategory::Messages).await.unwrap(), None);
}

/// Like [`Fixture::emit`], but from an event with the given source key.
async fn emit_from_source(fixture: &Fixture, message: NewMessage, source: &str) -> MessageId {
    let id = message.id;
    let (_, item) = fixture.deliver(&format!("emit-in-{source}"), Some(source)).await;
    let items = fixture.claim(8).await;
    let item = items.iter().find(|claimed| claimed.id == item).unwrap();
    assert_eq!(fixture.finish(item, done(vec![message])).await, FinishOutcome::Applied);
    id
}

#[apply(all_engines)]
#[tokio::test]
async fn attempt_log_is_deleted_with_its_message() {
    let fixture = start().await;
    let ids = fixture.emit(vec![fixture.message("sink", START), fixture.message("sink", START)]).await;
    let lease = acquire(&fixture, shard(&fixture)).await;
    for (id, attempt) in [(ids[0], 1), (ids[0], 2), (ids[1], 1)] {
        admit(&fixture, lease, id, 1).await;
        assert!(record(&fixture, lease, id, attempt, AfterAttempt::RetryAt(START)).await);
    }
    fixture.store.messages().cancel(ids[0], fixture.now()).await.unwrap();
    fixture.advance(31 * DAY);
    assert_eq!(run_retention(&fixture, &POLICY).await, rows(0, 0, 1));
    let mut raw = RawConnection::open(&fixture).await;
    assert_eq!(raw.count("SELECT count(*) FROM message_attempt").await, 1);
    raw.close().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn message_bodies_are_compressed_in_parts_and_deleted_with_their_message() {
    const PART: usize = crate::body::PART_BYTES;
    let fixture = start().await;
    for length in [0, PART, 2 * PART + 1] {
        let body = bytes::Bytes::from(b"1234567".repeat(length.div_ceil(7))).slice(..length);
        let ids = fixture.emit(vec![NewMessage { body: body.clone(), ..fixture.message("sink", START) }]).await;
        assert!(fixture.store.messages().payloads(&ids).await.unwrap()[0].body == body);
        assert!(
            fixture.store.queries().message(ids[0]).await.unwrap().unwrap().detail.body
                == forebay_api::Body::from_bytes(&body)
        );
        fixture.store.messages().cancel(ids[0], START).await.unwrap();
    }
    let mut raw = RawConnection::open(&fixture).await;
    assert!(raw.count("SELECT sum(length(body)) FROM message_payload").await < 10_000);
    assert_eq!(raw.count("SELECT count(*) FROM message_body").await, 2);
    add_newer_rows(&fixture).await;
    fixture.advance(31 * DAY);
    assert_eq!(run_retention(&fixture, &POLICY).await.messages, 3);
    assert_eq!(raw.count("SELECT count(*) FROM message_body").await, 0);
}

#[apply(all_engines)]
#[tokio::test]
async fn feed_reports_gap_if_a_command_is_deleted_before_it_is_read() {
    let fixture = start().await;
    let ids = fixture.emit(vec![fixture.message("sink", START), fixture.message("sink", START)]).await;
    fixture.store.messages().cancel(ids[0], START).await.unwrap();
    fixture.advance(31 * DAY);
    assert_eq!(run_retention(&fixture, &POLICY).await.messages, 1);
    assert!(fixture.store.messages().feed(ShardId(shard(&fixture)), 2, false, 9).await.unwrap().has_gap);
}
