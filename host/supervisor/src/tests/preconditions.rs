//! Tests for stopping and restarting pools as their preconditions change.
//!
//! A pool stops while the schema has a gap, or during a coverage gap.

use std::sync::atomic::{self, AtomicBool};
use std::time::Duration;

use forebay_core::compat::CutoverStep;
use forebay_core::model::ids::HostId;
use forebay_core::model::queue::QueueClass;
use forebay_executor::compat::{LegacyParts, WorkItemClaims};
use forebay_platform::env;
use forebay_platform::env::wakeups::{Sleeper, without_timers};
use forebay_scheduler::ManualClaimResult;
use forebay_store::Store;
use forebay_store::testing::RawConnection;

use super::*;

async fn start_supervisor(harness: &Harness) -> Supervisor {
    start_with(harness, deps(harness)).await
}

async fn start_with(harness: &Harness, deps: SupervisorDeps) -> Supervisor {
    deactivate_placeholder(harness).await;
    let supervisor = Supervisor::start(options(), Vec::new(), deps).await.unwrap();
    supervisor.shared.reconciler.register_generation(
        &pack(),
        harness.generation,
        Arc::new(NoopFlow::new(Arc::new(manifest(FailedHeadPolicy::DEFAULT)))),
    );
    assert_eq!(supervisor.shared.pools.packs().len(), 1);
    supervisor
}

async fn tampering(harness: &Harness) -> RawConnection {
    RawConnection::open_dir(&harness.directory().join("data")).await
}

/// Enqueues an event and waits until it is done.
async fn process_event(harness: &Harness, body: &str) {
    let [id] = harness.enqueue([body]).await;
    while harness.detail(id).await.state != WorkState::Done {
        tokio::task::yield_now().await;
    }
}

/// Ticks the supervisor until `condition` holds.
async fn tick_until(supervisor: &Supervisor, description: &str, condition: impl Fn(&Supervisor) -> bool) {
    for _ in 0..1_000 {
        supervisor.tick().await;
        if condition(supervisor) {
            return;
        }
        env::sleep(Duration::from_millis(1)).await;
    }
    panic!("timed out waiting for {description}: {:?}", supervisor.findings());
}

/// Schema check.
#[tokio::test]
async fn schema_gap_stops_pool_until_fixed() {
    let harness = Harness::new().await;
    let supervisor = start_supervisor(&harness).await;
    process_event(&harness, "before").await;
    let mut tampering = tampering(&harness).await;
    tampering.execute("ALTER TABLE lane RENAME COLUMN head TO chief").await;
    supervisor.tick().await;
    assert!(supervisor.shared.pools.packs().is_empty());
    let reasons = critical(&supervisor);
    assert!(reasons[0].starts_with("a required table or column is missing ("), "{reasons:?}");
    assert!(supervisor.findings()[0].remedy.as_ref().unwrap().contains("forebay migrate"));
    tampering.execute("ALTER TABLE lane RENAME COLUMN chief TO head").await;
    tick_until(&supervisor, "the pool to restart", |supervisor| supervisor.shared.pools.packs().len() == 1).await;
    assert!(critical(&supervisor).is_empty(), "{:?}", supervisor.findings());
    process_event(&harness, "after").await;
    supervisor.drain().await;
}

/// The coverage check is per pack.
#[tokio::test]
async fn coverage_gap_stops_only_affected_pool_until_fixed() {
    let harness = Harness::new().await;
    let supervisor = start_supervisor(&harness).await;
    let other = "other".parse().unwrap();
    let flow = Arc::new(NoopFlow::new(Arc::new(manifest(FailedHeadPolicy::DEFAULT))));
    supervisor.shared.reconciler.register_generation(&other, GenerationNumber(1), flow);
    process_event(&harness, "covered").await;
    let mut tampering = tampering(&harness).await;
    tampering.execute("DELETE FROM work_item").await;
    tampering.execute("DELETE FROM work_item_counter").await;
    tick_until(&supervisor, "the pool to stop", |supervisor| supervisor.shared.pools.packs().len() == 1).await;
    assert!(supervisor.shared.pools.packs().contains(&other), "other pools keep running");
    let reasons = critical(&supervisor);
    assert!(reasons[0].starts_with("events of pack `github` have no run (1, the first is evt_"), "{reasons:?}");
    let pending_ids = harness.enqueue(["waits"]).await;
    supervisor.tick().await;
    assert_eq!(harness.detail(pending_ids[0]).await.state, WorkState::Ready, "the item must not be claimed");

    tampering.execute("DELETE FROM event WHERE ordinal * 16 + 1 NOT IN (SELECT ordinal FROM work_item)").await;
    tick_until(&supervisor, "the pool to restart", |supervisor| supervisor.shared.pools.packs().len() == 2).await;
    while harness.detail(pending_ids[0]).await.state != WorkState::Done {
        tokio::task::yield_now().await;
    }
    supervisor.drain().await;
}

