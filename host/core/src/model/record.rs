//! Records: the key-value store of a pack, for a tenant or one of its connections. The *state* of a source is
//! stored in the same way. It is the document that a pack keeps for one object that events are about, such as an order.
//!
//! A flow reads and writes records through steps, whose body is a [`RecordCall`]. The store and the test host fetch the
//! rows, and use the functions here to decide on the changes and the response.
//!
//! A *round* lets a flow delete what a provider no longer has. The flow begins a round, writes every record that still
//! exists, and then deletes those that have not been written since the round began. A flow begins a round
//! explicitly, because one can span successors and children. It is a counter under the lock on the records, and so
//! depends on no clock.

use bytes::Bytes;
use macro_rules_attribute::apply;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::json;
use serde_json::value::RawValue;

use super::account::AccountStamp;
use super::connection::{ConnectionId, StorageScope};
use super::event::Event;
use super::ids::MessageId;
use super::names::{PackName, TenantName};
use super::step::{RecordVerb, StepError, StepErrorKind, StepResponse};
use super::time::Timestamp;
use crate::named_enum;

/// Maximum number of records in one call.
pub const CALL_RECORDS_MAX: usize = 1_000;
/// Maximum size of a record's value.
pub const VALUE_BYTES_MAX: u64 = 256 << 10;

/// Upper bound of what a response adds to a record's key and value.
const RECORD_OVERHEAD_BYTES: u64 = 48;

/// Separates the records that any run of a pack can reach from those that belong to one source.
#[apply(named_enum!)]
#[derive(Default)]
pub enum RecordKind {
    /// Steps read and write it by its key.
    #[default]
    Shared,
    /// It is the state of the source whose key it has.
    State,
    // Applications follow the changes to shared records through a feed, in which a deletion needs this tombstone.
    /// It has no value, and tells the readers of the feed that the shared record with its key was deleted.
    Deleted,
}

/// Identifies a record.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordId {
    /// Owning tenant.
    pub tenant: TenantName,
    /// Owning pack.
    pub pack: PackName,
    /// Who can reach it.
    pub kind: RecordKind,
    /// Unique among the pack's records of this kind and scope.
    pub key: String,
    /// Whose it is. This comes last, so that the records with one key are neighbours in a sorted map.
    pub scope: StorageScope,
}

impl RecordId {
    /// Returns the ID under which a run with this stamp stores the state of its event's source, if there is one.
    pub fn state_of(event: &Event, stamp: &AccountStamp) -> Option<Self> {
        let key = event.source_key.clone()?;
        let Event { tenant, pack, .. } = event;
        Some(Self { tenant: tenant.clone(), pack: pack.clone(), kind: RecordKind::State, key, scope: stamp.scope() })
    }

    /// Returns the IDs that its key has in `scopes`.
    pub fn in_scopes(self, scopes: &[StorageScope]) -> impl Iterator<Item = Self> {
        scopes.iter().map(move |scope| Self { scope: scope.clone(), ..self.clone() })
    }
}

/// The content of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// JSON, unless the record is a state, whose format is up to the pack.
    pub value: Bytes,
    /// Differs after every write, so that a write can be made conditional on it. It is 0 for a state, which needs no
    /// such check, because the runs of one source execute one after another.
    pub version: u64,
    /// Time of the last write that has changed the value.
    pub updated_at: Timestamp,
    /// Time from which a state counts as deleted.
    pub expire_at: Option<Timestamp>,
}

/// Whose records a [`RecordCall`] uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reach {
    /// Those of the run's [visible scopes](AccountStamp::visible_scopes).
    Visible,
    /// Only the tenant's.
    Tenant,
    /// Those that a run of this connection uses.
    Connection(ConnectionId),
}

/// The body of a step, unless it has [`Reach::Visible`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Redirected<T> {
    Tenant(T),
    Connection(ConnectionId, T),
}

