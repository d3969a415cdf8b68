//! Executor tests with a real store and scripted flows that fail, hang or panic.

mod body_budget;
mod resident;
mod waiting;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use forebay_api::RunStatus;
use forebay_core::model::failure::FailureClass;
use forebay_core::model::message::MessageState;
use forebay_core::model::pack::{Coalescing, FailedHeadPolicy, GuestLimits, HeadPolicy, Manifest};
use forebay_core::model::retry::RetryPolicy;
use forebay_core::model::time::Due;
use forebay_core::model::work_item::WorkState;
use forebay_store::testing::CommitFault;
use forebay_store::testing::RawConnection;
use forebay_wasm::{EmittedMessage, FlowOutput};
use futures_util::FutureExt;
use tokio::sync::Semaphore;

use super::testing::{Harness, Step, manifest, succeed};
use super::{ExecuteOptions, Executors, WorkRenewalResult};

const LEASE: Duration = Duration::from_secs(30);
const SHORT_DELAY: Duration = Duration::from_millis(20);

fn message(due: Due) -> EmittedMessage {
    EmittedMessage {
        destination: "sink".parse().unwrap(),
        body: Bytes::from_static(b"out"),
        content_type: "text/plain".to_owned(),
        headers: Vec::new(),
        ordering_key: None,
        idempotency_key: None,
        due,
        expire_at: None,
    }
}

fn emit_one() -> Step {
    Step::Succeed(FlowOutput { note: Some("sent".to_owned()), messages: vec![message(Due::Now)], ..FlowOutput::EMPTY })
}

async fn run_all(harness: &Harness, executors: &Executors) -> usize {
    let claimed = harness.claim_into(executors, executors.slots().total()).await;
    executors.idle().await;
    claimed
}

#[tokio::test]
async fn execution_records_outcome_and_messages() {
    let harness = Harness::new().await;
    harness.load(|event, _| if event.body == "in" { emit_one() } else { Step::Ignore });
    let [emitter, ignored] = harness.enqueue(["in", "other"]).await;
    let executors = harness.executors(4);
    assert_eq!(run_all(&harness, &executors).await, 2);

    let emitter = harness.detail(emitter).await;
    assert_eq!((emitter.status, emitter.note.as_deref()), (RunStatus::Succeeded, Some("sent")));
    let ignored = harness.detail(ignored).await;
    assert_eq!((ignored.status, ignored.note.as_deref()), (RunStatus::Ignored, Some("of no interest")));
    let messages = harness.store.queries().event(emitter.event_id).await.unwrap().unwrap().messages;
    assert_eq!(messages.len(), 1);
    assert_eq!(messages[0].state, MessageState::Scheduled);
    assert_eq!(messages[0].due_at, harness.now());
    assert_eq!(executors.progress().finishes(), 2);
}

#[tokio::test]
async fn flow_runs_only_after_claim_commits() {
    let harness = Harness::new().await;
    let calls = Arc::new(AtomicU32::new(0));
    let (count, data) = (Arc::clone(&calls), harness.directory().join("data"));
    harness.load(move |event, attempt| {
        // Inspect the row from inside the flow, on a dedicated connection to avoid blocking the store.
        let id: String = event.id.as_bytes().iter().map(|byte| format!("{byte:02x}")).collect();
        let sql = format!(
            "SELECT count(*) FROM work_item WHERE event_id = X'{id}' AND state = 3 AND attempt = {attempt} \
             AND lease_token IS NOT NULL"
        );
        let data = data.clone();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let query = async move { RawConnection::open_dir(&data).await.count(&sql).await };
        assert_eq!(std::thread::spawn(move || runtime.block_on(query)).join().unwrap(), 1);
        count.fetch_add(1, Ordering::SeqCst);
        succeed()
    });
    harness.enqueue(["a", "b", "c"]).await;
    let (first, second) = (harness.executors(2), harness.executors(8));
    assert_eq!(harness.claim_into(&first, 2).await, 2);
    assert_eq!(harness.claim_into(&second, 8).await, 1, "claimed rows cannot be claimed again");
    first.idle().await;
    second.idle().await;
    assert_eq!(calls.load(Ordering::SeqCst), 3, "once for each event");
}

