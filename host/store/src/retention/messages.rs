//! Deletes expired messages with their payloads, their attempt logs and, for actions, the WorkItems that applied them.
//!
//! A shard's feed consists of its message rows, so `shard_trim` records the highest deleted sequence number. An index
//! behind that watermark may have missed a terminal state and must be rebuilt.

use std::collections::{BTreeMap, HashMap, HashSet};

use forebay_api::DeletedRows;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::message::MessageState;
use forebay_core::model::retention::{MessageRetentionInfo, RetentionCutoffs};

use super::items::{self, Item, decode_item, item_columns};
use super::{ReadMode, sorted_unique};
use crate::body::BodyTable;
use crate::body::PART_BYTES;
use crate::engine::connection::Connection;
use crate::engine::dialect::Lock;
use crate::engine::query;
use crate::engine::row::Columns;
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};
use crate::flows::timers;
use crate::messages::sequencer::TRIM;
use crate::transaction::{Transaction, check_row_count};

/// Maximum length of the replay chain that is followed. Actions with longer chains are retained.
const REPLAYS_MAX: usize = 64;

const MESSAGES: &str = "SELECT message.ordinal, message.shard, message.seq, message.state, message.finished_at, \
     message.failed_attempts, message.bytes, CASE WHEN message.action IS NOT NULL THEN message.id END \
     FROM requested {join} message {index:PRIMARY} ON message.ordinal = requested.ordinal";
static SELECT_MESSAGES: Statement = Statement::select("(ordinal)", MESSAGES);
static LOCK_MESSAGES: Statement = Statement::lock("(ordinal)", MESSAGES, Lock::Update);

const ACTION_ITEMS: &str = concat!(
    "SELECT ",
    item_columns!(),
    " FROM requested {join} work_item ON work_item.handoff_action = requested.ordinal"
);
pub(crate) static SELECT_ACTION_ITEMS: Statement = Statement::select("(ordinal)", ACTION_ITEMS);
static LOCK_ACTION_ITEMS: Statement = Statement::lock("(ordinal)", ACTION_ITEMS, Lock::Update);

const CHILDREN: &str =
    concat!("SELECT ", item_columns!(), " FROM requested {join} work_item ON work_item.replay_of = requested.id");
static SELECT_CHILDREN: Statement = Statement::select("(id)", CHILDREN);
static LOCK_CHILDREN: Statement = Statement::lock("(id)", CHILDREN, Lock::Update);

const NEWEST: &str = "SELECT max(ordinal) FROM message";

static DELETE: Statement = Statement::delete("message", "ordinal");
static DELETE_PAYLOADS: Statement = Statement::delete("message_payload", "ordinal");
static DELETE_KEYS: Statement = Statement::delete("message_key", "ordinal");
static DELETE_ATTEMPTS: Statement = Statement::delete("message_attempt", "ordinal");

/// Ordinals of deletion candidates.
#[derive(Debug, Clone, Default)]
pub(super) struct CandidateKeys {
    /// Published, cancelled, expired or dead messages.
    messages: Vec<i64>,
    /// Actions that were handed off.
    actions: Vec<i64>,
}

impl CandidateKeys {
    pub(super) fn len(&self) -> usize {
        self.messages.len() + self.actions.len()
    }
}

/// A message and the WorkItems that applied it, which are deleted together.
struct Candidate {
    ordinal: i64,
    shard: i64,
    seq: i64,
    status: MessageRetentionInfo,
    failed_attempts: u32,
    /// The id, if the message is an action.
    action: Option<MessageId>,
    /// Size of the body and headers.
    bytes: u64,
    items: Vec<Item>,
}

impl Candidate {
    fn is_handed_off(&self) -> bool {
        self.status.state == MessageState::HandedOff && self.action.is_some()
    }
}

