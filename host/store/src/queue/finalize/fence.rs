//! Keeps the work of an account that is gone from changing state and timers.
//!
//! Such a run may hold that account's data, which must not reach the next one or outlast its erasure.

use std::collections::HashMap;

use forebay_core::model::connection::AccountError;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::ids::WorkItemId;
use forebay_sql::{ReadBatch, SqlError};

use super::LockedItem;
use crate::catalog::connections::SharedEntries;
use crate::commit::transaction::Transaction;
use crate::flows::records::LockedRecords;
use crate::queue::contention::Attempt;
use crate::queue::finish::{Disposition, Finish};

/// Changes the results of the runs that may not continue. Adds to `states` what the sources whose state changes have in
/// the other scopes that their runs see. For a tenant without connections, this executes no statement.
pub(super) async fn apply(
    tx: &mut Transaction<'_>,
    attempts: &mut [Attempt<Finish>],
    rows: &HashMap<WorkItemId, LockedItem>,
    states: &mut LockedRecords,
) -> Result<(), SqlError> {
    let mut fenced = Vec::new();
    let mut other_states = Vec::new();
    for (id, disposition) in attempts.iter_mut().flat_map(|attempt| dispositions(&mut attempt.request)) {
        let Some(row) = rows.get(&id) else { continue };
        if let Some((source, _)) = disposition.changes().and_then(|changes| changes.state.as_ref()) {
            other_states.extend(source.clone().in_scopes(&row.visible_scopes()).filter(|id| id != source));
        }
        let is_dead = matches!(disposition, Disposition::Dead { .. });
        if is_dead || disposition.changes().is_some_and(FlowChanges::changes_source) {
            fenced.push((row, disposition));
        }
    }
    let mut reads = ReadBatch::default();
    let owners = fenced.iter().filter_map(|(row, _)| Some((&row.tenant, &row.accounts.owner.as_ref()?.connection)));
    let entries = SharedEntries::lock(&mut reads, owners);
    let other_states = LockedRecords::lock(&mut reads, other_states.iter());
    let results = reads.fetch(&mut tx.connection).await?;
    let entries = SharedEntries::receive(&results, entries)?;
    states.extend(LockedRecords::receive(&results, other_states)?);

    for (row, disposition) in fenced {
        let mut apps = disposition.changes().map_or_else(Vec::new, |changes| changes.pack_apps.clone());
        if let Some((source, _)) = disposition.changes().and_then(|changes| changes.state.as_ref()) {
            apps.extend(
                states.target(source.clone(), &row.visible_scopes()).scope.connection().map(|id| id.app.clone()),
            );
        }
        if row.accounts.owner.as_ref().is_none_or(|owner| entries.may_continue(&row.tenant, owner))
            && !row.accounts.has_outlived_default(&row.current_accounts, &apps)
        {
            continue;
        }
        match disposition {
            Disposition::Done { changes: Some(changes), .. } => {
                *disposition = refuse(changes, &AccountError::Changed.to_string());
            }
            // A failed run can block the later runs of its source until an operator replays it. No replay of this one
            // could succeed, so it must not hold up the new account's events.
            Disposition::Dead { leaves_lane, .. } => *leaves_lane = true,
            _ => {}
        }
    }
    Ok(())
}

/// Returns the results of the head of `finish` and of its followers.
pub(super) fn dispositions(finish: &mut Finish) -> impl Iterator<Item = (WorkItemId, &mut Disposition)> {
    let followers = finish.followers.iter_mut().map(|(id, disposition)| (*id, disposition));
    std::iter::once((finish.work_item_id, &mut finish.disposition)).chain(followers)
}

/// Returns a failure that keeps only the diagnostics of `changes`.
pub(super) fn refuse(changes: &mut FlowChanges, message: &str) -> Disposition {
    let FlowChanges { input, began_at, log, tags, progress, emitted, usage, .. } = std::mem::take(changes);
    let changes =
        FlowChanges { input, began_at, log, tags, progress, emitted, usage, ..FlowChanges::default() }.boxed();
    Disposition::Dead { failure: Failure::new(FailureClass::AccountChanged, message), leaves_lane: true, changes }
}
