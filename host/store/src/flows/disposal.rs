//! Deletes journals, together with the runs' inputs, logs and feeds. Retention calls this when it deletes a run, or
//! *prunes* it: keeps the run, but at most one of its steps. That step has the flow's response to its webhook, which a duplicate
//! of the webhook must still get.
//!
//! A journal can have 100,000 steps, so this works in pages. The transaction that deletes or prunes a run handles a
//! short journal completely. A long one stays behind, and `deleted_journal` lists it until its last step is gone.
//! Nothing reads it in the meantime. In particular, an operator's replay of the run cannot take over half of the steps,
//! and then send the other half again.

use std::collections::BTreeSet;

use forebay_core::model::ids::WorkItemId;
use forebay_sql::{Query, ReadBatch, SqlError, columns, query};

use super::{request_parts, run_feed};
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::handles::Journals;

/// Number of steps that one transaction deletes of each long journal.
const PAGE_ROWS: usize = 1_024;
/// Size at which a page of deleted steps is full.
const PAGE_BYTES: u64 = 8 << 20;
/// A journal with more steps than this is long.
const SHORT_STEPS_MAX: u32 = 64;
/// So is one that is larger than this, which includes any that has [`request_parts`].
const SHORT_BYTES_MAX: u64 = 1 << 20;

const HAS_STEP: &str = "SELECT work_item_id FROM {batch} {join} step ON work_item_id = :id AND number = :number";

/// `signal_wait` has a row for each step that waits for a signal.
const DELETE_WAITS: &str = "DELETE FROM signal_wait WHERE work_item_id IN {batch}";

const DELETE_LOGS: &str = "DELETE FROM run_log WHERE work_item_id IN {batch}";

const DELETE_INPUTS: &str = "DELETE FROM flow_input WHERE work_item_id IN {batch}";

const DELETE_STEPS: &str = "DELETE FROM step WHERE work_item_id IN {batch}";

/// A run can be deleted while its pruned journal is still listed, and the kept step must then go too. A `kept_step` of
/// -1 matches no step.
const LIST: &str = "
    INSERT INTO deleted_journal (work_item_id, kept_step) VALUES {batch}
    ON CONFLICT (work_item_id) DO UPDATE SET kept_step = excluded.kept_step";

const UNLIST: &str = "DELETE FROM deleted_journal WHERE work_item_id IN {batch}";

const NEXT_DELETED: &str = "SELECT work_item_id FROM deleted_journal ORDER BY work_item_id LIMIT :limit";

const LOCK_DELETED: &str = "
    SELECT work_item_id, kept_step FROM {batch} {join} deleted_journal ON work_item_id = :id FOR UPDATE OF deleted_journal";

const SIZES: &str = "
    SELECT number, {request_bytes} + outcome_bytes AS bytes FROM step
    WHERE work_item_id = :id AND number <> :kept_step ORDER BY number LIMIT :limit";

const DELETE_PAGE: &str = "DELETE FROM step WHERE work_item_id = :id AND number <= :last AND number <> :kept_step";

/// The journal, input and log of a locked WorkItem.
pub(crate) struct Disposal {
    pub(crate) id: WorkItemId,
    /// Their size.
    pub(crate) bytes: u64,
    /// A step that stays.
    pub(crate) kept_step: Option<u32>,
}

impl Journals<'_> {
    /// Deletes a page of the steps of up to `limit` long journals. Returns `false` if there were none.
    ///
    /// # Errors
    ///
    /// Fails if the database does.
    pub async fn purge(self, limit: u32) -> Result<bool, StoreError> {
        let ids: Vec<WorkItemId> = self.store.query_all(query!(NEXT_DELETED, limit)).await?;
        if ids.is_empty() {
            return Ok(false);
        }
        self.store.write_rows("purge_journals", PAGE_ROWS, move |tx| Box::pin(delete_page(tx, ids))).await?;
        Ok(true)
    }
}

