//! The life of a tenant's connections to one app, as pure transitions of a [`Roster`].
//!
//! A *connection* is one account that a tenant has connected through an app. It has that account and one
//! [`ConnectionId`] for life. Its name only finds it, and can pass to another connection. The terms are defined in
//! `docs/reference/connections.md`, and [`super::account`] ties work to connections.
//!
//! ```text
//!  New ──keep──▶ Connected ──disconnect──▶ Disconnected ──another account takes its name──▶ Replaced
//!                    ▲                          │                                              │
//!                    └──────────keep────────────┴──────────────────────────────────────────────┘
//! ```
//!
//! A grant is *on trial* from [`Transition::Begin`] until it is kept or refused, which does not change the state. A
//! connection that is disconnected or replaced can be deleted, which is final.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::names::{ConnectionName, CredentialName, SecretName};
use super::redact::quotable;
use crate::text::{string_schema, text_form};

/// Number of connections that a tenant can ever make to one app. Deleted ones count, because their IDs stay taken.
pub const CONNECTIONS_MAX: u32 = 16_384;

/// Counts a tenant's connections to one app.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ConnectionNumber(pub u32);

impl ConnectionNumber {
    /// The number of the first connection. Work that has to wait for a tenant to connect at all is bound to it, and
    /// whatever needs no connection has it too.
    pub const FIRST: Self = Self(1);

    /// Returns the number that lanes and messages show, which they do not for the first.
    pub fn unless_first(self) -> Option<u32> {
        (self != Self::FIRST).then_some(self.0)
    }
}

impl Default for ConnectionNumber {
    fn default() -> Self {
        Self::FIRST
    }
}

/// Identifies a connection within its tenant, as in `gmail.2`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId {
    /// The app that it connects to.
    pub app: CredentialName,
    /// Its number there.
    pub number: ConnectionNumber,
}

/// Error returned when parsing an invalid [`ConnectionId`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a connection's ID, such as `gmail.2`")]
pub struct ParseConnectionIdError(String);

impl fmt::Display for ConnectionId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}", self.app, self.number.0)
    }
}

impl FromStr for ConnectionId {
    type Err = ParseConnectionIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let id = text.split_once('.').and_then(|(app, number)| {
            Some(Self { app: app.parse().ok()?, number: ConnectionNumber(number.parse().ok()?) })
        });
        // `01` and `+1` would be further spellings of one ID.
        id.filter(|id| id.to_string() == text).ok_or_else(|| ParseConnectionIdError(quotable(text)))
    }
}

text_form!(ConnectionId, string_schema().pattern(Some("^[a-z0-9][a-z0-9_-]{0,62}[.][0-9]+$")));

/// The part of a key that says whose data it is.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StorageScope {
    /// The tenant's. Its text is empty.
    #[default]
    Tenant,
    /// One connection's. Its text is the ID.
    Connection(ConnectionId),
}

impl StorageScope {
    /// Returns the scope in which a connection's dedup keys, idempotency keys, seeds and ticks are derived.
    ///
    /// A first connection derives them as its tenant does, so that they are the same in every release.
    pub fn of_keys(connection: &ConnectionId) -> Self {
        if connection.number == ConnectionNumber::FIRST { Self::Tenant } else { Self::Connection(connection.clone()) }
    }

    /// Returns its connection, unless it is the tenant's.
    pub fn connection(&self) -> Option<&ConnectionId> {
        match self {
            Self::Tenant => None,
            Self::Connection(id) => Some(id),
        }
    }
}

impl fmt::Display for StorageScope {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.connection().map_or(Ok(()), |id| id.fmt(formatter))
    }
}

impl FromStr for StorageScope {
    type Err = ParseConnectionIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.is_empty() { Ok(Self::Tenant) } else { text.parse().map(Self::Connection) }
    }
}

