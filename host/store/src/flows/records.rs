//! The records of packs: key-value data that flows keep per pack and [`StorageScope`].
//!
//! *Shared* records are read and written by a flow's [`step`]s. Their changes are numbered in a [`change_feed`], in
//! which a deleted record leaves a *tombstone*. The [`state`] of a source is a record that is loaded before its flow
//! and stored with the result.
//!
//! A run writes in its own scope, and can read several. A key can therefore have a row in each of them. The latest
//! counts, and a deletion removes them all. As an exception, a run of the tenant updates a connection's row in place,
//! so that what it derives from that account's data goes away with the account.
//!
//! A scope never has both a record and a tombstone with one key.

pub(crate) mod change_feed;
mod counters;
pub(crate) mod state;
pub(crate) mod step;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use forebay_api::{RawJson, RecordSummary};
use forebay_core::model::account::Accounts;
use forebay_core::model::connection::{ConnectionId, StorageScope};
use forebay_core::model::keys::digest_parts;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::record::{Record, RecordId, RecordKind};
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Lock, Query, ReadBatch, ReadHandle, ReadResults, SqlError, columns, from_row, query, row_struct};
use sha2::{Digest, Sha256};

use self::change_feed::TOMBSTONE_LIFETIME;
use self::counters::Counters;
use crate::catalog::{accounts, connections};
use crate::commit::transaction::Transaction;
use crate::flows::signals;
use crate::handles::Records;
use crate::{Page, PageRequest, StoreError};

/// Size of the values at which a page for the API ends.
const PAGE_BYTES_MAX: u64 = 4 << 20;

const SELECT: &str = "
    SELECT tenant, pack, scope, kind, record_key, version, document, updated_at, expire_at, change_number
    FROM {batch} {join} scoped_record
        ON tenant = :tenant AND pack = :pack AND scope = :scope AND kind = :kind AND record_key = :key";

/// `first_number` is left alone on an update. It remains the number of the change that created the record, by which the
/// feed tells an added record from a changed one.
const SET: &str = "
    INSERT INTO scoped_record
        (tenant, pack, scope, kind, record_key, version, updated_at, expire_at, state_number, change_number, first_number,
        repeats, seen_round, digest, document)
    VALUES {batch}
    ON CONFLICT (tenant, pack, scope, kind, record_key) DO UPDATE
    SET version = excluded.version, updated_at = excluded.updated_at, expire_at = excluded.expire_at,
        state_number = excluded.state_number, change_number = excluded.change_number, repeats = excluded.repeats,
        seen_round = excluded.seen_round, digest = excluded.digest, document = excluded.document";

/// Updates a record that was written with the value that it already has. The row exists and is locked, so nothing is
/// inserted. This is an upsert only because a batched `UPDATE` cannot have a key of five columns.
const MARK_SEEN: &str = "
    INSERT INTO scoped_record (tenant, pack, scope, kind, record_key, version, seen_round, updated_at, document)
    VALUES {batch}
    ON CONFLICT (tenant, pack, scope, kind, record_key) DO UPDATE
    SET version = excluded.version, seen_round = excluded.seen_round";

/// The caller drops the keys that lack the prefix.
const LIST: &str = "
    SELECT tenant, pack, scope, kind, record_key, version, length(document) AS bytes, updated_at, expire_at, state_number,
        change_number, first_number, repeats, seen_round, digest
    FROM scoped_record
    WHERE tenant = :tenant AND pack = :pack AND scope = :scope AND kind = :kind
        AND record_key >= :start AND record_key <> :after
    ORDER BY record_key LIMIT :limit {union_all}";

const LOCK: &str = "
    SELECT tenant, pack, scope, kind, record_key, version, length(document) AS bytes, updated_at, expire_at, state_number,
        change_number, first_number, repeats, seen_round, digest
    FROM {batch} {join} scoped_record {index:PRIMARY}
        ON tenant = :tenant AND pack = :pack AND scope = :scope AND kind = :kind AND record_key = :key
    FOR UPDATE OF scoped_record";

const EXPIRED: &str = "
    SELECT tenant, pack, scope, kind, record_key FROM scoped_record WHERE expire_at <= :now
    ORDER BY expire_at LIMIT :limit";

