//! The queue that batches claimed messages for Publish Admission.
//!
//! `Publisher::publish` adds the claims of a shard, and `batch` takes them out.
//!
//! A claim already holds its permits, so it waits only for the store. While it is queued it can be recalled, explicitly
//! or after a timeout, without consuming an attempt.
//!
//! At most two admission calls run at once: one committing and one waiting behind it. Claims that arrive in the
//! meantime are batched into the next call, which covers all shards. A call ends only when its payloads have loaded, so
//! each [`SizeClass`] has its own queue. Each tenant may also use only a share of a call's bytes, so that its large
//! messages cannot keep those of others out.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use forebay_core::share::Ledger;
use forebay_store::{ShardId, ShardLease};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::claim::{Claim, TimeUpperBound};
use super::message::{ClaimResult, ClaimedMessage};

/// Maximum number of messages per shard in one admission call.
const ADMISSIONS_PER_CALL_MAX: usize = 256;
/// Total message size that the tenants of a shard share in one call, in bytes.
const BYTES_PER_CALL_MAX: u64 = 16 << 20;
/// Maximum number of concurrent admission calls.
const CALLS_MAX: usize = 2;
/// Maximum time that a claim waits for admission. The message then returns to its lane, where expiry, cancellation and
/// pausing apply.
pub(super) const CLAIM_WAIT_MAX: Duration = Duration::from_secs(5);

/// Size above which a message or a step's response is [`SizeClass::Large`], in bytes.
const SMALL_BYTES_MAX: usize = 32 << 10;

/// Separates the store calls that move large bodies from the others, which then never wait for them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum SizeClass {
    Small,
    Large,
}

impl SizeClass {
    pub(super) const ALL: [Self; 2] = [Self::Small, Self::Large];

    pub(super) fn of(bytes: usize) -> Self {
        if bytes <= SMALL_BYTES_MAX { Self::Small } else { Self::Large }
    }
}

/// Claims under one lease that are admitted in one call.
pub(super) struct AdmissionBatch {
    /// Lease under which the messages were claimed.
    pub(super) lease: ShardLease,
    /// Upper bound on the current time, from the most recent claim. Messages that may have expired by it are not sent.
    pub(super) latest: TimeUpperBound,
    /// Claims in arrival order.
    pub(super) claims: Vec<Claim>,
}

/// Claims of one size class that wait for Publish Admission.
pub(super) struct AdmissionQueue {
    queues: Mutex<LeaseQueues>,
    calls: Semaphore,
}

/// One queue per shard and epoch. The store checks each claim against the lease that it was made under, so those of
/// different epochs cannot share a batch.
type LeaseQueues = HashMap<(ShardId, u64), VecDeque<QueuedClaim>>;

struct QueuedClaim {
    lease: ShardLease,
    latest: TimeUpperBound,
    claim: Claim,
}

impl AdmissionQueue {
    /// Creates an empty queue.
    pub(super) fn new() -> Self {
        Self { queues: Mutex::default(), calls: Semaphore::new(CALLS_MAX) }
    }

    /// Blocks all admission calls until the returned permit is dropped.
    #[cfg(test)]
    pub(super) async fn block_calls(&self) -> SemaphorePermit<'_> {
        self.calls.acquire_many(u32::try_from(CALLS_MAX).unwrap()).await.unwrap()
    }

    /// Enqueues claims made under `lease`.
    pub(super) fn push(&self, lease: ShardLease, latest: TimeUpperBound, claims: Vec<Claim>) {
        let mut queues = self.queues.lock();
        let queue = queues.entry((lease.shard, lease.epoch)).or_default();
        queue.extend(claims.into_iter().map(|claim| QueuedClaim { lease, latest, claim }));
    }

    /// Waits for a call permit and returns it with the next batch of every lease, or `None` if the queue is empty.
    pub(super) async fn next_batches(&self) -> Option<(Vec<AdmissionBatch>, SemaphorePermit<'_>)> {
        let call_permit = self.calls.acquire().await.expect("semaphore is never closed");
        let batches = self.pop_batches();
        (!batches.is_empty()).then_some((batches, call_permit))
    }

    /// Removes the next batch of every lease.
    pub(super) fn pop_batches(&self) -> Vec<AdmissionBatch> {
        let mut queues = self.queues.lock();
        let batches = queues.values_mut().filter_map(pop_batch).collect();
        queues.retain(|_, queue| !queue.is_empty());
        batches
    }

    /// Returns the queued claims of `lease` that match `predicate` to their shard as [`ClaimResult::Recalled`], as when
    /// their lane has been paused. `predicate` also gets the monotonic time of the claim.
    pub(super) fn recall(&self, lease: ShardLease, predicate: impl Fn(&ClaimedMessage, Duration) -> bool) {
        let mut queues = self.queues.lock();
        let Some(queue) = queues.get_mut(&(lease.shard, lease.epoch)) else { return };
        let is_recalled = |entry: &QueuedClaim| predicate(&entry.claim.message, entry.claim.claimed_at);
        let (recalled, kept): (VecDeque<_>, _) = queue.drain(..).partition(is_recalled);
        *queue = kept;
        drop(queues);
        for entry in recalled {
            entry.claim.settle(ClaimResult::Recalled);
        }
    }
}

fn pop_batch(queue: &mut VecDeque<QueuedClaim>) -> Option<AdmissionBatch> {
    let QueuedClaim { lease, mut latest, .. } = *queue.front()?;
    let mut claims = Vec::new();
    let mut skipped = Vec::new();
    let mut bytes = Ledger::new(BYTES_PER_CALL_MAX);
    while claims.len() < ADMISSIONS_PER_CALL_MAX
        && let Some(next) = queue.pop_front()
    {
        let message = &next.claim.message;
        // The ledger limits each tenant to its share, and all have the same weight of 1. It grants a tenant's first
        // request of any size up to its capacity, so capping the size lets even the largest message through.
        if bytes.try_take(&message.tenant, 1, u64::from(message.bytes).min(BYTES_PER_CALL_MAX)) {
            latest = next.latest;
            claims.push(next.claim);
        } else {
            skipped.push(next);
        }
    }
    // The claims that did not fit in their tenant's share keep their order, ahead of later arrivals.
    for claim in skipped.into_iter().rev() {
        queue.push_front(claim);
    }
    Some(AdmissionBatch { lease, latest, claims })
}
