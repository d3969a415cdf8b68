//! A claimed queue row and the resources that it holds until its outcome is recorded.
//!
//! `executors` creates one for each WorkItem that the scheduler has claimed. Dropping it stops the renewal of its lease
//! and frees its slot and its memory.

use std::time::Duration;

use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_platform::semaphore::FairPermit;

use super::leases::LeaseGuard;
use super::metrics::{ExecutorMetrics, Processing};
use super::slots::Slot;
use super::streak::Streak;

/// Timing of a claim request.
#[derive(Debug, Clone, Copy)]
pub struct ClaimTimes {
    /// Monotonic time at which the claim was sent. Leases are measured from here.
    pub sent: Duration,
    /// Wall-clock time at which the claim was sent.
    pub sent_at: Timestamp,
    /// Monotonic time at which the response arrived.
    pub completed: Duration,
}

/// A claimed row and its resources. Field order matters: the lease guard must drop before the slot is freed.
pub(super) struct ClaimedRow {
    pub(super) item: ClaimedWorkItem,
    pub(super) claim: ClaimTimes,
    pub(super) lease: LeaseGuard,
    /// Reserves the memory for the Event's body. It is acquired before the Event is loaded.
    pub(super) body_permit: Option<FairPermit>,
    pub(super) _processing: Processing,
    pub(super) slot: Slot,
    /// How often this slot has passed from one row directly to the next row of the same source, which the commit of the
    /// first has claimed. The number is limited, so that a busy source cannot keep the slot forever.
    pub(super) handoffs: u32,
    /// The later items of its ordering lane that execute in the same slot, and are committed with it under its lease.
    pub(super) streak: Streak,
    /// For how long the commit of its outcome may wait for others to share one transaction.
    pub(super) commit_delay_max: Duration,
}

impl ClaimedRow {
    pub(super) fn new(
        item: ClaimedWorkItem,
        claim: ClaimTimes,
        lease: LeaseGuard,
        slot: Slot,
        metrics: &ExecutorMetrics,
    ) -> Self {
        Self {
            _processing: metrics.begin_processing(item.id),
            item,
            claim,
            lease,
            body_permit: None,
            slot,
            handoffs: 0,
            streak: Streak::default(),
            commit_delay_max: Duration::ZERO,
        }
    }
}
