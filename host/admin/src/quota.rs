//! A limit on concurrent requests or connections that no tenant can exhaust (ACC-7).
//!
//! A tenant gets a permit only while it holds fewer than are free, so it can take at most half. One eighth is
//! reserved for callers that are not limited to a tenant.

use std::collections::HashMap;
use std::sync::Arc;

use forebay_core::model::names::TenantName;
use parking_lot::Mutex;

/// A pool of permits.
pub(super) struct Quota {
    total: usize,
    usage: Mutex<Usage>,
}

struct Usage {
    free: usize,
    held: HashMap<TenantName, usize>,
}

/// One unit of a [`Quota`]. Released on drop.
pub(super) struct Permit {
    quota: Arc<Quota>,
    tenant: Option<TenantName>,
}

impl Quota {
    pub(super) fn new(total: usize) -> Arc<Self> {
        Arc::new(Self { total, usage: Mutex::new(Usage { free: total, held: HashMap::new() }) })
    }

    pub(super) fn try_acquire(self: &Arc<Self>, tenant: Option<&TenantName>) -> Option<Permit> {
        let mut usage = self.usage.lock();
        if let Some(tenant) = tenant {
            let held = usage.held.get(tenant).copied().unwrap_or(0);
            if usage.free <= held.max(self.total / 8) {
                return None;
            }
            usage.held.insert(tenant.clone(), held + 1);
        }
        usage.free = usage.free.checked_sub(1)?;
        Some(Permit { quota: Arc::clone(self), tenant: tenant.cloned() })
    }

    /// Returns `true` if less than a quarter of the permits are free.
    pub(super) fn is_scarce(&self) -> bool {
        self.usage.lock().free < self.total / 4
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut usage = self.quota.usage.lock();
        usage.free += 1;
        if let Some(tenant) = self.tenant.take()
            && let Some(held @ 2..) = usage.held.remove(&tenant)
        {
            usage.held.insert(tenant, held - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // ACC-7
    #[test]
    fn tenants_leave_permits_for_others() {
        let quota = Quota::new(32);
        let permits = [Some("a"), Some("b"), Some("c"), Some("d"), None].map(|name| {
            let tenant: Option<TenantName> = name.map(|name| name.parse().unwrap());
            std::iter::from_fn(|| quota.try_acquire(tenant.as_ref())).collect::<Vec<_>>()
        });
        assert_eq!(permits.map(|permits| permits.len()), [16, 8, 4, 0, 4]);
        let usage = quota.usage.lock();
        assert_eq!((usage.free, usage.held.len()), (32, 0));
    }
}
