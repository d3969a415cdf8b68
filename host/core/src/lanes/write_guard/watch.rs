//! One host's part in a [`WriteGuard`]: the trials that it has been granted, and what it has seen of the API.
//!
//! Recovery is noticed through requests that cost nothing: those that are safe to repeat, and the host's own *checks*,
//! which are `HEAD` requests. Their success proves nothing, because an API may fail only its writes. Only a change from
//! failure to success counts, and brings the next trial forward.

use std::time::Duration;

use super::{GuardEvent, WriteGuard};
use crate::lanes::{BlockReason, Withholding};
use crate::model::retry::outage_wait_max;
use crate::model::time::Timestamp;

/// The interval between checks is the length of the outage divided by this, within the bounds below.
const CHECK_DIVISOR: u32 = 20;
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// The time after which some withheld write is examined again. Nothing else wakes it when the wait ends early.
const REVIEW_INTERVAL: Duration = Duration::from_secs(2);
/// The same while the store has yet to answer the request for a trial.
const GRANT_WAIT: Duration = Duration::from_millis(100);

/// What one host knows beside the stored guard.
#[derive(Debug)]
pub struct GuardWatch {
    /// The trials that have been granted and not yet sent.
    trials: u32,
    is_asking: bool,
    checked_at: Option<Timestamp>,
    /// Whether the latest request of each [`Witness`] has failed.
    is_down: [bool; 2],
    /// Whether a witness has seen the API recover since the host last asked for a trial.
    has_recovered: bool,
}

/// A kind of request that shows the state of an API without risking a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Witness {
    /// The host's own `HEAD`.
    Check,
    /// A message, or a step that is safe to repeat.
    SafeRequest,
}

/// What becomes of a write that is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Passage {
    /// It is sent, because the guard has not closed.
    Open,
    /// It is sent as a trial.
    Trial,
    /// It waits while the host applies this event in the store, and reports the [answer](GuardWatch::answer).
    Ask(GuardEvent, Withholding),
    /// It waits, and a check is sent in its place.
    Check(Withholding),
    /// It waits.
    Closed(Withholding),
}

/// The right to send a request past a closed guard, which can be [refunded](GuardWatch::refund).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GuardTicket {
    /// From [`Passage::Trial`].
    Trial,
    /// From [`Passage::Check`].
    Check,
}

impl Default for GuardWatch {
    /// The checks count as failing, because the API may have recovered before this host makes its first one.
    fn default() -> Self {
        Self { trials: 0, is_asking: false, checked_at: None, is_down: [true, false], has_recovered: false }
    }
}

impl GuardWatch {
    /// Notes whether the API has answered a request that risks nothing.
    pub fn observe(&mut self, witness: Witness, is_up: bool) {
        let was_down = std::mem::replace(&mut self.is_down[witness as usize], !is_up);
        self.has_recovered |= was_down && is_up;
    }

    /// Decides about a write.
    pub fn pass(&mut self, guard: WriteGuard, now: Timestamp) -> Passage {
        if !guard.is_closed() || guard.has_lapsed(now) {
            self.trials = 0;
            return Passage::Open;
        }
        if self.trials > 0 {
            self.trials -= 1;
            return Passage::Trial;
        }
        let outage = guard.outage(now);
        let withholding = |min| Withholding { reason: BlockReason::CircuitOpen, min, max: outage_wait_max(outage) };
        if self.is_asking {
            return Passage::Closed(withholding(GRANT_WAIT));
        }
        let trial = GuardEvent::Trial { is_early: self.has_recovered };
        if trial.apply(Some(guard), now) != Some(guard) {
            self.is_asking = true;
            self.has_recovered = false;
            return Passage::Ask(trial, withholding(GRANT_WAIT));
        }
        let interval = (outage / CHECK_DIVISOR).clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX);
        let withholding = withholding(interval.min(REVIEW_INTERVAL).min(guard.trial_at().since(now)));
        // The clock may have been set back.
        if self.checked_at.is_some_and(|at| now.since(at).max(at.since(now)) < interval) {
            return Passage::Closed(withholding);
        }
        self.checked_at = Some(now);
        Passage::Check(withholding)
    }

    /// Takes the store's answer to [`Passage::Ask`]. It refuses a trial that another host has taken.
    pub fn answer(&mut self, is_granted: bool) {
        self.is_asking = false;
        self.trials += u32::from(is_granted);
    }

    /// Takes back a check that was not sent, or a trial that was not carried out, for the next write to use.
    pub fn refund(&mut self, ticket: GuardTicket) {
        match ticket {
            GuardTicket::Trial => self.trials += 1,
            GuardTicket::Check => self.checked_at = None,
        }
    }
}
