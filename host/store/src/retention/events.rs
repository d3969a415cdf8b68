//! Deletes expired Events together with their duplicates, WorkItems, replays and recorded reads.

use std::collections::{BTreeSet, HashMap, HashSet};

use forebay_api::DeletedRows;
use forebay_core::model::ids::EventId;
use forebay_core::model::retention::RetentionCutoffs;

use super::items::{self, Item, decode_item, item_columns};
use super::{ReadMode, sorted_unique};
use crate::body::BodyTable;
use crate::compat::ownership;
use crate::engine::connection::Connection;
use crate::engine::dialect::Lock;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};
use crate::transaction::{Transaction, check_row_count};
use crate::work::materialize::{WORK_TYPE, WORK_TYPES_PER_EVENT, item_ordinal};

const EVENTS: &str = "SELECT event.ordinal, event.id, event.receipt, event.body_bytes FROM requested {join} event ON event.ordinal = requested.ordinal";
static SELECT_EVENTS: Statement = Statement::select("(ordinal)", EVENTS);
static LOCK_EVENTS: Statement = Statement::lock("(ordinal)", EVENTS, Lock::Update);

const ITEMS: &str =
    concat!("SELECT ", item_columns!(), " FROM requested {join} work_item ON work_item.ordinal = requested.ordinal");
static SELECT_ITEMS: Statement = Statement::select("(ordinal)", ITEMS);
static LOCK_ITEMS: Statement = Statement::lock("(ordinal)", ITEMS, Lock::Update);

const REPLAYS: &str = concat!(
    "SELECT ",
    item_columns!(),
    " FROM requested {join} work_item ON work_item.replay_event = requested.ordinal"
);
pub(crate) static SELECT_REPLAYS: Statement = Statement::select("(ordinal)", REPLAYS);
static LOCK_REPLAYS: Statement = Statement::lock("(ordinal)", REPLAYS, Lock::Update);

/// Selects the Events that have messages, reading at most one message each.
pub(crate) static HAVE_MESSAGES: Statement = Statement::select(
    "(id)",
    "SELECT requested.id FROM requested WHERE EXISTS (SELECT 1 FROM message WHERE message.event_id = requested.id)",
);

/// Locking variant of [`HAVE_MESSAGES`]. Rarely returns rows, because the candidates were just checked.
static LOCK_MESSAGES: Statement = Statement::lock(
    "(id)",
    "SELECT message.event_id FROM requested {join} message ON message.event_id = requested.id",
    Lock::Share,
);

const NEWEST: &str = "SELECT max(ordinal) FROM event";

/// Selects the receipts that still have an Event.
static IN_USE: Statement = Statement::lock(
    "(receipt)",
    "SELECT event.receipt FROM requested {join} event ON event.receipt = requested.receipt",
    Lock::Share,
);

static DELETE: Statement = Statement::delete("event", "ordinal");
static DELETE_DUPLICATES: Statement = Statement::delete("event_duplicate", "ordinal");
static DELETE_RECEIPTS: Statement = Statement::delete("receipt", "ordinal");

/// An Event and its WorkItems, which are deleted together.
struct Candidate {
    ordinal: i64,
    id: EventId,
    receipt: i64,
    body_bytes: u64,
    items: Vec<Item>,
}

/// Maps a page of WorkItem ordinals to the ordinals of deletable Events. Returns `None` if there are none.
pub(super) async fn find_candidates(
    connection: &mut Connection<'_>,
    item_ordinals: Vec<i64>,
    cutoffs: &RetentionCutoffs,
) -> Result<Option<Vec<i64>>, sqlx::Error> {
    let ordinals = sorted_unique(item_ordinals.into_iter().map(|ordinal| ordinal.div_euclid(WORK_TYPES_PER_EVENT)));
    // Retain Events that also have a WorkItem written by another program.
    let foreign = ordinals.iter().flat_map(|ordinal| {
        let base = ordinal * WORK_TYPES_PER_EVENT;
        (base..base + WORK_TYPES_PER_EVENT).filter(|other| *other != original_item(*ordinal))
    });
    let foreign = SELECT_ITEMS.fetch(connection, foreign.collect(), Values::bind_one, decode_item).await?;
    let foreign: HashSet<i64> = foreign.into_iter().map(|item| item.ordinal.div_euclid(WORK_TYPES_PER_EVENT)).collect();
    let ordinals = ordinals.into_iter().filter(|ordinal| !foreign.contains(ordinal)).collect();
    let candidates = load_eligible(connection, ordinals, cutoffs, ReadMode::Snapshot).await?;
    Ok((!candidates.is_empty()).then(|| candidates.into_iter().map(|candidate| candidate.ordinal).collect()))
}

/// Locks the candidates and deletes those that are still eligible.
pub(super) async fn remove(
    tx: &mut Transaction<'_>,
    ordinals: Vec<i64>,
    cutoffs: &RetentionCutoffs,
) -> Result<DeletedRows, sqlx::Error> {
    let candidates = load_eligible(&mut tx.connection, ordinals, cutoffs, ReadMode::Lock).await?;
    delete(tx, candidates).await
}

/// Deletes Events whatever their state.
pub(super) async fn erase(tx: &mut Transaction<'_>, ordinals: Vec<i64>) -> Result<DeletedRows, sqlx::Error> {
    let mut events =
        LOCK_EVENTS.fetch(&mut tx.connection, sorted_unique(ordinals), Values::bind_one, decode_event).await?;
    let mut items = load_items(&mut tx.connection, &events, ReadMode::Lock).await?;
    events.iter_mut().for_each(|event| event.items = items.remove(&event.ordinal).unwrap_or_default());
    delete(tx, events).await
}

