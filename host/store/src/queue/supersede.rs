//! Marks waiting items as done and ignored when a later item replaces them. `handoff` and `projection` choose the
//! items.
//!
//! On some routes only the latest event of a source matters, so an earlier one that is still blocked in the source's
//! ordering lane need not be executed. Its row records which item has *superseded* it.
//!
//! Invariant: only coalescing items and queued projection items are ever superseded.

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{Conclusion, WorkState};
use forebay_sql::query;

use crate::commit::transaction::milestone::Milestone;
use crate::commit::transaction::{Scope, Transaction};

/// The last condition enforces the invariant. A route can drop events in two ways. If it `coalesces`, `handoff`
/// supersedes the waiting items when the running one finishes. If it has a `projection_key`, `projection` supersedes
/// the queued item when a later one arrives. An item with a `projection_active_key` is the one that runs, and is never
/// replaced.
pub(crate) const SUPERSEDE: &str = "
    UPDATE work_item {index:PRIMARY}
    SET state = {done}, conclusion = {conclusion_ignored}, blockers = 0, finished_at = :at, note = :note,
        superseded_by = :superseded_by
    FROM {batch} WHERE ordinal = :ordinal AND state = {blocked}
        AND (coalesces IS NOT NULL OR projection_key IS NOT NULL AND projection_active_key IS NULL)";

/// A blocked item in a locked lane, and the item that replaces it.
pub(crate) struct SupersededItem {
    pub(crate) ordinal: i64,
    pub(crate) id: WorkItemId,
    pub(crate) scope: Scope,
    pub(crate) superseded_by: WorkItemId,
    pub(crate) at: Timestamp,
}

/// Marks the items as superseded.
pub(crate) fn apply(tx: &mut Transaction<'_>, items: Vec<SupersededItem>) {
    for item in &items {
        tx.count_concluded(&item.scope, Some(WorkState::Blocked), WorkState::Done, Conclusion::Ignored);
        // After the commit, this wakes any request that waits for the run's response or end.
        tx.milestones.push((item.id, Milestone::Ended));
    }
    tx.connection.buffer_exact(items.into_iter().map(|SupersededItem { ordinal, superseded_by, at, .. }| {
        query!(SUPERSEDE, ordinal, at, superseded_by, note = format!("superseded by {superseded_by}"))
    }));
}
