//! The task that erases deleted tenants. Every host runs it, and the store serializes their pages.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::names::TenantName;
use forebay_core::model::tenant::TenantState;
use forebay_platform::env;
use forebay_store::StoreError;
use metrics::gauge;
use strum::VariantArray;
use tokio_util::sync::CancellationToken;

use crate::lifecycle;
use crate::resources::ResourceCache;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of tenants that share one scan of the messages.
const BATCH_MAX: usize = 16_384;

impl ResourceCache {
    /// Erases deleted tenants and counts all tenants, until `stop` is cancelled.
    ///
    /// An erasure starts after `grace`, which must outlast any transaction that began before the deletion.
    pub async fn run_erasure(self: Arc<Self>, grace: Duration, stop: CancellationToken) {
        let work = async {
            loop {
                for &state in TenantState::VARIANTS {
                    let count = self.tenants().count_in(state);
                    gauge!("forebay_tenants", "state" => <&'static str>::from(state)).set(count as f64);
                }
                if let Err(error) = self.erase_deleted(grace).await {
                    tracing::warn!(%error, "failed to erase deleted tenants; will retry");
                }
                env::sleep(POLL_INTERVAL).await;
            }
        };
        stop.run_until_cancelled(work).await;
    }

    async fn erase_deleted(&self, grace: Duration) -> Result<(), StoreError> {
        let is_due = |tenant: &TenantName| {
            self.get(&lifecycle::key(tenant)).is_some_and(|entry| self.unchanged_for(&entry) >= grace)
        };
        let mut deleted = self.tenants().in_state(TenantState::Deleting);
        deleted.retain(is_due);
        for batch in deleted.chunks(BATCH_MAX) {
            for tenant in self.store.erase(batch, &self.env).await? {
                tracing::info!(%tenant, "tenant erased");
            }
        }
        Ok(())
    }
}
