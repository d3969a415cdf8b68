//! The schedule of a step's attempts during an outage, with the default settings.

use bytes::Bytes;
use forebay_core::model::step::{StepErrorKind, StepResponse};
use http::Method;

use super::*;

const START: Timestamp = Timestamp::from_millis(1_000_000);
const HOUR: Duration = Duration::from_secs(3_600);

fn request(method: Method, attempts: Option<u32>) -> SimulatedRequest {
    let mut call = StepCall { method, ..StepCall::default() };
    call.options.retries.attempts = attempts;
    let message = NewMessage::new(MessageId::from_bytes([1; 16]), "api".parse().unwrap(), "", Bytes::new(), START);
    SimulatedRequest::new(&NewMessage { step: Some(call), ..message }).unwrap()
}

/// Makes the next attempt, which times out unless it has a status. Returns when it began, and the step's end.
fn attempt(request: &mut SimulatedRequest, status: Option<u16>) -> (Duration, Option<StepOutcome>) {
    let at = request.due_at(START);
    request.admit(at).unwrap();
    let decision = match status {
        Some(status) => {
            let outcome = Box::new(Ok(StepResponse::new(status, Vec::new(), String::new())));
            request.conclude(
                SimulatedReply::Response(StatusCode::from_u16(status).unwrap(), HeaderMap::new(), outcome),
                at,
            )
        }
        None => request.conclude(SimulatedReply::TimedOut, at + DEFAULT_DEADLINE),
    };
    (at.since(START), decision.outcome)
}

// HTP-5
#[test]
fn write_that_times_out_is_sent_five_times_in_over_an_hour_unless_its_pack_asks_for_fewer() {
    for (attempts, expected) in [(None, vec![0, 25, 160, 1_075, 4_690]), (Some(2), vec![0, 25])] {
        let mut request = request(Method::POST, attempts);
        let mut sent = Vec::new();
        let outcome = loop {
            let (at, outcome) = attempt(&mut request, None);
            sent.push(at.as_secs());
            if let Some(outcome) = outcome {
                break outcome;
            }
        };
        assert_eq!((sent, outcome.unwrap_err().kind), (expected, StepErrorKind::Uncertain));
    }
}

// HTP-5
#[test]
fn gateway_errors_do_not_count_as_timeouts() {
    let mut request = request(Method::POST, None);
    for status in [Some(502), Some(504), None].repeat(4) {
        assert!(attempt(&mut request, status).1.is_none());
    }
    assert!(attempt(&mut request, None).1.is_some());
}

// LAN-5
#[test]
fn retry_follows_within_a_tenth_of_the_outage_for_72_hours() {
    for status in [Some(503), Some(502), Some(429), None] {
        let mut request = request(Method::GET, None);
        let shortest = Duration::from_secs(if status.is_some() { 10 } else { 16 });
        let mut attempts = 0;
        while request.due_at(START) <= START + 72 * HOUR {
            let (at, outcome) = attempt(&mut request, status);
            let gap = request.due_at(START).since(START + at);
            assert!(outcome.is_none() && gap <= (at / 10).clamp(shortest, HOUR), "{status:?}: {gap:?} after {at:?}");
            attempts += 1;
        }
        assert!(attempts < 300, "{status:?}: {attempts}");
    }
}
