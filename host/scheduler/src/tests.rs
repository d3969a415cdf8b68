//! Scheduler tests against a real store.

mod budget;
mod classes;
mod fairness;
mod manual;
mod pressure;
mod shared;
mod streaks;

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::failure::FailureClass;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::work_item::WorkState;
use forebay_platform::env;
use forebay_store::testing::CommitFault;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

use super::{CentralClaimScheduler, ClaimOptions, ProbeStatus, Reason, SchedulerHandle, Tick};
use forebay_executor::testing::{Harness, Step, succeed};
use forebay_executor::{Executors, Generations};

/// A poll interval longer than any test, which effectively disables polling.
const NEVER: Duration = Duration::from_secs(3_600);

fn no_poll_options() -> ClaimOptions {
    ClaimOptions { poll: NEVER, ..ClaimOptions::default() }
}

fn scheduler(harness: &Harness, executors: &Executors, options: ClaimOptions) -> CentralClaimScheduler {
    scheduler_with_handle(&SchedulerHandle::default(), harness, executors, options)
}

fn scheduler_with_handle(
    handle: &SchedulerHandle,
    harness: &Harness,
    executors: &Executors,
    options: ClaimOptions,
) -> CentralClaimScheduler {
    CentralClaimScheduler::new(options, executors.clone(), harness.env.clone(), handle.clone())
}

/// Each host has one scheduler per pack, even for a single executor, and only the scheduler claims.
#[tokio::test]
async fn single_executor_claims_through_scheduler() {
    let harness = Harness::new().await;
    harness.load(|_, _| succeed());
    let ids = harness.enqueue(["a", "b", "c"]).await;
    let executors = harness.executors(1);
    let mut scheduler = scheduler(&harness, &executors, no_poll_options());
    for id in ids {
        assert_eq!(scheduler.tick(harness.now()).await, Tick::Full { rows: 1 });
        executors.idle().await;
        assert_eq!(harness.detail(id).await.state, WorkState::Done, "rows run in arrival order");
    }
    assert_eq!(scheduler.tick(harness.now()).await, Tick::Drained { rows: 0 });
    assert_eq!(executors.progress().claims(), 4);
}

/// Each host runs exactly one queue scanner per pack, regardless of the executor count.
#[tokio::test]
async fn more_executors_make_fewer_larger_claims() {
    let mut claims = Vec::new();
    for slots in [1, 8, 64] {
        let harness = Harness::new().await;
        harness.load(|_, _| succeed());
        harness.enqueue(["event"; 40]).await;
        let executors = harness.executors(slots);
        let stop = CancellationToken::new();
        let task = env::spawn("scheduler", scheduler(&harness, &executors, no_poll_options()).run(stop.clone()));
        while executors.progress().finishes() < 40 {
            tokio::task::yield_now().await;
        }
        stop.cancel();
        task.await.unwrap();
        claims.push(executors.progress().claims());
    }
    assert!(claims[0] >= 40, "one slot needs one claim per row: {claims:?}");
    assert!(claims.is_sorted_by(|fewer, more| fewer > more), "{claims:?}");
}

#[tokio::test]
async fn no_claim_without_free_slot() {
    let harness = Harness::new().await;
    let latch = Arc::new(Semaphore::new(0));
    let flow_latch = Arc::clone(&latch);
    harness.load(move |_, _| Step::Wait(Arc::clone(&flow_latch)));
    harness.enqueue(["a", "b", "c"]).await;
    let executors = harness.executors(2);
    let mut scheduler = scheduler(&harness, &executors, no_poll_options());
    assert_eq!(scheduler.tick(harness.now()).await, Tick::Full { rows: 2 });
    assert_eq!(scheduler.tick(harness.now()).await, Tick::Denied(Reason::NoSlot));
    assert_eq!(executors.progress().claims(), 1);
    latch.add_permits(2);
    executors.idle().await;
    assert_eq!(scheduler.tick(harness.now()).await, Tick::Drained { rows: 1 });
}

