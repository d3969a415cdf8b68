//! Records an outcome, retrying for as long as the lease is valid.
//!
//! Retries resend the same finish, so it applies at most once. After an unconfirmed commit, `LeaseLost` is ambiguous:
//! either the earlier attempt committed or the row was reclaimed. The row is then read to tell which. This only affects
//! the counters, as neither case needs further action.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::pack::FailedHeadPolicy;
use forebay_core::model::retry::{Backoff, RetryPolicy};
use forebay_core::model::work_item::{ClaimedWorkItem, WorkState};
use forebay_platform::env::{self, Env};
use forebay_store::{
    Disposition, Finish, FinishOutcome, LocalLanes, Shortcut, StepClaims, Store, StoreError, SuccessorLease,
};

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
    /// The outcome cannot be stored, and a failure is durable in its place.
    Replaced,
    /// The store can never hold this outcome, for the given reason.
    Unstorable(String),
    /// The outcome could not be recorded. The row is reclaimed when its lease expires.
    Abandoned,
}

/// Records the outcomes of one pack's rows.
pub(super) struct Recorder {
    pub(super) store: Store,
    pub(super) lanes: Option<Arc<dyn LocalLanes>>,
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
        let retry = &self.retry;
        let now = self.env.now();
        let fallback = outcome::failure_disposition(failure, &row.item, failed_head, retry, now);
        match self.send(row, fallback, Vec::new(), None).await {
            RecordResult::Applied { .. } => RecordResult::Replaced,
            result => result,
        }
    }

    /// Sends a finish until the result is definite, the lease expires or [`ATTEMPTS_MAX`] is reached.
    async fn send(
        &self,
        row: &ClaimedRow,
        disposition: Disposition,
        followers: Vec<(WorkItemId, Disposition)>,
        successor: Option<SuccessorLease>,
    ) -> RecordResult {
        let Self { store, env, metrics, .. } = self;
        let ClaimedRow { item, lease, .. } = row;
        let mut finish = Finish { followers, successor, ..self.finish(item, disposition) };
        let mut claims = self.claim_steps(item, &mut finish, &[]).await;
        let mut backoff = Backoff::new(BACKOFF_INITIAL, BACKOFF_MAX);
        let mut maybe_committed = false;
        for _ in 0..ATTEMPTS_MAX {
            let result = store.finish(finish.clone()).await;
            // The claims are for one attempt. A lane may be paused by the time of the next.
            finish.shortcut = Shortcut::default();
            match &result {
                Err(StoreError::Unknown(_)) => maybe_committed = true,
                Err(_) | Ok(FinishOutcome::LeaseLost) if maybe_committed => {}
                result => send_steps(claims.take(), result.as_ref().ok()),
            }
            match result {
                Ok(FinishOutcome::Continued(successor)) => return RecordResult::Continued(successor),
                Ok(FinishOutcome::Applied | FinishOutcome::Admitted(_)) => {
                    return RecordResult::Applied { followers: finish.followers.len() };
                }
                Ok(FinishOutcome::Truncated(followers)) => return RecordResult::Applied { followers },
                Ok(FinishOutcome::LeaseLost) if maybe_committed && already_applied(item, store).await => {
                    tracing::trace!("an unconfirmed commit had recorded the outcome");
                    return RecordResult::Applied { followers: finish.followers.len() };
                }
                Ok(FinishOutcome::LeaseLost | FinishOutcome::Overtaken) => return RecordResult::LeaseLost,
                Err(StoreError::Unstorable(reason)) => return RecordResult::Unstorable(reason),
                Err(StoreError::Rejected(reason) | StoreError::InvalidState(reason)) => {
                    tracing::error!(run = %item.id, %reason, "failed to record outcome");
                    return RecordResult::Abandoned;
                }
                Err(StoreError::Unknown(_) | StoreError::Busy { .. } | StoreError::Unavailable(_)) => {}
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

    /// Builds the request that records `disposition` for `item` alone.
    pub(super) fn finish(&self, item: &ClaimedWorkItem, disposition: Disposition) -> Finish {
        Finish {
            work_item_id: item.id,
            lease: item.lease,
            epoch: item.epoch,
            disposition,
            followers: Vec::new(),
            successor: None,
            shortcut: Shortcut::default(),
            now: self.env.now(),
        }
    }

    /// Asks the local lanes to claim the new steps of a suspension, and adds their Publish Admission to `finish`.
    pub(super) async fn claim_steps(
        &self,
        item: &ClaimedWorkItem,
        finish: &mut Finish,
        answered: &[MessageId],
    ) -> Option<Box<dyn StepClaims>> {
        let Disposition::Wait { messages, .. } = &finish.disposition else { return None };
        let lanes = self.lanes.as_ref().filter(|_| !messages.is_empty())?;
        let claims = lanes.claim(&item.tenant, item.id, messages, answered).await?;
        finish.shortcut.admissions = claims.admissions();
        Some(claims)
    }

    /// Counts the result of a finish, and returns the number of items that it recorded.
    ///
    /// Followers are only counted here. One that was discarded has made no attempt, and counts when it runs again.
    pub(super) fn count(&self, row: &ClaimedRow, result: &RecordResult) -> usize {
        let followers = match result {
            RecordResult::Applied { followers } => *followers,
            RecordResult::Continued(_) | RecordResult::Replaced => 0,
            RecordResult::LeaseLost => {
                tracing::trace!("the lease was lost before the outcome was recorded");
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

/// Sends the steps that a finish has durably admitted, given its definite outcome, and releases the other claims.
pub(super) fn send_steps(claims: Option<Box<dyn StepClaims>>, outcome: Option<&FinishOutcome>) {
    match (claims, outcome) {
        (Some(claims), Some(FinishOutcome::Admitted(admitted))) => claims.send(admitted),
        (Some(claims), _) => claims.send(&[]),
        (None, _) => {}
    }
}

/// Returns whether this claim's finish has committed: the attempt is unchanged and the row is no longer processing.
async fn already_applied(item: &ClaimedWorkItem, store: &Store) -> bool {
    match store.work_item(item.id).await {
        Ok(Some(detail)) => detail.attempt == item.attempt && detail.state != WorkState::Processing,
        Ok(None) | Err(_) => false,
    }
}
