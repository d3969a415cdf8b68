//! Commits a group of requests in one transaction. It retries on conflicts, and isolates requests that fail so that the
//! others still succeed.
//!
//! - **Conflict:** one retry resolves an ordinary race. If it conflicts too, the group is split until the conflicting
//!   requests are alone. They are retried after the others, up to an attempt limit and a deadline.
//! - **Request error:** the group is bisected until the failing request is alone. Only its caller gets the error.
//! - **Database error or timeout:** every caller gets an error, which indicates whether the commit may have happened.
//!   If a connection to a server turns out to be broken before the commit, a new one is tried first.
//!
//! A group whose `COMMIT` has failed is never bisected, because its outcome is unknown.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forebay_core::model::clock_history::JumpHistory;
use forebay_core::model::retry::exponential_delay;
use forebay_platform::env::{self, Env};
use forebay_sql::SqlError;
use forebay_sql::connection::{CommitError, Connection};
use metrics::{counter, describe_counter};
use tokio::time::{Instant, timeout_at};

use super::connection::Connector;
use super::durability::Changes;
#[cfg(any(test, feature = "test-util"))]
use super::faults::CommitFault;
use super::requests::{Group, RetryMode};
use super::task::{Task, TaskDeps};
use crate::LeaseClock;
use crate::commit::clock_jumps;
use crate::commit::rewind::hold;
use crate::commit::transaction::{Transaction, TxClock, TxContext};
use crate::delivery::messages::notifications;
use crate::error::StoreError;

const CONFLICTS: &str = "forebay_store_conflicts_total";

/// Registers descriptions for the store's metrics.
pub fn describe_metrics() {
    describe_counter!("forebay_store_deferrals_total", "Webhooks and finishes resubmitted because their lane was busy");
    describe_counter!(CONFLICTS, "Transactions retried because of a conflict");
    describe_counter!(notifications::DROPPED, "Notifications dropped because their tenant's share was full");
    // An alert on the increase would miss the first drops if the series began with them.
    counter!(notifications::DROPPED).increment(0);
    forebay_sql::gauges::describe();
    crate::operations::health::describe();
    crate::commit::rewind::describe();
    crate::flows::run_feed::describe();
}

/// Maximum number of attempts for a transaction that keeps conflicting.
const ATTEMPTS_MAX: u32 = 10;

/// Number of parts that a conflicting group is split into. Each level can cost a lock timeout, so there must be few.
const CONFLICT_PARTS: usize = 8;

/// Maximum delay before the first retry. Doubles with each further conflict.
const CONFLICT_BACKOFF: Duration = Duration::from_millis(2);

/// Maximum number of splits per group: enough to isolate three failing requests in the largest group.
const SPLITS_MAX: u32 = 64;

/// Number of SQLite groups that stay splittable after a request fails its whole group. All of the callers are expected
/// to retry, including the one that caused the failure.
const SPLITTABLE_GROUPS: u32 = 64;

/// A group, or a part of one, that is waiting to be committed.
struct PendingGroup {
    group: Group,
    conflicts: u32,
}

/// What to do after trying to commit a [`PendingGroup`].
enum Next {
    Done(Result<Changes, StoreError>),
    /// A request failed. Commit the halves separately.
    Bisect,
    /// Retry in this many parts, after the other pending groups.
    Retry {
        parts: usize,
    },
}

enum AttemptError {
    /// A conflict with another transaction. Nothing was written, and it can be retried.
    Conflict(SqlError),
    /// One request failed. Nothing was written, and the others can be retried without it.
    Request(StoreError),
    /// The database or the connection failed.
    Store(StoreError),
    /// The server did not respond in time.
    TimedOut(StoreError),
}

