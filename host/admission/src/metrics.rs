//! Intake metrics. Handles are cached because a lookup by label would dominate per-request bookkeeping.
//!
//! Some values are also recorded in `Count` and `Latency`. Unlike metrics, those can be read back, and the console's
//! charts are drawn from them.

use std::time::Duration;

use forebay_core::model::anomaly::Anomaly;
use forebay_platform::listener::ConnectionMetrics;
use forebay_platform::traffic::{Count, Latency};
use forebay_store::EnqueueCounts;
use http::StatusCode;
use metrics::{
    Counter, Histogram, Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram,
};
use strum::VariantArray as _;

use super::answers::Fallback;
use super::response::{DedupStatus, Rejection};

const RESPONSES: &str = "forebay_intake_responses_total";
// A request holds an *admission permit* while it waits for the store. Permits bound the number and the bytes of such
// requests, and one that gets none is refused at once.
pub(super) const IN_FLIGHT: &str = "forebay_intake_in_flight";
pub(super) const BYTES_IN_FLIGHT: &str = "forebay_intake_bytes_in_flight";
// *Send requests* are the API calls that submit a message or a signal, or start a flow. They have permits of their own,
// so that they cannot displace webhooks.
pub(super) const SENDS_IN_FLIGHT: &str = "forebay_send_in_flight";
pub(super) const SEND_BYTES_IN_FLIGHT: &str = "forebay_send_bytes_in_flight";
pub(super) const UPLOAD_BYTES: &str = "forebay_intake_upload_bytes";
const CONNECTIONS: &str = "forebay_intake_connections";
const EVICTED: &str = "forebay_intake_connections_evicted_total";
const DURATION: &str = "forebay_intake_seconds";
pub(super) const WAITING: &str = "forebay_intake_waiting_callers";
const ANSWER_DURATION: &str = "forebay_intake_answer_seconds";
const FALLBACKS: &str = "forebay_intake_fallbacks_total";
const HANDSHAKES: &str = "forebay_intake_handshakes_total";
const ANOMALIES: &str = "forebay_intake_anomalies_total";
const DUPLICATES: &str = "forebay_intake_duplicates_total";
const MALFORMED: &str = "forebay_intake_malformed_heads_total";
// An event is parked (stored without a run) if it arrives on a route that all tenants of an app share, and no tenant
// can take it yet. It is handed over to its tenant later.
pub(super) const PARKING: &str = "forebay_parking_total";
pub(super) const PARKED_EVENTS: &str = "forebay_parked_events";
pub(super) const PARKED_BYTES: &str = "forebay_parked_bytes";

/// Registers intake's metric descriptions with the installed recorder.
pub fn describe() {
    describe_counter!(RESPONSES, "Intake responses, by status and reason");
    describe_gauge!(IN_FLIGHT, "Requests holding an admission permit");
    describe_gauge!(BYTES_IN_FLIGHT, Unit::Bytes, "Body bytes reserved from the admission budget");
    describe_gauge!(SENDS_IN_FLIGHT, "Send requests holding an admission permit");
    describe_gauge!(SEND_BYTES_IN_FLIGHT, Unit::Bytes, "Bytes reserved by send requests");
    describe_gauge!(UPLOAD_BYTES, Unit::Bytes, "Memory held by bodies that are not yet authenticated");
    describe_gauge!(CONNECTIONS, "Open intake connections");
    describe_counter!(EVICTED, "Connections closed to make room for newer ones");
    describe_histogram!(
        DURATION,
        Unit::Seconds,
        "Time from receiving the request headers to the response, apart from waiting for a flow"
    );
    describe_gauge!(WAITING, "Callers that wait for the response of a flow");
    describe_histogram!(ANSWER_DURATION, Unit::Seconds, "Time from receiving the request headers to a flow's response");
    describe_counter!(FALLBACKS, "Callers that got their route's fallback instead of a flow's response, by reason");
    describe_counter!(HANDSHAKES, "Successful provider URL verification handshakes");
    describe_counter!(ANOMALIES, "Events stored with an anomaly");
    describe_counter!(DUPLICATES, "Duplicate events, identical to the first or kept as a variant");
    describe_counter!(MALFORMED, "Connections closed because of invalid HTTP or oversized headers");
    describe_counter!(PARKING, "Events that were parked, dropped or refused at a bound, or handed over, by outcome");
    describe_gauge!(PARKED_EVENTS, "Events that wait for a tenant, by app, across all hosts");
    describe_gauge!(PARKED_BYTES, Unit::Bytes, "Size of the events that wait for a tenant, by app, across all hosts");
}

