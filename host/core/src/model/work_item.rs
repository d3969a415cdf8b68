//! WorkItems, the queue rows that track executions: their states, and the transition after a failure.
//!
//! An item is *blocked* while it waits behind another in an ordering lane. In this module, *lane* always means an
//! ordering lane.
//!
//! ```text
//!  enqueue ──> blocked ──promote──> ready <──due── delayed
//!     └───────────────────────────>  │ ^              ^
//!                               claim│ │release       │retry
//!                                    v │              │
//!                                processing ──────────┘
//!                                 │      │
//!                           done <┘      └> dead ──skip──> (lane advances)
//! ```
//!
//! A flow that awaits steps moves from `processing` to `waiting`, and to `ready` once they have finished.
//!
//! A *claim* can also take over a `processing` row whose lease has expired. Every claim increments the ownership epoch,
//! and every transition out of `processing` checks both lease token and epoch.

use std::time::Duration;

use macro_rules_attribute::apply;

use super::account::AccountStamp;
use super::cancellation::Cancellation;
use super::failure::{Failure, FailureClass};
use super::ids::{EventId, LeaseToken, WorkItemId};
use super::lane::{Blockers, LaneIds};
use super::names::TenantName;
use super::origin::RunOrigin;
use super::pack::{FailedHeadPolicy, GenerationNumber, HeadPolicy};
use super::queue::QueueClass;
use super::retry::RetryPolicy;
use super::time::Timestamp;
use crate::named_enum;

/// If the host has died during this many consecutive executions of a run, the run is suspected of causing that. Only
/// one suspect executes at a time, so that the next crash does not count against an innocent one.
pub const SUSPECT_CRASHES: u32 = 2;

/// After this many such executions, the run fails without being executed again.
pub const CRASHES_MAX: u32 = 5;

/// Kind of execution.
#[apply(named_enum!)]
pub enum WorkType {
    // `prepare`, `run` and `apply` are exports of the pack's code.
    /// Calls `prepare` and `run` for a received Event.
    ConnectorEvent,
    /// Calls `apply` for a due action.
    WorkflowActionApply,
}

/// State of a WorkItem in the queue. Users see the status of its run instead, which derives from this.
#[apply(named_enum!)]
#[derive(Default)]
pub enum WorkState {
    /// May be claimed.
    #[default]
    Ready,
    /// May be claimed later.
    Delayed,
    /// Waiting behind another item in one of its lanes.
    Blocked,
    /// Claimed, under a lease.
    Processing,
    /// Suspended until its steps finish, or its batch has gathered. Keeps its place in its lanes, but has no lease.
    Waiting,
    /// Ended without a failure, for the reason that its [`Conclusion`] gives.
    Done,
    /// Failed permanently or exhausted its failure budget.
    Dead,
}

/// Why a WorkItem is [done](WorkState::Done).
#[apply(named_enum!)]
pub enum Conclusion {
    /// Its flow has returned. Items in the other states have this value too.
    Returned,
    /// `prepare` has ignored the event, or a later event has superseded it.
    Ignored,
    /// It was cancelled.
    Cancelled,
    // A signal's item is done from the start.
    /// It only stands in for a signal, which has no flow.
    Signal,
}

impl WorkState {
    /// Returns the state of an otherwise runnable item with this blocker count.
    pub const fn with_blockers(blockers: Blockers) -> Self {
        match blockers {
            Blockers::NONE => Self::Ready,
            _ => Self::Blocked,
        }
    }

    /// Returns `true` if a lane's head that moves to this state unblocks its successors.
    ///
    /// For a head that has failed, `leaves_lanes` says whether its route lets the items behind it overtake it.
    pub const fn releases_lanes(self, leaves_lanes: bool) -> bool {
        match self {
            Self::Done => true,
            Self::Delayed | Self::Dead => leaves_lanes,
            Self::Blocked | Self::Ready | Self::Processing | Self::Waiting => false,
        }
    }

    /// Returns `true` for terminal states.
    pub const fn is_terminal(self) -> bool {
        match self {
            WorkState::Done | WorkState::Dead => true,
            WorkState::Blocked | WorkState::Ready | WorkState::Delayed | WorkState::Processing | WorkState::Waiting => {
                false
            }
        }
    }
}

