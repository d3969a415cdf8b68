//! Drives a guest through its journal.
//!
//! A guest executes in *segments*, each of which ends when it awaits a step or returns. A [`Run`] checks the steps that
//! each segment starts against the journal, and resumes the guest for as long as the journal has completions for it.
//! This journal replay rebuilds the state of a flow that has run before. A guest that starts another step than the
//! recorded one has *diverged*, and fails. The comparison does not rely on the guest or its SDK.
//!
//! Starting a step sends nothing. New steps collect in the [`Cursor`]. The executor calls [`Run::advance`], and commits
//! them once the run suspends. The cursor is the guest's position in the journal. It does no I/O, and has only digests
//! of the stored steps, so this module loads whatever else it asks for.

use std::time::Duration;

use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::flow::GuestUsage;
use forebay_core::model::journal::{
    Completion, Cursor, NOT_IN_FLIGHT, Next, PAGE_STEPS, StartError, Step, StepEntry, StepOutcome,
};
use forebay_core::model::pack::GuestLimits;
use forebay_core::model::step::{Operation, StepKind};
use forebay_core::model::time::Timestamp;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};

use crate::operation::describe_operation;
use crate::output::bad_output;
use crate::{Deadline, RunOutcome};

/// Outcome of one execution of a flow.
pub type Outcome = Result<RunOutcome, Failure>;

/// What a guest did between two awaits.
pub struct Segment {
    /// What it asked of the host, in order.
    pub commands: Vec<Command>,
    /// Why it stopped.
    pub end: SegmentEnd,
    /// The fuel that it consumed.
    pub fuel: u64,
    /// The size of its linear memory at the end.
    pub memory_bytes: u64,
}

/// What a guest asks of the `steps` interface.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "nearly all commands are starts")]
pub enum Command {
    /// Starts the step with the next number.
    Start(Operation),
    /// Gives up the step with this number.
    Withdraw(u32),
    /// Sets whether later steps are carried out even if the run is cancelled, so that a flow can undo what it has done.
    Shield(bool),
    /// Limits the coming wait with a timeout. This is the last command of its segment.
    SetTimer(Duration),
}

/// The reason why a [`Segment`] ended.
pub enum SegmentEnd {
    /// The guest waits for its next completion.
    Awaits(Box<dyn Instance>),
    /// The guest returned or failed, and its instance is gone.
    Ended(Outcome),
}

impl From<Outcome> for Segment {
    fn from(outcome: Outcome) -> Self {
        Self { commands: Vec::new(), end: SegmentEnd::Ended(outcome), fuel: 0, memory_bytes: 0 }
    }
}

/// A guest that waits for a completion. It occupies no thread.
pub trait Instance: Send {
    /// Runs the next segment with fresh fuel. Its log lines are dropped if an earlier execution has written them.
    fn resume(
        self: Box<Self>,
        completion: Completion,
        is_replaying_journal: bool,
        deadline: Deadline,
    ) -> BoxFuture<'static, Segment>;

    /// Releases the permits of a running call until the next [`Self::resume`]. Those are its places in the limits on
    /// executing instances. The instance keeps its memory, and is then called *parked*.
    ///
    /// The caller must keep the number of parked instances within [`GuestOptions::parked_max`](crate::GuestOptions).
    /// An instance counts as parked until it is dropped or has its permits again, for which `resume` may have to wait.
    fn park(&mut self);

    /// Returns the memory that the instance occupies, in bytes.
    fn memory_bytes(&self) -> u64;
}

/// The stored steps of one run.
pub trait JournalSource: Sync {
    /// Returns the page that begins at step `start`.
    ///
    /// # Errors
    ///
    /// [`FailureClass::NotRun`] if the store is unavailable, and [`FailureClass::Host`] if the journal is corrupt.
    fn page(&self, start: u32) -> BoxFuture<'_, Result<Vec<StepEntry>, Failure>>;

