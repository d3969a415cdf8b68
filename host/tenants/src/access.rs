//! Decides whether a tenant may call a destination now, at which base URL and with which credential.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::http::{Hop, Verdict};
use forebay_core::model::destination::Destination;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::message::fold_header;
use forebay_core::model::names::{CredentialName, DestinationName, TenantName};
use forebay_core::model::tenant::TenantState;
use forebay_core::model::url::{self, decode_fully};
use forebay_platform::offload;
use forebay_platform::semaphore::FairSemaphore;
use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use memchr::memmem;
use metrics::counter;

use crate::credentials::{ActiveCredential, AwsSigner, CredentialId, Credentials, SignedBody, rebase};
use crate::rate_limiter::Limits;
use crate::{Binding, TenantError, Tenants, Traffic};

/// Longest hold, and thus the delay before a held request notices an operator's change.
const HOLD_MAX: Duration = Duration::from_secs(2);

/// Permission for one request. The default adds nothing to it.
#[derive(Clone, Default)]
pub struct Access {
    url: Option<Uri>,
    credential: Option<Arc<ActiveCredential>>,
    signer: Option<Arc<AwsSigner>>,
    /// Whether a `401` should replace the access token.
    is_renewable: bool,
    /// Set if the access token cannot be refreshed, so that its rejections are counted.
    observer: Option<Arc<Credentials>>,
    /// Whether the tenant has a binding for the destination.
    is_bound: bool,
    /// The memory for decoding the response, and the tenant whose share of it is used.
    pub(crate) windows: Option<(Arc<FairSemaphore>, TenantName)>,
}

/// An instruction to postpone a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hold {
    /// Time after which to ask again.
    pub retry_in: Duration,
    /// Cause of the hold.
    pub reason: HoldReason,
}

/// Cause of a [`Hold`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum HoldReason {
    /// A rate limit has no capacity.
    #[error("waiting for the destination's rate limit")]
    RateLimit,
    /// An access token is being fetched.
    #[error("waiting for a new access token")]
    Refresh,
    /// The grant is reserved for the connect flows. Unlike the others, this hold does not apply to all requests.
    #[error("the tenant is connecting, and only its connect flows may use the new grant until they have ended")]
    Connecting,
    /// The object store is busy, and the tenant has its share of transfers with the destination.
    #[error("waiting for the host's object store")]
    ObjectStore,
    /// The credential or binding is missing or unusable. The message says what to do.
    #[error("{0}")]
    Unusable(String),
}

impl From<TenantError> for Hold {
    fn from(error: TenantError) -> Self {
        Self::unusable(error.to_string())
    }
}

impl Hold {
    /// The `retry_in` of [`HoldReason::Connecting`].
    pub const CONNECTING_WAIT: Duration = Duration::from_secs(1);

    /// Counts this hold in the metrics.
    pub fn count(&self) {
        counter!("forebay_requests_held_total", "reason" => <&'static str>::from(&self.reason)).increment(1);
    }

    pub(crate) fn unusable(message: String) -> Self {
        Self { retry_in: HOLD_MAX, reason: HoldReason::Unusable(message) }
    }
}

impl Tenants {
    /// Grants one request and counts it against the rate limits, or says when to ask again. Never waits for the network.
    ///
    /// `run` is the run whose step or read it is. That only matters while the tenant is connecting.
    pub fn try_access(
        &self,
        run: Option<WorkItemId>,
        tenant: &TenantName,
        destination: &Destination,
        traffic: Traffic,
    ) -> Result<Access, Hold> {
        let rate_limited = |wait: Duration| Hold { retry_in: wait.min(HOLD_MAX), reason: HoldReason::RateLimit };
        let result = self.resolve(run, tenant, destination, traffic).and_then(|(access, limits)| {
            self.limiter.try_acquire(tenant, &destination.name, traffic, limits).map_err(rate_limited)?;
            Ok(access)
        });
        result.inspect_err(Hold::count)
    }

    /// Returns `true` if the store confirms that there is no binding. This host may not have seen a new one yet.
    pub async fn confirm_unbound(&self, tenant: &TenantName, destination: &DestinationName) -> bool {
        self.resources.sync().await.is_ok() && matches!(self.resources.binding(tenant, destination), Ok(None))
    }

    /// Returns the problem with the credential or binding that holds the requests of `tenant`, if any.
    pub fn problem(&self, tenant: &TenantName, destination: &Destination) -> Option<String> {
        match self.resolve(None, tenant, destination, Traffic::Messages).err()?.reason {
            HoldReason::Unusable(message) => Some(message),
            reason @ HoldReason::Connecting => Some(reason.to_string()),
            HoldReason::RateLimit | HoldReason::Refresh | HoldReason::ObjectStore => None,
        }
    }

