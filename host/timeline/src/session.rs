//! The event loop for one period of shard ownership.
//!
//! The session claims a due message to hand it to the publisher, which admits it and then sends it. The clock is
//! *untrusted* just after a jump, and while it cannot be read precisely enough to tell what is due.
//!
//! A session is the only writer of the shard's index. Its work is divided into work classes, such as outcomes, the
//! feed, expiry, claiming and operator requests. Each [`Session::tick`] checks the lease and the clock, and then gives
//! the next class one *turn*, which is a bounded amount of work. When no class has work, the session sleeps until it is
//! notified or the next message is due.
//!
//! Each kind of work is a component that owns its timers and cursors. Components do not call each other or the
//! session, which lends them the [`Queues`] for one turn at a time.
//!
//! Invariants:
//! - Nothing is claimed while the clock is untrusted or the lease deadline has passed. Commands are still applied.
//! - A claim is written to the index before it reaches the publisher. An outcome is recorded in SQL before it reaches
//!   the index. The exception is a direct claim, for a flow's step that bypasses the queue (see `claims::direct`).
//! - Settlements and configuration changes that have arrived are applied before a new step is claimed.

mod audit;
mod backpressure;
mod catch_up;
mod checkpointer;
mod claim;
mod config;
mod end;
mod expiry;
mod inbox;
mod observer;
mod queues;
mod reconcile;
mod resolve;
mod session_lease;
mod sweep;
mod time;
mod view;
mod work;

use std::time::Duration;

pub(super) use checkpointer::Checkpointer;
pub(super) use config::LiveConfig;
pub(super) use end::SessionEnd;
use forebay_api::{RestoredFrom, ShardPressure, ShardView, WorkWait};
use forebay_core::lanes::{Amount, BlockReason, WorkClass, WorkScheduler};
use forebay_core::model::message::MessageEntry;
use forebay_core::model::time::Timestamp;
use forebay_platform::env;
use forebay_store::ShardLease;
pub(super) use inbox::Inbox;
pub(super) use session_lease::SessionLease;
use tokio_util::sync::CancellationToken;
pub(super) use work::plan;

use self::backpressure::Backpressure;
use self::catch_up::CatchUp;
use self::claim::Claimer;
use self::expiry::Expirer;
use self::observer::{Observer, REPORT_INTERVAL};
use self::queues::Queues;
use self::reconcile::Reconciler;
use self::resolve::Resolver;
use self::sweep::Sweep;
use self::view::{Inspection, QUERY_BATCH_MAX};
use self::work::record_bytes;
use super::clock::{ClockUntrusted, Interval, TrustedClock};
use super::context::ShardContext;
use super::database::IndexError;
use super::index::Index;
use super::metrics::ShardMetrics;
use super::request::{Audit, REQUESTS_MAX, ShardRequest};
use super::status::{BackpressureStatus, Repair, ShardStatus};
use forebay_publisher::{DIRECT_STEPS_MAX, Settlement};

/// An opened index and its source.
pub(super) struct RestoredIndex {
    pub index: Index,
    pub source: RestoredFrom,
}

/// Action to take after a tick.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NextAction {
    /// Tick again immediately.
    Tick,
    /// Sleep for at most this long.
    Wait(Duration),
}

/// The parts of a shard that outlive its sessions.
pub(super) struct SessionDeps<'s> {
    pub ctx: &'s ShardContext,
    pub status: &'s ShardStatus,
    pub metrics: &'s ShardMetrics,
}

/// Coordinates a shard's components while this host owns it.
pub(super) struct Session<'s> {
    ctx: &'s ShardContext,
    status: &'s ShardStatus,
    metrics: &'s ShardMetrics,

    // Inputs.
    lease: SessionLease,
    config: LiveConfig,
    inbox: Inbox,
    clock: TrustedClock,

    queues: Queues,
    /// Chooses the next work class.
    work: WorkScheduler,
    catch_up: CatchUp,
    backpressure: Backpressure,
    /// Reason why the entire shard is blocked, if any.
    blocked: Option<BlockReason>,
    /// Number of claims made so far.
    claimed: u64,

    // Components that take turns.
    claimer: Claimer<'s>,
    expirer: Expirer<'s>,
    resolver: Resolver<'s>,
    reconciler: Reconciler<'s>,
    sweep: Sweep,
    checkpointer: Checkpointer,
    inspection: Inspection,
    observer: Observer<'s>,
    /// Monotonic time at which the shard's own gauges are next updated.
    gauges_at: Duration,
}

