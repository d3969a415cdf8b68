//! Crashes the shard actor before and after each index write of a fixed workload.

use forebay_store::CancelOutcome;

use super::*;
use crate::tests::failpoint::{self, WritePhase};

/// Upper bound on the workload's index writes.
const BATCHES_MAX: usize = 64;

struct Workload {
    /// Messages to be delivered. The last two share an ordered lane.
    sent: [MessageId; 4],
    cancelled: MessageId,
    expired: MessageId,
}

/// Emits immediate, delayed, cancelled, ordered and expiring messages. The actor may crash at any point.
async fn schedule(harness: &Harness) -> Workload {
    let later = harness.now() + 2 * SECOND;
    let due_now = harness.emit_one("ok", harness.now()).await;
    let due_later = harness.emit_one("ok", later).await;
    let cancelled = harness.emit_one("ok", later).await;
    let ordered = |key: &str| NewMessage { ordering_key: Some(key.to_owned()), ..harness.message("ordered", later) };
    let ordered_ids = harness.emit(vec![ordered("one"), ordered("one")]).await;
    let expiring = NewMessage { expire_at: Some(later), ..harness.message("ok", later) };
    let expired = harness.emit(vec![expiring]).await[0];
    assert_eq!(harness.store.messages().cancel(cancelled, harness.now()).await.unwrap(), CancelOutcome::Cancelled);
    Workload { sent: [due_now, due_later, ordered_ids[0], ordered_ids[1]], cancelled, expired }
}

async fn wait_until_terminal(harness: &Harness, host: &TestHost, workload: &Workload) {
    wait_until(async || {
        host.advance(SECOND / 10);
        env::sleep(Duration::from_millis(2)).await;
        let mut ids = workload.sent.to_vec();
        ids.extend([workload.cancelled, workload.expired]);
        harness.store.messages().entries(&ids).await.unwrap().iter().all(|entry| entry.state.is_terminal())
    })
    .await;
}

/// Runs the workload with a failpoint armed and verifies recovery. Returns `true` if it triggered.
async fn run_with_crash(batches: usize, phase: WritePhase) -> bool {
    let mut harness = Harness::new().await;
    harness.add_destination("ordered", "ok", |destination| destination.ordering = Ordering::Exact);
    let path = harness.fixture.directory.path().join("timeline").join("shard-00000");
    failpoint::arm_crash(&path, batches, phase);
    let host = harness.start_with("timeline", Arc::clone(&harness.clock), 16).await;
    let workload = schedule(&harness).await;
    tokio::select! {
        () = wait_until_terminal(&harness, &host, &workload) => {}
        () = host.timeline.stopped() => {}
    }
    host.stop().await;
    // Check only after stopping, because the failpoint can also trigger during shutdown.
    let crashed = !failpoint::disarm(&path);

    harness.clock.advance(2 * LEASE);
    let successor = harness.start().await;
    wait_until_terminal(&harness, &successor, &workload).await;
    let context = format!("{phase:?} batch {batches}");
    for id in workload.sent {
        let entry = harness.entry(id).await;
        assert_eq!((entry.state, entry.attempt), (MessageState::Published, 1), "{context}");
    }
    assert_eq!(harness.entry(workload.cancelled).await.state, MessageState::Cancelled, "{context}");
    assert_eq!(harness.entry(workload.expired).await.state, MessageState::Expired, "{context}");
    let mut arrived = Vec::new();
    while let Ok((id, _)) = harness.receiver.received.try_recv() {
        arrived.push(id);
    }
    let position = |id| arrived.iter().position(|arrived| *arrived == id).unwrap_or_else(|| panic!("{context}: lost"));
    assert!(position(workload.sent[2]) < position(workload.sent[3]), "{context}: ordered lane was reordered");
    arrived.sort_unstable();
    let mut sent = workload.sent;
    sent.sort_unstable();
    assert_eq!(arrived, sent, "{context}: expected exactly-once delivery");
    successor.stop().await;
    crashed
}

mod slow {
    use super::*;

    /// The publisher survives the crash, so every attempt has an outcome. See `recovery` for those without one.
    #[tokio::test(flavor = "multi_thread")]
    async fn crash_at_any_batch_causes_no_loss_or_duplicate() {
        for phase in [WritePhase::Before, WritePhase::After] {
            let mut batches = 0;
            while run_with_crash(batches, phase).await {
                batches += 1;
                assert!(batches < BATCHES_MAX, "workload exceeded the batch limit");
            }
            assert!(batches >= 5, "only {batches} crash points were tested");
        }
    }
}
