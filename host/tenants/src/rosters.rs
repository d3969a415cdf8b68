//! The [`Roster`]s of all tenants in a host's cache, indexed so that finding a connection scans none.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use forebay_core::model::connection::{ConnectionEntry, ConnectionId, ConnectionNumber, ConnectionState, Roster};
use forebay_core::model::names::{ConnectionName, CredentialName, TenantName};

#[derive(Default)]
pub(crate) struct Rosters {
    by_tenant: HashMap<TenantName, BTreeMap<CredentialName, IndexedRoster>>,
    /// The connections that [need a cleanup](ConnectionEntry::needs_cleanup).
    pub(crate) unclean: BTreeSet<(TenantName, ConnectionId)>,
}

#[derive(Default)]
pub(crate) struct IndexedRoster {
    pub(crate) all: Roster,
    index: BTreeSet<(Facet, ConnectionNumber)>,
}

/// What a connection can be found by.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Facet {
    /// It answers to this name, or has a grant on trial under it.
    Name(ConnectionName),
    HasGrant,
    New,
    Connected,
    Disconnected,
}

fn facets(entry: &ConnectionEntry) -> Vec<Facet> {
    let mut facets = match entry.state {
        ConnectionState::New => vec![Facet::New],
        ConnectionState::Connected => vec![Facet::Connected, Facet::Name(entry.name.clone())],
        ConnectionState::Disconnected => vec![Facet::Disconnected, Facet::Name(entry.name.clone())],
        ConnectionState::Replaced | ConnectionState::Deleted => Vec::new(),
    };
    if let Some(name) = entry.occupied_name() {
        facets.extend([Facet::HasGrant, Facet::Name(name.clone())]);
    }
    facets
}

impl Rosters {
    pub(crate) fn get(&self, tenant: &TenantName, app: &CredentialName) -> Option<&IndexedRoster> {
        self.by_tenant.get(tenant)?.get(app)
    }

    /// Returns the connections of all tenants to `app` that have a grant, which may be on trial.
    pub(crate) fn granted<'a>(
        &'a self,
        app: &'a CredentialName,
    ) -> impl Iterator<Item = (&'a TenantName, &'a ConnectionEntry)> {
        let rosters = self.by_tenant.iter().filter_map(move |(tenant, apps)| Some((tenant, apps.get(app)?)));
        rosters.flat_map(|(tenant, roster)| roster.granted().map(move |number| (tenant, &roster.all.0[&number])))
    }

    /// Inserts, replaces or removes an entry.
    pub(crate) fn set(&mut self, tenant: &TenantName, id: ConnectionId, entry: Option<ConnectionEntry>) {
        let apps = self.by_tenant.entry(tenant.clone()).or_default();
        let roster = apps.entry(id.app.clone()).or_default();
        for facet in roster.all.0.remove(&id.number).iter().flat_map(facets) {
            roster.index.remove(&(facet, id.number));
        }
        let needs_cleanup = entry.as_ref().is_some_and(|entry| entry.needs_cleanup);
        if let Some(entry) = entry {
            roster.index.extend(facets(&entry).into_iter().map(|facet| (facet, id.number)));
            roster.all.0.insert(id.number, entry);
        } else if roster.all.0.is_empty() {
            apps.remove(&id.app);
        }
        if apps.is_empty() {
            self.by_tenant.remove(tenant);
        }
        if needs_cleanup {
            self.unclean.insert((tenant.clone(), id));
        } else {
            self.unclean.remove(&(tenant.clone(), id));
        }
    }
}

impl IndexedRoster {
    /// Returns a few entries that decide [`Roster::named`] for `name`, or without one [`Roster::implied`], as all do.
    pub(crate) fn excerpt(&self, name: Option<&ConnectionName>) -> Roster {
        let numbers: Vec<ConnectionNumber> = if let Some(name) = name {
            self.with(Facet::Name(name.clone())).collect()
        } else {
            let facets = [Facet::Connected, Facet::Disconnected, Facet::New].into_iter();
            facets.flat_map(|facet| self.with(facet).take(2)).chain(self.all.0.keys().next_back().copied()).collect()
        };
        Roster(numbers.into_iter().map(|number| (number, self.all.0[&number].clone())).collect())
    }

    /// Returns the connection whose grant is stored under `name`.
    pub(crate) fn occupant(&self, name: &ConnectionName) -> Option<ConnectionNumber> {
        self.with(Facet::Name(name.clone())).find(|number| self.all.0[number].occupied_name() == Some(name))
    }

    /// Returns the connections that have a grant, which may be on trial.
    pub(crate) fn granted(&self) -> impl Iterator<Item = ConnectionNumber> {
        self.with(Facet::HasGrant)
    }

    fn with(&self, facet: Facet) -> impl Iterator<Item = ConnectionNumber> {
        let range = (facet.clone(), ConnectionNumber(0))..=(facet, ConnectionNumber(u32::MAX));
        self.index.range(range).map(|(_, number)| *number)
    }
}
