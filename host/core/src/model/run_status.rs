//! The status of a run, as clients and statistics see it.
//!
//! The status is not stored. It derives from the state of the run's WorkItem, which is its row in the queue.

use macro_rules_attribute::apply;

use super::work_item::{Conclusion, WorkState};
use crate::named_enum;

/// What a run is doing, or how it has ended.
#[apply(named_enum!)]
pub enum RunStatus {
    /// It waits for an executor, or behind an earlier run of its source.
    Queued,
    /// Its flow is executing.
    Running,
    /// It sleeps, or waits for a request, a signal or a child.
    Waiting,
    /// It has failed and will be tried again, or waits for a request of which that is true.
    Retrying,
    /// It has been cancelled, and may still compensate.
    Cancelling,
    /// Its flow has returned.
    Succeeded,
    /// Its pack has ignored the event, or a later event has superseded it.
    Ignored,
    /// It has failed permanently.
    Failed,
    /// It has ended because it was cancelled.
    Cancelled,
}

impl RunStatus {
    /// The statuses that statistics count. A run that is cancelling is counted by what it is doing, and one whose request
    /// is being retried as waiting.
    pub const COUNTED: [Self; 8] = [
        Self::Queued,
        Self::Running,
        Self::Waiting,
        Self::Retrying,
        Self::Succeeded,
        Self::Ignored,
        Self::Failed,
        Self::Cancelled,
    ];

    /// Returns the status under which a WorkItem that is not postponed or held is counted, or `None` if it stands in
    /// for a signal.
    pub const fn counted(state: WorkState, conclusion: Conclusion) -> Option<Self> {
        Some(match (state, conclusion) {
            (WorkState::Ready | WorkState::Blocked, _) => Self::Queued,
            (WorkState::Processing, _) => Self::Running,
            (WorkState::Waiting, _) => Self::Waiting,
            (WorkState::Delayed, _) => Self::Retrying,
            (WorkState::Dead, _) => Self::Failed,
            (WorkState::Done, Conclusion::Returned) => Self::Succeeded,
            (WorkState::Done, Conclusion::Ignored) => Self::Ignored,
            (WorkState::Done, Conclusion::Cancelled) => Self::Cancelled,
            (WorkState::Done, Conclusion::Signal) => return None,
        })
    }

    /// Returns `true` if the run has ended.
    pub const fn is_terminal(self) -> bool {
        matches!(self, Self::Succeeded | Self::Ignored | Self::Failed | Self::Cancelled)
    }
}
