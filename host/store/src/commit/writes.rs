//! The methods of [`Store`] that submit requests to the writer.
//!
//! The module of each subject (`queue`, `delivery` and so on) defines its batched requests and applies them to a
//! transaction. The writer calls those modules, so they must not depend on it. Rare writes need no request type. They
//! live with their subject, and pass a closure to [`Store::write`] or [`Store::command`].
//!
//! A host sends a shard's messages only while it has the shard's lease. The owner keeps a local index of the messages,
//! which it updates from the shard's feed.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::ids::{HostId, MessageId, WorkItemId};
use forebay_core::model::names::TenantName;
use forebay_core::model::rate_limit::BlockReply;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_platform::env;
use forebay_platform::semaphore::{FairPermit, FairSemaphore};
use forebay_sql::Query;
use tokio::time::timeout_at;

use crate::commit::writer::class::WriteClass;
use crate::commit::writer::operation::{Apply, Command, Operation, Output};
use crate::commit::writer::requests::Request;
use crate::delivery::messages::sequencer::Sequence;
use crate::delivery::messages::transitions::{MessageSet, OwnerRequest};
use crate::delivery::shards::ShardRequest;
use crate::delivery::shards::checkpoints::CheckpointRequest;
use crate::delivery::shards::hosts::{Heartbeat, Presence};
use crate::flows::direct::DirectOutcome;
use crate::handles::{Journals, Leases, Messages, RateLimits, Shards, Work};
use crate::operations::retention::HostShare;
use crate::queue::contention::until_done;
use crate::queue::enqueue::EncodedWebhook;
use crate::{
    Admission, AdmissionRequest, CheckpointRow, ClaimRequest, EnqueueOutcome, FeedSegment, Finish, FinishOutcome,
    Membership, OutcomeRecord, RateReservation, Renewal, SendOutcome, SendRequest, ShardId, ShardLease, Store,
    StoreError, Webhook,
};

/// Number of rows that [`Store::write`] assumes.
const PAGE_ROWS: usize = 256;

/// A heartbeat that takes this long may be the first sign of an outage. An idle host then resumes its polls, whose
/// failures make it report that it is not ready.
const HEARTBEAT_SLOW: Duration = Duration::from_secs(1);

fn downcast<A: 'static>(output: Output) -> A {
    *output.downcast().expect("the writer returns the result of the closure")
}

impl Store {
    /// Runs a rare write of up to [`PAGE_ROWS`] rows in a maintenance transaction. Failures are tracked by `name`.
    pub(crate) async fn write<A: Send + 'static>(
        &self,
        name: &'static str,
        apply: impl Apply<A>,
    ) -> Result<A, StoreError> {
        self.write_rows(name, PAGE_ROWS, apply).await
    }

    /// Like [`Store::write`], for up to `rows` rows. The number decides how many writes share a commit, and how many
    /// ordinals the writer reserves for this one.
    pub(crate) async fn write_rows<A: Send + 'static>(
        &self,
        name: &'static str,
        rows: usize,
        apply: impl Apply<A>,
    ) -> Result<A, StoreError> {
        let operation = Operation::new(name, WriteClass::Maintenance, rows, apply);
        self.writer.submit(Request::Operation, operation).await.map(downcast)
    }

    /// Like [`Store::write`], for statements whose results are not needed. Does nothing if there are none.
    pub(crate) async fn write_queries(&self, name: &'static str, queries: Vec<Query>) -> Result<(), StoreError> {
        if queries.is_empty() {
            return Ok(());
        }
        self.write_rows(name, queries.len(), move |tx| {
            tx.connection.buffer(queries);
            Box::pin(async { Ok(()) })
        })
        .await
    }

    /// Like [`Store::write`], for a small write that must not wait for maintenance. It cannot allocate ordinals.
    pub(crate) async fn write_urgent<A: Send + 'static>(
        &self,
        name: &'static str,
        apply: impl Apply<A>,
    ) -> Result<A, StoreError> {
        let operation = Operation::new(name, WriteClass::Lease, 1, apply);
        self.writer.submit(Request::Operation, operation).await.map(downcast)
    }

    /// Like [`Store::write_rows`], for a transaction that mostly reads and that delivery waits for. It cannot allocate
    /// ordinals.
    pub(crate) async fn write_feed<A: Send + 'static>(
        &self,
        name: &'static str,
        rows: usize,
        apply: impl Apply<A>,
    ) -> Result<A, StoreError> {
        let operation = Operation::new(name, WriteClass::Feed, rows, apply);
        self.writer.submit(Request::Operation, operation).await.map(downcast)
    }

    /// Like [`Store::write_rows`], for a write that a running step or a direct call waits for.
    pub(crate) async fn write_for_run<A: Send + 'static>(
        &self,
        name: &'static str,
        rows: usize,
        apply: impl Apply<A>,
    ) -> Result<A, StoreError> {
        let operation = Operation::new(name, WriteClass::Finish, rows, apply);
        self.writer.submit(Request::Operation, operation).await.map(downcast)
    }

    /// Locks the messages `ids`, lets `apply` change them and saves them. It runs again if the transaction is retried.
    pub(crate) async fn command<A: Send + 'static>(
        &self,
        name: &'static str,
        ids: Vec<MessageId>,
        apply: impl Fn(&mut MessageSet<'_>) -> A + Send + Sync + 'static,
    ) -> Result<A, StoreError> {
        let command = Command { name, ids, apply: Arc::new(move |messages| Box::new(apply(messages))) };
        self.writer.submit(Request::Command, command).await.map(downcast)
    }
}

