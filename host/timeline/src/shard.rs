//! Lifecycle of a Delay Shard: acquire the lease, restore the index, run a session, release, repeat.
//!
//! ```text
//!   acquiring ──> restoring ──> running ──(stop)──> released
//!       ^             │            │
//!       └─────────────┴────────────┘ (store error, lease lost, index error)
//! ```
//!
//! A shard's RocksDB index is restored from the local disk, or else from a checkpoint in the object store, or else
//! rebuilt from the feed.
//!
//! A corrupt index is *quarantined*, which moves it aside. After repeated index errors, a host that shares its store
//! *withdraws* from the shard, so that another host can take it.
//!
//! A *placement*, which all hosts compute from their heartbeats, says which host should have the shard.
//!
//! Each shard runs on its own thread. RocksDB calls normally take microseconds but can block on a flush or compaction,
//! and such a stall must not delay other shards or intake. Store I/O and timers are still driven by the main tokio
//! runtime.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forebay_api::RestoredFrom;
use forebay_core::model::destination::Destinations;
use forebay_core::model::retry::Backoff;
use forebay_platform::env;
use forebay_store::{ShardId, ShardLease};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::actor_resources::ActorResources;
use super::checkpoint::CheckpointRejection;
use super::clock::TrustedClock;
use super::context::{ShardContext, Subscriptions};
use super::database::Database;
use super::directory::{self, STAGING_EXTENSION};
use super::feed::FeedReader;
use super::index::{FeedBounds, Index, Owner, RebuildReason};
use super::lease;
use super::metrics::ShardMetrics;
use super::placement::notice_period;
use super::quarantine;
use super::renewals::{HeldLease, LeaseState};
use super::session::{Checkpointer, Inbox, LiveConfig, RestoredIndex, Session, SessionDeps, SessionEnd, SessionLease};
use super::status::{Repair, ShardStatus};

/// Maximum number of checkpoints to try, newest first, before rebuilding from SQL.
const CHECKPOINT_ATTEMPTS_MAX: usize = 3;

/// Bounds of the restart backoff. A session that outlasts the maximum resets the failure state.
const RESTART_BACKOFF: Duration = Duration::from_millis(100);
const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(10);
/// Number of index errors, since the last reset, after which this host withdraws.
const INDEX_ERRORS_MAX: u32 = 5;
/// Time for which a withdrawal excludes this host from the shard's placement.
pub(super) const WITHDRAWAL_TTL: Duration = Duration::from_secs(600);

/// Per-shard state that persists across sessions.
pub(super) struct Shard {
    pub id: ShardId,
    /// Index directory.
    pub path: PathBuf,
    pub ctx: Arc<ShardContext>,
    pub subscriptions: Subscriptions,
    pub status: Arc<ShardStatus>,
    pub metrics: ShardMetrics,
    /// The lease and the tasks that must be cleaned up if the shard's thread (its *actor*) panics.
    pub resources: ActorResources,
    /// Whether SQL still records checkpoints of an unusable index, because discarding them has failed. They may have
    /// the same fault, so none is restored while this is set.
    has_suspect_checkpoints: AtomicBool,
}

/// State of the current run of failed sessions.
struct Failures {
    backoff: Backoff,
    index_errors: u32,
}

impl Failures {
    fn new() -> Self {
        Self { backoff: Backoff::new(RESTART_BACKOFF, RESTART_BACKOFF_MAX), index_errors: 0 }
    }
}

impl Shard {
    pub(super) fn new(id: ShardId, ctx: Arc<ShardContext>, subscriptions: Subscriptions) -> Self {
        Self {
            id,
            path: ctx.options.directory.join(directory::shard_name(id)),
            status: Arc::new(ShardStatus::new(id, ctx.store.clone())),
            metrics: ShardMetrics::new(id, Arc::clone(&ctx.reports)),
            ctx,
            subscriptions,
            resources: ActorResources::default(),
            has_suspect_checkpoints: AtomicBool::new(false),
        }
    }

