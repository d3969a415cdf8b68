//! The middleware that applies what an [`Operation`] declares around its handler: limits, authorization and auditing.
//!
//! `access` has already authenticated the request. [`limit`] then receives its body, waits for the end of a run if it
//! asks for that, and takes its permits. [`Endpoint::call`] authorizes it, records it in the audit log and runs the
//! handler. Requests of [`Class::Send`] go through [`authorize_send`] instead of [`limit`], because their handlers
//! apply intake's limits. Those requests are an application's messages, signals and starts of flows. A *tenant's
//! request* is one whose token is limited to a tenant.
//!
//! Invariants:
//! - A request takes its permit only once its body has arrived and it has [waited](Operation::waits), so a slow client
//!   cannot occupy a permit.
//! - A tenant's request runs to its end even if the client disconnects. The database would go on working for a
//!   cancelled request, which no limit would then count.
//! - Tenants share a few threads for [large](Operation::large) responses, which bounds the memory and the CPU time
//!   spent on building them.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Extension, FromRequestParts, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use forebay_core::model::names::TenantName;
use forebay_platform::env;
use forebay_platform::quota::Quota;
use forebay_platform::semaphore::{FairPermit, FairSemaphore};
use forebay_store::RequestShares;
use http::request::Parts;
use tokio::time::{timeout, timeout_at};

use crate::AdminOptions;
use crate::access::{AccessControl, denied, guard, reauthenticate};
use crate::audit::{Audit, AuditDetails, RecentReads, check_quota, is_unaudited_dry_run};
use crate::confinement;
use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::extract::{Query, WaitTime, check_query, read_json};
use crate::operation::{Class, Content, Operation};
use crate::responses::ResponseBudget;
use crate::scope::{Caller, Role, Scope};
use crate::waits::{Waits, wait_for_end};
use crate::{redact, run_access};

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
    /// Each tenant's share of the database.
    store: RequestShares,
    waits: Arc<Waits>,
    recent_reads: RecentReads,
}

/// The state of the middleware of one operation.
struct Endpoint {
    operation: Arc<Operation>,
    deps: AdminDeps,
    limits: Arc<Limits>,
}

/// A request body that is ready for the handler.
struct ReceivedBody {
    body: Body,
    /// A copy for the audit log and the checks of options. It is empty unless the body is JSON and has been buffered.
    json: Bytes,
}

impl ReceivedBody {
    /// Wraps a body that the handler reads by itself.
    fn unbuffered(body: Body) -> Self {
        Self { body, json: Bytes::new() }
    }
}

/// Routes each operation to its handler, behind the checks that it declares.
pub(crate) fn router(
    operations: &[Arc<Operation>],
    deps: &AdminDeps,
    access: &Arc<AccessControl>,
    options: &AdminOptions,
    responses: ResponseBudget,
) -> Router<AdminDeps> {
    let store = RequestShares::new(&deps.store);
    let limits = Arc::new(Limits {
        responses,
        threads: FairSemaphore::strict((env::cores() / 2).max(2)),
        waits: Arc::new(Waits::new(options.connections_max, store.clone())),
        store,
        recent_reads: RecentReads::default(),
    });
    // The reserve is for callers without a tenant, so that tenants cannot lock out operators.
    let operators = Quota::with_reserve(REQUESTS_MAX);
    let applications = Quota::with_reserve(APPLICATION_REQUESTS_MAX);
    let mut router = Router::new();
    for operation in operations {
        let endpoint =
            Arc::new(Endpoint { operation: Arc::clone(operation), deps: deps.clone(), limits: Arc::clone(&limits) });
        let handler = operation.handler.clone();
        let handler = match operation.class {
            Class::Public => handler,
            Class::Operator => handler.route_layer((
                from_fn_with_state((endpoint, operators.clone()), limit),
                Extension(Arc::clone(&limits.waits)),
            )),
            Class::Application => handler.route_layer(from_fn_with_state((endpoint, applications.clone()), limit)),
            Class::Send => handler
                .route_layer((from_fn_with_state(endpoint, authorize_send), Extension(Arc::clone(&limits.waits)))),
        };
        // The layer that is added last runs first.
        let handler = handler.route_layer(from_fn_with_state((access.clone(), operation.class), guard));
        router = router.route(operation.path, handler);
    }
    router
}

