//! Keeps an outage from turning a backlog into held writes (LAN-10).
//!
//! A write that is not safe to repeat is *lost* if its attempt ends uncertain: somebody then has to find out what has
//! become of it. The circuit's probes would lose one each. After a few losses in a row, the guard therefore *closes*,
//! and lets only *trials* through, which are single writes. The first success ends the guard.
//!
//! The waits between trials double. Recovery is noticed sooner through requests that cost nothing: those that are safe
//! to repeat, and the guard's own *checks*, which are `HEAD` requests. Their success proves nothing, because an API may
//! fail only its writes. Only a change from failure to success counts, and brings the next trial forward.
//!
//! Invariant: however the API answers, the trials are at most one ahead of their schedule. With the constants below, an
//! hour loses at most 19 writes that began after the outage did, on up to three hosts together.
//!
//! All times are monotonic.

use std::time::Duration;

use super::block_reason::BlockReason;
use super::withholding::Withholding;
use crate::model::retry::outage_wait_max;

/// The losses in a row that close the guards of all hosts together.
const LOSSES_TO_CLOSE: u32 = 7;
/// The most hosts among which the losses are divided. With more, one poison write would stop a host's writes for long.
const SHARES_MAX: u32 = 3;
/// The longest wait for a trial, on a lone host and on one of several.
const TRIAL_WAIT_MAX: Duration = Duration::from_secs(900);
const SHARED_TRIAL_WAIT_MAX: Duration = Duration::from_secs(3_600);
/// The interval between checks is the length of the outage divided by this, within the bounds below.
const CHECK_DIVISOR: u32 = 20;
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// The time after which a guard that no write has met is forgotten.
const IDLE_MAX: Duration = Duration::from_secs(3_600);

/// The writes of one tenant to one server, since the first of them was lost.
#[derive(Debug)]
pub struct WriteGuard {
    /// The time of the first loss.
    since: Duration,
    /// The number of hosts that each have such a guard.
    shares: u32,
    losses: u32,
    pace: Pace,
    check_at: Duration,
    /// Whether the latest request of each [`Witness`] has failed.
    is_down: [bool; 2],
}

/// The schedule of trials.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Pace {
    trials: u32,
    /// When the next trial is due.
    next_at: Duration,
    /// When the previous one was due. Until then, the next cannot be brought forward.
    previous_at: Duration,
    /// Whether a witness has seen the API recover since the previous trial.
    has_recovered: bool,
}

/// A kind of request that shows the state of an API without risking a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Witness {
    /// The guard's own `HEAD`.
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
    Trial(GuardTicket),
    /// It waits, and a check is sent in its place.
    Check(GuardTicket, Withholding),
    /// It waits.
    Closed(Withholding),
}

/// A trial or a check, which can be [refunded](WriteGuard::refund).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GuardTicket {
    /// Identifies the guard.
    since: Duration,
    /// The schedule before a trial, or `None` for a check.
    pace: Option<Pace>,
}

impl WriteGuard {
    /// Creates the guard for a first loss, which must then be [recorded](Self::record_loss). `hosts` send such writes.
    pub fn new(hosts: u32, now: Duration) -> Self {
        Self {
            since: now,
            shares: hosts.clamp(1, SHARES_MAX),
            losses: 0,
            pace: Pace::default(),
            check_at: now,
            is_down: [false; 2],
        }
    }

    /// Returns `true` if only trials may be sent.
    pub fn is_closed(&self) -> bool {
        self.losses >= LOSSES_TO_CLOSE / self.shares
    }

    /// Returns `true` if the guard has had nothing to do for so long that it may be dropped.
    pub fn is_idle(&self, now: Duration) -> bool {
        now > self.pace.next_at + IDLE_MAX
    }

    /// Counts a lost write. Returns `true` if that has closed the guard.
    pub fn record_loss(&mut self, now: Duration) -> bool {
        if self.is_closed() {
            return false;
        }
        self.losses += 1;
        self.pace.next_at = now + self.trial_wait();
        self.is_closed()
    }

    /// Returns `true` if the success of a write that was sent at `sent_at` ends the guard. One from before the first
    /// loss may have been carried out before the outage.
    pub fn is_ended_by(&self, sent_at: Duration) -> bool {
        sent_at >= self.since
    }

    /// Notes whether the API has answered a request that risks nothing.
    pub fn observe(&mut self, witness: Witness, is_up: bool) {
        let was_down = std::mem::replace(&mut self.is_down[witness as usize], !is_up);
        self.pace.has_recovered |= was_down && is_up;
    }

    /// Decides about a write. A trial counts from now on, so that those which hang are no more frequent than others.
    pub fn pass(&mut self, now: Duration) -> Passage {
        if !self.is_closed() {
            return Passage::Open;
        }
        let pace = self.pace;
        if now >= if pace.has_recovered { pace.previous_at } else { pace.next_at } {
            self.pace.trials += 1;
            self.pace.has_recovered = false;
            self.pace.previous_at = pace.next_at;
            self.pace.next_at = pace.next_at.max(now) + self.trial_wait();
            return Passage::Trial(GuardTicket { since: self.since, pace: Some(pace) });
        }
        let outage = now.saturating_sub(self.since);
        let interval = (outage / CHECK_DIVISOR).clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX);
        let withholding = Withholding {
            reason: BlockReason::CircuitOpen,
            min: interval.min(pace.next_at.saturating_sub(now)),
            max: outage_wait_max(outage),
        };
        if now < self.check_at {
            return Passage::Closed(withholding);
        }
        self.check_at = now + interval;
        Passage::Check(GuardTicket { since: self.since, pace: None }, withholding)
    }

    /// Undoes a check that was not sent, or a trial that was not carried out.
    pub fn refund(&mut self, ticket: GuardTicket) {
        match ticket.pace {
            _ if ticket.since != self.since => {}
            None => self.check_at = self.since,
            Some(pace) if pace.trials + 1 == self.pace.trials => {
                self.pace = Pace { has_recovered: pace.has_recovered || self.pace.has_recovered, ..pace };
            }
            // A later trial has built on it.
            Some(_) => {}
        }
    }

    /// Returns the wait after the latest trial. Each of several hosts skips the waits of the others' trials.
    fn trial_wait(&self) -> Duration {
        let max = if self.shares == 1 { TRIAL_WAIT_MAX } else { SHARED_TRIAL_WAIT_MAX };
        Duration::from_secs(2_u64.saturating_pow(self.shares * (self.pace.trials + 1))).min(max)
    }
}

#[cfg(test)]
mod tests;
