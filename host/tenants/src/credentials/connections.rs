//! The status of a connection, and the notifications that tell the application about its changes.
//!
//! A connection is *rejected* if the customer has to connect again. Its document records whether the application was
//! last told so. Every write compares that record with the present status, and stores a notification in the same commit
//! if they differ. Writes are compare-and-swaps, so only one host reports each change. The store itself reports
//! removals.
//!
//! A token that expires and an app that changes alter the status without any write. Every host therefore scans for such
//! connections, and rewrites their documents. A crash loses nothing, because the next scan finds the same difference.
//!
//! Rewriting an app's connections together with the app would make that transaction unbounded. Hosts with different
//! keys or clocks must not contradict each other forever, so one that cannot decrypt the app assumes the status that
//! was last reported, and only a new grant undoes an expiry.

use std::sync::Arc;
use std::time::Duration;

use forebay_api::{Connection, ConnectionCause, ConnectionStatus, CredentialState};
use forebay_core::model::connection::{ConnectionEntry, ConnectionId, ConnectionState, Transition};
use forebay_core::model::names::{CredentialName, SecretName, TenantName};
use forebay_core::model::tenant::TenantState;
use forebay_core::model::time::Timestamp;
use forebay_platform::env;
use forebay_store::{CONNECTION_KIND, ConnectionChange, ResourceKey};
use tokio::time::timeout_at;

use super::lookup::Selector;
use super::{CredentialId, Credentials, Document, app_name};
use crate::TenantError;
use crate::entry::Entry;
use crate::resources::{CREDENTIAL_KIND, Listing};

/// Interval at which all connections are checked, which finds the expired tokens that no request has needed.
const SCAN_INTERVAL: Duration = Duration::from_secs(3_600);
/// Time after which a check is repeated if the store has failed.
const SCAN_RETRY_INTERVAL: Duration = Duration::from_secs(10);

pub(super) fn unknown_connection(tenant: &TenantName, app: &CredentialName, selector: &str) -> TenantError {
    TenantError::NotFound(format!("the connection `{selector}` of tenant `{tenant}` to `{app}`"))
}

/// Describes the connection of an entry, if it has its data but no grant.
fn describe_removed(entry: &Entry) -> Option<Connection> {
    let id: ConnectionId = entry.resource.key.name.parse().ok()?;
    let connection: ConnectionEntry = entry.parse().ok()?;
    if connection.occupied_name().is_some() || connection.loses_data() {
        return None;
    }
    Some(Connection {
        tenant: entry.resource.key.tenant.clone()?,
        app: id.app.clone(),
        id: Some(id),
        name: connection.name,
        status: ConnectionStatus::Removed,
        cause: None,
        error: None,
        account: None,
        label: None,
        api_url: None,
        runs: Vec::new(),
        connected_at: None,
        changed_at: entry.resource.changed_at,
    })
}

impl Credentials {
    /// Describes a connection without its secrets.
    ///
    /// # Errors
    ///
    /// [`TenantError::NotFound`] if the tenant has no connection of that name, and [`TenantError::Conflict`] if this
    /// host cannot decrypt it.
    pub fn connection(&self, id: &CredentialId) -> Result<Connection, TenantError> {
        let key = id.key();
        let Some(tenant) = &id.tenant else { return Err(TenantError::NotFound("a shared connection".to_owned())) };
        let not_found = || TenantError::NotFound(format!("the connection of tenant `{tenant}` to `{}`", id.name));
        if self.is_being_erased(tenant) {
            return Err(not_found());
        }
        let entry = self.resources.get(&key).ok_or_else(not_found)?;
        let mut document: Document = self.keyring.open(&entry)?;
        if !document.is_connection() {
            return Err(not_found());
        }
        let (status, cause) = match (&document.phase, self.rejection(&key, &document)) {
            (Some(phase), _) => (phase.status(), None),
            (None, Some(cause)) => (ConnectionStatus::Rejected, Some(cause)),
            (None, None) => (ConnectionStatus::Ready, None),
        };
        let (_, mut error) = self.condition(&key, &mut document);
        if let Some(failure) = &document.failure {
            let failure = format!("the last grant was not kept: {}", failure.detail());
            error = Some(error.map_or_else(|| failure.clone(), |error| format!("{error}; {failure}")));
        }
        Ok(Connection {
            tenant: tenant.clone(),
            app: id.name.clone(),
            id: self.occupant(id),
            name: id.connection.clone(),
            status,
            cause,
            error,
            account: document.revealed.account,
            label: document.revealed.label,
            api_url: document.revealed.api_url,
            runs: document.phase.map(|phase| phase.runs().to_vec()).unwrap_or_default(),
            connected_at: document.authorized_at.map(Timestamp::from_millis),
            changed_at: entry.resource.changed_at,
        })
    }

