//! The permit allocator: shares a host's in-flight messages and bytes between its tenants, across all shards.
//!
//! A shard's task acquires a permit here, through `forebay_publisher`, before it sends a message.
//!
//! A permit covers one message from claim to outcome. A *stream* is the traffic of one tenant to one destination on
//! one shard. Its permits count in three [`NestedLedger`]s, by tenant and then by destination: the host's messages,
//! the host's bytes and the shard's messages. Each ledger applies the [share rule](crate::share), which bounds what a
//! tenant holds however long its destinations take to respond: at most three times what then stays free, multiplied by
//! its weight. A lone tenant of weight 1 thus gets 3/4 of the capacity.
//!
//! The rule also gives each tenant a *guarantee*, which it can use even if that exceeds the capacity for a while. This
//! is half of its fair share, which is the capacity divided by weight among the tenants that hold any. Each destination
//! is likewise guaranteed half of its fair share of its tenant's guarantee. A request's `Standing` says whether it is
//! within its destination's guarantee, is merely allowed (`Shared`), or is refused.
//!
//! - A request that is within its destination's guarantee never waits.
//! - Other requests queue if any are waiting, but stay there only while their own tenant is at a limit. Each tenant has
//!   its own queue, which [`Drr`] serves over shards and then streams. A large message at its front is not overtaken.
//! - Released capacity goes first to the waiting tenant that holds least for its weight.
//!
//! `Drr` is deficit round robin: it gives each stream credit in proportion to its weight, and selects a stream once
//! its credit covers the cost of its next message. That cost is then *debited* from the credit. `message_cost` is the
//! size in bytes, but at least 256 for the overhead of a request, so streams share bytes rather than message counts.
//!
//! A denied stream queues a batch of *requests*, each with the size of its next message. [`PermitAllocator::poll`] turns
//! requests into *grants*, which reserve capacity until the stream redeems them for permits of the real size. One poll
//! can thus divide many permits by weight, without switching threads for each message.
//!
//! A permit for a SQL destination also includes one of its [`connections`]. These have queues of their own, so a stream
//! that waits for one holds up no other destination.
//!
//! A shared destination has no limit across tenants, so no tenant can use it up for the others.

mod connections;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap, VecDeque};
use std::hash::Hash;
use std::time::Duration;

use slab::Slab;

use self::connections::Connections;
use super::drr::{Drr, DrrStart, MESSAGE_DRR_OPTIONS, WEIGHT_MAX};
use super::turn::message_cost;
use crate::model::names::{DestinationName, TenantName};
use crate::share::{NestedLedger, Part, Standing};

/// Interval at which a shard with waiting streams should poll, even if no permit is released.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time after which a shard that has stopped polling loses its unused grants, which would otherwise keep capacity from
/// the other shards.
const GRANT_TTL: Duration = Duration::from_millis(200);
/// Limits on the queued requests of one stream. One request is always allowed.
const BATCH_MAX: InFlightLimits = InFlightLimits { messages: 64, bytes: 16 << 20 };

/// Limits on in-flight messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InFlightLimits {
    /// Maximum number of messages.
    pub messages: usize,
    /// Maximum total size of bodies and headers, in bytes.
    pub bytes: u64,
}

/// Identifies a registered stream.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(usize);

/// Describes a stream within its shard.
#[derive(Debug, Clone)]
pub struct StreamSpec {
    /// The sender.
    pub tenant: TenantName,
    /// Share of the tenant on the host.
    pub tenant_weight: u32,
    /// The receiver.
    pub destination: DestinationName,
    /// Share of the destination within the tenant and shard.
    pub destination_weight: u32,
}

/// A ledger by index into [`PermitAllocator::queues`], and then by destination.
type Shares = NestedLedger<usize, DestinationName>;

/// Allocates in-flight permits to the streams of shards identified by `S`.
#[derive(Debug)]
pub struct PermitAllocator<S> {
    messages: Shares,
    bytes: Shares,
    shard_messages: BTreeMap<S, Shares>,
    tenants: HashMap<TenantName, usize>,
    /// The queue of each tenant that has a stream.
    queues: Slab<Drr<Key<S>>>,
    /// The tenant that goes first among those with equal shares.
    next_tenant: usize,
    stream_ids: HashMap<(S, TenantName, DestinationName), StreamId>,
    streams: Slab<Stream<S>>,
    /// Streams with requests.
    waiters: BTreeSet<StreamId>,
    /// Streams with unused grants, and when those expire.
    grant_deadlines: BTreeMap<StreamId, Duration>,
    /// Denied streams that should try again, in the order of their grants.
    ready: BTreeMap<S, Vec<StreamId>>,
    connections: BTreeMap<DestinationName, Connections>,
    /// The time of the latest poll.
    polled_at: Duration,
}

