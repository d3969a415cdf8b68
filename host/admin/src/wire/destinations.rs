//! Request and response types for destinations.

use forebay_core::model::destination::Destination;
use forebay_core::model::destination_lane::Ordering;
use forebay_core::model::message::UncertainPolicy;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::rfc3339;
use forebay_delivery::destinations::DestinationEntry;

/// Response to `GET /api/v1/destinations`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Destinations {
    /// Destinations sorted by name: those from the configuration file, those set through the API, and removed ones that
    /// still have pending messages.
    pub items: Vec<DestinationStatus>,
}

/// A destination as seen by this host.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct DestinationStatus {
    /// Destination name.
    pub name: String,
    /// Source of the definition: `configuration`, `set` (through the API) or `removed`.
    pub origin: String,
    /// Current version, or null if the destination was never set through the API.
    #[schema(required = true)]
    pub version: Option<u64>,
    /// Effective settings, or null if the destination is unusable.
    #[schema(required = true)]
    pub settings: Option<DestinationSettings>,
    /// Reason why this host does not use the settings stored through the API, if any.
    #[schema(required = true)]
    pub error: Option<String>,
    /// Tenants for which this host has no usable secret for the destination.
    pub missing_secrets: Vec<MissingSecret>,
    /// Number of unfinished messages. Null in list responses.
    #[schema(required = true)]
    pub pending: Option<PendingMessages>,
    /// When the destination was first set.
    #[schema(required = true)]
    pub created_at: Option<String>,
    /// When the destination was last changed.
    #[schema(required = true)]
    pub changed_at: Option<String>,
}

/// Effective settings of a destination. The keys match `[destinations.NAME]` in the configuration file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DestinationSettings {
    /// Scheme, host and port. The path and query are redacted because they may contain secrets.
    pub url: String,
    /// Name of the signing secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// Message types that the destination receives.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subscribe: Vec<String>,
    /// Name of the credential to send.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credential: Option<String>,
    /// Whether a tenant without that credential uses the shared one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow_shared_credential: Option<bool>,
    /// Request rate of each tenant, such as `100/10s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_limit: Option<String>,
    /// Request rate of all tenants together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub total_rate_limit: Option<String>,
    /// Timeout for one attempt, in milliseconds.
    pub deadline_ms: u64,
    /// Backoff after the first failed attempt, in milliseconds.
    pub retry_initial_ms: u64,
    /// Maximum backoff between attempts, in milliseconds.
    pub retry_max_ms: u64,
    /// Number of failed attempts after which a message is dead.
    pub attempts_max: u32,
    /// Policy for attempts with an unknown outcome: `retry`, `hold` or `end`.
    pub uncertain: String,
    /// HTTP statuses that make a message dead at once.
    pub permanent_statuses: Vec<String>,
    /// Header that carries the idempotency key of a step.
    pub idempotency_header: String,
    /// Maximum number of in-flight messages per lane.
    pub in_flight_messages: u32,
    /// Maximum in-flight data per lane, in MiB.
    pub in_flight_mib: u64,
    /// Ordering mode: `none`, `exact` or `hashed`.
    pub ordering: String,
    /// Number of ordering domains if `ordering` is `hashed`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ordering_domains: Option<u16>,
    /// Scheduling weight relative to the tenant's other destinations.
    pub weight: u32,
    /// Number of shards that each tenant's messages are spread over.
    pub partitions: u16,
}

/// A secret that is unavailable on this host.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MissingSecret {
    /// Tenant that needs the secret.
    pub tenant: String,
    /// Reason why the secret is unavailable.
    pub reason: String,
}

/// Bounded count of a destination's unfinished messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PendingMessages {
    /// Number of messages counted.
    pub messages: u64,
    /// Whether counting stopped early, so that the true number may be higher.
    pub has_more: bool,
}

/// Response to `PUT` and `PATCH`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct DestinationUpdated {
    /// The updated destination.
    pub destination: DestinationStatus,
    /// Warnings about the new settings.
    pub notes: Vec<String>,
}

