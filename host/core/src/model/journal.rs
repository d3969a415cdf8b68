//! The stored journal of a WorkItem: the steps that its flow started, their outcomes and the order of their
//! completions.
//!
//! A guest that is no longer in memory is rebuilt by a *journal replay*, which executes it from the start and answers
//! its steps from the journal. An *operator's replay* is a new WorkItem, which *inherits* a copy of the steps of an
//! ended one.
//!
//! Until it first suspends, an operator's replay decides for each inherited step that its flow asks for whether to
//! reuse the outcome, or to carry out a *replacement*: a new step with the same number. That suspension discards the
//! steps that the flow has not asked for, and makes the others *its own*: from then on, the flow must repeat them
//! exactly, as in any other run.
//!
//! Steps are *numbered* in the order in which the flow starts them. Any host can record a step's outcome at any time.
//! Handing the outcome to the flow is a *completion*, and the code that runs until the next completion is a *segment*.
//! The order and the times of the completions ([`Reception`]) are stored with the first thing that can depend on them:
//! a later step, or the result of the run. [`Cursor`] makes these decisions, and the store applies the resulting
//! [`JournalUpdate`].
//!
//! There are two kinds of timer. The *flow's timer* (or guest's timer) is the timeout with which it awaits its steps,
//! and becomes a step only if it fires. A *timer message* is a delayed message that ends a step, such as a sleep, when
//! it is due.
//!
//! The order of the commits cannot define that of the completions, because different hosts record the outcomes. Until a
//! reception is stored, nothing outside the guest has seen the order, so a journal replay is free to choose another.
//!
//! Everything that a flow can wait for is a step, so there is one order of completions and one way to resume, and any
//! step can race any other. A run waits for its outstanding requests before it ends. Otherwise the next event of its
//! source could overtake them, and an operator's replay would not know whether to repeat them.

mod amendments;
mod clock;
mod cursor;
mod open;
mod repeats;
mod replay;
mod seniority;
#[cfg(test)]
mod tests;
mod timer;
mod unsent;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

pub use self::amendments::{Amendments, DeferredSteps, KeyChoice, StartTimes};
pub use self::cursor::{Cursor, JournalPrefix, Next, Origin, StartError};
pub use self::repeats::WriteIdentity;
pub use self::replay::{EarlierSuccess, ReplayTerms};
pub use self::seniority::SENIORITY_STEPS_MIN;
pub use self::timer::NOT_IN_FLIGHT;
use super::connection::Owner;
use super::destination::StepTerms;
use super::header::Header;
use super::ids::{MessageId, WorkItemId};
use super::keys::RunKeys;
use super::lineage::FamilyLimits;
use super::message::{Lifecycle, MessageState, NewMessage};
use super::names::{DestinationName, PackName};
use super::pack::{DeclaredDestination, GuestLimits};
use super::reading::Reading;
use super::signal::SignalAddress;
use super::step::{ChildRun, Operation, StepError, StepErrorKind, StepKind, StepResponse};
use super::time::{Due, Timestamp};
use super::trace::TraceContext;
use super::url_mapping::BaseUrls;

/// Maximum number of steps in one page of a journal.
pub const PAGE_STEPS: u32 = 256;

/// A page includes an outcome only if it has at most this many bytes. Larger ones are read when the flow needs them.
pub const PAGE_OUTCOME_BYTES_MAX: u64 = 8 * 1_024;

/// The most that a step's row holds of its request and response bodies together. TiDB limits a row to 6 MiB.
const ROW_BYTES_MAX: u64 = 5 << 20;

/// Returns `true` if a step's row can hold `body` and its response. A larger request is stored in parts, and is always
/// queued as a message.
pub fn fits_row(body: &[u8], response_bytes_max: u64) -> bool {
    body.len() as u64 + response_bytes_max <= ROW_BYTES_MAX
}

/// Approximate size of a stored attachment.
const ATTACHMENT_BYTES: usize = 96;

/// The result of a step, as the flow receives it.
pub type StepOutcome = Result<StepResponse, StepError>;

