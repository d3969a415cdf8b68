//! The second scenario of a release, with what integrations store: connections, changed accounts, parked events,
//! schedules, syncs, SQL receipts and notifications. Its databases are in the directory `RELEASE-integrations`.
//!
//! | Tenant | At the kill |
//! |---|---|
//! | `acme` | Has changed from account `a` to `b` at the OAuth2 app `crm`. Both have state, records, a timer, a message and waiting runs. `a` has spent a business key, and `b` has a registered route, a round and an unconfirmed SQL write |
//! | `dormant` | Is connected to `crm` and disabled, so its event is parked |
//! | `steady` | Is connected to the app `chat` with a key, and since format 2 also with a second one, as `work` |
//! | `kept`, `refused` | Have a new grant on trial at `chat`, whose first flow has changed records, state and a timer. `kept` has disconnected, and changes its account |
//! | `demo` | Is in the middle of a paged sync, and has a notification that is being retried |
//!
//! The account `c` of `crm` has parked events and no tenant. Every schedule misses a tick during the downtime.
//!
//! In format 1, the connect flow names the account at `chat`, and `refused` has the key of another one.
//!
//! [`finish`] has its expectations in code, so every recording of one format must end alike. A new kind of stored
//! data needs a scenario of its own.

mod expected;
mod format_0;
mod ledger;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_testkit::database::{Backend, Product};
use forebay_testkit::http::{self as client, Connection};
use forebay_testkit::receiver::{ReceivedRequest, Reply};
use forebay_testkit::release::{self, Files};
use forebay_wasm::PackFile;
use http::header::{AUTHORIZATION, COOKIE, HOST, LOCATION, SET_COOKIE};
use http::{Request, StatusCode};
use serde_json::{Value, json};

use self::ledger::Ledger;
use super::format_0::offline;
use super::scenario::{HOUR_MS, list, ok, reply_with, text};
use super::site::{OPERATOR_TOKEN, RECORDING, Site};
use super::{pack_file, pack_files, read_database, record};
use crate::support::admin::count;
use crate::support::{programs, wait};

const APP_SECRET: &str = "the-webhook-secret-of-the-app";
const NOTIFICATION_SECRET: &str = "whsec_c3RvcmVkIG5vdGlmaWNhdGlvbiBzZWNyZXQ=";
/// Later than everything in a recording, and earlier than everything that follows it.
const DURING_DOWNTIME: &str = "2020-01-01T01:00:00Z";
/// The destinations that are paused at the kill, so that their work stays as it is until [`check_kept`] has seen it.
const PAUSED: [&str; 2] = ["notices", "gitea"];

fn configuration() -> String {
    format!(
        r#"tenants = ["demo"]
admin.token = "{OPERATOR_TOKEN}"
flow.deadline_ms = 600_000
store.shards = 2
objects.reserve_mib = 0
publish.allow_networks = ["127.0.0.0/8"]
notifications.destination = "notices"

[destinations]
crm = {{ url = "http://RECEIVER/crm", credential = "crm", retry_initial_ms = 10 }}
chat = {{ url = "http://RECEIVER/chat", credential = "chat" }}
gitea = {{ url = "http://RECEIVER/gitea", deadline_ms = 300_000, retry_initial_ms = 10 }}
app = {{ url = "http://RECEIVER/app" }}
ledger = {{ url = "LEDGER", credential = "ledger", deadline_ms = 300_000, retry_initial_ms = 10 }}
notices = {{ url = "http://RECEIVER/notices", secret = "notices", retry_initial_ms = {HOUR_MS} }}
"#
    )
}

const SCRIPTED: &str = r#"name = "scripted"
version = "0.1.0"
imports = ["config"]
destinations = ["crm", "chat", "ledger"]
flows = ["child"]
settings = { value = "", subscribe = "", on_tick = '{"ops":["increment"]}' }
state.max_kib = 1
connections = [{ app = "chat", on_connect = "subscribe" }]
schedules = [{ name = "poll", cron = "0 1 * * *", app = "crm" }, { name = "digest", cron = "0 1 * * *" }]

[[routes]]
path = "crm"
verify = "github"
app = "crm"
account = { pointer = "/account" }
ordering = "source"
source_key = { pointer = "/key" }

[[routes]]
path = "hook"
verify = "github"
registered = true
ordering = "source"
source_key = { pointer = "/key" }
"#;

/// Returns the statements that the second generation of `scripted` adds. Only the MySQL family takes types.
fn statements(product: Product) -> String {
    let types = if product == Product::Postgres { "" } else { "types = { tenant = 'text', name = 'text' }" };
    let insert = format!("sql = 'INSERT INTO entry VALUES (:tenant, :name)'\n{types}");
    format!(
        "[statements.ledger.add]\n{insert}\n[statements.ledger.pay]\n{insert}\nkey = ['name']\nkey_scope = 'payment'"
    )
}

