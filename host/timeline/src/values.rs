//! The values in a shard's RocksDB index, and their binary encoding. `keys` lists which key has which value.
//!
//! The main one is [`Entry`], which has what the shard needs to schedule a message without reading its row. A lane's
//! queue is sorted by rank. A *serial* lane instead sends its messages strictly in order. An overflow lane is shared by
//! many ordering keys, each identified by a fingerprint.
//!
//! The index follows the feed. Names in capitals are kinds of keys: ENTRY finds a message by its ID, DUE is its place
//! in its lane's queue, MEMBER is its place in an overflow lane, KEY describes an ordering key there, LANE a lane,
//! ORDER a destination's ordering mode, and STATE the index itself.

use std::str::FromStr;
use std::time::Duration;

use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::destination_lane::{LaneKey, LaneName, Ordering, OrderingDomain};
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::{MessageEntry, MessageState};
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_store::ShardId;

use super::frame::{FieldReader, encode_time};
use super::keys::{self, ClaimKey, LaneNumber, OverflowKey, Position};

/// Flag bits of a DUE value.
const EXPIRES: u8 = 1;
const RETRIED: u8 = 2;
const OVERFLOW_MEMBER: u8 = 4;
const READ: u8 = 8;
/// The bits above the flags hold [`Entry::ranked_attempts`].
const FLAG_BITS: u8 = 4;

/// Number of a step's attempts that have its run's rank. Without a limit, steps that always fail could fill their lane.
const RANKED_ATTEMPTS_MAX: u32 = 8;

/// Index entry of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Entry {
    pub id: MessageId,
    pub lane: LaneNumber,
    /// Position of the message's row in the feed.
    pub seq: u64,
    /// Starts at 1, and increases whenever the message is rescheduled or an operator sends it again.
    pub generation: u32,
    /// Combined size of body and headers.
    pub bytes: u32,
    /// Whether it is a step that only reads. Writes have a second concurrency limit, which reads do not count against.
    pub is_read: bool,
    pub eligible_at: Timestamp,
    /// Milliseconds by which the message ranks ahead of `eligible_at`. Only a message that is due has any,
    /// because nothing is sent past the head of a queue.
    pub head_start_ms: u32,
    /// Number of further attempts for which a step keeps its run's rank.
    pub ranked_attempts: u8,
    pub expire_at: Option<Timestamp>,
    /// Ordinal within the lane, if the lane is ordered.
    pub order: Option<u64>,
    /// Fingerprint of the ordering key, in an overflow lane.
    pub fingerprint: Option<i64>,
    pub state: EntryState,
    /// Whether the message is waiting for a retry.
    pub retried: bool,
}

/// State of an entry while it is not claimed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EntryState {
    /// The message is in its lane's queue.
    Queued,
    /// The message is too close to its expiry to be published, and is kept only to be expired.
    Expiring,
}

/// Returns `true` if a message in `state` belongs in its lane's queue.
pub(super) fn belongs_in_queue(state: MessageState, is_ordered: bool) -> bool {
    match state {
        // An attempt may fail, and its outcome does not appear in the feed.
        MessageState::Scheduled | MessageState::RetryWait | MessageState::Publishing => true,
        // In an ordered lane the message blocks its successors until the feed delivers its resolution.
        MessageState::Uncertain => is_ordered,
        MessageState::Published
        | MessageState::Cancelled
        | MessageState::Expired
        | MessageState::Dead
        | MessageState::HandedOff => false,
    }
}

impl Entry {
    /// Returns the entry that corresponds to a store row, or `None` if the message does not belong in a queue.
    pub(super) fn from_row(message: &MessageEntry, lane: LaneNumber, name: &LaneName) -> Option<Self> {
        let overflow_key =
            if name.ordering == OrderingDomain::Overflow { message.ordering_key.as_deref() } else { None };
        // A head start is only for a message that is due, because one that is not would block the front of its queue. A
        // retry or a rescheduled message may have to wait, so it starts without one.
        let is_untried = message.state == MessageState::Scheduled && message.generation == 1;
        let head_start = if is_untried && !name.ordering.is_ordered() { message.head_start } else { Duration::ZERO };
        // A retried request gets its rank back once its backoff has ended, so that younger runs do not overtake it.
        let is_ranked = message.step.is_some_and(|step| !step.is_timer) && !name.ordering.is_ordered();
        let entry = Self {
            id: message.id,
            lane,
            seq: message.seq,
            generation: message.generation,
            bytes: message.bytes,
            is_read: message.is_read,
            eligible_at: message.eligible_at,
            head_start_ms: u32::try_from(head_start.as_millis()).unwrap_or(u32::MAX),
            ranked_attempts: if is_ranked { RANKED_ATTEMPTS_MAX.saturating_sub(message.attempt) as u8 } else { 0 },
            expire_at: message.expire_at,
            order: name.ordering.is_ordered().then_some(message.position),
            fingerprint: overflow_key.map(OrderingDomain::fingerprint),
            state: EntryState::Queued,
            retried: message.state == MessageState::RetryWait,
        };
        match message.state {
            _ if !belongs_in_queue(message.state, name.ordering.is_ordered()) => None,
            MessageState::Uncertain => Some(entry.as_unresolved()),
            _ => Some(entry),
        }
    }

