//! The tracing spans of one attempt to send a message, from its Publish Admission until its outcome is durable.

use std::time::Duration;

use forebay_core::model::message::Outcome;
use forebay_platform::trace::{Operation, millis};
use forebay_store::{OutcomeRecord, Payload};
use tracing::field::Empty;

use super::message::ClaimedMessage;

/// The `publish` span, and its `request` until that has ended. Both end when this is dropped.
pub(super) struct AttemptSpan {
    request: Option<Operation>,
    attempt: Operation,
}

impl AttemptSpan {
    /// Continues the trace that was stored with the message. `admission` is the time since the message was claimed.
    ///
    /// The payload's trace context is replaced with that of the `request` span, because it is sent in the request's
    /// headers. The receiver's spans thus become children of that span.
    pub(super) fn start(message: &ClaimedMessage, payload: Option<&mut Payload>, admission: Duration) -> Self {
        let parent = payload.as_ref().and_then(|payload| payload.trace);
        let step = payload.as_ref().and_then(|payload| payload.step.as_ref());
        let attempt = Operation::resume(parent, || {
            tracing::debug_span!(
                parent: None,
                "publish",
                otel.kind = "consumer",
                forebay.tenant = %message.tenant,
                forebay.destination = %message.destination,
                forebay.message.id = %message.id,
                forebay.step = step.map(|step| i64::from(step.tag.number)),
                forebay.admit_ms = millis(admission),
                forebay.attempt = Empty,
                forebay.outcome = Empty,
            )
        });
        let request = Operation::resume(
            attempt.context(),
            || tracing::debug_span!(parent: None, "request", otel.kind = "client", http.response.status_code = Empty),
        );
        if let Some(payload) = payload {
            payload.trace = request.context();
        }
        Self { request: Some(request), attempt }
    }

    /// Ends the `request`, and begins the `record` stage, which is the wait for the outcome to be committed.
    pub(super) fn conclude(&mut self, outcome: &Outcome, record: &OutcomeRecord) {
        let Some(request) = self.request.take() else { return };
        request.span().record("http.response.status_code", record.status.map(i64::from));
        self.attempt.span().record("forebay.attempt", i64::from(record.attempt));
        self.attempt.span().record("forebay.outcome", record.after.state().as_str());
        for operation in [&request, &self.attempt] {
            match outcome {
                // A message that is handed off, such as a timer, has gone to a flow instead of a destination.
                Outcome::Published | Outcome::HandedOff => {}
                Outcome::Retriable { .. } => operation.fail("retriable"),
                Outcome::Permanent => operation.fail("permanent"),
                Outcome::Unknown => operation.fail("uncertain"),
            }
        }
        drop(request);
        self.attempt.begin_stage("record");
    }
}
