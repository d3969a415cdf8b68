//! An execution's place in its journal, which is the stored list of its steps. `forebay_wasm::Run` drives the cursor.
//!
//! The guest (a flow's code) starts steps, and asks for *completions*, each of which hands it the outcome of one step.
//! The cursor matches the starts against the stored steps, chooses each completion, and collects what has to be stored.
//! A guest that has left memory is rebuilt by a *journal replay*, which executes it from the start against the stored
//! steps. The cursor works the same during a journal replay and after it, so a guest cannot tell whether it has stayed
//! in memory. The `commit` module turns what the cursor has collected into updates for the store, `refresh` catches up
//! with the store, and `retry` takes back a response.
//!
//! A step's *number* is its place in the order of starts, and its *position* is its place in the order of completions.
//! A step is *unsent* until it is stored, then *open* until the guest receives it. An open step without an outcome is
//! *outstanding*. The guest *withdraws* a step by no longer waiting for it, which for a request is called an *abort*. A
//! completion is *settled* once something may depend on it, so that its *reception* (its position and times) has to be
//! stored. A *shielded* step is carried out even if the run is cancelled.
//!
//! The guest can wait with a *timer*, which is a timeout that becomes a step only if it fires. It is meant to measure
//! the API and not the host's queues, so it runs only from the start of the latest attempt of the awaited requests
//! (`sent_at`), and stands still while one of them is not in flight.
//!
//! Two operations give stored steps to code that may differ from the code that made them. An *operator's replay* is a
//! new run that *inherits* the steps of an ended one, and a *drain* moves an unfinished run to another version of its
//! pack.
//!
//! Invariants:
//! - The stored positions are `0..n` without gaps. They include every completion that preceded a stored step,
//!   withdrawal or timer.
//! - A completed step leaves nothing in memory but a count for each distinct request, from which idempotency keys
//!   derive.

mod commit;
mod refresh;
mod retry;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::open::{CompletionOrder, OpenSteps, UNPLACED};
use super::repeats::{Precedent, Repeats};
use super::seniority::Seniority;
use super::timer::{NOT_IN_FLIGHT, Timer};
use super::unsent::{Key, Pacing, Unsent};
use super::{
    Amendments, Completion, Effect, Finished, KeyChoice, PAGE_STEPS, Reception, StepContext, StepEntry, StepOutcome,
    operation_bytes, outcome_bytes,
};
use crate::clock::JumpHistory;
use crate::model::cancellation::Cancellation;
use crate::model::failure::{Failure, FailureClass};
use crate::model::ids::MessageId;
use crate::model::keys::{Occurrence, Occurrences, spends_key};
use crate::model::pack::GuestLimits;
use crate::model::record::read_bytes_max;
use crate::model::retry::RetryPolicy;
use crate::model::same_request::{has_same_target, is_same_request};
use crate::model::step::{Operation, StepError, StepErrorKind, StepKind};
use crate::model::time::Timestamp;

/// Paces the retries that a flow requests. Without a requested delay they span more than an hour.
pub(super) const FLOW_RETRY: RetryPolicy =
    RetryPolicy { initial: Duration::from_millis(250), max: Duration::from_secs(600), failures_max: 110 };
/// Upper bound of the delay that a flow can request. GitHub's rate limit resets hourly.
pub(super) const FLOW_RETRY_DELAY_MAX: Duration = Duration::from_secs(3_600);
/// Maximum size of a step's request and response bodies together. They share a row, which TiDB limits to 6 MiB.
const STEP_BYTES_MAX: u64 = 5 << 20;
/// Number of new steps at which a transaction is full. The others follow in later ones.
pub(super) const COMMIT_STEPS_MAX: usize = 1_024;
/// Size at which a transaction is full, counting the new requests and the records that the steps can read.
const COMMIT_BYTES_MAX: u64 = 4 << 20;
/// Number of steps on records (the pack's key-value data) at which a transaction is full. Each has its own SQL
/// statements.
const COMMIT_RECORD_CALLS_MAX: usize = 16;
/// Number of outstanding requests that a timer looks at. They are the newest, which are the last to be sent.
const CHECKED_REQUESTS_MAX: usize = 64;
/// Number of segments (the code between two completions) in which a cancelled flow may start steps that are refused. A
/// flow that catches every error in a loop would otherwise never end.
const REFUSED_SEGMENTS_MAX: u32 = 100;
/// Allowance for the bookkeeping of one step.
const STEP_OVERHEAD_BYTES: u64 = 512;

/// Where the stored steps come from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Origin {
    /// The run recorded them itself, so it must make the same requests in the same order.
    #[default]
    Own,
    /// An operator's replay has copied them from the original run. Those that the flow has not asked for when it first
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
    /// The latest start of the attempts of these requests must be passed to [`Cursor::set_sent_at`] first.
    CheckAttempts(Vec<u32>),
    /// The run must suspend.
    Suspend,
    /// An earlier execution started the step with this number before it waited.
    Diverged(u32),
    /// The flow cannot continue.
    Failed(Failure),
}

/// The beginning of a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalPrefix {
    /// The number of its steps.
    pub steps: u32,
    /// The number of its completions.
    pub completions: u32,
}