    /// Returns the queue position: by ordinal in a serial lane, otherwise by eligibility time less the head start.
    pub(super) fn position(&self) -> Position {
        match self.order {
            Some(ordinal) if self.is_serial() => Position { at: Position::FIRST.at, order: ordinal, id: self.id },
            _ => {
                let at = self.eligible_at - Duration::from_millis(self.head_start_ms.into());
                Position { at, order: self.seq, id: self.id }
            }
        }
    }

    /// Returns a copy that is eligible at `at`. If that is another time, the message loses its head start.
    pub(super) fn postponed_to(&self, at: Timestamp) -> Self {
        let head_start_ms = if at == self.eligible_at { self.head_start_ms } else { 0 };
        Self { eligible_at: at, head_start_ms, ..*self }
    }

    /// Returns a copy that waits until `at` after a failed attempt.
    pub(super) fn retried_at(&self, at: Timestamp) -> Self {
        let ranked_attempts = self.ranked_attempts.saturating_sub(1);
        Self { eligible_at: at, head_start_ms: 0, ranked_attempts, retried: true, ..*self }
    }

    /// Returns `true` if the message waits for all earlier ones in its lane.
    pub(super) fn is_serial(&self) -> bool {
        self.order.is_some() && self.fingerprint.is_none()
    }

    pub(super) fn overflow_key(&self) -> Option<OverflowKey> {
        self.fingerprint.map(|fingerprint| OverflowKey { lane: self.lane, fingerprint })
    }

    /// Returns the position among the members of an overflow lane: by ordering key, and then by ordinal.
    pub(super) fn member_position(&self) -> Position {
        // This is no time. The fingerprint takes the place of the rank, so that each key's members are adjacent.
        let at = Timestamp::from_millis(self.fingerprint.unwrap_or_default());
        Position { at, order: self.order.unwrap_or_default(), id: self.id }
    }

    /// Returns a copy that is never eligible and never expires. It blocks an ordered lane while the outcome is unknown.
    pub(super) fn as_unresolved(&self) -> Self {
        Self { eligible_at: Timestamp::MAX, expire_at: None, retried: false, ..*self }
    }

    /// Identifies a claim. A message can be requeued while an earlier version is still being sent, so its ID is not
    /// enough.
    pub(super) fn claim_key(&self) -> ClaimKey {
        ClaimKey { id: self.id, generation: self.generation, seq: self.seq }
    }