impl<'s> Session<'s> {
    /// Creates a session and loads the index's lanes and claims. Call [`Self::recover`] before running it.
    pub(super) fn new(
        SessionDeps { ctx, status, metrics }: SessionDeps<'s>,
        lease: SessionLease,
        mut clock: TrustedClock,
        config: LiveConfig,
        restored: RestoredIndex,
        checkpointer: Checkpointer,
        inbox: Inbox,
    ) -> Result<Self, IndexError> {
        let queues = Queues::load(restored.index, &ctx.options, config.destinations(), clock.estimate())?;
        let shard = lease.lease().shard;
        let claimer = Claimer::new(shard, ctx, inbox.settlement_tx.clone());
        Ok(Self {
            ctx,
            status,
            metrics,
            lease,
            config,
            inbox,
            clock,
            queues,
            work: WorkScheduler::new(ctx.work),
            catch_up: CatchUp::new(restored.source),
            backpressure: Backpressure::default(),
            blocked: Some(BlockReason::Recovering),
            claimed: 0,
            claimer,
            expirer: Expirer::new(&ctx.store, metrics),
            resolver: Resolver::new(&ctx.store, &ctx.epochs),
            reconciler: Reconciler::new(&ctx.store, shard),
            sweep: Sweep::default(),
            checkpointer,
            inspection: Inspection::default(),
            observer: Observer::new(shard, metrics, &ctx.evidence),
            gauges_at: Duration::ZERO,
        })
    }

    /// Takes over the attempts that previous owners have left without an outcome, and writes this owner's epoch to the
    /// index.
    ///
    /// Such an attempt is *inherited*: it counts against its lane's limits and keeps its place in an ordered lane,
    /// because its host may still be sending it. If no host is, it is *recovered*, which records its outcome as
    /// uncertain.
    ///
    /// An index that was not closed cleanly `may_be_stale`, because outcomes are not in the feed. Each of its queues is
    /// then reconciled when it is about to be served.
    pub(super) async fn recover(&mut self, may_be_stale: bool) -> Result<(), SessionEnd> {
        let lease = self.lease.lease();
        if may_be_stale {
            self.reconciler.start(&mut self.queues, &self.ctx.env).await?;
        }
        let attempts = self.resolver.inherited_attempts(&self.queues.claims, lease, self.ctx.env.now()).await?;
        self.queues.apply(&attempts, None, self.config.destinations(), self.clock.estimate())?;
        // Each host's heartbeat lists the epochs under which it may still be sending. The heartbeat that first renews
        // this lease also reads those lists.
        self.lease.first_renewal().await?;
        while self.queues.claims.unresolved() > 0 {
            let unresolved_before = self.queues.claims.unresolved();
            let now = self.trusted_time().await?;
            self.resolver.resolve(&mut self.queues, self.config.destinations(), &mut self.clock, lease, now).await?;
            // The rest are still being sent, or the store has failed. They are polled while the session runs.
            if self.queues.claims.unresolved() == unresolved_before {
                break;
            }
        }
        Ok(self.queues.index.set_epoch(lease.epoch)?)
    }

    /// Waits until the clock is trusted, which is required for recovering a previous owner's attempts.
    async fn trusted_time(&mut self) -> Result<Interval, SessionEnd> {
        loop {
            if let Ok(time) = self.clock.read() {
                return Ok(time);
            }
            self.lease.current()?;
            tokio::select! {
                Ok(()) = self.config.woken() => {}
                () = env::sleep(self.ctx.options.poll) => {}
            }
        }
    }

