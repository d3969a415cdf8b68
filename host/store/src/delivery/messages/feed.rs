//! Reads a shard's *feed*: its message rows in the order of their sequence number, `seq`.
//!
//! The host that owns the shard follows the feed with a cursor, to keep its local index of pending messages up to date.
//! `seq` is allocated from the shard's row in the transaction that stores it, so sequence order equals commit order. On
//! a server, a new message first waits in the table `message_outbox`, until the owner's next read numbers it (see
//! `sequencer`).
//!
//! A command such as a cancel gives the message a new `seq`, so that it appears in the feed again. Retention *trims*
//! the feed by deleting finished messages, and records the highest `seq` that it has deleted.
//!
//! Admissions and outcomes get no `seq`, which would add two index updates to every attempt. Retention does not wait
//! for checkpoints to catch up before it trims, because one forgotten checkpoint would block it.

use forebay_core::model::message::MessageEntry;
use forebay_sql::{Engine, ReadBatch, columns, query};

use crate::commit::transaction::feeds::FeedUpdate;
use crate::delivery::sharding::shard_not_found;
use crate::handles::Messages;
use crate::{ShardId, StoreError};

/// A page of a shard's feed.
#[derive(Debug)]
pub struct FeedPage {
    /// Entries, in sequence order.
    pub entries: Vec<MessageEntry>,
    /// The shard's last sequence number at the time of the read. The page contains nothing newer.
    pub end: u64,
    /// Whether retention deleted entries after the cursor. If so, the consumer may have missed a terminal state.
    pub has_gap: bool,
}

const FEED: &str =
    "SELECT {message_entry} FROM message WHERE shard = :shard AND seq > :after ORDER BY seq LIMIT :limit";

/// `state < {message_published}` is the predicate of the index `message_open`.
const FEED_OPEN: &str = "
    SELECT {message_entry} FROM message WHERE shard = :shard AND seq > :after AND state < {message_published}
    ORDER BY seq LIMIT :limit";

/// MySQL has no partial indexes, so this uses `open_seq`, a generated column that is NULL for terminal messages.
const FEED_OPEN_MYSQL: &str = "
    SELECT {message_entry} FROM message WHERE shard = :shard AND open_seq > :after ORDER BY open_seq LIMIT :limit";

const END: &str = "SELECT last_seq FROM shard WHERE id = :shard";

const TRIMMED: &str = "SELECT seq FROM shard_trim WHERE shard = :shard";

const POSITIONS: &str = "
    SELECT id, last_seq,
        (SELECT 1 FROM message_outbox WHERE message_outbox.shard = shard.id LIMIT 1) IS NOT NULL AS has_outbox
    FROM shard";

const OUTBOX_LEN: &str = "
    SELECT count(*) FROM (SELECT 1 FROM message_outbox WHERE shard = :shard LIMIT 10000) AS pending";

