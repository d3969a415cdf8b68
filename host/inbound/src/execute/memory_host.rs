//! Runs one tenant's flows without a store, a network or a real clock, for pack fixtures.
//!
//! A [`Rerun`] decides what each execution commits. This module stands in only for the store and the
//! timeline, by applying those commits in memory. It keeps the order of lanes, but a failed flow is not retried.
//!
//! Executing takes no simulated time. The caller moves the clock, and runs receive their outcomes one by one as it passes
//! them. A run that has ended is replayed once from its journal, so that both ways of resuming a run are tested.

mod effects;
mod run;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::event::Event;
use forebay_core::model::flow::{FlowChanges, SourceState, TimerKey};
use forebay_core::model::ids::MessageId;
use forebay_core::model::journal::StepOutcome;
use forebay_core::model::message::{DueAction, NewMessage};
use forebay_core::model::names::RouteName;
use forebay_core::model::pack::{GenerationNumber, Ordering};
use forebay_core::model::reading::RecordedReads;
use forebay_core::model::step::Operation;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_tenants::Settings;
use forebay_wasm::{Deadline, LoadedGeneration, LogBuffer};

use self::effects::Signals;
use self::run::HostedRun;
use super::{Flow, FlowTrace, ReadTransport, Rerun, RunInput, read_all};

/// The position of a run among those of its host, in the order of their creation.
pub type RunIndex = usize;

/// A run and the number of one of its steps.
type StepKey = (RunIndex, u32);

/// The end of a step that lies ahead.
#[derive(Debug, Clone)]
pub struct Answer {
    /// The outcome.
    pub outcome: StepOutcome,
    /// Time at which it arrives.
    pub at: Timestamp,
    /// The order in which a real run received it, which can differ from the order of the times.
    pub position: Option<u32>,
}

/// Takes the place of what a step does.
#[derive(Debug, Clone)]
pub enum Stub {
    /// The step ends like this.
    Ends(Answer),
    /// The step never ends.
    Pending,
}

/// Takes a step and the time at which it begins. Without a stub, a request stays pending, and any other step is simulated.
pub type StepResponder = Box<dyn Fn(&Operation, Timestamp) -> Option<Stub> + Send + Sync>;

/// What happened when the clock moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fired {
    /// A step ended.
    Step,
    /// A named timer started a run.
    Timer,
}

/// What a run has done by the end of its scenario.
pub struct RunReport {
    /// What it started from.
    pub input: RunInput,
    /// Time at which it was created.
    pub created_at: Timestamp,
    /// Its steps and outcome.
    pub trace: FlowTrace,
    /// Describes how a replay of the flow differed, if it did.
    pub replay_difference: Option<String>,
}

/// Runs that execute one at a time.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Source(String),
    Route(RouteName),
}

struct Scheduled {
    outcome: StepOutcome,
    /// Whether the step has no time limit other than the flow's maximum age.
    is_expiry: bool,
}

/// The runs, signals, state, timers and clock of one scenario.
pub struct MemoryHost {
    /// The simulated time.
    pub now: Timestamp,
    /// Records that runs created from now on use instead of calling the readers.
    pub reads: Option<RecordedReads>,
    flow: Arc<LoadedGeneration>,
    settings: Option<Arc<Settings>>,
    transport: Arc<dyn ReadTransport>,
    respond: StepResponder,
    /// State by source key.
    states: BTreeMap<String, SourceState>,
    /// Pending timers, in firing order.
    timers: Vec<(Timestamp, TimerKey, RunInput)>,
    /// Timers that have fired, and whose runs have not begun. They can still be cancelled.
    fired: BTreeMap<TimerKey, RunIndex>,
    runs: Vec<HostedRun>,
    /// The unfinished runs of each lane.
    lanes: BTreeMap<Lane, BTreeSet<RunIndex>>,
    /// Runs that can begin.
    startable: BTreeSet<RunIndex>,
    /// Runs that have begun, and may be able to continue.
    woken: BTreeSet<RunIndex>,
    /// Runs whose guests wait in memory.
    parked: BTreeSet<RunIndex>,
    /// The ends of steps, by recorded position and time. A step that has ended otherwise keeps its entry.
    agenda: BTreeMap<(u32, Timestamp, StepKey), Scheduled>,
    signals: Signals,
}

