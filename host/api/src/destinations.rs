//! Request and response types for destinations.
//!
//! A destination is defined in the configuration file or through the API. A request has the keys of the configuration
//! file, so only the responses have types here.

use std::collections::BTreeMap;

use forebay_core::http::ResponseRule;
use forebay_core::model::destination::{Destination, Target};
use forebay_core::model::destination_lane::Ordering;
use forebay_core::model::message::UncertainPolicy;
use forebay_core::model::names::{CredentialName, DestinationName, PackName, SecretName, TenantName, TypePattern};
use forebay_core::model::rate_limit::RateLimit;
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

/// Effective settings of a destination. The keys match `[destinations.NAME]` in the configuration file, and
/// setting them to these values changes nothing. A key is absent if no value stands for its default.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DestinationSettings {
    /// Scheme, host and port. The path and query are redacted because they may contain secrets, except for a database.
    pub url: String,
    /// Name of the signing secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<SecretName>,
    /// Message types that the destination receives.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subscribe: Vec<TypePattern>,
    /// Name of the credential to send.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credential: Option<CredentialName>,
    /// Whether a tenant without that credential uses the shared one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow_shared_credential: Option<bool>,
    /// Request rate of each tenant, or of each of its connections, such as `100/10s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_limit: Option<RateLimit>,
    /// Request rate of all tenants together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub total_rate_limit: Option<RateLimit>,
    /// Timeout for one attempt, in milliseconds. For a step, it is the time without progress. If absent, it is 15
    /// seconds, but five minutes for a step that writes to an API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline_ms: Option<u64>,
    /// Backoff after the first failed attempt, in milliseconds.
    pub retry_initial_ms: u64,
    /// Maximum backoff between attempts, in milliseconds.
    pub retry_max_ms: u64,
    /// Number of failed attempts after which a message has failed for good.
    pub attempts_max: u32,
    /// Whether a pack may end the retries of its steps early.
    pub pack_retries: bool,
    /// Policy for attempts with an unknown outcome. If absent, a step's write to an API is held unless it is safe to
    /// repeat, and everything else is retried.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uncertain: Option<UncertainPolicy>,
    /// Patterns of the writes that are safe to repeat. `/**` stands for all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub idempotent: Vec<String>,
    /// Hours for which the API remembers an idempotency key, if it honours them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idempotency_key_hours: Option<u64>,
    /// HTTP statuses that fail a message at once, without a retry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub permanent_statuses: Option<Vec<String>>,
    /// Rules that say what a response means when its status does not.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub response_rules: Vec<ResponseRule>,
    /// Headers that are added to the requests that do not set them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
    /// Header that carries the idempotency key of a step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idempotency_header: Option<String>,
    /// The API's other hosts, to which a redirect keeps the credential.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub redirect_hosts: Vec<String>,
    /// Set if requests offer HTTP/2.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http2: Option<bool>,
    /// Set if the name of a list in a form or query gets brackets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub list_brackets: Option<bool>,
    /// The packs that may run any statement on a database, without an admin's approval.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trusted_packs: Vec<PackName>,
    /// Days for which a database keeps receipts. With 0, its writes are at-least-once.
    #[serde(skip_serializing_if = "Option::is_none")]
    // A receipt is a row that commits with a write, so that a retry which finds it does not write again.
    pub receipt_days: Option<u64>,
    /// Maximum number of connections from each host to a database.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections: Option<u16>,
    /// Exact limit on each tenant's unordered messages in flight, or null if the limit follows the destination.
    pub in_flight_messages: Option<u32>,
    /// The value at which a limit that follows the destination starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_flight_initial: Option<u32>,
    /// Maximum in-flight data per lane, in MiB. If absent, a lane has 16 MiB on each host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_flight_mib: Option<u64>,
    /// Ordering mode: `none`, `exact` or `hashed`. If absent, the messages of each key are sent in order.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ordering: Option<String>,
    /// Number of ordering domains if `ordering` is `hashed`.
    #[serde(skip_serializing_if = "Option::is_none")]
    // Ordering keys are hashed into this many queues, each of which sends one message at a time.
    pub ordering_domains: Option<u16>,
    /// Scheduling weight relative to the tenant's other destinations.
    pub weight: u32,
    /// Number of shards that each tenant's messages are spread over.
    pub partitions: u16,
}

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

