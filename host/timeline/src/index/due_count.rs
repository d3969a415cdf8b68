//! Counts the due messages of a lane, for the gauges.
//!
//! An unordered lane is sorted by rank, which is never later than the time at which a message is eligible, so its count
//! can stop at the first rank in the future. An ordered lane is sorted by the order of emission, and any of its
//! messages may be due.
//!
//! Nothing is written when a message becomes due, so there is no counter. Each lane keeps bounds on the times at which
//! its messages are eligible, and these usually show that all of them are due, or none. Only a lane that has both kinds
//! is read from RocksDB, a limited number of entries per call.

use forebay_core::model::destination_lane::OrderingDomain;
use forebay_core::model::time::Timestamp;

use super::Index;
use super::lanes::Eligibility;
use crate::clock::{EXPIRY_RECHECK, Interval};
use crate::database::IndexError;
use crate::keys::{LaneNumber, Position};
use crate::values::Entry;

/// Number of entries that are read at once. In an unordered lane, the count ends at the first that is not due.
const PAGE_ENTRIES_MAX: usize = 128;

/// What has been counted of one lane.
#[derive(Debug, Default)]
pub(crate) struct DueCount {
    /// The messages whose time has come.
    pub eligible: u64,
    /// The earliest of those times.
    pub oldest: Option<Timestamp>,
    /// The messages that wait only because the host has not yet accepted or dismissed a clock jump.
    pub postponed_by_clock: u64,
    /// How many of both kinds are retries. The lane's other retries are in backoff.
    pub retries: u64,
    pub is_complete: bool,
    /// The last entry that has been read.
    after: Option<Position>,
}

impl DueCount {
    fn add(&mut self, entry: &Entry, now: Interval) {
        if now.holds_back(entry.eligible_at, entry.expire_at) {
            self.postponed_by_clock += 1;
        } else if entry.eligible_at <= now.earliest {
            self.eligible += 1;
            if self.oldest.is_none_or(|oldest| entry.eligible_at < oldest) {
                self.oldest = Some(entry.eligible_at);
            }
        } else {
            return;
        }
        self.retries += u64::from(entry.retried);
    }
}

impl Index {
    /// Continues the count of a lane with up to `entries_max` of its entries. Returns the number that it has read.
    pub(crate) fn count_due(
        &mut self,
        number: LaneNumber,
        count: &mut DueCount,
        now: Interval,
        entries_max: usize,
    ) -> Result<usize, IndexError> {
        // After the wall clock has jumped, and until the host knows which time is right, a message that depends on the
        // answer is put off by up to `EXPIRY_RECHECK` at a time. The count looks that far ahead to find those.
        let horizon = if now.jump_ms == 0 { now.earliest } else { now.earliest + EXPIRY_RECHECK };
        let lane = self.lanes.get_mut(number);
        let is_ordered = lane.name.ordering.is_ordered();
        let is_overflow = lane.name.ordering == OrderingDomain::Overflow;
        // At the start of a count, the lane's bounds may give the answer without a read.
        if count.after.is_none() {
            let has_due = if is_ordered { lane.eligibility.first <= horizon } else { lane.has_rank_up_to(horizon) };
            if lane.pending() == 0 || !has_due {
                count.is_complete = true;
                return Ok(0);
            }
            if lane.eligibility.last <= now.earliest && now.jump_ms == 0 {
                count.eligible = lane.pending();
                count.retries = lane.retries();
                count.oldest = self.head(number)?.map(|head| head.eligible_at);
                count.is_complete = true;
                return Ok(0);
            }
            if is_ordered {
                // All of the lane is read, which gives exact bounds for the next time.
                lane.eligibility = Eligibility::NONE;
            }
        }
        let mut read = 0;
        while read < entries_max && !count.is_complete {
            let limit = PAGE_ENTRIES_MAX.min(entries_max - read);
            // An overflow lane is shared by many ordering keys, and its queue has only the first message of each. Its
            // members are all of its messages.
            let page = if is_overflow {
                self.members_after(number, count.after, limit)?
            } else {
                self.entries_after(number, count.after, limit)?
            };
            read += page.len();
            count.is_complete = page.len() < limit;
            for entry in &page {
                self.lanes.get_mut(number).eligibility.include(entry.eligible_at);
                count.add(entry, now);
                count.after = Some(if is_overflow { entry.member_position() } else { entry.position() });
                count.is_complete |= !is_ordered && entry.position().at > horizon;
            }
        }
        Ok(read)
    }
}
