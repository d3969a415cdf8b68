//! The one driver of flows outside the executors: for previews, verifications, rehearsals and fixtures.
//!
//! A [`Rerun`] executes a run with the executor's own [`Start`] and [`Execution`], so the same input and journal lead to
//! the same steps, limits and failures. It stores and sends nothing. Its callers differ only in where they get the
//! answers to steps:
//!
//! | Caller | Answers |
//! |---|---|
//! | Verification, rehearsal | The stored journal, and nothing beyond it |
//! | Preview | The outcomes of similar steps of a past run |
//! | Fixture | Stubs, and the other runs of a `memory_host` |
//!
//! A preview and an exported fixture are *playbacks* of a past run. With each outcome and each timer, they also tell
//! the guest what time that run saw, so it does not matter how long the host postponed the original requests.
//!
//! A guest's *timer* is the timeout with which it awaits its steps, unlike `RunInput::timer`, which is a named timer
//! that has started the run. *Reads* are the lookups that the guest's `prepare` function asks for before the flow
//! starts.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::event::Event;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::ids::{LeaseToken, WorkItemId};
use forebay_core::model::journal::{Cursor, Finished, JournalHead, JournalUpdate, Reception, Step};
use forebay_core::model::message::{DueAction, NewMessage};
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::pack::GuestLimits;
use forebay_core::model::queue::{QueueClass, QueueClasses};
use forebay_core::model::reading::{Reading, RecordedReads, RequestedRead};
use forebay_core::model::step::{Operation, StepErrorKind, StepKind};
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{ClaimedWorkItem, WorkType};
use forebay_platform::env::Entropy;
use forebay_store::Disposition;
use forebay_tenants::Settings;
use forebay_wasm::{
    Deadline, JournalSource, LoadedGeneration, LogBuffer, Outcome, RandomSeed, RunOutcome, replay_reads,
};

use super::ExecuteOptions;
use super::binding::{Binder, Cache};
use super::durable::{Execution, HostContext, Start};
use super::input::Input;
use super::occupancy::{Occupancy, OccupiedSlot, Purpose};
use super::outcome::RouteLanePolicy;
use super::reads::ReadTransport;

/// The beginning of the callback URLs that a [`Rerun`] creates.
pub const PUBLIC_URL: &str = "https://forebay.test";

/// What the guest of one run sees, except for its steps.
#[derive(Debug, Clone)]
pub struct RunInput {
    /// The WorkItem.
    pub id: WorkItemId,
    /// The Event, or the one that set the timer.
    pub event: Event,
    /// The timer that fired, if one started the run.
    pub timer: Option<DueAction>,
    /// Its connections. A commit adds the bindings that it makes.
    pub accounts: AccountStamp,
    /// The number of the attempt.
    pub attempt: u32,
    /// The secret from which the run's random values and idempotency keys derive.
    pub seed: RandomSeed,
    /// The stored state of the source when the run started.
    pub state: Option<Bytes>,
    /// The tenant's settings when the run started.
    pub settings: Option<Arc<Settings>>,
    /// The records that answer its batch reads.
    pub reads: RecordedReads,
    /// Whether this repeats a run that ended as cancelled. Its answers say which steps failed for that reason.
    pub was_cancelled: bool,
    /// For a playback, the clock of the past run in its first segment.
    pub began_at: Option<Timestamp>,
}

impl RunInput {
    /// Creates the input of a first attempt that no database knows.
    pub fn new(event: Event, timer: Option<DueAction>) -> Self {
        Self {
            id: WorkItemId::from_bytes(*timer.as_ref().map_or(event.id.as_bytes(), |timer| timer.id.as_bytes())),
            seed: RandomSeed::public(&event, timer.as_ref()),
            event,
            timer,
            accounts: AccountStamp::default(),
            attempt: 1,
            state: None,
            settings: None,
            reads: RecordedReads::NONE,
            was_cancelled: false,
            began_at: None,
        }
    }
}

/// What the executor would store for one execution.
#[derive(Default)]
pub struct Commit {
    /// The changes to the journal.
    pub update: JournalUpdate,
    /// The messages of new steps, and the output of a run that is done.
    pub messages: Vec<NewMessage>,
    /// Its changes to state and timers.
    pub changes: FlowChanges,
    /// `None` if the run suspends.
    pub ending: Option<Ending>,
}

/// How a run has ended.
pub enum Ending {
    /// With this result.
    Done(Option<Bytes>),
    /// Because it was cancelled.
    Cancelled,
    /// With a failure, which a host might retry.
    Dead(Failure),
}

