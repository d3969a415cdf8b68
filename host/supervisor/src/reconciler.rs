//! Reconciles this host's routes, executor pools and loaded generations with what the store says about each pack.
//!
//! A generation is *loaded* while its compiled code is in memory. Active generations have their routes open, and every
//! pack that is active or has unfinished work has a pool. Code is loaded only while it has work or is likely to get
//! some, which `demand` decides.
//!
//! The supervisor calls [`Reconciler::reconcile`] on every tick, so an activation on one host reaches all of them.
//! Between ticks, [`Reconciler::follow_work`] reacts to this host's new work and to surveys.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::SupervisorDeps;
use super::demand::{self, Demand};
use super::error::RolloutError;
use super::loader::{GenerationKey, Loader};
use super::pools::Pools;
use super::routes::Routes;
use super::tasks::TaskSet;
use forebay_core::health::Finding;
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_executor::{Flow, Generations};
use forebay_platform::env::{self, Env};
use forebay_store::{Store, StoreError};
use forebay_wasm::generation_label;

/// Interval at which the loaded generations are adjusted to the passing of time. This costs no query.
const ADJUST_INTERVAL: Duration = Duration::from_secs(1);

/// Pause after a survey or new work has been handled, which bounds what a busy host spends on them.
const FOLLOW_PAUSE: Duration = Duration::from_millis(50);

/// Pause before a generation is compiled again after an interruption, which is most likely a shortage of memory.
pub(super) const RECOMPILE_DELAY: Duration = Duration::from_secs(30);

/// Decides which generations are loaded. It is the sole writer of the catalog that the executors read.
pub(super) struct Reconciler {
    store: Store,
    env: Env,
    linger: Duration,
    generations: Generations,
    loader: Loader,
    routes: Arc<Routes>,
    pools: Arc<Pools>,
    tasks: TaskSet,
    reconcile_lock: tokio::sync::Mutex<()>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    demand: Demand,
    /// Generations that must be loaded now.
    required: BTreeSet<GenerationKey>,
    /// Those of them without which the host is not ready: the ones that it starts with, and those whose load has failed.
    /// `None` before the first reconciliation.
    awaited: Option<BTreeSet<GenerationKey>>,
    /// Generations that are being loaded.
    loading: BTreeSet<GenerationKey>,
    /// Generations that failed to load permanently, with the error.
    unloadable: BTreeMap<GenerationKey, String>,
}

impl Reconciler {
    pub(super) fn new(
        deps: &SupervisorDeps,
        linger: Duration,
        generations: Generations,
        loader: Loader,
        routes: Arc<Routes>,
        pools: Arc<Pools>,
        tasks: TaskSet,
    ) -> Self {
        Self {
            store: deps.store.clone(),
            env: deps.env.clone(),
            linger,
            generations,
            loader,
            routes,
            pools,
            tasks,
            reconcile_lock: tokio::sync::Mutex::default(),
            state: Mutex::default(),
        }
    }

    /// Updates routes and loaded generations to match the store. Concurrent calls are serialized.
    pub(super) async fn reconcile(self: &Arc<Self>) -> Result<(), StoreError> {
        let _guard = self.reconcile_lock.lock().await;
        let serving = self.store.packs().serving_generations().await?;
        self.routes.update(&serving).await?;
        let survey = self.store.surveys().take().await?;
        self.pools.serve(serving.iter().map(|generation| generation.pack.clone()).collect());
        self.state.lock().demand.set_serving(serving, &survey);
        self.adjust();
        Ok(())
    }

    /// Loads generations as soon as they have work, and unloads idle ones, until the task is aborted.
    pub(super) async fn follow_work(self: Arc<Self>) {
        let surveys = self.store.surveys();
        let other_hosts = async {
            let mut survey = Arc::default();
            loop {
                survey = surveys.next(&survey).await;
                self.adjust();
                env::sleep(FOLLOW_PAUSE).await;
            }
        };
        let this_host = async {
            loop {
                _ = tokio::time::timeout(ADJUST_INTERVAL, surveys.new_work()).await;
                self.adjust();
                env::sleep(FOLLOW_PAUSE).await;
            }
        };
        tokio::join!(other_hosts, this_host);
    }