/// What a WorkItem has recorded besides its steps.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JournalHead {
    /// Recorded when the flow first suspends, or when it ends after seeing state or settings. If the journal has steps
    /// while this is `None`, they are inherited, and the operator's replay has yet to make them its own.
    pub input: Option<RecordedInput>,
    /// The guest's clock in its first segment. An operator's replay inherits it together with the steps.
    pub began_at: Option<Timestamp>,
    /// The results of the batch reads that preceded the flow.
    pub readings: Vec<Reading>,
    /// The number of completions that preceded the last successful step. The flow has coped with any failure among
    /// them, so an operator's replay reuses that failure instead of sending the step again.
    ///
    /// The store computes this and `last_write` only while `input` is `None`, because only an operator's replay that
    /// has not suspended yet still chooses which steps to reuse.
    pub handled: u32,
    /// The last write that may have taken effect. An operator's replay fails rather than repeat such a write. `None` if
    /// the operator allows repeating them.
    pub last_write: Option<u32>,
    /// Exceptions to the rule that the guest must repeat its steps exactly. They come from an operator's replay, or
    /// from a drain.
    pub amendments: Amendments,
    /// The first page of steps.
    pub steps: Vec<StepEntry>,
}

/// The mutable inputs of a flow, as its first run saw them. Every journal replay must see the same values, or the flow
/// might take another path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedInput {
    /// Time of the first run, from which the flow's age is measured.
    pub started_at: Timestamp,
    /// The document that the pack keeps for the event's source, if there was one.
    pub state: Option<Bytes>,
    /// The tenant's overrides of the pack's settings.
    pub settings: Option<Arc<BTreeMap<String, String>>>,
}

/// How a flow has received an outcome, and what its clocks showed in the segment that followed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reception {
    /// Order in which the flow received the outcome, from 0.
    pub position: u32,
    /// Time at which the segment first ran.
    pub at: Timestamp,
    /// How long the flow's timer, the timeout with which it awaits its steps, had run since the previous segment. The
    /// timer stands still while a request is queued, so this does not follow from `at`.
    pub elapsed: Duration,
}

/// An operation of a flow and, once it has finished, its outcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// Order in which the flow started the step, from 0.
    pub number: u32,
    /// Number of completions that the flow had received when it started the step.
    pub started_after: u32,
    /// `None` until something that depends on the outcome is stored.
    pub reception: Option<Reception>,
    /// The message that carries the request, or the timer message, if the step has either. A retry that the flow
    /// requests is a new message.
    pub message: MessageId,
    /// The [key](super::keys) of a request. For any other step, the ID of its first message. The child run or the
    /// signal that the step creates has an ID with the same bytes, so repeating the step cannot create a second one.
    pub idempotency_key: MessageId,
    /// Number of retries that the flow has requested.
    pub retries: u32,
    /// Whether the step was copied from the WorkItem that this one replays.
    pub inherited: bool,
    /// Whether the step is carried out even if its run is cancelled. A flow shields the steps that undo its earlier
    /// work, which is called *compensation*.
    pub is_shielded: bool,
    /// What the step does.
    pub operation: Operation,
    /// Time at which the step was stored.
    pub started_at: Timestamp,
    /// See [`Finished::sent_at`].
    pub sent_at: Option<Timestamp>,
    /// The outcome and the time at which it arrived.
    pub finished: Option<(StepOutcome, Timestamp)>,
}

/// What a journal replay needs to know about a [`Step`]. Its size is bounded, whatever the size of the step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepEntry {
    /// See [`Step::number`].
    pub number: u32,
    /// See [`Step::reception`].
    pub reception: Option<Reception>,
    /// See [`Step::message`].
    pub message: MessageId,
    /// See [`Step::idempotency_key`].
    pub idempotency_key: MessageId,
    /// See [`Operation::kind`].
    pub kind: StepKind,
    /// See [`Operation::is_write`].
    pub is_write: bool,
    /// See [`Step::is_shielded`].
    pub is_shielded: bool,
    /// See [`Step::inherited`].
    pub inherited: bool,
    /// See [`Operation::digest`].
    pub digest: [u8; 32],
    /// `None` while the step is outstanding.
    pub finished: Option<Finished>,
}

/// The end of a step, as a [`StepEntry`] describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finished {
    /// Time at which the outcome arrived.
    pub at: Timestamp,
    /// Time at which the last attempt of a request began. Earlier time does not count towards the guest's timer, which
    /// is meant to measure the API and not the host's queues and retries.
    pub sent_at: Option<Timestamp>,
    /// The time at which the signal of a wait arrived, and its place among the signals of that millisecond.
    pub signal: Option<(Timestamp, i64)>,
    /// Status of the response, if there is one.
    pub status: Option<u16>,
    /// See [`StepResponse::counts_as`].
    pub counts_as: Option<u16>,
    /// See [`outcome_bytes`].
    pub bytes: u64,
    /// The outcome, if it is in memory.
    pub outcome: Option<StepOutcome>,
}

