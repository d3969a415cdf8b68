//! Retention: deletes finished rows after their retention period, one page at a time. The supervisor's retention task
//! decides when, and how large the pages are.
//!
//! Each page is first scanned on a read connection. If there are candidates, a write transaction locks them, checks
//! them again and deletes them. The scan follows the index on `retention_key`, a generated column that has a row's
//! finish time. It is negated for failed (dead) rows, which have their own period. Ties are ordered by ordinal.
//!
//! Rows are deleted in groups:
//! - a terminal message and its payload
//! - the message of a timer that has fired, the WorkItem that it has started, and any replays of that by an operator
//! - an Event, its WorkItem, any replays and the reads that they have recorded, plus the receipt (the row of the
//!   webhook) if this is its last Event
//!
//! Dropping daily partitions instead would not be portable, and one pending message would keep a whole partition alive.
//!
//! Invariants:
//! - Eligibility is decided under row locks. The initial scan only selects candidates.
//! - An Event is retained as long as any of its messages is, so references to Events never dangle.
//! - A run is retained as long as the runs that continue it, or its parent or descendants, need it (see `items`).
//! - A group is deleted atomically, together with its counter updates. Only the steps of a long journal follow later
//!   (see `flows::disposal`).
//! - Ordinals are not reused. SQLite continues from the largest stored one, so a deletion records how far they have
//!   come.
//! - The scan reads an index range no longer than the pages of all hosts.

pub(crate) mod erasure;
mod events;
pub(crate) mod generations;
mod items;
mod journals;
mod lanes;
mod messages;
pub(crate) mod room;
mod run_erasure;
mod signals;
mod status;

use std::collections::BTreeSet;
use std::time::Duration;

use forebay_api::DeletedRows;
use forebay_sql::{Connection, Query, SqlError, query, row_struct};
use strum::VariantArray;

use forebay_core::model::retention::{RetentionCutoffs, RetentionPeriods};
use forebay_core::model::time::Timestamp;
pub use run_erasure::{ErasureRound, ErasureSelector};
pub use status::EXPIRED_COUNT_MAX;

use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::handles::Retention;
use crate::queue::ordinal::WORK_TYPES_PER_EVENT;

/// Number of rows in the smallest page, with which every scan begins.
pub const PURGE_PAGE_MIN: u32 = 64;

/// Size of the data at which a page is continued in another transaction.
const TRANSACTION_BYTES: u64 = 32 << 20;

/// Number of consecutive ordinals that fall to the same host. Neighbours share receipts, and pages of the database.
const SHARE_BLOCK: i64 = 64;

/// A category of terminal rows, indexed by finish time. Events are categorized by their original WorkItem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub enum RetentionCategory {
    /// Terminal messages other than dead ones.
    Messages,
    /// Dead messages.
    DeadMessages,
    /// Events whose WorkItem is done or was replayed.
    Events,
    /// Events whose WorkItem is dead.
    DeadEvents,
    /// Journals of successful runs, which can be deleted long before the runs themselves.
    Journals,
}

row_struct! {
    /// Position of a scan within a [`RetentionCategory`].
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
    pub struct RetentionCursor {
        retention_key: i64,
        ordinal: i64,
    }
}

/// A host's place among the live hosts, which divide the expired rows between them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostShare {
    /// Its position, from 0.
    pub index: u32,
    /// The number of hosts.
    pub hosts: u32,
}

impl HostShare {
    /// The share of a host that is alone.
    pub const ALL: Self = Self { index: 0, hosts: 1 };

    fn contains(self, category: RetentionCategory, ordinal: i64) -> bool {
        // The other categories scan WorkItems, whose ordinals are those of their Events times `WORK_TYPES_PER_EVENT`.
        let block = if category.is_message() { SHARE_BLOCK } else { SHARE_BLOCK * WORK_TYPES_PER_EVENT };
        ordinal.div_euclid(block).rem_euclid(self.hosts.into()) == i64::from(self.index)
    }
}

/// Selects a page of a [`RetentionCategory`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PurgeScan {
    /// The end of the previous page.
    pub from: Option<RetentionCursor>,
    /// Number of rows to scan for each host.
    pub limit: u32,
    /// The rows that are this host's to delete.
    pub share: HostShare,
}

impl PurgeScan {
    /// Selects the smallest page after `from`, whichever host its rows fall to.
    pub const fn after(from: Option<RetentionCursor>) -> Self {
        Self { from, limit: PURGE_PAGE_MIN, share: HostShare::ALL }
    }
}