/// Goes through the packs, so that it reads no row of another scope.
const OF_SCOPE: &str = "
    SELECT tenant, scoped_record.pack, scope, kind, record_key
    FROM pack {join} scoped_record ON tenant = :tenant AND scoped_record.pack = pack.name AND scope = :scope LIMIT :limit";

const DELETE: &str = "
    DELETE FROM scoped_record
    WHERE tenant = :tenant AND pack = :pack AND scope = :scope AND kind = :kind AND record_key = :key";

const DELETE_FEEDS: &str = "DELETE FROM scoped_feed WHERE tenant = :tenant AND scope = :scope";

from_row!(|row| RecordId { tenant, pack, scope, kind, key: row.get("record_key")? });
from_row!(|row| Record { value: row.get("document")?, version, updated_at, expire_at });

row_struct! {
    /// A record without its value.
    struct Stored {
        version: u64,
        bytes: u64,
        updated_at: Timestamp,
        expire_at: Option<Timestamp>,
        first_number: Option<u64>,
        tracking: Tracking,
    }
}

row_struct! {
    /// What orders a row among the others.
    #[derive(Default)]
    struct Tracking {
        /// Counts the writes of a state, in all scopes that its writers have seen.
        state_number: Option<u64>,
        /// The number of its last change in the feed.
        change_number: Option<u64>,
        /// The change in another scope whose value that one has only repeated.
        repeats: Option<u64>,
        /// The latest round that had begun when it was last written.
        seen_round: Option<u64>,
        /// The hash of its value, which reveals an unchanged write without reading the value.
        digest: Option<Bytes>,
    }
}

impl Stored {
    /// Returns a number that is higher for a later write of its key.
    fn rank(&self) -> u64 {
        self.tracking.change_number.or(self.tracking.state_number).unwrap_or(0)
    }
}

