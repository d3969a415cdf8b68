//! Resources: opaque, versioned documents that contain the configuration managed at run time, such as tenants,
//! credentials and destinations.
//!
//! Every change takes the next version from one counter, the *head*. Each host caches the resources and polls
//! [`Resources::since`], which reads only the head if nothing has changed. A resource is either *removed*, which leaves
//! a tombstone, or *purged*, which deletes its row. A purge is written to a log instead, from which the other hosts
//! learn of it.
//!
//! The log has only IDs, because tombstones would retain the names of erased tenants. The counter serializes writes,
//! which suits operators' changes and token refreshes, but nothing that happens for each message.
//!
//! Invariants:
//! - Versions increase across all resources, in commit order, and are never reused.
//! - A change with an expected version applies to exactly that version or not at all.
//! - No two resources have the same unique key. It is written with the document, and is released with the row.
//! - A resource can only be created in a tenant that exists. Setting a [`TENANT_KIND`] resource creates its tenant,
//!   and removing it marks the tenant as deleted.

use std::borrow::Cow;

use forebay_api::ConnectionCause;
use forebay_core::model::connection::{ConnectionNumber, Transition};
use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use forebay_sql::row::Column;
use forebay_sql::{Connection, SqlError, columns, from_row, query, row_struct};

use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::handles::Resources;

/// Resource kind of tenants. Each tenant has at most one.
pub const TENANT_KIND: &str = "tenant";
/// Resource kind of credentials, apps and the grants of connections.
pub const CREDENTIAL_KIND: &str = "credential";
/// Resource kind of the secrets that verify and sign webhooks.
pub const SECRET_KIND: &str = "secret";
/// Resource kind of the overrides of schedules, which are named after their pack or their connection's ID.
pub const SCHEDULES_KIND: &str = "schedules";
/// Resource kind of API tokens.
pub const TOKEN_KIND: &str = "token";
/// Kind and name of the resource that records rewinds.
pub const REWINDS_KIND: &str = "rewinds";

const PAGE_ROWS: u32 = 1_000;
/// Number of versions for which purges stay in their log. A host that is further behind reads all resources again.
const PURGE_LOG_VERSIONS: u64 = 1 << 16;

/// Identity of a resource.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResourceKey {
    /// Type of the document. Hosts ignore kinds that they do not know.
    pub kind: Cow<'static, str>,
    /// Owning tenant, if any.
    pub tenant: Option<TenantName>,
    /// Name of at most 255 bytes. It has a dot if the resource belongs to one of several connections.
    pub name: String,
}

impl ResourceKey {
    /// Creates a key.
    pub fn new(kind: &'static str, tenant: Option<&TenantName>, name: &str) -> Self {
        Self { kind: kind.into(), tenant: tenant.cloned(), name: name.to_owned() }
    }

    /// Returns the stored tenant, which is empty for a shared resource.
    pub(super) fn tenant(&self) -> &str {
        self.tenant.as_ref().map_or("", TenantName::as_str)
    }
}

/// A stored resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resource {
    /// Identity.
    pub key: ResourceKey,
    /// The version that created the resource. It differs for a later resource with the same key.
    pub id: u64,
    /// Contents, as JSON.
    pub document: String,
    /// The key of [`ResourceOp::SetUnique`], if that was the last change.
    pub unique_key: Option<String>,
    /// Version assigned by the last change.
    pub version: u64,
    /// Whether this is a tombstone left by [`ResourceOp::Remove`].
    pub removed: bool,
    /// Time of the last change.
    pub changed_at: Timestamp,
}

