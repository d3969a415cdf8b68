//! Pack supervision: installs packs, opens their routes, loads their generations and runs one executor pool per pack.
//!
//! The server starts one [`Supervisor`] per host. It runs a periodic *tick*, which checks the store and brings the host
//! in line with it, and wires up these components. Each depends only on those listed before it.
//!
//! | Component | Owns |
//! |---|---|
//! | `Loader` | the limit on concurrent generation loads |
//! | `Routes` | the intake route table |
//! | `ScheduleRunner` | the ticks of manifest schedules |
//! | `ConnectionRunner` | the flows that run on connecting and disconnecting |
//! | `Pools` | the executor pools and their preconditions |
//! | `Reconciler` | the set of loaded generations |
//! | [`DryRunner`] | previews and verifications of past events, and the checks before a replay or drain |
//! | [`Rollouts`] | installation, activation and the upload limit |
//! | [`Watchdog`] | the ages of overdue work, and its repair |
//!
//! Invariants:
//! - Routes open before compilation starts, so acknowledging a webhook never waits for a guest.
//! - A pack's pool starts once its preconditions are met. It runs until the host stops, the pack is removed or a
//!   precondition fails. Queue contents load and unload code, but never start, stop or rebuild a pool.
//! - A failure in one pack is reported through readiness and does not affect other packs.
//! - The store is the source of truth for which generations are served. All hosts converge on it.

mod connections;
mod demand;
mod drain;
mod dry_run;
mod erasure;
mod error;
pub mod history;
mod loader;
pub mod operational_events;
mod peers;
mod playback;
mod pool;
mod pools;
mod preconditions;
mod preview;
mod probe;
mod reconciler;
mod recording;
mod rehearsal;
mod retention;
mod rollout;
mod routes;
mod schedules;
mod start;
mod statements;
pub mod stuck_runs;
mod sweeper;
mod tasks;
#[cfg(test)]
mod tests;
mod verify;
mod watchdog;
mod wind_down;

use forebay_core::model::generation::UnstartedRuns;
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

pub use dry_run::DryRunner;
pub use error::RolloutError;
use forebay_admission::{RouteConflict, RouteTable};
use forebay_core::health::{Finding, Severity};
use forebay_core::model::ids::{HostId, WorkItemId};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::{DeclaredDestination, GenerationNumber, Manifest};
use forebay_core::model::queue::QueueClass;
use forebay_core::model::tenant::TenantDirectory;
use forebay_executor::service::WorkItemService;
use forebay_executor::{ExecuteOptions, Generations, ReadTransport, Residents};
use forebay_platform::env::{self, Env};
use forebay_platform::job::Job;
use forebay_publisher::{Databases, StepLanes};
use forebay_scheduler::{ClaimOptions, ManualClaimResult, PressureProbes, ProbeStatus};
use forebay_store::{Store, StoreError};
use forebay_tenants::{Credentials, HostConfiguration, ResourceCache};
use forebay_wasm::{GuestHost, PackFile, generation_label};
use metrics::{describe_counter, describe_gauge, gauge};
pub use pool::Pool;
pub use preview::PreviewBaseline;
pub use recording::Recording;
pub use rehearsal::{ReplayForecast, repeated_anew};
pub use retention::{CompletedPass, RetentionOptions, RetentionProgress, RetentionTask};
pub use rollout::{InstalledPack, Rollouts, UploadPermit};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
pub use watchdog::Watchdog;

use self::connections::ConnectionRunner;
use self::erasure::Erasures;
use self::loader::Loader;
use self::peers::{Peers, Roster};
use self::pools::Pools;
use self::probe::probe;
use self::reconciler::Reconciler;
use self::routes::Routes;
pub use self::schedules::SchedulePlanner;
use self::schedules::ScheduleRunner;
use self::start::Staged;
use self::sweeper::Sweeper;
use self::tasks::TaskSet;
use self::wind_down::WindDown;

/// Interval at which a lasting stall is logged again.
const STALL_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Registers descriptions for this module's metrics.
pub fn describe() {
    describe_gauge!("forebay_guest_generations", "Generations whose compiled code is in memory");
    describe_gauge!("forebay_guest_instances", "Guest instances currently executing a call");
    describe_gauge!("forebay_guest_bytes", metrics::Unit::Bytes, "Memory of the guests that are executing");
    describe_gauge!("forebay_guest_calls_waiting", "Guest calls waiting for an instance");
    describe_gauge!("forebay_stale_rows", "Running runs whose lease has expired, across all hosts");
    describe_gauge!("forebay_failed_preconditions", "Failed schema, privilege or coverage checks that block claims");
    describe_counter!("forebay_pools_stopped_total", "Executor pools stopped by a failed precondition");
    describe_gauge!("forebay_stalls", "Current reasons why work is not being processed or delivered");
    connections::describe();
    watchdog::describe();
    retention::describe();
    describe_counter!(pool::REBUILDS, "Claim scheduler rebuilds, by reason");
}

