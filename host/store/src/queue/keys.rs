//! Deduplicates the events of webhooks for `materialize`. It finds the *owner* of each dedup key, which is the Event
//! that was first stored with it, and inserts the Events whose keys are free.
//!
//! | the event's key | result |
//! |---|---|
//! | is new | a new Event |
//! | exists with the same pack, payload and source | a duplicate |
//! | exists with another payload, under [`ReusedKey::Variant`] | a variant of the existing Event |
//! | exists with another payload or source, under [`ReusedKey::Refuse`] | a conflict |
//! | exists with another pack, payload or source | the same rules, with a key derived from the content |
//!
//! A *variant* is stored for operators to inspect, but is not run. The derived key makes the arrival a new Event, while
//! its own retries are still recognized as duplicates.
//!
//! An Event that has been *erased*, to remove a person's data, goes on owning its key, so that a retry cannot bring the
//! data back. Only a *tombstone* of it remains, with hashes that are keyed by a secret of the host (see `erased`).
//!
//! On a shared database, the first read can miss a concurrent insert, so the unique index decides. The insert
//! skips keys that are taken, and the transaction reads back which of its rows exist. The winners of the others are
//! fetched with a locking read. Losing a key raises no error and rolls nothing back.

use std::collections::{BTreeMap, HashMap, HashSet};

use forebay_core::model::anomaly::{Anomalies, Anomaly};
use forebay_core::model::erasure_key::ErasureKey;
use forebay_core::model::event::lasting_key;
use forebay_core::model::ids::{EventId, ReceiptId};
use forebay_core::model::keys::digest_parts;
use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::model::pack::{GenerationNumber, Ordering, ReusedKey};
use forebay_core::model::time::Timestamp;
use forebay_sql::{Lock, Query, ReadBatch, ReadHandle, ReadResults, SqlError, columns, from_row, query, sorted};

use super::duplicates::{self, Difference, derived_key};
use super::enqueue::{EncodedWebhook, NewEvent, Webhook};
use super::erased::{self, Hashes, Tombstone};
use super::event_key::EventKey;
use super::owners::owner_key;
use crate::StoreError;
use crate::commit::transaction::{Transaction, check_row_count};

pub(crate) const OWNERS: &str = "
    SELECT event.tenant, route, dedup_key, key_scope, event.ordinal, event.id, receipt.id AS receipt_id, receipt.pack,
        receipt.generation, payload_digest, source_key, event_type, in_route_lane,
        work_item.ordinal IS NOT NULL AS has_work_item
    FROM {batch}
    {join} event {index:event_webhook} ON event.tenant = :tenant AND route = :route AND dedup_key = :dedup_key
        AND key_scope = :key_scope
    {join} receipt {index:PRIMARY} ON receipt.ordinal = event.receipt
    LEFT JOIN work_item {index:PRIMARY} ON work_item.ordinal = {original_item}
    FOR UPDATE OF event";

const INSERT: &str = "
    INSERT INTO event (ordinal, id, receipt, tenant, route, dedup_key, source_key, event_type, anomalies,
        payload_digest, body_bytes, header_bytes, identity_hash, chain_route, pack_name, key_scope, owner_key, owner_stamp)
    VALUES {batch} ON CONFLICT (dedup_key, tenant, route, key_scope) DO NOTHING";

const INSERTED: &str = "SELECT ordinal FROM {batch} {join} event ON ordinal = :ordinal AND receipt = :receipt";

/// Selects the Event that owns `key`.
fn select_owner(key: EventKey, lock: Lock) -> Query {
    let EventKey { tenant, route, dedup_key, key_scope } = key;
    query!(OWNERS, tenant = &tenant, route = &route, dedup_key, key_scope = &key_scope).with_lock(lock)
}

/// One event of a webhook.
pub(super) struct Arrival<'a> {
    pub(super) webhook: &'a Webhook,
    pub(super) event: &'a NewEvent,
    /// Ordinal of the webhook's receipt.
    pub(super) receipt: i64,
    key: EventKey,
    tenant_created_at: Timestamp,
    /// If the event continues a run with an empty journal, the route of that run's first Event, whose ordering applies.
    pub(super) chain_route: Option<&'a RouteName>,
    /// Irregularities of the event, which are stored with it but do not prevent that.
    pub(super) anomalies: Anomalies,
    /// The ordinal of its Event, if this arrival created it.
    pub(super) inserted: Option<i64>,
}

