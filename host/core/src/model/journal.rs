//! The stored journal of a WorkItem, and the decisions about which steps to send.
//!
//! A flow awaits its steps in *rounds*: one step, or several joined ones. It resumes when the whole round has finished.
//!
//! The replay of a dead WorkItem starts with a copy of its parent's steps. They are tentative until the replay first
//! suspends, which discards those that it has not asked for. From then on the flow must repeat every request exactly.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sha2::{Digest, Sha256};

use super::event::Header;
use super::ids::{MessageId, WorkItemId};
use super::message::{Lifecycle, MessageState, NewMessage};
use super::reading::Reading;
use super::retry::RetryPolicy;
use super::step::{JournalEntry, StepCall, StepError, StepErrorKind, StepRequest, StepResponse, StepTag};
use super::time::Timestamp;

/// Paces the retries that a flow requests. Without a requested delay they span one to two hours.
const FLOW_RETRY: RetryPolicy =
    RetryPolicy { initial: Duration::from_millis(250), max: Duration::from_secs(600), failures_max: 24 };

/// Upper bound of the delay that a flow can request. GitHub's rate limit resets hourly.
const FLOW_RETRY_DELAY_MAX: Duration = Duration::from_secs(3_600);

/// The result of a step, as the flow receives it.
pub type StepOutcome = Result<StepResponse, StepError>;

/// Everything besides the Event that is needed to run a WorkItem again with the same result.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Journal {
    /// Recorded when the flow first suspends, or when it ends after seeing state or settings.
    pub input: Option<RecordedInput>,
    /// Recorded batch reads.
    pub readings: Vec<Reading>,
    /// Steps, indexed by their number.
    pub steps: Vec<Step>,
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
    /// Position in the journal, starting at 0.
    pub number: u32,
    /// Number of the first step of the round.
    pub round: u32,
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
    /// The outcome and the time at which it was recorded.
    pub finished: Option<(StepOutcome, Timestamp)>,
}

/// Changes to a journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalUpdate {
    /// If set, the steps from this number on are deleted.
    pub truncate: Option<u32>,
    /// Steps to insert or replace.
    pub steps: Vec<Step>,
    /// Size of the journal after the update, including its batch reads.
    pub bytes: u64,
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

impl Journal {
    /// Returns the leading finished steps, for a dry run of a finished WorkItem.
    pub fn entries(&self) -> Vec<JournalEntry> {
        self.steps.iter().map_while(|step| step.entry(step.inherited)).collect()
    }

    /// Returns the entries from which the next execution of an unfinished WorkItem is answered.
    pub fn entries_to_resume(&self) -> Vec<JournalEntry> {
        let is_tentative = self.input.is_none();
        let length = if is_tentative { self.reusable_prefix() } else { self.steps.len() };
        self.steps[..length].iter().map_while(|step| step.entry(is_tentative)).collect()
    }

    /// Returns how many inherited steps a replay may reuse.
    ///
    /// An unsuccessful step is sent again, unless a later round succeeded. In that case the flow has handled it, as
    /// with a 404 followed by a request that creates the resource.
    fn reusable_prefix(&self) -> usize {
        let last_round = self.steps.iter().rfind(|step| step.succeeded()).map_or(0, |step| step.round);
        self.steps.iter().take_while(|step| step.number < last_round || step.succeeded()).count()
    }

    /// Starts a round whose steps are numbered from `first`. Returns the changes and the messages to wait for.
    pub fn start_round(
        &self,
        context: StepContext,
        first: u32,
        requests: Vec<StepRequest>,
    ) -> (JournalUpdate, Vec<NewMessage>) {
        let (mut steps, mut length) = (Vec::new(), first);
        for (number, request) in (first..).zip(requests) {
            length += 1;
            let message = context.message_id(number, 0);
            let idempotency_key = match self.steps.get(number as usize).filter(|old| old.request == request) {
                // The parent's step succeeded, although one that was joined with it did not.
                Some(old) if old.succeeded() => continue,
                // The parent's request may have taken effect.
                Some(old) if old.response().is_none() => old.idempotency_key,
                // A provider answers a known key with the same rejection again.
                Some(_) | None => message,
            };
            let (round, retries, inherited) = (first, 0, false);
            steps.push(Step { number, round, message, idempotency_key, retries, inherited, request, finished: None });
        }
        let messages = steps.iter().map(|step| context.message(step, Duration::ZERO, None)).collect();
        (self.update(length, steps), messages)
    }

