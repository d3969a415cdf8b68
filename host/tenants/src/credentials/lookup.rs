//! Finds a tenant's connections in this host's cache, as of its last sync.
//!
//! Only [`Credentials::roster`] and [`Credentials::connected`] take longer the more connections a tenant has.

use forebay_api::CredentialState;
use forebay_core::model::connection::{ConnectionEntry, ConnectionId, ConnectionState, Owner, Roster};
use forebay_core::model::names::{ConnectionName, CredentialName, TenantName};

use super::apps::account_key;
use super::{CredentialId, Credentials, Document};
use crate::TenantError;
use crate::rosters::IndexedRoster;

/// A connection's name, or its ID.
pub(super) enum Selector {
    Name(ConnectionName),
    Id(ConnectionId),
}

impl Selector {
    pub(super) fn parse(text: &str) -> Result<Self, TenantError> {
        if text.contains('.') {
            text.parse().map(Self::Id).map_err(|error| TenantError::Invalid(error.to_string()))
        } else {
            text.parse().map(Self::Name).map_err(|error| TenantError::Invalid(error.to_string()))
        }
    }
}

impl Credentials {
    /// Returns a copy of all connections that a tenant has made to `app`.
    pub fn roster(&self, tenant: &TenantName, app: &CredentialName) -> Roster {
        self.in_roster(tenant, app, |roster| Some(roster.all.clone())).unwrap_or_default()
    }

    /// Returns the part of the roster that decides [`Roster::named`] for `name`, or without one [`Roster::implied`].
    pub fn roster_for(&self, tenant: &TenantName, app: &CredentialName, name: Option<&ConnectionName>) -> Roster {
        self.in_roster(tenant, app, |roster| Some(roster.excerpt(name))).unwrap_or_default()
    }

    /// Returns the entry of a connection.
    pub fn connection_entry(&self, tenant: &TenantName, id: &ConnectionId) -> Option<ConnectionEntry> {
        self.in_roster(tenant, &id.app, |roster| roster.all.0.get(&id.number).cloned())
    }

    /// Returns `true` if any of a tenant's connections to `app` has a grant, which may be on trial.
    pub fn has_grant(&self, tenant: &TenantName, app: &CredentialName) -> bool {
        self.in_roster(tenant, app, |roster| roster.granted().next()).is_some()
    }

    /// Returns the credential that has the grant of a connection, if it has one.
    pub fn grant_id(&self, tenant: &TenantName, id: &ConnectionId) -> Option<CredentialId> {
        let connection =
            self.in_roster(tenant, &id.app, |roster| roster.all.0.get(&id.number)?.occupied_name().cloned())?;
        Some(CredentialId { tenant: Some(tenant.clone()), name: id.app.clone(), connection })
    }

    /// Returns the connection whose grant the credential `id` has.
    pub(super) fn occupant(&self, id: &CredentialId) -> Option<ConnectionId> {
        let number = self.in_roster(id.tenant.as_ref()?, &id.name, |roster| roster.occupant(&id.connection))?;
        Some(ConnectionId { app: id.name.clone(), number })
    }

    /// Returns the connection that `name` stands for, which may be disconnected.
    pub(super) fn named(
        &self,
        tenant: &TenantName,
        app: &CredentialName,
        name: &ConnectionName,
    ) -> Option<ConnectionId> {
        let number = self.roster_for(tenant, app, Some(name)).named(name)?;
        Some(ConnectionId { app: app.clone(), number })
    }

    /// Returns the connection to `app` that has a grant for `account`, which may be on trial, and its tenant.
    pub fn account_owner(&self, app: &CredentialName, account: &str) -> Option<(TenantName, Owner)> {
        let digest = account_key(app.as_str(), account);
        let credential = CredentialId::of(&self.resources.holder(&digest)?)?;
        let id = self.occupant(&credential)?;
        let tenant = credential.tenant?;
        // The name may have passed to another account since the first look at the cache.
        let entry = self.connection_entry(&tenant, &id)?;
        entry.account.as_ref().is_none_or(|own| *own == digest).then(|| (tenant, entry.owner(id)))
    }

