//! Notifies the application when a connection (a tenant's grant at a provider) becomes ready, is rejected or is removed
//! (APP-29).
//!
//! A connection is stored as a credential *resource* (a versioned configuration document) with the name of its *app*,
//! the operator's definition of how tenants connect to that provider. `resources::apply` calls [`notify`] in the
//! transaction that changes it. The store cannot read the encrypted document, so the caller passes a
//! [`ConnectionChange`] when it has become ready or rejected. A removal needs none, because the tenant's `accounts`
//! tell which of its credentials are connections.
//!
//! Invariant: the deletion of a tenant reports the removal of its connections, and nothing is reported after that.

use forebay_api::{ConnectionCause, ConnectionNotice, Notification};
use forebay_core::model::names::{CredentialName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, corrupt, query};

use super::accounts;
use super::resources::{CREDENTIAL_KIND, ResourceKey, ResourceOp, TENANT_KIND};
use crate::commit::transaction::Transaction;

const DELETED_AT: &str = "SELECT deleted_at FROM tenant WHERE name = :tenant";
const NAMES: &str = "SELECT name FROM resource WHERE kind = :kind AND tenant = :tenant";

/// A change of a connection that the application is told of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionChange {
    /// It can be used.
    Ready(ConnectionCause),
    /// The customer has to connect again.
    Rejected(ConnectionCause),
}

/// Adds the notifications that applying `op` causes. The caller must hold the lock on all resources, and must go on to
/// apply `op` in this transaction. `version` is the one that the change gets, and makes the notifications' IDs unique.
pub(super) async fn notify(
    tx: &mut Transaction<'_>,
    key: &ResourceKey,
    op: &ResourceOp,
    version: u64,
    timestamp: Timestamp,
) -> Result<(), SqlError> {
    let Some(tenant) = &key.tenant else { return Ok(()) };
    let notice = |app: CredentialName, cause: ConnectionCause| ConnectionNotice { tenant: tenant.clone(), app, cause };
    match op {
        ResourceOp::SetConnection { change: Some(change), .. } => {
            if is_deleted(tx, tenant).await? {
                return Ok(());
            }
            let app = key.name.parse().map_err(|_| corrupt("name", &key.name))?;
            let notification = match *change {
                ConnectionChange::Ready(cause) => Notification::ConnectionReady { timestamp, data: notice(app, cause) },
                ConnectionChange::Rejected(cause) => {
                    Notification::ConnectionRejected { timestamp, data: notice(app, cause) }
                }
            };
            tx.notifications.add(notification, version);
        }
        // The row of one credential is deleted. If it is a connection, the tenant has disconnected.
        ResourceOp::Purge if key.kind == CREDENTIAL_KIND => {
            if is_deleted(tx, tenant).await? {
                return Ok(());
            }
            for app in connections_among(tx, tenant, std::slice::from_ref(&key.name)).await? {
                let data = notice(app, ConnectionCause::Disconnected);
                tx.notifications.add(Notification::ConnectionRemoved { timestamp, data }, version);
            }
        }
        // The tenant is marked as deleted. Its credentials are only erased later, but are reported now.
        ResourceOp::Remove if key.kind == TENANT_KIND => {
            let names: Vec<String> = tx.connection.query_all(query!(NAMES, kind = CREDENTIAL_KIND, tenant)).await?;
            for app in connections_among(tx, tenant, &names).await? {
                let data = notice(app, ConnectionCause::TenantDeleted);
                tx.notifications.add(Notification::ConnectionRemoved { timestamp, data }, version);
            }
        }
        _ => {}
    }
    Ok(())
}

async fn is_deleted(tx: &mut Transaction<'_>, tenant: &TenantName) -> Result<bool, SqlError> {
    let deleted_at: Option<Option<Timestamp>> = tx.connection.query_optional(query!(DELETED_AT, tenant)).await?;
    Ok(deleted_at.flatten().is_some())
}

/// Returns those of a tenant's existing credentials that are connections.
///
/// A tenant's account at an app outlasts its connection, so an account alone does not show that there is one. It also
/// exists for an ordinary credential that has the app's name, and `is_connection` is then `false`.
async fn connections_among(
    tx: &mut Transaction<'_>,
    tenant: &TenantName,
    names: &[String],
) -> Result<Vec<CredentialName>, SqlError> {
    let mut apps = Vec::new();
    for (app, account) in accounts::load(tx, tenant).await?.0 {
        if account.is_connection && names.iter().any(|name| name == app.as_str()) {
            apps.push(app);
        }
    }
    Ok(apps)
}
