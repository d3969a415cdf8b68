//! Circuit breaker for a destination.
//!
//! ```text
//!   Closed ──(consecutive failures)──> Open ──(timeout)──> HalfOpen ──(probes succeed)──> Ramping ──> Closed
//!                                       ^                     │                              │
//!                                       └────(probe fails)────┴──────────(failure)───────────┘
//!                                          the timeout doubles each time, up to a cap
//! ```
//!
//! A *probe* is an attempt that tests whether the destination has recovered. Ramping then protects the destination from
//! its backlog. Each success raises the concurrency limit by one, so concurrency doubles per round trip until it
//! reaches the destination's usual limit on messages in flight.
//!
//! No attempts are made while the circuit is open. An outage therefore consumes the retry budget only of the probes and
//! of the messages that opened the circuit.
//!
//! Only failures that no message can have caused (`AttemptHealth::Failed`) count here. Any other error may be due to a
//! few bad messages, which must not stop the rest. The [`Endpoint`](super::Endpoint), which owns the circuit, tells
//! that from an outage by trying other messages, and opens the circuit itself.

use std::time::Duration;

use strum::IntoStaticStr;

use crate::model::retry::exponential_delay;
use crate::model::time::Timestamp;

/// Thresholds and timeouts of a circuit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CircuitPolicy {
    /// Consecutive failures that open the circuit.
    pub failures_to_open: u32,
    /// Duration of the first opening. Doubles with each consecutive opening.
    pub open_initial: Duration,
    /// Maximum duration of an opening.
    pub open_max: Duration,
    /// Maximum concurrent probes.
    pub probes_max: u32,
    /// Successful probes required to start the ramp.
    pub successes_to_close: u32,
    /// Concurrency at which the ramp ends and the circuit closes.
    pub ramp_messages: u32,
}

/// State of a circuit breaker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Circuit {
    /// Attempts are unrestricted.
    Closed {
        /// Failures since the last success.
        failures: u32,
    },
    /// No attempts are allowed.
    Open {
        /// Time at which probing may start.
        until: Timestamp,
        /// Number of consecutive openings.
        openings: u32,
    },
    /// Only probes are allowed.
    HalfOpen {
        /// Probes in flight.
        probing: u32,
        /// Probes that succeeded.
        successes: u32,
        /// Number of consecutive openings.
        openings: u32,
    },
    /// Concurrency is limited and grows with each success.
    Ramping {
        /// Current concurrency limit.
        limit: u32,
        /// Number of consecutive openings.
        openings: u32,
    },
}

/// Kind of an attempt allowed by the circuit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptKind {
    /// A regular attempt.
    Ordinary,
    /// An attempt that tests whether the destination has recovered.
    Probe,
}

/// Reason why the circuit rejects an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CircuitRejection {
    /// The circuit is open until the given time.
    OpenUntil(Timestamp),
    /// The maximum number of probes is in flight.
    Probing,
}

/// Health of a destination, as indicated by one attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptHealth {
    /// The destination accepted the message, or returned a status that is configured to fail a message without a retry.
    /// Either answer shows that it works.
    Healthy,
    /// The destination was unreachable, so the message is not the cause.
    Failed,
    /// A first attempt got an error or no response. Either the message or the destination may be the cause.
    Rejected,
    /// A first attempt got a status that blames the content of the message.
    Invalid,
    /// A message that had failed before got an error or no response again.
    Repeated,
    /// The destination is throttling, or something else has failed, such as a server outside its base URL or the object
    /// store.
    Inconclusive,
    /// No request was sent.
    NotCalled,
}

impl Circuit {
    /// The initial state: closed, with no failures.
    pub const CLOSED: Circuit = Circuit::Closed { failures: 0 };

    /// All values of [`Circuit::as_str`].
    pub const LABELS: [&str; 4] = ["closed", "open", "half_open", "ramping"];

