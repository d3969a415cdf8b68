//! Limits the concurrent calls of one reader, and shares them between tenants by weight (CLM-10).
//!
//! A permit is never left free while a call waits. Calls of one tenant are served in arrival order.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use forebay_core::lanes::FairShare;
use forebay_core::model::names::TenantName;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::env::Env;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// A semaphore that serves waiting tenants by deficit round robin.
pub(super) struct FairSemaphore {
    env: Env,
    state: Mutex<State>,
}

struct State {
    free: usize,
    share: FairShare,
    waiters: HashMap<TenantName, VecDeque<oneshot::Sender<CallPermit>>>,
}

/// Permission for one call. Dropping it charges the tenant for the time that it was held.
pub(super) struct CallPermit {
    semaphore: Arc<FairSemaphore>,
    tenant: TenantName,
    granted_at: Duration,
}

impl FairSemaphore {
    pub(super) fn new(permits: usize, tenants: TenantDirectory, env: Env) -> Arc<Self> {
        let state = State { free: permits, share: FairShare::new(tenants), waiters: HashMap::new() };
        Arc::new(Self { env, state: Mutex::new(state) })
    }

    /// Queues for a permit. Dropping the receiver cancels the request, or releases the permit if it was granted.
    pub(super) fn acquire(self: &Arc<Self>, tenant: &TenantName) -> oneshot::Receiver<CallPermit> {
        let (sender, receiver) = oneshot::channel();
        {
            let State { share, waiters, .. } = &mut *self.state.lock();
            let queue = waiters.entry(tenant.clone()).or_default();
            queue.push_back(sender);
            share.set_backlog(tenant, queue.len());
        }
        self.grant();
        receiver
    }

    /// Grants one free permit to the next waiter, if there are both.
    fn grant(self: &Arc<Self>) {
        let Some((tenant, waiter)) = self.state.lock().next_waiter() else { return };
        let permit = CallPermit { semaphore: Arc::clone(self), tenant, granted_at: self.env.clock.monotonic() };
        // If the waiter has just given up, dropping the permit passes it on. The lock must not be held here.
        drop(waiter.send(permit));
    }
}

impl State {
    fn next_waiter(&mut self) -> Option<(TenantName, oneshot::Sender<CallPermit>)> {
        let remaining = self.free.checked_sub(1)?;
        loop {
            let tenant = self.share.select()?;
            let waiter = self.waiters.get_mut(&tenant).and_then(VecDeque::pop_front);
            if self.waiters.get(&tenant).is_some_and(VecDeque::is_empty) {
                self.waiters.remove(&tenant);
            }
            if let Some(waiter) = waiter.filter(|waiter| !waiter.is_closed()) {
                self.free = remaining;
                return Some((tenant, waiter));
            }
        }
    }
}

impl Drop for CallPermit {
    fn drop(&mut self) {
        let held = self.semaphore.env.clock.monotonic().saturating_sub(self.granted_at);
        let mut state = self.semaphore.state.lock();
        state.free += 1;
        state.share.charge(&self.tenant, held);
        drop(state);
        self.semaphore.grant();
    }
}

#[cfg(test)]
mod tests {
    use forebay_platform::env::ManualClock;
    use forebay_store::testing::START;

    use super::*;

    /// Queues six calls of `a`, then six of `b`, for one permit. Returns the order in which they run.
    fn call_order(weight_of_b: u32, duration_of_a: Duration) -> String {
        let [a, b, other]: [TenantName; 3] = ["a", "b", "other"].map(|name| name.parse().unwrap());
        let clock = Arc::new(ManualClock::at(START));
        let env = Env { clock: Arc::<ManualClock>::clone(&clock), ..Env::system() };
        let semaphore = FairSemaphore::new(1, TenantDirectory::from_iter([(b.clone(), weight_of_b)]), env);
        let held = semaphore.acquire(&other);
        let mut calls: Vec<_> = [[&a; 6], [&b; 6]].concat().into_iter().map(|name| semaphore.acquire(name)).collect();
        drop(held);
        let mut order = String::new();
        while let Some(permit) = calls.iter_mut().find_map(|call| call.try_recv().ok()) {
            order.push_str(permit.tenant.as_str());
            if permit.tenant == a {
                clock.advance(duration_of_a);
            }
        }
        order
    }

    // CLM-10
    #[test]
    fn tenants_share_call_time_by_weight() {
        assert_eq!(call_order(1, Duration::ZERO), "abababababab");
        assert_eq!(call_order(3, Duration::ZERO), "abbbabbbaaaa");
        assert_eq!(call_order(1, Duration::from_secs(1)), "abbbbbbaaaaa");
    }

    // CLM-10
    #[test]
    fn one_tenant_uses_all_permits_and_cancellation_leaks_none() {
        let semaphore = FairSemaphore::new(2, TenantDirectory::default(), Env::system());
        let tenant = "a".parse().unwrap();
        let [granted, mut running, cancelled, mut last] = std::array::from_fn(|_| semaphore.acquire(&tenant));
        let _permit = running.try_recv().unwrap();
        drop(cancelled);
        assert!(last.try_recv().is_err());
        drop(granted);
        assert!(last.try_recv().is_ok());
    }
}
