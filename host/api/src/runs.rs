//! Response types for runs.

use forebay_core::model::failure::Failure;
use forebay_core::model::flow::GuestUsage;
use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::names::{DestinationName, PackName, RouteName, TenantName};
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::run_log::LogLevel;
pub use forebay_core::model::run_status::RunStatus;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{WorkState, WorkType};
use forebay_core::named_enum;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use crate::{BatchResult, Journal, Reads, Step, StepResponse, Wait};

/// One execution of a flow for an event or a timer.
#[apply(response!)]
pub struct Run {
    /// Run ID (`run_…`).
    pub id: WorkItemId,
    /// Event ID.
    pub event_id: EventId,
    /// What the run is doing, or how it has ended.
    pub status: RunStatus,
    /// What a queued run waits for.
    pub queued_for: Option<QueueReason>,
    /// The first 10 steps that the run waits for.
    pub waiting_for: Vec<Wait>,
    /// The value that the flow has returned. Within an event, it is null if it exceeds 4 KiB.
    #[schema(value_type = Option<serde_json::Value>)]
    pub result: Option<RawJson>,
    /// Size of the result, or 0 if there is none.
    pub result_bytes: u64,
    /// Number of the step that answers the event's request.
    pub response_step: Option<u32>,
    /// ID of the run that started this one.
    pub parent_id: Option<WorkItemId>,
    /// The first run of its chain, if it is a successor or the replay of a failed run.
    pub chain_id: Option<WorkItemId>,
    /// What has caused it.
    pub origin: RunOrigin,
    /// Number of the key from which its random values and idempotency keys derive.
    pub seed_key: u32,
    /// ID of the run that this one has continued as, while that and this one's journal are retained.
    pub continued_as: Option<WorkItemId>,
    /// Whether it has continued as another run.
    pub continued: bool,
    /// Name of the flow, or the route on which the event arrived.
    pub route: RouteName,
    /// Work type.
    pub work_type: WorkType,
    /// Tenant name.
    pub tenant: TenantName,
    /// Pack name.
    pub pack: PackName,
    /// Pack generation that executes the run.
    pub generation: GenerationNumber,
    /// Source key of the run's lane, or null if it has none.
    pub source_key: Option<String>,
    /// The tags that it has added or inherited.
    pub tags: Vec<String>,
    /// Queue class.
    pub queue_class: QueueClass,
    /// Status in a projection, or null if the run is not part of one.
    pub projection: Option<ProjectionStatus>,
    /// State in the queue, for the host's own use. Clients receive `status`, which derives from it.
    #[serde(skip)]
    pub state: WorkState,
    /// Number of times the run has been claimed.
    pub attempt: u32,
    /// Number of failures counted against the retry budget.
    pub failures: u32,
    /// Earliest time of the next claim.
    pub run_after: Timestamp,
    /// When the current lease expires. Null unless a host is executing the run.
    pub lease_until: Option<Timestamp>,
    /// Note returned by the flow.
    pub note: Option<String>,
    /// Most recent failure.
    pub failure: Option<Failure>,
    /// When the run was created.
    pub created_at: Timestamp,
    /// When the run reached a terminal state.
    pub finished_at: Option<Timestamp>,
    /// ID of the run that this one replays.
    pub replay_of: Option<WorkItemId>,
    /// When this run was replayed, if it was.
    pub replayed_at: Option<Timestamp>,
    /// SHA-256 of the output in hexadecimal, or null if no digest was recorded.
    pub output_sha256: Option<String>,
    /// The fuel and memory that its latest execution has needed, or null if no guest has run.
    pub usage: Option<GuestUsage>,
    /// Reads performed by the last attempt, or null if there were none.
    pub reads: Option<Reads>,
    /// ID of the message whose action this run applies.
    pub action: Option<MessageId>,
    /// Whether retention has deleted its steps, reads and log. The counts of steps are then 0.
    pub journal_pruned: bool,
    /// Number of steps in the journal.
    pub step_count: u32,
    /// Number of those that have not finished.
    pub pending_step_count: u32,
    /// Number of those that a cancellation has refused. The flow may lack a `compensate` around them.
    pub refused_step_count: u32,
    /// Number of those that start a child.
    pub child_count: u32,
    /// Number of children whose failure has ended a step.
    pub failed_child_count: u32,
    /// The destinations of all requests.
    pub step_destinations: Vec<DestinationName>,
    /// The last 100 steps and the first 100 unfinished ones, in the order in which the flow started them.
    pub steps: Vec<Step>,
}

