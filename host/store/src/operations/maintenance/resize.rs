//! Changes the number of shards while no host is running, for `forebay shard resize`.
//!
//! The first transaction marks the layout as resizing, which keeps hosts out until the last one clears the mark. Every
//! one in between is idempotent, so an interrupted resize can be repeated, even with another count.
//!
//! Each message that can still be sent is appended to the feed of its new shard, and gets a new `seq` there. It keeps
//! `lane_seq`, its position in its Destination Lane. A new message's position is its `seq`, so all feeds are first
//! advanced past every existing position, and later messages still sort after it.
//!
//! A run's request whose attempt began as it was stored has a negative `seq` and is in no feed. It moves without
//! joining one, and its new owner recovers it like any attempt whose outcome was lost.
//!
//! Moving an ordered lane between two live owners would need a handover protocol of its own, and the number rarely
//! changes.

use std::path::Path;

use forebay_core::model::names::{DestinationName, TenantName};
use forebay_sql::sequences::Sequences;
use forebay_sql::{Connection, SqlError, columns, query, row_struct};

use super::database::Database;
use super::transfer;
use crate::commit::repair::in_transaction;
use crate::commit::transaction::Transaction;
use crate::delivery::messages::sequencer::{self, Sequence};
use crate::delivery::sharding::shard_of;
use crate::delivery::shards::{ShardSet, layout};
use crate::{DatabaseUrl, ShardId, StoreError};

const PAGE_ROWS: u32 = 1_024;

/// `mover` is set while a *move* (`forebay migrate --to`) copies a SQLite store to this database, and no resize may
/// begin then. A finished copy may be resized. Until a host has used it, another move may overwrite it at any time,
/// which ends the resize.
const BEGIN: &str = "UPDATE shard_layout SET shards = :shards, resizing = 1 WHERE mover IS NULL OR mover = :finished";

const LIVE_HOSTS: &str = "
    SELECT count(*) FROM (
        SELECT id FROM host WHERE live_until > {now}
        UNION
        SELECT owner FROM shard WHERE owner IS NOT NULL AND lease_until > {now}
    ) AS live";

/// The messages that can still be sent: the unfinished ones, and the failed ones, which an operator can send again. The
/// shard of any other no longer matters.
const PAGE: &str = "
    SELECT ordinal, seq, coalesce(lane_seq, seq) AS lane_seq, tenant, destination FROM message
    WHERE shard = :source AND seq > :after AND (state < {message_published} OR state IN ({message_needs_attention}))
    ORDER BY seq LIMIT :limit";

const MOVE: &str =
    "UPDATE message SET shard = :shard, seq = :seq, lane_seq = :lane_seq FROM {batch} WHERE ordinal = :ordinal";

row_struct! {
    struct Message {
        ordinal: i64,
        seq: i64,
        lane_seq: i64,
        tenant: TenantName,
        destination: DestinationName,
    }
}

/// Changes the number of shards of the database at `url`, or of the SQLite database in `data` if `url` is `None`.
///
/// Calls `progress` after each transaction with the number of messages moved so far, and returns the total.
///
/// # Errors
///
/// Fails without changing the shards if a host is running. After any later error, call it again.
pub async fn resize_shards(
    data: &Path,
    url: Option<&DatabaseUrl>,
    shards: u16,
    progress: &mut (dyn FnMut(u64) + Send),
) -> Result<u64, StoreError> {
    layout::check_range(shards)?;
    crate::migrate(data, url).await?;
    let mut database = Database::for_repair(data, url).await?;
    if url.is_some() {
        // As when a host starts, this fails if using the server would leave work behind in a SQLite store in `data`.
        transfer::check_source(&mut database.connection(), data).await?;
    }
    let moved = resize(&mut database.connection(), shards, progress).await;
    database.close().await?;
    moved
}

async fn resize(
    connection: &mut Connection<'_>,
    shards: u16,
    progress: &mut (dyn FnMut(u64) + Send),
) -> Result<u64, StoreError> {
    if layout::load_or_create(connection, shards).await?.settled_count().is_ok_and(|count| count == shards) {
        return Ok(0);
    }
    if connection.engine().is_server()
        && let hosts @ 1.. = connection.query_one::<u64, _>(query!(LIVE_HOSTS)).await?
    {
        return Err(StoreError::InvalidState(format!(
            "the database is in use (live hosts: {hosts}): stop every host, and allow timeline.lease_seconds for any \
             that was killed"
        )));
    }
    connection.modify(query!(BEGIN, shards, finished = layout::MOVE_FINISHED)).await?;
    progress(0);
    while guarded_transaction(connection, shards, drain_outbox).await? {}
    let sources = guarded_transaction(connection, shards, async |tx| prepare_shards(tx, shards).await).await?;
    let mut moved = 0;
    for source in sources {
        let mut after = -i64::MAX;
        progress(moved);
        while let Some((last, count)) =
            guarded_transaction(connection, shards, async |tx| move_page(tx, source, after, shards).await).await?
        {
            after = last;
            moved += count;
            progress(moved);
        }
    }
    guarded_transaction(connection, shards, async |tx| {
        finish(tx, shards);
        Ok(())
    })
    .await?;
    Ok(moved)
}

