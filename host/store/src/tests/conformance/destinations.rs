//! Destinations managed at run time.

use forebay_api::PendingMessages;
use forebay_core::model::destination::API_DESTINATIONS_MAX;

use super::backlog::numbers;
use super::*;
use crate::{DestinationChange, DestinationRow, RateReservation, ResourceOp, ResourceOutcome};

async fn change(fixture: &Fixture, name: &str, operation: ResourceOp, expected: Option<u64>) -> ResourceOutcome {
    let change = DestinationChange { name: name.parse().unwrap(), op: operation, expected, now: fixture.now() };
    fixture.store.destinations().change(change).await.unwrap()
}

fn set(document: &str) -> ResourceOp {
    ResourceOp::Set(document.to_owned())
}

async fn row(fixture: &Fixture, name: &str) -> Option<DestinationRow> {
    fixture.store.destinations().list(None).await.unwrap().into_iter().find(|row| row.name.as_str() == name)
}

#[apply(all_engines)]
#[tokio::test]
async fn destination_versions_are_checked_and_never_reused() {
    let fixture = start().await;
    let mut changes = fixture.store.subscribe_resources();
    assert_eq!(fixture.store.resources().since(0).await.unwrap().version, 0);
    assert_eq!(change(&fixture, "crm", set("{}"), Some(3)).await, ResourceOutcome::Stale(0));
    assert_eq!(change(&fixture, "crm", ResourceOp::Remove, None).await, ResourceOutcome::NotFound);
    assert!(!changes.has_changed().unwrap(), "rejected changes must not notify");
    assert_eq!(change(&fixture, "crm", set("{\"a\":1}"), Some(0)).await, ResourceOutcome::Applied(1));
    assert!(changes.has_changed().unwrap());
    changes.mark_unchanged();
    fixture.advance(Duration::from_secs(5));
    assert_eq!(change(&fixture, "crm", set("{}"), Some(0)).await, ResourceOutcome::Stale(1));
    assert_eq!(change(&fixture, "crm", ResourceOp::Purge, Some(2)).await, ResourceOutcome::Stale(1));
    assert_eq!(change(&fixture, "erp", set("{}"), None).await, ResourceOutcome::Applied(2));
    assert_eq!(change(&fixture, "crm", set("{\"a\":2}"), Some(1)).await, ResourceOutcome::Applied(3));
    let crm = row(&fixture, "crm").await.unwrap();
    assert_eq!((crm.document.as_str(), crm.version, crm.removed), ("{\"a\":2}", 3, false));
    assert_eq!((crm.created_at, crm.changed_at), (START, fixture.now()));

    // Removal leaves a tombstone for pending messages. Version checks treat the destination as absent.
    assert_eq!(change(&fixture, "crm", ResourceOp::Remove, Some(3)).await, ResourceOutcome::Applied(4));
    assert!(row(&fixture, "crm").await.unwrap().removed);
    assert_eq!(change(&fixture, "crm", set("{}"), Some(4)).await, ResourceOutcome::Stale(0));
    assert_eq!(change(&fixture, "crm", set("{}"), Some(0)).await, ResourceOutcome::Applied(5));
    assert!(!row(&fixture, "crm").await.unwrap().removed);
    assert_eq!(change(&fixture, "crm", ResourceOp::Purge, None).await, ResourceOutcome::Applied(6));
    assert_eq!(row(&fixture, "crm").await, None);
    assert_eq!(change(&fixture, "crm", set("{}"), Some(0)).await, ResourceOutcome::Applied(7));
    assert_eq!(fixture.store.resources().since(0).await.unwrap().version, 7);
}

#[apply(all_engines)]
#[tokio::test]
async fn destination_count_is_limited() {
    let fixture = start().await;
    assert_eq!(change(&fixture, "first", set("{}"), None).await, ResourceOutcome::Applied(1));
    let copies = API_DESTINATIONS_MAX as u32 - 2;
    let copy = format!(
        "INSERT INTO resource (kind, tenant, name, document, id, version, removed, created_at, changed_at) {} \
         SELECT kind, tenant, concat('to-', n), document, 100 + n, 100 + n, removed, created_at, changed_at \
         FROM resource CROSS JOIN number WHERE name = 'first' AND n < {copies}",
        numbers(copies)
    );
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute(&copy).await;
    raw.close().await;
    assert_eq!(change(&fixture, "last", set("{}"), None).await, ResourceOutcome::Applied(2));
    assert_eq!(change(&fixture, "one-more", set("{}"), None).await, ResourceOutcome::TooMany);
    assert!(matches!(change(&fixture, "first", set("{}"), None).await, ResourceOutcome::Applied(_)));
    assert_eq!(fixture.store.destinations().list(None).await.unwrap().len(), API_DESTINATIONS_MAX);
}

