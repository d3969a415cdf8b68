//! Keeps OAuth2 access tokens valid, with one refresh at a time across all hosts.
//!
//! [`Credentials::try_use`] is called for every request. If the token is due, it starts a refresh in the background,
//! and postpones the request only if no valid token is left. The tokens and the state of their refresh are the
//! credential's [`Session`], which is stored with it.
//!
//! Providers that rotate refresh tokens revoke the whole grant if one is used twice. A host therefore first sets the
//! *mark* [`Phase::Refreshing`], by compare-and-swap on the version that it read the token from. No lock is held during
//! the call, but a slow call renews the mark. If that host dies, another takes over after it has seen the mark
//! unchanged for [`LEASE`] on its own clock.
//!
//! A credential may be a connection. Its app is an OAuth2 client, or a *form* into whose fields the customer enters a
//! key or a client of its own.
//!
//! If a host dies after the provider has rotated the token, or the response is lost, the only stored token is spent,
//! and a strict provider revokes the grant. No client can prevent that. Probes are needed because some providers send
//! `invalid_grant` during an outage.
//!
//! Invariants:
//! - A new access token is used only after its refresh token is durable.
//! - A failure never erases the refresh token, and a response without one keeps the old one.
//! - No failure is final. A grant that the provider calls revoked is still probed, less and less often.
//! - A result is dropped if the operator replaced the grant during the call.

mod idle;
mod recoveries;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forebay_api::{CredentialSpec, OAuth2Spec};
use forebay_core::model::connection::ConnectionId;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::time::{CLOCK_TOLERANCE, Timestamp};
use forebay_platform::env;
use forebay_store::ResourceKey;
use http::Uri;
use metrics::counter;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use self::recoveries::Recoveries;
use super::aws::AwsKey;
use super::oauth::{self, Caller, Cause, Grant, TokenError, Tokens};
use super::rejections::Rejections;
use super::render::{Rendered, render, spellings};
use super::{CredentialId, Credentials, Document, app_name};
use crate::entry::Entry;
use crate::resources::STORE_RETRY_INTERVAL;
use crate::{Access, Postponement, PostponementReason, TenantError, random_token};

/// Time allowed for a token request. It is generous, because giving up loses the grant if the provider still rotates
/// it.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// Time after which a refresh whose mark has not changed is presumed abandoned.
const LEASE: Duration = Duration::from_secs(45);
/// Age at which the mark of a refresh is renewed.
const MARK_AGE_MAX: Duration = Duration::from_secs(10);
/// Time after which a request that waits for a token asks again.
const REFRESH_WAIT: Duration = Duration::from_millis(100);
/// A token is replaced in the last quarter of its lifetime, but at most this early.
const REFRESH_AHEAD_MAX: Duration = Duration::from_secs(300);
/// A token is not sent in the last eighth of its lifetime, up to this margin.
const EXPIRY_MARGIN_MAX: Duration = Duration::from_secs(30);
/// Assumed lifetime of a token without `expires_in`, for refreshing only.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(3_600);
/// A `401` does not replace a younger token, so that one bad request cannot cause a refresh loop.
const RENEWABLE_AGE_MIN: Duration = Duration::from_secs(10);
/// That age doubles with each valid token beyond this number that was issued within [`RENEWALS_WINDOW`]. A flow that
/// provokes a `401` thus gets about 21 tokens a day, and cannot push one of them out of [`ISSUED_TOKENS_MAX`].
const QUICK_RENEWALS_MAX: usize = 8;
const RENEWALS_WINDOW: Duration = Duration::from_secs(24 * 3_600);
/// Longest pause between failed token requests early in an outage. An unanswered request is also repeated after this
/// time, if that is safe. Waiting messages may take another 4 s to ask for the token, and delivery must resume within
/// 10 s of the provider's recovery.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Later, the interval is this much for each failure so far, which stays near or below a twentieth of the outage.
const RETRY_GROWTH: Duration = Duration::from_millis(250);
/// Failed refreshes back off for up to `2^n` seconds.
const BACKOFF_EXPONENT_MAX: u32 = 6;
/// Longest `Retry-After` of a token endpoint that is obeyed.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(900);
/// A revoked grant is probed after this time, which doubles up to [`PROBE_INTERVAL_MAX`].
const PROBE_INTERVAL_MIN: Duration = Duration::from_secs(30);
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(8 * 3_600);
/// Number of unexplained refusals in a row after which a grant counts as revoked. They take about three minutes.
const REFUSALS_MAX: u32 = 8;
/// Number of expired tokens in a row after which the provider counts as failing.
const EXPIRED_TOKENS_MAX: u32 = 3;
/// New tokens exist only in memory until they are saved, so saving is retried for a day.
const SAVE_ATTEMPTS_MAX: u32 = 86_400;
/// Maximum number of a session's access tokens that are masked, including the current one. Every response is searched
/// for each of them.
const ISSUED_TOKENS_MAX: usize = 32;

