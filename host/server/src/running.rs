//! The handle to a running host, and the order in which its components start and stop.
//!
//! [`RunningApp::start`] builds the components from the back of the pipeline to the front: the publisher, the timeline,
//! the supervisor, and finally intake. [`RunningApp::shutdown`] waits for the writes that are not safe to repeat, and
//! then stops them all within one timeout. Each is recorded in [`Components`] as soon as it has started, so the same
//! code also cleans up after a startup that has failed halfway.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use forebay_admin::{self as admin, AdminDeps, AdminOptions, Stage};
use forebay_admission::{IntakeDeps, RejectionLog, RouteTable, SendAdmission};
use forebay_core::health::Finding;
use forebay_core::model::step;
use forebay_core::model::tenant::TenantDirectory;
use forebay_executor::service::WorkItemService;
use forebay_executor::{DestinationTransport, Residents};
use forebay_platform::outbound::Client;
use forebay_platform::secrets::Secrets;
use forebay_platform::{env, listener};
use forebay_publisher::blobs::Blobs;
use forebay_publisher::destinations::DestinationRegistry;
use forebay_publisher::{Databases, Publisher};
use forebay_store::Store;
use forebay_supervisor::operational_events::OperationalEvents;
use forebay_supervisor::stuck_runs::StuckRunSearch;
use forebay_supervisor::{RetentionTask, Supervisor, SupervisorDeps, Watchdog, history};
use forebay_tenants::{Credentials, HostConfiguration, Tenants, TokenClients};
use forebay_timeline::Timeline;
use forebay_wasm::GuestHost;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

use super::blobs::StoredBlobs;
use super::checks::repeated::RepeatedChecks;
use super::descriptors::ConnectionLimits;
use super::{Config, Launcher, StartError, checks, directories, options};

/// A stopping host keeps serving its shards while the other hosts prepare to take them, for at most the shutdown
/// timeout divided by this.
const NOTICE_DIVISOR: u32 = 10;

/// Handle to a running host. Created once the store is open; other components are added as they start.
pub struct RunningApp {
    /// Keeps the listening sockets open across a restart of the components.
    pub(super) launcher: Option<Box<Launcher>>,
    store: Store,
    /// The intake and admin addresses.
    addresses: [SocketAddr; 2],
    stage: watch::Sender<Stage>,
    started: Components,
}

/// The components that have started, and have not been stopped yet.
#[derive(Default)]
struct Components {
    metrics_upkeep: Option<AbortOnDropHandle<()>>,
    history: Option<Service>,
    admin: Option<Service>,
    intake: Option<Service>,
    publisher: Option<Publisher>,
    checks: Option<RepeatedChecks>,
    credentials: Option<Service>,
    /// The registry follows changes in the store until the guard is dropped.
    destinations: Option<(DestinationRegistry, DropGuard)>,
    timeline: Option<(Timeline, DropGuard)>,
    supervisor: Option<Supervisor>,
    retention: Option<Service>,
    operational_events: Option<AbortOnDropHandle<()>>,
    stuck_runs: Option<AbortOnDropHandle<()>>,
    watchdog: Option<AbortOnDropHandle<()>>,
    guest_runtime: Option<GuestRuntime>,
}

/// What the components of one start share.
struct Shared {
    directory: TenantDirectory,
    tenants: Tenants,
    secrets: Secrets,
    registry: DestinationRegistry,
    blobs: Arc<Blobs>,
    routes: RouteTable,
    /// The client for the reads of flows.
    client: Client,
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

/// Returns what the other hosts of the database need to know of `config`.
fn host_configuration(config: &Config) -> HostConfiguration {
    HostConfiguration {
        destinations: config.destinations.values().map(|destination| destination.name.clone()).collect(),
        notifications: config.notifications.clone(),
        ..HostConfiguration::default()
    }
}

/// Returns the number of guest threads: one for each guest that may compute, and one for the executors' other work.
fn guest_threads() -> usize {
    forebay_wasm::time_slices_max() + 1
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
    "shutdown timed out after {} s while {activity}; unfinished work will be reclaimed when its leases expire",
    timeout.as_secs()
)]
pub struct ShutdownError {
    timeout: Duration,
    activity: &'static str,
}

impl RunningApp {
    pub(super) fn new(store: Store, addresses: [SocketAddr; 2]) -> Self {
        let stage = watch::Sender::new(Stage::Starting);
        Self { launcher: None, store, addresses, stage, started: Components::default() }
    }

    /// Returns the address of the intake listener.
    pub fn intake_addr(&self) -> SocketAddr {
        self.addresses[0]
    }

