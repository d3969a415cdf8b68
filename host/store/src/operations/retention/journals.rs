//! Prunes the journals of successful runs, long before the runs themselves are deleted.
//!
//! Pruning deletes the steps, the recorded input and reads, and the log. The result and the progress stay, because
//! callers can still ask for the run. So does the step that has its response to the webhook, which duplicates of that
//! webhook get too. `work_item.journal_pruned` distinguishes a pruned run from one that never had steps.

use std::collections::HashMap;

use forebay_api::DeletedRows;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::TenantName;
use forebay_core::model::storage::Usage;
use forebay_sql::{Connection, Lock, SqlError, query, row_struct};

use super::sorted_unique;
use crate::commit::transaction::Transaction;
use crate::flows::disposal::{self, Disposal};

/// `journal_key` is a generated column. It is set only for a successful run that still has its journal and has not been
/// replayed, since a replay may need the steps of the run that it repeats.
///
/// A row in `wind_down` says that steps which the run has left outstanding are still being ended. Such a run is
/// skipped: a request that its flow has aborted can outlast it, and the outcome needs its step.
const RUNS: &str = "
    SELECT ordinal, id, tenant, response_step, journal_bytes + input_bytes AS bytes,
        coalesce(length(result), 0) + coalesce(length(progress), 0) AS kept_bytes,
        coalesce((SELECT length(request_body) + length(request_headers) FROM step
            WHERE work_item_id = work_item.id AND number = response_step), 0) AS response_bytes
    FROM {batch} {join} work_item {index:PRIMARY} ON ordinal = :ordinal
    WHERE coalesce(journal_key, 0) > 0
        AND (SELECT cause FROM wind_down WHERE wind_down.work_item_id = work_item.id LIMIT 1) IS NULL
    FOR UPDATE OF work_item";

/// The two sizes are reduced to what stays, because the tenant's storage usage is computed from them.
const MARK: &str = "
    UPDATE work_item {index:PRIMARY}
    SET journal_pruned = 1, journal_bytes = :response_bytes, input_bytes = :kept_bytes
    FROM {batch} WHERE ordinal = :ordinal";

const DELETE_READS: &str = "DELETE FROM work_item_read WHERE ordinal IN {batch}";

row_struct! {
    struct Run {
        ordinal: i64,
        id: WorkItemId,
        tenant: TenantName,
        response_step: Option<u32>,
        bytes: u64,
        kept_bytes: u64,
        response_bytes: u64,
    }
}

/// Returns those of the runs that can be pruned, by ordinal, each with the bytes that its tenant would gain.
pub(super) async fn find_gains(
    connection: &mut Connection<'_>,
    ordinals: Vec<i64>,
) -> Result<HashMap<i64, u64>, SqlError> {
    let runs = load(connection, ordinals, Lock::None).await?;
    Ok(runs.iter().map(|run| (run.ordinal, run.bytes.saturating_sub(run.kept_bytes + run.response_bytes))).collect())
}

/// Returns the ordinals of those runs that can be pruned, each with the size of its data.
pub(super) async fn find_candidates(
    connection: &mut Connection<'_>,
    ordinals: Vec<i64>,
) -> Result<Vec<(i64, u64)>, SqlError> {
    let runs = load(connection, ordinals, Lock::None).await?;
    Ok(runs.into_iter().map(|run| (run.ordinal, disposal::weight(run.bytes))).collect())
}

/// Prunes the candidates, unless they have been replayed or pruned meanwhile.
pub(super) async fn prune(tx: &mut Transaction<'_>, ordinals: Vec<i64>) -> Result<DeletedRows, SqlError> {
    let runs = load(&mut tx.connection, ordinals, Lock::Update).await?;
    let journals = runs.iter().map(|run| Disposal { id: run.id, bytes: run.bytes, kept_step: run.response_step });
    disposal::delete(tx, journals.collect()).await?;
    let mut marks = Vec::new();
    for &Run { ordinal, ref tenant, bytes, kept_bytes, response_bytes, .. } in &runs {
        tx.usage.add(tenant, Usage::bytes(kept_bytes + response_bytes) + -Usage::bytes(bytes));
        marks.push(query!(MARK, ordinal, kept_bytes, response_bytes));
    }
    tx.connection.buffer(runs.iter().map(|run| query!(DELETE_READS, ordinal = run.ordinal)));
    tx.connection.buffer_exact(marks);
    Ok(DeletedRows { journals: runs.len() as u64, ..DeletedRows::default() })
}

async fn load(connection: &mut Connection<'_>, ordinals: Vec<i64>, lock: Lock) -> Result<Vec<Run>, SqlError> {
    connection.query_all(sorted_unique(ordinals).into_iter().map(|ordinal| query!(RUNS, ordinal).with_lock(lock))).await
}
