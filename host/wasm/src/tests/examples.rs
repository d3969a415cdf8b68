//! End-to-end tests of the GitHub example pack.

use serde_json::{Value, json};

use super::*;

fn pull_request() -> Event {
    let body = json!({
        "action": "opened",
        "pull_request": { "number": 7, "title": "Fix it", "html_url": "https://github.example/octo/hello/pull/7" },
        "repository": { "full_name": "octo/hello" },
        "sender": { "login": "octocat" },
    });
    let mut event = event("github", &[("x-github-event", "pull_request")], body.to_string());
    event.source_key = Some("octo/hello".to_owned());
    event
}

#[tokio::test]
async fn pull_request_emits_notification_and_reminder() {
    let engine = TestEngine::start();
    let generation = engine
        .load("github", |manifest| {
            manifest.settings.insert("reminder_delay_seconds".to_owned(), "90".to_owned());
        })
        .await;
    let output = run_flow(&generation, &pull_request()).await.unwrap().unwrap();
    assert_eq!(output.note.as_deref(), Some("pull request 7 opened"));
    let [now, reminder] = &output.messages[..] else { panic!("{output:?}") };
    assert_eq!(now.destination.as_str(), "notifications");
    assert_eq!(now.content_type, "application/json");
    assert_eq!(now.ordering_key.as_deref(), Some("octo/hello"));
    assert_eq!((now.due, reminder.due), (Due::Now, Due::After(Duration::from_secs(90))));
    let body: Value = serde_json::from_slice(&reminder.body).unwrap();
    assert_eq!(body["kind"], "reminder");
}

/// The same event, reads and generation produce bit-identical output, given the same state, settings and journal.
#[tokio::test]
async fn output_is_deterministic_across_engines() {
    let mut outputs = Vec::new();
    for _ in 0..2 {
        let engine = TestEngine::start();
        let generation = engine.load("github", |_| ()).await;
        outputs.push(run_flow(&generation, &pull_request()).await.unwrap());
    }
    assert_eq!(outputs[0], outputs[1]);
}

#[tokio::test]
async fn unhandled_event_is_ignored_with_reason() {
    let engine = TestEngine::start();
    let generation = engine.load("github", |_| ()).await;
    let star = event("github", &[("x-github-event", "star")], "{}");
    let outcome =
        run_without_journal(&generation, Invocation::new(&star, 1), &[], Deadline::after(LONG_TIMEOUT)).await.unwrap();
    assert_eq!(outcome, RunOutcome::Ignored { reason: "`star` is not handled".to_owned() });
}

#[tokio::test]
async fn generations_run_concurrently() {
    let engine = TestEngine::start();
    let (github, hostile) = (engine.load("github", |_| ()).await, engine.load("hostile", |_| ()).await);
    let (stuck, opened) = (event("hostile", &[], r#"{"do":"loop"}"#), pull_request());
    let (stuck, opened) = tokio::join!(run_flow(&hostile, &stuck), run_flow(&github, &opened));
    assert_eq!(stuck.unwrap_err().class, FailureClass::OutOfFuel);
    assert_eq!(opened.unwrap().unwrap().messages.len(), 2);
}
