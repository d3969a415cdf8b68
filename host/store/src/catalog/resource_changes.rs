//! Applies a [`ResourceChange`], with what it means for the resource's tenant and that tenant's connections.

use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, query};

use super::connections::{Effect, notices};
use super::resources::{
    CREDENTIAL_KIND, LOCK, LockedResource, PURGE, ResourceChange, ResourceOp, ResourceOutcome, TENANT_KIND,
    advance_head, insert, lock_all, log_purges, update,
};
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::handles::Resources;

/// The number of rows to declare for the removal of a tenant, which notifies the application of each of its
/// connections. The writer reserves the keys of new rows in advance, enough for two notifications per declared row, and
/// a tenant has at most 1,024 named `default`. Half a row is added for each of the others.
const TENANT_REMOVAL_ROWS: usize = 512;

const COUNT_PLAIN: &str =
    "SELECT count(*) FROM resource WHERE kind = :kind AND tenant = :tenant AND name NOT LIKE '%.%'";
const COUNT_DOTTED: &str = "SELECT count(*) FROM resource WHERE kind = :kind AND tenant = :tenant AND name LIKE '%.%'";

const LOCK_HOLDER: &str = "SELECT id FROM resource WHERE unique_key = :unique_key FOR UPDATE";

const REMOVE: &str = "
    UPDATE resource SET version = :version, removed = 1, changed_at = :now
    WHERE kind = :kind AND tenant = :tenant AND name = :name";

const LOCK_NAMED: &str = "SELECT id FROM resource WHERE kind = :kind AND name = :name FOR UPDATE";
const PURGE_NAMED: &str = "DELETE FROM resource WHERE kind = :kind AND name = :name";

const LOCK_TENANT: &str = "SELECT deleted_at FROM tenant WHERE name = :tenant FOR UPDATE";
const CREATE_TENANT: &str = "INSERT INTO tenant (name, created_at) VALUES (:tenant, :now)";
const DELETE_TENANT: &str = "UPDATE tenant SET deleted_at = :now WHERE name = :tenant";

impl Resources<'_> {
    /// Changes a resource.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn change(self, change: ResourceChange) -> Result<ResourceOutcome, StoreError> {
        let removes_tenant = change.key.kind == TENANT_KIND && change.op == ResourceOp::Remove;
        let notifies = self.store.messages().notification_destination().is_some();
        let mut rows = 1;
        if removes_tenant && notifies {
            let count = query!(COUNT_DOTTED, kind = CREDENTIAL_KIND, tenant = change.key.tenant());
            let named: Option<u64> = self.store.query_optional(count).await?;
            rows = TENANT_REMOVAL_ROWS + named.unwrap_or(0).div_ceil(2) as usize;
        }
        self.store.write_rows("change_resource", rows, move |tx| Box::pin(apply(tx, change))).await
    }
}

/// Checks a change against the current rows, and buffers its writes if it is allowed.
pub(crate) async fn apply(tx: &mut Transaction<'_>, change: ResourceChange) -> Result<ResourceOutcome, SqlError> {
    use ResourceOp::{Set, SetConnection, SetUnique};

    let ResourceChange { key, op, expected, count_max, now } = change;
    let kind = &*key.kind;
    let tenant = key.tenant();
    let name = key.name.as_str();
    let head = lock_all(tx).await?;
    let row: Option<LockedResource> = tx.connection.query_optional(query!(LOCK, kind, tenant, name)).await?;
    let current = row.as_ref().filter(|row| !row.removed).map_or(0, |row| row.version);
    if expected.is_some_and(|expected| expected != current) {
        return Ok(ResourceOutcome::Stale(current));
    }
    // A new resource needs a live tenant, and the resource that stands for a tenant also creates or deletes its row.
    if let Some(tenant) = &key.tenant
        && (row.is_none() || kind == TENANT_KIND)
    {
        let deleted_at: Option<Option<Timestamp>> = tx.connection.query_optional(query!(LOCK_TENANT, tenant)).await?;
        // `None` is a tenant that does not exist, `Some(None)` a live one, and `Some(Some(_))` one that is being
        // erased.
        match (deleted_at, &op) {
            (None, Set(_)) if kind == TENANT_KIND => tx.connection.buffer(query!(CREATE_TENANT, tenant, now)),
            (Some(None), ResourceOp::Remove) if row.is_some() => {
                tx.connection.buffer(query!(DELETE_TENANT, tenant, now));
                // The writer caches which tenants exist.
                tx.authority.forget(tenant);
            }
            (Some(None), _) => {}
            (None | Some(Some(_)), _) => return Ok(ResourceOutcome::NoTenant),
        }
    }
    let is_connection = row.as_ref().is_some_and(|row| row.unique_key.is_some());
    let Some(effect) = Effect::of(tx, &key, &op, is_connection).await? else {
        return Ok(ResourceOutcome::Stale(current));
    };
    let unique_key = unique_key_of(&op);
    let unique_key = unique_key.as_deref();
    if unique_key.is_some() {
        let holder: Option<u64> = tx.connection.query_optional(query!(LOCK_HOLDER, unique_key)).await?;
        if holder.is_some() && holder != row.as_ref().map(|row| row.id) {
            return Ok(ResourceOutcome::Taken);
        }
    }
    let is_set = matches!(op, Set(_) | SetUnique { .. } | SetConnection { .. });
    if is_set && row.is_none() {
        let count =
            if name.contains('.') { query!(COUNT_DOTTED, kind, tenant) } else { query!(COUNT_PLAIN, kind, tenant) };
        let others: u64 = tx.connection.query_one(count).await?;
        if count_max.is_some_and(|max| others >= max as u64) {
            return Ok(ResourceOutcome::TooMany);
        }
    }
    if !is_set && row.is_none() {
        return Ok(ResourceOutcome::NotFound);
    }
    let head = effect.save(tx, &key, head, now).await?;
    let version = match op {
        Set(document) | SetUnique { document, .. } | SetConnection { document, .. } => {
            let write = if row.is_some() { update } else { insert };
            write(tx, &key, document, unique_key, head, now)
        }
        ResourceOp::Remove => {
            if kind == TENANT_KIND
                && let Some(tenant) = &key.tenant
            {
                notices::report_tenant_deleted(tx, tenant, head + 1, now).await?;
            }
            tx.connection.buffer(query!(REMOVE, kind, tenant, name, version = head + 1, now));
            advance_head(tx, head, head + 1);
            head + 1
        }
        op @ (ResourceOp::Purge | ResourceOp::Erase | ResourceOp::PurgeWith(_)) => {
            let mut ids = Vec::new();
            if let ResourceOp::PurgeWith(kind) = op {
                ids = tx.connection.query_all(query!(LOCK_NAMED, kind, name)).await?;
                tx.connection.buffer(query!(PURGE_NAMED, kind, name));
            }
            ids.extend(row.map(|row| row.id));
            tx.connection.buffer(query!(PURGE, kind, tenant, name));
            log_purges(tx, head, ids)
        }
    };
    Ok(ResourceOutcome::Applied(version))
}

/// Returns the key that no other resource may have once `op` has been applied.
fn unique_key_of(op: &ResourceOp) -> Option<String> {
    match op {
        ResourceOp::SetUnique { unique_key, .. } => Some(unique_key.clone()),
        ResourceOp::SetConnection { unique_key, .. } => unique_key.clone(),
        _ => None,
    }
}
