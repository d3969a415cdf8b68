//! Response types for runs.

use forebay_core::model::failure::Failure;
use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::names::{DestinationName, PackName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{WorkState, WorkType};
use forebay_core::named_enum;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{BatchResult, Journal, Reads, Step};

/// One execution of a flow for an event or a timer.
#[apply(response!)]
pub struct Run {
    /// Run ID (`run_…`).
    pub id: WorkItemId,
    /// Event ID.
    pub event_id: EventId,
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
    /// Queue class.
    pub queue_class: QueueClass,
    /// Status in a projection, or null if the run is not part of one.
    pub projection: Option<ProjectionStatus>,
    /// Current state.
    pub state: WorkState,
    /// Number of times the run has been claimed.
    pub attempt: u32,
    /// Number of failures counted against the retry budget.
    pub failures: u32,
    /// Earliest time of the next claim.
    pub run_after: Timestamp,
    /// When the current lease expires. Null unless the state is `processing`.
    pub lease_until: Option<Timestamp>,
    /// Note returned by the flow.
    pub note: Option<String>,
    /// Whether `prepare` ignored the event.
    pub ignored: bool,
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
    /// Reads performed by the last attempt, or null if there were none.
    pub reads: Option<Reads>,
    /// ID of the message whose action this run applies.
    pub action: Option<MessageId>,
    /// Number of steps in the journal.
    pub step_count: u32,
    /// The destinations of all steps.
    pub step_destinations: Vec<DestinationName>,
    /// The last 100 steps and the first 100 unfinished ones, in the order in which the flow started them.
    pub steps: Vec<Step>,
}

/// Response to `GET /api/v1/runs/{id}`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RunDetail {
    /// The run.
    #[serde(flatten)]
    pub run: Run,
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
    /// The replays, in the order of the request.
    pub replays: Vec<Replay>,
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