/// Result of [`Retention::purge`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PurgePage {
    /// Number of Events or messages scanned. All of them were past their retention period.
    pub scanned: u64,
    /// Numbers of deleted rows.
    pub deleted: DeletedRows,
    /// For how long the last of the scanned rows has been past its retention period.
    pub overdue_by: Duration,
    /// Cursor for the next page, or `None` on the last page.
    pub next: Option<RetentionCursor>,
}

/// A request to delete one page of candidates.
#[derive(Debug, Clone)]
pub(crate) struct PurgeRequest {
    candidates: Candidates,
    cutoffs: RetentionCutoffs,
}

/// Ordinals of deletion candidates.
#[derive(Debug, Clone)]
enum Candidates {
    Events(Vec<i64>),
    Messages(Vec<messages::CandidateKey>),
    Journals(Vec<i64>),
}

impl RetentionCategory {
    /// All categories in purge order. Messages come first, because they keep their Events from being deleted.
    pub const ALL: [Self; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();

    /// Returns `true` for the message categories.
    pub const fn is_message(self) -> bool {
        match self {
            RetentionCategory::Messages | RetentionCategory::DeadMessages => true,
            RetentionCategory::Events | RetentionCategory::DeadEvents | RetentionCategory::Journals => false,
        }
    }

    /// Returns the exclusive `retention_key` bounds of expired rows, or `None` if the category is retained forever.
    fn key_range(self, cutoffs: &RetentionCutoffs) -> Option<(i64, i64)> {
        let (limit, failed) = match self {
            RetentionCategory::Messages => (Some(cutoffs.messages), false),
            RetentionCategory::Events => (Some(cutoffs.events), false),
            RetentionCategory::Journals => (Some(cutoffs.journals), false),
            RetentionCategory::DeadMessages | RetentionCategory::DeadEvents => (cutoffs.failed, true),
        };
        let limit = limit?.as_millis();
        Some(if failed { (-limit, 0) } else { (0, limit) })
    }

    /// Selects the rows that follow a cursor and have its key.
    fn rows_at(self, RetentionCursor { retention_key, ordinal }: RetentionCursor, limit: usize) -> Query {
        match self {
            Self::Messages | Self::DeadMessages => query!(MESSAGES_AT, retention_key, ordinal, limit),
            Self::Events | Self::DeadEvents => query!(EVENTS_AT, retention_key, ordinal, limit),
            Self::Journals => query!(JOURNALS_AT, retention_key, ordinal, limit),
        }
    }

    /// Selects the first rows whose keys are strictly between two.
    fn rows_between(self, low: i64, high: i64, limit: usize) -> Query {
        match self {
            Self::Messages | Self::DeadMessages => query!(MESSAGES_AFTER, low, high, limit),
            Self::Events | Self::DeadEvents => query!(EVENTS_AFTER, low, high, limit),
            Self::Journals => query!(JOURNALS_AFTER, low, high, limit),
        }
    }
}

// Resuming from a cursor takes two queries, because MySQL scans far more rows for the combined predicate.
const EVENTS_AT: &str = "
    SELECT retention_key, ordinal FROM work_item WHERE retention_key = :retention_key AND ordinal > :ordinal
    ORDER BY ordinal LIMIT :limit";
const EVENTS_AFTER: &str = "
    SELECT retention_key, ordinal FROM work_item WHERE retention_key > :low AND retention_key < :high
    ORDER BY retention_key, ordinal LIMIT :limit";
const MESSAGES_AT: &str = "
    SELECT retention_key, ordinal FROM message WHERE retention_key = :retention_key AND ordinal > :ordinal
    ORDER BY ordinal LIMIT :limit";
const MESSAGES_AFTER: &str = "
    SELECT retention_key, ordinal FROM message WHERE retention_key > :low AND retention_key < :high
    ORDER BY retention_key, ordinal LIMIT :limit";
const JOURNALS_AT: &str = "
    SELECT journal_key AS retention_key, ordinal FROM work_item {indexed_by:work_item_journal}
    WHERE journal_key = :retention_key AND ordinal > :ordinal ORDER BY ordinal LIMIT :limit";
const JOURNALS_AFTER: &str = "
    SELECT journal_key AS retention_key, ordinal FROM work_item {indexed_by:work_item_journal}
    WHERE journal_key > :low AND journal_key < :high ORDER BY journal_key, ordinal LIMIT :limit";

impl Retention<'_> {
    /// Scans the next page of expired rows in `category` and deletes the unreferenced ones.
    ///
    /// On a shared database, expiry is based on the earlier of `now` and the database's time.
    ///
    /// # Errors
    ///
    /// Fails if the database does. A part of a large page may have been deleted.
    pub async fn purge(
        self,
        category: RetentionCategory,
        policy: &RetentionPeriods,
        scan: PurgeScan,
        now: Timestamp,
    ) -> Result<PurgePage, StoreError> {
        let cutoffs = policy.cutoffs(self.store.retention_time(now).await?);
        let (mut page, requests) =
            find_candidates(&mut self.store.read_connection().await?.connection(), category, cutoffs, scan).await?;
        for request in requests {
            page.deleted += self.store.write("purge", move |tx| Box::pin(apply(tx, request))).await?;
        }
        Ok(page)
    }

