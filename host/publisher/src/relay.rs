//! Relayed calls: an application's requests to a tenant's API, with no flow and nothing stored.
//!
//! The manual calls them *direct calls*. They are unrelated to the direct attempts of steps.
//!
//! [`Publisher::relay`] chooses the destination and the connection, the timeline grants a [`RelayPermit`], and
//! [`Relay::send`] obtains the credential and makes the attempt (`attempt`).
//!
//! Invariants:
//! - A call has one attempt. Only a redirect makes the host send another request for it.
//! - A call waits only for what takes a moment: a new access token, or the next request of a rate limit.
//! - The lane learns from a call as it does from a step, and has been told before the caller gets the end of the
//!   response. A caller's next request therefore finds the permit free, and any backoff in force.
//! - Nothing is sent that contains the caller's own token.

mod attempt;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::http::Redirects;
use forebay_core::model::account::{AccountStamp, BindError};
use forebay_core::model::connection::{ConnectionId, ConnectionNumber};
use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::ids::MessageId;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::redact::quotable;
use forebay_core::model::url;
use forebay_platform::env;
use forebay_platform::offload;
use forebay_platform::quota::Permit;
use forebay_platform::secrets::Secret;
use forebay_tenants::{Access, Postponement, PostponementReason, Traffic};
use http::{HeaderMap, Method, StatusCode};
use memchr::memmem;
use tokio::sync::{mpsc, oneshot};

use super::Publisher;
use super::adapter::HttpDestination;
use super::batch::Engine;
use super::claim::{Claim, Route};

/// Longest wait for a new access token.
const REFRESH_WAIT_MAX: Duration = Duration::from_secs(10);
/// A call waits for a rate limit only if that names at most this delay, as it does while it reserves capacity.
const RATE_DELAY_MAX: Duration = Duration::from_millis(250);
/// Longest total of those waits.
const RATE_WAIT_MAX: Duration = Duration::from_secs(2);

/// Whom a call is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RelayTarget {
    /// The tenant whose credential and limits apply.
    pub tenant: TenantName,
    /// The API.
    pub destination: DestinationName,
    /// The name or ID of a connection. `None` stands for the tenant's only one.
    pub connection: Option<String>,
}

/// The request of a call.
pub struct RelayRequest {
    /// HTTP method.
    pub method: Method,
    /// A path and query below the base URL, or an absolute URL.
    pub target: String,
    /// The headers to pass on, none of which may be reserved for the host.
    pub headers: HeaderMap,
    /// The whole body.
    pub body: Bytes,
    /// The redirects to follow.
    pub redirects: Redirects,
    /// The token with which the caller has authenticated to the host.
    pub caller_token: Secret,
}

/// The provider's response, decoded and masked.
pub struct RelayResponse {
    /// Status code.
    pub status: StatusCode,
    /// All of its headers.
    pub headers: HeaderMap,
    /// The origin that has sent it, against which its links are resolved.
    pub origin: String,
    /// Its body.
    pub body: RelayBody,
}

/// The body of a [`RelayResponse`].
pub enum RelayBody {
    /// All of a small body.
    Whole(Bytes),
    /// The parts of a long or slow one. It is complete only if `Ok(None)` has arrived.
    Streamed(mpsc::Receiver<Result<Option<Bytes>, RelayError>>),
}

/// Why a call has no response from the provider. Messages contain no provider data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RelayError {
    /// There is no such destination for the tenant.
    #[error("there is no destination `{0}`")]
    UnknownDestination(DestinationName),
    /// No operator has allowed calls to the destination.
    #[error("{0}")]
    NotAllowed(String),
    /// The call names no connection, and the tenant has several.
    #[error("{0}")]
    Ambiguous(String),
    /// The tenant has no such connection or credential, or not yet.
    #[error("{0}")]
    ConnectionMissing(String),
    /// The provider no longer accepts the tenant's grant or key.
    #[error("{0}")]
    ConnectionRejected(String),
    /// A limit has no room for the call.
    #[error("{reason}")]
    RateLimited {
        /// Which limit it is.
        reason: &'static str,
        /// The least time until it may have room.
        retry_in: Duration,
    },
    /// The tenant's requests to the destination are held.
    #[error("{0}")]
    Paused(String),
    /// The host is starting or stopping.
    #[error("the host is starting or stopping")]
    NotServing,
    /// The request can never be sent.
    #[error("{0}")]
    Invalid(String),
    /// The call has failed, and has changed nothing.
    #[error("{0}")]
    Failed(String),
    /// A write has no complete response, and may have taken effect.
    #[error("the request may have taken effect: {0}")]
    Uncertain(String),
}

