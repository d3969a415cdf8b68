//! Tests of streaks and handoffs, which continue an ordering lane without another claim.
//!
//! In a *streak*, an executor also executes the rows behind its own, the *followers*, and commits them together. In a
//! *handoff*, a row's commit also claims the next row of the same source.

use forebay_core::model::event::Event;
use forebay_core::model::pack::{Coalescing, FailedHeadPolicy};

use super::*;
use crate::{HostPressure, PressureLevel};
use forebay_executor::testing::manifest;

/// Runs one claim on a lane of four events, and returns the state and attempt count of each.
async fn run_with_third(third: fn() -> Step) -> Vec<(WorkState, u32)> {
    let harness = Harness::new().await;
    harness.load(move |event, _| if event.body == "third" { third() } else { succeed() });
    let ids = harness.enqueue_in_lane("repo", ["first", "second", "third", "fourth"]).await;
    let executors = harness.executors(1);
    scheduler(&harness, &executors, no_poll_options()).tick(harness.now()).await;
    executors.idle().await;
    let mut states = Vec::new();
    for id in ids {
        let detail = harness.detail(id).await;
        states.push((detail.state, detail.attempt));
    }
    states
}

/// The owner of an ordering lane's head may execute the items behind the head, and finish them in the head's
/// transaction. Those items are never claimable in the meantime.
#[tokio::test]
async fn deep_lane_runs_in_order_with_few_commits() {
    let harness = Harness::new().await;
    let mut starts = harness.load(|_, _| succeed());
    let ids = harness.enqueue_in_lane("repo", ["event"; 200]).await;
    let executors = harness.executors(4);
    let mut scheduler = scheduler(&harness, &executors, no_poll_options());
    let before = harness.store.attempts_and_conflicts().0;
    // Streaks of 9, 17, 33, 64, 64 and 13 items.
    for _ in 0..6 {
        assert_eq!(scheduler.tick(harness.now()).await, Tick::Drained { rows: 1 });
        executors.idle().await;
    }
    assert_eq!(harness.store.attempts_and_conflicts().0 - before, 12);
    for id in ids {
        let detail = harness.detail(id).await;
        assert_eq!((detail.state, detail.event_id), (WorkState::Done, starts.try_recv().unwrap()));
    }
    assert!(starts.is_empty());
}

#[tokio::test]
async fn failing_or_slow_follower_does_not_affect_earlier_items() {
    let (done, blocked) = ((WorkState::Done, 1), (WorkState::Blocked, 0));
    assert_eq!(run_with_third(|| Step::Ignore).await, [done; 4]);
    assert_eq!(run_with_third(|| Step::Panic).await, [done, done, (WorkState::Delayed, 1), blocked]);
    assert_eq!(run_with_third(|| Step::Hang).await, [done, done, (WorkState::Ready, 0), blocked]);
}

/// An executor goes on to the next item of its ordering lane only while the scheduler's limiter admits fresh rows.
#[tokio::test]
async fn pressure_that_arises_during_an_execution_stops_streaks_and_handoffs() {
    let normal = HostPressure::default();
    let stale_only = HostPressure { pool: PressureLevel::Exhausted, ..normal };
    let denied = HostPressure { disk: PressureLevel::Exhausted, ..normal };
    for coalescing in [Coalescing::None, Coalescing::LatestBySource] {
        for (host, expected) in [(normal, WorkState::Done), (stale_only, WorkState::Ready), (denied, WorkState::Ready)]
        {
            let (harness, handle) = (Harness::new().await, SchedulerHandle::default());
            let (mut manifest, probes) = (manifest(FailedHeadPolicy::DEFAULT), handle.clone());
            manifest.routes[0].coalescing = coalescing;
            harness.load_with_manifest(manifest, move |_: &Event, _| {
                probes.set_host_pressure(host);
                succeed()
            });
            let [_, next] = if coalescing == Coalescing::None {
                harness.enqueue_in_lane("repo", ["head", "next"]).await
            } else {
                harness.enqueue_coalescing("repo", ["head", "next"]).await
            };
            let executors = harness.executors(1);
            scheduler_with_handle(&handle, &harness, &executors, no_poll_options()).tick(harness.now()).await;
            executors.idle().await;
            assert_eq!(harness.detail(next).await.state, expected, "{coalescing:?} under {host:?}");
        }
    }
}

#[tokio::test]
async fn discarded_followers_are_counted_once() {
    let harness = Harness::new().await;
    let starts = harness.load(|_, _| succeed());
    harness.enqueue_in_lane("repo", ["event"; 4]).await;
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let executors = ::metrics::with_local_recorder(&recorder, || harness.executors(1));
    let mut scheduler = scheduler(&harness, &executors, no_poll_options());
    let reject_followers = "CREATE TRIGGER rejected BEFORE UPDATE ON work_item WHEN OLD.state = 0 AND NEW.state = 4 \
                            BEGIN SELECT RAISE(ABORT, 'value too large'); END";
    for statement in [reject_followers, "DROP TRIGGER rejected"] {
        harness.raw_connection().await.execute(statement).await;
        scheduler.tick(harness.now()).await;
        executors.idle().await;
    }
    assert_eq!((starts.len(), executors.progress().finishes()), (7, 4));
    let rendered = recorder.handle().render();
    assert!(rendered.contains("outcome=\"succeeded\"} 4\n"), "{rendered}");
}
