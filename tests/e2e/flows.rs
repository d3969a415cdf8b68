//! Durable flows end to end: steps, replay, state, timers and schedules. This file also has `TestEnv`, the setup that
//! the modules below share.
//!
//! The `scripted` pack (`tests/packs/scripted`) performs the operations (`ops`) that each event lists, and returns
//! their results as the run's note. Its requests go to a fake API, which records them and answers as the last segment
//! of the path says: `/a/503,ok` gets a 503 first, and `ok` after that.

mod aborts;
mod accounts;
mod adapters;
mod blobs;
#[cfg(target_os = "linux")]
mod clock;
mod connections;
mod console;
mod direct_calls;
#[cfg(target_os = "linux")]
mod envelope;
mod feed;
mod forms;
mod http_rules;
mod keys;
mod large;
mod monitoring;
mod notifications;
mod presets;
mod providers;
mod resident;
mod runs;
mod servers;
mod slots;
mod sql;
mod two_apps;
mod urls;
mod view;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Output;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_store::testing::create_database_url;
use forebay_testkit::database::Backend;
use forebay_testkit::deployment::{TENANT, destination};
use forebay_testkit::http::{Connection, HttpResponse};
use forebay_testkit::receiver::{Latch, ReceivedRequest, Receiver, Reply};
use forebay_testkit::{apply, servers_but_oceanbase};
use forebay_wasm::PackFile;
use http::header::SET_COOKIE;
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::process::Command;

const API_SETTINGS: &str = "retry_initial_ms = 20\nretry_max_ms = 50\nattempts_max = 4\nidempotency_header = 'x-key'";

/// Runs a test with one host on SQLite, and with two on each family of servers. See [`TestEnv::start_hosts`]. CI runs
/// only SQLite.
macro_rules! one_and_two_hosts {
    ($($test:tt)*) => {
        forebay_testkit::on_backends! { [on_sqlite Sqlite; extended: on_mariadb MariaDb, on_postgres Postgres] $($test)* }
    };
}
use one_and_two_hosts;

/// Like [`one_and_two_hosts`], but CI runs only PostgreSQL. This suits a scenario to which SQLite adds nothing that
/// other tests do not see.
macro_rules! only_server_in_ci {
    ($($test:tt)*) => {
        forebay_testkit::on_backends! {
            [on_postgres Postgres; extended: on_sqlite Sqlite, on_mariadb MariaDb] $($test)*
        }
    };
}
use only_server_in_ci;

/// Runs a test on every engine but OceanBase, of which CI runs only SQLite.
macro_rules! dialects_outside_ci {
    ($($test:tt)*) => {
        forebay_testkit::on_backends! {
            [on_sqlite Sqlite; extended: on_mariadb MariaDb, on_mysql MySql, on_tidb Tidb, on_postgres Postgres,
             on_pgbouncer PgBouncer, on_external External] $($test)*
        }
    };
}
use dialects_outside_ci;

use crate::support::harness::{Harness, event_ids};
use crate::support::{paths, wait};

/// A host that serves the `scripted` pack, and the API that the pack calls.
struct TestEnv {
    harness: Harness,
    /// A second host with the same configuration.
    peer: Option<Harness>,
    requests: Arc<Mutex<Vec<ReceivedRequest>>>,
    /// Replies by path prefix, which replace those of [`reply`]. The last match applies.
    overrides: Arc<Mutex<Vec<(String, Reply)>>>,
    api: Receiver,
}

/// Responds according to the last path segment, which is also the default body. `A,B` means `A` for the first request
/// to that path and `B` for all later ones.
fn reply(path: &str, log: &[ReceivedRequest]) -> Reply {
    let script = path.rsplit('/').next().unwrap_or_default();
    let earlier = if script.contains(',') { log.iter().filter(|earlier| earlier.path == path).count() } else { 0 };
    let (status, body) = match script.split(',').take(earlier + 1).last().unwrap_or_default() {
        "hang" => return Reply::Delayed(Duration::from_secs(600)),
        "hangup" => return Reply::Hangup,
        "large" => (StatusCode::OK, "x".repeat(64 * 1_024)),
        "huge" => (StatusCode::OK, "x".repeat(64 * 1_024 + 1)),
        word => (word.parse().unwrap_or(StatusCode::OK), word.to_owned()),
    };
    let headers = HeaderMap::from_iter([(SET_COOKIE, "session=1".parse().unwrap())]);
    Reply::Custom { status, headers, body: body.into() }
}

fn call(path: &str) -> Value {
    json!({"call": {"path": path}})
}

/// A step that waits for as long as the destination `sink` is paused.
fn call_sink() -> Value {
    json!({"call": {"to": "sink"}})
}

fn timer(name: &str, ms: u64, ops: &Value) -> Value {
    json!({"set_timer": {"name": name, "ms": ms, "ops": ops}})
}