/// The connection whose webhook, schedule or flow has caused some work, or for which that was started.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Owner {
    /// Its ID.
    pub connection: ConnectionId,
    /// Its latest grant at that time.
    pub grant: u32,
    /// Whether its name was `default`.
    pub is_default: bool,
    /// Whether a disconnect flow has caused the work, which may then use no later grant.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_disconnecting: bool,
}

impl Owner {
    /// Returns the scope of the ordering lanes and timers of its runs.
    pub fn lane_scope(&self) -> StorageScope {
        if self.is_default { StorageScope::Tenant } else { StorageScope::Connection(self.connection.clone()) }
    }

    /// Returns the [scope of its keys](StorageScope::of_keys).
    pub fn key_scope(&self) -> StorageScope {
        StorageScope::of_keys(&self.connection)
    }
}

/// The connection that work uses at an app if it names none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Choice {
    /// The tenant's only one.
    Only(ConnectionNumber),
    /// None, because the tenant has several.
    Several,
}

/// What new work needs to know of a [`Roster`]. Its size does not depend on the number of connections.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AppAccounts {
    /// `None` while nothing is connected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection: Option<Choice>,
    /// The connection named `default`, which may be disconnected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default: Option<ConnectionNumber>,
}

impl AppAccounts {
    /// Returns the `default` of some work if that has lost its name. The work can read its records, and must not take
    /// them to the account that has replaced it.
    pub(super) fn replaced_default(&self, now: &Self) -> Option<Choice> {
        if self.default == now.default { None } else { self.default.map(Choice::Only) }
    }
}

/// How far a connection has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConnectionState {
    /// None of its grants has been kept. Unless one is on trial, its number is free for any account.
    New,
    /// It has a grant, which may have stopped working.
    Connected,
    /// Its work waits for the account to connect again.
    Disconnected,
    /// Another account has taken its name. Its work has ended, but its data stays.
    Replaced,
    /// Its work has ended, and its data is erased.
    Deleted,
}

/// What is known of a connection apart from its grant, which it outlasts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionEntry {
    /// The name that it has, or last had.
    pub name: ConnectionName,
    /// A digest of what the provider calls the account, unless the app cannot tell.
    pub account: Option<String>,
    /// A digest of the variables of its last kept grant, such as a subdomain. Other values mean another account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// How far it has come.
    pub state: ConnectionState,
    /// The name under which a grant is on trial.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<ConnectionName>,
    /// The number of its latest grant.
    pub last_grant: u32,
    /// Its work from before this grant has ended.
    pub first_grant: u32,
    /// Set from the end of its work until [`Transition::Cleaned`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_cleanup: bool,
    /// Set while its disconnect flows run. It is still [`ConnectionState::Connected`] then.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_leaving: bool,
    /// The secrets of the routes that have been registered through it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub route_secrets: Vec<SecretName>,
}

/// Why work may not use a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AccountError {
    /// This is permanent. Guests know the error by its first word.
    #[error(
        "account_changed: this work belongs to a connection that has been replaced, deleted or refused, or it was \
         meant to disconnect an earlier grant. Start it again if it is meant for the present account"
    )]
    Changed,
    /// The work belongs to a later grant than this copy of the connection knows of.
    #[error("this host had not loaded the tenant's new connection yet")]
    Behind,
}

impl ConnectionEntry {
    /// Returns the name under which its grant is stored, if it has one.
    pub fn occupied_name(&self) -> Option<&ConnectionName> {
        self.trial.as_ref().or((self.state == ConnectionState::Connected).then_some(&self.name))
    }

    /// Returns `true` if the requests that are bound to it fail, instead of waiting for a grant.
    pub fn has_ended(&self) -> bool {
        self.trial.is_none() && matches!(self.state, ConnectionState::Replaced | ConnectionState::Deleted)
    }

    /// Returns `true` if its cleanup includes erasing its records and state.
    pub fn loses_data(&self) -> bool {
        matches!(self.state, ConnectionState::New | ConnectionState::Deleted)
    }

