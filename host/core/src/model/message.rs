//! Outbound messages: their states, and the transition after each attempt.
//!
//! ```text
//!  emit ──> scheduled ──admit──> publishing ──> published
//!             │  ^ │ ^              │ │ │ └───> dead
//!             │  │ │ └─reschedule─┐ │ │ └─────> retry_wait ──admit──> publishing
//!             │  └─┼──────────────┴─┼─┼───────────┘ │
//!             │    └──> expired <───┼─┼─────────────┤
//!             └───────> cancelled <─┼─┼─────────────┘
//!                                   │ └─(no outcome known)─> uncertain ──policy──> publishing | dead
//!                                   └───> handed_off, if it is an action
//! ```
//!
//! An uncertain attempt is remembered regardless of the policy. Cancel and reschedule fail with [`TooLate`] until an
//! operator resolves the uncertainty; retries and expiry proceed as usual.
//!
//! A *claim* is not a state: it only reserves in-flight capacity in memory. Entering `publishing` is the *Publish
//! Admission*, the durable record that an attempt is starting. After it, the message can no longer be cancelled or
//! rescheduled. An *action* is a message that a pack addresses to itself, such as a named timer. It is not sent, but
//! handed off to a new run.
//!
//! A step that is a request or a sleep can travel as a message too.
//!
//! If claiming and admitting were one stage, either every waiting message would need a write, or a cancelled one could
//! be sent.

mod lifecycle;
pub mod limits;

use std::borrow::Cow;
use std::time::Duration;

use macro_rules_attribute::apply;

pub use lifecycle::{
    AttemptCompletion, Lifecycle, RedriveRejection, Resolution, TooLate, check_cancellable, is_resolvable,
};

use super::connection::ConnectionNumber;
use super::destination_lane::EndpointName;
use super::event::EVENT_TYPE_BYTES_MAX;
use super::header::Header;
use super::ids::{EventId, MessageId, WorkItemId};
use super::names::{DestinationName, PackName, TenantName};
use super::pack::GenerationNumber;
use super::queue::QueueClass;
use super::retry::RetryPolicy;
use super::step::{StepCall, StepTag};
use super::time::Timestamp;
use super::trace::TraceContext;
use crate::named_enum;

/// Maximum message size in bytes. Also the upper bound of a pack's total output limit.
pub const MESSAGE_BYTES_MAX: u32 = 64 << 20;

/// Largest body that can be sent. The rest of [`MESSAGE_BYTES_MAX`] is left for headers.
pub const BODY_BYTES_MAX: usize = MESSAGE_BYTES_MAX as usize - (1 << 20);

/// Header that carries the type of a message.
pub const TYPE_HEADER: &str = "forebay-event-type";

/// Headers that the host sets itself, and hop-by-hop headers (RFC 9110, 7.6.1).
pub const RESERVED_HEADERS: [&str; 12] = [
    "connection",
    "content-length",
    "content-type",
    "expect",
    "forebay-tenant",
    "host",
    "http2-settings",
    "keep-alive",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];
/// Header name prefixes reserved in addition to [`RESERVED_HEADERS`].
const RESERVED_HEADER_PREFIXES: [&str; 2] = ["proxy-", "webhook-"];

/// Prefix of the headers that Forebay defines, such as [`TYPE_HEADER`].
const OWN_HEADER_PREFIX: &str = "forebay-";
/// Headers that servers trust a proxy to set. They override the method, the target or the client of a request.
const OVERRIDE_HEADERS: &[&str] = &[
    "cf-connecting-ip",
    "client-ip",
    "fastly-client-ip",
    "forwarded",
    "forwarded-for",
    "front-end-https",
    "proxy",
    "remote-addr",
    "remote-user",
    "true-client-ip",
    "x-client-cert",
    "x-client-ip",
    "x-cluster-client-ip",
    "x-forwarded",
    "x-host",
    "x-host-override",
    "x-method-override",
    "x-originating-ip",
    "x-override-url",
    "x-proxy-url",
    "x-replaced-path",
    "x-request-uri",
    "x-scheme",
    "x-script-name",
    "x-url-scheme",
];
/// Prefixes of further such headers.
const OVERRIDE_HEADER_PREFIXES: &[&str] = &[
    "x-auth-request-",
    "x-envoy-",
    "x-forwarded-",
    "x-http-",
    "x-middleware-",
    "x-original-",
    "x-real-",
    "x-remote-",
    "x-rewrite-",
    "x-ssl-",
];

