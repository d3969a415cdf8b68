//! Request and response types for destinations.
//!
//! A destination is defined in the configuration file or through the API. A request has the keys of the configuration
//! file, so only the responses have types here.

use std::collections::BTreeMap;

use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_core::named_enum;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Response to `GET /api/v1/destinations`.
#[apply(response!)]
pub struct Destinations {
    /// Destinations sorted by name: those from the configuration file, those set through the API, and removed ones that
    /// still have pending messages.
    pub items: Vec<DestinationStatus>,
}

/// A destination as seen by this host.
#[apply(response!)]
pub struct DestinationStatus {
    /// Destination name.
    pub name: DestinationName,
    /// Source of the definition.
    pub origin: DestinationOrigin,
    /// Current version, or null if the destination was never set through the API.
    pub version: Option<u64>,
    /// Effective settings, or null if the destination is unusable.
    pub settings: Option<DestinationSettings>,
    /// The keys of a tenant's own destination that only an operator can change. While there are any, only an operator
    /// can remove it.
    #[serde(default)]
    pub operator_keys: Vec<String>,
    /// The keys that are stored through the API, if this host does not use them. The URL is redacted as in `settings`.
    #[schema(value_type = Option<Object>)]
    pub stored_settings: Option<BTreeMap<String, serde_json::Value>>,
    /// Reason why this host does not use the settings stored through the API, if any.
    pub error: Option<String>,
    /// Tenants for which this host has no usable secret for the destination.
    pub missing_secrets: Vec<MissingSecret>,
    /// Number of unfinished messages. Null in list responses.
    pub pending: Option<PendingMessages>,
    /// When the destination was first set.
    pub created_at: Option<Timestamp>,
    /// When the destination was last changed.
    pub changed_at: Option<Timestamp>,
}

/// Source of a destination's definition.
#[apply(named_enum!)]
pub enum DestinationOrigin {
    /// This host's configuration file.
    Configuration,
    /// The API.
    Set,
    /// The destination was removed through the API.
    Removed,
}

/// Effective settings of a destination, by key.
// The admin API replaces this schema with one that it derives from the declaration of the keys.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(value_type = Object)]
pub struct DestinationSettings(pub serde_json::Map<String, serde_json::Value>);

/// A secret that is unavailable on this host.
#[apply(response!)]
pub struct MissingSecret {
    /// Tenant that needs the secret.
    pub tenant: TenantName,
    /// Reason why the secret is unavailable.
    pub reason: String,
}

/// Bounded count of a destination's unfinished messages.
#[apply(response!)]
#[derive(Copy, Default, Eq)]
pub struct PendingMessages {
    /// Number of messages counted.
    pub messages: u64,
    /// Whether counting stopped early, so that the true number may be higher.
    pub has_more: bool,
}

/// Response to `PUT` and `PATCH`.
#[apply(response!)]
pub struct DestinationUpdated {
    /// The updated destination.
    pub destination: DestinationStatus,
    /// Warnings about the new settings.
    pub notes: Vec<String>,
}

/// Response to `DELETE`.
#[apply(response!)]
pub struct DestinationRemoved {
    /// Destination name.
    pub name: DestinationName,
    /// Version assigned to the removal.
    pub version: u64,
    /// Messages that remain pending until the destination is set again.
    pub pending: PendingMessages,
}

/// Returns the scheme, host and port, with any path or query replaced by `…`.
pub fn redact_url(url: &http::Uri) -> String {
    let authority = url.authority().map_or("", |authority| authority.as_str());
    let suffix = if url.path_and_query().is_none_or(|path| path == "/") { "/" } else { "/…" };
    format!("{}://{authority}{suffix}", url.scheme_str().unwrap_or("https"))
}
