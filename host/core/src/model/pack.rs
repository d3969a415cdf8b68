//! Validated pack manifests. Parsing and validation are done in the `forebay-wasm` crate.
//!
//! A *pack* is a connector in one file. Its [`Manifest`] declares what starts its flows (webhook routes, schedules and
//! the API), where they may send, and the limits of its guest.
//!
//! A tenant connects its *account* at the provider, such as a Slack workspace, by giving a *grant*, which is OAuth2
//! tokens or a key.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use http::{HeaderName, Method, Uri};
use macro_rules_attribute::apply;

use super::connection::StorageScope;
use super::handshake::Handshake;
use super::idempotence::Idempotence;
use super::names::{
    CredentialName, DestinationName, PackName, ReaderName, RouteName, SecretName, SignalName, TenantName, TypePattern,
};
use super::queue::{QueueClass, QueueClasses};
use super::source_rules::SourceRules;
use super::sql::StatementSpec;
use super::step::Retries;
use super::step::StepResponse;
use super::url::{self, HostPattern};
use super::verification::{SignedPart, Verification};
use crate::named_enum;

/// The `version` of a forwarding pack that the host has generated from its configuration file. It tells such a pack
/// from one that an operator has installed.
pub const CONFIGURED_VERSION: &str = "configured";

/// Number of an installed, immutable version of a pack, starting at 1.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize, utoipa::ToSchema,
)]
pub struct GenerationNumber(pub u32);

impl fmt::Display for GenerationNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// A validated pack manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    /// Pack name.
    pub name: PackName,
    /// Author-assigned version; informational only.
    pub version: String,
    /// The host interfaces that the component may import.
    pub imports: Vec<ImportName>,
    /// Resource limits per guest call.
    pub limits: GuestLimits,
    /// Inbound webhook routes.
    pub routes: Vec<Route>,
    /// Batch readers available to the pack's flows.
    pub readers: Vec<Reader>,
    /// Destinations that the pack's flows may emit to.
    pub destinations: Vec<DeclaredDestination>,
    /// Settings that the guest reads through the `config` import.
    pub settings: BTreeMap<String, String>,
    /// Limits on the state of each source, if the pack keeps state.
    pub state: Option<StatePolicy>,
    /// Sources of periodic events.
    pub schedules: Vec<Schedule>,
    /// Flows that other runs and operators can start. The names differ from those of routes and schedules.
    pub flows: Vec<RouteName>,
    /// What applications and tenants may reach through the API.
    pub api: ApiAccess,
    /// Flows that only the host starts, for at most one entry per app. Their names differ from all of the above.
    pub connections: Vec<ConnectionFlows>,
    /// Set if the pack has no component, and runs the built-in forwarding flow instead.
    pub forward: Option<Forward>,
}

/// The flows, signals and schedules that a pack offers to applications and tenants.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ApiAccess {
    /// Those of the pack's `flows` that they may start.
    pub flows: Vec<RouteName>,
    /// Those of `flows` for which they may name a source.
    pub with_source_key: Vec<RouteName>,
    /// The signals that they may send.
    pub signals: Vec<SignalName>,
    /// The schedules that they may control, besides those with an app.
    pub schedules: Vec<RouteName>,
}

/// What a pack says about a destination that it uses. The operator creates the destination itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeclaredDestination {
    /// Name of the destination.
    pub name: DestinationName,
    /// The API's public base URL. A request for a URL below it goes to the base URL that the operator has set.
    pub url: Option<Uri>,
    /// Other hosts that requests and redirects may go to. They get no credential.
    pub hosts: Vec<HostPattern>,
    /// Time that an attempt of a step may wait for its response or for more of it, instead of the destination's deadline.
    pub timeout: Option<Duration>,
    /// When the host stops retrying a step.
    pub retries: Retries,
    /// The writes that are safe to repeat.
    pub idempotence: Idempotence,
    /// For a database, the statements that the pack's flows call, by name.
    pub statements: BTreeMap<String, StatementSpec>,
}

