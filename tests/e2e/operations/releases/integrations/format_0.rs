//! What integrations had stored under format 0, in the directory `format-0-integrations`.
//!
//! | Tenant | At the kill |
//! |---|---|
//! | `acme` | Is connected to the account `a` at the OAuth2 app `crm`, with a registered route, state, records, a timer and waiting runs. It has spent a business key, and has an unconfirmed SQL write. Its token has started a run, and sent a signal and a message |
//! | `steady` | Is connected to the app `chat` with a key |
//! | `moving` | Is connecting another account at `chat`, which is then refused, and has a run of the first one |
//!
//! The account `c` of `crm` has a parked event and no tenant. The stored destination `books` has a statement.

use std::fs;

use anyhow::{Context, ensure};
use forebay_testkit::database::{Backend, Product};
use forebay_testkit::receiver::{ReceivedRequest, Reply};
use forebay_testkit::release;
use serde_json::{Value, json};

use super::ledger::Ledger;
use super::{await_connection, call, consent, describe, describe_executions, difference, run, send, set_gate};
use crate::operations::releases::format_0::{read_database, rebuild_and_drain};
use crate::operations::releases::scenario::{list, reply_with, text};
use crate::operations::releases::site::{OPERATOR_TOKEN, RECORDING, Site};
use crate::support::wait;

/// The recorded manifest has everything but the statements. The parameters of the key are not in the order of their names.
const STATEMENTS: &str = r#"
[statements.ledger.add]
sql = "INSERT INTO entry VALUES (:tenant, :name)"
types = { tenant = "text", name = "text" }

[statements.ledger.pay]
sql = "INSERT INTO entry VALUES (:tenant, concat(lower(:name), lower(:batch)))"
types = { tenant = "text", name = "text", batch = "text" }
key = ["name", "batch"]
key_scope = "payment"
"#;

/// Every execution, as [`describe_executions`] has it.
const EXECUTIONS: &str = r#"
acme data ["200 ok","1","written"]
acme data ["200 ok"]
acme data/again ["2","200 ok"]
acme reader ["200 ok","signal 1","200 ok","records order=7"]
acme stale ["signal 1","error refused"]
acme hook ["200 ************************************************"]
acme payment ["200 {\"rows\":[],\"count\":1}"]
acme unconfirmed ["200 {\"rows\":[],\"count\":1}","200 {\"rows\":[],\"count\":1,\"duplicates\":[0]}","200 {\"rows\":[],\"count\":1}"]
acme again ["200 {\"rows\":[],\"count\":1,\"duplicates\":[0]}"]
acme scripted child []
acme scripted child []
acme scripted child []
late parked ["200 ok"]

steady scripted subscribe []
steady scripted child ["signal 1","200 ok"]
moving scripted subscribe []
moving scripted subscribe ["signal 1","200 ok"]
moving scripted child ["signal 1","200 ok"]
"#;

/// Every request after the kill, with its token.
const REQUESTS: &str = "
/crm/timer access-token-a
/crm/echo access-token-a
/crm/after access-token-a
/crm/expired access-token-a
/token client-secret refresh-token-a
/crm/expired issued-for-refresh-token-a
/token client-secret b
/token client-secret c
/crm/parked access-token-c
/chat/verify key-of-moving-2
/chat/moving key-of-moving-1
/chat/steady key-of-steady-1
";

fn reply(request: &ReceivedRequest) -> Reply {
    if request.path == "/crm/echo" {
        reply_with(String::from_utf8_lossy(&request.body).into())
    } else {
        super::reply(request)
    }
}

fn pay(name: &str) -> Value {
    let values = json!({"name": name, "batch": "-1"}).to_string();
    json!({"call": {"to": "ledger", "method": "POST", "path": "/pay", "body": values}})
}

async fn finish(product: Option<Product>, ledger: Product) -> anyhow::Result<()> {
    let directory = release::directory("format-0-integrations");
    let files = read_database(&directory, product)?;
    let recording: Value = serde_json::from_slice(&files[RECORDING])?;
    let site = Site::load(product, &files).await?;
    site.set_replies(reply);
    let ledger = Ledger::restore(&site, ledger, &files)?;
    // Only the receipt of the unconfirmed write has yet to expire.
    let latest = ledger.query("SELECT max(expire_at) FROM forebay_receipt")?.remove(0);
    ledger.query(&format!("UPDATE forebay_receipt SET expire_at = 0 WHERE expire_at < {latest}"))?;
    let config = &site.deployment.host.config;
    let old_config = fs::read_to_string(config)?;
    let (kept, _) = old_config.split_once("[destinations.ledger.statements").context("there are no statements")?;
    fs::write(config, format!("{kept}trusted_packs = [\"scripted\"]\n"))?;

    let site = site.start().await?;
    let finished = async {
        check_stored(&site, &recording).await?;
        check_receipts(&site, &ledger, text(&recording["manifest"])?, product.is_some_and(|p| p != Product::Postgres))
            .await?;
        check_accounts(&site, &recording).await?;
        let differences = async || Ok(difference(&describe_executions(&site).await?, EXECUTIONS));
        wait::until("the runs have ended", differences, Vec::is_empty).await?;
        site.verify_and_stop().await?;
        let requests = Vec::from_iter(site.requests.lock().iter().map(super::describe_request));
        let differences = difference(&requests, REQUESTS);
        ensure!(differences.is_empty(), "{differences:#?}");
        Ok(())
    };
    finished.await.with_context(|| site.deployment.host.log_tail())
}

