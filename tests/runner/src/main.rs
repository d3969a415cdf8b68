//! Runs the tiers, parts and campaigns of `tests/plan.toml`. The Makefile builds the tests, and then starts this.
//!
//! `cargo test` runs one binary at a time, has no time limits, and reports no times. nextest has all that, but it would
//! have to be installed, and its process for each test could not share a database server.

mod binaries;
mod job;
mod plan;
mod report;

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{Parser, ValueEnum};
use forebay_platform::env::{self, Env};
use futures_util::{StreamExt, stream};
use tokio::signal::unix::{SignalKind, signal};

use crate::plan::{Job, Part, Plan, Tier};
use crate::report::Report;

const PLAN_FILE: &str = "tests/plan.toml";
/// Time beyond its duration in which a campaign that keeps its own time must have reached its verdict.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// Most tests spend part of their time waiting for a process, a sync or a timer.
const JOBS_PER_CORE: usize = 2;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(20);

/// Runs tests. Use `make test`, `make check`, `make test-all` or `make campaign`
#[derive(Parser)]
struct Options {
    tier: Tier,
    /// The JSON messages of the Cargo command that has built the tests. The logs and times are written beside them
    #[arg(long)]
    binaries: PathBuf,
    /// Run only these parts, or this campaign
    #[arg(long, value_delimiter = ',')]
    part: Vec<String>,
    /// Run only the tests whose names contain this
    #[arg(long, default_value = "")]
    filter: String,
    /// Number of tests that run at a time [default: two for each core]
    #[arg(long)]
    jobs: Option<NonZeroUsize>,
    /// Duration of a campaign, without its build
    #[arg(long, env = "MINUTES", value_parser = clap::value_parser!(u32).range(1..))]
    minutes: u32,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<ExitCode> {
    let options = Options::parse();
    let plan: Plan = toml::from_str(&std::fs::read_to_string(PLAN_FILE)?).context(PLAN_FILE)?;
    let binaries = binaries::load(&options.binaries)?;
    let parts = select(&plan, &options)?;
    let mut jobs = plan.jobs(&binaries, &options.filter).context(PLAN_FILE)?;
    jobs.retain(|job| parts.iter().any(|part| part.name == job.part.name));
    ensure!(!jobs.is_empty(), "no test of this tier or part has `{}` in its name", options.filter);
    prepare(&jobs)?;

    // The jobs have process groups of their own, which no signal of the terminal reaches. Dropping a job kills it.
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let run = async {
        match options.tier {
            Tier::Campaign => run_campaign(&jobs, &options).await,
            _ => run_tier(&jobs, &plan, &parts, &options).await,
        }
    };
    tokio::select! {
        has_passed = run => Ok(if has_passed? { ExitCode::SUCCESS } else { ExitCode::FAILURE }),
        _ = interrupt.recv() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
        _ = hangup.recv() => bail!("the terminal was closed"),
    }
}

fn select<'a>(plan: &'a Plan, options: &Options) -> anyhow::Result<Vec<&'a Part>> {
    let named: Vec<&Part> = options.part.iter().map(|name| plan.part(name)).collect::<anyhow::Result<_>>()?;
    if options.tier == Tier::Campaign {
        let campaigns = describe(plan.parts.iter().filter(|part| part.tier == Tier::Campaign));
        let is_one_campaign = matches!(named[..], [part] if part.tier == Tier::Campaign);
        ensure!(is_one_campaign, "run `make campaign NAME=.. MINUTES=..` with one of these names:\n{campaigns}");
    } else if let Some(Part { name, .. }) = named.iter().find(|part| part.tier == Tier::Campaign) {
        bail!("`{name}` is a campaign: run `make campaign NAME={name} MINUTES=..`");
    }
    Ok(if named.is_empty() { plan.parts.iter().filter(|part| part.tier <= options.tier).collect() } else { named })
}

fn describe<'a>(parts: impl Iterator<Item = &'a Part>) -> String {
    parts.map(|part| format!("    {:<18}{}\n", part.name, part.about)).collect()
}

