//! Records the outcomes of attempts in batches, and then *settles* their claims, which reports the result to the shard.
//!
//! A run often records the response to its own request along with its next steps, and `step_path` passes in every
//! outcome that no run has recorded in that way.
//!
//! Each shard has a queue and a flush lock per [`SizeClass`]. A finished attempt enqueues its outcome. If it is the
//! first in the queue, it takes the lock and writes everything that is queued by then. This needs no timer or
//! background task, and the in-flight limit bounds the queue.
//!
//! The outcomes of a batch that fails are *kept*: each is written again by itself, until the store takes or refuses it.
//! That happens outside the lock, so one that cannot be written holds up no other. A kept outcome still has its
//! permits, which bound the memory.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use forebay_core::model::ids::MessageId;
use forebay_core::model::message::MessageEntry;
use forebay_core::model::time::Timestamp;
use forebay_platform::env;
use forebay_platform::semaphore::FairPermit;
use forebay_store::{OutcomeRecord, ShardId, ShardLease, Store, StoreError};
use futures_util::future::join;
use parking_lot::Mutex;
use tokio_util::task::TaskTracker;

use super::admission::SizeClass;
use super::claim::Claim;
use super::message::ClaimResult;
use super::span::AttemptSpan;
use super::store_retry::StoreRetry;

/// Maximum number of outcomes per store call.
const OUTCOMES_PER_CALL_MAX: usize = 256;
/// Total size of step responses at which a batch is closed.
const BYTES_PER_CALL_MAX: usize = 4 << 20;

/// A finished attempt whose outcome is not recorded yet.
pub(super) struct FinishedAttempt {
    pub(super) claim: Claim,
    /// The shard's lease under which the start of the attempt was recorded. The shard may have moved since.
    pub(super) lease: ShardLease,
    pub(super) record: OutcomeRecord,
    /// Whether an unconfirmed commit may have recorded the outcome.
    pub(super) may_be_recorded: bool,
    /// Result to report once the outcome is durable.
    pub(super) claim_result: ClaimResult,
    /// Upper bound on the time at which the attempt finished.
    pub(super) finished_at: Timestamp,
    pub(super) span: AttemptSpan,
    /// Covers the memory of a large response in `record`.
    pub(super) _response_permit: Option<FairPermit>,
}

impl FinishedAttempt {
    /// Settles the claim of an attempt whose outcome is durable.
    pub(super) fn settle(self) {
        // Shutdown flushes spans as soon as all claims have settled.
        drop(self.span);
        self.claim.settle(self.claim_result);
    }
}

/// Batching writer for outcomes.
pub(super) struct OutcomeRecorder {
    store: Store,
    /// The queues of each shard that this host has ever owned.
    queues: Mutex<HashMap<(ShardId, SizeClass), Arc<Queue>>>,
    kept: TaskTracker,
}

#[derive(Default)]
struct Queue {
    pending: Mutex<VecDeque<FinishedAttempt>>,
    flush_lock: tokio::sync::Mutex<()>,
}

impl Queue {
    /// Returns `true` if the queue was empty. Otherwise another caller is already bound to flush it.
    fn push(&self, finished: FinishedAttempt) -> bool {
        let mut pending = self.pending.lock();
        pending.push_back(finished);
        pending.len() == 1
    }
}

/// Removes the next batch. All of its outcomes share one epoch, because a call names only one.
fn pop_batch(pending: &mut VecDeque<FinishedAttempt>) -> Option<Vec<FinishedAttempt>> {
    let epoch = pending.front()?.lease.epoch;
    let mut bytes = 0;
    let mut count = 0;
    for next in pending.iter().take(OUTCOMES_PER_CALL_MAX) {
        // The size is checked before it is added, so that an outcome above the limit still gets a batch.
        if bytes >= BYTES_PER_CALL_MAX || next.lease.epoch != epoch {
            break;
        }
        bytes += next.record.journal_bytes();
        count += 1;
    }
    Some(pending.drain(..count).collect())
}

impl OutcomeRecorder {
    /// Creates a recorder that writes to `store`.
    pub(super) fn new(store: Store) -> Self {
        Self { store, queues: Mutex::default(), kept: TaskTracker::new() }
    }

    /// Returns the number of queued and kept outcomes.
    pub(super) fn pending(&self) -> usize {
        let queues = self.queues.lock();
        queues.values().map(|queue| queue.pending.lock().len()).sum::<usize>() + self.kept.len()
    }