/// What a step does with records.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecordCall {
    /// Reads the records with these keys.
    Get(Vec<String>),
    /// Reads a page of records in the order of their keys.
    List(RecordRange),
    /// Makes all of these changes, or none.
    Write(Vec<RecordWrite>),
    /// Begins a round.
    BeginRound,
    /// Deletes records of a page.
    Delete {
        /// The page.
        range: RecordRange,
        /// If set, the records that have been written since this round began are spared.
        round: Option<u64>,
    },
    /// Counts the records of a page that a deletion with this round would spare and delete.
    Count {
        /// The page.
        range: RecordRange,
        /// The round.
        round: u64,
    },
}

/// A page of records in the order of their keys.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RecordRange {
    /// What the keys start with.
    pub prefix: String,
    /// The last key of the previous page.
    pub after: Option<String>,
    /// Maximum number of records.
    pub limit: u32,
}

/// A change to one record.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RecordWrite {
    /// Key of the record.
    pub key: String,
    /// Its new value, or `None` to delete it.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "deserialize_value")]
    pub value: Option<Box<RawValue>>,
    /// The version that it must have, which is 0 if it must not exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
}

/// `null` is a value like any other.
fn deserialize_value<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Box<RawValue>>, D::Error> {
    Deserialize::deserialize(deserializer).map(Some)
}

impl RecordCall {
    /// Returns the body of its step, which is JSON.
    pub fn encode(&self, reach: &Reach) -> Bytes {
        let body = match reach {
            Reach::Visible => serde_json::to_vec(self),
            Reach::Tenant => serde_json::to_vec(&Redirected::Tenant(self)),
            Reach::Connection(id) => serde_json::to_vec(&Redirected::Connection(id.clone(), self)),
        };
        body.expect("a call has only strings as keys").into()
    }

    /// Reverses [`Self::encode`].
    ///
    /// # Errors
    ///
    /// Fails if that has not returned `body`.
    pub fn decode(body: &[u8]) -> Result<(Self, Reach), serde_json::Error> {
        if !body.starts_with(br#"{"tenant":"#) && !body.starts_with(br#"{"connection":"#) {
            return Ok((serde_json::from_slice(body)?, Reach::Visible));
        }
        Ok(match serde_json::from_slice(body)? {
            Redirected::Tenant(call) => (call, Reach::Tenant),
            Redirected::Connection(id, call) => (call, Reach::Connection(id)),
        })
    }

    /// Returns the call's kind.
    pub fn verb(&self) -> RecordVerb {
        match self {
            Self::Get(_) => RecordVerb::Get,
            Self::List(_) | Self::Count { .. } => RecordVerb::List,
            // Beginning a round counts as a write. When an operator replays a failed run, it reuses the results of the
            // original run's writes instead of repeating them. It must reuse the round too: in a new round, those
            // records would count as unwritten, and be deleted.
            Self::Write(_) | Self::BeginRound | Self::Delete { .. } => RecordVerb::Write,
        }
    }

    /// Returns `true` if it stores a record `sync:NAME/seen/KEY`.
    ///
    /// The sync helpers of all SDKs and releases do that for a new or changed row, before they save it in their table.
    /// Without a `KEY`, the record is the sync's revision, which a deletion changes too.
    pub fn stores_sync_entry(&self) -> bool {
        let Self::Write(writes) = self else { return false };
        let stored = writes.iter().filter(|write| write.value.is_some());
        stored
            .filter_map(|write| write.key.strip_prefix("sync:")?.split_once('/'))
            .any(|(_, rest)| rest.strip_prefix("seen/").is_some_and(|key| !key.is_empty()))
    }

