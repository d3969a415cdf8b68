//! Destinations, which are the APIs and receivers that packs may send to, and their delivery policies.
//!
//! A *shared* destination is defined by the operator for all tenants, and an *owned* one belongs to one tenant.
//! Messages wait for a destination in lanes, of which each tenant has its own. The lanes are spread over shards. Steps
//! wait in the same lanes as messages do.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::destination_lane::Ordering;
use super::hash::fnv1a;
use super::idempotence::{Idempotence, Repetition};
use super::message::UncertainPolicy;
use super::names::{CredentialName, DestinationName, SecretName, TypePattern};
use super::rate_limit::RateLimit;
use super::response_rule::ResponseRule;
use super::retry::RetryPolicy;
use super::sql::SqlTarget;
use super::step::{StepCall, StepTimeouts};
use super::url::{self, HostPattern};

/// Maximum number of shared destinations created through the API, including removed ones that still have messages.
pub const API_DESTINATIONS_MAX: usize = 1_024;

/// Maximum number of destinations that one tenant owns, and thus of the subscribers of a message.
pub const OWNED_DESTINATIONS_MAX: usize = 16;

/// Ordering of every owned destination. It is fixed, because the ordering decides which lane a message is in. A change
/// makes the shards rebuild their indexes of the pending messages, which all tenants share.
pub const OWNED_ORDERING: Ordering = Ordering::Exact;

/// Ordering of a shared destination that sets none. An unknown one has it too, so that defining it moves no message.
pub const DEFAULT_ORDERING: Ordering = Ordering::Exact;

/// Number of buckets for owned destinations. Bucket 0 has the shared ones.
const OWNED_BUCKETS: u64 = 128;

type Bucket = BTreeMap<DestinationName, Arc<Destination>>;

fn bucket_of(name: &DestinationName) -> u64 {
    if name.is_owned() { 1 + fnv1a(name.as_str().bytes()) % OWNED_BUCKETS } else { 0 }
}

/// Snapshot of all destinations by name, including removed ones that still have pending messages.
///
/// A published snapshot is immutable; subscribers receive a new one on every change. Snapshots share their
/// unchanged hash buckets, so neither cloning nor comparing them visits every tenant's destinations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Destinations {
    /// No bucket is empty.
    active: BTreeMap<u64, Arc<Bucket>>,
    /// Ordering of removed destinations, retained so that their pending messages stay in the same lanes.
    removed: BTreeMap<DestinationName, Ordering>,
}

impl Destinations {
    /// Returns the destination called `name`, unless it is unknown or removed.
    pub fn get(&self, name: &DestinationName) -> Option<&Destination> {
        self.get_arc(name).map(Arc::as_ref)
    }

    /// Like [`Destinations::get`], for callers that keep the destination.
    pub fn get_arc(&self, name: &DestinationName) -> Option<&Arc<Destination>> {
        self.active.get(&bucket_of(name))?.get(name)
    }

    /// Mutable version of [`Destinations::get`].
    pub fn get_mut(&mut self, name: &DestinationName) -> Option<&mut Destination> {
        Arc::make_mut(self.active.get_mut(&bucket_of(name))?).get_mut(name).map(Arc::make_mut)
    }

    /// Iterates over the active destinations, starting with the shared ones in name order.
    pub fn values(&self) -> impl Iterator<Item = &Arc<Destination>> {
        self.active.values().flat_map(|bucket| bucket.values())
    }

    /// Iterates over the active shared destinations in name order.
    pub fn shared(&self) -> impl Iterator<Item = &Arc<Destination>> {
        self.values().take_while(|destination| !destination.name.is_owned())
    }

    /// Returns the names for which [`Destinations::get`] differs from `previous`.
    pub fn changed_since<'a>(&'a self, previous: &'a Self) -> Vec<&'a DestinationName> {
        let changed = self.unshared_names(previous).filter(|name| self.get_arc(name) != previous.get_arc(name));
        changed.chain(previous.unshared_names(self).filter(|name| self.get(name).is_none())).collect()
    }

    /// Iterates over the names in the buckets that `other` does not point to.
    fn unshared_names<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a DestinationName> {
        let buckets = self.active.iter();
        let buckets =
            buckets.filter(|(key, ours)| other.active.get(key).is_none_or(|theirs| !Arc::ptr_eq(ours, theirs)));
        buckets.flat_map(|(_, bucket)| bucket.keys())
    }

