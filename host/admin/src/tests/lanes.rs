//! Tests for the lane, gate, shard and diagnosis endpoints on a host that owns no shard.

use std::time::Duration;

use expect_test::expect;
use forebay_api::{self as api, FaultRecovery, ShardFault};
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::AfterAttempt;
use forebay_store::testing::LEASE;
use forebay_store::{AdmissionRequest, CheckpointRow, OutcomeRecord, ShardId};
use serde_json::{Value, json};

use super::{NOW, TestServer, format_response};

impl TestServer {
    async fn json(&self, path: &str) -> Value {
        let response = self.get(path).await;
        assert_eq!(response.status, 200, "{path}: {}", format_response(&response));
        response.json().unwrap()
    }

    /// Emits a message that is due now.
    async fn emit_due(&self) -> MessageId {
        self.fixture.emit(vec![self.fixture.message("crm", NOW)]).await[0]
    }

    /// Records an attempt with a known outcome.
    async fn record_attempt(&self, id: MessageId, after: AfterAttempt) {
        self.record_outcome(id, after, false).await;
    }

    /// Records an attempt with an unknown outcome.
    async fn record_uncertain_attempt(&self, id: MessageId, after: AfterAttempt) {
        self.record_outcome(id, after, true).await;
    }

    async fn record_outcome(&self, id: MessageId, after: AfterAttempt, uncertain: bool) {
        let lease = self.store.shards().acquire(ShardId(0), self.fixture.host_id(), LEASE, NOW).await.unwrap().unwrap();
        self.store.messages().admit(lease, vec![AdmissionRequest { id, generation: 1 }], NOW).await.unwrap();
        let error = Some("HTTP 400".to_owned());
        let (attempt, refunded, status) = (1, false, Some(400));
        let record = OutcomeRecord {
            id,
            generation: 1,
            attempt,
            after,
            uncertain,
            refunded,
            status,
            error,
            trace: None,
            step_outcome: None,
            rejected_with: None,
            ended_at: forebay_store::testing::START,
        };
        assert_eq!(self.store.messages().record_outcomes(lease, vec![record], NOW).await.unwrap(), [true]);
        self.store.shards().release(lease).await.unwrap();
    }

    async fn diagnosis(&self, id: MessageId) -> Value {
        self.json(&format!("/api/v1/messages/{id}?why=true")).await["diagnosis"].take()
    }
}

#[tokio::test]
async fn gate_is_listed_and_reported_as_block_reason() {
    let server = TestServer::start().await;
    let id = server.emit_due().await;
    let tenant = server.store.messages().entries(&[id]).await.unwrap()[0].tenant.clone();
    let diagnosis = server.diagnosis(id).await;
    assert_eq!((&diagnosis["reason"], &diagnosis["state"]), (&json!("recovering"), &json!("scheduled")));
    let pause = json!({"destination": "crm", "gate": "paused", "reason": "maintenance"});
    assert_eq!(server.post("/api/v1/lanes/gate", &pause.to_string()).await.status, 200);
    let diagnosis = server.diagnosis(id).await;
    assert_eq!(diagnosis["reason"], json!("lane_paused"));
    assert!(diagnosis["advice"].as_str().unwrap().contains("forebay lane set crm open"), "{diagnosis}");
    let close = json!({"destination": "crm", "tenant": tenant.as_str(), "gate": "closed"});
    assert_eq!(server.post("/api/v1/lanes/gate", &close.to_string()).await.status, 200);
    assert_eq!(server.diagnosis(id).await["reason"], json!("lane_closed"), "the stricter gate takes precedence");
    let lanes = server.json("/api/v1/lanes?destination=crm").await;
    assert_eq!((lanes["gates"].as_array().unwrap().len(), &lanes["remote_shards"]), (2, &json!([0])));
    assert_eq!(lanes["gates"][0]["reason"], json!("maintenance"));
    assert_eq!(server.json("/api/v1/lanes?destination=other").await["gates"], json!([]));
    let open = json!({"destination": "crm", "gate": "open"});
    assert_eq!(server.post("/api/v1/lanes/gate", &open.to_string()).await.status, 200);
    assert_eq!(server.diagnosis(id).await["reason"], json!("lane_closed"), "the tenant's own gate stays");
    assert_eq!(server.post("/api/v1/lanes/gate?open_tenant_gates=true", &open.to_string()).await.status, 200);
    assert_eq!(server.json("/api/v1/lanes").await["gates"], json!([]));
    for invalid_body in ["{}", r#"{"destination":"crm","gate":"ajar"}"#, r#"{"destination":"C R M","gate":"open"}"#] {
        assert_eq!(server.post("/api/v1/lanes/gate", invalid_body).await.status, 400, "{invalid_body}");
    }
}

