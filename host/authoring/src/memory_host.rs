//! Runs one tenant's flows without a store or a real clock, for the fixtures and unit tests of packs. It uses the
//! network only for a database that the author has named.
//!
//! A [`Rerun`], which is the executor's code for a run that is not stored, decides what each execution commits. This
//! module stands in for the store and the timeline, by applying those commits in memory. Stubs answer the requests.
//! Runs in one ordering lane, such as those of one source, execute one after another as on a real host, but a failed
//! flow is not retried.
//!
//! Executing takes no simulated time. Whatever will happen to a step later waits on the *agenda*, and happens when the
//! caller moves the clock past it. A *playback* is a run that was exported from a real host, and receives its outcomes
//! in the recorded order. Each run that ends is also put through a journal replay, to test both ways of resuming it.

pub(crate) mod blobs;
mod collecting;
pub(crate) mod connections;
mod effects;
pub(crate) mod records;
mod requests;
mod run;
pub(crate) mod stubs;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::connection::{ConnectionId, ConnectionNumber, StorageScope};
use forebay_core::model::event::Event;
use forebay_core::model::flow::{FlowChanges, TimerKey};
use forebay_core::model::ids::MessageId;
use forebay_core::model::journal::{Finished, Reception, StepOutcome};
use forebay_core::model::message::{DueAction, NewMessage};
use forebay_core::model::names::{DestinationName, RouteName};
use forebay_core::model::pack::{GenerationNumber, Ordering};
use forebay_core::model::reading::RecordedReads;
use forebay_core::model::record::Record;
use forebay_core::model::run_feed::Emitted;
use forebay_core::model::source_rules::SourceRules;
use forebay_core::model::step::Operation;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_publisher::simulated::SimulatedReply;
use forebay_tenants::Settings;
use forebay_wasm::{Deadline, LoadedGeneration, LogBuffer};
use parking_lot::Mutex;

use self::effects::Signals;
use self::records::ScopedRecords;
use self::requests::{DatabaseCall, OpenRequest};
pub(crate) use self::run::HostedRun;
use self::stubs::Stubs;
use crate::database::{Incarnation, TestDatabase};
use crate::held_writes::HeldWrites;
use forebay_executor::read_all;
use forebay_executor::{Flow, FlowTrace, Rerun, RunInput};

/// The position of a run among those of its host, in the order of their creation.
pub(crate) type RunIndex = usize;

/// A run and the number of one of its steps.
pub(crate) type StepKey = (RunIndex, u32);

/// The agenda position of an outcome that has no recorded one. It sorts after all recorded positions.
const UNPLACED: u32 = u32::MAX;

/// Takes the place of a step number in a [`StepKey`], for the timer that wakes the run itself.
const TIMER: u32 = u32::MAX;

/// The outcome that a stub gives to a step, and when.
#[derive(Debug, Clone)]
pub(crate) struct Answer {
    /// The outcome.
    pub(crate) outcome: StepOutcome,
    /// Time at which it arrives.
    pub(crate) at: Timestamp,
    /// In a playback, how the real run received the outcome. It may have received its outcomes in another order than
    /// that of their times.
    pub(crate) reception: Option<Reception>,
}

/// A canned result that replaces a whole step, so that the step has no effect of its own.
#[derive(Debug, Clone, Default)]
pub(crate) struct Stub {
    /// The time at which the last attempt of a recorded request began.
    pub(crate) sent_at: Option<Timestamp>,
    /// `None` if the step never ends.
    pub(crate) answer: Option<Answer>,
}

/// What happened when the clock moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fired {
    /// A step ended.
    Step,
    /// A named timer started a run.
    Timer,
}

/// What a run has done by the end of its scenario.
pub(crate) struct RunReport {
    /// What it started from.
    pub(crate) input: RunInput,
    /// Time at which it was created.
    pub(crate) created_at: Timestamp,
    /// Its steps and outcome.
    pub(crate) trace: FlowTrace,
    /// The values that its flow has emitted.
    pub(crate) emitted: Vec<Emitted>,
    /// Describes how the journal replay of the flow differed, if it did.
    pub(crate) replay_difference: Option<String>,
}

/// Identifies a queue of runs that execute one at a time.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum OrderingLane {
    Source(StorageScope, String),
    Route(StorageScope, RouteName),
}

/// Orders the agenda: by recorded position first, and then by time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AgendaKey {
    /// In a playback, the place of the outcome in the order in which the real run received them. Otherwise `UNPLACED`.
    position: u32,
    at: Timestamp,
    step: StepKey,
}

