//! Runs that sleep, wait for signals, start children, answer their callers and are cancelled.
//!
//! The cases of a test share a host and run concurrently, so each has its own keys and paths.

#[cfg(target_os = "linux")]
mod ageing;
mod answers;
mod bounds;
mod cancellation;
mod chains;
mod children;
mod collecting;
mod deploys;
mod drill;
mod feed;
mod holds;
mod one_id;
mod ordinary_code;
mod origins;
mod progress;
mod repeats;
mod restores;
mod scenarios;
mod seeds;
mod signals;

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_store::testing::create_database_url;
use forebay_testkit::deployment::TENANT;
use forebay_testkit::http::{self, HttpResponse};
use forebay_testkit::{apply, local_servers};
use forebay_wasm::PackFile;
use serde_json::{Value, json};
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{ConnectOptions, Connection};

use super::{TestEnv, call};
use crate::support::harness::{Harness, event_ids};
use crate::support::{paths, wait};

/// Longer than any test.
const NEVER_MS: u64 = 3_600_000;

const LIMITS: &str = "child_depth = 3\nchildren = 12\n";
const ROUTES: &str = r#"
[[routes]]
path = "go"
verify = "plain"
dedup_key = "body"
signal = "go"
source_key = { pointer = "/key" }

[[routes]]
path = "answering"
verify = "plain"
dedup_key = "body"
ordering = "source"
source_key = { pointer = "/key" }
response = { flow = { deadline_ms = 60_000, fallback = { status = 299, body = "fallback" } } }

[[routes]]
path = "impatient"
verify = "plain"
dedup_key = "body"
ordering = "source"
source_key = { pointer = "/key" }
response = { flow = { deadline_ms = 50, fallback = { status = 299, body = "fallback" } } }

[[routes]]
path = "constant"
verify = "plain"
dedup_key = "body"
ordering = "source"
source_key = { pointer = "/key" }
response = { status = 200, headers = { content-type = "text/xml" }, body = "<Response/>" }
"#;

/// A host whose scripted pack has the [`ROUTES`].
struct Host {
    env: TestEnv,
    pack: &'static str,
    /// Another host on the same database. If there is one, it gets the signals.
    peer: Option<Harness>,
}

fn sleep(ms: u64) -> Value {
    json!({"sleep": ms})
}

fn wait(key: &str) -> Value {
    json!({"wait": {"name": "go", "key": key}})
}

fn wait_at_most(key: &str, timeout_ms: u64) -> Value {
    json!({"wait": {"name": "go", "key": key, "timeout_ms": timeout_ms}})
}

fn child(ops: &Value) -> Value {
    json!({"child": {"ops": ops}})
}

fn start(ops: &Value) -> Value {
    json!({"start": {"ops": ops}})
}

fn continue_with(ops: &Value) -> Value {
    json!({"continue": {"ops": ops}})
}

fn post(path: &str) -> Value {
    json!({"call": {"method": "POST", "path": path}})
}

fn id(value: &Value) -> anyhow::Result<String> {
    Ok(value.as_str().with_context(|| format!("{value} is not an ID"))?.to_owned())
}

fn time(value: &Value) -> anyhow::Result<Timestamp> {
    Ok(serde_json::from_value(value.clone())?)
}

/// Asserts that a request was refused with this status, and that the response explains why.
#[track_caller]
fn assert_refused(response: &HttpResponse, status: u16, explanation: &str) {
    let is_explained = String::from_utf8_lossy(&response.body).contains(explanation);
    assert!(response.status == status && is_explained, "expected {status} with `{explanation}`: {response:?}");
}

impl Host {
    async fn start() -> anyhow::Result<Self> {
        Self::launch(TestEnv::prepare(&[LIMITS, ROUTES].concat(), "").await?, "scripted").await
    }

    /// Like [`Self::start`], with a second host if the test runs on a database server.
    async fn start_hosts() -> anyhow::Result<Self> {
        let mut env = TestEnv::prepare(&[LIMITS, ROUTES].concat(), "").await?;
        let host = &mut env.harness.deployment.host;
        host.env.push(("FOREBAY_INTAKE_PUBLIC_URL", format!("http://{}", host.intake)));
        env.start_hosts().await?;
        Ok(Self { env, pack: "scripted", peer: None })
    }

