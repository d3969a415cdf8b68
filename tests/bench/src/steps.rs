//! `forebay-bench steps`: the cost of a step relative to a delivered event, and the memory of waiting flows.
//!
//! Both workloads use the same pack, host and receiver. A step is charged its share of its flow's intake and final run.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use forebay_platform::env::{self, Env};
use forebay_testkit::deployment::{Deployment, LOOPBACK_ALLOWED, NAMESPACE, destination};
use forebay_testkit::github::Delivery;
use forebay_testkit::http::{self, Connection};
use forebay_testkit::process::HostCommand;
use forebay_testkit::receiver::{Receiver, Reply};
use futures_util::future::try_join_all;
use serde::Serialize;
use serde_json::{Value, json};

use super::report::{Machine, memory_mib};

const CONNECTIONS: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time without progress after which the run fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Path of the scripted example pack
    #[arg(long, value_name = "FILE")]
    pack: PathBuf,
    /// Number of flows with steps
    #[arg(long, value_name = "N", default_value_t = 4_000, value_parser = clap::value_parser!(u64).range(1..))]
    flows: u64,
    /// Sequential steps per flow
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=20))]
    steps: u64,
    /// Number of flows that are left waiting
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    waiting: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct Report {
    machine: Machine,
    delivered_events_per_second: f64,
    steps_per_second: f64,
    /// Time per step, divided by the time per delivered event.
    step_cost: f64,
    waiting_flows: u64,
    resident_before_mib: u64,
    resident_waiting_mib: u64,
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let receiver = Receiver::start(|_| Reply::OK).await?;
    // The pack's other destination, `sink`, is not configured, so steps to it wait.
    let settings = format!("{LOOPBACK_ALLOWED}{}", destination("api", receiver.address, "in_flight_messages = 256"));
    let deployment = Deployment::new(std::env::current_exe()?.with_file_name("forebay"), vec![args.pack], &settings)?;
    let (command, host) = (&deployment.host, deployment.host.start(env).await?);
    let requests = args.flows * args.steps;

    let start = env.clock.monotonic();
    send(command, "event", requests, &json!([{"emit": "api"}])).await?;
    wait_for(command, "/messages/published", requests, env).await?;
    let delivered = env.clock.monotonic();
    let ops = (0..args.steps).map(|_| json!({"call": {"method": "POST", "body": "[]"}})).collect();
    send(command, "flow", args.flows, &ops).await?;
    wait_for(command, "/work_items/done", requests + args.flows, env).await?;
    let (event_time, step_time) = (delivered - start, env.clock.monotonic() - delivered);

    let resident_before_mib = memory_mib(&host, "VmRSS")?;
    send(command, "waiting", args.waiting, &json!([{"call": {"to": "sink"}}])).await?;
    wait_for(command, "/work_items/waiting", args.waiting, env).await?;
    let report = Report {
        machine: Machine::detect(),
        delivered_events_per_second: requests as f64 / event_time.as_secs_f64(),
        steps_per_second: requests as f64 / step_time.as_secs_f64(),
        step_cost: step_time.div_duration_f64(event_time),
        waiting_flows: args.waiting,
        resident_before_mib,
        resident_waiting_mib: memory_mib(&host, "VmRSS")?,
    };
    if args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print(&report);
    }
    host.kill().await
}

/// Sends `count` events that perform `ops`, each with its own source key.
async fn send(host: &HostCommand, name: &str, count: u64, ops: &Value) -> anyhow::Result<()> {
    eprintln!("sending {count} events ({name})");
    let (authority, path) = (host.intake.to_string(), format!("/in/{NAMESPACE}/ordered"));
    let sender = async |first: u64| {
        let mut connection = Connection::open(host.intake).await?;
        for number in (first..count).step_by(CONNECTIONS) {
            let key = format!("{name}-{number}");
            let delivery = Delivery::signed(b"unused", &key, name, json!({"key": key, "ops": ops}).to_string());
            let response = connection.send(delivery.request(&authority, &path)?).await?;
            ensure!(response.status.is_success(), "intake responded with {}", response.status);
        }
        Ok(())
    };
    try_join_all((0..CONNECTIONS as u64).map(sender)).await.map(drop)
}

/// Waits until the statistic at the JSON pointer `counter` reaches `expected`.
async fn wait_for(host: &HostCommand, counter: &str, expected: u64, env: &Env) -> anyhow::Result<()> {
    let (mut previous, mut changed_at) = (Value::Null, env.clock.monotonic());
    loop {
        let stats = http::get(host.admin, "/api/v1/stats").await?.json()?;
        if stats.pointer(counter).and_then(Value::as_u64).context("unknown statistic")? >= expected {
            return Ok(());
        }
        if stats != previous {
            (previous, changed_at) = (stats, env.clock.monotonic());
        }
        ensure!(env.clock.monotonic() - changed_at < STALL_TIMEOUT, "no progress: {previous}\n{}", host.log_tail());
        env::sleep(POLL_INTERVAL).await;
    }
}

fn print(report: &Report) {
    let Report { step_cost, waiting_flows, resident_before_mib, resident_waiting_mib, .. } = report;
    println!("durable steps");
    println!("  on       {}", report.machine.describe());
    println!("  events   {:>8.0}/s   (each delivers one message)", report.delivered_events_per_second);
    println!("  steps    {:>8.0}/s   (each costs {step_cost:.2} delivered events)", report.steps_per_second);
    println!(
        "  waiting  {waiting_flows:>8}     (resident memory from {resident_before_mib} to {resident_waiting_mib} MiB)"
    );
}
