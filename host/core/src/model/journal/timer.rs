//! The timeout that a guest can set while it waits for its steps, such as requests. The cursor asks whether it
//! has run out.
//!
//! The timer measures how long the destination takes, and not how long the host makes a request queue, or retries it.
//! It therefore counts only a request's last attempt, and stands still while any awaited request is not in flight.
//! The guest starts no request while it waits, so the timer runs without a break from the latest start of an attempt of
//! an *open* request, which is one whose outcome the guest has yet to receive. The cursor compares the timer with the
//! time at which an outcome arrived, and not with the time at which the run resumes, so a slow host never causes a
//! timeout.
//!
//! A timer costs no write unless it fires: a suspension only sets `work_item.wake_at`, in a row that it writes anyway.

use std::time::Duration;

use crate::model::time::Timestamp;

/// Stands for the start of the attempt of a request that is not in flight. It is later than any time, so no time counts
/// as elapsed.
pub const NOT_IN_FLIGHT: Timestamp = Timestamp::MAX;

/// Nothing notifies a run when its queued request is sent, so the run polls. The time between two polls is at least the
/// time for which the run has waited, divided by this, which keeps a long outage cheap.
const CHECKS_PER_AGE: u32 = 4;

/// The timer of a guest that waits.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timer {
    /// How long the timer must run.
    pub(super) delay: Duration,
    /// When the guest last received an outcome, and so began this wait.
    pub(super) set_at: Timestamp,
    /// The latest start of an attempt of the run's open requests, or [`NOT_IN_FLIGHT`].
    pub(super) sent_at: Timestamp,
}

impl Timer {
    /// Returns how long the timer has run at the time `at`.
    pub(super) fn elapsed(self, at: Timestamp) -> Duration {
        at.since(self.set_at.max(self.sent_at)).min(self.delay)
    }

    /// Returns `true` if the timer has run out at the time `at`.
    pub(super) fn has_run_out(self, at: Timestamp) -> bool {
        self.sent_at != NOT_IN_FLIGHT && self.elapsed(at) == self.delay
    }

    /// Returns the time from `now` until the timer may have run out.
    pub(super) fn wake_after(self, now: Timestamp) -> Duration {
        if self.sent_at == NOT_IN_FLIGHT {
            return self.delay.max(now.since(self.set_at) / CHECKS_PER_AGE);
        }
        (self.set_at.max(self.sent_at) + self.delay).since(now)
    }
}
