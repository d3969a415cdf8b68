//! *Intake*: the admission of webhooks, on a dedicated HTTP listener.
//!
//! No guest runs on this path. Responses therefore take milliseconds even while a pack is compiling.
//!
//! ```text
//! router ──► admit ──► routes     look up the pack and generation, or 404
//!                      handshake  respond to a provider's URL verification
//!                      issuer_keys  find the key of a JSON Web Token, or 401, 503
//!                      body       read the raw bytes within the upload pool, or 413, 408, 400, 503
//!                      validate ─► verify   check the signature over the raw bytes, or 401
//!                      (pure)      keys     extract the keys and type, and flag anomalies
//!                      budget     acquire an in-flight permit, or 503
//!                      store      commit durably, or 503
//!                      answers    wait for the flow's response, if the route sends that
//!          response ◄──┘
//! ```
//!
//! A callback URL has no route: `admit::callback` verifies its token, and the request then takes the same path from
//! `body` on.
//!
//! A browser's request for a link (`/connect/…`) is no webhook, and goes straight to `tenants`.
//!
//! At an app's route, `validate` groups the events by account, and `admit::distribute` stores each group for the tenant
//! that `apps` finds. If no tenant can take a group yet, it is parked until `hand_over` gives it to its tenant.
//!
//! Invariants:
//! - Overload is detected before any durable work and gets an immediate `503` with `Retry-After`.
//! - `202` is sent only after the commit.
//! - Signatures are verified over the raw body or its form payload, and the same bytes are stored.
//! - The content of an authenticated webhook is never a reason to reject it.
//! - A client that is not yet authenticated can lose its connection and its body's memory to newer clients, so it
//!   cannot lock them out. See `uploads` and the listener.
//! - A rejected request never writes to the store, except that the route of an app stores the accounts that it can.
//!   Metrics and the [`RejectionLog`] have the exact reason, while the response reveals only as much as a legitimate
//!   sender needs.
//! - The only `5xx` status is `503`, unless a pack chooses the response.

mod admit;
mod answers;
mod apps;
mod body;
mod budget;
mod form;
mod hand_over;
mod handshake;
mod issuer_keys;
mod keys;
mod metrics;
mod offers;
mod pages;
mod query;
mod recipient;
mod rejections;
mod response;
mod routes;
mod sample;
mod send;
mod split;
mod uploads;
mod validate;
mod verify;

use std::time::Duration;

use admit::Intake;
pub use apps::Apps;
use forebay_core::model::pack::Manifest;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::pointer;
use forebay_platform::env::{self, Env};
use forebay_platform::listener::Listener;
use forebay_platform::secrets::Secrets;
use forebay_store::Store;
pub use form::payload as form_payload;
pub use issuer_keys::STAND_IN_KEY_ID;
pub use metrics::describe;
pub use recipient::Recipient;
pub use rejections::RejectionLog;
pub use response::retry_after;
pub use routes::{ActiveGeneration, RouteConflict, RouteEntry, RouteError, RouteTable};
pub use sample::Sample;
pub use send::{SendAdmission, SendPermit, SendRejection};
use tokio_util::sync::CancellationToken;
pub use verify::{keyed_hash, signed_form};

/// Time allowed at shutdown for incomplete bodies and for flows' responses. Those that are nearly finished succeed, but
/// slow ones cannot stall it.
const SHUTDOWN_BODY_GRACE: Duration = Duration::from_secs(1);

/// Intake limits and settings.
#[derive(Debug, Clone)]
pub struct IntakeOptions {
    /// Maximum open connections.
    pub connections_max: usize,
    /// Maximum total size of bodies that are not yet authenticated, in bytes.
    pub upload_bytes_max: usize,
    /// Maximum authenticated requests waiting for the store.
    pub requests_max: usize,
    /// Maximum total size of their bodies, in bytes.
    pub bytes_max: usize,
    /// The tenants that share these limits.
    pub tenants: TenantDirectory,
    /// Maximum size of one body, in bytes.
    pub body_bytes_max: usize,
    /// Time limit from the end of the request headers until the webhook is durable. Reading the headers has a separate
    /// timeout.
    pub deadline: Duration,
    /// External base URL of the listener, without a path. Required by schemes that sign the URL.
    pub public_url: Option<String>,
    /// An uncompressed P-256 point that is trusted as a key of every issuer of JSON Web Tokens. Only for `forebay dev`.
    pub stand_in_key: Option<Vec<u8>>,
}

/// The components that intake uses.
pub struct IntakeDeps {
    /// Stores webhooks.
    pub store: Store,
    /// The active routes.
    pub routes: RouteTable,
    /// The routes' secrets.
    pub secrets: Secrets,
    /// The secrets and accounts of apps, and the pages of links.
    pub apps: Apps,
    /// Parses the manifest of a stored generation. It is passed in, because the crate that has the parser also runs
    /// guests, and intake must not depend on that crate (A6).
    pub parse_manifest: fn(&str) -> Option<Manifest>,
    /// Records rejected requests.
    pub rejections: RejectionLog,
    /// The routes at which browsers read the feeds of runs. They limit their own requests.
    pub feeds: axum::Router,
    /// Clock and source of randomness.
    pub env: Env,
}

/// Serves webhooks and hands over parked events until `stop` is cancelled, then shuts down gracefully.
///
/// During shutdown, new requests get a `503`, as do requests whose body is still incomplete after one second. Callers
/// that still wait for a flow by then get their route's fallback. Returns once every request has a response, which can
/// take slightly longer than `options.deadline` if the store is slow.
///
/// The metrics recorder must already be installed, because metric handles are created once, here.
pub async fn serve(listener: Listener, options: IntakeOptions, deps: IntakeDeps, stop: CancellationToken) {
    let apps = deps.apps.clone();
    let intake = Intake::new(options, deps);
    let hand_over = env::spawn("hand-over", hand_over::run(apps, stop.clone()));
    intake.serve(listener, SHUTDOWN_BODY_GRACE, stop).await;
    // A panic has already been logged.
    let _ = hand_over.await;
}

#[cfg(test)]
mod tests;
