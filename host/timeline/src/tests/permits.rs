//! Tests that messages without an in-flight permit stay queued, where gates, circuits and expiry still apply.

use forebay_api::LaneView;
use forebay_core::model::destination_lane::{Gate, Ordering};

use super::*;

impl Harness {
    /// Returns the total attempt count of the given messages.
    async fn attempts(&self, ids: &[MessageId]) -> u32 {
        self.store.messages().entries(ids).await.unwrap().iter().map(|entry| entry.attempt).sum()
    }
}

impl TestHost {
    pub(super) async fn wait_for_lanes(&self, destination: &str, predicate: impl Fn(&LaneView) -> bool) {
        wait_until(async || {
            let views = self.timeline.inspect().await;
            let lanes = views.iter().flat_map(|(_, lanes)| lanes);
            let matching: Vec<_> = lanes.filter(|lane| lane.destination.as_str() == destination).collect();
            !matching.is_empty() && matching.into_iter().all(&predicate)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pause_stops_messages_waiting_for_permits() {
    let mut harness = Harness::new().await;
    // A lone tenant may hold three quarters of the permits.
    harness.in_flight_max = 6;
    harness.add_destination("slow", "hold", |destination| destination.ordering = Ordering::Exact);
    let host = harness.start().await;
    let expire_at = Some(harness.now() + 5 * SECOND);
    let message = |key: u32| NewMessage { expire_at, ..harness.ordered(&key.to_string(), "slow") };
    let ids = harness.emit((0..20).map(message).collect()).await;
    harness.receiver.wait_for_hanging(4).await;
    harness.set_gate("slow", None, Gate::Paused).await;
    host.wait_for_lanes("slow", |lane| lane.gate == Gate::Paused).await;
    assert_eq!(harness.attempts(&ids).await, 4);
    harness.receiver.release();
    harness.receiver.next_sorted(4).await;
    harness.barrier().await;
    host.advance(6 * SECOND);
    let sent = harness.store.messages().entries(&ids).await.unwrap().into_iter().filter(|entry| entry.attempt > 0);
    let sent: Vec<MessageId> = sent.map(|entry| entry.id).collect();
    for id in ids.iter().filter(|id| !sent.contains(id)) {
        harness.wait_for_state(*id, MessageState::Expired).await;
    }
    harness.barrier().await;
    assert_eq!(harness.attempts(&ids).await, 4, "only messages in flight before the pause are attempted");
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn open_circuit_stops_messages_waiting_for_permits() {
    let mut harness = Harness::new().await;
    harness.in_flight_max = 11;
    harness.add_destination("fails", "fail", |destination| {
        destination.ordering = Ordering::Exact;
        destination.limits.messages = 8;
    });
    let host = harness.start().await;
    let ids = harness.emit((0..60).map(|key| harness.ordered(&key.to_string(), "fails")).collect()).await;
    host.wait_for_lanes("fails", |lane| lane.circuit == "open" && lane.in_flight_messages == 0).await;
    harness.barrier().await;
    let attempts = harness.attempts(&ids).await;
    assert!((10..=10 + 7).contains(&attempts), "{attempts}");
    host.stop().await;
}