#[tokio::test]
async fn drain_budget_applies_despite_free_slots() {
    let harness = Harness::new().await;
    let latch = Arc::new(Semaphore::new(0));
    let flow_latch = Arc::clone(&latch);
    harness.load(move |_, _| Step::Wait(Arc::clone(&flow_latch)));
    harness.enqueue(["event"; 10]).await;
    let executors = harness.executors(8);
    let budget = ClaimOptions { max_processing_rows: NonZeroU32::new(3), ..no_poll_options() };
    let mut scheduler = scheduler(&harness, &executors, budget);
    assert_eq!(scheduler.tick(harness.now()).await, Tick::Full { rows: 3 });
    assert_eq!(scheduler.tick(harness.now()).await, Tick::Denied(Reason::BudgetExhausted));
    latch.add_permits(3);
    executors.idle().await;
    assert_eq!(scheduler.tick(harness.now()).await, Tick::Full { rows: 3 });
}

#[tokio::test]
async fn unloaded_generations_are_not_claimed() {
    let harness = Harness::new().await;
    harness.enqueue(["a"]).await;
    let executors = harness.executors(1);
    let mut scheduler = scheduler(&harness, &executors, no_poll_options());
    assert_eq!(scheduler.tick(harness.now()).await, Tick::NothingLoaded);
    assert_eq!(executors.progress().claims(), 0);
    harness.load(|_, _| succeed());
    assert_eq!(scheduler.tick(harness.now()).await, Tick::Full { rows: 1 });
}

/// A stale-only decision never becomes a fresh claim.
#[tokio::test]
async fn failed_probe_claims_only_stale_rows() {
    let harness = Harness::new().await;
    let mut starts = harness.load(|_, attempt| if attempt == 1 { Step::Hang } else { succeed() });
    harness.enqueue(["stale"]).await;
    let abandoned = harness.suspended_executors(1);
    harness.claim_into(&abandoned, 1).await;
    starts.recv().await.unwrap();
    harness.enqueue(["fresh"]).await;
    harness.clock.advance(abandoned.lease_duration() + Duration::from_secs(1));

    let executors = harness.executors(8);
    let handle = SchedulerHandle::default();
    let mut scheduler = scheduler_with_handle(&handle, &harness, &executors, no_poll_options());
    handle.set_host_pressure(super::HostPressure { probe: ProbeStatus::Failed, ..handle.host_pressure() });
    assert_eq!(scheduler.tick(harness.now()).await, Tick::StaleOnly { rows: 1, reason: Reason::Store });
    assert_eq!(scheduler.tick(harness.now()).await, Tick::StaleOnly { rows: 0, reason: Reason::Store });
    handle.set_host_pressure(super::HostPressure { probe: ProbeStatus::Succeeded, ..handle.host_pressure() });
    assert_eq!(scheduler.tick(harness.now()).await, Tick::Drained { rows: 1 });
}

#[tokio::test]
async fn backs_off_after_store_failure() {
    let harness = Harness::new().await;
    harness.load(|_, _| succeed());
    let executors = harness.executors(1);
    let mut scheduler = scheduler(&harness, &executors, no_poll_options());
    harness.store.close().await;
    assert_eq!(scheduler.tick(harness.now()).await, Tick::Failed);
    let denied = scheduler.tick(harness.now()).await;
    assert!(matches!(denied, Tick::Denied(Reason::Store)), "{denied:?}");
    assert_eq!(executors.progress().claims(), 1);
    assert_eq!(executors.slots().free(), 1, "a failed claim releases its slots");
    harness.clock.advance(Duration::from_secs(1));
    assert_eq!(scheduler.tick(harness.now()).await, Tick::Failed);
}

#[tokio::test]
async fn unconfirmed_claim_recovers_after_lease_expiry() {
    for (loss, attempt) in [(CommitFault::BeforeCommit, 1), (CommitFault::AfterCommit, 2)] {
        let harness = Harness::new().await;
        harness.load(|_, _| succeed());
        let [id] = harness.enqueue(["a"]).await;
        let executors = harness.executors(1);
        let mut scheduler = scheduler(&harness, &executors, no_poll_options());
        harness.store.inject_fault(loss);
        assert_eq!(scheduler.tick(harness.now()).await, Tick::Failed);
        assert_eq!(executors.slots().free(), 1);
        harness.clock.advance(executors.lease_duration() + Duration::from_secs(1));
        // The first claim after a failure is stale-only.
        while harness.detail(id).await.state != WorkState::Done {
            scheduler.tick(harness.now()).await;
            executors.idle().await;
        }
        assert_eq!(harness.detail(id).await.attempt, attempt, "{loss:?}");
    }
}