    /// Acquires the shard and runs sessions in a loop until shutdown.
    pub(super) async fn run(&self) {
        let mut failures = Failures::new();
        while let Some((lease, clock)) = self.acquire().await {
            let started_at = self.ctx.env.clock.monotonic();
            let end = self.run_with_lease(lease, clock).await;
            if self.ctx.env.clock.monotonic() - started_at > RESTART_BACKOFF_MAX {
                failures = Failures::new();
            }
            self.metrics.record_exit(end.as_str());
            self.metrics.reset();
            if self.handle_session_end(end, lease, &mut failures).await {
                self.ctx.stop.run_until_cancelled(env::sleep(failures.backoff.next_delay())).await;
            }
            if self.ctx.stop.is_cancelled() {
                break;
            }
        }
    }

    /// Waits for the shard's lease, and returns it with a clock for the session. Returns `None` on shutdown.
    async fn acquire(&self) -> Option<(ShardLease, TrustedClock)> {
        let ctx = &self.ctx;
        let mut clock = TrustedClock::new(ctx.env.clone(), ctx.time.clone(), ctx.options.clock_uncertainty_max);
        let lease = tokio::select! {
            lease = lease::acquire(ctx, self.subscriptions.wake.clone(), self.id, &self.status) => lease?,
            // A session sends nothing until its clock has been stable for a while. That time can pass during this wait.
            never = clock.warm_up() => match never {},
        };
        Some((lease, clock))
    }

    /// Reports `end`, and releases or withdraws from the shard if it requires that. Returns `true` if the next session
    /// must wait for a backoff.
    async fn handle_session_end(&self, end: SessionEnd, lease: ShardLease, failures: &mut Failures) -> bool {
        let shard = self.id.0;
        match end {
            SessionEnd::Stopped => {
                self.release(lease).await;
                if !self.ctx.stop.is_cancelled() && !self.ctx.placement.is_local(self.id) {
                    tracing::info!(shard, "shard reassigned; lease released");
                }
                return false;
            }
            // A destination's ordering mode decides which queues its messages are in, so the index no longer fits.
            // Nothing has failed, here or in the next case, so the next session starts at once.
            SessionEnd::OrderingChanged => {
                tracing::warn!(
                    shard,
                    "ordering changed for a destination with indexed messages; rebuilding shard index"
                );
                self.release(lease).await;
                return false;
            }
            // The feed has a gap before rows that the index has yet to apply, as when retention has deleted some. The
            // index could therefore miss a cancellation.
            SessionEnd::Trimmed => {
                tracing::warn!(shard, "feed was trimmed past the applied position; rebuilding shard index");
                self.release(lease).await;
                return false;
            }
            SessionEnd::Index(error) => {
                // Attribute the upcoming rebuild to this error rather than to a missing index.
                let reason = if error.is_corruption() { RebuildReason::Corrupt } else { RebuildReason::Io };
                self.metrics.record_index_failure(reason);
                tracing::error!(shard, %error, "shard index failed; rebuilding");
                failures.index_errors += 1;
                let should_withdraw = failures.index_errors >= INDEX_ERRORS_MAX && self.ctx.store.is_shared();
                if should_withdraw && self.withdraw(Some(lease), &error.to_string()).await {
                    *failures = Failures::new();
                    return false;
                }
            }
            SessionEnd::Fenced => tracing::warn!(shard, "shard lease lost"),
            SessionEnd::TaskExited => tracing::error!(shard, "background task exited unexpectedly; restarting shard"),
            SessionEnd::Store(error) => tracing::warn!(shard, %error, "failed to restore shard"),
        }
        true
    }

    pub(super) async fn release(&self, lease: ShardLease) {
        if let Err(error) = self.ctx.store.shards().release(lease).await {
            tracing::warn!(shard = self.id.0, %error, "failed to release shard lease; it will expire");
        }
    }

    /// Records a withdrawal, releases the lease and waits a limited time for the shard to be reassigned.
    ///
    /// Returns `false` if the withdrawal could not be recorded.
    pub(super) async fn withdraw(&self, lease: Option<ShardLease>, reason: &str) -> bool {
        let ShardContext { host_id, store, env, placement, renewals, stop, .. } = &*self.ctx;
        if let Err(error) =
            store.shards().withdraw(self.id, *host_id, WITHDRAWAL_TTL, reason.to_owned(), env.now()).await
        {
            tracing::warn!(shard = self.id.0, %error, "failed to record shard withdrawal");
            return false;
        }
        self.metrics.record_withdrawal();
        tracing::error!(shard = self.id.0, reason, "cannot run shard on this host; withdrawing");
        if let Some(lease) = lease {
            self.release(lease).await;
        }
        // The placement is recomputed with each heartbeat.
        renewals.heartbeat_now.notify_one();
        // If every host has withdrawn, the shard stays assigned here. Retry after a timeout.
        tokio::select! {
            () = placement.clone().reassigned(self.id) => {}
            () = env::sleep(RESTART_BACKOFF_MAX) => {}
            () = stop.cancelled() => {}
        }
        true
    }

