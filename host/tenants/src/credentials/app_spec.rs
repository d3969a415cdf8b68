//! The two kinds of apps, and the keys that they have in common.
//!
//! [`AppKeys`] lets the code for links, validation and accounts treat an OAuth2 client and a form alike.

use std::collections::BTreeMap;

use forebay_api::{CredentialSpec, FormSpec, OAuth2Spec};
use forebay_core::model::url::HostPattern;
use serde_json::Value;

/// The definition of an app, which decides where the customer's browser is sent to connect.
#[derive(Clone)]
pub(super) enum AppSpec {
    Consent(Box<OAuth2Spec>),
    Form(Box<FormSpec>),
}

impl AppSpec {
    pub(super) fn of(spec: &CredentialSpec) -> Option<Self> {
        match spec {
            CredentialSpec::Oauth2(client) if client.authorize_url.is_some() => {
                Some(Self::Consent(client.clone().into()))
            }
            CredentialSpec::Form(form) => Some(Self::Form(form.clone().into())),
            _ => None,
        }
    }

    pub(super) fn keys(&self) -> AppKeys<'_> {
        match self {
            Self::Consent(client) => AppKeys::from(&**client),
            Self::Form(form) => AppKeys::from(&**form),
        }
    }
}

/// The keys that an OAuth2 client and a form have in common.
#[derive(Clone, Copy)]
pub(super) struct AppKeys<'a> {
    /// A grant works only as long as this stays the same. It is empty for a form.
    pub(super) client_id: &'a str,
    pub(super) client_secret: Option<&'a String>,
    /// The URL at which a new grant is tried: the token endpoint, or a form's check. By accepting the grant there, the
    /// provider confirms the variables in that URL, such as a shop's name. It may be empty for a form.
    pub(super) proof_url: &'a str,
    /// The template for the name of the customer's account, such as `{/team/id}`.
    pub(super) account: Option<&'a str>,
    /// Whether the host learns the account of each new grant.
    pub(super) names_accounts: bool,
    /// The template for what people call the account.
    pub(super) label: Option<&'a str>,
    /// The default of a grant's `same_account`.
    pub(super) same_account: Option<bool>,
    /// The template for the URL or path of the [check](super::check).
    pub(super) check: Option<&'a str>,
    /// Unless it is empty, the check is a `POST` of this.
    pub(super) check_body: &'a BTreeMap<String, Value>,
    /// The template for the base URL of the customer's API.
    pub(super) api_url: Option<&'a str>,
    /// The hosts that a provider's response may name in `api_url`.
    pub(super) api_hosts: &'a [HostPattern],
    /// The URLs of the application to which a link may send the customer's browser afterwards.
    pub(super) return_urls: &'a [String],
    /// The secrets that verify the provider's webhooks. If there are none, the client secret does.
    pub(super) webhook_secrets: &'a [String],
}

impl<'a> AppKeys<'a> {
    /// Returns the keys of `spec` if it is an app.
    pub(super) fn of(spec: &'a CredentialSpec) -> Option<Self> {
        match spec {
            CredentialSpec::Oauth2(client) if client.authorize_url.is_some() => Some(client.into()),
            _ => spec.form().map(Self::from),
        }
    }
}

impl<'a> From<&'a OAuth2Spec> for AppKeys<'a> {
    fn from(client: &'a OAuth2Spec) -> Self {
        Self {
            client_id: &client.client_id,
            client_secret: client.client_secret.as_ref(),
            proof_url: &client.token_url,
            account: client.account.as_deref(),
            names_accounts: client.account.is_some() || client.installation_token_url.is_some(),
            label: client.label.as_deref(),
            same_account: client.same_account,
            check: client.check.as_deref(),
            check_body: &client.check_body,
            api_url: client.api_url.as_deref(),
            api_hosts: &client.api_hosts,
            return_urls: &client.return_urls,
            webhook_secrets: &client.webhook_secrets,
        }
    }
}

impl<'a> From<&'a FormSpec> for AppKeys<'a> {
    fn from(form: &'a FormSpec) -> Self {
        Self {
            client_id: "",
            client_secret: None,
            proof_url: proof_url(form).unwrap_or_default(),
            account: form.account.as_deref(),
            names_accounts: form.account.is_some(),
            label: form.label.as_deref(),
            same_account: form.same_account,
            check: form.check.as_deref(),
            check_body: &form.check_body,
            api_url: form.api_url.as_deref(),
            api_hosts: &form.api_hosts,
            return_urls: &form.return_urls,
            webhook_secrets: &form.webhook_secrets,
        }
    }
}

/// Returns the template of the URL that checks a key, or of its base.
///
/// A form's `check` is a request that shows whether the entered key works. Without one, the form may describe an OAuth2
/// client, which is tried by requesting a token.
pub(super) fn proof_url(form: &FormSpec) -> Option<&str> {
    match &form.check {
        Some(path) if path.starts_with('/') => form.api_url.as_deref(),
        Some(url) => Some(url),
        None => form.credential.get("token_url")?.as_str(),
    }
}