    /// Returns this host's share, as of its latest heartbeat.
    pub fn host_share(self) -> HostShare {
        *self.store.writer.host_share.lock()
    }

    /// Returns a number that changes whenever this host is given a webhook or a send, to which retention yields.
    pub fn intake_count(self) -> u64 {
        self.store.writer.intake_count()
    }
}

/// Reads the next page of `category`, and returns it with a request for each transaction that it needs.
pub(crate) async fn find_candidates(
    connection: &mut Connection<'_>,
    category: RetentionCategory,
    cutoffs: RetentionCutoffs,
    scan: PurgeScan,
) -> Result<(PurgePage, Vec<PurgeRequest>), SqlError> {
    let Some((low, high)) = category.key_range(&cutoffs) else { return Ok(Default::default()) };
    // The index cannot select a host's share. This reads a page for every host, and then keeps this host's rows.
    let limit = (scan.limit * scan.share.hosts) as usize;
    let after = scan.from.map_or(low, |cursor| cursor.retention_key.max(low));
    let at_cursor = scan.from.map(|cursor| category.rows_at(cursor, limit));
    let mut rows: Vec<RetentionCursor> =
        connection.query_all(at_cursor.into_iter().chain(category.rows_between(after, high, limit))).await?;
    rows.truncate(limit);
    let mut ordinals = Vec::from_iter(rows.iter().map(|row| row.ordinal));
    ordinals.retain(|ordinal| scan.share.contains(category, *ordinal));
    // The range is `(0, cutoff)`, or `(-cutoff, 0)` for dead rows, so its width is the cutoff.
    let cutoff = Timestamp::from_millis(high - low);
    let page = PurgePage {
        scanned: ordinals.len() as u64,
        deleted: DeletedRows::default(),
        overdue_by: rows
            .last()
            .map_or(Duration::ZERO, |row| cutoff.since(Timestamp::from_millis(row.retention_key.abs()))),
        next: rows.get(limit - 1).copied(),
    };
    if ordinals.is_empty() {
        return Ok((page, Vec::new()));
    }
    let parts = match category {
        RetentionCategory::Messages | RetentionCategory::DeadMessages => {
            split(messages::find_candidates(connection, ordinals, &cutoffs).await?, Candidates::Messages)
        }
        RetentionCategory::Events | RetentionCategory::DeadEvents => {
            split(events::find_candidates(connection, ordinals, &cutoffs).await?, Candidates::Events)
        }
        RetentionCategory::Journals => {
            split(journals::find_candidates(connection, ordinals).await?, Candidates::Journals)
        }
    };
    Ok((page, parts.into_iter().map(|candidates| PurgeRequest { candidates, cutoffs }).collect()))
}

/// Divides keys, which are given with the size of their data, into parts of about [`TRANSACTION_BYTES`].
fn split<K, Part>(keys: Vec<(K, u64)>, part: fn(Vec<K>) -> Part) -> Vec<Part> {
    let mut parts = Vec::new();
    let mut current = Vec::new();
    let mut total = 0;
    for (key, bytes) in keys {
        current.push(key);
        total += bytes;
        if total >= TRANSACTION_BYTES {
            parts.push(part(std::mem::take(&mut current)));
            total = 0;
        }
    }
    if !current.is_empty() {
        parts.push(part(current));
    }
    parts
}

/// Deletes the candidates that are still eligible.
pub(crate) async fn apply(tx: &mut Transaction<'_>, request: PurgeRequest) -> Result<DeletedRows, SqlError> {
    // This may delete the row with the largest ordinal, which SQLite would reuse after a restart.
    tx.sequences.persist(&mut tx.connection);
    match request.candidates {
        Candidates::Events(ordinals) => events::remove(tx, ordinals, &request.cutoffs).await,
        Candidates::Messages(keys) => messages::remove(tx, keys, &request.cutoffs).await,
        Candidates::Journals(ordinals) => journals::prune(tx, ordinals).await,
    }
}

/// Sorts and deduplicates keys, so that rows are locked and deleted in a consistent order.
fn sorted_unique<K: Ord>(keys: impl IntoIterator<Item = K>) -> Vec<K> {
    keys.into_iter().collect::<BTreeSet<_>>().into_iter().collect()
}
