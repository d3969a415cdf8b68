//! Selects the app, the connection, the credential and the base URL with which a tenant calls a destination.
//!
//! If a destination names an app, the credential is the grant of the [connection](forebay_core::model::connection) that
//! the request is bound to. A tenant's [`Binding`] can name another credential or URL.

use forebay_core::model::account::{AccountStamp, BindError};
use forebay_core::model::connection::{ConnectionId, ConnectionNumber};
use forebay_core::model::destination::{Destination, HttpTarget};
use forebay_core::model::names::{ConnectionName, CredentialName, TenantName};
use forebay_core::model::pack::Manifest;
use http::Uri;

use super::postponement::Postponement;
use crate::credentials::{CredentialId, rebase};
use crate::{Binding, Tenants};

impl Tenants {
    /// Returns the app whose connection `tenant` needs in order to call `destination`, even if it has none yet.
    pub fn app_of(&self, tenant: &TenantName, destination: &Destination) -> Option<CredentialName> {
        let app = destination.http().and(destination.access.credential.as_ref())?;
        if destination.name.is_owned() {
            return None;
        }
        let has_connected = self.has_connected(tenant, app);
        if !has_connected && (!self.credentials.is_app(app) || self.credentials.has_plain_credential(tenant, app)) {
            return None;
        }
        // Only while a tenant has no grant can a binding or the shared credential take the place of a connection.
        let binding = self.resources.binding(tenant, &destination.name).ok().flatten();
        let has_stand_in =
            redirects(binding.as_deref(), app) || self.may_use_shared(destination, binding.as_deref(), app);
        (!has_stand_in || self.credentials.has_grant(tenant, app)).then(|| app.clone())
    }

    /// Returns the apps that a manifest names, and those of its destinations. One can occur more than once.
    pub fn pack_apps(&self, tenant: &TenantName, manifest: &Manifest) -> Vec<CredentialName> {
        let known = self.credentials.destinations().unwrap_or_default();
        let names = manifest.destination_names().chain(manifest.readers.iter().map(|reader| &reader.destination));
        let apps = names.filter_map(|name| self.app_of(tenant, known.get(name)?));
        manifest.apps().cloned().chain(apps).collect()
    }

    /// Returns the connection with which work that names none calls `destination`, and binds its `stamp` to that.
    ///
    /// # Errors
    ///
    /// [`BindError::Ambiguous`] if the tenant has several.
    pub fn bind(
        &self,
        tenant: &TenantName,
        destination: &Destination,
        stamp: &mut AccountStamp,
    ) -> Result<ConnectionNumber, BindError> {
        let Some(app) = self.app_of(tenant, destination) else { return Ok(ConnectionNumber::FIRST) };
        stamp.bind(&app, None, || self.credentials.roster_for(tenant, &app, None))
    }

    /// Returns the connection with which work that has this `stamp` would call `destination`, without binding it.
    ///
    /// Returns `None` if the destination has no app, or if `selector` or its absence leaves the choice open.
    pub fn connection_of(
        &self,
        tenant: &TenantName,
        destination: &Destination,
        stamp: &AccountStamp,
        selector: Option<&str>,
    ) -> Option<ConnectionNumber> {
        let app = self.app_of(tenant, destination)?;
        if let Some(id) = selector.and_then(|text| text.parse::<ConnectionId>().ok()) {
            return (id.app == app).then_some(id.number);
        }
        let name = selector.map(str::parse::<ConnectionName>).transpose().ok()?;
        stamp.clone().bind(&app, name.as_ref(), || self.credentials.roster_for(tenant, &app, name.as_ref())).ok()
    }

    /// Returns `true` if the tenant has ever had a grant for `app`. The entry of its first connection is never removed.
    pub(super) fn has_connected(&self, tenant: &TenantName, app: &CredentialName) -> bool {
        let first = ConnectionId { app: app.clone(), number: ConnectionNumber::FIRST };
        self.credentials.connection_entry(tenant, &first).is_some()
    }

    /// Returns the base URL at which `tenant` reaches `destination`, unless its binding is unusable.
    pub fn base_url(
        &self,
        tenant: &TenantName,
        connection: ConnectionNumber,
        destination: &Destination,
    ) -> Option<Uri> {
        let binding = self.resources.binding(tenant, &destination.name).ok()?;
        let id = self.next_credential(tenant, connection, destination, binding.as_deref()).ok().flatten();
        let api_url = id.and_then(|id| self.credentials.api_url(&id));
        Some(effective_url(destination.http()?, binding.as_deref(), api_url.as_ref()))
    }

