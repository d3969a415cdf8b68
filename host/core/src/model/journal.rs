//! The stored journal of a WorkItem: the steps that its flow started, their outcomes and the order of their completions.
//!
//! Steps are *numbered* in the order in which the flow starts them. An outcome can be recorded at any time and by any
//! host. It gets its *position* only when an execution hands it to the flow, and that position is stored with the first
//! thing that can depend on it: a later step, or the result of the run. [`Cursor`] makes these decisions.

mod cursor;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sha2::{Digest, Sha256};

pub use self::cursor::{Cursor, Next, Origin, StartError};
use super::header::Header;
use super::ids::{MessageId, WorkItemId};
use super::keys::RunKeys;
use super::lineage::FamilyLimits;
use super::message::{Lifecycle, MessageState, NewMessage};
use super::names::{DestinationName, PackName};
use super::pack::{DeclaredDestination, GuestLimits};
use super::reading::Reading;
use super::signal::{CallbackToken, SignalAddress};
use super::step::{
    ChildRun, Operation, StepCall, StepError, StepErrorKind, StepKind, StepRequest, StepResponse, StepTag,
};
use super::time::{Due, Timestamp};
use super::trace::TraceContext;
use super::url;
use super::url_mapping::{self, BaseUrls};

/// Maximum number of steps in one page of a journal.
pub const PAGE_STEPS: u32 = 256;

/// A page includes the outcomes of at most this many bytes. Larger ones are read when the flow needs them.
pub const PAGE_OUTCOME_BYTES_MAX: u64 = 8 * 1_024;

/// Approximate size of a stored attachment.
const ATTACHMENT_BYTES: usize = 96;

/// The result of a step, as the flow receives it.
pub type StepOutcome = Result<StepResponse, StepError>;

/// What a WorkItem has recorded besides its steps.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JournalHead {
    /// Recorded when the flow first suspends, or when it ends after seeing state or settings.
    pub input: Option<RecordedInput>,
    /// Recorded batch reads.
    pub readings: Vec<Reading>,
    /// The number of completions that preceded the last successful step. Only known while `input` is `None`.
    pub handled: u32,
    /// The last step that a replay must not repeat, unless the operator allows it. Only known while `input` is `None`.
    pub last_write: Option<u32>,
    /// The first page of steps.
    pub steps: Vec<StepEntry>,
}

/// The mutable inputs of a flow, as its first run saw them. Resumptions and previews see the same values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedInput {
    /// Time of the first run, from which the flow's age is measured.
    pub started_at: Timestamp,
    /// State of the source, if it had any.
    pub state: Option<Bytes>,
    /// The tenant's overrides of the pack's settings.
    pub settings: Option<Arc<BTreeMap<String, String>>>,
}

/// An operation of a flow and, once it has finished, its outcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// Order in which the flow started the step, from 0.
    pub number: u32,
    /// Number of completions that the flow had received when it started the step.
    pub started_after: u32,
    /// Order in which the flow received the outcome, from 0. `None` until something that depends on it is stored.
    pub position: Option<u32>,
    /// The message that carries the request or is the timer, if the step has one. A retry that the flow requests is a new
    /// message.
    pub message: MessageId,
    /// The [key](super::keys) of a request. For any other step, the ID of its first message, whose bytes are also in the
    /// ID of its child or signal.
    pub idempotency_key: MessageId,
    /// Number of retries that the flow has requested.
    pub retries: u32,
    /// Whether the step was copied from the WorkItem that this one replays.
    pub inherited: bool,
    /// What the step does.
    pub operation: Operation,
    /// Time at which the step was stored.
    pub started_at: Timestamp,
    /// The outcome and the time at which it arrived.
    pub finished: Option<(StepOutcome, Timestamp)>,
}

/// What a replay needs to know about a [`Step`]. Its size is bounded, whatever the size of the step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepEntry {
    /// See [`Step::number`].
    pub number: u32,
    /// See [`Step::position`].
    pub position: Option<u32>,
    /// See [`Step::message`].
    pub message: MessageId,
    /// See [`Step::idempotency_key`].
    pub idempotency_key: MessageId,
    /// See [`Operation::kind`].
    pub kind: StepKind,
    /// See [`Operation::is_write`].
    pub is_write: bool,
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
    /// Status of the response, if there is one.
    pub status: Option<u16>,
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
    /// Its result.
    pub outcome: StepOutcome,
    /// Time at which the outcome arrived. The guest's clock advances to it.
    pub at: Timestamp,
}

