//! Suspension and resumption of flows, source state and timers.

use std::sync::LazyLock;

use forebay_api::DrainOutcome;
use forebay_core::model::connection::StorageScope;
use forebay_core::model::flow::{FlowChanges, TimerKey};
use forebay_core::model::journal::{Cursor, JournalHead, JournalUpdate, Next, Origin, RecordedInput, StepContext};
use forebay_core::model::keys::{RunKeys, digest_parts};
use forebay_core::model::message::{AfterAttempt, NewMessage};
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GuestLimits;
use forebay_core::model::reading::{RecordedReads, RunRecord};
use forebay_core::model::record::{Record, RecordId, RecordKind};
use forebay_core::model::retention::{DAY, RetentionPeriods};
use forebay_core::model::step::{StepErrorKind, StepRequest, StepResponse};

use super::publishing::{acquire, admit, outcome, record};
use super::*;
use crate::testing::GENERATION;

pub(super) const LIMITS: GuestLimits = GuestLimits::DEFAULT;
const FLOW_AGE: Duration = Duration::from_secs(1);

/// A flow that waits for a join of steps, with a successor in its lane.
struct WaitingFlow {
    item: ClaimedWorkItem,
    successor: WorkItemId,
    steps: Vec<MessageId>,
    lease: ShardLease,
}

pub(super) fn request() -> StepRequest {
    StepRequest {
        destination: Some("api".parse().unwrap()),
        method: http::Method::PUT,
        path: "/a?b".to_owned(),
        content_type: "text/plain".to_owned(),
        headers: Vec::new(),
        body: "request".into(),
        report_uncertain: true,
        options: Default::default(),
    }
}

pub(super) fn input() -> RecordedInput {
    let settings = Some(Arc::new([("a".to_owned(), "b".to_owned())].into()));
    RecordedInput { started_at: START, state: Some(Default::default()), settings }
}

pub(super) fn response() -> StepResponse {
    StepResponse::new(201, Vec::new(), "response")
}

fn source() -> RecordId {
    RecordId {
        tenant: tenant(),
        pack: pack(),
        kind: RecordKind::State,
        key: "s".to_owned(),
        scope: StorageScope::Tenant,
    }
}

pub(super) fn done_with(messages: Vec<NewMessage>, changes: FlowChanges) -> Disposition {
    Disposition::Done { note: None, ignored: false, messages, record: RunRecord::empty(), changes: changes.boxed() }
}

/// Returns a disposition that suspends `item` on one more step, and that step's message.
pub(super) async fn next_step(fixture: &Fixture, item: &ClaimedWorkItem) -> (Disposition, MessageId) {
    let mut cursor = Cursor::new(Origin::Own, fixture.store.journals().head(item.id).await.unwrap().steps, START);
    loop {
        cursor.start(&request().into(), &LIMITS).unwrap();
        if cursor.unsent().next().is_some() {
            break;
        }
        assert!(matches!(cursor.next(&LIMITS, None, fixture.now()), Next::Completion(_)));
    }
    let (update, messages) = cursor.suspension(context(fixture, item.id));
    let id = messages[0].id;
    (wait(None, update, messages), id)
}

pub(super) fn context(fixture: &Fixture, work_item: WorkItemId) -> StepContext<'static> {
    static PACK: LazyLock<PackName> = LazyLock::new(pack);
    StepContext {
        work_item,
        keys: RunKeys(digest_parts([&work_item.as_bytes()[..]])),
        pack: &PACK,
        limits: &LIMITS,
        destinations: &[],
        base_urls: &[],
        terms: &[],
        expire_at: fixture.now() + LEASE * 4,
        public_url: None,
        entropy: [0; 32],
        now: fixture.now(),
    }
}

pub(super) fn wait(input: Option<RecordedInput>, update: JournalUpdate, messages: Vec<NewMessage>) -> Disposition {
    let changes = Box::new(FlowChanges { input, journal: Some(update), ..FlowChanges::default() });
    Disposition::Wait { messages, reads: RecordedReads::NONE, changes }
}

