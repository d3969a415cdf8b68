//! Materialization: stores the receipt, Events, lanes and WorkItems of a delivery in one transaction.
//!
//! Duplicates are detected by reading within the transaction. With SQLite's single writer, that read is authoritative.
//! On a shared database, the snapshot can miss a concurrent commit, and waiting for a lock does not refresh it. The
//! insert then fails with a duplicate key, and the retry uses a locking read that sees the winner. The other deliveries
//! in the group are retried with it.
//!
//! Each event is deduplicated on its own, and nothing is rejected because of its content:
//!
//! | the event's key | result |
//! |---|---|
//! | is new | a new Event |
//! | exists with the same payload and source | a duplicate |
//! | exists with another payload, under [`ReusedKey::Variant`] | a variant of the existing Event |
//! | exists with another payload or source | the same rules, with a key derived from the content |
//!
//! If an existing Event has no WorkItem, the next delivery with its key creates one.
//!
//! The `turn` column is the claim sort key: lane ordinal if ready, due time if delayed, lease expiry if processing.

use crate::engine::statement::sorted;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};

use forebay_core::model::anomaly::Anomaly;
use forebay_core::model::ids::{EventId, ReceiptId, WorkItemId};
use forebay_core::model::lane::LaneKind;
use forebay_core::model::names::{Namespace, PackName, RouteName};
use forebay_core::model::pack::{Coalescing, GenerationNumber, Ordering, ReusedKey};
use forebay_core::model::queue::QueueClass;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{WorkState, WorkType};

use super::duplicates::{Difference, Duplicates, derived_key};
use super::enqueue::{Delivery, EnqueueCounts, EnqueueOutcome, NewEvent};
use super::lane::{LaneKey, Lanes};
use super::projection::{self, Projection, ProjectionRole};
use crate::engine::codes::{Coded as _, sql};
use crate::engine::dialect::{Conflict, Engine, Lock};
use crate::engine::row::Columns;
use crate::engine::statement::{ReadBatch, Statement};
use crate::engine::values::Values;
use crate::transaction::{Results, Scope, Transaction};

/// Work type of an Event's original WorkItem, the one created by its delivery.
pub(crate) const WORK_TYPE: WorkType = WorkType::ConnectorEvent;

/// A WorkItem's ordinal is its Event's ordinal times this value, plus the work type. The SQL fragments `original_item`
/// and `event_items` hard-code this value and the code of [`WORK_TYPE`].
pub(crate) const WORK_TYPES_PER_EVENT: i64 = 16;

/// Returns the ordinal of an Event's WorkItem of the given type.
pub(crate) fn item_ordinal(event: i64, work_type: WorkType) -> i64 {
    event * WORK_TYPES_PER_EVENT + work_type.code()
}

const BY_KEY: &str = sql!(
    "\
    SELECT event.namespace, event.route, event.delivery_key, event.ordinal, event.id, receipt.id, receipt.pack, \
    receipt.generation, event.payload_digest, event.source_key, event.event_type, work_item.ordinal IS NOT NULL, \
    receipt.delivery_lane \
    FROM requested {join} event ON event.namespace = requested.namespace AND event.route = requested.route \
    AND event.delivery_key = requested.delivery_key {join} receipt ON receipt.ordinal = event.receipt \
    LEFT JOIN work_item ON work_item.ordinal = {original_item}"
);

/// Snapshot read, which may be stale on a shared database.
static SELECT_EVENTS: Statement = Statement::select("(namespace, route, delivery_key)", BY_KEY);

/// Locking read of the latest rows, including gap locks.
static LOCK_EVENTS: Statement = Statement::lock("(namespace, route, delivery_key)", BY_KEY, Lock::Update);

static INSERT_RECEIPTS: Statement = Statement::insert(
    "receipt (ordinal, id, pack, generation, received_at, content_type, headers, delivery_lane)",
    Conflict::Fail,
);

static INSERT_EVENTS: Statement = Statement::insert(
    "event (ordinal, id, receipt, namespace, route, delivery_key, source_key, event_type, anomalies, payload_digest, body)",
    Conflict::Fail,
);

static INSERT_WORK_ITEMS: Statement = Statement::insert(
    "work_item (ordinal, id, event_id, work_type, namespace, pack, generation, state, turn, source_lane_id, \
     delivery_lane_id, blockers, lane_ordinal, run_after, created_at, epoch, attempt, failures, ignored, replay_of, \
     replay_event, queue_class, coalesces, action, projection_key, projection_active_key)",
    Conflict::Fail,
);

