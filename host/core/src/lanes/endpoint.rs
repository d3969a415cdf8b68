//! The circuit breaker, backoff and limits of an endpoint.
//!
//! An endpoint can have many Destination Lanes (queues of messages): one for each ordering key, and two *unordered*
//! ones, for bulk runs and for everything else. Each [`DestinationLane`](super::DestinationLane) reports the start and
//! the end of its attempts here. After an opening, the circuit allows a few *probes*. If they succeed, a *ramp* raises
//! the concurrency step by step to `ramp_messages`, which stands for the destination's full concurrency.
//!
//! Health and rate limits do not depend on the ordering key, so these lanes share one circuit and one backoff. A
//! failure observed in one lane protects the retry budget of the others.
//!
//! A series of errors is caused either by an outage or by *poison* messages, which the destination always fails. Only
//! trying other messages tells which. Until then, the endpoint is *in doubt* of its backlog:
//!
//! - Attempts alternate between the oldest message and the newest one that has not been tried.
//! - Each kind of [`Pick`] has its own concurrency, so poison that hangs cannot take the place of new messages.
//! - [Rejections](AttemptHealth::Rejected) open the circuit only briefly, and one successful probe ends the opening.
//!
//! Invariant: results of attempts that started before the circuit last opened are ignored, except that a successful
//! probe always counts while the endpoint is in doubt.

use std::time::Duration;

use super::adaptive::Load;
use super::block_reason::BlockReason;
use super::circuit::{AttemptHealth, AttemptKind, Circuit, CircuitPolicy, CircuitRejection};
use super::health::DeliveryError;
use super::shared_limits::{SharedLimits, SharedPermit};
use crate::model::destination::LaneLimits;
use crate::model::retry::outage_wait_max;
use crate::model::time::Timestamp;

/// Pause after each of the first [`BRISK_PROBES_MAX`] rejected probes. It is short, because the probe may only have
/// picked a poison message. After that many an outage is likely, and later ones pause for `open_initial`.
const BRISK_PAUSE: Duration = Duration::from_millis(50);
const BRISK_PROBES_MAX: u32 = 128;
/// Consecutive rejections that open the circuit of a destination that has just accepted one message and rejected
/// another, and so is known to be selective.
const SELECTIVE_REJECTIONS_MAX: u32 = 256;
/// Amount by which each further success lowers that number again, down to `failures_to_open`.
const SELECTIVE_DECAY: u32 = 8;
/// The oldest and the newest messages of a doubted backlog may each use the destination's concurrency divided by this.
const BACKLOG_DIVISOR: u32 = 3;
/// A success within this time outweighs another host's report of an outage.
const OWN_EVIDENCE_AGE_MAX: Duration = Duration::from_secs(1);

/// How a message was chosen for an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pick {
    /// It is next in its lane. This is the only kind while the endpoint is not in doubt.
    Oldest,
    /// It is the newest untried message that was due before the doubt arose.
    Newest,
    /// It is untried, and has become due since.
    Arrival,
}

/// Circuit, backoff and shared limits of one destination for one tenant.
#[derive(Debug)]
pub struct Endpoint {
    policy: CircuitPolicy,
    circuit: Circuit,
    /// Incremented when the circuit opens or is reset, to detect stale attempts.
    epoch: u64,
    /// End of the backoff requested by the destination.
    backoff_until: Option<Timestamp>,
    in_flight: u32,
    /// Attempts of the current epoch that are in flight, by [`Pick`].
    picked: [u32; 3],
    errors: RecentErrors,
    /// When the destination became unreachable, unless an attempt has succeeded since.
    unreachable_since: Option<Timestamp>,
    /// Rejections that open the circuit, if that is more than `failures_to_open`.
    tolerance: u32,
    doubt: Option<Doubt>,
    succeeded_at: Option<Timestamp>,
    /// The last outage that another host has reported.
    heeded_outage: Option<u64>,
    /// Only for operators. No decision depends on it.
    last_error: Option<Box<DeliveryError>>,
    pub(super) shared: SharedLimits,
}

