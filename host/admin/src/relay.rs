//! Direct calls: an application's requests to a tenant's API, which the host relays with the tenant's credential.
//!
//! They have any method, path, query and body, so they are no [`Operation`](crate::operation::Operation). [`intercept`]
//! recognizes them by their `address`, checks the caller and hands them to [`forebay_publisher::relay`]. `headers`
//! decides what crosses the host in each direction, and `audit_queue` records the calls.
//!
//! Invariants:
//! - Every response has either [`headers::ERROR`], if the host itself answers, or else [`headers::RELAYED`].
//! - A tenant's token is refused: a call has all of the access that the customer has granted to the operator's app.
//! - Nothing is sent until the call's audit entry is durable.

mod address;
mod audit_queue;
mod headers;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Extension, Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use forebay_api::AuditEntry;
use forebay_core::model::ids::AuditId;
use forebay_core::model::message::BODY_BYTES_MAX;
use forebay_core::model::names::TenantName;
use forebay_core::model::redact::quotable;
use forebay_platform::env;
use forebay_platform::listener::{Connection, Streaming};
use forebay_platform::quota::{Permit, Quota};
use forebay_publisher::relay::{Relay, RelayBody, RelayError, RelayRequest, RelayResponse, RelayTarget};
use futures_util::stream;
use http::request::Parts;
use http::{HeaderValue, Method, header};
use http_body_util::BodyExt;
use metrics::{Gauge, counter, describe_counter};
use serde_json::Map;
use tokio::time::timeout_at;

use self::address::{Address, Key};
pub(crate) use self::audit_queue::AuditQueue;
use self::audit_queue::OpenEntry;
use crate::AdminOptions;
use crate::access::{AccessControl, denied, reauthenticate};
use crate::deps::{AdminDeps, Services};
use crate::error::ApiError;
use crate::error_codes::{self, Code};
use crate::operation::Class;
use crate::responses::ResponseBudget;
use crate::scope::{Caller, Role, Scope};

const CALLS: &str = "forebay_direct_calls_total";

/// Time allowed for a request body to arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// Longest wait for the changes of other hosts, before a call is refused.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);

// Most of these are a `424`, which vendors' clients neither retry nor take for a missing resource. Stripe's repeats a
// `409` or a `5xx`, and Octokit's pagination takes a `409` for an empty list.
const UNKNOWN_TENANT: Code = code(424, "unknown_tenant");
const UNKNOWN_DESTINATION: Code = code(424, "unknown_destination");
const CONNECTION_AMBIGUOUS: Code = code(424, "connection_ambiguous");
const CONNECTION_MISSING: Code = code(424, "connection_missing");
const CONNECTION_REJECTED: Code = code(424, "connection_rejected");
const OUTCOME_UNKNOWN: Code = code(424, "outcome_unknown");
const RATE_LIMITED: Code = code(429, "rate_limited");
const REQUEST_FAILED: Code = code(502, "request_failed");
const PAUSED: Code = code(503, "paused");

/// Returns a code that the OpenAPI document does not list.
const fn code(status: u16, name: &'static str) -> Code {
    Code { name, status, description: "" }
}

pub(crate) fn describe() {
    describe_counter!(CALLS, "Direct calls with a valid token: `relayed`, or the code of the host's error");
}

/// The state of [`intercept`].
pub(crate) struct RelayEndpoint {
    deps: AdminDeps,
    access: Arc<AccessControl>,
    /// The calls in progress. They get half of the applications' connections, so that slow APIs leave room for sends.
    calls: Arc<Quota>,
    memory: ResponseBudget,
    /// That of the listener.
    scheme: &'static str,
    audit: Arc<AuditQueue>,
}

/// An error of the host, with the time after which a retry may succeed if that is known.
struct Refusal(ApiError, Option<Duration>);

impl From<ApiError> for Refusal {
    fn from(error: ApiError) -> Self {
        Self(error, None)
    }
}

