//! Response types for retention.
//!
//! Retention is the background task that deletes finished events, runs, journals and messages once their retention
//! period is over. A *pass* goes through all of them once. `GET /api/v1/stats?retention=true` returns [`Retention`].

use std::ops::AddAssign;

use forebay_core::model::time::Timestamp;
use forebay_core::named_enum;
use macro_rules_attribute::apply;

/// The retention policy and this host's progress in enforcing it.
#[apply(response!)]
pub struct Retention {
    /// Retention periods.
    pub days: RetentionDays,
    /// Terminal rows that are still stored.
    pub retained: RetentionCategories,
    /// Phase of the retention task.
    pub phase: RetentionPhase,
    /// How far deletion is behind the retention periods, in seconds. It is 0 between passes.
    pub lag_seconds: u64,
    /// Rows deleted since this host started.
    pub removed: DeletedRows,
    /// Counters for the pass in progress, or for the last one when idle.
    pub pass: RetentionPass,
    /// When this host last completed a pass, or null if it has not.
    pub last_pass_at: Option<Timestamp>,
    /// Counters for the last completed pass.
    pub last_pass: Option<RetentionPass>,
}

/// Retention periods, in days.
#[apply(response!)]
pub struct RetentionDays {
    /// Period for events, measured from the completion of their work.
    pub events: u64,
    /// Period for the journals of successful runs.
    pub journals: u64,
    /// Period for messages, measured from when they became terminal.
    pub messages: u64,
    /// Period for failed events and messages. Null retains them until an operator acts.
    pub failed: Option<u64>,
}

/// Terminal rows that are still stored, by category.
#[apply(response!)]
#[derive(Copy, Default, Eq)]
pub struct RetentionCategories {
    /// Events whose runs have succeeded, or were ignored or cancelled.
    pub events: RetentionCategoryStatus,
    /// Events with a failed run.
    pub failed_events: RetentionCategoryStatus,
    /// Journals of successful runs.
    // A journal has a retention period of its own, so it can go before its run.
    pub journals: RetentionCategoryStatus,
    /// Messages that were published, cancelled, handed off or expired.
    pub messages: RetentionCategoryStatus,
    /// Failed messages.
    pub failed_messages: RetentionCategoryStatus,
}

/// Retention status of one category.
#[apply(response!)]
#[derive(Copy, Default, Eq)]
pub struct RetentionCategoryStatus {
    /// Number of rows past their retention period, capped at 100,000. Rows that are still referenced are not deleted.
    pub overdue: u64,
    /// When the oldest row became terminal, or null if there are none.
    pub oldest: Option<Timestamp>,
}

/// Counts of deleted rows.
#[apply(response!)]
#[derive(Copy, Default, Eq)]
pub struct DeletedRows {
    /// Number of deleted events.
    pub events: u64,
    /// Number of deleted runs.
    pub runs: u64,
    /// Number of journals that were deleted ahead of their runs.
    pub journals: u64,
    /// Number of deleted messages.
    pub messages: u64,
}

/// Counters for one retention pass.
#[apply(response!)]
#[derive(Copy, Default, Eq)]
pub struct RetentionPass {
    /// Number of events, messages and journals examined, all past their retention period.
    pub scanned: u64,
    /// Rows deleted.
    pub removed: DeletedRows,
}

/// Current phase of the retention task.
#[apply(named_enum!)]
pub enum RetentionPhase {
    /// Waiting for the wall clock to be stable for long enough.
    // A clock that is wrongly ahead would make rows look old enough, and their deletion cannot be undone.
    Waiting,
    /// A pass is in progress.
    Deleting,
    /// Waiting for the next pass.
    Idle,
}

impl AddAssign for DeletedRows {
    fn add_assign(&mut self, other: Self) {
        self.events += other.events;
        self.journals += other.journals;
        self.runs += other.runs;
        self.messages += other.messages;
    }
}