/// Estimates the size that [`delete`] adds to a transaction for a journal of `bytes`. The rows of small steps cost much
/// more than their contents.
pub(crate) fn weight(bytes: u64) -> u64 {
    const STEP_BYTES_MIN: u64 = 32;
    const ROW_BYTES: u64 = 512;
    bytes.min(SHORT_BYTES_MAX) + (bytes / STEP_BYTES_MIN).min(SHORT_STEPS_MAX.into()) * ROW_BYTES
}

/// Deletes short journals, and lists long ones.
pub(crate) async fn delete(tx: &mut Transaction<'_>, journals: Vec<Disposal>) -> Result<(), SqlError> {
    let connection = &mut tx.connection;
    let with_content = Vec::from_iter(journals.iter().filter(|journal| journal.bytes > 0).map(|journal| journal.id));
    // Steps are numbered from 0, so a journal that has a step with this number is long.
    let probes = Vec::from_iter(with_content.iter().map(|&id| query!(HAS_STEP, id, number = SHORT_STEPS_MAX)));
    let long = BTreeSet::from_iter(connection.query_all::<WorkItemId, _>(probes).await?);
    let mut listed = Vec::new();
    let mut short = Vec::new();
    let mut partial = Vec::new();
    let mut texts = Vec::new();
    for &Disposal { id, bytes, kept_step } in &journals {
        if bytes > SHORT_BYTES_MAX || long.contains(&id) {
            listed.push(query!(LIST, work_item_id = id, kept_step = kept_step.map_or(-1, i64::from)));
            continue;
        }
        texts.extend((bytes > 0).then(|| run_feed::delete_text(id)));
        if let Some(kept_step) = kept_step {
            partial.push(query!(DELETE_PAGE, id, last = SHORT_STEPS_MAX, kept_step));
        } else {
            short.push(query!(DELETE_STEPS, work_item_id = id));
        }
    }
    connection.buffer(short);
    connection.buffer(partial);
    connection.buffer(journals.iter().map(|journal| query!(DELETE_INPUTS, work_item_id = journal.id)));
    connection.buffer(with_content.iter().map(|&work_item_id| query!(DELETE_WAITS, work_item_id)));
    connection.buffer(with_content.iter().map(|&work_item_id| query!(DELETE_LOGS, work_item_id)));
    connection.buffer(with_content.iter().copied().map(run_feed::delete_entries));
    connection.buffer(texts);
    connection.buffer(listed);
    Ok(())
}

async fn delete_page(tx: &mut Transaction<'_>, ids: Vec<WorkItemId>) -> Result<(), SqlError> {
    let connection = &mut tx.connection;
    let locked = connection.query(ids.into_iter().map(|id| query!(LOCK_DELETED, id))).await?;
    let journals: Vec<(WorkItemId, i64)> = locked.all(columns!(work_item_id, kept_step))?;
    let mut reads = ReadBatch::default();
    let pages = Vec::from_iter(
        journals.iter().map(|&(id, kept_step)| reads.add(query!(SIZES, id, kept_step, limit = PAGE_ROWS))),
    );
    let results = reads.fetch(connection).await?;
    let mut total = 0;
    for ((id, kept_step), page) in journals.into_iter().zip(pages) {
        let sizes: Vec<(u32, u64)> = results.read_with(page, columns!(number, bytes))?;
        for &(number, bytes) in &sizes {
            total += bytes;
            if total >= PAGE_BYTES {
                connection.buffer(delete_through(id, number, kept_step));
                return Ok(());
            }
        }
        connection.buffer(sizes.last().into_iter().flat_map(|&(last, _)| delete_through(id, last, kept_step)));
        if sizes.len() < PAGE_ROWS {
            // If a pruned run has been deleted while it was listed, its steps have gone without their parts.
            connection.buffer([
                request_parts::delete(id, 0..u32::MAX),
                run_feed::delete_text(id),
                query!(UNLIST, work_item_id = id),
            ]);
        }
    }
    Ok(())
}

/// Returns the writes that delete the steps up to `last`, apart from `kept_step`, which is never a request.
fn delete_through(id: WorkItemId, last: u32, kept_step: i64) -> [Query; 3] {
    [
        query!(DELETE_PAGE, id, last, kept_step),
        request_parts::delete(id, 0..last + 1),
        run_feed::delete_text_through(id, last),
    ]
}
