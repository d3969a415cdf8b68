//! The cases of `forebay-bench breadth`.
//!
//! A case is named `FEATURE/INTERFACE`. The interface is `http` for webhooks, `api` for the admin API, `cli`, or the
//! SDK of the flow that uses the feature: `rust` or `ts`. `tests/packs/scripted` describes the scripts.

use std::ops::Range;

use anyhow::{Context, Result, ensure};
use forebay_testkit::database::{self, DatabaseServer, Product};
use forebay_testkit::deployment::TENANT;
use serde_json::{Value, json};

use super::host::{Host, Work};

use self::Via::{Api, Cli, Flow};

const RUST: &str = "scripted";
const TS: &str = "ts-scripted";
/// The number of IDs, messages or rows in one request.
const BATCH: usize = 100;

pub(super) struct Case {
    pub(super) name: &'static str,
    pub(super) pack: &'static str,
    /// The usual size.
    pub(super) size: u32,
    pub(super) unit: &'static str,
    pub(super) work: Work,
}

impl Case {
    /// Returns `true` if `name` is that of the case or of its feature.
    pub(super) fn is_named(&self, name: &str) -> bool {
        self.name == name || self.name.split('/').next() == Some(name)
    }
}

macro_rules! cases {
    ($($name:literal, $pack:expr, $size:literal $unit:literal, $work:ident $(($argument:expr))?;)*) => {
        &[$(Case {
            name: $name,
            pack: $pack,
            size: $size,
            unit: $unit,
            work: |host, size| Box::pin($work(host, size $(, $argument)?)),
        }),*]
    };
}

pub(super) const CASES: &[Case] = cases! {
    "webhooks/http", RUST, 300 "webhooks", webhooks;
    "large-bodies/http", RUST, 500 "KiB", large_bodies;
    "forward/http", RUST, 200 "webhooks", forward;
    "send/api", RUST, 200 "messages", send(Api);
    "send/cli", RUST, 300 "messages", send(Cli);
    "start/api", RUST, 200 "runs", start(Api);
    "start/cli", RUST, 8 "runs", start(Cli);
    "signal/api", RUST, 100 "runs", signal(Api);
    "signal/cli", RUST, 8 "runs", signal(Cli);
    "signal/rust", RUST, 100 "runs", signal(Flow);
    "signal/ts", TS, 50 "runs", signal(Flow);
    "cancel/api", RUST, 100 "runs", cancel(Api);
    "cancel/cli", RUST, 150 "runs", cancel(Cli);
    "children/rust", RUST, 200 "children", children;
    "children/ts", TS, 100 "children", children;
    "sleeps/rust", RUST, 25 "in one run", sleeps;
    "sleeps/ts", TS, 25 "in one run", sleeps;
    "short-sleepers/rust", RUST, 100 "runs", sleepers(20..200);
    // A run does not stay in memory for this long.
    "long-sleepers/rust", RUST, 100 "runs", sleepers(2_050..2_150);
    "steps/rust", RUST, 100 "in one run", steps(1);
    "steps/ts", TS, 100 "in one run", steps(1);
    "parallel-steps/rust", RUST, 200 "in one run", steps(32);
    "parallel-steps/ts", TS, 200 "in one run", steps(32);
    "records/rust", RUST, 30 "records", records;
    "records/ts", TS, 30 "records", records;
    "records/api", RUST, 2_000 "records", read_and_delete_records(Api);
    "records/cli", RUST, 500 "records", read_and_delete_records(Cli);
    "blobs/rust", RUST, 3 "MiB", blobs;
    "sql/rust", RUST, 50 "statements", sql;
    "sql/ts", TS, 50 "statements", sql;
    "csv-import/ts", "csv-import", 10_000 "rows", csv_import;
    "tenants/api", RUST, 50 "tenants", tenants(Api);
    "tenants/cli", RUST, 8 "tenants", tenants(Cli);
    "connections/api", RUST, 50 "connections", connections;
    "search/api", RUST, 200 "runs", search(Api);
    "search/cli", RUST, 100 "runs", search(Cli);
    "replay/api", RUST, 150 "runs", replay(Api);
    "replay/cli", RUST, 150 "runs", replay(Cli);
    "erase/api", RUST, 200 "runs", erase(Api);
    "erase/cli", RUST, 200 "runs", erase(Cli);
    "backup/cli", RUST, 300 "webhooks", backup;
    "restart/cli", RUST, 200 "waiting runs", restart;
};

/// Who uses a feature.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Via {
    Api,
    Cli,
    Flow,
}

async fn webhooks(host: &mut Host, count: u32) -> Result<()> {
    host.send_webhooks("signed", count, 500..16_000).await?;
    host.await_count("runs", "succeeded", count).await
}

