//! Decides whether a tenant may call a destination now, at which base URL and with which credential.
//!
//! The publisher and the executors call [`Tenants::try_access`] before each request. It combines the destination's
//! settings with the tenant's *binding* (its overrides of the URL, credential and rate limit), and returns either an
//! [`Access`] or a [`Postponement`], which says when to ask again. A destination is either *shared*, which means that
//! an operator has defined it for all tenants, or *owned* by one tenant. The credential may be a *connection*: the
//! tokens or key that a customer has given for an *app*, which is an operator's client at a provider. Those are the
//! connection's *grant*. A new grant is first tried by the packs' *connect flows*, and is kept only if they succeed.
//!
//! A tenant can define credentials and destinations of its own through its API token, and is not trusted. Many checks
//! here keep it from sending an operator's secret to a server of its choice, or from redirecting a shared destination.
//!
//! [`Exchange`](crate::Exchange) then uses the [`Access`] to add the credential to each *hop* (the request itself, or a
//! redirect that follows it), and to *mask* the response, which overwrites every copy of a secret with asterisks.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::http::{Hop, Verdict};
use forebay_core::model::account::{AccountError, AccountStamp};
use forebay_core::model::destination::{Destination, HttpTarget, Target};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::message::fold_header;
use forebay_core::model::names::{CredentialName, DestinationName, TenantName};
use forebay_core::model::tenant::TenantState;
use forebay_core::model::url::{self, decode_fully};
use forebay_platform::offload;
use forebay_platform::outbound::AllowHttp2;
use forebay_platform::secrets::Secret;
use forebay_platform::semaphore::FairSemaphore;
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, Uri};
use memchr::memmem;
use metrics::counter;

use crate::credentials::{ActiveCredential, AwsSigner, CredentialId, Credentials, SignError, SignedBody, rebase};
use crate::rate_limiter::Limits;
use crate::{Binding, TenantError, Tenants, Traffic};

/// Longest postponement, and thus the delay before a postponed request notices an operator's change.
const POSTPONEMENT_MAX: Duration = Duration::from_secs(2);
/// Size from which a segment of a base URL's path is taken for a token.
const PATH_TOKEN_BYTES_MIN: usize = 20;

/// Permission to send one request, with its base URL and credential. The default adds nothing to the request.
#[derive(Clone, Default)]
pub struct Access {
    /// The base URL for this tenant. `None` means the destination's own.
    url: Option<Uri>,
    credential: Option<Arc<ActiveCredential>>,
    /// The name of the credential, if it belongs to an account at that app.
    app: Option<CredentialName>,
    signer: Option<Arc<AwsSigner>>,
    /// The secrets that the credential had until recently.
    retired_secrets: Vec<String>,
    /// The webhook secrets that the tenant's flows have registered at the destination. Any response may repeat them.
    route_secrets: Vec<String>,
    /// Whether a tenant has chosen the secrets of the credential for a shared destination. A response that contains one
    /// is then withheld instead of masked (see `must_withhold`).
    pub(crate) has_tenant_secrets: bool,
    /// The destination's idempotency header, if it is shared and a tenant has defined the credential. Such a credential
    /// never sets that header, and replaces none but `authorization`.
    protected_header: Option<HeaderName>,
    /// Whether a `401` should replace the access token.
    is_renewable: bool,
    /// Set if the credential cannot be refreshed, so that its rejections are counted. Nothing else would show that it
    /// has stopped working.
    observer: Option<Arc<Credentials>>,
    /// The tenant's binding for the destination.
    binding: Option<Arc<Binding>>,
    /// The memory for the window buffers that decompressing the response needs, and the tenant whose share of it is
    /// used.
    pub(crate) windows: Option<(Arc<FairSemaphore>, TenantName)>,
}

/// The [`Access`] that masks one response. Unlike a `Cow`, it adds little to the size of every attempt's future.
pub(crate) struct Masking<'a> {
    access: &'a Access,
    /// A copy with further secrets, if the response needs one.
    extended: Option<Box<Access>>,
}

impl Deref for Masking<'_> {
    type Target = Access;

    fn deref(&self) -> &Access {
        self.extended.as_deref().unwrap_or(self.access)
    }
}

/// An instruction to postpone a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Postponement {
    /// Time after which to ask again.
    pub retry_in: Duration,
    /// Why the request has to wait.
    pub reason: PostponementReason,
}

/// Cause of a [`Postponement`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum PostponementReason {
    /// A rate limit has no capacity.
    #[error("waiting for the destination's rate limit")]
    RateLimit,
    /// An access token is being fetched.
    #[error("waiting for a new access token")]
    Refresh,
    /// Only the `on_connect` flows may use a new grant. Unlike the other reasons, this does not apply to all requests.
    #[error("the tenant is connecting, and only its connect flows may use the new grant until they have ended")]
    Connecting,
    /// The object store is busy, and the tenant has its share of transfers with the destination.
    #[error("waiting for the host's object store")]
    ObjectStore,
    /// The credential or binding is missing or unusable. The message says what to do.
    #[error("{0}")]
    Unusable(String),
}

