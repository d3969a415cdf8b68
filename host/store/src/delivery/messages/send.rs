//! Accepts the messages that no flow has emitted: those of the send API, and the host's own operational events.
//!
//! The writer calls [`apply`] with all requests of a group commit. It checks their idempotency keys and the tenants'
//! quotas, and adds the accepted messages to the transaction, from which `outbox` stores them. A key's *fingerprint* is
//! a digest of the content that was sent with it, which tells a repeated request from a different one that reuses the
//! key.
//!
//! A send creates no Event or WorkItem, which would triple its rows and make it wait for executors. The keys have a
//! table of their own, so that the messages of flows pay for no further index. Keeping a key for a fixed time could
//! forget it while its message is still scheduled.
//!
//! Invariants:
//! - A request is stored completely or not at all, and its messages keep their order.
//! - An idempotency key is stored and deleted with its messages. If two transactions use the same new key, the
//!   unique index fails one of them, and its retry finds the other's messages.

use std::collections::{BTreeSet, HashMap};

use forebay_api::{SendResult, SentMessage};
use forebay_core::model::account::AccountStamp;
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::NewMessage;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::queue::QueueClass;
use forebay_core::model::storage::StorageQuota;
use forebay_core::model::time::Timestamp;
use forebay_sql::{ReadBatch, SqlError, query, row_struct};

use crate::StoreError;
use crate::commit::transaction::emitted::{EmittedMessage, SendKey};
use crate::commit::transaction::usage::UsageByTenant;
use crate::commit::transaction::{Results, Transaction};

/// A request to [`Messages::send`](crate::handles::Messages::send).
#[derive(Debug, Clone)]
pub struct SendRequest {
    /// Tenant that owns the messages.
    pub tenant: TenantName,
    /// Items to send, in order.
    pub items: Vec<SendItem>,
    /// The current time.
    pub now: Timestamp,
}

/// The messages that share an idempotency key, usually one copy per destination.
#[derive(Debug, Clone)]
pub struct SendItem {
    /// Deduplicates the item. It is not recorded if there are no messages.
    pub key: Option<SendKey>,
    /// Messages with new IDs. They must be neither actions nor steps, which carry the timers and requests of flows.
    pub messages: Vec<NewMessage>,
    /// The stamp that has bound them to their connections.
    pub accounts: AccountStamp,
}

/// Result of [`Messages::send`](crate::handles::Messages::send).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SendOutcome {
    /// All items are durable. Contains one result per item, in order.
    Accepted(Vec<SendResult>),
    /// A key was used before with another fingerprint. Nothing was stored.
    KeyConflict {
        /// Position of the first such item.
        index: usize,
    },
    /// The request has new messages, and the tenant has reached its quota. Nothing was stored.
    OverQuota,
}

/// Who sends a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sender {
    Tenant,
    /// No quota applies, because these messages are how the operator learns that one was reached.
    Host,
}

impl SendRequest {
    /// Returns the number of messages.
    pub fn rows(&self) -> usize {
        self.items.iter().map(|item| item.messages.len()).sum()
    }

    /// Returns the total size of the messages.
    pub fn bytes(&self) -> usize {
        self.items.iter().flat_map(|item| &item.messages).map(NewMessage::bytes).sum()
    }
}

const SELECT_KEYS: &str = "
    SELECT message_key.id, number, fingerprint, message.id AS message_id, destination
    FROM {batch} {join} message_key ON message_key.id = :id {join} message ON message.ordinal = message_key.ordinal";

const INSERT_KEY: &str = "INSERT INTO message_key (ordinal, id, number, fingerprint) VALUES {batch}";

row_struct! {
    /// A message that was stored under an idempotency key.
    struct KeyRow {
        id: [u8; 32],
        number: u32,
        fingerprint: [u8; 32],
        message_id: MessageId,
        destination: DestinationName,
    }
}

/// The first use of an idempotency key.
struct UsedKey {
    fingerprint: [u8; 32],
    messages: Vec<SentMessage>,
}

/// The keys and usage that a group's requests are checked against, including the effects of its earlier requests.
struct SendState {
    keys: HashMap<[u8; 32], UsedKey>,
    usage: UsageByTenant,
}

/// Decides the requests in order. The writer inserts their messages and keys only afterwards, so a second call in `tx`
/// would not see those keys.
pub(crate) async fn apply(
    tx: &mut Transaction<'_>,
    mut requests: Vec<SendRequest>,
    sender: Sender,
) -> Result<Results<SendOutcome>, SqlError> {
    if requests.is_empty() {
        return Ok(Vec::new());
    }
    for item in requests.iter_mut().flat_map(|request| &mut request.items) {
        item.key = item.key.map(|key| key.within(&item.accounts.key_scope()));
    }
    let mut state = SendState::load(tx, &requests).await?;
    Ok(requests.into_iter().map(|request| state.apply(tx, request, sender)).collect())
}

