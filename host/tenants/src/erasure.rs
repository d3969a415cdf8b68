//! The background task that erases the data of deleted tenants.
//!
//! Deleting a tenant only puts it into the state `deleting`. Every host runs this task, which then has the store delete
//! the tenant's rows in pages. The store serializes the pages of different hosts. Tenants that turn out to be large
//! move to a second job, so that small ones do not wait for them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::names::TenantName;
use forebay_core::model::tenant::TenantState;
use forebay_platform::job::Job;
use forebay_store::StoreError;
use metrics::gauge;
use parking_lot::Mutex;
use strum::VariantArray;
use tokio_util::sync::CancellationToken;

use crate::lifecycle;
use crate::resources::ResourceCache;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of tenants in one pass.
const BATCH_MAX: usize = 16_384;

/// What the two jobs share.
struct Erasure<'a> {
    resources: &'a ResourceCache,
    grace: Duration,
    large: Mutex<BTreeSet<TenantName>>,
}

struct SmallTenants<'a>(&'a Erasure<'a>);

impl Job for SmallTenants<'_> {
    async fn round(&mut self) -> Duration {
        let Erasure { resources, grace, large } = self.0;
        for &state in TenantState::VARIANTS {
            let count = resources.tenants().count_in(state);
            gauge!("forebay_tenants", "state" => <&'static str>::from(state)).set(count as f64);
        }
        let mut due = resources.due_erasures(*grace);
        // This takes the large tenants out of `due`, and forgets those that are no longer due.
        large.lock().retain(|tenant| due.remove(tenant));
        for batch in Vec::from_iter(due).chunks(BATCH_MAX) {
            match resources.store.retention().erase_small(batch, &resources.env).await {
                Ok((erased, too_large)) => {
                    large.lock().extend(too_large);
                    log_pass(Ok(erased));
                }
                Err(error) => log_pass(Err(error)),
            }
        }
        POLL_INTERVAL
    }
}

struct LargeTenants<'a>(&'a Erasure<'a>);

impl Job for LargeTenants<'_> {
    async fn round(&mut self) -> Duration {
        let Erasure { resources, grace, large } = self.0;
        let due = Vec::from_iter(resources.due_erasures(*grace).intersection(&large.lock()).cloned());
        for batch in due.chunks(BATCH_MAX) {
            log_pass(resources.store.retention().erase(batch, &resources.env).await);
        }
        POLL_INTERVAL
    }
}

impl ResourceCache {
    /// Erases deleted tenants and counts all tenants, until `stop` is cancelled.
    ///
    /// An erasure starts after `grace`, which must outlast any transaction that began before the deletion. Such a
    /// transaction could otherwise add rows to a table that has already been cleared.
    pub async fn run_erasure(self: Arc<Self>, grace: Duration, stop: CancellationToken) {
        let erasure = Erasure { resources: &self, grace, large: Mutex::default() };
        let jobs = async { tokio::join!(SmallTenants(&erasure).repeat(), LargeTenants(&erasure).repeat()) };
        stop.run_until_cancelled(jobs).await;
    }

    /// Returns the tenants that were deleted at least `grace` ago, counted from when this host saw the deletion or last
    /// failed to reach the store.
    ///
    /// There are none during a hold. Nothing may be deleted then.
    fn due_erasures(&self, grace: Duration) -> BTreeSet<TenantName> {
        let is_due = |tenant: &TenantName| {
            self.get(&lifecycle::key(tenant)).is_some_and(|entry| self.unchanged_for(&entry) >= grace)
        };
        let deleted = self.tenants().in_state(TenantState::Deleting).into_iter();
        deleted.filter(|tenant| !self.tenants().is_on_hold() && is_due(tenant)).collect()
    }
}

fn log_pass(result: Result<Vec<TenantName>, StoreError>) {
    match result {
        Ok(erased) => erased.iter().for_each(|tenant| tracing::info!(%tenant, "tenant erased")),
        Err(error) => tracing::warn!(%error, "failed to erase deleted tenants; will retry"),
    }
}
