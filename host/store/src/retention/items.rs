//! Retention eligibility and deletion of WorkItems.

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::retention::{RetentionCutoffs, WorkItemRetentionInfo};

use crate::engine::connection::Connection;
use crate::engine::row::Columns;
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};
use crate::flows::journal;
use crate::transaction::{Scope, Transaction, check_row_count};

/// The columns of an [`Item`], in the order that [`decode_item`] expects.
macro_rules! item_columns {
    () => {
        "work_item.ordinal, work_item.id, work_item.pack, work_item.work_type, work_item.generation, work_item.state, \
         work_item.finished_at, work_item.replayed_at IS NOT NULL, \
         coalesce(work_item.source_lane_id, work_item.route_lane_id) IS NOT NULL, work_item.replay_event, \
         work_item.action"
    };
}
pub(super) use item_columns;

const MIN_ORDINAL: &str = "SELECT min(ordinal) FROM work_item";

static DELETE: Statement = Statement::delete("work_item", "ordinal");
static DELETE_READS: Statement = Statement::delete("work_item_read", "ordinal");

/// The WorkItem columns that retention needs.
pub(super) struct Item {
    pub(super) ordinal: i64,
    pub(super) id: WorkItemId,
    /// Counter scope and final state, or `None` if the row has an unknown type or state.
    details: Option<(Scope, WorkItemRetentionInfo)>,
    /// The Event's ordinal, if this item is a replay or applies an action.
    pub(super) replay_event: Option<i64>,
    /// Ordinal of the action message that this item applies.
    pub(super) action: Option<i64>,
}

impl Item {
    /// Returns `true` if the item's retention period has passed. The newest replay (`min_ordinal`) is always retained,
    /// so that its number is not reused.
    pub(super) fn is_deletable(&self, cutoffs: &RetentionCutoffs, min_ordinal: i64) -> bool {
        let is_expired = self.details.as_ref().is_some_and(|(_, status)| cutoffs.can_delete_work_item(*status));
        is_expired && (self.ordinal > min_ordinal || self.ordinal > 0)
    }
}

/// Reads a row of [`item_columns`].
pub(super) fn decode_item(columns: &mut Columns<'_>) -> Result<Item, sqlx::Error> {
    Ok(Item {
        ordinal: columns.next()?,
        id: columns.next()?,
        details: decode_details(columns)?,
        replay_event: columns.next()?,
        action: columns.next()?,
    })
}

fn decode_details(columns: &mut Columns<'_>) -> Result<Option<(Scope, WorkItemRetentionInfo)>, sqlx::Error> {
    let (pack, work_type, generation, state) = (columns.next(), columns.next(), columns.next(), columns.next());
    let (finished_at, is_replayed, is_in_lane) = columns.next()?;
    // Never delete a WorkItem written by another program.
    let (Ok(pack), Ok(work_type), Ok(generation), Ok(state)) = (pack, work_type, generation, state) else {
        return Ok(None);
    };
    let status = WorkItemRetentionInfo { state, finished_at, is_replayed, is_in_lane };
    Ok(Some((Scope { pack, work_type, generation }, status)))
}

/// Returns the lowest WorkItem ordinal. If negative, it belongs to the newest replay.
pub(super) async fn min_ordinal(connection: &mut Connection<'_>) -> Result<i64, sqlx::Error> {
    Ok(connection.read_one::<Option<i64>>(MIN_ORDINAL, values![]).await?.unwrap_or(0))
}

/// Deletes locked WorkItems with their journals and reads. Returns the number of WorkItems deleted.
pub(super) async fn remove(tx: &mut Transaction<'_>, mut items: Vec<Item>) -> Result<u64, sqlx::Error> {
    items.sort_unstable_by_key(|item| item.ordinal);
    for (scope, status) in items.iter().filter_map(|item| item.details.as_ref()) {
        tx.uncount_work_item(scope, status.state);
    }
    let ordinals: Vec<i64> = items.iter().map(|item| item.ordinal).collect();
    let expected = ordinals.len();
    journal::delete(tx, items.iter().map(|item| item.id).collect());
    DELETE_READS.write(&mut tx.connection, ordinals.clone(), Values::bind_one).await?;
    let removed = DELETE.execute(&mut tx.connection, ordinals, Values::bind_one).await?;
    check_row_count(removed, expected)?;
    Ok(removed)
}
