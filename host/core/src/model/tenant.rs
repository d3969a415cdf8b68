//! The tenants that a host serves, from its configuration or created at runtime. A *tenant* is one of the operator's
//! customers, with its own URLs, secrets, credentials and data.
//!
//! The [`TenantDirectory`] is a host's in-memory copy of their settings, which intake, the store and the timeline
//! consult without a query. It also decides whose work must wait. Work is *postponed* while its tenant is inactive or
//! far over its storage quota, and continues by itself afterwards. A *hold* lasts until an operator releases it. It
//! stops the work that a database has brought back by losing commits, or all work if the operator asks for that.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use macro_rules_attribute::apply;
use parking_lot::RwLock;

use super::change_log::ChangeLog;
use super::erasure_key::ErasureKey;
use super::names::{DestinationName, PackName, TenantName};
use super::origin::RunOrigin;
use super::restored::RestoredWork;
use super::storage::{QuotaLevel, StorageQuota};
use super::time::Timestamp;
use crate::named_enum;

/// Lifecycle state of a tenant.
#[apply(named_enum!)]
pub enum TenantState {
    /// Fully served.
    Active,
    /// Input is accepted and processed, but messages, steps, timers and schedules are held.
    Suspended,
    /// Input and tokens are refused, and all work is held. Nothing is deleted.
    Disabled,
    /// Input is refused, and the tenant's data is being erased.
    Deleting,
}

/// The settings of a tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tenant {
    /// Differs from that of any deleted tenant of the same name. Zero for a configured tenant.
    pub id: u64,
    /// Lifecycle state.
    pub state: TenantState,
    /// Scheduling weight, from 1 to [`WEIGHT_MAX`](crate::lanes::WEIGHT_MAX).
    pub weight: u32,
    /// The packs whose routes, schedules and timers apply to the tenant, or `None` for all.
    pub packs: Option<Arc<BTreeSet<PackName>>>,
    /// The limits that override the default. See [`TenantDirectory::quota`].
    pub quota: StorageQuota,
}

impl Tenant {
    fn with_weight(weight: u32) -> Self {
        Self { id: 0, state: TenantState::Active, weight, packs: None, quota: StorageQuota::NONE }
    }

    /// Returns `true` if the tenant accepts new events for `pack`.
    pub fn uses(&self, pack: &PackName) -> bool {
        self.state != TenantState::Deleting && self.packs.as_ref().is_none_or(|packs| packs.contains(pack))
    }
}

/// The state of the hold on the work that a rewind has brought back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RestoredHold {
    /// No rewind has been recorded.
    #[default]
    Never,
    /// This work waits for an operator.
    Active(RestoredWork),
    /// Whatever was held may continue.
    Released,
}

/// The live set of a host's tenants. Clones share state.
///
/// The default is for components that run without a configuration: it lists no tenant, and treats every tenant as
/// configured.
#[derive(Debug, Clone, Default)]
pub struct TenantDirectory(Arc<RwLock<State>>);

#[derive(Debug, Default)]
struct State {
    /// The tenants in the configuration file, or `None` for the default directory, which has no configuration.
    configured: Option<BTreeSet<TenantName>>,
    tenants: BTreeMap<TenantName, Tenant>,
    /// Indexed by [`TenantState`].
    by_state: [BTreeSet<TenantName>; TenantState::ALL.len()],
    changes: ChangeLog<TenantName>,
    /// Applies to tenants that are not configured.
    default_quota: StorageQuota,
    /// The tenants whose last measured level was not [`QuotaLevel::Ok`].
    levels: BTreeMap<TenantName, QuotaLevel>,
    is_on_hold: bool,
    restored_hold: RestoredHold,
    /// The number of the rewind to which `restored_hold` belongs.
    known_rewinds: u64,
    seed_key: u32,
    erasure_key: Option<ErasureKey>,
}

impl TenantDirectory {
    /// Creates a directory that has only the `configured` tenants.
    pub fn new(configured: impl IntoIterator<Item = TenantName>) -> Self {
        let tenants = Self::default();
        tenants.0.write().configured = Some(BTreeSet::from_iter(configured));
        for name in tenants.configured() {
            tenants.set(&name, None);
        }
        tenants
    }

