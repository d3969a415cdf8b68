//! Decides whether a run that others of its source have passed may still change the state and timers.
//!
//! Later ticks of a schedule pass a run whose step is held. If one has changed the state, the run's own change
//! would undo that. Otherwise it must be kept, or the next tick would do the run's work again.
//!
//! Connect and disconnect flows pass the other runs of their connection's source, which are usually those of their
//! timers. Such a run may change the state or timers only if it could also have begun after them: its state
//! is still the stored one, and its timer has been neither replaced nor cancelled.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::pack::ConnectionFlows;
use forebay_core::model::record::RecordId;
use forebay_core::model::time::Timestamp;
use forebay_sql::{ReadBatch, SqlError, query};

use super::LockedItem;
use super::fence::{dispositions, refuse};
use crate::commit::transaction::Transaction;
use crate::flows::records::state::LoadedStates;
use crate::queue::finish::{Disposition, Finish};

/// Time after which an overtaken run is executed again.
const DELAY: Duration = Duration::from_millis(250);

const OVERTAKEN: &str = "a connect or disconnect flow has changed this run's state or timer since the run began, so \
    its own changes were discarded. Start it again if they are still needed";

/// A run's input is recorded when it first awaits a step. `document` is the state that it was shown, or NULL if none.
const RECORDED_STATE: &str = "SELECT document FROM flow_input WHERE work_item_id = :id";

/// Finds nothing if the timer that has started a run has since been replaced or cancelled.
const LOCK_OWN_TIMER: &str = "
    SELECT message_id FROM timer {index:timer_message}
    WHERE message_id = (
        SELECT message.id FROM work_item {join} message ON message.ordinal = work_item.action WHERE work_item.id = :id)
    FOR UPDATE OF timer";

/// Removes the change of the state from `finish` if ticks have passed its run, and the state is no longer the one that
/// it began with. The transaction must have locked that state.
pub(super) async fn check_tick(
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

/// Postpones or fails the runs of `finish` that would undo what a flow of their connection has changed.
pub(super) async fn check_connection(
    tx: &mut Transaction<'_>,
    finish: &mut Finish,
    rows: &HashMap<WorkItemId, LockedItem>,
) -> Result<(), SqlError> {
    let now = finish.now;
    let postponed = || Disposition::Postpone { run_after: now + DELAY };
    // A follower sees the state that an earlier item has set, and not the stored one, so each is checked only once.
    let mut checked = BTreeSet::new();
    for (id, disposition) in dispositions(finish) {
        let Some(row) = rows.get(&id) else { continue };
        let Disposition::Done { changes: Some(changes), .. } = disposition else { continue };
        if row.origin == RunOrigin::Connection || !changes_connection_source(row, changes) {
            continue;
        }
        // What a flow of the connection changes in this same transaction has not been written yet.
        let is_passing = |other: &LockedItem| {
            (other.origin, &other.tenant) == (RunOrigin::Connection, &row.tenant)
                && other.accounts.lane_scope() == row.accounts.lane_scope()
        };
        if rows.values().any(is_passing) {
            *disposition = postponed();
            continue;
        }
        let seen = SeenState::load(tx, id, changes).await?;
        let mut is_current = true;
        if row.timer_source.is_some() {
            let timer: Option<MessageId> = tx.connection.query_optional(query!(LOCK_OWN_TIMER, id)).await?;
            is_current = timer.is_some();
        }
        if let Some((state, _)) = &changes.state
            && checked.insert(state.clone())
        {
            is_current &= seen.is_current(tx, row, state, now).await?;
        }
        if !is_current {
            // A run that has awaited no step has committed nothing, so it can begin again with the new state.
            *disposition = if seen.is_recorded { refuse(changes, OVERTAKEN) } else { postponed() };
        }
    }
    Ok(())
}

/// Returns `true` if the run changes the state of a connection's source, or is a timer's run there that changes timers.
fn changes_connection_source(row: &LockedItem, changes: &FlowChanges) -> bool {
    let source = changes.state.as_ref().map(|(state, _)| &state.key).or(row.timer_source.as_ref());
    let mut apps = row.current_accounts.0.keys();
    changes.changes_source() && source.is_some_and(|source| apps.any(|app| *source == ConnectionFlows::source_key(app)))
}

/// The state that a run began with.
struct SeenState {
    state: Option<Bytes>,
    /// Whether the run has awaited a step, which records its input.
    is_recorded: bool,
}

impl SeenState {
    async fn load(tx: &mut Transaction<'_>, run: WorkItemId, changes: &FlowChanges) -> Result<Self, SqlError> {
        let recorded: Option<Option<Bytes>> = tx.connection.query_optional(query!(RECORDED_STATE, id = run)).await?;
        Ok(match recorded {
            Some(state) => Self { state, is_recorded: true },
            None => Self { state: changes.input.as_ref().and_then(|input| input.state.clone()), is_recorded: false },
        })
    }

    /// Returns `true` if this is still what the run of `row` would see as the state of `source`.
    async fn is_current(
        &self,
        tx: &mut Transaction<'_>,
        row: &LockedItem,
        source: &RecordId,
        now: Timestamp,
    ) -> Result<bool, SqlError> {
        let scopes = row.visible_scopes();
        let mut reads = ReadBatch::default();
        let handle = reads.add(source.clone().in_scopes(&scopes).map(|id| LoadedStates::select(&id)));
        let loaded = LoadedStates::receive(&reads.fetch(&mut tx.connection).await?, handle)?;
        let stored = loaded.latest(source, &scopes);
        // An expired state has not been changed, whether the run began before or after its expiry.
        Ok(self.state.as_ref() == stored.map(|stored| &stored.document)
            || (self.state.is_none() && stored.is_some_and(|stored| stored.has_expired(now))))
    }
}