/// Writes a copy of the pack with `extra` appended to its `[limits]` table, and no settings besides those.
fn write_pack(harness: &Harness, extra: &str) -> anyhow::Result<PathBuf> {
    let pack = PackFile::parse(&std::fs::read(paths::pack("scripted"))?)?;
    let tables: Vec<_> = pack.manifest_text.split("\n\n").filter(|table| !table.contains("[settings]")).collect();
    let manifest = tables.join("\n\n").replace("[state]", &format!("{extra}\n[state]\nttl_seconds = 3600"));
    let path = harness.deployment.path().join("scripted.fpk");
    std::fs::write(&path, PackFile::encode(&manifest, &pack.component)?)?;
    Ok(path)
}

async fn await_one_active_shard(host: &Harness) -> anyhow::Result<()> {
    let local_shards = async || {
        let shards: Vec<Value> = serde_json::from_value(host.admin().get("/api/v1/shards").await?["items"].take())?;
        Ok(Vec::from_iter(shards.iter().map(|shard| shard["local"].clone()).filter(Value::is_object)))
    };
    // Until its shard is publishing, a host stores its steps in the shards of other hosts.
    let is_active = |shards: &Vec<Value>| matches!(&shards[..], [shard] if shard["blocked_by"].is_null());
    wait::until("each host publishes from one shard", local_shards, is_active).await.map(drop)
}

impl TestEnv {
    async fn start(manifest: &str) -> anyhow::Result<Self> {
        Self::start_with(manifest, "").await
    }

    async fn start_with(manifest: &str, settings: &str) -> anyhow::Result<Self> {
        let mut env = Self::prepare(manifest, settings).await?;
        env.harness.restart().await?;
        Ok(env)
    }

    async fn prepare(manifest: &str, settings: &str) -> anyhow::Result<Self> {
        let requests = Arc::<Mutex<Vec<ReceivedRequest>>>::default();
        let overrides = Arc::<Mutex<Vec<(String, Reply)>>>::default();
        let (log, replies) = (Arc::clone(&requests), Arc::clone(&overrides));
        let api = Receiver::start(move |request| {
            let mut log = log.lock();
            let overridden = replies.lock().iter().rfind(|(prefix, _)| request.path.starts_with(prefix)).cloned();
            let reply = overridden.map_or_else(|| reply(&request.path, &log), |(_, reply)| reply);
            log.push(request);
            reply
        })
        .await?;
        let mut harness = Harness::prepare(&[], &(destination("api", api.address, API_SETTINGS) + settings)).await?;
        harness.deployment.host.packs = vec![write_pack(&harness, manifest)?];
        let config = &harness.deployment.host.config;
        std::fs::write(config, std::fs::read_to_string(config)?.replace("tenants = [", "tenants = ['other', "))?;
        Ok(Self { harness, peer: None, requests, overrides, api })
    }

    /// Starts the prepared host. On a database server, also starts a second one, and waits until each owns a shard.
    async fn start_hosts(&mut self) -> anyhow::Result<()> {
        if Backend::current() == Backend::Sqlite {
            return self.harness.restart().await;
        }
        self.start_two_hosts(create_database_url()).await
    }

    async fn start_two_hosts(&mut self, database_url: String) -> anyhow::Result<()> {
        self.harness.deployment.host.env.extend([
            ("FOREBAY_DATABASE_URL", database_url),
            ("FOREBAY_STORE_SHARDS", "2".to_owned()),
            // On a busy machine, a shorter lease could expire and move a shard.
            ("FOREBAY_TIMELINE_LEASE_SECONDS", "15".to_owned()),
        ]);
        self.harness.restart().await?;
        let first = &self.harness.deployment.host;
        let peer = self.peer.insert(Harness::prepare(&[], "").await?);
        let second = &mut peer.deployment.host;
        second.config.clone_from(&first.config);
        second.packs.clone_from(&first.packs);
        second.env.clone_from(&first.env);
        peer.restart().await?;
        for host in self.hosts() {
            await_one_active_shard(host).await?;
        }
        Ok(())
    }

    /// Changes the manifest of the pack that the host starts with.
    fn edit_manifest(&self, from: &str, to: &str) -> anyhow::Result<()> {
        let path = &self.harness.deployment.host.packs[0];
        let pack = PackFile::parse(&std::fs::read(path)?)?;
        ensure!(pack.manifest_text.contains(from), "{}", pack.manifest_text);
        Ok(std::fs::write(path, PackFile::encode(&pack.manifest_text.replace(from, to), &pack.component)?)?)
    }

