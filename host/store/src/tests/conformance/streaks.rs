//! Tests of streaks, in which consecutive WorkItems of an ordering lane finish in one commit.
//!
//! Only the lane's head is claimed. The items behind it are its followers.

use super::*;

async fn fill_lane<const N: usize>(fixture: &Fixture) -> [WorkItemId; N] {
    let events: [NewEvent; N] = std::array::from_fn(|n| fixture.event(&format!("d-{n}"), Some("repo"), "{}"));
    fixture.enqueue(events.to_vec()).await;
    events.map(|event| event.work_item_id)
}

async fn followers(fixture: &Fixture, head: &ClaimedWorkItem) -> Vec<WorkItemId> {
    fixture.store.work().followers(&[head], 10).await.unwrap()[0].iter().map(|follower| follower.item.id).collect()
}

async fn finish_streak(
    fixture: &Fixture,
    head: &ClaimedWorkItem,
    followers: Vec<(WorkItemId, Disposition)>,
) -> FinishOutcome {
    fixture.store.leases().finish(Finish { followers, ..fixture.finish_request(head, done(vec![])) }).await.unwrap()
}

fn all_done(ids: &[WorkItemId]) -> Vec<(WorkItemId, Disposition)> {
    ids.iter().map(|id| (*id, done(vec![]))).collect()
}

#[apply(all_engines)]
#[tokio::test]
async fn failing_follower_ends_the_streak_and_blocks_the_lane() {
    let fixture = start().await;
    let [_, second, failing, last] = fill_lane(&fixture).await;
    let head = fixture.claim(10).await.remove(0);
    assert_eq!(followers(&fixture, &head).await, [second, failing, last]);
    assert_eq!(fixture.claim(10).await, [], "followers are not claimable");

    let [kept, discarded] = [(); 2].map(|()| fixture.message("sink", START));
    let retry = Disposition::Retry { failure: failure(), run_after: START + LEASE, leaves_lane: false, changes: None };
    let results = vec![(second, done(vec![kept.clone()])), (failing, retry), (last, done(vec![discarded.clone()]))];
    assert_eq!(finish_streak(&fixture, &head, results).await, FinishOutcome::Truncated(2));
    for (id, expected) in
        [(second, (WorkState::Done, 1, 0)), (failing, (WorkState::Delayed, 1, 1)), (last, (WorkState::Blocked, 0, 0))]
    {
        let item = fixture.store.queries().work_item(id).await.unwrap().unwrap();
        assert_eq!((item.state, item.attempt, item.failures), expected);
    }
    assert_eq!(fixture.message_state(kept.id).await, MessageState::Scheduled);
    assert!(fixture.store.queries().message(discarded.id).await.unwrap().is_none());
    assert_eq!(fixture.store.work().sweep_lanes(SweepCursor::default()).await.unwrap().repaired, 0);
    fixture.advance(LEASE);
    assert_eq!(fixture.drain().await, [failing, last]);
    fixture.assert_counters_match().await;
}

/// The result of a follower is recorded only under the head's lease, and only if all items before it are done and it is
/// next in all of its ordering lanes.
#[apply(all_engines)]
#[tokio::test]
async fn followers_are_fenced_by_the_heads_lease_and_by_lane_order() {
    let fixture = start().await;
    let [_, second, third, fourth] = fill_lane(&fixture).await;
    let expired = fixture.claim(1).await.remove(0);
    fixture.advance(LEASE * 2);
    let head = fixture.claim(1).await.remove(0);
    assert_eq!(head.backlog, None, "a reclaimed head runs alone");
    assert_eq!(finish_streak(&fixture, &expired, all_done(&[second])).await, FinishOutcome::NotRecorded);
    assert_eq!(fixture.state(second).await, WorkState::Blocked);
    finish_streak(&fixture, &head, all_done(&[second, fourth, third])).await;
    assert_eq!(fixture.drain().await, [third, fourth]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn drained_follower_is_not_finished_on_its_old_generation() {
    let fixture = start().await;
    let [_, second] = fill_lane(&fixture).await;
    let head = fixture.claim(1).await.remove(0);
    let target = DrainTarget::Generation(fixture.install(2).await.number);
    fixture.store.work().drain_generation(&pack(), head.generation, target, START).await.unwrap();
    assert_eq!(followers(&fixture, &head).await, []);
    assert_eq!(finish_streak(&fixture, &head, all_done(&[second])).await, FinishOutcome::Truncated(0));
    assert_eq!(fixture.state(second).await, WorkState::Ready);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn streak_in_a_route_lane_respects_source_lanes() {
    let fixture = start().await;
    let (_, outsider) = fixture.deliver("outsider", Some("busy")).await;
    let mut strict = Vec::new();
    for source in [Some("a"), Some("b"), None, Some("a"), Some("busy"), Some("b")] {
        strict.push(fixture.deliver_strict("strict", &format!("d-{}", strict.len()), source).await);
    }
    let heads = fixture.claim(10).await;
    assert_eq!(ids(&heads), [outsider, strict[0]]);
    assert_eq!(followers(&fixture, &heads[0]).await, []);
    assert_eq!(followers(&fixture, &heads[1]).await, strict[1..4]);
    finish_streak(&fixture, &heads[1], all_done(&strict[1..])).await;
    assert_eq!(fixture.claim(10).await, []);
    fixture.finish(&heads[0], done(vec![])).await;
    assert_eq!(fixture.drain().await, strict[4..]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn streak_ends_at_another_queue_class() {
    let fixture = start().await;
    let [_, second] = fill_lane(&fixture).await;
    fixture
        .enqueue(vec![NewEvent { queue_class: QueueClass::Bulk, ..fixture.event("bulk", Some("repo"), "{}") }])
        .await;
    fixture.deliver("last", Some("repo")).await;
    assert_eq!(followers(&fixture, &fixture.claim(1).await[0]).await, [second]);
}
