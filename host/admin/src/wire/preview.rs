//! Request and response types for previews and flow outcomes. Pack test fixtures use the same outcome format.

use forebay_core::model::event::Header;
use forebay_core::model::journal::StepOutcome;
use forebay_core::model::step::StepRequest;
use forebay_inbound::execute::simulation::FlowTrace;
use forebay_wasm::{self as guest, Due, RunOutcome, StateChange, TimerChange};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Body, HeaderValue, rfc3339};
use forebay_supervisor as supervise;

/// Request body of `POST /api/v1/packs/{pack}/preview`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PreviewRequest {
    /// The generation to preview.
    pub generation: u32,
    /// Number of most recent events to run.
    #[schema(minimum = 1, maximum = 10000)]
    pub last: u32,
    /// Baseline to compare with: `active`, `recorded` or a generation number.
    #[schema(pattern = "^(active|recorded|[+]?[0-9]+)$")]
    pub against: String,
}

/// Result of a preview.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Preview {
    /// Pack name.
    pub pack: String,
    /// Number of events compared.
    pub events: u64,
    /// Number of events whose outcomes differ.
    pub changed: u64,
    /// Whether the time limit was reached, in which case the result may be partial.
    pub timed_out: bool,
    /// Cost of the baseline.
    pub before: Cost,
    /// Cost of the previewed generation.
    pub after: Cost,
    /// The most recent differences.
    pub differences: Vec<Difference>,
}

/// Total cost of running one generation over all events.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Cost {
    /// Fuel consumed.
    pub fuel: u64,
    /// Wall time, in microseconds.
    pub time_us: u64,
    /// Number of failed flows.
    pub failures: u64,
}

/// An event for which the baseline and the previewed generation produce different outcomes.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Difference {
    /// Event ID.
    pub event_id: String,
    /// Route on which the event arrived.
    pub route: String,
    /// Name of the timer, if the difference is in one that the event set.
    #[schema(required = true)]
    pub timer: Option<String>,
    /// Result of the baseline.
    pub before: Outcome,
    /// Result of the previewed generation.
    pub after: Outcome,
}

/// Outcome of a flow. At most one of `waiting`, `ignored` and `failure` is present.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Outcome {
    /// Requests that the flow awaited.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<RequestedStep>,
    /// Reason why the flow could not be run to its end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting: Option<String>,
    /// Reason why the flow ignored the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ignored: Option<String>,
    /// Error message, if the flow failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// Human-readable note returned by the flow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// Emitted messages.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub messages: Vec<Message>,
    /// Timer changes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub timers: Vec<Timer>,
    /// The new state, encoded in the same way as a message body, or `deleted`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<serde_json::Value>,
}

/// A request that a flow awaits.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RequestedStep {
    /// Destination name.
    pub destination: String,
    /// Method, path and query.
    pub request: String,
    /// Headers, each formatted as `name: value`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<String>,
    /// Request body, encoded in the same way as a message body.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body: Option<serde_json::Value>,
    /// Whether the flow handles an uncertain attempt itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub report_uncertain: bool,
    /// The status or the kind of error that the flow received, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<String>,
}

/// A change to a timer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = TimerChange)]
pub struct Timer {
    /// Timer name.
    pub name: String,
    /// `cancelled`, or the due time: `now`, a delay such as `after 5000 ms`, or an RFC 3339 timestamp.
    pub due: String,
    /// Payload, encoded in the same way as a message body.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body: Option<serde_json::Value>,
}

/// A message that a flow emits.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = EmittedMessage)]
pub struct Message {
    /// Destination name.
    pub destination: String,
    /// Due time: `now`, a delay such as `after 5000 ms`, or an RFC 3339 timestamp.
    pub due: String,
    /// Expiry time, after which the message is not sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expire_at: Option<String>,
    /// Messages with the same key and destination are delivered in order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ordering_key: Option<String>,
    /// Key that the receiver can use to detect duplicates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idempotency_key: Option<String>,
    /// Content type of the body.
    pub content_type: String,
    /// Additional headers, each formatted as `name: value`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<String>,
    /// Message body: inline JSON for an object or array, a string for other text, and base64 prefixed with `base64:`
    /// otherwise.
    pub body: serde_json::Value,
}

impl From<supervise::Preview> for Preview {
    fn from(preview: supervise::Preview) -> Self {
        Self {
            pack: preview.pack.to_string(),
            events: preview.events,
            changed: preview.changed,
            timed_out: preview.timed_out,
            before: preview.before.into(),
            after: preview.after.into(),
            differences: preview.differences.into_iter().map(Difference::from).collect(),
        }
    }
}

