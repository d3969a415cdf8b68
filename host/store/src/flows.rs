//! Storage for durable flows: journals, records, timers and schedule cursors.
//!
//! The executor loads what a flow needs with `load_flows`, and `queue::finalize` stores its changes with
//! [`write`](fn@write).
//!
//! A run's [`FlowChanges`] are written by the transaction that finishes or suspends its WorkItem, so the lease fences
//! them too. A run without changes causes no statement here.
//!
//! `runs` carries out what runs do to each other, such as `signals`, children and cancellation.

pub(crate) mod cancelled_chains;
pub(crate) mod direct;
pub(crate) mod disposal;
pub(crate) mod inheritance;
pub(crate) mod journal;
pub(crate) mod logs;
pub(crate) mod passed_runs;
pub(crate) mod records;
mod redraws;
mod request_parts;
pub(crate) mod resume;
pub(crate) mod run_feed;
pub(crate) mod runs;
pub(crate) mod schedules;
pub(crate) mod signals;
pub(crate) mod summary;
pub(crate) mod timers;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use bytes::Bytes;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::connection::StorageScope;
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::journal::JournalHead;
use forebay_core::model::record::RecordId;
use forebay_core::model::time::Timestamp;
use forebay_sql::{ReadBatch, SqlError, query};

use self::journal::{Admissions, FinishedStep, HeadReads};
use self::records::LockedRecords;
use self::records::state::{LoadedStates, StateChanges};
pub use self::schedules::{CursorId, RecordedTick, ScheduleId, ScheduleStatus};
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::handles::Journals;

/// Selects what [`Journals::load_flows`](crate::handles::Journals::load_flows) reads.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FlowQuery {
    /// WorkItems whose journals' heads to load.
    pub journals: Vec<WorkItemId>,
    /// The states to load.
    pub states: Vec<StateQuery>,
    /// Actions of timers that have fired. A timer may have been replaced or cancelled since, and its run must then do
    /// nothing.
    pub timers: Vec<MessageId>,
}

/// Asks for the state that a run sees.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateQuery {
    /// The run.
    pub run: WorkItemId,
    /// Its source.
    pub source: RecordId,
    /// Its stamp, which the store completes.
    pub accounts: AccountStamp,
}

/// Result of [`Journals::load_flows`](crate::handles::Journals::load_flows).
#[derive(Debug, Default)]
pub struct LoadedFlows {
    /// The heads of the journals that exist.
    pub journals: HashMap<WorkItemId, JournalHead>,
    /// The states that exist and have not expired.
    pub states: HashMap<WorkItemId, Bytes>,
    /// The timers that were neither replaced nor cancelled.
    pub current_timers: HashSet<MessageId>,
}

impl Journals<'_> {
    /// Loads journals, state and timers in one round trip, or none if the query is empty.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or a [write error](StoreError#writes) while copying a journal that a replay
    /// inherits.
    pub async fn load_flows(self, mut query: FlowQuery, now: Timestamp) -> Result<LoadedFlows, StoreError> {
        if query == FlowQuery::default() {
            return Ok(LoadedFlows::default());
        }
        let mut reads = ReadBatch::default();
        let journals = HeadReads::push(&mut reads, query.journals.clone());
        let mut sources = BTreeSet::new();
        for StateQuery { source, accounts, .. } in &query.states {
            sources.extend(source.clone().in_scopes(&accounts.visible_scopes()));
        }
        let states = reads.add(sources.iter().map(LoadedStates::select));
        let timers = reads.add(query.timers.iter().map(|&message_id| query!(timers::CURRENT, message_id)));
        let results = reads.fetch(&mut self.store.read_connection().await?.connection()).await?;
        // An operator's replay of a run starts with a copy of that run's steps. A long journal is not copied when the
        // replay is created, but here, after which everything is read again.
        let incomplete = journals.incomplete(&results)?;
        if !incomplete.is_empty() {
            for id in incomplete {
                self.complete_inheritance(id).await?;
            }
            return Box::pin(self.load_flows(query, now)).await;
        }
        let loaded = LoadedStates::receive(&results, states)?;
        let mut states = HashMap::new();
        let mut has_missed_scopes = false;
        for StateQuery { run, source, accounts } in &mut query.states {
            if let Some(current) = loaded.accounts.get(&source.tenant) {
                *accounts = std::mem::take(accounts).completed(current);
            }
            let scopes = accounts.visible_scopes();
            has_missed_scopes |= source.clone().in_scopes(&scopes).any(|id| !sources.contains(&id));
            let state = loaded.latest(source, &scopes).filter(|state| !state.has_expired(now));
            states.extend(state.map(|state| (*run, state.document.clone())));
        }
        // The tenant has connected an app since a run began.
        if has_missed_scopes {
            return Box::pin(self.load_flows(query, now)).await;
        }
        Ok(LoadedFlows {
            journals: journals.decode(&results)?,
            states,
            current_timers: results.read(timers)?.into_iter().collect(),
        })
    }
}

