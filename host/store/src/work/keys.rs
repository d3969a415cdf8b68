//! Decides which Event owns each dedup key, and inserts the Events whose keys are free.
//!
//! | the event's key | result |
//! |---|---|
//! | is new | a new Event |
//! | exists with the same pack, payload and source | a duplicate |
//! | exists with another payload, under [`ReusedKey::Variant`] | a variant of the existing Event |
//! | exists with another pack, payload or source | the same rules, with a key derived from the content |
//!
//! On a shared database, the first read can miss a concurrent insert (MAT-3), so the unique index decides. The insert
//! skips keys that are taken, and the transaction reads back which of its rows exist. The winners of the others are
//! fetched with a locking read. Losing a key raises no error and rolls nothing back (MAT-5).

use std::collections::{HashMap, HashSet};

use forebay_core::model::anomaly::{Anomalies, Anomaly};
use forebay_core::model::ids::{EventId, ReceiptId};
use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::model::pack::{GenerationNumber, Ordering, ReusedKey};

use super::duplicates::{Difference, derived_key};
use super::enqueue::{NewEvent, Webhook};
use crate::engine::codes::sql;
use crate::engine::dialect::{Conflict, Lock};
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::{ReadBatch, ReadHandle, ReadResults, Statement, sorted};
use crate::engine::values::Values;
use crate::transaction::{Transaction, check_row_count};

const BY_KEY: &str = sql!(
    "SELECT event.tenant, event.route, event.dedup_key, event.ordinal, event.id, receipt.id, receipt.pack, \
     receipt.generation, event.payload_digest, event.source_key, event.event_type, work_item.ordinal IS NOT NULL, \
     receipt.in_route_lane \
     FROM requested {join} event {index:event_webhook} \
     ON event.tenant = requested.tenant AND event.route = requested.route \
     AND event.dedup_key = requested.dedup_key {join} receipt {index:PRIMARY} ON receipt.ordinal = event.receipt \
     LEFT JOIN work_item {index:PRIMARY} ON work_item.ordinal = {original_item}"
);

static SELECT: Statement = Statement::select("(tenant, route, dedup_key)", BY_KEY);

static LOCK: Statement = Statement::lock("(tenant, route, dedup_key)", BY_KEY, Lock::Update);

static INSERT: Statement = Statement::insert(
    "event (ordinal, id, receipt, tenant, route, dedup_key, source_key, event_type, anomalies, payload_digest, body_bytes)",
    Conflict::Ignore("tenant, route, dedup_key"),
);

static SELECT_INSERTED: Statement = Statement::select(
    "(ordinal, receipt)",
    "SELECT event.ordinal FROM requested {join} event ON event.ordinal = requested.ordinal \
     AND event.receipt = requested.receipt",
);

/// Deduplication key of an Event.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct EventKey {
    tenant: TenantName,
    route: RouteName,
    dedup_key: String,
}

impl EventKey {
    pub(super) fn new(webhook: &Webhook, event: &NewEvent) -> Self {
        let dedup_key = event.dedup_key.clone();
        Self { tenant: webhook.tenant.clone(), route: webhook.route.clone(), dedup_key }
    }

    fn bind(values: &mut Values, key: Self) {
        values.push(&key.tenant).push(&key.route).push(key.dedup_key);
    }
}

/// One event of a webhook.
pub(super) struct Arrival<'a> {
    pub(super) webhook: &'a Webhook,
    pub(super) event: &'a NewEvent,
    /// Ordinal of the webhook's receipt.
    pub(super) receipt: i64,
    key: EventKey,
    pub(super) anomalies: Anomalies,
    /// The ordinal of its Event, if this arrival created it.
    pub(super) inserted: Option<i64>,
}

impl<'a> Arrival<'a> {
    pub(super) fn new(webhook: &'a Webhook, event: &'a NewEvent, receipt: i64) -> Self {
        let key = EventKey::new(webhook, event);
        Self { webhook, event, receipt, key, anomalies: event.anomalies, inserted: None }
    }