#[derive(Debug)]
struct Stream<S> {
    shard: S,
    tenant: TenantName,
    /// The stream's place in the ledgers. Its `holder` is the index of the tenant's queue.
    part: Part<usize, DestinationName>,
    /// Sizes of the waiting requests.
    requests: VecDeque<u32>,
    /// Sizes of the granted requests, which count as held.
    grants: VecDeque<u32>,
    /// Whether the stream was denied and has not been marked ready since.
    is_denied: bool,
    /// Number of outstanding permits.
    permits: usize,
    /// Whether the stream is registered. If not, it is removed with its last permit.
    is_registered: bool,
    connection: ConnectionRequest,
}

/// The state of a stream's request for its next connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectionRequest {
    None,
    Waiting,
    /// The connection counts as held.
    Granted,
}

/// The order in which waiting tenants are served, least first. The derived `Ord` compares the fields in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TenantRank {
    /// What the tenant would hold after one more permit, relative to its weight.
    weighted_permits: u64,
    /// The distance from `next_tenant`, which breaks ties in round robin order.
    distance: usize,
    /// The index of the tenant's queue.
    tenant: usize,
}

/// A node in a tenant's queue, which has its shards at the top level and their streams below.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Key<S> {
    Shard(S),
    Stream(StreamId),
}

impl<S: Copy + Ord + Hash> PermitAllocator<S> {
    /// Creates an allocator with the given host-wide limits. Panics if either is zero.
    pub fn new(limits: InFlightLimits) -> Self {
        assert!(limits.messages > 0 && limits.bytes > 0, "in-flight limits must be positive");
        Self {
            messages: Shares::new(limits.messages as u64),
            bytes: Shares::new(limits.bytes),
            shard_messages: BTreeMap::new(),
            tenants: HashMap::new(),
            queues: Slab::new(),
            next_tenant: 0,
            stream_ids: HashMap::new(),
            streams: Slab::new(),
            waiters: BTreeSet::new(),
            grant_deadlines: BTreeMap::new(),
            ready: BTreeMap::new(),
            connections: BTreeMap::new(),
            polled_at: Duration::ZERO,
        }
    }

    /// Registers a stream, or updates the weights of a known one.
    pub fn register(&mut self, shard: S, shard_weight: u32, spec: &StreamSpec) -> StreamId {
        // `Fresh` schedules by credit from the start. The other mode first serves one message of each stream, to make
        // up for credit lost in a restart.
        let new_queue = || self.queues.insert(Drr::new(MESSAGE_DRR_OPTIONS, DrrStart::Fresh));
        let holder = *self.tenants.entry(spec.tenant.clone()).or_insert_with(new_queue);
        let holder_weight = spec.tenant_weight;
        let weight = spec.destination_weight;
        let part = Part { holder, holder_weight, name: spec.destination.clone(), weight };
        let id = *self.stream_ids.entry((shard, spec.tenant.clone(), spec.destination.clone())).or_insert_with(|| {
            StreamId(self.streams.insert(Stream {
                shard,
                tenant: spec.tenant.clone(),
                part: part.clone(),
                requests: VecDeque::new(),
                grants: VecDeque::new(),
                is_denied: false,
                permits: 0,
                is_registered: true,
                connection: ConnectionRequest::None,
            }))
        });
        let stream = &mut self.streams[id.0];
        stream.part = part;
        stream.is_registered = true;
        self.queues[holder].insert(&[(Key::Shard(shard), shard_weight), (Key::Stream(id), weight)]);
        // This creates the shard's ledger if it has none.
        shard_shares(&mut self.shard_messages, shard);
        id
    }

    /// Cancels a stream, if it is registered, and frees it once it has no permits. Its id may then be reused.
    pub fn unregister(&mut self, shard: S, spec: &StreamSpec) {
        if let Some(&id) = self.stream_ids.get(&(shard, spec.tenant.clone(), spec.destination.clone())) {
            self.retire(id);
        }
    }

    /// Unregisters all streams of a shard.
    pub fn unregister_shard(&mut self, shard: S) {
        for id in self.streams_of(shard) {
            self.retire(id);
        }
        self.ready.remove(&shard);
    }

