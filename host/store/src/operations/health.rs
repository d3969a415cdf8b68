//! The health checks of an open store: whether it answers, where its primary is, and whether an operation keeps failing.
//!
//! A probe only shows that the database answers. One statement can still fail every time, so each kind of operation is
//! tracked separately, and the success of one cannot hide the failure of another.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::health::Finding;
use forebay_platform::env::{self, Env};
use forebay_sql::primary::{CHECK_INTERVAL, Primary};
use forebay_sql::{Class, horizon, replication, settings};
use metrics::{counter, describe_counter, describe_gauge};
use parking_lot::Mutex;

use crate::StoreError;
use crate::commit::wakeups;
use crate::handles::HealthChecks;

const ERRORS: &str = "forebay_store_errors_total";

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// An operation is failing once this many calls in a row have failed, over at least [`FAILING_AFTER`].
const FAILURES_MIN: u64 = 3;
const FAILING_AFTER: Duration = Duration::from_secs(5);

/// Failures are reported for this long after the last one. An unready host gets no traffic to prove that it recovered.
const REPORT_FOR: Duration = Duration::from_secs(15);

/// Failures are forgotten after this long without another. Some recur only slowly: if the result of a run cannot be
/// stored, it is tried again only once the run's lease has expired.
const FORGET_AFTER: Duration = Duration::from_secs(60);

/// For this long after the database has failed, writes may still be waiting for their next attempt. It must outlast two
/// backoffs in a row: that of an executor which tries to store the response to a request, and that of the publisher,
/// which sent the request and then stores the response itself.
pub(crate) const RECOVERY: Duration = Duration::from_secs(5);

pub(crate) fn describe() {
    describe_counter!(ERRORS, "Store calls that failed because of the database, by operation");
    describe_counter!(wakeups::SENT, "Notifications sent to other hosts");
    describe_gauge!(horizon::AGE, "Transactions since the oldest one whose row versions PostgreSQL must keep");
}

impl HealthChecks<'_> {
    /// Runs [`crate::Store::probe`] with a timeout.
    ///
    /// # Errors
    ///
    /// A critical finding if the probe fails or times out.
    pub async fn check_reachable(self) -> Result<(), Finding> {
        let reason = match tokio::time::timeout(PROBE_TIMEOUT, self.store.probe()).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("timed out after {} s", PROBE_TIMEOUT.as_secs()),
        };
        let reason = self.store.read_pool.primary().and_then(Primary::problem).unwrap_or(reason);
        Err(critical(format!("store probe failed: {reason}")))
    }

    /// Reports an old snapshot that keeps SQLite's WAL from shrinking, or PostgreSQL from removing old row versions.
    pub fn check_snapshots(self) -> Option<Finding> {
        self.store.writer.wal_alarm.finding().or_else(|| self.store.writer.horizon.finding())
    }

    /// Describes what a failover of the database server can lose. Returns `None` on SQLite.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn check_replication(self) -> Result<Option<Finding>, StoreError> {
        Ok(replication::check(&mut self.store.read_connection().await?.connection()).await?)
    }

    /// Returns `true` if any operation of this host has found the database unavailable within the last `period`.
    pub fn has_failed_within(self, period: Duration) -> bool {
        self.store.writer.health.has_failed_within(period)
    }

    /// Reports each kind of operation that keeps failing, which [`crate::Store::probe`] may not reveal.
    pub fn failing_operations(self) -> Vec<Finding> {
        self.store.writer.health.failing()
    }
}

/// Checks where new connections land, for as long as it is polled. Nothing else would tell an idle host, or one whose
/// former primary still accepts writes, that the primary has moved.
pub(crate) async fn follow_primary(primary: Arc<Primary>) {
    let mut inspected = primary.changes();
    loop {
        env::sleep(CHECK_INTERVAL).await;
        // Whenever the primary has changed, its settings are checked as at startup. This host goes on regardless, but
        // the operator should learn of a problem before the next restart.
        if primary.check().await && primary.changes() != inspected {
            inspected = primary.changes();
            let inspection = tokio::time::timeout(PROBE_TIMEOUT, settings::require_usable(primary.url()));
            if let Ok(Err(problem)) = inspection.await
                && problem.class() == Class::Unusable
            {
                tracing::error!(%problem, "hosts will refuse to start on the new database primary");
            }
        }
    }
}

