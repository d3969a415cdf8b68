//! Simulates seeds on all cores, each in a process of its own.
//!
//! A process has statics, such as the counters that seed hash maps, so a seed repeats itself only in a fresh one.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use forebay_platform::env;
use futures_util::{StreamExt, TryStreamExt, stream};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use super::paths;
use super::report::{Report, Summary, TRACE_FILE};
use super::script::Mode;
use crate::within;

/// The variable that makes the test binary simulate a [`Job`] instead of running the test that it was asked for.
const JOB_VARIABLE: &str = "SIMULATION_JOB";
/// CPU time after which a seed counts as looping. Unlike real time, it does not depend on the machine's load.
const CPU_SECONDS_MAX: u64 = 200;
/// Real time after which a seed counts as blocked. A seed needs far less even with a tenth of a core.
const TIMEOUT: Duration = Duration::from_secs(10 * CPU_SECONDS_MAX);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
struct Job {
    seed: u64,
    mode: Mode,
    dir: PathBuf,
}

/// If this process was started for a seed, simulates that and exits.
pub(super) fn serve_job() {
    if let Ok(job) = std::env::var(JOB_VARIABLE) {
        let Job { seed, mode, dir } = serde_json::from_str(&job).expect("the job is valid");
        // The process ends with SIGXCPU, which its parent reports.
        let limit = Rlimit { current: Some(CPU_SECONDS_MAX), maximum: getrlimit(Resource::Cpu).maximum };
        setrlimit(Resource::Cpu, limit).expect("failed to limit the CPU time");
        super::script::run(seed, mode, &dir);
    }
}

/// Simulates each of `seeds` `runs` times. Fails at the first violation, or if a seed does not repeat its trace.
pub(super) async fn search(seeds: impl Iterator<Item = u64>, runs: usize) -> anyhow::Result<Summary> {
    compile_packs().await?;
    let check = async |seed| {
        let report = simulate_in_temporary_directory(seed, Mode::Simulate).await?;
        for _ in 1..runs {
            let digest = simulate_in_temporary_directory(seed, Mode::Simulate).await?.digest;
            ensure!(
                digest == report.digest,
                "seed {seed} has two traces. Compare those of `make simulate SEED={seed}`"
            );
        }
        Ok(report)
    };
    let mut reports = stream::iter(seeds).map(check).buffer_unordered(env::cores());
    let mut summary = Summary::default();
    let mut progress_at = env::deadline(PROGRESS_INTERVAL);
    while let Some(report) = reports.try_next().await? {
        summary.add(report);
        if env::has_passed(progress_at) {
            println!("{} seeds and {} faults so far", summary.seeds, summary.faults());
            progress_at = env::deadline(PROGRESS_INTERVAL);
        }
    }
    Ok(summary)
}

/// Simulates one seed, and keeps its trace, history and database.
pub(super) async fn inspect(seed: u64) -> anyhow::Result<Summary> {
    compile_packs().await?;
    let dir = paths::output().join(seed.to_string());
    let _ = std::fs::remove_dir_all(&dir);
    std::fs::create_dir(&dir)?;
    println!("The trace is in {}, beside the history and the database.", dir.join(TRACE_FILE).display());
    let report = simulate(seed, Mode::Trace, &dir).await?;
    println!("Its digest is {:016x}.", report.digest);
    let mut summary = Summary::default();
    summary.add(report);
    Ok(summary)
}

async fn compile_packs() -> anyhow::Result<()> {
    paths::build_packs();
    std::fs::create_dir_all(paths::compiled_packs())?;
    // Two hosts with the same seed would write to the same temporary file in the cache.
    let lock = File::create(paths::output().join("compiling.lock"))?;
    lock.lock()?;
    simulate_in_temporary_directory(0, Mode::Compile).await.map(drop)
}

async fn simulate_in_temporary_directory(seed: u64, mode: Mode) -> anyhow::Result<Report> {
    simulate(seed, mode, tempfile::tempdir_in(paths::output())?.path()).await
}

async fn simulate(seed: u64, mode: Mode, dir: &Path) -> anyhow::Result<Report> {
    let job = serde_json::to_string(&Job { seed, mode, dir: dir.canonicalize()? })?;
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--exact", "simulation::seeds_break_no_rule", "--nocapture"]).env(JOB_VARIABLE, job);
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let result = async {
        let output = within(TIMEOUT, output).await??;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "{errors}violation: Malfunction (1), the process has crashed: {}",
            output.status
        );
        let report = Report::read(dir)?;
        if let Some(failure) = report.failure() {
            bail!("the last events were:\n{failure}");
        }
        Ok(report)
    };
    result.await.with_context(|| format!("seed {seed} has failed. Repeat it with `make simulate SEED={seed}`"))
}