/// A message [requires a binding](Access::REQUIRES_BINDING) that its tenant no longer has.
#[derive(Debug, thiserror::Error)]
#[error("the tenant is not bound to this destination: bind it, then redrive the message")]
pub(crate) struct Unbound;

impl From<TenantError> for Postponement {
    fn from(error: TenantError) -> Self {
        Self::unusable(error.to_string())
    }
}

impl Postponement {
    /// The `retry_in` of [`PostponementReason::Connecting`].
    pub const CONNECTING_WAIT: Duration = Duration::from_secs(1);

    /// Counts this postponement in the metrics.
    pub fn count(&self) {
        counter!("forebay_requests_held_total", "reason" => <&'static str>::from(&self.reason)).increment(1);
    }

    pub(crate) fn unusable(message: String) -> Self {
        Self { retry_in: POSTPONEMENT_MAX, reason: PostponementReason::Unusable(message) }
    }
}

impl Tenants {
    /// Grants one request and counts it against the rate limits, or says when to ask again. Never waits for the
    /// network.
    ///
    /// `run` is the run whose step or read it is. That only matters while the tenant is connecting, when only the runs
    /// of the connect flows may use the new grant.
    ///
    /// # Errors
    ///
    /// A [`Postponement`] if a rate limit, the credential, the binding, the state of the tenant or a hold on all
    /// delivery prevents the request for now.
    pub fn try_access(
        &self,
        run: Option<WorkItemId>,
        tenant: &TenantName,
        destination: &Destination,
        traffic: Traffic,
    ) -> Result<Access, Postponement> {
        let (access, limits) = self.resolve(run, tenant, destination, traffic).inspect_err(Postponement::count)?;
        if let Err(wait) = self.limiter.try_acquire(tenant, &destination.name, traffic, limits) {
            let retry_in = wait.min(POSTPONEMENT_MAX);
            let postponement = Postponement { retry_in, reason: PostponementReason::RateLimit };
            postponement.count();
            return Err(postponement);
        }
        Ok(access)
    }

    /// Returns `true` if the store confirms that there is no binding. This host may not have seen a new one yet.
    pub async fn confirm_unbound(&self, tenant: &TenantName, destination: &DestinationName) -> bool {
        self.resources.sync().await.is_ok() && matches!(self.resources.binding(tenant, destination), Ok(None))
    }

    /// Returns the problem with the credential or binding that postpones the requests of `tenant`, if any.
    pub fn problem(&self, tenant: &TenantName, destination: &Destination) -> Option<String> {
        match self.resolve(None, tenant, destination, Traffic::Messages).err()?.reason {
            PostponementReason::Unusable(message) => Some(message),
            reason @ PostponementReason::Connecting => Some(reason.to_string()),
            PostponementReason::RateLimit | PostponementReason::Refresh | PostponementReason::ObjectStore => None,
        }
    }

    /// Returns the connection that `tenant` needs in order to call `destination`, if it needs one. That may not exist.
    pub fn connection_for(&self, tenant: &TenantName, destination: &Destination) -> Option<CredentialId> {
        destination.http()?;
        let binding = self.resources.binding(tenant, &destination.name).ok()?;
        let id = self.credential_id(tenant, destination, binding.as_deref()).ok()??;
        let is_connection = self.credentials.is_app(&id.name) || self.credentials.is_connection(&id);
        if id.tenant.is_some() && is_connection { Some(id) } else { None }
    }

