//! Records an outcome, retrying for as long as the lease is valid.
//!
//! Retries resend the same finish, so it applies at most once. After an unconfirmed commit, `LeaseLost` is ambiguous:
//! either the earlier attempt committed or the row was reclaimed. The row is then read to tell which. This only affects
//! the counters, as neither case needs further action.

use std::time::Duration;

use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::pack::FailedHeadPolicy;
use forebay_core::model::retry::{Backoff, RetryPolicy};
use forebay_core::model::work_item::{ClaimedWorkItem, WorkState};
use forebay_platform::env::{self, Env};
use forebay_store::{Disposition, Finish, FinishOutcome, Store, StoreError, SuccessorLease};

use super::metrics::ExecutorMetrics;
use super::outcome;
use super::row::ClaimedRow;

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

/// Records the outcomes of one pack's rows.
pub(super) struct Recorder {
    pub(super) store: Store,
    pub(super) env: Env,
    pub(super) retry: RetryPolicy,
    pub(super) metrics: ExecutorMetrics,
}

impl Recorder {
    /// Records an outcome, or a failure if the outcome cannot be stored.
    ///
    /// The failure counts against the retry budget, since a rerun would produce the same output.
    pub(super) async fn record(
        &self,
        row: &ClaimedRow,
        disposition: Disposition,
        successor: Option<SuccessorLease>,
        failed_head: FailedHeadPolicy,
    ) -> RecordResult {
        if !row.streak.results.is_empty() {
            match self.send(row, disposition.clone(), row.streak.results.clone(), None).await {
                // Any item of the streak may be the cause, so record the head alone.
                RecordResult::Unstorable(_) => {}
                result => return result,
            }
        }
        let result = self.send(row, disposition, Vec::new(), successor).await;
        let RecordResult::Unstorable(reason) = &result else { return result };
        let failure = Failure::new(FailureClass::Host, format!("flow output cannot be stored: {reason}"));
        self.metrics.record_failure(failure.class);
        let (retry, now) = (&self.retry, self.env.now());
        let fallback = outcome::failure_disposition(failure, &row.item, failed_head, retry, now);
        self.send(row, fallback, Vec::new(), None).await
    }

    /// Sends a finish until the result is definite, the lease expires or [`ATTEMPTS_MAX`] is reached.
    async fn send(
        &self,
        row: &ClaimedRow,
        disposition: Disposition,
        followers: Vec<(WorkItemId, Disposition)>,
        successor: Option<SuccessorLease>,
    ) -> RecordResult {
        let finish = Finish {
            work_item_id: row.item.id,
            lease: row.item.lease,
            epoch: row.item.epoch,
            disposition,
            followers,
            successor,
            now: self.env.now(),
        };
        let (Self { store, env, metrics, .. }, ClaimedRow { item, lease, .. }) = (self, row);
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
                    tracing::error!(run = %item.id, %reason, "failed to record outcome");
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
        tracing::warn!(run = %item.id, "gave up recording outcome; the run will be reclaimed");
        RecordResult::Abandoned
    }

    /// Counts the result of a finish, and returns the number of items that it recorded.
    ///
    /// Followers are only counted here. One that was discarded has made no attempt, and counts when it runs again.
    pub(super) fn count(&self, row: &ClaimedRow, result: &RecordResult) -> usize {
        let followers = match result {
            RecordResult::Applied { followers } => *followers,
            RecordResult::Continued(_) => 0,
            RecordResult::LeaseLost => {
                self.metrics.leases_lost_at_finish.increment(1);
                return 0;
            }
            RecordResult::Abandoned | RecordResult::Unstorable(_) => {
                self.metrics.finishes_abandoned.increment(1);
                return 0;
            }
        };
        row.streak.results[..followers].iter().for_each(|(_, disposition)| self.metrics.record_outcome(disposition));
        (0..=followers).for_each(|_| self.metrics.progress.record_finish(self.env.clock.monotonic()));
        1 + followers
    }
}

/// Returns whether this claim's finish has committed: the attempt is unchanged and the row is no longer processing.
async fn already_applied(item: &ClaimedWorkItem, store: &Store) -> bool {
    match store.work_item(item.id).await {
        Ok(Some(detail)) => detail.attempt == item.attempt && detail.state != WorkState::Processing,
        Ok(None) | Err(_) => false,
    }
}
