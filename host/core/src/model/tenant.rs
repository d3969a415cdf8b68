//! Tenants: the namespaces that a host serves, from its configuration or created at runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use parking_lot::RwLock;
use strum::{IntoStaticStr, VariantArray};

use super::change_log::ChangeLog;
use super::names::{Namespace, PackName};

/// Lifecycle state of a tenant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum TenantState {
    /// Fully served.
    Active,
    /// Input is accepted and processed, but messages, steps, timers and schedules are held.
    Suspended,
    /// Input is refused, and the tenant's data is being erased.
    Deleting,
}

/// The settings of a namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tenant {
    /// Differs from that of any deleted tenant of the same name. Zero for a configured namespace.
    pub id: u64,
    /// Lifecycle state.
    pub state: TenantState,
    /// Scheduling weight, from 1 to [`WEIGHT_MAX`](crate::lanes::WEIGHT_MAX).
    pub weight: u32,
    /// The packs whose routes and schedules apply to the tenant, or `None` for all.
    pub packs: Option<Arc<BTreeSet<PackName>>>,
}

impl Tenant {
    fn with_weight(weight: u32) -> Self {
        Self { id: 0, state: TenantState::Active, weight, packs: None }
    }

    /// Returns `true` if the tenant accepts new events for `pack`.
    pub fn uses(&self, pack: &PackName) -> bool {
        self.state != TenantState::Deleting && self.packs.as_ref().is_none_or(|packs| packs.contains(pack))
    }
}

/// The live set of a host's tenants. Clones share state.
///
/// Collect it from the configured namespaces and their weights. The default is for components that run without a
/// configuration: it lists no tenant, and treats every namespace as configured.
#[derive(Debug, Clone, Default)]
pub struct Namespaces(Arc<RwLock<State>>);

#[derive(Debug, Default)]
struct State {
    configured: Option<BTreeMap<Namespace, u32>>,
    tenants: BTreeMap<Namespace, Tenant>,
    /// Indexed by [`TenantState`].
    by_state: [BTreeSet<Namespace>; TenantState::VARIANTS.len()],
    changes: ChangeLog<Namespace>,
}

impl Namespaces {
    /// Returns a tenant in any state.
    pub fn get(&self, namespace: &Namespace) -> Option<Tenant> {
        self.0.read().tenants.get(namespace).cloned()
    }

    /// Returns `true` if the namespace exists and is not being deleted.
    pub fn serves(&self, namespace: &Namespace) -> bool {
        self.get(namespace).is_some_and(|tenant| tenant.state != TenantState::Deleting)
    }

    /// Returns `true` if the namespace is suspended or being deleted. An unknown one may be configured on another host.
    pub fn is_held(&self, namespace: &Namespace) -> bool {
        self.get(namespace).is_some_and(|tenant| tenant.state != TenantState::Active)
    }

    /// Returns the scheduling weight, which is 1 for an unknown namespace.
    pub fn weight(&self, namespace: &Namespace) -> u32 {
        self.get(namespace).map_or(1, |tenant| tenant.weight)
    }

    /// Returns `true` if the namespace is in the configuration file.
    pub fn is_configured(&self, namespace: &Namespace) -> bool {
        self.0.read().configured.as_ref().is_none_or(|configured| configured.contains_key(namespace))
    }

    /// Returns the weight from the configuration file, or 1.
    pub fn default_weight(&self, namespace: &Namespace) -> u32 {
        self.0.read().configured_weight(namespace).unwrap_or(1)
    }

    /// Returns the namespaces in the configuration file, in order.
    pub fn configured(&self) -> Vec<Namespace> {
        self.0.read().configured.iter().flat_map(BTreeMap::keys).cloned().collect()
    }

    /// Returns the names of the tenants in `state`, in order.
    pub fn in_state(&self, state: TenantState) -> Vec<Namespace> {
        self.page(Some(state), Bound::Unbounded, usize::MAX)
    }

    /// Returns up to `limit` names from `start` on, in order, of all tenants or of those in `state`.
    pub fn page(&self, state: Option<TenantState>, start: Bound<&Namespace>, limit: usize) -> Vec<Namespace> {
        let (all, range) = (self.0.read(), (start, Bound::Unbounded));
        match state {
            Some(state) => all.by_state[state as usize].range(range).take(limit).cloned().collect(),
            None => all.tenants.range(range).take(limit).map(|(name, _)| name.clone()).collect(),
        }
    }

    /// Returns the number of tenants.
    pub fn count(&self) -> usize {
        self.0.read().tenants.len()
    }

    /// Returns the number of tenants in `state`.
    pub fn count_in(&self, state: TenantState) -> usize {
        self.0.read().by_state[state as usize].len()
    }

    /// Returns a number that changes whenever a tenant does.
    pub fn revision(&self) -> u64 {
        self.0.read().changes.revision()
    }

    /// Returns the tenants that changed after `revision`. See [`ChangeLog::catch_up`].
    pub fn catch_up(&self, revision: &mut u64) -> Option<Vec<Namespace>> {
        self.0.read().changes.catch_up(revision)
    }

    /// Sets or removes a tenant's runtime settings. Without them, a configured namespace reverts to its defaults.
    pub fn set(&self, namespace: &Namespace, tenant: Option<Tenant>) {
        let mut state = self.0.write();
        if let Some(previous) = state.tenants.remove(namespace) {
            state.by_state[previous.state as usize].remove(namespace);
        }
        if let Some(tenant) = tenant.or_else(|| state.configured_weight(namespace).map(Tenant::with_weight)) {
            state.by_state[tenant.state as usize].insert(namespace.clone());
            state.tenants.insert(namespace.clone(), tenant);
        }
        state.changes.record(namespace.clone());
    }
}

impl State {
    fn configured_weight(&self, namespace: &Namespace) -> Option<u32> {
        self.configured.as_ref()?.get(namespace).copied()
    }
}

impl FromIterator<(Namespace, u32)> for Namespaces {
    fn from_iter<T: IntoIterator<Item = (Namespace, u32)>>(weights: T) -> Self {
        let namespaces = Self::default();
        namespaces.0.write().configured = Some(BTreeMap::from_iter(weights));
        namespaces.configured().iter().for_each(|name| namespaces.set(name, None));
        namespaces
    }
}
