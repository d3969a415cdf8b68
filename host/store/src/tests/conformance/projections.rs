//! Tests of projections, which coalesce a source's events into at most one active and one queued WorkItem.
//!
//! The test names call the active and the queued item the projection's *generations*, which are unrelated to those of a
//! pack.

use forebay_api::ProjectionStatus;
use forebay_core::model::pack::Coalescing;

use super::*;

const PROJECTED: &str = "projected";

/// Builds a webhook of projected events for source `repo`. Also returns their WorkItem IDs.
fn webhook(fixture: &Fixture, keys: &[&str]) -> (Vec<WorkItemId>, Webhook) {
    let events: Vec<_> = keys.iter().map(|key| fixture.event(key, Some("repo"), key)).collect();
    let ids = events.iter().map(|event| event.work_item_id).collect();
    let (route, ordering) = (PROJECTED.parse().unwrap(), Ordering::None);
    let coalescing = Coalescing::SourceProjection;
    (ids, Webhook { route, ordering, coalescing, ..fixture.webhook(events) })
}

async fn deliver(fixture: &Fixture, key: &str) -> WorkItemId {
    let (ids, webhook) = webhook(fixture, &[key]);
    assert!(matches!(fixture.store.work().enqueue(webhook).await.unwrap(), EnqueueOutcome::Stored { .. }));
    ids[0]
}

async fn projection_state(fixture: &Fixture, id: WorkItemId) -> (WorkState, ProjectionStatus) {
    let row = fixture.store.queries().work_item(id).await.unwrap().unwrap();
    (row.state, row.projection.unwrap())
}

const READY: (WorkState, ProjectionStatus) = (WorkState::Ready, ProjectionStatus::Active);
const QUEUED: (WorkState, ProjectionStatus) = (WorkState::Blocked, ProjectionStatus::Queued);
const FINISHED: (WorkState, ProjectionStatus) = (WorkState::Done, ProjectionStatus::Finished);

