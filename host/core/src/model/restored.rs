//! Tells the work that a database contained after a rewind from the work that has been added since.
//!
//! The commits that a rewind has lost may have carried out or cancelled whatever is unfinished in the restored data, so
//! hosts hold it until an operator releases it. Marking each row would take a transaction of any size. The record of
//! the rewind has a [`RestoredWork`] instead, with which a host checks each row that it is about to act on.
//!
//! A run is held as a whole, and not only at its unsafe writes, because it may have been cancelled. It then starts no
//! child or successor, so the bounds never have to grow. No rewind is presumed harmless, because the lost commits may
//! be those of a host that never returns.

use serde::{Deserialize, Serialize};

use super::time::Timestamp;

/// The bounds of the rows that existed when a rewind was recorded.
///
/// The ordinals decide, because they depend on no clock. A new row can still get one within the bounds: from a host
/// that has lost no commit and keeps its block of ordinals, or on SQLite after retention has deleted the newest rows.
/// `created_until` ends that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredWork {
    /// The lowest ordinal of a WorkItem. Those of replays and timers count down from zero.
    pub first_run: i64,
    /// The highest ordinal of a WorkItem.
    pub last_run: i64,
    /// The highest ordinal of a message.
    pub last_message: i64,
    /// No restored row was created later, by any host's clock.
    pub created_until: Timestamp,
    /// When the rewind was recorded.
    pub noticed_at: Timestamp,
}

impl RestoredWork {
    /// Returns `true` for a restored WorkItem.
    pub fn has_run(self, ordinal: i64, created_at: Timestamp) -> bool {
        (self.first_run..=self.last_run).contains(&ordinal) && created_at <= self.created_until
    }

    /// Returns `true` for a restored message.
    pub fn has_message(self, ordinal: i64, created_at: Timestamp) -> bool {
        ordinal <= self.last_message && created_at <= self.created_until
    }

    /// Returns `true` if the lost commits may have handled something that happened or became due `at` that time.
    pub fn covers(self, at: Timestamp) -> bool {
        at <= self.noticed_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_is_restored_only_if_its_ordinal_and_its_time_are() {
        let [noticed_at, created_until, later] = [10, 40, 41].map(Timestamp::from_millis);
        let restored = RestoredWork { first_run: -14, last_run: 33, last_message: 5, created_until, noticed_at };
        let runs = [(-14, created_until), (33, created_until), (-30, noticed_at), (49, noticed_at), (17, later)];
        assert_eq!(runs.map(|(ordinal, at)| restored.has_run(ordinal, at)), [true, true, false, false, false]);
        let messages = [(5, created_until), (6, noticed_at), (5, later)];
        assert_eq!(messages.map(|(ordinal, at)| restored.has_message(ordinal, at)), [true, false, false]);
    }
}