    /// Sets the quota of tenants that are created at runtime.
    #[must_use]
    pub fn with_default_quota(self, quota: StorageQuota) -> Self {
        self.0.write().default_quota = quota;
        self
    }

    /// Returns a tenant in any state.
    pub fn get(&self, tenant: &TenantName) -> Option<Tenant> {
        self.0.read().tenants.get(tenant).cloned()
    }

    /// Returns `true` if the tenant exists and is not being deleted.
    pub fn serves(&self, tenant: &TenantName) -> bool {
        self.get(tenant).is_some_and(|tenant| tenant.state != TenantState::Deleting)
    }

    /// Returns the tenant's [`Tenant::id`]. State that is kept by name must be dropped when it changes.
    pub fn id(&self, tenant: &TenantName) -> Option<u64> {
        self.0.read().tenants.get(tenant).map(|tenant| tenant.id)
    }

    /// Returns `true` if the tenant may give new work to `pack`.
    ///
    /// A forward is a pack that copies each event to the operator's destinations. A tenant chooses its own verification
    /// secret, so a forward would let it send anything there, under the operator's signature. That needs an explicit
    /// grant: a tenant that was created at runtime must have the forward in its list of `packs`.
    pub fn grants(&self, tenant: &TenantName, pack: &PackName, is_forward: bool) -> bool {
        let needs_grant = is_forward && !self.is_configured(tenant);
        self.get(tenant).is_some_and(|tenant| tenant.uses(pack) && (!needs_grant || tenant.packs.is_some()))
    }

    /// Returns `true` if the messages to `destination` must wait, because they are the timers of a pack that the tenant
    /// no longer uses.
    pub fn postpones_timers(&self, tenant: &TenantName, destination: &DestinationName) -> bool {
        destination.pack().is_some_and(|pack| self.get(tenant).is_some_and(|tenant| !tenant.uses(&pack)))
    }

    /// Returns `true` if an operator holds the work of all tenants, including those that do not exist yet.
    pub fn is_on_hold(&self) -> bool {
        self.0.read().is_on_hold
    }

    /// Begins or ends the hold. That counts as a change of every tenant, so the callers of `catch_up` review them all.
    pub fn set_hold(&self, is_on_hold: bool) {
        let mut state = self.0.write();
        if state.is_on_hold != is_on_hold {
            state.is_on_hold = is_on_hold;
            state.changes.record_all();
        }
    }

    /// Returns the state of the hold on restored work.
    pub fn restored_hold(&self) -> RestoredHold {
        self.0.read().restored_hold
    }

    /// Returns the restored work, for as long as it is held.
    pub fn restored_work(&self) -> Option<RestoredWork> {
        match self.restored_hold() {
            RestoredHold::Active(restored) => Some(restored),
            RestoredHold::Never | RestoredHold::Released => None,
        }
    }

    /// Returns `true` if the WorkItem with this ordinal and time of creation is held as restored work.
    pub fn holds_restored_run(&self, ordinal: i64, created_at: Timestamp) -> bool {
        self.restored_work().is_some_and(|restored| restored.has_run(ordinal, created_at))
    }

    /// Returns the number of the latest rewind whose hold has been set.
    pub fn known_rewinds(&self) -> u64 {
        self.0.read().known_rewinds
    }

    /// Sets the hold of the rewind `number`, unless a later one is known. Like [`Self::set_hold`], this counts as a
    /// change of every tenant.
    pub fn set_restored_hold(&self, number: u64, hold: RestoredHold) {
        let mut state = self.0.write();
        if number >= state.known_rewinds && (number, hold) != (state.known_rewinds, state.restored_hold) {
            state.known_rewinds = number;
            state.restored_hold = hold;
            state.changes.record_all();
        }
    }

    /// Returns `true` if the tenant's messages must wait. Those of an unknown tenant need not, because it may be
    /// configured on another host.
    pub fn postpones_messages(&self, tenant: &TenantName) -> bool {
        self.is_on_hold() || self.get(tenant).is_some_and(|tenant| tenant.state != TenantState::Active)
    }

    /// Returns `true` if the tenant is disabled.
    pub fn is_disabled(&self, tenant: &TenantName) -> bool {
        self.0.read().by_state[TenantState::Disabled as usize].contains(tenant)
    }

