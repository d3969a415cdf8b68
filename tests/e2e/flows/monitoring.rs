//! Checks the values of the metrics and status reports that the specifications name, in scenarios for which the right
//! values are known.
//!
//! A duration is compared only with bounds that the scenario guarantees on a machine of any speed.

use forebay_platform::env::{self, Env};
use forebay_testkit::local_servers;
use forebay_testkit::residency::Residency;
use rustix::process::Signal;

use super::*;
use crate::operations::doctor::{await_finding, doctor, finding};
use crate::support::browser::Browser;
use crate::support::harness::edit_config;

const DUE: &str = "forebay_timeline_due_not_admitted";
const PENDING: &str = "forebay_timeline_lane_pending";
const HOUR_MS: u64 = 3_600_000;

impl TestEnv {
    async fn await_paused_lane(&self) -> anyhow::Result<()> {
        let is_paused = async || {
            for host in self.hosts() {
                if host.admin().get("/api/v1/lanes").await?["items"][0]["blocked_by"] == "lane_paused" {
                    return Ok(true);
                }
            }
            Ok(false)
        };
        wait::until("the lane's owner has paused it", is_paused, |is_paused| *is_paused).await.map(drop)
    }

    pub(super) async fn await_at_least(&self, name: &str, labels: &str, least: f64) -> anyhow::Result<f64> {
        wait::until(name, async || self.sum(name, labels).await, |sum| *sum >= least).await
    }
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn due_messages_are_counted_by_reason_without_future_ones() -> anyhow::Result<()> {
    let mut env = TestEnv::prepare("", "ordering = 'exact'\nin_flight_messages = 2").await?;
    env.start_hosts().await?;
    env.forebay("lane set sink paused").await?;
    // Another host learns of the gate only when it next polls.
    env.send_messages(TENANT, 1, json!({"destination": "sink", "delay_ms": HOUR_MS})).await?;
    env.await_paused_lane().await?;
    let _latch = env.hold("/api");
    let lanes = [
        (json!({"destination": "sink"}), "lane_paused", 7),
        (json!({"destination": "api"}), "lane_full", 5),
        (json!({"destination": "api", "ordering_key": "k"}), "ordering_head", 6),
    ];
    for (mut message, reason, waiting) in lanes {
        env.send_messages(TENANT, 7, message.clone()).await?;
        message["delay_ms"] = HOUR_MS.into();
        env.send_messages(TENANT, 50, message).await?;
        env.await_sum(DUE, reason, waiting).await?;
    }
    env.await_sum(PENDING, "", 1 + 3 * 57 - 3).await?;
    assert_eq!(env.sum(DUE, "").await?, 18.0);
    // A queued step counts like a message.
    env.send("k", json!([call_sink()])).await?;
    env.await_sum(DUE, "lane_paused", 8).await?;
    // The index has every message, so this is the destination's lag and not the source's.
    env.await_at_least("forebay_timeline_lane_lag_seconds", "sink", 1.0).await?;
    env.await_sum("forebay_timeline_applied_lag", "", 0).await
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn ages_of_retries_and_uncertainty_last_from_the_first_attempt_to_the_end() -> anyhow::Result<()> {
    let mut env = TestEnv::prepare("", "").await?;
    env.start_hosts().await?;
    let admin = env.harness.admin();
    let age = async |name| admin.metric(&format!("forebay_oldest_{name}_seconds")).await?.context("no such metric");
    let failure = Reply::Status(StatusCode::INTERNAL_SERVER_ERROR);
    for (reply, is_step) in [(Reply::Hangup, false), (Reply::Hangup, true), (failure, true)] {
        let (sink, began_at) = (&env.harness.sink, Env::system().now());
        let earlier = sink.received().len();
        sink.set_reply(reply.clone());
        if is_step {
            env.send(&earlier.to_string(), json!([{"call": {"to": "sink", "attempts": 1_000}}])).await?;
        } else {
            env.send_messages(TENANT, 1, json!({"destination": "sink"})).await?;
        }
        let attempts =
            wait::until("four attempts", async || Ok(sink.received()), |all| all.len() >= earlier + 4).await?;
        let least = attempts[earlier + 3].received_at.since(attempts[earlier + 1].received_at).as_secs_f64();
        let [uncertain, retry] = [age("uncertain").await?, age("retry").await.unwrap_or_default()];
        let possible = least / 2.0..=Env::system().now().since(began_at).as_secs_f64() + 0.1;
        assert!(if reply == Reply::Hangup { possible.contains(&uncertain) } else { uncertain == 0.0 }, "{uncertain}");
        assert!(possible.contains(&retry), "{retry} is not in {possible:?}");
        sink.set_reply(Reply::OK);
        env.harness.settle().await?;
        assert_eq!([age("uncertain").await?, age("retry").await?], [0.0; 2]);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn worst_lanes_of_runtime_tenants_have_a_bounded_number_of_series() -> anyhow::Result<()> {
    const TENANTS: u32 = 70;
    let env = TestEnv::start_with("", "[store]\nshards = 1").await?;
    let admin = env.harness.admin();
    env.forebay("lane set sink paused").await?;
    for number in 1..=TENANTS {
        env.api("PATCH", &format!("tenants/t{number}"), json!({})).await?;
        let count = if number == TENANTS { 70 } else { 1 };
        env.send_messages(&format!("t{number}"), count, json!({"destination": "sink"})).await?;
    }
    env.await_sum(PENDING, "", TENANTS - 1 + 70).await?;
    assert_eq!(admin.series(PENDING, r#"tenant="t70""#).await?, [70.0]);
    assert_eq!(admin.series(PENDING, "").await?.len(), 64 + 1);
    let bytes = admin.get("/api/v1/lanes?tenant=t70").await?["items"][0]["pending_bytes"].take();
    assert_eq!(bytes, env.sum("forebay_timeline_lane_pending_bytes", "t70").await?);

    env.forebay("lane set sink open").await?;
    wait::until("no series is left", async || admin.series(PENDING, "").await, Vec::is_empty).await?;
    // A direct step is never queued.
    let _latch = env.hold("/api/held");
    env.send_to("t1", json!({"key": "k", "ops": [{"call": {"method": "POST", "path": "/held", "body": "12345"}}]}))
        .await?;
    env.await_sum("forebay_timeline_lane_in_flight", r#"tenant="t1",destination="api""#, 1).await?;
    env.await_sum("forebay_timeline_lane_in_flight_bytes", "t1", 5).await
}

#[tokio::test(flavor = "multi_thread")]
async fn open_gap_is_visible_and_every_claim_is_a_sample() -> anyhow::Result<()> {
    const GAPS: &str = "forebay_timeline_service_gap_seconds";
    const OPEN_GAP: &str = "forebay_timeline_open_gap_seconds";
    let mut env = TestEnv::prepare("", "ordering = 'exact'\ndeadline_ms = 300_000").await?;
    env.set_env(&[("FOREBAY_PUBLISH_IN_FLIGHT_MAX", "4")]);
    env.harness.restart().await?;
    env.run("direct", json!([call("/a"), call("/b")])).await?;
    assert_eq!(env.sum(&format!("{GAPS}_count"), "").await?, 2.0);

    // Three keys hang with the tenant's share of the permits, so the fourth gets no service.
    let latch = env.hold("/api");
    for key in ["a", "b", "c", "d"] {
        env.send_messages(TENANT, 1, json!({"destination": "api", "ordering_key": key})).await?;
    }
    let gap = env.await_at_least(OPEN_GAP, "", 3.0).await?;
    assert_eq!(env.sum(DUE, "capacity").await?, 1.0);
    latch.open();
    env.await_sum(OPEN_GAP, "", 0).await?;
    assert_eq!(env.sum(&format!("{GAPS}_count"), "").await?, 6.0);
    assert!(env.sum(&format!("{GAPS}_sum"), "").await? >= gap);
    assert_eq!(env.sum("forebay_timeline_discovery_seconds_count", "").await?, 4.0);
    // That lane waited for its own destination, which no bound covers.
    let evidence = env.harness.admin().get("/api/v1/shards?gap_hours=1").await?;
    assert!(evidence["gaps"]["items"][0]["gap_max_ms"].as_f64().context("no window")? < gap * 1e3, "{evidence}");
    Ok(())
}

/// Starts a host, and freezes it for longer than its bound on discovery.
async fn start_with_breach() -> anyhow::Result<TestEnv> {
    let mut env = TestEnv::prepare("", "ordering = 'exact'").await?;
    env.set_env(&[("FOREBAY_ENVELOPE_DISCOVERY_MS", "500"), ("FOREBAY_ENVELOPE_CORES", "1")]);
    if Backend::current() != Backend::Sqlite {
        env.set_env(&[("FOREBAY_DATABASE_URL", &create_database_url()), ("FOREBAY_STORE_SHARDS", "2")]);
    }
    env.set_env(&[("FOREBAY_TIMELINE_LEASE_SECONDS", "60")]);
    env.harness.restart().await?;
    // One of these lanes becomes ready every 200 ms, and so also while the host is frozen.
    let messages = Vec::from_iter((0..300).map(
        |number| json!({"destination": "api", "ordering_key": number.to_string(), "delay_ms": 200 * number, "body": 1}),
    ));
    env.harness.admin().post("/api/v1/messages?tenant=demo", json!({"messages": messages})).await?;
    env.await_requests("/api", 2).await?;
    env.harness.host()?.signal(Signal::STOP)?;
    env::sleep(Duration::from_millis(1_500)).await;
    env.harness.host()?.signal(Signal::CONT)?;
    Ok(env)
}

/// Returns `certify` with a small load, whose bound on the service gap is at least 1,800 ms.
pub(super) fn certify(discovery_ms: &str, service_gap_ms: &str) -> Command {
    let mut command = Command::new(paths::binary());
    let envelope = [
        ("LANES", "20"),
        ("TENANTS", "6"),
        ("MESSAGES_PER_SECOND", "5"),
        ("STEPS_PER_SECOND", "2"),
        ("KIB_PER_SECOND", "6"),
        ("LANES_PER_TENANT", "6"),
        ("PERMITS_PER_TENANT", "2"),
        ("DISCOVERY_MS", discovery_ms),
        ("SERVICE_GAP_MS", service_gap_ms),
    ];
    for (key, value) in envelope {
        command.env(format!("FOREBAY_ENVELOPE_{key}"), value);
    }
    command.env("FOREBAY_STORE_SHARDS", "2").args(["certify", "--seconds", "6"]).kill_on_drop(true);
    command
}

/// Every host reports a breach as a finding and a metric, and says whether the load was within the envelope.
#[apply(only_server_in_ci)]
#[tokio::test(flavor = "multi_thread")]
async fn breach_is_reported_with_the_load_and_outlasts_a_restart() -> anyhow::Result<()> {
    let mut env = start_with_breach().await?;
    await_finding(&env.harness, "envelope", "the bound is 500 ms. The load was within the envelope").await?;
    assert!(env.sum("forebay_timeline_breaches", "within").await? >= 1.0);
    assert!(env.forebay("lane show --gaps").await?.contains("breached  within the envelope"));

    env.harness.stop().await?;
    env.set_env(&[("FOREBAY_ENVELOPE_CORES", "1024")]);
    env.harness.restart().await?;
    env.await_at_least("forebay_timeline_breaches", "beyond", 1.0).await?;
    let url = format!("http://{}", env.harness.deployment.host.admin);
    let (_, report) = doctor(&env.harness, &["--admin", &url]).await?;
    assert!(finding(&report, "envelope").contains("of 1024 cores"), "{report}");

    // `certify` must not join the database of this host.
    if Backend::current() != Backend::Sqlite {
        let mut variables = env.harness.deployment.host.env.iter();
        let (_, database) = variables.find(|(name, _)| *name == "FOREBAY_DATABASE_URL").context("no database")?;
        let refused = certify("60000", "60000").args(["--empty-database", database.as_str()]).output().await?;
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
        assert!(String::from_utf8_lossy(&refused.stderr).contains("has tables"), "{refused:?}");
    }
    Ok(())
}

/// `make campaign NAME=envelope` certifies the real envelope, on a release build.
#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn certify_reaches_the_worst_case_and_leaves_a_used_database_alone() -> anyhow::Result<()> {
    let url = (Backend::current() != Backend::Sqlite).then(|| Backend::current().create_database());
    let database = Vec::from_iter(url.iter().flat_map(|url| ["--empty-database", url]));
    let passed = certify("60000", "60000").args(&database).output().await?;
    assert!(passed.status.success(), "{passed:?}");
    // Six keys take turns with two permits, so each waits for two responses of 250 ms, or for one if it has just begun.
    let table = String::from_utf8(passed.stdout)?;
    let figure =
        |name: &str| table.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok());
    assert_eq!(figure("permits_per_tenant"), Some(2), "{table}");
    assert!(figure("service_gap_ms") >= Some(250) && figure("receiver_gap_ms") >= Some(250_u64), "{table}");
    if url.is_some() {
        let refused = certify("60000", "60000").args(&database).output().await?;
        assert!(refused.status.code() == Some(2) && String::from_utf8(refused.stderr)?.contains("has tables"));
    }
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn any_host_says_which_other_lacks_a_destination_or_is_full() -> anyhow::Result<()> {
    let mut env = TestEnv::prepare("", "partitions = 2\nin_flight_initial = 4\ndeadline_ms = 300_000").await?;
    env.start_hosts().await?;
    let _latch = env.hold("/api");
    // The second host has read the file already.
    env.harness.stop().await?;
    edit_config(&env.harness, |text| text + "\n" + &destination("extra", env.api.address, "partitions = 2"))?;
    env.harness.restart().await?;
    await_one_active_shard(&env.harness).await?;
    let admin = env.harness.admin();
    let shards: Vec<Value> = serde_json::from_value(admin.get("/api/v1/shards").await?["items"].take())?;
    let remote = shards.iter().find(|shard| shard["local"].is_null()).context("no remote shard")?;
    for (destination, reason) in [("extra", "capability"), ("api", "lane_full")] {
        let why = async |id: &str| Ok(admin.get(&format!("/api/v1/messages/{id}?why=true")).await?["diagnosis"].take());
        let mut last_remote = String::new();
        for id in env.send_messages(TENANT, 40, json!({"destination": destination})).await? {
            if why(&id).await?["shard"] == remote["shard"] {
                last_remote = id;
            }
        }
        let diagnosis = wait::until(reason, async || why(&last_remote).await, |why| why["reason"] == reason).await?;
        assert!(diagnosis.to_string().contains(remote["owner"].as_str().context("no owner")?), "{diagnosis}");
    }
    Ok(())
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn stage_timing_covers_a_later_segment_on_every_path() -> anyhow::Result<()> {
    for (residency, budget) in [(Residency::Always, false), (Residency::Always, true), (Residency::Never, false)] {
        let mut env = TestEnv::prepare("fuel = 1_000_000_000_000", "").await?;
        env.set_env(&[("FOREBAY_INBOUND_STAGE_TIMING", "true"), ("FOREBAY_FLOW_DEADLINE_MS", "700")]);
        env.set_env(&[("FOREBAY_INBOUND_FAILURES_MAX", "1")]);
        env.set_env(budget.then_some(("FOREBAY_INBOUND_MAX_PROCESSING_ROWS", "4")).as_slice());
        residency.apply(&mut env.harness.deployment.host);
        env.start_hosts().await?;
        // The deadline makes the length of the segment known.
        let run = env.finished(&env.send("k", json!([call("/a"), {"compute": u64::MAX}])).await?, 0).await?;
        env.await_sum("forebay_processing_rows", "", 0).await?;
        env.await_at_least("forebay_stage_seconds_sum", r#"stage="run""#, 0.7).await?;
        assert_eq!(env.sum("forebay_stage_seconds_count", "prepare").await?, 1.0);
        assert_eq!(env.sum("forebay_messages_emitted_total", "").await?, 0.0);
        let lines = async || Ok(env.logs()?.concat().matches("stage times").count());
        wait::until("each segment is logged", lines, |lines| *lines >= 2).await?;
        assert_eq!(run["failure"]["class"], "deadline");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn timeout_names_the_limit_that_applied() -> anyhow::Result<()> {
    let mut env = TestEnv::prepare("fuel = 1_000_000_000_000", "").await?;
    env.set_env(&[("FOREBAY_FLOW_DEADLINE_MS", "150")]);
    env.harness.restart().await?;
    for (key, first) in [("first", json!("now")), ("later", call("/a"))] {
        let run = env.finished(&env.send(key, json!([first, {"compute": u64::MAX}])).await?, 0).await?;
        assert!(run["failure"].to_string().contains(" 150 ms"), "{}", run["failure"]);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn admission_limiter_pools_and_channels_report_what_happened() -> anyhow::Result<()> {
    let mut env = TestEnv::prepare("fuel = 1_000_000_000_000\ndeadline_ms = 300_000", "").await?;
    env.set_env(&[("FOREBAY_FLOW_DEADLINE_MS", "300000"), ("FOREBAY_INBOUND_MAX_PROCESSING_ROWS", "2")]);
    env.harness.restart().await?;
    let _latch = env.hold("/api");
    env.send_messages(TENANT, 3, json!({"destination": "api"})).await?;
    env.await_sum("forebay_publish_channels", "", 3).await?;
    env.await_sum("forebay_publish_in_flight", "", 3).await?;
    env.harness.sink.set_reply(Reply::Status(StatusCode::SERVICE_UNAVAILABLE));
    env.send_messages(TENANT, 30, json!({"destination": "sink"})).await?;
    env.await_sum("forebay_timeline_circuits", r#"state="open""#, 1).await?;
    env.await_sum(DUE, "circuit_open", 30).await?;
    env.forebay("lane set sink paused").await?;

    for key in ["a", "b", "c"] {
        env.send(key, json!([{"compute": u64::MAX}])).await?;
    }
    assert!(env.send_to("nobody", json!({})).await.is_err());
    env.await_sum("forebay_intake_responses_total", r#"status="202""#, 3).await?;
    env.await_sum("forebay_intake_responses_total", r#"status="404""#, 1).await?;
    env.await_sum("forebay_processing_rows", "", 2).await?;
    env.await_sum("forebay_queued_runs", "executor", 1).await?;
    env.await_sum("forebay_claimed_rows_total", "", 2).await?;
    env.await_at_least("forebay_claim_decisions_total", r#"decision="deny",reason="budget_exhausted""#, 1.0).await?;
    env.await_sum("forebay_store_pool_connections", "writer", 1).await?;
    for expected in ["max_processing_rows=2", r#"pool="writer" connections=1"#] {
        assert!(env.logs()?.concat().contains(expected), "{expected}");
    }

    // With this budget, only one of its predecessor's two leases can be reclaimed.
    env.set_env(&[("FOREBAY_INBOUND_MAX_PROCESSING_ROWS", "1")]);
    env.crash().await?;
    env.await_sum("forebay_stale_rows", "", 1).await?;
    env.await_sum("forebay_reclaimed_rows_total", "", 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn run_that_is_claimed_during_a_later_segment_counts_once() -> anyhow::Result<()> {
    let mut env = TestEnv::prepare("fuel = 1_000_000_000_000\ndeadline_ms = 300_000", "").await?;
    env.set_env(&[("FOREBAY_FLOW_DEADLINE_MS", "300000")]);
    env.start_hosts().await?;
    env.send("k", json!([call("/a"), {"compute": u64::MAX}])).await?;
    env.await_sum("forebay_claimed_rows_total", "", 2).await?;
    env.await_sum("forebay_runs", "running", 1).await?;
    assert_eq!(env.await_at_least("forebay_processing_rows", "", 1.0).await?, 1.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn held_messages_are_neither_late_again_and_again_nor_retrying() -> anyhow::Result<()> {
    let env =
        TestEnv::start_with("", "[destinations.held]\nurl = 'http://127.0.0.1:1'\nrate_limit = '1/3600s'").await?;
    env.send_messages(TENANT, 2, json!({"destination": "held"})).await?;
    env.await_sum("forebay_publish_attempts_total", "", 1).await?;
    env.await_at_least("forebay_requests_held_total", "rate_limit", 2.0).await?;
    assert_eq!(env.sum("forebay_timeline_lateness_seconds_count", "").await?, 1.0);

    let env = TestEnv::start_with("", "uncertain = 'hold'").await?;
    env.send("k", json!([{"call": {"method": "POST", "path": "/hangup"}}])).await?;
    env.await_at_least("forebay_oldest_uncertain_seconds", "", 0.001).await?;
    assert_eq!(env.sum("forebay_oldest_retry_seconds", "").await?, 0.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn ordered_retry_keeps_its_reason_across_a_restart() -> anyhow::Result<()> {
    let keys = "url = 'http://127.0.0.1:1'\nordering = 'exact'\nretry_initial_ms = 86400000\nretry_max_ms = 86400000";
    let mut env = TestEnv::start_with("", &format!("[destinations.down]\n{keys}")).await?;
    env.send_messages(TENANT, 2, json!({"destination": "down", "ordering_key": "k"})).await?;
    env.await_sum(DUE, "retry_backoff", 1).await?;
    env.crash().await?;
    env.await_sum(DUE, "retry_backoff", 1).await?;
    env.await_sum(DUE, "ordering_head", 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_object_store_holds_only_the_lanes_that_use_it() -> anyhow::Result<()> {
    let latch = Latch::default();
    let headers = HeaderMap::from_iter([(http::header::ETAG, "\"1\"".parse()?)]);
    let stored =
        Reply::After(latch.clone(), Box::new(Reply::Custom { status: StatusCode::OK, headers, body: "".into() }));
    let bucket = Receiver::start(move |request| match &request.body[..] {
        b"file" => stored.clone(),
        _ => Reply::Status(StatusCode::NOT_FOUND),
    });
    let bucket = bucket.await?;
    let objects = format!(
        "[objects]\nlocation = 's3://bucket?endpoint=http://{}'\naccess_key_id = 'a'\nsecret_access_key = 'b'",
        bucket.address
    );
    let env = TestEnv::start_with("", &objects).await?;
    let download = json!([{"call": {"path": "/file", "store": true}}]);
    for number in 0..32 {
        env.send(&number.to_string(), download.clone()).await?;
    }
    env.await_sum("forebay_blob_operations", "", 32).await?;
    let held = env.send("held", download).await?;
    env.await_at_least("forebay_requests_held_total", "object_store", 2.0).await?;
    assert_eq!(env.run("elsewhere", json!([call_sink()])).await?, ["200 "]);
    assert_eq!(env.results(&env.send_to("other", json!({"key": "k", "ops": [call("/a")]})).await?).await?, ["200 a"]);
    assert_eq!(env.count("/file").0, 32);
    latch.open();
    assert_eq!(env.results(&held).await?, ["200 blob 4"]);
    Ok(())
}

/// In CI, the API reports the breach, and other tests open the console's overview.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs browser"]
    async fn console_shows_a_breach() -> anyhow::Result<()> {
        let browser = Browser::start().await?;
        let env = start_with_breach().await?;
        browser.open(&format!("http://{}/console/", env.harness.deployment.host.admin)).await?;
        browser.wait_for_text("The load was within the envelope").await?;
        browser.close().await
    }
}
