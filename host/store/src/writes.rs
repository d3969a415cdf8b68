//! The write methods of [`Store`], which submit requests to the writer.
//!
//! The modules for each subject (`work`, `messages` and so on) define the requests and apply them to a transaction. The
//! writer calls those modules, so they must not depend on it.

use crate::messages::feed::FeedSegment;
use crate::messages::sequencer::Sequence;
use crate::messages::transitions::{Cancel, Discard, OwnerRequest, Redrive, Reschedule, RescheduleTo, Resolve};
use crate::packs::install::{Activation, CHUNK_BYTES_MAX, Chunk, Installation};
use crate::shards::ShardRequest;
use crate::shards::checkpoints::{Change, CheckpointRequest};
use crate::shards::hosts::Heartbeat;
use crate::shards::service_windows::{self, ServiceWindow};
use crate::shards::withdrawals::{self, Withdraw};
use crate::work::contention::until_done;
use crate::work::drain::{ActionDrain, Drain};
use crate::work::enqueue::EncodedWebhook;
use crate::work::replay::Replay;
use crate::writer::Control;
use crate::writer::operation::{self, Apply};
use crate::{
    ActivateOutcome, Admission, AdmissionRequest, CancelOutcome, CheckpointRow, ClaimRequest, CoverageScan,
    DRAIN_ROWS_MAX, DrainProgress, DrainTarget, EnqueueOutcome, Finish, FinishOutcome, GateChange, InstallMode,
    InstallOutcome, Membership, OutcomeRecord, PurgePage, RateReservation, RedriveOutcome, Renewal, ReplayOutcome,
    RescheduleOutcome, Resolution, ResolveOutcome, ResourceChange, ResourceOutcome, RetentionCategory, RetentionCursor,
    SendOutcome, SendRequest, ShardId, ShardLease, Store, StoreError, Sweep, SweepCursor, Webhook,
};
use bytes::Bytes;
use forebay_core::model::failure;
use forebay_core::model::ids::{HostId, MessageId, WorkItemId};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::retention::RetentionPeriods;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::ClaimedWorkItem;
use sha2::{Digest, Sha256};
use std::time::Duration;

impl Store {
    /// Runs a rare write in a maintenance transaction. Frequent writes are batched instead (see `writer::requests`).
    pub(crate) async fn write<Q, A>(&self, request: Q, apply: Apply<Q, A>) -> Result<A, StoreError>
    where
        Q: Clone + Send + Sync + 'static,
        A: Send + 'static,
    {
        let output = self.writer.control(|reply| Control::Operation(operation::new(request, apply), reply)).await?;
        Ok(*output.downcast().expect("an operation returns the result of its function"))
    }

    /// Stores a webhook durably.
    ///
    /// # Errors
    ///
    /// Fails immediately with [`StoreError::Busy`] if the writer's queue is full.
    pub async fn enqueue(&self, webhook: Webhook) -> Result<EnqueueOutcome, StoreError> {
        until_done(EncodedWebhook::encode(webhook).await?, |attempt| self.writer.enqueue(attempt)).await
    }

    /// Stores messages that no flow emitted: all of them, or none. Concurrent calls share a transaction.
    ///
    /// The caller validates the tenant and the messages, and bounds their number and size.
    pub async fn send(&self, request: SendRequest) -> Result<SendOutcome, StoreError> {
        self.writer.control(|reply| Control::Send(request, reply)).await
    }

    /// Claims and leases eligible lane heads.
    ///
    /// Rows with an expired lease come first, then ready rows of the preferred classes, then other ready rows. Each
    /// tier is ordered by lane ordinal, `run_after`, creation time and id. A bounded number of due delayed rows is
    /// promoted to ready beforehand.
    ///
    /// # Errors
    ///
    /// After [`StoreError::Unknown`], rows may have been leased anyway. [`Store::find_claimed`] returns them.
    pub async fn claim(&self, request: ClaimRequest) -> Result<Vec<ClaimedWorkItem>, StoreError> {
        self.writer.control(|reply| Control::Claim(request, reply)).await
    }

    /// Extends leases and returns the items that the caller still owns. The caller must stop working on the others.
    pub async fn renew(&self, renewal: Renewal) -> Result<Vec<WorkItemId>, StoreError> {
        self.writer.control(|reply| Control::Renew(renewal, reply)).await
    }

    /// Finalizes an execution. Concurrent calls share a transaction.
    pub async fn finish(&self, finish: Finish) -> Result<FinishOutcome, StoreError> {
        until_done(finish, |attempt| self.writer.control(|reply| Control::Finish(attempt, reply))).await
    }