    /// Records an outcome, or leaves it to a concurrent call that batches it with its own.
    pub(super) async fn record(&self, finished: FinishedAttempt) {
        let queue = self.queue(finished.lease.shard, SizeClass::of(finished.record.journal_bytes()));
        if !queue.push(finished) {
            return;
        }
        // The queue is taken only after the lock, so that outcomes gather while the previous flush is writing.
        let _guard = queue.flush_lock.lock().await;
        let mut pending = std::mem::take(&mut *queue.pending.lock());
        while let Some(batch) = pop_batch(&mut pending) {
            // A *direct* attempt belongs to a flow's request that was sent without being queued. It is recorded in its
            // run's journal instead of a message row, which takes another store call.
            let (direct, queued) = batch.into_iter().partition(|finished| finished.claim.message.direct().is_some());
            join(self.flush(direct), self.flush(queued)).await;
        }
    }

    fn queue(&self, shard: ShardId, class: SizeClass) -> Arc<Queue> {
        let mut queues = self.queues.lock();
        Arc::clone(queues.entry((shard, class)).or_default())
    }

    async fn flush(&self, mut batch: Vec<FinishedAttempt>) {
        let Err(error) = write(&self.store, &mut batch).await else { return };
        tracing::warn!(outcomes = batch.len(), %error, "failed to record publish outcomes; retrying");
        for finished in batch {
            env::spawn("kept outcome", self.kept.track_future(keep(self.store.clone(), finished)));
        }
    }
}

/// Writes an outcome until that succeeds, or never can.
async fn keep(store: Store, finished: FinishedAttempt) {
    let span = finished.claim.message.log_span(None);
    let mut batch = vec![finished];
    let mut retry = StoreRetry::until_closed(&store);
    while let Err(error) = write(&store, &mut batch).await {
        if !retry.wait(&error).await {
            // The dropped claim settles as `Unrecorded`. The shard's owner then finds an attempt without an outcome,
            // and treats it as one that may have arrived.
            return tracing::warn!(parent: &span, %error, "a publish outcome cannot be recorded");
        }
    }
}

/// Writes outcomes of one epoch, which are all direct or all queued. Settles and removes them, unless it fails.
async fn write(store: &Store, batch: &mut Vec<FinishedAttempt>) -> Result<(), StoreError> {
    let Some(now) = batch.iter().map(|finished| finished.finished_at).max() else { return Ok(()) };
    let lease = batch[0].lease;
    let mut direct = Vec::new();
    for finished in &*batch {
        if let Some(attempt) = finished.claim.message.direct() {
            direct.push((attempt, Some(finished.record.clone())));
        }
    }
    if direct.is_empty() {
        write_queued(store, lease, batch, now).await?;
    } else {
        // This write is idempotent, so it needs no reconciliation after an unconfirmed commit.
        store.messages().record_direct_outcomes(lease, direct, now).await?;
    }
    batch.drain(..).for_each(FinishedAttempt::settle);
    Ok(())
}

/// Writes the outcomes of messages, and marks those that the store refuses as [`ClaimResult::Unrecorded`].
async fn write_queued(
    store: &Store,
    lease: ShardLease,
    batch: &mut [FinishedAttempt],
    now: Timestamp,
) -> Result<(), StoreError> {
    let is_repetition = batch.iter().any(|finished| finished.may_be_recorded);
    let mut records = Vec::with_capacity(batch.len());
    for finished in &mut *batch {
        records.push(finished.record.clone());
        finished.may_be_recorded = true;
    }
    let applied = store.messages().record_outcomes(lease, records, now).await?;
    assert_eq!(applied.len(), batch.len(), "expected one result per outcome");
    let mut rows = Vec::new();
    // After an unconfirmed commit, a refusal may only mean that the outcome is already there. The rows tell.
    if is_repetition && applied.contains(&false) {
        let ids: Vec<MessageId> = batch.iter().map(|finished| finished.record.id).collect();
        // The shard changes its index on the strength of this read. It is therefore witnessed.
        rows = store.messages().witnessed_entries(lease.shard, &ids).await?;
    }
    for (finished, is_applied) in batch.iter_mut().zip(applied) {
        if !is_applied && !rows.iter().any(|row| shows_outcome(row, &finished.record)) {
            finished.claim_result = ClaimResult::Unrecorded;
        }
    }
    Ok(())
}

/// Returns `true` if `row` is what recording `outcome` would have left.
fn shows_outcome(row: &MessageEntry, outcome: &OutcomeRecord) -> bool {
    // A refunded attempt does not count against the retries, so recording it takes one off the attempt number.
    row.id == outcome.id
        && row.generation == outcome.generation
        && row.attempt == outcome.attempt - u32::from(outcome.refunded)
        && row.state == outcome.after.state()
}
