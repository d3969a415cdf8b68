//! Tests that the supervisor's tasks are woken directly.
//!
//! Services also poll in case a wakeup is lost (A11 in `ARCHITECTURE.md`), so these tests use no timer or poll that
//! could hide the loss.

use forebay_platform::env::wakeups::{Sleeper, without_timers};
use forebay_store::ErasureSelector;

use super::*;
use crate::erasure::{self, Erasures};

fn register(supervisor: &Supervisor, generation: GenerationNumber) {
    let flow = Arc::new(NoopFlow::new(Arc::new(manifest(FailedHeadPolicy::DEFAULT))));
    supervisor.shared.reconciler.register_generation(&pack(), generation, flow);
}

#[tokio::test]
async fn request_wakes_the_patrol_and_the_schedules() {
    let harness = Harness::new().await;
    let supervisor = Supervisor::new(options(), deps(&harness));
    tokio::time::pause();
    let patrol = Sleeper::new(pause_patrol(&supervisor));
    supervisor.request_load(&pack(), harness.generation);
    assert!(patrol.finish());

    let patrol = Sleeper::new(pause_patrol(&supervisor));
    let schedules = Sleeper::new(supervisor.shared.restart_schedules.notified());
    supervisor.reconcile_everything();
    assert!(patrol.finish());
    schedules.finish();
}

#[tokio::test]
async fn new_work_wakes_the_reconciler() {
    let harness = Harness::new().await;
    let supervisor = Supervisor::new(options(), deps(&harness));
    harness.store.surveys().take().await.unwrap();
    tokio::time::pause();
    let reconciler = Sleeper::new(Arc::clone(&supervisor.shared.reconciler).follow_work());
    without_timers(harness.enqueue(["a"])).await;
    assert!(reconciler.is_woken());
}

#[tokio::test]
async fn loaded_generation_wakes_its_pool() {
    let harness = Harness::new().await;
    let supervisor = Supervisor::new(options(), deps(&harness));
    supervisor.shared.pools.serve([pack()].into());
    supervisor.check_preconditions().await;
    assert_eq!(supervisor.shared.pools.packs(), [pack()]);
    tokio::time::pause();
    without_timers(async {
        let [id] = harness.enqueue(["a"]).await;
        // The scheduler finds that nothing is loaded.
        tokio::task::yield_now().await;
        register(&supervisor, harness.generation);
        while harness.detail(id).await.state != WorkState::Done {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

#[tokio::test]
async fn loaded_generation_wakes_the_pollers() {
    let harness = Harness::new().await;
    let supervisor = Supervisor::new(options(), deps(&harness));
    tokio::time::pause();
    harness.store.assert_wakes_pollers(async { register(&supervisor, harness.generation) }).await;
}

#[tokio::test]
async fn begun_erasure_wakes_its_task() {
    let harness = Harness::new().await;
    let [id] = harness.enqueue(["a"]).await;
    tokio::time::pause();
    let task = Sleeper::new(Erasures(harness.store.clone()).repeat_after(erasure::POLL_INTERVAL));
    without_timers(harness.store.retention().begin_erasure(&ErasureSelector::Run(None, id))).await.unwrap();
    assert!(task.is_woken());
}