/// The tokens of an OAuth2 credential.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Session {
    /// Changes whenever the tokens do.
    pub(super) id: String,
    pub(super) refresh_token: Option<String>,
    /// The lifetime that the provider last stated for a refresh token. It counts from the latest token request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) refresh_lifetime: Option<Duration>,
    /// The customer's installation of an app at a provider such as GitHub, to which a user has proved access. Its ID
    /// takes the place of a refresh token, because the app's private key can get tokens for it.
    pub(super) installation: Option<String>,
    pub(super) access_token: Option<AccessToken>,
    /// The latest access tokens that may still be valid, newest first. An API can show a token that it has received
    /// earlier, so a token stays here, and is masked, after it has been replaced or rejected.
    #[serde(default)]
    pub(super) issued_tokens: Vec<AccessToken>,
    pub(super) phase: Phase,
    /// Whether the provider has said that the grant has ended, and has not issued a token since.
    pub(super) is_revoked: bool,
    /// Whether the API keeps rejecting an access token that cannot be refreshed. It is still sent.
    pub(super) is_rejected: bool,
    /// How often the token has recently worked again after being rejected, which limits how often `is_rejected`
    /// changes.
    pub(super) recoveries: Option<Recoveries>,
    /// Number of consecutive refreshes without a usable token. It starts again when the grant is found revoked.
    pub(super) failures: u32,
    /// Number of consecutive refreshes that were refused without a known reason.
    pub(super) refusals: u32,
    /// The delay that the last refresh was told to wait for.
    pub(super) retry_after: Option<Duration>,
    /// For a connection whose last refresh has failed, the version of the app that it used.
    pub(super) failed_app_version: Option<u64>,
    /// Whether the refresh token can safely be used twice, because the last successful refresh returned none. It is not
    /// enough that the provider returned the same one, since it may still replace that now and then.
    #[serde(default)]
    pub(super) is_reusable: bool,
    /// Error of the last refresh.
    pub(super) error: Option<String>,
}

impl Session {
    /// Returns `true` if `text` contains one of the tokens.
    pub(super) fn is_disclosed_by(&self, text: &str) -> bool {
        let mut tokens = self.refresh_token.iter().chain(self.access_token.as_ref().map(|token| &token.value));
        tokens.any(|token| token.len() >= Access::MASKED_BYTES_MIN && text.contains(token))
    }

    /// Returns the secrets of this session and its `client`, other than the current access token.
    ///
    /// Those that a tenant can rotate in an operator's credential come last, so that they cannot hide a copy of another
    /// secret by overlapping it.
    fn other_secrets<'a>(&'a self, client: &'a OAuth2Spec) -> impl Iterator<Item = &'a String> {
        let current = self.access_token.as_ref().map(|token| &token.value);
        let issued = self.issued_tokens.iter().map(|token| &token.value);
        issued
            .filter(move |token| Some(*token) != current)
            .chain(self.issued_tokens.iter().filter_map(|token| token.rotated.as_ref()))
            .chain(&client.private_key)
            .chain(&client.webhook_secrets)
            .chain(client.secret_params.values())
            .chain(&self.refresh_token)
            .chain(&client.refresh_token)
            .chain(&client.client_secret)
    }

