//! The unfinished work in a release's databases: how it is created, and how it must end.
//!
//! [`populate`] runs once, with the binary of the release. [`finish`] runs at every later commit, and takes the runs and
//! their results from the recording, so that new cases can be added for later releases.
//!
//! The last segment of a step's path says when it is sent: `before` the kill, `after` it, or, if it is `held`, both.

mod live;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_testkit::http::{self, HttpResponse};
use forebay_testkit::receiver::{ReceivedRequest, Reply};
use serde_json::{Value, json};

use super::PACKS;
use super::site::{OPERATOR_TOKEN, Site};
use crate::support::admin::count;
use crate::support::harness::event_ids;
use crate::support::wait;

pub(super) const HOUR_MS: u64 = 3_600_000;
const PUBLIC_URL: &str = "https://hooks.example.com";

/// The secrets of the tenant `acme`, which only exist encrypted in the database.
const WEBHOOK_SECRET: &str = "stored webhook secret";
const SIGNING_SECRET: &str = "whsec_c3RvcmVkIHNpZ25pbmcgc2VjcmV0IDAx";
const API_TOKEN: &str = "stored-api-token";
const ACCESS_TOKEN: &str = "stored-access-token";

pub(super) fn configuration() -> String {
    format!(
        r#"tenants = ["demo"]
admin.token = "{OPERATOR_TOKEN}"
intake.public_url = "{PUBLIC_URL}"
flow.deadline_ms = 600_000
store.shards = 2
objects.reserve_mib = 0
publish = {{ allow_networks = ["127.0.0.0/8"], tenant_networks = ["127.0.0.0/8"] }}

[destinations]
api = {{ url = "http://RECEIVER", credential = "api", deadline_ms = 300_000, retry_initial_ms = 10 }}
crm = {{ url = "http://RECEIVER", credential = "crm" }}
sink = {{ url = "http://RECEIVER/scheduled/after" }}
ordered = {{ url = "http://RECEIVER/ordered", ordering = "exact" }}
flaky = {{ url = "http://RECEIVER/retrying/held", retry_initial_ms = {HOUR_MS} }}
"#
    )
}

/// Returns the manifest that replaces that of a test pack.
pub(super) fn manifest(pack: &str, kind: &str) -> String {
    format!(
        r#"name = "{pack}"
version = "0.1.0"
imports = ["config", "clock", "random", "log"]
destinations = ["api", "crm"]
flows = ["child"]
build.kind = "{kind}"
settings.value = ""
settings.on_tick = '{{"ops": []}}'
schedules = [{{ name = "digest", cron = "0 0 1 7 *" }}]
limits.fuel = 1_000_000_000_000
state.max_kib = 1

[[routes]]
path = "{pack}"
verify = "github"
secret = "github"
ordering = "source"
source_key = {{ pointer = "/key" }}
"#
    )
}

pub(super) fn ok() -> Reply {
    reply_with("ok".to_owned())
}

pub(super) fn reply_with(body: String) -> Reply {
    Reply::Custom { status: ::http::StatusCode::OK, headers: ::http::HeaderMap::new(), body: body.into() }
}

/// The receiver's replies until the kill.
pub(super) fn reply_before(request: &ReceivedRequest) -> Reply {
    match request.path.as_str() {
        "/token" => reply_with(json!({"access_token": ACCESS_TOKEN, "expires_in": 30 * 86_400}).to_string()),
        "/retrying/held" => Reply::Status(::http::StatusCode::INTERNAL_SERVER_ERROR),
        path if path.ends_with("/held") => Reply::Delayed(Duration::from_secs(600)),
        _ => ok(),
    }
}

/// A run: its name, its status at the kill or the kind of step that it then waits for, its script and its results.
///
/// The name up to its first hyphen is the source key.
type Case = (&'static str, &'static str, Value, Value);

