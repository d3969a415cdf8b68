//! A tenant changes only what it owns, and never undoes what an operator has decided.

use super::leaks::{id, script, send, wait_for};
use super::roles::{activate_with, activate_with_route, admitted, waiting_run};
use super::*;

/// Has another origin than [`UNREACHABLE_URL`].
const OTHER_URL: &str = "https://localhost:1";

fn requests<const N: usize>(requests: [(&str, Value); N]) -> Vec<(String, Value)> {
    requests.into_iter().map(|(line, body)| (line.to_owned(), body)).collect()
}

/// A tenant's token changes only messages that it has sent or that go to the tenant's own destinations, and only the
/// gates of those destinations.
#[tokio::test(flavor = "multi_thread")]
async fn tenant_leaves_the_work_of_packs_and_operators_alone() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    root.expect(200, "PUT destinations/sink/bindings/demo", json!({})).await;
    root.expect(200, "POST lanes/gate", json!({"destination": "sink", "gate": "paused"})).await;
    let timer = json!({"set_timer": {"name": "later", "ms": 3_600_000, "ops": []}});
    let paid = json!({"write_records": [{"key": "paid", "value": true}]});
    let event = script(&harness, &root, json!([paid, {"emit": "sink"}, timer])).await?;
    let parent = waiting_run(&harness, &root, json!([{"child": {"ops": [{"sleep": 3_600_000}]}}]), "call").await?;
    let sent = send(&root, "demo", "sink").await;
    let mut refused = requests([
        ("POST lanes/gate", json!({"destination": "sink", "gate": "closed"})),
        ("POST lanes/gate", json!({"destination": "timer:scripted", "gate": "paused"})),
        ("DELETE record?pack=scripted&key=paid", Value::Null),
        ("DELETE records?pack=scripted&prefix=", Value::Null),
        (&format!("POST {sent}/cancel"), Value::Null),
        (&format!("POST runs/{}/skip", id(&parent)), Value::Null),
        (&format!("POST runs/{}/cancel", id(&parent["steps"][0]["child"])), Value::Null),
        ("POST runs/cancel", json!({"ids": [id(&parent)]})),
        ("POST messages", json!({"destination": "sink", "type": "forebay.run.failed", "body": 1})),
        ("PUT destinations/demo.own", json!({"url": UNREACHABLE_URL, "weight": 1_000})),
    ]);
    for message in event["messages"].as_array().unwrap() {
        refused.push((format!("POST messages/{}/reschedule", id(message)), json!({"delay_ms": 7_200_000})));
        refused.push((format!("POST messages/{}/cancel", id(message)), Value::Null));
    }
    assert_eq!(admitted(&tenant, &refused).await, [""; 0]);

    tenant.expect(200, &format!("POST {}/cancel", send(&tenant, "demo", "sink").await), Value::Null).await;
    tenant.expect(200, "PUT destinations/demo.own", json!({"url": UNREACHABLE_URL})).await;
    for gate in ["paused", "open"] {
        tenant.expect(200, "POST lanes/gate", json!({"destination": "demo.own", "gate": gate})).await;
    }
    assert_eq!(root.get("lanes?destination=demo.own").await["gates"], json!([]));
    Ok(())
}