/// A second pack with the code of `scripted`. State and timers change only when a connect flow has ended, so it takes
/// another one to keep the grant on trial.
const VERIFIER: &str = r#"name = "verifier"
version = "0.1.0"
imports = ["config"]
flows = ["child"]
settings = { subscribe = '{"ops":[]}' }
state.max_kib = 1
connections = [{ app = "chat", on_connect = "subscribe" }]
"#;

const SYNC_PACK: &str = "issue-sync-rust";
const SYNC: &str = r#"name = "issue-sync-rust"
version = "0.1.0"
destinations = ["gitea", "app"]
flows = ["round"]
routes = [{ path = "issues", verify = "plain", dedup_key = "none" }]
"#;

/// Returns the directory of this scenario for the release in `release`.
pub(super) fn directory(release: &Path) -> PathBuf {
    let mut path = release.as_os_str().to_owned();
    path.push("-integrations");
    path.into()
}

pub(super) fn write_packs(directory: &Path) -> anyhow::Result<()> {
    record::write_pack(directory, "scripted", SCRIPTED)?;
    record::write_pack(directory, SYNC_PACK, SYNC)
}

/// The receiver's replies after the kill. It is the provider of both apps and of the sync, and the application.
fn reply(request: &ReceivedRequest) -> Reply {
    let body = match (request.path.as_str(), request.query.as_deref()) {
        ("/token", _) => {
            let field = |name: &str| url::form_urlencoded::parse(&request.body).find(|(key, _)| key == name);
            match (field("code"), field("refresh_token")) {
                (Some((_, account)), _) => json!({
                    "access_token": format!("access-token-{account}"), "refresh_token": format!("refresh-token-{account}"),
                    "expires_in": 30 * 86_400, "account": account,
                }),
                (_, Some((_, token))) => json!({"access_token": format!("issued-for-{token}"), "expires_in": 86_400}),
                _ => return Reply::Status(StatusCode::BAD_REQUEST),
            }
        }
        ("/crm/expired", _) if bearer(request).is_some_and(|token| token.starts_with("access-token-")) => {
            return Reply::Status(StatusCode::UNAUTHORIZED);
        }
        (_, Some("page=1")) => json!([issue(1, "edited")]),
        (_, Some("page=2")) => json!([issue(2, "new"), issue(5, "new")]),
        (_, Some("page=3")) => json!([]),
        (path, _) if path.starts_with("/app/") => json!({"rows": [], "count": 1}),
        _ => return ok(),
    };
    reply_with(body.to_string())
}

/// The receiver's replies until the kill.
fn reply_before(request: &ReceivedRequest) -> Reply {
    if request.query.as_deref() == Some("page=2") {
        Reply::Delayed(Duration::from_secs(600))
    } else if is_failure_of_demo(request) {
        Reply::Status(StatusCode::INTERNAL_SERVER_ERROR)
    } else {
        reply(request)
    }
}

fn bearer(request: &ReceivedRequest) -> Option<&str> {
    request.headers.get(AUTHORIZATION)?.to_str().ok()?.strip_prefix("Bearer ")
}

/// Returns the body of a notification, or null for any other request.
fn notification(request: &ReceivedRequest) -> Value {
    if request.path == "/notices" { serde_json::from_slice(&request.body).unwrap_or_default() } else { Value::Null }
}

fn is_failure_of_demo(request: &ReceivedRequest) -> bool {
    let body = notification(request);
    body["type"] == "forebay.run.failed" && body["data"]["tenant"] == "demo"
}

fn issue(id: u32, title: &str) -> Value {
    let day = if title == "new" { 1 } else { 2 };
    json!({"id": id.to_string(), "title": title, "updated_at": format!("2019-12-0{day}T00:00:00Z")})
}

fn call(destination: &str, path: &str) -> Value {
    json!({"call": {"to": destination, "method": "POST", "path": path}})
}

fn execute(statement: &str, name: &str) -> Value {
    let values = json!({"name": name}).to_string();
    json!({"call": {"to": "ledger", "method": "POST", "path": format!("/{statement}"), "body": values}})
}

fn wait_for(key: &str) -> Value {
    json!({"wait": {"name": "go", "key": key}})
}

/// Populates a database, kills its host, and returns what another host needs to continue.
pub(super) async fn record(packs: &Path, product: Option<Product>) -> anyhow::Result<Files> {
    let mut files = record::initial_files(configuration());
    files.insert("secrets/notices".to_owned(), NOTIFICATION_SECRET.into());
    let site = Site::create(product, &files, pack_files(packs)?, reply_before).await?;
    let ledger = Ledger::create(&site, product.unwrap_or(Product::Postgres))?;
    let site = site.start().await?;
    let recording = populate(&site, &ledger, packs).await.with_context(|| site.deployment.host.log_tail())?;
    let mut files = record::capture(&site, product, files, &recording).await?;
    files.extend(ledger.dump().await?);
    Ok(files)
}

