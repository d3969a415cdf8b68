//! Managing destinations of a running host through the CLI.

use forebay_platform::outbound::testing::DeniedListener;
use forebay_testkit::receiver::Reply;
use serde_json::Value;

use crate::support::cli::forebay;
use crate::support::harness::{Harness, event_ids, signed};
use crate::support::{cases, wait};

/// Runs a command and returns its exit code, JSON output and stderr.
fn run(harness: &Harness, args: &[&str]) -> (Option<i32>, Value, String) {
    let output = forebay(harness, args);
    let value = serde_json::from_slice(&output.stdout).unwrap_or(Value::Null);
    (output.status.code(), value, String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Emits two messages to `notifications`, due now and tomorrow. Returns the ID of the one due now.
async fn emit(harness: &Harness, id: &str) -> anyhow::Result<String> {
    let mut body: Value = serde_json::from_slice(&cases::github_body("pull_request"))?;
    body["action"] = "opened".into();
    let event = event_ids(&harness.deliver(&signed(id, "pull_request", body.to_string())).await?)?.remove(0);
    let messages = async || Ok(harness.admin().event(&event).await?["messages"].clone());
    let has_both = |messages: &Value| messages.as_array().is_some_and(|messages| messages.len() == 2);
    let messages: Value = wait::until("both messages are emitted", messages, has_both).await?;
    let now = forebay_platform::env::Env::system().now().to_string();
    let due = messages.as_array().into_iter().flatten();
    let mut due = due.filter(|message| message["due_at"].as_str().is_some_and(|due_at| due_at <= now.as_str()));
    Ok(due.next_back().and_then(|message| message["id"].as_str()).expect("no message is due").to_owned())
}

/// Waits until exactly `count` messages have arrived and their outcomes are recorded, so that a kill repeats none.
async fn wait_for_messages(harness: &Harness, count: usize) -> anyhow::Result<()> {
    wait::until("messages arrive", async || Ok(harness.sink.received().len()), |received| *received == count).await?;
    harness.settle().await?;
    assert_eq!(harness.sink.received().len(), count);
    Ok(())
}

/// Asserts that `destination show` succeeds with and without a name, and that an unknown name is not found.
fn assert_list_and_show(harness: &Harness) {
    for args in [&["destination", "show"][..], &["destination", "show", "notifications"]] {
        let output = forebay(harness, args);
        assert!(output.status.success() && !output.stdout.is_empty(), "{args:?}: {output:?}");
    }
    assert_eq!(run(harness, &["destination", "show", "none"]).0, Some(3));
}

/// Asserts that a removed destination with pending messages can be paused and resumed, but an unknown one cannot.
fn assert_pause_and_resume(harness: &Harness) {
    for gate in ["paused", "open"] {
        let (code, _, error) = run(harness, &["lane", "set", "notifications", gate, "--json"]);
        assert_eq!(code, Some(0), "{gate}: {error}");
    }
    assert_eq!(run(harness, &["lane", "set", "nowhere", "paused", "--json"]).0, Some(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn defaults_are_not_shown_as_values_that_mean_something_else() -> anyhow::Result<()> {
    let harness = Harness::start(&[]).await?;
    let url = format!("url=http://{}", harness.sink.address());
    let values = |args: &[&str]| {
        let text = String::from_utf8(forebay(&harness, args).stdout).unwrap();
        ["uncertain ", "ordering "]
            .map(|key| text.lines().find_map(|line| Some(line.strip_prefix(key)?.trim().to_owned())))
    };
    let defaults = values(&["destination", "set", "api", &url]);
    assert!(
        defaults.iter().all(|value| value.as_ref().is_some_and(|value| value.starts_with("not set"))),
        "{defaults:?}"
    );
    let chosen = values(&["destination", "set", "api", "uncertain=retry", "ordering=exact"]);
    assert_eq!(chosen.map(Option::unwrap), ["retry", "exact"]);
    Ok(())
}

/// Messages to an unknown destination stay visible, are not lost and consume no attempts.
#[tokio::test(flavor = "multi_thread")]
async fn messages_wait_while_destination_is_missing() -> anyhow::Result<()> {
    let mut harness = Harness::prepare_without_destinations(&["github"]).await?;
    harness.restart().await?;
    let first = emit(&harness, "one").await?;
    let diagnosis = async || Ok(run(&harness, &["message", "show", &first, "--json"]).1["diagnosis"].take());
    let diagnosis =
        wait::until("the message is blocked", diagnosis, |diagnosis| diagnosis["reason"] == "capability").await?;
    let advice = diagnosis["advice"].as_str().unwrap_or_default();
    assert!(advice.contains("forebay destination set notifications url="), "{diagnosis}");

    let url = format!("url=http://{}/notifications", harness.sink.address());
    let denied = DeniedListener::bind();
    let invalid: [(&[&str], &str); 8] = [
        (&[&format!("url=http://{}/", denied.address)], "is in 0.0.0.0/8"),
        (&["url=http://me:hunter2@localhost:9/"], "user or a password"),
        (&["url=ftp://localhost:9/"], "http:// or https://"),
        (&[&url, "secret=no-such"], "missing secret `no-such`"),
        (&[&url, "secret=../../etc/passwd"], "must be the name of a secret"),
        (&[&url, "in_flight_messages=30000"], "half of `publish.in_flight_max`"),
        (&[&url, "weigth=4"], "did you mean `destinations.notifications.weight`"),
        (&["weight=4"], "url` is missing"),
    ];
    for (keys, reason) in invalid {
        let (code, _, error) = run(&harness, &[&["destination", "set", "notifications"], keys].concat());
        assert!(code == Some(2) && error.contains(reason) && !error.contains("hunter2"), "{keys:?}: {error}");
    }
    assert_eq!(run(&harness, &["destination", "set", "Big.name", &url]).0, Some(2));
    let (_, list, _) = run(&harness, &["destination", "show", "--json"]);
    assert_eq!(list["items"], Value::Array(Vec::new()), "rejected commands must have no effect");
    assert_eq!(denied.take_connections(), 0);

    let set = ["destination", "set", "notifications", &url, "secret=notifications", "--if-version", "0", "--json"];
    let (code, response, error) = run(&harness, &set);
    assert_eq!(code, Some(0), "{error}");
    // All resources share one sequence of versions, and the seed key has taken the first.
    assert_eq!((&response["destination"]["origin"], &response["destination"]["version"]), (&"set".into(), &2.into()));
    wait_for_messages(&harness, 1).await?;
    assert!(harness.sink.received()[0].is_signed_with(forebay_testkit::deployment::DESTINATION_SECRET));
    assert_eq!(run(&harness, &set).0, Some(4), "already exists");
    assert_eq!(run(&harness, &["destination", "set", "notifications", "weight=3", "--if-version", "9"]).0, Some(4));
    let (code, response, _) = run(&harness, &["destination", "set", "notifications", "weight=3", "--json"]);
    let settings = &response["destination"]["settings"];
    assert_eq!((code, &settings["weight"], &settings["secret"]), (Some(0), &3.into(), &"notifications".into()));
    assert_eq!(settings["url"], format!("http://{}/…", harness.sink.address()), "the URL path should be redacted");

    // The message due tomorrow is still pending.
    let (code, _, error) = run(&harness, &["destination", "delete", "notifications"]);
    assert!(code == Some(4) && error.contains("1 message is pending for `notifications`"), "{error}");
    let (code, _, error) = run(&harness, &["destination", "set", "notifications", "ordering=none"]);
    assert!(code == Some(4) && error.contains("1 message is pending"), "{error}");
    let (code, response, _) = run(&harness, &["destination", "delete", "notifications", "--pending", "wait", "--json"]);
    assert_eq!((code, &response["pending"]["messages"]), (Some(0), &1.into()));
    assert_eq!(run(&harness, &["destination", "show", "--json"]).1["items"][0]["origin"], "removed");

    harness.kill().await?;
    harness.restart().await?;
    let second = emit(&harness, "two").await?;
    let diagnosis = async || Ok(run(&harness, &["message", "show", &second, "--json"]).1["diagnosis"].take());
    wait::until("the message is blocked", diagnosis, |diagnosis| diagnosis["reason"] == "capability").await?;
    assert_pause_and_resume(&harness);
    let output = forebay(&harness, &["destination", "set", "notifications", &url, "secret=notifications"]);
    assert!(output.status.success(), "{output:?}");
    wait_for_messages(&harness, 2).await?;
    harness.kill().await?;
    harness.restart().await?;
    emit(&harness, "three").await?;
    wait_for_messages(&harness, 3).await?;
    assert_list_and_show(&harness);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn configured_destination_is_read_only() -> anyhow::Result<()> {
    let harness = Harness::start(&["github"]).await?;
    let (code, list, _) = run(&harness, &["destination", "show", "--json"]);
    assert_eq!((code, &list["items"][0]["origin"]), (Some(0), &"configuration".into()));
    for args in [&["destination", "set", "sink", "weight=2"][..], &["destination", "delete", "sink"]] {
        let (code, _, error) = run(&harness, args);
        assert!(code == Some(4) && error.contains("edit the file and restart"), "{args:?}: {error}");
    }
    Ok(())
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn attempt_log_shows_404_and_recovery() -> anyhow::Result<()> {
        let harness = Harness::start(&["github"]).await?;
        harness.sink.set_reply(Reply::Status(http::StatusCode::NOT_FOUND));
        let id = emit(&harness, "one").await?;
        let show = async || Ok(run(&harness, &["message", "show", &id, "--json"]).1);
        wait::until("an attempt fails", show, |message| message["attempts"][0]["status"] == 404).await?;
        harness.sink.set_reply(Reply::OK);
        wait::until("the message is published", show, |message| message["state"] == "published").await?;
        let text = String::from_utf8(forebay(&harness, &["message", "show", &id]).stdout)?;
        assert!(text.contains("HTTP 404") && text.contains("HTTP 200") && text.contains("demo:one"), "{text}");
        Ok(())
    }
}