    /// Returns what the host can exchange for a new access token without a user, even if it seems revoked.
    pub(super) fn grant<'a>(&'a self, spec: &'a OAuth2Spec) -> Option<Grant<'a>> {
        if spec.installation_token_url.is_some() {
            spec.installation_id.as_deref().or(self.installation.as_deref()).map(Grant::Installation)
        } else if spec.needs_grant() {
            self.refresh_token.as_deref().map(Grant::RefreshToken)
        } else {
            Some(Grant::Client)
        }
    }

    /// Returns `true` if a refresh can be expected to succeed.
    pub(super) fn can_refresh(&self, spec: &OAuth2Spec) -> bool {
        !self.is_revoked && self.grant(spec).is_some()
    }

    /// Returns the age from which a `401` replaces the access token.
    fn renewable_age(&self, now: Timestamp) -> Duration {
        let is_recent =
            |token: &&AccessToken| token.age(now) < token.lifetime.unwrap_or(DEFAULT_LIFETIME).min(RENEWALS_WINDOW);
        let excess = self.issued_tokens.iter().filter(is_recent).count().saturating_sub(QUICK_RENEWALS_MAX);
        RENEWABLE_AGE_MIN.saturating_mul(2_u32.saturating_pow(excess.try_into().unwrap_or(u32::MAX)))
    }

    /// Returns the time for which this session must stay unchanged before a host refreshes it.
    fn backoff(&self, app_version: Option<u64>) -> Duration {
        let backoff = match self.failures {
            _ if self.phase == Phase::Refreshing => return LEASE,
            0 => return Duration::ZERO,
            // The app has changed since the failure. The operator may have corrected its secret, so there is no reason
            // to wait.
            _ if self.failed_app_version.is_some_and(|failed| app_version > Some(failed)) => Duration::ZERO,
            failures if self.is_revoked => {
                PROBE_INTERVAL_MIN.saturating_mul(2_u32.saturating_pow(failures - 1)).min(PROBE_INTERVAL_MAX)
            }
            // Refusals keep the full backoff, because `REFUSALS_MAX` of them make the grant count as revoked.
            _ if self.refusals > 0 => doubled(self.refusals),
            failures => doubled(failures).min((RETRY_GROWTH * failures).max(RETRY_INTERVAL)),
        };
        backoff.max(self.retry_after.unwrap_or_default().min(RETRY_AFTER_MAX))
    }

    fn after_success(self, id: String, tokens: Tokens, requested_at: Timestamp) -> Self {
        // A provider that repeats a token states its remaining life, and may have rounded that up.
        let is_repeated = self.access_token.is_some_and(|previous| previous.value == tokens.access);
        let lifetime = tokens.lifetime.map(|lifetime| lifetime.saturating_sub(Duration::from_secs(is_repeated.into())));
        // The refresh token that comes with an expired token is kept, and the next refresh backs off.
        let failures = if lifetime == Some(Duration::ZERO) { self.failures.saturating_add(1) } else { 0 };
        let error = "the provider issues tokens that have already expired: if it means that they never do, set \
                     `expiry_pointer` to an empty string";
        let token =
            AccessToken { value: tokens.access, requested_at: requested_at.as_millis(), lifetime, rotated: None };
        let rotated = self.refresh_token.clone().filter(|old| tokens.refresh.as_ref().is_some_and(|new| new != old));
        let mut issued_tokens = self.issued_tokens;
        issued_tokens.retain(|earlier| earlier.value != token.value && !earlier.has_surely_expired(requested_at));
        issued_tokens.insert(0, AccessToken { rotated, ..token.clone() });
        issued_tokens.truncate(ISSUED_TOKENS_MAX);
        Self {
            id,
            refresh_token: tokens.refresh.or(self.refresh_token),
            refresh_lifetime: tokens.refresh_lifetime.or(self.refresh_lifetime),
            installation: tokens.account.or(self.installation),
            access_token: Some(token),
            issued_tokens,
            failures,
            error: if failures >= EXPIRED_TOKENS_MAX { Some(error.to_owned()) } else { None },
            ..Self::default()
        }
    }

