//! Tests of routes that coalesce their events: the commit that finishes a WorkItem also claims the newest item of the
//! same source, and supersedes those in between.

use forebay_core::model::pack::Coalescing;

use super::*;

/// Delivers an event for source `repo` on a coalescing route and returns its WorkItem ID.
async fn deliver(fixture: &Fixture, key: &str) -> WorkItemId {
    deliver_as(fixture, key, QueueClass::Default).await
}

async fn deliver_as(fixture: &Fixture, key: &str, queue_class: QueueClass) -> WorkItemId {
    let event = NewEvent { queue_class, ..fixture.event(key, Some("repo"), key) };
    let id = event.work_item_id;
    let webhook = Webhook { coalescing: Coalescing::LatestBySource, ..fixture.webhook(vec![event]) };
    fixture.store.work().enqueue(webhook).await.unwrap();
    id
}

/// Completes `item` and requests its successor.
pub(super) async fn finish_with_successor(fixture: &Fixture, item: &ClaimedWorkItem) -> FinishOutcome {
    let lease = LeaseToken::new(fixture.now(), fixture.entropy());
    let successor = Some(SuccessorLease { lease, lease_duration: LEASE });
    fixture.store.leases().finish(Finish { successor, ..fixture.finish_request(item, done(vec![])) }).await.unwrap()
}

/// With `latest_by_source`, one transaction completes an item, supersedes the intermediate ones and claims the latest.
#[apply(all_engines)]
#[tokio::test]
async fn finish_claims_latest_and_supersedes_the_rest() {
    let fixture = start().await;
    let first = deliver(&fixture, "d-1").await;
    let item = fixture.claim(1).await.pop().unwrap();
    assert_eq!(item.id, first);
    let (second, third) = (deliver(&fixture, "d-2").await, deliver(&fixture, "d-3").await);
    let latest = deliver(&fixture, "d-4").await;

    let FinishOutcome::Continued(next) = finish_with_successor(&fixture, &item).await else {
        panic!("expected a successor")
    };
    assert_eq!((next.id, next.attempt, next.epoch, next.reclaimed), (latest, 1, 1, false));
    assert_eq!(fixture.state(first).await, WorkState::Done);
    for superseded in [second, third] {
        let row = fixture.store.queries().work_item(superseded).await.unwrap().unwrap();
        assert_eq!((row.status, row.attempt), (RunStatus::Ignored, 0));
        assert_eq!(row.note, Some(format!("superseded by {latest}")));
        let run = fixture.store.queries().run(superseded).await.unwrap().unwrap().listed.run;
        assert_eq!(run.displaced_by, Some(latest));
    }
    assert!(fixture.claim(10).await.is_empty());

    // The successor has an ordinary lease.
    let renewal = Renewal { rows: vec![(next.id, next.lease, next.epoch)], lease_duration: LEASE, now: fixture.now() };
    assert_eq!(fixture.store.leases().renew(renewal).await.unwrap(), [latest]);
    assert_eq!(finish_with_successor(&fixture, &item).await, FinishOutcome::NotRecorded, "already finished");
    assert_eq!(finish_with_successor(&fixture, &next).await, FinishOutcome::Applied, "the lane is empty");
    assert_eq!(fixture.state(latest).await, WorkState::Done);
    fixture.assert_counters_match().await;
}

