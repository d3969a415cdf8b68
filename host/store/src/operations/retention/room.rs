//! Makes room in tenants' storage quotas, by pruning their oldest journals before their period has passed.
//!
//! Only the journals that retention would prune anyway give way (see `journals`), so nothing is lost that a run, a
//! replay or a duplicate needs. The task that measures the tenants' usage normally does this ahead of time. A burst can
//! outrun that task, so a write that a quota has refused also makes room, and is then tried once more.
//!
//! The index of journals is ordered by finish time, and has no tenant. One scan therefore serves all tenants that need
//! room, and the host remembers how far each has come, so that it does not pass the same journals of others again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::names::TenantName;
use forebay_core::model::storage::Usage;
use forebay_sql::{query, row_struct};
use parking_lot::Mutex;

use super::{RetentionCursor, journals};
use crate::handles::Retention;
use crate::{StoreError, UsageByTenant};

/// Number of journals, of all tenants, that one query scans.
const PAGE_ROWS: usize = 1_024;
/// Number of pages after which a scan leaves the rest to the next.
const PAGES_MAX: usize = 64;
/// It also does so once it has found this many journals to prune.
const JOURNALS_MAX: usize = 1_024;
/// Number of journals that one transaction prunes. Other tenants' webhooks may wait for it.
const TRANSACTION_JOURNALS: usize = 32;
/// Number of scans for which a refused write waits.
const SCANS_MAX: usize = 16;
/// A run's finish time precedes its commit, so the journals of this last period are scanned again.
const COMMIT_LAG: Duration = Duration::from_secs(2);
/// If a tenant is still at its quota after a refused write has tried to make room, the next do not try for this long.
const FUTILE_PAUSE: Duration = Duration::from_secs(1);

/// Precedes every journal.
const START: RetentionCursor = RetentionCursor { retention_key: 0, ordinal: i64::MAX };

// Resuming from a cursor takes two queries, as in the parent module.
const JOURNALS_AT: &str = "
    SELECT journal_key AS retention_key, ordinal, tenant FROM work_item {indexed_by:work_item_journal}
    WHERE journal_key = :retention_key AND ordinal > :ordinal ORDER BY ordinal LIMIT :limit";
const JOURNALS_AFTER: &str = "
    SELECT journal_key AS retention_key, ordinal, tenant FROM work_item {indexed_by:work_item_journal}
    WHERE journal_key > :retention_key ORDER BY journal_key, ordinal LIMIT :limit";

row_struct! {
    struct Journal {
        retention_key: i64,
        ordinal: i64,
        tenant: TenantName,
    }
}

impl Journal {
    fn cursor(&self) -> RetentionCursor {
        RetentionCursor { retention_key: self.retention_key, ordinal: self.ordinal }
    }
}

/// What this host remembers of each tenant that has needed room.
#[derive(Default)]
pub(crate) struct RoomScans {
    /// The position up to which a tenant has no journal left.
    cursors: Mutex<BTreeMap<TenantName, RetentionCursor>>,
    /// Lets one refused write of a tenant make room at a time. It has the monotonic time before which none tries.
    turns: Mutex<BTreeMap<TenantName, Arc<tokio::sync::Mutex<Duration>>>>,
}

