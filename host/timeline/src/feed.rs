//! Reads a shard's feed from SQL.
//!
//! The session applies the pages of a [`FeedReader`] task to the index. On a database server, a change first waits in
//! the *outbox* table, so that the transactions of all hosts do not contend for the shard's counter. Reading the feed
//! gives those changes their sequence numbers.
//!
//! A reader touches the database only when the store reports something that it has not seen. One task per host runs
//! [`poll`] for all shards, so the cost of being idle does not depend on their number.
//!
//! Read-ahead is limited to one page. If the shard falls behind, the backlog stays in SQL.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::message::MessageEntry;
use forebay_platform::env;
use forebay_store::{FeedPage, FeedUpdate, ShardId, Store, StoreError};
use tokio::sync::{broadcast, mpsc, watch};
use tokio_util::sync::CancellationToken;

pub(super) const PAGE_ROWS_MAX: u32 = 512;
/// Typical in-memory size of a row.
pub(super) const ROW_BYTES: usize = size_of::<MessageEntry>() + 256;
/// In-memory size limit of a page. A single row with a long ordering key may exceed it.
const PAGE_BYTES_MAX: usize = PAGE_ROWS_MAX as usize * ROW_BYTES;
/// Capacity of the page channel.
pub(super) const PAGES_MAX: usize = 1;
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Poll interval while other hosts emit messages. It doubles after each poll that finds none.
const BUSY_POLL: Duration = Duration::from_millis(20);

/// Consecutive rows of the feed.
#[derive(Debug)]
pub(super) struct Page {
    pub rows: Vec<MessageEntry>,
    /// Feed position after applying this page.
    pub through: u64,
    /// Distance from `through` to the end of the feed, in sequence numbers.
    pub lag: u64,
    /// Changes that are still in the outbox. Counted only after a full page.
    pub unsequenced: u64,
    /// Whether retention deleted unread rows, so that terminal transitions may be missing. The session then rebuilds
    /// the index.
    pub has_gap: bool,
}

/// Task that reads a shard's feed.
pub(super) struct FeedReader {
    pub store: Store,
    pub shard: ShardId,
    /// Last sequence number read.
    pub cursor: u64,
    /// The end of the feed when a rebuild of the index from nothing began, or else zero. Up to this sequence number,
    /// only unfinished messages are read. Later rows are all read, because they may terminate messages that were
    /// already loaded.
    pub rebuild_through: u64,
}

impl Page {
    /// Returns the in-memory size of the rows.
    pub(super) fn bytes(&self) -> usize {
        self.rows.iter().map(row_bytes).sum()
    }
}

impl FeedReader {
    /// Sends pages until the receiver is dropped.
    ///
    /// An empty page is sent only if it has a gap or is the first to reach the end of the feed. The session needs the
    /// latter, because it sends no message until it knows that it has caught up.
    pub(super) async fn run(mut self, pages: mpsc::Sender<Page>) {
        let mut updates = self.store.subscribe_feed(self.shard);
        let mut has_reached_end = false;
        let mut appended = None;
        while !pages.is_closed() {
            let page = match self.next_page(appended.take(), &mut updates).await {
                Ok(page) => page,
                Err(error) => {
                    tracing::warn!(shard = self.shard.0, %error, "failed to read shard feed");
                    env::sleep(RETRY_DELAY).await;
                    continue;
                }
            };
            let is_end = page.lag == 0;
            let should_send = !page.rows.is_empty() || page.has_gap || (is_end && !has_reached_end);
            if should_send && pages.send(page).await.is_err() {
                return;
            }
            if is_end {
                has_reached_end = true;
                appended = tokio::select! {
                    appended = self.wait_for_growth(&mut updates) => appended,
                    () = pages.closed() => return,
                };
            }
        }
    }

    /// Waits until the feed extends past the cursor. Returns the new entries, unless they have to be read.
    async fn wait_for_growth(&self, updates: &mut broadcast::Receiver<FeedUpdate>) -> Option<FeedPage> {
        loop {
            // A commit of this host can hand over the entries that it has appended, which saves a query. They can be
            // used only if they start exactly at the cursor. Any other update, or a missed one, requires a read.
            let Ok(FeedUpdate::Appended(segment)) = updates.recv().await else { return None };
            if segment.end > self.cursor {
                let segment = Arc::unwrap_or_clone(segment);
                let page = FeedPage { entries: segment.entries, end: segment.end, has_gap: false };
                return (segment.after == self.cursor).then_some(page);
            }
        }
    }

