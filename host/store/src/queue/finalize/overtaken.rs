//! Decides whether a run that later ticks of its schedule have passed may still change the state (HLD-5).
//!
//! Such a run has left its ordering lane. If a later tick has changed the state, the run's own change would undo that.
//! Otherwise it must be kept, or the next tick would do the run's work again.

use std::collections::HashMap;

use forebay_core::model::ids::WorkItemId;
use forebay_sql::SqlError;

use super::LockedItem;
use super::accounts::SeenState;
use crate::commit::transaction::Transaction;
use crate::queue::finish::Finish;

/// Removes the change of the state from `finish` if its run has been passed, and the state is no longer the one that it
/// began with. The transaction must have locked that state.
pub(super) async fn discard_outdated_state(
    tx: &mut Transaction<'_>,
    finish: &mut Finish,
    rows: &HashMap<WorkItemId, LockedItem>,
) -> Result<(), SqlError> {
    if let Some(row) = rows.get(&finish.work_item_id).filter(|row| row.is_overtaken)
        && let Some(changes) = finish.disposition.changes_mut()
        && let Some((state, _)) = &changes.state
    {
        let seen = SeenState::load(tx, row.id, changes).await?;
        if !seen.is_current(tx, row, state, finish.now).await? {
            changes.state = None;
        }
    }
    Ok(())
}