/// Checks the connections, records and the stored destination, and repeats the requests of the tenant's token.
async fn check_stored(site: &Site, recording: &Value) -> anyhow::Result<()> {
    let connections = describe(site, "connections?", &["tenant", "app", "account", "status"]).await?;
    ensure!(
        connections == ["acme crm a ready", "moving chat moving-1 connecting", "steady chat steady-1 ready"],
        "{connections:?}"
    );
    let records = describe(site, "records?tenant=acme&pack=scripted&prefix=order", &["key", "value"]).await?;
    ensure!(records == ["order 7"], "{records:?}");

    let books = site.get("destinations/books").await?;
    ensure!(books["error"].is_null() && books["settings"]["credential"] == "ledger", "{books}");

    let token = text(&recording["token"])?;
    for request in list(&recording["idempotent_requests"]) {
        let is_duplicate = async |token: &str, key: &str| {
            let body = serde_json::from_str(&request["body"].to_string().replace("KEY", key))?;
            let response =
                site.call_with(token, &format!("POST {}?tenant=acme", text(&request["path"])?), body).await?;
            anyhow::Ok(response.to_string().contains(r#""duplicate":true"#))
        };
        ensure!(is_duplicate(token, "old").await?, "{request}");
        // From now on, the keys of a tenant's token and of the operator's are apart.
        ensure!(!is_duplicate(OPERATOR_TOKEN, "new").await? && !is_duplicate(token, "new").await?, "{request}");
        ensure!(is_duplicate(token, "new").await?, "{request}");
    }
    Ok(())
}

/// Checks that neither the unconfirmed write nor a spent key applies again, even once the old table is gone.
async fn check_receipts(site: &Site, ledger: &Ledger, manifest: &str, has_types: bool) -> anyhow::Result<()> {
    let expired = async || ledger.query(&format!("SELECT result FROM forebay_receipt WHERE expire_at = {}", i64::MAX));
    wait::until("two receipts have expired", expired, |results| *results == [r#"{"rows":[],"count":1}"#; 2]).await?;
    let statements = STATEMENTS.lines().filter(|line| has_types || !line.starts_with("types"));
    rebuild_and_drain(site, "scripted", &format!("{manifest}{}", Vec::from_iter(statements).join("\n"))).await?;
    set_gate(site, "ledger", "open").await?;
    let entries = ["first-1", "second-1", "unconfirmed"];
    wait::until("the writes have ended", async || ledger.entries(), |found| found.len() >= entries.len()).await?;

    ledger.query("DROP TABLE forebay_receipt")?;
    run(site, "a", "again", json!([pay("first")]), "succeeded").await?;
    ensure!(ledger.entries()? == entries, "{:?}", ledger.entries());
    Ok(())
}

/// Checks that old work goes on under its account, and does not reach the next one.
async fn check_accounts(site: &Site, recording: &Value) -> anyhow::Result<()> {
    let token_url = format!("http://{}/token", site.receiver.address);
    site.call("PATCH credentials/crm?shared=true", json!({"token_url": token_url})).await?;
    // The registered secret still verifies a webhook, and is still hidden from flows.
    let secret = text(&recording["hook_secret"])?;
    let echo = json!({"call": {"to": "crm", "method": "POST", "path": "/echo", "body": secret}});
    let response =
        site.webhook("/in/acme/hook", secret, "hook", json!({"key": "hook", "ops": [echo]}).to_string()).await?;
    ensure!(response.status == 202, "{response:?}");
    site.signal("acme", "scripted", "reader").await?;
    await_other_runs(site).await?;
    send(site, "a", "data/again", json!(["increment", call("crm", "/expired")])).await?;
    await_other_runs(site).await?;

    site.call("DELETE connections/crm?tenant=acme", Value::Null).await?;
    consent(site, "acme", "b").await?;
    site.signal("acme", "scripted", "stale").await?;
    site.signal("moving", "scripted", "decide").await?;
    await_connection(site, "moving", "chat", "ready").await?;
    for tenant in ["moving", "steady"] {
        site.signal(tenant, "scripted", "chatter").await?;
    }
    site.call("PATCH tenants/late", json!({})).await?;
    consent(site, "late", "c").await
}

/// Waits until all runs of `acme` have succeeded, apart from the one that waits for the signal `stale`.
async fn await_other_runs(site: &Site) -> anyhow::Result<()> {
    let statuses = async || describe(site, "runs?tenant=acme", &["status"]).await;
    let is_last = |statuses: &Vec<String>| statuses.iter().filter(|status| *status != "succeeded").count() == 1;
    wait::until("one run is left", statuses, is_last).await.map(drop)
}

forebay_testkit::on_backends! {
    [on_mariadb MariaDb, on_mysql MySql, on_postgres Postgres]
    #[tokio::test(flavor = "multi_thread")]
    async fn database_is_converted_and_finished() -> anyhow::Result<()> {
        let product = Backend::current().product();
        finish(product, product.context("there is no server")?).await
    }
}

#[forebay_testkit::apply(forebay_testkit::only_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn sqlite_database_is_converted_and_finished() -> anyhow::Result<()> {
    finish(None, Product::Postgres).await
}