    /// Runs one session while renewing the lease. Stops the session if the shard is reassigned or needs repair.
    async fn run_with_lease(&self, lease: ShardLease, clock: TrustedClock) -> SessionEnd {
        self.resources.track_lease(lease);
        // While a heartbeat lists the epoch, later owners leave its open attempts to this host. This precedes the
        // renewal, so that every heartbeat that renews the lease also lists the epoch.
        let send_deadline = self.ctx.epochs.begin(lease.shard_epoch(), Arc::clone(&self.ctx.env.clock));
        // With a deadline of zero, the session sends nothing before the first renewal.
        let (lease_tx, lease_rx) = watch::channel(LeaseState::Held(HeldLease { lease, deadline: Duration::ZERO }));
        // Renewal continues until the session drops its receiver.
        let renewal = self.resources.tasks.track_future(lease::keep(Arc::clone(&self.ctx), lease_tx));
        let renewal_task = env::spawn("shard lease", renewal);
        let stop = self.ctx.stop.child_token();
        let reassigned = async {
            self.ctx.placement.clone().reassigned(self.id).await;
            // A flow's requests are preferably queued in a shard of its own host, so that the responses arrive where
            // the run is in memory. New ones now go to the host's other shards.
            self.ctx.store.shards().set_local(self.id, false);
            // The next owner learns of the change only with its next heartbeat, so this host serves the shard until
            // then.
            env::sleep(notice_period(self.ctx.options.lease)).await;
        };
        let interrupted = async {
            tokio::select! {
                () = reassigned => {}
                // The watchdog has found a stall, or the session has seen its clock go back.
                () = self.status.repair_requested() => {}
            }
        };
        let session = self.run_session(SessionLease::new(lease, lease_rx, send_deadline), clock, &stop);
        tokio::pin!(session);
        // It makes no difference here whether the session ended during its startup or later.
        let (Ok(end) | Err(end)) = tokio::select! {
            end = &mut session => end,
            () = interrupted => {
                stop.cancel();
                session.await
            }
        };
        match &end {
            SessionEnd::Index(error) if error.is_corruption() => self.quarantine(lease).await,
            SessionEnd::Index(_) => self.delete_index(),
            _ => {}
        }
        self.status.set_request_sender(None);
        if self.status.take_repair() == Some(Repair::Rebuild) {
            // The index disagrees with SQL, and so do the checkpoints that were made from it.
            self.clear_checkpoints(lease).await;
            self.delete_index();
        }
        let _ = renewal_task.await;
        end
    }

