//! The timer with which a guest waits (SLP-2).
//!
//! The timer sees a request as one attempt. From its start to the start of its last attempt, a request is *held*. Every
//! open request has started before the guest began to wait, so the timer runs without a break from the latest of these
//! attempts on. It does not run while the run waits for an executor, so a slow host never causes a timeout.

use std::time::Duration;

use crate::model::time::Timestamp;

/// Stands for the start of the attempt of a request that is not in flight.
pub const HELD: Timestamp = Timestamp::MAX;

/// Nothing tells a run that its held request has been sent, so it checks. The time between two checks is at least the
/// time for which it has waited, divided by this, which keeps a long outage cheap.
const CHECKS_PER_AGE: u32 = 4;

/// The timer of a guest that waits.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timer {
    /// How long it must run.
    pub(super) delay: Duration,
    /// The time of the guest's latest completion.
    pub(super) set_at: Timestamp,
    /// The latest start of an attempt of the run's open requests, or [`HELD`].
    pub(super) sent_at: Timestamp,
}

impl Timer {
    /// Returns how long it has run at the time `at`.
    pub(super) fn elapsed(self, at: Timestamp) -> Duration {
        at.since(self.set_at.max(self.sent_at)).min(self.delay)
    }

    /// Returns `true` if it has run out at the time `at`.
    pub(super) fn has_run_out(self, at: Timestamp) -> bool {
        self.sent_at != HELD && self.elapsed(at) == self.delay
    }

    /// Returns the time from `now` until it may have run out.
    pub(super) fn wake_after(self, now: Timestamp) -> Duration {
        if self.sent_at == HELD {
            return self.delay.max(now.since(self.set_at) / CHECKS_PER_AGE);
        }
        (self.set_at.max(self.sent_at) + self.delay).since(now)
    }
}
