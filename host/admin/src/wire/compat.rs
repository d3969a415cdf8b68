//! Types for cutovers and legacy workers.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use forebay_store as store;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{HeaderValue, rfc3339, syntax};

/// Status of a pack's cutover. The counts cover the retained events that were offered to legacy workers.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Cutover {
    /// `native`, `legacy`, `mixed` or `draining`.
    pub mode: String,
    /// How long a legacy worker's lease lasts after its claim or heartbeat, in milliseconds.
    pub lease_ms: u64,
    /// Pending or failed events, which neither side holds.
    pub waiting: u64,
    /// Events that a legacy worker is processing.
    pub legacy_processing: u64,
    /// Events that a legacy worker has finished.
    pub legacy_finished: u64,
    /// Events that were transferred to the pack.
    pub transferred: u64,
    /// How many of all these events have no work item yet.
    pub uncovered: u64,
    /// The step that advances the cutover.
    pub next_step: String,
    /// Obstacles to that step, with remedies.
    pub blockers: Vec<String>,
}

/// A request to take a step of a cutover.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CutoverRequest {
    /// `start`, `backfill`, `drain`, `finish` or `rollback`.
    #[schema(schema_with = step)]
    pub step: String,
    /// New duration of legacy leases, in milliseconds: 1 second to 1 day. Initially 5 minutes.
    #[schema(minimum = 1000, maximum = 86400000)]
    pub lease_ms: Option<u64>,
}

/// An event as a legacy worker sees it.
#[derive(Debug, Serialize, ToSchema)]
pub struct LegacyEvent {
    /// Event ID.
    pub id: String,
    /// Owning tenant.
    pub tenant: String,
    /// Route that received the event.
    pub route: String,
    /// Deduplication key.
    pub dedup_key: String,
    /// Ordering key, if the route has one.
    pub source_key: Option<String>,
    /// The provider's name for this kind of event.
    pub event_type: Option<String>,
    /// Time of admission.
    pub received_at: String,
    /// `pending`, `processing` or `failed`.
    pub status: String,
    /// Number of claims by legacy workers. Identifies the lease in updates.
    pub attempts: u32,
    /// Present only in a claim.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content: Option<LegacyContent>,
}

/// The content of a claimed event.
#[derive(Debug, Serialize, ToSchema)]
pub struct LegacyContent {
    /// The request's `content-type`.
    pub content_type: String,
    /// Retained request headers.
    pub headers: Vec<HeaderValue>,
    /// The complete body, in base64.
    pub body_base64: String,
}

/// Events that legacy workers may run.
#[derive(Debug, Serialize, ToSchema)]
pub struct LegacyEvents {
    /// The events, oldest first.
    pub items: Vec<LegacyEvent>,
}

/// A legacy worker's request for an event.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LegacyClaimRequest {
    /// The worker's name: 1 to 255 bytes.
    #[schema(min_length = 1, max_length = 255)]
    pub worker: String,
    /// Restricts the claim to the event with this ID.
    #[schema(value_type = Option<syntax::EventId>)]
    pub event: Option<String>,
}

/// Result of a legacy worker's claim or update.
#[derive(Debug, Serialize, ToSchema)]
pub struct LegacyClaim {
    /// The event that this request claimed, or null.
    #[schema(required = true)]
    pub claimed: Option<LegacyEvent>,
}

/// A legacy worker's update of an event that it holds.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LegacyUpdate {
    /// The name that the claim used.
    pub worker: String,
    /// The event's `attempts`, as returned by the claim.
    pub attempts: u32,
    /// Operation to apply.
    pub action: LegacyAction,
    /// Error to record with `retry` or `fail`.
    pub error: Option<String>,
    /// Delay of a `retry`, in milliseconds.
    #[serde(default)]
    pub delay_ms: u32,
}

/// A legacy worker's operation on an event that it holds.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "the variants are those of `forebay_store::LegacyAction`, documented there")]
pub enum LegacyAction {
    Heartbeat,
    Release,
    Retry,
    Fail,
    Skip,
    Complete,
    Handoff,
}

impl From<store::CutoverStatus> for Cutover {
    fn from(status: store::CutoverStatus) -> Self {
        Self {
            mode: status.mode.to_string(),
            lease_ms: u64::try_from(status.lease.as_millis()).unwrap_or(u64::MAX),
            waiting: status.waiting,
            legacy_processing: status.legacy_processing,
            legacy_finished: status.legacy_finished,
            transferred: status.transferred,
            uncovered: status.uncovered,
            next_step: status.mode.next_step().to_string(),
            blockers: status.blockers(),
        }
    }
}

impl From<store::LegacySummary> for LegacyEvent {
    fn from(event: store::LegacySummary) -> Self {
        Self {
            id: event.id,
            tenant: event.tenant.to_string(),
            route: event.route.to_string(),
            dedup_key: event.dedup_key,
            source_key: event.source_key,
            event_type: event.event_type,
            received_at: rfc3339(event.received_at),
            status: event.status.to_string(),
            attempts: event.attempts,
            content: None,
        }
    }
}

impl From<store::LegacyEvent> for LegacyEvent {
    fn from(store::LegacyEvent { summary, content_type, headers, body }: store::LegacyEvent) -> Self {
        let headers = headers.into_iter().map(HeaderValue::from).collect();
        Self {
            content: Some(LegacyContent { content_type, headers, body_base64: STANDARD.encode(body) }),
            ..summary.into()
        }
    }
}

fn step() -> utoipa::openapi::Object {
    super::one_of(vec!["start", "backfill", "drain", "finish", "rollback"])
}
