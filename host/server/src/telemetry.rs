//! Setup of the log subscriber and the export of traces.
//!
//! Logs, metrics and labels must never contain a payload, secret, token or raw provider identifier. Labels must have
//! low cardinality.

pub mod traces;

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use forebay_config::{LogConfig, LogFormat};
use forebay_core::model::escape::escape_controls;
use forebay_platform::trace;
use tracing::{Level, Metadata};
use tracing_subscriber::filter::{FilterExt, LevelFilter, filter_fn};
use tracing_subscriber::fmt::MakeWriter;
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
        .with_writer(HostLog { is_journal: is_stderr_journal() })
        // Drop lines that cannot be written, for example on a full disk. Reporting the failure on stderr would panic.
        .log_internal_errors(false);
    let format = match config.format {
        LogFormat::Text => format.with_ansi(false).boxed(),
        LogFormat::Json => format.json().flatten_event(true).with_span_list(false).boxed(),
    };
    // The level selects only events, so that a warning has its run's IDs even if `info` is off.
    // What flows log is provider data, which no erasure or role would reach here. A later directive replaces an
    // earlier one, so a level that names `guest` turns it on.
    let events = EnvFilter::new(format!("guest=off,{}", config.level)).and(filter_fn(|metadata| !metadata.is_span()));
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
    let writer = || EscapingStderr { prefix: "", line_break: "\n      | " };
    let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer).without_time();
    let _ = subscriber.log_internal_errors(false).with_ansi(false).try_init();
}

/// Returns `true` if standard error is systemd's journal, which takes a line's priority from a prefix such as `<4>`.
///
/// Every descendant of a service inherits the variable, so it has to name this very stream (see `systemd.exec(5)`).
pub fn is_stderr_journal() -> bool {
    let Ok(journal) = std::env::var("JOURNAL_STREAM") else { return false };
    let stderr = io::stderr().as_fd().try_clone_to_owned().and_then(|descriptor| File::from(descriptor).metadata());
    stderr.is_ok_and(|stderr| journal == format!("{}:{}", stderr.dev(), stderr.ino()))
}

/// The log of a host, which has one line for each entry.
struct HostLog {
    is_journal: bool,
}

impl MakeWriter<'_> for HostLog {
    type Writer = EscapingStderr;

    fn make_writer(&self) -> EscapingStderr {
        EscapingStderr { prefix: "", line_break: "\\n" }
    }

    fn make_writer_for(&self, entry: &Metadata<'_>) -> EscapingStderr {
        let mut writer = self.make_writer();
        if self.is_journal {
            writer.prefix = match *entry.level() {
                Level::ERROR => "<3>",
                Level::WARN => "<4>",
                Level::INFO => "<6>",
                Level::DEBUG | Level::TRACE => "<7>",
            };
        }
        writer
    }
}

/// Escapes the control characters in each log entry, whichever field they are in.
struct EscapingStderr {
    prefix: &'static str,
    /// Replaces a line feed within an entry.
    line_break: &'static str,
}

impl Write for EscapingStderr {
    /// The subscriber passes one whole entry, with its final line feed.
    fn write(&mut self, entry: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(entry.strip_suffix(b"\n").unwrap_or(entry));
        io::stderr().write_all(format!("{}{}\n", self.prefix, escape_controls(&text, self.line_break)).as_bytes())?;
        Ok(entry.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}
