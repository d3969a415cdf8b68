//! Destinations managed at run time.

use forebay_core::model::destination::API_DESTINATIONS_MAX;

use super::*;
use crate::{DestinationChange, DestinationChangeOutcome, DestinationOp, DestinationRow, PendingCount};

async fn change(
    fixture: &Fixture,
    name: &str,
    operation: DestinationOp,
    expected: Option<u64>,
) -> DestinationChangeOutcome {
    let change = DestinationChange { name: name.parse().unwrap(), op: operation, expected, now: fixture.now() };
    fixture.store.change_destination(change).await.unwrap()
}

fn set(document: &str) -> DestinationOp {
    DestinationOp::Set(document.to_owned())
}

async fn row(fixture: &Fixture, name: &str) -> Option<DestinationRow> {
    fixture.store.destinations().await.unwrap().into_iter().find(|row| row.name.as_str() == name)
}

// LAN-6
#[apply(all_engines)]
#[tokio::test]
async fn destination_versions_are_checked_and_never_reused() {
    let fixture = start().await;
    let mut changes = fixture.store.subscribe_destinations();
    assert_eq!(fixture.store.destinations_version().await.unwrap(), 0);
    assert_eq!(change(&fixture, "crm", set("{}"), Some(3)).await, DestinationChangeOutcome::Stale(0));
    assert_eq!(change(&fixture, "crm", DestinationOp::Remove, None).await, DestinationChangeOutcome::NotFound);
    assert!(!changes.has_changed().unwrap(), "rejected changes must not notify");
    assert_eq!(change(&fixture, "crm", set("{\"a\":1}"), Some(0)).await, DestinationChangeOutcome::Applied(1));
    assert!(changes.has_changed().unwrap());
    changes.mark_unchanged();
    fixture.advance(Duration::from_secs(5));
    assert_eq!(change(&fixture, "crm", set("{}"), Some(0)).await, DestinationChangeOutcome::Stale(1));
    assert_eq!(change(&fixture, "crm", DestinationOp::Purge, Some(2)).await, DestinationChangeOutcome::Stale(1));
    assert_eq!(change(&fixture, "erp", set("{}"), None).await, DestinationChangeOutcome::Applied(2));
    assert_eq!(change(&fixture, "crm", set("{\"a\":2}"), Some(1)).await, DestinationChangeOutcome::Applied(3));
    let crm = row(&fixture, "crm").await.unwrap();
    assert_eq!((crm.document.as_str(), crm.version, crm.removed), ("{\"a\":2}", 3, false));
    assert_eq!((crm.created_at, crm.changed_at), (START, fixture.now()));

    // Removal leaves a tombstone for pending messages. Version checks treat the destination as absent.
    assert_eq!(change(&fixture, "crm", DestinationOp::Remove, Some(3)).await, DestinationChangeOutcome::Applied(4));
    assert!(row(&fixture, "crm").await.unwrap().removed);
    assert_eq!(change(&fixture, "crm", set("{}"), Some(4)).await, DestinationChangeOutcome::Stale(0));
    assert_eq!(change(&fixture, "crm", set("{}"), Some(0)).await, DestinationChangeOutcome::Applied(5));
    assert!(!row(&fixture, "crm").await.unwrap().removed);
    assert_eq!(change(&fixture, "crm", DestinationOp::Purge, None).await, DestinationChangeOutcome::Applied(6));
    assert_eq!(row(&fixture, "crm").await, None);
    assert_eq!(change(&fixture, "crm", set("{}"), Some(0)).await, DestinationChangeOutcome::Applied(7));
    assert_eq!(fixture.store.destinations_version().await.unwrap(), 7);
}

// LAN-6
#[apply(all_engines)]
#[tokio::test]
async fn destination_count_is_limited() {
    let fixture = start().await;
    for number in 0..API_DESTINATIONS_MAX {
        let changed = change(&fixture, &format!("to-{number}"), set("{}"), None).await;
        assert_eq!(changed, DestinationChangeOutcome::Applied(number as u64 + 1));
    }
    assert_eq!(change(&fixture, "one-more", set("{}"), None).await, DestinationChangeOutcome::TooMany);
    assert!(matches!(change(&fixture, "to-7", set("{}"), None).await, DestinationChangeOutcome::Applied(_)));
    assert_eq!(fixture.store.destinations().await.unwrap().len(), API_DESTINATIONS_MAX);
}

// LAN-6
#[apply(all_engines)]
#[tokio::test]
async fn pending_count_excludes_terminal_messages() {
    let fixture = start().await;
    let message_to = |name: &str| fixture.message(name, START);
    let ids = fixture.emit(vec![message_to("crm"), message_to("erp"), message_to("crm"), message_to("crm")]).await;
    let pending = async |name: &str| fixture.store.count_pending(&name.parse().unwrap()).await.unwrap();
    assert_eq!(pending("crm").await, PendingCount { messages: 3, truncated: false });
    fixture.store.cancel(ids[0], fixture.now()).await.unwrap();
    assert_eq!(pending("crm").await, PendingCount { messages: 2, truncated: false });
    assert_eq!(pending("erp").await, PendingCount { messages: 1, truncated: false });
    assert_eq!(pending("none").await, PendingCount { messages: 0, truncated: false });
}
