//! Key encoding of the shard index.
//!
//! In an overflow lane (see `index::overflow`), an ordering key is identified by its hash, the *fingerprint*.
//!
//! The index follows SQL by reading changed message rows in the order of their sequence numbers (`seq`).
//!
//! Keys start with a tag and the format version. Integers are big-endian, so byte order matches numeric order.
//!
//! | family   | key                                         | value                                       |
//! |----------|---------------------------------------------|---------------------------------------------|
//! | timeline | DUE `lane, rank, seq, message`              | fields needed to claim the message          |
//! | timeline | DUE `lane, MIN, order, message` (ordered)   | fields needed to claim the message          |
//! | timeline | MEMBER `lane, fingerprint, order, message`  | the same, for a message in an overflow lane |
//! | timeline | EXPIRY `expire_at, message`                 | empty                                       |
//! | id       | ENTRY `message`                             | fields needed to derive its other keys      |
//! | id       | KEY `lane, fingerprint`                     | first member and number of members          |
//! | inflight | IN_FLIGHT `epoch, message, generation, seq` | lane and fingerprint, if it is a member     |
//! | meta     | STATE                                       | shard, owner epoch, applied sequence number |
//! | meta     | LANE `lane`                                 | lane name, queue length                     |
//! | meta     | ORDER `destination`                         | ordering mode                               |
//! | meta     | CLEAN                                       | epoch of the last clean shutdown            |
//! | meta     | WITNESS                                     | the SQL commits that the index derives from |

use std::ops::{Index, IndexMut};

use strum::{IntoStaticStr, VariantArray};

use forebay_core::model::ids::MessageId;
use forebay_core::model::names::DestinationName;
use forebay_core::model::time::Timestamp;

use super::frame::{FieldReader, encode_time};

/// Format version of all keys and values. An index with a different version is rebuilt.
pub(super) const VERSION: u8 = 12;

const DUE: u8 = 1;
const EXPIRY: u8 = 3;
const ENTRY: u8 = 4;
pub(super) const IN_FLIGHT: u8 = 5;
const STATE: u8 = 6;
pub(super) const LANE: u8 = 7;
const CLEAN: u8 = 8;
pub(super) const ORDER: u8 = 9;
const WITNESS: u8 = 10;
const MEMBER: u8 = 11;
const KEY: u8 = 13;

/// A column family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub(super) enum ColumnFamily {
    /// Lane queues and expiry times.
    Timeline,
    /// Entries by message id.
    Id,
    /// Outstanding claims.
    #[strum(serialize = "inflight")]
    InFlight,
    /// Shard and lane metadata.
    Meta,
}

impl ColumnFamily {
    pub(super) const ALL: [Self; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();

    pub(super) fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Shard-local lane identifier, assigned sequentially. It indexes the vectors that have an item per lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(super) struct LaneNumber(pub u32);

impl LaneNumber {
    pub(super) fn from_index(index: usize) -> Self {
        Self(u32::try_from(index).expect("lane count fits in u32"))
    }

    pub(super) fn index(self) -> usize {
        self.0 as usize
    }
}

impl<T> Index<LaneNumber> for Vec<T> {
    type Output = T;

    fn index(&self, number: LaneNumber) -> &T {
        &self[number.index()]
    }
}

impl<T> IndexMut<LaneNumber> for Vec<T> {
    fn index_mut(&mut self, number: LaneNumber) -> &mut T {
        &mut self[number.index()]
    }
}

/// Sort key of a message within its lane's queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    /// The rank. It is constant in a serial lane, which sends strictly by `order`, so that nothing overtakes a retry.
    /// In a MEMBER key, the fingerprint takes its place, which keeps the messages of each ordering key together.
    pub at: Timestamp,
    /// Sequence number or, in an ordered lane, the message's ordinal.
    pub order: u64,
    pub id: MessageId,
}

impl Position {
    /// The smallest possible position.
    pub(super) const FIRST: Position =
        Position { at: Timestamp::from_millis(i64::MIN), order: 0, id: MessageId::from_bytes([0; 16]) };
}

/// Identifies a claim on one version of a message.
///
/// A message's *generation* rises when it is rescheduled or sent anew, which makes older claims stale. But an
/// operator's command can also requeue a message without changing its generation, even while an earlier claim is
/// outstanding. The key therefore includes the sequence number, and each key has at most one claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct ClaimKey {
    pub id: MessageId,
    pub generation: u32,
    /// Sequence number of the row that queued the message.
    pub seq: u64,
}

/// Identifies an ordering key within an overflow lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct OverflowKey {
    pub lane: LaneNumber,
    pub fingerprint: i64,
}

impl OverflowKey {
    pub(super) fn encode(self) -> Vec<u8> {
        [&self.lane.0.to_be_bytes()[..], &self.fingerprint.to_be_bytes()].concat()
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let mut fields = FieldReader::new(value);
        let key = Self { lane: LaneNumber(fields.u32()?), fingerprint: i64::from_be_bytes(fields.bytes()?) };
        fields.finish().map(|()| key)
    }
}

/// Returns the lower bound of the keys that have `tag`.
pub(super) fn start(tag: u8) -> Vec<u8> {
    key(tag, &[])
}

pub(super) fn due(lane: LaneNumber, position: Position) -> Vec<u8> {
    positioned(DUE, lane, position)
}

