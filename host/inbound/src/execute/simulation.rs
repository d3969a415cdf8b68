//! Runs one tenant's flows to their end without a store, a network or a real clock, for pack fixtures.
//!
//! The executor's own code decides what each execution commits. This module stands in only for the store, by applying
//! those commits in memory. Flows run one after another, and a failed flow is not retried.
//!
//! A guest stays in memory, and receives its outcomes one by one in simulated time. When it has ended, it is replayed
//! once from its journal, so that both ways of resuming a run are tested.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::event::Event;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::flow::{FlowChanges, SourceState, TimerKey};
use forebay_core::model::ids::{LeaseToken, WorkItemId};
use forebay_core::model::journal::{JournalHead, JournalUpdate, RecordedInput, Step, StepContext, StepOutcome};
use forebay_core::model::message::{DueAction, NewMessage};
use forebay_core::model::pack::{FailedHeadPolicy, GenerationNumber};
use forebay_core::model::reading::{Reading, RecordedReads};
use forebay_core::model::step::{StepErrorKind, StepRequest};
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{ClaimedWorkItem, WorkType};
use forebay_platform::env::{self, Env, SystemEntropy};
use forebay_store::Disposition;
use forebay_tenants::Settings;
use forebay_wasm::{Invocation, JournalSource, LoadedGeneration, Outcome, RunOutcome, replay_reads};
use tokio::time::Instant;

use super::durable::{Execution, HostContext, Start};
use super::input::Input;
use super::outcome::disposition;
use super::{ExecuteOptions, Flow, ReadTransport, read_all};

/// The status of a step's response, or the kind of its error.
pub type StepResult = Result<u16, StepErrorKind>;

/// The requests that a flow made, and how it ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlowTrace {
    /// Each request with its result, or `None` if it never finishes.
    pub steps: Vec<(StepRequest, Option<StepResult>)>,
    /// Outcome of the last execution.
    pub outcome: Outcome,
    /// Describes how a replay of the flow differed, if it did.
    pub replay_difference: Option<String>,
}

impl From<Outcome> for FlowTrace {
    fn from(outcome: Outcome) -> Self {
        Self { steps: Vec::new(), outcome, replay_difference: None }
    }
}

/// The reason for a flow to run.
#[derive(Debug, Clone)]
pub struct Trigger {
    /// The event, or the one that set the timer.
    pub event: Event,
    /// The timer that fires.
    pub timer: Option<DueAction>,
    /// Attempt number that the guest sees.
    pub attempt: u32,
    /// Records to use instead of calling the readers.
    pub reads: Option<RecordedReads>,
}

impl Trigger {
    /// Creates the trigger for the first attempt of an event.
    pub fn new(event: Event) -> Self {
        Self { event, timer: None, attempt: 1, reads: None }
    }
}

/// The simulated end of a step.
#[derive(Debug, Clone)]
pub struct Answer {
    /// The outcome.
    pub outcome: StepOutcome,
    /// Time at which it arrives.
    pub at: Timestamp,
    /// The order in which a real run received it, which can differ from the order of the times.
    pub position: Option<u32>,
}

/// Takes a step and the time at which it is sent. Returns `None` if the step never finishes.
pub type StepResponder<'a> = &'a (dyn Fn(&StepRequest, Timestamp) -> Option<Answer> + Sync);

/// The steps of one simulated run.
#[derive(Default)]
struct Steps {
    journal: Vec<Step>,
    /// Answers that have not arrived, by position, time and step number.
    outstanding: BTreeMap<(u32, Timestamp, u32), Answer>,
    /// See [`FlowTrace::steps`]. Unlike the journal, it has an entry for each retry that the flow requests.
    log: Vec<(StepRequest, Option<StepResult>)>,
}

impl Steps {
    /// Applies a commit, and sends the steps among its messages.
    fn send(&mut self, update: &JournalUpdate, messages: &[NewMessage], respond: StepResponder<'_>) {
        update.apply(&mut self.journal);
        for message in messages {
            let Some(number) = message.step.as_ref().map(|step| step.tag.number) else { continue };
            let Some(request) = self.journal[number as usize].operation.request() else { continue };
            let answer = respond(request, message.due_at);
            let result = answer.as_ref().map(|answer| match &answer.outcome {
                Ok(response) => Ok(response.status),
                Err(error) => Err(error.kind),
            });
            self.log.push((request.clone(), result));
            self.outstanding
                .extend(answer.map(|answer| ((answer.position.unwrap_or(u32::MAX), answer.at, number), answer)));
        }
    }

    /// Records the answer that arrives next, and returns it with the number of its step.
    fn finish_next(&mut self) -> Option<(u32, Answer)> {
        let ((_, _, number), answer) = self.outstanding.pop_first()?;
        self.journal[number as usize].finished = Some((answer.outcome.clone(), answer.at));
        Some((number, answer))
    }
}

/// The state, timers and clock that a sequence of flows shares.
pub struct Simulation {
    /// The simulated time.
    pub now: Timestamp,
    flow: Arc<LoadedGeneration>,
    settings: Option<Arc<Settings>>,
    /// State by source key.
    states: BTreeMap<String, SourceState>,
    /// Pending timers, in firing order.
    timers: Vec<(Timestamp, TimerKey, Trigger)>,
}