/// Creates the state that the module's table describes, and returns the recording.
async fn populate(site: &Site, ledger: &Ledger, packs: &Path) -> anyhow::Result<Value> {
    set_up(site, ledger, packs).await?;
    consent(site, "dormant", "d").await?;
    let hook_secrets = change_account(site).await?;
    for tenant in ["steady", "kept", "refused"] {
        enter_key(site, tenant, 1).await?;
        await_connection(site, tenant, "chat", "ready").await?;
    }
    enter_key(site, "steady", 2).await?;
    let work = async || site.get("connections/chat?tenant=steady&connection=work").await;
    wait::until("`work` is ready", work, |connection| connection["status"] == "ready").await?;

    // The notifications so far are sent, the next one fails, and those after it have no attempt.
    let failing = json!({"pack": "scripted", "flow": "child", "input": {"ops": [{"reject_unless": "never"}]}});
    site.call("POST runs?tenant=demo", failing).await?;
    let unsent = async || {
        let all = site.get("messages?destination=notices").await?;
        Ok(Vec::from_iter(list(&all["items"]).iter().filter(|message| message["state"] != "published").cloned()))
    };
    wait::until("one notification is left", unsent, |unsent| unsent.len() == 1 && unsent[0]["state"] == "retrying")
        .await?;
    let retried = site.requests.lock().iter().find(|sent| is_failure_of_demo(sent)).cloned();
    let retried = retried.context("the failure was not reported")?.id;
    let cursor = begin_sync(site).await?;
    for destination in PAUSED {
        set_gate(site, destination, "paused").await?;
    }

    let poll = site.call("POST runs?tenant=acme&wait_ms=30000", json!({"pack": "scripted", "flow": "poll"})).await?;
    ensure!(poll["status"] == "succeeded", "{poll}");
    site.call("DELETE connections/chat?tenant=kept", Value::Null).await?;
    for tenant in ["kept", "refused"] {
        begin_reconnecting(site, tenant).await?;
    }
    site.call("PATCH tenants/dormant", json!({"state": "disabled"})).await?;
    for (account, id, ops) in parked_events() {
        let counts = send(site, account, id, ops).await?;
        ensure!(counts["parked"] == 1, "{id}: {counts}");
    }
    // Nothing listens on this port. The receiver will have another one than now, which `finish` puts in.
    site.call("PATCH credentials/crm?shared=true", json!({"token_url": "http://127.0.0.1:9/token"})).await?;

    // Comes last, because the host would give up on the silent connection.
    ledger.hold_next_commit();
    let writes = json!([execute("add", "unconfirmed"), execute("pay", "first"), execute("pay", "second")]);
    send(site, "b", "unconfirmed", writes).await?;
    wait::until("the write is committed", async || ledger.entries(), |entries| entries.len() == 2).await?;
    set_gate(site, "ledger", "paused").await?;

    let responses = read_resources(site, &cursor).await?;
    Ok(json!({
        "format": 2, "sync_marks": true, "hook_secrets": hook_secrets, "retried_notification": retried, "cursor": cursor,
        "responses": responses,
    }))
}

/// Creates the apps and the tenants, and deploys the statements and the pack `verifier`.
async fn set_up(site: &Site, ledger: &Ledger, packs: &Path) -> anyhow::Result<()> {
    let crm = json!({
        "type": "oauth2", "client_id": "client", "client_secret": "client-secret", "client_auth": "body",
        "authorize_url": "http://127.0.0.1:9/authorize", "token_url": format!("http://{}/token", site.receiver.address),
        "account": "{/account}", "webhook_secrets": [APP_SECRET],
    });
    let chat = json!({
        "type": "form", "fields": [{"name": "key"}, {"name": "site", "kind": "subdomain"}], "account": "{site}",
        "credential": {"type": "bearer", "token": "{key}"}, "check": format!("http://{}/{{site}}", site.receiver.address),
    });
    for (name, credential) in [("crm", crm), ("chat", chat), ("ledger", ledger.credential()?)] {
        site.call(&format!("PUT credentials/{name}?shared=true"), credential).await?;
    }
    for tenant in ["acme", "dormant", "steady", "kept", "refused"] {
        site.call(&format!("PATCH tenants/{tenant}"), json!({})).await?;
    }
    site.call("PATCH packs/scripted/schedules/steady", json!({"name": "digest", "paused": true})).await?;
    site.call("PATCH packs/scripted/schedules/acme", json!({"name": "digest", "every_seconds": 5_400})).await?;

    let component = PackFile::parse(&fs::read(pack_file(packs, "scripted"))?)?.component;
    for manifest in [&format!("{SCRIPTED}{}", statements(ledger.product)), VERIFIER] {
        let install = Request::post("/api/v1/packs?activate=false")
            .header(HOST, "localhost")
            .header(AUTHORIZATION, format!("Bearer {OPERATOR_TOKEN}"))
            .header("content-type", "application/octet-stream")
            .body(PackFile::encode(manifest, &component)?.into())?;
        let installed = Connection::open(site.deployment.host.admin).await?.send(install).await?.json()?;
        let pack = installed["pack"].as_str().with_context(|| installed.to_string())?;
        let activation = json!({"generation": installed["generation"], "approve": installed["unapproved"]["digest"]});
        site.call(&format!("POST packs/{pack}/activate"), activation).await?;
    }
    Ok(())
}