#[tokio::test]
async fn request_body_may_have_a_byte_order_mark() {
    let server = TestServer::start().await;
    let pause = json!({"destination": "crm", "gate": "paused", "reason": "maintenance"});
    let response = server.post("/api/v1/lanes/gate", &format!("\u{feff}{pause}\r\n")).await;
    assert_eq!(response.status, 200, "{}", format_response(&response));
    assert_eq!(server.json("/api/v1/lanes").await["gates"][0]["reason"], json!("maintenance"));
    // The checks before the handler read the same text as the handler does.
    let refused = format_response(&server.post("/api/v1/lanes/gate", "\u{feff}\u{feff}[]").await);
    assert!(refused.contains("must be a JSON object"), "{refused}");
}

#[tokio::test]
async fn diagnosis_explains_future_and_dead_messages() {
    let server = TestServer::start().await;
    let later = server.fixture.emit(vec![server.fixture.message("crm", NOW + Duration::from_secs(60))]).await[0];
    let diagnosis = server.diagnosis(later).await;
    assert_eq!(diagnosis["reason"], Value::Null);
    assert!(
        diagnosis["explanation"].as_str().unwrap().starts_with("The message is not due until 2030-01-01T00:01:00"),
        "{diagnosis}"
    );
    let dead = server.emit_due().await;
    server.record_attempt(dead, AfterAttempt::Dead).await;
    let diagnosis = server.diagnosis(dead).await;
    assert_eq!(diagnosis["explanation"], json!("Delivery failed permanently: HTTP 400."));
    assert!(diagnosis["advice"].as_str().unwrap().contains("forebay message redrive"));
}

#[tokio::test]
async fn redrive_single_message_and_batch_in_lane_order() {
    let server = TestServer::start().await;
    let mut ids = Vec::new();
    for _ in 0..10 {
        let id = server.emit_due().await;
        server.record_attempt(id, AfterAttempt::Dead).await;
        ids.push(id);
    }
    server.post("/api/v1/messages/redrive", &json!({"ids": [ids[0]]}).to_string()).await;
    let single = server.json(&format!("/api/v1/messages/{}", ids[0])).await;
    assert_eq!((&single["state"], &single["generation"]), (&json!("scheduled"), &json!(2)));
    let audit = server.json("/api/v1/audit?operation=redrive_messages").await;
    assert_eq!(audit["items"][0]["tenant"], single["tenant"], "a batch is audited under the tenant of its rows");
    let batch = json!({"ids": ids.iter().map(ToString::to_string).collect::<Vec<_>>()}).to_string();
    let result: Value = server.post("/api/v1/messages/redrive", &batch).await.json().unwrap();
    assert_eq!((&result["applied"], &result["skipped"][0]["error"]["code"]), (&json!(9), &json!("not_failed")));
    let page = server.json("/api/v1/messages").await;
    assert!(
        page["items"].as_array().unwrap().iter().rev().is_sorted_by_key(|item| item["position"].as_u64()),
        "{page}"
    );
    for count in [0, api::BATCH_IDS_MAX + 1] {
        let batch = json!({"ids": vec![ids[0].to_string(); count]}).to_string();
        assert_eq!(server.post("/api/v1/messages/redrive", &batch).await.status, 400);
    }
}

