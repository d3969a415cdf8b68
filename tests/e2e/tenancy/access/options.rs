//! A tenant's token may call some operations, but their options must not let it repeat a write, skip a delivery or
//! reach work that is not its own.

use forebay_testkit::receiver::{Receiver, Reply};

use super::leaks::{id, script, send, wait_for};
use super::roles::{activate_with, admitted, waiting_run};
use super::*;

/// Any option of a replay other than `dry_run` needs an operator of all tenants.
#[tokio::test(flavor = "multi_thread")]
async fn tenant_repeats_no_write_by_replaying() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    let ops = json!([{"call": {"to": "sink", "method": "POST"}}, {"reject_unless": "fixed"}]);
    let parent = script(&harness, &root, json!([{"child": {"ops": ops}}])).await?;
    let emitted = script(&harness, &root, json!([{"emit": "sink"}])).await?;
    let failed = script(&harness, &root, ops).await?;
    let child = &parent["runs"][0]["steps"][0]["child"];
    let requests = [
        ("from_start=true&allow_repeats=true", child),
        ("", child),
        ("dry_run=true", child),
        ("", &emitted["runs"][0]),
        ("from_step=0", &failed["runs"][0]),
        ("allow_r%65peats=true", &failed["runs"][0]),
        ("allow_repeats=false", &failed["runs"][0]),
    ];
    let requests = requests.map(|(query, run)| (format!("POST runs/replay?{query}"), json!({"ids": [id(run)]})));
    assert_eq!(admitted(&tenant, &requests).await, ["POST runs/replay?allow_repeats=false"]);
    Ok(())
}

