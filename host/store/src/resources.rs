//! Resources: opaque, versioned documents that hold the configuration managed at run time.
//!
//! Hosts follow them with [`Store::resources_since`], which reads one row if nothing has changed.
//!
//! Invariants:
//! - Versions increase across all resources, in commit order, and are never reused.
//! - A change with an expected version applies to exactly that version or not at all.
//! - A resource can only be created in a tenant that exists. Setting a [`TENANT_KIND`] resource creates its tenant,
//!   and removing it marks the tenant as deleted.

use std::borrow::Cow;

use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;

use crate::engine::dialect::{Conflict, Lock};
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};
use crate::transaction::{Transaction, check_row_count};
use crate::{Store, StoreError};

/// Resource kind of tenants. Each tenant has at most one.
pub const TENANT_KIND: &str = "tenant";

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
    /// Name of at most 63 bytes.
    pub name: String,
}

impl ResourceKey {
    /// Creates a key.
    pub fn new(kind: &'static str, tenant: Option<&TenantName>, name: &str) -> Self {
        Self { kind: kind.into(), tenant: tenant.cloned(), name: name.to_owned() }
    }

    /// Appends the key's columns to `values`.
    fn bind(&self, mut values: Values) -> Values {
        values.push(&*self.kind).push(self.tenant.as_ref().map_or("", TenantName::as_str)).push(self.name.as_str());
        values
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
    /// Leaves a tombstone that retains the document.
    Remove,
    /// Deletes the row entirely.
    Purge,
    /// Like `Purge`, and also deletes every tenant's resource that has this kind and the same name.
    PurgeWith(&'static str),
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
    /// Maximum number of resources of this kind in the tenant.
    pub count_max: Option<usize>,
    /// Current time.
    pub now: Timestamp,
}

/// Result of [`Store::change_resource`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResourceOutcome {
    /// The change was committed with this version.
    Applied(u64),
    /// The expected version did not match. Contains the current version, or 0 if the resource does not exist.
    Stale(u64),
    /// The resource does not exist.
    NotFound,
    /// [`ResourceChange::count_max`] has been reached.
    TooMany,
    /// The tenant does not exist, or is being deleted.
    NoTenant,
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

const HEAD: &str = "SELECT version, purged_version FROM resource_head WHERE id = 1";
const LOCK_HEAD: &str = "SELECT version, purged_version FROM resource_head WHERE id = 1 {for_update}";
const SET_HEAD: &str = "UPDATE resource_head SET version = ?, purged_version = ? WHERE id = 1 AND version = ?";
const CHANGED: &str = "SELECT kind, tenant, name, id, document, version, removed, changed_at FROM resource \
    WHERE version > ? ORDER BY version {limit}";
const LOCK: &str = "SELECT version, removed, id FROM resource WHERE kind = ? AND tenant = ? AND name = ? {for_update}";
const COUNT_OTHERS: &str = "SELECT COUNT(*) FROM resource WHERE kind = ? AND tenant = ? AND name <> ?";
const INSERT: &str = "INSERT INTO resource (document, id, version, removed, created_at, changed_at, kind, tenant, name) \
    VALUES (?, ?, ?, 0, ?, ?, ?, ?, ?)";
const UPDATE: &str = "UPDATE resource SET document = ?, version = ?, removed = 0, changed_at = ? \
    WHERE kind = ? AND tenant = ? AND name = ?";
const REMOVE: &str =
    "UPDATE resource SET version = ?, removed = 1, changed_at = ? WHERE kind = ? AND tenant = ? AND name = ?";
const PURGE: &str = "DELETE FROM resource WHERE kind = ? AND tenant = ? AND name = ?";
const LOCK_NAMED: &str = "SELECT id FROM resource WHERE kind = ? AND name = ? {for_update}";
const PURGE_NAMED: &str = "DELETE FROM resource WHERE kind = ? AND name = ?";
static LOCK_OWNED: Statement = Statement::lock(
    "(tenant)",
    "SELECT resource.id FROM requested {join} resource ON resource.tenant = requested.tenant",
    Lock::Update,
);
static PURGE_OWNED: Statement = Statement::delete("resource", "tenant");

const PURGES: &str = "SELECT version, resource_id FROM resource_purge WHERE version > ?";
static LOG_PURGES: Statement = Statement::insert("resource_purge (version, resource_id)", Conflict::Fail);
const TRIM_PURGES: &str = "DELETE FROM resource_purge WHERE version <= ?";

const LOCK_TENANT: &str = "SELECT deleted_at FROM tenant WHERE name = ? {for_update}";
const CREATE_TENANT: &str = "INSERT INTO tenant (name, created_at) VALUES (?, ?)";
const DELETE_TENANT: &str = "UPDATE tenant SET deleted_at = ? WHERE name = ?";

impl Store {
    /// Changes a resource.
    pub async fn change_resource(&self, change: ResourceChange) -> Result<ResourceOutcome, StoreError> {
        self.write_rows("change_resource", 1, move |tx| Box::pin(apply(tx, change))).await
    }

    /// Returns the changes after version `after`. With 0, returns all resources.
    pub async fn resources_since(&self, after: u64) -> Result<ResourceDelta, StoreError> {
        // The head is read first, so that the later snapshots contain every change up to it.
        let (version, purged): (u64, u64) = self
            .read_with_timeout("resources_since", async |connection| Ok(connection.read_one(HEAD, values![]).await?))
            .await?;
        if after == version {
            return Ok(ResourceDelta { version, ..ResourceDelta::default() });
        }
        // A version from the future means that the database was restored from a backup.
        if (1..version).contains(&after) {
            let (changed, mut purges) = (self.changed_resources(after).await?, Vec::<(u64, u64)>::new());
            if purged > after {
                purges = self
                    .read_durable("resources_since", async |connection| {
                        Ok(connection.read_all(PURGES, values![after]).await?)
                    })
                    .await?;
            }
            // If the log was trimmed beyond `after`, it contains the purge that did so, or a later one.
            if purges.iter().all(|(version, _)| *version <= after + PURGE_LOG_VERSIONS) {
                let purged = purges.into_iter().map(|(_, id)| id).collect();
                return Ok(ResourceDelta { version, changed, purged, is_snapshot: false });
            }
        }
        Ok(ResourceDelta { version, changed: self.changed_resources(0).await?, purged: Vec::new(), is_snapshot: true })
    }

    async fn changed_resources(&self, after: u64) -> Result<Vec<Resource>, StoreError> {
        let (mut changed, mut cursor) = (Vec::new(), Some(after));
        while let Some(from) = cursor {
            // Resources cause external side effects, so they must be durable before they are used.
            let page: Vec<Resource> = self
                .read_durable("resources_since", async |connection| {
                    Ok(connection.read_all(CHANGED, values![from, PAGE_ROWS]).await?)
                })
                .await?;
            cursor = page.get(PAGE_ROWS as usize - 1).map(|last| last.version);
            changed.extend(page);
        }
        Ok(changed)
    }
}

impl FromColumns for ResourceKey {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        let (kind, tenant): (String, String) = (columns.next()?, columns.next()?);
        let tenant = (!tenant.is_empty()).then(|| tenant.parse::<TenantName>()).transpose();
        let tenant = tenant.map_err(|error| sqlx::Error::Decode(error.into()))?;
        Ok(Self { kind: kind.into(), tenant, name: columns.next()? })
    }
}

impl FromColumns for Resource {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        Ok(Self {
            key: ResourceKey::read(columns)?,
            id: columns.next()?,
            document: columns.next()?,
            version: columns.next()?,
            removed: columns.next::<i64>()? != 0,
            changed_at: columns.next()?,
        })
    }
}