    /// Returns the address of the admin listener.
    pub fn admin_addr(&self) -> SocketAddr {
        self.addresses[1]
    }

    /// Returns the host's credentials. `forebay dev` needs them to sign its test webhooks for the routes that are
    /// verified with the secrets of an app.
    pub fn credentials(&self) -> Arc<Credentials> {
        self.started_credentials().expect("a host that has started should have tenants")
    }

    fn started_credentials(&self) -> Option<Arc<Credentials>> {
        self.started.destinations.as_ref().map(|(registry, _)| Arc::clone(registry.tenants().credentials()))
    }

    /// Returns the store, into which a simulation injects faults.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Starts all components that follow the store. After an error, the caller must shut down those that have started.
    pub(super) async fn start(&mut self, launcher: &Launcher) -> Result<(), StartError> {
        let Launcher { config, directories, env, .. } = launcher;
        let store = self.store.clone();
        // A run that ends can store a notification for the operator's application in the same commit. The admin
        // listener opens next, and a request to it can already end a run.
        store.messages().set_notification_destination(config.notifications.clone());
        let retention = RetentionTask::new(options::retention(config, &store), store.clone(), env.clone());
        let rejections = RejectionLog::default();
        let admin_deps = self.start_monitoring(launcher, retention.clone(), rejections);

        // With SQLite, any lease belongs to a process that is gone, so its work need not wait for it to expire.
        store.watchdog().end_leases_of_previous_host(env.now()).await?;
        // A rewind is reported with the interval in which lost webhooks may have been sent, which has to allow for the
        // longest time that one takes to be stored.
        store.rewinds().allow_for_requests(listener::HEADER_READ_TIMEOUT + config.intake.deadline).await?;
        checks::log(&store.rewinds().list().await?.findings());
        let secrets = Secrets::open(&directories.secrets, env.clone())?;
        let guests = GuestHost::start(options::guest(config, directories), env.clone());
        let guests = guests.map_err(StartError::during("start guest engine"))?;
        let shared = self.open_shared(launcher, secrets).await?;
        let Shared { tenants, blobs, .. } = &shared;
        guests.set_blobs(Arc::new(StoredBlobs(Arc::clone(blobs))));

        let publisher = self.start_publisher(launcher, &shared)?;
        let checks = RepeatedChecks::start(store.clone(), tenants.clone(), Arc::clone(blobs), launcher.host_id).await;
        let repeated_checks = self.started.checks.insert(checks).results.clone();
        let timeline = self.start_timeline(launcher, &shared, publisher.clone()).await?;
        let supervisor = self.start_supervisor(launcher, &shared, guests, &publisher, &timeline).await?;
        checks::log(&checks::routes_and_destinations(config, &shared.routes, &[], &shared.secrets));
        let (intake, sends) = self.serve_intake(launcher, &shared, admin_deps);
        let apps = intake.apps.clone();
        let connections_max = ConnectionLimits::current(config).intake;
        let feeds = admin::Feeds::new(config.intake.allowed_origins.clone(), connections_max, shared.directory.clone());
        self.stage.send_replace(Stage::Serving(Arc::new(admin::Services {
            supervisor: supervisor.clone(),
            timeline: timeline.clone(),
            publisher,
            blobs: Arc::clone(blobs),
            repeated_checks,
            intake,
            destinations: shared.registry.clone(),
            sends: Arc::new(sends),
            feeds: Arc::new(feeds),
        })));

        // The watchdog looks for work that is overdue without a recorded reason, and makes the components read their
        // state again.
        let watchdog = Watchdog::new(supervisor, timeline.clone());
        self.started.watchdog = Some(AbortOnDropHandle::new(env::spawn("watchdog", watchdog.run())));
        self.start_retention(retention, &shared, options::erasure_grace(config, &store));
        if config.notifications.is_some() {
            checks::log(shared.registry.check_notifications().as_slice());
        }
        // The search for stuck runs also ends the waits that cannot end by themselves.
        let search = StuckRunSearch::new(store.clone(), timeline.clone(), shared.registry.clone(), env.clone());
        self.started.stuck_runs = Some(AbortOnDropHandle::new(env::spawn("stuck runs", search.run())));
        // These are messages that tell the operator about problems, such as failed deliveries.
        if let Some(options) = config.operational_events.clone() {
            let credentials = Arc::clone(tenants.credentials());
            let destinations = shared.registry.clone();
            let task =
                OperationalEvents { options, store, timeline, destinations, credentials, apps, env: env.clone() };
            self.started.operational_events =
                Some(AbortOnDropHandle::new(env::spawn("operational events", task.run())));
        }
        Ok(())
    }