impl Work<'_> {
    /// Stores a webhook durably.
    ///
    /// # Errors
    ///
    /// Fails immediately with [`StoreError::Busy`] if the writer's queue is full.
    pub async fn enqueue(self, webhook: Webhook) -> Result<EnqueueOutcome, StoreError> {
        let retention = self.store.retention();
        let mut encoded = EncodedWebhook::encode(webhook).await?;
        let mut copy = retention.can_make_room(&encoded.webhook.tenant).then(|| Box::new(encoded.clone()));
        loop {
            // The writer defers a webhook instead of waiting for a queue of runs that another transaction has locked.
            // `until_done` then submits it again.
            let outcome = until_done(encoded, |attempt| self.store.writer.enqueue(attempt)).await?;
            let Some(refused) = copy.take().filter(|_| outcome == EnqueueOutcome::OverQuota) else {
                return Ok(outcome);
            };
            if !Box::pin(retention.make_room_for(&refused.webhook.tenant, 0)).await {
                return Ok(outcome);
            }
            encoded = *refused;
        }
    }
}

impl Messages<'_> {
    /// Stores messages that no flow emitted: all of them, or none. Concurrent calls share a transaction.
    ///
    /// The caller validates the tenant and the messages, and bounds their number and size.
    ///
    /// # Errors
    ///
    /// [`StoreError::Rejected`] if the tenant does not exist. Otherwise a [write error](StoreError#writes). After
    /// [`StoreError::Unknown`], the messages may be stored, so a retry can duplicate those that have no key.
    pub async fn send(self, request: SendRequest) -> Result<SendOutcome, StoreError> {
        let retention = self.store.retention();
        let copy = retention.can_make_room(&request.tenant).then(|| request.clone());
        let outcome = self.store.writer.submit(Request::Send, request).await?;
        if outcome == SendOutcome::OverQuota
            && let Some(request) = copy
            && Box::pin(retention.make_room_for(&request.tenant, 0)).await
        {
            return self.store.writer.submit(Request::Send, request).await;
        }
        Ok(outcome)
    }

    /// Moves up to `rows_max` messages from a shard's outbox to its feed. On a server, new messages wait in the
    /// *outbox* for their numbers, so that the transactions which store them need not take turns.
    ///
    /// Returns the new entries, or `None` if retention has already deleted one of the messages, which leaves a gap.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn sequence(self, shard: ShardId, rows_max: u32) -> Result<Option<FeedSegment>, StoreError> {
        self.store.writer.submit(Request::Sequence, Sequence { shard, rows_max }).await
    }

    /// Performs Publish Admission: records that attempts to send these messages are starting, unless the shard's lease
    /// has been lost. Returns one result per request, in order.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the messages may be `publishing`.
    pub async fn admit(
        self,
        lease: ShardLease,
        requests: Vec<AdmissionRequest>,
        now: Timestamp,
    ) -> Result<Vec<Admission>, StoreError> {
        self.store.writer.submit(Request::Admit, OwnerRequest { lease, items: requests, now }).await
    }

    /// Records the Publish Outcomes of attempts that were admitted under `lease`, which may have been lost since. Each
    /// applies only while its attempt is the message's open one. Returns whether it has applied, in order.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn record_outcomes(
        self,
        lease: ShardLease,
        outcomes: Vec<OutcomeRecord>,
        now: Timestamp,
    ) -> Result<Vec<bool>, StoreError> {
        self.store.writer.submit(Request::Record, OwnerRequest { lease, items: outcomes, now }).await
    }

    /// Records the outcomes of direct attempts that were admitted under `lease`. Idempotent.
    ///
    /// A request that has got no response for its run becomes a message, so that the ordinary rules for retries apply.
    /// If an attempt is given without an outcome, that message is left `publishing`. This is how a shard's new owner
    /// takes over the attempts of earlier epochs, and only the owner may do it.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn record_direct_outcomes(
        self,
        lease: ShardLease,
        outcomes: Vec<DirectOutcome>,
        now: Timestamp,
    ) -> Result<(), StoreError> {
        self.store.writer.submit(Request::RecordDirect, OwnerRequest { lease, items: outcomes, now }).await
    }

    /// Marks messages as expired unless they are being published. Returns whether each one was expired, in order.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn expire(
        self,
        lease: ShardLease,
        requests: Vec<AdmissionRequest>,
        now: Timestamp,
    ) -> Result<Vec<bool>, StoreError> {
        self.store.writer.submit(Request::Expire, OwnerRequest { lease, items: requests, now }).await
    }
}

