//! Tests of WorkItems that are in two ordering lanes at once: that of their source and that of their route.
//!
//! A WorkItem is blocked until it is the head of both of its lanes.

use super::*;

#[apply(all_engines)]
#[tokio::test]
async fn route_lane_serializes_across_sources() {
    let fixture = start().await;
    let mut expected = Vec::new();
    for n in 0..5 {
        let source = format!("repo-{}", n % 3);
        let source = (n % 2 == 0).then_some(source.as_str());
        expected.push(fixture.deliver_strict("strict", &format!("d-{n}"), source).await);
    }
    let claimed = fixture.claim(10).await;
    assert_eq!(ids(&claimed), expected[..1], "only the head is claimable");
    fixture.finish(&claimed[0], done(vec![])).await;
    assert_eq!(fixture.drain().await, expected[1..]);
    let next = fixture.deliver_strict("strict", "d-5", Some("repo-0")).await;
    assert_eq!(fixture.state(next).await, WorkState::Ready, "all lanes are empty");
    fixture.assert_counters_match().await;
}

/// Route lanes are per route, while source lanes are shared between routes.
#[apply(all_engines)]
#[tokio::test]
async fn item_is_blocked_until_head_of_both_lanes() {
    let fixture = start().await;
    let (_, source_item) = fixture.deliver("d-1", Some("repo")).await;
    let route_item = fixture.deliver_strict("strict", "d-2", None).await;
    let both = fixture.deliver_strict("strict", "d-3", Some("repo")).await;
    let unrelated = fixture.deliver_strict("other", "d-4", Some("other-repo")).await;
    let claimed = fixture.claim(10).await;
    assert_eq!(ids(&claimed), [source_item, route_item, unrelated]);

    // `both` reaches the head of its source lane first, then of its route lane.
    fixture.finish(&claimed[0], done(vec![])).await;
    assert_eq!(fixture.state(both).await, WorkState::Blocked);
    let late = fixture.deliver("d-5", Some("repo")).await.1;
    assert_eq!(fixture.state(late).await, WorkState::Blocked, "the head is blocked in its other lane");
    fixture.finish(&claimed[1], done(vec![])).await;
    assert_eq!(fixture.state(both).await, WorkState::Ready);
    assert_eq!(fixture.state(late).await, WorkState::Blocked);
    assert_eq!(fixture.drain().await, [both, late]);
    fixture.assert_counters_match().await;
}

/// Both lanes become free in one transaction.
#[apply(all_engines)]
#[tokio::test]
async fn both_heads_can_finish_concurrently() {
    let fixture = start().await;
    let first = fixture.deliver_strict("strict", "d-1", Some("repo")).await;
    let second = fixture.deliver_strict("strict", "d-2", Some("repo")).await;
    let third = fixture.deliver_strict("strict", "d-3", Some("repo")).await;
    assert_eq!(fixture.drain().await, [first, second, third]);

    let (_, source_item) = fixture.deliver("d-4", Some("repo")).await;
    let route_item = fixture.deliver_strict("strict", "d-5", None).await;
    let both = fixture.deliver_strict("strict", "d-6", Some("repo")).await;
    let claimed = fixture.claim(10).await;
    assert_eq!(ids(&claimed), [source_item, route_item]);
    let finishes = claimed.iter().map(|item| fixture.finish(item, done(vec![])));
    let finished = futures_util::future::join_all(finishes).await;
    assert_eq!(finished, [FinishOutcome::Applied, FinishOutcome::Applied]);
    assert_eq!(ids(&fixture.claim(10).await), [both]);
}

#[apply(all_engines)]
#[tokio::test]
async fn failed_head_blocks_both_lanes_or_neither() {
    for leaves_lane in [false, true] {
        let fixture = start().await;
        let head = fixture.deliver_strict("strict", "d-1", Some("repo")).await;
        let route_item = fixture.deliver_strict("strict", "d-2", None).await;
        let (_, source_item) = fixture.deliver("d-3", Some("repo")).await;
        let item = fixture.claim(1).await.pop().unwrap();
        let run_after = fixture.now() + Duration::from_secs(5);
        fixture.finish(&item, Disposition::Retry { failure: failure(), run_after, leaves_lane, changes: None }).await;
        let claimed = fixture.claim(10).await;
        assert_eq!(ids(&claimed), if leaves_lane { vec![route_item, source_item] } else { vec![] });
        for item in &claimed {
            fixture.finish(item, done(vec![])).await;
        }
        fixture.advance(Duration::from_secs(5));
        let item = fixture.claim(10).await.pop().unwrap();
        assert_eq!(item.id, head);
        fixture.finish(&item, Disposition::Dead { failure: failure(), leaves_lane: false, changes: None }).await;
        if !leaves_lane {
            assert!(fixture.claim(10).await.is_empty());
            assert!(fixture.store.work().skip_dead(head).await.unwrap());
            assert_eq!(fixture.drain().await, [route_item, source_item]);
        }
        assert!(!fixture.store.work().skip_dead(head).await.unwrap(), "the item has already left its lanes");
        fixture.assert_counters_match().await;
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn replay_of_dead_head_takes_its_place_in_both_lanes() {
    let fixture = start().await;
    let head = fixture.deliver_strict("strict", "d-1", Some("repo")).await;
    let route_item = fixture.deliver_strict("strict", "d-2", None).await;
    let (_, source_item) = fixture.deliver("d-3", Some("repo")).await;
    fixture.finish_next(Disposition::Dead { failure: failure(), leaves_lane: false, changes: None }).await;
    assert!(fixture.claim(10).await.is_empty());
    let child = fixture.replay_first(head).await;
    let claimed = fixture.claim(10).await;
    assert_eq!(ids(&claimed), [child]);
    fixture.finish(&claimed[0], done(vec![])).await;
    assert_eq!(ids(&fixture.claim(10).await), [route_item, source_item]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn reclaimed_or_released_item_stays_head() {
    let fixture = start().await;
    let head = fixture.deliver_strict("strict", "d-1", Some("repo")).await;
    let next = fixture.deliver_strict("strict", "d-2", Some("repo")).await;
    let lost = fixture.claim(10).await.pop().unwrap();
    fixture.advance(LEASE + Duration::from_millis(1));
    let owner = fixture.claim(10).await;
    assert_eq!(ids(&owner), [head]);
    assert_eq!(fixture.finish(&lost, done(vec![])).await, FinishOutcome::NotRecorded);
    assert_eq!(fixture.state(next).await, WorkState::Blocked);
    fixture.finish(&owner[0], Disposition::Release).await;
    assert_eq!(fixture.drain().await, [head, next]);
}

#[apply(all_engines)]
#[tokio::test]
async fn route_lane_preserves_payload_order() {
    let fixture = start().await;
    let events: Vec<_> =
        (0..20).map(|n| fixture.event(&format!("d-{n}"), Some(&format!("repo-{}", n % 3)), "{}")).collect();
    let expected: Vec<_> = events.iter().map(|event| event.work_item_id).collect();
    let webhook = Webhook { ordering: Ordering::Route, ..fixture.webhook(events) };
    fixture.store.work().enqueue(webhook).await.unwrap();
    assert_eq!(fixture.drain().await, expected);
}
