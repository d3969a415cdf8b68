//! The accounts of each tenant, which are a column of its row (APP-24).
//!
//! They change only together with a connection, under the lock on all resources. Queries that need them select that
//! column along with their own, so they cost no statement.

use forebay_core::model::account::{Account, Accounts};
use forebay_core::model::names::{CredentialName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, corrupt, query};

use super::resources::ResourceKey;
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::flows::records::displaced;
use crate::handles::Resources;

const SELECT: &str = "SELECT current_accounts FROM tenant WHERE name = :tenant";
const UPDATE: &str = "UPDATE tenant SET current_accounts = :accounts WHERE name = :tenant";

impl Resources<'_> {
    /// Returns the account that a tenant has or last had at `app`.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn account(self, tenant: &TenantName, app: &CredentialName) -> Result<Option<Account>, StoreError> {
        let accounts: Option<Accounts> = self.store.query_optional(query!(SELECT, tenant)).await?;
        Ok(accounts.and_then(|mut accounts| accounts.0.remove(app)))
    }
}

/// Returns the accounts of `tenant`.
pub(crate) async fn load(tx: &mut Transaction<'_>, tenant: &TenantName) -> Result<Accounts, SqlError> {
    let accounts: Option<Accounts> = tx.connection.query_optional(query!(SELECT, tenant)).await?;
    Ok(accounts.unwrap_or_default())
}

/// Stores the account of the connection `key`, whose current `version` is 0 if it is new. Returns `false`, and changes
/// nothing, if the account is outdated.
pub(super) async fn save(
    tx: &mut Transaction<'_>,
    key: &ResourceKey,
    version: u64,
    account: &Account,
    now: Timestamp,
) -> Result<bool, SqlError> {
    let Some(tenant) = &key.tenant else { return Ok(true) };
    let app: CredentialName = key.name.parse().map_err(|_| corrupt("name", &key.name))?;
    let mut accounts = load(tx, tenant).await?;
    let stored = accounts.0.insert(app, account.clone());
    // A new row has no version that would show that another connection has come and gone since the account was read.
    if version == 0 && stored.as_ref().is_some_and(|stored| stored.last_grant() >= account.last_grant()) {
        return Ok(false);
    }
    if stored.as_ref() != Some(account) {
        if stored.as_ref().is_some_and(Account::is_undecided) {
            displaced::settle_for_decision(tx, tenant, &accounts, now).await?;
        }
        tx.connection.buffer(query!(UPDATE, accounts = &accounts, tenant));
        tx.authority.forget(tenant);
    }
    Ok(true)
}
