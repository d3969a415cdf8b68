//! Reads shards and their unfinished messages for the watchdog.
//!
//! A shard's owner sends its messages from a local index, which it fills from the shard's feed. The watchdog reads the
//! rows themselves, to find what is overdue or missing from that index, and can append such messages to the feed again.
//!
//! Two kinds of work are in no feed, and are reported separately: the outbox rows that await their sequence number, and
//! direct attempts. The step's row of a direct attempt names its shard until the outcome is recorded.

use forebay_core::model::ids::MessageId;
use forebay_core::model::message::MessageEntry;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Engine, from_row, query, row_struct};

use crate::handles::Watchdog;
use crate::{ShardId, ShardRow, StoreError};

const SHARD: &str = "
    SELECT id AS shard, owner, epoch, lease_until, last_seq,
        (SELECT {min}(id) FROM message_outbox {index:message_outbox_shard} WHERE shard = :shard) AS outbox_first,
        (SELECT {max}(id) FROM message_outbox {index:message_outbox_shard} WHERE shard = :shard) AS outbox_last,
        (SELECT message_id FROM step {index:step_attempt} WHERE step.shard = :shard ORDER BY message_id LIMIT 1)
            AS oldest_attempt
    FROM shard WHERE id = :shard {union_all}";

/// Selects a page of a shard's unfinished messages. `state < {message_published}` means unfinished, and is the
/// predicate of the partial index `message_open`.
pub(crate) const OPEN: &str = "
    SELECT {message_entry}, admitted_at, queued_at, failing_since IS NOT NULL AS is_listed
    FROM message WHERE shard = :shard AND seq > :after AND state < {message_published}
    ORDER BY seq LIMIT :limit";

/// MySQL has no partial indexes. Its `open_seq` is a generated column, which has `seq` while the message is unfinished.
pub(super) const OPEN_MYSQL: &str = "
    SELECT {message_entry}, admitted_at, queued_at, failing_since IS NOT NULL AS is_listed
    FROM message {index:message_open} WHERE shard = :shard AND open_seq > :after
    ORDER BY open_seq LIMIT :limit";

const BY_ID: &str = "SELECT {message_entry}, admitted_at, queued_at FROM {batch} {join} message ON id = :id";

row_struct! {
    /// A shard, and its work that is not in the feed.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct ShardProgress {
        /// The shard's row.
        pub row: ShardRow,
        /// The id of the oldest outbox row.
        pub outbox_first: Option<i64>,
        /// The id of the newest outbox row.
        pub outbox_last: Option<i64>,
        /// The oldest direct attempt that has no outcome.
        pub oldest_attempt: Option<MessageId>,
    }
}

/// A request for a page of a shard's unfinished messages.
#[derive(Debug, Clone, Copy)]
pub struct MessageScan {
    /// The shard.
    pub shard: ShardId,
    /// The [`WatchedMessage::cursor`] to continue after. `None` starts with the messages that are not sequenced yet.
    pub after: Option<i64>,
    /// Maximum number of messages.
    pub rows_max: u32,
}

/// A message as the watchdog reads it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchedMessage {
    /// What the shard's index should hold.
    pub entry: MessageEntry,
    /// Position in a [`MessageScan`]. It is negative until the message is sequenced.
    pub cursor: i64,
    /// Start of the latest attempt.
    pub admitted_at: Option<Timestamp>,
    /// The time from which a host computed the message's wait, unless its sender chose its due time. If it is in the
    /// future, that host's clock was ahead, and the wait is too long.
    pub queued_at: Option<Timestamp>,
}

from_row!(|row| WatchedMessage { entry, cursor: row.get("seq")?, admitted_at, queued_at });

impl Watchdog<'_> {
    /// Reads all shards from the primary, and then one page of messages for each of `scans`.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or a [write error](StoreError#writes) on a server, where the writer performs
    /// the read.
    pub async fn shard_progress(
        self,
        scans: &[MessageScan],
    ) -> Result<(Vec<ShardProgress>, Vec<Vec<WatchedMessage>>), StoreError> {
        let mut groups =
            vec![Vec::from_iter((0..self.store.shard_count()).map(|id| query!(SHARD, shard = ShardId(id))))];
        for &MessageScan { shard, after, rows_max: limit } in scans {
            let after = after.unwrap_or(-i64::MAX);
            groups.push(vec![match self.store.read_pool.engine() {
                Engine::MySql { .. } => query!(OPEN_MYSQL, shard, after, limit),
                _ => query!(OPEN, shard, after, limit),
            }]);
        }
        let mut reads = self.read_primary(groups).await?;
        let mut shards: Vec<ShardProgress> = reads.take()?;
        shards.sort_by_key(|shard| shard.row.shard);
        Ok((shards, scans.iter().map(|_| reads.take()).collect::<Result<_, _>>()?))
    }

    /// Reads messages in any state from the primary. Missing ones are omitted.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or a [write error](StoreError#writes) on a server, where the writer performs
    /// the read.
    pub async fn watched_messages(self, ids: Vec<MessageId>) -> Result<Vec<WatchedMessage>, StoreError> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let queries = Vec::from_iter(ids.into_iter().map(|id| query!(BY_ID, id)));
        Ok(self.read_primary(vec![queries]).await?.take()?)
    }

    /// Makes pending messages due and appends them to their feeds again, unless they have changed since they were read.
    /// They keep their places in ordered lanes. Returns their number.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn requeue_messages(self, entries: Vec<MessageEntry>, now: Timestamp) -> Result<u64, StoreError> {
        if entries.is_empty() {
            return Ok(0);
        }
        let ids = entries.iter().map(|entry| entry.id).collect();
        self.store
            .command("requeue_messages", ids, move |messages| {
                entries.iter().map(|entry| u64::from(messages.requeue(entry, now))).sum::<u64>()
            })
            .await
    }
}
