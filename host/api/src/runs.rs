//! Response types for runs.
//!
//! A *run* is one whole job, as applications see it. Its steps and its log are in its executions (see `executions`). A
//! *replay* is a new execution that an operator starts, usually after a failure.

use forebay_core::model::connection::ConnectionId;
use forebay_core::model::failure::Failure;
use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::message::Resolution;
use forebay_core::model::names::{ConnectionName, DestinationName, PackName, RouteName, TenantName};
pub use forebay_core::model::run_status::RunStatus;
use forebay_core::model::time::Timestamp;
use forebay_core::named_enum;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use crate::{BatchResult, SuppliedResponse};

/// Maximum length of [`Waiting::held`].
pub const SHOWN_HELD_STEPS_MAX: usize = 100;

/// A job: what a start, a webhook, a schedule or a timer has caused. It keeps its ID when its flow continues as a new
/// execution, and when it is replayed after a failure.
#[apply(response!)]
pub struct Run {
    /// Run ID (`run_…`).
    pub id: WorkItemId,
    /// Tenant name.
    pub tenant: TenantName,
    /// Pack name.
    pub pack: PackName,
    /// Name of the flow, schedule or route with which it began.
    pub flow: RouteName,
    /// ID of the connection that it belongs to, or null if it is the tenant's own.
    pub connection: Option<ConnectionId>,
    /// What it is doing, or how it has ended. Only a run that has failed can go on, if it is replayed.
    pub status: RunStatus,
    /// The value that the flow has returned. In a list, it is null if it exceeds 4 KiB.
    #[schema(value_type = Option<serde_json::Value>)]
    pub result: Option<RawJson>,
    /// Why it has failed, or why its flow will be tried again.
    pub error: Option<Failure>,
    /// What it waits for. Null while its flow is executing, and once it has ended.
    pub waiting: Option<Waiting>,
    /// The value that the flow has last reported as its progress.
    #[schema(value_type = Option<serde_json::Value>)]
    pub progress: Option<RawJson>,
    /// When it was started.
    pub created_at: Timestamp,
    /// When it ended.
    pub finished_at: Option<Timestamp>,
    /// ID of its latest execution, which has the steps and the log.
    pub execution_id: WorkItemId,
    /// ID of the run that has taken its event into a batch. This one is then `ignored`.
    pub collected_by: Option<WorkItemId>,
    /// ID of the run for which it was skipped, or that has replaced or superseded it. This one is then `ignored`, or
    /// is cancelled if it had started.
    pub displaced_by: Option<WorkItemId>,
}

/// What a run waits for. If it waits for several steps, this is a request that is held or failing, or else the first step.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Waiting {
    /// Why it waits.
    pub reason: WaitReason,
    /// Name of the signal, of the child's flow, of the request's destination, or of the app that has no working connection.
    #[schema(required = true)]
    pub target: Option<String>,
    /// The end of a sleep, the timeout of a wait for a signal or child, or the time of the next attempt, if it is known.
    #[schema(required = true)]
    pub until: Option<Timestamp>,
    /// Only if the reason is `uncertain`: the first 100 steps that are held.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub held: Vec<HeldStep>,
    /// Only if it waits for a connection other than `default`: the name of that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection: Option<ConnectionName>,
}

impl Waiting {
    /// Creates a wait without held steps.
    pub fn new(reason: WaitReason, target: Option<String>, until: Option<Timestamp>) -> Self {
        Self { reason, target, until, held: Vec::new(), connection: None }
    }
}

/// A request that may have been carried out, and that is not sent again until somebody resolves it.
#[apply(response!)]
pub struct HeldStep {
    /// Number of the step in the run's latest execution.
    pub step: u32,
    /// Number of the attempt whose outcome is unknown.
    pub attempt: u32,
    /// ID of the message that has the request and its attempts.
    pub message_id: MessageId,
    /// Destination name.
    pub destination: DestinationName,
    /// HTTP method.
    pub method: String,
    /// The path without its query, or the origin of an absolute URL. Null for the role `monitor`.
    pub path: Option<String>,
    /// When the attempt began.
    pub sent_at: Option<Timestamp>,
    /// When the step ends as `uncertain`, unless it is resolved first.
    pub expire_at: Option<Timestamp>,
}

/// Request body of `POST /api/v1/runs/{id}/resolve`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ResolveRun {
    /// `retry` sends the request again, `published` says that it was carried out, and `failed` fails the step.
    #[serde(rename = "as")]
    pub resolution: Resolution,
    /// The step to resolve. Defaults to all that are held.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::request::whole_number")]
    pub step: Option<u32>,
    /// Resolve a step only while it is held for this attempt. With `step`, this makes the request safe to repeat.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::request::whole_number")]
    pub attempt: Option<u32>,
    /// The response of a single step that was carried out. Without it, the step ends with the error `uncertain`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::request::object")]
    pub response: Option<SuppliedResponse>,
}

