//! What a provider *reveals* with a grant (a customer's tokens or key): the name of the customer's account, and the
//! base URL of that customer's API.
//!
//! The values come from a token response, the response to a check or an operator's import, and the URL also
//! from a connect flow. The account decides which tenant gets an app's webhooks, and the URL where the tokens are sent,
//! so [`Credentials::reveal`] checks all of them before they are stored.
//!
//! An app's `account` and `api_url` are templates, filled in from the response and from *variables* such as `{shop}`,
//! which are given when the tenant connects. An API URL is *fixed* if it needs only variables. Otherwise, it must be at
//! one of the app's `api_hosts`.
//!
//! A tenant that claims an account can read its events, so only a party that the operator trusts may name one. The
//! callback's query may not, because the browser controls it, and nor may the token endpoint of a tenant's own
//! credential.

use forebay_api::OAuth2Spec;
use forebay_core::model::url::{self, UrlError};
use forebay_store::ResourceKey;
use http::Uri;
use http::uri::Scheme;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::app_spec::AppKeys;
use super::oauth::Tokens;
use super::template::{self, Variables};
use super::{Credentials, Document, MASKED_WORD_BYTES_MIN, invalid};
use crate::TenantError;

const ACCOUNT_BYTES_MAX: usize = 255;
const API_URL_BYTES_MAX: usize = 2_048;

/// An account and an API URL. Any part may be unknown.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Revealed {
    pub(super) account: Option<String>,
    pub(super) api_url: Option<String>,
    /// What people call the account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) label: Option<String>,
}

/// Reason why a grant, or what it reveals, is refused. The variant's name is the error code that a link returns.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Refusal {
    #[error("the account {0}")]
    InvalidAccount(String),
    #[error("the API URL {0}")]
    InvalidApiUrl(String),
    #[error("the account is not the expected one: to change to another account, disconnect first")]
    AccountMismatch,
    #[error("it is unknown whether this is the account that is already connected")]
    SameAccountNeeded,
    #[error("the account is connected to another tenant, which must disconnect it first")]
    AccountTaken,
    #[error("an earlier connection is still being set up or removed: try again shortly")]
    Busy,
    #[error("the tenant has made too many connections to this app")]
    TooManyConnections,
    /// The text is for the operator.
    #[error("setting it up has failed")]
    FlowFailed(String),
}

impl Refusal {
    /// Returns the message for the operator.
    pub(super) fn detail(&self) -> String {
        match self {
            Self::FlowFailed(detail) => detail.clone(),
            Self::SameAccountNeeded => "the connection has a grant, and the host cannot tell whether a new one is for \
                the same account. To renew it, pass `same_account: true` or `--same-account`, or set \
                `same_account=true` in the app. For another account, give another `connection` name, or disconnect \
                first"
                .to_owned(),
            _ => self.to_string(),
        }
    }
}

impl Revealed {
    /// Brings the API URL in line with the keys of a client that may have changed. Fails if they no longer allow it.
    pub(super) fn adapt(&mut self, client: AppKeys<'_>, variables: &Variables) -> Result<(), Refusal> {
        let fixed = fixed_api_url(client, variables);
        match self.api_url.as_ref().map(|text| check_api_url(client, variables, text)) {
            Some(Ok(_)) => {}
            Some(Err(problem)) if fixed.is_none() && !client.api_hosts.is_empty() => {
                return Err(Refusal::InvalidApiUrl(problem.to_string()));
            }
            // There is no stored URL, or the app no longer takes it from responses, so the app's own applies, if any.
            Some(Err(_)) | None => self.api_url = fixed,
        }
        Ok(())
    }

    /// Like [`Self::from_responses`], for `tokens` and the response to a check. If the tokens are for an installation,
    /// its verified ID is the account, and the template is not used.
    pub(super) fn from_tokens(
        client: AppKeys<'_>,
        variables: &Variables,
        tokens: &Tokens,
        checked: &Value,
    ) -> Result<Self, Refusal> {
        let client = if tokens.account.is_some() { AppKeys { account: None, ..client } } else { client };
        let revealed = Self::from_responses(client, variables, &[checked, &tokens.response])?;
        Ok(Self { account: tokens.account.clone().or(revealed.account), ..revealed })
    }