    fn streams_of(&self, shard: S) -> Vec<StreamId> {
        self.streams.iter().filter(|(_, stream)| stream.shard == shard).map(|(index, _)| StreamId(index)).collect()
    }

    fn retire(&mut self, id: StreamId) {
        self.cancel(id);
        self.streams[id.0].is_registered = false;
        self.remove_if_unused(id);
    }

    /// Frees an unregistered stream without permits, and its tenant's queue if no other stream uses it.
    fn remove_if_unused(&mut self, id: StreamId) {
        if self.streams[id.0].is_registered || self.streams[id.0].permits > 0 {
            return;
        }
        let Stream { shard, tenant, part, .. } = self.streams.remove(id.0);
        self.ready.entry(shard).and_modify(|ready| ready.retain(|stream| *stream != id));
        self.queues[part.holder].remove(Key::Stream(id));
        if self.queues[part.holder].is_empty() {
            self.queues.remove(part.holder);
            self.tenants.remove(&tenant);
        }
        self.stream_ids.remove(&(shard, tenant, part.name));
    }

    /// Sets the number of permits that the tenants of a shard share. The shard lowers it when a resource such as disk
    /// space runs short. Outstanding permits stay valid.
    pub fn set_shard_limit(&mut self, shard: S, messages: usize) {
        shard_shares(&mut self.shard_messages, shard).set_capacity(messages as u64);
    }

    /// Sets the number of connections of every destination that has such a limit. Those in use count against it.
    pub fn set_connections(&mut self, limits: impl IntoIterator<Item = (DestinationName, u16)>) {
        // A destination that has lost its limit is forgotten by a later call, once its connections have been released.
        self.connections.values_mut().for_each(|connections| connections.ledger.set_capacity(u64::MAX));
        for (destination, limit) in limits {
            self.connections.entry(destination).or_insert_with(Connections::new).ledger.set_capacity(limit.into());
        }
        for destination in Vec::from_iter(self.connections.keys().cloned()) {
            self.grant_connections(&destination);
        }
        self.connections.retain(|_, Connections { ledger, .. }| ledger.capacity() < u64::MAX || ledger.total() > 0);
    }

    /// Returns the destination and the tenant of a stream whose permits include a connection.
    ///
    /// The caller must [release](Self::release_connection) that separately from the permit.
    pub fn connection_of(&self, id: StreamId) -> Option<(DestinationName, TenantName)> {
        let Stream { tenant, part, .. } = &self.streams[id.0];
        self.connections.contains_key(&part.name).then(|| (part.name.clone(), tenant.clone()))
    }

    /// Reserves the next free connection for the host's own upkeep of the database, unless the host already has one.
    ///
    /// The reservation counts at once, even beyond the limit, so that it goes ahead of the waiting streams. The
    /// connection may be used only once the destination is no longer [overdrawn](Self::is_overdrawn).
    pub fn reserve_connection(&mut self, destination: &DestinationName) -> bool {
        let Some(Connections { ledger, .. }) = self.connections.get_mut(destination) else { return false };
        let is_first = ledger.held(&None) == 0;
        if is_first {
            ledger.take(&None, 1, 1);
        }
        is_first
    }

    /// Returns `true` if more connections of a destination are held than it allows.
    pub fn is_overdrawn(&self, destination: &DestinationName) -> bool {
        self.connections.get(destination).is_some_and(|Connections { ledger, .. }| ledger.total() > ledger.capacity())
    }

    /// Returns `true` if `tenant` must give up the statement on one of its connections, because another tenant waits
    /// that has none. Each waiting tenant causes one such result.
    pub fn try_recall_connection(&mut self, destination: &DestinationName, tenant: Option<TenantName>) -> bool {
        self.connections.get_mut(destination).is_some_and(|connections| connections.try_recall(&tenant))
    }

    /// Releases a connection of a tenant or the host. The [ready shards](Self::ready_shards) should then poll.
    pub fn release_connection(&mut self, destination: &DestinationName, tenant: Option<TenantName>) {
        let connections = self.connections.get_mut(destination).expect("they are kept while one is held");
        connections.ledger.release(&tenant, 1);
        self.grant_connections(destination);
    }

