//! Operation costs, measured in VM steps on SQLite and row reads on servers.

use forebay_core::model::message::AfterAttempt;
use forebay_core::model::retention::{DAY, RetentionPeriods};
use forebay_sql::query;

use super::backlog::BacklogShape;
use super::measure::{Costs, start_measured};
use super::publishing::{acquire, admit, record, shard};
use super::*;
use crate::flows::summary;
use crate::queue::keys;

/// Delivers `rows` events. `source` maps each index to a source key.
async fn fill(fixture: &Fixture, name: &str, rows: usize, source: impl Fn(usize) -> Option<String>) {
    for first in (0..rows).step_by(1_000) {
        let last = (first + 1_000).min(rows);
        let events = (first..last).map(|n| fixture.event(&format!("{name}-{n}"), source(n).as_deref(), "{}")).collect();
        fixture.store.work().enqueue(fixture.webhook(events)).await.unwrap();
    }
}

/// Measures each operation with a backlog of `rows` rows.
async fn costs_with_backlog(fixture: Fixture, shape: BacklogShape, rows: u32) -> Costs {
    fill(&fixture, "head", 32, |n| Some(format!("head-{n}"))).await;
    let lane_events = (0..3).map(|n| NewEvent {
        queue_class: QueueClass::Interactive,
        ..fixture.event(&format!("deep-{n}"), Some("deep"), "{}")
    });
    fixture.enqueue(lane_events.collect()).await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.add_backlog(shape, rows).await;
    raw.close().await;
    if rows == SMALL_BACKLOG {
        fixture.assert_counters_match().await;
    }
    let costs = fixture.costs().await;
    fixture.store.close().await;
    costs
}

const SMALL_BACKLOG: u32 = 1_000;
const MEDIUM_BACKLOG: u32 = 3_000;
const LARGE_BACKLOG: u32 = 10_000;

/// The cost of a claim does not grow with the backlog, whether that consists of one deep ordering lane, many ordering
/// lanes, many delayed rows or many finished rows.
#[apply(all_but_oceanbase)]
#[tokio::test]
async fn operation_cost_is_independent_of_backlog_size() {
    compare_operation_costs(MEDIUM_BACKLOG).await;
}

async fn compare_operation_costs(rows: u32) {
    for shape in BacklogShape::ALL {
        let small = costs_with_backlog(start_measured().await, shape, SMALL_BACKLOG).await;
        let large = costs_with_backlog(start_measured().await, shape, rows).await;
        for ((operation, small), (_, large)) in small.named().into_iter().zip(large.named()) {
            assert!(
                large * 20 <= small * 21,
                "{shape:?}: {operation} costs {large} with a large backlog but {small} with a small one"
            );
        }
    }
}

/// Like [`fill`], but with unordered events of one queue class.
async fn fill_class(fixture: &Fixture, queue_class: QueueClass, rows: usize) {
    let event = |n| NewEvent { queue_class, ..fixture.event(&format!("{}-{n}", queue_class.as_str()), None, "{}") };
    for first in (0..rows).step_by(1_000) {
        let events = (first..(first + 1_000).min(rows)).map(event).collect();
        fixture.store.work().enqueue(fixture.webhook(events)).await.unwrap();
    }
}

/// A burst arrives after the planner has seen an empty queue.
#[apply(servers_but_oceanbase)]
#[tokio::test]
async fn operation_cost_does_not_depend_on_statistics() {
    let expected = costs_with_backlog(start_measured().await, BacklogShape::ManyLanes, SMALL_BACKLOG).await;
    let fixture = start_measured().await;
    fill(&fixture, "old", 300, |n| Some(format!("old-{n}"))).await;
    let mut raw = RawConnection::open(&fixture).await;
    for table in ["work_item", "lane"] {
        raw.execute(&format!("DELETE FROM {table}")).await;
        let analyze = raw.connection().engine().unless_mysql("VACUUM ANALYZE", "ANALYZE TABLE");
        raw.connection().execute_raw(format!("{analyze} {table}").leak()).await.unwrap();
    }
    let actual = costs_with_backlog(fixture, BacklogShape::ManyLanes, 5 * SMALL_BACKLOG).await;
    for ((_, limit), (_, cost)) in expected.named().into_iter().zip(actual.named()) {
        assert!(cost <= 2 * limit, "{actual:?} instead of {expected:?}");
    }
}

/// Measures one retention page per category, with a backlog of `rows` finished rows that have not expired.
async fn retention_costs_with_backlog(rows: u32) -> [[u64; 2]; 2] {
    let fixture = start_measured().await;
    let lease = acquire(&fixture, shard(&fixture)).await;
    for _ in 0..32 {
        let id = fixture.emit(vec![fixture.message("sink", START)]).await[0];
        admit(&fixture, lease, id, 1).await;
        assert!(record(&fixture, lease, id, 1, AfterAttempt::Published).await);
        fixture.deliver(&format!("alone-{id}"), None).await;
        fixture.drain().await;
    }
    let mut raw = RawConnection::open(&fixture).await;
    raw.add_backlog(BacklogShape::ManyFinished, rows).await;
    raw.finish_backlog(rows, START + 20 * DAY).await;
    raw.close().await;
    fixture.emit(vec![fixture.message("sink", START)]).await;
    fixture.advance(31 * DAY);
    let policy = RetentionPeriods::from_days(30, 30, None);
    let categories = [RetentionCategory::Messages, RetentionCategory::Events];
    let costs =
        [fixture.retention_costs(categories[0], &policy).await, fixture.retention_costs(categories[1], &policy).await];
    fixture.store.close().await;
    costs
}

