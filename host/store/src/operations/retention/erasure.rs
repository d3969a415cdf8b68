//! Erases the data of deleted tenants, one page per transaction. Small tenants share pages.
//!
//! A deleted tenant accepts no new input (see `commit::transaction::authority`). Each stage then removes the only
//! source of new rows for the later ones:
//!
//! 1. Events and their WorkItems. A running flow loses its lease, and so emits nothing.
//! 2. Messages. Live ones are first cancelled, so that the owners of their shards drop them from their indexes.
//! 3. The steps of long journals, parked events, ordering lanes, records and blobs. Blobs are only discarded here, and the
//!    last stage waits until their objects have been deleted.
//! 4. The small tables, the resources and the tenant itself, atomically. On SQLite, the tenant stays until the rest has
//!    left the database's files too.
//!
//! A shard's owner sends its messages from a local index, which it updates from the shard's feed. A message's row must
//! therefore outlast its end for a moment, or the owner would miss that change.
//!
//! Invariants:
//! - The remaining rows are the only state, so any host can resume an erasure at any point.
//! - Every page locks its tenants' rows and checks that these are the same deletions. A host that was frozen
//!   therefore cannot touch a new tenant of the same name.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forebay_api::Erasure;
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::MessageState;
use forebay_core::model::names::TenantName;
use forebay_core::model::record::RecordId;
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_sql::{Connection, Lock, SqlError, columns, from_row, query, row_struct};

use super::{events, messages};
use crate::StoreError;
use crate::catalog::{blobs, resources};
use crate::commit::transaction::Transaction;
use crate::delivery::shards::{gates, write_guards};
use crate::flows::records;
use crate::handles::Retention;
use crate::queue::erased;
use crate::queue::parked;

/// Maximum number of Events, messages, lanes, states or tenants per transaction.
const PAGE_ROWS: usize = 128;
/// Number of rows that [`Retention::erase_small`] erases of one tenant.
const SMALL_ROWS_MAX: usize = 8 * PAGE_ROWS;
/// Number of messages per page of the scan, which its tenants share.
const SCAN_ROWS: usize = 4_096;
/// Time that shard owners get to read a message's last change. One that takes longer has to rebuild its index.
const FEED_DELAY: Duration = Duration::from_secs(3);

const DELETIONS: &str = "
    SELECT name, deleted_at, erased_events, erased_messages
    FROM {batch} {join} tenant ON name = :name AND deleted_at IS NOT NULL FOR UPDATE OF tenant";

const RECORD_PROGRESS: &str = "
    UPDATE tenant SET erased_events = erased_events + :events, erased_messages = erased_messages + :messages
    FROM {batch} WHERE name = :name AND deleted_at = :deleted_at";

/// The tenant is given as a range. With an equality, PostgreSQL might scan the index of all IDs and filter it.
const EVENTS: &str = "
    SELECT tenant, ordinal FROM event {indexed_by:event_by_tenant} WHERE tenant >= :tenant AND tenant <= :tenant
    ORDER BY tenant DESC, id DESC LIMIT :limit {union_all}";

const MESSAGES: &str = "
    SELECT ordinal, id, tenant, state, created_at, finished_at FROM message {indexed_by:message_by_tenant}
    WHERE tenant = :tenant AND created_at <= :created_at AND (created_at < :created_at OR ordinal < :ordinal)
    ORDER BY created_at DESC, ordinal DESC LIMIT :limit {union_all}";
const MESSAGE_OWNERS: &str = "SELECT tenant, ordinal FROM {batch} {join} message ON ordinal = :ordinal";

const LANES: &str = "SELECT tenant, id FROM lane WHERE tenant = :tenant LIMIT :limit {union_all}";
const RECORDS: &str =
    "SELECT tenant, pack, scope, kind, record_key FROM scoped_record WHERE tenant = :tenant LIMIT :limit {union_all}";

from_row!(|row| Erasure {
    started_at: row.get("deleted_at")?,
    events: row.get("erased_events")?,
    messages: row.get("erased_messages")?,
});

/// Tenants and the times of their deletion.
type Deletions = BTreeMap<TenantName, Timestamp>;

/// The scan of one tenant's messages, newest first. It continues below this creation time and ordinal.
struct MessageScan {
    tenant: TenantName,
    created_at: i64,
    ordinal: i64,
}

impl MessageScan {
    fn new(tenant: &TenantName) -> Self {
        Self { tenant: tenant.clone(), created_at: i64::MAX, ordinal: i64::MAX }
    }
}

/// Limits the rows that one pass erases of each tenant.
struct Allowance {
    rows_max: usize,
    spent: BTreeMap<TenantName, usize>,
    /// The tenants that have more rows than that.
    large: BTreeSet<TenantName>,
}