    /// Returns the pack that the host starts with, with `{DESTINATION: {NAME: {sql, ..}}}` and those destinations.
    fn with_statements(&self, statements: &Value) -> anyhow::Result<Vec<u8>> {
        let pack = PackFile::parse(&std::fs::read(&self.harness.deployment.host.packs[0])?)?;
        let mut manifest = pack.manifest_text;
        for name in statements.as_object().context("the statements are no object")?.keys() {
            if pack.manifest.destination_names().all(|declared| declared.as_str() != name) {
                manifest = manifest.replace("destinations = [", &format!("destinations = ['{name}', "));
            }
        }
        forebay_testkit::pack_file::with_statements(&PackFile::encode(&manifest, &pack.component)?, statements)
    }

    /// Approves and activates [`Self::with_statements`].
    async fn deploy_statements(&self, statements: Value) -> anyhow::Result<()> {
        self.harness.admin().deploy(&self.with_statements(&statements)?).await.map(drop)
    }

    async fn try_api(&self, method: &str, path: &str, body: Value) -> anyhow::Result<HttpResponse> {
        Connection::open(self.harness.admin().address).await?.call(method, &format!("/api/v1/{path}"), &body).await
    }

    async fn api(&self, method: &str, path: &str, body: Value) -> anyhow::Result<Value> {
        let response = self.try_api(method, path, body).await?;
        ensure!(response.status.is_success(), "{method} {path}: {response:?}");
        response.json()
    }

    /// Waits until the first step of an event's run has had an attempt whose error contains `text`. Returns its message.
    async fn waits_because(&self, event: &str, text: &str) -> anyhow::Result<String> {
        let item = self.item(event, 0, |item| item["steps"][0].to_string().contains(text)).await?;
        Ok(item["steps"][0]["message_id"].as_str().context("no message")?.to_owned())
    }

    fn hosts(&self) -> impl Iterator<Item = &Harness> {
        std::iter::once(&self.harness).chain(&self.peer)
    }

    async fn send(&self, key: &str, ops: Value) -> anyhow::Result<String> {
        self.send_to(TENANT, json!({"key": key, "ops": ops})).await
    }

    async fn send_to(&self, tenant: &str, body: Value) -> anyhow::Result<String> {
        let (intake, path) = (self.harness.deployment.host.intake, format!("/in/{tenant}/ordered"));
        Ok(event_ids(&forebay_testkit::http::post(intake, &path, &body).await?)?.remove(0))
    }

