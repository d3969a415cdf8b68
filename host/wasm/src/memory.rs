//! The one budget for the memory of all guests, whether they are executing or resident.
//!
//! Resident runs are a cache, so they get what executing guests leave, and are evicted when those grow. Each executing
//! guest has a [`Charge`]. It may grow at once if its *holder*, the pair of its tenant and pack, then has at most
//! [`HELD_PER_FREE`] times what remains free. This is the dynamic threshold with which network switches share their
//! buffers: one holder can use most of the budget, but never all.
//!
//! Any other guest waits. Guests that wait for each other's memory would never go on, so one of them at a time gets the
//! *overdraft*, with which it can grow up to its pack's own limit. The total thus exceeds the budget by at most one guest.
//!
//! An executing guest counts with all of its linear memory. A resident one counts without the part of its pack's
//! *image* (the initial memory, which is mapped copy-on-write) that it still shares with the other instances. For a
//! pack with large libraries, that part is most of the memory.
//!
//! A guest waits inside `memory.grow`. Denying the growth would let it observe the host's load, and a journal replay
//! would then diverge.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::names::{PackName, TenantName};
use forebay_platform::env;
use forebay_platform::semaphore::{FairPermit, FairSemaphore};
use parking_lot::Mutex;
use tokio::sync::Notify;

const HELD_PER_FREE: u64 = 3;
/// A guest that has waited this long is dropped, which frees its memory and its executor. Its run goes back to the
/// queue, and is executed again later.
const WAIT_MAX: Duration = Duration::from_secs(10);

type Holder = (TenantName, PackName);

/// The memory of a host's guests.
pub struct MemoryBudget {
    bytes_max: u64,
    state: Mutex<State>,
    released: Notify,
    /// The one slot that lets a guest exceed the budget. It rotates among the tenants that wait for it.
    overdraft: Arc<FairSemaphore>,
    evict_residents: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

#[derive(Default)]
struct State {
    /// What executing guests hold within the budget. Only holders with some memory are listed.
    held: HashMap<Holder, u64>,
    held_total: u64,
    overdrawn: u64,
    resident: u64,
}

/// What one instance holds of the budget. Released on drop.
pub(super) struct Charge {
    budget: Arc<MemoryBudget>,
    holder: Holder,
    amounts: Mutex<Amounts>,
    /// A lower bound on the part of the image to which the instance has not written.
    shared_bytes: AtomicU64,
}

#[derive(Default)]
struct Amounts {
    held: u64,
    overdrawn: u64,
    overdraft: Option<FairPermit>,
}

struct ChargedBody {
    bytes: Bytes,
    _charge: Arc<Charge>,
}

impl AsRef<[u8]> for ChargedBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl MemoryBudget {
    /// Creates a budget of `bytes_max` bytes.
    pub(super) fn new(bytes_max: u64) -> Arc<Self> {
        Arc::new(Self {
            bytes_max,
            state: Mutex::default(),
            released: Notify::new(),
            overdraft: FairSemaphore::strict(1),
            evict_residents: OnceLock::new(),
        })
    }

    /// Returns the memory of the guests that are executing, in bytes.
    pub fn executing_bytes(&self) -> u64 {
        let state = self.state.lock();
        state.held_total + state.overdrawn
    }

    /// Returns what the executing guests leave for resident runs, in bytes.
    pub fn resident_bytes_max(&self) -> u64 {
        self.bytes_max.saturating_sub(self.executing_bytes())
    }

    /// Records what the resident runs take, in bytes.
    pub fn set_resident_bytes(&self, bytes: u64) {
        self.state.lock().resident = bytes;
    }

    /// Calls `evict` whenever growth leaves the resident runs less than they take. Only the first call has an effect.
    ///
    /// `evict` runs on the stack of the growing guest, and must not block.
    pub fn on_shortage(&self, evict: impl Fn() + Send + Sync + 'static) {
        self.evict_residents.get_or_init(|| Box::new(evict));
    }

    fn make_room(&self) {
        let is_short = {
            let state = self.state.lock();
            state.resident > 0 && state.held_total + state.overdrawn + state.resident > self.bytes_max
        };
        if is_short && let Some(evict) = self.evict_residents.get() {
            evict();
        }
    }
}

impl Charge {
    /// Creates the empty charge of a new instance, which at first shares `image_bytes` of its memory.
    pub(super) fn new(budget: Arc<MemoryBudget>, tenant: TenantName, pack: PackName, image_bytes: u64) -> Arc<Self> {
        let shared_bytes = AtomicU64::new(image_bytes);
        Arc::new(Self { budget, holder: (tenant, pack), amounts: Mutex::default(), shared_bytes })
    }

