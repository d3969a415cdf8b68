//! Test support for claim, execute and supervise: a real store with one installed pack, and scripted flows.

use std::path::Path;
use std::sync::Arc;

use forebay_api::Execution;
use forebay_core::lanes::{Layout, Shape};
use forebay_core::model::event::Event;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::pack::{
    AckResponse, Coalescing, FailedHeadPolicy, GenerationNumber, GuestLimits, KeyRule, Manifest, Ordering,
    QueueClassRule, ReusedKey, Route,
};
use forebay_core::model::queue::QueueClass;
use forebay_core::model::reading::{Reading, RequestedRead};
use forebay_core::model::signal::SignalAddress;
use forebay_core::model::source_rules::SourceRules;
use forebay_core::model::time::Timestamp;
use forebay_core::model::verification::Verification;
use forebay_platform::env::{Env, ManualClock};
use forebay_publisher::StepLanes;
use forebay_store::testing::RawConnection;
use forebay_store::testing::{Fixture, GENERATION, ROUTE, START, pack};
use forebay_store::{ClaimRequest, EnqueueOutcome, NewEvent, Store, Webhook, WebhookKind};
use forebay_tenants::Tenants;
use forebay_wasm::{Deadline, FlowOutput, Invocation, RunOutcome, Segment};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};

use super::stubs::DisabledTransport;
use super::{
    ClaimTimes, ExecuteOptions, ExecutorDeps, Executors, Flow, Generations, ResidencyOptions, Residents,
    SERVED_WORK_TYPES,
};
use crate::service::WorkItemService;

/// A store, its tenants, a generation catalog and a manual clock.
pub struct Harness {
    pub store: Store,
    pub tenants: Tenants,
    pub env: Env,
    pub clock: Arc<ManualClock>,
    pub generations: Generations,
    pub generation: GenerationNumber,
    fixture: Fixture,
}

/// A scripted flow's behavior for one event.
pub enum Step {
    Succeed(FlowOutput),
    Ignore,
    Fail(FailureClass),
    Panic,
    Hang,
    /// Consumes a permit from the semaphore, then succeeds.
    Wait(Arc<Semaphore>),
}

type Script = Box<dyn Fn(&Event, u32) -> Step + Send + Sync>;

/// A flow that follows a script and reports the start of each `run`.
pub struct ScriptedFlow {
    manifest: Arc<Manifest>,
    script: Script,
    starts_tx: mpsc::UnboundedSender<EventId>,
}

pub fn succeed() -> Step {
    Step::Succeed(FlowOutput::EMPTY)
}

/// Returns a manifest with the fixture's route, ordered by source key.
pub fn manifest(failed_head: FailedHeadPolicy) -> Manifest {
    Manifest {
        name: pack(),
        version: "1".to_owned(),
        imports: Vec::new(),
        limits: GuestLimits::DEFAULT,
        routes: vec![Route {
            path: ROUTE.parse().unwrap(),
            verification: Verification::Plain,
            event_list: None,
            dedup_key: None,
            reused_key: ReusedKey::NewEvent,
            event_type: None,
            header_aliases: Vec::new(),
            source_key: None,
            ordering: Ordering::Source,
            coalescing: Coalescing::None,
            source_rules: SourceRules::NONE,
            failed_head,
            queue_class: QueueClassRule::DEFAULT,
            keep_headers: Vec::new(),
            app: None,
            signal: None,
            response: AckResponse::Receipt,
            handshake: None,
        }],
        readers: Vec::new(),
        destinations: vec!["sink".parse::<forebay_core::model::names::DestinationName>().unwrap().into()],
        settings: std::collections::BTreeMap::new(),
        state: None,
        forward: None,
        schedules: Vec::new(),
        flows: Vec::new(),
        api: Default::default(),
        connections: Vec::new(),
    }
}

/// Returns a manifest whose route admits all queue classes.
pub fn mixed_manifest() -> Manifest {
    let mut manifest = manifest(FailedHeadPolicy::DEFAULT);
    manifest.routes[0].queue_class = QueueClassRule::ByValue {
        location: KeyRule::Header(http::HeaderName::from_static("x-kind")),
        classes: QueueClass::ALL.map(|class| (class.as_str().to_owned(), class)).into(),
        otherwise: QueueClass::Default,
    };
    manifest
}

impl Harness {
    pub async fn new() -> Self {
        Self::from_fixture(Fixture::starting_at(START).await).await
    }

    /// Creates a harness that uses the system clock. Advancing `clock` has no effect.
    pub async fn with_system_clock() -> Self {
        Self::from_fixture(Fixture::with_system_clock().await).await
    }

    /// Creates a harness on a database server that other hosts can share.
    pub async fn on_server() -> Self {
        Self::from_fixture(Fixture::on_server().await).await
    }

    /// Creates another host on the same database, with no generations loaded.
    pub async fn peer(&self) -> Self {
        Self::from_fixture(self.fixture.peer(7).await).await
    }