impl DeclaredDestination {
    /// Returns `true` if the manifest declares a request to this destination idempotent.
    ///
    /// `target` stays an absolute URL unless it is below [`Self::url`]. The pack then does not know which part of it
    /// is the base URL, so only a declaration of all requests covers it, and not on one of the `hosts`.
    pub fn is_idempotent(&self, method: &Method, target: &str, body: &[u8]) -> bool {
        if !url::is_absolute(target) {
            return self.idempotence.covers(method, target, body);
        }
        self.idempotence.covers_all()
            && url::parse(target).is_ok_and(|url| !self.hosts.iter().any(|pattern| pattern.covers(&url)))
    }
}

impl From<DestinationName> for DeclaredDestination {
    fn from(name: DestinationName) -> Self {
        Self {
            name,
            url: None,
            hosts: Vec::new(),
            timeout: None,
            retries: Retries::default(),
            idempotence: Idempotence::default(),
            statements: BTreeMap::new(),
        }
    }
}

/// Settings of the built-in flow that copies each event to all of its pack's destinations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Forward {
    /// Event types to forward, or empty for all events.
    pub types: Vec<TypePattern>,
}

/// Limits on the document that a pack keeps per source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StatePolicy {
    /// Maximum size in bytes.
    pub bytes_max: u64,
    /// Lifetime after the last write; unlimited if `None`.
    pub ttl: Option<Duration>,
}

/// The flows that run when a tenant connects to an app or disconnects from it. At least one is set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionFlows {
    /// Name of the app.
    pub app: CredentialName,
    /// Runs with a new grant, and decides whether the tenant keeps it.
    pub on_connect: Option<RouteName>,
    /// Runs before the grant is removed.
    pub on_disconnect: Option<RouteName>,
}

impl ConnectionFlows {
    /// Iterates over the names of the flows.
    pub fn names(&self) -> impl Iterator<Item = &RouteName> {
        self.on_connect.iter().chain(&self.on_disconnect)
    }

    /// Returns the source key of the runs of such flows at `app`, which gives them one state and one set of timers.
    pub fn source_key(app: &CredentialName) -> String {
        format!("connection:{app}")
    }
}

impl fmt::Display for ConnectionFlows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flows = [(&self.on_connect, "connecting"), (&self.on_disconnect, "disconnecting")];
        let flows = flows.iter().filter_map(|(flow, occasion)| Some(format!("{} on {occasion}", flow.as_ref()?)));
        write!(f, "{}: {}", self.app, Vec::from_iter(flows).join(", "))
    }
}

/// A source of periodic events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    /// Route and source key of the events. Differs from the pack's route paths.
    pub name: RouteName,
    /// Times of the ticks.
    pub cadence: Cadence,
    /// If set, only the tenants that are connected to this app get ticks.
    pub app: Option<CredentialName>,
    /// Each tenant's ticks are late by a fixed time of less than this, so that they do not all start together.
    pub spread: Duration,
}

impl Schedule {
    /// Returns the time over which ticks with this period are spread: a quarter of it, up to 15 minutes.
    pub fn spread_for(period: Duration) -> Duration {
        (period / 4).min(Duration::from_secs(15 * 60))
    }
}

/// Times at which a [`Schedule`] ticks.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Cadence {
    /// At multiples of this interval since the Unix epoch.
    Every(Duration),
    /// Whenever the local time matches a cron expression.
    Cron {
        /// Cron expression.
        expression: String,
        /// IANA time zone name.
        time_zone: String,
    },
}

impl std::fmt::Display for Cadence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Cadence::Every(interval) => write!(f, "every {} s", interval.as_secs()),
            Cadence::Cron { expression, time_zone } => write!(f, "{expression} in {time_zone}"),
        }
    }
}

/// A provider's batch-read API. The guest encodes requests and decodes responses; the host makes the HTTP call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reader {
    /// Name that the guest uses to select the reader.
    pub name: ReaderName,
    /// Destination that supplies the base URL, credential and rate limits.
    pub destination: DestinationName,
    /// Maximum number of keys per call; at least 1.
    pub keys_max: u32,
    /// Maximum response size in bytes.
    pub response_bytes_max: u64,
    /// Timeout per call. The flow's deadline also applies.
    pub timeout: Option<Duration>,
    /// Non-2xx statuses whose responses are passed to the guest for decoding.
    pub decoded_statuses: Vec<u16>,
}

