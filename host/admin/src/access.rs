//! Authentication for the admin listener. Authorization follows in `endpoint`.
//!
//! The [`guard`] middleware runs first on every request, and turns its bearer token into a [`Caller`]. That token is
//! either the host's admin token, which allows everything, or an API token from the store. A request's address and
//! headers prove nothing, because a proxy on the same machine can pass on anyone's.
//!
//! Once a request is authenticated, its connection moves from the listener's limit for anonymous connections to a quota
//! of this module, so that anonymous clients cannot crowd out authenticated ones.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, Request, State};
use axum::middleware::Next;
use axum::response::Response;
use forebay_platform::listener::Connection;
use forebay_platform::quota::Quota;
use forebay_platform::secrets::Secret;
use forebay_tenants::PresentedToken;
use http::{HeaderMap, HeaderValue, header};
use metrics::counter;
use subtle::ConstantTimeEq;

use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::operation::Class;
use crate::scope::Caller;
use crate::throttle::Throttle;

/// Bound on looking for an unknown token in the store, which anonymous clients can trigger.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) const DENIED: &str = "forebay_admin_denied_total";

/// Shared state of the [`guard`] middleware.
pub(crate) struct AccessControl {
    admin_token: Secret,
    deps: AdminDeps,
    /// Delays the responses to wrong tokens once there are too many, which slows down guessing.
    throttle: Throttle,
    admin_connections: Arc<Quota>,
    /// Connections whose first authenticated request was of [`Class::Send`], that is, an application's message, signal
    /// or start of a flow. They have a quota of their own, so that a busy application cannot lock out operators.
    send_connections: Arc<Quota>,
}

impl AccessControl {
    pub(crate) fn new(admin_token: Secret, connections_max: usize, deps: AdminDeps) -> Self {
        Self {
            admin_token,
            throttle: Throttle::new(Arc::clone(&deps.env.clock)),
            deps,
            admin_connections: Quota::with_reserve(connections_max),
            send_connections: Quota::with_reserve(connections_max),
        }
    }

    /// Authenticates a request, and moves its connection to the quota of its `class`. Returns `None` only for a public
    /// request without a valid token.
    pub(crate) async fn admit(
        &self,
        class: Class,
        connection: &Arc<Connection>,
        headers: &HeaderMap,
    ) -> Result<Option<Caller>, ApiError> {
        let is_public = class == Class::Public;
        let quota = if class == Class::Send { &self.send_connections } else { &self.admin_connections };
        let authenticated = match self.authenticate(headers).await {
            Err(error) if bearer(headers).is_some() => Err(self.throttle.refuse(error, connection).await),
            result => result,
        };
        match authenticated {
            Ok(caller) if is_public || connection.transfer(quota, caller.tenant.as_ref()).is_ok() => Ok(Some(caller)),
            Ok(_) => Err(denied(ApiError::Busy)),
            Err(_) if is_public => Ok(None),
            Err(error) => Err(denied(error)),
        }
    }

    async fn authenticate(&self, headers: &HeaderMap) -> Result<Caller, ApiError> {
        let bearer = bearer(headers).unwrap_or_default();
        if bool::from(bearer.ct_eq(self.admin_token.expose())) {
            return Ok(Caller::root());
        }
        self.check_token(&PresentedToken::parse(bearer).ok_or(ApiError::Unauthorized)?).await
    }

    /// Looks up an API token, and returns its caller if the token may be used now.
    async fn check_token(&self, presented: &PresentedToken) -> Result<Caller, ApiError> {
        let services = self.deps.services()?;
        let resources = services.resources();
        let token = match resources.verify_token(presented) {
            Some(token) => token,
            None => {
                // Another host may have created the token since this one last polled. Concurrent lookups share one
                // query, so clients that guess tokens cannot delay a valid one.
                let synced = tokio::time::timeout(LOOKUP_TIMEOUT, resources.sync()).await;
                if !matches!(synced, Ok(Ok(_))) {
                    // A store error is reported as a timeout too, because an anonymous client must not see its details.
                    return Err(ApiError::Timeout);
                }
                resources.verify_token(presented).ok_or(ApiError::Unauthorized)?
            }
        };
        // A rewind brings back the tokens that were revoked in the lost commits.
        if resources.is_token_suspended(presented) {
            let reason = "this token is from before a rewind of the database, which may have undone its revocation: an \
                          operator must review it with `admin.token`, and run `forebay rewind --resume-tokens`";
            return Err(ApiError::Forbidden(reason.to_owned()));
        }
        let caller = token.into();
        check_usable(&self.deps, &caller)?;
        Ok(caller)
    }
}

/// Fails for a genuine token that has expired, or whose tenant is disabled.
fn check_usable(deps: &AdminDeps, caller: &Caller) -> Result<(), ApiError> {
    if caller.expires_at.is_some_and(|at| at <= deps.env.now()) {
        return Err(ApiError::TokenExpired);
    }
    caller.tenant.as_ref().map_or(Ok(()), |tenant| deps.check_enabled(tenant))
}

/// Verifies the token again once the body has arrived, since a client could withhold it until after a revocation.
pub(crate) fn reauthenticate(deps: &AdminDeps, caller: &Caller, headers: &HeaderMap) -> Result<(), ApiError> {
    // The admin token changes only with a restart, so it cannot have been revoked meanwhile.
    if caller.name != Caller::ADMIN_TOKEN
        && let Some(presented) = bearer(headers).and_then(PresentedToken::parse)
    {
        deps.services()?.resources().verify_token(&presented).ok_or_else(|| denied(ApiError::Unauthorized))?;
    }
    check_usable(deps, caller).map_err(denied)
}

/// Middleware that adds the [`Caller`] to a request. Only public requests proceed without one.
pub(crate) async fn guard(
    State((access, class)): State<(Arc<AccessControl>, Class)>,
    Extension(connection): Extension<Arc<Connection>>,
    mut request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let caller = access.admit(class, &connection, request.headers()).await?;
    let is_tenant = caller.as_ref().is_some_and(|caller| caller.tenant.is_some());
    if let Some(caller) = caller {
        request.extensions_mut().insert(caller);
    }
    let response = next.run(request).await;
    // An error of the store can name the database's address and user, which a tenant must not see.
    Ok(if is_tenant { ApiError::hide_store_details(response) } else { response })
}

/// Counts a request that is refused before it reaches its handler.
pub(crate) fn denied(error: ApiError) -> ApiError {
    counter!(DENIED, "reason" => error.code().name).increment(1);
    error
}

fn bearer(headers: &HeaderMap) -> Option<&[u8]> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.as_bytes().split_at_checked(b"Bearer ".len())?;
    scheme.eq_ignore_ascii_case(b"Bearer ").then_some(token)
}

/// Disables MIME sniffing and cross-origin embedding. Also sets `no-store` unless the handler set `Cache-Control`.
pub(crate) async fn set_security_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}
