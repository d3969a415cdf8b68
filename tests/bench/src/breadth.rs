//! `forebay-bench breadth`: what each feature costs through each interface, at a usual size and at ten times that.
//!
//! Each case has a new host on SQLite with default settings. It runs once at the size 1 to warm up, and then at both
//! sizes. A case fails unless its work has the right result.

mod cases;
mod host;
mod inputs;

use std::path::PathBuf;

use anyhow::ensure;
use clap::Args;
use forebay_platform::env::Env;
use serde::Serialize;

use self::cases::{CASES, Case};
use self::host::{Host, Setup};
use crate::peers::host_binary;
use crate::report::Machine;

const FACTOR: u32 = 10;
/// The most that the larger size should cost, as a multiple of the usual one.
const RATIO_MAX: f64 = 12.0;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Directory with the packs `scripted`, `ts-scripted` and `csv-import`
    #[arg(long, value_name = "DIR")]
    packs: PathBuf,
    /// The host to measure [default: the `forebay` beside this program]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Features such as `sleeps`, or single cases such as `sleeps/rust` [default: all]
    #[arg(long, value_name = "CASE,..", value_delimiter = ',')]
    cases: Vec<String>,
    /// Seed of the inputs
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct Report {
    machine: Machine,
    seed: u64,
    rows: Vec<Row>,
}

/// The times are the CPU time of the host, and of the `forebay` commands that the case runs.
#[derive(Debug, Serialize)]
struct Row {
    case: &'static str,
    size: u32,
    unit: &'static str,
    usual_ms: f64,
    tenfold_ms: f64,
    ratio: f64,
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    for name in &args.cases {
        let names = Vec::from_iter(CASES.iter().map(|case| case.name)).join(", ");
        ensure!(CASES.iter().any(|case| case.is_named(name)), "there is no case `{name}`: choose among {names}");
    }
    let cache = tempfile::tempdir()?;
    let setup = Setup {
        binary: host_binary(args.binary.as_deref())?,
        pack_file: &|name| args.packs.join(name).with_extension("fpk"),
        cache: cache.path().to_owned(),
        seed: args.seed,
        env: env.clone(),
    };
    let mut report = Report { machine: Machine::detect(), seed: args.seed, rows: Vec::new() };
    if !args.json {
        println!("breadth: CPU time at a usual size and at {FACTOR} times that, with the seed {}", args.seed);
        println!("  on {}", report.machine.describe());
        println!(
            "  {:<22} {:<18} {:>8} {:>10} {:>6} {:>8}",
            "case", "size", "usual ms", "tenfold ms", "ratio", "ms each"
        );
    }
    let mut failed = Vec::new();
    for case in CASES.iter().filter(|case| args.cases.is_empty() || args.cases.iter().any(|name| case.is_named(name))) {
        match measure(case, &setup).await {
            Ok(row) if args.json => report.rows.push(row),
            Ok(row) => row.print(),
            Err(error) => {
                eprintln!("  {:<22} failed: {error:#}", case.name);
                failed.push(case.name);
            }
        }
    }
    if args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    }
    ensure!(failed.is_empty(), "these cases have failed: {}", failed.join(", "));
    Ok(())
}

async fn measure(case: &Case, setup: &Setup<'_>) -> anyhow::Result<Row> {
    let mut host = Host::start(setup, case.pack).await?;
    host.measure(case.work, 1).await?;
    let usual_ms = host.measure(case.work, case.size).await?.as_secs_f64() * 1_000.0;
    let tenfold_ms = host.measure(case.work, FACTOR * case.size).await?.as_secs_f64() * 1_000.0;
    host.kill().await?;
    Ok(Row { case: case.name, size: case.size, unit: case.unit, usual_ms, tenfold_ms, ratio: tenfold_ms / usual_ms })
}

impl Row {
    fn print(&self) {
        let Self { case, size, unit, usual_ms, tenfold_ms, ratio } = self;
        let each_ms = tenfold_ms / f64::from(FACTOR * size);
        let verdict = if *ratio > RATIO_MAX { format!("  above {RATIO_MAX}") } else { String::new() };
        let size = format!("{size} {unit}");
        println!("  {case:<22} {size:<18} {usual_ms:>8.0} {tenfold_ms:>10.0} {ratio:>6.1} {each_ms:>8.3}{verdict}");
    }
}

#[cfg(test)]
mod tests {
    mod extended {
        use anyhow::Context;
        use forebay_builder::testing::{pack, shared_cache};
        use forebay_testkit::paths::profile_directory;

        use super::super::*;

        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "needs node postgres"]
        async fn each_case_has_the_right_result() -> anyhow::Result<()> {
            let binary = profile_directory().join("forebay");
            let setup = Setup { binary, pack_file: &pack, cache: shared_cache(), seed: 1, env: Env::system() };
            for case in CASES {
                let mut host = Host::start(&setup, case.pack).await?;
                // Like the benchmark, this repeats the work on one host.
                for size in [1, 2] {
                    host.measure(case.work, size).await.context(case.name)?;
                }
                host.kill().await?;
            }
            Ok(())
        }
    }
}
