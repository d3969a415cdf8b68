//! A limit on a shared resource that no tenant can exhaust.
//!
//! A [`Quota`] applies the [share rule](forebay_core::share) across threads, with permits that are released on drop.
//!
//! The unit is the caller's choice: requests, connections or bytes. Acquiring never waits. For that, there is
//! [`FairSemaphore`](crate::semaphore::FairSemaphore).

use std::sync::Arc;

use forebay_core::model::names::TenantName;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::share::Ledger;
use metrics::Gauge;
use parking_lot::Mutex;

/// Bounds how much of a resource is held, in total and by each tenant.
///
/// The total exceeds the capacity, by a bounded amount, while some tenants hold on to more than their share and others
/// use their guarantee.
pub struct Quota {
    capacity: u64,
    /// What holders without a tenant can always get. The ledger's capacity excludes it.
    reserved: u64,
    ledger: Mutex<Ledger<Option<TenantName>>>,
    tenants: TenantDirectory,
    gauge: Gauge,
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
    /// Creates a quota that tenants share equally, and that reports the total amount held to `gauge`.
    pub fn new(capacity: usize, gauge: Gauge) -> Arc<Self> {
        Self::weighted(capacity, TenantDirectory::default(), gauge)
    }

    /// Creates a quota that `tenants` share by their weights. If there is only one tenant, it may use all of the
    /// capacity, because it has nobody to leave room for.
    pub fn weighted(capacity: usize, tenants: TenantDirectory, gauge: Gauge) -> Arc<Self> {
        Self::build(capacity as u64, 0, tenants, gauge)
    }

    /// Creates a quota of which an eighth is always available to holders without a tenant, such as operators.
    pub fn with_reserve(capacity: usize) -> Arc<Self> {
        Self::build(capacity as u64, capacity as u64 / 8, TenantDirectory::default(), Gauge::noop())
    }

    fn build(capacity: u64, reserved: u64, tenants: TenantDirectory, gauge: Gauge) -> Arc<Self> {
        Arc::new(Self { capacity, reserved, ledger: Mutex::new(Ledger::new(capacity - reserved)), tenants, gauge })
    }

    /// Acquires `amount`. A holder without a tenant is bound only by the capacity.
    ///
    /// A tenant's only permit counts as its first request, so it may be larger than the tenant's share.
    ///
    /// # Errors
    ///
    /// [`QuotaError::Full`] if `amount` exceeds the free capacity, and [`QuotaError::TenantFull`] if it only exceeds
    /// the tenant's share.
    pub fn acquire(self: &Arc<Self>, tenant: Option<&TenantName>, amount: usize) -> Result<Permit, QuotaError> {
        let mut permit = self.empty_permit(tenant);
        permit.grow_to(amount)?;
        Ok(permit)
    }

    /// Returns the amount that all permits of `tenant` hold together.
    pub fn held(&self, tenant: Option<&TenantName>) -> usize {
        self.ledger.lock().held(&tenant.cloned()) as usize
    }

    /// Returns a permit that holds nothing until it grows.
    pub fn empty_permit(self: &Arc<Self>, tenant: Option<&TenantName>) -> Permit {
        Permit { quota: self.clone(), tenant: tenant.cloned(), amount: 0 }
    }
}

/// An amount held from a [`Quota`]. Released on drop.
pub struct Permit {
    quota: Arc<Quota>,
    tenant: Option<TenantName>,
    amount: usize,
}

impl Permit {
    /// Returns the amount that the permit holds.
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Raises the permit to `amount`, by the rules of [`Quota::acquire`].
    ///
    /// # Errors
    ///
    /// Fails as [`Quota::acquire`] does, and leaves the permit unchanged.
    pub fn grow_to(&mut self, amount: usize) -> Result<(), QuotaError> {
        if amount <= self.amount {
            return Ok(());
        }
        let quota = &*self.quota;
        let before = self.amount as u64;
        let after = amount as u64;
        let weight = self.weight();
        let is_alone = quota.tenants.count() == 1;
        let mut ledger = quota.ledger.lock();
        // The permit is judged as a new request for its whole amount, so what it holds must not count twice.
        ledger.release(&self.tenant, before);
        let fits = ledger.total().saturating_add(after) <= quota.capacity;
        // `admits` is the share rule. A holder without a tenant can get its reserve even while tenants exceed the
        // capacity through their guarantees.
        let is_admitted = match self.tenant {
            Some(_) if is_alone => fits,
            Some(_) => ledger.admits(&self.tenant, weight, after),
            None => fits || ledger.held(&None).saturating_add(after) <= quota.reserved,
        };
        ledger.take(&self.tenant, weight, if is_admitted { after } else { before });
        if !is_admitted {
            return Err(if fits { QuotaError::TenantFull } else { QuotaError::Full });
        }
        self.amount = amount;
        quota.gauge.set(ledger.total() as f64);
        Ok(())
    }

    /// Raises the permit to `amount` whatever the rule says, for something that already exists and cannot be dropped.
    pub fn force_to(&mut self, amount: usize) {
        let weight = self.weight();
        let mut ledger = self.quota.ledger.lock();
        ledger.take(&self.tenant, weight, amount.saturating_sub(self.amount) as u64);
        self.amount = self.amount.max(amount);
        self.quota.gauge.set(ledger.total() as f64);
    }

    /// Returns `true` if an idle holder should release its permit: a tenant that holds more than its share, or any
    /// other holder while less than a quarter of the quota is free.
    pub fn is_excess(&self) -> bool {
        let weight = self.weight();
        let ledger = self.quota.ledger.lock();
        match self.tenant {
            Some(_) => ledger.held(&self.tenant) > ledger.limit(&self.tenant, weight),
            None => self.quota.capacity.saturating_sub(ledger.total()) < self.quota.capacity / 4,
        }
    }

    fn weight(&self) -> u32 {
        self.tenant.as_ref().map_or(1, |tenant| self.quota.tenants.weight(tenant))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut ledger = self.quota.ledger.lock();
        ledger.release(&self.tenant, self.amount as u64);
        self.quota.gauge.set(ledger.total() as f64);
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

    #[test]
    fn busy_tenants_leave_room_for_others() {
        let quota = Quota::new(256, Gauge::noop());
        for (amount, expected) in [(1, [192, 64, 42, 32]), (4, [48, 16, 10, 8])] {
            let permits = ["a", "b", "c", "d"].map(|tenant| fill(&quota, Some(tenant), amount));
            assert_eq!(permits.map(|permits| permits.len()), expected);
        }
    }

    /// Tokens of one tenant cannot exhaust the API's connections or concurrent requests, and all tenants together
    /// cannot lock out an operator.
    #[test]
    fn tenants_cannot_use_the_reserve() {
        let quota = Quota::with_reserve(32);
        let holders = [Some("a"), Some("b"), Some("c"), Some("d"), Some("e"), None];
        let permits = holders.map(|tenant| fill(&quota, tenant, 1));
        assert_eq!(permits.map(|permits| permits.len()), [21, 7, 4, 3, 2, 4]);
        assert_eq!(quota.ledger.lock().total(), 0);
    }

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
