//! The [`LaneHealth`] that the API and the metrics report.

use forebay_core::lanes::{BlockReason, DeliveryError, LaneHealth};
use forebay_core::model::destination_lane::Gate;
use forebay_core::model::time::Timestamp;

use super::Schedule;
use crate::index::Lane;
use crate::keys::LaneNumber;

impl Schedule {
    /// Records why a message of a lane was not delivered.
    pub(crate) fn note_error(&mut self, number: LaneNumber, error: Box<DeliveryError>) {
        let endpoint = self.lane_endpoint(number);
        self.endpoints.endpoint_mut(endpoint).note_error(error);
    }

    /// Returns the error of a lane's endpoint, unless an attempt has succeeded since.
    pub(crate) fn last_error(&self, number: LaneNumber) -> Option<&DeliveryError> {
        self.endpoints.endpoint(self.lane_endpoint(number)).last_error()
    }

    /// Returns the health of a lane.
    pub(crate) fn health(&self, number: LaneNumber, lane: &Lane, now: Timestamp) -> LaneHealth {
        let has_work = lane.pending() > 0 || self.lane(number).in_flight_messages() > 0;
        let is_failing = if has_work {
            self.last_error(number).is_some()
                || self.lane_block_reason(number) == Some(BlockReason::Capability)
                // Reads can succeed while the writes are withheld, because those keep failing.
                || self.withholding_reason(number, now) == Some(BlockReason::CircuitOpen)
        } else {
            self.last_error(number).is_some_and(|error| error.is_refusal)
        };
        match self.lane(number).gate() {
            Gate::Closed => LaneHealth::Closed,
            Gate::Paused => LaneHealth::Paused,
            Gate::Open if is_failing => LaneHealth::Failing,
            Gate::Open if self.throttled_until(number, now).is_some() => LaneHealth::Throttled,
            Gate::Open => LaneHealth::Healthy,
        }
    }
}
