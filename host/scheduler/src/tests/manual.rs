//! Tests of manual claims, which skip the queue but obey the usual eligibility rules.

use forebay_core::model::queue::QueueClass;

use super::*;
use crate::{HostPressure, MANUAL_CLAIMS_MAX, ManualClaimResult, PressureLevel};

/// Requests a manual claim, runs one tick and returns the result.
async fn claim_manually(
    handle: &SchedulerHandle,
    scheduler: &mut CentralClaimScheduler,
    harness: &Harness,
    id: WorkItemId,
) -> ManualClaimResult {
    let reply = handle.request_claim(id, QueueClass::Default).unwrap();
    scheduler.tick(harness.now()).await;
    reply.await.unwrap()
}

#[tokio::test]
async fn manual_claim_skips_queue_but_keeps_lane_order() {
    let harness = Harness::new().await;
    let latch = Arc::new(Semaphore::new(0));
    let flow_latch = Arc::clone(&latch);
    harness.load(move |_, _| Step::Wait(Arc::clone(&flow_latch)));
    let ids = harness.enqueue(["event"; 10]).await;
    let [head, successor] = harness.enqueue_in_lane("repo", ["head", "behind"]).await;
    let executors = harness.executors(1);
    let handle = SchedulerHandle::default();
    let mut scheduler = scheduler_with_handle(&handle, &harness, &executors, no_poll_options());
    assert_eq!(claim_manually(&handle, &mut scheduler, &harness, ids[7]).await, ManualClaimResult::Claimed);
    assert_eq!(harness.detail(ids[7]).await.state, WorkState::Processing);
    assert_eq!(harness.detail(ids[0]).await.state, WorkState::Ready, "the manual claim took the only slot");
    // The request stays pending while no slot is free.
    let reply = handle.request_claim(head, QueueClass::Default).unwrap();
    assert_eq!(scheduler.tick(harness.now()).await, Tick::Denied(Reason::NoSlot));
    latch.add_permits(1);
    executors.idle().await;
    scheduler.tick(harness.now()).await;
    assert_eq!(reply.await.unwrap(), ManualClaimResult::Claimed);
    latch.add_permits(1);
    executors.idle().await;
    assert_eq!(harness.detail(head).await.state, WorkState::Done);
    assert_eq!(
        claim_manually(&handle, &mut scheduler, &harness, head).await,
        ManualClaimResult::NotClaimable,
        "already done"
    );
    latch.add_permits(20);
    executors.idle().await;
    assert_eq!(harness.detail(successor).await.state, WorkState::Ready);
}

#[tokio::test]
async fn manual_claim_respects_lanes_delays_and_pressure() {
    let harness = Harness::new().await;
    let mut starts = harness.load(|_, attempt| {
        if attempt == 1 { Step::Fail(FailureClass::Retry { delay: Some(Duration::from_secs(60)) }) } else { succeed() }
    });
    let [head, successor] = harness.enqueue_in_lane("repo", ["head", "behind"]).await;
    let executors = harness.executors(2);
    let handle = SchedulerHandle::default();
    let mut scheduler = scheduler_with_handle(&handle, &harness, &executors, no_poll_options());
    assert_eq!(
        claim_manually(&handle, &mut scheduler, &harness, successor).await,
        ManualClaimResult::NotClaimable,
        "not the lane head"
    );
    starts.recv().await.unwrap();
    executors.idle().await;
    assert_eq!(harness.detail(head).await.state, WorkState::Delayed);
    assert_eq!(
        claim_manually(&handle, &mut scheduler, &harness, head).await,
        ManualClaimResult::NotClaimable,
        "not due yet"
    );
    harness.clock.advance(Duration::from_secs(60));
    handle.set_host_pressure(HostPressure { disk: PressureLevel::Exhausted, ..HostPressure::default() });
    assert_eq!(claim_manually(&handle, &mut scheduler, &harness, head).await, ManualClaimResult::Denied("disk"));
    handle.set_host_pressure(HostPressure::default());
    assert_eq!(claim_manually(&handle, &mut scheduler, &harness, head).await, ManualClaimResult::Claimed);
    executors.idle().await;
    assert_eq!(harness.detail(head).await.state, WorkState::Done);
}

#[tokio::test]
async fn pending_manual_claims_are_bounded() {
    let harness = Harness::new().await;
    let [id] = harness.enqueue(["a"]).await;
    let handle = SchedulerHandle::default();
    let mut receivers: Vec<_> =
        (0..MANUAL_CLAIMS_MAX).map(|_| handle.request_claim(id, QueueClass::Default).unwrap()).collect();
    assert!(handle.request_claim(id, QueueClass::Default).is_none());
    receivers.pop();
    assert!(handle.request_claim(id, QueueClass::Default).is_some(), "dropping a receiver frees capacity");
}