    /// Advances the cursor by one page, taken from `appended` if possible.
    async fn next_page(
        &mut self,
        appended: Option<FeedPage>,
        updates: &mut broadcast::Receiver<FeedUpdate>,
    ) -> Result<Page, StoreError> {
        let rebuilding = self.cursor < self.rebuild_through;
        let FeedPage { entries: mut rows, end, has_gap } = match appended {
            Some(page) => page,
            None => {
                // The read covers all updates so far.
                *updates = updates.resubscribe();
                self.store.messages().feed(self.shard, self.cursor, rebuilding, PAGE_ROWS_MAX).await?
            }
        };
        rows.truncate(PAGE_ROWS_MAX as usize);
        let row_count = rows_within(&rows, PAGE_BYTES_MAX);
        let is_full = rows.len() as u64 >= u64::from(PAGE_ROWS_MAX) || row_count < rows.len();
        rows.truncate(row_count);
        let read_through = match rows.last() {
            // More rows may follow a full page, so the cursor must not skip to the end of the feed.
            Some(last) if is_full => last.seq,
            _ => end.max(self.cursor),
        };
        // A rebuild's read omits finished messages, so what it has returned beyond `rebuild_through` is incomplete, and
        // is read again in full.
        let through = if rebuilding { read_through.min(self.rebuild_through) } else { read_through };
        rows.retain(|row| row.seq <= through);
        // This count is only for reporting the lag. A store that is not shared between hosts has no outbox.
        let unsequenced =
            if is_full && self.store.is_shared() { self.store.messages().outbox_len(self.shard).await? } else { 0 };
        self.cursor = through;
        // A rebuild starts from an empty index, so deleted rows cannot leave stale entries.
        Ok(Page { rows, through, lag: end.saturating_sub(through), unsequenced, has_gap: has_gap && !rebuilding })
    }
}

/// Polls the feeds of all shards until `stop` is cancelled, which reveals the commits of other hosts to the readers. It
/// polls at least every `interval`, unless no host has changed the database for a few seconds, and also whenever `wake`
/// changes.
pub(super) async fn poll(store: Store, interval: Duration, mut wake: watch::Receiver<u64>, stop: CancellationToken) {
    let mut delay = interval;
    loop {
        tokio::select! {
            () = store.pause(delay) => {}
            Ok(()) = wake.changed() => {}
            () = stop.cancelled() => return,
        }
        delay = match store.messages().poll_feeds().await {
            Ok(true) => BUSY_POLL.min(interval),
            Ok(false) => (delay * 2).min(interval),
            Err(error) => {
                tracing::warn!(%error, "failed to poll shard feeds");
                interval
            }
        };
    }
}

/// Returns the in-memory size of a row.
fn row_bytes(row: &MessageEntry) -> usize {
    let key = row.ordering_key.as_ref().map_or(0, String::len);
    size_of::<MessageEntry>() + row.tenant.as_str().len() + row.destination.as_str().len() + key
}

/// Returns the number of leading rows that fit in `bytes_max`. The first row always fits.
fn rows_within(rows: &[MessageEntry], bytes_max: usize) -> usize {
    let mut bytes = 0;
    for (index, row) in rows.iter().enumerate() {
        bytes += row_bytes(row);
        if bytes > bytes_max {
            return index.max(1);
        }
    }
    rows.len()
}

#[cfg(test)]
mod tests {
    use forebay_core::model::connection::ConnectionNumber;
    use forebay_core::model::ids::MessageId;
    use forebay_core::model::message::MessageState;
    use forebay_core::model::queue::QueueClass;
    use forebay_core::model::time::Timestamp;

    use super::*;

    fn row(key_bytes: usize) -> MessageEntry {
        let now = Timestamp::from_millis(0);
        MessageEntry {
            id: MessageId::from_bytes([0; 16]),
            seq: 1,
            event_id: None,
            work_item_id: None,
            tenant: "acme".parse().unwrap(),
            destination: "sink".parse().unwrap(),
            connection: ConnectionNumber::FIRST,
            state: MessageState::Scheduled,
            generation: 1,
            attempt: 0,
            admitted_epoch: 0,
            due_at: now,
            eligible_at: now,
            expire_at: None,
            bytes: 1 << 20,
            ordering_key: Some("k".repeat(key_bytes)),
            position: 1,
            step: None,
            queue_class: QueueClass::Default,
            is_read: false,
            head_start: Duration::ZERO,
        }
    }

    #[test]
    fn page_is_limited_by_bytes_but_never_empty() {
        let rows = [row(100), row(100), row(5_000), row(100)];
        let row_size = row_bytes(&rows[0]);
        assert_eq!(rows_within(&rows, PAGE_BYTES_MAX), 4);
        assert_eq!(rows_within(&rows, 2 * row_size), 2);
        assert_eq!(rows_within(&rows, 2 * row_size - 1), 1);
        assert_eq!(rows_within(&rows, 3 * row_size), 2, "page should end at the first row that does not fit");
        assert_eq!((rows_within(&rows[2..], 1), rows_within(&[], 1)), (1, 0));
    }
}
