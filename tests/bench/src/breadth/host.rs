//! The host that `forebay-bench breadth` measures, the API that it calls, and its clients.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use forebay_platform::env::{self, Env};
use forebay_testkit::database::DatabaseServer;
use forebay_testkit::deployment::{Deployment, GITHUB_SECRET, LOOPBACK_ALLOWED, TENANT};
use forebay_testkit::github::Webhook;
use forebay_testkit::http::Connection;
use forebay_testkit::process::HostProcess;
use forebay_testkit::receiver::{Receiver, Reply};
use forebay_wasm::PackFile;
use futures_util::future::{LocalBoxFuture, try_join_all};
use http::{HeaderMap, Method, Request, StatusCode};
use http_body_util::Full;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::inputs::Inputs;
use crate::peers::{POLL_INTERVAL, cpu_time, reaped_cpu_time};

const CONNECTIONS: usize = 16;
/// A case fails if the counts of its runs and messages stay the same for this long, or one run takes this long.
const PATIENCE: Duration = Duration::from_secs(60);
const UNFINISHED: [&str; 5] = ["queued", "running", "waiting", "retrying", "cancelling"];

/// Replaces the limits, state and routes in the manifests of `scripted` and `ts-scripted`.
const TABLES: &str = r#"
[[routes]]
path = "signed"
verify = "github"
secret = "github"
dedup_key = { header = "X-GitHub-Delivery" }

[statements.db.add]
sql = "INSERT INTO contact VALUES (:tenant, :id, :note)"
"#;

/// Does the work of a case at a size.
pub(super) type Work = for<'a> fn(&'a mut Host, u32) -> LocalBoxFuture<'a, anyhow::Result<()>>;

/// What the hosts of all cases have in common.
pub(super) struct Setup<'a> {
    pub(super) binary: PathBuf,
    /// Returns the file of the pack with this name.
    pub(super) pack_file: &'a dyn Fn(&str) -> PathBuf,
    /// Directory for compiled packs.
    pub(super) cache: PathBuf,
    pub(super) seed: u64,
    pub(super) env: Env,
}

pub(super) struct Host {
    pub(super) pack: &'static str,
    pub(super) inputs: Inputs,
    pub(super) deployment: Deployment,
    pub(super) api: Receiver,
    /// What the API serves at `/file`.
    pub(super) file: Arc<Mutex<Bytes>>,
    /// The server of the destination `db` and the URL of its database, if the case has started one.
    pub(super) postgres: Option<(DatabaseServer, String)>,
    /// `None` only during a restart.
    process: Option<HostProcess>,
    env: Env,
    stats_before: Value,
    cpu_before: Duration,
}

impl Host {
    pub(super) async fn start(setup: &Setup<'_>, pack: &'static str) -> anyhow::Result<Self> {
        let mut inputs = Inputs::new(setup.seed);
        let file = Arc::new(Mutex::new(Bytes::new()));
        let (served, document) = (Arc::clone(&file), Bytes::from(json!({"note": inputs.text(200..800)}).to_string()));
        let api = Receiver::start(move |request| {
            let is_download = request.method == Method::GET && request.path == "/file";
            let body = if is_download { served.lock().clone() } else { document.clone() };
            Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body }
        })
        .await?;
        let destination = |name| format!("[destinations.{name}]\nurl = 'http://{}'\n", api.address);
        let destinations = ["api", "sink", "files", "crm"].map(destination).concat();
        let forward = "[forward.relay]\nverify = 'github'\nsecret = 'github'\nto = ['sink']\n";
        let settings = [LOOPBACK_ALLOWED, &destinations, forward].concat();
        let mut deployment = Deployment::new(setup.binary.clone(), Vec::new(), &settings)?;

        let path = (setup.pack_file)(pack);
        let original = PackFile::parse(&std::fs::read(&path).with_context(|| format!("reading {}", path.display()))?)?;
        let copy = deployment.path().join("bench.fpk");
        std::fs::write(&copy, PackFile::encode(&edit_manifest(&original.manifest_text), &original.component)?)?;
        deployment.host.packs.push(copy);
        std::fs::create_dir(&deployment.host.data)?;
        std::os::unix::fs::symlink(&setup.cache, deployment.host.data.join("cache"))?;