    /// Makes all checks of [`Self::try_access`] except for the rate limits, which it returns.
    fn resolve(
        &self,
        run: Option<WorkItemId>,
        tenant: &TenantName,
        destination: &Destination,
        traffic: Traffic,
    ) -> Result<(Access, Limits), Postponement> {
        if !destination.name.is_usable_by(tenant) {
            return Err(Postponement::unusable(format!(
                "destination `{}` belongs to another tenant",
                destination.name
            )));
        }
        // An operator can hold all delivery after the database has lost commits or been restored, since messages could
        // then be sent twice. That and an inactive tenant stop only messages and steps. A postponed read would make its
        // flow fail.
        if traffic == Traffic::Messages && self.resources.tenants().is_on_hold() {
            return Err(Postponement::unusable("delivery is held: run forebay rewind --release".to_owned()));
        }
        if traffic == Traffic::Messages
            && let Some(state) = self.resources.tenants().get(tenant).map(|tenant| tenant.state)
            && state != TenantState::Active
        {
            return Err(Postponement::unusable(format!("tenant `{tenant}` is in the state `{state}`")));
        }
        let policy = &destination.access;
        let bound = self.resources.binding(tenant, &destination.name)?;
        let binding = bound.as_deref();
        let rate_limit = binding.and_then(|binding| binding.rate_limit);
        let limits = Limits { tenant: rate_limit.or(policy.rate_limit), total: policy.total_rate_limit };
        let windows = Some((Arc::clone(&self.windows), tenant.clone()));
        // This is a SQL database. All tenants reach it at the operator's URL and with the operator's login (DST-1).
        let Some(target) = destination.http() else {
            if binding.is_some_and(|binding| binding.url.is_some() || binding.credential.is_some()) {
                return Err(Postponement::unusable(
                    "a binding to a database can only have a `rate_limit`: bind it again".to_owned(),
                ));
            }
            self.database_account(destination)?;
            let credential = database_credential(destination).and_then(|id| self.credentials.peek(&id));
            return Ok((Access { credential, binding: bound, ..Access::default() }, limits));
        };
        if bound.is_none() && self.resources.awaits_binding(tenant, &destination.name) {
            return Err(Postponement::unusable(format!(
                "the tenant's binding was removed while messages were pending: run forebay destination bind {} \
                 --tenant {tenant}, with `--url` or `--credential` unless they are to use the destination's own",
                destination.name
            )));
        }
        self.check_signing_secret(destination)?;
        let route_secrets = self.registered_secrets(tenant, &destination.name);
        let Some(id) = self.credential_id(tenant, destination, binding)? else {
            let url = Some(effective_url(target, binding, None));
            return Ok((Access { url, route_secrets, binding: bound, windows, ..Access::default() }, limits));
        };
        let credential = self.credentials.try_use(&id)?;
        credential.check_user(run)?;
        // A connection's token is for the operator's app, so it goes only to a shared destination that names it
        // (APP-8).
        if credential.is_connection() && (destination.name.is_owned() || policy.credential.as_ref() != Some(&id.name)) {
            return Err(misused_connection(&id.name));
        }
        // The destination itself names a credential that an operator has set. If a tenant owns the destination and has
        // chosen that name, it would receive the operator's secret at its own server.
        if !credential.is_tenant_defined() && binding.is_none_or(|own| own.credential.is_none()) {
            self.check_named_by_operator(&destination.name, "credential", id.name.as_str())?;
        }
        // A credential can change the base URL. One that a tenant has defined must not redirect a shared destination
        // that way. A binding's URL is an operator's choice, and takes precedence.
        if credential.has_tenant_url() && !destination.name.is_owned() && binding.is_none_or(|own| own.url.is_none()) {
            return Err(Postponement::unusable(format!(
                "credential `{}` has an `api_url` or `query_param`, or a template's `path` or `query`, which only an \
                 operator may set for a shared destination",
                id.name
            )));
        }
        let url = effective_url(target, binding, credential.api_url.as_ref());
        let is_renewable = self.credentials.is_renewable(&credential);
        let observer = if credential.is_unrefreshable() { Some(Arc::clone(&self.credentials)) } else { None };
        let has_tenant_secrets = credential.has_tenant_secrets() && !destination.name.is_owned();
        let is_restricted = credential.is_tenant_defined() && !destination.name.is_owned();
        let mut access = Access::with_credential(&self.credentials, &id.name, credential, url)?;
        access.protected_header = is_restricted.then(|| target.idempotency_header.clone());
        Ok((
            Access { route_secrets, has_tenant_secrets, is_renewable, observer, binding: bound, windows, ..access },
            limits,
        ))
    }

    /// Checks that a tenant's destination signs with an operator's secret only if an operator has named that there.
    ///
    /// # Errors
    ///
    /// A [`Postponement`] if the tenant has named the secret, and an operator has stored it since (ACC-19).
    pub fn check_signing_secret(&self, destination: &Destination) -> Result<(), Postponement> {
        if let Some(owner) = destination.name.owner()
            && let Some(name) = destination.signing_secret()
            && self.check_own_secret(&owner, name).is_err()
        {
            return self.check_named_by_operator(&destination.name, "secret", name.as_str());
        }
        Ok(())
    }

    /// Fails if a tenant's destination refers to an operator's credential or secret by the tenant's choice.
    fn check_named_by_operator(
        &self,
        destination: &DestinationName,
        key: &str,
        name: &str,
    ) -> Result<(), Postponement> {
        if !destination.is_owned() || self.resources.is_set_by_operator(destination, key, name) {
            return Ok(());
        }
        Err(Postponement::unusable(format!(
            "{key} `{name}` is an operator's, but the tenant has named it: choose another, or have an operator unset \
             the destination's `{key}` and set it again"
        )))
    }