async fn large_bodies(host: &mut Host, kib: u32) -> Result<()> {
    host.send_webhooks("signed", 6, kib * 1_000..kib * 1_048).await?;
    host.await_count("runs", "succeeded", 6).await
}

async fn forward(host: &mut Host, count: u32) -> Result<()> {
    host.send_webhooks("relay", count, 500..16_000).await?;
    host.await_count("messages", "published", count).await
}

async fn send(host: &mut Host, count: u32, via: Via) -> Result<()> {
    let messages = Vec::from_iter((0..count).map(|_| {
        let (key, note) = (host.inputs.name(), host.inputs.text(100..4_000));
        json!({"destination": "sink", "idempotency_key": key, "body": {"note": note}})
    }));
    if via == Cli {
        for batch in messages.chunks(BATCH) {
            std::fs::write(host.deployment.path().join("batch.json"), json!({"messages": batch}).to_string())?;
            host.cli(&format!("message send --tenant {TENANT} --batch batch.json")).await?;
        }
    } else {
        host.call_all("POST", messages.into_iter().map(|body| (format!("messages?tenant={TENANT}"), body))).await?;
    }
    host.await_count("messages", "published", count).await
}

async fn start(host: &mut Host, count: u32, via: Via) -> Result<()> {
    let scripts = Vec::from_iter((0..count).map(|_| json!([{"result": host.inputs.text(20..2_000)}])));
    if via == Cli {
        for ops in scripts {
            std::fs::write(host.deployment.path().join("input.json"), json!({"ops": ops}).to_string())?;
            host.cli(&format!("run start {} child --tenant {TENANT} --file input.json", host.pack)).await?;
        }
    } else {
        host.start_scripts(scripts).await?;
    }
    host.await_count("runs", "succeeded", count).await
}

/// Prepares runs that wait for the signal `go`. Returns the prefix of their numbered keys, and their IDs.
async fn prepare_waiting(host: &mut Host, count: u32) -> Result<(String, Vec<String>)> {
    let prefix = host.inputs.name();
    let wait = |index| json!([{"wait": {"name": "go", "key": format!("{prefix}{index}")}}]);
    let ids = host.start_scripts((0..count).map(wait)).await?;
    host.await_count("runs", "waiting", count).await?;
    host.end_preparation()?;
    Ok((prefix, ids))
}

async fn signal(host: &mut Host, count: u32, via: Via) -> Result<()> {
    let (prefix, _) = prepare_waiting(host, count).await?;
    let (pack, body) = (host.pack, host.inputs.text(20..500));
    match via {
        Api => {
            let signal = |index| json!({"pack": pack, "name": "go", "key": format!("{prefix}{index}"), "body": body});
            host.call_all("POST", (0..count).map(|index| (format!("signals?tenant={TENANT}"), signal(index)))).await?;
        }
        Cli => {
            for index in 0..count {
                host.cli(&format!("run signal {pack} go {prefix}{index} --tenant {TENANT} --body {index}")).await?;
            }
        }
        Flow => {
            let op = json!({"signal": {"name": "go", "key": format!("{prefix}{{index}}"), "body": body}});
            repeat(host, count, 1, op).await?;
        }
    }
    host.await_count("runs", "succeeded", count).await
}

async fn cancel(host: &mut Host, count: u32, via: Via) -> Result<()> {
    let (_, ids) = prepare_waiting(host, count).await?;
    if via == Cli {
        host.cli(&format!("run cancel --tenant {TENANT} --status waiting")).await?;
    } else {
        host.call_all("POST", ids.iter().map(|id| (format!("runs/{id}/cancel?force=true"), Value::Null))).await?;
    }
    // The script goes on after a step has failed, but its run ends as cancelled all the same.
    host.await_count("runs", "cancelled", count).await
}

/// Runs a flow that performs `op` this many `times`, of which `width` overlap.
async fn repeat(host: &Host, times: u32, width: u32, op: Value) -> Result<()> {
    let ops = json!([{"repeat": {"times": times, "width": width, "op": op}}, "return_results"]);
    host.run("child", json!({"ops": ops}), json!([times.to_string()])).await
}

async fn children(host: &mut Host, count: u32) -> Result<()> {
    let child = json!({"child": {"ops": [{"result": host.inputs.text(20..200) + "{index}"}]}});
    repeat(host, count, count, child).await
}

async fn sleeps(host: &mut Host, count: u32) -> Result<()> {
    repeat(host, count, 1, json!({"sleep": 2})).await
}

