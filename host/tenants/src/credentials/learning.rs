//! Lets a connection learn its account from the grant that it has, if its app has only since begun to name accounts.
//!
//! The app's check is sent once for each such connection, one at a time. Without a check, the response to the next
//! refresh serves. A connection whose grant does not tell, or whose account another one has, goes on without it.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::tenant::TenantState;
use forebay_core::model::time::Timestamp;
use forebay_platform::env;
use forebay_store::ResourceKey;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::app_spec::AppKeys;
use super::apps::account_key;
use super::check::CheckError;
use super::revealed::Revealed;
use super::{ActiveCredential, CredentialId, Credentials, Document, app_name, template};
use crate::entry::Entry;
use crate::{PostponementReason, TenantError};

/// Pause after each connection that a host has asked about.
const PAUSE: Duration = Duration::from_millis(200);
/// How often a connection's access token is awaited, with a [`PAUSE`] each.
const TOKEN_WAITS_MAX: u32 = 25;
/// Time before which no host repeats a check that has had no answer.
const RETRY_INTERVAL: Duration = Duration::from_secs(1_800);

/// An attempt to learn a connection's account.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Inquiry {
    /// A digest of the app's keys that it has used. Others are worth a new attempt.
    question: String,
    /// Unix time in milliseconds. `None` once the provider has answered.
    retry_at: Option<i64>,
}

impl Document {
    fn lacks_account(&self) -> bool {
        self.client_id.is_some() && self.phase.is_none() && self.revealed.account.is_none()
    }

    fn may_ask(&self, question: &str, now: Timestamp) -> bool {
        let inquiry = self.inquiry.as_ref().filter(|inquiry| inquiry.question == question);
        self.lacks_account() && inquiry.is_none_or(|inquiry| inquiry.retry_at.is_some_and(|at| at <= now.as_millis()))
    }

    /// Returns `true` if it still has the grant of `earlier`, which may have been refreshed.
    fn has_grant_of(&self, earlier: &Self) -> bool {
        (self.number, self.authorized_at) == (earlier.number, earlier.authorized_at)
    }
}

impl Credentials {
    /// Calls [`Self::learn_accounts`] whenever the connections have been checked. Never returns.
    pub(super) async fn keep_learning(self: &Arc<Self>) {
        loop {
            self.learning_due.notified().await;
            Box::pin(self.learn_accounts()).await;
        }
    }

    /// Asks about each connection that can learn its account without a refresh's response.
    pub(super) async fn learn_accounts(self: &Arc<Self>) {
        for (name, app) in self.apps() {
            let app = app.keys();
            if app.account.is_none_or(|account| app.check.is_none() && template::reads_response(account)) {
                continue;
            }
            let mut ids: Vec<CredentialId> = self.resources.rosters(|rosters| {
                let unnamed = rosters.granted(&name).filter(|(_, entry)| entry.account.is_none());
                let ids = unnamed.map(|(tenant, entry)| CredentialId {
                    tenant: Some(tenant.clone()),
                    name: name.clone(),
                    connection: entry.name.clone(),
                });
                ids.collect()
            });
            ids.sort();
            for id in ids {
                if let Err(error) = self.inquire(&id).await {
                    tracing::warn!(app = %name, tenant = ?id.tenant, %error, "failed to learn an account; will retry");
                }
                tokio::task::yield_now().await;
            }
        }
    }