/// Deduplication key of an Event.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct EventKey {
    namespace: Namespace,
    route: RouteName,
    delivery_key: String,
}

impl EventKey {
    fn derived(delivery: &Delivery, event: &NewEvent) -> Self {
        Self { delivery_key: derived_key(event), ..Self::new(delivery, event) }
    }

    fn bind(values: &mut Values, key: Self) {
        values.push(&key.namespace).push(&key.route).push(key.delivery_key);
    }

    fn new(delivery: &Delivery, event: &NewEvent) -> Self {
        Self {
            namespace: delivery.namespace.clone(),
            route: delivery.route.clone(),
            delivery_key: event.delivery_key.clone(),
        }
    }
}

/// An Event that is already stored or is being inserted by this transaction.
struct ExistingEvent {
    ordinal: i64,
    id: EventId,
    receipt_id: ReceiptId,
    pack: PackName,
    generation: GenerationNumber,
    payload_digest: [u8; 32],
    source_key: Option<String>,
    event_type: Option<String>,
    delivery_lane: Option<RouteName>,
    has_work_item: bool,
}

impl ExistingEvent {
    /// Returns `true` if `event` is a redelivery of this Event. Source keys are only comparable if the same generation
    /// derived both.
    fn matches(&self, delivery: &Delivery, event: &NewEvent) -> bool {
        (self.payload_digest == event.payload_digest || delivery.reused_key == ReusedKey::Variant)
            && (self.generation != delivery.generation || self.source_key == event.source_key)
    }

    fn difference(&self, delivery: &Delivery, event: &NewEvent) -> Difference {
        if self.payload_digest != event.payload_digest {
            Difference::Body
        } else if self.generation == delivery.generation && self.event_type != event.event_type {
            Difference::Type
        } else {
            Difference::None
        }
    }
}

/// An Event to insert.
struct PlannedEvent {
    ordinal: i64,
    receipt: i64,
    namespace: Namespace,
    route: RouteName,
    event: NewEvent,
}

/// Links a `workflow_action_apply` WorkItem to its action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ActionRef {
    /// The ordinal of the action's message.
    pub(crate) message: i64,
    /// The ordinal of the Event that the action came from.
    pub(crate) event: Option<i64>,
}

/// A WorkItem to insert at the end of its lanes.
pub(crate) struct PlannedWorkItem {
    pub(crate) ordinal: i64,
    pub(crate) id: WorkItemId,
    pub(crate) event_id: EventId,
    pub(crate) namespace: Namespace,
    pub(crate) scope: Scope,
    pub(crate) source_key: Option<String>,
    /// Route whose delivery lane the item joins.
    pub(crate) delivery_lane: Option<RouteName>,
    pub(crate) queue_class: QueueClass,
    /// If set, a later item with the same source and this route supersedes this one.
    pub(crate) coalesces: Option<RouteName>,
    /// If set, the item joins only this projection's lane.
    pub(crate) projection: Option<Projection>,
    pub(crate) created_at: Timestamp,
    /// For a replay, the parent's id and the Event's ordinal.
    pub(crate) replay_of: Option<(WorkItemId, i64)>,
    /// The action that the item applies, if any.
    pub(crate) action: Option<ActionRef>,
}

/// Rows to insert for a group of deliveries.
struct Plan {
    existing: HashMap<EventKey, ExistingEvent>,
    lanes: Lanes,
    receipts: Vec<(i64, Delivery)>,
    events: Vec<PlannedEvent>,
    duplicates: Duplicates,
    work_items: Vec<PlannedWorkItem>,
}

/// Applies deliveries in order.
pub(crate) async fn apply(
    tx: &mut Transaction<'_>,
    deliveries: Vec<Delivery>,
) -> Result<Results<EnqueueOutcome>, sqlx::Error> {
    if deliveries.is_empty() {
        return Ok(Vec::new());
    }
    let keys: Vec<_> =
        deliveries.iter().map(|delivery| (&delivery.namespace, &delivery.pack, delivery.generation)).collect();
    let authority = std::mem::take(&mut tx.authority).refresh(&mut tx.connection, &keys).await?;
    let (existing, lanes) = load(tx, &deliveries).await?;
    let mut plan = Plan {
        existing,
        lanes,
        receipts: Vec::new(),
        events: Vec::new(),
        duplicates: Duplicates::default(),
        work_items: Vec::new(),
    };
    let mut results = Vec::with_capacity(deliveries.len());
    for delivery in deliveries {
        results.push(match authority.check(&delivery.namespace, &delivery.pack, delivery.generation) {
            Ok(()) => Ok(plan.add(tx, delivery)),
            Err(error) => Err(error),
        });
    }
    tx.authority = authority;
    plan.store(tx).await?;
    Ok(results)
}