async fn sleepers(host: &mut Host, count: u32, ms: Range<u32>) -> Result<()> {
    let scripts = Vec::from_iter((0..count).map(|_| json!([{"sleep": host.inputs.number(ms.clone())}])));
    host.start_scripts(scripts).await?;
    host.await_count("runs", "succeeded", count).await
}

async fn steps(host: &mut Host, count: u32, width: u32) -> Result<()> {
    let call = json!({"call": {"method": "POST", "path": "/items/{index}", "body": host.inputs.text(100..1_000)}});
    repeat(host, count, width, call).await
}

async fn records(host: &mut Host, count: u32) -> Result<()> {
    let key = host.inputs.name() + "/{index}";
    let write = json!({"write_records": [{"key": key, "value": host.inputs.text(100..1_000)}]});
    repeat(host, count, 1, json!({"seq": [{"get_records": [key]}, write]})).await
}

async fn read_and_delete_records(host: &mut Host, count: u32, via: Via) -> Result<()> {
    let (pack, prefix, size) = (host.pack, host.inputs.name(), count.min(BATCH as u32));
    let value = host.inputs.text(100..1_000);
    let fill = json!({"fill": {"prefix": format!("{prefix}-{{index}}-"), "count": size, "value": value}});
    repeat(host, count / size, 1, fill).await?;
    host.end_preparation()?;
    let path = format!("records?tenant={TENANT}&pack={pack}&prefix={prefix}");
    let arguments = format!("{pack} --tenant {TENANT} --prefix {prefix}");
    ensure!(list(host, via, &path, &format!("record show {arguments}")).await?.len() == count as usize);
    if via == Cli {
        host.cli(&format!("record delete {arguments}")).await?;
    } else {
        while host.call("DELETE", &path, Value::Null).await?["has_more"] == true {}
    }
    ensure!(host.get(&path).await?["items"] == json!([]), "records are left");
    Ok(())
}

/// Returns the items of all pages of a list, which the API has at `path` and the CLI prints for `command`.
async fn list(host: &Host, via: Via, path: &str, command: &str) -> Result<Vec<Value>> {
    let (mut items, mut after) = (Vec::new(), String::new());
    loop {
        let mut page = if via == Cli {
            host.cli(&format!("{command} --limit {BATCH}{after}")).await?
        } else {
            host.get(&format!("{path}&limit={BATCH}{after}")).await?
        };
        items.append(page["items"].as_array_mut().context("a page has no items")?);
        let Some(next) = page["next"].as_str() else { return Ok(items) };
        after = if via == Cli { format!(" --after {next}") } else { format!("&after={next}") };
    }
}

/// Copies a file from one API to another, several times.
async fn blobs(host: &mut Host, mib: u32) -> Result<()> {
    *host.file.lock() = host.inputs.text(1 << 20..(1 << 20) + 1).repeat(mib as usize).into();
    let upload = json!({"call": {"method": "PUT", "path": "/copy", "blob": {}}});
    repeat(host, 4, 1, json!({"seq": [{"call": {"path": "/file", "store": true}}, upload]})).await
}

