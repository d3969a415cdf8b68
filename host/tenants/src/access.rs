//! The permission to send one request to a destination, with its base URL and credential.
//!
//! The publisher and the executors call [`Tenants::try_access`](crate::Tenants::try_access) before each request. It
//! combines the destination's settings with the tenant's binding (`selection`), applies the `checks`, and returns either
//! an [`Access`] or a [`Postponement`], which says when to ask again.
//!
//! [`Exchange`](crate::Exchange) then uses the [`Access`] to add the credential to each hop, and to [mask](masking) the
//! response.

mod checks;
mod fingerprint;
mod masking;
mod postponement;
mod selection;

use std::sync::Arc;

use bytes::Bytes;
use forebay_core::http::{Hop, Verdict, sibling_base};
use forebay_core::model::account::AccountStamp;
use forebay_core::model::connection::{AccountError, ConnectionEntry, ConnectionId};
use forebay_core::model::destination::HttpTarget;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::message::fold_header;
use forebay_core::model::names::{CredentialName, TenantName};
use forebay_core::model::url;
use forebay_platform::outbound::AllowHttp2;
use forebay_platform::semaphore::FairSemaphore;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Uri};

pub(crate) use self::masking::Masking;
pub use self::postponement::{Postponement, PostponementReason};
use crate::Binding;
use crate::credentials::{ActiveCredential, AwsSigner, Credentials, SignError, SignedBody};

/// Permission to send one request, with its base URL and credential. The default adds nothing to the request.
#[derive(Clone, Default)]
pub struct Access {
    /// The base URL for this tenant. `None` means the destination's own.
    url: Option<Uri>,
    credential: Option<Arc<ActiveCredential>>,
    /// Decides which work may use it. `None` unless the tenant has ever connected to the destination's app.
    account: Option<Arc<AccountRule>>,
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

/// Which work may make a request to an app.
enum AccountRule {
    /// That of this connection, whose grant the request has, unless the connection has ended.
    Connection(ConnectionId, ConnectionEntry),
    /// That which is bound to no connection, because another credential stands in for the tenant's former ones.
    Unbound(CredentialName),
}

impl AccountRule {
    fn check(&self, stamp: &AccountStamp) -> Result<(), AccountError> {
        match self {
            Self::Connection(id, entry) => {
                if let Some(owner) = stamp.owner.as_ref().filter(|owner| owner.connection == *id) {
                    entry.check(owner)?;
                }
                if entry.has_ended() || !stamp.permits(id) { Err(AccountError::Changed) } else { Ok(()) }
            }
            Self::Unbound(app) => stamp.bound(app, None).map_or(Ok(()), |_| Err(AccountError::Changed)),
        }
    }
}

/// The result of [`Tenants::early_check`](crate::Tenants::early_check).
pub struct AccountCheck(Arc<AccountRule>);

impl AccountCheck {
    /// Returns an access that [refuses](Access::check_account) the work with this `stamp`, if it may never be sent.
    pub fn refusal(&self, stamp: &AccountStamp) -> Option<Access> {
        let is_refused = self.0.check(stamp) == Err(AccountError::Changed);
        is_refused.then(|| Access { account: Some(Arc::clone(&self.0)), ..Access::default() })
    }
}

/// A message [requires a binding](Access::REQUIRES_BINDING) that its tenant no longer has.
#[derive(Debug, thiserror::Error)]
#[error("the tenant is not bound to this destination: bind it, then redrive the message")]
pub(crate) struct Unbound;

impl Access {
    /// Header that marks a message as deliverable only while its tenant has a binding. It is never sent.
    ///
    /// A tenant's token may send to a shared destination only through a binding. Its messages get this header, so that
    /// removing the binding also stops those that are still queued.
    pub const REQUIRES_BINDING: &str = "forebay-requires-binding";

    /// Returns the permission to send `credential` below `base`.
    pub(crate) fn with_credential(
        credentials: &Credentials,
        name: &CredentialName,
        credential: Arc<ActiveCredential>,
        base: Uri,
    ) -> Result<Self, Postponement> {
        // As part of the base URL, a secret is protected like the operator's own path and parameters.
        let url = url::join(&base, &credential.rendered.url_suffix).map_err(|_| {
            Postponement::unusable(
                "the credential's `query_param` or `query` cannot be added: remove it from the destination's URL"
                    .to_owned(),
            )
        })?;
        let signer = credentials.signer(name, &credential, &url)?;
        let retired_secrets = credentials.retired_secrets(&credential);
        Ok(Self { url: Some(url), credential: Some(credential), signer, retired_secrets, ..Self::default() })
    }

    /// Checks that the run or message with this `stamp` may use the credential.
    ///
    /// # Errors
    ///
    /// See [`AccountError`].
    pub fn check_account(&self, stamp: &AccountStamp) -> Result<(), AccountError> {
        self.account.as_ref().map_or(Ok(()), |rule| rule.check(stamp))
    }

    /// Returns the connection whose grant this is.
    pub fn connection(&self) -> Option<&ConnectionId> {
        self.credential.as_ref()?.connection()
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

    /// Returns `true` if the API keeps rejecting a credential that cannot be refreshed.
    pub fn is_rejected(&self) -> bool {
        self.observer.is_some() && self.credential.as_deref().is_some_and(ActiveCredential::is_rejected)
    }

    /// Makes the origin of `target` the base URL if that is one of the API's other hosts. Returns `true` if `target` is
    /// then below the base URL, which a path always is.
    ///
    /// The sender chooses `target`, so a pattern with a wildcard does not count: it may cover other customers' servers.
    /// Neither do the hosts of a destination whose URL the tenant does not use.
    pub fn reach(&mut self, destination: &HttpTarget, target: &str) -> bool {
        if !url::is_absolute(target) || self.below_template(target).is_some() {
            return true;
        }
        let Ok(target) = url::parse(target) else { return false };
        let base = self.base_url(destination);
        if url::relative_to(base, &target).is_some() {
            return true;
        }
        let is_listed = url::is_same_origin(base, &destination.url)
            && destination.redirect_hosts.iter().any(|pattern| pattern.is_one_host() && pattern.matches(&target));
        let other = if is_listed { sibling_base(base, &target) } else { None };
        let Some(other) = other.filter(|other| url::relative_to(other, &target).is_some()) else { return false };
        self.url = Some(other);
        true
    }

    /// Returns `true` if `run` is a connect or disconnect flow, and uses a key that a customer has entered. A `401` is
    /// then its result, which no retry would change.
    pub fn is_tried_by(&self, run: WorkItemId) -> bool {
        self.credential.as_ref().is_some_and(|credential| credential.is_tried_by(run))
    }

    /// Returns `true` if a disconnect flow has caused the work with this `stamp`, and the grant cannot be refreshed. That
    /// work may use no later grant, so no retry would change a `401`.
    pub fn is_last_grant_for(&self, stamp: &AccountStamp) -> bool {
        let is_disconnecting = stamp
            .owner
            .as_ref()
            .is_some_and(|owner| owner.is_disconnecting && self.connection() == Some(&owner.connection));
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

    /// Returns `true` if there is a credential, and a server could take the header `name` for it. Names are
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
}
