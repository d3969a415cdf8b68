//! Request and response types for previews and flow outcomes. Pack test fixtures use the same outcome format.
//!
//! A *preview* runs past events with another generation of a pack, without side effects, and compares each [`Outcome`]
//! with that of a baseline.

use std::ops::AddAssign;

use forebay_core::model::blob::Attachment;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::{DestinationName, PackName, RouteName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::step::StepKind;
use forebay_core::model::time::Timestamp;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Maximum number of events in one preview or verification.
pub const PREVIEW_EVENTS_MAX: u32 = 10_000;

/// Maximum number of [`StepConflict`]s in one response. The rest are only counted.
pub const REPORTED_CONFLICTS_MAX: usize = 10;

/// Request body of `POST /api/v1/packs/{pack}/preview`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PreviewRequest {
    /// The generation to preview.
    pub generation: GenerationNumber,
    /// Number of most recent events to run.
    #[schema(minimum = 1, maximum = 10000)]
    pub last: u32,
    /// Baseline to compare with: `active`, `recorded` or a generation number.
    #[schema(pattern = "^(active|recorded|[+]?[0-9]+)$")]
    pub against: String,
}

/// Result of a preview.
#[apply(response!)]
pub struct Preview {
    /// Pack name.
    pub pack: PackName,
    /// Number of events compared.
    pub events: u64,
    /// Number of events whose outcomes differ.
    pub changed: u64,
    /// Whether the time limit was reached, in which case the result may be partial.
    pub timed_out: bool,
    /// Cost of the baseline.
    pub before: Cost,
    /// Cost of the previewed generation.
    pub after: Cost,
    /// The most recent differences.
    pub differences: Vec<Difference>,
    /// Whether the differences only name their events and routes, because the token lacks the role `read`.
    pub withheld: bool,
}

/// Total cost of running one generation over all events.
#[apply(response!)]
#[derive(Copy, Default)]
pub struct Cost {
    /// Fuel consumed.
    pub fuel: u64,
    /// Wall time, in microseconds.
    pub time_us: u64,
    /// Number of failed flows.
    pub failures: u64,
}

/// An event for which the baseline and the previewed generation produce different outcomes.
#[apply(response!)]
pub struct Difference {
    /// Event ID.
    pub event_id: EventId,
    /// Route on which the event arrived.
    pub route: RouteName,
    /// Name of the timer, if the difference is in one that the event set.
    pub timer: Option<String>,
    /// Result of the baseline.
    pub before: Outcome,
    /// Result of the previewed generation.
    pub after: Outcome,
}

/// Outcome of a flow. At most one of `waiting`, `cancelled`, `ignored` and `failure` is present.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Outcome {
    /// Number of steps before those in `steps`. A preview of a long run shows the steps from its first difference.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier_steps: Option<u32>,
    /// Steps that the flow started.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<RequestedStep>,
    /// Number of steps after those in `steps`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub later_steps: Option<u32>,
    /// Reason why the flow could not be run to its end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting: Option<String>,
    /// Whether the run ended because it was cancelled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cancelled: bool,
    /// Reason why the flow ignored the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ignored: Option<String>,
    /// Error message, if the flow failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// Human-readable note returned by the flow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// The run's result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::json::standalone")]
    pub result: Option<serde_json::Value>,
    /// Emitted messages.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub messages: Vec<Message>,
    /// Timer changes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub timers: Vec<Timer>,
    /// The new state, encoded in the same way as a message body, or `deleted`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::json::standalone")]
    pub state: Option<serde_json::Value>,
}

/// A step that a flow starts.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RequestedStep {
    /// What the step does. Absent for a request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<StepKind>,
    /// Destination of a request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination: Option<DestinationName>,
    /// Method, path and query of a request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
    /// Name of the signal or flow, or `get`, `list` or `write` for records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Key of the signal, or source key of the child.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// End of a sleep or timer, or timeout of a wait: `now`, a delay such as `after 5000 ms`, or an RFC 3339 timestamp.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub due: Option<String>,
    /// HTTP status of the run's response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// Headers, each formatted as `name: value`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<String>,
    /// Body of the request, signal, child or response, encoded in the same way as a message body.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::json::standalone")]
    pub body: Option<serde_json::Value>,
    /// Whether the flow handles an uncertain attempt itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    // An attempt is uncertain if the receiver may or may not have processed it.
    pub report_uncertain: bool,
    /// Whether the flow declares the request safe to repeat.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub idempotent: bool,
    /// Time that the flow allows for one attempt of the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
    /// Whether the flow handles a redirect itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub manual_redirect: bool,
    /// Whether the flow asks for the response body as a blob.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub store: bool,
    /// Ranges of blobs that the host inserts into the body.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attachments: Vec<Attachment>,
    /// How the step ended, if it did: the status of a request, `ok` for other steps, the kind of error, `aborted`,
    /// `conflict` or `refused_by_cancellation`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<String>,
    /// In a fixture, what a step other than a request has received: a signal, a result, records, a run ID or a URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::json::standalone")]
    pub received: Option<serde_json::Value>,
    /// In a fixture, when the step began, unless that is when its run was created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Timestamp>,
    /// In a fixture, when the step ended, unless that is when it began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finished_at: Option<Timestamp>,
}

// A replay and a drain reuse the run's journal only while the code starts the same steps. After a difference, a request
// that has already changed something could be sent again.
/// A step at which a replay or a drain would go wrong.
#[apply(response!)]
pub struct StepConflict {
    /// The run whose journal has the step.
    pub run_id: WorkItemId,
    /// Number of the step.
    pub step: u32,
    /// What would happen, without any of the run's data.
    pub reason: String,
    /// The step in the journal.
    pub recorded: Option<RequestedStep>,
    /// The step that the flow would start in its place, with other random values. Null if there is none, or if the flow
    /// gets there only with the real ones.
    pub requested: Option<RequestedStep>,
}

/// A change to a timer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = TimerChange)]
pub struct Timer {
    /// Timer name.
    pub name: String,
    /// `cancelled`, or the due time: `now`, a delay such as `after 5000 ms`, or an RFC 3339 timestamp.
    pub due: String,
    /// Payload, encoded in the same way as a message body.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::json::standalone")]
    pub body: Option<serde_json::Value>,
}

/// A message that a flow emits.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = EmittedMessage)]
pub struct Message {
    /// Destination name.
    pub destination: String,
    /// Due time: `now`, a delay such as `after 5000 ms`, or an RFC 3339 timestamp.
    pub due: String,
    /// Expiry time, after which the message is not sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expire_at: Option<Timestamp>,
    /// Messages with the same key and destination are delivered in order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ordering_key: Option<String>,
    /// Key that the receiver can use to detect duplicates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idempotency_key: Option<String>,
    /// Content type of the body.
    pub content_type: String,
    /// Additional headers, each formatted as `name: value`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<String>,
    /// Message body: inline JSON for an object or array, a string for other text, and base64 prefixed with `base64:`
    /// otherwise.
    #[serde(deserialize_with = "crate::json::standalone")]
    pub body: serde_json::Value,
}

impl AddAssign for Cost {
    fn add_assign(&mut self, other: Self) {
        self.fuel += other.fuel;
        self.time_us += other.time_us;
        self.failures += other.failures;
    }
}