    fn after_failure(self, error: &TokenError) -> Self {
        let refusals = if error.cause == Cause::Unexplained { self.refusals.saturating_add(1) } else { 0 };
        let is_revoked = self.is_revoked || error.cause == Cause::Revoked || refusals >= REFUSALS_MAX;
        Self {
            access_token: if is_revoked { None } else { self.access_token },
            phase: Phase::Idle,
            is_revoked,
            failures: if is_revoked == self.is_revoked { self.failures.saturating_add(1) } else { 1 },
            refusals,
            retry_after: error.retry_after,
            error: Some(error.to_string()),
            ..self
        }
    }
}

/// Returns the exponential backoff after a number of failures.
fn doubled(failures: u32) -> Duration {
    Duration::from_secs(1 << failures.min(BACKOFF_EXPONENT_MAX))
}

/// Repeats a token request while the original is still unanswered, one repetition at a time, until one gets tokens.
async fn repeat_request(caller: Caller<'_>, spec: &OAuth2Spec, grant: Grant<'_>) -> Result<Tokens, TokenError> {
    let mut pause = RETRY_INTERVAL;
    loop {
        env::sleep(pause).await;
        let deadline = env::deadline(RETRY_INTERVAL);
        let requested = match oauth::exchange(Caller { deadline, ..caller }, spec, grant).await {
            Err(error) if error.refresh.is_none() => error.retry_after.unwrap_or_default().min(RETRY_AFTER_MAX),
            result => return result,
        };
        pause = requested.max(deadline.saturating_duration_since(env::instant()));
    }
}

/// Whether some host is refreshing a session.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
    #[default]
    Idle,
    Refreshing,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct AccessToken {
    pub(super) value: String,
    /// Unix time in milliseconds.
    requested_at: i64,
    lifetime: Option<Duration>,
    /// In [`Session::issued_tokens`], the refresh token that was replaced when this token was issued. Some providers go
    /// on accepting it, so it is masked too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rotated: Option<String>,
}

impl AccessToken {
    pub(super) fn expires_at(&self) -> Option<Timestamp> {
        Some(Timestamp::from_millis(self.requested_at) + self.lifetime?)
    }

    pub(super) fn is_valid(&self, now: Timestamp) -> bool {
        self.lifetime.is_none_or(|lifetime| self.age(now) < lifetime - (lifetime / 8).min(EXPIRY_MARGIN_MAX))
    }

    /// Returns `true` if the provider no longer accepts the token. Its lifetime may have begun as late as the end of
    /// the token request, and the clocks of hosts differ.
    fn has_surely_expired(&self, now: Timestamp) -> bool {
        let age = self.age(now).saturating_sub(REQUEST_TIMEOUT + CLOCK_TOLERANCE);
        self.lifetime.is_some_and(|lifetime| age > lifetime)
    }

    fn is_due(&self, now: Timestamp) -> bool {
        let lifetime = self.lifetime.unwrap_or(DEFAULT_LIFETIME);
        self.age(now) >= lifetime - (lifetime / 4).min(REFRESH_AHEAD_MAX)
    }

    /// Returns `true` if the token was requested while a clock was ahead, so that its age is unknown.
    fn is_misdated(&self, now: Timestamp) -> bool {
        Timestamp::from_millis(self.requested_at) > now + CLOCK_TOLERANCE
    }

    fn age(&self, now: Timestamp) -> Duration {
        now.since(Timestamp::from_millis(self.requested_at))
    }
}

/// One decrypted version of a credential.
pub(crate) struct ActiveCredential {
    pub(super) document: Document,
    connection: Option<ConnectionId>,
    /// The base URL of this customer's API, if the provider has named one with the grant.
    pub(crate) api_url: Option<Uri>,
    /// Empty while there is no access token.
    pub(crate) rendered: Rendered,
    /// The key that signs requests, in place of a header.
    pub(crate) aws: Option<Arc<AwsKey>>,
    pub(super) rejections: Rejections,
    /// Whether the access token is to be replaced before it is sent again.
    is_rejected: AtomicBool,
    /// Whether this host is refreshing this version.
    is_refreshing: AtomicBool,
}

