//! Decisions for a *cutover*, which moves a pack's events from legacy workers to the pack while both run.
//!
//! A legacy worker is the user's own program, which polls the table of Events and claims their rows. The host instead
//! claims WorkItems, its own queue rows. An Event can be offered to both sides, so the host first *fences* it: it marks
//! the Event as its own, in a way that legacy workers read as finished.
//!
//! The store applies these decisions to locked rows, and `model_check` explores every interleaving of them.
//! `store::queue::compat` describes the tables and the modes.

#[cfg(test)]
mod model_check;

use std::time::Duration;

use macro_rules_attribute::apply;

use crate::model::time::Timestamp;
use crate::model::work_item::{Conclusion, WorkState};
use crate::named_enum;

/// The stage of a pack's cutover, which determines the side that receives new Events.
///
/// ```text
///  native ──start──> legacy ──backfill──> mixed ──drain──> draining ──finish──> native
///                      ^────── rollback ────┴─────────────────┘
/// ```
#[apply(named_enum!)]
#[derive(Default)]
pub enum ExecutionMode {
    /// Only the pack. No cutover is in progress.
    #[default]
    Native,
    /// Only legacy workers. The pack's executor pool is stopped.
    Legacy,
    /// Both sides. The first to claim an Event owns it.
    Mixed,
    /// Only the pack, while legacy workers finish the Events that they were offered.
    Draining,
}

impl ExecutionMode {
    /// Returns `true` if legacy workers can see new Events.
    pub const fn offers_to_legacy(self) -> bool {
        matches!(self, Self::Legacy | Self::Mixed)
    }

    /// Returns `true` if new Events get a WorkItem.
    pub const fn creates_work_items(self) -> bool {
        !matches!(self, Self::Legacy)
    }

    /// Returns the step that advances a cutover from this mode.
    pub const fn next_step(self) -> CutoverStep {
        match self {
            Self::Native => CutoverStep::Start,
            Self::Legacy => CutoverStep::Backfill,
            Self::Mixed => CutoverStep::Drain,
            Self::Draining => CutoverStep::Finish,
        }
    }

    /// Returns `true` if `step` may be taken in this mode.
    pub fn allows(self, step: CutoverStep) -> bool {
        step == self.next_step() || (step == CutoverStep::Rollback && matches!(self, Self::Mixed | Self::Draining))
    }
}

/// An operator's change of [`ExecutionMode`].
#[apply(named_enum!)]
pub enum CutoverStep {
    /// Gives new Events to legacy workers.
    Start,
    /// Creates the missing WorkItems, then lets both sides claim.
    Backfill,
    /// Stops offering new Events to legacy workers.
    Drain,
    /// Ends the cutover, once no legacy work remains.
    Finish,
    /// Returns new Events to legacy workers.
    Rollback,
}

impl CutoverStep {
    /// Returns the mode that this step leads to.
    pub const fn target(self) -> ExecutionMode {
        match self {
            Self::Start | Self::Rollback => ExecutionMode::Legacy,
            Self::Backfill => ExecutionMode::Mixed,
            Self::Drain => ExecutionMode::Draining,
            Self::Finish => ExecutionMode::Native,
        }
    }
}

/// The side that may execute an Event. It changes at most once.
#[apply(named_enum!)]
#[derive(Default)]
pub enum ExecutionOwner {
    /// Legacy workers.
    #[default]
    Event,
    /// The pack.
    WorkItem,
}

/// State of an Event as legacy workers see it.
#[apply(named_enum!)]
#[derive(Default)]
pub enum LegacyStatus {
    /// Waiting for a worker.
    #[default]
    Pending,
    /// Leased to a worker.
    Processing,
    /// Waiting for a retry.
    Failed,
    /// Completed.
    Processed,
    /// Ignored by a worker, or transferred to the pack.
    Skipped,
    /// Failed permanently.
    Dead,
}

