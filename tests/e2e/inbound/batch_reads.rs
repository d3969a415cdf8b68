//! Batch reads, in which the host fetches the objects that several events are about with one request. The tests run the
//! `hubspot` pack against a mock of HubSpot's API.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use forebay_testkit::deployment::{TENANT, destination};
use forebay_testkit::http::Connection;
use forebay_testkit::sink::Sink;
use http::StatusCode;
use serde_json::{Value, json};
use sqlx::Connection as _;

use crate::support::harness::{Harness, event_ids};
use crate::support::hubspot::{self, Faults, HubSpot, PUBLIC_URL, contact_change};
use crate::support::{paths, wait};

const NOW: i64 = 1_700_000_000_000;

/// A host that serves the `hubspot` pack, and the mock API that it reads from.
struct TestEnv {
    harness: Harness,
    provider: HubSpot,
}

impl TestEnv {
    async fn start() -> anyhow::Result<Self> {
        Self::start_with("failures_max = 3").await
    }

    /// Starts with a custom `failures_max = N` configuration line.
    async fn start_with(failures_max: &str) -> anyhow::Result<Self> {
        let provider = HubSpot::start().await?;
        let sink = Arc::new(Sink::start().await?);
        let crm = destination("crm", sink.address(), "retry_initial_ms = 50");
        let settings = format!("{crm}{}", provider.settings());
        let mut harness = Harness::prepare_with_sink(sink, &["hubspot", "hostile"], &settings)?;
        write_secret(&harness.deployment.host.secrets.join("hubspot"), hubspot::SECRET)?;
        let config = std::fs::read_to_string(&harness.deployment.host.config)?;
        assert!(config.contains("failures_max = 3"), "{config}");
        std::fs::write(&harness.deployment.host.config, config.replace("failures_max = 3", failures_max))?;
        harness.restart().await?;
        let path = format!("/api/v1/credentials/hubspot?tenant={TENANT}");
        let credential = json!({ "type": "bearer", "token": hubspot::TOKEN });
        let response = Connection::open(harness.deployment.host.admin).await?.call("PUT", &path, &credential).await?;
        anyhow::ensure!(response.status.is_success(), "{}: {:?}", response.status, response.body);
        Ok(Self { harness, provider })
    }

    async fn deliver(&self, changes: &[Value]) -> anyhow::Result<Vec<String>> {
        let response = hubspot::deliver_to(self.harness.deployment.host.intake, PUBLIC_URL, changes).await?;
        anyhow::ensure!(response.status == StatusCode::ACCEPTED, "{}: {:?}", response.status, response.body);
        event_ids(&response)
    }

    /// Waits until the event's first work item has `status`, and returns it.
    async fn wait_for_status(&self, event: &str, status: &str) -> anyhow::Result<Value> {
        let has_status = |detail: &Value| detail["runs"][0]["status"] == status;
        let detail = wait::until(status, async || self.harness.admin().event(event).await, has_status).await?;
        Ok(detail["runs"][0].clone())
    }

    /// Returns the message bodies received by the CRM, in order.
    fn sent(&self) -> anyhow::Result<Vec<Value>> {
        let bodies = self.harness.sink.received().into_iter().map(|received| received.body);
        Ok(bodies.map(|body| serde_json::from_slice(&body)).collect::<Result<_, _>>()?)
    }

