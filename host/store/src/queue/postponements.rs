//! Postpones the WorkItems of a tenant that is disabled, far over its quota or no longer has their pack, and those of
//! all tenants during an operator's hold. `claiming` calls this for its candidates, and
//! `tenants::quotas` resumes the items when the cause is gone. The schema calls such items *held*, whatever the cause.
//!
//! A run's *origin* is what has caused it, such as a webhook or a timer. It matters because a growing excess over the
//! quota stops runs that can multiply, such as those of timers, before it stops the others.
//!
//! The runs that a rewind has brought back are postponed too, whatever their tenant. They share one time, and
//! `commit::rewind::hold` resumes them.
//!
//! Skipping them would slow down every claim for as long as they wait. Instead, the claim that finds one delays it to a
//! time that never comes. It keeps its place in its ordering lanes and its attempts, and costs nothing more until it is
//! resumed. That time is derived from the tenant's name and the run's origin, so that the claim index finds the items
//! that are resumed together.
//!
//! Invariant: if a tenant has other postponed items of a pack and origin, `work_hold` has a row for them. Hosts poll that
//! table, so items are resumed even if a host with outdated knowledge has postponed them after the cause was gone.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::model::hash::fnv1a;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::work_item::WorkState;
use forebay_sql::codes::HELD_FROM;
use forebay_sql::{SqlError, query, row_struct};

use super::candidate::{Candidate, DelayedRow, Range, make_ready};
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::handles::Work;

/// Number of a tenant's items that one transaction postpones in each range of the claim index, or resumes.
const PAGE_ROWS: usize = 256;

/// The due time of the restored runs. It is beyond every [`held_key`].
const RESTORED_KEY: i64 = HELD_FROM + (1 << 32);

const HOLD: &str = "
    UPDATE work_item {index:PRIMARY} SET state = {delayed}, sort_key = :held_key, lease_token = NULL
    FROM {batch} WHERE ordinal = :ordinal AND state = :state AND epoch = :epoch";

/// If the row exists, the update locks it. `release` takes the same lock, so it cannot delete the row without seeing
/// the items that this transaction postpones.
const RECORD: &str = "
    INSERT INTO work_hold (tenant, pack, origin, claims) VALUES {batch}
    ON CONFLICT (tenant, pack, origin) DO UPDATE SET claims = work_hold.claims + 1";

const LOCK: &str =
    "SELECT claims FROM work_hold WHERE tenant = :tenant AND pack = :pack AND origin = :origin FOR UPDATE";

const DELETE: &str = "DELETE FROM work_hold WHERE tenant = :tenant AND pack = :pack AND origin = :origin";

/// Selects postponed items. The claim index is ordered by generation before the due time, so the subquery takes the
/// generations with delayed items from the table of counts. The conditions on work type, class and `ready_tenant`
/// exclude nothing of ours, and let the index be used up to `sort_key`.
///
/// One statement reads one snapshot, so it cannot miss items that are being moved to another generation.
const HELD: &str = "
    SELECT ordinal, epoch, pack, work_type, generation
    FROM (
        SELECT pack AS scope_pack, generation AS scope_generation FROM work_item_counter
        WHERE pack = :pack AND state = {delayed} GROUP BY pack, generation) AS scope
    {join} work_item {indexed_by:work_item_claim} ON pack = scope_pack AND generation = scope_generation
    WHERE work_type IN ({any_work_type}) AND state IN ({claimable}) AND state = {delayed} AND queue_class IN ({any_class})
        AND ready_tenant = '' AND sort_key = :held_key AND tenant = :tenant AND origin = :origin
    LIMIT :limit";

/// Like [`HELD`], for the restored runs of all packs.
const RESTORED: &str = "
    SELECT ordinal, epoch, pack, work_type, generation
    FROM (
        SELECT pack AS scope_pack, generation AS scope_generation FROM work_item_counter
        WHERE state = {delayed} GROUP BY pack, generation) AS scope
    {join} work_item {indexed_by:work_item_claim} ON pack = scope_pack AND generation = scope_generation
    WHERE work_type IN ({any_work_type}) AND state IN ({claimable}) AND state = {delayed} AND queue_class IN ({any_class})
        AND ready_tenant = '' AND sort_key = :held_key
    LIMIT :limit";

/// Other hosts resume the same rows, and operators cancel them.
const LOCK_RESTORED: &str = "
    SELECT ordinal, epoch, pack, work_type, generation
    FROM {batch} {join} work_item {index:PRIMARY} ON ordinal = :ordinal AND state = {delayed} AND sort_key = :held_key
    FOR UPDATE OF work_item";

row_struct! {
    /// Runs that are postponed and resumed together.
    #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
    pub struct PostponedRuns {
        /// Their tenant.
        pub tenant: TenantName,
        /// Their pack.
        pub pack: PackName,
        /// Their origin.
        pub origin: RunOrigin,
    }
}

