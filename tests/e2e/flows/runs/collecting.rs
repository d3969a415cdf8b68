//! `collect` and `when_running`, for routes, children and runs that the API starts.
//!
//! A batch here starts when it is full, so that no case depends on how fast its events arrive.

use super::*;
use crate::flows::one_and_two_hosts;

const ROUTES: &str = r#"
[[routes]]
path = "collecting"
verify = "plain"
dedup_key = "body"
keep_headers = ["host"]
source_key = { pointer = "/key" }
collect = { max_wait_ms = 3_600_000, max_events = 3 }
when_running = "replace"
"#;

impl Host {
    async fn add_collecting_route(&self) -> anyhow::Result<()> {
        self.deploy("", |manifest| format!("{manifest}{ROUTES}")).await.map(drop)
    }

    /// Sends the event with the number `n` to that route, and returns the ID of its run.
    async fn gather(&self, key: &str, n: u32, ops: &Value) -> anyhow::Result<String> {
        let intake = self.env.harness.deployment.host.intake;
        let body = json!({"key": key, "n": n, "ops": ops});
        let event = event_ids(&http::post(intake, &format!("/in/{TENANT}/collecting"), &body).await?)?.remove(0);
        id(&self.env.harness.admin().event(&event).await?["runs"][0]["id"])
    }

    /// Starts a run of the source `key` with `rules`, and returns its ID.
    async fn begin_with(&self, key: &str, rules: &Value, input: Value) -> anyhow::Result<String> {
        let mut start = json!({"pack": self.pack, "flow": "child", "source_key": key, "input": input});
        start.as_object_mut().context("no object")?.extend(rules.as_object().cloned().unwrap_or_default());
        id(&self.api(&format!("runs?tenant={TENANT}"), start).await?.json()?["id"])
    }

    async fn collector(&self, run: &str) -> anyhow::Result<String> {
        self.ended(run, "ignored").await?;
        id(&self.env.harness.admin().get(&format!("/api/v1/runs/{run}")).await?["collected_by"])
    }

    async fn displacer(&self, run: &str) -> anyhow::Result<Value> {
        Ok(self.env.api("GET", &format!("runs/{run}"), Value::Null).await?["displaced_by"].take())
    }

    async fn requested(&self, path: &str) -> anyhow::Result<()> {
        wait::until("the request arrives", async || Ok(self.env.count(path).1), |count| *count > 0).await.map(drop)
    }

    async fn check_each_origin(&self) -> anyhow::Result<()> {
        tokio::try_join!(
            burst_of_webhooks_gives_one_run_that_a_later_one_replaces(self),
            children_are_collected(self),
            started_runs_are_collected_or_skipped(self),
        )
        .map(drop)
    }
}

async fn burst_of_webhooks_gives_one_run_that_a_later_one_replaces(host: &Host) -> anyhow::Result<()> {
    let undo = json!({"compensate": [call("/undone")]});
    let slow = json!([{"try": {"ops": [call("/answer/hang")], "catch": [undo]}}]);
    let first = host.gather("inbox", 1, &slow).await?;
    host.gather("inbox", 1, &slow).await?;
    let second = host.gather("inbox", 2, &slow).await?;
    host.until(&first, "the run gathers", |run| run["status"] == "waiting").await?;
    host.gather("inbox", 3, &slow).await?;
    assert_eq!(host.collector(&second).await?, first);
    host.requested("/answer/hang").await?;

    // The flow sleeps, and so is replayed from its journal with the same batch.
    let ops = json!(["events", sleep(1), call("/answered")]);
    let next = host.gather("inbox", 4, &ops).await?;
    host.ended(&first, "cancelled").await?;
    assert_eq!([host.displacer(&first).await?, host.displacer(&second).await?], [json!(next), Value::Null]);
    for n in [5, 6] {
        host.gather("inbox", n, &ops).await?;
    }
    assert_eq!(host.results(&next).await?, ["events 4 5 6", "slept", "200 answered"]);
    assert_eq!(["/answer/hang", "/undone"].map(|path| host.env.count(path).1), [1; 2]);

    let replays = host.api("runs/replay", json!({"ids": [next]})).await?.json()?;
    assert_eq!(host.results(&id(&replays["replays"][0]["run_id"])?).await?[0], "events 4 5 6");
    Ok(())
}

async fn children_are_collected(host: &Host) -> anyhow::Result<()> {
    let collect = json!({"max_wait_ms": NEVER_MS, "max_events": 2});
    let start = json!({"start": {"ops": ["events"], "source_key": "children", "collect": collect}});
    let started = host.run(json!([start, start])).await?;
    let [first, second] = [0, 1].map(|index| started[index].replace("started ", ""));
    assert_eq!(host.results(&first).await?, ["events null null"]);
    assert_eq!(host.collector(&second).await?, first);

    let start = json!({"start": {"ops": [sleep(NEVER_MS)], "source_key": "children", "when_running": "replace"}});
    let replaced = host.run(json!([start])).await?[0].replace("started ", "");
    host.waiting(&replaced, "sleep").await?;
    host.run(json!([start])).await?;
    host.ended(&replaced, "cancelled").await?;

    let failure = host.failure(json!([{"start": {"ops": [], "collect": collect}}])).await?;
    ensure!(failure.contains("`collect` needs a source key"), "{failure}");
    Ok(())
}