/// A claimed WorkItem and its lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClaimedWorkItem {
    /// Unique ID.
    pub id: WorkItemId,
    /// Input Event.
    pub event_id: EventId,
    /// Kind of execution.
    pub work_type: WorkType,
    /// Owning tenant.
    pub tenant: TenantName,
    /// Generation of the pack that must execute the item.
    pub generation: GenerationNumber,
    /// Proof of ownership.
    pub lease: LeaseToken,
    /// Ownership epoch, incremented by every claim.
    pub epoch: u32,
    /// Lease expiry time, unless renewed.
    pub lease_until: Timestamp,
    /// Number of claims so far, including this one.
    pub attempt: u32,
    /// Failures counted against the budget so far.
    pub failures: u32,
    /// Number of consecutive executions before this one that ended with an expired lease, which suggests that their
    /// host crashed. An expiry that an outage of the database can explain is not counted.
    pub crashes: u32,
    /// Number of the secret key from which its random values derive. An operator can add a newer key, but the item
    /// keeps this one, so that it draws the same values in every attempt.
    pub seed_key: u32,
    /// Which accounts the tenant had connected at providers when the run began. If one has been replaced since, the run
    /// must not act on the new one.
    pub accounts: AccountStamp,
    /// Whether this claim took over an expired lease.
    pub reclaimed: bool,
    /// What has caused the run.
    pub origin: RunOrigin,
    /// Whether the item reuses the Event of an earlier one, as an operator's replay and the run of a timer do. Its
    /// messages then get IDs of their own, so that they are not taken for duplicates. `origin` tells the two apart.
    pub replay: bool,
    /// Size of the item's journal, or 0 if it has no steps.
    pub journal_bytes: u64,
    /// Whether the run is being cancelled.
    pub cancellation: Cancellation,
    /// Its priority, which decides which executors may take it.
    pub class: QueueClass,
    /// Its ordering lanes, if items wait behind it there and its executor may run them too, under this item's lease. It
    /// is `None` after a crash, for example, because one of those items may have been the cause.
    pub backlog: Option<LaneIds>,
}

/// Transition of a WorkItem after a failed execution.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AfterFailure {
    /// Retry after a delay.
    Retry {
        /// Earliest time of the next claim.
        run_after: Timestamp,
        /// Whether the item leaves its lanes, letting successors overtake it.
        leaves_lane: bool,
    },
    /// No further retries.
    Dead {
        /// Whether the item leaves its lanes, unblocking its successors.
        leaves_lane: bool,
    },
}

/// Decides whether a failed WorkItem is retried. `failures` excludes the current failure.
///
/// Some failures are not the event's fault: a read from a provider has failed, or the host could not run the flow. They
/// do not count against the *failure budget* (`retry.failures_max`), and are retried for the length of an outage
/// instead.
pub fn after_failure(
    id: WorkItemId,
    attempt: u32,
    failures: u32,
    failure: &Failure,
    retry: &RetryPolicy,
    failed_head: FailedHeadPolicy,
    now: Timestamp,
) -> AfterFailure {
    let dead = AfterFailure::Dead { leaves_lane: failed_head.failed == HeadPolicy::Skip };
    if failure.class.is_permanent() {
        return dead;
    }
    let requested = requested_delay(failure, retry);
    let delay = if failure.class.spends_budget() {
        retry.delay_after(failures.saturating_add(1), id.as_bytes()).map(|backoff| requested.unwrap_or(backoff))
    } else {
        // These failures are not stored in `failures`, so their number is estimated from the other claims. The number
        // of retries is fixed, and a short `Retry-After` must not use them up before an outage has ended, so the
        // backoff is a lower bound.
        RetryPolicy::outlasting_outage(retry.initial, retry.max)
            .outage_delay_after(attempt.saturating_sub(failures).max(1), id.as_bytes())
            .map(|backoff| backoff.max(requested.unwrap_or_default()))
    };
    match delay {
        None => dead,
        Some(delay) => {
            AfterFailure::Retry { run_after: now + delay, leaves_lane: failed_head.retrying == HeadPolicy::Skip }
        }
    }
}

/// Returns the delay requested by the guest or a provider, capped at `retry.max`.
fn requested_delay(failure: &Failure, retry: &RetryPolicy) -> Option<Duration> {
    match failure.class {
        FailureClass::Retry { delay: Some(delay) } | FailureClass::ReadFailed { delay: Some(delay) } => {
            Some(delay.min(retry.max))
        }
        _ => None,
    }
}

