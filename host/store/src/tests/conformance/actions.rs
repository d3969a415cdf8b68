//! Tests that a due action is handed off exactly once.
//!
//! An action's handoff creates the WorkItem that runs the timer's flow.

use forebay_core::model::message::{AfterAttempt, NewMessage, TooLate};

use super::publishing::{acquire, admit, record};
use super::*;

const NOW: Timestamp = START;
const APPLY: [WorkType; 1] = [WorkType::WorkflowActionApply];

/// Stores an action and acquires its shard.
async fn emit_action(fixture: &Fixture, action: NewMessage) -> (MessageId, ShardLease) {
    let (id, shard) = (action.id, fixture.store.shard_of(&tenant(), &action.destination));
    fixture.emit(vec![action]).await;
    (id, acquire(fixture, shard.0).await)
}

/// Hands off a new action. Returns the IDs of the action and its WorkItem.
async fn hand_off_action(fixture: &Fixture) -> (MessageId, WorkItemId) {
    let (id, lease) = emit_action(fixture, fixture.action("remind", NOW)).await;
    assert_eq!(admit(fixture, lease, id, 1).await, Admission::Admitted { attempt: 1 });
    assert!(record(fixture, lease, id, 1, AfterAttempt::HandedOff).await);
    let action = fixture.store.queries().message(id).await.unwrap().unwrap().detail.action.unwrap();
    (id, action.run.unwrap())
}

async fn claim_actions(fixture: &Fixture) -> Vec<ClaimedWorkItem> {
    fixture.store.leases().claim(ClaimRequest { work_types: APPLY.to_vec(), ..fixture.claim_request(8) }).await.unwrap()
}