        let process = Some(deployment.host.start(&setup.env).await?);
        let (env, stats_before, cpu_before) = (setup.env.clone(), Value::Null, Duration::ZERO);
        Ok(Self { pack, inputs, deployment, api, file, postgres: None, process, env, stats_before, cpu_before })
    }

    pub(super) async fn restart(&mut self) -> anyhow::Result<()> {
        self.process.take().context("the host is not running")?.stop().await?;
        self.process = Some(self.deployment.host.start(&self.env).await?);
        Ok(())
    }

    pub(super) async fn kill(mut self) -> anyhow::Result<()> {
        self.process.take().context("the host is not running")?.kill().await
    }

    /// Returns the CPU time that `work` takes.
    pub(super) async fn measure(&mut self, work: Work, size: u32) -> anyhow::Result<Duration> {
        self.stats_before = self.get("stats").await?;
        self.end_preparation()?;
        work(self, size).await.with_context(|| format!("at the size {size}"))?;
        Ok(self.cpu_time()?.saturating_sub(self.cpu_before))
    }

    /// Leaves the work so far out of the measurement.
    pub(super) fn end_preparation(&mut self) -> anyhow::Result<()> {
        self.cpu_before = self.cpu_time()?;
        Ok(())
    }

    /// Includes the commands that have ended, and the host before a restart.
    fn cpu_time(&self) -> anyhow::Result<Duration> {
        let pid = self.process.as_ref().context("the host is not running")?.pid()?;
        Ok(cpu_time(&[pid.as_raw_nonzero().get().cast_unsigned()]) + reaped_cpu_time())
    }

    /// Calls the API at a path below `/api/v1/`.
    pub(super) async fn call(&self, method: &str, path: &str, body: Value) -> anyhow::Result<Value> {
        Ok(self.call_all(method, [(path.to_owned(), body)]).await?.remove(0))
    }

    pub(super) async fn get(&self, path: &str) -> anyhow::Result<Value> {
        self.call("GET", path, Value::Null).await
    }

    /// Like [`Self::call`], for several calls at a time.
    pub(super) async fn call_all(
        &self,
        method: &str,
        calls: impl IntoIterator<Item = (String, Value)>,
    ) -> anyhow::Result<Vec<Value>> {
        let mut requests = Vec::new();
        for (path, body) in calls {
            let body = if body.is_null() { String::new() } else { body.to_string() };
            let request = Request::builder().method(method).uri(format!("/api/v1/{path}")).header("host", "localhost");
            requests.push(request.header("content-type", "application/json").body(Full::from(body))?);
        }
        send_all(self.deployment.host.admin, requests).await
    }

    /// Sends `count` signed webhooks, each of which is an empty script with a text of this many `bytes`.
    pub(super) async fn send_webhooks(
        &mut self,
        route: &str,
        count: u32,
        bytes: std::ops::Range<u32>,
    ) -> anyhow::Result<()> {
        let mut requests = Vec::new();
        for _ in 0..count {
            let body = format!(r#"{{"ops":[],"text":"{}"}}"#, self.inputs.text(bytes.clone()));
            let webhook = Webhook::signed(GITHUB_SECRET.as_bytes(), self.inputs.name(), "push", body);
            requests.push(webhook.request("localhost", &format!("/in/{TENANT}/{route}"))?);
        }
        send_all(self.deployment.host.intake, requests).await.map(drop)
    }

    /// Runs `forebay` with the words of `arguments`, and returns what it prints as JSON.
    pub(super) async fn cli(&self, arguments: &str) -> anyhow::Result<Value> {
        let mut command = tokio::process::Command::new(&self.deployment.host.binary);
        command.args(arguments.split(' ')).arg("--json").current_dir(self.deployment.path());
        command.env("FOREBAY_ADMIN_URL", format!("http://{}", self.deployment.host.admin));
        let output = command.env_remove("FOREBAY_ADMIN_TOKEN").env_remove("FOREBAY_DATABASE_URL").output().await?;
        ensure!(output.status.success(), "forebay {arguments}: {}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).with_context(|| format!("forebay {arguments} has printed no JSON"))
    }

    /// Starts a run for each list of operations, and returns their IDs.
    pub(super) async fn start_scripts(&self, scripts: impl IntoIterator<Item = Value>) -> anyhow::Result<Vec<String>> {
        let start = |ops| json!({"pack": self.pack, "flow": "child", "input": {"ops": ops}});
        let calls = scripts.into_iter().map(|ops| (format!("runs?tenant={TENANT}"), start(ops)));
        let runs = self.call_all("POST", calls).await?;
        runs.iter().map(|run| Ok(run["id"].as_str().context("a run has no ID")?.to_owned())).collect()
    }

    /// Runs a flow, which must succeed with the result `expected`.
    pub(super) async fn run(&self, flow: &str, input: Value, expected: Value) -> anyhow::Result<()> {
        let start = json!({"pack": self.pack, "flow": flow, "input": input});
        let mut run = self.call("POST", &format!("runs?tenant={TENANT}"), start).await?;
        let path = format!("runs/{}?wait_ms=10000", run["id"].as_str().context("the run has no ID")?);
        let deadline = env::deadline(PATIENCE);
        while run["finished_at"].is_null() && run["error"].is_null() && !env::has_passed(deadline) {
            run = self.get(&path).await?;
        }
        ensure!(run["status"] == "succeeded" && run["result"] == expected, "expected the result {expected}: {run}");
        Ok(())
    }

    /// Waits until this measurement has given `count` of the `runs` or `messages` a `status`, and no run is unfinished
    /// unless it has that status.
    pub(super) async fn await_count(&self, kind: &str, status: &str, count: u32) -> anyhow::Result<()> {
        let count_in = |stats: &Value| stats[kind][status].as_u64().unwrap_or(0);
        let (mut previous, mut deadline) = (Value::Null, env::deadline(PATIENCE));
        loop {
            let stats = self.get("stats").await?;
            let is_settled = UNFINISHED.iter().all(|other| *other == status || stats["runs"][other] == 0);
            if is_settled && count_in(&stats) >= count_in(&self.stats_before) + u64::from(count) {
                return Ok(());
            }
            if stats != previous {
                (previous, deadline) = (stats, env::deadline(PATIENCE));
            }
            let log = || self.deployment.host.log_tail();
            ensure!(!env::has_passed(deadline), "expected {count} more {kind} {status}: {previous}\n{}", log());
            env::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Gives `scripted` and `ts-scripted` default limits, the destination `db` and the [`TABLES`].
fn edit_manifest(text: &str) -> String {
    if !text.contains("scripted\"") {
        return text.to_owned();
    }
    let is_kept = |table: &&str| ["[limits]", "[state]", "[[routes]]"].iter().all(|name| !table.contains(name));
    Vec::from_iter(text.split("\n\n").filter(is_kept)).join("\n\n").replace(r#"["api""#, r#"["db", "api""#) + TABLES
}

/// Sends requests over several connections, and repeats each while the host is busy. Returns the bodies in order.
async fn send_all(address: SocketAddr, requests: Vec<Request<Full<Bytes>>>) -> anyhow::Result<Vec<Value>> {
    let send_share = async |requests: &[Request<Full<Bytes>>]| {
        let mut connection = Connection::open(address).await?;
        let mut bodies = Vec::new();
        for request in requests {
            let deadline = env::deadline(PATIENCE);
            let mut response = connection.send(request.clone()).await?;
            while matches!(response.status.as_u16(), 429 | 503) && !env::has_passed(deadline) {
                env::sleep(POLL_INTERVAL).await;
                response = connection.send(request.clone()).await?;
            }
            ensure!(response.status.is_success(), "{}: {} {:?}", request.uri(), response.status, response.body);
            bodies.push(response.json()?);
        }
        anyhow::Ok(bodies)
    };
    let shares = requests.chunks(requests.len().div_ceil(CONNECTIONS).max(1));
    Ok(try_join_all(shares.map(send_share)).await?.into_iter().flatten().collect())
}
