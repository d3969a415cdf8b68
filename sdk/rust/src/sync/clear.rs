//! Deletes all rows and records of a sync for the run's connection.
//!
//! The deletion of each page of rows is recorded before the table changes, so that a run which is saving one of them
//! notices, and deletes it again. The `gone` entries stay until the table has followed, so a run that fails can simply
//! be started again.

use serde::de::IgnoredAny;

use super::PagedSync;
use super::table::{BATCH_KEYS_MAX, Entry, Table};
use crate::{Failure, Successor};

/// Begins the dedup keys of the flows that connect and disconnect, which cannot continue as new executions.
const CONNECTION_KEY_PREFIX: &str = "forebay:connection:";

pub(super) async fn run<S: PagedSync>(table: Table<'_, S>) -> Result<(), Failure> {
    let ctx = table.ctx;
    let entries = format!("sync:{}/", table.definition.name());
    // No such record exists. Reading it tells the host what the statements that follow are for.
    ctx.records().get::<IgnoredAny>(format!("{entries}clear")).await?;
    let own_flow = ctx.flow().filter(|_| !ctx.event().dedup_key.starts_with(CONNECTION_KEY_PREFIX));
    // A run that has recorded a deletion may have failed before it reached the table.
    for prefix in [&table.rows, &table.gone] {
        while delete_page(&table, prefix).await? {
            if let Some(flow) = own_flow {
                let body = &ctx.event().body;
                let input = if body.is_empty() { b"null".to_vec() } else { body.clone() };
                ctx.output_mut().successor = Some(Successor { flow: flow.to_owned(), input });
                return Ok(());
            }
        }
    }
    ctx.records().delete_prefix(entries).finish().await.map(drop)
}

/// Deletes the keys of the first page under `prefix`, and returns whether more follow.
async fn delete_page<S: PagedSync>(table: &Table<'_, S>, prefix: &str) -> Result<bool, Failure> {
    let records = table.ctx.records();
    let page = records.list::<IgnoredAny>(prefix).limit(BATCH_KEYS_MAX as u32).await?;
    let keys = Vec::from_iter(page.records.iter().map(|record| &record.key[prefix.len()..]));
    if keys.is_empty() {
        return Ok(false);
    }
    let record_keys = Vec::from_iter(keys.iter().map(|key| table.record_keys(key)));
    if prefix == table.rows {
        let entry = Entry::at(table.ctx.event().received_at.as_millis());
        let writes = record_keys.iter().flat_map(|[row, seen, gone]| {
            [records.delete(row.as_str()), records.delete(seen.as_str()), records.put(gone.as_str(), &entry)]
        });
        records.write(writes.chain([records.delete(table.revision_key())])).await?;
    }
    table.definition.delete(table.ctx, &keys).await?;
    records.write(record_keys.into_iter().map(|[_, _, gone]| records.delete(gone))).await?;
    Ok(page.next.is_some())
}