/// Why a run waits.
#[apply(named_enum!)]
pub enum WaitReason {
    /// It or its request is in a queue.
    Queued,
    /// It is behind an earlier run of its source or route.
    EarlierRun,
    /// All work is on hold, or its tenant is not active, has lost the pack or is far over its quota.
    // A hold stops all hosts until an operator releases it, as after a restore of the database.
    Hold,
    /// It waits for further events, under `collect`.
    Collecting,
    /// Its flow sleeps.
    Sleep,
    /// Its flow waits for a signal or a callback.
    Signal,
    /// Its flow waits for a child.
    Child,
    /// A request is in flight.
    Request,
    /// Its flow or a request has failed, and will be tried again.
    Retry,
    /// A rate limit postpones its request, or the destination has asked for a pause.
    RateLimit,
    /// An operator has paused or closed the destination.
    DestinationPaused,
    /// The destination keeps failing, or cannot be used as it is configured.
    DestinationFailing,
    /// Nobody knows whether a request has taken effect, so it is held until somebody resolves it.
    Uncertain,
    /// The tenant is not connected to the app that the request needs.
    // Each tenant connects to an app with its own tokens or key.
    ConnectionMissing,
    /// The app no longer accepts the tenant's key or grant. The run goes on once the customer has connected again.
    ConnectionRejected,
}

/// A run in a list.
#[derive(Debug, Clone, PartialEq, Serialize, ToSchema)]
pub struct ListedRun {
    /// The run.
    #[serde(flatten)]
    pub run: Run,
    /// ID of the event of its latest execution.
    pub event_id: EventId,
    /// Its source key, if it has one.
    #[schema(required = true)]
    pub source_key: Option<String>,
    /// The tags that its flow has given it.
    pub tags: Vec<String>,
    /// The last error of a request that it waits for, and that is being retried. It never quotes a response.
    #[schema(required = true)]
    pub request_error: Option<String>,
    /// Sort key that gives the order in which the runs of a source were first queued.
    pub position: u64,
}

// The derived implementation cannot read a flattened `RawJson`.
impl<'de> Deserialize<'de> for ListedRun {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Rest {
            event_id: EventId,
            source_key: Option<String>,
            tags: Vec<String>,
            request_error: Option<String>,
            position: u64,
        }
        let (run, Rest { event_id, source_key, tags, request_error, position }) = crate::json::flattened(deserializer)?;
        Ok(Self { run, event_id, source_key, tags, request_error, position })
    }
}

/// Response to `POST /api/v1/runs/replay`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Replays {
    /// The number of replays, and the runs that have none.
    #[serde(flatten)]
    pub result: BatchResult,
    /// The replays, in the order of the request. A dry run lists only those that already exist.
    pub replays: Vec<Replay>,
    /// The steps of the first 10 runs that were skipped as `would_repeat`.
    // A replay reuses recorded results only while its code starts the same steps. A run is skipped as `would_repeat` if
    // its replay would differ, and could then send a write again that has already succeeded.
    pub conflicts: Vec<crate::StepConflict>,
    /// In a dry run, the number of runs in `applied` whose flows could not be run. Their replays may still stop.
    pub unchecked: usize,
}

/// The replay of a run.
#[apply(response!)]
pub struct Replay {
    /// ID from the request.
    pub replay_of: WorkItemId,
    /// ID of the new execution. If the run had failed, it belongs to that run, and otherwise it begins a new one.
    pub run_id: WorkItemId,
    /// Whether it existed before this request.
    pub already_replayed: bool,
}

/// The result of a run or the value of a record. It is sent as the flow wrote it, because parsing it would round large numbers.
#[derive(Debug, Clone)]
pub struct RawJson(Box<RawValue>);

impl RawJson {
    /// Wraps a stored result. One that is nested too deeply for a client to parse becomes a string.
    pub fn new(json: &[u8]) -> Self {
        let is_parsable = forebay_core::json::check(json).is_ok();
        if is_parsable && let Ok(raw) = serde_json::from_slice(json) {
            return Self(raw);
        }
        Self::from_value(&String::from_utf8_lossy(json).into())
    }

    /// Wraps a stored value as it is, unless it is not JSON.
    pub fn exact(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok().map(Self)
    }

    fn from_value(value: &serde_json::Value) -> Self {
        Self(serde_json::value::to_raw_value(value).expect("a JSON value can be serialized"))
    }
}

impl PartialEq for RawJson {
    fn eq(&self, other: &Self) -> bool {
        self.0.get() == other.0.get()
    }
}

impl std::fmt::Display for RawJson {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0.get())
    }
}

impl Serialize for RawJson {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

/// Normalizes the value for display, without changing a number. It cannot be read from within a flattened struct.
impl<'de> Deserialize<'de> for RawJson {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let raw = Box::<RawValue>::deserialize(deserializer)?;
        crate::json::normalize(raw.get()).map(Self).map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_is_sent_unchanged() {
        let json = r#"{"z":123456789012345678901234567890,"a":1.10,"cut":"ab\ud83d"}"#;
        assert_eq!(serde_json::to_string(&RawJson::new(json.as_bytes())).unwrap(), json);
    }
}