/// The errors since the last success.
#[derive(Debug, Default, PartialEq, Eq)]
struct RecentErrors {
    /// Attempts that were [`AttemptHealth::Rejected`], apart from probes.
    rejected: u32,
    /// Attempts that were [`AttemptHealth::Invalid`].
    invalid: u32,
    /// Probes that were rejected.
    probes: u32,
}

/// The state of an endpoint that suspects its backlog of being poison.
#[derive(Debug)]
struct Doubt {
    /// Messages that were due before this time are the backlog.
    since: Timestamp,
    /// Whether the next attempt goes to an untried message.
    prefers_newest: bool,
    /// Consecutive successes of the oldest messages. Enough of them end the doubt.
    successes: u32,
}

/// An attempt in flight, and the epoch in which it started.
#[derive(Debug)]
pub(super) struct AttemptTicket {
    attempt: AttemptKind,
    pick: Pick,
    epoch: u64,
}

impl Endpoint {
    /// Creates an endpoint with a closed circuit.
    pub fn new(policy: CircuitPolicy) -> Self {
        Self {
            policy,
            circuit: Circuit::CLOSED,
            epoch: 0,
            backoff_until: None,
            in_flight: 0,
            picked: [0; 3],
            errors: RecentErrors::default(),
            unreachable_since: None,
            tolerance: 0,
            doubt: None,
            succeeded_at: None,
            heeded_outage: None,
            last_error: None,
            shared: SharedLimits::new(),
        }
    }

    /// Replaces the circuit policy, keeping the current state.
    pub fn set_policy(&mut self, policy: CircuitPolicy) {
        self.policy = policy;
        self.follow_limit();
    }

    /// Replaces the limits of the unordered lanes.
    pub fn set_limits(&mut self, limits: LaneLimits) {
        self.shared.set(limits);
        self.follow_limit();
    }

    /// Returns the limits of the unordered lanes.
    pub fn shared_limits(&self) -> &SharedLimits {
        &self.shared
    }

    /// Notes that no message is due in the unordered lanes. An adaptive limit that was raised for the last burst may
    /// then return to its initial value, from which the next burst regains it by the clock.
    pub fn note_no_backlog(&mut self) {
        self.shared.note_no_backlog();
        self.follow_limit();
    }

    /// Raises an adaptive limit if [its time](SharedLimits::grows_at) has come.
    pub fn grow(&mut self, now: Timestamp) {
        self.shared.grow(now);
        self.follow_limit();
    }

    /// Gives back the permit of an unordered lane. This must precede the [end](Self::end) of its attempt.
    pub(super) fn release_shared(&mut self, permit: SharedPermit, ticket: &AttemptTicket, load: Load, now: Timestamp) {
        self.shared.release(permit, ticket.attempt, load, now);
        self.follow_limit();
    }

    /// Copies an adaptive limit, which changes with the API's latency and errors, into `ramp_messages`. The end of the
    /// ramp and the concurrency of a doubted backlog both derive from that.
    fn follow_limit(&mut self) {
        if self.shared.is_adaptive() {
            let (limit, _reason) = self.shared.limit();
            self.policy.ramp_messages = limit;
        }
    }

    /// Forgets the destination's state after a change of URL or tenant. Results of attempts in flight will be ignored.
    pub fn reset(&mut self) {
        let shared = std::mem::replace(&mut self.shared, SharedLimits::new());
        *self = Self { epoch: self.epoch + 1, in_flight: self.in_flight, shared, ..Self::new(self.policy) };
        self.shared.forget_api();
        self.follow_limit();
    }

    /// Forgets the failures after a change of credential. The limit stays, as does a pause that the destination asked for.
    pub fn close_circuit(&mut self) {
        let closed = Self::new(self.policy);
        let Self { epoch, in_flight, backoff_until, shared, .. } = std::mem::replace(self, closed);
        self.epoch = epoch + 1;
        self.in_flight = in_flight;
        self.backoff_until = backoff_until;
        self.shared = shared;
    }

