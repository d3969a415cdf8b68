//! Tests of slow and hostile clients that share an address with honest senders.

use forebay_platform::listener::{self, UNAUTHENTICATED_REQUESTS_MAX};

use super::client::{head, request};
use super::fixture::{Harness, Setup, options, webhook};
use super::overload::assert_unavailable;
use crate::IntakeOptions;

const PATH: &str = "/in/acme/github";

fn incomplete(path: &str, declared: usize, sent: usize) -> Vec<u8> {
    [head("POST", path, &[("content-length", &declared.to_string())]), vec![b'x'; sent]].concat()
}

async fn start(connections_max: usize) -> Harness {
    let options = IntakeOptions { connections_max, requests_max: 1, ..options() };
    Harness::start(Setup { options, ..Setup::default() }).await
}

/// Slow or unauthenticated clients cannot exhaust the admission budget of others.
#[tokio::test]
async fn stalling_at_any_stage_does_not_block_webhooks() {
    let stages = [
        ("silent", Vec::new()),
        ("head", b"POST /in/acme/github HTTP/1.1\r\nx-slow: ".to_vec()),
        ("continue", head("POST", PATH, &[("content-length", "9"), ("expect", "100-continue")])),
        ("body", incomplete(PATH, 100, 1)),
        ("chunk", [head("POST", PATH, &[("transfer-encoding", "chunked")]), b"1\r\nx\r\n".to_vec()].concat()),
        ("discarded", incomplete("/nowhere", 100, 1)),
        ("unread", request("POST", PATH, &[], b"{}").repeat(3)),
    ];
    for (stage, bytes) in stages {
        let harness = start(8).await;
        let mut kept_alive = harness.connect().await;
        kept_alive.send(&webhook("before", b"1")).await;
        assert_eq!(kept_alive.reply().await.status, 202);
        let mut stalled = Vec::new();
        for _ in 0..8 * listener::descriptors(8) {
            let mut connection = harness.connect().await;
            connection.send(&bytes).await;
            stalled.push(connection);
        }
        assert_eq!(harness.send(&webhook("new", b"2")).await.status, 202, "{stage}");
        kept_alive.send(&webhook("after", b"3")).await;
        assert_eq!(kept_alive.reply().await.status, 202, "{stage}");
        assert!(harness.metric("forebay_intake_connections") <= 8.0, "{stage}");
    }
}

#[tokio::test]
async fn evicted_connections_get_503() {
    let harness = start(2).await;
    let (silent, mut uploading) = (harness.connect().await, harness.connect().await);
    uploading.send(&head("POST", PATH, &[("content-length", "9"), ("expect", "100-continue")])).await;
    assert_eq!(uploading.reply().await.status, 100);
    let _newer = (harness.connect().await, harness.connect().await);
    for mut connection in [silent, uploading] {
        assert_unavailable(&connection.reply().await);
        assert_eq!(connection.read_to_end().await, "");
    }
    assert_eq!(harness.metric("forebay_intake_connections_evicted_total"), 2.0);
}

#[tokio::test]
async fn stalled_upload_yields_its_memory() {
    let options = IntakeOptions { upload_bytes_max: 100_000, ..options() };
    let harness = Harness::start(Setup { options, ..Setup::default() }).await;
    let mut stalled = harness.connect().await;
    stalled.send(&incomplete(PATH, 100_000, 99_999)).await;
    while harness.metric("forebay_intake_upload_bytes") < 100_000.0 {
        tokio::task::yield_now().await;
    }
    assert_eq!(harness.send(&webhook("large", &vec![b'x'; 100_000])).await.status, 202);
    assert_unavailable(&stalled.reply().await);
    assert_eq!(harness.response_count(503, "uploads_full"), 1);
    assert_eq!(harness.metric("forebay_intake_upload_bytes"), 0.0);
}

#[tokio::test]
async fn unauthenticated_pipeline_is_cut_off() {
    let harness = start(8).await;
    let mut connection = harness.connect().await;
    let forged = request("POST", PATH, &[], b"{}");
    connection.send(&[forged.repeat(10), webhook("resets-the-count", b"{}"), forged.repeat(100)].concat()).await;
    connection.closed().await;
    assert_eq!(harness.response_count(401, "signature_missing"), u64::from(10 + UNAUTHENTICATED_REQUESTS_MAX));
}
