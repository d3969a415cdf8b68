//! A writer task. It owns a connection and runs on the writer thread, so that CPU-bound guests cannot delay commits.
//!
//! Each iteration collects a bounded group of queued requests and commits them in one transaction. Replies are sent
//! once the commit is durable: immediately on a server, and after the WAL sync on SQLite (see `durability`).
//!
//! Invariants:
//! - No reply is sent before its commit is durable, except to a claim on SQLite.
//! - A failed transaction changes nothing, and all its callers get an error. A failure during the commit is reported as
//!   an unknown outcome (see `commit`).
//! - The task survives database failures and reconnects on the next request. It also survives panics: the transaction
//!   is rolled back and its callers see an unknown outcome.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::names::DestinationName;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::env::{self, Env, spawn_thread};
use forebay_sql::gauges::Level;
use forebay_sql::read_pool::ReadPool;
use forebay_sql::schema::DataDir;
use forebay_sql::sync_failure::SyncFailure;
use forebay_sql::timeouts::TransactionTimeouts;
use forebay_sql::wal_checkpoint::{self, Checkpointer, Truncator};
use forebay_sql::witness::WitnessSlot;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::{Mutex, watch};

use super::connection::{Connector, WriterConnection};
use super::durability::{Changes, Completion, Durability, Notifiers};
#[cfg(any(test, feature = "test-util"))]
use super::faults::FaultInjector;
use super::queue::Inbox;
use super::requests::Group;
use crate::LeaseClock;
use crate::commit::outages::Outages;
use crate::delivery::sharding::Partitions;
use crate::error::StoreError;

/// How long the other tasks of a class wait for a commit before one of them starts the next group. Requests accumulate
/// meanwhile, so a fast database gets few large transactions, while a distant one gets several at a time.
const OVERLAP_AFTER: Duration = Duration::from_millis(5);

/// Period after a failed connection attempt during which requests fail without reconnecting.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// Dependencies and settings of a [`Task`].
#[derive(Clone)]
pub(crate) struct TaskDeps {
    /// Keeps the data directory locked while the task runs.
    pub(crate) _dir: Arc<DataDir>,
    pub(crate) connector: Connector,
    /// This task's row of `commit_witness`, in which it numbers its commits so that their loss can be noticed.
    pub(crate) witness: WitnessSlot,
    pub(crate) lease_clock: LeaseClock,
    pub(crate) timeouts: TransactionTimeouts,
    pub(crate) shard_count: u16,
    pub(crate) partitions: watch::Receiver<Partitions>,
    pub(crate) tenants: watch::Receiver<TenantDirectory>,
    pub(crate) notification_destination: watch::Receiver<Option<DestinationName>>,
    pub(crate) outages: Outages,
    pub(crate) read_pool: Arc<ReadPool>,
    pub(crate) notifiers: Notifiers,
    pub(crate) wal_alarm: wal_checkpoint::Alarm,
    /// SQLite only.
    pub(crate) truncator: Option<Arc<Truncator>>,
    pub(crate) sync_failure: SyncFailure,
    pub(crate) env: Env,
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) faults: FaultInjector,
}

pub(crate) struct Task {
    pub(crate) deps: TaskDeps,
    pub(crate) conn: Option<WriterConnection>,
    /// A counter is the sum of several rows, called *stripes*. Only this task writes to this one, so it waits for no
    /// other's lock.
    pub(crate) stripe: i64,
    in_use: Level,
    /// Handle to the WAL sync thread. SQLite only.
    pub(crate) durability: Option<Durability>,
    /// Monotonic time of the last failed connection attempt.
    failed_at: Option<Duration>,
    /// Whether a transaction was registered with [`Task::begin`] and not yet completed.
    in_flight: bool,
    /// Number of upcoming groups that keep their requests so that they can be split on failure.
    pub(crate) splittable_groups: u32,
}

impl Task {
    pub(crate) fn new(deps: TaskDeps, stripe: i64, in_use: Level) -> Self {
        Self {
            deps,
            conn: None,
            stripe,
            in_use,
            durability: None,
            failed_at: None,
            in_flight: false,
            splittable_groups: 0,
        }
    }

    /// Uses an open SQLite connection, and routes replies through the WAL sync thread.
    pub(crate) fn for_file(self, conn: WriterConnection, durability: Durability) -> Self {
        Self { conn: Some(conn), durability: Some(durability), ..self }
    }

    /// Serves `inbox` until `closing` is set and the inbox is empty.
    async fn run(mut self, inbox: Arc<Mutex<Inbox>>, mut closing: watch::Receiver<bool>) {
        let truncator = self.deps.truncator.clone();
        let mut checkpointer =
            truncator.clone().map(|truncator| wal_checkpoint::start(truncator, self.deps.wal_alarm.clone()));
        loop {
            let mut inbox = inbox.lock().await;
            let Some(group) = collect(&mut inbox, &mut closing).await else { break };
            // This is SQLite. A background task copies the WAL to the database, but under load it never catches up. It
            // then asks the writer to copy the rest between two transactions, so that the WAL can restart.
            if let (Some(checkpointer), Some(truncator)) = (&mut checkpointer, &truncator) {
                // An erasure empties the WAL to remove old row versions, which must not overlap with a transaction.
                let write_guard = truncator.lock_writes().await;
                let rows = group.rows;
                let body_bytes = group.body_bytes;
                if checkpointer.take_restart() {
                    self.restart_wal().await;
                }
                self.commit(group).await;
                drop(write_guard);
                checkpointer.record_write(rows, body_bytes);
                // The background task shares this thread, and a commit never yields it.
                tokio::task::yield_now().await;
                continue;
            }
            // The inbox stays locked for the start of the commit, which keeps the class's other tasks from taking the
            // next requests one by one.
            let mut commit = std::pin::pin!(self.commit(group));
            if tokio::time::timeout_at(env::deadline(OVERLAP_AFTER), &mut commit).await.is_err() {
                drop(inbox);
                commit.await;
            }
        }
        if let Some(checkpointer) = checkpointer {
            Checkpointer::stop(checkpointer).await;
        }
        if let Some(durability) = self.durability.take() {
            durability.stop().await;
        }
        self.shutdown().await;
    }

