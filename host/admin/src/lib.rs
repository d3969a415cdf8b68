//! Admin HTTP server: health checks, metrics, the API and the web console, on a dedicated listener.
//!
//! ```text
//!  GET  /healthz, /readyz, /metrics    liveness, readiness, Prometheus metrics
//!       /api/v1/…                      the API (operations are defined in `routes`)
//!  GET  /api/v1/openapi.json           OpenAPI document
//!  GET  /console/                      web console
//! ```
//!
//! Invariants:
//! - If a bearer token is configured, requests need it or an API token, except for the probes and the console's files.
//!   Without a token, the listener is bound to loopback and accepts only same-origin requests addressed to a loopback
//!   name, which prevents cross-site requests and DNS rebinding.
//! - Every operation declares a role and a scope, which `endpoint` enforces. Changes are recorded by `audit`.
//! - Stored secrets are never returned. Payloads are truncated to [`BODY_DISPLAY_BYTES_MAX`].
//! - Connections, concurrent requests, request duration and page sizes are bounded, so admin traffic cannot starve
//!   intake or delivery.
//! - The probes respond under any load, even while other clients hold idle connections (see `listener`).
//! - JSON types are defined in [`wire`], separately from the domain model.

mod access;
mod audit;
mod batch;
mod compat;
mod console;
mod credentials;
mod destinations;
mod diagnosis;
mod endpoint;
mod error;
mod error_codes;
mod events;
mod fixture;
mod health;
mod intake_routes;
mod lanes;
mod listener;
mod messages;
mod openapi;
mod operations;
mod packs;
mod parameters;
mod queue;
mod rejections;
mod retention;
mod routes;
mod scope;
mod send;
mod shards;
mod state;
mod tenants;
#[cfg(test)]
mod tests;
mod tokens;
pub mod wire;
mod work_items;

use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Extension};
use axum::middleware;
pub use console::url as console_url;
use forebay_delivery::publish::Publisher;
use forebay_delivery::timeline::Timeline;
use forebay_inbound::intake::RejectionLog;
use forebay_platform::env::Env;
use forebay_platform::listener::{ConnectionMetrics, Listener};
use forebay_platform::secrets::Secret;
use forebay_store::Store;
pub use health::describe;
pub use intake_routes::IntakeRoutes;
use metrics_exporter_prometheus::PrometheusHandle;
pub use routes::openapi_document as openapi;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
pub use wire::BODY_DISPLAY_BYTES_MAX;

use forebay_delivery::destinations::DestinationRegistry;
pub use forebay_supervisor::PREVIEW_EVENTS_MAX;
use forebay_supervisor::{RetentionTask, Supervisor};

/// Maximum size of a request body, except for pack uploads and sends.
const REQUEST_BYTES_MAX: usize = 16 * 1_024;

/// Configuration for the admin listener.
#[derive(Debug, Clone)]
pub struct AdminOptions {
    /// Bearer token. May be `None` only if the listener is bound to loopback.
    pub token: Option<Secret>,
    /// Maximum number of connections of each kind: anonymous, admin and send.
    pub connections_max: usize,
}

/// Dependencies shared by all handlers.
#[derive(Clone)]
pub struct AdminDeps {
    /// Database handle.
    pub store: Store,
    /// Handle for rendering Prometheus metrics.
    pub metrics: PrometheusHandle,
    /// Requests that intake recently rejected.
    pub rejections: RejectionLog,
    /// Current lifecycle stage of the host.
    pub stage: watch::Receiver<Stage>,
    /// Clock and source of randomness.
    pub env: Env,
    /// Retention task, queried for its policy and progress.
    pub retention: RetentionTask,
}

/// Lifecycle stage of a host.
#[derive(Clone)]
pub enum Stage {
    /// Components are still starting.
    Starting,
    /// All components are running.
    Serving {
        /// Runs packs and processes events.
        supervisor: Supervisor,
        /// Holds messages until they are due.
        timeline: Timeline,
        /// Delivers messages to destinations.
        publisher: Publisher,
        /// Where webhooks are received.
        intake: Arc<IntakeRoutes>,
        /// Registry of known destinations.
        destinations: DestinationRegistry,
        /// Admits requests to the send API.
        sends: Arc<forebay_inbound::intake::SendAdmission>,
    },
    /// The host is shutting down and accepts no new work.
    Stopping,
}

/// Serves the admin API until `stop` is cancelled, then completes in-flight requests and returns.
pub async fn serve(listener: Listener, options: AdminOptions, deps: AdminDeps, stop: CancellationToken) {
    let connections_max = options.connections_max;
    let handler = Arc::new(listener::RouterHandler(router(options, deps)));
    forebay_platform::listener::serve(listener, handler, connections_max, ConnectionMetrics::noop(), stop).await;
}

/// Returns the most file descriptors that [`serve`] uses with the given [`AdminOptions::connections_max`].
pub fn descriptors(connections_max: usize) -> usize {
    forebay_platform::listener::descriptors(connections_max) + 2 * connections_max
}

fn router(options: AdminOptions, deps: AdminDeps) -> Router {
    let console = Arc::new(console::Console::new(options.token.is_some()));
    let access_control = Arc::new(access::AccessControl::new(options, deps.clone()));
    endpoint::routes(&deps)
        .chain(console::routes())
        .fold(Router::new(), |router, (path, handler)| router.route(path, handler))
        .fallback(error::path_not_found)
        .method_not_allowed_fallback(error::method_not_allowed)
        .layer(DefaultBodyLimit::max(REQUEST_BYTES_MAX))
        .layer(Extension(Arc::new(health::StoreProbe::default())))
        .layer(Extension(console))
        .layer(middleware::from_fn_with_state(access_control, access::guard))
        .layer(middleware::map_response(access::set_security_headers))
        .with_state(deps)
}
