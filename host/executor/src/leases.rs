//! Tracks this host's work item leases and their local expiry times.
//!
//! A lease is measured on the monotonic clock from *before* the request that granted it was sent. The host therefore
//! always stops working on a row before the store would let another host reclaim it.
//!
//! A host can claim a row again while its earlier execution is still ending, so a guard or a renewal applies only to
//! the lease with its own epoch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::ids::{LeaseToken, WorkItemId};
use forebay_core::model::work_item::ClaimedWorkItem;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// The leases of all in-flight rows. Clones share state.
#[derive(Clone, Default)]
pub(super) struct LeaseTable {
    rows: Arc<Mutex<BTreeMap<WorkItemId, Lease>>>,
}

/// Guard for one row's lease. Dropping it stops the renewals.
pub(super) struct LeaseGuard {
    table: LeaseTable,
    id: WorkItemId,
    epoch: u32,
    lost: CancellationToken,
}

/// Identifies a lease in a renewal request: work item, token and epoch.
pub(super) type LeaseKey = (WorkItemId, LeaseToken, u32);

struct Lease {
    token: LeaseToken,
    epoch: u32,
    /// On the monotonic clock.
    expires_at: Duration,
    lost: CancellationToken,
}

impl LeaseTable {
    /// Registers the lease of a claimed row, valid locally until `expires_at`.
    ///
    /// If the row is already registered, this host has reclaimed it from itself and the earlier execution is cancelled.
    pub(super) fn register(&self, item: &ClaimedWorkItem, expires_at: Duration) -> LeaseGuard {
        let lost = CancellationToken::new();
        let lease = Lease { token: item.lease, epoch: item.epoch, expires_at, lost: lost.clone() };
        if let Some(previous) = self.rows.lock().insert(item.id, lease) {
            previous.lost.cancel();
        }
        LeaseGuard { table: self.clone(), id: item.id, epoch: item.epoch, lost }
    }

    /// Returns the keys of all leases that have not been lost.
    pub(super) fn keys(&self) -> Vec<LeaseKey> {
        let rows = self.rows.lock();
        let active = rows.iter().filter(|(_, lease)| !lease.lost.is_cancelled());
        active.map(|(id, lease)| (*id, lease.token, lease.epoch)).collect()
    }

    /// Returns the earliest expiry among the leases that have not been lost.
    pub(super) fn next_expiry(&self) -> Option<Duration> {
        let rows = self.rows.lock();
        rows.values().filter(|lease| !lease.lost.is_cancelled()).map(|lease| lease.expires_at).min()
    }

    /// Extends the `confirmed` leases to `expires_at` and marks the rest of `requested` as lost.
    ///
    /// Returns the number of newly lost leases.
    pub(super) fn apply_renewal(
        &self,
        requested: &[LeaseKey],
        confirmed: &BTreeSet<WorkItemId>,
        expires_at: Duration,
    ) -> usize {
        let mut rows = self.rows.lock();
        let mut lost = 0;
        for (id, _, epoch) in requested {
            let Some(lease) = rows.get_mut(id).filter(|lease| lease.epoch == *epoch) else { continue };
            if confirmed.contains(id) {
                lease.expires_at = expires_at;
            } else if !lease.lost.is_cancelled() {
                lease.lost.cancel();
                lost += 1;
            }
        }
        lost
    }

    /// Marks expired leases as lost, which cancels their executions, and returns their number.
    pub(super) fn expire(&self, now: Duration) -> usize {
        let rows = self.rows.lock();
        let expired = rows.values().filter(|lease| lease.expires_at <= now && !lease.lost.is_cancelled());
        let mut count = 0;
        for lease in expired {
            lease.lost.cancel();
            count += 1;
        }
        count
    }
}

impl LeaseGuard {
    /// Waits until the lease is lost. The execution must then stop without recording anything.
    pub(super) async fn lost(&self) {
        self.lost.cancelled().await;
    }

    /// Returns whether the lease is valid at the monotonic time `now`.
    pub(super) fn is_valid(&self, now: Duration) -> bool {
        let rows = self.table.rows.lock();
        let current = rows.get(&self.id).filter(|lease| lease.epoch == self.epoch);
        current.is_some_and(|lease| now < lease.expires_at && !lease.lost.is_cancelled())
    }
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        let mut rows = self.table.rows.lock();
        if rows.get(&self.id).is_some_and(|lease| lease.epoch == self.epoch) {
            rows.remove(&self.id);
        }
    }
}