    /// Returns the user name and password with which the host logs in to a SQL destination, if it has a credential.
    ///
    /// # Errors
    ///
    /// Fails unless that is a shared credential of the type `basic`. A tenant's own is never used (DST-1).
    pub fn database_account(&self, destination: &Destination) -> Result<Option<(String, String)>, Postponement> {
        let Some(id) = database_credential(destination) else { return Ok(None) };
        let name = &id.name;
        let account = self.credentials.try_use(&id)?.account();
        account.map(Some).ok_or_else(|| {
            Postponement::unusable(format!(
                "a database needs a user and a password: run forebay credential set {name} --shared basic"
            ))
        })
    }

    /// Returns a number that identifies how a request was authenticated, or `None` if the host has no encryption key.
    ///
    /// It covers the tenant and the destination, the credential, the signing `secrets`, and the URL, which may contain
    /// a key. It is the same on every host, and does not change when a token is refreshed (CRD-23).
    ///
    /// It is stored with a message whose authentication was rejected. Once the next request would have another
    /// fingerprint, someone has replaced the credential, and the message is retried without waiting for its backoff.
    pub fn fingerprint(
        &self,
        tenant: &TenantName,
        destination: &Destination,
        access: &Access,
        secrets: &[Secret],
    ) -> Option<u64> {
        let url = match &destination.target {
            Target::Http(target) => effective_url(target, access.binding.as_deref(), None).to_string(),
            Target::Sql(target) => target.url.clone(),
        };
        let credential = access.credential.as_deref().map(ActiveCredential::definition);
        let secrets = Vec::from_iter(secrets.iter().map(Secret::expose));
        self.keyring.fingerprint(&(tenant.as_str(), destination.name.as_str(), url, credential, secrets))
    }

    /// Returns the [fingerprint](Self::fingerprint) of the next request, or `None` if its credential is not available.
    pub fn next_fingerprint(&self, tenant: &TenantName, destination: &Destination, secrets: &[Secret]) -> Option<u64> {
        let binding = self.resources.binding(tenant, &destination.name).ok()?;
        let id = match &destination.target {
            Target::Http(_) => self.credential_id(tenant, destination, binding.as_deref()).ok()?,
            Target::Sql(_) => database_credential(destination),
        };
        let credential = match id {
            Some(id) => Some(self.credentials.peek(&id)?),
            None => None,
        };
        self.fingerprint(tenant, destination, &Access { credential, binding, ..Access::default() }, secrets)
    }

    /// Returns the base URL at which `tenant` reaches `destination`, unless its binding is unusable.
    pub fn base_url(&self, tenant: &TenantName, destination: &Destination) -> Option<Uri> {
        let binding = self.resources.binding(tenant, &destination.name).ok()?;
        let id = self.credential_id(tenant, destination, binding.as_deref()).ok().flatten();
        let api_url = id.and_then(|id| self.credentials.api_url(&id));
        Some(effective_url(destination.http()?, binding.as_deref(), api_url.as_ref()))
    }

    /// Returns the credential that `tenant` sends to `destination`, which may not exist.
    fn credential_id(
        &self,
        tenant: &TenantName,
        destination: &Destination,
        binding: Option<&Binding>,
    ) -> Result<Option<CredentialId>, Postponement> {
        let policy = &destination.access;
        let own = |name: &CredentialName| CredentialId { tenant: Some(tenant.clone()), name: name.clone() };
        let bound_name = binding.and_then(|binding| binding.credential.as_ref());
        let has_url = binding.is_some_and(|binding| binding.url.is_some());
        // A server that the tenant chose would get the app's token, and could tell a connect flow any account (APP-8).
        if let Some(name) = &policy.credential
            && (has_url || bound_name.is_some_and(|bound| bound != name))
            && self.credentials.is_connection(&own(name))
        {
            return Err(misused_connection(name));
        }
        let Some(name) = bound_name.or(policy.credential.as_ref()) else { return Ok(None) };
        // A binding must neither choose among the shared credentials nor redirect one to its own server.
        let may_share = policy.allow_shared_credential && bound_name.is_none() && !has_url;
        let own = own(name);
        let shared = CredentialId { tenant: None, name: name.clone() };
        // Only an operator can put another credential in the place of a shared one, even if the tenant's is older.
        let is_shared = may_share
            && self.credentials.exists(&shared)
            && (!self.credentials.exists(&own) || self.credentials.is_tenant_defined(&own));
        Ok(Some(if is_shared { shared } else { own }))
    }
}

fn database_credential(destination: &Destination) -> Option<CredentialId> {
    Some(CredentialId { tenant: None, name: destination.access.credential.clone()? })
}

/// Returns the base URL: the binding's, or else the `api_url` that the provider has named, or else the destination's.
fn effective_url(destination: &HttpTarget, binding: Option<&Binding>, api_url: Option<&Uri>) -> Uri {
    if let Some(bound) = binding.and_then(|binding| binding.url.as_ref()) {
        return bound.clone();
    }
    match api_url {
        Some(api_url) => rebase(&destination.url, api_url),
        None => destination.url.clone(),
    }
}

/// Returns `true` if a segment of a path is long, and more than lowercase words.
fn may_be_token(segment: &str) -> bool {
    segment.len() >= PATH_TOKEN_BYTES_MIN
        && segment.bytes().any(|byte| byte.is_ascii_digit() || byte.is_ascii_uppercase())
}

/// Replaces the copies of `secrets` in the first `end` bytes of `body` with asterisks.
fn overwrite<'a>(mut body: Bytes, end: usize, secrets: impl Iterator<Item = &'a str>) -> Bytes {
    for secret in secrets.filter(|secret| secret.len() <= end) {
        // The search takes linear time, even if the server chooses both the token and the body.
        let mut masked = None;
        for start in memmem::find_iter(&body[..end], secret) {
            masked.get_or_insert_with(|| body.to_vec())[start..][..secret.len()].fill(b'*');
        }
        body = masked.map_or(body, Bytes::from);
    }
    body
}

