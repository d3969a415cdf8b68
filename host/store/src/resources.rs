//! Resources: opaque, versioned documents that hold the configuration managed at run time.
//!
//! Hosts follow them with [`Store::resources_since`], which reads one row if nothing has changed.
//!
//! Invariants:
//! - Versions increase across all resources, in commit order, and are never reused.
//! - A change with an expected version applies to exactly that version or not at all.
//! - A resource can only be created in a namespace that exists. Setting a [`TENANT_KIND`] resource creates its namespace,
//!   and removing it marks the namespace as deleted.

use std::borrow::Cow;
use std::collections::BTreeSet;

use forebay_core::model::names::Namespace;
use forebay_core::model::time::Timestamp;

use crate::engine::row::{Columns, FromColumns};
use crate::engine::values::{Values, values};
use crate::transaction::{Results, Transaction, check_row_count};
use crate::{Store, StoreError};

/// Resource kind of tenants. Each namespace has at most one.
pub const TENANT_KIND: &str = "tenant";

const PAGE_ROWS: u32 = 1_000;

/// Identity of a resource.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResourceKey {
    /// Type of the document. Hosts ignore kinds that they do not know.
    pub kind: Cow<'static, str>,
    /// Owning namespace, if any.
    pub namespace: Option<Namespace>,
    /// Name of at most 63 bytes.
    pub name: String,
}

impl ResourceKey {
    /// Creates a key.
    pub fn new(kind: &'static str, namespace: Option<&Namespace>, name: &str) -> Self {
        Self { kind: kind.into(), namespace: namespace.cloned(), name: name.to_owned() }
    }

    /// Appends the key's columns to `values`.
    fn bind(&self, mut values: Values) -> Values {
        values.push(&*self.kind).push(self.namespace.as_ref().map_or("", Namespace::as_str)).push(self.name.as_str());
        values
    }
}

/// A stored resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resource {
    /// Identity.
    pub key: ResourceKey,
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
    /// Maximum number of resources of this kind in the namespace.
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
    /// The namespace does not exist, or is being deleted.
    NoNamespace,
}

/// The changes to all resources since some version.
#[derive(Debug, Default)]
pub struct ResourceDelta {
    /// Version up to which the delta is complete.
    pub version: u64,
    /// Created and changed resources, oldest first. Those newer than `version` appear in the next delta too.
    pub changed: Vec<Resource>,
    /// The keys of all resources, if some were purged.
    pub remaining: Option<BTreeSet<ResourceKey>>,
}

const HEAD: &str = "SELECT version, purged_version FROM resource_head WHERE id = 1";
const LOCK_HEAD: &str = "SELECT version, purged_version FROM resource_head WHERE id = 1 {for_update}";
const SET_HEAD: &str = "UPDATE resource_head SET version = ?, purged_version = ? WHERE id = 1 AND version = ?";
const CHANGED: &str = "SELECT kind, namespace, name, document, version, removed, changed_at FROM resource \
    WHERE version > ? ORDER BY version {limit}";
const KEYS: &str = "SELECT kind, namespace, name FROM resource";
const LOCK: &str = "SELECT version, removed FROM resource WHERE kind = ? AND namespace = ? AND name = ? {for_update}";
const COUNT_OTHERS: &str = "SELECT COUNT(*) FROM resource WHERE kind = ? AND namespace = ? AND name <> ?";
const INSERT: &str = "INSERT INTO resource (document, version, removed, created_at, changed_at, kind, namespace, name) \
    VALUES (?, ?, 0, ?, ?, ?, ?, ?)";
const UPDATE: &str = "UPDATE resource SET document = ?, version = ?, removed = 0, changed_at = ? \
    WHERE kind = ? AND namespace = ? AND name = ?";
const REMOVE: &str =
    "UPDATE resource SET version = ?, removed = 1, changed_at = ? WHERE kind = ? AND namespace = ? AND name = ?";
const PURGE: &str = "DELETE FROM resource WHERE kind = ? AND namespace = ? AND name = ?";

const PURGE_NAMESPACE: &str = "DELETE FROM resource WHERE namespace = ?";
const LOCK_NAMESPACE: &str = "SELECT deleted_at FROM namespace WHERE name = ? {for_update}";
const CREATE_NAMESPACE: &str = "INSERT INTO namespace (name, created_at) VALUES (?, ?)";
const DELETE_NAMESPACE: &str = "UPDATE namespace SET deleted_at = ? WHERE name = ?";

