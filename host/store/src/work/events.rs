//! Loads Events with their bodies.

use std::collections::HashMap;

use forebay_core::model::event::Event;
use forebay_core::model::ids::EventId;

use crate::body::{BodyTable, Part, body_table};
use crate::engine::codes::sql;
use crate::engine::connection::Connection;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::Values;
use crate::{Store, StoreError};

pub(crate) static BODIES: BodyTable = body_table!("event_body");

static EVENTS: Statement = Statement::select(
    "(id, bytes_max)",
    sql!(
        "SELECT event.ordinal, event.body_bytes, event.id, receipt.id, event.tenant, receipt.pack, receipt.generation, \
         event.route, event.source_key, event.dedup_key, event.event_type, event.payload_digest, receipt.content_type, \
         receipt.headers, event_body.codec, event_body.bytes, receipt.received_at, receipt.traceparent \
         FROM requested {join} event ON event.id = requested.id AND event.body_bytes <= requested.bytes_max \
         {join} receipt ON receipt.ordinal = event.receipt {join} event_body ON event_body.id = event.ordinal * {body_parts}"
    ),
);

static SIZES: Statement = Statement::select(
    "(id)",
    "SELECT event.id, event.body_bytes FROM requested {join} event ON event.id = requested.id",
);

impl Store {
    /// Loads Events in the order of `ids`. Missing Events are omitted.
    pub async fn load_events(&self, ids: &[EventId]) -> Result<Vec<Event>, StoreError> {
        let events = self.load_small_events(ids, u32::MAX).await?;
        let mut events: HashMap<EventId, Event> = events.into_iter().map(|event| (event.id, event)).collect();
        Ok(ids.iter().filter_map(|id| events.remove(id)).collect())
    }

    /// Loads the Events whose body is at most `body_bytes_max` bytes, in unspecified order. Larger bodies are not read.
    pub async fn load_small_events(&self, ids: &[EventId], body_bytes_max: u32) -> Result<Vec<Event>, StoreError> {
        let mut reader = self.reader().await?;
        Ok(load(&mut reader.connection(), ids, body_bytes_max).await?)
    }

    /// Returns each Event's body size in bytes without reading the body. Missing Events are omitted.
    pub async fn event_sizes(&self, ids: &[EventId]) -> Result<HashMap<EventId, u64>, StoreError> {
        let mut reader = self.reader().await?;
        let sizes = SIZES.fetch(&mut reader.connection(), ids.to_vec(), Values::bind_one, FromColumns::read).await?;
        Ok(sizes.into_iter().collect())
    }
}

/// Loads the Events whose body is at most `body_bytes_max` bytes, in unspecified order.
pub(crate) async fn load(
    connection: &mut Connection<'_>,
    ids: &[EventId],
    body_bytes_max: u32,
) -> Result<Vec<Event>, sqlx::Error> {
    let bind = |values: &mut Values, id: EventId| {
        values.push(id).push(body_bytes_max);
    };
    let mut events = Vec::with_capacity(ids.len());
    for (ordinal, length, mut event) in EVENTS.fetch(connection, ids.to_vec(), bind, decode).await? {
        event.body = BODIES.complete(connection, ordinal, length, event.body).await?;
        events.push(event);
    }
    Ok(events)
}

/// Returns the ordinal, the body's length, and the Event with only the first part of its body.
fn decode(columns: &mut Columns<'_>) -> Result<(i64, u64, Event), sqlx::Error> {
    let (ordinal, length) = columns.next()?;
    let event = Event {
        id: columns.next()?,
        receipt_id: columns.next()?,
        tenant: columns.next()?,
        pack: columns.next()?,
        generation: columns.next()?,
        route: columns.next()?,
        source_key: columns.next()?,
        dedup_key: columns.next()?,
        event_type: columns.next()?,
        payload_digest: columns.next()?,
        content_type: columns.next()?,
        headers: columns.next()?,
        body: columns.next::<Part>()?.decode()?,
        received_at: columns.next()?,
        trace: columns.next()?,
    };
    Ok((ordinal, length, event))
}
