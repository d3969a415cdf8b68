//! Tests that a message with an uncertain attempt keeps blocking its ordered lane after its expiry time, even if the
//! shard's index is restored from a copy that predates the attempt.

use forebay_api::RestoredFrom;
use forebay_core::lanes::BlockReason;
use forebay_core::model::message::Resolution;

use super::checkpoints::{SHARD, create_checkpoint, index_path, view};
use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn uncertain_head_blocks_lane_past_expiry_in_stale_index() {
    let mut harness = Harness::new().await;
    harness.add_destination("ordered", "ok", |destination| {
        destination.ordering = Ordering::Exact;
        destination.uncertain = UncertainPolicy::Hold;
    });
    let host = harness.start().await;
    let due_at = harness.now() + 10 * SECOND;
    let ordered =
        |harness: &Harness| NewMessage { ordering_key: Some("one".to_owned()), ..harness.message("ordered", due_at) };
    let head = NewMessage { expire_at: Some(due_at + 10 * SECOND), ..ordered(&harness) };
    let ordered_ids = harness.emit(vec![head, ordered(&harness)]).await;
    harness.barrier().await;
    create_checkpoint(&host).await;
    host.stop().await;
    harness.clock.advance(15 * SECOND);
    harness.attempt_on_other_host(ordered_ids[0]).await;
    std::fs::remove_dir_all(index_path(&harness)).unwrap();
    harness.clock.advance(15 * SECOND);

    let host = harness.start().await;
    assert_eq!(view(&host).await.restored_from, RestoredFrom::Checkpoint);
    harness.barrier().await;
    let successor = harness.entry(ordered_ids[1]).await;
    assert_eq!(
        (successor.state, successor.attempt),
        (MessageState::Scheduled, 0),
        "the uncertain head should block its successor"
    );
    wait_until(async || {
        host.timeline.block_reason(SHARD, harness.entry(ordered_ids[1]).await).await == Some(BlockReason::OrderingHead)
    })
    .await;
    harness.store.messages().resolve(ordered_ids[0], Resolution::Published, harness.now()).await.unwrap();
    assert_eq!(harness.receiver.next().await, ordered_ids[1]);
    host.stop().await;
}