    /// Returns `true` if the tenant's runs of this pack and origin must wait: the tenant is on hold, disabled or far over
    /// its quota, or no longer has the pack.
    pub fn postpones_runs(&self, tenant: &TenantName, pack: &PackName, origin: RunOrigin) -> bool {
        // The timeline postpones the timers of a suspended tenant. A successor does not pass through the timeline, so
        // it is stopped here.
        let is_origin_postponed = self.quota_postpones_runs(tenant, origin)
            || (origin == RunOrigin::Successor && self.postpones_messages(tenant));
        let has_lost_pack = self.get(tenant).and_then(|tenant| tenant.packs).is_some_and(|packs| !packs.contains(pack));
        is_origin_postponed || has_lost_pack || self.is_on_hold() || self.is_disabled(tenant)
    }

    /// Returns `true` if the tenant is so far over its quota that its runs of this origin, and their unsent requests,
    /// must wait.
    pub fn quota_postpones_runs(&self, tenant: &TenantName, origin: RunOrigin) -> bool {
        let level = self.level(tenant);
        match origin {
            // Each of these can cause another without end, so they wait at a lower level.
            RunOrigin::Timer | RunOrigin::Successor => level >= QuotaLevel::Overrun,
            RunOrigin::Route
            | RunOrigin::App
            | RunOrigin::Api
            | RunOrigin::Schedule
            | RunOrigin::Child
            | RunOrigin::Connection
            | RunOrigin::Replay => level >= QuotaLevel::Runaway,
        }
    }

    /// Returns the number of the key from which the random seeds of new runs derive. The first has the number 1.
    ///
    /// A run's random values and idempotency keys derive from a secret seed key in the store. An operator can add a new
    /// key. Each run records the number that it began with, so that its values stay the same.
    pub fn seed_key(&self) -> u32 {
        self.0.read().seed_key.max(1)
    }

    /// Returns the key for the hashes of erased Events, unless this host cannot decrypt it.
    ///
    /// Erasing an Event removes its personal data. A keyed hash of its deduplication key remains, so that a duplicate
    /// is still recognized.
    pub fn erasure_key(&self) -> Option<ErasureKey> {
        self.0.read().erasure_key
    }

    /// Sets the result of [`Self::erasure_key`].
    pub fn set_erasure_key(&self, key: ErasureKey) {
        self.0.write().erasure_key = Some(key);
    }

    /// Records that the seed key with this number is stored.
    pub fn add_seed_key(&self, number: u32) {
        let mut state = self.0.write();
        state.seed_key = state.seed_key.max(number);
    }

    /// Returns the limits that apply to the tenant. A configured tenant is the operator's own, and has no default.
    pub fn quota(&self, tenant: &TenantName) -> StorageQuota {
        let state = self.0.read();
        let default = if state.lists(tenant) { StorageQuota::NONE } else { state.default_quota };
        state.tenants.get(tenant).map_or(default, |tenant| tenant.quota.or(default))
    }

    /// Returns the level that this host last measured for the tenant.
    pub fn level(&self, tenant: &TenantName) -> QuotaLevel {
        self.0.read().levels.get(tenant).copied().unwrap_or(QuotaLevel::Ok)
    }

    /// Returns the tenants whose level is not [`QuotaLevel::Ok`], in order.
    pub fn levels(&self) -> Vec<(TenantName, QuotaLevel)> {
        self.0.read().levels.iter().map(|(name, level)| (name.clone(), *level)).collect()
    }

    /// Records a measured level. Returns `true` if it differs from the last, which counts as a change of the tenant.
    pub fn set_level(&self, name: &TenantName, level: QuotaLevel) -> bool {
        let mut state = self.0.write();
        if !state.tenants.contains_key(name) {
            return false;
        }
        let previous = match level {
            QuotaLevel::Ok => state.levels.remove(name),
            _ => state.levels.insert(name.clone(), level),
        };
        let has_changed = previous.unwrap_or(QuotaLevel::Ok) != level;
        if has_changed {
            state.changes.record(name.clone());
        }
        has_changed
    }

    /// Returns the scheduling weight, which is 1 for an unknown tenant.
    pub fn weight(&self, tenant: &TenantName) -> u32 {
        self.get(tenant).map_or(1, |tenant| tenant.weight)
    }

    /// Returns `true` if the tenant is in the configuration file.
    pub fn is_configured(&self, tenant: &TenantName) -> bool {
        self.0.read().configured.as_ref().is_none_or(|configured| configured.contains(tenant))
    }

