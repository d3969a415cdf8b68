//! Runs real hosts under a seeded mix of faults, through a [`deploy`], a [`soak`] or an [`upgrade`], and checks
//! what their clients observed.
//!
//! The [`workload`] (clients), the [`receiver`] (the server that the hosts send to) and the [`faults`] write a
//! [`history`] of what they do and see. The verdict comes from [`check`], which reads only that file. The test binary
//! runs the same parts against a simulated host: see `simulation`.
//!
//! Up to seven faults overlap, and one counts only if there is evidence that it took effect, such as a write that
//! failed with `ENOSPC`. At intervals, the hosts get 90 seconds to deliver everything and become ready, without a
//! restart. On a single database server, the full campaign ends with the planned changes of [`deploy`].
//!
//! The campaign has these limits:
//!
//! - Leases are shorter than by default, so hosts on an overloaded machine can keep losing them, or fall a minute
//!   behind. On two cores, run Galera, MySQL and OceanBase alone.
//! - Random faults follow each other so closely that they excuse most waits and repetitions. Planned changes and the
//!   simulated outages test progress without them.
//! - The short form uses unoptimized hosts, allows five times as long for progress, and has calls of at most 5 s.
//! - Hosts accept a clock jump after 5 s, so a jump of the database's clock may make messages due early.
//! - A full disk fails only the writes that grow a file, and the reported free space does not change.

mod balancer;
mod canaries;
mod check;
mod client;
mod cluster;
mod deploy;
mod driver;
mod failover;
mod faults;
mod history;
mod machine;
mod mailer;
mod receiver;
mod run;
#[cfg(all(test, target_os = "linux"))]
mod simulation;
mod soak;
mod upgrade;
mod workload;

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{Args, Parser, ValueEnum};
use forebay_platform::env;
use futures_util::future::try_join_all;

use crate::check::Checker;
use crate::history::Engine;
use crate::soak::Soak;
use crate::upgrade::Upgrade;

/// Time within which hosts must recover once all faults are healed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The databases that are not replicated.
const SINGLE_ENGINES: [Engine; 4] = [Engine::Sqlite, Engine::Postgres, Engine::Mariadb, Engine::Mysql];

/// Tests of Forebay under faults, over time and through an upgrade
#[derive(Parser)]
enum Command {
    /// Run hosts under faults, and check the histories
    Run {
        #[command(flatten)]
        options: RunOptions,
        /// Duration, which the groups of databases share equally. It is exceeded if that is necessary to inject each
        /// kind of fault once
        #[arg(long, default_value = "15")]
        minutes: u32,
        #[command(flatten)]
        pace: Pace,
    },
    /// Restart, remove and add hosts beside long calls, and check that nobody notices
    Deploy {
        #[command(flatten)]
        options: RunOptions,
        #[command(flatten)]
        pace: Pace,
    },
    /// Run hosts under a steady load, and check that their memory, descriptors and latency stay flat
    Soak {
        #[command(flatten)]
        options: RunOptions,
        #[command(flatten)]
        soak: Soak,
    },
    /// Replace the hosts with another binary under load, and then go back
    Upgrade {
        #[command(flatten)]
        options: RunOptions,
        #[command(flatten)]
        upgrade: Upgrade,
    },
    /// Check the history of an earlier run
    Check { history: PathBuf },
}

#[derive(Args, Clone)]
struct RunOptions {
    /// The `forebay` binary that the hosts start with
    #[arg(long)]
    binary: PathBuf,
    /// The file of the `ledger` pack
    #[arg(long)]
    pack: PathBuf,
    /// Directory for histories and logs
    #[arg(long)]
    output: PathBuf,
    /// Databases to test: those with the same number of nodes run together. Each command has a default
    #[arg(long, value_delimiter = ',')]
    engines: Vec<Engine>,
    /// Number of hosts that share a database server
    #[arg(long, default_value = "2")]
    hosts: NonZeroUsize,
    /// Repeats the random choices of an earlier run, though not their exact timing
    #[arg(long)]
    seed: Option<u64>,
}

#[derive(Args, Clone, Copy)]
struct Pace {
    /// Duration of the longest call of the canaries' neighbours
    #[arg(long, default_value = "90", value_parser = clap::value_parser!(i64).range(1..=240))]
    call_seconds: i64,
    /// Multiplies the time for which a canary may wait, for unoptimized hosts on a busy machine
    #[arg(long, default_value = "1", value_parser = clap::value_parser!(i64).range(1..=100))]
    slowdown: i64,
}