/// In these methods, a [`RecordId`] with a connection's scope stands for that scope alone. One with the tenant's stands
/// for all that a run of the tenant would see now.
impl Records<'_> {
    /// Returns a record, unless it has expired at `now`.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn get(self, id: &RecordId, now: Timestamp) -> Result<Option<Record>, StoreError> {
        let scopes = self.scopes(id).await?;
        let selects =
            Vec::from_iter(id.clone().in_scopes(&scopes).map(|id| select_for_update(&id).with_lock(Lock::None)));
        let rows = LockedRecords::with_prefix(self.store.query(selects).await?.all(columns!(id, summary))?, "");
        let Some((latest, _)) = rows.latest_of_each_key().pop() else { return Ok(None) };
        let record: Option<Record> = self.store.query_optional(select(latest)).await?;
        let now = self.store.expiry_time(now);
        Ok(record.filter(|record| record.expire_at.is_none_or(|expire_at| now < expire_at)))
    }

    /// Lists the records whose keys start with that of `prefix`, ordered by key. Large and expired ones shorten a page.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn list(
        self,
        prefix: &RecordId,
        page: PageRequest<String>,
        now: Timestamp,
    ) -> Result<Page<RecordSummary, String>, StoreError> {
        let scopes = self.scopes(prefix).await?;
        let rows = self.store.query(list(prefix, &scopes, page.after.as_deref(), page.limit)).await?;
        let rows = LockedRecords::with_prefix(rows.all(columns!(id, summary))?, &prefix.key);
        let mut found = rows.latest_of_each_key();
        let count = count_fitting(found.iter().take(page.limit as usize).map(|(_, row)| row.bytes));
        let has_more = count < found.len() || count == page.limit as usize;
        found.truncate(count);
        let next = if has_more { found.last().map(|(last, _)| last.key.clone()) } else { None };
        let selects = Vec::from_iter(found.into_iter().map(|(id, _)| select(id)));
        let records: Vec<(String, Record)> = self.store.query(selects).await?.all(columns!(record_key, record))?;
        let now = self.store.expiry_time(now);
        let mut items = Vec::new();
        for (key, Record { value, version, updated_at, expire_at }) in BTreeMap::from_iter(records) {
            if expire_at.is_none_or(|expire_at| now < expire_at) {
                let bytes = value.len() as u64;
                let value = RawJson::exact(&value);
                items.push(RecordSummary { key, version, bytes, updated_at, expire_at, value });
            }
        }
        Ok(Page { items, next })
    }

    /// Deletes a record. A flow that has already read it may still write it again.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn delete(self, id: RecordId, now: Timestamp) -> Result<(), StoreError> {
        let scopes = self.scopes(&id).await?;
        self.store.write_rows("delete_record", 1, move |tx| Box::pin(delete(tx, vec![id], scopes, now))).await
    }

    /// Deletes up to `limit` of the records whose keys start with that of `prefix`, and returns how many it found.
    ///
    /// # Errors
    ///
    /// Fails if the database does.
    pub async fn delete_prefix(self, prefix: &RecordId, limit: u32, now: Timestamp) -> Result<usize, StoreError> {
        let scopes = self.scopes(prefix).await?;
        let rows = self.store.query(list(prefix, &scopes, None, limit)).await?;
        let rows = LockedRecords::with_prefix(rows.all(columns!(id, summary))?, &prefix.key);
        let ids = Vec::from_iter(rows.latest_of_each_key().into_iter().take(limit as usize).map(|(id, _)| id.clone()));
        let count = ids.len();
        if count > 0 {
            self.store.write_rows("delete_record", count, move |tx| Box::pin(delete(tx, ids, scopes, now))).await?;
        }
        Ok(count)
    }

    /// Deletes up to `limit` expired states and tombstones. Returns how many it found.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). After [`StoreError::Unknown`], the change may
    /// have been committed.
    pub async fn purge_states(self, limit: u32, now: Timestamp) -> Result<usize, StoreError> {
        let now = self.store.retention_time(now).await?;
        let expired: Vec<RecordId> = self.store.query_all(query!(EXPIRED, now, limit)).await?;
        let found = expired.len();
        if found > 0 {
            let is_expired = move |state: &Stored| state.expire_at.is_some_and(|expire_at| expire_at <= now);
            self.store.write_rows("purge_states", found, move |tx| Box::pin(purge(tx, expired, is_expired))).await?;
        }
        Ok(found)
    }

    /// Erases up to `limit` records and states of a connection that has lost its data, and returns how many it found.
    /// If it was refused, its signals follow. Once the result is 0, the scope stays empty until its number passes to
    /// another account.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn erase_scope(self, tenant: &TenantName, id: &ConnectionId, limit: u32) -> Result<usize, StoreError> {
        let tenant = tenant.clone();
        let id = id.clone();
        self.store
            .write_rows("erase_scope", limit as usize, move |tx| Box::pin(erase_scope(tx, tenant, id, limit)))
            .await
    }

    /// Returns the scopes that `id` stands for.
    async fn scopes(self, id: &RecordId) -> Result<Vec<StorageScope>, StoreError> {
        if id.scope != StorageScope::Tenant {
            return Ok(vec![id.scope.clone()]);
        }
        let current: Option<Accounts> =
            self.store.query_optional(query!(accounts::SELECT, tenant = &id.tenant)).await?;
        Ok(current.unwrap_or_default().stamp(None).visible_scopes())
    }
}

/// Returns how many of the values with these sizes begin within [`PAGE_BYTES_MAX`].
fn count_fitting(sizes: impl Iterator<Item = u64>) -> usize {
    let mut count = 0;
    let mut total = 0;
    for bytes in sizes {
        if total >= PAGE_BYTES_MAX {
            break;
        }
        count += 1;
        total += bytes;
    }
    count
}

/// Takes the locks under which the shared records of these scopes are created. Unlike the lock on a scope's
/// [`Counters`], they exist from the start. `signal_lock` was made for signals, but serves any key.
pub(crate) fn lock<'a>(
    tx: &mut Transaction<'_>,
    scopes: impl Iterator<Item = (&'a TenantName, &'a PackName, StorageScope)>,
) {
    let addresses = scopes.map(|(tenant, pack, scope)| {
        digest_parts([tenant.as_str(), pack.as_str(), scope.to_string().as_str()].map(str::as_bytes))
    });
    signals::lock(tx, addresses);
}

