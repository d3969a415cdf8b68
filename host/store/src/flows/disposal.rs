//! Deletes journals.
//!
//! A journal can have 100,000 steps, so this works in pages. The transaction that deletes the WorkItem handles a short
//! journal completely. A long one stays behind, and `deleted_journal` lists it until its last step is gone. Nothing reads
//! it in the meantime, so no replay can inherit a part of a journal.

use std::collections::BTreeSet;

use forebay_core::model::ids::WorkItemId;
use forebay_sql::{SqlError, columns, query};

use crate::StoreError;
use crate::handles::Journals;
use crate::transaction::Transaction;

/// Number of steps that one transaction deletes.
const PAGE_ROWS: usize = 1_024;
/// Size at which a page of deleted steps is full.
const PAGE_BYTES: u64 = 8 << 20;
/// A journal with more steps than this is long.
const SHORT_STEPS_MAX: u32 = 64;
/// So is one that is larger than this.
const SHORT_BYTES_MAX: u64 = 1 << 20;

const HAS_STEP: &str = "SELECT work_item_id FROM {batch} {join} step ON work_item_id = :id AND number = :number";

const DELETE_WAITS: &str = "DELETE FROM signal_wait WHERE work_item_id IN {batch}";

const DELETE_LOGS: &str = "DELETE FROM run_log WHERE work_item_id IN {batch}";

const NEXT_DELETED: &str = "SELECT work_item_id FROM deleted_journal ORDER BY work_item_id LIMIT 1";

const LOCK_DELETED: &str = "SELECT work_item_id FROM deleted_journal WHERE work_item_id = :id FOR UPDATE";

const SIZES: &str = "
    SELECT number, length(request_body) + outcome_bytes AS bytes FROM step WHERE work_item_id = :id
    ORDER BY number LIMIT :limit";

const DELETE_PAGE: &str = "DELETE FROM step WHERE work_item_id = :id AND number <= :last";

impl Journals<'_> {
    /// Deletes a page of the steps that have outlived their WorkItems. Returns `false` if there were none.
    pub async fn purge(self) -> Result<bool, StoreError> {
        let Some(id) = self.store.query_optional(query!(NEXT_DELETED)).await? else { return Ok(false) };
        self.store.write_rows("purge_journals", PAGE_ROWS, move |tx| Box::pin(delete_page(tx, id))).await?;
        Ok(true)
    }
}

/// Deletes the journals and logs of locked WorkItems, which are given with their sizes.
pub(crate) async fn delete(tx: &mut Transaction<'_>, items: Vec<(WorkItemId, u64)>) -> Result<(), SqlError> {
    let connection = &mut tx.connection;
    let with_steps = items.iter().filter(|(_, bytes)| *bytes > 0);
    let probes = Vec::from_iter(with_steps.map(|&(id, _)| query!(HAS_STEP, id, number = SHORT_STEPS_MAX)));
    let mut long = BTreeSet::from_iter(connection.query_all::<WorkItemId, _>(probes).await?);
    long.extend(items.iter().filter(|(_, bytes)| *bytes > SHORT_BYTES_MAX).map(|(id, _)| *id));
    let ids = || items.iter().map(|(id, _)| *id);
    let short = ids().filter(|id| !long.contains(id));
    connection.buffer(short.map(|work_item_id| query!("DELETE FROM step WHERE work_item_id IN {batch}", work_item_id)));
    connection
        .buffer(ids().map(|work_item_id| query!("DELETE FROM flow_input WHERE work_item_id IN {batch}", work_item_id)));
    let with_steps = items.iter().filter(|(_, bytes)| *bytes > 0);
    connection.buffer(with_steps.map(|&(work_item_id, _)| query!(DELETE_WAITS, work_item_id)));
    let with_logs = items.iter().filter(|(_, bytes)| *bytes > 0);
    connection.buffer(with_logs.map(|&(work_item_id, _)| query!(DELETE_LOGS, work_item_id)));
    let list = |work_item_id| query!("INSERT INTO deleted_journal (work_item_id) VALUES {batch}", work_item_id);
    connection.buffer(long.into_iter().map(list));
    Ok(())
}

async fn delete_page(tx: &mut Transaction<'_>, id: WorkItemId) -> Result<(), SqlError> {
    let connection = &mut tx.connection;
    if connection.query_optional::<WorkItemId, _>(query!(LOCK_DELETED, id)).await?.is_none() {
        return Ok(());
    }
    let sizes: Vec<(u32, u64)> =
        connection.query(query!(SIZES, id, limit = PAGE_ROWS)).await?.all(columns!(number, bytes))?;
    let mut total = 0;
    let has_room = |(_, bytes): &&(u32, u64)| {
        let before = total;
        total += bytes;
        before < PAGE_BYTES
    };
    connection.buffer(match sizes.iter().take_while(has_room).last() {
        Some(&(last, _)) => query!(DELETE_PAGE, id, last),
        None => query!("DELETE FROM deleted_journal WHERE work_item_id = :id", id),
    });
    Ok(())
}
