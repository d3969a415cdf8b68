//! Defines how a shard divides its one thread and its queue memory between kinds of work.
//!
//! The session serves work classes, such as outcomes, expiry and claiming, in turns. Each class's [`WorkShare`] has its
//! weight, the capacity of its queue, the part of that capacity that is reserved for it, and the most that one turn may
//! process and take. `Timeline::start` builds the plan, and fails if it exceeds the memory.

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
use crate::feed::{PAGE_ROWS_MAX, PAGES_MAX, ROW_BYTES};
use crate::keys::LaneNumber;
use crate::recovery;
use crate::renewals::LeaseState;
use crate::request::{REQUESTS_MAX, ShardRequest};
use crate::schedule::{self, TURN_BYTES, TURN_MESSAGES_MAX};
use crate::values::Entry;
use forebay_publisher::{DIRECT_STEPS_MAX, Settlement};

/// Outcomes get double weight because they release the capacity that other classes wait for.
const OUTCOME_WEIGHT: u32 = 8;
const DEFAULT_WEIGHT: u32 = 4;
const LOW_WEIGHT: u32 = 1;
/// Time budget for index-only turns, which normally take a few milliseconds.
const INDEX_TURN_TIME: Duration = Duration::from_millis(50);

/// Builds the work plan for a shard with up to `claimed_max` claims and `queue_bytes` of queue memory.
///
/// The plan reserves space for the settlement of every claim, so that due messages cannot crowd out outcomes.
pub(crate) fn plan(claimed_max: usize, queue_bytes: usize) -> Result<WorkPlan, WorkPlanError> {
    let shares = WorkClass::ALL.map(|class| share(class, claimed_max));
    let records = shares.iter().map(|share| share.queue.records).fold(0, usize::saturating_add);
    WorkPlan::new(shares, Amount { records, bytes: queue_bytes })
}

/// Returns the share of `class`. Unless stated otherwise, its whole queue is reserved.
fn share(class: WorkClass, claimed_max: usize) -> WorkShare {
    let amount = |records| Amount::from_records(records, record_bytes(class));
    let reserved = |weight, queue, turn, turn_time| reserved_share(weight, amount(queue), amount(turn), turn_time);
    let unreserved =
        |queue, turn| WorkShare { reserve: amount(0), ..reserved(LOW_WEIGHT, queue, turn, INDEX_TURN_TIME) };
    match class {
        // Notes that the shard's lease has been renewed.
        WorkClass::LeaseFence => reserved(LOW_WEIGHT, 1, 1, INDEX_TURN_TIME),
        WorkClass::OutcomeAndControl => {
            // One turn of this class applies settlements, and answers runs that ask to send their steps without
            // queueing them. It stops taking runs at `DIRECT_STEPS_MAX` steps, but the last run can bring as many
            // again. It also does one batch each of looking up lost outcomes, comparing a restored index with SQL, and
            // applying configuration changes.
            let control = recovery::ROWS_MAX as usize + RECONCILE_BATCH_MAX + RECONFIGURE_BATCH_MAX;
            reserved(OUTCOME_WEIGHT, claimed_max, SETTLEMENTS_MAX + 2 * DIRECT_STEPS_MAX + control, STORE_TURN_TIME)
        }
        // Applies the feed to the shard's index.
        WorkClass::SourceApply => {
            let page = PAGE_ROWS_MAX as usize;
            // One page buffered in the inbox, plus those in the channel.
            reserved(DEFAULT_WEIGHT, (1 + PAGES_MAX) * page, page, INDEX_TURN_TIME)
        }
        WorkClass::Expiry => reserved(DEFAULT_WEIGHT, EXPIRY_BATCH_MAX, EXPIRY_BATCH_MAX, STORE_TURN_TIME),
        // Claims due messages. Only one turn's worth of its queue is reserved.
        WorkClass::DueScheduler => WorkShare {
            weight: DEFAULT_WEIGHT,
            queue: amount(claimed_max),
            turn: Amount { records: TURN_MESSAGES_MAX as usize, bytes: TURN_BYTES },
            turn_time: schedule::TURN_TIME_MAX,
            reserve: amount(claimed_max.min(TURN_MESSAGES_MAX as usize)),
        },
        // Frees the lanes that are no longer used.
        WorkClass::Gc => reserved(LOW_WEIGHT, SWEEP_BATCH_MAX, SWEEP_BATCH_MAX, INDEX_TURN_TIME),
        WorkClass::Query => unreserved(REQUESTS_MAX, QUERY_BATCH_MAX),
        WorkClass::Checkpoint => unreserved(1, 1),
    }
}

/// Returns a share whose whole queue is reserved.
fn reserved_share(weight: u32, queue: Amount, turn: Amount, turn_time: Duration) -> WorkShare {
    WorkShare { weight, queue, turn, turn_time, reserve: queue }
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
