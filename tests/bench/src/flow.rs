//! `forebay-bench flow`: end-to-end throughput, from webhook to emitted message or, with `--deliver`, to the receiver.
//!
//! The measurement runs until the last event is done (or the last message delivered), so it includes any backlog left
//! when the load stops. Hosts use their default settings, except for the destination's concurrency.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{Args, value_parser};
use forebay_platform::env::{self, Env};
use forebay_testkit::deployment::{Deployment, GITHUB_SECRET, LOOPBACK_ALLOWED, destination};
use forebay_testkit::github::Webhook;
use forebay_testkit::http::{self, Connection};
use forebay_testkit::process::{HostCommand, HostProcess};
use forebay_testkit::proxy::Proxy;
use forebay_testkit::receiver::{Receiver, Reply};
use futures_util::future::try_join_all;
use serde::Serialize;
use serde_json::Value;
use tokio::sync::watch;

use super::LoadArguments;
use super::load::{self, Load};
use super::queue::{Database, start_server};
use super::report::{IntakeStats, Machine, peak_memory_mib};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time without progress after which the run fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// In-flight message limit with `--deliver`.
const DELIVERY_CONCURRENCY: u32 = 256;
/// Response delay without `--deliver`, longer than any run.
const HANG_DELAY: Duration = Duration::from_secs(3_600);
/// Events per host that open connections and fill caches before the measurement.
const WARM_UP_EVENTS: u64 = 512;
/// Number of single requests whose median is the idle latency.
const IDLE_SAMPLES: usize = 9;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    load_args: LoadArguments,
    /// Also deliver messages to a local HTTP receiver; by default the receiver hangs and messages queue up
    #[arg(long)]
    deliver: bool,
    /// Stop the load early after this many events per host
    #[arg(long, value_name = "N")]
    events: Option<u64>,
    /// Ordered source keys per tenant
    #[arg(long, value_name = "N", default_value_t = 512, value_parser = value_parser!(u16).range(1..=512))]
    keys: u16,
    /// Tenants; every host receives webhooks for all of them
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u16).range(1..))]
    tenants: u16,
    /// Database engine
    #[arg(long, value_enum, default_value = "sqlite")]
    database: Database,
    /// Round-trip time that a proxy adds to the database server's connections
    #[arg(long, value_name = "MS")]
    round_trip_ms: Option<f64>,
    /// Hold a snapshot in PostgreSQL during the load, which must last a minute, and fail unless the host reports it
    #[arg(long)]
    old_snapshot: bool,
    /// Cluster sizes to compare; each host is offered the same load
    #[arg(long, value_name = "N,..", value_delimiter = ',', default_value = "1", value_parser = value_parser!(u8).range(1..))]
    hosts: Vec<u8>,
    /// Measure another build first: a directory with its `forebay` and `github.fpk`
    #[arg(long, value_name = "DIR")]
    baseline: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct Report {
    machine: Machine,
    workload: String,
    runs: Vec<Run>,
}

/// A host binary, and the pack built for it.
struct Build {
    name: &'static str,
    binary: PathBuf,
    pack: PathBuf,
}

#[derive(Debug, Serialize)]
struct Run {
    build: &'static str,
    /// One entry per host.
    intake: Vec<IntakeStats>,
    events: u64,
    events_per_second: f64,
    /// Of the largest host.
    peak_memory_mib: u64,
    /// Size of the SQLite database after a clean shutdown.
    disk_bytes_per_event: Option<u64>,
    idle: Option<IdleLatency>,
}

/// Median time from sending a webhook to an idle host.
#[derive(Debug, Serialize)]
struct IdleLatency {
    accepted_ms: f64,
    delivered_ms: f64,
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    ensure!(
        args.database != Database::Sqlite || (args.hosts == [1] && args.round_trip_ms.is_none()),
        "--hosts and --round-trip-ms need a server: add --database"
    );
    ensure!(args.database == Database::Postgres || !args.old_snapshot, "--old-snapshot needs --database postgres");
    let baseline = args.baseline.as_ref().map(|dir| Build {
        name: "baseline",
        binary: dir.join("forebay"),
        pack: dir.join("github.fpk"),
    });
    let current = Build {
        name: "current",
        binary: std::env::current_exe()?.with_file_name("forebay"),
        pack: args.load_args.pack.clone(),
    };
    let mut runs = Vec::new();
    for build in baseline.into_iter().chain([current]) {
        for &hosts in &args.hosts {
            runs.push(measure(&args, &build, hosts, env).await?);
        }
    }
    let workload = format!(
        "{:?} +{} ms, {} x {} keys, {} connections per host, messages {}",
        args.database,
        args.round_trip_ms.unwrap_or(0.0),
        args.tenants,
        args.keys,
        args.load_args.connections,
        if args.deliver { "delivered" } else { "stored" },
    );
    let report = Report { machine: Machine::detect(), workload, runs };
    if args.load_args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print(&report);
    }
    Ok(())
}