impl Retention<'_> {
    /// Prunes the oldest journals of those `tenants` whose `usage` has
    /// [excess bytes](forebay_core::model::storage::StorageQuota::excess_bytes). Returns `false` if it has found none.
    ///
    /// The work of a call is bounded, and the next one continues it.
    ///
    /// # Errors
    ///
    /// Fails if the database does. Some journals may have been pruned.
    pub async fn make_room(self, tenants: &[TenantName], usage: &UsageByTenant) -> Result<bool, StoreError> {
        let directory = self.store.tenants().directory();
        let mut excess = BTreeMap::new();
        for tenant in tenants {
            let bytes = directory.quota(tenant).excess_bytes(usage.get(tenant));
            if bytes > 0 {
                excess.insert(tenant, bytes);
            }
        }
        // Nothing is deleted during a hold, while an operator examines a database that has lost commits.
        if excess.is_empty() || directory.is_on_hold() {
            return Ok(false);
        }
        let scans = &self.store.room_scans;
        scans.cursors.lock().retain(|tenant, _| directory.get(tenant).is_some());
        scans.turns.lock().retain(|tenant, _| directory.get(tenant).is_some());
        self.prune_oldest(excess).await
    }

    /// Prunes journals until each tenant has gained its `excess` bytes. Returns `false` if it has found none.
    async fn prune_oldest(self, mut excess: BTreeMap<&TenantName, u64>) -> Result<bool, StoreError> {
        let cursors = &self.store.room_scans.cursors;
        let settled = RetentionCursor { retention_key: (self.store.env.now() - COMMIT_LAG).as_millis(), ..START };
        let oldest = excess.keys().map(|tenant| cursors.lock().get(*tenant).copied().unwrap_or(START)).min();
        let mut from = oldest.unwrap_or(START).min(settled);
        let mut found = 0;
        for _ in 0..PAGES_MAX {
            let RetentionCursor { retention_key, ordinal } = from;
            let mut reader = self.store.read_connection().await?;
            let queries = [
                query!(JOURNALS_AT, retention_key, ordinal, limit = PAGE_ROWS),
                query!(JOURNALS_AFTER, retention_key, limit = PAGE_ROWS),
            ];
            let mut page: Vec<Journal> = reader.connection().query_all(queries).await?;
            page.truncate(PAGE_ROWS);
            let Some(last) = page.last() else { break };
            from = last.cursor();
            let is_last_page = page.len() < PAGE_ROWS;
            page.retain(|journal| excess.contains_key(&journal.tenant));
            let ordinals = Vec::from_iter(page.iter().map(|journal| journal.ordinal));
            let gains = journals::find_gains(&mut reader.connection(), ordinals).await?;
            drop(reader);

            let mut chosen = Vec::new();
            let mut reached = BTreeMap::from_iter(excess.keys().map(|tenant| (TenantName::clone(tenant), from)));
            for journal in &page {
                let (Some(left), Some(gain)) = (excess.get_mut(&journal.tenant), gains.get(&journal.ordinal)) else {
                    continue;
                };
                chosen.push(journal.ordinal);
                *left = left.saturating_sub(*gain);
                if *left == 0 {
                    excess.remove(&journal.tenant);
                    reached.insert(journal.tenant.clone(), journal.cursor());
                }
            }
            self.prune(&chosen).await?;
            for (tenant, cursor) in reached {
                let mut cursors = cursors.lock();
                let known = cursors.entry(tenant).or_insert(START);
                *known = cursor.max(*known).min(settled);
            }
            found += chosen.len();
            if is_last_page || excess.is_empty() || found >= JOURNALS_MAX {
                break;
            }
        }
        Ok(found > 0)
    }

    async fn prune(self, ordinals: &[i64]) -> Result<(), StoreError> {
        for part in ordinals.chunks(TRANSACTION_JOURNALS) {
            let part = part.to_vec();
            let deleted = self.store.write("make_room", move |tx| Box::pin(journals::prune(tx, part))).await?;
            metrics::counter!("forebay_retention_removed_total", "kind" => "journals").increment(deleted.journals);
        }
        Ok(())
    }

    /// Returns `true` if a write of `tenant` that its quota refuses may succeed after [`Self::make_room_for`].
    pub(crate) fn can_make_room(self, tenant: &TenantName) -> bool {
        self.store.writer.tenants.borrow().quota(tenant).bytes.is_some()
    }

    /// Makes room for a write that the quota of `tenant` has refused, and for `bytes` that must fit within that quota.
    /// Returns `true` if there is room now.
    pub(crate) async fn make_room_for(self, tenant: &TenantName, bytes: u64) -> bool {
        self.try_make_room_for(tenant, bytes).await.unwrap_or_else(|error| {
            tracing::warn!(%tenant, %error, "failed to make room in the tenant's quota");
            false
        })
    }

    async fn try_make_room_for(self, tenant: &TenantName, bytes: u64) -> Result<bool, StoreError> {
        let quota = self.store.tenants().directory().quota(tenant);
        let has_room = |usage: Usage| quota.room_after(usage).is_some_and(|room| room >= bytes.max(1));
        if !has_room(Usage::default()) {
            return Ok(false);
        }
        let turn = Arc::clone(self.store.room_scans.turns.lock().entry(tenant.clone()).or_default());
        let mut not_before = turn.lock().await;
        let clock = &self.store.env.clock;
        if clock.monotonic() < *not_before {
            return Ok(false);
        }
        let tenants = std::slice::from_ref(tenant);
        let mut usage = self.store.tenants().usage(tenants).await?.get(tenant);
        for _ in 0..SCANS_MAX {
            let mut wanted = UsageByTenant::default();
            wanted.add(tenant, usage + Usage::bytes(bytes));
            let has_found = self.make_room(tenants, &wanted).await?;
            // Another host or task may have made room too.
            usage = self.store.tenants().usage(tenants).await?.get(tenant);
            if !has_found || has_room(usage) {
                break;
            }
        }
        *not_before = if quota.admits(usage) { Duration::ZERO } else { clock.monotonic() + FUTILE_PAUSE };
        Ok(has_room(usage))
    }
}
