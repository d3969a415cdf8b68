//! Links: the single-use URLs at which a customer's browser connects a tenant to a provider.
//!
//! The application creates a link through the admin API, and sends its customer there. Opening the link sets a cookie
//! and redirects to the provider's consent page. The provider redirects back to the callback with a code, which the
//! host exchanges for the grant. The grant is stored in the tenant's connection to an app, or in an OAuth2 credential
//! that has a consent page of its own.
//!
//! ```text
//! create_link ──► Issued ──open_link──► Opened ──take_link──► Trying ──settle_link──► Connected, or removed
//! ```
//!
//! The link of a form leads straight to its callback, which shows the form. That stays open for a few attempts.
//!
//! The unfinished links of a credential are one resource, apart from the credential itself, so any host can continue
//! them and none affects the current grant.
//!
//! Packs can have *connect flows*, which run with a newly stored grant and refuse it by failing. A link waits briefly
//! for them, so that it can tell the customer the result.
//!
//! A signed, stateless link would still need a write to be single-use. Links inside the credential would create
//! connections for customers who never consent, and compete with refreshes for its row. A link's token and its `state`
//! begin with the tenant's name, by which a host finds the resource in its cache. The provider thus sees that name.
//!
//! | Attack | Defence |
//! |---|---|
//! | Sending a victim the provider's URL, or the attacker's callback | A cookie ties the `state` to the browser |
//! | Sending a victim the attacker's unopened link | The link's `origin` |
//! | Injecting a stolen code | PKCE, unless the provider refuses it |
//! | A provider that obtains another's code | A redirect URI for each client, and `issuer` |
//! | Changing the token endpoint while a link is open | The link records the client ID and endpoints |
//! | An open redirect | Return URLs are compared as text, and a tenant sets none |
//!
//! Invariants:
//! - Each transition is a compare-and-swap, so a link is opened once and a code is exchanged once.
//! - A request without the transition's secrets writes nothing, and so cannot spoil another browser's link.
//! - The credential changes in one write, after every check has passed.

mod attempts;
mod form;
pub(super) mod fuzzing;
mod pages;
#[cfg(test)]
mod tests;
mod visits;

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_api::{self as api, CredentialSpec, LinkRequest, OAuth2Spec};
use forebay_core::model::connection::ConnectionId;
use forebay_core::model::names::{ConnectionName, TenantName};
use forebay_core::model::tenant::TenantState;
use forebay_core::model::url;
use forebay_store::{ResourceKey, ResourceOp};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::pages::LinkPage;
use super::app_spec::{AppKeys, AppSpec};
use super::forms::FormError;
use super::oauth::{self, Grant, PendingAuthorization, Tokens};
use super::phases::{Progress, SavedGrant};
use super::placement::{Offer, Stored};
use super::refresh::Session;
use super::revealed::{Refusal, Revealed};
use super::template::Variables;
use super::{CredentialId, Credentials, Document, NewGrant, fields, variables};
use crate::entry::Entry;
use crate::resources::LINK_KIND;
use crate::{TenantError, TenantUpdate, random_token};

/// Time for which a link can be opened.
const LINK_LIFETIME: Duration = Duration::from_secs(600);
/// Time that a user then has to give consent.
const CONSENT_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Unfinished links per credential. A further one displaces the one that expires first.
const LINKS_MAX: usize = 16;
const RETURN_URL_BYTES_MAX: usize = 2_048;
/// The `origin` of a link that is to open from anywhere, such as from an email.
const ANY_ORIGIN: &str = "*";
/// The query parameters that a return URL must leave to the host.
const RESULT_PARAMETERS: [&str; 4] = ["status", "error", "tenant", "app"];

pub(crate) const OUTCOMES: &str = "forebay_link_outcomes_total";

