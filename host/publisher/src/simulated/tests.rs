//! The schedule of a step's attempts during an outage, with the default settings.

use bytes::Bytes;
use forebay_core::model::step::{StepErrorKind, StepResponse};
use http::Method;

use super::*;

const START: Timestamp = Timestamp::from_millis(1_000_000);
const HOUR: Duration = Duration::from_secs(3_600);

fn request(method: Method, repetition: Repetition) -> SimulatedRequest {
    let call = StepCall { method, ..StepCall::default() };
    let message = NewMessage::new(MessageId::from_bytes([1; 16]), "api".parse().unwrap(), "", Bytes::new(), START);
    SimulatedRequest::new(&NewMessage { step: Some(call), ..message }, repetition).unwrap()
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
        None => request.conclude(SimulatedReply::TimedOut, at + request.timeout()),
    };
    (at.since(START), decision.outcome)
}

/// After an attempt that may have been carried out, a step's request is repeated only if it is safe to repeat, or if
/// the operator has set `uncertain = "retry"`. Any other write is held.
#[test]
fn write_that_may_have_been_carried_out_is_held_unless_it_is_safe_to_repeat() {
    for status in [Some(500), Some(502), Some(504), None] {
        let mut write = request(Method::POST, Repetition::Unsafe);
        assert_eq!(attempt(&mut write, status).1, None);
        assert!(write.is_held(), "{status:?}");
        assert_eq!(write.admit(write.due_at(START)).unwrap_err().kind, StepErrorKind::Uncertain);

        let mut write = request(Method::POST, Repetition::Safe);
        for _ in 0..20 {
            assert_eq!(attempt(&mut write, status).1, None);
        }
        assert!(write.due_at(START) < START + 2 * HOUR, "{status:?}");
    }
}

#[test]
fn write_that_was_not_carried_out_is_retried() {
    let mut write = request(Method::POST, Repetition::Unsafe);
    for status in [408, 425, 429, 503, 529] {
        assert_eq!(attempt(&mut write, Some(status)).1, None);
        assert!(!write.is_held(), "{status}");
    }
    assert_eq!(attempt(&mut write, Some(201)).1.unwrap().unwrap().status, 201);
}

/// After an outage, a message is due again within a tenth of the outage or 10 s, whichever is more.
#[test]
fn retry_follows_within_a_tenth_of_the_outage_for_72_hours() {
    for status in [Some(503), Some(502), Some(429), None] {
        let mut request = request(Method::GET, Repetition::Safe);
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
