//! Records an outcome, retrying for as long as the lease is valid.
//!
//! Retries resend the same finish, so it applies at most once. After an unconfirmed commit, `LeaseLost` is ambiguous:
//! either the earlier attempt committed or the row was reclaimed. The row is then read to tell which. This only affects
//! the counters, as neither case needs further action.

use std::time::Duration;

use forebay_core::model::retry::Backoff;
use forebay_core::model::work_item::{ClaimedWorkItem, WorkState};
use forebay_platform::env::{self, Env};
use forebay_store::{Finish, FinishOutcome, Store, StoreError};

use super::leases::LeaseGuard;
use super::metrics::ExecutorMetrics;

/// Delay before the first retry. Doubles up to [`BACKOFF_MAX`].
const BACKOFF_INITIAL: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Maximum attempts per outcome, about 30 seconds in total. Bounds the retries if renewals succeed but this write keeps
/// failing.
const ATTEMPTS_MAX: u32 = 40;

/// Result of recording an outcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RecordResult {
    /// The outcome is durable, along with those of this many followers.
    Applied { followers: usize },
    /// The outcome is durable and this successor was claimed with it.
    Continued(Box<ClaimedWorkItem>),
    /// The row is no longer leased to this execution.
    LeaseLost,
    /// The store can never hold this outcome, for the given reason.
    Unstorable(String),
    /// The outcome could not be recorded. The row is reclaimed when its lease expires.
    Abandoned,
}

/// Sends `finish` until the result is definite, the lease expires or [`ATTEMPTS_MAX`] is reached.
pub(super) async fn record(
    finish: Finish,
    item: &ClaimedWorkItem,
    lease: &LeaseGuard,
    store: &Store,
    env: &Env,
    metrics: &ExecutorMetrics,
) -> RecordResult {
    let mut backoff = Backoff::new(BACKOFF_INITIAL, BACKOFF_MAX);
    let mut maybe_committed = false;
    for _ in 0..ATTEMPTS_MAX {
        match store.finish(finish.clone()).await {
            Ok(FinishOutcome::Continued(successor)) => return RecordResult::Continued(successor),
            Ok(FinishOutcome::Applied) => return RecordResult::Applied { followers: finish.followers.len() },
            Ok(FinishOutcome::Truncated(followers)) => return RecordResult::Applied { followers },
            Ok(FinishOutcome::LeaseLost) if maybe_committed && already_applied(item, store).await => {
                return RecordResult::Applied { followers: finish.followers.len() };
            }
            Ok(FinishOutcome::LeaseLost) => return RecordResult::LeaseLost,
            Err(StoreError::Unstorable(reason)) => return RecordResult::Unstorable(reason),
            Err(StoreError::Rejected(reason) | StoreError::InvalidState(reason)) => {
                tracing::error!(work_item = %item.id, %reason, "failed to record outcome");
                return RecordResult::Abandoned;
            }
            Err(StoreError::Unknown(_)) => maybe_committed = true,
            Err(StoreError::Busy { .. } | StoreError::Unavailable(_)) => {}
        }
        metrics.finish_retries.increment(1);
        env::sleep(backoff.next_delay()).await;
        if !lease.is_valid(env.clock.monotonic()) {
            break;
        }
    }
    tracing::warn!(work_item = %item.id, "gave up recording outcome; the work item will be reclaimed");
    RecordResult::Abandoned
}

/// Returns whether this claim's finish has committed: the attempt is unchanged and the row is no longer processing.
async fn already_applied(item: &ClaimedWorkItem, store: &Store) -> bool {
    match store.work_item(item.id).await {
        Ok(Some(detail)) => detail.attempt == item.attempt && detail.state != WorkState::Processing,
        Ok(None) | Err(_) => false,
    }
}
