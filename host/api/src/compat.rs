//! Types for cutovers and legacy workers.
//!
//! Until a cutover is complete, an event is processed by one of the two *sides*, the pack or a legacy worker, and a
//! worker can claim events through the API.

use forebay_core::compat::{CutoverStep, ExecutionMode, LegacyStatus};
use forebay_core::model::ids::EventId;
use forebay_core::model::names::{RouteName, TenantName};
use forebay_core::model::time::Timestamp;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::HeaderValue;

/// Status of a pack's cutover. The counts cover the retained events that were offered to legacy workers.
#[apply(response!)]
pub struct Cutover {
    /// The side that receives new events.
    pub mode: ExecutionMode,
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
    /// How many of all these events have no run yet.
    // While the workers receive new events, those get no run, because a worker cannot claim an event that has one.
    pub uncovered: u64,
    /// The step that advances the cutover.
    pub next_step: CutoverStep,
    /// Obstacles to that step, with remedies.
    pub blockers: Vec<String>,
}

/// A request to take a step of a cutover.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CutoverRequest {
    /// The step to take.
    pub step: CutoverStep,
    /// New duration of legacy leases, in milliseconds: 1 second to 1 day. Initially 5 minutes.
    #[schema(minimum = 1000, maximum = 86400000)]
    pub lease_ms: Option<u64>,
}

/// An event as a legacy worker sees it.
#[apply(response!)]
#[derive(Eq)]
pub struct LegacyEvent {
    /// Event ID.
    pub id: String,
    /// Owning tenant.
    pub tenant: TenantName,
    /// Route that received the event.
    pub route: RouteName,
    /// Deduplication key.
    pub dedup_key: String,
    /// Ordering key, if the route has one.
    pub source_key: Option<String>,
    /// The provider's name for this kind of event.
    pub event_type: Option<String>,
    /// Time of admission.
    pub received_at: Timestamp,
    /// `pending`, `processing` or `failed`.
    pub status: LegacyStatus,
    /// Number of claims by legacy workers. Identifies the lease in updates.
    pub attempts: u32,
}

/// An event that a legacy worker has claimed.
#[apply(response!)]
pub struct ClaimedEvent {
    /// Fields shared with list responses.
    #[serde(flatten)]
    pub event: LegacyEvent,
    /// The webhook request.
    pub content: LegacyContent,
}

/// The content of a claimed event.
#[apply(response!)]
pub struct LegacyContent {
    /// The request's `content-type`.
    pub content_type: String,
    /// Retained request headers.
    pub headers: Vec<HeaderValue>,
    /// The complete body, in base64.
    pub body_base64: String,
}

/// Events that legacy workers may run.
#[apply(response!)]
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
    pub event: Option<EventId>,
}

/// Result of a legacy worker's claim or update.
#[apply(response!)]
pub struct LegacyClaim {
    /// The event that this request claimed, or null.
    pub claimed: Option<ClaimedEvent>,
}

/// A legacy worker's update of an event that it holds.
#[derive(Debug, Clone, Deserialize, ToSchema)]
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum LegacyAction {
    /// Renews the lease.
    Heartbeat,
    /// Makes the event pending again.
    Release,
    /// Records an error, and makes the event claimable after a delay.
    Retry,
    /// Records an error, and marks the event dead.
    Fail,
    /// Marks the event skipped.
    Skip,
    /// Marks the event processed.
    Complete,
    /// Completes the event. If its route coalesces, also claims the source's latest event and skips those in between.
    // A route coalesces if only the latest of the waiting events about one object (their source) needs processing.
    Handoff,
}
