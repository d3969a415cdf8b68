//! What tokens with the roles `application` and `deploy`, which are meant for programs, may and may not do.

use forebay_testkit::pack_file::with_statements;
use forebay_wasm::PackFile;

use super::leaks::{id, script, wait_for};
use super::roles::{activate_with, admitted};
use super::*;
use crate::support::harness::edit_config;

/// Writes a pack file, and returns its path.
fn write(harness: &Harness, name: &str, pack: &[u8]) -> anyhow::Result<String> {
    let file = harness.deployment.path().join(name);
    std::fs::write(&file, pack)?;
    Ok(file.display().to_string())
}

/// Returns the `scripted` pack, with another default for its setting `value`.
fn with_setting(value: &str) -> anyhow::Result<Vec<u8>> {
    let pack = PackFile::parse(&std::fs::read(paths::pack("scripted"))?)?;
    let manifest = pack.manifest_text.replace(r#"value = """#, &format!("value = '{value}'"));
    Ok(PackFile::encode(&manifest, &pack.component)?)
}

fn oauth2_app() -> Value {
    json!({
        "type": "oauth2", "client_id": "app", "client_secret": "secret", "account": "{/org}",
        "authorize_url": "https://id.example/authorize", "token_url": UNREACHABLE_URL,
    })
}

fn succeed(client: &Client, line: &str) -> String {
    let (code, output) = client.cli(line);
    assert_eq!(code, 0, "{line}: {output}");
    output
}

/// The role `application` includes `send` and `connect`. If its token is for all tenants, it also creates and deletes
/// tenants, and sees when a deletion has finished.
#[tokio::test(flavor = "multi_thread")]
async fn application_creates_and_deletes_only_customers() -> anyhow::Result<()> {
    let (_harness, root) = start(&[], "").await?;
    let app = root.create_token("shop --role application");
    succeed(&app, "tenant create acme");
    let limits = json!({"weight": 2, "packs": [], "quota_mib": 5, "quota_rows": 500});
    root.expect(200, "PATCH tenants/acme", limits.clone()).await;
    for (key, value) in limits.as_object().unwrap() {
        app.expect(403, "PATCH tenants/acme", json!({key: value})).await;
        app.expect(403, "PATCH tenants/acme", json!({key: null})).await;
        app.expect(403, "PATCH tenants/other", json!({key: value})).await;
    }
    app.expect(404, "GET tenants/other", Value::Null).await;

    for state in ["suspended", "disabled"] {
        app.expect(403, "PATCH tenants/acme", json!({"state": state})).await;
        root.expect(200, "PATCH tenants/acme", json!({"state": state})).await;
        app.expect(403, "PATCH tenants/acme", json!({"state": "active"})).await;
        app.expect(403, "DELETE tenants/acme", Value::Null).await;
        let tenant = app.expect(200, "PATCH tenants/acme", json!({})).await;
        assert_eq!((&tenant["state"], &tenant["storage"]["rows_max"]), (&json!(state), &json!(500)));
    }
    root.expect(200, "PATCH tenants/acme", json!({"state": "active"})).await;

    let requests = [
        ("PATCH tenants/demo", json!({})),
        ("DELETE tenants/demo", Value::Null),
        ("PUT connections/crm?tenant=demo", json!({"fields": {"key": "k"}})),
        ("DELETE connections/crm?tenant=demo", Value::Null),
        ("POST connections/crm/links?tenant=demo", json!({"create_tenant": true})),
        ("GET tenants", Value::Null),
        ("PUT destinations/sink/bindings/acme", json!({})),
        ("POST tokens", json!({"name": "wider", "roles": ["admin"]})),
        ("POST tokens?tenant=acme", json!({"name": "same", "roles": ["application"]})),
    ];
    assert_eq!(admitted(&app, &requests.map(|(line, body)| (line.to_owned(), body))).await, [""; 0]);
    let own = root.create_token("own --role application --tenant acme");
    own.get("tenants/acme").await;
    own.expect(403, "DELETE tenants/acme", Value::Null).await;

    assert!(succeed(&app, "tenant delete acme --yes").contains("erased acme"));
    app.expect(404, "GET tenants/acme", Value::Null).await;
    let entry = root.get("audit?actor=shop&operation=delete_tenant").await["items"][0].take();
    assert_eq!((&entry["tenant"], &entry["status"]), (&json!("acme"), &json!(200)));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn application_controls_only_offered_flows_and_sees_no_execution() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let app = root.create_token("shop --role application");
    app.expect(200, "PATCH tenants/acme", json!({})).await;
    let signal = |name: &str| json!({"pack": "scripted", "name": name, "key": "k"});
    let ops = json!([
        {"call": {"to": "sink", "path": "/private"}},
        {"progress": {"done": 1}},
        {"wait": {"name": "go", "key": "k", "timeout_ms": 3_600_000}},
        {"reject_unless": "fixed"},
    ]);
    let request = json!({"pack": "scripted", "flow": "child", "input": {"ops": ops}});
    app.expect(403, "POST runs?tenant=acme", request.clone()).await;
    activate_with(&harness, &root, "api = { flows = ['child'], signals = ['go'] }")?;
    let mut with_source = request.clone();
    with_source["source_key"] = "k".into();
    app.expect(403, "POST runs?tenant=acme", with_source).await;
    app.expect(403, "POST signals?tenant=acme", signal("approved")).await;

    let command = format!("run start scripted child --tenant acme --idempotency-key a --input {}", request["input"]);
    let started: Value = serde_json::from_str(&succeed(&app, &format!("{command} --json")))?;
    let run = id(&started);
    wait_for(&app, &format!("runs/{run}"), |run| run["waiting"]["reason"] == "signal").await?;
    let (code, followed) = app.cli(&format!("{command} --wait --timeout 1ms"));
    assert!(code == 7 && followed.contains("progress: {\"done\":1}\nwaiting: signal (go)"), "{followed}");
    let shown = succeed(&app, &format!("run show {run}"));
    assert!(shown.contains("signal (go) until ") && shown.contains(r#"{"done":1}"#), "{shown}");
    assert!(!shown.contains("/private"), "{shown}");
    assert!(succeed(&root, &format!("run show {run}")).contains("/private"));
    app.expect(403, &format!("GET executions/{run}?journal=true"), Value::Null).await;

    app.expect(202, "POST signals?tenant=acme", signal("go")).await;
    let (code, followed) = app.cli(&format!("{command} --wait"));
    assert!(code == 1 && followed.contains("scripted rejection"), "{followed}");
    let webhook = script(&harness, &root, json!([{"reject_unless": "fixed"}])).await?;
    let other = id(&webhook["runs"][0]);
    let listed = succeed(&app, "run list --status failed");
    assert!(listed.contains(run) && listed.contains("scripted rejection") && !listed.contains(other), "{listed}");
    assert_eq!(app.cli(&format!("run show {other}")).0, 1);
    assert_eq!(app.cli(&format!("run replay {run}")).0, 1);

    activate_with(&harness, &root, "api = { signals = ['go'] }")?;
    app.get(&format!("runs/{run}")).await;
    let later = root.expect(202, "POST runs?tenant=acme", request).await;
    // It will be notified of that run's end, and so may read it.
    app.get(&format!("runs/{}", id(&later))).await;
    assert!(!succeed(&app, "run list").contains(id(&later)));
    let withdrawn = app.expect(403, &format!("POST runs/{}/cancel", id(&later)), Value::Null).await;
    assert!(withdrawn.to_string().contains("api.flows"), "{withdrawn}");
    Ok(())
}

/// The role `application` gives no rights in a tenant that the configuration defines, nor to a start, signal or send
/// that names no tenant, unless its token is limited to that tenant.
#[tokio::test(flavor = "multi_thread")]
async fn application_has_no_rights_in_the_operators_tenants() -> anyhow::Result<()> {
    let (mut harness, root) = start(&["scripted"], "").await?;
    edit_config(&harness, |text| text.replace(r#"["demo"]"#, r#"["demo", "default"]"#))?;
    harness.stop().await?;
    harness.restart().await?;
    activate_with(&harness, &root, "api = { flows = ['child'], signals = ['go'] }")?;
    let app = root.create_token("shop --role application");
    app.expect(200, "PATCH tenants/acme", json!({})).await;
    root.expect(200, "PUT credentials/crm?shared=true", oauth2_app()).await;
    let flow = json!({"pack": "scripted", "flow": "child", "input": {"ops": [{"sleep": 3_600_000}]}});
    let message = json!({"destination": "sink", "body": 1, "delay_ms": 3_600_000});
    let mut runs = Vec::new();
    for (tenant, query) in [("acme", "?tenant=acme"), ("demo", "?tenant=demo"), ("default", "")] {
        let run = root.expect(202, &format!("POST runs{query}"), flow.clone()).await;
        let run = id(&run);
        let sent = root.expect(202, &format!("POST messages{query}"), message.clone()).await;
        let sent = id(&sent["items"][0]["messages"][0]);
        let requests = [
            (format!("POST runs{query}"), flow.clone()),
            (format!("POST signals{query}"), json!({"pack": "scripted", "name": "go", "key": "k"})),
            (format!("POST messages{query}"), message.clone()),
            (format!("GET tenants/{tenant}"), Value::Null),
            (format!("GET runs?tenant={tenant}"), Value::Null),
            (format!("GET runs/{run}"), Value::Null),
            (format!("GET runs/{run}?wait_ms=1"), Value::Null),
            (format!("POST runs/{run}/resolve"), json!({"as": "failed"})),
            (format!("POST runs/{run}/cancel"), Value::Null),
            (format!("POST messages/{sent}/reschedule"), json!({"delay_ms": 7_200_000})),
            (format!("POST messages/{sent}/cancel"), Value::Null),
            ("POST messages/cancel".to_owned(), json!({"ids": [sent]})),
            (format!("GET connections?tenant={tenant}"), Value::Null),
            (format!("GET connections/crm?tenant={tenant}"), Value::Null),
            (format!("GET packs/scripted/schedules/{tenant}"), Value::Null),
            (format!("PATCH packs/scripted/schedules/{tenant}"), json!({"name": "sync", "paused": true})),
        ];
        let allowed = admitted(&app, &requests).await;
        assert_eq!(allowed.len(), if tenant == "acme" { requests.len() } else { 0 }, "{tenant}: {allowed:?}");
        // Either way of writing the wider scope down gives the rights back.
        for (name, scope) in [("limited", format!(" --tenant {tenant}")), ("explicit", ",send".to_owned())] {
            let trusted = root.create_token(&format!("{name}-{tenant} --role application{scope}"));
            trusted.expect(202, &format!("POST runs{query}"), flow.clone()).await;
        }
        runs.push(run.to_owned());
    }
    let listed = app.get("runs").await.to_string();
    assert_eq!(Vec::from_iter(runs.iter().map(|run| listed.contains(run))), [true, false, false]);

    for tenant in ["acme", "demo"] {
        let grant = json!({"access_token": "token", "account": tenant});
        root.expect(200, &format!("PUT connections/crm?tenant={tenant}"), grant).await;
    }
    let connections = app.get("connections").await["items"].take();
    assert_eq!((&connections[0]["tenant"], &connections[1]), (&json!("acme"), &Value::Null));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn recreated_tenant_has_no_more_than_a_new_one() -> anyhow::Result<()> {
    let (harness, root) = start(&[], "").await?;
    let app = root.create_token("shop --role application");
    // An admin may prepare the files of a tenant, but a customer must not get them by choosing its name.
    std::fs::create_dir(harness.deployment.host.secrets.join("acme"))?;
    harness.deployment.add_secret("acme/github", "known to the customer")?;
    app.expect(409, "PATCH tenants/acme", json!({})).await;
    root.expect(200, "PATCH tenants/acme", json!({"weight": 2, "packs": [], "quota_rows": 500})).await;
    app.expect(200, "PATCH tenants/acme", json!({})).await;
    succeed(&app, "tenant delete acme --yes");

    root.expect(200, "PUT credentials/crm?shared=true", oauth2_app()).await;
    let link = json!({"origin": "*", "create_tenant": true});
    for client in [&app, &root] {
        let refusal = client.expect(409, "PATCH tenants/acme", json!({})).await;
        assert!(refusal.to_string().contains("secrets directory"), "{refusal}");
        client.expect(409, "POST connections/crm/links?tenant=acme", link.clone()).await;
    }
    std::fs::remove_file(harness.deployment.host.secrets.join("acme/github"))?;
    let recreated = app.expect(200, "PATCH tenants/acme", json!({})).await;
    let new = app.expect(200, "PATCH tenants/other", json!({})).await;
    for setting in ["/state", "/weight", "/packs", "/storage/rows_max", "/storage/bytes_max"] {
        assert_eq!(recreated.pointer(setting), new.pointer(setting), "{setting}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn link_must_say_from_where_it_opens() -> anyhow::Result<()> {
    let (harness, root) = start(&[], "").await?;
    root.expect(200, "PUT credentials/crm?shared=true", oauth2_app()).await;
    let app = root.create_token("shop --role application");
    for client in [&app, &root] {
        let refusal =
            client.expect(422, "POST connections/crm/links?tenant=acme", json!({"create_tenant": true})).await;
        assert!(refusal.to_string().contains("`origin`"), "{refusal}");
    }
    root.expect(404, "GET tenants/acme", Value::Null).await;
    root.expect(422, "POST credentials/crm/links?shared=true", json!({})).await;

    let intake = harness.deployment.host.intake;
    let link = succeed(&root, "connection link crm --tenant demo --no-wait");
    let path = link.trim().replace(&format!("http://{intake}"), "");
    assert_eq!(forebay_testkit::http::get(intake, &path).await?.status, 303);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn deploy_token_does_not_undo_a_deactivation_or_a_removal() -> anyhow::Result<()> {
    let (harness, root) = start(&[], "").await?;
    let deployer = root.create_token("ci --role deploy");
    let old = write(&harness, "old.fpk", &with_setting("old")?)?;
    let new = write(&harness, "new.fpk", &with_setting("new")?)?;
    succeed(&deployer, &format!("pack install {old}"));
    succeed(&deployer, "pack activate scripted@1");
    // The run keeps retention from deleting the removed pack.
    script(&harness, &root, json!([])).await?;
    let refused = |command: String| {
        let (code, output) = deployer.cli(&command);
        assert!(code == 1 && output.contains("the role `admin`"), "{command}: {output}");
    };

    succeed(&root, "pack activate scripted@none");
    refused("pack activate scripted@1".to_owned());
    refused(format!("pack install {new} --activate"));
    succeed(&root, &format!("pack install {new}"));
    refused("pack activate scripted@2".to_owned());

    root.expect(200, "DELETE packs/scripted", Value::Null).await;
    refused("pack activate scripted@1".to_owned());
    refused(format!("pack install {old}"));

    succeed(&root, "pack activate scripted@1");
    succeed(&deployer, &format!("pack install {new} --activate"));
    Ok(())
}

/// The role `deploy` lists, previews, installs, activates and rolls back generations, and does nothing else. Unless the
/// token also has the role `read`, its previews name the events that differ and their routes, but nothing that a flow
/// has produced.
#[tokio::test(flavor = "multi_thread")]
async fn deploy_token_rolls_out_and_back_but_reads_nothing() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let deployer = root.create_token("ci --role deploy");
    let reader = root.create_token("review --role deploy,read");
    let old = write(&harness, "old.fpk", &with_setting("old")?)?;
    let new = write(&harness, "new.fpk", &with_setting("new")?)?;
    succeed(&deployer, &format!("pack install {old} --activate"));
    let event = script(&harness, &root, json!([{"call": {"to": "sink", "path": "/private/{setting}"}}])).await?;

    succeed(&deployer, &format!("pack install {new}"));
    for candidate in [new.as_str(), "scripted@3"] {
        for format in ["", "--json"] {
            let command = format!("pack preview {candidate} --fail-on-change {format}");
            let (code, output) = deployer.cli(&command);
            assert!(code == 6 && output.contains(id(&event)) && !output.contains("/private"), "{output}");
            assert!(reader.cli(&command).1.contains("/private/new"), "{command}");
        }
    }
    succeed(&deployer, "pack activate scripted@3");
    assert!(succeed(&deployer, "pack activate scripted@previous").contains("scripted@2 is active"));
    assert!(succeed(&deployer, "pack show scripted").contains("scripted@3"));

    let requests = [
        ("POST packs/scripted/activate", json!({"generation": "none"})),
        ("POST packs/scripted/drain", json!({"generation": 1, "fail": true})),
        ("DELETE packs/scripted", Value::Null),
        ("PATCH packs/scripted/settings/demo", json!({"overrides": {"value": "a"}})),
        ("POST events/verify", json!({"last": 1})),
        ("POST tokens", json!({"name": "wider", "roles": ["admin"]})),
    ];
    assert_eq!(admitted(&reader, &requests.map(|(line, body)| (line.to_owned(), body))).await, [""; 0]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn deploy_token_approves_no_statement() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let deployer = root.create_token("ci --role deploy");
    let statements = json!({"api": {"wipe": {"sql": "DELETE FROM contact WHERE tenant = :tenant"}}});
    let file = write(&harness, "sql.fpk", &with_statements(&with_setting("old")?, &statements)?)?;
    let installed: Value = serde_json::from_str(&succeed(&deployer, &format!("pack install {file} --json")))?;
    let digest = installed["unapproved"]["digest"].as_str().unwrap();
    for (command, expected) in [
        (format!("pack install {file} --approve {digest}"), 1),
        (format!("pack activate scripted@2 --approve {digest}"), 1),
        // The check of options takes this for an option that is not set.
        (format!("pack install {file} --activate --approve false"), 4),
        (format!("pack install {file} --activate"), 4),
        ("pack activate scripted@2".to_owned(), 4),
    ] {
        let (code, output) = deployer.cli(&command);
        assert_eq!(code, expected, "{command}: {output}");
    }
    deployer.expect(400, "POST packs/scripted/activate", json!([2, false, digest])).await;
    assert!(deployer.get("packs").await["items"][0]["unapproved"].is_object());

    // Once an admin has approved the text, later versions need no admin.
    succeed(&root, &format!("pack install {file} --approve {digest}"));
    let later = write(&harness, "later.fpk", &with_statements(&with_setting("new")?, &statements)?)?;
    succeed(&deployer, &format!("pack install {later} --activate"));
    Ok(())
}