    /// Runs until stopped or failed.
    pub(super) async fn run(mut self, stop: &CancellationToken) -> SessionEnd {
        let end = loop {
            if stop.is_cancelled() {
                break SessionEnd::Stopped;
            }
            match self.tick().await {
                Ok(next) => self.wait(next, stop).await,
                // Watchers also exit on shutdown, which is not a failure.
                Err(SessionEnd::TaskExited) if stop.is_cancelled() => break SessionEnd::Stopped,
                Err(end) => break end,
            }
        };
        self.status.set_active(false);
        *self.status.backpressure.lock() = BackpressureStatus::default();
        self.close(end).await
    }

    async fn tick(&mut self) -> Result<NextAction, SessionEnd> {
        let held = self.lease.current()?;
        if !self.lease.is_renewing() || self.inbox.pages.is_closed() || !self.config.is_live() {
            return Err(SessionEnd::TaskExited);
        }
        let monotonic = self.clock.monotonic();
        let time = self.clock.read();
        if self.clock.was_set_back() {
            // The ends of this session's circuit breaks and backoffs were computed while the clock was ahead, and would
            // now be much too late. A new session starts without them.
            self.status.request_repair(Repair::Restart);
        }
        let is_lease_valid = self.clock.monotonic() < held.deadline;
        self.backpressure.update(self.config.host_pressure(), &self.queues, self.ctx.options.claimed_max, monotonic)?;
        self.status.set_active(self.catch_up.is_done && time.is_ok() && is_lease_valid);
        // Claim only after loading the gates and the entire feed: a later feed row may hold a message that is ordered
        // before those already applied.
        let now = if is_lease_valid && self.is_up_to_date() { time.ok() } else { None };
        if let Some(now) = now {
            if let Some(at) = self.queues.schedule.next_growth_at() {
                self.claimer.timer.wake_by(at);
            }
            self.claimer.timer.wake_if_due(now.earliest);
            self.expirer.timer.wake_if_due(now.earliest);
        }
        // The waits of lanes are measured even while the lease has lapsed. The store is then failing, and that delay
        // should show in the measurements.
        let measured = if self.is_up_to_date() { time.ok() } else { None };
        self.observer.tick(&mut self.queues, &self.claimer.permits, measured);
        let next = match (self.next_class(now.is_some()), time) {
            (Some(class), _) => {
                self.run_turn(class, held.lease, now).await?;
                NextAction::Tick
            }
            (None, Err(ClockUntrusted::Stabilizing { until })) => NextAction::Wait(until.saturating_sub(monotonic)),
            (None, Ok(time)) if now.is_some() => NextAction::Wait(self.idle_timeout(time.earliest)),
            (None, Ok(_) | Err(ClockUntrusted::Uncertain)) => NextAction::Wait(self.ctx.options.poll),
        };
        // A pause that a flow has asked for also applies to other shards, which learn of it through SQL.
        for backoff in self.queues.schedule.take_new_backoffs() {
            self.ctx.publisher.store_backoff(backoff);
        }
        self.blocked = match time {
            Err(_) => Some(BlockReason::ClockUntrusted),
            Ok(_) if !(is_lease_valid && self.is_up_to_date()) => Some(BlockReason::Recovering),
            Ok(_) if self.claimer.is_at_capacity(&self.queues.claims, &self.backpressure.pressure, monotonic) => {
                Some(BlockReason::Capacity)
            }
            Ok(_) => None,
        };
        Ok(next)
    }

    /// Returns `true` once the feed has caught up and all lanes have their gates, which say whether an operator has
    /// paused or closed them.
    fn is_up_to_date(&self) -> bool {
        self.catch_up.is_done && self.config.gates_loaded
    }

