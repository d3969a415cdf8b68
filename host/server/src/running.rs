//! The handle to a running host, and ordered shutdown.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::ids::HostId;
use forebay_delivery::blobs::Blobs;
use forebay_delivery::publish::{PublishOptions, Publisher};
use forebay_delivery::timeline::{Timeline, TimelineOptions};
use forebay_inbound::execute::ReadTransport;
use forebay_inbound::intake::{self, IntakeDeps, IntakeOptions, RejectionLog, RouteTable, SendAdmission};
use forebay_platform::env::{self, Env};
use forebay_platform::listener::Listener;
use forebay_platform::secrets::Secrets;
use forebay_store::Store;
use forebay_tenants::Credentials;
use forebay_wasm::{GuestHost, PackFile};
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

use super::checks::repeated::RepeatedChecks;
use super::{Launcher, StartError};
use forebay_admin::{self as admin, AdminDeps, AdminOptions, Stage};
use forebay_delivery::destinations::DestinationRegistry;
use forebay_inbound::execute::{ResidencyOptions, Residents};
use forebay_inbound::service::WorkItemService;
use forebay_supervisor::history;
use forebay_supervisor::operational_events::{OperationalEventOptions, OperationalEvents};
use forebay_supervisor::{RetentionTask, SuperviseOptions, Supervisor, SupervisorDeps, Watchdog};

/// Handle to a running host. Created once the store is open; other components are added as they start.
pub struct RunningApp {
    /// Keeps the listening sockets open across a restart of the components.
    pub(super) launcher: Option<Box<Launcher>>,
    env: Env,
    store: Store,
    metrics: PrometheusHandle,
    intake_addr: SocketAddr,
    admin_addr: SocketAddr,
    stage: watch::Sender<Stage>,
    _upkeep: AbortOnDropHandle<()>,
    history: Option<Service>,
    admin: Option<Service>,
    intake: Option<Service>,
    rejections: RejectionLog,
    publisher: Option<Publisher>,
    blobs: Option<Arc<Blobs>>,
    checks: Option<RepeatedChecks>,
    credentials: Option<Service>,
    /// The registry follows changes in the store until the guard is dropped.
    destinations: Option<(DestinationRegistry, DropGuard)>,
    timeline: Option<(Timeline, DropGuard)>,
    supervisor: Option<Supervisor>,
    retention: RetentionTask,
    retention_service: Option<Service>,
    operational_events: Option<AbortOnDropHandle<()>>,
    watchdog: Option<AbortOnDropHandle<()>>,
    guest_runtime: Option<GuestRuntime>,
}

/// A background task that is told to stop when this handle is dropped.
struct Service {
    task: JoinHandle<()>,
    stop: DropGuard,
}

impl Service {
    fn spawn<F>(name: &'static str, run: impl FnOnce(CancellationToken) -> F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let stop = CancellationToken::new();
        Self { task: env::spawn(name, run(stop.clone())), stop: stop.drop_guard() }
    }

    async fn shutdown(self) {
        drop(self.stop);
        // A panic has already been logged, and the task has finished either way.
        let _ = self.task.await;
    }
}

/// Returns the number of guest threads: one for each guest that may compute, and one for the executors' other work.
pub(super) fn guest_threads() -> usize {
    forebay_wasm::turns_max() + 1
}

/// The tokio runtime for guests. Shuts down in the background on drop, because a blocking drop panics in async code.
struct GuestRuntime(Option<Runtime>);

impl GuestRuntime {
    fn start() -> std::io::Result<(Self, Handle)> {
        let runtime =
            Builder::new_multi_thread().worker_threads(guest_threads()).thread_name("guest").enable_all().build()?;
        let handle = runtime.handle().clone();
        Ok((Self(Some(runtime)), handle))
    }
}

impl Drop for GuestRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Error returned when shutdown times out. Unfinished work is reclaimed when its leases expire.
#[derive(Debug, thiserror::Error)]
#[error(
    "shutdown timed out after {} s while {step}; unfinished work will be reclaimed when its leases expire",
    timeout.as_secs()
)]
pub struct ShutdownError {
    timeout: Duration,
    step: &'static str,
}