impl Store {
    /// Returns the changes after version `after`. With 0, returns all resources.
    pub async fn resources_since(&self, after: u64) -> Result<ResourceDelta, StoreError> {
        // The head is read first, so that the later snapshots contain every change up to it.
        let (version, purged): (u64, u64) = self
            .read_with_timeout("resources_since", async |connection| Ok(connection.read_one(HEAD, values![]).await?))
            .await?;
        let mut delta = ResourceDelta { version, ..ResourceDelta::default() };
        // A version from the future means that the database was restored from a backup.
        let is_restored = after > version;
        let mut cursor = (after != version).then_some(if is_restored { 0 } else { after });
        while let Some(from) = cursor {
            // Resources cause external side effects, so they must be durable before they are used.
            let page: Vec<Resource> = self
                .read_durable("resources_since", async |connection| {
                    Ok(connection.read_all(CHANGED, values![from, PAGE_ROWS]).await?)
                })
                .await?;
            cursor = page.get(PAGE_ROWS as usize - 1).map(|last| last.version);
            delta.changed.extend(page);
        }
        if purged > after || is_restored {
            let keys: Vec<ResourceKey> = self
                .read_durable("resources_since", async |connection| Ok(connection.read_all(KEYS, values![]).await?))
                .await?;
            delta.remaining = Some(keys.into_iter().collect());
        }
        Ok(delta)
    }
}

impl FromColumns for ResourceKey {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        let (kind, namespace): (String, String) = (columns.next()?, columns.next()?);
        let namespace = (!namespace.is_empty()).then(|| namespace.parse::<Namespace>()).transpose();
        let namespace = namespace.map_err(|error| sqlx::Error::Decode(error.into()))?;
        Ok(Self { kind: kind.into(), namespace, name: columns.next()? })
    }
}

impl FromColumns for Resource {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        Ok(Self {
            key: ResourceKey::read(columns)?,
            document: columns.next()?,
            version: columns.next()?,
            removed: columns.next::<i64>()? != 0,
            changed_at: columns.next()?,
        })
    }
}

/// Applies resource changes in order.
pub(crate) async fn apply(
    tx: &mut Transaction<'_>,
    changes: Vec<ResourceChange>,
) -> Result<Results<ResourceOutcome>, sqlx::Error> {
    let mut results = Vec::with_capacity(changes.len());
    for change in changes {
        results.push(Ok(apply_one(tx, change).await?));
    }
    Ok(results)
}

async fn apply_one(tx: &mut Transaction<'_>, change: ResourceChange) -> Result<ResourceOutcome, sqlx::Error> {
    let ResourceChange { key, op, expected, count_max, now } = change;
    let (head, purged): (u64, u64) = tx.connection.read_one(LOCK_HEAD, values![]).await?;
    let row: Option<(u64, i64)> = tx.connection.read_all(LOCK, key.bind(values![])).await?.pop();
    let current = row.filter(|(_, removed)| *removed == 0).map_or(0, |(version, _)| version);
    if expected.is_some_and(|expected| expected != current) {
        return Ok(ResourceOutcome::Stale(current));
    }
    if let Some(namespace) = key.namespace.as_ref().filter(|_| row.is_none() || key.kind == TENANT_KIND) {
        let deleted_at: Option<Option<Timestamp>> =
            tx.connection.read_optional(LOCK_NAMESPACE, values![namespace]).await?;
        match (deleted_at, &op) {
            (None, ResourceOp::Set(_)) if key.kind == TENANT_KIND => {
                tx.connection.write(CREATE_NAMESPACE, values![namespace, now]).await?
            }
            (Some(None), ResourceOp::Remove) if row.is_some() => {
                tx.connection.write(DELETE_NAMESPACE, values![now, namespace]).await?;
                tx.authority.forget(namespace);
            }
            (Some(None), _) => {}
            (None | Some(Some(_)), _) => return Ok(ResourceOutcome::NoNamespace),
        }
    }
    let version = head + 1;
    let purged = if op == ResourceOp::Purge { version } else { purged };
    let (sql, values) = match (op, row) {
        (ResourceOp::Remove | ResourceOp::Purge, None) => return Ok(ResourceOutcome::NotFound),
        (ResourceOp::Set(document), None) => {
            let others: u64 = tx.connection.read_one(COUNT_OTHERS, key.bind(values![])).await?;
            if count_max.is_some_and(|max| others >= max as u64) {
                return Ok(ResourceOutcome::TooMany);
            }
            (INSERT, values![document, version, now, now])
        }
        (ResourceOp::Set(document), Some(_)) => (UPDATE, values![document, version, now]),
        (ResourceOp::Remove, Some(_)) => (REMOVE, values![version, now]),
        (ResourceOp::Purge, Some(_)) => (PURGE, values![]),
    };
    tx.connection.write(sql, key.bind(values)).await?;
    check_row_count(tx.connection.execute(SET_HEAD, values![version, purged, head]).await?, 1)?;
    tx.resources_changed = true;
    Ok(ResourceOutcome::Applied(version))
}

/// Deletes all resources of `namespaces` as one change.
pub(crate) async fn purge_namespaces(tx: &mut Transaction<'_>, namespaces: &[Namespace]) -> Result<(), sqlx::Error> {
    let (head, _): (u64, u64) = tx.connection.read_one(LOCK_HEAD, values![]).await?;
    for namespace in namespaces {
        tx.connection.write(PURGE_NAMESPACE, values![namespace]).await?;
    }
    tx.resources_changed = true;
    tx.connection.write_expecting(SET_HEAD, values![head + 1, head + 1, head], 1).await
}
