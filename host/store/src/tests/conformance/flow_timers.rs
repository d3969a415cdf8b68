//! The timers with which flows wait for their steps. See `direct` for their cost.

use forebay_core::model::journal::{NOT_IN_FLIGHT, Reception};
use forebay_core::model::message::AfterAttempt;
use forebay_core::model::step::Operation;
use forebay_platform::env::wakeups::Sleeper;
use futures_util::future::join_all;

use super::execution::*;
use super::flows::{answer, request, respond};
use super::publishing::{admit, record};
use super::*;
use crate::handles::Journals;
use crate::operations::health::RECOVERY;
use crate::testing::CommitFault;

const SECOND: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(5);

/// Stores a run that waits for a request with a timer.
async fn timed_run(fixture: &Fixture, delay: Duration) -> WorkItemId {
    let mut run = Execution::begin(fixture, None).await.start([request().into()]);
    assert!(run.receive_within(delay).await.is_none());
    run.suspend().await
}

/// Advances the clock, wakes the runs that are due, and returns the time until that is due again.
async fn wake_after(fixture: &Fixture, delay: Duration) -> Option<Duration> {
    fixture.advance(delay);
    while fixture.store.journals().wake_runs(fixture.now()).await.unwrap() == Some(Duration::ZERO) {}
    fixture.store.journals().wake_runs(fixture.now()).await.unwrap()
}

#[tokio::test]
async fn timer_that_ends_before_the_next_poll_wakes_the_poller() {
    let fixture = Fixture::new().await;
    let poller = Sleeper::new(fixture.store.journals().short_timer_set());
    timed_run(&fixture, Journals::WAKE_POLL_INTERVAL / 2).await;
    poller.finish();
}

