//! Deletes expired Events together with their duplicates, WorkItems, replays and recorded reads.
//!
//! Retention calls [`find_candidates`] without locks, and then [`remove`] in a transaction. Erasures call [`erase`],
//! which skips the checks. An Event stays while it has messages, or while other runs need one of its WorkItems (see
//! `items`), or may still receive it as a signal (see `signals`).
//!
//! The ordinal of an original WorkItem derives from its Event's. A *receipt* is the record of the webhook that one or
//! more Events came from.
//!
//! Besides its original WorkItem, an Event has one for each replay and for each of its timers that has fired. Those
//! name the Event in `replay_event`.

use std::collections::{BTreeSet, HashMap, HashSet};

use forebay_api::DeletedRows;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::TenantName;
use forebay_core::model::retention::RetentionCutoffs;
use forebay_core::model::storage::Usage;
use forebay_sql::{Connection, Lock, ReadBatch, SqlError, columns, from_row, query};

use super::items::{self, Item};
use super::{signals, sorted_unique};
use crate::body::BodyTable;
use crate::catalog::blobs::references;
use crate::commit::transaction::Transaction;
use crate::queue::duplicates::EXACT;
use crate::queue::ordinal::{WORK_TYPE, WORK_TYPES_PER_EVENT, item_ordinal};

const EVENTS: &str = "
    SELECT ordinal, id, receipt, tenant, body_bytes, header_bytes
    FROM {batch} {join} event ON ordinal = :ordinal FOR UPDATE OF event";

/// Selects the WorkItems that another program has written for an Event, which is then retained.
///
/// Each Event has a block of WorkItem ordinals, one for each work type. Forebay uses only the original's, so any other
/// row in that block is foreign.
const FOREIGN_ITEMS: &str = "
    SELECT ordinal FROM work_item WHERE ordinal >= :start AND ordinal < :end AND ordinal <> :original {union_all}";

/// Sums up the variants of those Events that have duplicates.
/// Exact duplicates are left out, because they store no body. A variant can have several rows, of which part 0 has the
/// size of the whole.
const VARIANTS: &str = "
    SELECT :tenant AS tenant,
        (SELECT count(*) FROM event_duplicate WHERE ordinal = :ordinal AND fingerprint <> :exact AND part = 0) AS variants,
        (SELECT coalesce(sum(body_bytes), 0) FROM event_duplicate
        WHERE ordinal = :ordinal AND fingerprint <> :exact AND part = 0) AS bytes
    FROM {batch} WHERE EXISTS (SELECT 1 FROM event_duplicate WHERE ordinal = :ordinal)";

/// Selects the Events that have messages, reading at most one message each.
pub(super) const HAVE_MESSAGES: &str =
    "SELECT :id AS id FROM {batch} WHERE EXISTS (SELECT 1 FROM message WHERE event_id = :id)";

/// Locking variant of [`HAVE_MESSAGES`]. Rarely returns rows, because the candidates were just checked.
const LOCK_MESSAGES: &str = "SELECT event_id FROM {batch} {join} message ON event_id = :id FOR SHARE OF message";

/// Selects the runs with a direct attempt. One can outlast a run that was ended by force, and its outcome still needs
/// the step. `shard` is set only during such an attempt, and the index contains only those, so the scan is short.
pub(super) const WITH_DIRECT_ATTEMPTS: &str = "SELECT work_item_id FROM step {index:step_attempt} WHERE shard >= 0";

/// Selects the receipts that still have an Event.
const RECEIPTS_IN_USE: &str = "SELECT receipt FROM {batch} {join} event ON receipt = :receipt FOR SHARE OF event";

/// A signal has a further row in this table.
const DELETE_SIGNALS: &str = "DELETE FROM signal_event WHERE event_id IN {batch}";

/// An Event and its WorkItems, which are deleted together.
struct Candidate {
    ordinal: i64,
    id: EventId,
    receipt: i64,
    tenant: TenantName,
    body_bytes: u64,
    header_bytes: u64,
    items: Vec<Item>,
}

from_row!(Candidate { ordinal, id, receipt, tenant, body_bytes, header_bytes, items: Vec::new() });