    async fn commit(&mut self, group: Group) {
        let _in_use = self.in_use.raise(1);
        if AssertUnwindSafe(self.commit_group(group)).catch_unwind().await.is_ok() {
            return;
        }
        tracing::error!("transaction panicked; rolling back and reconnecting");
        self.conn = None;
        if self.in_flight {
            // The panic has dropped the callers, but reads may still be waiting for this transaction to complete.
            self.complete(Group::default(), Err(StoreError::Unknown("transaction panicked".to_owned()))).await;
        }
    }

    /// Registers the start of a transaction, unless it takes the place of one that was rolled back.
    ///
    /// On SQLite, a read that needs durable data waits until every registered transaction has completed. Each
    /// registration must therefore be matched by exactly one call of `complete`.
    pub(crate) fn begin(&mut self) {
        if self.in_flight {
            return;
        }
        self.in_flight = true;
        if let Some(durability) = &self.durability {
            durability.begin();
        }
    }

    /// Sends the group's replies once the transaction is durable.
    pub(crate) async fn complete(&mut self, group: Group, outcome: Result<Changes, StoreError>) {
        self.in_flight = false;
        let wal = self.conn.as_ref().and_then(WriterConnection::wal);
        let mut completion = Completion { group, outcome, wal };
        match &self.durability {
            Some(durability) => {
                // Claims are answered before the sync, so that runs start meanwhile. Whatever a run causes needs a
                // later commit, whose sync covers the claim too.
                completion.release_work(&self.deps.notifiers);
                durability.submit(completion).await;
            }
            None => completion.reply(&self.deps.notifiers),
        }
    }

    /// Returns the connection, reconnecting if there is none or it is stale.
    pub(crate) async fn connect(&mut self) -> Result<&mut WriterConnection, StoreError> {
        let conn = match self.conn.take().filter(|conn| self.deps.connector.is_current(conn)) {
            Some(conn) => conn,
            None => self.reconnect().await?,
        };
        Ok(self.conn.insert(conn))
    }

    /// Drops a connection that has failed.
    ///
    /// The server may be gone, so the host's other connections stop waiting for reads that have long had no answer.
    pub(crate) fn disconnect(&mut self) {
        if self.conn.take().is_some()
            && let Some(primary) = self.deps.read_pool.primary()
        {
            primary.give_up_silent();
        }
    }

    async fn reconnect(&mut self) -> Result<WriterConnection, StoreError> {
        let now = self.deps.env.clock.monotonic();
        if self.failed_at.is_some_and(|failed_at| now < failed_at + RECONNECT_DELAY) {
            return Err(StoreError::Unavailable("waiting to reconnect after a connection failure".to_owned()));
        }
        match self.deps.connector.connect(self.deps.shard_count, &self.deps.read_pool).await {
            Ok(mut conn) => {
                self.failed_at = None;
                // The file may have been replaced with an older copy, so check that it still has this host's commits. A
                // server is checked by each transaction instead.
                if matches!(self.deps.connector, Connector::File(_)) {
                    self.deps.witness.verify(&mut conn.connection()).await?;
                }
                Ok(conn)
            }
            Err(error) => {
                self.failed_at = Some(now);
                Err(error.into())
            }
        }
    }

    async fn restart_wal(&mut self) {
        if let Some(conn) = &mut self.conn
            && let Err(error) = conn.restart_wal().await
        {
            self.deps.sync_failure.observe(&error);
            tracing::warn!(%error, "failed to restart the WAL");
        }
    }

    async fn shutdown(mut self) {
        self.deps.read_pool.close().await;
        let Some(conn) = self.conn.take() else { return };
        if let Err(error) = conn.close().await {
            tracing::warn!(%error, "failed to close the database");
        }
    }
}

/// Starts the writer thread. It holds `closing` until every task has exited and released the data directory.
pub(super) fn start(tasks: Vec<(Task, Arc<Mutex<Inbox>>)>, closing: watch::Receiver<bool>) -> std::io::Result<()> {
    let tasks: FuturesUnordered<_> = tasks.into_iter().map(|(task, inbox)| task.run(inbox, closing.clone())).collect();
    spawn_thread("store-writer", env::Driver::Own, tasks.collect())
}

/// Waits for the next group. Returns `None` once the writer is closing and the inbox is empty.
async fn collect(inbox: &mut Inbox, closing: &mut watch::Receiver<bool>) -> Option<Group> {
    tokio::select! {
        biased;
        () = closing.wait_for(|closing| *closing).map(drop) => {}
        group = inbox.collect() => return group,
    }
    inbox.close();
    inbox.collect().await
}
