//! Remembers which of a tenant's requests to an HTTP destination must wait, while its other requests go on.
//!
//! There are two causes. A [`WriteGuard`] withholds the writes that an outage would leave uncertain (LAN-10). And a
//! rate limit that has a scope postpones only the requests in that scope (LAN-11). Both depend on a request's method
//! and path, which a shard's index lacks, so the publisher decides from the payload (`screening`).
//!
//! A screen belongs to a [`Route`](super::claim::Route). It is therefore shared by the host's shards, and starts afresh
//! when the destination changes.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use forebay_core::lanes::{BlockReason, GuardTicket, Passage, Withholding, Witness, WriteGuard};
use forebay_core::model::destination::{Destination, HttpTarget};
use forebay_core::model::idempotence::Repetition;
use forebay_core::model::message::UncertainPolicy;
use forebay_core::model::names::TenantName;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::url;
use forebay_store::Payload;
use parking_lot::Mutex;

/// The most guards, and the most pauses, of one tenant.
const RESTRAINTS_MAX: usize = 64;
/// The longest scope that is remembered, in bytes.
const SCOPE_BYTES_MAX: usize = 256;
/// The time between two searches for tenants whose restraints have ended unnoticed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);

/// The restraints of all tenants on one destination. All times are monotonic.
pub(super) struct Screen {
    destination: Arc<Destination>,
    tenants: TenantDirectory,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Has no entry for a tenant whose requests succeed.
    tenants: HashMap<TenantName, Restraints>,
    swept_at: Duration,
}

#[derive(Default)]
struct Restraints {
    /// Keeps a new tenant from inheriting those of an erased one with the same name (TEN-6).
    tenant_id: Option<u64>,
    /// By [`Profile::origin`].
    guards: BTreeMap<String, WriteGuard>,
    /// The end of each pause, by the index of its response rule and by its scope.
    pauses: BTreeMap<(usize, String), Duration>,
}

impl Restraints {
    /// Drops those that have ended. Returns `true` if any is left.
    fn prune(&mut self, now: Duration) -> bool {
        self.guards.retain(|_, guard| !guard.is_idle(now));
        self.pauses.retain(|_, until| now < *until);
        !self.guards.is_empty() || !self.pauses.is_empty()
    }
}

/// What a screen needs to know of a request.
pub(super) struct Profile {
    /// Empty below the base URL. Any other server has a guard of its own.
    pub(super) origin: String,
    /// The path below the base URL. `None` outside it, or if no rule has scopes.
    path: Option<String>,
    /// Whether it is a step's write that is not sent again after an uncertain attempt.
    pub(super) is_risky: bool,
}

/// What becomes of a request that is due.
pub(super) enum Decision {
    /// It is sent, possibly as a guard's trial.
    Send(Option<Ticket>),
    /// It waits, and a `HEAD` is sent in its place.
    Check(Ticket, Withholding),
    /// It waits.
    Withhold(Withholding),
}

/// A guard's trial or check. Dropping it refunds it.
pub(super) struct Ticket {
    screen: Arc<Screen>,
    tenant: TenantName,
    origin: String,
    unspent: Option<GuardTicket>,
}

impl Ticket {
    /// Records that the check has been sent, or that the trial is lost.
    pub(super) fn spend(mut self) {
        self.unspent = None;
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if let Some(ticket) = self.unspent {
            self.screen.with_guard(&self.tenant, &self.origin, |guard| guard.refund(ticket));
        }
    }
}

impl Screen {
    /// Returns the screen of an HTTP destination.
    pub(super) fn of(destination: &Arc<Destination>, tenants: &TenantDirectory) -> Option<Arc<Self>> {
        destination.http()?;
        Some(Arc::new(Self { destination: Arc::clone(destination), tenants: tenants.clone(), state: Mutex::default() }))
    }

    fn target(&self) -> &HttpTarget {
        self.destination.http().expect("only HTTP destinations have a screen")
    }

    /// Describes a request.
    pub(super) fn profile(&self, payload: &Payload) -> Profile {
        let target = self.target();
        let path = payload.step.as_ref().map_or("", |call| call.path.as_str());
        let below_base = if url::is_absolute(path) {
            url::parse(path).ok().and_then(|url| url::relative_to(&target.url, &url)).map(Cow::Owned)
        } else {
            Some(Cow::Borrowed(path))
        };
        let is_risky = payload.step.as_ref().is_some_and(|call| {
            !call.method.is_safe()
                && (payload.reports_uncertain()
                    || self.destination.uncertain != UncertainPolicy::Retry
                    || target.repetition(call, &payload.body, &target.url) == Repetition::Unsafe)
        });
        let has_scopes = target.response_rules.iter().any(|rule| !rule.scopes.is_empty());
        Profile {
            origin: if below_base.is_some() { String::new() } else { url::split_origin(path).0.to_owned() },
            path: below_base.filter(|_| has_scopes).map(Cow::into_owned),
            is_risky,
        }
    }

