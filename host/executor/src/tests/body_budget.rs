//! Tests of executions that wait for the body memory budget.

use forebay_core::model::ids::{EventId, WorkItemId};
use tokio::sync::mpsc;

use super::*;

const KIB: usize = 1_024;
const BODIES_BYTES_MAX: usize = 4 * KIB;

fn executors(harness: &Harness, slots: u32) -> Executors {
    let options = ExecuteOptions { slots, bodies_bytes_max: BODIES_BYTES_MAX, ..ExecuteOptions::default() };
    Executors::new(harness.deps(options))
}

fn body(bytes: usize) -> String {
    "x".repeat(bytes)
}

/// Returns a harness whose flow finishes one event per permit added to the latch.
async fn held_harness() -> (Harness, Arc<Semaphore>, mpsc::UnboundedReceiver<EventId>) {
    let harness = Harness::new().await;
    let latch = Arc::new(Semaphore::new(0));
    let flow_latch = Arc::clone(&latch);
    let starts = harness.load(move |_, _| Step::Wait(Arc::clone(&flow_latch)));
    (harness, latch, starts)
}

/// Asserts that `expected` is the next work item to start.
async fn assert_starts_next(harness: &Harness, starts: &mut mpsc::UnboundedReceiver<EventId>, expected: WorkItemId) {
    let started = starts.recv().await.unwrap();
    let expected = harness.detail(expected).await;
    assert_eq!(started, expected.event_id, "expected {expected:?} to start");
}

#[tokio::test]
async fn rows_wait_in_claim_order_and_keep_leases() {
    let (harness, latch, mut starts) = held_harness().await;
    let half = body(BODIES_BYTES_MAX / 2);
    let ids = harness.enqueue([half.as_str(); 4]).await;
    let executors = executors(&harness, 4);
    assert_eq!(harness.claim_into(&executors, 4).await, 4);
    assert_starts_next(&harness, &mut starts, ids[0]).await;
    assert_starts_next(&harness, &mut starts, ids[1]).await;

    let renewer = executors.lease_renewer();
    for _ in 0..3 {
        harness.clock.advance(LEASE * 2 / 3);
        assert_eq!(renewer.tick(harness.now()).await, WorkRenewalResult::Completed { renewed: 4, lost: 0 });
    }
    assert!(starts.try_recv().is_err(), "the budget fits only two bodies");
    for id in &ids[2..] {
        latch.add_permits(1);
        assert_starts_next(&harness, &mut starts, *id).await;
    }
    latch.add_permits(2);
    executors.idle().await;
    for id in ids {
        let row = harness.detail(id).await;
        assert_eq!((row.state, row.attempt), (WorkState::Done, 1));
    }
}

#[tokio::test]
async fn oversized_body_runs_alone_and_in_order() {
    let (harness, latch, mut starts) = held_harness().await;
    let (small, full_size, oversized) = (body(1), body(BODIES_BYTES_MAX), body(3 * BODIES_BYTES_MAX));
    let ids = harness.enqueue([small.as_str(), &oversized, &small, &full_size]).await;
    let executors = executors(&harness, 4);
    assert_eq!(harness.claim_into(&executors, 4).await, 4);
    assert_starts_next(&harness, &mut starts, ids[0]).await;
    for next in &ids[1..] {
        executors.lease_renewer().tick(harness.now()).await;
        assert!(starts.try_recv().is_err(), "the next row started too early");
        latch.add_permits(1);
        assert_starts_next(&harness, &mut starts, *next).await;
    }
    latch.add_permits(1);
    executors.idle().await;
    assert_eq!(executors.progress().finishes(), 4);
}

#[tokio::test]
async fn waiting_row_is_dropped_on_lease_loss() {
    let (harness, _latch, mut starts) = held_harness().await;
    let full_size = body(BODIES_BYTES_MAX);
    let ids = harness.enqueue([full_size.as_str(); 2]).await;
    let executors = executors(&harness, 2);
    harness.claim_into(&executors, 2).await;
    assert_starts_next(&harness, &mut starts, ids[0]).await;
    harness.clock.advance(LEASE);
    assert_eq!(executors.lease_renewer().tick(harness.now()).await, WorkRenewalResult::Idle);
    executors.idle().await;
    assert!(starts.try_recv().is_err(), "the waiting row must not run");
    for id in ids {
        let row = harness.detail(id).await;
        assert_eq!((row.state, row.failures), (WorkState::Processing, 0), "nothing was recorded");
    }
}

#[tokio::test]
async fn drain_releases_rows_waiting_for_memory() {
    let (harness, _latch, mut starts) = held_harness().await;
    let full_size = body(BODIES_BYTES_MAX);
    let ids = harness.enqueue([full_size.as_str(); 3]).await;
    let executors = executors(&harness, 3);
    harness.claim_into(&executors, 3).await;
    assert_starts_next(&harness, &mut starts, ids[0]).await;
    executors.drain(SHORT_DELAY).await;
    assert!(starts.try_recv().is_err());
    for id in ids {
        let row = harness.detail(id).await;
        assert_eq!((row.state, row.failures, row.attempt), (WorkState::Ready, 0, 0), "a release consumes no attempt");
    }
    assert_eq!((executors.slots().free(), executors.progress().finishes()), (3, 0));
}

#[tokio::test]
async fn body_budget_is_per_pack() {
    let harness = Harness::new().await;
    let mut starts = harness.load(|event, _| if event.body.len() == 1 { succeed() } else { Step::Hang });
    let full_size = body(BODIES_BYTES_MAX);
    let [huge, small] = harness.enqueue([full_size.as_str(), "x"]).await;
    let (full, other) = (executors(&harness, 1), executors(&harness, 1));
    harness.claim_into(&full, 1).await;
    assert_starts_next(&harness, &mut starts, huge).await;
    run_all(&harness, &other).await;
    assert_eq!(harness.detail(small).await.state, WorkState::Done);
    full.drain(SHORT_DELAY).await;
}