    /// Replaces the owned destinations with those of `other`.
    pub fn copy_owned_from(&mut self, other: &Self) {
        self.active.retain(|key, _| *key == 0);
        self.active.extend(other.active.range(1..).map(|(key, bucket)| (*key, Arc::clone(bucket))));
    }

    /// Returns the number of active destinations.
    pub fn len(&self) -> usize {
        self.active.values().map(|bucket| bucket.len()).sum()
    }

    /// Returns `true` if there are no active destinations.
    pub fn is_empty(&self) -> bool {
        self.active.is_empty()
    }

    /// Adds or replaces an active destination.
    pub fn insert(&mut self, destination: impl Into<Arc<Destination>>) {
        let destination: Arc<Destination> = destination.into();
        self.removed.remove(&destination.name);
        let bucket = self.active.entry(bucket_of(&destination.name)).or_default();
        Arc::make_mut(bucket).insert(destination.name.clone(), destination);
    }

    /// Removes a destination. Its pending messages keep `ordering`; with the default it is forgotten entirely.
    pub fn remove(&mut self, name: &DestinationName, ordering: Ordering) {
        if let Some(bucket) = self.active.get_mut(&bucket_of(name)) {
            Arc::make_mut(bucket).remove(name);
            if bucket.is_empty() {
                self.active.remove(&bucket_of(name));
            }
        }
        if ordering == DEFAULT_ORDERING {
            self.removed.remove(name);
        } else {
            self.removed.insert(name.clone(), ordering);
        }
    }

    /// Returns the ordering of a destination, or [`DEFAULT_ORDERING`] if it is shared and unknown.
    pub fn ordering_of(&self, name: &DestinationName) -> Ordering {
        if name.is_owned() {
            return OWNED_ORDERING;
        }
        if name.is_timer() {
            return TIMER_DELIVERY_POLICY.ordering;
        }
        let active = self.get(name).map(|destination| destination.ordering);
        active.or_else(|| self.removed.get(name).copied()).unwrap_or(DEFAULT_ORDERING)
    }
}

impl FromIterator<Destination> for Destinations {
    fn from_iter<T: IntoIterator<Item = Destination>>(destinations: T) -> Self {
        let mut all = Self::default();
        destinations.into_iter().for_each(|destination| all.insert(destination));
        all
    }
}

/// The header name that Stripe and the IETF draft use.
pub const DEFAULT_IDEMPOTENCY_HEADER: &str = "idempotency-key";

/// A receiver of outbound messages and steps: where it is, and the policy under which its lanes send to it.
#[derive(Clone, PartialEq, Eq)]
pub struct Destination {
    /// Name that flows use to address the destination.
    pub name: DestinationName,
    /// What only its adapter needs to know.
    pub target: Target,
    /// Message types that an owned destination receives.
    pub subscribe: Vec<TypePattern>,
    /// Credential and rate limits.
    pub access: AccessPolicy,
    /// Total timeout of one attempt: DNS, connect, TLS, response head and body.
    pub deadline: Duration,
    /// Takes the place of `deadline` for a step that writes to an API.
    pub write_deadline: Duration,
    /// Backoff and attempt limit.
    pub retry: RetryPolicy,
    /// Handling of attempts with an unknown outcome. `Retry` holds a step that is not
    /// [safe to repeat](HttpTarget::repetition).
    pub uncertain: UncertainPolicy,
    /// Whether a pack's own limits on the retries of its steps apply. If not, only `retry` does.
    pub pack_retries: bool,
    /// Ordering guarantee.
    pub ordering: Ordering,
    /// Whether an `exact` key may get a lane of its own. If not, the keys share the overflow lane and its limits, so
    /// that many keys do not mean as many concurrent requests.
    pub has_key_lanes: bool,
    /// In-flight limits for the destination's lanes.
    pub limits: LaneLimits,
    /// Whether the limit on bytes is configured. A configured limit holds for all hosts together, while the default one
    /// applies to each host by itself.
    pub has_byte_limit: bool,
    /// Scheduling weight relative to other destinations; at least 1.
    pub weight: u32,
    /// Number of shards that each tenant's unordered messages are spread over.
    pub partitions: u16,
}

/// The server behind a destination. Each kind has an *adapter*, which is the code that sends an attempt to it.
#[derive(Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "a destination is shared behind an `Arc`, and most are HTTP")]
pub enum Target {
    /// An API or a receiver of webhooks.
    Http(HttpTarget),
    /// A database.
    Sql(SqlTarget),
}