    /// Returns the label used in metrics and JSON.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Starts an attempt if one is allowed at `now`. Returns the new state and the kind of attempt.
    ///
    /// # Errors
    ///
    /// [`CircuitRejection::OpenUntil`] while the circuit is open, and [`CircuitRejection::Probing`] while it is
    /// half-open with all of its probes in flight.
    pub fn begin(self, policy: &CircuitPolicy, now: Timestamp) -> Result<(Circuit, AttemptKind), CircuitRejection> {
        match self {
            Circuit::Closed { .. } | Circuit::Ramping { .. } => Ok((self, AttemptKind::Ordinary)),
            Circuit::Open { until, .. } if now < until => Err(CircuitRejection::OpenUntil(until)),
            Circuit::Open { openings, .. } => {
                Ok((Circuit::HalfOpen { probing: 1, successes: 0, openings }, AttemptKind::Probe))
            }
            Circuit::HalfOpen { probing, .. } if probing >= policy.probes_max => Err(CircuitRejection::Probing),
            Circuit::HalfOpen { probing, successes, openings } => {
                Ok((Circuit::HalfOpen { probing: probing + 1, successes, openings }, AttemptKind::Probe))
            }
        }
    }

    /// Returns the state after an attempt finishes.
    ///
    /// Ordinary attempts that finish while the circuit is open or half-open started before it opened, and are ignored.
    pub fn end(self, policy: &CircuitPolicy, attempt: AttemptKind, health: AttemptHealth, now: Timestamp) -> Circuit {
        match (self, attempt, health) {
            (Circuit::Closed { .. }, _, AttemptHealth::Healthy) => Circuit::CLOSED,
            (Circuit::Closed { failures }, _, AttemptHealth::Failed) if failures + 1 >= policy.failures_to_open => {
                Circuit::open(policy, 1, now)
            }
            (Circuit::Closed { failures }, _, AttemptHealth::Failed) => Circuit::Closed { failures: failures + 1 },
            (Circuit::HalfOpen { openings, .. }, AttemptKind::Probe, AttemptHealth::Failed) => {
                Circuit::open(policy, openings.saturating_add(1), now)
            }
            (Circuit::HalfOpen { successes, openings, .. }, AttemptKind::Probe, AttemptHealth::Healthy)
                if successes + 1 >= policy.successes_to_close =>
            {
                Circuit::ramp(policy, successes + 1, openings)
            }
            (Circuit::Ramping { limit, openings }, _, AttemptHealth::Healthy) => {
                Circuit::ramp(policy, limit + 1, openings)
            }
            (Circuit::Ramping { openings, .. }, _, AttemptHealth::Failed) => {
                Circuit::open(policy, openings.saturating_add(1), now)
            }
            (Circuit::HalfOpen { probing, successes, openings }, AttemptKind::Probe, AttemptHealth::Healthy) => {
                Circuit::HalfOpen { probing: probing.saturating_sub(1), successes: successes + 1, openings }
            }
            // The probe has shown neither a recovery nor an outage, so it only makes room for the next one.
            (Circuit::HalfOpen { probing, successes, openings }, AttemptKind::Probe, _) => {
                Circuit::HalfOpen { probing: probing.saturating_sub(1), successes, openings }
            }
            (Circuit::Closed { .. } | Circuit::Ramping { .. } | Circuit::Open { .. }, _, _)
            | (Circuit::HalfOpen { .. }, AttemptKind::Ordinary, _) => self,
        }
    }

    pub(super) fn ramp(policy: &CircuitPolicy, limit: u32, openings: u32) -> Circuit {
        if limit >= policy.ramp_messages { Circuit::CLOSED } else { Circuit::Ramping { limit, openings } }
    }

    fn open(policy: &CircuitPolicy, openings: u32, now: Timestamp) -> Circuit {
        let duration = exponential_delay(policy.open_initial, policy.open_max, openings.saturating_sub(1));
        Circuit::Open { until: now + duration, openings }
    }
}

#[cfg(test)]
mod tests;
