//! The queue of runs under a backlog: `forebay event prioritize` lets one event overtake it, and a blocked backlog
//! keeps its order without upsetting the scheduler.

use std::process::Command;

use serde_json::{Value, json};

use crate::support::harness::{Harness, event_ids, signed};
use crate::support::{paths, wait};

/// Starts a host with `from` replaced by `to` in the test configuration.
async fn start((from, to): (&str, &str)) -> anyhow::Result<Harness> {
    let mut harness = Harness::prepare(&["hostile"], "").await?;
    let settings = std::fs::read_to_string(&harness.deployment.host.config)?;
    assert!(settings.contains(from), "{settings}");
    std::fs::write(&harness.deployment.host.config, settings.replace(from, to))?;
    harness.restart().await?;
    Ok(harness)
}

/// Runs `forebay event prioritize` and returns its exit code, JSON output and stderr.
fn run(harness: &Harness, event: &str) -> (Option<i32>, Value, String) {
    let mut command = Command::new(paths::binary());
    command.args(["event", "prioritize", event, "--json"]);
    command.env("FOREBAY_ADMIN_URL", format!("http://{}", harness.deployment.host.admin));
    let output = command.output().expect("failed to run forebay");
    let stdout = serde_json::from_slice(&output.stdout).unwrap_or(Value::Null);
    (output.status.code(), stdout, String::from_utf8_lossy(&output.stderr).into_owned())
}

async fn deliver(harness: &Harness, route: &str, body: &Value) -> anyhow::Result<String> {
    let id = body["id"].as_str().unwrap_or("unnamed");
    let response = harness.deliver_to(route, &signed(id, route, body.to_string())).await?;
    Ok(event_ids(&response)?.remove(0))
}

async fn work_item(harness: &Harness, event: &str) -> anyhow::Result<Value> {
    Ok(harness.admin().event(event).await?["runs"][0].clone())
}

/// `event prioritize` rejects blocked and delayed items and says why. A backlog of such items must not trigger a
/// scheduler rebuild.
#[tokio::test(flavor = "multi_thread")]
async fn blocked_backlog_keeps_order_and_scheduler() -> anyhow::Result<()> {
    let slow_retries = "retry_initial_ms = 600_000\nretry_max_ms = 600_000\nfailures_max";
    let mut harness = start(("retry_initial_ms = 50\nretry_max_ms = 200\nfailures_max", slow_retries)).await?;
    let mut events = Vec::new();
    for n in 0..12 {
        let body = json!({ "id": format!("e-{n}"), "source": format!("s-{}", n % 3), "do": "other", "reason": "no" });
        events.push(deliver(&harness, "in-order", &body).await?);
    }
    let delayed = |stats: &Value| stats["runs"]["retrying"] == 3 && stats["blocked"] == 9;
    wait::until("heads are retrying, the others blocked", async || harness.admin().stats().await, delayed).await?;
    for (event, status, reason) in
        [(&events[0], "retrying", "will be retried at "), (&events[3], "queued", "blocks its lane")]
    {
        let before = work_item(&harness, event).await?;
        assert_eq!(before["status"], status, "{before}");
        let (code, _, stderr) = run(&harness, event);
        assert!(code == Some(4) && stderr.contains(reason), "{code:?} {stderr}");
        assert_eq!(work_item(&harness, event).await?, before, "a rejected command must have no effect");
    }
    // Run unrelated work to give the supervisor time for a few health checks.
    let claims = harness.admin().metric("forebay_claims_total{pack=\"hostile\"}").await?;
    for n in 0..3 {
        let unordered = json!({ "id": format!("free-{n}"), "do": "note", "text": "free" });
        let unordered = deliver(&harness, "hostile", &unordered).await?;
        let fetch_item = async || work_item(&harness, &unordered).await;
        wait::until("unrelated work finishes", fetch_item, |item| item["status"] == "succeeded").await?;
    }
    assert!(claims.is_some_and(|claims| claims > 0.0));
    for reason in ["dead", "configuration"] {
        let rebuilds = format!("forebay_scheduler_rebuilds_total{{pack=\"hostile\",reason=\"{reason}\"}}");
        assert_eq!(harness.admin().metric(&rebuilds).await?, Some(0.0), "{reason}");
    }
    let stats = harness.admin().stats().await?;
    assert!(delayed(&stats), "{stats}");
    harness.kill().await?;
    Ok(())
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn event_run_overtakes_ready_backlog() -> anyhow::Result<()> {
        const EVENTS: usize = 60;
        let mut harness = start(("failures_max = 3", "failures_max = 3\nworkers_per_pack = 1")).await?;
        let mut events = Vec::new();
        for n in 0..EVENTS {
            // Each event occupies the executor until it has exhausted its fuel.
            let body = json!({ "id": format!("e-{n}"), "do": "loop" });
            events.push(deliver(&harness, "hostile", &body).await?);
        }
        let urgent = json!({ "id": "wanted", "do": "note", "text": "wanted" });
        let urgent = deliver(&harness, "hostile", &urgent).await?;
        let before = harness.admin().stats().await?["claimable"]["ready"].as_u64();
        let (code, item, stderr) = run(&harness, &urgent);
        assert_eq!(code, Some(0), "{item} {stderr}");
        let fetch_item = async || work_item(&harness, &urgent).await;
        wait::until("the event is done", fetch_item, |item| item["status"] == "succeeded").await?;
        let untouched = work_item(&harness, &events[EVENTS - 1]).await?;
        assert_eq!(untouched["attempt"], 0, "the backlog ran first: {untouched}; {before:?} were ready");
        let (code, _, stderr) = run(&harness, &urgent);
        assert!(code == Some(4) && stderr.contains("forebay run replay"), "{code:?} {stderr}");
        harness.kill().await?;
        Ok(())
    }
}