/// Reason why a link has failed. The message is for the customer, and the variant's name is the error code.
#[derive(Debug, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
enum LinkError {
    #[error("This link has expired, has already been used, or never existed.")]
    InvalidLink,
    #[error("This link only works from within the application that made it. Do not use it if somebody sent it to you.")]
    WrongOrigin,
    #[error("This link has to be opened in a browser window.")]
    NotNavigation,
    #[error("This attempt to connect has expired, has already ended, or never began.")]
    InvalidState,
    #[error("This attempt to connect began in another browser, or this browser blocks cookies.")]
    WrongBrowser,
    #[error("An attempt to connect is still in progress.")]
    InProgress,
    #[error("Access was not granted.")]
    AccessDenied,
    #[error("The provider reported an error.")]
    ProviderError(String),
    #[error("The response did not come from the expected provider.")]
    WrongIssuer,
    #[error("The provider did not issue a token.")]
    TokenRequestFailed(String),
    #[error("The provider did not say which account this is.")]
    CheckFailed(String),
    #[error(transparent)]
    Form(#[from] FormError),
    #[error("The connection was refused, because {0}.")]
    Refused(Refusal),
    #[error("Your account with the application is disabled or has been deleted.")]
    TenantUnavailable,
    #[error("The application's settings have changed since this link was made.")]
    AppChanged,
    #[error("The service is temporarily unavailable.")]
    Unavailable(String),
}

impl LinkError {
    fn code(&self) -> &'static str {
        match self {
            Self::Refused(refusal) => refusal.into(),
            Self::Form(error) => error.into(),
            _ => self.into(),
        }
    }

    /// Returns what only the operator is told.
    fn detail(&self) -> Option<String> {
        match self {
            Self::ProviderError(detail)
            | Self::TokenRequestFailed(detail)
            | Self::CheckFailed(detail)
            | Self::Unavailable(detail)
            | Self::Form(FormError::KeyRejected(detail) | FormError::CheckFailed(detail)) => Some(detail.clone()),
            Self::Refused(refusal) => Some(refusal.detail()),
            _ => None,
        }
    }
}

impl From<TenantError> for LinkError {
    fn from(error: TenantError) -> Self {
        match error {
            TenantError::Taken => Self::Refused(Refusal::AccountTaken),
            TenantError::NotFound(_) => Self::TenantUnavailable,
            error => Self::Unavailable(error.to_string()),
        }
    }
}

/// An unfinished link.
#[derive(Clone, Serialize, Deserialize)]
struct Link {
    stage: Stage,
    /// The end of the current stage, as Unix time in milliseconds.
    expires_at: i64,
    /// How often its form can still be submitted. A redirect from a provider has one attempt.
    attempts_left: u32,
    provider: Provider,
    redirect_uri: String,
    /// The application's page to which the browser is sent with the result.
    return_url: Option<String>,
    /// If set, the link opens only from a page at this origin. Otherwise, an attacker could send a link for its own
    /// tenant to a victim, whose account would then be connected to that tenant.
    origin: Option<String>,
    /// The application's values for placeholders in the provider's URLs, such as `{shop}`, or for fields of the form.
    variables: Variables,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    same_account: Option<bool>,
}

#[derive(Clone, Serialize, Deserialize)]
enum Stage {
    /// The link has not been opened. `token` is the secret in its URL.
    Issued { token: String },
    /// The customer is at the consent page or the form. Only the browser that has `cookie` can finish.
    Opened { pending: PendingAuthorization, cookie: String },
    /// A request is trying the code or the key. After `until`, in Unix milliseconds, its host is taken to have stopped.
    Trying { pending: PendingAuthorization, cookie: String, until: i64 },
    /// The grant is stored in this connection. The browser can ask for that result again.
    Connected { pending: PendingAuthorization, cookie: String, name: ConnectionName, id: Option<ConnectionId> },
}

/// Where a link leads. A code must not be sent anywhere else, so a link fails if this changes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Provider {
    /// The path segment after `/connect/`. It is `TENANT.NAME` for a tenant's own credential, and otherwise `NAME`.
    ///
    /// No two clients share a redirect URI, so one provider cannot obtain a code that another has issued.
    segment: String,
    /// Tells the tenant from a later one of the same name.
    tenant_id: Option<u64>,
    client_id: String,
    token_url: String,
    /// `None` for a form.
    authorize_url: Option<String>,
    /// Whether a tenant, and not an operator, has set the client. A tenant could replace the operator's client with one
    /// that has the same ID and URLs, but whose other options send the grant elsewhere. This makes the link fail then.
    is_tenant_defined: bool,
}

