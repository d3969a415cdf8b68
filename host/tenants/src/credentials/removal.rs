//! Removes a credential or the grant of a connection, and revokes it at the provider.
//!
//! Some providers revoke all grants of a customer at once, so a late revocation could end the next one. A removal
//! therefore first stores [`Stage::Revoking`]. Only the host that has stored it revokes the grant, and no new consent
//! is accepted until that host has finished. The commit that then deletes the credential disconnects its connection.

use std::time::Duration;

use forebay_api::{Connection, ConnectionStatus, OAuth2Spec};
use forebay_core::model::connection::Transition;
use forebay_core::model::names::{CredentialName, TenantName};
use forebay_core::model::url;
use forebay_platform::env;
use forebay_store::{CancelMode, ResourceKey, ResourceOp};
use metrics::counter;
use tokio::time::timeout;

use super::app_spec::AppSpec;
use super::apps::account_key;
use super::connections::unknown_connection;
use super::phases::{Decision, ENDED_PHASES, Phase, PhaseKind, Stage};
use super::refresh::{self, Session};
use super::{CredentialId, Credentials, Document, app_name, oauth};
use crate::TenantError;
use crate::entry::Entry;

/// Time allowed for revoking a grant at the provider, and before that for a running refresh to end.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(5);
const REFRESH_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which a revocation is presumed abandoned.
const REVOKE_LEASE: Duration = Duration::from_secs(15);

/// Whether removing a connection waits for flows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removal {
    /// The `on_disconnect` flows run first.
    Orderly,
    /// No flow is started, and those that are running are cancelled. An app is removed even if it has connections.
    Forced,
}

/// What becomes of the data of a connection that is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Data {
    /// It stays, and the connection's work waits for the account to connect again.
    Keep,
    /// It is erased after the disconnect, and the connection's work ends.
    Erase,
}

impl Document {
    fn purge(&self) -> ResourceOp {
        if self.is_erased { ResourceOp::Erase } else { ResourceOp::Purge }
    }
}

fn is_same_provider(client: &OAuth2Spec, other: &OAuth2Spec) -> bool {
    let urls = [
        (Some(&client.token_url), Some(&other.token_url)),
        (client.authorize_url.as_ref(), other.authorize_url.as_ref()),
    ];
    urls.into_iter().any(|(own, other)| {
        own.zip(other).is_some_and(|(own, other)| url::split_origin(own).0 == url::split_origin(other).0)
    })
}

impl Credentials {
    /// Removes a credential, and revokes its grant. A connection that has flows to run only starts to disconnect.
    ///
    /// # Errors
    ///
    /// [`TenantError::NotFound`] if there is no such credential, and [`TenantError::Conflict`] for the orderly removal
    /// of an app that has connections. After [`TenantError::Store`], the removal may have begun anyway. A provider's
    /// failure to revoke the grant is not an error.
    pub async fn remove(&self, id: &CredentialId, removal: Removal) -> Result<(), TenantError> {
        self.resources.sync().await?;
        // Without its plaintext, a credential can be neither used by flows nor revoked, so it is just deleted.
        if self.keyring.open::<Document>(&*self.entry(id)?).is_err() {
            return self.resources.purge(&id.key()).await;
        }
        if removal == Removal::Orderly && id.tenant.is_none() && self.is_app(&id.name) && self.has_connections(&id.name)
        {
            let message = format!("app `{}` has connections: disconnect them first, or force its removal", id.name);
            return Err(TenantError::Conflict(message));
        }
        self.transition(id, |document| self.begin_removal(id, document, removal)).await.map(drop)
    }

