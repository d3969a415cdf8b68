//! What happens to queued and unfinished runs when a pack's generation is activated or rolled back, and when a drain
//! moves them to another generation.

use std::time::Duration;

use forebay_testkit::apply;
use serde_json::{Value, json};

use super::{Host, NEVER_MS, continue_with, id, post, sleep, start, time, wait, wait_at_most};
use crate::flows::{call, one_and_two_hosts, only_server_in_ci, timer};
use crate::support::wait::until;

/// A chain whose runs each make one write, without a pause.
fn endless(name: &str) -> Value {
    json!([post(&format!("/{name}/v{{setting}}/{{random}}/ok")), {"continue": {}}])
}

impl Host {
    /// Drains the first generation to the second, and returns the exit code and the output.
    async fn drain_first(&self, options: &str) -> anyhow::Result<(Option<i32>, String)> {
        let output = self.env.try_forebay(format!("pack drain scripted@1 --to 2 {options}").trim_end()).await?;
        Ok((output.status.code(), String::from_utf8(output.stdout)?))
    }
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn busy_chains_get_a_fix_without_a_drain() -> anyhow::Result<()> {
    let host = Host::start_hosts().await?;
    let names = ["a", "b", "c", "d"];
    for name in names {
        host.begin(endless(name)).await?;
        host.env.await_requests(&format!("/api/{name}/v/"), 1).await?;
    }
    host.deploy_value("2").await?;
    for name in names {
        // A chain has at most one more run on the old code.
        let rounds = host.env.count(&format!("/{name}/")).0;
        host.env.await_requests(&format!("/api/{name}/"), rounds + 3).await?;
        assert!(host.env.count(&format!("/{name}/v2/")).0 > 0, "the chain is still on the old code");
    }
    let (requests, keys) = host.env.count("/");
    assert_eq!(requests, keys);
    assert_eq!(host.drain_first("").await?.0, Some(0));
    Ok(())
}

/// A drain checks each execution against the target generation, even one whose flow is executing at that moment, and
/// moves it only in the state in which it was checked.
#[apply(only_server_in_ci)]
#[tokio::test(flavor = "multi_thread")]
async fn one_drain_moves_runs_that_never_rest() -> anyhow::Result<()> {
    let host = Host::start_hosts().await?;
    let writing = json!([post("/child/{random}/ok"), {"continue": {}}]);
    host.run(json!([start(&writing), start(&writing), start(&json!([{"continue": {}}]))])).await?;
    host.deploy_value("2").await?;
    let (code, text) = host.drain_first("").await?;
    assert!(code == Some(0) && text.contains("fully drained"), "{text}");
    host.env.await_requests("/api/child", host.env.count("/child").0 + 4).await?;
    let packs = host.env.harness.admin().get("/api/v1/packs").await?;
    assert_eq!([0, 1].map(|index| packs["items"][index]["unfinished_runs"].clone()), [3, 0]);
    let (requests, keys) = host.env.count("/");
    assert_eq!(requests, keys);
    Ok(())
}

async fn drain_polling_chains(drains: u32) -> anyhow::Result<()> {
    let host = Host::start().await?;
    // Continuing is a write, and follows the read that differs.
    let polling = start(&json!([call("/poll?v{setting}"), {"continue": {}}]));
    host.run(vec![polling; 8].into()).await?;
    for to in 2..2 + drains {
        host.deploy_value(&to.to_string()).await?;
        let report = host.api("packs/scripted/drain", json!({"generation": to - 1, "to": to})).await?.json()?;
        assert!(report["would_repeat"] == 0 && report["failing"] == 0, "{report}");
        host.env.forebay(&format!("pack drain scripted@{} --to {to}", to - 1)).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn run_that_continues_during_its_check_is_not_reported_as_staying() -> anyhow::Result<()> {
    drain_polling_chains(2).await
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn rollback_moves_queued_events_and_timers() -> anyhow::Result<()> {
    let host = Host::start_hosts().await?;
    host.deploy_value("bad").await?;
    host.env.run("k", json!([timer("later", NEVER_MS, &json!([]))])).await?;
    let started = host.begin_ordered("k", json!([wait("k"), call("/started/v{setting}")])).await?;
    host.waiting(&started, "wait").await?;
    let mut queued = Vec::new();
    for number in 0..10 {
        queued.push(host.begin_ordered("k", json!([call(&format!("/{number}/v{{setting}}"))])).await?);
    }
    let text = host.env.forebay("pack activate scripted@previous").await?;
    host.signal("k", 1).await?;
    host.results(&queued[9]).await?;
    let expected = ["/started/vbad".to_owned()].into_iter().chain((0..10).map(|number| format!("/{number}/v")));
    assert_eq!(host.paths(), Vec::from_iter(expected));
    for line in ["11 runs and timers moved to scripted@1", "1 already started", "forebay pack drain scripted@2 --to 1"]
    {
        assert!(text.contains(line), "{text}");
    }
    Ok(())
}

/// An execution that has not started moves to the active generation, if that has its flow, or has its route with the
/// same keys, ordering and use of state. An activation reports how many moved, and how many stay for which reason.
#[tokio::test(flavor = "multi_thread")]
async fn runs_stay_if_asked_or_if_their_route_has_changed() -> anyhow::Result<()> {
    let host = Host::start().await?;
    host.waiting(&host.begin_ordered("k", json!([wait("k")])).await?, "wait").await?;
    let webhook = host.begin_ordered("k", json!([])).await?;
    let request = json!({"pack": "scripted", "flow": "child", "source_key": "k", "input": {"ops": []}});
    let flow = id(&host.api("runs?tenant=demo", request).await?.json()?["id"])?;
    let text = host.deploy("--keep-runs", |manifest| manifest.replace(r#""/key""#, r#""/other""#)).await?;
    assert!(text.contains("0 runs and timers moved") && text.contains("2 kept by --keep-runs"), "{text}");
    let text = host.env.forebay("pack activate scripted@2").await?;
    assert!(text.contains("1 run or timer moved") && text.contains("1 whose flow or route"), "{text}");
    host.env.forebay("run signal scripted go k --tenant demo").await?;
    assert_eq!(host.ended(&webhook, "succeeded").await?["generation"], 1);
    assert_eq!(host.ended(&flow, "succeeded").await?["generation"], 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn chain_from_before_a_rewind_stays_until_that_is_acknowledged() -> anyhow::Result<()> {
    let mut host = Host::start().await?;
    let first = host.begin(json!([wait("a"), continue_with(&json!([wait("b"), continue_with(&json!([]))]))])).await?;
    host.waiting(&first, "wait").await?;
    host.restore(&host.back_up().await?).await?;
    host.env.forebay("rewind --release").await?;
    host.deploy_value("2").await?;
    host.signal("a", 1).await?;
    let second = host.successor(&first).await?;
    assert_eq!(host.waiting(&second, "wait").await?["generation"], 1);
    host.env.forebay("rewind --acknowledge 1").await?;
    host.signal("b", 1).await?;
    assert_eq!(host.ended(&host.successor(&second).await?, "succeeded").await?["generation"], 2);
    Ok(())
}

/// The drain never makes the run appear as failed.
#[apply(only_server_in_ci)]
#[tokio::test(flavor = "multi_thread")]
async fn drained_run_repeats_its_read_and_keeps_its_id_place_and_due_time() -> anyhow::Result<()> {
    let host = Host::start_hosts().await?;
    let ops = json!([call("/user?fields=v{setting}"), {"race": [sleep(NEVER_MS), wait("k")]}, post("/first")]);
    let run = host.begin_ordered("k", ops).await?;
    let before = host.waiting(&run, "sleep").await?["steps"][1]["started_at"].take();
    let second = host.begin_ordered("k", json!([post("/second")])).await?;
    for generation in [2, 3] {
        host.deploy_value(&generation.to_string()).await?;
        host.env.forebay(&format!("pack drain scripted@{} --to {generation}", generation - 1)).await?;
        assert_ne!(host.show(&run).await?["status"], "failed");
        let after = host.waiting(&run, "sleep").await?;
        assert_eq!((&after["generation"], &after["steps"][1]["started_at"]), (&json!(generation), &before));
        let slept_from = time(&after["waiting_for"][0]["until"])? - Duration::from_millis(NEVER_MS);
        assert!(slept_from < time(&after["steps"][0]["started_at"])?, "the sleep has begun again: {after}");
    }
    host.signal("k", 1).await?;
    host.results(&second).await?;
    assert_eq!(host.paths(), ["/user", "/user", "/user", "/first", "/second"]);
    let verified =
        host.env.forebay(&format!("event verify {} --json", id(&host.show(&run).await?["event_id"])?)).await?;
    assert_eq!(serde_json::from_str::<Value>(&verified)?["same"], 1);
    Ok(())
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn drained_run_keeps_its_callback_and_drops_a_read_that_is_stuck() -> anyhow::Result<()> {
    let host = Host::start_hosts().await?;
    let ask = json!({"call": {"method": "POST", "path": "/ask", "body": "{callback}"}});
    let stuck = json!({"call": {"to": "sink", "path": "/v{setting}"}});
    host.env.forebay("lane set sink paused").await?;
    let run = host.begin(json!(["callback", ask, stuck, {"wait_callback": {}}])).await?;
    host.until(&run, "the read is queued", |run| run["steps"][2]["waiting"].is_object()).await?;
    host.deploy_value("2").await?;
    assert!(host.drain_first("").await?.1.contains("fully drained"));
    host.env.forebay("lane set sink open").await?;
    let url: http::Uri = String::from_utf8(host.env.requests.lock()[0].body.to_vec())?.parse()?;
    forebay_testkit::http::post(host.env.harness.deployment.host.intake, url.path(), &json!("yes")).await?;
    assert_eq!(host.results(&run).await?[3], r#"signal "yes""#);
    assert_eq!((host.paths().len(), host.env.harness.sink.received().len()), (1, 1));
    Ok(())
}

/// A request that differs from its recorded step only in headers that describe the client or the attempt counts as that
/// step, and keeps its result and idempotency key. For a drain or a replay, an operator can extend this to requests
/// that differ in other headers, the query, the body or the API version.
#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn client_headers_pin_no_run_and_an_operator_can_accept_other_changes() -> anyhow::Result<()> {
    let host = Host::start_hosts().await?;
    let write =
        |header: &str| json!({"call": {"method": "POST", "path": "/refund", "headers": {header: "v{setting}"}}});
    let mut waiting = Vec::new();
    let mut failed = Vec::new();
    for header in ["user-agent", "x-stripe-client-user-agent", "stripe-version"] {
        let run = host.begin(json!([write(header), wait(header), write(header)])).await?;
        waiting.push((header, id(&host.waiting(&run, "wait").await?["id"])?));
        let run = host.begin(json!([write(header), {"reject_unless": "2"}])).await?;
        failed.push(id(&host.ended(&run, "failed").await?["event_id"])?);
    }
    host.deploy_value("2").await?;
    let (code, text) = host.drain_first("").await?;
    assert!(code == Some(4) && text.contains("2 runs and timers moved") && text.contains("stripe-version"), "{text}");
    assert_eq!(host.drain_first("--same-writes").await?.0, Some(0));
    for (event, option) in failed.iter().zip(["", "", " --same-writes"]) {
        host.env.forebay(&format!("run replay {event}{option}")).await?;
        assert_eq!(host.env.finished(event, 1).await?["status"], "succeeded");
    }
    assert_eq!(host.env.count("/refund"), (6, 6));
    for (key, run) in waiting {
        host.signal(key, 1).await?;
        host.ended(&run, "succeeded").await?;
    }
    assert_eq!(host.env.count("/refund"), (9, 9));
    Ok(())
}

/// `forebay pack drain` exits with 0 only if nothing is left.
#[tokio::test(flavor = "multi_thread")]
async fn drain_does_not_succeed_while_a_run_is_left() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let latch = host.env.hold("/api/slow");
    let run = host.begin(json!([call("/slow?v{setting}"), wait("k")])).await?;
    host.env.await_requests("/api/slow", 1).await?;
    host.deploy_value("2").await?;
    assert_eq!(host.drain_first("--timeout 1s").await?.0, Some(7));
    latch.open();
    assert_eq!(host.drain_first("").await?.0, Some(0));
    until("the read is repeated", async || Ok(host.env.count("/slow")), |count| *count == (2, 2)).await?;
    assert_eq!(host.waiting(&run, "wait").await?["attempt"], 1);
    Ok(())
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn drain_does_not_undo_what_time_has_decided() -> anyhow::Result<()> {
    let host = Host::start_hosts().await?;
    let read = call("/user?v{setting}");
    let scripts = [
        json!([read, wait_at_most("late", 1), wait("k")]),
        json!([read, {"race": [wait("late"), sleep(1)]}, wait("k")]),
        // To the host, a race whose loser is not withdrawn looks like this.
        json!([{"join": [sleep(30_000), {"seq": [read, wait("k")]}]}]),
        // These can move.
        json!([{"join": [sleep(NEVER_MS), {"seq": [read, wait("k")]}]}]),
        json!([{"race": [sleep(30_000), read]}, wait("k")]),
        json!([read, sleep(1), wait("k")]),
    ];
    let mut runs = Vec::new();
    for script in scripts {
        let run = host.begin(script).await?;
        host.until(&run, "its last wait has begun", |run| run["waiting_for"].to_string().contains(r#""k""#)).await?;
        runs.push(run);
    }
    host.deploy_value("2").await?;
    let (code, text) = host.drain_first("").await?;
    assert!(code == Some(4) && text.contains("could have another outcome"), "{text}");
    for (run, generation) in runs.iter().zip([1, 1, 1, 2, 2, 2]) {
        assert_eq!(host.show(run).await?["generation"], generation, "{run}: {text}");
    }
    assert_eq!(host.drain_first("--allow-repeats").await?.0, Some(0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_leaves_a_timer_whose_route_the_target_lacks() -> anyhow::Result<()> {
    let host = Host::start().await?;
    host.env.run("k", json!([timer("later", NEVER_MS, &json!([]))])).await?;
    host.deploy("", |manifest| manifest.replace(r#"path = "ordered""#, r#"path = "renamed""#)).await?;
    let (code, text) = host.drain_first("").await?;
    assert!(code == Some(4) && text.contains("no route"), "{text}");
    Ok(())
}

/// More drains are more likely to meet the race.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn run_that_continues_during_its_check_is_not_reported_as_staying() -> anyhow::Result<()> {
        drain_polling_chains(6).await
    }
}
