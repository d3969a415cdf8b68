//! A pack's executors, which take claimed rows through loading (`loader`), running (`runner`) and recording (`finish`).
//!
//! A *slot* is the right to execute one flow at a time.
//!
//! The pack's scheduler calls [`Executors::dispatch`] with the queue rows that it has claimed. A slot can then take on
//! further work without a claim, in three ways. In a *streak*, it executes the *followers* of its row in the same
//! ordering lane, and commits them together. In a *handoff*, the row's commit also claims the next row of the same
//! source. In a *continuation*, a resident run goes on when the response to a step arrives.
//!
//! Most bodies are small and memory is usually available. On the fast path, each row reserves enough for a small body
//! and one query loads all their Events. For rows that are larger or got no permit, the sizes are queried first and the
//! rows wait for memory.
//!
//! The rows of a batch queue for permits together, in claim order, so a later batch cannot interleave. Each tenant
//! waits only for its own share of the memory. A waiting row is treated like a running one: its lease is renewed, and it is
//! released on shutdown.

use std::iter;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use forebay_core::lanes::{Layout, Shape};
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::ids::{EventId, LeaseToken};
use forebay_core::model::names::PackName;
use forebay_core::model::pack::{Coalescing, FailedHeadPolicy, GenerationNumber};
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_platform::env::{self, Env};
use forebay_platform::semaphore::FairSemaphore;
use forebay_platform::trace::Operation;
use forebay_publisher::{Answer, StepLanes};
use forebay_store::{Disposition, SuccessorLease, TenantShares};
use forebay_tenants::ResourceCache;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use parking_lot::RwLock;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

use super::catalog::Generations;
use super::finish::{Authority, Committed, RecordResult, Recorder, commit_delay_max};
use super::heartbeat::WorkLeaseRenewer;
use super::input::Input;
use super::journal::StoredJournal;
use super::leases::LeaseTable;
use super::live_run::{LiveRun, Residents};
use super::loader::{InputLoader, Inputs, LoadError, SMALL_BODY_BYTES, journal_memory, size_hint};
use super::metrics::{DrainProgress, ExecutorMetrics, StageTimes, Tally};
use super::occupancy::Occupancy;
use super::reads::{BatchReader, ReadBatcher, ReadTransport};
use super::residents::{Continue, Resident, ResidentGuard};
use super::row::{ClaimTimes, ClaimedRow};
use super::runner::{Entry, Executed, ExecutionRight, FlowRunner};
use super::slots::{Reservation, Slots};
use super::streak::{FOLLOWER_TIME_MAX, StreakLoader};
use super::{ExecuteOptions, SLOTS_SAFE_MAX, continuation, outcome, span};
use crate::service::WorkItemService;

/// Maximum consecutive handoffs within one slot, so that a busy source cannot monopolize it.
const HANDOFFS_MAX: u32 = 16;
/// Time that a drain, which is the shutdown of these executors, waits for rows to be released after it has cancelled
/// their executions.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Dependencies of [`Executors`].
pub struct ExecutorDeps {
    /// The pack to execute.
    pub pack: PackName,
    /// Executor configuration.
    pub options: ExecuteOptions,
    /// The service that rows are claimed through, Events are loaded from and outcomes are written to.
    pub service: WorkItemService,
    /// The loaded generations.
    pub generations: Generations,
    /// Clock and entropy source.
    pub env: Env,
    /// Transport for batch reads.
    pub transport: Arc<dyn ReadTransport>,
    /// Source of the seed keys, from which the random values of runs derive, and of each tenant's settings and
    /// subscribers.
    pub resources: Arc<ResourceCache>,
    /// Where runs stay while they wait for steps.
    pub residents: Residents,
    /// The queues of outgoing requests, which may let a run's new requests be sent without being queued.
    pub lanes: StepLanes,
    /// Tokio runtime for executions, separate from the one that runs intake and the timeline.
    pub runtime: Handle,
}

/// The executors of one pack. Clones share state.
#[derive(Clone)]
pub struct Executors {
    shared: Arc<Shared>,
}

