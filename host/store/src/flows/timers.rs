//! Named timers, with which a flow schedules a later run for its source.
//!
//! Setting a timer stores an *action*: a message that becomes a WorkItem when it is due. A row of `timer` points to the
//! action that a name currently stands for, so setting the name again replaces the timer.
//!
//! That row alone decides whether a timer runs, because a replaced action may have become a WorkItem already. The row
//! is checked once that WorkItem is first in its source's ordering lane. All earlier flows of the source have then
//! committed. Cancelling the action's message only avoids an unnecessary WorkItem.
//!
//! A timer is a descendant of the run that has set it, and is cancelled with that run. Its ancestry is in the
//! timer's row until it fires, and in the new run's row from then on. The lock on its message decides between the
//! firing and a cancellation.
//!
//! A cancelled flow may compensate, and the cancellation must spare what it starts for that. A timer's `shielded_depth`
//! is the number of its ancestors, from the root down, for which it is part of a compensation.
//!
//! A replaced timer's message is not cancelled if another transaction has locked it. That one may be creating the
//! timer's WorkItem, for which it needs the ordering lane, so waiting could deadlock.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;

use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::flow::TimerKey;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::lineage::Ancestry;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Lock, SqlError, columns, query, row_struct};

use super::cancelled_chains;
use crate::commit::transaction::Transaction;

/// Maximum number of ancestors that a timer's run keeps, from the root down. Timers and children can start each other
/// without end, but an ancestry is an index key of limited length. It has room only for this many ancestors, followed
/// by the most levels of children that `limits.child_depth` allows, and one more timer.
const RUN_DEPTH_MAX: u32 = 16;

/// Selects those of some actions whose timers have been neither replaced nor cancelled.
pub(super) const CURRENT: &str = "SELECT message_id FROM {batch} {join} timer ON message_id = :message_id";

const SELECT: &str = "SELECT message_id FROM {batch} {join} timer ON id = :id";

const SETTERS: &str = "
    SELECT id, coalesce(chain_id, id) AS chain, ancestry, shielded_depth, cancellation, action IS NOT NULL AS is_timer
    FROM {batch} {join} work_item {index:work_item_id} ON id = :id";

const SET: &str = "
    INSERT INTO timer (id, message_id, ancestry, shielded_depth, run_depth) VALUES {batch}
    ON CONFLICT (id) DO UPDATE SET message_id = excluded.message_id, ancestry = excluded.ancestry,
        shielded_depth = excluded.shielded_depth, run_depth = excluded.run_depth";

/// A timer without an ancestry is no longer pending. From then on, a cancellation finds its run instead.
pub(crate) const MARK_FIRED: &str = "
    UPDATE timer {index:timer_message} SET ancestry = NULL FROM {batch} WHERE message_id = :message_id";

const PENDING_BELOW: &str = "
    SELECT message_id FROM timer {indexed_by:timer_ancestry}
    WHERE ancestry >= :start AND ancestry < :end AND shielded_depth < :depth ORDER BY ancestry LIMIT :limit";

const TRY_LOCK_PENDING: &str = "
    SELECT message_id FROM {batch} {join} timer {index:timer_message} ON message_id = :message_id AND ancestry IS NOT NULL
    FOR UPDATE OF timer SKIP LOCKED";

const DELETE: &str = "DELETE FROM timer WHERE id IN {batch}";

/// A timer that has fired keeps its row until retention deletes its action, because an operator's replay of its run
/// checks the row too.
pub(crate) const DELETE_BY_MESSAGE: &str = "DELETE FROM timer WHERE message_id IN {batch}";

/// A timer that a run sets.
#[derive(Clone, Copy)]
pub(super) struct NewTimer {
    pub(super) message_id: MessageId,
    pub(super) setter: WorkItemId,
}

row_struct! {
    /// A run that sets a timer.
    struct Setter {
        /// The ID of its first WorkItem, by which ancestries name it even after it has continued in another.
        chain: WorkItemId,
        ancestry: Option<Ancestry>,
        shielded_depth: u32,
        cancellation: Cancellation,
        /// Whether it was itself started by a timer.
        is_timer: bool,
    }
}

