//! Traffic history: named counts per time interval, summed over all hosts.
//!
//! As in a round-robin database, each [`HistoryRange`] has its own rows at its own resolution. The table therefore has
//! a fixed maximum size, and reads need no aggregation.

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_core::model::time::Timestamp;
use forebay_sql::{columns, query};

use crate::StoreError;
use crate::handles::History;

/// Counts by series name. A name has at most 63 bytes.
pub type SeriesCounts = BTreeMap<String, u64>;

/// How far back a history reaches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryRange {
    /// 60 intervals of a minute.
    Hour,
    /// 96 intervals of 15 minutes.
    Day,
    /// 84 intervals of two hours.
    Week,
}

impl HistoryRange {
    /// All ranges, shortest first.
    pub const ALL: [Self; 3] = [Self::Hour, Self::Day, Self::Week];

    /// Returns the length of one interval.
    pub fn interval(self) -> Duration {
        Duration::from_secs(match self {
            Self::Hour => 60,
            Self::Day => 15 * 60,
            Self::Week => 2 * 3_600,
        })
    }

    /// Returns the start of the interval that contains `time`.
    pub fn align(self, time: Timestamp) -> Timestamp {
        time - Duration::from_millis(time.as_millis().unsigned_abs() % (self.interval().as_secs() * 1_000))
    }

    fn intervals(self) -> u32 {
        match self {
            Self::Hour => 60,
            Self::Day => 96,
            Self::Week => 84,
        }
    }

    fn oldest(self, now: Timestamp) -> Timestamp {
        self.align(now) - self.interval() * (self.intervals() - 1)
    }
}

const ADD: &str = "
    INSERT INTO traffic_history (step_seconds, started_at, series, total) VALUES {batch}
    ON CONFLICT (step_seconds, started_at, series) DO UPDATE SET total = traffic_history.total + excluded.total";

const PRUNE: &str = "DELETE FROM traffic_history WHERE step_seconds = :step_seconds AND started_at < :oldest";

const SELECT: &str = "
    SELECT started_at, series, total FROM traffic_history WHERE step_seconds = :step_seconds AND started_at >= :oldest";

impl History<'_> {
    /// Adds `counts` to the intervals that contain `at`, and deletes the intervals that have left their range.
    ///
    /// # Errors
    ///
    /// Retrying after [`StoreError::Unknown`] may add the counts twice.
    pub async fn add(self, at: Timestamp, counts: SeriesCounts) -> Result<(), StoreError> {
        // Write in primary key order, so that hosts do not deadlock.
        let mut queries = Vec::new();
        for range in HistoryRange::ALL {
            let step_seconds = range.interval().as_secs();
            queries.push(query!(PRUNE, step_seconds, oldest = range.oldest(at)));
            for (series, &total) in &counts {
                queries.push(query!(ADD, step_seconds, started_at = range.align(at), series = series.as_str(), total));
            }
        }
        self.store.write_queries("add_history", queries).await
    }

    /// Returns every interval of `range` by start time, including empty ones. The last one contains `now`.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn read(
        self,
        range: HistoryRange,
        now: Timestamp,
    ) -> Result<BTreeMap<Timestamp, SeriesCounts>, StoreError> {
        let oldest = range.oldest(now);
        let interval = range.interval();
        let rows = self.store.query(query!(SELECT, step_seconds = interval.as_secs(), oldest)).await?;
        let rows: Vec<(Timestamp, String, u64)> = rows.all(columns!(started_at, series, total))?;
        let mut intervals: BTreeMap<_, _> =
            (0..range.intervals()).map(|index| (oldest + interval * index, SeriesCounts::new())).collect();
        for (started_at, series, total) in rows {
            // A host whose clock is ahead may have written an interval after the last one.
            if let Some(counts) = intervals.get_mut(&started_at) {
                counts.insert(series, total);
            }
        }
        Ok(intervals)
    }
}
