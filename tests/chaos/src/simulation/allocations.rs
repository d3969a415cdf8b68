//! Checks how many allocations a webhook and a step cost in the whole host, and their total size. The host runs in the
//! simulation, on one thread and in simulated time.
//!
//! The workload is that of the benchmark's `no-steps` and `five-steps`. Nothing takes time on the simulated machine, so
//! the same requests share a commit in every run of the test, whatever the load on the real one.

use std::fs::DirBuilder;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use forebay_builder::testing;
use forebay_platform::env;
use forebay_server::{App, Config, LaunchOptions, Sources, telemetry};
use forebay_testkit::deployment::LOOPBACK_ALLOWED;
use forebay_testkit::http::{Connection, get};
use forebay_testkit::receiver::{Receiver, Reply};
use futures_util::future::try_join_all;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::Full;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::allocator::{self, Allocated};
use super::machine::{Machine, Process};
use super::scenario::Scenario;
use super::trace::Trace;
use super::{libc, script};

/// A flow that runs alone pays for whole transactions. In a burst, it shares them with the others.
const BUDGETS: [Budget; 2] = [
    Budget {
        flows: 1,
        webhook: Allocated { count: 671, bytes: 240_100 },
        step: Allocated { count: 318, bytes: 139_600 },
        // A read of SQLite allocates whenever it has to wait for its thread, which depends on the real machine.
        margin_percent: 15,
    },
    Budget {
        flows: 32,
        webhook: Allocated { count: 283, bytes: 137_200 },
        step: Allocated { count: 222, bytes: 116_600 },
        margin_percent: 5,
    },
];
const REMEDY: &str = "If a figure has risen, look for a new statement, clone or boxed future on the path of every \
    webhook or step: `heaptrack` on this test's binary, with ALLOCATIONS_DIR set to an empty directory, shows who \
    allocates. If it has fallen, or the cost is justified, put the new figure into `BUDGETS`, and say why in the \
    commit.";

/// The variable that makes the test count in its own process, with the host's files in the given directory.
const DIR_VARIABLE: &str = "ALLOCATIONS_DIR";
const PACK: &str = "steps";
const PUSH: &str = include_str!("../../../data/cases/github/push.json");
const RESPONSE_BYTES: usize = 1_024;
const STEPS: u64 = 5;
/// The cheapest round counts. The others fill caches, open connections or meet a periodic task.
const ROUNDS: usize = 6;
/// Simulated time within which the flows of a round have ended.
const ROUND_TIME: Duration = Duration::from_millis(50);

/// What each of `flows` flows allocates if they start at once.
struct Budget {
    flows: u64,
    /// From the request until the end of a flow that makes no step.
    webhook: Allocated,
    /// What each step adds to that.
    step: Allocated,
    /// How far a figure may be from these. A gain must be recorded too, or it could be lost again unnoticed.
    margin_percent: u64,
}

#[test]
fn webhook_and_step_stay_within_their_budgets() -> anyhow::Result<()> {
    if let Some(dir) = std::env::var_os(DIR_VARIABLE) {
        script::run_on_paused_clock(0, async move || {
            let result = check_budgets(dir.as_ref()).await.inspect_err(|error| eprintln!("{error:#}"));
            // Exit handlers would destroy RocksDB's statics under its threads.
            libc::_exit(result.is_err().into())
        });
    }
    testing::pack(PACK);
    let dir = tempfile::tempdir()?;
    // A process can run only one simulation.
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--exact", "simulation::allocations::webhook_and_step_stay_within_their_budgets", "--nocapture"]);
    let output = command.env(DIR_VARIABLE, dir.path()).output()?;
    let report = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{report}");
    println!("{report}");
    Ok(())
}