/// The app or client that a credential's links use.
struct Target {
    /// Its variables are not filled in.
    app: AppSpec,
    provider: Provider,
    /// The credential as it is now, or a connection without a grant if there is none.
    document: Document,
}

/// A grant that has been stored, and not refused so far.
struct Linked {
    progress: Progress,
    stored: Stored,
}

/// A link that has just been opened.
struct Consent {
    /// The provider's consent page, or the host's form.
    url: String,
    /// Whether a tenant has chosen that URL.
    is_tenant_defined: bool,
    pending: PendingAuthorization,
    cookie: String,
}

impl Link {
    /// Returns `true` if it is for a tenant's connection to an app, and not for a credential.
    fn is_for_connection(&self) -> bool {
        self.provider.tenant_id.is_some() && !self.provider.segment.contains('.')
    }

    /// Returns when its stage ends, as Unix time in milliseconds.
    fn ends_at(&self) -> i64 {
        if let Stage::Trying { until, .. } = self.stage { until } else { self.expires_at }
    }

    /// Returns `true` if the link has not been opened, and its URL is `/connect/{segment}/{token}`.
    fn is_issued_as(&self, segment: &str, token: &str) -> bool {
        self.provider.segment == segment
            && matches!(&self.stage, Stage::Issued { token: own } if is_same_secret(own, token))
    }

    /// Returns the OAuth2 client of its `target`, with the variables filled in and all scopes to request.
    fn client(&self, target: &Target) -> Result<OAuth2Spec, LinkError> {
        let AppSpec::Consent(mut client) = target.app.clone() else { return Err(LinkError::AppChanged) };
        if target.document.is_connection() {
            let mut added = client.account_scopes.clone();
            added.retain(|scope| !client.scopes.contains(scope));
            client.scopes.extend(added);
        }
        variables::with_variables(*client, &self.variables).map_err(|_| LinkError::AppChanged)
    }
}

/// Returns the redirect URI for a host's public URL and the name of an app.
pub fn redirect_uri(public_url: &str, name: &str) -> String {
    format!("{public_url}/connect/{name}/callback")
}

impl Credentials {
    /// Creates a link for a credential with an `authorize_url`, or for a tenant's connection to the app of that name.
    ///
    /// # Errors
    ///
    /// [`TenantError::Invalid`] for an invalid `request`, [`TenantError::NotFound`] for an unknown tenant,
    /// [`TenantError::Conflict`] if the credential or the tenant cannot be connected, and [`TenantError::Store`] if the
    /// store fails. With `create_tenant`, the tenant may have been created anyway.
    pub async fn create_link(
        &self,
        id: &CredentialId,
        request: &LinkRequest,
        public_url: &str,
    ) -> Result<api::Link, TenantError> {
        self.resources.sync().await?;
        let Target { app, mut provider, document } = self.target(id, self.resources.get(&id.key()).as_deref())?;
        let (variables, attempts_left) = match &app {
            AppSpec::Consent(client) => (variables::check_variables(client, &request.variables)?, 1),
            AppSpec::Form(form) => (fields::check_variables(form, &request.variables)?, attempts::ATTEMPTS_MAX),
        };
        if let Some(text) = &request.return_url {
            check_return_url(app.keys(), text)?;
        }
        let origin = required_origin(request)?;
        self.expect_grant(id, app.keys(), &document, &variables, request.same_account)?;
        let tenants = self.resources.tenants();
        if let Some(tenant) = id.tenant.as_ref().filter(|tenant| request.create_tenant && !tenants.serves(tenant)) {
            self.resources.update_tenant(tenant, &TenantUpdate { create: true, ..TenantUpdate::default() }).await?;
        }
        provider.tenant_id = id.tenant.as_ref().map(|tenant| self.connectable_tenant(tenant)).transpose()?;
        if let AppSpec::Form(form) = &app {
            self.require_check(id, form)?;
        }
        let token = self.new_token(id);
        let expires_at = self.env.now() + LINK_LIFETIME;
        let url = format!("{public_url}/connect/{}/{token}", provider.segment);
        let link = Link {
            stage: Stage::Issued { token },
            expires_at: expires_at.as_millis(),
            attempts_left,
            redirect_uri: redirect_uri(public_url, &provider.segment),
            provider,
            return_url: request.return_url.clone(),
            origin,
            variables,
            same_account: request.same_account,
        };
        self.change_links(id, |links| {
            // Make room by dropping the links that have ended, and then those that expire first.
            links.sort_by_key(|link| (!matches!(link.stage, Stage::Connected { .. }), link.expires_at));
            links.drain(..links.len().saturating_sub(LINKS_MAX - 1));
            links.push(link.clone());
            Ok::<_, TenantError>(())
        })
        .await?;
        Ok(api::Link { url, expires_at, redirect_uri: matches!(app, AppSpec::Consent(_)).then_some(link.redirect_uri) })
    }

