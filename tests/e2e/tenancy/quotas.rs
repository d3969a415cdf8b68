//! Storage quotas, and disabling a tenant.

use anyhow::{Context, Result};
use forebay_testkit::database::Backend;
use forebay_testkit::http::{self, Connection, HttpResponse};
use http_body_util::Full;
use serde_json::{Value, json};

use crate::delivery::send::assert_overload;
use crate::support::harness::Harness;
use crate::support::wait;
use crate::tenancy::tenants::{assert_fails, received, run, start, subscribe};

/// Starts the host, and creates the tenant `acme` with the destination `acme.hooks`. Returns the tenant's admin token.
async fn start_with_tenant(mut host: Harness) -> Result<(Harness, String)> {
    // Tokens can only be created while the host requires one.
    let root = "a-token-of-20-letters";
    host.deployment.host.env.push(("FOREBAY_ADMIN_TOKEN", root.to_owned()));
    let mut host = start(host).await?;
    call(&host, root, "PATCH tenants/acme", json!({})).await?;
    let created =
        call(&host, root, "POST tokens?tenant=acme", json!({"name": "app", "roles": ["admin"]})).await?.json()?;
    host.stop().await?;
    host.deployment.host.env.pop();
    host.restart().await?;
    subscribe(&host, "acme.hooks", "*")?;
    Ok((host, created["token"].as_str().with_context(|| created.to_string())?.to_owned()))
}

async fn call(host: &Harness, token: &str, request: &str, body: Value) -> Result<HttpResponse> {
    let (method, path) = request.split_once(' ').context("no path")?;
    let request = ::http::Request::builder()
        .method(method)
        .uri(format!("/api/v1/{path}"))
        .header("host", "localhost")
        .header("authorization", format!("Bearer {token}"))
        .header("content-type", "application/json");
    Connection::open(host.deployment.host.admin).await?.send(request.body(Full::from(body.to_string()))?).await
}

/// Has the `scripted` pack perform `ops`.
async fn script(host: &Harness, tenant: &str, ops: Value) -> Result<HttpResponse> {
    http::post(host.deployment.host.intake, &format!("/in/{tenant}/ordered"), &json!({"key": "k", "ops": ops})).await
}

async fn wait_for_held_run(host: &Harness) -> Result<()> {
    let is_held =
        |queue: &Value| queue["items"][0]["explanation"].as_str().is_some_and(|text| text.contains("on hold"));
    wait::until("a run is held", async || host.admin().get("/api/v1/packs/scripted/queue").await, is_held).await?;
    Ok(())
}

