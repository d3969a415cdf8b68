//! Merges the stripes of counters. The counts of WorkItems, messages and stored bytes are each kept in several rows,
//! called *stripes*, whose sum is the value. To *fold* a counter is to move its counts into stripe 0 and delete the
//! emptied rows.
//!
//! Every write connection has a stripe of its own, so no transaction waits for another's counter row. Stripes are not
//! reused after a restart. To bound their number, a host that starts folds all of them into stripe 0.
//!
//! Each generation of a pack has counters of its own, and claims read those of the whole pack, so every rollout would
//! make them slower. Retention therefore folds the counters of inactive generations too, and removes those that are
//! zero.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::storage::Usage;
use forebay_platform::env::Env;
use forebay_sql::{Connection, SqlError, columns, query, row_struct};

use super::{COUNT_MESSAGES, COUNT_WORK_ITEMS, Transaction, usage};
use crate::StoreError;
use crate::handles::HealthChecks;

/// Maximum number of rows of each table that one transaction folds.
const FOLDED_ROWS_MAX: u32 = 1_024;

const WORK_ITEMS: &str = "
    SELECT pack, work_type, generation, state, conclusion, stripe, count FROM work_item_counter AS counter
    WHERE (stripe <> 0 OR count = 0) AND (:only_inactive = 0
        OR NOT EXISTS (SELECT 1 FROM pack WHERE name = counter.pack AND active_generation = counter.generation))
    ORDER BY pack, work_type, generation, state, conclusion, stripe LIMIT :limit";

const MESSAGES: &str = "
    SELECT state, kind, stripe, count FROM message_counter WHERE stripe <> 0 ORDER BY state, kind, stripe LIMIT :limit";

/// Leaves out the stripes below `:shared_stripes`. All connections share those for the tenants that were created at
/// runtime, so restarts add none, and there can be too many such tenants to fold them.
const USAGE: &str = "
    SELECT tenant, stripe, stored_rows, stored_bytes, backlog, blob_bytes
    FROM usage_counter WHERE stripe >= :shared_stripes
    ORDER BY tenant, stripe LIMIT :limit";

const USAGE_OF: &str = "
    SELECT tenant, stripe, stored_rows, stored_bytes, backlog, blob_bytes
    FROM {batch} {join} usage_counter ON tenant = :tenant";

const DELETE_USAGE: &str = "
    DELETE FROM usage_counter
    WHERE tenant = :tenant AND stripe = :stripe AND stored_rows = 0 AND stored_bytes = 0 AND backlog = 0";

const DELETE_WORK_ITEMS: &str = "
    DELETE FROM work_item_counter
    WHERE pack = :pack AND work_type = :work_type AND generation = :generation AND state = :state
        AND conclusion = :conclusion AND count = 0";

const DELETE_MESSAGES: &str =
    "DELETE FROM message_counter WHERE state = :state AND kind = :kind AND stripe = :stripe AND count = 0";

/// Returns the start of a range of stripes that no other host is likely to use. A collision would only cause waiting.
pub(crate) fn random(env: &Env) -> i64 {
    // Seven bytes keep the number positive, and leave room to count up from it for each connection.
    env.id_entropy().into_iter().take(7).fold(0, |stripe, byte| stripe << 8 | i64::from(byte))
}

impl HealthChecks<'_> {
    /// Folds a page of the counters of inactive generations. Returns `true` if more may remain.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn fold_old_counters(self) -> Result<bool, StoreError> {
        self.store
            .write("fold_counters", |tx| Box::pin(fold_work_items(&mut tx.connection, Generations::Inactive)))
            .await
    }
}

/// The generations whose counters are folded.
#[derive(PartialEq, Eq)]
enum Generations {
    All,
    /// Leaves out the rows that writers are using all the time.
    Inactive,
}

row_struct! {
    /// One stripe of a WorkItem counter. The codes stay integers, because newer hosts may use some that this one does
    /// not know.
    struct WorkItemStripe {
        pack: PackName,
        work_type: i64,
        generation: i64,
        state: i64,
        conclusion: i64,
        stripe: i64,
        count: i64,
    }
}

