//! An async semaphore that is fair among tenants: none of them has to wait for what the others hold on to.
//!
//! It is the waiting counterpart of a [`Quota`](crate::quota::Quota). Each tenant has a queue of its own. The [share
//! rule](forebay_core::share) guarantees every tenant a part of the capacity, its *share*, and also admits a *first
//! request* of any size from a tenant that holds nothing. Granting those may *overdraw* the semaphore, that is, exceed
//! its capacity by a bounded amount. A [strict](FairSemaphore::strict) semaphore is never overdrawn, and only orders
//! its waiters fairly. A tenant's *weight* is a setting that scales its share.
//!
//! Invariants:
//! - The requests of one tenant are granted in order, except that an [urgent](FairSemaphore::acquire_urgently) one passes
//!   recent others. Among tenants, the one that holds least for its weight goes first, and equal ones alternate.
//! - Free capacity is granted to anyone, so a lone tenant can use all of it.
//! - While a large first request waits for room, later ones are granted only within their tenants' shares.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use forebay_core::lanes::WEIGHT_MAX;
use forebay_core::model::names::TenantName;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::share::Ledger;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

/// A waiting request is passed by at most this many urgent ones, so that they cannot starve it.
const PASSES_MAX: u64 = 1_024;

/// A tenant. Work that belongs to no tenant counts as one more holder.
type Holder = Option<TenantName>;

/// Bounds how much of a resource is held, and queues the requests that exceed it by tenant.
pub struct FairSemaphore {
    capacity: u64,
    tenants: TenantDirectory,
    state: Mutex<State>,
}

struct State {
    is_strict: bool,
    ledger: Ledger<Holder>,
    /// Only holders that are waiting have an entry.
    queues: HashMap<Holder, Queue>,
    last_ticket: u64,
}

struct Queue {
    weight: u32,
    /// Breaks ties between holders, lowest first. Drawn when the holder starts to wait, and after each grant.
    tiebreak: u64,
    /// Never empty.
    waiters: BTreeMap<Ticket, Waiter>,
    /// Number of requests that have joined the queue.
    arrivals: u64,
}

/// The place of a request in its queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Ticket {
    /// The request's number of arrival in its queue, plus a handicap unless it is urgent.
    rank: u64,
    /// Unique among all queues.
    number: u64,
}

struct Waiter {
    amount: u64,
    grant: oneshot::Sender<FairPermit>,
}

/// An amount held from a [`FairSemaphore`]. Released on drop.
pub struct FairPermit {
    semaphore: Arc<FairSemaphore>,
    holder: Holder,
    amount: u64,
}

impl FairSemaphore {
    /// Creates a semaphore that `tenants` share by weight. Use it where a tenant can influence how long it holds.
    pub fn new(capacity: usize, tenants: TenantDirectory) -> Arc<Self> {
        let capacity = capacity.max(1) as u64;
        let state = State { is_strict: false, ledger: Ledger::new(capacity), queues: HashMap::new(), last_ticket: 0 };
        Arc::new(Self { capacity, tenants, state: Mutex::new(state) })
    }

    /// Creates a semaphore that is never overdrawn, for slots on a core or a connection. Each slot must be held only
    /// briefly, because a newcomer waits for up to one use by every other tenant.
    pub fn strict(slots: usize) -> Arc<Self> {
        Self::strict_by_weight(slots, TenantDirectory::default())
    }

    /// Like [`Self::strict`], but `tenants` get the units that become free by weight.
    pub fn strict_by_weight(capacity: usize, tenants: TenantDirectory) -> Arc<Self> {
        let semaphore = Self::new(capacity, tenants);
        semaphore.state.lock().is_strict = true;
        semaphore
    }

    /// Returns the amount that is held.
    pub fn held(&self) -> u64 {
        self.state.lock().ledger.total()
    }