impl Task {
    /// Commits `group`, in several transactions if necessary, and replies to every caller.
    pub(crate) async fn commit_group(&mut self, group: Group) {
        let retry = self.next_retry_mode();
        let deadline = env::deadline(self.deps.timeouts.total);
        let mut splits = 0;
        let mut queue = VecDeque::from([PendingGroup { group, conflicts: 0 }]);
        while let Some(mut pending) = queue.pop_front() {
            let may_split = splits < SPLITS_MAX && retry == RetryMode::Retryable;
            self.begin();
            let next = self.try_commit(&mut pending, retry, may_split, deadline).await;
            let PendingGroup { group, conflicts } = pending;
            let part = |group| PendingGroup { group, conflicts };
            match next {
                Next::Done(outcome) => {
                    self.complete(group, outcome).await;
                }
                Next::Bisect => {
                    splits += 1;
                    for half in group.split(2).into_iter().rev() {
                        queue.push_front(part(half));
                    }
                }
                Next::Retry { parts } => queue.extend(group.split(parts).into_iter().map(part)),
            }
        }
    }

    /// Decides whether the next group keeps copies of its requests, which a retry or a split needs. SQLite's only
    /// writer has no conflicts, so it saves that cost unless a request has recently failed a group.
    fn next_retry_mode(&mut self) -> RetryMode {
        match self.deps.connector {
            Connector::Server(..) => RetryMode::Retryable,
            Connector::File(_) if self.splittable_groups > 0 => {
                self.splittable_groups -= 1;
                RetryMode::Retryable
            }
            Connector::File(_) => RetryMode::Once,
        }
    }

    /// Tries to commit `pending` and decides how to continue.
    async fn try_commit(
        &mut self,
        pending: &mut PendingGroup,
        retry: RetryMode,
        may_split: bool,
        deadline: Instant,
    ) -> Next {
        // The server may have closed a connection that was opened earlier. `Unavailable` means that nothing was
        // committed, so the group can be tried on a new one.
        let may_be_stale = self.conn.is_some() && matches!(self.deps.connector, Connector::Server(..));
        match self.attempt_with_timeout(pending, retry, deadline).await {
            Ok(changes) => Next::Done(Ok(changes)),
            Err(AttemptError::Request(_)) if pending.group.len() > 1 && may_split => Next::Bisect,
            Err(AttemptError::Request(error)) => Next::Done(Err(self.request_error(&pending.group, error))),
            Err(AttemptError::Store(StoreError::Unavailable(_))) if may_be_stale => {
                self.disconnect();
                Next::Retry { parts: 1 }
            }
            Err(AttemptError::Store(error) | AttemptError::TimedOut(error)) => {
                // The connection may be broken, so reconnect for the next transaction.
                self.disconnect();
                Next::Done(Err(error))
            }
            Err(AttemptError::Conflict(error)) => {
                counter!(CONFLICTS).increment(1);
                #[cfg(any(test, feature = "test-util"))]
                self.deps.faults.record_conflict();
                tracing::debug!(%error, conflicts = pending.conflicts, "transaction conflict");
                pending.conflicts += 1;
                if pending.conflicts == ATTEMPTS_MAX || env::has_passed(deadline) {
                    let message = format!("transaction failed after {} conflicts: {error}", pending.conflicts);
                    return Next::Done(Err(StoreError::Unavailable(message)));
                }
                env::sleep(self.backoff(pending.conflicts)).await;
                Next::Retry { parts: if pending.conflicts == 1 { 1 } else { CONFLICT_PARTS } }
            }
        }
    }

    /// Returns the error for a group with a failing request. If the request is not alone, the error is retryable.
    fn request_error(&mut self, group: &Group, error: StoreError) -> StoreError {
        if group.len() > 1 {
            self.splittable_groups = SPLITTABLE_GROUPS;
            return StoreError::Unavailable(format!("another request in the same transaction failed: {error}"));
        }
        counter!("forebay_store_failed_requests_total").increment(1);
        tracing::warn!(%error, "store request failed");
        error
    }

    /// Returns an exponential backoff with full jitter, so that conflicting transactions do not collide again.
    fn backoff(&self, conflicts: u32) -> Duration {
        let jitter = f64::from(self.deps.env.id_entropy()[0]) / f64::from(u8::MAX);
        exponential_delay(CONFLICT_BACKOFF, Duration::MAX, conflicts - 1).mul_f64(jitter)
    }

