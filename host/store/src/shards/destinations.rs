//! Destinations managed at run time and shared by all hosts. The store treats each one as an opaque, versioned
//! document.
//!
//! Invariants:
//! - Versions increase across all destinations and are never reused, even if a destination is removed and recreated.
//! - A change with an expected version applies to exactly that version or not at all.
//! - Removing a destination does not delete its messages.

use forebay_core::model::destination::API_DESTINATIONS_MAX;
use forebay_core::model::names::DestinationName;
use forebay_core::model::time::Timestamp;

use crate::engine::codes::sql;
use crate::engine::connection::Connection;
use crate::engine::dialect::Lock;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};
use crate::shards::ShardId;
use crate::transaction::{Results, Transaction, check_row_count};
use crate::{Store, StoreError};

/// Count at which [`Store::count_pending`] stops scanning.
pub const PENDING_COUNT_MAX: u64 = 100_000;

const SCAN_PAGE_ROWS: u32 = 10_000;

/// Maximum number of message rows scanned for one count.
const SCANNED_MAX: u64 = 2_000_000;

/// A stored destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DestinationRow {
    /// Destination name.
    pub name: DestinationName,
    /// The settings, as JSON.
    pub document: String,
    /// Version assigned by the last change.
    pub version: u64,
    /// Whether this is the tombstone of a destination that was removed with messages pending.
    pub removed: bool,
    /// Creation time.
    pub created_at: Timestamp,
    /// The time of the last change.
    pub changed_at: Timestamp,
}

/// An operation on a destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DestinationOp {
    /// Creates or replaces the destination with this document.
    Set(String),
    /// Stops delivery and leaves a tombstone. Pending messages are retained in order.
    Remove,
    /// Deletes the row entirely. For destinations without pending messages.
    Purge,
}

/// A request to change a destination.
#[derive(Debug, Clone)]
pub struct DestinationChange {
    /// Destination name.
    pub name: DestinationName,
    /// Operation to apply.
    pub op: DestinationOp,
    /// Required current version (0 if the destination must not exist), or `None` to apply unconditionally.
    pub expected: Option<u64>,
    /// Current time.
    pub now: Timestamp,
}

/// Result of [`Store::change_destination`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DestinationChangeOutcome {
    /// The change was committed with this version.
    Applied(u64),
    /// The expected version did not match. Contains the current version, or 0 if the destination does not exist.
    Stale(u64),
    /// The destination does not exist.
    NotFound,
    /// The limit on the number of destinations has been reached.
    TooMany,
}

/// Bounded count of a destination's non-terminal messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PendingCount {
    /// Number of messages counted.
    pub messages: u64,
    /// Whether the scan stopped early, making `messages` a lower bound.
    pub truncated: bool,
}

impl Store {
    /// Returns the version of the most recent change to any destination.
    pub async fn destinations_version(&self) -> Result<u64, StoreError> {
        self.read_with_timeout(async |connection| Ok(connection.read_one(VERSION, values![]).await?)).await
    }

    /// Returns all destinations, including tombstones.
    pub async fn destinations(&self) -> Result<Vec<DestinationRow>, StoreError> {
        // These settings cause external side effects, so they must be durable before they are used.
        self.read_durable(async |connection| Ok(load_all(connection).await?)).await
    }

    /// Counts a destination's non-terminal messages. There is no index by destination, so this scans all non-terminal
    /// messages, up to a limit.
    pub async fn count_pending(&self, destination: &DestinationName) -> Result<PendingCount, StoreError> {
        let mut pending = PendingCount { messages: 0, truncated: false };
        let mut scanned = 0;
        for shard in (0..self.shard_count()).map(ShardId) {
            let mut after = 0;
            loop {
                let page = self.scan_open(shard, after).await?;
                scanned += page.len() as u64;
                pending.messages += page.iter().filter(|(_, name)| name == destination.as_str()).count() as u64;
                pending.truncated = pending.messages > PENDING_COUNT_MAX || scanned >= SCANNED_MAX;
                match page.last() {
                    Some((seq, _)) if !pending.truncated && page.len() == SCAN_PAGE_ROWS as usize => after = *seq,
                    Some(_) | None => break,
                }
            }
            if pending.truncated {
                break;
            }
        }
        Ok(pending)
    }

    /// Returns the sequence number and destination for a page of non-terminal messages.
    async fn scan_open(&self, shard: ShardId, after: i64) -> Result<Vec<(i64, String)>, StoreError> {
        self.read_with_timeout(async |connection| {
            let engine = connection.engine();
            let sql = engine.pick(OPEN_SQLITE, OPEN_MYSQL);
            Ok(connection.read_all(sql, values![shard, after, SCAN_PAGE_ROWS]).await?)
        })
        .await
    }
}

