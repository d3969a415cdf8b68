//! Process-wide traffic counts, from which the history behind the console's charts is recorded.
//!
//! Like a metric, a series can be counted from anywhere for the price of one atomic addition. Unlike a metric, it can
//! be read back. Latencies are counted in histogram buckets, which unlike quantiles can be summed over hosts and
//! intervals.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use strum::{Display, VariantArray};

use crate::recorder::SECONDS_BUCKETS;

/// One bucket per bound, and one for longer durations.
const BUCKETS: usize = SECONDS_BUCKETS.len() + 1;

static COUNTS: [AtomicU64; Count::VARIANTS.len()] = [const { AtomicU64::new(0) }; Count::VARIANTS.len()];
static LATENCIES: [[AtomicU64; BUCKETS]; Latency::VARIANTS.len()] =
    [const { [const { AtomicU64::new(0) }; BUCKETS] }; Latency::VARIANTS.len()];

/// Counts by the name under which they are stored.
type Counts = BTreeMap<String, u64>;

/// Something that is counted.
#[derive(Debug, Clone, Copy, Display, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Count {
    /// Webhooks that were acknowledged.
    Accepted,
    /// Webhooks that were rejected.
    Rejected,
    /// Runs whose flows have returned.
    Succeeded,
    /// Executions that failed.
    FailedExecutions,
    /// Messages that were published.
    Published,
    /// Requests of steps that succeeded.
    Requests,
    /// Attempts at messages or at requests of steps that did not succeed.
    FailedAttempts,
}

impl Count {
    /// Adds one.
    pub fn increment(self) {
        COUNTS[self as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the value in `counts`.
    pub fn of(self, counts: &Counts) -> u64 {
        counts.get(&self.to_string()).copied().unwrap_or(0)
    }
}

/// Something that is timed.
#[derive(Debug, Clone, Copy, Display, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Latency {
    /// From a webhook's headers to its response.
    Intake,
    /// From when an event was accepted until an executor takes its run from the queue.
    Queue,
    /// The duration of a delivery attempt.
    Delivery,
}

impl Latency {
    /// Counts one observation.
    pub fn record(self, elapsed: Duration) {
        let seconds = elapsed.as_secs_f64();
        let bucket = SECONDS_BUCKETS.partition_point(|bound| *bound < seconds);
        LATENCIES[self as usize][bucket].fetch_add(1, Ordering::Relaxed);
    }

    /// Estimates a quantile in seconds, like Prometheus's `histogram_quantile`. Returns `None` if `counts` has no
    /// observations.
    pub fn quantile(self, counts: &Counts, quantile: f64) -> Option<f64> {
        let count = |bucket| counts.get(&self.bucket_name(bucket)).map_or(0.0, |count| *count as f64);
        let total: f64 = (0..BUCKETS).map(count).sum();
        let mut rank = quantile * total;
        let mut lower = 0.0;
        for (bucket, upper) in SECONDS_BUCKETS.into_iter().enumerate() {
            let count = count(bucket);
            if count > 0.0 && count >= rank {
                return Some(lower + (upper - lower) * rank / count);
            }
            rank -= count;
            lower = upper;
        }
        // The quantile is in the last bucket, which has no upper bound, so its lower bound is reported.
        (total > 0.0).then_some(lower)
    }

    /// Returns the name of a bucket, which includes its upper bound.
    fn bucket_name(self, bucket: usize) -> String {
        format!("{self}_latency:{}", SECONDS_BUCKETS.get(bucket).unwrap_or(&f64::INFINITY))
    }
}

/// Returns the nonzero counts since the previous call.
pub fn take() -> Counts {
    let mut counts = Counts::new();
    for (kind, counter) in Count::VARIANTS.iter().zip(&COUNTS) {
        counts.insert(kind.to_string(), counter.swap(0, Ordering::Relaxed));
    }
    for (latency, buckets) in Latency::VARIANTS.iter().zip(&LATENCIES) {
        for (bucket, counter) in buckets.iter().enumerate() {
            counts.insert(latency.bucket_name(bucket), counter.swap(0, Ordering::Relaxed));
        }
    }
    counts.retain(|_, count| *count > 0);
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_taken_once_and_quantiles_interpolate_within_buckets() {
        Count::Published.increment();
        Count::Published.increment();
        for seconds in [6, 7, 8, 10, 20, 30, 61, 600] {
            Latency::Queue.record(Duration::from_secs(seconds));
        }
        let counts = take();
        assert_eq!((Count::Published.of(&counts), Count::Accepted.of(&counts)), (2, 0));
        let quantiles = [0.25, 0.625, 0.99].map(|quantile| Latency::Queue.quantile(&counts, quantile));
        assert_eq!(quantiles, [Some(7.5), Some(20.0), Some(60.0)]);
        assert_eq!(Latency::Intake.quantile(&counts, 0.5), None);
        assert!(take().is_empty());
    }
}
