//! Tries every operation of the API with every kind of wrong token.
//!
//! The operations come from the OpenAPI document, which is generated from the router's table. A new operation is
//! therefore tested at once, and must be limited to admins of all tenants until it is added to [`POLICY`]. A new
//! parameter or body field must be added to `options.txt`.

use std::collections::BTreeSet;

use forebay_testkit::deployment::TENANT as VICTIM;
use forebay_testkit::github::{Webhook, push_body};
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{Client, start};
use crate::support::harness::{Harness, UNREACHABLE_URL, signed};
use crate::support::wait;

/// Each role, and the requirements that it meets.
const ROLES: [(&str, &str); 8] = [
    ("monitor", "any monitor"),
    ("read", "any monitor read"),
    ("send", "any send"),
    ("connect", "any connect"),
    ("application", "any send connect application"),
    ("deploy", "any deploy"),
    ("operate", "any monitor read send operate"),
    ("admin", "any monitor read send connect application deploy operate admin"),
];

/// The required role, whether a tenant's token is admitted, and the operations.
const POLICY: &[(&str, bool, &str)] = &[
    ("public", true, "health readiness"),
    ("any", true, "whoami openapi"),
    (
        "monitor",
        false,
        "metrics stats list_shards get_clock list_packs peek_queue list_bindings show_cutover list_tenants",
    ),
    ("monitor", true, "list_rejections list_events show_event list_messages show_message list_lanes"),
    ("monitor", true, "list_runs show_run show_execution follow_run create_run_token"),
    ("monitor", true, "list_credentials show_credential list_connections show_connection list_routes"),
    ("monitor", true, "list_destinations show_destination show_tenant list_secrets list_schedules"),
    ("read", false, "list_legacy_events"),
    ("read", true, "export_fixture list_records list_record_changes show_record show_settings"),
    ("send", true, "send_messages cancel_message cancel_messages start_run send_signal"),
    ("send", false, "reschedule_message"),
    ("connect", true, "set_connection remove_connection create_connection_link"),
    ("application", false, "set_tenant delete_tenant"),
    ("deploy", false, "install_pack activate_pack preview_pack_file"),
    ("operate", false, "verify_events prioritize_event checkpoint_shard preview_pack"),
    ("operate", false, "claim_legacy_event update_legacy_event update_rewinds accept_clock"),
    ("operate", false, "skip_run delete_record delete_records"),
    ("operate", true, "replay_runs set_gate patch_schedule"),
    ("operate", true, "redrive_messages resolve_message cancel_run cancel_runs"),
    ("operate", true, "resolve_messages resolve_run resolve_runs"),
    ("admin", true, "set_credential remove_credential patch_credential create_credential_link patch_settings"),
    ("admin", true, "list_tokens create_token revoke_token"),
    ("admin", true, "put_destination patch_destination remove_destination set_secret remove_secret"),
];

/// The operations that a second role may call too, and that role.
const ALSO_ADMITTED: [(&str, &str); 3] =
    [("show_tenant", "application"), ("list_packs", "deploy"), ("preview_pack", "deploy")];
/// The operations that the role `send` may also call, but only for runs that it may start.
const FOR_STARTERS: [&str; 6] =
    ["list_runs", "show_run", "follow_run", "create_run_token", "cancel_run", "resolve_run"];
/// The operations that the role `send` may call only for messages that no run has emitted.
const FOR_OWN_MESSAGES: [&str; 3] = ["cancel_message", "cancel_messages", "reschedule_message"];
/// The operations that a tenant's token may call only for its own runs, messages and destinations.
const FOR_OWNERS: &str = "replay_runs cancel_run cancel_runs set_gate cancel_message cancel_messages redrive_messages \
    resolve_message resolve_messages resolve_run resolve_runs";
/// The operations that the role `connect` may also call. `options.rs` tries the schedules that are not an app's.
const FOR_CONNECTORS: [&str; 4] = ["list_connections", "show_connection", "list_schedules", "patch_schedule"];

/// A request for one operation that aims at the victim's data.
struct Attack {
    id: String,
    spec: Value,
    /// Method, path and query, without the `tenant` query parameter.
    line: String,
    /// That parameter, if the operation has it.
    tenant: String,
    body: Value,
}

