//! Tests for online rollouts, using real guests.

use bytes::Bytes;
use forebay_admission::RouteTable;
use forebay_api::Activation;
use forebay_builder::testing::example;
use forebay_core::model::generation::UnstartedRuns;
use forebay_core::model::names::PackName;
use forebay_executor::service::WorkItemService;
use forebay_store::testing::Fixture;
use forebay_store::{EnqueueOutcome, NewEvent, Webhook};
use forebay_testkit::{apply, only_mariadb};

use super::*;
use crate::{InstalledPack, RolloutError};

/// A single host with a store, a guest engine and a supervisor.
pub(super) struct TestHost {
    pub(super) fixture: Fixture,
    pub(super) supervisor: Supervisor,
    guests: GuestHost,
}

pub(super) fn hostile() -> PackName {
    "hostile".parse().unwrap()
}

/// Returns the example pack with version `0.1.{number}`, which gives it a distinct digest.
pub(super) fn version(number: u32) -> Bytes {
    with_manifest(|text| text.replace("0.1.0", &format!("0.1.{number}")))
}

pub(super) fn with_manifest(edit: impl FnOnce(String) -> String) -> Bytes {
    let pack = example("hostile");
    PackFile::encode(&edit(pack.manifest_text), &pack.component).unwrap().into()
}

impl TestHost {
    pub(super) async fn start(fixture: Fixture) -> Self {
        Self::start_with(fixture, Vec::new()).await
    }

    async fn start_with(fixture: Fixture, packs: Vec<PackFile>) -> Self {
        fixture.store.packs().activate(&pack(), None, None, UnstartedRuns::Move, fixture.now()).await.unwrap();
        let guests = GuestOptions {
            cache_dir: forebay_builder::testing::shared_cache(),
            instances_max: 4,
            parked_max: 0,
            time_slices_max: 2,
            memory_bytes_max: 64 * 1024 * 1024,
            budget_bytes: 1 << 30,
            compile_limits: CompileLimits::DEFAULT,
        };
        let guests = GuestHost::start(guests, fixture.env.clone()).unwrap();
        let tenants = forebay_tenants::testing::tenants(&fixture.store, fixture.directory.path(), &fixture.env).await;
        let deps = SupervisorDeps {
            resources: Arc::clone(tenants.resources()),
            credentials: Arc::clone(tenants.credentials()),
            store: fixture.store.clone(),
            service: WorkItemService::new(fixture.store.clone()),
            guests: guests.clone(),
            routes: RouteTable::empty(),
            env: fixture.env.clone(),
            caller: Arc::new(forebay_executor::stubs::DisabledTransport),
            residents: forebay_executor::Residents::new(Default::default(), fixture.env.clone()),
            lanes: StepLanes::new([], fixture.store.clone()),
            databases: None,
            guest_runtime: Handle::current(),
        };
        let supervisor = Supervisor::start(options(), packs, deps).await.unwrap();
        Self { fixture, supervisor, guests }
    }

    pub(super) async fn install(&self, file: Bytes) -> Result<InstalledPack, RolloutError> {
        let permit = self.supervisor.rollouts().acquire_upload().await?;
        self.supervisor.rollouts().install(file, &permit).await
    }

    pub(super) async fn roll_out(&self, file: Bytes) -> Activation {
        let number = self.install(file).await.unwrap().installed.number;
        self.supervisor.rollouts().activate(&hostile(), number, None, UnstartedRuns::Keep).await.unwrap()
    }

    async fn active(&self) -> Option<u32> {
        let serving = self.fixture.store.packs().serving_generations().await.unwrap();
        serving.into_iter().find(|serving| serving.active && serving.pack == hostile()).map(|serving| serving.number.0)
    }