async fn apply(tx: &mut Transaction<'_>, change: ResourceChange) -> Result<ResourceOutcome, sqlx::Error> {
    let ResourceChange { key, op, expected, count_max, now } = change;
    let (head, purged): (u64, u64) = tx.connection.read_one(LOCK_HEAD, values![]).await?;
    let row: Option<(u64, i64, u64)> = tx.connection.read_all(LOCK, key.bind(values![])).await?.pop();
    let current = row.filter(|(_, removed, _)| *removed == 0).map_or(0, |(version, ..)| version);
    if expected.is_some_and(|expected| expected != current) {
        return Ok(ResourceOutcome::Stale(current));
    }
    if let Some(tenant) = key.tenant.as_ref().filter(|_| row.is_none() || key.kind == TENANT_KIND) {
        let deleted_at: Option<Option<Timestamp>> = tx.connection.read_optional(LOCK_TENANT, values![tenant]).await?;
        match (deleted_at, &op) {
            (None, ResourceOp::Set(_)) if key.kind == TENANT_KIND => {
                tx.connection.write(CREATE_TENANT, values![tenant, now]).await?
            }
            (Some(None), ResourceOp::Remove) if row.is_some() => {
                tx.connection.write(DELETE_TENANT, values![now, tenant]).await?;
                tx.authority.forget(tenant);
            }
            (Some(None), _) => {}
            (None | Some(Some(_)), _) => return Ok(ResourceOutcome::NoTenant),
        }
    }
    let (version, mut ids) = (head + 1, Vec::new());
    let (sql, values) = match (op, row) {
        (ResourceOp::Remove | ResourceOp::Purge | ResourceOp::PurgeWith(_), None) => {
            return Ok(ResourceOutcome::NotFound);
        }
        (ResourceOp::Set(document), None) => {
            let others: u64 = tx.connection.read_one(COUNT_OTHERS, key.bind(values![])).await?;
            if count_max.is_some_and(|max| others >= max as u64) {
                return Ok(ResourceOutcome::TooMany);
            }
            (INSERT, values![document, version, version, now, now])
        }
        (ResourceOp::Set(document), Some(_)) => (UPDATE, values![document, version, now]),
        (ResourceOp::Remove, Some(_)) => (REMOVE, values![version, now]),
        (op @ (ResourceOp::Purge | ResourceOp::PurgeWith(_)), Some((.., id))) => {
            if let ResourceOp::PurgeWith(kind) = op {
                ids = tx.connection.read_all(LOCK_NAMED, values![kind, key.name.as_str()]).await?;
                tx.connection.write(PURGE_NAMED, values![kind, key.name.as_str()]).await?;
            }
            ids.push(id);
            (PURGE, values![])
        }
    };
    tx.connection.write(sql, key.bind(values)).await?;
    if !ids.is_empty() {
        return log_purges(tx, head, ids).await.map(ResourceOutcome::Applied);
    }
    check_row_count(tx.connection.execute(SET_HEAD, values![version, purged, head]).await?, 1)?;
    tx.resources_changed = true;
    Ok(ResourceOutcome::Applied(version))
}

