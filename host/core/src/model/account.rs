//! Ties runs and messages to [connections](super::connection), and so decides whose data they see.
//!
//! Work gets an [`AccountStamp`] when it is stored, and passes it on to whatever it causes. A stamp only ever gains
//! bindings, so work never reaches another account than the one that it began with.
//!
//! A run stores records and state in its [own scope](AccountStamp::scope). The tenant and its connections named
//! `default` are one *household*: they also read each other's scopes, and share ordering lanes and timers. A program
//! with one connection to each app therefore need not know of scopes. Any other connection is on its own.
//!
//! The account is known before anything is stored, and each row has the scope of its writer, so refusing a grant undoes
//! nothing: its scope is deleted. A run of the tenant reads several scopes instead of taking that of "the" connection,
//! which would lose it its own data whenever that connection changed.
//!
//! A first connection derives its dedup keys, idempotency keys and seeds as the tenant does, because others have stored
//! those digests, and connections from earlier formats must keep them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::connection::{
    AccountError, AppAccounts, Choice, ConnectionEntry, ConnectionId, ConnectionNumber, Owner, Roster, StorageScope,
};
use super::names::{ConnectionName, CredentialName};

/// Number of connections that the requests of one run can name. Each is a part of its stamp.
pub const NAMED_CONNECTIONS_MAX: usize = 64;

/// A tenant's [`AppAccounts`], by app.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accounts(pub BTreeMap<CredentialName, AppAccounts>);

impl Accounts {
    /// Returns the stamp of work that begins now, and that no other work has caused.
    pub fn stamp(&self, owner: Option<Owner>) -> AccountStamp {
        AccountStamp { owner, ..AccountStamp::default() }.completed(self)
    }
}

/// Why a request cannot be bound to a connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BindError {
    /// It names none, and the tenant has several.
    #[error("the tenant has several connections to `{0}`: name one")]
    Ambiguous(CredentialName),
    /// No connection has that name.
    #[error("the tenant has no connection `{1}` to `{0}`")]
    Unknown(CredentialName, ConnectionName),
    /// The run has named [`NAMED_CONNECTIONS_MAX`] others.
    #[error("a run's requests can name at most {NAMED_CONNECTIONS_MAX} connections: start a child for each instead")]
    TooMany,
}

/// One way in which an [`AccountStamp`] ties work to a connection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum AccountBinding {
    /// The connection owns the work.
    Owner(Owner),
    /// Requests use it if they name none, or have given its ID.
    Unnamed(ConnectionId),
    /// Requests use it if they give this name.
    Named(ConnectionId, ConnectionName),
}

impl AccountBinding {
    /// Returns the ID of the connection.
    pub fn connection(&self) -> &ConnectionId {
        match self {
            Self::Owner(Owner { connection, .. }) | Self::Unnamed(connection) | Self::Named(connection, _) => {
                connection
            }
        }
    }

    /// Returns `true` if the connection, whose entry this is, has ended, has lost the name by which it was bound, or
    /// refuses the work that it owns. Being disconnected is none of these.
    pub fn is_stale(&self, entry: &ConnectionEntry) -> bool {
        match self {
            Self::Owner(owner) => entry.has_ended() || entry.check(owner) == Err(AccountError::Changed),
            Self::Unnamed(_) => entry.has_ended(),
            Self::Named(_, name) => !entry.answers_to(name),
        }
    }
}

/// The connections of a run or message.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccountStamp {
    /// `None` for the tenant's own work.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
    /// Its bindings at the apps other than its owner's.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub apps: BTreeMap<CredentialName, AppAccounts>,
    /// The connections that its requests have named, by the name or ID that they gave.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub named: BTreeMap<CredentialName, BTreeMap<String, ConnectionNumber>>,
}

impl AccountStamp {
    /// Returns the stamp if it has to be stored. A missing stamp stands for the default one.
    pub fn unless_default(&self) -> Option<&Self> {
        (*self != Self::default()).then_some(self)
    }

    /// Binds what is still unbound to the tenant's `current` connections. Every run begins with this, also one that
    /// inherits its stamp.
    #[must_use]
    pub fn completed(mut self, current: &Accounts) -> Self {
        for (app, now) in &current.0 {
            if self.owner_at(app).is_some() || *now == AppAccounts::default() {
                continue;
            }
            let bound = self.apps.entry(app.clone()).or_default();
            // Work that is bound to one account must not gain the data of another.
            if bound.default.is_none()
                && bound.connection.is_none_or(|choice| now.default.map(Choice::Only) == Some(choice))
            {
                bound.default = now.default;
            }
            bound.connection = bound.connection.or(bound.replaced_default(now)).or(now.connection);
        }
        self
    }