    /// Tries to acquire a permit for a message of size `bytes`.
    ///
    /// On failure, queues requests for the `backlog` of messages that the stream could send now. The caller must then
    /// [`poll`](Self::poll) until the stream is ready, and [`cancel`](Self::cancel) once it has nothing to send.
    pub fn try_acquire(&mut self, id: StreamId, bytes: u32, backlog: usize) -> bool {
        let Some((destination, tenant)) = self.connection_of(id) else {
            return self.try_acquire_permit(id, bytes, backlog);
        };
        if !self.try_acquire_connection(id) {
            return false;
        }
        // The stream cannot use more permits at once than the destination has connections, so it queues no more.
        let limit = usize::try_from(self.connections[&destination].ledger.capacity()).unwrap_or(usize::MAX);
        let is_acquired = self.try_acquire_permit(id, bytes, backlog.min(limit));
        if !is_acquired {
            // Other tenants can use the connection meanwhile. The stream keeps its grants if it then has to wait for one.
            self.release_connection(&destination, Some(tenant));
        }
        is_acquired
    }

    /// Takes a connection, or queues the stream for one.
    fn try_acquire_connection(&mut self, id: StreamId) -> bool {
        let stream = &mut self.streams[id.0];
        match stream.connection {
            ConnectionRequest::Waiting => false,
            ConnectionRequest::Granted => {
                stream.connection = ConnectionRequest::None;
                if stream.grants.is_empty() {
                    self.grant_deadlines.remove(&id);
                }
                true
            }
            ConnectionRequest::None => {
                let connections = self.connections.get_mut(&stream.part.name).expect("the caller has found them");
                let tenant = Some(stream.tenant.clone());
                if connections.try_take(&tenant, stream.part.holder_weight) {
                    return true;
                }
                connections.enqueue(tenant, stream.part.holder_weight, id);
                stream.connection = ConnectionRequest::Waiting;
                false
            }
        }
    }

    /// Hands the free connections of a destination to the streams that wait for them.
    fn grant_connections(&mut self, destination: &DestinationName) {
        while let Some(id) = self.connections.get_mut(destination).and_then(Connections::grant_next) {
            let stream = &mut self.streams[id.0];
            stream.connection = ConnectionRequest::Granted;
            self.ready.entry(stream.shard).or_default().push(id);
            self.grant_deadlines.entry(id).or_insert(self.polled_at + GRANT_TTL);
        }
    }

    fn cancel_connection(&mut self, id: StreamId) {
        let request = std::mem::replace(&mut self.streams[id.0].connection, ConnectionRequest::None);
        let Some((destination, tenant)) = self.connection_of(id) else { return };
        match request {
            ConnectionRequest::None => {}
            ConnectionRequest::Waiting => {
                self.connections.entry(destination).and_modify(|connections| connections.dequeue(id));
            }
            ConnectionRequest::Granted => self.release_connection(&destination, Some(tenant)),
        }
    }

    fn try_acquire_permit(&mut self, id: StreamId, bytes: u32, backlog: usize) -> bool {
        let tenant = self.streams[id.0].part.holder;
        // While others wait, only a guaranteed request may bypass the queue. Otherwise a tenant that has never had to
        // wait would keep taking released permits ahead of those that do.
        let required = if self.waiters.is_empty() { Standing::Shared } else { Standing::Guaranteed };
        if self.redeem_grant(id, bytes) || self.standing(id, bytes) >= required {
            self.take(id, bytes);
            self.streams[id.0].permits += 1;
            return true;
        }
        let stream = &mut self.streams[id.0];
        stream.is_denied = true;
        let batch_max = usize::try_from(BATCH_MAX.bytes / message_cost(bytes)).unwrap_or(usize::MAX);
        let batch = backlog.min(batch_max).clamp(1, BATCH_MAX.messages);
        stream.requests.resize(batch.max(stream.requests.len()), bytes);
        self.waiters.insert(id);
        self.queues[tenant].activate(Key::Stream(id));
        false
    }

    /// Releases a permit. Returns `true` if requests are waiting, in which case their shards should poll.
    pub fn release(&mut self, id: StreamId, bytes: u32) -> bool {
        self.put_back(id, bytes);
        self.streams[id.0].permits -= 1;
        self.remove_if_unused(id);
        !self.waiters.is_empty()
    }

    /// Grants free capacity to the waiters of all shards, and returns the streams of `shard` that should try again.
    pub fn poll(&mut self, shard: S, now: Duration) -> Vec<StreamId> {
        self.polled_at = now;
        self.expire_grants(shard, now);
        self.dispatch(now);
        // A request within its destination's guarantee does not wait behind its tenant's other requests.
        for id in Vec::from_iter(self.waiters_of(shard)) {
            while let Some(&bytes) = self.streams[id.0].requests.front()
                && self.standing(id, bytes) == Standing::Guaranteed
            {
                self.grant(id, now);
            }
        }
        self.ready.remove(&shard).unwrap_or_default()
    }