struct Shared {
    deps: Arc<ExecutorDeps>,
    slots: Slots,
    /// How the tenants share the slots of each shape.
    shares: [TenantShares; Shape::COUNT],
    overdraft_shares: TenantShares,
    /// Memory for loaded bodies, in bytes.
    body_budget: Arc<FairSemaphore>,
    leases: LeaseTable,
    inputs: InputLoader,
    streaks: StreakLoader,
    runner: FlowRunner,
    recorder: Recorder,
    /// Whether the latest new run suspended. The next one is expected to do the same.
    expects_suspension: AtomicBool,
    /// See [`Executors::set_limiter`].
    limiter: RwLock<Box<dyn Fn() -> u32 + Send + Sync>>,
    metrics: ExecutorMetrics,
    batch_reader: Arc<BatchReader>,
    /// Cancelled when a drain starts. Disables handoffs, streaks and continuations.
    draining: CancellationToken,
    /// Cancelled when a drain times out. Aborts executions and releases their rows.
    release: CancellationToken,
}

/// What was measured of one item of a streak. It is reported once the commit has ended.
struct Measured {
    event: EventId,
    times: StageTimes,
    span: Operation,
    log_span: Span,
}

/// The claim of a row's successor, which is sent with the row's commit. The times are those of [`ClaimTimes`].
struct Handoff {
    lease: SuccessorLease,
    sent: Duration,
    sent_at: Timestamp,
}

impl Executors {
    /// Creates executors with all slots free.
    pub fn new(deps: ExecutorDeps) -> Self {
        let slots = deps.options.slots.max(1);
        if slots > SLOTS_SAFE_MAX {
            tracing::warn!(
                pack = %deps.pack,
                slots,
                safe_max = SLOTS_SAFE_MAX,
                "unsafe configuration: inbound.workers_per_pack exceeds the known safe maximum; using it anyway"
            );
        }
        let metrics = ExecutorMetrics::new(&deps.pack);
        metrics.progress.record_progress(deps.env.clock.monotonic());
        let draining = CancellationToken::new();
        let release = CancellationToken::new();
        let tenants = deps.options.tenants.clone();
        // Overdraft slots are extra ones, for tenants below their share while others occupy all regular slots. There
        // are none if the operator has set the number of slots.
        let overdraft_slots = if deps.options.are_slots_exact { 0 } else { slots };
        let slots = Slots::new(slots, overdraft_slots, tenants.clone());
        let body_budget = FairSemaphore::new(deps.options.bodies_bytes_max, tenants.clone());
        let overdraft_shares = TenantShares::new(&tenants).with_limit(slots.room());
        let shares = Shape::ALL.map(|_| TenantShares::new(&tenants));
        let batch_reader =
            Arc::new(BatchReader::new(&deps.pack, Arc::clone(&deps.transport), tenants, deps.env.clone()));
        let deps = Arc::new(deps);
        let runner = FlowRunner {
            deps: Arc::clone(&deps),
            occupancy: Occupancy::new(&deps.options),
            metrics: metrics.clone(),
            release: release.clone(),
        };
        Self {
            shared: Arc::new_cyclic(|shared| Shared {
                slots: slots.clone(),
                shares,
                overdraft_shares,
                body_budget,
                leases: LeaseTable::default(),
                inputs: InputLoader { deps: Arc::clone(&deps) },
                streaks: StreakLoader::new(),
                runner,
                recorder: Recorder {
                    deps: Arc::clone(&deps),
                    metrics: metrics.clone(),
                    slots,
                    continue_run: continue_run(Weak::clone(shared)),
                },
                expects_suspension: AtomicBool::new(false),
                limiter: RwLock::new(Box::new(|| 1)),
                metrics,
                batch_reader,
                draining,
                release,
                deps,
            }),
        }
    }

    /// Returns the pack's name.
    pub fn pack(&self) -> &PackName {
        &self.shared.deps.pack
    }

    /// Returns the service through which the pool reaches the queue.
    pub fn service(&self) -> &WorkItemService {
        &self.shared.deps.service
    }

    /// Returns the slots, which a scheduler reserves before it claims.
    pub fn slots(&self) -> &Slots {
        &self.shared.slots
    }

    /// Returns the current division of slots into shapes, based on the classes that loaded generations admit.
    ///
    /// Some slots are set aside for urgent or for bulk work, so that neither kind can starve the other.
    pub fn layout(&self) -> Layout {
        let deps = &self.shared.deps;
        Layout::new(deps.options.profile, self.slots().total(), deps.generations.queue_classes(&deps.pack))
    }

    /// Returns the state that divides the slots of `shape` between tenants.
    pub fn shares(&self, shape: Shape) -> TenantShares {
        self.shared.shares[shape.index()].clone()
    }

