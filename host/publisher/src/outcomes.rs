//! Records Publish Outcomes in batches and settles their claims.
//!
//! Each shard has a queue and a flush lock per [`SizeClass`]. A finished attempt enqueues its outcome. If it is the
//! first in the queue, it takes the lock and writes everything that is queued by then. This needs no timer or
//! background task, and the in-flight limit bounds the queue.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use forebay_core::model::ids::MessageId;
use forebay_core::model::message::MessageEntry;
use forebay_core::model::time::Timestamp;
use forebay_platform::semaphore::FairPermit;
use forebay_store::{OutcomeRecord, ShardId, ShardLease, Store, StoreError};
use futures_util::future::join;
use parking_lot::Mutex;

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
    /// Lease under which the attempt was admitted.
    pub(super) lease: ShardLease,
    pub(super) record: OutcomeRecord,
    /// Whether the step's run may have committed the outcome without learning of it.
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

/// Removes the next batch. All of its outcomes share one epoch, because a call is fenced by a single lease.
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

/// Returns the lease and the time with which to write a batch, unless it is empty.
fn fence(batch: &[FinishedAttempt]) -> Option<(ShardLease, Timestamp)> {
    Some((batch.last()?.lease, batch.iter().map(|finished| finished.finished_at).max()?))
}

impl OutcomeRecorder {
    /// Creates a recorder that writes to `store`.
    pub(super) fn new(store: Store) -> Self {
        Self { store, queues: Mutex::default() }
    }

    /// Returns the number of queued outcomes.
    pub(super) fn pending(&self) -> usize {
        let queues = self.queues.lock();
        let pending = |queue: &Arc<Queue>| queue.pending.lock().len();
        queues.values().map(pending).sum()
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
            let (direct, queued) = batch.into_iter().partition(|finished| finished.claim.message.direct().is_some());
            join(self.record_direct(direct), self.record_queued(queued)).await;
        }
    }

    fn queue(&self, shard: ShardId, class: SizeClass) -> Arc<Queue> {
        let mut queues = self.queues.lock();
        Arc::clone(queues.entry((shard, class)).or_default())
    }

    /// The write is idempotent, so it needs no reconciliation after an unconfirmed commit.
    async fn record_direct(&self, batch: Vec<FinishedAttempt>) {
        let Some((lease, now)) = fence(&batch) else { return };
        let outcome =
            |finished: &FinishedAttempt| Some((finished.claim.message.direct()?, Some(finished.record.clone())));
        let mut retry = StoreRetry::new(lease.shard);
        while let Err(error) =
            self.store.messages().record_direct_outcomes(lease, batch.iter().filter_map(outcome).collect(), now).await
        {
            if !retry.wait(&error).await {
                return tracing::warn!(outcomes = batch.len(), %error, "failed to record publish outcomes");
            }
        }
        batch.into_iter().for_each(FinishedAttempt::settle);
    }

    async fn record_queued(&self, batch: Vec<FinishedAttempt>) {
        match self.write(&batch).await {
            Ok(applied) => {
                assert_eq!(applied.len(), batch.len(), "expected one result per outcome");
                for (mut finished, applied) in batch.into_iter().zip(applied) {
                    if !applied {
                        finished.claim_result = ClaimResult::Unrecorded;
                    }
                    finished.settle();
                }
            }
            // The dropped claims settle as `Unrecorded`. Their rows stay `publishing` until the shard recovers them.
            Err(error) => tracing::warn!(outcomes = batch.len(), %error, "failed to record publish outcomes"),
        }
    }

    /// Writes a batch with bounded retries. Returns whether each outcome was applied, in order.
    async fn write(&self, batch: &[FinishedAttempt]) -> Result<Vec<bool>, StoreError> {
        let records: Vec<OutcomeRecord> = batch.iter().map(|finished| finished.record.clone()).collect();
        let Some((lease, now)) = fence(batch) else { return Ok(Vec::new()) };
        let mut retry = StoreRetry::new(lease.shard);
        let mut unconfirmed = batch.iter().any(|finished| finished.may_be_recorded);
        loop {
            let result = self.store.messages().record_outcomes(lease, records.clone(), now).await;
            let error = match result {
                Ok(applied) if !unconfirmed => return Ok(applied),
                Ok(applied) => match self.reconcile(lease.shard, &records, applied).await {
                    Ok(applied) => return Ok(applied),
                    Err(error) => error,
                },
                Err(error) => error,
            };
            unconfirmed |= matches!(error, StoreError::Unknown(_));
            if !retry.wait(&error).await {
                return Err(error);
            }
        }
    }

    /// After an unconfirmed write, treats an outcome as applied if its row already has the expected state.
    async fn reconcile(
        &self,
        shard: ShardId,
        records: &[OutcomeRecord],
        mut applied: Vec<bool>,
    ) -> Result<Vec<bool>, StoreError> {
        if applied.iter().all(|applied| *applied) {
            return Ok(applied);
        }
        let ids: Vec<MessageId> = records.iter().map(|record| record.id).collect();
        let entries = self.store.messages().witnessed_entries(shard, &ids).await?;
        let entries: HashMap<MessageId, MessageEntry> = entries.into_iter().map(|entry| (entry.id, entry)).collect();
        for (record, applied) in records.iter().zip(&mut applied) {
            let attempt = record.attempt - u32::from(record.refunded);
            if let Some(entry) = entries.get(&record.id)
                && entry.generation == record.generation
                && entry.attempt == attempt
                && entry.state == record.after.state()
            {
                *applied = true;
            }
        }
        Ok(applied)
    }
}