impl From<RelayError> for Refusal {
    fn from(error: RelayError) -> Self {
        let code = match error {
            RelayError::RateLimited { reason, retry_in } => {
                return Self(ApiError::new(RATE_LIMITED, reason), Some(retry_in));
            }
            RelayError::UnknownDestination(_) => UNKNOWN_DESTINATION,
            RelayError::NotAllowed(_) => error_codes::FORBIDDEN,
            RelayError::Ambiguous(_) => CONNECTION_AMBIGUOUS,
            RelayError::ConnectionMissing(_) => CONNECTION_MISSING,
            RelayError::ConnectionRejected(_) => CONNECTION_REJECTED,
            RelayError::Paused(_) => PAUSED,
            RelayError::NotServing => error_codes::NOT_SERVING,
            RelayError::Invalid(_) => error_codes::INVALID,
            RelayError::Failed(_) => REQUEST_FAILED,
            RelayError::Uncertain(_) => OUTCOME_UNKNOWN,
        };
        ApiError::new(code, error.to_string()).into()
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let Self(error, retry_in) = self;
        let code = HeaderValue::from_static(error.code().name);
        let mut response = error.into_response();
        response.headers_mut().insert(headers::ERROR, code);
        if let Some(delay) = retry_in {
            let seconds = delay.as_secs() + u64::from(delay.subsec_nanos() > 0);
            response.headers_mut().insert(header::RETRY_AFTER, seconds.max(1).into());
        }
        response
    }
}

/// Middleware that answers direct calls, and passes any other request on.
pub(crate) async fn intercept(
    State(endpoint): State<Arc<RelayEndpoint>>,
    Extension(connection): Extension<Arc<Connection>>,
    request: Request,
    next: Next,
) -> Response {
    match Key::of_call(request.uri(), request.headers()) {
        Some(key) => Box::pin(endpoint.serve(&connection, key, request)).await.into_response(),
        None => next.run(request).await,
    }
}

impl RelayEndpoint {
    pub(crate) fn new(
        deps: &AdminDeps,
        access: &Arc<AccessControl>,
        options: &AdminOptions,
        memory: ResponseBudget,
        scheme: &'static str,
        audit: Arc<AuditQueue>,
    ) -> Arc<Self> {
        let calls = Quota::new(options.connections_max / 2, Gauge::noop());
        Arc::new(Self { deps: deps.clone(), access: Arc::clone(access), calls, memory, scheme, audit })
    }

    /// Authenticates and audits a call, and makes it.
    async fn serve(&self, connection: &Arc<Connection>, key: Key, request: Request) -> Result<Response, Refusal> {
        let (mut parts, body) = request.into_parts();
        key.write_as_bearer(&mut parts.headers);
        let caller = self.access.admit(Class::Send, connection, &parts.headers).await?.ok_or(ApiError::Unauthorized)?;
        let result = async {
            // This precedes the audit entry, which no quota would charge to the tenant.
            caller.require_host("make direct calls").map_err(denied)?;
            let address = Address::parse(&parts.uri, key)?;
            let entry = self.audit.begin(self.audit_entry(&caller, connection, &parts.method, &address.target))?;
            let result = self.call(&caller, &entry, connection, &address, &parts, body).await;
            match &result {
                Ok(response) => entry.finish(response.status().as_u16(), None),
                Err(Refusal(error, _)) => entry.finish(error.code().status, Some(error.code().name)),
            }
            result
        }
        .await;
        let outcome = result.as_ref().map_or_else(|Refusal(error, _)| error.code().name, |_| "relayed");
        counter!(CALLS, "outcome" => outcome).increment(1);
        result
    }

    /// Returns an entry without the request's path, query, headers or body.
    fn audit_entry(&self, caller: &Caller, connection: &Connection, method: &Method, to: &RelayTarget) -> AuditEntry {
        let at = self.deps.env.now();
        let mut details = Map::from_iter([("method".to_owned(), quotable(method.as_str()).into())]);
        details.extend(to.connection.as_deref().map(|name| ("connection".to_owned(), quotable(name).into())));
        AuditEntry {
            id: AuditId::new(at, self.deps.env.id_entropy()),
            at,
            actor: caller.name.clone(),
            address: connection.peer().ip().to_string(),
            operation: "direct_call".to_owned(),
            path: format!("/{}{}/{}", address::PREFIX, to.tenant, to.destination),
            tenant: Some(to.tenant.clone()),
            details,
            status: None,
        }
    }