    /// Returns `true` if a sync may save rows for it, in work of `owner`.
    ///
    /// From the start of a disconnect, only the disconnect flows may. Any other row could follow their `clear`.
    pub fn accepts_rows(&self, owner: Option<&Owner>) -> bool {
        self.occupied_name().is_some() && (!self.is_leaving || owner.is_some_and(|owner| owner.is_disconnecting))
    }

    /// Returns the owner of the work that this connection, `id`, causes now.
    pub fn owner(&self, id: ConnectionId) -> Owner {
        let name = self.trial.as_ref().or(self.is_named().then_some(&self.name));
        let is_default = name.is_some_and(ConnectionName::is_default);
        Owner { connection: id, grant: self.last_grant, is_default, is_disconnecting: false }
    }

    /// Checks that work which this connection has caused may still use its grant and its data.
    ///
    /// # Errors
    ///
    /// See [`AccountError`].
    pub fn check(&self, owner: &Owner) -> Result<(), AccountError> {
        if owner.grant > self.last_grant {
            return Err(AccountError::Behind);
        }
        // A late cleanup would undo what the connect flows of the next grant have set up.
        let is_overtaken = owner.is_disconnecting && owner.grant < self.last_grant;
        if owner.grant < self.first_grant || is_overtaken { Err(AccountError::Changed) } else { Ok(()) }
    }

    /// Returns `true` if it has `name`, or is on trial under it.
    pub(super) fn answers_to(&self, name: &ConnectionName) -> bool {
        (self.is_named() && self.name == *name) || self.trial.as_ref() == Some(name)
    }

    /// Returns `true` if it answers to its name.
    fn is_named(&self) -> bool {
        matches!(self.state, ConnectionState::Connected | ConnectionState::Disconnected)
    }

    /// Returns `true` if it has never had an account, and none is on trial.
    pub fn is_free(&self) -> bool {
        self.state == ConnectionState::New && self.trial.is_none()
    }

    fn end(&mut self, state: ConnectionState) {
        self.state = state;
        // Skipping a number leaves one for work that is started later, to delete a replaced account's rows.
        self.last_grant += 1;
        self.first_grant = self.last_grant;
        self.needs_cleanup = true;
        if self.loses_data() {
            self.account = None;
            self.site = None;
        }
    }
}

/// What is known about the account of a new grant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Identity {
    /// The provider has named it. This is a digest of that name.
    Named(String),
    /// The app cannot tell, and the application says that it is the one that the name last had.
    Same,
    /// The app cannot tell, and the application says that it is a new one.
    Other,
}

/// The connection that a new grant belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placement {
    /// Its number.
    pub number: ConnectionNumber,
    /// The name that was asked for, unless the account is connected under another.
    pub name: ConnectionName,
}

/// Why a grant belongs to no connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    /// The name is occupied by another account.
    #[error("the connection has another account")]
    AccountMismatch,
    /// The connection has a grant on trial, or is being cleaned up.
    #[error("the connection is still being set up or removed")]
    Busy,
    /// The tenant has made [`CONNECTIONS_MAX`] connections.
    #[error("a tenant can make at most {CONNECTIONS_MAX} connections to one app")]
    TooMany,
}

/// A change of one connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Transition {
    /// Puts a grant on trial, where [`Roster::place`] has said.
    Begin {
        /// The name of its [`Placement`].
        name: ConnectionName,
        /// What it was placed by.
        identity: Identity,
    },
    /// Keeps the grant that is on trial. A disconnected account that had its name is replaced.
    Keep,
    /// Refuses the grant that is on trial. A new connection then loses its data.
    Refuse,
    /// Notes that its disconnect flows begin.
    Leave,
    /// Gives up the grant, and refuses any that is on trial.
    Disconnect,
    /// Forgets a connection that has no grant.
    Delete,
    /// Names the account of a connection that has none, with this digest.
    Identify(String),
    /// Sets its [site](ConnectionEntry::site).
    Locate(String),
    /// Adds to its [route secrets](ConnectionEntry::route_secrets).
    Register(SecretName),
    /// Reports that the runs from before this [first grant](ConnectionEntry::first_grant) have been ended, and that any
    /// data which the connection [loses](ConnectionEntry::loses_data) has been erased.
    Cleaned(u32),
}

