//! Manual claims: an operator's request to run one work item ahead of the queue.
//!
//! A manual claim uses the same compare-and-swap and predicates as any other claim. It cannot take a row that is
//! blocked behind an earlier run, delayed or leased, or whose generation this host has not loaded.

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::queue::QueueClass;
use tokio::sync::oneshot;

/// A pending request to claim one work item.
pub(super) struct ManualClaim {
    pub(super) id: WorkItemId,
    pub(super) class: QueueClass,
    pub(super) reply: oneshot::Sender<ManualClaimResult>,
}

/// Result of a manual claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ManualClaimResult {
    /// The work item was claimed and dispatched on this host.
    Claimed,
    /// The work item was not eligible, for example because it is leased, blocked or delayed.
    NotClaimable,
    /// The host takes no more work now, for example because it lacks disk space or a free executor. Contains the label
    /// of the reason.
    Denied(&'static str),
    /// The claim failed or timed out.
    Failed,
}
