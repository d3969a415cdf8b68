//! Messages that are sent directly.

use forebay_core::model::retention::DAY;
use futures_util::future::join_all;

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

// SND-2
#[apply(all_engines)]
#[tokio::test]
async fn concurrent_sends_share_transactions_and_keys() {
    let fixture = start().await;
    let before = fixture.store.attempts_and_conflicts().0;
    let sent = join_all(["a", "b"].repeat(50).into_iter().map(|key| send(&fixture, key, &["sink"]))).await;
    assert_eq!(sent.iter().filter(|item| !item.is_duplicate).count(), 2);
    assert!(fixture.store.attempts_and_conflicts().0 - before < 100);
    fixture.assert_counters_match().await;
}
