//! Runs one loaded item through its flow, and decides what to record.
//!
//! `executors` calls [`FlowRunner::execute`] for a claimed row, and `continuation` calls it for a resident run, when
//! the responses to its steps have arrived. The guest executes until it ends or has to wait. The result is a
//! [`Disposition`], which the caller commits through `finish`.
//!
//! Before a flow starts, its `prepare` function names the reads, which are lookups that several events can share.

use std::borrow::Cow;
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::account::AccountStamp;
use forebay_core::model::event::{CONNECTION_KEY_PREFIX, Event};
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::journal::ReplayTerms;
use forebay_core::model::message::NewMessage;
use forebay_core::model::names::CredentialName;
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::pack::{Coalescing, GuestLimits, Manifest};
use forebay_core::model::reading::RequestedRead;
use forebay_core::model::retry::RetryPolicy;
use forebay_core::model::work_item::{CRASHES_MAX, ClaimedWorkItem, WorkType};
use forebay_platform::trace::{Operation, run_span};
use forebay_store::Disposition;
use forebay_tenants::Settings;
use forebay_wasm::{CROWDED_OUT_AFTER, Deadline, LogBuffer, RandomSeed, RunOutcome};
use futures_util::FutureExt;
use futures_util::future::OptionFuture;
use tokio_util::sync::CancellationToken;

use super::ExecutorDeps;
use super::binding::{Binder, Cache, Unbound};
use super::durable::{Execution, HostContext, Start, final_input, seen_input};
use super::flow::Flow;
use super::input::Input;
use super::journal::StoredJournal;
use super::leases::LeaseGuard;
use super::loader::query_with_retry;
use super::metrics::{ExecutorMetrics, StageTimes};
use super::occupancy::{Occupancy, OccupiedSlot, Purpose};
use super::outcome::{self, OutputKeys, RouteLanePolicy};
use super::overlap::Turn;
use super::reads::{BatchTicket, EventReads};
use super::row::ClaimedRow;
use super::span::{self, Timing};

/// Time for which a tick stands back while one that it overlaps is executing.
const OVERLAP_DELAY: Duration = Duration::from_millis(250);

type LoadedFlow = (Arc<dyn Flow>, RouteLanePolicy);

/// Extra time for a flow to report its own timeout, which is more informative than the executor's.
const DEADLINE_GRACE: Duration = Duration::from_millis(100);

/// Runs the flows of one pack. It writes nothing to the store.
pub(super) struct FlowRunner {
    pub(super) deps: Arc<ExecutorDeps>,
    pub(super) occupancy: Occupancy,
    pub(super) metrics: ExecutorMetrics,
    /// Aborts all executions, which then release their rows.
    pub(super) release: CancellationToken,
}

