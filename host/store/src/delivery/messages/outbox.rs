//! The transactional outbox: stores new messages in the transaction that causes them, such as the finish of a WorkItem.
//!
//! The writer calls [`emit`] with the messages that the transaction has collected. Each is assigned to a shard. It is
//! appended to that shard's feed. On SQLite it gets its number at once. On a server, numbering would serialize the
//! transactions of all hosts, so the message gets a placeholder and the owner numbers it later (see `sequencer`).
//!
//! A message can carry a step, or be an action. A step's first attempt can be direct. If such a step needs a message
//! after all, `admitted_in` has the shard and the lease epoch of that attempt, and the message is stored with its first
//! attempt already in flight.
//!
//! Message ids are derived from the event, so a re-execution emits the same ids and duplicates are skipped.

use std::collections::HashSet;

use forebay_core::model::account::AccountStamp;
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::{MessageEntry, MessageKind, MessageState, NewMessage};
use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, Query, SqlError, query};

use super::send;
use super::sequencer::{self, Pending};
use crate::body::{BodyTable, EncodedBody};
use crate::commit::transaction::Transaction;
use crate::commit::transaction::emitted::EmittedMessage;
use crate::delivery::sharding::ShardId;
use crate::delivery::shards::ShardSet;
use forebay_sql::encodings::encode_tag;

const SELECT_EXISTING: &str = "SELECT id FROM {batch} {join} message ON id = :id";

const INSERT: &str = "
    INSERT INTO message (ordinal, id, shard, seq, event_id, work_item_id, tenant, destination, ordering_key, due_at,
        eligible_at, expire_at, bytes, created_at, state, generation, attempt, action, action_pack, action_generation,
        queue_class, is_read, head_start_ms, step, event_type, queued_at, delayed_at, admitted_at, admitted_epoch,
        connection_number)
    VALUES {batch}";

const INSERT_PAYLOAD: &str = "
    INSERT INTO message_payload (ordinal, idempotency_key, content_type, headers, body_bytes, codec, body, method, path,
        response_max, blob_max, request_options, traceparent, accounts)
    VALUES {batch}";

/// Inserts messages, skipping ids that already exist.
pub(crate) async fn emit(
    tx: &mut Transaction<'_>,
    shards: &mut ShardSet,
    emitted: Vec<EmittedMessage>,
) -> Result<(), SqlError> {
    if emitted.is_empty() {
        return Ok(());
    }
    let is_deferred = tx.connection.engine().is_server();
    let mut existing_ids = HashSet::new();
    // Duplicates are rare, so a server's first attempt does not look for them, which saves a round trip. A duplicate
    // then violates the unique index, and the retry of the transaction skips it.
    if !is_deferred || tx.attempt > 0 {
        // A step cannot be a duplicate, because it is committed together with its row in the run's journal, from which
        // a re-execution learns that it exists.
        let repeatable = emitted.iter().filter(|emitted| emitted.message.step.is_none());
        let select = repeatable.map(|emitted| query!(SELECT_EXISTING, id = emitted.message.id)).collect::<Vec<_>>();
        let (results, ids) = shards.load_with(tx, |reads| reads.add(select)).await?;
        existing_ids.extend(results.read::<MessageId, _>(ids)?);
    }
    let mut keys = Vec::new();
    let mut messages = Vec::with_capacity(emitted.len());
    let mut payloads = Vec::with_capacity(emitted.len());
    let mut pending = Vec::new();
    for mut emitted in emitted {
        if !existing_ids.insert(emitted.message.id) {
            continue;
        }
        let kind = MessageKind::of(emitted.message.step.as_ref().map(|step| step.tag));
        tx.count_message(kind, None, emitted.state());
        tx.usage.add(&emitted.tenant, emitted.usage());
        // Resolve relative delays against the transaction's time, so that a slow host clock cannot cause early
        // delivery.
        let mut queued_at = None;
        if let Some(delay) = emitted.message.due_after {
            let time = tx.time(emitted.now);
            if emitted.message.step.is_some() {
                // A step's expiry is relative too. If the store has adopted a jump of the clock since the run computed
                // it, it must move by as much.
                let correction = tx.correction(emitted.message.due_at - delay);
                emitted.message.expire_at = emitted.message.expire_at.map(|at| at.shifted(correction));
            }
            emitted.message.due_at = time.now + delay;
            if emitted.admitted_in.is_some() {
                // A queue serves the steps of older runs first, by ranking each as if it had been due `head_start`
                // earlier. The due time has just been reset, so the time spent on the direct attempt is added to keep
                // the step's rank.
                emitted.message.head_start += emitted.message.due_at.since(emitted.now);
            }
            // `queued_at` lets the watchdog notice a wait that was computed from a clock which was ahead, and shorten
            // it. That is allowed for the delay of a request, which is the backoff of its retry. A sleep is the flow's
            // own choice, and must never end early.
            let is_backoff = emitted.message.step.as_ref().is_some_and(|step| !step.tag.is_timer);
            queued_at = (delay.is_zero() || is_backoff).then_some(time.now);
        }
        // The outcome of a direct attempt is accepted only in the shard under whose lease it began.
        let shard = match emitted.admitted_in {
            Some(epoch) => epoch.shard,
            None => tx.partitions.shard_of(&emitted.tenant, &emitted.message, tx.context.shard_count),
        };
        let ordinal = tx.sequences.message();
        let bytes = u32::try_from(emitted.message.bytes()).unwrap_or(u32::MAX);
        let seq = if is_deferred {
            pending.push(Pending { shard, ordinal, generation: 1 });
            sequencer::placeholder(ordinal)
        } else {
            let seq = shards.next_seq(shard);
            if emitted.admitted_in.is_some() {
                // The transaction may go on to record the outcome, which would outdate an entry that is built here. So
                // the owner is told to read the row instead.
                tx.feeds.mark_changed(shard);
            } else {
                tx.feeds.append(shard, feed_entry(&emitted, seq, bytes));
            }
            seq.cast_signed()
        };
        if let Some((key, number)) = emitted.key {
            keys.push(send::NewKey { key, number, ordinal });
        }
        messages.push(insert_message(&emitted, ordinal, shard, seq, bytes, queued_at));
        payloads.push(insert_payload(&mut tx.connection, emitted, ordinal));
    }
    send::insert_keys(tx, keys);
    tx.connection.buffer(messages);
    tx.connection.buffer(payloads);
    sequencer::defer(tx, pending).await
}