fn select(RecordId { tenant, pack, scope, kind, key }: &RecordId) -> Query {
    query!(SELECT, tenant, pack, scope, kind = *kind, key = key.as_str())
}

fn select_for_update(RecordId { tenant, pack, scope, kind, key }: &RecordId) -> Query {
    query!(LOCK, tenant, pack, scope, kind = *kind, key = key.as_str())
}

/// Returns the queries for `limit` rows of each scope. They include every row of the first `limit` keys.
fn list(prefix: &RecordId, scopes: &[StorageScope], after: Option<&str>, limit: u32) -> Vec<Query> {
    let RecordId { tenant, pack, kind, key, .. } = prefix;
    let after = after.unwrap_or_default();
    let start = after.max(key);
    scopes.iter().map(|scope| query!(LIST, tenant, pack, scope, kind = *kind, start, after, limit)).collect()
}

fn tombstone_of(id: &RecordId) -> RecordId {
    RecordId { kind: RecordKind::Deleted, ..id.clone() }
}

/// The rows that exist among those that a caller has asked for. A transaction must have locked those that it changes,
/// because their sizes are needed to count the change.
pub(crate) struct LockedRecords(BTreeMap<RecordId, Stored>);

impl LockedRecords {
    /// Adds the query that locks `ids` to `reads`. Pass its results to [`Self::receive`].
    pub(crate) fn lock<'a>(reads: &mut ReadBatch, ids: impl Iterator<Item = &'a RecordId>) -> ReadHandle {
        reads.add(BTreeSet::from_iter(ids).into_iter().map(select_for_update))
    }

    pub(crate) fn receive(results: &ReadResults, handle: ReadHandle) -> Result<Self, SqlError> {
        Ok(Self(results.read_with(handle, columns!(id, summary))?.into_iter().collect()))
    }

    pub(crate) fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    async fn load(tx: &mut Transaction<'_>, ids: Vec<RecordId>) -> Result<Self, SqlError> {
        let mut reads = ReadBatch::default();
        let handle = Self::lock(&mut reads, ids.iter());
        Self::receive(&reads.fetch(&mut tx.connection).await?, handle)
    }

    fn with_prefix(rows: Vec<(RecordId, Stored)>, prefix: &str) -> Self {
        Self(rows.into_iter().filter(|(id, _)| id.key.starts_with(prefix)).collect())
    }

    /// Returns the rows that have the key of `id` in any scope, the latest first.
    fn with_key(&self, id: &RecordId) -> Vec<(&RecordId, &Stored)> {
        let first = RecordId { scope: StorageScope::Tenant, ..id.clone() };
        let mut rows = Vec::from_iter(self.0.range(first..).take_while(|(other, _)| {
            (&other.key, other.kind, &other.pack, &other.tenant) == (&id.key, id.kind, &id.pack, &id.tenant)
        }));
        rows.sort_unstable_by_key(|(id, row)| Reverse((row.rank(), *id)));
        rows
    }

    /// Returns the latest row that has the key of `id` in `scopes`.
    fn latest(&self, id: &RecordId, scopes: &[StorageScope]) -> Option<(&RecordId, &Stored)> {
        self.with_key(id).into_iter().find(|(id, _)| scopes.contains(&id.scope))
    }

    /// Returns the row that a run which sees `scopes` changes by writing `id`, which has its own scope.
    pub(crate) fn target(&self, id: RecordId, scopes: &[StorageScope]) -> RecordId {
        if id.scope != StorageScope::Tenant {
            return id;
        }
        self.latest(&id, scopes).map_or(id, |(latest, _)| latest.clone())
    }

    /// Returns the latest row of each key, in the order of the keys. All rows must be of one pack and kind.
    fn latest_of_each_key(&self) -> Vec<(&RecordId, &Stored)> {
        let mut rows = Vec::from_iter(&self.0);
        rows.sort_by_key(|(id, row)| (id.key.as_str(), Reverse((row.rank(), *id))));
        rows.dedup_by_key(|(id, _)| id.key.as_str());
        rows
    }

    /// Stores shared records, or deletes their keys from `scopes`, and numbers the changes. The tombstones of those
    /// that are stored must be locked too.
    fn change(
        &self,
        tx: &mut Transaction<'_>,
        mut counters: Counters<'_>,
        records: impl Iterator<Item = (RecordId, Option<Record>)>,
        scopes: &[StorageScope],
        now: Timestamp,
    ) {
        let mut upserts = Vec::new();
        let mut marks = Vec::new();
        let seen_round = Some(counters.last_round);
        for (id, record) in records {
            let mut rows = self.with_key(&id);
            let number = counters.last_number + 1;
            let tracking = || Tracking { change_number: Some(number), seen_round, ..Tracking::default() };
            let Some(mut record) = record else {
                for (old, _) in rows.into_iter().filter(|(old, _)| scopes.contains(&old.scope)) {
                    let expire_at = Some(now + TOMBSTONE_LIFETIME);
                    let tombstone = Record { value: Bytes::new(), version: 0, updated_at: now, expire_at };
                    self.remove(tx, old);
                    counters.advance(&old.scope, number);
                    upserts.push(self.upsert(tx, &tombstone_of(old), tombstone, tracking()));
                }
                continue;
            };
            let digest = Some(Bytes::copy_from_slice(&Sha256::digest(&record.value)));
            rows.truncate(rows.iter().take_while(|(_, row)| row.tracking.digest == digest).count());
            if rows.iter().any(|(same, _)| **same == id) {
                // No reader gets another value, so the feed gets no change.
                for (same, _) in rows {
                    counters.advance(&same.scope, 0);
                    marks.push(mark_seen(same, &record, seen_round));
                }
                continue;
            }
            // The writer's scope needs a row even if another has the value, because it may outlast that one. A reader
            // of both can skip this change, unless it replaces a tombstone that has brought the value back.
            let tombstone = tombstone_of(&id);
            let deleted_at = self.0.get(&tombstone).map_or(0, Stored::rank);
            let repeated = rows.first().map(|(_, row)| *row).filter(|row| deleted_at < row.rank());
            record.updated_at = repeated.map_or(now, |row| row.updated_at);
            self.remove(tx, &tombstone);
            counters.advance(&id.scope, number);
            let tracking = Tracking { repeats: repeated.map(Stored::rank), digest, ..tracking() };
            upserts.push(self.upsert(tx, &id, record, tracking));
        }
        counters.save(tx);
        tx.connection.buffer(upserts.into_iter().chain(marks));
    }

    /// Counts a row's new content, and returns the query that stores it.
    fn upsert(&self, tx: &mut Transaction<'_>, id: &RecordId, record: Record, tracking: Tracking) -> Query {
        if let Some(old) = self.0.get(id) {
            tx.usage.add(&id.tenant, -Usage::row(old.bytes));
        }
        let RecordId { ref tenant, ref pack, ref scope, kind, key: record_key } = id.clone();
        let Record { value: document, version, updated_at, expire_at } = record;
        // When the store adopts a jump of the clock, it shifts the stored expiries by as much. One that was computed
        // just before that must be shifted here. Records expire by the hosts' clocks, so a jump of the database's alone
        // does not count.
        let has_host_jumped = tx.latest_jump.is_some_and(|latest| latest.jump.includes_host);
        let correction = if has_host_jumped { tx.correction(updated_at) } else { 0 };
        let expire_at = expire_at.map(|at| at.shifted(correction));
        let Tracking { state_number, change_number, repeats, seen_round, digest } = tracking;
        tx.usage.add(tenant, Usage::row(document.len() as u64));
        query!(
            SET,
            tenant,
            pack,
            scope,
            kind,
            record_key,
            version,
            updated_at,
            expire_at,
            state_number,
            change_number,
            first_number = change_number,
            repeats,
            seen_round,
            digest,
            document
        )
    }

    fn remove(&self, tx: &mut Transaction<'_>, id: &RecordId) {
        if let Some(old) = self.0.get(id) {
            let RecordId { tenant, pack, scope, kind, key } = id;
            tx.usage.add(tenant, -Usage::row(old.bytes));
            tx.connection.buffer(query!(DELETE, tenant, pack, scope, kind = *kind, key = key.as_str()));
        }
    }
}

