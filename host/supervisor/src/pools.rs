//! Starts and stops the host's executor pools, of which each pack has one to claim and execute its runs.
//!
//! The reconciler says which packs need a pool, and the supervisor's tick runs the checks in `preconditions`. A pool
//! starts once those checks have passed. It stops if one of them confirms a *gap*, such as a missing table or
//! privilege, or an Event without a run. Problems are reported as *findings*, which the readiness endpoint shows.
//!
//! One pool serves all generations of its pack, and can execute the runs of those that are *loaded*, which means that
//! their compiled code is in this host's memory.

use forebay_store::StoreError;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::pool::Pool;
use super::preconditions::{Preconditions, Verdict};
use super::{SuperviseOptions, SupervisorDeps};
use forebay_core::health::{Finding, Severity};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::PackName;
use forebay_core::model::queue::QueueClass;
use forebay_executor::{ExecutorDeps, Generations};
use forebay_platform::env;
use forebay_scheduler::{HostPressure, ManualClaimResult, PressureLevel};
use futures_util::future::join_all;
use metrics::{counter, gauge};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Maximum time that [`Pools::run_next`] waits for the scheduler.
const RUN_NEXT_TIMEOUT: Duration = Duration::from_secs(5);

/// Owns the executor pools and their preconditions.
pub(super) struct Pools {
    options: SuperviseOptions,
    deps: SupervisorDeps,
    generations: Generations,
    preconditions: Preconditions,
    /// No pool starts once this is cancelled.
    stop: CancellationToken,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The packs that are active or have unfinished work.
    serving: BTreeSet<PackName>,
    pools: BTreeMap<PackName, Pool>,
    /// Pools that were stopped and are still draining. Their packs get no new pool until then, so that a pack never has
    /// two schedulers on one host.
    stopping: BTreeMap<PackName, JoinHandle<()>>,
    /// Most recent measurement of resource pressure.
    pressure: HostPressure,
}

impl Pools {
    pub(super) fn new(
        options: SuperviseOptions,
        deps: SupervisorDeps,
        generations: Generations,
        stop: CancellationToken,
    ) -> Self {
        Self { options, deps, generations, preconditions: Preconditions::default(), stop, state: Mutex::default() }
    }

    /// Returns the packs that have a running pool.
    pub(super) fn packs(&self) -> Vec<PackName> {
        self.state.lock().pools.keys().cloned().collect()
    }

    pub(super) fn preconditions(&self) -> &Preconditions {
        &self.preconditions
    }

    /// Runs the store checks, then starts or stops pools according to the results.
    pub(super) async fn check_preconditions(&self) {
        self.preconditions.check(&self.deps.store, &self.deps.service).await;
        self.apply_verdicts();
    }

    /// Starts the pools of `packs`, whether or not their code is loaded.
    ///
    /// Code is loaded and unloaded as work comes and goes, but the contents of a queue must never start or stop its
    /// scheduler.
    pub(super) fn serve(&self, packs: BTreeSet<PackName>) {
        self.state.lock().serving = packs;
        self.apply_verdicts();
    }

    /// Stops the pools of the packs whose last generation has been deleted.
    pub(super) async fn stop_removed(&self) -> Result<(), StoreError> {
        let mut inactive = self.packs();
        inactive.retain(|pack| !self.state.lock().serving.contains(pack) && self.generations.numbers(pack).is_empty());
        for pack in self.deps.store.packs().without_generations(&inactive).await? {
            tracing::info!(%pack, "pack has been removed; stopping executor pool");
            self.stop_pool(&mut self.state.lock(), pack);
        }
        Ok(())
    }

    fn stop_pool(&self, state: &mut State, pack: PackName) {
        if let Some(pool) = state.pools.remove(&pack) {
            state.stopping.insert(pack, env::spawn("pool stop", pool.drain(self.options.drain_timeout)));
        }
    }

    /// Wakes the pack's pool, or starts one if its preconditions are met. This is called when a generation has been
    /// loaded, which makes its runs claimable without any write to the queue.
    pub(super) fn wake_or_start(&self, pack: &PackName) {
        if let Some(pool) = self.state.lock().pools.get(pack) {
            return pool.handle.wake();
        }
        self.apply_verdicts();
    }

    /// Reports resource pressure to every pool and restarts its dead tasks.
    pub(super) fn maintain(&self, pressure: HostPressure) {
        let mut state = self.state.lock();
        state.pressure = pressure;
        for pool in state.pools.values_mut() {
            pool.handle.set_host_pressure(pressure);
            pool.ensure_running(&self.options.claim);
        }
    }

    /// Asks the pack's pool to claim the run `id` ahead of its queue, on an operator's request, and waits for the
    /// result.
    ///
    /// Returns `None` if the pack has no pool here, or too many such requests are pending.
    pub(super) async fn run_next(
        &self,
        pack: &PackName,
        id: WorkItemId,
        class: QueueClass,
    ) -> Option<ManualClaimResult> {
        let reply = self.state.lock().pools.get(pack)?.handle.request_claim(id, class)?;
        match timeout(RUN_NEXT_TIMEOUT, reply).await {
            Ok(Ok(result)) => Some(result),
            // The scheduler stopped, or no executor became free before the timeout.
            Ok(Err(_)) | Err(_) => Some(ManualClaimResult::Denied("no_slot")),
        }
    }