impl Messages<'_> {
    /// Returns the page of a shard's feed that follows sequence number `after`. An index rebuild starts at 0 with
    /// `nonterminal_only`.
    ///
    /// On a server, this first moves up to `rows_max` messages from the outbox to the end of the feed. If more remain,
    /// the feed's subscribers are notified, so that they read again.
    ///
    /// The read is witnessed. Otherwise the index could keep messages that no longer exist.
    ///
    /// # Errors
    ///
    /// [`StoreError::Rejected`] if the shard does not exist. Otherwise a [read](StoreError#reads) or
    /// [write error](StoreError#writes).
    pub async fn feed(
        self,
        shard: ShardId,
        after: u64,
        nonterminal_only: bool,
        rows_max: u32,
    ) -> Result<FeedPage, StoreError> {
        // If the messages that were just sequenced directly follow the cursor, they are the page, and need not be read.
        if self.store.is_shared()
            && let Some(segment) = self.sequence(shard, rows_max).await?
            && segment.after == after
            && !nonterminal_only
        {
            return Ok(FeedPage { entries: segment.entries, end: segment.end, has_gap: false });
        }
        let page = self.store.read_witnessed("feed", move |connection| {
            Box::pin(async move {
                let engine = connection.engine();
                let page = match (nonterminal_only, engine) {
                    (false, _) => query!(FEED, shard, after, limit = rows_max),
                    (true, Engine::MySql { .. }) => query!(FEED_OPEN_MYSQL, shard, after, limit = rows_max),
                    (true, _) => query!(FEED_OPEN, shard, after, limit = rows_max),
                };
                let mut reads = ReadBatch::default();
                // The end is read first and bounds the page. A server's snapshot can include a transaction but miss an
                // earlier one that it waited for, which the consumer would then skip for good. All transactions up to an
                // observed end have committed, so a later snapshot includes them.
                let end = reads.add(query!(END, shard));
                let entries = reads.add(page);
                // The trim watermark is read last, so that it covers every deletion that affected the page.
                let trimmed = reads.add(query!(TRIMMED, shard));
                let results = reads.fetch(connection).await?;
                let Some(end) = results.read::<u64, _>(end)?.pop() else { return Ok(None) };
                let trimmed = results.read::<u64, _>(trimmed)?.pop().unwrap_or(0);
                let mut entries = results.read::<MessageEntry, _>(entries)?;
                entries.retain(|entry| entry.seq <= end);
                Ok(Some(FeedPage { entries, end, has_gap: after < end.min(trimmed) }))
            })
        });
        page.await?.ok_or_else(|| shard_not_found(shard))
    }

    /// Tells the subscribers of every feed where it ends, with a single query. This reveals the commits of other hosts.
    ///
    /// Returns `true` if a shard that has a subscriber has messages in the outbox.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn poll_feeds(self) -> Result<bool, StoreError> {
        let rows = self
            .store
            .read_with_timeout("poll_feeds", async |connection| Ok(connection.query(query!(POSITIONS)).await?));
        let mut has_work = false;
        for (shard, end, has_outbox) in rows.await?.all(columns!(id, last_seq, has_outbox))? {
            // Messages in the outbox have not moved the end yet, and only a call of `feed` numbers them.
            let update = if has_outbox { FeedUpdate::Changed } else { FeedUpdate::ends_at(end) };
            has_work |= self.store.writer.notifiers.notify_feed(shard, update) && has_outbox;
        }
        Ok(has_work)
    }

    /// Returns the number of changes, up to 10,000, that await their place in a shard's feed.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn outbox_len(self, shard: ShardId) -> Result<u64, StoreError> {
        self.store
            .read_with_timeout("outbox_len", async |connection| {
                Ok(connection.query_one(query!(OUTBOX_LEN, shard)).await?)
            })
            .await
    }

    /// Returns the last sequence number allocated in a shard.
    ///
    /// This waits until that number is durable, so that an index cannot be ahead of the database after a power failure.
    ///
    /// # Errors
    ///
    /// [`StoreError::Rejected`] if the shard does not exist. Otherwise a [read error](StoreError#reads), or
    /// [`StoreError::Unavailable`] if what was read cannot be made durable.
    pub async fn feed_end(self, shard: ShardId) -> Result<u64, StoreError> {
        let end = self
            .store
            .read_durable("feed_end", async |connection| Ok(connection.query_optional(query!(END, shard)).await?));
        end.await?.ok_or_else(|| shard_not_found(shard))
    }

    /// Returns the highest sequence number deleted from a shard's feed, or 0 if there is none. An index that is behind
    /// it may still contain terminal messages.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn feed_trimmed(self, shard: ShardId) -> Result<u64, StoreError> {
        self.store
            .read_with_timeout("feed_trimmed", async |connection| {
                Ok(connection.query_optional(query!(TRIMMED, shard)).await?.unwrap_or(0))
            })
            .await
    }
}