#[tokio::test]
async fn panic_fails_only_its_own_attempt() {
    let harness = Harness::new().await;
    harness.load(|event, attempt| if event.body == "bad" && attempt == 1 { Step::Panic } else { succeed() });
    let [bad, good] = harness.enqueue(["bad", "good"]).await;
    let executors = harness.executors(2);
    run_all(&harness, &executors).await;

    assert_eq!(harness.detail(good).await.state, WorkState::Done);
    let failed = harness.detail(bad).await;
    assert_eq!((failed.state, failed.failures, failed.attempt), (WorkState::Delayed, 1, 1));
    assert_eq!(failed.failure.unwrap().class, FailureClass::Host);
    assert_eq!(executors.slots().free(), 2, "the slot should be released");

    harness.clock.advance(Duration::from_secs(2));
    assert_eq!(run_all(&harness, &executors).await, 1);
    let done = harness.detail(bad).await;
    assert_eq!((done.state, done.failures, done.attempt), (WorkState::Done, 1, 2));
}

#[tokio::test]
async fn slot_hands_off_to_latest_row_of_source() {
    let harness = Harness::new().await;
    let latch = Arc::new(Semaphore::new(0));
    let flow_latch = Arc::clone(&latch);
    let mut coalescing = manifest(FailedHeadPolicy::DEFAULT);
    coalescing.routes[0].coalescing = Coalescing::LatestBySource;
    let mut starts = harness.load_with_manifest(coalescing, move |event, _| {
        if event.body == "first" { Step::Wait(Arc::clone(&flow_latch)) } else { succeed() }
    });
    let [first] = harness.enqueue_coalescing("repo", ["first"]).await;
    let executors = harness.executors(1);
    harness.claim_into(&executors, 1).await;
    starts.recv().await.unwrap();
    let successors = harness.enqueue_coalescing("repo", ["second", "third", "latest"]).await;
    latch.add_permits(1);
    executors.idle().await;
    assert_eq!(executors.slots().free(), 1);
    let latest = harness.detail(successors[2]).await;
    assert_eq!((harness.detail(first).await.state, latest.status), (WorkState::Done, RunStatus::Succeeded));
    for superseded in &successors[..2] {
        let row = harness.detail(*superseded).await;
        assert_eq!(
            (row.state, row.attempt, row.note),
            (WorkState::Done, 0, Some(format!("superseded by {}", successors[2])))
        );
    }
}

/// A hung guest is terminated at the deadline, and its row is retried.
#[tokio::test]
async fn hanging_flow_times_out_without_affecting_others() {
    let harness = Harness::new().await;
    let limits = GuestLimits { deadline: SHORT_DELAY, ..GuestLimits::DEFAULT };
    let short_deadline = Manifest { limits, ..manifest(FailedHeadPolicy::DEFAULT) };
    harness.load_with_manifest(short_deadline, |event, _| if event.body == "hang" { Step::Hang } else { succeed() });
    let [hung, good] = harness.enqueue(["hang", "good"]).await;
    run_all(&harness, &harness.executors(2)).await;

    assert_eq!(harness.detail(good).await.state, WorkState::Done);
    let failed = harness.detail(hung).await;
    assert_eq!((failed.state, failed.failures), (WorkState::Delayed, 1));
    assert_eq!(failed.failure.unwrap().class, FailureClass::Deadline);
}

#[tokio::test]
async fn host_deadline_caps_manifest_deadline() {
    let harness = Harness::new().await;
    harness.load(|_, _| Step::Hang);
    let [hung] = harness.enqueue(["hang"]).await;
    let options = ExecuteOptions { slots: 1, deadline_max: SHORT_DELAY, ..ExecuteOptions::default() };
    run_all(&harness, &Executors::new(harness.deps(options))).await;
    assert_eq!(harness.detail(hung).await.failure.unwrap().class, FailureClass::Deadline);
}

#[tokio::test]
async fn expired_lease_cancels_execution_without_outcome() {
    let harness = Harness::new().await;
    let mut starts = harness.load(|_, attempt| if attempt == 1 { Step::Hang } else { succeed() });
    let [id] = harness.enqueue(["a"]).await;
    let executors = harness.executors(1);
    harness.claim_into(&executors, 1).await;
    starts.recv().await.unwrap();

    harness.clock.advance(LEASE);
    assert_eq!(executors.lease_renewer().tick(harness.now()).await, WorkRenewalResult::Idle);
    executors.idle().await;
    let row = harness.detail(id).await;
    assert_eq!((row.state, row.failures), (WorkState::Processing, 0), "nothing was recorded");

    harness.clock.advance(Duration::from_secs(1));
    assert_eq!(run_all(&harness, &executors).await, 1, "the stale row should be reclaimed");
    let row = harness.detail(id).await;
    assert_eq!((row.state, row.attempt, row.failures), (WorkState::Done, 2, 0));
}