    /// Ramps up from one attempt, because another host's circuit is open. Each `outage` does so only once, since its
    /// cause may be that host's alone.
    pub fn heed_peer(&mut self, outage: u64, now: Timestamp) {
        let is_new = self.heeded_outage.replace(outage) != Some(outage);
        let is_healthy = self.succeeded_at.is_some_and(|at| now.since(at) < OWN_EVIDENCE_AGE_MAX);
        if is_new && !is_healthy && matches!(self.circuit, Circuit::Closed { .. } | Circuit::Ramping { .. }) {
            self.circuit = Circuit::ramp(&self.policy, 1, 0);
        }
    }

    /// Returns the circuit state.
    pub fn circuit(&self) -> Circuit {
        self.circuit
    }

    /// Returns why the latest message was not delivered, unless an attempt has succeeded since.
    pub fn last_error(&self) -> Option<&DeliveryError> {
        self.last_error.as_deref()
    }

    /// Records why a message was not delivered. This must follow the end of its attempt, if it has had one.
    pub fn note_error(&mut self, error: Box<DeliveryError>) {
        self.last_error = Some(error);
    }

    /// Returns the end of the backoff, if it is in the future.
    pub fn throttled_until(&self, now: Timestamp) -> Option<Timestamp> {
        self.backoff_until.filter(|until| now < *until)
    }

    /// Blocks attempts until `until`. Never shortens an existing backoff.
    pub fn back_off(&mut self, until: Timestamp) {
        self.backoff_until = self.backoff_until.max(Some(until));
    }

    /// Returns the time that separates the backlog from arrivals, if the endpoint is in doubt.
    pub fn in_doubt_since(&self) -> Option<Timestamp> {
        self.doubt.as_ref().map(|doubt| doubt.since)
    }

    /// Returns `true` if the next attempt should go to an untried message rather than to the oldest one.
    pub fn prefers_newest(&self) -> bool {
        self.doubt.as_ref().is_some_and(|doubt| doubt.prefers_newest)
    }

    /// Returns how many more attempts the circuit and backoff allow at `now`, for the kind of pick that has most room.
    ///
    /// If this is zero and [`Self::reopens_at`] is `None`, capacity returns when an attempt finishes.
    pub fn available(&self, now: Timestamp) -> u32 {
        self.room(Pick::Oldest, now).max(self.room(Pick::Newest, now)).max(self.room(Pick::Arrival, now))
    }

    /// Returns how many more attempts of one kind the circuit and backoff allow at `now`.
    pub fn room(&self, pick: Pick, now: Timestamp) -> u32 {
        if self.throttled_until(now).is_some() || matches!(self.circuit, Circuit::Open { until, .. } if now < until) {
            return 0;
        }
        let probes_max = self.policy.probes_max;
        let backlog_max = self.backlog_max();
        let picked = |pick: Pick| self.picked[pick as usize];
        // The kinds of pick have separate limits only while the endpoint is in doubt.
        let doubted_pick = self.doubt.is_some().then_some(pick);
        // Arrivals are not under suspicion, so they are counted apart from the backlog, and `backlog_max` does not
        // apply to them. An open circuit gets here only once its wait is over, so the next attempt is its first probe.
        let (limit, used) = match (self.circuit, doubted_pick) {
            (Circuit::Closed { .. }, None | Some(Pick::Arrival)) => (u32::MAX, 0),
            (Circuit::Closed { .. }, Some(_)) => (backlog_max, picked(pick)),
            (Circuit::Ramping { limit, .. }, None) => (limit, self.in_flight),
            (Circuit::Ramping { limit, .. }, Some(Pick::Arrival)) => (limit, picked(pick)),
            (Circuit::Ramping { limit, .. }, Some(_)) => (limit.min(backlog_max), picked(pick)),
            (Circuit::Open { .. }, _) => (probes_max, 0),
            (Circuit::HalfOpen { probing, .. }, None) => (probes_max, probing),
            (Circuit::HalfOpen { .. }, Some(Pick::Arrival)) => (probes_max, picked(pick)),
            (Circuit::HalfOpen { .. }, Some(_)) => (probes_max, picked(Pick::Oldest) + picked(Pick::Newest)),
        };
        limit.saturating_sub(used)
    }

