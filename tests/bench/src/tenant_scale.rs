//! `forebay-bench tenant-scale`: the cost of many tenants, and what remains after their deletion.
//!
//! Each tenant has a secret, a destination, one delivered message and one that is due tomorrow. Allocators and caches
//! keep freed memory, so `--rounds` repeats the cycle with new names: a leak shows as continued growth.
//! The last round also kills and restarts the host.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use forebay_platform::env::{self, Env};
use forebay_testkit::deployment::{DESTINATION_SECRET, Deployment, TENANT};
use forebay_testkit::http::{self, Connection};
use forebay_testkit::process::HostProcess;
use forebay_testkit::receiver::{Receiver, Reply};
use futures_util::future::try_join_all;
use serde::Serialize;
use serde_json::{Value, json};

use super::queue::{Database, start_server};
use super::report::{Machine, memory_mib};

const CONNECTIONS: usize = 24;
/// Number of times that each latency is measured.
const PROBES: usize = 21;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(900);
/// Linux reports CPU time in these units on all common architectures.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// Method, path below `/api/v1/` and body.
type Request = (&'static str, &'static str, Value);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Number of tenants
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    tenants: usize,
    /// Number of times that all are created and deleted
    #[arg(long, value_name = "N", default_value_t = 1)]
    rounds: u32,
    /// Duration of each idle measurement
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Database engine. With a server, a second host follows the changes
    #[arg(long, value_enum, default_value = "sqlite")]
    database: Database,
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
    /// Median time to create and remove a destination.
    change_ms: f64,
    /// Median time to list ten tenants and the degraded lanes.
    list_ms: f64,
    /// Time from the end of the phase until the second host's metrics showed its tenants.
    follow_seconds: Option<f64>,
}

impl Sample {
    const HEADER: &str =
        "  phase      seconds  resident MiB  anonymous MiB  idle CPU %  series  files  change ms  list ms  follow s";

    fn print(&self) {
        let Self { phase, phase_seconds, resident_mib, anonymous_mib, idle_cpu_percent, .. } = self;
        print!("  {phase:<10} {phase_seconds:>7.1} {resident_mib:>13} {anonymous_mib:>14} {idle_cpu_percent:>11.1}");
        let Self { metric_series, descriptors, change_ms, list_ms, .. } = self;
        let follow = self.follow_seconds.map_or("-".to_owned(), |seconds| format!("{seconds:.1}"));
        println!(" {metric_series:>7} {descriptors:>6} {change_ms:>10.1} {list_ms:>8.1} {follow:>9}");
    }
}

struct Bench<'a> {
    args: &'a Arguments,
    env: &'a Env,
    admin: SocketAddr,
    follower: Option<SocketAddr>,
    samples: Vec<Sample>,
    /// Monotonic times of the start of the phase, and of the last output.
    started_at: Duration,
    printed_at: Cell<Duration>,
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let (machine, receiver) = (Machine::detect(), Receiver::start(|_| Reply::OK).await?);
    let mut settings = "[publish]\ntenant_networks = ['127.0.0.0/8']\n".to_owned();
    let server = start_server(args.database)?;
    if let Some(server) = &server {
        settings.push_str(&format!("[database]\nurl = {:?}\n", server.create_database()?));
    }
    let start = async || {
        let deployment = Deployment::new(std::env::current_exe()?.with_file_name("forebay"), Vec::new(), &settings)?;
        deployment.add_secret("credentials.key", &"k".repeat(32))?;
        anyhow::Ok((deployment.host.start(env).await?, deployment))
    };
    let (mut host, deployment) = start().await?;
    let second = if server.is_some() { Some(start().await?) } else { None };
    if !args.json {
        println!("{} tenants with a destination each, {:?}\n  on {}", args.tenants, args.database, machine.describe());
        println!("{}", Sample::HEADER);
    }
    let (admin, follower) = (deployment.host.admin, second.as_ref().map(|(_, deployment)| deployment.host.admin));
    let now = env.clock.monotonic();
    let mut bench =
        Bench { args: &args, env, admin, follower, samples: Vec::new(), started_at: now, printed_at: now.into() };
    bench.end_phase("empty", &host, 0).await?;
    for round in 1..=args.rounds {
        let destination =
            json!({"url": format!("http://{}/", receiver.address), "secret": "signing", "subscribe": ["*"]});
        let create = [
            ("PATCH", "tenants/NAME", json!({})),
            ("PUT", "tenants/NAME/secrets/signing", json!({"values": [DESTINATION_SECRET]})),
            ("PUT", "destinations/NAME.hooks", destination),
        ];
        bench.call_each("created", round, &create).await?;
        bench.end_phase("created", &host, args.tenants).await?;

        let messages = [0, 86_400_000].map(|delay| json!({"type": "ping", "body": {}, "delay_ms": delay}));
        bench.call_each("sent", round, &[("POST", "messages?tenant=NAME", json!({"messages": messages}))]).await?;
        let published = async || Ok(bench.get("stats").await?["messages"]["published"].to_string().parse()?);
        bench.wait_for("published", args.tenants, published).await?;
        bench.end_phase("in use", &host, args.tenants).await?;

        if round == args.rounds {
            host.kill().await?;
            host = deployment.host.start(env).await?;
            bench.end_phase("restarted", &host, args.tenants).await?;
        }

        bench.call_each("deleted", round, &[("DELETE", "tenants/NAME", Value::Null)]).await?;
        for (label, list) in [("listed as deleting", "tenants?state=deleting"), ("listed lanes", "lanes")] {
            let count = async || Ok(bench.get(list).await?["items"].as_array().context("not a list")?.len());
            bench.wait_for(label, 0, count).await?;
        }
        bench.end_phase("deleted", &host, 0).await?;
    }
    if args.json {
        println!("{:#}", json!({"machine": machine, "tenants": args.tenants, "samples": bench.samples}));
    }
    host.kill().await
}

