//! Keeps runs from changing the state and timers of another account's source (APP-26). `finalize` calls this before it
//! applies a finish.
//!
//! A *source* is the object that an event is about. A tenant connects its *account* at a provider with a *grant*
//! (tokens or a key), and can later connect another. Each run records the accounts that it began under. A *connect
//! flow* runs for a new grant, and its result decides whether that grant is kept.
//!
//! A source has one state, and one timer of each name, whichever account has written them. A run of a replaced account
//! therefore fails instead of changing them. A run whose grant may yet be refused is postponed, and executed again.
//! A connect flow itself is exempt, because the decision waits for it. The state that it replaces is copied instead
//! (see `records::displaced`), and its timers are kept apart until the decision (see `records::staged_timers`).
//!
//! A run that began before the decision was shown the state, or not, on a guess about its account. If the guess was
//! wrong, it may not change that state.
//!
//! The flows that run on connecting and disconnecting have a source of their own, the *connection's source*. They do
//! not wait for its other runs, which are usually those of their timers. Such a run may therefore change the state or
//! timers only if it could also have begun after them: its state is still the stored one, and its timer has been
//! neither replaced nor cancelled.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::account::{ACCOUNT_CHANGED, Account, Standing};
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::pack::ConnectionFlows;
use forebay_core::model::record::RecordId;
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, query, row_struct};

use super::LockedItem;
use crate::commit::transaction::Transaction;
use crate::flows::records::{LoadedState, LockedRecords, select_state};
use crate::queue::finish::{Disposition, Finish};

/// A run is postponed by this fraction of its age. Most grants are decided within seconds, but that of a suspended
/// tenant stays undecided until the tenant is active again.
const DELAY_DIVISOR: u32 = 8;
const DELAY_MIN: Duration = Duration::from_millis(250);
const DELAY_MAX: Duration = Duration::from_secs(60);

const AWAITED_BY_CONNECT_FLOW: &str = "a run that a connect flow waits for cannot change the state or timers of its \
    source, because they may be another account's. Start it without waiting for it, or use records";

const BEGAN_WITH_WRONG_STATE: &str = "this run began before a connect flow had named its account, and did not see \
    that account's state of its source. Replay it, or start it again";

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

const SOURCE_KEY: &str = "SELECT source_key FROM event WHERE id = :id";

/// `parent_step` is set only if a step of the parent waits for this run. A run can continue in further executions, each
/// of which is a WorkItem, and `chain_id` names the first. Only the origin of that one tells a connect flow.
const CALLER: &str = "
    SELECT CASE WHEN own.parent_step IS NOT NULL THEN own.parent_id END AS awaited_by,
        (SELECT origin FROM work_item WHERE work_item.id = coalesce(own.chain_id, own.id)) AS chain_origin
    FROM work_item AS own WHERE own.id = :id";

row_struct! {
    /// A run in a line of callers.
    struct Caller {
        awaited_by: Option<WorkItemId>,
        /// The origin of its first execution.
        chain_origin: Option<RunOrigin>,
    }
}

