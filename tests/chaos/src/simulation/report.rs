//! The result of simulating one seed, and the sum of many such results.
//!
//! Each seed runs in its own process, and reports its violations and what it has exercised. The sum shows which faults,
//! features and rare branches no seed has reached.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::check::Violation;

const REPORT_FILE: &str = "report.json";
pub(super) const TRACE_FILE: &str = "trace.log";

type Counts = BTreeMap<String, usize>;

#[derive(Serialize, Deserialize)]
pub(super) struct Report {
    /// The digest of the trace.
    pub(super) digest: u64,
    pub(super) simulated: Duration,
    pub(super) faults: Counts,
    /// The single commits, requests and writes that were made to fail, during a fault or at random.
    pub(super) failures: Counts,
    /// The spans and tasks that the simulation knows by name.
    pub(super) sightings: Counts,
    /// What the workload has done.
    pub(super) counts: Counts,
    pub(super) probes: Counts,
    pub(super) findings: BTreeMap<Violation, String>,
    pub(super) last_events: Vec<String>,
}

impl Report {
    pub(super) fn write(&self, dir: &Path) -> anyhow::Result<()> {
        Ok(std::fs::write(dir.join(REPORT_FILE), serde_json::to_vec(self)?)?)
    }

    pub(super) fn read(dir: &Path) -> anyhow::Result<Self> {
        Ok(serde_json::from_slice(&std::fs::read(dir.join(REPORT_FILE))?)?)
    }

    /// Describes the violations, after the events that led up to them.
    pub(super) fn failure(&self) -> Option<String> {
        let lines = self.last_events.iter().chain(self.findings.values());
        (!self.findings.is_empty()).then(|| lines.cloned().collect::<Vec<_>>().join("\n"))
    }
}

#[derive(Default)]
pub(super) struct Summary {
    pub(super) seeds: usize,
    simulated: Duration,
    faults: Counts,
    failures: Counts,
    sightings: Counts,
    pub(super) counts: Counts,
    probes: Counts,
}

impl Summary {
    pub(super) fn add(&mut self, report: Report) {
        self.seeds += 1;
        self.simulated += report.simulated;
        for (sum, counts) in [
            (&mut self.faults, report.faults),
            (&mut self.failures, report.failures),
            (&mut self.sightings, report.sightings),
            (&mut self.counts, report.counts),
            (&mut self.probes, report.probes),
        ] {
            counts.into_iter().for_each(|(name, count)| *sum.entry(name).or_default() += count);
        }
    }

    pub(super) fn faults(&self) -> usize {
        self.faults.values().sum()
    }

    /// Returns the faults, features and probes that no seed has reached.
    pub(super) fn gaps(&self) -> Vec<&str> {
        [&self.faults, &self.failures, &self.counts, &self.probes].into_iter().flat_map(zeros).collect()
    }

    /// Returns the spans and tasks that no seed has seen, probably because they were renamed.
    pub(super) fn unseen(&self) -> Vec<&str> {
        zeros(&self.sightings).collect()
    }
}

fn zeros(counts: &Counts) -> impl Iterator<Item = &str> {
    counts.iter().filter(|(_, count)| **count == 0).map(|(name, _)| name.as_str())
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let headings = ["Faults", "Failed operations", "Workload", "Probes"];
        for (heading, counts) in headings.into_iter().zip([&self.faults, &self.failures, &self.counts, &self.probes]) {
            writeln!(f, "{heading}")?;
            counts.iter().try_for_each(|(name, count)| writeln!(f, "{count:10} {name}"))?;
        }
        let hours = self.simulated.as_secs_f64() / 3_600.0;
        let failures: usize = self.failures.values().sum();
        write!(
            f,
            "{} seeds, {hours:.2} simulated hours, {} faults, {failures} failed operations",
            self.seeds,
            self.faults()
        )
    }
}