    fn resolve(
        &self,
        run: Option<WorkItemId>,
        tenant: &TenantName,
        destination: &Destination,
        traffic: Traffic,
    ) -> Result<(Access, Limits), Hold> {
        if !destination.name.is_usable_by(tenant) {
            return Err(Hold::unusable(format!("destination `{}` belongs to another tenant", destination.name)));
        }
        // Held reads would make their flows fail.
        if traffic == Traffic::Messages && self.resources.tenants().is_on_hold() {
            return Err(Hold::unusable("delivery is held: run forebay rewind --release".to_owned()));
        }
        if traffic == Traffic::Messages
            && let Some(state) = self.resources.tenants().get(tenant).map(|tenant| tenant.state)
            && state != TenantState::Active
        {
            return Err(Hold::unusable(format!("tenant `{tenant}` is in the state `{state}`")));
        }
        let policy = &destination.access;
        let binding = self.resources.binding(tenant, &destination.name)?;
        let binding = binding.as_deref();
        let rate_limit = binding.and_then(|binding| binding.rate_limit);
        let limits = Limits { tenant: rate_limit.or(policy.rate_limit), total: policy.total_rate_limit };
        let windows = Some((Arc::clone(&self.windows), tenant.clone()));
        let access = Access { is_bound: binding.is_some(), windows, ..Access::default() };
        let Some(id) = self.credential_id(tenant, destination, binding)? else {
            return Ok((Access { url: Some(effective_url(destination, binding, None)), ..access }, limits));
        };
        let credential = self.credentials.try_use(&id)?;
        credential.check_user(run)?;
        if credential.is_connection() && (destination.name.is_owned() || policy.credential.as_ref() != Some(&id.name)) {
            return Err(misused_connection(&id.name));
        }
        if credential.has_tenant_url() && !destination.name.is_owned() && binding.is_none_or(|own| own.url.is_none()) {
            return Err(Hold::unusable(format!(
                "credential `{}` has an `api_url` or `query_param`, which only an operator may set for a shared \
                 destination",
                id.name
            )));
        }
        let url = effective_url(destination, binding, credential.api_url.as_ref());
        let is_renewable = self.credentials.is_renewable(&credential);
        let observer = credential.is_unrefreshable().then(|| Arc::clone(&self.credentials));
        // As part of the base URL, a token is protected like the operator's own parameters (CRD-3, CRD-9).
        let url = match &credential.query {
            Some(pair) => with_parameter(&url, pair)?,
            None => url,
        };
        let signer = self.credentials.signer(&id.name, &credential, &url)?;
        Ok((Access { url: Some(url), credential: Some(credential), signer, is_renewable, observer, ..access }, limits))
    }

    /// Returns the base URL at which `tenant` reaches `destination`, unless its binding is unusable.
    pub fn base_url(&self, tenant: &TenantName, destination: &Destination) -> Option<Uri> {
        let binding = self.resources.binding(tenant, &destination.name).ok()?;
        let id = self.credential_id(tenant, destination, binding.as_deref()).ok().flatten();
        let api_url = id.and_then(|id| self.credentials.api_url(&id));
        Some(effective_url(destination, binding.as_deref(), api_url.as_ref()))
    }

    /// Returns the credential that `tenant` sends to `destination`, which may not exist.
    fn credential_id(
        &self,
        tenant: &TenantName,
        destination: &Destination,
        binding: Option<&Binding>,
    ) -> Result<Option<CredentialId>, Hold> {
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
        let is_shared = may_share && !self.credentials.exists(&own) && self.credentials.exists(&shared);
        Ok(Some(if is_shared { shared } else { own }))
    }
}

fn effective_url(destination: &Destination, binding: Option<&Binding>, api_url: Option<&Uri>) -> Uri {
    let bound = binding.and_then(|binding| binding.url.clone());
    bound.or_else(|| Some(rebase(&destination.url, api_url?))).unwrap_or_else(|| destination.url.clone())
}

fn misused_connection(name: &CredentialName) -> Hold {
    Hold::unusable(format!(
        "connection `{name}` only works with a shared destination that has `credential={name}`, and without a binding \
         that sets a URL or another credential"
    ))
}

fn with_parameter(base: &Uri, pair: &str) -> Result<Uri, Hold> {
    url::join(base, &format!("?{pair}")).map_err(|_| {
        Hold::unusable(
            "the credential's `query_param` cannot be added: remove it from the destination's URL".to_owned(),
        )
    })
}

impl Access {
    /// Header that marks a message as deliverable only while its tenant has a binding (ACC-3). It is never sent.
    pub const REQUIRES_BINDING: &str = "forebay-requires-binding";
    /// Shorter secrets are not masked, because they would also match ordinary data.
    pub(crate) const MASKED_BYTES_MIN: usize = 12;

    /// Returns `true` if the tenant has a binding for the destination.
    pub fn is_bound(&self) -> bool {
        self.is_bound
    }

    /// Returns `true` if the host adds a credential to the requests below the base URL.
    pub fn has_credential(&self) -> bool {
        self.credential.is_some() || self.signer.is_some()
    }

    /// Returns the tenant's base URL for `destination`.
    pub fn base_url<'a>(&'a self, destination: &'a Destination) -> &'a Uri {
        self.url.as_ref().unwrap_or(&destination.url)
    }

