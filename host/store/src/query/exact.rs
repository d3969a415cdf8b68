//! Exact statistics, computed by scanning the tables. Claimability follows the same rules as a claim: due time, lease
//! expiry, lane heads and projection activation.
//!
//! An Event is covered only by its original WorkItem, and uncovered Events are counted separately. Each replay counts
//! as a separate WorkItem.

use std::collections::BTreeMap;

use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;

use super::stats::Stats;
use crate::engine::codes::sql;
use crate::engine::connection::database_now;
use crate::engine::row::{Column, Columns, Sum, corrupt};
use crate::engine::values::values;
use crate::{Store, StoreError};

/// Row counts and counter values from a single snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExactStats {
    /// Actual row counts by state.
    pub rows: Stats,
    /// Counter values. Any difference from `rows` indicates a bug or a manual edit.
    pub counters: Stats,
    /// WorkItems that are claimable now.
    pub claimable: ClaimableCounts,
    /// Number of blocked WorkItems queued behind the active item of their projection.
    pub queued: u64,
    /// Number of Events without a WorkItem.
    pub uncovered: u64,
}

/// Counts of claimable WorkItems, by reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ClaimableCounts {
    /// Ready rows.
    pub ready: u64,
    /// Delayed rows that are due.
    pub due: u64,
    /// Processing rows with an expired lease.
    pub stale: u64,
}

// Tags in the first column of `EXACT`.
const WORK_ITEMS: i64 = 0;
const MESSAGES: i64 = 1;
const WORK_ITEM_COUNTERS: i64 = 2;
const MESSAGE_COUNTERS: i64 = 3;
const QUEUED: i64 = 4;
const UNCOVERED: i64 = 5;

/// A single statement, so that all counts come from one snapshot. A lease is valid through its last millisecond.
///
/// The `turn` column holds the due time of a delayed row and the lease expiry of a processing row.
const EXACT: &str = sql!(
    "SELECT 0, state, claimable, count(*) FROM (\
    SELECT state, CASE WHEN state IN ({blocked}, {done}, {dead}) THEN 0 WHEN state = {delayed} AND turn > ? THEN 0 WHEN state = {processing} AND turn >= ? THEN 0 \
    WHEN projection_key IS NOT NULL AND projection_active_key IS NULL THEN 0 \
    WHEN EXISTS (SELECT 1 FROM lane WHERE lane.id IN (work_item.source_lane_id, work_item.delivery_lane_id) \
    AND lane.head <> work_item.ordinal) THEN 0 ELSE 1 END AS claimable FROM work_item WHERE work_type IN ({any_work_type})) AS classified GROUP BY state, claimable \
    UNION ALL SELECT 1, state, 0, count(*) FROM message GROUP BY state \
    UNION ALL SELECT 2, state, 0, sum(count) FROM work_item_counter WHERE work_type IN ({any_work_type}) \
    GROUP BY state \
    UNION ALL SELECT 3, state, 0, sum(count) FROM message_counter GROUP BY state \
    UNION ALL SELECT 4, {blocked}, 0, count(*) FROM work_item WHERE work_type IN ({any_work_type}) AND state = {blocked} \
    AND projection_key IS NOT NULL AND projection_active_key IS NULL \
    UNION ALL SELECT 5, 0, 0, count(*) FROM event LEFT JOIN work_item ON work_item.ordinal = {original_item} \
    WHERE work_item.ordinal IS NULL"
);

impl Store {
    /// Computes exact statistics as of `now`, or as of the database's time if leases use its clock.
    pub async fn exact_stats(&self, now: Timestamp) -> Result<ExactStats, StoreError> {
        let mut reader = self.reader().await?;
        let mut connection = reader.connection();
        let now = database_now(&mut connection, self.lease_clock).await?.unwrap_or(now);
        let mut exact = ExactStats {
            rows: Stats::zero(),
            counters: Stats::zero(),
            claimable: ClaimableCounts::default(),
            queued: 0,
            uncovered: 0,
        };
        for row in connection.fetch_all(EXACT, values![now, now]).await? {
            row.decode(|columns| exact.add(columns))?;
        }
        Ok(exact)
    }
}

impl ExactStats {
    /// Accumulates a row of [`EXACT`]: tag, state, claimable flag and count.
    fn add(&mut self, columns: &mut Columns<'_>) -> Result<(), sqlx::Error> {
        match columns.next()? {
            WORK_ITEMS => {
                let (state, claimable, Sum(count)): (WorkState, i64, Sum) = columns.next()?;
                *self.rows.work_items.entry(state).or_default() += count;
                if claimable == 1 {
                    self.claimable.add(state, count);
                }
            }
            MESSAGES => add(&mut self.rows.messages, columns)?,
            WORK_ITEM_COUNTERS => add(&mut self.counters.work_items, columns)?,
            MESSAGE_COUNTERS => add(&mut self.counters.messages, columns)?,
            QUEUED => self.queued = count(columns)?,
            UNCOVERED => self.uncovered = count(columns)?,
            kind => return Err(corrupt("count tag", kind)),
        }
        Ok(())
    }
}

/// Inserts the row's state and count into `counts`.
fn add<S: Column + Ord>(counts: &mut BTreeMap<S, u64>, columns: &mut Columns<'_>) -> Result<(), sqlx::Error> {
    let state = columns.next()?;
    columns.skip(1);
    counts.insert(state, columns.next::<Sum>()?.0);
    Ok(())
}

fn count(columns: &mut Columns<'_>) -> Result<u64, sqlx::Error> {
    columns.skip(2);
    Ok(columns.next::<Sum>()?.0)
}

impl ClaimableCounts {
    /// Returns the total number of claimable WorkItems.
    pub const fn total(self) -> u64 {
        self.ready + self.due + self.stale
    }

    fn add(&mut self, state: WorkState, count: u64) {
        match state {
            WorkState::Ready => self.ready += count,
            WorkState::Delayed => self.due += count,
            WorkState::Processing => self.stale += count,
            WorkState::Blocked | WorkState::Done | WorkState::Dead => {}
        }
    }
}