/// Configuration for a [`Supervisor`].
#[derive(Debug, Clone)]
pub struct SuperviseOptions {
    /// Tenants that this host serves.
    pub tenants: TenantDirectory,
    /// Data directory. It is monitored for free disk space.
    pub directory: PathBuf,
    /// This host and what its configuration defines, if it can share its database with others. The supervisor adds the
    /// forwards.
    pub host: Option<(HostId, HostConfiguration)>,
    /// Claim scheduler options.
    pub claim: ClaimOptions,
    /// Executor options.
    pub execute: ExecuteOptions,
    /// Interval between supervisor ticks. Bounds how long an activation on another host takes to reach this one.
    pub reconcile_interval: Duration,
    /// How long a generation without work stays loaded.
    pub linger: Duration,
    /// A pool that makes no progress for this long is reported as not ready. Must exceed both the poll interval and the
    /// flow deadline.
    pub stall_timeout: Duration,
    /// Grace period for running executions at shutdown. Work items still running afterwards are released.
    pub drain_timeout: Duration,
    /// Base of the webhook URLs that a flow is given when a tenant connects to a provider, so that it can register them
    /// there. Without it, the flow gets none.
    pub connection_base: Option<String>,
}

impl Default for SuperviseOptions {
    fn default() -> Self {
        Self {
            tenants: TenantDirectory::default(),
            directory: PathBuf::from("."),
            host: None,
            claim: ClaimOptions::default(),
            execute: ExecuteOptions::default(),
            reconcile_interval: Duration::from_secs(2),
            linger: Duration::from_secs(10),
            stall_timeout: Duration::from_secs(60),
            drain_timeout: Duration::from_secs(15),
            connection_base: None,
        }
    }
}

/// Dependencies of a [`Supervisor`].
#[derive(Clone)]
pub struct SupervisorDeps {
    /// Source of the keys from which runs derive their random values, and of each tenant's settings and subscribers.
    pub resources: Arc<ResourceCache>,
    /// The tenants' connections to providers. Packs can have flows that run when one is made or removed.
    pub credentials: Arc<Credentials>,
    /// Database handle.
    pub store: Store,
    /// The service that executor pools use.
    pub service: WorkItemService,
    /// The guest engine.
    pub guests: GuestHost,
    /// Intake route table, which the supervisor keeps up to date.
    pub routes: RouteTable,
    /// Clock and source of randomness.
    pub env: Env,
    /// Client for the bulk lookups that packs make before their flows start.
    pub caller: Arc<dyn ReadTransport>,
    /// Where runs stay while they wait for steps.
    pub residents: Residents,
    /// The queues of outgoing requests. An executor asks them whether a flow's request may be sent without being
    /// queued.
    pub lanes: StepLanes,
    /// The SQL destinations, on which an activation checks the pack's statements. `None` in tests that have no
    /// publisher.
    pub databases: Option<Databases>,
    /// Dedicated Tokio runtime for guests, so that CPU-bound guests cannot starve other tasks.
    pub guest_runtime: Handle,
}