    /// Like [`Self::remove`], for the connection to `app` that `selector` stands for. Returns what has become of it.
    ///
    /// # Errors
    ///
    /// As for [`Self::find_connection`] and [`Self::remove`]. One that is already removed is found only to be erased.
    pub async fn remove_connection(
        &self,
        tenant: &TenantName,
        app: &CredentialName,
        selector: &str,
        removal: Removal,
        data: Data,
    ) -> Result<Connection, TenantError> {
        self.resources.sync().await?;
        let (credential, id) = self.locate(tenant, app, selector)?;
        // Without its plaintext, only its unique key shows that a credential is a connection's.
        let is_unreadable =
            |entry: &Entry| entry.resource.unique_key.is_some() && self.keyring.open::<Document>(entry).is_err();
        if removal == Removal::Forced
            && let Some(credential) = &credential
            && is_unreadable(&*self.entry(credential)?)
        {
            self.resources.purge(&credential.key()).await?;
        } else if credential.is_none() && data == Data::Keep {
            return Err(unknown_connection(tenant, app, selector));
        }
        let mut last = self.find_connection(tenant, app, selector)?;
        if last.status != ConnectionStatus::Removed
            && let Some(credential) = credential
        {
            let decide = |document: &mut Document| {
                // The name may have passed to another account meanwhile.
                if self.occupant(&credential).is_some_and(|occupant| Some(occupant) != last.id) {
                    return Decision::Keep;
                }
                let was_erased = document.is_erased;
                document.is_erased |= data == Data::Erase;
                match self.begin_removal(&credential, document, removal) {
                    Decision::Keep if document.is_erased != was_erased => Decision::Save,
                    decision => decision,
                }
            };
            self.transition(&credential, decide).await?;
            match self.connection(&credential) {
                Err(TenantError::NotFound(_)) => {}
                result => return result,
            }
        }
        // A connection that had a grant has been deleted with that.
        if data == Data::Erase
            && let Some(id) = id
            && self.connection_entry(tenant, &id).is_some_and(|entry| !entry.loses_data())
        {
            if !self.resources.store.resources().transition(tenant, &id, Transition::Delete, self.env.now()).await? {
                return Err(TenantError::Conflict(format!("connection `{id}` has been connected again meanwhile")));
            }
            self.resources.sync().await?;
            last.id = Some(id);
        }
        Ok(Connection { status: ConnectionStatus::Removed, cause: None, runs: Vec::new(), ..last })
    }

    /// Decides how a removal starts, which depends on the phase that the credential is in.
    fn begin_removal(&self, id: &CredentialId, document: &mut Document, removal: Removal) -> Decision {
        match (document.phase.as_mut().map(|phase| &mut phase.stage), removal) {
            (None, Removal::Orderly) => self.begin_disconnecting(id, document),
            (Some(Stage::Connecting { then_disconnect, .. }), Removal::Orderly) => {
                *then_disconnect = true;
                Decision::Save
            }
            (Some(Stage::Connecting { previous, .. }), Removal::Forced) => {
                // The new grant has not been kept, so it is the previous one that gets revoked.
                std::mem::take(previous).restore(document);
                Decision::Remove
            }
            (Some(Stage::Disconnecting), Removal::Orderly) | (Some(Stage::Revoking), _) => Decision::Keep,
            (None | Some(Stage::Disconnecting), Removal::Forced) => Decision::Remove,
        }
    }

    pub(super) fn begin_disconnecting(&self, id: &CredentialId, document: &mut Document) -> Decision {
        let has_connected = document.is_connection() && document.client_id.is_some();
        if has_connected && (self.flow_check.read())(id, PhaseKind::Disconnecting) {
            document.phase = Some(self.new_phase(Stage::Disconnecting));
            document.transitions.extend(document.number.map(|number| (number, Transition::Leave)));
            return Decision::Save;
        }
        Decision::Remove
    }

    /// Takes over from a host that has not finished revoking a grant in time.
    ///
    /// # Errors
    ///
    /// [`TenantError::Conflict`] if the credential cannot be decrypted. After [`TenantError::Store`], the grant may
    /// have been revoked anyway.
    pub async fn resume_revoking(&self, id: &CredentialId) -> Result<(), TenantError> {
        if !self.is_abandoned(id) {
            return Ok(());
        }
        // The check is repeated on the latest version, in case another host has just taken over.
        self.transition(id, |document| match &document.phase {
            Some(Phase { stage: Stage::Revoking, .. }) if self.is_abandoned(id) => Decision::Remove,
            _ => Decision::Keep,
        })
        .await
        .map(drop)
    }

    /// Returns `true` if the credential has not changed for [`REVOKE_LEASE`].
    fn is_abandoned(&self, id: &CredentialId) -> bool {
        self.entry(id).is_ok_and(|entry| self.resources.unchanged_for(&entry) >= REVOKE_LEASE)
    }

    /// Atomically applies `decide` to the latest version of a credential. Returns `false` if there is none.
    pub(super) async fn transition(
        &self,
        id: &CredentialId,
        mut decide: impl FnMut(&mut Document) -> Decision,
    ) -> Result<bool, TenantError> {
        let key = id.key();
        let mut exists = false;
        let mut marked = None;
        let apply = |entry: Option<&Entry>| {
            // This runs again after a lost compare-and-swap, and only the last attempt counts.
            exists = entry.is_some();
            marked = None;
            let Some(entry) = entry else { return Ok(None) };
            let mut document: Document = self.keyring.open(entry)?;
            match decide(&mut document) {
                Decision::Keep => return Ok(None),
                Decision::Save => {}
                Decision::Remove => {
                    let runs = document.phase.take().and_then(|phase| phase.runs);
                    // The deletion refuses a grant that is on trial, and has to find its connection for that.
                    document.transitions.retain(|(_, transition)| *transition != Transition::Refuse);
                    // `Stage::Revoking` is skipped if there is no run to cancel, no grant to keep first and no token to
                    // revoke.
                    if runs.is_none()
                        && document.transitions.is_empty()
                        && !self.prepare_revocation(&key, &mut document)
                    {
                        return Ok(Some(document.purge()));
                    }
                    document.phase = Some(Phase { runs, ..self.new_phase(Stage::Revoking) });
                    marked = Some(document.clone());
                }
            }
            self.seal(&key, &document).map(Some)
        };
        self.resources.update(&key, apply).await?;
        // During a hold, the credential stays in `Stage::Revoking`, and `resume_revoking` continues after the release.
        if let Some(document) = marked
            && !self.resources.tenants().is_on_hold()
        {
            self.revoke_and_purge(&key, document).await?;
        }
        Ok(exists)
    }

