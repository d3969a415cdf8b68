//! Setup of the log subscriber and the export of traces.
//!
//! Logs, metrics and labels must never contain a payload, secret, token or raw provider identifier. Labels must have
//! low cardinality.

pub mod traces;

use std::io::{self, Write};

use forebay_config::{LogConfig, LogFormat};
use forebay_core::model::escape::escape_controls;
use forebay_platform::trace;
use tracing_subscriber::filter::{FilterExt, LevelFilter, filter_fn};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

use self::traces::TraceExport;

/// Default filter for pack development.
const DEV_FILTER: &str = "warn,guest=trace";

/// Installs the global subscriber, which logs to stderr. Only the first call in a process has an effect.
pub fn init_logging(config: &LogConfig) {
    install(config, None);
}

/// Like [`init_logging`], and also exports spans if an endpoint is configured.
///
/// Invalid settings are logged and turn export off. They do not prevent startup, because platforms inject `OTEL_*`
/// variables into every process.
pub fn init(config: &LogConfig) -> Option<TraceExport> {
    match TraceExport::start() {
        Ok(export) => {
            install(config, export.as_ref());
            if export.is_some() {
                tracing::info!("exporting traces over OTLP");
            }
            export
        }
        Err(error) => {
            install(config, None);
            tracing::error!(%error, "traces are not exported");
            None
        }
    }
}

fn install(config: &LogConfig, export: Option<&TraceExport>) {
    let format = tracing_subscriber::fmt::layer()
        .with_writer(|| EscapingStderr { line_break: "\\n" })
        // Drop lines that cannot be written, for example on a full disk. Reporting the failure on stderr would panic.
        .log_internal_errors(false);
    let format = match config.format {
        LogFormat::Text => format.with_ansi(false).boxed(),
        LogFormat::Json => format.json().flatten_event(true).with_span_list(false).boxed(),
    };
    // The level selects only events, so that a warning has its run's IDs even if `info` is off.
    let events = EnvFilter::new(&config.level).and(filter_fn(|metadata| !metadata.is_span()));
    let spans = filter_fn(trace::is_logged).with_max_level_hint(LevelFilter::INFO);
    let mut layers = vec![format.with_filter(events.or(spans)).boxed()];
    layers.extend(export.map(TraceExport::layer));
    // Ignore the error: a second host in the same process reuses the existing subscriber.
    let _ = tracing_subscriber::registry().with(layers).try_init();
}

/// Installs a stderr subscriber for pack development: all guest logs, plus host warnings and errors, unless
/// `FOREBAY_LOG_LEVEL` is set. Loading the configuration validates that.
pub fn init_dev_logging() {
    let level = std::env::var("FOREBAY_LOG_LEVEL").ok().filter(|level| !level.is_empty());
    let filter = EnvFilter::new(level.as_deref().unwrap_or(DEV_FILTER));
    // Stack traces stay readable, and their indented lines cannot pass for entries.
    let writer = || EscapingStderr { line_break: "\n      | " };
    let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer).without_time();
    let _ = subscriber.log_internal_errors(false).with_ansi(false).try_init();
}

/// Escapes the control characters in each log entry, whichever field they are in (OBS-12).
struct EscapingStderr {
    /// Replaces a line feed within an entry.
    line_break: &'static str,
}

impl Write for EscapingStderr {
    /// The subscriber passes one whole entry, with its final line feed.
    fn write(&mut self, entry: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(entry.strip_suffix(b"\n").unwrap_or(entry));
        io::stderr().write_all((escape_controls(&text, self.line_break) + "\n").as_bytes())?;
        Ok(entry.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}