impl Plan {
    fn add(&mut self, tx: &mut Transaction<'_>, mut delivery: Delivery) -> EnqueueOutcome {
        let mut counts = EnqueueCounts::default();
        let receipt = tx.sequences.receipt();
        let events_before = self.events.len();
        let mut first_receipt = delivery.receipt_id;
        let mut ids = Vec::with_capacity(delivery.events.len());
        for event in std::mem::take(&mut delivery.events) {
            let (id, receipt_id) = self.add_event(tx, &delivery, receipt, event, &mut counts);
            if ids.is_empty() {
                first_receipt = receipt_id;
            }
            ids.push(id);
        }
        if self.events.len() == events_before {
            return EnqueueOutcome::Duplicate { receipt_id: first_receipt, events: ids, counts };
        }
        self.receipts.push((receipt, delivery));
        EnqueueOutcome::Stored { events: ids, counts }
    }

    /// Plans the Event and its WorkItem, unless they exist. Returns the ids of the Event that owns the key and of its
    /// receipt.
    fn add_event(
        &mut self,
        tx: &mut Transaction<'_>,
        delivery: &Delivery,
        receipt: i64,
        mut event: NewEvent,
        counts: &mut EnqueueCounts,
    ) -> (EventId, ReceiptId) {
        let mut key = EventKey::new(delivery, &event);
        if self.existing.get(&key).is_some_and(|existing| !existing.matches(delivery, &event)) {
            event.delivery_key = derived_key(&event);
            event.anomalies = event.anomalies.iter().chain([Anomaly::DeliveryKeyReused]).collect();
            key = EventKey::new(delivery, &event);
        }
        let (work_item_id, queue_class) = (event.work_item_id, event.queue_class);
        let existing = match self.existing.entry(key) {
            Entry::Occupied(entry) => {
                let existing = entry.into_mut();
                let difference = existing.difference(delivery, &event);
                match difference {
                    Difference::None => counts.duplicates += 1,
                    Difference::Type | Difference::Body => counts.variants += 1,
                }
                self.duplicates.add(existing.ordinal, event, difference, delivery.received_at);
                existing
            }
            Entry::Vacant(entry) => {
                event.anomalies.iter().for_each(|anomaly| counts.anomalies[anomaly as usize] += 1);
                let ordinal = tx.sequences.event();
                let existing = entry.insert(ExistingEvent {
                    ordinal,
                    id: event.id,
                    receipt_id: delivery.receipt_id,
                    pack: delivery.pack.clone(),
                    generation: delivery.generation,
                    payload_digest: event.payload_digest,
                    source_key: event.source_key.clone(),
                    event_type: event.event_type.clone(),
                    delivery_lane: delivery_lane_route(delivery),
                    has_work_item: false,
                });
                let (namespace, route) = (delivery.namespace.clone(), delivery.route.clone());
                self.events.push(PlannedEvent { ordinal, receipt, namespace, route, event });
                existing
            }
        };
        if !existing.has_work_item {
            existing.has_work_item = true;
            self.work_items.push(PlannedWorkItem {
                ordinal: item_ordinal(existing.ordinal, WORK_TYPE),
                id: work_item_id,
                event_id: existing.id,
                namespace: delivery.namespace.clone(),
                scope: Scope { pack: existing.pack.clone(), work_type: WORK_TYPE, generation: existing.generation },
                source_key: existing.source_key.clone(),
                delivery_lane: existing.delivery_lane.clone(),
                queue_class,
                coalesces: coalesces(delivery.coalescing, &delivery.route),
                projection: projection(delivery.coalescing, &delivery.route, existing.source_key.as_deref()),
                created_at: delivery.received_at,
                replay_of: None,
                action: None,
            });
        }
        (existing.id, existing.receipt_id)
    }

    async fn store(self, tx: &mut Transaction<'_>) -> Result<(), sqlx::Error> {
        INSERT_RECEIPTS
            .write(&mut tx.connection, self.receipts, |values, (ordinal, delivery)| {
                values.push(ordinal).push(delivery.receipt_id).push(&delivery.pack);
                values.push(delivery.generation).push(delivery.received_at);
                values.push(delivery.content_type).push(delivery.headers.as_slice());
                values.push(delivery.ordering == Ordering::Delivery);
            })
            .await?;
        INSERT_EVENTS
            .write(
                &mut tx.connection,
                self.events,
                |values, PlannedEvent { ordinal, receipt, namespace, route, event }| {
                    values.push(ordinal).push(event.id).push(receipt);
                    values.push(&namespace).push(&route).push(event.delivery_key).push(event.source_key);
                    values.push(event.event_type).push(event.anomalies.0).push(event.payload_digest).push(event.body);
                },
            )
            .await?;
        self.duplicates.store(&mut tx.connection).await?;
        store_work_items(tx, self.lanes, self.work_items).await
    }
}