    async fn start_typescript() -> anyhow::Result<Self> {
        let file = paths::pack("ts-scripted");
        let pack = PackFile::parse(&std::fs::read(file)?)?;
        let manifest =
            pack.manifest_text.replace("ts-ordered", "ordered").replace(r#"["api"]"#, "['api', 'sink']") + ROUTES;
        let env = TestEnv::prepare("", "").await?;
        std::fs::write(&env.harness.deployment.host.packs[0], PackFile::encode(&manifest, &pack.component)?)?;
        Self::launch(env, "ts-scripted").await
    }

    async fn launch(mut env: TestEnv, pack: &'static str) -> anyhow::Result<Self> {
        let host = &mut env.harness.deployment.host;
        host.env.push(("FOREBAY_INTAKE_PUBLIC_URL", format!("http://{}", host.intake)));
        env.harness.restart().await?;
        Ok(Self { env, pack, peer: None })
    }

    async fn api(&self, path: &str, body: Value) -> anyhow::Result<HttpResponse> {
        self.env.harness.admin().post(&format!("/api/v1/{path}"), body).await
    }

    /// Sends a script to a route. Each script has its own source, and sending it again is a duplicate.
    async fn webhook(&self, route: &str, script: &Value) -> anyhow::Result<HttpResponse> {
        let body = &json!({"key": script.to_string(), "ops": script["ops"]});
        http::post(self.env.harness.deployment.host.intake, &format!("/in/{TENANT}/{route}"), body).await
    }

    /// Starts a run through the API, and returns its ID.
    async fn begin(&self, ops: Value) -> anyhow::Result<String> {
        let start = json!({"pack": self.pack, "flow": "child", "input": {"ops": ops}});
        let response = self.api(&format!("runs?tenant={TENANT}"), start).await?;
        ensure!(response.status == 202, "{response:?}");
        id(&response.json()?["id"])
    }

    /// Starts a run in the lane of the source `key`, and returns its ID.
    async fn begin_ordered(&self, key: &str, ops: Value) -> anyhow::Result<String> {
        let event = self.env.send(key, ops).await?;
        id(&self.env.harness.admin().event(&event).await?["runs"][0]["id"])
    }

    /// Sends a signal through the route, and returns the ID of its event. Its body is `{"key":KEY,"n":N}`.
    async fn signal(&self, key: &str, n: u32) -> anyhow::Result<String> {
        let intake = self.peer.as_ref().unwrap_or(&self.env.harness).deployment.host.intake;
        let response = http::post(intake, &format!("/in/{TENANT}/go"), &json!({"key": key, "n": n})).await?;
        Ok(event_ids(&response)?.remove(0))
    }

    /// Activates a generation whose manifest is that of the first one after `edit`. Returns what the command prints.
    async fn deploy(&self, options: &str, edit: impl FnOnce(&str) -> String) -> anyhow::Result<String> {
        let deployment = &self.env.harness.deployment;
        let pack = PackFile::parse(&std::fs::read(&deployment.host.packs[0])?)?;
        let path = deployment.path().join("next.fpk");
        std::fs::write(&path, PackFile::encode(&edit(&pack.manifest_text), &pack.component)?)?;
        self.env.forebay(format!("pack install {} --activate {options}", path.display()).trim_end()).await
    }

    /// Activates a generation in which `{setting}` stands for `value`.
    async fn deploy_value(&self, value: &str) -> anyhow::Result<String> {
        self.deploy("", |manifest| format!("{manifest}\n[settings]\nvalue = '{value}'")).await
    }

    /// Waits until a run has continued, and returns its successor.
    async fn successor(&self, run: &str) -> anyhow::Result<String> {
        id(&self.until(run, "the run continues", |run| run["continued_as"].is_string()).await?["continued_as"])
    }

    async fn exists(&self, run: &str) -> anyhow::Result<bool> {
        Ok(http::get(self.env.harness.admin().address, &format!("/api/v1/executions/{run}")).await?.status != 404)
    }

    async fn edit_database(&self, statements: &'static str) -> anyhow::Result<()> {
        let database = self.env.harness.deployment.host.data.join("forebay.sqlite");
        let mut connection = SqliteConnectOptions::new().filename(database).connect().await?;
        sqlx::raw_sql(statements).execute(&mut connection).await?;
        Ok(connection.close().await?)
    }

    async fn back_up(&self) -> anyhow::Result<PathBuf> {
        let deployment = &self.env.harness.deployment;
        let file = deployment.path().join("backup");
        self.env.forebay(&format!("backup {} --data {}", file.display(), deployment.host.data.display())).await?;
        Ok(file)
    }

    /// Stops the host, and starts it again on a backup.
    async fn restore(&mut self, file: &Path) -> anyhow::Result<()> {
        self.env.harness.stop().await?;
        let data = &self.env.harness.deployment.host.data;
        self.env.forebay(&format!("restore {} --data {}", file.display(), data.display())).await?;
        self.env.harness.restart().await
    }

    /// Lets 40 days pass for everything that has ended, and waits until retention has gone through it.
    async fn age(&mut self) -> anyhow::Result<()> {
        let marker = self.begin(json!([])).await?;
        self.ended(&marker, "succeeded").await?;
        self.env.harness.deployment.host.env.push(("FOREBAY_RETENTION_START_AFTER_SECONDS", "0".to_owned()));
        self.env.harness.stop().await?;
        self.edit_database(
            "UPDATE work_item SET finished_at = finished_at - 40 * 86400000;
             UPDATE message SET finished_at = finished_at - 40 * 86400000",
        )
        .await?;
        self.env.harness.restart().await?;
        wait::until("retention has passed", async || self.exists(&marker).await, |exists| !exists).await.map(drop)
    }

    /// Returns the number of runs that have not ended.
    async fn unfinished(&self) -> anyhow::Result<u64> {
        let packs = self.env.harness.admin().get("/api/v1/packs").await?;
        Ok(packs["items"].as_array().into_iter().flatten().filter_map(|item| item["unfinished_runs"].as_u64()).sum())
    }

    /// Returns the paths of the API's requests, in order.
    fn paths(&self) -> Vec<String> {
        self.env.requests.lock().iter().map(|request| request.path.replacen("/api", "", 1)).collect()
    }

    async fn find_runs(&self, filter: &str) -> anyhow::Result<Vec<Value>> {
        self.env.harness.admin().list_all("/api/v1/runs", &format!("&{filter}")).await
    }

    /// Returns exactly the execution with this ID.
    async fn show(&self, run: &str) -> anyhow::Result<Value> {
        self.env.harness.admin().get(&format!("/api/v1/executions/{run}")).await
    }

    async fn until(&self, run: &str, description: &str, condition: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
        wait::until(description, async || self.show(run).await, condition).await
    }

    /// Waits until a run waits for a step of this kind, and returns the run.
    async fn waiting(&self, run: &str, kind: &str) -> anyhow::Result<Value> {
        let has_kind = |waits: &Vec<Value>| waits.iter().any(|wait| wait["kind"] == kind);
        let is_waiting =
            |run: &Value| run["status"] == "waiting" && run["waiting_for"].as_array().is_some_and(has_kind);
        self.until(run, &format!("the run waits for a {kind}"), is_waiting).await
    }

    /// Waits until a run has ended, which must be with this status, and returns its latest execution.
    async fn ended(&self, run: &str, status: &str) -> anyhow::Result<Value> {
        let path = format!("/api/v1/runs/{run}?wait_ms=10000");
        let show = async || self.env.harness.admin().get(&path).await;
        let shown = wait::until("the run ends", show, |run| run["finished_at"].is_string()).await?;
        let execution = self.show(&id(&shown["execution_id"])?).await?;
        ensure!(shown["status"] == status, "the run has not {status}: {execution}");
        Ok(execution)
    }

    /// Waits until a run has succeeded, and returns the results of its operations.
    async fn results(&self, run: &str) -> anyhow::Result<Vec<String>> {
        Ok(serde_json::from_str(self.ended(run, "succeeded").await?["note"].as_str().context("no note")?)?)
    }

    async fn run(&self, ops: Value) -> anyhow::Result<Vec<String>> {
        self.results(&self.begin(ops).await?).await
    }

    /// Runs a script that must fail, and returns the message of its failure.
    async fn failure(&self, ops: Value) -> anyhow::Result<String> {
        Ok(self.ended(&self.begin(ops).await?, "failed").await?["failure"]["message"].to_string())
    }
}

/// A resumed flow also does not repeat its log lines.
#[tokio::test(flavor = "multi_thread")]
async fn waiting_runs_survive_a_kill() -> anyhow::Result<()> {
    let mut host = Host::start().await?;
    host.env.forebay("lane set sink paused").await?;
    let due = Timestamp::from_millis(Env::system().now().as_millis() + 4_000);
    let sleeping = host.begin(json!([{"sleep_until": due.as_millis()}, call("/woke")])).await?;
    let signalled = host.begin(json!([{"log": "before"}, wait("late"), {"log": "after"}, wait("kept")])).await?;
    let called_back = host
        .begin(json!(["callback", {"call": {"path": "/url", "body": "{callback}"}}, {"wait_callback": {}}]))
        .await?;
    let parent = host.begin(json!([child(&json!([call("/child"), wait("child"), {"result": 7}]))])).await?;
    let undo = json!({"compensate": [{"call": {"to": "sink"}}]});
    let compensating = json!([{"try": {"ops": [sleep(NEVER_MS)], "catch": [undo]}}]);
    let cancelled = host.begin(json!([child(&compensating)])).await?;
    let question = json!({"ops": [{"respond": {"body": "once"}}, wait("never")]});
    assert_eq!(host.webhook("answering", &question).await?.body, "once");
    host.signal("kept", 1).await?;
    for run in [&signalled, &called_back, &id(&host.waiting(&parent, "call").await?["children"][0]["id"])?] {
        host.waiting(run, "wait").await?;
    }
    let cancelled_child = id(&host.waiting(&cancelled, "call").await?["children"][0]["id"])?;
    host.waiting(&cancelled_child, "sleep").await?;
    host.cancel(&cancelled, "").await?;

    host.env.crash().await?;
    host.env.forebay("lane set sink open").await?;
    host.signal("late", 2).await?;
    host.signal("child", 3).await?;
    let url = host.callback_url("/url").await?;
    assert_eq!(host.call_back(&url, &json!(4)).await?.status, 202);
    assert_eq!(host.results(&signalled).await?, [signals::received("late", 2), signals::received("kept", 1)]);
    assert_eq!(host.results(&called_back).await?, [&format!("url {url}"), "200 url", "signal 4"]);
    assert_eq!(host.results(&parent).await?, ["result 7"]);
    assert_eq!(host.webhook("answering", &question).await?.body, "once");
    host.ended(&cancelled_child, "cancelled").await?;
    assert_eq!(host.env.harness.sink.received().len(), 1);
    assert_eq!(host.results(&sleeping).await?, ["slept", "200 woke"]);
    assert!(host.env.requests.lock().iter().all(|request| request.path != "/api/woke" || request.received_at >= due));
    assert_eq!(["/woke", "/url", "/child"].map(|path| host.env.count(path).1), [1; 3]);

    let lines = host.show(&signalled).await?["logs"]["lines"].take();
    assert_eq!(
        Vec::from_iter(lines.as_array().context("no log")?.iter().map(|line| &line["message"])),
        ["before", "after"]
    );
    let shown = host.env.forebay(&format!("run show {signalled}")).await?;
    assert!(["succeeded", "before", "after"].iter().all(|text| shown.contains(text)), "{shown}");
    Ok(())
}

async fn cli_prints_the_stack(host: &Host) -> anyhow::Result<()> {
    // The script throws a `TypeError` at the `null`, after it has been suspended.
    let input = json!({"ops": [sleep(1), null]});
    let output =
        host.env.try_forebay(&format!("run start ts-scripted child --tenant {TENANT} --input {input} --wait")).await?;
    let stderr = String::from_utf8(output.stderr)?;
    for function in ["perform", "sequence", "runScript"] {
        assert!(stderr.contains(&format!("\n    at {function} (src/pack.ts:")), "{function}: {stderr}");
    }
    Ok(())
}

async fn half_of_a_surrogate_pair_survives(host: &Host) -> anyhow::Result<()> {
    let start = async |ops: &str, options: &str| {
        let input = format!(r#"{{"ops":[{ops}]}}"#);
        host.env
            .forebay(&format!("run start ts-scripted child --tenant {TENANT} --input {input} --wait{options}"))
            .await
    };
    let cut = r#"{"result":"ab\ud83d"}"#;
    for (ops, options, expected) in [
        (cut, " --json", r#""result":"ab\ud83d""#),
        (cut, "", "ab\u{fffd}"),
        (&format!(r#"{{"child":{{"ops":[{cut}]}}}},"return_results""#), "", r#"result \"ab\\ud83d\""#),
    ] {
        let output = start(ops, options).await?;
        assert!(output.contains(expected), "{expected}: {output}");
    }
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn two_hosts_share_signals_children_and_answers() -> anyhow::Result<()> {
    let database = format!("[database]\nurl = '{}'\n[store]\nshards = 4\n", create_database_url());
    let mut host = Host::launch(TestEnv::prepare(&[LIMITS, ROUTES].concat(), &database).await?, "scripted").await?;
    let (first, mut peer) = (&host.env.harness.deployment.host, Harness::prepare(&[], "").await?);
    let second = &mut peer.deployment.host;
    (second.config, second.packs, second.env) = (first.config.clone(), first.packs.clone(), first.env.clone());
    peer.restart().await?;
    host.peer = Some(peer);
    host.check_each_feature().await?;
    host.check_timers_and_records().await
}

impl Host {
    /// Runs the cases whose outcome depends on the SDK or the database.
    async fn check_each_feature(&self) -> anyhow::Result<()> {
        tokio::try_join!(
            signals::each_source_ends_a_wait(self),
            signals::loser_of_a_race_stays_available(self),
            signals::signal_for_one_run_reaches_no_other(self),
            signals::signal_or_timeout_wins(self),
            signals::callback_url_accepts_one_request(self),
            children::parent_collects_results(self),
            answers::flow_answers_and_goes_on(self),
            cancellation::family_compensates(self),
        )?;
        Ok(())
    }
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs node"]
    async fn typescript_flows_wait_start_answer_and_compensate() -> anyhow::Result<()> {
        let host = Host::start_typescript().await?;
        tokio::try_join!(
            host.check_each_feature(),
            half_of_a_surrogate_pair_survives(&host),
            cli_prints_the_stack(&host)
        )
        .map(drop)
    }
}
