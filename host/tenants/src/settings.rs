//! A tenant's overrides of a pack's `[settings]`.

use std::collections::BTreeMap;
use std::sync::Arc;

use forebay_core::model::names::{PackName, TenantName};
use forebay_store::{ResourceKey, ResourceOp};

use crate::TenantError;
use crate::entry::Entry;
use crate::resources::ResourceCache;

const KIND: &str = "settings";
const DOCUMENT_BYTES_MAX: usize = 64 * 1_024;

/// Setting values by name.
pub type Settings = BTreeMap<String, String>;

impl ResourceCache {
    /// Returns the overrides of `tenant` for `pack`, or `None` if it has none.
    ///
    /// # Errors
    ///
    /// [`TenantError::Conflict`] if the stored overrides are damaged or from a newer host.
    pub fn settings(&self, tenant: &TenantName, pack: &PackName) -> Result<Option<Arc<Settings>>, TenantError> {
        let entry = self.get(&ResourceKey::new(KIND, Some(tenant), pack.as_str()));
        entry.map(|entry| entry.derived(Entry::parse)).transpose()
    }

    /// Sets the given overrides, and removes those whose value is `None`.
    ///
    /// # Errors
    ///
    /// [`TenantError::Invalid`] if the overrides would be too large, and [`TenantError::NotFound`] for an unknown
    /// tenant. After [`TenantError::Store`], the change may have been stored anyway.
    pub async fn patch_settings(
        &self,
        tenant: &TenantName,
        pack: &PackName,
        patch: &BTreeMap<String, Option<String>>,
    ) -> Result<(), TenantError> {
        let merge = |entry: Option<&Entry>| {
            let mut settings: Settings = entry.and_then(|entry| entry.parse().ok()).unwrap_or_default();
            settings.retain(|name, _| !patch.contains_key(name));
            settings.extend(patch.iter().filter_map(|(name, value)| Some((name.clone(), value.clone()?))));
            let document = serde_json::json!(settings).to_string();
            if document.len() > DOCUMENT_BYTES_MAX {
                return Err(TenantError::Invalid(format!("the overrides would exceed {DOCUMENT_BYTES_MAX} bytes")));
            }
            Ok(if settings.is_empty() { entry.map(|_| ResourceOp::Purge) } else { Some(ResourceOp::Set(document)) })
        };
        self.update(&ResourceKey::new(KIND, Some(tenant), pack.as_str()), merge).await
    }
}
