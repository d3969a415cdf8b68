//! Tests of the reason that the timeline reports for not sending a queued message, such as a full lane, and of which
//! reason wins when several apply.

use forebay_core::lanes::BlockReason;
use forebay_core::model::destination_lane::{Gate, Ordering};

use super::*;

impl Harness {
    async fn block_reason(&self, host: &TestHost, id: MessageId) -> BlockReason {
        let entry = self.entry(id).await;
        host.timeline.block_reason(forebay_store::ShardId(0), entry).await.unwrap()
    }

    async fn wait_for_reason(&self, host: &TestHost, id: MessageId, reason: BlockReason) {
        wait_until(async || self.block_reason(host, id).await == reason).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_message_reports_block_reason() {
    let mut harness = Harness::new().await;
    harness.add_destination("narrow", "hold", |destination| destination.limits.messages = 1);
    harness.add_destination("busy", "busy", |destination| destination.limits.messages = 1);
    harness.add_destination("ordered", "fail", |destination| destination.ordering = Ordering::Exact);
    let host = harness.start().await;
    let full = harness.emit((0..2).map(|_| harness.message("narrow", harness.now())).collect()).await;
    harness.wait_for_reason(&host, full[1], BlockReason::LaneFull).await;
    let throttled = harness.emit((0..2).map(|_| harness.message("busy", harness.now())).collect()).await;
    harness.wait_for_reason(&host, throttled[1], BlockReason::Throttled).await;
    let unknown = harness.emit_one("unknown", harness.now()).await;
    harness.wait_for_reason(&host, unknown, BlockReason::Capability).await;
    let ordered =
        |key: &str| NewMessage { ordering_key: Some(key.to_owned()), ..harness.message("ordered", harness.now()) };
    let ordered_ids = harness.emit(vec![ordered("a"), ordered("a")]).await;
    harness.wait_for_state(ordered_ids[0], MessageState::RetryWait).await;
    harness.wait_for_reason(&host, ordered_ids[0], BlockReason::RetryBackoff).await;
    harness.wait_for_reason(&host, ordered_ids[1], BlockReason::OrderingHead).await;
    let failing = harness.emit((0..40).map(|_| harness.message("fail", harness.now())).collect()).await;
    let untried = failing[39];
    harness.wait_for_reason(&host, untried, BlockReason::CircuitOpen).await;
    harness.set_gate("fail", None, Gate::Paused).await;
    harness.wait_for_reason(&host, untried, BlockReason::LanePaused).await;
    harness.set_gate("fail", Some("acme"), Gate::Closed).await;
    harness.set_gate("fail", None, Gate::Closed).await;
    harness.wait_for_reason(&host, untried, BlockReason::LaneClosed).await;

    let (shard, lanes) = host.timeline.inspect().await.remove(0);
    assert_eq!((shard.shard.0, shard.lag, shard.blocked_by), (0, 0, None));
    assert!(shard.pending >= 40 && shard.applied > 0 && shard.lanes == lanes.len() as u64);
    let lane_to = |name: &str| lanes.iter().find(|lane| lane.destination.as_str() == name).unwrap();
    assert_eq!((lane_to("fail").gate, lane_to("fail").circuit.as_str()), (Gate::Closed, "open"));
    assert_eq!((lane_to("narrow").in_flight_messages, lane_to("narrow").pending), (1, 1));
    assert_eq!(lane_to("narrow").blocked_by, Some(BlockReason::LaneFull));
    assert!(lane_to("ordered").lane.ends_with("/ordered:a"));
    harness.receiver.release();
    host.stop().await;
}
