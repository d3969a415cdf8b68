//! Reads responses that contain users' JSON, as the CLI does.

use forebay_core::json::LEVELS_MAX;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::{ExecutionDetail, List, ListedRun, Outcome, RawJson, RecordChanges, StartedRun, Verification};

const RUN_ID: &str = "run_0192f00000007000800000000000000a";
const EVENT_ID: &str = "evt_0192f00000007000800000000000000a";
const TIME: &str = "2030-01-31T08:00:00.000Z";
/// Stands for a user's value in a response.
const SLOT: &str = "SLOT";

fn deepest_value() -> String {
    format!("{}1{}", "[".repeat(LEVELS_MAX), "]".repeat(LEVELS_MAX))
}

/// Checks that `value` is unchanged in each [`SLOT`] of `response`, after that is read as a `T` and written again.
fn assert_survives<T: DeserializeOwned + Serialize>(response: &Value, value: &str) {
    let template = response.to_string();
    let parsed: T = serde_json::from_str(&template.replace(&format!("\"{SLOT}\""), value)).unwrap();
    let written = serde_json::to_string(&parsed).unwrap();
    assert_eq!(written.matches(value).count(), template.matches(SLOT).count(), "{written}");
}

#[test]
fn results_progress_and_records_are_read_at_any_depth_and_precision() {
    // It has the fields of both a listed and a started run.
    let run = json!({
        "id": RUN_ID, "tenant": "acme", "pack": "orders", "flow": "sync", "status": "succeeded", "result": SLOT,
        "progress": SLOT, "created_at": TIME, "execution_id": RUN_ID, "event_id": EVENT_ID, "tags": [], "position": 1,
        "duplicate": false,
    });
    let execution = json!({
        "id": RUN_ID, "event_id": EVENT_ID, "status": "succeeded", "waiting_for": [], "result": SLOT, "result_bytes": 1,
        "progress": SLOT, "origin": "api", "seed_key": 1, "continued": false, "route": "sync",
        "work_type": "connector_event", "tenant": "acme", "pack": "orders", "generation": 1, "tags": [],
        "queue_class": "default", "attempt": 1, "failures": 0, "run_after": TIME, "created_at": TIME,
        "journal_pruned": false, "step_count": 0, "pending_step_count": 0, "refused_step_count": 0, "child_count": 0,
        "failed_child_count": 0, "step_destinations": [], "steps": [], "children": [],
        "logs": {"lines": [], "truncated": false, "withheld": false},
    });
    let change = json!({"key": "k", "change": "added", "value": SLOT, "at": TIME});
    let changes = json!({"items": [change], "cursor": "c", "has_more": false});
    let deep = deepest_value();
    let huge = format!("1{}", "0".repeat(400));
    for value in [deep.as_str(), huge.as_str(), "12345678901234567890123", "0.10000000000000000001", "1e-400"] {
        assert_survives::<List<ListedRun>>(&json!({"items": [run]}), value);
        assert_survives::<StartedRun>(&run, value);
        assert_survives::<ExecutionDetail>(&execution, value);
        assert_survives::<RecordChanges>(&changes, value);
    }
}

#[test]
fn outcomes_are_read_with_values_of_the_greatest_depth() {
    let outcome = json!({
        "result": SLOT, "state": SLOT, "steps": [{"body": SLOT, "received": SLOT}],
        "timers": [{"name": "t", "due": "now", "body": SLOT}],
        "messages": [{"destination": "crm", "due": "now", "content_type": "application/json", "body": SLOT}],
    });
    let run = json!({
        "event_id": EVENT_ID, "run_id": RUN_ID, "generation": 1, "result": "differs", "recorded_sha256": "00",
        "actual": outcome,
    });
    let verification = json!({"same": 0, "differing": 1, "unknown": 0, "timed_out": false, "runs": [run]});
    assert_survives::<Outcome>(&outcome, &deepest_value());
    assert_survives::<Verification>(&verification, &deepest_value());
}

#[test]
fn value_is_normalized_unless_that_changes_a_number() {
    for (sent, shown) in [
        (r#"{"z": 1.10, "a": [1e3, -7, "\u00e9\" 1e999"]}"#, r#"{"a":[1000.0,-7,"é\" 1e999"],"z":1.1}"#),
        (r#""ab\ud83d""#, "\"ab\u{fffd}\""),
        ("[\"a \\\\\",\n 100000000000000000000000]", r#"["a \\",100000000000000000000000]"#),
    ] {
        assert_eq!(serde_json::from_str::<RawJson>(sent).unwrap().to_string(), shown);
    }
}