    fn set_env(&mut self, settings: &[(&'static str, &str)]) {
        self.harness.deployment.host.env.extend(settings.iter().map(|(name, value)| (*name, (*value).to_owned())));
    }

    /// Stores `count` copies of a message through the send API, and returns their IDs.
    async fn send_messages(&self, tenant: &str, count: usize, mut message: Value) -> anyhow::Result<Vec<String>> {
        message["body"] = 1.into();
        let path = format!("/api/v1/messages?tenant={tenant}");
        let response = self.harness.admin().post(&path, json!({"messages": vec![message; count]})).await?.json()?;
        let items = response["items"].as_array().with_context(|| response.to_string())?;
        items.iter().map(|item| Ok(serde_json::from_value(item["messages"][0]["id"].clone())?)).collect()
    }

    /// Returns the sum of a metric's series over all hosts. See [`crate::support::admin::AdminClient::series`].
    async fn sum(&self, name: &str, labels: &str) -> anyhow::Result<f64> {
        let mut sum = 0.0;
        for host in self.hosts() {
            sum += host.admin().series(name, labels).await?.iter().sum::<f64>();
        }
        Ok(sum)
    }

    async fn await_sum(&self, name: &str, labels: &str, expected: u32) -> anyhow::Result<()> {
        let description = format!("{name}{{{labels}}} is {expected}");
        wait::until(&description, async || self.sum(name, labels).await, |sum| *sum == f64::from(expected))
            .await
            .map(drop)
    }

    /// Waits until the work item with this index satisfies `condition`, and returns it.
    async fn item(&self, event: &str, index: usize, condition: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
        let fetch = async || Ok(self.harness.admin().event(event).await?["runs"][index].clone());
        wait::until("the work item progresses", fetch, condition).await
    }

    async fn finished(&self, event: &str, index: usize) -> anyhow::Result<Value> {
        self.item(event, index, |item| item["finished_at"].is_string()).await
    }

    /// Waits until the event's flow awaits this step, and returns the step.
    async fn waiting_at(&self, event: &str, step: usize) -> anyhow::Result<Value> {
        let is_waiting = |item: &Value| item["status"] == "waiting" && item["steps"][step]["waiting"].is_object();
        Ok(self.item(event, 0, is_waiting).await?["steps"][step].clone())
    }

    async fn results(&self, event: &str) -> anyhow::Result<Vec<String>> {
        let item = self.finished(event, 0).await?;
        Ok(serde_json::from_str(item["note"].as_str().with_context(|| item.to_string())?)?)
    }

    async fn run(&self, key: &str, ops: Value) -> anyhow::Result<Vec<String>> {
        self.results(&self.send(key, ops).await?).await
    }

    /// Returns the number of requests below a path, and the number of their distinct idempotency keys.
    fn count(&self, prefix: &str) -> (usize, usize) {
        let requests = self.requests.lock();
        let matching = requests.iter().filter(|request| request.path.starts_with(&format!("/api{prefix}")));
        let keys: Vec<_> = matching.map(|request| &request.headers["x-key"]).collect();
        (keys.len(), BTreeSet::from_iter(keys).len())
    }

    fn answer(&self, prefix: &str, reply: Reply) {
        self.overrides.lock().push((prefix.to_owned(), reply));
    }

    /// Holds back the responses to a path.
    fn hold(&self, path: &str) -> Latch {
        let latch = Latch::default();
        self.answer(path, Reply::After(latch.clone(), Box::new(reply(path, &[]))));
        latch
    }

    async fn await_requests(&self, prefix: &str, at_least: usize) -> anyhow::Result<()> {
        let count = async || Ok(self.requests.lock().iter().filter(|sent| sent.path.starts_with(prefix)).count());
        wait::until(prefix, count, |count| *count >= at_least).await.map(drop)
    }

    /// Runs the CLI with `arguments`, which are separated by spaces.
    async fn try_forebay(&self, arguments: &str) -> anyhow::Result<Output> {
        let url = format!("http://{}", self.harness.deployment.host.admin);
        let mut command = Command::new(paths::binary());
        // There, `pack test` finds the pack already compiled.
        command.env("FOREBAY_GUEST_TARGET_DIR", paths::tools_directory());
        Ok(command.args(arguments.split(' ')).env("FOREBAY_ADMIN_URL", url).output().await?)
    }

    async fn forebay(&self, arguments: &str) -> anyhow::Result<String> {
        let output = self.try_forebay(arguments).await?;
        ensure!(output.status.success(), "{arguments}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }

    async fn crash(&mut self) -> anyhow::Result<()> {
        self.harness.kill().await?;
        self.harness.restart().await
    }
}

/// The flow can declare any response retryable, with a delay that throttles the lane.
#[tokio::test(flavor = "multi_thread")]
async fn retryable_response_throttles_the_lane() -> anyhow::Result<()> {
    let env = TestEnv::start("").await?;
    let retried = |path: &str, ms: u64| json!([{"call": {"path": path, "retry_on": "busy", "retry_ms": ms}}]);
    assert_eq!(env.run("k", retried("/busy,busy,ok", 1)).await?, ["200 ok"]);
    assert_eq!(env.count("/busy"), (3, 1));

    let throttled = env.send("k", retried("/long/busy", 600_000)).await?;
    env.item(&throttled, 0, |item| item["steps"][0]["retries"] == 1).await?;
    // The lane backs off only once its shard has read that retry from the store.
    let lanes = async || env.api("GET", "lanes?destination=api", Value::Null).await;
    wait::until("the lane backs off", lanes, |lanes| lanes["items"][0]["throttled_until"].is_string()).await?;
    let neighbour = env.send("other", json!([call("/held")])).await?;
    let step = env.waiting_at(&neighbour, 0).await?;
    let message = step["message_id"].as_str().unwrap();
    let why = async || env.forebay(&format!("message show {message} --json")).await;
    wait::until("the step says why it waits", why, |text| text.contains("throttled")).await?;
    let shown = env.forebay(&format!("event show {neighbour}")).await?;
    assert!(shown.contains("GET api /held") && shown.contains("waiting: scheduled"), "{shown}");
    assert_eq!(env.harness.admin().stats().await?["runs"]["waiting"], 2);
    let other_tenant = env.send_to("other", json!({"key": "k", "ops": [call("/free")]})).await?;
    assert_eq!(env.results(&other_tenant).await?, ["200 free"]);

    env.forebay(&format!("message cancel {message}")).await?;
    assert_eq!(env.results(&neighbour).await?, ["error cancelled"]);
    assert_eq!(env.count("/held"), (0, 0));
    Ok(())
}

#[apply(servers_but_oceanbase)]
#[tokio::test(flavor = "multi_thread")]
async fn second_host_finishes_the_flows_of_a_killed_one() -> anyhow::Result<()> {
    let settings = format!("[database]\nurl = '{}'\n[store]\nshards = 4\n", create_database_url());
    let mut first = TestEnv::start_with("", &settings).await?;
    let second = TestEnv::start_with("", &settings).await?;
    let join = json!({"join": [{"path": "/b"}, {"to": "sink"}, {"path": "/c"}]});
    let ops = json!([call("/a"), "increment", join, timer("idle", 600_000, &json!([]))]);
    let mut events = Vec::new();
    for index in 0..18 {
        events.push([&first, &second][index % 2].send(&(index % 6).to_string(), ops.clone()).await?);
    }
    second.results(&events[0]).await?;
    first.harness.kill().await?;
    for (index, event) in events.iter().enumerate() {
        assert_eq!(second.results(event).await?, ["200 a", &(index / 6 + 1).to_string(), "200 b", "200 ", "200 c"]);
    }
    second.requests.lock().append(&mut first.requests.lock());
    assert_eq!(second.count("/").1, 3 * events.len());
    assert_eq!(second.harness.admin().scheduled_messages().await?.len(), 6, "one timer per source");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_replay_does_not_show_the_old_responses_as_its_own() -> anyhow::Result<()> {
    let env = TestEnv::start("").await?;
    let event = env.send("k", json!([call("/404"), {"reject_unless": "fixed"}])).await?;
    let failed = env.finished(&event, 0).await?;
    let run = failed["id"].as_str().context("no ID")?;
    // The replay queues behind this run of its source.
    env.forebay("lane set sink paused").await?;
    env.waiting_at(&env.send("k", json!([call_sink()])).await?, 0).await?;
    for command in ["replay --allow-repeats", "show"] {
        let text = env.forebay(&format!("run {command} {run}")).await?;
        assert!(text.contains(run) && text.contains("earlier run") && !text.contains("HTTP 404"), "{text}");
    }
    assert!(env.forebay(&format!("run show {run} --first")).await?.contains("HTTP 404"));
    Ok(())
}

/// The replay of a failed execution reuses the matching prefix of its successful steps.
#[tokio::test(flavor = "multi_thread")]
async fn replay_reuses_the_matching_steps() -> anyhow::Result<()> {
    let env = TestEnv::start("[settings]\nvalue = 'buggy'").await?;
    let mut events = Vec::new();
    for (name, second) in [("same", "b"), ("changed", "{setting}"), ("restarted", "b")] {
        let step = |path: &str| call(&format!("/{name}/{path}"));
        let event = env.send(name, json!([step("404"), step(second), step("c"), {"reject_unless": "fixed"}])).await?;
        assert_eq!(env.finished(&event, 0).await?["status"], "failed");
        events.push(event);
    }
    env.forebay("lane set sink paused").await?;
    let pinned = env.send("pinned", json!([call_sink(), call("/{setting}")])).await?;
    env.waiting_at(&pinned, 0).await?;
    let fixed = write_pack(&env.harness, "[settings]\nvalue = 'fixed'")?;
    env.forebay(&format!("pack install {} --activate", fixed.display())).await?;
    env.forebay("lane set sink open").await?;
    assert_eq!(env.results(&pinned).await?, ["200 ", "200 buggy"]);

    for (event, (option, reused)) in events.iter().zip([("", 3), ("", 1), (" --from-start", 0)]) {
        env.forebay(&format!("run replay {event}{option}")).await?;
        assert_eq!(env.finished(event, 1).await?["status"], "succeeded");
        assert_eq!(
            env.forebay(&format!("event show {event}")).await?.matches("(reused from the replayed execution)").count(),
            reused
        );
    }
    for event in &events {
        let verified: Value = serde_json::from_str(&env.forebay(&format!("event verify {event} --json")).await?)?;
        assert_eq!(verified["same"], 1, "{verified}");
    }
    assert_eq!(["/same", "/changed", "/restarted"].map(|path| env.count(path)), [(3, 3), (5, 5), (6, 6)]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn hostile_flows_fail_alone() -> anyhow::Result<()> {
    let env = TestEnv::start("journal_kib = 100").await?;
    let with_header = |name: &str| json!([{"call": {"path": "/forbidden", "headers": {name: "mine"}}}]);
    let cases = [
        (json!([{"forever": {"path": "/endless"}}]), "more than 20 steps: raise `limits.steps`"),
        (json!([{"join": [{"path": "/large"}, {"path": "/large"}]}]), "raise `limits.journal_kib`"),
        (json!([{"set_state": "x".repeat(2_000)}]), "max_kib"),
        (json!([call("/n/{attempt}"), {"retry_until": 2}]), "requests `GET /n/2`"),
        (json!([call("/../forbidden")]), "path"),
        (json!([call("/%2e%2E/forbidden")]), "path"),
        (json!([call("@127.0.0.1/forbidden")]), "path"),
        (json!([{"call": {"to": "notifications"}}]), "destination"),
        (with_header("Proxy-Authorization"), "authorization"),
        (with_header("host"), "host"),
    ];
    let mut events = Vec::new();
    for (index, (ops, _)) in cases.iter().enumerate() {
        events.push(env.send(&index.to_string(), ops.clone()).await?);
    }
    for (index, (_, error)) in cases.iter().enumerate() {
        let item = env.finished(&events[index], 0).await?;
        let message = item["failure"]["message"].to_string();
        assert!(item["status"] == "failed" && message.contains(error), "{error}: {item}");
        assert_eq!(env.run(&index.to_string(), json!(["get_state", call("/ok")])).await?, ["", "200 ok"]);
    }
    assert_eq!(env.run("k", json!([call("/huge"), call("/ok")])).await?, ["200 blob 65537", "200 ok"]);
    assert_eq!([env.count("/endless"), env.count("/huge")], [(20, 20), (1, 1)]);
    assert!(!env.requests.lock().iter().any(|request| request.path.contains("forbidden")));
    assert!(env.harness.sink.received().is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn steps_expire_at_the_maximum_age() -> anyhow::Result<()> {
    let env = TestEnv::start("flow_age_seconds = 2").await?;
    env.forebay("lane set sink paused").await?;
    let endless = env.send("a", json!([{"forever": {"to": "sink"}}])).await?;
    let late_retry =
        env.send("b", json!([{"call": {"path": "/busy", "retry_on": "busy", "retry_ms": 600_000}}])).await?;
    assert_eq!(env.run("c", json!([call_sink()])).await?, ["error expired"]);
    let failure = env.finished(&endless, 0).await?["failure"].take();
    assert!(failure["class"] == "flow_limit" && failure.to_string().contains("`limits.flow_age_seconds`"), "{failure}");
    env.finished(&late_retry, 0).await?;
    Ok(())
}

/// Returns a schedule `poll` that performs `ops`.
fn schedule(cadence: &str, ops: &Value) -> String {
    format!("[settings]\non_tick = '{}'\n[[schedules]]\nname = 'poll'\n{cadence}", json!({"ops": ops}))
}

/// Waits for `count` ticks of another pack, which shows that the host has checked all schedules meanwhile.
async fn await_clock(env: &TestEnv, count: usize) -> anyhow::Result<()> {
    let pack = PackFile::parse(&std::fs::read(paths::pack("scripted"))?)?;
    let header =
        "name = 'clock'\nversion = '1'\nimports = ['config', 'clock', 'random', 'log']\ndestinations = ['api']\n";
    let manifest = header.to_owned() + &schedule("every_seconds = 1", &json!([])).replace("poll", "clock");
    let path = env.harness.deployment.path().join("clock.fpk");
    std::fs::write(&path, PackFile::encode(&manifest, &pack.component)?)?;
    env.forebay(&format!("pack install --activate {}", path.display())).await?;
    ticks(env, "clock", ticks(env, "clock", 0).await? + count).await.map(drop)
}

/// Waits until a schedule has at least this many Events in the test tenant, and returns their number.
async fn ticks(env: &TestEnv, schedule: &str, at_least: usize) -> anyhow::Result<usize> {
    let is_tick = |event: &&Value| event["tenant"] == TENANT && event["route"] == schedule;
    let count = async || Ok(env.harness.admin().events().await?.iter().filter(is_tick).count());
    wait::until("the schedule ticks", count, |count| *count >= at_least).await
}

/// Ticks that occur during a slow or failing run collapse into one.
#[apply(dialects_outside_ci)]
#[tokio::test(flavor = "multi_thread")]
async fn one_tick_waits_behind_a_failing_run() -> anyhow::Result<()> {
    let database = match Backend::current() {
        Backend::Sqlite => String::new(),
        server => format!("[database]\nurl = '{}'\n[store]\nshards = 1\n", server.create_database()),
    };
    let ops = json!([{"call": {"path": "/down", "retry_on": "down", "retry_ms": 600_000}}]);
    let env = TestEnv::start_with(&schedule("every_seconds = 1", &ops), &database).await?;
    await_clock(&env, 4).await?;
    assert_eq!(ticks(&env, "poll", 2).await?, 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cadence_does_not_fire_a_past_tick() -> anyhow::Result<()> {
    let yearly = |hours_ago: i64| {
        let second = forebay_platform::env::Env::system().now().as_millis() / 1_000 - hours_ago * 3_600;
        let time = jiff::Timestamp::from_second(second).unwrap().in_tz("UTC").unwrap();
        schedule(&format!("cron = '0 {} {} {} *'", time.hour(), time.day(), time.month()), &json!([]))
    };
    let env = TestEnv::start(&yearly(2)).await?;
    let activate = async |manifest: String| {
        env.forebay(&format!("pack install --activate {}", write_pack(&env.harness, &manifest)?.display())).await
    };
    await_clock(&env, 1).await?;
    activate(yearly(1)).await?;
    await_clock(&env, 2).await?;
    assert_eq!(ticks(&env, "poll", 0).await?, 0);
    activate(schedule("every_seconds = 1", &json!([]))).await?;
    ticks(&env, "poll", 1).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn flow_cannot_set_another_spelling_of_a_reserved_header() -> anyhow::Result<()> {
    let env = TestEnv::start("").await?;
    let event = env.send("k", json!([{"call": {"path": "/a", "headers": {"forebay.tenant": "other"}}}])).await?;
    assert_eq!(env.finished(&event, 0).await?["failure"]["class"], "bad_output");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn run_of_a_timer_records_its_time_in_the_queue() -> anyhow::Result<()> {
    let env = TestEnv::start("").await?;
    let event = env.send("k", json!([timer("nudge", 0, &json!(["increment"]))])).await?;
    env.finished(&event, 1).await?;
    let queued = r#"forebay_stage_seconds_count{pack="scripted",stage="queued"}"#;
    env.harness.admin().wait_for_metric(queued, 2.0).await
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn steps_return_responses_and_retry_transient_failures() -> anyhow::Result<()> {
        let env = TestEnv::start("").await?;
        let patch =
            json!({"call": {"method": "PATCH", "path": "/{last}/b?q=1", "body": "text", "headers": {"x-a": "1"}}});
        let join =
            json!({"join": [{"path": "/500,429,401,c"}, {"path": "/404"}, {"path": "/410"}, {"path": "/hangup,d"}]});
        let event = env.send("k", json!([call("/a"), patch, {"retry_until": 2}, join, call("/503")])).await?;
        assert_eq!(env.results(&event).await?, ["200 a", "200 b", "200 c", "404 404", "410 410", "200 d", "503 503"]);
        assert_eq!(["/a", "/500", "/404", "/503"].map(|path| env.count(path)), [(2, 2), (4, 1), (1, 1), (4, 1)]);
        let sent = env.requests.lock()[1].clone();
        assert_eq!((sent.method.as_str(), &*sent.path, sent.query.as_deref()), ("PATCH", "/api/a/b", Some("q=1")));
        assert!(sent.body == "text" && sent.headers["x-a"] == "1");

        let item = env.finished(&event, 0).await?;
        assert!(item["attempt"] == 2 && item["failures"] == 1, "{item}");
        // The time that a run spends on its steps and its backoff is no queue latency.
        let queued = r#"forebay_stage_seconds_count{pack="scripted",stage="queued"}"#;
        env.harness.admin().wait_for_metric(queued, 1.0).await?;
        assert_eq!(env.harness.admin().metric(queued).await?, Some(1.0));
        let path = format!("/api/v1/executions/{}?journal=true", item["id"].as_str().unwrap());
        let journal = env.harness.admin().get(&path).await?["journal"].take();
        assert_eq!(journal["steps"][1]["response"]["body"]["data"], "b");
        // The flow receives the cookie, because the destination has no credential. The API does not show its value.
        assert_eq!(["set-cookie", "session=1"].map(|text| journal.to_string().contains(text)), [true, false]);

        let once = |path: &str| json!({"call": {"path": path, "report_uncertain": true}});
        assert_eq!(env.run("k", json!([once("/once/hangup"), once("/once/500")])).await?, ["error uncertain"; 2]);
        assert_eq!(env.count("/once"), (2, 2));
        Ok(())
    }

    /// A step whose outcome is recorded is never sent again. One that was in flight is repeated under the same
    /// idempotency key, or reported as uncertain if the flow has asked for that.
    #[tokio::test(flavor = "multi_thread")]
    async fn flows_survive_a_kill_between_and_during_steps() -> anyhow::Result<()> {
        const STEPS: usize = 4;
        let mut env = TestEnv::start("").await?;
        env.forebay("lane set sink paused").await?;
        // At the time of the kill, one flow stands before each step.
        let mut events = Vec::new();
        for position in 0..STEPS {
            let mut ops = vec![call("/step/{random}/{now}/ok"); STEPS];
            ops[position] = call_sink();
            events.push(env.send(&position.to_string(), ops.into()).await?);
            env.waiting_at(&events[position], position).await?;
        }
        let repeated = env.send("a", json!([call("/sent/a/hang,ok")])).await?;
        let reported = env.send("b", json!([{"call": {"path": "/sent/b/hang,ok", "report_uncertain": true}}])).await?;
        wait::until("both requests are in flight", async || Ok(env.count("/sent")), |count| count.0 == 2).await?;

        env.crash().await?;
        env.forebay("lane set sink open").await?;
        for event in &events {
            assert_eq!(env.results(event).await?.iter().filter(|result| result.starts_with("200")).count(), STEPS);
        }
        assert_eq!((env.count("/step").0, env.harness.sink.received().len()), (STEPS * (STEPS - 1), STEPS));
        assert_eq!([env.results(&repeated).await?, env.results(&reported).await?], [["200 ok"], ["error uncertain"]]);
        assert_eq!([env.count("/sent/a"), env.count("/sent/b")], [(2, 1), (1, 1)]);
        Ok(())
    }

    /// A flow can reach only the state of its own source. The state that an execution saw is recorded, and stays the
    /// same across its suspensions.
    #[tokio::test(flavor = "multi_thread")]
    async fn state_is_serialized_private_and_deletable() -> anyhow::Result<()> {
        let env = TestEnv::start("").await?;
        env.forebay("lane set sink paused").await?;
        env.send("a/b", json!([call_sink()])).await?;
        // The backlog mixes flows that finish at once, wait for a step, and fail.
        for _ in 0..4 {
            for last in [json!("get_state"), json!("get_state"), call("/ok"), json!({"reject_unless": "never"})] {
                env.send("a/b", json!(["increment", last])).await?;
            }
        }
        env.forebay("lane set sink open").await?;
        assert_eq!(env.run("a/b", json!(["get_state"])).await?, ["12"]);
        let failed = env.finished(&env.send("a/b", json!([{"reject_unless": "never"}])).await?, 0).await?;
        let journal = format!("/api/v1/executions/{}?journal=true", failed["id"].as_str().unwrap());
        assert_eq!(env.harness.admin().get(&journal).await?["journal"]["state"]["data"], "\"12\"");
        let intruder = env.send_to("other", json!({"key": "a/b", "ops": ["get_state", "delete_state"]})).await?;
        assert_eq!(env.results(&intruder).await?, [""]);
        let keyless = env.send_to(TENANT, json!({"ops": ["increment"]})).await?;
        assert!(env.finished(&keyless, 0).await?["failure"].to_string().contains("no source key"));
        assert!(env.forebay("record show scripted --state --tenant demo").await?.contains("a/b"));
        let shown = env.forebay("record show scripted a/b --state --tenant demo").await?;
        assert!(shown.contains("\"12\"") && shown.contains("expires"), "{shown}");

        env.forebay("lane set sink paused").await?;
        let waiting = env.send("a/b", json!([call("/{state}"), call_sink(), "get_state"])).await?;
        env.waiting_at(&waiting, 1).await?;
        env.forebay("record delete scripted a/b --state --tenant demo").await?;
        env.forebay("lane set sink open").await?;
        assert_eq!(
            env.results(&waiting).await?,
            ["200 12", "200 ", "12"],
            "a resumed flow keeps the state that it saw"
        );
        assert_eq!(env.run("a/b", json!(["get_state"])).await?, [""]);
        Ok(())
    }

    /// A timer's name is unique per source, and setting the name again replaces the timer. A timer fires in its
    /// source's ordering lane, and its flow can use state, reads and steps.
    #[tokio::test(flavor = "multi_thread")]
    async fn timers_are_replaced_and_cancelled() -> anyhow::Result<()> {
        let env = TestEnv::start("").await?;
        let never = json!([call("/never")]);
        env.run("k", json!([timer("nudge", 600_000, &never)])).await?;
        let replacing =
            env.send("k", json!(["increment", timer("nudge", 0, &json!([call("/{state}"), "increment"]))])).await?;
        assert_eq!(env.finished(&replacing, 1).await?["note"], r#"["200 1","2"]"#);
        assert!(env.harness.admin().scheduled_messages().await?.is_empty());

        // The timer fires while the flow that cancels it is ahead of it in the lane.
        env.forebay("lane set api paused").await?;
        env.forebay("lane set sink paused").await?;
        let setting = env.send("k", json!([call("/ok"), timer("nudge", 0, &never)])).await?;
        env.send("k", json!([call_sink(), {"cancel_timer": "nudge"}])).await?;
        env.forebay("lane set api open").await?;
        env.item(&setting, 1, |item| item["queued_for"] == "earlier_run").await?;
        env.forebay("lane set sink open").await?;
        assert_eq!(env.finished(&setting, 1).await?["status"], "ignored");
        env.forebay(&format!("event verify {setting}")).await?;
        assert_eq!(env.count("/never"), (0, 0));
        Ok(())
    }

    /// The source key of a tick is the schedule's name, so its runs are ordered and its state can store a cursor.
    #[tokio::test(flavor = "multi_thread")]
    async fn schedule_keeps_its_cursor_across_a_restart() -> anyhow::Result<()> {
        let script = json!({"ops": ["increment", call("/page/{state}/ok")]});
        let manifest = format!("[settings]\non_tick = '{script}'\n[[schedules]]\nname = 'poll'\nevery_seconds = 1");
        let mut env = TestEnv::start(&manifest).await?;
        wait::until("both tenants poll", async || Ok(env.count("/page/1/").1), |keys| *keys == 2).await?;
        env.harness.stop().await?;
        env.harness.restart().await?;
        wait::until("both reach page 3", async || Ok(env.count("/page/3/").1), |keys| *keys == 2).await?;
        assert_eq!([env.count("/page/1/").1, env.count("/page/2/").1], [2, 2]);
        Ok(())
    }
}
