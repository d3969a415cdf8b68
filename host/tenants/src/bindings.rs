//! Bindings: a tenant's overrides of a destination's base URL, credential and rate limit.
//!
//! A binding lets one destination, which an operator has defined for all tenants, lead to a different server or account
//! for each. The admin API sets bindings, and [`Tenants::try_access`](crate::Tenants::try_access) reads them from the
//! [`ResourceCache`] for every request.
//!
//! Messages that were queued for a tenant's own server or account must not reach the destination's when the binding
//! goes. If there are any, the binding leaves a *tombstone*, and the tenant's requests wait until it is bound again.

use std::fmt::Display;
use std::sync::Arc;

use forebay_core::model::names::{CredentialName, DestinationName, TenantName};
use forebay_core::model::rate_limit::RateLimit;
use forebay_core::model::url;
use forebay_store::{DESTINATION_KIND, ResourceChange, ResourceKey, ResourceOp, ResourceOutcome, StoreError};
use http::Uri;
use serde::{Deserialize, Serialize};

use crate::TenantError;
use crate::entry::Entry;
use crate::resources::{Listing, ResourceCache, not_found};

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

#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    url: Option<String>,
    credential: Option<String>,
    rate_limit: Option<String>,
    /// A release that does not know this key refuses the document, and so postpones the requests too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_tombstone: bool,
}

/// What a binding's resource holds.
#[derive(Clone)]
enum Stored {
    Live(Arc<Binding>),
    Tombstone,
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
}

impl Stored {
    fn of(entry: &Entry) -> Result<Self, TenantError> {
        entry.derived(Self::load).map(Arc::unwrap_or_clone)
    }

    fn load(entry: &Entry) -> Result<Self, TenantError> {
        let Document { url, credential, rate_limit, is_tombstone } = entry.parse()?;
        if is_tombstone {
            return Ok(Self::Tombstone);
        }
        let binding = Binding::parse(url.as_deref(), credential.as_deref(), rate_limit.as_deref());
        binding.map(|binding| Self::Live(Arc::new(binding))).map_err(|_| entry.unsupported())
    }
}

fn key(tenant: &TenantName, destination: &DestinationName) -> ResourceKey {
    ResourceKey::new(BINDING_KIND, Some(tenant), destination.as_str())
}

fn is_tombstone(entry: &Entry) -> bool {
    matches!(Stored::of(entry), Ok(Stored::Tombstone))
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
        Ok(match self.get(&key(tenant, destination)).as_deref().map(Stored::of).transpose()? {
            Some(Stored::Live(binding)) => Some(binding),
            Some(Stored::Tombstone) | None => None,
        })
    }

    /// Returns `true` if the binding of `tenant` for `destination` has left a tombstone.
    pub(crate) fn awaits_binding(&self, tenant: &TenantName, destination: &DestinationName) -> bool {
        self.get(&key(tenant, destination)).is_some_and(|entry| is_tombstone(&entry))
    }

    /// Returns the tenants that have a binding for `destination`, in order.
    pub fn bound_tenants(&self, destination: &DestinationName, listing: &Listing) -> Vec<TenantName> {
        self.page(BINDING_KIND, listing, |entry| {
            let ResourceKey { tenant, name, .. } = &entry.resource.key;
            if name == destination.as_str() && !is_tombstone(entry) { tenant.clone() } else { None }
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
            is_tombstone: false,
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
            if is_stale && self.end_binding(&entry).await? && !is_tombstone(&entry) {
                let tenant = binding.key.tenant.as_ref().map(TenantName::as_str);
                tracing::warn!(tenant, destination = binding.key.name, "deleted the binding of a removed destination");
                purged += 1;
            }
        }
        self.sync().await?;
        Ok(purged)
    }

    /// Removes a binding, or a tombstone for which no message waits any more.
    ///
    /// # Errors
    ///
    /// [`TenantError::NotFound`] if there is no such binding, and [`TenantError::Conflict`] if it has been changed
    /// meanwhile. After [`TenantError::Store`], the change may have been stored anyway.
    pub async fn unbind(&self, tenant: &TenantName, destination: &DestinationName) -> Result<(), TenantError> {
        let key = key(tenant, destination);
        self.sync().await?;
        let entry = self.get(&key).ok_or_else(|| not_found(&key))?;
        if !self.end_binding(&entry).await? {
            return Err(TenantError::Conflict(format!("binding `{destination}` is being changed concurrently: retry")));
        }
        Ok(self.sync().await?)
    }

    /// Deletes a binding, or leaves a tombstone if it has chosen the server or account of messages that are pending.
    /// Returns `false` and changes nothing if `entry` is no longer its latest version.
    async fn end_binding(&self, entry: &Entry) -> Result<bool, StoreError> {
        let key = &entry.resource.key;
        let is_redirecting = match Stored::of(entry) {
            Ok(Stored::Live(binding)) => binding.url.is_some() || binding.credential.is_some(),
            Ok(Stored::Tombstone) | Err(_) => true,
        };
        let has_pending = match (&key.tenant, key.name.parse::<DestinationName>()) {
            (Some(tenant), Ok(name)) if is_redirecting => {
                self.store.destinations().may_have_pending(tenant, &name).await?
            }
            _ => false,
        };
        let op = if has_pending {
            ResourceOp::Set(serde_json::json!(Document { is_tombstone: true, ..Document::default() }).to_string())
        } else {
            ResourceOp::Purge
        };
        let expected = Some(entry.resource.version);
        let change = ResourceChange { key: key.clone(), op, expected, count_max: None, now: self.env.now() };
        Ok(matches!(self.store.resources().change(change).await?, ResourceOutcome::Applied(_)))
    }
}
