//! Statistics count runs and messages as the listings show them.

use forebay_api::{self as api, QueueReason};
use forebay_core::model::message::{AfterAttempt, MessageKind};
use forebay_core::model::pack::Coalescing;
use forebay_core::model::reading::RunRecord;
use forebay_core::model::retention::DAY;

use super::coalescing::finish_with_successor;
use super::execution::*;
use super::flows::request;
use super::publishing::{admit, record};
use super::retention::{POLICY, run_retention};
use super::*;

const ALL: PageRequest<EventId> = PageRequest { after: None, limit: 100 };

/// Asserts that both forms of the statistics count the same runs, messages and requests.
pub(super) fn assert_same_counts(cheap: &api::Stats, exact: &ExactStats) {
    let exact = api::Stats::from(exact.clone());
    assert_eq!(*cheap, api::Stats { claimable: cheap.claimable, exact: None, ..exact });
}

/// Returns the statistics, which must be the same in both forms.
async fn stats(fixture: &Fixture) -> api::Stats {
    let cheap = fixture.store.queries().cheap_stats(None, fixture.now()).await.unwrap();
    assert_same_counts(&cheap, &fixture.store.queries().exact_stats(None, fixture.now()).await.unwrap());
    fixture.assert_counters_match().await;
    cheap
}

/// Returns the counts of runs that are not zero, which must agree with the listing.
async fn run_counts(fixture: &Fixture) -> String {
    let stats = stats(fixture).await;
    let events = fixture.store.queries().list_events(&EventFilter::default(), ALL).await.unwrap().items;
    for (&status, &count) in &stats.runs {
        let shown = events.iter().filter(|event| event.status == Some(status)).count();
        let filter = EventFilter { status: Some(status), ..EventFilter::default() };
        let found = fixture.store.queries().list_events(&filter, ALL).await.unwrap().items.len();
        assert_eq!([shown as u64, found as u64], [count; 2], "{status}");
    }
    let queued_for = |reason| events.iter().filter(|event| event.queued_for == Some(reason)).count() as u64;
    assert_eq!([QueueReason::EarlierRun, QueueReason::Hold].map(queued_for), [stats.blocked, stats.held]);
    let counts = stats.runs.iter().filter(|(_, count)| **count > 0);
    Vec::from_iter(counts.map(|(status, count)| format!("{count} {status}"))).join(", ")
}

#[apply(all_engines)]
#[tokio::test]
async fn stats_count_runs_under_the_status_that_is_listed() {
    let fixture = start().await;
    fixture.deliver("ignored", None).await;
    let record = RunRecord::empty();
    fixture.finish_next(Disposition::Done { note: None, ignored: true, messages: vec![], record, changes: None }).await;
    assert_eq!(run_counts(&fixture).await, "1 ignored");

    let deliver = async |key| {
        let webhook = fixture.webhook(vec![fixture.event(key, Some("repo"), key)]);
        fixture.store.work().enqueue(Webhook { coalescing: Coalescing::LatestBySource, ..webhook }).await.unwrap();
    };
    deliver("first").await;
    let first = fixture.claim(1).await.remove(0);
    deliver("superseded").await;
    deliver("latest").await;
    assert_eq!(run_counts(&fixture).await, "2 queued, 1 running, 1 ignored");
    let FinishOutcome::Continued(latest) = finish_with_successor(&fixture, &first).await else {
        panic!("expected a successor")
    };
    fixture.finish(&latest, done(vec![])).await;
    assert_eq!(run_counts(&fixture).await, "2 succeeded, 2 ignored");

    cancel(&fixture, run_with(&fixture, [wait_for("a")]).await, CancelMode::Force).await;
    let compensating = run_with(&fixture, [wait_for("b")]).await;
    assert_eq!(cancel(&fixture, compensating, CancelMode::Compensate).await, CancelRunOutcome::Cancelling);
    let mut run = Execution::resume(&fixture, compensating).await;
    run.receive();
    run.complete("null").await;
    send_signal(&fixture, "unclaimed", "{}").await;
    assert_eq!(run_counts(&fixture).await, "2 succeeded, 2 ignored, 2 cancelled");

    // Retention keeps the newest message and its run, so that must not be the timer of a cancelled one.
    fixture.emit(vec![fixture.message("sink", START + 400 * DAY)]).await;
    fixture.deliver("retrying", None).await;
    let run_after = START + 400 * DAY;
    fixture.finish_next(Disposition::Retry { failure: failure(), run_after, leaves_lane: false, changes: None }).await;
    fixture.store.tenants().directory().set_hold(true);
    fixture.deliver("held", None).await;
    assert!(fixture.claim(1).await.is_empty());
    assert_eq!(run_counts(&fixture).await, "1 queued, 1 retrying, 3 succeeded, 2 ignored, 2 cancelled");
    assert_eq!(stats(&fixture).await.held, 1);

    fixture.advance(100 * DAY);
    assert!(run_retention(&fixture, &POLICY).await.runs >= 6);
    assert_eq!(run_counts(&fixture).await, "1 queued, 1 retrying, 1 succeeded");
}

#[apply(all_engines)]
#[tokio::test]
async fn stats_do_not_count_steps_as_messages() {
    let (fixture, lease) = start_with_shard().await;
    let id = run_with(&fixture, [request().into(), SLEEP]).await;
    let request = steps(&fixture, id).await[0].message;
    admit(&fixture, lease, request, 1).await;
    record(&fixture, lease, request, 1, AfterAttempt::RetryAt(START + DAY)).await;
    let totals = |stats: &api::Stats| [&stats.messages, &stats.requests].map(|counts| counts.values().sum::<u64>());
    let waiting = stats(&fixture).await;
    assert_eq!((totals(&waiting), waiting.requests[&MessageState::RetryWait]), ([0, 1], 1));

    fixture.emit(vec![fixture.message("sink", START + DAY)]).await;
    for kind in MessageKind::ALL {
        let filter = MessageFilter { kind: Some(kind), ..MessageFilter::default() };
        let page =
            fixture.store.queries().list_messages(&filter, PageRequest { after: None, limit: 100 }).await.unwrap();
        assert_eq!(page.items.len(), 1, "{kind}");
    }
    cancel(&fixture, id, CancelMode::Force).await;
    assert_eq!(totals(&stats(&fixture).await), [1, 0]);
    fixture.advance(100 * DAY);
    fixture.deliver("newest", None).await;
    assert_eq!(run_retention(&fixture, &POLICY).await.messages, 2);
    assert_eq!(totals(&stats(&fixture).await), [1, 0]);
}
