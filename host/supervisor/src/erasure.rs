//! The background task that carries out erasures: requests to delete chosen runs with all of their data.
//!
//! A request only lists the runs in the store. Every host runs this task, which calls `Retention::advance_erasures`
//! until that list is empty, so an erasure continues even if the host that began it has stopped.

use std::time::Duration;

use forebay_platform::env;
use forebay_store::{ErasureRound, Store};

/// Interval at which a host looks for an erasure that another has left unfinished, or retries after a failure.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Pause while an erasure waits for others, such as a request of an erased run that is still in flight, the host that
/// delivers its messages, or the object store that has its large responses.
const WAIT_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until the task is aborted.
pub(super) async fn run(store: Store) {
    loop {
        tokio::select! {
            () = store.retention().erasure_begun() => {}
            () = store.pause(POLL_INTERVAL) => {}
        }
        // After the database was restored or has lost commits, an operator can hold all work in order to examine it.
        // Nothing is deleted during such a hold.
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