    /// Starts the upkeep of metrics, the traffic history and the admin listener. Returns the dependencies of that.
    fn start_monitoring(
        &mut self,
        launcher: &Launcher,
        retention: RetentionTask,
        rejections: RejectionLog,
    ) -> AdminDeps {
        let Launcher { config, metrics, env, .. } = launcher;
        let upkeep = env::spawn("metrics upkeep", run_metrics_upkeep(metrics.clone()));
        self.started.metrics_upkeep = Some(AbortOnDropHandle::new(upkeep));
        let recorder = history::Recorder::new(self.store.clone(), env.clone());
        self.started.history = Some(Service::spawn("history", |stop| recorder.run(stop)));
        let options = AdminOptions {
            token: launcher.token.clone(),
            connections_max: ConnectionLimits::current(config).admin,
            response_bytes_max: config.memory.response_bytes(),
        };
        let deps = AdminDeps {
            store: self.store.clone(),
            metrics: metrics.clone(),
            rejections,
            stage: self.stage.subscribe(),
            env: env.clone(),
            retention,
        };
        let listener = launcher.admin.listener.clone();
        self.started.admin = Some(Service::spawn("admin", |stop| admin::serve(listener, options, deps.clone(), stop)));
        deps
    }

    /// Loads the tenants and destinations, and opens the object store.
    async fn open_shared(&self, launcher: &Launcher, secrets: Secrets) -> Result<Shared, StartError> {
        let Launcher { config, directories, env, .. } = launcher;
        let new_client = |options| Client::new(&options).map_err(StartError::during("create outbound HTTP client"));
        let client = new_client(options::outbound(config, self.addresses))?;
        let tenant = new_client(options::tenant_outbound(config, self.addresses))?;
        let clients = TokenClients { operator: client.clone(), tenant };
        let directory = TenantDirectory::new(config.tenants.clone()).with_default_quota(config.quota.limits());
        let tenants = Tenants::new(self.store.clone(), directory.clone(), secrets.clone(), clients, env.clone());
        // This notices a copied data directory, so it precedes the loading of the tokens that it suspends.
        let blobs = Blobs::open(options::blobs(config, directories), self.store.clone(), env.clone()).await;
        let blobs = blobs.map_err(|reason| Finding::critical("object store", reason))?;
        // From here on, `secrets` has those in the database as well as the files.
        let secrets = tenants.overlay(secrets);
        let registry =
            DestinationRegistry::open(options::destinations(config, &secrets, &self.store, &tenants)).await?;
        tenants.credentials().follow_destinations(registry.subscribe());
        tenants.convert_documents().await?;
        // A binding must not outlive its destination. On a database server, a destination that this host lacks may be
        // in the configuration of another, so the supervisor decides.
        let is_only_host = config.database_url.is_none();
        tenants.resources().purge_stale_bindings(|name| is_only_host && !registry.is_configured(name)).await?;
        Ok(Shared { directory, tenants, secrets, registry, blobs, routes: RouteTable::empty(), client })
    }

    fn start_publisher(&mut self, launcher: &Launcher, shared: &Shared) -> Result<Publisher, StartError> {
        let Shared { tenants, secrets, registry, blobs, .. } = shared;
        let host_key = directories::host_key(&launcher.directories.data, launcher.host_id);
        let options = options::publish(&launcher.config, self.addresses, Arc::clone(blobs), host_key);
        let destinations = registry.subscribe().borrow().clone();
        let credentials = Arc::clone(tenants.credentials());
        self.started.credentials = Some(Service::spawn("credentials", |stop| credentials.run(stop)));
        let env = launcher.env.clone();
        let publisher =
            Publisher::start(options, &destinations, self.store.clone(), secrets.clone(), tenants.clone(), env)
                .map_err(StartError::during("start publisher"))?;
        let stop = CancellationToken::new();
        env::spawn("destinations", registry.clone().run(publisher.clone(), stop.clone()));
        self.started.publisher = Some(publisher.clone());
        self.started.destinations = Some((registry.clone(), stop.drop_guard()));
        Ok(publisher)
    }

    async fn start_timeline(
        &mut self,
        launcher: &Launcher,
        shared: &Shared,
        publisher: Publisher,
    ) -> Result<Timeline, StartError> {
        let Launcher { config, directories, host_id, env, .. } = launcher;
        let options = options::timeline(config, &shared.directory, directories);
        let destinations = shared.registry.subscribe();
        let stop = CancellationToken::new();
        let store = self.store.clone();
        let started = Timeline::start(options, *host_id, destinations, store, publisher, env.clone(), stop.clone());
        let timeline = started.await.map_err(StartError::during("start timeline"))?;
        self.started.timeline = Some((timeline.clone(), stop.drop_guard()));
        Ok(timeline)
    }

