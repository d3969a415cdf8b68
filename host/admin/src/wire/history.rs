//! Response types for the traffic history.

use std::collections::BTreeMap;

use forebay_core::model::time::Timestamp;
use forebay_store::{HistoryRange, SeriesCounts};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::rfc3339;
use forebay_supervisor::history::Series;

/// Response to `GET /api/v1/stats/history`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct History {
    /// Length of each interval, in seconds.
    pub step_seconds: u64,
    /// Traffic over the whole range.
    pub total: Traffic,
    /// Every interval, oldest first. The last one is still in progress.
    pub items: Vec<Traffic>,
}

/// The traffic of all hosts during a period.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Traffic {
    /// Start of the period.
    pub started_at: String,
    /// Webhook requests that were acknowledged, including duplicates.
    pub accepted: u64,
    /// Webhook requests that were answered with an error.
    pub rejected: u64,
    /// Work items that finished successfully.
    pub processed: u64,
    /// Executions that failed, whether or not they are retried.
    pub failed_runs: u64,
    /// Messages and steps that were delivered.
    pub delivered: u64,
    /// Delivery attempts that failed or have an unknown outcome.
    pub failed_attempts: u64,
    /// Time to answer a webhook request, or null if there was none.
    #[schema(required = true)]
    pub intake_latency: Option<Latency>,
    /// Time from an event's admission to its claim, or null if none ran.
    #[schema(required = true)]
    pub queue_latency: Option<Latency>,
    /// Duration of a delivery attempt, or null if there was none.
    #[schema(required = true)]
    pub delivery_latency: Option<Latency>,
}

/// Percentiles in milliseconds, estimated from histogram buckets that end at 60 s.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Latency {
    /// Median.
    pub p50: f64,
    /// 95th percentile.
    pub p95: f64,
    /// 99th percentile.
    pub p99: f64,
}

impl History {
    pub(crate) fn new(range: HistoryRange, intervals: &BTreeMap<Timestamp, SeriesCounts>) -> Self {
        let mut total = SeriesCounts::new();
        for (series, count) in intervals.values().flatten() {
            *total.entry(series.clone()).or_default() += count;
        }
        Self {
            step_seconds: range.step().as_secs(),
            total: Traffic::new(intervals.keys().next().copied().unwrap_or_default(), &total),
            items: intervals.iter().map(|(started_at, counts)| Traffic::new(*started_at, counts)).collect(),
        }
    }
}

impl Traffic {
    fn new(started_at: Timestamp, counts: &SeriesCounts) -> Self {
        let latency = |series: Series| {
            let millis = |quantile| series.quantile(counts, quantile).map(|seconds| (seconds * 1e6).round() / 1e3);
            Some(Latency { p50: millis(0.5)?, p95: millis(0.95)?, p99: millis(0.99)? })
        };
        Self {
            started_at: rfc3339(started_at),
            accepted: Series::Accepted.count(counts),
            rejected: Series::Rejected.count(counts),
            processed: Series::Processed.count(counts),
            failed_runs: Series::FailedRuns.count(counts),
            delivered: Series::Delivered.count(counts),
            failed_attempts: Series::FailedAttempts.count(counts),
            intake_latency: latency(Series::IntakeLatency),
            queue_latency: latency(Series::QueueLatency),
            delivery_latency: latency(Series::DeliveryLatency),
        }
    }
}
