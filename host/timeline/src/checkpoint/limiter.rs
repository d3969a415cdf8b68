//! Concurrency limits, timeouts and metrics for object store requests.
//!
//! The requests upload and restore checkpoints. A host that is restoring a shard delivers none of its messages until it
//! has finished.
//!
//! Restores have their own permit pool, so uploads cannot delay shard recovery. A request waits for a permit and holds
//! it for at most [`REQUEST_TIMEOUT`].

use std::future::Future;
use std::time::Duration;

use forebay_platform::env;
use metrics::{Gauge, describe_gauge, gauge};
use tokio::sync::Semaphore;

use super::error::CheckpointError;

/// Timeout for one request, which transfers at most one part of a file.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Concurrent upload and cleanup requests per host.
const BACKUP_REQUESTS_MAX: usize = 2;
/// Concurrent restore requests per host.
const RESTORE_REQUESTS_MAX: usize = 4;
/// Maximum number of connections to the object store.
pub(crate) const CONNECTIONS_MAX: usize = BACKUP_REQUESTS_MAX + RESTORE_REQUESTS_MAX;

const OPERATIONS: &str = "forebay_timeline_object_store_operations";

/// Registers the descriptions of this module's metrics.
pub(crate) fn describe() {
    describe_gauge!(OPERATIONS, "In-flight requests to the checkpoint object store, by purpose");
}

/// Limits concurrent object store requests.
pub(super) struct RequestLimiter {
    /// For creating a checkpoint or deleting an old one.
    pub backup: PermitPool,
    /// For restoring a shard.
    pub restore: PermitPool,
}

impl RequestLimiter {
    pub(super) fn new() -> Self {
        let pool = |count, purpose: &'static str| PermitPool {
            semaphore: Semaphore::new(count),
            in_flight: gauge!(OPERATIONS, "purpose" => purpose),
        };
        Self { backup: pool(BACKUP_REQUESTS_MAX, "backup"), restore: pool(RESTORE_REQUESTS_MAX, "restore") }
    }
}

/// Decrements the in-flight gauge on drop.
struct InFlightGuard<'a>(&'a Gauge);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.decrement(1);
    }
}

/// The permits for the requests of one purpose.
pub(super) struct PermitPool {
    semaphore: Semaphore,
    in_flight: Gauge,
}

impl PermitPool {
    /// Acquires a permit, then runs `request` with a timeout.
    pub(super) async fn run<T>(
        &self,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, CheckpointError> {
        let _permit = self.semaphore.acquire().await.expect("semaphore is never closed");
        self.in_flight.increment(1);
        let _guard = InFlightGuard(&self.in_flight);
        match tokio::time::timeout_at(env::deadline(REQUEST_TIMEOUT), request).await {
            Ok(result) => Ok(result?),
            Err(_elapsed) => Err(CheckpointError::Timeout(REQUEST_TIMEOUT)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::Notify;

    use super::*;

    /// Checkpoints have their own allowance of object store operations.
    #[tokio::test]
    async fn uploads_do_not_block_restores() {
        let limiter = Arc::new(RequestLimiter::new());
        let release = Arc::new(Notify::new());
        let uploads: Vec<_> = (0..BACKUP_REQUESTS_MAX)
            .map(|_| {
                let (limiter, release) = (Arc::clone(&limiter), Arc::clone(&release));
                env::spawn("upload", async move {
                    let request = async {
                        release.notified().await;
                        Ok(())
                    };
                    limiter.backup.run(request).await
                })
            })
            .collect();
        while limiter.backup.semaphore.available_permits() > 0 {
            tokio::task::yield_now().await;
        }
        let mut extra = Box::pin(limiter.backup.run(async { Ok(()) }));
        assert!(futures_util::poll!(&mut extra).is_pending(), "backup pool should be exhausted");
        limiter.restore.run(async { Ok(()) }).await.unwrap();
        // Finishing an upload releases its permit.
        release.notify_one();
        extra.await.unwrap();
        release.notify_waiters();
        release.notify_one();
        for upload in uploads {
            upload.await.unwrap().unwrap();
        }
        assert_eq!(limiter.backup.semaphore.available_permits(), BACKUP_REQUESTS_MAX);
    }
}
