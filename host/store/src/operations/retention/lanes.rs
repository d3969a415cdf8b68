//! Deletes the ordering lanes that have no work.
//!
//! A finish does not delete the ordering lane that it empties, because a busy source would then create it again for
//! each event. Retention scans the table instead, which is cheap because it has few rows besides those in use. A
//! transaction that has looked up an ordering lane and then finds it gone is retried.

use std::time::Duration;

use forebay_core::model::names::TenantName;
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_sql::{ReadBatch, SqlError, columns, query};

use super::sorted_unique;
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::handles::Retention;

/// Time since its last run was added for which an empty lane is kept.
///
/// Each run has a *position* in its lane, and a new lane takes the first one from its host's clock. After this time,
/// that is above the positions of the deleted lane even if the hosts' clocks differ. An operator who replays many runs
/// of one source, from before and after the deletion, thus still gets them in their order.
const UNUSED_MIN: Duration = Duration::from_secs(60);

/// `last_ordinal` is the last position that the lane has given to a run.
const PAGE: &str = "
    SELECT id, head IS NULL AND last_ordinal < :before AS is_unused FROM lane WHERE id > :after ORDER BY id LIMIT :limit";

const LOCK: &str = "SELECT id FROM {batch} {join} lane {index:PRIMARY} ON id = :id FOR UPDATE OF lane";

/// Selects the lanes that have neither a head nor blocked items, which name their lanes in `waiting_source` and
/// `waiting_route`. Blocked items without a head are a fault. The *sweep*, a periodic check for such lanes, can repair
/// it only while the lane exists.
const EMPTY: &str = "
    SELECT id, tenant FROM {batch} {join} lane {index:PRIMARY} ON id = :id
    WHERE head IS NULL
        AND (SELECT ordinal FROM work_item WHERE waiting_source = lane.id LIMIT 1) IS NULL
        AND (SELECT ordinal FROM work_item WHERE waiting_route = lane.id LIMIT 1) IS NULL";

impl Retention<'_> {
    /// Deletes the unused ones among the `limit` lanes that follow the ID `after`. Returns their number, and the `after` of
    /// the next page if there may be one.
    ///
    /// # Errors
    ///
    /// Fails if the database does.
    pub async fn purge_lanes(self, after: i64, limit: u32, now: Timestamp) -> Result<(usize, Option<i64>), StoreError> {
        // A position is a time in microseconds.
        let before = (now - UNUSED_MIN).as_millis().saturating_mul(1_000);
        let page: Vec<(i64, bool)> =
            self.store.query(query!(PAGE, after, before, limit)).await?.all(columns!(id, is_unused))?;
        let next = page.get(limit as usize - 1).map(|(id, _)| *id);
        let unused = Vec::from_iter(page.into_iter().filter(|(_, is_unused)| *is_unused).map(|(id, _)| id));
        if unused.is_empty() {
            return Ok((0, next));
        }
        Ok((self.store.write("purge_lanes", move |tx| Box::pin(delete_empty(tx, unused))).await?, next))
    }
}

/// Deletes those of the lanes that have no work, and returns their number.
pub(super) async fn delete_empty(tx: &mut Transaction<'_>, ids: Vec<i64>) -> Result<usize, SqlError> {
    let ids = sorted_unique(ids);
    let mut reads = ReadBatch::default();
    // The lock and the check are separate statements because, under `READ COMMITTED`, a statement's subqueries see the
    // data as of its start. Only one that starts after the lock sees the items that its previous holder has added.
    reads.add(ids.iter().map(|&id| query!(LOCK, id)));
    let empty = reads.add(ids.iter().map(|&id| query!(EMPTY, id)));
    let empty: Vec<(i64, TenantName)> =
        reads.fetch(&mut tx.connection).await?.read_with(empty, columns!(id, tenant))?;
    for (_, tenant) in &empty {
        // Each lane counts as one row towards its tenant's storage quota.
        tx.usage.add(tenant, -Usage::rows(1));
    }
    // On SQLite, this keeps the IDs of the deleted lanes from being allocated again.
    tx.sequences.persist(&mut tx.connection);
    tx.connection.buffer_exact(empty.iter().map(|&(id, _)| query!("DELETE FROM lane WHERE id IN {batch}", id)));
    Ok(empty.len())
}