    /// Returns the concurrency of each end of a doubted backlog.
    fn backlog_max(&self) -> u32 {
        (self.policy.ramp_messages / BACKLOG_DIVISOR).max(1)
    }

    /// Returns when both the backoff and the open circuit will have expired, or `None` if neither is in effect.
    pub fn reopens_at(&self, now: Timestamp) -> Option<Timestamp> {
        let circuit = match self.circuit.begin(&self.policy, now) {
            Err(CircuitRejection::OpenUntil(until)) => Some(until),
            Err(CircuitRejection::Probing) | Ok(_) => None,
        };
        circuit.max(self.throttled_until(now))
    }

    /// Returns the reason that blocks the oldest messages of the endpoint's lanes at `now`.
    pub(super) fn block_reason(&self, now: Timestamp) -> Option<BlockReason> {
        if self.circuit.begin(&self.policy, now).is_err() {
            return Some(BlockReason::CircuitOpen);
        }
        if self.throttled_until(now).is_some() {
            return Some(BlockReason::Throttled);
        }
        (self.room(Pick::Oldest, now) == 0).then_some(BlockReason::LaneFull)
    }

    /// Starts an attempt if the circuit allows it. The caller must check that there is [room](Self::room).
    pub(super) fn begin(&mut self, pick: Pick, now: Timestamp) -> Result<AttemptTicket, BlockReason> {
        // In doubt, arrivals have their own probes, beside those of the backlog.
        let probes_max = self.policy.probes_max * if self.doubt.is_some() { 2 } else { 1 };
        let begun = self.circuit.begin(&CircuitPolicy { probes_max, ..self.policy }, now);
        let (circuit, attempt) = begun.map_err(|_| BlockReason::CircuitOpen)?;
        self.circuit = circuit;
        self.in_flight += 1;
        self.picked[pick as usize] += 1;
        if let Some(doubt) = &mut self.doubt {
            doubt.prefers_newest = pick == Pick::Oldest;
        }
        Ok(AttemptTicket { attempt, pick, epoch: self.epoch })
    }

    /// Finishes an attempt and updates the circuit.
    pub(super) fn end(&mut self, ticket: &AttemptTicket, health: AttemptHealth, now: Timestamp) {
        self.in_flight = self.in_flight.checked_sub(1).expect("an attempt should be in flight");
        match health {
            AttemptHealth::Healthy => self.last_error = None,
            AttemptHealth::Failed | AttemptHealth::Rejected | AttemptHealth::Repeated => self.shared.forfeit_record(),
            AttemptHealth::Invalid | AttemptHealth::Inconclusive | AttemptHealth::NotCalled => {}
        }
        let is_current = ticket.epoch == self.epoch;
        if is_current {
            self.picked[ticket.pick as usize] -= 1;
        }
        let was_open = matches!(self.circuit, Circuit::Open { .. });
        let is_probe = ticket.attempt == AttemptKind::Probe;
        match self.circuit {
            // In doubt, one successful probe starts the ramp. A second success might never come, because the probes in
            // between go to poison messages.
            Circuit::Open { openings, .. } | Circuit::HalfOpen { openings, .. }
                if is_probe && health == AttemptHealth::Healthy && self.doubt.is_some() =>
            {
                // The ramp starts at the backlog's concurrency, because each doubling takes as long as a request, which
                // adds up to minutes for a slow API.
                let limit = self.backlog_max().max(self.policy.successes_to_close);
                self.circuit = Circuit::ramp(&self.policy, limit, openings);
            }
            _ if is_current => self.circuit = self.circuit.end(&self.policy, ticket.attempt, health, now),
            _ => return,
        }
        self.bound_opening(health, now);
        self.weigh(ticket.pick, health, now);
        // The attempts still in flight predate this opening. They must neither affect the circuit again, nor take the
        // room of its probes.
        if matches!(self.circuit, Circuit::Open { .. }) && !was_open {
            self.epoch += 1;
            self.picked = [0; 3];
        }
    }