    /// Like [`Self::acquire`], but returns `None` instead of waiting.
    pub fn try_acquire(self: &Arc<Self>, tenant: Option<&TenantName>, amount: u64) -> Option<FairPermit> {
        let holder = tenant.cloned();
        let weight = self.weight(tenant);
        let amount = self.cost(amount);
        let mut state = self.state.lock();
        let is_granted = if state.queues.is_empty() {
            state.admits(&holder, weight, amount)
        } else {
            // Others are waiting. This request may pass them only within its share, and never passes its own tenant's.
            !state.queues.contains_key(&holder) && state.is_within_share(&holder, weight, amount)
        };
        if !is_granted {
            return None;
        }
        state.ledger.take(&holder, weight, amount);
        Some(FairPermit { semaphore: Arc::clone(self), holder, amount })
    }

    /// Waits for `amount`, which counts as at least one unit and at most the capacity. Cancel safe.
    pub async fn acquire(self: &Arc<Self>, tenant: Option<&TenantName>, amount: u64) -> FairPermit {
        self.acquire_behind(tenant, amount, PASSES_MAX).await
    }

    /// Like [`Self::acquire`], but ahead of the tenant's other requests, unless those have been passed too often.
    pub async fn acquire_urgently(self: &Arc<Self>, tenant: Option<&TenantName>, amount: u64) -> FairPermit {
        self.acquire_behind(tenant, amount, 0).await
    }

    /// Waits as if the request had arrived after `handicap` further ones.
    async fn acquire_behind(self: &Arc<Self>, tenant: Option<&TenantName>, amount: u64, handicap: u64) -> FairPermit {
        if let Some(permit) = self.try_acquire(tenant, amount) {
            return permit;
        }
        let (grant, granted) = oneshot::channel();
        let _waiting = self.enqueue(tenant, Waiter { amount: self.cost(amount), grant }, handicap);
        granted.await.expect("a waiter leaves its queue only when it is granted or cancelled")
    }

    fn cost(&self, amount: u64) -> u64 {
        amount.clamp(1, self.capacity)
    }

    fn weight(&self, tenant: Option<&TenantName>) -> u32 {
        tenant.map_or(1, |tenant| self.tenants.weight(tenant))
    }

    fn enqueue(self: &Arc<Self>, tenant: Option<&TenantName>, waiter: Waiter, handicap: u64) -> Waiting<'_> {
        let weight = self.weight(tenant);
        let mut state = self.state.lock();
        let number = state.next_ticket();
        let queue = Queue { weight, tiebreak: number, waiters: BTreeMap::new(), arrivals: 0 };
        let queue = state.queues.entry(tenant.cloned()).or_insert(queue);
        queue.arrivals += 1;
        let ticket = Ticket { rank: queue.arrivals + handicap, number };
        queue.waiters.insert(ticket, waiter);
        self.grant(state);
        Waiting { semaphore: self, holder: tenant.cloned(), ticket }
    }

    /// Grants every request that can be granted now.
    fn grant(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        let granted: Vec<_> = std::iter::from_fn(|| state.take_next()).collect();
        drop(state);
        for (holder, Waiter { amount, grant }) in granted {
            // If the waiter has just given up, dropping the permit passes it on. The lock must not be held here.
            drop(grant.send(FairPermit { semaphore: Arc::clone(self), holder, amount }));
        }
    }
}

impl State {
    fn next_ticket(&mut self) -> u64 {
        self.last_ticket += 1;
        self.last_ticket
    }

    fn admits(&self, holder: &Holder, weight: u32, amount: u64) -> bool {
        self.ledger.total() + amount <= self.ledger.capacity()
            || (!self.is_strict && self.ledger.admits(holder, weight, amount))
    }

    fn is_within_share(&self, holder: &Holder, weight: u32, amount: u64) -> bool {
        !self.is_strict && self.ledger.held(holder) + amount <= self.ledger.limit(holder, weight)
    }

    /// Dequeues the next request that can be granted, and records it as held.
    fn take_next(&mut self) -> Option<(Holder, Waiter)> {
        let holder = self.next_holder()?.clone();
        let tiebreak = self.next_ticket();
        let queue = self.queues.get_mut(&holder)?;
        queue.tiebreak = tiebreak;
        let weight = queue.weight;
        let ticket = *queue.waiters.keys().next()?;
        let waiter = self.dequeue(&holder, ticket)?;
        self.ledger.take(&holder, weight, waiter.amount);
        Some((holder, waiter))
    }