    /// Calls `execute`, which runs the guest on this thread, and notes how much of the image it can have written to.
    ///
    /// The first write to a shared page causes a page fault. Other faults are counted too, which errs on the safe side.
    pub(super) fn watch_image<T>(&self, execute: impl FnOnce() -> T) -> T {
        let shared_bytes = self.shared_bytes.load(Ordering::Relaxed);
        if shared_bytes == 0 {
            return execute();
        }
        let before = env::thread_faulted_bytes();
        let output = execute();
        let written_bytes = match (before, env::thread_faulted_bytes()) {
            (Some(before), Some(after)) => after.saturating_sub(before),
            _ => u64::MAX,
        };
        self.shared_bytes.store(shared_bytes.saturating_sub(written_bytes), Ordering::Relaxed);
        output
    }

    /// Returns the most that the instance does not share of its `linear_memory_bytes`.
    pub(super) fn private_bytes(&self, linear_memory_bytes: u64) -> u64 {
        linear_memory_bytes.saturating_sub(self.shared_bytes.load(Ordering::Relaxed))
    }

    /// Adds `bytes` if that needs no wait.
    pub(super) fn try_grow(&self, bytes: u64) -> bool {
        let mut amounts = self.amounts.lock();
        let mut state = self.budget.state.lock();
        let held = state.held.get(&self.holder).copied().unwrap_or(0);
        // Resident runs count as free here, because `make_room` evicts them.
        let free = self.budget.bytes_max.saturating_sub(state.held_total + bytes);
        if held + bytes <= free.saturating_mul(HELD_PER_FREE) {
            self.add_held(&mut amounts, &mut state, bytes);
        } else if amounts.overdraft.is_some() {
            amounts.overdrawn += bytes;
            state.overdrawn += bytes;
        } else {
            return false;
        }
        // The locks are released first, because `make_room` locks the state again.
        drop(state);
        drop(amounts);
        self.budget.make_room();
        true
    }

    /// Waits until `bytes` can be added, and adds them.
    ///
    /// # Errors
    ///
    /// [`FailureClass::NotRun`] after [`WAIT_MAX`].
    pub(super) async fn grow(&self, bytes: u64) -> Result<(), Failure> {
        let mut overdraft = pin!(self.budget.overdraft.acquire(Some(&self.holder.0), 1));
        let mut timeout = pin!(env::sleep(WAIT_MAX));
        loop {
            // This precedes the attempt, so that a release in between is not missed.
            let released = self.budget.released.notified();
            if self.try_grow(bytes) {
                return Ok(());
            }
            tokio::select! {
                biased;
                // The next attempt succeeds, so this future is not polled again.
                permit = &mut overdraft => self.amounts.lock().overdraft = Some(permit),
                () = released => {}
                () = &mut timeout => return Err(Failure::new(FailureClass::NotRun, "timed out waiting for memory")),
            }
        }
    }

    /// Adds the memory of a resident guest that resumes. Waits only for the shared part, because the rest is already in use.
    ///
    /// # Errors
    ///
    /// As for [`Self::grow`].
    pub(super) async fn resume(&self, linear_memory_bytes: u64) -> Result<(), Failure> {
        let private_bytes = self.private_bytes(linear_memory_bytes);
        self.add_held(&mut self.amounts.lock(), &mut self.budget.state.lock(), private_bytes);
        let shared_bytes = linear_memory_bytes - private_bytes;
        if shared_bytes == 0 || self.try_grow(shared_bytes) {
            return Ok(());
        }
        self.grow(shared_bytes).await
    }

    /// Makes the `bodies` that a guest has produced count against its holder until they are dropped.
    ///
    /// They outlast the instance's own charge while they wait for a commit. This never waits, because they exist already.
    pub(super) fn count_output<'a>(&self, bodies: impl IntoIterator<Item = &'a mut Bytes>) {
        for body in bodies {
            let charge = Self::new(Arc::clone(&self.budget), self.holder.0.clone(), self.holder.1.clone(), 0);
            charge.add_held(&mut charge.amounts.lock(), &mut self.budget.state.lock(), body.len() as u64);
            *body = Bytes::from_owner(ChargedBody { bytes: std::mem::take(body), _charge: charge });
        }
        self.budget.make_room();
    }

    /// Releases everything, because the instance is gone or now counts as resident.
    pub(super) fn release(&self) {
        let Amounts { held, overdrawn, overdraft } = std::mem::take(&mut *self.amounts.lock());
        let mut state = self.budget.state.lock();
        state.held_total -= held;
        state.overdrawn -= overdrawn;
        if let Some(of_holder) = state.held.get_mut(&self.holder) {
            *of_holder -= held;
            if *of_holder == 0 {
                state.held.remove(&self.holder);
            }
        }
        drop(state);
        drop(overdraft);
        self.budget.released.notify_waiters();
    }