#[apply(all_engines)]
#[tokio::test]
async fn pending_count_excludes_terminal_messages() {
    let fixture = start().await;
    let message_to = |name: &str| fixture.message(name, START);
    let ids = fixture.emit(vec![message_to("crm"), message_to("erp"), message_to("crm"), message_to("crm")]).await;
    let pending = async |name: &str| fixture.store.destinations().count_pending(&name.parse().unwrap()).await.unwrap();
    assert_eq!(pending("crm").await, PendingMessages { messages: 3, has_more: false });
    fixture.store.messages().cancel(ids[0], fixture.now()).await.unwrap();
    assert_eq!(pending("crm").await, PendingMessages { messages: 2, has_more: false });
    assert_eq!(pending("erp").await, PendingMessages { messages: 1, has_more: false });
    assert_eq!(pending("none").await, PendingMessages { messages: 0, has_more: false });
}

/// Hosts follow changes to credentials, bindings and settings without rereading unchanged documents.
#[apply(all_engines)]
#[tokio::test]
async fn resource_deltas_contain_only_changes() {
    let fixture = start().await;
    let since = async |version| {
        let delta = fixture.store.resources().since(version).await.unwrap();
        let names: Vec<String> = delta.changed.into_iter().map(|resource| resource.key.name).collect();
        (delta.version, names.concat(), (!delta.is_snapshot).then_some(delta.purged))
    };
    for name in ["a", "b", "c", "a"] {
        change(&fixture, name, set("{}"), None).await;
    }
    assert_eq!(since(0).await, (4, "bca".into(), None));
    assert_eq!(since(3).await, (4, "a".into(), Some(vec![])));
    change(&fixture, "b", ResourceOp::Purge, None).await;
    assert_eq!(since(4).await, (5, String::new(), Some(vec![2])));
    assert_eq!(since(5).await, (5, String::new(), Some(vec![])));
    assert_eq!(since(9).await, (5, "ca".into(), None), "a follower that is ahead starts over");

    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("UPDATE mark SET value = 100000 WHERE name = 'resources'").await;
    change(&fixture, "a", ResourceOp::Purge, None).await;
    assert_eq!(raw.count("SELECT count(*) FROM resource_purge").await, 1);
    assert_eq!(since(100_000).await, (100_001, String::new(), Some(vec![1])));
    assert_eq!(since(4).await, (100_001, "c".into(), None), "so does one that is behind the log");
}

#[apply(all_engines)]
#[tokio::test]
async fn purge_takes_dependent_resources_along() {
    let fixture = start().await;
    change(&fixture, "crm", set("{}"), None).await;
    for (kind, name) in [("binding", "crm"), ("binding", "erp"), ("secret", "crm")] {
        let key = crate::ResourceKey::new(kind, Some(&tenant()), name);
        let change = crate::ResourceChange { key, op: set("{}"), expected: None, count_max: None, now: START };
        fixture.store.resources().change(change).await.unwrap();
    }
    change(&fixture, "crm", ResourceOp::PurgeWith("binding"), None).await;
    let delta = fixture.store.resources().since(1).await.unwrap();
    assert_eq!((delta.changed.iter().map(|resource| resource.id).collect(), delta.purged.len()), (vec![3, 4], 2));
}

#[apply(all_engines)]
#[tokio::test]
async fn unique_key_has_one_holder_until_it_is_released() {
    let fixture = start().await;
    let claim = |key: &str| ResourceOp::SetUnique { document: "{}".to_owned(), unique_key: key.to_owned() };
    let is_applied = async |name: &str, op| match change(&fixture, name, op, None).await {
        ResourceOutcome::Applied(_) => true,
        ResourceOutcome::Taken => false,
        outcome => panic!("{outcome:?}"),
    };
    let (first, second) = tokio::join!(is_applied("a", claim("k")), is_applied("b", claim("k")));
    assert_ne!(first, second);
    let (holder, other) = if first { ("a", "b") } else { ("b", "a") };
    assert!(is_applied(holder, claim("k")).await && is_applied(other, claim("l")).await);
    assert!(!is_applied(other, claim("k")).await);
    let stored = fixture.store.resources().since(0).await.unwrap().changed;
    assert_eq!(Vec::from_iter(stored.iter().map(|resource| resource.unique_key.as_deref())), [Some("k"), Some("l")]);

    assert!(is_applied(holder, set("{}")).await && is_applied(other, claim("k")).await);
    assert!(is_applied(other, ResourceOp::Purge).await && is_applied("c", claim("k")).await);
}

#[apply(all_engines)]
#[tokio::test]
async fn rate_reservations_queue_per_bucket() {
    let fixture = start().await;
    let reservation = |tenant: &str| RateReservation::of_one(tenant, "crm", "1/s", fixture.now());
    for expected in [[0, 0, 1], [2, 1, 3]] {
        let replies = fixture.store.rate_limits().reserve(["a", "b", "a"].map(reservation).into()).await.unwrap();
        assert_eq!(Vec::from_iter(replies.iter().map(|reply| reply.wait.as_secs())), expected);
    }
}
