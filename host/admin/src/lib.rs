//! Admin HTTP server: health checks, metrics, the API and the web console, on a dedicated listener.
//!
//! ```text
//!  GET  /healthz, /readyz, /metrics    liveness, readiness, Prometheus metrics
//!       /api/v1/…                      the API (see `handlers`)
//!  GET  /api/v1/openapi.json           OpenAPI document
//!       /direct/…                      direct calls of tenants' APIs (see `relay`)
//!  GET  /console/                      web console
//! ```
//!
//! `handlers` has one module per resource. The other modules are the layer below, and know no handler: `operation`
//! declares an operation, `extract` types its arguments, and `endpoint` and `openapi` serve and document it.
//!
//! Invariants:
//! - Requests need the admin token or an API token, except for the probes and the console's files.
//! - Every operation declares a role and a scope, which `endpoint` enforces. Changes are recorded by `audit`.
//! - Stored secrets are never returned. Payloads are truncated to [`forebay_api::BODY_DISPLAY_BYTES_MAX`].
//! - Connections, concurrent requests, request duration, page sizes and unread responses are bounded, so admin traffic
//!   cannot starve intake or delivery.
//! - The probes respond under any load, even while other clients hold idle connections (see `listener`).
//! - JSON types are defined in [`forebay_api`].

mod access;
mod audit;
mod batch;
mod checks;
mod confinement;
mod console;
mod cursor;
mod deps;
mod endpoint;
mod error;
mod error_codes;
mod extract;
mod feed;
mod feed_limits;
mod handlers;
mod intake_routes;
mod openapi;
mod operation;
mod redact;
mod relay;
mod responses;
mod run_access;
mod scope;
mod tenant_rights;
#[cfg(test)]
mod tests;
mod throttle;
mod waits;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::Extension;
use axum::handler::Handler;
use axum::{Router, middleware};
pub use console::url as console_url;
pub use deps::{AdminDeps, Services, Stage};
pub use feed_limits::Feeds;
use forebay_platform::listener::{ConnectionMetrics, Listener, ServeOptions};
use forebay_platform::secrets::Secret;
pub use handlers::run_feeds::feed_routes;
pub use intake_routes::{IntakeRoutes, connection_base};
use operation::Class;
use tokio_util::sync::CancellationToken;

/// Configuration for the admin listener.
#[derive(Debug, Clone)]
pub struct AdminOptions {
    /// The admin token, which allows everything.
    pub token: Secret,
    /// Maximum number of connections of each kind: anonymous, admin and send. The last are those on which applications
    /// submit messages, flows and signals.
    pub connections_max: usize,
    /// Memory for the unread responses of all tenants, and again for those of operators.
    pub response_bytes_max: usize,
}

/// Registers the descriptions of this crate's metrics.
pub fn describe() {
    handlers::health::describe();
    handlers::send::describe();
    relay::describe();
    responses::describe();
}

/// Builds the OpenAPI document of the API.
pub fn openapi() -> serde_json::Value {
    openapi::document(&handlers::operations())
}

/// Serves the admin API until `stop` is cancelled, then completes in-flight requests and returns.
pub async fn serve(listener: Listener, options: AdminOptions, deps: AdminDeps, stop: CancellationToken) {
    let serve_options = serve_options(options.connections_max);
    let audit = relay::AuditQueue::new(deps.store.clone());
    let router = router(options, deps, listener.scheme(), Arc::clone(&audit));
    audit.save_during(forebay_platform::listener::serve(listener, router, serve_options, stop)).await;
}

/// The listener's own limit covers anonymous connections, including those of health probes, and evicts the oldest to
/// make room. `access` transfers a connection to a quota once it is authenticated, so neither kind starves the other.
fn serve_options(connections_max: usize) -> ServeOptions {
    ServeOptions {
        connections_max,
        // A client that gives up on a slow request, such as a preview, stops its work.
        half_close: false,
        eviction_grace: Some(Duration::from_millis(20)),
        eviction_notice: Box::new(Vec::new),
        metrics: ConnectionMetrics::noop(),
    }
}

/// Returns the most file descriptors that [`serve`] uses with the given [`AdminOptions::connections_max`].
pub fn descriptors(connections_max: usize) -> usize {
    // The listener counts only anonymous connections. Admin and send connections each have a quota of the same size.
    forebay_platform::listener::descriptors(connections_max) + 2 * connections_max
}

fn router(options: AdminOptions, deps: AdminDeps, scheme: &'static str, audit: Arc<relay::AuditQueue>) -> Router {
    let console = console::router();
    let access = Arc::new(access::AccessControl::new(options.token.clone(), options.connections_max, deps.clone()));
    let guard = |class| middleware::from_fn_with_state((access.clone(), class), access::guard);
    let operations = handlers::operations();
    let responses = responses::ResponseBudget::new(options.response_bytes_max);
    let relay = relay::RelayEndpoint::new(&deps, &access, &options, responses.clone(), scheme, audit);
    endpoint::router(&operations, &deps, &access, &options, responses)
        .merge(console.route_layer(guard(Class::Public)))
        .fallback(error::path_not_found.layer(guard(Class::Operator)))
        .method_not_allowed_fallback(error::method_not_allowed.layer(guard(Class::Operator)))
        .layer(Extension(Arc::new(checks::Checks::default())))
        .layer(Extension(operations))
        .layer(middleware::from_fn_with_state(relay, relay::intercept))
        .layer(middleware::map_response(access::set_security_headers))
        .with_state(deps)
}