/// A [`Transition`] was decided on an outdated roster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the connection has changed meanwhile")]
pub struct StaleTransition;

/// All connections that a tenant has made to one app.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Roster(pub BTreeMap<ConnectionNumber, ConnectionEntry>);

impl Roster {
    /// Returns the connection that `name` stands for. It may be disconnected, or only on trial.
    pub fn named(&self, name: &ConnectionName) -> Option<ConnectionNumber> {
        let kept = self.find(|entry| entry.is_named() && entry.name == *name);
        kept.or_else(|| self.find(|entry| entry.trial.as_ref() == Some(name)))
    }

    /// Returns what work that begins now is bound to.
    pub fn summary(&self) -> AppAccounts {
        let default = self.find(|entry| entry.is_named() && entry.name.is_default());
        AppAccounts { connection: self.choice(ConnectionState::Connected), default }
    }

    /// Returns what work is bound to that uses the app now, and names no connection.
    ///
    /// If none is connected, that work waits for the last one to return, or else for the first.
    pub fn implied(&self) -> Choice {
        let choice = self.choice(ConnectionState::Connected).or_else(|| self.choice(ConnectionState::Disconnected));
        let upcoming = self.find(|entry| entry.state == ConnectionState::New);
        choice.unwrap_or(Choice::Only(upcoming.unwrap_or(self.next_number())))
    }

    /// Decides which connection a grant belongs to that is offered under `name`.
    ///
    /// # Errors
    ///
    /// See [`PlacementError`].
    pub fn place(&self, name: &ConnectionName, identity: &Identity) -> Result<Placement, PlacementError> {
        let occupant = self.find(|entry| entry.occupied_name() == Some(name));
        if occupant.is_some_and(|number| self.0[&number].trial.is_some()) {
            return Err(PlacementError::Busy);
        }
        let known = match identity {
            Identity::Named(account) => self.find(|entry| entry.account.as_ref() == Some(account)),
            Identity::Same => self.named(name),
            Identity::Other => None,
        };
        if occupant.is_some() && occupant != known {
            return Err(PlacementError::AccountMismatch);
        }
        let number = known.or_else(|| self.find(ConnectionEntry::is_free)).unwrap_or(self.next_number());
        let entry = self.0.get(&number);
        if entry.is_some_and(|entry| entry.trial.is_some() || entry.needs_cleanup) {
            return Err(PlacementError::Busy);
        }
        if number.0 > CONNECTIONS_MAX {
            return Err(PlacementError::TooMany);
        }
        Ok(Placement { number, name: entry.and_then(ConnectionEntry::occupied_name).unwrap_or(name).clone() })
    }