/// Installs and builds what the jobs' parts need.
fn prepare(jobs: &[Job<'_>]) -> anyhow::Result<()> {
    let mut setup = Command::new(".ci/setup");
    setup.args(BTreeSet::from_iter(jobs.iter().flat_map(|job| &job.part.needs)));
    ensure!(setup.status()?.success(), "failed to install what the tests need");
    for script in BTreeSet::from_iter(jobs.iter().flat_map(|job| &job.part.prepare)) {
        ensure!(job::shell(script).status()?.success(), "`{script}` failed");
    }
    Ok(())
}

async fn run_tier(jobs: &[Job<'_>], plan: &Plan, parts: &[&Part], options: &Options) -> anyhow::Result<bool> {
    let mut report = run_jobs(jobs, options).await?;
    let times = options.binaries.with_file_name("times.txt");
    std::fs::write(&times, report.times())?;
    println!("The time of each suite and of the slowest tests is in {}\n", times.display());

    println!("This has left out the following. `make test-all PART=NAME` runs one part alone.");
    if !options.filter.is_empty() {
        println!("  All tests without `{}` in their names", options.filter);
    }
    for tier in [Tier::Test, Tier::Check, Tier::TestAll] {
        let is_left_out = |part: &&Part| part.tier == tier && parts.iter().all(|run| run.name != part.name);
        let list = describe(plan.parts.iter().filter(is_left_out));
        if let Some(target) = tier.to_possible_value().filter(|_| !list.is_empty()) {
            print!("  make {}\n{list}", target.get_name());
        }
    }
    println!("  make campaign\n    lists the long searches for rare faults\n");
    report.print_findings();
    println!("{} passed, {} failed", report.finished() - report.failed(), report.failed());
    Ok(report.failed() == 0)
}

/// Repeats the jobs until one fails or the time is up. A round that is still running then does not count.
async fn run_campaign(jobs: &[Job<'_>], options: &Options) -> anyhow::Result<bool> {
    let Part { name, keeps_time, .. } = jobs[0].part;
    let minutes = options.minutes;
    let duration = Duration::from_secs(60) * minutes;
    let deadline = env::deadline(if *keeps_time { duration + VERDICT_TIMEOUT } else { duration });
    let mut rounds = 0;
    while let Ok(report) = tokio::time::timeout_at(deadline, run_jobs(jobs, options)).await {
        let report = report?;
        rounds += 1;
        report.print_findings();
        if report.failed() > 0 {
            println!("{name}: FAILED in round {rounds}");
            return Ok(false);
        }
        println!("{name}: round {rounds} has passed");
        if *keeps_time {
            break;
        }
    }
    match rounds {
        0 => println!("{name}: INCONCLUSIVE, because no round has ended in {minutes} min. Raise MINUTES."),
        _ => println!("{name}: PASSED, with {rounds} complete round(s) in {minutes} min"),
    }
    Ok(rounds > 0)
}

async fn run_jobs(jobs: &[Job<'_>], options: &Options) -> anyhow::Result<Report> {
    let cores = std::thread::available_parallelism()?.get();
    let concurrency = options.jobs.map_or(cores * JOBS_PER_CORE, NonZeroUsize::get);
    let total: usize = jobs.iter().map(|job| job.ids().len()).sum();
    let mut running = stream::iter(jobs.iter().enumerate())
        .map(async |(index, job)| {
            let log = options.binaries.with_file_name(format!("{}-{index}.log", job.part.name));
            job::run(job, &log, job.time_limit()).await.map(|outcomes| (job, outcomes))
        })
        .buffer_unordered(concurrency);

    let clock = Env::system().clock;
    let started = clock.monotonic();
    let mut report = Report::default();
    let mut progress = tokio::time::interval(PROGRESS_INTERVAL);
    let print_progress = |report: &Report| {
        let seconds = (clock.monotonic() - started).as_secs();
        let time = format!("{}:{:02}", seconds / 60, seconds % 60);
        println!("{time:>6}  {} of {total} tests have run, and {} failed", report.finished(), report.failed());
    };
    loop {
        tokio::select! {
            _ = progress.tick() => print_progress(&report),
            next = running.next() => match next.transpose()? {
                Some((job, outcomes)) => report.add(job, outcomes),
                None => break,
            },
        }
    }
    print_progress(&report);
    Ok(report)
}