/// Connects `tenant` to `crm` by following a link as a browser would. The provider's code is the name of the account.
async fn consent(site: &Site, tenant: &str, account: &str) -> anyhow::Result<()> {
    let intake = site.deployment.host.intake;
    let link = site.call(&format!("POST connections/crm/links?tenant={tenant}"), json!({"origin": "*"})).await?;
    let opened = client::get(intake, text(&link["url"])?.parse::<http::Uri>()?.path()).await?;
    let state = opened.headers[LOCATION].to_str()?.split(['?', '&']).find(|pair| pair.starts_with("state="));
    let cookie = opened.headers[SET_COOKIE].to_str()?.split(';').next().unwrap_or_default();
    let callback = Request::get(format!("/connect/crm/callback?code={account}&{}", state.context("no state")?));
    let callback = callback.header(HOST, intake.to_string()).header(COOKIE, cookie).body(Default::default())?;
    Connection::open(intake).await?.send(callback).await?;
    await_connection(site, tenant, "crm", "ready").await
}

async fn await_connection(site: &Site, tenant: &str, app: &str, status: &str) -> anyhow::Result<()> {
    let path = format!("connections/{app}?tenant={tenant}");
    wait::until(&path, async || site.get(&path).await, |connection| connection["status"] == status).await.map(drop)
}

/// Connects `acme` to the account `a` and then to `b`, and leaves the same kinds of data and work under both. Returns
/// the secret of the route `hook` that each has registered.
async fn change_account(site: &Site) -> anyhow::Result<Value> {
    let mut secrets = json!({});
    for account in ["a", "b"] {
        consent(site, "acme", account).await?;
        let path = |name: &str| call("crm", &format!("/{account}/{name}"));
        let register = json!({"call": {
            "to": "crm", "method": "POST", "path": "/hooks", "body": "FOREBAY_ROUTE_SECRET", "registers": "hook",
        }});
        let write = json!({"write_records": [{"key": account, "value": 1}, {"key": "both", "value": account}]});
        let timer = json!({"set_timer": {"name": "later", "ms": HOUR_MS, "ops": [path("timer")]}});
        let read = json!({"get_records": ["a", "b", "both"]});
        for (name, status, ops) in [
            ("data", "succeeded", json!([register, "increment", write, timer])),
            ("reader", "waiting", json!([path("before"), wait_for(&format!("{account}-reader")), path("after"), read])),
            ("counter", "waiting", json!([wait_for(&format!("{account}-counter")), "increment"])),
        ] {
            run(site, account, &format!("{account}-{name}"), ops, status).await?;
        }
        site.call("POST messages?tenant=acme", json!({"destination": "crm", "body": account, "delay_ms": HOUR_MS}))
            .await?;
        let registration = site.requests.lock().iter().rfind(|request| request.path == "/crm/hooks").cloned();
        secrets[account] = std::str::from_utf8(&registration.context("no registration")?.body)?.into();
        if account == "a" {
            run(site, account, "payment", json!([execute("pay", "first")]), "succeeded").await?;
            site.call("DELETE connections/crm?tenant=acme", Value::Null).await?;
        }
    }
    // The round has written one of the two records, so its sweep must delete only the other.
    let fill = |count: u32| json!({"fill": {"prefix": "swept/", "count": count, "value": 1}});
    let round = json!({"round": {"prefix": "swept/", "ops": [fill(1), wait_for("round")]}});
    run(site, "b", "round", json!([fill(2), round, {"list_records": {"prefix": "swept/"}}]), "waiting").await?;
    Ok(secrets)
}

/// Sends a script to the route of the app `crm`, and returns the counts of the response. The part of `id` before any
/// slash is the source key.
async fn send(site: &Site, account: &str, id: &str, ops: Value) -> anyhow::Result<Value> {
    let account = (!account.is_empty()).then_some(account);
    let script = json!({"account": account, "key": id.split('/').next(), "ops": ops});
    site.webhook("/in/crm", APP_SECRET, id, script.to_string()).await?.json()
}

