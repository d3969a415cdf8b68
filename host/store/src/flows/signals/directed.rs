//! Gives a signal to the one execution that it names, or to none.
//!
//! Such a signal is stored under an address that no wait has, so it is in no queue, even after its wait is withdrawn.
//! It needs no stripe: the lock on the run decides between it and the other signals for that wait.

use forebay_core::model::ids::EventId;
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, columns, query};

use super::{Address, QueuedSignal, QueuedWait, SKIPPED_WAITS_PAGE, consume};
use crate::SignalReceiver;
use crate::commit::transaction::Transaction;
use crate::flows::resume::LockedRuns;

const WAITS_OF_RUN: &str = "
    SELECT address, started_at, work_item_id, number, due_at, bytes_max,
        (SELECT accounts FROM work_item WHERE work_item.id = signal_wait.work_item_id) AS accounts
    FROM signal_wait {index:PRIMARY} WHERE work_item_id = :run AND number >= :first AND address = :address
    ORDER BY number LIMIT :limit {union_all}";

const DISCARD: &str = "
    UPDATE signal_event {index:PRIMARY} SET is_consumed = 0, consumed_by = NULL, expire_at = :now
    FROM {batch} WHERE event_id = :event_id";

/// A new signal that names its receiver.
pub(super) struct DirectedSignal {
    pub(super) signal: QueuedSignal,
    /// The address that the wait must have.
    pub(super) address: Address,
    pub(super) receiver: SignalReceiver,
}

impl DirectedSignal {
    fn is_for(&self, address: &Address, wait: &QueuedWait) -> bool {
        *address == self.address
            && wait.work_item_id == self.receiver.execution
            && self.receiver.step.is_none_or(|step| step == wait.number)
            && wait.accounts.hears(&self.signal.accounts)
    }
}

/// Returns the address under which the directed signal `event` is stored.
pub(super) fn stored_address(event: EventId) -> Address {
    let mut address = [0; 32];
    address[..16].copy_from_slice(event.as_bytes());
    address
}

/// Ends the wait of each signal's receiver, and expires the signals that have no such wait.
pub(super) async fn deliver(
    tx: &mut Transaction<'_>,
    signals: Vec<DirectedSignal>,
    is_in_time: impl Fn(&QueuedWait) -> bool,
    now: Timestamp,
) -> Result<(), SqlError> {
    if signals.is_empty() {
        return Ok(());
    }
    let mut lookups = Vec::new();
    for &DirectedSignal { address, receiver: SignalReceiver { execution, step }, .. } in &signals {
        let first = step.unwrap_or(0);
        lookups.push(query!(WAITS_OF_RUN, run = execution, first, address, limit = SKIPPED_WAITS_PAGE));
    }
    let mut waits: Vec<(Address, QueuedWait)> = tx.connection.query(lookups).await?.all(columns!(address, wait))?;
    waits.sort_unstable_by_key(|(_, wait)| wait.step());
    waits.dedup();
    let open = LockedRuns::lock(tx, waits.iter().map(|(_, wait)| wait.step()).collect()).await?;
    waits.retain(|(_, wait)| open.is_awaited(wait.step()) && is_in_time(wait));
    let mut pairs = Vec::new();
    let mut unreceived = Vec::new();
    for directed in signals {
        match waits.iter().position(|(address, wait)| directed.is_for(address, wait)) {
            Some(position) => pairs.push((directed.signal, waits.remove(position).1)),
            None => unreceived.push(directed.signal.event_id),
        }
    }
    discard(tx, unreceived, now);
    let outcomes = consume(tx, pairs).await?;
    open.finish(tx, outcomes, now).await
}

/// Records that no run has received these directed signals, and none will.
pub(super) fn discard(tx: &mut Transaction<'_>, signals: Vec<EventId>, now: Timestamp) {
    tx.connection.buffer(signals.into_iter().map(|event_id| query!(DISCARD, event_id, now)));
}