/// What becomes of a stored step when the guest starts one with its number.
enum Match {
    Reuse,
    Replace(KeyChoice),
}

/// An execution's place in its journal. It decides what the guest receives, and what has to be stored.
#[derive(Debug, Clone, Default)]
pub struct Cursor {
    origin: Origin,
    amendments: Amendments,
    /// Stored steps that the guest has not started yet.
    ahead: VecDeque<StepEntry>,
    /// Whether the store may have further steps.
    has_more: bool,
    /// Number of steps that the guest has started.
    started: u32,
    /// Number of completions that the guest has received.
    received: u32,
    /// The value of `received` when the guest last started a step, waited with a timer, or made a withdrawal that is
    /// stored. The completions before this position are settled.
    settled: u32,
    /// The guest's clock.
    clock: Timestamp,
    /// The time of the latest completion. It equals `clock`, except after the host's clock has jumped back, because
    /// `clock` then stands still.
    received_at: Timestamp,
    /// The sudden changes of the host's wall clock that the host has accepted as the new time. None counts as time that
    /// has passed, and the times in a journal are never rewritten, so they are converted before use (TL-15).
    clock_jumps: JumpHistory,
    /// The [`Finished::sent_at`] that was added last. After a clock jump back, it can be less than `finished_sent_at`.
    last_sent_at: Timestamp,
    /// Decides where the guest's next requests wait in their destinations' queues, which serve older runs first.
    seniority: Seniority,
    /// Whether the guest has ever waited with a timer.
    has_timers: bool,
    /// The timer with which the guest has suspended.
    timer: Option<Timer>,
    /// The latest [`Finished::sent_at`] so far.
    finished_sent_at: Timestamp,
    /// The latest start of an attempt of the outstanding requests, if that has been read since the guest last
    /// suspended.
    outstanding_sent_at: Option<Timestamp>,
    /// When the read of `outstanding_sent_at` began.
    attempts_checked_at: Timestamp,
    /// Stored steps that the guest has started and not received.
    open: OpenSteps,
    /// The latest completions, whose positions may not be stored.
    recent: VecDeque<Received>,
    /// The completions that a retry could still take back. They begin with the first response after which nothing but
    /// sleeps and timers has been stored.
    reversible: Vec<Reversible>,
    /// What a [retry](Self::retry) takes back.
    reversal: Option<Reversal>,
    /// Steps that the guest has started, and that are not stored.
    unsent: VecDeque<Unsent>,
    /// How often the guest has started each operation. The count gives identical requests different idempotency keys.
    occurrences: Occurrences,
    /// The writes that the guest must not repeat.
    repeats: Repeats,
    /// Size of the requests that the guest has started and of the outcomes that it has received.
    total_bytes: u64,
    /// The requests' part of `total_bytes`.
    started_bytes: u64,
    /// The change of the stored size that is not due to `unsent`.
    size_change: i64,
    /// Steps that the guest has withdrawn, and that are not stored as such.
    withdrawn: BTreeMap<u32, Withdrawal>,
    /// The outstanding requests in `open` that the guest has withdrawn. The run cannot end until they have ended.
    aborted: BTreeSet<u32>,
    /// Whether the steps that the guest starts are shielded.
    is_shielded: bool,
    /// Whether the guest has started its response to the request that caused the run.
    has_responded: bool,
    /// The first inherited write in whose place the guest has started something else.
    replaced_write: Option<u32>,
    /// The stored progress of the run's cancellation.
    cancellation: Cancellation,
    /// Whether the guest has received an error that the cancellation has caused.
    knows_cancellation: bool,
    /// The segments in which the guest has started an unshielded step since it learned of the cancellation.
    refused_segments: BTreeSet<u32>,
}

/// The most that a step which ends as soon as it is stored adds to the guest's timer. Such a step counts for the time
/// until the guest resumes, or a loop of them would never time out. Any longer time is due to a slow host.
const IMMEDIATE_STEP_MAX: Duration = Duration::from_millis(100);

/// A completion as the guest has received it, and what the store has of that.
#[derive(Debug, Clone)]
struct Received {
    number: u32,
    reception: Reception,
    /// The reception that the store has for the step, if any.
    stored: Option<Reception>,
    arrival: Arrival,
}

impl Received {
    /// Returns `true` if the reception is stored, and is among the first `settled`.
    fn is_final(&self, settled: u32) -> bool {
        self.stored == Some(self.reception) && self.reception.position < settled
    }
}

/// A completion, and how far the guest had come when it received it.
#[derive(Debug, Clone, Copy)]
struct Reversible {
    number: u32,
    position: u32,
    started: u32,
    started_bytes: u64,
}

/// The part of the journal that a retry undoes.
#[derive(Debug, Clone)]
struct Reversal {
    /// The number of steps that remain.
    steps_kept: u32,
    /// Those of them that were received after the retried response, and so lose their receptions.
    unreceived: Vec<u32>,
}

/// A withdrawal that has yet to be stored.
#[derive(Debug, Clone)]
struct Withdrawal {
    /// The number of completions that preceded it.
    received: u32,
    effect: Effect,
}