/// Like [`send`], and waits until the run has succeeded or waits for a signal, as `status` says.
async fn run(site: &Site, account: &str, id: &str, ops: Value, status: &str) -> anyhow::Result<()> {
    send(site, account, id, ops).await?;
    let latest =
        async || Ok(site.get(&format!("runs?tenant=acme&pack=scripted&source_key={id}")).await?["items"][0].take());
    let is_at_rest =
        |run: &Value| run["status"] == status && (status != "waiting" || run["waiting"]["reason"] == "signal");
    wait::until(id, latest, is_at_rest).await.map(drop)
}

/// Gives `chat` the tenant's key with this number. The connect flow changes the state, the records and a timer whose run
/// reports them.
async fn enter_key(site: &Site, tenant: &str, number: u32) -> anyhow::Result<()> {
    let report = json!(["get_state", {"get_records": ["cursor", "1", "2"]}, call("chat", &format!("/renew/{number}"))]);
    let ops = json!([
        {"set_state": number.to_string()},
        {"write_records": [{"key": "cursor", "value": number}, {"key": number.to_string(), "value": number}]},
        {"set_timer": {"name": "renew", "ms": 24 * HOUR_MS, "ops": report}},
    ]);
    set_connect_flow(site, "scripted", tenant, ops).await?;
    let account = format!("{tenant}-{}", if tenant == "refused" { 1 } else { number });
    let name = if account == "steady-2" { "work" } else { "default" };
    let key = json!({"fields": {"key": format!("key-of-{tenant}-{number}"), "site": account}});
    site.call(&format!("PUT connections/chat?tenant={tenant}&connection={name}"), key).await.map(drop)
}

async fn set_connect_flow(site: &Site, pack: &str, tenant: &str, ops: Value) -> anyhow::Result<()> {
    let overrides = json!({"overrides": {"subscribe": json!({"ops": ops}).to_string()}});
    site.call(&format!("PATCH packs/{pack}/settings/{tenant}"), overrides).await.map(drop)
}

/// Enters another key, whose grant stays on trial until the signal `decide`. A message waits for that.
async fn begin_reconnecting(site: &Site, tenant: &str) -> anyhow::Result<()> {
    // The host refuses a grant whose flow returns this.
    let result = json!({"result": {"api_url": (tenant == "refused").then_some("no URL")}});
    set_connect_flow(site, "verifier", tenant, json!([wait_for("decide"), result])).await?;
    enter_key(site, tenant, 2).await?;
    let path = format!("runs?tenant={tenant}&pack=scripted&status=succeeded");
    wait::until(&path, async || site.get(&path).await, |page| list(&page["items"]).len() == 2).await?;
    site.call(&format!("POST messages?tenant={tenant}"), json!({"destination": "chat", "body": 1})).await.map(drop)
}

/// Saves four issues, deletes one, and starts a round that stays at its second page. Returns a cursor of the feed from
/// before the deletion.
async fn begin_sync(site: &Site) -> anyhow::Result<String> {
    let notify = async |action: &str, id: u32| {
        let webhook = json!({"action": action, "issue": issue(id, "new")});
        let receipt = client::post(site.deployment.host.intake, "/in/demo/issues", &webhook).await?.json()?;
        let path = format!("events/{}", text(&receipt["events"][0])?);
        wait::until(action, async || site.get(&path).await, |event| event["runs"][0]["status"] == "succeeded").await
    };
    for id in 1..=4 {
        notify("opened", id).await?;
    }
    let cursor = text(&site.get(&feed_path(None)).await?["cursor"])?.to_owned();
    notify("deleted", 4).await?;
    site.call("POST runs?tenant=demo", json!({"pack": SYNC_PACK, "flow": "round"})).await?;
    let is_held = async || Ok(site.requests.lock().iter().any(|request| request.query.as_deref() == Some("page=2")));
    wait::until("the second page is requested", is_held, |is_held| *is_held).await?;
    Ok(cursor)
}

fn feed_path(cursor: Option<&str>) -> String {
    let cursor = cursor.map(|cursor| format!("&cursor={cursor}")).unwrap_or_default();
    format!("records/changes?tenant=demo&pack={SYNC_PACK}&prefix=issue/{cursor}")
}

/// Returns the account, the ID and the script of each parked event. One names no account.
fn parked_events() -> [(&'static str, &'static str, Value); 5] {
    [
        ("c", "parked/1", json!(["increment"])),
        ("c", "parked/2", json!(["increment"])),
        ("c", "parked/3", json!(["increment", call("crm", "/c/parked")])),
        ("d", "disabled", json!([call("crm", "/expired")])),
        ("", "nameless", json!([])),
    ]
}