impl ActiveCredential {
    pub(super) fn new(key: &ResourceKey, document: Document) -> Result<Self, TenantError> {
        let token = document.session.access_token.as_ref().map(|token| token.value.as_str());
        let mut rendered = render(document.effective_spec(), token, &document.variables)?;
        if let Some(client) = document.oauth2() {
            for secret in document.session.other_secrets(client) {
                for spelling in spellings(secret) {
                    rendered.add_secret(spelling);
                }
            }
        }
        if let Some(resolved) = &document.resolved {
            // Secrets are *masked* (overwritten) in this order wherever a response repeats them. The operator's come
            // first. A customer's value that overlaps one of them would otherwise hide it from the search.
            rendered.secrets.sort_by_key(|secret| !resolved.app_secrets.contains(secret));
            // A secret field may be only a part of what is sent, and a response could repeat that part alone.
            for secret in &resolved.secrets {
                rendered.add_secret(secret.clone());
            }
        }
        let aws = match document.effective_spec() {
            CredentialSpec::AwsSigv4(key) => Some(Arc::new(AwsKey::new(key)?)),
            _ => None,
        };
        let api_url = document.revealed.api_url.as_ref().and_then(|url| url.parse().ok());
        let connection =
            document.number.and_then(|number| Some(ConnectionId { app: app_name(key).parse().ok()?, number }));
        Ok(Self {
            connection,
            rejections: Rejections::new(key.clone(), document.session.is_rejected),
            document,
            api_url,
            rendered,
            aws,
            is_rejected: false.into(),
            is_refreshing: false.into(),
        })
    }

    /// Returns `true` if a tenant, or a server that it chose, has named the base URL or a part of it. Such a credential
    /// must not decide where the requests to an operator's destination go.
    pub(crate) fn has_tenant_url(&self) -> bool {
        self.document.is_tenant_defined && (self.api_url.is_some() || !self.rendered.url_suffix.is_empty())
    }

    /// Returns `true` if a tenant has defined it with its API token, and has not only rotated its secrets.
    pub(crate) fn is_tenant_defined(&self) -> bool {
        self.document.is_tenant_defined
    }

    /// Returns `true` if a tenant has chosen its secrets. They may then be any text, so by having them masked the
    /// tenant could edit the responses that flows see.
    pub(crate) fn has_tenant_secrets(&self) -> bool {
        self.document.has_tenant_secrets
    }

    /// Returns the user name and the password of a credential of the type `basic`.
    pub(crate) fn account(&self) -> Option<(String, String)> {
        let CredentialSpec::Basic { username, password } = &self.document.spec else { return None };
        Some((username.clone(), password.clone()))
    }

    /// Returns `true` if this is the key of a form, and `run` is one of its `on_connect` or `on_disconnect` flows. Nobody
    /// can replace the key before that run has ended, so a request that it fails to authenticate is not worth retrying.
    /// Any other run can outlast the phase, and go on with the next key.
    pub(crate) fn is_tried_by(&self, run: WorkItemId) -> bool {
        let is_run_of_phase = self.document.phase.as_ref().is_some_and(|phase| phase.runs().contains(&run));
        is_run_of_phase && !self.document.fields.is_empty() && self.is_unrefreshable()
    }

    pub(crate) fn is_connection(&self) -> bool {
        self.document.is_connection()
    }

    /// Fails if the credential is reserved for other runs than `run`. Until a new grant has been accepted, only the
    /// `on_connect` flows that try it may use it.
    pub(crate) fn check_user(&self, run: Option<WorkItemId>) -> Result<(), Postponement> {
        self.document.check_user(run)
    }

    /// Returns the connection whose grant it is.
    pub(crate) fn connection(&self) -> Option<&ConnectionId> {
        self.connection.as_ref()
    }

    /// Returns `true` if a customer has entered the client secret into a form, so that it is the connection's key.
    fn has_customers_client(&self) -> bool {
        let secret = self.document.oauth2().and_then(|client| client.client_secret.as_ref());
        secret.is_some_and(|secret| self.document.fields.values().any(|field| field == secret))
    }

    /// For a connection, returns the version of its app.
    fn app_version(&self) -> Option<u64> {
        self.document.resolved.as_ref()?.app_version
    }

    /// Stops using the access token.
    pub(crate) fn reject(&self) {
        self.is_rejected.store(true, Ordering::Relaxed);
    }

    fn access_token(&self) -> Option<&AccessToken> {
        if self.is_rejected.load(Ordering::Relaxed) {
            return None;
        }
        self.document.session.access_token.as_ref()
    }
}

