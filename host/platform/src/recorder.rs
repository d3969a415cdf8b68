//! Installs the process-wide Prometheus recorder, to which the `metrics` macros report.
//!
//! The server calls [`install`] at startup, and the admin API renders the metrics through the returned handle.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};

/// Interval at which histograms are drained, to bound their memory use between scrapes.
pub const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Duration buckets, from 50 µs (a guest call) to 60 s (a slow destination).
pub const SECONDS_BUCKETS: [f64; 19] = [
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0,
    10.0, 30.0, 60.0,
];

/// Buckets for batch sizes and other counts.
const COUNT_BUCKETS: [f64; 12] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1_024.0, 2_048.0];

/// Why the global recorder cannot be installed. The cause is shared, because every call of [`install`] returns it.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct InstallError(Arc<BuildError>);

/// Returns a handle to the global recorder, installing it on first use.
///
/// # Errors
///
/// Fails if the recorder cannot be installed, for example because there is another. Later calls return the same error.
pub fn install() -> Result<PrometheusHandle, InstallError> {
    static HANDLE: OnceLock<Result<PrometheusHandle, InstallError>> = OnceLock::new();
    HANDLE.get_or_init(|| build().map_err(|error| InstallError(Arc::new(error)))).clone()
}

/// Renders the metrics that `record` sets, and forgets them. This is for series whose labels come and go, such as those
/// of the queues that are worst off at the moment. The global recorder would keep every one of them for good.
pub fn render_once(record: impl FnOnce()) -> String {
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, record);
    recorder.handle().render()
}

fn build() -> Result<PrometheusHandle, BuildError> {
    PrometheusBuilder::new()
        .set_buckets(&COUNT_BUCKETS)?
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), &SECONDS_BUCKETS)?
        .install_recorder()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_counts_use_separate_buckets() {
        let handle = install().unwrap();
        metrics::histogram!("forebay_telemetry_test_seconds").record(0.000_2);
        metrics::histogram!("forebay_telemetry_test_rows").record(100.0);
        let text = handle.render();
        assert!(text.contains("forebay_telemetry_test_seconds_bucket{le=\"0.00025\"} 1"), "{text}");
        assert!(text.contains("forebay_telemetry_test_rows_bucket{le=\"128\"} 1"), "{text}");
        assert!(install().is_ok(), "a second call should reuse the recorder");
    }
}