    /// Keeps the wait for the next probe short in relation to the present outage, so that work resumes soon after the
    /// outage ends. A wait that only doubled could last as long again as the outage.
    fn bound_opening(&mut self, health: AttemptHealth, now: Timestamp) {
        if health == AttemptHealth::Healthy {
            self.unreachable_since = None;
        } else if health == AttemptHealth::Failed {
            let since = *self.unreachable_since.get_or_insert(now);
            if let Circuit::Open { until, .. } = &mut self.circuit {
                // Only half of the allowed wait is used here. The rest is for the probes and the ramp, for which the
                // backlog waits too.
                *until = (*until).min(now + outage_wait_max(now.since(since)) / 2);
            }
        }
    }

    /// Updates the doubt, and opens the circuit if rejections have made an outage likely.
    fn weigh(&mut self, pick: Pick, health: AttemptHealth, now: Timestamp) {
        let failures_to_open = self.policy.failures_to_open;
        let is_probing = matches!(self.circuit, Circuit::HalfOpen { .. });
        if let Some(doubt) = &mut self.doubt {
            match (pick, health) {
                // No request was sent, so the same kind of message is next again.
                (_, AttemptHealth::NotCalled) => doubt.prefers_newest = pick != Pick::Oldest,
                (Pick::Oldest, AttemptHealth::Healthy) => doubt.successes += 1,
                (Pick::Oldest, _) => doubt.successes = 0,
                (Pick::Newest | Pick::Arrival, _) => {}
            }
        }
        match health {
            AttemptHealth::Healthy => {
                self.succeeded_at = Some(now);
                // A success right after errors shows that the destination is up, and fails only certain messages.
                let is_selective = self.errors != RecentErrors::default();
                self.errors = RecentErrors::default();
                self.tolerance = if is_selective {
                    SELECTIVE_REJECTIONS_MAX
                } else {
                    self.tolerance.saturating_sub(SELECTIVE_DECAY)
                };
                if self.doubt.as_ref().is_some_and(|doubt| doubt.successes >= failures_to_open) {
                    self.doubt = None;
                }
            }
            AttemptHealth::Rejected | AttemptHealth::Repeated if is_probing => {
                self.errors.probes = self.errors.probes.saturating_add(1);
                self.pause(now);
            }
            AttemptHealth::Rejected => {
                self.errors.rejected = self.errors.rejected.saturating_add(1);
                if self.errors.rejected >= self.tolerance.max(failures_to_open) {
                    self.pause(now);
                }
            }
            // A destination that blames the content is working, so the circuit stays as it is. A series of such answers
            // only suggests that the backlog is poison.
            AttemptHealth::Invalid => {
                self.errors.invalid = self.errors.invalid.saturating_add(1);
                if self.errors.invalid == failures_to_open {
                    self.doubt_backlog(now);
                }
            }
            // A message that fails twice may be poison. Its retries do not count towards opening the circuit, but
            // untried messages must now get past it.
            AttemptHealth::Repeated if self.doubt.is_none() => self.doubt_backlog(now),
            AttemptHealth::Repeated
            | AttemptHealth::Failed
            | AttemptHealth::Inconclusive
            | AttemptHealth::NotCalled => {}
        }
    }

    /// Opens the circuit until the next probe.
    fn pause(&mut self, now: Timestamp) {
        let pause = if self.errors.probes < BRISK_PROBES_MAX { BRISK_PAUSE } else { self.policy.open_initial };
        self.circuit = Circuit::Open { until: now + pause, openings: 1 };
        self.doubt_backlog(now);
    }

    /// Begins or renews the doubt. Every message that is due by `now` then belongs to the backlog.
    fn doubt_backlog(&mut self, now: Timestamp) {
        let prefers_newest = self.doubt.as_ref().is_none_or(|doubt| doubt.prefers_newest);
        self.doubt = Some(Doubt { since: now, prefers_newest, successes: 0 });
    }

    #[cfg(test)]
    pub(super) fn set_circuit(&mut self, circuit: Circuit) {
        self.circuit = circuit;
    }
}

#[cfg(test)]
mod tests;