/// Id of the `destination_head` row, which every change locks.
const HEAD: i64 = 1;

const VERSION: &str = "SELECT version FROM destination_head WHERE id = 1";

static LOCK_HEAD: Statement = Statement::lock(
    "(id)",
    "SELECT destination_head.version FROM requested {join} destination_head ON destination_head.id = requested.id",
    Lock::Update,
);

const SET_VERSION: &str = "UPDATE destination_head SET version = ? WHERE id = ?";

const ALL: &str = "SELECT name, document, version, removed, created_at, changed_at FROM destination ORDER BY name";

const INSERT: &str =
    "INSERT INTO destination (name, document, version, removed, created_at, changed_at) VALUES (?, ?, ?, 0, ?, ?)";

const UPDATE: &str =
    "UPDATE destination SET document = ?, version = ?, removed = ?, changed_at = ? WHERE name = ? AND version = ?";

const DELETE: &str = "DELETE FROM destination WHERE name = ? AND version = ?";

/// The `state` predicate must match the partial index `message_open`.
const OPEN_SQLITE: &str = sql!(
    "SELECT seq, destination FROM message WHERE shard = ? AND seq > ? AND state < {message_published} ORDER BY seq {limit}"
);

const OPEN_MYSQL: &str =
    "SELECT open_seq, destination FROM message WHERE shard = ? AND open_seq > ? ORDER BY open_seq {limit}";

/// Loads all destinations, including tombstones. Their number is limited on insert.
pub(crate) async fn load_all(connection: &mut Connection<'_>) -> Result<Vec<DestinationRow>, sqlx::Error> {
    connection.read_all(ALL, values![]).await
}

impl FromColumns for DestinationRow {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        Ok(Self {
            name: columns.next()?,
            document: columns.next()?,
            version: columns.next()?,
            removed: columns.next::<i64>()? != 0,
            created_at: columns.next()?,
            changed_at: columns.next()?,
        })
    }
}

/// Applies destination changes in order.
pub(crate) async fn apply(
    tx: &mut Transaction<'_>,
    changes: Vec<DestinationChange>,
) -> Result<Results<DestinationChangeOutcome>, sqlx::Error> {
    let mut results = Vec::with_capacity(changes.len());
    for change in changes {
        results.push(Ok(apply_one(tx, change).await?));
    }
    Ok(results)
}

async fn apply_one(
    tx: &mut Transaction<'_>,
    change: DestinationChange,
) -> Result<DestinationChangeOutcome, sqlx::Error> {
    let head = LOCK_HEAD.fetch(&mut tx.connection, vec![HEAD], Values::bind_one, u64::read).await?;
    let head = head.first().copied().unwrap_or(0);
    // Every change locks the head row, so these rows cannot change concurrently.
    let rows = load_all(&mut tx.connection).await?;
    let row = rows.iter().find(|row| row.name == change.name);
    let current_version = row.filter(|row| !row.removed).map_or(0, |row| row.version);
    if change.expected.is_some_and(|expected| expected != current_version) {
        return Ok(DestinationChangeOutcome::Stale(current_version));
    }
    let version = head + 1;
    let (new, old) = (version, row.map_or(0, |row| row.version));
    let (name, now) = (&change.name, change.now);
    let written = match (change.op, row) {
        (DestinationOp::Set(_), None) if rows.len() >= API_DESTINATIONS_MAX => {
            return Ok(DestinationChangeOutcome::TooMany);
        }
        (DestinationOp::Remove | DestinationOp::Purge, None) => return Ok(DestinationChangeOutcome::NotFound),
        (DestinationOp::Set(document), None) => {
            tx.connection.execute(INSERT, values![name, document, new, now, now]).await?
        }
        (DestinationOp::Set(document), Some(_)) => {
            tx.connection.execute(UPDATE, values![document, new, false, now, name, old]).await?
        }
        (DestinationOp::Remove, Some(row)) => {
            tx.connection.execute(UPDATE, values![row.document.as_str(), new, true, now, name, old]).await?
        }
        (DestinationOp::Purge, Some(_)) => tx.connection.execute(DELETE, values![name, old]).await?,
    };
    check_row_count(written, 1)?;
    check_row_count(tx.connection.execute(SET_VERSION, values![new, HEAD]).await?, 1)?;
    tx.destinations_changed = true;
    Ok(DestinationChangeOutcome::Applied(version))
}