    /// Returns the next class that has work. Claiming, expiry and sweeping run only if `may_publish` is set.
    fn next_class(&mut self, may_publish: bool) -> Option<WorkClass> {
        let monotonic = self.clock.monotonic();
        let needs_store =
            self.resolver.is_due(&self.queues.claims, &self.clock) || self.reconciler.is_due(&self.queues, monotonic);
        let control = self.config.has_changes() || needs_store;
        let outcomes = self.inbox.has_settlements() || !self.inbox.steps.is_empty();
        // During catch-up the feed is the only source of writes, so RocksDB's own throttling is sufficient.
        let can_apply_feed = !self.catch_up.is_done || self.backpressure.pressure.index_accepts_new();
        let feed = !self.inbox.pages.is_empty() && can_apply_feed;
        let expiry = may_publish && self.expirer.timer.is_ready(monotonic);
        let due = may_publish && self.claimer.timer.is_ready(monotonic);
        let gauges = self.observer.are_totals_due(monotonic) || monotonic >= self.gauges_at;
        let query = !self.inbox.requests.is_empty() || self.inspection.is_requested() || gauges;
        let lease = self.lease.has_changed();
        // The sweep frees the numbers of unused lanes for reuse. It waits for pending configuration changes, because
        // those refer to lanes and endpoints by number.
        let gc = may_publish && !self.config.has_changes() && self.sweep.is_due(&self.queues.index, monotonic);
        // A checkpoint copies the index to the object store for the next owner. The count of batches tells whether the
        // index has changed since the last one.
        let batches = self.queues.index.database().batches_written();
        let has_disk = self.backpressure.has_disk_for_checkpoints();
        let checkpoint = self.checkpointer.is_done()
            || (self.catch_up.is_done && self.checkpointer.should_start(batches, monotonic, has_disk));
        self.work.next(|class| match class {
            WorkClass::LeaseFence => lease,
            WorkClass::Gc => gc,
            WorkClass::OutcomeAndControl => outcomes || control,
            WorkClass::SourceApply => feed,
            WorkClass::Expiry => expiry,
            WorkClass::DueScheduler => due,
            WorkClass::Query => query,
            WorkClass::Checkpoint => checkpoint,
        })
    }

    /// Runs one turn of `class`. `now` must be `Some` for claiming, expiry and sweeping.
    ///
    /// A lease renewal or a feed page can make messages claimable or expirable, so those turns wake the timers. A
    /// control turn wakes them itself if it needs to.
    async fn run_turn(&mut self, class: WorkClass, lease: ShardLease, now: Option<Interval>) -> Result<(), SessionEnd> {
        let started_at = self.clock.monotonic();
        let amount = |records| Amount::from_records(records, record_bytes(class));
        let processed = match (class, now) {
            (WorkClass::LeaseFence, _) => {
                // Every tick already checks the lease, so the renewal only needs to be acknowledged.
                self.lease.mark_seen();
                self.wake_timers();
                amount(1)
            }
            (WorkClass::Gc, Some(now)) => {
                let destinations = self.config.destinations();
                let permits = &self.claimer.permits;
                amount(self.sweep.turn(&mut self.queues, destinations, permits, now, started_at)?)
            }
            (WorkClass::OutcomeAndControl, _) => amount(self.control_turn(lease, now).await?),
            (WorkClass::SourceApply, _) => {
                self.wake_timers();
                self.apply_next_page()?
            }
            (WorkClass::Expiry, Some(now)) => {
                amount(self.expirer.turn(&mut self.queues, self.config.destinations(), &self.clock, lease, now).await?)
            }
            (WorkClass::DueScheduler, Some(now)) => {
                // No request may start after this deadline, because another host could then consider this one dead, and
                // send the same message.
                let deadline = self.lease.send_deadline.clone();
                self.claimer.turn(&mut self.queues, &self.backpressure.pressure, lease, deadline, now)?
            }
            (WorkClass::Query, _) => amount(self.query_turn()?),
            (WorkClass::Checkpoint, _) => {
                self.checkpointer.turn(lease, self.queues.index.database(), self.metrics, started_at).await;
                amount(1)
            }
            (WorkClass::Expiry | WorkClass::DueScheduler | WorkClass::Gc, None) => {
                unreachable!("expiry, claiming and sweeping require a trusted time")
            }
        };
        if class == WorkClass::DueScheduler {
            self.claimed += processed.records as u64;
        }
        let is_within_budget = self.work.record_turn(class, processed);
        let elapsed = self.clock.monotonic().saturating_sub(started_at);
        if !is_within_budget || elapsed > self.ctx.work.share(class).turn_time {
            self.metrics.record_overrun(class);
        }
        Ok(())
    }

