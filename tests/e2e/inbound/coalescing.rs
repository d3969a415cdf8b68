//! Routes that coalesce a burst of events about one source: the first and the latest event run, and the latest
//! supersedes the rest. Both kinds of such routes are tested: latest-by-source, and source projections.

use std::collections::BTreeMap;

use http::StatusCode;
use serde_json::{Value, json};

use crate::support::harness::{Harness, event_ids, signed};
use crate::support::wait;

fn note(id: &str, source: &str) -> Value {
    json!({ "id": id, "source": source, "do": "note", "text": id })
}

/// Delivers `events` in one request, so that all are queued before the first is claimed. Returns their IDs.
async fn burst(harness: &Harness, route: &str, events: &[Value]) -> anyhow::Result<Vec<String>> {
    let body = json!({ "events": events }).to_string();
    let response = harness.deliver_to(route, &signed("ignored", route, body)).await?;
    assert_eq!(response.status, StatusCode::ACCEPTED, "{:?}", response.body);
    event_ids(&response)
}

/// Fetches the only work item of an event.
async fn work_item(harness: &Harness, event: &str) -> anyhow::Result<Value> {
    let detail = harness.admin().event(event).await?;
    assert_eq!(detail["runs"].as_array().map(Vec::len), Some(1), "{detail}");
    Ok(detail["runs"][0].clone())
}

/// Asserts that `item` ran once and produced the note `text`.
fn assert_executed(item: &Value, text: &str) {
    let actual = (item["status"].as_str(), item["attempt"].as_u64(), item["note"].as_str());
    assert_eq!(actual, (Some("succeeded"), Some(1), Some(text)), "{item}");
}

/// Asserts that `item` was superseded without running.
fn assert_superseded(item: &Value, successor: &Value) {
    let note = format!("superseded by {}", successor["id"].as_str().unwrap_or_default());
    let actual = (item["status"].as_str(), item["attempt"].as_u64(), item["note"].as_str());
    assert_eq!(actual, (Some("ignored"), Some(0), Some(note.as_str())), "{item}");
}

/// Sends a burst for two sources. Asserts that only the first and latest event of each source run, and that the latest
/// supersedes the rest.
async fn assert_coalesces(route: &str) -> anyhow::Result<()> {
    let mut harness = Harness::start(&["hostile"]).await?;
    let sources = |n: usize| if n % 4 == 3 { "s-2" } else { "s-1" };
    let ids: Vec<String> = (0..40).map(|n| format!("e-{n}")).collect();
    let notes: Vec<Value> = ids.iter().enumerate().map(|(n, id)| note(id, sources(n))).collect();
    let events = burst(&harness, route, &notes).await?;
    harness.settle().await?;
    let mut lanes: BTreeMap<&str, Vec<(Value, &String)>> = BTreeMap::new();
    for (n, event) in events.iter().enumerate() {
        lanes.entry(sources(n)).or_default().push((work_item(&harness, event).await?, &ids[n]));
    }
    for (source, lane) in &lanes {
        let [(first, first_text), between @ .., (latest, latest_text)] = lane.as_slice() else { panic!("{source}") };
        assert!(between.len() >= 8, "{source}: {}", between.len());
        assert_executed(first, first_text);
        assert_executed(latest, latest_text);
        between.iter().for_each(|(item, _)| assert_superseded(item, latest));
    }
    assert_eq!(harness.admin().metric("forebay_lane_repairs_total").await?, Some(0.0));
    // A superseded item can still be replayed, but only on request, since it undoes the later one.
    let superseded = lanes["s-1"][1].0["id"].as_str().unwrap_or_default().to_owned();
    let refusal = harness.admin().post("/api/v1/runs/replay", json!({"ids": [superseded]})).await?.json()?;
    assert_eq!(refusal["skipped"][0]["error"]["code"], "would_repeat", "{refusal}");
    let response = harness.admin().post("/api/v1/runs/replay?from_start=true", json!({"ids": [superseded]})).await?;
    assert_eq!(response.status, StatusCode::OK, "{:?}", response.body);
    harness.settle().await?;
    let replay = response.json()?["replays"][0]["run_id"].as_str().unwrap_or_default().to_owned();
    let replay = harness.admin().get(&format!("/api/v1/executions/{replay}")).await?;
    assert_executed(&replay, lanes["s-1"][1].1);
    assert!(harness.stop().await?.success());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn burst_coalesces_to_latest_projection() -> anyhow::Result<()> {
    assert_coalesces("projection").await
}

/// The host is killed while the active generation is being retried.
#[tokio::test(flavor = "multi_thread")]
async fn queued_projection_survives_crash() -> anyhow::Result<()> {
    let mut harness = Harness::start(&["hostile"]).await?;
    let retry = json!({ "id": "active", "source": "s-1", "do": "retry", "delay_ms": 200, "reason": "not yet" });
    let events = burst(&harness, "projection", &[retry, note("between", "s-1"), note("last", "s-1")]).await?;
    let fetch_active = async || work_item(&harness, &events[0]).await;
    wait::until("the active generation failed", fetch_active, |item| item["failures"].as_u64() > Some(0)).await?;
    harness.kill().await?;
    harness.restart().await?;
    harness.settle().await?;
    let [active, between, last] = [0, 1, 2].map(|n| work_item(&harness, &events[n]));
    let (active, between, last) = (active.await?, between.await?, last.await?);
    assert_eq!(
        (active["status"].as_str(), active["projection"].as_str()),
        (Some("failed"), Some("finished")),
        "{active}"
    );
    assert_superseded(&between, &last);
    assert_executed(&last, "last");
    assert!(last["finished_at"].as_str() >= active["finished_at"].as_str(), "{active} {last}");
    assert_eq!(harness.admin().metric("forebay_lane_repairs_total").await?, Some(0.0));
    assert!(harness.stop().await?.success());
    Ok(())
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn burst_coalesces_to_latest_per_source() -> anyhow::Result<()> {
        assert_coalesces("latest").await
    }
}