    /// Returns the holder whose first waiter is to be granted next, if any can be.
    fn next_holder(&self) -> Option<&Holder> {
        let mut queues: Vec<_> = self.queues.iter().collect();
        // Those that hold least for their weight come first.
        queues.sort_by_cached_key(|(holder, queue)| {
            // The factor keeps the integer division from rounding small amounts down to zero.
            (self.ledger.held(holder) * u64::from(WEIGHT_MAX) / u64::from(queue.weight.max(1)), queue.tiebreak)
        });
        let mut is_making_room = false;
        for (holder, queue) in queues {
            let Some(waiter) = queue.waiters.values().next() else { continue };
            let is_granted = if is_making_room {
                self.is_within_share(holder, queue.weight, waiter.amount)
            } else {
                self.admits(holder, queue.weight, waiter.amount)
            };
            if is_granted {
                return Some(holder);
            }
            // A holder that has nothing is waiting for room, which later holders must not keep taking away.
            is_making_room |= self.ledger.held(holder) == 0;
        }
        None
    }

    fn dequeue(&mut self, holder: &Holder, ticket: Ticket) -> Option<Waiter> {
        let waiters = &mut self.queues.get_mut(holder)?.waiters;
        let waiter = waiters.remove(&ticket)?;
        if waiters.is_empty() {
            self.queues.remove(holder);
        }
        Some(waiter)
    }
}

/// Takes a cancelled request out of its queue, where it could hold up smaller ones.
struct Waiting<'a> {
    semaphore: &'a Arc<FairSemaphore>,
    holder: Holder,
    ticket: Ticket,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut state = self.semaphore.state.lock();
        if state.dequeue(&self.holder, self.ticket).is_some() {
            self.semaphore.grant(state);
        }
    }
}

impl FairPermit {
    /// Releases what exceeds `amount`, but keeps at least one unit.
    pub fn shrink_to(&mut self, amount: u64) {
        self.release(self.amount.saturating_sub(amount.max(1)));
    }

    fn release(&mut self, amount: u64) {
        self.amount -= amount;
        let mut state = self.semaphore.state.lock();
        state.ledger.release(&self.holder, amount);
        self.semaphore.grant(state);
    }
}

impl Drop for FairPermit {
    fn drop(&mut self) {
        self.release(self.amount);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::BoxFuture;

    use super::*;
    use crate::env::wakeups::Sleeper;

    fn take(semaphore: &Arc<FairSemaphore>, tenant: &str, amount: u64) -> Option<FairPermit> {
        semaphore.try_acquire(Some(&tenant.parse().unwrap()), amount)
    }

    fn fill(semaphore: &Arc<FairSemaphore>, tenant: &str) -> Vec<FairPermit> {
        std::iter::from_fn(|| take(semaphore, tenant, 1)).collect()
    }

    /// Queues a request that cannot be granted yet.
    fn wait(semaphore: &Arc<FairSemaphore>, tenant: &str, amount: u64) -> BoxFuture<'static, FairPermit> {
        let (semaphore, tenant) = (Arc::clone(semaphore), tenant.parse().unwrap());
        let mut request = async move { semaphore.acquire(Some(&tenant), amount).await }.boxed();
        assert!(request.as_mut().now_or_never().is_none());
        request
    }

    /// An execution that has its response gets a slot before the claimed executions of its tenant and class, but it
    /// cannot starve them: each is passed only a bounded number of times.
    #[test]
    fn urgent_requests_pass_a_waiting_one_a_bounded_number_of_times() {
        let semaphore = FairSemaphore::strict(1);
        let tenant = "a".parse().unwrap();
        let mut held = take(&semaphore, "a", 1).unwrap();
        let mut ordinary = wait(&semaphore, "a", 1);
        let mut passes = 0;
        loop {
            let mut urgent = semaphore.acquire_urgently(Some(&tenant), 1).boxed();
            assert!(urgent.as_mut().now_or_never().is_none());
            drop(held);
            let Some(permit) = urgent.now_or_never() else { break };
            held = permit;
            passes += 1;
        }
        assert!(passes == PASSES_MAX - 1 && ordinary.as_mut().now_or_never().is_some(), "{passes}");
    }

