//! How a host records service gaps, and whether it reports their load as within the envelope. A gap beyond the bound is
//! a breach.

use std::process::Stdio;

use forebay_testkit::disk::Disk;
use tokio::io::{AsyncBufReadExt, BufReader};

use super::monitoring::certify;
use super::*;
use crate::operations::doctor::await_finding;

const BOUND_MS: u64 = 3_000;

impl TestEnv {
    /// Prepares a host that has the default bound on the service gap, on a machine of any size.
    async fn with_bound(settings: &str) -> anyhow::Result<Self> {
        let mut env = Self::prepare("", settings).await?;
        env.set_env(&[("FOREBAY_ENVELOPE_SERVICE_GAP_MS", &BOUND_MS.to_string()), ("FOREBAY_ENVELOPE_CORES", "1")]);
        env.set_env(&[("FOREBAY_TIMELINE_LEASE_SECONDS", "60")]);
        Ok(env)
    }

    async fn start_on_disk(&mut self) -> anyhow::Result<Disk> {
        let disk = Disk::new(&self.harness.deployment.host.data)?;
        self.harness.deployment.host.env.extend(disk.env());
        self.harness.restart().await?;
        Ok(disk)
    }

    /// Waits until the evidence has a gap beyond the bound for a lane to `destination`.
    async fn await_breach(&self, destination: &str) -> anyhow::Result<()> {
        let windows =
            async || Ok(self.harness.admin().get("/api/v1/shards?gap_hours=1").await?["gaps"]["items"].take());
        let is_breach =
            |window: &Value| window["destination"] == destination && window["gap_max_ms"].as_u64() > Some(BOUND_MS);
        let has_breach = |windows: &Value| windows.as_array().is_some_and(|windows| windows.iter().any(is_breach));
        wait::until("the gap is recorded", windows, has_breach).await.map(drop)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn gap_of_a_message_lasts_until_its_admission_is_durable() -> anyhow::Result<()> {
    let mut env = TestEnv::with_bound("").await?;
    let disk = env.start_on_disk().await?;
    // One of these becomes due every 200 ms, and so also while the syncs hang.
    let messages = (0..300).map(|number| json!({"destination": "api", "delay_ms": 200 * number, "body": 1}));
    env.harness.admin().post("/api/v1/messages?tenant=demo", json!({"messages": Vec::from_iter(messages)})).await?;
    env.await_requests("/api", 2).await?;
    disk.hang_syncs()?;
    env.await_breach("api").await?;
    env.await_at_least("forebay_timeline_open_gap_seconds", "", 3.0).await?;
    // The window cannot be stored yet.
    env.await_at_least("forebay_timeline_breaches", "within", 1.0).await?;
    disk.resume_syncs()?;
    await_finding(&env.harness, "envelope", "The load was within the envelope").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn gap_of_a_direct_step_lasts_until_its_commit_is_durable() -> anyhow::Result<()> {
    let mut env = TestEnv::with_bound("").await?;
    forebay_testkit::residency::Residency::Always.apply(&mut env.harness.deployment.host);
    let disk = env.start_on_disk().await?;
    let latch = env.hold("/api/held");
    let event = env.send("k", json!([call("/held"), call_sink()])).await?;
    env.await_requests("/api/held", 1).await?;
    disk.hang_syncs()?;
    latch.open();
    env.await_breach("sink").await?;
    disk.resume_syncs()?;
    env.finished(&event, 0).await?;
    env.await_at_least("forebay_timeline_service_gap_seconds_sum", "", 3.0).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_with_too_many_lanes_for_its_permits_is_beyond_the_envelope() -> anyhow::Result<()> {
    let mut env = TestEnv::with_bound("ordering = 'exact'").await?;
    env.set_env(&[("FOREBAY_PUBLISH_IN_FLIGHT_MAX", "4")]);
    // On a busy machine, the API would otherwise count as slow, and its lanes would have no bound.
    env.set_env(&[("FOREBAY_ENVELOPE_LATENCY_MS", "2500"), ("FOREBAY_ENVELOPE_LANES_PER_TENANT", "5")]);
    env.answer("/api", Reply::Delayed(Duration::from_millis(200)));
    env.harness.restart().await?;
    let messages = (0..90).map(|key| json!({"destination": "api", "ordering_key": key.to_string(), "body": 1}));
    env.harness.admin().post("/api/v1/messages?tenant=demo", json!({"messages": Vec::from_iter(messages)})).await?;
    env.await_breach("api").await?;
    let table = env.forebay("lane show --gaps").await?;
    let breach = table.lines().find(|line| line.contains("breached")).context("no breach")?;
    assert!(breach.contains("lanes per tenant instead of 5"), "{table}");
    await_finding(&env.harness, "envelope", "beyond the envelope").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_large_message_is_within_the_envelope() -> anyhow::Result<()> {
    let mut env = TestEnv::with_bound("").await?;
    env.harness.restart().await?;
    let message = json!({"destination": "api", "body_text": "x".repeat(64 * 1_024)});
    env.harness.admin().post("/api/v1/messages?tenant=demo", json!({"messages": [message]})).await?;
    env.await_requests("/api", 1).await?;
    let table = env.forebay("lane show --gaps").await?;
    assert!(table.contains("within the envelope"), "{table}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn certify_reports_a_breach_if_syncs_hang() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let disk = Disk::new(directory.path())?;
    let mut command = certify("500", "1800");
    command.envs(disk.env()).env("TMPDIR", directory.path()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    let mut progress = BufReader::new(child.stderr.take().context("no pipe")?).lines();
    while !progress.next_line().await?.context("the load has not begun")?.contains("have arrived") {}
    disk.hang_syncs()?;
    forebay_platform::env::sleep(Duration::from_secs(4)).await;
    disk.resume_syncs()?;
    let output = child.wait_with_output().await?;
    let table = String::from_utf8(output.stdout)?;
    // Both the host and the receiver have seen it.
    let failed_gaps = table.lines().filter(|line| line.contains("gap_ms") && line.contains("FAILED")).count();
    assert_eq!((output.status.code(), failed_gaps), (Some(1), 2), "{table}");
    Ok(())
}
