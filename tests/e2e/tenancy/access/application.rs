//! What the application's token does beyond starting flows: timing schedules, and following other runs.

use forebay_testkit::receiver::Receiver;

use super::leaks::{id, script, wait_for};
use super::roles::{activate_with, waiting_run};
use super::*;

const SCHEDULES: &str = "api.schedules = ['digest']
schedules = [{ name = 'digest', cron = '0 9 * * MON-FRI' }, { name = 'bill', cron = '@monthly' }]";

#[tokio::test(flavor = "multi_thread")]
async fn application_times_the_schedules_that_a_pack_offers() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    activate_with(&harness, &root, SCHEDULES)?;
    let app = root.create_token("app --role application");
    app.expect(200, "PATCH tenants/acme", json!({})).await;
    let tenant = root.create_token("own --role application --tenant acme");
    let change = "PATCH packs/scripted/schedules/acme";

    let zoned = app.expect(200, change, json!({"name": "digest", "time_zone": "Asia/Tokyo"})).await;
    assert_eq!(zoned["cadence"], "0 9 * * MON-FRI in Asia/Tokyo");
    assert!(zoned["next_at"].as_str().unwrap().ends_with("T00:00:00.000Z"), "{zoned}");
    let own = tenant.expect(200, change, json!({"name": "digest", "cron": " 30  8 * * *\n"})).await;
    assert_eq!([&own["cron"], &own["time_zone"]], ["30 8 * * *", "Asia/Tokyo"]);

    for (client, status, mut body, reason) in [
        (&app, 422, json!({"cron": "daily"}), "`cron` is invalid"),
        (&app, 422, json!({"cron": "0 25 * * *"}), "`cron` is invalid in its hour field"),
        (&app, 400, json!({"every_seconds": -1}), "every_seconds: invalid value"),
        (&app, 400, json!({"cron": 5}), "cron: invalid type"),
        (&app, 422, json!({"cron": " \t"}), "`cron` is blank"),
        (&app, 422, json!({"time_zone": " "}), "`time_zone` must be an IANA name"),
        (&app, 422, json!({"cron": "0 0 30 2 *"}), "matches no date"),
        (&app, 422, json!({"cron": "* * * * * *"}), "five fields"),
        (&app, 422, json!({"cron": format!("{}1 * * * *", "1,".repeat(200))}), "256 bytes"),
        (&app, 422, json!({"cron": "@daily", "every_seconds": 60}), "cannot be combined"),
        (&app, 422, json!({"time_zone": "Mars/Olympus"}), "IANA"),
        (&app, 422, json!({"time_zone": "+09:00"}), "IANA"),
        (&app, 422, json!({"every_seconds": 60, "time_zone": "CET"}), "no effect without `cron`"),
        (&tenant, 403, json!({"cron": "* * * * *"}), "less than 86400 s apart"),
        (&tenant, 403, json!({"cron": "0,1 0 1 1 *"}), "these can be 60 s apart"),
        (&tenant, 403, json!({"every_seconds": 86_399}), "less than 86400 s apart"),
    ] {
        body["name"] = json!("digest");
        let refusal = client.expect(status, change, body).await;
        assert!(refusal["error"]["message"].as_str().unwrap().contains(reason), "{refusal}");
    }
    app.expect(403, change, json!({"name": "bill", "time_zone": "CET"})).await;
    let listed = app.get("packs/scripted/schedules/acme").await;
    assert_eq!((&listed["items"][0]["cadence"], &listed["items"][1]), (&own["cadence"], &Value::Null));
    let run = app.expect(202, "POST runs?tenant=acme", json!({"pack": "scripted", "flow": "digest"})).await;
    assert!(app.get("runs?tenant=acme").await.to_string().contains(id(&run)));

    let (code, table) = root.cli("pack schedule scripted digest --tenant acme --cron @weekly --time-zone CET");
    assert!(code == 0 && table.contains("@weekly in CET") && table.contains("operator"), "{table}");
    app.expect(403, change, json!({"name": "digest", "time_zone": ""})).await;
    let (code, table) = root.cli("pack schedule scripted digest --tenant acme --cron= --time-zone=");
    assert!(code == 0 && table.contains("0 9 * * MON-FRI in UTC"), "{table}");
    app.expect(200, change, json!({"name": "digest", "time_zone": "CET"})).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_change_of_a_schedule_names_its_cause() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    activate_with(&harness, &root, SCHEDULES)?;
    let app = root.create_token("app --role application");
    app.expect(200, "PATCH tenants/acme", json!({})).await;
    let sender = root.create_token("sender --role send");

    for (client, status, cron, reason) in [
        (&sender, 403, "@daily", "lacks the role `operate` or `connect`"),
        (&app, 422, "0 25 * * *", "hour field (0-23): `25`"),
        (&app, 422, "0 9 * *", "expected five fields"),
    ] {
        let body = json!({"name": "digest", "cron": cron});
        let refusal = client.expect(status, "PATCH packs/scripted/schedules/acme", body).await;
        assert!(refusal["error"]["message"].as_str().unwrap().contains(reason), "{refusal}");
    }
    Ok(())
}

