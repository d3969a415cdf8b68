//! CPU time and memory of process trees, from `/proc`, and the work of a PostgreSQL server.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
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

/// Returns the resident memory of the processes and their descendants.
///
/// Processes of one program share its files and shared memory, so only their largest use of those counts.
pub(super) fn memory_mib(roots: &[u32]) -> u64 {
    let mut private_kib = 0;
    let mut shared_kib = BTreeMap::<String, u64>::new();
    for pid in with_descendants(roots) {
        let status = read(&format!("/proc/{pid}/status"));
        let kib = |name| field(&status, name).trim_end_matches(" kB").parse::<u64>().unwrap_or(0);
        private_kib += kib("RssAnon");
        let shared = shared_kib.entry(field(&status, "Name").to_owned()).or_default();
        *shared = (*shared).max(kib("RssFile") + kib("RssShmem"));
    }
    (private_kib + shared_kib.values().sum::<u64>()) / 1_024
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
pub(super) struct DatabaseWork {
    /// Including those that begin and end transactions.
    pub(super) statements: f64,
    /// Transactions that have written or locked a row.
    pub(super) commits: f64,
}

impl DatabaseWork {
    /// Returns the totals of `server`, which must have loaded `pg_stat_statements`.
    pub(super) fn so_far(server: &DatabaseServer) -> anyhow::Result<Self> {
        // A transaction gets an ID only when it writes. The counters of `pg_stat_database` lag by up to ten seconds.
        let sql = "CREATE EXTENSION IF NOT EXISTS pg_stat_statements;
            SELECT sum(calls) FROM pg_stat_statements; SELECT txid_current()";
        let [statements, commits]: [String; 2] = server.query(sql)?.try_into().ok().context("expected two totals")?;
        Ok(Self { statements: statements.parse()?, commits: commits.parse()? })
    }

    /// Divides the work since `before` among `flows`.
    pub(super) fn per_flow(self, before: Self, flows: u64) -> Self {
        Self {
            statements: (self.statements - before.statements) / flows as f64,
            commits: (self.commits - before.commits) / flows as f64,
        }
    }
}