/// Returns the postponement for a `problem` that an operator can solve by running `command` for the credential.
fn needs_command(id: &CredentialId, problem: &str, command: &str) -> String {
    format!("{problem}: run forebay {command} {}", id.cli_arguments())
}

impl Credentials {
    /// Returns the decrypted credential, which is cached until it or its app changes.
    pub(super) fn active(&self, entry: &Entry) -> Result<Arc<ActiveCredential>, TenantError> {
        let load = |entry: &Entry| ActiveCredential::new(&entry.resource.key, self.open(entry)?).map(Arc::new);
        let cached = entry.derived(|entry| load(entry).map(RwLock::new))?;
        let active = Arc::clone(&cached.read());
        let Some(version) = active.app_version() else {
            return Ok(active);
        };
        if self.app_entry(app_name(&entry.resource.key))?.resource.version == version {
            return Ok(active);
        }
        let reloaded = load(entry)?;
        *cached.write() = Arc::clone(&reloaded);
        Ok(reloaded)
    }

    /// Returns the base URL that the provider has named with the credential's grant.
    pub(crate) fn api_url(&self, id: &CredentialId) -> Option<Uri> {
        self.active(&*self.resources.get(&id.key())?).ok()?.api_url.clone()
    }

    /// Returns the credential if it can be sent now. Starts a refresh if one is due.
    pub(crate) fn try_use(self: &Arc<Self>, id: &CredentialId) -> Result<Arc<ActiveCredential>, Postponement> {
        let name = &id.name;
        let Some(entry) = self.resources.get(&id.key()) else {
            if self.is_app(name) {
                let message = needs_command(id, &format!("the tenant is not connected to `{name}`"), "connection link");
                return Err(Postponement::missing(message));
            }
            let message = needs_command(id, &format!("credential `{name}` is not set"), "credential set");
            return Err(Postponement::missing(message));
        };
        let active = self.active(&entry)?;
        let document = &active.document;
        let now = self.env.now();
        // This is the app itself, which has no key. Only a connection to it has one.
        if document.spec.form().is_some() {
            return Err(Postponement::missing(format!(
                "the tenant is not connected to `{name}`: give the customer a link"
            )));
        }
        if document.oauth2().is_none() {
            return Ok(active);
        }
        let kind = if document.is_connection() { "connection" } else { "credential" };
        // A token that seems to come from the future is replaced, but only after a while. Otherwise, hosts whose clocks
        // disagree would replace each other's tokens in a tight loop.
        let is_misdated =
            |token: &AccessToken| token.is_misdated(now) && self.resources.unchanged_for(&entry) >= RENEWABLE_AGE_MIN;
        if active.access_token().is_none_or(|token| token.is_due(now) || is_misdated(token)) {
            self.start_refresh(&entry, &active);
        }
        if active.access_token().is_some_and(|token| token.is_valid(now)) {
            // The provider's API URL was refused. The destination's own is no substitute, because it may be that of
            // another customer or region.
            if let Some(refusal) = &document.refusal
                && active.api_url.is_none()
            {
                return Err(Postponement::unusable(format!("{kind} `{name}` is unusable: {refusal}")));
            }
            return Ok(active);
        }
        if document.is_connection() && !document.can_refresh() {
            // A token expires without any write, so the application may not have been notified yet.
            self.report_expiry(&active);
            let message = needs_command(id, &format!("connection `{name}` is rejected"), "connection link");
            return Err(Postponement::rejected(message));
        }
        if !document.can_refresh() {
            let message =
                needs_command(id, &format!("credential `{name}` needs authorization"), "credential authorize");
            return Err(Postponement::rejected(message));
        }
        Err(match &document.session.error {
            Some(error) => Postponement::unusable(format!("{kind} `{name}` is being retried: {error}")),
            None => Postponement { retry_in: REFRESH_WAIT, reason: PostponementReason::Refresh },
        })
    }

    /// Returns `true` if a `401` should replace the credential's access token.
    pub(crate) fn is_renewable(&self, active: &ActiveCredential) -> bool {
        let session = &active.document.session;
        let now = self.env.now();
        let is_old = |token: &AccessToken| token.age(now) >= session.renewable_age(now) || token.is_misdated(now);
        active.document.can_refresh() && session.access_token.as_ref().is_some_and(is_old)
    }