/// What the ticks that overlap an execution have written, or why that cannot be told yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OverlappingWrites {
    /// The writes that have taken effect or may do so, each given by its execution, its number and the size of its
    /// body. No other is added while the asking execution keeps its claim.
    Known(Vec<(WorkItemId, u32, u64)>),
    /// The asking execution has no claim, so the others cannot tell that it is about to write.
    Unclaimed,
    /// Others are claimed, and may be about to write. This is the oldest of them.
    Contended(WorkItemId),
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETRY: RetryPolicy =
        RetryPolicy { initial: Duration::from_secs(1), max: Duration::from_secs(60), failures_max: 3 };
    const NOW: Timestamp = Timestamp::from_millis(1_000_000);

    fn decide(class: FailureClass, failures: u32, policy: FailedHeadPolicy) -> AfterFailure {
        let id = WorkItemId::from_bytes([1; 16]);
        after_failure(id, failures + 1, failures, &Failure::new(class, "test failure"), &RETRY, policy, NOW)
    }

    #[test]
    fn item_is_dead_when_budget_is_exhausted() {
        for failures in 0..2 {
            let decision = decide(FailureClass::Deadline, failures, FailedHeadPolicy::DEFAULT);
            assert!(matches!(decision, AfterFailure::Retry { run_after, .. } if run_after > NOW), "{failures}");
        }
        let last = decide(FailureClass::Deadline, 2, FailedHeadPolicy::DEFAULT);
        assert_eq!(last, AfterFailure::Dead { leaves_lane: true });
    }

    #[test]
    fn failed_reads_are_retried_for_72_hours() {
        let (id, policy) = (WorkItemId::from_bytes([1; 16]), FailedHeadPolicy::DEFAULT);
        for delay in [None, Some(Duration::from_millis(1))] {
            let failure = Failure::new(FailureClass::ReadFailed { delay }, "outage");
            let (mut attempt, mut now) = (3, NOW);
            while let AfterFailure::Retry { run_after, .. } =
                after_failure(id, attempt, 2, &failure, &RETRY, policy, now)
            {
                assert!(run_after.since(now) <= (now.since(NOW) / 10).max(Duration::from_secs(10)));
                (attempt, now) = (attempt + 1, run_after);
            }
            assert!((72..=144).contains(&(now.since(NOW).as_secs() / 3_600)));
        }
    }

    #[test]
    fn only_failures_that_may_pass_are_retried() {
        let is_retried =
            |class: &FailureClass| matches!(decide(*class, 0, FailedHeadPolicy::DEFAULT), AfterFailure::Retry { .. });
        let retried = Vec::from_iter(FailureClass::stored().into_iter().filter(is_retried).map(FailureClass::as_str));
        assert_eq!(retried, ["retry", "deadline", "read_failed", "host"]);
    }

    #[test]
    fn requested_delay_is_capped() {
        let retry_in = |secs| FailureClass::Retry { delay: Some(Duration::from_secs(secs)) };
        let provider = FailureClass::ReadFailed { delay: Some(Duration::from_secs(7)) };
        let run_after = |class| match decide(class, 0, FailedHeadPolicy::DEFAULT) {
            AfterFailure::Retry { run_after, .. } => run_after.since(NOW),
            AfterFailure::Dead { .. } => panic!("expected a retry"),
        };
        assert_eq!(run_after(retry_in(5)), Duration::from_secs(5));
        assert_eq!(run_after(retry_in(86_400)), RETRY.max);
        assert_eq!(run_after(provider), Duration::from_secs(7));
    }

    /// The route's policy, `block` or `skip`, determines how a retrying or dead head affects its ordering lane. By
    /// default, a retrying head blocks and a dead head is skipped.
    #[test]
    fn failed_head_policy_decides_lane_release() {
        let skip_block = FailedHeadPolicy { retrying: HeadPolicy::Skip, failed: HeadPolicy::Block };
        assert!(matches!(decide(FailureClass::Deadline, 0, skip_block), AfterFailure::Retry { leaves_lane: true, .. }));
        assert_eq!(decide(FailureClass::Deadline, 2, skip_block), AfterFailure::Dead { leaves_lane: false });
    }
}
