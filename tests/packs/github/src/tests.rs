use forebay_sdk::testing::{TestHost, event};
use forebay_sdk::{Due, Event, Output};
use serde_json::{Value, json};

use super::*;

fn github(kind: &str, body: Value) -> Event {
    event(&[("x-github-event", kind), ("x-github-delivery", "webhook-1")], body.to_string())
}

fn flow(kind: &str, body: Value) -> Option<Output> {
    TestHost::new().flow(&github(kind, body)).unwrap()
}

fn pull_request(action: &str) -> Value {
    json!({
        "action": action,
        "pull_request": { "number": 7, "title": "Fix it", "html_url": "https://github.example/octo/hello/pull/7" },
        "repository": { "full_name": "octo/hello" },
        "sender": { "login": "octocat" },
    })
}

#[test]
fn push_emits_notification_ordered_by_repository() {
    let body = json!({
        "ref": "refs/heads/main",
        "after": "6113728f27ae82c7b1a177c8d03f9e96e0adf246",
        "commits": [{ "id": "a" }, { "id": "b" }],
        "repository": { "full_name": "octo/hello" },
        "sender": { "login": "octocat" },
    });
    let output = flow("push", body).unwrap();
    let [message] = &output.messages[..] else { panic!("{output:?}") };
    assert_eq!(message.destination, "notifications");
    assert_eq!(message.ordering_key.as_deref(), Some("octo/hello"));
    assert_eq!(message.idempotency_key.as_deref(), Some("webhook-1"));
    let payload: Value = serde_json::from_slice(&message.body).unwrap();
    assert_eq!(payload["kind"], "push");
    assert_eq!(payload["ref"], "refs/heads/main");
    assert_eq!(payload["commits"], 2);
}

#[test]
fn opened_pull_request_schedules_reminder() {
    for action in ["opened", "reopened"] {
        let output = flow("pull_request", pull_request(action)).unwrap();
        let [now, reminder] = &output.messages[..] else { panic!("{output:?}") };
        assert_eq!(now.due, Due::Now);
        assert_eq!(reminder.due, Due::After(Duration::from_secs(86_400)));
        assert_ne!(now.idempotency_key, reminder.idempotency_key);
        assert_ne!(now.ordering_key, reminder.ordering_key);
    }
    assert_eq!(flow("pull_request", pull_request("closed")).unwrap().messages.len(), 1);
}

#[test]
fn reminder_delay_is_configurable() {
    let event = github("pull_request", pull_request("opened"));
    let run = |value: &str| TestHost::new().setting("reminder_delay_seconds", value).flow(&event);
    assert_eq!(run("5").unwrap().unwrap().messages[1].due, Due::After(Duration::from_secs(5)));
    assert!(run("soon").unwrap_err().message.contains("reminder_delay_seconds"));
}

#[test]
fn issue_emits_notification() {
    let body = json!({
        "action": "edited",
        "issue": { "number": 1, "title": "Broken", "html_url": "https://github.example/octo/hello/issues/1" },
        "repository": { "full_name": "octo/hello" },
        "sender": { "login": "octocat" },
    });
    let output = flow("issues", body).unwrap();
    assert_eq!(output.note.as_deref(), Some("issue 1 edited"));
    assert_eq!(output.messages.len(), 1);
}

#[test]
fn ping_emits_no_messages() {
    let output = flow("ping", json!({ "zen": "Keep it logically awesome." })).unwrap();
    assert_eq!(output.note.as_deref(), Some("the webhook works: Keep it logically awesome."));
    assert!(output.messages.is_empty());
}

#[test]
fn unknown_event_type_is_ignored() {
    assert_eq!(flow("star", json!({})), None);
}

#[test]
fn malformed_event_is_invalid_input() {
    let no_header = TestHost::new().flow(&event(&[], "{}"));
    assert_eq!(no_header.unwrap_err().class, "invalid_input");
    let empty = TestHost::new().flow(&github("push", json!({})));
    assert_eq!(empty.unwrap_err().class, "invalid_input");
}
