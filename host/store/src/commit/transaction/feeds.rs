//! Collects the feed entries that a transaction appends, so that the writer can pass them on after the commit.
//!
//! The host that owns a shard applies its feed to its index. If that is this host, it gets the new entries from here
//! and need not read them back from the database.

use std::collections::BTreeMap;
use std::sync::Arc;

use forebay_core::model::message::MessageEntry;

use crate::delivery::sharding::ShardId;

/// The entries that one transaction appended to a shard's feed.
#[derive(Debug, Clone)]
pub struct FeedSegment {
    /// The end of the feed before the transaction.
    pub after: u64,
    /// The end of the feed after it.
    pub end: u64,
    /// All entries in between, in sequence order.
    pub entries: Vec<MessageEntry>,
}

/// A notification about a shard's feed.
#[derive(Debug, Clone)]
pub enum FeedUpdate {
    /// A subscriber whose cursor is at the start of the segment can use it instead of reading the feed.
    Appended(Arc<FeedSegment>),
    /// [`Messages::feed`](crate::handles::Messages::feed) has more to return.
    Changed,
}

/// The updates to send once a transaction is durable.
#[derive(Debug, Default)]
pub(crate) struct FeedUpdates(BTreeMap<ShardId, FeedUpdate>);

impl FeedUpdates {
    /// Records the entry that was just given the shard's next sequence number.
    pub(crate) fn append(&mut self, shard: ShardId, entry: MessageEntry) {
        let update = self.0.entry(shard).or_insert_with(|| FeedUpdate::ends_at(entry.seq - 1));
        // If the shard is marked as `Changed`, its owner reads the database anyway, and finds this entry there.
        if let FeedUpdate::Appended(segment) = update {
            let segment = Arc::make_mut(segment);
            segment.end = entry.seq;
            segment.entries.push(entry);
        }
    }

    /// Records a change that subscribers have to read from the database.
    pub(crate) fn mark_changed(&mut self, shard: ShardId) {
        self.0.insert(shard, FeedUpdate::Changed);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&ShardId, &FeedUpdate)> {
        self.0.iter()
    }
}

impl FeedUpdate {
    /// Returns an update without entries, which only says that the feed ends at the sequence number `end`.
    pub(crate) fn ends_at(end: u64) -> Self {
        Self::Appended(Arc::new(FeedSegment { after: end, end, entries: Vec::new() }))
    }
}
