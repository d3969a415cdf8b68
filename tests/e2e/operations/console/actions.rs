//! An action does what its dialog says and nothing else, even if it is repeated or confirmed from a stale page.

use forebay_testkit::http::Connection;
use forebay_wasm::PackFile;

use super::*;
use crate::support::harness::UNREACHABLE_URL;
use crate::support::paths;

/// Sends a request to a path below `/api/v1/`, asserts its status and returns its body.
pub(super) async fn call(harness: &Harness, status: u16, line: &str, body: Value) -> anyhow::Result<Value> {
    let (method, path) = line.split_once(' ').expect("a method and a path");
    let mut connection = Connection::open(harness.deployment.host.admin).await?;
    let response = connection.call(method, &format!("/api/v1/{path}"), &body).await?;
    assert_eq!(response.status.as_u16(), status, "{line} {body}: {:?}", response.body);
    response.json()
}

/// Loads a view in a new page, so that it has the host's present state.
pub(super) async fn load(browser: &Browser, harness: &Harness, view: &str) -> anyhow::Result<()> {
    browser.open("about:blank").await?;
    browser.open(&format!("{}{view}", console_url(harness))).await?;
    browser.wait_until("view loaded", "return document.querySelector('main:not([aria-busy]) h1') !== null").await
}

/// Sets a control of the open dialog, if it has one of that name. Unlike typing, this reaches collapsed fields too.
pub(super) async fn set_field(browser: &Browser, name: &str, value: &str) -> anyhow::Result<()> {
    let script = format!(
        "const control = document.querySelector('dialog[open] [name={name}]'); \
         if (control) control.value = '{value}'; \
         control?.dispatchEvent(new Event('change', {{ bubbles: true }}))"
    );
    browser.run(&script).await.map(drop)
}

/// Submits the open dialog, and returns its result or its error.
pub(super) async fn confirm(browser: &Browser) -> anyhow::Result<String> {
    browser.click("//dialog//button[@type='submit' and not(@disabled)]").await?;
    let read = async || browser.run("return document.querySelector('.outcome .notice')?.innerText").await;
    Ok(wait::until("the outcome", read, Value::is_string).await?.as_str().unwrap_or_default().to_owned())
}