/// Maps a page of WorkItem ordinals to the ordinals of deletable Events, each with the size of its data.
pub(super) async fn find_candidates(
    connection: &mut Connection<'_>,
    item_ordinals: Vec<i64>,
    cutoffs: &RetentionCutoffs,
) -> Result<Vec<(i64, u64)>, SqlError> {
    let mut ordinals = sorted_unique(item_ordinals.into_iter().map(|ordinal| ordinal.div_euclid(WORK_TYPES_PER_EVENT)));
    let lookups = Vec::from_iter(ordinals.iter().map(|&event| {
        let start = event * WORK_TYPES_PER_EVENT;
        query!(FOREIGN_ITEMS, start, end = start + WORK_TYPES_PER_EVENT, original = original_item(event))
    }));
    let foreign: Vec<i64> = connection.query_all(lookups).await?;
    let foreign: HashSet<i64> = foreign.into_iter().map(|ordinal| ordinal.div_euclid(WORK_TYPES_PER_EVENT)).collect();
    ordinals.retain(|ordinal| !foreign.contains(ordinal));
    let mut candidates = load_eligible(connection, ordinals, cutoffs, Lock::None).await?;
    // A run that begins from now on cannot receive these signals, so the transaction need not check this again.
    let ids = candidates.iter().filter(|event| event.items.iter().any(Item::is_signal)).map(|event| event.id).collect();
    let awaitable = signals::awaitable(connection, ids).await?;
    candidates.retain(|event| !awaitable.contains(&event.id));
    Ok(candidates.into_iter().map(|event| (event.ordinal, event.body_bytes + items::weight(&event.items))).collect())
}

/// Locks the candidates and deletes those that are still eligible.
pub(super) async fn remove(
    tx: &mut Transaction<'_>,
    ordinals: Vec<i64>,
    cutoffs: &RetentionCutoffs,
) -> Result<DeletedRows, SqlError> {
    let candidates = load_eligible(&mut tx.connection, ordinals, cutoffs, Lock::Update).await?;
    delete(tx, candidates).await
}

/// Deletes Events whatever their state.
pub(super) async fn erase(tx: &mut Transaction<'_>, ordinals: Vec<i64>) -> Result<DeletedRows, SqlError> {
    let events = load(&mut tx.connection, ordinals, Lock::Update).await?;
    delete(tx, events).await
}

async fn delete(tx: &mut Transaction<'_>, candidates: Vec<Candidate>) -> Result<DeletedRows, SqlError> {
    uncount(tx, &candidates).await?;
    let ordinals: Vec<i64> = candidates.iter().map(|event| event.ordinal).collect();
    let receipts: BTreeSet<i64> = candidates.iter().map(|event| event.receipt).collect();
    let bodies = candidates.iter().map(|event| (event.ordinal, event.body_bytes)).collect();
    BodyTable::Events.delete(&mut tx.connection, bodies);
    tx.connection.buffer(candidates.iter().map(|event| query!(DELETE_SIGNALS, event_id = event.id)));
    // An Event keeps the blobs (stored response bodies) that other runs have passed to its runs. This releases them.
    tx.connection.buffer(candidates.iter().map(|event| query!(references::DELETE, holder_id = event.id)));
    let runs = items::remove(tx, candidates.into_iter().flat_map(|event| event.items).collect()).await?;
    let connection = &mut tx.connection;
    let each = || ordinals.iter().copied();
    // `legacy_event` has a copy of each Event that was offered to an external worker which the pack is replacing.
    connection.buffer(each().map(|ordinal| query!("DELETE FROM legacy_event WHERE ordinal IN {batch}", ordinal)));
    connection.buffer(each().map(|ordinal| query!("DELETE FROM event_duplicate WHERE ordinal IN {batch}", ordinal)));
    let deletes = each().map(|ordinal| query!("DELETE FROM event WHERE ordinal IN {batch}", ordinal));
    connection.buffer_exact(deletes);
    remove_receipts(connection, receipts).await?;
    Ok(DeletedRows { events: ordinals.len() as u64, runs, ..DeletedRows::default() })
}

/// Subtracts locked Events and their variants from the stored rows and bytes that their tenants' quotas limit.
async fn uncount(tx: &mut Transaction<'_>, events: &[Candidate]) -> Result<(), SqlError> {
    let sum = |event: &Candidate| query!(VARIANTS, ordinal = event.ordinal, tenant = &event.tenant, exact = EXACT);
    let sums = tx.connection.query(events.iter().map(sum)).await?;
    for (tenant, variants, bytes) in sums.all::<(TenantName, u64, u64)>(columns!(tenant, variants, bytes))? {
        tx.usage.add(&tenant, -(Usage::rows(variants) + Usage::bytes(bytes)));
    }
    for event in events {
        tx.usage.add(&event.tenant, -Usage::row(event.body_bytes + event.header_bytes));
    }
    Ok(())
}

