//! Bounded retries with backoff for transient store errors.

use std::time::Duration;

use forebay_core::model::retry::RetryPolicy;
use forebay_platform::env;
use forebay_store::{ShardId, StoreError};

/// About six seconds in total: enough to outlast lock contention or a full queue without stalling the shard for long.
const STORE_RETRY: RetryPolicy =
    RetryPolicy { initial: Duration::from_millis(50), max: Duration::from_secs(2), failures_max: 9 };

/// Retry state of one store operation.
pub(super) struct StoreRetry {
    shard: ShardId,
    failures: u32,
}

impl StoreRetry {
    /// Creates the retry state. `shard` seeds the jitter.
    pub(super) fn new(shard: ShardId) -> Self {
        Self { shard, failures: 0 }
    }

    /// Sleeps until the next retry. Returns `false` immediately if `error` is permanent or retries are exhausted.
    pub(super) async fn wait(&mut self, error: &StoreError) -> bool {
        match error {
            StoreError::Busy { .. } | StoreError::Unavailable(_) | StoreError::Unknown(_) => {}
            StoreError::Rejected(_) | StoreError::Unstorable(_) | StoreError::InvalidState(_) => return false,
        }
        self.failures += 1;
        match STORE_RETRY.delay_after(self.failures, &self.shard.0.to_be_bytes()) {
            Some(delay) => {
                env::sleep(delay).await;
                true
            }
            None => false,
        }
    }
}
