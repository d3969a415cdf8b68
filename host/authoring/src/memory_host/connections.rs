//! The connections of a test's tenant. All are connected, and a destination uses the app of its own name.

use std::collections::BTreeMap;

use anyhow::{Context, bail};
use forebay_core::model::account::{AccountStamp, Accounts};
use forebay_core::model::connection::{
    ConnectionEntry, ConnectionId, ConnectionNumber, Identity, Owner, Roster, Transition,
};
use forebay_core::model::names::{ConnectionName, CredentialName, DestinationName};

/// The rosters by app.
#[derive(Default)]
pub(crate) struct Connections(BTreeMap<CredentialName, Roster>);

impl Connections {
    /// Replaces the connections to `app`.
    pub(crate) fn set(&mut self, app: CredentialName, names: &[ConnectionName]) -> anyhow::Result<()> {
        let mut roster = Roster::default();
        for name in names {
            let placement = roster.place(name, &Identity::Other);
            let number = placement.ok().with_context(|| format!("`{app}` has the connection `{name}` twice"))?.number;
            roster.apply(number, &Transition::Begin { name: name.clone(), identity: Identity::Other })?;
            roster.apply(number, &Transition::Keep)?;
        }
        self.0.insert(app, roster);
        Ok(())
    }

    /// Returns the connection with this name or ID.
    pub(crate) fn select(&self, selector: &str) -> anyhow::Result<Owner> {
        let is_selected = |(id, entry): &(ConnectionId, &ConnectionEntry)| {
            entry.name.as_str() == selector || id.to_string() == selector
        };
        match &Vec::from_iter(self.all().filter(is_selected))[..] {
            [(id, entry)] => Ok(entry.owner(id.clone())),
            [] => bail!("the tenant has no connection `{selector}`: add it to `connections`"),
            _ => bail!("the tenant has a connection `{selector}` to several apps: give its ID"),
        }
    }

    pub(crate) fn first(&self, app: &CredentialName) -> Option<Owner> {
        let id = ConnectionId { app: app.clone(), number: ConnectionNumber::FIRST };
        Some(self.entry(&id)?.owner(id))
    }

    /// Returns the stamp of a run that begins now.
    pub(crate) fn stamp(&self, owner: Option<Owner>) -> AccountStamp {
        self.accounts().stamp(owner)
    }

    pub(crate) fn accounts(&self) -> Accounts {
        Accounts(self.0.iter().map(|(app, roster)| (app.clone(), roster.summary())).collect())
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = (ConnectionId, &ConnectionEntry)> {
        self.0.iter().flat_map(|(app, roster)| {
            roster.0.iter().map(|(&number, entry)| (ConnectionId { app: app.clone(), number }, entry))
        })
    }

    pub(super) fn app_of(&self, destination: &DestinationName) -> Option<CredentialName> {
        self.0.keys().find(|app| app.as_str() == destination.as_str()).cloned()
    }

    pub(super) fn roster(&self, app: &CredentialName) -> Roster {
        self.0.get(app).cloned().unwrap_or_default()
    }

    pub(crate) fn entry(&self, id: &ConnectionId) -> Option<&ConnectionEntry> {
        self.0.get(&id.app)?.0.get(&id.number)
    }
}