    /// Unblocks the lanes of a dead head (failed-head policy `block`). Returns `false` if the item is not such a head.
    pub async fn skip_dead(&self, id: WorkItemId) -> Result<bool, StoreError> {
        self.writer.control(|reply| Control::SkipDead(id, reply)).await
    }

    /// Replays finished WorkItems that have no child yet, in one transaction. The children join their lanes in the order of
    /// `batch`, which is also the order of the results.
    ///
    /// If a parent is a dead head, it is removed from its lanes. Otherwise it would block the child forever.
    pub async fn replay(&self, batch: Vec<Replay>) -> Result<Vec<ReplayOutcome>, StoreError> {
        self.writer.control(|reply| Control::Replay(batch, reply)).await
    }

    /// Drains the pending work of generation `from` to `target`.
    pub async fn drain_generation(
        &self,
        pack: &PackName,
        from: GenerationNumber,
        target: DrainTarget,
        now: Timestamp,
    ) -> Result<DrainProgress, StoreError> {
        let mut progress = DrainProgress::default();
        let mut after = i64::MIN;
        while progress.rows < DRAIN_ROWS_MAX {
            let rows = self.pending_after(pack, from, after).await?;
            let Some(last) = rows.last() else { break };
            after = *last;
            let drain = Drain { pack: pack.clone(), from, target, rows, now };
            progress.rows += self.writer.control(|reply| Control::Drain(drain, reply)).await?.0;
        }
        self.drain_actions(pack, from, target, now, &mut progress).await?;
        progress.remaining = self.count_unfinished(pack, from).await? + self.count_actions(pack, from).await?;
        Ok(progress)
    }

    async fn drain_actions(
        &self,
        pack: &PackName,
        from: GenerationNumber,
        target: DrainTarget,
        now: Timestamp,
        progress: &mut DrainProgress,
    ) -> Result<(), StoreError> {
        let mut after = i64::MIN;
        while progress.rows < DRAIN_ROWS_MAX {
            let actions = self.actions_after(pack, from, after).await?;
            let Some((last, _)) = actions.last() else { break };
            after = *last;
            let ids = actions.into_iter().map(|(_, id)| id).collect();
            let drain = ActionDrain { from, target, ids, now };
            progress.rows += self.writer.control(|reply| Control::DrainActions(drain, reply)).await?.0;
        }
        Ok(())
    }

    /// Checks the next few lanes that have blocked items and repairs the stuck ones. The cursor wraps around at the
    /// end.
    pub async fn sweep_lanes(&self, from: SweepCursor) -> Result<Sweep, StoreError> {
        let (mut sweep, suspects) = self.find_suspect_lanes(from).await?;
        if !suspects.is_empty() {
            sweep.repaired = self.writer.control(|reply| Control::Sweep(suspects, reply)).await?;
        }
        Ok(sweep)
    }

    /// Moves up to `rows_max` messages from a shard's outbox to its feed.
    pub(crate) async fn sequence(&self, shard: ShardId, rows_max: u32) -> Result<Option<FeedSegment>, StoreError> {
        self.writer.control(|reply| Control::Sequence(Sequence { shard, rows_max }, reply)).await
    }

    /// Performs Publish Admission, fenced by the shard's epoch. Returns one result per request, in order.
    pub async fn admit(
        &self,
        lease: ShardLease,
        requests: Vec<AdmissionRequest>,
        now: Timestamp,
    ) -> Result<Vec<Admission>, StoreError> {
        let request = OwnerRequest { lease, items: requests, now };
        self.writer.control(|reply| Control::Admit(request, reply)).await
    }

    /// Records Publish Outcomes, fenced by the shard's epoch and the attempt number. Returns whether each one was
    /// applied, in order.
    pub async fn record_outcomes(
        &self,
        lease: ShardLease,
        outcomes: Vec<OutcomeRecord>,
        now: Timestamp,
    ) -> Result<Vec<bool>, StoreError> {
        let request = OwnerRequest { lease, items: outcomes, now };
        self.writer.control(|reply| Control::Record(request, reply)).await
    }

    /// Marks messages as expired unless they are being published. Returns whether each one was expired, in order.
    pub async fn expire(
        &self,
        lease: ShardLease,
        requests: Vec<AdmissionRequest>,
        now: Timestamp,
    ) -> Result<Vec<bool>, StoreError> {
        let request = OwnerRequest { lease, items: requests, now };
        self.writer.control(|reply| Control::Expire(request, reply)).await
    }

