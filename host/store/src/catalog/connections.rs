//! Stores the [`ConnectionEntry`] of each connection, as a resource whose name is the connection's ID.
//!
//! A connection's grant is a credential, which the store cannot read. The caller that changes one therefore passes the
//! [`Transition`]s with it, and they are applied here to the latest [`Roster`], under the lock on all resources.
//!
//! Invariants:
//! - A grant, its entry and the tenant's [`accounts`] change in one commit.
//! - A route's secret is deleted in the commit in which the last connection gives it up.
//! - The cleanup of a connection ends with deleting what its schedules have stored.

pub(super) mod notices;

use std::collections::{BTreeMap, BTreeSet};

use forebay_api::ConnectionCause;
use forebay_core::model::account::AccountBinding;
use forebay_core::model::connection::{
    ConnectionEntry, ConnectionId, ConnectionNumber, Owner, Roster, StorageScope, Transition,
};
use forebay_core::model::names::{ConnectionName, CredentialName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_sql::{Lock, Query, ReadBatch, ReadHandle, ReadResults, SqlError, columns, corrupt, query};

use super::accounts;
use super::resources::{self, CREDENTIAL_KIND, ConnectionChange, ResourceKey, ResourceOp, SCHEDULES_KIND, SECRET_KIND};
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::flows::schedules;
use crate::handles::Resources;

/// Resource kind of [`ConnectionEntry`]s.
pub const CONNECTION_KIND: &str = "connection";

const SHARE_ENTRY: &str = "
    SELECT tenant, name, document
    FROM {batch} {join} resource {index:PRIMARY} ON kind = :kind AND tenant = :tenant AND name = :name
    FOR SHARE OF resource";
const LOCK_ENTRY: &str =
    "SELECT document FROM resource WHERE kind = :kind AND tenant = :tenant AND name = :name FOR UPDATE";
const ENTRIES: &str = "SELECT name, document FROM resource WHERE kind = :kind AND tenant = :tenant";
const CHANGED_ENTRIES: &str = "
    SELECT tenant, document, changed_at
    FROM {batch} {join} resource {index:PRIMARY} ON kind = :kind AND tenant = :tenant AND changed_at >= :since";

impl ResourceKey {
    /// Returns the key of a credential, which is `APP.NAME` for the grant of a connection other than `default`.
    pub fn credential(tenant: Option<&TenantName>, app: &CredentialName, name: &ConnectionName) -> Self {
        let name = if name.is_default() { app.to_string() } else { format!("{app}.{name}") };
        Self { kind: CREDENTIAL_KIND.into(), tenant: tenant.cloned(), name }
    }

    /// Returns the key of the secret of a registered route, for a connection with this [lane scope](Owner::lane_scope).
    ///
    /// So the tenant and its `default` connections share one, and any other connection has its own.
    pub fn route_secret(tenant: &TenantName, secret: &str, scope: &StorageScope) -> Self {
        let name = scope.connection().map_or_else(|| secret.to_owned(), |id| format!("connection.{id}.{secret}"));
        Self { kind: SECRET_KIND.into(), tenant: Some(tenant.clone()), name }
    }

    /// Returns the keys of the secrets that the connection `id` has registered.
    pub fn route_secrets(tenant: &TenantName, id: &ConnectionId, entry: &ConnectionEntry) -> Vec<Self> {
        let scope = entry.owner(id.clone()).lane_scope();
        entry.route_secrets.iter().map(|secret| Self::route_secret(tenant, secret.as_str(), &scope)).collect()
    }

    /// Returns the names from which [`Self::credential`] has made this key.
    pub fn credential_names(&self) -> Option<(CredentialName, ConnectionName)> {
        match self.name.split_once('.') {
            Some((app, name)) => Some((app.parse().ok()?, name.parse().ok()?)),
            None => Some((self.name.parse().ok()?, ConnectionName::default())),
        }
    }
}

impl Resources<'_> {
    /// Applies a transition that changes no grant. Returns `false` if it does not fit the connection.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn transition(
        self,
        tenant: &TenantName,
        id: &ConnectionId,
        transition: Transition,
        now: Timestamp,
    ) -> Result<bool, StoreError> {
        let tenant = tenant.clone();
        let id = id.clone();
        let write = self.store.write_rows("change_connection", 1, move |tx| {
            Box::pin(async move {
                let head = resources::lock_all(tx).await?;
                let mut edit = if matches!(transition, Transition::Register(_) | Transition::Cleaned(_)) {
                    RosterEdit::load_one(tx, &tenant, &id).await?
                } else {
                    RosterEdit::load(tx, &tenant, &id.app).await?
                };
                if edit.roster.apply(id.number, &transition).is_err() {
                    return Ok(false);
                }
                edit.save(tx, head, now).await?;
                Ok(true)
            })
        });
        write.await
    }
}

