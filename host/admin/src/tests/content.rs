//! Tests for the response bodies of the event, message, run and status endpoints.

use std::time::Duration;

use bytes::Bytes;
use expect_test::expect;
use forebay_api::BODY_DISPLAY_BYTES_MAX;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::header::Header;
use forebay_core::model::ids::{EventId, MessageId};
use forebay_core::model::message::NewMessage;
use forebay_core::model::reading::RunRecord;
use forebay_store::testing::LEASE;
use forebay_store::{AdmissionRequest, Disposition, EnqueueOutcome, FinishOutcome, ShardId};
use serde_json::{Value, json};

use super::{NOW, TestServer, format_response};
use crate::Stage;

impl TestServer {
    /// Stores a webhook with one event. All events share the same source key.
    async fn deliver(&self, key: &str, body: &[u8]) -> EventId {
        let mut delivery = self.fixture.webhook(vec![self.fixture.event(key, Some("repository-1"), body)]);
        let credential = Header { name: "authorization".to_owned(), value: Bytes::from_static(b"Bearer hunter2") };
        delivery.headers.push(credential);
        match self.store.work().enqueue(delivery).await.unwrap() {
            EnqueueOutcome::Stored { events, .. } => events[0],
            other => panic!("{other:?}"),
        }
    }

    /// Runs an event that emits one message, due in a minute.
    async fn emit(&self) -> (EventId, MessageId) {
        let event = self.deliver("delivery-1", b"{\"ref\":\"main\"}").await;
        let claimed = self.fixture.claim(1).await.remove(0);
        let message = NewMessage {
            body: Bytes::from_static(b"\xff\x00"),
            content_type: "application/octet-stream".to_owned(),
            headers: Vec::new(),
            ..self.fixture.message("crm", NOW + Duration::from_secs(60))
        };
        let id = message.id;
        let note = Some("one commit".to_owned());
        let done = Disposition::Done {
            note,
            ignored: false,
            messages: vec![message],
            record: RunRecord::empty(),
            changes: None,
        };
        assert_eq!(self.fixture.finish(&claimed, done).await, FinishOutcome::Applied);
        (event, id)
    }

    /// Performs Publish Admission for a message.
    async fn admit(&self, id: MessageId) {
        let lease = self.store.shards().acquire(ShardId(0), self.fixture.host_id(), LEASE, NOW).await.unwrap().unwrap();
        let generation = self.store.messages().entries(&[id]).await.unwrap()[0].generation;
        self.store.messages().admit(lease, vec![AdmissionRequest { id, generation }], NOW).await.unwrap();
    }
}

async fn get_json(server: &TestServer, path: &str) -> Value {
    let response = server.get(path).await;
    assert_eq!(response.status, 200, "{path}: {}", format_response(&response));
    response.json().unwrap()
}

#[tokio::test]
async fn events_are_paginated_newest_first() {
    let server = TestServer::start().await;
    let mut newest_first = Vec::new();
    for number in 0..5 {
        newest_first.insert(0, server.deliver(&format!("delivery-{number}"), b"{}").await.to_string());
    }
    let mut ids = Vec::new();
    let mut path = "/api/v1/events?limit=2&tenant=acme&pack=github&route=push".to_owned();
    loop {
        let page = get_json(&server, &path).await;
        let items = page["items"].as_array().unwrap();
        assert!(items.len() <= 2);
        ids.extend(items.iter().map(|item| item["id"].as_str().unwrap().to_owned()));
        match page["next"].as_str() {
            Some(next) => path = format!("/api/v1/events?limit=2&after={next}"),
            None => break,
        }
    }
    assert_eq!(ids, newest_first);
    let queued = get_json(&server, "/api/v1/events?status=queued").await["items"].clone();
    let is_blocked = |event: &&Value| event["queued_for"] == "earlier_run";
    assert_eq!(queued.as_array().unwrap().iter().filter(is_blocked).count(), 4);
    assert_eq!(get_json(&server, "/api/v1/events?tenant=globex").await, json!({"items": [], "next": null}));
}

#[tokio::test]
async fn event_detail_includes_work_items_and_messages() {
    let server = TestServer::start().await;
    let (event, message) = server.emit().await;
    let actual = get_json(&server, &format!("/api/v1/events/{event}")).await;
    assert_eq!(actual["id"], event.to_string());
    assert_eq!(actual["received_at"], "2030-01-01T00:00:00.000Z");
    assert_eq!(
        actual["body"],
        json!({"encoding": "utf-8", "data": "{\"ref\":\"main\"}", "bytes": 14, "truncated": false})
    );
    let headers = json!([{"name": "x-github-event", "value": "push"}, {"name": "authorization", "value": null}]);
    assert_eq!(actual["headers"], headers, "credential headers are redacted");
    assert_eq!(actual["runs"][0]["status"], "succeeded");
    assert_eq!(actual["runs"][0]["note"], "one commit");
    assert_eq!(actual["messages"][0]["id"], message.to_string());

    let item = actual["runs"][0]["id"].as_str().unwrap();
    let run = get_json(&server, &format!("/api/v1/executions/{item}")).await;
    for (field, value) in actual["runs"][0].as_object().unwrap() {
        assert_eq!(&run[field], value, "{field}");
    }
    let page = get_json(&server, &format!("/api/v1/messages?event={event}&destination=crm&state=scheduled")).await;
    assert_eq!(page["items"], actual["messages"]);
    let detail = get_json(&server, &format!("/api/v1/messages/{message}")).await;
    assert_eq!(detail["body"], json!({"encoding": "base64", "data": "/wA=", "bytes": 2, "truncated": false}));
    assert_eq!(detail["due_at"], "2030-01-01T00:01:00.000Z");
}

