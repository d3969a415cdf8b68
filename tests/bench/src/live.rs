//! `forebay-bench live`: how soon a chunk of a response reaches a reader of its run's feed, and what readers cost.
//!
//! The benchmark is both the API that streams and the reader, so one clock times the whole way. It sends a chunk at an
//! interval that shares no factor with the host's, and does not wait for the previous one.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{Args, value_parser};
use forebay_platform::env::{self, Env};
use forebay_store::READERS_PER_RUN_MAX;
use forebay_testkit::database::{DatabaseServer, Product};
use forebay_testkit::deployment::{Deployment, LOOPBACK_ALLOWED, TENANT, destination};
use forebay_testkit::feed::{Feed, StreamingApi};
use forebay_testkit::http;
use forebay_testkit::process::HostProcess;
use futures_util::future::try_join_all;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};

use super::peers::host_binary;
use super::report::{Machine, median, memory_mib};

const CHUNK_INTERVAL: Duration = Duration::from_millis(23);
/// The size of the response that the stalled reader does not read. It exceeds the buffers of both sockets.
const BACKLOG_BYTES: usize = 8 << 20;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Path of the `scripted` test pack
    #[arg(long, value_name = "FILE")]
    pack: PathBuf,
    /// The host to measure [default: the `forebay` beside this program]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Number of idle readers
    #[arg(long, value_name = "N", default_value_t = 5_000)]
    readers: usize,
    /// Number of runs that they follow
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = value_parser!(u32).range(1..))]
    runs: u32,
    /// Number of chunks behind each latency
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = value_parser!(u32).range(1..))]
    samples: u32,
}

struct Host {
    process: HostProcess,
    deployment: Deployment,
}

impl Host {
    async fn start(args: &Arguments, api: SocketAddr, settings: &str, env: &Env) -> anyhow::Result<Self> {
        let destinations = ["api", "sink"].map(|name| destination(name, api, "")).concat();
        let settings = format!("{LOOPBACK_ALLOWED}{destinations}{settings}");
        let deployment = Deployment::new(host_binary(args.binary.as_deref())?, vec![args.pack.clone()], &settings)?;
        Ok(Self { process: deployment.host.start(env).await?, deployment })
    }

    /// Starts a run of the script, and returns the path at which a browser reads its feed.
    async fn start_run(&self, ops: Value) -> anyhow::Result<String> {
        let admin = self.deployment.host.admin;
        let start = json!({"pack": "scripted", "flow": "child", "input": {"ops": ops}});
        let run = http::post(admin, &format!("/api/v1/runs?tenant={TENANT}"), &start).await?.json()?;
        let run = run["id"].as_str().with_context(|| format!("no run was started: {run}"))?;
        let issued = http::post(admin, &format!("/api/v1/runs/{run}/tokens"), &json!({})).await?.json()?;
        Ok(format!("/runs/{run}/events?token={}", issued["token"].as_str().context("no token")?))
    }

    async fn follow(&self, path: &str) -> anyhow::Result<Feed> {
        Feed::open(self.deployment.host.intake, path, &[]).await
    }
}

fn ask() -> Value {
    json!({"call": {"headers": {"forebay-stream": "answer"}}})
}

/// Streams the next response, and describes the delay of its chunks at each feed.
async fn time_chunks(api: &StreamingApi, feeds: Vec<Feed>, samples: u32, env: &Env) -> anyhow::Result<Vec<String>> {
    let mut response = api.respond(200).await?;
    let write = async {
        for _ in 0..samples {
            env::sleep(CHUNK_INTERVAL).await;
            response.write(format!("{}\n", env.clock.monotonic().as_micros())).await?;
        }
        anyhow::Ok(())
    };
    let read = async |mut feed: Feed| {
        let mut delays_ms = Vec::new();
        while delays_ms.len() < samples as usize {
            let event = feed.next().await?.context("the feed was closed")?;
            for line in event.data["text"].as_str().unwrap_or_default().lines() {
                let sent_at = Duration::from_micros(line.parse()?);
                delays_ms.push((env.clock.monotonic() - sent_at).as_secs_f64() * 1_000.0);
            }
        }
        delays_ms.sort_by(f64::total_cmp);
        let p99_ms = delays_ms[(delays_ms.len() - 1) * 99 / 100];
        anyhow::Ok(format!("p50 {:.1} ms, p99 {p99_ms:.1} ms", median(delays_ms)))
    };
    let ((), delays) = tokio::try_join!(write, try_join_all(feeds.into_iter().map(read)))?;
    response.finish().await?;
    Ok(delays)
}