    /// Like [`Self::credential_id`], for a connection's number.
    pub(super) fn next_credential(
        &self,
        tenant: &TenantName,
        number: ConnectionNumber,
        destination: &Destination,
        binding: Option<&Binding>,
    ) -> Result<Option<CredentialId>, Postponement> {
        let connection = self.app_of(tenant, destination).map(|app| ConnectionId { app, number });
        self.credential_id(tenant, connection.as_ref(), destination, binding)
    }

    /// Returns the credential that `tenant` sends to `destination`: the grant of `connection` if it needs one, or else
    /// one that may not exist.
    pub(super) fn credential_id(
        &self,
        tenant: &TenantName,
        connection: Option<&ConnectionId>,
        destination: &Destination,
        binding: Option<&Binding>,
    ) -> Result<Option<CredentialId>, Postponement> {
        let bound_name = binding.and_then(|binding| binding.credential.as_ref());
        let Some(name) = bound_name.or(destination.access.credential.as_ref()) else { return Ok(None) };
        let own = match connection {
            Some(id) => self.credentials.grant_id(tenant, id).ok_or_else(|| self.not_connected(tenant, id))?,
            None => CredentialId::new(Some(tenant.clone()), name.clone()),
        };
        // A server that the tenant chose would get the app's token, and could name any account.
        if connection.is_some_and(|id| redirects(binding, &id.app)) && self.credentials.is_connection(&own) {
            return Err(misused_connection(&own.name));
        }
        if own.name != *name {
            return Ok(Some(CredentialId::new(Some(tenant.clone()), name.clone())));
        }
        // Only an operator can put another credential in the place of a shared one, even if the tenant's is older.
        let is_shared = self.may_use_shared(destination, binding, name)
            && (!self.credentials.exists(&own) || self.credentials.is_tenant_defined(&own));
        Ok(Some(if is_shared { CredentialId::new(None, name.clone()) } else { own }))
    }

    /// Returns `true` if there is a shared credential `name`, which a tenant with this `binding` may use.
    fn may_use_shared(&self, destination: &Destination, binding: Option<&Binding>, name: &CredentialName) -> bool {
        // A binding must neither choose among the shared credentials nor redirect one to its own server.
        destination.access.allow_shared_credential
            && binding.is_none_or(|binding| binding.url.is_none() && binding.credential.is_none())
            && self.credentials.exists(&CredentialId::new(None, name.clone()))
    }

    fn not_connected(&self, tenant: &TenantName, id: &ConnectionId) -> Postponement {
        let app = &id.app;
        let name = self.credentials.connection_entry(tenant, id).map(|entry| entry.name);
        let option =
            name.filter(|name| !name.is_default()).map(|name| format!(" --connection {name}")).unwrap_or_default();
        Postponement::missing(format!(
            "the tenant is not connected to `{app}`: run forebay connection link {app} --tenant {tenant}{option}"
        ))
    }
}

/// Returns `true` if `binding` sends a destination's requests elsewhere, or without its credential `name`.
fn redirects(binding: Option<&Binding>, name: &CredentialName) -> bool {
    binding.is_some_and(|own| own.url.is_some() || own.credential.as_ref().is_some_and(|bound| bound != name))
}

pub(super) fn database_credential(destination: &Destination) -> Option<CredentialId> {
    Some(CredentialId::new(None, destination.access.credential.clone()?))
}

/// Returns the base URL: the binding's, or else the `api_url` that the provider has named, or else the destination's.
pub(super) fn effective_url(destination: &HttpTarget, binding: Option<&Binding>, api_url: Option<&Uri>) -> Uri {
    if let Some(bound) = binding.and_then(|binding| binding.url.as_ref()) {
        return bound.clone();
    }
    match api_url {
        Some(api_url) => rebase(&destination.url, api_url),
        None => destination.url.clone(),
    }
}

pub(super) fn misused_connection(name: &CredentialName) -> Postponement {
    Postponement::unusable(format!(
        "connection `{name}` only works with a shared destination that has `credential={name}`, and without a binding \
         that sets a URL or another credential"
    ))
}