impl Attack {
    fn new(method: &str, template: &str, spec: &Value, message: &Value) -> Self {
        let id = spec["operationId"].as_str().unwrap().to_owned();
        let row = match template.split('/').nth(3) {
            Some("events") => &message["event_id"],
            Some("runs" | "executions") => &message["run_id"],
            _ => &message["id"],
        };
        let (mut line, mut tenant) = (format!("{} {template}?", method.to_uppercase()), String::new());
        for parameter in spec["parameters"].as_array().into_iter().flatten() {
            let name = parameter["name"].as_str().unwrap();
            let value = match name {
                "id" => row.as_str().unwrap(),
                "tenant" => VICTIM,
                "pack" => "github",
                "shard" => "0",
                "name" if template.ends_with("/destinations/{name}") => "demo.crm",
                _ => "crm",
            };
            if parameter["in"] == "path" {
                line = line.replace(&format!("{{{name}}}"), value);
            } else if name == "tenant" {
                tenant = format!("&tenant={VICTIM}");
            } else if name == "why" {
                line += &format!("&{name}=true");
            } else if parameter["required"] == true {
                line += &format!("&{name}={value}");
            }
        }
        let body = match spec["requestBody"]["content"]["application/json"].get("schema") {
            Some(schema) if schema["$ref"].as_str().is_some_and(|name| name.ends_with("Ids")) => json!({"ids": [row]}),
            Some(_) if id == "set_gate" => json!({"tenant": VICTIM, "destination": "sink", "gate": "closed"}),
            Some(_) if id == "resolve_message" || id == "resolve_run" => json!({"as": "retry"}),
            Some(_) if id == "resolve_messages" || id == "resolve_runs" => json!({"ids": [row], "as": "retry"}),
            // The empty token is refused only after the caller's rights have been checked.
            Some(_) if id == "set_credential" => json!({"type": "bearer", "token": ""}),
            Some(_) => json!({}),
            None => Value::Null,
        };
        Self { id, spec: spec.clone(), line, tenant, body }
    }

    fn policy(&self) -> (&'static str, bool) {
        let entry = POLICY.iter().find(|(_, _, ids)| ids.split(' ').any(|id| id == self.id));
        entry.map_or(("admin", false), |&(role, admits_tenants, _)| (role, admits_tenants))
    }

    /// Returns the error code with which the request, or its only batch item, is refused.
    async fn refusal(&self, client: &Client) -> String {
        let (_, response) = client.call(&format!("{}{}", self.line, self.tenant), self.body.clone()).await;
        let code = response["error"]["code"].as_str().or(response["skipped"][0]["error"]["code"].as_str());
        code.unwrap_or_default().to_owned()
    }

    fn names_row(&self) -> bool {
        ["evt_", "run_", "msg_"].iter().any(|prefix| self.line.contains(prefix)) || self.body["ids"].is_array()
    }
}

/// Gives the victim something to lose, and returns its pending message.
async fn populate(harness: &Harness, root: &Client) -> anyhow::Result<Value> {
    let gate = json!({"tenant": VICTIM, "destination": "notifications", "gate": "paused"});
    root.expect(200, "POST lanes/gate", gate).await;
    root.expect(200, "PUT credentials/crm?tenant=demo", json!({"type": "bearer", "token": "secret"})).await;
    root.expect(200, "PUT tenants/demo/secrets/crm", json!({"values": ["secret"]})).await;
    root.expect(200, "PUT destinations/demo.crm", json!({"url": UNREACHABLE_URL})).await;
    root.expect(200, "POST lanes/gate", json!({"destination": "demo.crm", "gate": "paused"})).await;
    root.create_token("crm --role read --tenant demo");
    harness.deliver(&Webhook::signed(b"wrong", "one", "ping", "{}")).await?;
    harness.deliver(&signed("one", "push", push_body(1, 2_000))).await?;
    let first = async || Ok(root.get("messages").await["items"][0].clone());
    wait::until("a message is emitted", first, Value::is_object).await
}

async fn snapshot(root: &Client) -> Vec<Value> {
    let mut tenants = root.get("tenants").await;
    // The audit entry of a refused request counts against its caller's tenant.
    for tenant in tenants["items"].as_array_mut().unwrap() {
        tenant["storage"]["rows"].take();
        tenant["storage"]["bytes"].take();
    }
    let mut snapshot = vec![root.get("lanes").await["gates"].take(), tenants, root.get("tenants/demo/secrets").await];
    for list in ["events", "messages", "credentials", "tokens", "destinations"] {
        snapshot.push(root.get(&format!("{list}?tenant={VICTIM}")).await);
    }
    snapshot
}

