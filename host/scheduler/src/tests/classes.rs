//! Tests of how a pack's executors are divided among the queue classes `interactive`, `default` and `bulk`.

use std::task::Poll;

use forebay_core::lanes::{Profile, Shape};
use forebay_core::model::queue::QueueClass;

use super::*;
use forebay_executor::ExecuteOptions;
use forebay_executor::testing::mixed_manifest;

/// Returns executors for a pack that admits all classes and whose flow never finishes.
fn busy_executors(harness: &Harness, slots: u32, profile: Profile) -> Executors {
    harness.load_with_manifest(mixed_manifest(), |_, _| Step::Hang);
    Executors::new(harness.deps(ExecuteOptions { slots, profile, ..ExecuteOptions::default() }))
}

fn free_slots(executors: &Executors) -> [u32; Shape::COUNT] {
    let layout = executors.layout();
    Shape::ALL.map(|shape| executors.slots().free_for(&layout, shape))
}

/// Before reading candidates, the scheduler picks one executor shape and reserves only that shape's free slots. It
/// never reserves slots of other shapes only to release them.
#[tokio::test]
async fn claim_reserves_only_slots_of_its_shape() {
    let harness = Harness::new().await;
    let executors = busy_executors(&harness, 16, Profile::DefaultHeavy);
    let mut scheduler = scheduler(&harness, &executors, no_poll_options());
    let mut lock = harness.raw_connection().await;
    for expected in [[0, 0, 4, 8], [4, 0, 0, 8], [4, 0, 4, 0]] {
        assert_eq!(free_slots(&executors), [4, 0, 4, 8]);
        // Otherwise the writer could answer before the first poll returns.
        lock.execute("BEGIN IMMEDIATE").await;
        {
            let mut tick = std::pin::pin!(scheduler.tick(harness.now()));
            let first_poll = futures_util::poll!(tick.as_mut());
            assert_eq!(first_poll, Poll::Pending, "the claim should be in flight");
            assert_eq!(free_slots(&executors), expected);
            lock.execute("ROLLBACK").await;
            let result = tick.await;
            assert!(matches!(result, Tick::ShapeDrained { rows: 0 } | Tick::Drained { rows: 0 }), "{result:?}");
        }
        // Expire the empty-class marks so that the next shape is not skipped.
        harness.clock.advance(Duration::from_secs(1));
    }
}

#[tokio::test]
async fn empty_shape_consumes_no_budget() {
    let harness = Harness::new().await;
    let executors = busy_executors(&harness, 16, Profile::Reserved);
    harness.enqueue_with_class(QueueClass::Bulk, 40).await;
    let budget = ClaimOptions { max_processing_rows: NonZeroU32::new(4), ..no_poll_options() };
    let mut scheduler = scheduler(&harness, &executors, budget);
    assert_eq!(scheduler.tick(harness.now()).await, Tick::ShapeDrained { rows: 0 });
    assert_eq!(scheduler.tick(harness.now()).await, Tick::Full { rows: 4 });
    assert_eq!(scheduler.tick(harness.now()).await, Tick::Denied(Reason::BudgetExhausted));
}

#[tokio::test]
async fn bulk_backlog_leaves_quarter_of_slots_for_interactive() {
    for (profile, bulk_rows) in [(Profile::Reserved, 12), (Profile::DefaultHeavy, 12)] {
        let harness = Harness::new().await;
        let executors = busy_executors(&harness, 16, profile);
        harness.enqueue_with_class(QueueClass::Bulk, 100).await;
        let mut scheduler = scheduler(&harness, &executors, no_poll_options());
        while !matches!(scheduler.tick(harness.now()).await, Tick::Denied(_)) {}
        assert_eq!(executors.slots().in_use(), bulk_rows, "{profile:?}");

        let fresh = harness.enqueue_with_class(QueueClass::Interactive, 4).await;
        harness.clock.advance(Duration::from_secs(1));
        assert_eq!(scheduler.tick(harness.now()).await, Tick::Full { rows: 4 });
        for id in fresh {
            assert_eq!(harness.detail(id).await.state, WorkState::Processing);
        }
    }
}

#[tokio::test]
async fn interactive_flood_leaves_quarter_of_slots_for_bulk() {
    for profile in [Profile::Reserved, Profile::DefaultHeavy] {
        let harness = Harness::new().await;
        let executors = busy_executors(&harness, 16, profile);
        harness.enqueue_with_class(QueueClass::Interactive, 100).await;
        let bulk = harness.enqueue_with_class(QueueClass::Bulk, 4).await;
        let mut scheduler = scheduler(&harness, &executors, no_poll_options());
        while !matches!(scheduler.tick(harness.now()).await, Tick::Denied(_)) {}
        assert_eq!(executors.slots().in_use(), 16, "{profile:?}");
        for id in bulk {
            assert_eq!(harness.detail(id).await.state, WorkState::Processing, "{profile:?}");
        }
    }
}

#[tokio::test]
async fn shape_falls_back_when_preferred_class_is_empty() {
    let harness = Harness::new().await;
    let executors = busy_executors(&harness, 16, Profile::DefaultHeavy);
    harness.enqueue_with_class(QueueClass::Interactive, 100).await;
    let mut scheduler = scheduler(&harness, &executors, no_poll_options());
    while !matches!(scheduler.tick(harness.now()).await, Tick::Denied(_)) {}
    assert_eq!(free_slots(&executors), [0; Shape::COUNT], "no slot stays idle waiting for bulk work");
}

/// Interactive work starts without waiting for a bulk slot to be freed.
#[tokio::test]
async fn interactive_enqueue_wakes_scheduler_under_bulk_load() {
    let harness = Harness::with_system_clock().await;
    let executors = busy_executors(&harness, 4, Profile::Reserved);
    let mut starts = harness.load_with_manifest(mixed_manifest(), |_, _| Step::Hang);
    harness.enqueue_with_class(QueueClass::Bulk, 100).await;
    let stop = CancellationToken::new();
    let task = env::spawn("scheduler", scheduler(&harness, &executors, no_poll_options()).run(stop.clone()));
    for _ in 0..3 {
        starts.recv().await.unwrap();
    }
    harness.enqueue_with_class(QueueClass::Interactive, 1).await;
    starts.recv().await.unwrap();
    stop.cancel();
    task.await.unwrap();
    assert_eq!(executors.slots().free(), 0);
}