    /// Returns the generations whose runs can be executed: the loaded ones, or none while a seed key is missing.
    ///
    /// Without its seed key, a run could not draw the same random values on every host.
    pub fn generations(&self) -> Vec<GenerationNumber> {
        if !self.shared.deps.resources.has_seed_keys() {
            return Vec::new();
        }
        self.shared.deps.generations.numbers(&self.shared.deps.pack)
    }

    /// Returns `true` if no generation of the pack is loaded.
    pub fn is_unloaded(&self) -> bool {
        self.shared.deps.generations.numbers(&self.shared.deps.pack).is_empty()
    }

    /// Returns the lease duration for claimed rows.
    pub fn lease_duration(&self) -> Duration {
        self.shared.deps.options.lease
    }

    /// Returns the counters that show whether the queue is draining.
    pub fn progress(&self) -> &Arc<DrainProgress> {
        &self.shared.metrics.progress
    }

    /// Returns the state that confines a claim for overdraft slots to tenants below their share.
    ///
    /// Overdraft slots are extra ones, for such tenants to use while other tenants occupy all regular slots.
    pub fn overdraft_shares(&self) -> &TenantShares {
        &self.shared.overdraft_shares
    }

    /// Sets the function that returns how many further rows an occupied slot may take on at this moment.
    ///
    /// It bounds the length of streaks, and a result of 0 also prevents handoffs and continuations. Until it is set, a
    /// slot takes one row at a time.
    pub fn set_limiter(&self, limiter: impl Fn() -> u32 + Send + Sync + 'static) {
        *self.shared.limiter.write() = Box::new(limiter);
    }

    /// Sets the drain budget. The scheduler applies it to claims, and this extends it to the runs that continue without
    /// a claim. `denials` counts the runs that have to wait for it.
    pub fn set_budget(&self, rows: Option<NonZeroU32>, denials: metrics::Counter) {
        self.shared.runner.occupancy.set_budget(rows, denials);
    }

    /// Creates the lease renewer for these executors. Exactly one must be running.
    pub fn lease_renewer(&self) -> WorkLeaseRenewer {
        WorkLeaseRenewer {
            leases: self.shared.leases.clone(),
            store: self.shared.deps.service.repository.clone(),
            env: self.shared.deps.env.clone(),
            metrics: self.shared.metrics.clone(),
            lease_duration: self.lease_duration(),
        }
    }

    /// Starts executing `claimed` in the reserved slots and releases any unused slots. Does not block.
    pub fn dispatch(&self, claimed: Vec<ClaimedWorkItem>, mut slots: Reservation, claim: ClaimTimes) {
        if claimed.is_empty() {
            return;
        }
        let expires_at = claim.sent + self.lease_duration();
        let mut rows = Vec::with_capacity(claimed.len());
        for item in claimed {
            let lease = self.shared.leases.register(&item, expires_at);
            let slot = slots.take_one(&item.tenant);
            rows.push(ClaimedRow::new(item, claim, lease, slot, &self.shared.metrics));
        }
        let ExecutorDeps { runtime, residents, .. } = &*self.shared.deps;
        let mut to_load = Vec::with_capacity(rows.len());
        for row in rows {
            // Only a run that has suspended before has a journal. If its guest is still in memory, nothing needs to be
            // loaded.
            if row.item.journal_bytes > 0
                && let Some(resident) = residents.0.get(row.item.id)
            {
                let span = self.shared.runner.log_span(&row.item);
                let execution = Arc::clone(&self.shared).resume(row, resident);
                drop(env::spawn_on(runtime, "executor", execution.instrument(span)));
            } else {
                to_load.push(row);
            }
        }
        if !to_load.is_empty() {
            env::spawn_on(runtime, "executor batch", Arc::clone(&self.shared).start(to_load));
        }
    }

    /// Waits until no row is in flight.
    pub async fn idle(&self) {
        self.shared.slots.wait_idle().await;
    }

    /// Waits up to `grace` for in-flight rows to finish, then releases the rest.
    ///
    /// The caller must have stopped dispatching.
    pub async fn drain(&self, grace: Duration) {
        self.shared.draining.cancel();
        if timeout(grace, self.idle()).await.is_ok() {
            return;
        }
        self.shared.release.cancel();
        if timeout(RELEASE_TIMEOUT, self.idle()).await.is_err() {
            tracing::warn!(pack = %self.pack(), "timed out releasing rows; they will be reclaimed after lease expiry");
        }
    }
}

