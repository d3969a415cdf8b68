//! State shared by all lanes from one tenant to one destination.
//!
//! Health and rate limits do not depend on the ordering key, so these lanes share one circuit and one backoff. A
//! failure observed in one lane protects the retry budget of the others.
//!
//! Invariant: results of attempts that started before the circuit last opened are ignored.

use super::block_reason::BlockReason;
use super::circuit::{AttemptHealth, AttemptKind, Circuit, CircuitPolicy, CircuitRejection};
use crate::model::time::Timestamp;

/// Circuit and backoff of one destination for one tenant.
#[derive(Debug)]
pub struct Endpoint {
    policy: CircuitPolicy,
    circuit: Circuit,
    /// Incremented when the circuit opens or is reset, to detect stale attempts.
    epoch: u64,
    /// End of the backoff requested by the destination.
    backoff_until: Option<Timestamp>,
    in_flight: u32,
}

/// An attempt in flight, and the epoch in which it started.
#[derive(Debug)]
pub(super) struct AttemptTicket {
    attempt: AttemptKind,
    epoch: u64,
}

impl Endpoint {
    /// Creates an endpoint with a closed circuit.
    pub fn new(policy: CircuitPolicy) -> Self {
        Self { policy, circuit: Circuit::CLOSED, epoch: 0, backoff_until: None, in_flight: 0 }
    }

    /// Replaces the circuit policy, keeping the current state.
    pub fn set_policy(&mut self, policy: CircuitPolicy) {
        self.policy = policy;
    }

    /// Resets the circuit and backoff after a URL change. Results of attempts in flight will be ignored.
    pub fn reset(&mut self) {
        self.circuit = Circuit::CLOSED;
        self.epoch += 1;
        self.backoff_until = None;
    }

    /// Returns the circuit state.
    pub fn circuit(&self) -> Circuit {
        self.circuit
    }

    /// Returns the end of the backoff, if it is in the future.
    pub fn throttled_until(&self, now: Timestamp) -> Option<Timestamp> {
        self.backoff_until.filter(|until| now < *until)
    }

    /// Blocks attempts until `until`. Never shortens an existing backoff.
    pub fn back_off(&mut self, until: Timestamp) {
        self.backoff_until = self.backoff_until.max(Some(until));
    }

    /// Returns how many more attempts the circuit and backoff allow at `now`.
    ///
    /// If this is zero and [`Self::reopens_at`] is `None`, capacity returns when an attempt finishes.
    pub fn available(&self, now: Timestamp) -> u32 {
        if self.throttled_until(now).is_some() {
            return 0;
        }
        match self.circuit {
            Circuit::Open { until, .. } if now < until => 0,
            Circuit::Open { .. } => self.policy.probes_max,
            Circuit::HalfOpen { probing, .. } => self.policy.probes_max.saturating_sub(probing),
            Circuit::Ramping { limit, .. } => limit.saturating_sub(self.in_flight),
            Circuit::Closed { .. } => u32::MAX,
        }
    }

    /// Returns when both the backoff and the open circuit will have expired, or `None` if neither is in effect.
    pub fn reopens_at(&self, now: Timestamp) -> Option<Timestamp> {
        let circuit = match self.circuit.begin(&self.policy, now) {
            Err(CircuitRejection::OpenUntil(until)) => Some(until),
            Err(CircuitRejection::Probing) | Ok(_) => None,
        };
        circuit.max(self.throttled_until(now))
    }

    /// Returns the reason that blocks all of the endpoint's lanes at `now`.
    pub(super) fn block_reason(&self, now: Timestamp) -> Option<BlockReason> {
        if self.circuit.begin(&self.policy, now).is_err() {
            return Some(BlockReason::CircuitOpen);
        }
        if self.throttled_until(now).is_some() {
            return Some(BlockReason::Throttled);
        }
        (self.available(now) == 0).then_some(BlockReason::LaneFull)
    }

    /// Starts an attempt if the circuit allows it.
    pub(super) fn begin(&mut self, now: Timestamp) -> Result<AttemptTicket, BlockReason> {
        let (circuit, attempt) = self.circuit.begin(&self.policy, now).map_err(|_| BlockReason::CircuitOpen)?;
        self.circuit = circuit;
        self.in_flight += 1;
        Ok(AttemptTicket { attempt, epoch: self.epoch })
    }

    /// Finishes an attempt and updates the circuit.
    pub(super) fn end(&mut self, ticket: &AttemptTicket, health: AttemptHealth, now: Timestamp) {
        self.in_flight = self.in_flight.checked_sub(1).expect("an attempt should be in flight");
        if ticket.epoch != self.epoch {
            return;
        }
        let before = self.circuit;
        self.circuit = before.end(&self.policy, ticket.attempt, health, now);
        if matches!(self.circuit, Circuit::Open { .. }) && !matches!(before, Circuit::Open { .. }) {
            self.epoch += 1;
        }
    }

    #[cfg(test)]
    pub(super) fn set_circuit(&mut self, circuit: Circuit) {
        self.circuit = circuit;
    }
}

#[cfg(test)]
mod tests;
