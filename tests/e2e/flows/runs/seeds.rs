//! A run's random values are repeatable, but neither shared with another run nor computable from a backup.

use forebay_testkit::http;
use serde_json::{Value, json};

use super::{Host, id, wait};
use crate::flows::{TestEnv, call};
use crate::support::harness::event_ids;

const ROUTE: &str = "[[routes]]\npath = 'keyed'\nverify = 'plain'\ndedup_key = { pointer = '/id' }\n\
                     ordering = 'source'\nsource_key = { pointer = '/id' }";

async fn start() -> anyhow::Result<Host> {
    Host::launch(TestEnv::prepare(ROUTE, "").await?, "scripted").await
}

impl Host {
    /// Sends an event with the dedup key 7, and returns its ID.
    async fn send_keyed(&self, tenant: &str, user: &str) -> anyhow::Result<String> {
        let body = json!({"id": "7", "user": user, "ops": [{"secure_bytes": 16}]});
        let intake = self.env.harness.deployment.host.intake;
        Ok(event_ids(&http::post(intake, &format!("/in/{tenant}/keyed"), &body).await?)?.remove(0))
    }

    /// Returns what such an event draws.
    async fn draw(&self, tenant: &str, user: &str) -> anyhow::Result<Vec<String>> {
        self.env.results(&self.send_keyed(tenant, user).await?).await
    }

    async fn draw_through_api(&self, user: &str) -> anyhow::Result<Vec<String>> {
        let input = json!({"user": user, "ops": [{"secure_bytes": 16}]});
        let request = json!({"pack": "scripted", "flow": "child", "input": input, "idempotency_key": "7"});
        self.results(&id(&self.api("runs?tenant=demo", request).await?.json()?["id"])?).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn key_that_is_used_again_later_gives_other_values() -> anyhow::Result<()> {
    let mut host = start().await?;
    let webhook = host.draw("demo", "a").await?;
    let started = host.draw_through_api("a").await?;
    host.age().await?;
    assert_ne!(host.draw("demo", "b").await?, webhook);
    assert_ne!(host.draw_through_api("b").await?, started);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn payloads_with_one_key_keep_their_values_in_any_order() -> anyhow::Result<()> {
    let mut host = start().await?;
    let backup = host.back_up().await?;
    let [a, b] = [host.draw("demo", "a").await?, host.draw("demo", "b").await?];
    host.restore(&backup).await?;
    assert_eq!([host.draw("demo", "b").await?, host.draw("demo", "a").await?], [b, a]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_with_an_old_name_draws_other_values() -> anyhow::Result<()> {
    let host = start().await?;
    host.env.forebay("tenant create acme").await?;
    let first = host.draw("acme", "a").await?;
    host.env.forebay("tenant delete acme --yes").await?;
    host.env.forebay("tenant create acme").await?;
    assert_ne!(host.draw("acme", "a").await?, first);
    Ok(())
}

/// The seed keys, from which all random values derive, are stored encrypted like credentials. A host that cannot
/// decrypt the seed keys accepts events, executes no flow, and says why.
#[tokio::test(flavor = "multi_thread")]
async fn backup_gives_no_value_without_the_key_file() -> anyhow::Result<()> {
    let mut host = start().await?;
    let backup = host.back_up().await?;
    let drawn = host.draw("demo", "a").await?;
    let file = host.env.harness.deployment.host.secrets.join("credentials.key");
    let original = std::fs::read_to_string(&file)?;
    for is_lost in [false, true] {
        std::fs::remove_file(&file)?;
        host.restore(&backup).await?;
        let event = host.send_keyed("demo", "a").await?;
        let readiness = http::get(host.env.harness.admin().address, "/readyz").await?.json()?.to_string();
        assert!(readiness.contains("all runs wait") && readiness.contains("credentials.key"), "{readiness}");
        assert_eq!(host.env.item(&event, 0, Value::is_object).await?["status"], "queued");
        if is_lost {
            host.env.harness.deployment.add_secret("credentials.key", &"n".repeat(32))?;
            assert!(!host.env.try_forebay("credential rekey --seed-key replace").await?.status.success());
            host.env.forebay("credential rekey --seed-key reset").await?;
        } else {
            host.env.harness.deployment.add_secret("credentials.key", &original)?;
        }
        assert_eq!(host.env.results(&event).await? != drawn, is_lost);
    }
    Ok(())
}

/// Rotating `credentials.key` changes no value. A new seed key applies to new executions, and each execution keeps the
/// one with which it was created.
#[tokio::test(flavor = "multi_thread")]
async fn waiting_run_keeps_its_values_when_both_keys_change() -> anyhow::Result<()> {
    let mut host = start().await?;
    let leaked = host.draw("demo", "a").await?;
    let run = host.begin(json!([{"secure_bytes": 16}, call("/{last}"), wait("k")])).await?;
    host.waiting(&run, "wait").await?;
    let file = host.env.harness.deployment.host.secrets.join("credentials.key");
    let new = "n".repeat(32);
    std::fs::write(&file, format!("{new}\n{}", std::fs::read_to_string(&file)?))?;
    assert!(host.env.forebay("credential rekey --seed-key replace").await?.contains("seed key 2"));
    std::fs::write(&file, new)?;
    host.age().await?;
    assert_ne!(host.draw("demo", "a").await?, leaked);
    host.env.forebay("run signal scripted go k --tenant demo").await?;
    assert_eq!(host.ended(&run, "succeeded").await?["seed_key"], 1);
    Ok(())
}