/// Changes to a journal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JournalUpdate {
    /// If set, the steps from this number on are deleted.
    pub truncate: Option<u32>,
    /// Steps to insert or replace.
    pub steps: Vec<Step>,
    /// New positions of other steps, by number.
    pub positions: Vec<(u32, Option<u32>)>,
    /// What the new steps do besides sending messages, followed by the withdrawals.
    pub effects: Vec<Effect>,
    /// Whether this stores the position at which the flow learned that its run is cancelled.
    pub delivers_cancellation: bool,
    /// Change of the journal's size, which includes its batch reads.
    pub bytes: i64,
    /// Whether a suspending flow can continue without another outcome.
    pub can_continue: bool,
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
        /// A signal with a larger body ends the step with an error.
        bytes_max: u64,
    },
    /// Starts a child, or continues the one that the replayed run has started. The step ends with an error if the family
    /// cannot have it.
    Child {
        /// Number of the step.
        number: u32,
        /// ID of the child. See [`Step::child`].
        id: WorkItemId,
        /// ID for a replay of the child, if it exists and has failed.
        replay_id: WorkItemId,
        /// What to start.
        child: ChildRun,
        /// The bounds of the family.
        limits: FamilyLimits,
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
    /// Makes the step with this number the run's response.
    Respond(u32),
    /// Ends the step with this number as [withdrawn](StepErrorKind::Withdrawn), and gives back its signal.
    Withdraw(u32),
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
    /// Time at which the flow reaches its maximum age.
    pub expire_at: Timestamp,
    /// The URL under which providers reach this host, if it is configured.
    pub public_url: Option<&'a str>,
    /// Fresh, unpredictable bytes for callback URLs. Only needed if [`Cursor::needs_entropy`].
    pub entropy: [u8; 32],
    /// Current time.
    pub now: Timestamp,
}

/// When a step's message is due.
#[derive(Debug, Clone, Copy, Default)]
struct Pacing {
    delay: Duration,
    /// Whether the whole lane waits that long.
    throttles_lane: bool,
}

impl JournalUpdate {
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
        for &(number, position) in &self.positions {
            steps[number as usize].position = position;
        }
    }
}

impl Step {
    /// Returns the response, if there is one.
    pub fn response(&self) -> Option<&StepResponse> {
        self.finished.as_ref()?.0.as_ref().ok()
    }

    /// Returns the ID of the run that the step starts, if it is of such a kind.
    pub fn child(&self) -> Option<WorkItemId> {
        self.operation.kind().is_child().then(|| child_id(self.idempotency_key))
    }

    /// Returns the step's entry, with its outcome.
    pub fn entry(&self) -> StepEntry {
        StepEntry {
            number: self.number,
            position: self.position,
            message: self.message,
            idempotency_key: self.idempotency_key,
            kind: self.operation.kind(),
            is_write: self.operation.is_write(),
            digest: self.operation.digest(),
            finished: self.finished.clone().map(|(outcome, at)| Finished::new(outcome, at)),
        }
    }
}

impl StepEntry {
    /// Returns `true` if the step is a write that has taken effect. A child may have, even if it has failed.
    pub fn has_written(&self) -> bool {
        if self.kind.is_child() {
            return self.error_kind() != Some(StepErrorKind::Refused);
        }
        self.is_write && self.finished.as_ref().is_some_and(Finished::succeeded)
    }

    fn error_kind(&self) -> Option<StepErrorKind> {
        Some(self.finished.as_ref()?.outcome.as_ref()?.as_ref().err()?.kind)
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
        Self { at, status, bytes: outcome_bytes(&outcome), outcome: Some(outcome) }
    }

    fn succeeded(&self) -> bool {
        self.status.is_some_and(|status| status < 400)
    }
}