/// Error returned by [`Supervisor::start`].
#[derive(Debug, thiserror::Error)]
pub enum SuperviseError {
    /// Two files contain the same pack.
    #[error("pack `{0}` is specified more than once: pass only one file per pack")]
    DuplicatePack(PackName),
    /// A new file breaks a rule for new installs.
    #[error("cannot install pack `{pack}`: {reason}")]
    Rejected {
        /// Name of the pack.
        pack: PackName,
        /// The problems, one per line.
        reason: String,
    },
    /// Two routes conflict.
    #[error(transparent)]
    Conflict(#[from] RouteConflict),
    /// A store operation failed.
    #[error("failed to install packs: {0}")]
    Store(#[from] StoreError),
}

/// Manages this host's generations and executor pools. Clones share the same state.
#[derive(Clone)]
pub struct Supervisor {
    shared: Arc<Shared>,
}

struct Shared {
    options: SuperviseOptions,
    deps: SupervisorDeps,
    generations: Generations,
    routes: Arc<Routes>,
    pools: Arc<Pools>,
    reconciler: Arc<Reconciler>,
    rollouts: Rollouts,
    dry_runner: DryRunner,
    /// Notified to run a tick before the reconcile interval elapses.
    wakeup: Notify,
    /// The number of batches of schedules' ticks that have been handled. These are unrelated to the supervisor's own
    /// tick. The [`Watchdog`] reads it to see whether the schedules make progress.
    tick_batches: Arc<AtomicU64>,
    /// Notified to replace the [`ScheduleRunner`] with one that remembers nothing.
    restart_schedules: Notify,
    /// Repairs ordering lanes whose first run is not claimable.
    sweeper: Sweeper,
    probes: PressureProbes,
    state: Mutex<State>,
    tasks: TaskSet,
    stop: CancellationToken,
}

#[derive(Default)]
struct State {
    /// Errors for startup pack files that failed to replace the active generation.
    activation_errors: Vec<(Staged, RolloutError)>,
    /// Monotonic time at which the current stall was last logged.
    stall_logged_at: Option<Duration>,
    /// Result of the last store probe, if it failed.
    store_error: Option<Finding>,
    /// The latest findings of the [`Watchdog`].
    watchdog: Vec<Finding>,
}

impl Supervisor {
    /// Installs any new files in `packs`, opens the routes of all active generations, and starts loading and serving
    /// them in the background.
    ///
    /// # Errors
    ///
    /// Fails if two files contain the same pack, routes conflict, or the store fails. Some of the packs may have
    /// been installed by then.
    pub async fn start(
        options: SuperviseOptions,
        packs: Vec<PackFile>,
        deps: SupervisorDeps,
    ) -> Result<Self, SuperviseError> {
        let supervisor = Self::new(options, deps);
        let Shared { options, deps, routes, rollouts, reconciler, tasks, .. } = &*supervisor.shared;
        deps.store.packs().ensure_tenants(&options.tenants.configured(), deps.env.now()).await?;
        let peers = match options.host.clone() {
            Some(host) => {
                let resources = Arc::clone(&deps.resources);
                Some(Peers::join(host, &packs, deps.store.clone(), resources, deps.env.clone()).await?)
            }
            None => None,
        };
        let alone = Roster::default();
        let roster = peers.as_ref().map_or(&alone, Peers::roster);
        let staged = start::install_packs(&deps.store, routes, rollouts, packs, roster).await?;
        supervisor.check_preconditions().await;
        reconciler.reconcile().await?;
        let patrol = Patrol { supervisor: supervisor.clone(), due_at: env::instant() };
        tasks.track(env::spawn("supervisor", patrol.repeat_after(options.reconcile_interval)));
        tasks.track(env::spawn("generations", Arc::clone(reconciler).follow_work()));
        tasks.track(env::spawn("erasure", Erasures(deps.store.clone()).repeat_after(erasure::POLL_INTERVAL)));
        tasks.track(env::spawn("schedules", supervisor.clone().run_schedules()));
        // This ends the outstanding steps and children of runs that have ended, if they were too many for one commit.
        let wind_down = WindDown { store: deps.store.clone(), env: deps.env.clone(), failures: 0 };
        tasks.track(env::spawn("wind-down", wind_down.repeat()));
        let runner = ConnectionRunner::new(
            deps.store.clone(),
            deps.env.clone(),
            Arc::clone(&deps.credentials),
            Arc::clone(routes),
            options.tenants.clone(),
            options.connection_base.clone(),
        );
        tasks.track(env::spawn("connections", runner.run()));
        tasks.track(env::spawn("connection cleanup", connections::cleanup::run(Arc::clone(&deps.credentials))));
        if let Some(peers) = peers {
            let shared = Arc::clone(&supervisor.shared);
            tasks.track(env::spawn("peers", async move { peers.run(&shared.rollouts).await }));
        }
        if !staged.is_empty() {
            tasks.track(env::spawn("startup activation", supervisor.clone().activate_staged(staged)));
        }
        Ok(supervisor)
    }

    /// Creates a supervisor without starting any pools or tasks.
    fn new(options: SuperviseOptions, deps: SupervisorDeps) -> Self {
        let probes = PressureProbes::new(deps.store.clone(), options.directory.clone());
        let generations = Generations::default();
        let tasks = TaskSet::default();
        let stop = CancellationToken::new();
        let loader = Loader::new(deps.store.clone(), deps.guests.clone());
        let routes = Arc::new(Routes::new(deps.store.clone(), deps.routes.clone(), options.tenants.clone()));
        let pools = Arc::new(Pools::new(options.clone(), deps.clone(), generations.clone(), stop.clone()));
        let reconciler = Arc::new(Reconciler::new(
            &deps,
            options.linger,
            generations.clone(),
            loader.clone(),
            Arc::clone(&routes),
            Arc::clone(&pools),
            tasks.clone(),
        ));
        let dry_runner = DryRunner::new(&deps, loader.clone(), &options);
        let rollouts =
            Rollouts::new(dry_runner.clone(), Arc::clone(&routes), Arc::clone(&reconciler), deps.databases.clone());
        let shared = Shared {
            options,
            deps,
            generations,
            routes,
            pools,
            reconciler,
            rollouts,
            dry_runner,
            wakeup: Notify::new(),
            tick_batches: Arc::default(),
            restart_schedules: Notify::new(),
            sweeper: Sweeper::new(),
            probes,
            state: Mutex::default(),
            tasks,
            stop,
        };
        Self { shared: Arc::new(shared) }
    }

    /// Returns the component that installs, activates and drains generations.
    pub fn rollouts(&self) -> &Rollouts {
        &self.shared.rollouts
    }

    /// Returns the component that runs past events again without side effects.
    pub fn dry_runner(&self) -> &DryRunner {
        &self.shared.dry_runner
    }

    /// Activates the generations that were staged at startup, in order. Waits out store outages, but never overrides an
    /// activation that happened in the meantime.
    ///
    /// A new pack file is *staged* if its pack already has an active generation, which keeps serving until the new one
    /// has compiled.
    async fn activate_staged(self, staged: Vec<Staged>) {
        for staged in staged {
            let generation = generation_label(&staged.pack, staged.number);
            while let Err(error) =
                self.rollouts().activate(&staged.pack, staged.number, Some(staged.replaces), UnstartedRuns::Move).await
            {
                match error {
                    RolloutError::Store(
                        StoreError::Busy { .. } | StoreError::Unavailable(_) | StoreError::Unknown(_),
                    ) => {
                        tracing::warn!(generation, %error, "failed to activate pack at startup; will retry");
                        env::sleep(self.shared.options.reconcile_interval).await;
                        continue;
                    }
                    RolloutError::Interrupted(_) => {
                        tracing::warn!(generation, %error, "failed to compile pack at startup; will retry");
                        env::sleep(reconciler::RECOMPILE_DELAY).await;
                        continue;
                    }
                    RolloutError::Conflict(_) => tracing::info!(generation, %error, "skipped activation at startup"),
                    error => {
                        tracing::error!(generation, %error, "failed to activate pack at startup");
                        self.shared.state.lock().activation_errors.push((staged, error));
                    }
                }
                break;
            }
        }
    }

    /// Polls the schedules, and starts again with a new runner whenever the watchdog asks for that.
    async fn run_schedules(self) {
        loop {
            tokio::select! {
                () = self.poll_schedules() => {}
                () = self.shared.restart_schedules.notified() => {}
            }
        }
    }

    /// Returns what decides when the schedules of each tenant tick.
    pub fn schedule_planner(&self) -> SchedulePlanner {
        let Shared { options, deps, .. } = &*self.shared;
        SchedulePlanner::new(options.tenants.clone(), &deps.resources, &deps.credentials)
    }

    async fn poll_schedules(&self) {
        let Shared { deps, tick_batches, .. } = &*self.shared;
        let runner = ScheduleRunner::new(deps.store.clone(), deps.env.clone(), Arc::clone(tick_batches));
        SchedulePoll { supervisor: self, runner }.repeat().await;
    }

    /// Makes the generations, the pools and the schedules read their state from the store again.
    fn reconcile_everything(&self) {
        let Shared { wakeup, pools, restart_schedules, .. } = &*self.shared;
        wakeup.notify_one();
        pools.packs().iter().for_each(|pack| pools.wake_or_start(pack));
        restart_schedules.notify_one();
    }

    /// Runs one supervision cycle: probes the store, reports pressure to the pools, restarts dead tasks, sweeps
    /// ordering lanes and reconciles generations.
    pub async fn tick(&self) {
        self.maintain_pools().await;
        self.report_stalls();
        // The probe already reports store outages. The current generations keep serving in the meantime.
        if let Err(error) = self.shared.reconciler.reconcile().await {
            tracing::debug!(%error, "failed to reconcile generations");
        }
        self.record_guest_metrics();
    }

    /// Updates the guest gauges, which reveal retired generations that were never freed.
    fn record_guest_metrics(&self) {
        let guests = &self.shared.deps.guests;
        gauge!("forebay_guest_calls_waiting").set(guests.waiting_calls().count());
        let usage = guests.usage();
        gauge!("forebay_guest_generations").set(usage.generations as f64);
        gauge!("forebay_guest_instances").set(usage.instances as f64);
        gauge!("forebay_guest_bytes").set(guests.memory().executing_bytes() as f64);
    }

    async fn maintain_pools(&self) {
        let store_error = self.shared.deps.store.health().check_reachable().await.err();
        let status = if store_error.is_none() { ProbeStatus::Succeeded } else { ProbeStatus::Failed };
        self.record_store_probe(store_error);
        let Shared { deps: SupervisorDeps { store, env, .. }, pools, probes, sweeper, .. } = &*self.shared;
        pools.maintain(probes.measure(status));
        if status == ProbeStatus::Failed {
            return;
        }
        self.check_preconditions().await;
        self.record_stale_rows().await;
        probe("check for removed packs", pools.stop_removed()).await;
        probe("lane sweep", sweeper.tick(store)).await;
        // While a pack is being migrated from a legacy worker, that worker may be the only one to process its events.
        // Recording what it has completed lets retention delete those events.
        for pack in pools.preconditions().legacy_packs() {
            probe("recording of legacy completions", store.cutover().record_legacy_completions(&pack, env)).await;
        }
    }

    /// Counts the work items whose lease has expired, and that are waiting to be reclaimed.
    async fn record_stale_rows(&self) {
        let Shared { deps: SupervisorDeps { store, env, .. }, pools, .. } = &*self.shared;
        let (survey, _) = store.surveys().latest();
        let now = env.now();
        let expired = survey.queues.iter().filter(|(_, queue)| queue.lease_ends_at.is_some_and(|at| at < now));
        let suspects = Vec::from_iter(expired.map(|((pack, _), _)| pack));
        for pack in pools.packs() {
            let gauge = gauge!("forebay_stale_rows", "pack" => pack.to_string());
            if !suspects.contains(&&pack) {
                gauge.set(0.0);
            } else if let Some(rows) = probe("count of stale runs", store.leases().processing_rows(&pack, now)).await {
                gauge.set(rows.stale as f64);
            }
        }
    }

    /// Checks the pools' preconditions: the schema, the database privileges, and *coverage*, which means that every
    /// Event has a queue row. Coverage is scanned in batches and pools wait for it, so an incomplete scan schedules
    /// another tick at once.
    async fn check_preconditions(&self) {
        self.shared.pools.check_preconditions().await;
        if self.shared.pools.preconditions().has_pending_scan() {
            self.shared.wakeup.notify_one();
        }
    }

    fn record_store_probe(&self, store_error: Option<Finding>) {
        let mut state = self.shared.state.lock();
        if store_error != state.store_error {
            match &store_error {
                Some(error) => tracing::warn!("{error}"),
                None => tracing::info!("store recovered"),
            }
        }
        state.store_error = store_error;
    }

    /// Requests that this host claim the given work item next, if it is claimable.
    ///
    /// Returns `None` if the pack has no pool on this host or too many such requests are pending.
    pub async fn run_next(&self, pack: &PackName, id: WorkItemId, class: QueueClass) -> Option<ManualClaimResult> {
        self.shared.pools.run_next(pack, id, class).await
    }

    /// Triggers an immediate reconciliation, so that a generation with new work is loaded without waiting for the next
    /// tick.
    pub fn request_load(&self, pack: &PackName, number: GenerationNumber) {
        // Clear any earlier load failure: the operator may have fixed the cause.
        self.shared.reconciler.clear_load_error(pack, number);
        self.shared.wakeup.notify_one();
    }

    /// Returns the generations of `pack` that are loaded on this host.
    pub fn loaded_generations(&self, pack: &PackName) -> Vec<GenerationNumber> {
        self.shared.generations.numbers(pack)
    }

    /// Returns the destinations declared by active packs, each paired with the declaring pack.
    pub fn declared_destinations(&self) -> Vec<(PackName, DeclaredDestination)> {
        let mut destinations = Vec::new();
        for active in self.shared.routes.open() {
            destinations.extend(
                active.manifest.destinations.iter().map(|destination| (active.pack.clone(), destination.clone())),
            );
        }
        destinations
    }

    /// Returns the manifest of a pack's active generation, if its routes are open.
    pub fn active_manifest(&self, pack: &PackName) -> Option<Manifest> {
        let active = self.shared.routes.open().into_iter().find(|active| active.pack == *pack)?;
        Some(Manifest::clone(&active.manifest))
    }

    /// Returns `true` if this host processes events for `tenant`.
    pub fn serves(&self, tenant: &TenantName) -> bool {
        self.shared.options.tenants.serves(tenant)
    }

    /// Returns the problems with this host's generations, routes and pools, and those that the watchdog has found.
    pub fn findings(&self) -> Vec<Finding> {
        let Shared { reconciler, pools, routes, .. } = &*self.shared;
        let mut findings = [reconciler.findings(), pools.findings(), routes.findings()].concat();
        findings.extend(self.shared.state.lock().watchdog.clone());
        let routed = routes.routed();
        for (Staged { pack, replaces, .. }, error) in &self.shared.state.lock().activation_errors {
            // The error matters for as long as the generation that the file should have replaced is serving.
            if routed.contains(&(pack.clone(), *replaces)) {
                let detail = format!("failed to activate the new version of pack `{pack}` at startup: {error}");
                findings.push(Finding::warning("pack", detail));
            }
        }
        findings
    }

    /// Reports what keeps work from being processed in the log and as a metric, for operators who do not poll
    /// `/readyz`.
    fn report_stalls(&self) {
        let Shared { pools, deps, .. } = &*self.shared;
        let findings = [pools.findings(), deps.store.health().failing_operations()].concat();
        let now = deps.env.clock.monotonic();
        let mut state = self.shared.state.lock();
        let findings = state.store_error.iter().chain(&findings).chain(&state.watchdog);
        let reasons: Vec<String> =
            findings.filter(|finding| finding.severity > Severity::Warning).map(Finding::to_string).collect();
        gauge!("forebay_stalls").set(reasons.len() as f64);
        if reasons.is_empty() {
            if state.stall_logged_at.take().is_some() {
                tracing::info!("processing resumed");
            }
        } else if state.stall_logged_at.is_none_or(|at| now >= at + STALL_LOG_INTERVAL) {
            tracing::warn!(reasons = reasons.join("; "), "processing is stalled");
            state.stall_logged_at = Some(now);
        }
    }

    /// Stops claiming, waits up to the drain timeout for running executions, and releases the rest.
    pub async fn drain(&self) {
        self.shared.stop.cancel();
        self.shared.tasks.abort_all().await;
        self.shared.pools.drain().await;
    }
}

/// The job that enqueues the schedules' ticks.
struct SchedulePoll<'a> {
    supervisor: &'a Supervisor,
    runner: ScheduleRunner,
}

impl Job for SchedulePoll<'_> {
    async fn round(&mut self) -> Duration {
        let Shared { options, routes, .. } = &*self.supervisor.shared;
        if let Err(error) = self.runner.poll(&routes.scheduled(), &self.supervisor.schedule_planner()).await {
            tracing::warn!(%error, "failed to enqueue scheduled events; will retry");
            return options.reconcile_interval + schedules::POLL_INTERVAL;
        }
        schedules::POLL_INTERVAL
    }
}

