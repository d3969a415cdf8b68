//! Setup of the log subscriber, the Prometheus recorder and the export of traces.
//!
//! Logs, metrics and labels must never contain a payload, secret, token or raw provider identifier. Labels must have
//! low cardinality.

pub mod traces;

use std::sync::OnceLock;
use std::time::Duration;

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use tracing_subscriber::EnvFilter;

use crate::config::{LogConfig, LogFormat, LogLevel};

/// Environment variable with a per-module filter that overrides the configured level.
const FILTER_ENV_VAR: &str = "FOREBAY_LOG";

/// Default filter for pack development.
const DEV_FILTER: &str = "warn,guest=trace";

/// Interval at which histograms are drained, to bound their memory use between scrapes.
pub const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Duration buckets, from 50 µs (a guest call) to 60 s (a slow destination).
pub(crate) const SECONDS_BUCKETS: [f64; 19] = [
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0,
    10.0, 30.0, 60.0,
];

/// Buckets for batch sizes and other counts.
const COUNT_BUCKETS: [f64; 12] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1_024.0, 2_048.0];

/// Installs the global subscriber, which logs to stderr. Only the first call in a process has an effect.
pub fn init_logging(config: &LogConfig) -> Result<(), TelemetryError> {
    let filter = filter(level_directive(config.level))?;
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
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
    let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).without_time();
    let _ = subscriber.log_internal_errors(false).with_ansi(false).try_init();
    Ok(())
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
    static HANDLE: OnceLock<Result<PrometheusHandle, String>> = OnceLock::new();
    HANDLE.get_or_init(|| install_recorder().map_err(|error| error.to_string())).clone().map_err(TelemetryError)
}

fn install_recorder() -> Result<PrometheusHandle, metrics_exporter_prometheus::BuildError> {
    PrometheusBuilder::new()
        .set_buckets(&COUNT_BUCKETS)?
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), &SECONDS_BUCKETS)?
        .install_recorder()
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

#[cfg(test)]
mod tests {
    use super::*;

    // OBS-1
    #[test]
    fn durations_and_counts_use_separate_buckets() {
        let handle = metrics().unwrap();
        metrics::histogram!("forebay_telemetry_test_seconds").record(0.000_2);
        metrics::histogram!("forebay_telemetry_test_rows").record(100.0);
        let text = handle.render();
        assert!(text.contains("forebay_telemetry_test_seconds_bucket{le=\"0.00025\"} 1"), "{text}");
        assert!(text.contains("forebay_telemetry_test_rows_bucket{le=\"128\"} 1"), "{text}");
        assert!(metrics().is_ok(), "a second call should reuse the recorder");
    }
}
