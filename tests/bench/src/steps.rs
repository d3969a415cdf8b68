//! `forebay-bench steps`: the cost of a step relative to a delivered event, and the memory of waiting flows.
//!
//! Both workloads use the same pack, host, signed pushes, request body and response.

use std::path::PathBuf;
use std::time::Duration;

use ::http::{HeaderMap, StatusCode};
use anyhow::{Context, ensure};
use clap::Args;
use forebay_platform::env::{self, Env};
use forebay_testkit::deployment::{Deployment, GITHUB_SECRET, LOOPBACK_ALLOWED, TENANT, destination};
use forebay_testkit::github::{Webhook, push_body};
use forebay_testkit::http::{self, Connection};
use forebay_testkit::process::HostCommand;
use forebay_testkit::receiver::{Receiver, Reply};
use futures_util::future::try_join_all;
use serde::Serialize;
use serde_json::Value;

use super::report::{Machine, memory_mib};

const RESPONSE: &str =
    r#"{"id":31415926535,"state":"pending","context":"default","created_at":"2026-05-15T15:20:41Z"}"#;
const CONNECTIONS: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time without progress after which the run fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Path of the `statuses` example pack
    #[arg(long, value_name = "FILE")]
    pack: PathBuf,
    /// Number of flows with steps
    #[arg(long, value_name = "N", default_value_t = 4_000, value_parser = clap::value_parser!(u64).range(1..))]
    flows: u64,
    /// Sequential steps per flow
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=20))]
    steps: u64,
    /// Size of each push
    #[arg(long, value_name = "N", default_value_t = 6_900)]
    body_bytes: usize,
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
    /// Time per step, divided by the time per delivered event. Includes a share of the flow's intake and final run.
    step_cost: f64,
    /// The same, less the time that as many flows take without any step.
    marginal_step_cost: f64,
    waiting_flows: u64,
    resident_before_mib: u64,
    resident_waiting_mib: u64,
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let reply = Reply::Custom { status: StatusCode::CREATED, headers: HeaderMap::new(), body: RESPONSE.into() };
    let receiver = Receiver::start(move |_| reply.clone()).await?;
    let settings = format!("{LOOPBACK_ALLOWED}{}", destination("api", receiver.address, "in_flight_messages = 256"));
    let deployment = Deployment::new(std::env::current_exe()?.with_file_name("forebay"), vec![args.pack], &settings)?;
    let host = deployment.host.start(env).await?;
    let push = String::from_utf8(push_body(0, args.body_bytes))?;
    let mut load = Load { host: &deployment.host, env, push, events: 0, requests: 0 };
    let requests = args.flows * args.steps;

    // Warms up the host. The symmetric order then keeps the database's growth from favouring either side.
    load.time(&args.steps.to_string(), args.flows.div_ceil(10), args.steps).await?;
    let mut event_time = load.time("message", requests / 2, 1).await?;
    let step_time = load.time(&args.steps.to_string(), args.flows, args.steps).await?;
    let empty_time = load.time("0", args.flows, 0).await?;
    event_time += load.time("message", requests.div_ceil(2), 1).await?;

    let resident_before_mib = memory_mib(&host, "VmRSS")?;
    load.send(args.waiting, |number| load.delivery("waiting", number)).await?;
    wait_for(load.host, "/runs/waiting", args.waiting, env).await?;
    let report = Report {
        machine: Machine::detect(),
        delivered_events_per_second: requests as f64 / event_time.as_secs_f64(),
        steps_per_second: requests as f64 / step_time.as_secs_f64(),
        step_cost: step_time.div_duration_f64(event_time),
        marginal_step_cost: step_time.saturating_sub(empty_time).div_duration_f64(event_time),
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

/// Sends pushes, each for its own repository.
struct Load<'a> {
    host: &'a HostCommand,
    env: &'a Env,
    /// The push for repository 0.
    push: String,
    /// Events that have been processed so far.
    events: u64,
    /// Requests that those events have made.
    requests: u64,
}

impl Load<'_> {
    /// Returns the time to process `count` events that make `requests` requests each. Signing them is not included.
    async fn time(&mut self, event_type: &str, count: u64, requests: u64) -> anyhow::Result<Duration> {
        let deliveries: Vec<_> = (0..count).map(|number| self.delivery(event_type, number)).collect();
        self.events += count;
        self.requests += count * requests;
        let start = self.env.clock.monotonic();
        self.send(count, |number| deliveries[number as usize].clone()).await?;
        wait_for(self.host, "/runs/done", self.events, self.env).await?;
        wait_for(self.host, "/messages/published", self.requests, self.env).await?;
        Ok(self.env.clock.monotonic() - start)
    }

    fn delivery(&self, event_type: &str, number: u64) -> Webhook {
        let name = format!("repository-{}", self.events + number);
        Webhook::signed(GITHUB_SECRET.as_bytes(), &name, event_type, self.push.replace("repository-0", &name))
    }

    async fn send(&self, count: u64, delivery: impl Fn(u64) -> Webhook) -> anyhow::Result<()> {
        eprintln!("sending {count} events");
        let (authority, path) = (self.host.intake.to_string(), format!("/in/{TENANT}/statuses"));
        let sender = async |first: u64| {
            let mut connection = Connection::open(self.host.intake).await?;
            for number in (first..count).step_by(CONNECTIONS) {
                let response = connection.send(delivery(number).request(&authority, &path)?).await?;
                ensure!(response.status.is_success(), "intake responded with {}", response.status);
            }
            Ok(())
        };
        try_join_all((0..CONNECTIONS as u64).map(sender)).await.map(drop)
    }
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
        "                        ({:.2} without its share of intake and the final run)",
        report.marginal_step_cost
    );
    println!(
        "  waiting  {waiting_flows:>8}     (resident memory from {resident_before_mib} to {resident_waiting_mib} MiB)"
    );
}
