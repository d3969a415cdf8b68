//! Tests of what a new session inherits from the previous one.
//!
//! It counts the attempts that are still in flight and leaves them to their sender. A destination's pause also lasts.

use super::*;
use crate::status::Repair;

impl Harness {
    /// Ends the shard's session, and waits until the next one serves.
    pub(super) async fn replace_session(&self, host: &TestHost, repair: Repair) {
        let epoch = self.store.shards().list().await.unwrap()[0].epoch;
        host.timeline.shards[0].status.request_repair(repair);
        wait_until(async || self.store.shards().list().await.unwrap()[0].epoch > epoch).await;
        host.wait_until_active().await;
    }
}

/// A shard's new owner counts inherited attempts against the order and the configured limits of their lanes.
#[tokio::test(flavor = "multi_thread")]
async fn inherited_attempts_hold_back_only_their_own_lanes() {
    let mut harness = Harness::new().await;
    harness.add_destination("ordered", "hold", |destination| destination.ordering = Ordering::Exact);
    harness.add_destination("few", "hold", |destination| destination.limits = LaneLimits::exact(2, 1 << 20));
    harness.add_destination("small", "hold", |destination| destination.limits = LaneLimits::exact(16, 3_500));
    // Six attempts without an outcome would otherwise stop all claims of this shard.
    let host = harness.start_with("timeline", Arc::clone(&harness.clock), 12).await;
    host.wait_until_active().await;
    let mut messages = Vec::new();
    for name in ["ordered", "few", "small"].repeat(4) {
        let ordering_key = Some("key".to_owned());
        messages.push(NewMessage { ordering_key, body: vec![0; 1_000].into(), ..harness.message(name, START) });
    }
    let ids = harness.emit(messages).await;
    harness.receiver.wait_for_hanging(1 + 2 + 3).await;

    for repair in [Repair::Restart, Repair::Rebuild] {
        harness.replace_session(&host, repair).await;
        harness.barrier().await;
        let entries = harness.store.messages().entries(&ids).await.unwrap();
        let open = entries.iter().filter(|entry| entry.state == MessageState::Publishing);
        assert_eq!(Vec::from_iter(open.map(|entry| entry.admitted_epoch)), [1; 6], "{repair:?}");
    }
    harness.receiver.release();
    for id in ids {
        harness.wait_for_state(id, MessageState::Published).await;
        assert_eq!(harness.entry(id).await.attempt, 1);
    }
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pause_of_a_destination_outlasts_the_session() {
    let mut harness = Harness::new().await;
    harness.add_destination("busy", "busy", |destination| destination.limits = LaneLimits::exact(1, 1 << 20));
    let host = harness.start().await;
    let id = harness.emit_one("busy", harness.now()).await;
    harness.wait_for_state(id, MessageState::RetryWait).await;
    harness.replace_session(&host, Repair::Restart).await;
    host.wait_for_lanes("busy", |lane| lane.throttled_until.is_some()).await;
    host.stop().await;
}