/// With `source_projection`, one item per projection is active at a time. A queued item is not ready and blocks nothing
/// until the active item finishes and activates it in the same transaction.
#[apply(all_engines)]
#[tokio::test]
async fn queued_generation_waits_for_active_one() {
    let fixture = start().await;
    let active = deliver(&fixture, "d-1").await;
    let queued = deliver(&fixture, "d-2").await;
    assert_eq!(projection_state(&fixture, active).await, READY);
    assert_eq!(projection_state(&fixture, queued).await, QUEUED);
    let item = fixture.claim(10).await.pop().unwrap();
    assert_eq!(item.id, active);
    assert!(fixture.claim(10).await.is_empty());
    // A generation stays active while it is retried.
    let retry =
        Disposition::Retry { failure: failure(), run_after: fixture.now() + LEASE, leaves_lane: true, changes: None };
    fixture.finish(&item, retry).await;
    assert_eq!(projection_state(&fixture, active).await, (WorkState::Delayed, ProjectionStatus::Active));
    assert_eq!(projection_state(&fixture, queued).await, QUEUED);
    fixture.advance(LEASE);
    let item = fixture.claim(10).await.pop().unwrap();
    assert_eq!(item.id, active);
    fixture.finish(&item, Disposition::Release).await;
    assert_eq!(projection_state(&fixture, active).await, READY);
    fixture.finish_next(done(vec![])).await;
    assert_eq!((projection_state(&fixture, active).await, projection_state(&fixture, queued).await), (FINISHED, READY));
    assert_eq!(fixture.drain().await, [queued]);
    let next = deliver(&fixture, "d-3").await;
    assert_eq!(projection_state(&fixture, next).await, READY, "no other generation is active");
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn burst_keeps_only_latest_generation_queued() {
    let fixture = start().await;
    let (first, webhook) = webhook(&fixture, &["d-1", "d-2", "d-3"]);
    fixture.store.work().enqueue(webhook).await.unwrap();
    let mut superseded = vec![first[1]];
    let mut last = first[2];
    for key in ["d-4", "d-5"] {
        superseded.push(last);
        last = deliver(&fixture, key).await;
        let row = fixture.store.queries().work_item(superseded[superseded.len() - 1]).await.unwrap().unwrap();
        assert_eq!((row.status, row.attempt), (RunStatus::Ignored, 0));
        assert_eq!(row.note, Some(format!("superseded by {last}")));
        assert_eq!(row.finished_at, Some(fixture.now()));
    }
    let stats = fixture.store.queries().stats().await.unwrap();
    let counts = [WorkState::Ready, WorkState::Blocked, WorkState::Done].map(|state| stats.work_items[&state]);
    assert_eq!(counts, [1, 1, 3]);
    assert_eq!(projection_state(&fixture, superseded[0]).await, FINISHED);
    assert_eq!(fixture.drain().await, [first[0], last]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn queued_generation_blocks_no_other_route_or_source() {
    let fixture = start().await;
    deliver(&fixture, "d-1").await;
    fixture.claim(10).await;
    let queued = deliver(&fixture, "d-2").await;
    let (_, ordered) = fixture.deliver("d-3", Some("repo")).await;
    let strict = fixture.deliver_strict("strict", "d-4", None).await;
    let event = fixture.event("d-5", Some("other"), "d-5");
    let other = event.work_item_id;
    let (_, webhook) = webhook(&fixture, &[]);
    fixture.store.work().enqueue(Webhook { events: vec![event], ..webhook }).await.unwrap();
    assert_eq!(fixture.drain().await, [ordered, strict, other]);
    assert_eq!(projection_state(&fixture, queued).await, QUEUED);
    assert_eq!(fixture.store.queries().exact_stats(None, fixture.now()).await.unwrap().claimable.total(), 0);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn event_without_source_is_not_projected() {
    let fixture = start().await;
    let events = vec![fixture.event("d-1", None, "1"), fixture.event("d-2", None, "2")];
    let ids: Vec<_> = events.iter().map(|event| event.work_item_id).collect();
    let (_, webhook) = webhook(&fixture, &[]);
    fixture.store.work().enqueue(Webhook { events, ..webhook }).await.unwrap();
    assert_eq!(fixture.drain().await, ids);
    assert_eq!(fixture.store.queries().work_item(ids[0]).await.unwrap().unwrap().projection, None);
}

#[apply(all_engines)]
#[tokio::test]
async fn dead_generation_is_active_until_it_leaves_lane() {
    let fixture = start().await;
    let dead = |leaves_lane| Disposition::Dead { failure: failure(), leaves_lane, changes: None };
    let first = deliver(&fixture, "d-1").await;
    let second = deliver(&fixture, "d-2").await;
    fixture.finish_next(dead(true)).await;
    assert_eq!(projection_state(&fixture, first).await, (WorkState::Dead, ProjectionStatus::Finished));
    assert_eq!(projection_state(&fixture, second).await, READY);
    let third = deliver(&fixture, "d-3").await;
    fixture.finish_next(dead(false)).await;
    assert_eq!(projection_state(&fixture, second).await, (WorkState::Dead, ProjectionStatus::Active));
    assert_eq!(projection_state(&fixture, third).await, QUEUED);
    assert!(fixture.store.work().skip_dead(second).await.unwrap());
    assert_eq!(projection_state(&fixture, second).await, (WorkState::Dead, ProjectionStatus::Finished));
    assert_eq!(fixture.drain().await, [third]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn replay_is_queued_and_never_superseded() {
    let fixture = start().await;
    let first = deliver(&fixture, "d-1").await;
    fixture.finish_next(done(vec![])).await;
    let active = deliver(&fixture, "d-2").await;
    let item = fixture.claim(10).await.pop().unwrap();
    let replay = fixture.replay_first(first).await;
    let superseded = deliver(&fixture, "d-3").await;
    let last = deliver(&fixture, "d-4").await;
    assert_eq!(fixture.state(replay).await, WorkState::Blocked);
    assert_eq!(projection_state(&fixture, superseded).await, FINISHED);
    fixture.finish(&item, done(vec![])).await;
    assert_eq!(projection_state(&fixture, active).await, FINISHED);
    assert_eq!(fixture.drain().await, [replay, last]);
    fixture.assert_counters_match().await;
}

/// The claim statement checks activation even if the row is ready.
#[apply(all_engines)]
#[tokio::test]
async fn claim_skips_inactive_generation() {
    let fixture = start().await;
    let active = deliver(&fixture, "d-1").await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("UPDATE work_item SET projection_active_key = NULL").await;
    assert!(fixture.claim(10).await.is_empty());
    assert_eq!(fixture.store.queries().exact_stats(None, fixture.now()).await.unwrap().claimable.total(), 0);
    raw.execute("UPDATE work_item SET projection_active_key = projection_key").await;
    raw.close().await;
    assert_eq!(ids(&fixture.claim(10).await), [active]);
}

/// Holds whether the result is lost before or after the commit.
#[apply(all_engines)]
#[tokio::test]
async fn finish_and_successor_activation_are_atomic() {
    for fault in CommitFault::ALL {
        let fixture = start().await;
        let first = deliver(&fixture, "d-1").await;
        let second = deliver(&fixture, "d-2").await;
        let item = fixture.claim(1).await.pop().unwrap();
        let finish = fixture.finish_request(&item, done(vec![]));
        fixture.store.inject_fault(fault);
        assert!(fixture.store.leases().finish(finish.clone()).await.is_err());
        let expected = match fault {
            CommitFault::BeforeCommit | CommitFault::Panic => {
                ((WorkState::Processing, ProjectionStatus::Active), QUEUED)
            }
            CommitFault::AfterCommit => (FINISHED, READY),
        };
        assert_eq!(
            (projection_state(&fixture, first).await, projection_state(&fixture, second).await),
            expected,
            "{fault:?}"
        );
        let retried = fixture.store.leases().finish(finish).await.unwrap();
        assert_eq!(retried == FinishOutcome::Applied, fault == CommitFault::BeforeCommit, "{fault:?}");
        assert_eq!(fixture.drain().await, [second]);
        fixture.assert_counters_match().await;
    }
}

/// After a crash, the successor waits for the host that reclaims the active generation.
#[apply(all_engines)]
#[tokio::test]
async fn reclaimed_generation_activates_successor() {
    let fixture = start().await;
    let first = deliver(&fixture, "d-1").await;
    let lost = fixture.claim(1).await.pop().unwrap();
    let queued = deliver(&fixture, "d-2").await;
    assert!(fixture.claim(10).await.is_empty());
    fixture.advance(LEASE * 2);
    let fixture = fixture.into_reopened().await;
    let owner = fixture.claim(10).await.pop().unwrap();
    assert_eq!(owner.id, first);
    assert_eq!(fixture.finish(&lost, done(vec![])).await, FinishOutcome::NotRecorded);
    assert_eq!(projection_state(&fixture, queued).await, QUEUED);
    fixture.finish(&owner, done(vec![])).await;
    assert_eq!(fixture.drain().await, [queued]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn sweep_activates_stranded_successor() {
    let fixture = start().await;
    let first = deliver(&fixture, "d-1").await;
    let queued = deliver(&fixture, "d-2").await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("UPDATE work_item SET state = 4, projection_active_key = NULL WHERE state = 1").await;
    raw.execute("UPDATE work_item_counter SET state = 4 WHERE state = 1").await;
    raw.close().await;
    assert_eq!(projection_state(&fixture, first).await, FINISHED);
    let sweep = fixture.store.work().sweep_lanes(SweepCursor::default()).await.unwrap();
    assert_eq!((sweep.lanes, sweep.repaired), (1, 1));
    assert_eq!(projection_state(&fixture, queued).await, READY);
    assert_eq!(fixture.drain().await, [queued]);
}

#[apply(all_engines)]
#[tokio::test]
async fn nested_replay_waits_for_active_generation() {
    let fixture = start().await;
    let first = deliver(&fixture, "d-1").await;
    fixture.finish_next(done(vec![])).await;
    let child = fixture.replay_first(first).await;
    assert_eq!(fixture.finish_next(done(vec![])).await.id, child);
    let active = deliver(&fixture, "d-2").await;
    let item = fixture.claim(10).await.pop().unwrap();
    assert_eq!(item.id, active);
    let grandchild = fixture.replay_first(child).await;
    assert_eq!(fixture.state(grandchild).await, WorkState::Blocked);
    assert!(fixture.claim(10).await.is_empty(), "the active generation is still running");
    fixture.finish(&item, done(vec![])).await;
    assert_eq!(fixture.drain().await, [grandchild]);
    fixture.assert_counters_match().await;
}

/// A replay blocks the lane during retries, just like the original generation.
#[apply(all_engines)]
#[tokio::test]
async fn retrying_replay_stays_in_lane() {
    let fixture = start().await;
    let first = deliver(&fixture, "d-1").await;
    fixture.finish_next(done(vec![])).await;
    let child = fixture.replay_first(first).await;
    let queued = deliver(&fixture, "d-2").await;
    let run_after = fixture.now() + LEASE;
    assert_eq!(
        fixture
            .finish_next(Disposition::Retry { failure: failure(), run_after, leaves_lane: true, changes: None })
            .await
            .id,
        child
    );
    assert_eq!(projection_state(&fixture, queued).await, QUEUED);
    assert!(fixture.claim(10).await.is_empty());
    fixture.advance(LEASE);
    assert_eq!(fixture.drain().await, [child, queued]);
    fixture.assert_counters_match().await;
}
