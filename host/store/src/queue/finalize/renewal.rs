//! Extends the leases of WorkItems that are still executing.
//!
//! `executor::heartbeat` submits one [`Renewal`] for the items of a pack, and the renewals that share a transaction are
//! applied together. A lease is extended only if the row still has the token and the epoch of the caller's claim. Each
//! claim increments the epoch, as does an interruption such as a cancellation.

use std::collections::HashSet;

use forebay_core::model::ids::{LeaseToken, WorkItemId};
use forebay_sql::{SqlError, columns, query};

use crate::commit::transaction::{Results, Transaction};
use crate::queue::claim::Renewal;

/// The `sort_key` of a processing row is the end of its lease.
pub(crate) const RENEW: &str = "
    UPDATE work_item {index:work_item_id} SET sort_key = :until
    FROM {batch} WHERE id = :id AND state = {processing} AND lease_token = :lease AND epoch = :epoch";

pub(crate) const SELECT_OWNED: &str = "
    SELECT id, lease_token, epoch
    FROM {batch} {join} work_item ON id = :id AND state = {processing} AND lease_token = :lease AND epoch = :epoch";

/// Extends leases. Returns, for each renewal, the items that its caller still owns.
pub(crate) async fn renew(
    tx: &mut Transaction<'_>,
    renewals: Vec<Renewal>,
) -> Result<Results<Vec<WorkItemId>>, SqlError> {
    let mut leases = Vec::new();
    for renewal in &renewals {
        tx.load_time().await?;
        // On a shared database, leases normally use the database's clock, so that all hosts agree on when one ends.
        let until = tx.time(renewal.now).lease + renewal.lease_duration;
        leases.extend(renewal.rows.iter().map(|&(id, lease, epoch)| (id, query!(RENEW, id, lease, epoch, until))));
    }
    // Finishes and the outcomes of steps lock the same rows by ID too. The same order avoids deadlocks.
    leases.sort_by_key(|(id, _)| *id);
    let expected = leases.len();
    let renewed = tx.connection.modify(leases.into_iter().map(|(_, query)| query)).await?;
    let mut renewals: Vec<_> = renewals.into_iter().map(|renewal| renewal.rows).collect();
    if usize::try_from(renewed) != Ok(expected) {
        // The count does not tell which leases were lost.
        let checks = renewals.iter().flatten().map(|&(id, lease, epoch)| query!(SELECT_OWNED, id, lease, epoch));
        let owned = tx.connection.query(checks).await?.all(columns!(id, lease_token, epoch))?;
        let owned: HashSet<(WorkItemId, LeaseToken, u32)> = HashSet::from_iter(owned);
        for rows in &mut renewals {
            rows.retain(|row| owned.contains(row));
        }
    }
    Ok(renewals.into_iter().map(|rows| Ok(rows.into_iter().map(|(id, _, _)| id).collect())).collect())
}