/// Why a queued run does not execute.
#[apply(named_enum!)]
pub enum QueueReason {
    /// It is next in its lanes, and waits for a free executor.
    Executor,
    /// It is behind an earlier run in one of its lanes.
    EarlierRun,
    /// All work is on hold, or its tenant is disabled or far over its quota.
    Hold,
}

/// How far a run has come.
#[apply(response!)]
pub struct Progress {
    /// Number of steps that it has started.
    pub step_count: u32,
    /// Number of those that have not finished. Null if the run has ended, or has too many steps to count in a list.
    pub pending_step_count: Option<u32>,
    /// One of the steps that it waits for.
    pub waiting_for: Option<Wait>,
}

/// A run that another run has started.
#[apply(response!)]
pub struct Child {
    /// ID of the child or, if it has been replayed, of its latest replay.
    pub id: WorkItemId,
    /// Status of that run.
    pub status: RunStatus,
    /// Number of the parent's step that started it.
    pub step: u32,
    /// Name of its flow.
    pub flow: String,
    /// Its source key, if it has one.
    pub source_key: Option<String>,
}

/// What a flow has logged.
#[apply(response!)]
pub struct Logs {
    /// The latest lines, oldest first.
    pub lines: Vec<LogLine>,
    /// Whether earlier lines have been dropped.
    pub truncated: bool,
    /// Whether the lines are hidden, because the token may not read or they may quote a shared destination.
    pub withheld: bool,
}

/// A line that a flow has logged.
#[apply(response!)]
pub struct LogLine {
    /// The flow's clock, which advances only while it waits.
    pub at: Timestamp,
    /// Number of outcomes that the flow had received.
    pub completed_steps: u32,
    /// Severity.
    pub level: LogLevel,
    /// The text, at most 2 KiB.
    pub message: String,
}

/// Response to `GET /api/v1/runs/{id}`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RunDetail {
    /// The run.
    #[serde(flatten)]
    pub run: Run,
    /// If the run has continued as a new one, the ID of the last run in that chain.
    #[schema(required = true)]
    pub last_successor: Option<WorkItemId>,
    /// The response that the flow has given to its event's request.
    #[schema(required = true)]
    pub response: Option<StepResponse>,
    /// Up to 100 children, in the order in which the flow started them.
    pub children: Vec<Child>,
    /// The `from_child` of the next page, or null on the last page.
    #[schema(required = true)]
    pub next_child: Option<u32>,
    /// What the flow has logged.
    pub logs: Logs,
    /// Present only with `journal=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub journal: Option<Journal>,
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
    pub conflicts: Vec<crate::StepConflict>,
    /// In a dry run, the number of runs in `applied` whose flows could not be run. Their replays may still stop.
    pub unchecked: usize,
}

/// The replay of a run.
#[apply(response!)]
pub struct Replay {
    /// ID from the request.
    pub replay_of: WorkItemId,
    /// ID of the new run.
    pub run_id: WorkItemId,
    /// Whether the new run existed before this request.
    pub already_replayed: bool,
}

/// Status of a run within its source's projection.
#[apply(named_enum!)]
pub enum ProjectionStatus {
    /// Running or about to run.
    Active,
    /// Runs after the active run, unless a later one supersedes it.
    Queued,
    /// Terminal or superseded.
    Finished,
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

/// A raw value cannot be read from within a flattened struct.
impl<'de> Deserialize<'de> for RawJson {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        serde_json::Value::deserialize(deserializer).map(|value| Self::from_value(&value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // RUN-2
    #[test]
    fn result_is_sent_unchanged() {
        let json = r#"{"z":123456789012345678901234567890,"a":1.10,"cut":"ab\ud83d"}"#;
        assert_eq!(serde_json::to_string(&RawJson::new(json.as_bytes())).unwrap(), json);
    }
}