/// Returns the messages that appear deletable, or `None` if there are none.
pub(super) async fn find_candidates(
    connection: &mut Connection<'_>,
    ordinals: Vec<i64>,
    cutoffs: &RetentionCutoffs,
) -> Result<Option<CandidateKeys>, sqlx::Error> {
    let mut candidates = load_expired(connection, ordinals, cutoffs, ReadMode::Snapshot).await?;
    let actions =
        candidates.iter().filter(|candidate| candidate.is_handed_off()).map(|candidate| candidate.ordinal).collect();
    let mut chains = ReplayChains::load(connection, actions, ReadMode::Snapshot).await?;
    let min_ordinal = items::min_ordinal(connection).await?;
    candidates.retain_mut(|candidate| chains.attach(candidate, cutoffs, min_ordinal));
    let mut keys = CandidateKeys::default();
    for candidate in &candidates {
        if candidate.is_handed_off() {
            keys.actions.push(candidate.ordinal)
        } else {
            keys.messages.push(candidate.ordinal)
        }
    }
    Ok((keys.len() > 0).then_some(keys))
}

/// Locks the candidates and deletes those that are still eligible. WorkItems precede messages in the lock order.
pub(super) async fn remove(
    tx: &mut Transaction<'_>,
    keys: CandidateKeys,
    cutoffs: &RetentionCutoffs,
) -> Result<DeletedRows, sqlx::Error> {
    let min_ordinal = items::min_ordinal(&mut tx.connection).await?;
    let mut chains = ReplayChains::load(&mut tx.connection, keys.actions.clone(), ReadMode::Lock).await?;
    let ordinals = keys.messages.into_iter().chain(keys.actions).collect();
    let mut candidates = load_expired(&mut tx.connection, ordinals, cutoffs, ReadMode::Lock).await?;
    candidates.retain_mut(|message| chains.attach(message, cutoffs, min_ordinal));
    delete(tx, candidates).await
}

/// Deletes those messages that are terminal, whatever their age and the state of the WorkItems that apply them.
pub(super) async fn erase(tx: &mut Transaction<'_>, ordinals: Vec<i64>) -> Result<DeletedRows, sqlx::Error> {
    let mut chains = ReplayChains::load(&mut tx.connection, ordinals.clone(), ReadMode::Lock).await?;
    let mut messages = LOCK_MESSAGES.fetch(&mut tx.connection, ordinals, Values::bind_one, decode_message).await?;
    messages.retain(|message| message.status.state.is_terminal());
    messages.iter_mut().for_each(|message| message.items = chains.items.remove(&message.ordinal).unwrap_or_default());
    delete(tx, messages).await
}

async fn delete(tx: &mut Transaction<'_>, candidates: Vec<Candidate>) -> Result<DeletedRows, sqlx::Error> {
    let mut watermarks: BTreeMap<i64, i64> = BTreeMap::new();
    for message in &candidates {
        tx.uncount_message(message.status.state);
        let seq = watermarks.entry(message.shard).or_default();
        *seq = message.seq.max(*seq);
    }
    let ordinals: Vec<i64> = candidates.iter().map(|message| message.ordinal).collect();
    let with_failures = candidates.iter().filter(|message| message.failed_attempts > 0);
    let with_failures: Vec<i64> = with_failures.map(|message| message.ordinal).collect();
    let actions = candidates.iter().filter_map(|message| message.action);
    tx.connection.buffer(actions.map(|message_id| query!(timers::DELETE_BY_MESSAGE, message_id)));
    let large = candidates.iter().filter(|message| message.bytes > PART_BYTES as u64);
    let large = large.map(|message| (message.ordinal, message.bytes)).collect();
    BodyTable::Messages.delete(&mut tx.connection, large);
    let work_items = items::remove(tx, candidates.into_iter().flat_map(|message| message.items).collect()).await?;
    let expected = ordinals.len();
    DELETE_ATTEMPTS.write(&mut tx.connection, with_failures, Values::bind_one).await?;
    DELETE_KEYS.write(&mut tx.connection, ordinals.clone(), Values::bind_one).await?;
    DELETE_PAYLOADS.write(&mut tx.connection, ordinals.clone(), Values::bind_one).await?;
    let messages = DELETE.execute(&mut tx.connection, ordinals, Values::bind_one).await?;
    check_row_count(messages, expected)?;
    tx.connection.buffer(watermarks.into_iter().map(|(shard, seq)| query!(TRIM, shard, seq)));
    Ok(DeletedRows { events: 0, runs: work_items, messages })
}