/// Returns all values of a boolean or an enum, and none for a schema of another type.
pub(super) fn choices(schema: &Value) -> Vec<Value> {
    if schema["type"] == "boolean" {
        return vec![json!(true), json!(false)];
    }
    let mut values = schema["enum"].as_array().cloned().unwrap_or_default();
    values.extend(schema["anyOf"].as_array().into_iter().flatten().flat_map(choices));
    values
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn editing_a_destination_changes_only_the_edited_field() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&[]).await?;
    let document = harness.admin().get("/api/v1/openapi.json").await?;
    let properties = document["components"]["schemas"]["DestinationSpec"]["properties"].as_object().unwrap();
    let mut keys = Vec::from_iter(properties.iter().map(|(key, schema)| (key.as_str(), choices(schema))));
    // A preset is not a setting: it stands for the values of others.
    keys.retain(|(key, values)| *key != "preset" && !values.is_empty());
    let rounds = keys.iter().map(|(_, values)| values.len()).max().unwrap();
    for round in 0..rounds {
        let mut spec = json!({"url": UNREACHABLE_URL, "credential": "crm", "permanent_statuses": ["400", "422"]});
        for (key, values) in &keys {
            spec[*key] = values[round % values.len()].clone();
        }
        let mut expected = call(&harness, 200, "PUT destinations/crm", spec).await?["destination"]["settings"].take();
        load(&browser, &harness, "#/destinations/crm").await?;
        browser.click_button("Edit…").await?;
        set_field(&browser, "deadline_ms", "1234").await?;
        confirm(&browser).await?;
        expected["deadline_ms"] = json!(1234);
        assert_eq!(harness.admin().get("/api/v1/destinations/crm").await?["settings"], expected);
    }

    // An item of this list can contain a space.
    load(&browser, &harness, "#/destinations/crm").await?;
    browser.click_button("Edit…").await?;
    set_field(&browser, "idempotent", "/search, PATCH /issues/*").await?;
    set_field(&browser, "http2", "true").await?;
    let outcome = confirm(&browser).await?;
    let settings = harness.admin().get("/api/v1/destinations/crm").await?["settings"].take();
    assert_eq!(settings["idempotent"], json!(["/search", "PATCH /issues/*"]), "{outcome}");
    assert_eq!(settings["http2"], true);
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn saving_an_unchanged_form_changes_nothing() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&["scripted"]).await?;
    let app = json!({
        "type": "form", "fields": [{"name": "user"}, {"name": "key"}],
        "credential": {"type": "basic", "username": "{user}", "password": "{key}"},
    });
    call(&harness, 200, "PUT credentials/crm?shared=true", app).await?;
    call(&harness, 200, "PUT destinations/crm", json!({"url": UNREACHABLE_URL, "http2": true})).await?;
    call(&harness, 200, "PATCH tenants/acme", json!({"packs": [], "weight": 7, "quota_mib": 3})).await?;
    call(&harness, 200, "PATCH packs/scripted/settings/demo", json!({"overrides": {"value": "\n a\r\nb"}})).await?;
    for (view, button, path) in [
        ("#/tenants/demo", "Settings…", "/api/v1/packs/scripted/settings/demo"),
        ("#/apps", "Edit…", "/api/v1/credentials/crm?shared=true"),
        ("#/destinations/crm", "Edit…", "/api/v1/destinations/crm"),
        ("#/tenants/acme", "Edit…", "/api/v1/tenants/acme"),
    ] {
        let before = harness.admin().get(path).await?;
        load(&browser, &harness, view).await?;
        browser.click_button(button).await?;
        let outcome = confirm(&browser).await?;
        assert_eq!(harness.admin().get(path).await?, before, "{view}");
        assert_eq!(outcome, "Nothing was changed.", "{view}");
    }
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn tenant_is_edited_from_no_packs_to_all_and_back() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&[]).await?;
    call(&harness, 200, "PATCH tenants/acme", json!({"packs": []})).await?;
    for (selection, packs) in [("all", Value::Null), ("none", json!([]))] {
        load(&browser, &harness, "#/tenants/acme").await?;
        browser.click_button("Edit…").await?;
        set_field(&browser, "pack_selection", selection).await?;
        confirm(&browser).await?;
        assert_eq!(harness.admin().get("/api/v1/tenants/acme").await?["packs"], packs);
    }
    browser.close().await
}

