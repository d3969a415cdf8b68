//! Response types for peeking at a pack's queue.
//!
//! The response lists the runs that no other run blocks, and only counts the rest.

use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::TenantName;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkType;
use macro_rules_attribute::apply;

use crate::RunStatus;

/// Response to `GET /api/v1/packs/{pack}/queue`.
#[apply(response!)]
pub struct Queue {
    /// The heads of ordering lanes and the runs that are in none, in claim order. Queued runs are grouped by tenant.
    pub items: Vec<QueuedRun>,
    /// Number of runs blocked behind the head of an ordering lane, including failed heads.
    pub blocked: u64,
}

/// A run that is at the head of its ordering lanes, or is in none.
#[apply(response!)]
pub struct QueuedRun {
    /// Run ID.
    pub id: WorkItemId,
    /// Event ID.
    pub event_id: EventId,
    /// Tenant name.
    pub tenant: TenantName,
    /// Pack generation that executes the run.
    pub generation: GenerationNumber,
    /// Work type.
    // Whether the run handles an event, or a timer that the pack has set for itself.
    pub work_type: WorkType,
    /// Queue class.
    // The run's priority: `interactive`, `default` or `bulk`.
    pub queue_class: QueueClass,
    /// Number of times the run has been claimed.
    pub attempt: u32,
    /// Number of failures counted against the retry budget.
    pub failures: u32,
    /// `queued`, `running` or `retrying`.
    pub status: RunStatus,
    /// Whether a host could claim it now, which includes a run whose lease has expired.
    pub is_claimable: bool,
    /// When its lease expires or its retry is due, which may be in the past.
    pub at: Option<Timestamp>,
    /// Human-readable explanation of the status.
    pub explanation: String,
}