    /// Uses up a link, and starts its authorization.
    async fn open_link(&self, segment: &str, token: &str, referer: Option<&str>) -> Result<Consent, LinkError> {
        let id = identify(segment, token).ok_or(LinkError::InvalidLink)?;
        self.change_links(&id, |links| {
            let link = links.iter_mut().find(|link| link.is_issued_as(segment, token)).ok_or(LinkError::InvalidLink)?;
            self.begin_consent(&id, link, referer)
        })
        .await
    }

    /// Moves an issued link to [`Stage::Opened`], and returns where to send the browser.
    fn begin_consent(&self, id: &CredentialId, link: &mut Link, referer: Option<&str>) -> Result<Consent, LinkError> {
        if let Some(origin) = &link.origin
            && !referer.is_some_and(|referer| is_at(origin, referer))
        {
            return Err(LinkError::WrongOrigin);
        }
        let target = self.current_target(id, &link.provider, self.resources.get(&id.key()).as_deref())?;
        let pending = PendingAuthorization {
            state: self.new_token(id),
            verifier: random_token(&self.env),
            redirect_uri: link.redirect_uri.clone(),
        };
        let cookie = random_token(&self.env);
        link.stage = Stage::Opened { pending: pending.clone(), cookie: cookie.clone() };
        link.expires_at = (self.env.now() + CONSENT_TIMEOUT).as_millis();
        let url = match &target.app {
            AppSpec::Consent(_) => oauth::authorize_url(&link.client(&target)?, &pending)?,
            // The token is used up, so the form has a URL of its own, at which it can be reloaded.
            AppSpec::Form(_) => format!("{}?state={}", pending.redirect_uri, pending.state),
        };
        let is_tenant_defined = target.document.is_tenant_defined;
        Ok(Consent { url, is_tenant_defined, pending, cookie })
    }

    /// Exchanges the code in the provider's redirect, stores the grant, and waits briefly for its flows.
    ///
    /// A refused grant is not revoked, because some providers would also end the one that is in use.
    async fn finish_link(
        &self,
        id: &CredentialId,
        link: &Link,
        pending: &PendingAuthorization,
        query: &BTreeMap<String, String>,
    ) -> Result<Linked, LinkError> {
        let key = id.key();
        let target = self.current_target(id, &link.provider, self.resources.get(&key).as_deref())?;
        let client = &link.client(&target)?;
        let code = authorization_code(client, query)?;
        let mut variables = variables::callback_variables(client, query).map_err(|missing| {
            LinkError::ProviderError(format!("the redirect has no valid value for `{{{}}}`", missing.name))
        })?;
        variables.extend(link.variables.clone());
        // The grant cannot be replaced while an earlier one is being set up or removed, so the code is not exchanged.
        target.document.check_idle().map_err(LinkError::Refused)?;
        // The host limits its concurrent token requests, and divides that limit fairly among the tenants.
        let permit = self.permits.acquire(id.tenant.as_ref(), 1).await;
        let caller = self.caller(&key, &target.document);
        let requested_at = self.env.now();
        let tokens = oauth::exchange(caller, client, Grant::Code { code, pending, query }).await;
        let tokens = tokens.map_err(|error| LinkError::TokenRequestFailed(error.to_string()))?;
        let session = self.next_session(Session::default(), Ok(tokens.clone()), requested_at);
        let revealed = if target.document.is_connection() {
            let document = Document::with_tokens(client, &session, &variables);
            let checked = self.check(caller, id, client.into(), &document, &tokens.response).await;
            let checked = checked.map_err(|error| LinkError::CheckFailed(error.to_string()))?;
            Revealed::from_tokens(client.into(), &variables, &tokens, &checked)
        } else {
            revealed_to_credential(client, &variables, &tokens)
        };
        drop(permit);
        let revealed = revealed.map_err(LinkError::Refused)?;
        let grant =
            NewGrant { session, variables, fields: Variables::new(), revealed, same_account: link.same_account };
        self.store_grant(id, &link.provider, grant).await
    }

