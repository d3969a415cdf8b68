//! `forebay-bench tenant-scale`: the footprint of many tenants, and what remains after their deletion (TEN-7).
//!
//! Each tenant has a secret, a destination, one delivered message and one that is due tomorrow. Allocators and caches
//! keep freed memory, so the cycle is repeated with new names: a leak shows as growth from round to round.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use forebay_platform::env::{self, Env};
use forebay_testkit::deployment::{DESTINATION_SECRET, Deployment};
use forebay_testkit::http::{self, Connection};
use forebay_testkit::process::HostProcess;
use forebay_testkit::receiver::{Receiver, Reply};
use futures_util::future::try_join_all;
use serde::Serialize;
use serde_json::{Value, json};

use super::report::{Machine, memory_mib};

const CONNECTIONS: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(900);
/// Linux reports CPU time in these units on all common architectures.
const CLOCK_TICK: Duration = Duration::from_millis(10);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Number of tenants
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    tenants: usize,
    /// Number of times that all are created and deleted
    #[arg(long, value_name = "N", default_value_t = 2)]
    rounds: u32,
    /// Duration of each idle measurement
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The state of the idle host after a phase.
#[derive(Debug, Serialize)]
struct Sample {
    phase: &'static str,
    phase_seconds: f64,
    resident_mib: u64,
    /// Excludes mapped files, such as the binary and the database.
    anonymous_mib: u64,
    idle_cpu_percent: f64,
    metric_series: usize,
    descriptors: usize,
}

struct Bench<'a> {
    args: &'a Arguments,
    env: &'a Env,
    host: &'a HostProcess,
    admin: SocketAddr,
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let receiver = Receiver::start(|_| Reply::OK).await?;
    let binary = std::env::current_exe()?.with_file_name("forebay");
    let deployment = Deployment::new(binary, Vec::new(), "[publish]\ntenant_networks = ['127.0.0.0/8']")?;
    let host = deployment.host.start(env).await?;
    let bench = Bench { args: &args, env, host: &host, admin: deployment.host.admin };
    let mut samples = vec![bench.measure("empty", async { Ok(()) }).await?];
    for round in 0..args.rounds {
        let create = async {
            let destination =
                json!({"url": format!("http://{}/", receiver.address), "secret": "signing", "subscribe": ["*"]});
            bench.call_each(round, "PUT", "tenants/NAME", json!({})).await?;
            bench
                .call_each(round, "PUT", "tenants/NAME/secrets/signing", json!({"values": [DESTINATION_SECRET]}))
                .await?;
            bench.call_each(round, "PUT", "destinations/NAME.hooks", destination).await
        };
        let send = async {
            let messages = [0, 86_400_000].map(|delay| json!({"type": "ping", "body": {}, "delay_ms": delay}));
            bench.call_each(round, "POST", "messages?namespace=NAME", json!({"messages": messages})).await?;
            bench.wait_for("stats", "/messages/published", args.tenants.into()).await
        };
        let delete = async {
            bench.call_each(round, "DELETE", "tenants/NAME", Value::Null).await?;
            bench.wait_for("tenants?state=deleting&limit=1", "/items", json!([])).await?;
            bench.wait_for("lanes", "/items", json!([])).await
        };
        samples.push(bench.measure("created", create).await?);
        samples.push(bench.measure("in use", send).await?);
        samples.push(bench.measure("deleted", delete).await?);
    }
    let machine = Machine::detect();
    if args.json {
        println!("{:#}", json!({"machine": machine, "tenants": args.tenants, "samples": samples}));
    } else {
        println!("{} tenants with a destination each\n  on {}", args.tenants, machine.describe());
        println!("  phase    seconds  resident MiB  anonymous MiB  idle CPU %  series  descriptors");
        for Sample {
            phase,
            phase_seconds,
            resident_mib,
            anonymous_mib,
            idle_cpu_percent,
            metric_series,
            descriptors,
        } in samples
        {
            print!("  {phase:<8} {phase_seconds:>7.1} {resident_mib:>13} {anonymous_mib:>14}");
            println!(" {idle_cpu_percent:>11.1} {metric_series:>7} {descriptors:>12}");
        }
    }
    host.kill().await
}

impl Bench<'_> {
    /// Makes one request per tenant, whose name replaces `NAME` in `path`.
    async fn call_each(&self, round: u32, method: &str, path: &str, body: Value) -> anyhow::Result<()> {
        eprintln!("{method} {path}");
        let client = async |first: usize| {
            let mut connection = Connection::open(self.admin).await?;
            for number in (first..self.args.tenants).step_by(CONNECTIONS) {
                let path = format!("/api/v1/{}", path.replace("NAME", &format!("tenant-{round}-{number}")));
                let response = connection.call(method, &path, &body).await?;
                ensure!(response.status.is_success(), "{method} {path}: {:?}", response.body);
            }
            Ok(())
        };
        try_join_all((0..CONNECTIONS).map(client)).await.map(drop)
    }

    async fn wait_for(&self, path: &str, pointer: &str, expected: Value) -> anyhow::Result<()> {
        let (path, deadline) = (format!("/api/v1/{path}"), env::deadline(TIMEOUT));
        while *http::get(self.admin, &path).await?.json()?.pointer(pointer).context("unexpected response")? != expected
        {
            ensure!(!env::has_passed(deadline), "{path}: {pointer} never became {expected}");
            env::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn measure(
        &self,
        phase: &'static str,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<Sample> {
        let started_at = self.env.clock.monotonic();
        work.await?;
        let phase_seconds = (self.env.clock.monotonic() - started_at).as_secs_f64();
        let (process, idle) =
            (format!("/proc/{}", self.host.pid()?.as_raw_nonzero()), Duration::from_secs(self.args.seconds));
        // Let the host finish reacting to the phase.
        env::sleep(idle / 5).await;
        let cpu_before = cpu_time(&process)?;
        env::sleep(idle).await;
        let idle_cpu_percent = 100.0 * (cpu_time(&process)? - cpu_before).div_duration_f64(idle);
        let metrics = http::get(self.admin, "/metrics").await?.body;
        Ok(Sample {
            phase,
            phase_seconds,
            resident_mib: memory_mib(self.host, "VmRSS")?,
            anonymous_mib: memory_mib(self.host, "RssAnon")?,
            idle_cpu_percent,
            metric_series: std::str::from_utf8(&metrics)?.lines().filter(|line| line.starts_with("forebay_")).count(),
            descriptors: std::fs::read_dir(format!("{process}/fd"))?.count(),
        })
    }
}

/// Returns the user and system time of the process with this `/proc` directory.
fn cpu_time(process: &str) -> anyhow::Result<Duration> {
    let stat = std::fs::read_to_string(format!("{process}/stat"))?;
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    Ok(CLOCK_TICK * fields.skip(11).take(2).map(str::parse::<u32>).sum::<Result<u32, _>>()?)
}