#[apply(all_engines)]
#[tokio::test]
async fn timer_fires_only_once_the_request_has_been_in_flight_for_its_length() {
    let (fixture, lease) = start_with_shard().await;
    let id = timed_run(&fixture, TIMEOUT).await;
    let check_after = async |delay| {
        assert_eq!(wake_after(&fixture, delay - SECOND).await, Some(SECOND));
        assert_eq!(fixture.state(id).await, WorkState::Waiting);
        assert_eq!(wake_after(&fixture, SECOND).await, None);
        let mut run = Execution::resume(&fixture, id).await;
        assert_eq!(run.item.attempt, 1);
        let fired = run.receive_within(TIMEOUT).await;
        run.suspend().await;
        fired.map(|completion| (completion.number, completion.outcome))
    };
    assert_eq!(check_after(TIMEOUT).await, None, "the request is queued");
    fixture.advance(2 * SECOND);
    admit(&fixture, lease, steps(&fixture, id).await[0].message, 1).await;
    assert_eq!(check_after(3 * SECOND).await, None);
    assert_eq!(steps(&fixture, id).await.len(), 1);
    assert_eq!(check_after(2 * SECOND).await, Some((1, None)));

    let timer = steps(&fixture, id).await.remove(1);
    let reception = Reception { position: 0, at: fixture.now(), elapsed: TIMEOUT };
    assert_eq!((timer.operation, timer.reception), (Operation::Timer(TIMEOUT), Some(reception)));
    assert_eq!(wake_after(&fixture, Duration::ZERO).await, None);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn request_counts_as_sent_only_during_an_attempt_of_this_process() {
    let (fixture, lease) = start_with_shard().await;
    let id = run_with(&fixture, vec![Operation::from(request()); 2]).await;
    let messages = Vec::from_iter(steps(&fixture, id).await.iter().map(|step| step.message));
    let [first, second] = messages[..] else { panic!("expected two steps") };
    let sent_at = async |numbers: &[u32]| fixture.store.journals().sent_at(id, numbers).await.unwrap();
    admit(&fixture, lease, first, 1).await;
    assert_eq!(
        [sent_at(&[0]).await, sent_at(&[1]).await, sent_at(&[1, 0]).await],
        [START, NOT_IN_FLIGHT, NOT_IN_FLIGHT]
    );
    fixture.advance(SECOND);
    admit(&fixture, lease, second, 1).await;
    assert_eq!(sent_at(&[1, 0]).await, START + SECOND);
    record(&fixture, lease, first, 1, AfterAttempt::RetryAt(START)).await;
    assert_eq!(sent_at(&[1, 0]).await, NOT_IN_FLIGHT);
    fixture.advance(SECOND);
    admit(&fixture, lease, first, 1).await;
    assert_eq!(sent_at(&[1, 0]).await, START + 2 * SECOND);

    fixture.advance(SECOND);
    let trace = Some(AttemptTrace { duration_ms: 2_000, response: Default::default(), is_unfinished_write: false });
    let response = OutcomeRecord { trace, ended_at: fixture.now(), ..answer(second) };
    fixture.store.messages().record_outcomes(lease, vec![response], fixture.now()).await.unwrap();
    assert_eq!(steps(&fixture, id).await[1].sent_at, Some(START + SECOND));
    assert_eq!(fixture.into_reopened().await.store.journals().sent_at(id, &[0]).await.unwrap(), NOT_IN_FLIGHT);
}

#[apply(all_engines)]
#[tokio::test]
async fn timer_waits_for_a_response_that_the_database_has_failed_to_record() {
    for (duration, winner) in [(SECOND, 0), (TIMEOUT + SECOND, 1)] {
        let (fixture, lease) = start_with_shard().await;
        let id = timed_run(&fixture, TIMEOUT).await;
        let message = steps(&fixture, id).await[0].message;
        admit(&fixture, lease, message, 1).await;
        let trace = Some(AttemptTrace {
            duration_ms: duration.as_millis() as u64,
            response: Default::default(),
            is_unfinished_write: false,
        });
        let response = OutcomeRecord { trace, ended_at: START + duration, ..answer(message) };
        let record =
            async || fixture.store.messages().record_outcomes(lease, vec![response.clone()], fixture.now()).await;
        wake_after(&fixture, 2 * TIMEOUT).await;
        fixture.store.inject_fault(CommitFault::BeforeCommit);
        record().await.unwrap_err();
        let mut run = Execution::resume(&fixture, id).await;
        assert!(run.receive_within(TIMEOUT).await.is_none());
        run.suspend().await;

        fixture.advance(RECOVERY);
        assert_eq!(fixture.store.journals().sent_at(id, &[0]).await.unwrap(), START);
        record().await.unwrap();
        let mut run = Execution::resume(&fixture, id).await;
        assert_eq!(run.receive_within(TIMEOUT).await.unwrap().number, winner);
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn only_runs_that_still_wait_are_made_ready() {
    let (fixture, lease) = start_with_shard().await;
    let runs = join_all((0..300).map(|_| timed_run(&fixture, TIMEOUT))).await;
    let [ready, processing, waiting, done, forced] = runs[..5] else { unreachable!() };
    for id in [ready, processing, waiting, done] {
        respond(&fixture, lease, steps(&fixture, id).await[0].message).await;
    }
    let processing = Execution::resume(&fixture, processing).await;
    Execution::resume(&fixture, waiting).await.start([SLEEP]).suspend().await;
    Execution::resume(&fixture, done).await.complete("1").await;
    cancel(&fixture, forced, CancelMode::Force).await;
    assert_eq!(wake_after(&fixture, TIMEOUT).await, None);
    processing.complete("1").await;
    let counts = fixture.store.count_rows().await.unwrap().work_items;
    assert_eq!([WorkState::Ready, WorkState::Waiting, WorkState::Done].map(|state| counts[&state]), [296, 1, 3]);
    assert_eq!(Execution::claim(&fixture, ready).await.item.attempt, 1);
    fixture.assert_counters_match().await;
}

#[apply(server_engines)]
#[tokio::test]
async fn runs_are_woken_on_the_clock_of_the_database() {
    let fixture = start_with(|options| options.lease_clock = LeaseClock::Database).await;
    let later = timed_run(&fixture, 100 * SECOND).await;
    let due = timed_run(&fixture, Duration::from_millis(1)).await;
    while fixture.state(due).await == WorkState::Waiting {
        fixture.store.journals().wake_runs(START).await.unwrap();
    }
    assert!(fixture.store.journals().wake_runs(Timestamp::MAX).await.unwrap() > Some(Duration::ZERO));
    assert_eq!(fixture.state(later).await, WorkState::Waiting);
}

#[apply(all_engines)]
#[tokio::test]
async fn older_request_counts_as_sent_while_its_host_is_seen_alive() {
    let (fixture, lease) = start_with_shard().await;
    let id = timed_run(&fixture, TIMEOUT).await;
    admit(&fixture, lease, steps(&fixture, id).await[0].message, 1).await;
    fixture.advance(SECOND);
    let fixture = fixture.into_reopened().await;
    let [sender, joined] = [(); 2].map(|()| fixture.host_id());
    // The first of these heartbeats could be the last one of a process that has crashed.
    for (epochs, expected) in
        [(vec![lease.shard_epoch()], NOT_IN_FLIGHT), (vec![lease.shard_epoch()], START), (vec![], NOT_IN_FLIGHT)]
    {
        let heartbeat = Heartbeat { epochs, ..crate::testing::heartbeat(sender, Presence::Leaving, fixture.now()) };
        fixture.store.shards().heartbeat(heartbeat).await.unwrap();
        fixture.store.list_host(joined, LEASE, fixture.now()).await.unwrap();
        assert_eq!(fixture.store.journals().sent_at(id, &[0]).await.unwrap(), expected);
        fixture.advance(SECOND);
    }
}