/// Applies to both selecting and deleting candidates.
#[apply(all_but_oceanbase)]
#[tokio::test]
async fn retention_cost_is_independent_of_store_size() {
    compare_retention_costs(MEDIUM_BACKLOG).await;
}

async fn compare_retention_costs(rows: u32) {
    let small = retention_costs_with_backlog(SMALL_BACKLOG).await;
    let large = retention_costs_with_backlog(rows).await;
    for (small, large) in small.into_iter().flatten().zip(large.into_iter().flatten()) {
        assert!(large * 20 <= small * 23, "cost is {large:?} in a large store but {small:?} in a small one");
    }
}

#[apply(all_but_oceanbase)]
#[tokio::test]
async fn cheap_stats_do_not_read_the_backlog() {
    let fixture = start_measured().await;
    fill(&fixture, "head", 2, |_| None).await;
    fixture
        .finish_next(Disposition::Retry {
            failure: failure(),
            run_after: START + DAY,
            leaves_lane: false,
            changes: None,
        })
        .await;
    fixture.claim(1).await;
    let idle = fixture.cheap_stats_cost().await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.add_backlog(BacklogShape::ManyLanes, 5_000).await;
    let analyze = raw.connection().engine().select("SELECT 1", "ANALYZE TABLE work_item", "ANALYZE");
    raw.connection().execute_raw(analyze).await.unwrap();
    let busy = fixture.cheap_stats_cost().await;
    assert!(busy < idle + 500, "{busy} with a backlog, {idle} without");
}

#[apply(all_but_oceanbase)]
#[tokio::test]
async fn child_is_found_without_reading_other_events() {
    let fixture = start_measured().await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.add_history(5_000).await;
    let analyze = raw.connection().engine().select("SELECT 1", "ANALYZE TABLE event, work_item", "ANALYZE");
    raw.connection().execute_raw(analyze).await.unwrap();
    let id: EventId = raw.connection().query_one(query!("SELECT id FROM event WHERE ordinal = 1")).await.unwrap();
    let cost = fixture.read_cost(query!(summary::CHILD, id)).await;
    assert!(cost < 500, "{cost}");
}

#[apply(all_but_oceanbase)]
#[tokio::test]
async fn key_is_found_in_a_new_database_without_reading_other_events() {
    let fixture = start_measured().await;
    fill(&fixture, "early", 100, |_| None).await;
    let route = fixture.webhook(Vec::new()).route;
    let cost = fixture
        .read_cost(query!(keys::OWNERS, tenant = &tenant(), route = &route, dedup_key = "late", key_scope = ""))
        .await;
    assert!(cost < 100, "{cost}");
}

async fn compare_claim_costs(bulk_rows: usize) {
    let latency = QueueClasses::from_slice(&[QueueClass::Interactive, QueueClass::Default]);
    let plain = start_measured().await;
    fill_class(&plain, QueueClass::Interactive, 32).await;
    let base = plain.claim_cost(latency).await;

    let ready = start_measured().await;
    fill_class(&ready, QueueClass::Bulk, bulk_rows).await;
    fill_class(&ready, QueueClass::Interactive, 32).await;

    // These rows are due, but only a claim for their class promotes them to ready.
    let due = start_measured().await;
    fill_class(&due, QueueClass::Bulk, bulk_rows).await;
    let run_after = due.now() + Duration::from_secs(1);
    due.finish_all(Disposition::Retry { failure: failure(), run_after, leaves_lane: false, changes: None }).await;
    due.advance(Duration::from_secs(2));
    fill_class(&due, QueueClass::Interactive, 32).await;

    for (shape, fixture) in [("ready", ready), ("due", due)] {
        let cost = fixture.claim_cost(latency).await;
        assert!(cost * 10 <= base * 13, "{shape}: {cost} steps instead of {base}");
    }
}

mod extended {
    use super::*;

    /// Seeding is slow, so only one server gets the full size.
    macro_rules! sqlite_and_mariadb {
        ($($test:tt)*) => { forebay_testkit::on_backends! { [on_sqlite Sqlite, on_mariadb MariaDb] $($test)* } };
    }

    #[apply(sqlite_and_mariadb)]
    #[tokio::test]
    async fn costs_are_the_same_with_a_huge_backlog() {
        compare_operation_costs(200_000).await;
        compare_retention_costs(50_000).await;
    }

    #[apply(all_but_oceanbase)]
    #[tokio::test]
    async fn costs_are_the_same_with_a_large_backlog() {
        compare_operation_costs(LARGE_BACKLOG).await;
        compare_retention_costs(LARGE_BACKLOG).await;
    }

    #[apply(all_but_oceanbase)]
    #[tokio::test]
    async fn claim_cost_ignores_large_backlog_of_other_classes() {
        compare_claim_costs(10_000).await;
    }
}

mod slow {
    use super::*;

    #[apply(all_but_oceanbase)]
    #[tokio::test]
    async fn claim_cost_ignores_backlog_of_other_classes() {
        compare_claim_costs(1_500).await;
    }
}
