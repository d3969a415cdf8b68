//! The cache of *resident* runs, whose guests stay in memory while they wait for steps.
//!
//! In the store such a run is `waiting` like any other, so it can be evicted at any time. It then needs a journal
//! replay, which executes its flow from the start with the recorded outcomes. The run's *cost* is the price of that:
//! its number of steps, plus a measure of its computation. `finish` adds a run when it suspends. The publisher, which
//! sends its requests, offers it their responses before storing them. These are called *answers*.
//!
//! When a new run does not fit, the cheapest run of the tenant that uses most memory is evicted, if that tenant uses
//! more than the newcomer's would. Otherwise a run is evicted only if it costs less than half as much as the newcomer.
//! That factor keeps runs of a similar cost from evicting each other at every step, as they would in an LRU cache.
//!
//! A run whose first step still waits in a lane, the queue to its destination, costs nothing, and is evicted for any
//! run that has a cost. So is a short run that may wait for days. Among runs of equal cost the newest goes first,
//! because lanes serve the oldest first. Executing guests take precedence over all resident runs: when they need
//! memory, the largest tenant loses its cheapest runs.
//!
//! Keeping a resident run `processing` would mean renewing thousands of leases, a crash would count against every
//! waiting run, and drains, holds and erasure would have to wait for slow APIs. As a mere cache, residency needs no
//! invalidation. It can hide a flow that is not deterministic until a restart, which is why `pack test` and `dev`
//! replay journals.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::TenantName;
use forebay_platform::env::{self, Env};
use forebay_publisher::Answer;
use forebay_wasm::MemoryBudget;
use metrics::{Gauge, Unit, describe_gauge, gauge};
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

/// A run counts as at least this large, which bounds the number of instances. Each needs a slot in Wasmtime's instance
/// pool, and the more slots there are, the less memory each can keep between instances.
const RUN_BYTES_MIN: u64 = 512 * 1_024;
/// The same bound for a large budget. Each instance reserves gigabytes of address space.
const RUNS_MAX: u64 = 4_096;
/// Runs that cost nothing to replay are admitted only while no more than one part in this many of the memory is in use. A
/// backlog would otherwise fill all of it, to save one instantiation for each run.
const BACKLOG_DIVISOR: u64 = 16;
const BACKLOG_BYTES_MIN: u64 = 16 << 20;
/// A run that has waited this long is evicted.
const IDLE_MAX: Duration = Duration::from_secs(60);
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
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
        // The reserve is a sixteenth, rounded down to whole runs, so that a small budget has none.
        self.bytes_max - self.bytes_max / 16 / RUN_BYTES_MIN * RUN_BYTES_MIN
    }

    /// Returns the memory use above which a run that costs nothing is not kept.
    fn backlog_bytes_max(&self) -> u64 {
        self.entry_bytes_max().min(BACKLOG_BYTES_MIN.max(self.bytes_max / BACKLOG_DIVISOR))
    }

    fn run_bytes_min(&self) -> u64 {
        self.bytes_max.div_ceil(RUNS_MAX).max(RUN_BYTES_MIN)
    }
}

/// Starts a task that takes a resident run's [answers](Resident::take_answers).
pub(super) type Continue<R> = Arc<dyn Fn(Arc<Resident<R>>) + Send + Sync>;

/// The resident runs of a host, each of which is an `R`.
pub(super) struct Cache<R> {
    options: ResidencyOptions,
    env: Env,
    state: Mutex<State<R>>,
    budget: OnceLock<Arc<MemoryBudget>>,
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
    pub(super) cost: u32,
}

/// The resident runs of one tenant.
#[derive(Default)]
struct Holding {
    bytes: u64,
    by_cost: BTreeSet<(u32, Reverse<WorkItemId>)>,
}

/// The entry of one run.
pub(super) struct Resident<R> {
    id: WorkItemId,
    tenant: TenantName,
    cache: Weak<Cache<R>>,
    run: Arc<tokio::sync::Mutex<Option<R>>>,
    /// The answers that the run has yet to take. `None` while it accepts none, as when a claim is executing it. The
    /// publisher then stores each response itself, and makes the run claimable.
    answers: Mutex<Option<Vec<Answer>>>,
    /// The delay of the timeout with which its guest waits for its steps, if it has one.
    timer: Mutex<Option<Duration>>,
    continue_run: Continue<R>,
}

/// Exclusive access to a resident run. If `run` is empty when this is dropped, the entry is removed.
pub(super) struct ResidentGuard<R> {
    resident: Arc<Resident<R>>,
    pub(super) run: OwnedMutexGuard<Option<R>>,
}

