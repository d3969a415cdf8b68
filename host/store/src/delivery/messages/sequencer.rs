//! Gives messages their sequence number in a shard's feed. The shard's owner builds its index from the feed.
//!
//! Sequence order must equal commit order, so transactions that allocate from one shard run one at a time. That costs
//! SQLite's single writer nothing, and it numbers messages as it stores them. On a server, it would serialize all
//! hosts. They instead add a row to `message_outbox`, which the shard's owner turns into a sequence number when it
//! reads the feed.
//!
//! A message has two numbers. Its `seq` is its place in the feed, and is renewed by each command that changes it. Its
//! *position* (`lane_seq`) is its place in its lane. That is the `seq` with which it entered the lane. A message that
//! is scheduled anew gets a new generation, and enters the lane again.
//!
//! Invariants:
//! - If one transaction commits before another starts, its messages come first. The server generates the outbox ids, so
//!   this needs no clock.
//! - Each outbox row consumes one sequence number, so all engines number a feed alike.
//! - Sequencing needs no lease. The compare-and-swap on the shard's `last_seq` lets only one of two sequencers commit.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::model::message::MessageEntry;
use forebay_sql::{SqlError, from_row, query};

use crate::commit::transaction::feeds::FeedSegment;
use crate::commit::transaction::{Results, Transaction};
use crate::delivery::sharding::{ShardId, shard_not_found};
use crate::delivery::shards::{ShardSet, layout};

/// The `seq` and `position` of a message that is not in the feed yet. It will follow all that are.
pub const UNSEQUENCED: u64 = u64::MAX;

/// A request to sequence the oldest outbox rows of a shard.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sequence {
    pub(crate) shard: ShardId,
    pub(crate) rows_max: u32,
}

/// A generation of a message that is to appear in the feed.
pub(super) struct Pending {
    pub(super) shard: ShardId,
    pub(super) ordinal: i64,
    pub(super) generation: u32,
}

const INSERT: &str = "INSERT INTO message_outbox (shard, ordinal, generation) VALUES {batch}";

/// Selects the oldest outbox rows of a shard. It uses `BETWEEN` because, with `shard = :shard`, the primary key would
/// yield the same order. PostgreSQL would then read the whole table for an empty shard, if its statistics show only one
/// shard.
pub(crate) const OLDEST: &str = "
    SELECT pending.id AS outbox_id, pending.generation AS outbox_generation, message.ordinal, {message_entry}
    FROM (
        SELECT id, ordinal, generation FROM message_outbox {index:message_outbox_shard}
        WHERE shard BETWEEN :shard AND :shard ORDER BY shard, id LIMIT :limit) AS pending
    LEFT JOIN message ON message.ordinal = pending.ordinal";

const ASSIGN: &str = "
    UPDATE message {index:PRIMARY} SET seq = :seq, lane_seq = :lane_seq
    FROM {batch} WHERE ordinal = :ordinal AND generation = :generation";

const DELETE: &str = "DELETE FROM message_outbox WHERE id IN {batch}";

/// Raises a shard's trim mark, the highest `seq` whose message has been deleted. An index behind the mark may have
/// missed a terminal state.
pub(crate) const TRIM: &str = "
    INSERT INTO shard_trim (shard, seq) VALUES {batch}
    ON CONFLICT (shard) DO UPDATE SET seq = greatest(shard_trim.seq, excluded.seq)";

struct OutboxRow {
    id: i64,
    generation: u32,
    /// The ordinal and entry, unless retention has deleted the message.
    message: Option<(i64, MessageEntry)>,
}

/// Returns the value to store in `seq` until a message is sequenced. It is unique and outside the feed.
pub(super) fn placeholder(ordinal: i64) -> i64 {
    -ordinal
}