    async fn from_fixture(fixture: Fixture) -> Self {
        let (store, env, clock) = (fixture.store.clone(), fixture.env.clone(), Arc::clone(&fixture.clock));
        let tenants = forebay_tenants::testing::tenants(&store, fixture.directory.path(), &env).await;
        Self { store, tenants, env, clock, generations: Generations::default(), generation: GENERATION, fixture }
    }

    /// Returns the store's temporary directory, which is deleted with the harness.
    pub fn directory(&self) -> &Path {
        self.fixture.directory.path()
    }

    /// Opens a raw database connection that bypasses the store.
    pub async fn raw_connection(&self) -> RawConnection {
        RawConnection::open_dir(&self.directory().join("data")).await
    }

    /// Installs a new generation and uses it for subsequent enqueues and loads.
    pub async fn install_next_generation(&mut self) {
        self.generation = self.fixture.install(u8::try_from(self.generation.0 + 1).unwrap()).await.number;
    }

    pub fn now(&self) -> Timestamp {
        self.env.now()
    }

    /// Loads a flow that follows `script`. The receiver yields the id of each event that starts running.
    pub fn load(
        &self,
        script: impl Fn(&Event, u32) -> Step + Send + Sync + 'static,
    ) -> mpsc::UnboundedReceiver<EventId> {
        self.load_with_manifest(manifest(FailedHeadPolicy::DEFAULT), script)
    }

    pub fn load_with_manifest(
        &self,
        manifest: Manifest,
        script: impl Fn(&Event, u32) -> Step + Send + Sync + 'static,
    ) -> mpsc::UnboundedReceiver<EventId> {
        let (starts_tx, starts) = mpsc::unbounded_channel();
        let flow = ScriptedFlow { manifest: Arc::new(manifest), script: Box::new(script), starts_tx };
        self.generations.insert(pack(), self.generation, Arc::new(flow));
        starts
    }

    pub fn deps(&self, options: ExecuteOptions) -> ExecutorDeps {
        ExecutorDeps {
            residents: Residents::new(ResidencyOptions::default(), self.env.clone()),
            // A host can send a flow's request at once only if it owns the request's shard. This one owns none, so
            // every request is queued as a message.
            lanes: StepLanes::new([], self.store.clone()),
            resources: Arc::clone(self.tenants.resources()),
            pack: pack(),
            options,
            service: WorkItemService::new(self.store.clone()),
            generations: self.generations.clone(),
            env: self.env.clone(),
            transport: Arc::new(DisabledTransport),
            runtime: Handle::current(),
        }
    }

    pub fn executors(&self, slots: u32) -> Executors {
        Executors::new(self.deps(ExecuteOptions { slots, ..ExecuteOptions::default() }))
    }

    /// Enqueues one unordered event per body.
    pub async fn enqueue<const N: usize>(&self, bodies: [&str; N]) -> [WorkItemId; N] {
        self.enqueue_events(bodies.map(|body| (None, body))).await
    }

    /// Enqueues one event per body in the lane of `source_key`.
    pub async fn enqueue_in_lane<const N: usize>(&self, source_key: &str, bodies: [&str; N]) -> [WorkItemId; N] {
        self.enqueue_events(bodies.map(|body| (Some(source_key.to_owned()), body))).await
    }

    /// Enqueues one event per body in the lane of `source_key`, on a route where only the latest waiting event of a
    /// source is executed (coalescing).
    pub async fn enqueue_coalescing<const N: usize>(&self, source_key: &str, bodies: [&str; N]) -> [WorkItemId; N] {
        let events = bodies.map(|body| {
            let event = self.fixture.event("", Some(source_key), body);
            NewEvent { dedup_key: event.id.to_string(), ..event }
        });
        let ids = events.each_ref().map(|event| event.work_item_id);
        let webhook = self.fixture.webhook(events.to_vec());
        let coalescing = Coalescing::LatestBySource;
        self.store.work().enqueue(Webhook { generation: self.generation, coalescing, ..webhook }).await.unwrap();
        ids
    }

    /// Stores a signal.
    pub async fn signal(&self, address: SignalAddress) {
        let webhook = self.fixture.webhook(vec![self.fixture.event("signal", Some(&address.key), "null")]);
        let webhook = Webhook { generation: self.generation, kind: WebhookKind::Signal(address.name, None), ..webhook };
        self.store.work().enqueue(webhook).await.unwrap();
    }

    /// Enqueues `count` unordered events of the given class.
    pub async fn enqueue_with_class(&self, queue_class: QueueClass, count: usize) -> Vec<WorkItemId> {
        let event = || {
            let event = self.fixture.event("", None, "event");
            NewEvent { dedup_key: event.id.to_string(), queue_class, ..event }
        };
        let events: Vec<NewEvent> = std::iter::repeat_with(event).take(count).collect();
        let ids = events.iter().map(|event| event.work_item_id).collect();
        self.store_events(events).await;
        ids
    }