impl RunningApp {
    pub(super) fn new(
        store: Store,
        metrics: PrometheusHandle,
        env: Env,
        retention: RetentionTask,
        [intake_addr, admin_addr]: [SocketAddr; 2],
    ) -> Self {
        let upkeep = AbortOnDropHandle::new(env::spawn("metrics upkeep", run_metrics_upkeep(metrics.clone())));
        let history = Service::spawn("history", |stop| history::Recorder::new(store.clone(), env.clone()).run(stop));
        Self {
            launcher: None,
            env,
            store,
            metrics,
            intake_addr,
            admin_addr,
            stage: watch::Sender::new(Stage::Starting),
            _upkeep: upkeep,
            history: Some(history),
            admin: None,
            intake: None,
            rejections: RejectionLog::default(),
            publisher: None,
            blobs: None,
            checks: None,
            credentials: None,
            destinations: None,
            timeline: None,
            supervisor: None,
            retention,
            retention_service: None,
            operational_events: None,
            watchdog: None,
            guest_runtime: None,
        }
    }

    /// Returns the address of the intake listener.
    pub fn intake_addr(&self) -> SocketAddr {
        self.intake_addr
    }

    /// Returns the address of the admin listener.
    pub fn admin_addr(&self) -> SocketAddr {
        self.admin_addr
    }

    /// Returns the host's credentials, with which `forebay dev` signs the fixtures of an app's routes.
    pub fn credentials(&self) -> Arc<Credentials> {
        let (registry, _) = self.destinations.as_ref().expect("a host that has started should have tenants");
        Arc::clone(registry.tenants().credentials())
    }

    /// Returns the store, into which a simulation injects faults.
    pub fn store(&self) -> &Store {
        &self.store
    }

    pub(super) fn env(&self) -> &Env {
        &self.env
    }

    /// Returns the intake and admin addresses.
    pub(super) fn addresses(&self) -> [SocketAddr; 2] {
        [self.intake_addr, self.admin_addr]
    }

    pub(super) fn serve_admin(&mut self, listener: Listener, options: AdminOptions) {
        let deps = AdminDeps {
            store: self.store.clone(),
            metrics: self.metrics.clone(),
            rejections: self.rejections.clone(),
            stage: self.stage.subscribe(),
            env: self.env.clone(),
            retention: self.retention.clone(),
        };
        self.admin = Some(Service::spawn("admin", |stop| admin::serve(listener, options, deps, stop)));
    }

    pub(super) fn start_publisher(
        &mut self,
        options: PublishOptions,
        registry: DestinationRegistry,
        secrets: Secrets,
    ) -> Result<(), StartError> {
        self.blobs.clone_from(&options.blobs);
        let destinations = registry.subscribe().borrow().clone();
        let tenants = registry.tenants().clone();
        self.credentials = Some(Service::spawn("credentials", |stop| Arc::clone(tenants.credentials()).run(stop)));
        let publisher =
            Publisher::start(options, &destinations, self.store.clone(), secrets, tenants, self.env.clone())?;
        let stop = CancellationToken::new();
        env::spawn("destinations", registry.clone().run(publisher.clone(), stop.clone()));
        self.publisher = Some(publisher);
        self.destinations = Some((registry, stop.drop_guard()));
        Ok(())
    }

    pub(super) async fn start_checks(&mut self, host_id: HostId) {
        let (registry, _) = self.destinations.as_ref().expect("tenants must load before the checks");
        let blobs = self.blobs.clone().expect("the publisher must start before the checks");
        self.checks = Some(RepeatedChecks::start(self.store.clone(), registry.tenants().clone(), blobs, host_id).await);
    }

    pub(super) async fn start_timeline(&mut self, options: TimelineOptions, host_id: HostId) -> Result<(), StartError> {
        let publisher = self.publisher.clone().expect("publisher must start before the timeline");
        let (registry, _) = self.destinations.as_ref().expect("destinations must load before the timeline");
        let destinations = registry.subscribe();
        let stop = CancellationToken::new();
        let store = self.store.clone();
        let env = self.env.clone();
        let timeline = Timeline::start(options, host_id, destinations, store, publisher, env, stop.clone()).await?;
        self.timeline = Some((timeline, stop.drop_guard()));
        Ok(())
    }