/// The timers continue once there is room.
#[tokio::test(flavor = "multi_thread")]
async fn timers_wait_while_a_tenant_is_far_over_its_quota() -> Result<()> {
    let (host, token) = start_with_tenant(Harness::prepare(&["scripted"], "").await?).await?;
    let timer = json!({"set_timer": {"name": "t", "ms": 3_600_000, "ops": [{"emit": "type:x"}]}});
    assert_eq!(script(&host, "acme", json!([timer])).await?.status, 202);
    let timers = wait::until("the timer is set", async || host.admin().messages().await, |all| all.len() == 1).await?;
    run(&host, "tenant set acme --quota-rows 2")?;
    host.admin().wait_for_metric("forebay_tenant_quotas{level=\"overrun\"}", 1.0).await?;
    assert_overload(&call(&host, &token, "PATCH destinations/acme.hooks", json!({})).await?, 429, "quota_exceeded");
    run(&host, &format!("message reschedule {} --in 0s", timers[0]["id"].as_str().context("no ID")?))?;
    wait_for_held_run(&host).await?;
    run(&host, "tenant set acme --default-quota")?;
    assert_eq!(received(&host, 1).await?, ["/acme.hooks"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_far_over_its_quota_can_cancel_messages_and_revoke_tokens() -> Result<()> {
    let (host, token) = start_with_tenant(Harness::prepare(&[], "").await?).await?;
    let message = json!({"type": "x", "body": 1, "delay_ms": 3_600_000});
    let sent = call(&host, &token, "POST messages", json!({"messages": vec![message; 3]})).await?.json()?;
    let id = sent["items"][0]["messages"][0]["id"].as_str().context("no ID")?;
    run(&host, "tenant set acme --quota-rows 1")?;
    host.admin().wait_for_metric("forebay_tenant_quotas{level=\"overrun\"}", 1.0).await?;
    for request in [&format!("POST messages/{id}/cancel"), "DELETE tokens/app"] {
        let response = call(&host, &token, request, json!({})).await?;
        assert!(response.status.is_success(), "{request}: {:?}", response.body);
    }
    Ok(())
}

/// However far a tenant is over its quota, its tokens can read and delete what is their own. The audit log then keeps
/// only a token's last call of each operation in a minute.
#[tokio::test(flavor = "multi_thread")]
async fn tenant_can_always_free_space() -> Result<()> {
    let (host, token) = start_with_tenant(Harness::prepare(&["scripted"], "").await?).await?;
    for name in 0..5 {
        let request = format!("PUT tenants/acme/secrets/s{name}");
        assert_eq!(call(&host, &token, &request, json!({"values": ["a"]})).await?.status, 200);
    }
    // The highest level takes more rows than a test should store.
    let url = format!("sqlite://{}", host.deployment.host.data.join("forebay.sqlite").display());
    forebay_testkit::database::execute(&url, "UPDATE usage_counter SET stored_rows = stored_rows + 200000").unwrap();
    run(&host, "tenant set acme --quota-rows 1")?;
    host.admin().wait_for_metric("forebay_tenant_quotas{level=\"runaway\"}", 1.0).await?;
    for name in 0..5 {
        for request in ["GET tenants/acme/secrets".to_owned(), format!("DELETE tenants/acme/secrets/s{name}")] {
            assert_eq!(call(&host, &token, &request, json!({})).await?.status, 200, "{request}");
        }
    }
    for request in ["DELETE destinations/acme.hooks", "DELETE tokens/app"] {
        assert_eq!(call(&host, &token, request, json!({})).await?.status, 200, "{request}");
    }
    let entries = host.admin().list_all("/api/v1/audit", "&operation=remove_secret").await?;
    assert!((1..5).contains(&entries.len()), "{entries:?}");
    Ok(())
}

/// Every host refuses a disabled tenant's tokens, webhooks and sends with a retryable `tenant_disabled`. Its work is
/// postponed, and continues once it is active again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn disabled_tenant_is_refused_everywhere_and_loses_nothing() -> Result<()> {
    let url = Backend::Postgres.create_database();
    let settings = format!("[database]\nurl = '{url}'\n[store]\nshards = 1\n");
    let mut first = Harness::prepare(&["scripted"], &settings).await?;
    first.deployment.host.env.push(("FOREBAY_INBOUND_WORKERS_PER_PACK", "0".to_owned()));
    let (first, token) = start_with_tenant(first).await?;
    assert_eq!(script(&first, "acme", json!([{"emit": "type:x"}])).await?.status, 202);
    assert_eq!(run(&first, "tenant set acme --state disabled")?["state"], "disabled");

    let second = start(Harness::prepare_with_sink(first.sink.clone(), &[], &settings)?).await?;
    wait_for_held_run(&second).await?;
    let message = json!({"type": "x", "body": 1});
    for host in [&first, &second] {
        for response in [
            script(host, "acme", json!([])).await?,
            call(host, &token, "GET messages", json!({})).await?,
            call(host, &token, "POST messages", message.clone()).await?,
            host.admin().post("/api/v1/messages?tenant=acme", message.clone()).await?,
        ] {
            assert_overload(&response, 503, "tenant_disabled");
        }
    }
    assert!(first.sink.received().is_empty());

    run(&first, "tenant set acme --state active")?;
    assert_eq!(received(&first, 1).await?, ["/acme.hooks"]);
    let list = async || call(&second, &token, "GET messages", json!({})).await;
    wait::until("the other host accepts the token", list, |response| response.status == 200).await?;
    Ok(())
}

mod smoke {
    use super::*;

    /// Once a tenant has reached its quota, its new webhooks, sends and replays are refused with `quota_exceeded` and
    /// `Retry-After`. The operator is warned by an operational event, which no quota refuses.
    #[tokio::test(flavor = "multi_thread")]
    async fn suspended_tenant_cannot_store_more_than_its_quota() -> Result<()> {
        let settings = "[quota]\nstored_mib = 1\n[operational_events]\ndestination = 'sink'\ninterval_seconds = 1";
        let (host, token) = start_with_tenant(Harness::prepare(&["scripted"], settings).await?).await?;
        run(&host, "tenant set acme --state suspended")?;
        let message =
            |key: u32| json!({"type": "x", "body_text": "x".repeat(1 << 18), "idempotency_key": key.to_string()});
        let send = async |key| call(&host, &token, "POST messages", message(key)).await;
        assert_eq!(script(&host, "acme", json!([{"emit": "type:x"}])).await?.status, 202);
        for key in 0..4 {
            assert_eq!(send(key).await?.status, 202);
        }
        assert_overload(&send(4).await?, 429, "quota_exceeded");
        let held = send(0).await?.json()?["items"][0]["messages"][0]["id"].take();
        let why = host.admin().get(&format!("/api/v1/messages/{}?why=true", held.as_str().context("no ID")?)).await?;
        assert_eq!(why["diagnosis"]["explanation"], "The tenant is suspended.");
        assert_overload(&script(&host, "acme", json!([])).await?, 503, "quota_exceeded");
        assert_eq!(send(0).await?.json()?["items"][0]["duplicate"], true);
        assert_eq!(script(&host, "demo", json!([])).await?.status, 202);

        let storage = call(&host, &token, "GET tenants/acme", json!({})).await?.json()?["storage"].take();
        assert_eq!(
            [&storage["level"], &storage["bytes_max"], &storage["backlog"]],
            [&json!("reached"), &json!(1 << 20), &json!(4)]
        );
        assert_eq!(call(&host, &token, "PATCH tenants/acme", json!({"quota_mib": 2})).await?.status, 403);
        assert_eq!(run(&host, "tenant show demo")?["storage"]["bytes_max"], Value::Null);
        host.admin().wait_for_metric("forebay_tenant_quotas{level=\"reached\"}", 1.0).await?;
        assert!(host.admin().get("/readyz").await?.to_string().contains("`acme` (reached)"));
        assert_eq!(received(&host, 1).await?, ["/sink"]);
        assert_eq!(host.sink.received()[0].headers["forebay-event-type"], "forebay.tenant.quota");

        run(&host, "tenant set acme --state active")?;
        assert_eq!(received(&host, 6).await?[..5], ["/acme.hooks"; 5]);
        assert_overload(&send(4).await?, 429, "quota_exceeded");
        let event = host.admin().get("/api/v1/events?tenant=acme").await?["items"][0].take();
        assert_overload(
            &host.admin().post("/api/v1/runs/replay", json!({"ids": event["run_ids"]})).await?,
            429,
            "quota_exceeded",
        );
        assert_fails(&host, "tenant set acme --quota-mib 0", "must be from 1");
        run(&host, "tenant set acme --quota-mib 2")?;
        assert_eq!(send(4).await?.status, 202);
        assert_eq!(run(&host, "tenant set acme --default-quota")?["storage"]["level"], "reached");
        Ok(())
    }
}