    fn forebay(&self, args: &[&str]) -> (Option<i32>, String) {
        let mut command = Command::new(paths::binary());
        command.args(args).env("FOREBAY_ADMIN_URL", format!("http://{}", self.harness.deployment.host.admin));
        let output = command.output().expect("failed to run forebay");
        (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
    }

    async fn metric(&self, outcome: &str) -> anyhow::Result<f64> {
        let name = format!(r#"forebay_read_calls_total{{pack="hubspot",reader="contacts",outcome="{outcome}"}}"#);
        Ok(self.harness.admin().metric(&name).await?.unwrap_or(0.0))
    }
}

fn write_secret(file: &Path, text: &str) -> anyhow::Result<()> {
    Ok(File::options().write(true).create_new(true).mode(0o600).open(file)?.write_all(text.as_bytes())?)
}

#[tokio::test(flavor = "multi_thread")]
async fn company_with_same_id_does_not_supersede_contact() -> anyhow::Result<()> {
    let env = TestEnv::start().await?;
    let mut changes: Vec<Value> = (1..=3).map(|event| contact_change(event, 501, NOW)).collect();
    changes[0]["subscriptionType"] = Value::from("company.creation");
    changes[2]["subscriptionType"] = Value::from("company.propertyChange");
    env.deliver(&changes).await?;
    env.harness.settle().await?;
    assert_eq!(env.sent()?.len(), 1);
    Ok(())
}

/// A bad key is isolated even when the error looks like a provider outage.
#[tokio::test(flavor = "multi_thread")]
async fn contact_causing_500_is_isolated_and_retried() -> anyhow::Result<()> {
    let env = TestEnv::start_with("failures_max = 1").await?;
    env.provider.set_faults(Faults { crashing: BTreeSet::from([13]), ..Faults::default() });
    let changes: Vec<Value> = (1..=30).map(|contact| contact_change(contact, contact, NOW)).collect();
    let events = env.deliver(&changes).await?;
    for (index, event) in events.iter().enumerate() {
        if index == 12 {
            let item = env.wait_for_status(event, "retrying").await?;
            assert_eq!(item["failure"]["class"], "read_failed", "{item}");
            assert_eq!(item["failure"]["message"], "reader `contacts`: provider returned HTTP 500");
        } else {
            let item = env.wait_for_status(event, "succeeded").await?;
            assert_eq!(item["attempt"], 1, "{item}");
        }
    }
    // The event succeeds without intervention once the provider recovers.
    env.provider.set_faults(Faults::default());
    env.wait_for_status(&events[12], "succeeded").await?;
    assert!(env.metric("unavailable").await? >= 2.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn throttled_read_is_retried() -> anyhow::Result<()> {
    let env = TestEnv::start().await?;
    env.provider.set_faults(Faults { error_status: Some(429), ..Faults::default() });
    let event = env.deliver(&[contact_change(1, 501, NOW)]).await?.remove(0);
    let item = env.wait_for_status(&event, "retrying").await?;
    assert_eq!(item["failure"]["class"], "read_failed", "{item}");
    env.provider.set_faults(Faults::default());
    let item = env.wait_for_status(&event, "succeeded").await?;
    assert!(item["attempt"].as_u64().is_some_and(|attempt| attempt >= 2), "{item}");
    assert!(env.metric("throttled").await? >= 1.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn misbehaving_provider_affects_only_its_events() -> anyhow::Result<()> {
    let env = TestEnv::start().await?;
    // Redirect to the host's own admin API, which must not be reachable this way.
    let admin = format!("http://{}/api/v1/packs", env.harness.deployment.host.admin);
    env.provider.set_faults(Faults { redirects_to: Some(admin), ..Faults::default() });
    let redirected = env.deliver(&[contact_change(1, 1, NOW)]).await?.remove(0);
    let item = env.wait_for_status(&redirected, "retrying").await?;
    assert!(item["failure"]["message"].to_string().contains("HTTP 302, which was not followed"), "{item}");

    env.provider.set_faults(Faults::default());
    env.wait_for_status(&redirected, "succeeded").await?;

    env.provider.set_faults(Faults { endless_body: true, ..Faults::default() });
    let flooded = env.deliver(&[contact_change(2, 2, NOW)]).await?.remove(0);
    let item = env.wait_for_status(&flooded, "failed").await?;
    assert!(
        item["failure"]["message"].as_str().is_some_and(|message| message.contains("exceeds 1048576 bytes")),
        "{item}"
    );

    // Another pack makes progress while this read runs into the two-second flow deadline.
    env.provider.set_faults(Faults { hangs: true, ..Faults::default() });
    let stalled = env.deliver(&[contact_change(3, 3, NOW)]).await?.remove(0);
    let note = crate::support::harness::signed("note", "note", r#"{"do":"note","text":"meanwhile"}"#);
    let other = event_ids(&env.harness.deliver_to("hostile", &note).await?)?.remove(0);
    let other = env.wait_for_status(&other, "succeeded").await?;
    assert_eq!(other["note"], "meanwhile");
    let item = env.wait_for_status(&stalled, "retrying").await?;
    assert_eq!(item["failure"]["class"], "read_failed", "{item}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_uses_recorded_reads_across_restarts() -> anyhow::Result<()> {
    let mut env = TestEnv::start().await?;
    let events = env.deliver(&[contact_change(1, 501, NOW), contact_change(2, 502, NOW)]).await?;
    env.harness.settle().await?;
    let read_count = env.provider.reads().len();
    // Change the provider's data. Verification must use the recorded reads.
    env.provider.set_faults(Faults { missing: BTreeSet::from([501, 502]), ..Faults::default() });

    let detail = env.harness.admin().event(&events[0]).await?;
    let item = &detail["runs"][0];
    assert_eq!(item["reads"]["records"][0]["key"], "501", "{item}");
    assert_eq!(item["output_sha256"].as_str().map(str::len), Some(64));
    let (code, text) = env.forebay(&["event", "show", &events[0]]);
    assert!(code == Some(0) && text.contains("contacts 501 ("), "{text}");

    for _ in 0..2 {
        let (code, text) = env.forebay(&["event", "verify", &events[0]]);
        assert!(code == Some(0) && text.contains("1 identical, 0 different"), "{text}");
        let (code, text) = env.forebay(&["event", "verify", "--last", "100", "--json"]);
        let verification: Value = serde_json::from_str(&text)?;
        assert_eq!((code, &verification["same"], &verification["differing"]), (Some(0), &2.into(), &0.into()));
        env.harness.kill().await?;
        env.harness.restart().await?;
    }
    let pack = paths::pack("hubspot");
    let (code, text) =
        env.forebay(&["pack", "preview", &pack.display().to_string(), "--last", "10", "--fail-on-change"]);
    assert!(code == Some(0) && text.contains("results differ for 0 of 2 events"), "{text}");
    assert_eq!(env.provider.reads().len(), read_count, "the provider must not be called again");

    // Corrupt one recorded output digest and remove the other.
    assert!(env.harness.stop().await?.success());
    let database = format!("sqlite://{}", env.harness.deployment.host.data.join("forebay.sqlite").display());
    let mut connection = sqlx::SqliteConnection::connect(&database).await?;
    for (assignment, event) in [("output_digest = zeroblob(32)", &events[0]), ("output_digest = NULL", &events[1])] {
        let id = hex(event);
        let statement = format!("UPDATE work_item SET {assignment} WHERE event_id = x'{id}'");
        assert_eq!(sqlx::query(sqlx::AssertSqlSafe(statement)).execute(&mut connection).await?.rows_affected(), 1);
    }
    connection.close().await?;
    env.harness.restart().await?;
    let (code, text) = env.forebay(&["event", "verify", &events[0]]);
    assert!(code == Some(6) && text.contains("differs"), "{text}");
    let (code, text) = env.forebay(&["event", "verify", &events[1]]);
    assert!(code == Some(4) && text.contains("no output digest was recorded"), "{text}");
    let (code, _) = env.forebay(&["event", "verify", "--last", "10"]);
    assert_eq!(code, Some(6));
    let unknown_id = format!("evt_{}", "0".repeat(32));
    assert_eq!(env.forebay(&["event", "verify", &unknown_id]).0, Some(3));
    Ok(())
}

/// Strips the prefix from an ID, leaving its hex digits.
fn hex(id: &str) -> &str {
    id.split_once('_').map_or(id, |(_, hex)| hex)
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn contact_reads_are_batched() -> anyhow::Result<()> {
        let mut env = TestEnv::start().await?;
        env.provider.set_faults(Faults { missing: BTreeSet::from([7]), ..Faults::default() });
        let changes: Vec<Value> = (1..=50).map(|contact| contact_change(contact, contact, NOW)).collect();
        let events = env.deliver(&changes).await?;
        assert_eq!(events.len(), 50);
        env.harness.settle().await?;

        let reads = env.provider.reads();
        assert!(reads.len() <= 5, "{} calls for one request", reads.len());
        let mut requested: Vec<u64> = reads.iter().flat_map(|read| read.contacts.clone()).collect();
        requested.sort_unstable();
        assert_eq!(requested, (1..=50).collect::<Vec<_>>(), "each contact should be read once");
        let sent = env.sent()?;
        assert_eq!(sent.len(), 50);
        for message in &sent {
            let contact = message["contact"].as_str().expect("missing contact");
            let state = if contact == "7" { "gone" } else { "present" };
            assert_eq!(message["state"], state, "{message}");
            if state == "present" {
                assert_eq!(message["properties"]["email"], format!("{contact}@example.com"));
            }
        }
        assert!(env.metric("success").await? >= 1.0);

        // A resent batch is deduplicated, and a signature for another URL is rejected.
        assert_eq!(env.deliver(&changes).await?, events);
        let intake = env.harness.deployment.host.intake;
        let wrong_url = hubspot::deliver_to(intake, "https://other.example.com", &changes).await?;
        assert_eq!(wrong_url.status, StatusCode::UNAUTHORIZED);
        assert_eq!(env.harness.admin().events().await?.len(), 50);
        assert!(env.harness.stop().await?.success());
        Ok(())
    }
}
