//! Tests for supervisor startup, readiness and failure isolation between packs.

mod preconditions;
mod preview;
mod retention;
mod rollout;
mod verify;
mod wakeups;

use std::sync::Arc;

use bytes::Bytes;
use forebay_admission::RouteTable;
use forebay_core::health::Finding;
use forebay_core::model::generation::UnstartedRuns;
use forebay_core::model::pack::{FailedHeadPolicy, GenerationNumber, Manifest};
use forebay_core::model::work_item::WorkState;
use forebay_executor::service::WorkItemService;
use forebay_executor::stubs::{DisabledTransport, NoopFlow};
use forebay_executor::testing::{Harness, manifest};
use forebay_platform::env;
use forebay_platform::job::Job;
use forebay_publisher::StepLanes;
use forebay_store::testing::{pack, tenant};
use forebay_wasm::{CompileLimits, GuestHost, GuestOptions, PackFile};
use tokio::runtime::Handle;

use super::{Patrol, SuperviseError, SuperviseOptions, Supervisor, SupervisorDeps};

fn options() -> SuperviseOptions {
    SuperviseOptions { tenants: [(tenant(), 1)].into_iter().collect(), ..SuperviseOptions::default() }
}

fn deps(harness: &Harness) -> SupervisorDeps {
    let guests = GuestOptions {
        cache_dir: forebay_builder::testing::shared_cache(),
        instances_max: 4,
        parked_max: 0,
        time_slices_max: 2,
        memory_bytes_max: 64 * 1024 * 1024,
        budget_bytes: 1 << 30,
        compile_limits: CompileLimits::DEFAULT,
    };
    SupervisorDeps {
        resources: Arc::clone(harness.tenants.resources()),
        credentials: Arc::clone(harness.tenants.credentials()),
        store: harness.store.clone(),
        service: WorkItemService::new(harness.store.clone()),
        guests: GuestHost::start(guests, harness.env.clone()).unwrap(),
        routes: RouteTable::empty(),
        env: harness.env.clone(),
        caller: Arc::new(DisabledTransport),
        residents: forebay_executor::Residents::new(Default::default(), harness.env.clone()),
        lanes: StepLanes::new([], harness.store.clone()),
        databases: None,
        guest_runtime: Handle::current(),
    }
}

/// Waits as between two ticks. Returns `true` if the next has become due, even though nothing has changed.
async fn pause_patrol(supervisor: &Supervisor) -> bool {
    let due_at = env::deadline(forebay_store::Store::QUIET_POLL_INTERVAL);
    let mut patrol = Patrol { supervisor: supervisor.clone(), due_at };
    patrol.pause(options().reconcile_interval).await;
    env::has_passed(patrol.due_at)
}

/// Deactivates the harness's placeholder pack, which has no valid component.
async fn deactivate_placeholder(harness: &Harness) {
    harness.store.packs().activate(&pack(), None, None, UnstartedRuns::Move, harness.now()).await.unwrap();
}

/// Returns a pack file with an invalid component.
fn unloadable_pack(name: &str, route: &str) -> PackFile {
    let mut manifest = Manifest { name: name.parse().unwrap(), ..manifest(FailedHeadPolicy::DEFAULT) };
    manifest.routes[0].path = route.parse().unwrap();
    let manifest_text = format!(
        "name = \"{name}\"\nversion = \"1.0.0\"\n[build]\nkind = \"rust\"\n\
         [[routes]]\npath = \"{route}\"\nverify = \"plain\"\ndedup_key = \"none\"\n"
    );
    PackFile {
        manifest,
        manifest_text,
        component: Bytes::from_static(b"not a component"),
        digest: [u8::try_from(name.len()).unwrap(); 32],
    }
}

#[tokio::test]
async fn route_conflict_fails_startup_before_install() {
    let harness = Harness::new().await;
    let before = harness.store.packs().serving_generations().await.unwrap().len();
    let packs = vec![unloadable_pack("one", "same"), unloadable_pack("other", "same")];
    let error = Supervisor::start(options(), packs, deps(&harness)).await.err().unwrap();
    assert!(
        matches!(&error, SuperviseError::Conflict(conflict) if conflict.to_string().contains("route `same`")),
        "{error}"
    );
    assert_eq!(harness.store.packs().serving_generations().await.unwrap().len(), before);
}

#[tokio::test]
async fn duplicate_pack_fails_startup() {
    let harness = Harness::new().await;
    let packs = vec![unloadable_pack("one", "a"), unloadable_pack("one", "b")];
    let error = Supervisor::start(options(), packs, deps(&harness)).await.err().unwrap();
    assert!(matches!(error, SuperviseError::DuplicatePack(_)), "{error}");
}