    /// Renews the unused grants of `shard`, which is polling, and takes back those of shards that have stopped.
    fn expire_grants(&mut self, shard: S, now: Duration) {
        let mut expired = Vec::new();
        for (id, deadline) in &mut self.grant_deadlines {
            if self.streams[id.0].shard == shard {
                *deadline = now + GRANT_TTL;
            } else if *deadline <= now {
                expired.push(*id);
            }
        }
        for id in expired {
            let stream = &self.streams[id.0];
            // Cancelling also removes the stream from the queue for a connection, so it has to ask again.
            if stream.connection == ConnectionRequest::Waiting {
                self.ready.entry(stream.shard).or_default().push(id);
            }
            self.cancel(id);
        }
    }

    /// Returns the shards that should poll because they have ready streams.
    pub fn ready_shards(&self) -> impl Iterator<Item = S> + '_ {
        self.ready.keys().copied()
    }

    /// Drops the requests and unused grants of a stream. Its permits count until they are released.
    pub fn cancel(&mut self, id: StreamId) {
        for bytes in std::mem::take(&mut self.streams[id.0].grants) {
            self.put_back(id, bytes);
        }
        self.grant_deadlines.remove(&id);
        self.streams[id.0].requests.clear();
        self.remove_waiter(id);
        self.cancel_connection(id);
    }

    /// Cancels all streams of a shard.
    pub fn cancel_shard(&mut self, shard: S) {
        for id in self.streams_of(shard) {
            self.cancel(id);
        }
        self.ready.remove(&shard);
    }

    /// Returns `true` if a tenant waits for permits on `shard`.
    pub fn is_saturated(&self, shard: S) -> bool {
        self.waiters_of(shard).next().is_some()
    }

    /// Returns `true` if a stream waits for a connection of its destination.
    pub fn waits_for_connection(&self, id: StreamId) -> bool {
        self.streams.get(id.0).is_some_and(|stream| stream.connection == ConnectionRequest::Waiting)
    }

    /// Returns the number of streams that take up memory.
    pub fn stream_count(&self) -> usize {
        self.streams.len()
    }

    /// Returns the number of outstanding permits and unused grants.
    pub fn in_flight(&self) -> usize {
        usize::try_from(self.messages.holders().total()).unwrap_or(usize::MAX)
    }

    fn waiters_of(&self, shard: S) -> impl Iterator<Item = StreamId> {
        self.waiters.iter().copied().filter(move |id| self.streams[id.0].shard == shard)
    }

    /// Frees the stream's oldest grant, if any, and returns whether a message of size `bytes` may take its place.
    fn redeem_grant(&mut self, id: StreamId, bytes: u32) -> bool {
        let Some(granted) = self.streams[id.0].grants.pop_front() else { return false };
        if self.streams[id.0].grants.is_empty() {
            self.grant_deadlines.remove(&id);
        }
        self.put_back(id, granted);
        let part = &self.streams[id.0].part;
        if bytes > granted && self.bytes.standing(part, self.accounted(bytes)) == Standing::Refused {
            // Queue again with the real size.
            self.cancel(id);
            return false;
        }
        let correction = message_cost(bytes).cast_signed() - message_cost(granted).cast_signed();
        let queue = &mut self.queues[part.holder];
        // All requests of a batch have the size of the message that was denied, and `dispatch` debits that estimate.
        // The message that uses the grant may differ, so a larger one is debited the rest, and a smaller one gets
        // credit back (a negative debit). A stream that no longer waits gets nothing back, because it could save that
        // credit up for later. Nor is it debited more while none of its tenant's streams waits, because it then delays
        // none of them.
        if self.waiters.contains(&id) || (correction > 0 && !queue.is_idle()) {
            queue.debit(Key::Stream(id), correction);
        }
        true
    }

    /// Serves the queue of each waiting tenant until its next request is refused.
    fn dispatch(&mut self, now: Duration) {
        let parts = self.waiters.iter().map(|id| &self.streams[id.0].part);
        let weights: BTreeMap<usize, u32> = parts.map(|part| (part.holder, part.holder_weight)).collect();
        let mut tenants: BinaryHeap<_> = weights.iter().map(|(tenant, weight)| self.rank(*tenant, *weight)).collect();
        let mut parked = Vec::new();
        while let Some(Reverse(TenantRank { tenant, .. })) = tenants.pop() {
            let next_size = |key: Key<S>| self.streams[key.stream().0].requests[0];
            let Some(key) = self.queues[tenant].select(|key| message_cost(next_size(key))) else { continue };
            let id = key.stream();
            let bytes = next_size(key);
            // The tenant is not put back in the heap. Trying its smaller messages instead could starve a large one.
            if self.host_standing(id, bytes) == Standing::Refused {
                continue;
            }
            if self.shard_standing(id) == Standing::Refused {
                // The tenant's other shards need not wait for this one.
                let shard = Key::Shard(self.streams[id.0].shard);
                self.queues[tenant].set_parked(shard, true);
                parked.push((tenant, shard));
            } else {
                self.queues[tenant].debit(key, message_cost(bytes).cast_signed());
                self.grant(id, now);
                self.next_tenant = tenant + 1;
            }
            tenants.push(self.rank(tenant, weights[&tenant]));
        }
        for (tenant, shard) in parked {
            self.queues[tenant].set_parked(shard, false);
        }
    }

    /// Returns a tenant's key in the max-heap of [`Self::dispatch`].
    fn rank(&self, tenant: usize, weight: u32) -> Reverse<TenantRank> {
        let held = self.messages.holders().held(&tenant) + 1;
        Reverse(TenantRank {
            weighted_permits: held * u64::from(WEIGHT_MAX) / u64::from(weight.max(1)),
            distance: tenant.wrapping_sub(self.next_tenant),
            tenant,
        })
    }

    /// Takes capacity for the stream's oldest request.
    fn grant(&mut self, id: StreamId, now: Duration) {
        let stream = &mut self.streams[id.0];
        let bytes = stream.requests.pop_front().expect("a waiter has a request");
        stream.grants.push_back(bytes);
        if stream.is_denied {
            stream.is_denied = false;
            self.ready.entry(stream.shard).or_default().push(id);
        }
        if stream.requests.is_empty() {
            self.remove_waiter(id);
        }
        self.grant_deadlines.entry(id).or_insert(now + GRANT_TTL);
        self.take(id, bytes);
    }

    fn remove_waiter(&mut self, id: StreamId) {
        if self.waiters.remove(&id) {
            self.queues[self.streams[id.0].part.holder].deactivate(Key::Stream(id));
        }
    }

    fn standing(&self, id: StreamId, bytes: u32) -> Standing {
        self.host_standing(id, bytes).min(self.shard_standing(id))
    }

    fn host_standing(&self, id: StreamId, bytes: u32) -> Standing {
        let part = &self.streams[id.0].part;
        self.messages.standing(part, 1).min(self.bytes.standing(part, self.accounted(bytes)))
    }

    fn shard_standing(&self, id: StreamId) -> Standing {
        let Stream { shard, part, .. } = &self.streams[id.0];
        self.shard_messages[shard].standing(part, 1)
    }

    fn take(&mut self, id: StreamId, bytes: u32) {
        let Stream { shard, part, .. } = &self.streams[id.0];
        let bytes = self.accounted(bytes);
        self.messages.take(part, 1);
        self.bytes.take(part, bytes);
        shard_shares(&mut self.shard_messages, *shard).take(part, 1);
    }

    fn put_back(&mut self, id: StreamId, bytes: u32) {
        let Stream { shard, part, .. } = &self.streams[id.0];
        let bytes = self.accounted(bytes);
        self.messages.release(part, 1);
        self.bytes.release(part, bytes);
        shard_shares(&mut self.shard_messages, *shard).release(part, 1);
    }

    /// Caps a message's size at the host's limit, so that an oversized message can still be sent.
    fn accounted(&self, bytes: u32) -> u64 {
        u64::from(bytes).min(self.bytes.holders().capacity())
    }
}

/// Returns a shard's ledger, which starts out unlimited.
fn shard_shares<S: Ord>(shards: &mut BTreeMap<S, Shares>, shard: S) -> &mut Shares {
    shards.entry(shard).or_insert_with(|| Shares::new(u64::MAX))
}

impl<S> Key<S> {
    fn stream(self) -> StreamId {
        let Key::Stream(id) = self else { unreachable!("only streams are leaves") };
        id
    }
}

#[cfg(test)]
mod tests;
