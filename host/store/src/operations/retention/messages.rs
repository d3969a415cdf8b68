//! Deletes expired messages with their payloads and attempt logs. When an action is due, it is handed off to the queue
//! of runs as a WorkItem, which *applies* it. The two are deleted together, along with that WorkItem's replays.
//!
//! Retention calls [`find_candidates`] without locks, and then [`remove`] in a transaction. Erasures call [`erase`].
//!
//! A shard's owner keeps a local index by reading the shard's message rows in sequence order, so `shard_trim` records
//! the highest deleted sequence number. An index behind that watermark may have missed a terminal state and must be
//! rebuilt.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use forebay_api::DeletedRows;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::message::{MessageKind, MessageState};
use forebay_core::model::names::TenantName;
use forebay_core::model::retention::{MessageRetentionInfo, RetentionCutoffs};
use forebay_core::model::storage::Usage;
use forebay_sql::{Connection, Lock, SqlError, from_row, query};

use super::items::{self, Item};
use super::sorted_unique;
use crate::body::BodyTable;
use crate::body::PART_BYTES;
use crate::catalog::blobs::references;
use crate::commit::transaction::{Transaction, counter_stripes};
use crate::delivery::messages::attempts;
use crate::delivery::messages::sequencer::TRIM;
use crate::flows::timers;

/// Maximum length of the replay chain (a replay of a replay, and so on) that is followed. Actions with longer chains
/// are retained.
const REPLAYS_MAX: usize = 64;

const MESSAGES: &str = "
    SELECT ordinal, shard, seq, state, finished_at, tenant, logged_attempts, bytes, {message_kind} AS kind,
        CASE WHEN action IS NOT NULL THEN id END AS action_id
    FROM {batch} {join} message {index:PRIMARY} ON ordinal = :ordinal FOR UPDATE OF message";

/// A candidate for deletion.
#[derive(Debug, Clone, Copy)]
pub(super) struct CandidateKey {
    ordinal: i64,
    /// Whether it is an action that has WorkItems.
    is_handed_off: bool,
}

/// A message and the WorkItems that applied it, which are deleted together.
struct Candidate {
    ordinal: i64,
    shard: i64,
    seq: i64,
    kind: MessageKind,
    status: MessageRetentionInfo,
    tenant: TenantName,
    logged_attempts: u32,
    /// The id, if the message is an action.
    action_id: Option<MessageId>,
    /// Size of the body and headers.
    bytes: u64,
    items: Vec<Item>,
}

from_row!(|row| Candidate {
    ordinal,
    shard,
    seq,
    kind,
    status: MessageRetentionInfo { state: row.get("state")?, finished_at: row.get("finished_at")? },
    tenant,
    logged_attempts,
    action_id,
    bytes,
    items: Vec::new(),
});

impl Candidate {
    fn is_handed_off(&self) -> bool {
        self.status.state == MessageState::HandedOff && self.action_id.is_some()
    }
}

/// Returns the messages that appear deletable, each with the size of its data.
pub(super) async fn find_candidates(
    connection: &mut Connection<'_>,
    ordinals: Vec<i64>,
    cutoffs: &RetentionCutoffs,
) -> Result<Vec<(CandidateKey, u64)>, SqlError> {
    let mut candidates = load_expired(connection, ordinals, cutoffs, Lock::None).await?;
    let actions =
        candidates.iter().filter(|candidate| candidate.is_handed_off()).map(|candidate| candidate.ordinal).collect();
    let mut chains = ReplayChains::load(connection, actions, Lock::None).await?;
    chains.find_needed(connection, cutoffs).await?;
    candidates.retain_mut(|candidate| chains.attach(candidate, cutoffs));
    let mut keys = Vec::new();
    for candidate in candidates {
        let key = CandidateKey { ordinal: candidate.ordinal, is_handed_off: candidate.is_handed_off() };
        keys.push((key, candidate.bytes + items::weight(&candidate.items)));
    }
    Ok(keys)
}

