//! The audit log of the admin API.
//!
//! An entry counts towards the storage usage, and so the quota, of the tenant whose token caused it. Entries outlive
//! their tenant, so the column `charged_to` stores the tenant's creation time. A later tenant of the same name is then
//! not charged for them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forebay_api::AuditEntry;
use forebay_core::model::ids::AuditId;
use forebay_core::model::names::TenantName;
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, Engine, Query, Row, SqlError, columns, from_row, query};
use serde_json::Value;

use crate::commit::transaction::Transaction;
use crate::handles::Audit;
use crate::operations::query::scan::{self, Listing, Range, admits};
use crate::{PAGE_ROWS_MAX, Page, PageRequest, StoreError};

/// Filter for [`Audit::list`].
#[derive(Debug, Clone, Default)]
pub struct AuditFilter {
    /// Matches entries that concern this tenant.
    pub tenant: Option<TenantName>,
    /// Matches entries of this caller.
    pub actor: Option<String>,
    /// Matches entries of this operation.
    pub operation: Option<String>,
    /// Matches entries of any operation but these.
    pub excluded_operations: Vec<&'static str>,
    /// Matches entries at or after this time.
    pub since: Option<Timestamp>,
    /// Matches entries before this time.
    pub until: Option<Timestamp>,
}

const ENTRIES: &str = "
    SELECT id, created_at, actor, address, operation, path, tenant, details, status
    FROM {batch} {join} audit_entry {index:PRIMARY} ON id = :id";

const EXPIRED: &str = "SELECT id FROM audit_entry WHERE id < :before ORDER BY id LIMIT :limit";

const SAVE: &str = "
    INSERT INTO audit_entry (id, created_at, actor, address, operation, path, tenant, details, status, charged_to, bytes)
    VALUES {batch} ON CONFLICT (id) DO UPDATE
    SET path = excluded.path, details = excluded.details, status = excluded.status, charged_to = excluded.charged_to,
        bytes = excluded.bytes";

/// The lock keeps the erasure of a deleted tenant from removing its usage counters before this transaction has written
/// to them.
const LOCK_TENANT: &str = "SELECT name, created_at FROM {batch} {join} tenant ON name = :name FOR SHARE OF tenant";

const LOCK_CHARGED: &str = "
    SELECT tenant, charged_to, bytes FROM {batch} {join} audit_entry {index:PRIMARY} ON id = :id
    WHERE charged_to IS NOT NULL FOR UPDATE OF audit_entry";

const DELETE: &str = "DELETE FROM audit_entry WHERE id IN {batch}";

impl Audit<'_> {
    /// Inserts an entry, or updates its path, details and status. `caller` is the tenant whose token made the request.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn save(self, entry: AuditEntry, caller: Option<TenantName>) -> Result<(), StoreError> {
        // The row names only the tenant that the entry concerns, so a charge to any other could not be undone later.
        let payer = caller.filter(|caller| entry.tenant.as_ref() == Some(caller));
        self.store.write_rows("save_audit", 1, move |tx| Box::pin(save(tx, entry, payer))).await
    }

    /// Like [`Self::save`], for several entries with distinct IDs, which no tenant's token has caused. Direct calls
    /// wait for these, so they do not queue behind maintenance.
    ///
    /// # Errors
    ///
    /// As for [`Self::save`].
    pub async fn save_all(self, entries: Vec<AuditEntry>) -> Result<(), StoreError> {
        self.store.write_for_run("save_audit", entries.len(), move |tx| Box::pin(save_all(tx, entries))).await
    }

    /// Lists entries, newest first. A short or empty page is not necessarily the last.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn list(
        self,
        filter: &AuditFilter,
        page: PageRequest<AuditId>,
    ) -> Result<Page<AuditEntry, AuditId>, StoreError> {
        let AuditFilter { tenant, actor, operation, excluded_operations: _, since, until } = filter;
        let end = until.map(first_id_at).into_iter().chain(page.after).min();
        let bounds = first_id_at(since.unwrap_or_default())..end.unwrap_or(AuditId::from_bytes([u8::MAX; 16]));
        // Each filter offers the range of an index. `scan` follows the most selective one, or else `everything`, and
        // `load` checks all filters on the rows.
        let mut sources = Vec::new();
        for (table, column, value) in [
            ("audit_entry {indexed_by:audit_by_tenant}", "tenant", tenant.as_ref().map(TenantName::as_str)),
            ("audit_entry {indexed_by:audit_by_actor}", "actor", actor.as_deref()),
            ("audit_entry {indexed_by:audit_by_operation}", "operation", operation.as_deref()),
        ] {
            if let Some(value) = value {
                sources.push(Range { table, prefix: Some((column, value.into())), key: "id" }.into());
            }
        }
        let everything = vec![Range { table: "audit_entry {index:PRIMARY}", prefix: None, key: "id" }];
        let limit = page.limit.clamp(1, PAGE_ROWS_MAX) as usize;
        let mut pooled = self.store.read_connection().await?;
        Ok(scan::search(&mut pooled.connection(), filter, sources, everything, bounds, limit).await?)
    }

    /// Deletes up to `limit` entries that are older than `period`, and returns their number.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). After [`StoreError::Unknown`], the change may
    /// have been committed.
    pub async fn purge(self, period: Duration, limit: u32, now: Timestamp) -> Result<usize, StoreError> {
        // This is the earliest time that the host's or the database's clock shows, so a fast one deletes nothing early.
        let before = first_id_at(self.store.retention_time(now).await? - period);
        let ids: Vec<AuditId> = self.store.query_all(query!(EXPIRED, before, limit)).await?;
        let found = ids.len();
        if found > 0 {
            self.store.write_rows("purge_audit", found, move |tx| Box::pin(delete(tx, ids))).await?;
        }
        Ok(found)
    }
}