#[tokio::test]
async fn large_body_is_truncated_at_char_boundary() {
    let server = TestServer::start().await;
    let body = format!("x{}", "ä".repeat(BODY_DISPLAY_BYTES_MAX / 2));
    let event = server.deliver("delivery-1", body.as_bytes()).await;
    let actual = &get_json(&server, &format!("/api/v1/events/{event}")).await["body"];
    assert_eq!(actual["encoding"], "utf-8");
    assert_eq!(actual["truncated"], true);
    assert_eq!(actual["bytes"], body.len());
    assert_eq!(actual["data"].as_str().unwrap().len(), BODY_DISPLAY_BYTES_MAX - 1);
}

#[tokio::test]
async fn cancel_is_idempotent_and_final() {
    let server = TestServer::start().await;
    let (_, message) = server.emit().await;
    let path = format!("/api/v1/messages/{message}/cancel");
    for _ in 0..2 {
        let response = server.post(&path, "").await;
        assert_eq!(response.status, 200, "cancel is idempotent: {}", format_response(&response));
        assert_eq!(response.json().unwrap()["state"], "cancelled");
    }
    let response = server.post(&format!("/api/v1/messages/{message}/reschedule"), r#"{"delay_ms":1}"#).await;
    assert_eq!(response.status, 409);
    expect![[
        r#"409 {"error":{"code":"too_late","message":"too late to cancel or reschedule: the message is cancelled","state":"cancelled"}}"#
    ]]
    .assert_eq(&format_response(&response));
    let unknown = server.post("/api/v1/messages/msg_00000000000000000000000000000000/cancel", "").await;
    expect![[r#"404 {"error":{"code":"not_found","message":"message msg_00000000000000000000000000000000 not found: it never existed, was erased or was deleted after the retention period of 20 days (retention.messages_days)"}}"#]]
    .assert_eq(&format_response(&unknown));
}

#[tokio::test]
async fn cancel_and_reschedule_fail_after_publish_admission() {
    let server = TestServer::start().await;
    let (_, message) = server.emit().await;
    server.admit(message).await;
    for (command, body) in [("cancel", ""), ("reschedule", r#"{"due_at":"2030-02-01T00:00:00Z"}"#)] {
        let response = server.post(&format!("/api/v1/messages/{message}/{command}"), body).await;
        assert_eq!(response.status, 409, "{command}");
        assert_eq!(response.json().unwrap()["error"]["code"], "too_late");
        assert_eq!(response.json().unwrap()["error"]["state"], "publishing");
    }
}

#[tokio::test]
async fn reschedule_updates_due_time() {
    let server = TestServer::start().await;
    let (_, message) = server.emit().await;
    let path = format!("/api/v1/messages/{message}/reschedule");
    let response = server.post(&path, r#"{"due_at":"2030-02-01T01:00:00+01:00"}"#).await.json().unwrap();
    assert_eq!(response["due_at"], "2030-02-01T00:00:00.000Z");
    assert_eq!(response["generation"], 2);
    let response = server.post(&path, r#"{"delay_ms":90000}"#).await.json().unwrap();
    assert_eq!(response["due_at"], "2030-01-01T00:01:30.000Z");
}

#[tokio::test]
async fn only_dead_head_can_be_skipped() {
    let server = TestServer::start().await;
    server.deliver("delivery-1", b"{}").await;
    server.deliver("delivery-2", b"{}").await;
    let head = server.fixture.claim(1).await.remove(0);
    let path = format!("/api/v1/runs/{}/skip", head.id);
    let rejection = server.post(&path, "").await;
    expect![[r#"409 {"error":{"code":"not_skippable","message":"only a failed run that blocks its lane can be skipped, and this one's status is `running`","state":"running"}}"#]].assert_eq(&format_response(&rejection));
    let failure = Failure::new(FailureClass::Rejected, "not today");
    let dead = Disposition::Dead { failure, leaves_lane: false, changes: None };
    assert_eq!(server.fixture.finish(&head, dead).await, FinishOutcome::Applied);
    let stats = get_json(&server, "/api/v1/stats").await;
    assert_eq!((&stats["claimable"]["ready"], &stats["blocked"]), (&json!(0), &json!(1)));
    let response = server.post(&path, "").await;
    assert_eq!(response.status, 200, "{}", format_response(&response));
    assert_eq!(response.json().unwrap()["error"], json!({"class": "rejected", "message": "not today"}));
    assert_eq!(get_json(&server, "/api/v1/stats").await["claimable"]["ready"], 1);
    let repeated = format_response(&server.post(&path, "").await);
    assert!(repeated.starts_with("409") && repeated.contains("blocks no lane"), "{repeated}");
    let unknown = server.post("/api/v1/runs/run_00000000000000000000000000000000/skip", "").await;
    assert_eq!(unknown.status, 404);
}

#[tokio::test]
async fn replay_is_idempotent() {
    let server = TestServer::start().await;
    let event = server.deliver("delivery-1", b"{}").await;
    let item = server.fixture.claim(1).await.remove(0);
    let replay =
        async |id: &str| server.post("/api/v1/runs/replay", &json!({"ids": [id]}).to_string()).await.json().unwrap();
    let id = item.id.to_string();
    expect![[r#"{"code":"not_finished","message":"the run has not ended, so it cannot be replayed"}"#]]
        .assert_eq(&replay(&id).await["skipped"][0]["error"].to_string());
    let failure = Failure::new(FailureClass::Rejected, "not today");
    server.fixture.finish(&item, Disposition::Dead { failure, leaves_lane: true, changes: None }).await;

    let (first, second) = (replay(&id).await, replay(&id).await);
    let detail = get_json(&server, &format!("/api/v1/events/{event}")).await;
    let (parent, child) = (&detail["runs"][0], &detail["runs"][1]);
    assert_eq!((&parent["replayed_at"], &child["replay_of"]), (&json!("2030-01-01T00:00:00.000Z"), &json!(id)));
    assert_eq!(first["replays"], json!([{"replay_of": id, "run_id": child["id"], "already_replayed": false}]));
    assert_eq!(second["replays"], json!([{"replay_of": id, "run_id": child["id"], "already_replayed": true}]));
    assert_eq!(replay("run_00000000000000000000000000000000").await["skipped"][0]["error"]["code"], "not_found");
}

#[tokio::test]
async fn stats_list_every_state_in_order() {
    let server = TestServer::start().await;
    server.emit().await;
    let expected = concat!(
        r#"200 {"runs":{"queued":0,"running":0,"waiting":0,"retrying":0,"cancelling":0,"succeeded":1,"ignored":0,"#,
        r#""failed":0,"cancelled":0},"timer_runs":{"queued":0,"running":0,"waiting":0},"blocked":0,"held":0,"#,
        r#""messages":{"scheduled":1,"publishing":0,"retrying":0,"uncertain":0,"published":0,"cancelled":0,"#,
        r#""expired":0,"failed":0,"handed_off":0},"#,
        r#""requests":{"scheduled":0,"publishing":0,"retrying":0,"uncertain":0},"#,
        r#""claimable":{"ready":0,"due":0,"stale":0},"#,
        r#""rewinds":{"held":false,"restored":null,"tokens_suspended":false,"items":[]}}"#
    );
    assert_eq!(format_response(&server.get("/api/v1/stats").await), expected);
    let metrics = server.get("/metrics").await;
    assert_eq!(metrics.headers["content-type"], "text/plain; version=0.0.4; charset=utf-8");
    let text = String::from_utf8_lossy(&metrics.body).into_owned();
    assert!(text.contains("forebay_runs{status=\"succeeded\"}"), "{text}");
}

#[tokio::test]
async fn readyz_reports_starting_and_stopping() {
    let server = TestServer::start().await;
    expect![[r#"503 {"ready":false,"findings":[{"name":"lifecycle","severity":"critical","detail":"the host is starting","remedy":null}]}"#]]
        .assert_eq(&format_response(&server.get("/readyz").await));
    server.stage.send_replace(Stage::Stopping);
    expect![[r#"503 {"ready":false,"findings":[{"name":"lifecycle","severity":"critical","detail":"the host is shutting down","remedy":null}]}"#]]
        .assert_eq(&format_response(&server.get("/readyz").await));
    assert_eq!(server.get("/healthz").await.status, 200);
}

#[tokio::test]
async fn unavailable_store_returns_503() {
    let server = TestServer::start().await;
    server.store.close().await;
    let response = server.get("/api/v1/stats").await;
    assert_eq!(response.status, 503, "{}", format_response(&response));
    assert_eq!(response.headers["retry-after"], "1");
    let readiness = server.get("/readyz").await.json().unwrap();
    assert!(readiness["findings"][0]["detail"].as_str().unwrap().starts_with("store probe failed: "), "{readiness}");
    assert_eq!(server.get("/metrics").await.status, 200, "metrics remain available without the store");
}