async fn one_host(args: &Arguments, api: &StreamingApi, env: &Env) -> anyhow::Result<()> {
    let host = Host::start(args, api.address, "", env).await?;
    let feed = host.follow(&host.start_run(json!([ask()])).await?).await?;
    println!("  one host        {}", time_chunks(api, vec![feed], args.samples, env).await?[0]);

    let mut backlog = ask();
    backlog["call"]["headers"]["forebay-stream"] = "backlog".into();
    let path = host.start_run(json!([backlog, ask()])).await?;
    let _stalled = host.follow(&path).await?;
    let feed = host.follow(&format!("{path}&stream=answer")).await?;
    let mut response = api.respond(200).await?;
    response.write("x".repeat(BACKLOG_BYTES)).await?;
    response.finish().await?;
    println!("  one never reads {}", time_chunks(api, vec![feed], args.samples, env).await?[0]);

    let mut paths = Vec::new();
    for _ in 0..args.runs {
        paths.push(host.start_run(json!([{"feed": ["note", "waiting"]}, {"sleep": 3_600_000}])).await?);
    }
    host.follow(&paths[paths.len() - 1]).await?.next().await?;
    let alone_mib = memory_mib(&host.process, "VmRSS")?;
    let mut readers = Vec::new();
    for path in paths.iter().cycle().take(args.readers) {
        readers.push(host.follow(path).await?);
    }
    for reader in &mut readers {
        reader.next().await?;
    }
    let feed = host.follow(&host.start_run(json!([ask()])).await?).await?;
    let delays = time_chunks(api, vec![feed], args.samples, env).await?;
    let added_mib = memory_mib(&host.process, "VmRSS")?.saturating_sub(alone_mib);
    println!("  crowded         {}; {} readers of {} runs add {added_mib} MiB", delays[0], args.readers, args.runs);
    Ok(())
}

async fn two_hosts(args: &Arguments, api: &StreamingApi, env: &Env) -> anyhow::Result<()> {
    let database = DatabaseServer::start(Product::Postgres)?;
    let settings = format!("[database]\nurl = '{}'\n", database.create_database()?);
    let hosts =
        [Host::start(args, api.address, &settings, env).await?, Host::start(args, api.address, &settings, env).await?];
    // The hosts learn of each other from their heartbeats.
    env::sleep(Duration::from_secs(5)).await;
    let path = hosts[0].start_run(json!([ask()])).await?;
    let feeds = try_join_all(hosts.iter().map(|host| host.follow(&path))).await?;
    let delays = time_chunks(api, feeds, args.samples, env).await?;
    for (host, delay) in hosts.iter().zip(delays) {
        let metrics = http::get(host.deployment.host.admin, "/metrics").await?.body;
        let has_streamed = String::from_utf8_lossy(&metrics).contains("\nforebay_run_feed_streamed_bytes_total ");
        println!("  PostgreSQL      {delay} on {} host", if has_streamed { "the same" } else { "another" });
    }
    Ok(())
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    ensure!(
        args.readers <= args.runs as usize * READERS_PER_RUN_MAX,
        "a run has at most {READERS_PER_RUN_MAX} readers"
    );
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let api = StreamingApi::start()?;
    println!("live: the delay of a chunk, from the API to a reader of the feed");
    println!("  on              {}", Machine::detect().describe());
    one_host(&args, &api, env).await?;
    two_hosts(&args, &api, env).await
}