    /// Opens the index, recovers attempts without an outcome, and runs the session together with its feed reader.
    ///
    /// Returns an error if the session ended before it started to run.
    async fn run_session(
        &self,
        session_lease: SessionLease,
        clock: TrustedClock,
        stop: &CancellationToken,
    ) -> Result<SessionEnd, SessionEnd> {
        let ShardContext { store, checkpoints, options, env, .. } = &*self.ctx;
        let lease = session_lease.lease();
        let feed_end = store.messages().feed_end(self.id).await?;
        let trimmed = store.messages().feed_trimmed(self.id).await?;
        let feed = FeedBounds { trimmed, end: feed_end };
        // Use one snapshot of the destinations both to validate the index and to run the session.
        let config = LiveConfig::new(self.subscriptions.clone());
        let destinations = config.destinations();
        let mut restored = tokio::select! {
            restored = self.open_index(lease, destinations, feed) => restored?,
            () = stop.cancelled() => return Err(SessionEnd::Stopped),
        };
        // From now on, each change of the index stores a witness. `check_witness` uses it when the index is next
        // opened.
        restored.index.follow(store.rewinds().subscribe_witness());
        let restored_from = restored.source;
        // The outcomes of attempts are not in the feed. An index has them all only if it is built from SQL now, or was
        // closed cleanly by the owner just before. The session compares any other with SQL as it goes.
        let is_consistent = restored_from == RestoredFrom::Store || restored.index.is_clean();
        let cursor = restored.index.applied();
        let newest = store.shards().shard_checkpoints(self.id).await?.into_iter().next();
        let checkpointer = Checkpointer::new(
            Arc::clone(checkpoints),
            self.path.with_extension(STAGING_EXTENSION),
            newest,
            env.clock.monotonic(),
            self.resources.tasks.clone(),
        );
        let (inbox, pages, requests) = Inbox::new(options.claimed_max);
        // Lets runs ask this session for permits to send their requests without queueing them.
        self.status.permit_channel.connect(inbox.step_tx.clone());
        let deps = SessionDeps { ctx: &self.ctx, status: &self.status, metrics: &self.metrics };
        let mut session = Session::new(deps, session_lease, clock, config, restored, checkpointer, inbox)?;
        self.status.set_request_sender(Some(requests));
        // Recovery may wait for the clock to become stable, so it must be cancellable.
        tokio::select! {
            result = session.recover(!is_consistent) => result?,
            () = stop.cancelled() => return Err(SessionEnd::Stopped),
        }
        // An empty index needs only the unfinished messages among the rows that exist so far.
        let rebuild_through = if restored_from == RestoredFrom::Store { feed_end } else { 0 };
        let reader = FeedReader { store: store.clone(), shard: self.id, cursor, rebuild_through };
        let reader_task = env::spawn("shard feed", self.resources.tasks.track_future(reader.run(pages)));
        let end = session.run(stop).await;
        self.status.set_request_sender(None);
        let _ = reader_task.await;
        Ok(end)
    }

    async fn open_index(
        &self,
        lease: ShardLease,
        destinations: &Destinations,
        feed: FeedBounds,
    ) -> Result<RestoredIndex, SessionEnd> {
        let owner = Owner { shard: self.id, epoch: lease.epoch };
        let open_local = || self.open_validated(owner, destinations, feed);
        // Feed position of a valid local index that is skipped in favor of a newer checkpoint.
        let mut local_applied = None;
        let reason = match self.check_witness(open_local()).await? {
            Ok(index) => {
                if self.is_newest(&index, owner).await? {
                    return Ok(RestoredIndex { index, source: RestoredFrom::Local });
                }
                local_applied = Some(index.applied());
                RebuildReason::EpochMismatch
            }
            Err(reason) => reason,
        };
        if reason == RebuildReason::Corrupt {
            self.quarantine(lease).await;
        }
        if self.has_suspect_checkpoints.load(Ordering::Relaxed) {
            self.clear_checkpoints(lease).await;
        }
        // An empty feed, as on first start, has nothing to restore.
        if feed.end > 0 {
            self.metrics.record_rebuild(reason);
            let reason = reason.as_str();
            tracing::warn!(
                shard = self.id.0,
                reason,
                feed_end = feed.end,
                "local shard index is missing or unusable; restoring"
            );
            if let Some(index) = self.open_checkpoint(owner, destinations, feed).await? {
                self.metrics.record_restore(RestoredFrom::Checkpoint);
                return Ok(RestoredIndex { index, source: RestoredFrom::Checkpoint });
            }
            // No checkpoint was usable. Fall back to the older local index if it is still there.
            if local_applied.is_some()
                && let Ok(index) = open_local()
                && Some(index.applied()) == local_applied
            {
                return Ok(RestoredIndex { index, source: RestoredFrom::Local });
            }
            self.metrics.record_restore(RestoredFrom::Store);
        }
        let index = Index::create(&self.path, &self.ctx.memory, owner)?;
        Ok(RestoredIndex { index, source: RestoredFrom::Store })
    }

    /// Opens the local index and checks it against the current ordering modes.
    fn open_validated(
        &self,
        owner: Owner,
        destinations: &Destinations,
        feed: FeedBounds,
    ) -> Result<Index, RebuildReason> {
        let index = Index::open(&self.path, &self.ctx.memory, owner, feed)?;
        if index.has_ordering_conflict(destinations)? { Err(RebuildReason::OrderingChanged) } else { Ok(index) }
    }