/// Returns the name that a receiver may take the lowercase header `name` for.
///
/// CGI, PHP and servers modelled on them turn header names into variables, and in doing so merge `-`, `_`, `.` and
/// other punctuation. Every rule about header names must therefore compare this form.
pub fn fold_header(name: &str) -> Cow<'_, str> {
    let is_folded = |character: char| !character.is_ascii_alphanumeric() && character != '-';
    if name.contains(is_folded) { name.replace(is_folded, "-").into() } else { name.into() }
}

/// Returns `true` if messages may not set the header `name`, which must be lowercase.
///
/// Checked on emit, so that the pack author sees the error, and again on send.
pub fn is_reserved_header(name: &str) -> bool {
    let folded = fold_header(name);
    RESERVED_HEADERS.contains(&&*folded)
        || RESERVED_HEADER_PREFIXES.iter().any(|prefix| folded.starts_with(prefix))
        // A message may set the other `forebay-` headers, but not in a spelling such as `forebay_event_type`. The host
        // would not recognize that as its own header, while a receiver might.
        || (folded.starts_with(OWN_HEADER_PREFIX) && folded != name)
}

/// Like [`is_reserved_header`], for a name that a tenant can choose. A pack is the operator's code, and may also set
/// the type of a message or its user agent, or override its method, target or client.
pub fn is_privileged_header(name: &str) -> bool {
    let folded = fold_header(name);
    is_reserved_header(name)
        || folded == "user-agent"
        || folded.starts_with(OWN_HEADER_PREFIX)
        || OVERRIDE_HEADERS.contains(&&*folded)
        || OVERRIDE_HEADER_PREFIXES.iter().any(|prefix| folded.starts_with(prefix))
}

/// State of a message.
#[apply(named_enum!)]
pub enum MessageState {
    /// Waiting to become due or to be claimed.
    Scheduled,
    /// Admitted: an attempt is in progress, or was when the host crashed.
    Publishing,
    /// Waiting for a retry after a failed attempt.
    #[serde(rename = "retrying")]
    #[strum(serialize = "retrying")]
    RetryWait,
    /// The outcome of an attempt is unknown.
    Uncertain,
    /// Accepted by the destination.
    Published,
    /// Cancelled before delivery.
    Cancelled,
    /// Not published before it expired.
    Expired,
    /// Permanently rejected, or out of attempts.
    #[serde(rename = "failed")]
    #[strum(serialize = "failed")]
    Dead,
    /// Passed to a flow: an action that became a WorkItem, or a failed step whose error the flow received.
    HandedOff,
}

/// What a message is for. The timeline treats all kinds alike, but users think of the last two as parts of a run.
#[apply(named_enum!)]
pub enum MessageKind {
    /// It was emitted by a flow or sent through the API, and nothing waits for its response.
    Message,
    /// The request of a step that had to wait or be retried.
    Request,
    /// The timer of a step, such as a sleep.
    Timer,
}

impl MessageKind {
    /// Returns the kind of a message that carries `step`.
    pub const fn of(step: Option<StepTag>) -> Self {
        match step {
            None => Self::Message,
            Some(StepTag { is_timer: false, .. }) => Self::Request,
            Some(StepTag { is_timer: true, .. }) => Self::Timer,
        }
    }
}

impl MessageState {
    /// Returns `true` for terminal states.
    pub const fn is_terminal(self) -> bool {
        match self {
            MessageState::Published
            | MessageState::Cancelled
            | MessageState::Expired
            | MessageState::Dead
            | MessageState::HandedOff => true,
            MessageState::Scheduled | MessageState::Publishing | MessageState::RetryWait | MessageState::Uncertain => {
                false
            }
        }
    }