/// What allows this host to execute a run, and to commit the result.
pub(super) enum ExecutionRight<'a> {
    /// A lease on the run, or on an earlier item of its ordering lane that it will commit with. The run has yet to wait
    /// for a slot.
    Claim(&'a ClaimedRow),
    /// The responses to its steps, which only this host can record, and the slot that it has waited for.
    Answers { slot: &'a OccupiedSlot, answered_at: MonotonicTime },
}

/// Where an execution begins.
pub(super) enum Entry {
    /// At the beginning of the flow. Its reads join those of this batch.
    Start(BatchTicket),
    /// Where a resident guest waits.
    Resident(Box<Execution>),
}

/// The result of [`FlowRunner::execute`].
pub(super) struct Executed {
    pub(super) disposition: Disposition,
    pub(super) policy: RouteLanePolicy,
    pub(super) times: StageTimes,
    pub(super) span: Operation,
    /// The guest, unless it was interrupted or did not start.
    pub(super) execution: Option<Box<Execution>>,
}

/// A reading of the host's monotonic clock. It is a point in time, although the clock returns it as a [`Duration`].
#[derive(Debug, Clone, Copy)]
pub(super) struct MonotonicTime(Duration);

impl MonotonicTime {
    fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

/// The result of the checks that precede an execution.
enum Preflight {
    /// The item can be executed by this flow.
    Run(Arc<dyn Flow>),
    /// Its generation is not loaded on this host, so it returns to the queue.
    NotLoaded,
    /// It stands for a timer that has been cancelled or replaced.
    Obsolete,
    /// It fails without being executed.
    Failed(Failure),
}

/// How an execution has ended.
struct Concluded {
    /// What to record, or the failure of the attempt.
    outcome: Result<Disposition, Failure>,
    /// The guest, unless it was interrupted or did not start.
    execution: Option<Box<Execution>>,
}

impl Concluded {
    fn without_guest(outcome: Result<Disposition, Failure>) -> Self {
        Self { outcome, execution: None }
    }
}

impl FlowRunner {
    /// Executes `item`. This is the only way to start or resume a run. Returns `None` if the claim's lease was lost.
    pub(super) async fn execute(
        &self,
        right: ExecutionRight<'_>,
        item: &ClaimedWorkItem,
        input: &mut Input,
        entry: Entry,
    ) -> Option<Executed> {
        let row = if let ExecutionRight::Claim(row) = right { Some(row) } else { None };
        let mut timing = span::start(item, &input.event, self.times_so_far(&right, item, input));
        let mut log = None;
        let (preflight, policy) = self.preflight(item, input);
        let Concluded { outcome, execution } = match preflight {
            Preflight::Failed(failure) => Concluded::without_guest(Err(failure)),
            Preflight::NotLoaded => Concluded::without_guest(Ok(Disposition::Release)),
            Preflight::Obsolete => {
                let note = "the timer was cancelled or replaced".to_owned();
                Concluded::without_guest(Ok(outcome::without_output(note, true, FlowChanges::default())))
            }
            Preflight::Run(flow) => {
                let log = log.insert(match &entry {
                    Entry::Start(_) => LogBuffer::new(flow.manifest()),
                    Entry::Resident(execution) => execution.log.clone(),
                });
                let flow_run = self.run_flow(&flow, item, input, (right, entry), log, &mut timing);
                let mut concluded = self.isolate(row.map(|row| &row.lease), pin!(flow_run)).await?;
                // Host overload is not the event's fault, so it does not consume an attempt.
                if concluded.outcome.as_ref().is_err_and(|failure| failure.class == FailureClass::NotRun) {
                    concluded.outcome = Ok(self.give_way(&*flow, &timing.times));
                }
                concluded
            }
        };
        let ExecutorDeps { options, env, .. } = &*self.deps;
        let fail = |failure| outcome::failure_disposition(failure, item, policy.failed_head, &options.retry, env.now());
        let mut disposition = outcome.unwrap_or_else(fail);
        let keys = execution.as_deref().map(Execution::output_keys);
        if let (Disposition::Done { messages, .. }, Some(keys)) = (&mut disposition, keys)
            && !self.address(messages, keys, &input.event).await
        {
            disposition = Disposition::Release;
        }
        if let Some(execution) = execution.as_deref() {
            let binder = self.binder(item, execution.manifest(), execution.accounts.as_deref());
            match self.bind(binder, &mut disposition).await {
                Ok(()) => {}
                Err(Unbound::NeedsRefresh) => disposition = Disposition::Release,
                Err(error) => disposition = fail(error.into()),
            }
        }
        if let Disposition::Wait { messages, changes, .. } = &mut disposition
            && let Some(update) = &mut changes.journal
        {
            update.end_empty_sleeps(messages, env.now());
        }
        // An operator may later preview the failed run, which needs the state and settings that it saw.
        if let Disposition::Dead { changes, .. } = &mut disposition {
            *changes = self.unrecorded_input(item, input);
        }
        let usage = execution.as_ref().map(|execution| execution.run().usage).filter(|usage| usage.fuel > 0);
        let log = log.unwrap_or_default();
        disposition.set_diagnostics(
            execution.as_ref().map(|execution| execution.began_at),
            log.lines(),
            log.tags(),
            usage,
        );
        if let (Some(changes), Some(execution)) = (disposition.changes_mut(), &execution) {
            changes.progress = execution.latest_progress();
            changes.emitted = log.emitted();
        }
        // The store needs the pack's apps to tell whether the tenant has connected another account since the run began.
        // Such a run may not change state, timers or records, and its failure must not block later events.
        let is_dead = matches!(disposition, Disposition::Dead { .. });
        if let Some(changes) = disposition.changes_mut()
            && (is_dead || changes.changes_source() || changes.uses_records())
        {
            changes.pack_apps = self.pack_apps(item);
        }
        let Timing { times, operation: mut span } = timing;
        span::conclude(&mut span, &mut disposition);
        Some(Executed { disposition, policy, times, span, execution })
    }

    /// Returns how long the stages before the execution of `item` have taken.
    fn times_so_far(&self, right: &ExecutionRight<'_>, item: &ClaimedWorkItem, input: &Input) -> StageTimes {
        let queued_at = input.action.as_ref().map_or(input.event.received_at, |action| action.due_at);
        // Only a first execution measures its time in the queue. For a retry, a resumed run or an operator's replay,
        // the time since the event includes other waits.
        let is_first = item.attempt == 1 && item.journal_bytes == 0 && item.origin != RunOrigin::Replay;
        match *right {
            ExecutionRight::Claim(ClaimedRow { claim, .. }) => StageTimes {
                queued: is_first.then(|| claim.sent_at.since(queued_at)),
                claim: Some(claim.completed.saturating_sub(claim.sent)),
                load: self.now().since(MonotonicTime(claim.completed)),
                ..StageTimes::default()
            },
            ExecutionRight::Answers { answered_at, .. } => {
                StageTimes { load: self.now().since(answered_at), ..StageTimes::default() }
            }
        }
    }

    /// Decides whether `item` can be executed, and returns that with the policy of its ordering lane.
    fn preflight(&self, item: &ClaimedWorkItem, input: &Input) -> (Preflight, RouteLanePolicy) {
        let (flow, policy) = match self.flow_for(item, &input.event) {
            Ok(Some(loaded)) => loaded,
            Ok(None) => return (Preflight::NotLoaded, RouteLanePolicy::DEFAULT),
            Err(failure) => return (Preflight::Failed(failure), RouteLanePolicy::DEFAULT),
        };
        let preflight = if item.crashes >= CRASHES_MAX {
            Preflight::Failed(crash_failure(item))
        } else if input.is_obsolete {
            Preflight::Obsolete
        } else {
            Preflight::Run(flow)
        };
        (preflight, policy)
    }

    /// Returns the names of the apps that the pack of `item` may use: those in its manifest, and the credentials of its
    /// destinations.
    fn pack_apps(&self, item: &ClaimedWorkItem) -> Vec<CredentialName> {
        let Some(flow) = self.deps.generations.get(&self.deps.pack, item.generation) else { return Vec::new() };
        let manifest = flow.manifest();
        let destinations =
            manifest.destination_names().chain(manifest.readers.iter().map(|reader| &reader.destination));
        let credentials = destinations.filter_map(|name| self.deps.transport.credential(name));
        manifest.apps().cloned().chain(credentials).collect()
    }

    /// Decides how a run that the host had no capacity for returns to the queue.
    fn give_way(&self, flow: &dyn Flow, times: &StageTimes) -> Disposition {
        let ExecutorDeps { options, env, .. } = &*self.deps;
        let held_for = times.prepare.unwrap_or_default() + times.read.unwrap_or_default() + times.run;
        // A guest's deadline does not advance while it waits for a core, so the engine gives up on a call that has
        // waited for several deadlines. A run that has ended sooner has lacked something else, and can be claimed at
        // once.
        if held_for < self.deadline_of(flow) * CROWDED_OUT_AFTER {
            return Disposition::Release;
        }
        // The run is among the oldest in the queue, so a release would have it claimed again at once. The jitter keeps
        // the runs that overloaded the cores from all returning at the same time.
        let delay = RetryPolicy { initial: 2 * held_for, ..options.retry }.jittered(1, &env.id_entropy());
        tracing::info!(?held_for, ?delay, "the cores are overloaded; the run gives its slot back and is postponed");
        Disposition::Postpone { run_after: env.now() + delay }
    }

    fn deadline_of(&self, flow: &dyn Flow) -> Duration {
        flow.manifest().limits.deadline.min(self.deps.options.deadline_max)
    }

    /// Opens the span whose IDs the log lines about `item` carry.
    pub(super) fn log_span(&self, item: &ClaimedWorkItem) -> tracing::Span {
        run_span(item.id, Some((&item.tenant, &self.deps.pack)))
    }

    /// Waits for a slot in which `item` may execute.
    pub(super) async fn occupy(&self, item: &ClaimedWorkItem, purpose: Purpose) -> OccupiedSlot {
        self.occupancy.occupy(item, self.deps.generations.queue_classes(&self.deps.pack), purpose).await
    }

    /// Gives a run's output its subscribers and idempotency keys. Returns `false` if the subscribers cannot be read.
    ///
    /// A message may name a type in place of a destination, and then goes to each destination that subscribes to that
    /// type.
    async fn address(&self, messages: &mut Vec<NewMessage>, keys: OutputKeys, event: &Event) -> bool {
        let resources = &self.deps.resources;
        if messages.iter().any(|message| message.destination.message_type().is_some()) {
            // The cache is brought up to date first, because a stale one would silently skip a new subscriber.
            if Box::pin(resources.sync()).await.is_err() {
                return false;
            }
            outcome::fan_out(messages, |message_type| resources.subscribers(&event.tenant, message_type));
        }
        keys.assign(messages);
        true
    }

    /// Returns a binder for the stamp of `item`, unless that has gained bindings which are `unstored`.
    fn binder<'a>(
        &'a self,
        item: &'a ClaimedWorkItem,
        manifest: &'a Manifest,
        unstored: Option<&AccountStamp>,
    ) -> Binder<'a> {
        let stamp = unstored.cloned().map_or(Cow::Borrowed(&item.accounts), Cow::Owned);
        Binder { tenant: &item.tenant, manifest, transport: &*self.deps.transport, stamp, cache: Cache::MaybeStale }
    }

    async fn bind(&self, mut binder: Binder<'_>, disposition: &mut Disposition) -> Result<(), Unbound> {
        let bound = binder.bind(disposition);
        if self.refresh(&mut binder, &bound).await { binder.bind(disposition) } else { bound }
    }

    /// Brings the cache up to date if `result` asks for that. Returns `true` if it has, so that `binder` can go on.
    async fn refresh(&self, binder: &mut Binder<'_>, result: &Result<(), Unbound>) -> bool {
        if matches!(result, Err(Unbound::NeedsRefresh)) && Box::pin(self.deps.resources.sync()).await.is_ok() {
            binder.cache = Cache::Fresh;
        }
        binder.cache == Cache::Fresh
    }

    /// Returns what this host contributes to new steps at this moment.
    fn host(&self) -> HostContext<'_> {
        let ExecutorDeps { env, options, transport, .. } = &*self.deps;
        let public_url = options.public_url.as_deref();
        HostContext { now: env.now(), public_url, entropy: &*env.entropy, transport: &**transport }
    }

    /// Returns the state and settings that a failed flow saw, unless they are already recorded.
    fn unrecorded_input(&self, item: &ClaimedWorkItem, input: &Input) -> Option<Box<FlowChanges>> {
        let flow = self.deps.generations.get(&self.deps.pack, item.generation)?;
        let seen = seen_input(input, flow.manifest(), self.settings(&input.event).ok()?, self.deps.env.now());
        let input = if input.journal.input.is_none() { final_input(&seen) } else { None };
        FlowChanges { input, ..FlowChanges::default() }.boxed()
    }

    /// Returns the row's flow and the policy of its ordering lane, or `None` if its generation is not loaded.
    fn flow_for(&self, item: &ClaimedWorkItem, event: &Event) -> Result<Option<LoadedFlow>, Failure> {
        let host_failure = |reason: String| Err(Failure::new(FailureClass::Host, reason));
        // Only the pack must match. The generations can differ, because unfinished work can be moved to another one.
        if event.pack != self.deps.pack {
            return host_failure("work item and Event belong to different packs".to_owned());
        }
        let Some(flow) = self.deps.generations.get(&self.deps.pack, item.generation) else {
            return Ok(None);
        };
        if item.work_type == WorkType::WorkflowActionApply {
            // This is the run of a timer that an earlier run has set. It executes even if that run's route has been
            // removed, and is never replaced by a later event as the route's own runs may be.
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

    /// Awaits a flow, aborting on lease loss or shutdown. A panic fails only this row.
    ///
    /// Returns `None` if the lease was lost, so that nothing may be recorded.
    async fn isolate(
        &self,
        lease: Option<&LeaseGuard>,
        flow_run: Pin<&mut impl Future<Output = Result<Concluded, Failure>>>,
    ) -> Option<Concluded> {
        let result = tokio::select! {
            biased;
            Some(()) = OptionFuture::from(lease.map(LeaseGuard::lost)) => return None,
            () = self.release.cancelled() => return Some(Concluded::without_guest(Ok(Disposition::Release))),
            result = AssertUnwindSafe(flow_run).catch_unwind() => result,
        };
        let failure = match result {
            Ok(Ok(concluded)) => return Some(concluded),
            Ok(Err(failure)) => failure,
            Err(_) => {
                // The panic message may contain payload data, so it is left to the panic hook and not stored.
                tracing::error!("host panicked during execution");
                self.metrics.slot_restarts.increment(1);
                Failure::new(FailureClass::Host, "host panicked while executing this event")
            }
        };
        Some(Concluded::without_guest(Err(failure)))
    }

    /// Runs the flow until it ends or must suspend.
    async fn run_flow(
        &self,
        flow: &Arc<dyn Flow>,
        item: &ClaimedWorkItem,
        input: &mut Input,
        (right, entry): (ExecutionRight<'_>, Entry),
        log: &LogBuffer,
        timing: &mut Timing,
    ) -> Result<Concluded, Failure> {
        let wait_start = self.now();
        let claimed_slot;
        let (slot, has_claim) = match right {
            ExecutionRight::Claim(_) => {
                claimed_slot = self.occupy(item, Purpose::Claim).await;
                (&claimed_slot, true)
            }
            ExecutionRight::Answers { slot, .. } => (slot, false),
        };
        timing.times.load += self.now().since(wait_start);
        let mut execution = match entry {
            Entry::Start(ticket) => {
                let seed = self.seed(item, input).await?;
                let terms = if seed.redraws.is_empty() { ReplayTerms::First } else { self.replay_terms(item).await? };
                let settings = self.settings(&input.event)?;
                let start =
                    Start::new(item, input, Arc::clone(flow), seed, settings, log.clone(), self.deps.env.now())?
                        .with_replay_terms(terms);
                Box::new(self.start(slot, start, item, input, ticket, timing).await?)
            }
            Entry::Resident(execution) => {
                timing.operation.begin_stage("run");
                execution
            }
        };
        let run_start = self.now();
        let journal = StoredJournal::new(self.deps.service.repository.clone(), item.id);
        let env = &self.deps.env;
        let began_at = env.now();
        let clock_jumps = env.guard.host_jumps();
        let known = clock_jumps.last_number();
        // A clock jump is a sudden change of the wall clock. Past ones must not count towards the run's timeouts or
        // age.
        execution.set_clock_jumps(clock_jumps);
        // If the wall clock jumps while the guest executes, the jump would look like elapsed time. The guest then keeps
        // seeing the time at which it began.
        let clock = || {
            let now = env.now();
            if env.guard.host_jumps().last_number() == known { now } else { began_at }
        };
        execution.advance(slot, &journal, &clock).await;
        timing.times.run += self.now().since(run_start);
        // The flow asks for a request to be sent again. That needs its response in the journal, but a run without a
        // claim has received it only in memory. Once the run is released, the sender of the request stores the
        // response, and the run retries when it is next claimed.
        if !has_claim && matches!(execution.run().outcome(), Some(Ok(RunOutcome::RetryStep { .. }))) {
            return Ok(Concluded { outcome: Ok(Disposition::Release), execution: Some(execution) });
        }
        // A step whose absolute URL matches the base URL of no destination is refused for good. The tenant may have
        // just been given such a base URL through another host, so this host first brings its copy of them up to date.
        if execution.has_unresolved_url(item, self.host()) && Box::pin(self.deps.resources.sync()).await.is_err() {
            return Ok(Concluded::without_guest(Ok(Disposition::Release)));
        }
        match execution.guard_overlap(&self.deps.service.repository, item).await? {
            Turn::Granted => {}
            Turn::NeedsClaim => return Ok(Concluded::without_guest(Ok(Disposition::Release))),
            Turn::Taken => {
                let run_after = env.now() + OVERLAP_DELAY;
                return Ok(Concluded::without_guest(Ok(Disposition::Postpone { run_after })));
            }
        }
        match execution.conclude(item, &input.event, &journal, self.host()).await {
            Err(failure) if failure.class == FailureClass::NotRun => Err(failure),
            outcome => Ok(Concluded { outcome, execution: Some(execution) }),
        }
    }

    /// Runs `prepare`, its reads and the first segment of `run` under a single deadline.
    async fn start(
        &self,
        slot: &OccupiedSlot,
        start: Start,
        item: &ClaimedWorkItem,
        input: &mut Input,
        ticket: BatchTicket,
        timing: &mut Timing,
    ) -> Result<Execution, Failure> {
        let flow = &Arc::clone(&start.flow);
        let limit = self.deadline_of(&**flow);
        let deadline = Deadline::after(limit);
        let execution = async {
            let prepare_start = self.now();
            let mut binder = self.binder(item, flow.manifest(), None);
            let readings = if start.is_resumed {
                // The reads were recorded at the first suspension, so the batch must not wait for this run.
                drop(ticket);
                self.metrics.resumed_by_replay.increment(1);
                std::mem::take(&mut input.journal.readings)
            } else {
                timing.operation.begin_stage("prepare");
                let reads = start.prepare(slot, item, input, deadline.clone()).await;
                let prepared_at = self.now();
                timing.times.prepare = Some(prepared_at.since(prepare_start));
                let reads = reads?;
                if !reads.is_empty() {
                    timing.operation.begin_stage("read");
                }
                let mut bound = binder.bind_reads(&reads);
                if self.refresh(&mut binder, &bound).await {
                    bound = binder.bind_reads(&reads);
                }
                bound?;
                let request = self.event_reads(flow, item, &binder.stamp, &input.event, reads, deadline.clone())?;
                let readings = match request {
                    Some(request) => ticket.read(request).await,
                    None => {
                        drop(ticket);
                        Ok(Vec::new())
                    }
                };
                let had_no_reads = readings.as_ref().is_ok_and(Vec::is_empty);
                timing.times.read = if had_no_reads { None } else { Some(self.now().since(prepared_at)) };
                readings?
            };
            let run_start = self.now();
            timing.operation.begin_stage("run");
            let limits = GuestLimits { deadline: limit, ..flow.manifest().limits };
            let mut execution = start.run(slot, item, input, readings, deadline.clone(), limits).await;
            if let Cow::Owned(accounts) = binder.stamp {
                execution.accounts = Some(Box::new(accounts));
            }
            timing.times.run = self.now().since(run_start);
            Ok(execution)
        };
        deadline.timeout(DEADLINE_GRACE, pin!(execution)).await.unwrap_or_else(|| {
            Err(Failure::new(FailureClass::Deadline, format!("flow exceeded its deadline of {} ms", limit.as_millis())))
        })
    }

    /// Returns the seed of the run's random values and idempotency keys. It is derived from the event and a secret key,
    /// so that every execution of the run draws the same values.
    async fn seed(&self, item: &ClaimedWorkItem, input: &Input) -> Result<RandomSeed, Failure> {
        let store = &self.deps.service.repository;
        let key = self.deps.resources.seed_key(item.seed_key).await;
        let key = key.map_err(|error| Failure::new(FailureClass::NotRun, error.to_string()))?;
        let mut seed = RandomSeed::derive(&key, &input.event, input.action.as_ref());
        // An operator's replay draws the same values too, except for those in requests that an API has rejected. The
        // API would answer a repeated idempotency key with the same error.
        if item.replay {
            seed.redraws = Box::pin(query_with_retry(|| store.journals().redraws(item.id))).await?;
        }
        Ok(seed)
    }

    async fn replay_terms(&self, item: &ClaimedWorkItem) -> Result<ReplayTerms, Failure> {
        let store = &self.deps.service.repository;
        Ok(Box::pin(query_with_retry(|| store.journals().replay_terms(item.id))).await?)
    }

    fn settings(&self, event: &Event) -> Result<Option<Arc<Settings>>, Failure> {
        self.deps
            .resources
            .settings(&event.tenant, &event.pack)
            .map_err(|error| Failure::new(FailureClass::Host, error.to_string()))
    }

    /// Returns the event's part of a batch of reads, unless it has none.
    fn event_reads(
        &self,
        flow: &Arc<dyn Flow>,
        item: &ClaimedWorkItem,
        accounts: &AccountStamp,
        event: &Event,
        reads: Vec<RequestedRead>,
        deadline: Deadline,
    ) -> Result<Option<EventReads>, Failure> {
        if reads.is_empty() {
            return Ok(None);
        }
        Ok(Some(EventReads {
            flow: Arc::clone(flow),
            generation: item.generation,
            tenant: event.tenant.clone(),
            // This prefix marks the runs that set up or remove a connection to a provider. Only they may read with new
            // tokens that are not confirmed yet.
            connection_run: event.dedup_key.starts_with(CONNECTION_KEY_PREFIX).then_some(item.id),
            accounts: accounts.clone(),
            received_at: event.received_at,
            settings: self.settings(event)?,
            reads,
            deadline,
        }))
    }

    pub(super) fn now(&self) -> MonotonicTime {
        MonotonicTime(self.monotonic())
    }

    pub(super) fn monotonic(&self) -> Duration {
        self.deps.env.clock.monotonic()
    }
}

/// Returns the failure for a run during whose executions its host keeps dying.
fn crash_failure(item: &ClaimedWorkItem) -> Failure {
    tracing::error!(
        crashes = item.crashes,
        "a run is set aside as failed, because its host keeps dying while it executes"
    );
    let message = format!(
        "its host died or lost its lease during {} executions in a row, so the run may be the cause: check the host's log \
         and memory before you replay it",
        item.crashes
    );
    Failure::new(FailureClass::HostCrash, message)
}
