//! Actions, which are work that a flow schedules for its own pack. The guest must apply each once, when it is due.

use std::time::Duration;

use forebay_platform::env;
use http::StatusCode;
use serde_json::{Value, json};

use crate::support::harness::{Harness, event_ids, signed};
use crate::support::wait;

/// Requests a reminder from the `hello` pack and returns the event ID.
async fn remind(harness: &Harness, subject: &str, after_ms: u64) -> anyhow::Result<String> {
    let body = json!({ "kind": "reminder", "subject": subject, "after_ms": after_ms });
    deliver(harness, "hello", body).await
}

async fn deliver(harness: &Harness, route: &str, body: Value) -> anyhow::Result<String> {
    let response = harness.deliver_to(route, &signed("", "behavior", body.to_string())).await?;
    assert_eq!(response.status, StatusCode::ACCEPTED, "{:?}", response.body);
    Ok(event_ids(&response)?.remove(0))
}

/// Returns the WorkItems of an event that apply actions.
fn action_items(detail: &Value) -> Vec<&Value> {
    let items = detail["runs"].as_array().map(Vec::as_slice).unwrap_or_default();
    items.iter().filter(|item| item["work_type"] == "workflow_action_apply").collect()
}

async fn cancel(harness: &Harness, message: &Value) -> anyhow::Result<StatusCode> {
    let id = message["id"].as_str().unwrap_or_default();
    Ok(harness.admin().post(&format!("/api/v1/messages/{id}/cancel"), json!({})).await?.status)
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_action_is_retried_or_dead_lettered() -> anyhow::Result<()> {
    let mut harness = Harness::start(&["hostile"]).await?;
    let retried = json!({ "do": "act", "behavior": { "do": "until", "attempt": 3 } });
    let retried = deliver(&harness, "hostile", retried).await?;
    let rejected = json!({ "do": "act", "behavior": { "do": "reject", "reason": "not for me" } });
    let rejected = deliver(&harness, "hostile", rejected).await?;
    let emits = json!({ "do": "act", "behavior": { "do": "emit", "count": 2, "destination": "sink" } });
    let emits = deliver(&harness, "hostile", emits).await?;
    let keyed = json!({ "do": "act", "key": "the-same", "after_ms": 0 });
    let keyed = [deliver(&harness, "hostile", keyed.clone()).await?, deliver(&harness, "hostile", keyed).await?];
    harness.settle().await?;
    let detail = harness.admin().event(&retried).await?;
    let [item] = &action_items(&detail)[..] else { panic!("{detail}") };
    assert_eq!((&item["status"], &item["note"]), (&json!("succeeded"), &json!("attempt 3")), "{detail}");
    let detail = harness.admin().event(&emits).await?;
    let states: Vec<_> = detail["messages"].as_array().into_iter().flatten().map(|message| &message["state"]).collect();
    assert_eq!(states, ["handed_off", "published", "published"], "{detail}");
    let mut keyed_items = 0;
    for event in &keyed {
        keyed_items += action_items(&harness.admin().event(event).await?).len();
    }
    assert_eq!(keyed_items, 2, "without a source key, a timer's name is scoped to its event");

    let dead = harness.admin().get("/api/v1/events?status=failed").await?;
    assert_eq!(dead["items"][0]["id"], json!(rejected), "{dead}");
    let detail = harness.admin().event(&rejected).await?;
    let [item] = &action_items(&detail)[..] else { panic!("{detail}") };
    assert_eq!((&item["status"], &item["failure"]["class"]), (&json!("failed"), &json!("rejected")), "{detail}");
    let replayed = harness.admin().post("/api/v1/runs/replay", json!({"ids": [item["id"]]})).await?;
    assert_eq!(replayed.json()?["applied"], 1);
    harness.settle().await?;
    assert_eq!(action_items(&harness.admin().event(&rejected).await?).len(), 2);
    assert!(harness.stop().await?.success());
    Ok(())
}

/// Number of times the host is killed.
const KILLS: u32 = 6;
const UPTIME: Duration = Duration::from_millis(300);
/// Actions scheduled between kills.
const ACTIONS_PER_RUN: u64 = 40;

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn action_is_applied_when_due_unless_cancelled() -> anyhow::Result<()> {
        const HOUR_MS: u64 = 3_600_000;
        let mut harness = Harness::start(&["hello"]).await?;
        let now = remind(&harness, "now", 0).await?;
        let (cancelled, rescheduled) =
            (remind(&harness, "never", HOUR_MS).await?, remind(&harness, "sooner", HOUR_MS).await?);
        harness.settle().await?;
        let detail = harness.admin().event(&now).await?;
        let message = &detail["messages"][0];
        assert_eq!(
            (&message["adapter"], &message["destination"]),
            (&json!("timer"), &json!("timer:hello")),
            "{detail}"
        );
        assert_eq!(message["state"], "handed_off", "{detail}");
        let [item] = &action_items(&detail)[..] else { panic!("{detail}") };
        assert_eq!((&item["status"], &item["note"]), (&json!("succeeded"), &json!("hello again, now")), "{detail}");
        assert_eq!(item["action"], message["id"], "{detail}");
        assert_eq!(cancel(&harness, message).await?, StatusCode::CONFLICT, "too late");

        for event in [&cancelled, &rescheduled] {
            let detail = harness.admin().event(event).await?;
            assert_eq!(
                (&detail["messages"][0]["state"], action_items(&detail).len()),
                (&json!("scheduled"), 0),
                "{detail}"
            );
        }
        let message = harness.admin().event(&cancelled).await?["messages"][0].clone();
        assert_eq!(cancel(&harness, &message).await?, StatusCode::OK);
        let message = harness.admin().event(&rescheduled).await?["messages"][0].clone();
        let path = format!("/api/v1/messages/{}/reschedule", message["id"].as_str().unwrap_or_default());
        assert_eq!(harness.admin().post(&path, json!({ "delay_ms": 0 })).await?.status, StatusCode::OK);
        let is_applied =
            |detail: &Value| action_items(detail).first().is_some_and(|item| item["status"] == "succeeded");
        wait::until("the action is applied", async || harness.admin().event(&rescheduled).await, is_applied).await?;
        harness.settle().await?;
        let detail = harness.admin().event(&cancelled).await?;
        assert_eq!(
            (&detail["messages"][0]["state"], action_items(&detail).len()),
            (&json!("cancelled"), 0),
            "{detail}"
        );
        assert!(harness.stop().await?.success());
        Ok(())
    }
}

/// The store's tests check that an action is handed off only once.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn actions_are_applied_once_across_crashes() -> anyhow::Result<()> {
        let mut harness = Harness::start(&["hello"]).await?;
        let mut events = Vec::new();
        for kill in 0..KILLS {
            for number in 0..ACTIONS_PER_RUN {
                events.push(remind(&harness, &format!("{kill}-{number}"), number * 20).await?);
            }
            // Sleep instead of polling, so that the kill lands at an arbitrary point.
            env::sleep(UPTIME).await;
            harness.kill().await?;
            harness.restart().await?;
        }
        harness.settle_all().await?;
        for event in &events {
            let detail = harness.admin().event(event).await?;
            assert_eq!(detail["messages"][0]["state"], "handed_off", "{detail}");
            let states: Vec<_> = action_items(&detail).into_iter().map(|item| item["status"].as_str()).collect();
            assert_eq!(states, [Some("succeeded")], "{detail}");
        }
        assert!(harness.stop().await?.success());
        Ok(())
    }
}
