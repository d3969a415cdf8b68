//! Report types shared by the benchmarks.

use std::process::Command;

use forebay_testkit::process::HostProcess;
use serde::Serialize;

use super::load::Outcome;

/// The hardware and build that a benchmark ran on.
#[derive(Debug, Serialize)]
pub(super) struct Machine {
    processor: String,
    cores: usize,
    memory_mib: u64,
    kernel: String,
    version: &'static str,
    commit: Option<String>,
    optimized: bool,
}

impl Machine {
    /// Inspects the current machine. Unavailable values are empty or zero.
    pub(super) fn detect() -> Self {
        let cpuinfo = read("/proc/cpuinfo");
        let meminfo = read("/proc/meminfo");
        let memory_kib = field(&meminfo, "MemTotal").split(' ').next().and_then(|kib| kib.parse().ok()).unwrap_or(0u64);
        Self {
            processor: field(&cpuinfo, "model name").to_owned(),
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            memory_mib: memory_kib / 1_024,
            kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
            version: env!("CARGO_PKG_VERSION"),
            commit: commit(),
            optimized: !cfg!(debug_assertions),
        }
    }

    /// Returns a one-line summary.
    pub(super) fn describe(&self) -> String {
        let commit = self.commit.as_deref().unwrap_or("unknown");
        let build = if self.optimized { "release" } else { "debug build, NOT representative" };
        format!(
            "{} x {}, {} MiB, Linux {}; forebay {} ({commit}, {build})",
            self.cores, self.processor, self.memory_mib, self.kernel, self.version
        )
    }
}

/// Throughput and latency of a load test.
#[derive(Debug, Serialize)]
pub(super) struct IntakeStats {
    /// Accepted requests per second.
    pub(super) rate: f64,
    accepted: u64,
    other_statuses: std::collections::BTreeMap<u16, u64>,
    seconds: f64,
    p50_ms: f64,
    p99_ms: f64,
    max_ms: f64,
}

impl From<&Outcome> for IntakeStats {
    fn from(outcome: &Outcome) -> Self {
        let accepted = http::StatusCode::ACCEPTED.as_u16();
        Self {
            rate: outcome.rate(),
            accepted: outcome.accepted(),
            other_statuses: outcome
                .statuses
                .iter()
                .filter(|(status, _)| **status != accepted)
                .map(|(s, n)| (*s, *n))
                .collect(),
            seconds: outcome.elapsed.as_secs_f64(),
            p50_ms: outcome.latency_ms(0.50),
            p99_ms: outcome.latency_ms(0.99),
            max_ms: outcome.latency_ms(1.0),
        }
    }
}

impl IntakeStats {
    /// Returns a one-line summary.
    pub(super) fn describe(&self) -> String {
        let mut line = format!(
            "{:>8.0}/s   p50 {:.1} ms   p99 {:.1} ms   max {:.1} ms   ({} in {:.1} s)",
            self.rate, self.p50_ms, self.p99_ms, self.max_ms, self.accepted, self.seconds
        );
        for (status, count) in &self.other_statuses {
            line.push_str(&format!(", {count} x {status}"));
        }
        line
    }
}

/// Returns the largest resident set size that a running host has had.
pub(super) fn peak_memory_mib(host: &HostProcess) -> anyhow::Result<u64> {
    memory_mib(host, "VmHWM")
}

/// Returns a memory figure from the `status` file of a running host.
pub(super) fn memory_mib(host: &HostProcess, name: &str) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", host.pid()?.as_raw_nonzero()))?;
    Ok(field(&status, name).trim_end_matches(" kB").parse::<u64>()? / 1_024)
}

/// Returns the median of `values`, which must not be empty.
pub(super) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) / 2].midpoint(values[values.len() / 2])
}

/// Returns the text of a `/proc` file, which is empty if its process has exited.
pub(super) fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// Returns the value of the first `name : value` line in a `/proc` file.
pub(super) fn field<'a>(text: &'a str, name: &str) -> &'a str {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim_start().strip_prefix(':'));
    value.map_or("", str::trim)
}

/// Returns the current git commit, if run inside a checkout.
fn commit() -> Option<String> {
    let output = Command::new("git").args(["rev-parse", "--short", "HEAD"]).output().ok()?;
    let commit = String::from_utf8(output.stdout).ok()?.trim().to_owned();
    (output.status.success() && !commit.is_empty()).then_some(commit)
}