    /// Stores a grant that `provider` has accepted, and waits briefly for its flows.
    async fn store_grant(&self, id: &CredentialId, provider: &Provider, grant: NewGrant) -> Result<Linked, LinkError> {
        let build = |id: &CredentialId, entry: Option<&Entry>| {
            let Target { app, document: old, .. } = self.current_target(id, provider, entry)?;
            let previous = Some(SavedGrant::of(&old));
            let (document, offer) =
                self.with_grant(&id.key(), app.keys(), old, grant.clone()).map_err(LinkError::Refused)?;
            Ok((document, offer.map(|offer| Offer { previous, ..offer })))
        };
        let stored = Box::pin(self.store_document(id, build, LinkError::Refused)).await?;
        let progress = self.wait_until_connected(&stored.credential).await.map_err(LinkError::Refused)?;
        Ok(Linked { progress, stored })
    }

    /// Deletes the resources whose links have all expired, and old counts of attempts.
    pub(super) async fn remove_expired_links(&self) {
        // The resource is checked again, because a new link may have been added since it was listed.
        let purge = |entry: Option<&Entry>| match entry {
            Some(entry) if self.has_expired(entry) => Ok(Some(ResourceOp::Purge)),
            _ => Ok(None),
        };
        let entries = [LINK_KIND, attempts::ATTEMPTS_KIND].map(|kind| self.resources.list(kind)).concat();
        for entry in entries.iter().filter(|entry| self.has_expired(entry)) {
            if let Err(error) = self.resources.update(&entry.resource.key, purge).await {
                return tracing::warn!(%error, "failed to remove expired links; will retry");
            }
        }
    }

    /// Returns `true` if a resource has not been written for `CONSENT_TIMEOUT`. No link or count of attempts lasts
    /// longer than that after its last write, so the resource need not be decrypted.
    fn has_expired(&self, entry: &Entry) -> bool {
        self.env.now().since(entry.resource.changed_at) >= CONSENT_TIMEOUT
    }

    /// Atomically changes the unexpired links of a credential. Nothing is written if `change` fails.
    async fn change_links<T, E: From<TenantError>>(
        &self,
        id: &CredentialId,
        mut change: impl FnMut(&mut Vec<Link>) -> Result<T, E>,
    ) -> Result<T, E> {
        let key = links_key(id);
        let mut result = None;
        let decide = |entry: Option<&Entry>| {
            let mut links = self.unexpired_links(entry);
            result = Some(change(&mut links)?);
            Ok::<_, E>(Some(if links.is_empty() { ResourceOp::Purge } else { self.keyring.seal(&key, &links)? }))
        };
        self.resources.try_update(&key, decide).await?;
        Ok(result.expect("a successful update has run the closure"))
    }

    fn unexpired_links(&self, entry: Option<&Entry>) -> Vec<Link> {
        // A link from before a rewind may have been used in the lost commits.
        let entry = entry.filter(|entry| !self.resources.ask_rewinds(|record| record.has_restored(&entry.resource)));
        let mut links: Vec<Link> = entry.and_then(|entry| self.keyring.open(entry).ok()).unwrap_or_default();
        links.retain(|link| self.env.now().as_millis() < link.ends_at());
        links
    }

