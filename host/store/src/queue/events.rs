//! Loads Events with their bodies.
//!
//! Executors read the Events of claimed WorkItems here. So does a run that receives a signal. A large body is stored in
//! several rows. The first comes with the Event, and the others take a further query.
//!
//! An Event comes with those that its run has collected (see `collecting`), and its size includes theirs.

use std::collections::HashMap;

use forebay_core::model::event::Event;
use forebay_core::model::ids::EventId;
use forebay_sql::{Connection, SqlError, columns, from_row, query, row_struct};

use crate::StoreError;
use crate::body::{BodyTable, Part};
use crate::handles::Work;

/// The `receipt` has what all Events of one request share, such as its headers. The parts of a body have consecutive
/// IDs, which begin at its Event's `ordinal` (its primary key) times `{body_parts}`.
const EVENTS: &str = "
    SELECT event.ordinal, event.body_bytes, event.id, receipt.id AS receipt_id, tenant, pack, generation, route,
        source_key, dedup_key, event_type, payload_digest, content_type, headers, codec, bytes, received_at,
        traceparent AS trace, identity_hash, chain_route, coalesce(may_collect, 0) AS may_collect
    FROM {batch}
    {join} event ON event.id = :id AND event.body_bytes <= :body_bytes_max
    {join} receipt ON receipt.ordinal = event.receipt
    {join} event_body ON event_body.id = event.ordinal * {body_parts}";

const SIZES: &str =
    "SELECT id, body_bytes, coalesce(may_collect, 0) AS may_collect FROM {batch} {join} event ON id = :id";

/// Selects the Events that the first run of an Event has collected.
const COLLECTED: &str = "
    SELECT event.id AS collector, taken.lane_ordinal, taken.event_id AS id, taken_event.body_bytes
    FROM {batch} {join} event {index:event_id} ON event.id = :id
    {join} work_item AS original {index:PRIMARY} ON original.ordinal = {original_item}
    {join} work_item AS taken {indexed_by:work_item_superseded} ON taken.superseded_by = original.id
    AND taken.is_collected = 1
    {join} event AS taken_event {index:event_id} ON taken_event.id = taken.event_id";

row_struct! {
    struct Collected {
        collector: EventId,
        lane_ordinal: i64,
        id: EventId,
        body_bytes: u64,
    }
}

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
        let rows: Vec<(EventId, u64, bool)> = sizes.all(columns!(id, body_bytes, may_collect))?;
        let mut sizes = HashMap::from_iter(rows.iter().map(|&(id, bytes, _)| (id, bytes)));
        let lookups = Vec::from_iter(rows.iter().filter(|(.., may)| *may).map(|&(id, ..)| query!(COLLECTED, id)));
        if !lookups.is_empty() {
            for Collected { collector, body_bytes, .. } in self.store.query_all::<Collected, _>(lookups).await? {
                *sizes.entry(collector).or_default() += body_bytes;
            }
        }
        Ok(sizes)
    }
}

/// Loads the Events whose body is at most `body_bytes_max` bytes, in unspecified order.
pub(crate) async fn load(
    connection: &mut Connection<'_>,
    ids: &[EventId],
    body_bytes_max: u32,
) -> Result<Vec<Event>, SqlError> {
    let (mut events, collectors) = load_singly(connection, ids, body_bytes_max).await?;
    for (index, id) in collectors.into_iter().rev() {
        let mut batch: Vec<Collected> = connection.query_all(query!(COLLECTED, id)).await?;
        let bytes = events[index].body.len() as u64 + batch.iter().map(|taken| taken.body_bytes).sum::<u64>();
        if bytes > u64::from(body_bytes_max) {
            events.remove(index);
            continue;
        }
        batch.sort_unstable_by_key(|taken| taken.lane_ordinal);
        let ids = Vec::from_iter(batch.into_iter().map(|taken| taken.id));
        let (loaded, _) = load_singly(connection, &ids, u32::MAX).await?;
        let mut loaded = HashMap::<EventId, Event>::from_iter(loaded.into_iter().map(|event| (event.id, event)));
        events[index].collected = ids.iter().filter_map(|id| loaded.remove(id)).collect();
    }
    Ok(events)
}

/// Loads Events without their batches. Also returns the index and ID of each that may have one.
async fn load_singly(
    connection: &mut Connection<'_>,
    ids: &[EventId],
    body_bytes_max: u32,
) -> Result<(Vec<Event>, Vec<(usize, EventId)>), SqlError> {
    let rows = connection.query(ids.iter().map(|&id| query!(EVENTS, id, body_bytes_max))).await?;
    let rows: Vec<(i64, u64, bool, Event)> = rows.all(columns!(ordinal, body_bytes, may_collect, event))?;
    let mut events = Vec::with_capacity(rows.len());
    let mut collectors = Vec::new();
    for (ordinal, length, may_collect, mut event) in rows {
        event.body = BodyTable::Events.complete(connection, ordinal, length, event.body).await?;
        collectors.extend(may_collect.then_some((events.len(), event.id)));
        events.push(event);
    }
    Ok((events, collectors))
}

// The body is only the first part.
from_row! {
    |row| Event {
        id, receipt_id, tenant, pack, generation, route, source_key, dedup_key, event_type, payload_digest, content_type,
        headers, received_at, trace, chain_route, identity: row.get("identity_hash")?,
        body: row.read::<Part, _>()?.decode()?, collected: Vec::new(),
    }
}
