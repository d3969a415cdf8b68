//! Measures what a benchmarked system consumes: the CPU time and memory of its processes, from `/proc`, and the
//! statements and commits of its PostgreSQL server.

use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_testkit::database::DatabaseServer;
use serde::Serialize;

use crate::report::{field, read};

/// The unit of the times in `/proc/PID/stat`, which is the same on all current architectures.
const TICK: Duration = Duration::from_millis(10);

/// Returns the CPU time of the processes and their descendants, including those that have exited.
pub(crate) fn cpu_time(roots: &[u32]) -> Duration {
    let ticks = |pid: u32| {
        let stat = read(&format!("/proc/{pid}/stat"));
        // The name may contain spaces. The 12th to 15th fields after it are utime, stime, cutime and cstime.
        let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
        fields.skip(11).take(4).filter_map(|ticks| ticks.parse::<u32>().ok()).sum::<u32>()
    };
    TICK * with_descendants(roots).into_iter().map(ticks).sum::<u32>()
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
