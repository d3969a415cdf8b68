//! Tests for gates, ordered lanes, operator resolution and redrive.

use forebay_core::model::destination_lane::{Gate, Ordering};
use forebay_core::model::message::TooLate;
use forebay_store::{CancelOutcome, GateChange, GateOrigin, RedriveOutcome, Resolution, ResolveOutcome};

use super::*;

impl Harness {
    pub(super) async fn set_gate(&self, destination: &str, tenant: Option<&str>, gate: Gate) {
        let change = GateChange {
            destination: destination.parse().unwrap(),
            tenant: tenant.map(|tenant| tenant.parse().unwrap()),
            gate,
            reason: None,
            origin: GateOrigin::Operator,
            now: self.now(),
        };
        self.store.destinations().set_gate(change).await.unwrap();
    }

    /// Sends probe messages until one is not delivered, which shows that the shard has applied the gate.
    async fn wait_until_blocked(&mut self, destination: &str) {
        loop {
            let probe = self.emit_one(destination, self.now()).await;
            let barrier = self.emit_one("ok", self.now()).await;
            let first = self.receiver.next().await;
            if first == barrier && self.entry(probe).await.attempt == 0 {
                assert_eq!(self.store.messages().cancel(probe, self.now()).await.unwrap(), CancelOutcome::Cancelled);
                return;
            }
            let second = self.receiver.next().await;
            assert!([first, second] == [probe, barrier] || [second, first] == [probe, barrier]);
        }
    }

