//! Creates, changes, suspends, disables and deletes tenants, for the admin API.
//!
//! A tenant's state and settings are one resource, which every host decodes into its tenant directory. Deleting a
//! tenant marks that resource as removed, which hosts see as the state `deleting` until [`ResourceCache::run_erasure`]
//! has erased the tenant's data.
//!
//! The input of a *suspended* tenant is accepted and processed, but nothing is sent for it. The input of a *disabled*
//! tenant is refused, and all of its work waits.
//!
//! Suspension holds only the output, because a paused lane costs nothing. Refusing the input would lose the webhooks
//! that providers do not retry. A disabled tenant gets `503`, because a client drops its message after a `401` or
//! `403`. A name can be used again while hosts still have the old tenant's state in memory, so rate limits, circuits
//! and backoffs are tied to the tenant's ID.

use std::collections::BTreeSet;
use std::sync::Arc;

use forebay_core::lanes::WEIGHT_MAX;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::storage::{QUOTA_MIB_MAX, QUOTA_ROWS_MAX, StorageQuota};
use forebay_core::model::tenant::{Tenant, TenantState};
use forebay_store::{Resource, ResourceKey, ResourceOp, TENANT_KIND};
use serde::{Deserialize, Serialize};

use crate::entry::Entry;
use crate::resources::ResourceCache;
use crate::{Author, TenantError};

/// A change to a tenant. `None` keeps a setting, and `Some(None)` restores its default.
#[derive(Debug, Clone, Default)]
pub struct TenantUpdate {
    /// Whether to create the tenant if it does not exist.
    pub create: bool,
    /// Whether to fail if the tenant exists.
    pub create_only: bool,
    /// The new state, which cannot be [`TenantState::Deleting`].
    pub state: Option<TenantState>,
    /// Scheduling weight.
    pub weight: Option<Option<u32>>,
    /// The packs that it uses.
    pub packs: Option<Option<BTreeSet<PackName>>>,
    /// Quota of stored bytes, in MiB.
    pub quota_mib: Option<Option<u64>>,
    /// Quota of stored rows.
    pub quota_rows: Option<Option<u64>>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Document {
    state: Option<TenantState>,
    weight: Option<u32>,
    packs: Option<Vec<String>>,
    quota_mib: Option<u64>,
    quota_rows: Option<u64>,
    /// What a later release has added, which must survive a change by this one.
    #[serde(flatten)]
    unknown: serde_json::Map<String, serde_json::Value>,
}

impl Document {
    /// A damaged document suspends its tenant, which neither loses nor sends anything.
    fn decode(resource: &Resource) -> Self {
        serde_json::from_str(&resource.document)
            .unwrap_or(Self { state: Some(TenantState::Suspended), ..Self::default() })
    }
}

pub(crate) fn key(tenant: &TenantName) -> ResourceKey {
    ResourceKey::new(TENANT_KIND, Some(tenant), tenant.as_str())
}

fn not_found(tenant: &TenantName) -> TenantError {
    TenantError::NotFound(format!("tenant `{tenant}`"))
}

impl ResourceCache {
    pub(crate) fn decode_tenant(&self, tenant: &TenantName, resource: &Resource) -> Tenant {
        let Document { state, weight, packs, quota_mib, quota_rows, .. } = Document::decode(resource);
        Tenant {
            // The ID tells a tenant from a deleted one of the same name, and hosts drop their state for the tenant when
            // it changes. A configured tenant exists before its resource does, so its ID must not depend on that.
            id: if self.tenants().is_configured(tenant) { 0 } else { resource.id },
            state: if resource.removed { TenantState::Deleting } else { state.unwrap_or(TenantState::Active) },
            weight: weight.unwrap_or(1).clamp(1, WEIGHT_MAX),
            packs: packs.map(|packs| Arc::new(packs.iter().filter_map(|pack| pack.parse().ok()).collect())),
            quota: StorageQuota { rows: quota_rows, bytes: quota_mib.map(|mib| mib.saturating_mul(1 << 20)) },
        }
    }