impl Allowance {
    fn new(rows_max: usize) -> Self {
        Self { rows_max, spent: BTreeMap::new(), large: BTreeSet::new() }
    }

    /// Counts rows of `tenant`. Returns `false` if they exceed its allowance.
    fn spend(&mut self, tenant: &TenantName, rows: usize) -> bool {
        let spent = self.spent.entry(tenant.clone()).or_default();
        *spent += rows;
        if *spent > self.rows_max {
            self.large.insert(tenant.clone());
        }
        *spent <= self.rows_max
    }
}

/// The stages that delete rows as soon as they find them. Messages are not among them, because they must end first.
#[derive(Clone, Copy)]
enum Stage {
    /// Stage 1: Events and their WorkItems.
    Events,
    /// Stage 3: parked events, ordering lanes, records, blobs and the tombstones of erased runs.
    Sources,
}

row_struct! {
    pub(super) struct MessageRow {
        pub(super) ordinal: i64,
        id: MessageId,
        tenant: TenantName,
        state: MessageState,
        created_at: i64,
        finished_at: Option<Timestamp>,
    }
}

impl Retention<'_> {
    /// Returns the progress of those `tenants` that are being erased.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn erasures(self, tenants: &[TenantName]) -> Result<BTreeMap<TenantName, Erasure>, StoreError> {
        Ok(load(&mut self.store.read_connection().await?.connection(), tenants, Lock::None).await?)
    }

    /// Makes one pass over those `tenants` that are deleted, and returns the ones that are now gone. The others need
    /// another pass in a few seconds. Cancel safe.
    ///
    /// On a server, the caller must first let all transactions end that began before the deletion. They have checked
    /// the tenant without locking it, and so may still store rows for it.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). Earlier batches stay committed.
    pub async fn erase(self, tenants: &[TenantName], env: &Env) -> Result<Vec<TenantName>, StoreError> {
        self.erase_within(tenants, &mut Allowance::new(usize::MAX), env).await
    }

    /// Like [`Self::erase`], but gives up on each tenant that turns out to be large, so that the others do not wait for
    /// it. Returns the tenants that are gone, and the large ones.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). Earlier batches stay committed.
    pub async fn erase_small(
        self,
        tenants: &[TenantName],
        env: &Env,
    ) -> Result<(Vec<TenantName>, BTreeSet<TenantName>), StoreError> {
        let mut allowance = Allowance::new(SMALL_ROWS_MAX);
        Ok((self.erase_within(tenants, &mut allowance, env).await?, allowance.large))
    }

    async fn erase_within(
        self,
        tenants: &[TenantName],
        allowance: &mut Allowance,
        env: &Env,
    ) -> Result<Vec<TenantName>, StoreError> {
        let mut deletions = self.deletions(tenants).await?;
        for batch in batches(&deletions) {
            self.erase_stage(batch, Stage::Events, allowance, env).await?;
        }
        let unfinished = self.erase_messages(&deletions, allowance, env).await?;
        deletions.retain(|name, _| !unfinished.contains(name) && !allowance.large.contains(name));
        // Deleting a run with a long journal only lists those steps for deletion in pages. They must be gone before the
        // tenant is, so this works through that list, whichever tenants it concerns.
        while !deletions.is_empty() && paced(env, self.store.journals().purge(1)).await? {}
        let mut emptied = Vec::new();
        for mut batch in batches(&deletions) {
            self.erase_stage(batch.clone(), Stage::Sources, allowance, env).await?;
            let with_blobs = self.store.blobs().tenants_with_blobs(batch.keys().cloned().collect()).await?;
            batch.retain(|name, _| !allowance.large.contains(name) && !with_blobs.contains(name));
            if batch.is_empty() {
                continue;
            }
            emptied.push(batch.clone());
            // On SQLite, the remaining rows must be deleted before the WAL is emptied below. The tenant's own row stays
            // until that has succeeded, because the erasure counts as complete once it is gone.
            if !self.store.is_shared() {
                paced(env, self.store.write("empty_tenants", move |tx| Box::pin(empty(tx, batch)))).await?;
            }
        }
        // On SQLite, deleted rows stay in the WAL until it is emptied. If that is not possible yet, a later pass
        // retries.
        if emptied.is_empty() || !self.store.writer.overwrite_deleted().await? {
            return Ok(Vec::new());
        }
        let mut erased = Vec::new();
        for batch in emptied {
            erased.extend(paced(env, self.store.write("erase_tenants", move |tx| Box::pin(finish(tx, batch)))).await?);
        }
        Ok(erased)
    }

    async fn deletions(self, tenants: &[TenantName]) -> Result<Deletions, StoreError> {
        Ok(self.erasures(tenants).await?.into_iter().map(|(name, erasure)| (name, erasure.started_at)).collect())
    }

    async fn erase_stage(
        self,
        mut batch: Deletions,
        stage: Stage,
        allowance: &mut Allowance,
        env: &Env,
    ) -> Result<(), StoreError> {
        while !batch.is_empty() {
            let rows = PAGE_ROWS / batch.len();
            let page = self.store.write("erase_page", move |tx| Box::pin(delete_page(tx, batch, stage)));
            batch = paced(env, page).await?;
            batch.retain(|name, _| allowance.spend(name, rows));
        }
        Ok(())
    }

    /// Scans the tenants' messages once, and returns those that may still have some.
    async fn erase_messages(
        self,
        deletions: &Deletions,
        allowance: &mut Allowance,
        env: &Env,
    ) -> Result<BTreeSet<TenantName>, StoreError> {
        let mut unfinished = BTreeSet::new();
        let mut scans = Vec::from_iter(deletions.keys().map(MessageScan::new));
        while !scans.is_empty() {
            let (mut rows, now) = paced(env, self.scan_messages(&mut scans, env.now())).await?;
            rows.retain(|row| allowance.spend(&row.tenant, 1));
            scans.retain(|scan| !allowance.large.contains(&scan.tenant));
            let (settled, mut live): (Vec<_>, Vec<_>) = rows.into_iter().partition(|row| row.is_settled(now));
            unfinished.extend(live.iter().map(|row| row.tenant.clone()));
            // A message that has only just ended needs no cancellation. A later pass deletes it.
            live.retain(|row| !row.state.is_terminal());
            for rows in live.chunks(PAGE_ROWS) {
                paced(env, self.discard_live(deletions, rows, env.now())).await?;
            }
            for rows in settled.chunks(PAGE_ROWS) {
                let batch = rows.iter().map(|row| (row.tenant.clone(), deletions[&row.tenant])).collect();
                let ordinals = rows.iter().map(|row| row.ordinal).collect();
                let page = self.store.write("erase_messages", move |tx| Box::pin(delete_messages(tx, batch, ordinals)));
                if !paced(env, page).await? {
                    unfinished.extend(rows.iter().map(|row| row.tenant.clone()));
                }
            }
        }
        Ok(unfinished)
    }

    /// Advances some of the `scans`, and drops those that have ended. Returns their messages, oldest first, and the time on
    /// the store's clock.
    async fn scan_messages(
        self,
        scans: &mut Vec<MessageScan>,
        now: Timestamp,
    ) -> Result<(Vec<MessageRow>, Timestamp), StoreError> {
        let batch = scans.split_off(scans.len().saturating_sub(PAGE_ROWS));
        let limit = SCAN_ROWS / batch.len();
        let pages = batch.into_iter().map(|MessageScan { tenant, created_at, ordinal }| {
            query!(MESSAGES, tenant = &tenant, created_at, ordinal, limit)
        });
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        let mut rows: Vec<MessageRow> = connection.query_all(pages).await?;
        rows.sort_unstable_by_key(|row| (row.tenant.clone(), row.created_at, row.ordinal));
        // A tenant whose page is full may have more messages.
        for page in rows.chunk_by(|left, right| left.tenant == right.tenant).filter(|page| page.len() == limit) {
            let oldest = &page[0];
            scans.push(MessageScan {
                tenant: oldest.tenant.clone(),
                created_at: oldest.created_at,
                ordinal: oldest.ordinal,
            });
        }
        Ok((rows, self.store.time(&mut connection, now).await?.now))
    }

    /// Cancels live messages. A tenant's name can be reused once it is erased, so this first confirms that the deletion
    /// seen before the scan is still in progress.
    async fn discard_live(self, deletions: &Deletions, rows: &[MessageRow], now: Timestamp) -> Result<(), StoreError> {
        let names: Vec<_> = rows.iter().map(|row| row.tenant.clone()).collect();
        let current = self.deletions(&names).await?;
        let is_current = |row: &&MessageRow| current.get(&row.tenant) == deletions.get(&row.tenant);
        let messages: Vec<_> = rows.iter().filter(is_current).map(|row| (row.ordinal, row.id)).collect();
        if messages.is_empty() {
            return Ok(());
        }
        let ids = messages.iter().map(|(_, id)| *id).collect();
        self.store.command("discard", ids, move |set| set.discard(&messages, now)).await
    }
}

