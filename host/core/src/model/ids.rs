//! Typed identifiers.
//!
//! All but [`ShardId`] are newtypes around a UUIDv7, so IDs sort by creation time. The string form is a type
//! prefix followed by 32 hex digits (`evt_0192…`), which makes IDs recognizable in logs.

use std::fmt;
use std::str::FromStr;

use uuid::Uuid;

use super::time::Timestamp;
use crate::text::{string_schema, text_form};

/// Length of the timestamp with which an ID begins.
const TIMESTAMP_BYTES: usize = 6;

/// Error returned when parsing a malformed identifier.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not {kind} id: expected `{prefix}_` and 32 hex digits")]
pub struct ParseIdError {
    text: String,
    kind: &'static str,
    prefix: &'static str,
}

macro_rules! identifier {
    ($(#[$doc:meta])* $name:ident $(as $schema_name:ident)?, $prefix:literal, $kind:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Uuid);

        impl $name {
            /// Creates an ID from a timestamp and random bytes.
            pub fn new(now: Timestamp, entropy: [u8; 10]) -> Self {
                Self(uuid_v7(now, entropy))
            }

            /// Returns the 16-byte storage form.
            pub fn as_bytes(&self) -> &[u8; 16] {
                self.0.as_bytes()
            }

            /// Returns the bytes that follow the timestamp. In the ID of a child run or a timer they derive from the
            /// run that created it, so they stay the same if the database loses that ID and it is created again.
            pub fn untimed(&self) -> &[u8] {
                &self.as_bytes()[TIMESTAMP_BYTES..]
            }

            /// Returns the time with which the ID was created.
            pub fn time(&self) -> Timestamp {
                let mut millis = [0; 8];
                millis[8 - TIMESTAMP_BYTES..].copy_from_slice(&self.as_bytes()[..TIMESTAMP_BYTES]);
                Timestamp::from_millis(i64::from_be_bytes(millis))
            }

            /// Replaces the timestamp, so that the ID sorts after those that have been created since. IDs that had the
            /// same one keep their order.
            pub fn with_time(self, now: Timestamp) -> Self {
                let mut entropy = [0; 10];
                entropy.copy_from_slice(self.untimed());
                Self::new(now, entropy)
            }

            /// Creates an ID from its storage form.
            pub const fn from_bytes(bytes: [u8; 16]) -> Self {
                Self(Uuid::from_bytes(bytes))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "_{}"), self.0.simple())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                parse_hex(text, concat!($prefix, "_")).map(Self).ok_or_else(|| ParseIdError {
                    text: super::redact::quotable(text),
                    kind: $kind,
                    prefix: $prefix,
                })
            }
        }

        text_form!($name $(as $schema_name)?, string_schema().pattern(Some(concat!("^", $prefix, "_[0-9a-f]{32}$"))));
    };
}

identifier!(
    /// Identifies the stored record of one webhook request, which may carry several Events.
    ReceiptId,
    "rcp",
    "a receipt"
);
identifier!(
    /// Identifies an Event.
    EventId,
    "evt",
    "an event"
);
identifier!(
    /// Identifies a WorkItem, the queue row of one execution of a flow. Users know it as a run.
    WorkItemId as RunId,
    "run",
    "a run"
);
identifier!(
    /// Identifies an outbound message. The host's [idempotency keys](super::keys) have the same form.
    MessageId,
    "msg",
    "a message"
);
identifier!(
    /// Identifies a response body in the object store.
    BlobId,
    "blob",
    "a blob"
);
identifier!(
    /// Token that a host writes to the queue rows that it claims. Every later transition must present it, so a host
    /// that has lost its lease can no longer change them.
    LeaseToken,
    "lease",
    "a lease"
);
identifier!(
    /// Identifies a host process. Regenerated on every start.
    HostId,
    "host",
    "a host"
);
identifier!(
    /// Identifies an entry of the audit log.
    AuditId,
    "aud",
    "an audit entry"
);

/// Zero-based Delay Shard number.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize, utoipa::ToSchema,
)]
// A Delay Shard is a partition of the pending messages, which one host owns at a time.
pub struct ShardId(pub u16);

fn uuid_v7(now: Timestamp, entropy: [u8; 10]) -> Uuid {
    let millis = u64::try_from(now.as_millis()).unwrap_or(0);
    uuid::Builder::from_unix_timestamp_millis(millis, &entropy).into_uuid()
}

fn parse_hex(text: &str, prefix: &str) -> Option<Uuid> {
    let digits = text.strip_prefix(prefix)?;
    // `Uuid::try_parse` also accepts hyphens and braces; allow only the canonical form.
    if digits.len() != 32 || !digits.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
        return None;
    }
    Uuid::try_parse(digits).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_round_trips() {
        let id = EventId::new(Timestamp::from_millis(1_700_000_000_000), [7; 10]);
        assert_eq!(id.to_string().parse::<EventId>().unwrap(), id);
        assert_eq!(EventId::from_bytes(*id.as_bytes()), id);
    }

    #[test]
    fn non_canonical_ids_are_rejected() {
        let id = EventId::new(Timestamp::from_millis(1), [1; 10]).to_string();
        for invalid in ["", "evt_", &id.to_uppercase(), &id.replace("evt", "msg"), &format!("{id}0"), "evt_{}"] {
            assert!(invalid.parse::<EventId>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn ids_sort_by_creation_time() {
        let early = MessageId::new(Timestamp::from_millis(1_000), [255; 10]);
        let late = MessageId::new(Timestamp::from_millis(1_001), [0; 10]);
        assert!(early < late);
    }
}