async fn started_runs_are_collected_or_skipped(host: &Host) -> anyhow::Result<()> {
    let rules = json!({"collect": {"max_wait_ms": NEVER_MS, "max_events": 2}, "when_running": "skip"});
    let input = |n: u32| json!({"n": n, "ops": ["events", wait("started")]});
    let first = host.begin_with("started", &rules, input(1)).await?;
    let second = host.begin_with("started", &rules, input(2)).await?;
    assert_eq!(host.collector(&second).await?, first);
    let skipped = host.begin_with("started", &rules, input(3)).await?;
    assert_eq!(host.ended(&skipped, "ignored").await?["note"], format!("skipped, because {first} had not ended"));
    assert_eq!(host.displacer(&skipped).await?, first);
    host.signal("started", 0).await?;
    assert_eq!(host.results(&first).await?[0], "events 1 2");

    let input = json!({"ops": ["events", "return_results"], "n": 7});
    let options = "--source-key quiet --collect 1h --quiet 50ms --when-running replace --wait";
    let command = format!("run start {} child --tenant {TENANT} --input {input} {options}", host.pack);
    assert_eq!(host.env.forebay(&command).await?.trim(), r#"["events 7"]"#);
    Ok(())
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn each_origin_collects_skips_and_replaces() -> anyhow::Result<()> {
    let host = Host::start_hosts().await?;
    host.add_collecting_route().await?;
    host.check_each_origin().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node"]
async fn typescript_flows_get_and_start_batches() -> anyhow::Result<()> {
    let host = Host::start_typescript().await?;
    host.add_collecting_route().await?;
    host.check_each_origin().await
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_run_awaits_its_write_and_a_batch_survives_a_kill() -> anyhow::Result<()> {
    let mut host = Host::start().await?;
    host.add_collecting_route().await?;
    let events = json!(["events"]);
    let gathering = host.gather("killed", 1, &events).await?;
    host.until(&gathering, "the run gathers", |run| run["status"] == "waiting").await?;
    host.env.crash().await?;
    for n in [2, 3] {
        host.gather("killed", n, &events).await?;
    }
    assert_eq!(host.results(&gathering).await?, ["events 1 2 3"]);

    let rules = json!({"when_running": "replace"});
    let mut replaced = Vec::new();
    for (key, request) in [("write", post("/write/hang")), ("read", call("/read/hang"))] {
        replaced.push(host.begin_with(key, &rules, json!({"ops": [{"try": {"ops": [request]}}]})).await?);
        host.requested(&format!("/{key}/hang")).await?;
        host.begin_with(key, &rules, json!({"ops": []})).await?;
    }
    // The poll that has dropped the read has seen the write too.
    host.ended(&replaced[1], "cancelled").await?;
    assert_eq!(host.show(&replaced[0]).await?["status"], "cancelling");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_count_each_event_as_a_run_and_a_batch_as_one_execution() -> anyhow::Result<()> {
    let host = Host::start().await?;
    host.add_collecting_route().await?;
    for (n, executions, runs) in [
        (1, 0, [("waiting", 1), ("queued", 0)]),
        (2, 0, [("waiting", 1), ("queued", 1)]),
        (3, 1, [("succeeded", 1), ("ignored", 2)]),
    ] {
        host.gather("counted", n, &json!([])).await?;
        for (status, count) in runs {
            host.env.await_sum("forebay_runs", &format!("status=\"{status}\""), count).await?;
        }
        host.env.await_sum("forebay_runs", "", n).await?;
        host.env.await_sum("forebay_executions_total", "", executions).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_is_verified_and_exported_whole() -> anyhow::Result<()> {
    let host = Host::start().await?;
    host.add_collecting_route().await?;
    let mut runs = Vec::new();
    for n in 1..=3 {
        runs.push(host.gather("exported", n, &json!(["events", call("/a")])).await?);
    }
    let run = host.ended(&runs[0], "succeeded").await?;
    let event = id(&run["event_id"])?;
    let verified: Value = serde_json::from_str(&host.env.forebay(&format!("event verify {event} --json")).await?)?;
    assert_eq!(verified["same"], 1, "{verified}");

    let deployment = &host.env.harness.deployment;
    let PackFile { manifest_text, component, .. } =
        PackFile::parse(&std::fs::read(deployment.path().join("next.fpk"))?)?;
    let dir = deployment.path().join("pack");
    std::fs::create_dir_all(dir.join("fixtures"))?;
    std::fs::write(dir.join("pack.toml"), format!("build = {{ kind = 'component' }}\n{manifest_text}"))?;
    std::fs::write(dir.join("component.wasm"), component)?;
    std::fs::write(dir.join("fixtures/run.request.json"), host.env.forebay(&format!("event fixture {event}")).await?)?;
    host.env.forebay(&format!("pack test {} --bless", dir.display())).await?;
    let expected: Value = serde_json::from_slice(&std::fs::read(dir.join("fixtures/run.expected.json"))?)?;
    assert_eq!(expected[0]["events"][0]["note"], r#"["events 1 2 3","200 a"]"#);
    Ok(())
}
