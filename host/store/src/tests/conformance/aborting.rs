//! Tests of requests that their flows abort, for example after a sleep has won a race against them.
//!
//! These requests are queued as messages. `direct` covers those that are sent without a message.

use forebay_core::model::message::AfterAttempt;
use forebay_core::model::retention::DAY;

use super::execution::*;
use super::flows::{answer, request, respond};
use super::publishing::{admit, outcome, record};
use super::*;

/// Stores a run whose sleep has won a race against a request. Returns it with the request's message.
async fn lost_race(fixture: &Fixture, lease: ShardLease) -> (WorkItemId, MessageId) {
    let id = run_with(fixture, [request().into(), SLEEP]).await;
    fire(fixture, lease, id, 1).await;
    (id, steps(fixture, id).await[0].message)
}

/// Executes such a run until it has aborted the request.
async fn abort(fixture: &Fixture, id: WorkItemId) -> Execution<'_> {
    let mut run = Execution::resume(fixture, id).await;
    assert_eq!(run.receive().unwrap().0, 1);
    assert!(run.cursor.withdraw(0));
    run
}

#[apply(all_engines)]
#[tokio::test]
async fn request_that_is_not_in_flight_ends_with_its_abort() {
    let (fixture, lease) = start_with_shard().await;
    for attempt in [None, Some(AfterAttempt::RetryAt(START + DAY)), Some(AfterAttempt::Uncertain)] {
        let (id, message) = lost_race(&fixture, lease).await;
        if let Some(after) = attempt {
            admit(&fixture, lease, message, 1).await;
            record(&fixture, lease, message, 1, after).await;
        }
        abort(&fixture, id).await.suspend().await;
        assert_eq!(outcomes(&fixture, id).await, ["withdrawn", ""]);
        let is_doubtful = error_message(&fixture, id, 0).await.contains("may have taken effect");
        assert_eq!(is_doubtful, attempt == Some(AfterAttempt::Uncertain));
        assert_eq!(admit(&fixture, lease, message, 1).await, Admission::Stale);
        assert_settled(&fixture).await;
        abort(&fixture, id).await.complete("1").await;
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn request_in_flight_keeps_its_run_open_and_gets_no_further_attempt() {
    let (fixture, lease) = start_with_shard().await;
    for ending in ["dropped", "admitted again", "left for later", "answered"] {
        let (id, message) = lost_race(&fixture, lease).await;
        admit(&fixture, lease, message, 1).await;
        abort(&fixture, id).await.suspend().await;
        wind_down_later(&fixture).await;
        assert_eq!(fixture.store.runs().aborted_requests().await.unwrap(), [message]);
        assert_eq!(fixture.state(id).await, WorkState::Waiting);

        let attempt = match ending {
            "dropped" => OutcomeRecord { uncertain: true, ..outcome(message, 1, 1, AfterAttempt::Dead) },
            "answered" => answer(message),
            _ => outcome(message, 1, 1, AfterAttempt::RetryAt(START)),
        };
        assert_eq!(
            fixture.store.messages().record_outcomes(lease, vec![attempt], fixture.now()).await.unwrap(),
            [true]
        );
        match ending {
            "admitted again" => assert_eq!(admit(&fixture, lease, message, 1).await, Admission::Stale),
            "left for later" => wind_down_later(&fixture).await,
            _ => {}
        }
        let expected = if ending == "answered" { "response" } else { "withdrawn" };
        assert_eq!(outcomes(&fixture, id).await[0], expected, "{ending}");
        abort(&fixture, id).await.complete("1").await;
        wind_down_later(&fixture).await;
        assert_settled(&fixture).await;
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn forced_run_is_listed_and_not_replayed_until_its_request_has_ended() {
    let (fixture, lease) = start_with_shard().await;
    let id = run_with(&fixture, [request().into()]).await;
    let message = steps(&fixture, id).await[0].message;
    admit(&fixture, lease, message, 1).await;
    for (mode, expected) in [(CancelMode::Compensate, vec![]), (CancelMode::Force, vec![id])] {
        cancel(&fixture, id, mode).await;
        wind_down_later(&fixture).await;
        assert_eq!(fixture.store.runs().forced().await.unwrap(), expected);
    }
    assert!(fixture.state(id).await.is_terminal());
    assert!(matches!(fixture.replay(id).await, ReplayOutcome::NotFinished(_)));
    let dropped = OutcomeRecord { uncertain: true, ..outcome(message, 1, 1, AfterAttempt::Dead) };
    assert_eq!(fixture.store.messages().record_outcomes(lease, vec![dropped], fixture.now()).await.unwrap(), [true]);
    wind_down_later(&fixture).await;
    assert_eq!(fixture.store.runs().forced().await.unwrap(), []);
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn abort_leaves_a_response_and_other_requests_alone() {
    let (fixture, lease) = start_with_shard().await;
    let (id, message) = lost_race(&fixture, lease).await;
    let run = abort(&fixture, id).await;
    respond(&fixture, lease, message).await;
    let mut run = run.start([request().into(), request().into()]);
    assert!(run.cursor.withdraw(3));
    run.suspend().await;
    wind_down_later(&fixture).await;
    assert_eq!(outcomes(&fixture, id).await, ["response", "", OPEN, "withdrawn"]);
    assert_eq!(fixture.store.runs().aborted_requests().await.unwrap(), []);
    assert!(respond(&fixture, lease, steps(&fixture, id).await[2].message).await);
    assert_settled(&fixture).await;
}
