//! Tests of exhausted budgets and shutdown.

use std::time::Duration;

use forebay_core::model::verification::Verification;
use forebay_store::testing::tenant;

use super::client::{Connection, Reply, head, request};
use super::fixture::{Harness, Setup, plain_route, webhook};
use crate::IntakeOptions;

const BODY: &[u8] = b"0123456789";

fn post(body: &[u8]) -> Vec<u8> {
    request("POST", "/in/acme/plain", &[], body)
}

/// Starts a request and returns once the server is waiting for the body.
async fn begin_request(harness: &Harness) -> Connection {
    let mut connection = harness.connect().await;
    let length = BODY.len().to_string();
    let request_head = head("POST", "/in/acme/plain", &[("content-length", &length), ("expect", "100-continue")]);
    connection.send(&request_head).await;
    assert_eq!(connection.reply().await.status, 100);
    connection
}

pub(super) fn assert_unavailable(reply: &Reply) {
    assert_eq!((reply.status, reply.code().as_str()), (503, "unavailable"));
    assert!((1..=30).contains(&reply.retry_after()), "{reply:?}");
}

/// The admission budget limits concurrent requests.
#[tokio::test]
async fn request_limit_returns_503_and_stores_nothing() {
    let options = IntakeOptions { requests_max: 1, ..Setup::default().options };
    let harness = Harness::start(Setup { options, ..Setup::default() }).await;
    let first = harness.intake.budget.admit(&tenant(), 0).unwrap();
    assert_eq!(harness.metric("forebay_intake_in_flight"), 1.0);
    let mut second = harness.connect().await;
    second.send(&post(BODY)).await;
    assert_unavailable(&second.reply().await);
    assert!(harness.events().await.is_empty());
    assert_eq!(harness.response_count(503, "requests_full"), 1);

    drop(first);
    second.send(&post(BODY)).await;
    assert_eq!(second.reply().await.status, 202, "the connection stays usable after a rejection");
    assert_eq!(harness.events().await.len(), 1);
}

#[tokio::test]
async fn byte_limit_returns_503() {
    let options = IntakeOptions { bytes_max: 100_000, ..Setup::default().options };
    let harness = Harness::start(Setup { options, ..Setup::default() }).await;
    assert_unavailable(&harness.send(&post(&[b'x'; 200_000])).await);
    assert_eq!(harness.response_count(503, "bytes_full"), 1);
    assert_eq!(harness.send(&post(&[b'x'; 60_000])).await.status, 202);
    assert_eq!(harness.metric("forebay_intake_bytes_in_flight"), 0.0);
    assert_eq!(harness.events().await.len(), 1);
}

#[tokio::test]
async fn burst_is_limited_to_its_tenant() {
    let options = IntakeOptions { tenants: super::fixture::tenants(&["acme", "other"]), ..Setup::default().options };
    let harness = Harness::start(Setup { options, ..Setup::default() }).await;
    for (noisy, status) in [("other".parse().unwrap(), 202), (tenant(), 503)] {
        let _burst: Vec<_> = std::iter::from_fn(|| harness.intake.budget.admit(&noisy, 1).ok()).collect();
        assert_eq!(harness.send(&post(BODY)).await.status, status);
    }
    assert_eq!(harness.response_count(503, "tenant_full"), 1);
}

#[tokio::test]
async fn slow_body_times_out() {
    let options = IntakeOptions { deadline: Duration::from_millis(50), ..Setup::default().options };
    let harness = Harness::start(Setup { options, ..Setup::default() }).await;
    let mut connection = harness.connect().await;
    connection.send(&head("POST", "/in/acme/plain", &[("content-length", "10")])).await;
    connection.send(b"0").await;
    let reply = connection.reply().await;
    assert_eq!((reply.status, reply.code().as_str()), (408, "body_timeout"));
    assert_eq!(reply.header("connection"), Some("close"));
    connection.closed().await;
    assert_eq!(harness.metric("forebay_intake_in_flight"), 0.0);
    assert!(harness.events().await.is_empty());
}

#[tokio::test]
async fn missing_secret_returns_503_not_401() {
    let mut route = plain_route("token");
    let header = super::fixture::header_name("x-token");
    route.verification = Verification::SharedToken { header, secret: "absent".parse().unwrap() };
    let harness = Harness::start(Setup { routes: vec![route], ..Setup::default() }).await;
    assert_unavailable(&harness.send(&request("POST", "/in/acme/token", &[("x-token", "t")], BODY)).await);
    assert_eq!(harness.response_count(503, "secret_invalid"), 1);
    assert!(harness.events().await.is_empty());
}

#[tokio::test]
async fn unavailable_store_returns_503() {
    let harness = Harness::start(Setup::default()).await;
    let mut connection = harness.connect().await;
    harness.store.close().await;
    connection.send(&post(BODY)).await;
    assert_unavailable(&connection.reply().await);
    assert_eq!(harness.response_count(503, "store_unavailable"), 1);
}

#[tokio::test]
async fn verified_webhook_survives_client_disconnect() {
    let harness = Harness::start(Setup::default()).await;
    let mut work = harness.store.surveys().subscribe(&forebay_store::testing::pack());
    let mut connection = harness.connect().await;
    connection.send(&webhook("d-1", b"{}")).await;
    drop(connection);
    work.changed().await.unwrap();
    let events = harness.events().await;
    assert_eq!((events.len(), events[0].dedup_key.as_str()), (1, "d-1"));
}

#[tokio::test]
async fn shutdown_finishes_admitted_requests_and_rejects_new() {
    // Use a long grace period so that the late body is always accepted.
    let mut harness = Harness::start(Setup { body_grace: Duration::from_secs(60), ..Setup::default() }).await;
    let mut in_flight = begin_request(&harness).await;
    let mut idle = harness.connect().await;
    idle.send(&post(BODY)).await;
    assert_eq!(idle.reply().await.status, 202);

    harness.stop.cancel();
    // Requests race with the stop signal and may still be accepted, but each one gets a response.
    let rejection = loop {
        let reply = harness.send(&post(BODY)).await;
        if reply.status != 202 {
            break reply;
        }
    };
    assert_unavailable(&rejection);
    assert_eq!(rejection.header("connection"), Some("close"));
    let before = harness.events().await.len();

    in_flight.send(BODY).await;
    assert_eq!(in_flight.reply().await.status, 202);
    in_flight.closed().await;
    idle.closed().await;
    harness.shutdown().await;
    assert_eq!(harness.events().await.len(), before + 1);
}

#[tokio::test]
async fn shutdown_rejects_body_after_grace_period() {
    let mut harness = Harness::start(Setup { body_grace: Duration::from_millis(10), ..Setup::default() }).await;
    let mut slow = begin_request(&harness).await;
    slow.send(&BODY[..1]).await;
    harness.stop.cancel();
    let reply = slow.reply().await;
    assert_unavailable(&reply);
    assert_eq!(reply.header("connection"), Some("close"));
    assert_eq!(harness.response_count(503, "stopping"), 1);
    slow.send(&BODY[1..]).await;
    slow.closed().await;
    harness.shutdown().await;
    assert!(harness.events().await.is_empty());
}
