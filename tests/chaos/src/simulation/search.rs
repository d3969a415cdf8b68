//! Searches for violations by simulating many random seeds on all cores, each in a process of its own.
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
use tokio::sync::OnceCell;

use super::outage::Outage;
use super::paths;
use super::report::{Report, Summary, TRACE_FILE};
use super::script::Mode;
use crate::within;

/// The variable that makes the test binary simulate a [`Job`] instead of running the test that it was asked for.
const JOB_VARIABLE: &str = "SIMULATION_JOB";
/// CPU time after which a seed counts as looping. Unlike real time, it does not depend on the machine's load.
const CPU_SECONDS_MAX: u64 = 200;
/// The same for an outage, with which the host may run for two simulated hours.
const OUTAGE_CPU_SECONDS_MAX: u64 = 600;
/// An outage gets another second for this many of its mails.
const MAILS_PER_CPU_SECOND: u64 = 5;
/// A seed counts as blocked after this many times its CPU time. It needs far less even with a tenth of a core.
const TIMEOUT_FACTOR: u64 = 10;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
struct Job {
    seed: u64,
    outage: Option<Outage>,
    mode: Mode,
    dir: PathBuf,
}

impl Job {
    fn cpu_seconds_max(&self) -> u64 {
        self.outage
            .map_or(CPU_SECONDS_MAX, |outage| OUTAGE_CPU_SECONDS_MAX + outage.mails as u64 / MAILS_PER_CPU_SECOND)
    }
}

/// If this process was started for a seed, simulates that and exits.
pub(super) fn serve_job() {
    if let Ok(job) = std::env::var(JOB_VARIABLE) {
        let job: Job = serde_json::from_str(&job).expect("the job is valid");
        // The process ends with SIGXCPU, which its parent reports.
        let limit = Rlimit { current: Some(job.cpu_seconds_max()), maximum: getrlimit(Resource::Cpu).maximum };
        setrlimit(Resource::Cpu, limit).expect("failed to limit the CPU time");
        super::script::run(job.seed, job.outage, job.mode, &job.dir);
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

/// Simulates a given outage. Keeps its history and database if it fails.
pub(super) async fn simulate_outage(outage: Outage) -> anyhow::Result<()> {
    compile_packs().await?;
    let dir = tempfile::tempdir_in(paths::output())?;
    let job = Job { seed: 0, outage: Some(outage), mode: Mode::Simulate, dir: dir.path().canonicalize()? };
    let result = run_job(&job).await.map(drop);
    result.with_context(|| format!("{outage:?} has failed. Its history and database are in {}", dir.keep().display()))
}

/// Fills the cache of compiled packs. That starts a whole host, so a process does it only once.
async fn compile_packs() -> anyhow::Result<()> {
    static COMPILED: OnceCell<()> = OnceCell::const_new();
    COMPILED.get_or_try_init(start_compiling_host).await.copied()
}

async fn start_compiling_host() -> anyhow::Result<()> {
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
    let outage = Outage::of_seed(seed);
    let result = run_job(&Job { seed, outage, mode, dir: dir.canonicalize()? }).await;
    let during = outage.map(|outage| format!(" with {outage:?}")).unwrap_or_default();
    result.with_context(|| format!("seed {seed} has failed{during}. Repeat it with `make simulate SEED={seed}`"))
}

async fn run_job(job: &Job) -> anyhow::Result<Report> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--exact", "simulation::seeds_break_no_rule", "--nocapture"]);
    command.env(JOB_VARIABLE, serde_json::to_string(job)?);
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = within(Duration::from_secs(TIMEOUT_FACTOR * job.cpu_seconds_max()), output).await??;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{errors}violation: Malfunction (1), the process has crashed: {}", output.status);
    let report = Report::read(&job.dir)?;
    if let Some(failure) = report.failure() {
        bail!("the last events were:\n{failure}");
    }
    Ok(report)
}
