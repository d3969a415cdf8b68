//! Tests of messages that come from the send API instead of a flow, and of their idempotency keys.

use forebay_api::SendResult;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::message::AfterAttempt;
use forebay_core::model::retention::DAY;
use forebay_core::model::storage::BACKLOG_MAX;
use futures_util::future::join_all;

use super::publishing::{admit, outcome};
use super::retention::{POLICY, run_retention};
use super::*;

async fn send(fixture: &Fixture, key: &str, destinations: &[&str]) -> SendResult {
    let (tenant, now) = (tenant(), fixture.now());
    let messages = destinations.iter().map(|destination| fixture.message(destination, now)).collect();
    let items =
        vec![SendItem { key: Some(SendKey::new(&tenant, key, [0; 32])), messages, accounts: AccountStamp::default() }];
    match fixture.store.messages().send(SendRequest { tenant, items, now }).await.unwrap() {
        SendOutcome::Accepted(mut items) => items.remove(0),
        other => panic!("{other:?}"),
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn send_key_lasts_as_long_as_one_of_its_messages() {
    let fixture = start().await;
    let mut messages = send(&fixture, "key", &["a", "b"]).await.messages;
    // Retention keeps the newest message.
    send(&fixture, "newer", &["a"]).await;
    while !messages.is_empty() {
        assert_eq!(send(&fixture, "key", &["c"]).await, SendResult { duplicate: true, messages: messages.clone() });
        fixture.store.messages().cancel(messages.remove(0).id, fixture.now()).await.unwrap();
        fixture.advance(31 * DAY);
        assert_eq!(run_retention(&fixture, &POLICY).await.messages, 1);
    }
    assert!(!send(&fixture, "key", &["c"]).await.duplicate);
}

#[apply(all_engines)]
#[tokio::test]
async fn concurrent_sends_share_transactions_and_keys() {
    let fixture = start().await;
    let before = fixture.store.attempts_and_conflicts().0;
    let sent = join_all(["a", "b"].repeat(50).into_iter().map(|key| send(&fixture, key, &["sink"]))).await;
    assert_eq!(sent.iter().filter(|item| !item.duplicate).count(), 2);
    assert!(fixture.store.attempts_and_conflicts().0 - before < 100);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn backlog_follows_sent_messages_and_ignores_flows() {
    let fixture = start_with(|options| options.shards = Some(1)).await;
    let (store, now) = (&fixture.store, fixture.now());
    let lease = store.shards().acquire(ShardId(0), fixture.host_id(), LEASE, now).await.unwrap().unwrap();
    let is_accepted = async |count: usize| {
        let items = vec![SendItem {
            key: None,
            messages: (0..count).map(|_| fixture.message("a", now)).collect(),
            accounts: AccountStamp::default(),
        }];
        let request = SendRequest { tenant: tenant(), items, now };
        store.messages().send(request).await.unwrap() != SendOutcome::OverQuota
    };
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute(&format!("INSERT INTO usage_counter VALUES ('acme', 99, 0, 0, {BACKLOG_MAX} - 3, 0)")).await;
    let id = send(&fixture, "key", &["a"]).await.messages[0].id;
    fixture.emit((0..4).map(|_| fixture.message("a", now)).collect()).await;
    assert_eq!([is_accepted(2).await, is_accepted(1).await], [true, false]);
    admit(&fixture, lease, id, 1).await;
    store.messages().record_outcomes(lease, vec![outcome(id, 1, 1, AfterAttempt::Dead)], now).await.unwrap();
    assert!(is_accepted(1).await);
    store.messages().redrive(vec![id], now).await.unwrap();

    let repaired = crate::operations::maintenance::counters::recount(&mut raw.connection()).await.unwrap();
    assert_eq!(repaired.iter().map(|counter| counter.rows).collect::<Vec<_>>(), [4]);
    fixture.assert_counters_match().await;
}