    /// Encodes the ENTRY value.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut value = Vec::with_capacity(56);
        value.extend_from_slice(&self.lane.0.to_be_bytes());
        value.push(match self.state {
            EntryState::Queued => 0,
            EntryState::Expiring => 1,
        });
        value.extend_from_slice(&self.encode_due());
        value
    }

    /// Decodes an ENTRY value. Returns `None` if it is malformed.
    pub(super) fn decode(id: MessageId, value: &[u8]) -> Option<Self> {
        let mut fields = FieldReader::new(value);
        let lane = LaneNumber(fields.u32()?);
        let state = match fields.u8()? {
            0 => EntryState::Queued,
            1 => EntryState::Expiring,
            _ => return None,
        };
        let entry = Self::decode_due(lane, id, fields.rest())?;
        Some(Self { state, ..entry })
    }

    /// Encodes the DUE value.
    pub(super) fn encode_due(&self) -> Vec<u8> {
        let mut value = Vec::with_capacity(51);
        value.extend_from_slice(&self.generation.to_be_bytes());
        value.extend_from_slice(&self.bytes.to_be_bytes());
        let flags = u8::from(self.expire_at.is_some()) * EXPIRES
            + u8::from(self.retried) * RETRIED
            + u8::from(self.is_read) * READ
            + u8::from(self.fingerprint.is_some()) * OVERFLOW_MEMBER;
        value.push(flags + (self.ranked_attempts << FLAG_BITS));
        value.extend_from_slice(&encode_time(self.expire_at.unwrap_or(Timestamp::MAX)));
        value.extend_from_slice(&self.seq.to_be_bytes());
        value.extend_from_slice(&encode_time(self.eligible_at));
        value.extend_from_slice(&self.head_start_ms.to_be_bytes());
        value.push(u8::from(self.order.is_some()));
        value.extend_from_slice(&self.order.unwrap_or(0).to_be_bytes());
        value.extend(self.fingerprint.into_iter().flat_map(i64::to_be_bytes));
        value
    }

    /// Decodes a DUE value. Returns `None` if it is malformed.
    pub(super) fn decode_due(lane: LaneNumber, id: MessageId, value: &[u8]) -> Option<Self> {
        let mut fields = FieldReader::new(value);
        let generation = fields.u32()?;
        let bytes = fields.u32()?;
        let flags = fields.u8()?;
        let expire_at = fields.time()?;
        let seq = fields.u64()?;
        let eligible_at = fields.time()?;
        let head_start_ms = fields.u32()?;
        let ordered = fields.u8()?;
        let order = fields.u64()?;
        let fingerprint = if flags & OVERFLOW_MEMBER == 0 { None } else { Some(i64::from_be_bytes(fields.bytes()?)) };
        fields.finish()?;
        let expire_at = (flags & EXPIRES != 0).then_some(expire_at);
        let retried = flags & RETRIED != 0;
        let order = (ordered == 1).then_some(order);
        Some(Self {
            id,
            lane,
            seq,
            generation,
            bytes,
            is_read: flags & READ != 0,
            eligible_at,
            head_start_ms,
            ranked_attempts: flags >> FLAG_BITS,
            expire_at,
            order,
            fingerprint,
            state: EntryState::Queued,
            retried,
        })
    }

    /// Decodes a MEMBER key and its value. Returns `None` if either is malformed.
    pub(super) fn decode_member(lane: LaneNumber, key: &[u8], value: &[u8]) -> Option<Self> {
        Self::decode_due(lane, keys::decode_member(key)?.id, value)
    }
}

/// The state of an ordering key that has members in an overflow lane.
#[derive(Debug, Clone, Copy)]
pub(super) struct KeyRecord {
    pub first: Entry,
    pub members: u64,
    /// Whether `first` is in the lane's queue. Only a key's first member can be, and not while another message of the
    /// key is being sent, which keeps the key in order.
    pub is_offered: bool,
}

impl KeyRecord {
    pub(super) fn encode(&self) -> Vec<u8> {
        let Self { first, members, is_offered } = self;
        [&members.to_be_bytes()[..], &[u8::from(*is_offered)], first.id.as_bytes(), &first.encode_due()].concat()
    }

    /// Decodes a KEY value. Returns `None` if it is malformed.
    pub(super) fn decode(lane: LaneNumber, value: &[u8]) -> Option<Self> {
        let mut fields = FieldReader::new(value);
        let members = fields.u64()?;
        let is_offered = fields.u8()? == 1;
        let id = MessageId::from_bytes(fields.bytes()?);
        Some(Self { first: Entry::decode_due(lane, id, fields.rest())?, members, is_offered })
    }
}

/// Tags for the kind of a lane in a LANE value, and for the ordering mode in an ORDER value.
///
/// A `KEY` lane has one ordering key, and a `HASH` lane all keys with the same hash. A `BULK` lane keeps the unordered
/// messages of bulk runs from delaying other work. A `VACANT` lane is a former `KEY` lane, which another key of the
/// same endpoint may reuse.
const UNORDERED: u8 = 0;
const HASH: u8 = 1;
const KEY: u8 = 2;
const VACANT: u8 = 3;
const OVERFLOW: u8 = 4;
const BULK: u8 = 5;

/// The number and total size of a lane's queued messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Backlog {
    pub messages: u64,
    pub bytes: u64,
    /// How many of them have been attempted before.
    pub retries: u64,
}

impl Backlog {
    pub(super) fn add(&mut self, entry: &Entry) {
        self.messages += 1;
        self.bytes += u64::from(entry.bytes);
        self.retries += u64::from(entry.retried);
    }

    /// Returns what remains once `entry` has left, or `None` if the backlog is empty.
    pub(super) fn without(self, entry: &Entry) -> Option<Self> {
        Some(Self {
            messages: self.messages.checked_sub(1)?,
            bytes: self.bytes.saturating_sub(u64::from(entry.bytes)),
            retries: self.retries.saturating_sub(u64::from(entry.retried)),
        })
    }
}

/// A decoded LANE value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StoredLane {
    pub name: LaneName,
    pub pending: Backlog,
    /// All messages of an overflow lane, of which `pending` counts only those in its queue.
    pub members: Backlog,
    /// Whether the lane number is reusable. If so, `name` has an empty ordering key.
    pub is_vacant: bool,
}

