//! Budgets of a session's work classes.

use std::time::Duration;

use forebay_core::lanes::{Amount, WorkClass, WorkPlan, WorkPlanError, WorkShare};

use super::claim::CLAIM_BYTES;
use super::config::RECONFIGURE_BATCH_MAX;
use super::expiry::EXPIRY_BATCH_MAX;
use super::inbox::SETTLEMENTS_MAX;
use super::reconcile::RECONCILE_BATCH_MAX;
use super::sweep::SWEEP_BATCH_MAX;
use super::time::STORE_TURN_TIME;
use super::view::QUERY_BATCH_MAX;
use crate::publish::Settlement;
use crate::timeline::feed::{PAGE_BYTES_MAX, PAGE_ROWS_MAX, PAGES_MAX, ROW_BYTES};
use crate::timeline::keys::LaneNumber;
use crate::timeline::recovery;
use crate::timeline::renewals::LeaseState;
use crate::timeline::request::{REQUESTS_MAX, ShardRequest};
use crate::timeline::schedule::{self, TURN_BYTES, TURN_MESSAGES_MAX};
use crate::timeline::step_request::STEPS_MAX;
use crate::timeline::values::Entry;

/// Outcomes get double weight because they release the capacity that other classes wait for.
const OUTCOME_WEIGHT: u32 = 8;
const DEFAULT_WEIGHT: u32 = 4;
const LOW_WEIGHT: u32 = 1;
/// Time budget for index-only turns, which normally take a few milliseconds.
const INDEX_TURN_TIME: Duration = Duration::from_millis(50);

/// Builds the work plan for a shard with up to `claimed_max` claims and `queue_bytes` of queue memory.
///
/// The plan reserves space for the settlement of every claim.
pub(in crate::timeline) fn plan(claimed_max: usize, queue_bytes: usize) -> Result<WorkPlan, WorkPlanError> {
    let reserved =
        |weight, queue: Amount, turn, turn_time| WorkShare { weight, queue, turn, turn_time, reserve: queue };
    // For classes with fixed-size records.
    let amount = |class, records| Amount::from_records(records, record_bytes(class));
    let page = PAGE_ROWS_MAX as usize;
    let due = TURN_MESSAGES_MAX as usize;
    let claims = Amount::from_records(claimed_max, CLAIM_BYTES);
    let lease_fence = reserved(
        LOW_WEIGHT,
        Amount::from_records(1, size_of::<LeaseState>()),
        amount(WorkClass::LeaseFence, 1),
        INDEX_TURN_TIME,
    );
    let outcomes = Amount::from_records(claimed_max, size_of::<Settlement>());
    let control = recovery::ROWS_MAX as usize + RECONCILE_BATCH_MAX + RECONFIGURE_BATCH_MAX;
    let control = amount(WorkClass::OutcomeAndControl, SETTLEMENTS_MAX + 2 * STEPS_MAX + control);
    let outcomes = reserved(OUTCOME_WEIGHT, outcomes, control, STORE_TURN_TIME);
    // One page buffered in the inbox, plus those in the channel.
    let pages = Amount::from_records((1 + PAGES_MAX) * page, ROW_BYTES);
    let source_apply =
        reserved(DEFAULT_WEIGHT, pages, Amount { records: page, bytes: PAGE_BYTES_MAX }, INDEX_TURN_TIME);
    let expiry_batch = amount(WorkClass::Expiry, EXPIRY_BATCH_MAX);
    let expiry = reserved(DEFAULT_WEIGHT, expiry_batch, expiry_batch, STORE_TURN_TIME);
    let due_scheduler = WorkShare {
        weight: DEFAULT_WEIGHT,
        queue: claims,
        turn: Amount { records: due, bytes: TURN_BYTES },
        turn_time: schedule::TURN_TIME_MAX,
        reserve: Amount::from_records(due.min(claimed_max), CLAIM_BYTES),
    };
    let sweep_batch = amount(WorkClass::Gc, SWEEP_BATCH_MAX);
    let gc = reserved(LOW_WEIGHT, sweep_batch, sweep_batch, INDEX_TURN_TIME);
    let query = WorkShare {
        reserve: Amount::default(),
        ..reserved(
            LOW_WEIGHT,
            amount(WorkClass::Query, REQUESTS_MAX),
            amount(WorkClass::Query, QUERY_BATCH_MAX),
            INDEX_TURN_TIME,
        )
    };
    let checkpoint = WorkShare {
        reserve: Amount::default(),
        ..reserved(LOW_WEIGHT, amount(WorkClass::Checkpoint, 1), amount(WorkClass::Checkpoint, 1), INDEX_TURN_TIME)
    };
    let shares = [lease_fence, outcomes, source_apply, expiry, due_scheduler, gc, query, checkpoint];
    let records = shares.iter().map(|share| share.queue.records).fold(0, usize::saturating_add);
    WorkPlan::new(shares, Amount { records, bytes: queue_bytes })
}

/// Returns the size of one record of `class`. For feed rows and claims this is an estimate.
pub(super) const fn record_bytes(class: WorkClass) -> usize {
    match class {
        WorkClass::LeaseFence => size_of::<LeaseState>(),
        WorkClass::OutcomeAndControl => size_of::<Settlement>(),
        WorkClass::Expiry => size_of::<Entry>(),
        WorkClass::Query => size_of::<ShardRequest>(),
        WorkClass::Gc | WorkClass::Checkpoint => size_of::<LaneNumber>(),
        WorkClass::SourceApply => ROW_BYTES,
        WorkClass::DueScheduler => CLAIM_BYTES,
    }
}
