//! The reads and corrections of the watchdog.
//!
//! This module has the view of the store as a whole. `runs` has that of the queue and the schedules, `messages` that of
//! the shards, `stuck` reports the runs whose requests keep failing, and `holds` looks after the held steps. A host's
//! heartbeat says until when the others count it as alive.
//!
//! Invariants:
//! - On a server, every read is part of a write transaction. A connection that only reads could stay on a former
//!   primary without ever getting an error.
//! - Every statement is an index seek or a limited index range, so the cost does not depend on the backlog.
//! - A correction is a compare-and-swap on what was read.

mod holds;
pub(crate) mod messages;
pub(crate) mod runs;
mod stuck;

use std::time::Duration;

use forebay_core::model::time::{CLOCK_TOLERANCE, Timestamp};
use forebay_sql::{Connection, FromRow, Query, ReadBatch, ReadHandle, ReadResults, SqlError, query};

use crate::handles::Watchdog;
use crate::{StoreError, StoreTime};

/// Matches no row, but fails on a read-only server.
const REQUIRE_PRIMARY: &str = "UPDATE mark SET value = value WHERE name = ''";

const NEWEST_RECEIPT: &str = "SELECT received_at FROM receipt ORDER BY ordinal DESC LIMIT 1";
const NEWEST_MESSAGE: &str = "SELECT created_at FROM message ORDER BY ordinal DESC LIMIT 1";

const LAST_HEARTBEAT: &str = "SELECT live_until FROM host ORDER BY live_until DESC LIMIT 1";
const LAST_SHARD_LEASE: &str = "
    SELECT lease_until FROM shard WHERE owner IS NOT NULL ORDER BY lease_until DESC LIMIT 1";

/// Selects two counters, which hosts poll through their read connections to learn of changes. One is for the gates, and
/// one for the resources.
const VERSIONS: &str = "SELECT value FROM mark WHERE name IN ('gates', 'resources')";

const SHORTEN_HEARTBEATS: &str = "UPDATE host SET live_until = :until WHERE live_until > :latest";
const SHORTEN_SHARD_LEASES: &str = "UPDATE shard SET lease_until = :until WHERE lease_until > :latest";
const END_WITHDRAWALS: &str = "DELETE FROM shard_withdrawal WHERE until_time > :latest";

const RELEASE_SHARDS: &str = "UPDATE shard SET owner = NULL";

/// The state of the store as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Overview {
    /// The store's time.
    pub time: StoreTime,
    /// When the newest webhook or message was stored, on the clock of the host that stored it. A time in the future
    /// shows that a clock was ahead.
    pub stored_at: Option<Timestamp>,
    /// The last expiry of a heartbeat or shard lease.
    pub leased_until: Option<Timestamp>,
    /// Increases with every change of a gate or resource.
    pub version: u64,
}

/// The results of [`Watchdog::read_primary`], in the order of its groups of queries.
struct PrimaryReads {
    results: ReadResults,
    handles: std::vec::IntoIter<ReadHandle>,
    /// The database's time, if leases use its clock.
    database_time: Option<StoreTime>,
}

impl PrimaryReads {
    async fn fetch(connection: &mut Connection<'_>, groups: Vec<Vec<Query>>) -> Result<Self, SqlError> {
        let mut reads = ReadBatch::default();
        let handles = Vec::from_iter(groups.into_iter().map(|group| reads.add(group))).into_iter();
        Ok(Self { results: reads.fetch(connection).await?, handles, database_time: None })
    }

    /// Decodes the rows of the next group.
    fn take<T: FromRow<M>, M: 'static>(&mut self) -> Result<Vec<T>, SqlError> {
        self.results.read(self.handles.next().expect("each group is taken once"))
    }
}

impl Watchdog<'_> {
    /// Reads the [`Overview`] from the primary.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or a [write error](StoreError#writes) on a server, where the writer performs
    /// the read.
    pub async fn overview(self, now: Timestamp) -> Result<Overview, StoreError> {
        let leases = vec![query!(LAST_HEARTBEAT), query!(LAST_SHARD_LEASE)];
        let mut reads = self.read_primary(vec![newest_rows(), leases, vec![query!(VERSIONS)]]).await?;
        Ok(Overview {
            time: reads.database_time.unwrap_or_else(|| StoreTime::of_host(self.store.host_time(now))),
            stored_at: reads.take::<Timestamp, _>()?.into_iter().max(),
            leased_until: reads.take::<Timestamp, _>()?.into_iter().max(),
            version: reads.take::<u64, _>()?.into_iter().sum(),
        })
    }

    /// Returns [`Overview::version`] as a read connection sees it. If that stays below the primary's, the read
    /// connections lead to a server that no longer gets the changes.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn version_for_reads(self) -> Result<u64, StoreError> {
        Ok(self.store.query_all::<u64, _>(query!(VERSIONS)).await?.into_iter().sum())
    }

    /// Renews the heartbeats and shard leases that were written while the clock was ahead, so that they expire after
    /// `lease`. Their holders may be alive, so they are not ended at once. Also ends the withdrawals that last longer
    /// than `withdrawal`.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn shorten_shard_leases(
        self,
        lease: Duration,
        withdrawal: Duration,
        now: Timestamp,
    ) -> Result<(), StoreError> {
        self.store
            .write("shorten_shard_leases", move |tx| {
                let until = tx.time(now).lease + lease;
                // No correct clock can have written an expiry beyond `until`. The tolerance allows for small errors.
                let latest = until + CLOCK_TOLERANCE;
                tx.connection.buffer(query!(END_WITHDRAWALS, latest = latest + withdrawal));
                tx.connection.buffer(query!(SHORTEN_HEARTBEATS, until, latest));
                tx.connection.buffer(query!(SHORTEN_SHARD_LEASES, until, latest));
                Box::pin(async { Ok(()) })
            })
            .await
    }

    /// Ends all leases, unless the store is shared. A host calls this when it starts: it has locked the data directory,
    /// so their holder is gone.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn end_leases_of_previous_host(self, now: Timestamp) -> Result<(), StoreError> {
        if self.store.is_shared() {
            return Ok(());
        }
        self.store.write_queries("release_shards", vec![query!(RELEASE_SHARDS)]).await?;
        self.expire_run_leases(now).await
    }

    /// Runs groups of queries on a connection that is known to lead to the primary.
    async fn read_primary(self, groups: Vec<Vec<Query>>) -> Result<PrimaryReads, StoreError> {
        if !self.store.is_shared() {
            let mut pooled = self.store.read_connection().await?;
            return Ok(PrimaryReads::fetch(&mut pooled.connection(), groups).await?);
        }
        self.store
            .write("watchdog", move |tx| {
                // This request only looks. Marked like this, its commit need not write the numbers by which hosts
                // detect lost commits, and does not count as activity that keeps idle hosts polling quickly.
                tx.inspections += 1;
                tx.connection.buffer(query!(REQUIRE_PRIMARY).upkeep());
                Box::pin(async move {
                    let reads = PrimaryReads::fetch(&mut tx.connection, groups).await?;
                    Ok(PrimaryReads { database_time: tx.database_time(), ..reads })
                })
            })
            .await
    }
}

/// Returns the queries for [`Overview::stored_at`].
pub(crate) fn newest_rows() -> Vec<Query> {
    vec![query!(NEWEST_RECEIPT), query!(NEWEST_MESSAGE)]
}
