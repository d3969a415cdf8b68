//! `forebay-bench intake`: how many webhooks per second a host stores durably and acknowledges, and with what latency.
//! No flow is executed.

use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::Context;
use clap::Args;
use forebay_platform::env::Env;
use forebay_testkit::deployment::{Deployment, GITHUB_SECRET, TENANT};
use forebay_testkit::github::Webhook;
use serde::Serialize;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use super::LoadArguments;
use super::load::{self, Load};
use super::queue::{Database, start_server};
use super::report::{IntakeStats, Machine};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    load_args: LoadArguments,
    /// Also measure a minimal server (axum, HMAC and a group-committed insert) and print the ratio
    #[arg(long, conflicts_with = "database")]
    baseline: bool,
    /// Database engine
    #[arg(long, value_enum, default_value = "sqlite")]
    database: Database,
}

#[derive(Debug, Serialize)]
struct Report {
    machine: Machine,
    connections: u16,
    body_bytes: usize,
    durability: &'static str,
    forebay: IntakeStats,
    baseline: Option<IntakeStats>,
    ratio: Option<f64>,
}

/// Durability guarantee of both the host on SQLite and the baseline.
const DURABILITY: &str = "SQLite WAL, group commit; every 202 after its fsync";

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let load_args = args.load_args;
    let deliveries = Arc::new(load::pushes(GITHUB_SECRET.as_bytes()));
    let baseline = match args.baseline {
        true => Some(measure_baseline(&load_args, deliveries.clone(), env).await?),
        false => None,
    };
    let forebay = measure_host(&load_args, args.database, deliveries.clone(), env).await?;
    let report = Report {
        machine: Machine::detect(),
        connections: load_args.connections,
        body_bytes: deliveries[0].body.len(),
        durability: if args.database == Database::Sqlite { DURABILITY } else { args.database.durability() },
        ratio: baseline.as_ref().map(|baseline| forebay.rate / baseline.rate),
        forebay,
        baseline,
    };
    if load_args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print(&report);
    }
    Ok(())
}

/// Disables executors, so that only intake is measured. Admitted events stay queued.
const NO_WORKERS_CONFIG: &str = "[inbound]\nworkers_per_pack = 0\n";

async fn measure_host(
    load_args: &LoadArguments,
    database: Database,
    deliveries: Arc<Vec<Webhook>>,
    env: &Env,
) -> anyhow::Result<IntakeStats> {
    let server = start_server(database)?;
    let mut config = NO_WORKERS_CONFIG.to_owned();
    if let Some(server) = &server {
        config.push_str(&format!("[database]\nurl = {:?}\n", server.create_database()?));
    }
    let deployment =
        Deployment::new(std::env::current_exe()?.with_file_name("forebay"), vec![load_args.pack.clone()], &config)?;
    let host = deployment.host.start(env).await?;
    let outcome = load::run(build_load(deployment.host.intake, load_args, deliveries), env).await?;
    host.kill().await?;
    Ok(IntakeStats::from(&outcome))
}

async fn measure_baseline(
    load_args: &LoadArguments,
    deliveries: Arc<Vec<Webhook>>,
    env: &Env,
) -> anyhow::Result<IntakeStats> {
    let dir = tempfile::tempdir()?;
    let (mut child, address) = start_baseline(dir.path()).await?;
    let outcome = load::run(build_load(address, load_args, deliveries), env).await?;
    child.kill().await?;
    Ok(IntakeStats::from(&outcome))
}

async fn start_baseline(data: &std::path::Path) -> anyhow::Result<(Child, SocketAddr)> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("serve-baseline").arg(data);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let stdout = child.stdout.take().context("stdout should be piped")?;
    let line = BufReader::new(stdout).lines().next_line().await?.context("baseline server exited at startup")?;
    Ok((child, line.parse()?))
}

fn build_load(address: SocketAddr, load_args: &LoadArguments, deliveries: Arc<Vec<Webhook>>) -> Load {
    Load {
        address,
        paths: vec![format!("/in/{TENANT}/github")],
        requests_max: None,
        connections: usize::from(load_args.connections),
        duration: load_args.duration(),
        deliveries,
    }
}

fn print(report: &Report) {
    println!("durable intake: {} connections, {} byte signed GitHub push", report.connections, report.body_bytes);
    println!("  on       {}", report.machine.describe());
    println!("  with     {}", report.durability);
    println!("  forebay  {}", report.forebay.describe());
    if let (Some(baseline), Some(ratio)) = (&report.baseline, report.ratio) {
        println!("  bare     {}", baseline.describe());
        println!("  ratio    {ratio:.2}");
    }
}
