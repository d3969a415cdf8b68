//! `forebay-bench slow-clients`: latency of signed webhooks while thousands of connections stall.
//!
//! All clients share one address, as they do behind a proxy. Hostile ones reconnect as soon as they are disconnected.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use forebay_platform::env::{self, Env};
use forebay_testkit::deployment::{Deployment, GITHUB_SECRET, TENANT};
use forebay_testkit::github::Webhook;
use forebay_testkit::http::Connection;
use forebay_testkit::process::HostProcess;
use http::StatusCode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::LoadArguments;
use super::load::{self, Load};
use super::report::{IntakeStats, Machine, peak_memory_mib};

/// Time over which the hostile clients arrive. Equals the body timeout, so they then reconnect at a steady rate.
const RAMP: Duration = Duration::from_secs(10);
/// Time between the bytes of a trickling client.
const TRICKLE_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    load_args: LoadArguments,
    /// Number of hostile connections
    #[arg(long, value_name = "N", default_value_t = 5_000)]
    hostile: u32,
    /// The host's `intake.requests_max`; a value below a 32nd of --hostile forces constant eviction
    #[arg(long, value_name = "N")]
    requests_max: Option<u32>,
}

#[derive(Debug, Serialize)]
struct Report {
    machine: Machine,
    hostile: u32,
    hostile_connects: usize,
    alone: Phase,
    attacked: Phase,
    keep_alive_p99_ratio: f64,
    new_connection_p99_ratio: f64,
}

#[derive(Debug, Serialize)]
struct Phase {
    keep_alive: IntakeStats,
    #[serde(skip)]
    keep_alive_p99_ms: f64,
    new_connection_p99_ms: f64,
    /// Signed webhooks of either kind that did not get a `202`.
    failed: u64,
    peak_memory_mib: u64,
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let Arguments { load_args, hostile, requests_max } = args;
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let limit = requests_max.map(|limit| format!("intake.requests_max = {limit}")).unwrap_or_default();
    let settings = format!("inbound.workers_per_pack = 0\n{limit}\n");
    let binary = std::env::current_exe()?.with_file_name("forebay");
    let deployment = Deployment::new(binary, vec![load_args.pack.clone()], &settings)?;
    let host = deployment.host.start(env).await?;
    let load = Load {
        address: deployment.host.intake,
        paths: vec![format!("/in/{TENANT}/github")],
        requests_max: None,
        connections: usize::from(load_args.connections),
        duration: load_args.duration(),
        deliveries: Arc::new(load::pushes(GITHUB_SECRET.as_bytes())),
    };
    load::send_each(&load).await?;
    let alone = measure(&load, &host, env).await?;

    let connects = Arc::new(AtomicUsize::new(0));
    let start = |(number, attack)| {
        env::spawn("hostile", repeat(attack, load.address, RAMP * number / hostile, connects.clone()))
    };
    let clients: Vec<_> = (0..hostile).zip(attacks(&load.paths[0]).into_iter().cycle()).map(start).collect();
    env::sleep(RAMP).await;
    let attacked = measure(&load, &host, env).await?;
    for client in clients {
        client.abort();
        client.await.unwrap_or(Ok(())).context("a hostile client failed to connect; check `ulimit -n`")?;
    }
    host.kill().await?;

    let report = Report {
        machine: Machine::detect(),
        hostile,
        hostile_connects: connects.load(Ordering::Relaxed),
        keep_alive_p99_ratio: attacked.keep_alive_p99_ms / alone.keep_alive_p99_ms,
        new_connection_p99_ratio: attacked.new_connection_p99_ms / alone.new_connection_p99_ms,
        alone,
        attacked,
    };
    if load_args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print(&report);
    }
    Ok(())
}

/// Bytes that a hostile client sends on connecting, and then once per [`TRICKLE_INTERVAL`].
#[derive(Clone)]
struct Attack {
    opening: Arc<str>,
    trickle: &'static str,
}

