//! The host's `tracing` spans, and how their context travels.
//!
//! The level of a span says what it is for:
//!
//! | Level | Spans | Used by |
//! |---|---|---|
//! | `info` | [`run_span`] and [`message_span`] | The log, where every line inside one carries its IDs |
//! | `debug` | Each [`Operation`] and its stages | `tracing-opentelemetry`, which exports them |
//! | `trace` | The uses of limited resources | The simulation, which checks the limits |
//!
//! Work passes between tasks, processes and hosts through the store. The parent of an operation is therefore not the
//! current span, but the [`TraceContext`] that is stored with its Event or message. A *stage* is a child span for one
//! part of an operation.
//!
//! A `tracing` span cannot be backdated, so the time before one can begin, such as that in the queue, is a field of it.
//!
//! Invariant: fields are the host's own IDs, configured names, numbers and fixed words, so that no payload or secret
//! reaches a log or a collector (A13). Log events are never exported, because a guest can put payload data in a log
//! line or an error message.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::names::{DestinationName, PackName, TenantName};
use forebay_core::model::trace::TraceContext;
use http::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry::trace::{SpanContext, Status, TraceContextExt, TraceState};
use opentelemetry::{Context, SpanId, TraceFlags, TraceId};
use tracing::{Level, Metadata, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt;

const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

static PROPAGATES: AtomicBool = AtomicBool::new(true);

/// Opens the span in which a run is executed or changed. The owner is omitted only where it is not known.
pub fn run_span(run: WorkItemId, owner: Option<(&TenantName, &PackName)>) -> Span {
    let (tenant, pack) = owner.unzip();
    tracing::info_span!(parent: None, "run", %run, tenant = tenant.map(display), pack = pack.map(display))
}

/// Opens the span in which a message or a step's request is sent or changed. `run` is the run that has caused it.
/// `lane` names its Destination Lane, and is omitted only where that is not known.
pub fn message_span(id: MessageId, lane: Option<(&TenantName, &DestinationName)>, run: Option<WorkItemId>) -> Span {
    let (tenant, destination) = lane.unzip();
    tracing::info_span!(
        parent: None,
        "message",
        message_id = %id,
        tenant = tenant.map(display),
        destination = destination.map(display),
        run = run.map(display),
    )
}

/// Returns `true` for the spans whose fields belong in log lines.
pub fn is_logged(metadata: &Metadata<'_>) -> bool {
    is_own_span(metadata, Level::INFO)
}

/// Returns `true` for the spans that belong in distributed traces.
pub fn is_exported(metadata: &Metadata<'_>) -> bool {
    is_own_span(metadata, Level::DEBUG)
}

/// The spans of libraries are left out, because nobody has checked their fields for provider data.
fn is_own_span(metadata: &Metadata<'_>, level: Level) -> bool {
    metadata.is_span() && *metadata.level() == level && metadata.target().starts_with("forebay")
}

/// Converts a duration for a field whose name ends in `_ms`.
pub fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1_000.0
}

/// Turns [`extract`] and [`inject`] off for this process.
pub fn disable_propagation() {
    PROPAGATES.store(false, Ordering::Relaxed);
}

/// Returns the caller's context, if the request has exactly one `traceparent` header and it is valid.
pub fn extract(headers: &HeaderMap) -> Option<TraceContext> {
    let mut values = headers.get_all(TRACEPARENT).iter();
    let value = values.next()?;
    if values.next().is_some() || !PROPAGATES.load(Ordering::Relaxed) {
        return None;
    }
    TraceContext::parse(value.to_str().ok()?)
}

/// Adds a `traceparent` header, unless the request already has one.
pub fn inject(context: Option<TraceContext>, headers: &mut HeaderMap) {
    if let Some(context) = context
        && PROPAGATES.load(Ordering::Relaxed)
    {
        let value = HeaderValue::try_from(context.to_string()).expect("a trace context is printable ASCII");
        headers.entry(TRACEPARENT).or_insert(value);
    }
}

/// A span at `debug` level that is part of a distributed trace, with its current stage. Both end when this is dropped.
///
/// Neither is ever entered: `tracing-opentelemetry` would end a span at its last exit instead.
pub struct Operation {
    stage: Span,
    span: Span,
    context: Option<TraceContext>,
}

impl Operation {
    /// Starts `span` where work enters the host. Without a `parent`, it begins a new trace. The sampler decides whether
    /// it is recorded.
    pub fn entry(span: Span, parent: Option<TraceContext>) -> Self {
        if let Some(parent) = parent {
            // This fails only if spans are not exported.
            let _ = span.set_parent(to_opentelemetry(parent));
        }
        // A host that exports nothing passes the caller's context on.
        let context = context_of(&span).or(parent);
        Self { stage: Span::none(), span, context }
    }

    /// Continues the trace of stored work. `open` is called only if that trace is sampled, so that no trace lacks its root.
    pub fn resume(parent: Option<TraceContext>, open: impl FnOnce() -> Span) -> Self {
        if parent.is_some_and(|parent| parent.sampled) {
            Self::entry(open(), parent)
        } else {
            Self { stage: Span::none(), span: Span::none(), context: parent }
        }
    }

    /// Returns the span, in which fields can be recorded.
    pub fn span(&self) -> &Span {
        &self.span
    }

    /// Returns the context to store with the work that this operation causes.
    pub fn context(&self) -> Option<TraceContext> {
        self.context
    }

    /// Ends the current stage, and begins the next as a child of the span.
    pub fn begin_stage(&mut self, name: &'static str) {
        // The child of a disabled span would be the root of a new trace.
        if !self.span.is_disabled() {
            self.stage = tracing::debug_span!(parent: &self.span, "stage", otel.name = name);
        }
    }

    /// Marks the operation as failed.
    pub fn fail(&self, error_type: &'static str) {
        self.span.set_attribute("error.type", error_type);
        self.span.set_status(Status::error(error_type));
    }
}

fn to_opentelemetry(TraceContext { trace_id, span_id, sampled }: TraceContext) -> Context {
    let trace_id = TraceId::from_bytes(trace_id);
    let span_id = SpanId::from_bytes(span_id);
    let flags = TraceFlags::default().with_sampled(sampled);
    let is_remote = true;
    Context::new().with_remote_span_context(SpanContext::new(trace_id, span_id, flags, is_remote, TraceState::NONE))
}

fn context_of(span: &Span) -> Option<TraceContext> {
    let context = span.context();
    let span = context.span();
    let context = span.span_context();
    let trace_id = context.trace_id().to_bytes();
    let span_id = context.span_id().to_bytes();
    context.is_valid().then_some(TraceContext { trace_id, span_id, sampled: context.is_sampled() })
}