fn cases(pack: &str) -> Vec<Case> {
    let call = |path: &str| json!({"call": {"method": "POST", "path": format!("/{pack}/{path}")}});
    let call_crm = |path: &str| json!({"call": {"to": "crm", "path": format!("/{pack}/{path}")}});
    let wait = |key: &str| json!({"wait": {"name": "go", "key": key}});
    // Its result is "1" unless a step fails, which hides results that cannot be predicted.
    let quietly = |ops: Value| json!({"repeat": {"times": 1, "op": {"seq": ops}}});
    let hand_over =
        json!({"call": {"path": format!("/{pack}/callback/before"), "method": "POST", "body": "{callback}"}});
    let child = json!({"child": {"ops": [call("child/before"), wait("late"), call("child/after"), {"result": 7}]}});
    let timer = json!({"set_timer": {"name": "later", "ms": HOUR_MS, "ops": [call("timer/after")]}});
    let (ok, signal) = ("200 ok", "signal 1");
    let mut cases = vec![
        // The run fails as non-deterministic if a later host gives it other random numbers or another time.
        (
            "steps",
            "request",
            json!([call("steps/{random}/{now}/before"), call("steps/held"), call("steps/after")]),
            json!([ok, ok, ok]),
        ),
        (
            "signal",
            "wait",
            json!([{"log": "waiting"}, call("signal/before"), wait("late"), wait("early"), call("signal/after")]),
            json!([ok, signal, signal, ok]),
        ),
        (
            "callback",
            "wait",
            json!([quietly(json!(["callback", hand_over])), {"wait_callback": {}}]),
            json!(["1", signal]),
        ),
        ("sleep", "sleep", json!([{"sleep": HOUR_MS}, call("sleep/after")]), json!(["slept", ok])),
        ("parent", "call", json!([child, call("parent/after")]), json!(["result 7", ok])),
        ("timer", "succeeded", json!([timer]), json!([])),
        (
            "oauth",
            "wait",
            json!([call_crm("oauth/before"), wait("late"), call_crm("oauth/after")]),
            json!([ok, signal, ok]),
        ),
        // A waiting run has its own copy of the state, so only the replay shows that the stored one is read.
        ("dead-state", "succeeded", json!([{"set_state": "kept"}]), json!([])),
        ("dead", "failed", json!([{"reject_unless": "fixed"}, "get_state", call("dead/after")]), json!(["kept", ok])),
        ("ordered-1", "succeeded", json!(["increment"]), json!(["1"])),
        ("ordered-2", "wait", json!([wait("late"), "increment"]), json!([signal, "2"])),
        ("ordered-3", "queued", json!(["increment"]), json!(["3"])),
        ("ordered-4", "queued", json!(["increment", call("ordered/after")]), json!(["4", ok])),
    ];
    if pack == PACKS[0] {
        let download = json!({"call": {"path": "/blob/before", "store": true}});
        let upload = json!({"call": {"path": "/blob/after", "method": "PUT", "blob": {}}});
        let secret = quietly(json!([{"secure_bytes": 8}, call("secret/{last}/before")]));
        cases.extend([
            ("secret", "wait", json!([secret, wait("late")]), json!(["1", signal])),
            (
                "blob",
                "wait",
                json!([download, wait("late"), {"read_blob": {}}, upload]),
                json!(["200 blob 2", signal, "read ok", ok]),
            ),
            // Comes last, because it keeps a core busy.
            ("leased", "running", json!([{"spin_until": 2}, call("leased/after")]), json!([ok])),
        ]);
    }
    cases
}