impl Manifest {
    /// Returns all queue classes that the routes, schedules and flows can assign.
    pub fn queue_classes(&self) -> QueueClasses {
        // Only a route has a rule for its class. Schedules and flows add the default class.
        let has_only_routes = self.schedules.is_empty() && self.all_flows().next().is_none();
        let others = if has_only_routes { QueueClasses::NONE } else { QueueClassRule::DEFAULT.classes() };
        self.routes.iter().fold(others, |set, route| set.union(route.queue_class.classes()))
    }

    /// Iterates over the names of the declared destinations.
    pub fn destination_names(&self) -> impl Iterator<Item = &DestinationName> {
        self.destinations.iter().map(|destination| &destination.name)
    }

    /// Iterates over the apps that its connections, schedules and routes name. One can occur more than once.
    pub fn apps(&self) -> impl Iterator<Item = &CredentialName> {
        let of_connections = self.connections.iter().map(|flows| &flows.app);
        let of_schedules = self.schedules.iter().filter_map(|schedule| schedule.app.as_ref());
        let of_routes = self.routes.iter().filter_map(|route| route.app.as_ref()).map(|app| &app.name);
        of_connections.chain(of_schedules).chain(of_routes)
    }

    /// Returns the statement that a request to this destination and path calls, if it is one.
    pub fn statement(&self, destination: &DestinationName, path: &str) -> Option<&StatementSpec> {
        let declared = self.destinations.iter().find(|declared| declared.name == *destination)?;
        declared.statements.get(path.strip_prefix('/')?)
    }

    /// Returns the schedule called `name`.
    pub fn schedule(&self, name: &RouteName) -> Option<&Schedule> {
        self.schedules.iter().find(|schedule| schedule.name == *name)
    }

    /// Returns `true` if applications and tenants may run, pause and time `schedule`. Any other is the operator's, and
    /// could be one that bills or expires the tenant.
    pub fn offers_schedule(&self, schedule: &Schedule) -> bool {
        schedule.app.is_some() || self.api.schedules.contains(&schedule.name)
    }

    /// Iterates over the names of `flows` and of the flows in `connections`. A name can occur more than once.
    pub fn all_flows(&self) -> impl Iterator<Item = &RouteName> {
        self.flows.iter().chain(self.connections.iter().flat_map(ConnectionFlows::names))
    }

    /// Returns `true` if `name` is among [`Manifest::all_flows`]. That does not mean that the API may start it.
    pub fn has_flow(&self, name: &RouteName) -> bool {
        self.all_flows().any(|flow| flow == name)
    }

    /// Returns the URL of each route for `tenant`, on a host whose intake listener is reached at `base`.
    ///
    /// A connection with a [lane `scope`](super::connection::Owner::lane_scope) of its own also has its own URL for
    /// each registered route.
    pub fn route_urls(&self, base: &str, tenant: &TenantName, scope: &StorageScope) -> BTreeMap<String, String> {
        let mut urls = BTreeMap::new();
        for route in &self.routes {
            let path = &route.path;
            let url = match scope.connection() {
                // All tenants share the route of an app.
                _ if route.app.is_some() => format!("{base}/in/{path}"),
                Some(id) if route.registered_secret().is_some() => format!("{base}/in/{tenant}/{path}/{id}"),
                _ => format!("{base}/in/{tenant}/{path}"),
            };
            urls.insert(path.to_string(), url);
        }
        urls
    }

    /// Returns the reader called `name`.
    pub fn reader(&self, name: &str) -> Option<&Reader> {
        self.readers.iter().find(|reader| reader.name.as_str() == name)
    }
}

/// A host interface that a component may import, if its manifest declares it.
#[apply(named_enum!)]
#[derive(schemars::JsonSchema)]
pub enum ImportName {
    /// Size-limited logging.
    Log,
    /// The pack's settings.
    Config,
    /// The time of the event, or of the flow's latest step.
    Clock,
    /// Random bytes seeded from the event.
    Random,
}