impl StepContext<'_> {
    fn message_id(self, number: u32, retries: u32) -> MessageId {
        let digest = Sha256::new()
            .chain_update(self.work_item.as_bytes())
            .chain_update(number.to_be_bytes())
            .chain_update(retries.to_be_bytes())
            .finalize();
        MessageId::new(self.now, std::array::from_fn(|index| digest[index]))
    }

    /// Gives a request for an absolute URL its destination, or else returns the error that ends its step.
    fn resolve(self, operation: &mut Operation) -> Result<(), StepError> {
        if let Operation::Request(StepRequest { destination, path, .. }) = operation
            && url::is_absolute(path)
        {
            let resolved = url_mapping::resolve(self.destinations, self.base_urls, destination.as_ref(), path)
                .map_err(|error| StepError { kind: StepErrorKind::Refused, message: error.to_string() })?;
            *destination = Some(resolved.clone());
        }
        Ok(())
    }

    /// Returns the outcome of an operation that ends as soon as it is stored.
    fn immediate_outcome(self, number: u32, operation: &Operation) -> Option<StepOutcome> {
        match operation {
            Operation::Callback => Some(match self.public_url {
                Some(base) => Ok(StepResponse::ok(CallbackToken::new(self.work_item, number, &self.entropy).url(base))),
                None => Err(StepError {
                    kind: StepErrorKind::Refused,
                    message: "a callback URL needs the host's address: set `intake.public_url`".to_owned(),
                }),
            }),
            Operation::Signal { .. } | Operation::Respond(_) => Some(Ok(StepResponse::ok(Bytes::new()))),
            Operation::Request(_) | Operation::Sleep(_) | Operation::Wait { .. } | Operation::Child(_) => None,
        }
    }

    fn effect(self, step: &Step) -> Option<Effect> {
        let number = step.number;
        Some(match &step.operation {
            Operation::Wait { address, .. } => {
                Effect::Wait { number, address: address.clone(), bytes_max: self.limits.response_bytes }
            }
            Operation::Child(child) => Effect::Child {
                number,
                id: child_id(step.idempotency_key),
                replay_id: child_id(step.message),
                child: child.clone(),
                limits: self.limits.into(),
                trace: None,
            },
            Operation::Signal { address, body } => {
                Effect::Signal { id: step.idempotency_key, address: address.clone(), body: body.clone(), trace: None }
            }
            Operation::Respond(_) => Effect::Respond(number),
            Operation::Request(_) | Operation::Sleep(_) | Operation::Callback => return None,
        })
    }

    /// Returns the message that carries the step's request, or is its timer.
    fn message(self, step: &Step, pacing: Pacing) -> Option<NewMessage> {
        match step.operation.request() {
            Some(request) => Some(self.request_message(step, request.clone(), pacing)),
            None => step.operation.kind().has_timer().then(|| self.timer_message(step)),
        }
    }

    fn request_message(
        self,
        step: &Step,
        request: StepRequest,
        Pacing { delay, throttles_lane }: Pacing,
    ) -> NewMessage {
        let StepRequest { destination, method, path, content_type, headers, body, report_uncertain, mut options } =
            request;
        let destination = destination.expect("a request without a destination is refused");
        if let Some(declared) = self.destinations.iter().find(|declared| declared.name == destination) {
            options.timeout = options.timeout.or(declared.timeout);
            options.hosts.clone_from(&declared.hosts);
        }
        let response_bytes_max = self.limits.response_bytes;
        let blob_bytes_max = self.limits.blob_bytes;
        let tag = StepTag { number: step.number, report_uncertain, throttles_lane, is_timer: false };
        NewMessage {
            id: step.message,
            destination,
            body,
            content_type,
            headers,
            ordering_key: None,
            idempotency_key: Some(step.idempotency_key.to_string()),
            due_at: self.now + delay,
            due_after: Some(delay),
            expire_at: Some(self.expire_at),
            action: None,
            step: Some(StepCall { tag, method, path, response_bytes_max, blob_bytes_max, options }),
            trace: None,
        }
    }

    fn timer_message(self, step: &Step) -> NewMessage {
        let due = step.operation.due().unwrap_or(Due::At(self.expire_at));
        let tag = StepTag { number: step.number, is_timer: true, ..StepTag::default() };
        NewMessage {
            due_at: due.at(self.now),
            due_after: due.delay(),
            step: Some(StepCall { tag, ..StepCall::default() }),
            ..NewMessage::new(step.message, DestinationName::for_timers(self.pack), "", Bytes::new(), self.now)
        }
    }
}

/// Returns what a step's `outcome` becomes if its run is cancelled, and does not know yet (CAN-1).
///
/// Any failure sends a flow into its error handling, whose steps must be carried out. So the failure has to be the one that
/// tells it of the cancellation.
pub fn outcome_while_cancelling(outcome: StepOutcome) -> StepOutcome {
    let detail = match outcome {
        Ok(StepResponse { status: status @ 400.., .. }) => format!("the response had the status {status}"),
        Err(StepError { kind, message }) if kind != StepErrorKind::Cancelled => message,
        unchanged => return unchanged,
    };
    let StepError { kind, message } = StepError::run_cancelled();
    Err(StepError { kind, message: format!("{message}; {detail}") })
}

/// Returns the outcome of a step of this kind whose timer has fired.
pub fn timer_outcome(kind: StepKind) -> StepOutcome {
    let error = |kind, message: &str| Err(StepError { kind, message: message.to_owned() });
    match kind {
        StepKind::Wait => error(StepErrorKind::TimedOut, "no signal arrived in time"),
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
/// tells whether it has steps. Operations with the same digest have the same size, so a timeout does not count.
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
/// Uncertainty takes precedence, because a flow may take any other error to mean that no response was lost.
pub fn step_error(message: &Lifecycle, last_error: Option<&str>) -> StepError {
    let (kind, text) = match message.state {
        MessageState::Published => {
            (StepErrorKind::Uncertain, "an operator confirmed delivery, but the response is lost")
        }
        _ if message.uncertain_attempts > 0 => (StepErrorKind::Uncertain, "the request may have taken effect"),
        MessageState::Cancelled => (StepErrorKind::Cancelled, "an operator cancelled the step or its run"),
        MessageState::Expired => (StepErrorKind::Expired, "the flow reached its maximum age"),
        _ => (StepErrorKind::Failed, "the request failed"),
    };
    StepError { kind, message: last_error.map_or(text.to_owned(), |error| format!("{text}; last error: {error}")) }
}