    /// Loads and unloads generations according to what the host already knows.
    fn adjust(self: &Arc<Self>) {
        let (survey, mut busy) = self.store.surveys().latest();
        busy.extend(demand::with_work(&survey, self.env.now()));
        // A generation is also busy if an executor has needed it since the last call, whatever the survey says.
        busy.extend(self.generations.take_used());
        let monotonic = self.env.clock.monotonic();
        let mut state = self.state.lock();
        let State { demand, required, awaited, loading, unloadable } = &mut *state;
        *required = demand.required(busy, monotonic);
        // A failure is remembered, and so reported and not retried, for as long as anything could need the generation.
        unloadable.retain(|key, _| required.contains(key) || demand.is_serving(key));
        for (pack, number) in demand.evict(self.generations.all(), required, self.linger, monotonic) {
            self.generations.remove(&pack, number);
            tracing::info!(generation = %generation_label(&pack, number), "generation unloaded");
        }
        let mut missing = required.clone();
        missing
            .retain(|key @ (pack, number)| !self.generations.contains(pack, *number) && !unloadable.contains_key(key));
        // Readiness waits for whatever is missing at the first reconciliation, until it is loaded or no longer required.
        let awaited = awaited.get_or_insert_with(|| missing.clone());
        awaited.retain(|key| missing.contains(key));
        for key in missing {
            if loading.insert(key.clone()) {
                self.tasks.track(env::spawn("generation loader", Arc::clone(self).load(key)));
            }
        }
    }

    /// Loads and registers a generation unless it is already loaded.
    pub(super) async fn ensure_loaded(&self, pack: &PackName, number: GenerationNumber) -> Result<(), RolloutError> {
        if !self.generations.contains(pack, number) {
            let loaded = self.loader.load_stored(&(pack.clone(), number)).await?;
            self.register_generation(pack, number, loaded);
        }
        Ok(())
    }

    /// Registers a loaded generation and wakes the pack's pool, or starts one if its preconditions hold.
    pub(super) fn register_generation(&self, pack: &PackName, number: GenerationNumber, flow: Arc<dyn Flow>) {
        self.generations.insert(pack.clone(), number, flow);
        self.clear_load_error(pack, number);
        self.pools.wake_or_start(pack);
        // Background tasks stop polling while nothing is committed. A load can give them work without a commit.
        self.store.wake_pollers();
    }

    /// Forgets a permanent load failure, so that the next reconciliation retries the load.
    pub(super) fn clear_load_error(&self, pack: &PackName, number: GenerationNumber) {
        self.state.lock().unloadable.remove(&(pack.clone(), number));
    }

    /// Reports each generation that is still loading or failed to load.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let state = self.state.lock();
        let mut findings = Vec::new();
        for key in state.awaited.iter().flatten() {
            let (pack, number) = key;
            // All hosts load a generation that gets work at the same time, which must not make them all unready. So a
            // host stays ready while it has any other generation of the pack.
            if self.is_missing(&state, key) && self.generations.numbers(pack).is_empty() {
                let detail = format!("generation {number} of pack `{pack}` is still being loaded");
                findings.push(Finding::critical("pack", detail));
            }
        }
        for ((pack, number), error) in &state.unloadable {
            let detail = format!("generation {number} of pack `{pack}` could not be loaded: {error}");
            let remedy = "rebuild the pack or activate the previous generation, and `forebay pack drain` this one";
            findings.push(Finding::critical("pack", detail).with_remedy(remedy));
        }
        findings
    }

    fn is_missing(&self, state: &State, key: &GenerationKey) -> bool {
        !self.generations.contains(&key.0, key.1) && !state.unloadable.contains_key(key)
    }

    async fn load(self: Arc<Self>, key: GenerationKey) {
        let generation = generation_label(&key.0, key.1);
        match self.loader.load_stored(&key).await {
            Ok(loaded) => self.register_generation(&key.0, key.1, loaded),
            Err(RolloutError::Rejected(reason)) => {
                tracing::error!(%generation, reason, "failed to load generation");
                self.state.lock().unloadable.insert(key.clone(), reason);
            }
            Err(RolloutError::Interrupted(reason)) => {
                tracing::warn!(%generation, reason, "failed to compile generation; will retry");
                self.back_off(&key, RECOMPILE_DELAY).await;
            }
            Err(error) => {
                tracing::warn!(%generation, %error, "failed to read generation from the store; will retry");
                self.back_off(&key, ADJUST_INTERVAL).await;
            }
        }
        self.state.lock().loading.remove(&key);
    }

    /// Waits before a failed load is tried again. The host is not ready meanwhile, unless it still serves the pack.
    async fn back_off(&self, key: &GenerationKey, delay: Duration) {
        self.state.lock().awaited.get_or_insert_default().insert(key.clone());
        env::sleep(delay).await;
    }
}