impl Leases<'_> {
    /// Claims and leases eligible WorkItems. Each is first in its ordering lanes.
    ///
    /// Rows with an expired lease come first, then ready rows of the preferred priority classes, then other ready rows.
    /// Each tier is ordered by lane ordinal, `run_after`, creation time and id. A bounded number of due delayed rows is
    /// promoted to ready beforehand.
    ///
    /// # Errors
    ///
    /// After [`StoreError::Unknown`], rows may have been leased anyway. [`Leases::find_claimed`](crate::handles::Leases::find_claimed) returns them.
    pub async fn claim(self, request: ClaimRequest) -> Result<Vec<ClaimedWorkItem>, StoreError> {
        self.store.writer.submit(Request::Claim, request).await
    }

    /// Waits until the claims that have returned, and their Events, are durable. A claim on SQLite does not wait for that.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). The claims may then not be durable.
    pub async fn sync_claims(self) -> Result<(), StoreError> {
        if self.store.is_shared() {
            return Ok(());
        }
        // Any other write is answered after a sync, which covers all earlier commits.
        self.store.write_urgent("sync_claims", |_| Box::pin(async { Ok(()) })).await
    }

    /// Extends leases and returns the items that the caller still owns. The caller must stop working on the others.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn renew(self, renewal: Renewal) -> Result<Vec<WorkItemId>, StoreError> {
        self.store.writer.submit(Request::Renew, renewal).await
    }

    /// Finalizes an execution. Concurrent calls share a transaction.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the result may be committed, and a repeat
    /// then returns [`FinishOutcome::NotRecorded`].
    pub async fn finish(self, finish: Finish) -> Result<FinishOutcome, StoreError> {
        let wake_after = finish.changes().filter_map(|changes| changes.journal.as_ref()?.wake_after).min();
        let outcome = until_done(finish, |attempt| self.store.writer.submit(Request::Finish, attempt)).await;
        // The run has suspended with a timer that runs out before the next poll for timers, so that poll is woken now.
        if wake_after.is_some_and(|delay| delay < Journals::WAKE_POLL_INTERVAL) {
            self.store.short_timers.notify_one();
        }
        outcome
    }

    /// Waits until `tenant` may submit a large finish (the result of an execution), and returns the permit to keep
    /// meanwhile. A small one needs none.
    ///
    /// Finishes precede webhooks in a commit, so a queue of large ones would hold up every tenant's intake.
    pub async fn share_for(self, tenant: &TenantName, finish: &Finish) -> Option<FairPermit> {
        let bytes = finish.body_bytes();
        if bytes < LARGE_FINISH_BYTES {
            return None;
        }
        Some(Box::pin(self.store.large_finishes.acquire(Some(tenant), bytes as u64)).await)
    }
}

/// A finish that may write or read this much is large.
const LARGE_FINISH_BYTES: usize = 128 << 10;

/// The total size of the large finishes that are queued or being committed. It leaves room in each group.
const LARGE_FINISHES_BYTES_MAX: usize = 6 << 20;

pub(crate) fn large_finishes() -> Arc<FairSemaphore> {
    FairSemaphore::new(LARGE_FINISHES_BYTES_MAX, TenantDirectory::default())
}

