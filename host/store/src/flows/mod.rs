//! Storage for durable flows: journals, source state, timers and schedule cursors.
//!
//! A run's [`FlowChanges`] are written by the transaction that finishes or suspends its WorkItem, so the lease fences
//! them too. A run without changes causes no statement here.

pub(crate) mod columns;
pub(crate) mod journal;
pub(crate) mod resume;
mod schedules;
pub(crate) mod state;
pub(crate) mod summary;
pub(crate) mod timers;

use std::collections::{BTreeMap, HashMap, HashSet};

use forebay_core::model::flow::{FlowChanges, SourceId, SourceState};
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::journal::{Journal, StepOutcome};
use forebay_core::model::time::Timestamp;

use self::journal::JournalReads;
pub use self::schedules::{RecordedTick, ScheduleId, ScheduleStatus};
use crate::engine::dialect::Lock;
use crate::engine::row::FromColumns;
use crate::engine::statement::{ReadBatch, Statement};
use crate::engine::values::Values;
use crate::transaction::Transaction;
use crate::{Store, StoreError};

/// Selects what [`Store::load_flows`] reads.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FlowQuery {
    /// WorkItems whose journals to load.
    pub journals: Vec<WorkItemId>,
    /// Steps whose outcomes to load, by WorkItem and number.
    pub outcomes: Vec<(WorkItemId, u32)>,
    /// Distinct sources whose state to load.
    pub sources: Vec<SourceId>,
    /// Actions of timers that have fired.
    pub timers: Vec<MessageId>,
}

/// Result of [`Store::load_flows`].
#[derive(Debug, Default)]
pub struct LoadedFlows {
    /// The journals that exist.
    pub journals: HashMap<WorkItemId, Journal>,
    /// The outcomes that have been recorded and their times, by the message of the step.
    pub outcomes: HashMap<MessageId, (StepOutcome, Timestamp)>,
    /// The states that exist and have not expired.
    pub states: HashMap<SourceId, SourceState>,
    /// The timers that were neither replaced nor cancelled.
    pub current_timers: HashSet<MessageId>,
}

impl Store {
    /// Loads journals, state and timers in one round trip, or none if the query is empty.
    pub async fn load_flows(&self, query: FlowQuery, now: Timestamp) -> Result<LoadedFlows, StoreError> {
        if query == FlowQuery::default() {
            return Ok(LoadedFlows::default());
        }
        let mut reader = self.reader().await?;
        let mut connection = reader.connection();
        let mut reads = ReadBatch::new(connection.engine());
        let journals = JournalReads::push(&mut reads, query.journals);
        let outcomes =
            reads.push(&journal::OUTCOMES, query.outcomes, |values, (id, number)| _ = values.push(id).push(number));
        let states = reads.push(&state::SELECT, query.sources, state::bind_source);
        let timers = reads.push(&timers::CURRENT, query.timers, Values::bind_one);
        let results = reads.fetch(&mut connection).await?;
        let mut states: Vec<(SourceId, SourceState)> = results.decode(states, FromColumns::read)?;
        states.retain(|(_, state)| state.expire_at.is_none_or(|expire_at| now < expire_at));
        let outcomes = results
            .decode(outcomes, |columns| Ok(Some(MessageId::read(columns)?).zip(journal::decode_outcome(columns)?)))?;
        Ok(LoadedFlows {
            journals: journals.decode(&results)?,
            outcomes: outcomes.into_iter().flatten().collect(),
            states: states.into_iter().collect(),
            current_timers: results.decode(timers, MessageId::read)?.into_iter().collect(),
        })
    }
}

/// The changes of one run whose lease has been verified.
pub(crate) struct RunChanges {
    pub(crate) work_item: WorkItemId,
    pub(crate) changes: Box<FlowChanges>,
    pub(crate) now: Timestamp,
}

/// Writes the changes of several runs. If two affect the same state or timer, the later one wins.
pub(crate) async fn write(tx: &mut Transaction<'_>, runs: Vec<RunChanges>) -> Result<(), sqlx::Error> {
    let Some(now) = runs.last().map(|run| run.now) else { return Ok(()) };
    let (mut inputs, mut journals) = (Vec::new(), Vec::new());
    let (mut states, mut timers) = (BTreeMap::new(), BTreeMap::new());
    for RunChanges { work_item, changes, .. } in runs {
        inputs.extend(changes.input.map(|input| (work_item, input)));
        journals.extend(changes.journal.map(|update| (work_item, update)));
        states.extend(changes.state);
        timers.extend(changes.timers);
    }
    timers::write(tx, timers, now).await?;
    journal::write(tx, inputs, journals).await?;
    state::write(tx, states).await
}

static TRY_LOCK_MESSAGES: Statement = Statement::lock(
    "(id)",
    "SELECT message.id FROM requested {join} message {index:message_id} ON message.id = requested.id",
    Lock::SkipLocked,
);

/// Makes the transaction cancel these messages, unless it is too late.
///
/// A message that another transaction has locked is left alone. That transaction may be handing it off or recording its
/// outcome, and may be about to wait for a lane or WorkItem that this one holds.
async fn cancel_messages(tx: &mut Transaction<'_>, ids: Vec<MessageId>, now: Timestamp) -> Result<(), sqlx::Error> {
    let locked = TRY_LOCK_MESSAGES.fetch(&mut tx.connection, ids, Values::bind_one, MessageId::read).await?;
    tx.obsolete_messages.extend(locked.into_iter().map(|id| (id, now)));
    Ok(())
}