impl AgendaKey {
    /// Returns the key of an entry that is ordered only by its time.
    fn unplaced(at: Timestamp, step: StepKey) -> Self {
        Self { position: UNPLACED, at, step }
    }
}

/// A named timer that a flow has set. It starts a new run when it fires.
struct PendingTimer {
    due_at: Timestamp,
    key: TimerKey,
    input: RunInput,
}

/// An entry of the agenda.
enum Scheduled {
    /// The step ends. A request has the time at which its last attempt began.
    End { outcome: StepOutcome, sent_at: Option<Timestamp>, reception: Option<Reception> },
    /// A wait without a timeout ends because the flow has reached its maximum age. Only an explicit advance of the
    /// clock gets that far, so that a run which would wait forever is reported as such.
    Expiry(StepOutcome),
    /// The request is due for an attempt.
    Send(Box<OpenRequest>),
    /// An attempt of the request ends.
    Reply(Box<OpenRequest>, SimulatedReply),
    /// The run's timer may have run out.
    Wake,
    /// The batch that the run is gathering may be due.
    Gather,
    /// The run's timer fires, as it did in a real run.
    Fire,
}

/// The runs, signals, state, timers and clock of one scenario.
pub(crate) struct MemoryHost {
    /// The simulated time.
    pub(crate) now: Timestamp,
    /// Readings that runs created from now on use instead of calling the readers.
    pub(crate) reads: Option<RecordedReads>,
    flow: Arc<LoadedGeneration>,
    /// The overrides for the runs that are created from now on.
    pub(crate) settings: Arc<Settings>,
    pub(crate) stubs: Arc<Stubs>,
    /// The databases that the author has named.
    pub(crate) databases: Vec<Arc<TestDatabase>>,
    pub(crate) held_writes: Arc<Mutex<HeldWrites>>,
    /// Makes the tenant a new one to those databases, so that earlier tests do not affect this one.
    incarnation: Incarnation,
    /// The attempts that have begun, and have yet to reach their database.
    database_calls: VecDeque<DatabaseCall>,
    /// The times until which destinations have asked for no requests.
    backoffs: BTreeMap<(DestinationName, ConnectionNumber), Timestamp>,
    /// The state that the pack keeps for each source, by that source's key.
    pub(crate) states: ScopedRecords,
    /// The pack's key-value records, by key.
    pub(crate) records: ScopedRecords,
    /// Pending timers, in firing order.
    timers: Vec<PendingTimer>,
    /// Timers that have fired, and whose runs have not begun. They can still be cancelled.
    fired: BTreeMap<TimerKey, RunIndex>,
    /// The run that has set each timer last. Cancelling that run also cancels the timer.
    setters: BTreeMap<TimerKey, RunIndex>,
    pub(crate) runs: Vec<HostedRun>,
    /// The unfinished runs of each ordering lane, in order.
    lanes: BTreeMap<OrderingLane, VecDeque<RunIndex>>,
    /// Runs that can begin.
    startable: BTreeSet<RunIndex>,
    /// Runs that have begun, and may be able to continue.
    woken: BTreeSet<RunIndex>,
    /// Runs whose guests wait in memory.
    parked: BTreeSet<RunIndex>,
    /// What will happen to steps later. If a step ends in another way first, its entry stays and is ignored.
    agenda: BTreeMap<AgendaKey, Scheduled>,
    signals: Signals,
    /// Number of times that runs have asked to continue as new ones.
    continuations: u32,
}

impl MemoryHost {
    /// Number of waiting guests that stay in memory. Other runs are resumed by a journal replay.
    pub(crate) const PARKED_MAX: u32 = 16;
    /// Number of successors after which no further one starts. An endless loop of successors must not hang a test.
    pub(crate) const SUCCESSORS_MAX: u32 = 1_000;

    /// Creates a host with the given setting overrides and initial states.
    pub(crate) fn new(
        flow: Arc<LoadedGeneration>,
        settings: Settings,
        states: BTreeMap<String, Bytes>,
        now: Timestamp,
        stubs: Stubs,
    ) -> Self {
        let expire_at = flow.manifest().state.as_ref().and_then(|policy| policy.ttl).map(|ttl| now + ttl);
        let mut initial = ScopedRecords::default();
        for (key, value) in states {
            initial.set(&[StorageScope::Tenant], key, Some(Record { value, version: 0, updated_at: now, expire_at }));
        }
        Self {
            now,
            reads: None,
            flow,
            settings: Arc::new(settings),
            stubs: Arc::new(stubs),
            databases: Vec::new(),
            held_writes: Arc::default(),
            incarnation: Incarnation::new(),
            database_calls: VecDeque::new(),
            backoffs: BTreeMap::new(),
            states: initial,
            records: ScopedRecords::default(),
            timers: Vec::new(),
            fired: BTreeMap::new(),
            setters: BTreeMap::new(),
            runs: Vec::new(),
            lanes: BTreeMap::new(),
            startable: BTreeSet::new(),
            woken: BTreeSet::new(),
            parked: BTreeSet::new(),
            agenda: BTreeMap::new(),
            signals: Signals::default(),
            continuations: 0,
        }
    }

