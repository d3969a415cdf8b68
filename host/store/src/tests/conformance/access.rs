//! The audit log, and the lookups that authorization uses.

use forebay_api::AuditEntry;
use forebay_core::model::ids::AuditId;

use super::*;
use crate::{AuditFilter, RowId};

#[apply(all_engines)]
#[tokio::test]
async fn owners_are_returned_in_order() {
    let fixture = start().await;
    let message = fixture.emit(vec![fixture.message("sink", START)]).await[0];
    let (event, _) = fixture.deliver("one", None).await;
    let foreign = fixture.enqueue_for("umbrella", QueueClass::Default, 1).await[0];
    let missing = MessageId::from_bytes([0; 16]);
    let rows = [RowId::Event(event), RowId::Message(missing), RowId::WorkItem(foreign), RowId::Message(message)];
    let expected = [Some(tenant()), None, "umbrella".parse().ok(), Some(tenant())];
    assert_eq!(fixture.store.queries().owners(&rows).await.unwrap(), expected);
}

#[apply(all_engines)]
#[tokio::test]
async fn audit_entries_are_updated_listed_and_purged() {
    let fixture = start().await;
    let store = &fixture.store;
    let mut entries = [2_u32, 1, 0].map(|n| AuditEntry {
        id: AuditId::new(START + LEASE * n, [1; 10]),
        at: START + LEASE * n,
        actor: format!("token-{n}"),
        address: "::1".to_owned(),
        operation: format!("operation_{n}"),
        path: "/".to_owned(),
        tenant: (n == 1).then(tenant),
        details: serde_json::Map::from_iter([("number".to_owned(), n.into())]),
        status: None,
    });
    for entry in &entries {
        store.audit().save(entry.clone(), None).await.unwrap();
    }
    entries[1].status = Some(200);
    store.audit().save(entries[1].clone(), None).await.unwrap();

    let list = async |filter, after| store.audit().list(&filter, PageRequest { after, limit: 2 }).await.unwrap();
    let all = AuditFilter::default;
    let first = list(all(), None).await;
    assert_eq!([first.items, list(all(), first.next).await.items].concat(), entries);
    for filter in [
        AuditFilter { tenant: Some(tenant()), ..all() },
        AuditFilter { actor: Some("token-1".to_owned()), ..all() },
        AuditFilter { operation: Some("operation_1".to_owned()), ..all() },
        AuditFilter { since: Some(entries[1].at), until: Some(entries[0].at), ..all() },
    ] {
        assert_eq!(list(filter, None).await.items, entries[1..2]);
    }
    assert_eq!(store.audit().purge(LEASE, 64, START + LEASE * 3).await.unwrap(), 2);
    assert_eq!(list(all(), None).await.items, entries[..1]);
}
