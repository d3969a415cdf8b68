//! Request and response types for messages.
//!
//! Besides those that flows emit and applications send, messages also carry actions, and the requests and timers of a
//! flow's steps.

use std::collections::BTreeMap;

use forebay_core::lanes::BlockReason;
use forebay_core::model::ids::{EventId, MessageId, ShardId, WorkItemId};
use forebay_core::model::message::{MessageKind, MessageState, Resolution};
use forebay_core::model::names::{DestinationName, PackName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::time::Timestamp;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use crate::{Body, HeaderValue};

/// Summary of a message in a list response.
#[apply(response!)]
pub struct MessageSummary {
    /// Message ID (`msg_…`).
    pub id: MessageId,
    /// ID of the event whose flow emitted the message, or null if it was sent directly.
    pub event_id: Option<EventId>,
    /// ID of the run that emitted the message.
    pub run_id: Option<WorkItemId>,
    /// The message's own type, or else that of its event.
    #[serde(rename = "type")]
    pub event_type: Option<String>,
    /// Tenant name.
    pub tenant: TenantName,
    /// Whether it is a message of its own, or carries a step.
    pub kind: MessageKind,
    /// Delivery adapter: `http` for a destination, or `timer` for an action of the emitting pack.
    pub adapter: String,
    /// The destination, or `timer:PACK` for an action.
    pub destination: DestinationName,
    /// Number of the connection that it is sent with, such as 2 for `gmail.2`. Null for the first, or if it needs none.
    pub connection: Option<u32>,
    /// Current state.
    pub state: MessageState,
    /// Starts at 1 and increases with each reschedule or redrive. Unrelated to the pack generation in
    /// `action.generation`.
    // To redrive a message is to send it again after it has failed.
    pub generation: u32,
    /// Number of attempts in the current `generation`.
    pub attempt: u32,
    /// When the message is due.
    pub due_at: Timestamp,
    /// Earliest time of the next attempt: `due_at`, or later if it is `retrying`.
    pub eligible_at: Timestamp,
    /// Expiry time, after which the message is not sent.
    pub expire_at: Option<Timestamp>,
    /// Size of the body and headers, in bytes.
    pub bytes: u32,
    /// Sort key that gives the order of the messages in a lane. For a tenant's token it is the time of creation, and
    /// messages with the same one are in the reverse order of their list.
    pub position: u64,
    /// Number of the step that the message carries, or null if it is not a step.
    pub step: Option<u32>,
    /// When the message was created.
    pub created_at: Timestamp,
    /// When the message reached a terminal state.
    pub finished_at: Option<Timestamp>,
}

/// A message with its payload and delivery status.
#[apply(response!)]
pub struct MessageDetail {
    /// Fields shared with list responses.
    #[serde(flatten)]
    pub summary: MessageSummary,
    /// Key that the receiver can use to detect duplicates, sent as `webhook-id`.
    pub idempotency_key: String,
    /// Content type of the body.
    pub content_type: String,
    /// Additional request headers.
    pub headers: Vec<HeaderValue>,
    /// Request body.
    pub body: Body,
    /// Time at which the last attempt was admitted.
    // An attempt is admitted when its start is durably recorded. From then on, the message cannot be cancelled.
    pub admitted_at: Option<Timestamp>,
    /// HTTP status of the destination's last response.
    pub status: Option<u16>,
    /// Most recent delivery error.
    pub error: Option<String>,
    /// Number of attempts with an unknown outcome, across all reschedules. Any of them may have been delivered.
    pub uncertain_attempts: u32,
    /// Action details, or null if the message is addressed to a destination.
    pub action: Option<Action>,
    /// Finished attempts, oldest first: the first 10 failures, the latest 90, and the success.
    pub attempts: Vec<Attempt>,
}

/// An entry of a message's attempt log.
#[apply(response!)]
pub struct Attempt {
    /// Position in the log, starting at 1. Includes throttled attempts and continues after a redrive.
    pub number: u32,
    /// When the attempt was admitted.
    pub started_at: Timestamp,
    /// Duration in milliseconds, or null if the host stopped during the attempt.
    pub duration_ms: Option<u64>,
    /// HTTP status, or null if there was no response.
    pub status: Option<u16>,
    /// Error message, or null if the attempt succeeded.
    pub error: Option<String>,
    /// First KiB of the response body, with invalid UTF-8 replaced.
    pub response: String,
}

/// Deferred work that a pack scheduled for itself.
#[apply(response!)]
pub struct Action {
    /// Action name, as defined by the pack.
    pub name: String,
    /// Pack name.
    pub pack: PackName,
    /// Pack generation that applies the action. Unrelated to the message's own `generation`.
    pub generation: GenerationNumber,
    /// ID of the run that applies the action, or null until the message is handed off.
    // An action is not sent anywhere. When it is due, it is handed off as a run.
    pub run: Option<WorkItemId>,
}

/// Request body of `POST /api/v1/messages/{id}/reschedule`. Exactly one field must be set.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Reschedule {
    /// New due time, in RFC 3339 format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub due_at: Option<Timestamp>,
    /// Delay in milliseconds, relative to the host's current time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay_ms: Option<u64>,
}

/// Request body of `POST /api/v1/messages/{id}/resolve`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Resolve {
    /// The decision.
    #[serde(rename = "as")]
    // An operator says what has become of a message that the receiver may or may not have processed.
    pub resolution: Resolution,
    /// The response of a step that was carried out. Without it, the step ends with the error `uncertain`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::request::object")]
    pub response: Option<SuppliedResponse>,
}

/// The response that a flow receives for a step which is resolved as `published`. It has at most one kind of body.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SuppliedResponse {
    /// HTTP status, from 200 to 399. Defaults to 200.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::request::whole_number")]
    pub status: Option<u32>,
    /// Up to 64 headers.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
    /// Any JSON value but null. The `content-type` defaults to `application/json`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<serde_json::Value>)]
    pub body: Option<Box<RawValue>>,
    /// A text body.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body_text: Option<String>,
    /// A binary body, in padded base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body_base64: Option<String>,
}

/// Response to `GET /api/v1/messages/{id}`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct DiagnosedMessage {
    /// The message.
    #[serde(flatten)]
    pub message: MessageDetail,
    /// Present only with `why=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub diagnosis: Option<MessageDiagnosis>,
}

/// Why a message has not been sent.
#[apply(response!)]
pub struct MessageDiagnosis {
    /// Message ID.
    pub message: MessageId,
    /// Lane name, without the ordering domain.
    // An ordered lane is split further by key.
    pub lane: String,
    /// Shard that contains the message.
    pub shard: ShardId,
    /// Current state of the message.
    pub state: MessageState,
    /// Code of the first applicable blocking reason, or null if the message is not held up by any.
    pub reason: Option<BlockReason>,
    /// Human-readable explanation.
    pub explanation: String,
    /// Suggested action, or null if none is needed.
    pub advice: Option<String>,
}
