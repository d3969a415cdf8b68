//! When an API is the bottleneck: the order in which waiting runs and messages reach it, and how many requests the host
//! sends to it at once.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};

use super::*;

impl TestEnv {
    /// Starts hosts whose destination `sink` allows `limit` requests at once. An event selects its class with `class`.
    async fn with_limit(limit: u32, settings: &str) -> anyhow::Result<Self> {
        let mut env = Self::prepare("", "").await?;
        let api = env.api.address;
        let sink = destination("sink", api, &format!("in_flight_messages = {limit}\ndeadline_ms = 300_000"));
        let pack = env.write_default_pack("")?;
        let PackFile { manifest_text, component, .. } = PackFile::parse(&std::fs::read(&pack)?)?;
        let class = "queue_class = { pointer = '/class', values = { bulk = 'bulk' }, otherwise = 'interactive' }";
        std::fs::write(&pack, PackFile::encode(&format!("{manifest_text}\n{class}"), &component)?)?;
        let host = &mut env.harness.deployment.host;
        let tenants = format!("tenants = ['{TENANT}']\n");
        std::fs::write(
            &host.config,
            [&tenants, LOOPBACK_ALLOWED, &destination("api", api, ""), &sink, settings].concat(),
        )?;
        host.packs = vec![pack];
        Residency::Always.apply(host);
        env.start_hosts().await?;
        Ok(env)
    }

    /// Starts `runs` runs, and waits until each of them awaits a step.
    async fn start_backlog(&self, class: &str, runs: usize, ops: &Value) -> anyhow::Result<()> {
        let send = |key: usize| self.send_to(TENANT, json!({"key": key.to_string(), "class": class, "ops": ops}));
        stream::iter(0..runs).map(send).buffer_unordered(32).try_collect::<Vec<_>>().await?;
        self.await_runs("waiting", runs).await
    }

    /// Waits for as long as more runs come to have `status`.
    async fn await_runs(&self, status: &str, runs: usize) -> anyhow::Result<()> {
        let count = async || Ok(crate::support::admin::count(&self.harness.admin().stats().await?, "runs", status));
        let mut seen = 0;
        while seen < runs as u64 {
            seen = wait::until(status, count, |count| *count > seen).await?;
        }
        Ok(())
    }

    /// Waits until the lane `name` satisfies `condition`.
    async fn await_lane(&self, name: &str, condition: impl Fn(&Value) -> bool) -> anyhow::Result<()> {
        let has_lane = |lanes: &Vec<Value>| lanes.iter().any(|lane| lane["lane"] == name && condition(lane));
        wait::until(name, async || self.lanes().await, has_lane).await.map(drop)
    }

    /// Waits for a request to `path`, and returns the number of those to `sink` that preceded it.
    async fn requests_before(&self, path: &str) -> anyhow::Result<usize> {
        let has_arrived = async || Ok(self.requests.lock().iter().any(|request| request.path == path));
        wait::until(path, has_arrived, |has_arrived| *has_arrived).await?;
        let requests = self.requests.lock();
        let earlier = requests.iter().take_while(|request| request.path != path);
        Ok(earlier.filter(|request| request.path.starts_with("/sink/")).count())
    }
}

/// Queue classes also apply to outbound requests. The unordered steps and messages of bulk runs have their own
/// Destination Lane, beside the lane of other unordered work.
#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn interactive_run_passes_a_bulk_backlog_at_its_own_api_and_at_another() -> anyhow::Result<()> {
    const LIMIT: usize = 2;
    let runs = size("FOREBAY_BULK_RUNS", 300)?;
    let env = TestEnv::with_limit(LIMIT as u32, "").await?;
    let latch = env.hold("/sink/bulk/0/ok");
    env.start_backlog("bulk", runs, &repeat("bulk", 1, &["sink"])).await?;
    env.await_lane("demo/sink#bulk", |lane| lane["pending"] == runs - LIMIT).await?;

    assert_eq!(env.run("other API", repeat("other", 3, &["api"])).await?, ["3"]);
    env.send("same API", repeat("urgent", 1, &["sink"])).await?;
    env.await_lane("demo/sink", |lane| lane["pending"] == 1 && lane["blocked_by"] == "lane_full").await?;
    assert_eq!(env.sent("/sink/").0, LIMIT, "a configured limit covers both lanes");
    latch.open();
    // It gets the first free permit, but the request with the second can reach the API earlier.
    let waited_for = env.requests_before("/sink/urgent/0/ok").await? - LIMIT;
    assert!(waited_for <= 2 * LIMIT, "{waited_for} requests");
    Ok(())
}