/// The entries of some connections. After [`Self::lock`], they cannot change until the transaction ends.
pub(crate) struct SharedEntries(BTreeMap<(TenantName, String), ConnectionEntry>);

impl SharedEntries {
    /// Adds the query for those of `ids` to `reads`. Pass its results to [`Self::receive`].
    pub(crate) fn lock<'a>(
        reads: &mut ReadBatch,
        ids: impl Iterator<Item = (&'a TenantName, &'a ConnectionId)>,
    ) -> ReadHandle {
        reads.add(select_entries(ids))
    }

    pub(crate) fn receive(results: &ReadResults, handle: ReadHandle) -> Result<Self, SqlError> {
        let entries = results.read_with(handle, |row| {
            Ok(((row.get("tenant")?, row.get("name")?), parse(&row.get::<String>("document")?)?))
        });
        Ok(Self(entries?.into_iter().collect()))
    }

    /// Returns `false` if work of `owner` may no longer use records, or change state and timers.
    pub(crate) fn may_continue(&self, tenant: &TenantName, owner: &Owner) -> bool {
        self.get(tenant, &owner.connection).is_none_or(|entry| entry.check(owner).is_ok())
    }

    pub(crate) fn get(&self, tenant: &TenantName, id: &ConnectionId) -> Option<&ConnectionEntry> {
        self.0.get(&(tenant.clone(), id.to_string()))
    }
}

fn select_entries<'a>(ids: impl Iterator<Item = (&'a TenantName, &'a ConnectionId)>) -> Vec<Query> {
    let keys = BTreeSet::from_iter(ids.map(|(tenant, id)| (tenant, id.to_string())));
    keys.into_iter().map(|(tenant, name)| query!(SHARE_ENTRY, kind = CONNECTION_KIND, tenant, name)).collect()
}

/// Returns those of `bindings` that [are stale](AccountBinding::is_stale), with at most one statement and no lock.
pub(crate) async fn find_stale(
    tx: &mut Transaction<'_>,
    bindings: BTreeSet<(TenantName, AccountBinding)>,
) -> Result<BTreeMap<TenantName, BTreeSet<AccountBinding>>, SqlError> {
    let mut stale = BTreeMap::<TenantName, BTreeSet<AccountBinding>>::new();
    if bindings.is_empty() {
        return Ok(stale);
    }
    let lookups = select_entries(bindings.iter().map(|(tenant, binding)| (tenant, binding.connection())));
    let mut reads = ReadBatch::default();
    let handle = reads.add(lookups.into_iter().map(|lookup| lookup.with_lock(Lock::None)));
    let entries = SharedEntries::receive(&reads.fetch(&mut tx.connection).await?, handle)?;
    for (tenant, binding) in bindings {
        if entries.get(&tenant, binding.connection()).is_some_and(|entry| binding.is_stale(entry)) {
            stale.entry(tenant).or_default().insert(binding);
        }
    }
    Ok(stale)
}

/// Returns, for each of `tenants`, when the entry of an [ended](ConnectionEntry::has_ended) connection last changed,
/// unless that was before the given time. That change is the connection's end or its cleanup.
///
/// This takes at most one statement and no lock.
pub(crate) async fn find_last_ends(
    tx: &mut Transaction<'_>,
    tenants: BTreeMap<&TenantName, Timestamp>,
) -> Result<BTreeMap<TenantName, Timestamp>, SqlError> {
    let mut ends = BTreeMap::<TenantName, Timestamp>::new();
    if tenants.is_empty() {
        return Ok(ends);
    }
    let mut lookups = Vec::new();
    for (tenant, since) in tenants {
        lookups.push(query!(CHANGED_ENTRIES, kind = CONNECTION_KIND, tenant, since));
    }
    let rows = tx.connection.query(lookups).await?;
    for (tenant, document, at) in rows.all::<(TenantName, String, Timestamp)>(columns!(tenant, document, changed_at))? {
        if parse(&document)?.has_ended() {
            ends.entry(tenant).and_modify(|last| *last = at.max(*last)).or_insert(at);
        }
    }
    Ok(ends)
}

