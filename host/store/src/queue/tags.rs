//! Stores the tags of runs: in `work_item.tags` for reading them, and in `run_tag` for searching.
//!
//! A *tag* is a label that a flow gives its run, so that operators can find it. `finalize` calls this when a flow has
//! added tags, and `create` when a new run inherits them.

use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::TenantName;
use forebay_core::model::storage::Usage;
use forebay_core::model::tags::Tags;
use forebay_sql::query;

use crate::commit::transaction::Transaction;

const SET: &str = "UPDATE work_item {index:work_item_id} SET tags = :tags FROM {batch} WHERE id = :id";

const INSERT: &str = "INSERT INTO run_tag (work_item_id, event_id, tag) VALUES {batch}";

pub(crate) const DELETE: &str = "DELETE FROM run_tag WHERE work_item_id IN {batch}";

/// The new tags of a run that is locked, or has just been inserted.
pub(super) struct TagChange {
    pub(super) run: WorkItemId,
    pub(super) event_id: EventId,
    pub(super) tenant: TenantName,
    pub(super) stored: Tags,
    pub(super) tags: Tags,
}

/// Returns what tags add to the storage that counts against their tenant's quota.
pub(crate) fn usage(tags: &Tags) -> Usage {
    Usage::bytes(tags.encode().len() as u64)
}

/// Replaces the tags that have changed.
pub(super) fn write(tx: &mut Transaction<'_>, changes: Vec<TagChange>) {
    let mut deletes = Vec::new();
    let mut inserts = Vec::new();
    let mut updates = Vec::new();
    for TagChange { run, event_id, tenant, stored, tags } in changes {
        if tags == stored {
            continue;
        }
        if !stored.is_empty() {
            deletes.push(query!(DELETE, work_item_id = run));
        }
        for tag in tags.as_slice() {
            inserts.push(query!(INSERT, work_item_id = run, event_id, tag = tag.as_str()));
        }
        updates.push(query!(SET, id = run, tags = tags.encode()));
        tx.usage.add(&tenant, usage(&tags) + -usage(&stored));
    }
    for writes in [deletes, inserts, updates] {
        tx.connection.buffer(writes);
    }
}
