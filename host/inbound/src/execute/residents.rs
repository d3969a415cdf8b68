//! The runs that stay in memory while they wait for steps (STP-11).
//!
//! This is a cache. In the store such a run is `waiting` like any other, so it can be evicted at any time, and is then
//! replayed. The policy aims at as little replay as possible:
//!
//! - A short run that may wait for long is never offered to it. See `Execution::is_worth_keeping`.
//! - When more runs take turns than fit, evicting the least recently used would replay all of them at every step. Those
//!   that are resident therefore stay.
//! - A run displaces one that has less than half as many steps. Replays thus get rarer as they get longer.
//! - The tenant that holds the most gives way to those that hold less.
//! - While a tenant's resident runs make quick progress, its other runs wait for their places instead of starting without.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::TenantName;
use forebay_platform::env::{self, Env};
use forebay_store::{HeldOutcome, ResidentRuns};
use metrics::{Gauge, Unit, describe_gauge, gauge};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::time::timeout;

/// A run counts as at least this large, which bounds the number of instances.
const RUN_BYTES_MIN: u64 = 256 * 1_024;
/// The same bound for a large budget. Each instance reserves gigabytes of address space.
const RUNS_MAX: u64 = 4_096;
/// A run that has waited this long is evicted.
const IDLE_MAX: Duration = Duration::from_secs(60);
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Runs wait for a place only if a resident run of their tenant has advanced within this time.
const PROGRESS_GAP_MAX: Duration = Duration::from_millis(250);
/// A run waits for a place for at most this long.
const PLACE_WAIT_MAX: Duration = Duration::from_secs(1);
/// After such a wait was in vain, the tenant's runs do not wait for this long.
const PLACE_WAIT_PAUSE: Duration = Duration::from_secs(10);
/// [`ResidencyOptions::replay_percent`] applies in full up to this many steps.
const CHECKED_STEPS: u32 = 32;

pub(super) fn describe() {
    describe_gauge!("forebay_resident_runs", "Runs that are kept in memory while they wait for steps");
    describe_gauge!("forebay_resident_bytes", Unit::Bytes, "Memory of the resident runs");
}

/// Configuration of [`Residents`](super::Residents).
#[derive(Debug, Clone, Copy, Default)]
pub struct ResidencyOptions {
    /// Memory for the runs of all packs, in bytes (`memory.resident_mib`).
    pub bytes_max: u64,
    /// Share of suspensions at which a run is evicted anyway, to check its replay (`inbound.replay_percent`).
    pub replay_percent: u8,
}

impl ResidencyOptions {
    /// Returns the maximum number of resident runs.
    pub fn runs_max(&self) -> u32 {
        u32::try_from(self.bytes_max / self.run_bytes_min()).expect("the number is at most `RUNS_MAX`")
    }

    /// Returns the part of the budget that is open to further runs. The rest lets the resident ones grow.
    fn entry_bytes_max(&self) -> u64 {
        self.bytes_max - self.bytes_max / 16 / RUN_BYTES_MIN * RUN_BYTES_MIN
    }

    fn run_bytes_min(&self) -> u64 {
        self.bytes_max.div_ceil(RUNS_MAX).max(RUN_BYTES_MIN)
    }
}

/// Starts a task that takes a resident run's [outcomes](Resident::take_outcomes).
pub(super) type Continue<R> = Arc<dyn Fn(Arc<Resident<R>>) + Send + Sync>;

/// The resident runs of a host, each of which is an `R`.
pub(super) struct Cache<R> {
    options: ResidencyOptions,
    env: Env,
    state: Mutex<State<R>>,
    place_freed: Notify,
    runs: Gauge,
    bytes: Gauge,
}

struct State<R> {
    entries: HashMap<WorkItemId, Entry<R>>,
    /// Only the tenants that hold something.
    holdings: HashMap<TenantName, Holding>,
    bytes: u64,
    is_sweeping: bool,
}

struct Entry<R> {
    resident: Arc<Resident<R>>,
    size: RunSize,
    /// Monotonic time of the latest suspension.
    since: Duration,
}

