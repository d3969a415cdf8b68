//! Records the webhooks whose deduplication key already belongs to an Event. `materialize` calls this in the
//! transaction that stores a group of webhooks.
//!
//! An exact duplicate is only counted. A *variant* has the same key but another body or event type, and its content is
//! stored once, under a digest of that content, so that operators can inspect it.
//!
//! Events are immutable, so their duplicates are counted in a separate table. A webhook with a new key never
//! touches it.
//!
//! Rows refer to an Event by its ordinal. A large body is stored in several rows, called *parts*. Part 0 always exists,
//! and has the count.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use forebay_api::{Body, EventVariant};
use forebay_core::model::event::reused_key_stem;
use forebay_core::model::ids::EventId;
use forebay_core::model::names::TenantName;
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, SqlError, columns, from_row, query};
use sha2::{Digest, Sha256};

use super::enqueue::{NewEvent, Webhook};
use crate::body::{EncodedBody, Part};
use crate::commit::transaction::Transaction;

/// Fingerprint of exact duplicates.
pub(crate) const EXACT: [u8; 32] = [0; 32];

/// The ordinal of an Event, and the fingerprint of some of its duplicates.
type DuplicateKey = (i64, [u8; 32]);

/// Maximum number of variants that [`variants`] returns.
const VARIANTS_MAX: u32 = 16;

const LOCK_EVENTS: &str =
    "SELECT ordinal FROM {batch} {join} event {index:PRIMARY} ON ordinal = :ordinal FOR SHARE OF event";

const UPSERT: &str = "
    INSERT INTO event_duplicate (ordinal, fingerprint, part, count, received_at, event_type, body_bytes, codec, bytes)
    VALUES {batch} ON CONFLICT (ordinal, fingerprint, part) DO UPDATE SET count = event_duplicate.count + excluded.count";

const COUNTS: &str = "
    SELECT ordinal, fingerprint, count
    FROM {batch} {join} event_duplicate ON ordinal = :ordinal AND fingerprint = :fingerprint AND part = 0";

/// A variant that differs only in its event type stores no body, and shows the Event's instead. Only the first part of
/// either is read. That of an Event has the ID `ordinal * {body_parts}`.
const VARIANTS: &str = "
    SELECT variant.received_at, variant.count, variant.event_type, variant.body_bytes,
        coalesce(variant.codec, event_body.codec) AS codec, coalesce(variant.bytes, event_body.bytes) AS bytes
    FROM event
    {join} event_body ON event_body.id = event.ordinal * {body_parts}
    {join} event_duplicate AS variant ON variant.ordinal = event.ordinal
    WHERE event.id = :id AND variant.fingerprint <> :exact AND variant.part = 0
    ORDER BY variant.fingerprint LIMIT :limit";

/// How a duplicate differs from its Event.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Difference {
    None,
    Type,
    Body,
}

/// The duplicates in one transaction.
#[derive(Default)]
pub(super) struct Duplicates(BTreeMap<DuplicateKey, Duplicate>);

struct Duplicate {
    tenant: TenantName,
    count: u64,
    received_at: Timestamp,
    event_type: Option<String>,
    body_bytes: u64,
    body: Option<EncodedBody>,
}

/// A variant that this transaction has written. It adds to the usage that its tenant's storage quota limits, but only
/// if its row is new.
struct WrittenVariant {
    key: DuplicateKey,
    tenant: TenantName,
    count: u64,
    body_bytes: u64,
}

impl Duplicates {
    /// Records `event` as a duplicate of the Event `ordinal`.
    pub(super) fn add(
        &mut self,
        ordinal: i64,
        webhook: &Webhook,
        event: &NewEvent,
        body: &EncodedBody,
        difference: Difference,
    ) {
        let key = match difference {
            Difference::None => (ordinal, EXACT),
            Difference::Type | Difference::Body => variant_key(ordinal, event),
        };
        let tenant = webhook.tenant.clone();
        let received_at = webhook.received_at;
        let body = (difference == Difference::Body).then(|| body.clone());
        let body_bytes = event.body.len() as u64;
        let first = Duplicate { tenant, count: 0, received_at, event_type: event.event_type.clone(), body_bytes, body };
        self.0.entry(key).or_insert(first).count += 1;
    }