    /// Returns a step, unless it does not exist.
    ///
    /// # Errors
    ///
    /// As for [`Self::page`].
    fn step(&self, number: u32) -> BoxFuture<'_, Result<Option<Step>, Failure>>;

    /// Returns what [`Cursor::set_sent_at`] needs to know about the outstanding requests `numbers`.
    ///
    /// That is the latest start of their current attempts, or `NOT_IN_FLIGHT` if any is not being sent. A guest's
    /// timeout runs from then, because it measures how long the destination takes and not how long the host makes a
    /// request queue.
    ///
    /// # Errors
    ///
    /// As for [`Self::page`].
    fn sent_at(&self, numbers: Vec<u32>) -> BoxFuture<'_, Result<Timestamp, Failure>>;
}

impl JournalSource for Vec<Step> {
    fn page(&self, start: u32) -> BoxFuture<'_, Result<Vec<StepEntry>, Failure>> {
        ready(Ok(self.iter().skip(start as usize).take(PAGE_STEPS as usize).map(Step::entry).collect())).boxed()
    }

    fn step(&self, number: u32) -> BoxFuture<'_, Result<Option<Step>, Failure>> {
        ready(Ok(self.get(number as usize).cloned())).boxed()
    }

    fn sent_at(&self, numbers: Vec<u32>) -> BoxFuture<'_, Result<Timestamp, Failure>> {
        let sent_at = |number: u32| self.get(number as usize).and_then(|step| step.sent_at).unwrap_or(NOT_IN_FLIGHT);
        ready(Ok(numbers.into_iter().map(sent_at).max().unwrap_or(NOT_IN_FLIGHT))).boxed()
    }
}

/// A guest and its place in its journal.
pub struct Run {
    /// The place in the journal.
    pub cursor: Cursor,
    /// The fuel that the guest has consumed so far.
    pub fuel: u64,
    /// The most that one segment has needed.
    pub usage: GuestUsage,
    /// For how long the latest segment had to wait for a core, an instance or memory.
    pub waited: Duration,
    /// What the guest has started in place of a stored step, if that has ended it.
    pub diverging: Option<Box<Operation>>,
    /// Commands of the latest segment that the cursor has not seen.
    commands: Vec<Command>,
    /// The timer with which the guest waits.
    timer: Option<Duration>,
    /// `None` only while a segment is executing.
    guest: Option<SegmentEnd>,
    limits: GuestLimits,
}

impl Run {
    /// Creates a run from its guest's first segment. `limits.deadline` applies to each later one.
    pub fn new(cursor: Cursor, first: Segment, limits: GuestLimits) -> Self {
        let Segment { commands, end, fuel, memory_bytes } = first;
        let usage = GuestUsage { fuel, fuel_limit: limits.fuel, memory_bytes, memory_limit_bytes: limits.memory_bytes };
        Self {
            cursor,
            fuel,
            usage,
            waited: Duration::ZERO,
            diverging: None,
            commands,
            timer: None,
            guest: Some(end),
            limits,
        }
    }

    /// Returns how the flow ended, or `None` if it waits. Only final after [`Self::advance`].
    pub fn outcome(&self) -> Option<&Outcome> {
        match &self.guest {
            Some(SegmentEnd::Ended(outcome)) => Some(outcome),
            Some(SegmentEnd::Awaits(_)) | None => None,
        }
    }

    /// Returns the number of a write that could be sent twice if the run committed what its guest has done so far.
    ///
    /// This concerns an operator's replay, which inherits the steps of an earlier execution. If the flow has changed or
    /// not come to an inherited write, the commit forgets that write, and nothing would keep the flow from sending it
    /// again later. A flow that has finished can repeat it only among the steps that it has just started, and one that
    /// has failed sends nothing more.
    pub fn endangered_write(&self) -> Option<u32> {
        let number = self.cursor.forgotten_write()?;
        match self.outcome() {
            None | Some(Ok(RunOutcome::Unanswered | RunOutcome::RetryStep { .. })) => Some(number),
            Some(Ok(RunOutcome::Ignored { .. } | RunOutcome::Completed(_))) => {
                self.cursor.unsent().any(|(_, operation)| operation.is_write()).then_some(number)
            }
            Some(Ok(RunOutcome::Cancelled { .. }) | Err(_)) => None,
        }
    }

