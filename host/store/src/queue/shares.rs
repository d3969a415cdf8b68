//! The state with which a scheduler divides its claims fairly between tenants.
//!
//! The scheduler passes the same [`TenantShares`] to each claim, and charges tenants for their executor time. Inside
//! the claim, `fairness` asks its deficit round robin whose rows are next. The claim also leaves hints here on whether
//! it has seen the whole queue.
//!
//! A deficit round robin serves tenants in turn, and lets one that has used more than its share wait longer. It can
//! choose only among the tenants that are known to have ready rows. Each claim therefore also *searches* a bounded part
//! of the claim index, which is sorted by tenant, for further ones.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::lanes::FairShare;
use forebay_core::model::names::TenantName;
use forebay_core::model::tenant::TenantDirectory;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

/// Tracks which tenant is next for one group of interchangeable executors. Clones share state.
///
/// The state only affects the order of claims. If it is lost, or outdated by a rollback or another host, later claims
/// correct it from the claim index.
#[derive(Clone)]
pub struct TenantShares {
    state: Arc<Mutex<State>>,
    limit: Option<Arc<RowLimit>>,
}

type RowLimit = dyn Fn(&TenantName) -> usize + Send + Sync;

#[derive(Debug)]
struct State {
    /// Indexed by [`Tier`].
    tiers: [TierState; 2],
    /// The tier that last served each tenant, which is charged for its executor time.
    served_by: HashMap<TenantName, Tier>,
    is_contended: bool,
    is_search_unfinished: bool,
}

/// A claim takes rows of its preferred queue classes before any others, so each of these two tiers is scheduled
/// separately.
#[derive(Debug, Clone, Copy)]
pub(super) enum Tier {
    Preferred,
    Fallback,
}

#[derive(Debug)]
pub(super) struct TierState {
    pub(super) share: FairShare,
    /// The search for tenants with ready rows resumes after this one.
    pub(super) cursor: Option<TenantName>,
}

impl TenantShares {
    /// Creates the state for a claimer that has not claimed yet.
    pub fn new(tenants: &TenantDirectory) -> Self {
        let tiers = std::array::from_fn(|_| TierState { share: FairShare::new(tenants.clone()), cursor: None });
        let state = State { tiers, served_by: HashMap::new(), is_contended: false, is_search_unfinished: false };
        Self { state: Arc::new(Mutex::new(state)), limit: None }
    }

    /// Makes each claim take at most `limit(tenant)` ready rows of a tenant from each tier, even if it then falls
    /// short. This is for the spare executor slots that keep slow flows from occupying all executors, of which a tenant
    /// may take only its share.
    pub fn with_limit(self, limit: impl Fn(&TenantName) -> usize + Send + Sync + 'static) -> Self {
        Self { limit: Some(Arc::new(limit)), ..self }
    }

    /// Returns `true` if the last claim did not reach the last tenant with ready rows, so that the next one continues
    /// the search. Otherwise, the next one starts from the first tenant.
    pub fn take_unfinished_search(&self) -> bool {
        let mut state = self.state.lock();
        if !state.is_search_unfinished {
            state.tiers.iter_mut().for_each(|tier| tier.cursor = None);
        }
        std::mem::take(&mut state.is_search_unfinished)
    }

    pub(super) fn set_search_unfinished(&self) {
        self.state.lock().is_search_unfinished = true;
    }

    pub(super) fn rows_max(&self, tenant: &TenantName) -> usize {
        self.limit.as_ref().map_or(usize::MAX, |limit| limit(tenant))
    }

    /// Charges `tenant` for the time that one of its rows occupied an executor.
    pub fn charge(&self, tenant: &TenantName, time: Duration) {
        let mut state = self.state.lock();
        if let Some(&tier) = state.served_by.get(tenant) {
            state.tiers[tier as usize].share.charge(tenant, time);
        }
    }

    /// Returns `true` if the last claim left rows because other hosts held their locks, or had used up the pack's
    /// budget of rows in processing. The queue may then have rows even though the claim returned fewer than it asked
    /// for.
    pub fn was_contended(&self) -> bool {
        self.state.lock().is_contended
    }

    pub(super) fn set_contended(&self, is_contended: bool) {
        self.state.lock().is_contended = is_contended;
    }

    pub(super) fn tier(&self, tier: Tier) -> MappedMutexGuard<'_, TierState> {
        MutexGuard::map(self.state.lock(), |state| &mut state.tiers[tier as usize])
    }

    /// Returns the tenant of each of the next `rows` rows, or of fewer if no more are known to be ready.
    pub(super) fn select(&self, tier: Tier, rows: usize) -> Vec<TenantName> {
        let mut state = self.state.lock();
        let selected: Vec<_> = std::iter::from_fn(|| state.tiers[tier as usize].share.select()).take(rows).collect();
        state.served_by.extend(selected.chunk_by(PartialEq::eq).map(|same| (same[0].clone(), tier)));
        let State { tiers, served_by, .. } = &mut *state;
        if served_by.len() > 2 * tiers.iter().map(|tier| tier.share.tracked().len()).sum::<usize>() {
            // Most of these tenants were deleted, and the round robins have forgotten them. Pruning only now keeps the
            // map bounded at a constant amortized cost.
            let tracked = tiers.iter().flat_map(|tier| tier.share.tracked());
            *served_by = tracked.filter_map(|tenant| served_by.remove_entry(tenant)).collect();
        }
        selected
    }
}

impl fmt::Debug for TenantShares {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.state.fmt(f)
    }
}

impl Default for TenantShares {
    fn default() -> Self {
        Self::new(&TenantDirectory::default())
    }
}
