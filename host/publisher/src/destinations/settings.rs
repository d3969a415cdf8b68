//! Parsing and validation of [`Destination`]s.
//!
//! The same rules apply to `[destinations.NAME]` tables and to destinations set through the admin API.
//!
//! Each key is declared once, as a field of [`RawDestination`]. The configuration reference, the API's schemas, its
//! access checks and audit entries, the CLI's output and the console's form are derived from that field's type, its doc
//! comment and these keywords:
//!
//! - `x-rules`: the key's [`KeyRule`]s.
//! - `x-unset`: what the CLI and the console show for a key whose default is not a value.
//! - `example`: the form's placeholder. The form's test needs one if the type does not yield valid values.
//!
//! A destination is either shared by all tenants, or owned by one, which may set it up itself and so gets stricter
//! limits.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;
use std::sync::LazyLock;
use std::time::Duration;

use forebay_core::model::destination::{
    ADAPTIVE_LIMIT_MAX, AccessPolicy, DEFAULT_DEADLINE, DEFAULT_DELIVERY_POLICY, DEFAULT_IDEMPOTENCY_HEADER,
    DEFAULT_ORDERING, DESTINATION_SHARE_DIVISOR, Destination, HttpTarget, LaneLimits, OWNED_ORDERING, Target,
};
use forebay_core::model::destination_lane::Ordering;
use forebay_core::model::idempotence::{Idempotence, IdempotentRequests};
use forebay_core::model::message::{UncertainPolicy, fold_header, is_privileged_header};
use forebay_core::model::names::{DestinationName, SecretName};
use forebay_core::model::redact::quotable;
use forebay_core::model::response_rule::ResponseRule;
use forebay_core::model::retry::RetryPolicy;
use forebay_core::model::sql::SqlTarget;
use forebay_core::model::step::StepTimeouts;
use forebay_core::model::url::{self, HostPattern, UrlError};
use forebay_sql::destination::{Family, ServerAddress};
use forebay_tenants::ApiPreset;
use forebay_toml_schema::units::{MIB, Millis};
use forebay_toml_schema::{Report, schema, section, validate};
use http::{HeaderName, HeaderValue};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use self::KeyRule::{Audited, Http, Limit, Owned, Shared, Sql, Tenant};

/// The JSON Schema of a destination's keys.
pub static SCHEMA: LazyLock<Value> = LazyLock::new(schema::generate::<RawDestination>);

/// Maximum length of the name and of the value of one of a destination's `headers`.
const HEADER_BYTES_MAX: usize = 256;

/// A rule in the `x-rules` of a key.
///
/// A key without rules applies to every destination, only an operator may set it, and its text is not audited.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyRule {
    /// A tenant's token may set it on the tenant's own destinations.
    Tenant,
    /// Once an operator has set it, a tenant's token can no longer change it.
    Limit,
    /// The audit log records its value, which must not be able to hold a secret.
    Audited,
    /// Only for a tenant's own destination.
    Owned,
    /// Only for a shared destination, because it can affect other tenants.
    Shared,
    /// Only for an HTTP destination.
    Http,
    /// Only for a database.
    Sql,
}

impl KeyRule {
    /// Returns `true` if `key` has this rule. An unknown key has none.
    pub fn applies_to(self, key: &str) -> bool {
        SCHEMA["properties"][key]["x-rules"].as_array().is_some_and(|rules| rules.contains(&json!(self)))
    }

    /// Returns the keys that have this rule.
    pub fn keys(self) -> impl Iterator<Item = &'static str> {
        schema::properties(&SCHEMA).map(|(key, _)| key).filter(move |key| self.applies_to(key))
    }
}

/// Host-wide in-flight limits, shared by all destinations.
#[derive(Debug, Clone, Copy)]
pub struct InFlightMax {
    /// Message limit: the smaller of the publisher's limit and the per-shard claim limit.
    pub messages: usize,
    /// Limit on the total size of bodies and headers.
    pub bytes: usize,
}