    /// Fills in each of the app's templates from the first response that has its values. Only the label may lack them.
    pub(super) fn from_responses(
        app: AppKeys<'_>,
        variables: &Variables,
        responses: &[&Value],
    ) -> Result<Self, Refusal> {
        let fill_in = |text: Option<&str>| text.map(|text| expand_any(text, variables, responses)).transpose();
        Ok(Self {
            account: fill_in(app.account).map_err(Refusal::InvalidAccount)?,
            api_url: fill_in(app.api_url).map_err(Refusal::InvalidApiUrl)?,
            label: fill_in(app.label).unwrap_or_default(),
        })
    }
}

/// Fills in a template from the first of `responses` that has its values. The error follows the name of the value.
fn expand_any(text: &str, variables: &Variables, responses: &[&Value]) -> Result<String, String> {
    let mut missing = "";
    for response in responses {
        match template::expand(text, variables, response) {
            Ok(expanded) => return Ok(expanded),
            Err(placeholder) => missing = placeholder,
        }
    }
    let problem = if missing.contains("/*/") { "no value, or several" } else { "no value" };
    Err(format!("is unknown, because `{{{missing}}}` has {problem}"))
}

fn is_plain_text(text: &str) -> bool {
    (1..=ACCOUNT_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control)
}

impl Credentials {
    /// Checks `new` and adds it to the document, which is unchanged on failure. What `new` omits is kept.
    ///
    /// A connection never changes its account. Whether another tenant has it shows only when the document is stored.
    pub(super) fn reveal(
        &self,
        key: &ResourceKey,
        client: AppKeys<'_>,
        document: &mut Document,
        new: Revealed,
    ) -> Result<(), Refusal> {
        // These values are shown by the API and given to flows.
        let is_secret = |text: &str| document.session.is_disclosed_by(text);
        if let Some(account) = &new.account {
            if !is_plain_text(account) {
                return Err(Refusal::InvalidAccount(format!("must be 1 to {ACCOUNT_BYTES_MAX} bytes of plain text")));
            }
            if is_secret(account) {
                return Err(Refusal::InvalidAccount("must not contain a token".to_owned()));
            }
            // In the response to a form's check, the key has been overwritten with asterisks. If a provider names
            // accounts by their keys, all of them would therefore look the same.
            if account.contains(&"*".repeat(MASKED_WORD_BYTES_MIN)) {
                return Err(Refusal::InvalidAccount("must not contain a key, or asterisks in its place".to_owned()));
            }
            if document.is_connection() && document.revealed.account.as_ref().is_some_and(|old| old != account) {
                return Err(Refusal::AccountMismatch);
            }
        }
        if let Some(text) = &new.api_url {
            if is_secret(text) {
                return Err(Refusal::InvalidApiUrl("must not contain a token".to_owned()));
            }
            let url = check_api_url(client, &document.variables, text)
                .map_err(|problem| Refusal::InvalidApiUrl(problem.to_string()))?;
            // The HTTP client refuses URLs in private networks that the operator has not allowed.
            let allowed = self.caller(key, document).client.check(&url);
            allowed.map_err(|reason| Refusal::InvalidApiUrl(format!("is not allowed: {reason}")))?;
        }
        // Nothing depends on the label, so one that cannot be shown does not refuse the grant.
        if let Some(label) = new.label.filter(|label| is_plain_text(label) && !is_secret(label)) {
            document.revealed.label = Some(label);
        }
        if new.account.is_some() {
            document.revealed.account = new.account;
        }
        if new.api_url.is_some() {
            document.revealed.api_url = new.api_url;
        }
        Ok(())
    }