/// An outcome that is handed to the flow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Completion {
    /// Number of the step.
    pub number: u32,
    /// Its result, or `None` if the flow's timer has fired.
    pub outcome: Option<StepOutcome>,
    /// The time to which the guest's clock advances.
    pub at: Timestamp,
    /// See [`Reception::elapsed`].
    pub elapsed: Duration,
}

/// Changes to a journal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JournalUpdate {
    /// If set, the steps from this number on are deleted.
    pub truncate: Option<u32>,
    /// Steps to insert or replace.
    pub steps: Vec<Step>,
    /// The room that their rows must leave for a response. See [`fits_row`].
    pub response_bytes_max: u64,
    /// The inherited steps that an operator's replay has decided not to reuse, but whose replacements exceed the number
    /// of steps that one transaction stores. Their old rows stay until later updates overwrite them.
    pub deferred: DeferredSteps,
    /// New receptions of other steps, by number.
    pub receptions: Vec<(u32, Option<Reception>)>,
    /// What the new steps do besides sending messages, followed by the withdrawals of the steps that the guest no
    /// longer waits for.
    pub effects: Vec<Effect>,
    /// Change of the journal's size, which includes its batch reads.
    pub bytes: i64,
    /// Whether a suspending flow can continue without another outcome.
    pub can_continue: bool,
    /// Time after which a suspending flow must be woken, because its timer may have run out.
    pub wake_after: Option<Duration>,
}

/// Something that the store does for a step, in the transaction that changes its journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Gives the step the next signal for an address.
    Wait {
        /// Number of the step.
        number: u32,
        /// Where the signal arrives.
        address: SignalAddress,
        /// Time from which the step takes no signal, even if its timer message is late.
        timeout: Option<Due>,
        /// A signal with a larger body ends the step with an error.
        bytes_max: u64,
    },
    /// Starts a child run, or continues the one that the replayed run has started. The step ends with an error if the
    /// family cannot have another.
    Child {
        /// Number of the step.
        number: u32,
        /// ID of the child. See [`Step::child`].
        id: WorkItemId,
        /// ID for a replay of the child, if it exists and has failed.
        replay_id: WorkItemId,
        /// What to start.
        child: ChildRun,
        /// The connection that it is started for. `None` inherits the parent's.
        owner: Option<Owner>,
        /// Whether it is a compensation, which only a forced cancellation of its ancestors ends.
        is_shielded: bool,
        /// The bounds of the family.
        limits: FamilyLimits,
        /// The headers of its Event. See [`Cursor::with_predecessor`].
        headers: Vec<Header>,
        /// The span that started it.
        trace: Option<TraceContext>,
    },
    /// Stores a signal.
    Signal {
        /// Has the bytes of the IDs for the signal's Event and WorkItem.
        id: MessageId,
        /// Where the signal goes.
        address: SignalAddress,
        /// Its body, as JSON.
        body: Bytes,
        /// The span that sent it.
        trace: Option<TraceContext>,
    },
    /// Makes the step with this number the run's response to the HTTP request that caused it.
    Respond(u32),
    /// Ends the step with this number as [withdrawn](StepErrorKind::Withdrawn). A signal that it has taken goes back to
    /// its queue, because the flow will never read it.
    Withdraw(u32),
    /// Prevents further attempts of the request with this number, and drops one that is in flight.
    Abort(u32),
    /// Ends all outstanding steps, because the journal is full. Only requests that are in flight go on.
    Abandon,
    /// Reads or writes records, and ends the step.
    Records {
        /// Number of the step.
        number: u32,
        /// The step's message ID, from which the version of a write derives.
        id: MessageId,
        /// A [`RecordCall`](super::record::RecordCall), as JSON.
        call: Bytes,
        /// Maximum size of the response.
        bytes_max: u64,
        /// How much of that this call can read.
        read_bytes_max: u64,
    },
}

/// The WorkItem whose steps are being stored, and its limits.
#[derive(Debug, Clone, Copy)]
pub struct StepContext<'a> {
    /// The suspending WorkItem.
    pub work_item: WorkItemId,
    /// The source of its idempotency keys.
    pub keys: RunKeys,
    /// Its pack.
    pub pack: &'a PackName,
    /// The pack's limits.
    pub limits: &'a GuestLimits,
    /// The destinations that the pack declares.
    pub destinations: &'a [DeclaredDestination],
    /// The tenant's base URLs for them. Only needed if [`Cursor::needs_base_urls`].
    pub base_urls: &'a BaseUrls,
    /// The operator's settings that are copied into new requests, for the destinations where they are not the default
    /// ones.
    pub terms: &'a [(DestinationName, StepTerms)],
    /// Time at which the flow reaches its maximum age.
    pub expire_at: Timestamp,
    /// The URL under which providers reach this host, if it is configured.
    pub public_url: Option<&'a str>,
    /// Fresh, unpredictable bytes for callback URLs. Only needed if [`Cursor::needs_entropy`].
    pub entropy: [u8; 32],
    /// Current time.
    pub now: Timestamp,
}