section! {
    /// A destination that packs emit to as `NAME`. `forebay destination set` accepts the same keys at runtime.
    #[derive(Serialize)]
    pub struct RawDestination {
        /// Name of an API preset, which supplies defaults for the other keys.
        #[schemars(extend("enum" = ApiPreset::names(), "x-rules" = [Tenant, Audited]))]
        preset: Option<String> = None,
        /// The `http` or `https` URL to post messages to, or the `postgres` or `mysql` URL of a database. Must not
        /// contain credentials. Required, unless the preset has one.
        #[schemars(length(min = 1), example = &"https://crm.example/hooks", extend("x-rules" = [Tenant]))]
        url: Option<String> = None,
        /// Name of the secret used to sign messages (Standard Webhooks). If unset, messages are unsigned.
        #[schemars(length(min = 1), example = &"crm-signing", extend("x-rules" = [Tenant, Http]))]
        secret: Option<String> = None,
        /// Message types to receive, such as `["invoice.paid", "user.*"]`. Only for a tenant's own destination.
        #[schemars(length(max = 256), example = ["invoice.paid", "user.*"])]
        #[schemars(extend("x-rules" = [Tenant, Audited, Owned]))]
        subscribe: Vec<String> = Vec::new(),
        /// Name of the credential to send, as stored by `forebay credential set`. Each tenant uses its own, and its
        /// requests wait until it has one. A database always uses the shared one, whose type must be `basic`.
        #[schemars(example = &"crm", extend("x-rules" = [Tenant]))]
        credential: Option<String> = None,
        /// Whether a tenant without its own credential uses the shared credential of the same name.
        #[schemars(extend("x-rules" = [Audited, Shared]))]
        allow_shared_credential: bool = false,
        /// Request rate of each tenant, or of each of its connections, across all hosts, such as `100/10s` or
        /// `5000/h burst 50`. Messages, steps and batch reads all count. If unset, there is no limit.
        #[schemars(example = &"100/10s", extend("x-rules" = [Tenant, Limit, Audited]))]
        rate_limit: Option<String> = None,
        /// Like `rate_limit`, but for all tenants together.
        #[schemars(example = &"5000/h burst 50", extend("x-rules" = [Shared]))]
        total_rate_limit: Option<String> = None,
        /// Deadline for one attempt, covering DNS lookup, connect, TLS handshake, request and response. By default it
        /// is 15 seconds, but five minutes for a step that writes to an API.
        #[schemars(range(min = 100, max = 900_000))]
        #[schemars(extend("x-rules" = [Tenant], "x-unset" = "15 s, or 5 min for a step's write to an API"))]
        deadline_ms: Option<u64> = None,
        /// Maximum backoff after the first failed attempt. Doubles with each further failure, but beyond eight seconds
        /// only up to a tenth of the time for which the message has been failing.
        #[serde(rename = "retry_initial_ms", with = "Millis")]
        #[schemars(range(min = 1, max = 86_400_000), extend("x-rules" = [Tenant]))]
        retry_initial: Duration = DEFAULT_DELIVERY_POLICY.retry.initial,
        /// Cap on the retry backoff.
        #[serde(rename = "retry_max_ms", with = "Millis")]
        #[schemars(range(min = 1, max = 86_400_000), extend("x-rules" = [Tenant]))]
        retry_max: Duration = DEFAULT_DELIVERY_POLICY.retry.max,
        /// Number of failed attempts after which a message is `failed`. If unset, as many as are needed to keep
        /// retrying for at least 72 hours. Throttled attempts do not count.
        #[schemars(range(min = 1, max = 1_000_000_000), extend("x-rules" = [Tenant]))]
        attempts_max: Option<u32> = None,
        /// Policy for attempts with an unknown outcome: `retry` with the same idempotency key, `hold` the message for
        /// an operator, or `end` it as `failed`. By default, a step's write is held unless it is safe to repeat, and
        /// everything else is retried.
        #[schemars(extend("x-rules" = [Tenant, Audited], "x-unset" = "holds the writes that are not safe to repeat"))]
        uncertain: Option<UncertainPolicy> = None,
        /// The writes that are safe to repeat after an unknown outcome: `true` for all, or patterns such as
        /// `["/search", "PATCH /issues/*"]`. `PUT` and `DELETE` always are.
        #[schemars(example = ["/search", "PATCH /issues/*"], extend("x-rules" = [Tenant, Audited, Http]))]
        idempotent: IdempotentRequests = IdempotentRequests::default(),
        /// Hours for which the API remembers an idempotency key, and for which a write is therefore safe to repeat. Set
        /// it only if the API honours such keys.
        #[schemars(range(min = 1, max = 8_760), extend("x-rules" = [Tenant, Audited, Http]))]
        idempotency_key_hours: Option<u16> = None,
        /// HTTP statuses that fail a message at once, such as `["400", "422"]`. Accepts 300 to 599. All other
        /// failures are retried.
        #[schemars(example = ["400", "422"], extend("x-rules" = [Tenant, Http]))]
        permanent_statuses: Vec<String> = Vec::new(),
        /// Whether a pack may end the retries of its steps early, with `attempts`, `retry_time_ms` and `allow`. If not,
        /// only this destination's settings count.
        #[schemars(extend("x-rules" = [Tenant, Audited]))]
        pack_retries: bool = true,
        /// Rules that recognize an expired token, a rate limit or a failure in a response whose status does not show
        /// it, such as `[{ statuses = [200], pointer = "/error", equals = ["expired"], means = "unauthorized" }]`. The
        /// first one that matches decides.
        #[schemars(length(max = 16), example = json!([{"statuses": [403], "means": "throttled"}]))]
        #[schemars(extend("x-rules" = [Tenant, Http]))]
        response_rules: Vec<ResponseRule> = Vec::new(),
        /// Headers to add to the requests that do not set them, such as `{ api-version = "3" }`. They are not secret.
        #[schemars(example = json!({"api-version": "3"}), extend("maxProperties" = 16, "x-rules" = [Tenant, Http]))]
        headers: BTreeMap<String, String> = BTreeMap::new(),
        /// Header that carries the idempotency key of a step, unless the flow sets that header itself.
        #[schemars(example = &"x-idempotency-key", extend("x-rules" = [Tenant, Http]))]
        idempotency_header: String = DEFAULT_IDEMPOTENCY_HEADER.to_owned(),
        /// The API's other hosts, such as `["*.api.example"]`. A redirect to one of them keeps the credential, if it
        /// has the scheme and port of the base URL. So does a direct call to one that is listed without `*`.
        #[schemars(length(max = 16), example = ["*.api.example"], extend("x-rules" = [Tenant, Audited, Http]))]
        redirect_hosts: Vec<String> = Vec::new(),
        /// Whether to offer HTTP/2 over TLS, for a server that needs it. A connection still carries one request at a
        /// time. Not for a tenant's own destination.
        #[schemars(extend("x-rules" = [Audited, Shared, Http]))]
        http2: bool = false,
        /// Whether a list in the `form` or `query` of a TypeScript flow is sent as `a[]=1&a[]=2` instead of `a=1&a=2`.
        #[schemars(extend("x-rules" = [Tenant, Http]))]
        list_brackets: bool = false,
        /// Whether the application may call the API through the host, without a flow. It can then do all that each
        /// tenant's credential allows.
        #[schemars(extend("x-rules" = [Audited, Http]))]
        direct_calls: bool = false,
        /// For a database: the packs that may run any statement with its login, such as `["issue-sync"]`. The statements
        /// of other packs need an admin's approval.
        #[schemars(length(max = 64), example = ["issue-sync"], extend("x-rules" = [Audited, Sql]))]
        trusted_packs: Vec<String> = Vec::new(),
        /// For a database: days for which it keeps the receipts that make writes apply exactly once. With 0, it keeps
        /// none, and writes are at-least-once.
        #[schemars(range(min = 0, max = 3_650), extend("x-rules" = [Audited, Sql]))]
        receipt_days: u16 = 30,
        /// For a database: maximum number of connections from each host.
        #[schemars(range(min = 1, max = 64), extend("x-rules" = [Sql]))]
        connections: u16 = 16,
        /// Exact limit on each tenant's unordered messages and steps in flight. Unless `ordering` is set, it also
        /// applies, separately, to the messages with an ordering key. Must not exceed half of `publish.in_flight_max`.
        /// By default the limit follows the destination: it grows up to 1,024 while that raises throughput, and shrinks
        /// when requests are refused or come near their timeout.
        #[schemars(range(min = 1, max = 32_768), example = 8)]
        #[schemars(extend("x-rules" = [Tenant, Limit], "x-unset" = "follows the destination"))]
        in_flight_messages: Option<u32> = None,
        /// The value at which a limit that follows the destination starts. Raise it for a slow API that takes many
        /// requests at once. It is capped at half of `publish.in_flight_max`, and ignored with `in_flight_messages`.
        #[schemars(range(min = 4, max = 1_024), example = 256, extend("x-rules" = [Tenant, Limit]))]
        in_flight_initial: u32 = DEFAULT_DELIVERY_POLICY.limits.messages,
        /// Exact limit on the bodies and headers in flight in each lane, in MiB. Must not exceed an eighth of
        /// `memory.buffers_mib`. A message larger than the limit is sent alone. By default a lane has 16 MiB on each
        /// host.
        #[schemars(range(min = 1, max = 65_536), example = 4)]
        #[schemars(extend("x-rules" = [Tenant, Limit], "x-unset" = "16 MiB on each host"))]
        in_flight_mib: Option<u32> = None,
        /// Ordering mode for messages with the same ordering key. By default they are sent in order, and all keys share
        /// one in-flight limit. `exact` gives each key a lane outside that limit, `hashed` spreads keys over
        /// `ordering_domains` lanes, and `none` does not preserve order. A retrying or uncertain message blocks those
        /// behind it. A change to or from `hashed` or `none` rebuilds every shard index.
        #[schemars(extend("x-rules" = [Audited, Shared], "x-unset" = "each key in order"))]
        ordering: Option<RawOrdering> = None,
        /// Number of lanes per tenant when `ordering` is `hashed`.
        #[schemars(range(min = 1, max = 4_096), extend("x-rules" = [Shared]))]
        ordering_domains: u16 = 64,
        /// Number of shards that each tenant's messages are spread over, so that several hosts can send them. Each
        /// partition has its own in-flight limits and circuit. Messages that are kept in order stay on one shard.
        /// Cannot be combined with `in_flight_messages` or `in_flight_mib`.
        #[schemars(range(min = 1, max = 64), extend("x-rules" = [Shared]))]
        partitions: u16 = 1,
        /// Scheduling weight relative to other destinations.
        #[schemars(range(min = 1, max = 1_000))]
        weight: u32 = DEFAULT_DELIVERY_POLICY.weight,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum RawOrdering {
    None,
    Exact,
    Hashed,
}

impl RawDestination {
    /// Validates the destination against the host-wide `limits`, recording any problems in `report`.
    pub fn check(self, name: &str, limits: InFlightMax, report: &mut Report) -> Option<Destination> {
        let parsed_name = DestinationName::parse_configured(name).map_err(|error| {
            report.reject(&format!("destinations.{name}"), format_args!("is invalid: {error}"));
        });
        self.build(name, parsed_name.ok(), limits, report)
    }

    fn build(
        self,
        name: &str,
        parsed_name: Option<DestinationName>,
        limits: InFlightMax,
        report: &mut Report,
    ) -> Option<Destination> {
        let path = |key: &str| format!("destinations.{name}.{key}");
        let is_owned = parsed_name.as_ref().is_some_and(DestinationName::is_owned);
        let is_sql = self.url.as_deref().and_then(Family::of_url).is_some();
        for (rule, is_met, reason) in [
            (Owned, is_owned, "needs a tenant's own destination, which is named TENANT.NAME"),
            (Shared, !is_owned, "cannot be set for a tenant's own destination"),
            (Http, !is_sql, "needs an `http` or `https` URL: remove it"),
            (Sql, is_sql, "needs a `postgres` or `mysql` URL: remove it"),
        ] {
            if !is_met {
                self.changed_keys(rule).for_each(|key| report.reject(&path(key), reason));
            }
        }
        let subscribe =
            self.subscribe.iter().filter_map(|text| parse_key(Some(text), &path("subscribe"), report)).collect();
        let target = match (is_sql, is_owned) {
            (true, true) => {
                report.reject(&path("url"), "must be http or https for a tenant's own destination");
                None
            }
            (true, false) => self.sql_target(name, report).map(Target::Sql),
            (false, _) => self.http_target(name, report).map(Target::Http),
        };
        if self.partitions > 1 && (self.in_flight_messages.is_some() || self.in_flight_mib.is_some()) {
            report.reject(
                &path("partitions"),
                "must be 1 if the destination or its preset sets `in_flight_messages` or `in_flight_mib`: each \
                 partition would use the whole limit",
            );
        }
        if self.retry_initial > self.retry_max {
            report.reject(&path("retry_initial_ms"), "must not exceed `retry_max_ms`");
        }
        if let Some(messages) = self.in_flight_messages
            && let Err(reason) = check_message_share(messages, limits.messages)
        {
            report.reject(&path("in_flight_messages"), reason);
        }
        let bytes = self.in_flight_mib.map_or(DEFAULT_DELIVERY_POLICY.limits.bytes as usize, |mib| mib as usize * MIB);
        if let Err(reason) = check_byte_share(bytes, limits.bytes) {
            report.reject(&path("in_flight_mib"), reason);
        }
        let access = AccessPolicy {
            credential: parse_key(self.credential.as_deref(), &path("credential"), report),
            allow_shared_credential: self.allow_shared_credential,
            rate_limit: parse_key(self.rate_limit.as_deref(), &path("rate_limit"), report),
            total_rate_limit: parse_key(self.total_rate_limit.as_deref(), &path("total_rate_limit"), report),
        };
        let retry = RetryPolicy::outlasting_outage(self.retry_initial, self.retry_max);
        let deadline = self.deadline_ms.map(Duration::from_millis);
        Some(Destination {
            name: parsed_name?,
            target: target?,
            subscribe,
            access,
            deadline: deadline.unwrap_or(DEFAULT_DEADLINE),
            write_deadline: deadline.unwrap_or(StepTimeouts::DEFAULT.write),
            retry: RetryPolicy { failures_max: self.attempts_max.unwrap_or(retry.failures_max), ..retry },
            uncertain: self.uncertain.unwrap_or(DEFAULT_DELIVERY_POLICY.uncertain),
            pack_retries: self.pack_retries,
            // Changing the ordering rebuilds queues that all tenants share, so it is fixed for an owned destination.
            ordering: match self.ordering {
                _ if is_owned => OWNED_ORDERING,
                None => DEFAULT_ORDERING,
                Some(RawOrdering::None) => Ordering::None,
                Some(RawOrdering::Exact) => Ordering::Exact,
                Some(RawOrdering::Hashed) => Ordering::Hashed { domains: self.ordering_domains },
            },
            has_key_lanes: is_owned || self.ordering.is_some(),
            limits: lane_limits(self.in_flight_messages, self.in_flight_initial, bytes as u64, limits),
            has_byte_limit: self.in_flight_mib.is_some(),
            weight: self.weight,
            partitions: self.partitions,
        })
    }

    /// Returns the keys with `rule` that do not have their default.
    fn changed_keys(&self, rule: KeyRule) -> impl Iterator<Item = &'static str> {
        let values = json!(self);
        rule.keys().filter(move |key| values[*key] != SCHEMA["properties"][*key]["default"])
    }

    fn http_target(&self, name: &str, report: &mut Report) -> Option<HttpTarget> {
        let path = |key: &str| format!("destinations.{name}.{key}");
        // `expand_preset` has already reported a missing URL.
        let url = self.url.as_deref().map(parse_url).transpose();
        let url = url.map_err(|reason| report.reject(&path("url"), reason));
        let secret = self.secret.as_deref().map(str::parse::<SecretName>).transpose().map_err(|_| {
            let reason = "must be the name of a secret (1 to 63 characters from a-z, 0-9, `-`, `_`), not its value";
            report.reject(&path("secret"), reason);
        });
        let permanent_statuses = parse_statuses(&self.permanent_statuses).map_err(|text| {
            report.reject(
                &path("permanent_statuses"),
                format_args!("contains `{}`: expected a status from 300 to 599", quotable(&text)),
            )
        });
        let headers = self.check_http(name, report);
        let idempotency_header =
            self.idempotency_header.parse::<HeaderName>().ok().filter(|name| !is_privileged_header(name.as_str()));
        if idempotency_header.is_none() {
            report.reject(&path("idempotency_header"), "must be a header name that the host does not reserve");
        }
        let idempotence = Idempotence::parse(&self.idempotent, self.idempotency_key_hours)
            .map_err(|error| report.reject(&path("idempotent"), error));
        let mut redirect_hosts = Vec::new();
        for text in &self.redirect_hosts {
            // A redirect to these hosts keeps the credential, so a pattern as wide as `*.com` would give it to anyone.
            if text.starts_with('*') && text.trim_end_matches('.').matches('.').count() < 2 {
                report.reject(&path("redirect_hosts"), "must name the API's own domains, such as `*.api.example`");
            }
            redirect_hosts.extend(parse_key::<HostPattern>(Some(text), &path("redirect_hosts"), report));
        }
        Some(HttpTarget {
            url: url.ok()??,
            secret: secret.ok()?,
            permanent_statuses: permanent_statuses.ok()?,
            response_rules: self.response_rules.clone(),
            headers,
            idempotency_header: idempotency_header?,
            idempotence: idempotence.ok()?,
            repeats_all: self.uncertain == Some(UncertainPolicy::Retry),
            redirect_hosts,
            http2: self.http2,
            list_brackets: self.list_brackets,
            direct_calls: self.direct_calls,
        })
    }

    fn sql_target(&self, name: &str, report: &mut Report) -> Option<SqlTarget> {
        let url = self.url.clone()?;
        if let Err(error) = ServerAddress::parse(&url, None) {
            report.reject(&format!("destinations.{name}.url"), format_args!("is invalid: {error}"));
        }
        let path = format!("destinations.{name}.trusted_packs");
        let trusted_packs = self.trusted_packs.iter().filter_map(|text| parse_key(Some(text), &path, report)).collect();
        let receipts = (self.receipt_days > 0).then(|| Duration::from_secs(u64::from(self.receipt_days) * 86_400));
        Some(SqlTarget { url, trusted_packs, receipts, connections: self.connections })
    }

    /// Checks `response_rules` and `headers`, and returns the valid headers.
    fn check_http(&self, name: &str, report: &mut Report) -> Vec<(HeaderName, HeaderValue)> {
        for (index, rule) in self.response_rules.iter().enumerate() {
            if let Err(reason) = rule.check() {
                report.reject(&format!("destinations.{name}.response_rules[{index}]"), reason);
            }
        }
        let mut headers = Vec::new();
        for (header, value) in &self.headers {
            let path = format!("destinations.{name}.headers.{header}");
            match parse_header(header, value) {
                Ok(_) if header.eq_ignore_ascii_case(&self.idempotency_header) => {
                    report.reject(&path, "is the `idempotency_header`, which must differ for each step");
                }
                Ok(header) => headers.push(header),
                Err(reason) => report.reject(&path, reason),
            }
        }
        headers
    }
}

/// Parses a destination set through the admin API. `document` is JSON with the keys of `[destinations.NAME]`.
///
/// # Errors
///
/// Returns one message for each problem found.
pub fn parse_destination(
    name: &DestinationName,
    document: &str,
    limits: InFlightMax,
) -> Result<Destination, Vec<String>> {
    let mut document: Map<String, Value> =
        serde_json::from_str(document).map_err(|error| vec![format!("invalid JSON: {error}")])?;
    // This key is no setting. It only records which of the others the tenant has set, as opposed to an operator.
    document.retain(|key, _| key != forebay_tenants::TENANT_KEYS);
    let mut document = Value::Object(document);
    let mut report = Report::default();
    expand_preset(name.as_str(), &mut document, &mut report);
    validate(&SCHEMA, &format!("destinations.{name}"), &mut document, &mut report);
    if name.is_owned() {
        restrict_owned(name, &mut document, limits, &mut report);
    }
    let raw = report.deserialize::<RawDestination>(document);
    let destination = raw.and_then(|raw| {
        if name.is_owned() {
            // `check` is skipped, because it accepts only the names that a configuration may use, which have no owner.
            raw.build(name.as_str(), Some(name.clone()), limits, &mut report)
        } else {
            raw.check(name.as_str(), limits, &mut report)
        }
    });
    match destination {
        Some(destination) if report.is_ok() => Ok(destination),
        _ => Err(report.into_messages()),
    }
}

/// Replaces the `preset` of an unvalidated destination with its defaults, and checks that there is a `url`.
pub fn expand_preset(name: &str, document: &mut Value, report: &mut Report) {
    let Some(document) = document.as_object_mut() else { return };
    match ApiPreset::expand_destination(name, document) {
        Ok(_) if document.contains_key("url") => {}
        Ok(preset) => {
            let example = preset.and_then(|preset| preset.evidence["example"]["destination"].get("url"));
            let example = example.unwrap_or(&SCHEMA["properties"]["url"]["examples"][0]);
            report.reject(&format!("destinations.{name}.url"), format_args!("is missing: add e.g. `url = {example}`"));
        }
        Err(reason) => report.reject(&format!("destinations.{name}.preset"), reason),
    }
}

/// Returns the limits of a destination's lanes. Unless `messages` is configured, it adapts within the `host`'s limit.
///
/// An adaptive limit stays within a fraction of the host's, because no tenant is given all of that.
fn lane_limits(messages: Option<u32>, initial: u32, bytes: u64, host: InFlightMax) -> LaneLimits {
    if let Some(messages) = messages {
        return LaneLimits::exact(messages, bytes);
    }
    let share = u32::try_from(host.messages / DESTINATION_SHARE_DIVISOR).unwrap_or(u32::MAX);
    let max = share.clamp(1, ADAPTIVE_LIMIT_MAX);
    LaneLimits { messages: initial.min(max), adaptive_max: Some(max), bytes }
}

/// Rejects the values with which a tenant could affect others, and fits the defaults to the host's limits.
fn restrict_owned(name: &DestinationName, document: &mut Value, limits: InFlightMax, report: &mut Report) {
    // Very short retry delays would let a failing receiver keep the host busy with attempts.
    let retry_min = DEFAULT_DELIVERY_POLICY.retry.initial.as_millis();
    for key in ["retry_initial_ms", "retry_max_ms"] {
        if document[key].as_f64().is_some_and(|value| value < retry_min as f64) {
            report.reject(
                &format!("destinations.{name}.{key}"),
                format_args!("must be at least {retry_min} for a tenant's own destination"),
            );
        }
    }
    let LaneLimits { messages, bytes, .. } = DEFAULT_DELIVERY_POLICY.limits;
    // These bound how much of the host's capacity one destination can take, and for how long. An unset key gets the
    // maximum, so an owned destination has a fixed concurrency limit instead of an adaptive one.
    let share = |limit: usize| (limit / DESTINATION_SHARE_DIVISOR).max(1) as u64;
    for (key, max) in [
        ("in_flight_messages", share(limits.messages).min(messages.into())),
        ("in_flight_mib", share(limits.bytes / MIB).min(bytes / MIB as u64)),
        ("deadline_ms", DEFAULT_DEADLINE.as_secs() * 1_000),
    ] {
        match document[key].as_u64() {
            Some(value) if value > max => report.reject(
                &format!("destinations.{name}.{key}"),
                format_args!("must not exceed {max} for a tenant's own destination"),
            ),
            Some(_) => {}
            None => document[key] = max.into(),
        }
    }
}

/// Converts the string value of a destination key to the JSON that [`parse_destination`] expects.
///
/// An empty string becomes `null`, which selects the default. Tables and arrays of tables are written as JSON. An
/// invalid value stays a string, so that [`parse_destination`] reports the error.
pub fn parse_destination_value(key: &str, text: &str) -> Value {
    match SCHEMA["properties"].get(key) {
        _ if text.is_empty() => Value::Null,
        Some(key) if key["type"] == "object" || key["items"]["type"] == "object" => {
            serde_json::from_str(text).unwrap_or_else(|_| text.into())
        }
        Some(key) => schema::coerce(key, text),
        // A newer host may know the key.
        None => text.parse::<i64>().map_or_else(|_| text.into(), Value::from),
    }
}

/// Extracts the ordering mode from a destination document, even if its other keys are invalid.
///
/// The ordering decides which lanes the pending messages are in, and they must stay there while the destination is
/// invalid.
///
/// Returns `None` if the ordering keys are invalid or unknown to this version.
pub(super) fn parse_ordering(document: &str) -> Option<Ordering> {
    let document: Map<String, Value> = serde_json::from_str(document).ok()?;
    let defaults = RawDestination::default();
    let field = |key: &str| document.get(key).filter(|value| !value.is_null());
    let Some(mode) = field("ordering") else { return Some(DEFAULT_ORDERING) };
    let domains = field("ordering_domains").map_or(Ok(defaults.ordering_domains), u16::deserialize);
    match RawOrdering::deserialize(mode).ok()? {
        RawOrdering::None => Some(Ordering::None),
        RawOrdering::Exact => Some(Ordering::Exact),
        RawOrdering::Hashed => domains.ok().filter(|domains| *domains > 0).map(|domains| Ordering::Hashed { domains }),
    }
}

/// A lane's limit that a tenant's share of the host's limit could never reach. The text follows the key's path.
#[derive(Debug, thiserror::Error)]
enum UnreachableLimit {
    #[error(
        "is {messages}, but must not exceed half of `publish.in_flight_max`: lower it to {allowed}, \
         or raise that limit to at least {required}"
    )]
    Messages { messages: u32, allowed: usize, required: usize },
    #[error(
        "is {mib}, but must not exceed an eighth of `memory.buffers_mib`: lower it to {allowed}, or raise that limit"
    )]
    Bytes { mib: usize, allowed: usize },
}

