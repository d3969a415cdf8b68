//! A shard's feed: its messages in the order of `seq`.
//!
//! `seq` is allocated from the shard's row in the transaction that stores it (see `sequencer`), so sequence order equals
//! commit order. A command such as a cancel gives the message a new `seq`, so that it appears in the feed again.

use forebay_core::model::message::MessageEntry;

use super::entry_columns;
use crate::engine::codes::sql;
use crate::engine::row::FromColumns;
use crate::engine::statement::ReadBatch;
use crate::engine::values::values;
use crate::transaction::feeds::FeedUpdate;
use crate::{ShardId, Store, StoreError};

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
    concat!("SELECT ", entry_columns!(), " FROM message WHERE shard = ? AND seq > ? ORDER BY seq {limit}");

/// `state < {message_published}` is the predicate of the index `message_open`.
const FEED_OPEN: &str = sql!(concat!(
    "SELECT ",
    entry_columns!(),
    " FROM message WHERE shard = ? AND seq > ? AND state < {message_published} ORDER BY seq {limit}"
));

/// MySQL has no partial indexes, so this uses `open_seq`, a generated column that is NULL for terminal messages.
const FEED_OPEN_MYSQL: &str =
    concat!("SELECT ", entry_columns!(), " FROM message WHERE shard = ? AND open_seq > ? ORDER BY open_seq {limit}");

const END: &str = "SELECT last_seq FROM shard WHERE id = ?";

const TRIMMED: &str = "SELECT seq FROM shard_trim WHERE shard = ?";

const POSITIONS: &str =
    "SELECT id, last_seq, (SELECT 1 FROM message_outbox WHERE message_outbox.shard = shard.id LIMIT 1) FROM shard";

const OUTBOX_LEN: &str = "SELECT count(*) FROM (SELECT 1 FROM message_outbox WHERE shard = ? LIMIT 10000) AS pending";

impl Store {
    /// Returns the page of a shard's feed that follows sequence number `after`. An index rebuild starts at 0 with
    /// `nonterminal_only`.
    ///
    /// On a server, this first moves up to `rows_max` messages from the outbox to the end of the feed. If more remain,
    /// subscribers are notified.
    pub async fn feed(
        &self,
        shard: ShardId,
        after: u64,
        nonterminal_only: bool,
        rows_max: u32,
    ) -> Result<FeedPage, StoreError> {
        if self.is_shared()
            && let Some(segment) = self.sequence(shard, rows_max).await?
            && segment.after == after
            && !nonterminal_only
        {
            return Ok(FeedPage { entries: segment.entries, end: segment.end, has_gap: false });
        }
        self.read_durable("feed", async |connection| {
            let engine = connection.engine();
            let query = if nonterminal_only { engine.unless_mysql(FEED_OPEN, FEED_OPEN_MYSQL) } else { FEED };
            let mut reads = ReadBatch::new(engine);
            // The end is read first and bounds the page. A server's snapshot can include a transaction but miss an
            // earlier one that it waited for, which the consumer would then skip for good. All transactions up to an
            // observed end have committed, so a later snapshot includes them.
            let end = reads.push_sql(END, values![shard]);
            let entries = reads.push_sql(query, values![shard, after, rows_max]);
            // The trim watermark is read last, so that it covers every deletion that affected the page.
            let trimmed = reads.push_sql(TRIMMED, values![shard]);
            let results = reads.fetch(connection).await?;
            let end = results.decode(end, u64::read)?.pop().ok_or_else(|| shard.not_found())?;
            let trimmed = results.decode(trimmed, u64::read)?.pop().unwrap_or(0);
            let mut entries = results.decode(entries, MessageEntry::read)?;
            entries.retain(|entry| entry.seq <= end);
            Ok(FeedPage { entries, end, has_gap: after < end.min(trimmed) })
        })
        .await
    }

    /// Tells the subscribers of every feed where it ends, with a single query. This reveals the commits of other hosts.
    ///
    /// Returns `true` if a shard that has a subscriber has messages in the outbox.
    pub async fn poll_feeds(&self) -> Result<bool, StoreError> {
        let positions: Vec<(ShardId, u64, Option<i64>)> = self
            .read_with_timeout("poll_feeds", async |connection| Ok(connection.read_all(POSITIONS, values![]).await?))
            .await?;
        let mut has_work = false;
        for (shard, end, outbox) in positions {
            let update = if outbox.is_some() { FeedUpdate::Changed } else { FeedUpdate::ends_at(end) };
            has_work |= self.writer.notifiers.notify_feed(shard, update) && outbox.is_some();
        }
        Ok(has_work)
    }

    /// Returns the number of changes, up to 10,000, that await their place in a shard's feed.
    pub async fn outbox_len(&self, shard: ShardId) -> Result<u64, StoreError> {
        self.read_with_timeout("outbox_len", async |connection| {
            Ok(connection.read_one(OUTBOX_LEN, values![shard]).await?)
        })
        .await
    }

    /// Returns the last sequence number allocated in a shard.
    pub async fn feed_end(&self, shard: ShardId) -> Result<u64, StoreError> {
        let end =
            self.read_durable("feed_end", async |connection| Ok(connection.read_optional(END, values![shard]).await?));
        end.await?.ok_or_else(|| shard.not_found())
    }

    /// Returns the highest sequence number deleted from a shard's feed, or 0 if there is none. An index that is behind
    /// it may still contain terminal messages.
    pub async fn feed_trimmed(&self, shard: ShardId) -> Result<u64, StoreError> {
        self.read_with_timeout("feed_trimmed", async |connection| {
            Ok(connection.read_optional(TRIMMED, values![shard]).await?.unwrap_or(0))
        })
        .await
    }
}