async fn assert_unauthorized(attacks: &[Attack], invalid: &[Client]) {
    // Wrong tokens are answered slowly, so these requests overlap.
    let requests = attacks.iter().flat_map(|attack| invalid.iter().map(move |client| (attack, client)));
    for batch in Vec::from_iter(requests).chunks(24) {
        for (code, (attack, _)) in
            join_all(batch.iter().map(|(attack, client)| attack.refusal(client))).await.iter().zip(batch)
        {
            assert!(code == "unauthorized" || code == "too_many_failures", "{}: {code}", attack.id);
        }
    }
}

/// Every API operation requires a role, by default `admin` for all tenants. A token that is limited to a tenant neither
/// reads nor changes the data of another, whether through lists, IDs, batches or statistics.
#[tokio::test(flavor = "multi_thread")]
async fn every_operation_refuses_every_wrong_scope() -> anyhow::Result<()> {
    let (harness, root) = start(&["github"], "").await?;
    root.expect(200, "PATCH tenants/intruder", json!({})).await;
    let mut callers = Vec::new();
    for (role, meets) in ROLES {
        for tenant in [None, Some(VICTIM), Some("intruder")] {
            let flag = tenant.map(|name| format!("--tenant {name}")).unwrap_or_default();
            let client = root.create_token(&format!("{role} --role {role} {flag}"));
            callers.push((client.get("whoami").await["operations"].take(), client, meets, tenant));
        }
    }
    let revoked = root.create_token("revoked --role admin");
    revoked.get("whoami").await;
    assert_eq!(root.cli("token delete revoked").0, 0);
    let invalid = [root.with_token(""), root.with_token("fbt.admin.guessed"), revoked];
    let message = populate(&harness, &root).await?;
    let (before, document) = (snapshot(&root).await, root.get("openapi.json").await);
    let mut attacks = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        attacks.extend(
            methods.as_object().unwrap().iter().map(|(method, spec)| Attack::new(method, path, spec, &message)),
        );
    }
    attacks.retain(|attack| attack.policy().0 != "public");
    assert!(attacks.len() > 60);

    assert_unauthorized(&attacks, &invalid).await;

    let mut permitted = Vec::new();
    for attack in &attacks {
        let (role, admits_tenants) = attack.policy();
        assert_eq!(attack.spec["security"][0]["token"][0].as_str().unwrap_or("any"), role, "{}", attack.id);
        for (advertised, client, meets, tenant) in &callers {
            let context = format!("{} as {}", attack.id, client.token);
            let has_role =
                meets.contains(role) || meets.contains("connect") && FOR_CONNECTORS.contains(&attack.id.as_str());
            let has_second_role = ALSO_ADMITTED.iter().any(|(id, role)| *id == attack.id && meets.contains(role));
            let may_call = (has_role || has_second_role) && (admits_tenants || tenant.is_none());
            let is_starter = meets.contains("send") && FOR_STARTERS.contains(&attack.id.as_str());
            let is_advertised = advertised.as_array().unwrap().contains(&json!(attack.id));
            assert_eq!(is_advertised, may_call || is_starter, "{context}");
            if !may_call && is_starter && !attack.names_row() {
                let (_, response) = client.call(&attack.line, Value::Null).await;
                assert_eq!(response["items"], json!([]), "{context}");
            } else if !may_call && is_starter {
                // The victim's run is that of a webhook.
                let expected = if *tenant == Some("intruder") { "not_found" } else { "forbidden" };
                let (_, response) = client.call(&attack.line, Value::Null).await;
                assert_eq!(response["error"]["code"], expected, "{context}");
            } else if !may_call {
                assert_eq!(attack.refusal(client).await, "forbidden", "{context}");
            } else if *tenant == Some("intruder") && role != "any" {
                let expected = if attack.names_row() { "not_found" } else { "forbidden" };
                assert_eq!(attack.refusal(client).await, expected, "{context}");
                // Leaving the tenant out must not select all of them.
                let (_, response) = client.call(&attack.line, attack.body.clone()).await;
                assert!(!response.to_string().contains(VICTIM), "{context}: {response}");
            } else if role == "application" && !meets.contains("admin") {
                // The victim is a tenant of the configuration.
                assert_eq!(attack.refusal(client).await, "forbidden", "{context}");
            } else if role != "any" && tenant.is_none() && meets.ends_with("application") {
                // The role `application` alone has no rights in such a tenant.
                assert_eq!(attack.refusal(client).await, "forbidden", "{context}");
            } else if FOR_OWN_MESSAGES.contains(&attack.id.as_str()) && !meets.contains("operate") {
                // The victim's message is part of a run.
                assert_eq!(attack.refusal(client).await, "forbidden", "{context}");
            } else if FOR_OWNERS.split(' ').any(|id| id == attack.id) && tenant.is_some() {
                // The victim's run is that of a webhook, and has emitted its message to a shared destination.
                assert_eq!(attack.refusal(client).await, "forbidden", "{context}");
            } else {
                permitted.push((attack, client, context));
            }
        }
    }
    assert_eq!(snapshot(&root).await, before);

    // A tenant can neither replace nor remove what an operator has stored or paused.
    for path in
        ["credentials/crm?tenant=demo", "tenants/demo/secrets/crm", "tokens/crm?tenant=demo", "destinations/demo.crm"]
    {
        root.expect(200, &format!("DELETE {path}"), Value::Null).await;
    }
    // The same requests get through with the right token, so the refusals were not due to malformed requests.
    for (attack, client, context) in permitted {
        let code = attack.refusal(client).await;
        assert!(code != "forbidden" && code != "unauthorized", "{context}");
        assert!(code != "not_found" || !attack.names_row(), "{context}");
    }
    Ok(())
}

