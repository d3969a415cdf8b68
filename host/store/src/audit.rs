//! The audit log of the admin API.

use std::time::Duration;

use forebay_api::AuditEntry;
use forebay_core::model::ids::AuditId;
use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use serde_json::Value;

use crate::engine::{from_row, query};
use crate::query::scan::{Index, KeyKind, Scan};
use crate::{PAGE_ROWS_MAX, PURGE_PAGE_MAX, Page, PageRequest, Store, StoreError};

/// Filter for [`Store::list_audit`].
#[derive(Debug, Clone, Default)]
pub struct AuditFilter {
    /// Matches entries that concern this tenant.
    pub tenant: Option<TenantName>,
    /// Matches entries of this caller.
    pub actor: Option<String>,
    /// Matches entries of this operation.
    pub operation: Option<String>,
    /// Matches entries at or after this time.
    pub since: Option<Timestamp>,
    /// Matches entries before this time.
    pub until: Option<Timestamp>,
}

const COLUMNS: &str = "id, created_at, actor, address, operation, path, tenant, details, status";
const EXPIRED: &str = "SELECT id FROM audit_entry WHERE id < :before ORDER BY id LIMIT :limit";

const SAVE: &str = "
    INSERT INTO audit_entry (id, created_at, actor, address, operation, path, tenant, details, status) VALUES {batch}
    ON CONFLICT (id) DO UPDATE SET path = excluded.path, details = excluded.details, status = excluded.status";

const DELETE: &str = "DELETE FROM audit_entry WHERE id IN {batch}";

static BY_TIME: Index =
    Index { listed: "audit_entry", table: "audit_entry {index:PRIMARY}", key: "audit_entry.id", kind: KeyKind::Id };

impl Store {
    /// Inserts an entry, or updates its path, details and status.
    pub async fn save_audit(&self, entry: AuditEntry) -> Result<(), StoreError> {
        let AuditEntry { id, at, actor, address, operation, path, tenant, details, status } = entry;
        let details = Value::Object(details).to_string();
        let save = query!(
            SAVE,
            id,
            created_at = at,
            actor,
            address,
            operation,
            path,
            tenant = tenant.as_ref(),
            details,
            status
        );
        self.write_queries("save_audit", vec![save]).await
    }

    /// Lists entries, newest first. A short or empty page is not necessarily the last.
    pub async fn list_audit(
        &self,
        filter: &AuditFilter,
        page: PageRequest<AuditId>,
    ) -> Result<Page<AuditEntry, AuditId>, StoreError> {
        let limit = page.limit.clamp(1, PAGE_ROWS_MAX);
        let upper = filter.until.map_or(AuditId::from_bytes([u8::MAX; 16]), first_id_at);
        let mut scan = Scan::between(&BY_TIME, first_id_at(filter.since.unwrap_or_default()), upper);
        let conditions = [
            filter.tenant.as_ref().map(|tenant| query!("AND tenant = :tenant", tenant)),
            filter.actor.as_deref().map(|actor| query!("AND actor = :actor", actor)),
            filter.operation.as_deref().map(|operation| query!("AND operation = :operation", operation)),
        ];
        let conditions = Vec::from_iter(conditions.into_iter().flatten());
        let mut pooled = self.read_connection().await?;
        let mut connection = pooled.connection();
        let next_window = scan.narrow(&mut connection, page.after, &conditions).await?;
        let items: Vec<AuditEntry> = scan.fetch(&mut connection, COLUMNS, "", &conditions, limit.into()).await?;
        Ok(Page { next: items.get(limit as usize - 1).map(|entry| entry.id).or(next_window), items })
    }

    /// Deletes up to [`PURGE_PAGE_MAX`] entries that are older than `period`, and returns their number.
    pub async fn purge_audit(&self, period: Duration, now: Timestamp) -> Result<usize, StoreError> {
        let before = first_id_at(self.retention_time(now).await? - period);
        let ids: Vec<AuditId> = self.query_all(query!(EXPIRED, before, limit = PURGE_PAGE_MAX)).await?;
        let deletes = ids.iter().map(|&id| query!(DELETE, id)).collect();
        self.write_queries("purge_audit", deletes).await?;
        Ok(ids.len())
    }
}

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
