//! The spans of one attempt, from the message's claim until its outcome is durable.

use std::time::Duration;

use forebay_core::model::message::Outcome;
use forebay_platform::trace::{Span, SpanKind};
use forebay_store::{OutcomeRecord, Payload};

use super::message::ClaimedMessage;

/// The `publish` span and its current stage. Both end when this is dropped.
pub(super) struct AttemptSpan {
    stage: Span,
    attempt: Span,
}

impl AttemptSpan {
    /// Continues the message's trace after its `admission`, and points the payload's context at the `request` stage.
    pub(super) fn start(message: &ClaimedMessage, payload: Option<&mut Payload>, admission: Duration) -> Self {
        let parent = payload.as_ref().and_then(|payload| payload.trace);
        let mut attempt = Span::child("publish", SpanKind::Consumer, parent, admission);
        attempt.set("forebay.tenant", &message.tenant);
        attempt.set("forebay.destination", &message.destination);
        attempt.set("forebay.message.id", message.id);
        attempt.stage("admit", admission);
        let stage = attempt.begin("request", SpanKind::Client);
        if let Some(payload) = payload {
            payload.trace = stage.context();
            if let Some(step) = &payload.step {
                attempt.set_number("forebay.step", step.tag.number);
            }
        }
        Self { stage, attempt }
    }

    /// Ends the `request` stage and begins the `record` stage.
    pub(super) fn conclude(&mut self, outcome: &Outcome, record: &OutcomeRecord) {
        self.attempt.set_number("forebay.attempt", record.attempt);
        self.attempt.set("forebay.outcome", record.after.state().as_str());
        if let Some(status) = record.status {
            self.stage.set_number("http.response.status_code", status);
        }
        for span in [&mut self.stage, &mut self.attempt] {
            match outcome {
                Outcome::Published | Outcome::HandedOff => {}
                Outcome::Retriable { .. } => span.fail("retriable"),
                Outcome::Permanent => span.fail("permanent"),
                Outcome::Unknown => span.fail("uncertain"),
            }
        }
        self.stage = self.attempt.begin("record", SpanKind::Internal);
    }
}