impl<R: Send + 'static> Cache<R> {
    pub(super) fn new(options: ResidencyOptions, env: Env) -> Arc<Self> {
        let state = State { entries: HashMap::new(), holdings: HashMap::new(), bytes: 0, is_sweeping: false };
        let runs = gauge!("forebay_resident_runs");
        let bytes = gauge!("forebay_resident_bytes");
        Arc::new(Self { options, env, state: Mutex::new(state), budget: OnceLock::new(), runs, bytes })
    }

    /// Evicts runs whenever executing guests run short of the memory in `budget`.
    pub(super) fn share_memory(self: &Arc<Self>, budget: &Arc<MemoryBudget>) {
        self.budget.get_or_init(|| Arc::clone(budget));
        let cache = Arc::downgrade(self);
        budget.on_shortage(move || {
            let Some(cache) = cache.upgrade() else { return };
            let evicted = cache.shrink_to(cache.bytes_left_by_guests());
            // Dropping a run unwinds its guest, which should not happen on the stack of another one.
            env::spawn("resident eviction", async move { drop(evicted) });
        });
    }

    fn bytes_left_by_guests(&self) -> u64 {
        self.budget.get().map_or(u64::MAX, |budget| budget.resident_bytes_max())
    }

    /// Evicts runs that are not executing until the others fit in `bytes_max`, and returns them.
    fn shrink_to(&self, bytes_max: u64) -> Vec<R> {
        let mut evicted = Vec::new();
        let mut state = self.state.lock();
        while state.bytes > bytes_max
            && let Some((resident, run)) = state.take_cheapest_of_largest()
        {
            state.remove(&resident);
            evicted.push(run);
        }
        self.report(&state);
        evicted
    }

    pub(super) fn get(&self, id: WorkItemId) -> Option<Arc<Resident<R>>> {
        self.state.lock().entries.get(&id).map(|entry| Arc::clone(&entry.resident))
    }

    /// Continues a resident run with `answer` in the background, or returns the answer to the publisher.
    pub(super) fn offer(&self, answer: Answer) {
        let Some(resident) = self.get(answer.run) else { return answer.record_without_run() };
        // The run's timeout can wake it on any host, where a response that is not stored would look as if it had not
        // arrived. The publisher must therefore take the answer back in time to store it before then.
        if let Some(delay) = *resident.timer.lock() {
            // The timer has been running throughout a sleep, so any delay may be too long.
            if answer.ends_sleep {
                return answer.record_without_run();
            }
            answer.precede_timer(delay);
        }
        let is_first = match &mut *resident.answers.lock() {
            Some(answers) => {
                answers.push(answer);
                answers.len() == 1
            }
            None => return answer.record_without_run(),
        };
        // The task that the first answer starts also takes those that arrive while it waits for a slot.
        if is_first {
            (resident.continue_run)(Arc::clone(&resident));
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
        let resident = Resident {
            id,
            tenant,
            cache: Arc::downgrade(self),
            run,
            answers: Mutex::default(),
            timer: Mutex::default(),
            continue_run,
        };
        ResidentGuard { resident: Arc::new(resident), run: guard }
    }

    /// Accounts for a run that is suspending. Returns `false` if it must be evicted instead.
    pub(super) fn keep(self: &Arc<Self>, guard: &ResidentGuard<R>, size: RunSize) -> bool {
        let size = RunSize { bytes: size.bytes.max(self.options.run_bytes_min()), ..size };
        let resident = &guard.resident;
        let mut evicted = Vec::new();
        let mut state = self.state.lock();
        // The same run can be claimed again while its previous execution is ending.
        if state.entries.get(&resident.id).is_some_and(|entry| !Arc::ptr_eq(&entry.resident, resident)) {
            return false;
        }
        let was_resident = state.remove(resident);
        // A run that was resident may grow into the reserve, which newcomers may not use. Those that cost nothing get
        // only a small part of the memory.
        let bytes_max = if was_resident {
            self.options.bytes_max
        } else if size.cost == 0 {
            self.options.backlog_bytes_max()
        } else {
            self.options.entry_bytes_max()
        };
        let bytes_max = bytes_max.min(self.bytes_left_by_guests());
        let is_kept = state.make_room(&resident.tenant, size, bytes_max, &mut evicted);
        if is_kept {
            state.insert(Entry { resident: Arc::clone(resident), size, since: self.env.clock.monotonic() });
            resident.answers.lock().get_or_insert_default();
            if !state.is_sweeping {
                state.is_sweeping = true;
                env::spawn("resident sweep", Self::sweep(Arc::downgrade(self)));
            }
        }
        self.report(&state);
        is_kept
    }

    /// Decides at random whether to evict a run in order to test that its journal replay works.
    ///
    /// The chance falls as the number of `steps` grows, so that the total cost stays linear in that number.
    pub(super) fn checks_replay(&self, steps: u32) -> bool {
        let percent = u64::from(self.options.replay_percent);
        if percent == 0 {
            return false;
        }
        let [a, b, c, d, ..] = self.env.id_entropy();
        let random = u64::from(u32::from_be_bytes([a, b, c, d])) % (100 * u64::from(steps.max(CHECKED_STEPS)));
        random < percent * u64::from(CHECKED_STEPS)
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
    fn report(&self, state: &State<R>) {
        self.runs.set(state.entries.len() as f64);
        self.bytes.set(state.bytes as f64);
        if let Some(budget) = self.budget.get() {
            budget.set_resident_bytes(state.bytes);
        }
    }
}

impl<R> State<R> {
    /// Evicts the runs that must give way to a run of `tenant`, which the caller drops outside the lock. Returns `false`
    /// if it still does not fit.
    fn make_room(&mut self, tenant: &TenantName, size: RunSize, bytes_max: u64, evicted: &mut Vec<R>) -> bool {
        while self.bytes + size.bytes > bytes_max {
            if size.bytes > bytes_max {
                return false;
            }
            let Some((resident, run)) = self.take_victim(tenant, size) else { return false };
            self.remove(&resident);
            evicted.push(run);
        }
        true
    }

    /// Takes the cheapest run that is not executing, and that must give way to a run of `tenant`.
    fn take_victim(&self, tenant: &TenantName, size: RunSize) -> Option<(Arc<Resident<R>>, R)> {
        let own = self.holdings.get(tenant);
        let wanted = own.map_or(0, |holding| holding.bytes) + size.bytes;
        let largest = self.holdings.values().max_by_key(|holding| holding.bytes);
        // The largest tenant gives way only if it has at least what the newcomer's tenant would then have. Otherwise it
        // would be entitled to take the memory back, so the newcomer can only displace a run of its own tenant.
        [largest.filter(|holding| holding.bytes >= wanted), own].into_iter().flatten().find_map(|holding| {
            self.take_cheapest(holding, |cost| match (cost, size.cost) {
                // A run that costs nothing is not worth a replay of any other.
                (1.., 0) => false,
                (0, 1..) => true,
                _ => holding.bytes > wanted || cost < size.cost / 2,
            })
        })
    }

    /// Takes the cheapest run of the largest holding that has one that is not executing.
    fn take_cheapest_of_largest(&self) -> Option<(Arc<Resident<R>>, R)> {
        let mut holdings: Vec<_> = self.holdings.iter().collect();
        holdings.sort_unstable_by_key(|(tenant, holding)| (Reverse(holding.bytes), *tenant));
        holdings.into_iter().find_map(|(_, holding)| self.take_cheapest(holding, |_| true))
    }

    /// Takes the cheapest run of `holding` that is not executing, if `gives_way` accepts its cost.
    fn take_cheapest(&self, holding: &Holding, gives_way: impl Fn(u32) -> bool) -> Option<(Arc<Resident<R>>, R)> {
        holding.by_cost.iter().take_while(|(cost, _)| gives_way(*cost)).find_map(|(_, Reverse(id))| {
            let resident = &self.entries[id].resident;
            Some((Arc::clone(resident), resident.run.try_lock().ok()?.take()?))
        })
    }

    fn insert(&mut self, entry: Entry<R>) {
        let holding = self.holdings.entry(entry.resident.tenant.clone()).or_default();
        holding.bytes += entry.size.bytes;
        holding.by_cost.insert((entry.size.cost, Reverse(entry.resident.id)));
        self.bytes += entry.size.bytes;
        self.entries.insert(entry.resident.id, entry);
    }

    /// Removes the entry of `resident`, and returns whether it had one.
    fn remove(&mut self, resident: &Arc<Resident<R>>) -> bool {
        let entry = self.entries.get(&resident.id).filter(|entry| Arc::ptr_eq(&entry.resident, resident));
        let Some(size) = entry.map(|entry| entry.size) else { return false };
        self.entries.remove(&resident.id);
        self.bytes -= size.bytes;
        let holding = self.holdings.get_mut(&resident.tenant).expect("a tenant with an entry has a holding");
        holding.bytes -= size.bytes;
        holding.by_cost.remove(&(size.cost, Reverse(resident.id)));
        if holding.by_cost.is_empty() {
            self.holdings.remove(&resident.tenant);
        }
        true
    }
}

impl<R> Resident<R> {
    /// Waits until no other task is executing the run or committing for it.
    pub(super) async fn lock(self: &Arc<Self>) -> ResidentGuard<R> {
        let run = Arc::clone(&self.run).lock_owned().await;
        ResidentGuard { resident: Arc::clone(self), run }
    }

    /// Returns when the publisher takes back the oldest of the offered answers, or `None` if there are none.
    ///
    /// An answer exists only in memory, so the publisher stores it itself if the run takes too long.
    pub(super) fn answers_expire_at(&self) -> Option<Instant> {
        Some(self.answers.lock().as_ref()?.first()?.expires_at())
    }

    /// Takes the answers that have been offered.
    pub(super) fn take_answers(&self) -> Vec<Answer> {
        self.answers.lock().as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Leaves all answers to the publisher until the run is [kept](Cache::keep) again.
    pub(super) fn refuse_answers(&self) {
        let answers = self.answers.lock().take();
        answers.into_iter().flatten().for_each(Answer::record_without_run);
    }
}

impl<R> ResidentGuard<R> {
    /// Notes the delay of the timer with which the run's guest waits, if it has one.
    pub(super) fn set_timer(&self, delay: Option<Duration>) {
        *self.resident.timer.lock() = delay;
    }
}

impl<R> Drop for ResidentGuard<R> {
    fn drop(&mut self) {
        if self.run.is_some() {
            return;
        }
        let Some(cache) = self.resident.cache.upgrade() else { return };
        let mut state = cache.state.lock();
        if state.remove(&self.resident) {
            cache.report(&state);
        }
    }
}

#[cfg(test)]
mod tests;