/// A long run cannot keep a new run or a message out of an unordered lane. Such a lane serves steps by the seniority of
/// their runs, and other messages by their due time. A message or a new run's first step therefore waits for each run
/// ahead of it at most until that run loses its seniority.
#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn new_run_and_message_get_in_within_one_turn_of_each_long_run() -> anyhow::Result<()> {
    const LONG_RUNS: usize = 3;
    // The third turn of a run has the steps 32 to 47.
    let (held_step, turn_end) = (35, 48);
    let env = TestEnv::with_limit(LONG_RUNS as u32, "").await?;
    let held = format!("/sink/long/{held_step}/ok");
    let latch = env.hold(&held);
    for key in 0..LONG_RUNS {
        env.send(&key.to_string(), repeat("long", 1_000, &["sink"])).await?;
    }
    env.await_requests(&held, LONG_RUNS).await?;

    // A run that begins its next turn keeps its permit, so the newcomers get none unless they go first.
    let _next_turn = env.hold(&format!("/sink/long/{turn_end}/ok"));
    env.send("new", repeat("new", 1, &["sink"])).await?;
    env.await_lane("demo/sink", |lane| lane["pending"] == 1).await?;
    let message = json!({"messages": [{"destination": "sink", "body": 1}]});
    env.harness.admin().post("/api/v1/messages?tenant=demo", message).await?;
    env.await_lane("demo/sink", |lane| lane["pending"] == 2).await?;
    latch.open();
    for path in ["/sink/new/0/ok", "/sink"] {
        // The requests with the other permits can reach the API earlier.
        assert!(env.requests_before(path).await? <= LONG_RUNS * (turn_end + 1), "{path}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn limit_follows_the_api_and_says_why() -> anyhow::Result<()> {
    let env = TestEnv::with_defaults("").await?;
    let send = async |destination: &str| {
        let messages = vec![json!({"destination": destination, "body": 1}); 100];
        env.harness.admin().post("/api/v1/messages?tenant=demo", json!({"messages": messages})).await
    };
    env.answer("/api", Reply::Delayed(Duration::from_millis(500)));
    env.answer("/api1", Reply::Status(StatusCode::SERVICE_UNAVAILABLE));
    env.forebay("lane set api paused").await?;
    for _ in 0..10 {
        send("api").await?;
    }
    env.forebay("lane set api open").await?;
    env.await_lane("demo/api", |lane| {
        lane["in_flight_messages"].as_u64() > Some(64) && lane["limit_reason"] == "raised"
    })
    .await?;

    send("api1").await?;
    env.await_lane("demo/api1", |lane| lane["limit"].as_u64() < Some(64) && lane["limit_reason"] == "overload").await?;
    let shown = env.forebay("lane show demo/api1").await?;
    assert!(shown.contains("lowered because the destination refused requests"), "{shown}");
    Ok(())
}

/// An API that has just answered many writes gets more than the initial limit before it answers any of the next burst.
#[tokio::test(flavor = "multi_thread")]
async fn limit_grows_by_the_clock_once_the_api_has_a_record() -> anyhow::Result<()> {
    const WRITES: usize = 200;
    let env = TestEnv::with_api_settings("deadline_ms = 300_000", "").await?;
    let burst = async |name: &str| {
        let call = |index| json!({"method": "POST", "path": format!("/{name}/{index}/ok")});
        let calls = Vec::from_iter((0..WRITES).map(call));
        env.send_to(TENANT, json!({"key": name, "ops": [{"join": calls}]})).await
    };
    burst("quick").await?;
    env.await_runs("succeeded", 1).await?;
    env.await_lane("demo/api", |lane| lane["limit"] == 64 && lane["in_flight_messages"] == 0).await?;

    let latch = env.hold("/api/slow/");
    burst("slow").await?;
    env.await_requests("/api/slow/", WRITES).await?;
    latch.open();
    env.await_runs("succeeded", 2).await?;
    assert_eq!(env.sent("/api/slow/"), (WRITES, WRITES));
    Ok(())
}

/// The timeline's unit tests check the order of turns, from which this follows.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn run_behind_a_backlog_is_replayed_at_most_once() -> anyhow::Result<()> {
        let runs = size("FOREBAY_BACKLOG_RUNS", 300)?;
        let env = TestEnv::with_limit(8, "[memory]\nresident_mib = 32").await?;
        let latch = env.hold("/sink/loop/0/ok");
        env.start_backlog("interactive", runs, &repeat("loop", 5, &["sink"])).await?;
        latch.open();
        env.await_runs("succeeded", runs).await?;
        let replays = env.resumptions("scripted", "replay").await?;
        assert!(replays <= runs as f64, "{replays} replays");
        assert_eq!(env.sent("/sink/").0, 5 * runs);
        Ok(())
    }
}