impl Shards<'_> {
    /// Acquires a shard with a new epoch, even if `host` already owns it. Returns `None` if another host has an
    /// unexpired lease.
    ///
    /// # Errors
    ///
    /// [`StoreError::Rejected`] if the shard does not exist. Otherwise a [write error](StoreError#writes). After
    /// [`StoreError::Unknown`], the epoch may have advanced.
    pub async fn acquire(
        self,
        shard: ShardId,
        host: HostId,
        lease_duration: Duration,
        now: Timestamp,
    ) -> Result<Option<ShardLease>, StoreError> {
        let request = ShardRequest::Acquire { shard, host, lease_duration, now };
        self.store.writer.submit(Request::Shard, request).await
    }

    /// Releases a shard.
    ///
    /// # Errors
    ///
    /// [`StoreError::Rejected`] if the shard does not exist. Otherwise a [write error](StoreError#writes).
    pub async fn release(self, lease: ShardLease) -> Result<(), StoreError> {
        self.store.writer.submit(Request::Shard, ShardRequest::Release { lease }).await?;
        Ok(())
    }

    /// Extends shard leases, and marks the host as live. Returns the membership, including the host.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn heartbeat(self, heartbeat: Heartbeat) -> Result<Membership, StoreError> {
        let is_listed = matches!(heartbeat.host, Some((_, Presence::Serving)));
        let own = heartbeat.host.map(|(id, _)| id);
        let request = (heartbeat, Arc::clone(&self.store.guard.witness));
        let mut response = pin!(self.store.writer.submit(Request::Heartbeat, request));
        let (membership, beat) = match timeout_at(env::deadline(HEARTBEAT_SLOW), &mut response).await {
            Ok(result) => result?,
            Err(_) => {
                self.store.wake_pollers();
                response.await?
            }
        };
        // On a server, the heartbeat doubles as the regular write by which the host notices lost commits and the
        // activity of other hosts.
        if let Some(beat) = beat {
            self.store.rewinds().record_beat(beat);
        }
        // These are the epochs in which other live hosts may still have requests in flight.
        self.store.writer.peer_epochs.lock().clone_from(&membership.confirmed_epochs);
        let live = &membership.live;
        if let Some(own) = own
            && live.contains(&own)
        {
            // The live hosts divide the deletion of expired rows between them by their position in this list.
            let index = live.iter().filter(|host| **host < own).count();
            *self.store.writer.host_share.lock() = HostShare { index: index as u32, hosts: live.len() as u32 };
        }
        // Only a host that takes shards is in `live` itself, so the list of any other is not passed on.
        if is_listed {
            self.store.writer.notifiers.hosts.send_if_modified(|known| {
                let has_changed = *known != *live;
                *known = live.clone();
                has_changed
            });
        }
        Ok(membership)
    }

    /// Subscribes to changes of the live hosts, which [`Shards::heartbeat`](crate::handles::Shards::heartbeat) observes.
    pub fn subscribe_hosts(self) -> tokio::sync::watch::Receiver<Vec<HostId>> {
        self.store.writer.notifiers.hosts.subscribe()
    }

    /// Records a checkpoint and prunes all but the shard's newest `retained_max`. A checkpoint is valid only once it is
    /// recorded here.
    ///
    /// Returns the retained checkpoints, newest first, or `None` without making changes if the lease was lost.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn record_checkpoint(
        self,
        lease: ShardLease,
        checkpoint: CheckpointRow,
        retained_max: u32,
    ) -> Result<Option<Vec<CheckpointRow>>, StoreError> {
        let request = CheckpointRequest { lease, checkpoint: Some(checkpoint), retained_max };
        self.store.writer.submit(Request::Checkpoint, Box::new(request)).await
    }

    /// Deletes all checkpoint records of a shard. Returns `false` without making changes if the lease was lost.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn clear_checkpoints(self, lease: ShardLease) -> Result<bool, StoreError> {
        let request = CheckpointRequest { lease, checkpoint: None, retained_max: 0 };
        let remaining = self.store.writer.submit(Request::Checkpoint, Box::new(request)).await?;
        Ok(remaining.is_some())
    }
}

impl RateLimits<'_> {
    /// Reserves requests under rate limits, and returns the reply to each reservation.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn reserve(self, reservations: Vec<RateReservation>) -> Result<Vec<BlockReply>, StoreError> {
        self.store.writer.submit(Request::ReserveRates, reservations).await
    }
}
