//! Limits, quotas, gates and holds apply to every step, whether its run sends it at once (a *direct* step) or queues it
//! as a message. Each test has one host on SQLite, and two on a database server.
//!
//! `backlogs` tests the order within a lane, and `slots` the limits on executing guests.

use super::*;

/// Returns `count` requests to `/DESTINATION/NAME/INDEX/ok`.
fn calls(destination: &str, name: &str, count: usize) -> Vec<Value> {
    (0..count).map(|index| json!({"to": destination, "path": format!("/{name}/{index}/ok")})).collect()
}

/// Waits until `host` has `count` requests of the tenant in flight, and keeps further ones back for `reason`.
async fn await_in_flight(host: &Harness, count: u64, reason: &str) -> anyhow::Result<()> {
    let is_reached = |lanes: &Vec<Value>| {
        total(lanes, "in_flight_messages") == count && lanes.iter().any(|lane| lane["blocked_by"] == reason)
    };
    wait::until(reason, async || lanes_of(host).await, is_reached).await.map(drop)
}

impl TestEnv {
    async fn with_hosts(api_settings: &str, settings: &[(&'static str, &str)]) -> anyhow::Result<Self> {
        let mut env = Self::prepare_defaults(&format!("deadline_ms = 300_000\n{api_settings}"), "").await?;
        env.set_env(&[("FOREBAY_LOG_LEVEL", "info,guest=info")]);
        env.set_env(settings);
        env.start_hosts().await?;
        Ok(env)
    }

    /// Starts runs until each host has begun one, and returns their events. `ops` gets a name that is unique to the run.
    async fn start_on_each_host(&self, tenant: &str, ops: impl Fn(&str) -> Value) -> anyhow::Result<Vec<String>> {
        let mut events = Vec::new();
        for host in self.hosts() {
            // Either host may claim a new run.
            loop {
                let name = format!("run{}", u64::from_be_bytes(Env::system().id_entropy()[..8].try_into()?));
                let body = json!({"key": name, "ops": [{"log": name}, {"seq": ops(&name)}]});
                let path = format!("/in/{tenant}/ordered");
                let response = forebay_testkit::http::post(host.deployment.host.intake, &path, &body).await?;
                let event = event_ids(&response)?.remove(0);
                self.item(&event, 0, |run| run["step_count"].as_u64() > Some(0)).await?;
                events.push(event);
                if std::fs::read_to_string(&host.deployment.host.log)?.contains(&name) {
                    break;
                }
            }
        }
        Ok(events)
    }

    /// Waits until `count` steps are queued, in lanes that all satisfy `condition`.
    async fn await_queued(&self, count: usize, condition: impl Fn(&Value) -> bool) -> anyhow::Result<()> {
        let are_queued = |lanes: &Vec<Value>| {
            total(lanes, "pending") == count as u64 && lanes.iter().all(|lane| lane["pending"] == 0 || condition(lane))
        };
        wait::until("the steps are queued", async || self.lanes().await, are_queued).await.map(drop)
    }
}

#[apply(crate::flows::one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn request_that_was_sent_is_known_after_a_crash() -> anyhow::Result<()> {
    let mut env = TestEnv::with_hosts("", &[]).await?;
    // With two hosts, one of the destinations is away from its home shard.
    let once = |to: &str| json!({"to": to, "path": "/hang", "report_uncertain": true});
    let events = env.start_on_each_host(TENANT, |_| json!([call("/a"), {"join": [once("api"), once("api1")]}])).await?;
    env.await_requests("/api/hang", events.len()).await?;
    env.await_requests("/api1/hang", events.len()).await?;
    if let Some(peer) = &mut env.peer {
        peer.kill().await?;
    }
    env.crash().await?;
    for event in &events {
        assert_eq!(env.results(event).await?, ["200 a", "error uncertain", "error uncertain"]);
    }
    assert_eq!(env.sent("/").0, 3 * events.len());
    Ok(())
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn configured_limit_on_messages_covers_all_hosts() -> anyhow::Result<()> {
    let env = TestEnv::with_hosts("in_flight_messages = 3", &[]).await?;
    let latch = env.hold("/api/");
    let events = env.start_on_each_host(TENANT, |name| json!([{"join": calls("api", name, 5)}])).await?;
    env.await_queued(5 * events.len() - 3, |lane| lane["blocked_by"] == "lane_full").await?;
    env.await_requests("/api/", 3).await?;
    assert_eq!(env.sent("/").0, 3);
    latch.open();
    env.await_requests("/api/", 5 * events.len()).await
}

/// A configured in-flight limit keeps the lane on its home shard, and steps that were queued elsewhere before the limit
/// was set return to that shard.
#[apply(only_server_in_ci)]
#[tokio::test(flavor = "multi_thread")]
async fn new_limit_covers_the_steps_that_all_hosts_have_queued() -> anyhow::Result<()> {
    let env = TestEnv::with_hosts("", &[]).await?;
    for host in env.hosts() {
        // A host applies its own change at once.
        let admin = format!("--admin http://{}", host.deployment.host.admin);
        env.forebay(&format!("destination set sink url=http://{}/sink deadline_ms=300000 {admin}", env.api.address))
            .await?;
    }
    // Each host sends 64 of these, and queues the rest.
    let first = env.hold("/sink/");
    let events = env.start_on_each_host(TENANT, |name| json!([{"join": calls("sink", name, 74)}])).await?;
    let (steps, sent) = (74 * events.len(), 64 * env.hosts().count());
    env.await_requests("/sink/", sent).await?;
    env.forebay("destination set sink in_flight_messages=3").await?;
    env.await_queued(steps - sent, |lane| lane["limit"] == 3).await?;

    let rest = env.hold("/sink/");
    first.open();
    let is_limited = |lanes: &Vec<Value>| {
        (total(lanes, "in_flight_messages"), total(lanes, "pending")) == (3, (steps - sent - 3) as u64)
    };
    wait::until("three requests are in flight", async || env.lanes().await, is_limited).await?;
    env.await_requests("/sink/", sent + 3).await?;
    assert_eq!(env.sent("/").0, sent + 3);
    rest.open();
    for event in &events {
        assert_eq!(env.results(event).await?.len(), 74);
    }
    assert_eq!(env.sent("/"), (steps, steps));
    Ok(())
}

#[apply(only_server_in_ci)]
#[tokio::test(flavor = "multi_thread")]
async fn configured_limit_on_bytes_covers_all_hosts() -> anyhow::Result<()> {
    let env = TestEnv::with_hosts("in_flight_mib = 1", &[]).await?;
    let upload = json!({"method": "POST", "path": "/hang", "body": "x".repeat(200_000)});
    let mut steps = 0;
    for _ in 0..2 {
        let ops = |_: &str| json!([{"repeat": {"times": 4, "width": 4, "op": upload}}]);
        steps += 4 * env.start_on_each_host(TENANT, ops).await?.len();
    }
    env.await_queued(steps - 5, |lane| lane["blocked_by"] == "lane_full").await?;
    env.await_requests("/api/", 5).await?;
    assert_eq!(env.sent("/").0, 5);
    Ok(())
}

#[apply(crate::flows::one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn unsent_steps_wait_while_the_quota_holds_their_run() -> anyhow::Result<()> {
    let env = TestEnv::with_hosts("", &[]).await?;
    env.forebay("lane set api paused").await?;
    let event = env.send("route", json!([{"join": calls("api", "route", 3)}])).await?;
    let timer = crate::flows::timer("t", 1, &json!([{"join": calls("api", "timer", 3)}]));
    env.send("timer", json!([timer])).await?;
    env.await_queued(6, |lane| lane["gate"] == "paused").await?;
    env.send_messages(TENANT, 1, json!({"destination": "api"})).await?;

    // The highest level takes more rows than a test should store.
    let host = &env.harness.deployment.host;
    let url = match host.env.iter().rfind(|(name, _)| *name == "FOREBAY_DATABASE_URL") {
        Some((_, url)) => url.clone(),
        None => format!("sqlite://{}", host.data.join("forebay.sqlite").display()),
    };
    forebay_testkit::database::execute(&url, "UPDATE usage_counter SET stored_rows = 200000").unwrap();
    env.forebay("tenant set demo --quota-rows 1").await?;
    env.await_sum("forebay_tenant_quotas", "runaway", env.hosts().count().try_into()?).await?;
    env.forebay("lane set api open").await?;
    // Neither the message behind the steps nor another tenant waits for them.
    env.await_requests("/api", 1).await?;
    let other = env.send_to("other", json!({"key": "k", "ops": repeat("other", 5, &["api1"])})).await?;
    assert_eq!(env.results(&other).await?, ["5"]);
    assert_eq!(env.sent("/api/route").0 + env.sent("/api/timer").0, 0);
    env.stalled(&event, "quota").await?;

    // At twice the quota, only the timer's run is held.
    forebay_testkit::database::execute(&url, "UPDATE usage_counter SET stored_rows = 100").unwrap();
    env.forebay("tenant set demo --quota-rows 2").await?;
    assert_eq!(env.results(&event).await?.len(), 3);
    assert_eq!(env.sent("/api/timer").0, 0);
    env.forebay("tenant set demo --default-quota").await?;
    env.await_requests("/api/timer", 3).await
}

#[apply(crate::flows::one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn rate_limit_covers_all_hosts() -> anyhow::Result<()> {
    let env = TestEnv::with_hosts("rate_limit = '3/h'", &[]).await?;
    let events = env.start_on_each_host(TENANT, |name| repeat(name, ENDLESS, &["api"])).await?;
    env.await_queued(events.len(), |lane| lane["throttled_until"].is_string()).await?;
    assert!(env.sent("/").0 <= 3, "{:?}", env.sent("/"));
    Ok(())
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn failing_steps_open_the_circuit_of_each_host() -> anyhow::Result<()> {
    let env = TestEnv::with_hosts("", &[]).await?;
    env.answer("/api/", Reply::Status(StatusCode::INTERNAL_SERVER_ERROR));
    env.start_on_each_host(TENANT, |name| json!([{"join": calls("api", name, 100)}])).await?;
    for host in env.hosts() {
        await_in_flight(host, 0, "circuit_open").await?;
    }
    Ok(())
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn gate_and_hold_stop_the_loops_of_all_hosts() -> anyhow::Result<()> {
    let env = TestEnv::with_hosts("", &[]).await?;
    let events = env.start_on_each_host(TENANT, |name| repeat(name, ENDLESS, &["api"])).await?;
    env.forebay("lane set api paused").await?;
    env.await_queued(events.len(), |lane| lane["gate"] == "paused").await?;
    env.forebay("lane set api open").await?;

    env.await_direct_steps().await?;
    env.forebay("tenant set demo --state disabled").await?;
    // Either a run is held after a response, or its next step is.
    let stopped = async || {
        let mut stopped = 0;
        for event in &events {
            stopped += u64::from(env.harness.admin().event(event).await?["runs"][0]["queued_for"] == "hold");
        }
        let mut lanes = env.lanes().await?;
        lanes.retain(|lane| lane["blocked_by"] == "lane_paused");
        Ok(stopped + total(&lanes, "pending"))
    };
    wait::until("every loop has stopped", stopped, |stopped| *stopped == events.len() as u64).await?;
    let sent = env.sent("/api/").0;
    for event in env.start_on_each_host("other", |name| repeat(name, 5, &["api1"])).await? {
        assert_eq!(env.results(&event).await?, ["5"]);
    }
    assert_eq!(env.sent("/api/"), (sent, sent));
    Ok(())
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn tenant_with_a_slow_api_holds_its_weighted_share_of_each_host() -> anyhow::Result<()> {
    // Each request has a connection, and memory for its response. A tenant may hold three times what remains free,
    // multiplied by its weight.
    for (weight, share) in [(1, 12), (5, 15)] {
        let env = TestEnv::with_hosts("", &[("FOREBAY_PUBLISH_IN_FLIGHT_MAX", "16")]).await?;
        // A host applies its own change at once.
        for host in env.hosts() {
            env.forebay(&format!("tenant set demo --weight {weight} --admin http://{}", host.deployment.host.admin))
                .await?;
        }
        let _latches = [env.hold("/api/slow/"), env.hold("/api1/slow/")];
        let slow = [calls("api", "slow", 10), calls("api1", "slow", 10)].concat();
        env.start_on_each_host(TENANT, |_| json!([{"join": slow}])).await?;
        for host in env.hosts() {
            await_in_flight(host, share, "capacity").await?;
        }
        for event in env.start_on_each_host("other", |name| repeat(name, 5, &["api"])).await? {
            assert_eq!(env.results(&event).await?, ["5"]);
        }
        let sent = env.sent("/api/slow/").0 + env.sent("/api1/slow/").0;
        assert_eq!(sent as u64, share * env.hosts().count() as u64);
    }
    Ok(())
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn ordered_lane_keeps_its_order_beside_steps() -> anyhow::Result<()> {
    const MESSAGES: usize = 20;
    let env = TestEnv::with_hosts("ordering = 'exact'", &[]).await?;
    env.start_on_each_host(TENANT, |name| repeat(name, ENDLESS, &["api"])).await?;
    let hosts = Vec::from_iter(env.hosts());
    for number in 0..MESSAGES {
        let message = json!({"destination": "api", "ordering_key": "k", "body": number});
        hosts[number % hosts.len()]
            .admin()
            .post("/api/v1/messages?tenant=demo", json!({"messages": [message]}))
            .await?;
    }
    let received = async || {
        let requests = env.requests.lock();
        let messages = requests.iter().filter(|request| request.path == "/api");
        messages.map(|message| Ok(serde_json::from_slice(&message.body)?)).collect::<anyhow::Result<Vec<usize>>>()
    };
    let received = wait::until("all messages arrive", received, |received| received.len() >= MESSAGES).await?;
    assert_eq!(received, Vec::from_iter(0..MESSAGES));
    Ok(())
}

mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn thousands_of_large_responses_are_not_stored_past_a_quota() -> anyhow::Result<()> {
        // Hosts read the usage once a second, so it depends on the machine how many responses arrive meanwhile.
        let (sent, storage) = fetch_until_stopped("").await?;
        assert!(sent < 1_000, "{sent}: {storage}");
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn responses_at_a_steady_rate_pass_a_quota_by_a_few_seconds_at_most() -> anyhow::Result<()> {
        let (sent, storage) = fetch_until_stopped("rate_limit = '25/s'").await?;
        // The runs are held from 256 MiB on. The rest allows for the responses of a few more seconds.
        assert!(sent <= 400 && storage["bytes"].as_u64().is_some_and(|bytes| bytes <= 400 << 20), "{sent}: {storage}");
        Ok(())
    }

    /// Has two runs request 1,000 responses of 1 MB each under a quota of 10 MiB. Returns how many were sent before the
    /// runs stopped, and the tenant's storage then.
    async fn fetch_until_stopped(destination_keys: &str) -> anyhow::Result<(usize, serde_json::Value)> {
        let env = TestEnv::with_hosts(destination_keys, &[]).await?;
        let body = vec![b'x'; 1_000_000].into();
        env.answer("/api/", Reply::Custom { status: StatusCode::OK, headers: Default::default(), body });
        env.forebay("tenant set demo --quota-mib 10").await?;
        env.forebay("lane set api paused").await?;
        let mut events = Vec::new();
        for name in ["first", "second"] {
            events.push(env.send(name, json!([{"join": calls("api", name, 1_000)}])).await?);
        }
        env.await_queued(2_000, |lane| lane["gate"] == "paused").await?;
        env.forebay("lane set api open").await?;

        let admin = env.harness.admin();
        let has_stopped = async || {
            let mut running = 0;
            for event in &events {
                running += usize::from(admin.event(event).await?["runs"][0]["status"] != "failed");
            }
            let storage = admin.get("/api/v1/tenants/demo").await?["storage"].take();
            let is_held = storage["level"] == "runaway" && total(&env.lanes().await?, "in_flight_messages") == 0;
            Ok((running == 0 || is_held, storage))
        };
        let patience = std::time::Duration::from_secs(200);
        let (_, storage) = wait::within(patience, "the runs stop", has_stopped, |(stopped, _)| *stopped).await?;
        let (sent, _) = env.sent("/api/");
        Ok((sent, storage))
    }
}