    /// Returns `true` if some of the tenant's requests may have to wait.
    pub(super) fn is_active(&self, tenant: &TenantName, now: Duration) -> bool {
        let mut state = self.state.lock();
        let Some(restraints) = state.tenants.get_mut(tenant) else { return false };
        if restraints.tenant_id == self.tenants.id(tenant) && restraints.prune(now) {
            return !restraints.pauses.is_empty() || restraints.guards.values().any(WriteGuard::is_closed);
        }
        state.tenants.remove(tenant);
        false
    }

    /// Decides about a request that is due.
    pub(super) fn decide(self: &Arc<Self>, tenant: &TenantName, request: &Profile, now: Duration) -> Decision {
        if let Some(until) = self.paused_until(tenant, request).filter(|until| now < *until) {
            let wait = until.saturating_sub(now);
            return Decision::Withhold(Withholding { reason: BlockReason::Throttled, min: wait, max: wait });
        }
        if !request.is_risky {
            return Decision::Send(None);
        }
        let ticket = |ticket| Ticket {
            screen: Arc::clone(self),
            tenant: tenant.clone(),
            origin: request.origin.clone(),
            unspent: Some(ticket),
        };
        match self.with_guard(tenant, &request.origin, |guard| guard.pass(now)) {
            None | Some(Passage::Open) => Decision::Send(None),
            Some(Passage::Trial(trial)) => Decision::Send(Some(ticket(trial))),
            Some(Passage::Check(check, withholding)) => Decision::Check(ticket(check), withholding),
            Some(Passage::Closed(withholding)) => Decision::Withhold(withholding),
        }
    }

    fn paused_until(&self, tenant: &TenantName, request: &Profile) -> Option<Duration> {
        let path = request.path.as_deref()?;
        let rules = &self.target().response_rules;
        let state = self.state.lock();
        let pauses = state.tenants.get(tenant)?.pauses.iter();
        let applicable = pauses.filter(|((rule, scope), _)| rules[*rule].scope_of(path) == Some(scope.as_str()));
        applicable.map(|(_, until)| *until).max()
    }

    /// Postpones the requests that are in the same scope of `rule` as `request`. Returns `false` if the rule has no
    /// scopes or there is no room, and the whole lane must wait instead.
    pub(super) fn pause(
        &self,
        tenant: &TenantName,
        request: &Profile,
        rule: usize,
        delay: Duration,
        now: Duration,
    ) -> bool {
        let scope = request.path.as_deref().and_then(|path| self.target().response_rules.get(rule)?.scope_of(path));
        let Some(scope) = scope.filter(|scope| scope.len() <= SCOPE_BYTES_MAX) else { return false };
        let key = (rule, scope.to_owned());
        self.restrain(tenant, now, |Restraints { pauses, .. }| {
            let has_room = pauses.len() < RESTRAINTS_MAX || pauses.contains_key(&key);
            if has_room {
                let until = pauses.entry(key).or_default();
                *until = (*until).max(now + delay);
            }
            has_room
        })
    }

    /// Counts a write that has ended uncertain, on one of `hosts`. Returns `true` if that has closed its guard.
    pub(super) fn record_loss(&self, tenant: &TenantName, origin: String, hosts: u32, now: Duration) -> bool {
        // Unless steps stay on the hosts of their runs, no more hosts send them than there are partitions.
        let spread = self.destination.spread();
        let hosts = if spread.keeps_steps_local { hosts } else { hosts.min(spread.partitions.into()) };
        self.restrain(tenant, now, |Restraints { guards, .. }| {
            let has_room = guards.len() < RESTRAINTS_MAX || origin.is_empty() || guards.contains_key(&origin);
            has_room && guards.entry(origin).or_insert_with(|| WriteGuard::new(hosts, now)).record_loss(now)
        })
    }

    /// Notes that a write which was sent at `sent_at` has been answered.
    pub(super) fn record_success(&self, tenant: &TenantName, origin: &str, sent_at: Duration) {
        if let Some(Restraints { guards, .. }) = self.state.lock().tenants.get_mut(tenant)
            && guards.get(origin).is_some_and(|guard| guard.is_ended_by(sent_at))
        {
            guards.remove(origin);
        }
    }

    /// See [`WriteGuard::observe`].
    pub(super) fn observe(&self, tenant: &TenantName, origin: &str, witness: Witness, is_up: bool) {
        self.with_guard(tenant, origin, |guard| guard.observe(witness, is_up));
    }

    fn with_guard<T>(&self, tenant: &TenantName, origin: &str, apply: impl FnOnce(&mut WriteGuard) -> T) -> Option<T> {
        self.state.lock().tenants.get_mut(tenant)?.guards.get_mut(origin).map(apply)
    }

    /// Lets `add` add to the tenant's restraints.
    fn restrain<T>(&self, tenant: &TenantName, now: Duration, add: impl FnOnce(&mut Restraints) -> T) -> T {
        let tenant_id = self.tenants.id(tenant);
        let mut state = self.state.lock();
        if now > state.swept_at + SWEEP_INTERVAL {
            state.swept_at = now;
            state.tenants.retain(|_, restraints| restraints.prune(now));
        }
        add(state.tenants.entry(tenant.clone()).or_insert_with(|| Restraints { tenant_id, ..Restraints::default() }))
    }
}
