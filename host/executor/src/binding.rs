//! Decides which connection each request, message, read and named child of a run is for.
//!
//! This follows the guest and precedes the commit, which stores the run's [`AccountStamp`] if it has gained a binding.
//! A step that cannot be bound is stored as refused, so a journal replay never depends on the tenant's connections.
//!
//! The connections come from the host's cache, and another host may just have changed them. Whatever would be decided
//! for good by the absence of a connection is therefore decided only by a [`Cache::Fresh`].

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use forebay_core::model::account::{AccountStamp, BindError};
use forebay_core::model::connection::{
    Choice, ConnectionEntry, ConnectionId, ConnectionNumber, ConnectionState, Owner,
};
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::journal::{Effect, JournalUpdate};
use forebay_core::model::message::NewMessage;
use forebay_core::model::names::{ConnectionName, CredentialName, DestinationName, TenantName};
use forebay_core::model::pack::Manifest;
use forebay_core::model::reading::RequestedRead;
use forebay_core::model::record::{Reach, RecordCall};
use forebay_core::model::redact::quotable;
use forebay_core::model::step::{Operation, StepError, StepErrorKind, SyncPurpose};
use forebay_store::Disposition;
use serde_json::Value;

use super::reads::ReadTransport;

/// Whether the host's cache has just been brought up to date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cache {
    MaybeStale,
    Fresh,
}

/// Why something is not bound.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unbound {
    #[error("the host's copy of the tenant's connections is out of date")]
    NeedsRefresh,
    #[error(transparent)]
    Stamp(#[from] BindError),
    #[error("the tenant has no connection `{0}` to an app of this pack")]
    Unknown(String),
    #[error("the tenant has a connection `{0}` to several apps: give its ID")]
    SeveralApps(ConnectionName),
    #[error("`{0}` does not use an app, so a request to it cannot name a connection")]
    NoApp(DestinationName),
    #[error("the statement has `:connection`, but the run belongs to none, and {0}")]
    NoValue(Lack),
    #[error(
        "the sync's statement `{statement}` has no `:connection`, so it would mix the rows of the tenant's connections \
         to `{app}`: add a column for it to the table and its key, and use `:connection` in the statements that save \
         and delete. The existing rows belong to `{app}.1`, or to the ID that `forebay connection show` prints"
    )]
    MixedRows { statement: String, app: CredentialName },
}

/// Why a run of the tenant has no value for `:connection`.
#[derive(Debug, thiserror::Error)]
pub(super) enum Lack {
    #[error("its pack uses no app")]
    NoApp,
    #[error("its pack uses several apps: start it for a connection")]
    SeveralApps,
    #[error("the tenant has not connected `{0}`")]
    NoConnection(CredentialName),
    #[error("the tenant has several connections to `{0}`: start it for one")]
    SeveralConnections(CredentialName),
}

impl From<Unbound> for Failure {
    fn from(error: Unbound) -> Self {
        let class = if matches!(error, Unbound::NeedsRefresh) { FailureClass::NotRun } else { FailureClass::Rejected };
        Self::new(class, error.to_string())
    }
}

/// Binds the work of one run. Binding the same work again changes nothing.
pub(super) struct Binder<'a> {
    pub(super) tenant: &'a TenantName,
    pub(super) manifest: &'a Manifest,
    pub(super) transport: &'a dyn ReadTransport,
    /// Owned once it differs from the stored one.
    pub(super) stamp: Cow<'a, AccountStamp>,
    pub(super) cache: Cache,
}

