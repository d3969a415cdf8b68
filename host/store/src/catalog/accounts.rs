//! Stores which *account* (a customer's identity at a provider) each tenant has at each app (APP-24).
//!
//! An *app* is the operator's definition of how tenants connect to one provider. A *grant* is the tokens or the key
//! that a customer gives there, and a *connection* is the stored credential that contains it. A new grant is
//! *undecided* while the packs' connect flows try it out, and is then kept or refused.
//!
//! A tenant's grants at an app are numbered, and an account is the range of grants that belong to one identity. Runs
//! and messages record the grant number at which they began, so work from a replaced account can be refused.
//!
//! The accounts are one column of the tenant's row. Only `resources::apply` changes them, together with a connection
//! and under the lock on all resources. Queries that need them select that column along with their own, so they cost no
//! statement.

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
    // A new connection has no version to compare. If the stored account already has this grant number, another
    // connection was created and deleted since the caller read the account.
    if version == 0 && stored.as_ref().is_some_and(|stored| stored.last_grant() >= account.last_grant()) {
        return Ok(false);
    }
    if stored.as_ref() != Some(account) {
        // This write may keep or refuse the undecided grant. Its connect flows have left copies of the pack's stored
        // records that they overwrote. Those copies are now put back if the grant is refused, and otherwise dropped.
        // Their timers replace the present ones only if it is kept.
        if stored.as_ref().is_some_and(Account::is_undecided) {
            displaced::settle_for_decision(tx, tenant, &accounts, now).await?;
        }
        tx.connection.buffer(query!(UPDATE, accounts = &accounts, tenant));
        // The writer caches a tenant's accounts, to record them in new runs and messages.
        tx.authority.forget(tenant);
    }
    Ok(true)
}

/// Refuses the undecided grant, if any, of the credential `key`, which is being deleted at `version`. Nothing else
/// would decide on that grant, and the runs that wait for the decision would never end (APP-26).
pub(super) async fn refuse_undecided(
    tx: &mut Transaction<'_>,
    key: &ResourceKey,
    version: u64,
    now: Timestamp,
) -> Result<(), SqlError> {
    let Some(tenant) = &key.tenant else { return Ok(()) };
    for (app, mut account) in load(tx, tenant).await?.0 {
        if app.as_str() == key.name && account.is_undecided() {
            account.refuse_grant();
            save(tx, key, version, &account, now).await?;
        }
    }
    Ok(())
}