impl From<&Destination> for DestinationSettings {
    fn from(destination: &Destination) -> Self {
        let millis = |duration: std::time::Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let (ordering, ordering_domains) = match destination.ordering {
            Ordering::None => ("none", None),
            Ordering::Exact => ("exact", None),
            Ordering::Hashed { domains } => ("hashed", Some(domains)),
        };
        let http = destination.http();
        let sql = destination.sql();
        let has_policy = destination.uncertain != UncertainPolicy::Retry || http.is_some_and(|http| http.repeats_all);
        let key_lifetime = http.and_then(|http| http.idempotence.key_lifetime);
        let headers = http.iter().flat_map(|http| &http.headers);
        Self {
            url: match &destination.target {
                Target::Http(http) => redact_url(&http.url),
                Target::Sql(sql) => sql.url.clone(),
            },
            secret: destination.signing_secret().cloned(),
            subscribe: destination.subscribe.clone(),
            credential: destination.access.credential.clone(),
            allow_shared_credential: destination.access.allow_shared_credential.then_some(true),
            rate_limit: destination.access.rate_limit,
            total_rate_limit: destination.access.total_rate_limit,
            // Setting the key gives both deadlines its value, and their defaults differ.
            deadline_ms: (destination.deadline == destination.write_deadline).then_some(millis(destination.deadline)),
            retry_initial_ms: millis(destination.retry.initial),
            retry_max_ms: millis(destination.retry.max),
            attempts_max: destination.retry.failures_max,
            pack_retries: destination.pack_retries,
            uncertain: has_policy.then_some(destination.uncertain),
            idempotent: http.iter().flat_map(|http| &http.idempotence.requests).map(ToString::to_string).collect(),
            idempotency_key_hours: key_lifetime.map(|lifetime| lifetime.as_secs() / 3_600),
            permanent_statuses: http.map(|http| http.permanent_statuses.iter().map(u16::to_string).collect()),
            response_rules: http.map(|http| http.response_rules.clone()).unwrap_or_default(),
            headers: headers
                .map(|(name, value)| (name.to_string(), value.to_str().unwrap_or_default().into()))
                .collect(),
            idempotency_header: http.map(|http| http.idempotency_header.to_string()),
            redirect_hosts: http.iter().flat_map(|http| &http.redirect_hosts).map(ToString::to_string).collect(),
            http2: http.is_some_and(|http| http.http2).then_some(true),
            list_brackets: http.is_some_and(|http| http.list_brackets).then_some(true),
            trusted_packs: sql.map(|sql| sql.trusted_packs.clone()).unwrap_or_default(),
            receipt_days: sql.map(|sql| sql.receipts.unwrap_or_default().as_secs() / 86_400),
            connections: sql.map(|sql| sql.connections),
            // With an `adaptive_max`, the host adjusts the limit to the destination's load, and `messages` is only its
            // starting value. Otherwise `messages` is the fixed limit.
            in_flight_messages: destination.limits.adaptive_max.is_none().then_some(destination.limits.messages),
            in_flight_initial: destination.limits.adaptive_max.is_some().then_some(destination.limits.messages),
            in_flight_mib: destination.has_byte_limit.then_some(destination.limits.bytes >> 20),
            ordering: (destination.has_key_lanes && !destination.name.is_owned()).then(|| ordering.to_owned()),
            ordering_domains,
            weight: destination.weight,
            partitions: destination.partitions,
        }
    }
}

/// Returns the scheme, host and port, with any path or query replaced by `…`.
pub fn redact_url(url: &http::Uri) -> String {
    let authority = url.authority().map_or("", |authority| authority.as_str());
    let suffix = if url.path_and_query().is_none_or(|path| path == "/") { "/" } else { "/…" };
    format!("{}://{authority}{suffix}", url.scheme_str().unwrap_or("https"))
}