/// A tenant's token can neither change nor hide what an operator has set, although it can rotate the secrets of an
/// operator's credential.
#[tokio::test(flavor = "multi_thread")]
async fn tenant_undoes_no_configuration_of_an_operator() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    root.create_token("billing --role send --tenant demo");
    let form = json!({"type": "form", "fields": [{"name": "key"}], "credential": {"type": "bearer", "token": "{key}"}});
    root.expect(200, "PUT credentials/crm?shared=true", form).await;
    activate_with(&harness, &root, "schedules = [{ name = 'sync', app = 'crm', every_seconds = 3600 }]")?;
    let schedule = "PATCH packs/scripted/schedules/demo";
    let settings = "PATCH packs/scripted/settings/demo";
    let bearer = json!({"type": "bearer", "token": "0123456789abcdef"});
    for (line, body) in [
        (schedule, json!({"name": "sync", "paused": true, "every_seconds": 86_400})),
        (settings, json!({"overrides": {"value": "operator"}})),
        ("PUT tenants/demo/secrets/billing", json!({"values": [format!("whsec_{}", "A".repeat(32))]})),
        ("PUT credentials/bank?tenant=demo", bearer.clone()),
        ("PUT credentials/crm?tenant=demo", bearer.clone()),
        ("PUT credentials/invoices?shared=true", bearer.clone()),
        ("PUT destinations/demo.paused", json!({"url": UNREACHABLE_URL})),
        ("POST lanes/gate", json!({"destination": "demo.paused", "tenant": "demo", "gate": "paused"})),
        ("PUT destinations/demo.weighed", json!({"url": UNREACHABLE_URL, "weight": 2})),
    ] {
        root.expect(200, line, body).await;
    }
    // Repeating the operator's decision must not make it the tenant's own.
    tenant.expect(200, schedule, json!({"name": "sync", "paused": true})).await;
    tenant.expect(200, settings, json!({"overrides": {"value": "operator"}})).await;
    let refused = requests([
        ("POST runs", json!({"pack": "scripted", "flow": "sync"})),
        (schedule, json!({"name": "sync", "paused": false})),
        (schedule, json!({"name": "sync", "every_seconds": 0})),
        (settings, json!({"overrides": {"value": "tenant"}})),
        (settings, json!({"overrides": {"value": null}})),
        ("PUT destinations/demo.oracle", json!({"url": UNREACHABLE_URL, "secret": "billing"})),
        ("PUT destinations/demo.thief", json!({"url": UNREACHABLE_URL, "credential": "bank"})),
        ("PUT tenants/demo/secrets/billing", json!({"values": ["known"]})),
        ("DELETE tenants/demo/secrets/billing", Value::Null),
        // This is the name of a file, which signs the messages to a shared destination.
        ("PUT tenants/demo/secrets/notifications", json!({"values": ["unusable"]})),
        ("PUT credentials/bank", bearer.clone()),
        ("DELETE credentials/bank", Value::Null),
        ("PUT credentials/invoices", bearer),
        ("POST lanes/gate", json!({"destination": "demo.paused", "gate": "open"})),
        ("DELETE destinations/demo.paused", Value::Null),
        ("PATCH destinations/demo.weighed", json!({"weight": null})),
        ("DELETE destinations/demo.weighed", Value::Null),
        ("DELETE tokens/billing", Value::Null),
    ]);
    assert_eq!(admitted(&tenant, &refused).await, [""; 0]);

    // What an operator has given back, or has never touched, is the tenant's.
    root.expect(200, schedule, json!({"name": "sync", "paused": false, "every_seconds": 0})).await;
    root.expect(200, settings, json!({"overrides": {"value": null}})).await;
    for (line, body) in [
        (schedule, json!({"name": "sync", "paused": true, "every_seconds": 7_200})),
        (schedule, json!({"name": "sync", "paused": false})),
        (settings, json!({"overrides": {"value": "tenant"}})),
        ("PUT tenants/demo/secrets/own", json!({"values": ["first"]})),
        ("DELETE tenants/demo/secrets/own", Value::Null),
        ("PATCH credentials/bank", json!({"token": "a-rotated-token"})),
        ("PATCH destinations/demo.weighed", json!({"url": OTHER_URL})),
    ] {
        tenant.expect(200, line, body).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn misspelled_setting_cannot_be_removed() -> anyhow::Result<()> {
    let (_harness, root) = start(&["scripted"], "").await?;
    let settings = "PATCH packs/scripted/settings/demo";
    let refusal = root.expect(422, settings, json!({"overrides": {"vaule": null}})).await;
    assert!(refusal.to_string().contains("has no setting `vaule`"), "{refusal}");
    root.expect(200, settings, json!({"overrides": {"value": null}})).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_operator_repairs_a_damaged_document() -> anyhow::Result<()> {
    let (mut harness, root) = start(&["scripted"], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    let changes = requests([
        ("PATCH packs/scripted/settings/demo", json!({"overrides": {"value": "changed"}})),
        ("PUT destinations/demo.own", json!({"url": UNREACHABLE_URL})),
    ]);
    activate_with(&harness, &root, "")?;
    for (line, body) in &changes {
        root.expect(200, line, body.clone()).await;
    }
    harness.stop().await?;
    let path = harness.deployment.host.data.join("forebay.sqlite");
    let mut database = SqliteConnection::connect(&format!("sqlite://{}", path.display())).await?;
    let damage = "UPDATE resource SET document = '[]' WHERE kind IN ('settings', 'destination')";
    sqlx::raw_sql(damage).execute(&mut database).await?;
    database.close().await?;
    harness.restart().await?;

    tenant.expect(403, "DELETE destinations/demo.own", Value::Null).await;
    for (line, body) in changes {
        tenant.expect(403, &line, body.clone()).await;
        root.expect(200, &line, body).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_tenant_has_stored_earlier_hides_nothing_of_the_operators() -> anyhow::Result<()> {
    let (harness, root) = start(&[], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    tenant.expect(200, "PUT tenants/demo/secrets/later", json!({"values": ["unusable"]})).await;
    tenant.expect(200, "PUT credentials/later", json!({"type": "bearer", "token": "of-the-tenant"})).await;
    harness.deployment.add_secret("later", &format!("whsec_{}", "A".repeat(32)))?;
    root.expect(200, "PUT credentials/later?shared=true", json!({"type": "bearer", "token": "of-the-operator"})).await;
    let api = forebay_testkit::receiver::Receiver::start(|request| {
        let is_operators = request.headers["authorization"] == "Bearer of-the-operator";
        Reply::Status(if is_operators { StatusCode::OK } else { StatusCode::BAD_REQUEST })
    })
    .await?;
    let url = format!("http://{}/", api.address);
    let destination = json!({"url": url, "secret": "later", "credential": "later", "allow_shared_credential": true});
    root.expect(200, "PUT destinations/api", destination).await;
    let has_outcome = |message: &Value| message["status"].is_number() || message["error"].is_string();
    let message = wait_for(&root, &send(&root, "demo", "api").await, has_outcome).await?;
    assert_eq!(message["status"], 200, "{message}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_replays_nothing_that_was_given_up_or_is_a_child() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let tenant = root.create_token("owner --role operate --tenant demo");
    activate_with_route(
        &harness,
        &root,
        "api.flows = ['child']",
        "failed_head = { retrying = 'block', failed = 'block' }",
    )?;
    let fails = json!([{"reject_unless": "fixed"}]);
    let parent = script(&harness, &root, json!([{"child": {"ops": fails}}])).await?;
    let skipped = script(&harness, &root, fails).await?;
    root.expect(200, &format!("POST runs/{}/skip", id(&skipped["runs"][0])), Value::Null).await;
    let replays = [&parent["runs"][0]["steps"][0]["child"], &skipped["runs"][0]]
        .map(|run| ("POST runs/replay".to_owned(), json!({"ids": [id(run)]})));
    assert_eq!(admitted(&tenant, &replays).await, [""; 0]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_chooses_no_lane_and_no_header_at_a_shared_destination() -> anyhow::Result<()> {
    let (_harness, root) = start(&[], "").await?;
    let tenant = root.create_token("app --role send --tenant demo");
    root.expect(200, "PUT destinations/ordered", json!({"url": UNREACHABLE_URL, "ordering": "exact"})).await;
    root.expect(200, "PUT destinations/ordered/bindings/demo", json!({})).await;
    root.expect(200, "PUT destinations/demo.own", json!({"url": UNREACHABLE_URL})).await;
    for (key, value) in [
        ("ordering_key", json!("k")),
        ("headers", json!({"Idempotency-Key": "invoice-7"})),
        ("headers", json!({"x-account": "other"})),
    ] {
        let message = |destination: &str| json!({"destination": destination, "body": 1, "type": "a", key: value});
        tenant.expect(403, "POST messages", message("ordered")).await;
        tenant.expect(403, "POST messages", json!({"messages": [message("demo.own"), message("ordered")]})).await;
        tenant.expect(202, "POST messages", message("demo.own")).await;
        root.expect(202, "POST messages?tenant=demo", message("ordered")).await;
    }
    let scheduled = json!({"destination": "ordered", "body": 1, "type": "a", "delay_ms": 3_600_000});
    tenant.expect(202, "POST messages", scheduled).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_cannot_undo_a_postponement() -> anyhow::Result<()> {
    let (_harness, root) = start(&[], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    tenant.expect(200, "PUT destinations/demo.own", json!({"url": UNREACHABLE_URL})).await;
    let message = json!({"destination": "demo.own", "body": 1, "delay_ms": 3_600_000});
    let sent = tenant.expect(202, "POST messages", message).await;
    let line = format!("POST messages/{}/reschedule", id(&sent["items"][0]["messages"][0]));
    root.expect(200, &line, json!({"delay_ms": 7_200_000})).await;
    tenant.expect(403, &line, json!({"delay_ms": 0})).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_cannot_patch_a_secret_into_a_tenants_credential() -> anyhow::Result<()> {
    let (_harness, root) = start(&[], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    tenant.expect(200, "PUT credentials/bank", json!({"type": "bearer", "token": "of-the-tenant"})).await;
    let refusal = root.expect(409, "PATCH credentials/bank?tenant=demo", json!({"token": "of-the-operator"})).await;
    assert!(refusal.to_string().contains("replace"), "{refusal}");
    tenant.expect(200, "PATCH credentials/bank", json!({"token": "a-rotated-token"})).await;
    root.expect(200, "PUT credentials/bank?tenant=demo", json!({"type": "bearer", "token": "of-the-operator"})).await;
    root.expect(200, "PATCH credentials/bank?tenant=demo", json!({"token": "a-rotated-token"})).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn send_with_an_unlisted_field_is_refused() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let tenant = root.create_token("app --role send --tenant demo");
    activate_with(&harness, &root, "api = { flows = ['child'], signals = ['go'] }")?;
    root.expect(200, "PUT destinations/sink/bindings/demo", json!({})).await;
    let message = json!({"destination": "sink", "body": 1});
    for (line, body, pointer) in [
        ("POST messages", message.clone(), ""),
        ("POST messages", json!({"messages": [message]}), ""),
        ("POST messages", json!({"messages": [message]}), "/messages/0"),
        ("POST runs", json!({"pack": "scripted", "flow": "child", "input": {"ops": []}}), ""),
        ("POST signals", json!({"pack": "scripted", "name": "go", "key": "k", "body": 1}), ""),
    ] {
        let mut unlisted = body.clone();
        unlisted.pointer_mut(pointer).unwrap()["queue_class"] = json!("interactive");
        let (status, refusal) = tenant.call(line, unlisted).await;
        assert!((400..500).contains(&status) && refusal.to_string().contains("queue_class"), "{line}: {refusal}");
        tenant.expect(202, line, body).await;
    }
    Ok(())
}

/// A tenant's destination uses an operator's credential or secret only if an operator has named it in that destination.
/// Otherwise the destination's messages wait.
#[tokio::test(flavor = "multi_thread")]
async fn tenant_gets_nothing_of_the_operators_by_naming_it_first() -> anyhow::Result<()> {
    let (_harness, root) = start(&[], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    let secret = json!({"values": [format!("whsec_{}", "A".repeat(32))]});
    tenant.expect(200, "PUT tenants/demo/secrets/bank", secret.clone()).await;
    for key in ["credential", "secret"] {
        let destination = json!({"url": UNREACHABLE_URL, key: "bank"});
        tenant.expect(200, &format!("PUT destinations/demo.{key}"), destination).await;
    }
    root.expect(200, "PUT credentials/bank?tenant=demo", json!({"type": "bearer", "token": "of-the-operator"})).await;
    root.expect(200, "PUT tenants/demo/secrets/bank", secret).await;
    for key in ["credential", "secret"] {
        // Neither change makes the name the operator's choice.
        let line = format!("PATCH destinations/demo.{key}");
        tenant.expect(200, &line, json!({"tenant_keys": []})).await;
        root.expect(200, &line, json!({"attempts_max": 5})).await;
        let path = send(&tenant, "demo", &format!("demo.{key}")).await;
        let is_held = |message: &Value| message.to_string().contains("but the tenant has named it");
        wait_for(&root, &format!("{path}?why=true"), is_held).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_changes_only_its_own_limits() -> anyhow::Result<()> {
    let (_harness, root) = start(&[], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    let line = "PATCH destinations/demo.own";
    tenant.expect(200, "PUT destinations/demo.own", json!({"url": UNREACHABLE_URL, "rate_limit": "9/s"})).await;
    tenant.expect(200, line, json!({"rate_limit": "8/s"})).await;
    root.expect(200, line, json!({"rate_limit": "1/s"})).await;
    tenant.expect(200, line, json!({"rate_limit": "1/s", "url": OTHER_URL})).await;
    let refused = requests([
        (line, json!({"rate_limit": null})),
        ("PUT destinations/demo.own", json!({"url": UNREACHABLE_URL})),
        ("DELETE destinations/demo.own", Value::Null),
    ]);
    assert_eq!(admitted(&tenant, &refused).await, [""; 0]);
    Ok(())
}

/// The keys that a tenant's own tokens use are separate from those of other tokens, and so are their keys for runs and
/// signals.
#[tokio::test(flavor = "multi_thread")]
async fn tenant_uses_up_no_idempotency_key_of_the_operator() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let tenant = root.create_token("app --role send --tenant demo");
    activate_with(&harness, &root, "api = { flows = ['child'], signals = ['go'] }")?;
    root.expect(200, "PUT destinations/sink/bindings/demo", json!({})).await;
    for (line, field, mut body) in [
        ("POST messages?tenant=demo", "body", json!({"destination": "sink"})),
        ("POST runs?tenant=demo", "input", json!({"pack": "scripted", "flow": "child"})),
        ("POST signals?tenant=demo", "body", json!({"pack": "scripted", "name": "go"})),
    ] {
        body["idempotency_key"] = json!("invoice");
        for (client, content, status) in [(&tenant, "a", 202), (&root, "b", 202), (&tenant, "b", 409)] {
            body[field] = json!({"key": content, "ops": []});
            client.expect(status, line, body.clone()).await;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_cancels_only_the_runs_that_it_has_started() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let tenant = root.create_token("owner --role operate --tenant demo");
    activate_with(&harness, &root, "api.flows = ['child']")?;
    let request = json!({"pack": "scripted", "flow": "child", "input": {"ops": [{"sleep": 3_600_000}]}});
    for (starter, status) in [(&root, 403), (&tenant, 200)] {
        let run = starter.expect(202, "POST runs?tenant=demo", request.clone()).await;
        tenant.expect(status, &format!("POST runs/{}/cancel", id(&run)), Value::Null).await;
    }

    // What a finished run has left behind is the pack's.
    let input = json!({"ops": [{"start": request["input"]}]});
    let run = tenant.expect(202, "POST runs", json!({"pack": "scripted", "flow": "child", "input": input})).await;
    let path = format!("runs/{}", id(&run));
    wait_for(&root, &path, |run| run["status"] == "succeeded").await?;
    tenant.expect(409, &format!("POST {path}/cancel"), Value::Null).await;
    root.expect(200, &format!("POST {path}/cancel"), Value::Null).await;
    Ok(())
}

/// A client that reads a destination, changes one key and writes all of them back changes only that key.
#[tokio::test(flavor = "multi_thread")]
async fn shown_settings_stay_defaults_when_they_are_written_back() -> anyhow::Result<()> {
    let (_harness, root) = start(&[], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    let url = format!("{UNREACHABLE_URL}/hooks/secret");
    let settings = async |line: &str, body| root.expect(200, line, body).await["destination"]["settings"].take();
    let expected = settings("PUT destinations/demo.fresh", json!({"url": url, "retry_max_ms": 60_000})).await;
    for (caller, method) in [(&root, "PUT"), (&root, "PATCH"), (&tenant, "PUT"), (&tenant, "PATCH")] {
        let mut shown = settings("PUT destinations/demo.own", json!({"url": url})).await;
        assert_ne!(shown["attempts_max"], expected["attempts_max"]);
        shown["retry_max_ms"] = json!(60_000);
        let written = caller.expect(200, &format!("{method} destinations/demo.own"), shown).await;
        assert_eq!(written["destination"]["settings"], expected, "{method}");
        assert_eq!(written["destination"]["operator_keys"], json!([]), "{method}");
    }
    // The hidden path is known only to the destination that has shown it, and only for the same server.
    let moved = json!({"url": format!("{OTHER_URL}/…")});
    for (name, body) in [("demo.copy", expected), ("demo.own", moved)] {
        let refusal = root.expect(422, &format!("PUT destinations/{name}"), body).await;
        assert!(refusal.to_string().contains("stands for a hidden path"), "{refusal}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn misspelt_option_is_not_blamed_on_the_token() -> anyhow::Result<()> {
    let (_harness, root) = start(&[], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    for (status, line, body, name) in [
        (422, "PUT destinations/demo.own", json!({"url": UNREACHABLE_URL, "retry_max": 5_000}), "retry_max"),
        (400, "POST lanes/gate", json!({"destination": "demo.own", "gate": "paused", "raeson": "x"}), "raeson"),
        (400, "GET runs?staus=failed", Value::Null, "staus"),
        (403, "PUT destinations/demo.own", json!({"url": UNREACHABLE_URL, "weight": 2}), "weight"),
    ] {
        let refusal = tenant.expect(status, line, body).await;
        assert!(refusal.to_string().contains(name), "{refusal}");
    }
    Ok(())
}