/// Returns the function that continues a resident run of these executors, unless they have stopped taking on work.
fn continue_run(shared: Weak<Shared>) -> Continue<LiveRun> {
    Arc::new(move |resident| {
        let Some(shared) = shared.upgrade().filter(|shared| shared.may_continue()) else {
            return resident.take_answers().into_iter().for_each(Answer::record_without_run);
        };
        env::spawn_on(&shared.deps.runtime.clone(), "continuation", async move {
            continuation::run(&shared.runner, &shared.recorder, resident).await;
        });
    })
}

impl Shared {
    /// Executes a row from where its resident guest waits. If that guest is of no use, a new one is started, and
    /// catches up by replaying the journal.
    async fn resume(self: Arc<Self>, row: ClaimedRow, resident: Arc<Resident<LiveRun>>) {
        let mut guard = tokio::select! {
            biased;
            () = row.lease.lost() => return,
            () = self.release.cancelled() => return self.release_rows(vec![row]).await,
            guard = resident.lock() => guard,
        };
        // This execution may have to wait for a slot, and responses must not stay unrecorded for that long. The
        // publisher therefore records them itself, instead of offering them to the run.
        resident.refuse_answers();
        let journal = StoredJournal::new(self.deps.service.repository.clone(), row.item.id);
        if let Some(mut run) = guard.run.take()
            && run.catch_up(&row.item, &journal, self.deps.env.now()).await
        {
            self.metrics.resumed_by_claim.increment(1);
            return self.execute(row, run.input, Entry::Resident(run.execution), Some(guard)).await;
        }
        tracing::trace!("a resident run is out of date, and is replayed");
        drop(guard);
        self.start_one(row).await;
    }

    /// Starts an execution for each row, as memory for its body becomes free.
    async fn start(self: Arc<Self>, rows: Vec<ClaimedRow>) {
        // On SQLite, a claim returns before it is durable, but no request may be sent for a claim that a crash could
        // undo. Steps and messages are sent only after a later commit. A batch read is not, so it has to wait here. A
        // handoff's claim is durable already.
        let may_read = rows.iter().any(|row| row.handoffs == 0 && self.has_readers(&row.item));
        if may_read && self.deps.service.repository.leases().sync_claims().await.is_err() {
            return self.release_rows(rows).await;
        }
        let rows = self.start_small(rows).await;
        if rows.is_empty() {
            return;
        }
        let Ok(sizes) = self.inputs.sizes(&items(&rows)).await else {
            return self.release_rows(rows).await;
        };
        let count = rows.len();
        let acquisitions: FuturesUnordered<_> =
            rows.into_iter().zip(sizes).map(|(row, bytes)| self.acquire_body_permit(bytes, row)).collect();
        let mut chunks = acquisitions.ready_chunks(count);
        while let Some(rows) = chunks.next().await {
            let (ready, interrupted): (Vec<_>, Vec<_>) =
                rows.into_iter().flatten().partition(|row| row.body_permit.is_some());
            self.release_rows(interrupted).await;
            self.load(ready).await;
        }
    }

    /// Starts the rows that have a small body and get a permit immediately. Returns the remaining rows.
    async fn start_small(self: &Arc<Self>, rows: Vec<ClaimedRow>) -> Vec<ClaimedRow> {
        let mut ready = Vec::new();
        let mut remaining = Vec::new();
        for row in rows {
            let tenant = Some(&row.item.tenant);
            match size_hint(&row.item).and_then(|bytes| self.body_budget.try_acquire(tenant, bytes)) {
                Some(permit) => ready.push(ClaimedRow { body_permit: Some(permit), ..row }),
                None => remaining.push(row),
            }
        }
        if ready.is_empty() {
            return remaining;
        }
        let inputs = self.inputs.load_small(&items(&ready), SMALL_BODY_BYTES).await;
        // A body that has turned out to be larger was not loaded. Its row gives its permit back, and takes the slow
        // path.
        let (mut small, large): (Vec<ClaimedRow>, Vec<ClaimedRow>) =
            ready.into_iter().partition(|row| inputs.body_bytes(&row.item).is_some());
        for row in &mut small {
            let bytes = inputs.body_bytes(&row.item).unwrap_or(0) + journal_memory(&row.item);
            if let Some(permit) = &mut row.body_permit {
                permit.shrink_to(bytes);
            }
        }
        self.execute_all(small, inputs);
        large.into_iter().map(|row| ClaimedRow { body_permit: None, ..row }).chain(remaining).collect()
    }

