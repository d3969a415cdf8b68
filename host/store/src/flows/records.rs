//! The records of packs (REC-1), which include the state of sources.
//!
//! A step's call runs in the transaction that stores the step, under a lock for its tenant and pack. That also covers
//! records which do not exist yet. A state needs no such lock, because the source's lane serializes the flows that use it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use forebay_api::RecordSummary;
use forebay_core::model::ids::MessageId;
use forebay_core::model::journal::StepOutcome;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::record::{Record, RecordCall, RecordId, RecordKind, decide_writes, read_response};
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Query, ReadBatch, ReadHandle, ReadResults, SqlError, columns, corrupt, from_row, query};

use crate::handles::Records;
use crate::transaction::Transaction;
use crate::{Page, PageRequest, StoreError};

const SELECT: &str = "
    SELECT tenant, pack, kind, record_key, version, document, updated_at, expire_at
    FROM {batch} {join} pack_record ON tenant = :tenant AND pack = :pack AND kind = :kind AND record_key = :key";

const SET: &str = "
    INSERT INTO pack_record (tenant, pack, kind, record_key, version, updated_at, expire_at, document) VALUES {batch}
    ON CONFLICT (tenant, pack, kind, record_key) DO UPDATE
    SET version = excluded.version, updated_at = excluded.updated_at, expire_at = excluded.expire_at,
        document = excluded.document";

/// The caller stops at the first key that lacks the prefix.
const LIST: &str = "
    SELECT record_key, version, length(document) AS bytes, updated_at, expire_at FROM pack_record
    WHERE tenant = :tenant AND pack = :pack AND kind = :kind AND record_key >= :start AND record_key <> :after
    ORDER BY record_key LIMIT :limit";

const EXPIRED: &str = "
    SELECT tenant, pack, kind, record_key FROM pack_record WHERE expire_at <= :now ORDER BY expire_at LIMIT :limit";

const DELETE: &str =
    "DELETE FROM pack_record WHERE tenant = :tenant AND pack = :pack AND kind = :kind AND record_key = :key";

const LOCK: &str = "
    SELECT tenant, pack, kind, record_key, version, length(document) AS bytes, updated_at, expire_at
    FROM {batch} {join} pack_record {index:PRIMARY}
        ON tenant = :tenant AND pack = :pack AND kind = :kind AND record_key = :key
    FOR UPDATE OF pack_record";

from_row!(|row| RecordId { tenant, pack, kind, key: row.get("record_key")? });
from_row!(|row| Record { value: row.get("document")?, version, updated_at, expire_at });
from_row!(|row| RecordSummary { key: row.get("record_key")?, version, bytes, updated_at, expire_at });

impl Records<'_> {
    /// Returns a record, unless it has expired at `now`.
    pub async fn get(self, id: &RecordId, now: Timestamp) -> Result<Option<Record>, StoreError> {
        let record: Option<Record> = self.store.query_optional(select(id)).await?;
        Ok(record.filter(|record| record.expire_at.is_none_or(|expire_at| now < expire_at)))
    }

    /// Lists the records whose keys start with that of `prefix`, ordered by key. Expired ones make a page shorter.
    pub async fn list(
        self,
        prefix: &RecordId,
        page: PageRequest<String>,
        now: Timestamp,
    ) -> Result<Page<RecordSummary, String>, StoreError> {
        let mut items: Vec<RecordSummary> =
            self.store.query_all(list(prefix, page.after.as_deref(), page.limit)).await?;
        items.retain(|record| record.key.starts_with(&prefix.key));
        let next = items.last().filter(|_| items.len() == page.limit as usize).map(|last| last.key.clone());
        items.retain(|record| record.expire_at.is_none_or(|expire_at| now < expire_at));
        Ok(Page { items, next })
    }

    /// Deletes a record. A flow that has already read it may still write it again.
    pub async fn delete(self, id: RecordId) -> Result<(), StoreError> {
        self.store.write_rows("delete_record", 1, move |tx| Box::pin(delete(tx, vec![id], |_| true))).await
    }

    /// Deletes up to `limit` expired states and returns how many it found.
    pub async fn purge_states(self, limit: u32, now: Timestamp) -> Result<usize, StoreError> {
        let now = self.store.retention_time(now).await?;
        let expired: Vec<RecordId> = self.store.query_all(query!(EXPIRED, now, limit)).await?;
        let found = expired.len();
        if found > 0 {
            let is_expired = move |state: &RecordSummary| state.expire_at.is_some_and(|expire_at| expire_at <= now);
            self.store.write_rows("purge_states", found, move |tx| Box::pin(delete(tx, expired, is_expired))).await?;
        }
        Ok(found)
    }
}

pub(super) fn select(RecordId { tenant, pack, kind, key }: &RecordId) -> Query {
    query!(SELECT, tenant, pack, kind = *kind, key = key.as_str())
}

fn list(RecordId { tenant, pack, kind, key: prefix }: &RecordId, after: Option<&str>, limit: u32) -> Query {
    let after = after.unwrap_or_default();
    query!(LIST, tenant, pack, kind = *kind, start = after.max(prefix), after, limit)
}

