//! Tests for scheduler restarts and pool shutdown, against a real store.

use std::time::Duration;

use forebay_core::model::failure::FailureClass;
use forebay_core::model::work_item::WorkState;
use forebay_executor::ExecuteOptions;
use forebay_executor::testing::{Harness, Step, succeed};
use forebay_scheduler::{ClaimOptions, HostPressure, ProbeStatus};
use forebay_store::testing::pack;

use super::Pool;

fn pool(harness: &Harness, slots: u32) -> Pool {
    Pool::start(ClaimOptions::default(), harness.deps(ExecuteOptions { slots, ..ExecuteOptions::default() }))
}

/// Queue contents never create, stop or rebuild a scheduler.
#[tokio::test]
async fn blocked_and_delayed_rows_do_not_trigger_rebuild() {
    let harness = Harness::new().await;
    let mut starts = harness.load(|_, _| Step::Fail(FailureClass::Deadline));
    let [head, follower] = harness.enqueue_in_lane("pr-1", ["head", "behind"]).await;
    let mut pool = pool(&harness, 2);
    let first = pool.scheduler.id();
    starts.recv().await.unwrap();
    pool.executors().idle().await;
    assert_eq!(harness.detail(head).await.state, WorkState::Delayed);
    assert_eq!(harness.detail(follower).await.state, WorkState::Blocked);
    for _ in 0..3 {
        pool.ensure_running(&ClaimOptions::default());
    }
    assert_eq!(pool.scheduler.id(), first);
    pool.drain(Duration::ZERO).await;
}

#[tokio::test]
async fn dead_scheduler_is_rebuilt() {
    let harness = Harness::new().await;
    let mut starts = harness.load(|_, _| succeed());
    let mut pool = pool(&harness, 2);
    let first = pool.scheduler.id();
    pool.scheduler.abort();
    let check = |pool: &Pool| pool.check(&pack(), Duration::ZERO, Duration::MAX);
    while check(&pool).is_none() {
        tokio::task::yield_now().await;
    }
    assert_eq!(check(&pool).unwrap().detail, "claim scheduler for pack `github` is not running");
    harness.enqueue(["a"]).await;
    pool.ensure_running(&ClaimOptions::default());
    assert_ne!(pool.scheduler.id(), first);
    assert_eq!(check(&pool), None);
    starts.recv().await.unwrap();
    pool.drain(Duration::from_secs(10)).await;
}

#[tokio::test]
async fn scheduler_is_rebuilt_only_when_config_changes() {
    let harness = Harness::new().await;
    let mut starts = harness.load(|_, _| succeed());
    let mut pool = pool(&harness, 2);
    let first = pool.scheduler.id();
    let new_options = ClaimOptions { poll: Duration::from_secs(3), ..ClaimOptions::default() };
    assert!(ClaimOptions::default().has_same_settings(&ClaimOptions::default()));
    assert!(!ClaimOptions::default().has_same_settings(&new_options));
    pool.ensure_running(&ClaimOptions::default());
    assert_eq!(pool.scheduler.id(), first);
    // The old scheduler must exit first, because a pack has only one at a time.
    pool.ensure_running(&new_options);
    while !pool.scheduler.is_finished() {
        tokio::task::yield_now().await;
    }
    pool.ensure_running(&new_options);
    let second = pool.scheduler.id();
    assert_ne!(second, first);
    pool.ensure_running(&new_options);
    assert_eq!(pool.scheduler.id(), second);
    harness.enqueue(["a"]).await;
    starts.recv().await.unwrap();
    pool.drain(Duration::from_secs(10)).await;
}

#[tokio::test]
async fn pool_survives_failed_probe_and_resumes() {
    let harness = Harness::new().await;
    let mut starts = harness.load(|_, _| succeed());
    let mut pool = pool(&harness, 2);
    let first = pool.scheduler.id();
    pool.handle.set_host_pressure(HostPressure { probe: ProbeStatus::Failed, ..HostPressure::default() });
    pool.ensure_running(&ClaimOptions::default());
    assert_eq!(pool.scheduler.id(), first);
    assert!(!pool.scheduler.is_finished());
    harness.enqueue(["a"]).await;
    pool.handle.set_host_pressure(HostPressure::default());
    starts.recv().await.unwrap();
    pool.drain(Duration::from_secs(10)).await;
}

/// If an executor panics in host or guest code, its rows are finalized or released, and only its slot restarts.
#[tokio::test]
async fn flow_panic_does_not_affect_scheduler_or_other_items() {
    let harness = Harness::new().await;
    let mut starts = harness.load(|event, _| if event.body == "bad" { Step::Panic } else { succeed() });
    let pool = pool(&harness, 1);
    let first = pool.scheduler.id();
    let [bad, good] = harness.enqueue(["bad", "good"]).await;
    starts.recv().await.unwrap();
    starts.recv().await.unwrap();
    pool.executors().idle().await;
    assert_eq!(harness.detail(bad).await.failures, 1);
    assert_eq!(harness.detail(good).await.state, WorkState::Done);
    assert_eq!(pool.scheduler.id(), first);
    assert!(!pool.scheduler.is_finished());
    pool.drain(Duration::ZERO).await;
}

#[tokio::test]
async fn pool_that_only_requeues_is_not_ready() {
    let harness = Harness::new().await;
    let mut starts = harness.load(|_, _| Step::Fail(FailureClass::NotRun));
    let pool = pool(&harness, 1);
    harness.enqueue(["a"]).await;
    starts.recv().await.unwrap();
    // Shorter than the lease, so the row is not reclaimed.
    let stall = Duration::from_secs(10);
    harness.clock.advance(stall + Duration::from_secs(1));
    starts.recv().await.unwrap();
    starts.recv().await.unwrap();
    let now = harness.env.clock.monotonic();
    let reason = pool.check(&pack(), now, stall).unwrap().detail;
    assert_eq!(reason, "pack `github` has made no progress for 11 s");
    pool.drain(Duration::ZERO).await;
}

#[tokio::test]
async fn drain_releases_unfinished_items() {
    let harness = Harness::new().await;
    let mut starts = harness.load(|_, _| Step::Hang);
    let ids = harness.enqueue(["a", "b", "c"]).await;
    let pool = pool(&harness, 2);
    starts.recv().await.unwrap();
    starts.recv().await.unwrap();
    pool.drain(Duration::ZERO).await;
    for id in ids {
        let row = harness.detail(id).await;
        assert_eq!((row.state, row.failures), (WorkState::Ready, 0));
    }
}
