//! A limit on a shared resource that no tenant can exhaust (ACC-7, ADM-8).
//!
//! The unit is the caller's choice: requests, connections or bytes. Acquiring never waits.

use std::collections::HashMap;
use std::sync::Arc;

use forebay_core::model::names::TenantName;
use metrics::Gauge;
use parking_lot::Mutex;

/// A tenant may hold this multiple of what remains free. One busy tenant thus gets 3/4 of the capacity, two get 3/7
/// each, and so on. A fixed share would instead let a few of them take everything.
const HELD_PER_FREE_MAX: usize = 3;

/// Bounds how much of a resource is held, in total and by each tenant.
pub struct Quota {
    capacity: usize,
    reserved: usize,
    usage: Mutex<Usage>,
    gauge: Gauge,
}

#[derive(Default)]
struct Usage {
    total: usize,
    /// Only tenants that hold something have an entry.
    by_tenant: HashMap<TenantName, usize>,
}

/// The reason that a [`Quota`] refused a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuotaError {
    /// Too little is free.
    Full,
    /// Enough is free, but the tenant must leave it to others.
    TenantFull,
}

impl Quota {
    /// Creates a quota that reports the total amount held to `gauge`.
    pub fn new(capacity: usize, gauge: Gauge) -> Arc<Self> {
        Arc::new(Self { capacity, reserved: 0, usage: Mutex::default(), gauge })
    }

    /// Creates a quota of which an eighth is only available to holders without a tenant, such as operators.
    pub fn with_reserve(capacity: usize) -> Arc<Self> {
        Arc::new(Self { capacity, reserved: capacity / 8, usage: Mutex::default(), gauge: Gauge::noop() })
    }

    /// Acquires `amount`. A holder without a tenant is bound only by the capacity.
    ///
    /// A tenant's only permit just needs to fit, so that a request larger than the tenant's share can still be served.
    pub fn acquire(self: &Arc<Self>, tenant: Option<&TenantName>, amount: usize) -> Result<Permit, QuotaError> {
        let mut permit = Permit { quota: self.clone(), tenant: tenant.cloned(), amount: 0 };
        permit.grow_to(amount)?;
        Ok(permit)
    }
}

/// An amount held from a [`Quota`]. Released on drop.
pub struct Permit {
    quota: Arc<Quota>,
    tenant: Option<TenantName>,
    amount: usize,
}

impl Permit {
    /// Raises the permit to `amount`, by the rules of [`Quota::acquire`]. Leaves it unchanged on failure.
    pub fn grow_to(&mut self, amount: usize) -> Result<(), QuotaError> {
        let Some(added @ 1..) = amount.checked_sub(self.amount) else { return Ok(()) };
        let mut usage = self.quota.usage.lock();
        let free = (self.quota.capacity - usage.total).checked_sub(added).ok_or(QuotaError::Full)?;
        if let Some(tenant) = &self.tenant {
            let free = free.checked_sub(self.quota.reserved).ok_or(QuotaError::TenantFull)?;
            let held = usage.by_tenant.entry(tenant.clone()).or_default();
            if *held > self.amount && *held + added > free.saturating_mul(HELD_PER_FREE_MAX) {
                return Err(QuotaError::TenantFull);
            }
            *held += added;
        }
        usage.total += added;
        self.amount = amount;
        self.quota.gauge.set(usage.total as f64);
        Ok(())
    }

    /// Returns `true` if less than a quarter of the quota is free, so that an idle holder should release its permit.
    pub fn is_scarce(&self) -> bool {
        self.quota.capacity - self.quota.usage.lock().total < self.quota.capacity / 4
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut usage = self.quota.usage.lock();
        usage.total -= self.amount;
        if let Some(tenant) = &self.tenant
            && let Some(held) = usage.by_tenant.get_mut(tenant)
        {
            *held -= self.amount;
            if *held == 0 {
                usage.by_tenant.remove(tenant);
            }
        }
        self.quota.gauge.set(usage.total as f64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Acquires as many permits as the holder can get.
    fn fill(quota: &Arc<Quota>, tenant: Option<&str>, amount: usize) -> Vec<Permit> {
        let tenant = tenant.map(|name| name.parse().unwrap());
        std::iter::from_fn(|| quota.acquire(tenant.as_ref(), amount).ok()).collect()
    }

    // ADM-8
    #[test]
    fn busy_tenants_leave_room_for_others() {
        let quota = Quota::new(256, Gauge::noop());
        for (amount, expected) in [(1, [192, 48, 12, 3]), (4, [48, 12, 3, 1])] {
            let permits = ["a", "b", "c", "d"].map(|tenant| fill(&quota, Some(tenant), amount));
            assert_eq!(permits.map(|permits| permits.len()), expected);
        }
    }

    // ACC-7
    #[test]
    fn tenants_cannot_use_the_reserve() {
        let quota = Quota::with_reserve(32);
        let holders = [Some("a"), Some("b"), Some("c"), Some("d"), Some("e"), None];
        let permits = holders.map(|tenant| fill(&quota, tenant, 1));
        assert_eq!(permits.map(|permits| permits.len()), [21, 5, 1, 1, 0, 4]);
        let usage = quota.usage.lock();
        assert_eq!((usage.total, usage.by_tenant.len()), (0, 0));
    }

    // SND-3
    #[test]
    fn only_a_sole_permit_grows_beyond_the_share() {
        let quota = Quota::new(100, Gauge::noop());
        let tenant = "a".parse().unwrap();
        let mut first = quota.acquire(Some(&tenant), 10).unwrap();
        let second = quota.acquire(Some(&tenant), 10).unwrap();
        assert_eq!(first.grow_to(80), Err(QuotaError::TenantFull));
        drop(second);
        assert_eq!(first.grow_to(101), Err(QuotaError::Full));
        assert_eq!(first.grow_to(100), Ok(()));
    }
}