/// Creates work of every kind, and returns the recording when all of it has come to rest.
pub(super) async fn populate(site: &Site) -> anyhow::Result<Value> {
    let token = create_tenant(site).await?;
    let paths = ["/scheduled/after", "/retrying/held", "/own", "/ordered", "/ordered", "/ordered"];
    let mut expected = Vec::from(paths.map(str::to_owned));
    let scheduled = json!({"destination": "sink", "body": "later", "delay_ms": HOUR_MS, "idempotency_key": "once"});
    let mut messages = vec![
        scheduled.clone(),
        json!({"destination": "flaky", "body": "again"}),
        json!({"destination": "acme.own", "body": "signed"}),
    ];
    messages.extend((1..=3).map(|number| json!({"destination": "ordered", "body": number, "ordering_key": "k"})));
    site.call("POST messages?tenant=acme", json!({"messages": messages})).await?;
    wait::until("a message has failed", async || site.get("stats").await, |stats| stats["messages"]["retrying"] == 1)
        .await?;
    site.call("POST shards/0/checkpoint", Value::Null).await?;

    let live = live::populate(site).await?;
    let mut runs = Vec::new();
    for pack in PACKS.into_iter().rev() {
        site.signal("acme", pack, "early").await?;
        for (name, state, ops, results) in cases(pack) {
            let script = json!({"key": name.split('-').next(), "ops": ops}).to_string();
            let event = event_ids(&webhook(site, pack, name, &script).await?)?.remove(0);
            let id = site.get(&format!("events/{event}")).await?["runs"][0]["id"].take();
            let run = rest(site, &id, state).await?;
            if state == "call" {
                rest(site, &run["children"][0]["id"], "wait").await?;
            }
            let paths = script.split('"').filter(|text| text.ends_with("/after") || text.ends_with("/held"));
            expected.extend(paths.map(str::to_owned));
            let late_signals = script.matches(r#""late""#).count();
            runs.push(json!({
                "pack": pack, "name": name, "script": script, "event": event, "late_signals": late_signals,
                "results": results,
            }));
        }
    }
    let held = async || Ok(keys(site).into_keys().filter(|path| path.ends_with("/held")).count());
    wait::until("the held requests have arrived", held, |held| *held == PACKS.len() + 1).await?;

    let requests = site.requests.lock();
    let handed_over = requests.iter().filter(|request| request.path.ends_with("/callback/before"));
    let callbacks: Vec<_> = handed_over.map(|request| String::from_utf8_lossy(&request.body).into_owned()).collect();
    drop(requests);
    Ok(json!({
        "token": token, "runs": runs, "callbacks": callbacks, "idempotent_message": scheduled, "keys": keys(site),
        "expected": expected, "live": live,
    }))
}

/// Creates the tenant `acme` with a resource of each kind, and returns its token.
async fn create_tenant(site: &Site) -> anyhow::Result<Value> {
    let token_url = format!("http://{}/token", site.receiver.address);
    let client = json!({"type": "oauth2", "token_url": token_url, "client_id": "id", "client_secret": "secret"});
    // Nothing listens on this port. `finish` replaces it before it opens the gate.
    let own = json!({"url": "http://127.0.0.1:9/own", "secret": "signing"});
    for (request, body) in [
        ("PATCH tenants/acme", json!({"weight": 3})),
        ("PUT tenants/acme/secrets/github", json!({"values": [WEBHOOK_SECRET]})),
        ("PUT tenants/acme/secrets/signing", json!({"values": [SIGNING_SECRET]})),
        ("PUT credentials/api?tenant=acme", json!({"type": "bearer", "token": API_TOKEN})),
        ("PUT credentials/crm?tenant=acme", client),
        ("PUT destinations/acme.own", own),
        ("PUT destinations/sink/bindings/acme", json!({"rate_limit": "100/s"})),
        ("PATCH packs/scripted/settings/acme", json!({"overrides": {"value": "broken"}})),
        ("POST lanes/gate", json!({"destination": "acme.own", "tenant": "acme", "gate": "paused"})),
        ("POST lanes/gate", json!({"destination": "ordered", "gate": "paused"})),
    ] {
        site.call(request, body).await?;
    }
    Ok(site.call("POST tokens?tenant=acme", json!({"name": "customer", "roles": ["admin"]})).await?["token"].take())
}

/// Waits until a run has the status `state`, or waits for a step of that kind.
async fn rest(site: &Site, id: &Value, state: &str) -> anyhow::Result<Value> {
    let path = format!("executions/{}", text(id)?);
    let has_state = |run: &Value| run["status"] == state || run["waiting_for"][0]["kind"] == state;
    wait::until(state, async || site.get(&path).await, has_state).await
}

/// Does what the recorded work waits for, and checks that all of it ends as it would have without the kill.
pub(super) async fn finish(site: &Site, recording: &Value) -> anyhow::Result<()> {
    // What was stored once is recognized, which also needs the webhook secret.
    for run in list(&recording["runs"]) {
        let response = webhook(site, text(&run["pack"])?, text(&run["name"])?, text(&run["script"])?).await?;
        ensure!(event_ids(&response)? == [text(&run["event"])?], "{run} is not a duplicate: {response:?}");
    }
    let resent = site.call("POST messages?tenant=acme", recording["idempotent_message"].clone()).await?;
    ensure!(resent["items"][0]["duplicate"] == true, "{resent}");
    for (path, pointer, expected) in [
        ("tenants/acme", "/weight", json!(3)),
        ("packs/scripted/settings/acme", "/overrides/value", json!("broken")),
        ("destinations/sink/bindings", "/items/0/tenant", json!("acme")),
    ] {
        let resource = site.get(path).await?;
        ensure!(resource.pointer(pointer) == Some(&expected), "{path}: {resource}");
    }

    resend_held_writes(site, recording).await?;
    release_work(site, recording).await?;
    if let Some(live) = recording.get("live") {
        live::finish(site, live).await?;
    }
    let is_finished = |stats: &Value| {
        let runs = ["queued", "running", "waiting", "retrying"].map(|status| count(stats, "runs", status));
        let unsent = |kind| ["scheduled", "publishing", "retrying"].map(|state| count(stats, kind, state));
        let timer_runs = ["queued", "running", "waiting"].map(|status| count(stats, "timer_runs", status));
        let runs = runs.into_iter().chain(timer_runs).chain([count(stats, "runs", "cancelling")]);
        runs.chain(unsent("messages")).chain(unsent("requests")).all(|count| count == 0)
    };
    wait::until("all work has ended", async || site.get("stats").await, is_finished).await?;
    for run in list(&recording["runs"]) {
        let event = site.get(&format!("events/{}", text(&run["event"])?)).await?;
        // The first run that has succeeded is the original or its replay. A timer's comes later.
        let note = list(&event["runs"]).iter().find(|run| run["status"] == "succeeded").map(|run| &run["note"]);
        ensure!(note == Some(&json!(run["results"].to_string())), "{run} has ended differently: {}", event["runs"]);
    }
    check_requests(site, recording)?;
    site.verify_and_stop().await
}

/// Has the writes that the kill has cut off sent again. They are held, because nothing declares them safe to repeat.
async fn resend_held_writes(site: &Site, recording: &Value) -> anyhow::Result<()> {
    let paths = list(&recording["expected"]).iter().filter_map(Value::as_str);
    let count = paths.filter(|path| path.ends_with("/steps/held")).count();
    let list_held = async || site.get("messages?state=uncertain").await;
    let held = wait::until("the writes are held", list_held, |held| list(&held["items"]).len() == count).await?;
    for message in list(&held["items"]) {
        site.call(&format!("POST messages/{}/resolve", text(&message["id"])?), json!({"as": "retry"})).await?;
    }
    Ok(())
}

/// Sends the signals and callbacks, opens the paused lanes, and replays the dead runs.
async fn release_work(site: &Site, recording: &Value) -> anyhow::Result<()> {
    let token = text(&recording["token"])?;
    let url = format!("http://{}/own", site.receiver.address);
    site.call_with(token, "PATCH destinations/acme.own", json!({"url": url})).await?;
    // An operator has paused this lane, so the tenant's token cannot open it.
    site.call("POST lanes/gate", json!({"destination": "acme.own", "tenant": "acme", "gate": "open"})).await?;
    site.call("POST lanes/gate", json!({"destination": "ordered", "gate": "open"})).await?;
    for url in list(&recording["callbacks"]) {
        let path = text(url)?.strip_prefix(PUBLIC_URL).context("the callback is not below the public URL")?;
        let response = http::post(site.deployment.host.intake, path, &json!(1)).await?;
        ensure!(response.status == 202, "{url}: {response:?}");
    }
    for run in list(&recording["runs"]) {
        let pack = text(&run["pack"])?;
        for _ in 0..run["late_signals"].as_u64().unwrap_or(0) {
            site.signal("acme", pack, "late").await?;
        }
        if run["name"] == "dead" {
            let dead = site.get(&format!("events/{}", text(&run["event"])?)).await?["runs"][0].take();
            ensure!(dead["status"] == "failed", "{dead}");
            site.call(&format!("PATCH packs/{pack}/settings/acme"), json!({"overrides": {"value": "fixed"}})).await?;
            site.call("POST runs/replay", json!({"ids": [dead["id"]]})).await?;
        }
    }
    Ok(())
}

/// Checks that exactly the outstanding requests were sent, with their old keys and the stored credentials.
fn check_requests(site: &Site, recording: &Value) -> anyhow::Result<()> {
    let requests = site.requests.lock().clone();
    let mut sent: Vec<&str> = requests.iter().map(|request| request.path.as_str()).collect();
    let mut expected: Vec<&str> = list(&recording["expected"]).iter().filter_map(Value::as_str).collect();
    sent.sort_unstable();
    expected.sort_unstable();
    ensure!(sent == expected, "expected {expected:#?}, but received {sent:#?}");
    for (path, key) in keys(site).into_iter().filter(|(path, _)| path.ends_with("/held")) {
        ensure!(!key.is_empty() && recording["keys"][&path] == key, "{path} has another idempotency key: {key}");
    }
    for request in &requests {
        let has_token =
            |token| request.headers.get("authorization").is_some_and(|sent| *sent == format!("Bearer {token}"));
        let is_intact = match request.path.as_str() {
            "/own" => request.is_signed_with(SIGNING_SECRET),
            "/ordered" => continue,
            "/scheduled/after" => request.body == r#""later""#,
            "/retrying/held" => request.body == r#""again""#,
            "/blob/after" => request.body == "ok",
            path => has_token(if path.contains("/oauth/") { ACCESS_TOKEN } else { API_TOKEN }),
        };
        ensure!(is_intact, "{request:?}");
    }
    let ordered: Vec<_> = requests.iter().filter(|request| request.path == "/ordered").map(|sent| &sent.body).collect();
    ensure!(ordered == ["1", "2", "3"], "{ordered:?}");
    Ok(())
}

/// Returns the idempotency key of the latest request to each path.
fn keys(site: &Site) -> BTreeMap<String, String> {
    let key = |request: &ReceivedRequest| {
        let header = request.headers.get("idempotency-key").and_then(|key| key.to_str().ok());
        (request.path.clone(), header.unwrap_or(&request.id).to_owned())
    };
    site.requests.lock().iter().map(key).collect()
}

async fn webhook(site: &Site, pack: &str, id: &str, script: &str) -> anyhow::Result<HttpResponse> {
    site.webhook(&format!("/in/acme/{pack}"), WEBHOOK_SECRET, id, script.to_owned()).await
}

pub(super) fn text(value: &Value) -> anyhow::Result<&str> {
    value.as_str().with_context(|| format!("{value} is not a string"))
}

pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().unwrap_or_else(|| panic!("{value} is not an array"))
}