async fn check_budgets(dir: &Path) -> anyhow::Result<()> {
    Machine::install(&Scenario::instant(), Trace::new(None), &mut StdRng::seed_from_u64(0));
    let body = format!(r#"{{"token":"next"{:RESPONSE_BYTES$}}}"#, "").into();
    let reply = Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body };
    let api = Receiver::start(move |_| reply.clone()).await?;
    let mut client = start_host(dir, api.address).await?;
    let mut is_within_budgets = true;
    for Budget { flows, webhook: webhook_budget, step: step_budget, margin_percent } in BUDGETS {
        let webhook = client.cost_of_flow(flows, 0).await?;
        let whole = client.cost_of_flow(flows, STEPS).await?;
        let step =
            Allocated { count: (whole.count - webhook.count) / STEPS, bytes: (whole.bytes - webhook.bytes) / STEPS };
        for (name, actual, budget) in [("webhook", webhook, webhook_budget), ("step", step, step_budget)] {
            eprintln!("With {flows} at once, a {name} has {actual:?}. Its budget is {budget:?} ± {margin_percent}%.");
            is_within_budgets &= is_near(actual.count, budget.count, margin_percent);
            is_within_budgets &= is_near(actual.bytes, budget.bytes, margin_percent);
        }
    }
    ensure!(is_within_budgets, "A figure is outside its budget. {REMEDY}");
    Ok(())
}

fn is_near(actual: u64, budget: u64, margin_percent: u64) -> bool {
    actual.abs_diff(budget) * 100 <= budget * margin_percent
}

/// Starts a host with default settings, and waits until it is ready.
async fn start_host(dir: &Path, api: SocketAddr) -> anyhow::Result<Client> {
    let file = dir.join("forebay.toml");
    let destination = format!("[destinations.api]\nurl = 'http://{api}/api'");
    std::fs::write(&file, format!("log.level = 'warn'\n{LOOPBACK_ALLOWED}{destination}"))?;
    let config = Config::load(&Sources { file: Some(&file), ..Sources::default() })?;
    // The log's subscriber formats the fields of spans, even if no line is ever written.
    telemetry::init_logging(&config.log);
    let data = dir.join("data");
    DirBuilder::new().mode(0o700).create(&data)?;
    symlink(testing::shared_cache(), data.join("cache"))?;
    let launch = LaunchOptions { data, secrets: None, packs: vec![testing::pack_path(PACK)] };
    let client = Client { intake: config.intake.listen, admin: config.admin.listen, sent: 0 };
    let (sender, started) = tokio::sync::oneshot::channel();
    Process::start(async move {
        let running = App::start(config, launch).await.expect("the host did not start");
        let _ = sender.send(());
        running.serve_until(std::future::pending::<()>()).await;
    });
    started.await?;
    while !get(client.admin, "/readyz").await?.status.is_success() {
        env::sleep(ROUND_TIME).await;
    }
    Ok(client)
}

struct Client {
    intake: SocketAddr,
    admin: SocketAddr,
    sent: u64,
}

impl Client {
    /// Returns what the host allocates for each of `flows` flows that start at once.
    async fn cost_of_flow(&mut self, flows: u64, steps: u64) -> anyhow::Result<Allocated> {
        let mut connections = try_join_all((0..flows).map(|_| Connection::open(self.intake))).await?;
        let mut least = Allocated { count: u64::MAX, bytes: u64::MAX };
        for _ in 0..ROUNDS {
            allocator::take();
            let pushes =
                connections.iter_mut().zip(self.sent..).map(|(connection, number)| push(connection, number, steps));
            try_join_all(pushes).await?;
            env::sleep(ROUND_TIME).await;
            let Allocated { count, bytes } = allocator::take();
            least = Allocated { count: least.count.min(count / flows), bytes: least.bytes.min(bytes / flows) };
            self.sent += flows;
            let stats = get(self.admin, "/api/v1/stats").await?.json()?;
            ensure!(stats["runs"]["succeeded"] == self.sent, "not all of {} flows have succeeded: {stats}", self.sent);
        }
        Ok(least)
    }
}

/// Starts a flow with an ordering key of its own.
async fn push(connection: &mut Connection, number: u64, steps: u64) -> anyhow::Result<()> {
    let id = format!("push-{number:04}");
    let body = format!(r#"{{"id":"{id}","key":"{id}","steps":{steps},{}"#, &PUSH[1..]);
    let request = Request::post(format!("/in/default/{PACK}"))
        .header("host", "localhost")
        .header("content-type", "application/json")
        .header("idempotency-key", &id);
    let response = connection.send(request.body(Full::from(body))?).await?;
    ensure!(response.status.is_success(), "a push got {}: {:?}", response.status, response.body);
    Ok(())
}
