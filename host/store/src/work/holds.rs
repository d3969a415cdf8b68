//! Holds the WorkItems of a tenant that is disabled, far over its quota or on hold (TEN-10, QUO-4, REW-8).
//!
//! Skipping them would slow down every claim for as long as they wait. Instead, the claim that finds one delays it to a
//! time that never comes. It keeps its place in its lanes and its attempts, and costs nothing more until it is released.
//! That time is derived from the tenant's name, so that the claim index finds each tenant's held items.
//!
//! Invariant: if a tenant has held items of a work type, `work_hold` has a row for them. Hosts poll that table, so items
//! are released even if a host that had not yet seen the end of the hold delayed them afterwards.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::model::hash::fnv1a;
use forebay_core::model::names::TenantName;
use forebay_core::model::work_item::{WorkState, WorkType};
use forebay_sql::codes::HELD_FROM;
use forebay_sql::{SqlError, columns, query};

use super::candidate::{Candidate, Range, make_ready};
use crate::StoreError;
use crate::handles::Work;
use crate::transaction::{Scope, Transaction};

/// Number of a tenant's items that one transaction holds in each range of the claim index, or releases.
const PAGE_ROWS: usize = 256;

const HOLD: &str = "
    UPDATE work_item {index:PRIMARY} SET state = {delayed}, sort_key = :held_key, lease_token = NULL
    FROM {batch} WHERE ordinal = :ordinal AND state = :state AND epoch = :epoch";

const RECORD: &str = "
    INSERT INTO work_hold (tenant, work_type, claims) VALUES {batch}
    ON CONFLICT (tenant, work_type) DO UPDATE SET claims = work_hold.claims + 1";

const LOCK: &str = "SELECT claims FROM work_hold WHERE tenant = :tenant AND work_type = :work_type FOR UPDATE";

const DELETE: &str = "DELETE FROM work_hold WHERE tenant = :tenant AND work_type = :work_type";

/// One statement reads one snapshot, so it cannot miss items that are being drained to another generation.
const HELD: &str = "
    SELECT ordinal, epoch, pack, work_type, generation
    FROM (
        SELECT pack AS scope_pack, generation AS scope_generation FROM work_item_counter
        WHERE work_type = :work_type AND state = {delayed} GROUP BY pack, generation) AS scope
    {join} work_item {indexed_by:work_item_claim} ON pack = scope_pack AND generation = scope_generation
    WHERE work_type = :work_type AND state IN ({claimable}) AND state = {delayed} AND queue_class IN ({any_class})
        AND ready_tenant = '' AND sort_key = :held_key AND tenant = :tenant
    LIMIT :limit";

impl Work<'_> {
    /// Returns the tenants that may have held WorkItems, with the type of those.
    pub async fn holds(self) -> Result<Vec<(TenantName, WorkType)>, StoreError> {
        Ok(self
            .store
            .query(query!("SELECT tenant, work_type FROM work_hold"))
            .await?
            .all(columns!(tenant, work_type))?)
    }

    /// Makes a page of held WorkItems ready. Returns `true` if more may remain.
    pub async fn release_held(self, tenant: TenantName, work_type: WorkType) -> Result<bool, StoreError> {
        self.store.write("release_held", move |tx| Box::pin(release(tx, tenant, work_type))).await
    }
}

/// Returns `true` if a delayed item with this `sort_key` is held.
pub(crate) const fn is_held(sort_key: i64) -> bool {
    sort_key >= HELD_FROM
}

fn held_key(tenant: &TenantName) -> i64 {
    HELD_FROM + (fnv1a(tenant.as_str().bytes()) >> 32).cast_signed()
}

/// Holds those of a claim's locked candidates that must wait, and returns the others.
pub(super) async fn apply(tx: &mut Transaction<'_>, candidates: Vec<Candidate>) -> Result<Vec<Candidate>, SqlError> {
    let (mut held, claimable): (Vec<_>, Vec<_>) =
        candidates.into_iter().partition(|row| tx.tenants.holds_runs(&row.tenant, row.scope.work_type));
    if held.is_empty() {
        return Ok(claimable);
    }
    // A busy host claims few rows at a time, and would need as many claims to get past a backlog.
    let ranges: BTreeSet<_> = held.iter().map(|row| (row.tenant.clone(), row.scope.clone(), row.class)).collect();
    let pages =
        ranges.into_iter().map(|(tenant, scope, class)| Range { scope, class }.lock_ready_of(&tenant, PAGE_ROWS));
    held.extend(tx.connection.query_all::<Candidate, _>(pages).await?);
    let held: BTreeMap<i64, Candidate> = held.into_iter().map(|row| (row.ordinal, row)).collect();
    for row in held.values() {
        tx.count_work_item(&row.scope, Some(row.state), WorkState::Delayed);
    }
    tx.connection.buffer_exact(held.values().map(|row| {
        query!(HOLD, ordinal = row.ordinal, state = row.state, epoch = row.epoch, held_key = held_key(&row.tenant))
    }));
    let holds: BTreeSet<_> = held.values().map(|row| (&row.tenant, row.scope.work_type)).collect();
    tx.connection
        .buffer(holds.into_iter().map(|(tenant, work_type)| query!(RECORD, tenant, work_type, claims = 1_i64)));
    // The claim is short, although other tenants may have ready rows.
    tx.work_changed = true;
    Ok(claimable)
}

async fn release(tx: &mut Transaction<'_>, tenant: TenantName, work_type: WorkType) -> Result<bool, SqlError> {
    let tenant = &tenant;
    if tx.connection.query_optional::<i64, _>(query!(LOCK, tenant, work_type)).await?.is_none() {
        return Ok(false);
    }
    let rows = tx.connection.query(query!(HELD, tenant, work_type, held_key = held_key(tenant), limit = PAGE_ROWS));
    let rows: Vec<(i64, u32, Scope)> = rows.await?.all(columns!(ordinal, epoch, scope))?;
    let has_more = rows.len() == PAGE_ROWS;
    tx.work_changed |= !rows.is_empty();
    make_ready(tx, rows);
    tx.connection.buffer((!has_more).then(|| query!(DELETE, tenant, work_type)));
    Ok(has_more)
}
