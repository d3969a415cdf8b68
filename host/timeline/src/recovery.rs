//! Recovers attempts that have started, but whose outcome no host will record, for example after a crash.
//!
//! The owner of a shard finds them as rows in the state `publishing` (`session::resolve`). Such an attempt may or may
//! not have reached its destination, so the destination's policy for uncertain attempts applies: retry the message,
//! hold it for an operator, or fail it. A write that is not safe to repeat is never retried. The result is recorded in
//! SQL before the shard's local queues are updated.
//!
//! A *timer* is a message that is delivered to a flow of this system, not over the network. Its attempt is never
//! uncertain. Firing a timer commits in one transaction with its outcome, so a timer without an outcome has not fired.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use forebay_core::model::destination::{Destinations, delivery_policy};
use forebay_core::model::idempotence::Repetition;
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::{AfterAttempt, MessageEntry, Outcome, UncertainPolicy, after_attempt};
use forebay_core::model::retry::RetryPolicy;
use forebay_core::model::time::Timestamp;
use forebay_store::{OutcomeRecord, ShardLease, Store, StoreError};

use super::clock::Interval;

/// Maximum number of messages recovered per batch.
pub(super) const ROWS_MAX: u32 = 256;

/// Maximum number of payloads that are in memory at a time.
const PAYLOADS_MAX: usize = 16;

/// Longest backoff after a recovered attempt. The host failed, so there is no reason to spare the destination.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// Placeholder for unknown destinations. Never applied, because their messages wait for an operator.
const NO_RETRY: RetryPolicy = RetryPolicy { initial: Duration::ZERO, max: Duration::ZERO, failures_max: 1 };

/// Records an outcome for each of the `publishing` `rows` of the lease's shard, and updates them.
///
/// A row stays as it is if its sender has recorded an outcome first. `now` must come from a trusted clock, or a delivered
/// message could be marked as expired.
pub(super) async fn recover_attempts(
    store: &Store,
    lease: ShardLease,
    destinations: &Destinations,
    mut rows: Vec<&mut MessageEntry>,
    now: Interval,
) -> Result<(), StoreError> {
    let unrepeatable = unrepeatable_steps(store, destinations, &rows).await?;
    rows.sort_by_key(|row| row.admitted_epoch);
    // The attempts of each epoch are recorded together.
    for rows in rows.chunk_by_mut(|a, b| a.admitted_epoch == b.admitted_epoch) {
        let epoch = rows[0].admitted_epoch;
        tracing::info!(
            shard = lease.shard.0,
            epoch,
            messages = rows.len(),
            "recovering attempts without a recorded outcome"
        );
        let outcomes: Vec<_> = rows.iter().map(|row| outcome(row, destinations, &unrepeatable, now.latest)).collect();
        let transitions: Vec<_> = outcomes.iter().map(|outcome| outcome.after).collect();
        // Like the sender's own outcome, this one names the attempt's epoch, so it cannot end any later attempt.
        let recorded = store.messages().record_outcomes(ShardLease { epoch, ..lease }, outcomes, now.latest).await?;
        for ((row, transition), recorded) in rows.iter_mut().zip(transitions).zip(recorded) {
            if recorded {
                row.state = transition.state();
                if let AfterAttempt::RetryAt(eligible_at) = transition {
                    row.eligible_at = eligible_at;
                }
            }
        }
    }
    Ok(())
}

/// Returns those of `rows` that are steps which are not safe to repeat.
async fn unrepeatable_steps(
    store: &Store,
    destinations: &Destinations,
    rows: &[&mut MessageEntry],
) -> Result<HashSet<MessageId>, StoreError> {
    let steps = rows.iter().filter(|row| row.step.is_some());
    let targets: HashMap<_, _> =
        steps.filter_map(|row| Some((row.id, destinations.get(&row.destination)?.http()?))).collect();
    let ids = Vec::from_iter(rows.iter().map(|row| row.id).filter(|id| targets.contains_key(id)));
    let mut unrepeatable = HashSet::new();
    for ids in ids.chunks(PAYLOADS_MAX) {
        for payload in store.messages().payloads(ids).await? {
            // The tenant's own base URL is not known here. An absolute URL below it counts as outside, and is held.
            let target = targets[&payload.id];
            if payload
                .step
                .is_some_and(|call| target.repetition(&call, &payload.body, &target.url) == Repetition::Unsafe)
            {
                unrepeatable.insert(payload.id);
            }
        }
    }
    Ok(unrepeatable)
}

fn outcome(
    row: &MessageEntry,
    destinations: &Destinations,
    unrepeatable: &HashSet<MessageId>,
    now: Timestamp,
) -> OutcomeRecord {
    tracing::trace!("an attempt has no recorded outcome");
    let (retry, policy) = match delivery_policy(destinations, &row.destination) {
        Some(policy) if unrepeatable.contains(&row.id) => (policy.retry, policy.uncertain.without_retry()),
        Some(policy) => (policy.retry, policy.uncertain),
        None => (NO_RETRY, UncertainPolicy::Hold),
    };
    // A flow can ask that its request is never repeated after an uncertain attempt. The message then ends, and the flow
    // receives an error that says so.
    let policy = if row.step.is_some_and(|step| step.report_uncertain) { UncertainPolicy::End } else { policy };
    let retry = RetryPolicy { max: retry.max.min(RETRY_DELAY_MAX), ..retry };
    let uncertain = !row.destination.is_timer();
    let outcome = if uncertain { Outcome::Unknown } else { Outcome::Retriable { retry_after: None } };
    let attempt = row.attempt.max(1);
    let transition = after_attempt(row.id, attempt, row.expire_at, &outcome, &retry, policy, now);
    let error = Some("the host stopped during this attempt or failed to record its outcome".to_owned());
    OutcomeRecord {
        id: row.id,
        generation: row.generation,
        attempt: row.attempt,
        after: transition,
        uncertain,
        // A refunded attempt would not count towards the message's limit on attempts. This one does.
        refunded: false,
        status: None,
        error,
        trace: None,
        step_outcome: None,
        rejected_with: None,
        ended_at: now,
    }
}