    fn bind(values: &mut Values, arrival: &Self) {
        let event = arrival.event;
        values.push(arrival.inserted).push(event.id).push(arrival.receipt);
        EventKey::bind(values, arrival.key.clone());
        values.push(event.source_key.as_deref()).push(event.event_type.as_deref()).push(arrival.anomalies.0);
        values.push(event.payload_digest).push(event.body.len() as u64);
    }
}

/// The Event that owns a key.
pub(super) struct Owner {
    pub(super) ordinal: i64,
    pub(super) id: EventId,
    pub(super) receipt_id: ReceiptId,
    pub(super) pack: PackName,
    pub(super) generation: GenerationNumber,
    payload_digest: [u8; 32],
    pub(super) source_key: Option<String>,
    event_type: Option<String>,
    pub(super) has_work_item: bool,
    pub(super) in_route_lane: bool,
}

impl Owner {
    fn new(ordinal: i64, Arrival { webhook, event, .. }: &Arrival<'_>) -> Self {
        Self {
            ordinal,
            id: event.id,
            receipt_id: webhook.receipt_id,
            pack: webhook.pack.clone(),
            generation: webhook.generation,
            payload_digest: event.payload_digest,
            source_key: event.source_key.clone(),
            event_type: event.event_type.clone(),
            has_work_item: false,
            in_route_lane: webhook.ordering == Ordering::Route,
        }
    }

    /// Returns `true` if the arrival is a redelivery of this Event (MAT-4). Source keys are only comparable if the same
    /// generation derived both.
    fn matches(&self, Arrival { webhook, event, .. }: &Arrival<'_>) -> bool {
        self.pack == webhook.pack
            && (self.payload_digest == event.payload_digest || webhook.reused_key == ReusedKey::Variant)
            && (self.generation != webhook.generation || self.source_key == event.source_key)
    }

    pub(super) fn difference(&self, Arrival { webhook, event, .. }: &Arrival<'_>) -> Difference {
        if self.payload_digest != event.payload_digest {
            Difference::Body
        } else if self.generation == webhook.generation && self.event_type != event.event_type {
            Difference::Type
        } else {
            Difference::None
        }
    }
}

/// The known owners of keys, including Events inserted by this transaction.
pub(super) struct Owners(HashMap<EventKey, Owner>);

impl Owners {
    /// Adds a query for the owners of `keys` to `reads`.
    pub(super) fn look_up(reads: &mut ReadBatch, keys: Vec<EventKey>) -> ReadHandle {
        reads.push(&SELECT, keys, EventKey::bind)
    }

    pub(super) fn from_lookup(results: &ReadResults, lookup: ReadHandle) -> Result<Self, sqlx::Error> {
        Ok(Self(results.decode(lookup, decode)?.into_iter().collect()))
    }

