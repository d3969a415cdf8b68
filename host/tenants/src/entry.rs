//! One version of a resource, as a host keeps it in memory.
//!
//! Parsing or decrypting a resource for every request would be slow, so the result is cached on its [`Entry`]. A change
//! replaces the whole entry, and so the cached value never needs to be invalidated.

use std::any::Any;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use forebay_store::{Resource, ResourceKey};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use crate::{Author, TenantError};

/// One version of a resource.
pub(crate) struct Entry {
    pub(crate) resource: Resource,
    /// Monotonic time at which this host first saw the version. Leases and backoffs on a resource are measured from it,
    /// so that they do not depend on the clock of the host that wrote it.
    pub(crate) seen_at: Duration,
    /// For a grant that works until it changes, the version of its app with which that has been found.
    pub(crate) works_with: Mutex<Option<u64>>,
    derived: OnceLock<Arc<dyn Any + Send + Sync>>,
}

impl Entry {
    pub(crate) fn new(resource: Resource, seen_at: Duration) -> Self {
        Self { resource, seen_at, works_with: Mutex::default(), derived: OnceLock::new() }
    }

    pub(crate) fn parse<T: DeserializeOwned>(&self) -> Result<T, TenantError> {
        serde_json::from_str(&self.resource.document).map_err(|_| self.unsupported())
    }

    /// Returns the document to which `author` applies a patch. One that cannot be parsed is empty for an operator, who
    /// thereby repairs it. A tenant is refused, because it could drop what an operator has set there.
    pub(crate) fn parse_for_patch<T: DeserializeOwned + Default>(&self, author: Author) -> Result<T, TenantError> {
        let document = self.parse::<T>();
        if document.is_err() && author == Author::Tenant {
            let ResourceKey { kind, name, .. } = &self.resource.key;
            return Err(TenantError::Forbidden(format!(
                "the stored {kind} of `{name}` are damaged or from a newer host: ask an operator to set them again"
            )));
        }
        Ok(document.unwrap_or_default())
    }

    /// Returns the error for a document that this host cannot parse. Serde's own message could quote a secret.
    pub(crate) fn unsupported(&self) -> TenantError {
        let ResourceKey { kind, name, .. } = &self.resource.key;
        TenantError::Conflict(format!("{kind} `{name}` is damaged or from a newer host: remove it and set it again"))
    }

    /// Returns the cached result of `derive`. Errors are not cached. Each kind must always use the same `T`.
    pub(crate) fn derived<T: Any + Send + Sync>(
        &self,
        derive: impl FnOnce(&Self) -> Result<T, TenantError>,
    ) -> Result<Arc<T>, TenantError> {
        let derived = match self.derived.get() {
            Some(derived) => derived,
            None => {
                let value: Arc<dyn Any + Send + Sync> = Arc::new(derive(self)?);
                self.derived.get_or_init(|| value)
            }
        };
        Ok(Arc::clone(derived).downcast().expect("a kind has one derived type"))
    }
}
