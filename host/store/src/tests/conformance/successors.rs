//! Runs that continue as new ones.

use forebay_core::model::flow::FlowChanges;
use forebay_core::model::journal::{Cursor, Origin};
use forebay_core::model::pack::Coalescing;
use futures_util::future::try_join_all;
use futures_util::poll;

use super::execution::*;
use super::flows::{LIMITS, context, done_with, purge_everything};
use super::*;
use crate::queue::contention::Attempt;
use crate::queue::finalize;

/// Returns the disposition with which the run `id` continues, and the ID of its successor.
fn continuing(fixture: &Fixture, id: WorkItemId, source: Option<&str>) -> (Disposition, WorkItemId) {
    let mut cursor = Cursor::new(Origin::Own, Vec::new(), fixture.now());
    cursor.start(&successor(source), &LIMITS).unwrap();
    let (update, messages) = cursor.completion(context(fixture, id)).unwrap();
    let next = update.steps[0].child().unwrap();
    (done_with(messages, FlowChanges { journal: Some(update), ..FlowChanges::default() }), next)
}

/// Lets a ready run continue, and returns its successor.
async fn continue_run(fixture: &Fixture, id: WorkItemId, source: Option<&str>) -> WorkItemId {
    let (disposition, next) = continuing(fixture, id, source);
    assert_eq!(fixture.finish(&Execution::claim(fixture, id).await.item, disposition).await, FinishOutcome::Applied);
    next
}

/// Stores a parent whose child has continued twice. Returns the parent and the three runs, of which the last is ready.
async fn family(fixture: &Fixture) -> (WorkItemId, [WorkItemId; 3]) {
    let parent = run_with(fixture, [call(Some("s"))]).await;
    let first = children(fixture, parent).await[0];
    let middle = continue_run(fixture, first, Some("s")).await;
    let last = continue_run(fixture, middle, Some("s")).await;
    assert_eq!(outcomes(fixture, parent).await, [OPEN]);
    (parent, [first, middle, last])
}

#[apply(all_engines)]
#[tokio::test]
async fn successor_takes_the_place_of_its_predecessor_in_every_lane() {
    let fixture = start().await;
    for (ordering, coalescing, source) in [
        (Ordering::Source, Coalescing::None, Some("s")),
        (Ordering::Route, Coalescing::None, Some("s")),
        (Ordering::Route, Coalescing::None, None),
        (Ordering::Source, Coalescing::LatestBySource, Some("s")),
        (Ordering::None, Coalescing::SourceProjection, Some("s")),
    ] {
        let webhook = || {
            let event = fixture.event(&format!("{:?}", fixture.entropy()), source, "{}");
            (event.work_item_id, Webhook { ordering, coalescing, ..fixture.webhook(vec![event]) })
        };
        let (mut head, first) = webhook();
        fixture.store.work().enqueue(first).await.unwrap();
        let mut queued = Vec::new();
        for _ in 0..3 {
            let claimed = fixture.claim(8).await;
            assert_eq!(ids(&claimed), [head], "{ordering:?} {coalescing:?}");
            let event = fixture.store.work().load_events(&[claimed[0].event_id]).await.unwrap().remove(0);
            assert_eq!(event.source_key.as_deref(), source);

            // Another event arrives in the same commit, and the executor offers to go on with the latest one.
            let (disposition, next) = continuing(&fixture, head, source);
            let lease = SuccessorLease { lease: LeaseToken::new(START, fixture.entropy()), lease_duration: LEASE };
            let finish = Finish { successor: Some(lease), ..fixture.finish_request(&claimed[0], disposition) };
            let (id, arrival) = webhook();
            commit_group(&fixture, vec![finish], vec![arrival]).await;
            queued.push(id);
            head = next;
            assert_eq!(fixture.store.work().sweep_lanes(SweepCursor::default()).await.unwrap().repaired, 0);
        }
        let superseded = if coalescing == Coalescing::SourceProjection { 2 } else { 0 };
        assert_eq!(fixture.drain().await, [&[head], &queued[superseded..]].concat());
        assert_settled(&fixture).await;
    }
    fixture.store.close().await;
    let findings = inspection(&fixture.options).await;
    assert!(findings.contains("every event has a run") && findings.contains("ok counters"), "{findings}");
}

