//! Stores a new grant in the connection that [`Roster::place`] chooses for it.
//!
//! The placement is decided on this host's cache, and the store checks it again. If another grant was faster, it is
//! decided anew.

use std::time::Duration;

use forebay_api::ConnectionCause;
use forebay_core::model::connection::{ConnectionId, ConnectionNumber, Identity, PlacementError, Roster, Transition};
use forebay_core::model::names::{ConnectionName, TenantName};
use forebay_platform::env;
use forebay_store::ResourceKey;
use serde_json::json;

use super::app_spec::AppKeys;
use super::apps::account_key;
use super::phases::SavedGrant;
use super::revealed::{Refusal, refused};
use super::template::Variables;
use super::{CredentialId, Credentials, Document, app_name};
use crate::TenantError;
use crate::entry::Entry;

/// Time for which a grant waits for the cleanup of its connection. A refusal would waste the customer's consent.
const CLEANUP_WAIT: Duration = Duration::from_secs(5);
const CLEANUP_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// What decides the connection of a document's new grant.
#[derive(Default)]
pub(super) struct Offer {
    /// The account that the provider has named with the grant.
    pub(super) account: Option<String>,
    /// Whether the grant is for the account that the name last had. It counts only if one of the two is unnamed.
    pub(super) is_same: bool,
    /// Whether the name has a grant that fits the app. Any other gives way to another account.
    pub(super) has_rival: bool,
    /// If connect flows are to try the grant, the one to restore if they refuse it.
    pub(super) previous: Option<SavedGrant>,
}

/// Where a document has been stored.
pub(super) struct Stored {
    pub(super) credential: CredentialId,
    pub(super) connection: Option<ConnectionId>,
}

/// Why a grant is not stored under the name that was asked for.
enum Obstacle {
    /// Its account is connected under this name.
    Elsewhere(ConnectionName),
    /// Its connection has yet to be cleaned up.
    Cleanup(ConnectionNumber),
    Refused(Refusal),
}

impl Offer {
    fn identity(&self, id: &CredentialId, roster: &Roster, variables: &Variables) -> Identity {
        let last = roster.named(&id.connection).map(|number| &roster.0[&number]);
        // `is_same` has been decided with the variables of the name's grant. Without one, only their digest is left.
        let has_moved = last.is_some_and(|last| last.occupied_name().is_none() && last.site != site(id, variables));
        let is_same = self.is_same && !has_moved;
        let Some(account) = &self.account else { return if is_same { Identity::Same } else { Identity::Other } };
        let digest = account_key(id.name.as_str(), account);
        let is_known = roster.0.values().any(|entry| entry.account.as_ref() == Some(&digest));
        let is_unnamed = last.is_some_and(|last| last.account.is_none());
        if is_same && is_unnamed && !is_known { Identity::Same } else { Identity::Named(digest) }
    }
}

/// Returns the digest of a grant's variables, if it has any.
pub(super) fn site(id: &CredentialId, variables: &Variables) -> Option<String> {
    (!variables.is_empty()).then(|| account_key(id.name.as_str(), &json!(variables).to_string()))
}

impl Credentials {
    /// Decides [`Offer::is_same`] for a grant that is to replace `old`, and of which the application has `stated` that.
    /// `app` says whether the grant names its account.
    ///
    /// Fails if the name is occupied, and nothing says that the accounts are the same or lets the host compare them.
    pub(super) fn is_same_account(
        &self,
        key: &ResourceKey,
        app: AppKeys<'_>,
        old: &Document,
        variables: &Variables,
        stated: Option<bool>,
    ) -> Result<bool, Refusal> {
        let stated = stated.or(app.same_account);
        let Some(client_id) = &old.client_id else { return Ok(stated == Some(true)) };
        if app.names_accounts && old.revealed.account.is_some() {
            return Ok(false);
        }
        // A variable names the customer's site or company, so another value is more than a new key.
        let has_moved = old.variables.iter().any(|(name, old)| variables.get(name).is_some_and(|new| new != old));
        if has_moved || stated == Some(false) {
            return if client_id == app.client_id { Err(Refusal::AccountMismatch) } else { Ok(false) };
        }
        let stored = self.app_entry(app_name(key)).and_then(|entry| self.active(&entry));
        let is_presumed = app.account.is_none() && stored.is_ok_and(|stored| stored.document.presumes_renewal);
        if stated.is_some() || is_presumed { Ok(true) } else { Err(Refusal::SameAccountNeeded) }
    }

    /// Fails if it is already clear that a grant would be refused, so that nobody is asked for one.
    pub(super) fn expect_grant(
        &self,
        id: &CredentialId,
        app: AppKeys<'_>,
        old: &Document,
        variables: &Variables,
        stated: Option<bool>,
    ) -> Result<(), TenantError> {
        self.is_same_account(&id.key(), app, old, variables, stated).map(drop).map_err(refused)
    }

