//! Tests of claims that accept only some queue classes, or prefer some to others.

use super::*;

async fn deliver(fixture: &Fixture, key: &str, source: Option<&str>, queue_class: QueueClass) -> WorkItemId {
    let event = NewEvent { queue_class, ..fixture.event(key, source, key) };
    let id = event.work_item_id;
    fixture.enqueue(vec![event]).await;
    fixture.advance(Duration::from_millis(1));
    id
}

async fn claim(
    fixture: &Fixture,
    rows_max: u32,
    classes: &[QueueClass],
    preference: &[QueueClass],
) -> Vec<ClaimedWorkItem> {
    let (classes, preference) = (QueueClasses::from_slice(classes), QueueClasses::from_slice(preference));
    let request = ClaimRequest { classes, preference, ..fixture.claim_request(rows_max) };
    fixture.store.leases().claim(request).await.unwrap()
}

const ALL: &[QueueClass] = &QueueClass::ALL;
const BULK: &[QueueClass] = &[QueueClass::Bulk];
const LATENCY: &[QueueClass] = &[QueueClass::Interactive, QueueClass::Default];

/// An executor's queue classes are a hard filter.
#[apply(all_engines)]
#[tokio::test]
async fn class_filter_covers_fresh_delayed_and_stale_rows() {
    let fixture = start().await;
    let bulk = deliver(&fixture, "d-1", None, QueueClass::Bulk).await;
    let normal = deliver(&fixture, "d-2", None, QueueClass::Default).await;
    let urgent = deliver(&fixture, "d-3", None, QueueClass::Interactive).await;
    assert!(claim(&fixture, 10, &[], BULK).await.is_empty());
    assert_eq!(ids(&claim(&fixture, 10, LATENCY, &[]).await), [normal, urgent]);
    let leased = claim(&fixture, 10, BULK, &[]).await;
    assert_eq!(ids(&leased), [bulk]);

    let run_after = fixture.now() + Duration::from_secs(1);
    fixture
        .finish(&leased[0], Disposition::Retry { failure: failure(), run_after, leaves_lane: false, changes: None })
        .await;
    fixture.advance(Duration::from_secs(1));
    assert!(claim(&fixture, 10, LATENCY, &[]).await.is_empty());
    assert_eq!(ids(&claim(&fixture, 10, BULK, &[]).await), [bulk]);

    fixture.advance(LEASE * 2);
    assert_eq!(ids(&claim(&fixture, 10, BULK, &[]).await), [bulk]);
    assert_eq!(ids(&claim(&fixture, 10, LATENCY, &[]).await), [normal, urgent]);
}

/// Preferred heads are selected before the others, in the usual order within each tier.
#[apply(all_engines)]
#[tokio::test]
async fn preferred_classes_are_claimed_first_in_order() {
    let fixture = start().await;
    let mut normal = Vec::new();
    let mut bulk = Vec::new();
    for n in 0..4 {
        normal.push(deliver(&fixture, &format!("u-{n}"), None, QueueClass::Default).await);
        bulk.push(deliver(&fixture, &format!("b-{n}"), None, QueueClass::Bulk).await);
    }
    assert_eq!(ids(&claim(&fixture, 2, ALL, BULK).await), bulk[..2]);
    assert_eq!(ids(&claim(&fixture, 4, ALL, BULK).await), [bulk[2], bulk[3], normal[0], normal[1]]);
    assert_eq!(ids(&claim(&fixture, 4, ALL, BULK).await), normal[2..], "should fall back to other classes");
}

/// A preference never lets an item overtake others in any of its ordering lanes, because it considers only items that
/// are first in all of them.
#[apply(all_engines)]
#[tokio::test]
async fn preference_does_not_override_lane_order() {
    let fixture = start().await;
    let head = deliver(&fixture, "d-1", Some("repo"), QueueClass::Default).await;
    let preferred = deliver(&fixture, "d-2", Some("repo"), QueueClass::Bulk).await;
    let other = deliver(&fixture, "d-3", Some("other"), QueueClass::Default).await;
    assert!(claim(&fixture, 10, BULK, BULK).await.is_empty(), "blocked by a head of another class");
    let claimed = claim(&fixture, 10, ALL, BULK).await;
    assert_eq!(ids(&claimed), [head, other]);
    fixture.finish(&claimed[0], done(vec![])).await;
    assert_eq!(ids(&claim(&fixture, 10, ALL, BULK).await), [preferred]);
}

#[apply(all_engines)]
#[tokio::test]
async fn no_preference_claims_in_arrival_order() {
    let fixture = start().await;
    let classes = [QueueClass::Bulk, QueueClass::Interactive, QueueClass::Default, QueueClass::Bulk];
    let mut expected = Vec::new();
    for (n, class) in classes.into_iter().enumerate() {
        expected.push(deliver(&fixture, &format!("d-{n}"), None, class).await);
    }
    assert_eq!(ids(&claim(&fixture, 10, ALL, &[]).await), expected);
}

#[apply(all_engines)]
#[tokio::test]
async fn stale_reclaim_ignores_preference() {
    let fixture = start().await;
    let normal = deliver(&fixture, "d-1", None, QueueClass::Default).await;
    claim(&fixture, 1, ALL, &[]).await;
    fixture.advance(Duration::from_millis(1));
    let bulk = deliver(&fixture, "d-2", None, QueueClass::Bulk).await;
    claim(&fixture, 1, ALL, &[]).await;
    let fresh = deliver(&fixture, "d-3", None, QueueClass::Bulk).await;
    fixture.advance(LEASE * 2);
    assert_eq!(ids(&claim(&fixture, 1, ALL, BULK).await), [normal], "the earliest expiry comes first");
    assert_eq!(ids(&claim(&fixture, 10, ALL, BULK).await), [bulk, fresh], "stale rows precede fresh rows");
}

#[apply(all_engines)]
#[tokio::test]
async fn processing_count_includes_stale_rows() {
    let fixture = start().await;
    let count = async || {
        let ProcessingRows { rows, stale } =
            fixture.store.leases().processing_rows(&pack(), fixture.now()).await.unwrap();
        (rows, stale)
    };
    assert_eq!(count().await, (0, 0));
    for n in 0..3 {
        deliver(&fixture, &format!("d-{n}"), None, QueueClass::ALL[n]).await;
    }
    let claimed = fixture.claim(2).await;
    assert_eq!(count().await, (2, 0));
    fixture.advance(LEASE * 2);
    assert_eq!(count().await, (2, 2), "stale rows still count as processing");
    assert_eq!(fixture.claim(10).await.len(), 3);
    assert_eq!(count().await, (3, 0));
    assert_eq!(fixture.finish(&claimed[0], done(vec![])).await, FinishOutcome::NotRecorded);
    let other = fixture.store.leases().processing_rows(&"gitlab".parse().unwrap(), fixture.now()).await.unwrap();
    assert_eq!((other.rows, other.stale), (0, 0));
}
