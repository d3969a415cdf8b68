//! Carries out the erasures of runs that any host has begun (ERA-2).

use std::time::Duration;

use forebay_platform::env;
use forebay_store::{ErasureRound, Store};

/// Interval at which a host looks for an erasure that another has left unfinished, or retries after a failure.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Pause while an erasure waits for attempts, shard owners or the object store.
const WAIT_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until the task is aborted.
pub(super) async fn run(store: Store) {
    loop {
        tokio::select! {
            () = store.retention().erasure_begun() => {}
            () = store.pause(POLL_INTERVAL) => {}
        }
        // Nothing is deleted while an operator examines a database that has gone back in time (REW-8).
        while !store.tenants().directory().is_on_hold() {
            match store.retention().advance_erasures().await {
                Ok(ErasureRound::Progressed) => {}
                Ok(ErasureRound::Waiting) => env::sleep(WAIT_INTERVAL).await,
                Ok(ErasureRound::Idle) => break,
                Err(error) => {
                    tracing::warn!(%error, "failed to look for erased runs, or to delete them; will retry");
                    break;
                }
            }
        }
    }
}
