//! The connecting phase, in which a new grant is *on trial*: its connect flows decide whether it is kept.
//!
//! A failed connect flow refuses the grant, because it may be the only check of a key, and a tenant can cancel its own
//! runs. No disconnect flows run for a refused grant, since they could remove the previous grant's subscriptions.

use std::collections::BTreeSet;
use std::time::Duration;

use forebay_api::{ConnectionCause, ConnectionStatus};
use forebay_core::model::connection::Transition;
use forebay_platform::env;
use serde_json::Value;
use tokio::time::timeout;

use super::{PhaseKind, Progress, SavedGrant, Stage};
use crate::credentials::revealed::{Refusal, Revealed};
use crate::credentials::{CredentialId, Credentials, Document, account_key};

/// Time for which the provider's redirect waits for the flows, and the interval at which it looks at the cache.
const CONNECT_WAIT: Duration = Duration::from_secs(5);
const CONNECT_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Credentials {
    /// Makes a connection whose grant is on trial run its flows. Returns `false` if it has none.
    pub(in crate::credentials) fn begin_connecting(
        &self,
        id: &CredentialId,
        document: &mut Document,
        previous: SavedGrant,
    ) -> bool {
        if !(self.flow_check.read())(id, PhaseKind::Connecting) {
            return false;
        }
        // If the app's client ID has changed, the earlier grant no longer works, so there is nothing to restore.
        let previous = if previous.client_id == document.client_id { previous } else { SavedGrant::default() };
        let stage = Stage::Connecting { previous: Box::new(previous), then_disconnect: false };
        document.phase = Some(self.new_phase(stage));
        true
    }

    /// Keeps or refuses the grant that is on trial, given the `outcome` of its flows.
    pub(super) fn end_trial(
        &self,
        id: &CredentialId,
        document: &mut Document,
        previous: SavedGrant,
        outcome: Result<&[Value], &Refusal>,
    ) {
        let accepted = outcome.map_err(Clone::clone).and_then(|results| self.accept(id, document, &previous, results));
        document.failure = accepted.err();
        if document.failure.is_none() {
            return self.keep_grant(id, document);
        }
        previous.restore(document);
        document.transitions.extend(document.number.map(|number| (number, Transition::Refuse)));
        document.grant_outcome = Some(ConnectionCause::NotKept);
    }

    /// Checks what the connect flows have returned, and adds their API URL to the document.
    fn accept(
        &self,
        id: &CredentialId,
        document: &mut Document,
        previous: &SavedGrant,
        results: &[Value],
    ) -> Result<(), Refusal> {
        let (app, _) = self.app(id.name.as_str()).map_err(|error| Refusal::FlowFailed(error.to_string()))?;
        let names_accounts = app.keys().names_accounts;
        let account = if names_accounts {
            None
        } else {
            agreed(results, "account").map_err(|problem| Refusal::InvalidAccount(problem.to_string()))?
        };
        if previous.flows_name_account
            && let Some(account) = &account
        {
            let holder = self.resources.holder(&account_key(id.name.as_str(), account));
            if holder.is_some_and(|holder| holder != id.key()) {
                return Err(Refusal::AccountTaken);
            }
        } else if account.is_some() && document.revealed.account.is_none() {
            return Err(Refusal::InvalidAccount(format!(
                "cannot be named by `on_connect`: let the app name it, with `forebay app set {} account=…`, and a \
                 `check` if the token response lacks it",
                id.name
            )));
        }
        // Some providers issue a refresh token only at the first consent. That of another account must never be kept.
        if account.is_some() && account == previous.revealed.account && !previous.session.is_revoked {
            let token = &mut document.session.refresh_token;
            *token = token.take().or_else(|| previous.session.refresh_token.clone());
        }
        let api_url = agreed(results, "api_url").map_err(|problem| Refusal::InvalidApiUrl(problem.to_string()))?;
        self.reveal(&id.key(), app.keys(), document, Revealed { account, api_url, label: None })
    }

    /// Waits a few seconds for a connection to finish connecting. This host's own changes reach its cache at once.
    pub(in crate::credentials) async fn wait_until_connected(&self, id: &CredentialId) -> Result<Progress, Refusal> {
        timeout(CONNECT_WAIT, self.poll_connecting(id)).await.unwrap_or(Ok(Progress::Pending))
    }

    /// Polls the cache until the connection is no longer connecting. If it is gone or is disconnecting, there is no
    /// result to report, so it counts as pending.
    async fn poll_connecting(&self, id: &CredentialId) -> Result<Progress, Refusal> {
        loop {
            let Ok(document) = self.entry(id).and_then(|entry| self.keyring.open::<Document>(&entry)) else {
                return Ok(Progress::Pending);
            };
            match document.phase.map(|phase| phase.status()) {
                None => return document.failure.map_or(Ok(Progress::Connected), Err),
                Some(ConnectionStatus::Connecting) => env::sleep(CONNECT_POLL_INTERVAL).await,
                Some(_) => return Ok(Progress::Pending),
            }
        }
    }
}

/// Why the flows' results name no single value. The text follows "the account" or "the API URL".
#[derive(Debug, thiserror::Error)]
enum ResultError {
    #[error("that a flow returns must be a string or an integer")]
    WrongType,
    #[error("differs between the flows of two packs")]
    Differs,
}

/// Returns the value of `key` on which the flows' results agree, if any has one. Providers often use integers as IDs.
fn agreed(results: &[Value], key: &str) -> Result<Option<String>, ResultError> {
    let mut values = BTreeSet::new();
    for value in results.iter().filter_map(|result| result.get(key)) {
        let text = match value {
            Value::Null => continue,
            Value::String(text) => text.clone(),
            Value::Number(number) if !number.is_f64() => number.to_string(),
            _ => return Err(ResultError::WrongType),
        };
        values.insert(text);
    }
    if values.len() > 1 {
        return Err(ResultError::Differs);
    }
    Ok(values.pop_first())
}
