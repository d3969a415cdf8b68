//! Executes one simulated run, and keeps its journal.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::{LeaseToken, WorkItemId};
use forebay_core::model::journal::{JournalHead, JournalUpdate, RecordedInput, Step, StepContext, StepOutcome};
use forebay_core::model::lineage::Lineage;
use forebay_core::model::pack::FailedHeadPolicy;
use forebay_core::model::queue::{QueueClass, QueueClasses};
use forebay_core::model::reading::{Reading, RecordedReads};
use forebay_core::model::signal::CALLBACK_SIGNAL;
use forebay_core::model::step::Operation;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{ClaimedWorkItem, WorkType};
use forebay_platform::env::Entropy;
use forebay_store::Disposition;
use forebay_wasm::{Invocation, JournalSource, Outcome, RunOutcome};

use super::effects::Ending;
use super::{Lane, PUBLIC_URL, RunIndex, RunReport, Simulation, StepKey, Trigger};
use crate::execute::durable::{Execution, HostContext, Start};
use crate::execute::input::Input;
use crate::execute::occupancy::{Occupancy, OccupiedSlot};
use crate::execute::outcome::disposition;
use crate::execute::{ExecuteOptions, FlowTrace, TracedStep};

/// A WorkItem and its journal.
pub(super) struct SimulatedRun {
    pub(super) trigger: Trigger,
    pub(super) item: ClaimedWorkItem,
    pub(super) input: Input,
    pub(super) lanes: Vec<Lane>,
    /// The results of its batch reads, once they are known.
    pub(super) readings: Option<Result<Vec<Reading>, Failure>>,
    pub(super) has_begun: bool,
    pub(super) journal: Vec<Step>,
    pub(super) family: Family,
    created_at: Timestamp,
    /// Its guest, while that waits in memory.
    execution: Option<Execution>,
    /// The numbers of its steps in the order of sending, which includes each retry that the flow requests.
    sent: Vec<u32>,
    /// The steps that such retries have replaced in the journal.
    retried: BTreeMap<u32, VecDeque<Step>>,
    /// Set once it has ended.
    pub(super) outcome: Option<Outcome>,
    replay_difference: Option<String>,
}

/// How a run is related to others.
pub(super) struct Family {
    pub(super) lineage: Lineage,
    /// The ancestor that has no parent.
    pub(super) root: RunIndex,
    /// The number of descendants, if this is the root.
    pub(super) size: u32,
    /// The step that waits for this run.
    pub(super) caller: Option<StepKey>,
    /// The children by the number of their step. A stubbed step has none.
    pub(super) children: BTreeMap<u32, RunIndex>,
}

/// Makes a callback URL depend only on its run and step.
struct NoEntropy;

impl Entropy for NoEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        bytes.fill(0);
    }
}

