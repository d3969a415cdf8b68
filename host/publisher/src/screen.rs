//! Describes a destination's requests for `screening`, and remembers the rate limits that only some of them wait for.
//!
//! A rate limit that has a scope postpones only the requests in that scope. That depends on a request's path,
//! which a shard's index lacks, so the publisher decides from the payload.
//!
//! A screen belongs to a [`Route`](super::claim::Route). It is therefore shared by the host's shards, and starts afresh
//! when the destination changes.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::destination::{Destination, HttpTarget};
use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::idempotence::Repetition;
use forebay_core::model::message::UncertainPolicy;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::url;
use forebay_store::Payload;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

/// The most pauses of one endpoint.
const PAUSES_MAX: usize = 64;
/// The longest scope that is remembered, in bytes.
const SCOPE_BYTES_MAX: usize = 256;
/// The time between two searches for endpoints whose pauses have ended unnoticed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);

/// The pauses of all tenants on one destination. All times are monotonic.
pub(super) struct Screen {
    destination: Arc<Destination>,
    /// The [`Profile::server`] of the base URL.
    base_server: u64,
    tenants: TenantDirectory,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Has no entry for an endpoint whose requests succeed.
    endpoints: HashMap<EndpointName, Pauses>,
    swept_at: Duration,
}

struct Pauses {
    /// Keeps a new tenant from inheriting those of an erased one with the same name.
    tenant_id: Option<u64>,
    /// The end of each pause, by the index of its response rule and by its scope.
    ends: BTreeMap<(usize, String), Duration>,
}

impl Pauses {
    /// Drops those that have ended. Returns `true` if any is left.
    fn prune(&mut self, now: Duration) -> bool {
        self.ends.retain(|_, until| now < *until);
        !self.ends.is_empty()
    }
}

/// What screening needs to know of a request.
pub(super) struct Profile {
    /// `None` below the base URL.
    pub(super) origin: Option<String>,
    /// See [`GuardId::server`](forebay_core::lanes::GuardId::server).
    pub(super) server: u64,
    /// The path below the base URL. `None` outside it, or if no rule has scopes.
    path: Option<String>,
    /// Whether it is a step's write that is not sent again after an uncertain attempt.
    pub(super) is_risky: bool,
}

impl Screen {
    /// Returns the screen of an HTTP destination.
    pub(super) fn of(destination: &Arc<Destination>, tenants: &TenantDirectory) -> Option<Arc<Self>> {
        let base_server = hash(&destination.http()?.url.to_string());
        let destination = Arc::clone(destination);
        Some(Arc::new(Self { destination, base_server, tenants: tenants.clone(), state: Mutex::default() }))
    }

    fn target(&self) -> &HttpTarget {
        self.destination.http().expect("only HTTP destinations have a screen")
    }

    /// Returns whether the request of a step may be sent again.
    pub(super) fn repetition(&self, payload: &Payload) -> Option<Repetition> {
        let target = self.target();
        Some(target.repetition(payload.step.as_ref()?, &payload.body, &target.url))
    }

    /// Describes a request.
    pub(super) fn profile(&self, payload: &Payload) -> Profile {
        let target = self.target();
        let path = payload.step.as_ref().map_or("", |call| call.path.as_str());
        let is_risky = payload.step.as_ref().is_some_and(|call| {
            !call.method.is_safe()
                && (payload.reports_uncertain()
                    || self.destination.uncertain != UncertainPolicy::Retry
                    || target.repetition(call, &payload.body, &target.url) == Repetition::Unsafe)
        });
        Profile { is_risky, ..self.locate(path) }
    }

    /// Describes a request for a path or URL, as if it were safe to repeat.
    pub(super) fn locate(&self, path: &str) -> Profile {
        let target = self.target();
        let is_risky = false;
        let below_base = if url::is_absolute(path) {
            url::parse(path).ok().and_then(|url| url::relative_to(&target.url, &url)).map(Cow::Owned)
        } else {
            Some(Cow::Borrowed(path))
        };
        let Some(below_base) = below_base else {
            let origin = url::split_origin(path).0;
            return Profile { origin: Some(origin.to_owned()), server: hash(origin), path: None, is_risky };
        };
        let has_scopes = target.response_rules.iter().any(|rule| !rule.scopes.is_empty());
        Profile { origin: None, server: self.base_server, path: has_scopes.then(|| below_base.into_owned()), is_risky }
    }

    /// Returns `true` if some of the endpoint's requests are paused.
    pub(super) fn has_pauses(&self, endpoint: &EndpointName, now: Duration) -> bool {
        let mut state = self.state.lock();
        let Some(pauses) = state.endpoints.get_mut(endpoint) else { return false };
        if pauses.tenant_id == self.tenants.id(&endpoint.tenant) && pauses.prune(now) {
            return true;
        }
        state.endpoints.remove(endpoint);
        false
    }

    /// Returns for how much longer a request is paused, if it is.
    pub(super) fn remaining_pause(
        &self,
        endpoint: &EndpointName,
        request: &Profile,
        now: Duration,
    ) -> Option<Duration> {
        let path = request.path.as_deref()?;
        let rules = &self.target().response_rules;
        let state = self.state.lock();
        let pauses = state.endpoints.get(endpoint)?.ends.iter();
        let applicable = pauses.filter(|((rule, scope), _)| rules[*rule].scope_of(path) == Some(scope.as_str()));
        applicable.map(|(_, until)| until.saturating_sub(now)).max().filter(|wait| !wait.is_zero())
    }

    /// Postpones the requests that are in the same scope of `rule` as `request`. Returns `false` if the rule has no
    /// scopes or there is no room, and the whole lane must wait instead.
    pub(super) fn pause(
        &self,
        endpoint: &EndpointName,
        request: &Profile,
        rule: usize,
        delay: Duration,
        now: Duration,
    ) -> bool {
        let scope = request.path.as_deref().and_then(|path| self.target().response_rules.get(rule)?.scope_of(path));
        let Some(scope) = scope.filter(|scope| scope.len() <= SCOPE_BYTES_MAX) else { return false };
        let key = (rule, scope.to_owned());
        let tenant_id = self.tenants.id(&endpoint.tenant);
        let mut state = self.state.lock();
        if now > state.swept_at + SWEEP_INTERVAL {
            state.swept_at = now;
            state.endpoints.retain(|_, pauses| pauses.prune(now));
        }
        let Pauses { ends, .. } =
            state.endpoints.entry(endpoint.clone()).or_insert_with(|| Pauses { tenant_id, ends: BTreeMap::new() });
        let has_room = ends.len() < PAUSES_MAX || ends.contains_key(&key);
        if has_room {
            let until = ends.entry(key).or_default();
            *until = (*until).max(now + delay);
        }
        has_room
    }
}

/// Returns the same number on every host.
fn hash(url: &str) -> u64 {
    Sha256::digest(url).iter().take(8).fold(0, |number, byte| (number << 8) | u64::from(*byte))
}