    /// Sends the check for one connection, unless that has been done, or another host is doing it.
    async fn inquire(self: &Arc<Self>, id: &CredentialId) -> Result<(), TenantError> {
        let key = id.key();
        let (app, _) = self.app(id.name.as_str())?;
        let app = app.keys();
        let question = account_key(id.name.as_str(), &json!([app.account, app.check, app.check_body]).to_string());
        let tenants = self.resources.tenants();
        let tenant = id.tenant.as_ref().and_then(|tenant| tenants.get(tenant));
        let is_active = !tenants.is_on_hold() && tenant.is_some_and(|tenant| tenant.state == TenantState::Active);
        let may_ask = |document: &Document| document.may_ask(&question, self.env.now());
        if !is_active || !self.entry(id).and_then(|entry| self.open(&entry)).is_ok_and(|document| may_ask(&document)) {
            return Ok(());
        }
        env::sleep(PAUSE).await;
        let Some(active) = self.usable(id).await else { return Ok(()) };
        let asked = &active.document;
        let mut inquiry =
            Inquiry { question: question.clone(), retry_at: Some((self.env.now() + RETRY_INTERVAL).as_millis()) };
        if !self.note_inquiry(&key, asked, &inquiry, may_ask).await? {
            return Ok(());
        }
        let permit = self.permits.acquire(id.tenant.as_ref(), 1).await;
        let checked = self.check(self.caller(&key, asked), id, app, asked, &Value::Null).await;
        drop(permit);
        match checked {
            Ok(response) => self.adopt(&key, app, asked, &response).await?,
            Err(CheckError::Failed(error)) => return Err(TenantError::Conflict(error)),
            // The grant may lack a scope that the check needs.
            Err(CheckError::Rejected(error)) => {
                tracing::info!(name = key.name, tenant = ?key.tenant, error, "a grant does not tell its account");
            }
        }
        inquiry.retry_at = None;
        self.note_inquiry(&key, asked, &inquiry, Document::lacks_account).await.map(drop)
    }

    /// Returns the credential once it can be sent, which may take a refresh.
    async fn usable(self: &Arc<Self>, id: &CredentialId) -> Option<Arc<ActiveCredential>> {
        for _ in 0..TOKEN_WAITS_MAX {
            match self.try_use(id) {
                Err(postponement) if matches!(postponement.reason, PostponementReason::Refresh) => {}
                result => return result.ok(),
            }
            env::sleep(PAUSE).await;
        }
        None
    }

    /// Stores `inquiry` if the credential still has the grant of `asked` and meets `condition`. Returns whether it has.
    async fn note_inquiry(
        &self,
        key: &ResourceKey,
        asked: &Document,
        inquiry: &Inquiry,
        condition: impl Fn(&Document) -> bool,
    ) -> Result<bool, TenantError> {
        let mut is_noted = false;
        let note = |entry: Option<&Entry>| {
            let document = entry.map(|entry| self.keyring.open::<Document>(entry)).transpose()?;
            let document = document.filter(|document| document.has_grant_of(asked) && condition(document));
            is_noted = document.is_some();
            document
                .map(|document| self.seal(key, &Document { inquiry: Some(inquiry.clone()), ..document }))
                .transpose()
        };
        self.resources.update(key, note).await?;
        Ok(is_noted)
    }

    /// Learns the account from the `response` to a refresh of `refreshed`, whose new tokens have been saved.
    pub(super) async fn learn_from_refresh(
        &self,
        key: &ResourceKey,
        refreshed: &Document,
        response: &Value,
    ) -> Result<(), TenantError> {
        if refreshed.lacks_account()
            && let Ok((app, _)) = self.app(app_name(key))
            && app.keys().check.is_none()
        {
            Box::pin(self.adopt(key, app.keys(), refreshed, response)).await?;
        }
        Ok(())
    }

    /// Gives the connection the account that `response` names, if it still has the grant of `asked`.
    async fn adopt(
        &self,
        key: &ResourceKey,
        app: AppKeys<'_>,
        asked: &Document,
        response: &Value,
    ) -> Result<(), TenantError> {
        let revealed = Revealed::from_responses(AppKeys { api_url: None, ..app }, &asked.variables, &[response]);
        let Some(revealed) = revealed.ok().filter(|revealed| revealed.account.is_some()) else { return Ok(()) };
        let identify = |entry: Option<&Entry>| {
            let Some(entry) = entry else { return Ok(None) };
            let mut document: Document = self.keyring.open(entry)?;
            let is_due = document.has_grant_of(asked) && document.lacks_account();
            if !is_due || self.reveal(key, app, &mut document, revealed.clone()).is_err() {
                return Ok(None);
            }
            self.identify(key, &mut document);
            // Another of the tenant's connections has the account, or this one has had another.
            if document.transitions.is_empty() {
                return Err(TenantError::Taken);
            }
            self.seal(key, &document).map(Some)
        };
        match self.resources.update(key, identify).await {
            Err(TenantError::Taken) => {
                tracing::warn!(name = key.name, tenant = ?key.tenant, "a grant is for another connection's account");
                Ok(())
            }
            result => result,
        }
    }
}