/// The rows are looked up by the claim's lease token.
#[tokio::test]
async fn unconfirmed_claim_is_released_before_lease_expiry() {
    for loss in CommitFault::ALL {
        let harness = Harness::new().await;
        harness.load(|_, _| succeed());
        let [id] = harness.enqueue(["a"]).await;
        let executors = harness.executors(1);
        let mut scheduler = scheduler(&harness, &executors, no_poll_options());
        harness.store.inject_fault(loss);
        assert_eq!(scheduler.tick(harness.now()).await, Tick::Failed);
        harness.clock.advance(executors.lease_duration() / 2);
        // The first claim after a failure is stale-only.
        for _ in 0..2 {
            scheduler.tick(harness.now()).await;
            executors.idle().await;
        }
        let row = harness.detail(id).await;
        assert_eq!((row.state, row.attempt), (WorkState::Done, 1), "{loss:?}");
    }
}

#[tokio::test]
async fn idle_scheduler_claims_only_when_notified() {
    let harness = Harness::new().await;
    let mut starts = harness.load(|_, _| succeed());
    let executors = harness.executors(4);
    let stop = CancellationToken::new();
    let task = env::spawn("scheduler", scheduler(&harness, &executors, no_poll_options()).run(stop.clone()));
    const EVENTS: u64 = 20;
    for _ in 0..EVENTS {
        harness.enqueue(["a"]).await;
        starts.recv().await.unwrap();
        executors.idle().await;
    }
    // One claim at startup, one per enqueue, and at most one per finish (which may promote a row). Freeing a slot
    // causes none.
    assert!(executors.progress().claims() <= 1 + 2 * EVENTS, "{} claims", executors.progress().claims());
    stop.cancel();
    task.await.unwrap();
}

/// Runs a scheduler until a row that fails once is done, and asserts that it did not poll during the retry delay.
async fn assert_retries_without_polling(
    harness: &Harness,
    executors: &Executors,
    starts: &mut mpsc::UnboundedReceiver<EventId>,
    id: WorkItemId,
) {
    let stop = CancellationToken::new();
    let task = env::spawn("scheduler", scheduler(harness, executors, no_poll_options()).run(stop.clone()));
    starts.recv().await.unwrap();
    starts.recv().await.unwrap();
    executors.idle().await;
    assert_eq!(harness.detail(id).await.state, WorkState::Done);
    assert!(executors.progress().claims() <= 8, "{} claims", executors.progress().claims());
    stop.cancel();
    task.await.unwrap();
}

#[tokio::test]
async fn delayed_row_is_claimed_when_due_without_polling() {
    let harness = Harness::with_system_clock().await;
    let mut starts = harness.load(|_, attempt| {
        if attempt == 1 {
            Step::Fail(FailureClass::Retry { delay: Some(Duration::from_millis(30)) })
        } else {
            succeed()
        }
    });
    let [id] = harness.enqueue(["a"]).await;
    let executors = harness.executors(1);
    assert_retries_without_polling(&harness, &executors, &mut starts, id).await;
}

#[tokio::test]
async fn backlog_is_drained_in_batches() {
    let harness = Harness::new().await;
    let mut starts = harness.load(|_, _| succeed());
    harness.enqueue(["event"; 200]).await;
    let executors = harness.executors(16);
    let stop = CancellationToken::new();
    let task = env::spawn("scheduler", scheduler(&harness, &executors, no_poll_options()).run(stop.clone()));
    for _ in 0..200 {
        starts.recv().await.unwrap();
    }
    stop.cancel();
    task.await.unwrap();
    executors.idle().await;
    assert_eq!(executors.progress().finishes(), 200);
    assert!(executors.progress().claims() < 100, "{} claims", executors.progress().claims());
}

