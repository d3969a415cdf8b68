//! One state document per source. The source lane serializes the flows that use it, so it has no lock or version.

use std::collections::BTreeMap;

use forebay_api::StateSummary;
use forebay_core::model::flow::{SourceId, SourceState};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::time::Timestamp;

use super::FlowQuery;
use crate::engine::{Query, from_row, query};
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

const DELETE_IF_EXPIRED: &str = "
    DELETE FROM source_state WHERE tenant = :tenant AND pack = :pack AND source_key = :key AND expire_at <= :now";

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
        self.write_queries("delete_state", vec![delete(source)]).await
    }

    /// Deletes up to [`PURGE_PAGE_MAX`] expired documents and returns how many it found.
    pub async fn purge_states(&self, now: Timestamp) -> Result<usize, StoreError> {
        let now = self.retention_time(now).await?;
        let mut expired: Vec<SourceId> = self.query_all(query!(EXPIRED, now, limit = PURGE_PAGE_MAX)).await?;
        expired.sort_unstable();
        let delete = |SourceId { tenant, pack, key }: &SourceId| {
            query!(DELETE_IF_EXPIRED, tenant, pack, key = key.as_str(), now)
        };
        self.write_queries("purge_states", expired.iter().map(delete).collect()).await?;
        Ok(expired.len())
    }
}

/// Stores or deletes the state of each source.
pub(crate) fn write(tx: &mut Transaction<'_>, states: BTreeMap<SourceId, Option<SourceState>>) {
    let mut upserts = Vec::new();
    for (source, state) in states {
        match state {
            Some(SourceState { value, updated_at, expire_at }) => {
                let SourceId { ref tenant, ref pack, key } = source;
                upserts.push(query!(SET, tenant, pack, source_key = key, updated_at, expire_at, document = value));
            }
            None => tx.connection.buffer(delete(source)),
        }
    }
    tx.connection.buffer(upserts);
}

fn delete(SourceId { tenant, pack, key }: SourceId) -> Query {
    query!(DELETE, tenant = &tenant, pack = &pack, key)
}
