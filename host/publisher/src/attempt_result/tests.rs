//! Tests of what follows from the result of an attempt to send a message: its outcome, the destination's health and the
//! lane's delay.

use std::io;

use http::header::RETRY_AFTER;
use http::{HeaderMap, HeaderValue, StatusCode};

use forebay_core::http::Verdict;
use forebay_platform::outbound::ConnectError;

use super::*;
use crate::send_deadline::DeadlineExceeded;

const NOW: Timestamp = Timestamp::from_millis(784_111_777_000); // Sun, 06 Nov 1994 08:49:37 GMT
const RETRY: RetryPolicy =
    RetryPolicy { initial: Duration::from_secs(2), max: Duration::from_secs(60), failures_max: 3 };

fn classify(status: u16, retry_after: Option<&'static str>) -> AttemptResult {
    classify_with(status, retry_after, &[])
}

fn classify_with(status: u16, retry_after: Option<&'static str>, permanent_statuses: &[u16]) -> AttemptResult {
    let mut headers = HeaderMap::new();
    if let Some(value) = retry_after {
        headers.insert(RETRY_AFTER, HeaderValue::from_static(value));
    }
    AttemptResult::from_response(
        status,
        Verdict::of(StatusCode::from_u16(status).unwrap(), &headers, NOW),
        permanent_statuses,
    )
}

#[test]
fn statuses_map_to_outcome_and_health() {
    use lanes::AttemptHealth::{Healthy, Inconclusive, Invalid, Rejected};
    let retriable = Outcome::Retriable { retry_after: None };
    for (statuses, outcome, health) in [
        (vec![200, 201, 202, 204, 299], Outcome::Published, Healthy),
        (vec![429], retriable.clone(), Inconclusive),
        (vec![502, 504], Outcome::Unknown, Rejected),
        (vec![400, 409, 413, 415, 422], retriable.clone(), Invalid),
        (vec![101, 301, 302, 307, 401, 403, 404, 408, 410, 499, 500, 503, 599, 999], retriable, Rejected),
    ] {
        for status in statuses {
            let result = classify(status, None);
            assert_eq!(result.outcome(), outcome, "{status}");
            assert_eq!(result.health(1), health, "{status}");
            assert_eq!(result.status(), Some(status));
            assert_eq!(result.error().is_none(), outcome == Outcome::Published, "{status}");
            assert_eq!(result.consumes_attempt(), health != Inconclusive);
        }
    }
}

#[test]
fn only_configured_statuses_are_permanent() {
    let result = classify_with(422, None, &[422]);
    assert_eq!((result.outcome(), result.health(1)), (Outcome::Permanent, lanes::AttemptHealth::Healthy));
    assert_eq!(classify_with(400, None, &[422]).outcome(), Outcome::Retriable { retry_after: None });
}

#[test]
fn lane_delay_follows_retry_after_or_defaults_when_busy() {
    for status in [403, 429, 503] {
        let result = classify(status, Some("30"));
        assert!(!result.consumes_attempt());
        assert_eq!(result.lane_delay(&RETRY), Some(Duration::from_secs(30)));
        assert_eq!(result.outcome(), Outcome::Retriable { retry_after: Some(Duration::from_secs(30)) });
        assert_eq!(classify(status, Some("120")).lane_delay(&RETRY), Some(RETRY.max));
    }
    assert_eq!(classify(429, None).lane_delay(&RETRY), Some(RETRY.initial));
    for status in [200, 301, 404, 500, 502, 410] {
        assert_eq!(classify(status, Some("30")).lane_delay(&RETRY), None, "{status}");
    }
}

#[test]
fn unsent_is_retriable_and_no_response_is_unknown() {
    let refused = ConnectError::Dial(io::ErrorKind::ConnectionRefused.into());
    for error in [refused, ConnectError::NoAddress, ConnectError::TimedOut, ConnectError::Tls("bad".into())] {
        let result = AttemptResult::from_connect_error(&error);
        assert_eq!(result.outcome(), Outcome::Retriable { retry_after: None }, "{error}");
        assert_eq!((result.health(1), result.consumes_attempt()), (lanes::AttemptHealth::Failed, true));
    }
    let result = AttemptResult::no_response("gone");
    assert_eq!((result.outcome(), result.health(1)), (Outcome::Unknown, lanes::AttemptHealth::Rejected));
}

#[test]
fn host_failures_consume_no_attempt() {
    for result in [
        AttemptResult::Misconfigured("no secret".to_owned()),
        AttemptResult::Aborted(DeadlineExceeded::Expiry.to_string()),
        AttemptResult::Aborted(DeadlineExceeded::Lease.to_string()),
        AttemptResult::Aborted("no body".to_owned()),
    ] {
        assert_eq!(result.outcome(), Outcome::Retriable { retry_after: None }, "{result:?}");
        assert!(!result.consumes_attempt(), "{result:?}");
    }
    assert_eq!(
        AttemptResult::Misconfigured("no secret".to_owned()).health(1),
        lanes::AttemptHealth::Failed,
        "should open the circuit"
    );
    assert_eq!(AttemptResult::Aborted(DeadlineExceeded::Lease.to_string()).health(1), lanes::AttemptHealth::NotCalled);
}

#[test]
fn error_messages_are_truncated() {
    let text = AttemptResult::Misconfigured("x".repeat(10_000)).error().unwrap();
    assert!(text.len() <= failure::FAILURE_MESSAGE_BYTES_MAX);
}

#[test]
fn repeated_failures_count_only_if_the_message_cannot_be_the_cause() {
    for status in [400, 500, 502, 503, 504] {
        assert_eq!(classify(status, None).health(2), lanes::AttemptHealth::Repeated, "{status}");
    }
    assert_eq!(AttemptResult::no_response("timeout").health(2), lanes::AttemptHealth::Repeated);
    assert_eq!(AttemptResult::not_sent("refused").health(2), lanes::AttemptHealth::Failed);
}

#[test]
fn message_that_fails_again_shows_no_overload() {
    let load = |status, attempt| AttemptReport::from(classify(status, None)).load(attempt, Duration::ZERO, RETRY.max);
    assert_eq!([load(503, 1), load(429, 2)], [lanes::Load::Overloaded; 2]);
    assert_eq!(load(503, 2), lanes::Load::Unknown);
}

#[test]
fn refunded_attempt_waits_at_most_a_tenth_of_the_outage() {
    let policy = forebay_core::model::destination::DEFAULT_DELIVERY_POLICY;
    let state = RetryState {
        id: MessageId::from_bytes([1; 16]),
        expire_at: None,
        attempt: 1,
        failed_attempts: 500,
        attempts_max: None,
        failing_since: Some(NOW - Duration::from_secs(200)),
        elapsed: Duration::ZERO,
    };
    for mut report in [AttemptReport::waiting("busy", 500), classify(429, None).into()] {
        let after = report.decide(state, &policy, NOW);
        assert!(
            matches!(after, AfterAttempt::RetryAt(at) if (10..=20).contains(&at.since(NOW).as_secs())),
            "{after:?}"
        );
    }
}
