//! The span of one execution, from its claim until its outcome is durable.

use forebay_core::model::event::Event;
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
        Disposition::Done { ignored: false, .. } => "done",
        Disposition::Done { ignored: true, .. } => "ignored",
        Disposition::Wait { .. } => "suspended",
        Disposition::Retry { .. } => "retry",
        Disposition::Dead { .. } => "dead",
        Disposition::Release => "released",
    };
    span.set("forebay.outcome", outcome);
    match disposition {
        Disposition::Done { messages, .. } | Disposition::Wait { messages, .. } => {
            messages.iter_mut().for_each(|message| message.trace = span.context());
        }
        Disposition::Retry { failure, .. } | Disposition::Dead { failure, .. } => span.fail(failure.class.as_str()),
        Disposition::Release => {}
    }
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
