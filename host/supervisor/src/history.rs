//! Records the traffic history behind the console's charts.
//!
//! The recorder scrapes this process's own metrics and adds their increase to the store, so events incur no extra
//! cost and an idle host writes nothing. Latencies are stored as histogram buckets, which unlike quantiles can be
//! summed over hosts and intervals.
//!
//! Nothing is counted twice. A crash or an unconfirmed commit loses the counts that were not yet stored.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use forebay_core::model::failure::FailureClass;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_store::{HistoryRange, SeriesCounts, Store, StoreError};
use metrics_exporter_prometheus::PrometheusHandle;
use tokio_util::sync::CancellationToken;

/// Scrapes happen at multiples of this time, so that none spans two minutes.
const SCRAPE_INTERVAL_MS: u64 = 10_000;
/// Time that shutdown waits for the last write.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Minutes of counts that are kept in memory while the store is unavailable.
const PENDING_MINUTES_MAX: usize = 24 * 60;

/// A stored series. A latency is stored as one series per cumulative bucket, named `SERIES:SECONDS`.
#[derive(Debug, Clone, Copy, strum::Display)]
#[strum(serialize_all = "snake_case")]
pub enum Series {
    /// Webhooks that got a `2xx` response.
    Accepted,
    /// Webhooks that got any other response.
    Rejected,
    /// Runs that succeeded or ignored their event.
    Processed,
    /// Runs that failed.
    FailedRuns,
    /// Messages that their destination accepted.
    Delivered,
    /// Delivery attempts that failed.
    FailedAttempts,
    /// Time to answer a webhook.
    IntakeLatency,
    /// Time for which a run waited to start.
    QueueLatency,
    /// Duration of a delivery attempt.
    DeliveryLatency,
}

impl Series {
    /// Returns the value of a counter.
    pub fn count(self, counts: &SeriesCounts) -> u64 {
        counts.get(&self.to_string()).copied().unwrap_or(0)
    }

    /// Estimates a quantile of a latency in seconds, like Prometheus's `histogram_quantile`. Returns `None` if there
    /// are no observations.
    pub fn quantile(self, counts: &SeriesCounts, quantile: f64) -> Option<f64> {
        let at_most = |bound: &dyn std::fmt::Display| counts.get(&format!("{self}:{bound}")).map(|count| *count as f64);
        let rank = quantile * at_most(&"+Inf")?;
        let (mut lower, mut below) = (0.0, 0.0);
        for upper in forebay_platform::recorder::SECONDS_BUCKETS {
            let count = at_most(&upper).unwrap_or(below);
            if count >= rank {
                return Some(lower + (upper - lower) * (rank - below) / (count - below));
            }
            (lower, below) = (upper, count);
        }
        Some(lower)
    }
}

/// Returns the name of the series that a metric such as `name{label="value"}` contributes to.
fn series_of(metric: &str) -> Option<String> {
    let (name, labels) = metric.strip_suffix('}')?.split_once('{')?;
    let label =
        |key: &str| labels.split(',').find_map(|pair| pair.strip_prefix(key)?.strip_prefix("=\"")?.strip_suffix('"'));
    let series = match name {
        "forebay_intake_responses_total" if label("status")?.starts_with('2') => Series::Accepted,
        "forebay_intake_responses_total" => Series::Rejected,
        "forebay_executions_total" if matches!(label("outcome")?, "done" | "ignored") => Series::Processed,
        "forebay_executions_total" if label("outcome")?.parse::<FailureClass>().ok()? != FailureClass::NotRun => {
            Series::FailedRuns
        }
        // Actions are handed to a flow, not delivered.
        _ if label("destination") == Some("timer") => return None,
        "forebay_publish_attempts_total" if label("outcome")? == "published" => Series::Delivered,
        "forebay_publish_attempts_total" => Series::FailedAttempts,
        "forebay_intake_seconds_bucket" => Series::IntakeLatency,
        "forebay_stage_seconds_bucket" if label("stage")? == "queued" => Series::QueueLatency,
        "forebay_publish_seconds_bucket" => Series::DeliveryLatency,
        _ => return None,
    };
    Some(label("le").map_or_else(|| series.to_string(), |bound| format!("{series}:{bound}")))
}

/// The values of the previous scrape, by metric.
#[derive(Default)]
struct Baseline(HashMap<String, u64>);