impl JournalUpdate {
    /// Ends the new sleeps of zero length at `now`, and takes their timers out of the `messages` of this suspension.
    ///
    /// Such a sleep only begins a new segment, as the SDK does between the chunks of a body. A timer would take it two
    /// further commits to get through the timeline.
    pub fn end_empty_sleeps(&mut self, messages: &mut Vec<NewMessage>, now: Timestamp) {
        let mut timers = BTreeSet::new();
        for step in self.steps.iter_mut().filter(|step| step.finished.is_none()) {
            if matches!(step.operation, Operation::Sleep(due) if due.delay() == Some(Duration::ZERO)) {
                step.finished = Some((timer_outcome(StepKind::Sleep), now));
                timers.insert(step.message);
            }
        }
        messages.retain(|message| !timers.contains(&message.id));
        self.can_continue |= !timers.is_empty();
    }

    /// Makes the changes that the store makes, to all steps of a journal. The effects are left to the caller.
    pub fn apply(&self, steps: &mut Vec<Step>) {
        if let Some(length) = self.truncate {
            steps.truncate(length as usize);
        }
        for step in &self.steps {
            match steps.get_mut(step.number as usize) {
                Some(replaced) => replaced.clone_from(step),
                None => steps.push(step.clone()),
            }
        }
        for &(number, reception) in &self.receptions {
            steps[number as usize].reception = reception;
        }
    }
}

impl Step {
    /// Returns the position at which the flow received the outcome, if that is stored.
    pub fn position(&self) -> Option<u32> {
        self.reception.map(|reception| reception.position)
    }

    /// Returns the response, if there is one.
    pub fn response(&self) -> Option<&StepResponse> {
        let (outcome, _) = self.finished.as_ref()?;
        outcome.as_ref().ok()
    }

    /// Returns the ID of the run that the step starts, if it is of such a kind.
    pub fn child(&self) -> Option<WorkItemId> {
        self.operation.kind().is_child().then(|| child_id(self.idempotency_key))
    }

    /// Returns the step's entry, with its outcome.
    pub fn entry(&self) -> StepEntry {
        StepEntry {
            number: self.number,
            reception: self.reception,
            message: self.message,
            idempotency_key: self.idempotency_key,
            kind: self.operation.kind(),
            is_write: self.operation.is_write(),
            is_shielded: self.is_shielded,
            inherited: self.inherited,
            digest: self.operation.digest(),
            finished: self
                .finished
                .clone()
                .map(|(outcome, at)| Finished { sent_at: self.sent_at, ..Finished::new(outcome, at) }),
        }
    }
}

impl StepEntry {
    /// See [`Step::position`].
    pub fn position(&self) -> Option<u32> {
        self.reception.map(|reception| reception.position)
    }

    /// Returns `true` if the step is a write that has, or may have, taken effect. A child may have even if it has failed.
    pub fn has_written(&self) -> bool {
        if matches!(self.kind, StepKind::Start | StepKind::Call) {
            return self.error_kind() != Some(StepErrorKind::Refused);
        }
        let is_response_lost = self.error().is_some_and(StepError::may_have_written);
        self.is_write && (is_response_lost || self.finished.as_ref().is_some_and(Finished::may_have_acted))
    }

    /// Returns `true` if the step ends in the transaction that stores it, as one on records does.
    fn is_immediate(&self) -> bool {
        match self.kind {
            StepKind::Request => false,
            StepKind::Sleep => self.digest == Operation::Sleep(Due::Now).digest(),
            kind => !kind.has_timer(),
        }
    }

    fn error(&self) -> Option<&StepError> {
        self.finished.as_ref()?.outcome.as_ref()?.as_ref().err()
    }

    fn error_kind(&self) -> Option<StepErrorKind> {
        Some(self.error()?.kind)
    }
}

/// Returns the ID of the child that the step with this idempotency key starts.
pub fn child_id(idempotency_key: MessageId) -> WorkItemId {
    WorkItemId::from_bytes(*idempotency_key.as_bytes())
}

