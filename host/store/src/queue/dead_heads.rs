//! Takes failed WorkItems out of the ordering lanes that they block, when an operator skips, dismisses or replays
//! them.
//!
//! Under the failed-head policy `block`, a head that has failed for good (is `dead`) keeps its place, and the runs
//! behind it wait.

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::lane::LaneIds;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{Conclusion, WorkState};
use forebay_sql::{SqlError, query, row_struct};

use super::promotion;
use crate::StoreError;
use crate::commit::transaction::{Scope, Transaction};
use crate::handles::Work;

const LOCK: &str = "
    SELECT ordinal, pack, work_type, generation, state, route_lane_id, source_lane_id, replayed_at
    FROM {batch} {join} work_item {index:work_item_id} ON id = :id FOR UPDATE OF work_item";

/// Records the operator's decision. The API then refuses to let a tenant replay the run.
const MARK_SKIPPED: &str = "UPDATE work_item SET is_skipped = 1 WHERE ordinal = :ordinal";

/// Leaves a row like that of a run that was cancelled by force, which keeps its last failure too.
const DISMISS: &str = "
    UPDATE work_item {index:PRIMARY}
    SET cancellation = {cancellation_completed}, state = {done}, conclusion = {conclusion_cancelled}
    FROM {batch} WHERE ordinal = :ordinal AND state = {dead}";

/// `projection_active_key` marks the one active item of a lane that keeps only a source's latest event. It is cleared,
/// so that the next item can get it.
const LEAVE_LANES: &str = "
    UPDATE work_item {index:PRIMARY} SET source_lane_id = NULL, route_lane_id = NULL, projection_active_key = NULL
    FROM {batch} WHERE ordinal = :ordinal AND state = {dead}";

row_struct! {
    struct LockedItem {
        ordinal: i64,
        scope: Scope,
        state: WorkState,
        lanes: LaneIds,
        replayed_at: Option<Timestamp>,
    }
}

impl Work<'_> {
    /// Unblocks the lanes of a dead head (failed-head policy `block`). Returns `false` if the item is not such a head.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn skip_dead(self, id: WorkItemId) -> Result<bool, StoreError> {
        self.store.write("skip_dead", move |tx| Box::pin(skip(tx, id))).await
    }

    /// Turns a dead item into a cancelled one, and unblocks its lanes. Returns `false` unless it is dead and has not
    /// been replayed. Its parent and the application have learned of its failure, and are told nothing more.
    ///
    /// # Errors
    ///
    /// As for [`Self::skip_dead`].
    pub async fn dismiss_dead(self, id: WorkItemId) -> Result<bool, StoreError> {
        self.store.write("dismiss_dead", move |tx| Box::pin(dismiss(tx, id))).await
    }
}

async fn dismiss(tx: &mut Transaction<'_>, id: WorkItemId) -> Result<bool, SqlError> {
    let row: Option<LockedItem> = tx.connection.query_optional(query!(LOCK, id)).await?;
    let Some(item) = row.filter(|row| row.state == WorkState::Dead && row.replayed_at.is_none()) else {
        return Ok(false);
    };
    if !item.lanes.is_empty() {
        leave_lanes(tx, vec![(item.ordinal, item.lanes)]).await?;
    }
    tx.count_concluded(&item.scope, Some(WorkState::Dead), WorkState::Done, Conclusion::Cancelled);
    tx.connection.buffer(query!(DISMISS, ordinal = item.ordinal));
    Ok(true)
}

async fn skip(tx: &mut Transaction<'_>, id: WorkItemId) -> Result<bool, SqlError> {
    let row: Option<LockedItem> = tx.connection.query_optional(query!(LOCK, id)).await?;
    // A dead item keeps its lane IDs only for as long as it blocks those lanes.
    let Some(head) = row.filter(|row| row.state == WorkState::Dead && !row.lanes.is_empty()) else { return Ok(false) };
    tx.connection.buffer(query!(MARK_SKIPPED, ordinal = head.ordinal));
    leave_lanes(tx, vec![(head.ordinal, head.lanes)]).await?;
    Ok(true)
}

/// Removes dead WorkItems, given by ordinal (their primary key), from their lanes. The next item of each lane becomes
/// its head, and is made ready unless another lane still blocks it.
pub(crate) async fn leave_lanes(tx: &mut Transaction<'_>, dead_heads: Vec<(i64, LaneIds)>) -> Result<(), SqlError> {
    vacate(tx, dead_heads.iter().map(|&(ordinal, _)| ordinal).collect());
    promotion::leave(tx, dead_heads).await
}

/// Like [`leave_lanes`], if the caller gives their lanes new heads.
pub(super) fn vacate(tx: &mut Transaction<'_>, ordinals: Vec<i64>) {
    tx.connection.buffer_exact(ordinals.into_iter().map(|ordinal| query!(LEAVE_LANES, ordinal)));
}