impl RelayError {
    /// Returns the error for a call during a pause that the API has asked for.
    pub fn paused_by_api(retry_in: Duration) -> Self {
        Self::RateLimited { reason: "the API has asked for a pause", retry_in }
    }

    fn postponed(reason: PostponementReason, retry_in: Duration) -> Self {
        match reason {
            PostponementReason::Missing(_) | PostponementReason::Connecting => {
                Self::ConnectionMissing(reason.to_string())
            }
            PostponementReason::Rejected(message) => Self::ConnectionRejected(message),
            PostponementReason::RateLimit => {
                Self::RateLimited { reason: "the destination's rate limit has no capacity", retry_in }
            }
            PostponementReason::Refresh | PostponementReason::ObjectStore | PostponementReason::Unusable(_) => {
                Self::Failed(reason.to_string())
            }
        }
    }
}

/// A call's place in its lane and in the host's limit on requests in flight.
pub struct RelayPermit(pub(super) Option<Claim>);

/// A call whose destination and connection are known.
pub struct Relay {
    engine: Arc<Engine>,
    route: Arc<Route>,
    endpoint: EndpointName,
    /// Bound to the connection.
    accounts: AccountStamp,
}

impl Publisher {
    /// Begins a call, from what this host has loaded.
    ///
    /// # Errors
    ///
    /// Fails if the destination or the connection is unknown or unusable, or the tenant's requests are held.
    pub fn relay(&self, target: &RelayTarget) -> Result<Relay, RelayError> {
        let RelayTarget { tenant, destination: name, connection } = target;
        let route = self.engine.routes.get(name).filter(|_| name.is_usable_by(tenant));
        let route = route.ok_or_else(|| RelayError::UnknownDestination(name.clone()))?;
        let refused = |reason: &str| RelayError::NotAllowed(format!("destination `{name}` {reason}"));
        let HttpDestination { tenants, destination, .. } =
            route.adapter.as_http().ok_or_else(|| refused("is not an HTTP API"))?;
        if !destination.http().is_some_and(|target| target.direct_calls) {
            return Err(refused("does not allow direct calls: an operator must set its `direct_calls=true`"));
        }
        // The call would be signed like one of the host's notifications.
        if self.engine.store.messages().notification_destination().as_ref() == Some(name) {
            return Err(refused("is reserved for notifications"));
        }
        if tenants.resources().tenants().postpones_messages(tenant) {
            return Err(RelayError::Paused(format!("tenant `{tenant}` is suspended, or all delivery is held")));
        }

        let mut accounts = AccountStamp::default();
        let app = tenants.app_of(tenant, destination);
        let number = match (tenants.connection_of(tenant, destination, &accounts, connection.as_deref()), connection) {
            (Some(number), _) => number,
            (None, Some(selector)) => {
                let message = format!("the tenant has no connection `{}` for `{name}`", quotable(selector));
                return Err(RelayError::ConnectionMissing(message));
            }
            (None, None) => match &app {
                Some(app) => return Err(RelayError::Ambiguous(BindError::Ambiguous(app.clone()).to_string())),
                None => ConnectionNumber::FIRST,
            },
        };
        if let Some(app) = app {
            accounts.bind_id(&ConnectionId { app, number }).expect("a new stamp has room for a connection");
        }
        if let Some(reason) = tenants.obstacle(tenant, number, destination) {
            return Err(RelayError::postponed(reason, Duration::ZERO));
        }
        let endpoint = EndpointName { tenant: tenant.clone(), destination: name.clone(), connection: number };
        Ok(Relay { engine: Arc::clone(&self.engine), route, endpoint, accounts })
    }
}