    /// Returns the stamp of a child that is started for another `owner`, or for the tenant.
    #[must_use]
    pub fn handed_to(&self, owner: Option<Owner>) -> Self {
        let mut apps = self.apps.clone();
        if let Some(Owner { connection: ConnectionId { app, number }, is_default, .. }) = &self.owner {
            let default = is_default.then_some(*number);
            apps.insert(app.clone(), AppAccounts { connection: Some(Choice::Only(*number)), default });
        }
        if let Some(owner) = &owner {
            apps.remove(&owner.connection.app);
        }
        Self { owner, apps, named: self.named.clone() }
    }

    /// Returns the connection that a request uses at `app`, if that is settled. Otherwise, call [`Self::bind`].
    pub fn bound(&self, app: &CredentialName, name: Option<&ConnectionName>) -> Option<Choice> {
        let owner = self.owner_at(app);
        let Some(name) = name else {
            let own = owner.map(|owner| Choice::Only(owner.connection.number));
            return own.or_else(|| self.apps.get(app)?.connection);
        };
        let default = match owner {
            Some(owner) => owner.is_default.then_some(owner.connection.number),
            None => self.apps.get(app).and_then(|bound| bound.default),
        };
        default
            .filter(|_| name.is_default())
            .or_else(|| self.named.get(app)?.get(name.as_str()).copied())
            .map(Choice::Only)
    }

    /// Returns the connection that a request uses at `app`. If that is not settled yet, this asks the app's `roster`,
    /// and changes the stamp, which must be stored with the request.
    ///
    /// # Errors
    ///
    /// See [`BindError`].
    pub fn bind(
        &mut self,
        app: &CredentialName,
        name: Option<&ConnectionName>,
        roster: impl FnOnce() -> Roster,
    ) -> Result<ConnectionNumber, BindError> {
        let choice = match (self.bound(app, name), name) {
            (Some(choice), _) => choice,
            (None, None) => {
                let roster = roster();
                let bound = self.apps.entry(app.clone()).or_default();
                *bound.connection.insert(bound.replaced_default(&roster.summary()).unwrap_or(roster.implied()))
            }
            (None, Some(name)) => {
                let number = roster().named(name).ok_or_else(|| BindError::Unknown(app.clone(), name.clone()))?;
                self.add_named(app, name.to_string(), number)?;
                Choice::Only(number)
            }
        };
        match choice {
            Choice::Only(number) => Ok(number),
            Choice::Several => Err(BindError::Ambiguous(app.clone())),
        }
    }

    /// Like [`Self::bind`], for a request that gives the ID of an existing connection.
    ///
    /// # Errors
    ///
    /// [`BindError::TooMany`].
    pub fn bind_id(&mut self, id: &ConnectionId) -> Result<(), BindError> {
        let is_named = self.named.get(&id.app).is_some_and(|named| named.values().any(|number| *number == id.number));
        if is_named { Ok(()) } else { self.add_named(&id.app, id.to_string(), id.number) }
    }

    fn add_named(&mut self, app: &CredentialName, given: String, number: ConnectionNumber) -> Result<(), BindError> {
        if self.named.values().map(BTreeMap::len).sum::<usize>() >= NAMED_CONNECTIONS_MAX {
            return Err(BindError::TooMany);
        }
        self.named.entry(app.clone()).or_default().insert(given, number);
        Ok(())
    }

    /// Returns `true` if a message with this stamp may be sent with `connection`. That can only fail if the app of its
    /// destination has changed since it was bound.
    pub fn permits(&self, connection: &ConnectionId) -> bool {
        let ConnectionId { app, number } = connection;
        let chosen = Some(Choice::Only(*number));
        let implied = self.bound(app, None);
        implied.map_or(*number == ConnectionNumber::FIRST, |_| implied == chosen)
            || self.bound(app, Some(&ConnectionName::default())) == chosen
            || self.named.get(app).is_some_and(|named| named.values().any(|named| named == number))
    }