/// Locks the candidates and deletes those that are still eligible. WorkItems precede messages in the lock order.
pub(super) async fn remove(
    tx: &mut Transaction<'_>,
    keys: Vec<CandidateKey>,
    cutoffs: &RetentionCutoffs,
) -> Result<DeletedRows, SqlError> {
    let actions = keys.iter().filter(|key| key.is_handed_off).map(|key| key.ordinal).collect();
    let mut chains = ReplayChains::load(&mut tx.connection, actions, Lock::Update).await?;
    chains.find_needed(&mut tx.connection, cutoffs).await?;
    let ordinals = keys.iter().map(|key| key.ordinal).collect();
    let mut candidates = load_expired(&mut tx.connection, ordinals, cutoffs, Lock::Update).await?;
    candidates.retain_mut(|message| chains.attach(message, cutoffs));
    delete(tx, candidates).await
}

/// Deletes those messages that are terminal, whatever their age and the state of the WorkItems that apply them.
pub(super) async fn erase(tx: &mut Transaction<'_>, ordinals: Vec<i64>) -> Result<DeletedRows, SqlError> {
    let mut chains = ReplayChains::load(&mut tx.connection, ordinals.clone(), Lock::Update).await?;
    let mut messages = load(&mut tx.connection, ordinals, Lock::Update).await?;
    messages.retain(|message| message.status.state.is_terminal());
    for message in &mut messages {
        message.items = chains.items.remove(&message.ordinal).unwrap_or_default();
    }
    delete(tx, messages).await
}

async fn delete(tx: &mut Transaction<'_>, candidates: Vec<Candidate>) -> Result<DeletedRows, SqlError> {
    let mut watermarks: BTreeMap<i64, i64> = BTreeMap::new();
    for message in &candidates {
        // The counters of messages by state, and the usage that the tenant's quota limits, must match the stored rows.
        tx.uncount_message(message.kind, message.status.state);
        tx.usage
            .add(&message.tenant, -(Usage::row(message.bytes) + Usage::rows(attempts::rows(message.logged_attempts))));
        let seq = watermarks.entry(message.shard).or_default();
        *seq = message.seq.max(*seq);
    }
    // The notifications that Forebay sends about a tenant belong to a notifier, such as `_acme`. No erasure deletes a
    // notifier, so its usage counters must go with its last message.
    let notifiers = BTreeSet::from_iter(
        candidates.iter().map(|message| &message.tenant).filter(|name| name.is_reserved()).cloned(),
    );
    counter_stripes::remove_emptied(tx, notifiers).await?;
    let ordinals: Vec<i64> = candidates.iter().map(|message| message.ordinal).collect();
    let with_failures = candidates.iter().filter(|message| message.logged_attempts > 0);
    let with_failures: Vec<i64> = with_failures.map(|message| message.ordinal).collect();
    let actions = candidates.iter().filter_map(|message| message.action_id);
    // A timer keeps the blobs (stored response bodies) that its input names, and has a row in `timer` by which a flow
    // finds it to replace or cancel it.
    tx.connection.buffer(actions.clone().map(|holder_id| query!(references::DELETE, holder_id)));
    tx.connection.buffer(actions.map(|message_id| query!(timers::DELETE_BY_MESSAGE, message_id)));
    // A body that fits into one part is in `message_payload`. Only a larger one has further rows.
    let large = candidates.iter().filter(|message| message.bytes > PART_BYTES as u64);
    BodyTable::Messages.delete(&mut tx.connection, large.map(|message| (message.ordinal, message.bytes)).collect());
    let runs = items::remove(tx, candidates.into_iter().flat_map(|message| message.items).collect()).await?;
    let connection = &mut tx.connection;
    let delete_attempts = |ordinal: i64| query!("DELETE FROM message_attempt WHERE ordinal IN {batch}", ordinal);
    connection.buffer(with_failures.into_iter().map(delete_attempts));
    let each = || ordinals.iter().copied();
    connection.buffer(each().map(|ordinal| query!("DELETE FROM message_key WHERE ordinal IN {batch}", ordinal)));
    connection.buffer(each().map(|ordinal| query!("DELETE FROM message_payload WHERE ordinal IN {batch}", ordinal)));
    let deletes = each().map(|ordinal| query!("DELETE FROM message WHERE ordinal IN {batch}", ordinal));
    connection.buffer_exact(deletes);
    connection.buffer(watermarks.into_iter().map(|(shard, seq)| query!(TRIM, shard, seq)));
    Ok(DeletedRows { runs, messages: ordinals.len() as u64, ..DeletedRows::default() })
}

