//! Cancels the steps of runs that will not resume, and deletes journals.
//!
//! A journal can have 100,000 steps, so both work in pages. The transaction that ends or deletes the WorkItem handles
//! a short journal completely. A long one stays behind when its WorkItem is deleted, and `deleted_journal` lists it
//! until its last step is gone. Nothing reads it in the meantime, so no replay can inherit a part of a journal.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::time::Timestamp;

use crate::engine::{columns, query};
use crate::transaction::Transaction;
use crate::{Store, StoreError};

/// Number of steps that one transaction checks or deletes.
const PAGE_ROWS: usize = 1_024;
/// Size at which a page of deleted steps is full.
const PAGE_BYTES: u64 = 8 << 20;
/// A journal with more steps than this is long.
const SHORT_STEPS_MAX: u32 = 64;
/// So is one that is larger than this.
const SHORT_BYTES_MAX: u64 = 1 << 20;

pub(crate) const STEPS_BEFORE: &str = "
    SELECT work_item_id, number, CASE WHEN finished_at IS NULL THEN message_id END AS outstanding
    FROM step WHERE work_item_id = :id AND number < :before ORDER BY number DESC LIMIT :limit {union_all}";

const HAS_STEP: &str = "SELECT work_item_id FROM {batch} {join} step ON work_item_id = :id AND number = :number";

const NEXT_DELETED: &str = "SELECT work_item_id FROM deleted_journal ORDER BY work_item_id LIMIT 1";

const LOCK_DELETED: &str = "SELECT work_item_id FROM deleted_journal WHERE work_item_id = :id FOR UPDATE";

const SIZES: &str = "
    SELECT number, length(request_body) + outcome_bytes AS bytes FROM step WHERE work_item_id = :id
    ORDER BY number LIMIT :limit";

const DELETE_PAGE: &str = "DELETE FROM step WHERE work_item_id = :id AND number <= :last";

/// Dead WorkItems whose steps are being cancelled, each with the number below which they have yet to be checked.
#[derive(Debug, Clone, Default)]
pub(crate) struct Abandoned(BTreeMap<WorkItemId, u32>);

impl Abandoned {
    pub(crate) fn new(items: impl Iterator<Item = WorkItemId>) -> Self {
        Self(items.map(|id| (id, u32::MAX)).collect())
    }

    /// Cancels the outstanding steps in a page that the items share equally, latest first. Returns what remains.
    pub(crate) async fn cancel_page(self, tx: &mut Transaction<'_>, now: Timestamp) -> Result<Self, sqlx::Error> {
        let limit = PAGE_ROWS.div_ceil(self.0.len().max(1));
        let rows = tx.connection.query(self.0.into_iter().map(|(id, before)| query!(STEPS_BEFORE, id, before, limit)));
        let steps: Vec<(WorkItemId, u32, Option<MessageId>)> =
            rows.await?.all(columns!(work_item_id, number, outstanding))?;
        let mut rest = BTreeMap::new();
        for &(id, number, _) in &steps {
            let before = rest.entry(id).or_insert(number);
            *before = number.min(*before);
        }
        rest.retain(|_, before| *before > 0);
        super::cancel_messages(tx, steps.into_iter().filter_map(|(.., message)| message).collect(), now).await?;
        Ok(Self(rest))
    }
}

impl Store {
    /// Cancels the remaining steps, one page per transaction.
    pub(crate) async fn cancel_abandoned(&self, mut rest: Abandoned, now: Timestamp) -> Result<(), StoreError> {
        while !rest.0.is_empty() {
            rest = self.write_rows("cancel_steps", PAGE_ROWS, move |tx| Box::pin(rest.cancel_page(tx, now))).await?;
        }
        Ok(())
    }

    /// Deletes a page of the steps that have outlived their WorkItems. Returns `false` if there were none.
    pub async fn purge_journals(&self) -> Result<bool, StoreError> {
        let Some(id) = self.query_optional(query!(NEXT_DELETED)).await? else { return Ok(false) };
        self.write_rows("purge_journals", PAGE_ROWS, move |tx| Box::pin(delete_page(tx, id))).await?;
        Ok(true)
    }
}

/// Deletes the journals of locked WorkItems, which are given with their sizes.
pub(crate) async fn delete(tx: &mut Transaction<'_>, items: Vec<(WorkItemId, u64)>) -> Result<(), sqlx::Error> {
    let connection = &mut tx.connection;
    let with_steps = items.iter().filter(|(_, bytes)| *bytes > 0);
    let probes = Vec::from_iter(with_steps.map(|&(id, _)| query!(HAS_STEP, id, number = SHORT_STEPS_MAX)));
    let mut long = BTreeSet::from_iter(connection.query_all::<WorkItemId>(probes).await?);
    long.extend(items.iter().filter(|(_, bytes)| *bytes > SHORT_BYTES_MAX).map(|(id, _)| *id));
    let ids = || items.iter().map(|(id, _)| *id);
    let short = ids().filter(|id| !long.contains(id));
    connection.buffer(short.map(|work_item_id| query!("DELETE FROM step WHERE work_item_id IN {batch}", work_item_id)));
    connection
        .buffer(ids().map(|work_item_id| query!("DELETE FROM flow_input WHERE work_item_id IN {batch}", work_item_id)));
    let list = |work_item_id| query!("INSERT INTO deleted_journal (work_item_id) VALUES {batch}", work_item_id);
    connection.buffer(long.into_iter().map(list));
    Ok(())
}

async fn delete_page(tx: &mut Transaction<'_>, id: WorkItemId) -> Result<(), sqlx::Error> {
    let connection = &mut tx.connection;
    if connection.query_optional::<WorkItemId>(query!(LOCK_DELETED, id)).await?.is_none() {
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
