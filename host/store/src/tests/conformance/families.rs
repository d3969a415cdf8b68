//! Child runs, and the guard against repeated writes.

use forebay_core::model::step::{Operation, StepRequest};
use futures_util::future::join_all;

use super::execution::*;
use super::flows::{purge_everything, request, respond};
use super::*;
use crate::queue::contention::{Attempt, Attempted};
use crate::queue::finalize;
use crate::testing::GENERATION;

/// A child starts exactly once, in the transaction that stores its step.
#[apply(all_engines)]
#[tokio::test]
async fn child_starts_once_with_its_step() {
    let fixture = start().await;
    let parent =
        Execution::begin(&fixture, Some("p")).await.start([call(Some("c")), spawn(Some("c")), spawn(Some("p"))]);
    let (id, finish) = (parent.item.id, parent.suspension());
    for fault in CommitFault::ALL {
        fixture.store.inject_fault(fault);
        fixture.store.leases().finish(finish.clone()).await.unwrap_err();
    }
    assert_eq!(fixture.store.leases().finish(finish).await.unwrap(), FinishOutcome::NotRecorded);
    let [called, second, successor] = children(&fixture, id).await[..] else { panic!("expected three children") };
    assert_eq!(outcomes(&fixture, id).await, [OPEN.to_owned(), second.to_string(), successor.to_string()]);
    Execution::resume(&fixture, id).await.suspend().await;
    assert_eq!([fixture.state(second).await, fixture.state(successor).await], [WorkState::Blocked; 2]);

    let child = Execution::claim(&fixture, called).await;
    let event = fixture.store.work().load_events(&[child.item.event_id]).await.unwrap().remove(0);
    assert_eq!((event.route.as_str(), event.source_key.as_deref(), &event.body[..]), ("job", Some("c"), &b"[1]"[..]));
    child.complete("42").await;
    assert_eq!(outcomes(&fixture, id).await[0], "42");
    let mut rest = fixture.drain().await;
    assert_eq!((rest.pop(), rest.len()), (Some(successor), 2));
    assert_settled(&fixture).await;
}