impl Target {
    /// Returns `true` if both have the same URL, so that what is known about the health of one holds for the other.
    pub fn is_same_server(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Http(left), Self::Http(right)) => left.url == right.url,
            (Self::Sql(left), Self::Sql(right)) => left.url == right.url,
            _ => false,
        }
    }
}

/// The settings of an HTTP destination.
#[derive(Clone, PartialEq, Eq)]
pub struct HttpTarget {
    /// Base URL: `http` or `https`, without userinfo.
    pub url: http::Uri,
    /// Name of the signing secret, which may have several values during a rotation.
    pub secret: Option<SecretName>,
    /// HTTP statuses that fail a message for good. All other failures are retried.
    pub permanent_statuses: Vec<u16>,
    /// What responses from below the base URL mean. The first rule that matches decides.
    pub response_rules: Vec<ResponseRule>,
    /// Headers for the requests below the base URL that do not set them.
    pub headers: Vec<(http::HeaderName, http::HeaderValue)>,
    /// Header that carries a step's idempotency key.
    pub idempotency_header: http::HeaderName,
    /// The writes that are declared safe to repeat.
    pub idempotence: Idempotence,
    /// Whether the operator has set `uncertain = "retry"`, and so has all other writes repeated too.
    pub repeats_all: bool,
    /// The API's other hosts, to which it may redirect a request together with its credential.
    pub redirect_hosts: Vec<HostPattern>,
    /// Whether requests below the base URL offer HTTP/2.
    pub http2: bool,
    /// Whether the API expects [brackets](super::form_lists) after the name of a list.
    pub list_brackets: bool,
    /// Whether the application may call it through the host, without a flow.
    pub direct_calls: bool,
}

impl HttpTarget {
    /// Returns the default settings for `url`.
    pub fn new(url: http::Uri) -> Self {
        Self {
            url,
            secret: None,
            permanent_statuses: Vec::new(),
            response_rules: Vec::new(),
            headers: Vec::new(),
            idempotency_header: http::HeaderName::from_static(DEFAULT_IDEMPOTENCY_HEADER),
            idempotence: Idempotence::default(),
            repeats_all: false,
            redirect_hosts: Vec::new(),
            http2: false,
            list_brackets: false,
            direct_calls: false,
        }
    }

    /// Classifies a step. `base` is the tenant's base URL for the destination.
    pub fn repetition(&self, call: &StepCall, body: &[u8], base: &http::Uri) -> Repetition {
        if self.repeats_all || call.method.is_safe() || call.options.is_idempotent {
            return Repetition::Safe;
        }
        let path = if url::is_absolute(&call.path) {
            url::parse(&call.path).ok().and_then(|url| url::relative_to(base, &url)).map(Cow::Owned)
        } else {
            Some(Cow::Borrowed(call.path.as_str()))
        };
        // A server outside the base URL does not even get the key.
        let Some(path) = path else {
            return if call.method.is_idempotent() { Repetition::Safe } else { Repetition::Unsafe };
        };
        if self.idempotence.is_safe(&call.method, &path, body) {
            return Repetition::Safe;
        }
        self.idempotence.key_lifetime.or(call.options.key_lifetime).map_or(Repetition::Unsafe, Repetition::Keyed)
    }
}

/// The settings of a destination that are copied into a step when it is stored. The step keeps them even if the
/// destination changes later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StepTerms {
    /// See [`Destination::pack_retries`].
    pub pack_retries: bool,
    /// For how long a SQL destination keeps a receipt of each write, by which it skips a repeated attempt. See
    /// [`SqlTarget::receipts`].
    pub receipts: Option<Duration>,
}

impl StepTerms {
    /// The terms of a destination with default settings, and of an unknown one.
    pub const DEFAULT: Self = Self { pack_retries: true, receipts: None };
}

/// Requirements for sending a request to a destination. A tenant can override them in its binding.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AccessPolicy {
    /// Credential to send, looked up in the sender's tenant.
    pub credential: Option<CredentialName>,
    /// Whether a tenant without that credential uses the shared one of the same name.
    pub allow_shared_credential: bool,
    /// Limit for each tenant.
    pub rate_limit: Option<RateLimit>,
    /// Limit for all tenants together.
    pub total_rate_limit: Option<RateLimit>,
}