    pub(super) fn ordered(&self, key: &str, destination: &str) -> NewMessage {
        NewMessage { ordering_key: Some(key.to_owned()), ..self.message(destination, self.now()) }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_backlog_survives_restart_and_drains_on_resume() {
    let mut harness = Harness::new().await;
    harness.add_destination("sink", "ok", |_| {});
    let host = harness.start().await;
    harness.set_gate("sink", None, Gate::Paused).await;
    harness.wait_until_blocked("sink").await;
    let mut ids = harness.emit((0..550).map(|_| harness.message("sink", harness.now())).collect()).await;
    harness.barrier().await;
    host.stop().await;
    let host = harness.start().await;
    harness.barrier().await;
    assert_eq!(harness.entry(ids[0]).await.attempt, 0, "pause should survive the restart");
    harness.set_gate("sink", None, Gate::Open).await;
    ids.sort();
    assert_eq!(harness.receiver.next_sorted(550).await, ids);
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_gate_blocks_only_its_tenant() {
    let mut harness = Harness::new().await;
    harness.add_destination("sink", "ok", |_| {});
    let host = harness.start().await;
    harness.set_gate("sink", Some("umbrella"), Gate::Closed).await;
    let id = harness.emit_one("sink", harness.now()).await;
    assert_eq!(harness.receiver.next().await, id);
    let tenant = harness.entry(id).await.tenant;
    harness.set_gate("sink", Some(tenant.as_str()), Gate::Closed).await;
    harness.wait_until_blocked("sink").await;
    let ids = harness.emit((0..10).map(|_| harness.message("sink", harness.now())).collect()).await;
    harness.barrier().await;
    for id in &ids {
        assert_eq!(harness.entry(*id).await.state, MessageState::Scheduled);
    }
    harness.set_gate("sink", Some(tenant.as_str()), Gate::Open).await;
    assert_eq!(harness.receiver.next_sorted(10).await, ids);
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn message_expires_in_paused_lane() {
    let mut harness = Harness::new().await;
    harness.add_destination("sink", "ok", |_| {});
    let host = harness.start().await;
    harness.set_gate("sink", None, Gate::Paused).await;
    harness.wait_until_blocked("sink").await;
    let message = NewMessage { expire_at: Some(harness.now() + SECOND), ..harness.message("sink", harness.now()) };
    let id = harness.emit(vec![message]).await[0];
    harness.barrier().await;
    assert_eq!(harness.entry(id).await.state, MessageState::Scheduled);
    host.advance(2 * SECOND);
    harness.wait_for_state(id, MessageState::Expired).await;
    harness.set_gate("sink", None, Gate::Open).await;
    harness.barrier().await;
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ordered_lane_keeps_order_across_failures_and_restart() {
    const MESSAGES_PER_KEY: usize = 20;
    let mut harness = Harness::new().await;
    harness.add_destination("ordered", "fail", |destination| destination.ordering = Ordering::Hashed { domains: 4 });
    let host = harness.start().await;
    let messages: Vec<NewMessage> =
        (0..3 * MESSAGES_PER_KEY).map(|number| harness.ordered(&format!("key-{}", number % 3), "ordered")).collect();
    let keys: Vec<_> = messages.iter().map(|message| (message.id, message.ordering_key.clone())).collect();
    let ids = harness.emit(messages).await;
    harness.wait_for_state(ids[0], MessageState::RetryWait).await;
    harness.barrier().await;
    let attempted = harness.store.messages().entries(&ids).await.unwrap().into_iter().filter(|entry| entry.attempt > 0);
    assert!(attempted.count() <= 3, "only the head of each key should be attempted");
    host.stop().await;
    harness.receiver.recover();
    let host = harness.start().await;
    let mut arrived = Vec::new();
    while arrived.len() < ids.len() {
        host.advance(SECOND);
        env::sleep(Duration::from_millis(2)).await;
        while let Ok((id, _)) = harness.receiver.received.try_recv() {
            arrived.push(id);
        }
    }
    for key in 0..3 {
        let has_key = |id: &&MessageId| keys.contains(&(**id, Some(format!("key-{key}"))));
        let sent: Vec<_> = arrived.iter().filter(has_key).collect();
        assert_eq!(sent, ids.iter().filter(has_key).collect::<Vec<_>>());
    }
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn uncertain_head_blocks_lane_until_resolved() {
    let mut harness = Harness::new().await;
    harness.add_destination("ordered", "drop", |destination| {
        destination.ordering = Ordering::Exact;
        destination.uncertain = UncertainPolicy::Hold;
    });
    let host = harness.start().await;
    let ids = harness.emit(vec![harness.ordered("a", "ordered"), harness.ordered("a", "ordered")]).await;
    let other = harness.emit_one("ok", harness.now()).await;
    assert_eq!(harness.receiver.next().await, other);
    harness.wait_for_state(ids[0], MessageState::Uncertain).await;
    host.stop().await;
    // The successor must stay blocked after a restart and an index rebuild.
    std::fs::remove_dir_all(harness.fixture.directory.path().join("timeline")).unwrap();
    harness.receiver.recover();
    let host = harness.start().await;
    harness.barrier().await;
    assert_eq!(harness.entry(ids[1]).await.attempt, 0);
    let (_, lanes) = host.timeline.inspect().await.remove(0);
    let lane = lanes.iter().find(|lane| lane.destination.as_str() == "ordered").unwrap();
    assert_eq!(
        (lane.blocked_by, lane.eligible_from, lane.pending),
        (Some(forebay_core::lanes::BlockReason::OrderingHead), None, 2)
    );
    let resolved = harness.store.messages().resolve(ids[0], Resolution::Retry, harness.now()).await.unwrap();
    assert_eq!(resolved, ResolveOutcome::Resolved);
    assert_eq!([harness.receiver.next().await, harness.receiver.next().await], [ids[0], ids[1]]);
    let resolved = harness.store.messages().resolve(ids[0], Resolution::Dead, harness.now()).await.unwrap();
    assert!(matches!(resolved, ResolveOutcome::NotUncertain(_)));
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rebuild_keeps_order_when_head_is_last_in_feed() {
    // Enough rows between the two messages to exceed the feed's read-ahead.
    const FILLER_MESSAGES: usize = 4_000;
    let mut harness = Harness::new().await;
    harness.add_destination("ordered", "drop", |destination| {
        destination.ordering = Ordering::Exact;
        destination.uncertain = UncertainPolicy::Hold;
    });
    let host = harness.start().await;
    let ids = harness.emit(vec![harness.ordered("a", "ordered"), harness.ordered("a", "ordered")]).await;
    harness.wait_for_state(ids[0], MessageState::Uncertain).await;
    host.stop().await;
    std::fs::remove_dir_all(harness.fixture.directory.path().join("timeline")).unwrap();
    let later = harness.now() + 3_600 * SECOND;
    for _ in 0..FILLER_MESSAGES / 500 {
        harness.emit((0..500).map(|_| harness.message("ok", later)).collect()).await;
    }
    // Resolving moves the head to the end of the feed, but keeps its queue position.
    assert_eq!(
        harness.store.messages().resolve(ids[0], Resolution::Retry, harness.now()).await.unwrap(),
        ResolveOutcome::Resolved
    );
    harness.receiver.recover();
    let host = harness.start().await;
    assert_eq!([harness.receiver.next().await, harness.receiver.next().await], [ids[0], ids[1]]);
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn possibly_delivered_message_can_be_resolved_not_cancelled() {
    let mut harness = Harness::new().await;
    harness.add_destination("drops", "drop", |destination| destination.retry.initial = 60 * SECOND);
    let host = harness.start().await;
    let ids = harness.emit((0..3).map(|_| harness.message("drops", harness.now())).collect()).await;
    for id in &ids {
        harness.wait_for_state(*id, MessageState::RetryWait).await;
        let too_late = TooLate::MayHaveArrived(MessageState::RetryWait);
        assert_eq!(
            harness.store.messages().cancel(*id, harness.now()).await.unwrap(),
            CancelOutcome::TooLate(too_late)
        );
    }
    harness.receiver.recover();
    for (id, resolution) in ids.iter().zip([Resolution::Published, Resolution::Dead, Resolution::Retry]) {
        assert_eq!(
            harness.store.messages().resolve(*id, resolution, harness.now()).await.unwrap(),
            ResolveOutcome::Resolved
        );
    }
    harness.wait_for_state(ids[2], MessageState::Published).await;
    assert_eq!(harness.receiver.next().await, ids[2]);
    assert!(harness.now() < START + 30 * SECOND, "retry should not wait for its backoff");
    host.advance(120 * SECOND);
    host.wait_until_active().await;
    harness.barrier().await;
    for (id, state) in [(ids[0], MessageState::Published), (ids[1], MessageState::Dead)] {
        let entry = harness.entry(id).await;
        assert_eq!((entry.state, entry.attempt), (state, 1), "resolved message should not be retried");
    }
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn redriven_message_is_sent_in_new_generation() {
    let mut harness = Harness::new().await;
    harness.add_destination("fails", "fail", |destination| destination.retry.failures_max = 1);
    let host = harness.start().await;
    let id = harness.emit_one("fails", harness.now()).await;
    harness.wait_for_state(id, MessageState::Dead).await;
    harness.receiver.recover();
    assert_eq!(
        harness.store.messages().redrive(vec![id], harness.now()).await.unwrap(),
        [RedriveOutcome::Redriven { generation: 2 }]
    );
    assert_eq!(harness.receiver.next().await, id);
    host.stop().await;
}