    /// Chooses the records for the response to a read, and returns their number.
    ///
    /// `found` has the keys and sizes of those that match, in order. For a list, it may exceed the limit.
    ///
    /// # Errors
    ///
    /// [`StepErrorKind::TooLarge`] if the records exceed `bytes_max`. A range is cut short instead, unless not even its
    /// first record fits.
    pub fn count_returned(&self, found: &[(String, u64)], bytes_max: u64) -> Result<usize, StepError> {
        let mut total = RECORD_OVERHEAD_BYTES;
        let mut fitting: usize = 0;
        for (key, bytes) in found {
            let key_bytes = json!(key).to_string().len() as u64;
            total += key_bytes + bytes + RECORD_OVERHEAD_BYTES;
            // The last key is repeated as `next`.
            if total + key_bytes > bytes_max {
                break;
            }
            fitting += 1;
        }
        match self {
            Self::List(range) | Self::Delete { range, .. } | Self::Count { range, .. } if fitting > 0 => {
                Ok(fitting.min(range.limit as usize))
            }
            _ if fitting == found.len() => Ok(fitting),
            _ => Err(StepError {
                kind: StepErrorKind::TooLarge,
                message: format!("the records exceed `limits.response_kib` ({bytes_max} bytes): read fewer at once"),
            }),
        }
    }

    /// Returns the round of a deletion or a count, if it has one.
    pub fn round(&self) -> Option<u64> {
        match self {
            Self::Delete { round, .. } => *round,
            Self::Count { round, .. } => Some(*round),
            Self::Get(_) | Self::List(_) | Self::Write(_) | Self::BeginRound => None,
        }
    }

    /// Decides on a deletion or a count, and returns its response and the keys to delete.
    ///
    /// `found` has the keys of its range in order, each with the round of its last write. It may exceed the limit.
    ///
    /// # Errors
    ///
    /// Refuses a round after the `current` one, which would spare nothing.
    pub fn decide_deletion(
        &self,
        found: &[(String, u64)],
        current: u64,
        bytes_max: u64,
    ) -> Result<(StepResponse, Vec<String>), StepError> {
        let round = self.round();
        if round.is_some_and(|round| !(1..=current).contains(&round)) {
            let message = "the round has not begun: pass the number that beginning it has returned".to_owned();
            return Err(StepError { kind: StepErrorKind::Refused, message });
        }
        let count = self.count_returned(&Vec::from_iter(found.iter().map(|(key, _)| (key.clone(), 0))), bytes_max)?;
        let unseen = found[..count].iter().filter(|(_, seen)| round.is_none_or(|round| *seen < round));
        let (mut response, deleted) = if let Self::Count { .. } = self {
            let missing = unseen.count();
            (json!({ "found": count - missing, "missing": missing }), Vec::new())
        } else {
            let deleted = Vec::from_iter(unseen.map(|(key, _)| key.clone()));
            (json!({ "deleted": deleted }), deleted)
        };
        if count < found.len() {
            response["next"] = json!(found[count - 1].0);
        }
        Ok((StepResponse::ok(response.to_string()), deleted))
    }
}

/// Returns the response to the beginning of a round.
pub fn round_response(round: u64) -> StepResponse {
    StepResponse::ok(json!({ "round": round }).to_string())
}