    /// Sends a step again because the flow found its response retryable. A `delay` throttles the whole lane.
    ///
    /// If the retries are exhausted, the step fails and there is no message to wait for. Returns `None` if the step
    /// has no response.
    pub fn retry_step(
        &self,
        context: StepContext,
        number: u32,
        delay: Option<Duration>,
        reason: &str,
    ) -> Option<(JournalUpdate, Vec<NewMessage>)> {
        let old = self.steps.get(number as usize).filter(|step| step.response().is_some())?;
        let mut step = Step { retries: old.retries + 1, inherited: false, finished: None, ..old.clone() };
        let mut messages = Vec::new();
        if let Some(backoff) = FLOW_RETRY.delay_after(step.retries, step.idempotency_key.as_bytes()) {
            step.message = context.message_id(number, step.retries);
            messages.push(context.message(&step, backoff, delay.filter(|delay| !delay.is_zero())));
        } else {
            let message = format!("the flow found {} responses retryable: {reason}", step.retries);
            step.finished = Some((Err(StepError { kind: StepErrorKind::Failed, message }), context.now));
        }
        let is_kept = |later: &&Step| self.input.is_some() || later.round <= number && later.finished.is_some();
        let last = self.steps[number as usize..].iter().take_while(is_kept).last()?;
        Some((self.update(last.number + 1, vec![step]), messages))
    }

    /// Discards the inherited steps that a completed flow did not use.
    pub fn complete(&self, used: u32) -> Option<JournalUpdate> {
        ((used as usize) < self.steps.len()).then(|| self.update(used, Vec::new()))
    }

    /// Makes the changes that the store makes for `update`.
    pub fn apply(&mut self, update: JournalUpdate) {
        if let Some(length) = update.truncate {
            self.steps.truncate(length as usize);
        }
        for step in update.steps {
            match self.steps.get_mut(step.number as usize) {
                Some(replaced) => *replaced = step,
                None => self.steps.push(step),
            }
        }
    }

    /// Returns the steps that have no outcome yet.
    pub fn outstanding(&mut self) -> impl Iterator<Item = &mut Step> {
        self.steps.iter_mut().filter(|step| step.finished.is_none())
    }

    fn update(&self, length: u32, steps: Vec<Step>) -> JournalUpdate {
        let replaced: u64 = steps.iter().filter_map(|step| self.steps.get(step.number as usize)).map(Step::bytes).sum();
        let total: u64 = self.steps.iter().take(length as usize).chain(&steps).map(Step::bytes).sum();
        let truncate = ((length as usize) < self.steps.len()).then_some(length);
        let readings: usize = self.readings.iter().flat_map(|reading| &reading.value).map(|value| value.len()).sum();
        JournalUpdate { truncate, steps, bytes: total - replaced + readings as u64 }
    }
}

impl Step {
    /// Returns the response, if there is one.
    pub fn response(&self) -> Option<&StepResponse> {
        self.finished.as_ref()?.0.as_ref().ok()
    }

    fn succeeded(&self) -> bool {
        self.response().is_some_and(|response| response.status < 400)
    }

    fn entry(&self, inherited: bool) -> Option<JournalEntry> {
        let (outcome, finished_at) = self.finished.clone()?;
        Some(JournalEntry { request: self.request.clone(), outcome, finished_at, inherited })
    }

    /// Never zero, so that the size tells whether a WorkItem has a journal.
    fn bytes(&self) -> u64 {
        let StepRequest { method, path, headers, body, .. } = &self.request;
        let outcome = self.finished.as_ref().map_or(0, |(outcome, _)| outcome_bytes(outcome));
        (method.as_str().len() + path.len() + header_bytes(headers) + body.len()) as u64 + outcome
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

    fn message(self, step: &Step, backoff: Duration, throttle: Option<Duration>) -> NewMessage {
        let StepRequest { destination, method, path, content_type, headers, body, report_uncertain } =
            step.request.clone();
        let tag = StepTag { number: step.number, report_uncertain, throttles_lane: throttle.is_some() };
        let delay = throttle.unwrap_or(backoff).min(FLOW_RETRY_DELAY_MAX);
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

#[cfg(test)]
mod tests;
