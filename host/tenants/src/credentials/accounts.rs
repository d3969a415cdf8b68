//! Keeps a connection's [`Account`] in step with its grants (APP-25).
//!
//! The document has a copy of the account, so that a request is checked against the very grant that it would use,
//! however far this host is behind. The store keeps the other copy, which outlasts the connection.

use forebay_api::ConnectionCause;
use forebay_core::model::account::{Account, Succession};
use forebay_core::model::names::{CredentialName, TenantName};

use super::apps::account_key;
use super::{CredentialId, Credentials, Document};
use crate::TenantError;

impl Document {
    /// Numbers the grant that the document has just been given, and that itself names the account `named`. It must then
    /// be kept or refused.
    pub(super) fn begin_grant(&mut self, app: &str, named: Option<&str>, succession: Succession) {
        let identity = named.map(|account| account_key(app, account));
        self.account.get_or_insert_default().begin_grant(identity.as_deref(), succession);
    }

    pub(super) fn keep_grant(&mut self, app: &str) {
        let identity = self.identity(app);
        let Some(account) = &mut self.account else { return };
        let first_grant = account.first_grant();
        account.keep_grant(identity);
        let is_same = account.first_grant() == first_grant;
        self.grant_outcome = Some(if is_same { ConnectionCause::Connected } else { ConnectionCause::AccountChanged });
    }

    pub(super) fn refuse_grant(&mut self) {
        if let Some(account) = &mut self.account {
            account.refuse_grant();
        }
        self.grant_outcome = Some(ConnectionCause::NotKept);
    }

    /// Only a connection's account comes from a party that the operator trusts (APP-6).
    fn identity(&self, app: &str) -> Option<String> {
        if !self.is_connection() {
            return None;
        }
        Some(account_key(app, self.revealed.account.as_ref()?))
    }
}

impl Credentials {
    /// Reads the account that a new credential `id` would continue, if its tenant has ever connected under that name.
    ///
    /// Under the name of an app, even a tenant's first plain credential has an account, which a connection can replace.
    pub(super) async fn last_account(&self, id: &CredentialId) -> Result<Option<Account>, TenantError> {
        let Some(tenant) = &id.tenant else { return Ok(None) };
        let stored = self.resources.store.resources().account(tenant, &id.name).await?;
        Ok(stored.or_else(|| self.is_app(&id.name).then(Account::default)))
    }

    /// Returns the grant that the events of `account` belong to, unless the tenant no longer has that account.
    pub fn grant_of(&self, tenant: &TenantName, app: &CredentialName, account: &str) -> Option<u32> {
        let entry = self.entry(&CredentialId { tenant: Some(tenant.clone()), name: app.clone() }).ok()?;
        let grant_in = |document: &Document| {
            let grant = document.account.as_ref().map_or(0, Account::first_grant);
            (document.revealed.account.as_deref() == Some(account)).then_some(grant)
        };
        match self.active(&entry) {
            Ok(active) => grant_in(&active.document),
            // A connection that no longer fits its app still gets its events.
            Err(_) => grant_in(&self.keyring.open::<Document>(&entry).ok()?),
        }
    }
}