    /// Stores a record that no flow has written.
    pub(crate) fn put_record(&mut self, scope: StorageScope, key: String, value: Bytes) {
        self.records.set(&[scope], key, Some(Record { value, version: 1, updated_at: self.now, expire_at: None }));
    }

    /// Returns the scopes that a run of the tenant sees.
    pub(crate) fn tenant_scopes(&self) -> Vec<StorageScope> {
        self.stubs.connections.lock().stamp(None).visible_scopes()
    }

    /// Returns the records of each connection that has any.
    pub(crate) fn connection_records(&self) -> BTreeMap<ConnectionId, Vec<(&String, &Record)>> {
        let connections = self.stubs.connections.lock();
        let records = |id: ConnectionId| (id.clone(), self.records.visible(&[StorageScope::Connection(id)]));
        connections.all().map(|(id, _)| records(id)).filter(|(_, records)| !records.is_empty()).collect()
    }

    /// Returns the number of runs so far, which is the index of the next one.
    pub(crate) fn run_count(&self) -> usize {
        self.runs.len()
    }

    /// Returns `true` if every run has ended.
    pub(crate) fn is_idle(&self) -> bool {
        self.runs.iter().all(HostedRun::has_ended)
    }

    /// Returns `true` if runs have asked for more than [`Self::SUCCESSORS_MAX`] successors.
    pub(crate) fn is_endless(&self) -> bool {
        self.continuations > Self::SUCCESSORS_MAX
    }

    /// Returns a request that is outstanding for lack of a stub, if there is one.
    pub(crate) fn unstubbed_request(&self) -> Option<&Operation> {
        self.runs.iter().find_map(|run| Some(&run.journal[*run.unstubbed.first()? as usize].operation))
    }

    /// Makes the timer of the next run that is created fire at this position and time. That run must be a playback.
    pub(crate) fn record_timer(&mut self, position: u32, at: Timestamp) {
        self.agenda.insert(AgendaKey { position, at, step: (self.runs.len(), TIMER) }, Scheduled::Fire);
    }

    /// Creates a run for each input. They share one batch of reads, unless one might depend on another's state.
    pub(crate) async fn submit(&mut self, inputs: Vec<RunInput>, rules: SourceRules) {
        let runs = Vec::from_iter(inputs.into_iter().map(|input| {
            let run = self.create(input);
            self.arrive(run, rules);
            run
        }));
        if self.flow.manifest().state.is_none() && rules == SourceRules::NONE {
            self.read(&runs).await;
        }
    }

    /// Executes runs until none can go on without time passing.
    ///
    /// A run goes as far as it can before the next one begins, so that stubs are used in a predictable order.
    pub(crate) async fn settle(&mut self) {
        loop {
            if let Some(call) = self.database_calls.pop_front() {
                self.call_database(call).await;
            } else if let Some(run) = self.woken.pop_first() {
                self.execute(run).await;
            } else if !self.end_next_step(self.now) {
                let Some(run) = self.startable.pop_first() else { return };
                if self.gather(run) {
                    self.begin(run).await;
                }
            }
        }
    }

    /// Moves the clock to the next step or named timer that is due by `until`, and settles.
    pub(crate) async fn fire_next(&mut self, until: Timestamp) -> Option<Fired> {
        let timer = self.timers.first().map(|timer| timer.due_at).filter(|due_at| *due_at <= until);
        let fired = if self.end_next_step(timer.unwrap_or(until)) {
            Fired::Step
        } else {
            self.now = self.now.max(timer?);
            let PendingTimer { key, input, .. } = self.timers.remove(0);
            let run = self.create(input);
            self.runs[self.setters[&key]].family.timer_runs.push(run);
            self.fired.insert(key, run);
            Fired::Timer
        };
        self.settle().await;
        Some(fired)
    }