    /// Returns `true` if the message is waiting for an attempt.
    pub const fn is_pending(self) -> bool {
        match self {
            MessageState::Scheduled | MessageState::RetryWait => true,
            MessageState::Publishing
            | MessageState::Uncertain
            | MessageState::Published
            | MessageState::Cancelled
            | MessageState::Expired
            | MessageState::Dead
            | MessageState::HandedOff => false,
        }
    }
}

/// A message that is not yet stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewMessage {
    /// Unique ID. A flow derives it from the event and the message's index, so that a rerun produces the same ID.
    pub id: MessageId,
    /// Target destination.
    pub destination: DestinationName,
    /// The connection that it is sent with, at the app of its destination. The first if there is no such app.
    pub connection: ConnectionNumber,
    /// Request body.
    pub body: bytes::Bytes,
    /// Value of the `content-type` header.
    pub content_type: String,
    /// Additional request headers.
    pub headers: Vec<Header>,
    /// On an ordered destination, messages with the same key are delivered in order.
    pub ordering_key: Option<String>,
    /// Key that the receiver deduplicates by, sent with the tenant as a prefix. Defaults to the message ID.
    pub idempotency_key: Option<String>,
    /// Absolute due time, used unless `due_after` is set.
    pub due_at: Timestamp,
    /// Due time relative to insertion. Measured on the store's clock, which is the database's if hosts share one.
    pub due_after: Option<Duration>,
    /// For a step that is due at once, how long its run has been at work (its *seniority*, which starts again after a
    /// sleep, a wait or many steps). An unordered lane ranks the message as if it had been due for that long, so that
    /// older runs finish first.
    pub head_start: Duration,
    /// Expiry time, if any.
    pub expire_at: Option<Timestamp>,
    /// Set if the message is an action addressed to its pack's flow.
    pub action: Option<NewAction>,
    /// Set if a flow is waiting for the response.
    pub step: Option<StepCall>,
    /// Span that created the message.
    pub trace: Option<TraceContext>,
}

impl NewMessage {
    /// Creates a message that is due as soon as it is stored.
    pub fn new(
        id: MessageId,
        destination: DestinationName,
        content_type: &str,
        body: bytes::Bytes,
        now: Timestamp,
    ) -> Self {
        Self {
            id,
            destination,
            connection: ConnectionNumber::FIRST,
            body,
            content_type: content_type.to_owned(),
            headers: Vec::new(),
            ordering_key: None,
            idempotency_key: None,
            due_at: now,
            due_after: Some(Duration::ZERO),
            head_start: Duration::ZERO,
            expire_at: None,
            action: None,
            step: None,
            trace: None,
        }
    }

    /// Returns `true` for a step with a safe method, which does not count against its lane's limit on writes.
    pub fn is_read(&self) -> bool {
        self.step.as_ref().is_some_and(|call| call.method.is_safe())
    }

    /// Returns the type in the message's [`TYPE_HEADER`], unless it is missing or malformed.
    pub fn event_type(&self) -> Option<&str> {
        let header = self.headers.iter().find(|header| header.name == TYPE_HEADER)?;
        std::str::from_utf8(&header.value).ok().filter(|text| text.len() <= EVENT_TYPE_BYTES_MAX)
    }

    /// Returns the size of the body and headers.
    pub fn bytes(&self) -> usize {
        self.body.len() + self.headers.iter().map(|header| header.name.len() + header.value.len()).sum::<usize>()
    }
}

/// Returns the [`TYPE_HEADER`] for `event_type`.
pub fn type_header(event_type: &str) -> Header {
    Header { name: TYPE_HEADER.to_owned(), value: event_type.to_owned().into() }
}

/// The action-specific fields of a [`NewMessage`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewAction {
    /// Pack-defined action name.
    pub name: String,
    /// Pack whose flow receives the action.
    pub pack: PackName,
    /// Generation of the pack that emitted the action and will apply it.
    pub generation: GenerationNumber,
}