/// Returns those of `owners` that fail [`SharedEntries::may_continue`], with one statement for all.
pub(crate) async fn find_ended(
    tx: &mut Transaction<'_>,
    mut owners: BTreeSet<(TenantName, Owner)>,
) -> Result<BTreeSet<(TenantName, Owner)>, SqlError> {
    let mut reads = ReadBatch::default();
    let handle = SharedEntries::lock(&mut reads, owners.iter().map(|(tenant, owner)| (tenant, &owner.connection)));
    let entries = SharedEntries::receive(&reads.fetch(&mut tx.connection).await?, handle)?;
    owners.retain(|(tenant, owner)| !entries.may_continue(tenant, owner));
    Ok(owners)
}

/// Returns `true` if the data of a connection is to be erased. Its number cannot pass to another account until the
/// transaction ends.
pub(crate) async fn lock_if_erasable(
    tx: &mut Transaction<'_>,
    tenant: &TenantName,
    id: &ConnectionId,
) -> Result<bool, SqlError> {
    Ok(lock(tx, tenant, id).await?.is_some_and(|entry| entry.needs_cleanup && entry.loses_data()))
}

/// What a change of a resource means for its tenant's connections.
#[derive(Default)]
pub(super) struct Effect {
    edit: Option<RosterEdit>,
    /// The connection that has, or had, the credential's grant.
    number: Option<ConnectionNumber>,
    change: Option<ConnectionChange>,
}

impl Effect {
    /// Returns `None` if a transition is stale. Writes nothing, and reads nothing for the refresh of a token.
    pub(super) async fn of(
        tx: &mut Transaction<'_>,
        key: &ResourceKey,
        op: &ResourceOp,
        is_connection: bool,
    ) -> Result<Option<Self>, SqlError> {
        let mut effect = Self::default();
        let tenant = key.tenant.as_ref().filter(|_| key.kind == CREDENTIAL_KIND);
        let Some((tenant, (app, name))) = tenant.zip(key.credential_names()) else { return Ok(Some(effect)) };
        let transitions = match op {
            ResourceOp::SetConnection { number, transitions, change, .. } => {
                effect.number = Some(*number);
                effect.change = *change;
                if !transitions.is_empty() {
                    effect.edit = Some(RosterEdit::load(tx, tenant, &app).await?);
                }
                transitions.clone()
            }
            ResourceOp::Purge | ResourceOp::Erase => {
                effect.number = effect.edit.insert(RosterEdit::load(tx, tenant, &app).await?).occupant(&name);
                effect.change = is_connection.then_some(ConnectionChange::Removed(ConnectionCause::Disconnected));
                let mut transitions = Vec::from_iter(effect.number.map(|number| (number, Transition::Disconnect)));
                if *op == ResourceOp::Erase {
                    transitions.extend(effect.number.map(|number| (number, Transition::Delete)));
                }
                transitions
            }
            _ => Vec::new(),
        };
        if let Some(edit) = &mut effect.edit
            && transitions.iter().try_for_each(|(number, transition)| edit.roster.apply(*number, transition)).is_err()
        {
            return Ok(None);
        }
        Ok(Some(effect))
    }

    /// Writes it with the versions after `head`, and returns the last of those.
    pub(super) async fn save(
        self,
        tx: &mut Transaction<'_>,
        key: &ResourceKey,
        mut head: u64,
        now: Timestamp,
    ) -> Result<u64, SqlError> {
        if let Some(edit) = self.edit {
            head = edit.save(tx, head, now).await?;
        }
        if let Some(change) = self.change {
            notices::report(tx, key, self.number, change, head + 1, now).await?;
        }
        Ok(head)
    }
}

/// A change of a tenant's connections to one app. The caller must hold the lock on all resources.
pub(crate) struct RosterEdit {
    tenant: TenantName,
    app: CredentialName,
    stored: Roster,
    /// What [`Self::save`] will store.
    pub(crate) roster: Roster,
}