    /// Returns when a step or a named timer is next due, unless runs can only reach their maximum age.
    pub(crate) fn next_due(&self) -> Option<Timestamp> {
        let step = self.agenda.iter().find(|(_, scheduled)| !matches!(scheduled, Scheduled::Expiry(_)));
        let timer = self.timers.first().map(|timer| timer.due_at);
        step.map(|(key, _)| key.at).into_iter().chain(timer).min()
    }

    /// Lets time pass until every run has ended or would wait forever. Named timers do not fire.
    pub(crate) async fn run_out(&mut self) {
        while let Some((AgendaKey { at, step, .. }, scheduled)) = self.agenda.pop_first() {
            if !matches!(scheduled, Scheduled::Expiry(_)) {
                self.carry_out(step, scheduled, at);
                self.settle().await;
            }
        }
    }

    /// Describes each run.
    pub(crate) fn into_reports(self) -> Vec<RunReport> {
        self.runs.into_iter().map(HostedRun::into_report).collect()
    }

    /// Carries out what is next on the agenda, if it is due by `until` and its run has begun or is gathering.
    fn end_next_step(&mut self, until: Timestamp) -> bool {
        let Some(entry) = self.agenda.first_entry() else { return false };
        let AgendaKey { at, step, .. } = *entry.key();
        let (run, _) = step;
        if at > until || !(self.runs[run].has_begun || matches!(entry.get(), Scheduled::Gather)) {
            return false;
        }
        let scheduled = entry.remove();
        self.carry_out(step, scheduled, at);
        true
    }

    /// Applies an entry of the agenda that is due `at` this time, and wakes its run if that can go on.
    fn carry_out(&mut self, (index, number): StepKey, scheduled: Scheduled, at: Timestamp) {
        let run = &mut self.runs[index];
        let wakes = match scheduled {
            Scheduled::End { outcome, sent_at, reception } => {
                run.finish(number, Finished { sent_at, ..Finished::new(outcome, at) }, reception)
            }
            Scheduled::Expiry(outcome) => run.finish(number, Finished::new(outcome, at), None),
            // The flow has aborted the request, or its run has been cancelled.
            Scheduled::Send(_) | Scheduled::Reply(..) if run.journal[number as usize].finished.is_some() => false,
            Scheduled::Send(request) => {
                self.now = self.now.max(at);
                return self.send((index, number), request);
            }
            Scheduled::Reply(request, reply) => {
                self.now = self.now.max(at);
                return self.receive((index, number), request, reply);
            }
            // The entry is outdated if the run has set another timer since.
            Scheduled::Wake => run.wake_at == Some(at) && !run.has_ended(),
            Scheduled::Gather if run.has_begun || run.has_ended() => false,
            Scheduled::Gather => {
                self.now = self.now.max(at);
                return self.promote(index);
            }
            Scheduled::Fire => {
                run.fired_at = Some(at);
                run.has_begun && !run.has_ended()
            }
        };
        if wakes {
            self.now = self.now.max(at);
            self.woken.insert(index);
        }
    }

    /// Ends a step now, unless it has ended.
    fn end_step(&mut self, step: StepKey, mut outcome: StepOutcome) {
        // In a cancelled run, a step that ends as cancelled must name the run's cancellation as the cause.
        if let Err(error) = &mut outcome
            && self.runs[step.0].rerun.cancellation != Cancellation::None
        {
            error.within_cancelled_run();
        }
        self.carry_out(step, Scheduled::End { outcome, sent_at: None, reception: None }, self.now);
    }

    /// Adds a run to the end of its ordering lanes.
    fn create(&mut self, input: RunInput) -> RunIndex {
        let event = &input.event;
        let route = self.flow.manifest().routes.iter().find(|route| route.path == event.route);
        // Only webhooks follow their route's setting. Timers, schedules and started flows are ordered by their source.
        let ordering = match route {
            Some(route) if input.timer.is_none() => route.ordering,
            _ => Ordering::Source,
        };
        let scope = input.accounts.lane_scope();
        let key = if ordering == Ordering::None { None } else { event.source_key.clone() };
        let source = key.map(|key| OrderingLane::Source(scope.clone(), key));
        let route = (ordering == Ordering::Route).then(|| OrderingLane::Route(scope, event.route.clone()));
        let lanes = Vec::from_iter(source.into_iter().chain(route));
        for lane in &lanes {
            self.lanes.entry(lane.clone()).or_default().push_back(self.runs.len());
        }
        self.add_run(input, lanes)
    }

