//! Retries with backoff for the publisher's transient errors of the store.

use std::time::Duration;

use forebay_core::model::retry::Backoff;
use forebay_platform::env;
use forebay_store::{Store, StoreError};

const DELAY_INITIAL: Duration = Duration::from_millis(50);
/// This is also how long an operation may lag behind the database's return.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// About six seconds in total: enough to outlast lock contention or a full queue without holding up deliveries for
/// long.
const BRIEF_RETRIES_MAX: u32 = 9;

/// Retry state of one store operation.
pub(super) struct StoreRetry<'a> {
    store: &'a Store,
    backoff: Backoff,
    retries_left: u32,
}

impl<'a> StoreRetry<'a> {
    /// For an operation that can be given up without harm.
    pub(super) fn brief(store: &'a Store) -> Self {
        Self { retries_left: BRIEF_RETRIES_MAX, ..Self::until_closed(store) }
    }

    /// Retries until the host closes the store. This is for an operation such as recording an attempt's outcome. If
    /// that were given up, nobody would know whether the request has arrived, and it might be sent again.
    pub(super) fn until_closed(store: &'a Store) -> Self {
        Self { store, backoff: Backoff::new(DELAY_INITIAL, DELAY_MAX), retries_left: u32::MAX }
    }

    /// Sleeps until the next retry. Returns `false` immediately if `error` is permanent or retries are exhausted.
    pub(super) async fn wait(&mut self, error: &StoreError) -> bool {
        match error {
            StoreError::Busy { .. } | StoreError::Unavailable(_) | StoreError::Unknown(_) => {}
            StoreError::Rejected(_) | StoreError::Unstorable(_) | StoreError::InvalidState(_) => return false,
        }
        if self.retries_left == 0 || self.store.is_closed() {
            return false;
        }
        self.retries_left -= 1;
        env::sleep(self.backoff.next_delay()).await;
        true
    }
}
