//! Runs real hosts under a seeded mix of faults, and checks what their clients observed.
//!
//! The [`workload`], the [`receiver`] and the [`faults`] write a [`history`]. The verdict comes from [`check`], which
//! reads only that file. See `docs/reference/reliability.md`.

mod check;
mod client;
mod cluster;
mod failover;
mod faults;
mod history;
mod machine;
mod receiver;
mod run;
mod workload;

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{Args, Parser};
use forebay_platform::env;
use forebay_testkit::optional::skip_test;
use futures_util::future::try_join_all;

use crate::check::Checker;
use crate::history::Engine;

/// Time within which hosts must recover once all faults are healed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Fault injection for Forebay
#[derive(Parser)]
enum Command {
    /// Run hosts under faults, and check the histories
    Run(RunOptions),
    /// Check the history of an earlier run
    Check { history: PathBuf },
}

#[derive(Args, Clone)]
struct RunOptions {
    /// The `forebay` binary to test
    #[arg(long)]
    binary: PathBuf,
    /// The file of the `ledger` pack
    #[arg(long)]
    pack: PathBuf,
    /// Directory for histories and logs
    #[arg(long)]
    output: PathBuf,
    /// Databases to test: first the single ones concurrently, then the replicated ones
    #[arg(long, value_delimiter = ',', default_value = "sqlite,postgres,mariadb,patroni,mariadb-replication,galera")]
    engines: Vec<Engine>,
    /// Minimum number of confirmed faults, divided among the engines. Each kind occurs at least once
    #[arg(long, default_value = "1000")]
    faults: usize,
    /// Number of hosts that share a database server
    #[arg(long, default_value = "2")]
    hosts: NonZeroUsize,
    /// Repeats the faults of an earlier run, though not their exact timing
    #[arg(long)]
    seed: Option<u64>,
}

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    let passed = match Command::parse() {
        Command::Check { history } => check_file(&history)?,
        Command::Run(options) => tokio::select! {
            passed = run_all(options) => passed?,
            _ = tokio::signal::ctrl_c() => bail!("interrupted"),
        },
    };
    Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn run_all(mut options: RunOptions) -> anyhow::Result<bool> {
    for engine in options.engines.extract_if(.., |engine| engine.topology().is_some_and(|it| !it.is_installed())) {
        skip_test(&format!("the programs for {engine:?} are not installed"));
    }
    ensure!(!options.engines.is_empty(), "no engine can be tested");
    let options = &options;
    let seed = options.seed.unwrap_or_else(|| history::now().cast_unsigned());
    println!("seed {seed}, output in {}", options.output.display());
    let run = async |engine: Engine| {
        let dir = std::path::absolute(&options.output)?.join(format!("{engine:?}-{seed}").to_lowercase());
        if dir.exists() {
            std::fs::remove_dir_all(&dir)?;
        }
        std::fs::create_dir_all(&dir)?;
        run::run(options, engine, seed, &dir).await?;
        check_file(&dir.join(run::HISTORY_FILE))
    };
    // Two cores cannot keep up with both groups at once.
    let (single, replicated): (Vec<Engine>, _) = options.engines.iter().partition(|engine| engine.topology().is_none());
    let mut results = Vec::new();
    for group in [single, replicated] {
        results.extend(try_join_all(group.into_iter().map(&run)).await?);
    }
    Ok(results.into_iter().all(|passed| passed))
}

/// Prints the report for a history file. Returns whether it passed.
fn check_file(path: &Path) -> anyhow::Result<bool> {
    let mut checker = Checker::default();
    println!("{}\n{}", path.display(), checker.update(&history::read(path)?));
    Ok(checker.has_passed())
}

async fn within<T>(timeout: Duration, future: impl Future<Output = T>) -> anyhow::Result<T> {
    tokio::time::timeout_at(env::deadline(timeout), future)
        .await
        .ok()
        .with_context(|| format!("timed out after {timeout:?}"))
}
