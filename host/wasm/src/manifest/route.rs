//! Validates the manifest's `[[routes]]` tables, each of which declares a webhook URL.
//!
//! A route says how a request is verified, deduplicated, ordered, prioritized and answered. Most routes have one URL
//! per tenant. The route of an app has one URL for all tenants, and finds the tenant by the account that each event
//! names.

use std::collections::BTreeMap;

use forebay_core::model::handshake::Handshake;
use forebay_core::model::names::{CredentialName, RouteName, SecretName, SignalName};
use forebay_core::model::pack::{
    AccountRule, AckResponse, AppRoute, Coalescing, EventList, FailedHeadPolicy, HeadPolicy, KeyRule, Ordering,
    QueueClassRule, ReusedKey, Route,
};
use forebay_core::model::queue::QueueClass;
use forebay_core::model::signal::CALLBACK_SIGNAL;
use forebay_core::model::source_rules::{Collect, InvalidRules, SourceRules, WhenRunning};
use forebay_core::model::verification::Verification;
use forebay_toml_schema::section;
use http::HeaderName;
use schemars::JsonSchema;
use serde::Deserialize;

use super::response::RawResponse;
use super::values::{Invalid, NameOr, Parsed, Pointer, default, forbid, invalid, unique};
use super::verification::{JwtKeys, RawHandshake, RawVerify, check_handshake, check_verify, is_plain};