    /// Finds the client for the links of `id`, whose resource is `entry`.
    fn target(&self, id: &CredentialId, entry: Option<&Entry>) -> Result<Target, TenantError> {
        let document = entry.map(|entry| self.keyring.open::<Document>(entry)).transpose()?;
        let document = document.unwrap_or_else(Document::connection);
        let (app, segment) = match &document.spec {
            CredentialSpec::Connection(_) => (self.app(id.name.as_str())?.0, id.name.to_string()),
            CredentialSpec::Oauth2(client) if client.authorize_url.is_some() => {
                (AppSpec::Consent(client.clone().into()), qualify(id.tenant.as_ref(), id.name.as_str()))
            }
            CredentialSpec::Form(_) => {
                return Err(TenantError::Conflict(
                    "a form has no grant of its own: use `forebay connection link`".to_owned(),
                ));
            }
            _ => {
                return Err(TenantError::Conflict(format!(
                    "credential `{}` has no `authorize_url`: set one, or delete it to use an app of that name",
                    id.name
                )));
            }
        };
        let provider = Provider {
            segment,
            tenant_id: id.tenant.as_ref().and_then(|tenant| self.connectable_tenant(tenant).ok()),
            client_id: app.keys().client_id.to_owned(),
            // For a form, this is the URL at which the key is tried.
            token_url: app.keys().proof_url.to_owned(),
            authorize_url: if let AppSpec::Consent(client) = &app { client.authorize_url.clone() } else { None },
            is_tenant_defined: document.is_tenant_defined,
        };
        Ok(Target { app, provider, document })
    }

    /// Returns the target of a link to `provider`, unless the tenant or the provider has changed.
    fn current_target(
        &self,
        id: &CredentialId,
        provider: &Provider,
        entry: Option<&Entry>,
    ) -> Result<Target, LinkError> {
        if id.tenant.as_ref().is_some_and(|tenant| self.connectable_tenant(tenant).ok() != provider.tenant_id) {
            return Err(LinkError::TenantUnavailable);
        }
        let target = self.target(id, entry).ok().filter(|target| target.provider == *provider);
        target.ok_or(LinkError::AppChanged)
    }

    /// Returns the ID of a tenant, if it can connect.
    fn connectable_tenant(&self, name: &TenantName) -> Result<u64, TenantError> {
        let tenant = self.resources.tenants().get(name);
        let tenant = tenant.ok_or_else(|| TenantError::NotFound(format!("tenant `{name}`")))?;
        match tenant.state {
            // A suspended tenant still accepts input, and only its outgoing work waits. The other states refuse input.
            TenantState::Active | TenantState::Suspended => Ok(tenant.id),
            state => Err(TenantError::Conflict(format!("tenant `{name}` is in the state `{state}`"))),
        }
    }

    /// Returns a link's token or `state`. Both start with the tenant and any name other than `default`, so that
    /// [`identify`] needs no index.
    fn new_token(&self, id: &CredentialId) -> String {
        let secret = random_token(&self.env);
        let token = if id.connection.is_default() { secret } else { format!("{}.{secret}", id.connection) };
        qualify(id.tenant.as_ref(), &token)
    }
}

/// Returns what `tokens` reveal to a credential that is no connection. Its account is only shown, and so may be missing.
fn revealed_to_credential(client: &OAuth2Spec, variables: &Variables, tokens: &Tokens) -> Result<Revealed, Refusal> {
    let reveal = |keys| Revealed::from_tokens(keys, variables, tokens, &Value::Null);
    reveal(client.into()).or_else(|_| reveal(AppKeys { account: None, ..client.into() }))
}

fn links_key(id: &CredentialId) -> ResourceKey {
    ResourceKey { kind: LINK_KIND.into(), ..id.key() }
}

fn qualify(tenant: Option<&TenantName>, text: &str) -> String {
    tenant.map_or_else(|| text.to_owned(), |tenant| format!("{tenant}.{text}"))
}

/// Returns the credential that a path segment and a token or `state` claim to belong to.
fn identify(segment: &str, token: &str) -> Option<CredentialId> {
    let name = segment.split_once('.').map_or(segment, |(_, name)| name).parse().ok()?;
    let Some((tenant, rest)) = token.split_once('.') else { return Some(CredentialId::new(None, name)) };
    let connection = rest.split_once('.').map(|(connection, _)| connection.parse()).transpose().ok()?;
    Some(CredentialId { tenant: Some(tenant.parse().ok()?), name, connection: connection.unwrap_or_default() })
}