/// Resource limits of one guest call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GuestLimits {
    /// Fuel budget between two awaits; roughly one unit per wasm instruction.
    pub fuel: u64,
    /// Total size of all linear memories, in bytes.
    pub memory_bytes: u64,
    /// Whether the manifest has left `memory_bytes` to the host, which lowers it if it has little memory.
    pub is_memory_default: bool,
    /// Time for which the guest may run between two awaits, not counting waits for a core. The time before the first
    /// await includes the guest's `prepare` call, and the batch reads that it asks for.
    pub deadline: Duration,
    /// Total output size, in bytes.
    pub output_bytes: u64,
    /// Maximum number of messages emitted by one `run`.
    pub messages: u32,
    /// Log output between two awaits, in bytes. The excess is dropped and counted.
    pub log_bytes: u64,
    /// Maximum concurrent calls per generation and host. Further calls wait.
    pub concurrency: u32,
    /// Maximum number of steps per flow.
    pub steps: u32,
    /// Maximum size of a step's response body, of a signal and of a run's result, in bytes.
    pub response_bytes: u64,
    /// Maximum size of a response body that becomes a blob, in bytes. A blob is kept in the object store instead of the
    /// journal. With 0, the pack has no blobs.
    pub blob_bytes: u64,
    /// Maximum total size of a flow's requests and responses, in bytes.
    pub journal_bytes: u64,
    /// Age of a flow at which its unfinished steps expire.
    pub flow_age: Duration,
    /// Maximum number of ancestors of a child run.
    pub child_depth: u32,
    /// Maximum number of children that a run and all of its descendants start together.
    pub children: u32,
}

impl GuestLimits {
    /// Limits used if the manifest sets none.
    pub const DEFAULT: GuestLimits = GuestLimits {
        // More than a core consumes within the deadline.
        fuel: 50_000_000_000,
        // Enough to parse a webhook of 25 MiB in JavaScript, and to serialize it again.
        memory_bytes: 256 * 1024 * 1024,
        is_memory_default: true,
        deadline: Duration::from_secs(10),
        // Enough for such a webhook in base64.
        output_bytes: 40 * 1024 * 1024,
        messages: 256,
        log_bytes: 64 * 1024,
        concurrency: 1_024,
        steps: 100_000,
        response_bytes: 1024 * 1024,
        blob_bytes: 1024 * 1024 * 1024,
        journal_bytes: 256 * 1024 * 1024,
        flow_age: Duration::from_secs(90 * 86_400),
        child_depth: 16,
        children: 100_000,
    };
}

/// A pack's webhook URL, and the rules for the requests to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// Last segment of the URL, which is `/in/{tenant}/{path}`, or `/in/{path}` for the route of an app.
    pub path: RouteName,
    /// Set if one URL receives the events of all tenants that have connected an app.
    pub app: Option<AppRoute>,
    /// Request authentication.
    pub verification: Verification,
    /// Location of the events, if requests are batched.
    pub event_list: Option<EventList>,
    /// Location of the deduplication key. Without one, every request is a new webhook.
    pub dedup_key: Option<KeyRule>,
    /// Policy for a webhook that has a known key but a different payload.
    pub reused_key: ReusedKey,
    /// Location of the event's type.
    pub event_type: Option<KeyRule>,
    /// Pairs of an alternative header name and the name that the route's other rules use.
    pub header_aliases: Vec<(HeaderName, HeaderName)>,
    /// Location of the source key. Required for `Ordering::Source` and `Coalescing::SourceProjection`.
    pub source_key: Option<KeyRule>,
    /// Processing order of the route's events.
    pub ordering: Ordering,
    /// Whether later events of a source supersede earlier ones.
    pub coalescing: Coalescing,
    /// Its `collect` and `when_running`.
    pub source_rules: SourceRules,
    /// Whether a failed run blocks the later runs of its ordering lane.
    pub failed_head: FailedHeadPolicy,
    /// Rule that assigns each event a queue class.
    pub queue_class: QueueClassRule,
    /// Request headers that are stored and passed to the guest.
    pub keep_headers: Vec<HeaderName>,
    /// If set, each event is a signal with this name, whose key is the source key. It starts no flow, but resumes a run
    /// that waits for that name and key.
    pub signal: Option<SignalName>,
    /// Response sent once the webhook is durable.
    pub response: AckResponse,
    /// The provider's URL verification protocol, if any.
    pub handshake: Option<Handshake>,
}