impl Bench<'_> {
    /// Makes the `requests` for each tenant, whose name replaces `NAME` in their paths.
    async fn call_each(&self, label: &str, round: u32, requests: &[Request]) -> anyhow::Result<()> {
        let client = async |first: usize| {
            let mut connection = Connection::open(self.admin).await?;
            for number in (first..self.args.tenants).step_by(CONNECTIONS) {
                call(&mut connection, &format!("tenant-{round}-{number}"), requests).await?;
                self.progress(label, number, self.args.tenants);
            }
            Ok(())
        };
        try_join_all((0..CONNECTIONS).map(client)).await.map(drop)
    }

    async fn get(&self, path: &str) -> anyhow::Result<Value> {
        http::get(self.admin, &format!("/api/v1/{path}")).await?.json()
    }

    async fn wait_for(
        &self,
        label: &str,
        target: usize,
        count: impl AsyncFn() -> anyhow::Result<usize>,
    ) -> anyhow::Result<()> {
        let deadline = env::deadline(TIMEOUT);
        while let count = count().await?
            && count != target
        {
            ensure!(!env::has_passed(deadline), "{label}: {count} never became {target}");
            self.progress(label, count, target);
            env::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn progress(&self, label: &str, count: usize, target: usize) {
        let now = self.env.clock.monotonic();
        if now >= self.printed_at.get() + PROGRESS_INTERVAL {
            self.printed_at.set(now);
            eprintln!("    {label}: {count}, waiting for {target}");
        }
    }

    async fn median_ms(&self, requests: &[Request]) -> anyhow::Result<f64> {
        let (mut connection, mut times) = (Connection::open(self.admin).await?, [Duration::ZERO; PROBES]);
        for time in &mut times {
            let started_at = self.env.clock.monotonic();
            call(&mut connection, TENANT, requests).await?;
            *time = self.env.clock.monotonic() - started_at;
        }
        times.sort_unstable();
        Ok(times[PROBES / 2].as_secs_f64() * 1e3)
    }

    /// Measures the host after a phase that has left it with this many runtime `tenants`.
    async fn end_phase(&mut self, phase: &'static str, host: &HostProcess, tenants: usize) -> anyhow::Result<()> {
        let (ended_at, mut follow_seconds) = (self.env.clock.monotonic(), None);
        if let Some(follower) = self.follower {
            // Unlike the API, metrics do not make a host catch up first. They include the configured tenant.
            let known = async || {
                Ok(metric_values(follower, "forebay_tenants{")
                    .await?
                    .iter()
                    .flat_map(|value| value.parse::<usize>())
                    .sum())
            };
            self.wait_for("tenants on the second host", tenants + 1, known).await?;
            follow_seconds = Some((self.env.clock.monotonic() - ended_at).as_secs_f64());
        }
        let (process, idle) =
            (format!("/proc/{}", host.pid()?.as_raw_nonzero()), Duration::from_secs(self.args.seconds));
        // Let the host finish reacting to the phase.
        env::sleep(idle / 4).await;
        let cpu_before = cpu_time(&process)?;
        env::sleep(idle).await;
        let path = "destinations/NAME.probe";
        let change = [("PUT", path, json!({"url": "https://localhost:9/"})), ("DELETE", path, Value::Null)];
        let list = ["tenants?limit=10", "lanes?degraded=true"].map(|path| ("GET", path, Value::Null));
        let sample = Sample {
            phase,
            phase_seconds: (ended_at - self.started_at).as_secs_f64(),
            idle_cpu_percent: 100.0 * (cpu_time(&process)? - cpu_before).div_duration_f64(idle),
            resident_mib: memory_mib(host, "VmRSS")?,
            anonymous_mib: memory_mib(host, "RssAnon")?,
            descriptors: std::fs::read_dir(format!("{process}/fd"))?.count(),
            change_ms: self.median_ms(&change).await?,
            list_ms: self.median_ms(&list).await?,
            metric_series: metric_values(self.admin, "forebay_").await?.len(),
            follow_seconds,
        };
        if !self.args.json {
            sample.print();
        }
        self.samples.push(sample);
        self.started_at = self.env.clock.monotonic();
        self.printed_at.set(self.started_at);
        Ok(())
    }
}

async fn call(connection: &mut Connection, tenant: &str, requests: &[Request]) -> anyhow::Result<()> {
    for (method, path, body) in requests {
        let path = format!("/api/v1/{}", path.replace("NAME", tenant));
        let response = connection.call(method, &path, body).await?;
        ensure!(response.status.is_success(), "{method} {path}: {:?}", response.body);
    }
    Ok(())
}

/// Returns the values of the series that start with `prefix`.
async fn metric_values(admin: SocketAddr, prefix: &str) -> anyhow::Result<Vec<String>> {
    let metrics = http::get(admin, "/metrics").await?.body;
    let series = std::str::from_utf8(&metrics)?.lines().filter(|line| line.starts_with(prefix));
    Ok(series.filter_map(|line| Some(line.rsplit_once(' ')?.1.to_owned())).collect())
}

/// Returns the user and system time of the process with this `/proc` directory.
fn cpu_time(process: &str) -> anyhow::Result<Duration> {
    let stat = std::fs::read_to_string(format!("{process}/stat"))?;
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    Ok(CLOCK_TICK * fields.skip(11).take(2).map(str::parse::<u32>).sum::<Result<u32, _>>()?)
}
