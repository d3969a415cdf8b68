//! Counts the WorkItems that a later one has *replaced* in their run, so that statistics can count runs.
//!
//! A WorkItem is replaced when its flow continues in a successor, or when it has failed and is replayed. The first kind is
//! counted as `done` and the second as `dead`. The counts are rows of `work_item_counter` with a work type and a generation
//! that no WorkItem has, so the queue's statements and those of earlier releases ignore them.
//!
//! Earlier releases did not keep these counts. They are therefore computed from the rows once for each database, which a
//! row of `mark` records. Until then they are not checked.

use forebay_core::model::names::PackName;
use forebay_core::model::work_item::{Conclusion, WorkState};
use forebay_sql::{Connection, Query, SqlError, query, row_struct};

use crate::StoreError;
use crate::commit::transaction::{COUNT_WORK_ITEMS, Transaction};
use crate::handles::HealthChecks;

/// The value of `{replaced_items}`.
const WORK_TYPE: i64 = 0;
/// The generations of a pack are numbered from 1.
const GENERATION: i64 = 0;

/// Defines the counts. The run of a timer that has succeeded is in no statistics, so it needs no correction.
const MISMATCHES: &str = "
    SELECT pack, state, sum(in_counter) AS counted, sum(in_table) AS actual FROM (
        SELECT pack, state, count AS in_counter, 0 AS in_table FROM work_item_counter WHERE work_type = {replaced_items}
        UNION ALL
        SELECT pack, {done}, 0, count(*) FROM work_item
        WHERE work_type = {connector_event} AND is_continued = 1 GROUP BY pack
        UNION ALL
        SELECT pack, {dead}, 0, count(*) FROM work_item
        WHERE work_type IN ({any_work_type}) AND state = {dead} AND replayed_at IS NOT NULL GROUP BY pack
    ) AS replaced GROUP BY pack, state HAVING sum(in_counter) <> sum(in_table)";

/// Selects the number of hosts that have tried to compute the counts.
const TRIES: &str = "SELECT value FROM mark WHERE name = 'replaced_counted'";

const ADD_TRY: &str = "
    INSERT INTO mark (name, value) VALUES ('replaced_counted', 1) ON CONFLICT (name) DO UPDATE SET value = mark.value + 1";

row_struct! {
    /// A count that differs from the rows.
    pub(super) struct Mismatch {
        pub(super) pack: PackName,
        pub(super) state: WorkState,
        pub(super) counted: i64,
        pub(super) actual: i64,
    }
}

/// Returns the statement that adds `count` to one stripe of a count.
pub(crate) fn add(pack: &PackName, state: WorkState, stripe: i64, count: i64) -> Query {
    let conclusion = Conclusion::Returned;
    query!(COUNT_WORK_ITEMS, pack, work_type = WORK_TYPE, generation = GENERATION, state, conclusion, stripe, count)
}

/// Returns the counts that differ from the rows, or none if they have yet to be computed.
pub(super) async fn mismatches(connection: &mut Connection<'_>) -> Result<Vec<Mismatch>, SqlError> {
    let tries: Option<i64> = connection.query_optional(query!(TRIES)).await?;
    if tries.is_none() {
        return Ok(Vec::new());
    }
    connection.query_all(query!(MISMATCHES)).await
}

impl HealthChecks<'_> {
    /// Counts the WorkItems that were replaced under an earlier release, unless a host has done so.
    ///
    /// If the table is too large to be read in time, that is left to `forebay migrate`, and `forebay doctor` says so.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn count_replaced_once(self) -> Result<(), StoreError> {
        let tries: Option<i64> = self.store.query_optional(query!(TRIES)).await?;
        if tries.is_some() {
            return Ok(());
        }
        // Transactions change rows and counts together, so the difference stays the same until it is corrected.
        let mismatches: Vec<Mismatch> = self.store.query_all(query!(MISMATCHES)).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to count the continued and replayed executions: run `forebay migrate`");
            Vec::new()
        });
        let corrections =
            Vec::from_iter(mismatches.into_iter().map(|row| (row.pack, row.state, row.actual - row.counted)));
        self.store.write("count_replaced", move |tx| Box::pin(correct_once(tx, corrections))).await
    }
}

async fn correct_once(tx: &mut Transaction<'_>, corrections: Vec<(PackName, WorkState, i64)>) -> Result<(), SqlError> {
    tx.connection.buffer(query!(ADD_TRY));
    let tries: i64 = tx.connection.query_one(query!(TRIES)).await?;
    if tries == 1 {
        for (pack, state, count) in corrections {
            tx.count_replaced(&pack, state, count);
        }
    }
    Ok(())
}