impl Finished {
    /// Describes an outcome that arrived at `at`.
    pub fn new(outcome: StepOutcome, at: Timestamp) -> Self {
        let status = outcome.as_ref().ok().map(|response| response.status);
        let counts_as = outcome.as_ref().ok().and_then(|response| response.counts_as);
        let bytes = outcome_bytes(&outcome);
        Self { at, sent_at: None, signal: None, status, counts_as, bytes, outcome: Some(outcome) }
    }

    /// Returns the status that a replay goes by. In SQL, this is `{step_status}`.
    fn counted_status(&self) -> Option<u16> {
        self.counts_as.or(self.status)
    }

    fn succeeded(&self) -> bool {
        self.counted_status().is_some_and(|status| status < 400)
    }

    /// Returns `true` after a success, or a server's error that does not say that it has turned the request away. A flow
    /// receives such an error if its request allows that status.
    fn may_have_acted(&self) -> bool {
        self.succeeded() || self.status.is_some_and(|status| status >= 500 && !matches!(status, 503 | 529))
    }
}

/// Returns the outcome of a step of this kind whose timer has fired. That is the flow's timer for
/// `StepKind::Timer`, and the step's timer message for the other kinds.
///
/// # Errors
///
/// The error is the outcome of a step that has timed out, and not a failure of this function.
pub fn timer_outcome(kind: StepKind) -> StepOutcome {
    let error = |kind, message: &str| Err(StepError { kind, message: message.to_owned() });
    match kind {
        StepKind::Wait => error(StepErrorKind::TimedOut, "no signal arrived in time"),
        // A fired timer is recorded as an error. An operator's replay reuses successful steps, and must instead wait
        // anew if the run has failed because of this timer.
        StepKind::Timer => error(StepErrorKind::TimedOut, "the timer fired"),
        StepKind::Call => error(StepErrorKind::Expired, "the flow reached its maximum age before its child ended"),
        _ => Ok(StepResponse::ok(Bytes::new())),
    }
}

/// Returns the number of bytes that an outcome adds to the journal.
pub fn outcome_bytes(outcome: &StepOutcome) -> u64 {
    let Ok(StepResponse { headers, body, redirected_to, .. }) = outcome else { return 0 };
    (header_bytes(headers) + body.len() + redirected_to.as_ref().map_or(0, String::len)) as u64
}

/// Returns the number of bytes that an operation adds to the journal. It is never zero, so that the size of a journal
/// tells whether it has steps.
///
/// A journal replay treats operations with the same digest as the same step, so they must have the same size. The
/// digest leaves out a request's timeout, which a new version of the pack may change, and so this leaves it out too.
pub fn operation_bytes(operation: &Operation) -> u64 {
    let verb = operation.request().map_or(operation.kind().as_str(), |request| request.method.as_str());
    let key = operation.key().unwrap_or_default();
    let attachments = operation.request().map_or(0, |request| request.options.attachments.len() * ATTACHMENT_BYTES);
    (verb.len() + key.len() + header_bytes(operation.headers()) + operation.body().len() + attachments) as u64
}

fn header_bytes(headers: &[Header]) -> usize {
    headers.iter().map(|header| header.name.len() + header.value.len()).sum()
}

/// Returns the error for a step whose message became terminal without a response.
///
/// Uncertainty takes precedence, because a flow may take any other error to mean that no response was lost. The
/// exception is a message that was cancelled after an uncertain attempt, which happens only when its run ends or is
/// cancelled. The flow must learn of the cancellation, or it would not compensate.
pub fn step_error(message: &Lifecycle, last_error: Option<&str>) -> StepError {
    let (kind, text) = match message.state {
        MessageState::Published => (StepErrorKind::Uncertain, repeats::CONFIRMED),
        MessageState::Cancelled if message.uncertain_attempts > 0 => {
            (StepErrorKind::Cancelled, "the run was cancelled, but the request may have taken effect")
        }
        _ if message.uncertain_attempts > 0 => (StepErrorKind::Uncertain, "the request may have taken effect"),
        MessageState::Cancelled => (StepErrorKind::Cancelled, "the step was cancelled by an operator, or with its run"),
        MessageState::Expired => {
            (StepErrorKind::Expired, "the request's time for retries or the flow's maximum age has passed")
        }
        _ => (StepErrorKind::Failed, "the request failed"),
    };
    StepError { kind, message: last_error.map_or(text.to_owned(), |error| format!("{text}; last error: {error}")) }
}
