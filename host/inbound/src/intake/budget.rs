//! The admission budget: limits on authenticated requests that are waiting for the store (ADM-1).
//!
//! Invariants:
//! - A webhook holds a permit only once it is complete and authenticated, so its client cannot prolong the hold (ADM-8).
//! - If there are several tenants, each must leave part of the budget free for the others (ADM-8).
//! - Acquiring never waits. A request that does not fit is rejected immediately.
//! - A permit is released on drop, and lives as long as the body it accounts for.

use std::collections::HashMap;
use std::sync::Arc;

use forebay_core::model::names::TenantName;
use forebay_core::model::tenant::TenantDirectory;
use metrics::Gauge;
use parking_lot::Mutex;

use super::IntakeOptions;
use super::response::Rejection;

/// A tenant may hold this multiple of what remains free. One busy tenant thus gets 3/4 of the budget, two get 3/7
/// each, and so on. A fixed share would instead let a few of them take everything.
const HELD_PER_FREE_MAX: usize = 3;

/// Limits shared by all admitted requests.
pub(super) struct Budget {
    limit: Usage,
    tenants: TenantDirectory,
    state: Mutex<State>,
    in_flight: Gauge,
    bytes_in_flight: Gauge,
}

#[derive(Default)]
struct State {
    total: Usage,
    by_tenant: HashMap<TenantName, Usage>,
}

#[derive(Clone, Copy, Default)]
struct Usage {
    requests: usize,
    bytes: usize,
}

impl Budget {
    pub(super) fn new(options: &IntakeOptions, in_flight: Gauge, bytes_in_flight: Gauge) -> Arc<Self> {
        let limit = Usage { requests: options.requests_max, bytes: options.bytes_max };
        Arc::new(Self { limit, tenants: options.tenants.clone(), state: Mutex::default(), in_flight, bytes_in_flight })
    }

    /// Acquires a permit for a request with a body of `bytes`. A tenant's first request only needs to fit.
    pub(super) fn admit(self: &Arc<Self>, tenant: &TenantName, bytes: usize) -> Result<RequestPermit, Rejection> {
        let State { total, by_tenant } = &mut *self.state.lock();
        let free_requests = self.limit.requests.checked_sub(total.requests + 1).ok_or(Rejection::RequestsFull)?;
        let free_bytes = self.limit.bytes.checked_sub(total.bytes + bytes).ok_or(Rejection::BytesFull)?;
        let held = by_tenant.entry(tenant.clone()).or_default();
        let exceeds_share =
            held.requests >= free_requests * HELD_PER_FREE_MAX || held.bytes + bytes > free_bytes * HELD_PER_FREE_MAX;
        if held.requests > 0 && exceeds_share && self.tenants.count() > 1 {
            return Err(Rejection::TenantFull);
        }
        for usage in [held, &mut *total] {
            usage.requests += 1;
            usage.bytes += bytes;
        }
        self.update_gauges(*total);
        Ok(RequestPermit { budget: self.clone(), tenant: tenant.clone(), bytes })
    }

    fn update_gauges(&self, total: Usage) {
        self.in_flight.set(total.requests as f64);
        self.bytes_in_flight.set(total.bytes as f64);
    }
}

/// One request's share of the budget. Released on drop.
pub(super) struct RequestPermit {
    budget: Arc<Budget>,
    tenant: TenantName,
    bytes: usize,
}

impl RequestPermit {
    /// Raises the permit to `bytes`, by the same rules as [`Budget::admit`].
    pub(super) fn grow_to(&mut self, bytes: usize) -> Result<(), Rejection> {
        let Some(added @ 1..) = bytes.checked_sub(self.bytes) else { return Ok(()) };
        let State { total, by_tenant } = &mut *self.budget.state.lock();
        let free = self.budget.limit.bytes.checked_sub(total.bytes + added).ok_or(Rejection::BytesFull)?;
        let held = by_tenant.entry(self.tenant.clone()).or_default();
        if self.budget.tenants.count() > 1 && held.requests > 1 && held.bytes + added > free * HELD_PER_FREE_MAX {
            return Err(Rejection::TenantFull);
        }
        held.bytes += added;
        total.bytes += added;
        self.bytes = bytes;
        self.budget.update_gauges(*total);
        Ok(())
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        let State { total, by_tenant } = &mut *self.budget.state.lock();
        for usage in by_tenant.get_mut(&self.tenant).into_iter().chain([&mut *total]) {
            usage.requests -= 1;
            usage.bytes -= self.bytes;
        }
        if by_tenant.get(&self.tenant).is_some_and(|usage| usage.requests == 0) {
            by_tenant.remove(&self.tenant);
        }
        self.budget.update_gauges(*total);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::intake::tests::fixture::{options, tenants};

    fn budget(count: usize) -> Arc<Budget> {
        let options = IntakeOptions {
            requests_max: 256,
            bytes_max: 25_600,
            tenants: tenants(&["a", "b", "c", "d"][..count]),
            ..options()
        };
        Budget::new(&options, Gauge::noop(), Gauge::noop())
    }

    /// Acquires as many permits as the tenant can get.
    fn fill(budget: &Arc<Budget>, tenant: &str, bytes: usize) -> Vec<RequestPermit> {
        std::iter::from_fn(|| budget.admit(&tenant.parse().unwrap(), bytes).ok()).collect()
    }

    // ADM-1
    #[test]
    fn sole_tenant_can_use_the_whole_budget() {
        let budget = budget(1);
        assert_eq!([1, 400, 25_600, 25_601].map(|bytes| fill(&budget, "a", bytes).len()), [256, 64, 1, 0]);
    }

    // ADM-8
    #[test]
    fn busy_tenants_leave_room_for_others() {
        let budget = budget(4);
        for (bytes, expected) in [(1, [192, 48, 12, 3]), (400, [48, 12, 3, 1])] {
            let permits = ["a", "b", "c", "d"].map(|tenant| fill(&budget, tenant, bytes));
            assert_eq!(permits.map(|permits| permits.len()), expected);
        }
    }
}