impl<'a> Arrival<'a> {
    pub(super) fn new(
        encoded: &'a EncodedWebhook,
        event: &'a NewEvent,
        receipt: i64,
        tenant_created_at: Timestamp,
    ) -> Self {
        let webhook = &encoded.webhook;
        let key = EventKey::new(webhook, event);
        let chain_route = encoded.chain_route.as_ref();
        Self {
            webhook,
            event,
            receipt,
            key,
            tenant_created_at,
            chain_route,
            anomalies: event.anomalies,
            inserted: None,
        }
    }

    /// Returns a digest of exactly what makes another arrival a duplicate of this one. It does not depend on which
    /// of two payloads got their key first. If the database loses its latest commits and the event is stored again, it
    /// thus has the same identity, and its run's requests get the same idempotency keys.
    fn identity(&self) -> [u8; 32] {
        let Self { webhook, event, .. } = self;
        let payload: &[u8] = match webhook.reused_key {
            // The key alone identifies the event, and its body may differ when it is sent or created again.
            ReusedKey::Variant => &[],
            ReusedKey::NewEvent | ReusedKey::Refuse => &event.payload_digest,
        };
        let scope = self.key.key_scope.connection().map(ToString::to_string);
        let parts: [&[u8]; 7] = [
            webhook.tenant.as_str().as_bytes(),
            // This tells the tenant from an erased one of the same name.
            &self.tenant_created_at.as_millis().to_be_bytes(),
            webhook.pack.as_str().as_bytes(),
            webhook.route.as_str().as_bytes(),
            event.source_key.as_deref().unwrap_or_default().as_bytes(),
            // A child run's key is its ID, which begins with a time that would differ the second time. This omits it.
            lasting_key(event.id, &event.dedup_key).as_bytes(),
            payload,
        ];
        digest_parts(parts.into_iter().chain(scope.as_deref().map(str::as_bytes)))
    }

