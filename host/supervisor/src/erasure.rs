//! The background task that carries out erasures: requests to delete chosen runs with all of their data.
//!
//! A request only lists the runs in the store. Every host runs this task, which calls `Retention::advance_erasures`
//! until that list is empty, so an erasure continues even if the host that began it has stopped.

use std::time::Duration;

use forebay_platform::env;
use forebay_platform::job::Job;
use forebay_store::{ErasureRound, Store};

/// Interval at which a host looks for an erasure that another has left unfinished, or retries after a failure.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Pause while an erasure waits for others, such as a request of an erased run that is still in flight, the host that
/// delivers its messages, or the object store that has its large responses.
const WAIT_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct Erasures(pub(super) Store);

impl Job for Erasures {
    async fn round(&mut self) -> Duration {
        // After the database was restored or has lost commits, an operator can hold all work in order to examine it.
        // Nothing is deleted during such a hold.
        while !self.0.tenants().directory().is_on_hold() {
            match self.0.retention().advance_erasures().await {
                Ok(ErasureRound::Progressed) => {}
                Ok(ErasureRound::Waiting) => env::sleep(WAIT_INTERVAL).await,
                Ok(ErasureRound::Idle) => break,
                Err(error) => {
                    tracing::warn!(%error, "failed to look for erased runs, or to delete them; will retry");
                    break;
                }
            }
        }
        POLL_INTERVAL
    }

    async fn pause(&mut self, duration: Duration) {
        tokio::select! {
            () = self.0.retention().erasure_begun() => {}
            () = self.0.pause(duration) => {}
        }
    }
}