/// Folds a page of WorkItem counters. Returns `true` if the page was full.
async fn fold_work_items(connection: &mut Connection<'_>, generations: Generations) -> Result<bool, SqlError> {
    let only_inactive = generations == Generations::Inactive;
    let rows: Vec<WorkItemStripe> =
        connection.query_all(query!(WORK_ITEMS, only_inactive, limit = FOLDED_ROWS_MAX)).await?;
    let is_full = rows.len() == FOLDED_ROWS_MAX as usize;
    let mut counters: BTreeMap<_, BTreeMap<i64, i64>> = BTreeMap::new();
    for WorkItemStripe { pack, work_type, generation, state, conclusion, stripe, count } in rows {
        let changes = counters.entry((pack, work_type, generation, state, conclusion)).or_default();
        *changes.entry(0).or_default() += count;
        *changes.entry(stripe).or_default() -= count;
    }
    for ((ref pack, work_type, generation, state, conclusion), changes) in counters {
        let add =
            |(stripe, count)| query!(COUNT_WORK_ITEMS, pack, work_type, generation, state, conclusion, stripe, count);
        connection.buffer(changes.into_iter().map(add));
        connection.buffer(query!(DELETE_WORK_ITEMS, pack, work_type, generation, state, conclusion));
    }
    Ok(is_full)
}

/// Removes the usage counters of those `notifiers` whose last message this transaction deletes. A notifier is never
/// erased, so nothing else would remove them.
pub(crate) async fn remove_emptied(tx: &mut Transaction<'_>, notifiers: BTreeSet<TenantName>) -> Result<(), SqlError> {
    if notifiers.is_empty() {
        return Ok(());
    }
    let rows = tx.connection.query(notifiers.iter().map(|tenant| query!(USAGE_OF, tenant))).await?;
    let mut stripes: BTreeMap<TenantName, BTreeMap<i64, Usage>> = BTreeMap::new();
    for (tenant, stripe, amount) in rows.all::<(TenantName, i64, Usage)>(columns!(tenant, stripe, usage))? {
        stripes.entry(tenant).or_default().insert(stripe, amount);
    }
    for (tenant, amounts) in &stripes {
        if amounts.values().map(|amount| amount.rows).sum::<i64>() + tx.usage.get(tenant).rows != 0 {
            continue;
        }
        // The stripes add up to what this transaction is about to subtract. Moving them into its pending change makes
        // that zero, so it writes no new row. A stripe that another transaction has added to meanwhile is not zero
        // afterwards, and so is not deleted.
        for (&stripe, &amount) in amounts {
            tx.usage.add(tenant, amount);
            tx.connection.buffer([usage::add(tenant, stripe, -amount), query!(DELETE_USAGE, tenant, stripe)]);
        }
    }
    Ok(())
}

/// Moves a page of each table's counts to stripe 0. It only adds and subtracts, so it is correct while the stripes are
/// in use.
pub(crate) async fn fold(tx: &mut Transaction<'_>) -> Result<(), SqlError> {
    let connection = &mut tx.connection;
    let messages = connection.query(query!(MESSAGES, limit = FOLDED_ROWS_MAX)).await?;
    let stored = connection.query(query!(USAGE, shared_stripes = usage::STRIPES, limit = FOLDED_ROWS_MAX)).await?;
    fold_work_items(connection, Generations::All).await?;
    for (state, kind, stripe, count) in messages.all::<(i64, i64, i64, i64)>(columns!(state, kind, stripe, count))? {
        let add = |stripe: i64, count: i64| query!(COUNT_MESSAGES, state, kind, stripe, count);
        connection.buffer([add(0, count), add(stripe, -count)]);
        connection.buffer(query!(DELETE_MESSAGES, state, kind, stripe));
    }
    for (ref tenant, stripe, amount) in stored.all::<(TenantName, i64, Usage)>(columns!(tenant, stripe, usage))? {
        connection.buffer([usage::add(tenant, 0, amount), usage::add(tenant, stripe, -amount)]);
        connection.buffer(query!(DELETE_USAGE, tenant, stripe));
    }
    Ok(())
}