impl Route {
    /// Returns the name of the route's secret if the route is *registered*: a flow subscribes it to the provider's
    /// webhooks, and the host stores the secret of that subscription. No operator has to supply such a secret.
    pub fn registered_secret(&self) -> Option<&SecretName> {
        self.verification.secret().filter(|name| SecretName::for_route(&self.path).as_ref() == Some(name))
    }

    /// Iterates over all rules that read a request, each with its key in the manifest.
    pub fn rules(&self) -> impl Iterator<Item = (&'static str, &KeyRule)> {
        let class_rule = match &self.queue_class {
            QueueClassRule::Fixed(_) => None,
            QueueClassRule::ByValue { location, .. } => Some(location),
        };
        let rules = [
            ("account", self.app.as_ref().map(|app| app.account.location())),
            ("dedup_key", self.dedup_key.as_ref()),
            ("event_type", self.event_type.as_ref()),
            ("queue_class", class_rule),
            ("source_key", self.source_key.as_ref()),
        ];
        rules.into_iter().filter_map(|(key, rule)| Some((key, rule?)))
    }

    /// Returns `true` if a request could name another account and keep its signature.
    ///
    /// The account selects the tenant, so whoever has seen one signed request could then send it to another tenant. For
    /// such routes, intake remembers which account has used each signature.
    ///
    /// Only the raw body pins an account. A header may be unsigned, and signed headers and form fields are
    /// concatenated, so bytes can move between them.
    pub fn has_movable_account(&self) -> bool {
        let (Some(app), Verification::Signature { scheme, .. }) = (&self.app, &self.verification) else { return false };
        !app.account.location().headers().is_empty() || scheme.signed.contains(&SignedPart::Form)
    }

    /// Returns the route's handshake if that signs its challenge with the route's secret.
    ///
    /// The caller chooses the challenge, so it can obtain signatures. That secret must therefore serve no other
    /// purpose.
    pub fn signing_handshake(&self) -> Option<&Handshake> {
        self.handshake.as_ref().filter(|handshake| handshake.uses_route_secret())
    }
}

/// How the route of an app finds the tenant of each event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppRoute {
    /// The app. Its webhook secrets verify requests, and the route's [`Verification`] names it as its secret.
    pub name: CredentialName,
    /// Location of the account.
    pub account: AccountRule,
    /// Whether the events of a batch also get their companion, which is the JSON around their list. It may describe the
    /// other accounts of the batch, which belong to other tenants.
    pub shares_companion: bool,
}

/// Location of the account that an event belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccountRule {
    /// Each event of a batch names its own account.
    PerEvent(KeyRule),
    /// The request names one account for all of its events. Pointers refer to the whole body.
    PerRequest(KeyRule),
}

impl AccountRule {
    /// Returns where the account is, in an event or in the request.
    pub fn location(&self) -> &KeyRule {
        let (Self::PerEvent(rule) | Self::PerRequest(rule)) = self;
        rule
    }
}

/// Policy for a webhook that has a known key but a different payload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReusedKey {
    /// It becomes a new Event.
    #[default]
    NewEvent,
    /// It is kept as a variant of the first Event, and is not processed.
    Variant,
    /// It is refused, and so is one with another source key. Only for single events whose sender can act on an error.
    #[serde(skip)]
    Refuse,
}

/// Location of the events in a batched request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventList {
    /// RFC 6901 pointer to an array in the JSON body; empty if the body itself is the array.
    pub pointer: String,
    /// Expected maximum of events per request. Further events are stored and flagged.
    pub events_max: u32,
}

