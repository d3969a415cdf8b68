//! An execution's place in its journal.
//!
//! The guest starts steps and asks for completions. The cursor matches the starts against the stored steps, chooses each
//! completion, and collects what has to be stored. It works the same during a replay and after it, so a guest cannot tell
//! whether it has stayed in memory.
//!
//! Invariants:
//! - The stored positions are `0..n` without gaps. They include every completion that preceded a stored step or
//!   withdrawal.
//! - A completed step leaves nothing in memory but a count for each distinct request, from which keys derive.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::{
    Completion, Effect, Finished, JournalUpdate, PAGE_STEPS, Pacing, Step, StepContext, StepEntry, StepOutcome,
    operation_bytes, outcome_bytes,
};
use crate::model::cancellation::Cancellation;
use crate::model::failure::{Failure, FailureClass};
use crate::model::ids::MessageId;
use crate::model::keys::{Occurrence, Occurrences, spends_key};
use crate::model::message::NewMessage;
use crate::model::pack::GuestLimits;
use crate::model::retry::RetryPolicy;
use crate::model::step::{Operation, StepError, StepErrorKind, StepKind};
use crate::model::time::Timestamp;

/// Paces the retries that a flow requests. Without a requested delay they span one to two hours.
pub(super) const FLOW_RETRY: RetryPolicy =
    RetryPolicy { initial: Duration::from_millis(250), max: Duration::from_secs(600), failures_max: 24 };
/// Upper bound of the delay that a flow can request. GitHub's rate limit resets hourly.
pub(super) const FLOW_RETRY_DELAY_MAX: Duration = Duration::from_secs(3_600);
/// Maximum size of a step's request and response bodies together. They share a row, which TiDB limits to 6 MiB.
const STEP_BYTES_MAX: u64 = 5 << 20;
/// Number of new steps at which a transaction is full. The others follow in later ones.
pub(super) const COMMIT_STEPS_MAX: usize = 1_024;
/// The same for the size of their requests.
const COMMIT_BYTES_MAX: u64 = 4 << 20;
/// Total size of the outcomes that are kept until the guest asks for them. Others are read again.
const HELD_BYTES_MAX: u64 = 4 << 20;
/// Allowance for the bookkeeping of one step.
const STEP_OVERHEAD_BYTES: u64 = 512;

/// Where the stored steps come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The run recorded them itself, so it must make the same requests in the same order.
    Own,
    /// They were copied from the dead run that this one replays. Those that the flow has not asked for when it first
    /// suspends are discarded, and the rest become its own.
    Inherited {
        /// The number of completions that preceded the last successful step. An unsuccessful step among them is not
        /// sent again, because the flow has handled it, as with a 404 followed by a request that creates the resource.
        handled: u32,
        /// The last step that [has written](StepEntry::has_written), unless the operator allows repeating such steps.
        last_write: Option<u32>,
        /// The stored size of the journal.
        bytes: u64,
    },
}

/// The reason why a flow cannot start a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartError {
    /// The journal has another request under this number.
    Diverged(u32),
    /// The step exceeds a limit, or is a second response.
    Limit(Failure),
}

/// The answer to a guest that asks for its next completion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// The guest continues with this.
    Completion(Completion),
    /// The outcome of this step must be read and passed to [`Cursor::load`] first.
    Load(u32),
    /// The run must suspend.
    Suspend,
    /// An earlier execution started the step with this number before it waited.
    Diverged(u32),
    /// The flow cannot continue.
    Failed(Failure),
}

/// An execution's place in its journal. It decides what the guest receives, and what has to be stored.
#[derive(Debug, Clone)]
pub struct Cursor {
    origin: Origin,
    /// Stored steps that the guest has not started yet.
    ahead: VecDeque<StepEntry>,
    /// Whether the store may have further steps.
    has_more: bool,
    /// Number of steps that the guest has started.
    started: u32,
    /// Number of completions that it has received.
    received: u32,
    /// The value of `received` when it last started a step, or made a withdrawal that is stored.
    settled: u32,
    /// Stored steps that it has started and not received.
    open: BTreeMap<u32, StepEntry>,
    /// The finished ones among them, in the order in which it will receive them.
    available: BTreeSet<CompletionOrder>,
    /// Total size of the outcomes in `open`.
    held_bytes: u64,
    /// The latest completions, whose positions may not be stored.
    recent: VecDeque<Received>,
    /// Steps that it has started, and that are not stored.
    unsent: VecDeque<Unsent>,
    unsent_bytes: u64,
    /// How often it has started each operation.
    occurrences: Occurrences,
    /// Size of the requests that it has started and of the outcomes that it has received.
    total_bytes: u64,
    /// The change of the stored size that is not due to `unsent`.
    size_change: i64,
    /// Steps that it has withdrawn, and that are not stored as such, each with the value of `received` at the time.
    withdrawn: BTreeMap<u32, u32>,
    /// Whether it has started its response.
    has_responded: bool,
    /// The first inherited write in whose place it has started something else.
    replaced_write: Option<u32>,
    /// As the store has it.
    cancellation: Cancellation,
    /// The position at which the guest has learned of the cancellation, until that is stored.
    cancelled_at: Option<u32>,
}