    /// Applies a transition to the connection `number`. That can change other connections too.
    ///
    /// # Errors
    ///
    /// [`StaleTransition`] if it does not fit this roster, which is then unchanged.
    pub fn apply(&mut self, number: ConnectionNumber, transition: &Transition) -> Result<(), StaleTransition> {
        if let Transition::Begin { name, identity } = transition {
            return self.begin(&Placement { number, name: name.clone() }, identity);
        }
        let is_taken = matches!(transition, Transition::Identify(account)
            if self.find(|entry| entry.account.as_ref() == Some(account)).is_some());
        let entry = self.0.get_mut(&number).ok_or(StaleTransition)?;
        let has_grant = entry.occupied_name().is_some();
        match transition {
            Transition::Keep => {
                let name = entry.trial.take().ok_or(StaleTransition)?;
                self.keep(number, name);
            }
            Transition::Leave => entry.is_leaving = entry.state == ConnectionState::Connected,
            Transition::Refuse | Transition::Disconnect => {
                if entry.trial.take().is_some() && !entry.is_named() {
                    entry.end(entry.state);
                }
                if *transition == Transition::Disconnect && entry.state == ConnectionState::Connected {
                    entry.state = ConnectionState::Disconnected;
                    entry.is_leaving = false;
                }
                if entry.state != ConnectionState::Connected {
                    entry.route_secrets.clear();
                }
            }
            Transition::Delete if !has_grant => entry.end(ConnectionState::Deleted),
            Transition::Identify(account) if has_grant && entry.account.is_none() && !is_taken => {
                entry.account = Some(account.clone());
            }
            Transition::Locate(site) if has_grant => entry.site = Some(site.clone()),
            Transition::Register(secret) if has_grant => {
                if !entry.route_secrets.contains(secret) {
                    entry.route_secrets.push(secret.clone());
                }
            }
            Transition::Cleaned(grant) if *grant == entry.first_grant => entry.needs_cleanup = false,
            _ => return Err(StaleTransition),
        }
        self.abandon_free_numbers();
        Ok(())
    }

    fn begin(&mut self, placement: &Placement, identity: &Identity) -> Result<(), StaleTransition> {
        if self.place(&placement.name, identity).as_ref() != Ok(placement) {
            return Err(StaleTransition);
        }
        let entry = self.0.entry(placement.number).or_insert_with(|| ConnectionEntry {
            name: placement.name.clone(),
            account: None,
            site: None,
            state: ConnectionState::New,
            trial: None,
            last_grant: 0,
            first_grant: 1,
            needs_cleanup: false,
            is_leaving: false,
            route_secrets: Vec::new(),
        });
        // The work under `default` is ordered in other lanes than that under any other name, so the two must not run
        // beside each other. The connection gives up its old name and work.
        if entry.state == ConnectionState::Disconnected && entry.name.is_default() != placement.name.is_default() {
            entry.end(ConnectionState::Replaced);
        }
        if let Identity::Named(account) = identity {
            entry.account = Some(account.clone());
        }
        entry.trial = Some(placement.name.clone());
        entry.is_leaving = false;
        entry.last_grant += 1;
        Ok(())
    }

    fn keep(&mut self, number: ConnectionNumber, name: ConnectionName) {
        for (other, entry) in &mut self.0 {
            if *other == number {
                entry.state = ConnectionState::Connected;
                entry.name = name.clone();
            } else if entry.state == ConnectionState::Disconnected && entry.name == name {
                let trial_grant = entry.trial.as_ref().map(|_| entry.last_grant);
                entry.end(ConnectionState::Replaced);
                // It may be returning under another name.
                entry.first_grant = trial_grant.unwrap_or(entry.first_grant);
            }
        }
    }

    /// Work that waits for a free number is meant for the next account that connects. If another number has got that
    /// account, it must not go to a later one.
    fn abandon_free_numbers(&mut self) {
        let latest = self.0.iter().rfind(|(_, entry)| entry.state == ConnectionState::Connected);
        let Some((&latest, _)) = latest else { return };
        for (_, entry) in self.0.range_mut(..latest).filter(|(_, entry)| entry.is_free()) {
            entry.state = ConnectionState::Deleted;
        }
    }

    fn choice(&self, state: ConnectionState) -> Option<Choice> {
        let mut matching = self.0.iter().filter(|(_, entry)| entry.state == state);
        let (first, _) = matching.next()?;
        Some(if matching.next().is_some() { Choice::Several } else { Choice::Only(*first) })
    }

    fn find(&self, condition: impl Fn(&ConnectionEntry) -> bool) -> Option<ConnectionNumber> {
        self.0.iter().find(|(_, entry)| condition(entry)).map(|(number, _)| *number)
    }

    fn next_number(&self) -> ConnectionNumber {
        self.0.last_key_value().map_or(ConnectionNumber::FIRST, |(last, _)| ConnectionNumber(last.0 + 1))
    }
}

#[cfg(test)]
mod tests;