    /// Removes [`Self::REQUIRES_BINDING`], and fails if it was there although the binding is gone.
    pub(crate) fn check_binding(&self, headers: &mut HeaderMap) -> Result<(), String> {
        if headers.remove(Self::REQUIRES_BINDING).is_some() && !self.is_bound {
            return Err("the tenant is not bound to this destination: bind it, then redrive the message".to_owned());
        }
        Ok(())
    }

    /// Returns `true` if there is a credential, and a server could take the header `name` for it (ACC-12).
    pub fn is_credential_header(&self, name: &HeaderName) -> bool {
        if self.signer.is_some() {
            return AwsSigner::is_signature_header(name);
        }
        self.header().is_some_and(|(own, _)| {
            let folded = fold_header(name.as_str());
            folded == "authorization" || folded == fold_header(own.as_str())
        })
    }

    /// Adds the credential to a request's headers, in place of any placeholder.
    pub(crate) fn authenticate(&self, headers: &mut HeaderMap) {
        let Some((name, value)) = self.header() else { return };
        while let Some(placeholder) = headers.keys().find(|name| self.is_credential_header(name)).cloned() {
            headers.remove(placeholder);
        }
        headers.insert(name, value.clone());
    }

    /// Signs a hop if the credential is a key that does so, and may respell its URL. Nothing may change afterwards.
    ///
    /// The error says why the request can never be sent.
    pub fn sign(&self, hop: &mut Hop, headers: &mut HeaderMap, body: SignedBody<'_>) -> Result<(), String> {
        self.signer_for(hop).map_or(Ok(()), |signer| signer.sign(hop, headers, body))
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
        self.signer.as_deref().filter(|_| !hop.is_outside)
    }

    fn header(&self) -> Option<&(HeaderName, HeaderValue)> {
        self.credential.as_ref()?.header.as_ref()
    }

    /// Returns `true` if `url` contains a secret, whether or not it is percent-encoded.
    pub(crate) fn is_disclosed_by(&self, url: &Uri) -> bool {
        let decoded = decode_fully(&url.to_string());
        self.secrets().any(|secret| memmem::find(&decoded, &decode_fully(secret)).is_some())
    }

    /// Calls `work`, which masks `bytes` of a body. If that takes long, it runs in a turn of the tenant.
    pub(crate) async fn offload_masking<T>(&self, bytes: usize, work: impl FnOnce() -> T) -> T {
        let tenant = self.windows.as_ref().map(|(_, tenant)| tenant);
        offload::compute(tenant, bytes * self.secrets().count(), work).await
    }

    /// Returns the length of the longest secret that is masked.
    pub(crate) fn secret_bytes_max(&self) -> usize {
        self.secrets().map(str::len).max().unwrap_or(0)
    }

    /// Reports the response to a request with the credential. Returns `true` if it causes a new access token.
    pub(crate) fn report(&self, verdict: Verdict) -> bool {
        if let Some((observer, credential)) = self.observer.as_ref().zip(self.credential.as_ref()) {
            observer.count_response(credential, verdict);
        }
        let renews = self.is_renewable && matches!(verdict, Verdict::Unauthorized(_));
        if let Some(credential) = self.credential.as_ref().filter(|_| renews) {
            credential.reject();
        }
        renews
    }

    /// Overwrites verbatim copies of the credential, and of the base URL's query parameters, with asterisks.
    pub(crate) fn mask(&self, mut body: Bytes) -> Bytes {
        let bytes = body.len();
        for secret in self.secrets().filter(|secret| secret.len() <= bytes) {
            // The search takes linear time, even if the server chooses both the token and the body.
            let mut masked = None;
            for start in memmem::find_iter(&body, secret) {
                masked.get_or_insert_with(|| body.to_vec())[start..][..secret.len()].fill(b'*');
            }
            body = masked.map_or(body, Bytes::from);
        }
        body
    }

    /// Returns the credential, and each `name=value` of the base URL's query. A bare value or the path is not masked,
    /// because these often hold an account ID that responses rightly contain.
    fn secrets(&self) -> impl Iterator<Item = &str> {
        let secrets = self.credential.iter().flat_map(|credential| &credential.secrets);
        let secrets = secrets.chain(self.signer.iter().flat_map(|signer| signer.secrets()));
        let parameters = self.url.iter().filter_map(Uri::query).flat_map(|query| query.split('&'));
        parameters.chain(secrets.map(String::as_str)).filter(|secret| secret.len() >= Self::MASKED_BYTES_MIN)
    }

    /// Like [`Access::mask`], for response headers. One with a secret in its name is removed.
    pub(crate) fn mask_headers(&self, headers: &mut HeaderMap) {
        // Names have been converted to lowercase.
        for secret in self.secrets().map(str::to_ascii_lowercase) {
            for name in Vec::from_iter(headers.keys().filter(|name| name.as_str().contains(&secret)).cloned()) {
                headers.remove(name);
            }
        }
        if self.secrets().next().is_some() {
            for value in headers.values_mut() {
                let masked = self.mask(Bytes::copy_from_slice(value.as_bytes()));
                *value = HeaderValue::from_maybe_shared(masked).unwrap_or(HeaderValue::from_static("*"));
            }
        }
    }
}