impl Simulation {
    /// Creates a simulation with the given setting overrides and initial states.
    pub fn new(
        flow: Arc<LoadedGeneration>,
        settings: Settings,
        states: BTreeMap<String, Bytes>,
        now: Timestamp,
    ) -> Self {
        let expire_at = flow.manifest().state.as_ref().and_then(|policy| policy.ttl).map(|ttl| now + ttl);
        let states = states.into_iter().map(|(key, value)| (key, SourceState { value, updated_at: now, expire_at }));
        Self { now, flow, settings: Some(Arc::new(settings)), states: states.collect(), timers: Vec::new() }
    }

    /// Removes the next timer if it is due by `until`, and advances the clock to it.
    pub fn pop_timer(&mut self, until: Timestamp) -> Option<Trigger> {
        self.timers.first().filter(|(due_at, ..)| *due_at <= until)?;
        let (due_at, _, trigger) = self.timers.remove(0);
        self.now = self.now.max(due_at);
        Some(trigger)
    }

    /// Runs a flow for each trigger. They share one batch of reads, unless one might depend on another's state.
    pub async fn run(
        &mut self,
        triggers: &[Trigger],
        transport: &Arc<dyn ReadTransport>,
        respond: StepResponder<'_>,
    ) -> Vec<FlowTrace> {
        let mut traces = Vec::new();
        for batch in triggers.chunks(if self.flow.manifest().state.is_some() { 1 } else { usize::MAX }) {
            for (trigger, readings) in batch.iter().zip(self.read(batch, transport).await) {
                let trace = async { self.run_flow(trigger, readings?, respond).await }.await;
                traces.push(trace.unwrap_or_else(|failure| Err(failure).into()));
            }
        }
        traces
    }

    async fn read(&self, batch: &[Trigger], transport: &Arc<dyn ReadTransport>) -> Vec<Result<Vec<Reading>, Failure>> {
        let (mut known, mut requests) = (Vec::new(), Vec::new());
        for Trigger { event, timer, attempt, reads: recorded } in batch {
            let (timer, state, settings) = (timer.as_ref(), self.state(event), self.settings.as_ref());
            let invocation =
                Invocation { timer, state: state.as_deref(), settings, ..Invocation::new(event, *attempt) };
            known.push(match (self.flow.prepare(invocation, self.deadline()).await, recorded) {
                (Err(failure), _) => Some(Err(failure)),
                (Ok(reads), Some(recorded)) => Some(replay_reads(&reads, recorded)),
                (Ok(reads), None) => {
                    requests.push((event.tenant.clone(), event.received_at, reads));
                    None
                }
            });
        }
        let (settings, transport) = (self.settings.clone(), Arc::clone(transport));
        let flow: Arc<dyn Flow> = Arc::<LoadedGeneration>::clone(&self.flow);
        let fetched =
            read_all(&flow, GenerationNumber(1), settings, requests, transport, Env::system(), self.deadline());
        let mut fetched = fetched.await.into_iter();
        known.into_iter().filter_map(|result| result.or_else(|| fetched.next())).collect()
    }

    /// Executes a flow until it ends or waits in vain, and then checks that its journal reproduces it.
    async fn run_flow(
        &mut self,
        trigger: &Trigger,
        readings: Vec<Reading>,
        respond: StepResponder<'_>,
    ) -> Result<FlowTrace, Failure> {
        let (event, item) = (&trigger.event, work_item(trigger));
        let mut input = Input {
            event: event.clone(),
            action: trigger.timer.clone(),
            is_obsolete: false,
            state: self.state(event),
            journal: JournalHead::default(),
        };
        let (retry, mut steps) = (ExecuteOptions::default().retry, Steps::default());
        let mut execution = self.start(&item, &mut input, &readings).await?;
        let outcome = loop {
            execution.run.advance(&steps.journal).await;
            if execution.run.outcome().is_some() || execution.run.cursor.unsent().next().is_some() {
                let host = HostContext { now: self.now, public_url: None, entropy: &SystemEntropy };
                let concluded = match execution.conclude(&item, event, &steps.journal, host).await {
                    Ok(concluded) => concluded,
                    Err(failure) => break Err(failure),
                };
                match disposition(concluded, &item, event, FailedHeadPolicy::DEFAULT, &retry, self.now) {
                    Some(Disposition::Wait { messages, changes, .. }) => {
                        execution.confirm(changes.journal.as_ref());
                        if let Some(update) = &changes.journal {
                            steps.send(update, &messages, respond);
                            if !execution.is_resumable() {
                                input.journal.input = Some(execution.seen().clone());
                                input.journal.steps = steps.journal.page(0).await?;
                                execution = self.start(&item, &mut input, &readings).await?;
                            }
                            continue;
                        }
                    }
                    Some(Disposition::Done { messages, changes, .. }) => {
                        let changes = *changes.unwrap_or_default();
                        changes.journal.iter().for_each(|update| steps.send(update, &messages, respond));
                        self.commit(event, changes, &messages);
                        break execution.run.outcome().cloned().expect("a flow that is done has ended");
                    }
                    _ => unreachable!("`conclude` returns failures as errors"),
                }
            }
            let Some((number, Answer { outcome, at, .. })) = steps.finish_next() else {
                break Ok(RunOutcome::Unanswered);
            };
            self.now = self.now.max(at);
            execution.run.cursor.finish(number, outcome, at);
        };
        let replay_difference = self.check_replay(trigger, readings, execution, steps.journal).await;
        Ok(FlowTrace { steps: steps.log, outcome, replay_difference })
    }

