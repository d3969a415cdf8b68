//! The host that `forebay-bench runs` measures, and its clients. It serves the test pack `scripted` or `ts-scripted`,
//! whose flow performs the list of operations (the *script*) that it gets as its input.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_platform::env::{self, Env};
use forebay_testkit::deployment::{Deployment, LOOPBACK_ALLOWED, TENANT, destination};
use forebay_testkit::http::{self, Connection, HttpResponse};
use forebay_testkit::process::{HostProcess, free_address};
use forebay_wasm::PackFile;
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use crate::peers::POLL_INTERVAL;

/// The connections that start many runs.
const CONNECTIONS: u32 = 64;
/// Time after which the benchmark gives up on a host.
const TIMEOUT: Duration = Duration::from_secs(900);

const ROUTES: &str = r#"
[[routes]]
path = "plain"
verify = "plain"
dedup_key = "none"

[[routes]]
path = "answering"
verify = "plain"
dedup_key = "none"
response = { flow = { deadline_ms = 60_000, fallback = { status = 504 } } }

[[routes]]
path = "go"
verify = "plain"
dedup_key = "none"
signal = "go"
source_key = { pointer = "/key" }
"#;

pub(super) struct Host {
    pub(super) process: HostProcess,
    deployment: Deployment,
    pack: String,
    env: Env,
}

/// Open connections to both listeners.
pub(super) struct Client<'a> {
    pack: &'a str,
    pub(super) intake: Intake,
    admin: Connection,
}

/// An open connection to the listener for webhooks.
pub(super) struct Intake(Connection);

impl Host {
    /// Starts a host with a copy of `pack` that has default limits, no state and the benchmark's routes.
    pub(super) async fn start(binary: PathBuf, pack: &Path, env: &Env) -> anyhow::Result<Self> {
        let file = PackFile::parse(&std::fs::read(pack).with_context(|| format!("reading {}", pack.display()))?)?;
        let is_kept = |table: &&str| ["[limits]", "[state]", "[[routes]]"].iter().all(|name| !table.contains(name));
        let manifest = Vec::from_iter(file.manifest_text.split("\n\n").filter(is_kept)).join("\n\n") + ROUTES;
        // The scripts make no requests.
        let unused = free_address()?;
        let destinations = ["api", "sink"].map(|name| destination(name, unused, "")).concat();
        let mut deployment = Deployment::new(binary, Vec::new(), &format!("{LOOPBACK_ALLOWED}{destinations}"))?;
        let copy = deployment.path().join("bench.fpk");
        std::fs::write(&copy, PackFile::encode(&manifest, &file.component)?)?;
        deployment.host.packs.push(copy);
        let pack = forebay_wasm::parse_manifest(&manifest)?.name.to_string();
        Ok(Self { process: deployment.host.start(env).await?, deployment, pack, env: env.clone() })
    }

    pub(super) async fn restart(self) -> anyhow::Result<Self> {
        self.process.stop().await?;
        Ok(Self { process: self.deployment.host.start(&self.env).await?, ..self })
    }

    pub(super) fn now(&self) -> Duration {
        self.env.clock.monotonic()
    }

    pub(super) async fn connect(&self) -> anyhow::Result<Client<'_>> {
        let admin = Connection::open(self.deployment.host.admin).await?;
        Ok(Client { pack: &self.pack, intake: self.connect_to_intake().await?, admin })
    }

    pub(super) async fn connect_to_intake(&self) -> anyhow::Result<Intake> {
        Ok(Intake(Connection::open(self.deployment.host.intake).await?))
    }

    /// Starts `count` runs through webhooks.
    pub(super) async fn start_many(&self, count: u32, script: impl Fn(u32) -> Value) -> anyhow::Result<()> {
        let send_share = async |first: u32| {
            let mut intake = self.connect_to_intake().await?;
            for index in (first..count).step_by(CONNECTIONS as usize) {
                intake.post("plain", &script(index), 202).await?;
            }
            anyhow::Ok(())
        };
        try_join_all((0..CONNECTIONS).map(send_share)).await.map(drop)
    }

    /// Waits until exactly `count` runs have `status`, and none is about to execute. Returns an error if any run has
    /// failed.
    pub(super) async fn wait_until_count(&self, status: &str, count: u32) -> anyhow::Result<()> {
        let deadline = env::deadline(TIMEOUT);
        loop {
            let stats = http::get(self.deployment.host.admin, "/api/v1/stats").await?.json()?;
            let runs = &stats["runs"];
            if runs[status] == count && stats["claimable"]["ready"] == 0 && runs["running"] == 0 {
                return Ok(());
            }
            let is_hopeless = runs["failed"] != 0 || env::has_passed(deadline);
            ensure!(!is_hopeless, "expected {count} runs {status}, found {runs}\n{}", self.deployment.host.log_tail());
            env::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Intake {
    /// Sends a webhook, and repeats it while the host is busy.
    pub(super) async fn send(&mut self, route: &str, body: &Value) -> anyhow::Result<HttpResponse> {
        loop {
            let response = self.0.call("POST", &format!("/in/{TENANT}/{route}"), body).await?;
            if !matches!(response.status.as_u16(), 429 | 503) {
                return Ok(response);
            }
            env::sleep(POLL_INTERVAL).await;
        }
    }

    /// Like [`Self::send`], but fails on any other status than `expected`.
    pub(super) async fn post(&mut self, route: &str, body: &Value, expected: u16) -> anyhow::Result<()> {
        let response = self.send(route, body).await?;
        ensure!(response.status == expected, "`{route}` responded with {}: {:?}", response.status, response.body);
        Ok(())
    }
}

impl Client<'_> {
    /// Starts a run through the API, and returns its ID.
    pub(super) async fn start(&mut self, ops: Value) -> anyhow::Result<String> {
        let start = json!({"pack": self.pack, "flow": "child", "input": {"ops": ops}});
        let run = self.admin.call("POST", &format!("/api/v1/runs?tenant={TENANT}"), &start).await?.json()?;
        Ok(run["id"].as_str().with_context(|| format!("no run was started: {run}"))?.to_owned())
    }

    /// Waits for the result of a run, which must succeed.
    pub(super) async fn result(&mut self, run: &str) -> anyhow::Result<Value> {
        let (path, deadline) = (format!("/api/v1/runs/{run}?wait_ms=10000"), env::deadline(TIMEOUT));
        loop {
            let mut shown = self.admin.call("GET", &path, &Value::Null).await?.json()?;
            if shown["status"] == "succeeded" {
                return Ok(shown["result"].take());
            }
            let is_hopeless = !shown["error"].is_null() || env::has_passed(deadline);
            ensure!(!is_hopeless, "{run} is {}: {}", shown["status"], shown["error"]);
        }
    }
}