    /// Cancels a message, unless it has been admitted or may already have been delivered.
    pub async fn cancel(&self, id: MessageId, now: Timestamp) -> Result<CancelOutcome, StoreError> {
        self.writer.control(|reply| Control::Cancel(Cancel { id, now }, reply)).await
    }

    pub(crate) async fn discard(&self, request: Discard) -> Result<(), StoreError> {
        self.writer.control(|reply| Control::Discard(request, reply)).await
    }

    /// Changes a message's due time, unless it has been admitted or may already have been delivered.
    pub async fn reschedule(&self, id: MessageId, due_at: Timestamp) -> Result<RescheduleOutcome, StoreError> {
        let request = Reschedule { id, to: RescheduleTo::At(due_at) };
        self.writer.control(|reply| Control::Reschedule(request, reply)).await
    }

    /// Like [`Store::reschedule`], but relative to the current time: the database's on a shared database, else `now`.
    pub async fn delay(&self, id: MessageId, delay: Duration, now: Timestamp) -> Result<RescheduleOutcome, StoreError> {
        let request = Reschedule { id, to: RescheduleTo::After { delay, now } };
        self.writer.control(|reply| Control::Reschedule(request, reply)).await
    }

    /// Makes dead messages due again. Returns one result per id, in order.
    pub async fn redrive(&self, ids: Vec<MessageId>, now: Timestamp) -> Result<Vec<RedriveOutcome>, StoreError> {
        self.writer.control(|reply| Control::Redrive(Redrive { ids, now }, reply)).await
    }

    /// Records an operator's resolution of an uncertain message.
    pub async fn resolve(
        &self,
        id: MessageId,
        resolution: Resolution,
        now: Timestamp,
    ) -> Result<ResolveOutcome, StoreError> {
        self.writer.control(|reply| Control::Resolve(Resolve { id, resolution, now }, reply)).await
    }

    /// Creates the tenants that do not exist yet.
    pub async fn ensure_tenants(&self, names: &[TenantName], now: Timestamp) -> Result<(), StoreError> {
        let names = names.to_vec();
        self.writer.control(|reply| Control::EnsureTenants((names, now), reply)).await
    }

    /// Installs a pack by storing its component, one chunk per transaction, and then the generation. Reinstalling the
    /// same digest returns the existing generation.
    ///
    /// A crash can leave orphaned chunks. A retry reuses them, or a later installation of any pack deletes them.
    pub async fn install_pack(
        &self,
        pack: &PackName,
        digest: [u8; 32],
        manifest: String,
        component: Bytes,
        mode: InstallMode,
        now: Timestamp,
    ) -> Result<InstallOutcome, StoreError> {
        let component_digest: [u8; 32] = Sha256::digest(&component).into();
        for (position, offset) in (0..).zip((0..component.len()).step_by(CHUNK_BYTES_MAX)) {
            let bytes = component.slice(offset..component.len().min(offset + CHUNK_BYTES_MAX));
            let chunk = Chunk { digest: component_digest, position, bytes, now };
            self.writer.control(|reply| Control::StoreChunk(chunk, reply)).await?;
        }
        let component_bytes = component.len() as u64;
        let pack = pack.clone();
        let installation = Installation { pack, digest, manifest, component_digest, component_bytes, mode, now };
        self.writer.control(|reply| Control::Install(installation, reply)).await
    }

    /// Sets the generation that new events of `pack` use, or deactivates the pack if `number` is `None`.
    ///
    /// If `expected` is set, the change only applies while that generation is active.
    pub async fn activate(
        &self,
        pack: &PackName,
        number: Option<GenerationNumber>,
        expected: Option<GenerationNumber>,
        now: Timestamp,
    ) -> Result<ActivateOutcome, StoreError> {
        let activation = Activation { pack: pack.clone(), number, expected, now };
        self.writer.control(|reply| Control::Activate(activation, reply)).await
    }

    /// Acquires a shard with a new epoch, even if `host` already owns it. Returns `None` if another host has an
    /// unexpired lease.
    pub async fn acquire_shard(
        &self,
        shard: ShardId,
        host: HostId,
        lease_duration: Duration,
        now: Timestamp,
    ) -> Result<Option<ShardLease>, StoreError> {
        let request = ShardRequest::Acquire { shard, host, lease_duration, now };
        self.writer.control(|reply| Control::Shard(request, reply)).await
    }

    /// Extends a lease. Returns `None` if it has been lost.
    pub async fn renew_shard(
        &self,
        lease: ShardLease,
        lease_duration: Duration,
        now: Timestamp,
    ) -> Result<Option<ShardLease>, StoreError> {
        let request = ShardRequest::Renew { lease, lease_duration, now };
        self.writer.control(|reply| Control::Shard(request, reply)).await
    }