/// Response to `DELETE`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct DestinationRemoved {
    /// Destination name.
    pub name: String,
    /// Version assigned to the removal.
    pub version: u64,
    /// Messages that remain pending until the destination is set again.
    pub pending: PendingMessages,
}

impl From<DestinationEntry> for DestinationStatus {
    fn from(entry: DestinationEntry) -> Self {
        let DestinationEntry {
            name,
            destination,
            configured,
            stored: stored_row,
            error,
            secret_errors: missing_secrets,
        } = entry;
        let is_removed = stored_row.as_ref().is_some_and(|row| row.removed);
        let origin = match (configured, is_removed) {
            (true, _) => "configuration",
            (false, true) => "removed",
            (false, false) => "set",
        };
        let overridden = configured && stored_row.is_some() && !is_removed;
        let overridden = overridden
            .then(|| "also set through the API, but this host's configuration file takes precedence".to_owned());
        Self {
            name: name.to_string(),
            origin: origin.to_owned(),
            version: stored_row.as_ref().map(|row| row.version),
            settings: destination.as_ref().map(DestinationSettings::from),
            error: error.or(overridden),
            missing_secrets: missing_secrets
                .into_iter()
                .map(|(tenant, reason)| MissingSecret { tenant: tenant.to_string(), reason })
                .collect(),
            pending: None,
            created_at: stored_row.as_ref().map(|row| rfc3339(row.created_at)),
            changed_at: stored_row.as_ref().map(|row| rfc3339(row.changed_at)),
        }
    }
}

impl From<&Destination> for DestinationSettings {
    fn from(destination: &Destination) -> Self {
        let millis = |duration: std::time::Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let (ordering, ordering_domains) = match destination.ordering {
            Ordering::None => ("none", None),
            Ordering::Exact => ("exact", None),
            Ordering::Hashed { domains } => ("hashed", Some(domains)),
        };
        let uncertain = match destination.uncertain {
            UncertainPolicy::Retry => "retry",
            UncertainPolicy::Hold => "hold",
            UncertainPolicy::End => "end",
        };
        Self {
            url: redact_url(&destination.url),
            secret: destination.secret.as_ref().map(ToString::to_string),
            subscribe: destination.subscribe.iter().map(ToString::to_string).collect(),
            credential: destination.access.credential.as_ref().map(ToString::to_string),
            allow_shared_credential: destination.access.allow_shared_credential.then_some(true),
            rate_limit: destination.access.rate_limit.as_ref().map(ToString::to_string),
            total_rate_limit: destination.access.total_rate_limit.as_ref().map(ToString::to_string),
            deadline_ms: millis(destination.deadline),
            retry_initial_ms: millis(destination.retry.initial),
            retry_max_ms: millis(destination.retry.max),
            attempts_max: destination.retry.failures_max,
            uncertain: uncertain.to_owned(),
            permanent_statuses: destination.permanent_statuses.iter().map(u16::to_string).collect(),
            idempotency_header: destination.idempotency_header.to_string(),
            in_flight_messages: destination.limits.messages,
            in_flight_mib: destination.limits.bytes >> 20,
            ordering: ordering.to_owned(),
            ordering_domains,
            weight: destination.weight,
            partitions: destination.partitions,
        }
    }
}

impl From<forebay_store::PendingCount> for PendingMessages {
    fn from(pending: forebay_store::PendingCount) -> Self {
        Self { messages: pending.messages, has_more: pending.truncated }
    }
}

/// Returns the scheme, host and port, with any path or query replaced by `…`.
pub(super) fn redact_url(url: &http::Uri) -> String {
    let authority = url.authority().map_or("", |authority| authority.as_str());
    let suffix = if url.path_and_query().is_none_or(|path| path == "/") { "/" } else { "/…" };
    format!("{}://{authority}{suffix}", url.scheme_str().unwrap_or("https"))
}
