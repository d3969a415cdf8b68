//! Response types for work items.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Reads, Step, rfc3339, work_state};

/// A work item.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct WorkItem {
    /// Work item ID (`run_…`).
    pub id: String,
    /// Event ID.
    pub event_id: String,
    /// Work type: `connector_event` or `workflow_action_apply`.
    pub work_type: String,
    /// Tenant name.
    pub tenant: String,
    /// Pack name.
    pub pack: String,
    /// Pack generation that runs the work item.
    pub generation: u32,
    /// Source key of the work item's lane, or null if it has none.
    #[schema(required = true)]
    pub source_key: Option<String>,
    /// Queue class: `interactive`, `default` or `bulk`.
    pub queue_class: String,
    /// Role in a projection (`active`, `queued` or `finished`), or null if the work item is not part of one.
    #[schema(required = true)]
    pub projection: Option<String>,
    /// Current state.
    #[schema(schema_with = work_state)]
    pub state: String,
    /// Number of times the work item has been claimed.
    pub attempt: u32,
    /// Number of failures counted against the retry budget.
    pub failures: u32,
    /// Earliest time of the next claim.
    pub run_after: String,
    /// When the current lease expires. Null unless the state is `processing`.
    #[schema(required = true)]
    pub lease_until: Option<String>,
    /// Note returned by the flow.
    #[schema(required = true)]
    pub note: Option<String>,
    /// Whether `prepare` ignored the event.
    pub ignored: bool,
    /// Most recent failure.
    #[schema(required = true)]
    pub failure: Option<Failure>,
    /// When the work item was created.
    pub created_at: String,
    /// When the work item reached a terminal state.
    #[schema(required = true)]
    pub finished_at: Option<String>,
    /// ID of the work item that this one replays.
    #[schema(required = true)]
    pub replay_of: Option<String>,
    /// When this work item was replayed, if it was.
    #[schema(required = true)]
    pub replayed_at: Option<String>,
    /// SHA-256 of the output in hexadecimal, or null if no digest was recorded.
    #[schema(required = true)]
    pub output_sha256: Option<String>,
    /// Reads performed by the last run, or null if there were none.
    #[schema(required = true)]
    pub reads: Option<Reads>,
    /// ID of the message whose action this work item applies.
    #[schema(required = true)]
    pub action: Option<String>,
    /// Steps in the order in which the flow requested them.
    pub steps: Vec<Step>,
}

/// Response to `POST /api/v1/work-items/{id}/replay`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Replay {
    /// Whether the replay existed before this request.
    pub already_replayed: bool,
    /// The work item created by the replay.
    pub work_item: WorkItem,
}

/// A failed execution.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Failure {
    /// Failure class.
    pub class: String,
    /// Error message from the guest or the host.
    pub message: String,
}

impl From<forebay_store::WorkItemDetail> for WorkItem {
    fn from(item: forebay_store::WorkItemDetail) -> Self {
        Self {
            id: item.id.to_string(),
            event_id: item.event_id.to_string(),
            work_type: item.work_type.as_str().to_owned(),
            tenant: item.tenant.to_string(),
            pack: item.pack.to_string(),
            generation: item.generation.0,
            source_key: item.source_key,
            queue_class: item.queue_class.as_str().to_owned(),
            projection: item.projection.map(|role| role.as_str().to_owned()),
            state: item.state.as_str().to_owned(),
            attempt: item.attempt,
            failures: item.failures,
            run_after: rfc3339(item.run_after),
            lease_until: item.lease_until.map(rfc3339),
            note: item.note,
            ignored: item.ignored,
            failure: item
                .failure
                .map(|failure| Failure { class: failure.class.as_str().to_owned(), message: failure.message }),
            created_at: rfc3339(item.created_at),
            finished_at: item.finished_at.map(rfc3339),
            replay_of: item.replay_of.map(|id| id.to_string()),
            replayed_at: item.replayed_at.map(rfc3339),
            output_sha256: item.output_digest.map(|digest| data_encoding::HEXLOWER.encode(&digest)),
            reads: Reads::from_recorded(&item.reads),
            action: item.action.map(|id| id.to_string()),
            steps: item.steps.into_iter().map(Into::into).collect(),
        }
    }
}
