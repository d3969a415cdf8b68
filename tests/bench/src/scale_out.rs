//! `forebay-bench scale-out`: how throughput grows with the number of hosts on one PostgreSQL server.
//!
//! Hosts that share a machine's cores cannot be quicker than one. So each gets a small CPU quota, which stands for a
//! machine of its own, and a fixed number of flows in flight. That holds only while the machine has CPU time to spare.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{Args, ValueEnum, value_parser};
use forebay_platform::env::{self, Env};
use forebay_testkit::cgroup::Cgroup;
use forebay_testkit::database::{self, DatabaseServer};
use forebay_testkit::deployment::LOOPBACK_ALLOWED;
use serde::Serialize;

use crate::cluster::{Build, Cluster};
use crate::peers::{
    Api, Behavior, DatabaseWork, Pushes, api_settings, cpu_time, host_binary, parse_seconds, postmaster,
    start_postgres, tenant_name,
};
use crate::report::{Machine, read};

const STEPS: u32 = 5;
const API_DELAY_MS: u32 = 20;
const MANY_TENANTS: u64 = 48;
/// Far more than the flows in flight, so that it only decides where their steps are sent from.
const CONFIGURED_LIMIT: u32 = 512;
/// A measurement is void (not comparable) if the machine was idle for less than this part of its time.
const IDLE_SHARE_MIN: f64 = 0.1;
/// Time allowed for a load beyond its duration.
const GRACE: Duration = Duration::from_secs(180);
/// Each poll uses some of the first host's quota.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Path of the `ts-steps` or `steps` test pack
    #[arg(long, value_name = "FILE")]
    pack: PathBuf,
    /// The host to measure [default: the `forebay` beside this program]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Cases to measure [default: all]
    #[arg(long, value_name = "CASE,..", value_delimiter = ',')]
    cases: Vec<Case>,
    /// Numbers of hosts to compare
    #[arg(long, value_name = "N,..", value_delimiter = ',', default_value = "1,2,4", value_parser = value_parser!(u8).range(1..))]
    hosts: Vec<u8>,
    /// CPU quota of each host
    #[arg(long, value_name = "N", default_value_t = 0.15, value_parser = parse_cores)]
    cores: f64,
    /// Flows in flight for each host
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = value_parser!(u16).range(1..))]
    flows: u16,
    /// Time for which a row starts flows. The warm-up adds a quarter
    #[arg(long, value_name = "N", default_value = "20", value_parser = parse_seconds)]
    seconds: Duration,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

fn parse_cores(text: &str) -> anyhow::Result<f64> {
    let cores: f64 = text.parse()?;
    ensure!(cores >= 0.01, "the kernel's smallest quota is 0.01 cores");
    Ok(cores)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
enum Case {
    /// 48 tenants take turns
    ManyTenants,
    /// One tenant that was created at runtime, whose usage counters the hosts share
    RuntimeTenant,
    /// One tenant, whose destination sets `in_flight_messages`
    ConfiguredLimit,
    /// One tenant, each of whose flows also writes a record
    Records,
}

impl Case {
    fn name(self) -> String {
        self.to_possible_value().expect("no variant is skipped").get_name().to_owned()
    }

    fn tenants(self) -> u64 {
        if self == Self::ManyTenants { MANY_TENANTS } else { 1 }
    }

    fn host_config(self, database_url: &str, api: &Api) -> String {
        let tenants = match self {
            // A configuration needs a tenant. This one gets no flows.
            Self::RuntimeTenant => vec!["idle".to_owned()],
            _ => Vec::from_iter((0..self.tenants()).map(tenant_name)),
        };
        // The default depends on the machine, and a destination may have only half of it.
        let in_flight_max = 4 * CONFIGURED_LIMIT;
        let mut config = format!("tenants = {tenants:?}\n[database]\nurl = {database_url:?}\n");
        config += &format!("{LOOPBACK_ALLOWED}in_flight_max = {in_flight_max}\n{}", api_settings(api));
        if self == Self::ConfiguredLimit {
            config += &format!("in_flight_messages = {CONFIGURED_LIMIT}\n");
        }
        config
    }
}

#[derive(Debug, Serialize)]
struct Report {
    machine: Machine,
    cores_per_host: f64,
    flows_in_flight_per_host: u16,
    rows: Vec<Row>,
}

#[derive(Debug, Serialize)]
struct Row {
    case: Case,
    hosts: u8,
    flows: u64,
    flows_per_second: f64,
    /// To the same case with one host. `None` if that was not measured, or either row is void.
    ratio: Option<f64>,
    replays: u64,
    /// The part of their quotas that the hosts have used. If it is low, they have waited for each other.
    quota_share: f64,
    database_cores: f64,
    database_work_per_flow: DatabaseWork,
    /// The part of the machine's CPU time that nothing has used.
    idle_share: f64,
    /// Whether the machine may have limited the hosts, instead of their quotas.
    void: bool,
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
    let build = Build::new(host_binary(args.binary.as_deref())?, args.pack.clone())?;
    let bench = Bench { args, build, postgres: start_postgres()?, env };
    let cases = if args.cases.is_empty() { Case::value_variants() } else { args.cases.as_slice() };
    let mut rows = Vec::new();
    for &case in cases {
        let first = rows.len();
        for &hosts in &args.hosts {
            let label = format!("{}, {hosts} host(s)", case.name());
            eprintln!("measuring {label}");
            rows.push(bench.measure(case, hosts).await.context(label)?);
        }
        set_ratios(&mut rows[first..]);
    }
    Ok(Report { machine: Machine::detect(), cores_per_host: args.cores, flows_in_flight_per_host: args.flows, rows })
}

/// Compares the rows of one case with the one that has a single host.
fn set_ratios(rows: &mut [Row]) {
    let Some(single) = rows.iter().find(|row| row.hosts == 1 && !row.void) else { return };
    let single_rate = single.flows_per_second;
    for row in rows.iter_mut().filter(|row| !row.void) {
        row.ratio = Some(row.flows_per_second / single_rate);
    }
}

/// What the measurements share.
struct Bench<'a> {
    args: &'a Arguments,
    build: Build,
    postgres: DatabaseServer,
    env: &'a Env,
}