async fn sql(host: &mut Host, count: u32) -> Result<()> {
    // All sizes share a database. In another one, the host would miss its write receipts, and hold the statements.
    if host.postgres.is_none() {
        host.postgres = Some(start_database(host).await?);
    }
    let url = host.postgres.as_ref().context("there is no database")?.1.clone();
    database::execute(&url, "TRUNCATE contact")?;
    host.end_preparation()?;
    let body = format!(r#"{{"id":{{index}},"note":"{}"}}"#, host.inputs.text(100..1_000));
    repeat(host, count, 1, json!({"call": {"to": "db", "method": "POST", "path": "/add", "body": body}})).await?;
    ensure!(database::query(&url, "SELECT count(*) FROM contact")? == [count.to_string()]);
    Ok(())
}

/// Starts a server for the destination `db`, and returns it with the URL of the database.
async fn start_database(host: &Host) -> Result<(DatabaseServer, String)> {
    let server = DatabaseServer::start(Product::Postgres)?;
    let url = server.create_database()?;
    database::execute(&url, "CREATE TABLE contact (tenant text, id bigint, note text, PRIMARY KEY (tenant, id))")?;
    let (login, place) = url.trim_start_matches("postgres://").split_once('@').context("the URL has no login")?;
    let (username, password) = login.split_once(':').context("the URL has no password")?;
    let credential = json!({"type": "basic", "username": username, "password": password});
    host.call("PUT", "credentials/db?shared=true", credential).await?;
    let destination = format!("postgres://{place}?sslmode=disable");
    let destination = json!({"url": destination, "credential": "db", "trusted_packs": [host.pack]});
    host.call("PUT", "destinations/db", destination).await?;
    Ok((server, url))
}

async fn csv_import(host: &mut Host, rows: u32) -> Result<()> {
    *host.file.lock() = host.inputs.csv(rows).into();
    host.run("contacts", json!({"path": "/file"}), json!({"imported": rows})).await
}

async fn tenants(host: &mut Host, count: u32, via: Via) -> Result<()> {
    create_tenants(host, count, via).await.map(drop)
}

async fn create_tenants(host: &mut Host, count: u32, via: Via) -> Result<Vec<String>> {
    let names = Vec::from_iter((0..count).map(|_| host.inputs.name()));
    if via == Cli {
        for name in &names {
            host.cli(&format!("tenant create {name}")).await?;
        }
    } else {
        host.call_all("PATCH", names.iter().map(|name| (format!("tenants/{name}"), json!({})))).await?;
    }
    Ok(names)
}

/// Connects an account for each of many tenants, and disconnects it again.
async fn connections(host: &mut Host, count: u32) -> Result<()> {
    let (check, bearer) = (format!("http://{}/me", host.api.address), json!({"type": "bearer", "token": "{key}"}));
    let app = json!({"type": "form", "check": check, "fields": [{"name": "key"}], "credential": bearer});
    host.call("PUT", "credentials/crm?shared=true", app).await?;
    let tenants = create_tenants(host, count, Api).await?;
    host.end_preparation()?;
    let path = |tenant| format!("connections/crm?tenant={tenant}");
    let grants = tenants.iter().map(|tenant| (path(tenant), json!({"fields": {"key": tenant}})));
    ensure!(host.call_all("PUT", grants).await?.iter().all(|connection| connection["status"] == "ready"));
    host.call_all("DELETE", tenants.iter().map(|tenant| (path(tenant), Value::Null))).await.map(drop)
}

/// Prepares runs that have succeeded. Returns their common tag, and a tag of each.
async fn prepare_tagged(host: &mut Host, count: u32) -> Result<(String, Vec<String>)> {
    let common = host.inputs.name();
    let tags = Vec::from_iter((0..count).map(|_| host.inputs.name()));
    host.start_scripts(tags.iter().map(|tag| json!([{"tag": common}, {"tag": tag}]))).await?;
    host.await_count("runs", "succeeded", count).await?;
    host.end_preparation()?;
    Ok((common, tags))
}

/// Lists all runs, and then looks up a part of them by their tags.
async fn search(host: &mut Host, count: u32, via: Via) -> Result<()> {
    let (common, tags) = prepare_tagged(host, count).await?;
    let single = tags.iter().step_by(if via == Cli { 20 } else { 1 }).map(|tag| (tag, 1));
    for (tag, expected) in single.chain([(&common, count as usize)]) {
        let (path, command) =
            (format!("runs?tenant={TENANT}&tag={tag}"), format!("run list --tenant {TENANT} --tag {tag}"));
        ensure!(list(host, via, &path, &command).await?.len() == expected);
    }
    Ok(())
}

async fn replay(host: &mut Host, count: u32, via: Via) -> Result<()> {
    let value = host.inputs.name();
    let ids = host.start_scripts((0..count).map(|_| json!([{"reject_unless": value}]))).await?;
    host.await_count("runs", "failed", count).await?;
    let settings = format!("packs/{}/settings/{TENANT}", host.pack);
    host.call("PATCH", &settings, json!({"overrides": {"value": value}})).await?;
    host.end_preparation()?;
    if via == Cli {
        host.cli(&format!("run replay --tenant {TENANT} --status failed")).await?;
    } else {
        for ids in ids.chunks(BATCH) {
            host.call("POST", "runs/replay", json!({"ids": ids})).await?;
        }
    }
    host.await_count("runs", "succeeded", count).await
}

async fn erase(host: &mut Host, count: u32, via: Via) -> Result<()> {
    let (tag, _) = prepare_tagged(host, count).await?;
    if via == Cli {
        host.cli(&format!("run erase --tenant {TENANT} --tag {tag} --yes")).await?;
    } else {
        while host.call("POST", "runs/erase", json!({"tenant": TENANT, "tag": tag})).await?["complete"] == false {}
    }
    ensure!(host.get(&format!("runs?tenant={TENANT}&tag={tag}")).await?["items"] == json!([]), "runs are left");
    Ok(())
}

async fn backup(host: &mut Host, count: u32) -> Result<()> {
    webhooks(host, count).await?;
    host.end_preparation()?;
    host.cli(&format!("backup --data data backup-{count}.sqlite")).await.map(drop)
}

/// Includes one run after the restart, which shows that the host works again.
async fn restart(host: &mut Host, count: u32) -> Result<()> {
    prepare_waiting(host, count).await?;
    host.restart().await?;
    sleeps(host, 1).await
}
