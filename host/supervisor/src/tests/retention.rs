//! Tests for the retention task's scheduling, paging and error handling.

use std::time::Duration;

use forebay_api::{DeletedRows, RetentionPass, RetentionPhase};
use forebay_core::model::retention::{DAY, RetentionPeriods};
use forebay_store::testing::{Fixture, RawConnection, done};
use forebay_store::{FinishOutcome, PURGE_PAGE_MIN, StoreError};

use super::super::retention::{RetentionOptions, RetentionTask};

const POLICY: RetentionPeriods = RetentionPeriods::from_days(30, 30, None);
const START_AFTER: Duration = Duration::from_secs(600);

fn retention_task(fixture: &Fixture) -> RetentionTask {
    let options =
        RetentionOptions { policy: POLICY, audit: POLICY.events, start_after: START_AFTER, grace: Duration::ZERO };
    RetentionTask::new(options, fixture.store.clone(), fixture.env.clone())
}

/// Creates `count` events and completes their work items.
async fn finish_events(fixture: &Fixture, count: u32) {
    for number in 0..count {
        fixture.deliver(&format!("event-{number}-{}", fixture.now().as_millis()), None).await;
        let item = fixture.claim(1).await.pop().unwrap();
        assert_eq!(fixture.finish(&item, done(vec![])).await, FinishOutcome::Applied);
    }
}

/// Ticks until a pass completes and returns its counters.
async fn run_pass(retention_task: &RetentionTask) -> RetentionPass {
    let before = retention_task.progress().last_pass;
    while retention_task.progress().last_pass == before {
        assert!(retention_task.tick().await < START_AFTER || retention_task.progress().phase == RetentionPhase::Idle);
    }
    retention_task.progress().last_pass.unwrap().pass
}

fn events(events: u64) -> DeletedRows {
    DeletedRows { events, runs: events, messages: 0, journals: 0 }
}

#[tokio::test]
async fn pass_deletes_all_pages_then_idles() {
    let fixture = Fixture::new().await;
    finish_events(&fixture, PURGE_PAGE_MIN + 10).await;
    fixture.advance(31 * DAY);
    let retention_task = retention_task(&fixture);
    assert_eq!(retention_task.progress().phase, RetentionPhase::Waiting);
    assert_eq!(retention_task.tick().await, START_AFTER, "the clock has not been stable for long enough");
    fixture.advance(START_AFTER);
    let stats = run_pass(&retention_task).await;
    assert_eq!(
        (stats.scanned, stats.removed),
        (u64::from(PURGE_PAGE_MIN) + 10, events(u64::from(PURGE_PAGE_MIN) + 10))
    );
    assert_eq!(
        (retention_task.progress().phase, retention_task.progress().removed),
        (RetentionPhase::Idle, stats.removed)
    );
    let delay = retention_task.tick().await;
    assert!(
        delay >= Duration::from_secs(60) && retention_task.progress().last_pass.unwrap().pass == stats,
        "{delay:?}"
    );
    finish_events(&fixture, 2).await;
    fixture.advance(31 * DAY);
    assert_eq!(run_pass(&retention_task).await.removed, events(2));
    fixture.store.assert_counters_match().await;
}

#[tokio::test]
async fn backlog_is_a_finding_until_it_is_gone() {
    let fixture = Fixture::new().await;
    finish_events(&fixture, PURGE_PAGE_MIN + 1).await;
    let retention_task = retention_task(&fixture);
    retention_task.tick().await;
    fixture.advance(31 * DAY);
    while retention_task.progress().removed.events == 0 {
        retention_task.tick().await;
    }
    assert!(retention_task.finding().unwrap().detail.starts_with("retention is 24 h behind"));
    run_pass(&retention_task).await;
    assert_eq!(retention_task.finding(), None);
}

#[tokio::test]
async fn hold_pauses_deletion() {
    let fixture = Fixture::new().await;
    finish_events(&fixture, 3).await;
    let retention_task = retention_task(&fixture);
    retention_task.tick().await;
    fixture.store.tenants().directory().set_hold(true);
    for _ in 0..10 {
        fixture.advance(31 * DAY);
        retention_task.tick().await;
    }
    fixture.store.tenants().directory().set_hold(false);
    assert_eq!(retention_task.progress().removed, events(0));
    assert_eq!(run_pass(&retention_task).await.removed, events(3));
}

/// A wrong system date must not cause deletions.
#[tokio::test]
async fn clock_jump_pauses_deletion() {
    let fixture = Fixture::new().await;
    finish_events(&fixture, 3).await;
    let retention_task = retention_task(&fixture);
    retention_task.tick().await;
    fixture.advance(START_AFTER);
    assert_eq!(run_pass(&retention_task).await.removed, events(0));
    // Jump a year ahead, then correct the clock before the stability period ends.
    let correct_time = fixture.now();
    fixture.clock.jump_to(correct_time + 365 * DAY);
    fixture.advance(Duration::from_secs(601));
    assert_eq!(retention_task.tick().await, START_AFTER);
    assert_eq!(retention_task.progress().phase, RetentionPhase::Waiting);
    fixture.advance(START_AFTER / 2);
    assert_eq!(retention_task.tick().await, START_AFTER / 2);
    fixture.clock.jump_to(correct_time);
    assert_eq!(retention_task.tick().await, START_AFTER);
    fixture.advance(START_AFTER);
    assert_eq!(run_pass(&retention_task).await.removed, events(0));
    assert_eq!(fixture.store.queries().stats().await.unwrap().work_items.values().sum::<u64>(), 3);
}

#[tokio::test]
async fn store_failure_is_retried() {
    let fixture = Fixture::new().await;
    finish_events(&fixture, 3).await;
    fixture.advance(31 * DAY);
    let retention_task = retention_task(&fixture);
    retention_task.tick().await;
    fixture.advance(START_AFTER);
    fixture.store.close().await;
    let delay = retention_task.tick().await;
    assert!(delay >= Duration::from_secs(1), "{delay:?}");
    assert!(matches!(fixture.store.probe().await, Err(StoreError::Unavailable(_))));
    assert_eq!(
        (retention_task.progress().phase, retention_task.progress().last_pass),
        (RetentionPhase::Deleting, None)
    );
}

#[tokio::test]
async fn pass_removes_the_counters_that_rollouts_leave_behind() {
    let fixture = Fixture::new().await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute(
        "WITH RECURSIVE number (n) AS (SELECT 2 UNION ALL SELECT n + 1 FROM number WHERE n < 1000)
        INSERT INTO work_item_counter (pack, work_type, generation, state, stripe, count)
        SELECT 'github', 1, n, 1, column1, column2 FROM number, (VALUES (0, 1), (5, 2), (6, -3))",
    )
    .await;
    let retention_task = retention_task(&fixture);
    retention_task.tick().await;
    fixture.advance(START_AFTER);
    run_pass(&retention_task).await;
    assert_eq!(raw.count("SELECT count(*) FROM work_item_counter").await, 0);
}