    /// Returns the row with its permit, or without one if the host is shutting down and the row must be released.
    ///
    /// Returns `None` if the lease was lost during the wait, so that nothing may be recorded.
    async fn acquire_body_permit(&self, bytes: u64, row: ClaimedRow) -> Option<ClaimedRow> {
        if let Some(permit) = self.body_budget.try_acquire(Some(&row.item.tenant), bytes) {
            return Some(ClaimedRow { body_permit: Some(permit), ..row });
        }
        self.metrics.body_budget_waits.increment(1);
        let body_permit = tokio::select! {
            biased;
            () = row.lease.lost() => return None,
            () = self.release.cancelled() => None,
            permit = self.body_budget.acquire(Some(&row.item.tenant), bytes) => Some(permit),
        };
        Some(ClaimedRow { body_permit, ..row })
    }

    /// Loads and starts the rows as a batch, or one by one if any of them is corrupt, so that only that one fails.
    async fn load(self: &Arc<Self>, rows: Vec<ClaimedRow>) {
        let mut batches = vec![rows];
        while let Some(mut rows) = batches.pop().filter(|rows| !rows.is_empty()) {
            // A corrupt row ends up in a batch of its own, where the error names it.
            let span = if let [row] = &rows[..] { self.runner.log_span(&row.item) } else { Span::none() };
            match self.inputs.load(&items(&rows)).instrument(span).await {
                Ok(inputs) => self.execute_all(rows, inputs),
                Err(LoadError::Unavailable) => self.release_rows(rows).await,
                Err(LoadError::Corrupt) if rows.len() > 1 => {
                    batches.extend(rows.into_iter().rev().map(|row| vec![row]))
                }
                Err(LoadError::Corrupt) => self.fail_without_input(rows.remove(0), "failed to decode the stored event"),
            }
        }
    }

    /// Spawns the executions of a batch. Their reads are batched together.
    fn execute_all(self: &Arc<Self>, rows: Vec<ClaimedRow>, mut inputs: Inputs) {
        let runtime = &self.deps.runtime;
        let mut ready = Vec::new();
        for row in rows {
            match inputs.take(&row.item) {
                Ok(input) => ready.push((row, input)),
                Err(reason) => self.fail_without_input(row, reason),
            }
        }
        let items_max = self.fresh_rows_max();
        let (heads, alone): (Vec<_>, Vec<_>) =
            ready.into_iter().partition(|(row, _)| items_max > 1 && self.may_lead_streak(&row.item));
        self.spawn_executions(alone);
        if !heads.is_empty() {
            drop(env::spawn_on(runtime, "executor streaks", Arc::clone(self).start_streaks(heads, items_max)));
        }
    }

    fn spawn_executions(self: &Arc<Self>, rows: Vec<(ClaimedRow, Input)>) {
        let runtime = &self.deps.runtime;
        let tickets = ReadBatcher::tickets(&self.batch_reader, runtime, rows.len());
        for ((row, input), ticket) in rows.into_iter().zip(tickets) {
            let span = self.runner.log_span(&row.item);
            let execution = Arc::clone(self).execute(row, input, Entry::Start(ticket), None);
            drop(env::spawn_on(runtime, "executor", execution.instrument(span)));
        }
    }

    /// Returns how many fresh rows an occupied slot may take on.
    fn fresh_rows_max(&self) -> u32 {
        if self.draining.is_cancelled() { 0 } else { self.limiter.read()() }
    }

    /// Returns whether a response may continue its run without a claim.
    ///
    /// It may not if other hosts share the drain budget (`inbound.max_processing_rows`), which only a claim can enforce
    /// across hosts.
    fn may_continue(&self) -> bool {
        let is_budget_shared = self.runner.occupancy.has_budget() && self.deps.service.repository.is_shared();
        !is_budget_shared && self.fresh_rows_max() > 0
    }

    fn has_readers(&self, item: &ClaimedWorkItem) -> bool {
        let flow = self.deps.generations.get(&self.deps.pack, item.generation);
        flow.is_some_and(|flow| !flow.manifest().readers.is_empty())
    }

