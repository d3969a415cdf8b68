//! Generation rollouts under load must not reject requests, lose events or leak guests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, ensure};
use bytes::Bytes;
use forebay_platform::env;
use forebay_testkit::deployment::TENANT;
use forebay_testkit::github::push_body;
use forebay_testkit::http::Connection;
use forebay_wasm::PackFile;
use http::StatusCode;
use serde_json::Value;
use tokio::process::Command;

use crate::support::harness::{Harness, event_ids, signed};
use crate::support::{paths, wait};

/// Concurrent webhook senders.
const CLIENTS: usize = 3;

/// Returns the example pack with a different patch version, and therefore a different digest.
fn pack_with_version(number: u32) -> anyhow::Result<Bytes> {
    let pack = PackFile::parse(&std::fs::read(paths::pack("github"))?)?;
    let text = pack.manifest_text.replace("version = \"0.1.0\"", &format!("version = \"0.1.{number}\""));
    ensure!(text != pack.manifest_text, "expected the example pack to have version 0.1.0");
    Ok(PackFile::encode(&text, &pack.component)?.into())
}

/// Returns the example pack with its route renamed, so that existing events no longer match.
fn pack_with_renamed_route() -> anyhow::Result<Vec<u8>> {
    let pack = PackFile::parse(&std::fs::read(paths::pack("github"))?)?;
    Ok(PackFile::encode(&pack.manifest_text.replace("path = \"github\"", "path = \"renamed\""), &pack.component)?)
}

/// Runs a `forebay pack` command against the test host.
async fn pack(harness: &Harness, args: &[&str]) -> (Option<i32>, Value) {
    let mut command = Command::new(paths::binary());
    command.arg("pack").args(args).arg("--json");
    command.env("FOREBAY_ADMIN_URL", format!("http://{}", harness.deployment.host.admin));
    let output = command.output().await.expect("failed to run forebay");
    (output.status.code(), serde_json::from_slice(&output.stdout).unwrap_or(Value::Null))
}

async fn roll_out(harness: &Harness, number: u32) -> anyhow::Result<Value> {
    let file = harness.deployment.path().join("next.fpk");
    std::fs::write(&file, pack_with_version(number)?)?;
    let (code, response) = pack(harness, &["install", &file.display().to_string(), "--activate"]).await;
    ensure!(code == Some(0), "{code:?}");
    Ok(response)
}

/// Delivers continuously until stopped. Fails on any response other than `202`.
async fn deliver(harness: Arc<Harness>, client: usize, stop: Arc<AtomicBool>) -> anyhow::Result<Vec<String>> {
    let mut connection = Connection::open(harness.deployment.host.intake).await?;
    let mut events = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let delivery = signed(format!("{client}-{}", events.len()), "push", push_body(client, 1_000));
        let response = connection.send(delivery.request("localhost", &format!("/in/{TENANT}/github"))?).await?;
        ensure!(response.status == StatusCode::ACCEPTED, "{}: {:?}", response.status, response.body);
        events.extend(event_ids(&response)?);
    }
    Ok(events)
}

#[tokio::test(flavor = "multi_thread")]
async fn activations_under_load_lose_and_leak_nothing() -> anyhow::Result<()> {
    activate_under_load(4).await
}

async fn activate_under_load(activations: u32) -> anyhow::Result<()> {
    let harness = Arc::new(Harness::start(&["github"]).await?);
    let stop = Arc::new(AtomicBool::new(false));
    let clients: Vec<_> = (0..CLIENTS)
        .map(|client| env::spawn("client", deliver(Arc::clone(&harness), client, Arc::clone(&stop))))
        .collect();
    for number in 1..=activations {
        let response = roll_out(&harness, number).await?;
        assert_eq!(response["activation"]["active"], number + 1, "{response}");
        assert_eq!(response["activation"]["previous"], number, "{response}");
    }
    let stored = async || Ok(harness.admin().events().await?.len());
    wait::until("there are enough events for a preview", stored, |events| *events >= 20).await?;
    stop.store(true, Ordering::Relaxed);
    let mut delivered = Vec::new();
    for client in clients {
        delivered.extend(client.await??);
    }
    harness.settle().await?;
    let events = harness.admin().events().await?;
    assert_eq!(events.len(), delivered.len());
    assert!(events.iter().all(|event| event["status"] == "succeeded"));

    let retired = async || {
        let packs = harness.admin().get("/api/v1/packs").await?;
        let items = packs["items"].as_array().context("response has no `items`")?.clone();
        Ok(items.iter().filter(|item| item["stage"] == "retired").count())
    };
    wait::until("all but the last are retired", retired, |count| *count == activations as usize).await?;
    let loaded = async || {
        let metrics = forebay_testkit::http::get(harness.admin().address, "/metrics").await?;
        let text = String::from_utf8(metrics.body.to_vec())?;
        let value = |name: &str| {
            text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok()).context("missing metric")
        };
        Ok((value("forebay_guest_generations")?, value("forebay_guest_instances")?))
    };
    wait::until("one generation is in memory", loaded, |loaded| *loaded == (1.0, 0.0)).await?;

    let (code, rolled_back) = pack(&harness, &["activate", "github@previous"]).await;
    assert_eq!((code, &rolled_back["active"]), (Some(0), &Value::from(activations)));
    let active = format!("github@{activations}");
    let (code, preview) = pack(&harness, &["preview", &active, "--last", "20", "--fail-on-change"]).await;
    assert_eq!((code, &preview["events"], &preview["changed"]), (Some(0), &Value::from(20), &Value::from(0)));
    let renamed_path = harness.deployment.path().join("renamed.fpk");
    std::fs::write(&renamed_path, pack_with_renamed_route()?)?;
    let renamed_path = renamed_path.display().to_string();
    let (code, preview) = pack(&harness, &["preview", &renamed_path, "--last", "20", "--fail-on-change"]).await;
    assert_eq!((code, &preview["changed"]), (Some(6), &Value::from(20)));
    assert_eq!(pack(&harness, &["activate", "github@999"]).await.0, Some(3));
    assert_eq!(pack(&harness, &["drain", &active, "--fail"]).await.0, Some(4), "generation is active");
    Ok(())
}

mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn fifty_activations_lose_and_leak_nothing() -> anyhow::Result<()> {
        activate_under_load(50).await
    }
}
