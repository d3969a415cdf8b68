//! Replaying finished WorkItems.

use forebay_core::model::generation::UnstartedRuns;
use forebay_core::model::step::Operation;

use super::execution::{Execution, address, call, children, spawn, steps};
use super::*;

fn dead(leaves_lane: bool) -> Disposition {
    Disposition::Dead { failure: failure(), leaves_lane, changes: None }
}

#[apply(all_engines)]
#[tokio::test]
async fn replay_creates_one_child_for_same_event() {
    for disposition in [done(vec![]), dead(true)] {
        let fixture = start().await;
        let (event_id, parent) = fixture.deliver("d-1", None).await;
        fixture.finish_next(disposition).await;
        let before = fixture.store.queries().event(event_id).await.unwrap().unwrap().event;
        fixture.advance(Duration::from_secs(60));

        let child = fixture.replay_first(parent).await;
        assert_eq!(fixture.replay(parent).await, ReplayOutcome::AlreadyReplayed(child));
        let detail = fixture.store.queries().event(event_id).await.unwrap().unwrap();
        assert_eq!(format!("{before:?}"), format!("{:?}", detail.event), "the event must not be modified");
        let [first, second] = detail.work_items.as_slice() else { panic!("{detail:?}") };
        assert_eq!((first.id, first.replayed_at, first.replay_of), (parent, Some(fixture.now()), None));
        assert_eq!((second.id, second.replayed_at, second.replay_of), (child, None, Some(parent)));
        assert_eq!((second.state, second.attempt, second.failures), (WorkState::Ready, 0, 0));
        assert_eq!((&second.pack, second.generation), (&first.pack, first.generation));

        let claimed = fixture.finish_next(done(vec![fixture.message("sink", START)])).await;
        assert_eq!((claimed.id, claimed.event_id, claimed.replay), (child, event_id, true));
        assert_eq!(fixture.state(child).await, WorkState::Done);
        assert_eq!(fixture.replay(parent).await, ReplayOutcome::AlreadyReplayed(child));
        fixture.assert_counters_match().await;
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn replays_can_be_chained() {
    let fixture = start().await;
    let (event_id, first) = fixture.deliver("d-1", None).await;
    let mut chain = vec![first];
    for _ in 0..4 {
        fixture.finish_next(done(vec![])).await;
        fixture.advance(Duration::from_secs(1));
        chain.push(fixture.replay_first(chain[chain.len() - 1]).await);
    }
    let items = fixture.store.queries().event(event_id).await.unwrap().unwrap().work_items;
    assert_eq!(items.iter().map(|item| item.id).collect::<Vec<_>>(), chain);
    for pair in chain.windows(2) {
        assert_eq!(fixture.replay(pair[0]).await, ReplayOutcome::AlreadyReplayed(pair[1]));
    }
    assert_eq!(fixture.replay(chain[4]).await, ReplayOutcome::NotFinished(WorkState::Ready));
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn unfinished_item_cannot_be_replayed() {
    let fixture = start().await;
    let (_, head) = fixture.deliver("d-1", Some("repo")).await;
    let (_, next) = fixture.deliver("d-2", Some("repo")).await;
    assert_eq!(fixture.replay(head).await, ReplayOutcome::NotFinished(WorkState::Ready));
    assert_eq!(fixture.replay(next).await, ReplayOutcome::NotFinished(WorkState::Blocked));
    let item = fixture.claim(1).await.pop().unwrap();
    assert_eq!(fixture.replay(head).await, ReplayOutcome::NotFinished(WorkState::Processing));
    let run_after = fixture.now() + Duration::from_secs(5);
    fixture
        .finish(&item, Disposition::Retry { failure: failure(), run_after, leaves_lane: false, changes: None })
        .await;
    assert_eq!(fixture.replay(head).await, ReplayOutcome::NotFinished(WorkState::Delayed));
    assert_eq!(fixture.replay(WorkItemId::from_bytes([9; 16])).await, ReplayOutcome::NotFound);
    assert_eq!(fixture.store.count_rows().await.unwrap().work_items.values().sum::<u64>(), 2);
}

/// A legacy `replayed_at` on the Event is a read-only fence: if it is set, no second replay is created.
#[apply(all_engines)]
#[tokio::test]
async fn legacy_replay_marker_fences_replay() {
    let fixture = start().await;
    let (_, parent) = fixture.deliver("d-1", None).await;
    fixture.finish_next(dead(true)).await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("UPDATE event SET replayed_at = 42").await;
    assert_eq!(fixture.replay(parent).await, ReplayOutcome::Fenced(Timestamp::from_millis(42)));
    assert_eq!(raw.count("SELECT count(*) FROM work_item").await, 1);
    assert_eq!(raw.count("SELECT count(*) FROM work_item WHERE replayed_at IS NOT NULL").await, 0);
    assert_eq!(raw.count("SELECT replayed_at FROM event").await, 42, "the marker must not be modified");
}

#[apply(all_engines)]
#[tokio::test]
async fn replay_joins_tail_of_lane() {
    let fixture = start().await;
    let (_, parent) = fixture.deliver("d-1", Some("repo")).await;
    fixture.finish_next(done(vec![])).await;
    let (_, head) = fixture.deliver("d-2", Some("repo")).await;
    let (_, next) = fixture.deliver("d-3", Some("repo")).await;
    let child = fixture.replay_first(parent).await;
    let (_, last) = fixture.deliver("d-4", Some("repo")).await;
    assert_eq!(fixture.state(child).await, WorkState::Blocked);
    let mut order = Vec::new();
    for _ in 0..4 {
        order.push(fixture.finish_next(done(vec![])).await.id);
    }
    assert_eq!(order, [head, next, child, last]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn replay_of_a_dead_head_takes_its_place() {
    let fixture = start().await;
    let (_, parent) = fixture.deliver("d-1", Some("repo")).await;
    fixture.finish_next(dead(false)).await;
    let child = fixture.replay_first(parent).await;
    assert_eq!(fixture.state(child).await, WorkState::Ready, "the child should be the new head");
    fixture.finish_next(dead(false)).await;

    let (_, next) = fixture.deliver("d-2", Some("repo")).await;
    let grandchild = fixture.replay_first(child).await;
    fixture.store.work().sweep_lanes(SweepCursor::default()).await.unwrap();
    assert_eq!((fixture.state(next).await, fixture.state(grandchild).await), (WorkState::Blocked, WorkState::Ready));
    assert!(!fixture.store.work().skip_dead(child).await.unwrap(), "the item has already left its lane");
    let order = [fixture.finish_next(done(vec![])).await.id, fixture.finish_next(done(vec![])).await.id];
    assert_eq!(order, [grandchild, next]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn concurrent_replays_create_one_child() {
    let fixture = start().await;
    let (_, parent) = fixture.deliver("d-1", Some("repo")).await;
    fixture.finish_next(dead(true)).await;
    let results = futures_util::future::join_all((0..20).map(|_| fixture.replay(parent))).await;
    let created: Vec<_> = results.iter().filter(|result| matches!(result, ReplayOutcome::Replayed(_))).collect();
    let [ReplayOutcome::Replayed(child)] = created.as_slice() else { panic!("{results:?}") };
    assert_eq!(results.iter().filter(|result| **result == ReplayOutcome::AlreadyReplayed(*child)).count(), 19);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn event_is_listed_as_dead_until_replayed() {
    let fixture = start().await;
    let dead_events = async || {
        let filter = EventFilter { status: Some(RunStatus::Failed), ..EventFilter::default() };
        let page = fixture.store.queries().list_events(&filter, PageRequest { after: None, limit: 10 }).await.unwrap();
        page.items.iter().map(|event| event.id).collect::<Vec<_>>()
    };
    let (older, parent) = fixture.deliver("d-1", None).await;
    fixture.finish_next(dead(true)).await;
    let (newer, _) = fixture.deliver("d-2", None).await;
    fixture.finish_next(dead(true)).await;
    assert_eq!(dead_events().await, [newer, older]);

    let child = fixture.replay_first(parent).await;
    assert_eq!(dead_events().await, [newer]);
    fixture.finish_next(dead(true)).await;
    assert_eq!(dead_events().await, [newer, older], "a dead replay lists its event again");
    fixture.replay_first(child).await;
    fixture.finish_next(done(vec![])).await;
    assert_eq!(dead_events().await, [newer]);

    let all = fixture
        .store
        .queries()
        .list_events(&EventFilter::default(), PageRequest { after: None, limit: 10 })
        .await
        .unwrap();
    assert_eq!(all.items.iter().map(|event| event.id).collect::<Vec<_>>(), [newer, older], "each event is listed once");
    assert_eq!((all.items[1].status, all.items[1].replayed_at), (Some(RunStatus::Succeeded), Some(fixture.now())));
}

#[apply(all_engines)]
#[tokio::test]
async fn replay_ordinals_continue_after_restart() {
    let fixture = start().await;
    let (_, first) = fixture.deliver("d-1", None).await;
    fixture.finish_next(done(vec![])).await;
    let second = fixture.replay_first(first).await;
    fixture.finish_next(done(vec![])).await;
    let fixture = fixture.into_reopened().await;
    let third = fixture.replay_first(second).await;
    assert_eq!(fixture.finish_next(done(vec![])).await.id, third);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn replay_runs_on_active_generation_unless_another_is_named() {
    let fixture = start().await;
    let mut parents = Vec::new();
    for key in ["d-1", "d-2"] {
        parents.push(fixture.deliver(key, None).await.1);
        fixture.finish_next(dead(true)).await;
    }
    let fixed = fixture.install(2).await.number;
    let child = fixture.replay_first(parents[0]).await;
    assert_eq!(ids(&fixture.claim_on(fixed).await), [child]);

    fixture.store.packs().activate(&pack(), None, None, UnstartedRuns::Move, fixture.now()).await.unwrap();
    let batch = [None, Some(9), Some(1)]
        .map(|number| Replay { generation: number.map(GenerationNumber), ..fixture.replay_request(parents[1]) });
    let child = batch[2].child;
    let expected = [ReplayOutcome::NoGeneration, ReplayOutcome::NoGeneration, ReplayOutcome::Replayed(child)];
    assert_eq!(fixture.store.work().replay(batch.to_vec()).await.unwrap(), expected);
    assert_eq!(ids(&fixture.claim_on(GenerationNumber(1)).await), [child]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn batch_joins_lane_in_request_order() {
    let fixture = start().await;
    fixture.enqueue((0..5).map(|n| fixture.event(&n.to_string(), Some("repo"), "")).collect()).await;
    let parents = fixture.drain().await;
    let batch = [3, 0, 4, 1, 2].map(|n| fixture.replay_request(parents[n]));
    fixture.store.work().replay(batch.to_vec()).await.unwrap();
    assert_eq!(fixture.drain().await, batch.map(|replay| replay.child));
}

#[apply(all_engines)]
#[tokio::test]
async fn event_detail_keeps_newest_replays() {
    let fixture = start().await;
    let (event, parent) = fixture.deliver("d-1", None).await;
    fixture.finish_next(dead(true)).await;
    let newest = fixture.replay_first(parent).await;
    let mut raw = RawConnection::open(&fixture).await;
    // Insert a full page of replays before the real one.
    raw.add_backlog(super::backlog::BacklogShape::ManyFinished, PAGE_ROWS_MAX).await;
    raw.execute("UPDATE work_item SET replay_event = (SELECT ordinal FROM event) WHERE created_at = 0").await;
    let items = fixture.store.queries().event(event).await.unwrap().unwrap().work_items;
    assert_eq!((items.len(), items.last().unwrap().id), (PAGE_ROWS_MAX as usize + 1, newest));
}

/// Returns a write that succeeds as soon as it is stored.
fn write(key: &str) -> Operation {
    Operation::Signal { address: address(key), body: "1".into() }
}

async fn is_accepted(fixture: &Fixture, request: Replay) -> bool {
    matches!(fixture.store.work().replay(vec![request]).await.unwrap()[0], ReplayOutcome::Replayed(_))
}

/// If the execution has ended with a compensation that succeeded, its replay needs the permission to repeat writes, and
/// starts over.
#[apply(all_engines)]
#[tokio::test]
async fn compensated_run_is_replayed_only_from_its_start() {
    let fixture = start().await;
    let id = Execution::begin(&fixture, None).await.start([write("a")]).start_shielded([write("b")]).suspend().await;
    Execution::resume(&fixture, id).await.fail().await;
    assert!(!is_accepted(&fixture, fixture.replay_request(id)).await);
    let allowed = Replay { allows_repeats: true, ..fixture.replay_request(id) };
    assert!(is_accepted(&fixture, allowed.clone()).await);
    assert_eq!(steps(&fixture, allowed.child).await, []);

    // A compensation that has failed goes on, and one without an earlier write has undone nothing.
    let undoing = Execution::begin(&fixture, None).await.start([write("a")]);
    let undoing = undoing.start_shielded([call(None), spawn(None)]).suspend().await;
    Execution::claim(&fixture, children(&fixture, undoing).await[0]).await.fail().await;
    let shielded = Execution::begin(&fixture, None).await.start_shielded([write("b")]).suspend().await;
    for id in [undoing, shielded] {
        Execution::resume(&fixture, id).await.fail().await;
        assert_ne!(steps(&fixture, fixture.replay_first(id).await).await, []);
    }
}

/// The replay of a failed execution is refused if a later run of its source has succeeded, has written or is ahead of
/// it. The operator can allow repeats, or ask for a replay from the start.
#[apply(all_engines)]
#[tokio::test]
async fn run_that_a_later_one_of_its_source_has_overtaken_is_not_replayed_unasked() {
    let fixture = start().await;
    for later in ["queued", "succeeded", "failed after a write", "replayed"] {
        let failed = Execution::begin(&fixture, Some(later)).await.fail().await;
        let (_, id) = fixture.deliver(later, Some(later)).await;
        match later {
            "succeeded" => _ = Execution::claim(&fixture, id).await.complete("1").await,
            "failed after a write" => {
                Execution::claim(&fixture, id).await.start([write("a")]).suspend().await;
                Execution::resume(&fixture, id).await.fail().await;
            }
            "replayed" => _ = fixture.replay_first(Execution::claim(&fixture, id).await.fail().await).await,
            _ => {}
        }
        // The search must look past later runs that have had no effect.
        for _ in 0..if later == "succeeded" { 10 } else { 0 } {
            fixture.advance(Duration::from_millis(1));
            Execution::begin(&fixture, Some(later)).await.fail().await;
        }
        assert!(!is_accepted(&fixture, fixture.replay_request(failed)).await, "{later}");
        let request = fixture.replay_request(failed);
        let from_step = (later == "queued").then_some(0);
        assert!(is_accepted(&fixture, Replay { from_step, allows_repeats: from_step.is_none(), ..request }).await);
    }
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn failed_runs_of_a_source_are_replayed_only_in_their_order() {
    let fixture = start().await;
    Execution::begin(&fixture, Some("s")).await.complete("1").await;
    let mut failed = Vec::new();
    for _ in 0..3 {
        failed.push(Execution::begin(&fixture, Some("s")).await.fail().await);
    }
    Execution::begin(&fixture, Some("other")).await.complete("1").await;
    // Their replays fail too.
    for id in &mut failed {
        *id = Execution::claim(&fixture, fixture.replay_first(*id).await).await.fail().await;
    }
    let batch = [0, 2, 1].map(|index| fixture.replay_request(failed[index]));
    let outcomes = fixture.store.work().replay(batch.to_vec()).await.unwrap();
    let accepted = Vec::from_iter(outcomes.iter().map(|outcome| matches!(outcome, ReplayOutcome::Replayed(_))));
    assert_eq!(accepted, [true, true, false]);
}