impl Listing for AuditFilter {
    type Position = AuditId;
    type Item = AuditEntry;

    fn read(engine: Engine, range: &Range, before: AuditId, limit: usize) -> Query {
        range.ids_below(engine, before, limit)
    }

    fn position(row: &Row) -> Result<Option<AuditId>, SqlError> {
        row.get("id")
    }

    async fn load(
        &self,
        connection: &mut Connection<'_>,
        ids: Vec<AuditId>,
    ) -> Result<Vec<(AuditId, AuditEntry)>, SqlError> {
        let mut entries: Vec<AuditEntry> = connection.query_all(ids.into_iter().map(|id| query!(ENTRIES, id))).await?;
        entries.retain(|entry| {
            admits(&self.tenant, entry.tenant.as_ref())
                && admits(&self.actor, Some(&entry.actor))
                && admits(&self.operation, Some(&entry.operation))
                && !self.excluded_operations.contains(&entry.operation.as_str())
        });
        Ok(entries.into_iter().map(|entry| (entry.id, entry)).collect())
    }
}

async fn save(tx: &mut Transaction<'_>, entry: AuditEntry, payer: Option<TenantName>) -> Result<(), SqlError> {
    let AuditEntry { id, at, actor, address, operation, path, tenant, details, status } = entry;
    let details = Value::Object(details).to_string();
    let bytes = (path.len() + details.len()) as u64;
    let mut charged_to = None;
    if let Some(payer) = payer {
        // If this updates an entry, its earlier size has already been counted.
        uncount(tx, &[id]).await?;
        charged_to = lock_tenants(tx, BTreeSet::from([&payer])).await?.remove(&payer);
        if charged_to.is_some() {
            tx.usage.add(&payer, Usage::row(bytes));
        }
    }
    let created_at = at;
    let tenant = tenant.as_ref();
    tx.connection.buffer(query!(
        SAVE, id, created_at, actor, address, operation, path, tenant, details, status, charged_to, bytes
    ));
    Ok(())
}

async fn save_all(tx: &mut Transaction<'_>, entries: Vec<AuditEntry>) -> Result<(), SqlError> {
    for entry in entries {
        save(tx, entry, None).await?;
    }
    Ok(())
}

async fn delete(tx: &mut Transaction<'_>, ids: Vec<AuditId>) -> Result<(), SqlError> {
    uncount(tx, &ids).await?;
    tx.connection.buffer(ids.into_iter().map(|id| query!(DELETE, id)));
    Ok(())
}

/// Locks the entries that count towards a tenant's usage, and subtracts them from it.
async fn uncount(tx: &mut Transaction<'_>, ids: &[AuditId]) -> Result<(), SqlError> {
    let entries = tx.connection.query(ids.iter().map(|&id| query!(LOCK_CHARGED, id))).await?;
    let entries: Vec<(TenantName, Timestamp, u64)> = entries.all(columns!(tenant, charged_to, bytes))?;
    let created = lock_tenants(tx, entries.iter().map(|(tenant, ..)| tenant).collect()).await?;
    for (tenant, charged_to, bytes) in entries {
        if created.get(&tenant) == Some(&charged_to) {
            tx.usage.add(&tenant, -Usage::row(bytes));
        }
    }
    Ok(())
}

/// Returns the creation times of those tenants that exist.
async fn lock_tenants(
    tx: &mut Transaction<'_>,
    names: BTreeSet<&TenantName>,
) -> Result<BTreeMap<TenantName, Timestamp>, SqlError> {
    let locks: Vec<_> = names.into_iter().map(|name| query!(LOCK_TENANT, name)).collect();
    Ok(BTreeMap::from_iter(tx.connection.query(locks).await?.all(columns!(name, created_at))?))
}

/// An ID begins with its time, so a period is a range of IDs.
fn first_id_at(time: Timestamp) -> AuditId {
    AuditId::new(time, [0; 10])
}

from_row!(|row| AuditEntry {
    id,
    at: row.get("created_at")?,
    actor,
    address,
    operation,
    path,
    tenant,
    details: serde_json::from_str(&row.get::<String>("details")?).unwrap_or_default(),
    status
});
