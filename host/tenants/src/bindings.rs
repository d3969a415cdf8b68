//! Bindings: a tenant's overrides of a destination's base URL, credential and rate limit.
//!
//! A binding lets one destination, which an operator has defined for all tenants, lead to a different server or account
//! for each. The admin API sets bindings, and [`Tenants::try_access`](crate::Tenants::try_access) reads them from the
//! [`ResourceCache`] for every request.
//!
//! Messages that were queued for a tenant's own server or account must not reach the destination's when the binding
//! goes. If there are any, the binding leaves a *tombstone*, and the tenant's requests wait until it is bound again.
//!
//! A URL often contains a token, so a binding that has one is stored encrypted.

use std::fmt::Display;
use std::sync::Arc;

use forebay_api::BindingUpdate;
use forebay_core::model::names::{CredentialName, DestinationName, TenantName};
use forebay_core::model::rate_limit::RateLimit;
use forebay_core::model::url;
use forebay_store::{DESTINATION_KIND, ResourceChange, ResourceKey, ResourceOp, ResourceOutcome, StoreError};
use http::Uri;
use serde::{Deserialize, Serialize};

use crate::TenantError;
use crate::entry::Entry;
use crate::keyring::{Keyring, key_id};
use crate::resources::{Listing, ResourceCache, not_found};

/// Resource kind of bindings. Each has the name of its destination.
pub const BINDING_KIND: &str = "binding";

/// A tenant's overrides for one destination. `None` keeps the destination's setting.
#[derive(Clone, Default)]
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
    /// Returns this binding with the keys that `update` has.
    ///
    /// # Errors
    ///
    /// [`TenantError::Invalid`], which names the first malformed field.
    pub fn updated(self, update: &BindingUpdate) -> Result<Self, TenantError> {
        let BindingUpdate { url, credential, rate_limit } = update;
        let [new_url, new_credential, new_rate_limit] =
            [url, credential, rate_limit].map(|value| value.as_ref().and_then(Option::as_deref));
        let new = Self::parse(new_url, new_credential, new_rate_limit)?;
        Ok(Self {
            url: if url.is_some() { new.url } else { self.url },
            credential: if credential.is_some() { new.credential } else { self.credential },
            rate_limit: if rate_limit.is_some() { new.rate_limit } else { self.rate_limit },
        })
    }

    fn parse(url: Option<&str>, credential: Option<&str>, rate_limit: Option<&str>) -> Result<Self, TenantError> {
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
    fn of(entry: &Entry, keyring: &Keyring) -> Result<Self, TenantError> {
        entry.derived(|entry| Self::load(entry, keyring)).map(Arc::unwrap_or_clone)
    }

    fn load(entry: &Entry, keyring: &Keyring) -> Result<Self, TenantError> {
        let Document { url, credential, rate_limit, is_tombstone } =
            if key_id(entry).is_some() { keyring.open(entry)? } else { entry.parse()? };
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
    entry.parse::<Document>().is_ok_and(|document| document.is_tombstone)
}

/// Returns `true` if an earlier release has stored the URL of this binding unencrypted.
pub(crate) fn has_plain_url(entry: &Entry) -> bool {
    entry.parse::<Document>().is_ok_and(|document| document.url.is_some())
}

impl ResourceCache {
    /// Returns the binding of `tenant` for `destination`, if it has one.
    ///
    /// # Errors
    ///
    /// [`TenantError::Conflict`] if the stored binding is damaged, from a newer host, or cannot be decrypted.
    pub fn binding(
        &self,
        tenant: &TenantName,
        destination: &DestinationName,
    ) -> Result<Option<Arc<Binding>>, TenantError> {
        let stored = self.get(&key(tenant, destination)).map(|entry| Stored::of(&entry, &self.keyring));
        Ok(match stored.transpose()? {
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

    /// Creates a binding, or changes the keys that `update` has. Returns the result.
    ///
    /// # Errors
    ///
    /// [`TenantError::Invalid`] for a malformed key, [`TenantError::NotFound`] if the tenant does not exist, and
    /// [`TenantError::Conflict`] if it has too many bindings, the host has no usable key, or a change of the rate limit
    /// would redirect pending messages. After [`TenantError::Store`], the change may have been stored anyway.
    pub async fn bind(
        &self,
        tenant: &TenantName,
        destination: &DestinationName,
        update: &BindingUpdate,
    ) -> Result<Binding, TenantError> {
        if matches!(update.url, Some(Some(_))) {
            self.generate_key_if_missing();
        }
        let key = key(tenant, destination);
        let mut binding = Binding::default();
        self.update(&key, |entry| {
            binding = self.binding_to_update(entry, update)?.updated(update)?;
            let document = Document {
                url: binding.url.as_ref().map(Uri::to_string),
                credential: binding.credential.as_ref().map(CredentialName::to_string),
                rate_limit: binding.rate_limit.as_ref().map(RateLimit::to_string),
                is_tombstone: false,
            };
            match document.url {
                Some(_) => self.keyring.seal(&key, &document).map(Some),
                None => Ok(Some(ResourceOp::Set(serde_json::json!(document).to_string()))),
            }
        })
        .await?;
        Ok(binding)
    }

    /// Returns the binding whose keys `update` keeps if it omits them.
    fn binding_to_update(&self, entry: Option<&Entry>, update: &BindingUpdate) -> Result<Binding, TenantError> {
        let BindingUpdate { url, credential, rate_limit } = update;
        match entry.map(|entry| Stored::of(entry, &self.keyring)) {
            Some(Ok(Stored::Live(binding))) => Ok(Arc::unwrap_or_clone(binding)),
            Some(Ok(Stored::Tombstone)) if rate_limit.is_some() && url.is_none() && credential.is_none() => {
                Err(TenantError::Conflict(
                    "the tenant's binding was removed while messages were pending: also set `url` or `credential`, \
                     to null (`--url=`) if they are to use the destination's own"
                        .to_owned(),
                ))
            }
            // An unreadable binding can be replaced by one that names both the server and the account.
            Some(Err(error)) if url.is_none() || credential.is_none() => Err(error),
            Some(Ok(Stored::Tombstone) | Err(_)) | None => Ok(Binding::default()),
        }
    }

    /// Deletes the bindings that have outlived their destination, so that no other inherits them. Returns their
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
        let is_redirecting = match Stored::of(entry, &self.keyring) {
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