/// A parent that waits for the child receives its result or failure in the transaction that ends the child.
#[apply(all_engines)]
#[tokio::test]
async fn parent_learns_of_every_ending() {
    let fixture = start().await;
    let id = run_with(&fixture, vec![call(None); 6]).await;
    let [done, dead, unstarted, compensating, forced, drained] = children(&fixture, id).await[..] else {
        panic!("expected six children")
    };
    // The parent is executing meanwhile, and its lease keeps it from being drained.
    Execution::claim(&fixture, done).await.complete("1").await;
    let parent = Execution::resume(&fixture, id).await;
    Execution::claim(&fixture, dead).await.fail().await;
    cancel(&fixture, unstarted, CancelMode::Compensate).await;
    for (child, mode) in [(compensating, CancelMode::Compensate), (forced, CancelMode::Force)] {
        Execution::claim(&fixture, child).await.start([SLEEP]).suspend().await;
        cancel(&fixture, child, mode).await;
    }
    assert_eq!(outcomes(&fixture, id).await, ["1", "failed", "cancelled", OPEN, "cancelled", OPEN]);
    let mut child = Execution::resume(&fixture, compensating).await;
    child.receive();
    child.complete("undone").await;
    fixture.store.work().drain_generation(&pack(), GENERATION, DrainTarget::DeadLetter, START).await.unwrap();
    assert_eq!(outcomes(&fixture, id).await, ["1", "failed", "cancelled", "cancelled", "cancelled", "failed"]);
    assert!(error_message(&fixture, id, 1).await.contains("unreachable"));
    assert!(error_message(&fixture, id, 5).await.contains(&drained.to_string()));
    parent.suspend().await;
    assert_eq!(fixture.state(id).await, WorkState::Ready);
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn children_outlast_a_parent_that_stops_waiting() {
    let (fixture, lease) = start_with_shard().await;
    let id = run_with(&fixture, vec![call(None); 3]).await;
    fire(&fixture, lease, id, 0).await;
    let mut parent = Execution::resume(&fixture, id).await;
    assert!(parent.receive().is_some() && parent.cursor.withdraw(1));
    parent.complete("1").await;
    assert_eq!(fixture.drain().await.len(), 3);
    assert_eq!(outcomes(&fixture, id).await, ["expired", "withdrawn", "withdrawn"]);
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn replayed_parent_continues_with_its_children() {
    let fixture = start().await;
    let mut id = run_with(&fixture, [call(None), call(None), call(None), spawn(None)]).await;
    let [running, finishing, failing, detached] = children(&fixture, id).await[..] else { panic!("expected four") };
    Execution::claim(&fixture, failing).await.fail().await;
    Execution::claim(&fixture, detached).await.complete("1").await;
    let running = Execution::claim(&fixture, running).await;
    let finishing = Execution::claim(&fixture, finishing).await;
    Execution::claim(&fixture, id).await.fail().await;
    finishing.complete("meanwhile").await;

    id = Execution::resume(&fixture, fixture.replay_first(id).await).await.suspend().await;
    assert_eq!(outcomes(&fixture, id).await, [OPEN, "meanwhile", OPEN, &detached.to_string()]);
    let ReplayOutcome::AlreadyReplayed(second_try) = fixture.replay(failing).await else { panic!("not replayed") };
    Execution::claim(&fixture, second_try).await.fail().await;
    Execution::claim(&fixture, id).await.fail().await;

    id = Execution::resume(&fixture, fixture.replay_first(id).await).await.suspend().await;
    let ReplayOutcome::AlreadyReplayed(third_try) = fixture.replay(second_try).await else { panic!("not replayed") };
    Execution::claim(&fixture, third_try).await.complete("at last").await;
    running.complete("late").await;
    assert_eq!(outcomes(&fixture, id).await[..3], ["late", "meanwhile", "at last"]);
    assert_eq!(fixture.drain().await, [id], "no child was started twice");
    assert_settled(&fixture).await;
}

/// A child's first and last executions are kept as long as a parent that can still be replayed.
#[apply(all_engines)]
#[tokio::test]
async fn old_failed_parent_does_not_start_its_child_again() {
    let fixture = start().await;
    let parent = run_with(&fixture, [call(None)]).await;
    let child = Execution::claim(&fixture, children(&fixture, parent).await[0]).await.fail().await;
    Execution::resume(&fixture, parent).await.fail().await;
    Execution::claim(&fixture, fixture.replay_first(child).await).await.complete("paid").await;
    let unrelated = Execution::begin(&fixture, None).await.complete("1").await;
    purge_everything(&fixture).await;
    assert!(fixture.store.queries().work_item(unrelated).await.unwrap().is_none());

    let replay = Execution::resume(&fixture, fixture.replay_first(parent).await).await.suspend().await;
    assert_eq!(outcomes(&fixture, replay).await, ["paid"]);
    assert_eq!(fixture.drain().await, [replay], "no child was started twice");
}

/// The error for each limit names its key.
#[apply(all_engines)]
#[tokio::test]
async fn family_is_limited_in_depth_and_size() {
    let fixture = start().await;
    let spawn_from = async |id, count| {
        let mut run = Execution::claim(&fixture, id).await;
        (run.limits.child_depth, run.limits.children) = (2, 4);
        children(&fixture, run.start(vec![spawn(None); count]).complete("1").await).await
    };
    let (_, root) = fixture.deliver("root", None).await;
    let first = spawn_from(root, 2).await;
    let grandchild = spawn_from(first[0], 1).await[0];
    spawn_from(grandchild, 1).await;
    assert!(error_message(&fixture, grandchild, 0).await.contains("limits.child_depth"));
    let last = spawn_from(first[1], 2).await[0];
    assert!(error_message(&fixture, first[1], 1).await.contains("limits.children"));
    assert_eq!(fixture.drain().await, [last]);
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn child_that_could_never_start_is_refused() {
    let fixture = start().await;
    let root = Execution::begin(&fixture, Some("a")).await.start([call(Some("b")), call(Some("a"))]).suspend().await;
    assert_eq!(outcomes(&fixture, root).await, [OPEN, "refused"]);
    let child = Execution::claim(&fixture, children(&fixture, root).await[0]).await;
    let child = child.start([call(Some("a")), call(Some("b")), call(Some("c"))]).suspend().await;
    assert_eq!(outcomes(&fixture, child).await, ["refused", "refused", OPEN]);
    assert_eq!(fixture.drain().await.len(), 3);
    assert_settled(&fixture).await;
}

#[apply(server_engines)]
#[tokio::test]
async fn busy_parent_defers_only_its_own_children() {
    let fixture = start().await;
    let parents = [run_with(&fixture, [call(None)]).await, run_with(&fixture, [call(None)]).await];
    let mut finishes = Vec::new();
    for parent in parents {
        finishes.push(Execution::claim(&fixture, children(&fixture, parent).await[0]).await.completion("1"));
    }
    let mut holder = RawConnection::open_read_committed(&fixture).await;
    let mut connection = holder.connection();
    assert!(connection.engine().skips_locked(), "this test needs SKIP LOCKED");
    connection.begin();
    connection.query(query!(finalize::LOAD, id = parents[0])).await.unwrap();
    let finish = fixture.min_cost(async |tx| {
        let attempts = finishes.iter().cloned().map(Attempt::first).collect();
        let (results, _) = finalize::finish(tx, &mut ShardSet::default(), attempts).await.unwrap();
        assert!(matches!(results[..], [Ok(Attempted::Deferred(_)), Ok(Attempted::Done(_))]), "{results:?}");
    });
    finish.await;
}

#[apply(server_engines)]
#[tokio::test]
async fn children_end_on_several_hosts_while_their_parents_run() {
    let fixture = start().await;
    let hosts = [fixture.peer(0).await, fixture.peer(0).await];
    let family = async |index: usize| {
        let id = run_with(&fixture, vec![call(None); 12]).await;
        let finish = async |(number, child): (usize, WorkItemId)| {
            Execution::claim(&hosts[number % 2], child).await.complete(&number.to_string()).await;
            if let Some(parent) = Execution::try_claim(&hosts[index % 2], id, START).await {
                parent.start(vec![call(None); 12]).suspend().await;
            }
        };
        join_all(children(&fixture, id).await.into_iter().enumerate().map(finish)).await;
        assert_eq!(outcomes(&fixture, id).await, Vec::from_iter((0..12).map(|number| number.to_string())));
        cancel(&fixture, id, CancelMode::Force).await;
    };
    join_all((0..6).map(family)).await;
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn replay_does_not_start_over_after_a_write_unless_allowed() {
    let (fixture, lease) = start_with_shard().await;
    let get = || Operation::from(StepRequest { method: http::Method::GET, ..request() });
    let send = Operation::Signal { address: address("a"), body: "1".into() };
    let answered = async |operation: Operation| {
        let id = run_with(&fixture, [get(), operation]).await;
        for step in steps(&fixture, id).await.into_iter().filter(|step| step.operation.request().is_some()) {
            respond(&fixture, lease, step.message).await;
        }
        Execution::resume(&fixture, id).await
    };
    let replay = async |request| fixture.store.work().replay(vec![request]).await.unwrap()[0];
    for harmless in [get(), SLEEP] {
        fixture.replay_first(answered(harmless).await.complete("1").await).await;
    }
    for write in [request().into(), send, spawn(None), call(None)] {
        let done = answered(write.clone()).await.complete("1").await;
        assert_eq!(fixture.replay(done).await, ReplayOutcome::WouldRepeat(1));
        let allowed = Replay { allows_repeats: true, ..fixture.replay_request(done) };
        assert!(matches!(replay(allowed).await, ReplayOutcome::Replayed(_)));

        for (allows_repeats, last_write) in [(false, Some(1)), (true, None)] {
            let dead = answered(write.clone()).await.fail().await;
            let from_start = Replay { from_step: Some(0), ..fixture.replay_request(dead) };
            assert_eq!(replay(from_start).await, ReplayOutcome::WouldRepeat(1));
            let request = Replay { allows_repeats, ..fixture.replay_request(dead) };
            assert_eq!(replay(request.clone()).await, ReplayOutcome::Replayed(request.child));
            assert_eq!(fixture.store.journals().head(request.child).await.unwrap().last_write, last_write);
        }
    }
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn consumed_signal_guards_every_later_replay() {
    let fixture = start().await;
    let dead = run_with(&fixture, [wait_for("a")]).await;
    send_signal(&fixture, "a", "approved").await;
    Execution::resume(&fixture, dead).await.fail().await;
    let replay = fixture.replay_first(dead).await;
    assert_eq!(fixture.store.journals().head(replay).await.unwrap().last_write, Some(0));

    // The replay ends without coming to the step, and so no longer has it.
    Execution::claim(&fixture, replay).await.complete("1").await;
    for from_step in [None, Some(0), Some(1)] {
        let request = Replay { from_step, ..fixture.replay_request(replay) };
        assert_eq!(fixture.store.work().replay(vec![request]).await.unwrap(), [ReplayOutcome::WouldRepeat(0)]);
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn permission_to_repeat_writes_extends_to_replayed_children() {
    let fixture = start().await;
    let parent = run_with(&fixture, [call(None)]).await;
    let child = children(&fixture, parent).await[0];
    Execution::claim(&fixture, child).await.start([spawn(None)]).suspend().await;
    for id in [child, parent] {
        Execution::resume(&fixture, id).await.fail().await;
    }
    let request = Replay { allows_repeats: true, ..fixture.replay_request(parent) };
    fixture.store.work().replay(vec![request.clone()]).await.unwrap();
    Execution::claim(&fixture, request.child).await.start([call(None)]).suspend().await;
    let ReplayOutcome::AlreadyReplayed(replay) = fixture.replay(child).await else { panic!("expected a replay") };
    assert_eq!(fixture.store.journals().head(replay).await.unwrap().last_write, None);
}

/// `--from-step` ends the reused steps earlier, and `--from-start` discards them.
#[apply(all_engines)]
#[tokio::test]
async fn replay_from_a_step_keeps_the_earlier_ones_and_their_clock() {
    let (fixture, lease) = start_with_shard().await;
    let get = Operation::from(StepRequest { method: http::Method::GET, ..request() });
    let operations = [get.clone(), request().into(), get];
    for is_done in [false, true] {
        for from_step in 0..5 {
            let began_at = fixture.now();
            let id = run_with(&fixture, operations.clone()).await;
            for step in steps(&fixture, id).await {
                respond(&fixture, lease, step.message).await;
            }
            fixture.advance(Duration::from_millis(1));
            let run = Execution::resume(&fixture, id).await;
            let id = if is_done { run.complete("1").await } else { run.fail().await };

            let repeats = from_step <= 1;
            let guarded = Replay { from_step: Some(from_step), ..fixture.replay_request(id) };
            if repeats {
                assert_eq!(
                    fixture.store.work().replay(vec![guarded.clone()]).await.unwrap(),
                    [ReplayOutcome::WouldRepeat(1)]
                );
            }
            let replay = guarded.child;
            let outcome =
                fixture.store.work().replay(vec![Replay { allows_repeats: repeats, ..guarded }]).await.unwrap();
            assert_eq!(outcome, [ReplayOutcome::Replayed(replay)]);
            let head = fixture.store.journals().head(replay).await.unwrap();
            assert_eq!(head.began_at, (from_step > 0).then_some(began_at));

            Execution::claim(&fixture, replay).await.start(operations.clone()).suspend().await;
            let expected = [0, 1, 2].map(|number| if number < from_step { "response" } else { OPEN });
            assert_eq!(outcomes(&fixture, replay).await, expected, "from step {from_step}");
            cancel(&fixture, replay, CancelMode::Force).await;
        }
    }
    assert_settled(&fixture).await;
}