/// An operation on a resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResourceOp {
    /// Creates or replaces the resource with this document.
    Set(String),
    /// Like `Set`, unless another resource of any kind has the same unique key.
    SetUnique {
        /// Contents, as JSON.
        document: String,
        /// A key of at most 64 bytes.
        unique_key: String,
    },
    /// Like `Set` or `SetUnique`, for the credential that has the grant of a connection. The tenant's connections to
    /// its app change with it, so that work never uses the grant of another account than its own.
    SetConnection {
        /// Contents, as JSON.
        document: String,
        /// A key of at most 64 bytes. Without one, this is a plain credential, whose removal is not reported.
        unique_key: Option<String>,
        /// The connection.
        number: ConnectionNumber,
        /// What to apply, in this order.
        transitions: Vec<(ConnectionNumber, Transition)>,
        /// What to tell the application.
        change: Option<ConnectionChange>,
    },
    /// Leaves a tombstone that retains the document.
    Remove,
    /// Deletes the row entirely. If it has the grant of a connection, that is [disconnected](Transition::Disconnect).
    Purge,
    /// Like `Purge`, and also [deletes](Transition::Delete) that connection.
    Erase,
    /// Like `Purge`, and also deletes every tenant's resource that has this kind and the same name.
    ///
    /// This is how a shared destination is deleted together with the tenants' overrides for it.
    PurgeWith(&'static str),
}

/// A change of a connection that the application is told of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionChange {
    /// It can be used.
    Ready(ConnectionCause),
    /// The customer has to connect again.
    Rejected(ConnectionCause),
    /// Its grant is gone.
    Removed(ConnectionCause),
}

/// A request to change a resource.
#[derive(Debug, Clone)]
pub struct ResourceChange {
    /// Resource to change.
    pub key: ResourceKey,
    /// Operation to apply.
    pub op: ResourceOp,
    /// Required current version (0 if the resource must not exist), or `None` to apply unconditionally.
    pub expected: Option<u64>,
    /// Maximum number of resources of this kind in the tenant. Those with a dot in their name count only for each other.
    pub count_max: Option<usize>,
    /// Current time.
    pub now: Timestamp,
}

/// Result of [`Resources::change`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResourceOutcome {
    /// The change was committed with this version.
    Applied(u64),
    /// The expected version or a transition did not fit. Contains the current version, or 0 if the resource does not
    /// exist.
    Stale(u64),
    /// The resource does not exist.
    NotFound,
    /// [`ResourceChange::count_max`] has been reached.
    TooMany,
    /// The tenant does not exist, or is being deleted.
    NoTenant,
    /// Another resource has the unique key.
    Taken,
}

/// The changes to all resources since some version.
#[derive(Debug, Default)]
pub struct ResourceDelta {
    /// Version up to which the delta is complete.
    pub version: u64,
    /// Created and changed resources, oldest first. Those newer than `version` appear in the next delta too.
    pub changed: Vec<Resource>,
    /// IDs of deleted resources, which may include some of `changed`.
    pub purged: Vec<u64>,
    /// Whether `changed` lists all resources, so that any others no longer exist.
    pub is_snapshot: bool,
}

/// `mark` is a table of named counters. `last_purge` tells a poll whether it has to read the log of purges.
const HEAD: &str = "
    SELECT value AS version, coalesce((SELECT {max}(version) FROM resource_purge), 0) AS last_purge
    FROM mark WHERE name = 'resources'";

/// Every change takes this lock first, which serializes the changes.
const LOCK_HEAD: &str = "SELECT value FROM mark WHERE name = 'resources' FOR UPDATE";

const SET_HEAD: &str = "UPDATE mark SET value = :version WHERE name = 'resources' AND value = :head";

const CHANGED: &str = "
    SELECT kind, tenant, name, id, document, unique_key, version, removed, changed_at FROM resource
    WHERE version > :after ORDER BY version LIMIT :limit";

pub(super) const LOCK: &str = "
    SELECT id, version, removed, unique_key FROM resource WHERE kind = :kind AND tenant = :tenant AND name = :name
    FOR UPDATE";

const LOCK_KIND: &str = "
    SELECT kind, tenant, name, id, document, unique_key, version, removed, changed_at FROM resource WHERE kind = :kind
    FOR UPDATE";

