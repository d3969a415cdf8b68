//! Bindings: a tenant's overrides of a destination's base URL, credential and rate limit.
//!
//! A binding lets one destination, which an operator has defined for all tenants, lead to a different server or account
//! for each. The admin API sets bindings, and [`Tenants::try_access`](crate::Tenants::try_access) reads them from the
//! [`ResourceCache`] for every request.

use std::fmt::Display;
use std::sync::Arc;

use forebay_core::model::names::{CredentialName, DestinationName, TenantName};
use forebay_core::model::rate_limit::RateLimit;
use forebay_core::model::url;
use forebay_store::{DESTINATION_KIND, ResourceChange, ResourceKey, ResourceOp, StoreError};
use http::Uri;
use serde::{Deserialize, Serialize};

use crate::TenantError;
use crate::entry::Entry;
use crate::resources::{Listing, ResourceCache};

/// Resource kind of bindings. Each has the name of its destination.
pub const BINDING_KIND: &str = "binding";

/// A tenant's overrides for one destination. `None` keeps the destination's setting.
#[derive(Clone)]
pub struct Binding {
    /// Base URL.
    pub url: Option<Uri>,
    /// Name of one of the tenant's credentials.
    pub credential: Option<CredentialName>,
    /// The tenant's rate limit.
    pub rate_limit: Option<RateLimit>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    url: Option<String>,
    credential: Option<String>,
    rate_limit: Option<String>,
}

impl Binding {
    /// Parses and validates the fields of a binding.
    ///
    /// # Errors
    ///
    /// [`TenantError::Invalid`], which names the first malformed field.
    pub fn parse(url: Option<&str>, credential: Option<&str>, rate_limit: Option<&str>) -> Result<Self, TenantError> {
        fn field<T>(name: &str, value: Option<Result<T, impl Display>>) -> Result<Option<T>, TenantError> {
            value.transpose().map_err(|error| TenantError::Invalid(format!("`{name}`: {error}")))
        }
        Ok(Self {
            url: field("url", url.map(url::parse_base))?,
            credential: field("credential", credential.map(str::parse::<CredentialName>))?,
            rate_limit: field("rate_limit", rate_limit.map(str::parse::<RateLimit>))?,
        })
    }

    fn load(entry: &Entry) -> Result<Self, TenantError> {
        let Document { url, credential, rate_limit } = entry.parse()?;
        Self::parse(url.as_deref(), credential.as_deref(), rate_limit.as_deref()).map_err(|_| entry.unsupported())
    }
}

fn key(tenant: &TenantName, destination: &DestinationName) -> ResourceKey {
    ResourceKey::new(BINDING_KIND, Some(tenant), destination.as_str())
}

impl ResourceCache {
    /// Returns the binding of `tenant` for `destination`, if it has one.
    ///
    /// # Errors
    ///
    /// [`TenantError::Conflict`] if the stored binding is damaged or from a newer host.
    pub fn binding(
        &self,
        tenant: &TenantName,
        destination: &DestinationName,
    ) -> Result<Option<Arc<Binding>>, TenantError> {
        self.get(&key(tenant, destination)).map(|entry| entry.derived(Binding::load)).transpose()
    }

    /// Returns the tenants that have a binding for `destination`, in order.
    pub fn bound_tenants(&self, destination: &DestinationName, listing: &Listing) -> Vec<TenantName> {
        self.page(BINDING_KIND, listing, |entry| {
            let ResourceKey { tenant, name, .. } = &entry.resource.key;
            if name == destination.as_str() { tenant.clone() } else { None }
        })
    }

    /// Creates or replaces a binding.
    ///
    /// # Errors
    ///
    /// [`TenantError::NotFound`] if the tenant does not exist, and [`TenantError::Conflict`] if it has too many
    /// bindings. After [`TenantError::Store`], the change may have been stored anyway.
    pub async fn bind(
        &self,
        tenant: &TenantName,
        destination: &DestinationName,
        binding: &Binding,
    ) -> Result<(), TenantError> {
        let document = Document {
            url: binding.url.as_ref().map(Uri::to_string),
            credential: binding.credential.as_ref().map(CredentialName::to_string),
            rate_limit: binding.rate_limit.as_ref().map(RateLimit::to_string),
        };
        let op = ResourceOp::Set(serde_json::json!(document).to_string());
        self.update(&key(tenant, destination), |_| Ok(Some(op.clone()))).await
    }

    /// Deletes the bindings that have outlived their destination, so that no other inherits them (ACC-3). Returns their
    /// number.
    ///
    /// `is_undefined` decides for a name without a stored destination, which a configuration file may define.
    ///
    /// # Errors
    ///
    /// Fails if the store does. Calling it again deletes the remaining ones.
    pub async fn purge_stale_bindings(
        &self,
        is_undefined: impl Fn(&DestinationName) -> bool,
    ) -> Result<usize, StoreError> {
        self.sync().await?;
        let mut purged = 0;
        for entry in self.list(BINDING_KIND) {
            let binding = &entry.resource;
            // A removed destination stays in the store as a tombstone. Versions increase across all resources, so they
            // show which change came first.
            let is_stale = match self.get(&ResourceKey::new(DESTINATION_KIND, None, &binding.key.name)) {
                // A binding that is newer than the removal was made for the messages that are still queued.
                Some(destination) => destination.resource.removed && binding.version < destination.resource.version,
                None => binding.key.name.parse().is_ok_and(|name| is_undefined(&name)),
            };
            if !is_stale {
                continue;
            }
            let change = ResourceChange {
                key: binding.key.clone(),
                op: ResourceOp::Purge,
                // This spares a binding that has been set again meanwhile.
                expected: Some(binding.version),
                count_max: None,
                now: self.env.now(),
            };
            self.store.resources().change(change).await?;
            let tenant = binding.key.tenant.as_ref().map(TenantName::as_str);
            tracing::warn!(tenant, destination = binding.key.name, "deleted the binding of a removed destination");
            purged += 1;
        }
        self.sync().await?;
        Ok(purged)
    }

    /// Removes a binding.
    ///
    /// # Errors
    ///
    /// [`TenantError::NotFound`] if there is no such binding. After [`TenantError::Store`], the change may have been
    /// stored anyway.
    pub async fn unbind(&self, tenant: &TenantName, destination: &DestinationName) -> Result<(), TenantError> {
        self.purge(&key(tenant, destination)).await
    }
}
