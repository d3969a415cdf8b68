//! Messages that are sent directly.

use forebay_core::model::retention::DAY;

use super::retention::{POLICY, run_retention};
use super::*;

async fn send(fixture: &Fixture, key: &str, destinations: &[&str]) -> SentItem {
    let (namespace, now) = (namespace(), fixture.now());
    let messages = destinations.iter().map(|destination| fixture.message(destination, now)).collect();
    let items = vec![SendItem { key: Some(SendKey::new(&namespace, key, [0; 32])), messages }];
    match fixture.store.send(SendRequest { namespace, items, backlog_max: None, now }).await.unwrap() {
        SendOutcome::Accepted(mut items) => items.remove(0),
        other => panic!("{other:?}"),
    }
}

// SND-2
#[apply(all_engines)]
#[tokio::test]
async fn send_key_lasts_as_long_as_one_of_its_messages() {
    let fixture = start().await;
    let mut messages = send(&fixture, "key", &["a", "b"]).await.messages;
    // Retention keeps the newest message.
    send(&fixture, "newer", &["a"]).await;
    while !messages.is_empty() {
        assert_eq!(send(&fixture, "key", &["c"]).await, SentItem { is_duplicate: true, messages: messages.clone() });
        fixture.store.cancel(messages.remove(0).0, fixture.now()).await.unwrap();
        fixture.advance(31 * DAY);
        assert_eq!(run_retention(&fixture, &POLICY).await.messages, 1);
    }
    assert!(!send(&fixture, "key", &["c"]).await.is_duplicate);
}
