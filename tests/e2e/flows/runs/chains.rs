//! Cancellation, limits and retention apply to a whole family: a run with all its children and their descendants.
//! `origins` tests the rules that a successor shares with other runs.

use forebay_testkit::apply;
use forebay_testkit::http;
use serde_json::{Value, json};

use super::{Host, NEVER_MS, continue_with, id, post, sleep, start, wait};
use crate::flows::{TestEnv, call, one_and_two_hosts};
use crate::support::wait::until;

impl Host {
    async fn await_unfinished(&self, condition: impl Fn(&u64) -> bool) -> anyhow::Result<u64> {
        until("the number of unfinished runs", async || self.unfinished().await, condition).await
    }
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn family_that_multiplies_is_bounded_and_ends_by_force() -> anyhow::Result<()> {
    let host = Host::start_hosts().await?;
    let first = host.begin(json!([call("/round"), {"start": {}}, {"continue": {}}])).await?;
    host.env.await_requests("/api/round", 60).await?;
    assert_eq!(host.await_unfinished(|count| *count >= 13).await?, 13);
    host.env.forebay(&format!("run cancel {first} --force")).await?;
    host.await_unfinished(|count| *count == 0).await.map(drop)
}

/// A signal is kept while the execution that has received it is not done.
#[tokio::test(flavor = "multi_thread")]
async fn callback_of_an_old_run_stays_used() -> anyhow::Result<()> {
    let mut host = Host::start().await?;
    let ask = json!({"call": {"method": "POST", "path": "/ask", "body": "{callback}"}});
    let run = host.begin(json!(["callback", ask, {"wait_callback": {}}, sleep(NEVER_MS)])).await?;
    host.waiting(&run, "wait").await?;
    let url: ::http::Uri = String::from_utf8(host.env.requests.lock()[0].body.to_vec())?.parse()?;
    let intake = host.env.harness.deployment.host.intake;
    assert!(http::post(intake, url.path(), &json!(1)).await?.status.is_success());
    host.waiting(&run, "sleep").await?;
    host.age().await?;
    assert!(http::post(intake, url.path(), &json!(2)).await?.status.is_client_error());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn chain_keeps_only_the_blobs_that_it_passes_on() -> anyhow::Result<()> {
    let mut host = Host::start().await?;
    let mut ops = json!([wait("k"), {"read_blob": {"length": 2}}]);
    for _ in 0..3 {
        ops = json!([call("/huge"), continue_with(&ops)]);
    }
    let mut last = host.begin(json!([continue_with(&ops)])).await?;
    for _ in 0..4 {
        last = host.successor(&last).await?;
    }
    host.waiting(&last, "wait").await?;
    host.age().await?;
    let stored = async || Ok(host.env.harness.admin().get("/api/v1/tenants/demo").await?);
    until("one blob is left", stored, |tenant: &Value| tenant["storage"]["blob_bytes"] == 65_537).await?;
    host.signal("k", 1).await?;
    assert_eq!(host.results(&last).await?[1], "read xx");
    Ok(())
}

/// A cancelled flow that keeps starting steps outside a compensation scope is ended as cancelled after 100 segments
/// that do so.
#[tokio::test(flavor = "multi_thread")]
async fn cancelled_flow_that_catches_every_error_ends() -> anyhow::Result<()> {
    let host = Host::launch(TestEnv::prepare("", "").await?, "scripted").await?;
    host.deploy("", |manifest| manifest.replace("steps = 20", "steps = 300")).await?;
    let run =
        host.begin(json!([{"repeat": {"times": 1_000, "op": {"seq": [call("/poll"), sleep(NEVER_MS)]}}}])).await?;
    host.waiting(&run, "sleep").await?;
    host.env.forebay(&format!("run cancel {run}")).await?;
    let run = host.ended(&run, "cancelled").await?;
    assert!(run["step_count"] == 102 && run["note"].to_string().contains("after its cancellation"), "{run}");
    Ok(())
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn search_cancels_the_family_of_a_run_that_has_ended() -> anyhow::Result<()> {
    let host = Host::start_hosts().await?;
    let asleep = json!([sleep(NEVER_MS)]);
    let bystander = host.begin(asleep.clone()).await?;
    for (key, op) in [("chain", continue_with(&asleep)), ("parent", start(&asleep))] {
        let request = json!({"pack": "scripted", "flow": "child", "idempotency_key": key, "input": {"ops": [op]}});
        let run = id(&host.api("runs?tenant=demo", request).await?.json()?["id"])?;
        host.until(&run, "the run has ended", |run| run["finished_at"].is_string()).await?;
        host.env.forebay(&format!("run cancel --key {key} --force --dry-run")).await?;
        assert_eq!(host.unfinished().await?, 2);
        host.env.forebay(&format!("run cancel --key {key} --key-kind idempotency --flow child --force")).await?;
        assert_eq!(host.unfinished().await?, 1);
    }
    host.waiting(&bystander, "sleep").await.map(drop)
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn write_that_a_forced_cancellation_has_aborted_is_not_replayed() -> anyhow::Result<()> {
    let host = Host::start_hosts().await?;
    let _latch = host.env.hold("/api/charge");
    let run = host.begin(json!([post("/charge")])).await?;
    host.env.await_requests("/api/charge", 1).await?;
    host.env.forebay(&format!("run cancel {run} --force")).await?;
    host.until(&run, "the write has ended", |run| run["steps"][0]["finished_at"].is_string()).await?;
    let replay = host.api("runs/replay", json!({"ids": [run]})).await?.json()?;
    assert_eq!(replay["skipped"][0]["error"]["code"], "would_repeat");
    Ok(())
}

/// In CI, the store's `successors` check the cancellation and the retention, and the simulation the start key.
mod extended {
    use super::*;

    /// A run's first execution, and with it the run's ID and start key, is kept while the run has another execution, or
    /// a descendant that is unfinished or within its own period.
    #[tokio::test(flavor = "multi_thread")]
    async fn start_key_reaches_an_old_chain_and_the_children_of_its_pruned_runs() -> anyhow::Result<()> {
        let mut host = Host::start().await?;
        let mail = start(&json!([{"try": {"ops": [wait("never"), post("/mail")]}}]));
        let mut ops = json!([mail, {"compensate": [start(&json!([wait("spared")]))]}, wait("never")]);
        for _ in 0..4 {
            ops = json!([start(&json!([mail])), continue_with(&ops)]);
        }
        let request = json!({"pack": "scripted", "flow": "child", "input": {"ops": ops}, "idempotency_key": "sync"});
        let first = id(&host.api("runs?tenant=demo", request.clone()).await?.json()?["id"])?;
        let waiting = async || Ok(host.env.harness.admin().stats().await?["runs"]["waiting"].take());
        until("all runs wait", waiting, |count| *count == 7).await?;
        let second = host.successor(&first).await?;
        host.age().await?;
        assert!(!host.exists(&second).await?);
        assert_eq!(host.api("runs?tenant=demo", request).await?.json()?["id"], first);
        host.env.forebay(&format!("run cancel {first}")).await?;
        host.await_unfinished(|count| *count == 1).await?;
        host.env.forebay(&format!("run cancel {first} --force")).await?;
        assert_eq!((host.unfinished().await?, host.paths().len()), (0, 0));
        // One pass deletes the chain's last run, and the next one its first.
        host.age().await?;
        host.age().await?;
        assert!(!host.exists(&first).await?);
        Ok(())
    }
}
