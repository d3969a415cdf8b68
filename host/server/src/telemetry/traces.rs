//! Export of spans over OTLP/HTTP, configured by the standard `OTEL_*` environment variables.
//!
//! Spans pass through a bounded queue to a dedicated thread, and are dropped if the queue is full. A slow or dead
//! collector therefore never delays work. The OpenTelemetry SDK reads its own clock and random numbers, and owns that
//! thread. This exception to A3 is harmless, because no decision depends on a span.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forebay_platform::env;
use forebay_platform::{outbound, trace};
use http::Uri;
use metrics::{counter, describe_counter};
use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider;
use opentelemetry_otlp::WithHttpConfig;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::resource::{EnvResourceDetector, TelemetryResourceDetector};
use opentelemetry_sdk::trace::{BatchConfigBuilder, BatchSpanProcessor, SdkTracerProvider, SpanData, SpanExporter};
use tracing_subscriber::filter::{LevelFilter, filter_fn};
use tracing_subscriber::{Layer, Registry};

const EXPORTED: &str = "forebay_spans_exported_total";

/// Default size of the queue, which holds the spans of about a thousand events.
const QUEUE_SPANS_MAX: usize = 16_384;
/// Default timeout of one export.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest time that shutdown waits for the collector.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Reason why spans cannot be exported.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TraceError {
    /// The message omits the variable's value, which may contain a credential.
    #[error("{name} must be {expected}")]
    InvalidVariable { name: String, expected: &'static str },
    #[error(transparent)]
    Tls(#[from] outbound::TlsConfigError),
    #[error("failed to create the OTLP client: {0}")]
    Client(#[from] reqwest::Error),
    #[error("failed to create the OTLP exporter: {0}")]
    Exporter(#[from] opentelemetry_otlp::ExporterBuildError),
}

/// Handle to the export thread.
pub struct TraceExport(SdkTracerProvider);

impl TraceExport {
    /// Starts the export thread, if an endpoint is configured. Fails if an `OTEL_*` variable is invalid.
    pub(super) fn start() -> Result<Option<Self>, TraceError> {
        // The host only knows W3C's `traceparent` header. If the variable leaves that format out, the header is neither
        // read nor sent, whether or not spans are exported.
        if Variable::get("OTEL_PROPAGATORS").is_some_and(|names| !names.value.contains("tracecontext")) {
            trace::disable_propagation();
        }
        let Some(inner) = exporter()? else { return Ok(None) };
        let mut batching = BatchConfigBuilder::default();
        if Variable::get("OTEL_BSP_MAX_QUEUE_SIZE").is_none() {
            batching = batching.with_max_queue_size(QUEUE_SPANS_MAX);
        }
        let exporter = MonitoredExporter { inner, is_failing: AtomicBool::new(false) };
        let processor = BatchSpanProcessor::builder(exporter).with_batch_config(batching.build()).build();
        let provider = SdkTracerProvider::builder().with_resource(resource()).with_span_processor(processor).build();
        Ok(Some(Self(provider)))
    }

    /// Returns the layer that passes spans to the export. It sees no log events, because a pack's code can put payload
    /// data into those (A13).
    pub(super) fn layer(&self) -> Box<dyn Layer<Registry> + Send + Sync> {
        tracing_opentelemetry::layer()
            .with_tracer(self.0.tracer("forebay"))
            // Parents are always given explicitly, and the spans are never entered.
            .with_context_activation(false)
            .with_tracked_inactivity(false)
            .with_location(false)
            .with_target(false)
            .with_threads(false)
            .with_filter(filter_fn(trace::is_exported).with_max_level_hint(LevelFilter::DEBUG))
            .boxed()
    }

    /// Exports the queued spans and stops. Gives up after two seconds, or after `timeout` if that is shorter.
    pub async fn shutdown(self, timeout: Duration) {
        let flush = env::spawn_blocking(move || self.0.shutdown_with_timeout(timeout.min(FLUSH_TIMEOUT)));
        if !matches!(flush.await, Ok(Ok(()))) {
            tracing::warn!("failed to export the last spans");
        }
    }
}

/// Validates the `OTEL_*` variables.
pub(crate) fn check() -> Result<(), TraceError> {
    exporter().map(drop)
}

/// Registers the metric descriptions.
pub(crate) fn describe() {
    describe_counter!(EXPORTED, "Spans sent to the OTLP collector, by outcome");
    // An alert rule reads this series, and Prometheus only sees an increase if it starts at zero.
    counter!(EXPORTED, "outcome" => "failed").increment(0);
}

/// An environment variable that is set and not empty.
struct Variable {
    name: String,
    value: String,
}

impl Variable {
    fn get(name: &str) -> Option<Self> {
        let value = std::env::var(name).ok().filter(|value| !value.is_empty())?;
        Some(Self { name: name.to_owned(), value })
    }

    /// Returns an exporter option. The form that is specific to traces takes precedence.
    fn otlp(option: &str) -> Option<Self> {
        ["TRACES_", ""].into_iter().find_map(|signal| Self::get(&format!("OTEL_EXPORTER_OTLP_{signal}{option}")))
    }
}

/// Checks a variable, if it is set.
fn require(variable: Option<Variable>, expected: &'static str, is_valid: fn(&str) -> bool) -> Result<(), TraceError> {
    match variable {
        Some(Variable { name, value }) if !is_valid(&value) => Err(TraceError::InvalidVariable { name, expected }),
        Some(_) | None => Ok(()),
    }
}

/// Rejects the mistakes for which the SDK would silently use a default, such as sampling everything.
fn validate() -> Result<(), TraceError> {
    require(Variable::get("OTEL_TRACES_EXPORTER"), "`otlp` or `none`", |name| name.eq_ignore_ascii_case("otlp"))?;
    require(Variable::otlp("ENDPOINT"), "a URL such as http://localhost:4318", |url| {
        url.parse::<Uri>().is_ok_and(|url| matches!(url.scheme_str(), Some("http" | "https")))
    })?;
    require(Variable::otlp("PROTOCOL"), "`http/protobuf`, which collectors serve on port 4318", |name| {
        name.eq_ignore_ascii_case("http/protobuf")
    })?;
    let samplers = "`always_on`, `always_off` or `traceidratio`, optionally prefixed with `parentbased_`";
    require(Variable::get("OTEL_TRACES_SAMPLER"), samplers, |name| {
        matches!(name.strip_prefix("parentbased_").unwrap_or(name), "always_on" | "always_off" | "traceidratio")
    })?;
    require(Variable::get("OTEL_TRACES_SAMPLER_ARG"), "a number from 0 to 1", |ratio| {
        ratio.parse::<f64>().is_ok_and(|ratio| (0.0..=1.0).contains(&ratio))
    })
}

/// Returns the configured exporter, or `None` if export is off.
fn exporter() -> Result<Option<opentelemetry_otlp::SpanExporter>, TraceError> {
    let is = |name, value| Variable::get(name).is_some_and(|variable| variable.value.eq_ignore_ascii_case(value));
    let is_requested = Variable::otlp("ENDPOINT").or(Variable::get("OTEL_TRACES_EXPORTER")).is_some();
    if !is_requested || is("OTEL_SDK_DISABLED", "true") || is("OTEL_TRACES_EXPORTER", "none") {
        return Ok(None);
    }
    validate()?;
    let exporter = opentelemetry_otlp::SpanExporter::builder().with_http().with_http_client(client()?).build();
    Ok(Some(exporter?))
}

/// Builds a client with the host's own trust roots. The default one would need the operating system's.
fn client() -> Result<reqwest::blocking::Client, TraceError> {
    let (key, ca_file) = Variable::otlp("CERTIFICATE").map(|Variable { name, value }| (name, value)).unzip();
    let tls = outbound::client_config(&key.unwrap_or_default(), ca_file.as_deref().map(Path::new));
    let timeout = Variable::otlp("TIMEOUT").and_then(|millis| millis.value.parse().ok());
    let builder = reqwest::blocking::Client::builder()
        .tls_backend_preconfigured(tls?)
        .timeout(timeout.map_or(EXPORT_TIMEOUT, Duration::from_millis))
        .no_proxy();
    // A blocking client cannot be built on a runtime's thread.
    let client = std::thread::spawn(|| builder.build()).join().expect("building a client does not panic");
    Ok(client?)
}

/// Describes this process. Later sources override earlier ones.
fn resource() -> Resource {
    Resource::builder_empty()
        .with_service_name("forebay")
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_detector(Box::new(EnvResourceDetector::new()))
        .with_attributes(Variable::get("OTEL_SERVICE_NAME").map(|name| KeyValue::new("service.name", name.value)))
        .build()
}

/// Counts exported spans, and logs when the collector starts and stops failing.
#[derive(Debug)]
struct MonitoredExporter {
    inner: opentelemetry_otlp::SpanExporter,
    is_failing: AtomicBool,
}

impl SpanExporter for MonitoredExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len() as u64;
        let result = self.inner.export(batch).await;
        match (&result, self.is_failing.swap(result.is_err(), Ordering::Relaxed)) {
            (Err(error), false) => tracing::warn!(%error, "dropping spans: check the OTLP collector and its URL"),
            (Ok(()), true) => tracing::info!("span export recovered"),
            (Err(_), true) | (Ok(()), false) => {}
        }
        counter!(EXPORTED, "outcome" => if result.is_ok() { "ok" } else { "failed" }).increment(spans);
        result
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.inner.set_resource(resource);
    }
}