/// Headers that carry credentials, whatever a route declares. Checking only the header that `verify` names would not
/// do, because a later version of the pack could drop that `verify` while the provider still sends the secret.
const SECRET_HEADERS: [&str; 5] = ["authorization", "cookie", "proxy-authorization", "x-api-key", "x-gitlab-token"];

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RawRoute {
    /// The route in `POST /in/{tenant}/{route}`, or with `app` in `POST /in/{route}`.
    #[schemars(example = &"hooks")]
    pub(super) path: Parsed<RouteName>,
    /// A provider preset, a custom scheme, `basic` for HTTP Basic authentication, or `plain` for no verification.
    #[schemars(example = &"github")]
    verify: RawVerify,
    /// Name of the secret that verifies requests.
    secret: Option<Parsed<SecretName>>,
    /// With a JWT: the HTTPS URL of the issuer's public keys. Required unless the preset has one.
    jwks_url: Option<String>,
    /// With a JWT: the audience that it must name. Defaults to the URL of the request.
    #[schemars(length(min = 1))]
    audience: Option<String>,
    /// Gives each connection its own secret, in place of `secret`, when a request with `registers` subscribes the route.
    #[serde(default)]
    registered: bool,
    /// Receives the events of all tenants that connect this app at one URL. The app's secrets replace `secret`.
    app: Option<Parsed<CredentialName>>,
    /// With `app`: the location of the account, which selects the tenant. `outer` points outside the event list.
    account: Option<RawAccount>,
    /// With `app`: gives the JSON around the event list to all accounts in the list. Defaults to false.
    share_companion: Option<bool>,
    /// The provider's URL verification protocol.
    handshake: Option<RawHandshake>,
    /// Splits a request into several events.
    event_list: Option<RawEventList>,
    /// Identifies duplicate webhooks. `body` hashes the body, and with `none` every request is new. Required unless the
    /// preset has one.
    dedup_key: Option<NameOr<KeyName, RawKey>>,
    /// Policy for a known dedup key with a different payload. Defaults to `new_event`.
    reused_key: Option<ReusedKey>,
    /// Location of the event's type.
    event_type: Option<RawKey>,
    /// Maps alternative header names to the names that the route uses.
    #[schemars(extend("maxProperties" = 32))]
    header_aliases: Option<BTreeMap<String, Parsed<HeaderName>>>,
    /// Identifies the object that an event is about.
    source_key: Option<RawKey>,
    /// Which events are processed in order. Defaults to `source` with `collect` or `when_running`, and else to `none`.
    ordering: Option<Ordering>,
    /// How pending events of one source are combined. Defaults to `none`.
    coalescing: Option<Coalescing>,
    /// Gives one run all the events that have gathered for a source key.
    collect: Option<Collect>,
    /// What an event does while its source key has an unfinished run of this route. Defaults to `wait`.
    when_running: Option<WhenRunning>,
    /// Whether a failed event blocks the events behind it.
    failed_head: Option<RawFailedHead>,
    /// Priority within the pack: fixed, or selected by a value in the request.
    queue_class: Option<NameOr<QueueClass, RawClassRule>>,
    /// Request headers to store with the event.
    #[schemars(length(max = 64))]
    keep_headers: Option<Vec<Parsed<HeaderName>>>,
    /// Makes each event a signal with this name, which starts no flow. Its key is the `source_key`, or else empty.
    signal: Option<Parsed<SignalName>>,
    /// Response to an accepted request: the `202` receipt, a constant, or the flow's.
    response: Option<RawResponse>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RawEventList {
    /// JSON pointer to the array of events. Empty if the body is the array.
    #[schemars(example = &"/events")]
    pointer: String,
    /// Expected maximum of events per request. Further events are stored and flagged.
    #[serde(default = "default::<100>")]
    #[schemars(range(min = 1, max = 5_000))]
    max: u32,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum KeyName {
    Body,
    None,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum RawKey {
    Header(Parsed<HeaderName>),
    Pointer(Pointer),
    Pointers(#[schemars(length(min = 2, max = 8))] Vec<Pointer>),
    Field(String),
    First(#[schemars(length(min = 2, max = 8))] Vec<RawLocation>),
    #[serde(rename = "body_except")]
    BodyExcept(#[schemars(length(min = 1, max = 8))] Vec<String>),
    Base64(RawBase64),
}

/// A value in a JSON document that the body carries in base64.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RawBase64 {
    /// JSON pointer to the encoded string.
    #[schemars(example = &"/message/data")]
    at: Pointer,
    /// JSON pointer into the decoded document.
    #[schemars(example = &"/id")]
    pointer: Pointer,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum RawLocation {
    Header(Parsed<HeaderName>),
    Pointer(Pointer),
    Field(String),
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum RawAccount {
    Header(Parsed<HeaderName>),
    Pointer(Pointer),
    Outer(Pointer),
    Field(String),
    First(#[schemars(length(min = 2, max = 16))] Vec<RawAlternative>),
    Base64(RawBase64),
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum RawAlternative {
    Header(Parsed<HeaderName>),
    Pointer(Pointer),
    Field(String),
    When(RawWhen),
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RawWhen {
    /// Location of a value that must be `true`.
    flag: RawLocation,
    /// Location of the account in that case.
    then: RawLocation,
}

section! {
    struct RawFailedHead {
        /// Policy while the event waits for a retry.
        retrying: HeadPolicy = FailedHeadPolicy::DEFAULT.retrying,
        /// Policy once the event's run has failed for good.
        failed: HeadPolicy = FailedHeadPolicy::DEFAULT.failed,
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RawClassRule {
    /// Header that holds the value. Alternative to `pointer`.
    header: Option<Parsed<HeaderName>>,
    pointer: Option<Pointer>,
    /// Class for each value.
    #[schemars(extend("maxProperties" = 256), example = serde_json::json!({ "import": "bulk" }))]
    values: BTreeMap<String, QueueClass>,
    /// Class for any other value. Defaults to `default`.
    otherwise: Option<QueueClass>,
}

/// How the events of a route wait for each other, with the defaults filled in.
struct QueueRules {
    ordering: Ordering,
    coalescing: Coalescing,
    failed_head: FailedHeadPolicy,
}

impl RawRoute {
    pub(super) fn check(mut self) -> Result<Route, Invalid> {
        self.check_signal()?;
        let source_rules = self.check_source_rules()?;
        let QueueRules { ordering, coalescing, failed_head } = self.check_ordering()?;
        self.check_registered()?;
        let app = self.check_app()?;
        let jwt = JwtKeys { jwks_url: self.jwks_url, audience: self.audience };
        let verification = check_verify(self.verify, self.secret.map(|secret| secret.0), jwt)?;
        let dedup_key = match self.dedup_key {
            Some(NameOr::Name(KeyName::Body)) => Some(KeyRule::Body),
            Some(NameOr::Table(key)) => Some(key.check("dedup_key")?),
            Some(NameOr::Name(KeyName::None)) | None => None,
        };
        if self.reused_key.is_some() && dedup_key.is_none() {
            return invalid("reused_key", "has no effect without a `dedup_key`: remove it or add one");
        }
        let event_list = self.event_list.map(RawEventList::check).transpose()?;
        let handshake = self.handshake.map(|raw| check_handshake(raw, &self.path.0, &verification)).transpose()?;
        let route = Route {
            path: self.path.0,
            app,
            event_list,
            handshake,
            dedup_key,
            reused_key: self.reused_key.unwrap_or_default(),
            event_type: self.event_type.map(|key| key.check("event_type")).transpose()?,
            header_aliases: check_aliases(self.header_aliases.unwrap_or_default(), &verification)?,
            source_key: self.source_key.map(|key| key.check("source_key")).transpose()?,
            queue_class: match self.queue_class {
                Some(NameOr::Name(class)) => QueueClassRule::Fixed(class),
                Some(NameOr::Table(rule)) => rule.check()?,
                None => QueueClassRule::DEFAULT,
            },
            keep_headers: unique("keep_headers", self.keep_headers.into_iter().flatten().map(|name| name.0))?,
            signal: self.signal.map(|name| name.0),
            response: self.response.map_or(Ok(AckResponse::Receipt), RawResponse::check)?,
            verification,
            ordering,
            coalescing,
            source_rules,
            failed_head,
        };
        check_secrets(&route)?;
        check_flow_response(&route)?;
        Ok(route)
    }

    /// Gives a registered route the name of its secret.
    ///
    /// A route is *registered* if a flow subscribes it to the provider's webhooks. The host then stores the secret of
    /// that subscription for the tenant, under a name that derives from the route's path.
    fn check_registered(&mut self) -> Result<(), Invalid> {
        if !self.registered {
            return Ok(());
        }
        forbid(
            &[("secret", self.secret.is_some()), ("app", self.app.is_some())],
            "cannot be combined with `registered`: remove one",
        )?;
        if is_plain(&self.verify) {
            return invalid("verify", "cannot be `plain` with `registered`: choose the provider's scheme");
        }
        let Some(secret) = SecretName::for_route(&self.path.0) else {
            return invalid("path", "is too long to name the route's secret");
        };
        self.secret = Some(Parsed(secret));
        Ok(())
    }

    /// Checks the keys of an app's route, and makes the app the route's secret.
    fn check_app(&mut self) -> Result<Option<AppRoute>, Invalid> {
        let Some(Parsed(name)) = self.app.take() else {
            let keys = [("account", self.account.is_some()), ("share_companion", self.share_companion.is_some())];
            forbid(&keys, "has no effect without an `app`: remove it or add one")?;
            return Ok(None);
        };
        if is_plain(&self.verify) {
            return invalid("verify", "cannot be `plain` with `app`: anyone could send events to any tenant");
        }
        if self.secret.is_some() {
            return invalid("secret", "has no effect with `app`, whose webhook secrets verify requests: remove it");
        }
        let Ok(secret) = name.as_str().parse() else { return invalid("app", "looks like a key instead of a name") };
        self.secret = Some(Parsed(secret));
        let account = match self.account.take() {
            Some(account) => account.into_rule(),
            None => return invalid("account", "is missing: add e.g. `account = { pointer = \"/account_id\" }`"),
        };
        // If the event list can mix accounts, the JSON around it may describe the accounts of other tenants, so it is
        // withheld by default.
        let mixes_accounts = self.event_list.is_some() && matches!(account, AccountRule::PerEvent(_));
        if !mixes_accounts && self.share_companion.is_some() {
            return invalid(
                "share_companion",
                "has no effect unless each event of a list names its account: remove it",
            );
        }
        Ok(Some(AppRoute { name, account, shares_companion: self.share_companion.unwrap_or(!mixes_accounts) }))
    }

    /// Checks a route whose events are *signals*. A signal starts no flow, but ends the wait of a running one.
    fn check_signal(&self) -> Result<(), Invalid> {
        let Some(Parsed(name)) = &self.signal else { return Ok(()) };
        // A flow can hand out a secret callback URL, and a request to it arrives as a signal of this name.
        if name.as_str() == CALLBACK_SIGNAL {
            return invalid("signal", format!("cannot be `{name}`, which is reserved for callback URLs"));
        }
        let queue_keys = [
            ("ordering", self.ordering.is_some_and(|ordering| ordering != Ordering::None)),
            ("coalescing", self.coalescing.is_some_and(|coalescing| coalescing != Coalescing::None)),
            ("failed_head", self.failed_head.is_some()),
            ("collect", self.collect.is_some()),
            ("when_running", self.when_running.is_some()),
            ("queue_class", self.queue_class.is_some()),
        ];
        forbid(&queue_keys, "has no effect on a signal, which starts no flow and is not queued: remove it")
    }

    /// Checks `collect` and `when_running`, which order the route by source.
    fn check_source_rules(&mut self) -> Result<SourceRules, Invalid> {
        let rules = SourceRules::new(self.collect, self.when_running);
        let Some(key) = rules.key().or(self.when_running.map(|_| "when_running")) else { return Ok(rules) };
        if self.coalescing.is_some_and(|coalescing| coalescing != Coalescing::None) {
            return invalid(key, "cannot be combined with `coalescing`: remove one");
        }
        if *self.ordering.get_or_insert(Ordering::Source) != Ordering::Source {
            return invalid("ordering", format!("must be `source` with `{key}`: remove it"));
        }
        rules.check(self.source_key.as_ref()).or_else(|InvalidRules { key, reason }| invalid(key, reason))
    }

    /// Checks that the keys on ordering and coalescing fit together.
    ///
    /// *Coalescing* lets later events of a source supersede those that are still waiting. With `latest_by_source`, the
    /// latest one runs next when an event finishes, which presupposes an order. `source_projection` keeps one active
    /// and at most one queued event per source, which is an order of its own. `failed_head` says whether the events
    /// behind a failed one wait for it (`block`) or overtake it (`skip`).
    fn check_ordering(&self) -> Result<QueueRules, Invalid> {
        const UNORDERED: &str = "has no effect on an unordered route: remove it or add `ordering = \"source\"`";
        let ordering = self.ordering.unwrap_or(Ordering::None);
        let coalescing = self.coalescing.unwrap_or(Coalescing::None);
        let RawFailedHead { retrying, failed } = self.failed_head.clone().unwrap_or_default();
        match (ordering, coalescing) {
            (Ordering::Source | Ordering::Route, Coalescing::SourceProjection) => {
                invalid("coalescing", "defines its own ordering: remove `ordering` or set it to \"none\"")
            }
            (Ordering::None, Coalescing::LatestBySource) => {
                invalid("coalescing", "requires `ordering = \"source\"` or `\"route\"`")
            }
            // A signal needs no ordering to make use of `source_key`, which is the key that a wait must match.
            (Ordering::None, Coalescing::None) if self.source_key.is_some() && self.signal.is_none() => {
                invalid("source_key", UNORDERED)
            }
            (Ordering::None, Coalescing::None) if self.failed_head.is_some() => invalid("failed_head", UNORDERED),
            (Ordering::Source, _) | (_, Coalescing::LatestBySource | Coalescing::SourceProjection)
                if self.source_key.is_none() =>
            {
                invalid("source_key", "is missing: add e.g. `source_key = { pointer = \"/repository/full_name\" }`")
            }
            (_, Coalescing::SourceProjection) if retrying == HeadPolicy::Skip => invalid(
                "failed_head.retrying",
                "cannot be `skip` with `source_projection`: only one event per source may be active",
            ),
            _ => Ok(QueueRules { ordering, coalescing, failed_head: FailedHeadPolicy { retrying, failed } }),
        }
    }
}

/// Checks that each request has exactly one run, if the route answers with that run's response.
fn check_flow_response(route: &Route) -> Result<(), Invalid> {
    let obstacle = match route {
        Route { response: AckResponse::Receipt | AckResponse::Constant(_), .. } => return Ok(()),
        Route { signal: Some(_), .. } => "a `signal` starts no flow",
        Route { event_list: Some(_), .. } => "an `event_list` starts several flows for one request",
        Route { source_rules, .. } if *source_rules != SourceRules::NONE => {
            "`collect` and `when_running` can leave a request without a flow of its own"
        }
        Route { coalescing: Coalescing::None, .. } => return Ok(()),
        Route { .. } => "`coalescing` can skip the flow of a request",
    };
    invalid("response", format!("cannot come from the flow, because {obstacle}: use a constant"))
}

impl RawEventList {
    fn check(self) -> Result<EventList, Invalid> {
        match Pointer::try_from(self.pointer.clone()) {
            Err(reason) if !self.pointer.is_empty() => invalid("event_list.pointer", reason),
            _ => Ok(EventList { pointer: self.pointer, events_max: self.max }),
        }
    }
}

impl RawKey {
    fn check(self, key: &'static str) -> Result<KeyRule, Invalid> {
        match self {
            Self::Header(header) => Ok(KeyRule::Header(header.0)),
            Self::Pointer(pointer) => Ok(KeyRule::Pointer(pointer.0)),
            Self::Pointers(all) => unique(key, all.into_iter().map(|pointer| pointer.0)).map(KeyRule::Pointers),
            Self::Field(name) => Ok(KeyRule::Field(name)),
            Self::First(locations) => Ok(KeyRule::First(locations.into_iter().map(RawLocation::into_rule).collect())),
            Self::BodyExcept(names) => unique(key, names).map(KeyRule::BodyExcept),
            Self::Base64(location) => Ok(location.into_rule()),
        }
    }
}

impl RawBase64 {
    fn into_rule(self) -> KeyRule {
        KeyRule::Base64 { at: self.at.0, pointer: self.pointer.0 }
    }
}

impl RawAccount {
    fn into_rule(self) -> AccountRule {
        match self {
            Self::Header(header) => AccountRule::PerRequest(KeyRule::Header(header.0)),
            Self::Outer(pointer) => AccountRule::PerRequest(KeyRule::Pointer(pointer.0)),
            Self::Field(name) => AccountRule::PerRequest(KeyRule::Field(name)),
            Self::Pointer(pointer) => AccountRule::PerEvent(KeyRule::Pointer(pointer.0)),
            Self::Base64(location) => AccountRule::PerEvent(location.into_rule()),
            Self::First(all) => {
                AccountRule::PerEvent(KeyRule::First(all.into_iter().map(RawAlternative::into_rule).collect()))
            }
        }
    }
}

impl RawAlternative {
    fn into_rule(self) -> KeyRule {
        match self {
            Self::Header(header) => KeyRule::Header(header.0),
            Self::Pointer(pointer) => KeyRule::Pointer(pointer.0),
            Self::Field(name) => KeyRule::Field(name),
            Self::When(RawWhen { flag, then }) => {
                KeyRule::When { flag: Box::new(flag.into_rule()), then: Box::new(then.into_rule()) }
            }
        }
    }
}

impl RawLocation {
    fn into_rule(self) -> KeyRule {
        match self {
            Self::Header(header) => KeyRule::Header(header.0),
            Self::Pointer(pointer) => KeyRule::Pointer(pointer.0),
            Self::Field(name) => KeyRule::Field(name),
        }
    }
}

impl RawClassRule {
    fn check(self) -> Result<QueueClassRule, Invalid> {
        let location = match (self.header, self.pointer) {
            (Some(header), None) => KeyRule::Header(header.0),
            (None, Some(pointer)) => KeyRule::Pointer(pointer.0),
            _ => return invalid("queue_class", "must have exactly one of the keys header, pointer"),
        };
        let otherwise = self.otherwise.unwrap_or(QueueClass::Default);
        Ok(QueueClassRule::ByValue { location, classes: self.values, otherwise })
    }
}

fn is_secret(name: &HeaderName, verification: &Verification) -> bool {
    SECRET_HEADERS.contains(&name.as_str())
        || matches!(verification, Verification::SharedToken { header, .. } if header == name)
}

fn check_aliases(
    aliases: BTreeMap<String, Parsed<HeaderName>>,
    verification: &Verification,
) -> Result<Vec<(HeaderName, HeaderName)>, Invalid> {
    const KEY: &str = "header_aliases";
    let mut checked = Vec::new();
    for (alias, Parsed(name)) in aliases {
        let Ok(header) = alias.parse::<HeaderName>() else {
            return invalid(KEY, format!("contains `{alias}`, which is not a header name"));
        };
        // Under another name, the secret would get past `check_secrets` and could be stored with the event.
        if is_secret(&header, verification) {
            return invalid(KEY, format!("cannot rename `{alias}`: it carries a secret"));
        }
        checked.push((header, name));
    }
    Ok(checked)
}

/// Checks that nothing copies a secret from a request into its event, and that a secret has one purpose.
fn check_secrets(route: &Route) -> Result<(), Invalid> {
    let read = route.rules().flat_map(|(key, rule)| rule.headers().into_iter().map(move |name| (key, name)));
    let mut stored = read.chain(route.keep_headers.iter().map(|name| ("keep_headers", name)));
    if let Some((key, name)) = stored.find(|(_, name)| is_secret(name, &route.verification)) {
        let reason = format!("cannot contain `{name}`: it carries a secret that would be stored with the event");
        return invalid(key, reason);
    }
    if route.registered_secret().is_some() && matches!(route.verification, Verification::Basic { .. }) {
        return invalid("verify", "cannot be `basic` with `registered`: use a signature or a shared token");
    }
    if route.registered_secret().is_some() && matches!(route.verification, Verification::Jwt { .. }) {
        return invalid("verify", "cannot be a JWT with `registered`: put the accepted senders in a `secret`");
    }
    if route.app.is_some() && route.verification.is_single_use() {
        return invalid("verify", "must sign the body with `app`: a request could otherwise name any account");
    }
    // A handshake is the challenge with which a provider tests the URL. An app's route is exempt, because it is
    // verified with the app's own secrets, whatever their name.
    let token = route.handshake.as_ref().and_then(Handshake::secret);
    if route.app.is_none() && token.is_some() && token == route.verification.secret() {
        return invalid("handshake.secret", "must differ from `secret`, because the provider sends it in a URL");
    }
    Ok(())
}
