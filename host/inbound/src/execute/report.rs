//! Describes what a flow did, for previews, verifications and pack fixtures.

use forebay_api::{self as api, BODY_DISPLAY_BYTES_MAX, Body, Encoding, HeaderValue};
use forebay_core::model::event::Header;
use forebay_core::model::step::StepRequest;
use forebay_core::model::time::Due;
use forebay_wasm::{EmittedMessage, Outcome, RunOutcome, StateChange, TimerChange};

use super::simulation::{FlowTrace, StepResult};

impl From<&FlowTrace> for api::Outcome {
    fn from(trace: &FlowTrace) -> Self {
        Self { steps: trace.steps.iter().map(step).collect(), ..outcome(&trace.outcome) }
    }
}

fn step((request, result): &(StepRequest, Option<StepResult>)) -> api::RequestedStep {
    let content_type = (!request.content_type.is_empty()).then(|| format!("content-type: {}", request.content_type));
    api::RequestedStep {
        destination: request.destination.clone(),
        request: format!("{} {}", request.method, request.path).trim_end().to_owned(),
        headers: content_type.into_iter().chain(request.headers.iter().map(format_header)).collect(),
        body: (!request.body.is_empty()).then(|| body_to_json(&request.body)),
        report_uncertain: request.report_uncertain,
        result: result.map(|result| match result {
            Ok(status) => status.to_string(),
            Err(kind) => kind.to_string(),
        }),
    }
}

fn outcome(outcome: &Outcome) -> api::Outcome {
    let empty = api::Outcome::default();
    match outcome {
        Ok(RunOutcome::Ignored { reason }) => api::Outcome { ignored: Some(reason.clone()), ..empty },
        Err(failure) => api::Outcome { failure: Some(failure.to_string()), ..empty },
        Ok(RunOutcome::Cancelled { reason }) => api::Outcome { failure: Some(format!("cancelled: {reason}")), ..empty },
        Ok(RunOutcome::Unanswered) => api::Outcome { waiting: Some("a step has no response".to_owned()), ..empty },
        Ok(RunOutcome::RetryStep { index, reason, .. }) => {
            api::Outcome { waiting: Some(format!("step {index} is retried: {reason}")), ..empty }
        }
        Ok(RunOutcome::Completed(output)) => api::Outcome {
            note: output.note.clone(),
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

fn body_to_json(bytes: &[u8]) -> serde_json::Value {
    if bytes.len() <= BODY_DISPLAY_BYTES_MAX
        && let Ok(value @ (serde_json::Value::Object(_) | serde_json::Value::Array(_))) = serde_json::from_slice(bytes)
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
