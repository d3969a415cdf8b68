//! Spans of distributed traces.
//!
//! Work passes between tasks, processes and hosts through the store, so there is no ambient current span. Each span is
//! given its parent's [`TraceContext`], which is stored with the Event or message.
//!
//! A span that is not recorded does not allocate or read the clock, and passes its parent's context on unchanged.
//!
//! Invariant: attributes are the host's own IDs, configured names, numbers and fixed words (A13). Log lines and error
//! messages are never attached, because a guest can put payload data in them.

use std::fmt::Display;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use forebay_core::model::trace::TraceContext;
use http::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry::global::{BoxedSpan, BoxedTracer};
pub use opentelemetry::trace::SpanKind;
use opentelemetry::trace::{Span as _, SpanBuilder, SpanContext, Status, TraceContextExt, TraceState};
use opentelemetry::{Context, KeyValue, SpanId, TraceFlags, TraceId};

const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

static TRACER: OnceLock<BoxedTracer> = OnceLock::new();
static PROPAGATES: AtomicBool = AtomicBool::new(true);

/// Starts recording spans. Only the first call in a process has an effect.
pub fn install(tracer: BoxedTracer) {
    TRACER.get_or_init(|| tracer);
}

/// Turns [`extract`] and [`inject`] off for this process.
pub fn disable_propagation() {
    PROPAGATES.store(false, Ordering::Relaxed);
}

/// Returns the caller's context, if the request has exactly one `traceparent` header and it is valid.
pub fn extract(headers: &HeaderMap) -> Option<TraceContext> {
    let mut values = headers.get_all(TRACEPARENT).iter();
    let value = values.next().filter(|_| values.next().is_none() && PROPAGATES.load(Ordering::Relaxed))?;
    TraceContext::parse(value.to_str().ok()?)
}

/// Adds a `traceparent` header, unless the request already has one.
pub fn inject(context: Option<TraceContext>, headers: &mut HeaderMap) {
    if let Some(context) = context.filter(|_| PROPAGATES.load(Ordering::Relaxed)) {
        let value = HeaderValue::try_from(context.to_string()).expect("a trace context is printable ASCII");
        headers.entry(TRACEPARENT).or_insert(value);
    }
}

/// An operation in a trace. Ends when it is dropped.
pub struct Span {
    context: Option<TraceContext>,
    recording: Option<Recording>,
}

struct Recording {
    span: BoxedSpan,
    /// Start of the next [`Span::stage`].
    next_stage: SystemTime,
}

impl Span {
    /// Opens a span where work enters the host, `elapsed` after it began. The sampler decides whether it is recorded.
    /// Without a `parent`, it starts a new trace.
    pub fn entry(name: &'static str, kind: SpanKind, parent: Option<TraceContext>, elapsed: Duration) -> Self {
        #[expect(clippy::disallowed_methods, reason = "must match the clock with which the SDK ends spans")]
        let start = || SystemTime::now() - elapsed;
        Self::start(name, kind, parent, start)
    }

    /// Like [`Span::entry`], but only records the span if `parent` was sampled.
    pub fn child(name: &'static str, kind: SpanKind, parent: Option<TraceContext>, elapsed: Duration) -> Self {
        if parent.is_some_and(|parent| parent.sampled) {
            Self::entry(name, kind, parent, elapsed)
        } else {
            Self { context: parent, recording: None }
        }
    }

    fn start(name: &'static str, kind: SpanKind, parent: Option<TraceContext>, at: impl Fn() -> SystemTime) -> Self {
        let Some(tracer) = TRACER.get() else { return Self { context: parent, recording: None } };
        let parent = parent.map(|parent| to_sdk(parent, &kind)).unwrap_or_default();
        let start = at();
        let builder = SpanBuilder::from_name(name).with_kind(kind).with_start_time(start);
        let span = builder.start_with_context(tracer, &parent);
        let context = from_sdk(span.span_context());
        Self { context, recording: span.is_recording().then_some(Recording { span, next_stage: start }) }
    }

    /// Returns the context to store with the work that this span causes.
    pub fn context(&self) -> Option<TraceContext> {
        self.context
    }

    /// Records a finished child span that began where the previous one ended, or at the start of this span.
    pub fn stage(&mut self, name: &'static str, duration: Duration) {
        let Some(Recording { next_stage, .. }) = &mut self.recording else { return };
        let stage = Self::start(name, SpanKind::Internal, self.context, || *next_stage);
        *next_stage += duration;
        if let Some(mut stage) = stage.recording {
            stage.span.end_with_timestamp(*next_stage);
        }
    }

    /// Opens a child span that begins now.
    pub fn begin(&self, name: &'static str, kind: SpanKind) -> Self {
        Self::child(name, kind, self.context, Duration::ZERO)
    }

    /// Sets a string attribute. `value` is only formatted if the span is recorded.
    pub fn set(&mut self, key: &'static str, value: impl Display) {
        if let Some(Recording { span, .. }) = &mut self.recording {
            span.set_attribute(KeyValue::new(key, value.to_string()));
        }
    }

    /// Sets an integer attribute.
    pub fn set_number(&mut self, key: &'static str, value: impl TryInto<i64>) {
        if let Some(Recording { span, .. }) = &mut self.recording {
            span.set_attribute(KeyValue::new(key, value.try_into().unwrap_or(i64::MAX)));
        }
    }

    /// Marks the operation as failed.
    pub fn fail(&mut self, error_type: &'static str) {
        if let Some(Recording { span, .. }) = &mut self.recording {
            span.set_attribute(KeyValue::new("error.type", error_type));
            span.set_status(Status::error(error_type));
        }
    }
}

fn to_sdk(TraceContext { trace_id, span_id, sampled }: TraceContext, child: &SpanKind) -> Context {
    let trace_id = TraceId::from_bytes(trace_id);
    let span_id = SpanId::from_bytes(span_id);
    let flags = TraceFlags::default().with_sampled(sampled);
    let is_remote = matches!(child, SpanKind::Server | SpanKind::Consumer);
    Context::new().with_remote_span_context(SpanContext::new(trace_id, span_id, flags, is_remote, TraceState::NONE))
}

fn from_sdk(context: &SpanContext) -> Option<TraceContext> {
    let trace_id = context.trace_id().to_bytes();
    let span_id = context.span_id().to_bytes();
    context.is_valid().then_some(TraceContext { trace_id, span_id, sampled: context.is_sampled() })
}
