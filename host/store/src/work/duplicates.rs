//! Deliveries whose key is already in use (ADM-5).
//!
//! Events are immutable, so their redeliveries are counted in a separate table. A webhook with a new key never
//! touches it.

use std::collections::BTreeMap;

use bytes::Bytes;
use forebay_core::model::event::KEY_BYTES_MAX;
use forebay_core::model::ids::EventId;
use forebay_core::model::time::Timestamp;
use sha2::{Digest, Sha256};

use super::enqueue::NewEvent;
use crate::body::{EncodedBody, Part};
use crate::engine::codes::sql;
use crate::engine::connection::Connection;
use crate::engine::dialect::{Conflict, Engine, Lock};
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};

/// Fingerprint of exact duplicates.
const EXACT: [u8; 32] = [0; 32];

/// Maximum number of variants that [`variants`] returns.
const VARIANTS_MAX: u32 = 16;

static LOCK_EVENTS: Statement = Statement::lock(
    "(ordinal)",
    "SELECT event.ordinal FROM requested {join} event {index:PRIMARY} ON event.ordinal = requested.ordinal",
    Lock::Share,
);

static UPSERT: Statement = Statement::insert(
    "event_duplicate (ordinal, fingerprint, part, count, received_at, event_type, body_bytes, codec, bytes)",
    Conflict::Add("ordinal, fingerprint, part", "count"),
);

const VARIANTS: &str = sql!(
    "SELECT variant.received_at, variant.count, variant.event_type, variant.body_bytes, \
     coalesce(variant.codec, event_body.codec), coalesce(variant.bytes, event_body.bytes) FROM event \
     {join} event_body ON event_body.id = event.ordinal * {body_parts} \
     {join} event_duplicate AS variant ON variant.ordinal = event.ordinal \
     WHERE event.id = ? AND variant.fingerprint <> ? AND variant.part = 0 ORDER BY variant.fingerprint {limit}"
);

/// A redelivery that differs from its Event in body or type. It is stored, but not processed.
#[derive(Debug, Clone)]
pub struct EventVariant {
    /// Time at which the variant first arrived.
    pub received_at: Timestamp,
    /// Number of times it arrived.
    pub count: u64,
    /// The variant's type.
    pub event_type: Option<String>,
    /// Size of the whole body.
    pub body_bytes: u64,
    /// The first MiB of the body.
    pub body: Bytes,
}

/// How a redelivery differs from its Event.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Difference {
    None,
    Type,
    Body,
}

/// The redeliveries in one transaction, by Event ordinal and fingerprint.
#[derive(Default)]
pub(super) struct Duplicates(BTreeMap<(i64, [u8; 32]), Duplicate>);

struct Duplicate {
    count: u64,
    received_at: Timestamp,
    event_type: Option<String>,
    body_bytes: u64,
    body: Option<EncodedBody>,
}

impl Duplicates {
    /// Records `event` as a redelivery of the Event `ordinal`.
    pub(super) fn add(
        &mut self,
        ordinal: i64,
        event: &NewEvent,
        body: &EncodedBody,
        difference: Difference,
        received_at: Timestamp,
    ) {
        let fingerprint = match difference {
            Difference::None => EXACT,
            Difference::Type | Difference::Body => fingerprint(event, event.event_type.as_deref()),
        };
        let body = (difference == Difference::Body).then(|| body.clone());
        let body_bytes = event.body.len() as u64;
        let first = Duplicate { count: 0, received_at, event_type: event.event_type.clone(), body_bytes, body };
        self.0.entry((ordinal, fingerprint)).or_insert(first).count += 1;
    }

    /// Writes the redeliveries. Their Events must already be inserted.
    pub(super) async fn store(mut self, connection: &mut Connection<'_>) -> Result<(), sqlx::Error> {
        if connection.engine() != Engine::Sqlite {
            // Retention may have deleted an Event since the snapshot. Nothing would ever delete its duplicates.
            let ordinals = self.0.keys().map(|(ordinal, _)| *ordinal).collect();
            let mut live = LOCK_EVENTS.fetch(connection, ordinals, Values::bind_one, i64::read).await?;
            live.sort_unstable();
            self.0.retain(|(ordinal, _), _| live.binary_search(ordinal).is_ok());
        }
        let mut rows = Vec::new();
        for (key, duplicate) in &self.0 {
            match duplicate.body.clone() {
                Some(body) => {
                    rows.extend(body.into_parts().map(|(position, part)| (*key, position, duplicate, Some(part))))
                }
                None => rows.push((*key, 0, duplicate, None)),
            }
        }
        UPSERT
            .write(connection, rows, |values, ((ordinal, fingerprint), position, duplicate, part)| {
                let count = if position == 0 { duplicate.count } else { 0 };
                values.push(ordinal).push(fingerprint).push(position).push(count).push(duplicate.received_at);
                Part::bind(values.push(duplicate.event_type.as_deref()).push(duplicate.body_bytes), part);
            })
            .await
    }
}

/// Returns the key for an event whose own key belongs to another Event. It is deterministic, so that retries of the
/// event are still deduplicated.
pub(super) fn derived_key(event: &NewEvent) -> String {
    let key = &event.dedup_key;
    let digest =
        Sha256::new().chain_update(fingerprint(event, event.source_key.as_deref())).chain_update(key).finalize();
    let suffix = format!("#{:032x}", u128::from_be_bytes(std::array::from_fn(|index| digest[index])));
    format!("{}{suffix}", &key[..key.floor_char_boundary(KEY_BYTES_MAX - suffix.len())])
}

fn fingerprint(event: &NewEvent, label: Option<&str>) -> [u8; 32] {
    Sha256::new().chain_update(event.payload_digest).chain_update(label.unwrap_or_default()).finalize().into()
}

/// Returns up to [`VARIANTS_MAX`] of an Event's variants, oldest first.
pub(crate) async fn variants(connection: &mut Connection<'_>, id: EventId) -> Result<Vec<EventVariant>, sqlx::Error> {
    let mut variants: Vec<EventVariant> = connection.read_all(VARIANTS, values![id, EXACT, VARIANTS_MAX]).await?;
    variants.sort_by_key(|variant| variant.received_at);
    Ok(variants)
}

impl FromColumns for EventVariant {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        let (received_at, count, event_type, body_bytes) = columns.next()?;
        Ok(Self { received_at, count, event_type, body_bytes, body: columns.next::<Part>()?.decode()? })
    }
}