/// Returns the tenant of each gate that is not open, which is null for that of a whole destination.
async fn gated_tenants(harness: &Harness) -> anyhow::Result<Value> {
    let lanes = harness.admin().get("/api/v1/lanes").await?;
    Ok(lanes["gates"].as_array().into_iter().flatten().map(|gate| gate["tenant"].clone()).collect())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn resume_opens_only_the_gate_that_it_names() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&[]).await?;
    call(&harness, 200, "POST lanes/gate", json!({"destination": "sink", "tenant": "demo", "gate": "closed"})).await?;
    call(&harness, 200, "PATCH tenants/acme", json!({})).await?;
    call(&harness, 200, "PATCH tenants/acme", json!({"state": "suspended"})).await?;
    call(&harness, 202, "POST messages?tenant=acme", json!({"destination": "sink", "body": 1})).await?;
    load(&browser, &harness, "#/operations?tenant=acme").await?;
    browser.click("//table[@aria-label='Lanes']//button[normalize-space()='Resume…']").await?;
    let outcome = confirm(&browser).await?;
    assert_eq!(gated_tenants(&harness).await?, json!(["demo"]));
    assert!(outcome.contains("tenant `acme` is suspended"), "{outcome}");

    call(&harness, 200, "POST lanes/gate", json!({"destination": "sink", "gate": "paused"})).await?;
    load(&browser, &harness, "#/destinations/sink").await?;
    browser.click_button("Resume…").await?;
    let outcome = confirm(&browser).await?;
    assert_eq!(gated_tenants(&harness).await?, json!(["demo"]));
    assert!(outcome.contains("demo/sink (closed)"), "{outcome}");
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
async fn opening_a_gate_reports_the_other_gates() -> anyhow::Result<()> {
    let harness = Harness::start(&[]).await?;
    let gate = |tenant: Option<&str>, gate: &str| json!({"destination": "sink", "tenant": tenant, "gate": gate});
    call(&harness, 200, "POST lanes/gate", gate(None, "paused")).await?;
    let opened = call(&harness, 200, "POST lanes/gate", gate(Some("demo"), "open")).await?;
    assert_eq!(opened["notes"], json!(["`sink` is still paused for all tenants"]));

    call(&harness, 200, "POST lanes/gate", gate(Some("demo"), "closed")).await?;
    let opened = call(&harness, 200, "POST lanes/gate", gate(None, "open")).await?;
    assert_eq!(opened["notes"], json!(["kept the gates of tenants: demo/sink (closed)"]));
    assert_eq!(gated_tenants(&harness).await?, json!(["demo"]));

    call(&harness, 422, "POST lanes/gate?open_tenant_gates=true", gate(None, "paused")).await?;
    let opened = call(&harness, 200, "POST lanes/gate?open_tenant_gates=true", gate(None, "open")).await?;
    assert_eq!(opened["notes"], json!(["also opened the gates of tenants: demo/sink (closed)"]));
    assert_eq!(gated_tenants(&harness).await?, json!([]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn new_forms_refuse_a_name_that_exists() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&[]).await?;
    call(&harness, 200, "PUT tenants/demo/secrets/crm", json!({"values": ["new", "old"]})).await?;
    call(&harness, 200, "PUT credentials/crm?shared=true", json!({"type": "bearer", "token": "old"})).await?;
    call(&harness, 200, "PUT destinations/crm", json!({"url": UNREACHABLE_URL})).await?;
    call(&harness, 200, "PATCH tenants/crm", json!({})).await?;
    let client = vec![("token_url", UNREACHABLE_URL), ("client_id", "id"), ("client_secret", "other")];
    let forms = [
        ("#/tenants/demo", "New secret…", vec![("value", "other")], "/api/v1/tenants/demo/secrets"),
        ("#/credentials", "New credential…", vec![("token", "other")], "/api/v1/credentials/crm?shared=true"),
        ("#/apps", "New app…", client, "/api/v1/credentials/crm?shared=true"),
        ("#/destinations", "New destination…", vec![("url", UNREACHABLE_URL)], "/api/v1/destinations/crm"),
        ("#/tenants", "New tenant…", vec![("weight", "2")], "/api/v1/tenants/crm"),
    ];
    for (view, button, fields, path) in forms {
        let before = harness.admin().get(path).await?;
        load(&browser, &harness, view).await?;
        browser.click_button(button).await?;
        set_field(&browser, "name", "crm").await?;
        for (name, value) in fields {
            set_field(&browser, name, value).await?;
        }
        let outcome = confirm(&browser).await?;
        assert_eq!(harness.admin().get(path).await?, before, "{button}");
        assert!(outcome.contains("already exists"), "{button} {outcome}");
    }
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
async fn create_only_replaces_no_secret_or_credential() -> anyhow::Result<()> {
    let harness = Harness::start(&[]).await?;
    let create = "PUT tenants/demo/secrets/crm?create_only=true";
    call(&harness, 200, create, json!({"values": ["new", "old"]})).await?;
    call(&harness, 409, create, json!({"values": ["other"]})).await?;
    assert_eq!(harness.admin().get("/api/v1/tenants/demo/secrets").await?["items"][0]["values"], 2);
    assert_eq!(call(&harness, 200, "PUT tenants/demo/secrets/crm", json!({"values": ["other"]})).await?["values"], 1);

    let create = "PUT credentials/crm?tenant=demo&create_only=true";
    let basic = json!({"type": "basic", "username": "user", "password": "other"});
    call(&harness, 200, create, json!({"type": "bearer", "token": "old"})).await?;
    call(&harness, 409, create, basic.clone()).await?;
    assert_eq!(harness.admin().get("/api/v1/credentials/crm?tenant=demo").await?["type"], "bearer");
    assert_eq!(call(&harness, 200, "PUT credentials/crm?tenant=demo", basic).await?["type"], "basic");
    Ok(())
}

/// Starts a host with three generations of `scripted`, of which the last is active and the first has a waiting run.
async fn host_with_three_generations() -> anyhow::Result<Harness> {
    let harness = Harness::start(&["scripted"]).await?;
    call(&harness, 200, "POST lanes/gate", json!({"destination": "sink", "gate": "paused"})).await?;
    let script = json!({"key": "k", "ops": [{"call": {"to": "sink"}}]});
    forebay_testkit::http::post(harness.deployment.host.intake, "/in/demo/ordered", &script).await?;
    let messages = async || harness.admin().get("/api/v1/messages?destination=sink").await;
    wait::until("the run has started", messages, |page| page["items"][0].is_object()).await?;
    let pack = PackFile::parse(&std::fs::read(paths::pack("scripted"))?)?;
    for version in ["0.2.0", "0.3.0"] {
        let file = PackFile::encode(&pack.manifest_text.replace("0.1.0", version), &pack.component)?;
        harness.admin().deploy(&file).await?;
    }
    Ok(harness)
}

async fn active_generation(harness: &Harness) -> anyhow::Result<Value> {
    let packs = harness.admin().get("/api/v1/packs").await?;
    let active = packs["items"].as_array().into_iter().flatten().find(|item| item["stage"] == "active");
    Ok(active.map(|item| item["generation"].clone()).unwrap_or_default())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn stale_rollback_goes_back_no_further() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = host_with_three_generations().await?;
    load(&browser, &harness, "#/packs").await?;
    browser.click_button("Roll back…").await?;
    let dialog = browser.run("return document.querySelector('dialog').innerText").await?.to_string();
    call(&harness, 200, "POST packs/scripted/activate", json!({"generation": "previous"})).await?;
    let outcome = confirm(&browser).await?;
    assert_eq!(active_generation(&harness).await?, 2, "{outcome}");
    assert!(dialog.contains("to scripted@2"), "{dialog}");

    load(&browser, &harness, "#/packs").await?;
    browser.click_button("Roll back…").await?;
    let outcome = confirm(&browser).await?;
    assert_eq!(active_generation(&harness).await?, 1, "{outcome}");
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn drain_preselects_the_active_generation() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = host_with_three_generations().await?;
    // Without an active generation, the operator has to choose.
    for (generation, expected) in [("previous", "Move to scripted@2 (active)"), ("none", "Select…")] {
        call(&harness, 200, "POST packs/scripted/activate", json!({"generation": generation})).await?;
        load(&browser, &harness, "#/packs").await?;
        browser.click_button("Drain…").await?;
        let selected = browser.run("return document.querySelector('dialog [name=target] :checked').text").await?;
        assert_eq!(selected, expected);
    }
    browser.close().await
}

#[tokio::test(flavor = "multi_thread")]
async fn activation_needs_the_expected_generation_to_be_active() -> anyhow::Result<()> {
    let harness = host_with_three_generations().await?;
    for (status, generation) in
        [(200, json!("previous")), (409, json!("previous")), (409, json!(1)), (422, json!("none"))]
    {
        let request = json!({"generation": generation, "expected_active": 3});
        call(&harness, status, "POST packs/scripted/activate", request).await?;
        assert_eq!(active_generation(&harness).await?, 2);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn repeated_replay_is_not_counted() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&["github"]).await?;
    harness.deliver(&signed("delivery-1", "push", push_body(1, 2_000))).await?;
    harness.settle().await?;
    let execution = harness.admin().get("/api/v1/runs").await?["items"][0]["execution_id"].take();
    load(&browser, &harness, "#/runs").await?;
    browser.click("//td/input[@type='checkbox']").await?;
    browser.click_button("Replay 1 run…").await?;
    assert_eq!(call(&harness, 200, "POST runs/replay", json!({"ids": [execution]})).await?["applied"], 1);
    assert_eq!(confirm(&browser).await?, "0 runs replayed. 1 run was already replayed.");
    browser.close().await
}
