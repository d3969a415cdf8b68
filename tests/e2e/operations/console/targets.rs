//! An action reaches the target that its page has shown, or nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use forebay_testkit::receiver::Receiver;

use super::actions::{call, confirm, load};
use super::*;
use crate::support::cli;

/// Starts a run of the `scripted` pack, and returns its ID once it has `status`.
pub(super) async fn start_run(harness: &Harness, ops: Value, status: &str) -> anyhow::Result<String> {
    let request = json!({"pack": "scripted", "flow": "child", "source_key": ops.to_string(), "input": {"ops": ops}});
    let run = call(harness, 202, "POST runs?tenant=demo", request).await?;
    let id = run["id"].as_str().unwrap_or_default().to_owned();
    await_run(harness, &id, |run| run["status"] == status).await?;
    Ok(id)
}

async fn await_run(harness: &Harness, id: &str, condition: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
    let path = format!("/api/v1/executions/{id}");
    wait::until("the run progresses", async || harness.admin().get(&path).await, condition).await
}

pub(super) fn wait_for_go() -> Value {
    json!({"wait": {"name": "go", "key": "k"}})
}

/// A signal that names its run ends a wait that this run already has, or none, and the response says which. It is never
/// kept for, or passed on to, another wait.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn signal_reaches_the_wait_on_its_page_or_none() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&["scripted"]).await?;
    let first = start_run(&harness, json!([wait_for_go()]), "waiting").await?;
    let second = start_run(&harness, json!([wait_for_go(), wait_for_go(), wait_for_go()]), "waiting").await?;
    let receivers = async || -> anyhow::Result<Vec<Value>> {
        let signals = harness.admin().list_all("/api/v1/events", "&signal=consumed").await?;
        Ok(signals.iter().map(|event| event["signal"]["consumed_by"].clone()).collect())
    };
    load(&browser, &harness, &format!("#/runs/{second}")).await?;
    browser.click_button("Send signal…").await?;
    let outcome = confirm(&browser).await?;
    assert_eq!(receivers().await?, [json!(second)], "{outcome}");

    // The page shows the second wait, and the run is at its third when the dialog is confirmed.
    await_run(&harness, &second, |run| run["waiting_for"][0]["step"] == 1).await?;
    load(&browser, &harness, &format!("#/runs/{second}")).await?;
    browser.click_button("Send signal…").await?;
    let sent = cli::forebay(&harness, &["run", "signal", "scripted", "go", "k", "--tenant=demo", "--run", &second]);
    assert!(sent.status.success(), "{sent:?}");
    await_run(&harness, &second, |run| run["waiting_for"][0]["step"] == 2).await?;
    let outcome = confirm(&browser).await?;
    browser.screenshot("stale-signal").await?;
    assert!(outcome.contains("no run has received it"), "{outcome}");
    assert_eq!(receivers().await?, [json!(second), json!(second)]);
    assert_eq!(await_run(&harness, &first, |_| true).await?["status"], "waiting");
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn signal_for_a_wait_that_is_over_approves_no_later_run() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&["scripted"]).await?;
    // The wait loses a race against a request, which the test releases once the dialog is open.
    call(&harness, 200, "POST lanes/gate", json!({"destination": "sink", "gate": "paused"})).await?;
    let ops = json!([{"race": [wait_for_go(), {"call": {"to": "sink"}}]}]);
    let first = start_run(&harness, ops, "waiting").await?;
    load(&browser, &harness, &format!("#/runs/{first}")).await?;
    browser.click_button("Send signal…").await?;
    call(&harness, 200, "POST lanes/gate", json!({"destination": "sink", "gate": "open"})).await?;
    await_run(&harness, &first, |run| run["status"] == "succeeded").await?;
    let outcome = confirm(&browser).await?;
    assert!(outcome.contains("no run has received it"), "{outcome}");
    start_run(&harness, json!([wait_for_go()]), "waiting").await?;
    assert!(harness.admin().list_all("/api/v1/events", "&signal=consumed").await?.is_empty());
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn stale_page_leaves_a_gate_that_was_set_since() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&[]).await?;
    let gate = |gate: &str, reason: &str| json!({"destination": "sink", "gate": gate, "reason": reason});
    for (shown, button, meanwhile) in
        [("open", "Pause…", "closed"), ("paused", "Resume…", "closed"), ("paused", "Resume…", "paused")]
    {
        call(&harness, 200, "POST lanes/gate", gate(shown, "maintenance")).await?;
        load(&browser, &harness, "#/destinations/sink").await?;
        browser.click_button(button).await?;
        call(&harness, 200, "POST lanes/gate", gate(meanwhile, "legal hold")).await?;
        let outcome = confirm(&browser).await?;
        let stored = harness.admin().get("/api/v1/lanes").await?["gates"][0].take();
        assert_eq!((&stored["gate"], &stored["reason"]), (&json!(meanwhile), &json!("legal hold")), "{button}");
        assert!(outcome.contains("legal hold"), "{outcome}");
    }
    browser.screenshot("stale-gate").await?;
    browser.close().await
}

