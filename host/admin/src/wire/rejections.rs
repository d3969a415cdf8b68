//! Response types for intake's rejection log.

use forebay_inbound::intake::RejectedRequest;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::rfc3339;

/// Response to `GET /api/v1/rejections`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Rejections {
    /// Log entries, most recent first.
    pub items: Vec<Rejection>,
}

/// A rejected request. Further ones with the same route and reason in the next ten seconds are only counted.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Rejection {
    /// When the request was rejected.
    pub at: String,
    /// When the last of the counted requests was rejected.
    pub last_at: String,
    /// Number of requests, including this one.
    pub count: u64,
    /// Tenant name, or null if the path resembles no route.
    #[schema(required = true)]
    pub tenant: Option<String>,
    /// Route name, or null if the path resembles no route.
    #[schema(required = true)]
    pub route: Option<String>,
    /// HTTP status of the response.
    pub status: u16,
    /// Machine-readable reason, such as `signature_mismatch`.
    pub reason: String,
    /// Names of the request's headers. Values are never recorded.
    pub header_names: Vec<String>,
    /// The most likely cause and its fix.
    pub likely_cause: String,
}

impl From<RejectedRequest> for Rejection {
    fn from(entry: RejectedRequest) -> Self {
        let (tenant, route) = entry.route.map(|(tenant, route)| (tenant.to_string(), route.to_string())).unzip();
        Self {
            at: rfc3339(entry.at),
            last_at: rfc3339(entry.last_at),
            count: entry.count,
            tenant,
            route,
            status: entry.status.as_u16(),
            reason: entry.reason.to_owned(),
            header_names: entry.header_names,
            likely_cause: entry.likely_cause,
        }
    }
}
