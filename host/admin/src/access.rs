//! Authentication and origin checks for the admin listener. Authorization follows in `endpoint`.
//!
//! The [`guard`] middleware runs first on every request, and turns its bearer token into a [`Caller`]. That token is
//! either the admin token from the configuration, which allows everything, or an API token from the store. A host
//! without an admin token listens only on loopback, and treats a request without a token as an admin's.
//!
//! Once a request is authenticated, its connection moves from the listener's limit for anonymous connections to a quota
//! of this module, so that anonymous clients cannot crowd out authenticated ones.

use std::net::IpAddr;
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
use crate::error_codes as codes;
use crate::operation::Class;
use crate::scope::Caller;
use crate::throttle::Throttle;

/// Fetch metadata header that gives the relation between a request's initiator and its target.
const FETCH_SITE: &str = "sec-fetch-site";
/// Bound on looking for an unknown token in the store, which anonymous clients can trigger.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) const DENIED: &str = "forebay_admin_denied_total";

/// Shared state of the [`guard`] middleware.
pub(crate) struct AccessControl {
    admin_token: Option<Secret>,
    deps: AdminDeps,
    /// Delays the responses to wrong tokens once there are too many, which slows down guessing.
    throttle: Throttle,
    admin_connections: Arc<Quota>,
    /// Connections whose first authenticated request was of [`Class::Send`], that is, an application's message, signal
    /// or start of a flow. They have a quota of their own, so that a busy application cannot lock out operators.
    send_connections: Arc<Quota>,
}

impl AccessControl {
    pub(crate) fn new(admin_token: Option<Secret>, connections_max: usize, deps: AdminDeps) -> Self {
        Self {
            admin_token,
            throttle: Throttle::new(Arc::clone(&deps.env.clock)),
            deps,
            admin_connections: Quota::with_reserve(connections_max),
            send_connections: Quota::with_reserve(connections_max),
        }
    }

    async fn authenticate(&self, headers: &HeaderMap) -> Result<Caller, ApiError> {
        let bearer = bearer(headers).unwrap_or_default();
        match (&self.admin_token, PresentedToken::parse(bearer)) {
            (Some(token), _) if bool::from(bearer.ct_eq(token.expose())) => Ok(Caller::root(Caller::ADMIN_TOKEN)),
            (_, Some(presented)) => self.check_token(&presented).await,
            (Some(_), None) => Err(ApiError::Unauthorized),
            (None, None) => Ok(Caller::root(Caller::LOCAL)),
        }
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
        // Restoring a backup brings back the tokens that were revoked after it was made (REW-9).
        if resources.are_tokens_suspended() {
            let reason = "API tokens are suspended after a restore: an operator must review them with `admin.token`, \
                          and run `forebay rewind --resume-tokens`";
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
    // The admin token comes from the configuration, so it cannot have been revoked meanwhile.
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
    let is_public = class == Class::Public;
    if access.admin_token.is_none() {
        check_local(request.headers(), is_public)?;
    }
    let quota = if class == Class::Send { &access.send_connections } else { &access.admin_connections };
    let authenticated = match access.authenticate(request.headers()).await {
        Err(error) if bearer(request.headers()).is_some() => Err(access.throttle.refuse(error, &connection).await),
        result => result,
    };
    let is_tenant = authenticated.as_ref().is_ok_and(|caller| caller.tenant.is_some());
    match authenticated {
        Ok(caller) if is_public || connection.transfer(quota, caller.tenant.as_ref()).is_ok() => {
            request.extensions_mut().insert(caller);
        }
        Ok(_) => return Err(denied(ApiError::Busy)),
        Err(_) if is_public => {}
        Err(error) => return Err(denied(error)),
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

/// Protects a listener without a token against DNS rebinding and cross-site requests.
///
/// `Host` must be a loopback name, and `Origin` and `Sec-Fetch-Site` must indicate the same origin if present. Pages
/// from other servers on this machine count as cross-origin.
fn check_local(headers: &HeaderMap, is_public: bool) -> Result<(), ApiError> {
    let host = headers.get(header::HOST).and_then(|value| value.to_str().ok());
    let origin = headers.get(header::ORIGIN).map(|value| value.to_str().unwrap_or_default());
    let origin_host = origin.map(|origin| origin.split_once("://").map_or("", |(_, authority)| authority));
    let site = headers.get(FETCH_SITE).map(HeaderValue::as_bytes);
    let is_local = host.is_some_and(is_loopback);
    let is_same_origin = origin_host.is_none_or(|origin| host.is_some_and(|host| host.eq_ignore_ascii_case(origin)));
    // Any site may link to a public path.
    let is_allowed_site = is_public || matches!(site, None | Some(b"same-origin" | b"none"));
    if is_local && is_same_origin && is_allowed_site {
        return Ok(());
    }
    Err(ApiError::new(
        codes::FORBIDDEN_ORIGIN,
        "no admin token is configured, so only same-origin requests to localhost or a loopback address are allowed",
    ))
}

/// Disables MIME sniffing and cross-origin embedding. Also sets `no-store` unless the handler set `Cache-Control`.
pub(crate) async fn set_security_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}

/// Returns `true` if the authority is `localhost` or a loopback IP address.
fn is_loopback(authority: &str) -> bool {
    let Ok(authority) = authority.parse::<http::uri::Authority>() else { return false };
    let host = authority.host();
    let unbracketed = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
    host.eq_ignore_ascii_case("localhost") || unbracketed.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}
