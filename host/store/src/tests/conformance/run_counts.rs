//! The number of runs with each status is the length of their list, whatever has happened to them.

use forebay_core::model::message::AfterAttempt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::execution::*;
use super::flows::{purge_everything, request};
use super::measure::start_measured;
use super::publishing::{admit, record};
use super::statuses::assert_same_counts;
use super::*;
use crate::operations::query::live;
use crate::operations::query::stats::Precision;

const SEED: u64 = 110;
const ACTIONS: usize = 90;
const NEVER: Duration = Duration::from_secs(1_000 * 24 * 60 * 60);

async fn list(fixture: &Fixture, status: Option<RunStatus>) -> Vec<forebay_api::Run> {
    let filter = RunFilter { status, ..RunFilter::default() };
    let page = fixture.store.queries().list_runs(&filter, PageRequest { after: None, limit: 100 }).await.unwrap();
    assert_eq!(page.next, None);
    page.items.into_iter().map(|stored| stored.listed.run).collect()
}

/// Asserts that the counts equal the lists, and returns them.
async fn counts(fixture: &Fixture, context: &str) -> BTreeMap<RunStatus, u64> {
    let cheap = fixture.store.queries().cheap_stats(None, fixture.now()).await.unwrap();
    let mut listed = BTreeMap::new();
    for status in RunStatus::ALL {
        listed.insert(status, list(fixture, Some(status)).await.len() as u64);
    }
    assert_eq!(cheap.runs, listed, "{context}");
    assert_same_counts(&cheap, &fixture.store.queries().exact_stats(None, fixture.now()).await.unwrap());
    listed
}

/// Claims an execution if it is ready, and lets it do what `choice` selects.
async fn execute(fixture: &Fixture, lease: ShardLease, id: WorkItemId, choice: u32) {
    let Some(execution) = Execution::try_claim(fixture, id, fixture.now()).await else { return };
    // Only an execution without a journal is free to take any step.
    if !steps(fixture, id).await.is_empty() {
        execution.fail().await;
        return;
    }
    match choice {
        0..=2 => _ = execution.fail().await,
        3..=5 => _ = execution.start([successor(None)]).complete("null").await,
        6 | 7 => _ = execution.complete("1").await,
        8 | 9 => _ = execution.start([SLEEP]).suspend().await,
        10 => {
            execution.start([request().into()]).suspend().await;
            let message = steps(fixture, id).await[0].message;
            admit(fixture, lease, message, 1).await;
            record(fixture, lease, message, 1, AfterAttempt::RetryAt(START + NEVER)).await;
        }
        // It stays running.
        _ => {}
    }
}

mod slow {
    use super::*;

    #[apply(all_engines)]
    #[tokio::test]
    async fn each_count_equals_its_list_after_any_history() {
        let (fixture, lease) = start_with_shard().await;
        fixture.store.health().count_replaced_once().await.unwrap();
        let mut rng = StdRng::seed_from_u64(SEED);
        let mut seen = std::collections::BTreeSet::new();
        for step in 0..ACTIONS {
            fixture.advance(Duration::from_millis(1));
            let runs = list(&fixture, None).await;
            if runs.len() < 6 || rng.random_range(0..10) == 0 {
                fixture.deliver(&format!("key-{step}"), None).await;
                continue;
            }
            let run = &runs[rng.random_range(0..runs.len())];
            let id = run.execution_id;
            match (run.status, rng.random_range(0..12)) {
                (RunStatus::Queued, choice) if rng.random_range(0..10) > 0 => {
                    execute(&fixture, lease, id, choice).await
                }
                (status, _) if status.is_terminal() => {
                    let replay =
                        Replay { allows_repeats: true, includes_cancelled: true, ..fixture.replay_request(id) };
                    fixture.store.work().replay(vec![replay]).await.unwrap();
                }
                (_, 0..=7) => _ = cancel(&fixture, id, CancelMode::Compensate).await,
                _ => _ = cancel(&fixture, id, CancelMode::Force).await,
            }
            let counts = counts(&fixture, &format!("seed {SEED}, step {step}")).await;
            seen.extend(counts.into_iter().filter(|(_, count)| *count > 0).map(|(status, _)| status));
        }
        assert!(seen.len() >= 7, "the history is too tame: {seen:?}");
        fixture.assert_counters_match().await;
        wind_down(&fixture).await;
        for pass in 0..3 {
            purge_everything(&fixture).await;
            counts(&fixture, &format!("retention pass {pass}")).await;
        }
        fixture.assert_counters_match().await;
    }
}

/// Lets a new run fail, be replayed, continue and fail again.
async fn fail_after_continuing(fixture: &Fixture) {
    let first = Execution::begin(fixture, None).await.fail().await;
    let replay = fixture.replay_first(first).await;
    Execution::claim(fixture, replay).await.start([successor(None)]).complete("null").await;
    Execution::claim(fixture, children(fixture, replay).await[0]).await.fail().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn executions_that_an_earlier_release_has_replaced_are_counted_once() {
    let fixture = start().await;
    fail_after_continuing(&fixture).await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("DELETE FROM work_item_counter WHERE work_type = 0").await;
    fixture.assert_counters_match().await;
    for _ in 0..2 {
        fixture.store.health().count_replaced_once().await.unwrap();
        let counts = counts(&fixture, "after the upgrade").await;
        assert_eq!([counts[&RunStatus::Failed], counts[&RunStatus::Succeeded]], [1, 0]);
    }
    // An earlier release that shares the database can still cause a difference.
    raw.execute("DELETE FROM work_item_counter WHERE work_type = 0").await;
    assert_eq!(counters::recount(&mut raw.connection()).await.unwrap().len(), 2);
    counts(&fixture, "after the repair").await;
}

#[apply(all_engines)]
#[tokio::test]
async fn event_has_the_status_of_its_run() {
    let fixture = start().await;
    fail_after_continuing(&fixture).await;
    let statuses = async |status| {
        let filter = EventFilter { status, ..EventFilter::default() };
        let page = fixture.store.queries().list_events(&filter, PageRequest { after: None, limit: 9 }).await.unwrap();
        Vec::from_iter(page.items.into_iter().filter_map(|event| event.status))
    };
    assert_eq!(statuses(None).await, [RunStatus::Failed; 2]);
    assert_eq!(statuses(Some(RunStatus::Failed)).await, [RunStatus::Failed]);
    assert_eq!(statuses(Some(RunStatus::Succeeded)).await, []);
}

#[apply(all_but_oceanbase)]
#[tokio::test]
async fn cost_of_counting_is_independent_of_the_history() {
    let fixture = start_measured().await;
    let mut costs = Vec::new();
    for runs in [2, 20] {
        for _ in 0..runs {
            fail_after_continuing(&fixture).await;
        }
        // PostgreSQL forgets the earlier versions of rows only when it comes across them.
        fixture.store.queries().cheap_stats(None, START).await.unwrap();
        costs.push(fixture.read_cost(live::counts(None, Precision::Cheap, START, START)).await);
    }
    assert!(costs[1] <= costs[0] + costs[0] / 5, "{costs:?}");
}