/// Adds rows to the outbox, in order.
pub(super) async fn defer(tx: &mut Transaction<'_>, pending: Vec<Pending>) -> Result<(), SqlError> {
    if !pending.is_empty() {
        // The shards were chosen by this host's shard count, which an operator may have changed while the host was
        // frozen or cut off.
        layout::verify(tx).await?;
    }
    pending.iter().for_each(|pending| tx.feeds.mark_changed(pending.shard));
    let insert = |Pending { shard, ordinal, generation }| query!(INSERT, shard, ordinal, generation);
    tx.connection.buffer(pending.into_iter().map(insert));
    Ok(())
}

/// Sequences the outboxes of any number of shards with one read. Returns what was appended to each feed, so that the
/// owner need not read it back, or `None` if one of the messages has been deleted.
pub(crate) async fn apply(
    tx: &mut Transaction<'_>,
    shards: &mut ShardSet,
    requests: Vec<Sequence>,
) -> Result<Results<Option<FeedSegment>>, SqlError> {
    if requests.is_empty() {
        return Ok(Vec::new());
    }
    let (fetched, handles) = shards
        .load_with(tx, |reads| {
            let mut seen = BTreeSet::new();
            let mut handles = Vec::with_capacity(requests.len());
            for &Sequence { shard, rows_max } in &requests {
                // A second request for a shard would read the same rows.
                let limit = if seen.insert(shard) { rows_max } else { 0 };
                handles.push(reads.add(query!(OLDEST, shard, limit)));
            }
            handles
        })
        .await?;
    let mut results = Vec::new();
    let mut assignments = Vec::new();
    let mut trims = Vec::new();
    let mut deletes = Vec::new();
    for (Sequence { shard, rows_max }, handle) in requests.into_iter().zip(handles) {
        let Some(after) = shards.last_seq(shard) else {
            results.push(Err(shard_not_found(shard)));
            continue;
        };
        let rows: Vec<OutboxRow> = fetched.read(handle)?;
        // The outbox may have more rows, so the owner must read again.
        if rows.len() >= rows_max as usize {
            tx.feeds.mark_changed(shard);
        }
        let end = after + rows.len() as u64;
        let has_gap = rows.iter().any(|row| row.message.is_none());
        if has_gap {
            // Retention has deleted a message before its last change reached the feed, so an index may have missed it.
            trims.push(query!(TRIM, shard, seq = end));
        }
        deletes.extend(rows.iter().map(|row| query!(DELETE, id = row.id)));
        let numbered = number(rows, || shards.next_seq(shard));
        assignments.extend(numbered.iter().map(|(&ordinal, entry)| {
            query!(ASSIGN, ordinal, generation = entry.generation, seq = entry.seq, lane_seq = entry.position)
        }));
        let mut entries: Vec<MessageEntry> = numbered.into_values().collect();
        entries.sort_unstable_by_key(|entry| entry.seq);
        results.push(Ok((!has_gap).then_some(FeedSegment { after, end, entries })));
    }
    tx.connection.buffer_exact(assignments);
    tx.connection.buffer(trims);
    tx.connection.buffer_exact(deletes);
    Ok(results)
}

/// Numbers the entries and returns them by ordinal. If a message has several rows, the first sets its lane position and
/// the last sets its `seq`.
fn number(mut rows: Vec<OutboxRow>, mut next_seq: impl FnMut() -> u64) -> BTreeMap<i64, MessageEntry> {
    rows.sort_unstable_by_key(|row| row.id);
    let mut entries = BTreeMap::new();
    for row in rows {
        let seq = next_seq();
        // A row for an outdated generation is skipped, because the newer one has a row of its own.
        if let Some((ordinal, entry)) = row.message.filter(|(_, entry)| entry.generation == row.generation) {
            let entry = entries.entry(ordinal).or_insert(entry);
            entry.seq = seq;
            entry.position = entry.position.min(seq);
        }
    }
    entries
}

from_row!(|row| OutboxRow {
    id: row.get("outbox_id")?,
    generation: row.get("outbox_generation")?,
    message: match row.get("ordinal")? {
        Some(ordinal) => Some((ordinal, row.read()?)),
        None => None,
    },
});