/// What a run costs to keep, and to replay.
#[derive(Debug, Clone, Copy)]
pub(super) struct RunSize {
    pub(super) bytes: u64,
    pub(super) steps: u32,
}

#[derive(Default)]
struct Holding {
    /// Includes reserved places.
    bytes: u64,
    by_steps: BTreeSet<(u32, WorkItemId)>,
    /// Makes the tenant's runs take their places in the order in which they asked.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// Runs may wait for a place during this range of monotonic time.
    waits_from: Duration,
    waits_until: Duration,
}

/// The entry of one run.
pub(super) struct Resident<R> {
    id: WorkItemId,
    tenant: TenantName,
    cache: Weak<Cache<R>>,
    run: Arc<tokio::sync::Mutex<Option<R>>>,
    outcomes: Mutex<Vec<HeldOutcome>>,
    continue_run: Continue<R>,
}

/// Exclusive access to a resident run. If `run` is empty when this is dropped, the entry is removed.
pub(super) struct ResidentGuard<R> {
    resident: Arc<Resident<R>>,
    pub(super) run: OwnedMutexGuard<Option<R>>,
}

/// Memory that is reserved for a run in case it suspends. Released on drop.
pub(super) struct Place<R> {
    cache: Arc<Cache<R>>,
    tenant: TenantName,
    bytes: u64,
}

