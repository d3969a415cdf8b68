//! Periodically frees the lanes of idle ordering keys, idle tenants and removed destinations.
//!
//! Lanes are created on demand and their number is limited, so unused ones must be recycled. The session calls
//! [`Sweep::turn`] for one batch of lanes at a time. A *released* lane's number can be reused by any lane, and a
//! *vacated* one's by another ordering key of the same tenant and destination.
//!
//! If the destination is ordered, there is a lane for each *ordering key*, whose messages are sent one after another.
//! Without recycling, the first keys would keep those lanes forever, and all later ones would share a slower lane.

use std::time::Duration;

use forebay_core::model::destination::Destinations;

use super::queues::Queues;
use crate::clock::Interval;
use crate::database::IndexError;
use crate::index::Index;
use crate::keys::LaneNumber;
use forebay_publisher::ShardPermits;

/// Maximum number of lanes visited per turn.
pub(super) const SWEEP_BATCH_MAX: usize = 1_024;
/// Delay between complete sweeps.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// Progress of an incremental sweep over all lanes.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// Next lane to visit.
    cursor: LaneNumber,
    /// Monotonic time at which the next sweep may start.
    due_at: Duration,
}

impl Sweep {
    pub(super) fn is_due(&self, index: &Index, monotonic: Duration) -> bool {
        !index.lanes().is_empty() && monotonic >= self.due_at
    }

    /// Sweeps the next batch of lanes and returns the number visited.
    pub(super) fn turn(
        &mut self,
        queues: &mut Queues,
        destinations: &Destinations,
        permits: &ShardPermits,
        now: Interval,
        monotonic: Duration,
    ) -> Result<usize, IndexError> {
        queues.release(self.cursor, SWEEP_BATCH_MAX, destinations, permits, now)?;
        let (visited, next) = queues.vacate(self.cursor, SWEEP_BATCH_MAX)?;
        self.cursor = next;
        // The cursor has wrapped around, so the sweep is complete. Until then, the next batch is due at once.
        if next == LaneNumber(0) {
            self.due_at = monotonic + SWEEP_INTERVAL;
        }
        Ok(visited)
    }
}