/// The application follows the flows of connections, and the descendants of those and of its own runs, but controls
/// none of them.
#[tokio::test(flavor = "multi_thread")]
async fn application_follows_the_first_import_and_its_own_descendants() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let provider = Receiver::start(|_| Reply::OK).await?;
    let form = json!({
        "type": "form", "check": format!("http://{}/me", provider.address), "fields": [{"name": "key"}],
        "credential": {"type": "bearer", "token": "{key}"},
    });
    root.expect(200, "PUT credentials/crm?shared=true", form).await;
    let import = json!({"start": {"ops": [{"progress": "40%"}, {"sleep": 3_600_000}]}});
    let ops = json!([{"start": {"ops": [import]}}]);
    let pack = forebay_wasm::PackFile::parse(&std::fs::read(paths::pack("scripted"))?)?;
    let manifest =
        pack.manifest_text.replace("[settings]", &format!("[settings]\nsubscribe = '{}'", json!({"ops": ops})));
    let manifest =
        format!("api.flows = ['child']\nconnections = [{{ app = 'crm', on_connect = 'subscribe' }}]\n{manifest}");
    let file = harness.deployment.path().join("importing.fpk");
    std::fs::write(&file, forebay_wasm::PackFile::encode(&manifest, &pack.component)?)?;
    assert_eq!(root.cli(&format!("pack install {} --activate", file.display())).0, 0);

    let app = root.create_token("app --role application");
    app.expect(200, "PATCH tenants/acme", json!({})).await;
    let connection = app.expect(200, "PUT connections/crm?tenant=acme", json!({"fields": {"key": "0123456789"}})).await;
    let own = json!({"pack": "scripted", "flow": "child", "input": {"ops": ops}});
    app.expect(202, "POST runs?tenant=acme", own.clone()).await;
    root.expect(202, "POST runs?tenant=demo", own).await;
    forebay_testkit::http::post(harness.deployment.host.intake, "/in/acme/ordered", &json!({"key": "k", "ops": ops}))
        .await?;
    let items = |list: &Value| list["items"].as_array().cloned().unwrap_or_default();
    let imports = |list: &Value| items(list).iter().filter(|run| run["progress"] == "40%").count();
    let all = items(&wait_for(&root, "runs", |list| imports(list) == 4).await?);

    let followed = app.get("runs").await;
    assert_eq!((items(&followed).len(), imports(&followed)), (6, 2), "{followed}");
    assert_eq!(imports(&app.get(&format!("runs?tenant=acme&flow=child&connection={}", id(&connection))).await), 1);
    for run in &all {
        let status = if followed.to_string().contains(id(run)) { 200 } else { 403 };
        app.expect(status, &format!("GET runs/{}", id(run)), Value::Null).await;
        if run["progress"] == "40%" {
            app.expect(403, &format!("POST runs/{}/cancel", id(run)), Value::Null).await;
        }
    }
    assert_eq!(imports(&root.create_token("sender --role send").get("runs").await), 0);
    assert_eq!(imports(&root.create_token("watcher --role application,monitor").get("runs").await), 2);
    assert_eq!(imports(&root.create_token("other --role application --tenant demo").get("runs").await), 1);
    Ok(())
}