impl Binder<'_> {
    /// Binds what `disposition` sends and starts, and ends the steps that cannot be bound.
    ///
    /// # Errors
    ///
    /// [`Unbound::NeedsRefresh`], or why a message of the flow's output cannot be bound.
    pub(super) fn bind(&mut self, disposition: &mut Disposition) -> Result<(), Unbound> {
        let (messages, changes) = match disposition {
            Disposition::Wait { messages, changes, .. } => (messages, Some(&mut **changes)),
            Disposition::Done { messages, changes, .. } => (messages, changes.as_deref_mut()),
            _ => return Ok(()),
        };
        for message in messages.iter_mut().filter(|message| message.step.is_none() && message.action.is_none()) {
            message.connection = self.connection_at(&message.destination, None)?;
        }
        if let Some(update) = changes.and_then(|changes| changes.journal.as_mut()) {
            self.bind_steps(update, messages)?;
        }
        if let Cow::Owned(stamp) = &self.stamp {
            match disposition {
                Disposition::Wait { changes, .. } => changes.accounts = Some(stamp.clone()),
                Disposition::Done { changes, .. } => changes.get_or_insert_default().accounts = Some(stamp.clone()),
                _ => {}
            }
        }
        Ok(())
    }

    /// Binds the apps that `reads` use. Where the tenant has several connections, the read itself fails.
    ///
    /// # Errors
    ///
    /// [`Unbound::NeedsRefresh`].
    pub(super) fn bind_reads(&mut self, reads: &[RequestedRead]) -> Result<(), Unbound> {
        let manifest = self.manifest;
        for reader in manifest.readers.iter().filter(|reader| reads.iter().any(|read| read.reader == reader.name)) {
            if let Err(error @ Unbound::NeedsRefresh) = self.connection_at(&reader.destination, None) {
                return Err(error);
            }
        }
        Ok(())
    }

    fn bind_steps(&mut self, update: &mut JournalUpdate, messages: &mut Vec<NewMessage>) -> Result<(), Unbound> {
        let mut refusals = BTreeMap::new();
        let mut note = |number: u32, result: Result<(), Unbound>| match result {
            Ok(()) => Ok(()),
            Err(Unbound::NeedsRefresh) => Err(Unbound::NeedsRefresh),
            Err(error) => {
                refusals.insert(number, StepError { kind: StepErrorKind::Refused, message: error.to_string() });
                Ok(())
            }
        };
        for message in messages.iter_mut() {
            if let Some(tag) = message.step.as_ref().map(|call| call.tag).filter(|tag| !tag.is_timer) {
                note(tag.number, self.bind_request(message))?;
            }
        }
        for effect in &mut update.effects {
            if let Effect::Child { number, child, owner, .. } = effect
                && let Some(selector) = &child.connection
            {
                note(*number, self.child_owner(selector).map(|found| *owner = found))?;
            }
        }
        self.bind_sync_records(update)?;
        if refusals.is_empty() {
            return Ok(());
        }
        messages.retain(|message| message.step.as_ref().is_none_or(|call| !refusals.contains_key(&call.tag.number)));
        update
            .effects
            .retain(|effect| !matches!(effect, Effect::Child { number, .. } if refusals.contains_key(number)));
        for step in &mut update.steps {
            if let Some(error) = refusals.remove(&step.number) {
                step.finished = Some((Err(error), step.started_at));
            }
        }
        update.can_continue = true;
        Ok(())
    }

    /// Gives a sync that the tenant runs the records of the connection that `:connection` stands for, if there is one.
    fn bind_sync_records(&mut self, update: &mut JournalUpdate) -> Result<(), Unbound> {
        if self.stamp.owner.is_some() {
            return Ok(());
        }
        let of_syncs =
            update.steps.iter().filter(|step| matches!(step.operation, Operation::Records { is_sync: true, .. }));
        let numbers = BTreeSet::from_iter(of_syncs.map(|step| step.number));
        if numbers.is_empty() {
            return Ok(());
        }
        let id = match self.only_connection() {
            Ok(id) => id,
            Err(Unbound::NoValue(_)) => return Ok(()),
            Err(error) => return Err(error),
        };
        if self.transport.connection_entry(self.tenant, &id).is_none_or(|entry| entry.state == ConnectionState::New) {
            return Ok(());
        }
        let reach = Reach::Connection(id);
        for effect in &mut update.effects {
            if let Effect::Records { number, call, .. } = effect
                && numbers.contains(number)
                && let Ok((decoded, _)) = RecordCall::decode(call)
            {
                *call = decoded.encode(&reach);
            }
        }
        Ok(())
    }

    fn bind_request(&mut self, message: &mut NewMessage) -> Result<(), Unbound> {
        let Some(call) = &mut message.step else { return Ok(()) };
        message.connection = self.connection_at(&message.destination, call.options.selector())?;
        let Some(statement) = self.manifest.statement(&message.destination, &call.path) else { return Ok(()) };
        if !statement.binds_connection {
            return call.options.sync.map_or(Ok(()), |purpose| self.check_sync(&call.path[1..], purpose));
        }
        if self.stamp.owner.is_none() {
            match self.sql_connection() {
                Ok(id) => call.options.connection.get_or_insert_default().sql = Some(id),
                // The driver decides whether the parameter is the flow's own.
                Err(Unbound::NoValue(_)) if has_own_connection(&message.body) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns the connection with which the run reaches `destination`.
    fn connection_at(
        &mut self,
        destination: &DestinationName,
        selector: Option<&str>,
    ) -> Result<ConnectionNumber, Unbound> {
        match (self.transport.app_of(self.tenant, destination), selector) {
            (None, None) => Ok(ConnectionNumber::FIRST),
            (None, Some(_)) => self.refresh_first().and(Err(Unbound::NoApp(destination.clone()))),
            (Some(app), None) => self.bind_name(&app, None),
            (Some(app), Some(selector)) => {
                if let Ok(name) = selector.parse::<ConnectionName>() {
                    return self.bind_name(&app, Some(&name));
                }
                let (id, _) = self.find_by_id(selector, |id| id.app == app)?;
                if self.stamp.bound(&app, None) != Some(Choice::Only(id.number)) {
                    self.stamp.to_mut().bind_id(&id)?;
                }
                Ok(id.number)
            }
        }
    }

    fn bind_name(&mut self, app: &CredentialName, name: Option<&ConnectionName>) -> Result<ConnectionNumber, Unbound> {
        match self.stamp.bound(app, name) {
            Some(Choice::Only(number)) => return Ok(number),
            Some(Choice::Several) => return Err(BindError::Ambiguous(app.clone()).into()),
            None => {}
        }
        let roster = self.transport.roster_for(self.tenant, app, name);
        let found = name.and_then(|name| roster.0.get(&roster.named(name)?));
        self.trust(found)?;
        Ok(self.stamp.to_mut().bind(app, name, || roster)?)
    }

    /// Returns the owner of a child that names a connection, or `None` if that is the run's own.
    fn child_owner(&self, selector: &str) -> Result<Option<Owner>, Unbound> {
        let apps = self.pack_apps();
        let (id, entry) = match selector.parse::<ConnectionName>() {
            Err(_) => self.find_by_id(selector, |id| apps.contains(&id.app))?,
            Ok(name) => {
                let mut matches = apps.into_iter().filter_map(|app| self.find_by_name(app, &name));
                let found = matches.next();
                if matches.next().is_some() {
                    return Err(Unbound::SeveralApps(name));
                }
                self.trust(found.as_ref().map(|(_, entry)| entry))?;
                found.ok_or_else(|| Unbound::Unknown(name.to_string()))?
            }
        };
        let is_own = self.stamp.owner.as_ref().is_some_and(|owner| owner.connection == id);
        Ok((!is_own).then(|| entry.owner(id)))
    }

    /// A name that the run has used keeps its meaning, even if it has passed to another account since.
    fn find_by_name(&self, app: CredentialName, name: &ConnectionName) -> Option<(ConnectionId, ConnectionEntry)> {
        let number = match self.stamp.bound(&app, Some(name)) {
            Some(Choice::Only(number)) => number,
            _ => self.transport.roster_for(self.tenant, &app, Some(name)).named(name)?,
        };
        let id = ConnectionId { app, number };
        let entry = self.entry(&id)?;
        Some((id, entry))
    }

    fn find_by_id(
        &self,
        selector: &str,
        is_eligible: impl FnOnce(&ConnectionId) -> bool,
    ) -> Result<(ConnectionId, ConnectionEntry), Unbound> {
        let id = selector.parse::<ConnectionId>().ok().filter(is_eligible);
        let entry = id.as_ref().and_then(|id| self.entry(id));
        self.trust(entry.as_ref())?;
        id.zip(entry).ok_or_else(|| Unbound::Unknown(quotable(selector)))
    }

    /// Returns the connection that a run of the tenant is bound to at the pack's only app.
    fn only_connection(&mut self) -> Result<ConnectionId, Unbound> {
        let mut apps = self.pack_apps().into_iter();
        let app = apps.next().ok_or(Unbound::NoValue(Lack::NoApp))?;
        if apps.next().is_some() {
            return Err(Unbound::NoValue(Lack::SeveralApps));
        }
        match self.bind_name(&app, None) {
            Ok(number) => Ok(ConnectionId { app, number }),
            Err(Unbound::Stamp(_)) => Err(Unbound::NoValue(Lack::SeveralConnections(app))),
            Err(error) => Err(error),
        }
    }

    /// Returns the value of `:connection` for a run of the tenant.
    fn sql_connection(&mut self) -> Result<ConnectionId, Unbound> {
        let id = self.only_connection().or_else(|error| self.refresh_first().and(Err(error)))?;
        // A request can wait for an account to connect, but a row cannot belong to one that may yet be refused.
        let is_kept = self.entry(&id).is_some_and(|entry| entry.state != ConnectionState::New);
        if is_kept { Ok(id) } else { self.refresh_first().and(Err(Unbound::NoValue(Lack::NoConnection(id.app)))) }
    }

    /// Refuses a sync's statement that lacks `:connection` if it could reach the rows of another connection.
    fn check_sync(&self, statement: &str, purpose: SyncPurpose) -> Result<(), Unbound> {
        let apps = match &self.stamp.owner {
            Some(owner) => BTreeSet::from([owner.connection.app.clone()]),
            None => self.pack_apps(),
        };
        for app in apps {
            let own = self.stamp.bound(&app, None);
            let has_others = match purpose {
                SyncPurpose::Update => {
                    match (self.transport.roster_for(self.tenant, &app, None).summary().connection, own) {
                        (Some(Choice::Several), _) => true,
                        (Some(Choice::Only(connected)), Some(Choice::Only(own))) => connected != own,
                        _ => false,
                    }
                }
                // Rows outlast their connection, so a deleted one counts too.
                SyncPurpose::Clear => {
                    self.refresh_first()?;
                    let second = ConnectionId { app: app.clone(), number: ConnectionNumber(2) };
                    own.is_some_and(|own| own != Choice::Only(ConnectionNumber::FIRST))
                        || self.transport.connection_entry(self.tenant, &second).is_some_and(|entry| !entry.is_free())
                }
            };
            if has_others {
                self.refresh_first()?;
                return Err(Unbound::MixedRows { statement: statement.to_owned(), app });
            }
        }
        Ok(())
    }

    /// Returns the apps that the manifest names, and those of its destinations.
    fn pack_apps(&self) -> BTreeSet<CredentialName> {
        let of_readers = self.manifest.readers.iter().map(|reader| &reader.destination);
        let destinations = self.manifest.destination_names().chain(of_readers);
        let apps = destinations.filter_map(|destination| self.transport.app_of(self.tenant, destination));
        self.manifest.apps().cloned().chain(apps).collect()
    }

    /// Returns the entry of a connection, unless that has been refused or deleted.
    fn entry(&self, id: &ConnectionId) -> Option<ConnectionEntry> {
        let entry = self.transport.connection_entry(self.tenant, id)?;
        (!entry.is_free() && entry.state != ConnectionState::Deleted).then_some(entry)
    }

    /// Lets a lookup stand that has `found` a connected account. Any other may have missed a new grant.
    fn trust(&self, found: Option<&ConnectionEntry>) -> Result<(), Unbound> {
        if found.is_some_and(|entry| entry.state == ConnectionState::Connected) { Ok(()) } else { self.refresh_first() }
    }

    fn refresh_first(&self) -> Result<(), Unbound> {
        if self.cache == Cache::Fresh { Ok(()) } else { Err(Unbound::NeedsRefresh) }
    }
}

/// Returns `true` if the values of a statement include `connection`.
fn has_own_connection(body: &[u8]) -> bool {
    serde_json::from_slice::<Value>(body)
        .is_ok_and(|values| values.get(0).unwrap_or(&values).get("connection").is_some())
}

#[cfg(test)]
pub(crate) mod tests;