impl From<supervise::Cost> for Cost {
    fn from(cost: supervise::Cost) -> Self {
        let time_us = u64::try_from(cost.time.as_micros()).unwrap_or(u64::MAX);
        Self { fuel: cost.fuel, time_us, failures: cost.failures }
    }
}

impl From<supervise::Difference> for Difference {
    fn from(difference: supervise::Difference) -> Self {
        Self {
            event_id: difference.event.to_string(),
            route: difference.route.to_string(),
            timer: difference.timer,
            before: (&difference.before).into(),
            after: (&difference.after).into(),
        }
    }
}

impl From<&FlowTrace> for Outcome {
    fn from(trace: &FlowTrace) -> Self {
        Self { steps: trace.steps.iter().map(RequestedStep::from).collect(), ..Self::from(&trace.outcome) }
    }
}

impl From<&(StepRequest, Option<StepOutcome>)> for RequestedStep {
    fn from((request, outcome): &(StepRequest, Option<StepOutcome>)) -> Self {
        let content_type =
            (!request.content_type.is_empty()).then(|| format!("content-type: {}", request.content_type));
        Self {
            destination: request.destination.to_string(),
            request: format!("{} {}", request.method, request.path).trim_end().to_owned(),
            headers: content_type.into_iter().chain(request.headers.iter().map(format_header)).collect(),
            body: (!request.body.is_empty()).then(|| body_to_json(&request.body)),
            report_uncertain: request.report_uncertain,
            result: outcome.as_ref().map(|outcome| match outcome {
                Ok(response) => response.status.to_string(),
                Err(error) => <&str>::from(error.kind).to_owned(),
            }),
        }
    }
}

impl From<&guest::Outcome> for Outcome {
    fn from(outcome: &guest::Outcome) -> Self {
        let empty = Self::default();
        match outcome {
            Ok(RunOutcome::Ignored { reason }) => Self { ignored: Some(reason.clone()), ..empty },
            Err(failure) => Self { failure: Some(failure.to_string()), ..empty },
            Ok(RunOutcome::Suspended { .. }) => Self { waiting: Some("a step has no response".to_owned()), ..empty },
            Ok(RunOutcome::RetryStep { index, reason, .. }) => {
                Self { waiting: Some(format!("step {index} is retried: {reason}")), ..empty }
            }
            Ok(RunOutcome::Completed(output)) => Self {
                note: output.note.clone(),
                messages: output.messages.iter().map(Message::from).collect(),
                timers: output.timers.iter().map(Timer::from).collect(),
                state: match &output.state {
                    StateChange::Keep => None,
                    StateChange::Set(state) => Some(body_to_json(state)),
                    StateChange::Delete => Some("deleted".into()),
                },
                ..empty
            },
        }
    }
}

impl From<&guest::EmittedMessage> for Message {
    fn from(message: &guest::EmittedMessage) -> Self {
        Self {
            destination: message.destination.to_string(),
            due: format_due(message.due),
            expire_at: message.expire_at.map(rfc3339),
            ordering_key: message.ordering_key.clone(),
            idempotency_key: message.idempotency_key.clone(),
            content_type: message.content_type.clone(),
            headers: message.headers.iter().map(format_header).collect(),
            body: body_to_json(&message.body),
        }
    }
}

impl From<&TimerChange> for Timer {
    fn from(timer: &TimerChange) -> Self {
        match timer {
            TimerChange::Set { name, body, due } => {
                Self { name: name.clone(), due: format_due(*due), body: Some(body_to_json(body)) }
            }
            TimerChange::Cancel { name } => Self { name: name.clone(), due: "cancelled".to_owned(), body: None },
        }
    }
}

fn format_header(header: &Header) -> String {
    let HeaderValue { name, value } = header.clone().into();
    format!("{name}: {}", value.unwrap_or_default())
}

fn format_due(due: Due) -> String {
    match due {
        Due::Now => "now".to_owned(),
        Due::After(delay) => format!("after {} ms", delay.as_millis()),
        Due::At(at) => rfc3339(at),
    }
}

fn body_to_json(bytes: &bytes::Bytes) -> serde_json::Value {
    if bytes.len() <= super::BODY_DISPLAY_BYTES_MAX
        && let Ok(value @ (serde_json::Value::Object(_) | serde_json::Value::Array(_))) = serde_json::from_slice(bytes)
    {
        return value;
    }
    let Body { encoding, data, truncated, .. } = Body::from_bytes(bytes);
    let prefix = match encoding {
        super::Encoding::Utf8 => "",
        super::Encoding::Base64 => "base64:",
    };
    format!("{prefix}{data}{}", if truncated { "…" } else { "" }).into()
}