/// Checks that a lane's message limit is reachable.
///
/// A tenant gets only a share of `in_flight_max`, regardless of its lanes' limits.
fn check_message_share(messages: u32, in_flight_max: usize) -> Result<(), UnreachableLimit> {
    let required = messages as usize * DESTINATION_SHARE_DIVISOR;
    if required <= in_flight_max {
        return Ok(());
    }
    Err(UnreachableLimit::Messages { messages, allowed: in_flight_max / DESTINATION_SHARE_DIVISOR, required })
}

/// Checks that a lane's byte limit is reachable.
fn check_byte_share(bytes: usize, in_flight_max: usize) -> Result<(), UnreachableLimit> {
    let required = bytes.saturating_mul(DESTINATION_SHARE_DIVISOR);
    if required <= in_flight_max {
        return Ok(());
    }
    Err(UnreachableLimit::Bytes { mib: bytes / MIB, allowed: in_flight_max / DESTINATION_SHARE_DIVISOR / MIB })
}

/// Parses `permanent_statuses`. On failure, returns the first invalid entry.
fn parse_statuses(entries: &[String]) -> Result<Vec<u16>, String> {
    let parse = |entry: &String| entry.parse().ok().filter(|status| (300..=599).contains(status));
    entries.iter().map(|entry| parse(entry).ok_or_else(|| entry.clone())).collect()
}

