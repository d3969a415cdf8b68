//! Applies what an [`Operation`] declares, before its handler runs: limits, authorization and auditing.
//!
//! Invariants (ACC-8):
//! - A request takes its permit only once its body has arrived and it has [waited](Operation::waits), so a client cannot
//!   prolong the hold.
//! - A tenant's request runs to its end even if the client disconnects. The database would go on working for a
//!   cancelled one, which no limit would then count.
//! - Tenants take turns at a few threads for [large](Operation::large) responses, which bounds the memory and the CPU
//!   time spent on building them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Extension, FromRequestParts, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use forebay_core::model::names::TenantName;
use forebay_core::model::redact::quotable;
use forebay_platform::env;
use forebay_platform::quota::Quota;
use forebay_platform::semaphore::{FairPermit, FairSemaphore};
use forebay_store::RequestShares;
use http::request::Parts;
use tokio::time::{timeout, timeout_at};

use crate::AdminOptions;
use crate::access::{AccessControl, denied, guard, reauthenticate};
use crate::audit::{Audit, AuditDetails, RecentReads, check_quota, is_forecast};
use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::extract::{Query, WaitTime, read_json};
use crate::operation::{Class, Content, Operation};
use crate::redact;
use crate::responses::ResponseBudget;
use crate::scope::{self, Caller, Role, Scope};
use crate::waits::{Waits, wait_for_end};

/// Maximum number of concurrent requests of [`Class::Operator`]. Excess requests receive `503`.
pub(crate) const REQUESTS_MAX: usize = 32;
/// The same for [`Class::Application`], whose requests mostly wait for a group commit.
const APPLICATION_REQUESTS_MAX: usize = 128;
/// Time allowed for a JSON body to arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// The limits that the requests of all classes share.
struct Limits {
    responses: ResponseBudget,
    /// Threads for tenants' large responses.
    threads: Arc<FairSemaphore>,
    store: RequestShares,
    waits: Arc<Waits>,
    recent_reads: RecentReads,
}

struct Endpoint {
    operation: Arc<Operation>,
    deps: AdminDeps,
    limits: Arc<Limits>,
}

/// Routes each operation to its handler, behind the checks that it declares.
pub(crate) fn router(
    operations: &[Arc<Operation>],
    deps: &AdminDeps,
    access: &Arc<AccessControl>,
    options: &AdminOptions,
) -> Router<AdminDeps> {
    let store = RequestShares::new(&deps.store);
    let limits = Arc::new(Limits {
        responses: ResponseBudget::new(options.response_bytes_max),
        threads: FairSemaphore::strict((env::cores() / 2).max(2)),
        waits: Arc::new(Waits::new(options.connections_max, store.clone())),
        store,
        recent_reads: RecentReads::default(),
    });
    let operators = Quota::with_reserve(REQUESTS_MAX);
    let applications = Quota::with_reserve(APPLICATION_REQUESTS_MAX);
    operations.iter().fold(Router::new(), |router, operation| {
        let endpoint =
            Arc::new(Endpoint { operation: Arc::clone(operation), deps: deps.clone(), limits: Arc::clone(&limits) });
        let handler = operation.handler.clone();
        let handler = match operation.class {
            Class::Public => handler,
            Class::Operator => handler.route_layer(from_fn_with_state((endpoint, operators.clone()), limit)),
            Class::Application => handler.route_layer(from_fn_with_state((endpoint, applications.clone()), limit)),
            Class::Send => handler
                .route_layer((from_fn_with_state(endpoint, authorize_send), Extension(Arc::clone(&limits.waits)))),
        };
        router.route(operation.path, handler.route_layer(from_fn_with_state((access.clone(), operation.class), guard)))
    })
}

async fn limit(
    State((endpoint, quota)): State<(Arc<Endpoint>, Arc<Quota>)>,
    caller: Caller,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let (mut parts, body) = request.into_parts();
    let body = endpoint.receive(body).await;
    let _turn = if endpoint.operation.waits { endpoint.wait(&caller, &mut parts).await? } else { None };
    let tenant = caller.tenant.clone();
    let request_permit = quota.acquire(tenant.as_ref(), 1).map_err(|_| denied(ApiError::Busy))?;
    let is_large = endpoint.operation.is_large;
    let limits = Arc::clone(&endpoint.limits);
    let deadline = env::deadline(endpoint.operation.timeout);
    let respond = async move {
        let _permit = request_permit;
        let response_permit = endpoint.limits.responses.admit(caller.tenant.as_ref(), &endpoint.operation)?;
        let response = timeout_at(deadline, endpoint.call(&caller, parts, body, next)).await;
        response_permit.attach(response.map_err(|_| ApiError::Timeout)??).await
    };
    let Some(tenant) = tenant else { return respond.await };
    let respond = limits.store.scope(tenant.clone(), Box::pin(respond));
    let task = if is_large {
        let turn =
            timeout_at(deadline, limits.threads.acquire(Some(&tenant), 1)).await.map_err(|_| ApiError::Timeout)?;
        env::spawn_blocking_future(async move {
            let _turn = turn;
            respond.await
        })
    } else {
        env::spawn("tenant request", respond)
    };
    // Joining fails only on panic or runtime shutdown.
    task.await.unwrap_or(Err(ApiError::NotServing))
}

async fn authorize_send(
    State(endpoint): State<Arc<Endpoint>>,
    caller: Caller,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let response_permit = endpoint.limits.responses.admit(caller.tenant.as_ref(), &endpoint.operation)?;
    response_permit.attach(endpoint.call(&caller, parts, Ok((body, Bytes::new())), next).await?).await
}

