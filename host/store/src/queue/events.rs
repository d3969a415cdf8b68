//! Loads Events with their bodies.
//!
//! Executors read the Events of claimed WorkItems here. So does a run that receives a signal. A large body is stored in
//! several rows. The first comes with the Event, and the others take a further query.

use std::collections::HashMap;

use forebay_core::model::event::Event;
use forebay_core::model::ids::EventId;
use forebay_sql::{Connection, SqlError, columns, from_row, query};

use crate::StoreError;
use crate::body::{BodyTable, Part};
use crate::handles::Work;

/// The `receipt` has what all Events of one request share, such as its headers. The parts of a body have consecutive
/// IDs, which begin at its Event's `ordinal` (its primary key) times `{body_parts}`.
const EVENTS: &str = "
    SELECT event.ordinal, event.body_bytes, event.id, receipt.id AS receipt_id, tenant, pack, generation, route,
        source_key, dedup_key, event_type, payload_digest, content_type, headers, codec, bytes, received_at,
        traceparent AS trace, identity_hash, chain_route
    FROM {batch}
    {join} event ON event.id = :id AND event.body_bytes <= :body_bytes_max
    {join} receipt ON receipt.ordinal = event.receipt
    {join} event_body ON event_body.id = event.ordinal * {body_parts}";

const SIZES: &str = "SELECT id, body_bytes FROM {batch} {join} event ON id = :id";

impl Work<'_> {
    /// Loads Events in the order of `ids`. Missing Events are omitted.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn load_events(self, ids: &[EventId]) -> Result<Vec<Event>, StoreError> {
        let events = self.load_small_events(ids, u32::MAX).await?;
        let mut events: HashMap<EventId, Event> = events.into_iter().map(|event| (event.id, event)).collect();
        Ok(ids.iter().filter_map(|id| events.remove(id)).collect())
    }

    /// Loads the Events whose body is at most `body_bytes_max` bytes, in unspecified order. Larger bodies are not read.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn load_small_events(self, ids: &[EventId], body_bytes_max: u32) -> Result<Vec<Event>, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        Ok(load(&mut pooled.connection(), ids, body_bytes_max).await?)
    }

    /// Returns each Event's body size in bytes without reading the body. Missing Events are omitted.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn event_sizes(self, ids: &[EventId]) -> Result<HashMap<EventId, u64>, StoreError> {
        let sizes = self.store.query(ids.iter().map(|&id| query!(SIZES, id))).await?;
        Ok(sizes.all(columns!(id, body_bytes))?.into_iter().collect())
    }
}

/// Loads the Events whose body is at most `body_bytes_max` bytes, in unspecified order.
pub(crate) async fn load(
    connection: &mut Connection<'_>,
    ids: &[EventId],
    body_bytes_max: u32,
) -> Result<Vec<Event>, SqlError> {
    let rows = connection.query(ids.iter().map(|&id| query!(EVENTS, id, body_bytes_max))).await?;
    let rows: Vec<(i64, u64, Event)> = rows.all(columns!(ordinal, body_bytes, event))?;
    let mut events = Vec::with_capacity(rows.len());
    for (ordinal, length, mut event) in rows {
        event.body = BodyTable::Events.complete(connection, ordinal, length, event.body).await?;
        events.push(event);
    }
    Ok(events)
}

// The body is only the first part.
from_row! {
    |row| Event {
        id, receipt_id, tenant, pack, generation, route, source_key, dedup_key, event_type, payload_digest, content_type,
        headers, received_at, trace, chain_route, identity: row.get("identity_hash")?,
        body: row.read::<Part, _>()?.decode()?,
    }
}