/// Identifies an outcome, so that a refresh notices if the store has a different one for the same step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Arrival {
    message: MessageId,
    at: Timestamp,
    status: Option<u16>,
    bytes: u64,
}

impl Cursor {
    /// Creates a cursor at the beginning of a journal, given its first page and the guest's clock.
    pub fn new(origin: Origin, page: Vec<StepEntry>, clock: Timestamp) -> Self {
        let size_change = match origin {
            Origin::Own => 0,
            // Inherited steps count as discarded until `reuse` adds their size back.
            Origin::Inherited { bytes, .. } => -bytes.cast_signed(),
        };
        let seniority = Seniority::new(0, clock);
        let mut cursor = Self {
            origin,
            clock,
            received_at: clock,
            seniority,
            finished_sent_at: clock,
            size_change,
            ..Self::default()
        };
        cursor.add_page(page);
        cursor
    }

    /// Sets how far the run's cancellation has come. This must precede the first step.
    pub fn with_cancellation(self, cancellation: Cancellation) -> Self {
        Self { cancellation, ..self }
    }

    /// Sets what drains and operators' replays have changed. This must precede the first step.
    pub fn with_amendments(self, amendments: Amendments) -> Self {
        Self { amendments, ..self }
    }

    /// Returns `true` if the guest has been ended because it went on starting steps after its cancellation.
    pub fn ignores_cancellation(&self) -> bool {
        self.refused_segments.len() > REFUSED_SEGMENTS_MAX as usize
    }

    /// Returns the part of the journal from which a guest that has diverged could go on. A drain truncates the journal
    /// there.
    pub fn matching_prefix(&self) -> JournalPrefix {
        // The prefix ends before the first withdrawn step. The old code withdrew that step later on, for a reason that
        // the new code may not have.
        let withdrawn = self.open.entries().values().find(|entry| entry.error_kind() == Some(StepErrorKind::Withdrawn));
        JournalPrefix { steps: withdrawn.map_or(self.started, |entry| entry.number), completions: self.received }
    }

    /// Returns the stored progress of the cancellation. If the run's row shows another when it is next claimed, the
    /// guest in memory has missed the cancellation and is outdated.
    pub fn cancellation(&self) -> Cancellation {
        self.cancellation
    }

    /// Returns `true` if the run's cancellation has made a difference to what the guest has done so far.
    pub fn knows_cancellation(&self) -> bool {
        self.knows_cancellation || self.cancellation == Cancellation::Completed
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

    /// Returns `true` if the guest has received a completion.
    pub fn has_resumed(&self) -> bool {
        self.received > 0
    }

    /// Returns the number of the next stored step if an earlier execution of this run has got further.
    pub fn replaying(&self) -> Option<u32> {
        match self.origin {
            Origin::Own => self.ahead.front().map(|entry| entry.number),
            Origin::Inherited { .. } => None,
        }
    }

    /// Returns the kinds of the stored steps that the guest has started, and that have no outcome.
    pub fn outstanding(&self) -> impl Iterator<Item = StepKind> {
        self.open.outstanding().map(|entry| entry.kind)
    }

    /// Returns the numbers of those steps, in order.
    pub fn outstanding_numbers(&self) -> Vec<u32> {
        self.open.outstanding().map(|entry| entry.number).collect()
    }

    /// Returns the memory in use, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        let steps = self.open.entries().len() + self.recent.len() + self.unsent.len();
        let bookkeeping = steps as u64 * STEP_OVERHEAD_BYTES + size_of_val(&self.reversible[..]) as u64;
        let unsent_bytes: u64 = self.unsent().map(|(_, operation)| operation_bytes(operation)).sum();
        self.open.cached_bytes()
            + unsent_bytes
            + self.occurrences.memory_bytes()
            + self.repeats.memory_bytes()
            + bookkeeping
    }

    /// Sets whether the steps that the guest starts from now on are carried out even if the run is cancelled.
    pub fn shield(&mut self, is_shielded: bool) {
        self.is_shielded = is_shielded;
    }

    /// Returns the number of the stored step that [`Self::start_as`] needs, if `operation` may match it although their
    /// digests differ. The cursor has only the digest, so the caller must load the stored operation.
    pub fn step_to_compare(&self, operation: &Operation) -> Option<u32> {
        let entry = self.ahead.front()?;
        let may_match = entry.kind == StepKind::Request || entry.number < self.amendments.same_writes_below;
        (may_match && entry.kind == operation.kind() && entry.digest != operation.digest()).then_some(entry.number)
    }

    /// Records that the guest has started a step.
    ///
    /// # Errors
    ///
    /// [`StartError::Diverged`] if the step differs from the run's own stored step, and [`StartError::Limit`] if it
    /// exceeds a limit or is a second response. The guest must then be ended.
    pub fn start(&mut self, operation: &Operation, limits: &GuestLimits) -> Result<(), StartError> {
        self.start_as(operation, None, limits)
    }