/// Inserts WorkItems at the end of their lanes. `lanes` contains any lanes that are already loaded.
pub(crate) async fn store_work_items(
    tx: &mut Transaction<'_>,
    mut lanes: Lanes,
    items: Vec<PlannedWorkItem>,
) -> Result<(), sqlx::Error> {
    lanes.load(tx, items.iter().flat_map(PlannedWorkItem::lanes).collect()).await?;
    let mut rows = Vec::with_capacity(items.len());
    let mut queued = BTreeMap::new();
    for item in items {
        let position = lanes.append(tx, item.lanes().collect(), item.ordinal, item.created_at);
        let state = position.blockers.state();
        tx.count_work_items(&item.scope, None, state, 1);
        tx.work_changed |= state == WorkState::Ready;
        if item.projection_key().is_some() && state == WorkState::Blocked {
            queued.extend(position.lanes.source.map(|lane_id| (lane_id, item.created_at)));
        }
        rows.push((item, position));
    }
    lanes.save(tx).await?;
    INSERT_WORK_ITEMS
        .write(&mut tx.connection, rows, |values, (item, position)| {
            let projection_key = item.projection_key().map(str::to_owned);
            let active = projection_key.clone().filter(|_| position.blockers.state() == WorkState::Ready);
            values.push(item.ordinal).push(item.id).push(item.event_id);
            let Scope { pack, work_type, generation } = item.scope;
            values.push(work_type).push(&item.namespace).push(&pack).push(generation).push(position.blockers.state());
            values
                .push(position.ordinal)
                .push(position.lanes.source)
                .push(position.lanes.delivery)
                .push(position.blockers);
            values.push(position.ordinal).push(item.created_at).push(item.created_at);
            values.push(0_u32).push(0_u32).push(0_u32).push(false);
            let (parent, event) = item.replay_of.unzip();
            values
                .push(parent)
                .push(event.or(item.action.and_then(|action| action.event)))
                .push(item.queue_class)
                .push(item.coalesces.as_ref())
                .push(item.action.map(|action| action.message))
                .push(projection_key)
                .push(active);
        })
        .await?;
    projection::supersede(tx, queued).await
}

impl PlannedWorkItem {
    /// Returns the item's lanes, at most one of each kind.
    fn lanes(&self) -> impl Iterator<Item = LaneKey> + '_ {
        let projection = self.projection.as_ref().map(|projection| &projection.route);
        let (namespace, pack) = (&self.namespace, &self.scope.pack);
        lanes(namespace, pack, self.delivery_lane.as_ref(), projection, self.source_key.as_deref())
    }

    /// Returns the source key if the item is a generation of a projection.
    fn projection_key(&self) -> Option<&str> {
        let is_generation =
            self.projection.as_ref().is_some_and(|projection| projection.role == ProjectionRole::Generation);
        self.source_key.as_deref().filter(|_| is_generation)
    }
}

/// Returns the projection lane if there is one, and otherwise the delivery and source lanes.
fn lanes<'a>(
    namespace: &'a Namespace,
    pack: &'a PackName,
    route: Option<&'a RouteName>,
    projection: Option<&'a RouteName>,
    source: Option<&'a str>,
) -> impl Iterator<Item = LaneKey> + 'a {
    let projection_lane =
        projection.zip(source).map(|(route, source)| projection::lane_key(namespace, pack, route, source));
    let (route, source) = if projection_lane.is_some() { (None, None) } else { (route, source) };
    let delivery = route.map(|route| (LaneKind::Delivery, route.as_str()));
    let source = source.map(|source| (LaneKind::Source, source));
    let lanes = delivery.into_iter().chain(source).map(|(kind, key)| LaneKey {
        kind,
        namespace: namespace.clone(),
        pack: pack.clone(),
        key: key.to_owned(),
    });
    lanes.chain(projection_lane)
}