async fn set_gate(site: &Site, destination: &str, gate: &str) -> anyhow::Result<()> {
    site.call("POST lanes/gate", json!({"destination": destination, "gate": gate})).await.map(drop)
}

/// Returns, by path, what the API says about the things that a host does not change by itself after the downtime.
async fn read_resources(site: &Site, cursor: &str) -> anyhow::Result<Value> {
    let mut paths = Vec::from(
        [
            "connections",
            "credentials?apps=true",
            "tenants/acme/secrets",
            "parked",
            "parked/events?app=crm&account=c",
            "packs/scripted/schedules/acme",
            "packs/scripted/schedules/steady",
            "records?tenant=acme&pack=scripted&kind=state&prefix=a-",
        ]
        .map(str::to_owned),
    );
    paths.extend([feed_path(Some(cursor)), format!("messages?destination=notices&until={DURING_DOWNTIME}")]);
    for (tenant, pack) in [("acme", "scripted"), ("kept", "scripted"), ("refused", "scripted"), ("demo", SYNC_PACK)] {
        let kinds = ["shared", "deleted"];
        paths.extend(kinds.map(|kind| format!("records?tenant={tenant}&pack={pack}&kind={kind}")));
    }
    let mut responses = json!({});
    for path in paths {
        responses[&path] = site.get(&path).await?;
    }
    Ok(responses)
}

/// Opens an archive, does what its work waits for, and checks that all of it ends as it would have without the kill.
///
/// Without a server for the `ledger`, the run with the unconfirmed SQL write must stay unfinished.
async fn finish(files: &Files, product: Option<Product>, ledger: Option<Product>) -> anyhow::Result<()> {
    let site = Site::load(product, files).await?;
    site.set_replies(reply);
    let ledger = match ledger {
        Some(product) => Some(Ledger::restore(&site, product, files)?),
        None => Ledger::leave_out(&site).map(|()| None)?,
    };
    // The others leave the migration to the host.
    if ledger.is_none() {
        programs::run(&mut offline(&site, &["migrate"])).await?;
    }
    let site = site.start().await?;
    let recording: Value = serde_json::from_slice(&files[RECORDING])?;
    let finished = async {
        check_kept(&site, &recording).await?;
        release_work(&site, &recording).await?;
        // In format 1, the accounts `a` and `b` have shared their business keys, and so they still do.
        let (writes, entries): (_, &[_]) = if recording["format"].is_null() {
            (expected::WRITES_WITH_SPENT_KEY, &["first", "second", "unconfirmed"])
        } else {
            (expected::WRITES_FINISHED, &["first", "first", "second", "unconfirmed"])
        };
        let mut unconfirmed = expected::WRITES_UNFINISHED;
        if ledger.is_some() {
            set_gate(&site, "ledger", "open").await?;
            unconfirmed = writes;
        }
        let marks = if recording["sync_marks"] == true { expected::SYNC_MARKS } else { "" };
        check_end(&site, &recording, &format!("{}{marks}{unconfirmed}", expected::EXECUTIONS)).await?;
        if let Some(ledger) = &ledger {
            ensure!(ledger.entries()? == entries, "{:?}", ledger.entries());
        }
        Ok(())
    };
    finished.await.with_context(|| site.deployment.host.log_tail())
}

/// Checks that the API still says everything that it said before the kill, and that the SQL write is still
/// unconfirmed.
async fn check_kept(site: &Site, recording: &Value) -> anyhow::Result<()> {
    for (path, recorded) in recording["responses"].as_object().context("the recording has no responses")? {
        // Only format 1 had these kinds. The runs of `kept` and `refused` show what has become of their records.
        if path.contains("kind=displaced") || path.contains("kind=staged_timer") {
            continue;
        }
        let current = site.get(path).await?;
        // It also listed the records of all accounts together.
        if recording["format"].is_null() && path.starts_with("records?") && !path.contains("tenant=demo") {
            let app = if path.contains("tenant=acme") { "crm" } else { "chat" };
            let apart = site.get(&format!("{path}&connection={app}.2")).await?;
            for record in list(&recorded["items"]) {
                let mut found = list(&current["items"]).iter().chain(list(&apart["items"]));
                ensure!(
                    found.any(|found| includes(found, record)),
                    "{path} had {record}, and has {current} and {apart}"
                );
            }
            continue;
        }
        ensure!(includes(&current, recorded), "{path} was {recorded:#}, and is {current:#}");
    }
    let writer = site.get("runs?tenant=acme&pack=scripted&source_key=unconfirmed").await?;
    ensure!(writer["items"][0]["finished_at"].is_null() && list(&writer["items"]).len() == 1, "{writer}");
    Ok(())
}

