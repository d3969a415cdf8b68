//! Tests that actions are handed off exactly once, when due.
//!
//! An action's handoff queues the run of the timer's flow.

use forebay_core::model::destination_lane::Gate;
use forebay_core::model::message::TooLate;
use forebay_store::{Admission, AdmissionRequest, CancelOutcome};

use super::*;

impl Harness {
    /// Returns the number of WorkItems created for an action.
    async fn work_items(&self, id: MessageId) -> usize {
        let event = self.store.queries().event(self.entry(id).await.event_id.unwrap()).await.unwrap().unwrap();
        event.work_items.iter().filter(|item| item.action == Some(id)).count()
    }

    /// Advances the clock until the action is handed off.
    async fn wait_for_handoff(&self, host: &TestHost, id: MessageId) {
        wait_until(async || {
            host.advance(SECOND / 10);
            env::sleep(Duration::from_millis(5)).await;
            self.entry(id).await.state == MessageState::HandedOff
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn action_is_handed_off_when_due_unless_paused() {
    let mut harness = Harness::new().await;
    let host = harness.start().await;
    let later = harness.now() + 60 * SECOND;
    let (immediate, delayed) = (harness.fixture.action("now", harness.now()), harness.fixture.action("then", later));
    let (immediate_id, delayed_id) = (immediate.id, delayed.id);
    harness.emit(vec![immediate, delayed]).await;
    harness.wait_for_handoff(&host, immediate_id).await;
    assert_eq!((harness.work_items(immediate_id).await, harness.work_items(delayed_id).await), (1, 0));
    harness.set_gate("timer:github", None, Gate::Paused).await;
    host.wait_for_lanes("timer:github", |lane| lane.gate == Gate::Paused).await;
    host.advance(61 * SECOND);
    host.wait_until_active().await;
    harness.barrier().await;
    assert_eq!(
        (harness.entry(delayed_id).await.attempt, harness.work_items(delayed_id).await),
        (0, 0),
        "lane is paused"
    );
    harness.set_gate("timer:github", None, Gate::Open).await;
    harness.wait_for_handoff(&host, delayed_id).await;
    assert_eq!(harness.work_items(delayed_id).await, 1);
    let cancelled = harness.store.messages().cancel(delayed_id, harness.now()).await.unwrap();
    assert_eq!(cancelled, CancelOutcome::TooLate(TooLate::NotPending(MessageState::HandedOff)));
    host.stop().await;
}

/// An action is never uncertain, regardless of destination policies.
#[tokio::test(flavor = "multi_thread")]
async fn action_is_handed_off_once_after_owner_crash() {
    let harness = Harness::new().await;
    let action = harness.fixture.action("remind", harness.now());
    let id = action.id;
    harness.emit(vec![action]).await;
    let crashed_lease = harness
        .store
        .shards()
        .acquire(ShardId(0), harness.fixture.host_id(), LEASE, harness.now())
        .await
        .unwrap()
        .unwrap();
    let request = AdmissionRequest { id, generation: 1 };
    let admitted = harness.store.messages().admit(crashed_lease, vec![request], harness.now()).await.unwrap();
    assert_eq!(admitted, [Admission::Admitted { attempt: 1 }]);
    let host = harness.start().await;
    harness.wait_for_handoff(&host, id).await;
    assert_eq!((harness.entry(id).await.attempt, harness.work_items(id).await), (2, 1));
    host.stop().await;
    // A rebuilt index must not repeat the handoff.
    let host = harness.start_with("rebuilt", Arc::clone(&harness.clock), 1_024).await;
    host.wait_until_active().await;
    assert_eq!((harness.entry(id).await.attempt, harness.work_items(id).await), (2, 1));
    host.stop().await;
}
