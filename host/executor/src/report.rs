//! Describes what a flow did, for previews, verifications and pack fixtures.
//!
//! These tools execute a flow without storing anything, and collect its steps and its outcome in a [`FlowTrace`]. This
//! module converts that into the API's types, which the CLI prints and which fixtures compare.

use bytes::Bytes;
use forebay_api::{self as api, BODY_DISPLAY_BYTES_MAX, Body, Encoding, HeaderValue};
use forebay_core::json::well_formed;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::header::Header;
use forebay_core::model::journal::{Step, StepOutcome};
use forebay_core::model::signal::CALLBACK_SIGNAL;
use forebay_core::model::step::{Operation, StepError, StepErrorKind};
use forebay_core::model::time::{Due, Timestamp};
use forebay_wasm::{EmittedMessage, Outcome, RunOutcome, StateChange, TimerChange};

/// How a step has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepResult {
    /// With a response that has this status. Steps other than requests also report their success as a status.
    Status(u16),
    /// With this kind of error.
    Error(StepErrorKind),
    /// It was started after its run had been cancelled, when only steps that undo earlier work are carried out.
    RefusedByCancellation,
}

impl From<&StepOutcome> for StepResult {
    fn from(outcome: &StepOutcome) -> Self {
        match outcome {
            Ok(response) => Self::Status(response.status),
            Err(error) if *error == StepError::after_cancellation() => Self::RefusedByCancellation,
            Err(error) => Self::Error(error.kind),
        }
    }
}

impl StepResult {
    fn describe(self, operation: &Operation) -> String {
        match (self, operation) {
            (Self::Status(status), Operation::Request(_)) => status.to_string(),
            // A write to the pack's key-value records answers `409` if its condition does not hold.
            (Self::Status(409), Operation::Records { .. }) => "conflict".to_owned(),
            // A `Timer` step records that a timeout in the flow's code has fired, which is no error.
            (Self::Status(_), _) | (_, Operation::Timer(_)) => "ok".to_owned(),
            // A step is withdrawn when its flow no longer waits for it. For a request, that is called aborting.
            (Self::Error(StepErrorKind::Withdrawn), Operation::Request(_)) => "aborted".to_owned(),
            (Self::Error(kind), _) => kind.to_string(),
            (Self::RefusedByCancellation, _) => "refused_by_cancellation".to_owned(),
        }
    }
}

/// The steps that a flow started, and how it ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlowTrace {
    /// The steps, in the order of sending.
    pub steps: Vec<TracedStep>,
    /// Outcome of the last execution.
    pub outcome: Outcome,
    /// Whether the run ended because it was cancelled.
    pub is_cancelled: bool,
    /// What the flow waits for, if it has not ended and that is known.
    pub waiting: Option<String>,
}

/// A step of a [`FlowTrace`]. See [`api::RequestedStep`] for its fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TracedStep {
    operation: Operation,
    /// `None` if it never finishes.
    pub result: Option<StepResult>,
    received: Option<Bytes>,
    started_at: Option<Timestamp>,
    finished_at: Option<Timestamp>,
}

impl TracedStep {
    /// Describes a step without its times. `result` is `None` if it never finishes.
    pub fn new(operation: Operation, result: Option<StepResult>) -> Self {
        Self { operation, result, received: None, started_at: None, finished_at: None }
    }

    /// Describes a step of a run that was created at `created_at`.
    ///
    /// A time is left out if no time has passed before it. What the step has received is shown only if it is not a
    /// request, such as the contents of a signal or a child's result.
    pub fn timed(step: Step, created_at: Timestamp) -> Self {
        let response = if step.operation.request().is_none() { step.response() } else { None };
        Self {
            received: response.map(|response| response.body.clone()).filter(|body| !body.is_empty()),
            started_at: Some(step.started_at).filter(|at| *at != created_at),
            finished_at: step.finished.as_ref().map(|(_, at)| *at).filter(|at| *at != step.started_at),
            ..step.into()
        }
    }
}

impl From<Step> for TracedStep {
    fn from(Step { operation, finished, .. }: Step) -> Self {
        let result = finished.map(|(outcome, _)| StepResult::from(&outcome));
        Self::new(operation, result)
    }
}

impl From<Outcome> for FlowTrace {
    fn from(outcome: Outcome) -> Self {
        Self { steps: Vec::new(), outcome, is_cancelled: false, waiting: None }
    }
}

impl From<&FlowTrace> for api::Outcome {
    fn from(trace: &FlowTrace) -> Self {
        let steps = trace.steps.iter().map(Into::into).collect();
        let outcome = outcome(&trace.outcome);
        // A cancelled flow usually ends by throwing or in the middle of a wait, which is not worth reporting as such.
        if trace.is_cancelled {
            return Self { steps, cancelled: true, waiting: None, failure: None, ..outcome };
        }
        Self { steps, waiting: trace.waiting.clone().or(outcome.waiting), ..outcome }
    }
}

