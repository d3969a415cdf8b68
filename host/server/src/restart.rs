//! Restarts the components of a host after a rewind. The store notices one by its witness (see `sql::witness`).
//!
//! Any component may hold something that it derived from the lost commits, so all of them are replaced. The process
//! keeps only its listening sockets, in which connections wait meanwhile, and its host ID, which lets it take its
//! shards back without waiting for their leases.
//!
//! Clearing a list of caches instead would be wrong as soon as somebody adds a cache. As in a crash, the host does not
//! wait for the attempts in flight, whose outcomes it could not record.

use std::pin::pin;
use std::time::Duration;

use forebay_core::model::retry::Backoff;
use forebay_platform::env;

use super::RunningApp;

/// Bounds of the delay after a restart that failed.
const BACKOFF_INITIAL: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

impl RunningApp {
    /// Serves until `stop` completes, and rebuilds the host whenever its database goes back in time.
    ///
    /// Returns the host to shut down, or `None` if it was being rebuilt. Nothing is in progress then.
    pub async fn serve_until(mut self, stop: impl Future<Output = ()>) -> Option<Self> {
        let mut stop = pin!(stop);
        loop {
            tokio::select! {
                () = &mut stop => return Some(self),
                () = self.store().rewinds().watch() => {}
            }
            self = tokio::select! {
                () = &mut stop => return None,
                restarted = self.restart() => restarted,
            };
        }
    }

    async fn restart(mut self) -> Self {
        let launcher = self.launcher.take().expect("a host keeps its launcher until it shuts down");
        // The new store compares the database with the old one's witness, and so records what has been lost.
        let lost = self.store().rewinds().subscribe_witness().borrow().clone();
        // The old store can no longer write, so an orderly shutdown could not record anything.
        // `abandon` only waits until the listeners, the shards' local indexes and the data directory are free for the
        // new components. The other old ones get the timeout to stop in the background.
        self.abandon(launcher.config.shutdown.timeout).await;
        let mut backoff = Backoff::new(BACKOFF_INITIAL, BACKOFF_MAX);
        let mut running = loop {
            match launcher.launch(Some(&lost)).await {
                Ok(running) => break running,
                Err(error) => {
                    tracing::error!(%error, "failed to restart after the database went back in time; retrying")
                }
            }
            env::sleep(backoff.next_delay()).await;
        };
        tracing::info!("restarted all components after the database went back in time");
        running.launcher = Some(launcher);
        running
    }
}
