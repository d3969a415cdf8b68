//! Wakes the lanes whose limit on requests in flight grows by the clock.
//!
//! A full lane leaves the round robin, and normally returns when one of its attempts ends. At the start of a burst to a
//! slow API, its limit grows long before that.

use forebay_core::model::time::Timestamp;

use super::Schedule;
use crate::keys::LaneNumber;

impl Schedule {
    /// Returns the earliest time at which the limit of a lane with a backlog grows.
    pub(crate) fn next_growth_at(&self) -> Option<Timestamp> {
        self.growing.first().map(|(at, _)| *at)
    }

    /// Notes that an unordered lane has a backlog, which may be waiting for the clock.
    pub(super) fn await_growth(&mut self, number: LaneNumber) {
        if let Some(at) = self.shared_limits(number).grows_at() {
            self.growing.insert((at, number));
        }
    }

    /// Raises the limits for which that is due, and returns their lanes to the round robin.
    pub(super) fn grow_limits(&mut self, now: Timestamp) {
        while self.next_growth_at().is_some_and(|at| at <= now)
            && let Some((_, number)) = self.growing.pop_first()
        {
            self.endpoints.update(self.lane_endpoint(number), now, |endpoint| endpoint.grow(now));
            if self.lane_block_reason(number).is_none() {
                self.activate(number, now);
            }
        }
    }
}