/// The records that exist among those that a transaction may change. Their sizes are needed to count the change.
pub(crate) struct LockedRecords(BTreeMap<RecordId, RecordSummary>);

impl LockedRecords {
    /// Adds the query that locks `ids` to `reads`. Pass its results to [`Self::receive`].
    pub(crate) fn lock<'a>(reads: &mut ReadBatch, ids: impl Iterator<Item = &'a RecordId>) -> ReadHandle {
        let lock = |RecordId { tenant, pack, kind, key }: &RecordId| {
            query!(LOCK, tenant, pack, kind = *kind, key = key.as_str())
        };
        reads.add(BTreeSet::from_iter(ids).into_iter().map(lock))
    }

    pub(crate) fn receive(results: &ReadResults, handle: ReadHandle) -> Result<Self, SqlError> {
        Ok(Self(results.read_with(handle, columns!(id, summary))?.into_iter().collect()))
    }

    async fn load(tx: &mut Transaction<'_>, ids: Vec<RecordId>) -> Result<Self, SqlError> {
        let mut reads = ReadBatch::default();
        let handle = Self::lock(&mut reads, ids.iter());
        Self::receive(&reads.fetch(&mut tx.connection).await?, handle)
    }

    /// Stores or deletes each record.
    pub(super) fn write(&self, tx: &mut Transaction<'_>, records: BTreeMap<RecordId, Option<Record>>) {
        let mut upserts = Vec::new();
        for (id, record) in records {
            if let Some(old) = self.0.get(&id) {
                tx.usage.add(&id.tenant, -Usage::row(old.bytes));
            }
            let RecordId { ref tenant, ref pack, kind, key } = id;
            let Some(Record { value: document, version, updated_at, expire_at }) = record else {
                tx.connection.buffer(query!(DELETE, tenant, pack, kind, key));
                continue;
            };
            tx.usage.add(tenant, Usage::row(document.len() as u64));
            upserts.push(query!(SET, tenant, pack, kind, record_key = key, version, updated_at, expire_at, document));
        }
        tx.connection.buffer(upserts);
    }
}

/// Locks the records `ids`, and deletes those that satisfy `condition`.
pub(crate) async fn delete(
    tx: &mut Transaction<'_>,
    ids: Vec<RecordId>,
    condition: impl Fn(&RecordSummary) -> bool,
) -> Result<(), SqlError> {
    let locked = LockedRecords::load(tx, ids).await?;
    let matching = locked.0.iter().filter(|(_, record)| condition(record));
    locked.write(tx, matching.map(|(id, _)| (id.clone(), None)).collect());
    Ok(())
}

/// What a step asks of the records of its tenant and pack.
pub(crate) struct StepOnRecords<'a> {
    pub(crate) tenant: &'a TenantName,
    pub(crate) pack: &'a PackName,
    pub(crate) message: MessageId,
    /// A [`RecordCall`], as JSON.
    pub(crate) call: Bytes,
    pub(crate) bytes_max: u64,
}

impl StepOnRecords<'_> {
    /// Carries out the call, and returns the step's outcome.
    pub(crate) async fn carry_out(&self, tx: &mut Transaction<'_>, now: Timestamp) -> Result<StepOutcome, SqlError> {
        let call = serde_json::from_slice(&self.call).map_err(|error| corrupt("call on records", error))?;
        let found: Vec<RecordSummary> = match &call {
            RecordCall::Get(keys) => {
                let ids = keys.iter().map(|key| self.id(key)).collect();
                LockedRecords::load(tx, ids).await?.0.into_values().collect()
            }
            RecordCall::List { prefix, after, limit } => {
                let page = list(&self.id(prefix), after.as_deref(), limit + 1);
                let page: Vec<RecordSummary> = tx.connection.query_all(page).await?;
                page.into_iter().take_while(|record| record.key.starts_with(prefix)).collect()
            }
            RecordCall::Write(writes) => {
                let locked = LockedRecords::load(tx, writes.iter().map(|write| self.id(&write.key)).collect()).await?;
                let version_of = |key: &str| Some(locked.0.get(&self.id(key))?.version);
                let (response, changes) = decide_writes(writes.clone(), version_of, self.message, now);
                locked.write(tx, changes.into_iter().map(|(key, record)| (self.id(&key), record)).collect());
                return Ok(Ok(response));
            }
        };
        let found = Vec::from_iter(found.into_iter().map(|record| (record.key, record.bytes)));
        let count = match call.count_returned(&found, self.bytes_max) {
            Ok(count) => count,
            Err(error) => return Ok(Err(error)),
        };
        let selects = Vec::from_iter(found[..count].iter().map(|(key, _)| select(&self.id(key))));
        let mut records: Vec<(String, Record)> =
            tx.connection.query(selects).await?.all(columns!(record_key, record))?;
        records.sort_unstable_by(|(left, _), (right, _)| left.cmp(right));
        let next = (count < found.len()).then(|| found[count - 1].0.as_str());
        Ok(Ok(read_response(&records, next)))
    }

    fn id(&self, key: &str) -> RecordId {
        RecordId { tenant: self.tenant.clone(), pack: self.pack.clone(), kind: RecordKind::Shared, key: key.to_owned() }
    }
}
