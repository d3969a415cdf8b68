//! A pack's executors, which run claimed rows and record their outcomes. Events are loaded in `loading`.
//!
//! Most bodies are small and memory is usually available. On the fast path, each row reserves enough for a small body
//! and one query loads all their Events. For rows that are larger or got no permit, the sizes are queried first and the
//! rows wait for memory.
//!
//! The rows of a batch queue for permits together, in claim order, so a later batch cannot interleave. A waiting row is
//! treated like a running one: its lease is renewed, and it is released on shutdown.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use super::inputs::{Input, InputLoader, Inputs, LoadError, SMALL_BODY_BYTES};
use forebay_core::lanes::{Layout, Shape};
use forebay_core::model::event::Event;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::ids::{LeaseToken, WorkItemId};
use forebay_core::model::names::PackName;
use forebay_core::model::pack::{Coalescing, FailedHeadPolicy, GenerationNumber};
use forebay_core::model::reading::{Reading, RequestedRead};
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{ClaimedWorkItem, WorkType};
use forebay_platform::env::{self, Env};
use forebay_platform::trace::Span;
use forebay_store::{Disposition, Finish, NamespaceShares, SuccessorLease};
use forebay_tenants::{Mirror, Settings};
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use parking_lot::RwLock;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::body_budget::{BodyBudget, BodyPermit};
use super::catalog::Generations;
use super::durable::Execution;
use super::finish::{self, RecordResult};
use super::flow::Flow;
use super::heartbeat::WorkLeaseRenewer;
use super::leases::{LeaseGuard, LeaseTable};
use super::metrics::{DrainProgress, ExecutorMetrics, StageTimes};
use super::outcome::{self, ExecutionOutcome, RouteLanePolicy};
use super::reads::{BatchReader, BatchTicket, EventReads, ReadBatcher, ReadTransport};
use super::run::{FOLLOWER_TIME_MAX, Run, RunLoader};
use super::slots::{Reservation, Slot, Slots};
use super::{ExecuteOptions, SLOTS_SAFE_MAX, span};
use crate::service::WorkItemService;

type LoadedFlow = (Arc<dyn Flow>, RouteLanePolicy);

/// Extra time for a flow to report its own timeout, which is more informative than the executor's.
const DEADLINE_GRACE: Duration = Duration::from_millis(100);
/// Maximum consecutive handoffs within one slot, so that a busy source cannot monopolize it.
const HANDOFFS_MAX: u32 = 16;
/// Time that a drain waits for rows to be released after it has cancelled their executions.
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
    /// Source of per-namespace settings, if there are any.
    pub resources: Option<Arc<Mirror>>,
    /// Tokio runtime for executions, separate from the one that runs intake and the timeline.
    pub runtime: Handle,
}

/// The executors of one pack. Clones share state.
#[derive(Clone)]
pub struct Executors {
    shared: Arc<Shared>,
}

struct Shared {
    deps: ExecutorDeps,
    slots: Slots,
    /// Indexed by shape.
    shares: [NamespaceShares; Shape::COUNT],
    body_budget: BodyBudget,
    leases: LeaseTable,
    inputs: InputLoader,
    runs: RunLoader,
    /// See [`Executors::set_limiter`].
    limiter: RwLock<Box<dyn Fn() -> u32 + Send + Sync>>,
    metrics: ExecutorMetrics,
    batch_reader: Arc<BatchReader>,
    /// Cancelled when a drain starts. Disables handoffs and runs.
    draining: CancellationToken,
    /// Cancelled when a drain times out. Aborts executions and releases their rows.
    release: CancellationToken,
}

/// Timing of a claim request.
#[derive(Debug, Clone, Copy)]
pub struct ClaimTimes {
    /// Monotonic time at which the claim was sent. Leases are measured from here.
    pub sent: Duration,
    /// Wall-clock time at which the claim was sent.
    pub sent_at: Timestamp,
    /// Monotonic time at which the response arrived.
    pub completed: Duration,
}

