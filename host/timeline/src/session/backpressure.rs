//! Per-shard backpressure from host resources, the index write backlog and unresolved attempts.
//!
//! Backpressure limits claims and feed ingestion. It never delays outcomes, control changes or lease renewal.
//!
//! Holding back new work from the feed, and new claims, lets running attempts finish when a resource is short.

use std::time::Duration;

use forebay_core::lanes::{PressureLevel, Resource, ResourcePressure, unrecorded_attempts_level};

use super::queues::Queues;
use crate::database::IndexError;
use crate::index_stats::IndexStats;

/// Interval between reads of the index statistics.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Latest backpressure measurements.
#[derive(Debug, Default)]
pub(super) struct Backpressure {
    pub(super) pressure: ResourcePressure,
    pub(super) stats: IndexStats,
    /// Monotonic time at which `stats` is next refreshed.
    next_sample_at: Duration,
}

impl Backpressure {
    /// Recomputes the pressure levels, refreshing the index statistics if they are due.
    pub(super) fn update(
        &mut self,
        host_pressure: ResourcePressure,
        queues: &Queues,
        claimed_max: usize,
        monotonic: Duration,
    ) -> Result<(), IndexError> {
        if monotonic >= self.next_sample_at {
            self.next_sample_at = monotonic + SAMPLE_INTERVAL;
            self.stats = IndexStats::read(&queues.index.database())?;
        }
        // These claims ended without a known outcome, as when the store fails. Each keeps its place among the shard's
        // `claimed_max` claims until its row has been read, so claiming slows down before they fill all places.
        let unresolved_level = unrecorded_attempts_level(queues.claims.unrecorded(), claimed_max);
        self.pressure = host_pressure
            .with(Resource::Index, self.stats.level())
            .with(Resource::UnrecordedAttempts, unresolved_level);
        Ok(())
    }

    /// Returns `true` if there is enough disk space for a periodic checkpoint. That is a copy of the index for the
    /// shard's next owner, and it keeps RocksDB from deleting obsolete files while it uploads.
    pub(super) fn has_disk_for_checkpoints(&self) -> bool {
        self.pressure.level(Resource::Disk) < PressureLevel::Exhausted
    }
}
