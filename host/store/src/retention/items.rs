//! Retention eligibility and deletion of WorkItems.

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::TenantName;
use forebay_core::model::retention::{RetentionCutoffs, WorkItemRetentionInfo};
use forebay_core::model::storage::Usage;
use forebay_core::model::work_item::Conclusion;
use forebay_sql::{Connection, Row, SqlError, from_row, query};

use crate::flows::disposal;
use crate::transaction::{Scope, Transaction, check_row_count};

pub(super) const BY_ORDINAL: &str = "
    SELECT ordinal, id, pack, work_type, generation, state, finished_at, replayed_at, source_lane_id, route_lane_id,
        conclusion, replay_event, action, tenant, journal_bytes + input_bytes AS bytes
    FROM {batch} {join} work_item ON ordinal = :ordinal FOR UPDATE OF work_item";

/// Selects an Event's replays, and the WorkItems that apply its actions.
pub(super) const BY_EVENT: &str = "
    SELECT ordinal, id, pack, work_type, generation, state, finished_at, replayed_at, source_lane_id, route_lane_id,
        conclusion, replay_event, action, tenant, journal_bytes + input_bytes AS bytes
    FROM {batch} {join} work_item ON replay_event = :event FOR UPDATE OF work_item";

pub(super) const BY_ACTION: &str = "
    SELECT ordinal, id, pack, work_type, generation, state, finished_at, replayed_at, source_lane_id, route_lane_id,
        conclusion, replay_event, action, tenant, journal_bytes + input_bytes AS bytes
    FROM {batch} {join} work_item ON handoff_action = :message FOR UPDATE OF work_item";

pub(super) const BY_PARENT: &str = "
    SELECT ordinal, id, pack, work_type, generation, state, finished_at, replayed_at, source_lane_id, route_lane_id,
        conclusion, replay_event, action, tenant, journal_bytes + input_bytes AS bytes
    FROM {batch} {join} work_item ON replay_of = :parent FOR UPDATE OF work_item";

/// The WorkItem columns that retention needs.
pub(super) struct Item {
    pub(super) ordinal: i64,
    pub(super) id: WorkItemId,
    /// Counter scope and final state, or `None` if the row has an unknown type or state.
    details: Option<(Scope, WorkItemRetentionInfo)>,
    conclusion: Conclusion,
    /// The Event's ordinal, if this item is a replay or applies an action.
    pub(super) replay_event: Option<i64>,
    /// Ordinal of the action message that this item applies.
    pub(super) action: Option<i64>,
    tenant: TenantName,
    /// Size of its journal, input and reads.
    bytes: u64,
}

impl Item {
    /// Returns `true` if the item's retention period has passed. The newest replay (`min_ordinal`) is always retained,
    /// so that its number is not reused.
    pub(super) fn is_deletable(&self, cutoffs: &RetentionCutoffs, min_ordinal: i64) -> bool {
        let is_expired = self.details.as_ref().is_some_and(|(_, status)| cutoffs.can_delete_work_item(*status));
        is_expired && (self.ordinal > min_ordinal || self.ordinal > 0)
    }
}

from_row!(|row| Item { ordinal, id, details: decode_details(row)?, conclusion, replay_event, action, tenant, bytes });

fn decode_details(row: &Row) -> Result<Option<(Scope, WorkItemRetentionInfo)>, SqlError> {
    // Never delete a WorkItem written by another program.
    let (Ok(scope), Ok(state)) = (row.read(), row.get("state")) else { return Ok(None) };
    let is_set = |column| row.get::<Option<i64>>(column).map(|value| value.is_some());
    let status = WorkItemRetentionInfo {
        state,
        finished_at: row.get("finished_at")?,
        is_replayed: is_set("replayed_at")?,
        is_in_lane: is_set("source_lane_id")? || is_set("route_lane_id")?,
    };
    Ok(Some((scope, status)))
}

/// Returns the lowest WorkItem ordinal. If negative, it belongs to the newest replay.
pub(super) async fn min_ordinal(connection: &mut Connection<'_>) -> Result<i64, SqlError> {
    let lowest: Option<i64> = connection.query_one(query!("SELECT min(ordinal) FROM work_item")).await?;
    Ok(lowest.unwrap_or(0))
}

/// Deletes locked WorkItems with their journals and reads. Returns the number of WorkItems deleted.
pub(super) async fn remove(tx: &mut Transaction<'_>, mut items: Vec<Item>) -> Result<u64, SqlError> {
    items.sort_unstable_by_key(|item| item.ordinal);
    for item in &items {
        let Some((scope, status)) = &item.details else { continue };
        tx.uncount_work_item(scope, status.state, item.conclusion);
        tx.usage.add(&item.tenant, -Usage::row(item.bytes));
    }
    disposal::delete(tx, items.iter().map(|item| (item.id, item.bytes)).collect()).await?;
    let ordinals = || items.iter().map(|item| item.ordinal);
    let connection = &mut tx.connection;
    connection.buffer(ordinals().map(|ordinal| query!("DELETE FROM work_item_read WHERE ordinal IN {batch}", ordinal)));
    let deletes = ordinals().map(|ordinal| query!("DELETE FROM work_item WHERE ordinal IN {batch}", ordinal));
    let removed = connection.modify(deletes).await?;
    check_row_count(removed, items.len())?;
    Ok(removed)
}
