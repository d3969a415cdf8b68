//! Finds and ends the runs of a connection whose work has ended.
//!
//! Such a run could only fail, but may sleep or wait for a long time first, at the head of an ordering lane that the
//! next account needs.
//!
//! Lock order: WorkItem, lane.

use forebay_core::model::connection::{AccountError, ConnectionId};
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, columns, query};

use super::mirrors;
use super::unfinished::{self, BATCH_ROWS, UnfinishedRun};
use super::{dead_heads, drain};
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::handles::Runs;

/// `live_owner` is a generated column, which has the [`owner_key`] while a run is unfinished or blocks a lane.
pub(crate) const LIVE: &str = "
    SELECT id, ordinal FROM work_item {indexed_by:work_item_owner}
    WHERE live_owner = :owner AND owner_grant < :first_grant ORDER BY owner_grant LIMIT :limit";

/// Returns what identifies a connection among those of all tenants.
pub(crate) fn owner_key(tenant: &TenantName, connection: &ConnectionId) -> String {
    format!("{tenant}/{connection}")
}

impl Runs<'_> {
    /// Fails up to `limit` unfinished runs that `connection` owns from before `first_grant`. Those that have failed
    /// already, and block a lane, leave it. Returns how many runs it has dealt with.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). Repeating the call is harmless.
    pub async fn end_owned(
        self,
        tenant: &TenantName,
        connection: &ConnectionId,
        first_grant: u32,
        limit: usize,
        now: Timestamp,
    ) -> Result<usize, StoreError> {
        let live = self.store.query(query!(LIVE, owner = owner_key(tenant, connection), first_grant, limit)).await?;
        let mut runs: Vec<(WorkItemId, i64)> = live.all(columns!(id, ordinal))?;
        // `finalize` locks them in this order too.
        runs.sort_unstable();
        let mut count = 0;
        for batch in runs.chunks(BATCH_ROWS) {
            let ordinals = Vec::from_iter(batch.iter().map(|(_, ordinal)| *ordinal));
            count +=
                self.store.write_rows("end_owned", batch.len(), move |tx| Box::pin(end(tx, ordinals, now))).await?;
        }
        Ok(count)
    }
}

/// Returns the number of runs that need no further call.
async fn end(tx: &mut Transaction<'_>, ordinals: Vec<i64>, now: Timestamp) -> Result<usize, SqlError> {
    let locks = Vec::from_iter(ordinals.iter().map(|&ordinal| query!(unfinished::LOAD, ordinal)));
    let mut rows: Vec<UnfinishedRun> = tx.connection.query_all(locks).await?;
    let dead = rows.iter().filter(|row| row.run.is_dead_head());
    let dead = Vec::from_iter(dead.map(|row| (row.run.ordinal, row.run.lanes)));
    rows.retain(|row| !row.run.state.is_terminal());
    // A run whose Event a legacy worker has taken ends with that worker's outcome.
    let mirrors = rows.iter().filter(|row| row.is_mirror).map(|row| (row.run.ordinal, row.epoch)).collect();
    let verdicts = mirrors::take(tx, mirrors, now).await?;
    let (taken, left): (Vec<_>, Vec<_>) = rows.into_iter().partition(|row| verdicts.grants(row.run.ordinal));
    let failure = Failure::new(FailureClass::AccountChanged, AccountError::Changed.to_string());
    drain::mark_dead(tx, &taken, &failure, now).await?;
    dead_heads::leave_lanes(tx, dead).await?;
    Ok(ordinals.len() - left.len())
}