    /// Like [`Self::start`], given the `stored` operation that [`Self::step_to_compare`] has asked for.
    ///
    /// # Errors
    ///
    /// As for [`Self::start`].
    pub fn start_as(
        &mut self,
        operation: &Operation,
        stored: Option<&Operation>,
        limits: &GuestLimits,
    ) -> Result<(), StartError> {
        let number = self.started;
        let digest = operation.digest();
        let precedent = self.repeats.start(number, operation);
        let mut replaced = None;
        let mut is_unanswered = false;
        let mut repeats_inherited = false;
        if let Some(entry) = self.ahead.pop_front() {
            let is_same = entry.digest == digest || stored.is_some_and(|stored| self.is_equivalent(stored, operation));
            match self.match_stored(&entry, is_same)? {
                // The stored operation is counted, because sizes and later keys must not depend on which version of the
                // pack executes the run.
                Match::Reuse => return self.reuse(entry, stored.unwrap_or(operation), limits),
                Match::Replace(choice) => {
                    is_unanswered =
                        choice == KeyChoice::Kept && entry.finished.as_ref().is_none_or(|end| end.status.is_none());
                    // Most APIs ignore the key, so the publisher must check that the write is safe to repeat. There is
                    // no `last_write` if the operator allows repeats.
                    repeats_inherited = choice == KeyChoice::Kept
                        && entry.has_written()
                        && !matches!(self.origin, Origin::Inherited { last_write: None, .. });
                    replaced = Some((choice, entry.idempotency_key));
                }
            }
        }
        let occurrence = self.count_step(operation, digest, limits)?;
        let is_refused = self.refuses(operation);
        // `Continue` starts the run's successor, a new execution with an empty journal, and ends the guest. The guest
        // never receives that refusal, so it is noted here that the cancellation has affected the run.
        self.knows_cancellation |= is_refused && operation.kind() == StepKind::Continue;
        let mut marked = operation.clone();
        if let Operation::Request(request) = &mut marked {
            request.options.is_repeat = precedent.is_some() || repeats_inherited;
        }
        self.unsent.push_back(Unsent {
            number,
            started_after: self.received,
            operation: marked,
            key: if let Some((KeyChoice::Kept, key)) = replaced { Key::Kept(key) } else { Key::New(occurrence) },
            retries: 0,
            pacing: Pacing::BySeniority { began_at: self.seniority.began_at },
            is_shielded: self.is_shielded,
            error: is_refused.then(StepError::after_cancellation).or_else(|| precedent.and_then(Precedent::refusal)),
            reception: None,
            read_bytes_max: match operation {
                Operation::Records { body, .. } if !operation.is_write() => read_bytes_max(body, limits.response_bytes),
                _ => 0,
            },
            replaces_row: replaced.is_some(),
            is_unanswered,
            first_started_at: self.amendments.start_times.as_ref().and_then(|times| times.get(occurrence)),
        });
        Ok(())
    }

    /// Returns `true` if `new` counts as the `stored` operation although their digests differ (STP-18).
    ///
    /// Headers that only describe the client or the attempt may always differ. Below `same_writes_below`, an operator
    /// has also allowed other headers, the query and the body to differ.
    fn is_equivalent(&self, stored: &Operation, new: &Operation) -> bool {
        is_same_request(stored, new) || self.started < self.amendments.same_writes_below && has_same_target(stored, new)
    }

    /// Decides whether the guest's step is the stored `entry`, or takes its place.
    fn match_stored(&mut self, entry: &StepEntry, is_same: bool) -> Result<Match, StartError> {
        let Origin::Inherited { handled, .. } = self.origin else {
            // The run's own steps must match. The exception is inherited steps that an operator's replay has decided to
            // replace, but whose replacements did not fit in its first commit.
            return match self.amendments.deferred.0.get(&entry.number) {
                Some(&choice) if entry.inherited => Ok(Match::Replace(if is_same { choice } else { KeyChoice::New })),
                _ if is_same => Ok(Match::Reuse),
                _ => Err(StartError::Diverged(entry.number)),
            };
        };
        if !is_same {
            if entry.has_written() {
                self.replaced_write.get_or_insert(entry.number);
            }
            return Ok(Match::Replace(KeyChoice::New));
        }
        Ok(match &entry.finished {
            Some(end) if end.succeeded() || entry.position().is_some_and(|position| position < handled) => Match::Reuse,
            Some(_) if entry.error().is_some_and(StepError::is_confirmed) => Match::Reuse,
            // The request was held because its key does not make it safe to repeat, so the operator has to allow that.
            Some(_) if entry.is_write && entry.error().is_some_and(StepError::is_unresolved) => {
                self.replaced_write.get_or_insert(entry.number);
                Match::Replace(KeyChoice::Kept)
            }
            // A provider answers a known key with the same rejection again.
            Some(Finished { status: Some(status), .. }) if spends_key(*status) => Match::Replace(KeyChoice::New),
            // The original run's request may have taken effect, so the provider must see the same key.
            Some(_) | None => Match::Replace(KeyChoice::Kept),
        })
    }

    /// Makes the stored `entry` the step that the guest has just started.
    fn reuse(&mut self, entry: StepEntry, operation: &Operation, limits: &GuestLimits) -> Result<(), StartError> {
        if let Err(error) = self.count_step(operation, entry.digest, limits) {
            // The guest has not got past this step.
            self.ahead.push_front(entry);
            return Err(error);
        }
        if let (Origin::Inherited { .. }, Some(end)) = (self.origin, &entry.finished) {
            self.size_change += (operation_bytes(operation) + end.bytes).cast_signed();
        }
        self.forget_reversible(entry.number, entry.kind);
        self.insert(entry);
        Ok(())
    }