struct Host {
    process: HostProcess,
    deployment: Deployment,
    load: Load,
}

impl Host {
    async fn start(args: &Arguments, build: &Build, settings: &str, env: &Env) -> anyhow::Result<Self> {
        let tenants: Vec<_> = (0..args.tenants).map(|number| format!("tenant-{number}")).collect();
        let deployment = Deployment::new(build.binary.clone(), vec![build.pack.clone()], "")?;
        std::fs::write(&deployment.host.config, format!("tenants = {tenants:?}\n{settings}"))?;
        let mut deliveries = load::pushes(GITHUB_SECRET.as_bytes());
        deliveries.truncate(args.keys.into());
        let load = Load {
            address: deployment.host.intake,
            paths: tenants.iter().map(|tenant| format!("/in/{tenant}/github")).collect(),
            connections: args.load_args.connections.into(),
            duration: args.load_args.duration(),
            requests_max: args.events,
            deliveries: Arc::new(deliveries),
        };
        Ok(Self { process: deployment.host.start(env).await?, deployment, load })
    }
}

async fn measure(args: &Arguments, build: &Build, host_count: u8, env: &Env) -> anyhow::Result<Run> {
    let (reply, limit) = if args.deliver { (Reply::OK, DELIVERY_CONCURRENCY) } else { (Reply::Delayed(HANG_DELAY), 1) };
    let (notify, received) = watch::channel(());
    let receiver = Receiver::start(move |_| {
        notify.send_replace(());
        reply.clone()
    })
    .await?;
    let limit = format!("ordering = 'none'\nin_flight_messages = {limit}\ndeadline_ms = 300_000");
    let mut settings = format!("{LOOPBACK_ALLOWED}{}", destination("notifications", receiver.address, &limit));
    let server = start_server(args.database)?;
    let (mut proxy, mut snapshot_url) = (None, None);
    if let Some(server) = &server {
        let mut url = server.create_database()?;
        snapshot_url = args.old_snapshot.then(|| url.clone());
        if args.round_trip_ms.is_some() {
            (proxy, url) = Proxy::for_url(&url).map(|(proxy, url)| (Some(proxy), url))?;
        }
        settings.push_str(&format!("[database]\nurl = {url:?}\n"));
    }
    let mut hosts = Vec::new();
    for _ in 0..host_count {
        hosts.push(Host::start(args, build, &settings, env).await?);
    }
    let first = hosts[0].deployment.host.clone();
    wait_until_balanced(&first, hosts.len(), env).await?;
    if let Some((proxy, ms)) = proxy.as_ref().zip(args.round_trip_ms) {
        proxy.set_latency(Duration::try_from_secs_f64(ms / 1_000.0)?);
    }

    let warm_up =
        hosts.iter().map(|host| load::run(Load { requests_max: Some(WARM_UP_EVENTS), ..host.load.clone() }, env));
    let mut total = try_join_all(warm_up).await?.iter().map(load::Outcome::accepted).sum();
    wait_until_done(&first, total, args.deliver, env).await?;
    let idle = match args.deliver && host_count == 1 {
        true => Some(measure_idle(&hosts[0], received, &mut total, env).await?),
        false => None,
    };

    let start = env.clock.monotonic();
    let load = try_join_all(hosts.iter().map(|host| load::run(host.load.clone(), env)));
    let outcomes = match snapshot_url {
        Some(url) => with_old_snapshot(&url, &first, load).await?,
        None => load.await?,
    };
    let events = outcomes.iter().map(load::Outcome::accepted).sum();
    total += events;
    wait_until_done(&first, total, args.deliver, env).await?;
    let mut run = Run {
        build: build.name,
        intake: outcomes.iter().map(IntakeStats::from).collect(),
        events,
        events_per_second: events as f64 / (env.clock.monotonic() - start).as_secs_f64(),
        peak_memory_mib: 0,
        disk_bytes_per_event: None,
        idle,
    };
    for host in hosts {
        run.peak_memory_mib = run.peak_memory_mib.max(peak_memory_mib(&host.process)?);
        // A clean shutdown would wait for a receiver that hangs.
        if server.is_none() && args.deliver {
            host.process.stop().await?;
            run.disk_bytes_per_event = file_bytes(&first.data)?.checked_div(total);
        } else {
            host.process.kill().await?;
        }
    }
    Ok(run)
}

/// Runs `load` while a session holds a snapshot, and prints the host's report of it.
async fn with_old_snapshot<T>(
    url: &str,
    host: &HostCommand,
    load: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let snapshot = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1";
    let (_, result) = forebay_testkit::database::with_postgres_session(url, snapshot, load).await?;
    let log = std::fs::read_to_string(&host.log)?;
    let report = log.lines().find(|line| line.contains("database horizon"));
    eprintln!("{}", report.context("the host did not report the old snapshot")?);
    Ok(result)
}

