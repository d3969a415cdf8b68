//! Concurrency limits, timeouts and metrics for object store requests.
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

const OPERATIONS: &str = "forebay_timeline_object_store_operations";

/// Registers the descriptions of this module's metrics.
pub(in crate::timeline) fn describe() {
    describe_gauge!(OPERATIONS, "In-flight requests to the checkpoint object store, by purpose");
}

/// Returns the maximum number of concurrent requests.
pub(super) const fn requests_max() -> usize {
    BACKUP_REQUESTS_MAX + RESTORE_REQUESTS_MAX
}

/// Selects the permit pool for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Creating a checkpoint or deleting an old one.
    Backup,
    /// Restoring a shard.
    Restore,
}

/// Limits concurrent object store requests.
pub(super) struct RequestLimiter {
    backup: PermitPool,
    restore: PermitPool,
}

struct PermitPool {
    semaphore: Semaphore,
    in_flight: Gauge,
}

impl PermitPool {
    fn new(count: usize, purpose: &'static str) -> Self {
        Self { semaphore: Semaphore::new(count), in_flight: gauge!(OPERATIONS, "purpose" => purpose) }
    }
}

/// Decrements the in-flight gauge on drop.
struct InFlightGuard<'a>(&'a Gauge);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.decrement(1);
    }
}

impl RequestLimiter {
    pub(super) fn new() -> Self {
        Self {
            backup: PermitPool::new(BACKUP_REQUESTS_MAX, "backup"),
            restore: PermitPool::new(RESTORE_REQUESTS_MAX, "restore"),
        }
    }

    /// Acquires a permit, then runs `request` with a timeout.
    pub(super) async fn run<T>(
        &self,
        purpose: Purpose,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, CheckpointError> {
        let pool = match purpose {
            Purpose::Backup => &self.backup,
            Purpose::Restore => &self.restore,
        };
        let _permit = pool.semaphore.acquire().await.expect("semaphore is never closed");
        pool.in_flight.increment(1);
        let _guard = InFlightGuard(&pool.in_flight);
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

    // WRK-3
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
                    limiter.run(Purpose::Backup, request).await
                })
            })
            .collect();
        while limiter.backup.semaphore.available_permits() > 0 {
            tokio::task::yield_now().await;
        }
        let mut extra = Box::pin(limiter.run(Purpose::Backup, async { Ok(()) }));
        assert!(futures_util::poll!(&mut extra).is_pending(), "backup pool should be exhausted");
        limiter.run(Purpose::Restore, async { Ok(()) }).await.unwrap();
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