    /// Counts a step against the limits, and advances to the next number.
    fn count_step(
        &mut self,
        operation: &Operation,
        digest: [u8; 32],
        limits: &GuestLimits,
    ) -> Result<Occurrence, StartError> {
        let bytes = operation_bytes(operation);
        self.total_bytes += bytes;
        self.started_bytes += bytes;
        if self.knows_cancellation && self.refuses(operation) {
            self.refused_segments.insert(self.received);
        }
        self.check_step(operation, limits).map_err(StartError::Limit)?;
        self.has_responded |= operation.kind() == StepKind::Respond;
        self.seniority = self.seniority.of_step(self.started, self.clock);
        self.started += 1;
        self.settle();
        // The successor's ID, and so its idempotency keys, derive from this identity. They must stay the same if the
        // database loses its latest commits and the run passes another input the second time (STP-14). A run has only
        // one successor, so no digest is needed to tell it from others.
        let identity = if operation.kind() == StepKind::Continue { [0; 32] } else { digest };
        Ok(self.occurrences.add(identity))
    }

    /// Returns `true` if the run's cancellation prevents a new step with this operation. A timer has no effect, and
    /// only records that a timeout has fired.
    fn refuses(&self, operation: &Operation) -> bool {
        self.cancellation == Cancellation::Requested && operation.kind() != StepKind::Timer && !self.is_shielded
    }

    /// Records that a step is stored. Unless it only lets time pass, its effect may depend on what was received before
    /// it, so a retry can no longer take those completions back.
    fn forget_reversible(&mut self, number: u32, kind: StepKind) {
        if !matches!(kind, StepKind::Sleep | StepKind::Timer) {
            self.reversible.drain(..self.reversible.partition_point(|completion| completion.started <= number));
        }
    }

    /// Records that the guest no longer waits for a step. Returns `false` and does nothing if the step has completed, or
    /// is of a kind that cannot be withdrawn.
    pub fn withdraw(&mut self, number: u32) -> bool {
        let unsent = self.unsent.binary_search_by_key(&number, |unsent| unsent.number).ok();
        let unsent_kind = unsent.map(|index| self.unsent[index].operation.kind());
        match self.open.entries().get(&number).map(|entry| entry.kind).or(unsent_kind) {
            Some(StepKind::Request) => self.abort(number, unsent),
            // These are sleeps, waits for a signal and calls of a child. Other kinds end as soon as they are stored.
            Some(kind) if kind.has_timer() => {
                let removed = self.open.remove(number);
                if removed.is_some_and(|entry| entry.error_kind() == Some(StepErrorKind::Withdrawn)) {
                    // The store has this withdrawal already, so what preceded it cannot be taken back.
                    self.settle();
                    self.reversible.clear();
                } else {
                    self.withdrawn
                        .entry(number)
                        .or_insert(Withdrawal { received: self.received, effect: Effect::Withdraw(number) });
                }
            }
            _ => return false,
        }
        true
    }

    /// Withdraws a request, which is either open or has the index `unsent`.
    fn abort(&mut self, number: u32, unsent: Option<usize>) {
        // The timer no longer depends on this request, so the attempts of the others must be checked again.
        self.outstanding_sent_at = None;
        if let Some(index) = unsent {
            // The request is never sent, but is still stored, because it has taken a number.
            self.unsent[index].error = Some(StepError::aborted(0));
            self.settle();
        } else if self.open.entries()[&number].finished.is_some() {
            self.repeats.abort(number);
            self.repeats.end_aborted(number, self.open.entries()[&number].error());
            self.open.remove(number);
        } else if self.aborted.insert(number) {
            self.repeats.abort(number);
            self.withdrawn.insert(number, Withdrawal { received: self.received, effect: Effect::Abort(number) });
        }
    }

    /// Returns `true` if the guest has aborted a request, and the store does not know yet.
    pub fn has_new_aborts(&self) -> bool {
        self.withdrawn.keys().any(|number| self.aborted.contains(number))
    }

    /// Makes the next update store all receptions so far.
    fn settle(&mut self) {
        self.settled = self.received;
        self.forget_settled();
    }

    /// Drops the completions whose receptions are stored and cannot change.
    fn forget_settled(&mut self) {
        let count = self.recent.iter().take_while(|received| received.is_final(self.settled)).count();
        self.recent.drain(..count);
    }

    fn check_step(&self, operation: &Operation, limits: &GuestLimits) -> Result<(), Failure> {
        let number = self.started;
        if self.ignores_cancellation() {
            return Err(limit(format!(
                "the flow was ended, because it started steps {REFUSED_SEGMENTS_MAX} more times after its cancellation: let \
                 that error end its loop"
            )));
        }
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
        check_size(self.total_bytes, limits)
    }