async fn suspend(fixture: &Fixture, count: usize) -> WaitingFlow {
    fixture.deliver("first", Some("s")).await;
    let (_, successor) = fixture.deliver("second", Some("s")).await;
    let item = fixture.claim(1).await.remove(0);
    let context = StepContext { expire_at: START + FLOW_AGE, ..context(fixture, item.id) };
    let mut cursor = Cursor::new(Origin::Own, Vec::new(), START);
    (0..count).for_each(|_| cursor.start(&request().into(), &LIMITS).unwrap());
    let (update, messages) = cursor.suspension(context);
    let (steps, call) = (messages.iter().map(|message| message.id).collect::<Vec<_>>(), messages[0].step.clone());
    let wait = wait(Some(input()), update, messages);
    assert_eq!(fixture.finish(&item, wait.clone()).await, FinishOutcome::Applied);
    assert_eq!(fixture.finish(&item, wait).await, FinishOutcome::NotRecorded);
    assert_eq!(fixture.store.messages().payloads(&steps[..1]).await.unwrap()[0].step, call);
    let lease = acquire(fixture, fixture.store.shard_of(&tenant(), &request().destination.unwrap()).0).await;
    WaitingFlow { item, successor, steps, lease }
}

pub(super) async fn respond(fixture: &Fixture, lease: ShardLease, id: MessageId) -> bool {
    admit(fixture, lease, id, 1).await;
    fixture.store.messages().record_outcomes(lease, vec![answer(id)], START).await.unwrap()[0]
}

/// Returns the outcome of a first attempt that received [`response`].
pub(super) fn answer(id: MessageId) -> OutcomeRecord {
    let step_outcome = Some(Ok(response()));
    OutcomeRecord { status: Some(201), error: None, step_outcome, ..outcome(id, 1, 1, AfterAttempt::Published) }
}

/// Returns the error, if any, of each finished step.
pub(super) async fn errors(fixture: &Fixture, id: WorkItemId) -> Vec<Option<StepErrorKind>> {
    let steps = fixture.store.journals().steps(id, 0..u32::MAX).await.unwrap();
    steps.into_iter().filter_map(|step| Some(step.finished?.0.err().map(|error| error.kind))).collect()
}

pub(super) async fn purge_everything(fixture: &Fixture) {
    // The newest rows are never deleted.
    fixture.emit(vec![fixture.message("sink", START)]).await;
    fixture.advance(100 * DAY);
    for category in RetentionCategory::ALL {
        fixture
            .store
            .retention()
            .purge(category, &RetentionPeriods::from_days(7, 7, None), PurgeScan::after(None), fixture.now())
            .await
            .unwrap();
    }
    fixture.assert_counters_match().await;
}

