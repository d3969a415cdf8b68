//! The span of one execution, from its claim until its outcome is durable.

use forebay_core::model::work_item::Conclusion;
use std::collections::BTreeMap;

use forebay_core::model::event::Event;
use forebay_core::model::journal::{Effect, JournalUpdate, Step};
use forebay_core::model::message::NewMessage;
use forebay_core::model::step::StepKind;
use forebay_core::model::trace::TraceContext;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_platform::trace::{Span, SpanKind};
use forebay_store::Disposition;

use super::metrics::StageTimes;

/// Continues the Event's trace, once the input is loaded.
pub(super) fn start(item: &ClaimedWorkItem, event: &Event, times: &StageTimes) -> Span {
    let mut span = Span::child("execute", SpanKind::Consumer, event.trace, times.claim + times.load);
    span.set("forebay.tenant", &event.tenant);
    span.set("forebay.pack", &event.pack);
    span.set("forebay.event.id", event.id);
    span.set("forebay.run.id", item.id);
    span.set_number("forebay.generation", item.generation.0);
    span.set_number("forebay.attempt", item.attempt);
    span
}

/// Records the outcome, and makes the span the parent of the emitted messages and steps.
pub(super) fn conclude(span: &mut Span, disposition: &mut Disposition) {
    let outcome = match disposition {
        Disposition::Done { .. } => match disposition.conclusion() {
            Conclusion::Ignored => "ignored",
            Conclusion::Cancelled => "cancelled",
            Conclusion::Returned | Conclusion::Signal => "succeeded",
        },
        Disposition::Wait { .. } => "suspended",
        Disposition::Retry { .. } => "retrying",
        Disposition::Dead { .. } => "failed",
        Disposition::Release => "released",
    };
    span.set("forebay.outcome", outcome);
    match disposition {
        Disposition::Done { messages, changes, .. } => {
            adopt(span, messages, changes.as_mut().and_then(|changes| changes.journal.as_mut()));
        }
        Disposition::Wait { messages, changes, .. } => adopt(span, messages, changes.journal.as_mut()),
        Disposition::Retry { failure, .. } | Disposition::Dead { failure, .. } => span.fail(failure.class.as_str()),
        Disposition::Release => {}
    }
}

/// Makes `span` the ancestor of whatever an execution has caused.
///
/// A request has the spans of its attempts. Any other step gets one here, which marks its beginning. Its child run, its
/// signal or its timer continues from there.
fn adopt(span: &Span, messages: &mut [NewMessage], update: Option<&mut JournalUpdate>) {
    messages.iter_mut().for_each(|message| message.trace = span.context());
    let Some(JournalUpdate { steps, effects, .. }) = update.filter(|_| span.context().is_some()) else { return };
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
fn mark(parent: &Span, step: &Step) -> Option<TraceContext> {
    let kind = step.operation.kind();
    let starts_work = kind.is_child() || kind == StepKind::Signal;
    let mut span = parent.begin(kind.as_str(), if starts_work { SpanKind::Producer } else { SpanKind::Internal });
    span.set_number("forebay.step", step.number);
    if let Some(due) = step.operation.due() {
        span.set_number("forebay.due_in_ms", due.at(step.started_at).since(step.started_at).as_millis());
    }
    if kind.is_child() {
        span.set("forebay.flow", step.operation.target());
    }
    span.context()
}

/// Adds a child for each stage that ran, and ends the span.
pub(super) fn end(mut span: Span, times: &StageTimes) {
    let StageTimes { queued: _, claim, load, prepare, read, run, finish } = *times;
    let read = read.unwrap_or_default();
    for (name, duration) in [("claim", claim), ("load", load), ("prepare", prepare), ("read", read), ("run", run)] {
        if !duration.is_zero() {
            span.stage(name, duration);
        }
    }
    drop(Span::child("finish", SpanKind::Internal, span.context(), finish));
}
