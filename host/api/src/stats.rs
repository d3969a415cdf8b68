//! Response types for statistics.
//!
//! The counts normally come from counters that the store maintains, so they are cheap to read. A run is *claimable* if
//! a host could take it from the queue and execute it now.

use std::collections::BTreeMap;

use forebay_core::model::message::MessageState;
use forebay_core::model::work_item::WorkState;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use utoipa::openapi::ObjectBuilder;
use utoipa::{PartialSchema, ToSchema};

use crate::{History, Retention, Rewinds, RunStatus};

/// Response to `GET /api/v1/stats`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct StatsReport {
    /// The current counts.
    #[serde(flatten)]
    pub stats: Stats,
    /// The latest rewinds, and whether work is held.
    // After a rewind, work can be held until an operator releases it.
    pub rewinds: Rewinds,
    /// Present only with `history=RANGE`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<History>,
    /// Present only with `retention=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention: Option<Retention>,
}

/// Counts of the runs and messages that are retained.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Stats {
    /// Runs by status.
    #[schema(schema_with = run_counts)]
    pub runs: BTreeMap<RunStatus, u64>,
    /// Unfinished runs of timers that are neither listed nor in `runs`, by status.
    #[serde(default)]
    #[schema(schema_with = timer_run_counts)]
    pub timer_runs: BTreeMap<RunStatus, u64>,
    /// Number of the queued runs, including those of timers, that are behind an earlier run.
    pub blocked: u64,
    /// Number of the queued runs that are held. Without `exact=true`, those beyond 10,000 count as retrying.
    // These wait because all work is stopped, or their tenant is disabled or far over its storage quota.
    pub held: u64,
    /// Messages by state.
    #[schema(schema_with = message_counts)]
    pub messages: BTreeMap<MessageState, u64>,
    /// Unfinished requests of steps by state.
    #[schema(schema_with = request_counts)]
    // If a step's request has to wait or be retried, it is queued as a message.
    pub requests: BTreeMap<MessageState, u64>,
    /// Work that can be claimed now.
    pub claimable: ClaimableCounts,
    /// Present only with `exact=true`, in which case the other counts also come from scanning rows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exact: Option<ExactCounts>,
}

/// Work that can be claimed now. Without `exact=true`, `due` and `stale` stop at 10,000.
#[apply(response!)]
#[derive(Copy, Default, Eq)]
pub struct ClaimableCounts {
    /// Queued runs that wait only for a free executor.
    pub ready: u64,
    /// Retrying runs whose delay has elapsed.
    pub due: u64,
    /// Running runs whose lease has expired.
    pub stale: u64,
}

/// Statistics that require scanning rows.
#[apply(response!)]
pub struct ExactCounts {
    /// Blocked runs that are queued behind the active item of their projection.
    // In a projection, the events about one object are coalesced into one active and one queued run.
    pub queued: u64,
    /// Events that have no run and therefore cannot be claimed.
    // This is deliberate while a pack's events still go to a legacy worker.
    pub uncovered_events: u64,
    /// Whether the counters matched the row counts in the same snapshot.
    pub counters_agree: bool,
}

impl ClaimableCounts {
    /// Returns the sum of the counts.
    pub const fn total(self) -> u64 {
        self.ready + self.due + self.stale
    }

    /// Returns the count of claimable runs in `state`, or `None` if a run in that state is never claimable.
    pub fn get_mut(&mut self, state: WorkState) -> Option<&mut u64> {
        match state {
            WorkState::Ready => Some(&mut self.ready),
            WorkState::Delayed => Some(&mut self.due),
            WorkState::Processing => Some(&mut self.stale),
            _ => None,
        }
    }
}

fn run_counts() -> ObjectBuilder {
    let description = "The length of the list of runs, for each status. Without `exact=true`, at most 10,000 runs are found to \
        be cancelling, and as many to retry a request. Further ones are counted by what they are doing.";
    counts(description, RunStatus::ALL)
}

fn timer_run_counts() -> ObjectBuilder {
    counts("Unfinished runs of timers that are neither listed nor in `runs`, by status.", RunStatus::OF_UNLISTED_TIMERS)
}

fn message_counts() -> ObjectBuilder {
    counts("Messages by state, without the requests and timers of steps.", MessageState::ALL)
}

fn request_counts() -> ObjectBuilder {
    let unfinished = MessageState::ALL.into_iter().filter(|state| !state.is_terminal());
    counts("Unfinished requests of steps that had to wait or be retried, by state.", unfinished)
}

/// Returns the schema of an object that has a count for each of `keys`.
fn counts(description: &str, keys: impl IntoIterator<Item: ToString>) -> ObjectBuilder {
    let keys = keys.into_iter().map(|key| key.to_string());
    let object = ObjectBuilder::new().description(Some(description));
    keys.fold(object, |object, key| object.property(&key, u64::schema()).required(key))
}
