//! `forebay-bench peers`: one fixed workload on Forebay, Restate and DBOS.
//!
//! A round measures each row on each of its systems in turn, and only one system runs at a time. The method is described
//! in `docs/reference/performance.md`. The Node.js programs are in `tests/bench/peers`.

mod measure;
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
use serde::Serialize;

use self::measure::{Measurement, Sample};
pub(crate) use self::systems::api_settings;
use self::systems::{Build, Running};
use self::table::{Report, RowReport, SystemReport};
pub(crate) use self::usage::cpu_time;
pub(crate) use self::workload::{Api, Intake, POLL_INTERVAL, Pushes};
use crate::queue::{Database, start_server};
use crate::report::{Machine, read};

/// Number of ordering keys.
pub(crate) const KEYS: u64 = 512;
/// Time allowed for starting a system, which may have to compile a pack or wait for shards to move.
const START_TIMEOUT: Duration = Duration::from_secs(180);

const ROWS: [Row; 12] = [
    Row::throughput("no-steps", 0),
    Row { keys: 1, ..Row::throughput("one-key", 0) },
    Row::throughput("five-steps", 5),
    Row::latency("idle", 5),
    Row::latency("400-steps", 400),
    Row { is_compared: false, ..Row::latency("25-steps", 25) },
    Row { is_compared: false, ..Row::latency("50-steps", 50) },
    Row { is_compared: false, ..Row::latency("100-steps", 100) },
    Row::throughput("pg-no-steps", 0).on_postgres(),
    Row::throughput("pg-five-steps", 5).on_postgres(),
    Row::latency("pg-idle", 5).on_postgres(),
    Row { hosts: 3, ..Row::latency("pg-idle-three-hosts", 5).on_postgres() },
];

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Directory with `steps.fpk` and `ts-steps.fpk`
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
    /// Approximate duration of a measurement. The warm-up adds at least half as much
    #[arg(long, value_name = "N", default_value = "3", value_parser = parse_seconds)]
    seconds: Duration,
    /// Seconds beyond twice that duration after which a system is reported as unfinished
    #[arg(long, value_name = "N", default_value = "20", value_parser = parse_seconds)]
    grace: Duration,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

