//! Applies what an [`Operation`] declares, before its handler runs: limits, authorization and auditing.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Bytes, to_bytes};
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::MethodRouter;
use forebay_platform::quota::Quota;

use super::access::{denied, reauthenticate};
use super::audit::Audit;
use super::error::ApiError;
use super::operations::{Content, Operation};
use super::scope::{self, Caller, Role};
use super::{AdminDeps, REQUEST_BYTES_MAX};

/// Maximum number of concurrent requests, excluding public paths. Excess requests receive `503`.
pub(super) const REQUESTS_MAX: usize = 32;
/// A separate limit for cancelling and rescheduling, which mostly wait for a group commit.
const SEND_REQUESTS_MAX: usize = 128;
/// Default request timeout.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for requests that upload, compile, run or drain packs.
const PACK_TIMEOUT: Duration = Duration::from_secs(300);

struct Endpoint {
    operation: Operation,
    quota: Arc<Quota>,
    deps: AdminDeps,
}

/// Returns the path and the guarded handler of every operation.
pub(super) fn routes(deps: &AdminDeps) -> impl Iterator<Item = (&'static str, MethodRouter<AdminDeps>)> {
    let (requests, sends) = (Quota::with_reserve(REQUESTS_MAX), Quota::with_reserve(SEND_REQUESTS_MAX));
    super::routes::operations().into_iter().map(move |operation| {
        let (path, handler) = (operation.path, operation.handler.clone());
        if operation.is_public {
            return (path, handler);
        }
        let quota = Arc::clone(if operation.role == Some(Role::Send) { &sends } else { &requests });
        let endpoint = Arc::new(Endpoint { operation, quota, deps: deps.clone() });
        (path, handler.route_layer(middleware::from_fn_with_state(endpoint, limit)))
    })
}

async fn limit(
    State(endpoint): State<Arc<Endpoint>>,
    caller: Caller,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    if super::send::is_send(&request) {
        // The handler reads the body, under intake's limits.
        let (mut parts, body) = request.into_parts();
        scope::authorize(&endpoint.deps, &endpoint.operation, &caller, &mut parts).await.map_err(denied)?;
        return Ok(next.run(Request::from_parts(parts, body)).await);
    }
    let _permit = endpoint.quota.acquire(caller.tenant.as_ref(), 1).map_err(|_| denied(ApiError::Busy))?;
    let path = endpoint.operation.path;
    let timeout = if path.starts_with("/api/v1/packs") || path.ends_with("/verify") { PACK_TIMEOUT } else { TIMEOUT };
    tokio::time::timeout(timeout, endpoint.call(&caller, request, next)).await.map_err(|_| ApiError::Timeout)?
}

impl Endpoint {
    async fn call(&self, caller: &Caller, request: Request, next: Next) -> Result<Response, ApiError> {
        let Self { operation, deps, .. } = self;
        let (mut parts, mut body) = request.into_parts();
        let authorized = scope::authorize(deps, operation, caller, &mut parts).await.map_err(denied);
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
            let too_large = |_| ApiError::TooLarge { bytes_max: REQUEST_BYTES_MAX };
            json = to_bytes(body, REQUEST_BYTES_MAX).await.map_err(too_large)?;
            body = json.clone().into();
        }
        if let Some(audit) = &mut audit {
            audit.begin(tenant, &json).await?;
        }
        let response = match reauthenticate(deps, caller, &parts.headers) {
            Ok(()) => next.run(Request::from_parts(parts, body)).await,
            Err(error) => error.into_response(),
        };
        if let Some(audit) = audit {
            audit.finish(response.status()).await;
        }
        Ok(response)
    }
}