    /// Returns its bindings at all apps.
    pub fn bindings(&self) -> BTreeSet<AccountBinding> {
        let mut bindings = BTreeSet::from_iter(self.owner.clone().map(AccountBinding::Owner));
        let id = |app: &CredentialName, number| ConnectionId { app: app.clone(), number };
        for (app, bound) in &self.apps {
            if let Some(Choice::Only(number)) = bound.connection {
                bindings.insert(AccountBinding::Unnamed(id(app, number)));
            }
            if let Some(number) = bound.default {
                bindings.insert(AccountBinding::Named(id(app, number), ConnectionName::default()));
            }
        }
        for (app, named) in &self.named {
            for (given, &number) in named {
                // An ID has a dot, and so is no valid name.
                bindings.insert(match given.parse::<ConnectionName>() {
                    Ok(name) => AccountBinding::Named(id(app, number), name),
                    Err(_) => AccountBinding::Unnamed(id(app, number)),
                });
            }
        }
        bindings
    }

    /// Returns its owner, if that is a connection to `app`.
    pub fn owner_at(&self, app: &CredentialName) -> Option<&Owner> {
        self.owner.as_ref().filter(|owner| owner.connection.app == *app)
    }

    /// Returns the scope in which the run writes records and state.
    pub fn scope(&self) -> StorageScope {
        self.owner.as_ref().map_or(StorageScope::Tenant, |owner| StorageScope::Connection(owner.connection.clone()))
    }

    /// Returns the scopes from which it reads them, its own first. If several have a key, the latest write counts.
    pub fn visible_scopes(&self) -> Vec<StorageScope> {
        let mut scopes = vec![self.scope()];
        if self.owner.as_ref().is_none_or(|owner| owner.is_default) {
            scopes.extend(self.owner.as_ref().map(|_| StorageScope::Tenant));
            for (app, bound) in &self.apps {
                let id = bound.default.map(|number| ConnectionId { app: app.clone(), number });
                scopes.extend(id.map(StorageScope::Connection));
            }
        }
        scopes
    }

    /// Returns the scope of its ordering lanes and timers.
    pub fn lane_scope(&self) -> StorageScope {
        self.owner.as_ref().map_or(StorageScope::Tenant, Owner::lane_scope)
    }

    /// Returns the scope of the keys and seeds that it derives.
    pub fn key_scope(&self) -> StorageScope {
        self.owner.as_ref().map_or(StorageScope::Tenant, Owner::key_scope)
    }

    /// Returns `true` if a run of the tenant may no longer use records, or change state and timers, because one of
    /// `pack_apps` has another `default` now. It could pass the old account's data to the new one.
    ///
    /// For a run with an owner, [`ConnectionEntry::check`](super::connection::ConnectionEntry::check) decides that.
    pub fn has_outlived_default(&self, current: &Accounts, pack_apps: &[CredentialName]) -> bool {
        self.owner.is_none()
            && pack_apps.iter().any(|app| {
                let then = self.apps.get(app).and_then(|bound| bound.default);
                then.is_some() && then != current.0.get(app).and_then(|now| now.default)
            })
    }

    /// Returns `true` if the two stamps are owned by different connections to one app.
    pub fn has_other_owner_than(&self, other: &Self) -> bool {
        self.owner.as_ref().is_some_and(|Owner { connection, .. }| {
            other.owner_at(&connection.app).is_some_and(|owner| owner.connection.number != connection.number)
        })
    }

    /// Returns `true` if, at some app, the two stamps use different connections for a request that names none, or for
    /// one that names `default`. A binding that is still open differs from no other.
    pub fn has_other_account_than(&self, other: &Self) -> bool {
        let default = ConnectionName::default();
        let mut apps = self.apps.keys().chain(self.owner.as_ref().map(|owner| &owner.connection.app));
        apps.any(|app| {
            [None, Some(&default)].into_iter().any(|name| match (self.bound(app, name), other.bound(app, name)) {
                (Some(Choice::Only(ours)), Some(Choice::Only(theirs))) => ours != theirs,
                _ => false,
            })
        })
    }

    /// Returns `true` unless a signal of `sender` comes from another account than the run has at that app.
    pub fn hears(&self, sender: &Self) -> bool {
        sender.owner.as_ref().is_none_or(|Owner { connection, .. }| match self.bound(&connection.app, None) {
            Some(Choice::Only(number)) => number == connection.number,
            Some(Choice::Several) | None => true,
        })
    }
}
