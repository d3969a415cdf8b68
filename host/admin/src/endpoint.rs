//! Applies what an [`Operation`] declares, before its handler runs: limits, authorization and auditing.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use forebay_core::model::names::TenantName;
use forebay_platform::quota::Quota;
use http::request::Parts;

use crate::access::{AccessControl, denied, guard, reauthenticate};
use crate::audit::Audit;
use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::extract::read_json;
use crate::operation::{Class, Content, Operation};
use crate::scope::{self, Caller};

/// Maximum number of concurrent requests of [`Class::Operator`]. Excess requests receive `503`.
pub(crate) const REQUESTS_MAX: usize = 32;
/// The same for [`Class::Application`], whose requests mostly wait for a group commit.
const APPLICATION_REQUESTS_MAX: usize = 128;

struct Endpoint {
    operation: Arc<Operation>,
    deps: AdminDeps,
}

/// Routes each operation to its handler, behind the checks that it declares.
pub(crate) fn router(
    operations: &[Arc<Operation>],
    deps: &AdminDeps,
    access: &Arc<AccessControl>,
) -> Router<AdminDeps> {
    let (operators, applications) = (Quota::with_reserve(REQUESTS_MAX), Quota::with_reserve(APPLICATION_REQUESTS_MAX));
    operations.iter().fold(Router::new(), |router, operation| {
        let endpoint = Arc::new(Endpoint { operation: Arc::clone(operation), deps: deps.clone() });
        let handler = operation.handler.clone();
        let handler = match operation.class {
            Class::Public => handler,
            Class::Operator => handler.route_layer(from_fn_with_state((endpoint, operators.clone()), limit)),
            Class::Application => handler.route_layer(from_fn_with_state((endpoint, applications.clone()), limit)),
            Class::Send => handler.route_layer(from_fn_with_state(endpoint, authorize_send)),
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
    let _permit = quota.acquire(caller.tenant.as_ref(), 1).map_err(|_| denied(ApiError::Busy))?;
    let response = endpoint.call(&caller, request, next);
    tokio::time::timeout(endpoint.operation.timeout, response).await.map_err(|_| ApiError::Timeout)?
}

async fn authorize_send(
    State(endpoint): State<Arc<Endpoint>>,
    caller: Caller,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let (mut parts, body) = request.into_parts();
    endpoint.authorize(&caller, &mut parts).await?;
    endpoint.check_query(&parts)?;
    Ok(next.run(Request::from_parts(parts, body)).await)
}

impl Endpoint {
    async fn call(&self, caller: &Caller, request: Request, next: Next) -> Result<Response, ApiError> {
        let Self { operation, deps } = self;
        let (mut parts, mut body) = request.into_parts();
        let authorized = self.authorize(caller, &mut parts).await;
        let (tenant, mut audit) = match (authorized, Audit::new(deps, operation, caller, &parts)) {
            (Ok(tenant), audit) => (tenant, audit),
            (Err(error), Some(audit)) if error.code().status_code().is_client_error() => {
                audit.finish(error.code().status_code()).await;
                return Err(error);
            }
            (Err(error), _) => return Err(error),
        };
        let mut json = Bytes::new();
        if let Some(Content::Json { .. }) = operation.body {
            json = read_json(body).await?;
            body = json.clone().into();
        }
        if let Some(audit) = &mut audit {
            audit.begin(tenant, &json).await?;
        }
        let response = match reauthenticate(deps, caller, &parts.headers).and_then(|()| self.check_query(&parts)) {
            Ok(()) => next.run(Request::from_parts(parts, body)).await,
            Err(error) => error.into_response(),
        };
        if let Some(audit) = audit {
            audit.finish(response.status()).await;
        }
        Ok(response)
    }

    /// Checks a request, and confines it to the caller's tenant. Returns the tenant that it concerns, if known.
    async fn authorize(&self, caller: &Caller, parts: &mut Parts) -> Result<Option<TenantName>, ApiError> {
        let Self { operation, deps } = self;
        caller.check(operation.role, operation.scope).map_err(denied)?;
        if caller.tenant.is_none() && operation.audit.is_none() {
            return Ok(None);
        }
        scope::confine(deps, operation.scope, caller, parts).await.map_err(denied)
    }

    /// Rejects unknown and repeated query parameters.
    fn check_query(&self, parts: &Parts) -> Result<(), ApiError> {
        let mut seen = BTreeSet::new();
        for (name, _) in form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes()) {
            if !self.operation.has_query_parameter(&name) {
                return Err(ApiError::Invalid(format!("unknown parameter `{name}`")));
            }
            if let Some(name) = seen.replace(name) {
                return Err(ApiError::Invalid(format!("duplicate parameter `{name}`")));
            }
        }
        Ok(())
    }
}