/// A stored position comes first. Other outcomes follow in the order of their arrival, but cancellations last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct CompletionOrder {
    position: u32,
    is_cancelled: bool,
    at: Timestamp,
    number: u32,
}

/// The position of an outcome that has no stored one.
const UNPLACED: u32 = u32::MAX;

#[derive(Debug, Clone)]
struct Received {
    number: u32,
    position: u32,
    stored_position: Option<u32>,
    arrival: Arrival,
}

/// Tells an outcome from another one of the same step: its message, time, status and size.
type Arrival = (MessageId, Timestamp, Option<u16>, u64);

#[derive(Debug, Clone)]
struct Unsent {
    number: u32,
    started_after: u32,
    operation: Operation,
    key: Key,
    retries: u32,
    pacing: Pacing,
    /// Set if the step ends without being sent.
    error: Option<StepError>,
}

/// The idempotency key of a step that is not stored.
#[derive(Debug, Clone, Copy)]
enum Key {
    New(Occurrence),
    /// That of an earlier message, which carried the same request.
    Kept(MessageId),
}

impl Unsent {
    /// Returns the ID of the step's message, and its idempotency key.
    fn ids(&self, context: StepContext<'_>) -> (MessageId, MessageId) {
        let message = context.message_id(self.number, self.retries);
        match self.key {
            Key::Kept(key) => (message, key),
            Key::New(occurrence) if self.operation.request().is_some() => (message, context.keys.key(occurrence)),
            Key::New(occurrence) if self.operation.kind().is_child() => {
                let id = context.keys.id(occurrence, context.now);
                (id, id)
            }
            Key::New(_) => (message, message),
        }
    }
}

impl Cursor {
    /// Creates a cursor at the beginning of a journal, given its first page.
    pub fn new(origin: Origin, page: Vec<StepEntry>) -> Self {
        let mut cursor = Self {
            origin,
            ahead: VecDeque::new(),
            has_more: false,
            started: 0,
            received: 0,
            settled: 0,
            open: BTreeMap::new(),
            available: BTreeSet::new(),
            held_bytes: 0,
            recent: VecDeque::new(),
            unsent: VecDeque::new(),
            unsent_bytes: 0,
            occurrences: Occurrences::default(),
            total_bytes: 0,
            size_change: match origin {
                Origin::Own => 0,
                Origin::Inherited { bytes, .. } => -bytes.cast_signed(),
            },
            withdrawn: BTreeMap::new(),
            has_responded: false,
            replaced_write: None,
            cancellation: Cancellation::None,
            cancelled_at: None,
        };
        cursor.add_page(page);
        cursor
    }

    /// Sets how far the run's cancellation has come. This must precede the first step.
    pub fn with_cancellation(self, cancellation: Cancellation) -> Self {
        Self { cancellation, ..self }
    }

    /// Returns the stored progress of the cancellation. A cursor is outdated if a claim reports another.
    pub fn stored_cancellation(&self) -> Cancellation {
        self.cancellation
    }

    /// Returns the progress of the cancellation as far as the guest has come.
    pub fn cancellation(&self) -> Cancellation {
        if self.cancelled_at.is_some() { Cancellation::Delivered } else { self.cancellation }
    }

    /// Returns the first step of a page that must be passed to [`Self::add_page`] before the guest goes on.
    pub fn wanted_page(&self) -> Option<u32> {
        (self.has_more && self.ahead.is_empty()).then_some(self.started)
    }