#[tokio::test]
async fn lease_expiry_cancels_execution_during_renewal() {
    let harness = Harness::new().await;
    let mut starts = harness.load(|_, _| Step::Hang);
    let [id] = harness.enqueue(["a"]).await;
    let executors = harness.executors(1);
    harness.claim_into(&executors, 1).await;
    starts.recv().await.unwrap();
    let mut lock = harness.raw_connection().await;
    lock.execute("BEGIN IMMEDIATE").await;

    harness.clock.advance(LEASE - SHORT_DELAY);
    let renewer = executors.lease_renewer();
    let mut renewal = pin!(renewer.tick(harness.now()));
    assert_eq!(renewal.as_mut().now_or_never(), None, "the database is locked");
    harness.clock.advance(SHORT_DELAY);
    tokio::select! {
        biased;
        () = executors.idle() => {}
        renewed = &mut renewal => panic!("execution outlived its lease: {renewed:?}"),
    }
    assert_eq!(renewal.await, WorkRenewalResult::Failed);
    lock.execute("ROLLBACK").await;
    let row = harness.detail(id).await;
    assert_eq!((row.state, row.failures), (WorkState::Processing, 0), "nothing was recorded");
}

#[tokio::test]
async fn renewal_extends_leases() {
    let harness = Harness::new().await;
    let latch = Arc::new(Semaphore::new(0));
    let flow_latch = Arc::clone(&latch);
    let mut starts = harness.load(move |_, _| Step::Wait(Arc::clone(&flow_latch)));
    let ids = harness.enqueue(["a", "b"]).await;
    let executors = harness.executors(2);
    harness.claim_into(&executors, 2).await;
    for _ in ids {
        starts.recv().await.unwrap();
    }
    let renewer = executors.lease_renewer();
    for _ in 0..5 {
        harness.clock.advance(LEASE * 2 / 3);
        assert_eq!(
            renewer.tick(harness.now()).await,
            WorkRenewalResult::Completed { renewed: 2, lost: 0 },
            "one request renews both"
        );
    }
    latch.add_permits(2);
    executors.idle().await;
    for id in ids {
        let row = harness.detail(id).await;
        assert_eq!((row.state, row.attempt), (WorkState::Done, 1));
    }
}

#[tokio::test]
async fn reclaimed_row_is_cancelled_at_next_renewal() {
    let harness = Harness::new().await;
    let mut starts = harness.load(|_, attempt| if attempt == 1 { Step::Hang } else { emit_one() });
    let [id] = harness.enqueue(["a"]).await;
    let loser = harness.suspended_executors(1);
    harness.claim_into(&loser, 1).await;
    starts.recv().await.unwrap();
    harness.clock.advance(LEASE + Duration::from_secs(1));
    let winner = harness.executors(1);
    assert_eq!(run_all(&harness, &winner).await, 1);

    assert_eq!(loser.lease_renewer().tick(harness.now()).await, WorkRenewalResult::Completed { renewed: 0, lost: 1 });
    loser.idle().await;
    let row = harness.detail(id).await;
    assert_eq!((row.state, row.attempt, row.failures), (WorkState::Done, 2, 0));
}

#[tokio::test]
async fn stale_lease_cannot_finalize() {
    let harness = Harness::new().await;
    let latch = Arc::new(Semaphore::new(0));
    let flow_latch = Arc::clone(&latch);
    let mut starts =
        harness.load(move |_, attempt| if attempt == 1 { Step::Wait(Arc::clone(&flow_latch)) } else { emit_one() });
    let [id] = harness.enqueue(["a"]).await;
    let loser = harness.suspended_executors(1);
    harness.claim_into(&loser, 1).await;
    starts.recv().await.unwrap();
    harness.clock.advance(LEASE + Duration::from_secs(1));
    run_all(&harness, &harness.executors(1)).await;

    latch.add_permits(1);
    loser.idle().await;
    let row = harness.detail(id).await;
    assert_eq!((row.state, row.attempt, row.note.as_deref()), (WorkState::Done, 2, Some("sent")));
    assert_eq!(loser.progress().finishes(), 0);
    assert_eq!(harness.store.queries().event(row.event_id).await.unwrap().unwrap().messages.len(), 1);
}

