//! Tests of outages and poison messages, with default destination settings.
//!
//! A *poison message* is one that its destination always fails, so a series of them looks like an outage.
//!
//! The parent module's `Harness` has a real store and a loopback receiver, and starts the timeline under test.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use forebay_platform::outbound::testing::{Sink, SinkResponse};

use super::*;

impl Harness {
    /// Adds a destination with default settings that replies with `failure` while `is_down` is set.
    async fn add_flaky(&mut self, name: &str, failure: SinkResponse, is_down: &Arc<AtomicBool>) -> Sink {
        let is_down = Arc::clone(is_down);
        let sink =
            Sink::start(move |_| if is_down.load(SeqCst) { failure.clone() } else { SinkResponse::status(200) }).await;
        let url = format!("http://{}/", sink.address).parse().unwrap();
        self.destinations.insert(Destination::new(name.parse().unwrap(), url));
        sink
    }

    /// Advances the clock in small steps until all messages satisfy `condition`. Panics if one of them dies.
    async fn run_until(&self, host: &TestHost, ids: &[MessageId], condition: impl Fn(&MessageEntry) -> bool) {
        wait_until(async || {
            let entries = self.store.messages().entries(ids).await.unwrap();
            assert!(entries.iter().all(|entry| entry.state != MessageState::Dead), "{entries:?}");
            if entries.iter().all(|entry| entry.state != MessageState::Publishing) {
                host.advance(SECOND / 2);
            }
            entries.iter().all(&condition)
        })
        .await;
    }

    /// Skips `duration` and waits until every message that became due has failed again.
    async fn fail_after(&self, host: &TestHost, ids: &[MessageId], duration: Duration) {
        host.advance(duration);
        let now = self.now();
        self.run_until(host, ids, |entry| entry.state == MessageState::RetryWait && entry.eligible_at > now).await;
    }
}

// LAN-5
#[tokio::test(flavor = "multi_thread")]
async fn two_seconds_of_404_cost_no_message() {
    let mut harness = Harness::new().await;
    let is_down = Arc::new(AtomicBool::new(true));
    let mut sink = harness.add_flaky("flaky", SinkResponse::status(404), &is_down).await;
    let host = harness.start().await;
    let ids = harness.emit((0..100).map(|_| harness.message("flaky", harness.now())).collect()).await;
    sink.next().await;
    let end = harness.now() + 2 * SECOND;
    harness.run_until(&host, &ids, |_| harness.now() >= end).await;
    is_down.store(false, SeqCst);
    harness.run_until(&host, &ids, |entry| entry.state == MessageState::Published).await;
    host.stop().await;
}

// LAN-3
#[tokio::test(flavor = "multi_thread")]
async fn retries_of_poison_messages_leave_the_circuit_closed() {
    let mut harness = Harness::new().await;
    harness.add_destination("picky", "reject", |destination| destination.retry.max = SECOND);
    let host = harness.start().await;
    let ids = harness.emit((0..5).map(|_| harness.message("picky", harness.now())).collect()).await;
    for attempt in 1..=5 {
        // The clock stands still meanwhile, so an open circuit would block the round.
        let has_failed = |entry: &MessageEntry| (entry.state, entry.attempt) == (MessageState::RetryWait, attempt);
        wait_until(async || harness.store.messages().entries(&ids).await.unwrap().iter().all(has_failed)).await;
        host.advance(SECOND + SECOND / 4);
    }
    host.stop().await;
}

mod extended {
    use super::*;

    // LAN-5
    #[tokio::test(flavor = "multi_thread")]
    async fn outage_of_72_hours_costs_no_message() {
        let mut harness = Harness::new().await;
        let is_down = Arc::new(AtomicBool::new(true));
        let (mut sinks, mut ids) = (Vec::new(), Vec::new());
        for failure in [301, 401, 404, 429, 500, 503].map(SinkResponse::status).into_iter().chain([SinkResponse::Close])
        {
            // One message per destination is the worst case: it is every probe of the circuit.
            let name = format!("flaky-{}", sinks.len());
            sinks.push(harness.add_flaky(&name, failure, &is_down).await);
            ids.push(harness.emit_one(&name, START).await);
        }
        let host = harness.start().await;
        while harness.now() < START + 72 * 3_600 * SECOND {
            harness.fail_after(&host, &ids, harness.now().since(START).min(1_800 * SECOND)).await;
        }
        assert!(sinks.iter().all(|sink| sink.received.len() >= 72), "expected at least one attempt per hour");
        is_down.store(false, SeqCst);
        host.advance(3_600 * SECOND);
        harness.run_until(&host, &ids, |entry| entry.state == MessageState::Published).await;
        host.stop().await;
    }
}