    /// Returns the memory that the guest and the cursor occupy, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        let guest = match &self.guest {
            Some(SegmentEnd::Awaits(instance)) => instance.memory_bytes(),
            Some(SegmentEnd::Ended(_)) | None => 0,
        };
        guest + self.cursor.memory_bytes()
    }

    /// See [`Instance::park`].
    pub fn park(&mut self) {
        if let Some(SegmentEnd::Awaits(instance)) = &mut self.guest {
            instance.park();
        }
    }

    /// Executes the guest until it ends or must suspend. A failure of `journal` ends it. `now` is the real clock.
    ///
    /// The run must be discarded if this future is dropped.
    pub async fn advance(&mut self, journal: &dyn JournalSource, now: &(dyn Fn() -> Timestamp + Sync)) {
        if let Err(failure) = self.try_advance(journal, now).await {
            self.guest = Some(SegmentEnd::Ended(Err(failure)));
        }
    }

    /// Fires the timer with which the guest waits, if it has one.
    ///
    /// This is for executions that send nothing, such as previews and tests. They have no real attempts by which to
    /// decide whether the timer is due.
    pub async fn fire_timer(&mut self, at: Timestamp) {
        match self.timer.map(|delay| self.cursor.fire(delay, at, &self.limits)) {
            Some(Next::Completion(completion)) => self.resume(completion).await,
            Some(Next::Failed(failure)) => self.guest = Some(SegmentEnd::Ended(Err(failure))),
            _ => {}
        }
    }

    async fn try_advance(
        &mut self,
        journal: &dyn JournalSource,
        now: &(dyn Fn() -> Timestamp + Sync),
    ) -> Result<(), Failure> {
        loop {
            let commands = std::mem::take(&mut self.commands);
            let failure = self.outcome().and_then(|outcome| outcome.as_ref().err()).cloned();
            for command in commands {
                match command {
                    // A flow that gives up on a request and fails must not wait for that request.
                    Command::Withdraw(number) => _ = self.cursor.withdraw(number),
                    // The other commands of a segment that has failed are discarded.
                    _ if failure.is_some() => {}
                    Command::Start(operation) => self.start(&operation, journal).await?,
                    Command::Shield(is_shielded) => self.cursor.shield(is_shielded),
                    Command::SetTimer(delay) => self.timer = Some(delay),
                }
            }
            if let Some(failure) = failure {
                return Err(failure);
            }
            self.read_ahead(journal).await?;
            if self.outcome().is_some() {
                return self.check_end(journal).await;
            }
            match self.cursor.next(&self.limits, self.timer, now()) {
                Next::Completion(completion) => self.resume(completion).await,
                Next::Load(number) => {
                    let (_, outcome) = finished_step(journal, number).await?;
                    self.cursor.load(number, outcome);
                }
                Next::CheckAttempts(numbers) => self.cursor.set_sent_at(journal.sent_at(numbers).await?),
                Next::Suspend => return Ok(()),
                Next::Diverged(number) => return Err(divergence(journal, number, "waits without it").await),
                Next::Failed(failure) => return Err(failure),
            }
        }
    }

    async fn start(&mut self, operation: &Operation, journal: &dyn JournalSource) -> Result<(), Failure> {
        self.read_ahead(journal).await?;
        // A step can match the recorded one although their digests differ, for example if only a header that describes
        // the client has changed. Deciding that takes the whole stored operation.
        let stored = match self.cursor.step_to_compare(operation) {
            Some(number) => Some(journal.step(number).await?.ok_or_else(incomplete)?.operation),
            None => None,
        };
        match self.cursor.start_as(operation, stored.as_ref(), &self.limits) {
            Ok(()) => Ok(()),
            Err(StartError::Limit(failure)) => Err(failure),
            Err(StartError::Diverged(number)) => {
                self.diverging = Some(Box::new(operation.clone()));
                Err(divergence(journal, number, &format!("requests {}", describe_operation(operation))).await)
            }
        }
    }

    async fn read_ahead(&mut self, journal: &dyn JournalSource) -> Result<(), Failure> {
        if let Some(start) = self.cursor.wanted_page() {
            self.cursor.add_page(journal.page(start).await?);
        }
        Ok(())
    }

    async fn resume(&mut self, completion: Completion) {
        let Some(SegmentEnd::Awaits(instance)) = self.guest.take() else { unreachable!("the guest has not ended") };
        self.timer = None;
        // A long journal replay never waits for anything, and must not keep its thread from other runs.
        tokio::task::consume_budget().await;
        let deadline = Deadline::after(self.limits.deadline);
        let segment = instance.resume(completion, self.cursor.replaying().is_some(), deadline.clone()).await;
        self.waited = deadline.waited();
        self.fuel += segment.fuel;
        self.usage.fuel = self.usage.fuel.max(segment.fuel);
        self.usage.memory_bytes = self.usage.memory_bytes.max(segment.memory_bytes);
        self.commands = segment.commands;
        self.guest = Some(segment.end);
    }

    /// Checks that a guest that has returned started all of its recorded steps, and may retry the step that it names.
    async fn check_end(&mut self, journal: &dyn JournalSource) -> Result<(), Failure> {
        // `replaying` names the next recorded step that the guest has yet to start.
        if let Some(number) = self.cursor.replaying() {
            return Err(divergence(journal, number, "finishes without it").await);
        }
        match self.outcome() {
            Some(Ok(RunOutcome::RetryStep { index, .. })) if !self.cursor.can_retry(*index) => Err(bad_output(
                format!("cannot retry step {index}: a later step has been carried out, and may depend on its response"),
            )),
            _ => Ok(()),
        }
    }

    /// Prepares the cursor to send a step again, as [`RunOutcome::RetryStep`] asks. Its outcome must be stored.
    ///
    /// # Errors
    ///
    /// [`FailureClass::BadOutput`] unless the step is a request with a response, [`FailureClass::Host`] if its outcome
    /// is not stored, or the failure of `journal`. The cursor is then unchanged.
    pub async fn retry_step(
        &mut self,
        journal: &dyn JournalSource,
        number: u32,
        delay: Option<Duration>,
        reason: &str,
    ) -> Result<(), Failure> {
        let (step, outcome) = finished_step(journal, number).await?;
        if step.operation.kind() != StepKind::Request {
            return Err(bad_output(format!("cannot retry step {number}: only a request can be sent again")));
        }
        if outcome.is_err() {
            return Err(bad_output(format!("cannot retry step {number}: it has no response")));
        }
        self.cursor.retry(step, delay, reason);
        Ok(())
    }
}

async fn finished_step(journal: &dyn JournalSource, number: u32) -> Result<(Step, StepOutcome), Failure> {
    let step = journal.step(number).await?.ok_or_else(incomplete)?;
    let (outcome, _) = step.finished.clone().ok_or_else(incomplete)?;
    Ok((step, outcome))
}

fn incomplete() -> Failure {
    Failure::new(FailureClass::Host, "the journal is incomplete")
}

/// Returns the failure of a flow that did not repeat its recorded step `number`. `actual` says what it did instead.
async fn divergence(journal: &dyn JournalSource, number: u32, actual: &str) -> Failure {
    let recorded = match journal.step(number).await {
        Ok(Some(step)) => describe_operation(&step.operation),
        Ok(None) => return incomplete(),
        Err(failure) => return failure,
    };
    let message = format!(
        "step {number} was {recorded}, but the resumed flow {actual}. Steps must not depend on the attempt number"
    );
    Failure::new(FailureClass::NonDeterministic, message)
}