/// Returns `true` if `current` equals `recorded`, apart from new fields, opaque cursors and what depends on the time or
/// a port.
fn includes(current: &Value, recorded: &Value) -> bool {
    match (current, recorded) {
        (Value::Object(current), Value::Object(recorded)) => recorded.iter().all(|(key, recorded)| {
            ["cursor", "next_at", "redirect_uri"].contains(&key.as_str())
                || current.get(key).is_some_and(|current| includes(current, recorded))
        }),
        (Value::Array(current), Value::Array(recorded)) => {
            current.len() == recorded.len() && current.iter().zip(recorded).all(|(new, old)| includes(new, old))
        }
        _ => current == recorded,
    }
}

/// Sends the signals, lets the parked events be handed over, opens the lanes, and makes the remaining timers due.
async fn release_work(site: &Site, recording: &Value) -> anyhow::Result<()> {
    let token_url = format!("http://{}/token", site.receiver.address);
    site.call("PATCH credentials/crm?shared=true", json!({"token_url": token_url})).await?;
    for destination in PAUSED {
        set_gate(site, destination, "open").await?;
    }

    for key in ["a-reader", "a-counter", "b-reader", "b-counter", "round"] {
        site.signal("acme", "scripted", key).await?;
    }
    // The new account sees only its own state, and only its own secret verifies a webhook.
    for (account, status) in [("a", 401), ("b", 202)] {
        send(site, "b", &format!("{account}-data/again"), json!(["get_state"])).await?;
        let script = json!({"key": "hook", "ops": [call("crm", "/b/hook")]}).to_string();
        let response =
            site.webhook("/in/acme/hook", text(&recording["hook_secrets"][account])?, "hook", script).await?;
        ensure!(response.status == status, "the secret of {account}: {response:?}");
    }

    // The provider sends every parked event again, which must not add any.
    for (account, id, ops) in parked_events() {
        send(site, account, id, ops).await?;
    }
    site.call("PATCH tenants/dormant", json!({"state": "active"})).await?;
    site.call("PATCH tenants/late", json!({})).await?;
    consent(site, "late", "c").await?;

    for tenant in ["kept", "refused"] {
        site.signal(tenant, "verifier", "decide").await?;
        await_connection(site, tenant, "chat", "ready").await?;
    }
    for tenant in ["steady", "kept", "refused"] {
        let path = format!("messages?tenant={tenant}&destination=timer:scripted&state=scheduled");
        for timer in list(&site.get(&path).await?["items"]) {
            site.call(&format!("POST messages/{}/reschedule", text(&timer["id"])?), json!({"delay_ms": 0})).await?;
        }
    }
    Ok(())
}

/// Waits until the work has ended, compares everything with what is [`expected`], and stops the host.
async fn check_end(site: &Site, recording: &Value, executions: &str) -> anyhow::Result<()> {
    let difference = |lines: &[String], expected: &str| {
        let changes = expected::SINCE_FORMAT_2.iter().filter(|_| !recording["format"].is_null());
        difference(lines, &changes.fold(expected.to_owned(), |text, (old, new)| text.replace(old, new)))
    };
    let differences = async || Ok(difference(&describe_executions(site).await?, executions));
    wait::until("the runs have ended", differences, Vec::is_empty).await?;
    let is_sent = |stats: &Value| {
        ["scheduled", "publishing", "retrying", "uncertain"].iter().all(|state| count(stats, "messages", state) == 0)
    };
    wait::until("the messages have ended", async || site.get("stats").await, is_sent).await?;

    let mut messages = describe(site, "messages?kind=message", &["tenant", "destination", "state"]).await?;
    messages.retain(|message| !message.contains(" notices "));
    let feed = feed_path(Some(text(&recording["cursor"])?));
    let mut found = vec![
        ("executions", describe_executions(site).await?, executions),
        ("messages", messages, expected::MESSAGES),
        (
            "connections",
            describe(site, "connections?", &["tenant", "app", "account", "status"]).await?,
            expected::CONNECTIONS,
        ),
        ("parked events", describe(site, "parked?", &["events", "reason"]).await?, "1 account_missing"),
        ("changes", describe(site, &feed, &["key", "change"]).await?, expected::FEED),
    ];
    site.verify_and_stop().await?;

    let (notifications, requests): (Vec<_>, Vec<_>) =
        site.requests.lock().iter().cloned().partition(|request| request.path == "/notices");
    ensure!(notifications.iter().all(|request| request.is_signed_with(NOTIFICATION_SECRET)), "{notifications:?}");
    let retries = notifications.iter().filter(|request| recording["retried_notification"] == request.id).count();
    ensure!(retries == 1, "the failed notification has arrived {retries} times with its ID");
    found.push((
        "notifications",
        notifications.iter().filter_map(describe_notification).collect(),
        expected::NOTIFICATIONS,
    ));
    found.push(("requests", requests.iter().map(describe_request).collect(), expected::REQUESTS));

    let mut differences = String::new();
    for (name, lines, expected) in found {
        differences.extend(difference(&lines, expected).iter().map(|line| format!("\n{name}: {line}")));
    }
    ensure!(differences.is_empty(), "the work has ended differently:{differences}");
    Ok(())
}

