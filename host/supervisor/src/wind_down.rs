//! Ends the steps and cancels the children that the transaction which ended or cancelled a run has left behind (CAN-3).
//!
//! The store has the list of that work, so every host runs this task and any of them continues after a crash.

use std::time::Duration;

use forebay_platform::env::{self, Env};
use forebay_store::Store;

/// An idle poll reads one row of an index.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Number of consecutive failures after which one is logged. A brief outage is already reported by the store's probe.
const FAILURES_PER_LOG_LINE: u64 = 120;

/// Runs until the task is aborted.
pub(super) async fn run(store: Store, env: Env) {
    let mut failures = 0;
    loop {
        let result = store.wind_down(env.now()).await;
        failures = if result.is_ok() { 0 } else { failures + 1 };
        match result {
            Ok(true) => continue,
            Err(error) if failures % FAILURES_PER_LOG_LINE == 0 => {
                tracing::warn!(%error, failures, "failed to end the steps of finished or cancelled runs; will retry");
            }
            Ok(false) | Err(_) => {}
        }
        env::sleep(POLL_INTERVAL).await;
    }
}