    /// Runs one attempt. The timeout only applies to database servers.
    async fn attempt_with_timeout(
        &mut self,
        pending: &mut PendingGroup,
        retry: RetryMode,
        deadline: Instant,
    ) -> Result<Changes, AttemptError> {
        let committing = AtomicBool::new(false);
        let timeout = self.deps.timeouts.attempt;
        match self.deps.connector {
            Connector::File(_) => self.attempt(pending, retry, &committing).await,
            Connector::Server(..) if env::has_passed(deadline) => Err(AttemptError::timed_out(committing.into_inner())),
            Connector::Server(..) => {
                let until = deadline.min(env::deadline(timeout));
                let result = timeout_at(until, self.attempt(pending, retry, &committing)).await;
                result.unwrap_or_else(|_| Err(AttemptError::timed_out(committing.into_inner())))
            }
        }
    }

    /// Runs one transaction from `BEGIN` to `COMMIT`. Sets `committing` just before the commit is sent, so that a
    /// timeout can tell whether the outcome is unknown.
    async fn attempt(
        &mut self,
        pending: &mut PendingGroup,
        retry: RetryMode,
        committing: &AtomicBool,
    ) -> Result<Changes, AttemptError> {
        let TaskDeps { shard_count, lease_clock, .. } = self.deps;
        let stripe = self.stripe;
        let env = self.deps.env.clone();
        let partitions = self.deps.partitions.borrow().clone();
        let tenants = self.deps.tenants.borrow().clone();
        let notification_destination = self.deps.notification_destination.borrow().clone();
        let outages = self.deps.outages.clone();
        #[cfg(any(test, feature = "test-util"))]
        let fault = self.deps.faults.take_fault();
        #[cfg(any(test, feature = "test-util"))]
        let faults = self.deps.faults.clone();
        if let Some(durability) = &self.durability {
            durability.check()?;
        }
        let witness = self.deps.witness.clone();
        // Once the database is known to have lost a commit of this host, as in a failover to a lagging replica, the
        // host's state is wrong and it must write nothing more.
        witness.witness.check()?;
        let sync_failure = self.deps.sync_failure.clone();
        let conn = self.connect().await?;
        // The host allocates the integer keys of new rows itself. Getting more of them from a server takes a
        // transaction of its own, so enough are reserved before this one begins.
        let _ordinals = conn.reserve_ordinals(pending.group.rows, &witness).await?;
        let sequences = conn.sequences.clone();
        // The cache of tenants and generations is put back only after the commit, so a rollback discards it.
        let authority = std::mem::take(&mut conn.authority);
        let mut connection = conn.connection();
        #[cfg(any(test, feature = "test-util"))]
        faults.watch_statements(&mut connection.sent);
        connection.begin();
        let witness = witness.begin(&mut connection);
        let clock = choose_clock(&connection, lease_clock, &env);
        let context = TxContext { shard_count, stripe, clock };
        let mut tx = Transaction::new(connection, sequences, context, pending.conflicts);
        tx.authority = authority;
        tx.partitions = partitions;
        let known_rewinds = tenants.known_rewinds();
        tx.tenants = tenants;
        tx.notifications.destination = notification_destination;
        tx.outages = Some(outages);
        let result =
            apply(&mut pending.group, &mut tx, retry, &env).await.inspect_err(|error| sync_failure.observe(error));
        let needs_witness = tx.needs_witness(pending.group.len());
        let mut changes = take_changes(&mut tx);
        let Transaction { mut connection, authority, tenants, .. } = tx;
        let accepted = match result {
            Ok(accepted) => accepted,
            Err(error) => return Err(rollback(connection, error).await),
        };
        // Sealing checks that the database still has this host's earlier commits, and writes the number of this one.
        // The number joins the witness once the commit is durable.
        if needs_witness {
            match witness.seal(&mut connection).await {
                // The transaction may have started work that another host has just put on hold.
                Ok(commit) if commit.announced_rewind > known_rewinds => {
                    let error = Box::pin(hold::catch_up(&mut connection, &tenants, commit.announced_rewind)).await;
                    return Err(rollback(connection, error).await);
                }
                Ok(commit) => changes.commit = Some(commit),
                Err(error) => return Err(rollback(connection, error).await),
            }
        }
        #[cfg(any(test, feature = "test-util"))]
        if let Err(error) = CommitFault::trigger(fault, CommitFault::BeforeCommit) {
            // A server releases the locks of a closed connection in its own time. Until then, the test's next claim would
            // skip the rows of this transaction.
            connection.rollback().await?;
            return Err(error.into());
        }
        committing.store(true, Ordering::Relaxed);
        let committed = connection.commit().await;
        if let Err(CommitError::BeforeCommit(error) | CommitError::DuringCommit(error)) = &committed {
            sync_failure.observe(error);
        }
        match committed {
            Ok(()) => {}
            Err(CommitError::BeforeCommit(error)) => return Err(rollback(connection, error).await),
            Err(CommitError::DuringCommit(error)) => return Err(AttemptError::from_commit(error)),
        }
        #[cfg(any(test, feature = "test-util"))]
        faults.record_statements(connection.sent.as_deref().unwrap_or_default());
        #[cfg(any(test, feature = "test-util"))]
        CommitFault::trigger(fault, CommitFault::AfterCommit)?;
        conn.authority = authority;
        // The host may switch to the clock's new time only now that the shifted delays are committed.
        if let Some(history) = accepted {
            clock_jumps::follow(&env, history);
        }
        Ok(changes)
    }
}