    /// Writes the duplicates. Their Events must already be inserted.
    pub(super) async fn store(mut self, tx: &mut Transaction<'_>) -> Result<(), SqlError> {
        let connection = &mut tx.connection;
        if connection.engine().is_server() {
            // Retention may have deleted an Event since this transaction looked up its key. Nothing would ever delete
            // its duplicates.
            let lock = self.0.keys().map(|&(ordinal, _)| query!(LOCK_EVENTS, ordinal));
            let mut live: Vec<i64> = connection.query_all(lock).await?;
            live.sort_unstable();
            self.0.retain(|(ordinal, _), _| live.binary_search(ordinal).is_ok());
        }
        let mut rows = Vec::new();
        let mut variants = Vec::new();
        for ((ordinal, fingerprint), Duplicate { tenant, count, received_at, event_type, body_bytes, body }) in self.0 {
            if fingerprint != EXACT {
                variants.push(WrittenVariant { key: (ordinal, fingerprint), tenant, count, body_bytes });
            }
            let row = |part: i64, codec: Option<i64>, bytes: Option<Bytes>| {
                let count = if part == 0 { count } else { 0 };
                let event_type = event_type.as_deref();
                query!(UPSERT, ordinal, fingerprint, part, count, received_at, event_type, body_bytes, codec, bytes)
            };
            match body {
                Some(body) => {
                    rows.extend(body.into_parts().map(|(n, part)| row(n, Some(part.codec), Some(part.bytes))))
                }
                None => rows.push(row(0, None, None)),
            }
        }
        connection.buffer(rows);
        // Another transaction may be storing the same variant, so only the result tells which of them created it. If
        // the stored count is just what this one has added, the row is new.
        let totals = counts(connection, variants.iter().map(|variant| variant.key).collect()).await?;
        for WrittenVariant { key, tenant, count, body_bytes } in variants {
            if totals.get(&key) == Some(&count) {
                tx.usage.add(&tenant, Usage::row(body_bytes));
            }
        }
        Ok(())
    }
}

/// Returns the key of `event` as a variant of the Event `ordinal`.
pub(super) fn variant_key(ordinal: i64, event: &NewEvent) -> DuplicateKey {
    (ordinal, fingerprint(event, event.event_type.as_deref()))
}

/// Returns how often each of those duplicates that exist was received.
pub(super) async fn counts(
    connection: &mut Connection<'_>,
    keys: Vec<DuplicateKey>,
) -> Result<HashMap<DuplicateKey, u64>, SqlError> {
    let rows = connection.query(keys.into_iter().map(|(ordinal, fingerprint)| query!(COUNTS, ordinal, fingerprint)));
    let rows: Vec<(i64, [u8; 32], u64)> = rows.await?.all(columns!(ordinal, fingerprint, count))?;
    Ok(rows.into_iter().map(|(ordinal, fingerprint, count)| ((ordinal, fingerprint), count)).collect())
}

/// Returns the key for an event whose own key belongs to a different Event, and which is stored as a new Event instead
/// of a variant. That happens if it has another pack or source, or if its route treats other content as a new event
/// (see `ReusedKey`). The key covers the source as well as the body, since either may be the difference. It is
/// deterministic, so that retries of the event are still deduplicated.
pub(super) fn derived_key(event: &NewEvent) -> String {
    let key = &event.dedup_key;
    let digest =
        Sha256::new().chain_update(fingerprint(event, event.source_key.as_deref())).chain_update(key).finalize();
    // The stem is the original key, shortened if the suffix would not fit otherwise.
    format!("{}#{:032x}", reused_key_stem(key), u128::from_be_bytes(std::array::from_fn(|index| digest[index])))
}

fn fingerprint(event: &NewEvent, label: Option<&str>) -> [u8; 32] {
    Sha256::new().chain_update(event.payload_digest).chain_update(label.unwrap_or_default()).finalize().into()
}

/// Returns up to [`VARIANTS_MAX`] of an Event's variants, sorted by arrival. If there are more, they are selected by
/// fingerprint, and so need not be the oldest.
pub(crate) async fn variants(connection: &mut Connection<'_>, id: EventId) -> Result<Vec<EventVariant>, SqlError> {
    let mut variants: Vec<EventVariant> =
        connection.query_all(query!(VARIANTS, id, exact = EXACT, limit = VARIANTS_MAX)).await?;
    variants.sort_by_key(|variant| variant.received_at);
    Ok(variants)
}

from_row!(|row| EventVariant {
    received_at,
    count,
    event_type,
    // `Body::bytes` is the length of the whole body, whereas the column `bytes` holds its first part.
    body: Body { bytes: row.get("body_bytes")?, ..Body::from_bytes(&row.read::<Part, _>()?.decode()?) }
});

#[cfg(test)]
mod tests {
    use forebay_core::model::event::KEY_BYTES_MAX;
    use forebay_core::testing::assert_parts_matter;

    use super::*;
    use crate::testing::Fixture;

    #[tokio::test]
    async fn keys_of_reused_events_depend_on_their_content_and_not_their_id() {
        let fixture = Fixture::new().await;
        // The derived key has no room for the end of this one.
        let long = "k".repeat(KEY_BYTES_MAX - 3);
        assert_parts_matter(|[key, source, body]| {
            derived_key(&fixture.event(&format!("{long}{key}"), Some(source), body))
        });
        assert_parts_matter(|[event_type, body]| {
            variant_key(1, &NewEvent { event_type: Some(event_type.to_owned()), ..fixture.event("k", None, body) })
        });
    }
}
