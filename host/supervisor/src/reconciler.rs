//! Reconciles this host's routes and loaded generations with the store.
//!
//! Active generations have their routes open. A generation stays loaded while it is active or has unfinished work, and
//! is unloaded afterwards.
//!
//! Every host polls the store, periodically and when notified, so an activation on one host reaches all of them.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::SupervisorDeps;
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

/// Maximum number of unreferenced generations per pack that stay loaded during the linger period. The most recently
/// used ones are retained.
const LINGERING_MAX: usize = 2;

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
    /// Generations that the store says must be loaded.
    required: BTreeSet<GenerationKey>,
    /// Generations that are being loaded.
    loading: BTreeSet<GenerationKey>,
    /// Generations that failed to load permanently, with the error.
    unloadable: BTreeMap<GenerationKey, String>,
    /// Loaded but unreferenced generations, with the monotonic time at which they became unreferenced.
    unreferenced: BTreeMap<GenerationKey, Duration>,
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
        let required: BTreeSet<GenerationKey> =
            serving.into_iter().map(|generation| (generation.pack, generation.number)).collect();
        self.unload_unreferenced(&required);
        for key in self.begin_loads(&required) {
            let task = env::spawn("generation loader", Arc::clone(self).load(key));
            self.tasks.track(task);
        }
        Ok(())
    }

    /// Loads and registers a generation unless it is already loaded.
    pub(super) async fn ensure_loaded(&self, pack: &PackName, number: GenerationNumber) -> Result<(), RolloutError> {
        if self.generations.get(pack, number).is_none() {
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
        self.store.wake_pollers();
    }

    /// Forgets a permanent load failure, so that the next reconciliation retries the load.
    pub(super) fn clear_load_error(&self, pack: &PackName, number: GenerationNumber) {
        self.state.lock().unloadable.remove(&(pack.clone(), number));
    }

    /// Returns `true` if no generation has yet to be loaded or unloaded.
    pub(super) fn is_settled(&self) -> bool {
        let state = self.state.lock();
        state.unreferenced.is_empty() && !state.required.iter().any(|key| self.is_missing(&state, key))
    }

    /// Reports each generation that is still loading or failed to load.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let state = self.state.lock();
        let mut findings = Vec::new();
        // All hosts load a further generation of a pack at the same time, which must not make them all unready.
        let is_rollout =
            |key: &GenerationKey| state.loading.contains(key) && !self.generations.numbers(&key.0).is_empty();
        // This includes a generation whose load hit a store error and awaits the next attempt.
        for (pack, number) in state.required.iter().filter(|key| self.is_missing(&state, key) && !is_rollout(key)) {
            let detail = format!("generation {number} of pack `{pack}` is still being loaded");
            findings.push(Finding::critical("pack", detail));
        }
        for ((pack, number), error) in &state.unloadable {
            let detail = format!("generation {number} of pack `{pack}` could not be loaded: {error}");
            let remedy = "rebuild the pack, or activate the previous generation";
            findings.push(Finding::critical("pack", detail).with_remedy(remedy));
        }
        findings
    }

    /// Unloads generations that have been unreferenced for the linger period. The delay keeps them available for work
    /// that is being admitted or replayed concurrently.
    fn unload_unreferenced(&self, required: &BTreeSet<GenerationKey>) {
        let now = self.env.clock.monotonic();
        let loaded = self.generations.all();
        let mut state = self.state.lock();
        state.unloadable.retain(|key, _| required.contains(key));
        state.unreferenced.retain(|key, _| !required.contains(key) && loaded.contains(key));
        for key in loaded.into_iter().filter(|key| !required.contains(key)) {
            state.unreferenced.entry(key).or_insert(now);
        }
        let evicted = select_evictions(
            &state.unreferenced.iter().map(|(key, since)| (key.clone(), *since)).collect::<Vec<_>>(),
            |since| now.saturating_sub(since) >= self.linger,
        );
        for key in evicted {
            state.unreferenced.remove(&key);
            self.generations.remove(&key.0, key.1);
            tracing::info!(generation = %generation_label(&key.0, key.1), "generation unloaded");
        }
    }

    /// Returns the required generations that are not loaded, loading or known to be unloadable, and marks them as
    /// loading.
    fn begin_loads(&self, required: &BTreeSet<GenerationKey>) -> Vec<GenerationKey> {
        let mut state = self.state.lock();
        state.required.clone_from(required);
        let missing: Vec<GenerationKey> = required.iter().filter(|key| self.is_missing(&state, key)).cloned().collect();
        missing.into_iter().filter(|key| state.loading.insert(key.clone())).collect()
    }

    fn is_missing(&self, state: &State, key: &GenerationKey) -> bool {
        self.generations.get(&key.0, key.1).is_none() && !state.unloadable.contains_key(key)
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
                env::sleep(RECOMPILE_DELAY).await;
            }
            Err(error) => tracing::warn!(%generation, %error, "failed to read generation from the store; will retry"),
        }
        self.state.lock().loading.remove(&key);
    }
}

/// Returns the generations whose linger period has expired or that exceed [`LINGERING_MAX`] for their pack.
fn select_evictions(
    unreferenced: &[(GenerationKey, Duration)],
    is_expired: impl Fn(Duration) -> bool,
) -> Vec<GenerationKey> {
    let mut evicted = Vec::new();
    let packs: BTreeSet<&PackName> = unreferenced.iter().map(|((pack, _), _)| pack).collect();
    for pack in packs {
        let mut candidates: Vec<_> = unreferenced.iter().filter(|((name, _), _)| name == pack).collect();
        candidates.sort_by_key(|(key, since)| (std::cmp::Reverse(*since), std::cmp::Reverse(key.1)));
        let evictable =
            candidates.iter().enumerate().filter(|(index, (_, since))| *index >= LINGERING_MAX || is_expired(*since));
        evicted.extend(evictable.map(|(_, (key, _))| key.clone()));
    }
    evicted
}

#[cfg(test)]
mod tests {
    use super::*;

    // GST-6
    #[test]
    fn lingering_is_bounded_by_count_and_time() {
        let key = |pack: &str, number| (pack.parse().unwrap(), GenerationNumber(number));
        let since = Duration::from_secs;
        let all = [(key("a", 1), since(1)), (key("a", 2), since(5)), (key("a", 3), since(5)), (key("b", 1), since(9))];
        assert_eq!(
            select_evictions(&all, |_| false),
            [key("a", 1)],
            "the two most recent generations of a pack stay loaded"
        );
        assert_eq!(select_evictions(&all, |at| at <= since(5)), [key("a", 3), key("a", 2), key("a", 1)]);
    }
}
