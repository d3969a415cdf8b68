//! Measures what a benchmarked system consumes: the CPU time, sleeps, page faults and memory of its processes, from
//! `/proc`, and the statements and commits of its PostgreSQL server.

use std::collections::HashMap;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_testkit::database::DatabaseServer;
use serde::Serialize;

use crate::report::{field, read};

/// The unit of the times in `/proc/PID/stat`, which is the same on all current architectures.
const TICK: Duration = Duration::from_millis(10);
/// The positions of minflt, cminflt, majflt and cmajflt among the fields that follow the name in `/proc/PID/stat`.
const FAULT_FIELDS: Range<usize> = 7..11;
/// The positions of utime, stime, cutime and cstime.
const TIME_FIELDS: Range<usize> = 11..15;
/// The positions of cutime and cstime.
const REAPED_TIME_FIELDS: Range<usize> = 13..15;

/// Returns the CPU time of the processes and their descendants, including those that have exited.
pub(crate) fn cpu_time(roots: &[u32]) -> Duration {
    TICK.mul_f64(sum_stat(roots, TIME_FIELDS) as f64)
}

/// Returns the CPU time of the children of this process that have exited, and that it has waited for.
pub(crate) fn reaped_cpu_time() -> Duration {
    TICK.mul_f64(sum_fields(std::process::id(), REAPED_TIME_FIELDS) as f64)
}

/// Returns the page faults of the processes and their descendants, including those that have exited.
pub(super) fn page_faults(roots: &[u32]) -> u64 {
    sum_stat(roots, FAULT_FIELDS)
}

fn sum_stat(roots: &[u32], positions: Range<usize>) -> u64 {
    with_descendants(roots).into_iter().map(|pid| sum_fields(pid, positions.clone())).sum()
}

fn sum_fields(pid: u32, positions: Range<usize>) -> u64 {
    let stat = read(&format!("/proc/{pid}/stat"));
    // The name may contain spaces.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    fields.take(positions.end).skip(positions.start).filter_map(|n| n.parse::<u64>().ok()).sum()
}

/// How often each thread of a system has gone to sleep: its voluntary context switches.
///
/// `/proc` has no total for a process, so the sleeps of a thread that has exited are missing.
pub(super) struct Sleeps(HashMap<PathBuf, u64>);

impl Sleeps {
    /// Returns the counts of the processes and their descendants.
    pub(super) fn so_far(roots: &[u32]) -> Self {
        let mut counts = HashMap::new();
        for pid in with_descendants(roots) {
            for thread in std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
                let status = std::fs::read_to_string(thread.path().join("status")).unwrap_or_default();
                if let Ok(count) = field(&status, "voluntary_ctxt_switches").parse() {
                    counts.insert(thread.path(), count);
                }
            }
        }
        Self(counts)
    }

    /// Returns the sum of the sleeps since `before`.
    pub(super) fn since(&self, before: &Self) -> u64 {
        self.0.iter().map(|(thread, count)| count.saturating_sub(before.0.get(thread).copied().unwrap_or(0))).sum()
    }
}

/// Returns the proportional memory (PSS) of the processes and their descendants.
///
/// It divides each page among its mappings. Resident memory would count a pack's image once for each sandbox, and
/// PostgreSQL's buffers once for each connection.
pub(super) fn memory_mib(roots: &[u32]) -> anyhow::Result<u64> {
    let mut total_kib = 0;
    for pid in with_descendants(roots) {
        let rollup = read(&format!("/proc/{pid}/smaps_rollup"));
        match field(&rollup, "Pss").trim_end_matches(" kB").parse::<u64>() {
            Ok(kib) => total_kib += kib,
            // A descendant may have exited since it was listed.
            Err(_) => ensure!(!roots.contains(&pid), "process {pid} has exited, or its `smaps_rollup` is unreadable"),
        }
    }
    Ok(total_kib / 1_024)
}

/// Follows the children of main threads, which is where PostgreSQL forks. The other systems start no processes.
fn with_descendants(roots: &[u32]) -> Vec<u32> {
    let mut pids = Vec::new();
    let mut pending = roots.to_vec();
    while let Some(pid) = pending.pop() {
        let children = read(&format!("/proc/{pid}/task/{pid}/children"));
        pending.extend(children.split_whitespace().filter_map(|child| child.parse::<u32>().ok()));
        pids.push(pid);
    }
    pids
}

/// What a PostgreSQL server does for its clients. This includes their polls.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct DatabaseWork {
    /// Including those that begin and end transactions.
    pub(crate) statements: f64,
    /// Transactions that have written or locked a row.
    pub(crate) commits: f64,
}

impl DatabaseWork {
    /// Returns the totals of `server`, which must have loaded `pg_stat_statements`.
    pub(crate) fn so_far(server: &DatabaseServer) -> anyhow::Result<Self> {
        // A transaction gets an ID only when it writes. The counters of `pg_stat_database` lag by up to ten seconds.
        let sql = "CREATE EXTENSION IF NOT EXISTS pg_stat_statements;
            SELECT sum(calls) FROM pg_stat_statements; SELECT txid_current()";
        let [statements, commits]: [String; 2] = server.query(sql)?.try_into().ok().context("expected two totals")?;
        Ok(Self { statements: statements.parse()?, commits: commits.parse()? })
    }

    /// Divides the work since `before` among `flows`.
    pub(crate) fn per_flow(self, before: Self, flows: u64) -> Self {
        Self {
            statements: (self.statements - before.statements) / flows as f64,
            commits: (self.commits - before.commits) / flows as f64,
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn counts_the_sleeps_and_page_faults_of_all_threads() {
        let pids = [std::process::id()];
        let sleeps_before = Sleeps::so_far(&pids);
        let faults_before = page_faults(&pids);
        let thread = std::thread::spawn(move || {
            for _ in 0..20 {
                std::thread::sleep(Duration::from_millis(2));
            }
            // Even with huge pages, this takes about 32 faults.
            std::hint::black_box(vec![1_u8; 64 << 20]);
            Sleeps::so_far(&pids)
        });
        let sleeps = thread.join().unwrap().since(&sleeps_before);
        let faults = page_faults(&pids) - faults_before;
        assert!(sleeps >= 10 && faults >= 16, "{sleeps} sleeps, {faults} faults");
    }
}