    /// Atomically stores the document that `build` makes of the latest version of the credential `id`.
    ///
    /// If that comes with an offer whose account is connected under another name, `build` is called for that one.
    pub(super) async fn store_document<E: From<TenantError>>(
        &self,
        id: &CredentialId,
        build: impl Fn(&CredentialId, Option<&Entry>) -> Result<(Document, Option<Offer>), E>,
        refuse: impl Fn(Refusal) -> E,
    ) -> Result<Stored, E> {
        let mut credential = id.clone();
        let mut deadline = None;
        loop {
            let key = credential.key();
            let mut placed = Ok(None);
            let decide = |entry: Option<&Entry>| {
                let (mut document, offer) = build(&credential, entry)?;
                placed = match credential.tenant.as_ref().zip(offer) {
                    Some((tenant, offer)) => self.place(tenant, &credential, &mut document, offer).map(Some),
                    None => Ok(None),
                };
                Ok::<_, E>(if placed.is_ok() { Some(self.seal(&key, &document)?) } else { None })
            };
            self.resources.try_update(&key, decide).await?;
            let connection_id = |number| ConnectionId { app: id.name.clone(), number };
            match placed {
                Ok(number) => return Ok(Stored { credential, connection: number.map(connection_id) }),
                Err(Obstacle::Refused(refusal)) => return Err(refuse(refusal)),
                Err(_) if deadline.is_some_and(env::has_passed) => return Err(refuse(Refusal::Busy)),
                Err(Obstacle::Elsewhere(name)) => credential.connection = name,
                Err(Obstacle::Cleanup(number)) => {
                    // The background job may have many others to do first.
                    if let Some(tenant) = &id.tenant
                        && !self.clean_up(tenant, &connection_id(number)).await?
                    {
                        env::sleep(CLEANUP_RETRY_INTERVAL).await;
                    }
                }
            }
            deadline = deadline.or(Some(env::deadline(CLEANUP_WAIT)));
        }
    }

    /// Puts the grant of `document` on trial, and keeps it at once if no flow tries it.
    fn place(
        &self,
        tenant: &TenantName,
        id: &CredentialId,
        document: &mut Document,
        offer: Offer,
    ) -> Result<ConnectionNumber, Obstacle> {
        let mut roster = self.roster(tenant, &id.name);
        let identity = offer.identity(id, &roster, &document.variables);
        // Without its cleanups, the roster is busy only with other grants.
        let unclean: Vec<ConnectionNumber> =
            roster.0.iter().filter(|(_, entry)| entry.needs_cleanup).map(|(number, _)| *number).collect();
        for entry in roster.0.values_mut() {
            entry.needs_cleanup = false;
        }
        if !offer.has_rival
            && roster.place(&id.connection, &identity) == Err(PlacementError::AccountMismatch)
            && let Some(occupant) = self.occupant(id)
            && roster.apply(occupant.number, &Transition::Disconnect).is_ok()
        {
            document.transitions.push((occupant.number, Transition::Disconnect));
        }
        let placement = roster.place(&id.connection, &identity).map_err(|error| {
            Obstacle::Refused(match error {
                PlacementError::AccountMismatch => Refusal::AccountMismatch,
                PlacementError::Busy => Refusal::Busy,
                PlacementError::TooMany => Refusal::TooManyConnections,
            })
        })?;
        let number = placement.number;
        if placement.name != id.connection {
            return Err(Obstacle::Elsewhere(placement.name));
        }
        if unclean.contains(&number) {
            return Err(Obstacle::Cleanup(number));
        }
        document.number = Some(number);
        document.transitions.push((number, Transition::Begin { name: placement.name, identity }));
        if !offer.previous.is_some_and(|previous| self.begin_connecting(id, document, previous)) {
            self.keep_grant(id, document);
        }
        Ok(number)
    }

    /// Keeps the grant that is on trial, and notes for the notification whether it replaces another account.
    pub(super) fn keep_grant(&self, id: &CredentialId, document: &mut Document) {
        let Some((tenant, number)) = id.tenant.as_ref().zip(document.number) else { return };
        let replaces = self.roster_for(tenant, &id.name, Some(&id.connection)).0.keys().any(|other| *other != number);
        document.grant_outcome =
            Some(if replaces { ConnectionCause::AccountChanged } else { ConnectionCause::Connected });
        let is_named = document
            .transitions
            .iter()
            .any(|(_, transition)| matches!(transition, Transition::Begin { identity: Identity::Named(_), .. }));
        document.transitions.push((number, Transition::Keep));
        document.transitions.extend(site(id, &document.variables).map(|site| (number, Transition::Locate(site))));
        if !is_named {
            self.identify(&id.key(), document);
        }
    }

    /// Gives the document's account to its connection, if that has none and no other connection has this one.
    pub(super) fn identify(&self, key: &ResourceKey, document: &mut Document) {
        let Some((id, number)) = CredentialId::of(key).zip(document.number) else { return };
        // The account in any other credential does not come from a party that the operator trusts.
        if !document.is_connection() {
            return;
        }
        let Some((tenant, account)) = id.tenant.as_ref().zip(document.revealed.account.as_ref()) else { return };
        let digest = account_key(id.name.as_str(), account);
        let is_new = self.in_roster(tenant, &id.name, |roster| {
            let entries = &roster.all.0;
            let is_unnamed = entries.get(&number)?.account.is_none();
            Some(is_unnamed && entries.values().all(|entry| entry.account.as_ref() != Some(&digest)))
        });
        if is_new == Some(true) {
            document.transitions.push((number, Transition::Identify(digest)));
        }
    }
}