/// Returns the response to a read. If it leaves records out, they follow the key `next`.
pub fn read_response(records: &[(String, Record)], next: Option<&str>) -> StepResponse {
    let list = Vec::from_iter(records.iter().map(|(key, record)| record_json(key, record))).join(",");
    StepResponse::ok(match next {
        Some(next) => format!(r#"{{"records":[{list}],"next":{}}}"#, json!(next)),
        None => format!(r#"{{"records":[{list}]}}"#),
    })
}

/// Formats a record for a response. Its value is already JSON, and is inserted as it is.
fn record_json(key: &str, Record { value, version, .. }: &Record) -> String {
    format!(r#"{{"key":{},"version":{version},"value":{}}}"#, json!(key), String::from_utf8_lossy(value))
}

/// Decides on the `writes` of the step that has this `message` ID, given the current version of each key.
///
/// Returns the response, and the new content of each record, which is `None` if it is to be deleted.
pub fn decide_writes(
    writes: Vec<RecordWrite>,
    version_of: impl Fn(&str) -> Option<u64>,
    message: MessageId,
    now: Timestamp,
) -> (StepResponse, Vec<(String, Option<Record>)>) {
    let mut conflicts = Vec::new();
    for write in &writes {
        if write.version.is_some_and(|expected| expected != version_of(&write.key).unwrap_or(0)) {
            conflicts.push(&write.key);
        }
    }
    if !conflicts.is_empty() {
        return (StepResponse::new(409, Vec::new(), json!({ "conflicts": conflicts }).to_string()), Vec::new());
    }
    // The version derives from the message ID, because a counter would repeat its values once a record has been
    // deleted. It has 48 bits, which JavaScript's numbers hold exactly.
    let version = 1 + (u128::from_be_bytes(*message.as_bytes()) % (1 << 48)) as u64;
    let record = |value: Box<RawValue>| Record {
        value: Bytes::copy_from_slice(value.get().as_bytes()),
        version,
        updated_at: now,
        expire_at: None,
    };
    let changes = writes.into_iter().map(|write| (write.key, write.value.map(record))).collect();
    (StepResponse::ok(json!({ "version": version }).to_string()), changes)
}

/// Returns how many bytes the [`RecordCall`] with this JSON can read, if its response may have `response_bytes_max`.
///
/// The store executes a read in the transaction that stores the step, and adds the result to the run's journal. It
/// needs this bound beforehand, to estimate the size of that transaction.
pub fn read_bytes_max(call: &[u8], response_bytes_max: u64) -> u64 {
    let records = match RecordCall::decode(call).map(|(call, _)| call) {
        Ok(RecordCall::Get(keys)) => keys.len() as u64,
        Ok(RecordCall::List(range) | RecordCall::Delete { range, .. }) => u64::from(range.limit),
        // The response has only two numbers and a key.
        Ok(RecordCall::Count { .. }) => 1,
        Ok(RecordCall::Write(_) | RecordCall::BeginRound) | Err(_) => 0,
    };
    response_bytes_max.min(records * VALUE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sweep(round: u64) -> RecordCall {
        RecordCall::Delete { range: RecordRange { prefix: String::new(), after: None, limit: 9 }, round: Some(round) }
    }

    #[test]
    fn sweep_needs_a_round_that_has_begun() {
        let found = [("a".to_owned(), 0), ("b".to_owned(), 1), ("c".to_owned(), 2)];
        for (round, expected) in [(0, None), (1, Some("a")), (2, Some("ab")), (3, None)] {
            let deleted = sweep(round).decide_deletion(&found, 2, 1_024).ok().map(|(_, keys)| keys.concat());
            assert_eq!(deleted.as_deref(), expected, "round {round}");
        }
    }

    #[test]
    fn count_deletes_nothing() {
        let found = [("a", 0), ("b", 1), ("c", 2), ("d", 2), ("e", 0)].map(|(key, seen)| (key.to_owned(), seen));
        let count = RecordCall::Count { range: RecordRange { prefix: String::new(), after: None, limit: 4 }, round: 2 };
        let (response, deleted) = count.decide_deletion(&found, 2, 1_024).unwrap();
        let body: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
        assert_eq!((body, deleted.len()), (json!({"found": 2, "missing": 2, "next": "d"}), 0));
    }

    #[test]
    fn state_belongs_to_one_tenant_pack_and_source() {
        crate::testing::assert_parts_matter(|[tenant, pack, source]| {
            let event = Event {
                tenant: tenant.parse().unwrap(),
                pack: pack.parse().unwrap(),
                source_key: Some(source.to_owned()),
                ..crate::testing::event()
            };
            let id = RecordId::state_of(&event, &AccountStamp::default()).unwrap();
            assert_eq!(id.kind, RecordKind::State, "steps could reach it");
            id
        });
    }
}
