//! `forebay-bench peers`: one fixed workload on Forebay and on its *peers*, the durable execution systems Restate and
//! DBOS. A *row* is one variant of the workload, and a *push* is a request that starts a flow.
//!
//! A round measures each row on each of its systems in turn, and only one system runs at a time. The method is described
//! in `docs/reference/performance.md`. The Node.js programs are in `tests/bench/peers`.

mod measure;
mod rows;
mod systems;
mod table;
mod usage;
mod workload;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::builder::PossibleValuesParser;
use clap::{Args, ValueEnum, value_parser};
use forebay_platform::env::Env;
use forebay_testkit::database::{self, DatabaseServer};

use self::measure::{Measurement, Sample};
pub(crate) use self::rows::KEYS;
use self::rows::{ROWS, Row, System};
use self::systems::Running;
pub(crate) use self::systems::{api_settings, postmaster, start_postgres};
use self::table::{Report, RowReport, SystemReport};
pub(crate) use self::usage::{DatabaseWork, cpu_time, reaped_cpu_time};
pub(crate) use self::workload::{Api, Behavior, Intake, POLL_INTERVAL, Pushes, node, tenant_name};
use crate::cluster::Build;
use crate::queue::Database;
use crate::report::{Machine, read};

/// Time allowed for starting a system, which may have to compile a pack or wait for shards to move.
const START_TIMEOUT: Duration = Duration::from_secs(180);
/// Time allowed for a row with a fixed number of flows.
const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Directory with `steps.fpk`, `ts-steps.fpk` and `ts-steps-clients.fpk`
    #[arg(long, value_name = "DIR", default_value = "target/packs")]
    packs: PathBuf,
    /// The host to measure [default: the `forebay` beside this program]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Also measure another build: a directory with its `forebay` and its packs
    #[arg(long, value_name = "DIR")]
    baseline: Option<PathBuf>,
    /// Rows to measure [default: all]
    #[arg(long, value_name = "ROW,..", value_delimiter = ',', value_parser = PossibleValuesParser::new(ROWS.map(|row| row.name)))]
    rows: Vec<String>,
    /// Systems to measure [default: those that each row compares]
    #[arg(long, value_name = "SYSTEM,..", value_delimiter = ',')]
    systems: Vec<System>,
    /// Number of times that each system is measured on each row
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u8).range(1..))]
    rounds: u8,
    /// Approximate duration of a row whose API answers at once. The warm-up adds at least half as much
    #[arg(long, value_name = "N", default_value = "3", value_parser = parse_seconds)]
    seconds: Duration,
    /// Seconds beyond twice that duration after which a system is reported as unfinished
    #[arg(long, value_name = "N", default_value = "20", value_parser = parse_seconds)]
    grace: Duration,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn parse_seconds(text: &str) -> anyhow::Result<Duration> {
    Ok(Duration::try_from_secs_f64(text.parse()?)?)
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let report = compare(&args, &ROWS, env).await?;
    if args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        report.print();
    }
    Ok(())
}

async fn compare(args: &Arguments, rows: &[Row], env: &Env) -> anyhow::Result<Report> {
    let load_average = read("/proc/loadavg").split(' ').next().unwrap_or_default().to_owned();
    let mut rows = select(args, rows);
    ensure!(!rows.is_empty(), "none of these systems runs any of these rows");
    let bench = Bench::prepare(args, &rows, env)?;
    for round in 0..usize::from(args.rounds) {
        for RowReport { row, systems } in &mut rows {
            // Each round starts with another system, so that none always follows the same one.
            for index in (round..round + systems.len()).map(|index| index % systems.len()).collect::<Vec<_>>() {
                let report = &mut systems[index];
                if report.unfinished {
                    continue;
                }
                let label = format!("round {}, {}, {}", round + 1, row.name, report.system.name());
                let start = env.clock.monotonic();
                let sample = bench.measure(row, report.system).await.with_context(|| label.clone())?;
                let result =
                    sample.as_ref().map_or("unfinished".to_owned(), |sample| row.metric.describe(sample.value));
                eprintln!("{label}: {result} (took {:.1} s)", (env.clock.monotonic() - start).as_secs_f64());
                report.unfinished = sample.is_none();
                report.samples.extend(sample);
            }
        }
    }
    rows.iter_mut().for_each(RowReport::summarize);
    Ok(Report { machine: Machine::detect(), load_average, rows })
}

/// Returns an empty report for each selected row and system.
fn select(args: &Arguments, rows: &[Row]) -> Vec<RowReport> {
    let is_selected = |row: &Row, system: System| match args.systems.as_slice() {
        [] => row.is_default(system) && (args.baseline.is_some() || !system.is_baseline()),
        systems => systems.contains(&system),
    };
    let rows = rows.iter().copied().filter(|row| args.rows.is_empty() || args.rows.iter().any(|name| name == row.name));
    let reports = rows.map(|row| {
        let systems = System::value_variants().iter().copied();
        let systems = systems.filter(|system| row.supports(*system) && is_selected(&row, *system));
        let empty = |system| SystemReport { system, unfinished: false, summary: None, samples: Vec::new() };
        RowReport { row, systems: systems.map(empty).collect() }
    });
    reports.filter(|report| !report.systems.is_empty()).collect()
}

/// What the measurements share.
struct Bench<'a> {
    args: &'a Arguments,
    /// By system and pack.
    builds: BTreeMap<(System, &'static str), Build>,
    postgres: Option<DatabaseServer>,
    env: &'a Env,
}