/// A suspended WorkItem has no lease, stays at the head of its ordering lanes and consumes no failure budget.
#[apply(all_engines)]
#[tokio::test]
async fn flow_resumes_when_any_step_ends() {
    let fixture = start().await;
    let WaitingFlow { item, successor, steps, lease } = suspend(&fixture, 4).await;
    assert!(fixture.claim(8).await.is_empty());
    assert!(respond(&fixture, lease, steps[3]).await);
    assert!(!respond(&fixture, lease, steps[3]).await, "an outcome must count once");
    assert_eq!(fixture.store.messages().cancel(steps[2], START).await.unwrap(), CancelOutcome::Cancelled);
    admit(&fixture, lease, steps[1], 1).await;
    assert!(record(&fixture, lease, steps[1], 1, AfterAttempt::Dead).await);
    let redriven = fixture.store.messages().redrive(vec![steps[1]], START).await.unwrap();
    assert_eq!(redriven, [RedriveOutcome::NotDead(MessageState::HandedOff)]);

    let detail = fixture.store.queries().work_item(item.id).await.unwrap().unwrap();
    assert_eq!((detail.state, fixture.state(successor).await), (WorkState::Ready, WorkState::Blocked));
    assert_eq!(
        (detail.steps[0].waiting.as_ref().map(|waiting| waiting.state), detail.steps[3].status),
        (Some(MessageState::Scheduled), Some(201))
    );
    fixture.assert_counters_match().await;

    let expiry = vec![AdmissionRequest { id: steps[0], generation: 1 }];
    assert_eq!(fixture.store.messages().expire(lease, expiry, START + FLOW_AGE).await.unwrap(), [true]);
    let resumed = fixture.claim(8).await.remove(0);
    assert_eq!((resumed.id, resumed.attempt, resumed.failures), (item.id, 1, 0));
    assert_eq!(resumed.journal_bytes as usize, 4 * "PUT/a?brequest".len() + "response".len());
    let expected = [Some(StepErrorKind::Expired), Some(StepErrorKind::Failed), Some(StepErrorKind::Cancelled), None];
    assert_eq!(errors(&fixture, item.id).await, expected);
    let steps = fixture.store.journals().steps(item.id, 0..4).await.unwrap();
    assert_eq!((steps[3].operation.request(), steps[3].response()), (Some(&request()), Some(&response())));
    let query = FlowQuery { journals: vec![item.id], ..FlowQuery::default() };
    let head = fixture.store.journals().load_flows(query, START).await.unwrap().journals.remove(&item.id).unwrap();
    assert_eq!((head.input, head.steps), (Some(input()), steps.iter().map(|step| step.entry()).collect()));
    fixture.assert_counters_match().await;
}