    /// Adds a run that already has its place in `lanes`.
    fn add_run(&mut self, mut input: RunInput, lanes: Vec<OrderingLane>) -> RunIndex {
        let index = self.runs.len();
        input.accounts = input.accounts.completed(&self.stubs.connections.lock().accounts());
        input.settings = Some(Arc::clone(&self.settings));
        input.reads = self.reads.clone().unwrap_or(RecordedReads::NONE);
        let mut rerun = Rerun::new(Arc::clone(&self.flow), input, Arc::<Stubs>::clone(&self.stubs), Duration::MAX);
        rerun.log = LogBuffer::new(self.flow.manifest());
        self.runs.push(HostedRun::new(index, rerun, self.reads.is_none(), lanes, self.now));
        self.promote(index);
        index
    }

    /// Lets a run begin if it is the first in all of its ordering lanes.
    fn promote(&mut self, index: RunIndex) {
        let run = &self.runs[index];
        if !run.has_begun && run.lanes.iter().all(|lane| self.lanes[lane].front() == Some(&index)) {
            self.startable.insert(index);
        }
    }

    fn leave_lanes(&mut self, index: RunIndex) {
        self.startable.remove(&index);
        for lane in std::mem::take(&mut self.runs[index].lanes) {
            let members = self.lanes.entry(lane).or_default();
            members.retain(|member| *member != index);
            if let Some(&successor) = members.front() {
                self.promote(successor);
            }
        }
    }

    /// Calls `prepare` for these runs, and performs their reads in one batch.
    async fn read(&mut self, runs: &[RunIndex]) {
        let limit = self.flow.manifest().limits.deadline;
        let mut readers = Vec::new();
        let mut requests = Vec::new();
        for &index in runs {
            let HostedRun { rerun, calls_readers: true, .. } = &mut self.runs[index] else { continue };
            match rerun.prepare(self.now, Deadline::after(limit)).await {
                Err(failure) => rerun.readings = Some(Err(failure)),
                Ok(reads) => {
                    readers.push(index);
                    requests.push((rerun.input.event.tenant.clone(), rerun.input.event.received_at, reads));
                }
            }
        }
        let settings = Some(Arc::clone(&self.settings));
        let transport = Arc::<Stubs>::clone(&self.stubs);
        let deadline = Deadline::after(limit);
        let flow: Arc<dyn Flow> = Arc::<LoadedGeneration>::clone(&self.flow);
        let fetched = read_all(&flow, GenerationNumber(1), settings, requests, transport, Env::system(), deadline);
        for (index, readings) in readers.into_iter().zip(fetched.await) {
            self.runs[index].rerun.readings = Some(readings);
        }
    }

    /// Applies the state and the timers of a run that is done.
    fn commit_output(&mut self, index: RunIndex, event: &Event, changes: FlowChanges, messages: &[NewMessage]) {
        let accounts = self.runs[index].rerun.input.accounts.clone();
        if let Some((source, state)) = changes.state {
            self.states.set(&accounts.visible_scopes(), source.key, state);
        }
        for (key, id) in changes.timers {
            self.setters.insert(key, index);
            self.timers.retain(|timer| timer.key != key);
            // The old timer has fired, but its run may still be queued. If so, that run must not execute.
            if let Some(run) = self.fired.remove(&key) {
                self.runs[run].is_obsolete = !self.runs[run].has_begun;
            }
            // A timer without a message has been cancelled.
            if let Some(id) = id {
                self.timers.extend(pending_timer(event, &accounts, key, id, messages));
            }
        }
        self.timers.sort_by_key(|timer| timer.due_at);
    }

    /// Returns the state of a run's source, unless that has expired.
    fn state(&self, RunInput { event, accounts, .. }: &RunInput) -> Option<Bytes> {
        let state = self.states.get(&accounts.visible_scopes(), event.source_key.as_ref()?)?;
        state.expire_at.is_none_or(|expire_at| self.now < expire_at).then(|| state.value.clone())
    }
}

/// Builds a timer from the message `id`, which is how a real host would store it.
fn pending_timer(
    event: &Event,
    accounts: &AccountStamp,
    key: TimerKey,
    id: MessageId,
    messages: &[NewMessage],
) -> Option<PendingTimer> {
    let NewMessage { body, due_at, action, .. } = messages.iter().find(|message| message.id == id)?.clone();
    let timer = DueAction { id, name: action?.name, body, due_at };
    let input = RunInput { accounts: accounts.clone(), ..RunInput::new(event.clone(), Some(timer)) };
    Some(PendingTimer { due_at, key, input })
}