/// Deletes all resources of `tenants`.
pub(crate) async fn purge_tenants(tx: &mut Transaction<'_>, tenants: &[TenantName]) -> Result<(), sqlx::Error> {
    let (head, _): (u64, u64) = tx.connection.read_one(LOCK_HEAD, values![]).await?;
    let ids = LOCK_OWNED.fetch(&mut tx.connection, Vec::from_iter(tenants), Values::bind_one, u64::read).await?;
    PURGE_OWNED.write(&mut tx.connection, Vec::from_iter(tenants), Values::bind_one).await?;
    log_purges(tx, head, ids).await.map(drop)
}

/// Gives each deletion a version after `head`, which must be locked. Returns the last one.
async fn log_purges(tx: &mut Transaction<'_>, head: u64, ids: Vec<u64>) -> Result<u64, sqlx::Error> {
    let (last, rows) = (head + ids.len() as u64, (head + 1..).zip(ids).collect());
    LOG_PURGES.write(&mut tx.connection, rows, |values, (version, id)| _ = values.push(version).push(id)).await?;
    tx.connection.write(TRIM_PURGES, values![last.saturating_sub(PURGE_LOG_VERSIONS)]).await?;
    tx.connection.write_expecting(SET_HEAD, values![last, last, head], 1).await?;
    tx.resources_changed = true;
    Ok(last)
}