/// Adds the names of the fields that a request body with this schema can have.
fn add_fields(document: &Value, schema: &Value, names: &mut BTreeSet<String>) {
    if let Some(reference) = schema["$ref"].as_str() {
        add_fields(document, document.pointer(&reference[1..]).unwrap(), names);
    }
    names.extend(schema["properties"].as_object().into_iter().flat_map(|fields| fields.keys().cloned()));
    for combinator in ["oneOf", "anyOf", "allOf"] {
        for part in schema[combinator].as_array().into_iter().flatten() {
            add_fields(document, part, names);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_option_has_a_stated_role() -> anyhow::Result<()> {
    let (_harness, root) = start(&[], "").await?;
    let document = root.get("openapi.json").await;
    let mut declared = BTreeSet::new();
    for spec in document["paths"].as_object().unwrap().values().flat_map(|path| path.as_object().unwrap().values()) {
        let mut names = BTreeSet::new();
        add_fields(&document, &spec["requestBody"]["content"]["application/json"]["schema"], &mut names);
        for parameter in spec["parameters"].as_array().into_iter().flatten() {
            if parameter["in"] == "query" {
                names.insert(parameter["name"].as_str().unwrap().to_owned());
            }
        }
        for name in names {
            let option = &spec["x-options"][&name];
            let tenants = if option["scope"] == "host" { "/all" } else { "" };
            let role = option["role"].as_str().unwrap_or("same");
            declared.insert(format!("{} {role}{tenants} {name}", spec["operationId"].as_str().unwrap()));
        }
    }
    let mut stated = BTreeSet::new();
    for line in include_str!("options.txt").lines().filter(|line| !line.starts_with('#')) {
        let (rule, names) = line.split_once(": ").unwrap();
        stated.extend(names.split(' ').map(|name| format!("{} {name}", rule.replace(" handler", " same"))));
    }
    let differences = Vec::from_iter(declared.symmetric_difference(&stated));
    assert!(differences.is_empty(), "decide who may use these, and state it in options.txt: {differences:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_restricted_option_refuses_lesser_tokens() -> anyhow::Result<()> {
    let (harness, root) = start(&["github"], "").await?;
    let message = populate(&harness, &root).await?;
    let mut attacks = Vec::new();
    for (path, methods) in root.get("openapi.json").await["paths"].as_object().unwrap() {
        for (method, spec) in methods.as_object().unwrap() {
            for (name, rule) in spec["x-options"].as_object().into_iter().flatten() {
                let mut attack = Attack::new(method, path, spec, &message);
                if spec["parameters"].as_array().into_iter().flatten().any(|parameter| parameter["name"] == *name) {
                    attack.line += &format!("&{name}=true");
                } else {
                    attack.body[name] = true.into();
                }
                attacks.push((attack, rule.clone()));
            }
        }
    }
    assert!(!attacks.is_empty());
    for (role, meets) in ROLES {
        for tenant in ["", "--tenant demo"] {
            let client = root.create_token(&format!("{role} --role {role} {tenant}"));
            for (attack, rule) in &attacks {
                let roles = [&attack.spec["security"][0]["token"][0], &rule["role"]];
                let is_allowed = roles.iter().all(|role| meets.contains(role.as_str().unwrap()))
                    && (rule["scope"] != "host" || tenant.is_empty());
                assert_eq!(attack.refusal(&client).await != "forbidden", is_allowed, "{} {role} {tenant}", attack.line);
            }
        }
    }
    Ok(())
}

/// The role `connect` can list, read and delete connections, and create their links. It can neither read nor change a
/// credential or an app.
#[tokio::test]
async fn connect_role_reaches_only_links_and_connections() -> anyhow::Result<()> {
    let (harness, root) = start(&[], "").await?;
    let app = json!({
        "type": "oauth2", "client_id": "app", "client_secret": "secret", "account": "{/org}",
        "authorize_url": "https://id.example/authorize", "token_url": UNREACHABLE_URL,
    });
    root.expect(200, "PUT credentials/crm?shared=true", app.clone()).await;
    root.expect(200, "PUT credentials/own?tenant=demo", app).await;
    let intake = harness.deployment.host.intake;
    let app = root.get("credentials/crm?shared=true").await;
    assert_eq!(app["app"]["redirect_uri"], format!("http://{intake}/connect/crm/callback"));
    assert_eq!(app["state"], "ready");
    let shared = json!({"url": UNREACHABLE_URL, "credential": "crm", "allow_shared_credential": true});
    root.expect(200, "PUT destinations/crm", shared).await;
    assert_eq!(root.get("credentials/crm?shared=true").await["state"], "needs_authorization");
    let connector = root.create_token("connector --role connect");
    connector.expect(404, "POST connections/crm/links?tenant=acme", json!({"origin": "*"})).await;
    let (_, link) =
        connector.call("POST connections/crm/links?tenant=acme", json!({"origin": "*", "create_tenant": true})).await;
    let path = link["url"].as_str().unwrap().replace(&format!("http://{intake}"), "/proxy");
    for status in [303, 404] {
        assert_eq!(forebay_testkit::http::get(intake, &path).await?.status, status);
    }

    let import = json!({"access_token": "token", "account": "7"});
    let own = root.create_token("own --role admin --tenant acme");
    own.expect(403, "PUT connections/crm", import.clone()).await;
    connector.expect(403, "PUT connections/crm?tenant=acme", import.clone()).await;
    connector.expect(422, "PUT connections/crm?tenant=acme", json!({})).await;
    own.expect(403, "POST connections/crm/links", json!({"create_tenant": true})).await;
    root.expect(200, "PUT connections/crm?tenant=acme", import.clone()).await;
    root.expect(409, "PUT connections/crm?tenant=demo", import).await;
    assert_eq!(root.get("connections?app=crm&account=7").await["items"][0]["tenant"], "acme");
    assert_eq!(root.get("connections?app=crm&account=7&tenant=demo").await["items"], json!([]));

    connector.expect(403, "POST credentials/crm/links?shared=true", json!({})).await;
    connector.expect(403, "POST credentials/own/links?tenant=demo", json!({})).await;
    connector.expect(403, "GET credentials/crm?shared=true", Value::Null).await;
    connector.expect(403, "DELETE credentials/crm?shared=true", Value::Null).await;
    assert_eq!(connector.get("connections/crm?tenant=acme").await["account"], "7");

    // Neither resource reaches what belongs to the other.
    connector.expect(404, "GET connections/own?tenant=demo", Value::Null).await;
    connector.expect(409, "DELETE connections/own?tenant=demo", Value::Null).await;
    connector.expect(409, "POST connections/own/links?tenant=demo", json!({})).await;
    root.expect(409, "GET credentials/crm?tenant=acme", Value::Null).await;
    root.expect(409, "DELETE credentials/crm?tenant=acme", Value::Null).await;
    for tenant in ["acme", "demo"] {
        root.expect(409, &format!("POST credentials/crm/links?tenant={tenant}"), json!({})).await;
    }
    root.expect(400, "PUT credentials/crm?tenant=demo", json!({"type": "connection", "access_token": "t"})).await;
    for (list, key, expected) in [
        ("credentials", "name", json!(["crm", "own"])),
        ("credentials?apps=true", "name", json!(["crm"])),
        ("credentials?apps=false&limit=1", "name", json!(["own"])),
        ("connections?limit=1", "tenant", json!(["acme"])),
        ("connections?status=ready", "tenant", json!(["acme"])),
        ("connections?status=rejected", "tenant", json!([])),
    ] {
        let page = root.get(list).await;
        let found = Value::from_iter(page["items"].as_array().unwrap().iter().map(|item| item[key].clone()));
        assert_eq!((found, &page["next"]), (expected, &Value::Null), "{list}");
    }
    let (_, removed) = connector.call("DELETE connections/crm?tenant=acme", Value::Null).await;
    assert_eq!(removed["status"], "removed");
    Ok(())
}