    /// Describes the connection to `app` that `selector`, a name or an ID, stands for. It may have been removed.
    ///
    /// # Errors
    ///
    /// As for [`Self::connection`], and [`TenantError::Invalid`] if `selector` is malformed.
    pub fn find_connection(
        &self,
        tenant: &TenantName,
        app: &CredentialName,
        selector: &str,
    ) -> Result<Connection, TenantError> {
        let (credential, id) = self.locate(tenant, app, selector)?;
        if let Some(credential) = credential {
            return self.connection(&credential);
        }
        if self.is_being_erased(tenant) {
            return Err(unknown_connection(tenant, app, selector));
        }
        let entry =
            id.and_then(|id| self.resources.get(&ResourceKey::new(CONNECTION_KIND, Some(tenant), &id.to_string())));
        entry.and_then(|entry| describe_removed(&entry)).ok_or_else(|| unknown_connection(tenant, app, selector))
    }

    /// Makes a route's secret end with the grant of the connection `id`.
    ///
    /// # Errors
    ///
    /// [`TenantError::Conflict`] if that has no grant any more, and [`TenantError::Store`] if the store fails.
    pub async fn attach_route_secret(
        &self,
        tenant: &TenantName,
        id: &ConnectionId,
        name: &SecretName,
    ) -> Result<(), TenantError> {
        self.resources.sync().await?;
        if self.connection_entry(tenant, id).is_some_and(|entry| entry.route_secrets.contains(name)) {
            return Ok(());
        }
        let register = Transition::Register(name.clone());
        if !self.resources.store.resources().transition(tenant, id, register, self.env.now()).await? {
            return Err(TenantError::Conflict(format!("connection `{id}` has been disconnected")));
        }
        Ok(self.resources.sync().await?)
    }

    /// Returns the credential under which a new grant is offered for `selector`, a name or an ID.
    ///
    /// # Errors
    ///
    /// [`TenantError::Invalid`] if `selector` is malformed, and [`TenantError::NotFound`] for the ID of a connection
    /// that has no name any more.
    pub fn slot(&self, tenant: &TenantName, app: &CredentialName, selector: &str) -> Result<CredentialId, TenantError> {
        let connection = match Selector::parse(selector)? {
            Selector::Name(name) => Some(name),
            Selector::Id(id) if id.app != *app => None,
            Selector::Id(id) => self.connection_entry(tenant, &id).and_then(|entry| {
                let occupied = entry.occupied_name().cloned();
                occupied.or((entry.state == ConnectionState::Disconnected).then_some(entry.name))
            }),
        };
        let connection = connection.ok_or_else(|| unknown_connection(tenant, app, selector))?;
        Ok(CredentialId { tenant: Some(tenant.clone()), name: app.clone(), connection })
    }

    /// Lists the connections that have been disconnected or replaced, and still have their data. The names in `listing`
    /// are their IDs.
    pub fn removed_connections(&self, app: Option<&CredentialName>, listing: &Listing) -> Vec<Connection> {
        self.resources.page(CONNECTION_KIND, listing, |entry| {
            let is_selected = app.is_none_or(|app| app_name(&entry.resource.key) == app.as_str());
            let removed = if is_selected { describe_removed(entry) } else { None };
            removed.filter(|connection| !self.is_being_erased(&connection.tenant))
        })
    }

    /// Returns the credential and the connection that `selector` stands for at `app`. Either can exist alone.
    pub(super) fn locate(
        &self,
        tenant: &TenantName,
        app: &CredentialName,
        selector: &str,
    ) -> Result<(Option<CredentialId>, Option<ConnectionId>), TenantError> {
        Ok(match Selector::parse(selector)? {
            Selector::Id(id) if id.app == *app => (self.grant_id(tenant, &id), Some(id)),
            Selector::Id(_) => (None, None),
            Selector::Name(connection) => {
                let credential = CredentialId { tenant: Some(tenant.clone()), name: app.clone(), connection };
                let id = self.occupant(&credential).or_else(|| self.named(tenant, app, &credential.connection));
                (self.exists(&credential).then_some(credential), id)
            }
        })
    }

    /// The removal of its connections was reported when a tenant was deleted, so they must not be shown any more.
    fn is_being_erased(&self, tenant: &TenantName) -> bool {
        self.resources.tenants().get(tenant).is_some_and(|tenant| tenant.state == TenantState::Deleting)
    }

    /// Checks that `id` is a connection, or can become one.
    ///
    /// # Errors
    ///
    /// [`TenantError::Conflict`] if the tenant has a credential of that name.
    pub fn check_connectable(&self, id: &CredentialId) -> Result<(), TenantError> {
        let Some(entry) = self.resources.get(&id.key()) else { return Ok(()) };
        if self.keyring.open::<Document>(&entry)?.is_connection() {
            return Ok(());
        }
        Err(TenantError::Conflict(format!(
            "`{}` is a credential of the tenant, and not a connection: see `forebay credential show {}`",
            id.name,
            id.cli_arguments()
        )))
    }