/// Returns an attack for each stage of a connection.
fn attacks(path: &str) -> [Attack; 8] {
    let head = format!("POST {path} HTTP/1.1\r\nhost: localhost\r\n");
    [
        (String::new(), ""),
        (format!("{head}x-slow: "), "x"),
        (format!("{head}x-large: {}", "x".repeat(30_000)), ""),
        (format!("{head}content-length: 100\r\nexpect: 100-continue\r\n\r\n"), ""),
        (format!("{head}content-length: 100\r\n\r\nx"), ""),
        (format!("{head}content-length: 20000000\r\n\r\n{}", "x".repeat(100_000)), "x"),
        (format!("{head}transfer-encoding: chunked\r\n\r\n"), "1\r\nx\r\n"),
        (format!("{head}content-length: 2\r\n\r\n{{}}").repeat(8), ""),
    ]
    .map(|(opening, trickle)| Attack { opening: opening.into(), trickle })
}

async fn repeat(
    attack: Attack,
    address: SocketAddr,
    delay: Duration,
    connects: Arc<AtomicUsize>,
) -> std::io::Result<()> {
    env::sleep(delay).await;
    let mut buffer = [0; 1_024];
    loop {
        let mut stream = TcpStream::connect(address).await?;
        connects.fetch_add(1, Ordering::Relaxed);
        let mut is_open = stream.write_all(attack.opening.as_bytes()).await.is_ok();
        while is_open {
            is_open = tokio::select! {
                read = stream.read(&mut buffer) => read.is_ok_and(|bytes| bytes > 0),
                () = env::sleep(TRICKLE_INTERVAL) => stream.write_all(attack.trickle.as_bytes()).await.is_ok(),
            };
        }
    }
}

async fn measure(load: &Load, host: &HostProcess, env: &Env) -> anyhow::Result<Phase> {
    let (outcome, (p99, failed)) = tokio::join!(load::run(load.clone(), env), send_on_new_connections(load, env));
    let outcome = outcome?;
    Ok(Phase {
        keep_alive: IntakeStats::from(&outcome),
        keep_alive_p99_ms: outcome.latency_ms(0.99),
        new_connection_p99_ms: p99.as_secs_f64() * 1_000.0,
        failed: failed + outcome.statuses.values().sum::<u64>() - outcome.accepted(),
        peak_memory_mib: peak_memory_mib(host)?,
    })
}

/// Opens a connection per webhook, as many providers do. Returns the p99 latency and the number of failures.
async fn send_on_new_connections(load: &Load, env: &Env) -> (Duration, u64) {
    let deadline = env.clock.monotonic() + load.duration;
    let (mut latencies, mut failed) = (Vec::new(), 0);
    while env.clock.monotonic() < deadline {
        let start = env.clock.monotonic();
        let delivery = Webhook { id: format!("new-{}", start.as_nanos()), ..load.deliveries[0].clone() };
        let send =
            async { Connection::open(load.address).await?.send(delivery.request("localhost", &load.paths[0])?).await };
        failed += u64::from(!send.await.is_ok_and(|response| response.status == StatusCode::ACCEPTED));
        latencies.push(env.clock.monotonic() - start);
    }
    latencies.sort_unstable();
    (latencies.get(latencies.len() * 99 / 100).copied().unwrap_or_default(), failed)
}

fn print(report: &Report) {
    println!("signed deliveries beside {} hostile clients ({} connects)", report.hostile, report.hostile_connects);
    println!("  on         {}", report.machine.describe());
    for (name, phase) in [("alone", &report.alone), ("attacked", &report.attacked)] {
        println!("  {name:<9}  {}", phase.keep_alive.describe());
        println!(
            "             p99 on new connections {:.1} ms, {} failed, peak memory {} MiB",
            phase.new_connection_p99_ms, phase.failed, phase.peak_memory_mib
        );
    }
    let (keep_alive, new) = (report.keep_alive_p99_ratio, report.new_connection_p99_ratio);
    println!("  p99 ratio  {keep_alive:.2} with keep-alive, {new:.2} on new connections");
}
