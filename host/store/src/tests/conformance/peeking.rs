//! Tests that peeks and exact statistics agree with what a claim returns.
//!
//! A *peek* lists the next WorkItems in claim order, without claiming them.

use super::*;

#[apply(all_engines)]
#[tokio::test]
async fn peek_shows_claim_order_and_status() {
    let fixture = start().await;
    for (key, seconds) in [("due", 1), ("delayed", 3_600)] {
        fixture.deliver(key, None).await;
        let run_after = fixture.now() + Duration::from_secs(seconds);
        fixture
            .finish_next(Disposition::Retry { failure: failure(), run_after, leaves_lane: false, changes: None })
            .await;
    }
    fixture.deliver("stale", None).await;
    fixture.claim(1).await;
    fixture.advance(LEASE);
    fixture.deliver("head", Some("repo")).await;
    fixture.deliver("blocked", Some("repo")).await;
    fixture.advance(Duration::from_secs(2));
    let peeked = fixture.store.queries().peek(&fixture.peek_request()).await.unwrap();
    let claimable: Vec<WorkItemId> = peeked.items.iter().filter(|item| item.is_claimable).map(|item| item.id).collect();
    let statuses: Vec<&str> = peeked.items.iter().map(|item| item.status.as_str()).collect();
    assert_eq!((statuses, peeked.blocked), (vec!["running", "retrying", "queued", "retrying"], 1));
    let exact = fixture.store.queries().exact_stats(None, fixture.now()).await.unwrap();
    assert_eq!(exact.claimable.total(), claimable.len() as u64);
    assert_eq!(exact.rows, exact.counters);
    let claimed = fixture.claim(10).await;
    assert_eq!(ids(&claimed), claimable, "the claim should match the peek");
    let peeked = fixture.store.queries().peek(&fixture.peek_request()).await.unwrap();
    let statuses: Vec<&str> = peeked.items.iter().map(|item| item.status.as_str()).collect();
    assert_eq!(statuses, ["retrying", "running", "running", "running"]);
    let limited = fixture.store.queries().peek(&PeekRequest { rows_max: 1, ..fixture.peek_request() }).await.unwrap();
    assert_eq!(limited.items, peeked.items[..1]);
}

#[apply(all_engines)]
#[tokio::test]
async fn peek_filters_by_work_type() {
    let fixture = start().await;
    fixture.deliver("other", None).await;
    let mut raw = RawConnection::open(&fixture).await;
    let sql = "UPDATE work_item_counter SET work_type = 2";
    raw.execute(sql).await;
    raw.close().await;
    let peeked = fixture.store.queries().peek(&fixture.peek_request()).await.unwrap();
    assert_eq!(peeked, forebay_api::Queue { items: Vec::new(), blocked: 0 });
}

/// A host finds out where there is work with one statement for all packs, generations and queue classes. A commit wakes
/// only the schedulers of the packs that it concerns.
#[apply(all_engines)]
#[tokio::test]
async fn survey_and_own_commits_tell_where_work_is() {
    let fixture = start().await;
    let surveys = fixture.store.surveys();
    let may_have_work = || surveys.may_have_work(&pack(), GenerationNumber(1), fixture.now());
    let other = surveys.subscribe(&"other".parse().unwrap());
    assert!(may_have_work(), "nothing is known before the first survey");
    assert_eq!((fixture.queue_state(1).await, may_have_work()), (QueueState::default(), false));
    fixture.deliver("d-1", Some("repo")).await;
    fixture.deliver("d-2", Some("repo")).await;
    assert!(may_have_work() && !other.has_changed().unwrap());
    assert_eq!(fixture.queue_state(1).await.ready, 1);
    let item = fixture.claim(1).await.pop().unwrap();
    assert_eq!((fixture.queue_state(1).await.ready, may_have_work()), (0, false));
    fixture.finish(&item, done(vec![])).await;
    assert_eq!(fixture.queue_state(1).await, QueueState { ready: 1, ..QueueState::default() });
}