#[apply(server_engines)]
#[tokio::test]
async fn joined_steps_may_end_on_different_hosts() {
    let fixture = start().await;
    let peer = fixture.peer(0).await;
    let WaitingFlow { item, steps, lease, .. } = suspend(&fixture, 40).await;
    for pair in steps.chunks(2) {
        admit(&fixture, lease, pair[0], 1).await;
        let failed = record(&fixture, lease, pair[0], 1, AfterAttempt::Dead);
        let (is_recorded, cancelled) = tokio::join!(failed, peer.store.messages().cancel(pair[1], START));
        assert!(is_recorded && cancelled.unwrap() == CancelOutcome::Cancelled);
    }
    assert_eq!((fixture.state(item.id).await, errors(&fixture, item.id).await.len()), (WorkState::Ready, 40));
    assert_eq!(fixture.claim(1).await[0].attempt, 1);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn drained_flow_keeps_its_journal_for_a_replay() {
    let fixture = start().await;
    let WaitingFlow { item, steps, lease, .. } = suspend(&fixture, 2).await;
    let second = fixture.install(2).await.number;
    assert_eq!(fixture.store.packs().serving_generations().await.unwrap().len(), 2);
    admit(&fixture, lease, steps[0], 1).await;
    for (from, target) in [(GENERATION, DrainTarget::Generation(second)), (second, DrainTarget::DeadLetter)] {
        assert_eq!(fixture.state(item.id).await, WorkState::Waiting);
        let progress = fixture.store.work().drain_generation(&pack(), from, target, START).await.unwrap();
        assert_eq!(progress, DrainOutcome { rows: 2, remaining: 0 });
    }
    assert!(respond(&fixture, lease, steps[0]).await);
    assert_eq!(fixture.state(item.id).await, WorkState::Dead);
    let child = fixture.replay_first(item.id).await;
    assert_eq!(errors(&fixture, child).await, [None, Some(StepErrorKind::Cancelled)]);
    let head = fixture.store.journals().head(child).await.unwrap();
    assert_eq!((head.input, head.handled, head.steps.len()), (None, 0, 2));
    assert!(fixture.store.queries().work_item(child).await.unwrap().unwrap().steps[0].reused);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn journal_is_retained_as_long_as_its_work_item() {
    let fixture = start().await;
    let WaitingFlow { item, steps, lease, .. } = suspend(&fixture, 2).await;
    admit(&fixture, lease, steps[0], 1).await;
    record(&fixture, lease, steps[0], 1, AfterAttempt::Dead).await;
    fixture.finish_next(wait(None, JournalUpdate::default(), Vec::new())).await;
    purge_everything(&fixture).await;
    assert!(fixture.store.queries().message(steps[0]).await.unwrap().is_none());
    assert_eq!(errors(&fixture, item.id).await, [Some(StepErrorKind::Failed)]);

    fixture.store.messages().cancel(steps[1], START).await.unwrap();
    assert_eq!(fixture.drain().await.len(), 2);
    purge_everything(&fixture).await;
    assert_eq!(fixture.store.journals().head(item.id).await.unwrap(), JournalHead::default());
}

/// The state of a source is committed with the WorkItem's completion.
#[apply(all_engines)]
#[tokio::test]
async fn state_is_fenced_and_expires() {
    let fixture = start().await;
    let store = &fixture.store;
    let state = |value: &'static str| Record {
        value: value.into(),
        version: 0,
        updated_at: START,
        expire_at: Some(START + DAY),
    };
    let set =
        |value| done_with(vec![], FlowChanges { state: Some((source(), Some(state(value)))), ..Default::default() });
    for value in ["one", "two"] {
        fixture.deliver(value, Some("s")).await;
        let item = fixture.finish_next(set(value)).await;
        assert_eq!(fixture.finish(&item, set("stale")).await, FinishOutcome::NotRecorded);
        assert_eq!(store.records().get(&source(), START).await.unwrap(), Some(state(value)));
    }
    let listed = store.records().list(&source(), PageRequest { after: None, limit: 1 }, START).await.unwrap();
    assert_eq!((listed.items[0].bytes, listed.next.as_deref()), (3, Some("s")));
    assert_eq!(store.records().get(&source(), START + DAY).await.unwrap(), None);
    assert_eq!(
        (
            store.records().purge_states(64, START).await.unwrap(),
            store.records().purge_states(64, START + DAY).await.unwrap()
        ),
        (0, 1)
    );
    assert_eq!(store.records().get(&source(), START).await.unwrap(), None);
}

/// If the flow that cancels or replaces a timer commits first, the timer does not run, even if the timeline has already
/// handed it to the queue.
#[apply(all_engines)]
#[tokio::test]
async fn timer_is_replaced_and_cancelled_even_after_its_handoff() {
    let fixture = start().await;
    let change = |action: Option<NewMessage>| {
        let timers = vec![(TimerKey([1; 32]), action.as_ref().map(|action| action.id))];
        done_with(action.into_iter().collect(), FlowChanges { timers, ..FlowChanges::default() })
    };
    let actions = [fixture.action("nudge", START), fixture.action("nudge", START)];
    let (first, second) = (actions[0].id, actions[1].id);
    let lease = acquire(&fixture, fixture.store.shard_of(&tenant(), &actions[0].destination).0).await;
    let current = async || {
        let query = FlowQuery { timers: vec![first, second], ..FlowQuery::default() };
        Vec::from_iter(fixture.store.journals().load_flows(query, START).await.unwrap().current_timers)
    };
    for key in ["set", "replace", "cancel"] {
        fixture.deliver(key, Some("s")).await;
    }
    for action in actions {
        fixture.finish_next(change(Some(action))).await;
    }
    assert_eq!(admit(&fixture, lease, first, 1).await, Admission::Stale);
    admit(&fixture, lease, second, 1).await;
    assert!(record(&fixture, lease, second, 1, AfterAttempt::HandedOff).await);
    let fired = fixture.store.queries().message(second).await.unwrap().unwrap().detail.action.unwrap().run.unwrap();
    assert_eq!((fixture.state(fired).await, current().await), (WorkState::Blocked, vec![second]));
    fixture.finish_next(change(None)).await;
    assert_eq!((fixture.state(fired).await, current().await), (WorkState::Ready, vec![]));
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn actions_handed_off_together_join_their_lane_in_due_order() {
    let fixture = start().await;
    let actions = vec![fixture.action("late", START + Duration::from_secs(1)), fixture.action("early", START)];
    let (late, early) = (actions[0].id, actions[1].id);
    let shard = fixture.store.shard_of(&tenant(), &actions[0].destination).0;
    fixture.deliver("set", Some("s")).await;
    fixture.finish_next(done_with(actions, FlowChanges::default())).await;
    fixture.store.sequence_all().await;
    fixture.advance(Duration::from_secs(1));
    let lease = acquire(&fixture, shard).await;
    let mut outcomes = Vec::new();
    for id in [late, early] {
        admit(&fixture, lease, id, 1).await;
        outcomes.push(outcome(id, 1, 1, AfterAttempt::HandedOff));
    }
    assert_eq!(fixture.store.messages().record_outcomes(lease, outcomes, fixture.now()).await.unwrap(), [true, true]);
    for (id, expected) in [(early, WorkState::Ready), (late, WorkState::Blocked)] {
        let fired = fixture.store.queries().message(id).await.unwrap().unwrap().detail.action.unwrap().run.unwrap();
        assert_eq!(fixture.state(fired).await, expected);
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn last_tick_is_recorded() {
    let fixture = start().await;
    let id = crate::CursorId::from(ScheduleId { tenant: tenant(), pack: pack(), name: "poll".parse().unwrap() });
    for (at, cadence) in [(START, "hourly"), (START + DAY, "daily")] {
        let tick = crate::RecordedTick { at, cadence: cadence.to_owned() };
        fixture.store.schedules().record_ticks(vec![(id.clone(), tick.clone())]).await.unwrap();
        assert_eq!(fixture.store.schedules().list(vec![(id.clone(), id.scope.clone())]).await.unwrap()[&id].last, tick);
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn cursors_and_overrides_are_erased_with_their_connection() {
    use forebay_core::model::connection::Transition;

    let fixture = start().await;
    let schedule = ScheduleId { tenant: tenant(), pack: pack(), name: "poll".parse().unwrap() };
    let mut cursors = Vec::new();
    for name in ["default", "work", "home"] {
        let owner = fixture.connect("crm", name, name).await;
        let cursor = crate::CursorId { scope: owner.key_scope(), schedule: schedule.clone() };
        let tick = crate::RecordedTick { at: START, cadence: String::new() };
        fixture.store.schedules().record_ticks(vec![(cursor.clone(), tick)]).await.unwrap();
        cursors.push((cursor, owner.lane_scope()));
    }
    let key = crate::ResourceKey::new(crate::SCHEDULES_KIND, Some(&tenant()), "crm.2");
    let op = crate::ResourceOp::Set("{}".to_owned());
    let change = crate::ResourceChange { key: key.clone(), op, expected: None, count_max: None, now: START };
    fixture.store.resources().change(change).await.unwrap();

    for transition in [Transition::Disconnect, Transition::Delete, Transition::Cleaned(2)] {
        assert_eq!(fixture.store.schedules().list(cursors.clone()).await.unwrap().len(), 3);
        fixture.transition(&"crm.2".parse().unwrap(), transition).await;
    }
    let kept = fixture.store.schedules().list(cursors.clone()).await.unwrap();
    assert_eq!(Vec::from_iter(cursors.iter().map(|(cursor, _)| kept.contains_key(cursor))), [true, false, true]);
    assert!(fixture.store.resources().since(0).await.unwrap().changed.iter().all(|resource| resource.key != key));
}

#[apply(all_engines)]
#[tokio::test]
async fn feed_says_which_steps_are_reads() {
    let fixture = start_with(|options| options.shards = Some(1)).await;
    let read = StepRequest { method: http::Method::GET, body: Default::default(), ..request() };
    super::execution::run_with(&fixture, [read.into(), request().into()]).await;
    fixture.store.sequence_all().await;
    let page = fixture.store.messages().feed(ShardId(0), 0, false, 8).await.unwrap();
    assert_eq!(Vec::from_iter(page.entries.iter().map(|entry| entry.is_read)), [true, false]);
}