fn critical(detail: String) -> Finding {
    Finding::critical("store", detail).with_remedy("check the log, the disk and the database server")
}

/// Recent failures, by operation.
pub(crate) struct Health {
    env: Env,
    failures: Mutex<BTreeMap<&'static str, Failures>>,
    /// The monotonic time at which the database was last unavailable.
    failed_at: Mutex<Option<Duration>>,
}

/// Consecutive failures of one operation. Times are monotonic.
#[derive(Default)]
struct Failures {
    count: u64,
    first_at: Duration,
    last_at: Duration,
    last_error: String,
}

impl Health {
    pub(crate) fn new(env: Env) -> Self {
        Self { env, failures: Mutex::default(), failed_at: Mutex::default() }
    }

    /// Records the result of a call. Logs only the start and the end of a series of failures.
    pub(crate) fn record(&self, operation: &'static str, error: Option<&StoreError>) {
        match error {
            None => {
                if let Some(entry) = self.failures.lock().remove(operation) {
                    tracing::info!(operation, failures = entry.count, "store operation recovered");
                }
            }
            // Overload and invalid requests say nothing about the database.
            Some(StoreError::Busy { .. } | StoreError::Rejected(_)) => {}
            Some(error) => self.record_failure(operation, error),
        }
    }

    fn record_failure(&self, operation: &'static str, error: &StoreError) {
        counter!(ERRORS, "operation" => operation).increment(1);
        let now = self.env.clock.monotonic();
        if matches!(error, StoreError::Unavailable(_) | StoreError::Unknown(_)) {
            *self.failed_at.lock() = Some(now);
        }
        let mut failures = self.failures.lock();
        failures.retain(|_, entry| now < entry.last_at + FORGET_AFTER);
        let entry = failures.entry(operation).or_insert_with(|| {
            tracing::error!(operation, %error, "store operation failed");
            Failures { first_at: now, ..Failures::default() }
        });
        entry.count += 1;
        entry.last_at = now;
        entry.last_error = error.to_string();
    }

    /// Returns `true` if the database has failed within the last [`RECOVERY`].
    ///
    /// A response may then have arrived in time without being recorded yet, so the timeouts of flows are postponed.
    pub(crate) fn is_recovering(&self) -> bool {
        self.has_failed_within(RECOVERY)
    }

    fn has_failed_within(&self, period: Duration) -> bool {
        self.failed_at.lock().is_some_and(|at| self.env.clock.monotonic() < at + period)
    }

    /// Describes each operation that keeps failing.
    fn failing(&self) -> Vec<Finding> {
        let now = self.env.clock.monotonic();
        let mut findings = Vec::new();
        let failures = self.failures.lock();
        for (operation, Failures { count, first_at, last_at, last_error }) in failures.iter() {
            let is_lasting = *count >= FAILURES_MIN && *last_at >= *first_at + FAILING_AFTER;
            if is_lasting && now < *last_at + REPORT_FOR {
                let detail = format!("store operation `{operation}` has failed {count} times in a row: {last_error}");
                findings.push(critical(detail));
            }
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use forebay_platform::env::ManualClock;

    use super::*;
    use crate::testing::{START, env};

    #[test]
    fn only_sustained_failures_are_reported() {
        let clock = Arc::new(ManualClock::at(START));
        let health = Health::new(env(&clock));
        let fail = |operation| health.record(operation, Some(&StoreError::Unavailable("broken".to_owned())));
        ["finish", "enqueue"].repeat(10).into_iter().for_each(fail);
        assert_eq!(health.failing().len(), 0, "one failed group is not a stall");
        clock.advance(FAILING_AFTER);
        ["finish", "enqueue"].into_iter().for_each(fail);
        health.record("claim", None);
        health.record("enqueue", Some(&StoreError::Busy { queue: "bytes" }));
        assert_eq!(health.failing().len(), 2);
        health.record("finish", None);
        assert_eq!(health.failing().len(), 1);
        clock.advance(REPORT_FOR);
        assert_eq!(health.failing().len(), 0, "a host without traffic becomes ready again");
        fail("enqueue");
        assert_eq!(health.failing().len(), 1, "an operation that is retried rarely is still failing");
        clock.advance(FORGET_AFTER);
        fail("enqueue");
        assert_eq!(health.failing().len(), 0, "old failures do not count");
    }
}
