//! Locks and reads the rows that a group of finishes needs, in an order that avoids deadlocks.

use std::collections::{BTreeSet, HashMap};

use forebay_core::model::ids::WorkItemId;
use forebay_sql::{Lock, ReadBatch, ReadHandle, SqlError, query};

use super::{LOAD, LockedItem, item_ids};
use crate::commit::transaction::Transaction;
use crate::delivery::messages::transitions::MessageSet;
use crate::flows::direct::InFlight;
use crate::flows::logs::StoredLogs;
use crate::flows::records::LockedRecords;
use crate::queue::contention::{Attempt, OnBusy};
use crate::queue::finish::{Disposition, Finish};

const LOCK_PARENT: &str = "
    SELECT id FROM {batch} {join} work_item {index:work_item_id} ON id = :id FOR UPDATE OF work_item";

/// The queries of a group's first round trip.
pub(super) struct FinishReads {
    pub(super) messages: ReadHandle,
    pub(super) items: ReadHandle,
    pub(super) direct: ReadHandle,
    pub(super) logs: ReadHandle,
    pub(super) states: ReadHandle,
}

impl FinishReads {
    pub(super) fn add(reads: &mut ReadBatch, attempts: &[Attempt<Finish>]) -> Self {
        let finishes = || attempts.iter().map(|attempt| &attempt.request);
        let mut message_ids = Vec::new();
        let mut direct_attempts = Vec::new();
        for outcome in finishes().flat_map(Finish::outcomes) {
            match outcome.direct {
                Some(attempt) => direct_attempts.push(attempt),
                None => message_ids.push(outcome.record.id),
            }
        }
        // Messages are locked before WorkItems, as when outcomes are recorded on their own.
        let messages = MessageSet::lock(reads, message_ids);
        let items = lock_items(reads, finishes().flat_map(item_ids).collect());
        // The lock on a WorkItem protects the rows of its steps, so they are read after it is taken.
        let direct = InFlight::read(reads, direct_attempts.into_iter());
        let logs = StoredLogs::read(reads, finishes().flat_map(Finish::logging_items).collect());
        let changed_states = finishes().flat_map(Finish::changes).filter_map(|changes| changes.state.as_ref());
        let states = LockedRecords::lock(reads, changed_states.map(|(id, _)| id));
        Self { messages, items, direct, logs, states }
    }
}

/// Locks the items in the order of their IDs, as `renew` does, so that the two do not deadlock.
fn lock_items(reads: &mut ReadBatch, mut ids: Vec<WorkItemId>) -> ReadHandle {
    ids.sort_unstable();
    ids.dedup();
    reads.add(ids.into_iter().map(|id| query!(LOAD, id)))
}

/// Returns the parents that wait for the items that `finish` may end.
pub(super) fn parents_to_wake(
    finish: &Finish,
    rows: &HashMap<WorkItemId, LockedItem>,
) -> impl Iterator<Item = WorkItemId> {
    let ends = matches!(finish.disposition, Disposition::Done { .. } | Disposition::Dead { .. });
    item_ids(finish).filter_map(move |id| if ends { rows.get(&id)?.awaited_by } else { None })
}

/// Locks `parents`, and returns those that were skipped. Waiting for them would often deadlock, because their group may
/// need a parent that is among the `rows` of this one.
pub(super) async fn lock_parents(
    tx: &mut Transaction<'_>,
    parents: BTreeSet<WorkItemId>,
    rows: &HashMap<WorkItemId, LockedItem>,
    on_busy: OnBusy,
) -> Result<BTreeSet<WorkItemId>, SqlError> {
    if !tx.connection.engine().is_server() {
        return Ok(BTreeSet::new());
    }
    // If all items are children of one parent, skipping it would defer the whole group, so it waits instead.
    let are_siblings = parents.len() == 1 && rows.values().all(|row| row.awaited_by.as_ref() == parents.first());
    let lock = if on_busy == OnBusy::Wait || are_siblings { Lock::Update } else { Lock::SkipLocked };
    let mut reads = ReadBatch::default();
    let locked = reads.add(parents.iter().map(|&id| query!(LOCK_PARENT, id).with_lock(lock)));
    // The locking read omits both busy and missing parents. A plain read tells them apart.
    let existing = reads.add(parents.iter().map(|&id| query!(LOCK_PARENT, id).with_lock(Lock::None)));
    let results = reads.fetch(&mut tx.connection).await?;
    let locked = BTreeSet::from_iter(results.read(locked)?);
    let existing = BTreeSet::from_iter(results.read(existing)?);
    Ok(&existing - &locked)
}
