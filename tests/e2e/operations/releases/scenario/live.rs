//! The part of the scenario with a run's feed, batches, and a tenant's own cron expression. The recordings that have it
//! have the key `live`.

use anyhow::{Context, ensure};
use forebay_testkit::feed::{Feed, FeedEvent};
use serde_json::{Value, json};

use super::{HOUR_MS, OPERATOR_TOKEN, PACKS, Site, list, rest, text};
use crate::support::wait;

const PACK: &str = PACKS[0];
/// It ticks at 01:00 UTC on 1 January, which is during the downtime. The manifest's never ticks in a test.
const CRON: &str = "0 10 1 1 *";
const TIME_ZONE: &str = "Asia/Tokyo";

/// Creates the work, and returns its part of the recording.
pub(super) async fn populate(site: &Site) -> anyhow::Result<Value> {
    let schedule = json!({"name": "digest", "cron": CRON, "time_zone": TIME_ZONE});
    site.call(&format!("PATCH packs/{PACK}/schedules/acme"), schedule).await?;

    let wait = |key: &str| json!({"wait": {"name": "go", "key": key}});
    let emit = |value: &str| json!({"feed": ["note", value]});
    let streamed = json!({"call": {"path": "/feed/before", "headers": {"forebay-stream": "answer"}}});
    let input = json!({"ops": [emit("before"), streamed, wait("feed"), emit("after")]});
    let fed = start(site, json!({"input": input})).await?;
    rest(site, &fed, "wait").await?;
    // The cursor is in the stream, between its text and its end.
    let mut feed = follow(site, &fed, "").await?;
    while feed.next().await?.context("the feed has no text")?.name != "chunk" {}

    // The first batch is full, and so starts with two events. The other is still gathering.
    let mut batches = json!({});
    for (key, max_events, ops, state) in [
        ("fixed", 2, json!(["events", wait("batch"), "events"]), "wait"),
        ("collecting", 9, json!(["events"]), "waiting"),
    ] {
        let collect = json!({"max_wait_ms": HOUR_MS, "max_events": max_events});
        let mut runs = Vec::new();
        for n in 1..=2 {
            runs.push(
                start(site, json!({"source_key": key, "collect": collect, "input": {"n": n, "ops": ops}})).await?,
            );
        }
        rest(site, &runs[0], state).await?;
        batches[key] = runs.into();
    }
    let collect = json!({"max_wait_ms": HOUR_MS});
    let input = json!({"n": 3, "ops": ["events"]});
    let late = start(site, json!({"source_key": "fixed", "collect": collect, "input": input})).await?;
    Ok(json!({"feed": {"run": fed, "cursor": feed.cursor}, "batches": batches, "late": late}))
}

/// Lets the work end, and checks what it has done.
pub(super) async fn finish(site: &Site, recording: &Value) -> anyhow::Result<()> {
    for key in ["feed", "batch"] {
        site.signal("acme", PACK, key).await?;
    }
    let feed = &recording["feed"];
    for (cursor, expected) in [("", "[before]ok[end true][after]"), (text(&feed["cursor"])?, "[end true][after]")] {
        let transcript = transcript(follow(site, &feed["run"], cursor).await?).await?;
        ensure!(transcript == expected, "the feed has `{transcript}` after `{cursor}`");
    }

    let batches = &recording["batches"];
    for (run, results) in [
        (&batches["fixed"][0], json!(["events 1 2", "signal 1", "events 1 2"])),
        (&recording["late"], json!(["events 3"])),
        (&batches["collecting"][0], json!(["events 1 2"])),
    ] {
        let execution = rest(site, run, "succeeded").await?;
        ensure!(execution["note"] == json!(results.to_string()), "a batch has ended differently: {execution}");
    }
    for runs in [&batches["fixed"], &batches["collecting"]] {
        let taken = site.get(&format!("runs/{}", text(&runs[1])?)).await?;
        ensure!(taken["collected_by"] == runs[0], "{taken}");
    }

    let schedule = site.get(&format!("packs/{PACK}/schedules/acme")).await?["items"][0].take();
    ensure!(schedule["cron"] == CRON && schedule["time_zone"] == TIME_ZONE, "{schedule}");
    let ticks = async || site.get(&format!("runs?pack={PACK}&flow=digest&status=succeeded")).await;
    wait::until("the missed tick has run", ticks, |ticks| list(&ticks["items"]).len() == 1).await.map(drop)
}

/// Starts a run with these fields of the request, and returns its ID.
async fn start(site: &Site, mut request: Value) -> anyhow::Result<Value> {
    request["pack"] = PACK.into();
    request["flow"] = "child".into();
    Ok(site.call("POST runs?tenant=acme", request).await?["id"].take())
}

async fn follow(site: &Site, run: &Value, cursor: &str) -> anyhow::Result<Feed> {
    let headers = [("authorization", &*format!("Bearer {OPERATOR_TOKEN}")), ("last-event-id", cursor)];
    Feed::open(site.deployment.host.admin, &format!("/api/v1/runs/{}/events", text(run)?), &headers).await
}

/// Reads a feed to its end. Returns the text of its chunks, with its values and the ends of its streams in brackets.
async fn transcript(mut feed: Feed) -> anyhow::Result<String> {
    let mut transcript = String::new();
    while let Some(FeedEvent { name, data }) = feed.next().await? {
        transcript += &match name.as_str() {
            "chunk" => text(&data["text"])?.to_owned(),
            "emit" => format!("[{}]", text(&data["value"])?),
            "end" => format!("[end {}]", data["complete"]),
            "run" if data["status"] != "failed" => continue,
            _ => anyhow::bail!("the feed has an unexpected `{name}`: {data}"),
        };
    }
    Ok(transcript)
}
