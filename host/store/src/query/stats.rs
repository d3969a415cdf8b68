//! Statistics from incremental counters, whose cost is independent of the backlog.
//!
//! Like claims, they ignore unknown work types, and `ready` only includes lane heads and active projection items. See
//! `live` for statistics that account for due times, lease expiry and legacy workers.

use std::collections::BTreeMap;

use forebay_api::ClaimableCounts;
use forebay_core::model::message::MessageState;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{Query, Row, SqlError, Sum, corrupt, query};

use crate::{Store, StoreError};

/// Row counts by state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Stats {
    /// Number of WorkItems in each state, including zero counts.
    pub work_items: BTreeMap<WorkState, u64>,
    /// Number of messages in each state, including zero counts.
    pub messages: BTreeMap<MessageState, u64>,
}

/// Whether statistics come from the counters or from the rows.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Precision {
    Cheap,
    Exact,
}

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
    /// Number of Events without a WorkItem, except those that are counted by their legacy status.
    pub uncovered: u64,
}

const COUNTERS: &str = "
    SELECT 0 AS is_message, state, sum(count) AS total FROM work_item_counter
    WHERE work_type IN ({any_work_type}) GROUP BY state
    UNION ALL
    SELECT 1, state, sum(count) FROM message_counter GROUP BY state";

#[cfg(any(test, feature = "test-util"))]
const ROWS: &str = "
    SELECT 0 AS is_message, state, count(*) AS total FROM work_item WHERE work_type IN ({any_work_type}) GROUP BY state
    UNION ALL
    SELECT 1, state, count(*) FROM message GROUP BY state";

/// Written per engine, so that each can use an index that covers uncertain messages.
const OLDEST_UNCERTAIN: &str =
    "SELECT min(admitted_at) FROM message WHERE state IN ({message_needs_attention}) AND state = {message_uncertain}";
const OLDEST_UNCERTAIN_MYSQL: &str = "
    SELECT min(message.admitted_at)
    FROM shard {join} message ON message.shard = shard.id AND message.state = {message_uncertain}";

impl Stats {
    /// Returns statistics with a zero count for every state.
    pub(crate) fn zero() -> Self {
        Self {
            work_items: WorkState::ALL.into_iter().map(|state| (state, 0)).collect(),
            messages: MessageState::ALL.into_iter().map(|state| (state, 0)).collect(),
        }
    }

    fn add(&mut self, row: &Row) -> Result<(), SqlError> {
        let Sum(count) = row.get("total")?;
        if row.get("is_message")? {
            self.messages.insert(row.get("state")?, count);
        } else {
            self.work_items.insert(row.get("state")?, count);
        }
        Ok(())
    }
}

impl Store {
    /// Returns the current counter values.
    pub async fn stats(&self) -> Result<Stats, StoreError> {
        self.read_stats(query!(COUNTERS)).await
    }

    /// Counts rows with a full table scan.
    #[cfg(any(test, feature = "test-util"))]
    pub async fn count_rows(&self) -> Result<Stats, StoreError> {
        self.read_stats(query!(ROWS)).await
    }

    /// Returns the admission time of the oldest uncertain attempt.
    pub async fn oldest_uncertain(&self) -> Result<Option<Timestamp>, StoreError> {
        let query = self.read_pool.engine().unless_mysql(query!(OLDEST_UNCERTAIN), query!(OLDEST_UNCERTAIN_MYSQL));
        self.query_one(query).await
    }

    /// Reads both tables in one statement. Separate reads could show a finished item without its messages.
    async fn read_stats(&self, query: Query) -> Result<Stats, StoreError> {
        let mut stats = Stats::zero();
        self.query(query).await?.all(|row| stats.add(row))?;
        Ok(stats)
    }
}

impl ExactStats {
    pub(crate) fn zero() -> Self {
        Self {
            rows: Stats::zero(),
            counters: Stats::zero(),
            claimable: ClaimableCounts::default(),
            queued: 0,
            uncovered: 0,
        }
    }

    fn add_claimable(&mut self, state: WorkState, count: u64) {
        if let Some(total) = self.claimable.get_mut(state) {
            *total += count;
        }
    }

    /// Accumulates a row of a statement of `live`.
    pub(crate) fn add(&mut self, row: &Row) -> Result<(), SqlError> {
        let Sum(count) = row.get("total")?;
        match row.get::<String>("kind")?.as_str() {
            "work_items" => {
                let state = row.get("state")?;
                *self.rows.work_items.entry(state).or_default() += count;
                if row.get("claimable")? {
                    self.add_claimable(state, count);
                }
            }
            "messages" => _ = self.rows.messages.insert(row.get("state")?, count),
            "work_item_counters" => _ = self.counters.work_items.insert(row.get("state")?, count),
            "message_counters" => _ = self.counters.messages.insert(row.get("state")?, count),
            "claimable" => self.add_claimable(row.get("state")?, count),
            "queued" => self.queued = count,
            "uncovered" => self.uncovered = count,
            kind => return Err(corrupt("kind of count", kind)),
        }
        Ok(())
    }
}
