//! The report of `forebay-bench peers`. Each system is measured once per round on each row. This module summarizes the
//! rounds, and compares Forebay with the row's *peer*, Restate or DBOS.

use serde::Serialize;

use super::measure::{FlowTimes, Sample};
use super::rows::{Metric, Row, System};
use super::usage::DatabaseWork;
use crate::report::{Machine, median};

#[derive(Debug, Serialize)]
pub(super) struct Report {
    pub(super) machine: Machine,
    /// The load average of the minute before the run.
    pub(super) load_average: String,
    pub(super) rows: Vec<RowReport>,
}

#[derive(Debug, Serialize)]
pub(super) struct RowReport {
    #[serde(flatten)]
    pub(super) row: Row,
    pub(super) systems: Vec<SystemReport>,
}

#[derive(Debug, Serialize)]
pub(super) struct SystemReport {
    pub(super) system: System,
    /// Whether a round ran out of time. The system then skips the row's later rounds, and has no summary.
    pub(super) unfinished: bool,
    pub(super) summary: Option<Summary>,
    /// One for each round.
    pub(super) samples: Vec<Sample>,
}

#[derive(Debug, Serialize)]
pub(super) struct Summary {
    median: f64,
    min: f64,
    max: f64,
    /// The median, over the rounds, of the value divided by the peer's value in the same round.
    ratio: Option<f64>,
    cpu_ms_per_flow: f64,
    sleeps_per_flow: f64,
    page_faults_per_flow: f64,
    peak_memory_mib: u64,
    repeated_steps: f64,
    refusals: f64,
    replays: Option<f64>,
    flow_times: Option<FlowTimes>,
    database_work_per_flow: Option<DatabaseWork>,
}

impl RowReport {
    pub(super) fn summarize(&mut self) {
        let peer = self.systems.iter().find(|report| report.system.is_peer() && !report.unfinished);
        let peer_samples = peer.map(|peer| peer.samples.clone());
        for report in self.systems.iter_mut().filter(|report| !report.unfinished) {
            let peer_samples = if report.system.is_peer() { None } else { peer_samples.as_deref() };
            report.summary = Some(Summary::new(&report.samples, peer_samples));
        }
    }
}

impl Summary {
    /// Takes the median of each figure, except for the memory.
    fn new(samples: &[Sample], peer_samples: Option<&[Sample]>) -> Self {
        let values = || samples.iter().map(|sample| sample.value);
        let flow_times: Option<Vec<_>> = samples.iter().map(|sample| sample.flow_times).collect();
        let work: Option<Vec<_>> = samples.iter().map(|sample| sample.database_work_per_flow).collect();
        let replays: Option<Vec<_>> = samples.iter().map(|sample| Some(sample.replays? as f64)).collect();
        Self {
            median: median(values()),
            min: values().fold(f64::INFINITY, f64::min),
            max: values().fold(0.0, f64::max),
            ratio: peer_samples.map(|peer| median(values().zip(peer).map(|(value, peer)| value / peer.value))),
            cpu_ms_per_flow: median(samples.iter().map(|sample| sample.cpu_ms_per_flow)),
            sleeps_per_flow: median(samples.iter().map(|sample| sample.sleeps_per_flow)),
            page_faults_per_flow: median(samples.iter().map(|sample| sample.page_faults_per_flow)),
            peak_memory_mib: samples.iter().map(|sample| sample.peak_memory_mib).max().unwrap_or(0),
            repeated_steps: median(samples.iter().map(|sample| sample.repeated_steps as f64)),
            refusals: median(samples.iter().map(|sample| sample.refusals as f64)),
            replays: replays.map(median),
            flow_times: flow_times.map(|times| FlowTimes {
                median_ms: median(times.iter().map(|times| times.median_ms)),
                p99_ms: median(times.iter().map(|times| times.p99_ms)),
            }),
            database_work_per_flow: work.map(|work| DatabaseWork {
                statements: median(work.iter().map(|work| work.statements)),
                commits: median(work.iter().map(|work| work.commits)),
            }),
        }
    }

    /// Returns the cells from the median on.
    fn cells(&self, row: &Row) -> [String; 12] {
        let metric = row.metric;
        let seconds = |ms: f64| format!("{:.2} s", ms / 1_000.0);
        let mut remarks = Vec::new();
        if self.refusals > 0.0 {
            remarks.push(format!("{} refusals", self.refusals));
        }
        if self.repeated_steps > 0.0 {
            remarks.push(format!("{} repeated steps", self.repeated_steps));
        }
        if let Some(DatabaseWork { statements, commits }) = self.database_work_per_flow {
            remarks.push(format!("{statements:.1} statements and {commits:.2} commits per flow"));
        }
        [
            metric.describe(self.median),
            format!("{}-{}", metric.round(self.min), metric.round(self.max)),
            self.ratio.map(|ratio| format!("{ratio:.2}x")).unwrap_or_default(),
            self.flow_times.map(|times| seconds(times.median_ms)).unwrap_or_default(),
            self.flow_times.map(|times| seconds(times.p99_ms)).unwrap_or_default(),
            format!("{:.2} ms", self.cpu_ms_per_flow),
            row.per_step(self.cpu_ms_per_flow).map(|ms| format!("{ms:.2} ms")).unwrap_or_default(),
            row.per_step(self.sleeps_per_flow).map(|sleeps| format!("{sleeps:.1}")).unwrap_or_default(),
            row.per_step(self.page_faults_per_flow).map(|faults| format!("{faults:.1}")).unwrap_or_default(),
            format!("{} MiB", self.peak_memory_mib),
            self.replays.map(|replays| replays.to_string()).unwrap_or_default(),
            remarks.join(", "),
        ]
    }
}

impl Metric {
    /// Formats a value with its unit.
    pub(super) fn describe(self, value: f64) -> String {
        let unit = match self {
            Self::Throughput => "/s",
            Self::Latency | Self::FlowTime => " ms",
            Self::Duration => " s",
        };
        format!("{}{unit}", self.round(value))
    }

    fn round(self, value: f64) -> String {
        match self {
            Self::Throughput | Self::FlowTime => format!("{value:.0}"),
            Self::Latency | Self::Duration => format!("{value:.1}"),
        }
    }
}

impl Report {
    pub(super) fn print(&self) {
        println!("on {}; load average {} at the start", self.machine.describe(), self.load_average);
        let titles = [
            "median",
            "range",
            "to peer",
            "flow p50",
            "flow p99",
            "CPU/flow",
            "CPU/step",
            "sleeps/step",
            "faults/step",
            "memory",
            "replays",
            "",
        ];
        print_line("row", "system", titles.map(String::from));
        for RowReport { row, systems } in &self.rows {
            for (index, report) in systems.iter().enumerate() {
                let name = if index == 0 { row.name } else { "" };
                match &report.summary {
                    Some(summary) => print_line(name, &report.system.name(), summary.cells(row)),
                    None => println!("{name:<20} {:<20} unfinished", report.system.name()),
                }
            }
        }
    }
}

fn print_line(row: &str, system: &str, cells: [String; 12]) {
    let [median, range, ratio, p50, p99, flow_cpu, step_cpu, sleeps, faults, memory, replays, remarks] = cells;
    let line = format!(
        "{row:<20} {system:<20} {median:>9} {range:>13} {ratio:>7} {p50:>8} {p99:>8} {flow_cpu:>10} {step_cpu:>8} \
         {sleeps:>11} {faults:>11} {memory:>8} {replays:>7}  {remarks}"
    );
    println!("{}", line.trim_end());
}
