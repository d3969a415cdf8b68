//! Stores each tenant's [`Accounts`], to which new runs and messages are bound.
//!
//! They are one column of the tenant's row, so a query that needs them selects that along with its own, and they cost
//! no statement. [`super::connections`] keeps them in step with the tenant's connections.

use forebay_core::model::account::Accounts;
use forebay_core::model::connection::AppAccounts;
use forebay_core::model::names::{CredentialName, TenantName};
use forebay_sql::{SqlError, query};

use crate::commit::transaction::Transaction;

pub(crate) const SELECT: &str = "SELECT current_accounts FROM tenant WHERE name = :tenant";
const UPDATE: &str = "UPDATE tenant SET current_accounts = :accounts WHERE name = :tenant";

/// Returns the accounts of `tenant`.
pub(crate) async fn load(tx: &mut Transaction<'_>, tenant: &TenantName) -> Result<Accounts, SqlError> {
    let accounts: Option<Accounts> = tx.connection.query_optional(query!(SELECT, tenant)).await?;
    Ok(accounts.unwrap_or_default())
}

/// Replaces those at `app`. The caller must hold the lock on all resources.
pub(crate) async fn save(
    tx: &mut Transaction<'_>,
    tenant: &TenantName,
    app: CredentialName,
    summary: AppAccounts,
) -> Result<(), SqlError> {
    let mut accounts = load(tx, tenant).await?;
    accounts.0.insert(app, summary);
    tx.connection.buffer(query!(UPDATE, accounts = &accounts, tenant));
    // The writer caches a tenant's accounts.
    tx.authority.forget(tenant);
    Ok(())
}