    fn insert(&self) -> Query {
        let Self { event, key, .. } = self;
        let stamp = self.webhook.owner_stamp();
        query!(
            INSERT,
            ordinal = self.inserted,
            id = event.id,
            receipt = self.receipt,
            tenant = &key.tenant,
            route = &key.route,
            dedup_key = key.dedup_key.as_str(),
            source_key = event.source_key.as_deref(),
            event_type = event.event_type.as_deref(),
            anomalies = self.anomalies.0,
            payload_digest = event.payload_digest,
            body_bytes = event.body.len(),
            header_bytes = self.webhook.header_bytes(),
            identity_hash = self.identity(),
            chain_route = self.chain_route,
            pack_name = &self.webhook.pack,
            key_scope = &key.key_scope,
            owner_key = stamp.owner.as_ref().map(|owner| owner_key(&key.tenant, &owner.connection)),
            owner_stamp = stamp.unless_default()
        )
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
    /// `false` for a new Event, and for one that was stored without a run, for example because an external legacy
    /// worker was to process it. `materialize` then creates the WorkItem.
    pub(super) has_work_item: bool,
    /// Whether its runs are ordered among all those of its route, and not only among those of its source.
    pub(super) in_route_lane: bool,
    /// If the Event has been erased, this takes the place of its payload digest and source key.
    erased: Option<Hashes>,
}

from_row!(Owner {
    ordinal,
    id,
    receipt_id,
    pack,
    generation,
    payload_digest,
    source_key,
    event_type,
    has_work_item,
    in_route_lane,
    erased: None
});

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
            erased: None,
        }
    }

    fn erased(tombstone: Tombstone, secret: ErasureKey) -> Self {
        Self {
            erased: Some(tombstone.hashes(secret)),
            ordinal: 0,
            id: tombstone.id,
            receipt_id: tombstone.receipt_id,
            pack: tombstone.pack,
            generation: tombstone.generation,
            payload_digest: [0; 32],
            source_key: None,
            event_type: None,
            // Otherwise `materialize` would create a WorkItem, and the erased event would run again.
            has_work_item: true,
            in_route_lane: false,
        }
    }

    pub(super) fn is_erased(&self) -> bool {
        self.erased.is_some()
    }

    fn has_payload_of(&self, event: &NewEvent) -> bool {
        match &self.erased {
            Some(hashes) => hashes.has_payload(&event.payload_digest),
            None => self.payload_digest == event.payload_digest,
        }
    }

    fn has_source_of(&self, event: &NewEvent) -> bool {
        match &self.erased {
            Some(hashes) => hashes.has_source(event.source_key.as_deref()),
            None => self.source_key == event.source_key,
        }
    }

    /// Returns `true` if the arrival is a duplicate of this Event. Source keys are only comparable if the same
    /// generation derived both, because another may have other rules for them.
    fn matches(&self, webhook: &Webhook, event: &NewEvent) -> bool {
        let has_same_source = self.generation != webhook.generation || self.has_source_of(event);
        self.pack == webhook.pack
            && match webhook.reused_key {
                ReusedKey::NewEvent => has_same_source && self.has_payload_of(event),
                ReusedKey::Variant => has_same_source,
                // Other content gets no derived key under this policy. `conflicts_with` refuses it instead.
                ReusedKey::Refuse => true,
            }
    }

    /// Returns `true` if the arrival must be refused, because its key stands for other content.
    pub(super) fn conflicts_with(&self, Arrival { webhook, event, .. }: &Arrival<'_>) -> bool {
        webhook.reused_key == ReusedKey::Refuse && !(self.has_payload_of(event) && self.has_source_of(event))
    }

    /// Returns what makes the arrival a variant of this Event, if anything. Like source keys, event types are only
    /// comparable within one generation.
    pub(super) fn difference(&self, webhook: &Webhook, event: &NewEvent) -> Difference {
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
pub(super) struct Owners {
    by_key: HashMap<EventKey, Owner>,
    /// The tenants that have erased Events, if this host lacks the secret to recognize those.
    incomplete: HashSet<TenantName>,
}

/// The queries for [`Owners`] that were added to a [`ReadBatch`].
pub(super) struct OwnerReads {
    events: ReadHandle,
    erased: ReadHandle,
    secret: Option<ErasureKey>,
    keys_by_hash: BTreeMap<[u8; 32], EventKey>,
}

impl OwnerReads {
    pub(super) fn add(tx: &Transaction<'_>, reads: &mut ReadBatch, keys: Vec<EventKey>) -> Self {
        // Events are read first, so that one which is erased between the two statements is found by both instead of neither.
        let events = reads.add(keys.iter().map(|key| select_owner(key.clone(), Lock::None)));
        let secret = tx.tenants.erasure_key();
        let mut keys_by_hash = BTreeMap::new();
        let erased = if let Some(secret) = &secret {
            keys_by_hash.extend(keys.into_iter().map(|key| (key.hash(secret), key)));
            reads.add(keys_by_hash.keys().map(|&key_hash| query!(erased::BY_KEY, key_hash)))
        } else {
            // Without the secret, no tombstone can be looked up. This only finds out which tenants have any.
            let tenants = sorted(keys.iter().map(|key| &key.tenant).collect());
            reads.add(tenants.into_iter().map(|tenant| query!(erased::OF_TENANT, tenant, limit = 1_u32)))
        };
        Self { events, erased, secret, keys_by_hash }
    }

    pub(super) fn receive(mut self, results: &ReadResults) -> Result<Owners, SqlError> {
        let mut by_key = HashMap::from_iter(results.read_with(self.events, columns!(key, owner))?);
        let Some(secret) = self.secret else {
            let incomplete = HashSet::from_iter(results.read_with(self.erased, |row| row.get("tenant"))?);
            return Ok(Owners { by_key, incomplete });
        };
        for tombstone in results.read::<Tombstone, _>(self.erased)? {
            if let Some(key) = self.keys_by_hash.remove(&tombstone.key_hash) {
                by_key.insert(key, Owner::erased(tombstone, secret));
            }
        }
        Ok(Owners { by_key, incomplete: HashSet::new() })
    }
}

impl Owners {
    async fn load(tx: &mut Transaction<'_>, keys: Vec<EventKey>) -> Result<Self, SqlError> {
        let mut reads = ReadBatch::default();
        let owners = OwnerReads::add(tx, &mut reads, keys);
        owners.receive(&reads.fetch(&mut tx.connection).await?)
    }

    /// Fails if a duplicate for `tenant` could be taken for a new event. Its sender will try again.
    pub(super) fn check_complete(&self, tenant: &TenantName) -> Result<(), StoreError> {
        if self.incomplete.contains(tenant) {
            return Err(StoreError::Rejected(format!(
                "tenant `{tenant}` has erased events, which this host cannot recognize without its encryption key"
            )));
        }
        Ok(())
    }

    /// Returns `true` if an event of `webhook` is a duplicate of an erased one, or may turn out to be under a derived
    /// key. The caller then creates no ordering lane in advance, because its row would store the erased source key
    /// again.
    pub(super) fn may_be_erased(&self, webhook: &Webhook) -> bool {
        !self.by_key.is_empty()
            && webhook.events.iter().any(|event| {
                let owner = self.by_key.get(&EventKey::new(webhook, event));
                owner.is_some_and(|owner| owner.is_erased() || !owner.matches(webhook, event))
            })
    }

    /// Returns, for each of `webhooks`, whether all of its events are stored already, as Events or as variants. Their keys
    /// must have been looked up. Queries only if a known key has other content. A tenant that is over its quota still
    /// has such a webhook acknowledged.
    pub(super) async fn are_stored(
        &self,
        tx: &mut Transaction<'_>,
        webhooks: &[&Webhook],
    ) -> Result<Vec<bool>, SqlError> {
        let mut are_stored = vec![true; webhooks.len()];
        let mut derived = Vec::new();
        let mut variants = Vec::new();
        for (index, webhook) in webhooks.iter().enumerate() {
            for event in &webhook.events {
                let key = EventKey::new(webhook, event);
                match self.by_key.get(&key) {
                    None => are_stored[index] = false,
                    Some(owner) if !owner.matches(webhook, event) => {
                        derived.push((index, EventKey { dedup_key: derived_key(event), ..key }));
                    }
                    Some(owner) if owner.is_erased() || owner.difference(webhook, event) == Difference::None => {}
                    Some(owner) => variants.push((index, duplicates::variant_key(owner.ordinal, event))),
                }
            }
        }
        let owned = Self::load(tx, derived.iter().map(|(_, key)| key.clone()).collect()).await?.by_key;
        derived.iter().for_each(|(index, key)| are_stored[*index] &= owned.contains_key(key));
        let counts = duplicates::counts(&mut tx.connection, variants.iter().map(|(_, key)| *key).collect()).await?;
        variants.iter().for_each(|(index, key)| are_stored[*index] &= counts.contains_key(key));
        Ok(are_stored)
    }

    /// Finds or inserts the owner of every arrival. `reads` is sent ahead of the inserts, in the same round trip.
    pub(super) async fn resolve(
        &mut self,
        tx: &mut Transaction<'_>,
        arrivals: &mut [Arrival<'_>],
        reads: ReadBatch,
    ) -> Result<ReadResults, SqlError> {
        let results = self.insert_unowned(tx, arrivals, reads).await?;
        // An arrival whose key belongs to a different event gets a second try under a key derived from its content.
        let mut derived = Vec::new();
        for arrival in arrivals.iter_mut() {
            if arrival.inserted.is_none() && !self.get(arrival).matches(arrival.webhook, arrival.event) {
                arrival.key.dedup_key = derived_key(arrival.event);
                arrival.anomalies = arrival.anomalies.iter().chain([Anomaly::DedupKeyReused]).collect();
                derived.push(arrival.key.clone());
            }
        }
        if !derived.is_empty() {
            self.by_key.extend(Self::load(tx, derived).await?.by_key);
            self.insert_unowned(tx, arrivals, ReadBatch::default()).await?;
        }
        // An existing Event without a WorkItem is about to get one. It is locked first, because another transaction may
        // be creating the same missing WorkItem.
        let new: HashSet<i64> = arrivals.iter().filter_map(|arrival| arrival.inserted).collect();
        let is_uncovered = |owner: &Owner| !owner.has_work_item && !new.contains(&owner.ordinal);
        let uncovered = arrivals.iter().map(|arrival| &arrival.key).filter(|key| is_uncovered(&self.by_key[*key]));
        let uncovered = sorted(uncovered.cloned().collect());
        self.lock(tx, uncovered).await?;
        Ok(results)
    }

    /// Locks the owners of `keys`, and replaces what is known about them with their current state.
    async fn lock(&mut self, tx: &mut Transaction<'_>, keys: Vec<EventKey>) -> Result<(), SqlError> {
        let mut reads = ReadBatch::default();
        let expected = keys.len();
        // The rows are read twice. After waiting for a lock, PostgreSQL shows the holder's WorkItem only to the next
        // statement.
        reads.add(keys.iter().map(|key| select_owner(key.clone(), Lock::Update)));
        let current = reads.add(keys.into_iter().map(|key| select_owner(key, Lock::Update)));
        let owners = reads.fetch(&mut tx.connection).await?.read_with(current, columns!(key, owner))?;
        let replaced = owners.into_iter().filter_map(|(key, owner)| self.by_key.insert(key, owner)).count();
        check_row_count(replaced as u64, expected)
    }

    /// Returns the owner of a resolved arrival.
    pub(super) fn get(&mut self, arrival: &Arrival<'_>) -> &mut Owner {
        self.by_key.get_mut(&arrival.key).expect("every key has an owner after the inserts")
    }

    async fn insert_unowned(
        &mut self,
        tx: &mut Transaction<'_>,
        arrivals: &mut [Arrival<'_>],
        mut reads: ReadBatch,
    ) -> Result<ReadResults, SqlError> {
        let mut new = Vec::new();
        for arrival in arrivals {
            if !self.by_key.contains_key(&arrival.key) {
                let ordinal = *arrival.inserted.insert(tx.sequences.event());
                self.by_key.insert(arrival.key.clone(), Owner::new(ordinal, arrival));
                new.push(arrival);
            }
        }
        if !tx.connection.engine().is_server() {
            // With a single writer, the first read was authoritative.
            tx.connection.buffer(new.iter().map(|arrival| arrival.insert()));
            return reads.fetch(&mut tx.connection).await;
        }
        // A consistent order keeps transactions that race for several keys from deadlocking.
        new.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        reads.add(new.iter().map(|arrival| arrival.insert()));
        let inserted = reads.add(new.iter().map(|new| query!(INSERTED, ordinal = new.inserted, receipt = new.receipt)));
        let results = reads.fetch(&mut tx.connection).await?;
        let inserted: HashSet<i64> = results.read(inserted)?.into_iter().collect();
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

#[cfg(test)]
mod tests {
    use forebay_core::model::connection;
    use forebay_core::testing::{assert_distinct, assert_parts_matter};

    use super::*;
    use crate::testing::Fixture;

    fn identity(webhook: &Webhook, tenant_created_ms: i64) -> [u8; 32] {
        let event = &webhook.events[0];
        let arrival = Arrival {
            webhook,
            event,
            receipt: 0,
            key: EventKey::new(webhook, event),
            tenant_created_at: Timestamp::from_millis(tenant_created_ms),
            chain_route: None,
            anomalies: event.anomalies,
            inserted: None,
        };
        arrival.identity()
    }

    #[tokio::test]
    async fn identity_covers_exactly_what_makes_a_duplicate() {
        let fixture = Fixture::new().await;
        assert_parts_matter(|[tenant, pack, route, source, key, body]| {
            let webhook = Webhook {
                tenant: tenant.parse().unwrap(),
                pack: pack.parse().unwrap(),
                route: route.parse().unwrap(),
                ..fixture.webhook(vec![fixture.event(key, Some(source), body)])
            };
            identity(&webhook, 0)
        });
        let [first, second] = ["a", "b"].map(|body| Webhook {
            reused_key: ReusedKey::Variant,
            ..fixture.webhook(vec![fixture.event("k", None, body)])
        });
        assert_eq!(identity(&first, 0), identity(&second, 0));
        assert_ne!(identity(&first, 0), identity(&first, 1));
    }

    #[test]
    fn erased_key_is_scoped_to_its_tenant_and_route() {
        assert_parts_matter(|[tenant, route, key]| {
            let key = EventKey {
                tenant: tenant.parse().unwrap(),
                route: route.parse().unwrap(),
                dedup_key: key.to_owned(),
                key_scope: Default::default(),
            };
            key.hash(&ErasureKey::derive([0; 32]))
        });
    }

    #[tokio::test]
    async fn only_a_later_connection_changes_the_digests_of_an_event() {
        let fixture = Fixture::new().await;
        let plain =
            Webhook { reused_key: ReusedKey::Variant, ..fixture.webhook(vec![fixture.event("k", Some("s"), "")]) };
        let secret = ErasureKey::derive([0; 32]);
        let digests = |id: Option<&str>| {
            let owner = id.map(|id| connection::Owner {
                connection: id.parse().unwrap(),
                grant: 1,
                is_default: true,
                is_disconnecting: false,
            });
            let webhook = Webhook { owner, ..plain.clone() };
            [identity(&webhook, 0), EventKey::new(&webhook, &webhook.events[0]).hash(&secret)]
        };
        let [tenant, pack, route] =
            [plain.tenant.as_str(), plain.pack.as_str(), plain.route.as_str()].map(str::as_bytes);
        let unscoped = [
            digest_parts([tenant, [0; 8].as_slice(), pack, route, b"s", b"k", b""]),
            secret.hash([tenant, route, b"k".as_slice()]),
        ];
        assert_eq!([digests(None), digests(Some("crm.1"))], [unscoped; 2]);
        assert_distinct(&[unscoped, digests(Some("crm.2")), digests(Some("crm.3"))].concat());
    }
}
