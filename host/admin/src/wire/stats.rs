//! Response types for statistics.

use forebay_core::model::message::MessageState;
use forebay_core::model::work_item::WorkState;
use forebay_store::{self as store, CheapStats, ExactStats};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Response to `GET /api/v1/stats`. Includes a count for every state.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Stats {
    /// Work items by state.
    pub work_items: WorkItemCounts,
    /// Messages by state.
    pub messages: MessageCounts,
    /// Work that can be claimed now.
    pub claimable: ClaimableCounts,
    /// Present only with `exact=true`, in which case the other counts also come from scanning rows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exact: Option<ExactCounts>,
}

/// Work items by state.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[allow(missing_docs, reason = "the fields are the states of `model::work_item::WorkState`, documented there")]
pub struct WorkItemCounts {
    pub ready: u64,
    pub delayed: u64,
    pub blocked: u64,
    pub processing: u64,
    pub waiting: u64,
    pub done: u64,
    pub dead: u64,
}

/// Messages by state.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[allow(missing_docs, reason = "the fields are the states of `model::message::MessageState`, documented there")]
pub struct MessageCounts {
    pub scheduled: u64,
    pub publishing: u64,
    pub retry_wait: u64,
    pub uncertain: u64,
    pub published: u64,
    pub cancelled: u64,
    pub expired: u64,
    pub dead: u64,
    pub handed_off: u64,
}

/// Work that can be claimed now. Without `exact=true`, `due` and `stale` stop at 10,000.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClaimableCounts {
    /// Ready lane heads that are waiting for a free worker.
    pub ready: u64,
    /// Delayed work items whose delay has elapsed.
    pub due: u64,
    /// Work items in `processing` whose lease has expired.
    pub stale: u64,
}

/// Statistics that require scanning rows.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExactCounts {
    /// Blocked work items that are queued behind the active item of their projection.
    pub queued: u64,
    /// Events that have no work item and therefore cannot be claimed.
    pub uncovered_events: u64,
    /// Whether the counters matched the row counts in the same snapshot.
    pub counters_agree: bool,
}

impl From<CheapStats> for Stats {
    fn from(CheapStats { counters: stats, claimable }: CheapStats) -> Self {
        let store::ClaimableCounts { ready, due, stale } = claimable;
        let work_items = |state| stats.work_items.get(&state).copied().unwrap_or(0);
        let messages = |state| stats.messages.get(&state).copied().unwrap_or(0);
        Self {
            exact: None,
            claimable: ClaimableCounts { ready, due, stale },
            work_items: WorkItemCounts {
                ready: work_items(WorkState::Ready),
                delayed: work_items(WorkState::Delayed),
                blocked: work_items(WorkState::Blocked),
                processing: work_items(WorkState::Processing),
                waiting: work_items(WorkState::Waiting),
                done: work_items(WorkState::Done),
                dead: work_items(WorkState::Dead),
            },
            messages: MessageCounts {
                scheduled: messages(MessageState::Scheduled),
                publishing: messages(MessageState::Publishing),
                retry_wait: messages(MessageState::RetryWait),
                uncertain: messages(MessageState::Uncertain),
                published: messages(MessageState::Published),
                cancelled: messages(MessageState::Cancelled),
                expired: messages(MessageState::Expired),
                dead: messages(MessageState::Dead),
                handed_off: messages(MessageState::HandedOff),
            },
        }
    }
}

impl From<ExactStats> for Stats {
    fn from(exact: ExactStats) -> Self {
        let counters_agree = exact.rows == exact.counters;
        let (queued, uncovered_events) = (exact.queued, exact.uncovered);
        let details = ExactCounts { queued, uncovered_events, counters_agree };
        Self { exact: Some(details), ..Stats::from(CheapStats { counters: exact.rows, claimable: exact.claimable }) }
    }
}