/// Loads the messages whose retention period has passed, without considering their WorkItems.
async fn load_expired(
    connection: &mut Connection<'_>,
    ordinals: Vec<i64>,
    cutoffs: &RetentionCutoffs,
    mode: ReadMode,
) -> Result<Vec<Candidate>, sqlx::Error> {
    let newest = connection.read_one::<Option<i64>>(NEWEST, values![]).await?.unwrap_or(i64::MAX);
    let ordinals = sorted_unique(ordinals.into_iter().filter(|ordinal| *ordinal < newest));
    let messages = mode.pick(&SELECT_MESSAGES, &LOCK_MESSAGES);
    let mut candidates = messages.fetch(connection, ordinals, Values::bind_one, decode_message).await?;
    candidates.sort_unstable_by_key(|candidate| candidate.ordinal);
    candidates.retain(|candidate| cutoffs.can_delete_message(candidate.status));
    Ok(candidates)
}

fn decode_message(columns: &mut Columns<'_>) -> Result<Candidate, sqlx::Error> {
    let (ordinal, shard, seq) = columns.next()?;
    let status = MessageRetentionInfo { state: columns.next()?, finished_at: columns.next()? };
    Ok(Candidate {
        ordinal,
        shard,
        seq,
        status,
        failed_attempts: columns.next()?,
        bytes: columns.next()?,
        action: columns.next()?,
        items: Vec::new(),
    })
}

/// Each action's WorkItem and its replays, keyed by message ordinal.
#[derive(Default)]
struct ReplayChains {
    items: HashMap<i64, Vec<Item>>,
    /// Actions whose chain exceeds [`REPLAYS_MAX`].
    too_long: HashSet<i64>,
}

impl ReplayChains {
    async fn load(connection: &mut Connection<'_>, actions: Vec<i64>, mode: ReadMode) -> Result<Self, sqlx::Error> {
        let mut chains = Self::default();
        if actions.is_empty() {
            return Ok(chains);
        }
        let statement = mode.pick(&SELECT_ACTION_ITEMS, &LOCK_ACTION_ITEMS);
        let mut batch = statement.fetch(connection, sorted_unique(actions), Values::bind_one, decode_item).await?;
        for _ in 0..REPLAYS_MAX {
            if batch.is_empty() {
                return Ok(chains);
            }
            let mut parents: Vec<WorkItemId> = batch.iter().map(|item| item.id).collect();
            parents.sort_unstable();
            chains.add(batch);
            let children = mode.pick(&SELECT_CHILDREN, &LOCK_CHILDREN);
            batch = children.fetch(connection, parents, Values::bind_one, decode_item).await?;
        }
        chains.too_long = batch.iter().filter_map(|item| item.action).collect();
        Ok(chains)
    }

    fn add(&mut self, batch: Vec<Item>) {
        for item in batch {
            if let Some(action) = item.action {
                self.items.entry(action).or_default().push(item);
            }
        }
    }

    /// Moves an action's WorkItems into `candidate`. Returns `false` if the chain is missing, incomplete or not yet
    /// deletable.
    fn attach(&mut self, candidate: &mut Candidate, cutoffs: &RetentionCutoffs, min_ordinal: i64) -> bool {
        if !candidate.is_handed_off() {
            return true;
        }
        candidate.items = self.items.remove(&candidate.ordinal).unwrap_or_default();
        let is_complete = !candidate.items.is_empty() && !self.too_long.contains(&candidate.ordinal);
        is_complete && candidate.items.iter().all(|item| item.is_deletable(cutoffs, min_ordinal))
    }
}