const LOCK_KIND_OF_TENANT: &str = "
    SELECT kind, tenant, name, id, document, unique_key, version, removed, changed_at FROM resource
    WHERE kind = :kind AND tenant = :tenant FOR UPDATE";

const INSERT: &str = "
    INSERT INTO resource (kind, tenant, name, document, unique_key, id, version, removed, created_at, changed_at)
    VALUES (:kind, :tenant, :name, :document, :unique_key, :version, :version, 0, :now, :now)";

const UPDATE: &str = "
    UPDATE resource SET document = :document, unique_key = :unique_key, version = :version, removed = 0, changed_at = :now
    WHERE kind = :kind AND tenant = :tenant AND name = :name";

pub(super) const PURGE: &str = "DELETE FROM resource WHERE kind = :kind AND tenant = :tenant AND name = :name";
const LOCK_OWNED: &str = "SELECT id FROM {batch} {join} resource ON tenant = :tenant FOR UPDATE OF resource";
const PURGE_OWNED: &str = "DELETE FROM resource WHERE tenant IN {batch}";

const CONTENTS: &str =
    "SELECT id FROM {batch} {join} resource ON tenant = :tenant AND kind <> :kind FOR UPDATE OF resource";
const PURGE_CONTENTS: &str = "DELETE FROM resource WHERE tenant = :tenant AND kind <> :kind";

const PURGES: &str = "SELECT version, resource_id FROM resource_purge WHERE version > :after";
const LOG_PURGES: &str = "INSERT INTO resource_purge (version, resource_id) VALUES {batch}";
const TRIM_PURGES: &str = "DELETE FROM resource_purge WHERE version <= :version";

impl Resources<'_> {
    /// Changes the tokens of `tenant`, or any tokens, in one transaction, so that none is created meanwhile. Returns
    /// them as they were before.
    ///
    /// `decide` gets those tokens, and returns the ones to replace or, without a document, to delete.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn change_tokens(
        self,
        tenant: Option<&TenantName>,
        decide: impl Fn(&[Resource]) -> Vec<(&Resource, Option<String>)> + Clone + Send + Sync + 'static,
    ) -> Result<Vec<Resource>, StoreError> {
        let kind = TOKEN_KIND;
        let lock = match tenant {
            Some(tenant) => query!(LOCK_KIND_OF_TENANT, kind, tenant),
            None => query!(LOCK_KIND, kind),
        };
        let write = self.store.write("change_tokens", move |tx| {
            Box::pin(async move {
                let head = lock_all(tx).await?;
                let tokens: Vec<Resource> = tx.connection.query_all(lock).await?;
                let mut version = head;
                let mut purged = Vec::new();
                for (Resource { key, id, changed_at, .. }, document) in decide(&tokens) {
                    let tenant = key.tenant();
                    let name = key.name.as_str();
                    if let Some(document) = document {
                        version += 1;
                        let unique_key = None::<&str>;
                        // A token's `changed_at` is shown as the time of its creation.
                        let now = *changed_at;
                        tx.connection.buffer(query!(UPDATE, kind, tenant, name, document, unique_key, version, now));
                    } else {
                        purged.push(*id);
                        tx.connection.buffer(query!(PURGE, kind, tenant, name));
                    }
                }
                if version > head {
                    advance_head(tx, head, version);
                }
                if !purged.is_empty() {
                    log_purges(tx, version, purged);
                }
                Ok(tokens)
            })
        });
        write.await
    }

    /// Returns the changes after version `after`. With 0, returns all resources.
    ///
    /// The caller caches the result, and versions are used again after a rewind. Any change is therefore read
    /// witnessed. That costs a write transaction on a server, so a plain read first checks whether anything has
    /// changed.
    ///
    /// After a rewind, all work can be on *hold* until an operator releases it. That is stored in a resource too. If
    /// the hold has begun or ended, this applies it to [`Tenants::directory`](crate::handles::Tenants::directory).
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or a [write error](StoreError#writes) on a server, where the writer performs
    /// the read.
    pub async fn since(self, after: u64) -> Result<ResourceDelta, StoreError> {
        let delta = self.read_delta(after).await?;
        self.store.rewinds().follow_rewinds(&delta.changed)?;
        Ok(delta)
    }

    async fn read_delta(self, after: u64) -> Result<ResourceDelta, StoreError> {
        let head = self
            .store
            .read_with_timeout("resources_since", async |connection| Ok(connection.query(query!(HEAD)).await?))
            .await?;
        if after == head.one(|row| row.get::<u64>("version"))? {
            return Ok(ResourceDelta { version: after, ..ResourceDelta::default() });
        }
        // The head is read first, so that the later snapshots contain every change up to it.
        let head = self.store.read_witnessed("resources_since", |connection| connection.query(query!(HEAD))).await?;
        let (version, last_purge): (u64, u64) = head.one(columns!(version, last_purge))?;
        // A caller that has no version yet, or one that the store has not reached, gets a snapshot.
        if (1..=version).contains(&after) {
            let changed = self.changed_resources(after).await?;
            let mut purges: Vec<(u64, u64)> = Vec::new();
            if last_purge > after {
                let rows = self
                    .store
                    .read_witnessed("resources_since", move |connection| connection.query(query!(PURGES, after)));
                purges = rows.await?.all(columns!(version, resource_id))?;
            }
            // Each purge trims the entries that are `PURGE_LOG_VERSIONS` older than itself. If no purge is that far
            // beyond `after`, the log still has all that the caller has missed. Otherwise the caller gets a snapshot.
            if purges.iter().all(|(version, _)| *version <= after + PURGE_LOG_VERSIONS) {
                let purged = purges.into_iter().map(|(_, id)| id).collect();
                return Ok(ResourceDelta { version, changed, purged, is_snapshot: false });
            }
        }
        Ok(ResourceDelta { version, changed: self.changed_resources(0).await?, purged: Vec::new(), is_snapshot: true })
    }

    async fn changed_resources(self, after: u64) -> Result<Vec<Resource>, StoreError> {
        let mut changed = Vec::new();
        let mut cursor = Some(after);
        while let Some(after) = cursor {
            let page: Vec<Resource> =
                self.store.query_witnessed("resources_since", vec![query!(CHANGED, after, limit = PAGE_ROWS)]).await?;
            cursor = page.get(PAGE_ROWS as usize - 1).map(|last| last.version);
            changed.extend(page);
        }
        Ok(changed)
    }
}