impl From<&TracedStep> for api::RequestedStep {
    fn from(TracedStep { operation, result, received, started_at, finished_at }: &TracedStep) -> Self {
        let mut step = Self {
            headers: operation.headers().iter().map(format_header).collect(),
            body: Some(operation.body()).filter(|body| !body.is_empty()).map(body_to_json),
            result: result.map(|result| result.describe(operation)),
            received: received.as_deref().map(result_to_json),
            started_at: *started_at,
            finished_at: *finished_at,
            ..Self::default()
        };
        if let Some(request) = operation.request() {
            step.destination.clone_from(&request.destination);
            step.request = Some(format!("{} {}", request.method, request.path).trim_end().to_owned());
            step.report_uncertain = request.report_uncertain;
            step.idempotent = request.options.is_idempotent;
            step.timeout_ms = request.options.timeout.map(|timeout| timeout.as_millis() as u64);
            step.manual_redirect = request.options.manual_redirect;
            step.store = request.options.store;
            step.attachments.clone_from(&request.options.attachments);
            if !request.content_type.is_empty() {
                step.headers.insert(0, format!("content-type: {}", request.content_type));
            }
            return step;
        }
        // A flow waits for a request to a callback URL as for a signal. That signal's key is a digest of the URL, which
        // says nothing to a reader.
        let is_callback = matches!(operation, Operation::Wait { .. }) && operation.target() == CALLBACK_SIGNAL;
        Self {
            kind: Some(operation.kind()),
            name: Some(operation.target()).filter(|name| !name.is_empty()).map(str::to_owned),
            key: if is_callback { None } else { operation.key().map(str::to_owned) },
            due: operation.due().map(format_due),
            status: if let Operation::Respond(response) = operation { Some(response.status) } else { None },
            ..step
        }
    }
}

fn outcome(outcome: &Outcome) -> api::Outcome {
    let empty = api::Outcome::default();
    match outcome {
        Ok(RunOutcome::Ignored { reason }) => api::Outcome { ignored: Some(reason.clone()), ..empty },
        Err(failure) => api::Outcome { failure: Some(failure.to_string()), ..empty },
        // The flow has ended with the error of a cancellation. Unless the run itself was cancelled, that is a failure.
        Ok(RunOutcome::Cancelled { reason }) => {
            api::Outcome { failure: Some(Failure::new(FailureClass::Rejected, reason).to_string()), ..empty }
        }
        Ok(RunOutcome::Unanswered) => api::Outcome { waiting: Some("a step has no response".to_owned()), ..empty },
        Ok(RunOutcome::RetryStep { index, reason, .. }) => {
            api::Outcome { waiting: Some(format!("step {index} is retried: {reason}")), ..empty }
        }
        Ok(RunOutcome::Completed(output)) => api::Outcome {
            note: output.note.clone(),
            result: output.result.as_deref().map(result_to_json),
            messages: output.messages.iter().map(message).collect(),
            timers: output.timers.iter().map(timer).collect(),
            state: match &output.state {
                StateChange::Keep => None,
                StateChange::Set(state) => Some(body_to_json(state)),
                StateChange::Delete => Some("deleted".into()),
            },
            ..empty
        },
    }
}

fn message(message: &EmittedMessage) -> api::Message {
    api::Message {
        destination: message.destination.to_string(),
        due: format_due(message.due),
        expire_at: message.expire_at,
        ordering_key: message.ordering_key.clone(),
        idempotency_key: message.idempotency_key.clone(),
        content_type: message.content_type.clone(),
        headers: message.headers.iter().map(format_header).collect(),
        body: body_to_json(&message.body),
    }
}

fn timer(timer: &TimerChange) -> api::Timer {
    match timer {
        TimerChange::Set { name, body, due } => {
            api::Timer { name: name.clone(), due: format_due(*due), body: Some(body_to_json(body)) }
        }
        TimerChange::Cancel { name } => api::Timer { name: name.clone(), due: "cancelled".to_owned(), body: None },
    }
}

fn format_due(due: Due) -> String {
    match due {
        Due::Now => "now".to_owned(),
        Due::After(delay) => format!("after {} ms", delay.as_millis()),
        Due::At(at) => at.to_string(),
    }
}

fn format_header(header: &Header) -> String {
    let HeaderValue { name, value } = header.clone().into();
    format!("{name}: {}", value.unwrap_or_default())
}

/// Formats a result, a signal or a record. These are usually JSON, so a string or a number is not quoted again.
pub fn result_to_json(bytes: &[u8]) -> serde_json::Value {
    if bytes.len() <= BODY_DISPLAY_BYTES_MAX
        && let Ok(value) = serde_json::from_slice(&well_formed(bytes))
    {
        return value;
    }
    body_to_json(bytes)
}

fn body_to_json(bytes: &[u8]) -> serde_json::Value {
    if bytes.len() <= BODY_DISPLAY_BYTES_MAX
        && let Ok(value @ (serde_json::Value::Object(_) | serde_json::Value::Array(_))) =
            serde_json::from_slice(&well_formed(bytes))
    {
        return value;
    }
    let Body { encoding, data, truncated, .. } = Body::from_bytes(bytes);
    let prefix = match encoding {
        Encoding::Utf8 => "",
        Encoding::Base64 => "base64:",
    };
    format!("{prefix}{data}{}", if truncated { "…" } else { "" }).into()
}