    /// The sharing is work-conserving: what one tenant does not use goes to the others.
    #[test]
    fn lone_tenant_gets_everything_and_newcomers_do_not_wait_for_it() {
        let semaphore = FairSemaphore::new(64, TenantDirectory::default());
        let mut waiting = Vec::new();
        let permits = ["a", "b", "c", "d", "e", "quiet"].map(|tenant| {
            let permits = fill(&semaphore, tenant);
            waiting.push(wait(&semaphore, tenant, 1));
            permits
        });
        assert_eq!(permits.map(|permits| permits.len()), [64, 16, 10, 8, 6, 5]);
        drop(waiting);
        let state = semaphore.state.lock();
        assert_eq!((state.ledger.total(), state.queues.len()), (0, 0));
    }

    #[test]
    fn released_capacity_is_divided_by_weight() {
        let semaphore = FairSemaphore::new(8, TenantDirectory::from_iter([("b".parse().unwrap(), 3)]));
        let first = take(&semaphore, "first", 8);
        let _guaranteed = [fill(&semaphore, "a"), fill(&semaphore, "b")];
        let _waiting = [["a"; 8], ["b"; 8]].map(|tenants| tenants.map(|tenant| wait(&semaphore, tenant, 1)));
        drop(first);
        let state = semaphore.state.lock();
        assert_eq!(["a", "b"].map(|tenant| state.ledger.held(&tenant.parse().ok())), [2, 6]);
    }

    /// Work waits by tenant, never behind another tenant's backlog, and a strict semaphore never exceeds its capacity.
    #[test]
    fn tenants_alternate_at_a_strict_semaphore() {
        let semaphore = FairSemaphore::strict(1);
        let first = take(&semaphore, "a", 1);
        let mut waiting = Vec::from(["a", "a", "a", "b", "b", "c"].map(|tenant| (tenant, wait(&semaphore, tenant, 1))));
        drop(first);
        let mut order = String::new();
        while let Some(granted) = waiting.iter_mut().position(|(_, request)| request.now_or_never().is_some()) {
            assert!(semaphore.held() <= 1);
            order.push_str(waiting.remove(granted).0);
        }
        assert_eq!(order, "abcaba");
    }

    #[test]
    fn large_first_request_is_not_overtaken_for_ever() {
        let semaphore = FairSemaphore::new(100, TenantDirectory::default());
        let [a, b, _c] = ["a", "b", "c"].map(|tenant| take(&semaphore, tenant, 60).unwrap());
        let large = wait(&semaphore, "large", 100);
        drop(a);
        let _later = wait(&semaphore, "a", 60);
        assert!(take(&semaphore, "quiet", 10).is_some());
        drop(b);
        assert!(large.now_or_never().is_some());
    }

    #[test]
    fn requests_of_a_tenant_stay_in_order_until_cancelled() {
        let semaphore = FairSemaphore::new(4, TenantDirectory::default());
        let mut first = take(&semaphore, "a", u64::MAX).unwrap();
        first.shrink_to(2);
        let (large, small) = (wait(&semaphore, "a", 4), wait(&semaphore, "a", 0));
        assert_eq!(semaphore.held(), 2);
        drop(large);
        assert_eq!(semaphore.held(), 3);
        drop((small, first));
        assert_eq!(semaphore.held(), 0);
    }

    #[test]
    fn shrunk_permit_wakes_a_request_that_now_fits() {
        let semaphore = FairSemaphore::strict(2);
        let mut permit = take(&semaphore, "a", 2).unwrap();
        let request = Sleeper::new(wait(&semaphore, "a", 1));
        permit.shrink_to(1);
        drop(request.finish());
    }
}