    /// Releases a shard.
    pub async fn release_shard(&self, lease: ShardLease) -> Result<(), StoreError> {
        self.writer.control(|reply| Control::Shard(ShardRequest::Release { lease }, reply)).await?;
        Ok(())
    }

    /// Marks `host` as live for `duration`. Returns the membership, including `host`.
    pub async fn heartbeat(&self, host: HostId, duration: Duration, now: Timestamp) -> Result<Membership, StoreError> {
        let heartbeat = Heartbeat { host, duration, now };
        self.writer.control(|reply| Control::Heartbeat(heartbeat, reply)).await
    }

    /// Removes `host` from the membership, so that no more shards are placed on it.
    pub async fn leave(&self, host: HostId, now: Timestamp) -> Result<(), StoreError> {
        let heartbeat = Heartbeat { host, duration: Duration::ZERO, now };
        self.writer.control(|reply| Control::Heartbeat(heartbeat, reply)).await.map(drop)
    }

    /// Excludes `host` from the placement of `shard` for `duration`.
    pub async fn withdraw(
        &self,
        shard: ShardId,
        host: HostId,
        duration: Duration,
        reason: String,
        now: Timestamp,
    ) -> Result<(), StoreError> {
        let request = Withdraw { shard, host, duration, reason: failure::truncate_message(reason), now };
        self.write(request, |tx, request| Box::pin(withdrawals::apply(tx, request))).await
    }

    /// Records a checkpoint and prunes all but the shard's newest `retained_max`.
    ///
    /// Returns the retained checkpoints, newest first, or `None` without making changes if the lease was lost.
    pub async fn record_checkpoint(
        &self,
        lease: ShardLease,
        checkpoint: CheckpointRow,
        retained_max: u32,
    ) -> Result<Option<Vec<CheckpointRow>>, StoreError> {
        let request = CheckpointRequest { lease, change: Change::Record { checkpoint, retained_max } };
        self.writer.control(|reply| Control::Checkpoint(Box::new(request), reply)).await
    }

    /// Deletes all checkpoint records of a shard. Returns `false` without making changes if the lease was lost.
    pub async fn clear_checkpoints(&self, lease: ShardLease) -> Result<bool, StoreError> {
        let request = CheckpointRequest { lease, change: Change::Clear };
        let remaining = self.writer.control(|reply| Control::Checkpoint(Box::new(request), reply)).await?;
        Ok(remaining.is_some())
    }

    /// Stores service windows, and deletes those of the same shards that are a week older.
    pub async fn record_service_windows(&self, windows: Vec<ServiceWindow>) -> Result<(), StoreError> {
        self.write(windows, |tx, windows| Box::pin(service_windows::apply(tx, windows))).await
    }

    /// Sets a gate. Other hosts see the change within a second.
    pub async fn set_gate(&self, change: GateChange) -> Result<(), StoreError> {
        self.writer.control(|reply| Control::SetGate(change, reply)).await
    }

    /// Changes a resource.
    pub async fn change_resource(&self, change: ResourceChange) -> Result<ResourceOutcome, StoreError> {
        self.writer.control(|reply| Control::ChangeResource(change, reply)).await
    }

    /// Reserves requests under rate limits, and returns how long each reservation must wait before it is used.
    pub async fn reserve_rates(&self, reservations: Vec<RateReservation>) -> Result<Vec<Duration>, StoreError> {
        self.writer.control(|reply| Control::ReserveRates(reservations, reply)).await
    }

    /// Scans the next page of expired rows in `category` and deletes the unreferenced ones in one transaction.
    ///
    /// On a shared database, expiry is based on the earlier of `now` and the database's time.
    pub async fn purge(
        &self,
        category: RetentionCategory,
        policy: &RetentionPeriods,
        from: Option<RetentionCursor>,
        now: Timestamp,
    ) -> Result<PurgePage, StoreError> {
        let (mut page, request) = self.plan_purge(category, policy, from, now).await?;
        if let Some(request) = request {
            page.deleted = self.writer.control(|reply| Control::Purge(request, reply)).await?;
        }
        Ok(page)
    }

    /// Runs one bounded step of the coverage scan and rechecks known gaps. Returns the updated scan state.
    pub async fn scan_coverage(&self, scan: &CoverageScan) -> Result<CoverageScan, StoreError> {
        let (scan, watermark) = self.advance_coverage_scan(scan).await?;
        if let Some(watermark) = watermark {
            self.writer.control(|reply| Control::MarkCovered(watermark, reply)).await?;
        }
        Ok(scan)
    }
}