/// Describes the `lines` that are not `expected`, and the other way round. Order does not count, but repetitions do.
fn difference(lines: &[String], expected: &str) -> Vec<String> {
    let mut missing = Vec::from_iter(expected.lines().map(str::trim).filter(|line| !line.is_empty()));
    let mut differences = Vec::new();
    for line in lines {
        match missing.iter().position(|expected| expected == line) {
            Some(index) => drop(missing.swap_remove(index)),
            None => differences.push(format!("unexpected {line}")),
        }
    }
    differences.extend(missing.iter().map(|line| format!("missing {line}")));
    differences.sort();
    differences
}

/// Joins the values that are not null with spaces, and leaves out the quotes of strings.
fn join<'a>(values: impl IntoIterator<Item = &'a Value>) -> String {
    let values = values.into_iter().filter(|value| !value.is_null());
    Vec::from_iter(values.map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned))).join(" ")
}

/// Returns a line with these fields for each item of a list. `path` has a query.
async fn describe(site: &Site, path: &str, fields: &[&str]) -> anyhow::Result<Vec<String>> {
    let page = site.get(&format!("{path}&limit=1000")).await?;
    Ok(list(&page["items"]).iter().map(|item| join(fields.iter().map(|field| &item[field]))).collect())
}

async fn describe_executions(site: &Site) -> anyhow::Result<Vec<String>> {
    let mut lines = Vec::new();
    for event in list(&site.get("events?limit=1000").await?["items"]).iter().filter(|event| event["signal"].is_null()) {
        let name = match text(&event["route"])? {
            "crm" | "hook" => join([&event["tenant"], &event["dedup_key"]]),
            _ => join([&event["tenant"], &event["pack"], &event["route"]]),
        };
        for run in list(&site.get(&format!("events/{}", text(&event["id"])?)).await?["runs"]) {
            let outcome = match (&run["status"], &run["note"]) {
                (status, Value::String(note)) if status == "succeeded" => note.clone(),
                (status, _) => join([status, &run["failure"]["class"]]),
            };
            lines.push(format!("{name} {outcome}"));
        }
    }
    Ok(lines)
}

/// Leaves out the reports of stuck runs. The downtime has made some look stuck, and a scan may or may not see them.
fn describe_notification(request: &ReceivedRequest) -> Option<String> {
    let body = notification(request);
    (body["type"] != "forebay.run.stuck")
        .then(|| join([&body["type"], &body["data"]["tenant"], &body["data"]["cause"]]))
}

fn describe_request(request: &ReceivedRequest) -> String {
    let body = String::from_utf8_lossy(&request.body);
    let detail = match request.path.as_str() {
        "/token" => {
            let mut fields = Vec::from_iter(url::form_urlencoded::parse(&request.body));
            fields.retain(|(name, _)| ["client_secret", "code", "refresh_token"].contains(&name.as_ref()));
            fields.sort();
            Vec::from_iter(fields.into_iter().map(|(_, value)| value)).join(" ")
        }
        _ => bearer(request).or(request.query.as_deref()).unwrap_or(&body).to_owned(),
    };
    format!("{} {detail}", request.path)
}

async fn finish_recordings(product: Option<Product>, ledger: Option<Product>) -> anyhow::Result<()> {
    for directory in release::directories().iter().map(|release| directory(release)) {
        finish(&read_database(&directory, product)?, product, ledger).await.context(directory.display().to_string())?;
    }
    Ok(())
}

#[forebay_testkit::apply(forebay_testkit::only_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn sqlite_database_repeats_no_write_at_its_destination() -> anyhow::Result<()> {
    finish_recordings(None, Backend::current().product()).await
}

forebay_testkit::on_backends! {
    [on_sqlite Sqlite, on_mariadb MariaDb, on_mysql MySql, on_postgres Postgres]
    #[tokio::test(flavor = "multi_thread")]
    async fn database_is_opened_and_finished() -> anyhow::Result<()> {
        finish_recordings(Backend::current().product(), Backend::current().product()).await
    }
}

mod extended {
    use super::*;

    // Keeps `populate` working for the next `make freeze`.
    #[forebay_testkit::apply(forebay_testkit::only_postgres)]
    #[tokio::test(flavor = "multi_thread")]
    async fn current_code_can_be_recorded() -> anyhow::Result<()> {
        let packs = tempfile::tempdir()?;
        write_packs(packs.path())?;
        finish(&record(packs.path(), None).await?, None, Backend::current().product()).await
    }
}
