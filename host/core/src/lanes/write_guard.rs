//! Keeps an outage from turning a backlog into held writes.
//!
//! A write that is not safe to repeat is *lost* if its attempt ends uncertain: somebody then has to find out what has
//! become of it. The circuit's probes would lose one each. After a few losses in a row, the guard therefore *closes*,
//! and lets only *trials* through, which are single writes. The first success ends the guard.
//!
//! A [`WriteGuard`] is stored, so all hosts share one count of losses, which outlasts their restarts. Each host also
//! has a [`GuardWatch`], which decides when to ask for a trial.
//!
//! A host's losses also count in a guard [of its own](GuardId::of_host), which no other host's success ends. It decides
//! while the common one is open, as when writes fail from only that host.
//!
//! Invariant: however the API answers, the trials are at most one ahead of their schedule. With the constants below, an
//! hour loses at most 20 writes besides those that were in flight at the first loss.

mod watch;

use std::collections::BTreeMap;
use std::time::Duration;

pub use self::watch::{GuardTicket, GuardWatch, Passage, Witness};
use crate::model::destination_lane::EndpointName;
use crate::model::time::Timestamp;

/// The losses in a row that close a guard.
const LOSSES_TO_CLOSE: u32 = 5;
/// The waits between trials double from one second up to this. It is the shortest that keeps the 20th loss out of the
/// first hour, with a margin for the losses of hosts that have yet to learn that the guard has closed.
const TRIAL_WAIT_MAX: Duration = Duration::from_secs(540);
/// The time for which a trial may be overdue. The guard then lapses, because no write has met it.
const IDLE_MAX: Duration = Duration::from_secs(3_600);
/// The bits that are set in the `server` of a host's own guard.
const HOST_MARK: u64 = 0xffff << 48;

/// Identifies the writes of one endpoint to one server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct GuardId {
    /// The endpoint.
    pub endpoint: EndpointName,
    /// A hash of the destination's URL, or of an origin outside it.
    pub server: u64,
}

impl GuardId {
    /// Returns the ID of the guard that counts only those of these writes that one host sends.
    pub fn of_host(&self, host_key: u64) -> Self {
        Self { server: (self.server ^ host_key) | HOST_MARK, ..self.clone() }
    }

    /// Returns `true` for a result of [`Self::of_host`].
    pub fn is_of_host(&self) -> bool {
        self.server & HOST_MARK == HOST_MARK
    }
}

/// The writes that have been lost since the last success.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteGuard {
    /// Their number. A trial counts from when it is granted, so those which hang are no more frequent than others.
    pub losses: u32,
    /// The start of the wait for the next trial: the first loss, or the time at which the latest trial was due.
    pub since: Timestamp,
}

/// What changes a [`WriteGuard`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GuardEvent {
    /// A write other than a trial has ended uncertain.
    Lost {
        /// When it was sent.
        sent_at: Timestamp,
    },
    /// The host has lost a trial of the common guard, which takes the place of one of its own.
    LostCommonTrial,
    /// A write has been answered.
    Answered {
        /// When it was sent, or `None` for a trial.
        sent_at: Option<Timestamp>,
    },
    /// A host asks for a trial. It is granted if the guard changes.
    Trial {
        /// Whether the host has seen the API recover, which brings the trial forward.
        is_early: bool,
    },
    /// Writes are no longer held, which leaves room for as many trials.
    Resolved {
        /// Their number.
        writes: u32,
    },
}

impl GuardEvent {
    /// Returns what becomes of `guard`.
    pub fn apply(self, guard: Option<WriteGuard>, now: Timestamp) -> Option<WriteGuard> {
        let Some(guard) = guard.filter(|guard| !guard.has_lapsed(now)) else {
            let is_loss = matches!(self, Self::Lost { .. } | Self::LostCommonTrial);
            return is_loss.then_some(WriteGuard { losses: 1, since: now });
        };
        let WriteGuard { losses, since } = guard;
        match self {
            // A write that was already in flight helps to close the guard, but delays no trial.
            Self::Lost { sent_at } if !guard.is_closed() || sent_at >= since => {
                Some(WriteGuard { losses: losses.saturating_add(1), since })
            }
            Self::LostCommonTrial => {
                let since = if guard.is_closed() { guard.trial_at().clamp(now, now + TRIAL_WAIT_MAX) } else { since };
                Some(WriteGuard { losses: losses.saturating_add(1), since })
            }
            // An earlier write may have been carried out before the outage.
            Self::Answered { sent_at } if sent_at.is_none_or(|sent_at| sent_at >= since) => None,
            Self::Trial { is_early } if guard.is_closed() && now >= if is_early { since } else { guard.trial_at() } => {
                Some(WriteGuard { losses: losses.saturating_add(1), since: guard.trial_at().max(now) })
            }
            // The guard stays closed, because opening it would release the whole backlog into an outage that may last.
            Self::Resolved { writes } if guard.is_closed() => {
                let losses = losses.saturating_sub(writes).max(LOSSES_TO_CLOSE);
                Some(WriteGuard { losses, since: now - trial_wait(losses) })
            }
            Self::Lost { .. } | Self::Answered { .. } | Self::Trial { .. } | Self::Resolved { .. } => Some(guard),
        }
    }
}

/// An event of one guard.
#[derive(Debug, Clone)]
pub struct GuardChange {
    /// The guard.
    pub id: GuardId,
    /// What has happened.
    pub event: GuardEvent,
    /// When it has.
    pub now: Timestamp,
}

/// The result of some [`GuardChange`]s.
#[derive(Debug, Default)]
pub struct GuardUpdate {
    /// Those of their guards that still exist.
    pub guards: BTreeMap<GuardId, WriteGuard>,
    /// Those that have granted a trial.
    pub trials: Vec<GuardId>,
}

impl GuardUpdate {
    /// Applies one more change.
    pub fn apply(&mut self, change: GuardChange) {
        let GuardChange { id, event, now } = change;
        let before = self.guards.remove(&id);
        let Some(after) = event.apply(before, now) else { return };
        if matches!(event, GuardEvent::Trial { .. }) && before != Some(after) {
            self.trials.push(id.clone());
        }
        self.guards.insert(id, after);
    }
}

impl WriteGuard {
    /// Every guard [has lapsed](Self::has_lapsed) once its `since` is this long ago.
    pub const AGE_MAX: Duration = TRIAL_WAIT_MAX.saturating_add(IDLE_MAX);

    /// Returns `true` if only trials may be sent.
    pub fn is_closed(self) -> bool {
        self.losses >= LOSSES_TO_CLOSE
    }

    /// Returns `true` if the guard no longer counts, because it has been idle or comes from a clock that was ahead.
    pub fn has_lapsed(self, now: Timestamp) -> bool {
        now > self.trial_at() + IDLE_MAX || self.since > now + 2 * TRIAL_WAIT_MAX
    }

    fn trial_at(self) -> Timestamp {
        self.since + trial_wait(self.losses)
    }

    /// Estimates the length of the outage from the waits that have passed.
    fn outage(self, now: Timestamp) -> Duration {
        let waits = (LOSSES_TO_CLOSE..self.losses).take(32).map(trial_wait);
        waits.sum::<Duration>() + now.since(self.since)
    }
}

/// Returns the wait for the trial that follows this many losses.
fn trial_wait(losses: u32) -> Duration {
    Duration::from_secs(2_u64.saturating_pow(losses.saturating_sub(LOSSES_TO_CLOSE))).min(TRIAL_WAIT_MAX)
}

#[cfg(test)]
mod tests;
