//! Tests of the commit that finishes a WorkItem.
//!
//! The commit requires the item's lease, advances its ordering lane and stores the messages that its flow has emitted.

use super::*;

#[apply(all_engines)]
#[tokio::test]
async fn finish_applies_once_and_requires_lease() {
    let fixture = start().await;
    let (_, id) = fixture.deliver("d-1", None).await;
    let item = fixture.claim(1).await.pop().unwrap();

    let wrong_token = ClaimedWorkItem { lease: LeaseToken::new(START, [9; 10]), ..item.clone() };
    let old_epoch = ClaimedWorkItem { epoch: item.epoch - 1, ..item.clone() };
    for loser in [wrong_token, old_epoch] {
        assert_eq!(
            fixture.finish(&loser, done(vec![fixture.message("sink", START)])).await,
            FinishOutcome::NotRecorded
        );
    }
    assert_eq!(fixture.state(id).await, WorkState::Processing);
    assert_eq!(fixture.finish(&item, done(vec![])).await, FinishOutcome::Applied);
    assert_eq!(fixture.finish(&item, done(vec![])).await, FinishOutcome::NotRecorded);
    assert_eq!(fixture.state(id).await, WorkState::Done);
    assert_eq!(fixture.store.queries().stats().await.unwrap().messages[&MessageState::Scheduled], 0);
}

#[apply(all_engines)]
#[tokio::test]
async fn expired_lease_can_finish_until_reclaimed() {
    let fixture = start().await;
    let (_, id) = fixture.deliver("d-1", None).await;
    let item = fixture.claim(1).await.pop().unwrap();
    fixture.advance(LEASE * 2);
    assert_eq!(fixture.finish(&item, done(vec![])).await, FinishOutcome::Applied);
    assert_eq!(fixture.state(id).await, WorkState::Done);
}

#[apply(all_engines)]
#[tokio::test]
async fn stale_finish_does_not_affect_owner_in_same_group() {
    let fixture = start().await;
    fixture.deliver("d-1", None).await;
    let stale = fixture.claim(1).await.pop().unwrap();
    fixture.advance(LEASE * 2);
    let owner = fixture.claim(1).await.pop().unwrap();
    let finishes = [&stale, &owner, &owner].map(|item| fixture.finish_request(item, done(vec![])));
    let outcomes = fixture.try_finish_group(finishes.into()).await;
    assert_eq!(outcomes, [FinishOutcome::NotRecorded, FinishOutcome::Applied, FinishOutcome::NotRecorded]);
}

#[apply(all_engines)]
#[tokio::test]
async fn lane_advances_one_head_at_a_time() {
    let fixture = start().await;
    let mut expected = Vec::new();
    for n in 0..5 {
        expected.push(fixture.deliver(&format!("d-{n}"), Some("repo")).await.1);
    }
    let mut order = Vec::new();
    for _ in 0..5 {
        let claimed = fixture.claim(10).await;
        assert_eq!(claimed.len(), 1, "only the head is claimable");
        order.push(claimed[0].id);
        fixture.finish(&claimed[0], done(vec![])).await;
    }
    assert_eq!(order, expected);
    assert!(fixture.claim(10).await.is_empty());
    // The lane is empty, so a new item becomes its head immediately.
    let (_, next) = fixture.deliver("d-5", Some("repo")).await;
    assert_eq!(fixture.state(next).await, WorkState::Ready);
}

#[apply(all_engines)]
#[tokio::test]
async fn only_failures_consume_retry_budget() {
    let fixture = start().await;
    let (_, id) = fixture.deliver("d-1", None).await;
    let item = fixture.claim(1).await.pop().unwrap();
    fixture.finish(&item, Disposition::Release).await;
    let released = fixture.store.queries().work_item(id).await.unwrap().unwrap();
    assert_eq!((released.state, released.attempt, released.failures), (WorkState::Ready, 0, 0));

    let item = fixture.claim(1).await.pop().unwrap();
    assert_eq!((item.attempt, item.epoch), (1, 2), "release must not reset the epoch");
    let run_after = fixture.now() + Duration::from_secs(5);
    fixture
        .finish(&item, Disposition::Retry { failure: failure(), run_after, leaves_lane: false, changes: None })
        .await;
    let retrying = fixture.store.queries().work_item(id).await.unwrap().unwrap();
    assert_eq!((retrying.state, retrying.attempt, retrying.failures), (WorkState::Delayed, 1, 1));
    assert_eq!((retrying.run_after, retrying.failure), (run_after, Some(failure())));

    fixture.advance(Duration::from_secs(5));
    let item = fixture.claim(1).await.pop().unwrap();
    assert_eq!((item.attempt, item.failures), (2, 1));
    fixture.finish(&item, Disposition::Dead { failure: failure(), leaves_lane: true, changes: None }).await;
    let dead = fixture.store.queries().work_item(id).await.unwrap().unwrap();
    assert_eq!((dead.state, dead.failures, dead.finished_at), (WorkState::Dead, 2, Some(fixture.now())));
}

