//! Events: immutable records of provider webhooks.
//!
//! The host also stores an Event for whatever else starts a run, such as an API call or another run. Its *dedup key*
//! makes a repeated delivery or call the same Event.

use bytes::Bytes;
use macro_rules_attribute::apply;
use sha2::{Digest, Sha256};

use super::header::Header;
use super::ids::{EventId, ReceiptId, WorkItemId};
use super::names::{PackName, RouteName, TenantName};
use super::pack::GenerationNumber;
use super::time::Timestamp;
use super::trace::TraceContext;
use crate::named_enum;

/// Maximum length of an event's or message's content type, in bytes. Far above any real provider's.
pub const CONTENT_TYPE_BYTES_MAX: usize = 1_024;

/// Maximum length of a stored dedup key or source key, in bytes.
pub const KEY_BYTES_MAX: usize = 512;

/// Prefix of the dedup keys of the Events that come from the API. No webhook's key has it.
pub const API_KEY_PREFIX: &str = "forebay:";

/// Prefix of the dedup keys of the Events that start the flows which run when a tenant connects or disconnects an
/// account at a provider. It extends [`API_KEY_PREFIX`] in a way that no key from the API does, so only the host can
/// create such an Event.
pub const CONNECTION_KEY_PREFIX: &str = "forebay:connection:";

/// What a key is to its event or message. The same text can stand for unrelated things in each kind.
#[apply(named_enum!)]
pub enum KeyKind {
    /// The source key of an event.
    Source,
    /// The dedup key of a webhook.
    Dedup,
    /// The idempotency key of a start, a signal or a message.
    Idempotency,
    /// The ordering key of a message.
    Ordering,
}

impl KeyKind {
    /// The kinds that an event has.
    pub const OF_EVENTS: [Self; 3] = [Self::Source, Self::Dedup, Self::Idempotency];
    /// The kinds that a message has.
    pub const OF_MESSAGES: [Self; 2] = [Self::Ordering, Self::Idempotency];
}

/// Returns what precedes the `#` and the 32 digits in the dedup key of an Event that has reused `key`.
///
/// A webhook with a known dedup key but another payload must still be kept. It is stored under this stem, followed by
/// `#` and a digest of its content, so a search for `key` can find it by the stem.
pub fn reused_key_stem(key: &str) -> String {
    const SUFFIX_BYTES: usize = 33;
    if key.len() + SUFFIX_BYTES <= KEY_BYTES_MAX {
        return key.to_owned();
    }
    // A digest stands for the end of a long key, so that a search tells it from others with the same beginning.
    let digest = Sha256::digest(key);
    let digest = u128::from_be_bytes(std::array::from_fn(|index| digest[index]));
    format!("{}~{digest:032x}", &key[..key.floor_char_boundary(KEY_BYTES_MAX - 2 * SUFFIX_BYTES)])
}

/// Maximum length of an event's type, in bytes.
pub const EVENT_TYPE_BYTES_MAX: usize = 128;

/// A received event, as passed to a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// Unique ID.
    pub id: EventId,
    /// The stored record of the HTTP request that carried the event. The events of a batch share one.
    pub receipt_id: ReceiptId,
    /// Owning tenant.
    pub tenant: TenantName,
    /// Pack that owns the route.
    pub pack: PackName,
    /// The version of the pack that was active when the event arrived. Its runs may use another.
    pub generation: GenerationNumber,
    /// Route that received the event.
    pub route: RouteName,
    /// Set for a *successor*, the execution in which a long flow continues with an empty journal. It is the route,
    /// schedule or flow with which the run began, whose ordering still applies.
    pub chain_route: Option<RouteName>,
    /// A digest of what makes it this Event. It is no secret. A run's idempotency keys and random values derive from
    /// it, so they stay the same if the database loses its latest commits and the Event is stored again.
    pub identity: [u8; 32],
    /// Key of the object that the event describes, if the route orders by source.
    pub source_key: Option<String>,
    /// Deduplication key: webhooks with the same key are the same Event.
    pub dedup_key: String,
    /// The provider's name for this kind of event.
    pub event_type: Option<String>,
    /// SHA-256 of the raw body.
    pub payload_digest: [u8; 32],
    /// The request's `content-type`, empty if it had none.
    pub content_type: String,
    /// Request headers retained by the route, in arrival order, with lowercase names.
    pub headers: Vec<Header>,
    /// Raw body.
    pub body: Bytes,
    /// Time of admission.
    pub received_at: Timestamp,
    /// Span that admitted the event. Not visible to the guest.
    pub trace: Option<TraceContext>,
    /// The later events that its run has [collected](super::source_rules), oldest first.
    pub collected: Vec<Event>,
}

impl Event {
    /// Returns the size of its body and those of the events that it has collected.
    pub fn body_bytes(&self) -> usize {
        self.body.len() + self.collected.iter().map(|event| event.body.len()).sum::<usize>()
    }

    /// Returns the dedup key as the flow sees it. That stays the same if the Event is created again, after the database
    /// has lost its latest commits.
    ///
    /// The stored key of a child run, which another run has started, is its ID. That begins with the time of its
    /// creation, which would differ, and so is left out. The rest derives from the parent.
    pub fn lasting_key(&self) -> &str {
        lasting_key(self.id, &self.dedup_key)
    }
}

/// Returns the [`Event::lasting_key`] of the Event with this ID and dedup key.
pub fn lasting_key(id: EventId, key: &str) -> &str {
    // A child's WorkItem has the same ID bytes as its Event. Each byte is two hex digits.
    let is_child = key.starts_with("run_") && key == WorkItemId::from_bytes(*id.as_bytes()).to_string();
    if is_child { &key[key.len() - 2 * id.untimed().len()..] } else { key }
}