impl Bench<'_> {
    /// Starts hosts on an empty database, measures them and stops them.
    async fn measure(&self, case: Case, hosts: u8) -> anyhow::Result<Row> {
        let api = Api::start().await?;
        api.set_behavior(&Behavior::with_delay(API_DELAY_MS)).await?;
        let url = self.postgres.create_database()?;
        let mut cgroups = Vec::new();
        let mut deployments = Vec::new();
        for _ in 0..hosts {
            // A host sizes its thread pools for at least one core anyway, and compiles the pack much sooner with it.
            let cgroup = Cgroup::with_cores(self.args.cores.max(1.0)).context("each host needs a CPU quota")?;
            let mut deployment = self.build.deploy(&case.host_config(&url, &api))?;
            cgroup.apply(&mut deployment.host);
            cgroups.push(cgroup);
            deployments.push(deployment);
        }
        let cluster = Cluster::start(deployments, self.env).await?;
        let row = self.measure_cluster(case, &cluster, &cgroups, &api).await;
        // A cgroup can be removed only after its host has exited, so this precedes any error.
        cluster.kill().await?;
        // Otherwise the next row would pay for vacuuming this one's tables.
        self.postgres.execute(&format!("DROP DATABASE {} WITH (FORCE)", database::name(&url)))?;
        row
    }

    async fn measure_cluster(
        &self,
        case: Case,
        cluster: &Cluster,
        cgroups: &[Cgroup],
        api: &Api,
    ) -> anyhow::Result<Row> {
        if case == Case::RuntimeTenant {
            cluster.create_tenant(&tenant_name(0)).await?;
        }
        // Each flow has its own ordering key.
        let mut pushes = Pushes::new("flow", STEPS, u64::MAX);
        pushes.tenants = case.tenants();
        pushes.writes_record = case == Case::Records;
        let warm_up_flows = self.run_load(cluster, &pushes, api, self.args.seconds / 4).await?;
        for cgroup in cgroups {
            cgroup.set_cores(self.args.cores)?;
        }

        let host_pids = cluster.pids()?;
        let database_pids = [postmaster(&self.postgres)?];
        let replays_before = cluster.replays().await?;
        let work_before = DatabaseWork::so_far(&self.postgres)?;
        let before = CpuReading::take(&host_pids, &database_pids, self.env)?;
        let flows = self.run_load(cluster, &pushes, api, self.args.seconds).await? - warm_up_flows;
        let after = CpuReading::take(&host_pids, &database_pids, self.env)?;

        let elapsed = after.at - before.at;
        let host_cores = after.hosts.saturating_sub(before.hosts).div_duration_f64(elapsed);
        let idle_share = after.machine.idle_share_since(before.machine);
        Ok(Row {
            case,
            hosts: cgroups.len().try_into()?,
            flows,
            flows_per_second: flows as f64 / elapsed.as_secs_f64(),
            ratio: None,
            quota_share: host_cores / (self.args.cores * cgroups.len() as f64),
            database_cores: after.database.saturating_sub(before.database).div_duration_f64(elapsed),
            database_work_per_flow: DatabaseWork::so_far(&self.postgres)?.per_flow(work_before, flows),
            replays: cluster.replays().await? - replays_before,
            idle_share,
            void: idle_share < IDLE_SHARE_MIN,
        })
    }

    /// Starts flows for `duration`, and waits until all have succeeded. Returns the number of all `pushes` so far.
    async fn run_load(&self, cluster: &Cluster, pushes: &Pushes, api: &Api, duration: Duration) -> anyhow::Result<u64> {
        let load = async {
            let total = pushes.keep_in_flight(self.args.flows, &cluster.intakes(), api, duration).await?;
            while cluster.succeeded().await? < total {
                env::sleep(POLL_INTERVAL).await;
            }
            Ok(total)
        };
        let result = tokio::time::timeout(duration + GRACE, load).await;
        // A step with wrong data is a better explanation than the timeout that it causes.
        api.progress().await?;
        result.with_context(|| format!("the flows did not finish:\n{}", cluster.log_tail()))?
    }
}