impl MessageRow {
    /// Returns `true` if the message has ended, and its shard's owner has had time to read that from the feed.
    pub(super) fn is_settled(&self, now: Timestamp) -> bool {
        // The difference is absolute, so that a finish time from a clock that was ahead does not hold up the erasure.
        self.state.is_terminal() && self.finished_at.is_none_or(|at| now.since(at).max(at.since(now)) >= FEED_DELAY)
    }
}

fn batches(deletions: &Deletions) -> Vec<Deletions> {
    Vec::from_iter(deletions.clone()).chunks(PAGE_ROWS).map(|batch| batch.iter().cloned().collect()).collect()
}

/// Pauses for as long as `work` took, so that erasure slows down when the store is busy.
pub(super) async fn paced<T>(env: &Env, work: impl Future<Output = T>) -> T {
    let started_at = env.clock.monotonic();
    let output = work.await;
    env::sleep(env.clock.monotonic().saturating_sub(started_at)).await;
    output
}

/// Returns the progress of those `tenants` that are being erased.
async fn load(
    connection: &mut Connection<'_>,
    tenants: &[TenantName],
    lock: Lock,
) -> Result<BTreeMap<TenantName, Erasure>, SqlError> {
    let rows = connection.query(tenants.iter().map(|name| query!(DELETIONS, name).with_lock(lock))).await?;
    Ok(BTreeMap::from_iter(rows.all(columns!(name, progress))?))
}