/// Omits the URL, which may contain a token.
impl std::fmt::Debug for Destination {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Destination").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Delivery settings that are independent of the adapter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeliveryPolicy {
    /// Backoff and attempt limit.
    pub retry: RetryPolicy,
    /// Handling of attempts with an unknown outcome.
    pub uncertain: UncertainPolicy,
    /// Ordering guarantee.
    pub ordering: Ordering,
    /// In-flight limits for the destination's lanes.
    pub limits: LaneLimits,
    /// Scheduling weight relative to other destinations; at least 1.
    pub weight: u32,
}

/// Default policy of a configured destination.
pub const DEFAULT_DELIVERY_POLICY: DeliveryPolicy = DeliveryPolicy {
    retry: RetryPolicy::outlasting_outage(Duration::from_secs(1), Duration::from_secs(3_600)),
    uncertain: UncertainPolicy::Retry,
    ordering: DEFAULT_ORDERING,
    limits: LaneLimits::exact(64, 16 << 20),
    weight: 1,
};

/// The settings that decide a step's timeout, for errors and reports.
pub const STEP_TIMEOUT_SETTINGS: &str =
    "the step's `timeout`, or else the destination's `timeout_ms` in pack.toml or its `deadline_ms` on the host";

/// Default timeout of one attempt.
pub const DEFAULT_DEADLINE: Duration = StepTimeouts::DEFAULT.read;

/// Policy for timers, which are messages to a pack itself. When one is due, it is *handed off*: a transaction starts or
/// wakes a run, and no request is sent.
///
/// A handoff fails only for host-internal reasons and a failed handoff has no effect, so retries are unlimited.
pub const TIMER_DELIVERY_POLICY: DeliveryPolicy = DeliveryPolicy {
    retry: RetryPolicy { initial: Duration::from_millis(100), max: Duration::from_secs(10), failures_max: u32::MAX },
    uncertain: UncertainPolicy::Retry,
    ordering: Ordering::None,
    limits: LaneLimits::exact(256, 64 << 20),
    weight: 1,
};

/// Returns the policy of a configured destination or a pack's flow, or `None` if `name` is unknown or removed.
pub fn delivery_policy(destinations: &Destinations, name: &DestinationName) -> Option<DeliveryPolicy> {
    if name.is_timer() {
        return Some(TIMER_DELIVERY_POLICY);
    }
    destinations.get(name).map(Destination::policy)
}

impl Destination {
    /// Creates an unsigned, unordered destination with [`DEFAULT_DEADLINE`] and otherwise [`DEFAULT_DELIVERY_POLICY`].
    pub fn new(name: DestinationName, url: http::Uri) -> Self {
        let DeliveryPolicy { retry, uncertain, limits, weight, .. } = DEFAULT_DELIVERY_POLICY;
        Self {
            name,
            target: Target::Http(HttpTarget::new(url)),
            subscribe: Vec::new(),
            access: AccessPolicy::default(),
            deadline: DEFAULT_DEADLINE,
            write_deadline: StepTimeouts::DEFAULT.write,
            retry,
            uncertain,
            pack_retries: true,
            ordering: Ordering::None,
            has_key_lanes: true,
            limits,
            has_byte_limit: false,
            weight,
            partitions: 1,
        }
    }

    /// Returns the settings of an HTTP destination.
    pub fn http(&self) -> Option<&HttpTarget> {
        if let Target::Http(target) = &self.target { Some(target) } else { None }
    }

    /// Mutable version of [`Self::http`].
    pub fn http_mut(&mut self) -> Option<&mut HttpTarget> {
        if let Target::Http(target) = &mut self.target { Some(target) } else { None }
    }

    /// Returns the settings of a SQL destination.
    pub fn sql(&self) -> Option<&SqlTarget> {
        if let Target::Sql(target) = &self.target { Some(target) } else { None }
    }

    /// Returns the name of the secret that signs its requests.
    pub fn signing_secret(&self) -> Option<&SecretName> {
        self.http()?.secret.as_ref()
    }

    /// Returns the timeouts of its HTTP steps.
    pub fn step_timeouts(&self) -> StepTimeouts {
        StepTimeouts { read: self.deadline, write: self.write_deadline }
    }

    /// Returns the terms under which its steps are stored now.
    pub fn step_terms(&self) -> StepTerms {
        StepTerms { pack_retries: self.pack_retries, receipts: self.sql().and_then(|target| target.receipts) }
    }