impl<R: Send + 'static> Cache<R> {
    pub(super) fn new(options: ResidencyOptions, env: Env) -> Arc<Self> {
        let state = State { entries: HashMap::new(), holdings: HashMap::new(), bytes: 0, is_sweeping: false };
        let runs = gauge!("forebay_resident_runs");
        let bytes = gauge!("forebay_resident_bytes");
        Arc::new(Self { options, env, state: Mutex::new(state), place_freed: Notify::new(), runs, bytes })
    }

    pub(super) fn get(&self, id: WorkItemId) -> Option<Arc<Resident<R>>> {
        self.state.lock().entries.get(&id).map(|entry| Arc::clone(&entry.resident))
    }

    /// Reserves a place for a guest that is about to start, and waits for one if that is likely to be brief.
    pub(super) async fn reserve(self: &Arc<Self>, tenant: &TenantName, bytes: u64) -> Option<Place<R>> {
        let bytes = bytes.max(self.options.run_bytes_min());
        let give_up_at = self.env.clock.monotonic() + PLACE_WAIT_MAX;
        let turn = self.state.lock().holdings.get(tenant).map(|holding| Arc::clone(&holding.turn)).unwrap_or_default();
        let _turn = turn.lock().await;
        loop {
            let freed = self.place_freed.notified();
            let now = self.env.clock.monotonic();
            let mut evicted = Vec::new();
            let until = {
                let mut state = self.state.lock();
                if state.try_take(tenant, RunSize { bytes, steps: 0 }, self.options.entry_bytes_max(), &mut evicted) {
                    return Some(Place { cache: Arc::clone(self), tenant: tenant.clone(), bytes });
                }
                let holding = state.holdings.get_mut(tenant)?;
                if now >= give_up_at {
                    holding.waits_from = now + PLACE_WAIT_PAUSE;
                }
                (holding.waits_from..holding.waits_until).contains(&now).then_some(holding.waits_until)?
            };
            drop(evicted);
            // Either way, the state decides what happens next.
            let _ = timeout(until.min(give_up_at) - now, freed).await;
        }
    }

    /// Creates a locked entry that is not in the cache until it is [kept](Self::keep).
    pub(super) fn new_entry(
        self: &Arc<Self>,
        id: WorkItemId,
        tenant: TenantName,
        continue_run: Continue<R>,
    ) -> ResidentGuard<R> {
        let run = Arc::new(tokio::sync::Mutex::new(None));
        let guard = Arc::clone(&run).try_lock_owned().expect("the lock is new");
        let resident =
            Resident { id, tenant, cache: Arc::downgrade(self), run, outcomes: Mutex::default(), continue_run };
        ResidentGuard { resident: Arc::new(resident), run: guard }
    }

    /// Accounts for a run that is suspending. Returns `false` if it must be evicted instead.
    pub(super) fn keep(self: &Arc<Self>, guard: &ResidentGuard<R>, size: RunSize, mut place: Option<Place<R>>) -> bool {
        if self.checks_replay(size.steps) {
            tracing::trace!("a run is evicted to check its replay");
            return false;
        }
        let size = RunSize { bytes: size.bytes.max(self.options.run_bytes_min()), ..size };
        let resident = &guard.resident;
        let mut evicted = Vec::new();
        let mut state = self.state.lock();
        // The same run can be claimed again while its previous execution is ending.
        if state.entries.get(&resident.id).is_some_and(|entry| !Arc::ptr_eq(&entry.resident, resident)) {
            return false;
        }
        state.release(&resident.tenant, place.as_mut().map_or(0, |place| std::mem::take(&mut place.bytes)));
        let has_advanced = state.remove(resident);
        let bytes_max =
            if has_advanced || place.is_some() { self.options.bytes_max } else { self.options.entry_bytes_max() };
        let is_kept = state.try_take(&resident.tenant, size, bytes_max, &mut evicted);
        if is_kept {
            let holding = state.holdings.entry(resident.tenant.clone()).or_default();
            let now = self.env.clock.monotonic();
            holding.by_steps.insert((size.steps, resident.id));
            if has_advanced {
                holding.waits_until = now + PROGRESS_GAP_MAX;
            }
            let entry = Entry { resident: Arc::clone(resident), size, since: now };
            state.entries.insert(resident.id, entry);
            if !std::mem::replace(&mut state.is_sweeping, true) {
                env::spawn("resident sweep", Self::sweep(Arc::downgrade(self)));
            }
        }
        self.conclude_change(&mut state, &resident.tenant);
        is_kept
    }

    /// Decides at random whether to evict a run. The chance falls with its length, so that the cost stays linear.
    fn checks_replay(&self, steps: u32) -> bool {
        let percent = u64::from(self.options.replay_percent);
        percent > 0 && {
            let [a, b, c, d, ..] = self.env.id_entropy();
            let random = u64::from(u32::from_be_bytes([a, b, c, d])) % (100 * u64::from(steps.max(CHECKED_STEPS)));
            random < percent * u64::from(CHECKED_STEPS)
        }
    }

    /// Evicts the runs that have waited too long, until there are no runs.
    async fn sweep(cache: Weak<Self>) {
        loop {
            env::sleep(SWEEP_INTERVAL).await;
            let Some(cache) = cache.upgrade() else { return };
            cache.evict_idle();
            let mut state = cache.state.lock();
            state.is_sweeping = !state.entries.is_empty();
            if !state.is_sweeping {
                return;
            }
        }
    }

    fn evict_idle(&self) {
        let now = self.env.clock.monotonic();
        let state = self.state.lock();
        let idle = state.entries.values().filter(|entry| now >= entry.since + IDLE_MAX);
        let idle: Vec<_> = idle.map(|entry| Arc::clone(&entry.resident)).collect();
        drop(state);
        for resident in idle {
            if let Ok(mut run) = Arc::clone(&resident.run).try_lock_owned() {
                *run = None;
                drop(ResidentGuard { resident, run });
            }
        }
    }
}

impl<R> Cache<R> {
    fn conclude_change(&self, state: &mut State<R>, tenant: &TenantName) {
        state.forget_if_empty(tenant);
        self.runs.set(state.entries.len() as f64);
        self.bytes.set(state.bytes as f64);
    }
}

impl<R: Send + 'static> ResidentRuns for Cache<R> {
    fn offer(&self, outcome: HeldOutcome) {
        let Some(resident) = self.get(outcome.work_item) else { return };
        let is_first = {
            let mut outcomes = resident.outcomes.lock();
            outcomes.push(outcome);
            outcomes.len() == 1
        };
        if is_first {
            (resident.continue_run)(Arc::clone(&resident));
        }
    }
}