#[apply(all_engines)]
#[tokio::test]
async fn retrying_head_blocks_lane_unless_it_leaves() {
    for leaves_lane in [false, true] {
        let fixture = start().await;
        let (_, head) = fixture.deliver("d-1", Some("repo")).await;
        let (_, next) = fixture.deliver("d-2", Some("repo")).await;
        let (_, last) = fixture.deliver("d-3", Some("repo")).await;
        let item = fixture.claim(1).await.pop().unwrap();
        let run_after = fixture.now() + Duration::from_secs(5);
        fixture.finish(&item, Disposition::Retry { failure: failure(), run_after, leaves_lane, changes: None }).await;
        let claimed = fixture.claim(10).await;
        assert_eq!(ids(&claimed), if leaves_lane { vec![next] } else { vec![] });

        // An item that left its lane is retried independently, and finishing it does not advance the lane.
        fixture.advance(Duration::from_secs(5));
        let retried = fixture.claim(10).await;
        assert_eq!(ids(&retried), [head]);
        fixture.finish(&retried[0], done(vec![])).await;
        let (next_state, last_state) = (fixture.state(next).await, fixture.state(last).await);
        if leaves_lane {
            assert_eq!((next_state, last_state), (WorkState::Processing, WorkState::Blocked));
        } else {
            assert_eq!((next_state, last_state), (WorkState::Ready, WorkState::Blocked));
        }
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn dead_head_blocks_lane_until_skipped() {
    let fixture = start().await;
    let (_, head) = fixture.deliver("d-1", Some("repo")).await;
    let (_, next) = fixture.deliver("d-2", Some("repo")).await;
    let item = fixture.claim(1).await.pop().unwrap();
    assert!(!fixture.store.work().skip_dead(head).await.unwrap(), "not dead yet");
    fixture.finish(&item, Disposition::Dead { failure: failure(), leaves_lane: false, changes: None }).await;
    assert!(fixture.claim(10).await.is_empty());
    let (_, late) = fixture.deliver("d-3", Some("repo")).await;
    assert_eq!(fixture.state(late).await, WorkState::Blocked);

    assert!(fixture.store.work().skip_dead(head).await.unwrap());
    assert!(!fixture.store.work().skip_dead(head).await.unwrap(), "already skipped");
    assert_eq!(ids(&fixture.claim(10).await), [next]);
}

#[apply(all_engines)]
#[tokio::test]
async fn dismissed_head_unblocks_its_lane_unless_it_was_replayed() {
    let fixture = start().await;
    let (_, head) = fixture.deliver("d-1", Some("repo")).await;
    let (_, next) = fixture.deliver("d-2", Some("repo")).await;
    let dead = || Disposition::Dead { failure: failure(), leaves_lane: false, changes: None };
    let item = fixture.claim(1).await.pop().unwrap();
    assert!(!fixture.store.work().dismiss_dead(head).await.unwrap(), "not dead yet");
    fixture.finish(&item, dead()).await;
    assert_eq!(fixture.store.queries().lane_heads(next).await.unwrap(), [head]);

    assert!(fixture.store.work().dismiss_dead(head).await.unwrap());
    assert_eq!(fixture.state(head).await, WorkState::Done);
    let claimed = fixture.claim(10).await;
    assert_eq!(ids(&claimed), [next]);
    fixture.finish(&claimed[0], dead()).await;
    fixture.replay(next).await;
    assert!(!fixture.store.work().dismiss_dead(next).await.unwrap(), "its replay goes on");
}

#[apply(all_engines)]
#[tokio::test]
async fn dead_head_leaving_unblocks_lane() {
    let fixture = start().await;
    fixture.deliver("d-1", Some("repo")).await;
    let (_, next) = fixture.deliver("d-2", Some("repo")).await;
    let item = fixture.claim(1).await.pop().unwrap();
    fixture.finish(&item, Disposition::Dead { failure: failure(), leaves_lane: true, changes: None }).await;
    assert_eq!(ids(&fixture.claim(10).await), [next]);
}

/// A repeated execution emits the same message IDs.
#[apply(all_engines)]
#[tokio::test]
async fn duplicate_messages_are_stored_once() {
    let fixture = start().await;
    let message = fixture.message("sink", START);
    fixture.emit(vec![message.clone(), message.clone()]).await;
    fixture.emit(vec![message.clone(), fixture.message("sink", START)]).await;
    assert_eq!(fixture.store.queries().stats().await.unwrap().messages[&MessageState::Scheduled], 2);
    fixture.store.assert_counters_match().await;

    let payloads = fixture.store.messages().payloads(&[message.id]).await.unwrap();
    let [payload] = payloads.as_slice() else { panic!("{payloads:?}") };
    assert_eq!(payload.idempotency_key, message.id.to_string());
    assert_eq!((&payload.headers, &payload.body), (&message.headers, &message.body));
}

#[apply(all_engines)]
#[tokio::test]
async fn renewal_returns_rows_still_owned() {
    let fixture = start().await;
    for n in 0..3 {
        fixture.deliver(&format!("d-{n}"), None).await;
    }
    let items = fixture.claim(3).await;
    fixture.finish(&items[0], done(vec![])).await;
    let lease_key = |item: &ClaimedWorkItem| (item.id, item.lease, item.epoch);
    let wrong_token = (items[2].id, LeaseToken::new(START, [9; 10]), items[2].epoch);
    fixture.advance(Duration::from_secs(20));
    let renewal = Renewal {
        rows: vec![lease_key(&items[0]), lease_key(&items[1]), wrong_token],
        lease_duration: LEASE,
        now: fixture.now(),
    };
    assert_eq!(fixture.store.leases().renew(renewal).await.unwrap(), [items[1].id]);

    // Only the lease that was not renewed expires.
    fixture.advance(Duration::from_secs(20));
    let stale = fixture.claim(10).await;
    assert_eq!(ids(&stale), [items[2].id]);
}
