//! Response types for parked events.
//!
//! An app receives the webhooks of all tenants on one route. An event is parked until a tenant has connected its
//! account and can take it.

use forebay_core::model::anomaly::Anomaly;
use forebay_core::model::names::{CredentialName, RouteName, TenantName};
use forebay_core::model::parking::ParkedReason;
use forebay_core::model::time::Timestamp;
use macro_rules_attribute::apply;

use crate::{Body, HeaderValue};

/// The events that an account has parked on one route of an app.
#[apply(response!)]
pub struct ParkedAccount {
    /// The app.
    pub app: CredentialName,
    /// The account, or empty for events that name none.
    pub account: String,
    /// The route that received the events.
    pub route: RouteName,
    /// The tenant that has connected the account, if any.
    pub tenant: Option<TenantName>,
    /// Why the events are still parked.
    pub reason: ParkedReason,
    /// Number of events.
    pub events: u64,
    /// Size of their bodies and headers, in bytes.
    pub bytes: u64,
    /// Whether the account has reached its bound, so that further events are refused.
    pub full: bool,
    /// When the latest event arrived.
    pub last_at: Timestamp,
}

/// A parked event.
#[apply(response!)]
pub struct ParkedEvent {
    /// The route that received it.
    pub route: RouteName,
    /// When it arrived.
    pub received_at: Timestamp,
    /// Deduplication key.
    pub dedup_key: String,
    /// How it differs from what its route expects.
    pub anomalies: Vec<Anomaly>,
    /// The stored headers.
    pub headers: Vec<HeaderValue>,
    /// The payload.
    pub body: Body,
}

/// Response to `DELETE /api/v1/parked/events`.
#[apply(response!)]
pub struct DiscardedEvents {
    /// Number of events that were deleted.
    pub discarded: u64,
    /// Whether the request stopped at its limit. If so, repeat it.
    pub more: bool,
}
