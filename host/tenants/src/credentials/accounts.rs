//! Updates a connection's [`Account`] when the tenant gets a new grant (APP-25).
//!
//! A tenant may connect again, perhaps with another of the customer's accounts at the provider, and work that began for
//! the old account must not reach the new one. Each *grant* (the tokens or key that the customer gives) therefore has a
//! number, and the [`Account`] is the range of numbers that belong to the present account. A new grant is first begun,
//! and then either kept or refused, depending on the connect flows. Those are the packs' flows that try a grant when a
//! tenant connects. Each run and message records a grant's number when it begins, and is refused if that is outside the
//! range.
//!
//! The credential's [`Document`] has a copy of the account, so that a request is checked against the same grant that it
//! would use, however stale this host's cache is. The store keeps another copy, which outlasts the connection.

use forebay_api::ConnectionCause;
use forebay_core::model::account::{Account, Succession};
use forebay_core::model::names::{CredentialName, TenantName};

use super::apps::account_key;
use super::{CredentialId, Credentials, Document};
use crate::TenantError;

impl Document {
    /// Numbers the grant that the document has just been given. `named` is the account that the provider has named with
    /// it. The caller must later keep or refuse the grant.
    ///
    /// If the provider names no account, `succession` decides: a renewal of the key or tokens continues the account,
    /// whereas a grant after a disconnection or for another site begins a new one.
    pub(super) fn begin_grant(&mut self, app: &str, named: Option<&str>, succession: Succession) {
        let identity = named.map(|account| account_key(app, account));
        self.account.get_or_insert_default().begin_grant(identity.as_deref(), succession);
    }

    /// Accepts the latest grant, and notes for the notification whether it belongs to another account than before.
    pub(super) fn keep_grant(&mut self, app: &str) {
        let identity = self.identity(app);
        let Some(account) = &mut self.account else { return };
        let first_grant = account.first_grant();
        account.keep_grant(identity);
        // A grant for another account begins a new range.
        let is_same = account.first_grant() == first_grant;
        self.grant_outcome = Some(if is_same { ConnectionCause::Connected } else { ConnectionCause::AccountChanged });
    }

    /// Returns the number of the first grant of `account`, if that is the document's account.
    fn first_grant_of(&self, account: &str) -> Option<u32> {
        if self.revealed.account.as_deref() != Some(account) {
            return None;
        }
        Some(self.account.as_ref().map_or(0, Account::first_grant))
    }

    /// Refuses the latest grant, and notes that for the notification. Work that its connect flows have caused may then
    /// no longer use the account.
    pub(super) fn refuse_grant(&mut self) {
        if let Some(account) = &mut self.account {
            account.refuse_grant();
        }
        self.grant_outcome = Some(ConnectionCause::NotKept);
    }

    /// Returns the digest of the account's name, for a connection only. The name in any other credential does not come
    /// from a party that the operator trusts (APP-6).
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
        if stored.is_none() && self.is_app(&id.name) {
            return Ok(Some(Account::default()));
        }
        Ok(stored)
    }

    /// Returns the grant that the events of `account` belong to, unless the tenant no longer has that account.
    ///
    /// Intake records this number with the webhooks that name the account, so that their runs cannot use a later
    /// account.
    pub fn grant_of(&self, tenant: &TenantName, app: &CredentialName, account: &str) -> Option<u32> {
        let entry = self.entry(&CredentialId { tenant: Some(tenant.clone()), name: app.clone() }).ok()?;
        match self.active(&entry) {
            Ok(active) => active.document.first_grant_of(account),
            // A connection that no longer fits its app still gets its events.
            Err(_) => self.keyring.open::<Document>(&entry).ok()?.first_grant_of(account),
        }
    }
}
