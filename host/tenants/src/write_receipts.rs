//! Remembers which SQL destinations have had write receipts.
//!
//! If the receipts (see `sql::destination::receipts`) are missing, this record tells a database that has lost them from
//! one that never had any. It outlives its destination, as the keys that identify those writes do.

use forebay_core::model::names::DestinationName;
use forebay_store::{ResourceKey, ResourceOp};

use crate::TenantError;
use crate::entry::Entry;
use crate::resources::ResourceCache;

const RECEIPTS_KIND: &str = "receipts";

fn key(destination: &DestinationName) -> ResourceKey {
    ResourceKey::new(RECEIPTS_KIND, None, &destination.to_string())
}

impl ResourceCache {
    /// Returns `true` if [`Self::record_receipts`] has been called for the destination, on any host.
    pub fn has_had_receipts(&self, destination: &DestinationName) -> bool {
        self.get(&key(destination)).is_some()
    }

    /// Returns all names for which [`Self::has_had_receipts`] is true, including those of deleted destinations.
    pub fn names_with_receipts(&self) -> Vec<DestinationName> {
        self.list(RECEIPTS_KIND).iter().filter_map(|entry| entry.resource.key.name.parse().ok()).collect()
    }

    /// Records that the destination's database has receipts for it.
    ///
    /// # Errors
    ///
    /// After [`TenantError::Store`], the record may have been stored anyway.
    pub async fn record_receipts(&self, destination: &DestinationName) -> Result<(), TenantError> {
        let create = |entry: Option<&Entry>| Ok(entry.is_none().then(|| ResourceOp::Set("{}".to_owned())));
        self.update(&key(destination), create).await
    }
}