/// Changes the results of those items of `finish` whose account has been replaced, whose grant is undecided, or
/// that have not seen their account's state. `states` must include every state that they change.
pub(super) async fn fence(
    tx: &mut Transaction<'_>,
    finish: &mut Finish,
    rows: &HashMap<WorkItemId, LockedItem>,
    states: &LockedRecords,
) -> Result<(), SqlError> {
    // Followers are the runs that were executed right after this item, and finish with it. A follower sees the state
    // that an earlier item has set, and not the stored one, so each source is checked only once.
    let mut checked = BTreeSet::new();
    let mut items = vec![(finish.work_item_id, &mut finish.disposition)];
    items.extend(finish.followers.iter_mut().map(|(id, disposition)| (*id, disposition)));
    for (id, disposition) in items {
        let Some(row) = rows.get(&id) else { continue };
        // A tenant has one account for each *app*, the operator's definition of a provider. A run is outdated if the
        // account has been replaced at the app that caused the run or, if none did, at any app that its pack uses. So
        // is a run that a disconnect flow has left behind, once the tenant connects again.
        let pack_apps = disposition.changes().map_or(&[][..], |changes| changes.pack_apps.as_slice());
        let is_outdated = row.current_accounts.is_outdated(&row.accounts, pack_apps);
        match disposition {
            Disposition::Done { changes: Some(changes), .. } if changes.changes_source() => {
                let connection = connection_of(row, changes);
                let is_provisional = row.current_accounts.standing(&row.accounts) == Standing::Provisional;
                if is_outdated {
                    *disposition = refuse(changes, ACCOUNT_CHANGED);
                } else if connection.is_some_and(Account::is_undecided)
                    || (is_provisional && has_source_key(tx, row).await?)
                {
                    // A grant is undecided. Either it is the run's own, and may be another account's, or its connect
                    // flow may change the same source. It is decided only after its connect flows have ended, so
                    // postponing one of them, or a run that it waits for, would deadlock.
                    match waiting_connect_flow(tx, id).await? {
                        Some(flow) if flow == id => {}
                        Some(_) => *disposition = refuse(changes, AWAITED_BY_CONNECT_FLOW),
                        None => {
                            let delay = (finish.now.since(row.run_after) / DELAY_DIVISOR).clamp(DELAY_MIN, DELAY_MAX);
                            *disposition = Disposition::Postpone { run_after: finish.now + delay };
                        }
                    }
                } else if connection.is_some() && row.origin != RunOrigin::Connection {
                    // What a flow of the connection changes in this same transaction has not been written yet.
                    if rows.values().any(|other| other.origin == RunOrigin::Connection && other.tenant == row.tenant) {
                        *disposition = Disposition::Postpone { run_after: finish.now + DELAY_MIN };
                        continue;
                    }
                    let source = changes.state.as_ref().map(|(source, _)| source.clone());
                    let unchecked = source.filter(|source| checked.insert(source.clone()));
                    if let Some(instead) = check_overtaken(tx, row, unchecked.as_ref(), changes, finish.now).await? {
                        *disposition = instead;
                    }
                } else if let Some((source, _)) = &changes.state
                    && let Some(writer) = states.writer_of(source, finish.now)
                    && row.accounts.has_later_grant(writer)
                    && checked.insert(source.clone())
                {
                    // The stored state was written under an earlier grant, so the run may see it only if both grants
                    // are for the same account. That may have been decided since the run loaded its state.
                    let is_shown = row.current_accounts.shows_state(writer, &row.accounts);
                    if let Some(instead) = check_seen_state(tx, id, changes, is_shown, finish.now).await? {
                        *disposition = instead;
                    }
                }
            }
            // A failed run can block the later runs of its source until an operator replays it. No replay of this one
            // could succeed, so it must not hold up the new account's events.
            Disposition::Dead { leaves_lane, .. } if is_outdated => *leaves_lane = true,
            _ => {}
        }
    }
    Ok(())
}

/// Returns what becomes of `run` if it began with a state although the stored one is now hidden from it, or without
/// one although that is now shown.
async fn check_seen_state(
    tx: &mut Transaction<'_>,
    run: WorkItemId,
    changes: &mut FlowChanges,
    is_shown: bool,
    now: Timestamp,
) -> Result<Option<Disposition>, SqlError> {
    let seen = SeenState::load(tx, run, changes).await?;
    Ok((seen.state.is_some() != is_shown).then(|| seen.reject(changes, BEGAN_WITH_WRONG_STATE, now)))
}

/// Returns what becomes of a run of a connection's source if its timer no longer stands, or if the stored `state` is no
/// longer what it began with.
async fn check_overtaken(
    tx: &mut Transaction<'_>,
    row: &LockedItem,
    state: Option<&RecordId>,
    changes: &mut FlowChanges,
    now: Timestamp,
) -> Result<Option<Disposition>, SqlError> {
    let seen = SeenState::load(tx, row.id, changes).await?;
    if row.timer_source.is_some() {
        let timer: Option<MessageId> = tx.connection.query_optional(query!(LOCK_OWN_TIMER, id = row.id)).await?;
        if timer.is_none() {
            return Ok(Some(seen.reject(changes, OVERTAKEN, now)));
        }
    }
    let Some(state) = state else { return Ok(None) };
    let is_unchanged = seen.is_current(tx, row, state, now).await?;
    Ok((!is_unchanged).then(|| seen.reject(changes, OVERTAKEN, now)))
}