    /// Returns which shards the destination's messages may be stored in.
    pub fn spread(&self) -> Spread {
        // A configured limit is enforced only within a shard, so a step may change its shard only if there is none. The
        // limit on messages is adaptive exactly if none is configured.
        let keeps_steps_local = self.limits.adaptive_max.is_some() && !self.has_byte_limit;
        Spread { partitions: self.partitions, keeps_steps_local, is_ordered: self.ordering != Ordering::None }
    }

    /// Returns the delivery policy.
    pub fn policy(&self) -> DeliveryPolicy {
        DeliveryPolicy {
            retry: self.retry,
            uncertain: self.uncertain,
            ordering: self.ordering,
            limits: self.limits,
            weight: self.weight,
        }
    }
}

/// How the messages of one tenant and destination are spread over shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Spread {
    /// Number of consecutive shards among which a message's ID chooses.
    pub partitions: u16,
    /// Whether a step goes to a shard of its run's host, if another host owns the chosen one. The host that
    /// has the flow in memory then sends the request and receives the response itself.
    pub keeps_steps_local: bool,
    /// Whether messages with an ordering key stay in the home shard, because order holds only within one.
    pub is_ordered: bool,
}

impl Spread {
    /// All of them are in one shard.
    pub const NONE: Self = Self { partitions: 1, keeps_steps_local: false, is_ordered: true };
}

/// A lane's in-flight limits may be at most `1 / DESTINATION_SHARE_DIVISOR` of the host's. Even a lone tenant gets only
/// three quarters of the host's, so it might never reach a higher limit.
pub const DESTINATION_SHARE_DIVISOR: usize = 2;

/// In-flight limits of a Destination Lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LaneLimits {
    /// Maximum number of messages, or the initial one if it adapts.
    pub messages: u32,
    /// If this is set, the limit on the messages of the unordered lanes rises and falls with the API's latency and
    /// errors, up to this number.
    pub adaptive_max: Option<u32>,
    /// Maximum total size of bodies and headers, in bytes.
    pub bytes: u64,
}

impl LaneLimits {
    /// Admits nothing.
    pub const ZERO: Self = Self::exact(0, 0);

    /// Returns limits that do not adapt.
    pub const fn exact(messages: u32, bytes: u64) -> Self {
        Self { messages, adaptive_max: None, bytes }
    }
}

/// The highest limit on in-flight messages that a lane reaches by itself.
pub const ADAPTIVE_LIMIT_MAX: u32 = 1_024;

#[cfg(test)]
mod tests {
    use super::*;

    fn destination(name: &str, ordering: Ordering) -> Destination {
        let url = http::Uri::from_static("https://a.example/");
        Destination { ordering, ..Destination::new(name.parse().unwrap(), url) }
    }

    #[test]
    fn removed_destination_keeps_its_ordering() {
        let name: DestinationName = "orders".parse().unwrap();
        let mut destinations: Destinations = [destination("orders", Ordering::None)].into_iter().collect();
        destinations.remove(&name, Ordering::None);
        assert_eq!((destinations.len(), delivery_policy(&destinations, &name)), (0, None));
        assert_eq!(destinations.ordering_of(&name), Ordering::None);
        destinations.insert(destination("orders", Ordering::Hashed { domains: 4 }));
        assert_eq!(destinations.ordering_of(&name), Ordering::Hashed { domains: 4 });
        assert_eq!(destinations.ordering_of(&"other".parse().unwrap()), DEFAULT_ORDERING);
        destinations.remove(&name, DEFAULT_ORDERING);
        assert_eq!(destinations, Destinations::default(), "one with the default ordering is forgotten");
    }

    #[test]
    fn snapshots_share_all_but_the_changed_buckets() {
        let before: Destinations = (0..10_000).map(|n| destination(&format!("t{n}.hooks"), OWNED_ORDERING)).collect();
        let mut after = before.clone();
        after.insert(destination("crm", Ordering::None));
        after.get_mut(&"t1.hooks".parse().unwrap()).unwrap().weight = 2;
        after.remove(&"t2.hooks".parse().unwrap(), DEFAULT_ORDERING);
        let changed: Vec<_> = after.changed_since(&before).into_iter().map(DestinationName::as_str).collect();
        assert_eq!(changed, ["crm", "t1.hooks", "t2.hooks"]);
        assert!(after.unshared_names(&before).count() < 250);
    }
}