impl MemoryHost {
    /// Number of waiting guests that stay in memory. Other runs are resumed by a replay.
    pub const PARKED_MAX: u32 = 16;

    /// Creates a host with the given setting overrides and initial states.
    pub fn new(
        flow: Arc<LoadedGeneration>,
        settings: Settings,
        states: BTreeMap<String, Bytes>,
        now: Timestamp,
        transport: Arc<dyn ReadTransport>,
        respond: StepResponder,
    ) -> Self {
        let expire_at = flow.manifest().state.as_ref().and_then(|policy| policy.ttl).map(|ttl| now + ttl);
        let states = states.into_iter().map(|(key, value)| (key, SourceState { value, updated_at: now, expire_at }));
        Self {
            now,
            reads: None,
            flow,
            settings: Some(Arc::new(settings)),
            transport,
            respond,
            states: states.collect(),
            timers: Vec::new(),
            fired: BTreeMap::new(),
            runs: Vec::new(),
            lanes: BTreeMap::new(),
            startable: BTreeSet::new(),
            woken: BTreeSet::new(),
            parked: BTreeSet::new(),
            agenda: BTreeMap::new(),
            signals: Signals::default(),
        }
    }

    /// Returns the number of runs so far, which is the index of the next one.
    pub fn run_count(&self) -> usize {
        self.runs.len()
    }

    /// Returns `true` if every run has ended.
    pub fn is_idle(&self) -> bool {
        self.runs.iter().all(HostedRun::has_ended)
    }

    /// Creates a run for each input. They share one batch of reads, unless one might depend on another's state.
    pub async fn submit(&mut self, inputs: Vec<RunInput>) {
        let runs = Vec::from_iter(inputs.into_iter().map(|input| self.create(input)));
        if self.flow.manifest().state.is_none() {
            self.read(&runs).await;
        }
    }

    /// Executes runs until none can go on without time passing.
    ///
    /// A run goes as far as it can before the next one begins, so that stubs are used in a predictable order.
    pub async fn settle(&mut self) {
        loop {
            if let Some(run) = self.woken.pop_first() {
                self.execute(run).await;
            } else if !self.end_next_step(self.now) {
                let Some(run) = self.startable.pop_first() else { return };
                self.begin(run).await;
            }
        }
    }

    /// Moves the clock to the next step or named timer that is due by `until`, and settles.
    pub async fn fire_next(&mut self, until: Timestamp) -> Option<Fired> {
        let timer = self.timers.first().map(|(due_at, ..)| *due_at).filter(|due_at| *due_at <= until);
        let fired = if self.end_next_step(timer.unwrap_or(until)) {
            Fired::Step
        } else {
            self.now = self.now.max(timer?);
            let (_, key, input) = self.timers.remove(0);
            let run = self.create(input);
            self.fired.insert(key, run);
            Fired::Timer
        };
        self.settle().await;
        Some(fired)
    }

    /// Lets time pass until every run has ended or would wait forever. Named timers do not fire.
    pub async fn run_out(&mut self) {
        loop {
            while let Some(entry) = self.agenda.first_entry().filter(|entry| entry.get().is_expiry) {
                entry.remove();
            }
            let Some((key, Scheduled { outcome, .. })) = self.agenda.pop_first() else { return };
            let (_, at, step) = key;
            self.end_step_at(step, outcome, at);
            self.settle().await;
        }
    }

    /// Describes each run.
    pub fn into_reports(self) -> Vec<RunReport> {
        self.runs.into_iter().map(HostedRun::into_report).collect()
    }

    /// Ends the step that is next on the agenda, if it is due by `until`.
    fn end_next_step(&mut self, until: Timestamp) -> bool {
        let Some(entry) = self.agenda.first_entry().filter(|entry| entry.key().1 <= until) else { return false };
        let ((_, at, step), Scheduled { outcome, .. }) = entry.remove_entry();
        self.end_step_at(step, outcome, at);
        true
    }

