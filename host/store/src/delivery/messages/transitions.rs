//! State transitions of stored messages, for the publisher's attempts and for operators' commands.
//!
//! A transaction loads all affected rows once into a [`MessageSet`], applies each request to them in memory, and writes
//! the changes back with a compare-and-swap on the values that it loaded.
//!
//! Publish Admission needs the lease on the message's shard, whose epoch is the fencing token. A command *resequences*
//! a message: it appears again in its shard's feed.
//!
//! | from | to | trigger |
//! |---|---|---|
//! | `scheduled`, `retry_wait` | `publishing` | admission, under an unexpired lease |
//! | `scheduled`, `retry_wait` | the same, in a new generation and its home shard | admission of a step that may no longer be in its shard |
//! | none | `publishing` | a [direct attempt](crate::DirectAttempt) that has not completed its step |
//! | `publishing` | depends on the attempt | outcome, in the name of the epoch that has admitted it |
//! | `publishing` | `handed_off`, plus a new WorkItem | outcome of an action |
//! | `scheduled`, `retry_wait` | `expired` | expiry, from the current owner |
//! | `scheduled`, `retry_wait` with no uncertain attempt | `cancelled`, or `scheduled` in a new generation | cancel, reschedule |
//! | any that is not terminal | `cancelled` | erasure of the tenant |
//! | `scheduled`, `retry_wait`, `uncertain` | `cancelled` | a step that is aborted, or whose run is cancelled or dead-lettered |
//! | `retry_wait` after a rejection | the same, but due and in a new generation | replacement of its credential |
//! | `scheduled`, `retry_wait` | the same, awaiting a release or no longer | admission or expiry of a restored message, and the release (`commit::rewind::hold`) |
//! | `dead` | `scheduled` in a new generation | redrive |
//! | `uncertain`; `scheduled`, `retry_wait` after an uncertain attempt | `retry_wait`, `published`, `dead` | operator resolution |
//! | `uncertain` | `published` | a step's response that arrives after its attempt was recovered |
//! | `uncertain` | `expired` | expiry of a step, from any host |
//!
//! A step that becomes terminal resumes its flow. It is `handed_off` instead of `dead`, so it cannot be redriven.
//!
//! Accepting a [clock jump](forebay_core::clock) shifts all stored delays. A time that a caller has read before then
//! must be shifted too.

mod commands;
mod entry;
mod publishing;
mod save;

use std::collections::HashMap;

use entry::{Entry, LOAD};
use forebay_core::model::ids::MessageId;
use forebay_core::model::restored::RestoredWork;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;
use forebay_sql::{ReadBatch, ReadHandle, ReadResults, SqlError, columns, query};

use super::attempts::FailedAttempt;
use crate::StoreTime;
use crate::commit::transaction::{LatestJump, Transaction, TxClock};
use crate::delivery::sharding::Partitions;
use crate::delivery::shards::{ShardLease, ShardSet};

/// A batch of message operations under a shard lease.
#[derive(Debug, Clone)]
pub(crate) struct OwnerRequest<T> {
    pub(crate) lease: ShardLease,
    pub(crate) items: Vec<T>,
    pub(crate) now: Timestamp,
}

/// Working set of a transaction: the locked messages and their shards.
pub(crate) struct MessageSet<'s> {
    entries: HashMap<MessageId, Entry>,
    /// Unsuccessful attempts to log.
    failures: Vec<FailedAttempt>,
    tenants: TenantDirectory,
    /// The work that a rewind has brought back, while it is held.
    restored: Option<RestoredWork>,
    partitions: Partitions,
    shard_count: u16,
    shards: &'s mut ShardSet,
    /// The database's time, if leases use its clock.
    database_time: Option<StoreTime>,
    /// The pending jump of the host's clock, if the store uses that clock.
    host_jump_ms: i64,
    latest_jump: Option<LatestJump>,
    /// Whether other hosts may own shards.
    is_shared: bool,
}

impl<'s> MessageSet<'s> {
    pub(crate) async fn load(
        tx: &mut Transaction<'_>,
        shards: &'s mut ShardSet,
        ids: Vec<MessageId>,
    ) -> Result<Self, SqlError> {
        if ids.is_empty() {
            return Ok(Self::new(tx, shards, HashMap::new()));
        }
        let (results, rows) = shards.load_with(tx, |reads| Self::lock(reads, ids)).await?;
        Self::receive(tx, shards, &results, rows)
    }

    /// Adds the query that locks messages to `reads`. The same round trip must load the shards, if they are needed.
    pub(crate) fn lock(reads: &mut ReadBatch, mut ids: Vec<MessageId>) -> ReadHandle {
        ids.sort_unstable();
        ids.dedup();
        reads.add(ids.into_iter().map(|id| query!(LOAD, id)))
    }

    /// Creates the set from the result of [`Self::lock`].
    pub(crate) fn receive(
        tx: &Transaction<'_>,
        shards: &'s mut ShardSet,
        results: &ReadResults,
        rows: ReadHandle,
    ) -> Result<Self, SqlError> {
        let entries = results.read_with::<(MessageId, Entry)>(rows, columns!(id, entry))?;
        Ok(Self::new(tx, shards, entries.into_iter().collect()))
    }

    fn new(tx: &Transaction<'_>, shards: &'s mut ShardSet, entries: HashMap<MessageId, Entry>) -> Self {
        let tenants = tx.tenants.clone();
        let is_shared = tx.connection.engine().is_server();
        Self {
            entries,
            failures: Vec::new(),
            restored: tenants.restored_work(),
            tenants,
            partitions: tx.partitions.clone(),
            shard_count: tx.context.shard_count,
            shards,
            database_time: tx.database_time(),
            host_jump_ms: if let TxClock::Host { jump_ms } = tx.context.clock { jump_ms } else { 0 },
            latest_jump: tx.latest_jump,
            is_shared,
        }
    }

    /// Returns the time for due and expiry decisions: the database's if available, else the caller's.
    pub(super) fn time(&self, now: Timestamp) -> Timestamp {
        self.database_time.map_or(self.corrected(now), |time| time.now)
    }

    /// Converts a caller's time, which may have been read before a clock jump was accepted.
    fn corrected(&self, now: Timestamp) -> Timestamp {
        now.shifted(LatestJump::correction(self.latest_jump, now))
    }
}
