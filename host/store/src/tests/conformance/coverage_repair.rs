//! Detection and repair of Events that have no WorkItem.

use forebay_core::model::pack::Coalescing;

use super::*;
use crate::operations::maintenance::coverage::{CoverageGap, GAP_EVENTS_SHOWN_MAX};

async fn gap(fixture: &Fixture) -> CoverageGap {
    coverage::gap(&mut RawConnection::open(fixture).await.connection()).await.unwrap()
}

pub(super) async fn repair(fixture: &Fixture) -> CoverageRepair {
    coverage::repair(&mut RawConnection::open(fixture).await.connection(), &fixture.env, &no_rules).await.unwrap()
}

/// Stores `rows` legacy Events without WorkItems, spread over three sources.
async fn add_uncovered_events(fixture: &Fixture, rows: usize) -> Vec<EventId> {
    let events = (0..rows).map(|n| fixture.event(&format!("d-{n}"), Some(&format!("repo-{}", n % 3)), "body"));
    let events: Vec<NewEvent> = events.collect();
    let ids = events.iter().map(|event| event.id).collect();
    fixture.enqueue(events).await;
    let mut raw = RawConnection::open(fixture).await;
    raw.delete_work_items().await;
    raw.close().await;
    ids
}

/// Events without a WorkItem are a coverage gap, which `forebay migrate` repairs.
#[apply(all_engines)]
#[tokio::test]
async fn gap_reports_count_and_oldest_events() {
    let fixture = start().await;
    assert_eq!(gap(&fixture).await, CoverageGap::default());
    let ids = add_uncovered_events(&fixture, 50).await;
    fixture.deliver("covered", None).await;
    let report = gap(&fixture).await;
    assert_eq!((report.events, report.oldest.as_slice()), (50, &ids[..GAP_EVENTS_SHOWN_MAX]));
    let finding = report.finding();
    let prefix = format!("50 events have no run and will not be processed: {}, ", ids[0]);
    assert!(finding.is_critical() && finding.detail.starts_with(&prefix), "{finding}");
    assert!(finding.to_string().ends_with(", ..: run `forebay migrate` to create the missing runs"), "{finding}");
}

#[apply(all_engines)]
#[tokio::test]
async fn repair_creates_only_missing_work_items() {
    let fixture = start().await;
    let ids = add_uncovered_events(&fixture, 1_200).await;
    let (_, covered) = fixture.deliver("covered", Some("repo-0")).await;
    assert_eq!(repair(&fixture).await, CoverageRepair { repaired: 1_200, skipped: 0 });
    assert_eq!(repair(&fixture).await, CoverageRepair::default(), "repair is idempotent");
    assert_eq!(gap(&fixture).await, CoverageGap::default());
    fixture.assert_counters_match().await;
    let stats = fixture.store.queries().stats().await.unwrap();
    assert_eq!((stats.work_items[&WorkState::Ready], stats.work_items[&WorkState::Blocked]), (3, 1_198));

    // Repaired items join their lanes in webhook order, behind existing items.
    assert_eq!(fixture.state(covered).await, WorkState::Ready);
    let heads = fixture.claim(10).await;
    let events: Vec<EventId> = heads.iter().map(|item| item.event_id).collect();
    assert!(events.contains(&ids[1]) && events.contains(&ids[2]), "{events:?}");
    let overtaken = "SELECT count(*) FROM work_item AS earlier JOIN work_item AS later \
                     ON later.source_lane_id = earlier.source_lane_id AND later.ordinal > earlier.ordinal \
                     AND later.lane_ordinal <= earlier.lane_ordinal";
    assert_eq!(
        RawConnection::open(&fixture).await.count(overtaken).await,
        400,
        "only the existing item should be out of webhook order"
    );
}

/// The rules come from the generation that admitted the Event.
#[apply(all_engines)]
#[tokio::test]
async fn repair_applies_route_rules() {
    let fixture = start().await;
    let events = |route: &str| -> Vec<NewEvent> {
        (0..3).map(|n| fixture.event(&format!("{route}-{n}"), Some(route), "body")).collect()
    };
    for route in ["projected", "latest"] {
        let ordering = if route == "projected" { Ordering::None } else { Ordering::Source };
        let webhook = Webhook { route: route.parse().unwrap(), ordering, ..fixture.webhook(events(route)) };
        fixture.store.work().enqueue(webhook).await.unwrap();
    }
    let mut raw = RawConnection::open(&fixture).await;
    raw.delete_work_items().await;
    let rules = |manifest: &str| {
        assert_eq!(manifest, "[pack]", "expected the generation's manifest");
        let bulk = |coalescing| RouteRules { coalescing, queue_class: QueueClass::Bulk };
        let rules = [("projected", Coalescing::SourceProjection), ("latest", Coalescing::LatestBySource)];
        rules.map(|(route, coalescing)| (route.parse().unwrap(), bulk(coalescing))).into()
    };
    let repaired = coverage::repair(&mut raw.connection(), &fixture.env, &rules).await.unwrap();
    assert_eq!(repaired, CoverageRepair { repaired: 6, skipped: 0 });
    for (predicate, count) in [
        ("projection_key = 'projected' AND projection_active_key IS NOT NULL AND state = 1", 1),
        ("projection_key = 'projected' AND state = 4 AND conclusion = 1", 1),
        ("projection_key = 'projected' AND state = 0", 1),
        ("coalesces = 'latest' AND state = 0", 2),
        ("queue_class = 2", 6),
    ] {
        let rows = raw.count(&format!("SELECT count(*) FROM work_item WHERE {predicate}")).await;
        assert_eq!(rows, count, "{predicate}");
    }
    raw.close().await;
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn repair_skips_events_of_missing_generation() {
    let fixture = start().await;
    add_uncovered_events(&fixture, 2).await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("UPDATE receipt SET generation = 99").await;
    fixture.deliver("d-9", Some("repo-0")).await;
    raw.execute("DELETE FROM work_item").await;
    raw.execute("DELETE FROM work_item_counter").await;
    assert_eq!(repair(&fixture).await, CoverageRepair { repaired: 1, skipped: 2 });
    assert_eq!(gap(&fixture).await.events, 2);
}