/// The CPU time that has been used until a point in time.
struct CpuReading {
    at: Duration,
    hosts: Duration,
    database: Duration,
    machine: MachineTicks,
}

impl CpuReading {
    fn take(host_pids: &[u32], database_pids: &[u32], env: &Env) -> anyhow::Result<Self> {
        Ok(Self {
            at: env.clock.monotonic(),
            hosts: cpu_time(host_pids),
            database: cpu_time(database_pids),
            machine: MachineTicks::parse(&read("/proc/stat")).context("/proc/stat has no CPU times")?,
        })
    }
}

/// The time of all cores together.
#[derive(Debug, Clone, Copy)]
struct MachineTicks {
    idle: u64,
    total: u64,
}

impl MachineTicks {
    fn parse(stat: &str) -> Option<Self> {
        // The fields are user, nice, system, idle, iowait, irq, softirq and steal. Later ones repeat parts of those.
        let fields = stat.strip_prefix("cpu ")?.split_whitespace().take(8);
        let ticks: Vec<u64> = fields.map(|field| field.parse().ok()).collect::<Option<_>>()?;
        Some(Self { idle: ticks.get(3..5)?.iter().sum(), total: ticks.iter().sum() })
    }

    fn idle_share_since(self, before: Self) -> f64 {
        self.idle.saturating_sub(before.idle) as f64 / self.total.saturating_sub(before.total).max(1) as f64
    }
}

impl Report {
    fn print(&self) {
        println!("each host has {} cores and {} flows in flight", self.cores_per_host, self.flows_in_flight_per_host);
        println!("on {}", self.machine.describe());
        println!(
            "case              hosts  flows/s  to one  replays  quota used  database cores  statements/flow  idle"
        );
        for row in &self.rows {
            let Row { hosts, flows_per_second, replays, database_cores, .. } = row;
            let case = row.case.name();
            let ratio = row.ratio.map(|ratio| format!("{ratio:.2}x")).unwrap_or_default();
            let quota = 100.0 * row.quota_share;
            let statements = row.database_work_per_flow.statements;
            let idle = 100.0 * row.idle_share;
            let remark = if row.void { "  void" } else { "" };
            println!(
                "{case:<17} {hosts:>5} {flows_per_second:>8.1} {ratio:>7} {replays:>8} {quota:>10.0}% \
                 {database_cores:>15.2} {statements:>16.1} {idle:>4.0}%{remark}"
            );
        }
        if self.rows.iter().any(|row| row.void) {
            println!("In a void row, the machine had no CPU time to spare. Stop other programs, or lower --cores.");
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_testkit::needs;

    use super::*;

    #[test]
    fn waiting_for_a_disk_is_idle_and_stolen_time_is_not() {
        let before = MachineTicks::parse("cpu  10 10 10 10 10 10 10 10 5 5\ncpu0 1 1").unwrap();
        let after = MachineTicks::parse("cpu  40 10 20 30 15 10 10 45 35 5\ncpu0 1 1").unwrap();
        assert_eq!(after.idle_share_since(before), 0.25);
        assert!(MachineTicks::parse("").is_none());
    }

    #[test]
    fn void_rows_are_not_compared() {
        let ratios = |void_hosts: u8| {
            let mut rows = [1, 2, 4].map(|hosts| Row {
                case: Case::Records,
                hosts,
                flows: 1,
                flows_per_second: 10.0 * f64::from(hosts),
                ratio: None,
                replays: 0,
                quota_share: 1.0,
                database_cores: 0.0,
                database_work_per_flow: DatabaseWork { statements: 0.0, commits: 0.0 },
                idle_share: 0.0,
                void: hosts == void_hosts,
            });
            set_ratios(&mut rows);
            rows.map(|row| row.ratio)
        };
        assert_eq!(ratios(4), [Some(1.0), Some(2.0), None]);
        assert_eq!(ratios(1), [None; 3]);
    }

    mod extended {
        use super::*;

        #[tokio::test]
        #[ignore = "needs cgroups node postgres"]
        async fn each_case_completes_its_flows_on_two_hosts() -> anyhow::Result<()> {
            needs::declared("node");
            let args = Arguments {
                pack: forebay_builder::testing::pack("steps"),
                binary: Some(forebay_testkit::paths::profile_directory().join("forebay")),
                cases: Vec::new(),
                hosts: vec![2],
                cores: 0.5,
                flows: 3,
                seconds: Duration::ZERO,
                json: false,
            };
            let report = compare(&args, &Env::system()).await?;
            assert_eq!(Vec::from_iter(report.rows.iter().map(|row| row.flows)), [6; 4]);
            Ok(())
        }
    }
}
