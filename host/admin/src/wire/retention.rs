//! Response types for retention.

use forebay_core::model::retention::{DAY, RetentionPeriods};
use forebay_store::{self as store, RetentionStats};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::rfc3339;
use forebay_supervisor::{PassStats, RetentionProgress};

/// Response to `GET /api/v1/retention`: the retention policy and this host's progress in enforcing it.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Retention {
    /// Retention periods.
    pub days: RetentionDays,
    /// Terminal rows that are still stored.
    pub retained: RetentionCategories,
    /// Phase of the retention task: `waiting` for a stable clock, `deleting`, or `idle` until the next pass.
    pub phase: String,
    /// Rows deleted since this host started.
    pub removed: RemovedRows,
    /// Counters for the pass in progress, or for the last one when idle.
    pub pass: RetentionPass,
    /// When this host last completed a pass, or null if it has not.
    #[schema(required = true)]
    pub last_pass_at: Option<String>,
    /// Counters for the last completed pass.
    #[schema(required = true)]
    pub last_pass: Option<RetentionPass>,
}

/// Retention periods, in days.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RetentionDays {
    /// Period for events, measured from the completion of their work.
    pub events: u64,
    /// Period for messages, measured from when they became terminal.
    pub messages: u64,
    /// Period for dead events and messages. Null retains them until an operator acts.
    #[schema(required = true)]
    pub failed: Option<u64>,
}

/// Terminal rows that are still stored, by category.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RetentionCategories {
    /// Events whose work is done.
    pub events: RetentionCategoryStatus,
    /// Events whose work is dead.
    pub dead_events: RetentionCategoryStatus,
    /// Messages that were published, cancelled, handed off or expired.
    pub messages: RetentionCategoryStatus,
    /// Dead messages.
    pub dead_messages: RetentionCategoryStatus,
}

/// Retention status of one category.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RetentionCategoryStatus {
    /// Number of rows past their retention period, capped at 100,000. Rows that are still referenced are not deleted.
    pub overdue: u64,
    /// When the oldest row became terminal, or null if there are none.
    #[schema(required = true)]
    pub oldest: Option<String>,
}

/// Counts of deleted rows.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RemovedRows {
    /// Number of deleted events.
    pub events: u64,
    /// Number of deleted work items.
    pub work_items: u64,
    /// Number of deleted messages.
    pub messages: u64,
}

/// Counters for one retention pass.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RetentionPass {
    /// Number of events and messages examined, all past their retention period.
    pub scanned: u64,
    /// Rows deleted.
    pub removed: RemovedRows,
}

impl Retention {
    /// Builds the response from the policy, the store's backlog and the task's progress.
    pub fn new(policy: &RetentionPeriods, status: &RetentionStats, progress: &RetentionProgress) -> Self {
        let days = |duration: std::time::Duration| duration.as_secs() / DAY.as_secs();
        let RetentionStats { messages, dead_messages, events, dead_events } = *status;
        Self {
            days: RetentionDays {
                events: days(policy.events),
                messages: days(policy.messages),
                failed: policy.failed.map(days),
            },
            retained: RetentionCategories {
                events: events.into(),
                dead_events: dead_events.into(),
                messages: messages.into(),
                dead_messages: dead_messages.into(),
            },
            phase: progress.phase.as_str().to_owned(),
            removed: progress.removed.into(),
            pass: progress.pass.into(),
            last_pass_at: progress.last_pass.map(|last| rfc3339(last.at)),
            last_pass: progress.last_pass.map(|last| last.pass.into()),
        }
    }
}

impl From<store::CategoryStats> for RetentionCategoryStatus {
    fn from(category: store::CategoryStats) -> Self {
        Self { overdue: category.expired, oldest: category.oldest.map(rfc3339) }
    }
}

impl From<store::DeletedRows> for RemovedRows {
    fn from(store::DeletedRows { events, work_items, messages }: store::DeletedRows) -> Self {
        Self { events, work_items, messages }
    }
}

impl From<PassStats> for RetentionPass {
    fn from(pass: PassStats) -> Self {
        Self { scanned: pass.scanned, removed: pass.removed.into() }
    }
}