    pub(super) async fn start_supervisor(
        &mut self,
        options: SuperviseOptions,
        residency: ResidencyOptions,
        packs: Vec<PackFile>,
        guests: GuestHost,
        caller: Arc<dyn ReadTransport>,
        routes: RouteTable,
    ) -> Result<(), StartError> {
        let (threads, guest_runtime) = GuestRuntime::start().map_err(StartError::GuestRuntime)?;
        self.guest_runtime = Some(threads);
        let store = self.store.clone();
        let env = self.env.clone();
        let residents = Residents::new(residency, env.clone());
        let publisher = self.publisher.as_ref().expect("the publisher must start before the supervisor");
        let runs = residents.clone();
        publisher.offer_answers_to(move |answer| runs.offer(answer));
        let deps = SupervisorDeps {
            residents,
            lanes: self.timeline.as_ref().map(|(timeline, _)| timeline.step_lanes()),
            resources: self.destinations.as_ref().map(|(registry, _)| Arc::clone(registry.tenants().resources())),
            credentials: self.destinations.as_ref().map(|(registry, _)| Arc::clone(registry.tenants().credentials())),
            service: WorkItemService::new(store.clone()),
            store,
            guests,
            routes,
            env,
            caller,
            guest_runtime,
        };
        self.supervisor = Some(Supervisor::start(options, packs, deps).await?);
        Ok(())
    }

    pub(super) fn start_operational_events(&mut self, options: OperationalEventOptions) {
        let (timeline, _) = self.timeline.as_ref().expect("the timeline must start before operational events");
        let (registry, _) = self.destinations.as_ref().expect("destinations must load before the timeline");
        let credentials = Arc::clone(registry.tenants().credentials());
        let task = OperationalEvents {
            options,
            store: self.store.clone(),
            timeline: timeline.clone(),
            credentials,
            env: self.env.clone(),
        };
        self.operational_events = Some(AbortOnDropHandle::new(env::spawn("operational events", task.run())));
    }

    pub(super) fn start_watchdog(&mut self) {
        let supervisor = self.supervisor.clone().expect("the supervisor must start before the watchdog");
        let (timeline, _) = self.timeline.as_ref().expect("the timeline must start before the watchdog");
        let watchdog = Watchdog::new(supervisor, timeline.clone());
        self.watchdog = Some(AbortOnDropHandle::new(env::spawn("watchdog", watchdog.run())));
    }

    /// Starts the deletion of expired rows and blobs, the erasure of deleted tenants and the measurement of quotas.
    pub(super) fn start_retention(&mut self, erasure_grace: Duration) {
        let (registry, _) = self.destinations.as_ref().expect("tenants must load before retention");
        let resources = Arc::clone(registry.tenants().resources());
        let retention = self.retention.clone();
        let blobs = self.blobs.clone().expect("the publisher must start before retention");
        self.retention_service = Some(Service::spawn("retention", |stop| async move {
            let quotas = Arc::clone(&resources).run_quotas(stop.clone());
            let blobs = blobs.run_cleanup(stop.clone());
            tokio::join!(quotas, blobs, retention.run(stop.clone()), resources.run_erasure(erasure_grace, stop));
        }));
    }

