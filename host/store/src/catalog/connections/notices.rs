//! Notifies the application when a connection becomes ready, is rejected or is removed.
//!
//! The store cannot read a credential, so the caller says when one has become ready or rejected. A removal needs no
//! such word: a credential is a connection's if it has a unique key. Each function takes the `version` after which the
//! change is stored, which makes the notifications' IDs unique.
//!
//! Invariant: the deletion of a tenant reports the removal of its connections, and nothing is reported after that.

use std::collections::HashMap;

use forebay_api::{ConnectionCause, ConnectionNotice, Notification};
use forebay_core::model::connection::{ConnectionId, ConnectionNumber};
use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, query};

use crate::catalog::resources::{CREDENTIAL_KIND, ConnectionChange, ResourceKey};
use crate::commit::transaction::Transaction;

const DELETED_AT: &str = "SELECT deleted_at FROM tenant WHERE name = :tenant";
const NAMES: &str = "SELECT name FROM resource WHERE kind = :kind AND tenant = :tenant AND unique_key IS NOT NULL";

/// Reports the change of the credential `key`, which has the grant of the connection `number`.
pub(super) async fn report(
    tx: &mut Transaction<'_>,
    key: &ResourceKey,
    number: Option<ConnectionNumber>,
    change: ConnectionChange,
    version: u64,
    now: Timestamp,
) -> Result<(), SqlError> {
    if !tx.notifications.is_enabled() {
        return Ok(());
    }
    let Some(tenant) = &key.tenant else { return Ok(()) };
    let deleted_at: Option<Option<Timestamp>> = tx.connection.query_optional(query!(DELETED_AT, tenant)).await?;
    if deleted_at.flatten().is_none()
        && let Some(notification) = notification(key, number, change, now)
    {
        tx.notifications.add(notification, version);
    }
    Ok(())
}

/// Reports the removal of all connections of a tenant that is being marked as deleted. They are only erased later.
pub(in crate::catalog) async fn report_tenant_deleted(
    tx: &mut Transaction<'_>,
    tenant: &TenantName,
    version: u64,
    now: Timestamp,
) -> Result<(), SqlError> {
    if !tx.notifications.is_enabled() {
        return Ok(());
    }
    let mut numbers = HashMap::new();
    for (id, entry) in super::load_all(tx, tenant).await? {
        let key = entry.occupied_name().map(|name| ResourceKey::credential(Some(tenant), &id.app, name));
        numbers.extend(key.map(|key| (key, id.number)));
    }
    let names: Vec<String> = tx.connection.query_all(query!(NAMES, kind = CREDENTIAL_KIND, tenant)).await?;
    for name in names {
        let key = ResourceKey::new(CREDENTIAL_KIND, Some(tenant), &name);
        let change = ConnectionChange::Removed(ConnectionCause::TenantDeleted);
        if let Some(notification) = notification(&key, numbers.get(&key).copied(), change, now) {
            tx.notifications.add(notification, version);
        }
    }
    Ok(())
}

fn notification(
    key: &ResourceKey,
    number: Option<ConnectionNumber>,
    change: ConnectionChange,
    timestamp: Timestamp,
) -> Option<Notification> {
    let tenant = key.tenant.clone()?;
    let (app, name) = key.credential_names()?;
    let id = number.map(|number| ConnectionId { app: app.clone(), number });
    let notice = |cause| ConnectionNotice { tenant, app, id, name, cause };
    Some(match change {
        ConnectionChange::Ready(cause) => Notification::ConnectionReady { timestamp, data: notice(cause) },
        ConnectionChange::Rejected(cause) => Notification::ConnectionRejected { timestamp, data: notice(cause) },
        ConnectionChange::Removed(cause) => Notification::ConnectionRemoved { timestamp, data: notice(cause) },
    })
}
