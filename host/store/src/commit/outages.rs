//! Remembers when the database last kept this host from renewing its leases.
//!
//! An expired lease normally means that its run has crashed a host, and `queue::crashes` counts that against the run.
//! It asks here first, because an outage of the database makes leases expire too. The writer reports the writes.
//!
//! Only heartbeats and renewals are evidence. Any other write can keep failing because of what a run has put into it.

use std::sync::Arc;
use std::time::Duration;

use forebay_platform::env::Env;
use parking_lot::Mutex;

use crate::StoreError;

/// A write that takes this long counts as failed. It is less than the shortest timeout of a renewal.
const STALL_MIN: Duration = Duration::from_millis(2_500);

/// What this host's heartbeats and renewals have seen. Clones share state.
#[derive(Clone)]
pub(crate) struct Outages {
    env: Env,
    state: Arc<Mutex<State>>,
}

/// Times are monotonic.
#[derive(Default)]
struct State {
    /// The start of each write in progress: the heartbeat, and one renewal for each pack.
    pending: Vec<Duration>,
    failed_at: Option<Duration>,
}

/// A write in progress. Its caller may give up and drop it.
pub(crate) struct WatchedWrite<'a> {
    outages: &'a Outages,
    began_at: Duration,
}

impl Outages {
    pub(crate) fn new(env: Env) -> Self {
        Self { env, state: Arc::default() }
    }

    /// Notes the start of a heartbeat or a renewal.
    pub(crate) fn watch(&self) -> WatchedWrite<'_> {
        let began_at = self.env.clock.monotonic();
        self.state.lock().pending.push(began_at);
        WatchedWrite { outages: self, began_at }
    }

    /// Returns `true` if a write has failed or stalled within the last `period`.
    pub(crate) fn any_within(&self, period: Duration) -> bool {
        let now = self.env.clock.monotonic();
        let state = self.state.lock();
        // When a frozen database wakes up, it may answer a claim before the heartbeat.
        state.pending.iter().any(|began_at| now >= *began_at + STALL_MIN)
            || state.failed_at.is_some_and(|at| now.saturating_sub(at) < period)
    }
}

impl WatchedWrite<'_> {
    pub(crate) fn end(self, error: Option<&StoreError>) {
        if matches!(error, Some(StoreError::Unavailable(_) | StoreError::Unknown(_))) {
            self.outages.state.lock().failed_at = Some(self.outages.env.clock.monotonic());
        }
    }
}

impl Drop for WatchedWrite<'_> {
    fn drop(&mut self) {
        let now = self.outages.env.clock.monotonic();
        let mut state = self.outages.state.lock();
        if let Some(index) = state.pending.iter().position(|began_at| *began_at == self.began_at) {
            state.pending.swap_remove(index);
        }
        if now >= self.began_at + STALL_MIN {
            state.failed_at = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_platform::env::ManualClock;

    use super::*;
    use crate::testing::{LEASE, START, env};

    #[test]
    fn write_that_hangs_is_an_outage() {
        let clock = Arc::new(ManualClock::at(START));
        let outages = Outages::new(env(&clock));
        outages.watch().end(None);
        let write = outages.watch();
        assert!(!outages.any_within(LEASE));
        clock.advance(STALL_MIN);
        assert!(outages.any_within(LEASE));
        drop(write);
        assert!(outages.any_within(LEASE));
        clock.advance(LEASE);
        assert!(!outages.any_within(LEASE));
    }
}