/// A run that executes without being stored.
pub struct Rerun {
    /// What the run started with.
    pub input: RunInput,
    /// The results of its batch reads, once they are known.
    pub readings: Option<Result<Vec<Reading>, Failure>>,
    /// How far its cancellation has come. A guest that is in memory does not notice a change.
    pub cancellation: Cancellation,
    /// What the guest has logged.
    pub log: LogBuffer,
    flow: Arc<LoadedGeneration>,
    limits: GuestLimits,
    /// Supplies base URLs, and is never called.
    transport: Arc<dyn ReadTransport>,
    head: JournalHead,
    /// `None` while the guest is not in memory, and an error if it could not be started.
    execution: Option<Result<Execution, Failure>>,
    prepare_fuel: u64,
}

/// Makes a callback URL depend only on its run and step.
struct NoEntropy;

impl Entropy for NoEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        bytes.fill(0);
    }
}

impl Rerun {
    /// Creates a run that has no steps yet, on a host with this `flow.deadline_ms`. Its guest logs nothing.
    pub fn new(
        flow: Arc<LoadedGeneration>,
        input: RunInput,
        transport: Arc<dyn ReadTransport>,
        deadline_max: Duration,
    ) -> Self {
        let limits = flow.manifest().limits;
        Self {
            readings: None,
            cancellation: if input.was_cancelled { Cancellation::Completed } else { Cancellation::None },
            log: LogBuffer::muted(),
            head: JournalHead { began_at: input.began_at, ..JournalHead::default() },
            input,
            flow,
            limits: GuestLimits { deadline: limits.deadline.min(deadline_max), ..limits },
            transport,
            execution: None,
            prepare_fuel: 0,
        }
    }

    /// Gives the run a journal. Such a run is not a playback.
    ///
    /// A run records its input and its reads when it first suspends. If the journal has them, the run resumes with
    /// them. Otherwise it is an operator's replay: a new execution that reads afresh, but reuses the steps of an
    /// earlier one.
    pub fn with_journal(self, mut head: JournalHead) -> Self {
        let readings = head.input.is_some().then(|| Ok(std::mem::take(&mut head.readings)));
        Self { readings, head, input: RunInput { began_at: None, ..self.input }, ..self }
    }

    /// Executes the guest as far as `journal` and the outcomes passed to [`Self::finish`] allow. A guest that is not in
    /// memory starts from the beginning.
    pub async fn advance(&mut self, journal: &dyn JournalSource, now: Timestamp) {
        let slot = self.occupy().await;
        if self.execution.is_none() {
            self.execution = Some(self.start(&slot, journal, now).await);
            // In a playback, the timer must fire when it did in the past run, and not by the simulated clock.
            self.pause_timer(true);
        }
        if let Some(Ok(execution)) = &mut self.execution {
            execution.advance(&slot, journal, &|| now).await;
        }
    }

    /// Fires the timer of a guest that is in memory, if it waits with one.
    pub async fn fire_timer(&mut self, at: Timestamp) {
        let slot = self.occupy().await;
        if let Some(Ok(execution)) = &mut self.execution {
            execution.fire_timer(&slot, at).await;
        }
    }

    /// Returns a slot from a private [`Occupancy`], so that only the limits of the guest engine apply.
    fn occupy(&self) -> impl Future<Output = OccupiedSlot> + use<> {
        let item = self.item();
        async move { Occupancy::new(&ExecuteOptions::default()).occupy(&item, QueueClasses::NONE, Purpose::Claim).await }
    }