    /// Keeps unused grants alive and watches the connections until `stop` is cancelled, then waits until all new tokens
    /// are saved.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let watch = async { tokio::join!(self.watch_connections(), self.keep_learning()) };
        tokio::join!(self.keep_grants(&stop), stop.run_until_cancelled(watch));
        self.stop_refreshing();
        self.drain().await;
    }

    /// Starts no further refresh. Shutdown calls this early, so that those in flight have most of its timeout.
    pub fn stop_refreshing(&self) {
        self.stopped.cancel();
    }

    /// Waits until the token requests in flight have ended and their tokens are saved, unless the store keeps failing.
    pub async fn finish_requests(&self) {
        _ = tokio::time::timeout_at(env::deadline(REQUEST_TIMEOUT + MARK_AGE_MAX), self.drain()).await;
    }

    pub(crate) async fn drain(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Spawns a refresh, unless it is backing off, is already running, or all delivery is held.
    fn start_refresh(self: &Arc<Self>, entry: &Arc<Entry>, active: &Arc<ActiveCredential>) {
        let session = &active.document.session;
        let has_grant = active.document.oauth2().is_some_and(|spec| session.grant(spec).is_some());
        let is_allowed = has_grant && self.resources.unchanged_for(entry) >= session.backoff(active.app_version());
        // During a hold, the database may be a restored one. A refresh token in it may have been used since.
        if !is_allowed || self.resources.tenants().is_on_hold() {
            return;
        }
        // While the store refuses writes, the host that set the mark can neither renew it nor save its tokens. It gets
        // time to do so before this host takes over.
        if session.phase == Phase::Refreshing && self.resources.store.health().has_failed_within(MARK_AGE_MAX) {
            return;
        }
        // The flag is set last, because only the task below clears it.
        if active.is_refreshing.swap(true, Ordering::Relaxed) {
            return;
        }
        let this = Arc::clone(self);
        let entry = Arc::clone(entry);
        let active = Arc::clone(active);
        let task = async move {
            if let Err(error) = this.refresh(&entry, &active).await {
                tracing::warn!(name = entry.resource.key.name, %error, "failed to refresh an access token");
                env::sleep(STORE_RETRY_INTERVAL).await;
            }
            active.is_refreshing.store(false, Ordering::Relaxed);
        };
        env::spawn_on(&self.runtime, "credential refresh", self.tasks.track_future(task));
    }

    /// Sets the mark, asks the provider for new tokens, and saves the result. Does nothing if another host was faster.
    async fn refresh(&self, entry: &Entry, active: &ActiveCredential) -> Result<(), TenantError> {
        let permit = self.permits.acquire(entry.resource.key.tenant.as_ref(), 1);
        let Some(_permit) = self.stopped.run_until_cancelled(permit).await else { return Ok(()) };
        let Some(spec) = active.document.oauth2() else { return Ok(()) };
        let key = &entry.resource.key;
        let session = &active.document.session;
        let Some(grant) = session.grant(spec) else { return Ok(()) };
        let caller = self.caller(key, &active.document);
        let started_at = self.env.clock.monotonic();
        let mut marked = active.document.clone();
        marked.session.phase = Phase::Refreshing;
        // This drops a token that the API has rejected, so that the other hosts stop sending it too.
        marked.session.access_token = active.access_token().cloned();
        let is_won = self.resources.compare_and_swap(key, entry.resource.version, self.seal(key, &marked)?).await?;
        // If setting the mark was slow, another host could take over before it is renewed, so this host gives up.
        if !is_won || self.env.clock.monotonic() > started_at + MARK_AGE_MAX {
            return Ok(self.resources.sync().await?);
        }
        let requested_at = self.env.now();
        // A slow provider may still be rotating the refresh token, and a second use of it could revoke the grant.
        let may_repeat = session.is_reusable || !matches!(grant, Grant::RefreshToken(_));
        let mut result = tokio::select! {
            biased;
            result = oauth::exchange(caller, spec, grant) => result,
            result = repeat_request(caller, spec, grant), if may_repeat => result,
            never = self.keep_marked(key, &session.id, started_at) => match never {},
        };
        if let Err(error) = &mut result {
            if error.blames_client && active.has_customers_client() {
                // The refused secret is the customer's, so only connecting again can help.
                error.cause = Cause::Revoked;
            } else if !spec.needs_grant() && active.document.fields.is_empty() {
                // The client gets tokens with its own secret or key. There is no grant that a user could give again, so
                // it never counts as revoked.
                error.cause = Cause::Unrelated;
            }
            if !session.is_revoked {
                tracing::error!(name = key.name, tenant = ?key.tenant, %error, "failed to get an access token");
            }
        }
        let response = result.as_ref().ok().map(|tokens| tokens.response.clone());
        let is_reusable = result.as_ref().is_ok_and(|tokens| tokens.refresh.is_none());
        let mut next = self.next_session(marked.session, result, requested_at);
        if response.is_some() {
            next.is_reusable = is_reusable;
        } else {
            next.failed_app_version = active.app_version();
        }
        let failure = if next.is_revoked { "revoked" } else { "failed" };
        let outcome = if response.is_some() { "ok" } else { failure };
        counter!("forebay_credential_refreshes_total", "outcome" => outcome).increment(1);
        self.save_session(key, spec, &session.id, &next, response.as_ref()).await?;
        // This is a write of its own, so that a conflict over the account cannot lose the new refresh token.
        if let Some(response) = &response {
            self.learn_from_refresh(key, &active.document, response).await?;
        }
        Ok(())
    }

    /// Replaces the session `old_id` with `next`, and retries while the store fails. `response` is the token response,
    /// if the refresh has succeeded.
    async fn save_session(
        &self,
        key: &ResourceKey,
        spec: &OAuth2Spec,
        old_id: &str,
        next: &Session,
        response: Option<&Value>,
    ) -> Result<(), TenantError> {
        let save = |document: &mut Document| {
            if document.replace_session(old_id, next)
                && let Some(response) = response
            {
                // The response may name a new API URL, because providers move customers between hosts.
                self.reveal_again(key, spec, document, response);
            }
            Ok(())
        };
        for _ in 1..SAVE_ATTEMPTS_MAX {
            match self.modify(key, &save).await {
                Ok(()) | Err(TenantError::NotFound(_)) => return Ok(()),
                Err(error) => tracing::warn!(name = key.name, %error, "failed to save new tokens; retrying"),
            }
            env::sleep(STORE_RETRY_INTERVAL).await;
        }
        self.modify(key, &save).await
    }

    /// Rewrites the credential unchanged if the session is still marked, so that other hosts see a new version.
    async fn renew_mark(&self, key: &ResourceKey, session_id: &str) -> Result<(), TenantError> {
        self.resources
            .update(key, |entry| {
                let Some(entry) = entry else { return Ok(None) };
                let document: Document = self.keyring.open(entry)?;
                if document.session.id != session_id || document.session.phase != Phase::Refreshing {
                    return Ok(None);
                }
                self.seal(key, &document).map(Some)
            })
            .await
    }

    /// Keeps renewing the mark on a session, which was set at the monotonic time `marked_at`.
    async fn keep_marked(&self, key: &ResourceKey, session_id: &str, mut marked_at: Duration) -> Infallible {
        loop {
            env::sleep(STORE_RETRY_INTERVAL).await;
            let now = self.env.clock.monotonic();
            if now >= marked_at + MARK_AGE_MAX && self.renew_mark(key, session_id).await.is_ok() {
                marked_at = now;
            }
        }
    }

    /// Applies the result of a token request to a session.
    pub(super) fn next_session(
        &self,
        session: Session,
        result: Result<Tokens, TokenError>,
        requested_at: Timestamp,
    ) -> Session {
        match result {
            Ok(tokens) => session.after_success(random_token(&self.env), tokens, requested_at),
            Err(error) if error.refresh.is_some() => {
                let id = random_token(&self.env);
                Session { id, refresh_token: error.refresh.clone(), is_reusable: false, ..session }
                    .after_failure(&error)
            }
            Err(error) => session.after_failure(&error),
        }
    }
}
