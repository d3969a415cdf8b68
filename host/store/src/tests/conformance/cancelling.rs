//! Cancellation of runs, and the wind-down of their steps and children.

use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::message::AfterAttempt;
use forebay_core::model::retention::DAY;
use forebay_core::model::step::Operation;
use futures_util::future::join_all;

use super::execution::*;
use super::flows::{answer, request, respond};
use super::publishing::{admit, record};
use super::records::set;
use super::*;
use crate::queue::finalize;

const MODES: [CancelMode; 2] = [CancelMode::Compensate, CancelMode::Force];

fn retry_tomorrow() -> Disposition {
    Disposition::Retry { failure: failure(), run_after: START + DAY, leaves_lane: false, changes: None }
}

#[apply(all_engines)]
#[tokio::test]
async fn run_without_steps_ends_at_once_and_its_lanes_advance() {
    let fixture = start().await;
    for (mode, route) in MODES.into_iter().zip(["first", "second"]) {
        let mut lane = Vec::new();
        for key in ["processing", "blocked", "delayed", "ready", "also blocked", "last"] {
            lane.push(fixture.deliver_strict(route, key, Some("s")).await);
        }
        let processing = fixture.claim(1).await.remove(0);
        assert_eq!(cancel(&fixture, lane[1], mode).await, CancelRunOutcome::Cancelled);
        assert_eq!(fixture.state(lane[2]).await, WorkState::Blocked);
        cancel(&fixture, lane[0], mode).await;
        assert_eq!(fixture.finish(&processing, done(vec![])).await, FinishOutcome::NotRecorded);
        assert_eq!(fixture.finish_next(retry_tomorrow()).await.id, lane[2]);
        cancel(&fixture, lane[2], mode).await;
        let unknown = WorkItemId::new(START, fixture.entropy());
        let batch = vec![lane[4], unknown, lane[3], lane[3], lane[0]];
        let mut expected = [CancelRunOutcome::Cancelled; 5];
        expected[1] = CancelRunOutcome::NotFound;
        assert_eq!(fixture.store.runs().cancel(batch, mode, START).await.unwrap(), expected);
        assert_eq!(fixture.drain().await, [lane[5]]);
        assert_eq!(cancel(&fixture, lane[5], mode).await, CancelRunOutcome::TooLate);
        assert_settled(&fixture).await;
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn run_with_steps_is_cancelled_in_any_state() {
    let (fixture, lease) = start_with_shard().await;
    for mode in MODES {
        for state in [WorkState::Waiting, WorkState::Ready, WorkState::Processing, WorkState::Delayed] {
            let id = Execution::begin(&fixture, Some("s")).await.start([SLEEP, wait_for("a")]).suspend().await;
            let (_, successor) = fixture.deliver(&format!("{mode:?} {state:?}"), Some("s")).await;
            if state != WorkState::Waiting {
                fire(&fixture, lease, id, 0).await;
            }
            let mut stale = None;
            match state {
                WorkState::Processing => stale = Some(Execution::resume(&fixture, id).await.start([call(None)])),
                WorkState::Delayed => _ = fixture.finish_next(retry_tomorrow()).await,
                _ => {}
            }
            assert_eq!(fixture.state(id).await, state);
            let outcome = cancel(&fixture, id, mode).await;
            assert_eq!(cancel(&fixture, id, mode).await, outcome);
            if let Some(stale) = stale {
                assert_eq!(
                    fixture.store.leases().finish(stale.suspension()).await.unwrap(),
                    FinishOutcome::NotRecorded
                );
            }
            if mode == CancelMode::Force {
                assert_eq!((outcome, &*outcomes(&fixture, id).await[1]), (CancelRunOutcome::Cancelled, "withdrawn"));
            } else {
                assert_eq!(
                    (outcome, fixture.state(successor).await),
                    (CancelRunOutcome::Cancelling, WorkState::Blocked)
                );
                let mut run = Execution::resume(&fixture, id).await;
                let attempt = 1 + u32::from(state == WorkState::Delayed);
                assert_eq!((run.item.cancellation, run.item.attempt), (Cancellation::Requested, attempt), "{state:?}");
                run.receive();
                assert_eq!(run.receive(), Some((1, "run_cancelled".to_owned())));
                run.complete("null").await;
                assert_eq!(cancel(&fixture, id, mode).await, CancelRunOutcome::Cancelled);
            }
            assert_eq!(fixture.drain().await, [successor]);
        }
    }
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn requests_in_flight_end_first_and_the_compensation_is_sent() {
    let (fixture, lease) = start_with_shard().await;
    let id = run_with(&fixture, vec![Operation::from(request()); 4]).await;
    let messages = Vec::from_iter(steps(&fixture, id).await.iter().map(|step| step.message));
    let [_, uncertain, answered, refused] = messages[..] else { panic!("expected four steps") };
    for message in [uncertain, answered, refused] {
        admit(&fixture, lease, message, 1).await;
    }
    record(&fixture, lease, uncertain, 1, AfterAttempt::Uncertain).await;
    cancel(&fixture, id, CancelMode::Compensate).await;
    assert_eq!(outcomes(&fixture, id).await, ["run_cancelled", "run_cancelled", OPEN, OPEN]);
    let error = steps(&fixture, id).await.remove(1).finished.unwrap().0.unwrap_err();
    assert!(error.message.contains("may have taken effect"), "{error:?}");
    let mut run = Execution::resume(&fixture, id).await;
    assert_eq!(run.receive(), None);
    run.suspend().await;

    assert_eq!(fixture.store.messages().record_outcomes(lease, vec![answer(answered)], START).await.unwrap(), [true]);
    record(&fixture, lease, refused, 1, AfterAttempt::RetryAt(START + DAY)).await;
    assert_eq!(wind_down(&fixture).await, 0, "a request in flight must not keep the store busy");
    wind_down_later(&fixture).await;
    assert_eq!(outcomes(&fixture, id).await, ["run_cancelled", "run_cancelled", "response", "run_cancelled"]);
    let mut run = Execution::resume(&fixture, id).await;
    assert_eq!([(); 3].map(|()| run.receive().unwrap().0), [2, 0, 1]);
    run.start_shielded([request().into()]).suspend().await;

    assert_eq!(cancel(&fixture, id, CancelMode::Compensate).await, CancelRunOutcome::Cancelling);
    wind_down_later(&fixture).await;
    assert!(respond(&fixture, lease, steps(&fixture, id).await[4].message).await);
    assert_eq!(Execution::claim(&fixture, id).await.item.cancellation, Cancellation::Requested);
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn only_force_ends_shielded_steps_and_children() {
    let (fixture, lease) = start_with_shard().await;
    let operations = || [request().into(), SLEEP, wait_for("a"), call(None), spawn(None)];
    for is_forced in [true, false] {
        let run = Execution::begin(&fixture, None).await.start_shielded(operations());
        let id = run.start(operations()).suspend().await;
        let family = children(&fixture, id).await;
        let states = async || join_all(family.iter().map(|child| fixture.state(*child))).await;
        cancel(&fixture, id, CancelMode::Compensate).await;
        wind_down_later(&fixture).await;
        let ends = outcomes(&fixture, id).await;
        assert_eq!(ends[..4], [OPEN; 4]);
        assert_eq!(ends[5..9], ["run_cancelled"; 4]);
        assert_eq!(states().await, [WorkState::Ready, WorkState::Ready, WorkState::Done, WorkState::Done]);
        let mut run = Execution::resume(&fixture, id).await;
        assert_eq!([(); 3].map(|()| run.receive().unwrap().0), [4, 9, 5], "a shielded step does not delay the news");
        run.suspend().await;

        if is_forced {
            cancel(&fixture, id, CancelMode::Force).await;
            wind_down(&fixture).await;
            assert_eq!(outcomes(&fixture, id).await[..4], ["run_cancelled", "withdrawn", "withdrawn", "withdrawn"]);
            assert_eq!(states().await, [WorkState::Done; 4]);
        } else {
            respond(&fixture, lease, steps(&fixture, id).await[0].message).await;
            fire(&fixture, lease, id, 1).await;
            send_signal(&fixture, "a", "yes").await;
            Execution::claim(&fixture, family[0]).await.complete("1").await;
            assert_eq!(outcomes(&fixture, id).await[..4], ["response", "", "yes", "1"]);
            assert_eq!(fixture.drain().await.len(), 2);
        }
        assert_settled(&fixture).await;
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn later_steps_have_no_effect_even_after_the_run_has_noticed() {
    let fixture = start().await;
    let id = run_with(&fixture, [SLEEP]).await;
    cancel(&fixture, id, CancelMode::Compensate).await;
    let mut run = Execution::resume(&fixture, id).await;
    assert_eq!(run.receive(), Some((0, "run_cancelled".to_owned())));
    let later = [request().into(), SLEEP, wait_for("a"), call(None), set("refused", "1")];
    run.start(later).start_shielded([set("kept", "1")]).start([successor(None)]).complete("1").await;
    let mut ends = outcomes(&fixture, id).await;
    assert!(ends.remove(6).contains("version"));
    assert_eq!(ends, ["run_cancelled"; 7]);
    assert_eq!(RawConnection::open(&fixture).await.count("SELECT count(*) FROM scoped_record").await, 1);
    assert_eq!(cancel(&fixture, id, CancelMode::Force).await, CancelRunOutcome::Cancelled);
    assert_eq!(fixture.drain().await, []);
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn run_that_finishes_before_it_notices_has_succeeded() {
    let (fixture, lease) = start_with_shard().await;
    let id = run_with(&fixture, [SLEEP]).await;
    fire(&fixture, lease, id, 0).await;
    cancel(&fixture, id, CancelMode::Compensate).await;
    let mut run = Execution::resume(&fixture, id).await;
    run.receive();
    run.start([spawn(None)]).complete("1").await;
    assert_eq!(cancel(&fixture, id, CancelMode::Force).await, CancelRunOutcome::TooLate);
    assert_eq!((outcomes(&fixture, id).await.remove(1), fixture.drain().await), ("run_cancelled".to_owned(), vec![]));
}

#[apply(all_engines)]
#[tokio::test]
async fn descendants_are_cancelled_in_the_same_way() {
    let fixture = start().await;
    let root = run_with(&fixture, [call(None), spawn(None)]).await;
    let [called, detached] = children(&fixture, root).await[..] else { panic!("expected two children") };
    Execution::claim(&fixture, detached).await.start([SLEEP]).suspend().await;
    Execution::claim(&fixture, called).await.start([call(None)]).suspend().await;
    let grandchild = children(&fixture, called).await[0];
    cancel(&fixture, root, CancelMode::Compensate).await;
    wind_down(&fixture).await;
    assert_eq!(fixture.state(grandchild).await, WorkState::Done);
    for id in [called, detached] {
        assert_eq!(outcomes(&fixture, id).await, ["run_cancelled"]);
    }
    assert_eq!(outcomes(&fixture, root).await[0], OPEN, "the parent waits for its child's compensation");

    let mut child = Execution::resume(&fixture, called).await;
    child.receive();
    child.start_shielded([call(None)]).suspend().await;
    wind_down_later(&fixture).await;
    assert_eq!(fixture.state(children(&fixture, called).await[1]).await, WorkState::Ready);
    cancel(&fixture, root, CancelMode::Force).await;
    wind_down(&fixture).await;
    assert_eq!(fixture.store.count_rows().await.unwrap().work_items[&WorkState::Done], 5);
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn children_of_a_replay_that_has_not_run_can_compensate() {
    let fixture = start().await;
    let dead = run_with(&fixture, [call(None), spawn(None)]).await;
    for child in children(&fixture, dead).await {
        Execution::claim(&fixture, child).await.start([SLEEP]).suspend().await;
    }
    Execution::claim(&fixture, dead).await.fail().await;
    let replay = fixture.replay_first(dead).await;
    assert_eq!(cancel(&fixture, replay, CancelMode::Compensate).await, CancelRunOutcome::Cancelled);
    wind_down(&fixture).await;
    for child in children(&fixture, dead).await {
        assert_eq!(Execution::resume(&fixture, child).await.receive(), Some((0, "run_cancelled".to_owned())));
    }
    assert_settled(&fixture).await;
}

#[apply(server_engines)]
#[tokio::test]
async fn locked_child_is_cancelled_later() {
    let fixture = start().await;
    let id = run_with(&fixture, [call(None), call(None)]).await;
    let locked = children(&fixture, id).await[0];
    let mut holder = RawConnection::open_read_committed(&fixture).await;
    let mut connection = holder.connection();
    assert!(connection.engine().skips_locked(), "this test needs SKIP LOCKED");
    connection.begin();
    connection.query(query!(finalize::LOAD, id = locked)).await.unwrap();
    cancel(&fixture, id, CancelMode::Compensate).await;
    assert_eq!(outcomes(&fixture, id).await, [OPEN, "run_cancelled"]);
    connection.rollback().await.unwrap();
    wind_down_later(&fixture).await;
    assert_eq!(outcomes(&fixture, id).await, ["run_cancelled", "run_cancelled"]);
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn thousands_of_steps_and_children_are_cancelled_in_pages_across_a_restart() {
    let mut fixture = start().await;
    let kinds = [call(None), spawn(Some("s")), wait_for("a"), request().into()];
    let operations = Vec::from_iter(kinds.into_iter().cycle().take(2_100));
    let (_, id) = fixture.deliver("large", None).await;
    // Each execution stores as many steps as fit in a transaction.
    for _ in 0..3 {
        let mut run = Execution::claim(&fixture, id).await;
        run.cursor.add_page(steps(&fixture, id).await.iter().skip(256).map(|step| step.entry()).collect());
        run.start(operations.clone()).suspend().await;
    }
    cancel(&fixture, id, CancelMode::Compensate).await;
    let open = async |fixture: &Fixture| outcomes(fixture, id).await.iter().filter(|text| *text == OPEN).count();
    // A page of the steps has ended, and so has a page of the children.
    let waits_and_requests = (2_100 - 1_024) / 2;
    assert!((waits_and_requests..=waits_and_requests + 26).contains(&open(&fixture).await));
    let live = "SELECT count(*) FROM work_item WHERE live_ancestry IS NOT NULL";
    assert_eq!(RawConnection::open(&fixture).await.count(live).await, 1_050 - 1_024);
    fixture = fixture.into_reopened().await;
    assert_eq!((wind_down(&fixture).await, open(&fixture).await), (2, 0));
    assert_eq!(fixture.drain().await, [id]);
    wind_down(&fixture).await;
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn cancellation_reaches_the_children_of_a_finished_child() {
    let fixture = start().await;
    let root = run_with(&fixture, [spawn(None), SLEEP]).await;
    let child = children(&fixture, root).await[0];
    Execution::claim(&fixture, child).await.start([spawn(None)]).complete("1").await;
    cancel(&fixture, root, CancelMode::Force).await;
    wind_down(&fixture).await;
    assert_eq!(fixture.state(children(&fixture, child).await[0]).await, WorkState::Done);
    assert_settled(&fixture).await;
}

/// A cancellation reaches all unfinished descendants, however fast they multiply.
#[apply(all_engines)]
#[tokio::test]
async fn family_cannot_grow_while_it_is_being_cancelled() {
    let fixture = start().await;
    let root = run_with(&fixture, vec![spawn(None); 1_024]).await;
    let child = children(&fixture, root).await[0];
    Execution::claim(&fixture, child).await.start(vec![spawn(None); 2]).suspend().await;
    let grandchildren = children(&fixture, child).await;
    // The first page ends with the root's own children.
    cancel(&fixture, root, CancelMode::Force).await;
    Execution::claim(&fixture, grandchildren[0]).await.start([spawn(None), SLEEP]).suspend().await;
    Execution::claim(&fixture, grandchildren[1]).await.start([successor(None)]).complete("null").await;
    assert_eq!(fixture.drain().await, []);
    wind_down(&fixture).await;
    assert_settled(&fixture).await;
}