/// Returns what has to be announced if `tx` commits.
fn take_changes(tx: &mut Transaction<'_>) -> Changes {
    Changes {
        commit: None,
        any: tx.connection.has_changes(),
        work: tx.take_changed_work(),
        ready_rows: tx.ready_rows,
        milestones: std::mem::take(&mut tx.milestones),
        feeds: std::mem::take(&mut tx.feeds),
        gates: tx.gates_changed,
        resources: tx.resources_changed,
    }
}

/// Chooses the clock of a transaction that has just begun. Hosts that share a server normally use its clock, so that
/// one with a wrong clock cannot steal a lease. The query that reads the witness's rows also returns that time.
fn choose_clock(connection: &Connection<'_>, lease_clock: LeaseClock, env: &Env) -> TxClock {
    if connection.engine().is_server() && lease_clock == LeaseClock::Database {
        return TxClock::Database { sent_at: env.clock.monotonic(), env: env.clone() };
    }
    TxClock::Host { jump_ms: env.time().jump_ms() }
}

/// Applies the requests of `group`. Returns the new history of clock jumps if the transaction also accepts one.
///
/// After a sudden change of the wall clock, the host keeps using the old time for a while. To *accept* the jump is to
/// shift all stored delays to the new time, which whichever transaction comes next does along with its requests.
async fn apply(
    group: &mut Group,
    tx: &mut Transaction<'_>,
    retry: RetryMode,
    env: &Env,
) -> Result<Option<JumpHistory>, SqlError> {
    let role = clock_jumps::begin(tx, env).await?;
    group.apply(tx, retry).await?;
    clock_jumps::end(tx, role, env).await
}

/// Rolls back after `error`. If that fails too, the connection is dropped, which aborts the transaction.
async fn rollback(mut connection: Connection<'_>, error: SqlError) -> AttemptError {
    match connection.rollback().await {
        Ok(()) => error.into(),
        Err(_) => AttemptError::Store(StoreError::Unavailable(error.to_string())),
    }
}

impl AttemptError {
    /// Classifies a `COMMIT` error. The outcome is unknown unless the server reported a conflict.
    fn from_commit(error: SqlError) -> Self {
        if error.is_conflict() {
            AttemptError::Conflict(error)
        } else {
            AttemptError::Store(StoreError::Unknown(error.to_string()))
        }
    }

    /// Classifies a timeout. If `COMMIT` was not sent yet, dropping the connection rolls the transaction back.
    fn timed_out(committing: bool) -> Self {
        let message = "the database server timed out".to_owned();
        AttemptError::TimedOut(if committing { StoreError::Unknown(message) } else { StoreError::Unavailable(message) })
    }
}

impl From<SqlError> for AttemptError {
    fn from(error: SqlError) -> Self {
        if error.is_conflict() {
            AttemptError::Conflict(error)
        } else if error.is_request_error() {
            AttemptError::Request(error.into())
        } else {
            AttemptError::Store(error.into())
        }
    }
}

impl From<StoreError> for AttemptError {
    fn from(error: StoreError) -> Self {
        AttemptError::Store(error)
    }
}
