//! The transactional outbox: stores emitted messages in the transaction that finishes their WorkItem.
//!
//! Message ids are derived from the event, so a re-execution emits the same ids and duplicates are skipped.

use std::collections::HashSet;

use forebay_core::model::ids::MessageId;
use forebay_core::model::message::{MessageEntry, MessageState};

use super::send;
use super::sequencer::{self, Pending};
use crate::body::{BodyTable, EncodedBody, Part};
use crate::engine::dialect::Conflict;
use crate::engine::row::FromColumns;
use crate::engine::statement::Statement;
use crate::engine::values::Values;
use crate::flows::columns::encode_tag;
use crate::sharding::ShardId;
use crate::shards::ShardSet;
use crate::transaction::Transaction;
use crate::transaction::emitted::EmittedMessage;

/// A message with its ordinal and feed position assigned.
struct SequencedMessage {
    ordinal: i64,
    shard: ShardId,
    seq: i64,
    emitted: EmittedMessage,
}

static SELECT_EXISTING: Statement =
    Statement::select("(id)", "SELECT message.id FROM requested {join} message ON message.id = requested.id");

static INSERT: Statement = Statement::insert(
    "message (ordinal, id, shard, seq, event_id, work_item_id, tenant, destination, ordering_key, due_at, eligible_at, \
     expire_at, bytes, created_at, state, generation, attempt, action, action_pack, action_generation, queue_class, \
     step, event_type)",
    Conflict::Fail,
);

static INSERT_PAYLOADS: Statement = Statement::insert(
    "message_payload (ordinal, idempotency_key, content_type, headers, body_bytes, codec, body, method, path, response_max, \
     traceparent)",
    Conflict::Fail,
);

/// Inserts messages, skipping ids that already exist.
pub(crate) async fn emit(
    tx: &mut Transaction<'_>,
    shards: &mut ShardSet,
    emitted: Vec<EmittedMessage>,
) -> Result<(), sqlx::Error> {
    if emitted.is_empty() {
        return Ok(());
    }
    let is_deferred = tx.connection.engine().is_server();
    let mut existing_ids = HashSet::new();
    // Duplicates are rare. On a server they fail the first attempt, which saves all other finishes a round trip.
    if !is_deferred || tx.attempt > 0 {
        let ids = emitted.iter().map(|emitted| emitted.message.id).collect();
        let (results, ids) = shards.load_with(tx, |reads| reads.push(&SELECT_EXISTING, ids, Values::bind_one)).await?;
        existing_ids.extend(results.decode(ids, MessageId::read)?);
    }
    let mut pending = Vec::new();
    let new_messages: Vec<EmittedMessage> =
        emitted.into_iter().filter(|emitted| existing_ids.insert(emitted.message.id)).collect();
    let mut sequenced = Vec::with_capacity(new_messages.len());
    for emitted in new_messages {
        let shard = tx.partitions.shard_of(&emitted.tenant, &emitted.message, tx.context.shard_count);
        tx.count_message(None, MessageState::Scheduled);
        if emitted.event_id.is_none() {
            tx.send_backlog.add(&emitted.tenant, 1);
        }
        // Resolve relative delays against the transaction's time, so that a slow host clock cannot cause early
        // delivery.
        let mut emitted = emitted;
        if let Some(delay) = emitted.message.due_after {
            emitted.message.due_at = tx.time(emitted.now) + delay;
        }
        let ordinal = tx.sequences.message();
        let seq = if is_deferred {
            pending.push(Pending { shard, ordinal, generation: 1 });
            sequencer::placeholder(ordinal)
        } else {
            shards.next_seq(shard).cast_signed()
        };
        sequenced.push(SequencedMessage { ordinal, shard, seq, emitted });
    }
    let keys = sequenced.iter().filter_map(|message| Some((message.emitted.key?, message.ordinal))).collect();
    send::insert_keys(tx, keys).await?;
    insert(tx, sequenced).await?;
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
        state: MessageState::Scheduled,
        generation: 1,
        attempt: 0,
        due_at: message.due_at,
        eligible_at: message.due_at,
        expire_at: message.expire_at,
        bytes,
        ordering_key: message.ordering_key.clone(),
        position: seq,
        step: message.step.as_ref().map(|step| step.tag),
    }
}

async fn insert(tx: &mut Transaction<'_>, sequenced: Vec<SequencedMessage>) -> Result<(), sqlx::Error> {
    let mut payloads = Vec::with_capacity(sequenced.len());
    let mut rows = Vec::with_capacity(sequenced.len());
    for mut sequenced in sequenced {
        let message = &mut sequenced.emitted.message;
        let key = match message.idempotency_key.take() {
            Some(key) if message.action.is_some() => key,
            // Neither a tenant nor a message ID contains a colon, so no tenant can produce another's `webhook-id`.
            Some(key) => format!("{}:{key}", sequenced.emitted.tenant),
            None => message.id.to_string(),
        };
        let bytes = u32::try_from(message.bytes()).unwrap_or(u32::MAX);
        let event_type = message.event_type().map(str::to_owned);
        let content_type = std::mem::take(&mut message.content_type);
        let headers = std::mem::take(&mut message.headers);
        let body = std::mem::take(&mut message.body);
        let first = BodyTable::Messages.insert_rest(&mut tx.connection, sequenced.ordinal, EncodedBody::new(&body));
        payloads.push((
            sequenced.ordinal,
            key,
            content_type,
            headers,
            (body.len() as u64, first),
            message.step.clone(),
            message.trace,
        ));
        if let Ok(seq) = u64::try_from(sequenced.seq) {
            tx.feeds.append(sequenced.shard, feed_entry(&sequenced.emitted, seq, bytes));
        }
        rows.push((sequenced, bytes, event_type));
    }
    INSERT
        .write(&mut tx.connection, rows, |values, (sequenced, bytes, event_type)| {
            let EmittedMessage { event_id, work_item_id, tenant, queue_class, message, now, .. } = sequenced.emitted;
            values.push(sequenced.ordinal).push(message.id).push(sequenced.shard).push(sequenced.seq);
            values.push(event_id).push(work_item_id);
            values.push(&tenant).push(&message.destination).push(message.ordering_key);
            values.push(message.due_at).push(message.due_at).push(message.expire_at);
            values.push(bytes).push(now).push(MessageState::Scheduled).push(1_u32).push(0_u32);
            match message.action {
                Some(action) => values.push(action.name).push(&action.pack).push(action.generation).push(queue_class),
                None => values.push(None::<String>).push(None::<String>).push(None::<u32>).push(None::<i64>),
            };
            values.push(message.step.map(|step| encode_tag(step.tag))).push(event_type);
        })
        .await?;
    INSERT_PAYLOADS
        .write(
            &mut tx.connection,
            payloads,
            |values, (ordinal, key, content_type, headers, (length, first), step, trace)| {
                values.push(ordinal).push(key).push(content_type).push(headers.as_slice());
                Part::bind(values.push(length), first);
                let (method, limit) = step.as_ref().map(|step| (step.method.as_str(), step.response_bytes_max)).unzip();
                values.push(method).push(step.as_ref().map(|step| step.path.as_str())).push(limit).push(trace);
            },
        )
        .await?;
    Ok(())
}
