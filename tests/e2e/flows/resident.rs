//! Resident runs, whose guest stays in memory while they wait. The tests count the syncs and round trips that a step
//! costs, and check that a run behaves the same as with journal replay.

mod backlogs;
mod hosts;
#[cfg(target_os = "linux")]
mod memory;
mod rules;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_store::testing::create_database_url;
use forebay_testkit::database::Backend;
use forebay_testkit::deployment::{LOOPBACK_ALLOWED, TENANT, destination};
use forebay_testkit::proxy::Proxy;
use forebay_testkit::receiver::{Latch, ReceivedRequest, Receiver, Reply};
use forebay_testkit::residency::Residency;
use forebay_testkit::{all_engines, apply, local_servers};
use forebay_wasm::PackFile;
use futures_util::future::try_join_all;
use http::StatusCode;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{TestEnv, call, one_and_two_hosts, only_server_in_ci};
use crate::support::harness::{Harness, event_ids};
use crate::support::{paths, wait};

/// More steps than a test ever lets a loop make.
const ENDLESS: usize = 100_000;
const DIRECT_STEPS: &str = "forebay_direct_steps_total";

/// Returns a loop that calls the destinations in turn, at `/DESTINATION/NAME/INDEX/ok`.
fn repeat(name: &str, steps: usize, destinations: &[&str]) -> Value {
    let calls: Vec<_> = destinations.iter().map(|to| json!({"to": to, "path": format!("/{name}")})).collect();
    json!([{"loop": {"steps": steps, "calls": calls}}])
}

/// Returns a size that `make campaign NAME=flows` raises.
fn size(variable: &str, default: usize) -> anyhow::Result<usize> {
    std::env::var(variable).map_or(Ok(default), |text| text.parse().context(variable.to_owned()))
}

/// Returns the default tenant's lanes on `host`.
async fn lanes_of(host: &Harness) -> anyhow::Result<Vec<Value>> {
    Ok(serde_json::from_value(host.admin().get(&format!("/api/v1/lanes?tenant={TENANT}")).await?["items"].take())?)
}

fn total(lanes: &[Value], field: &str) -> u64 {
    lanes.iter().filter_map(|lane| lane[field].as_u64()).sum()
}

impl TestEnv {
    /// Starts a host and a pack that have default settings besides `settings`. `api` and `api1` lead to the API.
    async fn with_defaults(settings: &str) -> anyhow::Result<Self> {
        Self::with_api_settings("", settings).await
    }

    async fn with_api_settings(api_settings: &str, settings: &str) -> anyhow::Result<Self> {
        let mut env = Self::prepare_defaults(api_settings, settings).await?;
        env.harness.restart().await?;
        Ok(env)
    }

    async fn prepare_defaults(api_settings: &str, settings: &str) -> anyhow::Result<Self> {
        let mut env = Self::prepare("", "").await?;
        let destinations = ["api", "api1"].map(|name| destination(name, env.api.address, api_settings)).concat();
        let pack = env.write_default_pack("")?;
        let host = &mut env.harness.deployment.host;
        let tenants = format!("tenants = ['{TENANT}', 'other']\n");
        std::fs::write(&host.config, [&tenants, LOOPBACK_ALLOWED, &destinations, settings].concat())?;
        host.packs = vec![pack];
        Residency::Always.apply(host);
        Ok(env)
    }

