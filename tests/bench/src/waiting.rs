//! `forebay-bench waiting`: what thousands of runs that await a slow API cost the host and another tenant.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use clap::{Args, value_parser};
use forebay_platform::env::{self, Env};
use forebay_testkit::deployment::{Deployment, LOOPBACK_ALLOWED};
use forebay_testkit::http;
use forebay_testkit::process::{HostCommand, HostProcess};
use serde::Serialize;
use serde_json::Value;

use super::peers::{Api, Intake, KEYS, POLL_INTERVAL, Pushes, api_settings, host_binary};
use super::report::{Machine, median, memory_mib, peak_memory_mib};

const QUIET_STEPS: u32 = 5;
const WARM_UP_FLOWS: usize = 10;
/// Time allowed for the slow runs to start, and for a flow of the quiet tenant.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
#[command(
    after_help = "One tenant's runs each await an API that takes 10 s. Another tenant runs one five-step flow at \
                        a time, before they start and while they wait."
)]
pub(super) struct Arguments {
    /// Path of the `steps` or `ts-steps` test pack
    #[arg(long, value_name = "FILE")]
    pack: PathBuf,
    /// The host to measure [default: the `forebay` beside this program]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Number of runs that await the slow API
    #[arg(long, value_name = "N", default_value_t = 5_000, value_parser = value_parser!(u64).range(1..))]
    runs: u64,
    /// Raise the host's limits so that this many requests can be in flight. Otherwise most runs wait for their turn
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(256..=32_768))]
    in_flight: Option<u16>,
    /// Duration of each of the two phases in seconds
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct Report {
    machine: Machine,
    runs: u64,
    alone: Phase,
    shared: Phase,
    peak_memory_mib: u64,
}

/// The counts are medians of samples that are taken between the quiet tenant's flows.
#[derive(Debug, Serialize)]
struct Phase {
    /// The quiet tenant's time from a push to its last step.
    p50_ms: f64,
    max_ms: f64,
    busy_executors: f64,
    /// Requests that the slow API holds.
    slow_requests: f64,
    /// Resident memory at the end of the phase.
    memory_mib: u64,
    /// Runs by state at the end of the phase.
    states: Value,
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let api = Api::start().await?;
    let deployment = Deployment::new(host_binary(args.binary.as_deref())?, vec![args.pack], "")?;
    let (host_limit, lane_limit) = match args.in_flight.map(u32::from) {
        Some(limit) => (format!("in_flight_max = {}\n", 2 * limit), format!("in_flight_messages = {limit}\n")),
        None => Default::default(),
    };
    let settings = format!("{LOOPBACK_ALLOWED}{host_limit}{}{lane_limit}", api_settings(&api));
    std::fs::write(&deployment.host.config, format!("tenants = [\"quiet\", \"slow\"]\n{settings}"))?;
    let process = deployment.host.start(env).await?;
    let intake = |tenant: &str| Intake { address: deployment.host.intake, path: format!("/in/{tenant}/steps") };
    let quiet = QuietTenant {
        host: &deployment.host,
        process: &process,
        api: &api,
        intake: intake("quiet"),
        pushes: Pushes::new("quiet", QUIET_STEPS, KEYS),
        env,
    };
    let duration = Duration::from_secs(args.seconds);

    for _ in 0..WARM_UP_FLOWS {
        quiet.time_flow().await?;
    }
    let alone = quiet.measure(duration).await?;
    eprintln!("starting {} runs", args.runs);
    let start_runs = async {
        // Each run has its own key, so that none waits behind another.
        Pushes::new("slow", 1, args.runs).send(args.runs, &[intake("slow")]).await?;
        while run_states(&deployment.host).await?["queued"] != 0 {
            env::sleep(POLL_INTERVAL).await;
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(TIMEOUT, start_runs).await.context("the runs did not all start")??;
    let shared = quiet.measure(duration).await?;

    let peak_memory_mib = peak_memory_mib(&process)?;
    let report = Report { machine: Machine::detect(), runs: args.runs, alone, shared, peak_memory_mib };
    if args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print(&report);
    }
    process.kill().await
}

struct QuietTenant<'a> {
    host: &'a HostCommand,
    process: &'a HostProcess,
    api: &'a Api,
    intake: Intake,
    pushes: Pushes,
    env: &'a Env,
}

impl QuietTenant<'_> {
    async fn time_flow(&self) -> anyhow::Result<Duration> {
        let flow = self.api.time_flow(&self.pushes, &self.intake, self.env);
        tokio::time::timeout(TIMEOUT, flow).await.context("a flow of the quiet tenant did not finish")?
    }

    async fn measure(&self, duration: Duration) -> anyhow::Result<Phase> {
        let mut times_ms = Vec::new();
        let mut executors = Vec::new();
        let mut requests = Vec::new();
        let deadline = env::deadline(duration);
        while !env::has_passed(deadline) {
            times_ms.push(self.time_flow().await?.as_secs_f64() * 1_000.0);
            // Lets the flow finish, so that its executor is not counted.
            env::sleep(POLL_INTERVAL).await;
            executors.push(busy_executors(self.host).await?);
            requests.push(self.api.progress().await?.slow_requests as f64);
        }
        Ok(Phase {
            max_ms: times_ms.iter().copied().fold(0.0, f64::max),
            p50_ms: median(times_ms),
            busy_executors: median(executors),
            slow_requests: median(requests),
            memory_mib: memory_mib(self.process, "VmRSS")?,
            states: run_states(self.host).await?,
        })
    }
}

async fn run_states(host: &HostCommand) -> anyhow::Result<Value> {
    Ok(http::get(host.admin, "/api/v1/stats").await?.json()?["runs"].take())
}

async fn busy_executors(host: &HostCommand) -> anyhow::Result<f64> {
    let metrics = String::from_utf8(http::get(host.admin, "/metrics").await?.body.into())?;
    let value = metrics.lines().find_map(|line| line.strip_prefix("forebay_processing_rows{")?.rsplit(' ').next());
    Ok(value.context("the host does not report `forebay_processing_rows`")?.parse()?)
}

fn print(report: &Report) {
    println!("waiting: {} runs await an API that takes 10 s", report.runs);
    println!("  on      {}", report.machine.describe());
    for (label, phase) in [("alone", &report.alone), ("shared", &report.shared)] {
        let Phase { p50_ms, max_ms, busy_executors, slow_requests, memory_mib, states } = phase;
        println!("  {label:<6}  other tenant's five steps: p50 {p50_ms:.1} ms, max {max_ms:.1} ms");
        println!(
            "          {memory_mib} MiB, {busy_executors} busy executors, {slow_requests} slow requests in flight"
        );
        println!("          runs {states}");
    }
    let ratio = report.shared.p50_ms / report.alone.p50_ms;
    println!("  ratio   {ratio:.2} (p50), peak memory {} MiB", report.peak_memory_mib);
}