/// The lease token and the ownership epoch fence a handoff.
#[apply(all_engines)]
#[tokio::test]
async fn lost_lease_cannot_claim_successor() {
    let fixture = start().await;
    deliver(&fixture, "d-1").await;
    let lost = fixture.claim(1).await.pop().unwrap();
    let (second, third) = (deliver(&fixture, "d-2").await, deliver(&fixture, "d-3").await);
    fixture.advance(LEASE * 2);
    let owner = fixture.claim(1).await.pop().unwrap();
    assert_eq!(finish_with_successor(&fixture, &lost).await, FinishOutcome::NotRecorded);
    for waiting in [second, third] {
        assert_eq!(fixture.state(waiting).await, WorkState::Blocked);
    }
    let FinishOutcome::Continued(next) = finish_with_successor(&fixture, &owner).await else {
        panic!("expected a successor")
    };
    assert_eq!(next.id, third);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn failed_successor_claim_rolls_back_finish() {
    let fixture = start().await;
    let first = deliver(&fixture, "d-1").await;
    let item = fixture.claim(1).await.pop().unwrap();
    let (second, third) = (deliver(&fixture, "d-2").await, deliver(&fixture, "d-3").await);
    // Corrupt the blocker counts so that the successor cannot be claimed.
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("UPDATE work_item SET blockers = 2 WHERE state = 0").await;
    let lease = LeaseToken::new(fixture.now(), fixture.entropy());
    let successor = Some(SuccessorLease { lease, lease_duration: LEASE });
    let finish = Finish { successor, ..fixture.finish_request(&item, done(vec![fixture.message("sink", START)])) };
    assert!(fixture.store.leases().finish(finish.clone()).await.is_err());
    assert_eq!(fixture.state(first).await, WorkState::Processing);
    for waiting in [second, third] {
        assert_eq!(fixture.state(waiting).await, WorkState::Blocked);
    }
    assert_eq!(fixture.store.queries().stats().await.unwrap().messages[&MessageState::Scheduled], 0);
    raw.execute("UPDATE work_item SET blockers = 1 WHERE state = 0").await;
    raw.close().await;
    assert!(
        matches!(fixture.store.leases().finish(finish).await.unwrap(), FinishOutcome::Continued(next) if next.id == third)
    );
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn failure_does_not_supersede() {
    let fixture = start().await;
    deliver(&fixture, "d-1").await;
    let second = deliver(&fixture, "d-2").await;
    let third = deliver(&fixture, "d-3").await;
    let item = fixture.claim(1).await.pop().unwrap();
    let lease = LeaseToken::new(fixture.now(), fixture.entropy());
    let successor = Some(SuccessorLease { lease, lease_duration: LEASE });
    let dead = Disposition::Dead { failure: failure(), leaves_lane: true, changes: None };
    let finish = Finish { successor, ..fixture.finish_request(&item, dead) };
    assert_eq!(fixture.store.leases().finish(finish).await.unwrap(), FinishOutcome::Applied);
    assert_eq!(fixture.state(third).await, WorkState::Blocked);
    assert_eq!(ids(&fixture.claim(10).await), [second]);
}

#[apply(all_engines)]
#[tokio::test]
async fn non_coalescing_item_is_not_superseded_or_overtaken() {
    let fixture = start().await;
    deliver(&fixture, "d-1").await;
    let item = fixture.claim(1).await.pop().unwrap();
    let superseded = deliver(&fixture, "d-2").await;
    let next = deliver(&fixture, "d-3").await;
    let strict = fixture.deliver_strict("strict", "d-4", Some("repo")).await;
    let last = deliver(&fixture, "d-5").await;
    let FinishOutcome::Continued(item) = finish_with_successor(&fixture, &item).await else {
        panic!("expected a successor")
    };
    assert_eq!(item.id, next);
    assert_eq!(fixture.state(superseded).await, WorkState::Done);
    assert_eq!(finish_with_successor(&fixture, &item).await, FinishOutcome::Applied, "the next item does not coalesce");
    assert_eq!(fixture.drain().await, [strict, last]);
    fixture.assert_counters_match().await;
}

/// Routes share source lanes, but their events are not interchangeable.
#[apply(all_engines)]
#[tokio::test]
async fn event_from_other_route_is_not_superseded() {
    let fixture = start().await;
    deliver(&fixture, "d-1").await;
    let item = fixture.claim(1).await.pop().unwrap();
    let event = fixture.event("d-2", Some("repo"), "d-2");
    let other = event.work_item_id;
    let webhook = fixture.webhook(vec![event]);
    let (route, coalescing) = ("other".parse().unwrap(), Coalescing::LatestBySource);
    fixture.store.work().enqueue(Webhook { route, coalescing, ..webhook }).await.unwrap();
    let last = deliver(&fixture, "d-3").await;
    assert_eq!(finish_with_successor(&fixture, &item).await, FinishOutcome::Applied);
    assert_eq!(fixture.drain().await, [other, last]);
}

/// Another class needs its own executors, and an explicitly requested replay must run.
#[apply(all_engines)]
#[tokio::test]
async fn replays_and_other_classes_are_not_successors() {
    let fixture = start().await;
    let first = deliver(&fixture, "d-1").await;
    fixture.finish_next(done(vec![])).await;
    deliver(&fixture, "d-2").await;
    let item = fixture.claim(1).await.pop().unwrap();
    let replay = fixture.replay_first(first).await;
    deliver(&fixture, "d-3").await;
    let bulk = deliver_as(&fixture, "d-4", QueueClass::Bulk).await;
    assert_eq!(finish_with_successor(&fixture, &item).await, FinishOutcome::Applied);
    let item = fixture.claim(10).await.pop().unwrap();
    assert_eq!(item.id, replay);
    fixture.finish(&item, done(vec![])).await;
    let item = fixture.claim(10).await.pop().unwrap();
    assert_eq!(finish_with_successor(&fixture, &item).await, FinishOutcome::Applied);
    assert_eq!(ids(&fixture.claim(10).await), [bulk]);
    fixture.assert_counters_match().await;
}

/// Strict route order checks the preceding WorkItems, not their Events, so coalescing stops at an item of another
/// source. Source ordering relaxes only that cross-source fence.
#[apply(all_engines)]
#[tokio::test]
async fn strict_order_coalesces_only_up_to_another_source() {
    let fixture = start().await;
    let mut items = Vec::new();
    for (key, source) in ["a", "a", "a", "b", "a"].into_iter().enumerate() {
        let (id, webhook) = fixture.strict_webhook("strict", &key.to_string(), Some(source));
        fixture.store.work().enqueue(Webhook { coalescing: Coalescing::LatestBySource, ..webhook }).await.unwrap();
        items.push(id);
    }
    let first = fixture.claim(9).await.pop().unwrap();
    let FinishOutcome::Continued(next) = finish_with_successor(&fixture, &first).await else { panic!("no successor") };
    assert_eq!((next.id, fixture.claim(9).await), (items[2], vec![]));
    assert_eq!(finish_with_successor(&fixture, &next).await, FinishOutcome::Applied);
    assert_eq!(fixture.drain().await, items[3..]);
    fixture.assert_counters_match().await;
}

#[tokio::test]
async fn finish_claims_no_successor_during_a_hold() {
    let fixture = start().await;
    deliver(&fixture, "d-1").await;
    let item = fixture.claim(1).await.pop().unwrap();
    let latest = deliver(&fixture, "d-2").await;
    fixture.store.tenants().directory().set_hold(true);
    assert_eq!(finish_with_successor(&fixture, &item).await, FinishOutcome::Applied);
    assert_eq!(fixture.state(latest).await, WorkState::Ready);
}