/// A probe of the preconditions that fails, for example by a timeout or a lost connection, leaves a running pool
/// running and is retried.
#[tokio::test]
async fn unavailable_store_does_not_stop_pools() {
    let harness = Harness::new().await;
    let supervisor = start_supervisor(&harness).await;
    process_event(&harness, "before").await;
    let connections = harness.store.hold_read_pool().await;
    // Simulates a tick in which the probe succeeds but every later query times out.
    supervisor.check_preconditions().await;
    assert_eq!(supervisor.shared.pools.packs().len(), 1);
    drop(connections);
    supervisor.tick().await;
    assert_eq!(supervisor.shared.pools.packs().len(), 1);
    assert!(supervisor.shared.pools.preconditions().gaps().is_empty());
    harness.store.close().await;
    supervisor.tick().await;
    assert_eq!(supervisor.shared.pools.packs().len(), 1, "a store outage is not a confirmed gap");
    supervisor.drain().await;
}

/// An executor pool starts only after the host has confirmed the claim schema, its database privileges and the coverage
/// of the pack's Events.
#[tokio::test]
async fn nothing_is_claimed_before_checks_pass() {
    let harness = Harness::new().await;
    let supervisor = Supervisor::new(options(), deps(&harness));
    let flow = Arc::new(NoopFlow::new(Arc::new(manifest(FailedHeadPolicy::DEFAULT))));
    supervisor.shared.reconciler.register_generation(&pack(), harness.generation, flow);
    let [id] = harness.enqueue(["a"]).await;
    assert!(supervisor.shared.pools.packs().is_empty());
    let reason = "pack `github` is waiting for the schema, privilege and coverage checks";
    assert_eq!(critical(&supervisor), [reason]);
    assert_eq!(supervisor.run_next(&pack(), id, QueueClass::Default).await, None);
    supervisor.check_preconditions().await;
    assert_eq!(supervisor.shared.pools.packs().len(), 1);
    while harness.detail(id).await.state != WorkState::Done {
        tokio::task::yield_now().await;
    }
    assert_eq!(supervisor.run_next(&pack(), id, QueueClass::Default).await, Some(ManualClaimResult::NotClaimable));
    supervisor.drain().await;
}

#[tokio::test]
async fn incomplete_coverage_scan_wakes_the_patrol() {
    let harness = Harness::new().await;
    let supervisor = Supervisor::new(options(), deps(&harness));
    harness.enqueue(["a", "b"]).await;
    // The scan goes by ordinals, so a gap stands in for many Events.
    let spread = "UPDATE event SET ordinal = ordinal + 1000000 WHERE ordinal = (SELECT max(ordinal) FROM event)";
    tampering(&harness).await.execute(spread).await;
    tokio::time::pause();
    let patrol = Sleeper::new(pause_patrol(&supervisor));
    without_timers(supervisor.check_preconditions()).await;
    assert!(patrol.finish());
}

#[tokio::test]
async fn legacy_mode_stops_the_pool_but_keeps_the_host_ready() {
    let harness = Harness::new().await;
    let supervisor = start_supervisor(&harness).await;
    harness.store.cutover().cut_over(&pack(), CutoverStep::Start, None, &harness.env).await.unwrap();
    harness.enqueue(["for a legacy worker"]).await;
    supervisor.tick().await;
    assert!(supervisor.shared.pools.packs().is_empty());
    assert!(critical(&supervisor).is_empty(), "{:?}", supervisor.findings());
    harness.store.cutover().cut_over(&pack(), CutoverStep::Backfill, None, &harness.env).await.unwrap();
    tick_until(&supervisor, "the pool to restart", |supervisor| supervisor.shared.pools.packs().len() == 1).await;
    process_event(&harness, "after").await;
    supervisor.drain().await;
}

struct CustomClaims {
    store: Store,
    is_scoped: AtomicBool,
}

impl WorkItemClaims for CustomClaims {
    fn repository(&self) -> &Store {
        &self.store
    }

    fn honors_work_types(&self) -> bool {
        self.is_scoped.load(atomic::Ordering::Relaxed)
    }
}

#[tokio::test]
async fn service_that_ignores_work_types_stops_the_pool() {
    let harness = Harness::new().await;
    let claims = Arc::new(CustomClaims { store: harness.store.clone(), is_scoped: AtomicBool::new(true) });
    let (repository, owner) = (harness.store.clone(), HostId::from_bytes([1; 16]));
    let parts = LegacyParts { claims: Arc::clone(&claims) as _, loader: None, repository, owner, distributed: false };
    let supervisor = start_with(&harness, SupervisorDeps { service: parts.build().unwrap(), ..deps(&harness) }).await;
    process_event(&harness, "under the scheduler lease").await;
    claims.is_scoped.store(false, atomic::Ordering::Relaxed);
    tick_until(&supervisor, "the pool to stop", |supervisor| supervisor.shared.pools.packs().is_empty()).await;
    assert!(critical(&supervisor)[0].contains("does not honour work types"));
    supervisor.drain().await;
}