/// The changes of one run whose lease has been verified.
pub(crate) struct RunChanges {
    pub(crate) work_item: WorkItemId,
    /// The scopes that the run sees, if it changes its state.
    pub(crate) scopes: Vec<StorageScope>,
    pub(crate) changes: Box<FlowChanges>,
    pub(crate) now: Timestamp,
}

/// Writes the changes of several runs, and the outcomes with which they continued. If two affect the same state or
/// timer, the later one wins. `locked` must include every state that they change.
///
/// `finished` has the responses that the runs have received in memory, and that no transaction has stored yet.
/// `admissions` has the new requests that will be sent at once, without being queued as messages.
pub(crate) async fn write(
    tx: &mut Transaction<'_>,
    runs: Vec<RunChanges>,
    finished: Vec<FinishedStep>,
    admissions: Admissions,
    locked: &LockedRecords,
) -> Result<(), SqlError> {
    let Some(now) = runs.last().map(|run| run.now).or(finished.last().map(|step| step.at)) else { return Ok(()) };
    let mut inputs = Vec::new();
    let mut journals = Vec::new();
    let mut states = StateChanges::default();
    let mut timers = BTreeMap::new();
    for RunChanges { work_item, scopes, changes, .. } in runs {
        if !changes.pack_apps.is_empty() {
            tx.effects.pack_apps.insert(work_item, changes.pack_apps);
        }
        inputs.extend(changes.input.map(|input| (work_item, input)));
        if let Some(mut update) = changes.journal {
            // What the steps do to other runs or to records is left to `runs`, which does it for the whole transaction.
            if !update.effects.is_empty() {
                tx.effects.steps.extend(update.effects.drain(..).map(|effect| (work_item, effect)));
                tx.effects.touch(now);
            }
            journals.push((work_item, update));
        }
        if let Some((source, state)) = changes.state {
            states.add(locked, source, state, &scopes);
        }
        for (key, message) in changes.timers {
            timers.insert(key, message.map(|message_id| timers::NewTimer { message_id, setter: work_item }));
        }
    }
    timers::write(tx, timers, now).await?;
    journal::write(tx, inputs, finished, journals, admissions);
    states.write(tx, locked);
    Ok(())
}

const TRY_LOCK_MESSAGE: &str = "
    SELECT id FROM {batch} {join} message {index:message_id} ON id = :id FOR UPDATE OF message SKIP LOCKED";

/// Makes the transaction cancel these messages, unless it is too late.
///
/// A message that another transaction has locked is left alone. That transaction may be handing it off or recording its
/// outcome, and may be about to wait for a lane or WorkItem that this one holds.
async fn cancel_messages(tx: &mut Transaction<'_>, ids: Vec<MessageId>, now: Timestamp) -> Result<(), SqlError> {
    let locked: Vec<MessageId> =
        tx.connection.query_all(ids.into_iter().map(|id| query!(TRY_LOCK_MESSAGE, id))).await?;
    tx.obsolete_messages.extend(locked.into_iter().map(|id| (id, now)));
    Ok(())
}