/// A due action, as passed to the pack's `apply`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DueAction {
    /// ID of the underlying message.
    pub id: MessageId,
    /// Pack-defined action name.
    pub name: String,
    /// Pack-defined payload.
    pub body: bytes::Bytes,
    /// Scheduled time.
    pub due_at: Timestamp,
}

/// Metadata of a stored message, as used by the timeline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessageEntry {
    /// Unique ID.
    pub id: MessageId,
    /// Sequence number in the shard's feed.
    pub seq: u64,
    /// Originating event, or `None` if no flow emitted the message.
    pub event_id: Option<EventId>,
    /// WorkItem that emitted the message.
    pub work_item_id: Option<WorkItemId>,
    /// Owning tenant.
    pub tenant: TenantName,
    /// Target destination.
    pub destination: DestinationName,
    /// See [`NewMessage::connection`].
    pub connection: ConnectionNumber,
    /// Ordering key, used if the destination is ordered.
    pub ordering_key: Option<String>,
    /// Position in an ordered lane.
    pub position: u64,
    /// Current state.
    pub state: MessageState,
    /// Starts at 1 and increases with every reschedule or redrive. It is unrelated to the generation of a pack.
    pub generation: u32,
    /// Number of admitted attempts.
    pub attempt: u32,
    /// The shard's epoch at the latest Publish Admission, or 0 if there has been none. This tells a later owner whose
    /// attempt a `publishing` row is.
    pub admitted_epoch: u64,
    /// Scheduled delivery time.
    pub due_at: Timestamp,
    /// Earliest time of the next attempt: `due_at`, or later in `RetryWait`.
    pub eligible_at: Timestamp,
    /// Expiry time, if any.
    pub expire_at: Option<Timestamp>,
    /// Size of body and headers, in bytes.
    pub bytes: u32,
    /// See [`NewMessage::is_read`].
    pub is_read: bool,
    /// Set if a flow is waiting for the response.
    pub step: Option<StepTag>,
    /// Class of the run that emitted the message.
    pub queue_class: QueueClass,
    /// See [`NewMessage::head_start`]. A retry gives it up during its backoff, so as not to block the front of its
    /// lane, and regains it once it is due.
    pub head_start: Duration,
}

impl MessageEntry {
    /// Returns the endpoint of its lane.
    pub fn endpoint(&self) -> EndpointName {
        EndpointName { tenant: self.tenant.clone(), destination: self.destination.clone(), connection: self.connection }
    }
}

/// Outcome of a delivery attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The destination accepted the message.
    Published,
    /// The action becomes a WorkItem in the transaction that records this outcome.
    HandedOff,
    /// The destination definitely did not accept the message, but may later.
    Retriable {
        /// Delay requested by the destination, if any.
        retry_after: Option<Duration>,
    },
    /// The destination rejected the message permanently.
    Permanent,
    /// The message may or may not have been delivered.
    Unknown,
}

/// Handling of a message whose latest attempt has an unknown outcome.
#[apply(named_enum!)]
#[derive(schemars::JsonSchema)]
pub enum UncertainPolicy {
    /// Retry with the same idempotency key.
    Retry,
    /// Wait for an operator to resolve the message.
    Hold,
    /// Mark the message as failed.
    End,
}

impl UncertainPolicy {
    /// Returns the policy for a request that is not [safe to repeat](super::idempotence).
    pub const fn without_retry(self) -> Self {
        match self {
            Self::Retry | Self::Hold => Self::Hold,
            Self::End => Self::End,
        }
    }
}

/// Transition of a message after an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AfterAttempt {
    /// The message was delivered.
    Published,
    /// The action became a WorkItem.
    HandedOff,
    /// Retry at the given time.
    RetryAt(Timestamp),
    /// Wait for an operator to resolve the message.
    Uncertain,
    /// The message failed permanently.
    Dead,
    /// The message would expire before the next attempt.
    Expired,
}

impl AfterAttempt {
    /// Returns the resulting message state.
    pub const fn state(self) -> MessageState {
        match self {
            AfterAttempt::Published => MessageState::Published,
            AfterAttempt::HandedOff => MessageState::HandedOff,
            AfterAttempt::RetryAt(_) => MessageState::RetryWait,
            AfterAttempt::Uncertain => MessageState::Uncertain,
            AfterAttempt::Dead => MessageState::Dead,
            AfterAttempt::Expired => MessageState::Expired,
        }
    }
}