impl Relay {
    /// Returns the endpoint whose lane the call takes.
    pub fn endpoint(&self) -> &EndpointName {
        &self.endpoint
    }

    pub(super) fn new_id(&self) -> MessageId {
        MessageId::new(self.engine.env.now(), self.engine.env.id_entropy())
    }

    fn adapter(&self) -> &HttpDestination {
        self.route.adapter.as_http().expect("`Publisher::relay` has checked the adapter")
    }

    /// Makes the call, and returns once the response has begun. `held` is released when the call has ended.
    ///
    /// If the future is dropped, a read is abandoned. A write that has begun goes on until its response, because
    /// closing its connection could leave it half done.
    ///
    /// # Errors
    ///
    /// Only after [`RelayError::Uncertain`] may a write have taken effect.
    pub async fn send(
        self,
        permit: RelayPermit,
        mut request: RelayRequest,
        held: [Permit; 2],
    ) -> Result<RelayResponse, RelayError> {
        self.remove_token(&mut request).await?;
        let profile = self.route.screen.as_ref().map(|screen| (screen, screen.locate(&request.target)));
        let now = self.engine.env.clock.monotonic();
        if let Some(wait) = profile.and_then(|(screen, path)| screen.remaining_pause(&self.endpoint, &path, now)) {
            return Err(RelayError::paused_by_api(wait));
        }
        let access = self.access().await?;
        // A stopping host waits for the writes in flight.
        let writing = (!request.method.is_safe()).then(|| self.engine.risky_writes.token());
        if writing.is_some() && self.engine.risky_writes.is_closed() {
            return Err(RelayError::NotServing);
        }
        let lost = attempt::lost(&request.method, "the host has abandoned the call".to_owned());
        let (sender, response) = oneshot::channel();
        env::spawn("relayed call", async move {
            let _held = (held, writing);
            self.attempt(permit, access, request, sender).await;
        });
        response.await.unwrap_or(Err(lost))
    }

    /// Removes the headers that repeat the caller's token, and fails if the URL or the body does.
    async fn remove_token(&self, request: &mut RelayRequest) -> Result<(), RelayError> {
        let RelayRequest { target, headers, body, caller_token, .. } = request;
        let token = memmem::Finder::new(caller_token.expose());
        let leaking = headers.iter().filter(|(_, value)| token.find(value.as_bytes()).is_some());
        for name in Vec::from_iter(leaking.map(|(name, _)| name.clone())) {
            headers.remove(name);
        }
        let is_in_body = offload::compute(Some(&self.endpoint.tenant), body.len(), || token.find(body).is_some()).await;
        if is_in_body || token.find(target.as_bytes()).is_some() || token.find(&url::decode_fully(target)).is_some() {
            let reason = "the URL or the body contains Forebay's token, which must not reach the provider";
            return Err(RelayError::Invalid(reason.to_owned()));
        }
        Ok(())
    }

    /// Obtains the credential, and counts the call against the rate limits.
    async fn access(&self) -> Result<Access, RelayError> {
        let HttpDestination { tenants, destination, .. } = self.adapter();
        let EndpointName { tenant, connection, .. } = &self.endpoint;
        let refresh_ends_at = env::deadline(REFRESH_WAIT_MAX);
        let mut rate_wait = Duration::ZERO;
        loop {
            let Postponement { retry_in, reason } =
                match tenants.try_access(None, tenant, *connection, destination, Traffic::Messages) {
                    Ok(access) if access.check_account(&self.accounts).is_ok() => return Ok(access),
                    Ok(_) => return Err(RelayError::ConnectionMissing("the connection has ended".to_owned())),
                    Err(postponement) => postponement,
                };
            match reason {
                PostponementReason::Refresh if !env::has_passed(refresh_ends_at) => {}
                PostponementReason::RateLimit if retry_in <= RATE_DELAY_MAX && rate_wait < RATE_WAIT_MAX => {
                    rate_wait += retry_in;
                }
                reason => return Err(RelayError::postponed(reason, retry_in)),
            }
            env::sleep(retry_in).await;
        }
    }
}
