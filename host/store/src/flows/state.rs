//! One state document per source. The source lane serializes the flows that use it, so it has no version.

use std::collections::{BTreeMap, BTreeSet};

use forebay_api::StateSummary;
use forebay_core::model::flow::{SourceId, SourceState};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_sql::{ReadBatch, ReadHandle, ReadResults, SqlError, columns, from_row, query};

use super::FlowQuery;
use crate::transaction::Transaction;
use crate::{PURGE_PAGE_MAX, Page, PageRequest, Store, StoreError};

pub(super) const SELECT: &str = "
    SELECT tenant, pack, source_key, document, updated_at, expire_at
    FROM {batch} {join} source_state ON tenant = :tenant AND pack = :pack AND source_key = :key";

const SET: &str = "
    INSERT INTO source_state (tenant, pack, source_key, updated_at, expire_at, document) VALUES {batch}
    ON CONFLICT (tenant, pack, source_key) DO UPDATE
    SET updated_at = excluded.updated_at, expire_at = excluded.expire_at, document = excluded.document";

const LIST: &str = "
    SELECT source_key, length(document) AS bytes, updated_at, expire_at FROM source_state
    WHERE tenant = :tenant AND pack = :pack AND source_key > :after ORDER BY source_key LIMIT :limit";

const EXPIRED: &str = "
    SELECT tenant, pack, source_key FROM source_state WHERE expire_at <= :now ORDER BY expire_at LIMIT :limit";

const DELETE: &str = "DELETE FROM source_state WHERE tenant = :tenant AND pack = :pack AND source_key = :key";

const LOCK: &str = "
    SELECT tenant, pack, source_key, length(document) AS bytes, updated_at, expire_at
    FROM {batch} {join} source_state {index:PRIMARY} ON tenant = :tenant AND pack = :pack AND source_key = :key
    FOR UPDATE OF source_state";

from_row!(|row| SourceId { tenant, pack, key: row.get("source_key")? });
from_row!(|row| SourceState { value: row.get("document")?, updated_at, expire_at });
from_row!(|row| StateSummary { key: row.get("source_key")?, bytes, updated_at, expire_at });

impl Store {
    /// Returns the state of a source, unless it has expired at `now`.
    pub async fn state(&self, source: SourceId, now: Timestamp) -> Result<Option<SourceState>, StoreError> {
        let query = FlowQuery { sources: vec![source], ..FlowQuery::default() };
        Ok(self.load_flows(query, now).await?.states.into_values().next())
    }

    /// Lists a pack's state in one tenant, ordered by source key. Expired documents make a page shorter.
    pub async fn list_states(
        &self,
        tenant: &TenantName,
        pack: &PackName,
        page: PageRequest<String>,
        now: Timestamp,
    ) -> Result<Page<StateSummary, String>, StoreError> {
        let list = query!(LIST, tenant, pack, after = page.after.unwrap_or_default(), limit = page.limit);
        let mut items: Vec<StateSummary> = self.query_all(list).await?;
        let next = items.last().filter(|_| items.len() == page.limit as usize).map(|last| last.key.clone());
        items.retain(|state| state.expire_at.is_none_or(|expire_at| now < expire_at));
        Ok(Page { items, next })
    }

    /// Deletes the state of a source. A flow that has already read it may still write it again.
    pub async fn delete_state(&self, source: SourceId) -> Result<(), StoreError> {
        self.write_rows("delete_state", 1, move |tx| Box::pin(delete(tx, vec![source], |_| true))).await
    }

    /// Deletes up to [`PURGE_PAGE_MAX`] expired documents and returns how many it found.
    pub async fn purge_states(&self, now: Timestamp) -> Result<usize, StoreError> {
        let now = self.retention_time(now).await?;
        let expired: Vec<SourceId> = self.query_all(query!(EXPIRED, now, limit = PURGE_PAGE_MAX)).await?;
        let found = expired.len();
        if found > 0 {
            let is_expired = move |state: &StateSummary| state.expire_at.is_some_and(|expire_at| expire_at <= now);
            self.write_rows("purge_states", found, move |tx| Box::pin(delete(tx, expired, is_expired))).await?;
        }
        Ok(found)
    }
}

/// The documents that exist among those that a transaction may change. Their sizes are needed to count the change.
pub(crate) struct LockedStates(BTreeMap<SourceId, StateSummary>);

impl LockedStates {
    /// Adds the query that locks `sources` to `reads`. Pass its results to [`Self::receive`].
    pub(crate) fn lock<'a>(reads: &mut ReadBatch, sources: impl Iterator<Item = &'a SourceId>) -> ReadHandle {
        let lock = |SourceId { tenant, pack, key }: &SourceId| query!(LOCK, tenant, pack, key = key.as_str());
        reads.add(BTreeSet::from_iter(sources).into_iter().map(lock))
    }

    pub(crate) fn receive(results: &ReadResults, handle: ReadHandle) -> Result<Self, SqlError> {
        Ok(Self(results.read_with(handle, columns!(source, summary))?.into_iter().collect()))
    }

    /// Stores or deletes the state of each source.
    pub(super) fn write(&self, tx: &mut Transaction<'_>, states: BTreeMap<SourceId, Option<SourceState>>) {
        let mut upserts = Vec::new();
        for (source, state) in states {
            if let Some(old) = self.0.get(&source) {
                tx.usage.add(&source.tenant, -Usage::row(old.bytes));
            }
            let SourceId { ref tenant, ref pack, key } = source;
            match state {
                Some(SourceState { value, updated_at, expire_at }) => {
                    tx.usage.add(tenant, Usage::row(value.len() as u64));
                    upserts.push(query!(SET, tenant, pack, source_key = key, updated_at, expire_at, document = value));
                }
                None => tx.connection.buffer(query!(DELETE, tenant, pack, key)),
            }
        }
        tx.connection.buffer(upserts);
    }
}

/// Locks the states of `sources`, and deletes those that satisfy `condition`.
pub(crate) async fn delete(
    tx: &mut Transaction<'_>,
    sources: Vec<SourceId>,
    condition: impl Fn(&StateSummary) -> bool,
) -> Result<(), SqlError> {
    let mut reads = ReadBatch::default();
    let handle = LockedStates::lock(&mut reads, sources.iter());
    let locked = LockedStates::receive(&reads.fetch(&mut tx.connection).await?, handle)?;
    let matching = locked.0.iter().filter(|(_, state)| condition(state));
    locked.write(tx, matching.map(|(source, _)| (source.clone(), None)).collect());
    Ok(())
}