#[tokio::test]
async fn unconfirmed_finish_is_applied_once() {
    for fault in CommitFault::ALL {
        let harness = Harness::new().await;
        let store = harness.store.clone();
        harness.load(move |_, _| {
            // The next transaction is the finish.
            store.inject_fault(fault);
            emit_one()
        });
        let [first, next, last] = harness.enqueue_in_lane("pr-1", ["first", "next", "last"]).await;
        let executors = harness.executors(1);
        assert_eq!(run_all(&harness, &executors).await, 1);

        let row = harness.detail(first).await;
        assert_eq!((row.state, row.attempt, row.failures), (WorkState::Done, 1, 0), "{fault:?}");
        assert_eq!(harness.store.queries().event(row.event_id).await.unwrap().unwrap().messages.len(), 1, "{fault:?}");
        assert_eq!(harness.detail(next).await.state, WorkState::Ready, "{fault:?}");
        assert_eq!(harness.detail(last).await.state, WorkState::Blocked, "{fault:?}: the lane advances only once");
        harness.store.assert_counters_match().await;
        assert_eq!(executors.progress().finishes(), 1, "{fault:?}");
    }
}

/// Retries use capped exponential backoff with jitter. When the budget is exhausted, the row is `dead`, visible and
/// replayable.
#[tokio::test]
async fn failures_back_off_until_budget_is_exhausted() {
    let harness = Harness::new().await;
    harness.load(|_, _| Step::Fail(FailureClass::Deadline));
    let [id] = harness.enqueue(["a"]).await;
    let retry = RetryPolicy { initial: Duration::from_secs(1), max: Duration::from_secs(4), failures_max: 4 };
    let options = ExecuteOptions { slots: 1, retry, ..ExecuteOptions::default() };
    let executors = Executors::new(harness.deps(options));
    for failures in 1..retry.failures_max {
        assert_eq!(run_all(&harness, &executors).await, 1);
        let row = harness.detail(id).await;
        assert_eq!((row.state, row.failures), (WorkState::Delayed, failures));
        assert!(row.run_after > harness.now());
        assert_eq!(run_all(&harness, &executors).await, 0, "the retry is not due yet");
        harness.clock.advance(retry.max);
    }
    assert_eq!(run_all(&harness, &executors).await, 1);
    let row = harness.detail(id).await;
    assert_eq!((row.state, row.failures, row.attempt), (WorkState::Dead, 4, 4));
    assert_eq!(row.failure.unwrap().message, "scripted failure");
    harness.clock.advance(Duration::from_secs(3_600));
    assert_eq!(run_all(&harness, &executors).await, 0);
}

#[tokio::test]
async fn permanent_failure_is_not_retried() {
    let harness = Harness::new().await;
    harness.load(|_, _| Step::Fail(FailureClass::InvalidInput));
    let [id] = harness.enqueue(["a"]).await;
    run_all(&harness, &harness.executors(1)).await;
    let row = harness.detail(id).await;
    assert_eq!((row.state, row.failures), (WorkState::Dead, 1));
}

#[tokio::test]
async fn retrying_head_blocks_lane_until_dead() {
    let harness = Harness::new().await;
    harness.load(|event, _| if event.body == "bad" { Step::Fail(FailureClass::Deadline) } else { succeed() });
    let [bad, next] = harness.enqueue_in_lane("pr-1", ["bad", "next"]).await;
    let [other_lane] = harness.enqueue_in_lane("pr-2", ["elsewhere"]).await;
    let retry = RetryPolicy { failures_max: 2, ..ExecuteOptions::default().retry };
    let executors = Executors::new(harness.deps(ExecuteOptions { slots: 4, retry, ..ExecuteOptions::default() }));

    assert_eq!(run_all(&harness, &executors).await, 2, "only the two lane heads are claimable");
    assert_eq!(harness.detail(other_lane).await.state, WorkState::Done);
    assert_eq!(harness.detail(bad).await.state, WorkState::Delayed);
    assert_eq!(run_all(&harness, &executors).await, 0);
    assert_eq!(harness.detail(next).await.state, WorkState::Blocked);

    harness.clock.advance(Duration::from_secs(2));
    assert_eq!(run_all(&harness, &executors).await, 1);
    assert_eq!(harness.detail(bad).await.state, WorkState::Dead);
    assert_eq!(run_all(&harness, &executors).await, 1);
    assert_eq!(harness.detail(next).await.state, WorkState::Done);
}

#[tokio::test]
async fn skip_policy_lets_successors_pass_retrying_head() {
    let harness = Harness::new().await;
    let skip_manifest = manifest(FailedHeadPolicy { retrying: HeadPolicy::Skip, failed: HeadPolicy::Skip });
    harness.load_with_manifest(skip_manifest, |event, _| {
        if event.body == "bad" { Step::Fail(FailureClass::Deadline) } else { succeed() }
    });
    let [bad, next] = harness.enqueue_in_lane("pr-1", ["bad", "next"]).await;
    let executors = harness.executors(4);
    assert_eq!(run_all(&harness, &executors).await, 1);
    assert_eq!(run_all(&harness, &executors).await, 1);
    assert_eq!(harness.detail(bad).await.state, WorkState::Delayed);
    assert_eq!(harness.detail(next).await.state, WorkState::Done);
}