/// The reason why a destination cannot have a header. The text follows the key's path.
#[derive(Debug, thiserror::Error)]
enum InvalidHeader {
    #[error("must have a name and a value of at most {} bytes", HEADER_BYTES_MAX)]
    TooLong,
    #[error("is not a header name")]
    Name,
    #[error("would be stored and shown in plain text: use a `credential` instead")]
    Sensitive,
    #[error("is reserved for the host or for the sender of each request")]
    Reserved,
    #[error("must be printable ASCII")]
    Value,
}

fn parse_header(name: &str, value: &str) -> Result<(HeaderName, HeaderValue), InvalidHeader> {
    if name.len().max(value.len()) > HEADER_BYTES_MAX {
        return Err(InvalidHeader::TooLong);
    }
    let name: HeaderName = name.parse().map_err(|_| InvalidHeader::Name)?;
    // Some servers treat all punctuation in a header name alike, so the rules compare names in that form.
    let folded = fold_header(name.as_str());
    if matches!(&*folded, "authorization" | "cookie") {
        return Err(InvalidHeader::Sensitive);
    }
    if is_privileged_header(name.as_str()) || folded.starts_with("content-") {
        return Err(InvalidHeader::Reserved);
    }
    let value = value.parse::<HeaderValue>().ok().filter(|value| value.to_str().is_ok());
    Ok((name, value.ok_or(InvalidHeader::Value)?))
}

fn parse_key<T: FromStr<Err: Display>>(text: Option<&str>, path: &str, report: &mut Report) -> Option<T> {
    text?.parse::<T>().map_err(|error| report.reject(path, format_args!("is invalid: {error}"))).ok()
}

/// The reason why a URL cannot be a destination's.
#[derive(Debug, thiserror::Error)]
enum InvalidUrl {
    #[error("{0}: sign with `secret` instead")]
    HasLogin(UrlError),
    #[error("{0}")]
    Malformed(UrlError),
}

fn parse_url(text: &str) -> Result<http::Uri, InvalidUrl> {
    url::parse_base(text).map_err(|error| match error {
        UrlError::UserInfo => InvalidUrl::HasLogin(error),
        error => InvalidUrl::Malformed(error),
    })
}
