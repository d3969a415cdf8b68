//! An execution's place in its journal. `forebay_wasm::Run` drives the cursor.
//!
//! The guest starts steps, and asks for completions. The cursor matches the starts against the stored steps, chooses
//! each completion, and collects what has to be stored. A guest that has left memory is rebuilt by a journal replay.
//! The cursor works the same during a journal replay and after it, so a guest cannot tell whether it has stayed in
//! memory.
//!
//! This file has the cursor's state. `start`, `withdraw` and `next` handle the guest's three calls, `inherit` decides
//! which stored steps it reuses, and `limits` bounds them. `commit` turns what the cursor has collected into updates
//! for the store, `refresh` catches up with the store, and `retry` takes back a response.
//!
//! A step's *number* is its place in the order of starts, and its *position* is its place in the order of completions.
//! A step is *unsent* until it is stored, then open until the guest receives it. An open step without an outcome is
//! *outstanding*. The guest *withdraws* a step by no longer waiting for it, which for a request is called an *abort*. A
//! completion is *settled* once something may depend on it, so that its *reception* (its position and times) has to be
//! stored.
//!
//! The guest can wait with a *timer*, which is a timeout that becomes a step only if it fires. It is meant to measure
//! the API and not the host's queues, so it runs only from the start of the latest attempt of the awaited requests
//! (`sent_at`), and stands still while one of them is not in flight.
//!
//! Two operations give stored steps to code that may differ from the code that made them: an operator's replay, and a
//! drain.
//!
//! Invariants:
//! - The stored positions are `0..n` without gaps. They include every completion that preceded a stored step,
//!   withdrawal or timer.
//! - A completed step leaves nothing in memory but a count for each distinct request, from which idempotency keys
//!   derive.

mod commit;
mod inherit;
mod limits;
mod next;
mod refresh;
mod retry;
mod start;
mod withdraw;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use self::inherit::Reuse;
pub use self::next::Next;
pub use self::start::StartError;
use self::withdraw::Withdrawal;
use super::clock::GuestClock;
use super::open::OpenSteps;
use super::repeats::Repeats;
use super::seniority::Seniority;
use super::timer::Timer;
use super::unsent::Unsent;
use super::{Amendments, Finished, PAGE_STEPS, Reception, StepEntry, StepOutcome, operation_bytes};
use crate::model::cancellation::Cancellation;
use crate::model::clock_history::JumpHistory;
use crate::model::header::Header;
use crate::model::ids::MessageId;
use crate::model::keys::Occurrences;
use crate::model::retry::RetryPolicy;
use crate::model::step::{Operation, StepErrorKind, StepKind};
use crate::model::time::Timestamp;

/// Paces the retries that a flow requests. Without a requested delay they span more than an hour.
pub(super) const FLOW_RETRY: RetryPolicy =
    RetryPolicy { initial: Duration::from_millis(250), max: Duration::from_secs(600), failures_max: 110 };
/// Upper bound of the delay that a flow can request. GitHub's rate limit resets hourly.
pub(super) const FLOW_RETRY_DELAY_MAX: Duration = Duration::from_secs(3_600);
/// Number of new steps at which a transaction is full. The others follow in later ones.
pub(super) const COMMIT_STEPS_MAX: usize = 1_024;
/// Size at which a transaction is full, counting the new requests and the records that the steps can read.
const COMMIT_BYTES_MAX: u64 = 4 << 20;
/// Number of steps on records at which a transaction is full. Each has its own SQL statements.
const COMMIT_RECORD_CALLS_MAX: usize = 16;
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

/// The beginning of a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalPrefix {
    /// The number of its steps.
    pub steps: u32,
    /// The number of its completions.
    pub completions: u32,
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
    clock: GuestClock,
    /// Decides where the guest's next requests wait in their destinations' queues, which serve older runs first.
    seniority: Seniority,
    /// Whether the guest has ever waited with a timer.
    has_timers: bool,
    /// Whether it has ever received a completion while another step was open.
    has_parallel_steps: bool,
    /// The timer with which the guest has suspended.
    timer: Option<Timer>,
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
    reuse: Reuse,
    /// The stored progress of the run's cancellation.
    cancellation: Cancellation,
    /// Whether the guest has received an error that the cancellation has caused.
    knows_cancellation: bool,
    /// The segments in which the guest has started an unshielded step since it learned of the cancellation.
    refused_segments: BTreeSet<u32>,
}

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
        let mut cursor = Self { origin, clock: GuestClock::new(clock), seniority, size_change, ..Self::default() };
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

    /// Guards the doubtful writes of the run's earlier executions, given the headers of a successor's Event.
    /// This must precede the first step.
    pub fn with_predecessor(self, headers: &[Header]) -> Self {
        Self { repeats: Repeats::from_headers(headers), ..self }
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

    /// Returns `true` if the guest has ever received a completion while another step was open.
    pub fn has_parallel_steps(&self) -> bool {
        self.has_parallel_steps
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

    /// Records that a step is stored. Unless it only lets time pass, its effect may depend on what was received before
    /// it, so a retry can no longer take those completions back.
    fn forget_reversible(&mut self, number: u32, kind: StepKind) {
        if !matches!(kind, StepKind::Sleep | StepKind::Timer) {
            self.reversible.drain(..self.reversible.partition_point(|completion| completion.started <= number));
        }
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

    /// Sets the accepted jumps of the clock from which `now` is read.
    pub fn set_clock_jumps(&mut self, jumps: JumpHistory) {
        self.clock.jumps = jumps;
    }

    /// Makes a recorded time comparable with `now`, by allowing for the clock's jumps in between. See
    /// [`JumpHistory::convert`].
    pub fn convert(&self, past: Timestamp, now: Timestamp) -> Timestamp {
        self.clock.convert(past, now)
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

    /// Returns `true` if storing the new steps uses [`StepContext::entropy`](super::StepContext::entropy).
    pub fn needs_entropy(&self) -> bool {
        self.unsent().any(|(_, operation)| *operation == Operation::Callback)
    }

    /// Returns `true` if storing the new steps uses [`StepContext::base_urls`](super::StepContext::base_urls).
    pub fn needs_base_urls(&self) -> bool {
        self.unsent().any(|(_, operation)| operation.absolute_url().is_some())
    }

    /// Adds or updates an open step. An aborted request is dropped once it has ended, as the guest will not receive it.
    fn insert(&mut self, entry: StepEntry) {
        if entry.finished.is_some() && self.aborted.remove(&entry.number) {
            self.repeats.end_aborted(entry.number, entry.error());
            self.open.remove(entry.number);
            return;
        }
        if let Some(sent_at) = entry.finished.as_ref().and_then(|finished| finished.sent_at) {
            self.clock.add_finished_attempt(sent_at);
        }
        self.open.insert(entry);
    }
}

fn arrival(entry: &StepEntry) -> Option<Arrival> {
    let finished = entry.finished.as_ref()?;
    Some(Arrival { message: entry.message, at: finished.at, status: finished.status, bytes: finished.bytes })
}