    /// Checks the size of the stored journal, which includes the outcomes that the guest has yet to receive.
    ///
    /// # Errors
    ///
    /// [`FailureClass::FlowLimit`] if `stored_bytes` exceed the limit. An inherited journal is not checked, because it
    /// still contains the steps that will be discarded.
    pub fn check_stored_size(&self, stored_bytes: u64, limits: &GuestLimits) -> Result<(), Failure> {
        if self.origin == Origin::Own {
            check_size(stored_bytes, limits)?;
        }
        Ok(())
    }

    /// Chooses the completion for a guest that waits at the time `now`, with a timer of `delay` or without one.
    ///
    /// Whatever the journal records for the next position comes first. Otherwise the guest gets the earliest available
    /// outcome, unless its timer ran out before that arrived. With neither, the run suspends.
    pub fn next(&mut self, limits: &GuestLimits, delay: Option<Duration>, now: Timestamp) -> Next {
        self.timer = None;
        self.has_timers |= delay.is_some();
        if let Some((delay, reception)) = delay.zip(self.recorded_timer()) {
            return self.fire(delay, reception.at, limits);
        }
        let first = self.open.first_available();
        // Stored steps remain that the guest has not started. The earlier execution got to them either through a
        // completion that is recorded for this position, or without waiting here. If there is no such completion, the
        // guest has diverged.
        if let Some(number) = self.replaying()
            && first.is_none_or(|first| first.position != self.received)
        {
            return Next::Diverged(number);
        }
        if self.has_nothing_to_await() {
            return Next::Failed(Failure::new(FailureClass::BadOutput, "the flow waits, but has started no step"));
        }
        let first = first.filter(|first| first.position == self.received || self.can_receive(first));
        let is_recorded = first.is_some_and(|first| first.position != UNPLACED);
        let mut timer = None;
        // A completion that has a stored position came before the timer, and must do so again.
        if !is_recorded && let Some(delay) = delay {
            match self.start_timer(delay, now) {
                Ok(started) => timer = Some(started),
                Err(unchecked) => {
                    self.attempts_checked_at = now;
                    return Next::CheckAttempts(unchecked);
                }
            }
        }
        // A response may have arrived since the attempts were checked, so a slow host must not count that time.
        let waited_until = if self.outstanding_sent_at.is_some() { self.attempts_checked_at } else { now };
        // A timer that has fired is stored before the next one can fire, so a short interval cannot occupy the
        // executor's slot forever.
        if let Some(timer) = timer
            && timer.has_run_out(first.map_or(waited_until, |first| self.convert(first.at, now)))
            && self.unsent.is_empty()
        {
            return self.fire(timer.delay, now, limits);
        }
        let Some(first) = first else {
            // The timer counts from the guest's clock. The receptions that have set that clock must be stored, so that
            // a journal replay finds the same time.
            if timer.is_some() {
                self.settle();
            }
            self.timer = timer;
            self.outstanding_sent_at = None;
            return Next::Suspend;
        };
        self.deliver(&first, limits, delay, timer, now)
    }

    /// Returns `true` if the guest has received or given up every step that it has started.
    fn has_nothing_to_await(&self) -> bool {
        self.open.entries().len() == self.aborted.len()
            && self.unsent.iter().all(|unsent| unsent.is_closed() || self.withdrawn.contains_key(&unsent.number))
    }

    /// Gives the guest the completion that [`Self::next`] has chosen, unless its outcome must be loaded first.
    fn deliver(
        &mut self,
        chosen: &CompletionOrder,
        limits: &GuestLimits,
        delay: Option<Duration>,
        timer: Option<Timer>,
        now: Timestamp,
    ) -> Next {
        let CompletionOrder { at, number, is_cancelled, .. } = *chosen;
        if self.open.entries()[&number].finished.as_ref().is_some_and(|finished| finished.outcome.is_none()) {
            return Next::Load(number);
        }
        let entry = self.open.remove(number).expect("an available step is open");
        let arrival = arrival(&entry).expect("an available step has finished");
        let outcome = entry.finished.and_then(|finished| finished.outcome).expect("the outcome is in memory");
        self.repeats.receive(number, &outcome);
        self.total_bytes += outcome_bytes(&outcome);
        if let Err(failure) = check_size(self.total_bytes, limits) {
            return Next::Failed(failure);
        }
        let reception = match entry.reception {
            Some(stored) => self.receive(stored.at, stored.elapsed.min(delay.unwrap_or_default())),
            None => {
                let at = self.convert(at, now);
                // Steps such as those on records end in the transaction that stores them. See `IMMEDIATE_STEP_MAX`.
                let is_immediate = entry.kind != StepKind::Request && !entry.kind.has_timer();
                let end = if is_immediate { now.clamp(at, at + IMMEDIATE_STEP_MAX) } else { at };
                self.receive(now.max(at), timer.map_or(Duration::ZERO, |timer| timer.elapsed(end)))
            }
        };
        // A run that has slept or waited queues behind the runs that have started meanwhile.
        if entry.kind.has_timer() {
            self.seniority = Seniority::new(self.started, self.clock);
        }
        if entry.kind == StepKind::Request || !self.reversible.is_empty() {
            let Self { started, started_bytes, .. } = *self;
            self.reversible.push(Reversible { number, position: reception.position, started, started_bytes });
        }
        self.recent.push_back(Received { number, reception, stored: entry.reception, arrival });
        self.knows_cancellation |= is_cancelled && self.cancellation != Cancellation::None;
        Next::Completion(Completion { number, outcome: Some(outcome), at: self.clock, elapsed: reception.elapsed })
    }