#[tokio::test]
async fn unclaimable_overdue_row_does_not_mask_timer() {
    let mut harness = Harness::with_system_clock().await;
    harness.load(|_, _| Step::Fail(FailureClass::Retry { delay: Some(Duration::ZERO) }));
    let [overdue] = harness.enqueue(["overdue"]).await;
    let old_executors = harness.executors(1);
    harness.claim_into(&old_executors, 1).await;
    old_executors.idle().await;
    assert_eq!(harness.detail(overdue).await.state, WorkState::Delayed);
    // Unload the overdue row's generation.
    harness.generations = Generations::default();

    harness.install_next_generation().await;
    let mut starts = harness.load(|_, attempt| {
        if attempt == 1 {
            Step::Fail(FailureClass::Retry { delay: Some(Duration::from_millis(300)) })
        } else {
            succeed()
        }
    });
    let [id] = harness.enqueue(["a"]).await;
    let executors = harness.executors(2);
    assert_retries_without_polling(&harness, &executors, &mut starts, id).await;
}

#[tokio::test]
async fn released_rows_do_not_count_as_progress() {
    let harness = Harness::new().await;
    harness.load(|_, _| Step::Fail(FailureClass::NotRun));
    harness.enqueue(["a"]).await;
    let executors = harness.executors(2);
    let mut scheduler = scheduler(&harness, &executors, no_poll_options());
    for _ in 0..3 {
        harness.clock.advance(Duration::from_secs(1));
        assert_eq!(scheduler.tick(harness.now()).await, Tick::Drained { rows: 1 });
        executors.idle().await;
    }
    assert_eq!((executors.progress().last_progress_at(), executors.progress().finishes()), (Duration::ZERO, 0));
}

#[tokio::test]
async fn waiting_for_abandoned_rows_does_not_count_as_progress() {
    let harness = Harness::new().await;
    harness.load(|_, _| succeed());
    harness.enqueue(["a"]).await;
    let mut raw = forebay_store::testing::RawConnection::open_dir(&harness.directory().join("data")).await;
    raw.execute(
        "CREATE TRIGGER stuck BEFORE UPDATE ON work_item WHEN NEW.state <> 3 BEGIN SELECT RAISE(ABORT, ''); END",
    )
    .await;
    let executors = harness.executors(2);
    let mut scheduler = scheduler(&harness, &executors, no_poll_options());
    for _ in 0..3 {
        assert_eq!(scheduler.tick(harness.now()).await, Tick::Drained { rows: 1 });
        executors.idle().await;
        assert_eq!(scheduler.tick(harness.now()).await, Tick::Drained { rows: 0 });
        harness.clock.advance(executors.lease_duration() + Duration::from_secs(1));
    }
    assert_eq!(executors.progress().last_progress_at(), Duration::ZERO);

    // The row does not come back, as if another host had finished it.
    raw.execute("DELETE FROM work_item").await;
    harness.clock.advance(executors.lease_duration());
    scheduler.tick(harness.now()).await;
    assert_eq!(executors.progress().last_progress_at(), harness.env.clock.monotonic());
}

#[tokio::test]
async fn empty_queue_counts_as_progress_only_when_idle() {
    let harness = Harness::new().await;
    let latch = Arc::new(Semaphore::new(0));
    let flow_latch = Arc::clone(&latch);
    harness.load(move |_, _| Step::Wait(Arc::clone(&flow_latch)));
    harness.enqueue(["a"]).await;
    let executors = harness.executors(2);
    let mut scheduler = scheduler(&harness, &executors, no_poll_options());
    let mut progress_after = async |expected: Tick| {
        harness.clock.advance(Duration::from_secs(1));
        assert_eq!(scheduler.tick(harness.now()).await, expected);
        executors.progress().last_progress_at().as_secs()
    };
    assert_eq!(progress_after(Tick::Drained { rows: 1 }).await, 0);
    assert_eq!(progress_after(Tick::Drained { rows: 0 }).await, 0, "a row is still in flight");
    latch.add_permits(1);
    executors.idle().await;
    assert_eq!(executors.progress().last_progress_at().as_secs(), 2);
    assert_eq!(progress_after(Tick::Drained { rows: 0 }).await, 3);
}