/// Middleware that runs a request within `quota`, which limits the concurrent requests of its class, and within the
/// operation's timeout.
async fn limit(
    State((endpoint, quota)): State<(Arc<Endpoint>, Arc<Quota>)>,
    caller: Caller,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let (mut parts, body) = request.into_parts();
    let body = endpoint.receive(body).await;
    let _read_slot = if endpoint.operation.waits { endpoint.wait(&caller, &mut parts).await? } else { None };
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
    // The remaining limits only keep tenants from crowding out others.
    let Some(tenant) = tenant else { return respond.await };
    // A tenant's request gets a task of its own, so that a disconnect does not cancel it. The scope makes all of its
    // store calls count against the tenant's share of the database.
    let respond = limits.store.scope(tenant.clone(), Box::pin(respond));
    let task = if is_large {
        let thread_slot =
            timeout_at(deadline, limits.threads.acquire(Some(&tenant), 1)).await.map_err(|_| ApiError::Timeout)?;
        env::spawn_blocking_future(async move {
            let _thread_slot = thread_slot;
            respond.await
        })
    } else {
        env::spawn("tenant request", respond)
    };
    // Joining fails only on panic or runtime shutdown.
    task.await.unwrap_or(Err(ApiError::NotServing))
}

/// Middleware for [`Class::Send`]. It leaves the body unread, and limits only the memory of the response.
async fn authorize_send(
    State(endpoint): State<Arc<Endpoint>>,
    caller: Caller,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let response_permit = endpoint.limits.responses.admit(caller.tenant.as_ref(), &endpoint.operation)?;
    response_permit.attach(endpoint.call(&caller, parts, Ok(ReceivedBody::unbuffered(body)), next).await?).await
}

impl Endpoint {
    /// Waits for the end of the run `{id}`, if the request has a `wait_ms`. Returns the slot in which the handler may
    /// then read the run (see `waits`), or `None` if the request has not waited.
    async fn wait(self: &Arc<Self>, caller: &Caller, parts: &mut Parts) -> Result<Option<FairPermit>, ApiError> {
        let Self { deps, limits, .. } = &**self;
        // An invalid `wait_ms` is ignored here. The handler reports it, after the caller has been authorized.
        let query = Query::<WaitTime>::from_request_parts(parts, deps).await;
        let Ok(Some(duration)) = query.and_then(|Query(wait)| wait.duration()) else { return Ok(None) };
        let _waiting = limits.waits.admit(caller)?;
        // The request is authorized before it waits, and again afterwards in `call`. The first check runs in another
        // task, which needs its own copies.
        let endpoint = Arc::clone(self);
        let own_caller = caller.clone();
        let mut own_parts = parts.clone();
        limits.waits.read(caller, async move { endpoint.authorize(&own_caller, &mut own_parts, &[]).await }).await?;
        self.check_query(parts)?;
        wait_for_end(deps, confinement::run_in_path(deps, parts).await?, duration).await?;
        Ok(Some(limits.waits.acquire_read_slot(caller).await))
    }

    /// Buffers the body if the operation takes JSON.
    async fn receive(&self, body: Body) -> Result<ReceivedBody, ApiError> {
        let Some(Content::Json { .. }) = self.operation.body else { return Ok(ReceivedBody::unbuffered(body)) };
        let late =
            |_| ApiError::Invalid(format!("the request body did not arrive within {} s", BODY_TIMEOUT.as_secs()));
        let json = timeout(BODY_TIMEOUT, read_json(body, self.operation.body_bytes_max)).await.map_err(late)??;
        let is_blank = json.trim_ascii().is_empty();
        let json = if is_blank && self.operation.has_optional_body() { Bytes::from_static(b"{}") } else { json };
        Ok(ReceivedBody { body: json.clone().into(), json })
    }

