//! Tests of webhooks whose commit is *unconfirmed*: the host cannot tell whether the database has stored them.
//!
//! `Harness`, from `fixture`, is a running intake server with its store.

use forebay_store::testing::CommitFault;
use serde_json::json;

use super::client::request;
use super::fixture::{Harness, Setup, webhook};

#[tokio::test]
async fn unconfirmed_commit_returns_503_and_retry_stores_once() {
    for fault in CommitFault::ALL {
        let harness = Harness::start(Setup::default()).await;
        let raw_request = webhook("d-1", br#"{"repository": {"id": 1}}"#);
        harness.store.inject_fault(fault);
        let reply = harness.send(&raw_request).await;
        assert_eq!((reply.status, reply.code().as_str()), (503, "unknown"), "{fault:?}");
        assert!((1..=30).contains(&reply.retry_after()));
        assert_eq!(harness.response_count(503, "store_unknown"), 1);
        let stored = harness.events().await.len();
        assert_eq!(stored, usize::from(fault == CommitFault::AfterCommit));

        let retry = harness.send(&raw_request).await;
        assert_eq!((retry.status, &retry.json()["duplicate"]), (202, &json!(stored == 1)), "{fault:?}");
        assert_eq!(harness.events().await.len(), 1);
        harness.store.assert_counters_match().await;
    }
}

#[tokio::test]
async fn unconfirmed_commit_without_key_may_duplicate() {
    let harness = Harness::start(Setup::default()).await;
    let raw_request = request("POST", "/in/acme/plain", &[], b"body");
    harness.store.inject_fault(CommitFault::AfterCommit);
    let reply = harness.send(&raw_request).await;
    let message = reply.json()["error"]["message"].as_str().unwrap().to_owned();
    assert!(message.contains("without a dedup key it may be stored twice"), "{message}");
    assert_eq!(harness.send(&raw_request).await.status, 202);
    assert_eq!(harness.events().await.len(), 2);
}
