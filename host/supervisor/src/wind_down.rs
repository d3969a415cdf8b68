//! The background task that *winds down* runs: it ends the outstanding steps and cancels the children of runs that have
//! ended or were cancelled.
//!
//! A run can have too many of those for one transaction, so the transaction that ends it records the rest in the store.
//! Every host runs this task, and any of them continues that work after a crash.
//!
//! The same loop wakes the waiting runs whose timers may have run out. A *timer* is a timeout in a flow's own
//! code, with which it awaits its steps.

use std::time::Duration;

use forebay_platform::env::Env;
use forebay_platform::job::Job;
use forebay_store::handles::Journals;
use forebay_store::{Store, StoreError};

/// Keeps the task from spinning on a run that another transaction has locked.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// Number of consecutive failures after which one is logged. A brief outage is already reported by the store's probe.
const FAILURES_PER_LOG_LINE: u64 = 120;

pub(super) struct WindDown {
    pub(super) store: Store,
    pub(super) env: Env,
    /// Number of consecutive rounds that have failed.
    pub(super) failures: u64,
}

impl Job for WindDown {
    async fn round(&mut self) -> Duration {
        let result = advance(&self.store, &self.env).await;
        self.failures = if result.is_ok() { 0 } else { self.failures + 1 };
        if let Err(error) = &result
            && self.failures.is_multiple_of(FAILURES_PER_LOG_LINE)
        {
            tracing::warn!(%error, failures = self.failures, "failed to wake runs or to end their steps; will retry");
        }
        result.unwrap_or(Journals::WAKE_POLL_INTERVAL)
    }

    async fn pause(&mut self, duration: Duration) {
        tokio::select! {
            biased;
            // A run has begun to wait with a timer that is too short for the next poll.
            () = self.store.journals().short_timer_set() => {}
            () = self.store.pause_between(Journals::WAKE_POLL_INTERVAL, duration) => {}
        }
    }
}

/// Does a page of each kind of work, and returns the time until there may be more. A kind that has no work costs one
/// index lookup.
async fn advance(store: &Store, env: &Env) -> Result<Duration, StoreError> {
    // After a jump of the wall clock, the host keeps the old time until a write accepts the jump and shifts the stored
    // delays by as much. Timers depend on this, and an idle host has no other write that would do it soon.
    store.settle_clock_jump().await?;
    let has_more = store.runs().wind_down(env.now()).await?;
    let next_wake = store.journals().wake_runs(env.now()).await?.unwrap_or(Duration::MAX);
    Ok(if has_more { Duration::ZERO } else { next_wake.max(PAUSE_MIN) })
}