/// Sets and cancels timers, and cancels the actions that they stood for.
pub(super) async fn write(
    tx: &mut Transaction<'_>,
    timers: BTreeMap<TimerKey, Option<NewTimer>>,
    now: Timestamp,
) -> Result<(), SqlError> {
    let replaced = tx.connection.query_all(timers.keys().map(|key| query!(SELECT, id = key.0))).await?;
    super::cancel_messages(tx, replaced, now).await?;
    let ids = BTreeSet::from_iter(timers.values().flatten().map(|timer| timer.setter));
    let rows = tx.connection.query(Vec::from_iter(ids.into_iter().map(|id| query!(SETTERS, id)))).await?;
    let setters = HashMap::<WorkItemId, Setter>::from_iter(rows.all(columns!(id, setter))?);
    // A run whose cancellation is still only `Requested` has succeeded without noticing it. If that cancellation came
    // from an ancestor, it may have gone through the descendants' timers already, and would miss one that is set now.
    let unaware = setters.iter().filter(|(_, setter)| setter.cancellation == Cancellation::Requested);
    let unaware = BTreeSet::from_iter(unaware.map(|(id, _)| *id));
    let cancelled = cancelled_chains::find(&mut tx.connection, &unaware, Lock::None).await?;

    let mut sets = Vec::new();
    let mut deletes = Vec::new();
    for (key, timer) in timers {
        let Some(NewTimer { message_id, setter: id }) = timer else {
            deletes.push(query!(DELETE, id = key.0));
            continue;
        };
        let setter = &setters[&id];
        // The cancellation came from an ancestor, so the new timer is cancelled here, together with its action.
        if cancelled.get(&id).is_some_and(|chain| *chain != setter.chain) {
            deletes.push(query!(DELETE, id = key.0));
            tx.obsolete_messages.push((message_id, now));
            continue;
        }
        let ancestry = setter.ancestry.clone().unwrap_or_default().below(setter.chain);
        let depth = ancestry.chains().len() as u32;
        // A flow that has ended as cancelled knew of its cancellation, so it has set the timer in order to compensate.
        let shielded_depth = if setter.cancellation == Cancellation::Completed { depth } else { setter.shielded_depth };
        // If a timer's run sets a timer, it is left out of the next run's ancestors. The runs of a timer that repeats
        // are thus siblings, and retention need not keep the earlier ones.
        let run_depth = RUN_DEPTH_MAX.min(depth - u32::from(setter.is_timer));
        sets.push(query!(SET, id = key.0, message_id, ancestry = ancestry.encode(), shielded_depth, run_depth));
    }
    tx.connection.buffer(sets);
    tx.connection.buffer(deletes);
    Ok(())
}

/// Cancels the timer `key`, if there is one.
pub(crate) async fn cancel(tx: &mut Transaction<'_>, key: TimerKey, now: Timestamp) -> Result<(), SqlError> {
    write(tx, BTreeMap::from([(key, None)]), now).await
}

/// Cancels up to `limit` pending timers whose ancestry begins with `ancestry`, and whose `shielded_depth` is less than
/// `depth`. Skips those that another transaction is firing or replacing. Returns `true` if it has cancelled any.
pub(super) async fn cancel_below(
    tx: &mut Transaction<'_>,
    ancestry: &Ancestry,
    depth: u32,
    limit: usize,
    now: Timestamp,
) -> Result<bool, SqlError> {
    let Range { start, end } = ancestry.key_range();
    let page: Vec<MessageId> = tx.connection.query_all(query!(PENDING_BELOW, start, end, depth, limit)).await?;
    let locks = Vec::from_iter(page.into_iter().map(|id| query!(super::TRY_LOCK_MESSAGE, id)));
    let idle: Vec<MessageId> = tx.connection.query_all(locks).await?;
    let locks = Vec::from_iter(idle.into_iter().map(|message_id| query!(TRY_LOCK_PENDING, message_id)));
    let pending: Vec<MessageId> = tx.connection.query_all(locks).await?;
    tx.connection.buffer(pending.iter().map(|&message_id| query!(DELETE_BY_MESSAGE, message_id)));
    tx.obsolete_messages.extend(pending.iter().map(|&id| (id, now)));
    Ok(!pending.is_empty())
}