    async fn start_supervisor(
        &mut self,
        launcher: &Launcher,
        shared: &Shared,
        guests: GuestHost,
        publisher: &Publisher,
        timeline: &Timeline,
    ) -> Result<Supervisor, StartError> {
        let Launcher { config, directories, intake, env, .. } = launcher;
        let Shared { tenants, registry, .. } = shared;
        // The base of the webhook URLs that flows register at a provider when a tenant connects its account.
        let base = admin::connection_base(config.intake.public_url.as_deref(), intake.listener.scheme(), intake.addr);
        let mut options = options::supervise(config, &shared.directory, directories, &guests, base);
        options.host = self.store.is_shared().then(|| (launcher.host_id, host_configuration(config)));
        let (threads, guest_runtime) = GuestRuntime::start().map_err(StartError::during("start guest runtime"))?;
        self.started.guest_runtime = Some(threads);
        // Residents are waiting runs whose guests stay in memory, using what executing guests leave of the budget. The
        // publisher offers them the responses to their requests, so that a run can record one and start its next
        // request in a single commit.
        let residents = Residents::new(options::residency(config), env.clone());
        residents.share_memory(guests.memory());
        let runs = residents.clone();
        publisher.offer_answers_to(forebay_publisher::OFFER_TIME_MAX, move |answer| runs.offer(answer));
        let deps = SupervisorDeps {
            residents,
            // Lets a run reserve a destination's in-flight capacity for a new request.
            lanes: timeline.step_lanes(),
            databases: Some(Databases { registry: registry.clone(), publisher: publisher.clone() }),
            resources: Arc::clone(tenants.resources()),
            credentials: Arc::clone(tenants.credentials()),
            service: WorkItemService::new(self.store.clone()),
            store: self.store.clone(),
            guests,
            routes: shared.routes.clone(),
            env: env.clone(),
            caller: Arc::new(DestinationTransport {
                client: shared.client.clone(),
                destinations: registry.subscribe(),
                tenants: tenants.clone(),
                env: env.clone(),
            }),
            guest_runtime,
        };
        let supervisor = Supervisor::start(options, launcher.packs.clone(), deps).await?;
        Ok(self.started.supervisor.insert(supervisor).clone())
    }

    /// Opens intake, and returns the parts of it that the admin API uses.
    fn serve_intake(
        &mut self,
        launcher: &Launcher,
        shared: &Shared,
        admin_deps: AdminDeps,
    ) -> (admin::IntakeRoutes, SendAdmission) {
        let options = options::intake(&launcher.config, &shared.directory);
        let listener = launcher.intake.listener.clone();
        let store = self.store.clone();
        let env = launcher.env.clone();
        let routes = shared.routes.clone();
        let apps = forebay_admission::Apps::new(store.clone(), routes.clone(), shared.tenants.clone(), env.clone());
        let intake = admin::IntakeRoutes {
            apps: apps.clone(),
            table: routes.clone(),
            secrets: shared.secrets.clone(),
            public_url: options.public_url.clone(),
            scheme: listener.scheme(),
            address: launcher.intake.addr,
        };
        let deps = IntakeDeps {
            store,
            routes,
            secrets: shared.secrets.clone(),
            apps,
            parse_manifest: |text| forebay_wasm::parse_manifest(text).ok(),
            rejections: admin_deps.rejections.clone(),
            feeds: admin::feed_routes(admin_deps),
            env,
        };
        let sends = SendAdmission::new(options.clone(), self.store.clone());
        self.started.intake =
            Some(Service::spawn("intake", |stop| forebay_admission::serve(listener, options, deps, stop)));
        (intake, sends)
    }

    /// Starts the deletion of expired rows and blobs, the erasure of deleted tenants and the measurement of quotas.
    fn start_retention(&mut self, retention: RetentionTask, shared: &Shared, erasure_grace: Duration) {
        let resources = Arc::clone(shared.tenants.resources());
        let blobs = Arc::clone(&shared.blobs);
        self.started.retention = Some(Service::spawn("retention", |stop| async move {
            let quotas = Arc::clone(&resources).run_quotas(stop.clone());
            let blobs = blobs.run_cleanup(stop.clone());
            tokio::join!(quotas, blobs, retention.run(stop.clone()), resources.run_erasure(erasure_grace, stop));
        }));
    }