    pub(super) fn serve_intake(
        &mut self,
        listener: Listener,
        options: IntakeOptions,
        routes: RouteTable,
        secrets: Secrets,
    ) {
        let store = self.store.clone();
        let env = self.env.clone();
        let (registry, _) = self.destinations.as_ref().expect("tenants must load before intake");
        let apps = intake::Apps::new(store.clone(), routes.clone(), registry.tenants().clone(), env.clone());
        let intake = admin::IntakeRoutes {
            apps: apps.clone(),
            table: routes.clone(),
            secrets: secrets.clone(),
            public_url: options.public_url.clone(),
            scheme: listener.scheme(),
            address: self.intake_addr,
        };
        let deps = IntakeDeps { store, routes, secrets, apps, rejections: self.rejections.clone(), env };
        let sends = Arc::new(SendAdmission::new(options.clone(), self.store.clone()));
        self.intake = Some(Service::spawn("intake", |stop| intake::serve(listener, options, deps, stop)));
        if let (Some(supervisor), Some((timeline, _)), Some(publisher), Some(blobs), Some((destinations, _))) =
            (&self.supervisor, &self.timeline, &self.publisher, &self.blobs, &self.destinations)
        {
            let supervisor = supervisor.clone();
            let timeline = timeline.clone();
            let publisher = publisher.clone();
            let blobs = Arc::clone(blobs);
            let destinations = destinations.clone();
            let repeated_checks = self.checks.as_ref().expect("the checks must start before intake").results.clone();
            let services = admin::Services {
                supervisor,
                timeline,
                publisher,
                blobs,
                repeated_checks,
                intake,
                destinations,
                sends,
            };
            self.stage.send_replace(Stage::Serving(Arc::new(services)));
        }
    }

    /// Stops all components in order, giving up after `timeout`.
    pub async fn shutdown(mut self, timeout: Duration) -> Result<(), ShutdownError> {
        let credentials = self.destinations.as_ref().map(|(registry, _)| Arc::clone(registry.tenants().credentials()));
        credentials.iter().for_each(|credentials| credentials.stop_refreshing());
        let step = watch::Sender::new("starting shutdown");
        let result = tokio::time::timeout(timeout, self.stop_in_order(&step)).await;
        // Unlike any other work, a token request cannot be reclaimed: its answer may hold the only refresh token.
        if let Some(credentials) = credentials {
            credentials.finish_requests().await;
        }
        let last_step = *step.borrow();
        match result {
            Ok(()) => {
                tracing::info!("server stopped");
                Ok(())
            }
            Err(_) => Err(ShutdownError { timeout, step: last_step }),
        }
    }

    /// Releases the listeners, the indexes and the data directory of a host whose store can no longer write.
    ///
    /// The other components have up to `timeout` to stop in the background, since nothing that they do can be recorded.
    pub(super) async fn abandon(mut self, timeout: Duration) {
        if let Some((timeline, stop)) = self.timeline.take() {
            drop(stop);
            timeline.stopped().await;
        }
        (self.intake, self.admin, self.destinations) = (None, None, None);
        self.store.close().await;
        drop(env::spawn("abandoned components", async move {
            let step = watch::Sender::new("starting shutdown");
            let _ = tokio::time::timeout(timeout, self.stop_in_order(&step)).await;
        }));
    }

    async fn stop_in_order(&mut self, step: &watch::Sender<&'static str>) {
        self.launcher = None;
        self.stage.send_replace(Stage::Stopping);
        self.operational_events = None;
        self.watchdog = None;
        self.checks = None;
        if let Some(intake) = self.intake.take() {
            step.send_replace("draining intake requests");
            intake.shutdown().await;
        }
        if let Some(retention_service) = self.retention_service.take() {
            step.send_replace("stopping retention");
            retention_service.shutdown().await;
        }
        if let Some(supervisor) = self.supervisor.take() {
            step.send_replace("finishing executions");
            supervisor.drain().await;
        }
        if let Some((timeline, stop)) = self.timeline.take() {
            step.send_replace("settling claimed messages");
            drop(stop);
            timeline.stopped().await;
        }
        self.destinations = None;
        if let Some(publisher) = self.publisher.take() {
            step.send_replace("recording delivery outcomes");
            publisher.drain().await;
        }
        if let Some(credentials) = self.credentials.take() {
            step.send_replace("saving refreshed tokens");
            credentials.shutdown().await;
        }
        if let Some(history) = self.history.take() {
            step.send_replace("saving the traffic history");
            history.shutdown().await;
        }
        if let Some(admin) = self.admin.take() {
            step.send_replace("draining admin requests");
            admin.shutdown().await;
        }
        step.send_replace("closing the store");
        self.store.close().await;
    }
}

/// Drains histograms between scrapes.
async fn run_metrics_upkeep(metrics: PrometheusHandle) {
    loop {
        env::sleep(forebay_platform::recorder::UPKEEP_INTERVAL).await;
        metrics.run_upkeep();
    }
}