/// Deletes receipts that have no Events left. The locking read serializes this with another host that is deleting a
/// sibling Event.
async fn remove_receipts(connection: &mut Connection<'_>, receipts: BTreeSet<i64>) -> Result<(), SqlError> {
    let lookups = receipts.iter().map(|&receipt| query!(RECEIPTS_IN_USE, receipt));
    let in_use = BTreeSet::from_iter(connection.query_all::<i64, _>(lookups).await?);
    let unused = receipts.difference(&in_use);
    connection.buffer(unused.map(|&ordinal| query!("DELETE FROM receipt WHERE ordinal IN {batch}", ordinal)));
    Ok(())
}

/// Returns the Events that are eligible for deletion. With a `lock`, it locks Events, WorkItems and then messages, the
/// same order as a replay.
///
/// An Event without its original WorkItem is never eligible, because its retention period begins when that has
/// finished.
async fn load_eligible(
    connection: &mut Connection<'_>,
    ordinals: Vec<i64>,
    cutoffs: &RetentionCutoffs,
    lock: Lock,
) -> Result<Vec<Candidate>, SqlError> {
    let mut candidates = load(connection, ordinals, lock).await?;
    candidates.retain(|candidate| {
        candidate.items.iter().any(|item| item.ordinal == original_item(candidate.ordinal))
            && candidate.items.iter().all(|item| item.is_deletable(cutoffs))
    });
    let mut reads = ReadBatch::default();
    // A direct attempt that fails becomes a message. The attempts are read before the messages, so that one which fails
    // between the two reads is not missed by both.
    let needed = items::needed(candidates.iter().flat_map(|candidate| &candidate.items).collect(), cutoffs);
    let needed = reads.add(needed.into_iter().chain(query!(WITH_DIRECT_ATTEMPTS)));
    let ids = sorted_unique(candidates.iter().map(|candidate| candidate.id)).into_iter();
    let with_messages =
        reads.add(ids.map(|id| if lock == Lock::None { query!(HAVE_MESSAGES, id) } else { query!(LOCK_MESSAGES, id) }));
    let results = reads.fetch(connection).await?;
    let needed = HashSet::<WorkItemId>::from_iter(results.read(needed)?);
    let with_messages = HashSet::<EventId>::from_iter(results.read(with_messages)?);
    candidates.retain(|candidate| {
        !with_messages.contains(&candidate.id) && !candidate.items.iter().any(|item| needed.contains(&item.id))
    });
    Ok(candidates)
}

/// Loads Events with their WorkItems, sorted by ordinal.
async fn load(connection: &mut Connection<'_>, ordinals: Vec<i64>, lock: Lock) -> Result<Vec<Candidate>, SqlError> {
    let ordinals = sorted_unique(ordinals);
    let mut reads = ReadBatch::default();
    let events = reads.add(ordinals.iter().map(|&ordinal| query!(EVENTS, ordinal).with_lock(lock)));
    let originals = ordinals.iter().map(|&event| query!(items::BY_ORDINAL, ordinal = original_item(event)));
    let replays = ordinals.iter().map(|&event| query!(items::BY_EVENT, event));
    let items = reads.add(originals.chain(replays).map(|query| query.with_lock(lock)));
    let results = reads.fetch(connection).await?;
    let mut by_event: HashMap<i64, Vec<Item>> = HashMap::new();
    for item in results.read::<Item, _>(items)? {
        let event = item.replay_event.unwrap_or_else(|| item.ordinal.div_euclid(WORK_TYPES_PER_EVENT));
        by_event.entry(event).or_default().push(item);
    }
    let mut events: Vec<Candidate> = results.read(events)?;
    events.sort_unstable_by_key(|event| event.ordinal);
    for event in &mut events {
        event.items = by_event.remove(&event.ordinal).unwrap_or_default();
    }
    Ok(events)
}

/// Returns the ordinal of an Event's original WorkItem.
fn original_item(event: i64) -> i64 {
    item_ordinal(event, WORK_TYPE)
}
