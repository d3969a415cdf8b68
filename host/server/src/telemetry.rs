//! Setup of the log subscriber and the export of traces.
//!
//! Logs, metrics and labels must never contain a payload, secret, token or raw provider identifier. Labels must have
//! low cardinality.

pub mod traces;

use std::io::{self, Write};

use forebay_core::model::escape::escape_controls;
use tracing_subscriber::EnvFilter;

use forebay_config::{LogConfig, LogFormat};

/// Default filter for pack development.
const DEV_FILTER: &str = "warn,guest=trace";

/// Installs the global subscriber, which logs to stderr. Only the first call in a process has an effect.
pub fn init_logging(config: &LogConfig) {
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::new(&config.level))
        .with_writer(|| EscapingStderr { line_break: "\\n" })
        // Drop lines that cannot be written, for example on a full disk. Reporting the failure on stderr would panic.
        .log_internal_errors(false);
    // Ignore the error: a second host in the same process reuses the existing subscriber.
    let _ = match config.format {
        LogFormat::Text => subscriber.with_ansi(false).try_init(),
        LogFormat::Json => subscriber.json().flatten_event(true).try_init(),
    };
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