    /// Finds or inserts the owner of every arrival. `reads` is sent ahead of the inserts, in the same round trip.
    pub(super) async fn resolve(
        &mut self,
        tx: &mut Transaction<'_>,
        arrivals: &mut [Arrival<'_>],
        reads: ReadBatch,
    ) -> Result<ReadResults, sqlx::Error> {
        let results = self.insert_unowned(tx, arrivals, reads).await?;
        let mut derived = Vec::new();
        for arrival in arrivals.iter_mut() {
            if arrival.inserted.is_none() && !self.get(arrival).matches(arrival) {
                arrival.key.dedup_key = derived_key(arrival.event);
                arrival.anomalies = arrival.anomalies.iter().chain([Anomaly::DedupKeyReused]).collect();
                derived.push(arrival.key.clone());
            }
        }
        if !derived.is_empty() {
            self.0.extend(SELECT.fetch(&mut tx.connection, derived, EventKey::bind, decode).await?);
            self.insert_unowned(tx, arrivals, ReadBatch::new(tx.connection.engine())).await?;
        }
        // Another transaction may be creating the same missing WorkItem (MAT-6).
        let new: HashSet<i64> = arrivals.iter().filter_map(|arrival| arrival.inserted).collect();
        let is_uncovered = |owner: &Owner| !owner.has_work_item && !new.contains(&owner.ordinal);
        let uncovered = arrivals.iter().map(|arrival| &arrival.key).filter(|key| is_uncovered(&self.0[*key]));
        let uncovered = sorted(uncovered.cloned().collect());
        self.lock(tx, uncovered).await?;
        Ok(results)
    }

    /// Locks the owners of `keys`, and replaces what is known about them with their current state.
    async fn lock(&mut self, tx: &mut Transaction<'_>, keys: Vec<EventKey>) -> Result<(), sqlx::Error> {
        let (mut reads, expected) = (ReadBatch::new(tx.connection.engine()), keys.len());
        // After waiting for a lock, PostgreSQL shows the holder's WorkItem only to the next statement.
        reads.push(&LOCK, keys.clone(), EventKey::bind);
        let current = reads.push(&LOCK, keys, EventKey::bind);
        let owners = reads.fetch(&mut tx.connection).await?.decode(current, decode)?;
        let replaced = owners.into_iter().filter_map(|(key, owner)| self.0.insert(key, owner)).count();
        check_row_count(replaced as u64, expected)
    }

    /// Returns the owner of a resolved arrival.
    pub(super) fn get(&mut self, arrival: &Arrival<'_>) -> &mut Owner {
        self.0.get_mut(&arrival.key).expect("every key has an owner after the inserts")
    }

    async fn insert_unowned(
        &mut self,
        tx: &mut Transaction<'_>,
        arrivals: &mut [Arrival<'_>],
        mut reads: ReadBatch,
    ) -> Result<ReadResults, sqlx::Error> {
        let mut new = Vec::new();
        for arrival in arrivals {
            if !self.0.contains_key(&arrival.key) {
                let ordinal = *arrival.inserted.insert(tx.sequences.event());
                self.0.insert(arrival.key.clone(), Owner::new(ordinal, arrival));
                new.push(arrival);
            }
        }
        if !tx.connection.engine().is_server() {
            // With a single writer, the first read was authoritative.
            INSERT.write(&mut tx.connection, new, |values, arrival| Arrival::bind(values, arrival)).await?;
            return reads.fetch(&mut tx.connection).await;
        }
        // A consistent order keeps transactions that race for several keys from deadlocking.
        new.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        reads.push(&INSERT, new.iter().collect(), |values, arrival| Arrival::bind(values, arrival));
        let inserted = reads.push(&SELECT_INSERTED, new.iter().collect(), |values, arrival| {
            values.push(arrival.inserted).push(arrival.receipt);
        });
        let results = reads.fetch(&mut tx.connection).await?;
        let inserted: HashSet<i64> = results.decode(inserted, i64::read)?.into_iter().collect();
        let mut lost = Vec::new();
        for arrival in new {
            if arrival.inserted.take_if(|ordinal| !inserted.contains(ordinal)).is_some() {
                lost.push(arrival.key.clone());
            }
        }
        self.lock(tx, lost).await?;
        Ok(results)
    }
}

fn decode(columns: &mut Columns<'_>) -> Result<(EventKey, Owner), sqlx::Error> {
    let key = EventKey { tenant: columns.next()?, route: columns.next()?, dedup_key: columns.next()? };
    let owner = Owner {
        ordinal: columns.next()?,
        id: columns.next()?,
        receipt_id: columns.next()?,
        pack: columns.next()?,
        generation: columns.next()?,
        payload_digest: columns.next()?,
        source_key: columns.next()?,
        event_type: columns.next()?,
        has_work_item: columns.next()?,
        in_route_lane: columns.next()?,
    };
    Ok((key, owner))
}