#[apply(all_engines)]
#[tokio::test]
async fn action_is_handed_off_once_as_its_own_work_type() {
    let fixture = start().await;
    let (id, lease) = emit_action(&fixture, fixture.action("remind", NOW)).await;
    assert_eq!(admit(&fixture, lease, id, 1).await, Admission::Admitted { attempt: 1 });
    assert!(claim_actions(&fixture).await.is_empty(), "admission alone must not create work");
    assert!(record(&fixture, lease, id, 1, AfterAttempt::HandedOff).await);
    assert!(!record(&fixture, lease, id, 1, AfterAttempt::HandedOff).await, "already handed off");
    assert_eq!(
        fixture.store.messages().cancel(id, NOW).await.unwrap(),
        CancelOutcome::TooLate(TooLate::NotPending(MessageState::HandedOff))
    );
    let rescheduled = fixture.store.messages().reschedule(id, NOW).await.unwrap();
    assert_eq!(rescheduled, RescheduleOutcome::TooLate(TooLate::NotPending(MessageState::HandedOff)));
    assert_eq!(
        fixture.store.messages().redrive(vec![id], NOW).await.unwrap(),
        [RedriveOutcome::NotDead(MessageState::HandedOff)]
    );

    assert!(fixture.claim(8).await.is_empty(), "event claims must not return actions");
    assert_eq!(fixture.store.queries().peek(&fixture.peek_request()).await.unwrap().items, []);
    let claimed = claim_actions(&fixture).await;
    let [item] = &claimed[..] else { panic!("{claimed:?}") };
    assert_eq!((item.work_type, item.generation), (WorkType::WorkflowActionApply, crate::testing::GENERATION));
    let detail = fixture.store.queries().message(id).await.unwrap().unwrap().detail;
    assert_eq!(detail.summary.finished_at, Some(NOW));
    let action = detail.action.unwrap();
    assert_eq!((action.name.as_str(), action.pack, action.run), ("remind", pack(), Some(item.id)));
    let input = &fixture.store.messages().load_actions(&[item.id]).await.unwrap()[&item.id];
    assert_eq!((input.id, input.name.as_str(), input.body.as_ref(), input.due_at), (id, "remind", &b"{}"[..], NOW));
    assert!(fixture.store.messages().action_sizes(&[item.id]).await.unwrap()[&item.id] > 0);
    let event = fixture.store.queries().event(item.event_id).await.unwrap().unwrap();
    assert_eq!(event.work_items.iter().map(|item| item.action).collect::<Vec<_>>(), [None, Some(id)]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn stale_lease_or_attempt_cannot_hand_off() {
    let fixture = start().await;
    let (id, lease) = emit_action(&fixture, fixture.action("remind", NOW)).await;
    assert!(!record(&fixture, lease, id, 0, AfterAttempt::HandedOff).await, "not admitted yet");
    admit(&fixture, lease, id, 1).await;
    assert!(!record(&fixture, lease, id, 2, AfterAttempt::HandedOff).await, "wrong attempt");
    fixture.advance(LEASE + LEASE);
    let next = acquire(&fixture, lease.shard.0).await;
    // The new owner can safely recover the attempt: the action was admitted but not handed off.
    assert!(record(&fixture, lease, id, 1, AfterAttempt::RetryAt(fixture.now())).await);
    assert_eq!(admit(&fixture, next, id, 1).await, Admission::Admitted { attempt: 2 });
    for attempt in [1, 2] {
        assert!(!record(&fixture, lease, id, attempt, AfterAttempt::HandedOff).await, "stale shard lease");
    }
    assert!(claim_actions(&fixture).await.is_empty());
    assert!(record(&fixture, next, id, 2, AfterAttempt::HandedOff).await);
    assert_eq!(claim_actions(&fixture).await.len(), 1);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn duplicate_action_is_not_stored() {
    let fixture = start().await;
    let first = fixture.action("remind", NOW);
    let second = NewMessage { due_at: NOW + LEASE, ..first.clone() };
    fixture.emit(vec![first.clone()]).await;
    fixture.emit(vec![second.clone(), second]).await;
    let stored = fixture.store.messages().entries(&[first.id]).await.unwrap();
    assert_eq!(stored.iter().map(|entry| entry.due_at).collect::<Vec<_>>(), [NOW]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn dead_action_is_listed_and_replayed_once() {
    let fixture = start().await;
    let (id, work_item) = hand_off_action(&fixture).await;
    let item = claim_actions(&fixture).await.remove(0);
    assert_eq!(item.id, work_item);
    let dead = Disposition::Dead { failure: failure(), leaves_lane: true, changes: None };
    assert_eq!(fixture.finish(&item, dead).await, FinishOutcome::Applied);
    let filter = EventFilter { status: Some(RunStatus::Failed), ..EventFilter::default() };
    let listed = fixture.store.queries().list_events(&filter, PageRequest { after: None, limit: 10 }).await.unwrap();
    assert_eq!(listed.items.iter().map(|event| event.id).collect::<Vec<_>>(), [item.event_id]);

    let child = fixture.replay_first(work_item).await;
    assert_eq!(fixture.replay(work_item).await, ReplayOutcome::AlreadyReplayed(child));
    let claimed = claim_actions(&fixture).await;
    assert_eq!(claimed.iter().map(|item| item.id).collect::<Vec<_>>(), [child]);
    assert_eq!(fixture.store.messages().load_actions(&[child]).await.unwrap()[&child].id, id);
    let message = fixture.store.queries().message(id).await.unwrap().unwrap();
    assert_eq!(message.detail.action.unwrap().run, Some(work_item), "the action still points to the original item");
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn pending_action_pins_its_generation() {
    let fixture = start().await;
    let shard = fixture.store.shard_of(&tenant(), &fixture.action("later", NOW).destination);
    let (moved, cancelled) = (fixture.action("later", NOW + LEASE), fixture.action("later", NOW + LEASE));
    fixture.emit(vec![moved.clone(), cancelled.clone()]).await;
    let second = fixture.install(2).await.number;
    let serving = async || {
        let serving = fixture.store.packs().serving_generations().await.unwrap();
        serving.iter().map(|serving| serving.number.0).collect::<Vec<_>>()
    };
    assert_eq!(serving().await, [1, 2], "pending actions keep generation 1 serving");
    let statuses = fixture.store.packs().list_generations(None).await.unwrap();
    assert_eq!(statuses.iter().map(|status| status.actions).collect::<Vec<_>>(), [0, 2]);

    let first = crate::testing::GENERATION;
    fixture.store.messages().cancel(cancelled.id, NOW).await.unwrap();
    let drained =
        fixture.store.work().drain_generation(&pack(), first, DrainTarget::Generation(second), NOW).await.unwrap();
    assert_eq!((drained.rows, drained.remaining), (1, 0));
    assert_eq!(serving().await, [2]);
    let lease = acquire(&fixture, shard.0).await;
    admit(&fixture, lease, moved.id, 1).await;
    assert!(record(&fixture, lease, moved.id, 1, AfterAttempt::HandedOff).await);
    assert!(claim_actions(&fixture).await.is_empty(), "the action moved to generation 2");
    let request = ClaimRequest { generations: vec![second], work_types: APPLY.to_vec(), ..fixture.claim_request(8) };
    assert_eq!(fixture.store.leases().claim(request).await.unwrap().len(), 1);

    let dead_lettered = fixture.action("later", NOW + LEASE);
    fixture.emit(vec![dead_lettered.clone()]).await;
    let drained = fixture.store.work().drain_generation(&pack(), first, DrainTarget::DeadLetter, NOW).await.unwrap();
    assert_eq!((drained.rows, drained.remaining), (1, 0));
    assert_eq!(fixture.message_state(dead_lettered.id).await, MessageState::Dead);
    fixture.store.messages().redrive(vec![dead_lettered.id], NOW).await.unwrap();
    let redriven = fixture.store.queries().message(dead_lettered.id).await.unwrap().unwrap().entry;
    assert_eq!((redriven.state, redriven.due_at), (MessageState::Scheduled, NOW + LEASE));
    fixture.assert_counters_match().await;
}