    /// Applies the response to a refresh, and records a refusal in the document without failing the refresh.
    ///
    /// Providers move customers between hosts, and often omit what has not changed. A connection's account is not read
    /// here, because a conflict over it would keep the new refresh token from being saved.
    pub(super) fn reveal_again(
        &self,
        key: &ResourceKey,
        client: &OAuth2Spec,
        document: &mut Document,
        response: &Value,
    ) {
        let expand = |text: &Option<String>| template::expand(text.as_ref()?, &document.variables, response).ok();
        let account = if document.is_connection() { None } else { expand(&client.account) };
        let api_url = expand(&client.api_url);
        let result = if client.api_url.is_some() && api_url.is_none() && document.revealed.api_url.is_none() {
            Err(Refusal::InvalidApiUrl("is missing from the token response".to_owned()))
        } else {
            self.reveal(key, client.into(), document, Revealed { account, api_url, label: None })
        };
        if let Err(refusal) = &result {
            let code: &str = refusal.into();
            tracing::error!(name = key.name, tenant = ?key.tenant, code, "ignored a part of a token response");
        }
        document.refusal = result.err().map(|refusal| refusal.to_string());
    }
}

/// Returns the API URL if it does not depend on the token response.
fn fixed_api_url(client: AppKeys<'_>, variables: &Variables) -> Option<String> {
    template::expand(client.api_url?, variables, &Value::Null).ok()
}

/// Reason why a revealed API URL is not allowed. Messages are phrased to follow "the API URL".
#[derive(Debug, thiserror::Error)]
pub(super) enum ApiUrlError {
    #[error(transparent)]
    Malformed(#[from] UrlError),
    #[error("must be a plain base URL, without a query or dot segments")]
    NotBase,
    #[error("is at {origin}, which is not among the `api_hosts`")]
    UnlistedHost { origin: String },
    #[error("must use HTTPS")]
    NotHttps,
    #[error("must use port 443, or that of the URL that has revealed it")]
    OtherPort,
}

/// Parses an API URL, and checks that the client's keys allow its tokens to be sent there.
pub(super) fn check_api_url(client: AppKeys<'_>, variables: &Variables, text: &str) -> Result<Uri, ApiUrlError> {
    let url = url::parse(text)?;
    if text.len() > API_URL_BYTES_MAX || url.query().is_some() || url::check_path(url.path()).is_err() {
        return Err(ApiUrlError::NotBase);
    }
    // A URL that the client's own template spells out was not chosen by the provider's response.
    if fixed_api_url(client, variables).as_deref() == Some(text) {
        return Ok(url);
    }
    if !client.api_hosts.iter().any(|pattern| pattern.matches(&url)) {
        return Err(ApiUrlError::UnlistedHost { origin: url::origin(&url) });
    }
    // The rules for the scheme and port do not apply to a provider that is itself called without TLS.
    // `proof_url` is where the grant was tried: the token endpoint, or a form's check.
    if client.proof_url.starts_with("http://") {
        return Ok(url);
    }
    if url.scheme() != Some(&Scheme::HTTPS) {
        return Err(ApiUrlError::NotHttps);
    }
    // A pattern names only hosts, and another port of such a host may be anybody's service.
    let port = url::port_or_default(&url);
    if port != Ok(443) && port != url::parse(client.proof_url).and_then(|proof| url::port_or_default(&proof)) {
        return Err(ApiUrlError::OtherPort);
    }
    Ok(url)
}

/// Returns the base URL of a destination for a credential that has revealed `api_url`.
///
/// An origin replaces that of the destination, and a URL with a path replaces all of it.
pub(crate) fn rebase(destination: &Uri, api_url: &Uri) -> Uri {
    let mut parts = api_url.clone().into_parts();
    if api_url.path() == "/" && destination.path_and_query().is_some() {
        parts.path_and_query = destination.path_and_query().cloned();
    }
    Uri::from_parts(parts).unwrap_or_else(|_| api_url.clone())
}

pub(super) fn refused(refusal: Refusal) -> TenantError {
    match refusal {
        Refusal::InvalidAccount(problem) => invalid(format!("the account {problem}")),
        Refusal::InvalidApiUrl(problem) => invalid(format!("the API URL {problem}")),
        refusal => TenantError::Conflict(refusal.detail()),
    }
}