    /// Returns why the customer has to connect again, or `None` if the connection works.
    fn rejection(&self, key: &ResourceKey, document: &Document) -> Option<ConnectionCause> {
        // The client ID is stored with a grant. Without one, the connect flows have refused the only grant.
        if document.client_id.is_none() {
            return Some(ConnectionCause::NotKept);
        }
        // A host that lacks the app's encryption key must not contradict those that have it.
        if self.app_entry(app_name(key)).is_ok_and(|app| self.active(&app).is_err()) {
            return document.reported_rejection;
        }
        let mut document = document.clone();
        if self.resolve(key, &mut document).is_err() {
            return Some(ConnectionCause::AppChanged);
        }
        if document.can_refresh() {
            return None;
        }
        if document.state(self.env.now()) == CredentialState::NeedsAuthorization {
            return Some(if document.session.is_revoked { ConnectionCause::Revoked } else { ConnectionCause::Expired });
        }
        // Only a new grant ends a reported expiry. Otherwise, a host whose clock is behind would report a recovery.
        if document.reported_rejection == Some(ConnectionCause::Expired) && document.grant_outcome.is_none() {
            return Some(ConnectionCause::Expired);
        }
        // This is set once the provider's API has rejected the key or token several times in a row.
        document.session.is_rejected.then_some(ConnectionCause::KeyRejected)
    }

    /// Returns the change that has to be reported when `document` is stored, and records in it that this has been done.
    pub(super) fn take_change(&self, key: &ResourceKey, document: &mut Document) -> Option<ConnectionChange> {
        // Nothing is reported while the connect or disconnect flows run. Their result is reported when they end.
        if !document.is_connection() || document.phase.is_some() {
            return None;
        }
        let rejection = self.rejection(key, document);
        let outcome = document.grant_outcome.take();
        // The outcome of a new grant is always reported. Otherwise only a change between ready and rejected is.
        if outcome.is_none() && rejection.is_some() == document.reported_rejection.is_some() {
            return None;
        }
        document.reported_rejection = rejection;
        Some(match (rejection, outcome) {
            (Some(_), Some(ConnectionCause::NotKept)) => ConnectionChange::Rejected(ConnectionCause::NotKept),
            (Some(cause), _) => ConnectionChange::Rejected(cause),
            (None, outcome) => ConnectionChange::Ready(outcome.unwrap_or(ConnectionCause::Recovered)),
        })
    }

    /// Returns the document of `entry` if it is a connection with a change that has not been reported.
    fn unreported(&self, entry: &Entry) -> Option<Document> {
        let document: Document = self.keyring.open(entry).ok()?;
        self.take_change(&entry.resource.key, &mut document.clone())?;
        Some(document)
    }

    /// Reports the change of a connection that no write has caused, unless another host has.
    pub(super) async fn report_change(&self, key: &ResourceKey) -> Result<(), TenantError> {
        self.resources
            .update(key, |entry| match entry.and_then(|entry| self.unreported(entry)) {
                // Sealing adds the notification to the write.
                Some(document) => self.seal(key, &document).map(Some),
                None => Ok(None),
            })
            .await
    }

    /// Reports such changes for the connections to `apps`, or for all connections.
    pub(super) async fn report_changes(&self, apps: Option<&[String]>) -> Result<(), TenantError> {
        let entries = self.resources.page(CREDENTIAL_KIND, &Listing::ALL, |entry| {
            let key = &entry.resource.key;
            let is_selected =
                key.tenant.is_some() && apps.is_none_or(|apps| apps.iter().any(|app| app == app_name(key)));
            if is_selected { Some(Arc::clone(entry)) } else { None }
        });
        for entry in entries {
            if self.unreported(&entry).is_some() {
                self.report_change(&entry.resource.key).await?;
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Checks all connections at the start and then hourly, and those of an app when that changes. Never returns.
    pub(super) async fn watch_connections(&self) {
        let mut revision = 0;
        let mut scan_at = env::deadline(Duration::ZERO);
        loop {
            let mut apps = self.resources.changed_apps(&mut revision);
            if env::has_passed(scan_at) {
                apps = None;
                scan_at = env::deadline(SCAN_INTERVAL);
            }
            if let Err(error) = self.report_changes(apps.as_deref()).await {
                tracing::warn!(%error, "failed to report the change of a connection; will retry");
                scan_at = env::deadline(SCAN_RETRY_INTERVAL);
            }
            self.learning_due.notify_one();
            _ = timeout_at(scan_at, self.resources.app_changed.notified()).await;
        }
    }
}