/// Returns the exclusive upper bound of a lane's DUE keys.
pub(super) fn due_end(lane: LaneNumber) -> Vec<u8> {
    positioned_end(DUE, lane)
}

pub(super) fn member(lane: LaneNumber, position: Position) -> Vec<u8> {
    positioned(MEMBER, lane, position)
}

/// Returns the exclusive upper bound of a lane's MEMBER keys.
pub(super) fn member_end(lane: LaneNumber) -> Vec<u8> {
    positioned_end(MEMBER, lane)
}

pub(super) fn key_record(overflow_key: OverflowKey) -> Vec<u8> {
    key(KEY, &[&overflow_key.encode()])
}

fn positioned(tag: u8, lane: LaneNumber, position: Position) -> Vec<u8> {
    let order = position.order.to_be_bytes();
    key(tag, &[&lane.0.to_be_bytes(), &encode_time(position.at), &order, position.id.as_bytes()])
}

fn positioned_end(tag: u8, lane: LaneNumber) -> Vec<u8> {
    match lane.0.checked_add(1) {
        Some(next) => key(tag, &[&next.to_be_bytes()]),
        None => key(tag + 1, &[]),
    }
}

/// Returns the smallest key greater than `key`.
pub(super) fn successor(mut key: Vec<u8>) -> Vec<u8> {
    key.push(0);
    key
}

pub(super) fn decode_due(key: &[u8]) -> Option<Position> {
    decode_positioned(DUE, key)
}

pub(super) fn decode_member(key: &[u8]) -> Option<Position> {
    decode_positioned(MEMBER, key)
}

fn decode_positioned(tag: u8, key: &[u8]) -> Option<Position> {
    let mut fields = field_reader(tag, key)?;
    fields.u32()?;
    let position = Position { at: fields.time()?, order: fields.u64()?, id: MessageId::from_bytes(fields.bytes()?) };
    fields.finish()?;
    Some(position)
}

pub(super) fn expiry(at: Timestamp, id: MessageId) -> Vec<u8> {
    key(EXPIRY, &[&encode_time(at), id.as_bytes()])
}

/// Returns the lower bound of the EXPIRY keys at or after `at`.
pub(super) fn expiry_start(at: Timestamp) -> Vec<u8> {
    key(EXPIRY, &[&encode_time(at)])
}

pub(super) fn expiry_end() -> Vec<u8> {
    key(EXPIRY + 1, &[])
}

pub(super) fn decode_expiry(key: &[u8]) -> Option<(Timestamp, MessageId)> {
    let mut fields = field_reader(EXPIRY, key)?;
    let expiry = (fields.time()?, MessageId::from_bytes(fields.bytes()?));
    fields.finish()?;
    Some(expiry)
}

pub(super) fn entry(id: MessageId) -> Vec<u8> {
    key(ENTRY, &[id.as_bytes()])
}

pub(super) fn in_flight(epoch: u64, claim: ClaimKey) -> Vec<u8> {
    let generation = claim.generation.to_be_bytes();
    let seq = claim.seq.to_be_bytes();
    key(IN_FLIGHT, &[&epoch.to_be_bytes(), claim.id.as_bytes(), &generation, &seq])
}

pub(super) fn decode_in_flight(key: &[u8]) -> Option<(u64, ClaimKey)> {
    let mut fields = field_reader(IN_FLIGHT, key)?;
    let epoch = fields.u64()?;
    let id = MessageId::from_bytes(fields.bytes()?);
    let claim = ClaimKey { id, generation: fields.u32()?, seq: fields.u64()? };
    fields.finish()?;
    Some((epoch, claim))
}

/// Returns the STATE key. It is unversioned because its value holds the format version.
pub(super) fn state() -> Vec<u8> {
    vec![STATE]
}

/// Returns the key of the marker written last during a clean shutdown. It tells the next owner that the index lacks no
/// outcome, and need not be compared with SQL.
pub(super) fn clean_marker() -> Vec<u8> {
    key(CLEAN, &[])
}

/// Returns the key of the store's witness at the time of the latest change. The witness identifies the latest SQL
/// commits that the host had seen. If a failover or a restore has lost them, the index is discarded.
pub(super) fn witness() -> Vec<u8> {
    key(WITNESS, &[])
}

pub(super) fn lane(lane: LaneNumber) -> Vec<u8> {
    key(LANE, &[&lane.0.to_be_bytes()])
}

pub(super) fn decode_lane(key: &[u8]) -> Option<LaneNumber> {
    let mut fields = field_reader(LANE, key)?;
    let lane = LaneNumber(fields.u32()?);
    fields.finish()?;
    Some(lane)
}

pub(super) fn order(destination: &DestinationName) -> Vec<u8> {
    key(ORDER, &[destination.as_str().as_bytes()])
}

pub(super) fn decode_order(key: &[u8]) -> Option<DestinationName> {
    std::str::from_utf8(key.strip_prefix(&[ORDER, VERSION])?).ok()?.parse().ok()
}

fn key(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let mut key = Vec::with_capacity(2 + parts.iter().map(|part| part.len()).sum::<usize>() + 1);
    key.push(tag);
    key.push(VERSION);
    parts.iter().for_each(|part| key.extend_from_slice(part));
    key
}

fn field_reader(tag: u8, key: &[u8]) -> Option<FieldReader<'_>> {
    Some(FieldReader::new(key.strip_prefix(&[tag, VERSION])?))
}