/// Locks the tenants, and returns those of `deletions` that are still in progress.
async fn lock(tx: &mut Transaction<'_>, mut deletions: Deletions) -> Result<Deletions, SqlError> {
    let tenants: Vec<TenantName> = deletions.keys().cloned().collect();
    let current = load(&mut tx.connection, &tenants, Lock::Update).await?;
    deletions.retain(|name, deleted_at| current.get(name).is_some_and(|erasure| erasure.started_at == *deleted_at));
    Ok(deletions)
}

/// Deletes a page, which `deletions` share equally. Returns those that had rows, and so may have more.
async fn delete_page(tx: &mut Transaction<'_>, deletions: Deletions, stage: Stage) -> Result<Deletions, SqlError> {
    let mut deletions = lock(tx, deletions).await?;
    let limit = PAGE_ROWS / deletions.len().max(1);
    let owners = match stage {
        Stage::Events => {
            let first_events = deletions.keys().map(|tenant| query!(EVENTS, tenant, limit));
            let rows: Vec<(TenantName, i64)> =
                tx.connection.query(first_events).await?.all(columns!(tenant, ordinal))?;
            let (owners, ordinals): (Vec<_>, _) = rows.into_iter().unzip();
            events::erase(tx, ordinals).await?;
            record_progress(tx, &deletions, &owners, &[]);
            owners
        }
        Stage::Sources => {
            let with_parked_events = parked::erase(tx, deletions.keys().cloned().collect(), limit).await?;
            let lanes = tx.connection.query(deletions.keys().map(|tenant| query!(LANES, tenant, limit))).await?;
            let lanes: Vec<(TenantName, i64)> = lanes.all(columns!(tenant, id))?;
            let (mut owners, lanes): (Vec<_>, Vec<_>) = lanes.into_iter().unzip();
            // Each ordering lane counts as one row towards its tenant's storage quota.
            owners.iter().for_each(|tenant| tx.usage.add(tenant, -Usage::rows(1)));
            let ids = deletions.keys().map(|tenant| query!(RECORDS, tenant, limit));
            let ids: Vec<RecordId> = tx.connection.query_all(ids).await?;
            owners.extend(with_parked_events);
            owners.extend(ids.iter().map(|id| id.tenant.clone()));
            tx.connection.buffer(lanes.into_iter().map(|id| query!("DELETE FROM lane WHERE id IN {batch}", id)));
            records::erase(tx, ids).await?;
            owners.extend(blobs::erase(tx, deletions.keys().cloned().collect(), limit).await?);
            owners.extend(erased::forget_tenants(tx, deletions.keys().cloned().collect(), limit).await?);
            record_progress(tx, &deletions, &[], &[]);
            owners
        }
    };
    deletions.retain(|name, _| owners.contains(name));
    Ok(deletions)
}

/// Deletes finished messages. Returns `false` if some may remain.
async fn delete_messages(tx: &mut Transaction<'_>, deletions: Deletions, ordinals: Vec<i64>) -> Result<bool, SqlError> {
    let deletions = lock(tx, deletions).await?;
    // Another host may have erased some since the scan.
    let rows = tx.connection.query(ordinals.into_iter().map(|ordinal| query!(MESSAGE_OWNERS, ordinal))).await?;
    let mut rows: Vec<(TenantName, i64)> = rows.all(columns!(tenant, ordinal))?;
    rows.retain(|(name, _)| deletions.contains_key(name));
    let (owners, ordinals): (Vec<_>, Vec<_>) = rows.into_iter().unzip();
    let deleted = messages::erase(tx, ordinals).await?;
    record_progress(tx, &deletions, &[], &owners);
    Ok(deleted.messages == owners.len() as u64)
}