    /// Returns what the executor would store after [`Self::advance`], and goes on as if it were stored.
    ///
    /// `answers` is called with each new step and the messages. If it returns `true`, the step stays outstanding until
    /// it is [finished](Self::finish), even if a host would have ended it at once. The exception is a `Timer` step,
    /// which only records that the guest's timer has already fired.
    pub async fn commit(
        &mut self,
        journal: &dyn JournalSource,
        now: Timestamp,
        mut answers: impl FnMut(&Step, &[NewMessage]) -> bool,
    ) -> Commit {
        let dead = |failure| Commit { ending: Some(Ending::Dead(failure)), ..Commit::default() };
        let item = self.item();
        let event = &self.input.event;
        let execution = match self.execution.as_mut().expect("a run advances before it commits") {
            Ok(execution) => execution,
            Err(failure) => return dead(failure.clone()),
        };
        let host = HostContext { now, public_url: Some(PUBLIC_URL), entropy: &NoEntropy, transport: &*self.transport };
        let mut concluded = execution.conclude(&item, event, journal, host).await;
        // A playback has the refusals of its past run among its outcomes.
        if let (Ok(disposition), None) = (&mut concluded, self.input.began_at) {
            let mut binder = Binder {
                tenant: &item.tenant,
                manifest: self.flow.manifest(),
                transport: &*self.transport,
                stamp: Cow::Borrowed(&item.accounts),
                cache: Cache::Fresh,
            };
            if let Err(error) = binder.bind(disposition) {
                concluded = Err(execution.failure.insert(error.into()).clone());
            }
        }
        let (messages, mut changes, is_done) = match concluded {
            Ok(Disposition::Wait { messages, changes, .. }) => (messages, *changes, false),
            Ok(Disposition::Done { messages, changes, .. }) => (messages, *changes.unwrap_or_default(), true),
            Ok(_) => unreachable!("`conclude` returns failures as errors"),
            Err(failure) => return dead(failure),
        };
        if let Some(accounts) = changes.accounts.take() {
            self.input.accounts = accounts;
        }
        let mut update = changes.journal.take();
        for step in update.iter_mut().flat_map(|update| &mut update.steps) {
            if answers(step, &messages) && step.operation.kind() != StepKind::Timer {
                step.finished = None;
            }
        }
        self.head.input = Some(execution.seen().clone());
        self.head.began_at = Some(execution.began_at);
        execution.confirm(update.as_ref());
        let update = update.unwrap_or_default();
        let ending = is_done.then(|| match changes.cancellation {
            Some(Cancellation::Completed) => Ending::Cancelled,
            _ => Ending::Done(changes.result.take()),
        });
        Commit { update, messages, changes, ending }
    }

    /// Gives the outcome of a step to a guest that is in memory. Any other guest must find it in its journal.
    ///
    /// In a playback, `reception` says when the past run received the outcome.
    pub fn finish(&mut self, number: u32, finished: Finished, reception: Option<Reception>) {
        // The timer stays paused for as long as the recording says when it fired. A run that has failed has stored
        // neither its last receptions nor the timer that may have preceded them, so the timer runs again for an outcome
        // without a reception. An aborted request never has one, and so does not show that the recording has ended.
        let is_aborted = matches!(&finished.outcome, Some(Err(error)) if error.kind == StepErrorKind::Withdrawn);
        self.pause_timer(reception.is_some() || is_aborted);
        if let Some(Ok(execution)) = &mut self.execution {
            execution.cursor_mut().place(number, reception);
            execution.cursor_mut().finish(number, finished);
        }
    }

    /// Sets whether the timer of a playback fires only through [`Self::fire_timer`].
    fn pause_timer(&mut self, is_paused: bool) {
        if let (Some(Ok(execution)), Some(_)) = (&mut self.execution, self.input.began_at) {
            execution.cursor_mut().pause_timer(is_paused);
        }
    }

    /// Returns how the flow has ended, or [`RunOutcome::Unanswered`] if it waits. This includes a failure that
    /// [`Self::commit`] has found, even if the run still waits for its requests before it ends.
    ///
    /// # Errors
    ///
    /// The failure that kept the execution from starting, or with which it has ended.
    pub fn outcome(&self) -> Outcome {
        let Some(execution) = &self.execution else { return Ok(RunOutcome::Unanswered) };
        let execution = execution.as_ref().map_err(Failure::clone)?;
        let outcome = execution.run().outcome().cloned().unwrap_or(Ok(RunOutcome::Unanswered));
        // A flow that ends with the error of its own cancellation has not failed, although `commit` notes a failure.
        let gives_up = matches!(outcome, Ok(RunOutcome::Cancelled { .. })) && self.cancellation != Cancellation::None;
        match &execution.failure {
            Some(failure) if !gives_up => Err(failure.clone()),
            _ => outcome,
        }
    }

    /// Returns the guest's place in its journal, if it is in memory.
    pub fn cursor(&self) -> Option<&Cursor> {
        Some(&self.execution()?.run().cursor)
    }

    /// Returns what the guest has started in place of the step that its journal has there, if that mismatch has ended
    /// it.
    pub fn diverging(&self) -> Option<&Operation> {
        self.execution()?.run().diverging.as_deref()
    }

    /// Returns the fuel that `prepare` and the guest in memory have consumed.
    pub fn fuel(&self) -> u64 {
        self.prepare_fuel + self.execution().map_or(0, |execution| execution.run().fuel)
    }

