//! Tests of how the progress that a flow reports to the application is stored, and of how long it is kept.

use forebay_core::model::flow::FlowChanges;
use forebay_core::model::progress::Progress;
use forebay_core::model::retention::{DAY, RetentionPeriods};

use super::direct::Resident;
use super::execution::*;
use super::flows::purge_everything;
use super::records::set;
use super::retention::{POLICY, run_retention};
use super::*;

fn reporting(json: &str) -> Option<Box<FlowChanges>> {
    FlowChanges { progress: Some(Progress::new(json.into()).unwrap()), ..FlowChanges::default() }.boxed()
}

fn with_progress(mut finish: Finish, json: &str) -> Finish {
    finish.disposition.changes_mut().unwrap().progress = Some(Progress::new(json.into()).unwrap());
    finish
}

async fn commit(fixture: &Fixture, finish: Finish) -> FinishOutcome {
    fixture.store.leases().finish(finish).await.unwrap()
}

/// Returns the progress of an execution, once it has checked that the quotas count it exactly.
async fn stored(fixture: &Fixture, id: WorkItemId) -> Option<String> {
    fixture.assert_counters_match().await;
    fixture.store.queries().work_item(id).await.unwrap().unwrap().progress.map(|json| json.to_string())
}

/// Progress is stored with the run's next commit, even one that records a failure.
#[apply(all_engines)]
#[tokio::test]
async fn every_kind_of_commit_stores_the_progress() {
    let fixture = start().await;
    let run = Execution::begin(&fixture, None).await.start([set("a", "1")]);
    let id = run.item.id;
    let suspension = run.suspension();
    commit(&fixture, with_progress(suspension.clone(), "22")).await;
    assert_eq!(stored(&fixture, id).await.unwrap(), "22");

    let item = Execution::claim(&fixture, id).await.item;
    assert_eq!(commit(&fixture, with_progress(suspension, "0")).await, FinishOutcome::NotRecorded);
    fixture.finish(&item, Disposition::Release).await;
    assert_eq!(stored(&fixture, id).await.unwrap(), "22");

    let item = Execution::claim(&fixture, id).await.item;
    let changes = reporting("4444");
    fixture
        .finish(&item, Disposition::Retry { failure: failure(), run_after: START, leaves_lane: false, changes })
        .await;
    assert_eq!(stored(&fixture, id).await.unwrap(), "4444");

    fixture.advance(Duration::from_secs(1));
    let item = Execution::claim(&fixture, id).await.item;
    fixture.finish(&item, Disposition::Dead { failure: failure(), leaves_lane: true, changes: reporting("1") }).await;
    assert_eq!(stored(&fixture, id).await.unwrap(), "1");
}

/// Successors and the replays of failed executions begin with the run's progress.
#[apply(all_engines)]
#[tokio::test]
async fn progress_stays_with_its_run_until_that_is_deleted() {
    let fixture = start().await;
    let run = Execution::begin(&fixture, None).await.start([successor(None)]);
    let first = run.item.id;
    commit(&fixture, with_progress(run.completion(""), "333")).await;
    let second = children(&fixture, first).await[0];
    assert_eq!(stored(&fixture, second).await.unwrap(), "333");

    Execution::claim(&fixture, second).await.fail().await;
    let replay = fixture.replay_first(second).await;
    assert_eq!(stored(&fixture, replay).await.unwrap(), "333");
    let run = Execution::claim(&fixture, replay).await.start([spawn(None)]);
    commit(&fixture, with_progress(run.completion("7"), "55555")).await;
    let child = children(&fixture, replay).await[0];
    assert_eq!(stored(&fixture, child).await, None);
    Execution::claim(&fixture, child).await.complete("1").await;

    fixture.advance(2 * DAY);
    assert!(run_retention(&fixture, &RetentionPeriods { journals: DAY, ..POLICY }).await.journals > 0);
    assert_eq!(stored(&fixture, first).await.unwrap(), "333");
    assert_eq!(stored(&fixture, replay).await.unwrap(), "55555");
    purge_everything(&fixture).await;
    fixture.assert_counters_match().await;
}

#[tokio::test]
async fn replay_of_a_successful_run_starts_without_progress() {
    let fixture = start().await;
    let run = Execution::begin(&fixture, None).await;
    commit(&fixture, with_progress(run.completion("1"), "100")).await;
    assert_eq!(stored(&fixture, fixture.replay_first(run.item.id).await).await, None);
}

#[apply(all_engines)]
#[tokio::test]
async fn progress_adds_no_statement_to_a_direct_step() {
    let fixture = start().await;
    let mut run = Resident::waiting(&fixture, 1).await;
    let mut counts = Vec::new();
    for (answered, json) in [(0, None), (1, None), (2, Some("22")), (3, Some("1")), (4, None)] {
        let mut finish = run.suspension(&fixture, &[answered], 1);
        if let Some(json) = json {
            finish = with_progress(finish, json);
        }
        counts.push(commit_group(&fixture, vec![finish.clone()], Vec::new()).await.len());
        // This only tells the run that its step is stored.
        assert_eq!(run.commit(&fixture, finish).await, FinishOutcome::NotRecorded);
    }
    assert_eq!(counts[2..], [counts[1]; 3]);
    assert_eq!(stored(&fixture, run.item.id).await.unwrap(), "1");
}
