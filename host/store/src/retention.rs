//! Retention: deletes terminal rows after their retention period, one page at a time.
//!
//! Each page is first scanned on a read connection. If there are candidates, one write transaction locks them, checks
//! them again and deletes them.
//!
//! Rows are deleted in groups:
//! - a terminal message and its payload
//! - a handed-off action, its WorkItem and any replays
//! - an Event, its WorkItem, any replays and their recorded reads, plus the receipt if this is its last Event
//!
//! Invariants:
//! - Eligibility is decided under row locks. The initial scan only selects candidates.
//! - An Event is retained as long as any of its messages is, so references to Events never dangle.
//! - A run is retained as long as its chain or its family needs it (see `items`).
//! - A group is deleted atomically, together with its counter updates. Only the steps of a long journal follow later
//!   (see `flows::disposal`).
//! - The newest Event, message and replay are retained. Ordinals continue from the largest stored one and must not be
//!   reused.
//! - The scan reads an index range no longer than the page.

pub(crate) mod erasure;
mod events;
mod items;
mod messages;
mod status;

use std::collections::BTreeSet;

use forebay_api::DeletedRows;
use forebay_sql::{Connection, SqlError, query, row_struct};
use strum::VariantArray;

use forebay_core::model::retention::{RetentionCutoffs, RetentionPeriods};
use forebay_core::model::time::Timestamp;
pub use status::EXPIRED_COUNT_MAX;

use crate::StoreError;
use crate::handles::Retention;
use crate::transaction::Transaction;

/// Maximum number of Events or messages scanned per page, and thus deleted per transaction.
pub const PURGE_PAGE_MAX: u32 = 64;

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
}

row_struct! {
    /// Position of a scan within a [`RetentionCategory`].
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
    pub struct RetentionCursor {
        retention_key: i64,
        ordinal: i64,
    }
}

/// Result of [`Retention::purge`](crate::handles::Retention::purge).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PurgePage {
    /// Number of Events or messages scanned. All of them were past their retention period.
    pub scanned: u64,
    /// Numbers of deleted rows.
    pub deleted: DeletedRows,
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
    Messages(messages::CandidateKeys),
}

impl RetentionCategory {
    /// All categories in purge order. Messages come first, because they keep their Events from being deleted.
    pub const ALL: [Self; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();

    /// Returns `true` for the message categories.
    pub const fn is_message(self) -> bool {
        match self {
            RetentionCategory::Messages | RetentionCategory::DeadMessages => true,
            RetentionCategory::Events | RetentionCategory::DeadEvents => false,
        }
    }

    /// Returns the exclusive `retention_key` bounds of expired rows, or `None` if the category is retained forever.
    fn key_range(self, cutoffs: &RetentionCutoffs) -> Option<(i64, i64)> {
        let (limit, failed) = match self {
            RetentionCategory::Messages => (Some(cutoffs.messages), false),
            RetentionCategory::Events => (Some(cutoffs.events), false),
            RetentionCategory::DeadMessages | RetentionCategory::DeadEvents => (cutoffs.failed, true),
        };
        let limit = limit?.as_millis();
        Some(if failed { (-limit, 0) } else { (0, limit) })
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

impl Retention<'_> {
    /// Scans the next page of expired rows in `category` and deletes the unreferenced ones in one transaction.
    ///
    /// On a shared database, expiry is based on the earlier of `now` and the database's time.
    pub async fn purge(
        self,
        category: RetentionCategory,
        policy: &RetentionPeriods,
        from: Option<RetentionCursor>,
        now: Timestamp,
    ) -> Result<PurgePage, StoreError> {
        let cutoffs = policy.cutoffs(self.store.retention_time(now).await?);
        let (page, request) =
            find_candidates(&mut self.store.read_connection().await?.connection(), category, cutoffs, from).await?;
        let deleted = match request {
            Some(request) => self.store.write("purge", move |tx| Box::pin(apply(tx, request))).await?,
            None => DeletedRows::default(),
        };
        let is_full = page.len() >= PURGE_PAGE_MAX as usize;
        Ok(PurgePage { scanned: page.len() as u64, deleted, next: page.last().copied().filter(|_| is_full) })
    }
}

/// Reads the next page of `category` and builds a purge request if any of it appears deletable.
pub(crate) async fn find_candidates(
    connection: &mut Connection<'_>,
    category: RetentionCategory,
    cutoffs: RetentionCutoffs,
    from: Option<RetentionCursor>,
) -> Result<(Vec<RetentionCursor>, Option<PurgeRequest>), SqlError> {
    let page = page(connection, category, &cutoffs, from).await?;
    let ordinals = page.iter().map(|cursor| cursor.ordinal).collect();
    let candidates = if category.is_message() {
        messages::find_candidates(connection, ordinals, &cutoffs).await?.map(Candidates::Messages)
    } else {
        events::find_candidates(connection, ordinals, &cutoffs).await?.map(Candidates::Events)
    };
    Ok((page, candidates.map(|candidates| PurgeRequest { candidates, cutoffs })))
}

/// Returns the keys of the next page of expired rows.
async fn page(
    connection: &mut Connection<'_>,
    category: RetentionCategory,
    cutoffs: &RetentionCutoffs,
    from: Option<RetentionCursor>,
) -> Result<Vec<RetentionCursor>, SqlError> {
    let Some((low, high)) = category.key_range(cutoffs) else { return Ok(Vec::new()) };
    let mut page = Vec::new();
    let limit = PURGE_PAGE_MAX as usize;
    if let Some(RetentionCursor { retention_key, ordinal }) = from {
        let at_key = if category.is_message() {
            query!(MESSAGES_AT, retention_key, ordinal, limit)
        } else {
            query!(EVENTS_AT, retention_key, ordinal, limit)
        };
        page = connection.query_all(at_key).await?;
    }
    let limit = limit.saturating_sub(page.len());
    if limit > 0 {
        let low = from.map_or(low, |cursor| cursor.retention_key.max(low));
        let after_key = if category.is_message() {
            query!(MESSAGES_AFTER, low, high, limit)
        } else {
            query!(EVENTS_AFTER, low, high, limit)
        };
        page.extend(connection.query_all::<RetentionCursor, _>(after_key).await?);
    }
    Ok(page)
}

/// Deletes the candidates that are still eligible.
pub(crate) async fn apply(tx: &mut Transaction<'_>, request: PurgeRequest) -> Result<DeletedRows, SqlError> {
    match request.candidates {
        Candidates::Events(ordinals) => events::remove(tx, ordinals, &request.cutoffs).await,
        Candidates::Messages(keys) => messages::remove(tx, keys, &request.cutoffs).await,
    }
}

/// Sorts and deduplicates keys, so that rows are locked and deleted in a consistent order.
fn sorted_unique<K: Ord>(keys: impl IntoIterator<Item = K>) -> Vec<K> {
    keys.into_iter().collect::<BTreeSet<_>>().into_iter().collect()
}