/// At a shared destination, a tenant's token cannot resolve, redrive or replay an uncertain attempt.
#[tokio::test(flavor = "multi_thread")]
async fn tenant_neither_repeats_nor_skips_a_shared_delivery() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    // Nothing answers here, so the outcome of the attempt is unknown.
    let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}/", silent.local_addr()?);
    root.expect(200, "PUT destinations/bank", json!({"url": url, "deadline_ms": 200, "uncertain": "hold"})).await;
    let path = send(&root, "demo", "bank").await;
    let uncertain = wait_for(&root, &path, |message| message["state"] == "uncertain").await?;
    root.expect(200, "POST lanes/gate", json!({"destination": "sink", "gate": "paused"})).await;
    let run = waiting_run(&harness, &root, json!([{"compensate": [{"call": {"to": "sink"}}]}]), "request").await?;
    let steps = wait_for(&root, "messages?destination=sink", |list| list["items"][0].is_object()).await?;
    let step = id(&steps["items"][0]);
    let requests = [
        (format!("POST {path}/resolve"), json!({"as": "retry"})),
        ("POST messages/redrive".to_owned(), json!({"ids": [id(&uncertain)]})),
        (format!("POST messages/{step}/reschedule"), json!({"delay_ms": 3_600_000})),
        (format!("POST messages/{step}/cancel"), Value::Null),
        ("POST messages/cancel".to_owned(), json!({"ids": [step]})),
        (format!("POST runs/{}/cancel?force=true", id(&run)), Value::Null),
    ];
    assert_eq!(admitted(&tenant, &requests).await, [""; 0]);
    assert_eq!(admitted(&root.create_token("operator --role operate"), &requests).await.len(), requests.len());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_resolves_only_its_own_runs_at_its_own_account() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    activate_with(&harness, &root, "api.flows = ['child']")?;
    let provider = Receiver::start(|request| match request.path.as_str() {
        "/me" => Reply::Status(http::StatusCode::OK),
        _ => Reply::Hangup,
    })
    .await?;
    let url = format!("http://{}", provider.address);
    let bearer = json!({"type": "bearer", "token": "{key}"});
    let form = json!({"type": "form", "check": format!("{url}/me"), "fields": [{"name": "key"}], "credential": bearer});
    root.expect(200, "PUT credentials/crm?shared=true", form).await;
    root.expect(200, "PUT connections/crm?tenant=demo", json!({"fields": {"key": "0123456789"}})).await;

    let tenant = root.create_token("tenant --role application --tenant demo");
    let app = root.create_token("app --role send");
    let monitor = root.create_token("monitor --role monitor");
    let shared = json!({"url": url, "uncertain": "hold"});
    let connected = json!({"url": url, "uncertain": "hold", "credential": "crm"});
    for (destination, starter, status) in [(&shared, &tenant, 403), (&connected, &app, 403), (&connected, &tenant, 200)]
    {
        root.expect(200, "PUT destinations/api", destination.clone()).await;
        let ops = json!([{"call": {"method": "POST", "path": "/mail?to=ada"}}]);
        let start = json!({"pack": "scripted", "flow": "child", "input": {"ops": ops}});
        let path = format!("runs/{}", id(&starter.expect(202, "POST runs?tenant=demo", start).await));
        let run = wait_for(&app, &path, |run| run["waiting"]["reason"] == "uncertain").await?;
        assert_eq!(run["waiting"]["held"][0]["path"], "/mail");
        assert_eq!(monitor.get(&path).await["waiting"]["held"][0]["path"], Value::Null);
        tenant.expect(status, &format!("POST {path}/resolve"), json!({"as": "failed"})).await;
        app.expect(if status == 200 { 409 } else { 200 }, &format!("POST {path}/resolve"), json!({"as": "failed"}))
            .await;
    }
    assert!(root.get("audit?operation=resolve_run").await.to_string().contains("demo/tenant"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn manifest_says_whether_callers_may_name_a_source() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let app = root.create_token("app --role send --tenant demo");
    let request = json!({"pack": "scripted", "flow": "child", "source_key": "k", "input": {"ops": []}});
    activate_with(&harness, &root, "api.flows = ['child']")?;
    app.expect(403, "POST runs", request.clone()).await;
    activate_with(&harness, &root, "api = { flows = ['child'], with_source_key = ['child'] }")?;
    app.expect(202, "POST runs", request).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn application_controls_only_what_belongs_to_connections() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let bearer = json!({"type": "bearer", "token": "{key}"});
    let provider = Receiver::start(|_| Reply::Status(http::StatusCode::OK)).await?;
    let check = format!("http://{}/me", provider.address);
    let form = json!({"type": "form", "check": check, "fields": [{"name": "key"}], "credential": bearer});
    root.expect(200, "PUT credentials/crm?shared=true", form.clone()).await;
    let schedules =
        "schedules = [{ name = 'sync', app = 'crm', every_seconds = 3600 }, { name = 'bill', every_seconds = 3600 }]";
    activate_with(&harness, &root, schedules)?;

    let app = root.create_token("app --role connect --tenant demo");
    let connection = json!({"fields": {"key": "0123456789"}});
    app.expect(200, "PUT connections/crm?tenant=demo", connection.clone()).await;
    let change = "PATCH packs/scripted/schedules/demo";
    app.expect(200, change, json!({"name": "sync", "every_seconds": 7200})).await;
    let requests = [
        ("PUT credentials/crm?tenant=demo", bearer),
        ("PUT credentials/crm?shared=true", form),
        ("PUT connections/crm?tenant=other", connection),
        (change, json!({"name": "sync", "every_seconds": 60})),
        (change, json!({"name": "bill", "paused": true})),
        ("PATCH packs/scripted/schedules/other", json!({"name": "sync", "paused": true})),
    ];
    for (line, body) in requests {
        let (status, response) = app.call(line, body).await;
        assert!(status == 403 || status == 404, "{line}: {response}");
    }

    let sender = root.create_token("sender --role send --tenant demo");
    let sync = sender.expect(202, "POST runs", json!({"pack": "scripted", "flow": "sync"})).await;
    sender.get(&format!("runs/{}", id(&sync))).await;
    assert!(sender.get("runs?flow=sync").await.to_string().contains(id(&sync)));
    sender.expect(403, &format!("POST runs/{}/cancel", id(&sync)), Value::Null).await;
    sender.expect(403, "POST runs", json!({"pack": "scripted", "flow": "bill"})).await;

    let owner = root.create_token("owner --role admin --tenant demo");
    owner.expect(200, "DELETE connections/crm?tenant=demo", Value::Null).await;
    owner.expect(200, "PUT credentials/crm?tenant=demo", json!({"type": "bearer", "token": "unchecked"})).await;
    sender.expect(409, "POST runs", json!({"pack": "scripted", "flow": "sync"})).await;
    let template = json!({"type": "template", "headers": {"x-keys": "{a}{b}"}, "secrets": {"a": "1", "b": "2"}});
    root.expect(200, "PUT credentials/two?tenant=demo", template).await;
    owner.expect(403, "PATCH credentials/two?tenant=demo", json!({"secrets": {"a": "3"}})).await;
    owner.expect(200, "PATCH credentials/two?tenant=demo", json!({"secrets": {"a": "3", "b": "4"}})).await;
    Ok(())
}