    /// Applies settlements and configuration changes and claims new steps, then resolves claims and reconciles queues if
    /// due.
    async fn control_turn(&mut self, lease: ShardLease, now: Option<Interval>) -> Result<usize, SessionEnd> {
        // A run that arrives later waits for the next turn, and thus for the settlements that arrived before it.
        let runs = self.inbox.steps.len();
        let mut records = self.apply_settlements()?;
        if self.config.has_changes() {
            records += self.config.turn(&mut self.queues, self.clock.estimate())?;
            self.recall_blocked();
            self.wake_timers();
        }
        records += self.claim_steps(runs, lease, now)?;
        if self.queues.schedule.has_work() {
            self.claimer.timer.wake_now();
        }
        if self.resolver.is_due(&self.queues.claims, &self.clock) {
            records += self.resolver.turn(&mut self.queues, self.config.destinations(), &mut self.clock, lease).await?;
            self.wake_timers();
        }
        if self.reconciler.is_due(&self.queues, self.clock.monotonic()) {
            records += self.reconciler.turn(&mut self.queues, self.config.destinations(), &mut self.clock).await?;
            self.wake_timers();
        }
        Ok(records)
    }

    /// Answers up to `runs` runs that wait for their new steps to be claimed, and returns the number of steps.
    ///
    /// Dropping a request refuses it, and its steps are then queued as messages. All are refused unless `now` is set.
    fn claim_steps(&mut self, runs: usize, lease: ShardLease, now: Option<Interval>) -> Result<usize, IndexError> {
        let mut arrived = Vec::new();
        let mut records = 0;
        while arrived.len() < runs
            && records < DIRECT_STEPS_MAX
            && let Some(request) = self.inbox.steps.take()
        {
            records += request.steps.len();
            arrived.push(request);
        }
        // A pending change may pause the step's lane, and the timer is deferred while the store fails to admit
        // messages.
        let may_claim = !self.config.has_changes() && !self.claimer.timer.is_deferred(self.clock.monotonic());
        if let Some(now) = now
            && may_claim
            && !arrived.is_empty()
        {
            let lease = (lease, &self.lease.send_deadline);
            let destinations = self.config.destinations();
            let pressure = &self.backpressure.pressure;
            self.claimed +=
                self.claimer.claim_steps(&mut self.queues, arrived, destinations, pressure, lease, now)? as u64;
        }
        Ok(records)
    }

    fn apply_settlements(&mut self) -> Result<usize, SessionEnd> {
        let settlements = self.inbox.take_settlements();
        if settlements.is_empty() {
            return Ok(0);
        }
        let now = self.clock.estimate();
        let summary =
            self.queues.update(now, |batch, schedule, claims| Ok(claims.settle(batch, schedule, &settlements, now)))?;
        self.recall_blocked();
        if !settlements.iter().all(Settlement::is_direct_success) {
            self.wake_timers();
        }
        if summary.has_stale {
            // The store has refused a claim because its message had changed, so the row must be read again. It was
            // probably cancelled and should not delay its successors, so that happens at once.
            self.resolver.wake();
        }
        // A direct claim has ended without a recorded outcome. It has no entry in the index, so its attempt must be
        // searched for in SQL.
        if summary.has_orphan {
            self.resolver.find_orphans();
        }
        self.claimer.record_settlements(&summary, self.clock.monotonic());
        // A claim is *fenced* if the store has refused it because another host owns the shard.
        if summary.fenced { Err(SessionEnd::Fenced) } else { Ok(settlements.len()) }
    }

    /// Takes back the claims of newly blocked endpoints from the publisher, unless admission has started.
    /// Their messages return to their queues, and lose no attempt.
    fn recall_blocked(&mut self) {
        let endpoints = self.queues.schedule.endpoints.take_pending_recalls();
        if endpoints.is_empty() {
            return;
        }
        self.ctx.publisher.recall(self.lease.lease(), |message| endpoints.contains(&message.endpoint()));
    }

