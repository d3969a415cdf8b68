//! The status of a run, as clients and statistics see it.
//!
//! The status is not stored. It derives from the state of the run's WorkItem.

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
    // To compensate is to run further steps that undo what the flow has done.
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
    /// The statuses that the run of a timer can have without being listed, and before it has ended.
    pub const OF_UNLISTED_TIMERS: [Self; 3] = [Self::Queued, Self::Running, Self::Waiting];

    /// Returns the status that follows from the counter of a WorkItem. Its run has another if the host holds it, if it is
    /// cancelling, or if it waits for a request that is being retried.
    ///
    /// Returns `None` for the WorkItem of a signal. A signal's WorkItem is done from the start, and is not a run.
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
