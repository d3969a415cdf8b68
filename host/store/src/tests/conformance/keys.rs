//! Keys are compared and sorted as bytes, whatever the server's collations do.

use forebay_core::model::connection::StorageScope;
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::message::NewMessage;
use forebay_core::model::reading::RunRecord;
use forebay_core::model::record::{Record, RecordId, RecordKind};

use super::*;

/// In byte order. A collation that pads with spaces conflates some, and sorts others before the empty string.
const KEYS: [&str; 9] = ["\0", "\u{1}a", " ", "a", "a\t", "a ", "a  ", "\u{e9}", "\u{e9} "];

fn first_page<Id>() -> PageRequest<Id> {
    PageRequest { after: None, limit: 100 }
}

/// Trailing spaces and control characters are significant in unique keys, the keys of ordering lanes, searches and
/// listings.
#[apply(all_engines)]
#[tokio::test]
async fn keys_are_compared_and_sorted_as_bytes() {
    let fixture = start().await;
    let event = |key: &str| NewEvent { event_type: Some(key.to_owned()), ..fixture.event(key, Some(key), "body") };
    fixture.enqueue(KEYS.map(event).into()).await;
    let items = fixture.claim(100).await;
    assert_eq!(items.len(), KEYS.len(), "each key has an Event and a lane of its own");
    for (item, key) in items.iter().zip(KEYS) {
        let message = NewMessage { ordering_key: Some(key.to_owned()), ..fixture.message("sink", START) };
        let source = RecordId {
            tenant: tenant(),
            pack: pack(),
            kind: RecordKind::State,
            key: key.to_owned(),
            scope: StorageScope::Tenant,
        };
        let state = Record { value: "state".into(), version: 0, updated_at: START, expire_at: None };
        let changes = FlowChanges { state: Some((source, Some(state))), ..FlowChanges::default() }.boxed();
        let (messages, record) = (vec![message], RunRecord::empty());
        fixture.finish(item, Disposition::Done { note: None, ignored: false, messages, record, changes }).await;
    }

    let (store, mut after) = (&fixture.store, None);
    for key in KEYS {
        let all = RecordId {
            tenant: tenant(),
            pack: pack(),
            kind: RecordKind::State,
            key: String::new(),
            scope: StorageScope::Tenant,
        };
        let page = store.records().list(&all, PageRequest { after, limit: 1 }, START).await.unwrap();
        assert_eq!(page.items[0].key, key);
        after = page.next;
        for (key, event_type) in [(Some(key.to_owned()), None), (None, Some(key.to_owned()))] {
            let events = EventFilter { key: key.clone(), event_type: event_type.clone(), ..EventFilter::default() };
            assert_eq!(store.queries().list_events(&events, first_page()).await.unwrap().items.len(), 1, "{events:?}");
            let messages = MessageFilter { key, event_type, ..MessageFilter::default() };
            assert_eq!(
                store.queries().list_messages(&messages, first_page()).await.unwrap().items.len(),
                1,
                "{messages:?}"
            );
        }
    }
}
