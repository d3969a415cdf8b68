//! A tenant's overrides of the `[settings]` in a pack's manifest, which are named strings that its flows can read.
//!
//! The admin API changes them, for an operator or for the tenant itself. All overrides of one tenant and pack are
//! stored as one document, which every host keeps in its `ResourceCache`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use forebay_core::model::names::{PackName, TenantName};
use forebay_store::{ResourceKey, ResourceOp};
use serde::{Deserialize, Serialize};

use crate::entry::Entry;
use crate::resources::ResourceCache;
use crate::{Author, TenantError};

const KIND: &str = "settings";
const DOCUMENT_BYTES_MAX: usize = 64 * 1_024;

/// Setting values by name.
pub type Settings = BTreeMap<String, String>;

#[derive(Default, Serialize, Deserialize)]
struct Document {
    values: Settings,
    /// The names of the values that an operator has set, which the tenant cannot change.
    fixed: BTreeSet<String>,
}

impl ResourceCache {
    /// Returns the overrides of `tenant` for `pack`, or `None` if it has none.
    ///
    /// # Errors
    ///
    /// [`TenantError::Conflict`] if the stored overrides are damaged or from a newer host.
    pub fn settings(&self, tenant: &TenantName, pack: &PackName) -> Result<Option<Arc<Settings>>, TenantError> {
        let entry = self.get(&ResourceKey::new(KIND, Some(tenant), pack.as_str()));
        entry.map(|entry| entry.derived(|entry| Ok(entry.parse::<Document>()?.values))).transpose()
    }

    /// Returns the names of the overrides that an operator has set.
    pub fn fixed_settings(&self, tenant: &TenantName, pack: &PackName) -> Vec<String> {
        let entry = self.get(&ResourceKey::new(KIND, Some(tenant), pack.as_str()));
        Vec::from_iter(entry.and_then(|entry| entry.parse::<Document>().ok()).unwrap_or_default().fixed)
    }

    /// Sets the given overrides, and removes those whose value is `None`.
    ///
    /// # Errors
    ///
    /// [`TenantError::Invalid`] if the overrides would be too large, [`TenantError::Forbidden`] if a tenant changes
    /// one of an operator's or the stored ones cannot be parsed, and [`TenantError::NotFound`] for an unknown tenant.
    /// After [`TenantError::Store`], the change may have been stored anyway.
    pub async fn patch_settings(
        &self,
        tenant: &TenantName,
        pack: &PackName,
        patch: &BTreeMap<String, Option<String>>,
        author: Author,
    ) -> Result<(), TenantError> {
        let key = ResourceKey::new(KIND, Some(tenant), pack.as_str());
        self.update(&key, |entry| patch_operation(entry, patch, author)).await
    }
}

/// Returns the write that applies `patch` to the stored overrides. An empty set of overrides is not stored.
fn patch_operation(
    entry: Option<&Entry>,
    patch: &BTreeMap<String, Option<String>>,
    author: Author,
) -> Result<Option<ResourceOp>, TenantError> {
    let mut settings: Document = entry.map(|entry| entry.parse_for_patch(author)).transpose()?.unwrap_or_default();
    for (name, value) in patch {
        // Whatever an operator sets becomes fixed. The tenant may still repeat a fixed value, since that changes
        // nothing.
        if author != Author::Tenant {
            settings.fixed.insert(name.clone());
        } else if settings.fixed.contains(name) && settings.values.get(name) != value.as_ref() {
            return Err(TenantError::Forbidden(format!("an operator has set `{name}`, so only one can change it")));
        }
        if let Some(value) = value {
            settings.values.insert(name.clone(), value.clone());
        } else {
            settings.values.remove(name);
            settings.fixed.remove(name);
        }
    }
    let document = serde_json::json!(settings).to_string();
    if document.len() > DOCUMENT_BYTES_MAX {
        return Err(TenantError::Invalid(format!("the overrides would exceed {DOCUMENT_BYTES_MAX} bytes")));
    }
    if settings.values.is_empty() {
        return Ok(entry.map(|_| ResourceOp::Purge));
    }
    Ok(Some(ResourceOp::Set(document)))
}
