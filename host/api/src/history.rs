//! Response types for the traffic history.
//!
//! `GET /api/v1/stats?history=RANGE` returns a [`History`], from which the console draws its charts.

use forebay_core::model::time::Timestamp;
use macro_rules_attribute::apply;

/// The throughput, failures and latency of all hosts over time.
#[apply(response!)]
pub struct History {
    /// Length of each interval, in seconds.
    pub step_seconds: u64,
    /// Traffic over the whole range.
    pub total: Traffic,
    /// Every interval, oldest first. The last one is still in progress.
    pub items: Vec<Traffic>,
}

/// The traffic of all hosts during a period.
#[apply(response!)]
pub struct Traffic {
    /// Start of the period.
    pub started_at: Timestamp,
    /// Webhook requests that were acknowledged, including duplicates.
    pub accepted: u64,
    /// Webhook requests that were answered with an error.
    pub rejected: u64,
    /// Runs whose flows have returned.
    pub succeeded: u64,
    /// Executions of flows that failed, whether or not they are retried.
    pub failed_executions: u64,
    /// Messages that were published. The requests of steps do not count.
    pub published: u64,
    /// Requests of steps that succeeded.
    pub requests: u64,
    /// Attempts of messages and requests that failed or have an unknown outcome.
    pub failed_attempts: u64,
    /// Time to answer a webhook request, or null if there was none.
    pub intake_latency: Option<Latency>,
    /// Time from an event's admission to its claim, or null if none ran.
    pub queue_latency: Option<Latency>,
    /// Duration of a delivery attempt, or null if there was none.
    pub delivery_latency: Option<Latency>,
}

/// Percentiles in milliseconds, estimated from histogram buckets that end at 60 s.
#[apply(response!)]
pub struct Latency {
    /// Median.
    pub p50: f64,
    /// 95th percentile.
    pub p95: f64,
    /// 99th percentile.
    pub p99: f64,
}
