//! Tombstones of erased Events. A tombstone has keyed hashes of exactly what deduplication compares, and none of the
//! Event's data. Erasure writes it, and `keys` looks it up for arriving webhooks.
//!
//! If a provider sends the event again, it must neither run twice nor bring the data back. A tombstone lasts for the
//! retention period of Events. The period counts from the erasure, because a pending message or a failed run may have
//! kept the Event beyond its own.
//!
//! Deduplication compares an event's dedup key, the digest of its payload, and its source key. The hashes are keyed
//! with a secret, so that the database alone cannot confirm a guess of these.

use std::time::Duration;

use forebay_core::model::erasure_key::ErasureKey;
use forebay_core::model::ids::{EventId, ReceiptId, WorkItemId};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, Query, SqlError, columns, query, row_struct};

use super::event_key::EventKey;
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::handles::Retention;

pub(super) const BY_KEY: &str = "
    SELECT key_hash, payload_hash, source_hash, id, receipt_id, pack, generation
    FROM {batch} {join} erased_event {index:PRIMARY} ON key_hash = :key_hash";

pub(super) const OF_TENANT: &str =
    "SELECT tenant, key_hash FROM erased_event WHERE tenant = :tenant LIMIT :limit {union_all}";

const INSERT: &str = "
    INSERT INTO erased_event (key_hash, payload_hash, source_hash, id, receipt_id, tenant, pack, generation, parent_id,
        erased_at)
    VALUES {batch} ON CONFLICT (key_hash) DO NOTHING";

/// The tombstone of a child run stays for as long as its parent does. If an operator replayed that parent, it would
/// otherwise start the child again.
const EXPIRED: &str = "
    SELECT key_hash FROM erased_event WHERE erased_at < :before
        AND (SELECT ordinal FROM work_item WHERE work_item.id = erased_event.parent_id) IS NULL
    ORDER BY erased_at LIMIT :limit";

const DELETE: &str = "DELETE FROM erased_event WHERE key_hash IN {batch}";

row_struct! {
    /// A row of `erased_event`.
    pub(super) struct Tombstone {
        pub(super) key_hash: [u8; 32],
        payload_hash: [u8; 32],
        source_hash: [u8; 32],
        pub(super) id: EventId,
        pub(super) receipt_id: ReceiptId,
        pub(super) pack: PackName,
        pub(super) generation: GenerationNumber,
    }
}

row_struct! {
    /// The columns of an Event from which its [`Tombstone`] derives.
    pub(crate) struct EventIdentity {
        key: EventKey,
        payload_digest: [u8; 32],
        source_key: Option<String>,
        pub(crate) id: EventId,
        receipt_id: ReceiptId,
        pub(crate) tenant: TenantName,
        pub(crate) pack: PackName,
        generation: GenerationNumber,
        parent_id: Option<WorkItemId>,
    }
}

/// Compares arriving events with an erased one.
pub(super) struct Hashes {
    secret: ErasureKey,
    key: [u8; 32],
    payload: [u8; 32],
    source: [u8; 32],
}

impl Tombstone {
    pub(super) fn hashes(&self, secret: ErasureKey) -> Hashes {
        Hashes { secret, key: self.key_hash, payload: self.payload_hash, source: self.source_hash }
    }
}

impl Hashes {
    pub(super) fn has_payload(&self, digest: &[u8; 32]) -> bool {
        hash(&self.secret, &self.key, Some(digest)) == self.payload
    }

    pub(super) fn has_source(&self, source_key: Option<&str>) -> bool {
        hash(&self.secret, &self.key, source_key.map(str::as_bytes)) == self.source
    }
}

/// Hashes a payload digest or a source key. The hash of the dedup key is part of the input, so that the result does not
/// reveal which rows have the same source.
fn hash(secret: &ErasureKey, key_hash: &[u8; 32], value: Option<&[u8]>) -> [u8; 32] {
    secret.hash([key_hash.as_slice()].into_iter().chain(value))
}

impl EventIdentity {
    /// Returns the insert of the Event's tombstone, whose retention period begins at `erased_at`.
    pub(crate) fn bury(&self, secret: &ErasureKey, erased_at: Timestamp) -> Query {
        let Self { id, receipt_id, ref tenant, ref pack, generation, parent_id, .. } = *self;
        let key_hash = self.key.hash(secret);
        let payload_hash = hash(secret, &key_hash, Some(&self.payload_digest));
        let source_hash = hash(secret, &key_hash, self.source_key.as_deref().map(str::as_bytes));
        query!(
            INSERT,
            key_hash,
            payload_hash,
            source_hash,
            id,
            receipt_id,
            tenant,
            pack,
            generation,
            parent_id,
            erased_at
        )
    }
}

impl Retention<'_> {
    /// Deletes the hashes of up to `limit` Events that were erased more than `period` ago, and returns their number.
    /// First erases the copies of erased data that other runs have needed until they ended.
    ///
    /// # Errors
    ///
    /// Fails if the database does.
    pub async fn purge_erased(self, period: Duration, limit: u32, now: Timestamp) -> Result<usize, StoreError> {
        self.erase_deferred_copies().await?;
        let before = self.store.retention_time(now).await? - period;
        let hashes: Vec<[u8; 32]> = self.store.query_all(query!(EXPIRED, before, limit)).await?;
        self.store
            .write_queries("purge_erased", hashes.iter().map(|&key_hash| query!(DELETE, key_hash)).collect())
            .await?;
        Ok(hashes.len())
    }

    /// Returns `true` if the Event has been erased, and its tombstone still makes later events with its dedup key
    /// duplicates.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub async fn is_erased(self, id: EventId) -> Result<bool, StoreError> {
        Ok(contains(&mut self.store.read_connection().await?.connection(), id).await?)
    }
}

/// Returns `true` if the Event has a tombstone.
pub(crate) async fn contains(connection: &mut Connection<'_>, id: EventId) -> Result<bool, SqlError> {
    connection.query_one(query!("SELECT EXISTS (SELECT 1 FROM erased_event WHERE id = :id)", id)).await
}

/// Deletes up to `limit` rows of each tenant, and returns the tenant of each.
pub(crate) async fn forget_tenants(
    tx: &mut Transaction<'_>,
    tenants: Vec<TenantName>,
    limit: usize,
) -> Result<Vec<TenantName>, SqlError> {
    let rows = tx.connection.query(tenants.iter().map(|tenant| query!(OF_TENANT, tenant, limit))).await?;
    let rows: Vec<(TenantName, [u8; 32])> = rows.all(columns!(tenant, key_hash))?;
    tx.connection.buffer(rows.iter().map(|&(_, key_hash)| query!(DELETE, key_hash)));
    Ok(rows.into_iter().map(|(tenant, _)| tenant).collect())
}

#[cfg(test)]
mod tests {
    use forebay_core::testing::assert_distinct;

    use super::*;

    #[test]
    fn hash_depends_on_the_secret_the_key_and_the_value() {
        let cases = [(0, 0, Some("a")), (1, 0, Some("a")), (0, 1, Some("a")), (0, 0, Some("")), (0, 0, None)];
        assert_distinct(
            &cases.map(|(secret, key, value)| {
                hash(&ErasureKey::derive([secret; 32]), &[key; 32], value.map(str::as_bytes))
            }),
        );
    }
}