    /// Applies the next feed page and returns its size.
    fn apply_next_page(&mut self) -> Result<Amount, SessionEnd> {
        let Some(page) = self.inbox.pages.take() else { return Ok(Amount::default()) };
        // Retention has deleted rows that the index has not seen, and which may have been cancellations. The next
        // session rebuilds the index.
        if page.has_gap {
            return Err(SessionEnd::Trimmed);
        }
        let amount = Amount { records: page.rows.len(), bytes: page.bytes() };
        self.metrics.set_applied_lag(page.lag + page.unsequenced);
        self.catch_up.record_page(&page);
        self.queues.apply(&page.rows, Some(page.through), self.config.destinations(), self.clock.estimate())?;
        Ok(amount)
    }

    /// Handles new requests and advances the reports. Returns the number of requests and lanes processed.
    fn query_turn(&mut self) -> Result<usize, IndexError> {
        let lease = self.lease.lease();
        let now = self.clock.estimate_interval();
        let mut budget = QUERY_BATCH_MAX - self.handle_requests(now)?;
        budget -= self.inspection.advance(&self.queues, lease.shard, self.blocked, now.earliest, budget);
        if self.inspection.is_complete {
            self.inspection.reply(&self.shard_view());
        }
        budget -= self.observer.advance_totals(&mut self.queues, self.blocked, &self.clock, now, budget)?;
        if now.at >= self.gauges_at {
            self.gauges_at = now.at + REPORT_INTERVAL;
            // This only borrows the gauges' timer. Claims that have waited too long for admission return to their
            // queues.
            self.ctx.publisher.recall_timed_out(lease);
            self.update_shard_gauges(now.earliest);
        }
        Ok(QUERY_BATCH_MAX - budget)
    }

    fn handle_requests(&mut self, now: Interval) -> Result<usize, IndexError> {
        let mut handled = 0;
        while handled < REQUESTS_MAX
            && let Some(request) = self.inbox.requests.take()
        {
            handled += 1;
            // Send errors are ignored because the caller may have timed out.
            match request {
                ShardRequest::Inspect(reply) if !self.inspection.has_started() => self.inspection.request(reply),
                // An inspection is already in progress. Wait for the next one, so that no view predates the request.
                ShardRequest::Inspect(reply) => {
                    self.inbox.requests.put_back(ShardRequest::Inspect(reply));
                    break;
                }
                ShardRequest::CloseCircuit(endpoint) => {
                    self.queues.schedule.endpoints.close_circuit(&endpoint, now.earliest);
                    self.wake_timers();
                }
                ShardRequest::Checkpoint(reply) => self.checkpointer.request(reply),
                ShardRequest::BlockReason(message, reply) => {
                    let _ = reply.send(view::block_reason(&mut self.queues, &message, self.blocked, now)?);
                }
                ShardRequest::Audit(rows, reply) => _ = reply.send(self.audit(&rows, now)?),
                ShardRequest::FindOrphans => self.resolver.find_orphans(),
            }
        }
        Ok(handled)
    }

    /// Answers the watchdog, which has found `rows` to be due in SQL, and wants to know whether the index has lost
    /// track of them.
    fn audit(&mut self, rows: &[MessageEntry], now: Interval) -> Result<Audit, IndexError> {
        // After the clock has jumped, and until the host knows which time is right, messages may wait for a reason that
        // neither the rows nor the lanes record. Verdicts would then be false alarms.
        let is_serving = matches!(self.blocked, None | Some(BlockReason::Capacity)) && now.jump_ms == 0;
        let verdicts = rows.iter().map(|row| audit::verdict(&mut self.queues, row, self.blocked, now.earliest));
        let verdicts = if is_serving { Some(verdicts.collect::<Result<_, _>>()?) } else { None };
        Ok(Audit {
            epoch: self.lease.lease().epoch,
            applied: self.queues.index.applied(),
            is_feed_paused: self.catch_up.is_done && !self.backpressure.pressure.index_accepts_new(),
            idle_after: (self.queues.claims.len() == 0).then_some(self.claimed),
            verdicts,
        })
    }

