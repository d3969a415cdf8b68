//! Webhooks that contain several events, on a strictly ordered route. The events run in order, and a bad one is
//! isolated from the others.

use http::StatusCode;
use serde_json::{Value, json};

use crate::support::harness::{Harness, event_ids, signed};

fn batch(events: &[Value]) -> String {
    json!({ "events": events }).to_string()
}

fn note(id: &str, source: usize) -> Value {
    json!({ "id": id, "source": format!("s-{source}"), "do": "note", "text": id })
}

/// Fetches the only work item of an event.
async fn work_item(harness: &Harness, event: &str) -> anyhow::Result<Value> {
    let detail = harness.admin().event(event).await?;
    Ok(detail["runs"][0].clone())
}

async fn assert_no_repairs(harness: &Harness) -> anyhow::Result<()> {
    assert_eq!(harness.admin().metric("forebay_lane_repairs_total").await?, Some(0.0));
    Ok(())
}

/// A malformed element never affects the others.
#[tokio::test(flavor = "multi_thread")]
async fn bad_event_is_isolated_and_odd_batches_are_stored() -> anyhow::Result<()> {
    let mut harness = Harness::start(&["hostile"]).await?;
    let bad = json!({ "id": "bad", "source": "s-1", "do": "reject", "reason": "no" });
    let body = batch(&[note("good", 1), bad, note("after", 1)]);
    let response = harness.deliver_to("batch", &signed("ignored", "batch", body)).await?;
    let ids = event_ids(&response)?;
    harness.settle().await?;
    for (id, status) in ids.iter().zip(["succeeded", "failed", "succeeded"]) {
        assert_eq!(work_item(&harness, id).await?["status"], status);
    }
    let too_many: Vec<Value> = (0..51).map(|n| note(&format!("many-{n}"), n)).collect();
    let keyless = batch(&[note("new", 1), json!({ "do": "note", "text": "no id" })]);
    for (body, count, anomaly) in [(batch(&too_many), 51, "too_many_events"), (keyless, 2, "dedup_key_missing")] {
        let ids = event_ids(&harness.deliver_to("batch", &signed("ignored", "batch", body)).await?)?;
        assert_eq!(ids.len(), count);
        assert_eq!(harness.admin().event(&ids[count - 1]).await?["anomalies"][0], anomaly);
    }
    harness.settle().await?;
    assert_no_repairs(&harness).await?;
    assert!(harness.stop().await?.success());
    Ok(())
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn batched_events_run_in_arrival_order() -> anyhow::Result<()> {
        let mut harness = Harness::start(&["hostile"]).await?;
        let mut events = Vec::new();
        for request in 0..4 {
            let notes: Vec<Value> = (0..10).map(|n| note(&format!("e-{request}-{n}"), n % 3)).collect();
            let response = harness.deliver_to("batch", &signed("ignored", "batch", batch(&notes))).await?;
            assert_eq!(response.status, StatusCode::ACCEPTED, "{:?}", response.body);
            let ids = event_ids(&response)?;
            assert_eq!(ids.len(), 10, "the response should list every event");
            events.extend(ids);
            if request == 1 {
                // Lane order must survive a crash.
                harness.kill().await?;
                harness.restart().await?;
            }
        }
        harness.settle().await?;
        let mut finish_times = Vec::new();
        for event in &events {
            let item = work_item(&harness, event).await?;
            assert_eq!(item["status"], "succeeded", "{item}");
            finish_times.push(item["finished_at"].as_str().map(str::to_owned));
        }
        // RFC 3339 timestamps in UTC sort lexicographically.
        assert!(finish_times.is_sorted(), "finished out of order: {finish_times:?}");
        assert_no_repairs(&harness).await?;
        assert!(harness.stop().await?.success());
        Ok(())
    }
}
