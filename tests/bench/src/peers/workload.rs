//! The workload of `forebay-bench peers`, which `scale-out` and `waiting` use too: the *pushes* (requests that each
//! start one flow), and the API that the flows' steps call. That API is the Node.js program `tests/bench/peers/api.js`.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use forebay_platform::env::{self, Env};
use forebay_testkit::http::{Connection, get, post};
use forebay_testkit::process::free_address;
use futures_util::future::try_join_all;
use http::{Request, StatusCode};
use http_body_util::Full;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::process::{Child, Command};

const PUSH: &str = include_str!("../../../data/cases/github/push.json");
const CONNECTIONS: u64 = 64;
const PACED_CONNECTIONS: u64 = 16;
const LOG_TAIL_LINES: usize = 20;
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Time between two questions to a server that the benchmark is waiting for.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the directory with the Node.js programs and their packages.
pub(super) fn scripts_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("peers")
}

/// Returns a command that runs one of the Node.js programs.
pub(crate) fn node(script: &str) -> Command {
    let mut command = Command::new("node");
    command.arg(scripts_dir().join(script)).env("NODE_ENV", "production");
    command
}

/// Returns the time on the clock of the API's timestamps.
pub(super) fn now() -> Duration {
    clock_gettime(ClockId::Monotonic).try_into().expect("monotonic time is not negative")
}

/// A server process other than a host, killed on drop.
pub(super) struct Server {
    child: Child,
    log: tempfile::NamedTempFile,
}

impl Server {
    /// Starts `command`, and waits until a request for `path` at `address` succeeds.
    pub(super) async fn start(command: &mut Command, address: SocketAddr, path: &str) -> anyhow::Result<Self> {
        let program = command.as_std().get_program().display().to_string();
        let log = tempfile::NamedTempFile::new()?;
        let output = log.reopen()?;
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).kill_on_drop(true);
        let mut server = Self { child: command.spawn().with_context(|| format!("starting {program}"))?, log };
        let deadline = env::deadline(START_TIMEOUT);
        while !get(address, path).await.is_ok_and(|response| response.status.is_success()) {
            if server.child.try_wait()?.is_some() || env::has_passed(deadline) {
                bail!("{program} did not start:\n{}", server.log_tail());
            }
            env::sleep(POLL_INTERVAL).await;
        }
        Ok(server)
    }

    pub(super) fn log_tail(&self) -> String {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }

    pub(super) fn pid(&self) -> anyhow::Result<u32> {
        self.child.id().context("the server has exited")
    }

    pub(super) async fn kill(mut self) -> anyhow::Result<()> {
        Ok(self.child.kill().await?)
    }
}

/// The API that steps call.
pub(crate) struct Api {
    pub(crate) address: SocketAddr,
    _server: Server,
}

/// How the API answers. At first, it answers at once with 1 KB.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Behavior {
    /// The mean time for serving a request. It varies by a quarter either way.
    pub(super) delay_ms: u32,
    pub(super) body: Body,
    /// `None` if the API serves any number of requests at once.
    pub(super) capacity: Option<Capacity>,
}

impl Behavior {
    pub(crate) const fn with_delay(delay_ms: u32) -> Self {
        Self { delay_ms, body: Body::Status, capacity: None }
    }
}

/// The JSON in the API's responses.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Body {
    /// A commit status of 1 KB.
    Status,
    /// Three real events from GitHub, which have 49 KB together.
    Events,
    /// A list of this many small objects.
    List(u32),
}

/// The number of requests that the API serves at once, and what it does with further ones.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Capacity {
    /// It answers them with `503`.
    RefusesBeyond(u32),
    QueuesBeyond(u32),
}