#[apply(all_engines)]
#[tokio::test]
async fn streak_ends_with_a_run_that_continues() {
    let fixture = start().await;
    for position in 0..3 {
        let mut lane = Vec::new();
        for number in 0..4 {
            lane.push(fixture.deliver(&format!("{position} {number}"), Some("s")).await.1);
        }
        let mut results = Vec::from_iter(lane.iter().map(|id| (*id, done(Vec::new()))));
        let (disposition, next) = continuing(&fixture, lane[position], Some("s"));
        results[position].1 = disposition;
        let head = fixture.finish_request(&fixture.claim(1).await[0], results.remove(0).1);
        let outcome = fixture.store.leases().finish(Finish { followers: results, ..head }).await.unwrap();
        assert_eq!(outcome, FinishOutcome::Truncated(position));
        assert_eq!(fixture.drain().await, [&[next], &lane[position + 1..]].concat());
    }
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn parent_and_waiters_get_the_end_of_the_last_run() {
    let fixture = start().await;
    for expected in ["42", "failed", "cancelled"] {
        let (parent, [first, middle, mut last]) = family(&fixture).await;
        let mut end = std::pin::pin!(fixture.store.runs().wait_for_end(first));
        for _ in 0..LIMITS.child_depth {
            assert!(poll!(&mut end).is_pending());
            last = continue_run(&fixture, last, Some("s")).await;
        }
        assert_eq!(
            try_join_all([first, middle, last].map(|id| fixture.store.runs().latest_execution(id))).await.unwrap(),
            [last; 3]
        );
        let run = Execution::claim(&fixture, last).await;
        match expected {
            "failed" => _ = run.fail().await,
            "cancelled" => _ = cancel(&fixture, last, CancelMode::Compensate).await,
            result => {
                run.start([spawn(None)]).complete(result).await;
                assert_eq!(fixture.state(children(&fixture, last).await[0]).await, WorkState::Ready);
            }
        }
        end.await.unwrap();
        assert_eq!(outcomes(&fixture, parent).await, [expected]);
    }
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn cancellation_of_any_predecessor_or_the_parent_reaches_the_last_run() {
    let fixture = start().await;
    for mode in [CancelMode::Compensate, CancelMode::Force] {
        for target in 0..4 {
            let (parent, [first, middle, last]) = family(&fixture).await;
            Execution::claim(&fixture, last).await.start([SLEEP]).suspend().await;
            let (_, queued) = fixture.deliver(&format!("{mode:?} {target}"), Some("s")).await;
            let outcome = cancel(&fixture, [first, middle, last, parent][target], mode).await;
            wind_down(&fixture).await;
            if mode == CancelMode::Compensate {
                assert_eq!(outcome, CancelRunOutcome::Cancelling);
                Execution::resume(&fixture, last).await.start([successor(Some("s"))]).complete("null").await;
                let expected = if target == 3 { "run_cancelled" } else { "cancelled" };
                assert_eq!(outcomes(&fixture, parent).await, [expected]);
            }
            assert_eq!(fixture.state(last).await, WorkState::Done);
            assert_eq!(cancel(&fixture, first, mode).await, CancelRunOutcome::Cancelled);
            let mut rest = fixture.drain().await;
            rest.retain(|id| *id != parent);
            assert_eq!(rest, [queued]);
        }
    }
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn cancellation_reaches_a_successor_of_its_own_transaction() {
    let fixture = start().await;
    let (_, [first, _, last]) = family(&fixture).await;
    let (disposition, next) = continuing(&fixture, last, Some("s"));
    let finish = fixture.finish_request(&Execution::claim(&fixture, last).await.item, disposition);
    let now = fixture.now();
    let outcomes = fixture.store.write("group", move |tx| {
        Box::pin(async move {
            finalize::finish(tx, &mut ShardSet::default(), vec![Attempt::last(finish)]).await?;
            crate::flows::runs::cancel_chains(tx, vec![first], CancelMode::Compensate, now).await
        })
    });
    assert_eq!(outcomes.await.unwrap(), [CancelRunOutcome::Cancelled]);
    assert_eq!(fixture.state(next).await, WorkState::Done);
}

#[apply(all_engines)]
#[tokio::test]
async fn replay_of_a_parent_goes_on_from_the_successor_that_has_failed() {
    let fixture = start().await;
    for is_child_first in [false, true] {
        let (parent, [first, _, last]) = family(&fixture).await;
        assert_eq!(fixture.replay(first).await, ReplayOutcome::WouldRepeat(0));
        Execution::claim(&fixture, last).await.fail().await;
        Execution::resume(&fixture, parent).await.fail().await;
        let mut next = None;
        if is_child_first {
            next = Some(continue_run(&fixture, fixture.replay_first(last).await, Some("s")).await);
        }
        let parent = Execution::resume(&fixture, fixture.replay_first(parent).await).await.suspend().await;
        let ReplayOutcome::AlreadyReplayed(replay) = fixture.replay(last).await else { panic!("not replayed") };
        let (_, queued) = fixture.deliver(&format!("{is_child_first}"), Some("s")).await;
        let next = continue_run(&fixture, next.unwrap_or(replay), Some("s")).await;
        assert_eq!(fixture.state(queued).await, WorkState::Blocked);
        Execution::claim(&fixture, next).await.complete("at last").await;
        assert_eq!(outcomes(&fixture, parent).await, ["at last"]);
        assert_eq!(fixture.drain().await.len(), 2, "no run was started twice");
    }
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn first_and_last_run_outlast_those_in_between() {
    let fixture = start().await;
    let (parent, [first, middle, last]) = family(&fixture).await;
    Execution::claim(&fixture, last).await.start([SLEEP]).suspend().await;
    let (_, queued) = fixture.deliver("queued", Some("s")).await;
    purge_everything(&fixture).await;
    assert!(fixture.store.queries().work_item(first).await.unwrap().is_some());
    assert!(fixture.store.queries().work_item(middle).await.unwrap().is_none());
    assert_eq!(fixture.state(queued).await, WorkState::Blocked);
    assert_eq!(cancel(&fixture, first, CancelMode::Force).await, CancelRunOutcome::Cancelled);
    assert_eq!(outcomes(&fixture, parent).await, ["cancelled"]);
    assert_eq!(fixture.state(queued).await, WorkState::Ready);
    fixture.assert_counters_match().await;
}

/// Continuing as a successor does not reset the count of a family's unfinished descendants.
#[apply(all_engines)]
#[tokio::test]
async fn only_unfinished_children_count_against_their_chain() {
    let fixture = start().await;
    let (_, mut id) = fixture.deliver("first", None).await;
    // Three children end, the next two reach the limit, and the last is refused.
    for round in 0..6 {
        let mut run = Execution::claim(&fixture, id).await;
        run.limits.children = 2;
        run.start([spawn(None), successor(None)]).complete("null").await;
        assert_eq!(outcomes(&fixture, id).await[0] == "refused", round == 5, "round {round}");
        if round < 3 {
            Execution::claim(&fixture, children(&fixture, id).await[0]).await.complete("1").await;
        }
        id = fixture.store.runs().latest_execution(id).await.unwrap();
    }
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn replay_of_a_failed_successor_stays_in_its_chain() {
    let fixture = start().await;
    let first = Execution::begin(&fixture, None).await.start([spawn(None), successor(None)]).complete("null").await;
    let [child, failed] = children(&fixture, first).await[..] else { panic!("expected two runs") };
    Execution::claim(&fixture, failed).await.fail().await;
    let last = continue_run(&fixture, fixture.replay_first(failed).await, None).await;
    assert_eq!(fixture.store.runs().latest_execution(first).await.unwrap(), last);
    cancel(&fixture, first, CancelMode::Force).await;
    wind_down(&fixture).await;
    assert_eq!([fixture.state(child).await, fixture.state(last).await], [WorkState::Done; 2]);
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn cancellation_reaches_the_descendants_of_a_deleted_run() {
    let fixture = start().await;
    let exists = async |id: WorkItemId| fixture.store.queries().work_item(id).await.unwrap().is_some();
    let (_, first) = fixture.deliver("first", None).await;
    let middle = continue_run(&fixture, first, None).await;
    let run = Execution::claim(&fixture, middle).await.start_shielded([spawn(None)]);
    run.start([spawn(None), successor(None)]).complete("null").await;
    let [shielded, child, last] = children(&fixture, middle).await[..] else { panic!("expected three runs") };
    Execution::claim(&fixture, child).await.start([spawn(None)]).complete("1").await;
    let grandchild = children(&fixture, child).await[0];
    assert_eq!(fixture.claim(8).await.len(), 3);
    purge_everything(&fixture).await;
    assert_eq!([exists(first).await, exists(middle).await], [true, false]);

    for (mode, state) in [(CancelMode::Compensate, WorkState::Processing), (CancelMode::Force, WorkState::Done)] {
        cancel(&fixture, first, mode).await;
        wind_down(&fixture).await;
        assert_eq!([fixture.state(last).await, fixture.state(grandchild).await], [WorkState::Done; 2]);
        assert_eq!(fixture.state(shielded).await, state);
    }
    // One pass deletes the chain's last run, and the next one its first.
    purge_everything(&fixture).await;
    purge_everything(&fixture).await;
    assert!(!exists(first).await);
}