    fn end_step_at(&mut self, (run, number): StepKey, outcome: StepOutcome, at: Timestamp) {
        if self.runs[run].finish(number, outcome, at) {
            self.now = self.now.max(at);
            self.woken.insert(run);
        }
    }

    /// Ends a step now, unless it has ended.
    fn end_step(&mut self, step: StepKey, outcome: StepOutcome) {
        self.end_step_at(step, outcome, self.now);
    }

    /// Adds a run to the end of its lanes.
    fn create(&mut self, mut input: RunInput) -> RunIndex {
        let index = self.runs.len();
        let event = &input.event;
        let route = self.flow.manifest().routes.iter().find(|route| route.path == event.route);
        let ordering = route.filter(|_| input.timer.is_none()).map_or(Ordering::Source, |route| route.ordering);
        let source = event.source_key.clone().filter(|_| ordering != Ordering::None).map(Lane::Source);
        let route = (ordering == Ordering::Route).then(|| Lane::Route(event.route.clone()));
        let lanes = Vec::from_iter(source.into_iter().chain(route));
        for lane in &lanes {
            self.lanes.entry(lane.clone()).or_default().insert(index);
        }
        input.settings.clone_from(&self.settings);
        input.reads = self.reads.clone().unwrap_or(RecordedReads::NONE);
        let mut rerun = Rerun::new(Arc::clone(&self.flow), input, Arc::clone(&self.transport), Duration::MAX);
        rerun.log = LogBuffer::default();
        self.runs.push(HostedRun::new(index, rerun, self.reads.is_none(), lanes, self.now));
        self.promote(index);
        index
    }

    /// Lets a run begin if it is the first in all of its lanes.
    fn promote(&mut self, index: RunIndex) {
        let run = &self.runs[index];
        if !run.has_begun && run.lanes.iter().all(|lane| self.lanes[lane].first() == Some(&index)) {
            self.startable.insert(index);
        }
    }

    fn leave_lanes(&mut self, index: RunIndex) {
        self.startable.remove(&index);
        for lane in std::mem::take(&mut self.runs[index].lanes) {
            let members = self.lanes.entry(lane).or_default();
            members.remove(&index);
            if let Some(&successor) = members.first() {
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
        let settings = self.settings.clone();
        let transport = Arc::clone(&self.transport);
        let deadline = Deadline::after(limit);
        let flow: Arc<dyn Flow> = Arc::<LoadedGeneration>::clone(&self.flow);
        let fetched = read_all(&flow, GenerationNumber(1), settings, requests, transport, Env::system(), deadline);
        for (index, readings) in readers.into_iter().zip(fetched.await) {
            self.runs[index].rerun.readings = Some(readings);
        }
    }

    /// Applies the state and the timers of a run that is done.
    fn commit_output(&mut self, event: &Event, changes: FlowChanges, messages: &[NewMessage]) {
        if let Some((source, state)) = changes.state {
            self.states.remove(&source.key);
            self.states.extend(state.map(|state| (source.key, state)));
        }
        for (key, id) in changes.timers {
            self.timers.retain(|(_, pending, _)| *pending != key);
            if let Some(run) = self.fired.remove(&key) {
                self.runs[run].is_obsolete = !self.runs[run].has_begun;
            }
            self.timers.extend(id.and_then(|id| timer(event, id, messages)).map(|(at, input)| (at, key, input)));
        }
        self.timers.sort_by_key(|(due_at, ..)| *due_at);
    }

    fn state(&self, event: &Event) -> Option<Bytes> {
        let state = self.states.get(event.source_key.as_ref()?)?;
        state.expire_at.is_none_or(|expire_at| self.now < expire_at).then(|| state.value.clone())
    }
}

/// Returns the due time and the input of the timer that is the message `id`.
fn timer(event: &Event, id: MessageId, messages: &[NewMessage]) -> Option<(Timestamp, RunInput)> {
    let NewMessage { body, due_at, action, .. } = messages.iter().find(|message| message.id == id)?.clone();
    let timer = DueAction { id, name: action?.name, body, due_at };
    Some((due_at, RunInput::new(event.clone(), Some(timer))))
}
