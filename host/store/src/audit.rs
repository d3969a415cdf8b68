//! The audit log of the admin API.

use std::time::Duration;

use forebay_core::model::ids::AuditId;
use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;

use crate::engine::connection::database_now;
use crate::engine::dialect::Conflict;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};
use crate::query::scan::{Conditions, Index, KeyKind, Scan};
use crate::{PAGE_ROWS_MAX, PURGE_PAGE_MAX, Page, PageRequest, Store, StoreError};

/// A request to change something.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditEntry {
    /// Identity, created from `at`.
    pub id: AuditId,
    /// Time of the request.
    pub at: Timestamp,
    /// Name of the caller.
    pub actor: String,
    /// IP address of the peer.
    pub address: String,
    /// ID of the API operation.
    pub operation: String,
    /// Request path, without the query.
    pub path: String,
    /// Tenant that the request concerns, if any.
    pub tenant: Option<TenantName>,
    /// Parameters and body fields, as JSON.
    pub details: String,
    /// HTTP status of the response, once it is known.
    pub status: Option<u16>,
}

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
const EXPIRED: &str = "SELECT id FROM audit_entry WHERE id < ? ORDER BY id {limit}";

static SAVE: Statement = Statement::insert(
    "audit_entry (id, created_at, actor, address, operation, path, tenant, details, status)",
    Conflict::Set("id", "path, details, status"),
);

static DELETE: Statement = Statement::delete("audit_entry", "id");

static BY_TIME: Index = Index {
    listed: "audit_entry",
    sqlite: "audit_entry",
    mysql: "audit_entry FORCE INDEX (PRIMARY)",
    key: "audit_entry.id",
    kind: KeyKind::Id,
};

impl Store {
    /// Inserts an entry, or updates its path, details and status.
    pub async fn save_audit(&self, entry: AuditEntry) -> Result<(), StoreError> {
        self.write_rows("save_audit", 1, move |tx| Box::pin(SAVE.write(&mut tx.connection, vec![entry], bind))).await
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
        let conditions = Conditions::default()
            .and("tenant = ?", filter.tenant.as_ref())
            .and("actor = ?", filter.actor.as_deref())
            .and("operation = ?", filter.operation.as_deref());
        let mut reader = self.reader().await?;
        let mut connection = reader.connection();
        let next_window = scan.narrow(&mut connection, page.after, &conditions).await?;
        let items: Vec<AuditEntry> = scan.fetch(&mut connection, COLUMNS, "", &conditions, limit.into()).await?;
        Ok(Page { next: items.get(limit as usize - 1).map(|entry| entry.id).or(next_window), items })
    }

    /// Deletes up to [`PURGE_PAGE_MAX`] entries that are older than `period`, and returns their number.
    pub async fn purge_audit(&self, period: Duration, now: Timestamp) -> Result<usize, StoreError> {
        let ids: Vec<AuditId> = {
            let mut reader = self.reader().await?;
            let mut connection = reader.connection();
            let now = database_now(&mut connection, self.lease_clock).await?.map_or(now, |database| database.min(now));
            connection.read_all(EXPIRED, values![first_id_at(now - period), PURGE_PAGE_MAX]).await?
        };
        let count = ids.len();
        if count > 0 {
            self.write("purge_audit", move |tx| Box::pin(DELETE.write(&mut tx.connection, ids, Values::bind_one)))
                .await?;
        }
        Ok(count)
    }
}

fn first_id_at(time: Timestamp) -> AuditId {
    AuditId::new(time, [0; 10])
}

fn bind(values: &mut Values, entry: AuditEntry) {
    values.push(entry.id).push(entry.at).push(entry.actor).push(entry.address).push(entry.operation);
    values.push(entry.path).push(entry.tenant.as_ref()).push(entry.details).push(entry.status);
}

impl FromColumns for AuditEntry {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        let (id, at, actor, address) = columns.next()?;
        let (operation, path, tenant, details) = columns.next()?;
        Ok(Self { id, at, actor, address, operation, path, tenant, details, status: columns.next()? })
    }
}