impl<R> State<R> {
    /// Adds to a tenant's holding, after evicting the runs that must give way. The caller drops those outside the lock.
    fn try_take(&mut self, tenant: &TenantName, size: RunSize, bytes_max: u64, evicted: &mut Vec<R>) -> bool {
        while self.bytes + size.bytes > bytes_max {
            let victim = (size.bytes <= bytes_max).then(|| self.take_victim(tenant, size)).flatten();
            let Some((resident, run)) = victim else { return false };
            self.remove(&resident);
            if resident.tenant != *tenant {
                self.forget_if_empty(&resident.tenant);
            }
            evicted.push(run);
        }
        self.bytes += size.bytes;
        self.holdings.entry(tenant.clone()).or_default().bytes += size.bytes;
        true
    }

    /// Takes the shortest run that is not executing, and that must give way to a run of `tenant`.
    fn take_victim(&self, tenant: &TenantName, size: RunSize) -> Option<(Arc<Resident<R>>, R)> {
        let own = self.holdings.get(tenant);
        let wanted = own.map_or(0, |holding| holding.bytes) + size.bytes;
        let largest = self.holdings.values().max_by_key(|holding| holding.bytes);
        // A long run does not take from a tenant that would be entitled to take the memory back.
        [largest.filter(|holding| holding.bytes >= wanted), own].into_iter().flatten().find_map(|holding| {
            let gives_way = |(steps, _): &&(u32, WorkItemId)| holding.bytes > wanted || *steps < size.steps / 2;
            holding.by_steps.iter().take_while(gives_way).find_map(|(_, id)| {
                let resident = &self.entries[id].resident;
                Some((Arc::clone(resident), resident.run.try_lock().ok()?.take()?))
            })
        })
    }

    /// Removes the entry of `resident`, and returns whether it had one.
    fn remove(&mut self, resident: &Arc<Resident<R>>) -> bool {
        let entry = self.entries.get(&resident.id).filter(|entry| Arc::ptr_eq(&entry.resident, resident));
        let Some(size) = entry.map(|entry| entry.size) else { return false };
        self.entries.remove(&resident.id);
        self.release(&resident.tenant, size.bytes);
        if let Some(holding) = self.holdings.get_mut(&resident.tenant) {
            holding.by_steps.remove(&(size.steps, resident.id));
        }
        true
    }

    fn release(&mut self, tenant: &TenantName, bytes: u64) {
        self.bytes -= bytes;
        if let Some(holding) = self.holdings.get_mut(tenant) {
            holding.bytes -= bytes;
        }
    }

    fn forget_if_empty(&mut self, tenant: &TenantName) {
        if self.holdings.get(tenant).is_some_and(|holding| holding.bytes == 0) {
            self.holdings.remove(tenant);
        }
    }
}

impl<R> Resident<R> {
    /// Waits until no other task is executing the run or committing for it.
    pub(super) async fn lock(self: &Arc<Self>) -> ResidentGuard<R> {
        let run = Arc::clone(&self.run).lock_owned().await;
        ResidentGuard { resident: Arc::clone(self), run }
    }

    /// Takes the outcomes that have been offered.
    pub(super) fn take_outcomes(&self) -> Vec<HeldOutcome> {
        std::mem::take(&mut self.outcomes.lock())
    }
}

impl<R> Drop for ResidentGuard<R> {
    fn drop(&mut self) {
        let Some(cache) = self.run.is_none().then(|| self.resident.cache.upgrade()).flatten() else { return };
        let mut state = cache.state.lock();
        let tenant = &self.resident.tenant;
        if state.remove(&self.resident) {
            if let Some(holding) = state.holdings.get_mut(tenant) {
                holding.waits_until = cache.env.clock.monotonic() + PROGRESS_GAP_MAX;
            }
            cache.conclude_change(&mut state, tenant);
            cache.place_freed.notify_one();
        }
    }
}

impl<R> Drop for Place<R> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            let mut state = self.cache.state.lock();
            state.release(&self.tenant, self.bytes);
            self.cache.conclude_change(&mut state, &self.tenant);
            self.cache.place_freed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests;
