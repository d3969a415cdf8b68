//! Summarizes the samples of all rounds.

use serde::Serialize;

use super::measure::Sample;
use super::{Metric, Row, System};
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
    peak_memory_mib: u64,
}

impl RowReport {
    pub(super) fn summarize(&mut self) {
        let peer = self.systems.iter().find(|report| report.system.is_peer() && !report.unfinished);
        let peer_samples = peer.map(|peer| peer.samples.clone());
        for report in self.systems.iter_mut().filter(|report| !report.unfinished) {
            let values = || report.samples.iter().map(|sample| sample.value);
            let ratio = |peer: &Vec<Sample>| median(values().zip(peer).map(|(value, peer)| value / peer.value));
            report.summary = Some(Summary {
                median: median(values()),
                min: values().fold(f64::INFINITY, f64::min),
                max: values().fold(0.0, f64::max),
                ratio: peer_samples.as_ref().filter(|_| !report.system.is_peer()).map(ratio),
                cpu_ms_per_flow: median(report.samples.iter().map(|sample| sample.cpu_ms_per_flow)),
                peak_memory_mib: report.samples.iter().map(|sample| sample.peak_memory_mib).max().unwrap_or(0),
            });
        }
    }
}

impl Metric {
    /// Formats a value with its unit.
    pub(super) fn describe(self, value: f64) -> String {
        format!("{}{}", self.round(value), if self == Self::Throughput { "/s" } else { " ms" })
    }

    fn round(self, value: f64) -> String {
        format!("{value:.*}", usize::from(self == Self::Latency))
    }
}

impl Report {
    pub(super) fn print(&self) {
        let line = |[row, system, median, range, ratio, cpu, memory]: [&str; 7]| {
            println!("{row:<20} {system:<20} {median:>11} {range:>17} {ratio:>8} {cpu:>11} {memory:>9}");
        };
        println!("on {}; load average {} at the start", self.machine.describe(), self.load_average);
        line(["row", "system", "median", "range", "to peer", "CPU/flow", "memory"]);
        for RowReport { row, systems } in &self.rows {
            for (index, report) in systems.iter().enumerate() {
                let name = if index == 0 { row.name } else { "" };
                let Some(summary) = &report.summary else {
                    line([name, &report.system.name(), "unfinished", "", "", "", ""]);
                    continue;
                };
                line([
                    name,
                    &report.system.name(),
                    &row.metric.describe(summary.median),
                    &format!("{}-{}", row.metric.round(summary.min), row.metric.round(summary.max)),
                    &summary.ratio.map(|ratio| format!("{ratio:.2}x")).unwrap_or_default(),
                    &format!("{:.2} ms", summary.cpu_ms_per_flow),
                    &format!("{} MiB", summary.peak_memory_mib),
                ]);
            }
        }
    }
}
