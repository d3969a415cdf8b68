//! Finds the writes of the ticks that overlap another tick of their schedule.
//!
//! A tick *passes* a run that waits for a held step (see `watchdog::holds`). That run has left its ordering lane, so it
//! is found by its `superseded_by`, which has the [`marker`] of its schedule in place of a WorkItem's ID. It overlaps
//! the ticks that begin before it ends, and so do its successors.

use std::collections::BTreeSet;

use forebay_core::model::account::AccountStamp;
use forebay_core::model::connection::StorageScope;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::keys::digest_parts;
use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::OverlappingWrites;
use forebay_sql::{columns, query, row_struct};

use crate::StoreError;
use crate::handles::Journals;
use crate::queue::owners::owner_key;

/// Number of later ticks, and of successors of a passed run, whose writes are looked at. Later ticks are taken in order,
/// because the first ones have started from the passed run's state.
const EXECUTIONS_MAX: usize = 64;

const PASSED: &str = "
    SELECT id, coalesce(chain_id, id) AS chain, created_at, finished_at, is_continued
    FROM work_item {indexed_by:work_item_superseded} WHERE superseded_by = :marker";

const CHAIN: &str = "SELECT coalesce(chain_id, id) FROM work_item WHERE id = :id";

const SUCCESSORS: &str = "
    SELECT id FROM work_item {index:work_item_chain}
    WHERE chain_id = :chain AND created_at >= :passed_at AND (finished_at IS NULL OR finished_at >= :since)
    LIMIT :limit {union_all}";

/// Selects the runs of a schedule that have written since a chain began, or may be about to.
const LATER_TICKS: &str = "
    SELECT work_item.id FROM event {indexed_by:event_by_source}
    {join} work_item {index:PRIMARY} ON work_item.ordinal = {original_item}
    WHERE event.source_key = :name AND event.id >= :first_event AND event.tenant = :tenant AND event.pack_name = :pack
        AND coalesce(event.owner_key, '') = :owner AND coalesce(work_item.chain_id, work_item.id) <> :chain
        AND (work_item.state = {processing}
            OR (SELECT number FROM step WHERE step.work_item_id = work_item.id AND is_write = 1
                AND (step.finished_at IS NULL OR {step_status} < 400) LIMIT 1) IS NOT NULL)
    ORDER BY event.id LIMIT :limit";

const CLAIMED: &str = "
    SELECT id FROM {batch} {join} work_item {index:work_item_id} ON id = :id AND state = {processing}";

const WRITES: &str = "
    SELECT work_item_id, number, {request_bytes} AS body_bytes FROM step
    WHERE work_item_id = :id AND is_write = 1 AND (finished_at IS NULL OR {has_written}) {union_all}";

row_struct! {
    struct PassedRun {
        id: WorkItemId,
        chain: WorkItemId,
        created_at: Timestamp,
        finished_at: Option<Timestamp>,
        is_continued: bool,
    }
}

/// Returns the `superseded_by` of the runs that the ticks of a schedule have passed.
pub(crate) fn marker(tenant: &TenantName, pack: &PackName, scope: &StorageScope, schedule: &str) -> WorkItemId {
    let scope = scope.connection().map(ToString::to_string);
    let parts = [tenant.as_str(), pack.as_str(), schedule].into_iter().chain(scope.as_deref());
    let digest = digest_parts(parts.map(str::as_bytes));
    WorkItemId::from_bytes(std::array::from_fn(|index| digest[index]))
}

impl Journals<'_> {
    /// Returns the writes of the ticks of `schedule` that overlap its execution `id`.
    ///
    /// Unless a tick has passed a run of the schedule, this is one lookup.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn overlapping_writes(
        self,
        id: WorkItemId,
        tenant: &TenantName,
        accounts: &AccountStamp,
        pack: &PackName,
        schedule: &RouteName,
    ) -> Result<OverlappingWrites, StoreError> {
        let name = schedule.as_str();
        let marker = marker(tenant, pack, &accounts.lane_scope(), name);
        let passed: Vec<PassedRun> = self.store.query_all(query!(PASSED, marker)).await?;
        if passed.is_empty() {
            return Ok(OverlappingWrites::Known(Vec::new()));
        }
        let chain: Option<WorkItemId> = self.store.query_optional(query!(CHAIN, id)).await?;
        let chain = chain.unwrap_or(id);
        let since = chain.time();
        let mut runs = BTreeSet::new();
        let mut lookups = Vec::new();
        for run in passed.iter().filter(|run| run.chain != chain) {
            if run.finished_at.is_none_or(|finished_at| finished_at >= since) {
                runs.insert(run.id);
            }
            if run.is_continued {
                lookups.push(query!(
                    SUCCESSORS,
                    chain = run.chain,
                    passed_at = run.created_at,
                    since,
                    limit = EXECUTIONS_MAX
                ));
            }
        }
        let is_passed = passed.iter().any(|run| run.chain == chain);
        if is_passed {
            let first_event = EventId::new(since, [0; 10]);
            let owner = accounts.owner.as_ref().map(|owner| owner_key(tenant, &owner.connection)).unwrap_or_default();
            lookups.push(query!(LATER_TICKS, name, first_event, tenant, pack, owner, chain, limit = EXECUTIONS_MAX));
        }
        let others: Vec<WorkItemId> = self.store.query_all(lookups).await?;
        runs.extend(others);
        if runs.is_empty() && !is_passed {
            return Ok(OverlappingWrites::Known(Vec::new()));
        }
        // Claims are read before writes, because a run stores its writes when it gives up its claim.
        let lookups = Vec::from_iter(runs.iter().copied().chain([id]).map(|id| query!(CLAIMED, id)));
        let claimed: Vec<WorkItemId> = self.store.query_all(lookups).await?;
        if !claimed.contains(&id) {
            return Ok(OverlappingWrites::Unclaimed);
        }
        if let Some(oldest) = claimed.into_iter().filter(|other| *other != id).min() {
            return Ok(OverlappingWrites::Contended(oldest));
        }
        let writes = self.store.query(Vec::from_iter(runs.into_iter().map(|id| query!(WRITES, id)))).await?;
        Ok(OverlappingWrites::Known(writes.all(columns!(work_item_id, number, body_bytes))?))
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::testing::assert_distinct;

    use super::*;

    #[test]
    fn only_the_scope_of_a_connection_changes_a_marker() {
        let markers = ["", "crm.1", "crm.2"]
            .map(|scope| marker(&"t".parse().unwrap(), &"p".parse().unwrap(), &scope.parse().unwrap(), "s"));
        assert!(digest_parts(["t", "p", "s"].map(str::as_bytes)).starts_with(markers[0].as_bytes()));
        assert_distinct(&markers);
    }
}