#[tokio::test]
async fn operator_resolves_uncertain_message() {
    let server = TestServer::start().await;
    let id = server.emit_due().await;
    let resolve = format!("/api/v1/messages/{id}/resolve");
    assert_eq!(server.post(&resolve, r#"{"as":"published"}"#).await.status, 409);
    server.record_attempt(id, AfterAttempt::Uncertain).await;
    assert!(server.diagnosis(id).await["advice"].as_str().unwrap().contains("forebay message resolve"));
    let too_late = format_response(&server.post(&format!("/api/v1/messages/{id}/cancel"), "").await);
    assert!(too_late.starts_with("409") && too_late.contains("forebay message resolve"), "{too_late}");
    assert_eq!(server.post(&resolve, r#"{"as":"lost"}"#).await.status, 400);
    let resolved: Value = server.post(&resolve, r#"{"as":"published"}"#).await.json().unwrap();
    assert_eq!(resolved["state"], json!("published"));
}

#[tokio::test]
async fn uncertain_attempt_blocks_cancel_and_reschedule() {
    let server = TestServer::start().await;
    let id = server.emit_due().await;
    server.record_uncertain_attempt(id, AfterAttempt::RetryAt(NOW + LEASE)).await;
    for (command, body) in [("cancel", ""), ("reschedule", r#"{"delay_ms":1}"#)] {
        let response = server.post(&format!("/api/v1/messages/{id}/{command}"), body).await;
        expect![[
            r#"409 {"error":{"code":"too_late","message":"too late to cancel or reschedule: the message is retrying, and the outcome of an earlier attempt is unknown: check with the receiver, then run `forebay message resolve ID --as retry|published|failed`","state":"retrying"}}"#
        ]]
        .assert_eq(&format_response(&response));
    }
    let diagnosis = server.diagnosis(id).await;
    assert!(
        diagnosis["advice"].as_str().unwrap().contains(&format!("forebay message resolve {id} --as")),
        "{diagnosis}"
    );
    let resolved = server.post(&format!("/api/v1/messages/{id}/resolve"), r#"{"as":"failed"}"#).await.json().unwrap();
    assert_eq!((&resolved["state"], &resolved["uncertain_attempts"]), (&json!("failed"), &json!(0)));
}

#[tokio::test]
async fn shard_list_includes_owner() {
    let server = TestServer::start().await;
    let host = server.fixture.host_id();
    server.store.shards().acquire(ShardId(0), host, LEASE, NOW).await.unwrap().unwrap();
    let shards = server.json("/api/v1/shards").await["items"].take();
    assert_eq!(shards[0]["owner"], json!(host.to_string()));
    assert_eq!((&shards[0]["shard"], &shards[0]["epoch"], &shards[0]["local"]), (&json!(0), &json!(1), &Value::Null));
    assert_eq!((&shards[0]["checkpoint"], &shards[0]["withdrawals"]), (&Value::Null, &json!([])));
}

#[test]
fn shard_fault_describes_recovery_state() {
    let (shard, reason) = (ShardId(3), "test panic".to_owned());
    let describe = |recovery| ShardFault { shard, panics: 2, reason: reason.clone(), recovery }.to_string();
    let prefix = "the actor of shard 3 panicked 2 times in a row and ";
    for (recovery, expected) in [
        (FaultRecovery::Restarted, "was restarted"),
        (FaultRecovery::RestartAt(NOW), "will restart at 2030-01-01T00:00:00.000Z"),
        (FaultRecovery::Withdrawn, "released the shard to another host"),
        (FaultRecovery::Down, "stays down until the host is restarted"),
    ] {
        assert_eq!(describe(recovery), format!("{prefix}{expected}: test panic"));
    }
}

#[tokio::test]
async fn shard_list_includes_checkpoint_and_withdrawals() {
    let server = TestServer::start().await;
    let host = server.fixture.host_id();
    let lease = server.store.shards().acquire(ShardId(0), host, LEASE, NOW).await.unwrap().unwrap();
    let (shard, epoch, digest) = (lease.shard, lease.epoch, [7; 32]);
    let row = CheckpointRow { shard, epoch, number: 1, applied: 70, bytes: 4_096, digest, created_at: NOW };
    server.store.shards().record_checkpoint(lease, row, 1).await.unwrap().unwrap();
    server.store.shards().withdraw(ShardId(0), host, LEASE, "the disk is broken".to_owned(), NOW).await.unwrap();
    let shards = server.json("/api/v1/shards").await["items"].take();
    assert_eq!((&shards[0]["checkpoint"]["applied"], &shards[0]["checkpoint"]["bytes"]), (&json!(70), &json!(4_096)));
    assert_eq!(shards[0]["withdrawals"][0]["host"], json!(host.to_string()));
    assert_eq!(shards[0]["withdrawals"][0]["reason"], json!("the disk is broken"));
    // The timeline is not running, and only shard 0 exists.
    assert_eq!(server.post("/api/v1/shards/0/checkpoint", "").await.status, 503);
    assert_eq!(server.post("/api/v1/shards/77/checkpoint", "").await.status, 404);
    assert_eq!(server.post("/api/v1/shards/x/checkpoint", "").await.status, 400);
}