    /// Returns `true` unless an available outcome has to wait for the store.
    fn can_receive(&self, first: &CompletionOrder) -> bool {
        // A signal is an event that ends a wait, and signals are received in the order of their arrival. A wait that is
        // not stored yet may find one that has arrived before this one.
        if first.signal.is_some() && self.unsent().any(|(_, operation)| operation.kind() == StepKind::Wait) {
            return false;
        }
        // The flow learns of its cancellation only after the real outcomes of what was under way, so that it knows what
        // to compensate.
        let reveals_cancellation =
            first.is_cancelled && self.cancellation == Cancellation::Requested && !self.knows_cancellation;
        if reveals_cancellation && self.open.entries().values().any(|entry| self.is_under_way(entry)) {
            return false;
        }
        // If the new steps exceed one transaction, the run stores them before it receives more. An operator's replay
        // cannot stop for that: it must reach every step that it reuses before its first commit, which discards the
        // rest.
        self.origin != Origin::Own || self.commit_len() == self.unsent.len()
    }

    /// Returns `true` if the guest awaits the outcome of this open step, and the step is not shielded.
    fn is_under_way(&self, entry: &StepEntry) -> bool {
        entry.finished.is_none() && !entry.is_shielded && !self.aborted.contains(&entry.number)
    }

    /// Returns the reception of a stored timer that is the guest's next completion.
    fn recorded_timer(&self) -> Option<Reception> {
        let entry = self.ahead.front().filter(|entry| entry.kind == StepKind::Timer)?;
        let reception = entry.reception?;
        // An inherited timer fires as recorded only if the original run went on to a successful step. Otherwise it may
        // be why that run failed, so the operator's replay waits anew.
        let is_kept = match self.origin {
            Origin::Own => !(entry.inherited && self.amendments.deferred.0.contains_key(&entry.number)),
            Origin::Inherited { handled, .. } => reception.position < handled,
        };
        (is_kept && reception.position == self.received).then_some(reception)
    }

    /// Returns the guest's timer, or else the requests whose attempts must be checked first.
    fn start_timer(&self, delay: Duration, now: Timestamp) -> Result<Timer, Vec<u32>> {
        if self.unsent.iter().any(Unsent::will_be_sent) {
            // A request that is not stored yet is not in flight, so the timer stands still (SLP-2).
            return Ok(self.new_timer(delay, NOT_IN_FLIGHT, now));
        }
        if let Some(sent_at) = self.outstanding_sent_at {
            return Ok(self.new_timer(delay, sent_at, now));
        }
        let outstanding = self.open.outstanding().rev();
        let requests = outstanding.filter(|entry| entry.kind == StepKind::Request).map(|entry| entry.number);
        let awaited =
            Vec::from_iter(requests.filter(|number| !self.aborted.contains(number)).take(CHECKED_REQUESTS_MAX));
        if awaited.is_empty() { Ok(self.new_timer(delay, self.received_at, now)) } else { Err(awaited) }
    }

    fn new_timer(&self, delay: Duration, sent_at: Timestamp, now: Timestamp) -> Timer {
        // Requests that have finished count too, because the timer stood still until their last attempts began.
        let finished = self.convert(self.finished_sent_at, now).max(self.convert(self.last_sent_at, now));
        Timer { delay, set_at: self.convert(self.received_at, now), sent_at: self.convert(sent_at, now).max(finished) }
    }

    /// Sets the accepted jumps of the clock from which `now` is read.
    pub fn set_clock_jumps(&mut self, jumps: JumpHistory) {
        self.clock_jumps = jumps;
    }

    /// Makes a recorded time comparable with `now`, by allowing for the clock's jumps in between. See
    /// [`JumpHistory::convert`].
    pub fn convert(&self, past: Timestamp, now: Timestamp) -> Timestamp {
        self.clock_jumps.convert(past, now)
    }

    /// Returns the delay of the timer with which the guest has suspended, if any.
    pub fn timer_delay(&self) -> Option<Duration> {
        self.timer.map(|timer| timer.delay)
    }

    /// Supplies what [`Next::CheckAttempts`] asked for. It is [`NOT_IN_FLIGHT`] if any of the requests is not in flight.
    pub fn set_sent_at(&mut self, sent_at: Timestamp) {
        self.outstanding_sent_at = Some(sent_at);
    }

    /// Sets whether the guest's timer stands still. This is for a rerun of a recorded journal, such as a verification,
    /// in which the timer [fires](Self::fire) only as recorded.
    pub fn pause_timer(&mut self, is_paused: bool) {
        self.finished_sent_at = if is_paused { NOT_IN_FLIGHT } else { self.clock };
        self.last_sent_at = self.clock;
    }

    /// Gives an outstanding step the reception that it had in a past run. This is for a rerun of a recorded journal.
    pub fn place(&mut self, number: u32, reception: Option<Reception>) {
        self.open.place(number, reception);
    }