impl LegacyStatus {
    /// Returns the equivalent WorkItem state.
    pub const fn work_state(self) -> WorkState {
        match self {
            Self::Pending => WorkState::Ready,
            Self::Processing => WorkState::Processing,
            Self::Failed => WorkState::Delayed,
            Self::Processed | Self::Skipped => WorkState::Done,
            Self::Dead => WorkState::Dead,
        }
    }

    /// Returns the conclusion that goes with [`Self::work_state`].
    pub fn conclusion(self) -> Conclusion {
        if self == Self::Skipped { Conclusion::Ignored } else { Conclusion::Returned }
    }
}

/// The executor fields of an Event that decide its ownership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct LegacyExecution {
    /// The side that may execute the Event.
    pub owner: ExecutionOwner,
    /// The status, which is all that the oldest workers read.
    pub status: LegacyStatus,
    /// Time of the legacy worker's claim or latest heartbeat.
    pub claimed_at: Option<Timestamp>,
}

/// The decision for a WorkItem whose Event was also offered to legacy workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// Write [`LegacyExecution::FENCED`] and proceed, in one transaction.
    Transfer,
    /// Proceed without writing the Event, which the pack already owns.
    Owned,
    /// Try again later, because a legacy worker holds the Event.
    Wait,
    /// Copy this outcome to the WorkItem without running it.
    Converge(LegacyStatus),
    /// Do nothing, because the fence was overwritten and either side may have run the Event.
    Refuse,
}

impl Verdict {
    /// Returns `true` if the host may run the WorkItem, or end it without running it: because a later event replaces
    /// it, or because an operator has it marked as failed.
    pub const fn grants_ownership(self) -> bool {
        matches!(self, Self::Transfer | Self::Owned)
    }
}

impl LegacyExecution {
    /// An Event that the pack owns. Legacy workers see it as finished.
    pub const FENCED: Self = Self { owner: ExecutionOwner::WorkItem, status: LegacyStatus::Skipped, claimed_at: None };

    /// Decides who gets the Event. `epoch` counts the WorkItem's claims; unlike its attempt, a release never lowers it.
    ///
    /// A legacy lease is valid for `lease` after `claimed_at`, through the last millisecond. Without `claimed_at` it
    /// never expires.
    pub fn arbitrate(self, epoch: u32, now: Timestamp, lease: Duration) -> Verdict {
        use LegacyStatus::{Dead, Failed, Pending, Processed, Processing, Skipped};
        match (self.owner, self.status) {
            (ExecutionOwner::WorkItem, Skipped) => Verdict::Owned,
            // The fence sets both the owner and the status. Somebody has changed the status since, so a legacy worker
            // may have run the Event.
            (ExecutionOwner::WorkItem, _) => Verdict::Refuse,
            // The WorkItem's first claim has fenced the Event, so somebody has reset its owner.
            _ if epoch > 0 => Verdict::Refuse,
            (_, Pending | Failed) => Verdict::Transfer,
            (_, Processing) if self.claimed_at.is_some_and(|at| at + lease < now) => Verdict::Transfer,
            (_, Processing) => Verdict::Wait,
            (_, Processed | Skipped | Dead) => Verdict::Converge(self.status),
        }
    }

    /// Returns the state under which statistics count the Event, or `None` if they count its WorkItem.
    ///
    /// An Event that both sides can claim must be counted once, normally by the side that owns it.
    /// `is_active_projection` says that its route keeps only the latest event of a source, and that its WorkItem is the
    /// one of that source to run. That WorkItem is counted already while the Event is waiting.
    pub fn counted_state(self, is_active_projection: bool) -> Option<WorkState> {
        let is_waiting = matches!(self.status, LegacyStatus::Pending | LegacyStatus::Failed);
        let counts_work_item = self.owner == ExecutionOwner::WorkItem || (is_active_projection && is_waiting);
        (!counts_work_item).then(|| self.status.work_state())
    }
}
