//! Response types for peeking at a pack's queue.

use forebay_core::model::pack::GenerationNumber;
use forebay_store::{ClaimStatus, PeekedItem, QueuePreview};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::rfc3339;

/// Response to `GET /api/v1/packs/{pack}/queue`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Queue {
    /// Lane heads and work items without a lane, in claim order. Ready items are grouped by tenant.
    pub items: Vec<QueuedItem>,
    /// Number of work items blocked behind a lane head, including dead heads.
    pub blocked: u64,
}

/// A work item that is at the head of its lanes or has no lane.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct QueuedItem {
    /// Work item ID.
    pub id: String,
    /// Event ID.
    pub event_id: String,
    /// Tenant name.
    pub tenant: String,
    /// Pack generation that runs the work item.
    pub generation: u32,
    /// Work type: `connector_event` or `workflow_action_apply`.
    pub work_type: String,
    /// Queue class: `interactive`, `default` or `bulk`.
    pub queue_class: String,
    /// Number of times the work item has been claimed.
    pub attempt: u32,
    /// Number of failures counted against the retry budget.
    pub failures: u32,
    /// Queue status: `stale`, `ready`, `due`, `delayed` or `leased`.
    pub status: String,
    /// When the status began (`stale`, `due`) or when it will end (`delayed`, `leased`).
    #[schema(required = true)]
    pub at: Option<String>,
    /// Human-readable explanation of the status.
    pub explanation: String,
}

impl Queue {
    /// Builds the response. `loaded` lists the generations that this host can execute.
    pub(crate) fn new(snapshot: QueuePreview, loaded: &[GenerationNumber]) -> Self {
        let item = |item: PeekedItem| QueuedItem {
            explanation: explain(&item, loaded.contains(&item.generation)),
            id: item.id.to_string(),
            event_id: item.event_id.to_string(),
            tenant: item.tenant.to_string(),
            generation: item.generation.0,
            work_type: item.work_type.as_str().to_owned(),
            queue_class: item.queue_class.as_str().to_owned(),
            attempt: item.attempt,
            failures: item.failures,
            status: item.status.as_str().to_owned(),
            at: item.status.timestamp().map(rfc3339),
        };
        Self { items: snapshot.next.into_iter().map(item).collect(), blocked: snapshot.blocked }
    }
}

fn explain(item: &PeekedItem, is_loaded: bool) -> String {
    let claimable = match item.status {
        ClaimStatus::Leased { .. } => return "claimed and leased by a host".to_owned(),
        ClaimStatus::Delayed { .. } => return "last run failed; waiting to retry".to_owned(),
        ClaimStatus::Stale { .. } => "lease expired",
        ClaimStatus::Due { .. } => "retry delay elapsed",
        ClaimStatus::Ready => "ready",
    };
    if is_loaded {
        format!("{claimable}; waiting for a free worker")
    } else {
        format!("{claimable}, but this host has not loaded generation {}: another host must claim it", item.generation)
    }
}