/// The job that runs the supervisor's tick. It skips the queries while they could find nothing new, so that an idle host
/// causes almost no load.
struct Patrol {
    supervisor: Supervisor,
    /// When the next tick is due even if nothing changes.
    due_at: Instant,
}

impl Job for Patrol {
    async fn round(&mut self) -> Duration {
        let Shared { options, deps, pools, probes, state, .. } = &*self.supervisor.shared;
        let is_reachable = state.lock().store_error.is_none();
        let is_settled = is_reachable && deps.store.is_quiet() && pools.preconditions().are_settled();
        if is_settled && !env::has_passed(self.due_at) {
            pools.maintain(probes.measure(ProbeStatus::Succeeded));
            self.supervisor.report_stalls();
            self.supervisor.record_guest_metrics();
        } else {
            self.due_at = env::deadline(Store::QUIET_POLL_INTERVAL);
            self.supervisor.tick().await;
        }
        options.reconcile_interval
    }

    async fn pause(&mut self, duration: Duration) {
        tokio::select! {
            // No tick starts while the host drains, which aborts this task.
            () = self.supervisor.shared.stop.cancelled() => std::future::pending::<()>().await,
            () = env::sleep(duration) => {}
            () = self.supervisor.shared.wakeup.notified() => self.due_at = env::instant(),
        }
    }
}