/// Compares two secrets by their digests, so that the time it takes reveals nothing about them.
fn is_same_secret(left: &str, right: &str) -> bool {
    digest(&SHA256, left.as_bytes()).as_ref() == digest(&SHA256, right.as_bytes()).as_ref()
}

/// Returns the code in a provider's redirect.
fn authorization_code<'a>(client: &OAuth2Spec, query: &'a BTreeMap<String, String>) -> Result<&'a str, LinkError> {
    // `iss` shows which provider has issued the code, so that it is not sent to another one (RFC 9207).
    if client.issuer.is_some() && client.issuer.as_ref() != query.get("iss") {
        return Err(LinkError::WrongIssuer);
    }
    let parameter = |name: &str| query.get(name).map(String::as_str).filter(|value| !value.is_empty());
    let is_code = |text: &str| text.len() <= 64 && text.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'_');
    match (parameter("error"), parameter("code")) {
        (None, Some(code)) => Ok(code),
        // Providers also write `user_denied` and `user_cancelled_authorize`.
        (Some(error), _) if error.contains("denied") || error.contains("cancel") => Err(LinkError::AccessDenied),
        (Some(error), _) if is_code(error) => Err(LinkError::ProviderError(error.to_owned())),
        _ => Err(LinkError::ProviderError("the redirect has no code".to_owned())),
    }
}

/// Checks that the app allows the browser to be sent to `text` when a link ends.
///
/// The part before the query is compared exactly, so that no difference between URL parsers matters.
fn check_return_url(client: AppKeys<'_>, text: &str) -> Result<(), TenantError> {
    let invalid = |problem: &str| Err(TenantError::Invalid(format!("`return_url` {problem}")));
    let (base, query) = text.split_once('?').unwrap_or((text, ""));
    if !client.return_urls.iter().any(|allowed| allowed == base) {
        return invalid("must be one of the app's `return_urls`, optionally followed by a query");
    }
    if text.len() > RETURN_URL_BYTES_MAX || !query.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#') {
        return invalid(&format!("must be percent-encoded, without a fragment, in {RETURN_URL_BYTES_MAX} bytes"));
    }
    match form_urlencoded::parse(query.as_bytes()).find(|(name, _)| RESULT_PARAMETERS.contains(&&**name)) {
        Some((name, _)) => invalid(&format!("must not have the parameter `{name}`, which reports the result")),
        None => Ok(()),
    }
}

/// Returns the origin of the pages from which a link may be opened, or `None` if it opens from anywhere.
fn required_origin(request: &LinkRequest) -> Result<Option<String>, TenantError> {
    match (request.origin.as_deref(), &request.return_url) {
        (Some(ANY_ORIGIN), _) => Ok(None),
        (None, None) => Err(TenantError::Invalid(
            "a link needs a `return_url` or an `origin`, so that it cannot be passed on. For one that you hand to the \
             customer yourself, add \"origin\": \"*\""
                .to_owned(),
        )),
        (Some(origin), _) => check_origin(origin).map(|()| Some(origin.to_owned())),
        (None, Some(return_url)) => {
            let base = return_url.split_once('?').map_or(return_url.as_str(), |(base, _)| base);
            let url = url::parse(base).map_err(|error| TenantError::Invalid(format!("`return_url`: {error}")))?;
            Ok(Some(url::origin(&url)))
        }
    }
}

fn check_origin(text: &str) -> Result<(), TenantError> {
    if url::parse(text).is_ok_and(|url| url::origin(&url) == text) {
        return Ok(());
    }
    Err(TenantError::Invalid(
        "`origin` must be a URL without a path, such as `https://app.example.com`, or `*`".to_owned(),
    ))
}

/// Returns `true` if `referer` is a URL at `origin`.
fn is_at(origin: &str, referer: &str) -> bool {
    let (referer, _) = url::split_origin(referer);
    match (url::parse(origin), url::parse(referer)) {
        (Ok(origin), Ok(referer)) => url::is_same_origin(&origin, &referer),
        _ => false,
    }
}
