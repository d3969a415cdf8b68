//! Lets each tenant's callers take turns, in the order of their arrival. No tenant waits for another.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use forebay_core::model::names::TenantName;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// A lock for each tenant, which exists only while it is in use.
#[derive(Default)]
pub(crate) struct Turns(parking_lot::Mutex<HashMap<Option<TenantName>, Weak<Mutex<()>>>>);

impl Turns {
    /// Waits for the turn, which lasts until the guard is dropped.
    pub(crate) async fn take(&self, tenant: Option<&TenantName>) -> OwnedMutexGuard<()> {
        self.lock_of(tenant).lock_owned().await
    }

    fn lock_of(&self, tenant: Option<&TenantName>) -> Arc<Mutex<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let slot = locks.entry(tenant.cloned()).or_default();
        let lock = slot.upgrade().unwrap_or_default();
        *slot = Arc::downgrade(&lock);
        lock
    }
}