/// What the API has seen.
#[derive(Debug, Deserialize)]
pub(crate) struct Progress {
    /// Flows whose steps have all arrived, in order and with the right data. Slow flows do not count.
    pub(super) completed: u64,
    /// The [`now`] at which the last of them did.
    completed_at_ns: u64,
    /// Steps that arrived again.
    pub(super) repeated: u64,
    /// Requests that were answered with `503`.
    pub(super) refused: u64,
    /// Steps that arrived while another flow with the same key was between its first and last step.
    pub(super) overlapping: u64,
    /// Requests of slow flows that are not answered yet.
    pub(crate) slow_requests: u64,
    error: Option<String>,
}

impl Api {
    pub(crate) async fn start() -> anyhow::Result<Self> {
        let address = free_address()?;
        let server = Server::start(node("api.js").arg(address.port().to_string()), address, "/progress").await?;
        Ok(Self { address, _server: server })
    }

    /// Fails if any step had the wrong data.
    pub(crate) async fn progress(&self) -> anyhow::Result<Progress> {
        let progress: Progress = serde_json::from_slice(&get(self.address, "/progress").await?.body)?;
        if let Some(error) = &progress.error {
            bail!("the API rejected a step: {error}");
        }
        Ok(progress)
    }

    pub(crate) async fn set_behavior(&self, behavior: &Behavior) -> anyhow::Result<()> {
        let response = post(self.address, "/behavior", &serde_json::to_value(behavior)?).await?;
        ensure!(response.status.is_success(), "the API did not change its behavior: {:?}", response.body);
        Ok(())
    }

    /// Returns, by the ID of each flow, the [`now`] of the latest response since the behavior was set.
    pub(super) async fn answer_times(&self) -> anyhow::Result<HashMap<String, Duration>> {
        let times: HashMap<String, u64> = serde_json::from_slice(&get(self.address, "/answer-times").await?.body)?;
        Ok(times.into_iter().map(|(id, nanoseconds)| (id, Duration::from_nanos(nanoseconds))).collect())
    }

    /// Waits until `flows` flows have completed in total. Returns the [`now`] at which the last step arrived.
    pub(super) async fn wait_for(&self, flows: u64) -> anyhow::Result<Duration> {
        loop {
            env::sleep(POLL_INTERVAL).await;
            let progress = self.progress().await?;
            if progress.completed >= flows {
                return Ok(Duration::from_nanos(progress.completed_at_ns));
            }
        }
    }

    /// Starts one flow on an open connection, and returns the time until its last step arrives.
    pub(crate) async fn time_flow(&self, pushes: &Pushes, intake: &Intake, env: &Env) -> anyhow::Result<Duration> {
        let completed = self.progress().await?.completed;
        let mut connection = Connection::open(intake.address).await?;
        // A random pause keeps the flows out of step with a system that polls.
        let [random, ..] = env.id_entropy();
        env::sleep(POLL_INTERVAL + POLL_INTERVAL * u32::from(random) / 128).await;
        let start = now();
        pushes.send_one(pushes.next_number(), &mut connection, intake).await?;
        Ok(self.wait_for(completed + 1).await?.saturating_sub(start))
    }
}

/// Where a system accepts pushes.
#[derive(Debug, Clone)]
pub(crate) struct Intake {
    pub(crate) address: SocketAddr,
    /// The request path, in which `{key}` stands for the ordering key, and `{tenant}` for the tenant.
    pub(crate) path: String,
}

/// A series of pushes, each with its own ID.
pub(crate) struct Pushes {
    /// The prefix of the IDs and keys. If it is `slow`, the API takes 10 s to answer.
    name: &'static str,
    steps: u32,
    keys: u64,
    /// Number of tenants that take turns.
    pub(crate) tenants: u64,
    /// Whether a flow starts all of its steps at once.
    pub(super) is_parallel: bool,
    /// Whether a flow writes a record before its steps. The peers have no records.
    pub(crate) writes_record: bool,
    /// The least time from one push to the next.
    pub(super) interval: Duration,
    sent: AtomicU64,
}

/// Returns the name of a tenant of the workload.
pub(crate) fn tenant_name(number: u64) -> String {
    format!("tenant-{number}")
}

