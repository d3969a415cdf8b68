//! Response types for executions, of which a run has one or more.
//!
//! A run gets a further execution when its flow continues in a successor, or when an operator replays it. The store's
//! queries return [`Execution`] directly.

use forebay_core::model::failure::Failure;
use forebay_core::model::flow::GuestUsage;
use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::names::{DestinationName, PackName, RouteName, TenantName};
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::run_log::LogLevel;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{WorkState, WorkType};
use forebay_core::named_enum;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{Journal, RawJson, Reads, RunStatus, Step, StepResponse, Wait};

/// One part of a run: its first execution, a successor or a replay. It has one journal.
#[apply(response!)]
pub struct Execution {
    /// Execution ID (`run_…`). That of the first execution is also the ID of the run.
    pub id: WorkItemId,
    /// Event ID.
    pub event_id: EventId,
    /// What it is doing, or how it has ended.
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
    /// What its flow has last reported, or else what it has inherited from the execution before it.
    #[schema(value_type = Option<serde_json::Value>)]
    pub progress: Option<RawJson>,
    /// Number of the step that answers the event's request.
    // A flow can answer the webhook that has started it, with a step of the kind `respond`.
    pub response_step: Option<u32>,
    /// ID of the execution that started its run.
    pub parent_id: Option<WorkItemId>,
    /// ID of its run, unless it is the first execution of that.
    pub chain_id: Option<WorkItemId>,
    /// What has caused it.
    pub origin: RunOrigin,
    /// Number of the key from which its random values and idempotency keys derive.
    // They derive from a secret key, so that they stay the same when the code is executed again from its journal.
    pub seed_key: u32,
    /// ID of the execution that this one has continued as, while that and this one's journal are retained.
    pub continued_as: Option<WorkItemId>,
    /// Whether it has continued as another execution.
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
    /// Source key of the run's ordering lane, or null if it has none.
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
    /// Number of times it has been claimed.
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
    /// When it was created.
    pub created_at: Timestamp,
    /// When it reached a terminal state.
    pub finished_at: Option<Timestamp>,
    /// ID of the execution that this one replays.
    pub replay_of: Option<WorkItemId>,
    /// When it was replayed, if it was.
    pub replayed_at: Option<Timestamp>,
    /// SHA-256 of the output in hexadecimal, or null if no digest was recorded.
    pub output_sha256: Option<String>,
    /// The fuel and memory that it has needed when it last ran, or null if no guest has run.
    pub usage: Option<GuestUsage>,
    /// Reads performed by the last attempt, or null if there were none.
    // A read is a value that the host has looked up for the flow, and recorded so that the run can be repeated.
    pub reads: Option<Reads>,
    /// ID of the message whose action this run applies.
    // An action is stored as a message, and becomes a run when it is due.
    pub action: Option<MessageId>,
    /// Whether retention has deleted its steps, reads and log. The counts of steps are then 0.
    pub journal_pruned: bool,
    /// Number of steps in the journal.
    pub step_count: u32,
    /// Number of those that have not finished.
    pub pending_step_count: u32,
    /// Number of those that a cancellation has refused. The flow may lack a `compensate` around them.
    // After a cancellation, a flow may start steps only inside `compensate`, where it undoes its earlier ones.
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
    /// It is next in its ordering lanes, and waits for a free executor.
    Executor,
    /// It is behind an earlier run in one of its ordering lanes.
    EarlierRun,
    /// All work is on hold, or its tenant is disabled or far over its quota.
    // A hold stops all hosts until an operator releases it, as after a restore of the database.
    Hold,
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

/// Response to `GET /api/v1/executions/{id}`.
#[derive(Debug, Serialize, ToSchema)]
pub struct ExecutionDetail {
    /// The execution.
    #[serde(flatten)]
    pub execution: Execution,
    /// ID of its run's latest execution, unless it is that itself.
    #[schema(required = true)]
    pub latest_execution: Option<WorkItemId>,
    /// ID of the first execution in the ordering lane in which it is queued behind others.
    #[schema(required = true)]
    pub queued_behind: Option<WorkItemId>,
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

// The derived implementation cannot read a flattened `RawJson`.
impl<'de> Deserialize<'de> for ExecutionDetail {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Rest {
            latest_execution: Option<WorkItemId>,
            queued_behind: Option<WorkItemId>,
            response: Option<StepResponse>,
            children: Vec<Child>,
            next_child: Option<u32>,
            logs: Logs,
            journal: Option<Journal>,
        }
        let (execution, Rest { latest_execution, queued_behind, response, children, next_child, logs, journal }) =
            crate::json::flattened(deserializer)?;
        Ok(Self { execution, latest_execution, queued_behind, response, children, next_child, logs, journal })
    }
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