    /// Rejects a local index that was derived from commits which the database has lost.
    ///
    /// That happens in a rewind.
    ///
    /// The index's *witness* identifies those commits. A checkpoint needs no such check, because the commit that
    /// recorded it is later than those that it was derived from, and would have been lost with them.
    async fn check_witness(
        &self,
        local: Result<Index, RebuildReason>,
    ) -> Result<Result<Index, RebuildReason>, SessionEnd> {
        let witness = match &local {
            Ok(index) => index.witness()?,
            // The index is unusable anyway, but it may be the only evidence of the rewind.
            Err(RebuildReason::AheadOfStore | RebuildReason::EpochMismatch) => {
                Index::witness_at(&self.path, &self.ctx.memory)?
            }
            Err(_) => None,
        };
        let Some(witness) = witness else { return Ok(local) };
        let is_valid = self.ctx.store.rewinds().contains(&witness).await?;
        Ok(if is_valid { local } else { Err(RebuildReason::Rewound) })
    }

    /// Returns `true` if no checkpoint is ahead of `index`. Only an intervening owner could have created one.
    async fn is_newest(&self, index: &Index, owner: Owner) -> Result<bool, SessionEnd> {
        if index.is_from_previous_epoch(owner.epoch) {
            return Ok(true);
        }
        let newest = self.ctx.store.shards().shard_checkpoints(self.id).await?.into_iter().next();
        Ok(newest.is_none_or(|row| row.applied <= index.applied()))
    }

    /// Downloads and opens the newest usable checkpoint.
    async fn open_checkpoint(
        &self,
        owner: Owner,
        destinations: &Destinations,
        feed: FeedBounds,
    ) -> Result<Option<Index>, SessionEnd> {
        if self.has_suspect_checkpoints.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let rows = self.ctx.store.shards().shard_checkpoints(self.id).await?;
        for row in rows.iter().take(CHECKPOINT_ATTEMPTS_MAX) {
            let result = if row.applied < feed.trimmed {
                // The feed no longer has all the rows that follow this checkpoint, so the index would fail validation.
                // Skip the download.
                Err(CheckpointRejection::Trimmed)
            } else {
                self.ctx.checkpoints.fetch(row, &self.path).await
            };
            let rejection = match result {
                Ok(()) => match self.open_validated(owner, destinations, feed) {
                    Ok(index) if index.applied() >= row.applied => {
                        let applied = index.applied();
                        tracing::info!(shard = self.id.0, applied, bytes = row.bytes, "shard restored from checkpoint");
                        return Ok(Some(index));
                    }
                    Ok(_behind_recorded_position) => CheckpointRejection::Corrupt.as_str(),
                    Err(reason) => reason.as_str(),
                },
                Err(rejection) => rejection.as_str(),
            };
            self.metrics.record_checkpoint_rejection(rejection);
            let epoch = row.epoch;
            let number = row.number;
            tracing::error!(shard = self.id.0, epoch, number, reason = rejection, "shard checkpoint rejected");
        }
        Ok(None)
    }

    fn delete_index(&self) {
        if let Err(error) = Database::destroy(&self.path) {
            tracing::error!(shard = self.id.0, %error, "failed to delete unusable shard index");
        }
    }

    /// Discards the checkpoints of an unusable index.
    ///
    /// Call this before removing that index. After a crash in between, a missing index would be restored from them.
    async fn clear_checkpoints(&self, lease: ShardLease) {
        let result = self.ctx.store.shards().clear_checkpoints(lease).await;
        self.has_suspect_checkpoints.store(!matches!(result, Ok(true)), Ordering::Relaxed);
        if let Err(error) = result {
            tracing::warn!(shard = self.id.0, %error, "failed to invalidate checkpoints of unusable shard index");
        }
    }

    /// Quarantines a corrupt index and invalidates the shard's checkpoints, which may contain the same corruption.
    ///
    /// The next index is therefore rebuilt from SQL.
    async fn quarantine(&self, lease: ShardLease) {
        self.clear_checkpoints(lease).await;
        match quarantine::quarantine_index(self.id, &self.path, lease.epoch) {
            Ok(None) => {}
            Ok(Some(path)) => {
                self.metrics.record_quarantine();
                let path = path.display();
                tracing::error!(shard = self.id.0, %path, "corrupt shard index quarantined");
            }
            Err(error) => tracing::error!(shard = self.id.0, %error, "failed to quarantine corrupt shard index"),
        }
    }
}