fn mark_seen(id: &RecordId, record: &Record, seen_round: Option<u64>) -> Query {
    let RecordId { ref tenant, ref pack, ref scope, kind, key: record_key } = id.clone();
    let Record { version, updated_at, .. } = *record;
    query!(MARK_SEEN, tenant, pack, scope, kind, record_key, version, seen_round, updated_at, document = Bytes::new())
}

/// Deletes the rows of a tenant, connection or pack that is going away together with its feed.
pub(crate) async fn erase(tx: &mut Transaction<'_>, ids: Vec<RecordId>) -> Result<(), SqlError> {
    let locked = LockedRecords::load(tx, ids).await?;
    // A pack can be installed again before all of its rows are gone. These deletions leave no tombstones, so the
    // readers of its feed would never learn of them, and must start again.
    let changes = locked.0.iter().filter(|(_, row)| row.tracking.change_number.is_some());
    change_feed::invalidate(tx, changes.map(|(id, _)| (&id.tenant, &id.scope, &id.pack)).collect());
    locked.0.keys().for_each(|id| locked.remove(tx, id));
    Ok(())
}

/// Whoever writes in a connection's scope has a shared lock on its entry, and has checked that. No write can therefore
/// still be under way once the entry says that the data is lost.
async fn erase_scope(
    tx: &mut Transaction<'_>,
    tenant: TenantName,
    id: ConnectionId,
    limit: u32,
) -> Result<usize, SqlError> {
    let tenant = &tenant;
    if !connections::lock_if_erasable(tx, tenant, &id).await? {
        return Ok(0);
    }
    let scope = &StorageScope::Connection(id.clone());
    let ids: Vec<RecordId> = tx.connection.query_all(query!(OF_SCOPE, tenant, scope, limit)).await?;
    let found = ids.len();
    if found == 0 {
        tx.connection.buffer(query!(DELETE_FEEDS, tenant, scope));
        return signals::expire_refused(tx, tenant, &id, limit).await;
    }
    erase(tx, ids).await?;
    Ok(found)
}

