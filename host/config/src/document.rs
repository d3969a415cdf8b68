//! The top level of `forebay.toml`, and the constraints between its keys.
//!
//! [`Config::load`] merges the sources and deserializes them into `RawConfig`, whose schema has already enforced types
//! and ranges. `check` then turns that into a [`Config`]. Each check adds its problems to one `Report` and goes on, so
//! that the operator sees all of them at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use forebay_core::lanes::{Envelope, WEIGHT_MAX};
use forebay_core::model::destination::Destinations;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::operational_events::OperationalEventOptions;
use forebay_core::model::retention::EVENTS_DAYS_MIN;
use forebay_core::model::url;
use forebay_platform::outbound::{IpNet, Proxy};
use forebay_platform::secrets::Secret;
use forebay_publisher::StandIn;
use forebay_publisher::destinations::{InFlightMax, RawDestination};
use forebay_toml_schema::{Report, schema, section};
use forebay_wasm::{CompileLimits, PackFile};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use super::admin::AdminConfig;
use super::forward::{RawForward, check_destinations};
use super::notifications::RawNotifications;
use super::objects::{CheckpointsConfig, ObjectsConfig, RawObjects};
use super::operational_events::RawOperationalEvents;
use super::sections::{
    CompilerConfig, EnvelopeConfig, FlowConfig, InboundConfig, IntakeConfig, LogConfig, MemoryConfig, PublishConfig,
    QuotaConfig, RetentionConfig, ShutdownConfig, StoreConfig, TimelineConfig,
};
use super::sources::Sources;

/// The JSON Schema of `forebay.toml`.
pub static SCHEMA: LazyLock<Value> = LazyLock::new(schema::generate::<RawConfig>);

/// Configuration of a Forebay host.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(title = "forebay.toml")]
pub(super) struct RawConfig {
    /// Tenant names. Each tenant has its own webhook URLs (`/in/{tenant}/{route}`) and secrets.
    #[serde(default = "default_tenants")]
    tenants: Vec<String>,
    intake: IntakeConfig,
    admin: AdminConfig,
    quota: QuotaConfig,
    inbound: InboundConfig,
    flow: FlowConfig,
    database: RawDatabase,
    store: StoreConfig,
    timeline: TimelineConfig,
    envelope: EnvelopeConfig,
    checkpoints: CheckpointsConfig,
    objects: RawObjects,
    publish: PublishConfig,
    proxy: RawProxy,
    retention: RetentionConfig,
    memory: MemoryConfig,
    compiler: CompilerConfig,
    log: LogConfig,
    notifications: RawNotifications,
    operational_events: RawOperationalEvents,
    shutdown: ShutdownConfig,
    forward: BTreeMap<String, RawForward>,
    destinations: BTreeMap<String, RawDestination>,
}

fn default_tenants() -> Vec<String> {
    vec!["default".to_owned()]
}

section! {
    /// The database that hosts share.
    pub(super) struct RawDatabase {
        /// URL of the database that hosts share: `postgres://user:password@host:port/database` or the same with
        /// `mysql://`. A server on another machine is verified unless the URL has an `sslmode`. If unset, the host uses
        /// a private SQLite database in its data directory. Prefer the environment variable, since the URL contains a
        /// password.
        #[schemars(length(min = 1))]
        url: Option<String> = None,
    }
}

section! {
    /// Egress proxy for messages and reads. `HTTP_PROXY` and similar variables are ignored.
    pub(super) struct RawProxy {
        /// URL of an HTTP proxy: `http://[user:password@]host:port`. It must allow `CONNECT` to IP addresses, because
        /// the host resolves and checks names itself, unless `resolves_names` is set.
        #[schemars(length(min = 1))]
        url: Option<String> = None,
        /// Networks to connect to directly, in CIDR notation. Private ones must also be in `publish.allow_networks`.
        bypass_networks: Vec<String> = Vec::new(),
        /// Whether to pass host names to the proxy. The host then cannot check their addresses, so the proxy must deny
        /// private networks, including for the URLs that tenants choose.
        resolves_names: bool = false,
    }
}