/// Decides the transition of a message after attempt number `attempt`.
///
/// `now` must be an upper bound on the current time, so that the retry is never scheduled early.
pub fn after_attempt(
    id: MessageId,
    attempt: u32,
    expire_at: Option<Timestamp>,
    outcome: &Outcome,
    retry: &RetryPolicy,
    uncertain: UncertainPolicy,
    now: Timestamp,
) -> AfterAttempt {
    let retry_after = match (outcome, uncertain) {
        (Outcome::Published, _) => return AfterAttempt::Published,
        (Outcome::HandedOff, _) => return AfterAttempt::HandedOff,
        (Outcome::Permanent, _) | (Outcome::Unknown, UncertainPolicy::End) => return AfterAttempt::Dead,
        (Outcome::Unknown, UncertainPolicy::Hold) => return AfterAttempt::Uncertain,
        (Outcome::Unknown, UncertainPolicy::Retry) => None,
        (Outcome::Retriable { retry_after }, _) => *retry_after,
    };
    let Some(backoff) = retry.outage_delay_after(attempt, id.as_bytes()) else {
        return AfterAttempt::Dead;
    };
    // The destination's `Retry-After` can lengthen the backoff up to `retry.max`, but never shorten it.
    let next = now + retry_after.map_or(backoff, |requested| requested.min(retry.max).max(backoff));
    match expire_at {
        Some(expire_at) if expire_at <= next => AfterAttempt::Expired,
        _ => AfterAttempt::RetryAt(next),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETRY: RetryPolicy =
        RetryPolicy { initial: Duration::from_secs(1), max: Duration::from_secs(600), failures_max: 4 };
    const NOW: Timestamp = Timestamp::from_millis(1_000_000);

    fn id() -> MessageId {
        MessageId::from_bytes([3; 16])
    }

    fn decide(attempt: u32, outcome: Outcome, uncertain: UncertainPolicy) -> AfterAttempt {
        after_attempt(id(), attempt, None, &outcome, &RETRY, uncertain, NOW)
    }

    #[test]
    fn unknown_outcome_follows_uncertain_policy() {
        assert!(matches!(decide(1, Outcome::Unknown, UncertainPolicy::Retry), AfterAttempt::RetryAt(at) if at > NOW));
        assert_eq!(decide(1, Outcome::Unknown, UncertainPolicy::Hold), AfterAttempt::Uncertain);
        assert_eq!(decide(1, Outcome::Unknown, UncertainPolicy::End), AfterAttempt::Dead);
    }

    #[test]
    fn message_is_dead_after_last_attempt() {
        let retriable = Outcome::Retriable { retry_after: None };
        for attempt in 1..4 {
            assert!(matches!(decide(attempt, retriable.clone(), UncertainPolicy::Hold), AfterAttempt::RetryAt(_)));
        }
        assert_eq!(decide(4, retriable, UncertainPolicy::Hold), AfterAttempt::Dead);
    }

    #[test]
    fn retry_after_is_clamped_to_backoff_and_max() {
        let after = |secs| {
            let outcome = Outcome::Retriable { retry_after: Some(Duration::from_secs(secs)) };
            match decide(1, outcome, UncertainPolicy::Hold) {
                AfterAttempt::RetryAt(at) => at.since(NOW),
                other => panic!("{other:?}"),
            }
        };
        assert!(after(0) >= Duration::from_millis(500));
        assert_eq!(after(30), Duration::from_secs(30));
        assert_eq!(after(86_400), RETRY.max);
    }

    #[test]
    fn message_expires_if_retry_is_past_expiry() {
        let retriable = Outcome::Retriable { retry_after: None };
        let expire_at = Some(NOW + Duration::from_millis(100));
        let decision = after_attempt(id(), 1, expire_at, &retriable, &RETRY, UncertainPolicy::Hold, NOW);
        assert_eq!(decision, AfterAttempt::Expired);
    }
}
