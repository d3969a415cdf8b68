//! Shares a pool of executors between tenants, in proportion to their weights.
//!
//! The cost of an item is the time for which it occupies the pool, so slow items do not increase a tenant's share.
//! That time is known only afterwards: selecting an item costs one millisecond, and [`FairShare::charge`] adds the
//! measured time. A tenant in debt is still served at once if no other is waiting, which also clears the debt.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use slab::Slab;

use super::drr::{Drr, DrrOptions, DrrStart};
use crate::model::names::TenantName;
use crate::model::tenant::TenantDirectory;

/// A [`Drr`] over the tenants that have waiting items.
#[derive(Debug)]
pub struct FairShare {
    tenants: TenantDirectory,
    /// Revision of `tenants` that the weights reflect.
    revision: u64,
    /// Keyed by index into `backlogs`.
    drr: Drr<usize>,
    keys: HashMap<TenantName, usize>,
    backlogs: Slab<Backlog>,
    /// Tracked tenants that no longer exist. No further change will name them, so each change rechecks them.
    deleted: HashSet<TenantName>,
}

/// The number of items that a tenant has waiting.
#[derive(Debug)]
struct Backlog {
    tenant: TenantName,
    items: usize,
}

impl FairShare {
    /// Creates a scheduler with no waiting items.
    pub fn new(tenants: TenantDirectory) -> Self {
        let drr = Drr::new(DrrOptions { quantum: 1, cost_max: 1 }, DrrStart::Fresh);
        Self {
            revision: tenants.revision(),
            tenants,
            drr,
            keys: HashMap::new(),
            backlogs: Slab::new(),
            deleted: HashSet::new(),
        }
    }

    /// Sets the number of items that `tenant` has waiting.
    pub fn set_backlog(&mut self, tenant: &TenantName, items: usize) {
        let key = self.key(tenant);
        self.backlogs[key].items = items;
        match items {
            0 => self.drr.deactivate(key),
            _ => self.drr.activate(key),
        }
    }

    /// Returns the tenant to serve next, and removes one item from its backlog.
    pub fn select(&mut self) -> Option<TenantName> {
        self.refresh();
        let key = self.drr.select(|_| 1)?;
        self.drr.debit(key, 1);
        let Backlog { tenant, items } = &mut self.backlogs[key];
        *items -= 1;
        if *items == 0 {
            self.drr.deactivate(key);
        }
        Some(tenant.clone())
    }

    /// Charges `tenant` for the time that one of its items occupied the pool.
    pub fn charge(&mut self, tenant: &TenantName, time: Duration) {
        let key = self.key(tenant);
        self.drr.debit(key, u32::try_from(time.as_millis()).unwrap_or(u32::MAX).into());
    }

    /// Returns the tenants that the scheduler has state for.
    pub fn tracked(&self) -> impl ExactSizeIterator<Item = &TenantName> {
        self.keys.keys()
    }

    /// Applies changed weights, and forgets idle tenants that no longer exist.
    fn refresh(&mut self) {
        let changed = self.tenants.catch_up(&mut self.revision);
        // The directory remembers only its latest changes. If this scheduler has missed more, any tenant may have
        // changed.
        let mut changed = changed.unwrap_or_else(|| self.tracked().cloned().collect());
        if !changed.is_empty() {
            changed.extend(self.deleted.drain());
        }
        for tenant in changed {
            let Some(&key) = self.keys.get(&tenant) else { continue };
            if self.tenants.serves(&tenant) {
                self.drr.set_weight(key, self.tenants.weight(&tenant));
            } else if self.backlogs[key].items > 0 {
                // Its items must still be served, so it is forgotten at a later change.
                self.deleted.insert(tenant);
            } else {
                self.drr.remove(key);
                self.backlogs.remove(key);
                self.keys.remove(&tenant);
            }
        }
    }

    fn key(&mut self, tenant: &TenantName) -> usize {
        *self.keys.entry(tenant.clone()).or_insert_with(|| {
            if !self.tenants.serves(tenant) {
                self.deleted.insert(tenant.clone());
            }
            let key = self.backlogs.insert(Backlog { tenant: tenant.clone(), items: 0 });
            self.drr.insert(&[(key, self.tenants.weight(tenant))]);
            key
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::tenant::{Tenant, TenantState};

    #[test]
    fn follows_weight_changes_and_forgets_deleted_tenants() {
        let (tenants, [a, b]) = (TenantDirectory::default(), ["a", "b"].map(|name| name.parse().unwrap()));
        let mut share = FairShare::new(tenants.clone());
        share.set_backlog(&a, 2);
        share.set_backlog(&b, 6);
        tenants.set(
            &b,
            Some(Tenant { id: 1, state: TenantState::Active, weight: 3, packs: None, quota: Default::default() }),
        );
        assert_eq!(std::iter::from_fn(|| share.select()).map(|name| name.to_string()).collect::<String>(), "abbbabbb");
        tenants.set(&b, None);
        assert!(share.select().is_none() && share.drr.is_empty() && share.backlogs.is_empty());
    }
}
