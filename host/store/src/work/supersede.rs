//! Marks waiting items as done and ignored when a later item replaces them. `handoff` and `projection` choose the
//! items.
//!
//! Invariant: only coalescing items and queued projection items are ever superseded.

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;

use crate::engine::codes::sql;
use crate::engine::statement::Statement;
use crate::transaction::{Scope, Transaction};

pub(crate) static SUPERSEDE: Statement = Statement::update(
    "work_item {index:PRIMARY}",
    sql!("state = {done}, blockers = 0, ignored = 1, finished_at = superseded.finished_at, note = superseded.note"),
    "superseded (ordinal, finished_at, note)",
    sql!(
        "work_item.ordinal = superseded.ordinal AND work_item.state = {blocked} \
         AND (work_item.coalesces IS NOT NULL OR work_item.projection_key IS NOT NULL \
         AND work_item.projection_active_key IS NULL)"
    ),
);

/// A blocked item in a locked lane, and the item that replaces it.
pub(crate) struct SupersededItem {
    pub(crate) ordinal: i64,
    pub(crate) scope: Scope,
    pub(crate) superseded_by: WorkItemId,
    pub(crate) at: Timestamp,
}

/// Marks the items as superseded.
pub(crate) async fn apply(tx: &mut Transaction<'_>, items: Vec<SupersededItem>) -> Result<(), sqlx::Error> {
    for item in &items {
        tx.count_work_items(&item.scope, Some(WorkState::Blocked), WorkState::Done, 1);
    }
    SUPERSEDE
        .write_exact(&mut tx.connection, items, |values, item| {
            values.push(item.ordinal).push(item.at).push(format!("superseded by {}", item.superseded_by));
        })
        .await
}