/// Deletes the keys of `ids`, which are of one pack and kind, from `scopes`.
async fn delete(
    tx: &mut Transaction<'_>,
    ids: Vec<RecordId>,
    scopes: Vec<StorageScope>,
    now: Timestamp,
) -> Result<(), SqlError> {
    let rows = Vec::from_iter(ids.iter().flat_map(|id| id.clone().in_scopes(&scopes)));
    let Some(RecordId { tenant, pack, kind: RecordKind::Shared, .. }) = ids.first() else {
        return purge(tx, rows, |_| true).await;
    };
    lock(tx, scopes.iter().map(|scope| (tenant, pack, scope.clone())));
    let mut counters = Counters::new(tenant, pack, now);
    counters.lock(tx, &scopes).await?;
    let locked = LockedRecords::load(tx, rows).await?;
    locked.change(tx, counters, ids.iter().map(|id| (id.clone(), None)), &scopes, now);
    Ok(())
}

/// Locks the states and tombstones `ids`, and deletes those that satisfy `condition`.
async fn purge(
    tx: &mut Transaction<'_>,
    ids: Vec<RecordId>,
    condition: impl Fn(&Stored) -> bool,
) -> Result<(), SqlError> {
    let tombstones = ids.iter().filter(|id| id.kind == RecordKind::Deleted);
    lock(tx, tombstones.map(|id| (&id.tenant, &id.pack, id.scope.clone())));
    let locked = LockedRecords::load(tx, ids).await?;
    let mut pruned = BTreeMap::new();
    for (id, row) in locked.0.iter().filter(|(_, row)| condition(row)) {
        locked.remove(tx, id);
        // A reader of the feed that has not got this far would miss the deletion, and must be refused.
        if let Some(number) = row.tracking.change_number {
            let highest = pruned.entry((&id.tenant, &id.scope, &id.pack)).or_insert(0);
            *highest = number.max(*highest);
        }
    }
    change_feed::record_pruning(tx, pruned);
    Ok(())
}