    /// Returns the tenants in the configuration file, in order.
    pub fn configured(&self) -> Vec<TenantName> {
        self.0.read().configured.iter().flatten().cloned().collect()
    }

    /// Returns the names of the tenants in `state`, in order.
    pub fn in_state(&self, state: TenantState) -> Vec<TenantName> {
        self.page(Some(state), Bound::Unbounded, usize::MAX)
    }

    /// Returns up to `limit` names from `start` on, in order, of all tenants or of those in `state`.
    pub fn page(&self, state: Option<TenantState>, start: Bound<&TenantName>, limit: usize) -> Vec<TenantName> {
        let all = self.0.read();
        let range = (start, Bound::Unbounded);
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
    pub fn catch_up(&self, revision: &mut u64) -> Option<Vec<TenantName>> {
        self.0.read().changes.catch_up(revision)
    }

    /// Sets or removes a tenant's runtime settings. Without them, a configured tenant reverts to its defaults.
    pub fn set(&self, name: &TenantName, tenant: Option<Tenant>) {
        let mut state = self.0.write();
        if let Some(previous) = state.tenants.remove(name) {
            state.by_state[previous.state as usize].remove(name);
        }
        let tenant = match tenant {
            None if state.lists(name) => Some(Tenant::with_weight(1)),
            tenant => tenant,
        };
        if let Some(tenant) = tenant {
            state.by_state[tenant.state as usize].insert(name.clone());
            state.tenants.insert(name.clone(), tenant);
        } else {
            state.levels.remove(name);
        }
        state.changes.record(name.clone());
    }
}

impl State {
    /// Returns `true` if there is a configuration, and it names the tenant.
    fn lists(&self, tenant: &TenantName) -> bool {
        self.configured.as_ref().is_some_and(|configured| configured.contains(tenant))
    }
}

/// Collects configured tenants whose weights have been set.
impl FromIterator<(TenantName, u32)> for TenantDirectory {
    fn from_iter<T: IntoIterator<Item = (TenantName, u32)>>(weights: T) -> Self {
        let weights = BTreeMap::from_iter(weights);
        let tenants = Self::new(weights.keys().cloned());
        weights.iter().for_each(|(name, weight)| tenants.set(name, Some(Tenant::with_weight(*weight))));
        tenants
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rules for tenants, holds, postponements, ordering lanes, queue classes, generations, cancellation,
    /// descendants, accounts and retention apply to an execution whatever its origin.
    #[test]
    fn holds_apply_to_every_origin_and_earlier_to_those_that_repeat() {
        let name: TenantName = "acme".parse().unwrap();
        let pack: PackName = "shop".parse().unwrap();
        let tenants = TenantDirectory::new([name.clone()]);
        let held = || {
            Vec::from_iter(RunOrigin::ALL.into_iter().filter(|&origin| tenants.postpones_runs(&name, &pack, origin)))
        };
        let in_state = |state| Tenant { state, ..Tenant::with_weight(1) };
        let with_packs = |packs| Tenant { packs: Some(Arc::new(packs)), ..Tenant::with_weight(1) };
        let cases: [(Tenant, QuotaLevel, &[RunOrigin]); 7] = [
            (in_state(TenantState::Active), QuotaLevel::Reached, &[]),
            (in_state(TenantState::Active), QuotaLevel::Overrun, &[RunOrigin::Timer, RunOrigin::Successor]),
            (in_state(TenantState::Active), QuotaLevel::Runaway, &RunOrigin::ALL),
            (in_state(TenantState::Suspended), QuotaLevel::Ok, &[RunOrigin::Successor]),
            (in_state(TenantState::Disabled), QuotaLevel::Ok, &RunOrigin::ALL),
            (with_packs(BTreeSet::new()), QuotaLevel::Ok, &RunOrigin::ALL),
            (with_packs(BTreeSet::from([pack.clone()])), QuotaLevel::Ok, &[]),
        ];
        for (tenant, level, expected) in cases {
            tenants.set(&name, Some(tenant.clone()));
            tenants.set_level(&name, level);
            assert_eq!(held(), expected, "{tenant:?}, {level:?}");
        }
        tenants.set_hold(true);
        assert_eq!(held(), RunOrigin::ALL);
    }
}
