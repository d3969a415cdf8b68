//! Request and response types for messages.

use forebay_store::{self as store, Resolution};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa::openapi::schema::Object;

use super::{Body, HeaderValue, message_state, one_of, rfc3339, variant_names};

/// Summary of a message in a list response.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MessageSummary {
    /// Message ID (`msg_…`).
    pub id: String,
    /// ID of the event whose flow emitted the message, or null if it was sent directly.
    #[schema(required = true)]
    pub event_id: Option<String>,
    /// ID of the work item that ran the flow.
    #[schema(required = true)]
    pub work_item_id: Option<String>,
    /// The message's own type, or else that of its event.
    #[serde(rename = "type")]
    #[schema(required = true)]
    pub event_type: Option<String>,
    /// Tenant name.
    pub tenant: String,
    /// Delivery adapter: `http` for a destination, or `timer` for an action of the emitting pack.
    pub adapter: String,
    /// The destination, or `timer:PACK` for an action.
    pub destination: String,
    /// Current state.
    #[schema(schema_with = message_state)]
    pub state: String,
    /// Starts at 1 and increases with each reschedule or redrive. Unrelated to the pack generation in
    /// `action.generation`.
    pub generation: u32,
    /// Number of attempts in the current `generation`.
    pub attempt: u32,
    /// When the message is due.
    pub due_at: String,
    /// Earliest time of the next attempt: `due_at`, or later in `retry_wait`.
    pub eligible_at: String,
    /// Expiry time, after which the message is not sent.
    #[schema(required = true)]
    pub expire_at: Option<String>,
    /// Size of the body and headers, in bytes.
    pub bytes: u32,
    /// Sort key that gives the order of the messages in a lane.
    pub position: u64,
    /// When the message was created.
    pub created_at: String,
    /// When the message reached a terminal state.
    #[schema(required = true)]
    pub finished_at: Option<String>,
}

/// A message with its payload and delivery status.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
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
    #[schema(required = true)]
    pub admitted_at: Option<String>,
    /// HTTP status of the destination's last response.
    #[schema(required = true)]
    pub status: Option<u16>,
    /// Most recent delivery error.
    #[schema(required = true)]
    pub error: Option<String>,
    /// Number of attempts with an unknown outcome, across all reschedules. Any of them may have been delivered.
    pub uncertain_attempts: u32,
    /// Action details, or null if the message is addressed to a destination.
    #[schema(required = true)]
    pub action: Option<Action>,
    /// Finished attempts, oldest first: the first 10 failures, the latest 90, and the success.
    pub attempts: Vec<Attempt>,
}

/// An entry of a message's attempt log.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Attempt {
    /// Position in the log, starting at 1. Includes throttled attempts and continues after a redrive.
    pub number: u32,
    /// When the attempt was admitted.
    pub started_at: String,
    /// Duration in milliseconds, or null if the host stopped during the attempt.
    #[schema(required = true)]
    pub duration_ms: Option<u64>,
    /// HTTP status, or null if there was no response.
    #[schema(required = true)]
    pub status: Option<u16>,
    /// Error message, or null if the attempt succeeded.
    #[schema(required = true)]
    pub error: Option<String>,
    /// First KiB of the response body, with invalid UTF-8 replaced.
    pub response: String,
}

/// Deferred work that a pack scheduled for itself.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Action {
    /// Action name, as defined by the pack.
    pub name: String,
    /// Pack name.
    pub pack: String,
    /// Pack generation that applies the action. Unrelated to the message's own `generation`.
    pub generation: u32,
    /// ID of the work item that applies the action, or null until the message is handed off.
    #[schema(required = true)]
    pub work_item: Option<String>,
}

/// Request body of `POST /api/v1/messages/{id}/reschedule`. Exactly one field must be set.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Reschedule {
    /// New due time, in RFC 3339 format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(format = DateTime)]
    pub due_at: Option<String>,
    /// Delay in milliseconds, relative to the host's current time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay_ms: Option<u64>,
}

/// Request body of `POST /api/v1/messages/{id}/resolve`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Resolve {
    /// Resolution: `retry`, `published` or `dead`.
    #[schema(schema_with = resolution)]
    #[serde(rename = "as")]
    pub resolution: String,
}

/// Response to `GET /api/v1/messages/{id}/why`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MessageDiagnosis {
    /// Message ID.
    pub message: String,
    /// Lane name, without the ordering domain.
    pub lane: String,
    /// Shard that contains the message.
    pub shard: u16,
    /// Current state of the message.
    pub state: String,
    /// Code of the first applicable blocking reason, or null if the message is not held up by any.
    #[schema(required = true)]
    pub reason: Option<String>,
    /// Human-readable explanation.
    pub explanation: String,
    /// Suggested action, or null if none is needed.
    #[schema(required = true)]
    pub advice: Option<String>,
}

fn resolution() -> Object {
    one_of(variant_names(&Resolution::ALL, Resolution::as_str))
}

impl From<store::MessageSummary> for MessageSummary {
    fn from(summary: store::MessageSummary) -> Self {
        let entry = summary.entry;
        Self {
            id: entry.id.to_string(),
            event_id: entry.event_id.map(|id| id.to_string()),
            work_item_id: entry.work_item_id.map(|id| id.to_string()),
            event_type: summary.event_type,
            tenant: entry.tenant.to_string(),
            adapter: if entry.destination.is_timer() { "timer" } else { "http" }.to_owned(),
            destination: entry.destination.to_string(),
            state: entry.state.as_str().to_owned(),
            generation: entry.generation,
            attempt: entry.attempt,
            due_at: rfc3339(entry.due_at),
            eligible_at: rfc3339(entry.eligible_at),
            expire_at: entry.expire_at.map(rfc3339),
            bytes: entry.bytes,
            position: entry.position,
            created_at: rfc3339(summary.created_at),
            finished_at: summary.finished_at.map(rfc3339),
        }
    }
}

impl From<store::MessageDetail> for MessageDetail {
    fn from(detail: store::MessageDetail) -> Self {
        Self {
            summary: detail.summary.into(),
            idempotency_key: detail.payload.idempotency_key,
            content_type: detail.payload.content_type,
            headers: detail.payload.headers.into_iter().map(HeaderValue::from).collect(),
            body: Body::from_bytes(&detail.payload.body),
            admitted_at: detail.admitted_at.map(rfc3339),
            status: detail.status,
            error: detail.error,
            uncertain_attempts: detail.uncertain_attempts,
            attempts: detail.attempts.into_iter().map(Attempt::from).collect(),
            action: detail.action.map(|action| Action {
                name: action.name,
                pack: action.pack.to_string(),
                generation: action.generation.0,
                work_item: action.work_item.map(|id| id.to_string()),
            }),
        }
    }
}

impl From<store::LoggedAttempt> for Attempt {
    fn from(attempt: store::LoggedAttempt) -> Self {
        let (duration_ms, response) = attempt.trace.map(|trace| (trace.duration_ms, trace.response)).unzip();
        Self {
            number: attempt.number,
            started_at: rfc3339(attempt.started_at),
            duration_ms,
            status: attempt.status,
            error: attempt.error,
            response: String::from_utf8_lossy(&response.unwrap_or_default()).into_owned(),
        }
    }
}
