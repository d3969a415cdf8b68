//! The tracing span of one execution, from its claim until its outcome is durable.
//!
//! `runner` starts it as a child of the Event's trace. The messages and steps that the execution creates store its
//! context, so that their own spans continue the same trace.

use std::collections::BTreeMap;

use forebay_core::model::event::Event;
use forebay_core::model::journal::{Effect, JournalUpdate, Step};
use forebay_core::model::message::NewMessage;
use forebay_core::model::step::StepKind;
use forebay_core::model::trace::TraceContext;
use forebay_core::model::work_item::{ClaimedWorkItem, Conclusion};
use forebay_platform::trace::{Operation, millis};
use forebay_store::Disposition;
use tracing::field::Empty;

use super::metrics::StageTimes;

/// What is measured of one execution: the durations for the metrics, and the span for the trace.
pub(super) struct Timing {
    pub(super) times: StageTimes,
    pub(super) operation: Operation,
}

/// Continues the Event's trace, once the input is loaded. What came before is in the span's fields.
pub(super) fn start(item: &ClaimedWorkItem, event: &Event, times: StageTimes) -> Timing {
    let operation = Operation::resume(event.trace, || {
        tracing::debug_span!(
            parent: None,
            "execute",
            otel.kind = "consumer",
            forebay.tenant = %event.tenant,
            forebay.pack = %event.pack,
            forebay.event.id = %event.id,
            forebay.run.id = %item.id,
            forebay.generation = i64::from(item.generation.0),
            forebay.attempt = i64::from(item.attempt),
            forebay.queue_ms = times.queued.map(millis),
            forebay.claim_ms = times.claim.map(millis),
            forebay.load_ms = millis(times.load),
            forebay.outcome = Empty,
            forebay.discarded = Empty,
        )
    });
    Timing { times, operation }
}

/// Records the outcome, makes the span the parent of the emitted messages and steps, and begins the `finish` stage.
pub(super) fn conclude(span: &mut Operation, disposition: &mut Disposition) {
    let outcome = match disposition {
        Disposition::Done { .. } => match disposition.conclusion() {
            Conclusion::Ignored => "ignored",
            Conclusion::Cancelled => "cancelled",
            Conclusion::Returned | Conclusion::Signal => "succeeded",
        },
        Disposition::Wait { .. } => "suspended",
        Disposition::Retry { .. } => "retrying",
        Disposition::Dead { .. } => "failed",
        Disposition::Release | Disposition::Postpone { .. } => "released",
    };
    span.span().record("forebay.outcome", outcome);
    span.begin_stage("finish");
    match disposition {
        Disposition::Done { messages, changes, .. } => {
            adopt(span, messages, changes.as_mut().and_then(|changes| changes.journal.as_mut()));
        }
        Disposition::Wait { messages, changes, .. } => adopt(span, messages, changes.journal.as_mut()),
        Disposition::Retry { failure, .. } | Disposition::Dead { failure, .. } => span.fail(failure.class.as_str()),
        Disposition::Release | Disposition::Postpone { .. } => {}
    }
}

/// Makes `span` the ancestor of whatever an execution has caused.
///
/// A step that is a request gets a span for each attempt when it is sent. Any other step, such as a sleep, gets one
/// here, which marks its beginning. The child run that it starts, the signal that it sends or the message that ends its
/// wait continues the trace from there.
fn adopt(span: &Operation, messages: &mut [NewMessage], update: Option<&mut JournalUpdate>) {
    messages.iter_mut().for_each(|message| message.trace = span.context());
    if span.context().is_none() {
        return;
    }
    let Some(JournalUpdate { steps, effects, .. }) = update else { return };
    // Messages and children name their step by its number. A signal instead has the step's idempotency key as its ID.
    let mut by_number = BTreeMap::new();
    let mut by_key = BTreeMap::new();
    for step in steps.iter().filter(|step| step.operation.request().is_none()) {
        let context = mark(span, step);
        by_number.insert(step.number, context);
        by_key.insert(step.idempotency_key, context);
    }
    for message in messages {
        if let Some(context) = message.step.as_ref().and_then(|step| by_number.get(&step.tag.number)) {
            message.trace = *context;
        }
    }
    for effect in effects {
        match effect {
            Effect::Child { number, trace, .. } => *trace = by_number.get(number).copied().flatten(),
            Effect::Signal { id, trace, .. } => *trace = by_key.get(id).copied().flatten(),
            _ => {}
        }
    }
}

/// Records the beginning of a step. The name of a signal may be built from a payload, so it is left out like its key.
fn mark(parent: &Operation, step: &Step) -> Option<TraceContext> {
    let kind = step.operation.kind();
    let starts_work = kind.is_child() || kind == StepKind::Signal;
    let due_in = step.operation.due().map(|due| due.at(step.started_at).since(step.started_at));
    let marker = Operation::resume(parent.context(), || {
        tracing::debug_span!(
            parent: None,
            "step",
            otel.name = kind.as_str(),
            otel.kind = if starts_work { "producer" } else { "internal" },
            forebay.step = i64::from(step.number),
            forebay.due_in_ms = due_in.map(|due_in| i64::try_from(due_in.as_millis()).unwrap_or(i64::MAX)),
            forebay.flow = kind.is_child().then(|| tracing::field::display(step.operation.target())),
        )
    });
    marker.context()
}

/// Notes that the outcome of an execution was not stored, for example because its lease was lost before the commit.
pub(super) fn discard(operation: &Operation) {
    operation.span().record("forebay.discarded", true);
}