/// Finds the copies of `secret` that are not a part of a longer word. One may follow an escape, such as `%20` or `\n`.
fn find_words(body: &[u8], secret: &str) -> Vec<usize> {
    memmem::find_iter(body, secret).filter(|start| is_whole_word(body, *start, secret.len())).collect()
}

/// Returns `true` if the `length` bytes of `body` at `start` neither continue a word nor are continued by one.
fn is_whole_word(body: &[u8], start: usize, length: usize) -> bool {
    let is_in_word = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    let before = &body[..start];
    let follows_escape = matches!(before, [.., b'%', _, _] | [.., b'\\', _]);
    let begins_word = follows_escape || !before.last().is_some_and(is_in_word);
    begins_word && !body.get(start + length).is_some_and(is_in_word)
}

/// Returns `true` if masking would find a copy of `secret` in `text`.
fn contains_secret(text: &[u8], secret: &str) -> bool {
    if secret.len() >= Access::MASKED_BYTES_MIN {
        return memmem::find(text, secret.as_bytes()).is_some();
    }
    secret.len() >= Access::MASKED_WORD_BYTES_MIN && !find_words(text, secret).is_empty()
}

fn is_in_header_name(headers: &HeaderMap, secret: &str) -> bool {
    let lowercase = secret.to_ascii_lowercase();
    secret.len() >= Access::MASKED_BYTES_MIN && headers.keys().any(|name| name.as_str().contains(&lowercase))
}

fn misused_connection(name: &CredentialName) -> Postponement {
    Postponement::unusable(format!(
        "connection `{name}` only works with a shared destination that has `credential={name}`, and without a binding \
         that sets a URL or another credential"
    ))
}

impl Access {
    /// Header that marks a message as deliverable only while its tenant has a binding (ACC-3). It is never sent.
    ///
    /// A tenant's token may send to a shared destination only through a binding. Its messages get this header, so that
    /// removing the binding also stops those that are still queued.
    pub const REQUIRES_BINDING: &str = "forebay-requires-binding";
    /// Shorter secrets are masked only as whole words, because they would also match parts of ordinary data.
    pub const MASKED_BYTES_MIN: usize = 12;
    /// Shorter values are not masked at all. They protect nothing, like the dummy passwords that some APIs take.
    pub const MASKED_WORD_BYTES_MIN: usize = 4;

    /// Returns the permission to send `credential` below `base`.
    pub(crate) fn with_credential(
        credentials: &Credentials,
        name: &CredentialName,
        credential: Arc<ActiveCredential>,
        base: Uri,
    ) -> Result<Self, Postponement> {
        // As part of the base URL, a secret is protected like the operator's own path and parameters (CRD-3, CRD-9).
        let url = url::join(&base, &credential.rendered.url_suffix).map_err(|_| {
            Postponement::unusable(
                "the credential's `query_param` or `query` cannot be added: remove it from the destination's URL"
                    .to_owned(),
            )
        })?;
        let signer = credentials.signer(name, &credential, &url)?;
        let app = credential.app_account().map(|_| name.clone());
        let retired_secrets = credentials.retired_secrets(&credential);
        Ok(Self { url: Some(url), credential: Some(credential), app, signer, retired_secrets, ..Self::default() })
    }

    /// Checks that a run or message may use the credential (APP-24). Its `stamp` records which of the customer's
    /// accounts the tenant had connected when the work began.
    ///
    /// # Errors
    ///
    /// Fails if the work belongs to an earlier account than the credential, to the disconnection of an earlier grant,
    /// or to a later grant.
    pub fn check_account(&self, stamp: &AccountStamp) -> Result<(), AccountError> {
        match (&self.app, self.credential.as_deref().and_then(ActiveCredential::app_account)) {
            (Some(app), Some(account)) => account.check_use(app, stamp),
            _ => Ok(()),
        }
    }