    fn write_default_pack(&self, value: &str) -> anyhow::Result<PathBuf> {
        let pack = PackFile::parse(&std::fs::read(paths::pack("scripted"))?)?;
        let tables: Vec<_> = pack.manifest_text.split("\n\n").filter(|table| !table.contains("[limits]")).collect();
        let manifest = tables.join("\n\n").replace(r#""api","#, r#""api", "api1","#);
        let manifest = manifest.replace(r#"value = """#, &format!("value = '{value}'"));
        let path = self.harness.deployment.path().join("default.fpk");
        std::fs::write(&path, PackFile::encode(&manifest, &pack.component)?)?;
        Ok(path)
    }

    /// Returns the number of requests below a path, and the number of their distinct paths.
    fn sent(&self, prefix: &str) -> (usize, usize) {
        let requests = self.requests.lock();
        let paths =
            Vec::from_iter(requests.iter().map(|request| &request.path).filter(|path| path.starts_with(prefix)));
        (paths.len(), BTreeSet::from_iter(paths).len())
    }

    /// Returns the sum of a metric over all hosts.
    async fn metric(&self, name: &str) -> anyhow::Result<f64> {
        let mut sum = 0.0;
        for host in self.hosts() {
            sum += host.admin().metric(name).await?.unwrap_or(0.0);
        }
        Ok(sum)
    }

    /// Returns the default tenant's lanes on all hosts.
    async fn lanes(&self) -> anyhow::Result<Vec<Value>> {
        Ok(try_join_all(self.hosts().map(lanes_of)).await?.concat())
    }

    async fn resumptions(&self, pack: &str, via: &str) -> anyhow::Result<f64> {
        self.metric(&format!(r#"forebay_resumptions_total{{pack="{pack}",via="{via}"}}"#)).await
    }

    /// Waits until several more steps have been attempted directly.
    async fn await_direct_steps(&self) -> anyhow::Result<()> {
        let target = self.metric(DIRECT_STEPS).await? + 3.0;
        wait::until(DIRECT_STEPS, async || self.metric(DIRECT_STEPS).await, |steps| *steps >= target).await.map(drop)
    }

    /// Waits until `message show` gives `reason` for the last step of a run, and returns the step's number and message.
    async fn stalled(&self, event: &str, reason: &str) -> anyhow::Result<(usize, String)> {
        let explain = async || {
            let run = self.harness.admin().event(event).await?["runs"][0].take();
            let step = run["steps"].as_array().and_then(|steps| steps.last()).context("no steps")?;
            let Some(message) = step["message_id"].as_str().map(str::to_owned) else { return Ok(Default::default()) };
            let why = self.harness.admin().get(&format!("/api/v1/messages/{message}?why=true")).await?;
            Ok((serde_json::from_value(step["number"].clone())?, message, why["diagnosis"].to_string()))
        };
        let (number, message, _) = wait::until(reason, explain, |(_, _, why)| why.contains(reason)).await?;
        Ok((number, message))
    }
}

/// A flow, and the order in which the API answers those of its requests that it holds back.
struct Case {
    name: &'static str,
    ops: Value,
    order: &'static [u32],
    /// The bodies that the flow notes.
    expected: &'static str,
}

fn cases(fixed: &str) -> Vec<Case> {
    let calls = |name: &str, count: u32| Vec::from_iter((0..count).map(|n| json!({"path": format!("/{name}/{n:02}")})));
    let then = |name: &str| call(&format!("/{name}/after/{{last}}"));
    let retried = json!({"call": {"path": "/retry/busy,busy,ok", "retry_on": "busy", "retry_ms": 1}});
    let case = |name, ops, order, expected| Case { name, ops, order, expected };
    vec![
        case("sequence", json!([call("/sequence/a"), then("sequence"), call("/sequence/b")]), &[], "a a b"),
        case("join", json!([{"join": calls("join", 3)}, then("join")]), &[2, 0, 1], "00 01 02 02"),
        case("race", json!([{"race": calls("race", 3)}, then("race")]), &[1], "01 01"),
        case(
            "pool",
            json!([{"pool": {"width": 10, "calls": calls("pool", 13)}}, then("pool")]),
            &[7, 10, 2, 12, 9, 0, 11, 5, 8, 1, 6, 3, 4],
            "07 10 02 12 09 00 11 05 08 01 06 03 04 04",
        ),
        case("retry", json!([call("/retry/a"), retried, then("retry")]), &[], "a ok ok"),
        case(
            "replay",
            json!([{"join": calls("replay", 2)}, then("replay"), {"reject_unless": fixed}, call("/replay/end")]),
            &[1, 0],
            "00 01 01 end",
        ),
    ]
}

impl Case {
    /// Runs the flow, replays it if it fails, and returns the journal of each run.
    async fn journals(&self, env: &TestEnv, (pack, route): (&str, &str), fixed: &str) -> anyhow::Result<Vec<Value>> {
        let (name, admin) = (self.name, env.harness.admin());
        let path = |number| format!("/api/{name}/{number:02}");
        let latches: Vec<_> = (0..13).map(|number| env.hold(&path(number))).collect();
        let (intake, body) =
            (env.harness.deployment.host.intake, json!({"key": name, "ops": self.ops, "nonce": fixed}));
        let response = forebay_testkit::http::post(intake, &format!("/in/{TENANT}/{route}"), &body).await?;
        let event = event_ids(&response)?.remove(0);
        for &number in self.order {
            env.await_requests(&path(number), 1).await?;
            latches[number as usize].open();
            // Outcomes of the same millisecond have no order.
            let is_past = |at: &Value| at.as_str().is_some_and(|at| *at < *Env::system().now().to_string());
            env.item(&event, 0, |run| is_past(&run["steps"][number as usize]["finished_at"])).await?;
        }
        // The run also waits for the losers of its race, but only the flow in TypeScript is still there to receive them.
        let losers: &[usize] = if name == "race" { &[0, 2] } else { &[] };
        if !losers.is_empty() {
            env.item(&event, 0, |run| run["steps"][3]["finished_at"].is_string()).await?;
            latches.iter().for_each(Latch::open);
        }
        let mut runs = vec![env.finished(&event, 0).await?];
        if name == "replay" {
            assert_eq!(runs[0]["status"], "failed");
            env.forebay(&format!("pack settings {pack} --tenant {TENANT} value={fixed}")).await?;
            env.forebay(&format!("run replay {event}")).await?;
            runs.push(env.finished(&event, 1).await?);
        }
        let last = runs.last().context("no run")?;
        let expected = Vec::from_iter(self.expected.split(' ').map(|body| format!("200 {body}")));
        assert_eq!(last["note"], json!(expected).to_string(), "{last}");

        let mut journals = Vec::new();
        for run in &runs {
            let path = format!("/api/v1/executions/{}?journal=true", run["id"].as_str().context("no ID")?);
            let steps = admin.get(&path).await?["journal"]["steps"].take();
            let entries = steps.as_array().context("no steps")?.iter().enumerate().map(|(number, step)| {
                let (response, summary) = (&step["response"], &run["steps"][number]);
                let outcome = [&response["status"], &response["body"], &step["error"]];
                let position = (!losers.contains(&number)).then_some(&step["position"]);
                json!([position, step["method"], step["path"], outcome, summary["retries"], summary["reused"]])
            });
            journals.push(entries.collect());
        }
        let steps = last["step_count"].as_u64().context("no count")?;
        let retries = if name == "retry" { 2 } else { 0 };
        let prefix = format!("/api/{name}/");
        assert_eq!(env.sent(&prefix), (usize::try_from(steps)? + retries, usize::try_from(steps)?), "{name}");
        Ok(journals)
    }
}

/// Runs a loop whose journal exceeds a page of 256 steps, and kills its host shortly before the end.
async fn loop_across_a_kill(steps: usize) -> anyhow::Result<()> {
    const WINDOW: usize = 10;
    let mut env = TestEnv::with_defaults("").await?;
    let path = |step: usize| format!("/api/loop/{step}/ok");
    let windows = (1..=20).map(|window| window * WINDOW);
    let stops =
        Vec::from_iter(windows.chain((500..steps - 5).step_by(1_000)).map(|step| (step, env.hold(&path(step)))));
    let last = env.hold(&path(steps - 5));
    let event = env.send("k", repeat("loop", steps, &["api"])).await?;
    let mut syncs = Vec::new();
    for (step, latch) in stops {
        env.await_requests(&path(step), 1).await?;
        syncs.push(env.metric("forebay_store_sync_seconds_count").await?);
        latch.open();
    }
    // Periodic tasks can only add to a window.
    let fewest = syncs.windows(2).map(|pair| pair[1] - pair[0]).reduce(f64::min);
    assert_eq!(fewest, Some(WINDOW as f64), "{syncs:?}");
    env.await_requests(&path(steps - 5), 1).await?;
    assert_eq!(env.resumptions("scripted", "replay").await?, 0.0);

    env.harness.kill().await?;
    last.open();
    env.harness.restart().await?;
    assert_eq!(env.results(&event).await?, [steps.to_string()]);
    assert_eq!(env.resumptions("scripted", "replay").await?, 1.0);
    // Only the step that was in flight is repeated.
    assert_eq!([env.sent("/api/loop/"), env.sent(&path(steps - 5))], [(steps + 1, steps), (2, 1)]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn loop_syncs_once_per_step_and_recovers_from_a_kill() -> anyhow::Result<()> {
    loop_across_a_kill(270).await
}

#[tokio::test(flavor = "multi_thread")]
async fn loop_is_not_replayed_when_its_responses_arrive_as_its_sleeps_end() -> anyhow::Result<()> {
    let env = TestEnv::with_defaults("").await?;
    let requests = json!({"repeat": {"times": 3, "op": call("/together/ok")}});
    let round = json!({"join": [{"sleep": 0}, {"sleep": 1}, requests]});
    let event = env.send("k", json!([{"repeat": {"times": 50, "op": round}}])).await?;
    assert_eq!(env.results(&event).await?, ["50"]);
    assert_eq!((env.sent("/api/together/").0, env.resumptions("scripted", "replay").await?), (150, 0.0));
    Ok(())
}

// A resident run goes on from the end of a sleep as from a response, without being woken and claimed.
#[apply(all_engines)]
#[tokio::test(flavor = "multi_thread")]
async fn run_is_not_claimed_after_each_sleep() -> anyhow::Result<()> {
    const SLEEPS: u32 = 10;
    let settings = match Backend::current() {
        Backend::Sqlite => String::new(),
        _ => format!("[database]\nurl = '{}'\n", create_database_url()),
    };
    let env = TestEnv::with_defaults(&settings).await?;
    let event = env.send("k", json!([{"repeat": {"times": SLEEPS, "op": {"sleep": 1}}}])).await?;
    assert_eq!(env.results(&event).await?, [SLEEPS.to_string()]);
    let claims = env.resumptions("scripted", "claim").await?;
    // On a busy machine, the publisher may take the end of a sleep back.
    assert!(claims < f64::from(SLEEPS / 2), "{claims}");
    assert_eq!(env.resumptions("scripted", "replay").await?, 0.0);
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn sequential_step_takes_three_round_trips() -> anyhow::Result<()> {
    const WINDOW: usize = 4;
    let (proxy, url) = Proxy::for_url(&create_database_url())?;
    let counts = Arc::<Mutex<Vec<u64>>>::default();
    let log = Arc::clone(&counts);
    let sink = Receiver::start(move |_| {
        log.lock().push(proxy.round_trips());
        Reply::OK
    })
    .await?;
    let settings = format!("{}[database]\nurl = '{url}'\n[store]\nshards = 1\n", destination("sink", sink.address, ""));
    let env = TestEnv::with_defaults(&settings).await?;
    env.send("k", repeat("loop", ENDLESS, &["sink"])).await?;
    // Periodic tasks can only add to a window.
    let fewest = async || Ok(counts.lock().windows(WINDOW + 1).map(|counts| counts[WINDOW] - counts[0]).min());
    let is_few = |fewest: &Option<u64>| fewest.is_some_and(|fewest| fewest <= 3 * WINDOW as u64);
    wait::until("consecutive steps take three round trips each", fewest, is_few).await?;
    assert_eq!(env.resumptions("scripted", "replay").await?, 0.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn operators_stop_a_loop_of_direct_steps() -> anyhow::Result<()> {
    let env = TestEnv::with_defaults("").await?;
    let event = env.send("k", repeat("gated", ENDLESS, &["api"])).await?;
    env.await_direct_steps().await?;
    env.forebay("lane set api paused").await?;
    let (step, _) = env.stalled(&event, "paused").await?;
    assert_eq!(env.sent("/api/gated/"), (step, step));
    env.forebay("lane set api open").await?;

    env.await_direct_steps().await?;
    env.forebay("tenant set demo --state disabled").await?;
    // Either the run is held after a response, or its next step is.
    let steps = tokio::select! {
        run = env.item(&event, 0, |run| run["queued_for"] == "hold") => {
            serde_json::from_value(run?["step_count"].take())?
        }
        stalled = env.stalled(&event, "disabled") => stalled?.0,
    };
    assert_eq!(env.sent("/api/gated/"), (steps, steps));
    env.forebay("tenant set demo --state active").await?;

    env.await_direct_steps().await?;
    env.forebay("lane set demo/api closed").await?;
    let (step, message) = env.stalled(&event, "closed").await?;
    env.forebay(&format!("message cancel {message}")).await?;
    assert_eq!(env.results(&event).await?, [step.to_string()]);
    assert_eq!(env.sent("/api/gated/"), (step, step));

    let event = env.send("k", repeat("drained", ENDLESS, &["api1"])).await?;
    // A drain skips a run that is executing.
    let drain = async |arguments: &str, is_done: fn(&Value) -> bool| {
        let attempt = async || {
            env.forebay(&format!("pack drain {arguments}")).await?;
            Ok(env.harness.admin().event(&event).await?["runs"][0].take())
        };
        wait::until(arguments, attempt, is_done).await
    };
    env.await_direct_steps().await?;
    env.forebay(&format!("pack install --activate {}", env.write_default_pack("2")?.display())).await?;
    drain("scripted@1 --to 2", |run| run["generation"] == 2).await?;
    // The old generation's instance must not go on.
    env.harness.admin().wait_for_metric(r#"forebay_resumptions_total{pack="scripted",via="replay"}"#, 1.0).await?;
    env.await_direct_steps().await?;
    env.forebay("pack activate scripted@1").await?;
    let dead = drain("scripted@2 --fail", |run| run["status"] == "failed").await?;
    env.harness.settle().await?;
    let (requests, distinct) = env.sent("/api1/drained/");
    assert!(requests == distinct && Some(requests as u64) <= dead["step_count"].as_u64(), "{requests}: {dead}");
    Ok(())
}

/// A waiting run may stay in memory, within a budget, a time limit and its tenant's share. It holds no executor, lease
/// or thread.
#[tokio::test(flavor = "multi_thread")]
async fn waiting_runs_hold_no_executor_and_leave_room_for_another_tenant() -> anyhow::Result<()> {
    let runs = size("FOREBAY_WAITING_RUNS", 40)?;
    let mib = (runs / 5).min(160);
    let env =
        TestEnv::with_defaults(&format!("[inbound]\nworkers_per_pack = 2\n[memory]\nresident_mib = {mib}")).await?;
    let latch = env.hold("/api/slow");
    for key in 0..runs {
        env.send(&key.to_string(), json!([call("/slow")])).await?;
    }
    let stats = async || env.harness.admin().stats().await;
    wait::until("all runs wait", stats, |stats| stats["runs"]["waiting"] == runs).await?;
    let assert_bounded = async || {
        let (resident, bytes) =
            (env.metric("forebay_resident_runs").await?, env.metric("forebay_resident_bytes").await?);
        assert!(resident > 0.0 && resident < runs as f64 && bytes <= (mib << 20) as f64, "{resident}, {bytes}");
        anyhow::Ok(())
    };
    assert_bounded().await?;

    let other = env.send_to("other", json!({"key": "k", "ops": repeat("other", 10, &["api"])})).await?;
    assert_eq!(env.results(&other).await?, ["10"]);
    assert_eq!(env.resumptions("scripted", "replay").await?, 0.0);
    assert_bounded().await?;

    latch.open();
    wait::until("all runs finish", stats, |stats| stats["runs"]["succeeded"] == runs + 1).await?;
    wait::until("their memory is free", async || env.metric("forebay_resident_bytes").await, |bytes| *bytes == 0.0)
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node"]
async fn journals_are_the_same_in_every_mode_and_language() -> anyhow::Result<()> {
    let mut env = TestEnv::prepare("[settings]\nvalue = ''", "").await?;
    env.harness.deployment.host.packs.push(paths::pack("ts-scripted"));
    let packs = [("scripted", "ordered"), ("ts-scripted", "ts-ordered")];
    let mut reference = None;
    for mode in [Residency::Always, Residency::Never, Residency::Random] {
        mode.apply(&mut env.harness.deployment.host);
        env.harness.restart().await?;
        for &(pack, route) in &packs {
            let fixed = format!("{mode:?}");
            let cases = cases(&fixed);
            let journals = try_join_all(cases.iter().map(|case| case.journals(&env, (pack, route), &fixed))).await?;
            assert_eq!(&journals, reference.get_or_insert_with(|| journals.clone()), "{pack}, {mode:?}");

            let replays = env.resumptions(pack, "replay").await?;
            let others = env.resumptions(pack, "response").await? + env.resumptions(pack, "claim").await?;
            match mode {
                // Only a requested retry needs a replay.
                Residency::Always => assert!(replays <= 2.0 && others > 0.0, "{replays}, {others}"),
                Residency::Never => assert!(replays > 2.0 && others == 0.0, "{replays}, {others}"),
                Residency::Random => assert!(replays > 0.0 && others > 0.0, "{replays}, {others}"),
            }
            env.harness.settle().await?;
            env.requests.lock().clear();
        }
        env.harness.kill().await?;
    }
    Ok(())
}

mod smoke {
    use super::*;

    /// Rate limits and circuits apply to a step as they do to a message.
    #[tokio::test(flavor = "multi_thread")]
    async fn rate_limit_and_circuit_stop_a_loop_of_direct_steps() -> anyhow::Result<()> {
        let env = TestEnv::with_defaults("").await?;
        let set_sink = format!("destination set sink url=http://{}/sink", env.api.address);
        env.forebay(&set_sink).await?;
        let limited = env.send("limited", repeat("loop", ENDLESS, &["sink"])).await?;
        env.await_direct_steps().await?;
        env.forebay(&format!("{set_sink} rate_limit=1/h")).await?;
        let (limited_at, _) = env.stalled(&limited, "rate limit").await?;

        // While the loop awaits one destination, other messages open the circuit of its next one.
        let latch = env.hold("/api/loop/6/ok");
        let event = env.send("k", repeat("loop", 10, &["api", "api1"])).await?;
        env.await_requests("/api/loop/6/ok", 1).await?;
        env.answer("/api1", Reply::Status(StatusCode::SERVICE_UNAVAILABLE));
        let messages = vec![json!({"destination": "api1", "body": 1}); 30];
        env.harness.admin().post("/api/v1/messages?tenant=demo", json!({"messages": messages})).await?;
        let open_until = async || {
            let lanes = env.harness.admin().get("/api/v1/lanes?destination=api1").await?;
            Ok(serde_json::from_value::<Option<Timestamp>>(lanes["items"][0]["circuit_until"].clone())?)
        };
        let open_until = wait::until("the circuit opens", open_until, Option::is_some).await?;
        latch.open();
        assert_eq!(env.stalled(&event, "circuit").await?.0, 7);
        // Later, the step may be a probe.
        let is_early = |sent: &ReceivedRequest| sent.path == "/api1/loop/7/ok" && Some(sent.received_at) < open_until;
        assert!(!env.requests.lock().iter().any(is_early));
        // The first wait was for the reservation of the hour's one request.
        assert!(env.sent("/sink/").0 <= limited_at + 1);
        Ok(())
    }
}

/// The journal has two pages in CI, and at least three here.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn long_loop_syncs_once_per_step_and_recovers_from_a_kill() -> anyhow::Result<()> {
        loop_across_a_kill(size("FOREBAY_LOOP_STEPS", 530)?).await
    }
}