fn parse_seconds(text: &str) -> anyhow::Result<Duration> {
    Ok(Duration::try_from_secs_f64(text.parse()?)?)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
enum System {
    Restate,
    Dbos,
    /// Forebay with the Rust pack
    Rust,
    /// Forebay with the TypeScript pack
    Typescript,
    BaselineRust,
    BaselineTypescript,
}

impl System {
    fn name(self) -> String {
        self.to_possible_value().expect("no variant is skipped").get_name().to_owned()
    }

    fn is_peer(self) -> bool {
        matches!(self, Self::Restate | Self::Dbos)
    }

    fn is_baseline(self) -> bool {
        matches!(self, Self::BaselineRust | Self::BaselineTypescript)
    }

    fn is_typescript_pack(self) -> bool {
        matches!(self, Self::Typescript | Self::BaselineTypescript)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
enum Metric {
    /// Flows per second under load.
    #[serde(rename = "flows_per_second")]
    Throughput,
    /// Milliseconds from sending a push to an idle system until its last step reaches the API.
    #[serde(rename = "milliseconds_to_last_step")]
    Latency,
}

/// A variant of the workload.
#[derive(Debug, Clone, Copy, Serialize)]
struct Row {
    name: &'static str,
    metric: Metric,
    steps: u32,
    keys: u64,
    database: Database,
    hosts: usize,
    /// Whether all systems run the row by default. Otherwise only the TypeScript pack does.
    #[serde(skip)]
    is_compared: bool,
}

impl Row {
    const fn throughput(name: &'static str, steps: u32) -> Self {
        let metric = Metric::Throughput;
        Self { name, metric, steps, keys: KEYS, database: Database::Sqlite, hosts: 1, is_compared: true }
    }

    const fn latency(name: &'static str, steps: u32) -> Self {
        Self { metric: Metric::Latency, ..Self::throughput(name, steps) }
    }

    const fn on_postgres(self) -> Self {
        Self { database: Database::Postgres, ..self }
    }

    fn supports(&self, system: System) -> bool {
        match system {
            System::Restate => self.database == Database::Sqlite,
            System::Dbos => self.database == Database::Postgres && self.hosts == 1,
            _ => true,
        }
    }
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let report = compare(&args, env).await?;
    if args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        report.print();
    }
    Ok(())
}

async fn compare(args: &Arguments, env: &Env) -> anyhow::Result<Report> {
    let load_average = read("/proc/loadavg").split(' ').next().unwrap_or_default().to_owned();
    let mut rows = select(args);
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
fn select(args: &Arguments) -> Vec<RowReport> {
    let is_selected = |row: &Row, system: System| match args.systems.as_slice() {
        [] => (row.is_compared || system.is_typescript_pack()) && (args.baseline.is_some() || !system.is_baseline()),
        systems => systems.contains(&system),
    };
    let rows = ROWS.into_iter().filter(|row| args.rows.is_empty() || args.rows.iter().any(|name| name == row.name));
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
    builds: BTreeMap<System, Build>,
    postgres: Option<DatabaseServer>,
    env: &'a Env,
}

impl<'a> Bench<'a> {
    fn prepare(args: &'a Arguments, rows: &[RowReport], env: &'a Env) -> anyhow::Result<Self> {
        let mut builds = BTreeMap::new();
        for system in rows.iter().flat_map(|row| &row.systems).map(|report| report.system) {
            if system.is_peer() {
                systems::ensure_peers_installed()?;
                continue;
            }
            let (binary, packs) = if system.is_baseline() {
                let dir = args.baseline.as_ref().context("a baseline system needs --baseline")?;
                (dir.join("forebay"), dir)
            } else {
                (host_binary(args.binary.as_deref())?, &args.packs)
            };
            let pack = packs.join(if system.is_typescript_pack() { "ts-steps.fpk" } else { "steps.fpk" });
            ensure!(pack.is_file(), "{} is missing: `make bench NAME=peers` builds it", pack.display());
            builds.insert(system, Build { binary, pack, cache: tempfile::tempdir()? });
        }
        if is_in_memory(&std::env::temp_dir()) {
            eprintln!("warning: the temporary directory is in memory, so syncs cost nothing; set TMPDIR to a disk");
        }
        let needs_postgres = rows.iter().any(|report| report.row.database == Database::Postgres);
        let postgres = if needs_postgres { start_server(Database::Postgres)? } else { None };
        Ok(Self { args, builds, postgres, env })
    }

    /// Starts a system, measures it and stops it. Returns `None` if it runs out of time.
    async fn measure(&self, row: &Row, system: System) -> anyhow::Result<Option<Sample>> {
        let api = Api::start().await?;
        let postgres = self.postgres.as_ref().filter(|_| row.database == Database::Postgres);
        let url = postgres.map(DatabaseServer::create_database).transpose()?;
        let start = async {
            match system {
                System::Restate => Running::restate(&api).await,
                System::Dbos => Running::dbos(url.as_deref().context("DBOS needs PostgreSQL")?, &api).await,
                _ => Running::forebay(&self.builds[&system], row.hosts, url.as_deref(), &api, self.env).await,
            }
        };
        let running = tokio::time::timeout(START_TIMEOUT, start).await.context("the system did not start")??;
        let mut pids = running.pids()?;
        pids.extend(postgres.map(systems::postmaster).transpose()?);
        let measurement = Measurement {
            row,
            system: &running,
            is_ordered: system != System::Dbos,
            pids,
            api: &api,
            duration: self.args.seconds,
            env: self.env,
        };
        let sample = tokio::time::timeout(2 * self.args.seconds + self.args.grace, measurement.run()).await;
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

    use super::*;

    #[tokio::test]
    #[ignore = "needs node"]
    async fn measures_and_verifies_forebay_without_the_peers() -> anyhow::Result<()> {
        needs::declared("node");
        let pack = forebay_authoring::testing::pack("steps");
        let args = Arguments {
            packs: pack.with_file_name(""),
            binary: Some(forebay_testkit::paths::profile_directory().join("forebay")),
            baseline: None,
            rows: vec!["five-steps".to_owned(), "idle".to_owned()],
            systems: vec![System::Rust],
            rounds: 1,
            seconds: Duration::ZERO,
            grace: Duration::from_secs(120),
            json: false,
        };
        let report = compare(&args, &Env::system()).await?;
        let flows: Vec<_> = report.rows.iter().flat_map(|row| &row.systems[0].samples).map(|s| s.flows).collect();
        assert_eq!(flows, [64, 1]);
        Ok(())
    }
}