/// Reads all resources. One that changes meanwhile may be returned twice.
pub(crate) async fn load_all(connection: &mut Connection<'_>) -> Result<Vec<Resource>, SqlError> {
    let mut all: Vec<Resource> = Vec::new();
    loop {
        let after = all.last().map_or(0, |last| last.version);
        let page: Vec<Resource> = connection.query_all(query!(CHANGED, after, limit = PAGE_ROWS)).await?;
        if page.is_empty() {
            return Ok(all);
        }
        all.extend(page);
    }
}

/// A `tenant` column in which the empty string stands for no tenant.
pub(crate) struct OptionalTenant(pub(crate) Option<TenantName>);

impl Column for OptionalTenant {
    type Stored<'r> = &'r str;

    fn from_stored(stored: &str) -> Result<Self, SqlError> {
        Ok(Self(if stored.is_empty() { None } else { Some(TenantName::from_stored(stored)?) }))
    }
}

from_row!(|row| ResourceKey {
    kind: row.get::<String>("kind")?.into(),
    tenant: row.get::<OptionalTenant>("tenant")?.0,
    name
});
from_row!(Resource { key, id, document, unique_key, version, removed, changed_at });

row_struct! {
    pub(super) struct LockedResource {
        pub(super) id: u64,
        pub(super) version: u64,
        pub(super) removed: bool,
        pub(super) unique_key: Option<String>,
    }
}

/// Keeps other transactions from changing any resource, and returns the latest version.
pub(crate) async fn lock_all(tx: &mut Transaction<'_>) -> Result<u64, SqlError> {
    tx.connection.query_one(query!(LOCK_HEAD)).await
}