impl Endpoint {
    /// Waits for the end of the request's run, if it asks for that. Returns its turn to go on.
    async fn wait(self: &Arc<Self>, caller: &Caller, parts: &mut Parts) -> Result<Option<FairPermit>, ApiError> {
        let Self { deps, limits, .. } = &**self;
        // The usual checks follow, and report a bad parameter.
        let query = Query::<WaitTime>::from_request_parts(parts, deps).await;
        let Ok(Some(duration)) = query.and_then(|Query(wait)| wait.duration()) else { return Ok(None) };
        let _waiting = limits.waits.admit(caller)?;
        let endpoint = Arc::clone(self);
        let own_caller = caller.clone();
        let mut own_parts = parts.clone();
        limits.waits.read(caller, async move { endpoint.authorize(&own_caller, &mut own_parts).await }).await?;
        self.check_query(parts)?;
        wait_for_end(deps, scope::run_in_path(deps, parts).await?, duration).await?;
        Ok(Some(limits.waits.turn(caller).await))
    }

    /// Buffers the body if it is JSON. Returns the body for the handler, and the JSON for the audit log.
    async fn receive(&self, body: Body) -> Result<(Body, Bytes), ApiError> {
        let Some(Content::Json { .. }) = self.operation.body else { return Ok((body, Bytes::new())) };
        let late =
            |_| ApiError::Invalid(format!("the request body did not arrive within {} s", BODY_TIMEOUT.as_secs()));
        let json = timeout(BODY_TIMEOUT, read_json(body)).await.map_err(late)??;
        Ok((json.clone().into(), json))
    }

    /// Runs the handler. A bad `body` is reported only to a caller that is authorized.
    async fn call(
        &self,
        caller: &Caller,
        mut parts: Parts,
        body: Result<(Body, Bytes), ApiError>,
        next: Next,
    ) -> Result<Response, ApiError> {
        let Self { operation, deps, .. } = self;
        check_quota(deps, operation, caller).map_err(denied)?;
        let is_read = parts.method.is_safe();
        let authorized = self.authorize(caller, &mut parts).await;
        let (tenant, mut audit) = match (authorized, Audit::new(deps, operation, caller, &parts)) {
            (Ok(tenant), audit) => (tenant, audit),
            (Err(error), Some(audit)) if !is_read && error.code().status_code().is_client_error() => {
                audit.finish(error.code().status_code()).await;
                return Err(error);
            }
            (Err(error), _) => return Err(error),
        };
        let (body, json) = body?;
        let is_forecast = is_forecast(operation, &parts.uri);
        if !is_read
            && !is_forecast
            && let Some(audit) = &mut audit
        {
            audit.begin(tenant.clone(), &json).await?;
        }
        let uri = parts.uri.clone();
        let response = match self.check_arguments(caller, &parts, &json) {
            Ok(()) => redact::callback_urls(caller, next.run(Request::from_parts(parts, body)).await).await,
            Err(error) => error.into_response(),
        };
        let Some(mut audit) = audit else { return Ok(response) };
        let details = response.extensions().get::<AuditDetails>();
        if is_forecast {
            if details.is_none() && response.status().is_success() {
                return Ok(response);
            }
            // It was refused, or shows a part of a journal (ACC-18).
            audit.begin(tenant.clone(), &json).await?;
        }
        if !is_read {
            audit.extend(details);
            audit.finish(response.status()).await;
        } else if response.status().is_success() {
            audit.record_read(tenant, &uri, details, &self.limits.recent_reads).await?;
        }
        Ok(response)
    }

    /// Makes the checks that have to wait for the body.
    fn check_arguments(&self, caller: &Caller, parts: &Parts, json: &[u8]) -> Result<(), ApiError> {
        reauthenticate(&self.deps, caller, &parts.headers)?;
        self.check_query(parts)?;
        self.operation.check_options(caller, parts.uri.query().unwrap_or_default(), json).map_err(denied)
    }

    /// Checks a request, and confines it to the caller's tenant. Returns the tenant that it concerns, if known.
    async fn authorize(&self, caller: &Caller, parts: &mut Parts) -> Result<Option<TenantName>, ApiError> {
        let Self { operation, deps, .. } = self;
        operation.check(caller).map_err(denied)?;
        let changes_connection = operation.role == Some(Role::Connect);
        let needs_tenant = caller.tenant.is_some() || operation.audit.is_some() || changes_connection;
        let tenant = if needs_tenant {
            scope::confine(deps, operation.scope, caller, parts).await.map_err(denied)?
        } else {
            None
        };
        if changes_connection && let Some(tenant) = &tenant {
            scope::check_connector(deps, caller, tenant).map_err(denied)?;
        }
        // The caller may have been admitted only for the runs that applications start. A list selects those itself.
        if operation.limited_role == Some(Role::Send)
            && operation.scope == Scope::Run
            && caller.check(operation.role, operation.scope).is_err()
            && !scope::admits_starter(deps, scope::run_in_path(deps, parts).await?, &parts.method).await?
        {
            let reason = "the role `send` does not allow this for the run: it reads and cancels only runs that the API \
                          has started for a flow in the active pack's `api.flows`, and reads those of connections' \
                          schedules";
            return Err(denied(ApiError::Forbidden(reason.to_owned())));
        }
        Ok(tenant)
    }

    /// Rejects unknown and repeated query parameters.
    fn check_query(&self, parts: &Parts) -> Result<(), ApiError> {
        let mut seen = BTreeSet::new();
        for (name, _) in form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes()) {
            if !self.operation.has_query_parameter(&name) {
                return Err(ApiError::Invalid(format!("unknown parameter `{}`", quotable(&name))));
            }
            if let Some(name) = seen.replace(name) {
                return Err(ApiError::Invalid(format!("duplicate parameter `{name}`")));
            }
        }
        Ok(())
    }
}
