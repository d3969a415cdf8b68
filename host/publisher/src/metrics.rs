//! Publisher metrics. Label values are destination names or fixed enums, which bounds cardinality.

use std::time::Duration;

use forebay_core::model::message::{MessageKind, Outcome};
use forebay_platform::traffic::{Count, Latency};
use metrics::{Counter, Histogram, counter, describe_counter, describe_gauge, describe_histogram, histogram};

use super::attempt_result::AttemptResult;

const ATTEMPTS: &str = "forebay_publish_attempts_total";
const SECONDS: &str = "forebay_publish_seconds";
const DENIED: &str = "forebay_publish_denied_total";
/// Destination label shared by all timers, since packs can be installed at any time.
const TIMER: &str = "timer";
pub(super) const ADMISSION_WAIT: &str = "forebay_publish_admission_wait_seconds";
pub(super) const LATENESS: &str = "forebay_timeline_lateness_seconds";
pub(super) const SERVICE_GAP: &str = "forebay_timeline_service_gap_seconds";
pub(super) const DIRECT_STEPS: &str = "forebay_direct_steps_total";
pub(super) const IN_FLIGHT: &str = "forebay_publish_in_flight";
pub(super) const WAITS: &str = "forebay_publish_waits_total";
pub(super) const POSTPONED: &str = "forebay_publish_postponed_total";

/// Registers the descriptions of the publisher's metrics.
pub fn describe() {
    describe_counter!(ATTEMPTS, "Publish attempts, by destination and outcome");
    describe_histogram!(SECONDS, metrics::Unit::Seconds, "Duration of publish attempts");
    describe_counter!(DENIED, "Publish attempts rejected by the address guard");
    describe_gauge!(IN_FLIGHT, "Messages between claim and outcome");
    describe_histogram!(LATENESS, metrics::Unit::Seconds, "Time from being eligible to the claim that was admitted");
    describe_histogram!(SERVICE_GAP, metrics::Unit::Seconds, "Time that a ready lane waits for a Publish Admission");
    describe_histogram!(ADMISSION_WAIT, metrics::Unit::Seconds, "Time from claim to Publish Admission");
    describe_counter!(WAITS, "Times that an admitted attempt waited for a resource of the host, by reason");
    describe_counter!(POSTPONED, "Admitted attempts that returned to their lanes without that resource, by reason");
    describe_counter!(DIRECT_STEPS, "Steps that were admitted as they were stored, and sent without queueing");
}

/// Metric handles of one destination, cached to avoid a registry lookup per message.
pub(super) struct DestinationMetrics {
    published: Counter,
    handed_off: Counter,
    retriable: Counter,
    permanent: Counter,
    unknown: Counter,
    denied: Counter,
    seconds: Histogram,
    /// Whether attempts count in the history of traffic that `forebay status` shows. Timers do not, because nothing is
    /// sent.
    is_traffic: bool,
}

impl DestinationMetrics {
    /// Registers the metrics for destination `name`.
    pub(super) fn new(name: &str) -> Self {
        let destination = || name.to_string();
        let attempts = |outcome: &'static str| counter!(ATTEMPTS, "destination" => destination(), "outcome" => outcome);
        Self {
            published: attempts("published"),
            handed_off: attempts("handed_off"),
            retriable: attempts("retriable"),
            permanent: attempts("permanent"),
            unknown: attempts("uncertain"),
            denied: counter!(DENIED, "destination" => destination()),
            seconds: histogram!(SECONDS, "destination" => destination()),
            is_traffic: true,
        }
    }

    /// Registers the metrics that the timers of all packs share.
    pub(super) fn for_timers() -> Self {
        Self { is_traffic: false, ..Self::new(TIMER) }
    }

    /// Records a finished attempt.
    pub(super) fn record_attempt(&self, kind: MessageKind, result: &AttemptResult, elapsed: Duration) {
        let outcome = match result.outcome() {
            Outcome::Published => &self.published,
            Outcome::HandedOff => &self.handed_off,
            Outcome::Retriable { .. } => &self.retriable,
            Outcome::Permanent => &self.permanent,
            Outcome::Unknown => &self.unknown,
        };
        outcome.increment(1);
        if matches!(result, AttemptResult::Denied(_)) {
            self.denied.increment(1);
        }
        self.seconds.record(elapsed.as_secs_f64());
        if self.is_traffic {
            let count = match (result.outcome(), kind) {
                (Outcome::Published, MessageKind::Message) => Count::Published,
                // The requests that flows wait for are counted apart from ordinary messages.
                (Outcome::Published, _) => Count::Requests,
                _ => Count::FailedAttempts,
            };
            count.increment();
            Latency::Delivery.record(elapsed);
        }
    }
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    #[test]
    fn attempts_are_labelled_by_destination_and_outcome() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let rendered = metrics::with_local_recorder(&recorder, || {
            let sink = DestinationMetrics::new("sink");
            let results = [
                AttemptResult::no_response("private"),
                AttemptResult::Aborted("private".to_owned()),
                AttemptResult::Denied("private".to_owned()),
            ];
            results
                .iter()
                .for_each(|result| sink.record_attempt(MessageKind::Message, result, Duration::from_millis(5)));
            recorder.handle().render()
        });
        for line in [
            "forebay_publish_attempts_total{destination=\"sink\",outcome=\"uncertain\"} 1",
            "forebay_publish_attempts_total{destination=\"sink\",outcome=\"retriable\"} 2",
            "forebay_publish_attempts_total{destination=\"sink\",outcome=\"permanent\"} 0",
            "forebay_publish_attempts_total{destination=\"sink\",outcome=\"published\"} 0",
            "forebay_publish_denied_total{destination=\"sink\"} 1",
            "forebay_publish_seconds_count{destination=\"sink\"} 3",
        ] {
            assert!(rendered.contains(line), "{line}\n{rendered}");
        }
        assert!(!rendered.contains("private"), "error messages must not appear in labels");
    }
}