/// The CLI has the same protection as the console: a pause that expects an open gate leaves a closed one.
#[tokio::test(flavor = "multi_thread")]
async fn stale_pause_command_leaves_a_closed_gate() -> anyhow::Result<()> {
    let harness = Harness::start(&[]).await?;
    call(&harness, 200, "POST lanes/gate", json!({"destination": "sink", "gate": "closed"})).await?;
    for (expected, code, gate) in [("open", 4, "closed"), ("closed", 0, "paused")] {
        let output = cli::forebay(&harness, &["lane", "set", "sink", "paused", "--expected-gate", expected]);
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert_eq!(harness.admin().get("/api/v1/lanes").await?["gates"][0]["gate"], gate);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn second_click_and_reload_show_that_a_link_has_connected() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let checks = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&checks);
    let api = Receiver::start(move |_| {
        counter.fetch_add(1, Ordering::SeqCst);
        Reply::Delayed(Duration::from_secs(1))
    })
    .await?;
    let harness = Harness::start(&[]).await?;
    let app = json!({
        "type": "form", "check": format!("http://{}/me", api.address), "fields": [{"name": "key"}],
        "credential": {"type": "bearer", "token": "{key}"},
    });
    call(&harness, 200, "PUT credentials/crm?shared=true", app).await?;
    let link = harness.admin().post("/api/v1/connections/crm/links?tenant=demo", json!({"origin": "*"})).await?;
    browser.open(link.json()?["url"].as_str().unwrap_or_default()).await?;
    browser.fill("key", "a-key-of-the-customer").await?;
    // The second click comes while the provider checks the key.
    let clicks = "for (const delay of [0, 300]) setTimeout(() => document.querySelector('button').click(), delay)";
    browser.run(clicks).await?;
    let title = async || browser.run("return document.title").await;
    assert_eq!(wait::until("the result", title, |title| *title != "Connect crm").await?, "Connected");
    browser.reload().await?;
    assert_eq!(browser.run("return document.title").await?, "Connected");
    assert_eq!(checks.load(Ordering::SeqCst), 1);
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_is_created_only_once() -> anyhow::Result<()> {
    let harness = Harness::start(&[]).await?;
    let create = async |weight: u32| {
        let mut connection = forebay_testkit::http::Connection::open(harness.deployment.host.admin).await?;
        connection.call("PATCH", "/api/v1/tenants/acme?create_only=true", &json!({"weight": weight})).await
    };
    let (first, second) = tokio::try_join!(create(2), create(3))?;
    let (weight, loser) = if first.status == 200 { (2, second) } else { (3, first) };
    assert_eq!(loser.status, 409);
    assert_eq!(harness.admin().get("/api/v1/tenants/acme").await?["weight"], weight);
    call(&harness, 409, "PATCH tenants/demo?create_only=true", json!({"weight": 2})).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_with_create_only_replace_nothing() -> anyhow::Result<()> {
    let harness = Harness::start(&[]).await?;
    let secret = harness.deployment.path().join("secret");
    std::fs::write(&secret, "a-secret")?;
    let client = "oauth2 client_id=id token_url=https://id.example/token authorize_url=https://id.example/authorize";
    for command in ["credential set crm --tenant demo bearer token", &format!("app set chat {client} client_secret")] {
        let line = format!("{command}=@{} --create-only", secret.display());
        let words = Vec::from_iter(line.split(' '));
        for code in [0, 4] {
            let output = cli::forebay(&harness, &words);
            assert_eq!(output.status.code(), Some(code), "{output:?}");
        }
    }
    Ok(())
}