#[tokio::test]
async fn drain_releases_unfinished_rows() {
    let harness = Harness::new().await;
    let mut starts = harness.load(|event, _| if event.body == "hang" { Step::Hang } else { succeed() });
    let [hung, good] = harness.enqueue(["hang", "good"]).await;
    let executors = harness.executors(2);
    harness.claim_into(&executors, 2).await;
    starts.recv().await.unwrap();
    starts.recv().await.unwrap();
    while executors.slots().in_use() > 1 {
        executors.slots().released().await;
    }
    executors.drain(SHORT_DELAY).await;

    assert_eq!(executors.slots().free(), 2);
    assert_eq!(harness.detail(good).await.state, WorkState::Done);
    let released = harness.detail(hung).await;
    assert_eq!((released.state, released.failures), (WorkState::Ready, 0), "a release is not a failure");
    assert_eq!(executors.progress().finishes(), 1, "a release does not count as a finish");
}

#[tokio::test]
async fn rows_of_unloaded_generation_are_released() {
    let harness = Harness::new().await;
    let [id] = harness.enqueue(["a"]).await;
    let executors = harness.executors(1);
    assert_eq!(harness.claim_for(&executors, vec![harness.generation], 1).await, 1);
    executors.idle().await;
    let row = harness.detail(id).await;
    assert_eq!((row.state, row.failures), (WorkState::Ready, 0));
}

#[tokio::test]
async fn corrupt_event_fails_without_affecting_batch() {
    let harness = Harness::new().await;
    harness.load(|_, _| succeed());
    let [before] = harness.enqueue(["before"]).await;
    let [corrupt] = harness.enqueue(["unreadable"]).await;
    let [after] = harness.enqueue(["after"]).await;
    harness.raw_connection().await.execute("UPDATE receipt SET headers = x'09' WHERE ordinal = 2").await;
    let retry = RetryPolicy { failures_max: 2, ..ExecuteOptions::default().retry };
    let executors = Executors::new(harness.deps(ExecuteOptions { slots: 4, retry, ..ExecuteOptions::default() }));

    assert_eq!(run_all(&harness, &executors).await, 3, "one batch");
    for neighbour in [before, after] {
        let row = harness.detail(neighbour).await;
        assert_eq!((row.state, row.attempt), (WorkState::Done, 1));
    }
    let row = harness.detail(corrupt).await;
    assert_eq!((row.state, row.failures), (WorkState::Delayed, 1));
    let failure = row.failure.unwrap();
    assert_eq!((failure.class, failure.message.as_str()), (FailureClass::Host, "failed to decode the stored event"));

    harness.clock.advance(Duration::from_secs(2));
    assert_eq!(run_all(&harness, &executors).await, 1);
    assert_eq!(harness.detail(corrupt).await.state, WorkState::Dead, "the retry budget is exhausted");
}

/// Output that the database cannot hold fails the run and counts against its retry budget.
#[tokio::test]
async fn unstorable_outcome_is_recorded_as_failure() {
    let harness = Harness::new().await;
    let output = |content_type: &str| {
        let message = EmittedMessage {
            destination: "sink".parse().unwrap(),
            body: Bytes::from_static(b"body"),
            content_type: content_type.to_owned(),
            headers: Vec::new(),
            ordering_key: None,
            idempotency_key: None,
            due: Due::Now,
            expire_at: None,
        };
        FlowOutput { messages: vec![message], ..FlowOutput::EMPTY }
    };
    harness
        .load(move |event, _| Step::Succeed(output(if event.body == "bad" { "text/rejected" } else { "text/plain" })));
    let mut connection = harness.raw_connection().await;
    connection
        .execute(
            "CREATE TRIGGER rejected BEFORE INSERT ON message_payload WHEN NEW.content_type = 'text/rejected' \
             BEGIN SELECT RAISE(ABORT, 'value too large'); END",
        )
        .await;
    let [bad, good] = harness.enqueue(["bad", "good"]).await;
    let executors = harness.executors(2);
    assert_eq!(run_all(&harness, &executors).await, 2);
    assert_eq!(harness.detail(good).await.state, WorkState::Done);
    let failed = harness.detail(bad).await;
    assert_eq!((failed.state, failed.attempt, failed.failures), (WorkState::Delayed, 1, 1));
    let failure = failed.failure.unwrap();
    assert_eq!(failure.class, FailureClass::Host);
    assert!(failure.message.contains("cannot be stored"), "{failure}");
    harness.store.assert_counters_match().await;
}
