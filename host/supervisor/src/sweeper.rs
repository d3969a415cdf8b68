//! Looks for ordering lanes whose runs could never be claimed, and repairs them.
//!
//! The supervisor checks one batch of ordering lanes per tick. This is a safety net: any repair indicates a bug.

use forebay_store::{Store, StoreError, SweepCursor};
use metrics::{Counter, counter, describe_counter};
use parking_lot::Mutex;

const REPAIRS: &str = "forebay_lane_repairs_total";

/// Cycles through all lanes in the store, one batch per tick.
pub(super) struct Sweeper {
    cursor: Mutex<SweepCursor>,
    repairs: Counter,
}

impl Sweeper {
    /// Creates a sweeper whose counter is bound to the currently installed metrics recorder.
    pub(super) fn new() -> Self {
        describe_counter!(REPAIRS, "Stuck lanes of runs that were repaired; a nonzero value indicates a bug");
        Self { cursor: Mutex::default(), repairs: counter!(REPAIRS) }
    }

    /// Checks and repairs the next batch of lanes.
    pub(super) async fn tick(&self, store: &Store) -> Result<(), StoreError> {
        let cursor = *self.cursor.lock();
        let sweep = store.work().sweep_lanes(cursor).await?;
        *self.cursor.lock() = sweep.next;
        self.repairs.increment(sweep.repaired);
        if sweep.repaired > 0 {
            tracing::error!(lanes = sweep.repaired, "repaired stuck lanes; this indicates a bug");
        }
        Ok(())
    }
}