    async fn start(
        &self,
        item: &ClaimedWorkItem,
        input: &mut Input,
        readings: &[Reading],
    ) -> Result<Execution, Failure> {
        let manifest = self.flow.manifest();
        let start = Start::new(item, input, manifest, self.settings.clone(), self.now)?;
        let first = self.flow.run(start.invocation(item, input), readings, self.deadline()).await;
        Ok(start.execution(first, readings.to_vec(), manifest.limits))
    }

    /// Replays a flow that has ended, as a host would that had lost it. Describes the difference, if there is one.
    async fn check_replay(
        &self,
        Trigger { event, timer, attempt, .. }: &Trigger,
        readings: Vec<Reading>,
        execution: Execution,
        mut journal: Vec<Step>,
    ) -> Option<String> {
        let original = execution.run.outcome().filter(|_| !journal.is_empty())?.clone();
        // A flow that has failed has not stored the order of its last completions.
        let work_item = WorkItemId::from_bytes(*event.id.as_bytes());
        let context = StepContext {
            work_item,
            pack: &event.pack,
            limits: &self.flow.manifest().limits,
            expire_at: self.now,
            public_url: None,
            entropy: [0; 32],
            now: self.now,
        };
        let (JournalUpdate { positions, .. }, _) = execution.run.cursor.completion(context).unwrap_or_default();
        JournalUpdate { positions, ..JournalUpdate::default() }.apply(&mut journal);

        let RecordedInput { state, settings, .. } = execution.seen().clone();
        let (timer, state, settings) = (timer.as_ref(), state.as_deref(), settings.as_ref());
        let invocation = Invocation { timer, state, settings, ..Invocation::new(event, *attempt) };
        let (reads, deadline) = (RecordedReads::Retained(readings), self.flow.manifest().limits.deadline);
        let replayed = self.flow.dry_run(invocation, &reads, &journal, deadline).await.outcome;
        let timed_out =
            |outcome: &Outcome| outcome.as_ref().is_err_and(|failure| failure.class == FailureClass::Deadline);
        if replayed == original || timed_out(&original) || timed_out(&replayed) {
            return None;
        }
        let actual = match replayed {
            Err(failure) => format!("fails with {failure}"),
            Ok(RunOutcome::Unanswered) => "waits for a step that the run did not wait for".to_owned(),
            Ok(_) => "has another result".to_owned(),
        };
        Some(format!("the replay of a run from its journal {actual}"))
    }

    fn commit(&mut self, event: &Event, changes: FlowChanges, messages: &[NewMessage]) {
        if let Some((source, state)) = changes.state {
            self.states.remove(&source.key);
            self.states.extend(state.map(|state| (source.key, state)));
        }
        for (key, id) in changes.timers {
            self.timers.retain(|(_, pending, _)| *pending != key);
            if let Some(NewMessage { id, body, due_at, action: Some(action), .. }) =
                messages.iter().find(|message| Some(message.id) == id).cloned()
            {
                let timer = Some(DueAction { id, name: action.name, body, due_at });
                self.timers.push((due_at, key, Trigger { timer, ..Trigger::new(event.clone()) }));
            }
        }
        self.timers.sort_by_key(|(due_at, ..)| *due_at);
    }

    fn state(&self, event: &Event) -> Option<Bytes> {
        let state = self.states.get(event.source_key.as_ref()?)?;
        state.expire_at.is_none_or(|expire_at| self.now < expire_at).then(|| state.value.clone())
    }

    fn deadline(&self) -> Instant {
        env::deadline(self.flow.manifest().limits.deadline)
    }
}

fn work_item(Trigger { event, timer, attempt, .. }: &Trigger) -> ClaimedWorkItem {
    ClaimedWorkItem {
        id: WorkItemId::from_bytes(*timer.as_ref().map_or(event.id.as_bytes(), |timer| timer.id.as_bytes())),
        event_id: event.id,
        work_type: if timer.is_some() { WorkType::WorkflowActionApply } else { WorkType::ConnectorEvent },
        tenant: event.tenant.clone(),
        generation: event.generation,
        lease: LeaseToken::from_bytes([0; 16]),
        epoch: 1,
        lease_until: Timestamp::MAX,
        attempt: *attempt,
        failures: 0,
        reclaimed: false,
        replay: timer.is_some(),
        journal_bytes: 0,
        cancellation: Cancellation::None,
        backlog: None,
    }
}