/// What the driver does to the hosts while the workload runs.
#[derive(Clone)]
enum Script {
    Chaos { duration: Duration, pace: Pace },
    Deploy(Pace),
    Soak(Soak),
    Upgrade(Upgrade),
}

#[derive(Clone)]
struct Setup {
    options: RunOptions,
    script: Script,
}

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    let (options, script) = match Command::parse() {
        Command::Check { history } => return check_file(&history).map(exit_code),
        Command::Run { options, minutes, pace } => {
            (options, Script::Chaos { duration: Duration::from_secs(60) * minutes, pace })
        }
        Command::Deploy { options, pace } => (options, Script::Deploy(pace)),
        Command::Soak { options, soak } => (options, Script::Soak(soak)),
        Command::Upgrade { options, upgrade } => (options, Script::Upgrade(upgrade)),
    };
    tokio::select! {
        passed = run_all(options, script) => passed.map(exit_code),
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
    }
}

fn exit_code(has_passed: bool) -> ExitCode {
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

async fn run_all(mut options: RunOptions, mut script: Script) -> anyhow::Result<bool> {
    use Engine::*;
    let (defaults, possible): (&[Engine], &[Engine]) = match script {
        Script::Chaos { .. } => {
            (&[Sqlite, Postgres, Mariadb, Patroni, MariadbReplication, Galera], Engine::value_variants())
        }
        Script::Deploy(_) => (&[Postgres, Mariadb], &[Postgres, Mariadb, Mysql]),
        Script::Soak(_) => (&[Sqlite, Postgres], &SINGLE_ENGINES),
        Script::Upgrade(_) => (&SINGLE_ENGINES, &SINGLE_ENGINES),
    };
    if options.engines.is_empty() {
        options.engines = defaults.to_vec();
    }
    ensure!(options.engines.iter().all(|engine| possible.contains(engine)), "this command runs only on {possible:?}");
    for engine in options.engines.extract_if(.., |engine| !engine.is_installed()) {
        ensure!(
            std::env::var_os("TESTS").is_none_or(|tests| tests != "all"),
            "the programs for {engine:?} are not installed"
        );
        eprintln!("*** SKIPPED: the programs for {engine:?} are not installed");
    }
    ensure!(!options.engines.is_empty(), "no engine can be tested");
    // Two cores can keep up with only one group at a time. Under load, Galera's nodes need most of both.
    let mut groups = BTreeMap::<usize, Vec<Engine>>::new();
    for (index, &engine) in options.engines.iter().enumerate() {
        // A deploy measures waits, so each engine has the machine to itself.
        let group = if matches!(script, Script::Deploy(_)) { index } else { engine.nodes() };
        groups.entry(group).or_default().push(engine);
    }
    if let Script::Chaos { duration, .. } = &mut script {
        *duration /= u32::try_from(groups.len())?;
    }
    let setup = &Setup { options, script };
    let options = &setup.options;
    let seed = options.seed.unwrap_or_else(|| history::now().cast_unsigned());
    println!("seed {seed}, output in {}", options.output.display());
    let run = async |engine: Engine| {
        let dir = std::path::absolute(&options.output)?.join(format!("{engine:?}-{seed}").to_lowercase());
        if dir.exists() {
            std::fs::remove_dir_all(&dir)?;
        }
        std::fs::create_dir_all(&dir)?;
        run::run(setup, engine, seed, &dir).await?;
        check_file(&dir.join(run::HISTORY_FILE))
    };
    let mut results = Vec::new();
    for group in groups.into_values() {
        results.extend(try_join_all(group.into_iter().map(&run)).await?);
    }
    Ok(results.into_iter().all(|passed| passed))
}

/// Prints the report for a history file. Returns whether it passed.
fn check_file(path: &Path) -> anyhow::Result<bool> {
    let mut checker = Checker::default();
    history::read(path, |record| _ = checker.update(&[record]))?;
    println!("{}\n{checker}", path.display());
    Ok(checker.has_passed())
}

async fn within<T>(timeout: Duration, future: impl Future<Output = T>) -> anyhow::Result<T> {
    tokio::time::timeout_at(env::deadline(timeout), future)
        .await
        .ok()
        .with_context(|| format!("timed out after {timeout:?}"))
}