async fn delete(tx: &mut Transaction<'_>, candidates: Vec<Candidate>) -> Result<DeletedRows, sqlx::Error> {
    let ordinals: Vec<i64> = candidates.iter().map(|event| event.ordinal).collect();
    let receipts: BTreeSet<i64> = candidates.iter().map(|event| event.receipt).collect();
    let bodies = candidates.iter().map(|event| (event.ordinal, event.body_bytes)).collect();
    BodyTable::Events.delete(&mut tx.connection, bodies);
    let work_items = items::remove(tx, candidates.into_iter().flat_map(|event| event.items).collect()).await?;
    ownership::DELETE.write(&mut tx.connection, ordinals.clone(), Values::bind_one).await?;
    DELETE_DUPLICATES.write(&mut tx.connection, ordinals.clone(), Values::bind_one).await?;
    let expected = ordinals.len();
    let events = DELETE.execute(&mut tx.connection, ordinals, Values::bind_one).await?;
    check_row_count(events, expected)?;
    remove_receipts(tx, receipts).await?;
    Ok(DeletedRows { events, runs: work_items, messages: 0 })
}

/// Deletes receipts that have no Events left. The locking read serializes this with another host that is deleting a
/// sibling Event.
async fn remove_receipts(tx: &mut Transaction<'_>, mut receipts: BTreeSet<i64>) -> Result<(), sqlx::Error> {
    let keys = receipts.iter().copied().collect();
    let in_use = IN_USE.fetch(&mut tx.connection, keys, Values::bind_one, i64::read).await?;
    in_use.iter().for_each(|receipt| _ = receipts.remove(receipt));
    DELETE_RECEIPTS.write(&mut tx.connection, receipts.into_iter().collect(), Values::bind_one).await
}

/// Returns the Events that are eligible for deletion. Locks Events before WorkItems, the same order as replay.
async fn load_eligible(
    connection: &mut Connection<'_>,
    ordinals: Vec<i64>,
    cutoffs: &RetentionCutoffs,
    mode: ReadMode,
) -> Result<Vec<Candidate>, sqlx::Error> {
    let newest = connection.read_one::<Option<i64>>(NEWEST, values![]).await?.unwrap_or(i64::MAX);
    let min_ordinal = items::min_ordinal(connection).await?;
    let ordinals = sorted_unique(ordinals.into_iter().filter(|ordinal| *ordinal < newest));
    let events = mode.pick(&SELECT_EVENTS, &LOCK_EVENTS);
    let mut candidates = events.fetch(connection, ordinals, Values::bind_one, decode_event).await?;
    candidates.sort_unstable_by_key(|candidate| candidate.ordinal);
    let have_messages = mode.pick(&HAVE_MESSAGES, &LOCK_MESSAGES);
    if mode == ReadMode::Snapshot {
        let referenced = events_with_messages(connection, have_messages, &candidates).await?;
        candidates.retain(|candidate| !referenced.contains(&candidate.id));
    }
    let mut items = load_items(connection, &candidates, mode).await?;
    candidates.retain_mut(|candidate| {
        candidate.items = items.remove(&candidate.ordinal).unwrap_or_default();
        candidate.items.iter().any(|item| item.ordinal == original_item(candidate.ordinal))
            && candidate.items.iter().all(|item| item.is_deletable(cutoffs, min_ordinal))
    });
    if mode == ReadMode::Lock {
        // Messages come last in the global lock order.
        let referenced = events_with_messages(connection, have_messages, &candidates).await?;
        candidates.retain(|candidate| !referenced.contains(&candidate.id));
    }
    Ok(candidates)
}

/// Returns the ids of the Events that still have a message.
async fn events_with_messages(
    connection: &mut Connection<'_>,
    have_messages: &'static Statement,
    candidates: &[Candidate],
) -> Result<HashSet<EventId>, sqlx::Error> {
    let mut ids: Vec<EventId> = candidates.iter().map(|candidate| candidate.id).collect();
    ids.sort_unstable();
    let referenced = have_messages.fetch(connection, ids, Values::bind_one, EventId::read).await?;
    Ok(referenced.into_iter().collect())
}

/// Loads the WorkItems of the given Events, keyed by Event ordinal.
async fn load_items(
    connection: &mut Connection<'_>,
    candidates: &[Candidate],
    mode: ReadMode,
) -> Result<HashMap<i64, Vec<Item>>, sqlx::Error> {
    let ordinals: Vec<i64> = candidates.iter().map(|candidate| candidate.ordinal).collect();
    let originals = ordinals.iter().map(|ordinal| original_item(*ordinal)).collect();
    let mut items =
        mode.pick(&SELECT_ITEMS, &LOCK_ITEMS).fetch(connection, originals, Values::bind_one, decode_item).await?;
    let replays = mode.pick(&SELECT_REPLAYS, &LOCK_REPLAYS);
    items.extend(replays.fetch(connection, ordinals, Values::bind_one, decode_item).await?);
    let mut by_event: HashMap<i64, Vec<Item>> = HashMap::new();
    for item in items {
        let event = item.replay_event.unwrap_or_else(|| item.ordinal.div_euclid(WORK_TYPES_PER_EVENT));
        by_event.entry(event).or_default().push(item);
    }
    Ok(by_event)
}

/// Returns the ordinal of an Event's original WorkItem.
fn original_item(event: i64) -> i64 {
    item_ordinal(event, WORK_TYPE)
}

fn decode_event(columns: &mut Columns<'_>) -> Result<Candidate, sqlx::Error> {
    Ok(Candidate {
        ordinal: columns.next()?,
        id: columns.next()?,
        receipt: columns.next()?,
        body_bytes: columns.next()?,
        items: Vec::new(),
    })
}
