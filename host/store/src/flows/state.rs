//! One state document per source. The source lane serializes the flows that use it, so it has no lock or version.

use std::collections::BTreeMap;

use forebay_core::model::flow::{SourceId, SourceState};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::time::Timestamp;

use super::FlowQuery;
use crate::engine::connection::database_now;
use crate::engine::dialect::Conflict;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};
use crate::transaction::Transaction;
use crate::{PURGE_PAGE_MAX, Page, PageRequest, Store, StoreError};

/// A state document in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateSummary {
    /// The source key.
    pub key: String,
    /// Size of the document in bytes.
    pub bytes: u64,
    /// Time of the last write.
    pub updated_at: Timestamp,
    /// Expiry time, if any.
    pub expire_at: Option<Timestamp>,
}

pub(super) static SELECT: Statement = Statement::select(
    "(tenant, pack, source_key)",
    "SELECT saved.tenant, saved.pack, saved.source_key, saved.document, saved.updated_at, saved.expire_at \
     FROM requested {join} source_state AS saved ON saved.tenant = requested.tenant \
     AND saved.pack = requested.pack AND saved.source_key = requested.source_key",
);

static SET: Statement = Statement::insert(
    "source_state (tenant, pack, source_key, updated_at, expire_at, document)",
    Conflict::Set("tenant, pack, source_key", "updated_at, expire_at, document"),
);

const LIST: &str = "SELECT source_key, length(document), updated_at, expire_at FROM source_state \
    WHERE tenant = ? AND pack = ? AND source_key > ? ORDER BY source_key {limit}";
const EXPIRED: &str =
    "SELECT tenant, pack, source_key FROM source_state WHERE expire_at <= ? ORDER BY expire_at {limit}";
const DELETE: &str = "DELETE FROM source_state WHERE tenant = ? AND pack = ? AND source_key = ?";
const DELETE_IF_EXPIRED: &str =
    "DELETE FROM source_state WHERE tenant = ? AND pack = ? AND source_key = ? AND expire_at <= ?";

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
        let values = values![tenant, pack, page.after.unwrap_or_default(), page.limit];
        let mut items: Vec<StateSummary> = self.reader().await?.connection().read_all(LIST, values).await?;
        let next = items.last().filter(|_| items.len() == page.limit as usize).map(|last| last.key.clone());
        items.retain(|state| state.expire_at.is_none_or(|expire_at| now < expire_at));
        Ok(Page { items, next })
    }

    /// Deletes the state of a source. A flow that has already read it may still write it again.
    pub async fn delete_state(&self, source: SourceId) -> Result<(), StoreError> {
        self.write("delete_state", move |tx| Box::pin(write(tx, BTreeMap::from([(source, None)])))).await
    }

    /// Deletes up to [`PURGE_PAGE_MAX`] expired documents and returns how many it found.
    pub async fn purge_states(&self, now: Timestamp) -> Result<usize, StoreError> {
        let (expired, now): (Vec<SourceId>, _) = {
            let mut reader = self.reader().await?;
            let mut connection = reader.connection();
            let now = database_now(&mut connection, self.lease_clock).await?.map_or(now, |database| database.min(now));
            (connection.read_all(EXPIRED, values![now, PURGE_PAGE_MAX]).await?, now)
        };
        let count = expired.len();
        if count > 0 {
            self.write("purge_states", move |tx| Box::pin(delete_expired(tx, expired, now))).await?;
        }
        Ok(count)
    }
}

async fn delete_expired(
    tx: &mut Transaction<'_>,
    mut sources: Vec<SourceId>,
    now: Timestamp,
) -> Result<(), sqlx::Error> {
    sources.sort_unstable();
    for SourceId { tenant, pack, key } in sources {
        tx.connection.write(DELETE_IF_EXPIRED, values![&tenant, &pack, key, now]).await?;
    }
    Ok(())
}

/// Stores or deletes the state of each source.
pub(crate) async fn write(
    tx: &mut Transaction<'_>,
    states: BTreeMap<SourceId, Option<SourceState>>,
) -> Result<(), sqlx::Error> {
    let mut rows = Vec::new();
    for (source, state) in states {
        match state {
            Some(state) => rows.push((source, state)),
            None => tx.connection.write(DELETE, values![&source.tenant, &source.pack, source.key]).await?,
        }
    }
    SET.write(&mut tx.connection, rows, |values, (source, state)| {
        bind_source(values, source);
        values.push(state.updated_at).push(state.expire_at).push(state.value);
    })
    .await
}

pub(super) fn bind_source(values: &mut Values, source: SourceId) {
    values.push(&source.tenant).push(&source.pack).push(source.key);
}

impl FromColumns for SourceId {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        columns.next().map(|(tenant, pack, key)| Self { tenant, pack, key })
    }
}

impl FromColumns for SourceState {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        columns.next().map(|(value, updated_at, expire_at)| Self { value, updated_at, expire_at })
    }
}

impl FromColumns for StateSummary {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        columns.next().map(|(key, bytes, updated_at, expire_at)| Self { key, bytes, updated_at, expire_at })
    }
}