    /// Creates or changes a tenant.
    ///
    /// # Errors
    ///
    /// [`TenantError::Invalid`] for a value out of range, [`TenantError::NotFound`] for an unknown tenant without
    /// `create`, and [`TenantError::Conflict`] while it is being deleted or for `create_only`. After
    /// [`TenantError::Store`], the change may have been stored anyway.
    pub async fn update_tenant(&self, tenant: &TenantName, update: &TenantUpdate) -> Result<(), TenantError> {
        // Names that start with `_` belong to the internal owners of the notifications about each tenant.
        if tenant.is_reserved() {
            return Err(TenantError::Invalid(format!("the name `{tenant}` must start with a letter or digit")));
        }
        if update.state == Some(TenantState::Deleting) {
            return Err(TenantError::Invalid("`state` must be `active`, `suspended` or `disabled`".to_owned()));
        }
        for (key, value, max) in [
            ("weight", update.weight.flatten().map(u64::from), WEIGHT_MAX.into()),
            ("quota_mib", update.quota_mib.flatten(), QUOTA_MIB_MAX),
            ("quota_rows", update.quota_rows.flatten(), QUOTA_ROWS_MAX),
        ] {
            if value.is_some_and(|value| !(1..=max).contains(&value)) {
                return Err(TenantError::Invalid(format!("`{key}` must be from 1 to {max}")));
            }
        }
        self.update(&key(tenant), |entry| self.update_operation(tenant, entry, update).map(Some)).await
    }

    /// Returns the write that applies `update` to the tenant's stored `entry`.
    fn update_operation(
        &self,
        tenant: &TenantName,
        entry: Option<&Entry>,
        update: &TenantUpdate,
    ) -> Result<ResourceOp, TenantError> {
        let mut document = match entry {
            Some(entry) if entry.resource.removed => {
                let message = format!("tenant `{tenant}` is being deleted: wait until it is erased");
                return Err(TenantError::Conflict(message));
            }
            _ if update.create_only && (entry.is_some() || self.tenants().is_configured(tenant)) => {
                return Err(TenantError::Conflict(format!("tenant `{tenant}` already exists")));
            }
            Some(entry) => Document::decode(&entry.resource),
            // A tenant from the configuration file has no resource until it is first changed.
            None if update.create || self.tenants().serves(tenant) => Document::default(),
            None => return Err(not_found(tenant)),
        };
        document.state = update.state.or(document.state);
        document.weight = update.weight.unwrap_or(document.weight);
        document.quota_mib = update.quota_mib.unwrap_or(document.quota_mib);
        document.quota_rows = update.quota_rows.unwrap_or(document.quota_rows);
        if let Some(packs) = &update.packs {
            document.packs = packs.as_ref().map(|packs| packs.iter().map(PackName::to_string).collect());
        }
        Ok(ResourceOp::Set(serde_json::json!(document).to_string()))
    }

    /// Irrevocably closes a tenant, which [`ResourceCache::run_erasure`] then erases. Idempotent until that is
    /// complete.
    ///
    /// # Errors
    ///
    /// [`TenantError::Conflict`] if the tenant is in the configuration, and [`TenantError::NotFound`] if it does not
    /// exist. [`TenantError::Forbidden`] if it is suspended or disabled, and `author` is no operator. After
    /// [`TenantError::Store`], the change may have been stored anyway.
    pub async fn delete_tenant(&self, tenant: &TenantName, author: Author) -> Result<(), TenantError> {
        // A tenant from the configuration file would come back once its resource is erased.
        if self.tenants().is_configured(tenant) {
            return Err(TenantError::Conflict(format!(
                "tenant `{tenant}` is in the configuration: run `forebay tenant set {tenant} --state suspended`, set \
                 `tenants` to a list without it, restart all hosts, and delete it then"
            )));
        }
        self.update(&key(tenant), |entry| delete_operation(tenant, entry, author)).await
    }
}

/// Returns the write that marks a tenant as deleted, or `None` if it already is.
fn delete_operation(
    tenant: &TenantName,
    entry: Option<&Entry>,
    author: Author,
) -> Result<Option<ResourceOp>, TenantError> {
    let entry = entry.ok_or_else(|| not_found(tenant))?;
    if entry.resource.removed {
        return Ok(None);
    }
    // By deleting itself and being created again, a tenant would undo an operator's suspension.
    let state = Document::decode(&entry.resource).state.unwrap_or(TenantState::Active);
    if author == Author::Tenant && state != TenantState::Active {
        return Err(TenantError::Forbidden(format!(
            "an operator has {state} tenant `{tenant}`, so deleting it needs the role `admin`"
        )));
    }
    Ok(Some(ResourceOp::Remove))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn document_keeps_fields_of_later_releases() {
        let document: Document = serde_json::from_str(r#"{"weight": 3, "later": {"limit": 7}}"#).unwrap();
        let changed = json!(Document { weight: Some(4), ..document });
        assert_eq!((&changed["weight"], &changed["later"]), (&json!(4), &json!({"limit": 7})));
    }
}