    async fn call(
        &self,
        caller: &Caller,
        entry: &OpenEntry<'_>,
        connection: &Arc<Connection>,
        address: &Address,
        parts: &Parts,
        body: Body,
    ) -> Result<Response, Refusal> {
        let services = self.deps.services()?;
        let tenant = &address.target.tenant;
        authorize(&services, caller, tenant).map_err(denied)?;
        if matches!(parts.method, Method::CONNECT | Method::TRACE) {
            return Err(ApiError::new(error_codes::METHOD_NOT_ALLOWED, "a direct call cannot have this method").into());
        }
        let slot = self.calls.acquire(Some(tenant), 1).map_err(|_| {
            let reason = "the tenant has its share of the host's direct calls in progress";
            RelayError::RateLimited { reason, retry_in: Duration::ZERO }
        })?;
        let (body, memory) = self.read_body(tenant, body).await?;
        entry.until_durable().await?;
        // The body and the entry may have taken long, so everything that can be revoked is checked after them.
        reauthenticate(&self.deps, caller, &parts.headers)?;
        let relay = self.find(&services, &address.target).await?;
        let request = RelayRequest {
            method: parts.method.clone(),
            target: address.path.clone(),
            headers: headers::to_provider(&parts.headers),
            body,
            redirects: headers::redirects(&parts.headers)?,
            caller_token: address.token.clone(),
        };
        let permit = services.timeline.admit_relayed(&relay, &request, || self.deps.env.now()).await?;
        let RelayResponse { status, headers, origin, body } = relay.send(permit, request, [slot, memory]).await?;

        let mut response = Response::new(into_body(body, connection.begin_stream()));
        let base = format!("{}{}", headers::own_url(&parts.headers, self.scheme), address.base);
        *response.status_mut() = status;
        *response.headers_mut() = headers::to_caller(&headers, &parts.method, status, &origin, &base);
        Ok(response)
    }

    /// Finds the destination and the connection, even if another host has only just stored them.
    async fn find(&self, services: &Services, target: &RelayTarget) -> Result<Relay, Refusal> {
        let tenant = &target.tenant;
        if services.supervisor.serves(tenant)
            && let Ok(relay) = services.publisher.relay(target)
        {
            return Ok(relay);
        }
        // If the database is away, what this host knows gives the better error.
        drop(timeout_at(env::deadline(SYNC_TIMEOUT), services.destinations.latest(&services.publisher)).await);
        if !services.supervisor.serves(tenant) {
            return Err(ApiError::new(UNKNOWN_TENANT, format!("there is no tenant `{tenant}`")).into());
        }
        self.deps.check_enabled(tenant)?;
        Ok(services.publisher.relay(target)?)
    }

    /// Buffers a body within the tenant's share of memory. A redirect or a signature may need all of it.
    async fn read_body(&self, tenant: &TenantName, mut body: Body) -> Result<(Bytes, Permit), ApiError> {
        let (mut memory, bytes_max) = self.memory.buffer(tenant);
        let bytes_max = bytes_max.min(BODY_BYTES_MAX);
        let mut reserve = |bytes: usize| match bytes {
            _ if bytes > bytes_max => Err(ApiError::TooLarge(bytes_max)),
            _ => memory.grow_to(bytes).map_err(|_| denied(ApiError::Busy)),
        };
        let incomplete = || ApiError::new(error_codes::INCOMPLETE_BODY, "the request body was cut short or too slow");
        let declared = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        reserve(declared)?;
        let mut bytes = Vec::with_capacity(declared);
        let deadline = env::deadline(BODY_TIMEOUT);
        while let Some(frame) = timeout_at(deadline, body.frame()).await.map_err(|_| incomplete())? {
            let data = frame.map_err(|_| incomplete())?.into_data().unwrap_or_default();
            reserve(bytes.len() + data.len())?;
            bytes.extend_from_slice(&data);
        }
        Ok((bytes.into(), memory))
    }
}

fn authorize(services: &Services, caller: &Caller, tenant: &TenantName) -> Result<(), ApiError> {
    caller.check(Some(Role::Application), Scope::Host)?;
    let has_role = |role| caller.has_role_in(services.resources().tenants(), tenant, role);
    if has_role(Role::Send) && has_role(Role::Connect) {
        return Ok(());
    }
    Err(ApiError::Forbidden(format!(
        "tenant `{tenant}` is in the host's configuration, where the role `application` does not apply. To use it \
         anyway, create the token with `--role application,send,connect`"
    )))
}

/// Converts a body. One that is incomplete fails, which closes the connection without the last chunk.
fn into_body(body: RelayBody, streaming: Streaming) -> Body {
    match body {
        RelayBody::Whole(bytes) => bytes.into(),
        RelayBody::Streamed(parts) => {
            Body::from_stream(stream::try_unfold((parts, streaming), |(mut parts, streaming)| async move {
                let part = parts.recv().await.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?;
                Ok::<_, io::Error>(part.map_err(io::Error::other)?.map(|part| (part, (parts, streaming))))
            }))
        }
    }
}