    /// Enqueues `count` unordered events for `tenant`.
    pub async fn enqueue_for(&self, tenant: &str, count: usize) {
        self.fixture.enqueue_for(tenant, QueueClass::Default, count).await;
    }

    async fn enqueue_events<const N: usize>(&self, events: [(Option<String>, &str); N]) -> [WorkItemId; N] {
        let events = events.map(|(source_key, body)| {
            let event = self.fixture.event("", source_key.as_deref(), body);
            NewEvent { dedup_key: event.id.to_string(), ..event }
        });
        let ids = events.each_ref().map(|event| event.work_item_id);
        self.store_events(events.to_vec()).await;
        ids
    }

    /// Stores events under the current generation and asserts that the webhook is not a duplicate.
    async fn store_events(&self, events: Vec<NewEvent>) {
        let webhook = Webhook { generation: self.generation, ..self.fixture.webhook(events) };
        let result = self.store.work().enqueue(webhook).await.unwrap();
        assert!(matches!(result, EnqueueOutcome::Stored { .. }), "{result:?}");
    }

    /// Returns executors with a frozen clock, to simulate a suspended process.
    pub fn suspended_executors(&self, slots: u32) -> Executors {
        let clock = Arc::new(ManualClock::at(self.now()));
        let env = Env::new(clock, Arc::clone(&self.env.entropy));
        let options = ExecuteOptions { slots, ..ExecuteOptions::default() };
        Executors::new(ExecutorDeps { env, ..self.deps(options) })
    }

    /// Claims and dispatches up to `rows_max` rows, as a scheduler would. Returns the number claimed.
    pub async fn claim_into(&self, executors: &Executors, rows_max: u32) -> usize {
        self.claim_for(executors, executors.generations(), rows_max).await
    }

    /// Like [`Self::claim_into`], but for the given generations, whether or not they are loaded.
    pub async fn claim_for(&self, executors: &Executors, generations: Vec<GenerationNumber>, rows_max: u32) -> usize {
        let dispatch = self.claim_undispatched(executors, generations, rows_max).await;
        dispatch()
    }

    /// Commits the claim of [`Self::claim_for`], and returns a function that does the rest.
    pub async fn claim_undispatched<'a>(
        &self,
        executors: &'a Executors,
        generations: Vec<GenerationNumber>,
        rows_max: u32,
    ) -> impl FnOnce() -> usize + use<'a> {
        // A slot's shape says which queue classes (priorities) it accepts and prefers. That is irrelevant to these
        // tests.
        let layout = Layout::all_shared(executors.slots().total());
        let slots = executors.slots().reserve(&layout, Shape::Shared, rows_max).expect("enough slots should be free");
        let (now, sent) = (self.now(), self.env.clock.monotonic());
        let request = ClaimRequest {
            generations,
            work_types: SERVED_WORK_TYPES.to_vec(),
            lease_duration: executors.lease_duration(),
            ..self.fixture.claim_request(rows_max)
        };
        let claimed = self.store.leases().claim(request).await.unwrap();
        move || {
            let count = claimed.len();
            executors.dispatch(claimed, slots, ClaimTimes { sent, sent_at: now, completed: sent });
            count
        }
    }

    pub async fn detail(&self, id: WorkItemId) -> Execution {
        self.store.queries().work_item(id).await.unwrap().unwrap()
    }
}

impl Flow for ScriptedFlow {
    fn manifest(&self) -> &Arc<Manifest> {
        &self.manifest
    }

    fn prepare<'a>(&'a self, _: Invocation<'a>, _: Deadline) -> BoxFuture<'a, Result<Vec<RequestedRead>, Failure>> {
        async { Ok(Vec::new()) }.boxed()
    }

    fn run<'a>(&'a self, invocation: Invocation<'a>, _: &'a [Reading], _: Deadline) -> BoxFuture<'a, Segment> {
        async move {
            let Invocation { event, attempt, timer, .. } = invocation;
            let step = (self.script)(event, attempt);
            if !matches!(step, Step::Ignore) {
                // The test may have dropped the receiver.
                let _ = self.starts_tx.send(event.id);
            }
            match step {
                Step::Succeed(output) => {
                    // The note lets a test see which timer has caused the run.
                    let note = timer.map(|timer| timer.name.clone()).or(output.note);
                    Ok(RunOutcome::Completed(FlowOutput { note, ..output }))
                }
                Step::Ignore => Ok(RunOutcome::Ignored { reason: "of no interest".to_owned() }),
                Step::Fail(class) => Err(Failure::new(class, "scripted failure")),
                Step::Panic => panic!("scripted panic"),
                Step::Hang => std::future::pending().await,
                Step::Wait(latch) => {
                    latch.acquire().await.unwrap().forget();
                    Ok(RunOutcome::Completed(FlowOutput::EMPTY))
                }
            }
        }
        .map(Segment::from)
        .boxed()
    }
}
