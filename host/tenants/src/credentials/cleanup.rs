//! Cleans up after a connection that has been replaced, deleted or refused: ends its runs, and erases its data if it
//! loses that.
//!
//! Its entry says so until the cleanup is complete. Every host works on it, and each page is safe to repeat.

use forebay_core::model::connection::{ConnectionId, Transition};
use forebay_core::model::names::TenantName;
use forebay_core::model::tenant::TenantState;

use super::Credentials;
use crate::TenantError;

/// Number of runs that are ended, or of records that are erased, in one transaction.
const PAGE_ROWS: u32 = 256;

impl Credentials {
    /// Waits until any connections need a cleanup, and returns them. Cancel safe. A host may have only one caller.
    pub async fn unclean_connections(&self) -> Vec<(TenantName, ConnectionId)> {
        loop {
            let unclean: Vec<_> = self.resources.rosters(|rosters| rosters.unclean.iter().cloned().collect());
            if !unclean.is_empty() {
                return unclean;
            }
            self.resources.cleanup_needed.notified().await;
        }
    }

    /// Does the next page of a connection's cleanup. Returns `false` if there is nothing that it may do now.
    ///
    /// # Errors
    ///
    /// Fails if the store does.
    pub async fn clean_up(&self, tenant: &TenantName, id: &ConnectionId) -> Result<bool, TenantError> {
        let tenants = self.resources.tenants();
        // Nothing is deleted during a hold, and the erasure of a tenant includes its connections.
        if tenants.is_on_hold() || tenants.get(tenant).is_some_and(|tenant| tenant.state == TenantState::Deleting) {
            return Ok(false);
        }
        let Some(entry) = self.connection_entry(tenant, id).filter(|entry| entry.needs_cleanup) else {
            return Ok(false);
        };
        let store = &self.resources.store;
        let now = self.env.now();
        if store.runs().end_owned(tenant, id, entry.first_grant, PAGE_ROWS as usize, now).await? > 0 {
            return Ok(true);
        }
        if entry.loses_data() && store.records().erase_scope(tenant, id, PAGE_ROWS).await? > 0 {
            return Ok(true);
        }
        // If more of its work has ended meanwhile, this is stale, and the next call starts again.
        store.resources().transition(tenant, id, Transition::Cleaned(entry.first_grant), now).await?;
        self.resources.sync().await?;
        Ok(true)
    }
}
