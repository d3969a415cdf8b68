//! Runs one tenant's flows to their end without a store, a network or a real clock, for pack fixtures.
//!
//! The executor's own code decides what each execution commits. This module stands in only for the store, by applying
//! those commits in memory. Flows run one after another, and a failed flow is not retried.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use forebay_core::model::event::Event;
use forebay_core::model::failure::Failure;
use forebay_core::model::flow::{FlowChanges, SourceState, TimerKey};
use forebay_core::model::ids::{LeaseToken, WorkItemId};
use forebay_core::model::journal::{StepOutcome, outcome_bytes};
use forebay_core::model::message::{DueAction, NewMessage};
use forebay_core::model::pack::{FailedHeadPolicy, GenerationNumber};
use forebay_core::model::reading::{Reading, RecordedReads};
use forebay_core::model::step::StepRequest;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{ClaimedWorkItem, WorkType};
use forebay_platform::env::{self, Env};
use forebay_store::Disposition;
use forebay_tenants::Settings;
use forebay_wasm::{Invocation, Outcome, replay_reads};
use tokio::time::Instant;

use super::durable::Execution;
use super::input::Input;
use super::outcome::disposition;
use super::{ExecuteOptions, Flow, ReadTransport, read_all};

/// The requests that a flow made, and how it ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlowTrace {
    /// Each request with its outcome, or `None` if none was available.
    pub steps: Vec<(StepRequest, Option<StepOutcome>)>,
    /// Outcome of the last execution.
    pub outcome: Outcome,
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

/// Takes a step and the time at which it is sent. Returns its outcome and the time at which that arrives.
pub type StepResponder<'a> = &'a (dyn Fn(&StepRequest, Timestamp) -> Option<(StepOutcome, Timestamp)> + Sync);

/// The state, timers and clock that a sequence of flows shares.
pub struct Simulation {
    /// The simulated time.
    pub now: Timestamp,
    flow: Arc<dyn Flow>,
    settings: Option<Arc<Settings>>,
    /// State by source key.
    states: BTreeMap<String, SourceState>,
    /// Pending timers, in firing order.
    timers: Vec<(Timestamp, TimerKey, Trigger)>,
}

impl Simulation {
    /// Creates a simulation with the given setting overrides and initial states.
    pub fn new(flow: Arc<dyn Flow>, settings: Settings, states: BTreeMap<String, Bytes>, now: Timestamp) -> Self {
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
                let mut steps = Vec::new();
                let outcome = async { self.run_flow(trigger, readings?, respond, &mut steps).await }.await;
                traces.push(FlowTrace { steps, outcome });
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
        let fetched =
            read_all(&self.flow, GenerationNumber(1), settings, requests, transport, Env::system(), self.deadline());
        let mut fetched = fetched.await.into_iter();
        known.into_iter().filter_map(|result| result.or_else(|| fetched.next())).collect()
    }

    /// Executes a flow until it ends or a step gets no response. Appends its steps to `log`.
    async fn run_flow(
        &mut self,
        trigger: &Trigger,
        readings: Vec<Reading>,
        respond: StepResponder<'_>,
        log: &mut Vec<(StepRequest, Option<StepOutcome>)>,
    ) -> Outcome {
        let (flow, event, mut item) = (Arc::clone(&self.flow), &trigger.event, work_item(trigger));
        let mut input = Input {
            event: event.clone(),
            action: trigger.timer.clone(),
            is_obsolete: false,
            state: self.state(event),
            journal: Default::default(),
        };
        loop {
            let execution = Execution::new(&item, &input, flow.manifest(), self.settings.clone(), self.now)?;
            let outcome = flow.run(execution.invocation(), &readings, self.deadline()).await?;
            let concluded = execution.conclude(outcome.clone(), readings.clone(), self.now)?;
            let retry = ExecuteOptions::default().retry;
            let (messages, changes) =
                match disposition(concluded, &item, event, FailedHeadPolicy::DEFAULT, &retry, self.now) {
                    Some(Disposition::Wait { messages, changes, .. }) => (messages, *changes),
                    Some(Disposition::Done { messages, changes: Some(changes), .. }) => {
                        self.commit(event, *changes, &messages);
                        return Ok(outcome);
                    }
                    _ => return Ok(outcome),
                };
            let journal = &mut input.journal;
            if changes.input.is_some() {
                (journal.input, journal.readings) = (changes.input, readings.clone());
            }
            let mut update = changes.journal.expect("a suspension changes the journal");
            item.journal_bytes = update.bytes;
            for step in &mut update.steps {
                if let Some(message) = messages.iter().find(|message| message.id == step.message) {
                    step.finished = respond(&step.request, message.due_at);
                    log.push((step.request.clone(), step.finished.clone().map(|(outcome, _)| outcome)));
                }
                let Some((result, finished_at)) = &step.finished else { return Ok(outcome) };
                self.now = self.now.max(*finished_at);
                item.journal_bytes += outcome_bytes(result);
            }
            journal.apply(update);
        }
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
        backlog: None,
    }
}
