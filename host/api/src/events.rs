//! Response types for events.

use forebay_core::model::anomaly::Anomaly;
use forebay_core::model::failure::FailureClass;
use forebay_core::model::ids::{EventId, ReceiptId, WorkItemId};
use forebay_core::model::names::{PackName, RouteName, SignalName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::time::Timestamp;
use forebay_core::named_enum;
use macro_rules_attribute::apply;

use crate::{Body, Execution, HeaderValue, MessageSummary, QueueReason, RunStatus};

/// Summary of an event in a list response.
#[apply(response!)]
pub struct EventSummary {
    /// Event ID (`evt_…`).
    pub id: EventId,
    /// Tenant name.
    pub tenant: TenantName,
    /// Pack name.
    pub pack: PackName,
    /// Route on which the webhook arrived.
    pub route: RouteName,
    /// Deduplication key. Webhooks with the same key are the same event.
    pub dedup_key: String,
    /// Source key, or null if the route does not define one.
    pub source_key: Option<String>,
    /// The provider's name for this kind of event, or null if the route's rule found none.
    #[serde(rename = "type")]
    pub event_type: Option<String>,
    /// Anomalies of the webhook, such as `dedup_key_missing`.
    pub anomalies: Vec<Anomaly>,
    /// When the event was admitted.
    pub received_at: Timestamp,
    /// Body size in bytes.
    pub body_bytes: u64,
    /// Status of the event's run, even if that has continued in a successor. Null if the event is a signal.
    // An operator's replay adds an execution to the event. A successor is the execution in which a flow continues
    // afresh.
    pub status: Option<RunStatus>,
    /// Set if the event is a signal, which starts no flow.
    pub signal: Option<Signal>,
    /// What that run waits for, if it is queued.
    pub queued_for: Option<QueueReason>,
    /// When that run ended.
    pub finished_at: Option<Timestamp>,
    /// Number of times that run has been claimed.
    pub attempt: u32,
    /// When the event was first replayed, if it was.
    pub replayed_at: Option<Timestamp>,
    /// Class of the run's most recent failure.
    pub failure_class: Option<FailureClass>,
    /// Tags of the run.
    pub tags: Vec<String>,
    /// The latest run or, with a `status` of `failed` or `retrying`, all matching runs, including those of timers. A
    /// signal has none.
    pub run_ids: Vec<WorkItemId>,
    /// Sort key that gives the order in which the events of a source were first queued.
    pub position: u64,
}

/// An event, with its runs and messages.
#[apply(response!)]
pub struct EventDetail {
    /// Event ID (`evt_…`).
    pub id: EventId,
    /// ID of the webhook's receipt.
    pub receipt_id: ReceiptId,
    /// Tenant name.
    pub tenant: TenantName,
    /// Pack name.
    pub pack: PackName,
    /// Pack generation that admitted the event. Unrelated to the `generation` field in `messages`.
    pub generation: GenerationNumber,
    /// Route on which the webhook arrived.
    pub route: RouteName,
    /// Deduplication key. Webhooks with the same key are the same event.
    pub dedup_key: String,
    /// Source key, or null if the route does not define one.
    pub source_key: Option<String>,
    /// The provider's name for this kind of event, or null if the route's rule found none.
    #[serde(rename = "type")]
    pub event_type: Option<String>,
    /// Anomalies of the webhook, such as `dedup_key_missing`.
    pub anomalies: Vec<Anomaly>,
    /// When the event was admitted.
    pub received_at: Timestamp,
    /// SHA-256 of the body, in hexadecimal.
    pub payload_sha256: String,
    /// Content type of the body; empty if the request had none.
    pub content_type: String,
    /// Request headers that the route is configured to store.
    pub headers: Vec<HeaderValue>,
    /// Request body.
    pub body: Body,
    /// Number of times that the event was resent, including variants.
    pub duplicates: u64,
    /// Up to 16 duplicates that differ from the event, oldest first. They are not processed.
    pub variants: Vec<EventVariant>,
    /// Set if the event is a signal. Its only run is then a placeholder, which has ended from the start.
    pub signal: Option<Signal>,
    /// The original run and the newest 1,000 others, oldest first.
    pub runs: Vec<Execution>,
    /// Number of messages emitted for the event, including the requests of steps but not their timers.
    // The host queues steps as messages too.
    pub message_count: u64,
    /// Up to 1,000 of them, oldest first. If there are more, those that carry steps are left out.
    pub messages: Vec<MessageSummary>,
}

/// A duplicate that differs from its event in body or type.
#[apply(response!)]
pub struct EventVariant {
    /// When the variant first arrived.
    pub received_at: Timestamp,
    /// Number of times it arrived.
    pub count: u64,
    /// The provider's name for this kind of event, or null if the route's rule found none.
    #[serde(rename = "type")]
    pub event_type: Option<String>,
    /// The variant's body.
    pub body: Body,
}

/// What has become of an event that is a signal. Its key is the event's source key.
#[apply(response!)]
pub struct Signal {
    /// Name of the signal.
    pub name: SignalName,
    /// Whether a run has consumed it.
    pub state: SignalState,
    /// ID of the run that has consumed it.
    pub consumed_by: Option<WorkItemId>,
    /// When it expires, unless it is consumed first. A run that has begun by then can still receive it.
    pub expire_at: Timestamp,
}

/// State of a signal.
#[apply(named_enum!)]
pub enum SignalState {
    /// The next run that waits for it will receive it.
    Kept,
    /// A run has received it.
    Consumed,
    /// No run has waited for it in time. Only one that began before it expired can still receive it.
    Expired,
}

impl Signal {
    /// Marks a kept signal as expired if its time is up. The store has no clock, and never reports that state itself.
    pub fn check_expiry(&mut self, now: Timestamp) {
        if self.state == SignalState::Kept && self.expire_at <= now {
            self.state = SignalState::Expired;
        }
    }
}