    /// Returns the connection that `selector`, a name or an ID, stands for at one of `apps`.
    ///
    /// # Errors
    ///
    /// [`TenantError::NotFound`] if there is none, or it has been refused or deleted, and [`TenantError::Invalid`] if
    /// `selector` is malformed or is a name at several of the apps.
    pub fn select(&self, tenant: &TenantName, apps: &[CredentialName], selector: &str) -> Result<Owner, TenantError> {
        let mut ids: Vec<ConnectionId> = match Selector::parse(selector)? {
            Selector::Id(id) => apps.contains(&id.app).then_some(id).into_iter().collect(),
            Selector::Name(name) => apps.iter().filter_map(|app| self.named(tenant, app, &name)).collect(),
        };
        ids.sort();
        ids.dedup();
        if let [first, second, ..] = &ids[..] {
            return Err(TenantError::Invalid(format!(
                "the tenant has a connection `{selector}` to several apps: give its ID, such as `{first}` or `{second}`"
            )));
        }
        let owner = ids.pop().and_then(|id| {
            let entry = self.connection_entry(tenant, &id)?;
            (entry.trial.is_some() || !entry.loses_data()).then(|| entry.owner(id))
        });
        owner.ok_or_else(|| TenantError::NotFound(format!("connection `{selector}` of tenant `{tenant}`")))
    }

    /// Returns the tenant's connections to `app` that [are connected](Self::is_connected).
    pub fn connected(&self, tenant: &TenantName, app: &CredentialName) -> Vec<Owner> {
        let owners = self.roster(tenant, app).0.into_iter().filter_map(|(number, entry)| {
            let id = ConnectionId { app: app.clone(), number };
            self.is_connected(tenant, &id).then(|| entry.owner(id))
        });
        owners.collect()
    }

    /// Returns `true` if a connection has a grant that has been kept, and has not ended. Its schedules tick only then.
    ///
    /// A key that the API rejects still counts, because only a further request can show that it works again.
    pub fn is_connected(&self, tenant: &TenantName, id: &ConnectionId) -> bool {
        self.connection_entry(tenant, id).is_some_and(|entry| entry.state == ConnectionState::Connected)
            && self.grant_id(tenant, id).is_some_and(|credential| self.works(&credential))
    }

    /// Like [`Self::is_connected`], for a tenant's credential that is no connection's, because `name` was no app's when
    /// it was set.
    pub fn has_plain_credential(&self, tenant: &TenantName, name: &CredentialName) -> bool {
        let id = CredentialId::new(Some(tenant.clone()), name.clone());
        self.occupant(&id).is_none() && self.works(&id)
    }

    fn works(&self, id: &CredentialId) -> bool {
        let Ok(entry) = self.entry(id) else { return false };
        let app_version = Some(self.app_entry(id.name.as_str()).map_or(0, |app| app.resource.version));
        if *entry.works_with.lock() == app_version {
            return true;
        }
        // Only the answer is cached, so that the credentials of all tenants do not stay decrypted in memory.
        let Ok(document) = self.open(&entry) else { return false };
        // A key that the tenant has set under the app's name has passed neither the check nor the flows.
        if document.phase.is_some() || (document.is_tenant_defined && self.is_app(&id.name)) {
            return false;
        }
        if !can_expire(&document) {
            *entry.works_with.lock() = app_version;
        }
        document.state(self.env.now()) != CredentialState::NeedsAuthorization
    }

    /// Calls `read` under the cache's lock, if the tenant has a roster for `app`.
    pub(super) fn in_roster<T>(
        &self,
        tenant: &TenantName,
        app: &CredentialName,
        read: impl FnOnce(&IndexedRoster) -> Option<T>,
    ) -> Option<T> {
        self.resources.rosters(|rosters| read(rosters.get(tenant, app)?))
    }
}

fn can_expire(document: &Document) -> bool {
    document.oauth2().is_some() && !document.can_refresh()
}
