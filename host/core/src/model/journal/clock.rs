//! The time as a guest sees it, and the times from which its [`Timer`] counts.
//!
//! The guest's clock advances only with a completion, and never goes back. Recorded times are never rewritten, so they
//! are converted for the jumps of the host's clock before they are compared with the present.

use std::time::Duration;

use super::timer::{NOT_IN_FLIGHT, Timer};
use crate::model::clock_history::JumpHistory;
use crate::model::time::Timestamp;

/// The clock of one guest.
#[derive(Debug, Clone, Default)]
pub(super) struct GuestClock {
    /// What the guest reads.
    time: Timestamp,
    /// The time of the latest completion. It equals `time`, except after the host's clock has jumped back, because
    /// `time` then stands still.
    received_at: Timestamp,
    /// The sudden changes of the host's wall clock that the host has accepted as the new time.
    pub(super) jumps: JumpHistory,
    /// The latest start of the last attempt of a finished request.
    finished_sent_at: Timestamp,
    /// The start that was added last. After a jump back, it can be less than `finished_sent_at`.
    last_sent_at: Timestamp,
    /// The latest start of an attempt of the outstanding requests, if that has been read since the guest last
    /// suspended.
    pub(super) outstanding_sent_at: Option<Timestamp>,
    /// When the read of `outstanding_sent_at` began.
    pub(super) attempts_checked_at: Timestamp,
}

impl GuestClock {
    pub(super) fn new(time: Timestamp) -> Self {
        Self { time, received_at: time, finished_sent_at: time, ..Self::default() }
    }

    pub(super) fn time(&self) -> Timestamp {
        self.time
    }

    pub(super) fn convert(&self, past: Timestamp, now: Timestamp) -> Timestamp {
        self.jumps.convert(past, now)
    }

    /// Advances to a completion at `at`, and returns the time to store with it.
    pub(super) fn advance(&mut self, at: Timestamp) -> Timestamp {
        self.time = self.time.max(at);
        // After a jump back, the guest's clock is ahead of the host's. Timers that counted from it would stand still
        // until the host's clock had caught up, so they count from `at` instead.
        let was_set_back = self.jumps.0.iter().any(|jump| jump.jump_ms < 0);
        self.received_at = if was_set_back { at } else { self.time };
        self.received_at
    }

    /// Notes when the last attempt of a finished request began.
    pub(super) fn add_finished_attempt(&mut self, sent_at: Timestamp) {
        self.finished_sent_at = self.finished_sent_at.max(sent_at);
        self.last_sent_at = sent_at;
    }

    /// Sets whether timers stand still.
    pub(super) fn pause(&mut self, is_paused: bool) {
        self.finished_sent_at = if is_paused { NOT_IN_FLIGHT } else { self.time };
        self.last_sent_at = self.time;
    }

    /// Returns a timer for a guest whose outstanding requests were last sent at `sent_at`, if it has any.
    pub(super) fn timer(&self, delay: Duration, sent_at: Option<Timestamp>, now: Timestamp) -> Timer {
        // Requests that have finished count too, because the timer stood still until their last attempts began.
        let finished = self.convert(self.finished_sent_at, now).max(self.convert(self.last_sent_at, now));
        let sent_at = self.convert(sent_at.unwrap_or(self.received_at), now).max(finished);
        Timer { delay, set_at: self.convert(self.received_at, now), sent_at }
    }

    /// Returns `true` if `timer` has run out before the first available outcome arrived, or by now if there is none.
    pub(super) fn timer_precedes(&self, timer: Timer, arrived_at: Option<Timestamp>, now: Timestamp) -> bool {
        timer.has_run_out(match arrived_at {
            Some(arrived_at) => self.convert(arrived_at, now),
            // A response may have arrived since the attempts were checked, so a slow host must not count that time.
            None if self.outstanding_sent_at.is_some() => self.attempts_checked_at,
            None => now,
        })
    }
}