/// Returns the tenant's account at an app, if the run belongs to that connection's source and either changes its state
/// or is a timer's run.
fn connection_of<'r>(row: &'r LockedItem, changes: &FlowChanges) -> Option<&'r Account> {
    let source = changes.state.as_ref().map(|(state, _)| &state.key).or(row.timer_source.as_ref())?;
    let found = row.current_accounts.0.iter().find(|(app, _)| *source == ConnectionFlows::source_key(app));
    found.map(|(_, account)| account)
}

/// The state that a run began with.
pub(super) struct SeenState {
    state: Option<Bytes>,
    /// Whether the run has awaited a step, which records its input.
    is_recorded: bool,
}

impl SeenState {
    pub(super) async fn load(
        tx: &mut Transaction<'_>,
        run: WorkItemId,
        changes: &FlowChanges,
    ) -> Result<Self, SqlError> {
        let recorded: Option<Option<Bytes>> = tx.connection.query_optional(query!(RECORDED_STATE, id = run)).await?;
        Ok(match recorded {
            Some(state) => Self { state, is_recorded: true },
            None => Self { state: changes.input.as_ref().and_then(|input| input.state.clone()), is_recorded: false },
        })
    }

    /// Returns `true` if this is still what the run of `row` would see as `state`.
    pub(super) async fn is_current(
        &self,
        tx: &mut Transaction<'_>,
        row: &LockedItem,
        state: &RecordId,
        now: Timestamp,
    ) -> Result<bool, SqlError> {
        let stored: Option<LoadedState> = tx.connection.query_optional(select_state(state)).await?;
        let has_expired = stored.as_ref().is_some_and(|stored| stored.has_expired(now));
        // An expired state has not been changed, whether the run began before or after its expiry.
        Ok(self.state == stored.and_then(|stored| stored.value_for(&row.accounts))
            || (has_expired && self.state.is_none()))
    }

    /// Returns what becomes of the run if this was the wrong state.
    fn reject(&self, changes: &mut FlowChanges, message: &str, now: Timestamp) -> Disposition {
        if self.is_recorded {
            // Its steps have been carried out with that input, so it cannot simply begin again.
            refuse(changes, message)
        } else {
            // It has committed nothing, so its next execution loads the state anew.
            Disposition::Postpone { run_after: now + DELAY_MIN }
        }
    }
}

/// Returns a failure that keeps only the diagnostics of `changes`.
fn refuse(changes: &mut FlowChanges, message: &str) -> Disposition {
    let FlowChanges { input, began_at, log, tags, progress, usage, .. } = std::mem::take(changes);
    let changes = FlowChanges { input, began_at, log, tags, progress, usage, ..FlowChanges::default() }.boxed();
    Disposition::Dead { failure: Failure::new(FailureClass::AccountChanged, message), leaves_lane: true, changes }
}

/// Without a source key, a run has no state, and shares its timers with no other Event.
async fn has_source_key(tx: &mut Transaction<'_>, row: &LockedItem) -> Result<bool, SqlError> {
    let key: Option<Option<String>> = tx.connection.query_optional(query!(SOURCE_KEY, id = row.event_id)).await?;
    Ok(key.flatten().is_some())
}

/// Returns the connect flow that `run` is, or that waits for it, directly or through other children.
async fn waiting_connect_flow(tx: &mut Transaction<'_>, run: WorkItemId) -> Result<Option<WorkItemId>, SqlError> {
    let mut next = Some(run);
    while let Some(id) = next {
        let caller: Option<Caller> = tx.connection.query_optional(query!(CALLER, id)).await?;
        let Some(caller) = caller else { break };
        if caller.chain_origin == Some(RunOrigin::Connection) {
            return Ok(Some(id));
        }
        next = caller.awaited_by;
    }
    Ok(None)
}