    /// Returns whether to load the followers of `item`.
    ///
    /// A flow with batch readers has no streaks, because only claimed rows may cause requests. Nor does a run
    /// that is expected to suspend, because its followers would be loaded in vain.
    fn may_lead_streak(&self, item: &ClaimedWorkItem) -> bool {
        // `backlog` is set if rows wait behind this one in its ordering lane, and may run under its lease.
        item.backlog.is_some() && !self.expects_suspension.load(Ordering::Relaxed) && !self.has_readers(item)
    }

    /// Loads the followers of `heads`, and spawns their executions.
    async fn start_streaks(self: Arc<Self>, mut heads: Vec<(ClaimedRow, Input)>, items_max: u32) {
        let items: Vec<_> = heads.iter().map(|(row, _)| &row.item).collect();
        let streaks = self.streaks.load(&items, items_max, &self.inputs, &self.body_budget).await;
        for ((row, _), streak) in heads.iter_mut().zip(streaks) {
            row.streak = streak;
        }
        self.spawn_executions(heads);
    }

    /// Releases rows that were not executed.
    async fn release_rows(&self, rows: Vec<ClaimedRow>) {
        self.metrics.released.increment(rows.len() as u64);
        let releases = rows.into_iter().map(|row| {
            let span = self.runner.log_span(&row.item);
            self.recorder.record_unexecuted(row, Disposition::Release).instrument(span)
        });
        join_all(releases).await;
    }

    /// Records a host failure, in the background, for a row whose input could not be loaded.
    fn fail_without_input(self: &Arc<Self>, row: ClaimedRow, reason: &'static str) {
        let failure = Failure::new(FailureClass::Host, reason);
        self.metrics.record_failure(failure.class);
        let retry = &self.deps.options.retry;
        let now = self.deps.env.now();
        // Whether a failed run blocks its ordering lane depends on its route, which is unknown without the Event.
        let disposition = outcome::failure_disposition(failure, &row.item, FailedHeadPolicy::DEFAULT, retry, now);
        let shared = Arc::clone(self);
        env::spawn_on(&self.deps.runtime, "executor", async move {
            let span = shared.runner.log_span(&row.item);
            shared.recorder.record_unexecuted(row, disposition).instrument(span).await;
        });
    }

    /// Executes one loaded row and its followers, and records their outcomes. `guard` is the row's entry if it is resident.
    async fn execute(
        self: Arc<Self>,
        mut row: ClaimedRow,
        mut input: Input,
        entry: Entry,
        mut guard: Option<ResidentGuard<LiveRun>>,
    ) {
        let started = self.monotonic();
        let Some(Executed { disposition, policy, times, span, execution }) =
            self.runner.execute(ExecutionRight::Claim(&row), &row.item, &mut input, entry).await
        else {
            return;
        };
        row.commit_delay_max = commit_delay_max(execution.as_deref());
        let has_suspended = matches!(disposition, Disposition::Wait { .. });
        // Only new runs predict what the next new run will do.
        if row.item.journal_bytes == 0 {
            self.expects_suspension.store(has_suspended, Ordering::Relaxed);
        }
        // A new request that gets a permit is sent as soon as the commit is durable. The others are queued.
        let permits = self.recorder.permits(&row.item, &disposition, &[]).await;
        let run = match execution {
            Some(execution) if has_suspended => Some(LiveRun::new(row.item.clone(), input, execution)),
            ended => {
                // The guest's instance and the body must not stay in memory during the streak and the commit.
                drop((ended, input, guard.take()));
                None
            }
        };
        let tally = Tally::from(&disposition);
        // The store may fail or postpone a run that changes its source's state or timers, if its account is gone or a
        // flow of its connection has passed it. Such a run is therefore counted only after its commit.
        let may_be_refused = disposition.changes().is_some_and(FlowChanges::changes_source);
        if !may_be_refused {
            self.metrics.record_outcome(tally);
        }
        let head = Measured { event: row.item.event_id, times, span, log_span: Span::current() };
        let followers = self.execute_followers(&mut row, &disposition, started).await;

        let handoff = self.should_hand_off(&row, &disposition, policy.coalescing).then(|| self.new_handoff());
        let successor = handoff.as_ref().map(|handoff| handoff.lease);
        let shares = row.slot.shape.map(|shape| &self.shares[shape.index()]);
        let authority = Authority::Lease { row: &mut row, permits, successor, failed_head: policy.failed_head, shares };
        let Committed { result, finish } = self.recorder.keep_and_commit(run, &mut guard, disposition, authority).await;
        if may_be_refused {
            self.metrics.record_outcome(result.tally(0, tally));
        }
        let recorded = result.items();
        match (result, handoff) {
            (RecordResult::Continued(successor), Some(handoff)) => self.hand_off(row, *successor, handoff),
            // The row gives up its lease before its run is unlocked for the next execution.
            _ => drop((row, guard)),
        }

        // The commit may have recorded only the first items of the streak. The others will execute again, so their
        // spans are marked as discarded, and a follower's times do not count.
        for (position, Measured { event, times, span, log_span }) in iter::once(head).chain(followers).enumerate() {
            let times = StageTimes { finish, ..times };
            if position == 0 || position < recorded {
                log_span.in_scope(|| self.metrics.record_stages(event, &times, self.deps.options.stage_timing));
            }
            if position >= recorded {
                span::discard(&span);
            }
        }
    }