/// Creates a resource with the version after `head`, which must be locked. Returns that version.
pub(super) fn insert(
    tx: &mut Transaction<'_>,
    key: &ResourceKey,
    document: String,
    unique_key: Option<&str>,
    head: u64,
    now: Timestamp,
) -> u64 {
    let kind = &*key.kind;
    let name = key.name.as_str();
    let version = head + 1;
    tx.connection.buffer(query!(INSERT, kind, tenant = key.tenant(), name, document, unique_key, version, now));
    advance_head(tx, head, version);
    version
}

/// Like [`insert`], for a resource that has a row.
pub(super) fn update(
    tx: &mut Transaction<'_>,
    key: &ResourceKey,
    document: String,
    unique_key: Option<&str>,
    head: u64,
    now: Timestamp,
) -> u64 {
    let kind = &*key.kind;
    let name = key.name.as_str();
    let version = head + 1;
    tx.connection.buffer(query!(UPDATE, kind, tenant = key.tenant(), name, document, unique_key, version, now));
    advance_head(tx, head, version);
    version
}

/// Deletes a resource if it exists. `head` must be locked, and the new one is returned.
pub(super) async fn purge_if_present(tx: &mut Transaction<'_>, key: &ResourceKey, head: u64) -> Result<u64, SqlError> {
    let kind = &*key.kind;
    let tenant = key.tenant();
    let name = key.name.as_str();
    let row: Option<LockedResource> = tx.connection.query_optional(query!(LOCK, kind, tenant, name)).await?;
    let Some(row) = row else { return Ok(head) };
    tx.connection.buffer(query!(PURGE, kind, tenant, name));
    Ok(log_purges(tx, head, vec![row.id]))
}

/// Deletes all resources of `tenants`.
pub(crate) async fn purge_tenants(tx: &mut Transaction<'_>, tenants: &[TenantName]) -> Result<(), SqlError> {
    let head = lock_all(tx).await?;
    let ids = tx.connection.query_all(tenants.iter().map(|tenant| query!(LOCK_OWNED, tenant))).await?;
    tx.connection.buffer(tenants.iter().map(|tenant| query!(PURGE_OWNED, tenant)));
    log_purges(tx, head, ids);
    Ok(())
}

/// Like [`purge_tenants`], but leaves the resources that stand for the tenants themselves.
///
/// On SQLite, an erasure calls this before it removes the deleted rows from the WAL. The tenants must remain until that
/// has succeeded, so that the erasure is otherwise tried again.
pub(crate) async fn empty_tenants(tx: &mut Transaction<'_>, tenants: &[TenantName]) -> Result<(), SqlError> {
    let head = lock_all(tx).await?;
    let ids =
        tx.connection.query_all(tenants.iter().map(|tenant| query!(CONTENTS, tenant, kind = TENANT_KIND))).await?;
    tx.connection.buffer(tenants.iter().map(|tenant| query!(PURGE_CONTENTS, tenant, kind = TENANT_KIND)));
    log_purges(tx, head, ids);
    Ok(())
}

/// Gives each deletion a version after `head`, which must be locked. Returns the last one.
pub(super) fn log_purges(tx: &mut Transaction<'_>, head: u64, ids: Vec<u64>) -> u64 {
    let last = head + ids.len() as u64;
    tx.connection.buffer((head + 1..).zip(ids).map(|(version, resource_id)| query!(LOG_PURGES, version, resource_id)));
    // Only a logged purge may trim the log. It tells hosts that older entries are missing.
    if last > head {
        tx.connection.buffer(query!(TRIM_PURGES, version = last.saturating_sub(PURGE_LOG_VERSIONS)));
    }
    advance_head(tx, head, last);
    last
}

pub(super) fn advance_head(tx: &mut Transaction<'_>, head: u64, version: u64) {
    tx.connection.buffer_exact(query!(SET_HEAD, head, version));
    tx.resources_changed = true;
}