    /// Also masks `secret` in the response.
    pub fn hide(&mut self, secret: String) {
        self.route_secrets.push(secret);
    }

    /// Returns the access that masks a response with this `status`.
    ///
    /// A long random segment of the base URL's path may be a token, as in a chat's incoming webhook, and error pages
    /// quote the path. It may also be an account's ID, so a successful response keeps it.
    pub(crate) fn for_response(&self, status: StatusCode) -> Masking<'_> {
        let mut extended: Option<Box<Self>> = None;
        if !status.is_success() {
            for segment in self.url.iter().flat_map(|url| url.path().split('/')).filter(|part| may_be_token(part)) {
                extended.get_or_insert_with(|| Box::new(self.clone())).hide(segment.to_owned());
            }
        }
        Masking { access: self, extended }
    }

    /// Builds the request for a hop. Below the base URL, it has the credential's client certificate, and may use
    /// HTTP/2. A hop that `is_outside` has left the base URL, and must carry no part of the credential.
    pub fn request<B>(&self, target: &HttpTarget, hop: Hop, headers: HeaderMap, body: B) -> Request<B> {
        let is_outside = hop.is_outside;
        let mut request = hop.into_request(headers, body);
        if !is_outside && let Some(identity) = self.credential.as_ref().and_then(|own| own.rendered.identity.clone()) {
            request.extensions_mut().insert(identity);
        }
        if !is_outside && target.http2 {
            request.extensions_mut().insert(AllowHttp2);
        }
        request
    }

    /// Returns `true` if the tenant has a binding for the destination.
    pub fn is_bound(&self) -> bool {
        self.binding.is_some()
    }

    /// Returns `true` if the tenant's binding has chosen the base URL.
    pub fn has_bound_url(&self) -> bool {
        self.binding.as_ref().is_some_and(|binding| binding.url.is_some())
    }

    /// Returns `true` if the host adds a credential to the requests below the base URL.
    pub fn has_credential(&self) -> bool {
        self.credential.is_some() || self.signer.is_some()
    }

    /// Returns `true` if the credential has a client certificate.
    pub fn has_certificate(&self) -> bool {
        self.credential.as_ref().is_some_and(|credential| credential.rendered.identity.is_some())
    }

    /// Returns `true` if `run` is a connect or disconnect flow, and uses a key that a customer has entered. A `401` is
    /// then its result, which no retry would change.
    pub fn is_tried_by(&self, run: WorkItemId) -> bool {
        self.credential.as_ref().is_some_and(|credential| credential.is_tried_by(run))
    }

    /// Returns `true` if a disconnect flow has caused the work with this `stamp`, and the grant cannot be refreshed. That
    /// work may use no later grant, so no retry would change a `401`.
    pub fn is_last_grant_for(&self, stamp: &AccountStamp) -> bool {
        let is_disconnecting = self.app.as_ref().is_some_and(|app| stamp.disconnected_grant(app).is_some());
        is_disconnecting && self.credential.as_deref().is_some_and(ActiveCredential::is_unrefreshable)
    }

    /// Returns the tenant's base URL for `destination`.
    pub fn base_url<'a>(&'a self, destination: &'a HttpTarget) -> &'a Uri {
        self.url.as_ref().unwrap_or(&destination.url)
    }

    /// Removes [`Self::REQUIRES_BINDING`], and fails if it was there although the binding is gone.
    pub(crate) fn check_binding(&self, headers: &mut HeaderMap) -> Result<(), Unbound> {
        if headers.remove(Self::REQUIRES_BINDING).is_some() && !self.is_bound() {
            return Err(Unbound);
        }
        Ok(())
    }

    /// Returns `true` if there is a credential, and a server could take the header `name` for it (ACC-12). Names are
    /// compared in their folded form, because some servers do not tell `-`, `_` and `.` apart.
    pub fn is_credential_header(&self, name: &HeaderName) -> bool {
        if self.signer.is_some() {
            return AwsSigner::is_signature_header(name);
        }
        self.headers().iter().any(|(own, _)| {
            let folded = fold_header(name.as_str());
            folded == "authorization" || folded == fold_header(own.as_str())
        })
    }

    /// Adds the credential to a request's headers, in place of any placeholder, such as the dummy key that a flow has
    /// given to a provider's SDK.
    pub(crate) fn authenticate(&self, headers: &mut HeaderMap) {
        if self.headers().is_empty() {
            return;
        }
        if let Some(protected) = &self.protected_header {
            // A tenant has chosen these headers. Apart from `authorization`, they must not replace the operator's.
            for (name, value) in self.headers() {
                let folded = fold_header(name.as_str());
                let is_taken = headers.keys().chain([protected]).any(|other| fold_header(other.as_str()) == folded);
                if folded == "authorization" || !is_taken {
                    headers.insert(name.clone(), value.clone());
                }
            }
            return;
        }
        while let Some(placeholder) = headers.keys().find(|name| self.is_credential_header(name)).cloned() {
            headers.remove(placeholder);
        }
        headers.extend(self.headers().iter().cloned());
    }

    /// Signs a hop if the credential is an AWS key, which may re-encode the hop's URL. The caller must not change the
    /// request afterwards.
    ///
    /// # Errors
    ///
    /// [`SignError`] if the request can never be signed. Do not retry.
    pub fn sign(&self, hop: &mut Hop, headers: &mut HeaderMap, body: SignedBody<'_>) -> Result<(), SignError> {
        match self.signer_for(hop) {
            Some(signer) => signer.sign(hop, headers, body),
            None => Ok(()),
        }
    }

    /// Returns `true` if [`Self::sign`] adds a signature to `hop`.
    pub fn signs(&self, hop: &Hop) -> bool {
        self.signer_for(hop).is_some()
    }

    /// Returns `true` if a streamed body has to be read in advance, because [`Self::sign`] needs its digest.
    pub fn needs_digest(&self, hop: &Hop) -> bool {
        self.signer_for(hop).is_some_and(AwsSigner::needs_digest)
    }

    fn signer_for(&self, hop: &Hop) -> Option<&AwsSigner> {
        if hop.is_outside { None } else { self.signer.as_deref() }
    }

    fn headers(&self) -> &[(HeaderName, HeaderValue)] {
        self.credential.as_ref().map_or(&[], |credential| &credential.rendered.headers)
    }

    /// Returns `true` if `url` contains a secret, whether or not it is percent-encoded. A redirect that would take such
    /// a URL outside the base URL is not followed.
    pub(crate) fn is_disclosed_by(&self, url: &Uri) -> bool {
        let decoded = decode_fully(&url.to_string());
        self.secrets().any(|secret| memmem::find(&decoded, &decode_fully(secret)).is_some())
    }

    /// Calls `work`, which masks `bytes` of a body. Long work is offloaded, and counts against the tenant's share.
    pub(crate) async fn offload_masking<T>(&self, bytes: usize, work: impl FnOnce() -> T) -> T {
        let tenant = self.windows.as_ref().map(|(_, tenant)| tenant);
        offload::compute(tenant, bytes * self.secrets().chain(self.short_secrets()).count(), work).await
    }

    /// Returns how many bytes at the end of an incomplete body may belong to a secret that is not masked yet.
    pub(crate) fn held_bytes(&self) -> usize {
        // `mask_start` ends its search for route secrets early by `partial_bytes_max`, which doubles the unsafe part.
        if self.route_secrets.is_empty() { self.partial_bytes_max() } else { 2 * self.partial_bytes_max() }
    }

    /// Returns the length of the longest incomplete copy of a secret.
    fn partial_bytes_max(&self) -> usize {
        self.secrets().map(|secret| secret.len() - 1).max().unwrap_or(0)
    }

    /// Reports the response to a request with the credential. Returns `true` if it causes a new access token.
    pub(crate) fn report(&self, verdict: Verdict) -> bool {
        if let Some(observer) = &self.observer
            && let Some(credential) = &self.credential
        {
            observer.count_response(credential, verdict);
        }
        let renews = self.is_renewable && matches!(verdict, Verdict::Unauthorized(_));
        if renews && let Some(credential) = &self.credential {
            credential.reject();
        }
        renews
    }

    /// Overwrites verbatim copies of the credential, and of the base URL's query parameters, with asterisks.
    pub(crate) fn mask(&self, body: Bytes) -> Bytes {
        self.mask_words(self.mask_end(body))
    }

    /// Masks the short secrets. This is not applied to the chunks of a stream, because a chunk can end inside a word.
    pub(crate) fn mask_words(&self, mut body: Bytes) -> Bytes {
        for secret in self.short_secrets() {
            let mut masked = None;
            for start in find_words(&body, secret) {
                masked.get_or_insert_with(|| body.to_vec())[start..][..secret.len()].fill(b'*');
            }
            body = masked.map_or(body, Bytes::from);
        }
        body
    }

    /// Like [`Self::held_bytes`], for [`Self::mask_words`].
    pub(crate) fn held_word_bytes(&self) -> usize {
        self.short_secrets().map(str::len).max().unwrap_or(0)
    }

    /// Returns `true` if a flow must not get a response that contains `text`.
    ///
    /// A tenant can choose any text as a secret, such as `payouts_blocked`. Masking that would let it edit what a
    /// shared destination tells the operator's flow, and showing it would break the rule that no guest sees a
    /// credential (CRD-1).
    pub(crate) fn must_withhold(&self, text: &[u8]) -> bool {
        self.has_tenant_secrets && self.own_secrets().any(|secret| contains_secret(text, secret))
    }

    /// Like [`Self::must_withhold`], for response headers.
    pub(crate) fn must_withhold_headers(&self, headers: &HeaderMap) -> bool {
        if !self.has_tenant_secrets {
            return false;
        }
        self.own_secrets().any(|secret| is_in_header_name(headers, secret))
            || headers.values().any(|value| self.must_withhold(value.as_bytes()))
    }

    /// Masks the last chunk of a stream.
    pub(crate) fn mask_end(&self, body: Bytes) -> Bytes {
        let end = body.len();
        overwrite(body, end, self.secrets())
    }

    /// Like [`Self::mask_end`], for the start of a body. Its last [`Self::held_bytes`] are not safe to show yet.
    pub(crate) fn mask_start(&self, body: Bytes) -> Bytes {
        let end = body.len();
        let masked = overwrite(body, end, self.credential_secrets());
        // A copy of the credential may begin in the last bytes, and must still be found once it is complete.
        overwrite(masked, end.saturating_sub(self.partial_bytes_max()), self.route_secrets())
    }

    /// Returns the long secrets in the order in which they are masked.
    ///
    /// Those that a tenant can choose come last. Otherwise, one that overlaps a copy of an operator's secret would hide
    /// that copy from the search, and the asterisks would confirm a guess at the first bytes of the operator's secret.
    fn secrets(&self) -> impl Iterator<Item = &str> {
        self.credential_secrets().chain(self.route_secrets())
    }

    /// Returns the credential, and each `name=value` of the base URL's query. A bare value is not masked,
    /// because it often holds an account ID that responses rightly contain. For the path, see [`Self::for_response`].
    fn credential_secrets(&self) -> impl Iterator<Item = &str> {
        let parameters = self.url.iter().filter_map(Uri::query).flat_map(|query| query.split('&'));
        parameters.chain(self.own_secrets()).filter(|secret| secret.len() >= Self::MASKED_BYTES_MIN)
    }

    /// Returns the secrets of the credential itself, of any length.
    fn own_secrets(&self) -> impl Iterator<Item = &str> {
        let secrets = self.credential.iter().flat_map(|credential| &credential.rendered.secrets);
        let of_signer = self.signer.iter().flat_map(|signer| signer.secrets());
        secrets.chain(of_signer).chain(&self.retired_secrets).map(String::as_str)
    }

    fn short_secrets(&self) -> impl Iterator<Item = &str> {
        let secrets = self.own_secrets().chain(self.route_secrets.iter().map(String::as_str));
        secrets.filter(|secret| (Self::MASKED_WORD_BYTES_MIN..Self::MASKED_BYTES_MIN).contains(&secret.len()))
    }

    fn route_secrets(&self) -> impl Iterator<Item = &str> {
        self.route_secrets.iter().map(String::as_str).filter(|secret| secret.len() >= Self::MASKED_BYTES_MIN)
    }

    /// Converts an absolute `target` to a path below the base URL, if a `template` credential has appended a secret to
    /// the base URL's path.
    ///
    /// A flow never sees that secret. It knows the base URL either without the appended part, or with that part masked,
    /// as in a link to the next page. Both spellings are therefore accepted, as well as the real one.
    pub(crate) fn below_template(&self, target: &str) -> Option<String> {
        let suffix = self.credential.as_ref()?.rendered.url_suffix.split('?').next()?;
        if suffix.is_empty() {
            return None;
        }
        let base = self.url.as_ref()?;
        let target = url::parse(target).ok()?;
        let masked = self.mask(Bytes::copy_from_slice(base.path().as_bytes()));
        let query = base.query().map(|query| format!("?{query}")).unwrap_or_default();
        let paths = [base.path(), str::from_utf8(&masked).ok()?, base.path().strip_suffix(suffix)?];
        paths.into_iter().find_map(|path| {
            url::relative_to(&url::parse(&format!("{}{path}{query}", url::origin(base))).ok()?, &target)
        })
    }

    /// Like [`Access::mask`], for response headers. One with a secret in its name is removed.
    pub(crate) fn mask_headers(&self, headers: &mut HeaderMap) {
        // Names have been converted to lowercase.
        for secret in self.secrets().map(str::to_ascii_lowercase) {
            for name in Vec::from_iter(headers.keys().filter(|name| name.as_str().contains(&secret)).cloned()) {
                headers.remove(name);
            }
        }
        if self.secrets().chain(self.short_secrets()).next().is_some() {
            for value in headers.values_mut() {
                let masked = self.mask(Bytes::copy_from_slice(value.as_bytes()));
                *value = HeaderValue::from_maybe_shared(masked).unwrap_or(HeaderValue::from_static("*"));
            }
        }
    }
}