impl<'a> Bench<'a> {
    fn prepare(args: &'a Arguments, rows: &[RowReport], env: &'a Env) -> anyhow::Result<Self> {
        let mut builds = BTreeMap::new();
        for RowReport { row, systems } in rows {
            for SystemReport { system, .. } in systems {
                if system.is_peer() {
                    systems::ensure_peers_installed()?;
                } else {
                    builds.insert((*system, row.pack(*system)), find_build(args, *system, row.pack(*system))?);
                }
            }
        }
        if is_in_memory(&std::env::temp_dir()) {
            eprintln!("warning: the temporary directory is in memory, so syncs cost nothing; set TMPDIR to a disk");
        }
        let needs_postgres = rows.iter().any(|report| report.row.database == Database::Postgres);
        let postgres = if needs_postgres { Some(start_postgres()?) } else { None };
        Ok(Self { args, builds, postgres, env })
    }

    /// Starts a system, measures it and stops it. Returns `None` if it runs out of time.
    async fn measure(&self, row: &Row, system: System) -> anyhow::Result<Option<Sample>> {
        let api = Api::start().await?;
        let postgres = self.postgres.as_ref().filter(|_| row.database == Database::Postgres);
        let url = postgres.map(DatabaseServer::create_database).transpose()?;
        let start = async {
            match system {
                System::Restate => Running::restate(row, &api).await,
                System::Dbos => Running::dbos(url.as_deref().context("DBOS needs PostgreSQL")?, &api).await,
                _ => {
                    let build = &self.builds[&(system, row.pack(system))];
                    Running::forebay(build, row, url.as_deref(), &api, self.env).await
                }
            }
        };
        let running = tokio::time::timeout(START_TIMEOUT, start).await.context("the system did not start")??;
        let mut pids = running.pids()?;
        pids.extend(postgres.map(postmaster).transpose()?);
        let measurement = Measurement {
            row,
            system: &running,
            is_ordered: system != System::Dbos,
            pids,
            api: &api,
            postgres,
            duration: self.args.seconds,
            env: self.env,
        };
        let expected = if row.traffic.is_some() { TRAFFIC_TIMEOUT } else { 2 * self.args.seconds };
        let sample = tokio::time::timeout(expected + self.args.grace, measurement.run()).await;
        if sample.is_err() {
            eprintln!("{} ran out of time. Its log ends with:\n{}", system.name(), running.log_tail());
        }
        running.stop().await?;
        if let Some((server, url)) = postgres.zip(url) {
            // Otherwise the next system would pay for vacuuming this one's tables.
            server.execute(&format!("DROP DATABASE {} WITH (FORCE)", database::name(&url)))?;
        }
        sample.ok().transpose()
    }
}

/// Finds the host and the pack of one of Forebay's systems.
fn find_build(args: &Arguments, system: System, pack: &str) -> anyhow::Result<Build> {
    let (binary, packs) = if system.is_baseline() {
        let dir = args.baseline.as_ref().context("a baseline system needs --baseline")?;
        (dir.join("forebay"), dir)
    } else {
        (host_binary(args.binary.as_deref())?, &args.packs)
    };
    Build::new(binary, packs.join(pack).with_extension("fpk"))
}

/// Returns `binary`, or else the host beside this program.
pub(crate) fn host_binary(binary: Option<&Path>) -> anyhow::Result<PathBuf> {
    match binary {
        Some(binary) => Ok(binary.to_owned()),
        None => Ok(std::env::current_exe()?.with_file_name("forebay")),
    }
}

fn is_in_memory(dir: &Path) -> bool {
    const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;
    rustix::fs::statfs(dir).is_ok_and(|stats| stats.f_type == TMPFS_MAGIC)
}

#[cfg(test)]
mod tests {
    use forebay_testkit::needs;

    use super::rows::{Flow, Traffic};
    use super::workload::Capacity;
    use super::*;

    mod extended {
        use super::*;

        #[tokio::test]
        #[ignore = "needs node"]
        async fn measures_and_verifies_forebay_without_the_peers() -> anyhow::Result<()> {
            needs::declared("node");
            let pack = forebay_builder::testing::pack("steps");
            let args = Arguments {
                packs: pack.with_file_name(""),
                binary: Some(forebay_testkit::paths::profile_directory().join("forebay")),
                baseline: None,
                rows: ["five-steps", "idle", "paced", "queued"].map(String::from).into(),
                systems: vec![System::Rust],
                rounds: 1,
                seconds: Duration::ZERO,
                grace: Duration::from_secs(120),
                json: false,
            };
            let few = |flows| Traffic { warm_up_flows: 1, ..Traffic::burst(flows, 100) };
            let paced = Row::fixed("paced", 2, Traffic { flows_per_second: Some(50), ..few(5) });
            let mut queued = Row::fixed("queued", 3, few(1).with_capacity(Capacity::QueuesBeyond(1)));
            queued.flow = Flow::Parallel;
            let report = compare(&args, &[&ROWS[..], &[paced, queued]].concat(), &Env::system()).await?;
            let samples = Vec::from_iter(report.rows.iter().flat_map(|row| &row.systems[0].samples));
            assert_eq!(Vec::from_iter(samples.iter().map(|sample| sample.flows)), [64, 1, 5, 1]);
            Ok(())
        }
    }
}