impl Pushes {
    pub(crate) fn new(name: &'static str, steps: u32, keys: u64) -> Self {
        Self {
            name,
            steps,
            keys,
            tenants: 1,
            is_parallel: false,
            writes_record: false,
            interval: Duration::ZERO,
            sent: AtomicU64::new(0),
        }
    }

    /// Sends `count` pushes over many connections, each with one request in flight. Returns their IDs, each with the
    /// [`now`] at which it was sent.
    pub(crate) async fn send(&self, count: u64, intakes: &[Intake]) -> anyhow::Result<Vec<(String, Duration)>> {
        let first = self.sent.load(Ordering::Relaxed);
        let start = now();
        let send_on_connection = async |intake: &Intake| {
            let mut connection = Connection::open(intake.address).await?;
            let mut sent = Vec::new();
            while self.sent.load(Ordering::Relaxed) < first + count {
                let number = self.next_number();
                if let Some(pause) = (start + self.interval * u32::try_from(number - first)?).checked_sub(now()) {
                    env::sleep(pause).await;
                }
                sent.push((self.id(number), now()));
                self.send_one(number, &mut connection, intake).await?;
            }
            anyhow::Ok(sent)
        };
        // A server may close a connection that waits for seconds.
        let count_max = if self.interval.is_zero() { CONNECTIONS } else { PACED_CONNECTIONS };
        let connections = intakes.iter().cycle().take(usize::try_from(count_max.min(count))?);
        Ok(try_join_all(connections.map(send_on_connection)).await?.concat())
    }

    /// Keeps `flows` in flight at each intake: as one makes its last step, another starts, until `duration` has passed.
    /// Returns the number of all pushes so far.
    pub(crate) async fn keep_in_flight(
        &self,
        flows: u16,
        intakes: &[Intake],
        api: &Api,
        duration: Duration,
    ) -> anyhow::Result<u64> {
        let end = now() + duration;
        let run_one_by_one = async |intake: &Intake| {
            let mut api_connection = Connection::open(api.address).await?;
            let mut connection = Connection::open(intake.address).await?;
            loop {
                let number = self.next_number();
                self.send_one(number, &mut connection, intake).await?;
                let completion = Request::get(format!("/completions/{}", self.id(number))).header("host", "localhost");
                api_connection.send(completion.body(Full::default())?).await?;
                if now() >= end {
                    return anyhow::Ok(());
                }
            }
        };
        try_join_all(intakes.iter().cycle().take(usize::from(flows) * intakes.len()).map(run_one_by_one)).await?;
        Ok(self.sent.load(Ordering::Relaxed))
    }

    fn next_number(&self) -> u64 {
        self.sent.fetch_add(1, Ordering::Relaxed)
    }

    fn id(&self, number: u64) -> String {
        format!("{}-{number}", self.name)
    }

    /// Sends a push, and repeats it for as long as the system asks for that.
    async fn send_one(&self, number: u64, connection: &mut Connection, intake: &Intake) -> anyhow::Result<()> {
        let id = self.id(number);
        let key = format!("{}-{}", self.name, number % self.keys);
        let path = intake.path.replace("{key}", &key).replace("{tenant}", &tenant_name(number % self.tenants));
        let parallel = if self.is_parallel { r#""parallel":true,"# } else { "" };
        let record = if self.writes_record { r#""record":true,"# } else { "" };
        loop {
            let body =
                format!(r#"{{"id":"{id}","key":"{key}","steps":{},{parallel}{record}{}"#, self.steps, &PUSH[1..]);
            let request = Request::post(&path)
                .header("host", "localhost")
                .header("content-type", "application/json")
                .header("idempotency-key", &id);
            let response = connection.send(request.body(Full::from(body))?).await?;
            if !matches!(response.status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
                ensure!(response.status.is_success(), "a push got {}: {:?}", response.status, response.body);
                return Ok(());
            }
            env::sleep(POLL_INTERVAL).await;
        }
    }
}
