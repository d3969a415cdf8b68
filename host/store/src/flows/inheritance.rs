//! Copies the steps that an operator's replay takes over from the run that it replays, so that it does not repeat them.
//! In this file, the *parent* is the replayed run and the *child* is the replay.
//!
//! The transaction that creates a replay copies a short journal. A long one is copied in pages when it is first read, and
//! `work_item.uncopied_step` records the progress. The replayed run is retained for as long as its replay.

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::TenantName;
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Lock, SqlError, columns, query, row_struct};

use super::request_parts;
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::handles::Journals;

/// Number of steps that one transaction copies.
const PAGE_STEPS: u32 = 1_024;
/// Size at which a page is full.
const PAGE_BYTES: u64 = 8 << 20;

const BEGIN: &str = "
    UPDATE work_item {index:work_item_id}
    SET journal_bytes = :bytes, has_timers = :has_timers, inherited_steps = :steps, began_at = :began_at,
        same_writes_below = :same_writes_below, uncopied_step = :uncopied_step
    FROM {batch} WHERE id = :id";

const PROGRESS: &str = "
    SELECT replay_of, uncopied_step, inherited_steps FROM work_item WHERE id = :id AND uncopied_step IS NOT NULL
    FOR UPDATE";

const SET_PROGRESS: &str = "UPDATE work_item SET uncopied_step = :uncopied_step WHERE id = :id";

const SIZES: &str = "
    SELECT number, {request_bytes} + outcome_bytes AS bytes FROM step
    WHERE work_item_id = :parent AND number >= :start AND number < :end ORDER BY number LIMIT :limit";

/// The literals reset `retries` and set `inherited`.
const COPY: &str = "
    INSERT INTO step (work_item_id, number, retries, inherited, started_after, completion, received_at, elapsed_ms,
        digest, message_id, idempotency_key, kind, is_write, is_shielded, started_at, sent_at, target, method, path, delay_ms, due_at, answer_status, content_type,
        request_headers, request_body, report_uncertain, request_options, finished_at, outcome_bytes, error_kind, error,
        status, blob_id, blob_bytes, redirected_to, response_headers, response_body, signal_id, is_direct,
        counts_as, parts_bytes)
    SELECT :child, number, 0, 1, started_after, completion, received_at, elapsed_ms,
        digest, message_id, idempotency_key, kind, is_write, is_shielded, started_at, sent_at, target, method, path, delay_ms, due_at, answer_status, content_type,
        request_headers, request_body, report_uncertain, request_options, finished_at, outcome_bytes, error_kind, error,
        status, blob_id, blob_bytes, redirected_to, response_headers, response_body, signal_id, is_direct,
        counts_as, parts_bytes
    FROM step AS parent WHERE parent.work_item_id = :parent AND parent.number >= :start AND parent.number < :end";

/// A replay that starts with the steps of its locked parent.
pub(crate) struct Inheritance {
    pub(crate) tenant: TenantName,
    pub(crate) parent: WorkItemId,
    pub(crate) child: WorkItemId,
    /// It takes over the steps below this number.
    pub(crate) steps: u32,
    /// The number of the parent's steps, unless some of those have yet to be copied themselves.
    pub(crate) stored_steps: Option<u32>,
    /// The size of the parent's whole journal, which counts against the tenant's storage quota. When the replay first
    /// waits for a step, it discards the steps that it has not reused, and corrects this.
    pub(crate) bytes: u64,
    /// Whether the parent has started a step that has a timer, such as a sleep. The end of such a run must look for
    /// steps that are still outstanding.
    pub(crate) has_timers: bool,
    /// What the flow's clock showed when the parent began. The replay must see the same time to make the same requests.
    pub(crate) began_at: Option<Timestamp>,
    /// Below this step number, an operator has allowed a changed write to count as the recorded one if it has the same
    /// target.
    pub(crate) same_writes_below: u32,
}

row_struct! {
    struct Progress {
        replay_of: WorkItemId,
        uncopied_step: u32,
        inherited_steps: u32,
    }
}

/// Gives replays, which must already be inserted, the journals of their parents.
pub(crate) fn begin(tx: &mut Transaction<'_>, replays: Vec<Inheritance>) {
    let mut updates = Vec::new();
    for replay in replays {
        let Inheritance { parent, child, steps, bytes, has_timers, began_at, same_writes_below, .. } = replay;
        tx.usage.add(&replay.tenant, Usage::bytes(bytes));
        let mut uncopied_step = Some(0_u32);
        // The limits apply to the whole transaction. When the replay of a flow comes to the runs that it had started,
        // it replays those that have failed, which can be a thousand in one commit.
        if let Some(count) = replay.stored_steps
            && tx.effects.copied_steps + count <= PAGE_STEPS
            && tx.effects.copied_bytes + bytes <= PAGE_BYTES
        {
            tx.effects.copied_steps += count;
            tx.effects.copied_bytes += bytes;
            tx.connection.buffer(query!(COPY, parent, child, start = 0_u32, end = steps));
            if bytes > request_parts::PART_BYTES as u64 {
                tx.connection.buffer(request_parts::copy(parent, child, 0..steps));
            }
            uncopied_step = None;
        }
        updates.push(query!(BEGIN, id = child, steps, bytes, has_timers, began_at, same_writes_below, uncopied_step));
    }
    tx.connection.buffer(updates);
}

impl Journals<'_> {
    /// Copies all steps that a replay still lacks.
    pub(crate) async fn complete_inheritance(self, mut id: WorkItemId) -> Result<(), StoreError> {
        // The replayed run may itself be a replay that has ended before it was ever read, and so still lack its steps.
        // The oldest of such runs must be completed first.
        let mut incomplete = Vec::new();
        while let Some(Progress { replay_of, .. }) =
            self.store.query_optional(query!(PROGRESS, id).with_lock(Lock::None)).await?
        {
            incomplete.push(id);
            id = replay_of;
        }
        for id in incomplete.into_iter().rev() {
            while self
                .store
                .write_rows("copy_steps", PAGE_STEPS as usize, move |tx| Box::pin(copy_page(tx, id)))
                .await?
            {}
        }
        Ok(())
    }
}

/// Returns `true` if more may remain.
async fn copy_page(tx: &mut Transaction<'_>, id: WorkItemId) -> Result<bool, SqlError> {
    let Some(progress) = tx.connection.query_optional(query!(PROGRESS, id)).await? else { return Ok(false) };
    let Progress { replay_of: parent, uncopied_step: start, inherited_steps } = progress;
    let sizes = tx.connection.query(query!(SIZES, parent, start, end = inherited_steps, limit = PAGE_STEPS)).await?;
    let mut end = None;
    let mut total = 0;
    for (number, bytes) in sizes.all::<(u32, u64)>(columns!(number, bytes))? {
        end = Some(number + 1);
        total += bytes;
        if total >= PAGE_BYTES {
            break;
        }
    }
    tx.connection.buffer(end.map(|end| query!(COPY, parent, child = id, start, end)));
    tx.connection.buffer(end.map(|end| request_parts::copy(parent, id, start..end)));
    tx.connection.buffer(query!(SET_PROGRESS, id, uncopied_step = end));
    Ok(end.is_some())
}
