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
use super::event::Header;
use super::ids::{MessageId, WorkItemId};
use super::message::{Lifecycle, MessageState, NewMessage};
use super::reading::Reading;
use super::step::{StepCall, StepError, StepErrorKind, StepRequest, StepResponse, StepTag};
use super::time::Timestamp;

/// Maximum number of steps in one page of a journal.
pub const PAGE_STEPS: u32 = 256;

/// A page includes the outcomes of at most this many bytes. Larger ones are read when the flow needs them.
pub const PAGE_OUTCOME_BYTES_MAX: u64 = 8 * 1_024;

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

/// A request of a flow and, once it has finished, its outcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// Order in which the flow started the step, from 0.
    pub number: u32,
    /// Number of completions that the flow had received when it started the step.
    pub started_after: u32,
    /// Order in which the flow received the outcome, from 0. `None` until something that depends on it is stored.
    pub position: Option<u32>,
    /// The message that carries the request. A retry that the flow requests is a new message.
    pub message: MessageId,
    /// ID of the first message that carried the request.
    pub idempotency_key: MessageId,
    /// Number of retries that the flow has requested.
    pub retries: u32,
    /// Whether the step was copied from the WorkItem that this one replays.
    pub inherited: bool,
    /// The request.
    pub request: StepRequest,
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
    /// See [`StepRequest::digest`].
    pub request_digest: [u8; 32],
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
    /// Change of the journal's size, which includes its batch reads.
    pub bytes: i64,
    /// Whether a suspending flow can continue without another outcome.
    pub can_continue: bool,
}

/// The WorkItem whose steps are being sent, and its limits.
#[derive(Debug, Clone, Copy)]
pub struct StepContext {
    /// The suspending WorkItem.
    pub work_item: WorkItemId,
    /// Time at which the flow reaches its maximum age.
    pub expire_at: Timestamp,
    /// Maximum size of each response body.
    pub response_bytes_max: u64,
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
    /// Makes the changes that the store makes, to all steps of a journal.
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

    /// Returns the step's entry, with its outcome.
    pub fn entry(&self) -> StepEntry {
        StepEntry {
            number: self.number,
            position: self.position,
            message: self.message,
            idempotency_key: self.idempotency_key,
            request_digest: self.request.digest(),
            finished: self.finished.clone().map(|(outcome, at)| Finished::new(outcome, at)),
        }
    }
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

impl StepContext {
    fn message_id(self, number: u32, retries: u32) -> MessageId {
        let digest = Sha256::new()
            .chain_update(self.work_item.as_bytes())
            .chain_update(number.to_be_bytes())
            .chain_update(retries.to_be_bytes())
            .finalize();
        MessageId::new(self.now, std::array::from_fn(|index| digest[index]))
    }

    fn message(self, step: &Step, Pacing { delay, throttles_lane }: Pacing) -> NewMessage {
        let StepRequest { destination, method, path, content_type, headers, body, report_uncertain } =
            step.request.clone();
        let tag = StepTag { number: step.number, report_uncertain, throttles_lane };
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
            step: Some(StepCall { tag, method, path, response_bytes_max: self.response_bytes_max }),
            trace: None,
        }
    }
}

/// Returns the number of bytes that an outcome adds to the journal.
pub fn outcome_bytes(outcome: &StepOutcome) -> u64 {
    outcome.as_ref().map_or(0, |response| (header_bytes(&response.headers) + response.body.len()) as u64)
}

/// Returns the number of bytes that a request adds to the journal. It is never zero, so that the size of a journal
/// tells whether it has steps.
pub fn request_bytes(request: &StepRequest) -> u64 {
    let StepRequest { method, path, headers, body, .. } = request;
    (method.as_str().len() + path.len() + header_bytes(headers) + body.len()) as u64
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
        MessageState::Cancelled => (StepErrorKind::Cancelled, "an operator cancelled the step"),
        MessageState::Expired => (StepErrorKind::Expired, "the flow reached its maximum age"),
        _ => (StepErrorKind::Failed, "the request failed"),
    };
    StepError { kind, message: last_error.map_or(text.to_owned(), |error| format!("{text}; last error: {error}")) }
}
