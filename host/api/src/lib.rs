//! The JSON requests and responses of the admin API.
//!
//! The CLI uses these types, and so do the host's own queries wherever a response needs no conversion. Doc comments
//! become the descriptions in `docs/reference/openapi.json`.
//!
//! Timestamps are RFC 3339 in UTC with millisecond precision. Binary data is UTF-8 text or base64. List responses put
//! their results in `items`. What the API calls an *execution* is a WorkItem in the host, and a *run* is a chain of
//! those. That is why the IDs of both have the type `WorkItemId`.
//!
//! A WorkItem is a row of the job queue. A run gets a further one when its flow continues afresh or an operator replays
//! it, and keeps the ID of its first.

/// Declares a response object. It always has all of its fields, so the schema also requires those that may be null.
macro_rules! response {
    (
        $(#[$($attribute:tt)*])*
        pub struct $name:ident { $($(#[$($field_attribute:tt)*])* pub $field:ident: $type:ty,)* }
    ) => {
        #[derive(Debug, Clone, PartialEq, serde::Serialize, serde::Deserialize, utoipa::ToSchema)]
        $(#[$($attribute)*])*
        pub struct $name {
            $($(#[$($field_attribute)*])* #[schema(required = true)] pub $field: $type,)*
        }
    };
}

mod access;
mod batch;
mod body;
mod clock;
mod compat;
mod connection_flows;
mod connections;
mod credential_spec;
mod credentials;
mod destinations;
mod erasure;
mod events;
mod executions;
pub mod fixture;
mod flows;
mod history;
mod json;
mod lanes;
mod messages;
mod notifications;
mod oauth2_spec;
mod packs;
mod parked;
mod preview;
mod queue;
mod rejections;
mod request;
mod retention;
mod rewinds;
mod routes;
mod run_feed;
mod runs;
mod schedules;
mod send;
mod shards;
mod start;
mod stats;
mod tenants;
#[cfg(test)]
mod tests;
mod verification;

use forebay_core::health::Finding;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use self::access::*;
pub use self::batch::*;
pub use self::body::*;
pub use self::clock::*;
pub use self::compat::*;
pub use self::connection_flows::*;
pub use self::connections::*;
pub use self::credential_spec::*;
pub use self::credentials::*;
pub use self::destinations::*;
pub use self::erasure::*;
pub use self::events::*;
pub use self::executions::*;
pub use self::flows::*;
pub use self::history::*;
pub use self::lanes::*;
pub use self::messages::*;
pub use self::notifications::*;
pub use self::oauth2_spec::*;
pub use self::packs::*;
pub use self::parked::*;
pub use self::preview::*;
pub use self::queue::*;
pub use self::rejections::*;
pub use self::request::{convert_whole_floats, parse_request};
pub use self::retention::*;
pub use self::rewinds::*;
pub use self::routes::*;
pub use self::run_feed::*;
pub use self::runs::*;
pub use self::schedules::*;
pub use self::send::*;
pub use self::shards::*;
pub use self::start::*;
pub use self::stats::*;
pub use self::tenants::*;
pub use self::verification::*;

/// Response to `GET /healthz`.
#[apply(response!)]
pub struct Health {
    /// Always true, since an unhealthy process does not respond.
    pub healthy: bool,
}

/// Response to `GET /readyz`.
#[apply(response!)]
pub struct Readiness {
    /// Whether the host is accepting and processing webhooks.
    pub ready: bool,
    /// The problems of the host, the most severe first. It is ready unless one is critical.
    pub findings: Vec<Finding>,
}

/// Body of an error response.
#[apply(response!)]
pub struct ErrorBody {
    /// Error details.
    pub error: ErrorDetail,
}

/// Details of an API error.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ErrorDetail {
    /// Machine-readable error code.
    pub code: String,
    /// Human-readable description.
    pub message: String,
    /// Current state of the resource, if the request conflicts with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    /// Why the `fields` of a form have not connected the tenant. It is the error code that a link would report, such as
    /// `key_rejected`, `invalid_field`, `check_failed`, `too_many_attempts`, `account_taken` or `account_mismatch`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// One page of results.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct List<T> {
    /// Results on this page.
    pub items: Vec<T>,
    /// Cursor to pass as `after` for the next page, or null on the last page.
    #[schema(required = true)]
    pub next: Option<String>,
}
