//! Named timers, with which a flow schedules a later run for its source (the object that its event is about).
//!
//! Setting a timer stores an *action*: a message that becomes a WorkItem when it is due. A row of `timer` points to the
//! action that a name currently stands for, so setting the name again replaces the timer.
//!
//! That row alone decides whether a timer runs. It is checked once the timer's WorkItem is first in its source's
//! ordering lane, when all earlier flows of the source have committed. Cancelling the action's message only avoids an
//! unnecessary WorkItem.
//!
//! A timer is a descendant of the run that has set it, and is cancelled with that run (CAN-3). Its *ancestry*, the list
//! of the runs above it, is in the timer's row until it fires, and in the new run's row from then on. The lock on its
//! message decides between the firing and a cancellation.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;

use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::flow::TimerKey;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::lineage::Ancestry;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Lock, SqlError, columns, query, row_struct};

use super::runs::cancelled_chains;
use crate::commit::transaction::Transaction;

/// Maximum number of ancestors of a timer's run. Timers and children can start each other without end, whereas the key
/// of an ancestry has room only for these, the deepest `limits.child_depth` and one more timer.
const RUN_DEPTH_MAX: u32 = 16;

pub(super) const CURRENT: &str = "SELECT message_id FROM {batch} {join} timer ON message_id = :message_id";

const SELECT: &str = "SELECT message_id FROM {batch} {join} timer ON id = :id";

const SETTERS: &str = "
    SELECT id, coalesce(chain_id, id) AS chain, ancestry, shielded_depth, cancellation, action IS NOT NULL AS is_timer
    FROM {batch} {join} work_item {index:work_item_id} ON id = :id";

const SET: &str = "
    INSERT INTO timer (id, message_id, ancestry, shielded_depth, run_depth) VALUES {batch}
    ON CONFLICT (id) DO UPDATE SET message_id = excluded.message_id, ancestry = excluded.ancestry,
        shielded_depth = excluded.shielded_depth, run_depth = excluded.run_depth";

pub(crate) const MARK_FIRED: &str = "
    UPDATE timer {index:timer_message} SET ancestry = NULL FROM {batch} WHERE message_id = :message_id";

const PENDING_BELOW: &str = "
    SELECT message_id FROM timer {indexed_by:timer_ancestry}
    WHERE ancestry >= :start AND ancestry < :end AND shielded_depth < :depth ORDER BY ancestry LIMIT :limit";

const TRY_LOCK_PENDING: &str = "
    SELECT message_id FROM {batch} {join} timer {index:timer_message} ON message_id = :message_id AND ancestry IS NOT NULL
    FOR UPDATE OF timer SKIP LOCKED";

const DELETE: &str = "DELETE FROM timer WHERE id IN {batch}";

/// A timer that has fired keeps its row, for replays, until retention deletes its action.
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
        chain: WorkItemId,
        ancestry: Option<Ancestry>,
        shielded_depth: u32,
        cancellation: Cancellation,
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
    // These have succeeded without noticing a cancellation, which may have gone through their family's timers already.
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
        if cancelled.get(&id).is_some_and(|chain| *chain != setter.chain) {
            deletes.push(query!(DELETE, id = key.0));
            tx.obsolete_messages.push((message_id, now));
            continue;
        }
        let ancestry = setter.ancestry.clone().unwrap_or_default().below(setter.chain);
        let depth = ancestry.chains().len() as u32;
        // A flow that knows of its cancellation sets a timer in order to compensate.
        let shielded_depth = if setter.cancellation == Cancellation::Completed { depth } else { setter.shielded_depth };
        // The runs of a timer that repeats are siblings, so that retention need not keep the earlier ones.
        let run_depth = RUN_DEPTH_MAX.min(depth - u32::from(setter.is_timer));
        sets.push(query!(SET, id = key.0, message_id, ancestry = ancestry.encode(), shielded_depth, run_depth));
    }
    tx.connection.buffer(sets);
    tx.connection.buffer(deletes);
    Ok(())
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