    /// Waits for the writes that are not safe to repeat, and then stops all components in order, giving up on that after
    /// `timeout`.
    ///
    /// # Errors
    ///
    /// Fails if `timeout` passes first. The error names the stage that had not finished.
    pub async fn shutdown(mut self, timeout: Duration) -> Result<(), ShutdownError> {
        self.finish_writes().await;
        let credentials = self.started_credentials();
        let activity = watch::Sender::new("starting shutdown");
        let result = tokio::time::timeout(timeout, self.stop_in_order(timeout, &activity)).await;
        // Unlike any other work, a token request cannot be reclaimed: its answer may hold the only refresh token.
        if let Some(credentials) = credentials {
            credentials.stop_refreshing();
            credentials.finish_requests().await;
        }
        let last_activity = *activity.borrow();
        match result {
            Ok(()) => {
                tracing::info!("server stopped");
                Ok(())
            }
            Err(_) => Err(ShutdownError { timeout, activity: last_activity }),
        }
    }

    /// Waits for the writes in flight that would be held if they were cut off, and starts no others.
    ///
    /// This can take minutes, so every component keeps running. Any other host takes the shards meanwhile.
    async fn finish_writes(&mut self) {
        let (Some(publisher), Some((timeline, _))) = (&self.started.publisher, &self.started.timeline) else { return };
        // It would take the writes that now wait for the next process for a stall.
        self.started.watchdog = None;
        timeline.give_notice();
        tokio::select! {
            biased;
            () = publisher.finish_writes() => {}
            // The store could no longer record their outcomes, or any webhook.
            () = self.store.rewinds().watch() => {}
            // A response that keeps arriving extends its timeout.
            () = env::sleep(step::TIMEOUT_MAX) => {}
        }
    }

    /// Releases the listeners, the indexes and the data directory of a host whose store can no longer write. That
    /// happens when the database has lost commits, after which a new set of components needs all three.
    ///
    /// The other components have up to `timeout` to stop in the background, since nothing that they do can be recorded.
    pub(super) async fn abandon(mut self, timeout: Duration) {
        if let Some((timeline, stop)) = self.started.timeline.take() {
            drop(stop);
            timeline.stopped().await;
        }
        self.started.intake = None;
        self.started.admin = None;
        self.started.destinations = None;
        self.store.close().await;
        drop(env::spawn("abandoned components", async move {
            let activity = watch::Sender::new("starting shutdown");
            let _ = tokio::time::timeout(timeout, self.stop_in_order(timeout, &activity)).await;
        }));
    }

    /// Stops each component that has started. `activity` always names what is being waited for.
    async fn stop_in_order(&mut self, timeout: Duration, activity: &watch::Sender<&'static str>) {
        self.launcher = None;
        self.stage.send_replace(Stage::Stopping);
        self.started.operational_events = None;
        self.started.stuck_runs = None;
        self.started.watchdog = None;
        self.started.checks = None;
        // The shards stop as early as possible, because a request that begins later has less of the timeout left.
        let (timeline, mut shards) = self.started.timeline.take().unzip();
        // Giving notice asks the other hosts, if there are any, to take over this one's shards.
        if let Some(notice_period) = timeline.as_ref().and_then(Timeline::give_notice) {
            activity.send_replace("handing over shards");
            env::sleep(notice_period.min(timeout / NOTICE_DIVISOR)).await;
            drop(shards.take());
        }
        if let Some(intake) = self.started.intake.take() {
            activity.send_replace("draining intake requests");
            intake.shutdown().await;
        }
        // A host that has no other to hand its shards to has kept them until now, for the flows that had yet to answer
        // their webhooks.
        drop(shards);
        if let Some(credentials) = self.started_credentials() {
            credentials.stop_refreshing();
        }
        if let Some(retention) = self.started.retention.take() {
            activity.send_replace("stopping retention");
            retention.shutdown().await;
        }
        if let Some(supervisor) = self.started.supervisor.take() {
            activity.send_replace("finishing executions");
            supervisor.drain().await;
        }
        if let Some(timeline) = timeline {
            activity.send_replace("settling claimed messages");
            timeline.stopped().await;
            timeline.drained().await;
        }
        self.started.destinations = None;
        if let Some(publisher) = self.started.publisher.take() {
            activity.send_replace("recording delivery outcomes");
            publisher.drain().await;
        }
        if let Some(credentials) = self.started.credentials.take() {
            activity.send_replace("saving refreshed tokens");
            credentials.shutdown().await;
        }
        if let Some(history) = self.started.history.take() {
            activity.send_replace("saving the traffic history");
            history.shutdown().await;
        }
        if let Some(admin) = self.started.admin.take() {
            activity.send_replace("draining admin requests");
            admin.shutdown().await;
        }
        activity.send_replace("closing the store");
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
