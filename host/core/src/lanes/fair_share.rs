//! Shares a pool of executors or permits between namespaces, in proportion to their weights.
//!
//! The cost of an item is the time for which it occupies the pool, so slow items do not increase a namespace's share.
//! That time is known only afterwards: selecting an item costs one millisecond, and [`FairShare::charge`] adds the
//! measured time. A namespace in debt is still served at once if no other is waiting, which also clears the debt.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use slab::Slab;

use super::drr::{Drr, DrrOptions, DrrStart};
use crate::model::names::Namespace;
use crate::model::tenant::Namespaces;

/// A [`Drr`] over the namespaces that have waiting items.
#[derive(Debug)]
pub struct FairShare {
    namespaces: Namespaces,
    /// Revision of `namespaces` that the weights reflect.
    revision: u64,
    /// Keyed by index into `backlogs`.
    drr: Drr<usize>,
    keys: HashMap<Namespace, usize>,
    backlogs: Slab<(Namespace, usize)>,
    /// Tracked namespaces that no longer exist. No further change will name them, so each change rechecks them.
    deleted: HashSet<Namespace>,
}

impl FairShare {
    /// Creates a scheduler with no waiting items.
    pub fn new(namespaces: Namespaces) -> Self {
        let drr = Drr::new(DrrOptions { quantum: 1, cost_max: 1 }, DrrStart::Fresh);
        Self {
            revision: namespaces.revision(),
            namespaces,
            drr,
            keys: HashMap::new(),
            backlogs: Slab::new(),
            deleted: HashSet::new(),
        }
    }

    /// Sets the number of items that `namespace` has waiting.
    pub fn set_backlog(&mut self, namespace: &Namespace, items: usize) {
        let key = self.key(namespace);
        self.backlogs[key].1 = items;
        match items {
            0 => self.drr.deactivate(key),
            _ => self.drr.activate(key),
        }
    }

    /// Returns the namespace to serve next, and removes one item from its backlog.
    pub fn select(&mut self) -> Option<Namespace> {
        self.refresh();
        let key = self.drr.select(|_| 1)?;
        self.drr.debit(key, 1);
        let (namespace, backlog) = &mut self.backlogs[key];
        *backlog -= 1;
        if *backlog == 0 {
            self.drr.deactivate(key);
        }
        Some(namespace.clone())
    }

    /// Charges `namespace` for the time that one of its items occupied the pool.
    pub fn charge(&mut self, namespace: &Namespace, time: Duration) {
        let key = self.key(namespace);
        self.drr.debit(key, u32::try_from(time.as_millis()).unwrap_or(u32::MAX).into());
    }

    /// Returns the namespaces that the scheduler has state for.
    pub fn tracked(&self) -> impl ExactSizeIterator<Item = &Namespace> {
        self.keys.keys()
    }

    /// Applies changed weights, and forgets idle namespaces that no longer exist.
    fn refresh(&mut self) {
        let changed = self.namespaces.catch_up(&mut self.revision);
        let mut changed = changed.unwrap_or_else(|| self.tracked().cloned().collect());
        if !changed.is_empty() {
            changed.extend(self.deleted.drain());
        }
        for namespace in changed {
            let Some(&key) = self.keys.get(&namespace) else { continue };
            if self.namespaces.serves(&namespace) {
                self.drr.set_weight(key, self.namespaces.weight(&namespace));
            } else if self.backlogs[key].1 > 0 {
                self.deleted.insert(namespace);
            } else {
                self.drr.remove(key);
                self.backlogs.remove(key);
                self.keys.remove(&namespace);
            }
        }
    }

    fn key(&mut self, namespace: &Namespace) -> usize {
        *self.keys.entry(namespace.clone()).or_insert_with(|| {
            if !self.namespaces.serves(namespace) {
                self.deleted.insert(namespace.clone());
            }
            let key = self.backlogs.insert((namespace.clone(), 0));
            self.drr.insert(&[(key, self.namespaces.weight(namespace))]);
            key
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::tenant::{Tenant, TenantState};

    // TEN-1, TEN-7
    #[test]
    fn follows_weight_changes_and_forgets_deleted_namespaces() {
        let (namespaces, [a, b]) = (Namespaces::default(), ["a", "b"].map(|name| name.parse().unwrap()));
        let mut share = FairShare::new(namespaces.clone());
        share.set_backlog(&a, 2);
        share.set_backlog(&b, 6);
        namespaces.set(&b, Some(Tenant { id: 1, state: TenantState::Active, weight: 3, packs: None }));
        assert_eq!(std::iter::from_fn(|| share.select()).map(|name| name.to_string()).collect::<String>(), "abbbabbb");
        namespaces.set(&b, None);
        assert!(share.select().is_none() && share.drr.is_empty() && share.backlogs.is_empty());
    }
}