impl Work<'_> {
    /// Returns the kinds of runs of which some may be postponed.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn postponed_runs(self) -> Result<Vec<PostponedRuns>, StoreError> {
        self.store.query_all(query!("SELECT tenant, pack, origin FROM work_hold")).await
    }

    /// Makes a page of postponed WorkItems ready. Returns `true` if more may remain.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn resume_postponed(self, runs: PostponedRuns) -> Result<bool, StoreError> {
        self.store.write("release_held", move |tx| Box::pin(release(tx, runs))).await
    }

    /// Makes a page of the restored runs ready. Returns `true` if more may remain.
    pub(crate) async fn resume_restored(self) -> Result<bool, StoreError> {
        let rows = self.store.query(query!(RESTORED, held_key = RESTORED_KEY, limit = PAGE_ROWS)).await?;
        let mut ordinals: Vec<i64> = rows.all(|row| row.get("ordinal"))?;
        if ordinals.is_empty() {
            return Ok(false);
        }
        ordinals.sort_unstable();
        let is_full = ordinals.len() == PAGE_ROWS;
        self.store.write("release_restored", move |tx| Box::pin(release_restored(tx, ordinals))).await?;
        Ok(is_full)
    }
}

/// Returns `true` if a delayed item with this `sort_key` was postponed here, and so has no due time.
pub(crate) const fn is_postponed(sort_key: i64) -> bool {
    sort_key >= HELD_FROM
}

/// Returns the due time that never comes. `HELD_FROM` is in the year 9892, and 32 bits of a hash are added to it.
/// Hashes can collide, so `HELD` also compares the tenant and the origin.
fn held_key(tenant: &TenantName, origin: RunOrigin) -> i64 {
    HELD_FROM + (fnv1a(tenant.as_str().bytes().chain(origin.as_str().bytes())) >> 32).cast_signed()
}

/// Postpones those of a claim's locked candidates that must wait, and returns the others.
pub(super) async fn apply(tx: &mut Transaction<'_>, candidates: Vec<Candidate>) -> Result<Vec<Candidate>, SqlError> {
    let (mut held, claimable): (Vec<_>, Vec<_>) = candidates.into_iter().partition(|row| must_wait(tx, row));
    if held.is_empty() {
        return Ok(claimable);
    }
    // A page of the tenant's other ready rows is postponed too. A busy host claims few rows at a time, and would
    // otherwise need many claims to get past a backlog.
    let ranges: BTreeSet<_> = held.iter().map(|row| (row.tenant.clone(), row.scope.clone(), row.class)).collect();
    let pages =
        ranges.into_iter().map(|(tenant, scope, class)| Range { scope, class }.lock_ready_of(&tenant, PAGE_ROWS));
    let mut ready: Vec<Candidate> = tx.connection.query_all(pages).await?;
    // The tenant's state may have changed since the candidates were divided.
    ready.retain(|row| must_wait(tx, row) && claimable.iter().all(|other| other.ordinal != row.ordinal));
    held.extend(ready);
    let held: BTreeMap<i64, Candidate> = held.into_iter().map(|row| (row.ordinal, row)).collect();
    for row in held.values() {
        tx.count_work_item(&row.scope, Some(row.state), WorkState::Delayed);
    }
    let mut updates = Vec::with_capacity(held.len());
    let mut holds = BTreeSet::new();
    for row in held.values() {
        let held_key = if is_restored(tx, row) {
            RESTORED_KEY
        } else {
            holds.insert((&row.tenant, &row.scope.pack, row.origin));
            held_key(&row.tenant, row.origin)
        };
        updates.push(query!(HOLD, ordinal = row.ordinal, state = row.state, epoch = row.epoch, held_key));
    }
    tx.connection.buffer_exact(updates);
    tx.connection
        .buffer(holds.into_iter().map(|(tenant, pack, origin)| query!(RECORD, tenant, pack, origin, claims = 1_i64)));
    // The claim returns fewer rows than it asked for, although other tenants may have ready rows. This wakes the
    // scheduler, which would otherwise conclude that the queue is empty.
    tx.work_changed = true;
    Ok(claimable)
}

/// Returns `true` if `row` must not be leased now.
pub(super) fn must_wait(tx: &Transaction<'_>, row: &Candidate) -> bool {
    is_restored(tx, row) || tx.tenants.postpones_runs(&row.tenant, &row.scope.pack, row.origin)
}

fn is_restored(tx: &Transaction<'_>, row: &Candidate) -> bool {
    tx.tenants.holds_restored_run(row.ordinal, row.created_at)
}

async fn release_restored(tx: &mut Transaction<'_>, ordinals: Vec<i64>) -> Result<(), SqlError> {
    let locks = ordinals.into_iter().map(|ordinal| query!(LOCK_RESTORED, ordinal, held_key = RESTORED_KEY));
    let rows: Vec<DelayedRow> = tx.connection.query_all(locks).await?;
    tx.work_changed |= !rows.is_empty();
    make_ready(tx, rows);
    Ok(())
}

async fn release(tx: &mut Transaction<'_>, runs: PostponedRuns) -> Result<bool, SqlError> {
    let PostponedRuns { ref tenant, ref pack, origin } = runs;
    if tx.connection.query_optional::<i64, _>(query!(LOCK, tenant, pack, origin)).await?.is_none() {
        return Ok(false);
    }
    let select = query!(HELD, tenant, pack, origin, held_key = held_key(tenant, origin), limit = PAGE_ROWS);
    let rows: Vec<DelayedRow> = tx.connection.query_all(select).await?;
    let has_more = rows.len() == PAGE_ROWS;
    tx.work_changed |= !rows.is_empty();
    make_ready(tx, rows);
    tx.connection.buffer((!has_more).then(|| query!(DELETE, tenant, pack, origin)));
    Ok(has_more)
}