/// Rule for extracting a key from a request, or from one event of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyRule {
    /// A header's value.
    Header(HeaderName),
    /// RFC 6901 pointer to a string or number in the JSON body. In a batch, it is relative to each event.
    Pointer(String),
    /// A composite key of several pointers, all of which must resolve.
    Pointers(Vec<String>),
    /// A hash of the whole body, for providers that send no webhook ID but resend identical bytes.
    Body,
    /// A hash of a JSON object without these top-level members, which change between retries.
    BodyExcept(Vec<String>),
    /// A field of a URL-encoded form.
    Field(String),
    /// A value in a JSON document that the body carries in base64.
    Base64 {
        /// Pointer to the encoded string.
        at: String,
        /// Pointer into the decoded document.
        pointer: String,
    },
    /// The first of these rules that yields a value.
    First(Vec<KeyRule>),
    /// The value of `then`, but only if that of `flag` is `true`, as a boolean or as text.
    When {
        /// Location of the condition.
        flag: Box<KeyRule>,
        /// Location of the value.
        then: Box<KeyRule>,
    },
}

impl KeyRule {
    /// Returns the headers that the rule can read.
    pub fn headers(&self) -> Vec<&HeaderName> {
        match self {
            KeyRule::Header(header) => vec![header],
            KeyRule::First(rules) => rules.iter().flat_map(KeyRule::headers).collect(),
            KeyRule::When { flag, then } => [flag.headers(), then.headers()].concat(),
            _ => Vec::new(),
        }
    }
}

/// Rule that assigns a queue class to an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueueClassRule {
    /// The same class for every event.
    Fixed(QueueClass),
    /// A class selected by a value in the request.
    ByValue {
        /// Location of the value.
        location: KeyRule,
        /// Mapping from value to class.
        classes: BTreeMap<String, QueueClass>,
        /// Class used if the value is missing or unmapped.
        otherwise: QueueClass,
    },
}

impl QueueClassRule {
    /// Rule used if the manifest sets none.
    pub const DEFAULT: QueueClassRule = QueueClassRule::Fixed(QueueClass::Default);

    /// Returns all classes that this rule can assign.
    pub fn classes(&self) -> QueueClasses {
        match self {
            QueueClassRule::Fixed(class) => QueueClasses::from_slice(&[*class]),
            QueueClassRule::ByValue { classes, otherwise, .. } => {
                classes.values().fold(QueueClasses::from_slice(&[*otherwise]), |set, class| {
                    set.union(QueueClasses::from_slice(&[*class]))
                })
            }
        }
    }
}

/// Processing order of a route's events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Ordering {
    /// Events are processed independently.
    None,
    /// Events with the same source key are processed one at a time, in arrival order.
    Source,
    /// All events of the route are processed one at a time, in arrival order. An event with a source key also waits for
    /// earlier events of that source from other routes.
    Route,
}

/// Whether later events supersede earlier ones that are still waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Coalescing {
    /// Every event is processed.
    None,
    /// When an event finishes, the latest event of its source runs next and those in between are superseded.
    LatestBySource,
    /// Events are a projection of their source. One is active and at most one is queued; each new event supersedes the
    /// queued one.
    SourceProjection,
}

/// Effect of an ordering lane's failed head on the runs behind it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailedHeadPolicy {
    /// Policy while the head is being retried.
    pub retrying: HeadPolicy,
    /// Policy once the head has failed for good.
    pub failed: HeadPolicy,
}

impl FailedHeadPolicy {
    /// Blocks the runs behind the head during its retries, and releases them once it has failed for good.
    pub const DEFAULT: FailedHeadPolicy = FailedHeadPolicy { retrying: HeadPolicy::Block, failed: HeadPolicy::Skip };
}

/// Whether the items behind a failed head wait for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum HeadPolicy {
    /// Successors wait for the head.
    Block,
    /// Successors overtake the head.
    Skip,
}

/// Response sent to the provider once a webhook is durable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AckResponse {
    /// `202` with the receipt as JSON.
    Receipt,
    /// The same response for every request.
    Constant(StepResponse),
    /// The response that the flow gives.
    Flow {
        /// How long to wait for it.
        deadline: Duration,
        /// Sent if the deadline passes, or the run ends without a response.
        fallback: StepResponse,
    },
}
