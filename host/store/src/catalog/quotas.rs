//! Gives the store the *directory* of tenants, which has their states and storage quotas, and reads their *usage*: how
//! many rows and bytes each stores.
//!
//! Writes consult the directory to refuse or postpone a tenant's work. `commit::transaction::usage` keeps the usage
//! counters.

use forebay_core::model::names::TenantName;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;
use forebay_sql::query;

use crate::handles::Tenants;
use crate::{StoreError, UsageByTenant};

const CREATED_AT: &str = "SELECT created_at FROM tenant WHERE name = :tenant";

impl Tenants<'_> {
    /// Returns when a tenant was created. A name can be used again after its tenant has been erased, and this time
    /// tells the two apart.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn created_at(self, tenant: &TenantName) -> Result<Option<Timestamp>, StoreError> {
        self.store.query_optional(query!(CREATED_AT, tenant)).await
    }

    /// Makes all later writes follow the states and quotas in `tenants`. Until then, every tenant is active and has no quota.
    pub fn set_directory(self, tenants: TenantDirectory) {
        self.store.writer.tenants.send_replace(tenants);
    }

    /// Returns the tenants that writes follow.
    pub fn directory(self) -> TenantDirectory {
        self.store.writer.tenants.borrow().clone()
    }

    /// Returns what `tenants` store. The cost does not depend on how much that is.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn usage(self, tenants: &[TenantName]) -> Result<UsageByTenant, StoreError> {
        if tenants.is_empty() {
            return Ok(UsageByTenant::default());
        }
        Ok(UsageByTenant::load(&mut self.store.read_connection().await?.connection(), tenants.iter()).await?)
    }
}
