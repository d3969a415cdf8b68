//! Timers and timeouts of a session.
//!
//! A [`WorkTimer`] is no tokio timer: it only remembers when claiming or expiry next has work, and the session computes
//! its sleep from that. The session does its work in *turns*, one at a time, so [`with_timeout`] bounds each store
//! request.

use std::time::Duration;

use forebay_core::model::time::Timestamp;
use forebay_platform::env;
use forebay_store::StoreError;
use tokio::time::timeout_at;

/// Timeout for store requests within a turn.
pub(super) const STORE_TURN_TIME: Duration = Duration::from_secs(2);
/// Delay before retrying a store request that failed or was inconclusive.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wakeup {
    /// Work may be ready now.
    Now,
    /// No work is ready before this time unless new input arrives. `None` if nothing is scheduled.
    At(Option<Timestamp>),
}

/// Timer for time-driven work, such as claiming or expiry.
#[derive(Debug)]
pub(super) struct WorkTimer {
    wakeup: Wakeup,
    /// Monotonic time at which the current failure backoff ends.
    not_before: Duration,
}

impl WorkTimer {
    /// Creates a timer that is immediately ready.
    pub(super) const fn new() -> Self {
        Self { wakeup: Wakeup::Now, not_before: Duration::ZERO }
    }

    /// Returns `true` if the timer has fired and is not deferred.
    pub(super) fn is_ready(&self, monotonic: Duration) -> bool {
        self.wakeup == Wakeup::Now && !self.is_deferred(monotonic)
    }

    /// Returns `true` while a failure backoff is in effect.
    pub(super) fn is_deferred(&self, monotonic: Duration) -> bool {
        monotonic < self.not_before
    }

    /// Returns the time until work may be ready, or `None` if nothing is scheduled.
    ///
    /// `earliest` is a lower bound on the wall-clock time, so that nothing is done early. The failure backoff is
    /// measured by the `monotonic` clock instead.
    pub(super) fn ready_in(&self, earliest: Timestamp, monotonic: Duration) -> Option<Duration> {
        let backoff = self.not_before.saturating_sub(monotonic);
        match self.wakeup {
            Wakeup::Now => Some(backoff),
            Wakeup::At(at) => at.map(|at| at.since(earliest).max(backoff)),
        }
    }

    /// Fires the timer now. Any failure backoff still applies.
    pub(super) fn wake_now(&mut self) {
        self.wakeup = Wakeup::Now;
    }

    /// Fires the timer if its time has come.
    pub(super) fn wake_if_due(&mut self, earliest: Timestamp) {
        if matches!(self.wakeup, Wakeup::At(Some(at)) if at <= earliest) {
            self.wake_now();
        }
    }

    /// Sets the next wakeup time, replacing the current one.
    pub(super) fn wake_at(&mut self, at: Option<Timestamp>) {
        self.wakeup = Wakeup::At(at);
    }

    /// Moves the next wakeup to `deadline`, unless it is already earlier.
    pub(super) fn wake_by(&mut self, deadline: Timestamp) {
        if let Wakeup::At(at) = self.wakeup {
            self.wakeup = Wakeup::At(Some(at.map_or(deadline, |at| at.min(deadline))));
        }
    }

    /// Defers the work until the monotonic time `until`, after a failure.
    pub(super) fn defer(&mut self, until: Duration) {
        self.not_before = until;
    }
}

/// Awaits a store request for at most one turn. A timed-out request may still commit; a later turn detects that.
pub(super) async fn with_timeout<T>(request: impl Future<Output = Result<T, StoreError>>) -> Result<T, StoreError> {
    let timed_out = |_| Err(StoreError::Unavailable("store request exceeded the shard's turn timeout".to_owned()));
    timeout_at(env::deadline(STORE_TURN_TIME), request).await.unwrap_or_else(timed_out)
}