/// A claimed row and its resources. Field order matters: the lease guard must drop before the slot is freed.
struct ClaimedRow {
    item: ClaimedWorkItem,
    claim: ClaimTimes,
    lease: LeaseGuard,
    /// Acquired before the Event is loaded.
    body_permit: Option<BodyPermit>,
    slot: Slot,
    /// Number of handoffs since the slot was reserved.
    handoffs: u32,
    run: Run,
}

/// Result of waiting for a body permit.
enum AcquireResult {
    /// The row now has its permit.
    Acquired(ClaimedRow),
    /// The host is shutting down, so the row must be released.
    ShuttingDown(ClaimedRow),
    /// The lease was lost during the wait, so nothing may be recorded.
    LeaseLost,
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
                "unsafe configuration: workers per pack exceeds the known safe maximum; using it anyway"
            );
        }
        let metrics = ExecutorMetrics::new(&deps.pack);
        metrics.progress.record_progress(deps.env.clock.monotonic());
        let (draining, release) = (CancellationToken::new(), CancellationToken::new());
        let (slots, body_budget) = (Slots::new(slots), BodyBudget::new(deps.options.bodies_bytes_max as u64));
        let namespaces = deps.options.namespaces.clone();
        let shares = Shape::ALL.map(|_| NamespaceShares::new(&namespaces));
        let batch_reader =
            Arc::new(BatchReader::new(&deps.pack, Arc::clone(&deps.transport), namespaces, deps.env.clone()));
        let leases = LeaseTable::default();
        let inputs =
            InputLoader::new(deps.pack.clone(), deps.service.clone(), deps.generations.clone(), deps.env.clone());
        Self {
            shared: Arc::new(Shared {
                slots,
                shares,
                body_budget,
                leases,
                inputs,
                runs: RunLoader::new(),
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

    pub(crate) fn service(&self) -> &WorkItemService {
        &self.shared.deps.service
    }

    /// Returns the total number of slots.
    pub fn slots(&self) -> u32 {
        self.shared.slots.total()
    }

    /// Returns the number of free slots.
    pub fn free_slots(&self) -> u32 {
        self.shared.slots.free()
    }

    /// Returns the current division of slots into shapes, based on the classes that loaded generations admit.
    pub fn layout(&self) -> Layout {
        let deps = &self.shared.deps;
        Layout::new(deps.options.profile, self.slots(), deps.generations.queue_classes(&deps.pack))
    }

    /// Returns the number of free slots of `shape`.
    pub fn free_slots_for(&self, layout: &Layout, shape: Shape) -> u32 {
        self.shared.slots.free_for(layout, shape)
    }

    /// Returns the state that divides the slots of `shape` between namespaces.
    pub fn shares(&self, shape: Shape) -> NamespaceShares {
        self.shared.shares[shape.index()].clone()
    }

    /// Returns the number of rows that occupy a slot or are waiting for their outcome to be recorded.
    pub fn rows_in_flight(&self) -> u32 {
        self.shared.slots.in_use()
    }

    /// Returns the maximum number of in-flight rows.
    pub fn rows_in_flight_max(&self) -> u32 {
        self.shared.slots.in_use_max()
    }

    /// Returns the pack's loaded generations.
    pub fn generations(&self) -> Vec<GenerationNumber> {
        self.shared.deps.generations.numbers(&self.shared.deps.pack)
    }

    /// Returns the lease duration for claimed rows.
    pub fn lease_duration(&self) -> Duration {
        self.shared.deps.options.lease
    }

    /// Returns the counters that show whether the queue is draining.
    pub fn progress(&self) -> &Arc<DrainProgress> {
        &self.shared.metrics.progress
    }

    /// Reserves `count` slots of `shape`, or returns `None` if fewer are free. Must not be called concurrently.
    pub fn reserve(&self, layout: &Layout, shape: Shape, count: u32) -> Option<Reservation> {
        self.shared.slots.reserve(layout, shape, count)
    }

    /// Waits until a slot has been released since the previous call.
    ///
    /// May wake spuriously. Supports only one waiter at a time.
    pub async fn slot_released(&self) {
        self.shared.slots.released().await;
    }

    /// Sets the function that returns how many fresh rows an occupied slot may take on at this moment (PRS-1). It bounds
    /// the length of runs, and a result of 0 also prevents handoffs. Until it is set, a slot takes one row at a time.
    pub fn set_limiter(&self, limiter: impl Fn() -> u32 + Send + Sync + 'static) {
        *self.shared.limiter.write() = Box::new(limiter);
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
        let mut assign_slot = |item: ClaimedWorkItem| {
            let lease = self.shared.leases.register(&item, expires_at);
            ClaimedRow {
                lease,
                claim,
                body_permit: None,
                slot: slots.take_one(),
                item,
                handoffs: 0,
                run: Run::default(),
            }
        };
        let rows: Vec<ClaimedRow> = claimed.into_iter().map(&mut assign_slot).collect();
        let shared = Arc::clone(&self.shared);
        env::spawn_on(&self.shared.deps.runtime, "executor batch", shared.start(rows));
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

impl Shared {
    /// Starts an execution for each row, as memory for its body becomes free.
    async fn start(self: Arc<Self>, rows: Vec<ClaimedRow>) {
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
        while let Some(results) = chunks.next().await {
            self.start_acquired(results).await;
        }
    }

    /// Starts the rows that have a small body and get a permit immediately. Returns the remaining rows.
    async fn start_small(self: &Arc<Self>, rows: Vec<ClaimedRow>) -> Vec<ClaimedRow> {
        let (mut ready, mut remaining) = (Vec::new(), Vec::new());
        for row in rows {
            // Actions take the slow path because they have a body in addition to the Event's.
            let is_event = row.item.work_type == WorkType::ConnectorEvent;
            match is_event
                .then(|| self.body_budget.try_acquire(u64::from(SMALL_BODY_BYTES) + row.item.journal_bytes))
                .flatten()
            {
                Some(permit) => ready.push(ClaimedRow { body_permit: Some(permit), ..row }),
                None => remaining.push(row),
            }
        }
        if ready.is_empty() {
            return remaining;
        }
        let inputs = self.inputs.load_small(&items(&ready), SMALL_BODY_BYTES).await;
        let (small, large): (Vec<ClaimedRow>, Vec<ClaimedRow>) =
            ready.into_iter().partition(|row| inputs.body_bytes(&row.item).is_some());
        let shrink_permit = |mut row: ClaimedRow| {
            let bytes = inputs.body_bytes(&row.item).unwrap_or(0) + row.item.journal_bytes;
            row.body_permit = row.body_permit.map(|permit| self.body_budget.shrink(permit, bytes));
            row
        };
        let small = small.into_iter().map(shrink_permit).collect();
        self.execute_all(small, inputs);
        large.into_iter().map(|row| ClaimedRow { body_permit: None, ..row }).chain(remaining).collect()
    }

    async fn acquire_body_permit(&self, bytes: u64, row: ClaimedRow) -> AcquireResult {
        if let Some(permit) = self.body_budget.try_acquire(bytes) {
            return AcquireResult::Acquired(ClaimedRow { body_permit: Some(permit), ..row });
        }
        self.metrics.body_budget_waits.increment(1);
        let permit = tokio::select! {
            biased;
            () = row.lease.lost() => return AcquireResult::LeaseLost,
            () = self.release.cancelled() => return AcquireResult::ShuttingDown(row),
            permit = self.body_budget.acquire(bytes) => permit,
        };
        AcquireResult::Acquired(ClaimedRow { body_permit: Some(permit), ..row })
    }

    /// Loads the rows that acquired a permit and releases those interrupted by shutdown.
    async fn start_acquired(self: &Arc<Self>, results: Vec<AcquireResult>) {
        let (mut ready, mut to_release) = (Vec::new(), Vec::new());
        for result in results {
            match result {
                AcquireResult::Acquired(row) => ready.push(row),
                AcquireResult::ShuttingDown(row) => to_release.push(row),
                AcquireResult::LeaseLost => {}
            }
        }
        self.release_rows(to_release).await;
        if !ready.is_empty() {
            self.load(ready).await;
        }
    }

    /// Loads and starts the rows as a batch, or one by one if any of them is corrupt.
    async fn load(self: &Arc<Self>, rows: Vec<ClaimedRow>) {
        match self.inputs.load(&items(&rows)).await {
            Ok(inputs) => self.execute_all(rows, inputs),
            Err(LoadError::Unavailable) => self.release_rows(rows).await,
            Err(LoadError::Corrupt) => {
                for row in rows {
                    self.load_one(row).await;
                }
            }
        }
    }

    /// Loads and starts a single row, so that a corrupt Event fails only its own work item.
    async fn load_one(self: &Arc<Self>, row: ClaimedRow) {
        match self.inputs.load(&[&row.item]).await {
            Ok(inputs) => self.execute_all(vec![row], inputs),
            Err(LoadError::Unavailable) => self.release_rows(vec![row]).await,
            Err(LoadError::Corrupt) => {
                let shared = Arc::clone(self);
                let task = shared.fail_without_input(row, "failed to decode the stored event");
                drop(env::spawn_on(&self.deps.runtime, "executor", task));
            }
        }
    }

    /// Spawns the executions of a batch. Their reads are batched together.
    fn execute_all(self: &Arc<Self>, rows: Vec<ClaimedRow>, mut inputs: Inputs) {
        let runtime = &self.deps.runtime;
        let (mut ready, mut missing) = (Vec::new(), Vec::new());
        for row in rows {
            match inputs.take(&row.item) {
                Ok(input) => ready.push((row, input)),
                Err(reason) => missing.push((row, reason)),
            }
        }
        let items_max = self.fresh_rows_max();
        let (heads, alone): (Vec<_>, Vec<_>) =
            ready.into_iter().partition(|(row, _)| items_max > 1 && self.may_lead_run(&row.item));
        self.spawn_executions(alone);
        if !heads.is_empty() {
            drop(env::spawn_on(runtime, "executor runs", Arc::clone(self).start_runs(heads, items_max)));
        }
        for (row, reason) in missing {
            drop(env::spawn_on(runtime, "executor", Arc::clone(self).fail_without_input(row, reason)));
        }
    }

    fn spawn_executions(self: &Arc<Self>, rows: Vec<(ClaimedRow, Input)>) {
        let runtime = &self.deps.runtime;
        let tickets = ReadBatcher::tickets(&self.batch_reader, runtime, rows.len());
        for ((row, input), ticket) in rows.into_iter().zip(tickets) {
            drop(env::spawn_on(runtime, "executor", Arc::clone(self).execute(row, input, ticket)));
        }
    }

    /// Returns how many fresh rows an occupied slot may take on.
    fn fresh_rows_max(&self) -> u32 {
        if self.draining.is_cancelled() { 0 } else { self.limiter.read()() }
    }

    /// Flows with readers have no runs, because only claimed rows may cause requests (SCH-4).
    fn may_lead_run(&self, item: &ClaimedWorkItem) -> bool {
        let flow = item.backlog.and_then(|_| self.deps.generations.get(&self.deps.pack, item.generation));
        flow.is_some_and(|flow| flow.manifest().readers.is_empty())
    }

    /// Loads the followers of `heads`, and spawns their executions.
    async fn start_runs(self: Arc<Self>, mut heads: Vec<(ClaimedRow, Input)>, items_max: u32) {
        let items: Vec<_> = heads.iter().map(|(row, _)| &row.item).collect();
        let runs = self.runs.load(&items, items_max, &self.inputs, &self.body_budget).await;
        heads.iter_mut().zip(runs).for_each(|((row, _), run)| row.run = run);
        self.spawn_executions(heads);
    }

    /// Releases rows that were not executed.
    async fn release_rows(&self, rows: Vec<ClaimedRow>) {
        self.metrics.released.increment(rows.len() as u64);
        join_all(rows.into_iter().map(|row| self.record(row, Disposition::Release, FailedHeadPolicy::DEFAULT))).await;
    }

    /// Records a host failure for a row whose input could not be loaded.
    async fn fail_without_input(self: Arc<Self>, row: ClaimedRow, reason: &'static str) {
        let failure = Failure::new(FailureClass::Host, reason);
        self.metrics.record_failure(failure.class);
        let (retry, now) = (&self.deps.options.retry, self.deps.env.now());
        let failed_head = FailedHeadPolicy::DEFAULT;
        let disposition = outcome::failure_disposition(failure, &row.item, failed_head, retry, now);
        self.record(row, disposition, failed_head).await;
    }

    /// Executes one loaded row and its followers, and records their outcomes.
    async fn execute(self: Arc<Self>, mut row: ClaimedRow, input: Input, ticket: BatchTicket) {
        let started = self.monotonic();
        let Some((disposition, policy, times, span)) = self.execute_item(&row, &row.item, input, ticket).await else {
            return;
        };
        self.metrics.record_outcome(&disposition);
        let mut stages = vec![(row.item.event_id, times, span)];
        while let Some((item, input)) = row.run.next(&disposition, self.monotonic().saturating_sub(started))
            && self.fresh_rows_max() > 0
        {
            let ticket = ReadBatcher::tickets(&self.batch_reader, &self.deps.runtime, 1).remove(0);
            let execution = timeout(FOLLOWER_TIME_MAX, self.execute_item(&row, &item, input, ticket)).await;
            let Ok(Some((result, _, times, span))) = execution else { break };
            row.run.results.push((item.id, result));
            stages.push((item.event_id, times, span));
        }
        self.runs.end(&mut row.run);
        let finish_start = self.monotonic();
        if let Some(shape) = row.slot.shape() {
            self.shares[shape.index()].charge(&row.item.namespace, finish_start.saturating_sub(row.claim.completed));
        }
        let recorded = match self.should_hand_off(&row, &disposition, policy.coalescing) {
            true => Arc::clone(&self).hand_off(row, disposition, policy.failed_head).await,
            false => self.record(row, disposition, policy.failed_head).await,
        };
        let finish = self.monotonic().saturating_sub(finish_start);
        for (position, (event_id, times, mut span)) in stages.into_iter().enumerate() {
            let times = StageTimes { finish, ..times };
            if position == 0 || position < recorded {
                self.metrics.record_stages(event_id, &times, self.deps.options.stage_timing);
            }
            if position >= recorded {
                span.set("forebay.discarded", true);
            }
            span::end(span, &times);
        }
    }

    /// Executes `item`, which is the claimed row or one of its followers. Returns `None` if the row's lease was lost.
    async fn execute_item(
        &self,
        row: &ClaimedRow,
        item: &ClaimedWorkItem,
        input: Input,
        ticket: BatchTicket,
    ) -> Option<(Disposition, RouteLanePolicy, StageTimes, Span)> {
        let event = &input.event;
        let queued_at = input.action.as_ref().map_or(event.received_at, |action| action.due_at);
        let mut times = StageTimes {
            queued: row.claim.sent_at.since(queued_at),
            claim: row.claim.completed.saturating_sub(row.claim.sent),
            load: self.monotonic().saturating_sub(row.claim.completed),
            ..StageTimes::default()
        };
        let mut span = span::start(item, event, &times);
        let (outcome, policy) = match self.flow_for(item, event) {
            Err(failure) => (ExecutionOutcome::Failed(failure), RouteLanePolicy::DEFAULT),
            Ok(None) => (ExecutionOutcome::Released, RouteLanePolicy::DEFAULT),
            Ok(Some((flow, policy))) => {
                (self.run_isolated(&flow, item, &row.lease, &input, ticket, &mut times).await, policy)
            }
        };
        let (retry, now) = (&self.deps.options.retry, self.deps.env.now());
        let mut disposition = outcome::disposition(outcome, item, event, policy.failed_head, retry, now)?;
        if let (Disposition::Done { messages, .. }, Some(mirror)) = (&mut disposition, &self.deps.resources)
            && messages.iter().any(|message| message.destination.message_type().is_some())
        {
            // A host that is behind would silently skip a new subscriber.
            match Box::pin(mirror.sync()).await {
                Ok(()) => outcome::fan_out(messages, |message_type| mirror.subscribers(&event.namespace, message_type)),
                Err(_) => disposition = Disposition::Release,
            }
        }
        if let Disposition::Dead { changes, .. } = &mut disposition {
            *changes = self.unrecorded_input(item, &input, now);
        }
        span::conclude(&mut span, &mut disposition);
        Some((disposition, policy, times, span))
    }

    /// Returns the state and settings that a failed flow saw, unless they are already recorded.
    fn unrecorded_input(&self, item: &ClaimedWorkItem, input: &Input, now: Timestamp) -> Option<Box<FlowChanges>> {
        let flow = self.deps.generations.get(&self.deps.pack, item.generation)?;
        let settings = self.settings(&input.event).ok()?;
        Execution::new(item, input, flow.manifest(), settings, now).ok()?.final_changes().boxed()
    }

    /// Returns the row's flow and lane policy, or `None` if its generation is not loaded.
    fn flow_for(&self, item: &ClaimedWorkItem, event: &Event) -> Result<Option<LoadedFlow>, Failure> {
        let host_failure = |reason: String| Err(Failure::new(FailureClass::Host, reason));
        // Only the pack must match. The generations can differ, because work can be drained to another one.
        if event.pack != self.deps.pack {
            return host_failure("work item and Event belong to different packs".to_owned());
        }
        let Some(flow) = self.deps.generations.get(&self.deps.pack, item.generation) else {
            return Ok(None);
        };
        if item.work_type == WorkType::WorkflowActionApply {
            // A timer outlives its route, and never coalesces.
            let policy = RouteLanePolicy::for_event(flow.manifest(), event).unwrap_or(RouteLanePolicy::DEFAULT);
            return Ok(Some((flow, RouteLanePolicy { coalescing: Coalescing::None, ..policy })));
        }
        match RouteLanePolicy::for_event(flow.manifest(), event) {
            Some(policy) => Ok(Some((flow, policy))),
            None => {
                host_failure(format!("generation {} does not declare the route `{}`", item.generation, event.route))
            }
        }
    }

    /// Runs the flow, aborting on lease loss or shutdown. A panic fails only this row.
    async fn run_isolated(
        &self,
        flow: &Arc<dyn Flow>,
        item: &ClaimedWorkItem,
        lease: &LeaseGuard,
        input: &Input,
        ticket: BatchTicket,
        times: &mut StageTimes,
    ) -> ExecutionOutcome {
        let flow_run = AssertUnwindSafe(self.run_flow(flow, item, input, ticket, times)).catch_unwind();
        let outcome = tokio::select! {
            biased;
            () = lease.lost() => return ExecutionOutcome::LeaseLost,
            () = self.release.cancelled() => return ExecutionOutcome::Released,
            outcome = flow_run => outcome,
        };
        outcome.unwrap_or_else(|_| {
            // The panic message may contain payload data, so it is left to the panic hook and not stored.
            tracing::error!(pack = %self.deps.pack, work_item = %item.id, "host panicked during execution");
            self.metrics.slot_restarts.increment(1);
            ExecutionOutcome::Failed(Failure::new(FailureClass::Host, "host panicked while executing this event"))
        })
    }

    /// Runs `prepare`, its reads and `run` under a single deadline.
    async fn run_flow(
        &self,
        flow: &Arc<dyn Flow>,
        item: &ClaimedWorkItem,
        input: &Input,
        ticket: BatchTicket,
        times: &mut StageTimes,
    ) -> ExecutionOutcome {
        if input.is_obsolete {
            return ExecutionOutcome::ObsoleteTimer;
        }
        let event = &input.event;
        let limit = flow.manifest().limits.deadline.min(self.deps.options.deadline_max);
        let deadline = env::deadline(limit);
        let execution = async {
            let prepare_start = self.monotonic();
            let execution = Execution::new(item, input, flow.manifest(), self.settings(event)?, self.deps.env.now())?;
            let readings = if execution.is_resumed() {
                drop(ticket);
                input.journal.readings.clone()
            } else {
                let reads = flow.prepare(execution.invocation(), deadline).await;
                let prepared_at = self.monotonic();
                times.prepare = prepared_at.saturating_sub(prepare_start);
                let readings = self.read(flow, item, event, ticket, reads?, deadline).await;
                times.read =
                    (!readings.as_ref().is_ok_and(Vec::is_empty)).then(|| self.monotonic().saturating_sub(prepared_at));
                readings?
            };
            let run_start = self.monotonic();
            let output = flow.run(execution.invocation(), &readings, deadline).await;
            times.run = self.monotonic().saturating_sub(run_start);
            execution.conclude(output?, readings, self.deps.env.now())
        };
        match timeout_at(deadline + DEADLINE_GRACE, execution).await {
            // Host overload is not the event's fault, so it does not consume an attempt.
            Ok(Err(failure)) if failure.class == FailureClass::NotRun => ExecutionOutcome::Released,
            Ok(outcome) => outcome.unwrap_or_else(ExecutionOutcome::Failed),
            Err(_) => {
                let message = format!("flow exceeded its deadline of {} ms", limit.as_millis());
                ExecutionOutcome::Failed(Failure::new(FailureClass::Deadline, message))
            }
        }
    }

    fn settings(&self, event: &Event) -> Result<Option<Arc<Settings>>, Failure> {
        let Some(mirror) = &self.deps.resources else { return Ok(None) };
        mirror
            .settings(&event.namespace, &event.pack)
            .map_err(|error| Failure::new(FailureClass::Host, error.to_string()))
    }

    /// Performs the event's reads together with those of the rest of its batch.
    async fn read(
        &self,
        flow: &Arc<dyn Flow>,
        item: &ClaimedWorkItem,
        event: &Event,
        ticket: BatchTicket,
        reads: Vec<RequestedRead>,
        deadline: Instant,
    ) -> Result<Vec<Reading>, Failure> {
        if reads.is_empty() {
            return Ok(Vec::new());
        }
        let request = EventReads {
            flow: Arc::clone(flow),
            generation: item.generation,
            namespace: event.namespace.clone(),
            received_at: event.received_at,
            settings: self.settings(event)?,
            reads,
            deadline,
        };
        ticket.read(request).await
    }

    /// Frees the row's execution slot, then records its outcome while the lease is still being renewed.
    ///
    /// Returns the number of items of its run that were recorded.
    async fn record(&self, row: ClaimedRow, disposition: Disposition, failed_head: FailedHeadPolicy) -> usize {
        let row = ClaimedRow { slot: self.slots.begin_finish(row.slot).await, ..row };
        let released = matches!(disposition, Disposition::Release);
        match self.finish_or_fail(&row, disposition, None, failed_head).await {
            // A release returns the row to the queue and does not count as progress.
            RecordResult::Applied { .. } if released => 1,
            result => self.count_finish(&row, &result),
        }
    }

    /// Returns whether the slot should continue with the latest row of the same source.
    fn should_hand_off(&self, row: &ClaimedRow, disposition: &Disposition, coalescing: Coalescing) -> bool {
        let succeeded = matches!(disposition, Disposition::Done { .. });
        succeeded
            && coalescing == Coalescing::LatestBySource
            && row.handoffs < HANDOFFS_MAX
            && self.fresh_rows_max() > 0
    }

    /// Like [`Self::record`], but keeps the slot for the successor claimed in the same transaction, if any.
    async fn hand_off(
        self: Arc<Self>,
        row: ClaimedRow,
        disposition: Disposition,
        failed_head: FailedHeadPolicy,
    ) -> usize {
        let (sent, sent_at) = (self.monotonic(), self.deps.env.now());
        let lease_duration = self.deps.options.lease;
        let lease = LeaseToken::new(sent_at, self.deps.env.id_entropy());
        let successor = Some(SuccessorLease { lease, lease_duration });
        let result = self.finish_or_fail(&row, disposition, successor, failed_head).await;
        let recorded = self.count_finish(&row, &result);
        if let RecordResult::Continued(item) = result {
            let claim = ClaimTimes { sent, sent_at, completed: self.monotonic() };
            let lease_guard = self.leases.register(&item, sent + lease_duration);
            let next = ClaimedRow {
                item: *item,
                claim,
                lease: lease_guard,
                body_permit: None,
                slot: row.slot,
                handoffs: row.handoffs + 1,
                run: Run::default(),
            };
            let runtime = self.deps.runtime.clone();
            env::spawn_on(&runtime, "executor handoff", self.start_one(next));
        }
        recorded
    }

    /// Starts one row. The future is boxed because handoffs make it recursive.
    fn start_one(self: Arc<Self>, row: ClaimedRow) -> BoxFuture<'static, ()> {
        self.start(vec![row]).boxed()
    }

    /// Records an outcome, or a failure if the outcome cannot be stored.
    ///
    /// The failure counts against the retry budget, since a rerun would produce the same output.
    async fn finish_or_fail(
        &self,
        row: &ClaimedRow,
        disposition: Disposition,
        successor: Option<SuccessorLease>,
        failed_head: FailedHeadPolicy,
    ) -> RecordResult {
        if !row.run.results.is_empty() {
            match self.send_finish(row, disposition.clone(), row.run.results.clone(), None).await {
                // Any item of the run may be the cause, so record the head alone.
                RecordResult::Unstorable(_) => {}
                result => return result,
            }
        }
        let result = self.send_finish(row, disposition, Vec::new(), successor).await;
        let RecordResult::Unstorable(reason) = &result else { return result };
        let failure = Failure::new(FailureClass::Host, format!("flow output cannot be stored: {reason}"));
        self.metrics.record_failure(failure.class);
        let (retry, now) = (&self.deps.options.retry, self.deps.env.now());
        let fallback = outcome::failure_disposition(failure, &row.item, failed_head, retry, now);
        self.send_finish(row, fallback, Vec::new(), None).await
    }

    async fn send_finish(
        &self,
        row: &ClaimedRow,
        disposition: Disposition,
        followers: Vec<(WorkItemId, Disposition)>,
        successor: Option<SuccessorLease>,
    ) -> RecordResult {
        let finish = Finish {
            work_item_id: row.item.id,
            lease: row.item.lease,
            epoch: row.item.epoch,
            disposition,
            followers,
            successor,
            now: self.deps.env.now(),
        };
        let deps = &self.deps;
        finish::record(finish, &row.item, &row.lease, &deps.service.repository, &deps.env, &self.metrics).await
    }

    /// Counts the result of a finish, and returns the number of items that it recorded.
    ///
    /// Followers are only counted here. One that was discarded has made no attempt, and counts when it runs again.
    fn count_finish(&self, row: &ClaimedRow, result: &RecordResult) -> usize {
        let followers = match result {
            RecordResult::Applied { followers } => *followers,
            RecordResult::Continued(_) => 0,
            RecordResult::LeaseLost => {
                self.metrics.leases_lost_at_finish.increment(1);
                return 0;
            }
            RecordResult::Abandoned | RecordResult::Unstorable(_) => {
                self.metrics.finishes_abandoned.increment(1);
                return 0;
            }
        };
        row.run.results[..followers].iter().for_each(|(_, disposition)| self.metrics.record_outcome(disposition));
        (0..=followers).for_each(|_| self.metrics.progress.record_finish(self.monotonic()));
        1 + followers
    }

    fn monotonic(&self) -> Duration {
        self.deps.env.clock.monotonic()
    }
}

fn items(rows: &[ClaimedRow]) -> Vec<&ClaimedWorkItem> {
    rows.iter().map(|row| &row.item).collect()
}