/// Counts a page's erased rows, given the tenant of each Event and message. The transaction fails unless the deletions
/// are unchanged.
fn record_progress(tx: &mut Transaction<'_>, deletions: &Deletions, events: &[TenantName], messages: &[TenantName]) {
    // On SQLite, this keeps the ordinals of the deleted rows from being allocated again.
    tx.sequences.persist(&mut tx.connection);
    tx.connection.buffer_exact(deletions.iter().map(|(name, &deleted_at)| {
        let count = |owners: &[TenantName]| owners.iter().filter(|owner| *owner == name).count();
        query!(RECORD_PROGRESS, name, deleted_at, events = count(events), messages = count(messages))
    }));
}

/// Does all of [`finish`], but leaves the tenants themselves, so that their erasure is still under way.
async fn empty(tx: &mut Transaction<'_>, deletions: Deletions) -> Result<(), SqlError> {
    let tenants = Vec::from_iter(lock(tx, deletions).await?.into_keys());
    if !tenants.is_empty() {
        resources::empty_tenants(tx, &tenants).await?;
        delete_small_rows(tx, &tenants);
    }
    Ok(())
}

/// Deletes the tenants, with their resources (stored configuration, such as credentials and destinations) and their
/// rows in the tables that have few per tenant.
async fn finish(tx: &mut Transaction<'_>, deletions: Deletions) -> Result<Vec<TenantName>, SqlError> {
    let tenants = Vec::from_iter(lock(tx, deletions).await?.into_keys());
    if tenants.is_empty() {
        return Ok(tenants);
    }
    resources::purge_tenants(tx, &tenants).await?;
    delete_small_rows(tx, &tenants);
    tx.connection.buffer_exact(tenants.iter().map(|name| query!("DELETE FROM tenant WHERE name IN {batch}", name)));
    Ok(tenants)
}

fn delete_small_rows(tx: &mut Transaction<'_>, tenants: &[TenantName]) {
    // A gate pauses or closes a destination. Hosts cache the gates, and this makes them reload.
    gates::begin_change(tx);
    write_guards::erase(tx, tenants);
    let connection = &mut tx.connection;
    let each = || tenants.iter();
    // The notifications about a tenant outlast it, but their backoffs and service windows do not. A notifier's gate
    // stays, because only an operator can set or open it.
    let notifiers = Vec::from_iter(each().map(TenantName::notifier));
    let senders = || each().chain(&notifiers);
    connection.buffer(each().map(|tenant| query!("DELETE FROM destination_gate WHERE tenant IN {batch}", tenant)));
    connection.buffer(each().map(|tenant| query!("DELETE FROM erasure WHERE tenant IN {batch}", tenant)));
    connection.buffer(senders().map(|tenant| query!("DELETE FROM endpoint_backoff WHERE tenant IN {batch}", tenant)));
    connection.buffer(each().map(|tenant| query!("DELETE FROM incident WHERE tenant IN {batch}", tenant)));
    connection.buffer(each().map(|tenant| query!("DELETE FROM scoped_feed WHERE tenant IN {batch}", tenant)));
    connection.buffer(each().map(|tenant| query!("DELETE FROM schedule_cursor WHERE tenant IN {batch}", tenant)));
    connection.buffer(senders().map(|tenant| query!("DELETE FROM service_window WHERE tenant IN {batch}", tenant)));
    connection.buffer(each().map(|tenant| query!("DELETE FROM usage_counter WHERE tenant IN {batch}", tenant)));
    connection.buffer(each().map(|tenant| query!("DELETE FROM work_hold WHERE tenant IN {batch}", tenant)));
    // A tenant's own destinations are named `TENANT.…`, and the buckets of its rate limits can also be keyed
    // `TENANT/…`. Both forms sort between `TENANT.` and `TENANT0`.
    let ranges = || each().map(|tenant| (format!("{tenant}."), format!("{tenant}0")));
    connection.buffer(ranges().map(|(low, high)| {
        query!("DELETE FROM destination_gate WHERE destination > :low AND destination < :high", low, high)
    }));
    connection.buffer(
        ranges().map(|(low, high)| query!("DELETE FROM rate_bucket WHERE id > :low AND id < :high", low, high)),
    );
}
