//! Validation of the messages received by a sink.

use std::collections::BTreeMap;

use forebay_testkit::deployment::DESTINATION_SECRET;
use forebay_testkit::receiver::ReceivedRequest;
use forebay_testkit::sink::Sink;

/// Returns all received requests, grouped by `webhook-id`.
///
/// # Panics
///
/// If a signature is invalid, or if two attempts of the same message have different bodies.
pub(crate) fn messages(sink: &Sink) -> BTreeMap<String, Vec<ReceivedRequest>> {
    let mut messages: BTreeMap<String, Vec<ReceivedRequest>> = BTreeMap::new();
    for received in sink.received() {
        assert!(received.is_signed_with(DESTINATION_SECRET), "{} has an invalid signature", received.id);
        let attempts = messages.entry(received.id.clone()).or_default();
        assert!(attempts.iter().all(|attempt| attempt.body == received.body), "body of {} changed", received.id);
        attempts.push(received);
    }
    messages
}
