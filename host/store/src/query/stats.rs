//! Statistics from incremental counters, whose cost is independent of the backlog.
//!
//! Like claims, they ignore unknown work types, and `ready` only includes lane heads and active projection items. See
//! `live` for statistics that account for due times, lease expiry and legacy workers.

use std::collections::BTreeMap;

use forebay_core::model::message::MessageState;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;

use crate::engine::codes::sql;
use crate::engine::row::{Columns, Sum};
use crate::engine::values::values;
use crate::{Store, StoreError};

/// Row counts by state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Stats {
    /// Number of WorkItems in each state, including zero counts.
    pub work_items: BTreeMap<WorkState, u64>,
    /// Number of messages in each state, including zero counts.
    pub messages: BTreeMap<MessageState, u64>,
}

/// Tag in the first column that marks a WorkItem count. Other rows are message counts.
const WORK_ITEMS: i64 = 0;

/// The casts are needed because `sum` returns a decimal on MySQL.
const COUNTERS: &str = sql!(
    "SELECT 0, state, sum(count) FROM work_item_counter WHERE work_type IN ({any_work_type}) GROUP BY state \
    UNION ALL SELECT 1, state, sum(count) FROM message_counter GROUP BY state"
);

#[cfg(any(test, feature = "test-util"))]
const ROWS: &str = sql!(
    "SELECT 0, state, count(*) FROM work_item WHERE work_type IN ({any_work_type}) GROUP BY state \
    UNION ALL SELECT 1, state, count(*) FROM message GROUP BY state"
);

/// Written per engine, so that each can use an index that covers uncertain messages.
const OLDEST_UNCERTAIN_SQLITE: &str = sql!(
    "SELECT min(admitted_at) FROM message WHERE state IN ({message_needs_attention}) AND state = {message_uncertain}"
);
const OLDEST_UNCERTAIN_MYSQL: &str = sql!(
    "SELECT min(message.admitted_at) FROM shard {join} message ON message.shard = shard.id AND message.state = {message_uncertain}"
);

impl Stats {
    /// Returns statistics with a zero count for every state.
    pub(crate) fn zero() -> Self {
        Self {
            work_items: WorkState::ALL.into_iter().map(|state| (state, 0)).collect(),
            messages: MessageState::ALL.into_iter().map(|state| (state, 0)).collect(),
        }
    }

    /// Accumulates a row of tag, state and count.
    fn add(&mut self, columns: &mut Columns<'_>) -> Result<(), sqlx::Error> {
        if columns.next::<i64>()? == WORK_ITEMS {
            let (state, Sum(count)) = columns.next()?;
            self.work_items.insert(state, count);
        } else {
            let (state, Sum(count)) = columns.next()?;
            self.messages.insert(state, count);
        }
        Ok(())
    }
}

impl Store {
    /// Returns the current counter values.
    pub async fn stats(&self) -> Result<Stats, StoreError> {
        self.read_stats(COUNTERS).await
    }

    /// Counts rows with a full table scan.
    #[cfg(any(test, feature = "test-util"))]
    pub async fn count_rows(&self) -> Result<Stats, StoreError> {
        self.read_stats(ROWS).await
    }

    /// Returns the admission time of the oldest uncertain attempt.
    pub async fn oldest_uncertain(&self) -> Result<Option<Timestamp>, StoreError> {
        let mut reader = self.reader().await?;
        let mut connection = reader.connection();
        let sql = connection.engine().unless_mysql(OLDEST_UNCERTAIN_SQLITE, OLDEST_UNCERTAIN_MYSQL);
        Ok(connection.read_one(sql, values![]).await?)
    }

    /// Reads both tables in one statement. Separate reads could show a finished item without its messages.
    async fn read_stats(&self, sql: &'static str) -> Result<Stats, StoreError> {
        let mut reader = self.reader().await?;
        let mut stats = Stats::zero();
        for row in reader.connection().fetch_all(sql, values![]).await? {
            row.decode(|columns| stats.add(columns))?;
        }
        Ok(stats)
    }
}