/// Loads the existing Events. On SQLite, also prefetches the lanes in the same round trip.
async fn load(
    tx: &mut Transaction<'_>,
    deliveries: &[Delivery],
) -> Result<(HashMap<EventKey, ExistingEvent>, Lanes), sqlx::Error> {
    let events = deliveries.iter().flat_map(|delivery| delivery.events.iter().map(move |event| (delivery, event)));
    let mut keys = HashSet::new();
    let mut lane_keys = HashSet::new();
    for (delivery, event) in events {
        if !keys.insert(EventKey::new(delivery, event)) {
            // An earlier event of this group may take the key.
            keys.insert(EventKey::derived(delivery, event));
        }
        let (route, source) = (delivery_lane_route(delivery), event.source_key.as_deref());
        let projection = projection(delivery.coalescing, &delivery.route, source).map(|projection| projection.route);
        lane_keys.extend(lanes(&delivery.namespace, &delivery.pack, route.as_ref(), projection.as_ref(), source));
    }
    let engine = tx.connection.engine();
    let mut reads = ReadBatch::new(engine);
    let select = if tx.attempt == 0 { &SELECT_EVENTS } else { &LOCK_EVENTS };
    let existing = reads.push(select, sorted(keys), EventKey::bind);
    let prefetch = match engine {
        Engine::Sqlite => Lanes::prefetch(&mut reads, sorted(lane_keys)),
        Engine::MySql { .. } | Engine::Postgres => Lanes::prefetch(&mut reads, Vec::new()),
    };
    let results = reads.fetch(&mut tx.connection).await?;
    let mut existing: HashMap<_, _> = results.decode(existing, decode_event)?.into_iter().collect();
    if !existing.is_empty() {
        let derived = derived_keys(&existing, deliveries);
        existing.extend(select.fetch(&mut tx.connection, derived, EventKey::bind, decode_event).await?);
    }
    Ok((existing, Lanes::from_prefetch(&results, prefetch)?))
}

/// Returns the derived keys of the events whose own key belongs to a different Event.
fn derived_keys(existing: &HashMap<EventKey, ExistingEvent>, deliveries: &[Delivery]) -> Vec<EventKey> {
    let events = deliveries.iter().flat_map(|delivery| delivery.events.iter().map(move |event| (delivery, event)));
    let reused = events.filter(|(delivery, event)| {
        existing.get(&EventKey::new(delivery, event)).is_some_and(|owner| !owner.matches(delivery, event))
    });
    sorted(reused.map(|(delivery, event)| EventKey::derived(delivery, event)).collect())
}

fn decode_event(columns: &mut Columns<'_>) -> Result<(EventKey, ExistingEvent), sqlx::Error> {
    let key = EventKey { namespace: columns.next()?, route: columns.next()?, delivery_key: columns.next()? };
    let existing = ExistingEvent {
        ordinal: columns.next()?,
        id: columns.next()?,
        receipt_id: columns.next()?,
        pack: columns.next()?,
        generation: columns.next()?,
        payload_digest: columns.next()?,
        source_key: columns.next()?,
        event_type: columns.next()?,
        has_work_item: columns.next()?,
        delivery_lane: columns.next::<bool>()?.then(|| key.route.clone()),
    };
    Ok((key, existing))
}

/// Returns the route if it uses a delivery lane.
fn delivery_lane_route(delivery: &Delivery) -> Option<RouteName> {
    match delivery.ordering {
        Ordering::Delivery => Some(delivery.route.clone()),
        Ordering::None | Ordering::Source => None,
    }
}

/// Returns the route if later events of a source supersede earlier ones.
pub(crate) fn coalesces(coalescing: Coalescing, route: &RouteName) -> Option<RouteName> {
    match coalescing {
        Coalescing::LatestBySource => Some(route.clone()),
        Coalescing::None | Coalescing::SourceProjection => None,
    }
}

/// Returns the projection that an event belongs to, if the route uses source projections.
pub(crate) fn projection(coalescing: Coalescing, route: &RouteName, source: Option<&str>) -> Option<Projection> {
    match coalescing {
        Coalescing::SourceProjection => {
            source.map(|_| Projection { route: route.clone(), role: ProjectionRole::Generation })
        }
        Coalescing::None | Coalescing::LatestBySource => None,
    }
}

/// Returns `true` if the ordinal belongs to a replay or an action's WorkItem.
pub(crate) fn is_replay(ordinal: i64) -> bool {
    ordinal < 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sql_fragments_match_ordinal_layout() {
        let original = format!("event.ordinal * {WORK_TYPES_PER_EVENT} + {}", item_ordinal(0, WORK_TYPE));
        assert_eq!(sql!("{original_item}"), original);
        let last = WORK_TYPES_PER_EVENT - 1;
        let items =
            format!("event.ordinal * {WORK_TYPES_PER_EVENT} AND event.ordinal * {WORK_TYPES_PER_EVENT} + {last}");
        assert_eq!(sql!("{event_items}"), items);
    }
}
