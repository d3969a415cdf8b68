//! Setup of the log subscriber, the Prometheus recorder and the export of traces.
//!
//! Logs, metrics and labels must never contain a payload, secret, token or raw provider identifier. Labels must have
//! low cardinality.

pub mod traces;

use std::io::{self, Write};

use forebay_core::model::escape::escape_controls;
use metrics_exporter_prometheus::PrometheusHandle;
use tracing_subscriber::EnvFilter;

use forebay_config::{LogConfig, LogFormat, LogLevel};

/// Environment variable with a per-module filter that overrides the configured level.
const FILTER_ENV_VAR: &str = "FOREBAY_LOG";

/// Default filter for pack development.
const DEV_FILTER: &str = "warn,guest=trace";

/// Installs the global subscriber, which logs to stderr. Only the first call in a process has an effect.
pub fn init_logging(config: &LogConfig) -> Result<(), TelemetryError> {
    let filter = filter(level_directive(config.level))?;
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| EscapingStderr { line_break: "\\n" })
        // Drop lines that cannot be written, for example on a full disk. Reporting the failure on stderr would panic.
        .log_internal_errors(false);
    // Ignore the error: a second host in the same process reuses the existing subscriber.
    let _ = match config.format {
        LogFormat::Text => subscriber.with_ansi(false).try_init(),
        LogFormat::Json => subscriber.json().flatten_event(true).try_init(),
    };
    Ok(())
}

/// Installs a stderr subscriber for pack development: all guest logs, plus host warnings and errors.
pub fn init_dev_logging() -> Result<(), TelemetryError> {
    let filter = filter(DEV_FILTER)?;
    // Stack traces stay readable, and their indented lines cannot pass for entries.
    let writer = || EscapingStderr { line_break: "\n      | " };
    let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer).without_time();
    let _ = subscriber.log_internal_errors(false).with_ansi(false).try_init();
    Ok(())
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

/// Validates `FOREBAY_LOG`, if it is set.
pub fn check_filter() -> Result<(), TelemetryError> {
    filter("").map(|_| ())
}

/// Builds the filter from `FOREBAY_LOG`, falling back to `default`.
fn filter(default: &str) -> Result<EnvFilter, TelemetryError> {
    match std::env::var(FILTER_ENV_VAR) {
        Ok(directives) if !directives.is_empty() => EnvFilter::try_new(&directives)
            .map_err(|error| TelemetryError(format!("{FILTER_ENV_VAR} is not a valid log filter: {error}"))),
        Ok(_) | Err(_) => Ok(EnvFilter::new(default)),
    }
}

/// Returns a handle to the global metrics recorder, installing it on first use.
pub fn metrics() -> Result<PrometheusHandle, TelemetryError> {
    forebay_platform::recorder::install().map_err(TelemetryError)
}

/// Error returned when logging, metrics or tracing cannot be initialized.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct TelemetryError(String);

const fn level_directive(level: LogLevel) -> &'static str {
    match level {
        LogLevel::Error => "error",
        LogLevel::Warn => "warn",
        LogLevel::Info => "info",
        LogLevel::Debug => "debug",
        LogLevel::Trace => "trace",
    }
}