/// Runs `body` in a transaction, unless a move has begun, or another resize has finished or chosen another count.
async fn guarded_transaction<T>(
    connection: &mut Connection<'_>,
    shards: u16,
    body: impl AsyncFn(&mut Transaction<'_>) -> Result<T, SqlError>,
) -> Result<T, StoreError> {
    let guarded = async |tx: &mut Transaction<'_>| {
        let guard = query!("UPDATE shard_layout SET resizing = 1 WHERE shards = :shards AND resizing = 1", shards);
        if tx.connection.modify(guard).await? == 0 {
            return Ok(None);
        }
        body(tx).await.map(Some)
    };
    let result = in_transaction(connection, &mut Sequences::default(), guarded).await?;
    result.ok_or_else(|| StoreError::InvalidState("another resize or a move has taken over".to_owned()))
}

/// Gives one page of the outbox its places in the feeds. Returns `false` if it was empty.
///
/// On a server, a new message waits in `message_outbox` until its shard's owner gives it a `seq`. No owner is running,
/// and those rows name the old shards, so they are dealt with before anything moves.
async fn drain_outbox(tx: &mut Transaction<'_>) -> Result<bool, SqlError> {
    let Some(shard) = tx.connection.query_optional(query!("SELECT shard FROM message_outbox LIMIT 1")).await? else {
        return Ok(false);
    };
    let mut set = ShardSet::default();
    let results = sequencer::apply(tx, &mut set, vec![Sequence { shard, rows_max: PAGE_ROWS }]).await?;
    set.save(tx);
    Ok(results.iter().all(Result::is_ok))
}

/// Creates the new shards, fences all former owners and aligns the feeds. Returns all shards, old and new.
///
/// The new epoch is higher than any in use, so the writes of a host that was only frozen fail.
async fn prepare_shards(tx: &mut Transaction<'_>, shards: u16) -> Result<Vec<ShardId>, SqlError> {
    let connection = &mut tx.connection;
    layout::create_shards(connection, shards).await?;
    let highest = connection.query(query!("SELECT max(last_seq) AS seq, max(epoch) AS epoch FROM shard")).await?;
    let (seq, epoch): (u64, u64) = highest.one(columns!(seq, epoch))?;
    connection.buffer(query!("UPDATE shard SET last_seq = :seq, epoch = :epoch, owner = NULL", seq, epoch = epoch + 1));
    connection.query_all(query!("SELECT id FROM shard ORDER BY id")).await
}

/// Moves the misplaced messages of one page. Returns its last `seq` and their number, or `None` at the end of the feed.
async fn move_page(
    tx: &mut Transaction<'_>,
    source: ShardId,
    after: i64,
    shards: u16,
) -> Result<Option<(i64, u64)>, SqlError> {
    let mut set = ShardSet::default();
    let (results, page) = set.load_with(tx, |reads| reads.add(query!(PAGE, source, after, limit = PAGE_ROWS))).await?;
    let page: Vec<Message> = results.read(page)?;
    let last = page.last().map(|message| message.seq);
    let mut moves = Vec::new();
    for Message { ordinal, seq, lane_seq, tenant, destination } in page {
        let shard = shard_of(&tenant, &destination, shards);
        if shard != source {
            let seq = if seq < 0 { seq } else { set.next_seq(shard).cast_signed() };
            moves.push(query!(MOVE, ordinal, shard, seq, lane_seq));
        }
    }
    let count = moves.len() as u64;
    tx.connection.buffer_exact(moves);
    set.save(tx);
    Ok(last.map(|last| (last, count)))
}

/// Drops the surplus shards, and makes the next owner of each shard rebuild its index.
///
/// An index is rebuilt if it has not read its feed up to the *trim mark* in `shard_trim`, so that mark is put beyond
/// anything that an index can have read. The checkpoints are saved copies of the old indexes. The withdrawals, which
/// keep a host from a shard that it could not open, refer to the old shards too.
fn finish(tx: &mut Transaction<'_>, shards: u16) {
    tx.connection.buffer([
        query!("DELETE FROM shard WHERE id >= :shards", shards),
        query!("UPDATE shard SET last_seq = last_seq + 1"),
        // These steps were in flight as direct attempts, and their outcome is lost. The owner of shard 0 turns them
        // into messages, each of which goes to its own shard.
        query!("UPDATE step SET shard = 0 WHERE shard > 0"),
        query!("DELETE FROM shard_trim"),
        query!("INSERT INTO shard_trim (shard, seq) SELECT id, last_seq FROM shard"),
        query!("DELETE FROM shard_checkpoint"),
        query!("DELETE FROM shard_withdrawal"),
        query!("UPDATE shard_layout SET resizing = 0"),
    ]);
}