impl SimulatedRun {
    pub(super) fn new(index: RunIndex, trigger: Trigger, lanes: Vec<Lane>, now: Timestamp) -> Self {
        let item = work_item(&trigger);
        let event = trigger.event.clone();
        let action = trigger.timer.clone();
        let lineage = Lineage::root(item.id);
        Self {
            trigger,
            item,
            input: Input { event, action, is_obsolete: false, state: None, journal: JournalHead::default() },
            lanes,
            readings: None,
            has_begun: false,
            journal: Vec::new(),
            family: Family { lineage, root: index, size: 0, caller: None, children: BTreeMap::new() },
            created_at: now,
            execution: None,
            sent: Vec::new(),
            retried: BTreeMap::new(),
            outcome: None,
            replay_difference: None,
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.outcome.is_some()
    }

    /// Records the outcome of a step. Returns `false` if it already has one.
    pub(super) fn finish(&mut self, number: u32, outcome: StepOutcome, at: Timestamp) -> bool {
        let step = &mut self.journal[number as usize];
        if step.finished.is_some() {
            return false;
        }
        step.finished = Some((outcome.clone(), at));
        if let Some(execution) = &mut self.execution {
            execution.cursor_mut().finish(number, outcome, at);
        }
        true
    }

    pub(super) fn apply(&mut self, update: &JournalUpdate) {
        for Step { number, .. } in &update.steps {
            self.sent.push(*number);
            if let Some(replaced) = self.journal.get(*number as usize) {
                self.retried.entry(*number).or_default().push_back(replaced.clone());
            }
        }
        update.apply(&mut self.journal);
        if update.delivers_cancellation {
            self.item.cancellation = Cancellation::Delivered;
        }
    }

    pub(super) fn into_report(mut self) -> RunReport {
        // A stored run that was cancelled by force has stopped in the middle of its steps.
        let is_cancelled = self.item.cancellation == Cancellation::Completed || self.trigger.was_cancelled;
        let waiting = (!self.has_ended()).then(|| self.describe_wait());
        let trace_step = |number: &u32| {
            let retried = self.retried.get_mut(number).and_then(VecDeque::pop_front);
            TracedStep::timed(retried.unwrap_or_else(|| self.journal[*number as usize].clone()), self.created_at)
        };
        let steps = self.sent.iter().map(trace_step).collect();
        let outcome = self.outcome.unwrap_or(Ok(RunOutcome::Unanswered));
        RunReport {
            trigger: self.trigger,
            created_at: self.created_at,
            trace: FlowTrace { steps, outcome, is_cancelled, waiting },
            replay_difference: self.replay_difference,
        }
    }

    /// Says why a run that has not ended never will.
    fn describe_wait(&self) -> String {
        let Some(Step { number, operation, .. }) = self.journal.iter().find(|step| step.finished.is_none()) else {
            return "it is queued behind an earlier run that never ends".to_owned();
        };
        match operation {
            Operation::Wait { address, .. } if address.name.as_str() == CALLBACK_SIGNAL => {
                format!("step {number} waits for a callback that never arrives")
            }
            Operation::Wait { address, .. } => {
                let name = &address.name;
                let key = &address.key;
                format!("step {number} waits for the signal `{name}` with the key `{key}`, which never arrives")
            }
            Operation::Child(child) => format!("step {number} waits for the child `{}`, which never ends", child.flow),
            _ => format!("step {number} has no response"),
        }
    }
}

impl Simulation {
    /// Executes a run for the first time, with the current state of its source.
    pub(super) async fn begin(&mut self, index: RunIndex) {
        let state = self.state(&self.runs[index].trigger.event);
        let run = &mut self.runs[index];
        (run.has_begun, run.input.state) = (true, state);
        if run.input.is_obsolete {
            let reason = "the timer was cancelled or replaced".to_owned();
            return self.end(index, Ok(RunOutcome::Ignored { reason }), Ending::Done(None));
        }
        if run.readings.is_none() {
            self.read(&[index]).await;
        }
        self.execute(index).await;
    }

    /// Executes a run until it ends or suspends, and applies what it commits.
    pub(super) async fn execute(&mut self, index: RunIndex) {
        if self.runs[index].has_ended() {
            return;
        }
        let options = ExecuteOptions::default();
        let slot = Occupancy::new(&options).occupy(&self.runs[index].item, QueueClasses::NONE).await;
        let started = match self.evict(index) {
            Some(execution) => Ok(execution),
            None => self.start(index, &slot).await,
        };
        let mut execution = match started {
            Ok(execution) => execution,
            Err(failure) => return self.end(index, Err(failure.clone()), Ending::Dead(failure)),
        };
        let SimulatedRun { item, trigger, journal, .. } = &mut self.runs[index];
        let event = trigger.event.clone();
        execution.advance(&slot, &*journal).await;
        let host = HostContext {
            now: self.now,
            public_url: Some(PUBLIC_URL),
            entropy: &NoEntropy,
            transport: &*self.transport,
        };
        let concluded = execution.conclude(item, &event, &*journal, host).await;
        let (outcome, ending) = match concluded
            .map(|outcome| disposition(outcome, item, &event, FailedHeadPolicy::DEFAULT, &options.retry, self.now))
        {
            Ok(Some(Disposition::Wait { messages, changes, .. })) => {
                let mut update = changes.journal;
                let stubs = update.as_mut().map(|update| self.take_stubs(update, &messages));
                execution.confirm(update.as_ref());
                self.runs[index].input.journal.input = Some(execution.seen().clone());
                self.suspend(index, execution);
                if let Some((update, stubs)) = update.zip(stubs) {
                    self.woken.extend(update.can_continue.then_some(index));
                    self.commit_steps(index, update, stubs, &messages);
                }
                return;
            }
            Ok(Some(Disposition::Done { messages, changes, .. })) => {
                let mut changes = *changes.unwrap_or_default();
                if let Some(mut update) = changes.journal.take() {
                    let stubs = self.take_stubs(&mut update, &messages);
                    self.commit_steps(index, update, stubs, &messages);
                }
                let is_cancelled = changes.cancellation == Some(Cancellation::Completed);
                let ending = if is_cancelled { Ending::Cancelled } else { Ending::Done(changes.result.take()) };
                self.commit_output(&event, changes, &messages);
                (execution.run().outcome().cloned().expect("a flow that is done has ended"), ending)
            }
            Ok(_) => unreachable!("`conclude` returns failures as errors"),
            Err(failure) => (Err(failure.clone()), Ending::Dead(failure)),
        };
        self.runs[index].replay_difference = self.check_replay(index, execution).await;
        self.end(index, outcome, ending);
    }

