//! Tests for the retention endpoint and for not-found errors that mention retention.

use forebay_core::model::retention::DAY;
use forebay_store::ClosedGenerations;
use forebay_store::testing::{done, pack};

use super::*;

#[tokio::test]
async fn retention_reports_backlog_and_deletions() {
    let server = TestServer::start().await;
    for key in ["one", "two"] {
        server.fixture.deliver(key, None).await;
        let item = server.fixture.claim(1).await.pop().unwrap();
        server.fixture.finish(&item, done(vec![])).await;
    }
    let status = async || server.get("/api/v1/stats?retention=true").await.json().unwrap()["retention"].take();
    let before = status().await;
    assert_eq!(before["days"], serde_json::json!({"events": 30, "journals": 30, "messages": 20, "failed": null}));
    let expected = serde_json::json!({"overdue": 0, "oldest": "2030-01-01T00:00:00.000Z"});
    assert_eq!((&before["retained"]["events"], &before["phase"]), (&expected, &"waiting".into()));
    server.fixture.advance(31 * DAY);
    assert_eq!(status().await["retained"]["events"]["overdue"], 2);
    while server.retention.progress().last_pass.is_none() {
        server.retention.tick().await;
    }
    let after = status().await;
    let removed = serde_json::json!({"events": 2, "runs": 2, "journals": 0, "messages": 0});
    assert_eq!((&after["phase"], &after["removed"]), (&"idle".into(), &removed));
    assert_eq!(after["last_pass"], serde_json::json!({"scanned": 2, "removed": removed}));
    assert_eq!(after["retained"]["events"]["overdue"], 0);
}

#[tokio::test]
async fn not_found_errors_mention_retention_period() {
    let server = TestServer::start().await;
    for (path, resource, days) in [
        ("events/evt_", "event evt_", "30 days (retention.events_days)"),
        ("runs/run_", "run run_", "30 days (retention.events_days)"),
        ("messages/msg_", "message msg_", "20 days (retention.messages_days)"),
    ] {
        let id = "01".repeat(16);
        let response = server.get(&format!("/api/v1/{path}{id}")).await;
        let expected = format!(
            "{resource}{id} not found: it never existed, was erased or was deleted after the retention period of {days}"
        );
        assert_eq!(response.status.as_u16(), 404);
        assert_eq!(response.json().unwrap()["error"]["message"], expected.as_str());
    }
}

#[tokio::test]
async fn tenant_can_name_a_pack_whose_first_generation_was_deleted() {
    let server = TestServer::start().await;
    for digest in 2..=3 {
        server.fixture.install(digest).await;
    }
    server.fixture.advance(31 * DAY);
    let (packs, now) = (server.store.packs(), server.fixture.now());
    let mut closed = ClosedGenerations::default();
    while packs.purge_generations(30 * DAY, Duration::ZERO, &mut closed, now).await.unwrap().is_some() {}
    assert_eq!(packs.list_generations(Some(&pack())).await.unwrap().len(), 2);

    // This server has no supervisor, so a request that passes validation ends with 503.
    for (name, status) in [(pack().as_str(), 503), ("mistyped", 422)] {
        let body = serde_json::json!({"packs": [name]}).to_string();
        let response = server.request("PATCH", "/api/v1/tenants/acme", &[], &body).await;
        assert_eq!(response.status, status, "{}", format_response(&response));
    }
}