/// Loads the messages whose retention period has passed, without considering their WorkItems.
async fn load_expired(
    connection: &mut Connection<'_>,
    ordinals: Vec<i64>,
    cutoffs: &RetentionCutoffs,
    lock: Lock,
) -> Result<Vec<Candidate>, SqlError> {
    let mut candidates = load(connection, ordinals, lock).await?;
    candidates.retain(|candidate| cutoffs.can_delete_message(candidate.status));
    Ok(candidates)
}

/// Loads messages without their WorkItems, sorted by ordinal.
async fn load(connection: &mut Connection<'_>, ordinals: Vec<i64>, lock: Lock) -> Result<Vec<Candidate>, SqlError> {
    let lookups = sorted_unique(ordinals).into_iter().map(|ordinal| query!(MESSAGES, ordinal).with_lock(lock));
    let mut messages: Vec<Candidate> = connection.query_all(lookups).await?;
    messages.sort_unstable_by_key(|message| message.ordinal);
    Ok(messages)
}

/// Each action's WorkItem and its replays, keyed by message ordinal.
#[derive(Default)]
struct ReplayChains {
    items: HashMap<i64, Vec<Item>>,
    /// Actions whose chain exceeds [`REPLAYS_MAX`].
    too_long: HashSet<i64>,
    /// The WorkItems that related runs still need, such as a parent whose child is retained (see `items::needed`).
    needed: HashSet<WorkItemId>,
}

impl ReplayChains {
    async fn load(connection: &mut Connection<'_>, actions: Vec<i64>, lock: Lock) -> Result<Self, SqlError> {
        let mut chains = Self::default();
        let by_action = |message: i64| query!(items::BY_ACTION, message).with_lock(lock);
        let mut batch: Vec<Item> = connection.query_all(sorted_unique(actions).into_iter().map(by_action)).await?;
        for _ in 0..REPLAYS_MAX {
            if batch.is_empty() {
                break;
            }
            let parents = sorted_unique(batch.iter().map(|item| item.id));
            chains.add(batch);
            let children = parents.into_iter().map(|parent| query!(items::BY_PARENT, parent).with_lock(lock));
            batch = connection.query_all(children).await?;
        }
        chains.too_long = batch.iter().filter_map(|item| item.action).collect();
        Ok(chains)
    }

    async fn find_needed(
        &mut self,
        connection: &mut Connection<'_>,
        cutoffs: &RetentionCutoffs,
    ) -> Result<(), SqlError> {
        let lookups = items::needed(self.items.values().flatten().collect(), cutoffs);
        self.needed = HashSet::from_iter(connection.query_all(lookups).await?);
        Ok(())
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
    fn attach(&mut self, candidate: &mut Candidate, cutoffs: &RetentionCutoffs) -> bool {
        if !candidate.is_handed_off() {
            return true;
        }
        candidate.items = self.items.remove(&candidate.ordinal).unwrap_or_default();
        let is_complete = !candidate.items.is_empty() && !self.too_long.contains(&candidate.ordinal);
        is_complete && candidate.items.iter().all(|item| item.is_deletable(cutoffs) && !self.needed.contains(&item.id))
    }
}