    /// Executes the streak of a row that `started` then and has the outcome `head`. The results stay in `row.streak`.
    async fn execute_followers(&self, row: &mut ClaimedRow, head: &Disposition, started: Duration) -> Vec<Measured> {
        let mut followers = Vec::new();
        while let Some((item, mut input)) = row.streak.next(head, self.monotonic().saturating_sub(started))
            && self.fresh_rows_max() > 0
        {
            let entry = Entry::Start(ReadBatcher::tickets(&self.batch_reader, &self.deps.runtime, 1).remove(0));
            let log_span = self.runner.log_span(&item);
            let execution = self.runner.execute(ExecutionRight::Claim(row), &item, &mut input, entry);
            let execution = timeout(FOLLOWER_TIME_MAX, execution.instrument(log_span.clone())).await;
            let Ok(Some(Executed { disposition, times, span, .. })) = execution else { break };
            tracing::trace!(parent: &log_span, "a streak has executed a follower");
            row.streak.results.push((item.id, disposition));
            let times = StageTimes { claim: None, ..times };
            followers.push(Measured { event: item.event_id, times, span, log_span });
        }
        self.streaks.end(&mut row.streak);
        followers
    }

    /// Returns whether the slot should continue with the latest row of the same source.
    ///
    /// With `LatestBySource`, a source's latest waiting event supersedes those before it, and runs next.
    fn should_hand_off(&self, row: &ClaimedRow, disposition: &Disposition, coalescing: Coalescing) -> bool {
        let succeeded = matches!(disposition, Disposition::Done { .. });
        succeeded
            && coalescing == Coalescing::LatestBySource
            && row.handoffs < HANDOFFS_MAX
            && self.fresh_rows_max() > 0
    }

    fn new_handoff(&self) -> Handoff {
        let sent = self.monotonic();
        let sent_at = self.deps.env.now();
        let lease = LeaseToken::new(sent_at, self.deps.env.id_entropy());
        Handoff { lease: SuccessorLease { lease, lease_duration: self.deps.options.lease }, sent, sent_at }
    }

    /// Starts the `successor` that the commit of `row` has claimed, in the same slot.
    fn hand_off(self: &Arc<Self>, row: ClaimedRow, successor: ClaimedWorkItem, handoff: Handoff) {
        tracing::trace!("the slot is handed to the latest run of its source");
        let Handoff { lease, sent, sent_at } = handoff;
        let claim = ClaimTimes { sent, sent_at, completed: self.monotonic() };
        let lease = self.leases.register(&successor, sent + lease.lease_duration);
        let next = ClaimedRow {
            handoffs: row.handoffs + 1,
            ..ClaimedRow::new(successor, claim, lease, row.slot, &self.metrics)
        };
        env::spawn_on(&self.deps.runtime, "executor handoff", Arc::clone(self).start_one(next));
    }

    /// Starts one row. The future is boxed because handoffs make it recursive.
    fn start_one(self: Arc<Self>, row: ClaimedRow) -> BoxFuture<'static, ()> {
        self.start(vec![row]).boxed()
    }

    fn monotonic(&self) -> Duration {
        self.deps.env.clock.monotonic()
    }
}

fn items(rows: &[ClaimedRow]) -> Vec<&ClaimedWorkItem> {
    rows.iter().map(|row| &row.item).collect()
}