    /// Reports each failed precondition, each pack that waits for one, each unhealthy pool and each exhausted resource.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let state = self.state.lock();
        let mut findings = self.preconditions.gaps();
        let has_executors = self.options.execute.slots > 0;
        for pack in self.generations.packs() {
            let lacks_pool = has_executors && !state.pools.contains_key(&pack);
            if lacks_pool && self.preconditions.verdict(&pack) == Verdict::Undecided {
                let detail = format!("pack `{pack}` is waiting for the schema, privilege and coverage checks");
                let remedy = "if this lasts, check the database connection";
                findings.push(Finding::critical("pool", detail).with_remedy(remedy));
            }
        }
        let now = self.deps.env.clock.monotonic();
        for (pack, pool) in &state.pools {
            // A pool with no loaded generation cannot make progress, so it does not count as stalled.
            if !self.generations.numbers(pack).is_empty() {
                findings.extend(pool.check(pack, now, self.options.stall_timeout));
            }
        }
        if !state.pools.is_empty() {
            findings.extend(backpressure(state.pressure));
        }
        findings
    }

    /// Drains all pools. The stop token must already be cancelled.
    pub(super) async fn drain(&self) {
        let (pools, stopping) = {
            let mut state = self.state.lock();
            (std::mem::take(&mut state.pools), std::mem::take(&mut state.stopping))
        };
        join_all(stopping.into_values()).await;
        join_all(pools.into_values().map(|pool| pool.drain(self.options.drain_timeout))).await;
    }

    /// Stops pools whose preconditions have failed, and starts missing pools whose preconditions are met.
    fn apply_verdicts(&self) {
        let mut state = self.state.lock();
        if self.stop.is_cancelled() {
            return;
        }
        state.stopping.retain(|_, stopping| !stopping.is_finished());
        gauge!("forebay_failed_preconditions").set(self.preconditions.gaps().len() as f64);
        let running: Vec<PackName> = state.pools.keys().cloned().collect();
        for pack in running {
            match self.preconditions.verdict(&pack) {
                Verdict::Met | Verdict::Undecided => continue,
                // An operator has given the pack's events to legacy workers. The pool has to stop, but that is no
                // fault.
                Verdict::Legacy => tracing::info!(%pack, "pack is in legacy mode; stopping executor pool"),
                Verdict::Failed(gap) => {
                    tracing::error!(%pack, reason = %gap, "precondition failed; stopping executor pool");
                    let labels = [("pack", pack.to_string()), ("reason", gap.name)];
                    counter!("forebay_pools_stopped_total", &labels).increment(1);
                }
            }
            self.stop_pool(&mut state, pack);
        }
        if self.options.execute.slots == 0 {
            // This is an intake-only host.
            return;
        }
        // A pack needs a pool if it has loaded code, is active or has unfinished work.
        for pack in &self.generations.packs() | &state.serving {
            let idle = !state.pools.contains_key(&pack) && !state.stopping.contains_key(&pack);
            if idle && self.preconditions.verdict(&pack) == Verdict::Met {
                let pool = Pool::start(self.options.claim.clone(), self.executor_deps(&pack));
                pool.handle.set_host_pressure(state.pressure);
                state.pools.insert(pack, pool);
            }
        }
    }

    fn executor_deps(&self, pack: &PackName) -> ExecutorDeps {
        ExecutorDeps {
            resources: Arc::clone(&self.deps.resources),
            pack: pack.clone(),
            options: self.options.execute.clone(),
            service: self.deps.service.clone(),
            generations: self.generations.clone(),
            env: self.deps.env.clone(),
            transport: Arc::clone(&self.deps.caller),
            residents: self.deps.residents.clone(),
            lanes: self.deps.lanes.clone(),
            runtime: self.deps.guest_runtime.clone(),
        }
    }
}

/// Names each exhausted resource that keeps the pools from claiming new runs.
fn backpressure(HostPressure { memory, disk, pool, .. }: HostPressure) -> Vec<Finding> {
    let mut findings = Vec::new();
    if memory == PressureLevel::Exhausted {
        let remedy = "add memory, or lower `memory.buffers_mib`";
        findings.push(exhausted(Severity::Failure, "the host is low on memory").with_remedy(remedy));
    }
    if disk == PressureLevel::Exhausted {
        let cause = "the disk that holds the data directory is full";
        findings.push(exhausted(Severity::Failure, cause).with_remedy("free space on it"));
    }
    if pool == PressureLevel::Exhausted {
        // This comes and goes under overload, so it is only a warning.
        let remedy = "raise `store.connections_max`";
        findings.push(exhausted(Severity::Warning, "reads wait too long for a connection").with_remedy(remedy));
    }
    findings
}

fn exhausted(severity: Severity, cause: &str) -> Finding {
    Finding::new("backpressure", severity, format_args!("no new runs are claimed: {cause}"))
}