/// The application reads each run that it is notified of, even once that has recovered, and no other run of a webhook.
#[tokio::test(flavor = "multi_thread")]
async fn application_reads_the_runs_that_it_is_notified_of() -> anyhow::Result<()> {
    read_notified_runs("").await
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn application_reads_notified_runs_on_a_database_server() -> anyhow::Result<()> {
    let url = Backend::current().create_database();
    read_notified_runs(&format!("[database]\nurl = '{url}'\n[store]\nshards = 1")).await
}

async fn read_notified_runs(database: &str) -> anyhow::Result<()> {
    let settings = format!("[notifications]\ndestination = 'notifications'\n{database}");
    let (harness, root) = start(&["scripted"], &settings).await?;
    let app = root.create_token("app --role application --tenant demo");
    let status =
        async |client: &Client, run: &Value| client.call(&format!("GET runs/{}", id(run)), Value::Null).await.0;
    let run_of = async |ops: Value| anyhow::Ok(script(&harness, &root, ops).await?["runs"][0].take());
    let healthy = run_of(json!([])).await?;
    let dismissed = run_of(json!([{"reject_unless": "never"}])).await?;
    run_of(json!([{"continue": {"ops": [{"reject_unless": "fixed"}]}}])).await?;
    let failed = wait_for(&app, "runs?status=failed", |list| list["items"][1].is_object()).await?["items"][0].take();
    assert!(app.get(&format!("runs/{}", id(&dismissed))).await["error"].to_string().contains("scripted rejection"));
    assert_eq!(app.get("runs").await["items"], json!([]));

    root.expect(200, &format!("POST runs/{}/skip?dismiss=true", id(&dismissed)), Value::Null).await;
    root.expect(200, "PATCH packs/scripted/settings/demo", json!({"overrides": {"value": "fixed"}})).await;
    root.expect(200, "POST runs/replay", json!({"ids": [id(&failed)]})).await;
    wait_for(&app, &format!("runs/{}", id(&failed)), |run| run["status"] == "succeeded").await?;

    let request = json!({"pack": "scripted", "flow": "child", "input": {"ops": []}});
    let started = root.expect(202, "POST runs?tenant=demo", request).await;
    let silent = Receiver::start(|_| Reply::Hangup).await?;
    let api = json!({"url": format!("http://{}", silent.address), "uncertain": "hold"});
    root.expect(200, "PUT destinations/api", api).await;
    let stuck = waiting_run(&harness, &root, json!([{"call": {"method": "POST", "path": "/a"}}]), "request").await?;
    wait_for(&app, "runs?stuck=true", |list| list["items"][0]["id"] == stuck["id"]).await?;
    app.expect(403, &format!("POST runs/{}/resolve", id(&stuck)), json!({"as": "failed"})).await;
    root.expect(200, &format!("POST runs/{}/resolve", id(&stuck)), json!({"as": "failed"})).await;
    wait_for(&app, &format!("runs/{}", id(&stuck)), |run| run["status"] == "succeeded").await?;

    assert_eq!(status(&app, &healthy).await, 403);
    let sender = root.create_token("sender --role send");
    let for_customers = root.create_token("customers --role application");
    for run in [&dismissed, &failed, &started, &stuck] {
        let statuses = [status(&app, run).await, status(&sender, run).await, status(&for_customers, run).await];
        assert_eq!(statuses, [200, 403, 403], "{run}");
    }
    Ok(())
}