    /// Calls `prepare`, and returns the keys to read.
    ///
    /// # Errors
    ///
    /// [`FailureClass::Host`] if the pack does not declare the event's route, or else the failure of the guest's call.
    pub async fn prepare(&mut self, now: Timestamp, deadline: Deadline) -> Result<Vec<RequestedRead>, Failure> {
        let (start, item, input) =
            self.begin(JournalHead { began_at: self.head.began_at, ..JournalHead::default() }, now)?;
        let (reads, fuel) = self.flow.metered_prepare(start.invocation(&item, &input), deadline).await;
        self.prepare_fuel = fuel;
        reads
    }

    /// Keeps the guest of a suspended run in memory, without the engine's permits for executing. Returns `false` if it
    /// needs a journal replay anyway, which is the case once it has asked for a request to be sent again.
    pub fn park(&mut self) -> bool {
        let Some(Ok(execution)) = &mut self.execution else { return false };
        execution.park();
        execution.is_resumable()
    }

    /// Takes the guest out of memory.
    pub fn evict(&mut self) {
        self.execution = None;
    }

    /// Replays a flow that has ended, as a host would that had lost it. Returns the outcomes of both executions.
    pub async fn replay(&mut self, mut journal: Vec<Step>, now: Timestamp) -> Option<(Outcome, Outcome)> {
        let execution = self.execution.take()?.ok()?;
        let original = execution.run().outcome()?.clone();
        // A flow that has failed has stored neither its input nor the order of its last completions.
        let JournalUpdate { receptions, .. } = execution.run().cursor.abandonment();
        JournalUpdate { receptions, ..JournalUpdate::default() }.apply(&mut journal);
        self.head.input = Some(execution.seen().clone());
        self.head.began_at = Some(execution.began_at);
        drop(execution);
        self.log = LogBuffer::muted();
        self.advance(&journal, now).await;
        Some((original, self.outcome()))
    }

    fn execution(&self) -> Option<&Execution> {
        self.execution.as_ref()?.as_ref().ok()
    }

    /// Executes the guest's first segment. That shares its deadline with `prepare`, unless the reads are known.
    async fn start(
        &mut self,
        slot: &OccupiedSlot,
        journal: &dyn JournalSource,
        now: Timestamp,
    ) -> Result<Execution, Failure> {
        let head = JournalHead { steps: journal.page(0).await?, ..self.head.clone() };
        let (start, item, input) = self.begin(head, now)?;
        let deadline = Deadline::after(self.limits.deadline);
        let readings = match self.readings.clone() {
            Some(readings) => readings?,
            None => replay_reads(&self.prepare(now, deadline.clone()).await?, &self.input.reads)?,
        };
        self.readings = Some(Ok(readings.clone()));
        Ok(start.run(slot, &item, &input, readings, deadline, self.limits).await)
    }

    /// Returns what an executor has once it has claimed and loaded the run.
    fn begin(&self, journal: JournalHead, now: Timestamp) -> Result<(Start, ClaimedWorkItem, Input), Failure> {
        let RunInput { event, timer, seed, state, settings, .. } = self.input.clone();
        // A named timer still runs if the pack no longer has the route of the event that set it.
        if timer.is_none() && RouteLanePolicy::for_event(self.flow.manifest(), &event).is_none() {
            let reason = format!("the pack does not declare the route `{}`", event.route);
            return Err(Failure::new(FailureClass::Host, reason));
        }
        let item = self.item();
        let mut input = Input { event, action: timer, is_obsolete: false, state, journal };
        let start = Start::new(&item, &mut input, Arc::clone(&self.flow) as _, seed, settings, self.log.clone(), now)?;
        Ok((start, item, input))
    }

    /// Makes up the claim that the executor's code expects. Nothing checks its lease.
    fn item(&self) -> ClaimedWorkItem {
        let RunInput { id, event, timer, attempt, .. } = &self.input;
        ClaimedWorkItem {
            id: *id,
            event_id: event.id,
            work_type: if timer.is_some() { WorkType::WorkflowActionApply } else { WorkType::ConnectorEvent },
            tenant: event.tenant.clone(),
            generation: event.generation,
            lease: LeaseToken::from_bytes([0; 16]),
            epoch: 1,
            lease_until: Timestamp::MAX,
            attempt: *attempt,
            failures: 0,
            crashes: 0,
            seed_key: 1,
            accounts: self.input.accounts.clone(),
            reclaimed: false,
            origin: if timer.is_some() { RunOrigin::Timer } else { RunOrigin::Route },
            // The store sets this for the runs of timers too, so that their messages get IDs of their own.
            replay: timer.is_some(),
            journal_bytes: 0,
            cancellation: self.cancellation,
            class: QueueClass::Default,
            backlog: None,
        }
    }
}