    /// Delivers an event to a generation and waits until it is done.
    pub(super) async fn deliver_until_done(&self, generation: u32, key: &str) {
        self.deliver_until(generation, key, r#"{"do":"note","text":"fine"}"#, WorkState::Done).await;
    }

    /// Delivers an event that the guest rejects and waits until it is dead.
    pub(super) async fn deliver_until_dead(&self, generation: u32, key: &str, body: &str) {
        self.deliver_until(generation, key, body, WorkState::Dead).await;
    }

    async fn deliver_until(&self, generation: u32, key: &str, body: &str, state: WorkState) {
        let event = self.fixture.event(key, None, body);
        let id = event.work_item_id;
        self.deliver(generation, event).await;
        while self.fixture.store.queries().work_item(id).await.unwrap().unwrap().state != state {
            tokio::task::yield_now().await;
        }
    }

    pub(super) async fn deliver(&self, generation: u32, event: NewEvent) {
        let webhook = Webhook {
            pack: hostile(),
            generation: GenerationNumber(generation),
            route: "hostile".parse().unwrap(),
            ..self.fixture.webhook(vec![event])
        };
        let result = self.fixture.store.work().enqueue(webhook).await;
        assert!(matches!(result, Ok(EnqueueOutcome::Stored { .. })), "{result:?}");
    }

    /// Advances the clock past the linger period so that unreferenced generations are unloaded.
    async fn expire_linger(&self) {
        self.supervisor.tick().await;
        self.fixture.advance(options().linger);
        self.supervisor.tick().await;
    }
}

fn active_and_previous(switch: &Activation) -> (Option<u32>, Option<u32>) {
    (switch.active.map(|number| number.0), switch.previous.map(|number| number.0))
}

/// Generations are installed and activated while the host is serving. A generation that nothing refers to retires, and
/// its memory is freed.
#[tokio::test(flavor = "multi_thread")]
async fn rollouts_keep_serving_and_unload_old_generations() {
    let host = TestHost::start(Fixture::new().await).await;
    for number in 1..=6 {
        let switch = host.roll_out(version(number)).await;
        assert_eq!(active_and_previous(&switch), (Some(number), (number > 1).then(|| number - 1)));
        host.deliver_until_done(number, &format!("under-{number}")).await;
        // An event admitted just before the switch completes on the old generation.
        host.deliver_until_done(number.saturating_sub(1).max(1), &format!("late-{number}")).await;
    }
    // The period of the generation that was used last begins only when a tick finds it idle.
    while host.guests.usage().generations > 1 {
        host.expire_linger().await;
    }
    assert_eq!(host.supervisor.shared.generations.all(), [(hostile(), GenerationNumber(6))]);
    assert_eq!(host.guests.usage().instances, 0);
    assert!(critical(&host.supervisor).is_empty(), "{:?}", host.supervisor.findings());
    // A retired generation is reloaded when new work refers to it.
    host.deliver_until_done(2, "replayed").await;
    host.supervisor.drain().await;
}

/// A rollback is an activation. It never chooses a generation that has been rolled back.
#[tokio::test(flavor = "multi_thread")]
async fn rollback_activates_earlier_generation() {
    let host = TestHost::start(Fixture::new().await).await;
    for number in 1..=3 {
        host.roll_out(version(number)).await;
    }
    let never_active = host.install(version(4)).await.unwrap();
    assert_eq!(never_active.installed.number, GenerationNumber(4));
    let rollback = async || host.supervisor.rollouts().rollback(&hostile(), None, UnstartedRuns::Keep, None).await;
    assert_eq!(active_and_previous(&rollback().await.unwrap()), (Some(2), Some(3)));
    host.deliver_until_done(2, "after the rollback").await;
    assert_eq!(active_and_previous(&rollback().await.unwrap()), (Some(1), Some(2)));
    let error = rollback().await.unwrap_err().to_string();
    assert!(error.ends_with("no earlier generation was ever active"), "{error}");
    // The second and the third have been rolled back.
    host.roll_out(version(4)).await;
    assert_eq!(active_and_previous(&rollback().await.unwrap()), (Some(1), Some(4)));
    host.supervisor.drain().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_pack_is_rejected_and_old_generation_serves() {
    let host = TestHost::start(Fixture::new().await).await;
    host.roll_out(version(1)).await;
    let too_much_memory = with_manifest(|text| text.replace("memory_mib = 16", "memory_mib = 512"));
    let no_component = PackFile::encode(&example("hostile").manifest_text, b"not a component").unwrap();
    let other_version =
        wat::parse_str(r#"(component (import "forebay:connector/log@0.2.0" (instance (export "write" (func)))))"#)
            .unwrap();
    let other_version = PackFile::encode(&example("hostile").manifest_text, &other_version).unwrap();
    let cases = [
        (other_version.into(), "`forebay:connector/log@0.2.0`: unsupported version 0.2.0, expected 0.1.0"),
        (too_much_memory, "requests 536870912 bytes of memory"),
        (no_component.into(), "not a WebAssembly component"),
        (Bytes::from_static(b"PK\x03\x04"), "it is a zip file"),
    ];
    for (file, reason) in cases {
        let error = host.install(file).await.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
    assert_eq!(
        host.fixture.store.packs().list_generations(Some(&hostile())).await.unwrap().len(),
        1,
        "nothing is stored"
    );

    // Simulate an install by a host with higher limits. This host cannot load the generation, so it must not activate
    // it.
    let pack = PackFile::parse(&with_manifest(|text| text.replace("memory_mib = 16", "memory_mib = 512"))).unwrap();
    let staged = host.supervisor.rollouts().stage(pack, forebay_store::InstallMode::Staged).await.unwrap();
    let error = host
        .supervisor
        .rollouts()
        .activate(&hostile(), staged.installed.number, None, UnstartedRuns::Keep)
        .await
        .unwrap_err();
    assert!(
        matches!(&error, RolloutError::Rejected(reason) if reason.contains("failed to load generation")),
        "{error}"
    );
    assert_eq!(host.active().await, Some(1));
    host.deliver_until_done(1, "still serving").await;
    host.supervisor.drain().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn activation_rejects_route_conflict() {
    let host = TestHost::start(Fixture::new().await).await;
    host.roll_out(version(1)).await;
    let other =
        host.install(with_manifest(|text| text.replace("name = \"hostile\"", "name = \"other\""))).await.unwrap();
    let error = host
        .supervisor
        .rollouts()
        .activate(&other.pack, other.installed.number, None, UnstartedRuns::Keep)
        .await
        .unwrap_err();
    assert!(matches!(&error, RolloutError::Rejected(reason) if reason.contains("both declare the route")), "{error}");
    host.supervisor.rollouts().deactivate(&hostile()).await.unwrap();
    host.supervisor.rollouts().activate(&other.pack, other.installed.number, None, UnstartedRuns::Keep).await.unwrap();
    host.supervisor.drain().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn startup_activates_new_file_but_preserves_rollback() {
    let parse = |number| PackFile::parse(&version(number)).unwrap();
    let host = TestHost::start_with(Fixture::new().await, vec![parse(1)]).await;
    assert_eq!(host.active().await, Some(1));
    host.supervisor.drain().await;

    let host = TestHost::start_with(host.fixture, vec![parse(2)]).await;
    while host.active().await != Some(2) {
        tokio::task::yield_now().await;
    }
    host.supervisor.rollouts().rollback(&hostile(), None, UnstartedRuns::Keep, None).await.unwrap();
    host.supervisor.drain().await;

    let host = TestHost::start_with(host.fixture, vec![parse(2)]).await;
    host.deliver_until_done(1, "after the rollback").await;
    assert_eq!(host.active().await, Some(1));
    host.supervisor.drain().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_requires_target_with_same_routes() {
    let host = TestHost::start(Fixture::new().await).await;
    let unloadable =
        PackFile::parse(&with_manifest(|text| text.replace("memory_mib = 16", "memory_mib = 512"))).unwrap();
    host.supervisor.rollouts().stage(unloadable, forebay_store::InstallMode::Staged).await.unwrap();
    let event = host.fixture.event("stuck", None, r#"{"do":"note","text":"fine"}"#);
    let id = event.work_item_id;
    host.deliver(1, event).await;
    host.roll_out(with_manifest(|text| text.replace("path = \"hostile\"", "path = \"renamed\""))).await;
    host.roll_out(version(3)).await;
    let drain = async |request| host.supervisor.rollouts().drain_generation(&hostile(), &request).await;
    let to = |number| forebay_api::Drain {
        generation: GenerationNumber(1),
        to: Some(GenerationNumber(number)),
        fail: false,
        allow_repeats: false,
        same_writes: false,
        dry_run: false,
        after: None,
    };
    let refused = drain(to(2)).await.unwrap();
    assert_eq!((refused.failing, &*refused.conflicts[0].reason), (1, "generation 2 does not declare `hostile`"));
    assert!(matches!(drain(to(1)).await, Err(RolloutError::Conflict(_))));
    assert!(matches!(drain(to(9)).await, Err(RolloutError::NotFound(_))));
    let counted = drain(forebay_api::Drain { dry_run: true, ..to(3) }).await.unwrap();
    assert_eq!((counted.rows, counted.remaining), (1, 1));
    let drained = drain(to(3)).await.unwrap();
    assert_eq!((drained.rows, drained.remaining), (1, 0));
    while host.fixture.store.queries().work_item(id).await.unwrap().unwrap().state != WorkState::Done {
        tokio::task::yield_now().await;
    }
    host.supervisor.drain().await;
}

#[apply(only_mariadb)]
#[tokio::test(flavor = "multi_thread")]
async fn activation_propagates_to_all_hosts() {
    let fixture = Fixture::on_server().await;
    let second_fixture = fixture.peer(0).await;
    let (first, second) = (TestHost::start(fixture).await, TestHost::start(second_fixture).await);
    for number in 1..=3 {
        first.roll_out(version(number)).await;
        second.supervisor.tick().await;
        let is_loaded = || second.supervisor.shared.generations.contains(&hostile(), GenerationNumber(number));
        while !is_loaded() {
            tokio::task::yield_now().await;
        }
        assert_eq!(second.supervisor.shared.routes.routed(), [(hostile(), GenerationNumber(number))]);
        second.deliver_until_done(number, &format!("d-{number}")).await;
    }
    assert_eq!(
        active_and_previous(
            &second.supervisor.rollouts().rollback(&hostile(), None, UnstartedRuns::Keep, None).await.unwrap()
        ),
        (Some(2), Some(3))
    );
    first.supervisor.tick().await;
    assert_eq!(first.supervisor.shared.routes.routed(), [(hostile(), GenerationNumber(2))]);
    first.supervisor.drain().await;
    second.supervisor.drain().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn startup_file_that_fails_to_load_is_a_warning_until_replaced() {
    let host = TestHost::start_with(Fixture::new().await, vec![PackFile::parse(&version(1)).unwrap()]).await;
    host.deliver_until_done(1, "before").await;
    host.supervisor.drain().await;
    let host = TestHost::start_with(host.fixture, vec![unloadable_pack("hostile", "hostile")]).await;
    host.deliver_until_done(1, "still serving").await;
    while host.supervisor.findings().is_empty() {
        tokio::task::yield_now().await;
    }
    assert!(critical(&host.supervisor).is_empty(), "{:?}", host.supervisor.findings());
    host.roll_out(version(3)).await;
    assert!(host.supervisor.findings().is_empty());
    host.supervisor.drain().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_installs_wait_for_each_other() {
    let host = TestHost::start(forebay_store::testing::Fixture::new().await).await;
    let installs = futures_util::future::try_join_all([1, 2, 3].map(|number| host.install(version(number))));
    let numbers = Vec::from_iter(installs.await.unwrap().iter().map(|pack| pack.installed.number.0));
    assert_eq!(numbers, [1, 2, 3]);
    host.supervisor.drain().await;
}
