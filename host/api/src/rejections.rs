//! Response types for intake's rejection log.
//!
//! Each host remembers in memory the webhook requests that it has recently refused, so that an operator can find out
//! why a provider's webhooks do not arrive.

use forebay_core::model::names::{RouteName, TenantName};
use forebay_core::model::time::Timestamp;
use macro_rules_attribute::apply;

/// Response to `GET /api/v1/rejections`.
#[apply(response!)]
pub struct Rejections {
    /// Log entries, most recent first.
    pub items: Vec<Rejection>,
}

/// A rejected request. Further ones with the same route and reason in the next ten seconds are only counted.
#[apply(response!)]
pub struct Rejection {
    /// When the request was rejected.
    pub at: Timestamp,
    /// When the last of the counted requests was rejected.
    pub last_at: Timestamp,
    /// Number of requests, including this one.
    pub count: u64,
    /// Tenant name, or null if the route belongs to an app, or the path resembles no route.
    pub tenant: Option<TenantName>,
    /// Route name, even if there is no such route. Null if the path resembles none.
    pub route: Option<RouteName>,
    /// HTTP status of the response.
    pub status: u16,
    /// Machine-readable reason, such as `signature_mismatch`.
    pub reason: String,
    /// Names of the request's headers. Values are never recorded.
    pub header_names: Vec<String>,
    /// The most likely cause and its fix.
    pub likely_cause: String,
}