    fn update_shard_gauges(&self, now: Timestamp) {
        let claims = &self.queues.claims;
        let oldest = claims.oldest_unrecorded().map_or(Duration::ZERO, |since| now.since(since));
        let metrics = self.metrics;
        metrics.set_clock_untrusted(self.blocked == Some(BlockReason::ClockUntrusted));
        metrics.set_capacity(
            self.blocked == Some(BlockReason::Capacity),
            claims.unrecorded(),
            claims.inherited(),
            oldest,
        );
        *self.status.backpressure.lock() =
            BackpressureStatus { pressure: self.backpressure.pressure, blocked: self.blocked };
        metrics.set_pressure(&self.backpressure.pressure, &self.backpressure.stats);
        let newest = self.checkpointer.newest.as_ref();
        metrics.set_newest_checkpoint(newest.map(|row| (self.ctx.env.now().since(row.created_at), row.bytes)));
    }

    fn shard_view(&self) -> ShardView {
        let lanes = self.queues.index.lanes();
        ShardView {
            shard: self.lease.lease().shard,
            applied: self.queues.index.applied(),
            lag: self.catch_up.lag,
            pending: lanes.iter().map(|lane| lane.pending()).sum(),
            in_flight: self.queues.claims.len() as u64,
            lanes: lanes.iter().filter(|lane| !lane.is_vacant).count() as u64,
            blocked_by: self.blocked,
            pressure: self
                .backpressure
                .pressure
                .constrained()
                .map(|(resource, level)| ShardPressure { resource, level })
                .collect(),
            restored_from: self.catch_up.restored_from,
            rows_read: self.catch_up.rows_read + self.reconciler.rows_read,
            waits: WorkClass::ALL
                .map(|class| WorkWait {
                    class,
                    longest: self.work.longest_wait(class),
                    bound: self.work.plan().wait_bound(class),
                })
                .into(),
        }
    }

    /// Schedules immediate claim and expiry turns.
    fn wake_timers(&mut self) {
        self.claimer.timer.wake_now();
        self.expirer.timer.wake_now();
    }

    /// Returns the time until the next timer fires, or the poll interval if none is set.
    fn idle_timeout(&self, earliest: Timestamp) -> Duration {
        let monotonic = self.clock.monotonic();
        let delays = [&self.claimer.timer, &self.expirer.timer].map(|timer| timer.ready_in(earliest, monotonic));
        let resolve_in = self.resolver.due_in(&self.queues.claims, monotonic);
        delays.into_iter().flatten().chain(resolve_in).min().unwrap_or(self.ctx.options.poll)
    }

    async fn wait(&mut self, next: NextAction, stop: &CancellationToken) {
        let NextAction::Wait(delay) = next else {
            // Let other tasks on the runtime deliver work to the session.
            return tokio::task::yield_now().await;
        };
        let delay = delay.min(self.ctx.options.poll);
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = self.lease.changed() => {}
            () = self.inbox.recv_any() => {
                // A run's steps usually leave the queues as they are, and then need no turn for claiming or expiry.
                if self.inbox.has_settlements() || !self.inbox.steps.is_empty() {
                    return;
                }
            }
            () = self.config.changed() => {}
            () = self.claimer.permit_released() => {}
            () = env::sleep(delay) => {}
        }
        self.wake_timers();
    }

    /// Closes the index without waiting for the attempts in flight, which the next owner inherits.
    async fn close(mut self, mut end: SessionEnd) -> SessionEnd {
        // Leave claims that have not started admission to the next owner.
        self.ctx.publisher.recall(self.lease.lease(), |_| true);
        self.inbox.steps.close();
        self.claimer.cancel_waits();
        while matches!(end, SessionEnd::Stopped) && self.inbox.has_settlements() {
            if let Err(other) = self.apply_settlements() {
                end = other;
            }
        }
        self.checkpointer.shutdown().await;
        if matches!(end, SessionEnd::Stopped)
            && let Err(error) = self.queues.close()
        {
            tracing::warn!(%error, "failed to flush shard index; the WAL will be replayed on open");
        }
        end
    }
}

#[cfg(test)]
mod tests;