    /// Takes a run's guest out of memory.
    pub(super) fn evict(&mut self, index: RunIndex) -> Option<Execution> {
        let execution = self.runs[index].execution.take()?;
        self.parked -= 1;
        Some(execution)
    }

    fn suspend(&mut self, index: RunIndex, mut execution: Execution) {
        if execution.is_resumable() && self.parked < Self::PARKED_MAX {
            execution.park();
            self.parked += 1;
            self.runs[index].execution = Some(execution);
        }
    }

    /// Starts a guest at the beginning of the run's journal.
    async fn start(&mut self, index: RunIndex, slot: &OccupiedSlot) -> Result<Execution, Failure> {
        let manifest = self.flow.manifest();
        let deadline = self.deadline();
        let SimulatedRun { item, trigger, input, readings, journal, .. } = &mut self.runs[index];
        let readings = readings.clone().unwrap_or(Ok(Vec::new()))?;
        input.journal.steps = journal.page(0).await?;
        let start =
            Start::new(item, input, Arc::clone(&self.flow) as _, trigger.seed(), self.settings.clone(), self.now)?;
        Ok(start.run(slot, item, input, readings, deadline, manifest.limits).await)
    }

    /// Replays a flow that has ended, as a host would that had lost it. Describes the difference, if there is one.
    async fn check_replay(&mut self, index: RunIndex, execution: Execution) -> Option<String> {
        let SimulatedRun { item, trigger, journal, readings, .. } = &mut self.runs[index];
        let original = execution.run().outcome().filter(|_| !journal.is_empty())?.clone();
        // A flow that has failed has not stored the order of its last completions.
        let manifest = self.flow.manifest();
        let context = StepContext::unstored(item.id, manifest, Some(PUBLIC_URL), self.now);
        let JournalUpdate { positions, .. } = execution.run().cursor.abandonment(context);
        let mut journal = journal.clone();
        JournalUpdate { positions, ..JournalUpdate::default() }.apply(&mut journal);

        let RecordedInput { state, settings, .. } = execution.seen().clone();
        let timer = trigger.timer.as_ref();
        let state = state.as_deref();
        let settings = settings.as_ref();
        let invocation = Invocation {
            timer,
            seed: trigger.seed(),
            state,
            settings,
            ..Invocation::new(&trigger.event, trigger.attempt)
        };
        let reads = RecordedReads::Retained(readings.clone()?.ok()?);
        let replayed = self.flow.dry_run(invocation, &reads, &journal, manifest.limits.deadline).await.outcome;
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
}

fn work_item(Trigger { event, timer, attempt, was_cancelled, .. }: &Trigger) -> ClaimedWorkItem {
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
        cancellation: if *was_cancelled { Cancellation::Delivered } else { Cancellation::None },
        class: QueueClass::Default,
        backlog: None,
    }
}