impl RosterEdit {
    pub(crate) async fn load(
        tx: &mut Transaction<'_>,
        tenant: &TenantName,
        app: &CredentialName,
    ) -> Result<Self, SqlError> {
        let entries = load_all(tx, tenant).await?.into_iter().filter(|(id, _)| id.app == *app);
        let stored = Roster(entries.map(|(id, entry)| (id.number, entry)).collect());
        Ok(Self { tenant: tenant.clone(), app: app.clone(), roster: stored.clone(), stored })
    }

    /// Like [`Self::load`], for a transition that depends on no other connection, and leaves the summary as it is.
    async fn load_one(tx: &mut Transaction<'_>, tenant: &TenantName, id: &ConnectionId) -> Result<Self, SqlError> {
        let stored = Roster(lock(tx, tenant, id).await?.map(|entry| (id.number, entry)).into_iter().collect());
        Ok(Self { tenant: tenant.clone(), app: id.app.clone(), roster: stored.clone(), stored })
    }

    /// Returns the connection whose grant is stored under `name`.
    fn occupant(&self, name: &ConnectionName) -> Option<ConnectionNumber> {
        self.roster.0.iter().find(|(_, entry)| entry.occupied_name() == Some(name)).map(|(number, _)| *number)
    }

    /// Writes what has changed with the versions after `head`, and returns the last of those.
    pub(crate) async fn save(self, tx: &mut Transaction<'_>, mut head: u64, now: Timestamp) -> Result<u64, SqlError> {
        let Self { tenant, app, stored, roster } = self;
        let mut released: Vec<ResourceKey> = Vec::new();
        for (number, entry) in &roster.0 {
            let old = stored.0.get(number);
            if old == Some(entry) {
                continue;
            }
            let id = ConnectionId { app: app.clone(), number: *number };
            if let Some(old) = old {
                let kept = ResourceKey::route_secrets(&tenant, &id, entry);
                released.extend(
                    ResourceKey::route_secrets(&tenant, &id, old).into_iter().filter(|key| !kept.contains(key)),
                );
                if old.needs_cleanup && !entry.needs_cleanup && entry.loses_data() {
                    schedules::delete_cursors(tx, &tenant, id.clone());
                    let overrides = ResourceKey::new(SCHEDULES_KIND, Some(&tenant), &id.to_string());
                    head = resources::purge_if_present(tx, &overrides, head).await?;
                }
            }
            let key = ResourceKey::new(CONNECTION_KIND, Some(&tenant), &id.to_string());
            let document = serde_json::json!(entry).to_string();
            let write = if old.is_some() { resources::update } else { resources::insert };
            head = write(tx, &key, document, None, head, now);
        }
        // The account that has left knows these secrets, and could send webhooks in the name of the next one.
        if !released.is_empty() {
            for (id, other) in load_all(tx, &tenant).await? {
                let kept = ResourceKey::route_secrets(&tenant, &id, &other);
                released.retain(|secret| !kept.contains(secret));
            }
        }
        for secret in released {
            head = resources::purge_if_present(tx, &secret, head).await?;
        }
        let summary = roster.summary();
        // The accounts list every app that has a connection, even if none is connected.
        if summary != stored.summary() || (stored.0.is_empty() && !roster.0.is_empty()) {
            accounts::save(tx, &tenant, app, summary).await?;
        }
        Ok(head)
    }
}

async fn lock(
    tx: &mut Transaction<'_>,
    tenant: &TenantName,
    id: &ConnectionId,
) -> Result<Option<ConnectionEntry>, SqlError> {
    let lookup = query!(LOCK_ENTRY, kind = CONNECTION_KIND, tenant, name = id.to_string());
    let document: Option<String> = tx.connection.query_optional(lookup).await?;
    document.as_deref().map(parse).transpose()
}

async fn load_all(
    tx: &mut Transaction<'_>,
    tenant: &TenantName,
) -> Result<Vec<(ConnectionId, ConnectionEntry)>, SqlError> {
    let rows = tx.connection.query(query!(ENTRIES, kind = CONNECTION_KIND, tenant)).await?;
    let rows: Vec<(String, String)> = rows.all(columns!(name, document))?;
    let mut entries = Vec::new();
    for (name, document) in rows {
        entries.push((name.parse().map_err(|_| corrupt("name", &name))?, parse(&document)?));
    }
    Ok(entries)
}

fn parse(document: &str) -> Result<ConnectionEntry, SqlError> {
    serde_json::from_str(document).map_err(|_| corrupt("document", document))
}