/// Sends single webhooks, each after the previous one is fully processed, and adds their number to `total`.
async fn measure_idle(
    host: &Host,
    mut received: watch::Receiver<()>,
    total: &mut u64,
    env: &Env,
) -> anyhow::Result<IdleLatency> {
    let load = &host.load;
    let (mut accepted, mut delivered) = (Vec::new(), Vec::new());
    for sample in 0..IDLE_SAMPLES {
        let delivery = Webhook { id: format!("idle-{sample}"), ..load.deliveries[0].clone() };
        let mut connection = Connection::open(load.address).await?;
        received.mark_unchanged();
        let start = env.clock.monotonic();
        let response = connection.send(delivery.request(&load.address.to_string(), &load.paths[0])?).await?;
        ensure!(response.status.is_success(), "an idle host responded with {}", response.status);
        accepted.push(env.clock.monotonic() - start);
        tokio::select! {
            result = received.changed() => result?,
            () = env::sleep(STALL_TIMEOUT) => bail!("no delivery: {}", host.deployment.host.log_tail()),
        }
        delivered.push(env.clock.monotonic() - start);
        *total += 1;
        wait_until_done(&host.deployment.host, *total, true, env).await?;
    }
    let median_ms = |mut times: Vec<Duration>| times.select_nth_unstable(IDLE_SAMPLES / 2).1.as_secs_f64() * 1_000.0;
    Ok(IdleLatency { accepted_ms: median_ms(accepted), delivered_ms: median_ms(delivered) })
}

/// Waits until every shard has an owner, and no host owns more than its share.
pub(super) async fn wait_until_balanced(host: &HostCommand, hosts: usize, env: &Env) -> anyhow::Result<()> {
    let deadline = env.clock.monotonic() + 4 * STALL_TIMEOUT;
    loop {
        let shards = http::get(host.admin, "/api/v1/shards").await?.json()?;
        let items = shards["items"].as_array().with_context(|| format!("unexpected shard list: {shards}"))?;
        let owned_by = |owner: &Value| items.iter().filter(|shard| shard["owner"] == *owner).count();
        if items
            .iter()
            .all(|shard| !shard["owner"].is_null() && owned_by(&shard["owner"]) <= items.len().div_ceil(hosts))
        {
            return Ok(());
        }
        ensure!(env.clock.monotonic() < deadline, "the shards were not rebalanced: {shards}");
        env::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the total size of the files directly in `dir`.
fn file_bytes(dir: &Path) -> std::io::Result<u64> {
    std::fs::read_dir(dir)?.map(|entry| entry?.metadata().map(|file| if file.is_file() { file.len() } else { 0 })).sum()
}

/// Waits until `expected` runs have succeeded and, with `delivered`, all of their messages are published.
async fn wait_until_done(host: &HostCommand, expected: u64, delivered: bool, env: &Env) -> anyhow::Result<()> {
    let mut progress = (0, env.clock.monotonic());
    loop {
        let stats = http::get(host.admin, "/api/v1/stats").await?.json()?;
        let work_items = &stats["runs"];
        let messages = &stats["messages"];
        let failed = count(work_items, "failed")? + count(messages, "failed")?;
        if failed > 0 {
            bail!("{failed} runs and messages have failed: {}", host.log_tail());
        }
        let events = count(work_items, "succeeded")?;
        let published = count(messages, "published")?;
        let emitted =
            published + count(messages, "scheduled")? + count(messages, "publishing")? + count(messages, "retrying")?;
        if events >= expected && (!delivered || published == emitted) {
            return Ok(());
        }
        let now = env.clock.monotonic();
        if events + published > progress.0 {
            progress = (events + published, now);
        } else if now - progress.1 > STALL_TIMEOUT {
            bail!("no progress for {} s: {stats}\n{}", STALL_TIMEOUT.as_secs(), host.log_tail());
        }
        env::sleep(POLL_INTERVAL).await;
    }
}

fn count(states: &Value, state: &str) -> anyhow::Result<u64> {
    states[state].as_u64().with_context(|| format!("`{state}` is missing from stats: {states}"))
}

fn print(report: &Report) {
    println!("end to end: {}", report.workload);
    println!("  on {}", report.machine.describe());
    for run in &report.runs {
        let ratio = run.events_per_second / report.runs[0].events_per_second;
        println!(
            "  {}, {} host(s): {:.0} events/s ({ratio:.2}x), peak memory {} MiB",
            run.build,
            run.intake.len(),
            run.events_per_second,
            run.peak_memory_mib
        );
        for intake in &run.intake {
            println!("    intake {}", intake.describe());
        }
        if let Some(idle) = &run.idle {
            println!("    idle   202 after {:.1} ms, delivery after {:.1} ms", idle.accepted_ms, idle.delivered_ms);
        }
        if let Some(bytes) = run.disk_bytes_per_event {
            println!("    disk   {bytes} bytes per event");
        }
    }
}