impl Baseline {
    /// Moves on to `scrape`, which is in the Prometheus text format, and returns the nonzero increases.
    fn advance(&mut self, scrape: &str) -> SeriesCounts {
        let (previous, mut increases) = (std::mem::take(&mut self.0), SeriesCounts::new());
        for (metric, value) in scrape.lines().filter_map(|line| line.rsplit_once(' ')) {
            let Ok(value @ 1..) = value.parse::<u64>() else { continue };
            let Some(series) = series_of(metric) else { continue };
            // A metric that decreased was removed and registered again.
            let increase = previous.get(metric).and_then(|before| value.checked_sub(*before)).unwrap_or(value);
            if increase > 0 {
                *increases.entry(series).or_default() += increase;
            }
            self.0.insert(metric.to_owned(), value);
        }
        increases
    }
}

/// Background task that adds this host's traffic to the history.
pub struct Recorder {
    store: Store,
    metrics: PrometheusHandle,
    env: Env,
    baseline: Baseline,
    /// Counts that are not yet stored, by minute.
    pending: BTreeMap<Timestamp, SeriesCounts>,
}

impl Recorder {
    /// Creates a recorder that counts from now on.
    pub fn new(store: Store, metrics: PrometheusHandle, env: Env) -> Self {
        let mut baseline = Baseline::default();
        baseline.advance(&metrics.render());
        Self { store, metrics, env, baseline, pending: BTreeMap::new() }
    }

    /// Records until `stop` is cancelled, and then once more.
    pub async fn run(mut self, stop: CancellationToken) {
        let record = async {
            let mut is_last = false;
            while !is_last {
                let now = self.env.now();
                let wait =
                    Duration::from_millis(SCRAPE_INTERVAL_MS - now.as_millis().unsigned_abs() % SCRAPE_INTERVAL_MS);
                is_last = stop.run_until_cancelled(env::sleep(wait)).await.is_none();
                self.scrape(HistoryRange::Hour.align(now)).await;
                if let Err(error) = self.flush().await {
                    tracing::debug!(%error, "failed to store traffic history");
                }
            }
        };
        let deadline = async {
            stop.cancelled().await;
            env::sleep(FINAL_WRITE_TIMEOUT).await;
        };
        tokio::select! {
            () = record => {}
            () = deadline => {}
        }
    }

    async fn scrape(&mut self, minute: Timestamp) {
        let metrics = self.metrics.clone();
        let Ok(scrape) = tokio::task::spawn_blocking(move || metrics.render()).await else { return };
        for (series, increase) in self.baseline.advance(&scrape) {
            *self.pending.entry(minute).or_default().entry(series).or_default() += increase;
        }
        if self.pending.len() > PENDING_MINUTES_MAX {
            self.pending.pop_first();
        }
    }

    async fn flush(&mut self) -> Result<(), StoreError> {
        while let Some((minute, counts)) = self.pending.pop_first() {
            let result = self.store.add_history(minute, counts.clone()).await;
            if matches!(result, Err(StoreError::Busy { .. } | StoreError::Unavailable(_))) {
                self.pending.insert(minute, counts);
            }
            result?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn increases_are_summed_over_labels_and_survive_resets() {
        let scrape = |a: u64, b: u64| {
            [("a", a), ("b", b), ("timer", a)]
                .map(|(name, value)| {
                    format!("forebay_publish_attempts_total{{destination=\"{name}\",outcome=\"published\"}} {value}\n")
                })
                .concat()
        };
        let mut baseline = Baseline::default();
        assert_eq!(Series::Delivered.count(&baseline.advance(&scrape(5, 7))), 12);
        assert!(baseline.advance(&scrape(5, 7)).is_empty());
        assert_eq!(Series::Delivered.count(&baseline.advance(&scrape(6, 2))), 3);
    }

    #[test]
    fn quantiles_interpolate_within_buckets() {
        let buckets = [("10", 4), ("30", 6), ("60", 6), ("+Inf", 8)];
        let counts = buckets.map(|(bound, count)| (format!("queue_latency:{bound}"), count)).into();
        let quantiles = [0.25, 0.625, 0.99].map(|quantile| Series::QueueLatency.quantile(&counts, quantile));
        assert_eq!(quantiles, [Some(7.5), Some(20.0), Some(60.0)]);
        assert_eq!(Series::IntakeLatency.quantile(&counts, 0.5), None);
    }
}