#[tokio::test]
async fn unloadable_pack_is_reported_and_isolated() {
    let harness = Harness::new().await;
    deactivate_placeholder(&harness).await;
    let supervisor = Supervisor::start(options(), vec![unloadable_pack("broken", "b")], deps(&harness)).await.unwrap();
    assert_eq!(critical(&supervisor), ["generation 1 of pack `broken` is still being loaded"]);
    while critical(&supervisor)[0].ends_with("is still being loaded") {
        tokio::task::yield_now().await;
    }
    let reasons = critical(&supervisor);
    assert!(reasons[0].starts_with("generation 1 of pack `broken` could not be loaded: "), "{reasons:?}");

    let native = Arc::new(NoopFlow::new(Arc::new(manifest(FailedHeadPolicy::DEFAULT))));
    supervisor.shared.reconciler.register_generation(&pack(), harness.generation, native);
    let [id] = harness.enqueue(["a"]).await;
    while harness.detail(id).await.state != WorkState::Done {
        tokio::task::yield_now().await;
    }
    supervisor.drain().await;
}

#[tokio::test]
async fn replay_reloads_generation() {
    let harness = Harness::new().await;
    deactivate_placeholder(&harness).await;
    let supervisor = Supervisor::new(options(), deps(&harness));
    supervisor.shared.reconciler.reconcile().await.unwrap();
    assert!(critical(&supervisor).is_empty(), "the generation is unreferenced");
    harness.enqueue(["a"]).await;
    for _ in 0..2 {
        supervisor.request_load(&pack(), harness.generation);
        supervisor.shared.reconciler.reconcile().await.unwrap();
        // The placeholder pack cannot be loaded, so each attempt shows up as a readiness failure.
        while critical(&supervisor).is_empty() {
            tokio::task::yield_now().await;
        }
        assert!(critical(&supervisor)[0].contains("could not be loaded"));
    }
    supervisor.drain().await;
}

#[tokio::test]
async fn loading_a_further_generation_does_not_affect_readiness() {
    let harness = Harness::new().await;
    let reconciler = Arc::clone(&Supervisor::new(options(), deps(&harness)).shared.reconciler);
    let native = Arc::new(NoopFlow::new(Arc::new(manifest(FailedHeadPolicy::DEFAULT))));
    reconciler.reconcile().await.unwrap();
    assert_eq!(reconciler.findings().len(), 1);
    reconciler.register_generation(&pack(), GenerationNumber(7), native);
    assert_eq!(reconciler.findings(), []);
}

#[tokio::test]
async fn generation_that_cannot_be_read_keeps_host_unready() {
    let harness = Harness::new().await;
    deactivate_placeholder(&harness).await;
    let mut raw = forebay_store::testing::RawConnection::open_dir(&harness.directory().join("data")).await;
    let supervisor = Supervisor::new(options(), deps(&harness));
    supervisor.rollouts().stage(unloadable_pack("unread", "u"), forebay_store::InstallMode::Active).await.unwrap();
    raw.execute("DROP TABLE component_chunk").await;
    // Each reconciliation starts a load, unless the previous one is still running.
    for _ in 0..20 {
        supervisor.shared.reconciler.reconcile().await.unwrap();
        for _ in 0..5 {
            harness.store.probe().await.unwrap();
            assert_eq!(critical(&supervisor), ["generation 1 of pack `unread` is still being loaded"]);
        }
    }
    supervisor.drain().await;
}

#[tokio::test]
async fn later_generation_joins_existing_pool() {
    let harness = Harness::new().await;
    let supervisor = Supervisor::new(options(), deps(&harness));
    let native = || Arc::new(NoopFlow::new(Arc::new(manifest(FailedHeadPolicy::DEFAULT))));
    supervisor.shared.reconciler.register_generation(&pack(), GenerationNumber(7), native());
    assert!(supervisor.shared.pools.packs().is_empty(), "the store checks have not run yet");
    let [id] = harness.enqueue(["a"]).await;
    supervisor.tick().await;
    assert_eq!(harness.detail(id).await.state, WorkState::Ready, "the item's generation is not loaded");
    supervisor.shared.reconciler.register_generation(&pack(), harness.generation, native());
    assert_eq!(supervisor.shared.pools.packs().len(), 1);
    while harness.detail(id).await.state != WorkState::Done {
        tokio::task::yield_now().await;
    }
    supervisor.drain().await;
}

#[tokio::test]
async fn intake_only_host_is_ready_and_claims_nothing() {
    let harness = Harness::new().await;
    let mut options = options();
    options.execute.slots = 0;
    let supervisor = Supervisor::new(options.clone(), deps(&harness));
    let native = || Arc::new(NoopFlow::new(Arc::new(manifest(FailedHeadPolicy::DEFAULT))));
    supervisor.shared.reconciler.register_generation(&pack(), harness.generation, native());
    let [id] = harness.enqueue(["a"]).await;
    supervisor.maintain_pools().await;
    assert!(supervisor.shared.pools.packs().is_empty(), "an intake-only host starts no pool");
    assert!(critical(&supervisor).is_empty(), "{:?}", supervisor.findings());

    options.execute.slots = 1;
    let running_host = Supervisor::new(options, deps(&harness));
    running_host.shared.reconciler.register_generation(&pack(), harness.generation, native());
    running_host.check_preconditions().await;
    while harness.detail(id).await.state != WorkState::Done {
        tokio::task::yield_now().await;
    }
    running_host.drain().await;
    supervisor.drain().await;
}

/// Returns the reasons why the supervisor makes its host unready.
fn critical(supervisor: &Supervisor) -> Vec<String> {
    supervisor.findings().into_iter().filter(Finding::is_critical).map(|finding| finding.detail).collect()
}
