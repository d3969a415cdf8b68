//! The ten scripted webhooks: typical activity in two repositories, one forgery and one duplicate.

use forebay_testkit::deployment::GITHUB_SECRET;
use forebay_testkit::github::Webhook;
use serde_json::{Value, json};

/// A delivery and its expected result.
pub(super) struct ScriptedWebhook {
    /// Label shown in the output.
    pub(super) description: &'static str,
    /// Request to send.
    pub(super) delivery: Webhook,
    /// Expected result.
    pub(super) expected: Expected,
}

/// The expected result of a webhook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Expected {
    /// Creates a new Event.
    Admitted,
    /// Returns the Event of an earlier delivery.
    Duplicate,
    /// Is rejected without storing anything.
    Forged,
}

/// Returns the webhooks in the order in which they are sent.
pub(super) fn script() -> Vec<ScriptedWebhook> {
    let api = repository(1, "acme/api");
    let web = repository(2, "acme/web");
    let pull = json!({ "action": "opened", "number": 42, "pull_request": pull_request(42, "Retry with jitter") });
    let other_pull = json!({ "action": "opened", "number": 7, "pull_request": pull_request(7, "Draft: dark mode") });
    let opened = json!({ "action": "opened", "issue": issue(311, "Login loops on Safari", "open") });
    let closed = json!({ "action": "closed", "issue": issue(311, "Login loops on Safari", "closed") });
    let mut scripted = vec![
        admitted("ping", "webhook created", &api, json!({ "zen": "Keep it logically awesome.", "hook_id": 1 })),
        admitted("push", "two commits on main", &api, push("refs/heads/main")),
        admitted("push", "a tag", &api, push("refs/tags/v1.4.0")),
        admitted("pull_request", "#42 opened", &api, pull),
        admitted("issues", "#311 opened", &web, opened),
        admitted("issues", "#311 closed", &web, closed),
        admitted("pull_request", "#7 opened", &web, other_pull),
        admitted(
            "star",
            "repository starred",
            &web,
            json!({ "action": "created", "starred_at": "2026-05-15T15:20:41Z" }),
        ),
    ];
    for (index, scripted) in scripted.iter_mut().enumerate() {
        scripted.delivery.id = delivery_id(index);
    }
    let duplicate = ScriptedWebhook {
        description: "duplicate of webhook 2",
        delivery: scripted[1].delivery.clone(),
        expected: Expected::Duplicate,
    };
    let body = with_context(&api, push("refs/heads/main"));
    let forged = ScriptedWebhook {
        description: "forged signature",
        delivery: Webhook::signed(b"wrong secret", delivery_id(8), "push", body),
        expected: Expected::Forged,
    };
    scripted.extend([forged, duplicate]);
    scripted
}

/// Returns a webhook about pull request 43.
pub(super) fn pull_request_event(action: &str) -> Webhook {
    let payload = json!({ "action": action, "number": 43, "pull_request": pull_request(43, "Add a retry limit") });
    Webhook::signed(GITHUB_SECRET.as_bytes(), action, "pull_request", with_context(&repository(1, "acme/api"), payload))
}

fn admitted(event: &'static str, description: &'static str, repository: &Value, payload: Value) -> ScriptedWebhook {
    let body = with_context(repository, payload);
    let delivery = Webhook::signed(GITHUB_SECRET.as_bytes(), "", event, body);
    ScriptedWebhook { description, delivery, expected: Expected::Admitted }
}

fn delivery_id(number: usize) -> String {
    format!("72d3162e-cc78-11e3-81ab-4c9367dc09{number:02x}")
}

/// Adds the `repository` and `sender` fields and serializes the payload.
fn with_context(repository: &Value, mut payload: Value) -> Vec<u8> {
    payload["repository"] = repository.clone();
    payload["sender"] = user();
    payload.to_string().into_bytes()
}

fn user() -> Value {
    json!({ "login": "octocat", "id": 583_231, "type": "User", "site_admin": false })
}

fn repository(id: u64, full_name: &str) -> Value {
    json!({
        "id": id, "name": full_name.rsplit('/').next(), "full_name": full_name, "private": true, "fork": false,
        "owner": { "login": "acme", "id": 21_031_067, "type": "Organization" },
        "html_url": format!("https://github.example/{full_name}"), "default_branch": "main",
    })
}

fn push(reference: &str) -> Value {
    let commit = |id: &str, message: &str| {
        json!({
            "id": id, "message": message, "timestamp": "2026-05-15T15:20:41Z", "distinct": true,
            "author": { "name": "Octo Cat", "email": "octocat@github.example", "username": "octocat" },
            "added": [], "removed": [], "modified": ["src/retry.rs"],
        })
    };
    let head = commit("0d1a26e67d8f5eaf1f6ba5c57fc3c7d91ac0fd1c", "Back off with jitter");
    json!({
        "ref": reference,
        "before": "6113728f27ae82c7b1a177c8d03f9e96e0adf246",
        "after": "0d1a26e67d8f5eaf1f6ba5c57fc3c7d91ac0fd1c",
        "created": reference.starts_with("refs/tags/"), "deleted": false, "forced": false,
        "compare": "https://github.example/acme/api/compare/6113728f27ae...0d1a26e67d8f",
        "commits": [commit("9049f1265b7d61be4a8904a9a27120d2064dab3b", "Add a retry limit"), head.clone()],
        "head_commit": head,
        "pusher": { "name": "octocat", "email": "octocat@github.example" },
    })
}

fn pull_request(number: u64, title: &str) -> Value {
    json!({
        "id": 279_147_437 + number, "number": number, "state": "open", "title": title, "user": user(),
        "html_url": format!("https://github.example/acme/pull/{number}"), "draft": false, "merged": false,
        "created_at": "2026-05-15T15:20:33Z", "updated_at": "2026-05-15T15:20:33Z",
        "head": { "ref": "changes", "sha": "ec26c3e57ca3a959ca5aad62de7213c562f8c821" },
        "base": { "ref": "main", "sha": "f95f852bd8fca8fcc58a9a2d6c842781e32a215e" },
    })
}

fn issue(number: u64, title: &str, state: &str) -> Value {
    json!({
        "id": 444_500_041 + number, "number": number, "title": title, "state": state, "user": user(),
        "html_url": format!("https://github.example/acme/web/issues/{number}"), "labels": [], "comments": 0,
        "created_at": "2026-05-15T15:20:18Z", "updated_at": "2026-05-15T15:20:18Z",
    })
}