/// Returns what the feed would return for a new message.
fn feed_entry(emitted: &EmittedMessage, seq: u64, bytes: u32) -> MessageEntry {
    let message = &emitted.message;
    MessageEntry {
        id: message.id,
        seq,
        event_id: emitted.event_id,
        work_item_id: emitted.work_item_id,
        tenant: emitted.tenant.clone(),
        destination: message.destination.clone(),
        connection: message.connection,
        state: MessageState::Scheduled,
        generation: 1,
        attempt: 0,
        admitted_epoch: 0,
        due_at: message.due_at,
        eligible_at: message.due_at,
        expire_at: message.expire_at,
        bytes,
        ordering_key: message.ordering_key.clone(),
        position: seq,
        step: message.step.as_ref().map(|step| step.tag),
        queue_class: emitted.queue_class,
        is_read: message.is_read(),
        head_start: message.head_start,
    }
}

fn insert_message(
    emitted: &EmittedMessage,
    ordinal: i64,
    shard: ShardId,
    seq: i64,
    bytes: u32,
    queued_at: Option<Timestamp>,
) -> Query {
    let message = &emitted.message;
    let action = message.action.as_ref();
    query!(
        INSERT,
        ordinal,
        id = message.id,
        shard,
        seq,
        event_id = emitted.event_id,
        work_item_id = emitted.work_item_id,
        tenant = &emitted.tenant,
        destination = &message.destination,
        ordering_key = message.ordering_key.as_deref(),
        due_at = message.due_at,
        eligible_at = message.due_at,
        expire_at = message.expire_at,
        bytes,
        created_at = emitted.now,
        state = emitted.state(),
        generation = 1_u32,
        attempt = u32::from(emitted.admitted_in.is_some()),
        action = action.map(|action| action.name.as_str()),
        action_pack = action.map(|action| &action.pack),
        action_generation = action.map(|action| action.generation),
        queue_class = emitted.queue_class,
        is_read = message.is_read(),
        head_start_ms = u64::try_from(message.head_start.as_millis()).unwrap_or(0),
        step = message.step.as_ref().map(|step| encode_tag(step.tag)),
        event_type = message.event_type(),
        queued_at,
        delayed_at = message.due_after.map(|delay| message.due_at - delay),
        admitted_at = emitted.admitted_in.map(|_| emitted.now),
        admitted_epoch = emitted.admitted_in.map_or(0, |admitted| admitted.epoch),
        connection_number = message.connection,
    )
}

/// Prefixes an idempotency key with its tenant. Neither a tenant's name nor a message ID contains a colon, so no tenant
/// can produce another's `webhook-id`.
pub(crate) fn scoped_key(tenant: &TenantName, key: impl std::fmt::Display) -> String {
    format!("{tenant}:{key}")
}

/// Returns the key that the receiver of `message` sees.
pub(super) fn idempotency_key(tenant: &TenantName, accounts: &AccountStamp, message: &NewMessage) -> String {
    match &message.idempotency_key {
        // An action never leaves the host, so no receiver could confuse its key with another tenant's.
        Some(key) if message.action.is_some() => key.clone(),
        // The key of a step derives from its run's seed, which already depends on the scope.
        Some(key) if message.step.is_some() => scoped_key(tenant, key),
        // The scope comes last, so that a search finds the key in all of them. A key contains no space.
        Some(key) => match accounts.key_scope().connection() {
            Some(connection) => scoped_key(tenant, format_args!("{key} {connection}")),
            None => scoped_key(tenant, key),
        },
        None => message.id.to_string(),
    }
}

/// Buffers the later parts of a large body, and returns the query for the rest of the payload.
fn insert_payload(connection: &mut Connection<'_>, emitted: EmittedMessage, ordinal: i64) -> Query {
    let EmittedMessage { tenant, accounts, message, .. } = emitted;
    let idempotency_key = idempotency_key(&tenant, &accounts, &message);
    let first = BodyTable::Messages.insert_rest(connection, ordinal, EncodedBody::new(&message.body));
    let (codec, body) = first.map(|part| (part.codec, part.bytes)).unzip();
    let step = message.step.as_ref();
    query!(
        INSERT_PAYLOAD,
        ordinal,
        idempotency_key,
        content_type = message.content_type,
        headers = message.headers.as_slice(),
        body_bytes = message.body.len(),
        codec,
        body,
        method = step.map(|step| step.method.as_str()),
        path = step.map(|step| step.path.as_str()),
        response_max = step.map(|step| step.response_bytes_max),
        blob_max = step.map(|step| step.blob_bytes_max),
        request_options = step.and_then(|step| step.options.unless_default()),
        traceparent = message.trace,
        accounts = accounts.unless_default(),
    )
}

#[cfg(test)]
mod tests {
    use forebay_core::testing::assert_parts_matter;

    use super::*;

    #[test]
    fn idempotency_key_is_scoped_to_its_tenant() {
        assert_parts_matter(|[tenant, key]| scoped_key(&tenant.parse().unwrap(), key));
    }
}