/// The validated host configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// Tenant names. Non-empty and free of duplicates.
    pub tenants: Vec<TenantName>,
    /// Delivery scheduling weights by shard number. Unlisted shards have weight 1.
    pub shard_weights: BTreeMap<u16, u32>,
    /// Webhook listener and admission limits.
    pub intake: IntakeConfig,
    /// Admin listener settings.
    pub admin: AdminConfig,
    /// Default storage quota.
    pub quota: QuotaConfig,
    /// WorkItem processing settings.
    pub inbound: InboundConfig,
    /// Flow execution settings.
    pub flow: FlowConfig,
    /// URL of the shared database (`mysql://user:password@host:port/database`), or `None` for local SQLite.
    pub database_url: Option<Secret>,
    /// Store settings.
    pub store: StoreConfig,
    /// Delay Shard settings.
    pub timeline: TimelineConfig,
    /// The bounds on how long a Destination Lane waits for service, and the load up to which they apply.
    pub envelope: Envelope,
    /// Shard checkpoint settings.
    pub checkpoints: CheckpointsConfig,
    /// The object store.
    pub objects: ObjectsConfig,
    /// Outbound delivery settings.
    pub publish: PublishConfig,
    /// Egress proxy for messages and reads.
    pub proxy: Option<Proxy>,
    /// The receiver that takes the place of the `hosts` of packs. It has no key, and only `forebay dev` sets it.
    pub stand_in: Option<StandIn>,
    /// A public key that takes the place of every issuer of JSON Web Tokens. Only `forebay dev` sets it.
    pub stand_in_key: Option<Vec<u8>>,
    /// Retention periods.
    pub retention: RetentionConfig,
    /// Memory limits.
    pub memory: MemoryConfig,
    /// Limits on compiling a pack.
    pub compiler: CompileLimits,
    /// Log format and level.
    pub log: LogConfig,
    /// The destination of notifications, if they are enabled.
    pub notifications: Option<DestinationName>,
    /// Settings of operational events, if they are enabled.
    pub operational_events: Option<OperationalEventOptions>,
    /// Graceful shutdown settings.
    pub shutdown: ShutdownConfig,
    /// The packs that `[forward.NAME]` tables define.
    pub forwards: Vec<PackFile>,
    /// Destinations defined in the configuration file.
    pub destinations: Destinations,
    /// Problems that do not prevent startup, such as unknown environment variables.
    pub warnings: Vec<String>,
    /// Source location of each setting, for error messages.
    report: Report,
}

impl Config {
    /// Reads, merges and validates the configuration.
    ///
    /// # Errors
    ///
    /// Fails if a source cannot be read or parsed, or a key is invalid. The error lists the problems found.
    pub fn load(sources: &Sources<'_>) -> Result<Self, ConfigError> {
        let mut report = Report::default();
        let Some((document, warnings)) = sources.merge(&SCHEMA, &mut report) else {
            return Err(ConfigError { problems: report.into_messages() });
        };
        match report.deserialize(document.clone()) {
            Some(raw) => check(raw, &document, report, warnings),
            None => Err(ConfigError::new(report, &document, Vec::new())),
        }
    }

    /// Returns the in-flight limits shared by all destinations.
    pub fn in_flight_max(&self) -> InFlightMax {
        in_flight_max(&self.publish, &self.memory)
    }

    /// Describes a problem with `key`, saying where the key was set. `reason` follows the key's name in the sentence.
    pub fn describe_problem(&self, key: &str, reason: &str) -> String {
        let mut report = self.report.clone();
        report.reject(key, reason);
        report.into_messages().concat()
    }
}

/// The value against which destinations are validated if `publish.in_flight_max` is unset. The actual default depends
/// on the machine, but a destination must be valid on all hosts or on none.
const IN_FLIGHT_MAX_DEFAULT: usize = 2_048;

fn in_flight_max(publish: &PublishConfig, memory: &MemoryConfig) -> InFlightMax {
    InFlightMax { messages: publish.in_flight_max.unwrap_or(IN_FLIGHT_MAX_DEFAULT), bytes: memory.publish_bytes() }
}

/// All problems found in a configuration, displayed one per line.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid configuration:\n  {}", .problems.join("\n  "))]
pub struct ConfigError {
    pub(super) problems: Vec<String>,
}