/// A row to add to `message_key`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NewKey {
    pub(super) key: SendKey,
    /// The position of the message among those of its key.
    pub(super) number: u32,
    /// The ordinal of the message.
    pub(super) ordinal: i64,
}

/// Records the idempotency keys of new messages.
pub(super) fn insert_keys(tx: &mut Transaction<'_>, mut keys: Vec<NewKey>) {
    // A consistent order avoids deadlocks between overlapping batches.
    keys.sort_unstable();
    tx.connection.buffer(keys.into_iter().map(|NewKey { key: SendKey { id, fingerprint }, number, ordinal }| {
        query!(INSERT_KEY, ordinal, id, number, fingerprint)
    }));
}

impl SendState {
    async fn load(tx: &mut Transaction<'_>, requests: &[SendRequest]) -> Result<Self, SqlError> {
        let ids: BTreeSet<_> =
            requests.iter().flat_map(|request| &request.items).filter_map(|item| Some(item.key?.id)).collect();
        let mut reads = ReadBatch::default();
        let rows = reads.add(ids.into_iter().map(|id| query!(SELECT_KEYS, id)));
        let usage = UsageByTenant::look_up(&mut reads, requests.iter().map(|request| &request.tenant));
        // The caller knows the tenant from a cache, so `tx.authority` reads whether it still exists.
        let tenants =
            tx.authority.look_up(tx.connection.engine(), &mut reads, requests.iter().map(|request| &request.tenant));
        let results = reads.fetch(&mut tx.connection).await?;
        tx.authority.receive(&results, tenants)?;
        let mut rows: Vec<KeyRow> = results.read(rows)?;
        rows.sort_unstable_by_key(|row| row.number);
        let mut keys = HashMap::new();
        for KeyRow { id, fingerprint, message_id, destination, .. } in rows {
            keys.entry(id)
                .or_insert(UsedKey { fingerprint, messages: Vec::new() })
                .messages
                .push(SentMessage { id: message_id, destination });
        }
        Ok(Self { keys, usage: UsageByTenant::receive(&results, usage)? })
    }

    /// Decides one request, and adds its new messages to `tx`. Fails if the tenant does not exist.
    fn apply(
        &mut self,
        tx: &mut Transaction<'_>,
        mut request: SendRequest,
        sender: Sender,
    ) -> Result<SendOutcome, StoreError> {
        tx.authority.check_tenant(&request.tenant)?;
        let quota = match sender {
            Sender::Tenant => Some(tx.tenants.quota(&request.tenant)),
            Sender::Host => None,
        };
        // A message that its sender has not bound must not go to a connection by chance.
        let current = tx.authority.accounts(&request.tenant);
        for item in &mut request.items {
            item.accounts = std::mem::take(&mut item.accounts).completed(current);
        }
        Ok(self.decide(request, quota, &mut tx.sent_messages))
    }

    /// Accepts all of a request or none of it. The state and `emitted` change only if it is accepted.
    fn decide(
        &mut self,
        request: SendRequest,
        quota: Option<StorageQuota>,
        emitted: &mut Vec<EmittedMessage>,
    ) -> SendOutcome {
        let SendRequest { tenant, items, now } = request;
        let mut results = Vec::new();
        let mut new_keys = HashMap::new();
        let mut new_messages = Vec::new();
        for (index, SendItem { key, messages, accounts }) in items.into_iter().enumerate() {
            if let Some(key) = key
                && let Some(used) = self.keys.get(&key.id).or_else(|| new_keys.get(&key.id))
            {
                if used.fingerprint != key.fingerprint {
                    return SendOutcome::KeyConflict { index };
                }
                results.push(SendResult { duplicate: true, messages: used.messages.clone() });
                continue;
            }
            let sent: Vec<_> = messages
                .iter()
                .map(|message| SentMessage { id: message.id, destination: message.destination.clone() })
                .collect();
            if let Some(SendKey { id, fingerprint }) = key
                && !sent.is_empty()
            {
                new_keys.insert(id, UsedKey { fingerprint, messages: sent.clone() });
            }
            results.push(SendResult { duplicate: false, messages: sent });
            new_messages.extend((0..).zip(messages).map(|(number, message)| EmittedMessage {
                admitted_in: None,
                event_id: None,
                work_item_id: None,
                key: key.map(|key| (key, number)),
                tenant: tenant.clone(),
                accounts: accounts.clone(),
                queue_class: QueueClass::Default,
                message,
                now,
            }));
        }
        // A request of only duplicates stores nothing, so it succeeds even over the quota.
        if !new_messages.is_empty() && quota.is_some_and(|quota| !quota.admits_send(self.usage.get(&tenant))) {
            return SendOutcome::OverQuota;
        }
        new_messages.iter().for_each(|message| self.usage.add(&tenant, message.usage()));
        self.keys.extend(new_keys);
        emitted.append(&mut new_messages);
        SendOutcome::Accepted(results)
    }
}