    /// Authorizes and audits the request, and runs the handler. An error in `body` is reported only to an authorized
    /// caller.
    async fn call(
        &self,
        caller: &Caller,
        mut parts: Parts,
        body: Result<ReceivedBody, ApiError>,
        next: Next,
    ) -> Result<Response, ApiError> {
        let Self { operation, deps, .. } = self;
        // Audit entries count against a tenant's storage quota, so one that is far over it may not add more.
        check_quota(deps, operation, caller).map_err(denied)?;
        let is_read = parts.method.is_safe();
        let json = body.as_ref().map_or(&[][..], |body| &body.json);
        let authorized = self.authorize(caller, &mut parts, json).await;
        let mut audit = Audit::new(deps, operation, caller, &parts);
        let tenant = match authorized {
            Ok(tenant) => tenant,
            Err(error) => {
                // An attempt at a change is recorded even though it is refused.
                let status = error.code().status_code();
                if !is_read
                    && status.is_client_error()
                    && let Some(audit) = audit
                {
                    audit.finish(status).await;
                }
                return Err(error);
            }
        };
        let ReceivedBody { body, json } = body?;
        // The dry run of a replay or a redrive changes nothing, so it normally gets no audit entry.
        let is_dry_run = is_unaudited_dry_run(operation, &parts.uri);
        if !is_read
            && !is_dry_run
            && let Some(audit) = &mut audit
        {
            audit.begin(tenant.clone(), &json).await?;
        }
        let uri = parts.uri.clone();
        // Whoever knows a callback URL can resume the run that waits for it, so those are masked for all but operators.
        let response = match self.check_arguments(caller, &parts, &json) {
            Ok(()) => redact::callback_urls(caller, next.run(Request::from_parts(parts, body)).await).await,
            Err(error) => error.into_response(),
        };
        let Some(mut audit) = audit else { return Ok(response) };
        let details = response.extensions().get::<AuditDetails>();
        if is_dry_run {
            if details.is_none() && response.status().is_success() {
                return Ok(response);
            }
            // The dry run needs an entry after all: it was refused, or its response quotes the recorded steps of a run,
            // which counts as reading payloads.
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
    async fn authorize(&self, caller: &Caller, parts: &mut Parts, json: &[u8]) -> Result<Option<TenantName>, ApiError> {
        let Self { operation, deps, .. } = self;
        operation.check_request(caller, parts.uri.query().unwrap_or_default(), json).map_err(denied)?;
        let needs_tenant = caller.tenant.is_some() || operation.audit.is_some() || caller.serves_customers();
        let tenant = if needs_tenant {
            confinement::confine(deps, operation, caller, parts).await.map_err(denied)?
        } else {
            None
        };
        if caller.serves_customers() {
            self.confine_to_customers(caller, tenant.as_ref(), parts).map_err(denied)?;
        }
        // The role `send` is enough only for some runs, so a caller that lacks the operation's regular role is checked
        // against this one. The handler of a list filters the runs itself.
        if operation.limited_role == Some(Role::Send)
            && operation.scope == Scope::Run
            && caller.check(operation.role, operation.scope).is_err()
        {
            self.confine_to_own_runs(parts).await?;
        }
        Ok(tenant)
    }

    /// Fails unless the roles that the caller has in the run's tenant let it follow or control the run `{id}`.
    async fn confine_to_own_runs(&self, parts: &mut Parts) -> Result<(), ApiError> {
        let deps = &self.deps;
        let caller = Caller::from_request_parts(parts, deps).await?;
        let id = confinement::run_in_path(deps, parts).await?;
        let (is_allowed, rule) = if !self.operation.only_reads {
            let rule = "controls only runs that the API has started for a flow in the pack's `api.flows`";
            (run_access::is_controlled_by_starter(deps, id).await?, rule)
        } else if caller.has_role(Role::Connect) {
            let rule = "reads only the runs of offered flows and schedules and of connections' flows, their \
                        descendants, and those that cause notifications";
            (run_access::follows(deps, &caller, id).await?, rule)
        } else {
            (run_access::follows(deps, &caller, id).await?, "reads only the runs of offered flows and schedules")
        };
        if is_allowed {
            return Ok(());
        }
        Err(denied(ApiError::Forbidden(format!("token `{}` may not do this with the run: it {rule}", caller.name))))
    }

    /// Checks an application's request again without the role `application`, unless it is about a customer.
    /// The handler then gets the caller without that role too.
    fn confine_to_customers(
        &self,
        caller: &Caller,
        tenant: Option<&TenantName>,
        parts: &mut Parts,
    ) -> Result<(), ApiError> {
        let refusal = match tenant {
            Some(tenant) if self.deps.services()?.resources().tenants().is_configured(tenant) => {
                confinement::not_a_customer(tenant)
            }
            None if self.operation.class == Class::Send => ApiError::Forbidden(
                "name the customer in the parameter `tenant`, or create the token with `--tenant default`".to_owned(),
            ),
            // Lists and batches check each of their rows.
            Some(_) | None => return Ok(()),
        };
        let caller = caller.outside_customers();
        self.operation.check(&caller).map_err(|_| refusal)?;
        parts.extensions.insert(caller);
        Ok(())
    }

    fn check_query(&self, parts: &Parts) -> Result<(), ApiError> {
        check_query(&parts.uri, |name| self.operation.has_query_parameter(name))
    }
}