impl ConfigError {
    /// Lists the problems of `document` without quoting its values, and then the `warnings`.
    fn new(mut report: Report, document: &Value, warnings: Vec<String>) -> Self {
        report.unquote(document);
        Self { problems: [report.into_messages(), warnings].concat() }
    }
}

/// Why `intake.public_url` is invalid. The messages are phrased to follow the key's name.
#[derive(Debug, thiserror::Error)]
enum PublicUrlError {
    #[error(transparent)]
    Invalid(#[from] url::UrlError),
    #[error("must not contain a query")]
    HasQuery,
}

/// Validates `intake.public_url` and strips trailing slashes, so that a request path can be appended.
fn parse_public_url(text: &str) -> Result<String, PublicUrlError> {
    if url::parse(text)?.query().is_some() {
        return Err(PublicUrlError::HasQuery);
    }
    Ok(text.trim_end_matches('/').to_owned())
}

/// Browsers send an origin in one form, with which these are compared as text.
fn check_origins(origins: &[String], report: &mut Report) {
    for origin in origins {
        let is_canonical = url::normalize(origin).is_ok_and(|normal| url::split_origin(&normal).0 == origin);
        if !is_canonical {
            let reason = format!(
                "contains `{origin}`, which is not an origin such as https://app.example.com: use lowercase, and leave out \
                 the path and a default port"
            );
            report.reject("intake.allowed_origins", reason);
        }
    }
}

/// Builds a [`Config`] from a document whose types and ranges have already been checked.
fn check(
    mut raw: RawConfig,
    document: &Value,
    mut report: Report,
    mut warnings: Vec<String>,
) -> Result<Config, ConfigError> {
    check_constraints(&raw, &mut report);
    if let Some(url) = raw.intake.public_url.take() {
        match parse_public_url(&url) {
            Ok(url) => raw.intake.public_url = Some(url),
            Err(reason) => report.reject("intake.public_url", reason),
        }
    }
    check_origins(&raw.intake.allowed_origins, &mut report);
    check_networks("publish.allow_networks", &raw.publish.allow_networks, &mut report);
    check_networks("publish.tenant_networks", &raw.publish.tenant_networks, &mut report);
    let proxy = check_proxy(&raw.proxy, &mut report);
    let tenants = check_tenants(raw.tenants, &mut report);
    let shard_weights = check_shard_weights(&raw.timeline.shard_weights, raw.store.shards, &mut report);
    raw.admin.check(&mut report);
    raw.log.check(&mut report);
    let envelope = raw.envelope.check(&mut report);
    let operational_events = raw.operational_events.check(&tenants, &mut report);
    warnings.extend(raw.notifications.warning(operational_events.as_ref()));
    let notifications = raw.notifications.check(operational_events.as_ref(), &mut report);
    let objects = raw.objects.check(raw.publish.ca_file.clone(), &mut report);
    // A destination's own limits on messages in flight must fit within those of the host.
    let limits = in_flight_max(&raw.publish, &raw.memory);
    let destinations =
        raw.destinations.into_iter().filter_map(|(name, raw)| raw.check(&name, limits, &mut report)).collect();
    let forwards: Vec<PackFile> =
        raw.forward.into_iter().filter_map(|(name, forward)| forward.check(&name, &raw.intake, &mut report)).collect();
    warnings.extend(forwards.iter().flat_map(|pack| check_destinations(pack, &destinations)));
    if !report.is_ok() {
        // A misspelled variable may be the reason why a setting is missing.
        return Err(ConfigError::new(report, document, warnings));
    }
    Ok(Config {
        tenants,
        shard_weights,
        intake: raw.intake,
        admin: raw.admin,
        quota: raw.quota,
        forwards,
        inbound: raw.inbound,
        flow: raw.flow,
        database_url: raw.database.url.map(|url| Secret::new(url.into_bytes())),
        store: raw.store,
        timeline: raw.timeline,
        envelope,
        checkpoints: raw.checkpoints,
        objects,
        publish: raw.publish,
        proxy,
        stand_in: None,
        stand_in_key: None,
        retention: raw.retention,
        memory: raw.memory,
        compiler: raw.compiler.limits(),
        log: raw.log,
        notifications,
        operational_events,
        shutdown: raw.shutdown,
        destinations,
        warnings,
        report,
    })
}

/// Checks the constraints between keys.
fn check_constraints(raw: &RawConfig, report: &mut Report) {
    let RawConfig { intake, admin, inbound, memory, retention, .. } = raw;
    // That quarter is the memory budget for arriving bodies, which a larger body could never fit into.
    if intake.body_bytes_max > memory.intake_bytes() {
        report.reject("intake.body_max_mib", "must not exceed a quarter of `memory.buffers_mib`");
    }
    if intake.listen == admin.listen && intake.listen.port() != 0 {
        report.reject("admin.listen", "must differ from `intake.listen`");
    }
    if inbound.retry_initial > inbound.retry_max {
        report.reject("inbound.retry_initial_ms", "must not exceed `inbound.retry_max_ms`");
    }
    if (1..EVENTS_DAYS_MIN).contains(&retention.failed_days) {
        let reason = format!(
            "must be 0 (keep forever) or at least {EVENTS_DAYS_MIN}, so that resent webhooks are still deduplicated"
        );
        report.reject("retention.failed_days", reason);
    }
}

fn check_tenants(names: Vec<String>, report: &mut Report) -> Vec<TenantName> {
    if names.is_empty() {
        report.reject("tenants", "must contain at least one tenant");
    }
    let mut seen = BTreeSet::new();
    for name in names {
        match name.parse::<TenantName>() {
            // Names such as `_acme` belong to the pseudo-tenants under which the host queues its notifications.
            Ok(tenant) if tenant.is_reserved() => {
                report.reject("tenants", format_args!("contains `{tenant}`, which must start with a letter or digit"));
            }
            Ok(tenant) if seen.contains(&tenant) => {
                report.reject("tenants", format_args!("contains `{tenant}` twice"));
            }
            Ok(tenant) => {
                seen.insert(tenant);
            }
            Err(error) => report.reject("tenants", format_args!("is invalid: {error}")),
        }
    }
    seen.into_iter().collect()
}

/// Parses the `shard=weight` entries of `timeline.shard_weights`. If `shards` is unset, the number is the store's,
/// which is not known here, so only the maximum is checked.
fn check_shard_weights(entries: &[String], shards: Option<u16>, report: &mut Report) -> BTreeMap<u16, u32> {
    const KEY: &str = "timeline.shard_weights";
    let mut weights = BTreeMap::new();
    for entry in entries {
        match entry.split_once('=').map(|(shard, weight)| (shard.trim().parse::<u16>(), weight.trim().parse())) {
            Some((Ok(shard), Ok(weight @ 1..=WEIGHT_MAX))) => {
                if shard >= shards.unwrap_or(forebay_store::SHARDS_MAX) {
                    report.reject(KEY, format_args!("contains `{shard}`, which is not below `store.shards`"));
                } else if weights.insert(shard, weight).is_some() {
                    report.reject(KEY, format_args!("contains `{shard}` twice"));
                }
            }
            Some(_) | None => {
                let reason =
                    format!("contains `{entry}`, which is not `shard=weight` with a weight from 1 to {WEIGHT_MAX}");
                report.reject(KEY, reason);
            }
        }
    }
    weights
}

fn check_proxy(raw: &RawProxy, report: &mut Report) -> Option<Proxy> {
    let bypass = check_networks("proxy.bypass_networks", &raw.bypass_networks, report);
    let Some(mut proxy) = Proxy::new(raw.url.as_deref()?, bypass) else {
        report.reject("proxy.url", "must have the form http://[user:password@]host:port");
        return None;
    };
    proxy.resolves_names = raw.resolves_names;
    Some(proxy)
}

/// Returns the valid `networks`, and reports the others.
fn check_networks(key: &str, networks: &[String], report: &mut Report) -> Vec<IpNet> {
    let mut valid = Vec::new();
    for network in networks {
        if let Ok(parsed) = network.parse::<IpNet>() {
            valid.push(parsed);
        } else {
            let reason = format!("contains `{network}`, which is not a CIDR network such as 10.20.0.0/16 or fd00::/8");
            report.reject(key, reason);
        }
    }
    valid
}