    fn add_held(&self, amounts: &mut Amounts, state: &mut State, bytes: u64) {
        amounts.held += bytes;
        state.held_total += bytes;
        *state.held.entry(self.holder.clone()).or_default() += bytes;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.release();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;

    use forebay_platform::env::wakeups::Sleeper;
    use futures_util::{FutureExt, poll};

    use super::*;

    fn charge(budget: &Arc<MemoryBudget>, tenant: &str, pack: &str) -> Arc<Charge> {
        Charge::new(Arc::clone(budget), tenant.parse().unwrap(), pack.parse().unwrap(), 0)
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn image_counts_once_it_can_have_been_written_to() {
        const MIB: u64 = 1 << 20;
        let budget = MemoryBudget::new(16 * MIB);
        let guest = Charge::new(Arc::clone(&budget), "acme".parse().unwrap(), "pack".parse().unwrap(), 6 * MIB);
        guest.watch_image(|| ());
        assert!((4 * MIB..5 * MIB).contains(&guest.private_bytes(10 * MIB)));

        let other = charge(&budget, "acme", "pack");
        other.grow(4 * MIB).await.unwrap();
        other.grow(100 * MIB).await.unwrap();
        let mut resumption = pin!(guest.resume(10 * MIB));
        assert!(poll!(&mut resumption).is_pending(), "it could write to all of its image");
        other.release();
        resumption.await.unwrap();
        assert_eq!(budget.executing_bytes(), 10 * MIB);

        // Allocators map a block of this size afresh.
        let before = guest.private_bytes(10 * MIB);
        guest.watch_image(|| std::hint::black_box(vec![1_u8; 64 << 20]));
        assert!(guest.private_bytes(10 * MIB) > before);
    }

    #[test]
    fn output_counts_until_its_last_copy_is_dropped() {
        let budget = MemoryBudget::new(1_000);
        let mut body = Bytes::from(vec![7; 700]);
        charge(&budget, "acme", "pack").count_output([&mut body]);
        let part = body.slice(..2);
        drop(body);
        assert_eq!((budget.executing_bytes(), &part[..]), (700, &[7, 7][..]));
        assert!(!charge(&budget, "acme", "pack").try_grow(100) && charge(&budget, "globex", "pack").try_grow(100));
        drop(part);
        assert_eq!(budget.executing_bytes(), 0);
    }

    #[test]
    fn pack_leaves_room_for_other_packs_and_tenants() {
        let budget = MemoryBudget::new(1_000);
        let greedy: Vec<_> = (0..10).map(|_| charge(&budget, "acme", "greedy")).collect();
        while greedy.iter().filter(|guest| guest.try_grow(5)).count() > 0 {}
        assert_eq!(budget.executing_bytes(), 750);
        let others = [charge(&budget, "acme", "other"), charge(&budget, "globex", "greedy")];
        assert!(others.iter().all(|guest| guest.try_grow(100)));
        drop((greedy, others));
        assert_eq!(budget.executing_bytes(), 0);
        assert!(budget.state.lock().held.is_empty());
    }

    #[tokio::test]
    async fn one_guest_at_a_time_exceeds_the_budget() {
        let budget = MemoryBudget::new(100);
        let [first, second] = [(); 2].map(|()| charge(&budget, "acme", "greedy"));
        assert!(first.try_grow(30) && second.try_grow(30));
        first.grow(500).await.unwrap();
        let mut waiting = pin!(second.grow(500));
        assert!(poll!(&mut waiting).is_pending());
        assert!(first.try_grow(500), "it keeps the overdraft");
        assert!(charge(&budget, "globex", "small").try_grow(20), "the overdraft takes nothing from others");
        first.release();
        waiting.await.unwrap();
        assert_eq!(budget.executing_bytes(), 530);
    }

    #[tokio::test(start_paused = true)]
    async fn long_wait_is_no_failure_of_the_run() {
        let budget = MemoryBudget::new(100);
        let [first, second] = [(); 2].map(|()| charge(&budget, "acme", "greedy"));
        first.grow(500).now_or_never().unwrap().unwrap();
        assert_eq!(second.grow(500).await.unwrap_err().class, FailureClass::NotRun);
    }

    /// One budget covers the memory of executing and resident guests.
    #[test]
    fn growth_evicts_resident_runs_instead_of_waiting() {
        let budget = MemoryBudget::new(100);
        let evictions = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&evictions);
        budget.on_shortage(move || _ = counted.fetch_add(1, Ordering::Relaxed));
        budget.set_resident_bytes(50);
        let guest = charge(&budget, "acme", "pack");
        assert!(guest.try_grow(50));
        assert_eq!(evictions.load(Ordering::Relaxed), 0);
        assert!(guest.try_grow(10));
        assert_eq!((evictions.load(Ordering::Relaxed), budget.resident_bytes_max()), (1, 40));
    }

    #[tokio::test(start_paused = true)]
    async fn released_memory_wakes_a_guest_while_another_keeps_the_overdraft() {
        let budget = MemoryBudget::new(100);
        let [overdrawn, holder, waiter] = [(); 3].map(|()| charge(&budget, "acme", "greedy"));
        overdrawn.grow(500).await.unwrap();
        assert!(holder.try_grow(60));
        let growth = Sleeper::new(waiter.grow(60));
        drop(holder);
        growth.finish().unwrap();
    }
}
