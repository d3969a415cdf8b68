//! Tests for waiting for runs and cancelling them.

use forebay_core::model::step::StepResponse;
use forebay_store::testing::done;
use forebay_testkit::http::HttpResponse;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{CONNECTIONS_MAX, Stage, TestServer, format_response};
use crate::endpoint::REQUESTS_MAX;

fn status(response: &HttpResponse) -> Value {
    assert_eq!(response.status, 200, "{}", format_response(response));
    response.json().unwrap()["status"].take()
}

#[tokio::test]
async fn waiting_requests_are_bounded_and_hold_no_request_permit() {
    let server = TestServer::start().await;
    let (_, id) = server.fixture.deliver("job", None).await;
    let (path, count) = (format!("/api/v1/runs/{id}?wait_ms=60000"), CONNECTIONS_MAX * 3 / 4);
    assert!(count > REQUESTS_MAX);
    let finish = async {
        server.store.wait_for_idle_waiters(count).await;
        let refused = server.get(&path).await;
        assert!(format_response(&refused).contains("too many requests are waiting"));
        assert_eq!(status(&server.get(&format!("/api/v1/runs/{id}")).await), "queued");
        let item = server.fixture.claim(1).await.pop().unwrap();
        server.fixture.finish(&item, done(vec![])).await;
    };
    let (responses, ()) = tokio::join!(join_all((0..count).map(|_| server.get(&path))), finish);
    assert!(responses.iter().all(|response| status(response) == "succeeded"));
}

#[tokio::test]
async fn wait_ends_at_its_timeout_and_at_shutdown() {
    let server = TestServer::start().await;
    let (_, id) = server.fixture.deliver("job", None).await;
    let get = async |id: &str, millis: u32| server.get(&format!("/api/v1/runs/{id}?wait_ms={millis}")).await;
    let id = id.to_string();
    assert_eq!(status(&get(&id, 1).await), "queued");
    assert!(format_response(&get(&id, 60_001).await).contains("must be at most 60000"));
    assert_eq!(get(&format!("run_{}", "0".repeat(32)), 60_000).await.status, 404);

    let stop = async {
        server.store.wait_for_idle_waiters(1).await;
        server.stage.send_replace(Stage::Stopping);
    };
    assert_eq!(status(&tokio::join!(get(&id, 60_000), stop).0), "queued");
}

#[tokio::test]
async fn runs_are_cancelled_singly_and_in_batches() {
    let server = TestServer::start().await;
    let fixture = &server.fixture;
    let mut ids = Vec::new();
    for key in ["done", "started", "queued"] {
        ids.push(fixture.deliver(key, None).await.1);
    }
    let items = fixture.claim(2).await;
    fixture.finish(&items[0], done(vec![])).await;
    fixture.suspend_with_response(&items[1], StepResponse::ok("")).await;

    let cancel =
        async |index: usize, query| server.post(&format!("/api/v1/runs/{}/cancel{query}", ids[index]), "").await;
    assert_eq!(cancel(0, "").await.json().unwrap()["error"]["code"], "already_ended");
    for (query, expected) in [("", "cancelling"), ("", "cancelling"), ("?force=true", "cancelled"), ("", "cancelled")] {
        assert_eq!(status(&cancel(1, query).await), expected);
    }

    let batch = server.post("/api/v1/runs/cancel", &json!({"ids": ids}).to_string()).await.json().unwrap();
    assert_eq!((&batch["applied"], &batch["skipped"][0]["id"]), (&json!(2), &json!(ids[0])));
    assert!(fixture.claim(3).await.is_empty());
    let audit = server.get("/api/v1/audit").await.json().unwrap();
    assert_eq!(audit["items"].as_array().unwrap().len(), 6);
}