    /// Adds the next page. One with fewer than [`PAGE_STEPS`] steps is the last.
    pub fn add_page(&mut self, page: Vec<StepEntry>) {
        self.has_more = page.len() >= PAGE_STEPS as usize;
        self.ahead.extend(page);
    }

    /// Returns the number of steps that the guest has started.
    pub fn started(&self) -> u32 {
        self.started
    }

    /// Returns the number of the next stored step if an earlier execution of this run has got further.
    pub fn replaying(&self) -> Option<u32> {
        self.ahead.front().filter(|_| self.origin == Origin::Own).map(|entry| entry.number)
    }

    /// Returns the kinds of the stored steps that the guest has started, and that have no outcome.
    pub fn outstanding(&self) -> impl Iterator<Item = StepKind> {
        self.open.values().filter(|entry| entry.finished.is_none()).map(|entry| entry.kind)
    }

    /// Returns the numbers of those steps, in order.
    pub fn outstanding_numbers(&self) -> Vec<u32> {
        self.open.values().filter(|entry| entry.finished.is_none()).map(|entry| entry.number).collect()
    }

    /// Returns the memory in use, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        let steps = self.open.len() + self.recent.len() + self.unsent.len();
        self.held_bytes + self.unsent_bytes + self.occurrences.memory_bytes() + steps as u64 * STEP_OVERHEAD_BYTES
    }

    /// Records that the guest has started a step.
    pub fn start(&mut self, operation: &Operation, limits: &GuestLimits) -> Result<(), StartError> {
        let number = self.started;
        let bytes = operation_bytes(operation);
        self.total_bytes += bytes;
        self.check_step(operation, limits).map_err(StartError::Limit)?;
        self.has_responded |= operation.kind() == StepKind::Respond;
        let digest = operation.digest();
        let stored = self.ahead.pop_front().map(|entry| (entry.digest == digest, entry));
        let mut key = Key::New(self.occurrences.add(digest));
        let reused = match (self.origin, stored) {
            (Origin::Own, Some((true, entry))) => Some(entry),
            (Origin::Own, Some((false, _))) => return Err(StartError::Diverged(number)),
            (Origin::Inherited { handled, .. }, Some((true, entry))) => match &entry.finished {
                Some(end) if end.succeeded() || entry.position.is_some_and(|position| position < handled) => {
                    self.size_change += (bytes + end.bytes).cast_signed();
                    Some(entry)
                }
                // A provider answers a known key with the same rejection again.
                Some(Finished { status: Some(status), .. }) if spends_key(*status) => None,
                // The parent's request may have taken effect.
                Some(_) | None => {
                    key = Key::Kept(entry.idempotency_key);
                    None
                }
            },
            (Origin::Inherited { .. }, Some((false, entry))) => {
                self.replaced_write = self.replaced_write.or(entry.has_written().then_some(number));
                None
            }
            (_, None) => None,
        };
        match reused {
            Some(entry) => self.insert(entry),
            None => {
                self.unsent_bytes += bytes;
                self.unsent.push_back(Unsent {
                    number,
                    started_after: self.received,
                    operation: operation.clone(),
                    key,
                    retries: 0,
                    pacing: Pacing::default(),
                    error: (self.cancellation() == Cancellation::Requested).then(StepError::run_cancelled),
                });
            }
        }
        self.started += 1;
        self.settled = self.received;
        self.forget_settled();
        Ok(())
    }

    /// Records that the guest no longer waits for a step. Returns `false` and does nothing if the step has completed, or
    /// is of a kind that cannot be withdrawn.
    pub fn withdraw(&mut self, number: u32) -> bool {
        let unsent = self.unsent.binary_search_by_key(&number, |unsent| unsent.number).ok();
        let unsent_kind = unsent.map(|index| self.unsent[index].operation.kind());
        if !self.open.get(&number).map(|entry| entry.kind).or(unsent_kind).is_some_and(StepKind::has_timer) {
            return false;
        }
        if self.remove(number).is_some_and(|entry| entry.error_kind() == Some(StepErrorKind::Withdrawn)) {
            self.settled = self.received;
            self.forget_settled();
        } else {
            self.withdrawn.entry(number).or_insert(self.received);
        }
        true
    }

    /// Drops the completions whose positions are stored and cannot change.
    fn forget_settled(&mut self) {
        while self.recent.front().is_some_and(|received| received.is_stored() && received.position < self.settled) {
            self.recent.pop_front();
        }
    }

    fn check_step(&self, operation: &Operation, limits: &GuestLimits) -> Result<(), Failure> {
        let number = self.started;
        if number >= limits.steps {
            return Err(limit(format!("the flow started more than {} steps: raise `limits.steps`", limits.steps)));
        }
        if self.has_responded && operation.kind() == StepKind::Respond {
            return Err(Failure::new(FailureClass::BadOutput, "the flow has already responded"));
        }
        let body_max = STEP_BYTES_MAX.saturating_sub(limits.response_bytes);
        if operation.body().len() as u64 > body_max {
            return Err(limit(format!(
                "the body of step {number} exceeds {body_max} bytes: 5 MiB less `limits.response_kib`"
            )));
        }
        self.check_size(limits)
    }

    fn check_size(&self, limits: &GuestLimits) -> Result<(), Failure> {
        let bytes = self.total_bytes;
        let bytes_max = limits.journal_bytes;
        if bytes <= bytes_max {
            return Ok(());
        }
        Err(limit(format!("the steps total {bytes} bytes, which exceeds {bytes_max}: raise `limits.journal_kib`")))
    }

    /// Chooses the completion for a guest that waits.
    pub fn next(&mut self, limits: &GuestLimits) -> Next {
        let first = self.available.first().copied();
        if let Some(number) = self.replaying()
            && first.is_none_or(|first| first.position != self.received)
        {
            return Next::Diverged(number);
        }
        // The flow learns of its cancellation only after the real outcomes of everything that was under way. What it starts
        // from then on is therefore its compensation.
        let reveals_cancellation = self.cancellation() == Cancellation::Requested
            && first.is_some_and(|first| first.is_cancelled && first.position == UNPLACED);
        let must_wait = reveals_cancellation && self.open.len() > self.available.len();
        let Some(CompletionOrder { at, number, .. }) =
            first.filter(|_| !must_wait && self.commit_len() == self.unsent.len())
        else {
            if self.open.is_empty() && self.unsent.iter().all(|unsent| self.withdrawn.contains_key(&unsent.number)) {
                return Next::Failed(Failure::new(FailureClass::BadOutput, "the flow waits, but has started no step"));
            }
            return Next::Suspend;
        };
        if self.open[&number].finished.as_ref().is_some_and(|finished| finished.outcome.is_none()) {
            return Next::Load(number);
        }
        let entry = self.remove(number).expect("an available step is open");
        let arrival = arrival(&entry).expect("an available step has finished");
        let outcome = entry.finished.and_then(|finished| finished.outcome).expect("the outcome is in memory");
        self.total_bytes += outcome_bytes(&outcome);
        if let Err(failure) = self.check_size(limits) {
            return Next::Failed(failure);
        }
        self.recent.push_back(Received { number, position: self.received, stored_position: entry.position, arrival });
        self.cancelled_at = self.cancelled_at.or(reveals_cancellation.then_some(self.received));
        self.received += 1;
        Next::Completion(Completion { number, outcome, at })
    }

    /// Supplies the outcome that [`Next::Load`] asked for.
    pub fn load(&mut self, number: u32, outcome: StepOutcome) {
        if let Some(finished) = self.open.get_mut(&number).and_then(|entry| entry.finished.as_mut())
            && finished.outcome.replace(outcome).is_none()
        {
            self.held_bytes += finished.bytes;
        }
    }

    /// Returns `true` if `message` carries an outstanding step with this number.
    pub fn awaits(&self, number: u32, message: MessageId) -> bool {
        self.open.get(&number).is_some_and(|entry| entry.message == message && entry.finished.is_none())
    }

    /// Adds the outcome of a step that the cursor [awaits](Self::awaits). It need not be stored yet.
    pub fn finish(&mut self, number: u32, outcome: StepOutcome, at: Timestamp) {
        if let Some(entry) = self.remove(number) {
            self.insert(StepEntry { finished: Some(Finished::new(outcome.clone(), at)), ..entry });
            self.load(number, outcome);
        }
    }

    /// Catches up with a journal in which only [outstanding](Self::outstanding) steps can have changed.
    pub fn add_finished(&mut self, entries: Vec<StepEntry>) {
        for entry in entries {
            if entry.finished.is_some() && self.awaits(entry.number, entry.message) {
                self.insert(entry);
            }
        }
    }

    /// Returns what [`Self::refresh`] needs: the numbers of stored steps that can still change, and the first step of
    /// the page that follows all stored steps.
    pub fn unsettled(&self) -> (Vec<u32>, u32) {
        let numbers = self.recent.iter().map(|received| received.number).chain(self.open.keys().copied());
        (numbers.collect(), self.unsent.front().map_or(self.started, |unsent| unsent.number))
    }

    /// Catches up with a journal that other hosts may have changed.
    ///
    /// Returns `false` if the guest has seen something that contradicts it. The cursor is then unusable.
    pub fn refresh(&mut self, unsettled: Vec<StepEntry>, page: Vec<StepEntry>) -> bool {
        // Another execution may have received a step that this one has withdrawn.
        if unsettled.len() != self.recent.len() + self.open.len() || !self.withdrawn.is_empty() {
            return false;
        }
        let mut entries: BTreeMap<u32, StepEntry> = unsettled.into_iter().map(|entry| (entry.number, entry)).collect();
        for received in &mut self.recent {
            let Some(entry) = entries.remove(&received.number) else { return false };
            let is_same_outcome = arrival(&entry) == Some(received.arrival);
            if !is_same_outcome || entry.position.is_some_and(|position| position != received.position) {
                return false;
            }
            received.stored_position = entry.position;
        }
        for (number, entry) in entries {
            if self.remove(number).is_none() || entry.position.is_some_and(|position| position < self.received) {
                return false;
            }
            self.insert(entry);
        }
        self.ahead.clear();
        self.add_page(page);
        // Another execution may have stored the steps that this one has started in the meantime.
        let count = self.unsent.len().min(self.ahead.len());
        let pairs: Vec<_> = self.unsent.drain(..count).zip(self.ahead.drain(..count)).collect();
        for (Unsent { operation, .. }, entry) in pairs {
            if entry.digest != operation.digest() || entry.position.is_some_and(|position| position < self.received) {
                return false;
            }
            self.unsent_bytes -= operation_bytes(&operation);
            self.insert(entry);
        }
        self.unsent.is_empty() || !self.has_more
    }

    /// Returns `true` if the flow may have this step sent again, because no other step depends on its outcome.
    pub fn can_retry(&self, number: u32) -> bool {
        self.recent.iter().any(|received| received.number == number && received.position >= self.settled)
    }

    /// Sends a stored step again because the flow found its response retryable. A `delay` throttles the whole lane. If
    /// the retries are exhausted, the step fails instead. Withdrawals that followed the response are undone.
    ///
    /// The guest has ended, so the cursor can only [suspend](Self::suspension) afterwards.
    pub fn retry(&mut self, step: Step, delay: Option<Duration>, reason: &str) {
        let retries = step.retries + 1;
        let backoff = FLOW_RETRY.delay_after(retries, step.idempotency_key.as_bytes());
        let throttle = delay.filter(|delay| !delay.is_zero());
        let delay = throttle.or(backoff).unwrap_or_default().min(FLOW_RETRY_DELAY_MAX);
        let exhausted = backoff.is_none().then(|| StepError {
            kind: StepErrorKind::Failed,
            message: format!("the flow found {retries} responses retryable: {reason}"),
        });
        // The next execution receives this step again, so it does not know of a cancellation that is not stored.
        let error = (self.cancellation == Cancellation::Requested).then(StepError::run_cancelled).or(exhausted);
        let bytes = operation_bytes(&step.operation);
        let outcome = step.finished.as_ref().map_or(0, |(outcome, _)| outcome_bytes(outcome));
        self.size_change -= (bytes + outcome).cast_signed();
        if let Some(retried) = self.recent.iter().find(|received| received.number == step.number) {
            self.withdrawn.retain(|_, received| *received <= retried.position);
        }
        self.recent.retain(|received| received.number != step.number);
        self.unsent_bytes += bytes;
        self.unsent.push_front(Unsent {
            number: step.number,
            started_after: step.started_after,
            operation: step.operation,
            key: Key::Kept(step.idempotency_key),
            retries,
            pacing: Pacing { delay, throttles_lane: throttle.is_some() },
            error,
        });
    }

    /// Returns the steps that the guest has started and that are not stored, with their numbers.
    pub fn unsent(&self) -> impl Iterator<Item = (u32, &Operation)> {
        self.unsent.iter().map(|unsent| (unsent.number, &unsent.operation))
    }

    /// Returns `true` if storing the new steps uses [`StepContext::entropy`].
    pub fn needs_entropy(&self) -> bool {
        self.unsent().any(|(_, operation)| *operation == Operation::Callback)
    }

    /// Returns `true` if storing the new steps uses [`StepContext::base_urls`].
    pub fn needs_base_urls(&self) -> bool {
        self.unsent().any(|(_, operation)| operation.absolute_url().is_some())
    }

    /// Fails if a new step would begin or end after the flow's maximum age.
    pub fn check_age(&self, context: StepContext<'_>) -> Result<(), Failure> {
        let mut effective = self.unsent.iter().filter(|unsent| unsent.error.is_none());
        let is_late = |unsent: &&Unsent| {
            let end = unsent.operation.due().map(|due| due.at(context.now));
            context.now >= context.expire_at || end.is_some_and(|end| end > context.expire_at)
        };
        let Some(Unsent { number, .. }) = effective.find(is_late) else { return Ok(()) };
        let seconds = context.limits.flow_age.as_secs();
        Err(limit(format!(
            "step {number} would end after the flow's maximum age of {seconds} s: raise `limits.flow_age_seconds`"
        )))
    }

    /// Returns an inherited write that the flow has changed or not come to, and that suspending would therefore forget.
    /// Whatever the flow does later could repeat it (RPL-6).
    pub fn forgotten_write(&self) -> Option<u32> {
        let Origin::Inherited { last_write: Some(last), .. } = self.origin else { return None };
        let unreached = self.ahead.iter().find(|entry| entry.has_written()).map(|entry| entry.number);
        self.replaced_write.or(unreached).or((last >= self.started).then_some(last))
    }

    /// Returns what to store when the run suspends, and the messages to send. Call [`Self::confirm`] once it is stored.
    pub fn suspension(&self, context: StepContext<'_>) -> (JournalUpdate, Vec<NewMessage>) {
        let count = self.commit_len();
        let is_partial = count < self.unsent.len();
        let settled = if is_partial {
            self.unsent[count - 1].started_after
        } else {
            self.withdrawn.values().copied().fold(self.settled, u32::max)
        };
        let (mut update, messages) = self.update(context, count, settled);
        if !is_partial {
            update.effects.extend(self.withdrawn.keys().copied().map(Effect::Withdraw));
        }
        update.can_continue = is_partial || update.steps.iter().any(|step| step.finished.is_some());
        (update, messages)
    }

    /// Returns what to store when the run completes, or `None` if it must first suspend to store some of its steps.
    ///
    /// The end of the run withdraws the steps that it has not received.
    pub fn completion(&self, context: StepContext<'_>) -> Option<(JournalUpdate, Vec<NewMessage>)> {
        (self.commit_len() == self.unsent.len()).then(|| self.update(context, self.unsent.len(), self.received))
    }

    /// Returns what to store when a cancelled run ends with an error. Its unsent steps are dropped.
    pub fn abandonment(&self) -> JournalUpdate {
        self.placement(self.received)
    }

    /// Builds the update that stores the positions of the first `settled` completions.
    fn placement(&self, settled: u32) -> JournalUpdate {
        let delivers_cancellation = self.cancelled_at.is_some_and(|position| position < settled);
        let mut update = JournalUpdate { bytes: self.size_change, delivers_cancellation, ..JournalUpdate::default() };
        // Only inherited steps can have a stored position that is not settled. A large join has many such completions.
        for received in
            self.recent.iter().take_while(|received| received.position < settled || self.origin != Origin::Own)
        {
            let position = Some(received.position).filter(|position| *position < settled);
            update.positions.extend((position != received.stored_position).then_some((received.number, position)));
        }
        if self.origin != Origin::Own {
            update.truncate = Some(self.started);
            let stale = self.open.values().filter(|entry| entry.position.is_some());
            update.positions.extend(stale.map(|entry| (entry.number, None)));
        }
        update
    }

    /// Builds the update for the first `count` unsent steps and the first `settled` completions.
    fn update(&self, context: StepContext<'_>, count: usize, settled: u32) -> (JournalUpdate, Vec<NewMessage>) {
        let mut update = self.placement(settled);
        let mut messages = Vec::with_capacity(count);
        for unsent in self.unsent.iter().take(count) {
            let (message, idempotency_key) = unsent.ids(context);
            let mut operation = unsent.operation.clone();
            let refusal = context.resolve(&mut operation).err();
            let error = unsent.error.clone().or(refusal);
            let takes_effect = error.is_none();
            let outcome = error.map(Err).or_else(|| context.immediate_outcome(unsent.number, &operation));
            update.bytes += (operation_bytes(&operation) + outcome.as_ref().map_or(0, outcome_bytes)).cast_signed();
            let step = Step {
                number: unsent.number,
                started_after: unsent.started_after,
                position: None,
                message,
                idempotency_key,
                retries: unsent.retries,
                inherited: false,
                operation,
                started_at: context.now,
                finished: outcome.map(|outcome| (outcome, context.now)),
            };
            if takes_effect {
                messages.extend(context.message(&step, unsent.pacing));
                update.effects.extend(context.effect(&step));
            }
            update.steps.push(step);
        }
        (update, messages)
    }

    /// Records that the result of [`Self::suspension`] has been stored.
    pub fn confirm(&mut self, update: &JournalUpdate) {
        for step in &update.steps {
            self.unsent.pop_front();
            self.unsent_bytes -= operation_bytes(&step.operation);
            if !self.withdrawn.contains_key(&step.number) {
                self.insert(step.entry());
            }
        }
        for effect in &update.effects {
            if let Effect::Withdraw(number) = effect {
                self.settled = self.settled.max(self.withdrawn.remove(number).unwrap_or(0));
            }
        }
        if update.delivers_cancellation {
            (self.cancellation, self.cancelled_at) = (Cancellation::Delivered, None);
        }
        // The positions are in the order of `recent`.
        let mut recent = self.recent.iter_mut();
        for &(number, position) in &update.positions {
            if let Some(received) = recent.find(|received| received.number == number) {
                received.stored_position = position;
            }
        }
        self.forget_settled();
        (self.origin, self.size_change, self.has_more) = (Origin::Own, 0, false);
        self.ahead = VecDeque::new();
    }

    /// Returns the number of unsent steps that fit in one transaction. The one that ends an inheritance takes them
    /// all, because it deletes the steps that follow its last.
    fn commit_len(&self) -> usize {
        let fits = self.unsent.len() <= COMMIT_STEPS_MAX && self.unsent_bytes <= COMMIT_BYTES_MAX;
        if fits || self.origin != Origin::Own {
            return self.unsent.len();
        }
        let mut bytes = 0;
        let has_room = |unsent: &&Unsent| {
            let before = bytes;
            bytes += operation_bytes(&unsent.operation);
            before < COMMIT_BYTES_MAX
        };
        self.unsent.iter().take(COMMIT_STEPS_MAX).take_while(has_room).count()
    }

    fn insert(&mut self, mut entry: StepEntry) {
        self.available.extend(completion_order(&entry));
        if let Some(finished) = entry.finished.as_mut().filter(|finished| finished.outcome.is_some()) {
            // An error always stays, because its kind determines its place in `available`.
            if finished.status.is_some() && self.held_bytes + finished.bytes > HELD_BYTES_MAX {
                finished.outcome = None;
            } else {
                self.held_bytes += finished.bytes;
            }
        }
        self.open.insert(entry.number, entry);
    }

    fn remove(&mut self, number: u32) -> Option<StepEntry> {
        let entry = self.open.remove(&number)?;
        if let Some(order) = completion_order(&entry) {
            self.available.remove(&order);
        }
        let held = entry.finished.as_ref().filter(|finished| finished.outcome.is_some());
        self.held_bytes -= held.map_or(0, |finished| finished.bytes);
        Some(entry)
    }
}

impl Received {
    fn is_stored(&self) -> bool {
        self.stored_position == Some(self.position)
    }
}

fn completion_order(entry: &StepEntry) -> Option<CompletionOrder> {
    Some(CompletionOrder {
        position: entry.position.unwrap_or(UNPLACED),
        is_cancelled: entry.error_kind() == Some(StepErrorKind::Cancelled),
        at: entry.finished.as_ref()?.at,
        number: entry.number,
    })
}

fn arrival(entry: &StepEntry) -> Option<Arrival> {
    entry.finished.as_ref().map(|finished| (entry.message, finished.at, finished.status, finished.bytes))
}

fn limit(message: String) -> Failure {
    Failure::new(FailureClass::FlowLimit, message)
}