/// Encodes the LANE value of a vacant lane.
pub(super) fn encode_vacant_lane(name: &LaneName) -> Vec<u8> {
    let name = LaneName { ordering: OrderingDomain::Unordered, ..name.clone() };
    let mut value = encode_lane(&name, Default::default());
    *value.last_mut().expect("lane value ends with the ordering tag") = VACANT;
    value
}

/// Encodes a LANE value.
pub(super) fn encode_lane(name: &LaneName, [pending, members]: [Backlog; 2]) -> Vec<u8> {
    let counts = [pending.messages, pending.bytes, pending.retries, members.messages, members.bytes, members.retries];
    let mut value = counts.map(u64::to_be_bytes).concat();
    for component in [name.tenant.as_str(), name.destination.as_str()] {
        value.push(u8::try_from(component.len()).expect("names are at most 63 bytes"));
        value.extend_from_slice(component.as_bytes());
    }
    value.extend_from_slice(&name.connection.0.to_be_bytes());
    match &name.ordering {
        OrderingDomain::Unordered => value.push(UNORDERED),
        OrderingDomain::Bulk => value.push(BULK),
        OrderingDomain::Overflow => value.push(OVERFLOW),
        OrderingDomain::Hash(number) => {
            value.push(HASH);
            value.extend_from_slice(&number.to_be_bytes());
        }
        OrderingDomain::Key(key) => {
            value.push(KEY);
            value.extend_from_slice(&key.fingerprint.to_be_bytes());
        }
    }
    value
}

/// Decodes a LANE value. Returns `None` if it is malformed.
pub(super) fn decode_lane(value: &[u8]) -> Option<StoredLane> {
    let mut fields = FieldReader::new(value);
    let pending = Backlog { messages: fields.u64()?, bytes: fields.u64()?, retries: fields.u64()? };
    let members = Backlog { messages: fields.u64()?, bytes: fields.u64()?, retries: fields.u64()? };
    let tenant = TenantName::from_str(fields.string()?).ok()?;
    let destination = DestinationName::from_str(fields.string()?).ok()?;
    let connection = ConnectionNumber(fields.u32()?);
    let kind = fields.u8()?;
    let ordering = match kind {
        VACANT => OrderingDomain::Key(LaneKey::default()),
        UNORDERED => OrderingDomain::Unordered,
        BULK => OrderingDomain::Bulk,
        OVERFLOW => OrderingDomain::Overflow,
        HASH => OrderingDomain::Hash(u16::from_be_bytes(fields.bytes()?)),
        KEY => OrderingDomain::Key(LaneKey { fingerprint: i64::from_be_bytes(fields.bytes()?), text: None }),
        _ => return None,
    };
    fields.finish()?;
    Some(StoredLane {
        name: LaneName { tenant, destination, connection, ordering },
        pending,
        members,
        is_vacant: kind == VACANT,
    })
}

/// Encodes an ORDER value.
pub(super) fn encode_order(ordering: Ordering) -> Vec<u8> {
    let (kind, domains) = match ordering {
        Ordering::None => (UNORDERED, 0),
        Ordering::Exact => (KEY, 0),
        Ordering::Hashed { domains } => (HASH, domains),
    };
    let mut value = vec![kind];
    value.extend_from_slice(&domains.to_be_bytes());
    value
}

/// Decodes an ORDER value. Returns `None` if it is malformed.
pub(super) fn decode_order(value: &[u8]) -> Option<Ordering> {
    let mut fields = FieldReader::new(value);
    let kind = fields.u8()?;
    let domains = u16::from_be_bytes(fields.bytes()?);
    fields.finish()?;
    match kind {
        UNORDERED => Some(Ordering::None),
        KEY => Some(Ordering::Exact),
        HASH => Some(Ordering::Hashed { domains }),
        _ => None,
    }
}

/// Identity and feed position of an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ShardState {
    pub shard: ShardId,
    /// Epoch of the last owner. Each acquisition of the shard has a higher one.
    pub epoch: u64,
    /// Sequence number up to which the feed has been applied.
    pub applied: u64,
}

impl ShardState {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut value = vec![keys::VERSION];
        value.extend_from_slice(&self.shard.0.to_be_bytes());
        value.extend_from_slice(&self.epoch.to_be_bytes());
        value.extend_from_slice(&self.applied.to_be_bytes());
        value
    }

    /// Decodes the STATE value. Returns `None` if it is malformed or has a different format version.
    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let mut fields = FieldReader::new(value);
        if fields.u8()? != keys::VERSION {
            return None;
        }
        let shard = ShardId(u16::from_be_bytes(fields.bytes()?));
        let epoch = fields.u64()?;
        let applied = fields.u64()?;
        fields.finish()?;
        Some(Self { shard, epoch, applied })
    }
}