/// The success statuses whose counters are cached.
const COMMON_SUCCESS_STATUSES: [StatusCode; 3] = [StatusCode::OK, StatusCode::ACCEPTED, StatusCode::NO_CONTENT];

/// Cached metric handles.
pub(super) struct IntakeMetrics {
    rejections: Vec<Counter>,
    /// Indexed by [`DedupStatus`].
    accepted: [[Counter; COMMON_SUCCESS_STATUSES.len()]; 2],
    pub(super) connections: ConnectionMetrics,
    duration: Histogram,
    pub(super) answer_duration: Histogram,
    fallbacks: Vec<Counter>,
    anomalies: [Counter; Anomaly::ALL.len()],
    exact_duplicates: Counter,
    /// Events that have the dedup key of an earlier one, but another body. They are kept, but start no run.
    variants: Counter,
    pub(super) handshakes: Counter,
}

impl IntakeMetrics {
    pub(super) fn new() -> Self {
        let rejections =
            Rejection::ALL.iter().map(|rejection| response_counter(rejection.status(), rejection.reason())).collect();
        Self {
            rejections,
            accepted: [DedupStatus::Stored, DedupStatus::Duplicate]
                .map(|dedup| COMMON_SUCCESS_STATUSES.map(|status| response_counter(status, dedup.into()))),
            connections: ConnectionMetrics {
                open: gauge!(CONNECTIONS),
                evicted: counter!(EVICTED),
                malformed: counter!(MALFORMED),
            },
            duration: histogram!(DURATION),
            answer_duration: histogram!(ANSWER_DURATION),
            fallbacks: Fallback::VARIANTS
                .iter()
                .map(|reason| counter!(FALLBACKS, "reason" => <&str>::from(reason)))
                .collect(),
            anomalies: Anomaly::ALL.map(|anomaly| counter!(ANOMALIES, "anomaly" => anomaly.as_str())),
            exact_duplicates: counter!(DUPLICATES, "kind" => "exact"),
            variants: counter!(DUPLICATES, "kind" => "variant"),
            handshakes: counter!(HANDSHAKES),
        }
    }

    pub(super) fn record_rejection(&self, rejection: Rejection) {
        // `ALL` is in discriminant order.
        self.rejections[rejection as usize].increment(1);
        Count::Rejected.increment();
    }

    pub(super) fn record_accepted(&self, dedup: DedupStatus, status: StatusCode) {
        Count::Accepted.increment();
        match COMMON_SUCCESS_STATUSES.iter().position(|&common| common == status) {
            Some(index) => self.accepted[dedup as usize][index].increment(1),
            // Uncommon statuses fall back to a lookup.
            None => response_counter(status, dedup.into()).increment(1),
        }
    }

    /// Counts a caller that got its route's constant response, because the flow did not supply one.
    pub(super) fn record_fallback(&self, reason: Fallback) {
        self.fallbacks[reason as usize].increment(1);
    }

    /// Counts a webhook's duplicates and its *anomalies*, which are flags for oddities such as a missing dedup key.
    pub(super) fn record_events(&self, counts: &EnqueueCounts) {
        let duplicates = [(&self.exact_duplicates, counts.duplicates), (&self.variants, counts.variants)];
        for (counter, count) in self.anomalies.iter().zip(counts.anomalies).chain(duplicates) {
            if count > 0 {
                counter.increment(count.into());
            }
        }
    }

    pub(super) fn record_duration(&self, elapsed: Duration) {
        self.duration.record(elapsed);
        Latency::Intake.record(elapsed);
    }
}

fn response_counter(status: StatusCode, reason: &'static str) -> Counter {
    counter!(RESPONSES, "status" => status.as_str().to_owned(), "reason" => reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_discriminants_match_indices() {
        for (index, &rejection) in Rejection::ALL.iter().enumerate() {
            assert_eq!(rejection as usize, index);
        }
    }
}