    /// Makes a step of the guest's timer, and returns its completion.
    pub fn fire(&mut self, delay: Duration, at: Timestamp, limits: &GuestLimits) -> Next {
        let number = self.started;
        match self.start(&Operation::Timer(delay), limits) {
            Ok(()) => {}
            Err(StartError::Diverged(number)) => return Next::Diverged(number),
            Err(StartError::Limit(failure)) => return Next::Failed(failure),
        }
        let reception = self.receive(at, delay);
        self.seniority = Seniority::new(self.started, self.clock);
        if self.open.remove(number).is_none() {
            self.unsent.back_mut().expect("a step that is not reused is unsent").reception = Some(reception);
        }
        self.timer = None;
        Next::Completion(Completion { number, outcome: None, at: self.clock, elapsed: delay })
    }

    /// Gives a completion the next position, and advances the guest's clock to `at`.
    fn receive(&mut self, at: Timestamp, elapsed: Duration) -> Reception {
        self.clock = self.clock.max(at);
        // The guest's clock never goes back, so after a jump back it is ahead of the host's. Timers that counted from
        // it would stand still until the host's clock had caught up, so they count from `at` instead.
        let was_set_back = self.clock_jumps.0.iter().any(|jump| jump.jump_ms < 0);
        self.received_at = if was_set_back { at } else { self.clock };
        self.received += 1;
        Reception { position: self.received - 1, at: self.received_at, elapsed }
    }

    /// Supplies the outcome that [`Next::Load`] asked for.
    pub fn load(&mut self, number: u32, outcome: StepOutcome) {
        self.open.load(number, outcome);
    }

    /// Returns `true` if `message` carries an outstanding step with this number.
    pub fn awaits(&self, number: u32, message: MessageId) -> bool {
        self.open.entries().get(&number).is_some_and(|entry| entry.message == message && entry.finished.is_none())
    }

    /// Adds the outcome of a step that the cursor [awaits](Self::awaits). It need not be stored yet.
    pub fn finish(&mut self, number: u32, mut finished: Finished) {
        let Some(entry) = self.open.remove(number) else { return };
        // Inserting would drop a large response, which could not be read from the store yet.
        let response = finished.outcome.take_if(|outcome| outcome.is_ok());
        self.insert(StepEntry { finished: Some(finished), ..entry });
        if let Some(response) = response {
            self.load(number, response);
        }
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

    /// Checks the new steps against the flow's maximum age.
    ///
    /// # Errors
    ///
    /// [`FailureClass::FlowLimit`] if one of them would begin or end after it.
    pub fn check_age(&self, context: StepContext<'_>) -> Result<(), Failure> {
        for unsent in &self.unsent {
            if unsent.error.is_some() || unsent.is_closed() {
                continue;
            }
            let end = unsent.operation.due().map(|due| due.at(unsent.first_started_at.unwrap_or(context.now)));
            if context.now >= context.expire_at || end.is_some_and(|end| end > context.expire_at) {
                let number = unsent.number;
                let seconds = context.limits.flow_age.as_secs();
                return Err(limit(format!(
                    "step {number} would end after the flow's maximum age of {seconds} s: raise `limits.flow_age_seconds`"
                )));
            }
        }
        Ok(())
    }

    /// Returns an inherited write that the flow has changed or not come to, and that suspending would therefore forget.
    /// Whatever the flow does later could repeat it (RPL-6).
    pub fn forgotten_write(&self) -> Option<u32> {
        let Origin::Inherited { last_write: Some(last), .. } = self.origin else { return None };
        let unreached = self.ahead.iter().find(|entry| entry.has_written()).map(|entry| entry.number);
        // The last write may be on a page that has not been read.
        let unreached_last = (last >= self.started).then_some(last);
        self.replaced_write.or(unreached).or(unreached_last)
    }

    /// Adds or updates an open step. An aborted request is dropped once it has ended, as the guest will not receive it.
    fn insert(&mut self, entry: StepEntry) {
        if entry.finished.is_some() && self.aborted.remove(&entry.number) {
            self.repeats.end_aborted(entry.number, entry.error());
            self.open.remove(entry.number);
            return;
        }
        if let Some(sent_at) = entry.finished.as_ref().and_then(|finished| finished.sent_at) {
            self.finished_sent_at = self.finished_sent_at.max(sent_at);
            self.last_sent_at = sent_at;
        }
        self.open.insert(entry);
    }
}

fn arrival(entry: &StepEntry) -> Option<Arrival> {
    let finished = entry.finished.as_ref()?;
    Some(Arrival { message: entry.message, at: finished.at, status: finished.status, bytes: finished.bytes })
}

fn check_size(bytes: u64, limits: &GuestLimits) -> Result<(), Failure> {
    let bytes_max = limits.journal_bytes;
    if bytes <= bytes_max {
        return Ok(());
    }
    Err(limit(format!("the steps total {bytes} bytes, which exceeds {bytes_max}: raise `limits.journal_kib`")))
}

fn limit(message: String) -> Failure {
    Failure::new(FailureClass::FlowLimit, message)
}