    /// Resolves the document, and returns `true` if it has tokens that can be revoked without harm.
    fn prepare_revocation(&self, key: &ResourceKey, document: &mut Document) -> bool {
        (document.session.refresh_token.is_some() || document.session.access_token.is_some())
            && self.resolve(key, document).is_ok()
            && document.oauth2().is_some_and(|client| client.revoke_url.is_some())
            && !self.may_end_others(key, document)
    }

    /// Returns `true` if revoking the grant ends all of its account, and another connection to the provider may have
    /// that account.
    fn may_end_others(&self, key: &ResourceKey, document: &Document) -> bool {
        // A tenant's own client belongs to none of the operator's projects.
        let Some(client) = document.oauth2().filter(|client| client.revoke_ends_account && !document.is_tenant_defined)
        else {
            return false;
        };
        self.apps().into_iter().any(|(name, app)| {
            let AppSpec::Consent(other) = app else { return false };
            let is_own_app = document.is_connection() && name.as_str() == app_name(key);
            let is_comparable = is_own_app || (other.account.is_some() && other.account == client.account);
            let account = if is_comparable { document.revealed.account.as_ref() } else { None };
            let digest = account.map(|account| account_key(name.as_str(), account));
            (is_own_app || is_same_provider(client, &other))
                && self.resources.rosters(|rosters| {
                    rosters.granted(&name).any(|(tenant, entry)| {
                        let is_other = entry
                            .occupied_name()
                            .is_some_and(|connection| ResourceKey::credential(Some(tenant), &name, connection) != *key);
                        is_other && (digest.is_none() || entry.account.is_none() || entry.account == digest)
                    })
                })
        })
    }

    /// Cancels the runs of a credential in [`Stage::Revoking`], revokes its grant, and finally deletes it.
    async fn revoke_and_purge(&self, key: &ResourceKey, mut document: Document) -> Result<(), TenantError> {
        let Some(Phase { id, runs, .. }) = document.phase.take() else { return Ok(()) };
        if let Some(runs) = runs {
            self.resources.store.runs().cancel(runs, CancelMode::Force, self.env.now()).await?;
        }
        if document.session.phase == refresh::Phase::Refreshing
            && let Ok(Some(session)) = timeout(REVOKE_TIMEOUT, self.refreshed_session(key, &id)).await
        {
            document.session = session;
        }
        if self.prepare_revocation(key, &mut document)
            && let Some(client) = document.oauth2()
        {
            let access = document.session.access_token.as_ref().map(|token| token.value.as_str());
            let refresh = document.session.refresh_token.as_deref();
            let revocation = oauth::revoke(self.caller(key, &document), client, access, refresh);
            let error = match timeout(REVOKE_TIMEOUT, revocation).await {
                Ok(result) => result.err().map(|error| error.to_string()),
                Err(_) => Some("the provider did not respond in time".to_owned()),
            };
            if let Some(error) = &error {
                tracing::warn!(name = key.name, tenant = ?key.tenant, error, "failed to revoke a grant");
            }
            let outcome = if error.is_some() { "failed" } else { "ok" };
            counter!(ENDED_PHASES, "phase" => "revoking", "outcome" => outcome).increment(1);
        }
        self.resources
            .update(key, |entry| {
                let Some(entry) = entry else { return Ok(None) };
                let current: Document = self.keyring.open(entry)?;
                // If another host has taken over meanwhile, the phase has another ID, and that host deletes it.
                Ok(current.is_in_phase(&id).then(|| current.purge()))
            })
            .await
    }

    /// Waits for the refresh that is running during `phase`, because it may replace the token that is to be revoked.
    async fn refreshed_session(&self, key: &ResourceKey, phase: &str) -> Option<Session> {
        loop {
            self.resources.sync().await.ok()?;
            let document = self.keyring.open::<Document>(&*self.resources.get(key)?).ok()?;
            if document.session.phase != refresh::Phase::Refreshing {
                return document.is_in_phase(phase).then_some(document.session);
            }
            env::sleep(REFRESH_POLL_INTERVAL).await;
        }
    }
}
